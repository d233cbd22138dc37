//! Copies the live batches of the oldest WAL segments to data files.
//!
//! The batches are sorted by log and offset and grouped into ranges without a visible gap. A large
//! range gets a dedicated file, and the others share a pack.
//!
//! A batch is *live* while one of its records is visible or pinned. A gap is *hidden* if all its
//! offsets are trimmed or deleted. Once it is in a data file, a range is called an *extent*.

use std::collections::BTreeMap;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use storage::state::query::FetchError;
use storage::state::{Extent, FlushCandidate, Location, State};
use storage::{LogId, Offset};

use crate::files::data_file::{self, DataFileKind, DataFileWriter, Entry, ExtentMeta, WrittenFile};
use crate::files::{FileId, erase_list};
use crate::fs::vfs::Vfs;
use crate::maintenance::DEDICATED_FILES_MAX;
use crate::patch::PatchTarget;
use crate::read_state::{LogReader, ReadState};
use crate::wal::BatchLocation;

/// The number of batches that are looked up per lock acquisition while planning.
const LOOKUP_BATCHES: usize = 1_000;
/// The number of batches that are looked up per lock acquisition while writing.
const WRITE_BATCHES: usize = 100;
/// Maximum size of an extent in bytes. Its checkpoint row stores the size as a `u32`.
pub(super) const EXTENT_BYTES_MAX: u64 = 1 << 30;

/// Consecutive batches of one log that become one extent. A flush can have a million ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FlushRange {
    pub(crate) log: LogId,
    base: Offset,
    last: Offset,
    /// The bytes that the batches take in their segments.
    pub(crate) bytes: u64,
    /// Their size as an extent, in which placeholders count with their real batches.
    extent_bytes: u64,
    pub(crate) batches: u64,
}

impl FlushRange {
    pub(super) fn has_live_records(&self, state: &State<BatchLocation>) -> bool {
        state.live_in(self.log, self.base, self.last) > 0
    }

    /// Returns the parts of ranges without the damaged records. The parts keep the sizes of the whole.
    pub(super) fn split_around(ranges: &[Self], damaged: &Skipped) -> Vec<Self> {
        let mut by_log = BTreeMap::<LogId, Vec<_>>::new();
        for (log, offsets) in damaged {
            storage::ranges::add(by_log.entry(*log).or_default(), offsets.clone());
        }

        let mut parts = Vec::new();
        for range in ranges {
            let damaged = by_log.get(&range.log).map_or(&[][..], Vec::as_slice);
            let intact = storage::ranges::gaps(&(range.base..range.last + 1), damaged).into_iter();
            parts.extend(intact.map(|it| Self { base: it.start, last: it.end - 1, ..*range }));
        }
        parts
    }
}

/// The damaged records that a flush or merge has left out.
pub(crate) type Skipped = Vec<(LogId, Range<Offset>)>;

/// Removes the records that a flush or merge has left out from the index, and notes their loss.
pub(crate) fn discard(read_state: &ReadState, skipped: &Skipped) {
    for (log, offsets) in skipped {
        // The rows of a replica must equal those of the others, from which it gets the records instead.
        let is_replica = read_state.repairs().is_some();
        let mut state = read_state.state_mut();
        if !is_replica
            && !offsets.is_empty()
            && state.live_in(*log, offsets.start, offsets.end - 1) > 0
        {
            state.note_repair_loss(*log, offsets.clone());
        }
        state.discard(*log, offsets);
    }
}

/// Converts the directory entry of a data file to an extent for the index.
pub(crate) fn extent_of(file: FileId, meta: &ExtentMeta) -> Extent {
    Extent {
        base: meta.base,
        last: meta.last,
        file: file.0,
        section: meta.section,
        bytes: u32::try_from(meta.bytes.saturating_add(meta.staged_bytes)).unwrap_or(u32::MAX),
        compressed_bytes: u32::try_from(meta.compressed_bytes).unwrap_or(u32::MAX),
        max_timestamp_ms: meta.max_timestamp_ms,
        appended_ms: meta.appended_ms,
    }
}

