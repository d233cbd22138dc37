//! Conformance cases for logs and rows.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use model::filter::Filter;

use super::commit;
use super::generate::{client_batch, subject, tail};
use crate::engine::{
    Append, Appended, Body, Bounds, Committed, Engine, LogId, Op, Producer, ReadError, ReadLimits,
    RefState, RefTarget, StoredRecord, SubmitError, WriteBatch, WriteMode,
};
use crate::format::batch;
use crate::state::planner::{BATCH_BYTES_MAX, VALUE_BYTES_MAX};

pub(super) type Case = fn(&dyn Engine);

pub(super) const ALL: &[Case] = &[
    read_returns_appended_records_with_subjects,
    client_batch_is_unchanged_except_for_offset,
    write_is_atomic,
    offsets_are_never_reused,
    producer_duplicate_returns_original_offsets,
    producer_is_rejected_when_out_of_order_or_fenced,
    read_omits_deleted_records,
    note_of_purge_keeps_other_records_of_subject,
    read_returns_one_batch_and_respects_limit,
    rows_support_lookup_and_ordered_scan,
    oversized_operations_are_rejected,
    operations_fail_when_log_is_missing,
];

pub(super) const LOG: LogId = LogId(7);

pub(super) fn write(ops: impl Into<Vec<Op>>) -> WriteBatch {
    WriteBatch { ops: ops.into(), mode: WriteMode::Durable }
}

pub(super) fn create(log: LogId) -> Op {
    Op::CreateLog { log, mode: WriteMode::Durable, first: 0 }
}

/// Returns a range list that contains only `offset`.
pub(super) fn one(offset: u64) -> Vec<std::ops::Range<u64>> {
    std::iter::once(offset..offset + 1).collect()
}

pub(super) fn record(log: LogId, name: &str, value: &str) -> Append {
    let record =
        StoredRecord { subject: subject(name), timestamp_ms: 1_000, tail: tail(value.as_bytes()) };
    Append { log, body: Body::Record(record), targets: Vec::new(), dedup_id: None, rules: None }
}

pub(super) fn client(values: &[&[u8]], producer: Option<Producer>) -> Op {
    let body = Body::Batch { bytes: client_batch(values), subject: subject("k"), producer };
    Op::Append(Append { log: LOG, body, targets: Vec::new(), dedup_id: None, rules: None })
}

pub(super) fn commit_ok(engine: &dyn Engine, ops: impl Into<Vec<Op>>) -> Committed {
    commit(engine, write(ops)).expect("the write is valid")
}

fn appended(base: u64, last: u64) -> Appended {
    Appended { base, last, ..Appended::default() }
}

pub(super) const READ: ReadLimits = ReadLimits { max_bytes: 1 << 20, include_pinned: false };
pub(super) const READ_PINNED: ReadLimits = ReadLimits { max_bytes: 1 << 20, include_pinned: true };

/// Returns the offsets and values of a read.
pub(super) fn values(
    engine: &dyn Engine,
    log: LogId,
    from: u64,
    limits: ReadLimits,
) -> Vec<(u64, Bytes)> {
    let batches = engine.read(log, from, limits).expect("the offset is in range");
    let records = batches.iter().flat_map(|found| batch::records(&found.bytes).expect("readable"));
    records.map(|record| (record.offset, record.value.unwrap_or_default())).collect()
}

fn read_returns_appended_records_with_subjects(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG)]);
    let ops = ["a/b", "c", "a/b"].map(|name| Op::Append(record(LOG, name, name)));
    let committed = commit_ok(engine, ops);
    assert_eq!(committed.appended, [appended(0, 0), appended(1, 1), appended(2, 2)]);

    let batches = engine.read(LOG, 0, READ).expect("in range");
    let mut seen = Vec::new();
    for stored in &batches {
        assert!(
            batch::is_broker_built(&stored.bytes),
            "the engine builds batches from single records"
        );
        for record in batch::records(&stored.bytes).expect("readable") {
            let index = usize::try_from(record.offset - stored.base).expect("small");
            assert_eq!(record.timestamp_ms, 1_000);
            let name = stored.subjects.of(index).expect("every record has a subject").clone();
            seen.push((record.offset, name, record.value.unwrap_or_default()));
        }
    }

    let expected = ["a/b", "c", "a/b"].map(|name| (subject(name), Bytes::from(name)));
    let expected: Vec<_> =
        (0..).zip(expected).map(|(at, (name, value))| (at, name, value)).collect();
    assert_eq!(seen, expected);

    assert_eq!(engine.last(LOG, &Filter::literal(&subject("c"))), Ok(Some(1)));
    let span = engine.subject(LOG, &subject("a/b"));
    assert_eq!(span.map(|span| span.map(|span| span.last)), Ok(Some(2)));
    assert_eq!(engine.subject(LOG, &subject("a")), Ok(None));
}

