//! Work that grows with a client's state is divided into steps or limited, so that it does not
//! delay other clients. The tests count the work per step instead of measuring time.

use std::sync::Arc;
use std::time::Duration;

use broker_api::{
    AttachSession, Binding, Declare, Delete, ExchangeDeclaration, Expiry, Limit, Publish, Pull,
    QueueDeclaration, QueueOptions, QueueRequest, Reply, Request, RequestError, SessionRequest,
    StreamDeclaration, StreamRequest,
};
use bytes::Bytes;
use model::record::DeliveryGuarantee::{AtLeastOnce, AtMostOnce};
use model::record::{Address, Exchange};

use crate::authorization::{is_permission_denied, log_in, put_user, setup_on, stream};
use crate::harness::queues::{binding, create_queue, declare, exchange, with};
use crate::harness::{TestBroker, conn, memory, message, payload, subscription};

const TTL: Duration = Duration::from_millis(500);

/// Declares a non-durable queue, and fills it with messages that expire after [`TTL`].
fn fill_queue(broker: &mut TestBroker, name: &str, messages: u64) {
    let name = Bytes::copy_from_slice(name.as_bytes());
    let options = QueueOptions { message_ttl_ms: Some(500), ..QueueOptions::default() };
    declare(
        broker,
        0,
        QueueDeclaration { name: name.clone(), durable: false, ..with("", options) },
    );
    for _ in 0..messages {
        let publish = Publish { to: Address::Queue(name.clone()), ..message("a", "", AtMostOnce) };
        broker.request(conn(0), Request::Publish(publish));
    }
}

/// Handles all events, and returns the most messages that expired in one step. The first step is
/// everything that the broker has done so far.
fn most_expired_per_step(broker: &mut TestBroker) -> u64 {
    let mut before = 0;
    let mut most = 0;
    loop {
        let expired = broker.stats().queue_expired;
        most = most.max(expired - std::mem::replace(&mut before, expired));
        if !broker.run_one_event() {
            return most;
        }
    }
}

#[test]
fn queues_that_expire_together_take_turns() {
    let mut broker = TestBroker::new();
    (0..1_000).for_each(|number| fill_queue(&mut broker, &format!("q{number}"), 1));
    broker.begin_advance(TTL);
    assert!(broker.dispatcher(0).deadline().is_none(), "the event loop continues with its sockets");
    assert_eq!(most_expired_per_step(&mut broker), 64);
    assert_eq!(broker.stats().queue_expired, 1_000);
    assert!(broker.dispatcher(0).deadline().is_some());
}

#[test]
fn long_queue_expires_in_steps() {
    let mut broker = TestBroker::new();
    fill_queue(&mut broker, "q", 20_000);
    broker.begin_advance(TTL);
    assert!(most_expired_per_step(&mut broker) <= 64 * 256);
    assert_eq!(broker.stats().queue_expired, 20_000);
}

/// Returns a broker whose queue `q` has 1,000 expired messages between two that do not expire, and
/// the id of a pull request that follows the one for the first message.
fn with_expired_messages_at_head() -> (TestBroker, u64) {
    let mut broker = TestBroker::new();
    create_queue(&mut broker, "q", QueueOptions::default());
    for number in 0..=1_001 {
        let body = number.to_string();
        let mut publish =
            Publish { to: Address::Queue("q".into()), ..message("a", &body, AtMostOnce) };
        if (1..=1_000).contains(&number) {
            publish.record.properties_mut().expires_at_ms = Some(broker.now.unix_ms + 100);
        }
        broker.request(conn(0), Request::Publish(publish));
    }
    broker.advance(TTL);
    let pull = || Request::Queue(QueueRequest::Pull(Pull { queue: "q".into(), no_ack: true }));
    broker.request(conn(1), pull());
    let waiting = broker.start(conn(1), pull());
    assert_eq!(broker.stats().queue_expired, 512, "each request takes one step");
    (broker, waiting)
}

#[test]
fn pull_waits_for_the_expiry_of_many_messages() {
    let (mut broker, waiting) = with_expired_messages_at_head();
    broker.advance(Duration::ZERO);
    let Reply::Pulled(Some(pulled)) = &broker.sink.replies[&waiting] else { panic!("no message") };
    assert_eq!(payload(&pulled.delivery), "1001");
}

#[test]
fn pull_that_waits_for_expiry_fails_when_queue_is_deleted() {
    let (mut broker, waiting) = with_expired_messages_at_head();
    let delete = Delete::Queue { name: "q".into(), if_unused: false, if_empty: false };
    broker.request(conn(0), QueueRequest::Delete(delete));
    assert!(matches!(broker.sink.replies[&waiting], Reply::Error(RequestError::NotFound)));
}

