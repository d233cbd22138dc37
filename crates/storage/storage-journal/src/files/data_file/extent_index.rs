//! The index of one extent: its blocks and its subject dictionary.
//!
//! An extent is the part of a data file that holds a range of one log, and its section is the
//! stored form of this index. The column of a block lists its batches and their subjects.

use std::ops::{Range, RangeInclusive};

use bytes::{BufMut, Bytes};
use model::subject::Subject;
use storage::batch::HEADER_BYTES as BATCH_HEADER_BYTES;
use storage::compression::block::{compress, decompress};
use storage::{LogId, Offset};

use super::layout::seed;
use super::{BATCH_BYTES_MAX, ExtentMeta, FileId};
use crate::format::frame::{put, u32_at, u64_at};
use crate::thread_times;

pub(super) const SECTION_HEADER_BYTES: usize = 40;
pub(super) const BLOCK_ENTRY_BYTES: usize = 68;
/// Column parts up to this total size are stored inside the section, so that the index of a short
/// extent takes one read.
pub(super) const INLINE_COLUMNS_MAX: u64 = 4096;
/// The sizes of the dictionaries that are compressed. The end limits the allocation of a reader.
const COMPRESSED_DICTIONARY_BYTES: RangeInclusive<usize> = 1024..=BATCH_BYTES_MAX;

/// Consecutive batches of an extent that are read and checksummed together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Block {
    pub(super) base: Offset,
    pub(super) last: Offset,
    /// The sum of the offset spans of its batches.
    pub(super) records: u64,
    pub(super) max_timestamp_ms: i64,
    /// The engine clock of its newest append.
    pub(super) appended_ms: i64,
    /// The size in the file.
    pub(super) length: u32,
    /// The size before compression.
    pub(super) batch_bytes: u32,
    pub(super) crc: u32,
    pub(super) batches: u32,
    pub(super) column_length: u32,
    pub(super) column_crc: u32,
    /// The bytes between the previous block and this one, which only an adopted segment has.
    pub(super) gap: u32,
    /// The position in the data part, computed from the previous blocks.
    pub(super) position: u64,
    /// The position of its column part within the extent's columns, computed from the previous
    /// blocks.
    pub(super) column: u64,
    /// The highest timestamp in this block and all before it.
    pub(super) timestamp_so_far_ms: i64,
    /// The newest append in this block and all before it.
    pub(super) appended_so_far_ms: i64,
}

impl Block {
    /// Returns `true` if the block has no offset gaps between its batches.
    pub(super) fn is_dense(&self) -> bool {
        (self.last - self.base).checked_add(1) == Some(self.records)
    }

    /// Returns `true` if one read should take this block together with the previous one. A large gap
    /// holds the batches of other logs.
    pub(super) fn continues_run(&self) -> bool {
        self.gap <= self.length / 4
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.length < self.batch_bytes
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.base);
        out.put_u64_le(self.last);
        out.put_u64_le(self.records);
        out.put_i64_le(self.max_timestamp_ms);
        out.put_i64_le(self.appended_ms);
        for number in [self.length, self.crc, self.batches, self.column_length, self.column_crc] {
            out.put_u32_le(number);
        }
        out.put_u32_le(self.gap);
        out.put_u32_le(self.batch_bytes);
    }

    /// Decodes the entry that follows the block `previous`, in an extent whose first block is at
    /// `extent_position`. Returns `None` if it is inconsistent.
    fn decode(entry: &[u8], previous: Option<&Self>, extent_position: u64) -> Option<Self> {
        let mut block = Self {
            base: u64_at(entry, 0)?,
            last: u64_at(entry, 8)?,
            records: u64_at(entry, 16)?,
            max_timestamp_ms: u64_at(entry, 24)?.cast_signed(),
            appended_ms: u64_at(entry, 32)?.cast_signed(),
            length: u32_at(entry, 40)?,
            crc: u32_at(entry, 44)?,
            batches: u32_at(entry, 48)?,
            column_length: u32_at(entry, 52)?,
            column_crc: u32_at(entry, 56)?,
            gap: u32_at(entry, 60)?,
            batch_bytes: u32_at(entry, 64)?,
            ..Self::default()
        };

        // Compute the positions and the running maximums, which are not stored.
        if let Some(previous) = previous {
            block.position =
                previous.position.checked_add(u64::from(previous.length) + u64::from(block.gap))?;
            block.column = previous.column.checked_add(previous.column_length.into())?;
            block.timestamp_so_far_ms = block.max_timestamp_ms.max(previous.timestamp_so_far_ms);
            block.appended_so_far_ms = block.appended_ms.max(previous.appended_so_far_ms);
        } else {
            block.position = extent_position;
            block.timestamp_so_far_ms = block.max_timestamp_ms;
            block.appended_so_far_ms = block.appended_ms;
        }

        let is_in_sequence = match previous {
            Some(previous) => previous.last < block.base,
            None => block.gap == 0,
        };
        let records_max = block.last.checked_sub(block.base)?.saturating_add(1);
        let batch_bytes = usize::try_from(block.batch_bytes).ok()?;
        let batches = usize::try_from(block.batches).ok()?;
        let is_consistent = is_in_sequence
            && (1..=records_max).contains(&block.records)
            && (BATCH_HEADER_BYTES..=BATCH_BYTES_MAX).contains(&batch_bytes)
            && (1..=block.batch_bytes).contains(&block.length)
            && (1..=batch_bytes / BATCH_HEADER_BYTES).contains(&batches)
            && block.column_length > 0
            && block.position.checked_add(block.length.into()).is_some();
        is_consistent.then_some(block)
    }
}

