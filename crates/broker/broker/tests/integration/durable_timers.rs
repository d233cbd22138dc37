//! Durable timers for session expiry and wills.

use std::sync::Arc;
use std::time::Duration;

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{TestBroker, conn, message};
use broker_api::{AttachSession, Expiry, Reply, SessionRequest, Will};
use bytes::Bytes;
use model::record::DeliveryGuarantee;
use storage::{Op, WriteBatch, WriteMode};

const YEAR_MS: u64 = 365 * 86_400_000;

/// Attaches a session, with a will that has a delay of `will_ms`. Returns whether it was present.
fn attach(
    broker: &mut TestBroker,
    number: u32,
    name: &str,
    expiry_ms: u64,
    will_ms: Option<u64>,
) -> bool {
    let publish = message("will", "goodbye", DeliveryGuarantee::AtMostOnce);
    let attach = AttachSession {
        name: Bytes::copy_from_slice(name.as_bytes()),
        clean: false,
        expiry: Expiry::After(expiry_ms),
        window: 10,
        will: will_ms.map(|delay_ms| Box::new(Will { delay_ms, publish })),
        claim: None,
    };
    match broker.request(conn(number), SessionRequest::Attach(attach)) {
        Some(Reply::SessionAttached(attached)) => attached.present,
        other => panic!("{other:?}"),
    }
}

fn rows(broker: &TestBroker) -> Vec<Bytes> {
    broker.engine.scan("deadlines", &[], 100_000).into_iter().map(|(key, _)| key).collect()
}

fn restore_rows(broker: &TestBroker, keys: &[Bytes]) {
    let put = |key: &Bytes| Op::Put { table: "deadlines", key: key.clone(), value: Bytes::new() };
    let ops = keys.iter().map(put).collect();
    broker
        .engine
        .submit(WriteBatch { ops, mode: WriteMode::Durable }, Box::new(|done| drop(done.unwrap())));
}

#[test]
fn session_expiry_timers_share_one_in_memory_timer() {
    let mut broker = TestBroker::new();
    let soon = Duration::from_millis(50);
    broker.advance(soon);
    let before = broker.stats().timers;
    for n in 0..3000 {
        attach(&mut broker, 1, &format!("s{n}"), YEAR_MS, Some(YEAR_MS / 2));
        broker.detach(conn(1));
    }
    // The changed sessions are flushed in two steps.
    broker.advance(soon);
    broker.advance(soon);
    assert_eq!((rows(&broker).len(), broker.stats().timers), (6000, before + 1));
    let mut broker = broker.restarted();
    broker.advance(soon);
    assert_eq!(broker.stats().timers, before + 1, "also after a restart");
}

#[test]
fn sessions_expiring_together_all_end_and_leave_no_rows() {
    let mut broker = TestBroker::new();
    for n in 0..2500 {
        attach(&mut broker, 1, &format!("s{n}"), 5_000, None);
        broker.detach(conn(1));
    }
    broker.advance(Duration::from_millis(4_999));
    assert_eq!(broker.stats().sessions, 2500);
    broker.advance(Duration::from_millis(1));
    assert_eq!((broker.stats().sessions, rows(&broker).len()), (0, 0));
    assert_eq!(broker.stats().sessions_expired, 2500);
}

#[test]
fn session_timers_are_cancelled_on_attach_and_reset_on_detach() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(9), 1, "will", false);
    for _ in 0..50 {
        attach(&mut broker, 1, "s", 5_000, Some(4_000));
        assert!(rows(&broker).is_empty(), "an attached session has no timers");
        broker.advance(Duration::from_secs(1));
        broker.detach(conn(1));
        assert_eq!(rows(&broker).len(), 2);
        broker.advance(Duration::from_millis(3_999));
    }
    assert!(broker.take(conn(9)).is_empty());
    broker.advance(Duration::from_millis(1));
    assert_eq!(broker.take(conn(9)), ["goodbye"]);
    broker.advance(Duration::from_millis(999));
    assert_eq!(broker.stats().sessions, 1);
    broker.advance(Duration::from_millis(1));
    assert_eq!(broker.stats().sessions, 0);
}

#[test]
fn session_expiry_counts_from_detach_across_restarts() {
    let mut broker = TestBroker::new();
    attach(&mut broker, 1, "left", 5_000, None);
    broker.detach(conn(1));
    attach(&mut broker, 1, "owned", 5_000, None);
    broker.advance(Duration::from_secs(3));
    let mut broker = broker.restarted();
    broker.advance(Duration::from_millis(1_999));
    assert_eq!(broker.stats().sessions, 2);
    broker.advance(Duration::from_millis(1));
    assert_eq!(broker.stats().sessions, 1, "the session detached before the restart expired");
    // A second restart does not restart the interval.
    let mut broker = broker.restarted();
    broker.advance(Duration::from_millis(2_999));
    assert_eq!(broker.stats().sessions, 1);
    broker.advance(Duration::from_millis(1));
    assert_eq!((broker.stats().sessions, rows(&broker).len()), (0, 0));
}

