//! Backpressure when the disk or memory is full: rejected and blocked publishes, and recovery.

use std::sync::Arc;
use std::time::Duration;

use broker_api::{
    AckLevel, Append, AttachSession, BlockedReason, Declare, Expiry, Notice, Position, Publish,
    Published, PutSessionState, QueueRequest, ReadRequest, Reply, Request, RequestError, Retention,
    SessionRequest, Settle, Settlement, StreamRef, StreamRequest, Subscribe, SubscriptionGroup,
    WriteRequest,
};
use bytes::Bytes;
use model::budget::{MemoryBudget, MemoryClass};
use model::record::DeliveryGuarantee;
use storage::Engine;
use storage::batch::{BuiltBy, EncodedRecord};

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::queues::queue;
use crate::harness::{TestBroker, TestConfig, conn, message, payload, subscription};
use crate::retention::{declaration, declare};

use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

const TICK: Duration = Duration::from_secs(1);

fn setup() -> (Arc<FaultyEngine>, TestBroker) {
    let engine = Arc::new(FaultyEngine::new());
    (engine.clone(), TestBroker::on(engine))
}

fn blocking_publish(subject: &str, body: &str) -> Request {
    Request::Publish(Publish { block_when_full: true, ..message(subject, body, AtLeastOnce) })
}

fn is_resource_exhausted(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(RequestError::ResourceExhausted))
}

#[test]
fn full_disk_rejects_only_stored_publishes_and_recovers() {
    let (engine, mut broker) = setup();
    broker.attach(conn(1), "s", false, 10);
    broker.subscribe(conn(1), 1, "a/#", true);
    broker.subscribe(conn(2), 1, "a/#", false);
    broker.publish(conn(3), "a/x", "before", AtLeastOnce);
    let waiting = broker.take_deliveries(conn(1));
    assert_eq!(broker.take(conn(2)), ["before"]);
    engine.set_full(true);
    assert!(is_resource_exhausted(&broker.publish(conn(3), "a/x", "lost", AtLeastOnce)));
    assert!(
        broker.is_publishing_blocked(0) && broker.is_publishing_blocked(1),
        "the first failed write blocks publishing"
    );
    assert_eq!(broker.inner.blocked_reason(), Some(BlockedReason::DiskFull));
    let live = broker.publish(conn(3), "a/x", "live", AtMostOnce);
    assert!(matches!(live, Reply::Published(Published { matched: 2, .. })), "{live:?}");
    assert_eq!(broker.take(conn(2)), ["live"], "non-persistent messages are still delivered");
    let tags = waiting.iter().filter_map(|d| d.tag).collect();
    let settled =
        broker.request(conn(1), SessionRequest::Settle(Settle { tags, outcome: Settlement::Ack }));
    assert!(matches!(settled, Some(Reply::Done)), "{settled:?}");
    let stream = StreamRef::Name(Bytes::from_static(b"a.x"));
    broker.request(
        conn(4),
        StreamRequest::Describe { streams: Some(vec![stream.clone()]), create: false },
    );
    let located = broker.request(conn(4), ReadRequest::ListOffset(stream, 0, Position::Latest));
    assert!(located.is_some(), "reads still work");
    broker.advance(TICK);
    assert!(broker.is_publishing_blocked(0), "the disk is still full");
    engine.set_full(false);
    broker.advance(TICK);
    broker.advance(TICK);
    assert!(!broker.is_publishing_blocked(0) && !broker.is_publishing_blocked(1));
    assert_eq!(broker.inner.blocked_reason(), None);
    broker.publish(conn(3), "a/x", "after", AtLeastOnce);
    assert_eq!(broker.take(conn(2)), ["after"]);
}

#[test]
fn clients_are_notified_when_publishing_blocks_and_resumes() {
    let (engine, mut broker) = setup();
    assert!(broker.on_connect(conn(1), 1883, false));
    for full in [true, false] {
        engine.set_full(full);
        broker.publish(conn(2), "a", "x", AtLeastOnce);
        broker.advance(TICK);
        broker.advance(TICK);
        assert_eq!(broker.sink.notices.last(), Some(&(conn(1), Notice::PublishingBlocked(full))));
    }
}