/// The contents of a section that is about to be written.
#[derive(Debug)]
pub(super) struct SectionDraft<'a> {
    pub(super) log: LogId,
    /// The position of the extent's first block.
    pub(super) position: u64,
    pub(super) blocks: &'a [Block],
    /// Ascending.
    pub(super) subjects: &'a [Subject],
    /// The column parts of the blocks, back to back.
    pub(super) columns: &'a [u8],
}

impl SectionDraft<'_> {
    /// Appends the column parts and the section, and returns the section's length. Returns `None`
    /// if a size exceeds the format's limits.
    pub(super) fn put(&self, out: &mut Vec<u8>, id: FileId) -> Option<u32> {
        // Large columns precede the section. Small ones are its last part, so that one read gets
        // both.
        let inline = self.columns.len() as u64 <= INLINE_COLUMNS_MAX;
        if !inline {
            out.put_slice(self.columns);
        }

        let start = out.len();
        let name_bytes: usize = self.subjects.iter().map(|subject| subject.as_bytes().len()).sum();
        // The checksum is filled in last.
        out.put_u32_le(0);
        out.put_u32_le(u32::try_from(self.blocks.len()).ok()?);
        out.put_u32_le(u32::try_from(self.subjects.len()).ok()?);
        out.put_u32_le(u32::try_from(name_bytes).ok()?);
        out.put_u64_le(self.log.0);
        out.put_u64_le(self.position);
        out.put_u64_le(self.columns.len() as u64);

        for block in self.blocks {
            block.put(out);
        }

        put_dictionary(out, self.subjects)?;
        if inline {
            out.put_slice(self.columns);
        }

        let crc = crc32c::crc32c_append(seed(id), out.get(start + 4..)?);
        put(out, start, &crc.to_le_bytes());
        u32::try_from(out.len() - start).ok()
    }
}

/// Appends the length of each name, and then the names. With few records per subject, they would be
/// larger than the compressed blocks, so they are compressed too.
fn put_dictionary(out: &mut Vec<u8>, subjects: &[Subject]) -> Option<()> {
    let start = out.len();
    for subject in subjects {
        out.put_u32_le(u32::try_from(subject.as_bytes().len()).ok()?);
    }
    for subject in subjects {
        out.put_slice(subject.as_bytes());
    }

    if COMPRESSED_DICTIONARY_BYTES.contains(&(out.len() - start))
        && let Some(frame) = thread_times::exclude(|| compress(&out[start..]))
    {
        out.truncate(start);
        out.put_slice(&frame);
    }
    Some(())
}

