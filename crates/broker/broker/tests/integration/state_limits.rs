//! Limits on the memory and the work of subscriptions, bindings and other long-lived state.

use std::sync::Arc;
use std::time::Duration;

use broker::{Change, Quota};
use broker_api::{
    AttachSession, Binding, ConnId, Declare, Delete, Expiry, HeaderMatch, HeaderMatchMode,
    QueueDeclaration, QueueRequest, Reply, Request, RequestError, SessionRequest, StreamRef,
    StreamRequest, Subscribe, SubscriptionGroup,
};
use bytes::Bytes;
use model::budget::{MemoryBudget, PressureLevel};
use model::filter::Filter;
use model::record::DeliveryGuarantee::{AtLeastOnce, AtMostOnce};
use model::record::Exchange;
use security::Grantee;
use storage::Engine;

use crate::harness::queues::{binding, declare, exchange, queue, ready};
use crate::harness::{TestBroker, TestConfig, conn, memory, subscription};

const BUDGET: u64 = 8 << 20;
/// The port of tenant acme.
const ACME: u16 = 1884;

fn open(engine: Arc<dyn Engine>) -> (TestBroker, Arc<MemoryBudget>) {
    let budget = Arc::new(MemoryBudget::new(BUDGET));
    let config = TestConfig { budget: budget.clone(), ..TestConfig::default() };
    (TestBroker::with(engine, config), budget)
}

/// Sends requests until one reaches a limit. Returns the number of accepted requests and the limit.
fn until_limit(
    broker: &mut TestBroker,
    client: ConnId,
    request: impl Fn(u32) -> Request,
) -> (u32, &'static str) {
    for number in 0..100_000 {
        match broker.request(client, request(number)) {
            Some(Reply::Error(RequestError::Limit(limit))) => return (number, limit.name()),
            reply => assert!(!matches!(reply, None | Some(Reply::Error(_))), "{reply:?}"),
        }
    }
    panic!("no limit was reached")
}

fn long_filter(number: u32) -> Request {
    Request::Session(SessionRequest::Subscribe(subscription(
        number,
        &format!("{number}{}", "x".repeat(20_000)),
        true,
    )))
}

/// Asserts that a new client gets a durable session, a subscription and an acknowledged publish.
fn assert_serves(broker: &mut TestBroker, client: ConnId) {
    broker.advance(Duration::from_secs(1));
    broker.attach(client, &format!("other{}", client.slot), true, 10);
    broker.subscribe(client, 1, "plant/+", true);
    let reply = broker.publish(client, "plant/temp", "21.5", AtLeastOnce);
    assert!(matches!(reply, Reply::Published(_)), "{reply:?}");
    assert_eq!(broker.take(client), ["21.5"]);
}

#[test]
fn deep_filters_are_rejected_at_half_of_the_budget_and_freed_at_disconnect() {
    let (mut broker, budget) = open(Arc::new(memory()));
    let before = budget.used();
    let deep = |n| subscription(n, &format!("{n}{}/+", "/a".repeat(126)), false);
    let (_, limit) =
        until_limit(&mut broker, conn(1), |n| Request::Session(SessionRequest::Subscribe(deep(n))));
    assert!(limit.contains("memory.budget"), "{limit}");
    assert!((BUDGET * 45 / 100..=BUDGET / 2).contains(&budget.used()), "{}", budget.used());
    assert_eq!(broker.stats().state_requests_rejected, 1);
    let repeated = broker.request(conn(1), SessionRequest::Subscribe(deep(0)));
    assert!(matches!(repeated, Some(Reply::Subscribed)), "{repeated:?}");
    assert_serves(&mut broker, conn(2));
    broker.disconnect(conn(1));
    assert!(budget.used() < before + 64 * 1024, "{}", budget.used());
}

