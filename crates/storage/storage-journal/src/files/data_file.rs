//! Data files: immutable files of batches that were flushed from the WAL.
//!
//! An *extent* is a range of one log in a data file. It consists of consecutive record batches
//! (Kafka format v2) in offset order, with offset gaps where records were removed.
//! There are three kinds of data file, which share one implementation:
//!
//! - A *pack* holds the extents of many logs, sorted by log and offset, followed by their index.
//! - A *dedicated file* holds one extent. Its blocks are in a `.log` file, and its index is in a
//!   separate `.idx` file.
//! - An *adopted segment* is a former WAL segment with a separate index. Each batch is a block, and
//!   the other bytes of the segment lie unused between the blocks. Its
//!   [erase list](super::erase_list) replaces some of those with zeros.
//!
//! Every kind also has a [copy](index_copy) of its index part, apart from the original.
//!
//! ```text
//!  <file id>.pack         [header][data part][index part][directory][footer]
//!  <base>.<file id>.log   [data part]
//!  <base>.<file id>.idx   [header][index part][directory][footer]
//!  <file id>.wal          a WAL segment
//!  <file id>.idx          as for a dedicated file
//!  <file id>.idx.copy     [index copy]                               only for an adopted segment
//!
//!  header      0 [magic: 8 bytes][format: u16][kind: u8][zero: u8]
//!             12 [compat: u32][ro_compat: u32][incompat: u32]       feature flags
//!             24 [file id: u64][key id: u64 = 0][base: u64]
//!             48 [end of the index copy: u64][zero: u32]            0 except in a pack
//!             60 [crc: u32]                                         not seeded, over 0..60
//!  data part   (blocks of one extent)*                              in the order of the directory
//!              [index copy][zeros]                                   zeros only in a pack
//!  index part  ([columns][section])*                                in the order of the directory
//!  section     0 [crc: u32][blocks: u32][subjects: u32][name bytes: u32]
//!             16 [log: u64][data position: u64][column bytes: u64]
//!             40 (block)*[dictionary]
//!                [columns]                                          when at most 4096 bytes, which
//!                                                                   are then not stored before it
//!  dictionary  ([name length: u32])*[names]                          names ascend byte by byte; one
//!                                                                   Zstandard frame if it is shorter
//!  block       0 [base: u64][last: u64][records: u64]
//!             24 [max timestamp: i64][newest append: i64]
//!             40 [length: u32][crc: u32][batches: u32]
//!             52 [column length: u32][column crc: u32][unused bytes before the block: u32]
//!             64 [batch bytes: u32]                                 above `length` if compressed
//!  column      ([gap: varint][records - 1: varint][max timestamp: zigzag][append: zigzag])*
//!              ([records: varint][subject: varint])*                omitted with one subject
//!  directory   ([log: u64][base: u64][last: u64][records: u64][bytes: u64]
//!               [compressed bytes: u64][staged bytes: u64]
//!               [max timestamp: i64][newest append: i64][oldest append: i64]
//!               [section position: u64][section length: u32]
//!               [subject length: u32][subject])*                    ffff_ffff = several subjects
//!  footer      0 [file id: u64][end of the data part: u64]
//!             16 [directory position: u64][directory length: u64][extents: u64]
//!             40 [directory crc: u32][zero: u64]
//!             52 [crc: u32][magic: 8 bytes]
//! ```
//!
//! All integers are little-endian, except those inside a batch. All checksums except the header's
//! are CRC-32C seeded with the checksum of the file id, so a part of another file never validates.
//!
//! A *block* is about 64 KiB of consecutive whole batches. A larger batch is a block by itself. The
//! blocks and column parts of an extent are contiguous, so their positions follow from their
//! lengths. `gap` is the offset distance to the previous batch (0 for the first batch of a block),
//! and `records` is the span from a batch's first offset to its last. Times are stored as the
//! difference to the previous batch, or for the first batch to the block's maximum.
//!
//! A block is stored as its batches or in [compressed](compression) form. Its `length` and `crc`
//! describe the stored bytes, so damage is found before decompression.
//!
//! Except in an adopted segment, every byte belongs to the header, the footer, the zeros after the
//! index copy or exactly one checksummed part, which [`DataFile::verify`] checks.
//!
//! The manifest determines which files are valid, and the caller's [`RecordFilter`] determines
//! which records are visible.

use std::borrow::Cow;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use storage::{LogId, Offset, Subjects};

use crate::files::FileId;
use crate::fs::vfs;

mod column;
mod compression;
mod directory;
mod extent_index;
mod index_copy;
mod layout;
mod open;
mod reader;
mod search;
mod select;
mod verify;
mod writer;

pub(crate) use compression::{CompressedBlock, is_compressible};
pub use extent_index::ExtentIndex;
pub(crate) use layout::seed;
pub use open::DataFile;
pub use reader::ExtentReader;
pub(crate) use reader::{BlockCache, ReadRanges};
pub(crate) use verify::Verifier;
pub use verify::verify;
pub use writer::DataFileWriter;

