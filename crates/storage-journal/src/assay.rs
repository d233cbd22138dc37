//! What a write is to the queue: how heavy, whether it only frees, and what it touches.
//!
//! Writes that only free space (settles, trims, deletes, cursors, drops, removals) may overtake
//! data that waits (storage rule 8), unless something that waits touches the same thing: then the
//! order in which both came decides what is left in the end. What waits is kept as counts by hash;
//! two things with one hash cost an overtaking, nothing else.

use bytes::Bytes;
use storage::{Body, LogId, Op, WriteBatch, WriteMode};

/// A write as the queue sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteClass {
    /// Bytes that it takes while it waits, about.
    pub(crate) bytes: usize,
    /// It only frees.
    pub(crate) control: bool,
    /// Nobody waits for it: it may be written a little later (storage rule 23).
    pub(crate) lazy: bool,
}

impl WriteClass {
    pub(crate) fn of(write: &WriteBatch) -> Self {
        let lazy = write.mode != WriteMode::Durable;
        // A write without operations only waits for what is before it.
        let mut class = Self { bytes: 256, control: true, lazy };
        for op in &write.ops {
            let (bytes, control, lazy) = match op {
                Op::Append(append) => {
                    let body = match &append.body {
                        Body::Record(record) => record.tail.len(),
                        Body::Batch { bytes, .. } => Bytes::len(bytes),
                    };
                    (body + 24 * append.targets.len(), false, false)
                }
                Op::CreateLog { .. } => (0, false, false),
                Op::SetRetention { .. } => (0, false, true),
                Op::Put { key, value, .. } => (key.len() + value.len(), false, true),
                Op::Remove { key, .. } => (key.len(), true, true),
                Op::Delete { ranges, .. } | Op::Unpin { ranges, .. } => {
                    (16 * ranges.len(), true, true)
                }
                Op::Settle { queue_offsets, .. } => (8 * queue_offsets.len(), true, true),
                Op::UpdateRefs { states, .. } => (24 * states.len(), true, true),
                Op::Cursor { state, .. } => {
                    (state.as_ref().map_or(0, |state| 16 * state.acked.len()), true, true)
                }
                Op::DropLog(_) | Op::Trim { .. } => (0, true, true),
            };
            class.bytes += 128 + bytes;
            class.control &= control;
            class.lazy &= lazy;
        }
        class
    }
}

const SLOTS: usize = 2048;

/// What writes that wait touch, as counts by hash.
#[derive(Debug)]
pub(crate) struct ConflictSet {
    counts: Box<[u32; SLOTS]>,
}

impl Default for ConflictSet {
    fn default() -> Self {
        Self { counts: Box::new([0; SLOTS]) }
    }
}

/// Something that the order of two writes matters for.
#[derive(Clone, Copy, Debug)]
enum ConflictKey<'a> {
    /// Anything about a log.
    Log(LogId),
    /// Whether a log exists and what of it is in sight.
    Extent(LogId),
    /// The states of references.
    References(LogId),
    /// A cursor.
    Cursor(&'a Bytes, LogId),
    /// A row.
    Row(&'a str, &'a Bytes),
}

impl ConflictKey<'_> {
    fn slot(self) -> usize {
        let (salt, number) = match self {
            Self::Log(log) => (1, log.0),
            Self::Extent(log) => (2, log.0),
            Self::References(log) => (3, log.0),
            Self::Cursor(name, log) => (4, log.0 ^ u64::from(crc32c::crc32c(name)) << 32),
            Self::Row(table, key) => {
                let hash = crc32c::crc32c_append(crc32c::crc32c(table.as_bytes()), key);
                (5, hash.into())
            }
        };
        let mixed = (number ^ salt << 59).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        usize::try_from(mixed >> 53).unwrap_or_default() % SLOTS
    }
}

impl ConflictSet {
    /// Takes note of a write that waits.
    pub(crate) fn add(&mut self, write: &WriteBatch) {
        for_each_conflict_key(write, |conflict_key| {
            if let Some(count) = self.counts.get_mut(conflict_key.slot()) {
                *count += 1;
            }
        });
    }

    /// The write does not wait any more.
    pub(crate) fn remove(&mut self, write: &WriteBatch) {
        for_each_conflict_key(write, |conflict_key| {
            if let Some(count) = self.counts.get_mut(conflict_key.slot()) {
                *count = count.saturating_sub(1);
            }
        });
    }

    /// Nothing waits any more.
    pub(crate) fn clear(&mut self) {
        self.counts.fill(0);
    }

    /// Whether a write that only frees must stay behind what waits.
    pub(crate) fn conflicts_with(&self, write: &WriteBatch) -> bool {
        let is_touched = |conflict_key: ConflictKey<'_>| {
            self.counts.get(conflict_key.slot()).is_none_or(|count| *count > 0)
        };
        // One without operations waits for what is before it, and for nothing else.
        write.ops.is_empty()
            || write.ops.iter().any(|op| match op {
                // What is appended before must be appended before.
                Op::DropLog(log) | Op::Trim { log, .. } | Op::Delete { log, .. } => {
                    is_touched(ConflictKey::Log(*log))
                }
                Op::Settle { queue: log, .. } | Op::Unpin { log, .. } => {
                    is_touched(ConflictKey::Extent(*log))
                }
                Op::UpdateRefs { queue, .. } => {
                    is_touched(ConflictKey::Extent(*queue))
                        || is_touched(ConflictKey::References(*queue))
                }
                Op::Cursor { name, log, .. } => {
                    is_touched(ConflictKey::Extent(*log))
                        || is_touched(ConflictKey::Cursor(name, *log))
                }
                Op::Remove { table, key } => is_touched(ConflictKey::Row(table, key)),
                Op::CreateLog { .. } | Op::SetRetention { .. } | Op::Append(_) | Op::Put { .. } => {
                    true
                }
            })
    }
}

fn for_each_conflict_key(write: &WriteBatch, mut touch: impl FnMut(ConflictKey<'_>)) {
    for op in &write.ops {
        match op {
            Op::Append(append) => {
                touch(ConflictKey::Log(append.log));
                append.targets.iter().for_each(|target| touch(ConflictKey::Log(target.queue)));
            }
            Op::CreateLog { log, .. }
            | Op::SetRetention { log, .. }
            | Op::DropLog(log)
            | Op::Trim { log, .. }
            | Op::Delete { log, .. } => {
                touch(ConflictKey::Log(*log));
                touch(ConflictKey::Extent(*log));
            }
            Op::Settle { queue: log, .. } | Op::Unpin { log, .. } => touch(ConflictKey::Log(*log)),
            Op::UpdateRefs { queue, .. } => {
                touch(ConflictKey::Log(*queue));
                touch(ConflictKey::References(*queue));
            }
            Op::Cursor { name, log, .. } => {
                touch(ConflictKey::Log(*log));
                touch(ConflictKey::Cursor(name, *log));
            }
            Op::Put { table, key, .. } | Op::Remove { table, key } => {
                touch(ConflictKey::Row(table, key));
            }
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
    fn only_writes_that_free_are_control() {
        assert!(WriteClass::of(&write(vec![remove(b"a"), cursor(1), settle(2)])).control);
        assert!(!WriteClass::of(&write(vec![remove(b"a"), put(b"b")])).control);
        assert!(WriteClass::of(&write(vec![put(b"a")])).lazy);
        assert!(
            !WriteClass::of(&WriteBatch { ops: vec![put(b"a")], mode: WriteMode::Durable }).lazy
        );
    }

    #[test]
    fn nothing_overtakes_what_touches_the_same_thing() {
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
