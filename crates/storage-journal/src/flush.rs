//! Draining: what still lives in the oldest segments is copied to resting files.
//!
//! ```text
//!  batches of the segments, those that somebody needs, by log and offset
//!     -> stretches without a visible gap     a long one: a hot unit of its own
//!                                            the others: packs, one stretch of a log in each
//! ```

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use storage::memory::query::FetchError;
use storage::memory::state::{Extent, FlushCandidate};
use storage::{LogId, Offset};

use crate::manifest::{DataFileMeta, ManifestFileKind};
use crate::rest::FileId;
use crate::rest::data_file::{self, DataFileKind, DataFileWriter, Entry, ExtentMeta};
use crate::vfs::Vfs;
use crate::view::{BatchLocation, ReadState};

/// Batches that are looked up under one lock.
const LOOKUP_BATCHES: usize = 1_000;
/// The same of those that are about to be written.
const WRITE_BATCHES: usize = 100;
/// Bytes of batches in one run, at most: what its row can tell.
const EXTENT_BYTES_MAX: u64 = 1 << 30;

/// Batches of one log that make one run. There may be a million of these.
#[derive(Debug)]
pub(crate) struct FlushRange {
    log: LogId,
    base: Offset,
    last: Offset,
    bytes: u64,
}

/// A written unit.
#[derive(Debug)]
pub(crate) struct WrittenFile {
    pub(crate) id: FileId,
    pub(crate) kind: DataFileKind,
    pub(crate) bytes: u64,
    pub(crate) extents: Vec<ExtentMeta>,
}

impl WrittenFile {
    /// What the manifest says of it.
    pub(crate) fn manifest_entry(&self) -> DataFileMeta {
        let kind = match self.kind {
            DataFileKind::Pack => ManifestFileKind::Pack,
            DataFileKind::Dedicated { base } => ManifestFileKind::Dedicated { base },
        };
        DataFileMeta { kind, bytes: self.bytes }
    }
}

/// The kind of a unit that the manifest names.
pub(crate) fn kind_of(data_file: &DataFileMeta) -> DataFileKind {
    match data_file.kind {
        ManifestFileKind::Pack => DataFileKind::Pack,
        ManifestFileKind::Dedicated { base } => DataFileKind::Dedicated { base },
    }
}

/// The run that a holding of a unit is.
pub(crate) fn extent_of(file: FileId, meta: &ExtentMeta) -> Extent {
    Extent {
        base: meta.base,
        last: meta.last,
        file: file.0,
        section: meta.section,
        bytes: u32::try_from(meta.bytes).unwrap_or(u32::MAX),
        max_timestamp_ms: meta.max_timestamp_ms,
        appended_ms: meta.appended_ms,
    }
}

/// What of the segments up to `home` is to rest.
pub(crate) fn flush_ranges(read_state: &ReadState, segment_id: u32) -> Vec<FlushRange> {
    let listed = read_state.state().batches_in_segments(segment_id);
    let mut ranges: Vec<FlushRange> = Vec::new();
    for part in listed.chunks(LOOKUP_BATCHES) {
        let state = read_state.state();
        for (log, base) in part {
            let Some(batch) = state.flush_candidate(*log, *base, segment_id) else { continue };
            let bytes = storage::memory::state::Location::bytes(&batch.location);
            let follows = ranges.last().is_some_and(|range| {
                let gap = range.last + 1..batch.base;
                range.log == *log
                    && range.bytes + bytes <= EXTENT_BYTES_MAX
                    && (gap.is_empty() || state.is_gap_hidden(*log, gap))
            });
            match ranges.last_mut().filter(|_| follows) {
                Some(range) => {
                    range.bytes += bytes;
                    range.last = batch.last;
                }
                None => {
                    let (log, base, last) = (*log, batch.base, batch.last);
                    ranges.push(FlushRange { log, base, last, bytes });
                }
            }
        }
    }
    ranges
}

