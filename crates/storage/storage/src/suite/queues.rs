//! Conformance cases for pinned records: queues, cursors and dropped logs.

use bytes::Bytes;

use super::cases::{Case, LOG, READ, READ_PINNED, commit_ok, create, one, record, values};
use crate::engine::{
    CursorState, Engine, LogId, Op, ReadError, RefTarget, Reference, RetentionPolicy, WriteMode,
};

pub(super) const ALL: &[Case] = &[
    references_pin_records_until_settled,
    queue_offsets_are_never_reused,
    references_pin_records_of_dropped_log,
    dropped_queue_unpins_its_records,
    append_skips_dropped_queue,
    cursor_pins_records_from_its_floor,
    cursor_does_not_pin_unpinned_records,
    cursors_are_listed_by_name_and_log,
    memory_log_supports_references,
    acked_offsets_are_those_of_all_cursors,
    acked_offsets_include_cursors_that_predate_the_index,
];

const QUEUE: LogId = LogId(20);
const OTHER: LogId = LogId(21);

fn reference(queue_offset: u64, offset: u64) -> Reference {
    Reference { queue_offset, log: LOG, offset, priority: 0, deliveries: 0, expires_ms: 0 }
}

/// Returns the append of a record that each of these queues references.
fn enqueue(queues: &[LogId], value: &str) -> Op {
    let mut append = record(LOG, "a", value);
    append.targets =
        queues.iter().map(|queue| RefTarget { record: 0, queue: *queue, priority: 0 }).collect();
    Op::Append(append)
}

fn read_pinned(engine: &dyn Engine, offset: u64) -> Option<Bytes> {
    let all = engine.read(LOG, offset, READ_PINNED).ok()?;
    let records =
        all.iter().flat_map(|found| crate::format::batch::records(&found.bytes).expect("valid"));
    let mut records = records.filter(|record| record.offset == offset);
    records.next().and_then(|record| record.value)
}

fn references_pin_records_until_settled(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), create(QUEUE), create(OTHER)]);
    let committed = commit_ok(engine, [enqueue(&[QUEUE, OTHER], "zero")]);
    assert_eq!(
        committed.appended.first().map(|one| one.queue_offsets.clone()),
        Some(vec![Some(0), Some(0)])
    );
    commit_ok(engine, [enqueue(&[QUEUE], "one")]);
    commit_ok(engine, [Op::Append(record(LOG, "a", "two"))]);
    assert_eq!(engine.refs(QUEUE, 0, 10), [reference(0, 0), reference(1, 1)]);
    assert_eq!(engine.refs(QUEUE, 1, 10), [reference(1, 1)]);
    assert_eq!(engine.refs(OTHER, 0, 10), [reference(0, 0)]);

    commit_ok(engine, [Op::Delete { log: LOG, ranges: one(0) }, Op::Trim { log: LOG, first: 3 }]);
    assert_eq!(values(engine, LOG, 3, READ), []);
    assert_eq!(read_pinned(engine, 0), Some(Bytes::from("zero")));
    assert_eq!(read_pinned(engine, 1), Some(Bytes::from("one")));
    assert_eq!(read_pinned(engine, 2), None, "the record is not pinned");

    commit_ok(engine, [Op::Settle { queue: QUEUE, queue_offsets: vec![0, 1, 77] }]);
    assert_eq!(engine.refs(QUEUE, 0, 10), []);
    assert_eq!(read_pinned(engine, 1), None);
    assert_eq!(
        read_pinned(engine, 0),
        Some(Bytes::from("zero")),
        "the other queue pins the record"
    );
    commit_ok(engine, [Op::Settle { queue: OTHER, queue_offsets: vec![0] }]);
    assert_eq!(read_pinned(engine, 0), None);
}