fn note_of_purge_keeps_other_records_of_subject(engine: &dyn Engine) {
    let append = |name| Op::Append(record(LOG, name, "x"));
    commit_ok(engine, [create(LOG)]);
    commit_ok(engine, ["b", "a"].repeat(4).into_iter().map(append).collect::<Vec<_>>());
    let name = subject("a");
    let filter = Filter::literal(&subject("a"));

    // Each step has the deleted offset, the start of the purged range and the offsets left.
    for (offset, start, left) in
        [(7, 6, &[1, 3, 5][..]), (1, 0, &[3, 5]), (3, 2, &[5]), (5, 0, &[])]
    {
        commit_ok(engine, [Op::Delete { log: LOG, ranges: one(offset) }]);
        engine.note_purged(LOG, &name, start..offset + 1);
        assert_eq!(engine.offsets(LOG, &filter, 0..8, 8).as_deref(), Ok(left));
        assert_eq!(engine.last(LOG, &filter), Ok(left.last().copied()));
        assert_eq!(engine.subject_count(LOG), Ok(1 + u64::from(!left.is_empty())));
    }

    commit_ok(engine, [append("a")]);
    assert_eq!(engine.offsets(LOG, &filter, 0..9, 8), Ok(vec![8]));
}

fn client_batch_is_unchanged_except_for_offset(engine: &dyn Engine) {
    commit_ok(engine, [Op::CreateLog { log: LOG, mode: WriteMode::Durable, first: 40 }]);
    let sent = client_batch(&[b"one", b"two"]);
    let committed = commit_ok(engine, [client(&[b"one", b"two"], None)]);
    assert_eq!(committed.appended, [appended(40, 41)]);

    let batches = engine.read(LOG, 41, READ).expect("in range");
    let [found] = batches.as_slice() else { panic!("expected one batch, got {batches:?}") };
    assert_eq!((found.base, found.last), (40, 41));
    assert_eq!(
        found.bytes,
        batch::patched(&sent, 40),
        "the batch is unchanged from the magic byte on"
    );
    assert!(!batch::is_broker_built(&found.bytes));
}

fn write_is_atomic(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG)]);
    let key = Bytes::from_static(b"k");
    let put = Op::Put { table: "one", key: key.clone(), value: key.clone() };

    // The last operation fails, so none of the earlier ones may take effect.
    let rejected = [
        put.clone(),
        create(LogId(8)),
        Op::Append(record(LOG, "a", "x")),
        Op::Append(record(LogId(9), "a", "x")),
    ];
    assert_eq!(commit(engine, write(rejected)), Err(SubmitError::NoLog(LogId(9))));
    assert_eq!(engine.get("one", &key), None);
    assert_eq!(engine.bounds(LogId(8)), None);
    assert_eq!(engine.bounds(LOG), Some(Bounds::default()));

    let all = [put, create(LogId(9)), Op::Append(record(LogId(9), "a", "x"))];
    assert_eq!(
        commit_ok(engine, all).appended,
        [appended(0, 0)],
        "the log is created in the same write"
    );
    assert_eq!(engine.get("one", &key), Some(key));
}

fn offsets_are_never_reused(engine: &dyn Engine) {
    for mode in [WriteMode::Memory, WriteMode::Async, WriteMode::Durable] {
        let log = LogId(100 + mode as u64);
        commit_ok(engine, [Op::CreateLog { log, mode, first: 5 }]);
        let one =
            || WriteBatch { ops: vec![Op::Append(record(log, "a", "x"))], mode: WriteMode::Memory };
        for expected in 5..8 {
            assert_eq!(
                commit(engine, one()).expect("good").appended,
                [appended(expected, expected)]
            );
        }

        commit_ok(engine, [Op::Trim { log, first: 100 }]);
        let empty = Bounds { first: 8, contiguous_from: 8, end: 8, ..Bounds::default() };
        assert_eq!(engine.bounds(log), Some(empty));

        // Neither a lower trim nor a repeated creation moves the log back.
        commit_ok(engine, [Op::Trim { log, first: 2 }, create(log)]);
        assert_eq!(commit(engine, one()).expect("good").appended, [appended(8, 8)]);
        assert_eq!(values(engine, log, 8, READ).len(), 1);
        let below = engine.read(log, 7, READ).map(|batches| batches.len());
        assert_eq!(below, Err(ReadError::OutOfRange { first: 8, end: 9 }));
        assert_eq!(
            engine.read(log, 9, READ).map(|batches| batches.len()),
            Ok(0),
            "a read at the log end is empty"
        );
    }
}

fn producer(epoch: i16, first_sequence: i32) -> Option<Producer> {
    Some(Producer {
        id: 3,
        epoch,
        first_sequence,
        count: 2,
        kind: crate::transaction::BatchKind::Idempotent,
    })
}