#[test]
fn tenant_at_its_memory_quota_does_not_lock_out_others_across_a_restart() {
    let (mut broker, budget) = open(Arc::new(memory()));
    broker.tenants.create("acme").unwrap();
    assert!(broker.on_connect(conn(1), ACME, false));
    broker.attach(conn(1), "eve", false, 10);
    let (_, limit) = until_limit(&mut broker, conn(1), long_filter);
    assert!(limit.contains("memory_bytes"), "{limit}");
    broker.disconnect(conn(1));
    assert!(budget.used() < BUDGET / 4, "the default quota is a quarter of the budget");
    assert_serves(&mut broker, conn(2));

    let (mut broker, budget) = open(broker.engine);
    assert!(budget.used() > BUDGET / 10, "the restored session counts at once");
    assert_serves(&mut broker, conn(4));
    assert!(broker.on_connect(conn(3), ACME, false));
    assert!(broker.attach(conn(3), "eve", false, 10).present);
    let more = |n| long_filter(n + 1_000);
    assert!(until_limit(&mut broker, conn(3), more).0 <= 1);

    let quota = Quota { memory_bytes: Some(BUDGET / 2), ..Quota::default() };
    let change = Change::PutQuota(Grantee::Tenant("acme".to_owned()), quota);
    broker.inner.change_policy(change, "root", 1).unwrap();
    assert!(until_limit(&mut broker, conn(3), more).0 > 10);
}

#[test]
fn many_sessions_of_the_default_tenant_leave_memory_for_publishes_and_other_tenants() {
    let (mut broker, budget) = open(Arc::new(memory()));
    broker.tenants.create("acme").unwrap();
    let accepted = (10..10_000).take_while(|n| {
        let name = format!("{n}{}", "x".repeat(10_000)).into();
        let attach = AttachSession {
            name,
            clean: false,
            expiry: Expiry::Never,
            window: 1,
            will: None,
            claim: None,
        };
        let reply = broker.request(conn(*n), SessionRequest::Attach(attach));
        broker.disconnect(conn(*n));
        matches!(reply, Some(Reply::SessionAttached(_)))
    });
    assert!(accepted.count() < 1_000);
    assert_eq!(budget.level(), PressureLevel::Normal);
    broker.subscribe(conn(1), 1, "a", false);
    broker.publish(conn(1), "a", "live", AtLeastOnce);
    assert_eq!(broker.take(conn(1)), ["live"]);
    assert!(broker.on_connect(conn(2), ACME, false));
    assert_serves(&mut broker, conn(2));
}

#[test]
fn wildcard_patterns_of_one_client_are_limited_and_others_can_still_subscribe() {
    let mut broker = TestBroker::new();
    let shape = |n: u32| {
        let levels: String = (0..16).map(|bit| ["a/", "+/"][(n >> bit & 1) as usize]).collect();
        Request::Session(SessionRequest::Subscribe(subscription(
            n,
            &format!("dev/{levels}+/never"),
            false,
        )))
    };
    let (accepted, limit) = until_limit(&mut broker, conn(1), shape);
    assert_eq!(
        (accepted, limit),
        (4_096, "subscriptions of a connection that can match one subject")
    );
    broker.request(conn(1), SessionRequest::Unsubscribe(0));
    assert!(matches!(broker.request(conn(1), shape(accepted)), Some(Reply::Subscribed)));
    assert_serves(&mut broker, conn(2));
}

#[test]
fn queue_groups_of_one_connection_are_limited_per_subject() {
    let mut broker = TestBroker::new();
    let member = |n: u32, subject: &str| {
        let group = Some(SubscriptionGroup::Named(n.to_string().into()));
        Request::Session(SessionRequest::Subscribe(Subscribe {
            group,
            ..subscription(n, subject, false)
        }))
    };
    assert_eq!(until_limit(&mut broker, conn(1), |n| member(n, "jobs")).0, 4_096);
    assert!(matches!(broker.request(conn(1), member(5_000, "other")), Some(Reply::Subscribed)));
}

