//! The records of the scheduler's log.
//!
//! ```text
//! key of a new record      [due time: i64 BE]
//! key of a retry           [due time][sequence: u64 BE]
//! key in a sorted run      [due time][sequence][number of later records in the run: u64 BE]
//! value                    an encoded `DelayedMessage`
//! ```

use bytes::Bytes;
use storage::Op;
use storage::batch::RecordView;

use crate::context::reserved_logs::{DELAYED, append_batch_op, append_op, delete_op};

/// The approximate size of a batch in a sorted run, which is the unit of a read, in bytes.
const BATCH_BYTES: usize = 16 << 10;

/// The place of a message in the order of publication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DueKey {
    /// The time of the next attempt on the engine's clock.
    pub(super) at_ms: i64,
    /// The offset at which the message was first stored.
    sequence: u64,
}

impl DueKey {
    pub(super) fn of(record: &RecordView) -> Self {
        let at_ms = key_field(record, 0).unwrap_or(0).cast_signed();
        Self { at_ms, sequence: key_field(record, 1).unwrap_or(record.offset) }
    }
}

/// A message that was read from the log.
#[derive(Debug)]
pub(crate) struct LogEntry {
    pub(super) key: DueKey,
    offset: u64,
    pub(crate) value: Bytes,
}

impl LogEntry {
    /// Copies a record, so that the entry does not keep its batch in memory.
    pub(super) fn of(record: &RecordView) -> Self {
        let value = Bytes::copy_from_slice(record.value.as_deref().unwrap_or_default());
        Self { key: DueKey::of(record), offset: record.offset, value }
    }

    /// Returns the time for which this attempt was planned, on the engine's clock.
    pub(crate) fn attempt_ms(&self) -> i64 {
        self.key.at_ms
    }

    /// Returns the operation that removes the message.
    pub(crate) fn remove_op(&self) -> Op {
        delete_op(DELAYED, self.offset)
    }

    /// Returns the operations that make the message due again at `at_ms`.
    pub(crate) fn retry_ops(&self, at_ms: i64) -> Vec<Op> {
        let key = encode_key(&[at_ms.cast_unsigned(), self.key.sequence]);
        vec![append_op(DELAYED, key, self.value.clone()), self.remove_op()]
    }
}

/// Returns the append of a new message.
pub(super) fn insert_op(at_ms: i64, value: Bytes) -> Op {
    append_op(DELAYED, encode_key(&[at_ms.cast_unsigned()]), value)
}

/// Returns the operations that replace entries, which are in offset order, with one sorted run.
pub(super) fn sort_ops(mut entries: Vec<LogEntry>) -> Vec<Op> {
    let ranges = storage::ranges::of(entries.iter().map(|entry| entry.offset));
    entries.sort_unstable_by_key(|entry| entry.key);

    let mut ops = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    let mut later_records = entries.len() as u64;
    for LogEntry { key, value, .. } in entries {
        later_records -= 1;
        // Start a new batch before this one exceeds `BATCH_BYTES`. A large record thus gets its
        // own, which matters because all records of a batch are accounted with equal sizes.
        if bytes + value.len() > BATCH_BYTES && !batch.is_empty() {
            ops.push(append_batch_op(DELAYED, batch.drain(..)));
            bytes = 0;
        }
        bytes += value.len();
        // The key includes the number of records that follow, so a reader can find the run's end.
        batch.push((encode_key(&[key.at_ms.cast_unsigned(), key.sequence, later_records]), value));
    }
    if !batch.is_empty() {
        ops.push(append_batch_op(DELAYED, batch.into_iter()));
    }

    ops.push(Op::Delete { log: DELAYED, ranges });
    ops
}

/// Returns the offset after the sorted run of a record, if it is in one.
pub(super) fn run_end(record: &RecordView) -> Option<u64> {
    Some(record.offset + 1 + key_field(record, 2)?)
}

fn encode_key(fields: &[u64]) -> Bytes {
    fields.iter().flat_map(|field| field.to_be_bytes()).collect()
}

fn key_field(record: &RecordView, index: usize) -> Option<u64> {
    let field = record.key.as_ref()?.get(index * size_of::<u64>()..)?;
    Some(u64::from_be_bytes(*field.first_chunk()?))
}