#[test]
fn full_disk_rolls_back_failed_creates() {
    let (engine, mut broker) = setup();
    let share = Subscribe {
        group: Some(SubscriptionGroup::Share(Bytes::from_static(b"g"))),
        ..subscription(1, "a/#", true)
    };
    let stream = StreamRef::Name(Bytes::from_static(b"b"));
    let creates = [
        Request::Queue(QueueRequest::Declare(Declare::Queue(queue("q", true)))),
        Request::Stream(StreamRequest::Declare(Box::new(declaration(
            "t",
            "a/#",
            Retention::default(),
        )))),
        Request::Session(SessionRequest::Subscribe(share)),
    ];
    broker.attach(conn(1), "s", false, 10);
    engine.set_full(true);
    for request in creates {
        let reply = broker.request(conn(1), request).unwrap();
        assert!(is_resource_exhausted(&reply), "{reply:?}");
    }
    broker.request(conn(1), StreamRequest::Describe { streams: Some(vec![stream]), create: true });
    engine.set_full(false);
    broker.advance(TICK);
    for subject in ["a/x", "b"] {
        let reply = broker.publish(conn(2), subject, "stored", AtLeastOnce);
        assert!(matches!(reply, Reply::Published(_)), "{subject}: {reply:?}");
    }
    assert_eq!(broker.take(conn(1)), [""; 0], "the subscription was rolled back");
    let queue = broker.request(conn(1), QueueRequest::Describe(Bytes::from_static(b"q")));
    assert!(matches!(queue, Some(Reply::Error(RequestError::NotFound))), "{queue:?}");
}

#[test]
fn full_disk_allows_resuming_a_session() {
    let (engine, mut broker) = setup();
    broker.attach(conn(1), "s", false, 10);
    broker.subscribe(conn(1), 1, "a", true);
    broker.disconnect(conn(1));
    broker.publish(conn(2), "a", "fills it", AtLeastOnce);
    engine.set_full(true);
    assert!(is_resource_exhausted(&broker.publish(conn(2), "a", "too much", AtLeastOnce)));
    assert!(broker.attach(conn(3), "s", false, 10).present);
    broker.subscribe(conn(3), 1, "a", true);
    assert_eq!(broker.take(conn(3)), ["fills it"]);
}

#[test]
fn full_disk_rejects_new_session_until_space_is_free() {
    let (engine, mut broker) = setup();
    engine.set_full(true);
    broker.advance(TICK);
    let attach = |expiry| AttachSession {
        name: Bytes::from_static(b"s"),
        clean: false,
        expiry,
        window: 10,
        will: None,
        claim: None,
    };
    for number in 1..4 {
        let reply =
            broker.request(conn(number), SessionRequest::Attach(attach(Expiry::Never))).unwrap();
        assert!(is_resource_exhausted(&reply), "{number}: {reply:?}");
        broker.disconnect(conn(number));
    }
    engine.set_full(false);
    broker.advance(TICK);
    broker.attach(conn(5), "s", false, 10);
    broker.subscribe(conn(5), 1, "a", true);
    broker.publish(conn(6), "a", "waits", AtLeastOnce);
    let mut broker = broker.restarted();
    assert!(broker.attach(conn(1), "s", false, 10).present);
    assert_eq!(broker.take(conn(1)), ["waits"]);
}

