//! Classifies queued writes by size and priority, and detects conflicts between them.
//!
//! A control write only frees space: it settles, trims, deletes, moves a cursor, drops a log or
//! removes a row. It may overtake queued data writes, unless one of them affects the same log,
//! cursor or row, because their order then determines the result. Queued writes are tracked as
//! counts per hash slot. A hash collision only prevents an overtake.

use bytes::Bytes;
use hashbrown::HashSet;
use storage::{Append, Body, LogId, Op, WriteBatch, WriteMode};

use crate::format::tier_rows;

/// The estimated memory of a queued write, and of each of its operations, without their data.
const WRITE_BYTES: usize = 256;
const OP_BYTES: usize = 128;
/// The estimated memory of one element in the lists of an operation.
const REFERENCE_BYTES: usize = 24;
const RANGE_BYTES: usize = 16;
const OFFSET_BYTES: usize = 8;

/// Size and priority of a queued write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteClass {
    /// Estimated memory usage while queued, in bytes.
    pub(crate) bytes: usize,
    /// `true` if the write only frees space.
    pub(crate) control: bool,
    /// `true` if the write may wait: it has a delay, or needs no fsync and appends nothing.
    pub(crate) lazy: bool,
    /// See [`storage::AppendRules::delay_ms`].
    pub(crate) delay_ms: u32,
    /// The number of requests that the write stands for. Each record of a list counts as one.
    pub(crate) requests: usize,
}

/// The contribution of one operation to the fields of [`WriteClass`] with the same names.
struct OpClass {
    bytes: usize,
    control: bool,
    lazy: bool,
}

impl OpClass {
    fn urgent_data(bytes: usize) -> Self {
        Self { bytes, control: false, lazy: false }
    }

    fn urgent_control(bytes: usize) -> Self {
        Self { bytes, control: true, lazy: false }
    }

    fn lazy_control(bytes: usize) -> Self {
        Self { bytes, control: true, lazy: true }
    }
}

impl WriteClass {
    /// Classifies a write. It is a control write only if all its operations are. The same holds for
    /// lazy, which means that the writer may wait briefly to collect more writes.
    pub(crate) fn of(write: &WriteBatch) -> Self {
        let lazy = write.mode != WriteMode::Durable;
        // A write without operations is a barrier: it only waits for earlier writes.
        let mut class = Self { bytes: WRITE_BYTES, control: true, lazy, delay_ms: 0, requests: 1 };
        // A leading `UseReserve` makes the rows, policies and records of this write count as
        // control, so that they are accepted on a full disk.
        let uses_reserve = matches!(write.ops.first(), Some(Op::UseReserve));

        for op in &write.ops {
            let OpClass { bytes, control, lazy } = match op {
                Op::Append(append) => {
                    let of_append = class.count_append(append);
                    OpClass { control: of_append.control || uses_reserve, ..of_append }
                }
                Op::CreateLog { .. } | Op::Advance { .. } => OpClass::urgent_data(0),
                Op::Import { part, .. } => OpClass::urgent_data(part.bytes()),
                Op::SetRetention { .. } => OpClass { bytes: 0, control: uses_reserve, lazy: true },
                // These count as control, because limits need their results to remove records.
                Op::CountSubjects { older, .. } => OpClass::urgent_control(older.bytes()),
                Op::SetSizes { runs, .. } => OpClass::urgent_control(size_of_val(&runs[..])),
                // Rows of the object tier count as control, because they permit evictions.
                Op::Put { table, key, value } => {
                    let control = uses_reserve || tier_rows::is_tier_table(table);
                    OpClass { bytes: key.len() + value.len(), control, lazy: true }
                }
                Op::PutEnd { key, .. } => OpClass { bytes: key.len(), control: false, lazy: true },
                Op::Remove { key, .. } => OpClass::lazy_control(key.len()),
                Op::Delete { ranges, .. } | Op::Unpin { ranges, .. } => {
                    OpClass::lazy_control(RANGE_BYTES * ranges.len())
                }
                Op::Settle { queue_offsets, .. } => {
                    OpClass::lazy_control(OFFSET_BYTES * queue_offsets.len())
                }
                Op::UpdateRefs { states, .. } => {
                    OpClass::lazy_control(REFERENCE_BYTES * states.len())
                }
                Op::Cursor { state, .. } => {
                    let acked_ranges = state.as_ref().map_or(0, |state| state.acked.len());
                    OpClass::lazy_control(RANGE_BYTES * acked_ranges)
                }
                Op::DropLog(_)
                | Op::Trim { .. }
                | Op::ExpireProducers { .. }
                | Op::NoteSkipped { .. }
                | Op::UseReserve
                | Op::Staged(_)
                | Op::CountRemovals(_) => OpClass::lazy_control(0),
            };

            class.bytes += OP_BYTES + bytes;
            class.control &= control;
            class.lazy &= lazy;
        }
        class
    }