/// Returns the ranges of live batches in some segments, without those that `adopted` files have.
pub(crate) fn ranges_in(
    read_state: &ReadState,
    segment_ids: RangeInclusive<u32>,
    adopted: &[WrittenFile],
) -> Vec<FlushRange> {
    let mut adopted: Vec<_> = adopted.iter().flat_map(|file| &file.extents).collect();
    adopted.sort_unstable_by_key(|meta| (meta.log, meta.base));
    let is_adopted = |log: LogId, offsets: Range<Offset>| {
        let next = adopted.partition_point(|meta| (meta.log, meta.last) < (log, offsets.start));
        adopted.get(next).is_some_and(|meta| meta.log == log && meta.base < offsets.end)
    };

    let segment_id = *segment_ids.end();
    let listed = read_state.state().batches_in_segments(segment_ids);
    let mut ranges: Vec<FlushRange> = Vec::new();
    for part in listed.chunks(LOOKUP_BATCHES) {
        let state = read_state.state();
        for (log, base) in part.iter().filter(|(log, base)| !is_adopted(*log, *base..base + 1)) {
            // The batch can have been deleted since it was listed.
            let Some(batch) = state.flush_candidate(*log, *base, segment_id) else { continue };
            let bytes = batch.location.stored_bytes();
            let extent_bytes = batch.location.bytes();

            if let Some(range) = ranges.last_mut() {
                let gap = range.last + 1..batch.base;
                let continues_range = range.log == *log
                    && range.extent_bytes + extent_bytes <= EXTENT_BYTES_MAX
                    && (gap.is_empty()
                        || (!is_adopted(*log, gap.clone()) && state.is_gap_hidden(*log, gap)));
                if continues_range {
                    range.bytes += bytes;
                    range.extent_bytes += extent_bytes;
                    range.batches += 1;
                    range.last = batch.last;
                    continue;
                }
            }
            ranges.push(FlushRange {
                log: *log,
                base: batch.base,
                last: batch.last,
                bytes,
                extent_bytes,
                batches: 1,
            });
        }
    }
    ranges
}

/// The properties of a new extent that determine its file.
#[derive(Debug)]
pub(super) struct ExtentSummary {
    pub(super) base: Offset,
    pub(super) bytes: u64,
}

/// Assigns extents, which are sorted by log and offset, to files. Up to [`DEDICATED_FILES_MAX`]
/// extents of at least `dedicated_min_bytes` get a dedicated file. The others share a pack.
pub(super) fn assign_files<T>(
    extents: Vec<T>,
    dedicated_min_bytes: u64,
    describe: impl Fn(&T) -> ExtentSummary,
) -> Vec<(DataFileKind, Vec<T>)> {
    let mut files = Vec::new();
    let mut pack = Vec::new();
    for extent in extents {
        let ExtentSummary { base, bytes } = describe(&extent);
        if bytes >= dedicated_min_bytes && files.len() < DEDICATED_FILES_MAX {
            files.push((DataFileKind::Dedicated { base }, vec![extent]));
        } else {
            pack.push(extent);
        }
    }

    if !pack.is_empty() {
        files.push((DataFileKind::Pack, pack));
    }
    files
}

/// Returns the files for some ranges. See [`assign_files`].
pub(crate) fn assign_ranges(
    ranges: Vec<FlushRange>,
    dedicated_min_bytes: u64,
) -> Vec<(DataFileKind, Vec<FlushRange>)> {
    let describe = |range: &FlushRange| ExtentSummary { base: range.base, bytes: range.bytes };
    assign_files(ranges, dedicated_min_bytes, describe)
}

/// Writes ranges from the segments up to `segment_id` to a new data file. `on_progress` receives
/// the size of each batch, and returns `true` if the file must be synced now. `skipped` receives the
/// damaged batches. Compression is deferred while `lacks_time` returns `true`.
pub(crate) fn write(
    vfs: &Arc<dyn Vfs>,
    read_state: &ReadState,
    id: FileId,
    kind: DataFileKind,
    ranges: &[FlushRange],
    segment_id: u32,
    skipped: &mut Skipped,
    lacks_time: &dyn Fn() -> bool,
    on_progress: &mut dyn FnMut(usize) -> bool,
) -> io::Result<WrittenFile> {
    let mut writer = create(vfs, id, kind)?;
    let result = ranges.iter().try_for_each(|range| {
        let reader = read_state.copy_reader(range.log, PatchTarget::Wal);
        let copied = batches(read_state, range, segment_id).try_for_each(|batch| {
            writer.defer_compression(lacks_time());
            copy_batch(&reader, &mut writer, range.log, &batch, on_progress)
        });
        skipped.extend(reader.into_skipped());
        copied.and_then(|()| writer.split_extent())
    });

    finish(vfs.as_ref(), id, kind, result.map(|()| writer))
}

