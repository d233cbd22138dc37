//! Conformance cases for transactions.

use std::sync::Arc;

use model::filter::Filter;

use super::cases::{Case, LOG, READ, READ_PINNED, commit_ok, create, record, write};
use super::commit;
use super::generate::{client_batch, subject};
use crate::engine::{Append, Body, Engine, Op, Producer, ReadLimits, SubmitError};
use crate::format::batch::{self, TransactionOutcome};
use crate::transaction::{BatchKind, Isolation};

pub(super) const ALL: &[Case] = &[
    open_transaction_hides_later_records,
    queries_skip_markers_and_aborted_records,
    marker_is_idempotent_and_fences,
    trim_stops_at_last_stable_offset,
    seek_finds_open_records_only_when_uncommitted,
    plain_batch_is_rejected_inside_a_transaction,
    expiry_forgets_only_idle_producers,
    expiry_keeps_a_producer_with_an_uncommitted_batch,
];

fn append(bytes: bytes::Bytes, producer: Producer) -> Op {
    let body = Body::Batch { bytes, subject: subject("k"), producer: Some(producer) };
    Op::Append(Append { log: LOG, body, targets: Vec::new(), dedup_id: None, rules: None })
}

/// Appends two records in a transaction.
fn data(id: i64, epoch: i16, first_sequence: i32) -> Op {
    let kind = BatchKind::Transactional;
    append(client_batch(&[b"a", b"b"]), Producer { id, epoch, first_sequence, count: 2, kind })
}

fn marker(id: i64, epoch: i16, kind: BatchKind) -> Op {
    let outcome = if kind == BatchKind::Commit {
        TransactionOutcome::Commit
    } else {
        TransactionOutcome::Abort
    };
    let bytes = batch::marker(id, epoch, outcome, 1_000);
    append(bytes, Producer { id, epoch, first_sequence: -1, count: 1, kind })
}

/// Returns the base offsets of the batches that a reader gets.
fn bases(engine: &dyn Engine, limits: ReadLimits, isolation: Isolation) -> Vec<u64> {
    let mut found = Vec::new();
    let mut from = 0;
    loop {
        let batches = match isolation {
            Isolation::Committed => engine.read(LOG, from, limits),
            Isolation::CommittedWithMarkers | Isolation::Uncommitted => {
                engine.read_isolated(LOG, from, limits.max_bytes, isolation)
            }
        };
        let batches = batches.expect("the log is readable");
        let Some(last) = batches.last() else { return found };
        from = last.last + 1;
        found.extend(batches.iter().map(|batch| batch.base));
    }
}

/// Writes producer 1 at 0 and 4, aborted at 6, and producer 2 at 2, which stays open.
fn interleave(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), data(1, 0, 0), data(2, 0, 0), data(1, 0, 2)]);
    commit_ok(engine, [marker(1, 0, BatchKind::Abort)]);
}

fn open_transaction_hides_later_records(engine: &dyn Engine) {
    let plain = || Op::Append(record(LOG, "k", "v"));
    commit_ok(engine, [create(LOG), plain(), data(1, 0, 0), plain()]);
    let bounds = engine.bounds(LOG).expect("the log exists");
    assert_eq!((bounds.end, bounds.unstable, bounds.records), (1, 3, 1));
    assert_eq!(bases(engine, READ, Isolation::Committed), [0]);
    assert_eq!(bases(engine, READ, Isolation::Uncommitted), [0, 1, 3]);
    let last = || engine.subject(LOG, &subject("k")).map(|span| span.map(|span| span.last));
    assert_eq!(last(), Ok(Some(0)));

    commit_ok(engine, [marker(1, 0, BatchKind::Commit)]);
    assert_eq!(bases(engine, READ, Isolation::Committed), [0, 1, 3]);
    assert_eq!(bases(engine, READ, Isolation::CommittedWithMarkers), [0, 1, 3, 4]);
    assert_eq!(last(), Ok(Some(3)));
}

fn queries_skip_markers_and_aborted_records(engine: &dyn Engine) {
    interleave(engine);
    commit_ok(engine, [marker(2, 0, BatchKind::Commit)]);
    assert_only_second_producer(engine);
    // A deleted record that is also excluded is subtracted only once.
    commit_ok(engine, [Op::Delete { log: LOG, ranges: super::cases::one(4) }]);
    assert_eq!(engine.bounds(LOG).map(|bounds| bounds.records), Some(2));
}