    /// Records the requests and the delay of an append, and returns its class.
    #[inline]
    fn count_append(&mut self, append: &Append) -> OpClass {
        let body_bytes = match &append.body {
            Body::Record(record) => record.tail.len(),
            Body::Records(records) => {
                // Count each record as a request with its own overhead, because the caller keeps
                // state for each. `of` counts the first one.
                let further = records.len().saturating_sub(1);
                self.requests += further;
                let tails = records.iter().map(|record| record.tail.len());
                tails.sum::<usize>() + further * (WRITE_BYTES + OP_BYTES)
            }
            Body::Built(built) => built.bytes(),
            Body::Batch { bytes, .. } => Bytes::len(bytes),
        };
        self.delay_ms = append.rules.as_ref().map_or(0, |rules| rules.delay_ms);

        // The marker that ends a transaction counts as control, because retention cannot free space
        // while the transaction is open.
        let is_marker = matches!(
            &append.body,
            Body::Batch { producer: Some(producer), .. } if producer.kind.is_marker()
        );
        let bytes = body_bytes + REFERENCE_BYTES * append.targets.len();
        OpClass { bytes, control: is_marker, lazy: self.delay_ms > 0 }
    }
}

const SLOTS: usize = 2048;

/// The conflict keys of the queued data writes, as counts per hash slot.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct ConflictSet {
    #[default(Box::new([0; SLOTS]))]
    counts: Box<[u32; SLOTS]>,
}

/// A piece of state whose final value depends on the order of two writes.
#[derive(Clone, Copy, Debug)]
enum ConflictKey<'a> {
    /// Any state of a log.
    Log(LogId),
    /// The existence of a log and its visible offset range.
    Bounds(LogId),
    /// The redelivery state of a queue's references.
    References(LogId),
    /// A cursor.
    Cursor(&'a Bytes, LogId),
    /// A row.
    Row(&'a str, &'a Bytes),
}

impl ConflictKey<'_> {
    /// Returns a number that two keys rarely share. If they do, that only prevents an overtake.
    fn number(self) -> u64 {
        let (salt, number) = match self {
            Self::Log(log) => (1, log.0),
            Self::Bounds(log) => (2, log.0),
            Self::References(log) => (3, log.0),
            Self::Cursor(name, log) => (4, log.0 ^ u64::from(crc32c::crc32c(name)) << 32),
            Self::Row(table, key) => {
                let hash = crc32c::crc32c_append(crc32c::crc32c(table.as_bytes()), key);
                (5, hash.into())
            }
        };
        number ^ salt << 59
    }

    fn slot(self) -> usize {
        // This is Fibonacci hashing: the top 11 bits of the product select the slot.
        let mixed = self.number().wrapping_mul(0x9e37_79b9_7f4a_7c15);
        usize::try_from(mixed >> 53).unwrap_or_default() % SLOTS
    }
}

/// The conflict keys of writes that wait for an upload. These are too many for the slots of a
/// [`ConflictSet`], and every false conflict costs their upload.
#[derive(Debug, Default)]
pub(crate) struct ExactConflictSet(HashSet<u64>);

