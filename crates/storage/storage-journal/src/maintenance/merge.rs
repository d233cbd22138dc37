//! Merges data files: one with dead records, or several that are small or fragmented.
//!
//! A merge copies only live data. It skips batches without a live record, and rewrites the other
//! batches without their dead records, keeping the offsets. A merge never changes visibility. Only
//! trims and deletes do that, and a deleted offset stays in the log's deleted set for as long as it
//! is within the log's bounds.
//!
//! A record is *live* while it is visible or pinned, and *dead* afterward. A *pack* is a data file
//! for any number of logs, and an *extent* is a range of one log in a data file.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashSet;
use storage::batch::BatchHeader;
use storage::state::query::FetchError;
use storage::state::{Extent, State, removed_subject};
use storage::{LogId, Offset, Subjects, batch};

use crate::files::FileId;
use crate::files::data_file::{
    DataFileKind, DataFileWriter, Entry, ExtentMeta, FlushedBatch, WrittenFile,
};
use crate::fs::vfs::Vfs;
use crate::maintenance::flush::{self, EXTENT_BYTES_MAX, ExtentSummary};
use crate::manifest::DataFileMeta;
use crate::patch::PatchTarget;
use crate::read_state::{LogReader, ReadState};
use crate::wal::BatchLocation;

/// The number of bytes per read.
const READ_BYTES: usize = 1 << 20;
/// The number of similarly sized files that are merged into one.
const TIER: usize = 8;
/// The number of parts into which an erasure splits a large extent, or the logs of a file.
const ERASED_PARTS: u64 = 4;
/// Files are in the same tier if their sizes differ by at most this factor. It is below [`TIER`], so
/// that the result of a merge is in a higher tier.
const RATIO: u64 = 4;
/// Files of this size or more are never merged with others.
const MERGED_BYTES_MAX: u64 = 2 << 30;

/// The id, kind and size of an existing data file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileInfo {
    pub(crate) id: FileId,
    pub(crate) kind: DataFileKind,
    pub(crate) bytes: u64,
    /// Merges by size compare this size, which determines their work and the size of their extents.
    pub(crate) uncompressed_bytes: u64,
    pub(crate) awaits_compression: bool,
    pub(crate) is_fragmented: bool,
}

impl FileInfo {
    pub(crate) fn new(id: FileId, meta: &DataFileMeta) -> Self {
        let DataFileMeta { kind, bytes, saved_bytes, awaits_compression, is_fragmented } = *meta;
        let uncompressed_bytes = bytes.saturating_add(saved_bytes);
        Self { id, kind, bytes, uncompressed_bytes, awaits_compression, is_fragmented }
    }
}

/// Returns files of similar size that should be merged, if there are enough.
pub(crate) fn similar_files(mut files: Vec<FileInfo>) -> Option<Vec<FileInfo>> {
    files.retain(|file| file.uncompressed_bytes < MERGED_BYTES_MAX);
    files.sort_unstable_by_key(|file| file.uncompressed_bytes);
    let is_similar = |small: &FileInfo, large: &FileInfo| {
        large.uncompressed_bytes / RATIO <= small.uncompressed_bytes
    };
    let first = files.windows(TIER).position(|window| is_similar(&window[0], &window[TIER - 1]))?;

    // Take the oldest of the tier, because only the extents of consecutive files can be joined.
    let smallest = files[first];
    let mut tier = files.split_off(first);
    tier.retain(|file| is_similar(&smallest, file));
    tier.sort_unstable_by_key(|file| file.id);
    tier.truncate(TIER);
    Some(tier)
}

/// Reads the directory of a data file, and quarantines the file if the directory is damaged.
pub(crate) fn directory(read_state: &ReadState, id: FileId) -> Result<Vec<ExtentMeta>, FetchError> {
    read_state.data_files.directory(id, &read_state.strict_reader())
}

/// Returns the number of live records in a data file and an upper bound on all its records.
pub(crate) fn needed_records(
    read_state: &ReadState,
    data_file: &FileInfo,
) -> Result<(u64, u64), FetchError> {
    let directory = directory(read_state, data_file.id)?;
    let mut needed = 0;
    let mut total = 0;
    for meta in directory {
        total += meta.records;
        let state = read_state.state();
        if state.extent_in(meta.log, data_file.id.0, meta.base).is_some() {
            let records = state.needed_in(meta.log, meta.base, meta.last);
            needed += records.min(meta.records);
        }
    }
    Ok((needed, total))
}