/// Divides runs into units: those of `hot_bytes` and more alone, at most `hot_max`, the others into
/// packs in which each log has one.
pub(crate) fn assign_files<T>(
    extents: Vec<T>,
    (dedicated_min_bytes, dedicated_max): (u64, usize),
    of: impl Fn(&T) -> (LogId, Offset, u64),
) -> Vec<(DataFileKind, Vec<T>)> {
    let mut dedicated = Vec::new();
    let mut packs: Vec<Vec<T>> = Vec::new();
    let mut seen: BTreeMap<LogId, usize> = BTreeMap::new();
    for extent in extents {
        let (log, base, bytes) = of(&extent);
        if bytes >= dedicated_min_bytes && dedicated.len() < dedicated_max {
            dedicated.push((DataFileKind::Dedicated { base }, vec![extent]));
            continue;
        }
        let number = seen.entry(log).or_default();
        match packs.get_mut(*number) {
            Some(pack) => pack.push(extent),
            None => packs.push(vec![extent]),
        }
        *number += 1;
    }
    dedicated.extend(packs.into_iter().map(|pack| (DataFileKind::Pack, pack)));
    dedicated
}

/// What a stretch is, for [`divide`].
pub(crate) fn measure(range: &FlushRange) -> (LogId, Offset, u64) {
    (range.log, range.base, range.bytes)
}

/// Writes stretches of the segments up to `home` into a unit; `pace` is told of the bytes as they
/// are written.
pub(crate) fn write(
    (vfs, read_state): (&Arc<dyn Vfs>, &ReadState),
    (id, kind): (FileId, DataFileKind),
    (ranges, segment_id): (&[FlushRange], u32),
    on_progress: &mut dyn FnMut(usize),
) -> io::Result<WrittenFile> {
    let mut writer = create(vfs, (id, kind))?;
    let result = ranges.iter().try_for_each(|range| {
        batches(read_state, range, segment_id).try_for_each(|batch| {
            let Some(bytes) = fetch(read_state, &batch)? else { return Ok(()) };
            on_progress(bytes.len());
            writer.push(Entry {
                log: range.log,
                base: batch.base,
                last: batch.last,
                max_timestamp_ms: batch.max_timestamp_ms,
                appended_ms: batch.appended_ms,
                subjects: &batch.subjects,
                bytes: &bytes,
            })
        })
    });
    finish(vfs.as_ref(), (id, kind), result.map(|()| writer))
}

/// The batches of a stretch that somebody still needs.
fn batches(
    read_state: &ReadState,
    range: &FlushRange,
    segment_id: u32,
) -> impl Iterator<Item = FlushCandidate<BatchLocation>> {
    let (log, mut from, end) = (range.log, range.base, range.last + 1);
    let parts = std::iter::from_fn(move || {
        let part = read_state.state().flush_candidates(log, from..end, segment_id, WRITE_BATCHES);
        from = part.last()?.last + 1;
        Some(part)
    });
    parts.flatten()
}

/// Begins a unit, or leaves nothing of it.
pub(crate) fn create(
    vfs: &Arc<dyn Vfs>,
    (id, kind): (FileId, DataFileKind),
) -> io::Result<DataFileWriter> {
    DataFileWriter::create(vfs, id, kind).inspect_err(|_| remove(vfs.as_ref(), id, kind))
}

/// Finishes a unit, or removes what there is of it.
pub(crate) fn finish(
    vfs: &dyn Vfs,
    (id, kind): (FileId, DataFileKind),
    writer: io::Result<DataFileWriter>,
) -> io::Result<WrittenFile> {
    let written = writer.and_then(|writer| writer.finish());
    match written {
        Ok(extents) => {
            let lengths = data_file::names(id, kind).map(|name| vfs.open(&name)?.length());
            let bytes = lengths.sum::<io::Result<u64>>()?;
            Ok(WrittenFile { id, kind, bytes, extents })
        }
        Err(error) => {
            remove(vfs, id, kind);
            Err(error)
        }
    }
}

/// Removes the files of a unit that does not count, or not any more.
pub(crate) fn remove(vfs: &dyn Vfs, id: FileId, kind: DataFileKind) {
    for name in data_file::names(id, kind) {
        match vfs.remove(&name) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, name, "a resting file could not be removed"),
        }
    }
}

/// The bytes of a batch in a segment; `None` when it has gone in the meantime.
fn fetch(
    read_state: &ReadState,
    batch: &FlushCandidate<BatchLocation>,
) -> io::Result<Option<Bytes>> {
    match read_state.fetch_at(&batch.location) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(FetchError::Moved) => Ok(None),
        Err(FetchError::Failed(error)) => Err(io::Error::other(error)),
    }
}
