//! Publishes that share one write and one commit event (ADR 48).

use std::sync::Arc;
use std::time::Duration;

use broker_api::{
    Alter, ConnId, Overflow, Publish, QueueOptions, QueueRequest, Reply, Request, Retention,
    StreamRef, StreamRequest,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::DeliveryGuarantee::{self, AtLeastOnce, AtMostOnce};
use model::record::{Address, Exchange};

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::queues::{self, drain, queue, ready};
use crate::harness::{TestBroker, TestConfig, conn, message};
use crate::retention::declare;

fn setup() -> (Arc<FaultyEngine>, TestBroker) {
    let engine = Arc::new(FaultyEngine::new());
    let mut config = TestConfig::default();
    config.default_stream.partitions = 1;
    (engine.clone(), TestBroker::with(engine, config))
}

fn publish(from: u32, subject: &str, body: &str) -> (ConnId, Request) {
    (conn(from), Request::Publish(message(subject, body, AtLeastOnce)))
}

/// Runs until idle, and returns for each request whether it was acknowledged, if it has a reply.
fn outcomes(broker: &mut TestBroker, ids: &[u64]) -> Vec<Option<bool>> {
    broker.run_until_idle();
    let is_ack = |reply: &Reply| matches!(reply, Reply::Published(_));
    ids.iter().map(|id| broker.sink.replies.get(id).map(is_ack)).collect()
}

#[test]
fn publishes_of_one_iteration_share_a_write_and_wait_for_it() {
    let (engine, mut broker) = setup();
    broker.subscribe(conn(1), 1, "a", false);
    broker.attach(conn(3), "s", false, 10);
    broker.subscribe(conn(3), 1, "#", true);
    engine.hold_writes(true);
    let ids =
        broker.start_batch([publish(2, "a", "1"), publish(4, "b", "2"), publish(2, "a", "3")]);
    assert_eq!(outcomes(&mut broker, &ids), [None; 3]);
    assert_eq!((engine.pending_writes(), broker.sink.deliveries.len()), (1, 0));
    engine.release_all();
    assert_eq!(outcomes(&mut broker, &ids), [Some(true); 3]);
    let live = broker.take_deliveries(conn(1));
    let offsets = live.iter().map(|delivery| delivery.message.position.get().unwrap().offset);
    assert_eq!(offsets.collect::<Vec<_>>(), [0, 2]);
    assert_eq!(broker.take(conn(3)), ["1", "2", "3"]);
}

#[test]
fn batch_keeps_order_with_retained_large_and_transient_messages() {
    let (_, mut broker) = setup();
    broker.subscribe(conn(1), 1, "#", false);
    let mut retained = message("r", "2", AtLeastOnce);
    retained.record.retain = true;
    broker.start_batch([
        publish(2, "a", "1"),
        (conn(2), Request::Publish(retained)),
        publish(2, "a", "3"),
        (conn(2), Request::Publish(message("a", "4", AtMostOnce))),
        publish(2, "a", "5"),
        publish(2, "a", "6"),
        publish(2, "a", &"7".repeat(20_000)),
        publish(2, "a", "8"),
        (conn(2), Request::Publish(message("a", "9", AtMostOnce))),
    ]);
    broker.run_until_idle();
    let order: String = broker.take(conn(1)).iter().map(|body| &body[..1]).collect();
    assert_eq!(order, "123456789");
}

#[test]
fn batch_reaches_a_subscription_that_began_before_its_commit() {
    let (engine, mut broker) = setup();
    engine.hold_writes(true);
    broker.start_batch([publish(2, "a", "1"), publish(2, "a", "2")]);
    broker.subscribe(conn(1), 1, "a", false);
    engine.release_all();
    broker.run_until_idle();
    assert_eq!(broker.take(conn(1)), ["1", "2"]);
}

#[test]
fn full_stream_rejects_only_the_publishes_that_do_not_fit() {
    let (_, mut broker) = setup();
    let retention = Retention { max_records: Some(1), discard_new: true, ..Retention::default() };
    declare(&mut broker, "t", "t", retention.clone());
    let stream = StreamRef::Name(Bytes::from_static(b"_default"));
    let alter = Alter { stream, retention, filters: None, options: None, dry_run: false };
    broker.request(conn(1), StreamRequest::Alter(Box::new(alter)));
    for subject in ["t", "other"] {
        let ids = broker.start_batch([publish(2, subject, "1"), publish(4, subject, "2")]);
        assert_eq!(outcomes(&mut broker, &ids), [Some(true), Some(false)], "{subject}");
    }
}

#[test]
fn failed_batch_blocks_or_rejects_each_publish_as_it_asked() {
    let (engine, mut broker) = setup();
    broker.subscribe(conn(1), 1, "a", false);
    let blocking = |body| {
        let publish = Publish { block_when_full: true, ..message("a", body, AtLeastOnce) };
        (conn(2), Request::Publish(publish))
    };
    engine.set_full(true);
    let ids = broker.start_batch([blocking("1"), publish(4, "a", "rejected"), blocking("2")]);
    assert_eq!(outcomes(&mut broker, &ids), [None, Some(false), None]);
    engine.set_full(false);
    (0..2).for_each(|_| broker.advance(Duration::from_secs(1)));
    assert_eq!(outcomes(&mut broker, &ids), [Some(true), Some(false), Some(true)]);
    assert_eq!(broker.take(conn(1)), ["1", "2"]);
}

fn to_queue(body: &str, guarantee: DeliveryGuarantee) -> (ConnId, Request) {
    let to = Address::Queue(Bytes::from_static(b"q"));
    let publish = Publish { to, block_when_full: true, ..message("a", body, guarantee) };
    (conn(2), Request::Publish(publish))
}

#[test]
fn queue_publishes_share_a_write_and_keep_their_order() {
    let (engine, mut broker) = setup();
    queues::declare(&mut broker, 1, queue("q", true));
    engine.hold_writes(true);
    let ids = broker.start_batch([
        to_queue("1", AtLeastOnce),
        to_queue("2", AtLeastOnce),
        to_queue("3", AtMostOnce),
        to_queue("4", AtLeastOnce),
        to_queue("5", AtLeastOnce),
    ]);
    assert_eq!(outcomes(&mut broker, &ids), [None; 5]);
    assert_eq!((engine.pending_writes(), ready(&mut broker, "q")), (2, Some(0)));
    engine.release_all();
    assert_eq!(outcomes(&mut broker, &ids), [Some(true); 5]);
    assert_eq!(drain(&mut broker, "q"), ["1", "2", "3", "4", "5"]);
}

#[test]
fn publishes_for_a_bound_queue_share_a_write_to_the_default_stream() {
    let (engine, mut broker) = setup();
    queues::declare(&mut broker, 1, queue("q", true));
    let binding = queues::binding(Exchange::SHARED, "q", Filter::amqp(b"a").unwrap());
    broker.request(conn(1), QueueRequest::Bind(binding));
    engine.hold_writes(true);
    let messages = [("b", "1"), ("a", "2"), ("a", "3"), ("a", "4")];
    let ids = broker.start_batch(messages.map(|(subject, body)| publish(2, subject, body)));
    assert_eq!(outcomes(&mut broker, &ids), [None; 4]);
    assert_eq!((engine.pending_writes(), ready(&mut broker, "q")), (2, Some(0)));
    engine.release_all();
    assert_eq!(outcomes(&mut broker, &ids), [Some(true); 4]);
    engine.hold_writes(false);
    assert_eq!(drain(&mut broker.restarted(), "q"), ["2", "3", "4"]);
}

#[test]
fn batched_queue_messages_are_settled_individually_and_survive_restart() {
    let (_, mut broker) = setup();
    queues::declare(&mut broker, 1, queue("q", true));
    broker.start_batch(["1", "2", "3"].map(|body| to_queue(body, AtLeastOnce)));
    broker.run_until_idle();
    queues::pull(&mut broker, 1, "q");
    broker.advance(Duration::from_millis(50));
    assert_eq!(drain(&mut broker.restarted(), "q"), ["2", "3"]);
}

#[test]
fn failed_queue_batch_is_retried_in_order() {
    let (engine, mut broker) = setup();
    queues::declare(&mut broker, 1, queue("q", true));
    engine.set_full(true);
    let ids = broker.start_batch(["1", "2"].map(|body| to_queue(body, AtLeastOnce)));
    assert_eq!(outcomes(&mut broker, &ids), [None; 2]);
    assert_eq!(ready(&mut broker, "q"), Some(0));
    engine.set_full(false);
    (0..2).for_each(|_| broker.advance(Duration::from_secs(1)));
    assert_eq!(outcomes(&mut broker, &ids), [Some(true); 2]);
    assert_eq!(drain(&mut broker, "q"), ["1", "2"]);
}

#[test]
fn interleaved_publishers_of_a_batch_keep_their_order_in_a_queue() {
    let (_, mut broker) = setup();
    queues::declare(&mut broker, 1, queue("q", true));
    let from = |client, body| (conn(client), to_queue(body, AtLeastOnce).1);
    let transient = to_queue("5", AtMostOnce);
    let ids =
        broker.start_batch([from(2, "1"), from(2, "2"), from(4, "3"), from(2, "4"), transient]);
    assert_eq!(outcomes(&mut broker, &ids), [Some(true); 5]);
    assert_eq!(drain(&mut broker, "q"), ["1", "2", "3", "4", "5"]);
}

#[test]
fn worker_of_the_publisher_answers_a_batch_that_another_worker_delivers() {
    let (_, mut broker) = setup();
    broker.subscribe(conn(1), 1, "a", false);
    let mut ids = broker.start_batch([publish(2, "a", "1"), publish(2, "a", "2")]);
    ids.extend(broker.start_batch([publish(3, "a", "3"), publish(3, "a", "4")]));
    while broker.sink.deliveries.len() < 4 {
        assert!(broker.run_one_event());
    }

    // One of the two publishers is not on the worker of the log.
    let committed = broker.withhold_event("Committed { publishes");
    let answered = outcomes(&mut broker, &ids).into_iter().flatten().count();
    assert_eq!(answered, 2);
    broker.release_event(committed);
    assert_eq!(outcomes(&mut broker, &ids), [Some(true); 4]);
}

#[test]
fn run_for_a_queue_with_a_byte_limit_is_judged_message_by_message() {
    let (_, mut broker) = setup();
    let overflow = Overflow::RejectPublish;
    let options = QueueOptions { max_bytes: Some(10), overflow, ..QueueOptions::default() };
    queues::create_queue(&mut broker, "q", options);
    let bodies = ["1", "too long for the queue", "3"];
    let ids = broker.start_read(conn(2), bodies.map(|body| to_queue(body, AtLeastOnce).1).into());
    assert_eq!(outcomes(&mut broker, &ids), [Some(true), Some(false), Some(true)]);
    assert_eq!(drain(&mut broker, "q"), ["1", "3"]);
}

#[test]
fn run_for_a_queue_keeps_its_order_with_a_transient_message() {
    let (_, mut broker) = setup();
    queues::declare(&mut broker, 1, queue("q", true));
    let messages = [("1", AtLeastOnce), ("2", AtLeastOnce), ("3", AtMostOnce), ("4", AtLeastOnce)];
    let run = messages.map(|(body, guarantee)| to_queue(body, guarantee).1);
    let ids = broker.start_read(conn(2), run.into());
    assert_eq!(outcomes(&mut broker, &ids), [Some(true); 4]);
    assert_eq!(drain(&mut broker, "q"), ["1", "2", "3", "4"]);
}

#[test]
fn run_of_transient_messages_reaches_connected_sessions_only() {
    let (_, mut broker) = setup();
    for (number, name) in [(1, "online"), (3, "offline")] {
        broker.attach(conn(number), name, false, 10);
        broker.subscribe(conn(number), 1, "a", true);
    }
    broker.disconnect(conn(3));
    let run = ["1", "2", "3"].map(|body| Request::Publish(message("a", body, AtMostOnce)));
    broker.start_read(conn(2), run.into());
    broker.run_until_idle();
    assert_eq!(broker.take(conn(1)), ["1", "2", "3"]);
    assert_eq!(broker.stats().deliveries, 3);
}
