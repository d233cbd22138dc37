//! The leader's answers to a fetch whose records come from a replica (ADR 177).

use std::sync::Arc;

use broker_api::{
    ReadOutcome, ReadRequest, ReplicaChoice, ReplicaOutcome, Reply, Request, RequestError,
    Retention, ShardId,
};
use model::record::DeliveryGuarantee::AtLeastOnce;

use crate::harness::faulty_engine::{APPLIED_INDEX, FaultyEngine};
use crate::harness::{TestBroker, conn};
use crate::publish::{describe, name, read_from};
use crate::retention::declare;

/// The shard of a test broker.
const SHARD: ShardId = ShardId::META;

/// Returns a broker with the empty stream `s`, which captures the subject `s`.
fn with_stream() -> TestBroker {
    let mut broker = TestBroker::on(Arc::new(FaultyEngine::new()));
    declare(&mut broker, "s", "s", Retention::default());
    broker
}

fn local() -> ReplicaChoice {
    ReplicaChoice { local: vec![SHARD], redirected: Vec::new() }
}

fn redirected() -> ReplicaChoice {
    ReplicaChoice { local: Vec::new(), redirected: vec![SHARD] }
}

/// Starts a long poll, and returns its id.
fn start(
    broker: &mut TestBroker,
    topic: &str,
    offset: u64,
    min_bytes: usize,
    choice: ReplicaChoice,
) -> u64 {
    let Request::Read(ReadRequest::Batches(mut read)) = read_from(name(topic), offset, 60_000)
    else {
        panic!("not a fetch")
    };
    read.min_bytes = min_bytes;
    read.replicas = Some(choice.into());
    let id = broker.start(conn(9), ReadRequest::Batches(read));
    broker.run_until_idle();
    id
}

fn outcome(broker: &mut TestBroker, id: u64) -> Option<ReadOutcome> {
    let Reply::Read(mut outcomes) = broker.sink.replies.remove(&id)? else { panic!("no outcomes") };
    outcomes.pop()
}

#[test]
fn fetch_for_a_follower_waits_for_its_minimum_and_gets_a_permit_without_records() {
    let mut broker = with_stream();
    let id = start(&mut broker, "s", 0, 1_500, local());
    broker.publish(conn(1), "s", &"x".repeat(1_000), AtLeastOnce);
    assert_eq!(outcome(&mut broker, id), None);

    broker.publish(conn(1), "s", &"x".repeat(1_000), AtLeastOnce);
    let outcome = outcome(&mut broker, id).unwrap();
    assert_eq!(outcome.permit().map(|it| (it.shard, it.index)), Some((SHARD, APPLIED_INDEX)));
    assert_eq!((outcome.end, outcome.batches.len()), (2, 0));
}

#[test]
fn redirect_does_not_wait_for_records() {
    let mut broker = with_stream();
    let id = start(&mut broker, "s", 0, 1, redirected());
    let replica = outcome(&mut broker, id).unwrap().replica;
    assert_eq!(replica, Some(ReplicaOutcome::Redirect(SHARD).into()));
}

#[test]
fn offset_out_of_range_and_view_get_neither_a_permit_nor_a_redirect() {
    let mut broker = with_stream();
    broker.publish(conn(1), "v/x", "0", AtLeastOnce);
    describe(&mut broker, name("v.x"), false);
    for choice in [local(), redirected()] {
        let id = start(&mut broker, "s", 5, 1, choice.clone());
        let outside = outcome(&mut broker, id).unwrap();
        assert_eq!((outside.error, outside.replica), (Some(RequestError::OutOfRange), None));

        let id = start(&mut broker, "v.x", 0, 1, choice);
        let of_view = outcome(&mut broker, id).unwrap();
        assert_eq!((of_view.batches.len(), of_view.replica), (1, None));
    }
}
