//! Checks the limits of single operations, which do not depend on the state.

use super::{BATCH_BYTES_MAX, VALUE_BYTES_MAX, planned_bytes};
use crate::engine::{Body, CursorState, Op, SubmitError};

/// Maximum number of acknowledged ranges, and of pending records, per cursor.
const CURSOR_RANGES_MAX: usize = 4096;

/// Checks the size limits of one operation and returns its approximate encoded size in bytes.
pub(super) fn check_op(op: &Op) -> Result<usize, SubmitError> {
    let bound = |ok: bool, what| if ok { Ok(()) } else { Err(SubmitError::Bound(what)) };
    match op {
        Op::CreateLog { .. }
        | Op::DropLog(_)
        | Op::Trim { .. }
        | Op::ExpireProducers { .. }
        | Op::UseReserve
        | Op::CountRemovals(_) => Ok(64),
        Op::CountSubjects { older, .. } => Ok(64 + older.bytes()),
        Op::Import { part, .. } => Ok(128 + part.bytes()),
        Op::Advance { end, .. } => {
            bound(*end <= 1 << 62, "the offset exceeds 2^62")?;
            Ok(128)
        }
        Op::SetRetention { policy, .. } => {
            bound(policy.max_per_subject != Some(0), "the limit per subject must be at least 1")?;
            Ok(128)
        }
        Op::Append(append) => {
            let bytes = match &append.body {
                Body::Record(record) => record.tail.len() + record.subject.as_bytes().len(),
                Body::Records(records) => records.iter().map(planned_bytes).sum(),
                Body::Batch { bytes, subject, .. } => bytes.len() + subject.as_bytes().len(),
            };
            let targets = 20 * append.targets.len();
            bound(bytes + targets <= BATCH_BYTES_MAX, "the batch exceeds 263 MiB")?;
            Ok(128 + bytes + targets)
        }
        Op::Delete { ranges, .. } | Op::Unpin { ranges, .. } | Op::NoteSkipped { ranges, .. } => {
            Ok(64 + 16 * ranges.len())
        }
        Op::SetSizes { runs, .. } => {
            let is_valid = runs.iter().all(|run| run.count > 0)
                && runs.is_sorted_by(|run, next| run.end() <= next.base);
            bound(is_valid, "the runs of record sizes must be ascending and not empty")?;
            Ok(64 + size_of_val(&runs[..]))
        }
        Op::UpdateRefs { states, .. } => Ok(64 + 24 * states.len()),
        Op::Settle { queue_offsets, .. } => Ok(64 + 8 * queue_offsets.len()),
        Op::Cursor { name, state, .. } => {
            bound(name.len() <= NAME_MAX, "the cursor name exceeds 64 KiB")?;
            let entries = state.as_ref().map_or(0, |s| 16 * s.acked.len() + 24 * s.pending.len());
            Ok(64 + name.len() + entries)
        }
        Op::Put { table, key, value } => {
            bound(table.len() <= 64, "the table name exceeds 64 bytes")?;
            bound(key.len() <= NAME_MAX, "the key exceeds 64 KiB")?;
            bound(value.len() <= VALUE_BYTES_MAX, "the value exceeds 257 MiB")?;
            Ok(64 + key.len() + value.len())
        }
        Op::Remove { table, key } | Op::PutEnd { table, key, .. } => {
            bound(table.len() <= 64, "the table name exceeds 64 bytes")?;
            bound(key.len() <= NAME_MAX, "the key exceeds 64 KiB")?;
            Ok(64 + key.len())
        }
    }
}

/// Maximum length of a key or cursor name: 64 KiB plus the prefix that a [`crate::TenantEngine`]
/// adds.
const NAME_MAX: usize = (64 << 10) + 128;

pub(super) fn check_cursor(state: &CursorState) -> Result<(), SubmitError> {
    if state.acked.len() > CURSOR_RANGES_MAX || state.pending.len() > CURSOR_RANGES_MAX {
        return Err(SubmitError::Bound("the cursor has more than 4,096 ranges or pending records"));
    }
    let mut end = None;
    for range in &state.acked {
        let apart = end.is_none_or(|end| range.start > end) && range.start >= state.floor;
        if range.is_empty() || !apart {
            return Err(SubmitError::Bound(
                "the ranges of a cursor must be ascending and not adjacent",
            ));
        }
        end = Some(range.end);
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