fn producer_duplicate_returns_original_offsets(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG)]);
    for sequence in [0, 2, 4] {
        commit_ok(engine, [client(&[b"x", b"y"], producer(0, sequence))]);
    }

    let repeat = commit_ok(engine, [client(&[b"x", b"y"], producer(0, 2))]);
    let first = Appended { base: 2, last: 3, duplicate: true, ..Appended::default() };
    assert_eq!(repeat.appended, vec![first]);
    assert_eq!(engine.bounds(LOG).map(|bounds| bounds.end), Some(6), "nothing was appended");

    let both = [client(&[b"x", b"y"], producer(0, 6)), client(&[b"x", b"y"], producer(0, 6))];
    let committed = commit_ok(engine, both);
    let second = Appended { base: 6, last: 7, duplicate: true, ..Appended::default() };
    assert_eq!(committed.appended, [appended(6, 7), second], "also within one write");
}

fn producer_is_rejected_when_out_of_order_or_fenced(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG)]);
    commit_ok(engine, [client(&[b"x", b"y"], producer(1, 0))]);
    let result =
        |epoch, sequence| commit(engine, write([client(&[b"x", b"y"], producer(epoch, sequence))]));
    assert_eq!(result(1, 4), Err(SubmitError::OutOfOrder));
    assert_eq!(result(2, 2), Err(SubmitError::OutOfOrder), "a new epoch begins at 0");
    assert_eq!(result(0, 2), Err(SubmitError::Fenced));
    assert_eq!(result(1, 2).expect("follows").appended, [appended(2, 3)]);
    assert_eq!(result(2, 0).expect("a new epoch").appended, [appended(4, 5)]);
}

fn read_omits_deleted_records(engine: &dyn Engine) {
    commit_ok(
        engine,
        [create(LOG), client(&[b"zero", b"one", b"two"], None), client(&[b"3"], None)],
    );
    commit_ok(engine, [Op::Delete { log: LOG, ranges: vec![1..2, 3..4, 99..100] }]);

    let visible = values(engine, LOG, 0, READ);
    assert_eq!(visible, [(0, Bytes::from("zero")), (2, Bytes::from("two"))]);
    let batches = engine.read(LOG, 0, READ).expect("in range");
    assert_eq!(batches.iter().map(|found| (found.base, found.last)).collect::<Vec<_>>(), [(0, 2)]);
    assert_eq!(engine.last(LOG, &Filter::literal(&subject("k"))), Ok(Some(2)));
    assert_eq!(engine.next(LOG, &Filter::literal(&subject("k")), 1), Ok(Some(2)));
    assert_eq!(engine.bounds(LOG).map(|bounds| bounds.contiguous_from), Some(4));

    commit_ok(engine, [Op::Delete { log: LOG, ranges: vec![0..1, 2..3] }]);
    let empty = Bounds { first: 4, contiguous_from: 4, end: 4, ..Bounds::default() };
    assert_eq!(engine.bounds(LOG), Some(empty));
    assert_eq!(engine.subject(LOG, &subject("k")), Ok(None));
}

fn read_returns_one_batch_and_respects_limit(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG)]);
    let value = vec![7; 1_000];
    for _ in 0..10 {
        commit_ok(engine, [client(&[&value, &value], None)]);
    }
    let read = |max_bytes| {
        engine.read(LOG, 5, ReadLimits { max_bytes, include_pinned: false }).expect("in range")
    };
    assert_eq!(read(0).iter().map(|found| found.base).collect::<Vec<_>>(), [4]);
    assert_eq!(read(5_000).iter().map(|found| found.base).collect::<Vec<_>>(), [4, 6]);
    assert_eq!(read(usize::MAX).len(), 8);
}

fn rows_support_lookup_and_ordered_scan(engine: &dyn Engine) {
    let put = |key: &'static str, value: &'static str| Op::Put {
        table: "t",
        key: Bytes::from(key),
        value: Bytes::from(value),
    };
    commit_ok(engine, [put("b", "1"), put("a", "2"), put("c", "3"), put("b", "4")]);
    commit_ok(engine, [Op::Remove { table: "t", key: Bytes::from("c") }, put("", "5")]);
    let row = |(key, value): (&'static str, &'static str)| (Bytes::from(key), Bytes::from(value));
    assert_eq!(engine.scan("t", b"", 10), [("", "5"), ("a", "2"), ("b", "4")].map(row));
    assert_eq!(engine.scan("t", b"a\0", 1), [("b", "4")].map(row));
    assert_eq!(engine.scan("other", b"", 10), []);
    assert_eq!(engine.get("t", b"c"), None);
}