fn queue_offsets_are_never_reused(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), create(QUEUE)]);
    commit_ok(engine, [enqueue(&[QUEUE], "x"), enqueue(&[QUEUE], "y")]);
    commit_ok(engine, [Op::Settle { queue: QUEUE, queue_offsets: vec![0, 1] }]);
    let committed = commit_ok(engine, [enqueue(&[QUEUE], "z")]);
    assert_eq!(
        committed.appended.first().map(|one| one.queue_offsets.clone()),
        Some(vec![Some(2)])
    );
    assert_eq!(engine.bounds(QUEUE).map(|bounds| bounds.end), Some(3));
}

fn references_pin_records_of_dropped_log(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), create(QUEUE)]);
    commit_ok(engine, [enqueue(&[QUEUE], "x"), Op::Append(record(LOG, "a", "y"))]);
    commit_ok(engine, [Op::DropLog(LOG)]);
    assert_eq!(engine.bounds(LOG), None);
    assert_eq!(engine.read(LOG, 0, READ).map(|batches| batches.len()), Err(ReadError::NoLog));
    assert_eq!(read_pinned(engine, 0), Some(Bytes::from("x")));
    commit_ok(engine, [Op::Settle { queue: QUEUE, queue_offsets: vec![0] }]);
    assert_eq!(read_pinned(engine, 0), None);
}

fn dropped_queue_unpins_its_records(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), create(QUEUE)]);
    commit_ok(engine, [enqueue(&[QUEUE], "x")]);
    commit_ok(engine, [Op::Trim { log: LOG, first: 1 }]);
    assert_eq!(read_pinned(engine, 0), Some(Bytes::from("x")));
    commit_ok(engine, [Op::DropLog(QUEUE)]);
    assert_eq!(read_pinned(engine, 0), None);
    assert_eq!(engine.refs(QUEUE, 0, 10), []);
}

fn append_skips_dropped_queue(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), create(QUEUE), create(OTHER)]);
    commit_ok(engine, [Op::DropLog(QUEUE)]);
    let committed = commit_ok(engine, [enqueue(&[QUEUE, OTHER], "x")]);
    assert_eq!(
        committed.appended.first().map(|one| one.queue_offsets.clone()),
        Some(vec![None, Some(0)])
    );
    assert_eq!(engine.refs(QUEUE, 0, 10), []);
    assert_eq!(engine.refs(OTHER, 0, 10), [reference(0, 0)]);
    assert_eq!(engine.bounds(QUEUE), None);
}

fn cursor(name: &'static str, log: LogId, floor: Option<u64>) -> Op {
    let state = floor.map(|floor| CursorState {
        floor,
        acked: std::iter::once(floor + 1..floor + 2).collect(),
        pending: Vec::new(),
    });
    Op::Cursor { name: Bytes::from(name), log, state }
}

fn cursor_pins_records_from_its_floor(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG)]);
    for value in ["zero", "one", "two", "three"] {
        commit_ok(engine, [Op::Append(record(LOG, "a", value))]);
    }

    commit_ok(engine, [cursor("c", LOG, Some(1)), cursor("d", LOG, Some(2))]);
    commit_ok(engine, [Op::Delete { log: LOG, ranges: one(3) }, Op::Trim { log: LOG, first: 3 }]);
    let kept = || (0..4).filter(|at| read_pinned(engine, *at).is_some()).collect::<Vec<_>>();
    assert_eq!(kept(), [1, 2, 3]);

    commit_ok(engine, [cursor("c", LOG, Some(3))]);
    assert_eq!(kept(), [2, 3]);
    commit_ok(engine, [cursor("d", LOG, None)]);
    assert_eq!(kept(), [3]);
    commit_ok(engine, [cursor("c", LOG, Some(4))]);
    assert_eq!(kept(), []);
}

