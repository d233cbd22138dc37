//! The setting of bucket streams, and the kernel's handling of writes that can wait (ADR 176).
//!
//! The engine here stages nothing. It holds writes instead, and shows each barrier as a further one.

use std::sync::Arc;

use broker_api::{
    Alter, AttachSession, BucketSupport, Durability, Expiry, PublishStage, Reply, Request,
    RequestError, Retention, SessionRequest, ShardRequest, StreamDeclaration, StreamRequest,
};
use model::budget::{MemoryBudget, MemoryClass};
use model::record::DeliveryGuarantee::{AtLeastOnce, AtMostOnce};
use storage::{Engine, LogId};

use crate::authorization::stream;
use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{TestBroker, TestConfig, conn, memory, message};
use crate::publish::{append, name};

pub fn bucket(is_bucket_stream: bool) -> Retention {
    Retention { is_bucket_stream, ..Retention::default() }
}

fn declare(broker: &mut TestBroker, declaration: StreamDeclaration) -> Reply {
    broker.request(conn(1), StreamRequest::Declare(Box::new(declaration))).unwrap()
}

fn declare_bucket_stream(broker: &mut TestBroker, name: &'static str) {
    let reply = declare(broker, StreamDeclaration { retention: bucket(true), ..stream(name) });
    assert!(matches!(reply, Reply::Declared(_)), "{reply:?}");
}

pub fn alteration(stream: &str, retention: Retention) -> StreamRequest {
    let stream = name(stream);
    let alter = Alter { stream, retention, filters: None, options: None, dry_run: false };
    StreamRequest::Alter(Box::new(alter))
}

/// Returns the number of an engine's logs that belong to bucket streams.
pub fn bucket_logs(engine: &dyn Engine) -> usize {
    let policies = (0..100).filter_map(|log| engine.retention(LogId(log)));
    policies.filter(|policy| policy.bucket_stream.is_some()).count()
}

fn refusal(reply: Option<Reply>) -> &'static str {
    let Some(Reply::Error(RequestError::InvalidRecord(reason))) = reply else {
        panic!("{reply:?}")
    };
    reason
}

fn with_support(engine: Arc<dyn Engine>, bucket_support: BucketSupport) -> TestBroker {
    TestBroker::with(engine, TestConfig { bucket_support, ..TestConfig::default() })
}

#[test]
fn bucket_stream_is_refused_without_an_object_tier() {
    let mut broker = with_support(Arc::new(memory()), BucketSupport::Unavailable);
    for dry_run in [true, false] {
        let wanted = StreamDeclaration { retention: bucket(true), dry_run, ..stream("orders") };
        assert!(refusal(Some(declare(&mut broker, wanted))).contains("tier.url"));
    }

    declare(&mut broker, stream("orders"));
    let reply = broker.request(conn(1), alteration("orders", bucket(true)));
    assert!(refusal(reply).contains("tier.url"));
}

#[test]
fn bucket_stream_is_refused_in_memory() {
    let mut broker = TestBroker::new();
    let in_memory = StreamDeclaration { durability: Durability::Memory, ..stream("orders") };
    let wanted = StreamDeclaration { retention: bucket(true), ..in_memory.clone() };
    assert!(refusal(Some(declare(&mut broker, wanted))).contains("in memory"));

    declare(&mut broker, in_memory);
    let reply = broker.request(conn(1), alteration("orders", bucket(true)));
    assert!(refusal(reply).contains("in memory"));
}

#[test]
fn bucket_stream_can_be_changed_after_the_tier_is_gone() {
    let mut broker = TestBroker::new();
    declare_bucket_stream(&mut broker, "orders");
    let mut broker = with_support(broker.engine.clone(), BucketSupport::Unavailable);

    let limited = Retention { max_records: Some(1), ..bucket(true) };
    let reply = broker.request(conn(1), alteration("orders", limited));
    assert!(matches!(reply, Some(Reply::Declared(_))), "{reply:?}");
}

#[test]
fn producer_beyond_the_limit_is_suspended_alone_until_its_write_ends() {
    let engine = Arc::new(FaultyEngine::new());
    let budget = Arc::new(MemoryBudget::new(20 << 20));
    let config = TestConfig { budget: budget.clone(), ..TestConfig::default() };
    let mut broker = TestBroker::with(engine.clone(), config);
    declare_bucket_stream(&mut broker, "orders");
    declare(&mut broker, stream("ordinary"));
    let value = "x".repeat(500 << 10);

    engine.hold_writes(true);
    for _ in 0..4 {
        broker.request(conn(2), append(name("orders"), &[&value]));
    }
    assert_eq!(broker.sink.suspended, []);
    broker.request(conn(2), append(name("orders"), &[&value]));
    broker.request(conn(3), Request::Publish(message("orders", &value, AtLeastOnce)));
    broker.request(conn(4), append(name("ordinary"), &[&value]));
    assert_eq!(broker.sink.suspended, [conn(2), conn(3)]);
    assert!(budget.used_by(MemoryClass::Inbound) > 6 * value.len() as u64);

    engine.release_all();
    broker.run_until_idle();
    assert_eq!(broker.sink.suspended, []);
    assert_eq!(budget.used_by(MemoryClass::Inbound), 0);
}

