//! The engine of an epoch.

use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use storage::replica::{EntryPayload, PlannedGroup, Proposer, Replica};
use storage::{Engine, Health, Op, SubmitError, WriteMode, suite};
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::{JournalReplica, Options};

use crate::node::{
    LOG, Node, create, entry, export, fetch, install, options, record, submit, wait, write,
};

#[derive(Debug)]
struct Channel(mpsc::Sender<PlannedGroup>);

impl Proposer for Channel {
    fn propose(&self, group: PlannedGroup) {
        let _ = self.0.send(group);
    }
}

/// Leads an empty replica. A thread appends each proposal, and commits it after its sync.
pub(crate) fn lead_alone(replica: &Arc<JournalReplica>) -> Arc<dyn Engine> {
    wait(|done| replica.append(vec![entry(1, 0, EntryPayload::Epoch)], done)).expect("appends");
    wait(|done| replica.apply(0, done)).expect("applies");
    let (sender, groups) = mpsc::channel();
    let engine = replica.lead(0, 0, Arc::new(Channel(sender)));
    let replica = replica.clone();
    std::thread::spawn(move || {
        for (group, index) in groups.into_iter().zip(1..) {
            let committer = replica.clone();
            let commit = Box::new(move |_| committer.apply(index, Box::new(drop)));
            replica.append(vec![entry(1, index, EntryPayload::Group(group))], commit);
        }
    });
    engine
}

#[test]
fn leader_passes_conformance_suite() {
    let current = Mutex::new(None);
    let replace = |replica: Option<Arc<JournalReplica>>| {
        let previous = std::mem::replace(&mut *current.lock().expect("not poisoned"), replica);
        previous.iter().for_each(|previous| previous.close());
    };
    suite::run(|| {
        let replica = JournalReplica::open(Arc::new(SimFs::new(1)), options()).expect("opens");
        let replica = Arc::new(replica);
        replace(Some(replica.clone()));
        lead_alone(&replica)
    });
    replace(None);
}

#[test]
fn write_that_arrives_during_a_throttling_pause_is_committed_at_its_end() {
    let options = Options { flush_bytes_per_second: 256 << 10, ..options() };
    let replica = Arc::new(JournalReplica::open(Arc::new(SimFs::new(1)), options).expect("opens"));
    let engine = lead_alone(&replica);
    suite::commit(engine.as_ref(), create(WriteMode::Async)).expect("creates");
    let mut throttled = 0;
    while throttled < 5 {
        let outcome = submit(engine.as_ref(), record(20_000));
        outcome.recv_timeout(Duration::from_secs(20)).expect("completes").expect("commits");
        let metrics = replica.stats().metrics;
        let has_backlog =
            metrics.iter().any(|it| it.name == "flush_backlog_bytes" && it.value > 0.0);
        throttled += usize::from(has_backlog);
        // The leader must find its queue empty before the next write arrives.
        std::thread::sleep(Duration::from_millis(2));
    }
    replica.close();
}

#[test]
fn threaded_replicas_agree_after_pipelined_writes_and_a_snapshot() {
    let open =
        |disk: SimFs| Arc::new(JournalReplica::open(Arc::new(disk), options()).expect("opens"));
    let disk = SimFs::new(2);
    let leader = open(SimFs::new(1));
    let follower = open(disk.clone());
    let engine = lead_alone(&leader);
    suite::commit(engine.as_ref(), create(WriteMode::Async)).expect("creates");
    let burst = || (0..80).map(|_| submit(engine.as_ref(), record(100_000))).collect::<Vec<_>>();
    let mut outcomes = burst();
    install(follower.as_ref(), &export(leader.as_ref())).expect("installs");
    outcomes.extend(burst());
    for (outcome, offset) in outcomes.into_iter().zip(0..) {
        assert_eq!(outcome.recv().expect("completes").expect("commits").appended[0].base, offset);
    }
    engine.close();
    assert_eq!(engine.pending_bytes(), 0);
    let from = follower.state().applied.expect("installed").index + 1;
    let rest = wait(|done| leader.read(from..u64::MAX, usize::MAX, done)).expect("reads");
    let last = rest.last().expect("entries after the snapshot").id.index;
    follower.append(rest, Box::new(drop));
    wait(|done| follower.apply(last, done)).expect("applies");
    fetch(follower.as_ref(), leader.as_ref());
    let deadline = Instant::now() + Duration::from_secs(20);
    while leader.purgeable(u64::MAX).is_none() {
        assert!(Instant::now() < deadline, "the leader has not flushed");
        std::thread::yield_now();
    }
    assert_eq!(follower.digest(), leader.digest());
    follower.close();
    assert_eq!(open(disk.crash(CrashModel::Power)).digest(), leader.digest());
    leader.close();
}

#[test]
fn close_records_the_commit_index_when_the_segment_is_full() {
    let node = Node::new(1);
    let engine = node.fill(1);
    node.commit(engine.as_ref(), record(100_000)).expect("appends");
    let before = node.digest();
    node.replica.close();
    assert_eq!(node.crash(CrashModel::Power).digest(), before);
}

#[test]
fn group_costs_one_write_and_one_sync() {
    let large = Options { segment_bytes: 8 << 20, ..options() };
    let leader = Node::open(SimFs::new(1), large);
    let follower = Node::open(SimFs::new(2), large);
    let engine = leader.fill(1);
    follower.follow(&leader.entries());
    let before = leader.disk.counts();
    for _ in 0..20 {
        leader.commit(engine.as_ref(), record(100)).expect("appends");
    }
    let cost = leader.disk.counts() - before;
    // One more write puts 64 KiB of zeros ahead of the groups.
    assert_eq!((cost.writes, cost.all_syncs(), cost.reads), (21, 20, 0));
    assert!(cost.bytes_written <= 21 * 4096 + (64 << 10), "{} bytes", cost.bytes_written);

    let entries = leader.entries();
    let before = follower.disk.counts();
    follower.append(&entries[3..]);
    follower.apply(22);
    let cost = follower.disk.counts() - before;
    assert_eq!((cost.writes, cost.all_syncs(), cost.reads), (1, 1, 0));
    assert_eq!(follower.digest(), leader.digest());
}