fn assert_only_second_producer(engine: &dyn Engine) {
    let filter = Filter::literal(&subject("k"));
    assert_eq!(bases(engine, READ, Isolation::Committed), [2]);
    assert_eq!(bases(engine, READ_PINNED, Isolation::Committed), [2]);
    assert_eq!(bases(engine, READ, Isolation::Uncommitted), [0, 2, 4, 6, 7]);
    assert_eq!(engine.offsets(LOG, &filter, 0..8, 10), Ok(vec![2, 3]));
    assert_eq!(engine.count(LOG, &filter, 0..8), Ok(2));
    assert_eq!(engine.next(LOG, &filter, 0), Ok(Some(2)));
    assert_eq!(engine.last(LOG, &filter), Ok(Some(3)));
    let bounds = engine.bounds(LOG).expect("the log exists");
    assert_eq!((bounds.first, bounds.end, bounds.unstable, bounds.records), (0, 8, 0, 2));
}

fn marker_is_idempotent_and_fences(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), data(1, 0, 0)]);
    for is_duplicate in [false, true] {
        let committed = commit_ok(engine, [marker(1, 1, BatchKind::Commit)]);
        assert_eq!(committed.appended[0].duplicate, is_duplicate);
    }
    assert_eq!(commit(engine, write([data(1, 0, 2)])), Err(SubmitError::Fenced));
    assert_eq!(commit(engine, write([data(1, 1, 2)])), Err(SubmitError::OutOfOrder));
    assert_eq!(commit_ok(engine, [data(1, 1, 0)]).appended[0].base, 3);
}

fn trim_stops_at_last_stable_offset(engine: &dyn Engine) {
    interleave(engine);
    commit_ok(engine, [Op::Trim { log: LOG, first: 7 }]);
    assert_eq!(engine.bounds(LOG).map(|bounds| bounds.first), Some(2));
}

fn seek_finds_open_records_only_when_uncommitted(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), data(1, 0, 0)]);
    assert_eq!(engine.seek(LOG, 0), Ok(None));
    let found = engine.seek_isolated(LOG, 0, Isolation::Uncommitted);
    assert_eq!(found.map(|found| found.map(|(offset, _)| offset)), Ok(Some(0)));
}

fn plain_batch_is_rejected_inside_a_transaction(engine: &dyn Engine) {
    let kind = BatchKind::Idempotent;
    let producer = Producer { id: 1, epoch: 0, first_sequence: 2, count: 1, kind };
    let plain = || append(client_batch(&[b"c"]), producer);
    commit_ok(engine, [create(LOG), data(1, 0, 0)]);
    let rejection = SubmitError::Condition(crate::conditions::FailedCondition::OpenTransaction);
    assert_eq!(commit(engine, write([plain()])), Err(rejection));
    commit_ok(engine, [marker(1, 0, BatchKind::Commit)]);
    commit_ok(engine, [plain()]);
}

fn expire(idle_since_ms: i64) -> Op {
    Op::ExpireProducers { log: LOG, idle_since_ms }
}

fn producer_ids(engine: &dyn Engine) -> Vec<i64> {
    engine.producers(LOG).iter().map(|producer| producer.id).collect()
}

fn expiry_forgets_only_idle_producers(engine: &dyn Engine) {
    interleave(engine);
    let written_ms = engine.producers(LOG)[0].written_ms;
    commit_ok(engine, [expire(written_ms - 1)]);
    assert_eq!(commit(engine, write([data(1, 0, 9)])), Err(SubmitError::OutOfOrder));
    commit_ok(engine, [expire(written_ms)]);
    assert_eq!(producer_ids(engine), [2], "an open transaction keeps its producer");
    commit_ok(engine, [data(1, 0, 9)]);
    assert_eq!(producer_ids(engine), [1, 2]);
}

fn expiry_keeps_a_producer_with_an_uncommitted_batch(engine: &dyn Engine) {
    interleave(engine);
    commit_ok(engine, [data(1, 0, 4), expire(i64::MAX)]);
    assert_eq!(producer_ids(engine), [1, 2]);
}

/// Checks that producers, and open and aborted transactions, are the same after a restart.
pub(super) fn survive_restarts(open: impl Fn() -> Arc<dyn Engine>) {
    let engine = open();
    interleave(engine.as_ref());
    let producers = engine.producers(LOG);
    engine.close();
    drop(engine);

    let engine = open();
    let mut recovered = engine.producers(LOG);
    for (after, before) in recovered.iter_mut().zip(&producers) {
        // A replayed batch has the time of its commit group, so its producer may expire later.
        assert!(after.written_ms >= before.written_ms);
        after.written_ms = before.written_ms;
    }
    assert_eq!(recovered, producers);

    let starts: Vec<_> =
        engine.producers(LOG).iter().map(|producer| producer.transaction_start).collect();
    assert_eq!(starts, [None, Some(2)]);

    commit_ok(engine.as_ref(), [expire(i64::MAX), marker(2, 0, BatchKind::Commit)]);
    engine.close();
    drop(engine);

    let engine = open();
    assert_eq!(producer_ids(engine.as_ref()), [2]);
    assert_only_second_producer(engine.as_ref());
    engine.close();
}
