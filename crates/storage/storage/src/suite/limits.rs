//! Conformance cases for the record and byte limits.

use std::sync::Arc;

use super::cases::{Case, LOG, client, commit_ok, one, record, write};
use super::commit;
use super::conditions::{append, open, pipeline, plain, visible};
use crate::conditions::AppendRules;
use crate::engine::{Append, DiscardPolicy, Engine, Op, Producer, RetentionPolicy, SubmitError};
use crate::measure::measure;
use crate::ranges;
use crate::transaction::BatchKind;

pub(super) const ALL: &[Case] = &[
    byte_limit_removes_single_records,
    byte_limit_removes_client_batch_whole,
    deleted_records_free_their_bytes,
    full_log_that_discards_new_keeps_its_records,
    full_log_accepts_replacement_that_is_not_larger,
    full_log_acknowledges_repeated_batch,
    unwanted_records_neither_remove_others_nor_fail,
    new_byte_limit_waits_for_sizes,
    average_size_is_measured_after_a_delete,
    new_subject_limit_counts_older_records_before_other_limits_apply,
];

const FULL: Result<u64, SubmitError> = Err(SubmitError::Limit(LOG));

fn limit(max_bytes: u64, discard: DiscardPolicy) -> RetentionPolicy {
    RetentionPolicy { max_bytes: Some(max_bytes), discard, ..RetentionPolicy::default() }
}

/// Returns the append of a record that counts as `bytes` bytes, from 11 to 74.
fn sized(name: &str, bytes: usize) -> Op {
    Op::Append(Append { rules: Some(Box::default()), ..record(LOG, name, &"v".repeat(bytes - 11)) })
}

fn bytes(engine: &dyn Engine) -> u64 {
    engine.bounds(LOG).expect("the log exists").bytes
}

fn byte_limit_removes_single_records(engine: &dyn Engine) {
    open(engine, limit(100, DiscardPolicy::Old));
    commit_ok(engine, [20, 30, 20, 30].map(|size| sized("a", size)));
    commit_ok(engine, [sized("a", 20)]);
    assert_eq!((visible(engine), bytes(engine)), (vec![1, 2, 3, 4], 100));
    commit_ok(engine, [sized("a", 31)]);
    assert_eq!((visible(engine), bytes(engine)), (vec![3, 4, 5], 81));
}

fn byte_limit_removes_client_batch_whole(engine: &dyn Engine) {
    open(engine, limit(50, DiscardPolicy::Old));
    commit_ok(engine, [client(&[b"1", b"2", b"3"], None)]);
    assert_eq!(visible(engine), [0, 1, 2], "the newest batch can exceed the limit");
    commit_ok(engine, [sized("a", 11)]);
    assert_eq!(visible(engine), [3]);
}

fn deleted_records_free_their_bytes(engine: &dyn Engine) {
    open(engine, limit(50 * 11 + 70, DiscardPolicy::Old));
    for round in 0..50 {
        engine.submit(write([sized("slow", 11), sized("fast", 70)]), Box::new(drop));
        engine.submit(write([Op::Delete { log: LOG, ranges: one(2 * round + 1) }]), Box::new(drop));
    }
    commit_ok(engine, [sized("fast", 70)]);
    assert_eq!(visible(engine), (0..=100).step_by(2).collect::<Vec<_>>());
}

fn full_log_that_discards_new_keeps_its_records(engine: &dyn Engine) {
    open(engine, limit(1_000, DiscardPolicy::New));
    let results = pipeline(engine, (0..200).map(|_| sized("a", 20)));
    assert_eq!(results, (0..200).map(|at| if at < 50 { Ok(at) } else { FULL }).collect::<Vec<_>>());
    open(engine, RetentionPolicy { max_records: Some(1), ..limit(20, DiscardPolicy::New) });
    assert_eq!(visible(engine).len(), 50);
}

fn full_log_accepts_replacement_that_is_not_larger(engine: &dyn Engine) {
    open(engine, RetentionPolicy { max_per_subject: Some(1), ..limit(60, DiscardPolicy::New) });
    let puts = [("a", 40), ("b", 20), ("a", 41), ("a", 40), ("a", 20), ("c", 20), ("d", 11)];
    let results = pipeline(engine, puts.map(|(name, size)| sized(name, size)));
    assert_eq!(results, [Ok(0), Ok(1), FULL, Ok(2), Ok(3), Ok(4), FULL]);
    let twice = write([sized("a", 11), sized("a", 11), sized("d", 11)]);
    assert_eq!(commit(engine, twice), Err(SubmitError::Limit(LOG)), "a record is replaced once");
    assert_eq!(visible(engine), [1, 3, 4]);
}

fn full_log_acknowledges_repeated_batch(engine: &dyn Engine) {
    open(engine, limit(100, DiscardPolicy::New));
    let batch = |first_sequence| {
        let kind = BatchKind::Idempotent;
        client(&[b"1"], Some(Producer { id: 1, epoch: 0, first_sequence, count: 1, kind }))
    };
    assert_eq!(pipeline(engine, [0, 0, 1].map(batch)), [Ok(0), Ok(0), FULL]);
}