#[test]
fn write_is_invisible_and_incomplete_until_its_entry_is_applied() {
    let node = Node::new(1);
    let engine = node.fill(0);
    let outcomes = [(); 3].map(|()| submit(engine.as_ref(), record(10)));
    for expected in 0..2 {
        node.append(&[node.proposal().unwrap_or_else(|| panic!("group {expected} is proposed"))]);
    }
    assert!(node.proposal().is_none(), "at most two groups are in flight");
    assert!(outcomes.iter().all(|outcome| outcome.try_recv().is_err()));
    assert_eq!(engine.bounds(LOG).expect("exists").end, 0);
    node.apply(2);
    node.follow(&[node.proposal().expect("the third group is proposed")]);
    let offset = |outcome: &crate::node::Outcome| {
        outcome.try_recv().expect("completed").expect("committed").appended[0].base
    };
    assert_eq!(outcomes.each_ref().map(offset), [0, 1, 2]);
}

#[test]
fn rejected_write_waits_for_a_committed_group() {
    let node = Node::new(1);
    let engine = node.lead();
    let outcome = submit(engine.as_ref(), record(10));
    assert!(outcome.try_recv().is_err());
    node.follow(&[node.proposal().expect("an empty group")]);
    assert_eq!(outcome.try_recv(), Ok(Err(SubmitError::NoLog(LOG))));
}

#[test]
fn resign_fails_proposed_writes_as_in_doubt_and_refuses_the_engine_for_good() {
    let node = Node::new(1);
    let old = node.fill(0);
    let outcomes = [(); 3].map(|()| submit(old.as_ref(), record(10)));
    node.replica.resign();
    let errors = outcomes.map(|outcome| outcome.try_recv().expect("completed").expect_err("fails"));
    assert_eq!(errors, [SubmitError::InDoubt, SubmitError::InDoubt, SubmitError::NotLeader]);
    node.follow(&[node.proposal().expect("proposed")]);
    let stale = node.proposal().expect("proposed");
    let new = node.lead();
    node.follow(&[entry(1, node.next_index(), stale.payload)]);
    assert_eq!(node.commit(old.as_ref(), record(10)), Err(SubmitError::NotLeader));
    old.close();
    let appended = node.commit(new.as_ref(), record(10)).expect("the replica is still open");
    assert_eq!(appended.appended[0].base, 1, "only the first group of the old epoch took effect");
}

#[test]
fn group_behind_a_gap_is_skipped_also_after_a_restart() {
    let node = Node::new(1);
    let engine = node.fill(0);
    let _outcomes = [(); 2].map(|()| submit(engine.as_ref(), record(10)));
    node.proposal().expect("the consensus refuses this group");
    node.follow(&[node.proposal().expect("proposed")]);
    assert_eq!(engine.bounds(LOG).expect("exists").end, 0);
    node.replica.close();
    let node = node.crash(CrashModel::Power);
    assert_eq!(node.digest().0, Some(2));
    assert_eq!(node.replica.reader().bounds(LOG).expect("exists").end, 0);
}

#[test]
fn memory_log_is_replicated_and_survives_a_restart() {
    let node = Node::new(1);
    let engine = node.lead();
    node.commit(engine.as_ref(), create(WriteMode::Memory)).expect("creates");
    for _ in 0..60 {
        node.commit(engine.as_ref(), record(3_000)).expect("appends");
    }
    node.maintain();
    let digest = node.digest();
    let node = node.crash(CrashModel::Power);
    node.apply(61);
    assert_eq!(node.digest(), digest);
    let bounds = node.replica.reader().bounds(LOG).expect("exists");
    assert_eq!((bounds.first, bounds.end), (0, 60));
}

#[test]
fn full_quorum_rejects_data_and_accepts_writes_that_free_space() {
    let node = Node::new(1);
    let engine = node.fill(2);
    node.replica.set_quorum_full(true);
    assert_eq!(node.commit(engine.as_ref(), record(10)), Err(SubmitError::Full));
    assert_eq!((node.next_index(), engine.stats().health), (4, Health::Full));
    node.commit(engine.as_ref(), write(Op::Trim { log: LOG, first: 1 })).expect("trims");
    node.replica.set_quorum_full(false);
    node.commit(engine.as_ref(), record(10)).expect("appends");
}

#[test]
fn new_leader_continues_the_clock_regardless_of_its_system_clock() {
    const DAY: i64 = 24 * 3_600_000;
    let first = Node::open(SimFs::new(1), Options { wall_clock: || 10 * DAY, ..options() });
    let planned = first.fill(1).clock_ms();
    for wall_clock in [|| DAY, || 20 * DAY] as [fn() -> i64; 2] {
        let next = Node::open(SimFs::new(2), Options { wall_clock, ..options() });
        next.follow(&first.entries());
        assert!((10 * DAY..planned + 60_000).contains(&next.lead().clock_ms()));
    }
    let next = Node::open(SimFs::new(2), Options { wall_clock: || 20 * DAY, ..options() });
    install(&next.replica, &export(&first.replica)).expect("installs");
    let later = Options { wall_clock: || 21 * DAY, ..options() };
    let clock_ms = Node::open(next.disk.crash(CrashModel::Power), later).lead().clock_ms();
    assert!(clock_ms.abs_diff(11 * DAY) < 60_000, "the downtime counts: {clock_ms}");
}