#[test]
fn write_to_a_bucket_stream_holds_no_other_message_of_its_publisher() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    // The default stream shares its worker with one of these.
    for name in ["first", "second"] {
        declare_bucket_stream(&mut broker, name);
    }
    broker.subscribe(conn(3), 1, "live", false);

    engine.hold_writes(true);
    for subject in ["first", "second"] {
        broker.request(conn(2), Request::Publish(message(subject, "stored", AtLeastOnce)));
    }
    broker.publish(conn(2), "live", "transient", AtMostOnce);
    assert_eq!(broker.take(conn(3)), ["transient"]);
}

#[test]
fn held_message_follows_its_own_predecessor_and_not_a_later_write_to_a_bucket_stream() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    // The default stream shares its worker with one of these.
    for name in ["first", "second"] {
        declare_bucket_stream(&mut broker, name);
    }
    broker.subscribe(conn(3), 1, "live", false);

    engine.hold_writes(true);
    broker.request(conn(2), Request::Publish(message("live", "stored", AtLeastOnce)));
    broker.request(conn(2), Request::Publish(message("live", "held", AtMostOnce)));
    for subject in ["first", "second"] {
        broker.request(conn(2), Request::Publish(message(subject, "staged", AtLeastOnce)));
    }
    assert_eq!(broker.take(conn(3)), [""; 0]);

    engine.release_one();
    broker.run_until_idle();
    assert_eq!(broker.take(conn(3)), ["stored", "held"]);
}

#[test]
fn publisher_that_changes_the_partition_of_the_default_stream_ends_the_waits() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = with_support(engine.clone(), BucketSupport::Forced);
    engine.hold_writes(true);
    let mut publish = |subject: &str| {
        broker.request(conn(2), Request::Publish(message(subject, "stored", AtLeastOnce)));
    };

    publish("a");
    publish("a");
    assert_eq!(engine.pending_writes(), 2);
    ["b", "c", "d", "e"].into_iter().for_each(&mut publish);
    assert!(engine.pending_writes() > 6, "a barrier precedes the write to another partition");
}

/// Returns a broker in which a publish of `conn(2)` waits for the bucket. Later writes overtake it.
fn with_waiting_publish(prepare: impl FnOnce(&mut TestBroker)) -> (TestBroker, Arc<FaultyEngine>) {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    declare_bucket_stream(&mut broker, "orders");
    prepare(&mut broker);

    engine.hold_writes(true);
    broker.request(conn(2), Request::Publish(message("orders", "waiting", AtLeastOnce)));
    assert_eq!(engine.pending_writes(), 1);
    engine.hold_writes(false);
    engine.take_ended_waits();
    (broker, engine)
}

#[test]
#[cfg_attr(not(feature = "cluster"), ignore = "needs the feature `cluster`")]
fn only_the_publisher_awaits_its_write_to_a_bucket_stream() {
    let (mut broker, engine) = with_waiting_publish(|_| {});
    let stored = || ShardRequest::AwaitPublishes(PublishStage::Stored);
    let [own, other] = [2, 3].map(|number| broker.start(conn(number), stored()));
    broker.run_until_idle();
    assert!(matches!(broker.sink.replies.get(&other), Some(Reply::Done)));
    assert!(!broker.sink.replies.contains_key(&own));
    assert_eq!(engine.take_ended_waits(), 0);

    engine.release_all();
    broker.run_until_idle();
    assert!(matches!(broker.sink.replies.get(&own), Some(Reply::Done)));
}

#[test]
fn session_that_reconnects_and_subscribes_again_ends_no_wait() {
    let connect = |broker: &mut TestBroker, number| {
        broker.attach(conn(number), "device", false, 10);
        broker.subscribe(conn(number), 1, "commands", true);
        broker.detach(conn(number));
    };
    let (mut broker, engine) = with_waiting_publish(|broker| connect(broker, 3));
    connect(&mut broker, 4);
    assert_eq!(engine.take_ended_waits(), 0);
}

/// The next connection would otherwise miss the rows of QoS 2, and store those messages again.
#[test]
fn session_awaits_the_writes_of_a_connection_that_has_ended_in_any_way() {
    for end in [TestBroker::detach, TestBroker::disconnect] {
        let (mut broker, engine) =
            with_waiting_publish(|broker| drop(broker.attach(conn(2), "device", false, 10)));
        end(&mut broker, conn(2));

        let attach = AttachSession {
            name: "device".into(),
            clean: false,
            expiry: Expiry::Never,
            window: 10,
            will: None,
            claim: None,
        };
        let request_id = broker.start(conn(3), SessionRequest::Attach(attach));
        broker.run_until_idle();
        assert!(!broker.sink.replies.contains_key(&request_id));

        engine.release_all();
        broker.run_until_idle();
        assert!(matches!(broker.sink.replies.get(&request_id), Some(Reply::SessionAttached(_))));
    }
}

#[test]
fn handover_ends_the_wait_of_present_and_later_writes() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    declare_bucket_stream(&mut broker, "orders");
    engine.hold_writes(true);

    broker.request(conn(2), append(name("orders"), &["before"]));
    assert_eq!(engine.pending_writes(), 1);
    broker.tenants.stop_staging();
    assert_eq!(engine.pending_writes(), 2);
    broker.request(conn(2), append(name("orders"), &["after"]));
    assert_eq!(engine.pending_writes(), 4);
}
