//! Reads of records that are not in memory: they wait for a load, and nothing else does (ADR 46).

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use broker_api::{
    PartitionOffset, Position, Pull, QueueOptions, QueueRequest, Read, ReadItem, ReadRequest,
    Reply, Request, Retention, Settlement, StartPosition, Tail,
};
use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::record::DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

use crate::harness::cold_engine::{COLD_READS, ColdEngine};
use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::queues::{
    consume, consume_selected, consume_with_credit, create_queue, credit, drain, send, settle, take,
};
use crate::harness::{TestBroker, conn, memory};
use crate::publish::{name, records};
use crate::retention::declare;

const BACKLOG: [&str; 3] = ["0", "1", "2"];

/// Returns a broker with a stalled disk. [`BACKLOG`] is in the stream `t`, in the offline session
/// `s` and in the queues `q` and `p`.
fn with_stalled_disk(retention: Retention) -> (Arc<ColdEngine>, TestBroker) {
    let engine = Arc::new(ColdEngine::new(Arc::new(memory())));
    let mut broker = TestBroker::on(engine.clone());
    declare(&mut broker, "t", "t/#", retention);
    broker.attach(conn(1), "s", true, 100);
    broker.subscribe(conn(1), 1, "t/#", true);
    broker.disconnect(conn(1));
    for queue in ["q", "p"] {
        create_queue(&mut broker, queue, QueueOptions::default());
    }
    for body in BACKLOG {
        broker.publish(conn(2), "t/a", body, AtLeastOnce);
        send(&mut broker, "q", body, AtLeastOnce);
        send(&mut broker, "p", body, AtLeastOnce);
    }
    let broker = broker.restarted();
    engine.stall();
    (engine, broker)
}

fn fetch(min_bytes: usize) -> Request {
    let item = ReadItem {
        isolation: broker_api::Isolation::Committed,
        stream: name("t"),
        partition: 0,
        offset: 0,
        max_bytes: 1 << 20,
    };
    Request::Read(ReadRequest::Batches(Read {
        items: vec![item],
        min_bytes,
        max_bytes: 1 << 20,
        wait_ms: 100,
        replicas: None,
    }))
}

fn pull(no_ack: bool) -> Request {
    Request::Queue(QueueRequest::Pull(Pull { queue: Bytes::from_static(b"p"), no_ack }))
}

#[test]
fn all_tests_pass_when_no_record_is_resident() {
    // These tests do not use the harness's engine, or use a cold engine of their own.
    let late_compaction = "compaction::erasure_is_overdue_while_a_compaction";
    // Without its index, the broker must assume that a view has a record, and ends the wait early.
    let view_wait = "views::wait_ends_only_for_a_record";
    let skipped =
        ["background::", "cold_reads::", "exactly_once::", "order::", late_compaction, view_wait]
            .map(|name| format!("--skip={name}"));
    let mut tests = Command::new(std::env::current_exe().unwrap());
    let output = tests.env(COLD_READS, "1").arg("--quiet").args(skipped).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn stalled_disk_delays_only_the_readers_of_backlogs() {
    let (engine, mut broker) = with_stalled_disk(Retention::default());
    let from = StartPosition::Offsets(vec![PartitionOffset { partition: 0, offset: 0 }]);
    let filter = Filter::everything(WildcardScope::All);
    let requests = [
        fetch(1),
        Request::Read(ReadRequest::Tail(Tail {
            number: 1,
            stream: name("t"),
            filter,
            from,
            known_partitions: None,
        })),
        Request::Read(ReadRequest::ListOffset(name("t"), 0, Position::Time(0))),
        pull(true),
    ];
    let ids = requests.map(|request| broker.start(conn(3), request));
    broker.attach(conn(5), "s", false, 100);
    consume(&mut broker, 7, "q", 100);

    broker.subscribe(conn(11), 1, "live", false);
    broker.publish(conn(13), "live", "ping", AtMostOnce);
    assert_eq!(broker.take(conn(11)), ["ping"]);
    assert!(matches!(broker.publish(conn(13), "t/a", "3", AtLeastOnce), Reply::Published(_)));
    send(&mut broker, "q", "3", AtLeastOnce);
    assert!(broker.sink.deliveries.is_empty() && broker.sink.replies.is_empty());

    assert_eq!(engine.resume(), 6, "each reader has one load");
    broker.run_until_idle();
    assert_eq!(broker.take(conn(5)), ["0", "1", "2", "3"]);
    assert_eq!(broker.take(conn(7)), ["0", "1", "2", "3"]);
    let [fetched, tail, located, pulled] = ids.map(|id| broker.sink.replies.remove(&id));
    assert_eq!(records(fetched).len(), 4);
    assert!(matches!(tail, Some(Reply::TailBatch(batch)) if batch.messages.len() == 4));
    assert!(matches!(located, Some(Reply::Located(Some(found))) if found.offset == 0));
    assert!(matches!(pulled, Some(Reply::Pulled(Some(pulled))) if pulled.remaining == 2));
}

#[test]
fn fetch_that_expires_during_its_load_returns_the_loaded_records() {
    let (engine, mut broker) = with_stalled_disk(Retention::default());
    let id = broker.start(conn(3), fetch(1 << 19));
    broker.advance(Duration::from_millis(200));
    assert!(broker.sink.replies.is_empty());
    assert_eq!(engine.resume(), 1);
    broker.run_until_idle();
    assert_eq!(records(broker.sink.replies.remove(&id)).len(), BACKLOG.len());
}

#[test]
fn long_poll_reads_its_partition_once_per_wake_up() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    declare(&mut broker, "t", "t/#", Retention::default());
    broker.publish(conn(2), "t/a", "small", AtLeastOnce);
    engine.take_batches_read();
    let id = broker.start(conn(3), fetch(1_000));
    assert_eq!(engine.take_batches_read(), 1);
    broker.publish(conn(2), "t/a", &"x".repeat(1_000), AtLeastOnce);
    assert_eq!(records(broker.sink.replies.remove(&id)).len(), 2);
    assert_eq!(engine.take_batches_read(), 2);
}