#[test]
fn stale_timer_row_has_no_effect() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(9), 1, "will", false);
    attach(&mut broker, 1, "s", 5_000, Some(1_000));
    broker.detach(conn(1));
    let due = rows(&broker);
    broker.advance(Duration::from_millis(1_000));
    assert_eq!(broker.take(conn(9)), ["goodbye"]);
    // Simulate a crash between the timer's effect and the removal of its row.
    restore_rows(&broker, &due);
    attach(&mut broker, 2, "s", 5_000, None);
    let mut broker = broker.restarted();
    broker.subscribe(conn(9), 1, "will", false);
    assert!(attach(&mut broker, 2, "s", 5_000, None), "the session is still present");
    broker.advance(Duration::from_secs(60));
    assert!(broker.take(conn(9)).is_empty());
    assert_eq!((broker.stats().sessions, rows(&broker).len()), (1, 0), "the stale row was removed");
}

#[test]
fn session_expiry_ignores_wall_clock_jumps() {
    let mut broker = TestBroker::new();
    attach(&mut broker, 1, "s", 5_000, None);
    broker.detach(conn(1));
    broker.now.unix_ms += 10 * YEAR_MS.cast_signed();
    let mut broker = broker.restarted();
    broker.advance(Duration::from_millis(4_999));
    assert_eq!(broker.stats().sessions, 1);
    broker.now.unix_ms -= 20 * YEAR_MS.cast_signed();
    broker.advance(Duration::from_millis(1));
    assert_eq!(broker.stats().sessions, 0);
}

fn wills(broker: &TestBroker) -> usize {
    broker.engine.scan("wills", &[], 100).len()
}

/// Restarts the broker and subscribes to the will subject.
fn restarted(broker: TestBroker) -> TestBroker {
    let mut broker = broker.restarted();
    broker.subscribe(conn(9), 1, "will", false);
    broker
}

#[test]
fn will_survives_restarts_and_is_published_once() {
    for guarantee in [DeliveryGuarantee::AtMostOnce, DeliveryGuarantee::AtLeastOnce] {
        let mut broker = TestBroker::new();
        let mut publish = message("will", "goodbye", guarantee);
        publish.record.retain = true;
        broker.attach_with_will(conn(1), "s", Expiry::After(60_000), 5_000, publish);
        broker.detach(conn(1));
        assert_eq!(wills(&broker), 1);
        broker.advance(Duration::from_secs(2));
        let mut broker = restarted(restarted(broker));
        broker.advance(Duration::from_millis(2_999));
        assert!(broker.take(conn(9)).is_empty());
        broker.advance(Duration::from_millis(1));
        assert_eq!(broker.take(conn(9)), ["goodbye"]);
        assert_eq!((wills(&broker), broker.engine.scan("retained", &[], 9).len()), (0, 1));
        let mut broker = restarted(broker);
        broker.advance(Duration::from_secs(10));
        let again = broker.take_deliveries(conn(9));
        assert!(again.iter().all(|delivery| delivery.retained), "{guarantee:?}: {again:?}");
    }
}

#[test]
fn will_of_ended_session_is_published_after_restart() {
    let mut broker = TestBroker::new();
    attach(&mut broker, 1, "s", 60_000, Some(60_000));
    broker.detach(conn(1));
    attach(&mut broker, 2, "brief", 1_000, Some(60_000));
    broker.detach(conn(2));
    let (key, value) = broker.engine.scan("wills", &[], 9).pop().unwrap();
    broker.advance(Duration::from_millis(1_000));
    // Simulate a crash after a session ended and before its will was published.
    let ops = vec![Op::Put { table: "wills", key, value }];
    broker
        .engine
        .submit(WriteBatch { ops, mode: WriteMode::Durable }, Box::new(|done| drop(done.unwrap())));
    let mut broker = restarted(broker);
    broker.advance(Duration::from_millis(1));
    assert_eq!(broker.take(conn(9)), ["goodbye"], "the will of the ended session");
    broker.advance(Duration::from_secs(59));
    assert_eq!(broker.take(conn(9)), ["goodbye"], "the will of the remaining session");
    assert_eq!(wills(&broker), 0);
}

#[test]
fn will_due_on_full_disk_is_published_after_restart() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    let publish = message("will", "goodbye", DeliveryGuarantee::AtLeastOnce);
    broker.attach_with_will(conn(1), "s", Expiry::After(60_000), 5_000, publish);
    broker.detach(conn(1));
    engine.set_full(true);
    broker.advance(Duration::from_secs(5));
    engine.set_full(false);
    let mut broker = restarted(broker);
    broker.advance(Duration::from_millis(1));
    assert_eq!(broker.take(conn(9)), ["goodbye"], "although the session has not ended");
    assert_eq!((wills(&broker), broker.stats().sessions), (0, 1));
}

#[test]
fn will_is_cancelled_by_attach_after_restart() {
    let mut broker = TestBroker::new();
    attach(&mut broker, 1, "s", 60_000, Some(5_000));
    broker.detach(conn(1));
    let mut broker = restarted(broker);
    assert!(attach(&mut broker, 2, "s", 60_000, None));
    assert_eq!((wills(&broker), rows(&broker).len()), (0, 0));
    let mut broker = restarted(broker);
    broker.advance(Duration::from_secs(60));
    assert!(broker.take(conn(9)).is_empty());
}