/// Returns the percentage of a data file's bytes that are in extents which have not left it, as
/// evicted and deleted ones have.
pub(crate) fn used_percent(read_state: &ReadState, data_file: &FileInfo) -> u64 {
    // The caller has just read the directory, and reports a failure of that.
    let Ok(directory) = directory(read_state, data_file.id) else { return 100 };
    let is_used = |meta: &&ExtentMeta| {
        read_state.state().extent_in(meta.log, data_file.id.0, meta.base).is_some()
    };
    // The index can be larger than the compressed blocks, so it must not count as used.
    let size = |meta: &ExtentMeta| meta.compressed_bytes + u64::from(meta.section.1);
    let used_bytes: u64 = directory.iter().filter(is_used).map(size).sum();
    (used_bytes * 100).checked_div(directory.iter().map(size).sum()).unwrap_or(100)
}

/// Adjacent extents of one log that become one extent.
#[derive(Debug)]
pub(crate) struct MergeSource {
    pub(crate) log: LogId,
    /// In offset order, with no visible records between them.
    pub(crate) extents: Vec<Extent>,
    /// The source has only the batches that begin in this range.
    bases: Range<Offset>,
    bytes: u64,
}

impl MergeSource {
    /// Returns `true` if one extent can hold this source and a later extent of the same log.
    fn can_join(&self, state: &State<BatchLocation>, extent: &Extent) -> bool {
        if self.bytes + u64::from(extent.bytes) >= EXTENT_BYTES_MAX {
            return false;
        }
        let last = self.extents.last().map_or(0, |extent| extent.last);
        let gap = last + 1..extent.base;
        if gap.is_empty() {
            return true;
        }

        // The new extent must not overlap one in a file that is not merged.
        state.is_gap_hidden(self.log, gap.clone())
            && !state.extents(self.log).iter().any(|other| gap.contains(&other.base))
    }
}

/// The damaged records that a merge has found.
#[derive(Debug)]
pub(crate) struct Damaged {
    /// The name under which a replica requests them.
    pub(crate) target: PatchTarget,
    pub(crate) lost: flush::Skipped,
    /// The records that objects hold, sorted and joined. They are evicted instead of deleted.
    pub(crate) uploaded: flush::Skipped,
}

impl Damaged {
    pub(crate) fn new(target: PatchTarget) -> Self {
        Self { target, lost: Vec::new(), uploaded: Vec::new() }
    }

    fn add(&mut self, log: LogId, reader: LogReader<'_>) {
        self.uploaded.extend(reader.take_uploaded().into_iter().map(|offsets| (log, offsets)));
        self.uploaded.sort_unstable_by_key(|(log, offsets)| (*log, offsets.start));
        self.uploaded.dedup_by(|(log, next), (previous_log, previous)| {
            let joins = log == previous_log && next.start <= previous.end;
            if joins {
                previous.end = previous.end.max(next.end);
            }
            joins
        });
        self.lost.extend(reader.into_skipped());
    }

    fn uploaded_of(&self, log: LogId) -> impl Iterator<Item = &Range<Offset>> {
        let first = self.uploaded.partition_point(|(other, _)| *other < log);
        self.uploaded[first..]
            .iter()
            .take_while(move |(other, _)| *other == log)
            .map(|(_, offsets)| offsets)
    }

    /// Returns the evicted extents that replace the damaged parts of an extent.
    pub(crate) fn evicted(&self, log: LogId, extent: Extent) -> impl Iterator<Item = Extent> {
        let evicted = extent.evicted();
        self.uploaded_of(log).filter_map(move |offsets| evicted.part(offsets))
    }

    /// Splits a source, so that no new extent overlaps an evicted one.
    fn split(&self, mut source: MergeSource) -> Vec<MergeSource> {
        let log = source.log;
        let mut parts = Vec::new();
        for evicted in source.extents.iter().flat_map(|extent| self.evicted(log, *extent)) {
            let bases = source.bases.start..source.bases.end.min(evicted.base);
            parts.push(MergeSource { extents: source.extents.clone(), bases, ..source });
            source.bases.start = source.bases.start.max(evicted.last + 1);
        }
        parts.push(source);
        parts.retain(|part| !part.bases.is_empty());
        parts
    }
}