#[test]
fn full_disk_rejects_batches_with_retriable_error() {
    let (engine, mut broker) = setup();
    let name = StreamRef::Name(Bytes::from_static(b"t"));
    broker.request(
        conn(1),
        StreamRequest::Describe { streams: Some(vec![name.clone()]), create: true },
    );
    engine.set_full(true);
    broker.advance(TICK);
    let tail = Bytes::from_static(&[1, 2, b'x', 0]);
    let batch = storage::batch::build(
        [EncodedRecord { offset: 0, timestamp_ms: 0, tail: &tail }],
        BuiltBy::Client,
    );
    let append = Append {
        transaction: None,
        stream: name,
        partition: 0,
        batch,
        ack_level: AckLevel::Stored,
    };
    let reply = broker.request(conn(1), WriteRequest::Append(append)).unwrap();
    assert!(is_resource_exhausted(&reply), "{reply:?}");
}

#[test]
fn blocked_publishes_complete_in_order_when_space_is_free() {
    let (engine, mut broker) = setup();
    broker.subscribe(conn(2), 1, "a", false);
    engine.set_full(true);
    let request_ids: Vec<u64> =
        (0..5).map(|n| broker.start(conn(1), blocking_publish("a", &format!("m{n}")))).collect();
    broker.run_until_idle();
    assert!(
        request_ids.iter().all(|request_id| !broker.sink.replies.contains_key(request_id)),
        "all are blocked"
    );
    assert_eq!(broker.inner.stats().publishes_blocked, 5);
    assert!(
        is_resource_exhausted(&broker.publish(conn(1), "a", "refused", AtLeastOnce)),
        "a non-blocking publish is rejected"
    );
    engine.set_full(false);
    broker.advance(TICK);
    broker.advance(TICK);
    assert_eq!(broker.take(conn(2)), ["m0", "m1", "m2", "m3", "m4"]);
    for request_id in request_ids {
        assert!(matches!(broker.sink.replies.remove(&request_id), Some(Reply::Published(_))));
    }
    assert_eq!(broker.inner.stats().publishes_blocked, 0);
}

#[test]
fn in_flight_publish_blocks_when_disk_fills() {
    let (engine, mut broker) = setup();
    broker.subscribe(conn(2), 1, "a", false);
    engine.hold_writes(true);
    let first = broker.start(conn(1), blocking_publish("a", "m0"));
    let second = broker.start(conn(1), blocking_publish("a", "m1"));
    engine.set_full(true);
    engine.hold_writes(false);
    engine.release_all();
    broker.run_until_idle();
    assert!(!broker.sink.replies.contains_key(&first));
    let third = broker.start(conn(1), blocking_publish("a", "m2"));
    broker.run_until_idle();
    engine.set_full(false);
    broker.advance(TICK);
    broker.advance(TICK);
    assert_eq!(broker.take(conn(2)), ["m0", "m1", "m2"]);
    for request_id in [first, second, third] {
        assert!(matches!(broker.sink.replies.remove(&request_id), Some(Reply::Published(_))));
    }
}

#[test]
fn blocked_publishes_are_limited_per_connection_and_dropped_on_disconnect() {
    let (engine, mut broker) = setup();
    broker.subscribe(conn(2), 1, "a", false);
    engine.set_full(true);
    broker.advance(TICK);
    let body = "x".repeat(20_000);
    let request_ids: Vec<u64> =
        (0..4).map(|_| broker.start(conn(1), blocking_publish("a", &body))).collect();
    broker.run_until_idle();
    let rejected: Vec<bool> =
        request_ids.iter().map(|request_id| broker.sink.replies.contains_key(request_id)).collect();
    assert_eq!(rejected, [false, false, false, true], "the publish over 64 KiB is rejected");
    broker.disconnect(conn(1));
    assert_eq!(broker.inner.stats().publishes_blocked, 0);
    engine.set_full(false);
    broker.advance(TICK);
    broker.advance(TICK);
    assert!(broker.take(conn(2)).is_empty(), "the blocked publishes were dropped");
}

