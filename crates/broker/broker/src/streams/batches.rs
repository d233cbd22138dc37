//! The rules by which the batches of a partition enter the reply to a fetch. They are the same on the
//! leader and on a replica.

use broker_api::{Isolation, ReadItem, ReadOutcome};
use bytes::Bytes;
use model::budget::MemoryAccount;
use storage::batch::{self, BatchHeader};

/// Maximum size of one reply in bytes, regardless of the request.
const READ_BYTES_MAX: usize = 16 << 20;
/// Maximum size of one reply as a percentage of the memory budget. A reply always has one batch.
const READ_SHARE: u64 = 3;

/// Returns the size limit in bytes for the reply to a fetch that asks for `requested` bytes.
#[inline]
pub(crate) fn reply_bytes_max(budget: &MemoryAccount, requested: usize) -> usize {
    requested.min(budget.share(READ_SHARE, READ_BYTES_MAX))
}

/// Returns the number of bytes to read for `item`, after the partitions before it have filled
/// `earlier_bytes` of `max_bytes`.
#[inline]
pub(crate) fn item_bytes_max(item: &ReadItem, earlier_bytes: usize, max_bytes: usize) -> usize {
    if earlier_bytes == 0 {
        // The first partition with records returns a batch even if the limits are zero.
        return max_bytes.min(item.max_bytes).max(1);
    }
    max_bytes.saturating_sub(earlier_bytes).min(item.max_bytes)
}

/// Returns the offset before which a read ends at its isolation level.
#[inline]
pub(crate) fn readable_end(item: &ReadItem, outcome: &ReadOutcome) -> u64 {
    match item.isolation {
        Isolation::Committed => outcome.end,
        Isolation::Uncommitted => outcome.end + outcome.unstable,
    }
}

/// Returns the isolation level at which the engine reads `item`.
#[inline]
pub(crate) fn engine_isolation(item: &ReadItem) -> storage::Isolation {
    match item.isolation {
        Isolation::Committed => storage::Isolation::CommittedWithMarkers,
        Isolation::Uncommitted => storage::Isolation::Uncommitted,
    }
}

/// Keeps the batches that fit into `max_len` bytes, without their records below `deleted_below`.
/// The first batch of a reply is kept whatever its size, so that the reader makes progress.
#[inline]
pub(crate) fn fit_batches(
    batches: &mut Vec<Bytes>,
    max_len: usize,
    starts_reply: bool,
    deleted_below: Option<u64>,
) {
    let mut bytes = 0;
    let mut count = 0;
    for batch in batches.iter_mut() {
        let is_first_of_reply = starts_reply && bytes == 0;
        if !is_first_of_reply && bytes + batch.len() > max_len {
            break;
        }
        if let Some(start) = deleted_below {
            *batch = trim_batch_start(batch.clone(), start);
        }
        bytes += batch.len();
        count += 1;
    }
    batches.truncate(count);
}

/// Removes the records below `start` from a batch. A reader that asked for a lower offset would
/// otherwise accept these deleted records.
fn trim_batch_start(batch: Bytes, start: u64) -> Bytes {
    if BatchHeader::decode(&batch).is_ok_and(|header| header.base >= start) {
        return batch;
    }
    let rest = batch::without(&batch, |offset| offset < start).ok().flatten();
    rest.unwrap_or(batch)
}
