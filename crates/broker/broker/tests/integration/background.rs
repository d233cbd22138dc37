//! With one busy stream and a thousand slow ones, each background job makes progress or reports a delay.

use std::sync::Arc;
use std::time::Duration;

use broker_api::{Cleanup, Request, Retention};
use model::record::DeliveryGuarantee::AtLeastOnce;

use crate::harness::cold_engine::ColdEngine;
use crate::harness::{TestBroker, conn, memory, message};
use crate::retention::{declare, visible};

const SLOW: usize = 1_000;

/// Returns a broker with three records in each slow stream. The busy stream comes first in every order.
fn with_streams(retention: &Retention) -> (Arc<ColdEngine>, TestBroker) {
    let engine = Arc::new(ColdEngine::new(Arc::new(memory())));
    let mut broker = TestBroker::on(engine.clone());
    declare(&mut broker, "busy", "busy", retention.clone());
    for name in (0..SLOW).map(|n| format!("slow{n}")) {
        declare(&mut broker, &name, &name, retention.clone());
        for value in ["1", "2", "3"] {
            broker.publish(conn(1), &name, value, AtLeastOnce);
        }
    }
    (engine, broker)
}

/// Publishes 500 messages per second to the busy stream.
fn keep_busy(broker: &mut TestBroker, seconds: u64, delay_ms: u64) {
    for _ in 0..seconds * 500 {
        let publish = message("busy", "x", AtLeastOnce).with_delay(delay_ms);
        broker.request(conn(1), Request::Publish(publish));
        broker.advance(Duration::from_millis(2));
    }
}

fn assert_slow_streams_have(broker: &mut TestBroker, values: &[&str]) {
    (0..SLOW).for_each(|n| assert_eq!(visible(broker, &format!("slow{n}")), values, "stream {n}"));
}

pub fn delay_secs(broker: &TestBroker, job: &str) -> u64 {
    broker.tenants.job_delays().iter().find(|delay| delay.job == job).unwrap().delay_ms / 1_000
}

/// Checks that a job reports its delay while the disk does not answer, and no longer afterwards.
fn assert_stall_is_reported(engine: &ColdEngine, broker: &mut TestBroker, job: &str) {
    engine.stall();
    keep_busy(broker, 3, 0);
    broker.advance(Duration::from_secs(600));
    assert!(delay_secs(broker, job) >= 600);
    engine.resume();
    keep_busy(broker, 2, 0);
    assert!(delay_secs(broker, job) <= 2);
}

#[test]
fn compaction_reaches_all_streams_beside_a_busy_one() {
    let (engine, mut broker) =
        with_streams(&Retention { cleanup: Cleanup::Compact, ..Retention::default() });
    keep_busy(&mut broker, 9, 0);
    assert_slow_streams_have(&mut broker, &["3"]);
    assert_stall_is_reported(&engine, &mut broker, "compaction");
}

#[test]
fn retention_reaches_all_streams_beside_a_busy_one() {
    let (_, mut broker) =
        with_streams(&Retention { max_age_ms: Some(100_000), ..Retention::default() });
    keep_busy(&mut broker, 3, 0);
    broker.advance(Duration::from_secs(97));
    keep_busy(&mut broker, 3, 0);
    assert_slow_streams_have(&mut broker, &[]);
    assert!(delay_secs(&broker, "retention") <= 1);
}

#[test]
fn expiry_reaches_all_streams_beside_a_busy_one() {
    let (engine, mut broker) =
        with_streams(&Retention { max_age_ms: Some(500), ..Retention::default() });
    keep_busy(&mut broker, 1, 0);
    assert_slow_streams_have(&mut broker, &[]);
    assert_stall_is_reported(&engine, &mut broker, "expiry");
}

#[test]
fn scheduler_reaches_all_streams_beside_a_busy_one() {
    let (engine, mut broker) = with_streams(&Retention::default());
    for n in 0..SLOW {
        let publish = message(&format!("slow{n}"), "due", AtLeastOnce).with_delay(900);
        broker.request(conn(1), Request::Publish(publish));
    }
    keep_busy(&mut broker, 1, 10);
    assert_slow_streams_have(&mut broker, &["1", "2", "3", "due"]);
    assert_stall_is_reported(&engine, &mut broker, "scheduler");
}

#[test]
fn unpin_scans_reach_all_streams_beside_a_busy_one() {
    let (_, mut broker) = with_streams(&Retention { max_bytes: Some(200), ..Retention::default() });
    broker.attach(conn(2), "s", false, 10);
    broker.subscribe(conn(2), 1, "#", true);
    broker.disconnect(conn(2));
    for n in 0..3 * SLOW {
        broker.publish(conn(1), &format!("slow{}", n / 3), &"x".repeat(100), AtLeastOnce);
    }
    (0..9).for_each(|_| broker.advance(Duration::from_secs(1)));
    keep_busy(&mut broker, 4, 0);
    let (_, backlog) = broker.tenants.largest_backlogs(1).remove(0);
    assert!(backlog.messages >= 2 * SLOW as u64, "{backlog:?}");
}
