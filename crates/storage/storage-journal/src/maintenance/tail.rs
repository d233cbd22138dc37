//! Copies the *tails* of logs, which are their records that no object has, for a recovery image
//! (ADR 113).
//!
//! A checkpoint has the deletion of a key's old value, so its recovery image needs the new value.
//! It cannot wait for the upload, which leaves that value out if the key has changed again.
//! Likewise, it has the positions of copiers, which would never write the records before them
//! again.
//!
//! Maintenance runs all steps around one checkpoint, so no file is removed between them.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use storage::state::query::FetchError;
use storage::state::{Extent, FlushCandidate, Location, State};
use storage::{LogId, Offset, WriteMode};

use crate::files::FileId;
use crate::files::data_file::{DataFileKind, DataFileWriter, Entry, FlushedBatch};
use crate::files::memory_file::MemoryFile;
use crate::read_state::{ReadState, object_extents, tier_bounds};
use crate::wal::BatchLocation;

/// The start of a part of a recovery image with records. No row has an empty key.
pub(crate) const TAIL_PREFIX: &[u8] = &[0; 4];
/// The id of the pack. It belongs to the first boot, which is the recovery.
pub(crate) const FILE: FileId = FileId((1 << 32) | 0xffff_ffff);
/// Maximum size of the records in a recovery image.
const TOTAL_BYTES_MAX: u64 = 16 << 20;
/// If a log has only deleted its oldest records and is this many times larger than its tail, it is
/// assumed that retention has deleted them, so the recovery image does not wait for the upload.
const RETAINED_TAILS_MIN: u64 = 100;

/// The reason why a recovery image needs a tail, the most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// New records replace others with the same key.
    Keys,
    /// A writer commits its position together with the records.
    Checkpoints,
    /// The oldest records are deleted, possibly because new ones have replaced them.
    Trimmed,
    /// The retention policy of the log asks for it.
    Requested,
}

/// The tails for one recovery image.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    /// The logs with the starts of their tails, sorted.
    logs: Vec<(LogId, Offset)>,
    /// `true` if a tail does not fit, so that the recovery image should wait for its upload.
    pub(crate) is_incomplete: bool,
}

/// The locations of one tail at the time of a checkpoint.
#[derive(Debug)]
pub(crate) struct Tail {
    log: LogId,
    from: Offset,
    extents: Vec<Extent>,
    unflushed: Vec<FlushCandidate<BatchLocation>>,
}

fn uploaded_end(state: &State<BatchLocation>, log: LogId, from: Offset) -> Offset {
    object_extents(state, log, from).flatten().last().map_or(from, |found| found.extent.last + 1)
}

fn need_of(state: &State<BatchLocation>, log: LogId) -> Option<Need> {
    let row = state.row(log).filter(|row| !row.dropped && row.mode != WriteMode::Memory)?;
    // A log has keys if it limits the records per subject, or has deletions within its bounds.
    if state.retention(log).is_some_and(|policy| policy.max_per_subject.is_some())
        || row.first + state.visible_in(log, row.first..row.next) < row.next
    {
        return Some(Need::Keys);
    }

    let (table, prefix) = storage::bookmarks_of_log(log);
    if state.scan(table, &prefix, 1).iter().any(|(key, _)| key.starts_with(&prefix)) {
        return Some(Need::Checkpoints);
    }
    if row.first > 0 {
        return Some(Need::Trimmed);
    }
    let policy = state.retention(log)?;
    (policy.is_in_recovery_image || policy.bucket_stream.is_some()).then_some(Need::Requested)
}

/// A tail that a recovery image needs.
struct Candidate {
    need: Need,
    /// The estimated size.
    bytes: u64,
    log: LogId,
    from: Offset,
    /// `true` if the recovery image should wait for the upload of the tail in case it does not fit.
    is_awaited: bool,
}

/// Measures the tail of a log, or returns `None` if a recovery image does not need it.
fn measure(state: &State<BatchLocation>, log: LogId) -> Option<Candidate> {
    let need = need_of(state, log)?;
    let end = state.row(log)?.next;
    let extents = state.extents(log);
    let from = tier_bounds(state, log).uploaded_end;

    // The estimate assumes that the records of an extent have the same size.
    let uploaded_bytes = extents.iter().map(|extent| {
        let count = extent.last + 1 - extent.base;
        let uploaded = from.saturating_sub(extent.base).min(count);
        uploaded.saturating_mul(extent.bytes.into()) / count
    });
    let log_bytes = state.log_bytes(log);
    let bytes = match state.bucket_stream(log) {
        Some(_) => stored_bytes_from(state, log, from),
        None => log_bytes.saturating_sub(uploaded_bytes.sum()),
    };

    let is_retention = need == Need::Trimmed && bytes <= log_bytes / RETAINED_TAILS_MIN;
    let is_awaited = !is_retention && from < end && state.live_in(log, from, end - 1) > 0;
    Some(Candidate { need, bytes, log, from, is_awaited })
}