/// Returns the base offset and the size of a source, for [`flush::assign_files`].
fn measure(source: &MergeSource) -> ExtentSummary {
    let base = source.extents.first().map_or(0, |extent| extent.base);
    ExtentSummary { base: base.max(source.bases.start), bytes: source.bytes }
}

/// The sizes from which a merge divides its records among files.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileSizes {
    /// An extent of this size gets a dedicated file.
    pub(crate) dedicated_min_bytes: u64,
    /// An erasure divides logs into packs of at least this size, which no merge joins again.
    pub(crate) pack_min_bytes: u64,
}

/// Assigns sources to files. The logs in `erased` are likely to have further deletions, so they are
/// separated from the others and their large extents are split. The others can each expire at
/// another time, so an erasure divides them too. The next erasure then copies less.
pub(crate) fn assign_files(
    sources: Vec<MergeSource>,
    erased: &HashSet<LogId>,
    damaged: &Damaged,
    sizes: FileSizes,
) -> Vec<(DataFileKind, Vec<MergeSource>)> {
    let FileSizes { dedicated_min_bytes, pack_min_bytes } = sizes;
    let (of_erased, others): (Vec<_>, _) =
        sources.into_iter().partition(|source| erased.contains(&source.log));
    let of_erased: Vec<_> =
        of_erased.into_iter().flat_map(|source| split(source, dedicated_min_bytes)).collect();
    let others = if erased.is_empty() { vec![others] } else { divide(others, pack_min_bytes) };

    let mut files = Vec::new();
    for sources in [of_erased].into_iter().chain(others) {
        let parts = sources.into_iter().flat_map(|source| damaged.split(source)).collect();
        files.extend(flush::assign_files(parts, dedicated_min_bytes, measure));
    }
    files
}

/// Returns the number of files that a merge without erased logs writes.
pub(crate) fn file_count(sources: Vec<MergeSource>, dedicated_min_bytes: u64) -> usize {
    flush::assign_files(sources, dedicated_min_bytes, measure).len()
}

/// Divides sources into groups of consecutive logs, unless those would have less than `min_bytes`.
/// The partitions of a topic have consecutive ids, and so they mostly stay together.
fn divide(sources: Vec<MergeSource>, min_bytes: u64) -> Vec<Vec<MergeSource>> {
    let mut remaining_bytes: u64 = sources.iter().map(|source| source.bytes).sum();
    let target_bytes = min_bytes.max(remaining_bytes / ERASED_PARTS);

    let mut groups = Vec::new();
    let mut group = Vec::new();
    let mut group_bytes = 0;
    for source in sources {
        group_bytes += source.bytes;
        remaining_bytes -= source.bytes;
        group.push(source);
        if group_bytes >= target_bytes && remaining_bytes >= min_bytes {
            groups.push(std::mem::take(&mut group));
            group_bytes = 0;
        }
    }
    groups.push(group);
    groups
}

/// Splits a source by offset, unless the parts would have less than `min_bytes`.
fn split(source: MergeSource, min_bytes: u64) -> Vec<MergeSource> {
    let log = source.log;
    let bytes = source.bytes / ERASED_PARTS;
    match source.extents[..] {
        [extent] if bytes >= min_bytes => {
            let start =
                |part| extent.base + part * ((extent.last - extent.base) / ERASED_PARTS + 1);
            let parts = (0..ERASED_PARTS).map(|part| start(part)..start(part + 1));
            parts.map(|bases| MergeSource { log, extents: vec![extent], bases, bytes }).collect()
        }
        _ => vec![source],
    }
}

/// Returns the extents of these files that are still in the index, sorted by log and offset.
fn indexed_extents(read_state: &ReadState, data_files: &[FileInfo]) -> Vec<(LogId, Extent)> {
    let mut extents: Vec<(LogId, Extent)> = Vec::new();
    for data_file in data_files {
        let Ok(directory) = directory(read_state, data_file.id) else {
            // Without a readable directory, the index must be searched for the file.
            extents.extend(read_state.state().extents_in(data_file.id.0));
            continue;
        };
        let state = read_state.state();
        for meta in &directory {
            if let Some(extent) = state.extent_in(meta.log, data_file.id.0, meta.base) {
                extents.push((meta.log, extent));
            }
        }
    }

    extents.sort_unstable_by_key(|(log, extent)| (*log, extent.base));
    extents
}