#[test]
fn full_disk_lets_consumer_with_blocked_publish_drain_its_backlog() {
    let (engine, mut broker) = setup();
    broker.attach(conn(1), "s", false, 4);
    broker.subscribe(conn(1), 1, "a", true);
    let sent: Vec<String> = (0..20).map(|n| format!("m{n}")).collect();
    for body in &sent {
        broker.publish(conn(3), "a", body, AtLeastOnce);
    }
    engine.set_full(true);
    broker.advance(TICK);
    let waits = broker.start(conn(1), blocking_publish("b", "waits"));
    broker.run_until_idle();
    let mut got = Vec::new();
    while got.len() < sent.len() {
        let deliveries = broker.take_deliveries(conn(1));
        assert!(!deliveries.is_empty(), "no deliveries after {got:?}");
        got.extend(deliveries.iter().map(payload));
        let tags = deliveries.iter().filter_map(|delivery| delivery.tag).collect();
        let settled = broker
            .request(conn(1), SessionRequest::Settle(Settle { tags, outcome: Settlement::Ack }));
        assert!(matches!(settled, Some(Reply::Done)), "{settled:?}");
    }
    assert_eq!(got, sent);
    assert!(!broker.sink.replies.contains_key(&waits), "the disk is still full");
    engine.set_full(false);
    broker.advance(TICK);
    broker.advance(TICK);
    assert!(matches!(broker.sink.replies.remove(&waits), Some(Reply::Published(_))));
}

#[test]
fn session_state_write_is_acknowledged_when_durable() {
    let (engine, mut broker) = setup();
    broker.attach(conn(1), "s", false, 4);
    engine.hold_writes(true);
    let rows = vec![(Bytes::from_static(b"o\0\x01"), Some(Bytes::from_static(b"row")))];
    let request_id = broker.start(conn(1), SessionRequest::PutState(PutSessionState::new(rows)));
    broker.run_until_idle();
    assert!(!broker.sink.replies.contains_key(&request_id), "the write is still in flight");
    engine.hold_writes(false);
    engine.release_all();
    broker.run_until_idle();
    assert!(matches!(broker.sink.replies.remove(&request_id), Some(Reply::Done)));
}

#[test]
fn failed_fsync_blocks_publishing_until_restart() {
    let (engine, mut broker) = setup();
    engine.poison();
    let request_id = broker.start(conn(1), blocking_publish("a", "x"));
    broker.run_until_idle();
    let reply = broker.sink.replies.remove(&request_id);
    assert!(matches!(reply, Some(Reply::Error(RequestError::StorageUnavailable))), "{reply:?}");
    for _ in 0..5 {
        broker.advance(TICK);
    }
    assert!(broker.is_publishing_blocked(0));
}

#[test]
fn low_memory_blocks_publishing_until_below_80_percent() {
    let budget = Arc::new(MemoryBudget::new(1_000_000));
    let config = TestConfig { budget: budget.clone(), ..TestConfig::default() };
    let mut broker = TestBroker::with(Arc::new(storage::memory::MemoryEngine::new()), config);
    broker.subscribe(conn(2), 1, "a", false);
    budget.set(MemoryClass::Connections, 920_000);
    assert!(is_resource_exhausted(&broker.publish(conn(1), "a", "x", AtLeastOnce)));
    broker.advance(TICK);
    assert!(broker.is_publishing_blocked(0));
    assert_eq!(broker.inner.blocked_reason(), Some(BlockedReason::LowMemory));
    budget.set(MemoryClass::Connections, 850_000);
    broker.advance(TICK);
    assert!(
        is_resource_exhausted(&broker.publish(conn(1), "a", "x", AtLeastOnce)),
        "usage is still above 80 %"
    );
    budget.set(MemoryClass::Connections, 700_000);
    broker.advance(TICK);
    assert!(!broker.is_publishing_blocked(0));
    broker.publish(conn(1), "a", "y", AtLeastOnce);
    assert_eq!(broker.take(conn(2)), ["y"]);
}

