//! The memory of removed subjects, and the cost of queries for one subject (ADR 101).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::subject::Subject;
use storage::suite::Generator;
use storage::{
    Append, Body, Engine, LogId, NonBlocking, Op, RetentionPolicy, StoredRecord, WriteBatch,
    WriteMode, ranges, suite,
};
use storage_journal::sim::SimFs;
use storage_journal::{JournalEngine, Options};

const LOG: LogId = LogId(1);

fn open(disk: &SimFs, segment_bytes: u64) -> JournalEngine {
    let options = Options { segment_bytes, flush_threshold_segments: 2, ..Options::default() };
    JournalEngine::open_inline(Arc::new(disk.clone()), options).expect("a healthy disk")
}

fn commit(journal: &JournalEngine, ops: Vec<Op>) {
    suite::commit(journal, WriteBatch { ops, mode: WriteMode::Durable }).expect("space");
    while journal.maintain() {}
}

fn create(journal: &JournalEngine, max_per_subject: Option<u32>) {
    let policy = RetentionPolicy { max_per_subject, ..RetentionPolicy::default() };
    let create = Op::CreateLog { log: LOG, mode: WriteMode::Durable, first: 0 };
    commit(journal, vec![create, Op::SetRetention { log: LOG, policy }]);
}

fn key(number: u64) -> Subject {
    Subject::from_canonical(format!("key/{number}").into()).expect("valid")
}

/// Appends one record for each key, and returns their offsets.
fn put(journal: &JournalEngine, keys: impl IntoIterator<Item = u64>) -> Range<u64> {
    let append = |number| {
        // The record has no key, no value and no headers.
        let tail = Bytes::from_static(&[1, 1, 0]);
        let body = Body::Record(StoredRecord { subject: key(number), timestamp_ms: 1, tail });
        Op::Append(Append { log: LOG, body, targets: Vec::new(), dedup_id: None, rules: None })
    };
    let end = || journal.bounds(LOG).expect("the log exists").end;
    let start = end();
    commit(journal, keys.into_iter().map(append).collect());
    start..end()
}

/// Writes so many commit groups that the records so far move to data files.
fn flush(journal: &JournalEngine) {
    for _ in 0..64 {
        commit(journal, vec![Op::Put { table: "t", key: "k".into(), value: "v".into() }]);
    }
}

#[test]
fn deleted_subjects_are_freed_although_other_records_of_their_batch_stay() {
    for (limit, is_flushed) in
        [None, Some(1), Some(3)].into_iter().flat_map(|limit| [(limit, false), (limit, true)])
    {
        let disk = SimFs::new(1);
        let segment_bytes = if is_flushed { 64 << 10 } else { 1 << 20 };
        let mut journal = open(&disk, segment_bytes);
        create(&journal, limit);
        for round in 0..3 {
            // Each key has two records, between which a record stays.
            let keys = 1_000 * (round + 1)..1_000 * (round + 2);
            let parts =
                [0, 1].map(|n| put(&journal, [2 * round + n].into_iter().chain(keys.clone())));
            if is_flushed {
                flush(&journal);
            }
            let full = journal.index_memory(0).subjects;
            let ranges = parts.map(|part| part.start + 1..part.end).into();
            commit(&journal, vec![Op::Delete { log: LOG, ranges }]);
            for _ in 0..2 {
                let left = journal.index_memory(0).subjects;
                assert!(left < full / 10, "{left} of {full} bytes: {limit:?} {is_flushed}");
                assert_eq!(journal.subject_count(LOG), Ok(2 * round + 2));
                journal.close();
                drop(journal);
                journal = open(&disk, segment_bytes);
                while journal.maintain() {}
            }
        }
    }
}

#[test]
fn subjects_follow_random_deletes_and_trims() {
    let journal = open(&SimFs::new(1), 64 << 10);
    let mut random = Generator::new(1);
    create(&journal, None);
    let mut records = BTreeMap::new();
    for round in 0..50 {
        let keys: Vec<_> = (0..500).map(|_| 50 * round + random.below(1_500)).collect();
        records.extend(put(&journal, keys.clone()).zip(keys));
        let mut deleted = Vec::new();
        for offset in records.keys() {
            if random.below(6) == 0 {
                deleted.push(*offset);
            }
        }
        let first = random.below(250 * round + 1);
        records.retain(|offset, _| *offset >= first && deleted.binary_search(offset).is_err());
        let delete = Op::Delete { log: LOG, ranges: ranges::of(deleted) };
        commit(&journal, vec![delete, Op::Trim { log: LOG, first }]);
        let last: BTreeMap<_, _> = records.iter().map(|(offset, key)| (*key, *offset)).collect();
        if round % 3 == 0 {
            assert_eq!(journal.subject_count(LOG), Ok(last.len() as u64), "round {round}");
            for (number, offset) in last {
                assert_eq!(journal.last(LOG, &Filter::literal(&key(number))), Ok(Some(offset)));
            }
        }
    }
}

#[test]
fn queries_for_one_key_of_a_bucket_read_no_file() {
    let journal = open(&SimFs::new(1), 64 << 10);
    create(&journal, Some(2));
    for _ in 0..3 {
        put(&journal, 0..1_000);
    }
    flush(&journal);
    commit(&journal, vec![Op::Delete { log: LOG, ranges: ranges::of([1_005, 2_005, 2_999]) }]);
    let _scope = NonBlocking::enter();
    assert!(journal.seek(LOG, 0).is_err(), "the records are only in files");
    assert_eq!(journal.subject_count(LOG), Ok(999));
    assert_eq!(journal.last(LOG, &Filter::everything(WildcardScope::All)), Ok(Some(2_998)));
    let filter = |text: &'static str| Filter::mqtt(&text.into()).expect("valid");
    assert_eq!(journal.count(LOG, &filter("key/#"), 0..u64::MAX), Ok(1_997));
    for filter in ["key/7", "key/7/#"].map(filter) {
        assert_eq!(journal.offsets(LOG, &filter, 0..u64::MAX, 9), Ok(vec![1_007, 2_007]));
        assert_eq!(journal.count(LOG, &filter, 0..2_007), Ok(1));
        assert_eq!(journal.next(LOG, &filter, 1_008), Ok(Some(2_007)));
    }
}