/// Returns the extents of these files that are still in the index, joining adjacent ones.
pub(crate) fn sources(read_state: &ReadState, data_files: &[FileInfo]) -> Vec<MergeSource> {
    let mut sources: Vec<MergeSource> = Vec::new();
    for (log, extent) in indexed_extents(read_state, data_files) {
        let state = read_state.state();
        let bytes = u64::from(extent.bytes);
        if let Some(source) = sources.last_mut()
            && source.log == log
            && source.can_join(&state, &extent)
        {
            source.bytes += bytes;
            source.extents.push(extent);
        } else {
            sources.push(MergeSource { log, extents: vec![extent], bases: 0..Offset::MAX, bytes });
        }
    }
    sources
}

/// Writes the live records of `sources` to a new data file. Returns `None` if there are none. The
/// unreadable records that it skips are added to `damaged`. Compression is deferred while
/// `lacks_time` returns `true`.
pub(crate) fn write(
    vfs: &Arc<dyn Vfs>,
    read_state: &ReadState,
    id: FileId,
    kind: DataFileKind,
    sources: &[MergeSource],
    damaged: &mut Damaged,
    lacks_time: &dyn Fn() -> bool,
    on_progress: &mut dyn FnMut(usize),
) -> io::Result<Option<WrittenFile>> {
    let mut writer = flush::create(vfs, id, kind)?;
    let mut has_live_batches = false;
    let result = sources.iter().try_for_each(|source| {
        let reader = read_state.copy_reader(source.log, damaged.target);
        let mut push = |batch: &FlushedBatch, bytes: &Bytes| {
            on_progress(bytes.len());
            has_live_batches = true;
            writer.defer_compression(lacks_time());
            push_live_part(&mut writer, read_state, source.log, batch, bytes)
        };

        let copied = source
            .extents
            .iter()
            .try_for_each(|extent| copy(read_state, &reader, source, extent, &mut push));
        damaged.add(source.log, reader);
        copied.and_then(|()| writer.split_extent())
    });

    if result.is_ok() && !has_live_batches {
        drop(writer);
        flush::remove(vfs.as_ref(), id, kind);
        return Ok(None);
    }
    flush::finish(vfs.as_ref(), id, kind, result.map(|()| writer)).map(Some)
}

/// Adds a batch to a new file or object. `bytes` is its [`live_part`].
pub(crate) fn push_live_part(
    writer: &mut DataFileWriter,
    read_state: &ReadState,
    log: LogId,
    batch: &FlushedBatch,
    bytes: &[u8],
) -> io::Result<()> {
    // The rest of a block with dead records is combined with its neighbors instead.
    let block = batch.block.as_deref();
    let unchanged =
        block.filter(|block| read_state.state().dead_in(log, batch.base, block.last) == 0);
    if let Some(block) = unchanged {
        writer.reuse(block)?;
    }

    let subjects = &live_subjects(read_state, log, batch);
    writer.push(Entry { subjects, bytes, ..Entry::of(log, batch) })
}

/// Passes the live batches of an extent to `take`, with the bytes that should be stored.
fn copy(
    read_state: &ReadState,
    reader: &LogReader<'_>,
    source: &MergeSource,
    extent: &Extent,
    take: &mut dyn FnMut(&FlushedBatch, &Bytes) -> io::Result<()>,
) -> io::Result<()> {
    // A source can be a part of an extent: the batches whose base offsets are in `source.bases`.
    // `remaining_bases` shrinks with each batch, so that none is passed on twice.
    let mut remaining_bases = source.bases.clone();
    let mut take_live_part = |batch: &FlushedBatch| {
        if !remaining_bases.contains(&batch.base) {
            return Ok(());
        }
        remaining_bases.start = batch.last + 1;
        match live_part(read_state, source.log, batch) {
            Some(bytes) => take(batch, &bytes),
            None => Ok(()),
        }
    };

    for read in batches(reader, extent, extent.base.max(source.bases.start)) {
        let read = read?;
        // On a replica, fetched batches replace the damaged ones that the read has skipped.
        reader.patch_skipped(&mut take_live_part)?;
        read.iter().try_for_each(&mut take_live_part)?;
        if read.last().is_some_and(|batch| batch.base >= source.bases.end) {
            break;
        }
    }

    // Also replace the damaged batches that follow the last readable one.
    reader.patch_skipped(&mut take_live_part)
}