/// Copies one batch from its segment to a data file.
#[inline]
fn copy_batch(
    reader: &LogReader<'_>,
    writer: &mut DataFileWriter,
    log: LogId,
    batch: &FlushCandidate<BatchLocation>,
    on_progress: &mut dyn FnMut(usize) -> bool,
) -> io::Result<()> {
    let mut push = |bytes: &Bytes| {
        writer.push(Entry {
            log,
            base: batch.base,
            last: batch.last,
            max_timestamp_ms: batch.max_timestamp_ms,
            appended_ms: batch.appended_ms,
            subjects: &batch.subjects,
            bytes,
        })?;
        let must_sync = on_progress(bytes.len());
        if must_sync { writer.sync() } else { Ok(()) }
    };

    match fetch(reader, batch)? {
        Some(bytes) => push(&bytes),
        // The batch is damaged. Write its replacement, if one was fetched from another replica.
        None => reader.patch_skipped(&mut |fetched| push(&fetched.bytes)),
    }
}

/// Returns the batches of a range that are still live.
pub(crate) fn batches(
    read_state: &ReadState,
    range: &FlushRange,
    segment_id: u32,
) -> impl Iterator<Item = FlushCandidate<BatchLocation>> {
    let log = range.log;
    let mut from = range.base;
    let end = range.last + 1;
    let parts = std::iter::from_fn(move || {
        let part = read_state.state().flush_candidates(log, from..end, segment_id, WRITE_BATCHES);
        from = part.last()?.last + 1;
        Some(part)
    });
    parts.flatten()
}

/// Creates a data file, and removes any partial files on failure.
pub(crate) fn create(
    vfs: &Arc<dyn Vfs>,
    id: FileId,
    kind: DataFileKind,
) -> io::Result<DataFileWriter> {
    DataFileWriter::create(vfs, id, kind).inspect_err(|_| remove(vfs.as_ref(), id, kind))
}

/// Finishes a data file, or removes it on failure.
pub(crate) fn finish(
    vfs: &dyn Vfs,
    id: FileId,
    kind: DataFileKind,
    writer: io::Result<DataFileWriter>,
) -> io::Result<WrittenFile> {
    let written = writer.and_then(|mut writer| {
        writer.split_extent()?;
        let awaits_compression = writer.has_deferred_compression();
        let is_fragmented = writer.is_fragmented();
        let extents = writer.finish()?;

        let lengths = data_file::names(id, kind).map(|name| vfs.open(&name)?.length());
        let lengths = lengths.collect::<io::Result<Vec<u64>>>()?;
        let bytes = lengths.iter().sum();
        // The batches of an adopted segment, which are the first file, were not written again.
        let written_bytes =
            if kind == DataFileKind::Adopted { lengths.iter().skip(1).sum() } else { bytes };
        Ok(WrittenFile {
            id,
            kind,
            bytes,
            written_bytes,
            awaits_compression,
            is_fragmented,
            extents,
        })
    });
    written.inspect_err(|_| remove(vfs, id, kind))
}

/// Removes a data file that the manifest does not reference.
pub(crate) fn remove(vfs: &dyn Vfs, id: FileId, kind: DataFileKind) {
    let erase_list = (kind == DataFileKind::Adopted).then(|| erase_list::name(id));
    for name in data_file::names(id, kind).chain(erase_list) {
        match vfs.remove(&name) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, name, "failed to remove data file"),
        }
    }
}

/// Reads a batch from its segment. Returns `None` if it is damaged or has been released.
fn fetch(
    reader: &LogReader<'_>,
    batch: &FlushCandidate<BatchLocation>,
) -> io::Result<Option<Bytes>> {
    match reader.fetch_at(&batch.location, batch.base..batch.last + 1) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(FetchError::Moved | FetchError::Lost) => Ok(None),
        Err(FetchError::Failed(error)) => Err(io::Error::other(error)),
    }
}
