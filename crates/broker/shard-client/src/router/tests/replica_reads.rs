//! Tests of fetches that read a follower. Its log 7 is the partition, and its leader is on shard 1.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use broker::{Fallback, LocalReplicas};
use broker_api::{
    Isolation, Read, ReadItem, ReadOutcome, ReadPermit, ReadRequest, ReplicaChoice, ReplicaOutcome,
    Reply, Request, RequestId, ShardId, ShardRequest,
};
use model::subject::Subject;
use storage::batch::BatchHeader;
use storage::memory::MemoryEngine;
use storage::replica::{AppliedState, ReadableReplica, Unreadable};
use storage::{Append, Body, Engine, LogId, Op, StoredRecord, WriteBatch, WriteMode};

use super::{Fixture, stream};
use crate::ReplicaWakeup;

const LOG: LogId = LogId(7);
const SHARD: ShardId = ShardId(1);

struct Follower {
    engine: Arc<MemoryEngine>,
    state: Mutex<FollowerState>,
    /// Each call of `applied_state` finds another snapshot.
    installs_snapshots: AtomicBool,
}

#[derive(Default)]
struct FollowerState {
    index: u64,
    snapshots: u64,
    fault: Option<Unreadable>,
    waiting: Vec<Box<dyn FnOnce() + Send>>,
}

impl ReadableReplica for Follower {
    fn applied_state(&self) -> Result<AppliedState, Unreadable> {
        let mut state = self.state.lock().unwrap();
        state.snapshots += u64::from(self.installs_snapshots.load(Ordering::Relaxed));
        let FollowerState { index, snapshots, fault, .. } = *state;
        fault
            .map_or_else(|| Ok(AppliedState { engine: self.engine.clone(), index, snapshots }), Err)
    }

    fn local_bytes(&self, log: LogId) -> Option<u64> {
        Some(self.engine.local_bytes(log))
    }

    fn on_applied(&self, _: u64, wake: Box<dyn FnOnce() + Send>) {
        self.state.lock().unwrap().waiting.push(wake);
    }
}

struct Node {
    fixture: Fixture,
    follower: Arc<Follower>,
    replicas: Arc<LocalReplicas>,
    wakeups: Arc<Mutex<Vec<ReplicaWakeup>>>,
}

impl Node {
    /// Returns a node whose follower has applied the records 0 to 3 with the index 5.
    fn new() -> Self {
        let engine = Arc::new(MemoryEngine::new());
        let follower = Arc::new(Follower {
            engine,
            state: Mutex::default(),
            installs_snapshots: false.into(),
        });
        let replicas = Arc::new(LocalReplicas::new(Arc::default(), Arc::default()));
        replicas.insert(SHARD, Arc::downgrade(&follower) as _);

        let wakeups = Arc::<Mutex<Vec<_>>>::default();
        let queue = wakeups.clone();
        let mut fixture = Fixture::new();
        fixture.place(&[1, 2]);
        let post = Arc::new(move |wakeup| queue.lock().unwrap().push(wakeup));
        fixture.router.enable_replica_reads(replicas.clone(), post);

        let mut node = Self { fixture, follower, replicas, wakeups };
        node.apply(Op::CreateLog { log: LOG, mode: WriteMode::Durable, first: 0 });
        for _ in 0..4 {
            let subject = Subject::from_canonical("a".into()).unwrap();
            // The record has no key, the value `x` and no headers.
            let record =
                StoredRecord { subject, timestamp_ms: 1, tail: vec![1, 2, b'x', 0].into() };
            let body = Body::Record(record);
            node.apply(Op::Append(Append {
                log: LOG,
                body,
                targets: Vec::new(),
                dedup_id: None,
                rules: None,
            }));
        }
        node
    }

    /// Applies the next entry, and passes the wakeups to the router.
    fn apply(&mut self, op: Op) {
        let write = WriteBatch { ops: vec![op], mode: WriteMode::Durable };
        self.follower.engine.submit(write, Box::new(|result| assert!(result.is_ok())));
        let mut state = self.follower.state.lock().unwrap();
        state.index += 1;
        std::mem::take(&mut state.waiting).into_iter().for_each(|wake| wake());
        drop(state);

        let Fixture { router, now, worker, .. } = &mut self.fixture;
        for wakeup in std::mem::take(&mut *self.wakeups.lock().unwrap()) {
            router.on_replica_wakeup(*now, wakeup, worker);
        }
    }

    /// Starts a fetch of partitions from the offset 1.
    fn fetch(&mut self, id: u64, partitions: &[u32]) {
        self.fetch_at_least(id, partitions, 0);
    }