impl ExactConflictSet {
    pub(crate) fn add(&mut self, write: &WriteBatch) {
        for_each_conflict_key(write, |conflict_key| {
            self.0.insert(conflict_key.number());
        });
    }

    /// Returns `true` if a write of any class must not overtake the added ones.
    pub(crate) fn conflicts_with(&self, write: &WriteBatch) -> bool {
        let is_barrier = write.ops.is_empty();
        let is_touched = |conflict_key: ConflictKey<'_>| self.0.contains(&conflict_key.number());
        is_barrier || write.ops.iter().any(|op| depends_on(op, is_touched))
    }
}

impl ConflictSet {
    /// Adds the conflict keys of a queued write.
    pub(crate) fn add(&mut self, write: &WriteBatch) {
        for_each_conflict_key(write, |conflict_key| {
            if let Some(count) = self.counts.get_mut(conflict_key.slot()) {
                *count += 1;
            }
        });
    }

    /// Removes the conflict keys of a write that has left the queue.
    pub(crate) fn remove(&mut self, write: &WriteBatch) {
        for_each_conflict_key(write, |conflict_key| {
            if let Some(count) = self.counts.get_mut(conflict_key.slot()) {
                debug_assert!(*count > 0, "the write was added when it entered the queue");
                *count = count.saturating_sub(1);
            }
        });
    }

    /// Returns `true` if the control write must not overtake the queued data writes.
    pub(crate) fn conflicts_with(&self, write: &WriteBatch) -> bool {
        // A barrier must stay behind all earlier writes.
        if write.ops.is_empty() {
            return true;
        }

        let is_touched = |conflict_key: ConflictKey<'_>| {
            self.counts.get(conflict_key.slot()).is_none_or(|count| *count > 0)
        };
        // Rows, policies and records keep their order with all data, also as control writes.
        let adds_data =
            |op: &Op| matches!(op, Op::Append(_) | Op::Put { .. } | Op::SetRetention { .. });
        write.ops.iter().any(|op| adds_data(op) || depends_on(op, is_touched))
    }
}

