//! A random mix of writes has the same results and effects in one group as with one group per write,
//! on a single node and on replicas.
//!
//! The mix leaves out the two documented exceptions: limits that discard old records are enforced at
//! the end of a group, and the condition on a subject ignores deletes that are not committed.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::{Arc, mpsc};

use bytes::{Bytes, BytesMut};
use model::filter::Filter;
use model::subject::Subject;
use storage::batch::{BuiltBy, EncodedRecord, TransactionOutcome};
use storage::replica::Replica;
use storage::suite::{self, Generator};
use storage::{
    Append, AppendRules, BatchKind, Body, CursorState, DiscardPolicy, Engine, LogId, Op, Producer,
    ProducerStatus, ReadLimits, RefState, RefTarget, RemovalReason, RetentionPolicy, StoredRecord,
    SubmitError, WriteBatch, WriteMode, batch,
};
use storage_journal::sim::{CrashModel, Fault, SimFs};
use storage_journal::{JournalEngine, Options};

use crate::node::{Node, options, wait};

const ROUNDS: usize = 8;
const WRITES: usize = 30;
/// The number of logs at any time. The remainder of a log's id selects its role.
const ROLES: u64 = 5;
const KEY_VALUE: u64 = 0;
const INTEREST: u64 = 1;
const BOUNDED: u64 = 2;
const QUEUE: u64 = 3;

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("REPLICA_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(20)
}

/// Returns options whose epochs depend only on the number of the start.
fn epoch_options(start: usize) -> Options {
    Options { epoch_seed: Some(1_000 * start as u64), ..options() }
}

fn open(disk: &SimFs, start: usize) -> JournalEngine {
    JournalEngine::open_inline(Arc::new(disk.clone()), epoch_options(start)).expect("opens")
}

fn durable(ops: &[Op]) -> WriteBatch {
    WriteBatch { ops: ops.to_vec(), mode: WriteMode::Durable }
}

/// Generates writes that are likely to depend on the earlier ones of their group.
struct Mix {
    random: Generator,
    /// The current log of each role. It is `None` before the creation.
    logs: [Option<LogId>; ROLES as usize],
    /// The number of logs that were created.
    created: u64,
    /// The number of batches that each producer has sent to each log in this round.
    sent: HashMap<(LogId, i64), i32>,
}

impl Mix {
    fn new(seed: u64) -> Self {
        let logs = [None; ROLES as usize];
        Self { random: Generator::new(seed), logs, created: 0, sent: HashMap::new() }
    }

    /// Returns the next writes for the committed state of `engine`.
    fn round(&mut self, engine: &dyn Engine) -> Vec<Vec<Op>> {
        self.sent.clear();
        for log in &mut self.logs {
            log.take_if(|log| engine.bounds(*log).is_none());
        }
        (0..WRITES).map(|_| self.write(engine)).collect()
    }

    fn write(&mut self, engine: &dyn Engine) -> Vec<Op> {
        let role = self.random.below(ROLES);
        let Some(log) = self.logs[role as usize] else { return self.create(role) };
        let (first, end) = engine.bounds(log).map_or((0, 0), |it| (it.first, it.end + it.unstable));
        let offset = first + self.random.below(end - first + 4);
        let ranges = std::iter::once(offset..offset + 2).collect();
        let key = Bytes::from(vec![self.random.below(3) as u8]);
        let op = match self.random.below(40) {
            0 => Op::DropLog(log),
            1..4 => Op::Put { table: "rows", key, value: self.value() },
            4..7 => Op::Remove { table: "rows", key },
            7 => Op::PutEnd { log, table: "rows", key },
            8..11 => {
                let purge = Op::CountRemovals(RemovalReason::Purge);
                return vec![purge, Op::Trim { log, first: offset }];
            }
            11..25 if role == QUEUE => Op::Settle { queue: log, queue_offsets: vec![offset] },
            _ if role == QUEUE => {
                let state = RefState { queue_offset: offset, deliveries: 2, expires_ms: 9 };
                Op::UpdateRefs { queue: log, states: vec![state] }
            }
            11..15 => {
                let acked = std::iter::once(offset + 1..offset + 3).collect();
                let state = CursorState { floor: offset, acked, pending: Vec::new() };
                Op::Cursor { name: key, log, state: (self.random.below(5) > 0).then_some(state) }
            }
            _ if role == KEY_VALUE => self.update(engine, log, end),
            15..18 => Op::Delete { log, ranges },
            18 => Op::Advance { log, end: end + self.random.below(6), is_exact: true },
            19..31 => self.produce(engine, log),
            _ => {
                // The receipt of a QoS 2 message is a row in the write of its record.
                let receipt = Op::Put { table: "rows", key, value: self.value() };
                return vec![Op::Append(self.record(log)), receipt];
            }
        };
        vec![op]
    }