    fn fetch_at_least(&mut self, id: u64, partitions: &[u32], min_bytes: usize) {
        let isolation = Isolation::Committed;
        let item = |&partition| ReadItem {
            stream: stream(),
            partition,
            offset: 1,
            isolation,
            max_bytes: 9_000,
        };
        let choice = ReplicaChoice { local: vec![SHARD], redirected: Vec::new() };
        let read = Read::immediate(partitions.iter().map(item).collect(), 9_000);
        let read = Read { wait_ms: 5_000, min_bytes, replicas: Some(choice.into()), ..read };
        self.fixture.request(Some(id), ReadRequest::Batches(read).into());
    }

    /// Takes the fetch that the leader has got. Returns its id, and whether it asks for permits.
    fn leader_request(&mut self) -> (Option<RequestId>, bool) {
        let (id, Request::Read(ReadRequest::Batches(read))) = self.fixture.only(1) else {
            panic!()
        };
        (id, read.replicas.is_some_and(|choice| choice.local == [SHARD]))
    }

    /// Answers the leader's fetch with a permit for the offsets below `end`.
    fn permit(&mut self, index: u64, end: u64) {
        let (id, asks_for_permits) = self.leader_request();
        assert!(asks_for_permits);
        let permit = ReplicaOutcome::Permit(ReadPermit { shard: SHARD, log: LOG.0, index });
        let Reply::Read(mut outcomes) = super::outcome(0, &[]) else { panic!() };
        outcomes[0] = ReadOutcome { end, replica: Some(permit.into()), ..outcomes[0].clone() };
        self.fixture.reply(1, id, Reply::Read(outcomes));
    }

    fn outcomes(&mut self) -> Vec<ReadOutcome> {
        let Some((_, Reply::Read(outcomes))) = self.fixture.replies().pop() else {
            panic!("no reply")
        };
        assert!(outcomes.iter().all(|outcome| outcome.replica.is_none()));
        assert_eq!(self.fixture.router.replica_reads.memory(), 0);
        outcomes
    }

    /// Returns the offsets that the session has got for the first partition.
    fn offsets(&mut self) -> Vec<u64> {
        let batches = self.outcomes().remove(0).batches;
        batches.iter().map(|batch| BatchHeader::decode(batch).unwrap().base).collect()
    }

    /// Checks that the session gets the leader's answer to a second fetch.
    fn assert_falls_back(&mut self, reason: Fallback) {
        assert!(self.fixture.replies().is_empty());
        let (id, asks_for_permits) = self.leader_request();
        assert!(!asks_for_permits);
        self.fixture.reply(1, id, super::outcome(0, &[77]));
        assert_eq!(self.outcomes()[0].batches[0].len(), 77);
        assert!(self.replicas.fallbacks(reason) > 0 && self.replicas.read_bytes() == 0);
    }
}

#[test]
fn follower_that_is_ahead_reads_only_up_to_the_end_of_its_permit() {
    let mut node = Node::new();
    node.fetch(1, &[0]);
    node.permit(4, 3);
    assert_eq!(node.offsets(), [1, 2]);
}

#[test]
fn follower_reads_after_it_has_applied_the_index_of_its_permit() {
    let mut node = Node::new();
    node.fetch(1, &[0]);
    node.permit(6, 4);
    assert!(node.fixture.replies().is_empty());
    node.apply(Op::Delete { log: LOG, ranges: std::iter::once(2..3).collect() });
    assert_eq!(node.offsets(), [1, 3]);
}

#[test]
fn follower_that_is_behind_delays_one_fetch_and_is_read_again_when_it_has_caught_up() {
    let mut node = Node::new();
    node.fetch(1, &[0]);
    node.permit(6, 4);
    node.fixture.advance(99);
    assert!(node.fixture.sent(1).is_empty());
    node.fixture.advance(1);
    node.assert_falls_back(Fallback::Behind);

    (0..25).for_each(|_| node.fixture.advance(100));
    node.fetch(2, &[0]);
    node.assert_falls_back(Fallback::Behind);

    node.apply(Op::UseReserve);
    node.fetch(3, &[0]);
    node.permit(6, 4);
    assert_eq!(node.offsets(), [1, 2, 3]);
}