fn cursor_does_not_pin_unpinned_records(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), cursor("c", LOG, Some(1)), create(QUEUE)]);
    for value in ["zero", "one", "two", "three", "four"] {
        commit_ok(engine, [enqueue(if value == "two" { &[QUEUE] } else { &[] }, value)]);
    }
    let kept = || (0..6).filter(|at| read_pinned(engine, *at).is_some()).collect::<Vec<_>>();

    commit_ok(engine, [Op::Unpin { log: LOG, ranges: vec![0..3, 4..99] }]);
    assert_eq!(kept(), [0, 1, 2, 3, 4], "all records are visible");

    commit_ok(engine, [Op::Trim { log: LOG, first: 5 }, Op::Append(record(LOG, "a", "five"))]);
    assert_eq!(kept(), [2, 3, 5], "the queue still pins offset 2");
    commit_ok(engine, [Op::Trim { log: LOG, first: 6 }]);
    assert_eq!(kept(), [2, 3, 5], "the cursor pins records appended later");

    commit_ok(
        engine,
        [cursor("c", LOG, Some(4)), Op::Settle { queue: QUEUE, queue_offsets: vec![0] }],
    );
    assert_eq!(kept(), [5]);
}

fn cursors_are_listed_by_name_and_log(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), create(QUEUE)]);
    commit_ok(
        engine,
        [cursor("b", LOG, Some(5)), cursor("a", QUEUE, Some(6)), cursor("a", LOG, Some(7))],
    );

    let listed = |from: &[u8], limit| {
        let cursors = engine.cursors(from, limit);
        cursors
            .into_iter()
            .map(|cursor| (cursor.name, cursor.log, cursor.state.floor))
            .collect::<Vec<_>>()
    };
    let a = Bytes::from("a");
    let b = Bytes::from("b");
    assert_eq!(listed(b"", 9), [(a.clone(), LOG, 7), (a, QUEUE, 6), (b.clone(), LOG, 5)]);
    assert_eq!(listed(b"a\0", 9), [(b, LOG, 5)]);
    assert_eq!(listed(b"", 1).len(), 1);

    commit_ok(engine, [Op::DropLog(LOG)]);
    assert_eq!(listed(b"", 9).len(), 1, "cursors are deleted with their log");
}

fn memory_log_supports_references(engine: &dyn Engine) {
    commit_ok(
        engine,
        [Op::CreateLog { log: LOG, mode: WriteMode::Memory, first: 0 }, create(QUEUE)],
    );
    commit_ok(engine, [enqueue(&[QUEUE], "x"), Op::Trim { log: LOG, first: 1 }]);
    assert_eq!(engine.refs(QUEUE, 0, 10), [reference(0, 0)]);
    assert_eq!(read_pinned(engine, 0), Some(Bytes::from("x")));
    commit_ok(engine, [Op::Settle { queue: QUEUE, queue_offsets: vec![0] }]);
    assert_eq!(read_pinned(engine, 0), None);
}

fn index_cursors() -> Op {
    let policy = RetentionPolicy { indexes_cursors: true, ..RetentionPolicy::default() };
    Op::SetRetention { log: LOG, policy }
}

fn acked_offsets_are_those_of_all_cursors(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), index_cursors()]);
    assert_eq!(engine.acked_offsets(LOG), None);

    // Each cursor has also acknowledged the offset after its floor.
    commit_ok(engine, [cursor("stuck", LOG, Some(0)), cursor("fast", LOG, Some(1))]);
    assert_eq!(engine.acked_offsets(LOG), Some(Vec::new()));
    commit_ok(engine, [cursor("fast", LOG, Some(2))]);
    assert_eq!(engine.acked_offsets(LOG), Some(one(1)));

    commit_ok(engine, [cursor("stuck", LOG, None)]);
    assert_eq!(engine.acked_offsets(LOG), Some(vec![0..2, 3..4]));
    commit_ok(engine, [cursor("fast", LOG, None)]);
    assert_eq!(engine.acked_offsets(LOG), None);
}

fn acked_offsets_include_cursors_that_predate_the_index(engine: &dyn Engine) {
    commit_ok(engine, [create(LOG), cursor("slow", LOG, Some(1))]);
    assert_eq!(engine.acked_offsets(LOG), Some(one(0)));

    commit_ok(engine, [index_cursors(), cursor("fast", LOG, Some(3))]);
    assert_eq!(engine.acked_offsets(LOG), Some(vec![0..1, 2..3]));
}