/// Reads what [`put_dictionary`] has written. Returns the end position of each name, and the names.
fn decode_dictionary(stored: &[u8], subjects: usize, name_bytes: usize) -> Option<(Bytes, Bytes)> {
    let names_at = subjects.checked_mul(size_of::<u32>())?;
    let length = names_at.checked_add(name_bytes)?;
    let mut dictionary = if stored.len() == length {
        stored.to_vec()
    } else if COMPRESSED_DICTIONARY_BYTES.contains(&length) {
        decompress(stored, length)?
    } else {
        return None;
    };

    let (lengths, _) = dictionary[..names_at].as_chunks_mut::<4>();
    let mut end = 0_u32;
    for field in lengths {
        end = end.checked_add(u32::from_le_bytes(*field))?;
        *field = end.to_le_bytes();
    }

    let dictionary = Bytes::from(dictionary);
    Some((dictionary.slice(..names_at), dictionary.slice(names_at..)))
}

/// The location of an extent's column parts.
#[derive(Debug)]
pub(super) enum ColumnsLocation {
    /// In the section.
    Inline(Bytes),
    /// At this position of the file with the index.
    At(u64),
}

/// The in-memory index of one extent. It is cached, and can be reloaded with one read.
#[derive(Debug)]
pub struct ExtentIndex {
    pub(super) id: FileId,
    pub(super) log: LogId,
    /// The position and length of the section, for error messages.
    pub(super) section: (u64, u32),
    /// Never empty.
    pub(super) blocks: Vec<Block>,
    pub(super) columns: ColumnsLocation,
    subjects: u32,
    /// The end of each name in `names`.
    ends: Bytes,
    names: Bytes,
}