    fn create(&mut self, role: u64) -> Vec<Op> {
        self.created += 1;
        let log = LogId(self.created * ROLES + role);
        self.logs[role as usize] = Some(log);
        let policy = RetentionPolicy {
            max_per_subject: (role == KEY_VALUE).then_some(2),
            indexes_cursors: role == INTEREST,
            max_records: (role == BOUNDED).then_some(5),
            discard: if role == BOUNDED { DiscardPolicy::New } else { DiscardPolicy::Old },
            dedup_window_ms: 1 << 40,
            ..RetentionPolicy::default()
        };
        let create = Op::CreateLog { log, mode: WriteMode::Durable, first: 0 };
        vec![create, Op::SetRetention { log, policy }]
    }

    fn value(&mut self) -> Bytes {
        self.random.below(u64::MAX).to_string().into()
    }

    fn tail(&mut self) -> Bytes {
        let value = self.value();
        let mut tail = BytesMut::new();
        batch::put_varint(&mut tail, -1);
        batch::put_varint(&mut tail, value.len() as i32);
        tail.extend_from_slice(&value);
        batch::put_varint(&mut tail, 0);
        tail.freeze()
    }

    fn subject(&mut self) -> Subject {
        Subject::from_canonical(format!("key{}", self.random.below(3)).into()).expect("valid")
    }

    /// Returns an append of one record, which can have a message id and a reference in the queue.
    fn record(&mut self, log: LogId) -> Append {
        let record = StoredRecord { subject: self.subject(), timestamp_ms: 1, tail: self.tail() };
        let queue = self.logs[QUEUE as usize];
        let target = queue.map(|queue| RefTarget { record: 0, queue, priority: 0 });
        let dedup_id = (self.random.below(3) == 0).then(|| self.random.below(9).into());
        let targets = Vec::from_iter(target);
        Append { log, body: Body::Record(record), targets, dedup_id, rules: None }
    }

    /// Returns an append with an expected revision of its key or of the log.
    fn update(&mut self, engine: &dyn Engine, log: LogId, end: u64) -> Op {
        let append = self.record(log);
        let Body::Record(StoredRecord { subject, .. }) = &append.body else { unreachable!() };
        let filter = Filter::literal(subject);
        let stored = engine.last(log, &filter).ok().flatten().map_or(0, |last| last + 1);
        let planned = end + self.random.below(3);
        let mut rules = AppendRules::default();
        match self.random.below(4) {
            0 => rules.expected_subject_end = Some((filter, stored)),
            1 => rules.expected_subject_end = Some((filter, planned)),
            2 => rules.expected_end = Some(planned),
            _ => {}
        }
        Op::Append(Append { rules: Some(Box::new(rules)), ..append })
    }

