//! Copies the *tails* of logs, which are their records that no object has, for a catalog (ADR 113).
//!
//! A checkpoint has the deletion of a key's old value, so its catalog needs the new value. It cannot
//! wait for the upload, which leaves that value out if the key has changed again.
//!
//! Maintenance runs all steps around one checkpoint, so no file is removed between them.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use storage::state::query::FetchError;
use storage::state::{Extent, FlushCandidate, State};
use storage::{LogId, Offset};

use crate::files::FileId;
use crate::files::data_file::{DataFileKind, DataFileWriter, Entry, FlushedBatch};
use crate::files::memory_file::MemoryFile;
use crate::read_state::{ReadState, object_extents};
use crate::wal::BatchLocation;

/// The start of a part of a catalog with records. No row has an empty key.
pub(crate) const TAIL_PREFIX: &[u8] = &[0; 4];
/// The id of the pack. It belongs to the first boot, which is the recovery.
pub(crate) const FILE: FileId = FileId((1 << 32) | 0xffff_ffff);
/// Maximum size of the records in a catalog.
const TOTAL_BYTES_MAX: u64 = 16 << 20;
/// Maximum size of the records in a catalog for a log that has only deleted its oldest records.
const TRIMMED_BYTES_MAX: u64 = 64 << 10;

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

/// Returns the logs in which new records can have replaced others, with the starts of their tails.
/// Logs with keys have priority, and then short tails.
pub(crate) fn select(read_state: &ReadState) -> Vec<(LogId, Offset)> {
    let measure = |log| {
        let state = read_state.state();
        let row = state.row(log).filter(|row| !row.dropped)?;
        let has_keys = state.retention(log).is_some_and(|it| it.max_per_subject.is_some())
            || row.first + state.visible_in(log, row.first..row.next) < row.next;
        let extents = (has_keys || row.first > 0).then(|| state.extents(log))?;
        let evicted = extents.iter().rfind(|extent| extent.is_evicted());
        let from = uploaded_end(&state, log, evicted.map_or(0, |extent| extent.last + 1));
        let uploaded = extents.iter().map(|extent| {
            let count = extent.last + 1 - extent.base;
            from.saturating_sub(extent.base).min(count).saturating_mul(extent.bytes.into()) / count
        });
        let bytes = state.log_bytes(log).saturating_sub(uploaded.sum());
        (has_keys || bytes <= TRIMMED_BYTES_MAX).then_some((!has_keys, bytes, log, from))
    };
    let logs = read_state.state().logs();
    let mut measured: Vec<_> = logs.into_iter().filter_map(measure).collect();
    measured.sort_unstable();
    let (mut selected, mut left) = (Vec::new(), TOTAL_BYTES_MAX);
    for (_, bytes, log, from) in measured {
        if bytes <= left {
            left -= bytes;
            selected.push((log, from));
        }
    }
    selected.sort_unstable();
    selected
}

/// Locates the selected tails. The caller takes the rows of the checkpoint under the same lock.
pub(crate) fn locate(state: &State<BatchLocation>, selected: &[(LogId, Offset)]) -> Vec<Tail> {
    let locate = |&(log, from): &(LogId, Offset)| {
        let from = uploaded_end(state, log, from);
        let next = |extent: &Extent| state.extent_from(log, extent.last + 1);
        let extents = std::iter::successors(state.extent_from(log, from), next).collect();
        let unflushed = state.flush_candidates(log, from..Offset::MAX, u32::MAX, usize::MAX);
        Tail { log, from, extents, unflushed }
    };
    let has_records = |tail: &Tail| !tail.extents.is_empty() || !tail.unflushed.is_empty();
    selected.iter().map(locate).filter(has_records).collect()
}

/// Copies the tails, including the records that were deleted after the checkpoint. A tail that is
/// unreadable is left out, so a recovery reports it.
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
    fn read(&self, read_state: &ReadState) -> Result<Vec<FlushedBatch>, FetchError> {
        let (reader, mut all) = (read_state.strict_reader(), Vec::new());
        for extent in &self.extents {
            let mut from = self.from.max(extent.base);
            while from <= extent.last {
                let batches = reader.extents().read_batches(extent, from, extent.bytes as usize)?;
                from = batches.last().map_or(extent.last, |batch| batch.last) + 1;
                all.extend(batches);
            }
        }
        for batch in &self.unflushed {
            all.push(FlushedBatch {
                base: batch.base,
                last: batch.last,
                max_timestamp_ms: batch.max_timestamp_ms,
                appended_ms: batch.appended_ms,
                bytes: reader.fetch_at(&batch.location, batch.base..batch.last + 1)?,
                subjects: batch.subjects.clone(),
            });
        }
        all.sort_by_key(|batch| batch.base);
        Ok(all)
    }
}