/// Returns `true` if the result of an operation depends on its order with the writes whose keys
/// `is_touched` knows.
#[inline]
fn depends_on(op: &Op, is_touched: impl Fn(ConflictKey<'_>) -> bool) -> bool {
    match op {
        Op::Append(append) => {
            is_touched(ConflictKey::Log(append.log))
                || append.targets.iter().any(|target| is_touched(ConflictKey::Log(target.queue)))
        }

        // Earlier appends to the log must be applied first.
        Op::CreateLog { log, .. }
        | Op::SetRetention { log, .. }
        | Op::Import { log, .. }
        | Op::Advance { log, .. }
        | Op::DropLog(log)
        | Op::Trim { log, .. }
        | Op::Delete { log, .. }
        | Op::SetSizes { log, .. }
        | Op::ExpireProducers { log, .. }
        | Op::NoteSkipped { log, .. }
        | Op::CountSubjects { log, .. } => is_touched(ConflictKey::Log(*log)),
        Op::PutEnd { log, table, key } => {
            is_touched(ConflictKey::Log(*log)) || is_touched(ConflictKey::Row(table, key))
        }

        // The next operations may overtake appends. `Bounds` is touched only by writes that create
        // or drop the log, or change which of its offsets are visible.
        Op::Settle { queue: log, .. } | Op::Unpin { log, .. } => {
            is_touched(ConflictKey::Bounds(*log))
        }
        Op::UpdateRefs { queue, .. } => {
            is_touched(ConflictKey::Bounds(*queue)) || is_touched(ConflictKey::References(*queue))
        }
        Op::Cursor { name, log, .. } => {
            is_touched(ConflictKey::Bounds(*log)) || is_touched(ConflictKey::Cursor(name, *log))
        }

        Op::Put { table, key, .. } | Op::Remove { table, key } => {
            is_touched(ConflictKey::Row(table, key))
        }
        Op::UseReserve | Op::CountRemovals(_) | Op::Staged(_) => false,
    }
}

/// Calls `touch` with the key of each piece of state that a write changes.
fn for_each_conflict_key(write: &WriteBatch, mut touch: impl FnMut(ConflictKey<'_>)) {
    for op in &write.ops {
        match op {
            Op::Append(append) => {
                touch(ConflictKey::Log(append.log));
                append.targets.iter().for_each(|target| touch(ConflictKey::Log(target.queue)));
            }
            Op::CreateLog { log, .. }
            | Op::SetRetention { log, .. }
            | Op::Import { log, .. }
            | Op::DropLog(log)
            | Op::Trim { log, .. }
            | Op::Delete { log, .. } => {
                touch(ConflictKey::Log(*log));
                touch(ConflictKey::Bounds(*log));
            }
            Op::Advance { log, .. }
            | Op::SetSizes { log, .. }
            | Op::CountSubjects { log, .. }
            | Op::ExpireProducers { log, .. }
            | Op::NoteSkipped { log, .. }
            | Op::Settle { queue: log, .. }
            | Op::Unpin { log, .. } => touch(ConflictKey::Log(*log)),
            Op::UpdateRefs { queue, .. } => {
                touch(ConflictKey::Log(*queue));
                touch(ConflictKey::References(*queue));
            }
            Op::Cursor { name, log, .. } => {
                touch(ConflictKey::Log(*log));
                touch(ConflictKey::Cursor(name, *log));
            }
            Op::Put { table, key, .. }
            | Op::PutEnd { table, key, .. }
            | Op::Remove { table, key } => {
                touch(ConflictKey::Row(table, key));
            }
            Op::UseReserve | Op::CountRemovals(_) | Op::Staged(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use storage::CursorState;

    use super::*;

    fn write(ops: Vec<Op>) -> WriteBatch {
        WriteBatch { ops, mode: WriteMode::Async }
    }

    fn put(key: &'static [u8]) -> Op {
        Op::Put { table: "t", key: Bytes::from_static(key), value: Bytes::new() }
    }

    fn remove(key: &'static [u8]) -> Op {
        Op::Remove { table: "t", key: Bytes::from_static(key) }
    }

    fn cursor(floor: u64) -> Op {
        let state = CursorState { floor, ..CursorState::default() };
        Op::Cursor { name: Bytes::from_static(b"c"), log: LogId(1), state: Some(state) }
    }

    fn settle(queue: u64) -> Op {
        Op::Settle { queue: LogId(queue), queue_offsets: vec![1] }
    }

    #[test]
    fn write_is_control_only_when_all_operations_free_space() {
        assert!(WriteClass::of(&write(vec![remove(b"a"), cursor(1), settle(2)])).control);
        assert!(!WriteClass::of(&write(vec![remove(b"a"), put(b"b")])).control);
        assert!(WriteClass::of(&write(vec![put(b"a")])).lazy);
        assert!(
            !WriteClass::of(&WriteBatch { ops: vec![put(b"a")], mode: WriteMode::Durable }).lazy
        );
    }

    #[test]
    fn control_write_conflicts_with_queued_write_on_same_key() {
        let mut conflicts = ConflictSet::default();
        let first = write(vec![put(b"a"), cursor(1), Op::DropLog(LogId(7))]);
        conflicts.add(&first);
        for op in [remove(b"a"), cursor(2), settle(7)] {
            assert!(conflicts.conflicts_with(&write(vec![op.clone()])), "{op:?}");
        }
        for op in [remove(b"b"), settle(8)] {
            assert!(!conflicts.conflicts_with(&write(vec![op.clone()])), "{op:?}");
        }
        conflicts.remove(&first);
        assert!(!conflicts.conflicts_with(&write(vec![remove(b"a"), cursor(2), settle(7)])));
    }
}