#[test]
fn bindings_are_limited_by_the_work_of_matching_them() {
    let plain = |key: &str| binding(Exchange::SHARED, "q", Filter::amqp(key.as_bytes()).unwrap());
    let patterns = |n: u32| plain(&format!("#.a.#.{n}"));
    let conditions = |n: u32| {
        let headers = vec![(Bytes::from_static(b"h"), None); 1_000];
        let headers = Some(HeaderMatch { mode: HeaderMatchMode::All, headers });
        Binding { headers, identity: n.to_string().into(), ..plain("headers") }
    };
    for costly in [&patterns as &dyn Fn(u32) -> Binding, &conditions] {
        let mut broker = TestBroker::new();
        declare(&mut broker, 1, queue("q", false));
        let (accepted, limit) =
            until_limit(&mut broker, conn(1), |n| Request::Queue(QueueRequest::Bind(costly(n))));
        assert!((300..800).contains(&accepted) && limit.contains("match"), "{accepted} {limit}");
        let reply = broker.request(conn(2), QueueRequest::Bind(plain("orders.*")));
        assert!(matches!(reply, Some(Reply::Done)), "another client can bind: {reply:?}");
    }
}

#[test]
fn disconnect_removes_many_subscriptions_and_queues_over_several_iterations() {
    let mut broker = TestBroker::new();
    for n in 0..5_000 {
        broker.subscribe(conn(1), n, &format!("a/{n}"), false);
    }
    for n in 0..600 {
        let name = format!("q{n}").into();
        declare(&mut broker, 3, QueueDeclaration { name, exclusive: true, ..queue("", false) });
    }
    broker.begin_disconnect(conn(1));
    broker.begin_disconnect(conn(3));
    let stats = broker.stats();
    assert!(stats.subscriptions > 2_500 && stats.queues > 300, "{stats:?}");
    broker.run_until_idle();
    assert_eq!((broker.stats().subscriptions, broker.stats().queues), (0, 0));
}

#[test]
fn clean_start_removes_many_durable_subscriptions_over_several_iterations() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", false, 10);
    for n in 0..3_000 {
        broker.subscribe(conn(1), n, &format!("a/{n}"), true);
    }
    broker.disconnect(conn(1));
    let attach = AttachSession {
        name: "s".into(),
        clean: true,
        expiry: Expiry::Never,
        window: 1,
        will: None,
        claim: None,
    };
    broker.start(conn(3), SessionRequest::Attach(attach));
    assert!(broker.stats().subscriptions > 0);
    broker.publish(conn(2), "a/0", "old", AtMostOnce);
    assert!(broker.take(conn(3)).is_empty());
    assert_eq!(broker.stats().subscriptions, 0);
    assert!(broker.engine.index_memory(0).rows < 10_000, "the rows are removed too");
}

#[test]
fn delete_removes_many_bindings_over_several_iterations() {
    let deletes = [
        Delete::Queue { name: "q".into(), if_unused: true, if_empty: true },
        Delete::Exchange { name: "x".into(), if_unused: false },
    ];
    for delete in deletes {
        let mut broker = TestBroker::new();
        declare(&mut broker, 1, queue("q", true));
        broker.request(conn(1), QueueRequest::Declare(Declare::Exchange(exchange("x"))));
        for n in 0..2_500 {
            let filter = Filter::amqp(n.to_string().as_bytes()).unwrap();
            let bind = binding(Exchange::named("exchange/x"), "q", filter);
            broker.request(conn(1), QueueRequest::Bind(bind));
        }
        let is_queue = matches!(delete, Delete::Queue { .. });
        let request_id = broker.start(conn(1), QueueRequest::Delete(delete));
        assert!((1_000..2_000).contains(&broker.stats().subscriptions));
        broker.run_until_idle();
        assert!(matches!(broker.sink.replies.remove(&request_id), Some(Reply::Deleted(0))));
        let mut broker = broker.restarted();
        assert_eq!(broker.stats().subscriptions, 0);
        assert_eq!(ready(&mut broker, "q").is_none(), is_queue);
    }
}

#[test]
fn describe_creates_many_streams_over_several_requests() {
    let mut broker = TestBroker::new();
    let names: Vec<_> = (0..300).map(|n| StreamRef::Name(format!("t{n}").into())).collect();
    let missing = [(); 2].map(|()| {
        let request =
            Request::Stream(StreamRequest::Describe { streams: Some(names.clone()), create: true });
        let Some(Reply::Streams(all)) = broker.request(conn(1), request) else { panic!() };
        all.iter().filter(|status| status.error == Some(RequestError::NotFound)).count()
    });
    assert_eq!(missing, [44, 0]);
}
