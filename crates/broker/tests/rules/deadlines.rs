//! Sessions that end and wills: their deadlines are rows, and one timer.

use std::sync::Arc;
use std::time::Duration;

use crate::choked::FaultyEngine;
use crate::world::{TestBroker, conn, message};
use bytes::Bytes;
use model::record::DeliveryGuarantee;
use protocol::{AttachSession, DetachSession, Expiry, Reply, Request, Will};
use storage::{Op, WriteBatch, WriteMode};

const YEAR_MS: u64 = 365 * 86_400_000;

fn attach(broker: &mut TestBroker, number: u32, name: &str, expiry_ms: u64) -> bool {
    let claim = AttachSession {
        name: Bytes::copy_from_slice(name.as_bytes()),
        clean: false,
        expiry: Expiry::After(expiry_ms),
        window: 10,
    };
    match broker.request(conn(number), Request::AttachSession(claim)) {
        Some(Reply::SessionAttached(claimed)) => claimed.present,
        other => panic!("{other:?}"),
    }
}

fn detach(broker: &mut TestBroker, number: u32, will_ms: Option<u64>) {
    let will = will_ms.map(|delay_ms| {
        let publish = message("will", "farewell", DeliveryGuarantee::AtMostOnce);
        Box::new(Will { delay_ms, publish })
    });
    broker.request(
        conn(number),
        Request::DetachSession(DetachSession { will, ..DetachSession::default() }),
    );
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
fn thousands_of_sessions_that_end_in_a_year_take_one_timer() {
    let mut broker = TestBroker::new();
    let soon = Duration::from_millis(50);
    broker.advance(soon);
    let before = broker.stats().timers;
    for n in 0..3000 {
        attach(&mut broker, 1, &format!("s{n}"), YEAR_MS);
        detach(&mut broker, 1, Some(YEAR_MS / 2));
    }
    broker.advance(soon);
    assert_eq!((rows(&broker).len(), broker.stats().timers), (6000, before + 1));
    let mut broker = broker.restarted();
    broker.advance(soon);
    assert_eq!(broker.stats().timers, before + 1, "after a restart too");
}

#[test]
fn sessions_that_end_together_all_end_and_leave_no_rows() {
    let mut broker = TestBroker::new();
    for n in 0..2500 {
        attach(&mut broker, 1, &format!("s{n}"), 5_000);
        detach(&mut broker, 1, None);
    }
    broker.advance(Duration::from_millis(4_999));
    assert_eq!(broker.stats().sessions, 2500);
    broker.advance(Duration::from_millis(1));
    assert_eq!((broker.stats().sessions, rows(&broker).len()), (0, 0));
    assert_eq!(broker.stats().sessions_expired, 2500);
}

#[test]
fn a_claim_takes_the_deadlines_with_it_and_each_leave_sets_them_anew() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(9), 1, "will", false);
    for _ in 0..50 {
        attach(&mut broker, 1, "s", 5_000);
        assert!(rows(&broker).is_empty(), "nothing is due while it has an owner");
        broker.advance(Duration::from_secs(1));
        detach(&mut broker, 1, Some(4_000));
        assert_eq!(rows(&broker).len(), 2);
        broker.advance(Duration::from_millis(3_999));
    }
    assert!(broker.take(conn(9)).is_empty());
    broker.advance(Duration::from_millis(1));
    assert_eq!(broker.take(conn(9)), ["farewell"]);
    broker.advance(Duration::from_millis(999));
    assert_eq!(broker.stats().sessions, 1);
    broker.advance(Duration::from_millis(1));
    assert_eq!(broker.stats().sessions, 0);
}

#[test]
fn a_deadline_outlives_restarts_and_counts_from_when_the_owner_left() {
    let mut broker = TestBroker::new();
    attach(&mut broker, 1, "left", 5_000);
    detach(&mut broker, 1, None);
    attach(&mut broker, 1, "owned", 5_000);
    broker.advance(Duration::from_secs(3));
    let mut broker = broker.restarted();
    broker.advance(Duration::from_millis(1_999));
    assert_eq!(broker.stats().sessions, 2);
    broker.advance(Duration::from_millis(1));
    assert_eq!(broker.stats().sessions, 1, "the one that was left before the restart");
    // A second restart does not begin anew.
    let mut broker = broker.restarted();
    broker.advance(Duration::from_millis(2_999));
    assert_eq!(broker.stats().sessions, 1);
    broker.advance(Duration::from_millis(1));
    assert_eq!((broker.stats().sessions, rows(&broker).len()), (0, 0));
}