    /// Returns a producer's next batch, a repeated one or a marker.
    fn produce(&mut self, engine: &dyn Engine, log: LogId) -> Op {
        let id = self.random.below(2).cast_signed();
        let status = engine.producers(log).into_iter().find(|status| status.id == id);
        let epoch = status.map_or(0, |status| status.epoch);
        let (bytes, producer) = if self.random.below(3) == 0 {
            let is_commit = self.random.below(2) == 0;
            let kind = if is_commit { BatchKind::Commit } else { BatchKind::Abort };
            let epoch = epoch + i16::from(self.random.below(8) == 0);
            let marker = Producer { id, epoch, first_sequence: -1, count: 1, kind };
            let outcome =
                if is_commit { TransactionOutcome::Commit } else { TransactionOutcome::Abort };
            (batch::marker(id, epoch, outcome, 1), marker)
        } else {
            let stored = status.and_then(|status| status.last_sequence).map_or(0, |last| last + 1);
            let sent = self.sent.entry((log, id)).or_default();
            *sent += i32::from(self.random.below(5) > 0);
            let first_sequence = (stored + *sent - 1).max(0);
            let is_plain = self.random.below(5) == 0;
            let kind = if is_plain { BatchKind::Idempotent } else { BatchKind::Transactional };
            let bytes = batch::build(
                [EncodedRecord { offset: 0, timestamp_ms: 1, tail: self.tail() }],
                BuiltBy::Client,
            );
            (bytes, Producer { id, epoch, first_sequence, count: 1, kind })
        };
        let body = Body::Batch { bytes, subject: self.subject(), producer: Some(producer) };
        Op::Append(Append { log, body, targets: Vec::new(), dedup_id: None, rules: None })
    }

    /// Describes everything that a reader can observe, with one line per part.
    fn observe(&self, engine: &dyn Engine) -> String {
        let mut text = format!("{:?}\n", engine.scan("rows", b"", usize::MAX));
        let _ = writeln!(text, "{:?}", engine.cursors(b"", usize::MAX));
        for log in (0..(self.created + 1) * ROLES).map(LogId) {
            let Some(bounds) = engine.bounds(log) else { continue };
            let offsets = [bounds.first, bounds.end, bounds.unstable, bounds.records];
            let _ = writeln!(text, "{log:?} {offsets:?} {:?}", engine.retention(log));
            let _ = writeln!(text, "{log:?} {:?} {}", engine.epochs(log), engine.purged_end(log));
            let _ = writeln!(text, "{log:?} {:?}", engine.refs(log, 0, usize::MAX));
            let mut producers = engine.producers(log);
            producers.sort_by_key(|status| status.id);
            for status in producers {
                let _ = writeln!(text, "{log:?} {:?}", ProducerStatus { written_ms: 0, ..status });
            }

            let limits = ReadLimits { max_bytes: 1 << 20, include_pinned: false };
            let mut from = bounds.first;
            while let Some(stored) = engine.read(log, from, limits).expect("readable").first() {
                let records = batch::records(&stored.bytes).expect("valid");
                for record in records.iter().filter(|record| record.offset >= from) {
                    let _ = writeln!(text, "{log:?} {} {:?}", record.offset, record.value);
                }
                from = stored.last + 1;
            }
        }
        text
    }

    #[track_caller]
    fn assert_same(&self, engine: &dyn Engine, reference: &dyn Engine, seed: u64) {
        let actual = self.observe(engine);
        let expected = self.observe(reference);
        for (actual, expected) in actual.lines().zip(expected.lines()) {
            assert_eq!(actual, expected, "seed {seed}");
        }
        assert_eq!(actual.len(), expected.len(), "seed {seed}");
    }
}

/// Returns `true` if a full disk must accept the write.
fn frees_space(ops: &[Op]) -> bool {
    ops.iter().all(|op| {
        if let Op::Append(append) = op {
            let Body::Batch { producer: Some(producer), .. } = &append.body else { return false };
            return producer.kind.is_marker();
        }
        !matches!(
            op,
            Op::CreateLog { .. } | Op::Advance { .. } | Op::Put { .. } | Op::PutEnd { .. }
        )
    })
}