impl ExtentIndex {
    /// Decodes and validates the section at position `section.0`. The caller must still check that
    /// the blocks and columns lie within the file.
    pub(super) fn decode(
        bytes: &Bytes,
        id: FileId,
        section: (u64, u32),
    ) -> Result<Self, &'static str> {
        let checked = bytes.get(4..).unwrap_or_default();
        if u32_at(bytes, 0) != Some(crc32c::crc32c_append(seed(id), checked)) {
            return Err("section checksum mismatch");
        }
        Self::parse(bytes, id, section).ok_or("invalid index section")
    }

    /// Reads what [`SectionDraft::put`] has written. Returns `None` if it is inconsistent.
    fn parse(bytes: &Bytes, id: FileId, section: (u64, u32)) -> Option<Self> {
        let count_at = |position| usize::try_from(u32_at(bytes, position)?).ok();
        let block_count = count_at(4)?;
        let subject_count = count_at(8)?;
        let name_bytes = count_at(12)?;
        let log = LogId(u64_at(bytes, 16)?);
        let data_position = u64_at(bytes, 24)?;
        let column_bytes = u64_at(bytes, 32)?;
        if block_count == 0 || subject_count == 0 {
            return None;
        }

        // The header is followed by the blocks and the dictionary.
        let dictionary_at =
            SECTION_HEADER_BYTES.checked_add(block_count.checked_mul(BLOCK_ENTRY_BYTES)?)?;

        // Small columns are the rest of the section. Larger ones directly precede it.
        let is_inline = column_bytes <= INLINE_COLUMNS_MAX;
        let inline_bytes = if is_inline { column_bytes } else { 0 };
        let dictionary_end = bytes.len().checked_sub(inline_bytes as usize)?;
        let columns = if is_inline {
            ColumnsLocation::Inline(owned(bytes, dictionary_end..bytes.len()))
        } else {
            let (section_position, _) = section;
            ColumnsLocation::At(section_position.checked_sub(column_bytes)?)
        };

        let dictionary = bytes.get(dictionary_at..dictionary_end)?;
        let (ends, names) = decode_dictionary(dictionary, subject_count, name_bytes)?;
        let index = Self {
            id,
            log,
            section,
            blocks: decode_blocks(bytes.get(SECTION_HEADER_BYTES..dictionary_at)?, data_position)?,
            columns,
            subjects: u32::try_from(subject_count).ok()?,
            ends,
            names,
        };
        let last_block = index.blocks.last()?;
        let columns_end = last_block.column.checked_add(last_block.column_length.into())?;
        (columns_end == column_bytes && index.names_ascend()).then_some(index)
    }

    fn names_ascend(&self) -> bool {
        let mut before: Option<&[u8]> = None;
        for id in 0..self.subjects {
            let Some(name) = self.name(id).and_then(|range| self.names.get(range)) else {
                return false;
            };
            if before.is_some_and(|before| before >= name) {
                return false;
            }
            before = Some(name);
        }
        self.name(self.subjects - 1).is_some_and(|range| range.end == self.names.len())
    }

    /// Returns the range of a subject's name in `names`. The range may be out of bounds.
    fn name(&self, id: u32) -> Option<Range<usize>> {
        let at = usize::try_from(id).ok()?.checked_mul(4)?;
        let end = |at| usize::try_from(u32_at(&self.ends, at)?).ok();
        let start = if at == 0 { 0 } else { end(at - 4)? };
        Some(start..end(at)?)
    }

    /// Returns the name of the subject with this index.
    pub(super) fn bytes_of(&self, id: u32) -> Option<&[u8]> {
        if id < self.subjects { self.names.get(self.name(id)?) } else { None }
    }

    /// Returns the log of the extent.
    pub fn log(&self) -> LogId {
        self.log
    }

    /// Returns the memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        let columns = match &self.columns {
            ColumnsLocation::Inline(bytes) => bytes.len(),
            ColumnsLocation::At(_) => 0,
        };
        size_of::<Self>()
            + self.blocks.capacity() * size_of::<Block>()
            + self.ends.len()
            + self.names.len()
            + columns
    }

    /// Returns the number of distinct subjects.
    pub fn subject_count(&self) -> u32 {
        self.subjects
    }

    /// Returns the subject with this index, or `None` if its stored name is invalid.
    pub(super) fn subject(&self, id: u32) -> Option<Subject> {
        let range = self.name(id).filter(|range| range.end <= self.names.len())?;
        if range.start > range.end {
            return None;
        }
        Subject::from_canonical(self.names.slice(range)).ok()
    }

    /// Returns the first block that ends at or after `offset`.
    pub(super) fn block_at(&self, offset: Offset) -> usize {
        self.blocks.partition_point(|block| block.last < offset)
    }

    /// Returns the byte range of the extent's blocks.
    pub(super) fn data(&self) -> Range<u64> {
        let first = self.blocks.first().map_or(0, |block| block.position);
        first..self.blocks.last().map_or(first, |block| block.position + u64::from(block.length))
    }

    /// Returns `true` if the directory entry matches this index. The oldest append time is not
    /// compared.
    pub(super) fn agrees_with(&self, info: &ExtentMeta) -> bool {
        let (Some(first), Some(last)) = (self.blocks.first(), self.blocks.last()) else {
            return false;
        };
        let bytes: u64 = self.blocks.iter().map(|block| u64::from(block.batch_bytes)).sum();
        let compressed_bytes: u64 = self.blocks.iter().map(|block| u64::from(block.length)).sum();
        let records =
            self.blocks.iter().try_fold(0_u64, |sum, block| sum.checked_add(block.records));
        let one_subject = if self.subjects == 1 { self.subject(0) } else { None };
        (info.log, info.base, info.last) == (self.log, first.base, last.last)
            && Some(info.records) == records
            && info.bytes == bytes
            && info.compressed_bytes == compressed_bytes
            && info.max_timestamp_ms == last.timestamp_so_far_ms
            && info.appended_ms == last.appended_so_far_ms
            && info.one_subject == one_subject
    }
}

fn decode_blocks(mut entries: &[u8], position: u64) -> Option<Vec<Block>> {
    let mut blocks: Vec<Block> = Vec::with_capacity(entries.len() / BLOCK_ENTRY_BYTES);
    while !entries.is_empty() {
        let (entry, rest) = entries.split_at_checked(BLOCK_ENTRY_BYTES)?;
        blocks.push(Block::decode(entry, blocks.last(), position)?);
        entries = rest;
    }
    Some(blocks)
}

