//! Publish order and completeness for each subscriber (ADR 42).
//!
//! `random` runs MQTT sessions on several simulated workers. A seed decides the actions of the
//! clients, and the order of commits, worker queue messages and flushes. The tests here check the
//! limits.

mod clients;
mod random;
mod workers;

use std::sync::Arc;

use broker_api::{ReadRequest, Reply, Request, RequestError, Reread};
use model::record::DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{TestBroker, TestConfig, conn, memory, message, payload};

#[test]
fn held_messages_congest_the_worker_until_the_write_commits() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    broker.subscribe(conn(3), 1, "#", false);
    engine.hold_writes(true);
    broker.start(conn(2), Request::Publish(message("a", "first", AtLeastOnce)));
    broker.publish(conn(4), "b", "other publisher", AtMostOnce);
    assert_eq!(broker.take(conn(3)), ["other publisher"]);
    let body = "x".repeat(32 << 10);
    for _ in 0..150 {
        broker.publish(conn(2), "b", &body, AtMostOnce);
    }
    assert!(broker.take(conn(3)).is_empty());
    assert!(broker.dispatcher(0).is_congested(0) && !broker.dispatcher(1).is_congested(0));
    engine.release_all();
    broker.run_until_idle();
    let received = broker.take(conn(3));
    assert_eq!((received.len(), &*received[0]), (151, "first"));
    assert!(!broker.dispatcher(0).is_congested(0));
}

#[test]
fn transient_messages_behind_a_backlog_are_limited_and_counted() {
    let mut broker = TestBroker::new();
    broker.attach(conn(1), "s", true, 1);
    broker.subscribe(conn(1), 1, "a", true);
    broker.publish(conn(2), "a", "in flight", AtLeastOnce);
    broker.publish(conn(2), "a", "backlog", AtLeastOnce);
    let body = "x".repeat(512 << 10);
    for _ in 0..20 {
        broker.publish(conn(2), "a", &body, AtMostOnce);
    }
    assert_eq!(broker.take(conn(1)), ["in flight"]);
    assert_eq!(broker.stats().dropped, 4);
}

#[test]
fn reread_returns_subscribed_messages_and_fails_when_they_are_gone() {
    let mut broker = TestBroker::new();
    broker.subscribe(conn(1), 1, "a", false);
    for body in ["0", "1", "2"] {
        broker.publish(conn(2), "a", body, AtLeastOnce);
    }
    let first = broker.take_deliveries(conn(1)).remove(0);
    assert!(!first.is_live(), "the driver must not drop it");
    let source = first.message.position.get().unwrap().source;
    let mut reread = |from, offsets: &[u64]| {
        let request =
            Request::Read(ReadRequest::Reread(Reread { source, offsets: offsets.to_vec() }));
        match broker.request(conn(from), request).unwrap() {
            Reply::Reread(batch) => {
                Ok((batch.covered, batch.deliveries.iter().map(payload).collect::<String>()))
            }
            Reply::Error(error) => Err(error),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(reread(1, &[0, 2, 7]), Ok((2, "02".to_owned())));
    assert_eq!(reread(1, &[7]), Err(RequestError::NotFound));
    assert_eq!(reread(3, &[0, 1]), Ok((2, String::new())), "it has no subscription");
}

#[test]
fn default_stream_keeps_its_partitions_and_total_size_when_reopened() {
    let engine: Arc<dyn storage::Engine> = Arc::new(memory());
    let open = |partitions| {
        let mut config = TestConfig::default();
        config.default_stream.partitions = partitions;
        config.default_stream.max_bytes = Some(8 << 20);
        let _broker = TestBroker::with(engine.clone(), config);
        let policies = (0..20).filter_map(|log| engine.retention(storage::LogId(log)));
        policies.filter_map(|policy| policy.max_bytes).collect::<Vec<_>>()
    };
    assert_eq!(open(8), [1 << 20; 8]);
    assert_eq!(open(1), [1 << 20; 8]);
}