#[test]
fn waiting_pull_of_a_closed_connection_takes_no_message() {
    let (engine, mut broker) = with_stalled_disk(Retention::default());
    broker.start(conn(3), pull(false));
    let other_worker = broker.start(conn(4), pull(true));
    broker.disconnect(conn(3));
    engine.resume();
    broker.run_until_idle();
    assert_eq!(broker.sink.replies.keys().collect::<Vec<_>>(), [&other_worker]);
    assert_eq!(drain(&mut broker, "p"), ["1", "2"]);
}

#[test]
fn consumers_take_turns_when_every_message_needs_a_load() {
    let (engine, mut broker) = with_stalled_disk(Retention::default());
    engine.resume();
    create_queue(&mut broker, "large", QueueOptions::default());
    (0..4).for_each(|_| _ = send(&mut broker, "large", &"x".repeat(300_000), AtLeastOnce));
    // A requeued message is not in memory.
    let taken: Vec<_> = (0..4).filter_map(|_| take(&mut broker, 1, "large")).collect();
    settle(&mut broker, 1, &taken, Settlement::Requeue);
    engine.stall();
    consume(&mut broker, 3, "large", 100);
    consume(&mut broker, 5, "large", 100);
    engine.resume();
    broker.run_until_idle();
    assert_eq!([3, 5].map(|number| broker.take(conn(number)).len()), [2, 2]);
}

#[test]
fn age_limit_applies_in_the_sweep_after_its_lookup() {
    // A timer would apply a limit of up to a minute.
    let retention = Retention { max_age_ms: Some(61_000), ..Retention::default() };
    let (engine, mut broker) = with_stalled_disk(retention);
    let earliest = |broker: &mut TestBroker| match broker
        .request(conn(3), ReadRequest::ListOffset(name("t"), 0, Position::Earliest))
    {
        Some(Reply::Located(Some(found))) => found.offset,
        other => panic!("{other:?}"),
    };
    (0..63).for_each(|_| broker.advance(Duration::from_secs(1)));
    assert_eq!((earliest(&mut broker), engine.resume()), (0, 1));
    engine.stall();
    broker.advance(Duration::from_secs(1));
    assert_eq!(earliest(&mut broker), 3);
    engine.resume();
}

#[test]
fn selector_and_browser_wait_for_the_disk() {
    for (selector, expected) in [("a IS NULL", &BACKLOG[..]), ("JMSCorrelationID = 'a'", &[])] {
        let (engine, mut broker) = with_stalled_disk(Retention::default());
        consume_selected(&mut broker, 2, 10, Some(selector));
        let drain = broker.start(conn(2), credit(broker_api::CreditChange::Drain));
        let browse = broker_api::Browse { queue: "p".into(), limit: 10, ..Default::default() };
        let browse = broker.start(conn(3), QueueRequest::Browse(Box::new(browse)));
        broker.run_until_idle();
        assert!(!broker.sink.replies.contains_key(&drain));
        assert!(!broker.sink.replies.contains_key(&browse));

        engine.resume();
        broker.run_until_idle();
        assert!(broker.sink.replies.contains_key(&drain));
        assert_eq!(broker.take(conn(2)), expected);
        let page = &broker.sink.replies[&browse];
        assert!(matches!(page, Reply::Browsed(page) if page.messages.len() == 3 && page.is_last));
    }
}

#[test]
fn credit_drain_waits_for_the_disk() {
    let (engine, mut broker) = with_stalled_disk(Retention::default());
    consume_with_credit(&mut broker, 2, 10);
    let id = broker.start(conn(2), credit(broker_api::CreditChange::Drain));
    broker.run_until_idle();
    assert!(!broker.sink.replies.contains_key(&id));
    engine.resume();
    broker.run_until_idle();
    assert!(broker.sink.replies.contains_key(&id));
    assert_eq!(broker.take(conn(2)), BACKLOG);
}