/// The maximum size of a block with more than one batch, before compression.
pub const BLOCK_BYTES: usize = 64 << 10;
/// The maximum size of a batch, for both writing and reading.
pub const BATCH_BYTES_MAX: usize = crate::format::frame::FRAME_BYTES_MAX;
/// The unreadable offsets of damage that affects no record.
pub(crate) const NO_RECORDS: Range<Offset> = 0..0;

/// The kind of a data file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DataFileKind {
    /// The extents of many logs in one file.
    Pack,
    /// One extent, with its index in a separate file.
    Dedicated {
        /// A lower bound on the extent's offsets, which is part of the file name. The record at
        /// this offset may have been removed just before the file was written.
        base: Offset,
    },
    /// A former WAL segment with the extents of any logs, with their index in a separate file.
    Adopted,
}

/// Returns the file names of a data file: the file with the batches, then the index and its copy
/// if they are separate files.
pub fn names(id: FileId, kind: DataFileKind) -> impl Iterator<Item = String> {
    std::iter::once(data_name(id, kind)).chain(index_name(id, kind)).chain(copy_name(id, kind))
}

pub(crate) fn data_name(id: FileId, kind: DataFileKind) -> String {
    match kind {
        DataFileKind::Pack => format!("{id}.pack"),
        DataFileKind::Adopted => format!("{id}.wal"),
        DataFileKind::Dedicated { base } => format!("{base:020}.{id}.log"),
    }
}

/// Returns the name of the separate index file, if there is one.
fn index_name(id: FileId, kind: DataFileKind) -> Option<String> {
    match kind {
        DataFileKind::Pack => None,
        DataFileKind::Adopted => Some(format!("{id}.idx")),
        DataFileKind::Dedicated { base } => Some(format!("{base:020}.{id}.idx")),
    }
}

/// Returns the name of the separate file with the copy of the index, if there is one.
fn copy_name(id: FileId, kind: DataFileKind) -> Option<String> {
    match kind {
        DataFileKind::Pack | DataFileKind::Dedicated { .. } => None,
        // Nothing can be appended to the file with the batches, which the WAL may still use.
        DataFileKind::Adopted => Some(format!("{id}.idx.copy")),
    }
}

/// Parses a file name. Returns `None` if [`names`] could not have produced it.
pub fn parse_name(name: &str) -> Option<(FileId, DataFileKind)> {
    // An offset has the same number of digits as a file id.
    let offset = |digits| FileId::parse(digits).map(|FileId(number)| number);
    let (stem, extension) = name.rsplit_once('.')?;
    match extension {
        "pack" => Some((FileId::parse(stem)?, DataFileKind::Pack)),
        "wal" | "idx" if !stem.contains('.') => Some((FileId::parse(stem)?, DataFileKind::Adopted)),
        "copy" => Some((FileId::parse(stem.strip_suffix(".idx")?)?, DataFileKind::Adopted)),
        "log" | "idx" => {
            let (base, id) = stem.split_once('.')?;
            Some((FileId::parse(id)?, DataFileKind::Dedicated { base: offset(base)? }))
        }
        _ => None,
    }
}

/// A batch to be written to a data file.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The log.
    pub log: LogId,
    /// Offset of the first record, as in the batch's header.
    pub base: Offset,
    /// Offset of the last record, as in the batch's header.
    pub last: Offset,
    /// The highest timestamp in it.
    pub max_timestamp_ms: i64,
    /// The engine clock when it was appended.
    pub appended_ms: i64,
    /// The subjects of its records; with [`Subjects::Each`] one for every offset from base to last.
    pub subjects: &'a Subjects,
    /// Record batch v2.
    pub bytes: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Describes a batch of another file without a change.
    pub(crate) fn of(log: LogId, batch: &'a FlushedBatch) -> Self {
        let FlushedBatch { base, last, max_timestamp_ms, appended_ms, .. } = *batch;
        let FlushedBatch { subjects, bytes, .. } = batch;
        Self { log, base, last, max_timestamp_ms, appended_ms, subjects, bytes }
    }
}

/// The directory entry of an extent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtentMeta {
    /// The log.
    pub log: LogId,
    /// Offset of the first record.
    pub base: Offset,
    /// Offset of the last record.
    pub last: Offset,
    /// The sum of the offset spans of its batches.
    pub records: u64,
    /// Bytes of its batches.
    pub bytes: u64,
    /// The bytes that its blocks take in the file.
    pub compressed_bytes: u64,
    /// The size of the real batches for which it has placeholders.
    pub staged_bytes: u64,
    /// The highest timestamp.
    pub max_timestamp_ms: i64,
    /// The engine clock when the newest of its batches was appended.
    pub appended_ms: i64,
    /// The engine clock when the oldest of its batches was appended.
    pub oldest_appended_ms: i64,
    /// The position and length of its index section. See [`DataFile::index`].
    pub section: (u64, u32),
    /// The subject, if all records have the same one.
    pub one_subject: Option<Subject>,
}