/// Copies a range, so that the cached index does not keep the whole section alive.
fn owned(bytes: &Bytes, range: Range<usize>) -> Bytes {
    Bytes::copy_from_slice(bytes.get(range).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use model::filter::Filter;
    use proptest::prelude::*;

    use super::*;

    fn subject(text: &'static str) -> Subject {
        Subject::from_canonical(Bytes::from_static(text.as_bytes())).expect("canonical")
    }

    fn block(base: u64, last: u64) -> Block {
        Block {
            base,
            last,
            records: last - base + 1,
            length: 100,
            batch_bytes: 100,
            batches: 1,
            column_length: 3,
            ..Block::default()
        }
    }

    fn section(subjects: &[Subject]) -> Vec<u8> {
        let blocks = [block(5, 6), block(9, 9)];
        let log = LogId(3);
        let position = 64;
        let draft = SectionDraft { log, position, blocks: &blocks, subjects, columns: b"abcdef" };
        let mut bytes = Vec::new();
        assert!(draft.put(&mut bytes, FileId(1)).is_some());
        bytes
    }

    fn read(bytes: Vec<u8>) -> Result<ExtentIndex, &'static str> {
        let length = bytes.len() as u32;
        ExtentIndex::decode(&bytes.into(), FileId(1), (500, length))
    }

    #[test]
    fn section_of_another_file_is_rejected() {
        let bytes = Bytes::from(section(&[subject("a")]));
        let length = bytes.len() as u32;
        assert!(ExtentIndex::decode(&bytes, FileId(1), (500, length)).is_ok());
        let rejected = ExtentIndex::decode(&bytes, FileId(2), (500, length));
        assert_eq!(rejected.err(), Some("section checksum mismatch"));
    }

    #[test]
    fn large_dictionary_is_compressed() {
        let name = |number| format!("factory/sensor-{number:05}/data").into();
        let subjects: Vec<_> =
            (0..1_000).flat_map(|number| Subject::from_canonical(name(number))).collect();
        let bytes = section(&subjects);
        assert!(bytes.len() < 4_000);
        let index = read(bytes).expect("as written");
        assert!((0..1_000).map(|id| index.subject(id).expect("stored")).eq(subjects));
    }

    #[test]
    fn block_positions_and_running_maxima_are_derived() {
        let mut blocks = [block(5, 6), block(9, 9), block(10, 10)];
        blocks[0].max_timestamp_ms = 7;
        blocks[1].max_timestamp_ms = -1;
        blocks[1].appended_ms = 4;
        let subjects = [subject("a")];
        let log = LogId(3);
        let position = 64;
        let draft = SectionDraft {
            log,
            position,
            blocks: &blocks,
            subjects: &subjects,
            columns: b"abcdefghi",
        };
        let mut bytes = Vec::new();
        draft.put(&mut bytes, FileId(1));
        let read = read(bytes).expect("as written").blocks;
        let shown: Vec<_> = read.iter().map(|block| (block.position, block.column)).collect();
        assert_eq!(shown, [(64, 0), (164, 3), (264, 6)]);
        let maxima: Vec<_> = read
            .iter()
            .map(|block| (block.timestamp_so_far_ms, block.appended_so_far_ms))
            .collect();
        assert_eq!(maxima, [(7, 0), (7, 4), (7, 4)]);
    }

    proptest! {
        #[test]
        fn mutated_section_with_valid_checksum_never_panics(
            at in 4_usize..300,
            bytes in proptest::collection::vec(any::<u8>(), 1..9),
        ) {
            let mut changed = section(&[subject("a"), subject("a/b"), subject("c")]);
            let at = at % changed.len();
            for (offset, byte) in bytes.iter().enumerate() {
                if let Some(place) = changed.get_mut((at + offset).max(4)) {
                    *place = *byte;
                }
            }
            let crc = crc32c::crc32c_append(seed(FileId(1)), &changed[4..]);
            changed[..4].copy_from_slice(&crc.to_le_bytes());
            if let Ok(index) = read(changed) {
                let filter = Filter::mqtt(&Bytes::from_static(b"a/#")).expect("valid");
                let _ = (index.select(&filter), index.data(), index.memory_bytes());
                for id in 0..=index.subject_count() {
                    let _ = index.subject(id);
                }
            }
        }
    }
}