fn unwanted_records_neither_remove_others_nor_fail(engine: &dyn Engine) {
    let unwanted = || append("b", AppendRules { unwanted: one(0), ..AppendRules::default() });
    open(engine, limit(12, DiscardPolicy::New));
    assert_eq!(pipeline(engine, [unwanted(), plain("a"), unwanted()]), [Ok(0), Ok(1), Ok(2)]);
    open(engine, RetentionPolicy { max_records: Some(1), ..limit(12, DiscardPolicy::Old) });
    commit_ok(engine, [unwanted()]);
    assert_eq!(visible(engine), [1]);
}

fn new_byte_limit_waits_for_sizes(engine: &dyn Engine) {
    open(engine, RetentionPolicy::default());
    commit_ok(engine, [11, 70, 12, 70, 13].map(|size| sized("a", size)));
    commit_ok(engine, [Op::Delete { log: LOG, ranges: ranges::of([1, 3]) }]);
    open(engine, limit(40, DiscardPolicy::Old));
    commit_ok(engine, [sized("a", 14)]);
    assert_eq!(visible(engine), [0, 2, 4, 5]);
    commit_ok(engine, Vec::from_iter(measure(engine, LOG)));
    assert_eq!((visible(engine), bytes(engine)), (vec![2, 4, 5], 39));
}

pub(super) fn measured_sizes_survive_restarts(reopen: impl Fn() -> Arc<dyn Engine>) {
    let engine = reopen();
    new_byte_limit_waits_for_sizes(engine.as_ref());
    engine.close();
    drop(engine);
    let engine = reopen();
    commit_ok(engine.as_ref(), [sized("a", 13)]);
    assert_eq!((visible(engine.as_ref()), bytes(engine.as_ref())), (vec![4, 5, 6], 40));
    engine.close();
}

fn average_size_is_measured_after_a_delete(engine: &dyn Engine) {
    open(engine, RetentionPolicy::default());
    commit_ok(engine, [11, 70, 12, 70].map(|size| sized("a", size)));
    open(engine, limit(1_000, DiscardPolicy::Old));
    commit_ok(engine, [Op::SetSizes { log: LOG, runs: Vec::new() }]);
    commit_ok(engine, [Op::Delete { log: LOG, ranges: ranges::of([1, 3]) }]);
    open(engine, limit(40, DiscardPolicy::Old));
    commit_ok(engine, Vec::from_iter(measure(engine, LOG)));
    assert_eq!((visible(engine), bytes(engine)), (vec![0, 2], 23));
}

fn per_subject(limit: u32, max_records: u64) -> RetentionPolicy {
    let max_per_subject = Some(limit);
    let max_records = Some(max_records);
    RetentionPolicy { max_per_subject, max_records, ..RetentionPolicy::default() }
}

fn new_subject_limit_counts_older_records_before_other_limits_apply(engine: &dyn Engine) {
    open(engine, RetentionPolicy::default());
    commit_ok(engine, ["a", "b", "b", "b", "c", "c"].map(plain));
    open(engine, per_subject(2, 6));
    let count = measure(engine, LOG).expect("the records are not counted");
    commit_ok(engine, [plain("b"), Op::Delete { log: LOG, ranges: one(5) }, plain("c")]);
    assert_eq!(visible(engine), [0, 1, 2, 3, 4, 6, 7]);

    engine.submit(write([count.clone(), count]), Box::new(drop));
    pipeline(engine, ["c", "a"].map(plain));
    assert_eq!(visible(engine), [0, 3, 6, 7, 8, 9]);

    open(engine, per_subject(1, 6));
    commit_ok(engine, Vec::from_iter(measure(engine, LOG)));
    commit_ok(engine, [plain("b")]);
    assert_eq!(visible(engine), [8, 9, 10]);
}

pub(super) fn long_history_survives_restarts(reopen: impl Fn() -> Arc<dyn Engine>) {
    for round in 0..3 {
        let engine = reopen();
        let engine = engine.as_ref();
        if round == 0 {
            open(engine, RetentionPolicy::default());
            commit_ok(engine, [vec![plain("a")], vec![plain("b"); 1_100]].concat());
            open(engine, per_subject(1_100, 1_101));
            commit_ok(engine, Vec::from_iter(measure(engine, LOG)));
        }

        commit_ok(engine, vec![plain("b"); 600]);
        let bounds = engine.bounds(LOG).expect("the log exists");
        assert_eq!((bounds.first, bounds.records), (0, 1_101));
        commit_ok(engine, [Op::Delete { log: LOG, ranges: one(bounds.end - 300) }]);
        engine.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This is no conformance case, because a replica stores a memory log like any other.
    #[test]
    fn memory_log_frees_the_neighbors_of_a_visible_record() {
        let engine = &crate::memory::MemoryEngine::new();
        let create = Op::CreateLog { log: LOG, mode: crate::engine::WriteMode::Memory, first: 0 };
        commit_ok(engine, [create]);
        commit_ok(engine, [70; 200].map(|size| sized("a", size)));
        commit_ok(engine, [Op::Delete { log: LOG, ranges: ranges::of(1..200) }]);
        assert!(engine.bounds(LOG).expect("the log exists").stored_bytes < 1_000);
    }
}