/// A data file that has been written and synced.
#[derive(Debug)]
pub(crate) struct WrittenFile {
    pub(crate) id: FileId,
    pub(crate) kind: DataFileKind,
    pub(crate) bytes: u64,
    /// The part of `bytes` that was written, which excludes an adopted segment.
    pub(crate) written_bytes: u64,
    /// `true` if blocks were left uncompressed for lack of time.
    pub(crate) awaits_compression: bool,
    /// `true` if its extents are so small or so scattered that a merge is worth its copy.
    pub(crate) is_fragmented: bool,
    pub(crate) extents: Vec<ExtentMeta>,
}

/// A batch that was read from a data file.
#[derive(Clone, Debug)]
pub struct FlushedBatch {
    /// Offset of the first record.
    pub base: Offset,
    /// Offset of the last record.
    pub last: Offset,
    /// The highest timestamp in it.
    pub max_timestamp_ms: i64,
    /// The engine clock when it was appended.
    pub appended_ms: i64,
    /// The record batch (format v2), as a slice of the read buffer.
    pub bytes: Bytes,
    /// The subjects of the records, which share memory with the [`ExtentIndex`].
    pub subjects: Subjects,
    /// The compressed block that begins with this batch, if a copy can reuse it.
    pub(crate) block: Option<Box<CompressedBlock>>,
}

/// Selects the records that a search considers.
#[derive(Clone, Copy)]
pub struct RecordFilter<'a> {
    /// The filter that a record's subject must match.
    pub filter: &'a Filter,
    /// Returns `true` for offsets to exclude. `None` excludes nothing and is faster.
    pub hidden: Option<&'a dyn Fn(Offset) -> bool>,
}

impl<'a> RecordFilter<'a> {
    /// Selects all records that match `filter`.
    pub fn matching(filter: &'a Filter) -> Self {
        Self { filter, hidden: None }
    }
}

impl std::fmt::Debug for RecordFilter<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecordFilter")
            .field("filter", &self.filter)
            .field("hides", &self.hidden.is_some())
            .finish()
    }
}

/// A corrupt region of a data file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file} is corrupt at byte {position}: {reason}")]
pub struct Corruption {
    /// The file's name.
    pub file: String,
    /// The byte position at which the corrupt region starts.
    pub position: u64,
    /// A description of the problem.
    pub reason: Cow<'static, str>,
}

/// An error while reading a data file.
#[derive(Debug, thiserror::Error)]
pub enum DataFileError {
    /// An I/O operation failed.
    #[error("failed to read {file}")]
    Io {
        /// The file's name.
        file: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The file is corrupt.
    #[error(transparent)]
    Corrupt(#[from] Corruption),
    /// The file was written by another version, or with features that this one does not know.
    #[error("{file} requires another server version (format {format}, features {features:#x})")]
    OtherVersion {
        /// The file's name.
        file: String,
        /// The format number.
        format: u16,
        /// The features that a reader must know.
        features: u32,
    },
}

impl DataFileError {
    /// Returns `true` if the file is corrupt, truncated, missing or has a bad sector.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::Io { source, .. } => vfs::is_damage(source),
            Self::Corrupt(_) => true,
            Self::OtherVersion { .. } => false,
        }
    }

    /// Returns the name of the file and a description of the problem.
    pub(crate) fn describe(&self) -> (&str, String) {
        match self {
            Self::Io { file, source } if source.kind() == io::ErrorKind::NotFound => {
                (file, "the file is missing".to_owned())
            }
            Self::Io { file, source } => (file, format!("read failed: {source}")),
            Self::Corrupt(Corruption { file, position, reason }) => {
                (file, format!("{reason} at byte {position}"))
            }
            Self::OtherVersion { file, .. } => (file, self.to_string()),
        }
    }
}

/// Receives the damage that a read skips, with the offsets that it makes unreadable.
pub(crate) trait DamageSink: std::fmt::Debug {
    /// Records damage. `offsets` is empty if no records are affected.
    fn skip(&self, offsets: Range<Offset>, error: &DataFileError);

    /// Fails if the result of a read that may have skipped damage must not be used.
    fn check_fatal(&self) -> Result<(), storage::state::query::FetchError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip_and_foreign_names_are_rejected() {
        let id = FileId::new(3, 4);
        for (kind, count) in [
            (DataFileKind::Pack, 1),
            (DataFileKind::Dedicated { base: u64::MAX }, 2),
            (DataFileKind::Adopted, 3),
        ] {
            assert_eq!(names(id, kind).count(), count);
            for name in names(id, kind) {
                assert_eq!(parse_name(&name), Some((id, kind)), "{name}");
            }
        }
        let first: Vec<_> = names(id, DataFileKind::Dedicated { base: 7 }).collect();
        assert_eq!(first[0], "00000000000000000007.00000000012884901892.log");
        for foreign in [
            "",
            "00000000000000000001.seg",
            "1.pack",
            "00000000000000000001.state.copy",
            "+0000000000000000001.pack",
            "99999999999999999999.pack",
            "00000000000000000007.log",
            "00000000000000000007.00000000000000000001.log.idx",
            "00000000000000000007.00000000000000000001.pack",
        ] {
            assert_eq!(parse_name(foreign), None, "{foreign}");
        }
    }
}
