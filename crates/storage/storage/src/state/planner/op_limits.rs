//! Checks the limits of single operations, which do not depend on the state.

use super::{BATCH_BYTES_MAX, OFFSET_MAX, TARGET_BYTES, VALUE_BYTES_MAX, planned_bytes};
use crate::engine::{Body, CursorState, Op, SubmitError};

/// Maximum number of acknowledged ranges, and of pending records, per cursor.
const CURSOR_RANGES_MAX: usize = 4096;
/// The approximate encoded size of an operation without its variable parts, in bytes.
const OP_BYTES: usize = 64;
const LARGE_OP_BYTES: usize = 128;
/// The encoded size of an offset range, and of the delivery state of a record, in bytes.
const RANGE_BYTES: usize = 16;
const DELIVERY_STATE_BYTES: usize = 24;

/// Checks the size limits of one operation and returns its approximate encoded size in bytes.
pub(super) fn check_op(op: &Op) -> Result<usize, SubmitError> {
    let bound =
        |holds: bool, message| if holds { Ok(()) } else { Err(SubmitError::Bound(message)) };

    match op {
        Op::CreateLog { .. }
        | Op::DropLog(_)
        | Op::Trim { .. }
        | Op::ExpireProducers { .. }
        | Op::UseReserve
        | Op::Staged(_)
        | Op::CountRemovals(_) => Ok(OP_BYTES),
        Op::CountSubjects { older, .. } => Ok(OP_BYTES + older.bytes()),
        Op::Import { part, .. } => Ok(LARGE_OP_BYTES + part.bytes()),
        Op::Advance { end, .. } => {
            bound(*end <= OFFSET_MAX, "the offset exceeds 2^62")?;
            Ok(LARGE_OP_BYTES)
        }
        Op::SetRetention { policy, .. } => {
            bound(policy.max_per_subject != Some(0), "the limit per subject must be at least 1")?;
            Ok(LARGE_OP_BYTES)
        }
        Op::Append(append) => {
            let bytes = match &append.body {
                Body::Record(record) => record.tail.len() + record.subject.as_bytes().len(),
                Body::Records(records) => records.iter().map(planned_bytes).sum(),
                Body::Built(built) => built.bytes(),
                Body::Batch { bytes, subject, .. } => bytes.len() + subject.as_bytes().len(),
            };
            let targets = TARGET_BYTES * append.targets.len();
            bound(bytes + targets <= BATCH_BYTES_MAX, "the batch exceeds 263 MiB")?;
            Ok(LARGE_OP_BYTES + bytes + targets)
        }
        Op::Delete { ranges, .. } | Op::Unpin { ranges, .. } | Op::NoteSkipped { ranges, .. } => {
            Ok(OP_BYTES + RANGE_BYTES * ranges.len())
        }
        Op::SetSizes { runs, .. } => {
            let is_valid = runs.iter().all(|run| run.count > 0)
                && runs.is_sorted_by(|run, next| run.end() <= next.base);
            bound(is_valid, "the runs of record sizes must be ascending and not empty")?;
            Ok(OP_BYTES + size_of_val(&runs[..]))
        }
        Op::UpdateRefs { states, .. } => Ok(OP_BYTES + DELIVERY_STATE_BYTES * states.len()),
        Op::Settle { queue_offsets, .. } => Ok(OP_BYTES + size_of_val(&queue_offsets[..])),
        Op::Cursor { name, state, .. } => {
            bound(name.len() <= NAME_MAX, "the cursor name exceeds 64 KiB")?;
            let entries = state.as_ref().map_or(0, |state| {
                RANGE_BYTES * state.acked.len() + DELIVERY_STATE_BYTES * state.pending.len()
            });
            Ok(OP_BYTES + name.len() + entries)
        }
        Op::Put { table, key, value } => {
            bound(table.len() <= 64, "the table name exceeds 64 bytes")?;
            bound(key.len() <= NAME_MAX, "the key exceeds 64 KiB")?;
            bound(value.len() <= VALUE_BYTES_MAX, "the value exceeds 257 MiB")?;
            Ok(OP_BYTES + key.len() + value.len())
        }
        Op::Remove { table, key } | Op::PutEnd { table, key, .. } => {
            bound(table.len() <= 64, "the table name exceeds 64 bytes")?;
            bound(key.len() <= NAME_MAX, "the key exceeds 64 KiB")?;
            Ok(OP_BYTES + key.len())
        }
    }
}

/// Maximum length of a key or cursor name: 64 KiB plus the prefix that a [`crate::TenantEngine`]
/// adds.
const NAME_MAX: usize = (64 << 10) + 128;

/// Checks that the ranges and the pending records of a cursor are few, and ascend from its floor.
/// The floor is the offset from which the cursor pins records.
pub(super) fn check_cursor(state: &CursorState) -> Result<(), SubmitError> {
    if state.acked.len() > CURSOR_RANGES_MAX || state.pending.len() > CURSOR_RANGES_MAX {
        return Err(SubmitError::Bound("the cursor has more than 4,096 ranges or pending records"));
    }

    let mut previous_end = None;
    for range in &state.acked {
        let touches_previous = previous_end.is_some_and(|end| range.start <= end);
        if range.is_empty() || touches_previous || range.start < state.floor {
            return Err(SubmitError::Bound(
                "the ranges of a cursor must be ascending and not adjacent",
            ));
        }
        previous_end = Some(range.end);
    }

    let mut from = state.floor;
    for pending in &state.pending {
        if pending.offset < from {
            return Err(SubmitError::Bound("the pending records of a cursor must be ascending"));
        }
        from = pending.offset + 1;
    }
    Ok(())
}