#[test]
fn fetch_with_a_minimum_size_waits_for_the_follower_until_its_own_wait_ends() {
    for (permit_after_ms, apply_wait_ms) in [(0, 1_000), (4_500, 500), (5_000, 100)] {
        let mut node = Node::new();
        node.fetch_at_least(1, &[0], 2_000);
        (0..permit_after_ms / 100).for_each(|_| node.fixture.advance(100));
        node.permit(6, 4);

        (1..apply_wait_ms / 100).for_each(|_| node.fixture.advance(100));
        assert_eq!(node.replicas.fallbacks(Fallback::Behind), 0, "after {permit_after_ms} ms");
        node.fixture.advance(100);
        node.assert_falls_back(Fallback::Behind);
    }
}

#[test]
fn fetch_fails_once_when_its_leader_does_not_answer_in_time() {
    let mut node = Node::new();
    node.fetch(1, &[0]);
    let (id, _) = node.leader_request();
    (0..29).for_each(|_| node.fixture.advance(100));
    assert!(node.fixture.replies().is_empty());

    node.fixture.advance(100);
    let Some((_, Reply::Read(outcomes))) = node.fixture.replies().pop() else { panic!() };
    assert_eq!(outcomes[0].error, Some(broker_api::RequestError::ShardUnavailable));

    node.fixture.reply(1, id, super::outcome(0, &[77]));
    assert!(node.fixture.replies().is_empty());
    assert_eq!(node.fixture.router.replica_reads.memory(), 0);
}

#[test]
fn fetch_fails_quickly_only_for_a_while_after_a_leader_has_not_answered() {
    let mut node = Node::new();
    let time_to_fail = |id| {
        node.fetch(id, &[0]);
        (1..=40).find(|_| {
            node.fixture.advance(100);
            !node.fixture.replies().is_empty()
        })
    };
    assert_eq!([1, 2, 3, 4, 5, 6].map(time_to_fail), [30, 5, 5, 5, 5, 30].map(Some));
}

#[test]
fn unreadable_follower_falls_back_before_and_after_the_permit() {
    for fault in [Unreadable::Closed, Unreadable::Incomplete, Unreadable::Damaged] {
        let mut node = Node::new();
        node.fetch(1, &[0]);
        node.follower.state.lock().unwrap().fault = Some(fault);
        node.permit(5, 4);
        node.assert_falls_back(fault.into());

        node.fetch(2, &[0]);
        node.assert_falls_back(fault.into());
    }
}

#[test]
fn read_falls_back_when_a_snapshot_was_installed_meanwhile() {
    let mut node = Node::new();
    node.follower.installs_snapshots.store(true, Ordering::Relaxed);
    node.fetch(1, &[0]);
    node.permit(5, 4);
    node.assert_falls_back(Fallback::Incomplete);
}

#[test]
fn read_falls_back_when_the_permitted_records_were_removed() {
    let deletion = Op::Delete { log: LOG, ranges: std::iter::once(1..3).collect() };
    for removal in [Op::DropLog(LOG), Op::Trim { log: LOG, first: 2 }, deletion] {
        let mut node = Node::new();
        node.fetch(1, &[0]);
        node.apply(removal);
        node.permit(5, 3);
        node.assert_falls_back(Fallback::Removed);
    }
}

#[test]
fn split_read_has_records_of_the_follower_and_of_another_leader_and_reports_only_the_former() {
    let mut node = Node::new();
    node.fetch(1, &[0, 1]);
    let (other, _) = node.fixture.only(2);
    node.permit(5, 4);
    node.fixture.reply(2, other, super::outcome(1, &[77]));
    let outcomes = node.outcomes();
    assert_eq!([outcomes[0].batches.len(), outcomes[1].batches.len()], [3, 1]);

    (0..10).for_each(|_| node.fixture.advance(100));
    let bytes = outcomes[0].batches.iter().map(|batch| batch.len() as u64).sum();
    let (None, Request::Shard(report)) = node.fixture.only(1) else { panic!("no report") };
    assert_eq!(*report, ShardRequest::CountFetched { records: 3, bytes });
    assert_eq!(node.replicas.read_bytes(), bytes);
}

#[test]
fn closed_connection_reports_its_records_and_leaves_no_fetch() {
    let mut node = Node::new();
    node.fetch(1, &[0]);
    node.permit(5, 4);
    node.fetch(2, &[0]);
    node.permit(6, 4);

    let Fixture { router, now, worker, conn, .. } = &mut node.fixture;
    router.disconnect(*now, *conn, worker);
    assert_eq!(
        (router.replica_reads.memory(), router.replica_reads.deadline()),
        (0, Some(now.instant + std::time::Duration::from_secs(1)))
    );
    let (_, Request::Shard(report)) = node.fixture.only(1) else { panic!("no report") };
    assert!(matches!(*report, ShardRequest::CountFetched { records: 3, .. }));
}
