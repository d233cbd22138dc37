//! Reads the batches of an extent by offset and by time.
//!
//! An extent holds the batches of one log in checksummed blocks. Each block has a column, which
//! lists the offsets, times and subjects of its batches. A span is a series of records with one
//! subject. The `part` of a reader limits its results to the records that the caller wants.
//!
//! A *run* is a sequence of blocks that one disk read takes. Only an extent of an adopted segment
//! has more than one.

use std::cell::RefCell;
use std::ops::Range;

use bytes::Bytes;
use hashbrown::HashMap;
use model::subject::Subject;
use storage::batch::{self, BatchHeader};
use storage::state::query::WantedPart;
use storage::{Offset, Reservation, Subjects};

use super::column::{self, BatchEntry, Columns, Span};
use super::compression::{self, CompressedBlock};
use super::extent_index::{Block, ColumnsLocation};
use super::layout::{NamedFile, seed};
use super::select::SubjectSelection;
use super::{
    BLOCK_BYTES, DamageSink, DataFile, DataFileError, DataFileKind, ExtentIndex, FlushedBatch,
};

/// The maximum size of one read, regardless of the requested size.
const READ_BYTES_MAX: usize = 8 << 20;
/// The least that is requested from the disk for a read of an adopted segment.
const PREFETCH_BYTES_MIN: usize = 256 << 10;
/// A block that expires within this many milliseconds is not worth a read of its column.
const EXPIRY_LAG_MS: i64 = 10_000;

/// The decompressed blocks of one file by position, so that short reads decompress each only once.
pub(crate) trait BlockCache: std::fmt::Debug {
    fn get(&self, position: u64) -> Option<Bytes>;
    fn insert(&self, position: u64, batches: Bytes);
}

/// A reader for one extent of a data file.
#[derive(Clone, Copy, Debug)]
pub struct ExtentReader<'a> {
    pub(super) data_file: &'a DataFile,
    pub(super) index: &'a ExtentIndex,
    /// If this is set, damaged blocks are reported to it and skipped instead of causing an error.
    pub(crate) damage: Option<&'a dyn DamageSink>,
    pub(crate) cache: Option<&'a dyn BlockCache>,
    pub(super) part: WantedPart,
}

/// The result of one disk read: a range of blocks and its start position.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) blocks: Range<usize>,
    start: u64,
    bytes: Bytes,
    /// The memory for the blocks that are not decompressed yet.
    reservation: RefCell<Reservation>,
}

/// The byte ranges of one read of an extent.
#[derive(Debug, Default)]
pub(crate) struct ReadRanges {
    /// Empty if the index contains the columns.
    pub(crate) columns: Range<u64>,
    pub(crate) batches: Range<u64>,
    /// The size of the batches after decompression.
    pub(crate) batch_bytes: usize,
    /// The offset at which the next read starts, or `None` at the end of the extent.
    pub(crate) next: Option<Offset>,
}