/// Reads the batches of an extent in portions, from the one that contains `from`.
pub(crate) fn batches(
    reader: &LogReader<'_>,
    extent: &Extent,
    mut from: Offset,
) -> impl Iterator<Item = io::Result<Vec<FlushedBatch>>> {
    std::iter::from_fn(move || {
        if from > extent.last {
            return None;
        }
        Some(match reader.extents().read_batches(extent, from, READ_BYTES) {
            Ok(batches) => {
                // An empty portion ends the iteration.
                from = batches.last()?.last + 1;
                Ok(batches)
            }
            Err(FetchError::Failed(error)) => Err(io::Error::other(error)),
            Err(FetchError::Moved | FetchError::Lost) => {
                Err(io::Error::other("the data file was removed while it was read"))
            }
        })
    })
}

/// Returns a batch without its dead records, or `None` if it has no live record.
pub(crate) fn live_part(read_state: &ReadState, log: LogId, batch: &FlushedBatch) -> Option<Bytes> {
    let needed = needed(read_state, log, batch);
    if !needed.contains(&true) {
        return None;
    }
    // A placeholder has no records to remove. Its dead ones are left out of the pack.
    if !needed.contains(&false) || batch::is_placeholder(&batch.bytes) {
        return Some(batch.bytes.clone());
    }

    let is_gone = |offset: Offset| {
        let at = usize::try_from(offset.wrapping_sub(batch.base)).unwrap_or(usize::MAX);
        !needed.get(at).copied().unwrap_or(false)
    };
    let codec = BatchHeader::decode(&batch.bytes).ok().and_then(|header| header.codec().ok());
    match (batch::without(&batch.bytes, is_gone), codec) {
        (Ok(thinned), Some(codec)) => thinned.map(|thinned| batch::with_codec(thinned, codec)),
        // A batch that cannot be decoded is copied unchanged.
        (_, _) => Some(batch.bytes.clone()),
    }
}

/// Returns the subjects of a batch without those of its dead records, which can be keys.
fn live_subjects(read_state: &ReadState, log: LogId, batch: &FlushedBatch) -> Subjects {
    let has_dead = || read_state.state().dead_in(log, batch.base, batch.last) > 0;
    match &batch.subjects {
        Subjects::Each(each) if has_dead() => {
            let subjects =
                each.iter().zip(needed(read_state, log, batch)).map(|(subject, is_live)| {
                    if is_live { subject.clone() } else { removed_subject() }
                });
            Subjects::Each(subjects.collect())
        }
        Subjects::Each(_) | Subjects::One(_) => batch.subjects.clone(),
    }
}

/// Returns, for each offset of a batch, whether its record is live.
fn needed(read_state: &ReadState, log: LogId, batch: &FlushedBatch) -> Vec<bool> {
    let state = read_state.state();
    (batch.base..=batch.last).map(|offset| state.is_needed(log, offset)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pack(sequence: u32, bytes: u64) -> FileInfo {
        FileInfo::new(FileId::new(1, sequence), &DataFileMeta::new(DataFileKind::Pack, bytes))
    }

    #[test]
    fn pack_tier_selects_eight_packs_of_similar_size() {
        let mut packs: Vec<_> = (0..7).map(|n| pack(n, 1_000 + u64::from(n))).collect();
        assert!(similar_files(packs.clone()).is_none());
        packs.push(pack(8, 100_000));
        assert!(similar_files(packs.clone()).is_none(), "one of them is much larger");
        packs.push(pack(9, 4_000));
        let found = similar_files(packs.clone()).expect("eight packs have similar sizes");
        assert_eq!(found.len(), TIER);
        assert!(found.iter().all(|data_file| data_file.bytes < 100_000));
    }

    #[test]
    fn tier_with_more_than_eight_files_begins_with_the_oldest() {
        let packs = (0..20).map(|n| pack(n, 1_000 + u64::from(n * 7 % 11))).collect();
        let found = similar_files(packs).expect("all have similar sizes");
        assert!(found.iter().map(|file| file.id).eq((0..8).map(|n| FileId::new(1, n))));
    }
}