/// Estimates the disk space of the batches of a log from an offset on. For a bucket stream, that is
/// far less than their size.
fn stored_bytes_from(state: &State<BatchLocation>, log: LogId, from: Offset) -> u64 {
    let tail = from..Offset::MAX;
    let extents = state.extents(log).into_iter().filter_map(|extent| extent.part(&tail));
    let flushed: u64 = extents.map(|part| u64::from(part.compressed_bytes)).sum();
    let unflushed = state.flush_candidates(log, tail, u32::MAX, usize::MAX);
    flushed + unflushed.iter().map(|batch| batch.location.stored_bytes()).sum::<u64>()
}

/// Selects the tails that fit, in the order of their need and then of their size.
pub(crate) fn select(read_state: &ReadState) -> Selection {
    let logs = read_state.state().logs();
    let mut candidates: Vec<_> =
        logs.into_iter().filter_map(|log| measure(&read_state.state(), log)).collect();
    candidates.sort_unstable_by_key(|tail| (tail.need, tail.bytes, tail.log));

    let mut selection = Selection::default();
    let mut free_bytes = TOTAL_BYTES_MAX;
    for tail in candidates {
        if tail.bytes <= free_bytes {
            free_bytes -= tail.bytes;
            selection.logs.push((tail.log, tail.from));
        } else if tail.is_awaited {
            selection.is_incomplete = true;
        }
    }
    selection.logs.sort_unstable();
    selection
}

/// Locates the selected tails. The caller takes the rows of the checkpoint under the same lock.
pub(crate) fn locate(state: &State<BatchLocation>, selection: &Selection) -> Vec<Tail> {
    let locate = |&(log, from): &(LogId, Offset)| {
        let from = uploaded_end(state, log, from);
        let next = |extent: &Extent| state.extent_from(log, extent.last + 1);
        let extents = std::iter::successors(state.extent_from(log, from), next).collect();
        let unflushed = state.flush_candidates(log, from..Offset::MAX, u32::MAX, usize::MAX);
        Tail { log, from, extents, unflushed }
    };
    let has_records = |tail: &Tail| !tail.extents.is_empty() || !tail.unflushed.is_empty();
    selection.logs.iter().map(locate).filter(has_records).collect()
}

/// Copies the tails, including the records that were deleted after the checkpoint. A tail that is
/// unreadable is left out, so a recovery reports it. Returns the bytes of one data file, which are
/// empty if no tail has a batch.
pub(crate) fn pack(read_state: &ReadState, tails: &[Tail]) -> io::Result<Bytes> {
    let file = Arc::<MemoryFile>::default();
    let mut writer = DataFileWriter::on_files(FILE, DataFileKind::Pack, file.clone(), None);
    for tail in tails {
        let batches = tail.read(read_state).unwrap_or_else(|error| {
            tracing::warn!(?error, log = ?tail.log, "failed to read new records for the catalog");
            Vec::new()
        });
        for batch in &batches {
            writer.push(Entry {
                log: tail.log,
                base: batch.base,
                last: batch.last,
                max_timestamp_ms: batch.max_timestamp_ms,
                appended_ms: batch.appended_ms,
                subjects: &batch.subjects,
                bytes: &batch.bytes,
            })?;
        }
    }

    if writer.finish()?.is_empty() {
        return Ok(Bytes::new());
    }
    Ok(std::mem::take(&mut *file.content()).into())
}

impl Tail {
    /// Reads the batches from the data files and the WAL, in offset order.
    fn read(&self, read_state: &ReadState) -> Result<Vec<FlushedBatch>, FetchError> {
        let reader = read_state.strict_reader();
        let mut batches = Vec::new();
        for extent in &self.extents {
            let mut from = self.from.max(extent.base);
            while from <= extent.last {
                let portion = reader.extents().read_batches(extent, from, extent.bytes as usize)?;
                from = portion.last().map_or(extent.last, |batch| batch.last) + 1;
                batches.extend(portion);
            }
        }

        for batch in &self.unflushed {
            batches.push(FlushedBatch {
                base: batch.base,
                last: batch.last,
                max_timestamp_ms: batch.max_timestamp_ms,
                appended_ms: batch.appended_ms,
                bytes: reader.fetch_at(&batch.location, batch.base..batch.last + 1)?,
                subjects: batch.subjects.clone(),
                block: None,
            });
        }

        batches.sort_by_key(|batch| batch.base);
        Ok(batches)
    }
}