#[test]
fn a_row_that_is_met_again_does_nothing() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(9), 1, "will", false);
    attach(&mut broker, 1, "s", 5_000);
    detach(&mut broker, 1, Some(1_000));
    let due = rows(&broker);
    broker.advance(Duration::from_millis(1_000));
    assert_eq!(broker.take(conn(9)), ["farewell"]);
    // As if the server had died between what was due and the removal of the row.
    restore_rows(&broker, &due);
    attach(&mut broker, 2, "s", 5_000);
    let mut broker = broker.restarted();
    broker.subscribe(conn(9), 1, "will", false);
    assert!(attach(&mut broker, 2, "s", 5_000), "it was claimed since");
    broker.advance(Duration::from_secs(60));
    assert!(broker.take(conn(9)).is_empty());
    assert_eq!((broker.stats().sessions, rows(&broker).len()), (1, 0), "and the row is gone");
}

#[test]
fn the_wall_clock_ends_no_session() {
    let mut broker = TestBroker::new();
    attach(&mut broker, 1, "s", 5_000);
    detach(&mut broker, 1, None);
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

/// A restart, and somebody who listens for wills.
fn restarted(broker: TestBroker) -> TestBroker {
    let mut broker = broker.restarted();
    broker.subscribe(conn(9), 1, "will", false);
    broker
}

#[test]
fn a_will_outlives_restarts_and_is_published_once_when_it_is_due() {
    for guarantee in [DeliveryGuarantee::AtMostOnce, DeliveryGuarantee::AtLeastOnce] {
        let mut broker = TestBroker::new();
        attach(&mut broker, 1, "s", 60_000);
        let mut publish = message("will", "farewell", guarantee);
        publish.record.retain = true;
        let will = Some(Box::new(Will { delay_ms: 5_000, publish }));
        broker.request(
            conn(1),
            Request::DetachSession(DetachSession { will, ..DetachSession::default() }),
        );
        assert_eq!(wills(&broker), 1);
        broker.advance(Duration::from_secs(2));
        let mut broker = restarted(restarted(broker));
        broker.advance(Duration::from_millis(2_999));
        assert!(broker.take(conn(9)).is_empty());
        broker.advance(Duration::from_millis(1));
        assert_eq!(broker.take(conn(9)), ["farewell"]);
        assert_eq!((wills(&broker), broker.engine.scan("last", &[], 9).len()), (0, 1));
        let mut broker = restarted(broker);
        broker.advance(Duration::from_secs(10));
        let again = broker.take_deliveries(conn(9));
        assert!(again.iter().all(|delivery| delivery.retained), "{guarantee:?}: {again:?}");
    }
}

#[test]
fn a_will_that_was_due_while_the_server_was_down_is_published_by_the_next_one() {
    let mut broker = TestBroker::new();
    attach(&mut broker, 1, "s", 60_000);
    detach(&mut broker, 1, Some(60_000));
    attach(&mut broker, 2, "brief", 1_000);
    detach(&mut broker, 2, Some(60_000));
    broker.advance(Duration::from_millis(1_000));
    // Its session has ended, and the server with it before the will was out.
    let row = broker.engine.get("wills", &1_u64.to_be_bytes()).unwrap();
    let key = Bytes::copy_from_slice(&77_u64.to_be_bytes());
    let ops = vec![Op::Put { table: "wills", key, value: row }];
    broker
        .engine
        .submit(WriteBatch { ops, mode: WriteMode::Durable }, Box::new(|done| drop(done.unwrap())));
    let mut broker = restarted(broker);
    broker.advance(Duration::from_millis(1));
    assert_eq!(broker.take(conn(9)), ["farewell"], "of the session that is not there");
    broker.advance(Duration::from_secs(59));
    assert_eq!(broker.take(conn(9)), ["farewell"], "of the one that is");
    assert_eq!(wills(&broker), 0);
}

#[test]
fn a_will_that_found_no_room_when_it_was_due_is_published_after_a_restart() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    attach(&mut broker, 1, "s", 60_000);
    let publish = message("will", "farewell", DeliveryGuarantee::AtLeastOnce);
    let will = Some(Box::new(Will { delay_ms: 5_000, publish }));
    broker.request(
        conn(1),
        Request::DetachSession(DetachSession { will, ..DetachSession::default() }),
    );
    engine.set_full(true);
    broker.advance(Duration::from_secs(5));
    engine.set_full(false);
    let mut broker = restarted(broker);
    broker.advance(Duration::from_millis(1));
    assert_eq!(broker.take(conn(9)), ["farewell"], "though its session has not ended");
    assert_eq!((wills(&broker), broker.stats().sessions), (0, 1));
}

#[test]
fn who_comes_back_after_a_restart_takes_the_will_back() {
    let mut broker = TestBroker::new();
    attach(&mut broker, 1, "s", 60_000);
    detach(&mut broker, 1, Some(5_000));
    let mut broker = restarted(broker);
    assert!(attach(&mut broker, 2, "s", 60_000));
    assert_eq!((wills(&broker), rows(&broker).len()), (0, 0));
    let mut broker = restarted(broker);
    broker.advance(Duration::from_secs(60));
    assert!(broker.take(conn(9)).is_empty());
}
