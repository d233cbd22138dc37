//! Conformance cases for the conditions and side effects of appends.

use std::sync::mpsc;

use model::filter::{Filter, WildcardScope};

use super::cases::{Case, LOG, commit_ok, create, one, record, write};
use super::commit;
use super::generate::subject;
use crate::conditions::{AppendRules, FailedCondition, Superseded};
use crate::engine::{Append, DiscardPolicy, Engine, Op, RetentionPolicy, SubmitError};

pub(super) const ALL: &[Case] = &[
    one_of_many_conditional_appends_succeeds,
    condition_sees_uncommitted_plain_appends,
    condition_is_resolved_after_delete_of_last_record,
    rollup_expires_counted_records,
    raised_subject_limit_counts_existing_records,
    duplicate_is_acknowledged_by_full_log,
    row_records_end_after_uncommitted_appends,
];

pub(super) fn open(engine: &dyn Engine, policy: RetentionPolicy) {
    commit_ok(engine, [create(LOG), Op::SetRetention { log: LOG, policy }]);
}

pub(super) fn append(name: &str, rules: AppendRules) -> Op {
    Op::Append(Append { rules: Some(Box::new(rules)), ..record(LOG, name, "v") })
}

fn expecting(name: &str, end: u64) -> Op {
    let expected_subject_end = Some((Filter::literal(&subject(name)), end));
    append(name, AppendRules { expected_subject_end, ..AppendRules::default() })
}

pub(super) fn plain(name: &str) -> Op {
    Op::Append(record(LOG, name, "v"))
}

fn failed<T>(condition: FailedCondition) -> Result<T, SubmitError> {
    Err(SubmitError::Condition(condition))
}

/// Submits one write per operation without waiting in between, and returns their offsets.
pub(super) fn pipeline(
    engine: &dyn Engine,
    ops: impl IntoIterator<Item = Op>,
) -> Vec<Result<u64, SubmitError>> {
    let submit = |op| {
        let (sender, receiver) = mpsc::channel();
        engine.submit(write([op]), Box::new(move |result| drop(sender.send(result))));
        receiver
    };
    let receivers: Vec<_> = ops.into_iter().map(submit).collect();
    let results = receivers.iter().map(|receiver| receiver.recv().expect("the write completes"));
    results.map(|result| result.map(|committed| committed.appended[0].base)).collect()
}

pub(super) fn visible(engine: &dyn Engine) -> Vec<u64> {
    let all = Filter::everything(WildcardScope::All);
    engine.offsets(LOG, &all, 0..u64::MAX, 100).expect("the log exists")
}

fn one_of_many_conditional_appends_succeeds(engine: &dyn Engine) {
    open(engine, RetentionPolicy::default());
    for end in 0..3 {
        let results = pipeline(engine, (0..200).map(|_| expecting("lock", end)));
        assert_eq!(results[0], Ok(end), "a rejected append takes no offset");
        assert!(results[1..].iter().all(|result| *result == failed(FailedCondition::End(end + 1))));
    }
}

fn condition_sees_uncommitted_plain_appends(engine: &dyn Engine) {
    open(engine, RetentionPolicy::default());
    let round = |n: u64| [plain("a"), plain("b"), expecting("a", 3 * n + 1)];
    let results = pipeline(engine, (0..500).flat_map(round));
    assert_eq!(results, (0..1_500).map(Ok).collect::<Vec<_>>());
}

fn condition_is_resolved_after_delete_of_last_record(engine: &dyn Engine) {
    open(engine, RetentionPolicy::default());
    pipeline(engine, ["b", "a", "a", "b"].map(plain));
    commit_ok(engine, [Op::Delete { log: LOG, ranges: one(2) }]);
    let first = pipeline(engine, [expecting("a", 3)]).remove(0);
    assert!(
        first == failed(FailedCondition::Unresolved) || first == failed(FailedCondition::End(2))
    );
    engine.subjects(LOG, &Filter::literal(&subject("a")), None, 1).expect("the log is readable");
    let results = pipeline(engine, [expecting("a", 3), expecting("a", 2)]);
    assert_eq!(results, [failed(FailedCondition::End(2)), Ok(4)]);
}

fn rollup_expires_counted_records(engine: &dyn Engine) {
    open(engine, RetentionPolicy { max_per_subject: Some(3), ..RetentionPolicy::default() });
    let rollup =
        |scope| append("a", AppendRules { supersedes: Some(scope), ..AppendRules::default() });
    commit_ok(engine, [plain("a"), plain("b")]);
    pipeline(engine, [plain("a"), rollup(Superseded::Subject), plain("a")]);
    assert_eq!(visible(engine), [1, 3, 4]);
    assert!(!commit_ok(engine, [rollup(Superseded::Subject)]).appended[0].has_superseded);
    assert_eq!(visible(engine), [1, 5]);
    commit_ok(engine, [rollup(Superseded::All)]);
    assert_eq!(visible(engine), [6]);
}

fn raised_subject_limit_counts_existing_records(engine: &dyn Engine) {
    let policy = |max| RetentionPolicy { max_per_subject: Some(max), ..RetentionPolicy::default() };
    open(engine, policy(1));
    commit_ok(engine, [plain("a"), plain("b")]);
    commit_ok(engine, [Op::SetRetention { log: LOG, policy: policy(2) }]);
    commit_ok(engine, [plain("a")]);
    assert_eq!(visible(engine), [0, 1, 2]);
    commit_ok(engine, [plain("a")]);
    assert_eq!(visible(engine), [1, 2, 3]);
}

fn duplicate_is_acknowledged_by_full_log(engine: &dyn Engine) {
    let max_records = Some(1);
    let discard = DiscardPolicy::New;
    open(
        engine,
        RetentionPolicy { max_records, discard, dedup_window_ms: 60_000, ..Default::default() },
    );
    let with_id = |id| Op::Append(Append { dedup_id: Some(id), ..record(LOG, "a", "v") });
    assert_eq!(pipeline(engine, [with_id(1), with_id(1)]), [Ok(0), Ok(0)]);
    assert_eq!(commit(engine, write([with_id(2)])), Err(SubmitError::Limit(LOG)));
}

fn row_records_end_after_uncommitted_appends(engine: &dyn Engine) {
    let end = || Op::PutEnd { log: LOG, table: "ends", key: "k".into() };
    assert_eq!(commit(engine, write([end()])), Err(SubmitError::NoLog(LOG)));
    open(engine, RetentionPolicy::default());
    engine.submit(write([plain("a")]), Box::new(drop));
    commit_ok(engine, [plain("b"), end(), plain("c")]);
    assert_eq!(engine.get("ends", b"k").as_deref(), Some(&2_u64.to_be_bytes()[..]));
}