fn oversized_operations_are_rejected(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG)]);
    let put = |key_bytes, value_bytes| Op::Put {
        table: "t",
        key: Bytes::from(vec![0; key_bytes]),
        value: Bytes::from(vec![0; value_bytes]),
    };

    // One write must fit a message of the default maximum size and a row with a second copy of it.
    let message = record(LOG, "a", &"x".repeat(16 << 20));
    commit_ok(engine, [Op::Append(message), put(64 << 10, 17 << 20)]);

    let all_rejected = |ops: Vec<Op>| {
        // An engine can release the queue space of a write after its callback, and until then a
        // large write is `Busy`.
        while engine.pending_bytes() > 0 {
            std::hint::spin_loop();
        }
        match commit(engine, write(ops)) {
            Err(SubmitError::Bound(_)) => {}
            other => panic!("expected a size limit error, got {other:?}"),
        }
    };
    let rejected = |op| all_rejected(vec![op]);

    rejected(put(65 << 10, 0));
    rejected(put(0, VALUE_BYTES_MAX + 1));

    let mut long = record(LOG, "a", "");
    if let Body::Record(record) = &mut long.body {
        record.tail = Bytes::from(vec![0; BATCH_BYTES_MAX + 1]);
    }
    rejected(Op::Append(long));

    // The target names a second record, which the append does not have.
    let mut stray = record(LOG, "a", "x");
    stray.targets = vec![RefTarget { record: 1, queue: LOG, priority: 0 }];
    rejected(Op::Append(stray));

    // The batch has no header.
    let body = Body::Batch { bytes: Bytes::new(), subject: subject("a"), producer: None };
    rejected(Op::Append(Append {
        log: LOG,
        body,
        targets: Vec::new(),
        dedup_id: None,
        rules: None,
    }));

    // Each row is within its limit, but the write is not.
    all_rejected((0..3).map(|_| put(0, VALUE_BYTES_MAX)).collect());
}

fn operations_fail_when_log_is_missing(engine: &dyn Engine) {
    let rejected = |op| assert_eq!(commit(engine, write([op])), Err(SubmitError::NoLog(LOG)));
    rejected(Op::Append(record(LOG, "a", "x")));
    rejected(Op::Trim { log: LOG, first: 1 });
    rejected(Op::Delete { log: LOG, ranges: one(1) });
    rejected(Op::DropLog(LOG));

    // Operations that only release data are ignored for a missing log, so they do not fail the
    // write.
    let ignored = [
        Op::Cursor { name: Bytes::from("c"), log: LOG, state: Some(Default::default()) },
        Op::Settle { queue: LOG, queue_offsets: vec![1] },
        Op::UpdateRefs {
            queue: LOG,
            states: vec![RefState { queue_offset: 1, deliveries: 1, expires_ms: 0 }],
        },
    ];
    assert!(commit(engine, write(ignored)).is_ok());
    assert_eq!(engine.cursors(b"", 10), []);

    assert_eq!(engine.bounds(LOG), None);
    assert_eq!(engine.read(LOG, 0, READ).map(|batches| batches.len()), Err(ReadError::NoLog));
    assert_eq!(engine.seek(LOG, 0), Err(ReadError::NoLog));
}

/// Checks that the callbacks of one log run in offset order when several threads submit writes.
pub(super) fn callbacks_are_ordered_across_threads(engine: &Arc<dyn Engine>) {
    const THREADS: usize = 4;
    const WRITES: usize = 200;
    commit_ok(engine.as_ref(), [create(LOG)]);

    let order = Arc::new(Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                for _ in 0..WRITES {
                    let order = order.clone();
                    let append = write([Op::Append(record(LOG, "a", "x"))]);
                    let callback: crate::engine::CommitCallback = Box::new(move |result| {
                        let appended = result.ok().and_then(|done| done.appended.first().cloned());
                        let mut order = order.lock().unwrap_or_else(PoisonError::into_inner);
                        order.push(appended.map(|appended| appended.base));
                    });
                    engine.submit(append, callback);
                }
            });
        }
    });

    // Closing waits for all submitted writes, and reads still work afterward.
    engine.close();
    let order = order.lock().unwrap_or_else(PoisonError::into_inner);
    let expected: Vec<_> = (0..(THREADS * WRITES) as u64).map(Some).collect();
    assert_eq!(*order, expected);
    assert_eq!(values(engine.as_ref(), LOG, 0, READ_PINNED).len(), expected.len());
}

/// Checks that a closed engine serves reads and rejects writes.
pub(super) fn closed_engine_is_read_only(engine: &Arc<dyn Engine>) {
    commit_ok(engine.as_ref(), [create(LOG), Op::Append(record(LOG, "a", "x"))]);
    engine.close();
    engine.close();
    assert!(commit(engine.as_ref(), write([create(LogId(8))])).is_err());
    assert_eq!(values(engine.as_ref(), LOG, 0, READ), [(0, Bytes::from("x"))]);
}