#[test]
fn upstream_check_counts_exchanges_and_is_limited() {
    let mut broker = setup_on(Arc::new(memory()));
    create_queue(&mut broker, "q", QueueOptions::default());
    put_user(&broker, "ada", &["allow all queue **", "deny consume exchange secret"]);
    log_in(&mut broker, conn(3), "ada", "secret");
    let bind = |broker: &mut TestBroker, name: &str, key: usize| {
        let declaration = ExchangeDeclaration { name: name.to_owned().into(), ..exchange("") };
        broker.request(conn(8), QueueRequest::Declare(Declare::Exchange(declaration)));
        let source = Exchange::named(&format!("exchange/{name}"));
        let filter = subscription(1, &key.to_string(), false).filter;
        let binding = Binding { durable: false, ..binding(source, "q", filter) };
        assert!(matches!(broker.request(conn(8), QueueRequest::Bind(binding)), Some(Reply::Done)));
    };
    let is_denied = |broker: &mut TestBroker| {
        let pull = Request::Queue(QueueRequest::Pull(Pull { queue: "q".into(), no_ack: true }));
        is_permission_denied(broker.request(conn(3), pull).as_ref())
    };
    (0..3_000).for_each(|key| bind(&mut broker, "x", key));
    (1..2_048).for_each(|number| bind(&mut broker, &format!("x{number}"), 0));
    assert!(!is_denied(&mut broker), "all bindings from one exchange count once");
    bind(&mut broker, "y", 0);
    assert!(is_denied(&mut broker));
}

/// Declares the streams `s0`, `s1` and so on, with 1,000 partitions each.
fn declare_streams(broker: &mut TestBroker, count: usize) {
    for number in 0..count {
        let name = format!("s{number}").into();
        let declaration = StreamDeclaration { name, partitions: 1_000, ..stream("") };
        let reply = broker.request(conn(0), StreamRequest::Declare(Box::new(declaration)));
        assert!(matches!(reply, Some(Reply::Declared(_))), "{reply:?}");
    }
}

#[test]
fn durable_subscription_is_rejected_when_it_reaches_too_many_partitions() {
    let mut broker = TestBroker::new();
    declare_streams(&mut broker, 20);
    broker.attach(conn(1), "c", true, 10);
    let reply = broker.request(conn(1), SessionRequest::Subscribe(subscription(1, "#", true)));
    assert!(matches!(reply, Some(Reply::Error(RequestError::Limit(_)))), "{reply:?}");
    broker.subscribe(conn(1), 2, "s0", true);
    broker.subscribe(conn(2), 1, "#", false);
}

#[test]
fn resumed_session_reads_its_partitions_in_steps() {
    let mut broker = TestBroker::new();
    declare_streams(&mut broker, 3);
    broker.attach(conn(1), "c", true, 10);
    broker.subscribe(conn(1), 1, "#", true);
    broker.disconnect(conn(1));
    broker.publish(conn(2), "s2", "last", AtLeastOnce);
    let name = "c".into();
    let expiry = Expiry::Never;
    let attach = AttachSession { name, clean: false, expiry, window: 10, will: None, claim: None };
    broker.start(conn(1), SessionRequest::Attach(attach));
    let mut steps = 0;
    while broker.sink.deliveries.is_empty() {
        assert!(broker.run_one_event(), "the message is delivered");
        steps += 1;
    }
    assert!(
        steps >= 2_000 / 256,
        "2,000 partitions precede the message, but it took {steps} steps"
    );
    assert_eq!(broker.take(conn(1)), ["last"]);
}

#[test]
fn stream_is_refused_if_its_filters_take_too_long_to_compare_with_others() {
    let mut broker = TestBroker::new();
    let mut declare_stream = |name: &'static str, count: usize| {
        let text = |number| format!("{}{name}/{number}", "+/".repeat(100));
        let filter = |number| model::filter::Filter::mqtt(&text(number).into()).unwrap();
        let filters = (0..count).map(filter).collect();
        let declaration = StreamDeclaration { filters, ..stream(name) };
        broker.request(conn(0), StreamRequest::Declare(Box::new(declaration)))
    };

    assert!(matches!(declare_stream("a", 500), Some(Reply::Declared(_))));
    assert!(matches!(declare_stream("b", 10), Some(Reply::Declared(_))));
    let limit = RequestError::Limit(Limit::FilterComparisons);
    assert!(matches!(declare_stream("c", 500), Some(Reply::Error(error)) if error == limit));
}