#[test]
fn memory_usage_is_accounted_by_class() {
    let budget = Arc::new(MemoryBudget::default());
    let config = TestConfig { budget: budget.clone(), ..TestConfig::default() };
    let mut broker = TestBroker::with(TestBroker::new().engine, config);
    let measure = |broker: &mut TestBroker| {
        for _ in 0..11 {
            broker.advance(Duration::from_secs(1));
        }
        [MemoryClass::State, MemoryClass::Cursors, MemoryClass::Routing, MemoryClass::Retained]
            .map(|c| budget.used_by(c))
    };
    let before = measure(&mut broker);
    for n in 0..200_u32 {
        let name: &'static str = Box::leak(format!("s{n}").into_boxed_str());
        broker.attach(conn(n), name, false, 10);
        broker.subscribe(conn(n), 1, &format!("a/{n}"), true);
        broker.subscribe(conn(n), 2, &format!("b/{n}"), false);
        let mut publish = message(&format!("a/{n}"), "stored", AtLeastOnce);
        publish.record.retain = true;
        broker.request(conn(n), Request::Publish(publish));
    }
    let after = measure(&mut broker);
    for (index, least) in [200 * 400, 200 * 800, 200 * 400, 200 * 6].into_iter().enumerate() {
        assert!(after[index] >= before[index] + least, "{index}: {before:?} {after:?}");
    }
}

/// Detaches session `s` with a will that is due after one second.
fn leave_will(broker: &mut TestBroker, body: &str) {
    let publish = message("will", body, AtLeastOnce);
    broker.attach_with_will(conn(1), "s", Expiry::Never, 1_000, publish);
    broker.detach(conn(1));
}

#[test]
fn will_due_on_full_disk_is_published_when_space_is_free() {
    let (engine, mut broker) = setup();
    broker.subscribe(conn(9), 1, "will", false);
    leave_will(&mut broker, "goodbye");
    engine.set_full(true);
    broker.advance(Duration::from_secs(5));
    assert!(broker.take(conn(9)).is_empty());
    assert_eq!(engine.scan("wills", &[], 9).len(), 1, "the will is still stored");
    engine.set_full(false);
    for _ in 0..3 {
        broker.advance(TICK);
    }
    assert_eq!(broker.take(conn(9)), ["goodbye"]);
    assert_eq!(engine.scan("wills", &[], 9).len(), 0);
    broker.advance(Duration::from_secs(5));
    assert!(broker.take(conn(9)).is_empty(), "once");
}

#[test]
fn will_rejected_permanently_is_dropped_with_its_row() {
    let (engine, mut broker) = setup();
    let short = Retention { max_message_bytes: Some(4), ..Retention::default() };
    declare(&mut broker, "wills", "will", short);
    leave_will(&mut broker, "goodbye");
    assert_eq!(engine.scan("wills", &[], 9).len(), 1);
    broker.advance(Duration::from_secs(5));
    assert_eq!(engine.scan("wills", &[], 9).len(), 0);
    assert_eq!(broker.stats().publishes_rejected, 1);
}

#[test]
fn retained_delivery_waits_while_memory_is_low_or_worker_overloaded() {
    let budget = Arc::new(MemoryBudget::new(1_000_000_000));
    let config = TestConfig { budget: budget.clone(), ..TestConfig::default() };
    let mut broker = TestBroker::with(Arc::new(storage::memory::MemoryEngine::new()), config);
    let mut publish = message("t/a", "kept", AtMostOnce);
    publish.record.retain = true;
    broker.request(conn(1), Request::Publish(publish));
    budget.set(MemoryClass::Connections, 920_000_000);
    broker.subscribe(conn(2), 1, "t/#", false);
    assert!(broker.take(conn(2)).is_empty());
    budget.set(MemoryClass::Connections, 0);
    broker.dispatcher(0).set_overloaded(true);
    broker.advance(TICK * 2);
    assert!(broker.take(conn(2)).is_empty());
    broker.publish(conn(1), "t/b", "live", AtMostOnce);
    assert_eq!(broker.take(conn(2)), ["live"], "live delivery continues");
    broker.dispatcher(0).set_overloaded(false);
    broker.advance(TICK * 2);
    assert_eq!(broker.take(conn(2)), ["kept"]);
}