#[test]
fn mixed_groups_equal_single_writes_also_on_a_full_disk_and_after_a_crash() {
    let mut refused = 0;
    for seed in seeds() {
        let mut mix = Mix::new(seed);
        let mut disk = SimFs::new(seed);
        let mut journal = open(&disk, 1);
        let mut reference_disk = SimFs::new(seed);
        let mut reference = open(&reference_disk, 1);
        for round in 0..ROUNDS {
            if round % 3 == 2 {
                disk.inject(Fault::NoSpace, mix.random.below(2));
            }
            let writes = mix.round(&journal);
            let groups = writes.chunks(WRITES / 2);
            let groups = groups.map(|group| group.iter().map(|ops| durable(ops)).collect());
            let results = journal.commit_overlapped(groups.collect());
            disk.clear_faults();

            for (ops, result) in writes.iter().zip(results.into_iter().flatten()) {
                if result == Err(SubmitError::Full) {
                    assert!(!frees_space(ops), "seed {seed}: {ops:?} was refused");
                    refused += 1;
                } else {
                    let expected = suite::commit(&reference, durable(ops));
                    assert_eq!(result, expected, "seed {seed}: {ops:?}");
                }
            }
            mix.assert_same(&journal, &reference, seed);

            if round % 2 == 1 {
                journal.maintain();
                disk = disk.crash(CrashModel::Power);
                journal = open(&disk, round + 1);
                mix.assert_same(&journal, &reference, seed);

                // Each start begins new epochs, so the reference needs one too.
                reference_disk = reference_disk.crash(CrashModel::Power);
                reference = open(&reference_disk, round + 1);
            }
        }
    }
    assert!(refused > 0, "no group has met a full disk");
}

#[test]
fn leader_commits_a_mix_as_one_group_that_equals_single_writes_on_all_replicas() {
    for seed in seeds() {
        let mut mix = Mix::new(seed);
        let leader = Node::open(SimFs::new(seed), epoch_options(1));
        let engine = leader.lead();
        let reference = open(&SimFs::new(seed), 1);
        for round in 0..ROUNDS {
            let writes = mix.round(engine.as_ref());
            let (sender, results) = mpsc::channel();
            for (index, ops) in writes.iter().enumerate() {
                let sender = sender.clone();
                let done = move |result| drop(sender.send((index, result)));
                engine.submit(durable(ops), Box::new(done));
            }

            // The first two writes were proposed at once, and the others are queued.
            let is_full = round % 3 == 2;
            leader.replica.set_quorum_full(is_full);
            let mut groups = 0;
            while let Some(entry) = leader.proposal() {
                leader.follow(&[entry]);
                groups += 1;
            }
            leader.replica.set_quorum_full(false);
            assert!(groups <= 3, "seed {seed}: {WRITES} writes took {groups} groups");

            // A control write can overtake others, so the callbacks give the order.
            let results: Vec<_> = results.try_iter().collect();
            assert_eq!(results.len(), WRITES);
            for (index, result) in results {
                let ops = &writes[index];
                if result == Err(SubmitError::Full) {
                    assert!(is_full && !frees_space(ops), "seed {seed}: {ops:?} was refused");
                } else {
                    let expected = suite::commit(&reference, durable(ops));
                    assert_eq!(result, expected, "seed {seed}: {ops:?}");
                }
            }
            mix.assert_same(engine.as_ref(), &reference, seed);
        }

        let follower = Node::new(seed);
        follower.follow(&leader.entries());
        mix.assert_same(follower.replica.reader().as_ref(), &reference, seed);
        let follower = follower.crash(CrashModel::Power);
        wait(|done| follower.replica.apply(leader.next_index() - 1, done)).expect("applies");
        mix.assert_same(follower.replica.reader().as_ref(), &reference, seed);
    }
}