impl ExtentReader<'_> {
    /// Returns a reader that narrows its batches to `part`.
    pub(crate) fn narrowed(self, part: WantedPart) -> Self {
        Self { part, ..self }
    }

    /// Reads batches, starting with the one that contains or follows `from`. It returns about
    /// `max_bytes`, at most 8 MiB, and at least one batch if there is one.
    ///
    /// The result ends before a corrupt block.
    ///
    /// # Errors
    ///
    /// Returns [`DataFileError`] if the read fails or the first block is corrupt.
    pub fn read(&self, from: Offset, max_bytes: usize) -> Result<Vec<FlushedBatch>, DataFileError> {
        match self.read_blocks(from, max_bytes) {
            Err(error) if self.damage.is_some() && error.is_damage() => {}
            read => return read,
        }
        // The read has met damage. Read block by block, report the damaged ones, and return the
        // first intact one.
        for at in self.index.block_at(from)..self.index.blocks.len() {
            if let Some(mut batches) = self.skip_damage(at, || self.block(at))? {
                batches.retain(|batch| batch.last >= from);
                return Ok(batches);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the byte ranges that [`Self::read`] reads.
    pub(crate) fn ranges(&self, from: Offset, max_bytes: usize) -> ReadRanges {
        let blocks = self.blocks_from(from, max_bytes.min(READ_BYTES_MAX));
        let (start, end) = self.byte_range(&blocks, |block| (block.column, block.column_length));
        let columns = match self.index.columns {
            ColumnsLocation::Inline(_) => 0..0,
            ColumnsLocation::At(position) => position + start..position + end,
        };
        let (start, end) = self.byte_range(&blocks, |block| (block.position, block.length));
        let next = self.index.blocks.get(blocks.end).map(|block| block.base);
        let sizes = self.index.blocks[blocks].iter().map(|block| block.batch_bytes as usize);
        ReadRanges { columns, batches: start..end, batch_bytes: sizes.sum(), next }
    }

    /// Returns the result of a read of one block, or `None` if the block is damaged and skipped.
    /// A failure counts as damage only if it repeats.
    pub(super) fn skip_damage<T>(
        &self,
        at: usize,
        read: impl Fn() -> Result<T, DataFileError>,
    ) -> Result<Option<T>, DataFileError> {
        let (Some(damage), Some(block)) = (self.damage, self.index.blocks.get(at)) else {
            return read().map(Some);
        };
        match read().or_else(|_| read()) {
            Err(error) if error.is_damage() => {
                damage.skip(block.base..block.last + 1, &error);
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    /// Reads the batches of one block.
    pub(super) fn block(&self, at: usize) -> Result<Vec<FlushedBatch>, DataFileError> {
        let columns = self.intact_column(at)?;
        let data = self.data(at..at + 1)?;
        self.batches(at, &columns, &data, &mut Names::new(), 0, usize::MAX)
    }

    /// Reads and decodes the column part of one block.
    pub(super) fn column(&self, at: usize) -> Result<Columns, DataFileError> {
        self.decoded(at, &self.intact_column(at)?, &SubjectSelection::All)
    }

    /// Reads the column part of one block. A reader that skips damage takes a damaged one from the
    /// copy of the index.
    fn intact_column(&self, at: usize) -> Result<Chunk, DataFileError> {
        self.data_file.read_index_or_copy(self.damage, |file| {
            let column = self.columns_in(file, at..at + 1)?;
            self.stored_column(&self.index.blocks[at], &column)?;
            Ok(column)
        })
    }

    /// Like [`Self::read`], but fails on a damaged first block instead of skipping it.
    fn read_blocks(
        &self,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<FlushedBatch>, DataFileError> {
        let blocks = self.blocks_from(from, max_bytes.min(READ_BYTES_MAX));
        let mut batches: Vec<FlushedBatch> = Vec::new();
        if blocks.is_empty() {
            return Ok(batches);
        }

        let columns = self.columns(blocks.clone())?;
        self.prefetch(from, max_bytes);
        let mut data = self.data(self.run_at(blocks.clone()))?;
        let mut names = Names::new();
        let mut bytes = 0;
        for block in blocks.clone() {
            if !data.blocks.contains(&block) {
                // After a failure, the next read starts with this run, and reports its error.
                let Ok(next_run) = self.data(self.run_at(block..blocks.end)) else { break };
                data = next_run;
            }
            let read = match self.batches(block, &columns, &data, &mut names, from, max_bytes) {
                Ok(read) => read,
                Err(error) if batches.is_empty() => return Err(error),
                // Return the batches so far. The next read starts with this block, and reports its
                // error.
                Err(_) => break,
            };
            for batch in read {
                bytes += counted_bytes(&batch.bytes);
                if bytes > max_bytes && !batches.is_empty() {
                    return Ok(batches);
                }
                batches.push(batch);
            }

            // Stop if only a part of this block was returned, because the next block would leave a
            // gap.
            if batches.last().is_some_and(|batch| batch.last < self.index.blocks[block].last) {
                break;
            }
        }
        Ok(batches)
    }

    /// Returns the first batch that ends at or after `from` and whose maximum timestamp is at least
    /// `timestamp_ms`.
    ///
    /// # Errors
    ///
    /// Returns [`DataFileError`] if a block is unreadable or corrupt.
    pub fn at_or_after(
        &self,
        from: Offset,
        timestamp_ms: i64,
    ) -> Result<Option<FlushedBatch>, DataFileError> {
        let blocks = &self.index.blocks;
        // Skip the leading blocks in which all timestamps are too low, and those before `from`.
        let first = blocks.partition_point(|block| block.timestamp_so_far_ms < timestamp_ms);
        let first = first.max(self.index.block_at(from));

        for (at, block) in blocks.iter().enumerate().skip(first) {
            if block.max_timestamp_ms < timestamp_ms {
                continue;
            }
            let matches = |last: Offset, time: i64| last >= from && time >= timestamp_ms;

            // Check the small column for a match before reading the block. Skip a damaged block.
            let Some(Columns { entries, .. }) = self.skip_damage(at, || self.column(at))? else {
                continue;
            };
            if !entries.iter().any(|entry| matches(entry.last, entry.max_timestamp_ms)) {
                continue;
            }

            let batches = self.skip_damage(at, || self.block(at))?.unwrap_or_default();
            let first_match =
                batches.into_iter().find(|batch| matches(batch.last, batch.max_timestamp_ms));
            if first_match.is_some() {
                return Ok(first_match);
            }
        }
        Ok(None)
    }

    /// Returns the first offset of the first block with a batch that was appended at or after
    /// `clock_ms`.
    pub fn first_appended_since(&self, clock_ms: i64) -> Option<Offset> {
        let blocks = &self.index.blocks;
        let first = blocks.partition_point(|block| block.appended_so_far_ms < clock_ms);
        blocks.get(first).map(|block| block.base)
    }

    /// Like [`Self::first_appended_since`], but finds the batch within the block. Merges keep adding
    /// batches to the block of a quiet log, which must not postpone the expiry of its older ones.
    pub(crate) fn first_batch_appended_since(
        &self,
        clock_ms: i64,
    ) -> Result<Option<Offset>, DataFileError> {
        let Some(base) = self.first_appended_since(clock_ms) else { return Ok(None) };
        let at = self.index.block_at(base);
        let lag_ms =
            self.index.blocks.get(at).map_or(0, |block| block.appended_ms.saturating_sub(clock_ms));
        // Do not read the column from the disk if the whole block expires soon anyway.
        if lag_ms <= EXPIRY_LAG_MS && matches!(self.index.columns, ColumnsLocation::At(_)) {
            return Ok(Some(base));
        }

        let Some(column) = self.skip_damage(at, || self.column(at))? else { return Ok(Some(base)) };
        let first = column.entries.iter().find(|entry| entry.appended_ms >= clock_ms);
        Ok(Some(first.map_or(base, |entry| entry.base)))
    }

    /// Returns the block that contains or follows `from`, and as many more as fit into `max_bytes`.
    fn blocks_from(&self, from: Offset, max_bytes: usize) -> Range<usize> {
        let start = self.index.block_at(from);
        let mut bytes = 0_usize;
        let rest = self.index.blocks.get(start..).unwrap_or_default();
        let count = rest.iter().take_while(|block| {
            let first = bytes == 0;
            bytes = bytes.saturating_add(usize::try_from(block.batch_bytes).unwrap_or(usize::MAX));
            first || bytes <= max_bytes
        });
        start..start + count.count()
    }

    /// Returns the first run in a range of blocks, which must not be empty.
    fn run_at(&self, blocks: Range<usize>) -> Range<usize> {
        let following = &self.index.blocks[blocks.start + 1..blocks.end];
        let count = following.iter().take_while(|block| block.continues_run()).count();
        blocks.start..blocks.start + 1 + count
    }

    /// Requests the runs of an adopted segment for this read and the next one, so that the disk works
    /// on them in parallel. The request can block, so a worker leaves it to a reader thread.
    fn prefetch(&self, from: Offset, max_bytes: usize) {
        if self.data_file.kind() != DataFileKind::Adopted || !storage::may_block() {
            return;
        }

        let bytes = max_bytes.saturating_mul(2).clamp(PREFETCH_BYTES_MIN, READ_BYTES_MAX);
        let mut blocks = self.blocks_from(from, bytes);
        while !blocks.is_empty() {
            let run = self.run_at(blocks.clone());
            let (start, end) = self.byte_range(&run, |block| (block.position, block.length));
            self.data_file.data.file().prefetch(start..end);
            blocks.start = run.end;
        }
    }

    /// Reads the column parts of some blocks without validating them. The result may be short.
    pub(super) fn columns(&self, blocks: Range<usize>) -> Result<Chunk, DataFileError> {
        self.columns_in(self.data_file.index_file(), blocks)
    }

    /// Like [`Self::columns`], from `file`, which is the index or its copy.
    fn columns_in(&self, file: &NamedFile, blocks: Range<usize>) -> Result<Chunk, DataFileError> {
        let (start, end) = self.byte_range(&blocks, |block| (block.column, block.column_length));
        let length = usize::try_from(end - start).unwrap_or(usize::MAX);
        let bytes = match &self.index.columns {
            ColumnsLocation::Inline(inline) => {
                let start = usize::try_from(start).unwrap_or(usize::MAX);
                if start <= inline.len() { inline.slice(start..) } else { Bytes::new() }
            }
            ColumnsLocation::At(position) => file.read_some(position + start, length)?,
        };
        Ok(Chunk { blocks, start, bytes, reservation: RefCell::default() })
    }

    /// Reads the data of some blocks without validating it. The result may be short.
    pub(super) fn data(&self, blocks: Range<usize>) -> Result<Chunk, DataFileError> {
        let (start, end) = self.byte_range(&blocks, |block| (block.position, block.length));
        let length = usize::try_from(end - start).unwrap_or(usize::MAX);

        // One reservation covers both forms, so that the read never waits while it holds one.
        let mut total = length;
        let mut largest = 0;
        for block in self.index.blocks.get(blocks.clone()).unwrap_or_default() {
            largest = largest.max(block.batch_bytes as usize);
            if block.is_compressed() {
                total = total.saturating_add(block.batch_bytes as usize);
            }
        }
        let mut reservation = self.data_file.data.reserve(total, largest)?;

        let bytes = reservation.attach(self.data_file.data.read_some(start, length)?);
        Ok(Chunk { blocks, start, bytes, reservation: reservation.into() })
    }

    /// Returns the byte range of some blocks or of their columns, both of which are contiguous.
    fn byte_range(&self, blocks: &Range<usize>, part: fn(&Block) -> (u64, u32)) -> (u64, u64) {
        let blocks = self.index.blocks.get(blocks.clone()).unwrap_or_default();
        let start = blocks.first().map(part).map_or(0, |(position, _)| position);
        let end = blocks
            .last()
            .map(part)
            .map_or(start, |(position, length)| position + u64::from(length));
        (start, end)
    }

    /// Validates and decodes the column part of a block.
    pub(super) fn decoded(
        &self,
        block_index: usize,
        columns: &Chunk,
        selection: &SubjectSelection,
    ) -> Result<Columns, DataFileError> {
        let block = self.index.blocks.get(block_index).copied().unwrap_or_default();
        let bytes = self.stored_column(&block, columns)?;
        column::decode(&bytes, &block, self.index.subject_count(), selection)
            .map_err(|reason| self.column_corruption(&block, reason))
    }

    /// Returns the column part of a block, if it has its checksum.
    fn stored_column(&self, block: &Block, columns: &Chunk) -> Result<Bytes, DataFileError> {
        let corrupt = |reason| self.column_corruption(block, reason);
        let bytes = columns.slice(block.column, block.column_length);
        let bytes = bytes.ok_or_else(|| corrupt("unexpected end of file in a column"))?;
        if crc32c::crc32c_append(seed(self.index.id), &bytes) != block.column_crc {
            return Err(corrupt("column checksum mismatch"));
        }
        Ok(bytes)
    }

    fn column_corruption(&self, block: &Block, reason: &'static str) -> DataFileError {
        let (section_position, _) = self.index.section;
        let position = match self.index.columns {
            ColumnsLocation::Inline(_) => section_position,
            ColumnsLocation::At(position) => position + block.column,
        };
        self.data_file.index_file().corruption(position, reason).into()
    }

    /// Returns the bytes that the file has for a block, if they have its checksum.
    pub(super) fn stored_block(&self, block: &Block, data: &Chunk) -> Result<Bytes, DataFileError> {
        let corrupt =
            |reason| DataFileError::from(self.data_file.data.corruption(block.position, reason));
        let bytes = data.slice(block.position, block.length);
        let bytes = bytes.ok_or_else(|| corrupt("unexpected end of file in a block"))?;
        if crc32c::crc32c_append(seed(self.index.id), &bytes) != block.crc {
            return Err(corrupt("block checksum mismatch"));
        }
        Ok(bytes)
    }

    /// Returns the batches in the stored bytes of a block, or `None` if those are invalid.
    fn decompressed(&self, block: &Block, stored: &Bytes) -> Option<Bytes> {
        if !block.is_compressed() {
            return Some(stored.clone());
        }
        if let Some(batches) = self.cache.and_then(|cache| cache.get(block.position)) {
            return Some(batches);
        }

        let batches = compression::decompress_block(stored, block.batch_bytes as usize)?;
        if let Some(cache) = self.cache {
            cache.insert(block.position, batches.clone());
        }
        Some(batches)
    }

    /// Splits a block into its batches, and returns those that end at or after `from`: as many as
    /// fit into `max_bytes`, but at least one. All batches are validated against the column.
    ///
    /// `columns` and `data` are the bytes that were read from the file. `names` caches subjects.
    pub(super) fn batches(
        &self,
        block_index: usize,
        columns: &Chunk,
        data: &Chunk,
        names: &mut Names,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<FlushedBatch>, DataFileError> {
        let block = self.index.blocks.get(block_index).copied().unwrap_or_default();
        let corrupt =
            |reason| DataFileError::from(self.data_file.data.corruption(block.position, reason));
        let stored = self.stored_block(&block, data)?;
        let bytes = self.decompressed(&block, &stored);
        let mut bytes = bytes.ok_or_else(|| corrupt("invalid compressed block"))?;
        if block.is_compressed() {
            bytes = data.reservation.borrow_mut().attach(bytes);
        }

        // A copy must not reuse a small block, which compresses better together with its neighbors.
        let is_reusable =
            block.is_compressed() && bytes.len() > BLOCK_BYTES / 2 && from <= block.base;
        let mut reusable = is_reusable.then(|| {
            Box::new(CompressedBlock { last: block.last, batches: bytes.clone(), frame: stored })
        });

        let Columns { entries, spans } =
            self.decoded(block_index, columns, &SubjectSelection::All)?;
        let mut spans = spans.as_slice();
        let mut batches: Vec<FlushedBatch> = Vec::with_capacity(entries.len());
        let mut wanted_bytes = 0;
        for batch_entry in entries {
            let batch_bytes = split_batch(&mut bytes, &batch_entry)
                .ok_or_else(|| corrupt("the batches do not match the column"))?;
            let batch_spans = Self::take_spans_through(&mut spans, batch_entry.last);

            if batch_entry.last < from {
                continue;
            }
            wanted_bytes += counted_bytes(&batch_bytes);
            let has_enough = batches.last().is_some_and(|previous| {
                wanted_bytes > max_bytes || self.part.ends_by(previous.last)
            });
            if has_enough {
                // Continue instead of breaking, so that the remaining batches are validated too.
                continue;
            }

            // Limit the offsets and subjects to the records that the caller wants. The bytes stay
            // whole.
            let (base, last) = self.part.narrow(batch_entry.base, batch_entry.last);
            let subjects = self.subjects(batch_spans, base, last, names);
            let subjects = subjects.ok_or_else(|| {
                self.data_file.section_corruption(self.index, "invalid subject in dictionary")
            })?;
            batches.push(FlushedBatch {
                base,
                last,
                max_timestamp_ms: batch_entry.max_timestamp_ms,
                appended_ms: batch_entry.appended_ms,
                bytes: batch_bytes,
                subjects,
                block: reusable.take(),
            });
        }

        if bytes.is_empty() {
            Ok(batches)
        } else {
            Err(corrupt("the block has more batches than its column"))
        }
    }

    /// Removes and returns the leading spans that end at or before the offset `last`.
    #[inline]
    fn take_spans_through<'s>(spans: &mut &'s [Span], last: Offset) -> &'s [Span] {
        let count = spans.partition_point(|span| span.last <= last);
        let (taken, later) = spans.split_at(count);
        *spans = later;
        taken
    }

    /// Returns the subjects of a batch's records from `first` to `last`.
    /// Returns `None` if a stored subject or the number of records is invalid.
    fn subjects(
        &self,
        spans: &[Span],
        first: Offset,
        last: Offset,
        decoded_subjects: &mut Names,
    ) -> Option<Subjects> {
        // Keep only the spans that overlap `first..=last`.
        let spans = &spans[spans.partition_point(|span| span.last < first)..];
        let spans = &spans[..spans.partition_point(|span| span.first <= last)];

        decoded_subjects.reserve(spans.len().min(self.index.subject_count() as usize));
        let mut subject_of = |id: u32| match decoded_subjects.get(&id) {
            Some(subject) => Some(subject.clone()),
            None => {
                let subject = self.index.subject(id)?;
                decoded_subjects.insert(id, subject.clone());
                Some(subject)
            }
        };
        if let [span] = spans {
            return Some(Subjects::One(subject_of(span.subject)?));
        }

        let mut each = Vec::new();
        for span in spans {
            let records = usize::try_from(span.last.min(last) - span.first.max(first) + 1).ok()?;
            // A batch with several subjects cannot have more records than bytes, so reject a higher
            // count before allocating.
            if each.len().checked_add(records)? > super::BATCH_BYTES_MAX {
                return None;
            }
            each.resize(each.len() + records, subject_of(span.subject)?);
        }
        Some(Subjects::Each(each.into()))
    }
}

/// The subjects that one read has decoded, so that each is validated only once.
pub(super) type Names = HashMap<u32, Subject>;

impl Chunk {
    fn slice(&self, position: u64, length: u32) -> Option<Bytes> {
        let start = usize::try_from(position.checked_sub(self.start)?).ok()?;
        let end = start.checked_add(usize::try_from(length).ok()?)?;
        (end <= self.bytes.len()).then(|| self.bytes.slice(start..end))
    }
}

/// Returns the size with which a batch counts toward the limit of a read. A placeholder counts with
/// the batch that its reader gets.
#[inline]
fn counted_bytes(stored: &[u8]) -> usize {
    stored.len() + batch::staged_bytes(stored) as usize
}

/// Splits off the next batch, if its offsets match the column entry.
fn split_batch(bytes: &mut Bytes, batch_entry: &BatchEntry) -> Option<Bytes> {
    let header = BatchHeader::decode(bytes).ok()?;
    let length = batch::length(bytes).filter(|length| *length <= bytes.len())?;
    let same = header.base == batch_entry.base
        && header.base.checked_add(header.last_delta.into()) == Some(batch_entry.last);
    same.then(|| bytes.split_to(length))
}
