//! The encoding of a state table's header, blocks, index and footer. This module does no I/O.
//!
//! The fence of a block is the prefix of its first key that separates it from the previous block in
//! the index. The seed is the initial value of the file's checksums.

use std::io;

use bytes::Bytes;

use crate::files::FileId;
use crate::files::state_table::Entry;
use crate::format::frame::{put, u32_at, u64_at};

/// The maximum key length, for both writing and reading.
pub const KEY_BYTES_MAX: usize = 70 << 10;
/// The maximum value length, for both writing and reading.
pub const VALUE_BYTES_MAX: usize = 257 << 20;

pub(super) const HEADER_BYTES: usize = 64;
pub(super) const FOOTER_BYTES: usize = 64;
/// The maximum size of a block with more than one entry.
pub(super) const BLOCK_BYTES: usize = 64 << 10;
pub(super) const BLOCK_HEADER_BYTES: usize = 16;
pub(super) const ENTRY_HEADER_BYTES: usize = 8;
/// The longest block: one entry with the longest key and value.
const BLOCK_BYTES_MAX: usize =
    BLOCK_HEADER_BYTES + ENTRY_HEADER_BYTES + KEY_BYTES_MAX + VALUE_BYTES_MAX;
pub(super) const FENCE_BYTES_MAX: usize = 128;
const INDEX_ENTRY_BYTES: usize = 18;

const MAGIC: &[u8; 8] = b"RMQSTATE";
const MAGIC_END: &[u8; 8] = b"RMQSTEND";
const FORMAT: u16 = 1;
/// Features that a reader must know. None exist yet. Tables are never modified, so write-only
/// features need no check.
const INCOMPAT_KNOWN: u32 = 0;

/// The kind of corruption in a state table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableCorruption {
    /// Shorter than any table.
    #[error("too short for a state table")]
    Short,
    /// The header is invalid or belongs to another file.
    #[error("invalid header")]
    Header,
    /// The footer is invalid or belongs to another file.
    #[error("invalid footer")]
    Footer,
    /// The index does not describe the file.
    #[error("the index does not match the file")]
    Index,
    /// The checksum of a block does not match.
    #[error("block checksum mismatch")]
    Checksum,
    /// The entries do not fill their block, or are too long.
    #[error("entry length out of bounds")]
    Length,
    /// The keys are not ascending or do not match the index.
    #[error("keys out of order")]
    Order,
    /// The entry count in the footer differs from the number of entries in the blocks.
    #[error("entry count mismatch")]
    Count,
}

/// An error while reading a state table.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// An I/O operation failed.
    #[error("failed to read state table {id}")]
    Io {
        /// The file id.
        id: FileId,
        /// The underlying error.
        source: io::Error,
    },
    /// The table is corrupt.
    #[error("state table {id} is corrupt at byte {position}: {reason}")]
    Corrupt {
        /// The file id.
        id: FileId,
        /// The byte position in the file.
        position: u64,
        /// The kind of corruption.
        reason: TableCorruption,
    },
    /// Written by a newer version, with features that this one does not know.
    #[error(
        "state table {id} requires a newer server version (format {format}, features \
         {features:#x})"
    )]
    OtherVersion {
        /// The file id.
        id: FileId,
        /// Format number found.
        format: u16,
        /// Unknown feature bits.
        features: u32,
    },
}

impl ReadError {
    /// Returns `true` if the table is corrupt, truncated, missing or has a bad sector.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::Io { source, .. } => crate::fs::vfs::is_damage(source),
            Self::Corrupt { .. } => true,
            Self::OtherVersion { .. } => false,
        }
    }
}

impl From<ReadError> for io::Error {
    /// Returns the underlying I/O error, or wraps any other error as `InvalidData`.
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Io { source, .. } => source,
            ReadError::Corrupt { .. } | ReadError::OtherVersion { .. } => {
                Self::new(io::ErrorKind::InvalidData, error)
            }
        }
    }
}

/// Returns the file name of a state table.
pub fn name(id: FileId) -> String {
    format!("{id}.state")
}

/// Returns the header of a file and the seed for its other checksums.
pub(super) fn header(id: FileId) -> ([u8; HEADER_BYTES], u32) {
    let mut bytes = [0; HEADER_BYTES];
    put(&mut bytes, 0, MAGIC);
    put(&mut bytes, 8, &FORMAT.to_le_bytes());
    put(&mut bytes, 24, &id.0.to_le_bytes());
    let seed = crc32c::crc32c(bytes.get(..60).unwrap_or_default());
    put(&mut bytes, 60, &seed.to_le_bytes());
    (bytes, seed)
}

/// Validates the header and returns the checksum seed.
pub(super) fn read_header(bytes: &[u8], id: FileId) -> Result<u32, ReadError> {
    let corrupt = ReadError::Corrupt { id, position: 0, reason: TableCorruption::Header };
    let crc = crc32c::crc32c(bytes.get(..60).unwrap_or_default());
    if bytes.get(..8) != Some(MAGIC) || u32_at(bytes, 60) != Some(crc) {
        return Err(corrupt);
    }
    let format = u32_at(bytes, 8).unwrap_or_default() as u16;
    let features = u32_at(bytes, 20).unwrap_or_default() & !INCOMPAT_KNOWN;
    if format != FORMAT || features != 0 {
        return Err(ReadError::OtherVersion { id, format, features });
    }
    if u64_at(bytes, 24) == Some(id.0) { Ok(crc) } else { Err(corrupt) }
}

/// The footer of a state table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Footer {
    pub(super) index_position: u64,
    pub(super) index_length: u64,
    pub(super) index_crc: u32,
    pub(super) blocks: u32,
    pub(super) entries: u64,
}

impl Footer {
    pub(super) fn encode(&self, id: FileId, seed: u32) -> [u8; FOOTER_BYTES] {
        let mut bytes = [0; FOOTER_BYTES];
        put(&mut bytes, 0, MAGIC_END);
        put(&mut bytes, 8, &self.index_position.to_le_bytes());
        put(&mut bytes, 16, &self.index_length.to_le_bytes());
        put(&mut bytes, 24, &self.index_crc.to_le_bytes());
        put(&mut bytes, 28, &self.blocks.to_le_bytes());
        put(&mut bytes, 32, &self.entries.to_le_bytes());
        put(&mut bytes, 40, &id.0.to_le_bytes());
        let crc = crc32c::crc32c_append(seed, bytes.get(..60).unwrap_or_default());
        put(&mut bytes, 60, &crc.to_le_bytes());
        bytes
    }

    /// Decodes the footer of a file of `length` bytes. It checks that the index lies within the
    /// file and has a plausible size.
    pub(super) fn decode(bytes: &[u8], id: FileId, seed: u32, length: u64) -> Option<Self> {
        let crc = crc32c::crc32c_append(seed, bytes.get(..60)?);
        if bytes.get(..8)? != MAGIC_END || u32_at(bytes, 60)? != crc || u64_at(bytes, 40)? != id.0 {
            return None;
        }

        let footer = Self {
            index_position: u64_at(bytes, 8)?,
            index_length: u64_at(bytes, 16)?,
            index_crc: u32_at(bytes, 24)?,
            blocks: u32_at(bytes, 28)?,
            entries: u64_at(bytes, 32)?,
        };

        let end = footer.index_position.checked_add(footer.index_length)?;
        // Bound the size of the index by the file's length. Any two adjacent blocks are together
        // longer than one full block, which limits their number.
        let blocks_max = 2 * (length / BLOCK_BYTES as u64) + 2;
        let index_max = blocks_max * (INDEX_ENTRY_BYTES + FENCE_BYTES_MAX) as u64;
        let fits = end == length.checked_sub(FOOTER_BYTES as u64)?
            && footer.index_position >= HEADER_BYTES as u64
            && u64::from(footer.blocks) <= blocks_max
            && footer.index_length <= index_max;
        fits.then_some(footer)
    }
}

/// The index entry of a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BlockRef {
    pub(super) position: u64,
    pub(super) length: u32,
    pub(super) crc: u32,
    pub(super) fence: Bytes,
}

impl BlockRef {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.position.to_le_bytes());
        out.extend_from_slice(&self.length.to_le_bytes());
        out.extend_from_slice(&self.crc.to_le_bytes());
        out.extend_from_slice(&(self.fence.len() as u16).to_le_bytes());
        out.extend_from_slice(&self.fence);
    }
}

/// Decodes the index, and checks that its blocks are sorted and cover the file without gaps.
pub(super) fn read_index(bytes: &Bytes, footer: &Footer) -> Option<Vec<BlockRef>> {
    let mut blocks: Vec<BlockRef> = Vec::with_capacity(bytes.len() / INDEX_ENTRY_BYTES);
    let mut entry_at = 0_usize;
    let mut expected_position = HEADER_BYTES as u64;
    while entry_at < bytes.len() {
        let position = u64_at(bytes, entry_at)?;
        let length = u32_at(bytes, entry_at + 8)?;
        let crc = u32_at(bytes, entry_at + 12)?;
        let fence_length = usize::from(u16_at(bytes, entry_at + 16)?);
        let fence_at = entry_at + INDEX_ENTRY_BYTES;
        let entry_end = fence_at + fence_length;
        if entry_end > bytes.len() {
            return None;
        }
        let fence = bytes.slice(fence_at..entry_end);

        let is_valid = position == expected_position
            && (BLOCK_HEADER_BYTES..=BLOCK_BYTES_MAX).contains(&(length as usize))
            && fence_length <= FENCE_BYTES_MAX
            && blocks.last().is_none_or(|previous| previous.fence <= fence);
        if !is_valid {
            return None;
        }

        blocks.push(BlockRef { position, length, crc, fence });
        expected_position += u64::from(length);
        entry_at = entry_end;
    }

    blocks.shrink_to_fit();
    let is_complete =
        expected_position == footer.index_position && blocks.len() == footer.blocks as usize;
    is_complete.then_some(blocks)
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_le_bytes(bytes.get(at..at.checked_add(2)?)?.try_into().ok()?))
}

/// Returns the fence of a block that starts with `first` and follows the key `last`. The first
/// block has an empty fence.
pub(super) fn fence<'a>(last: Option<&[u8]>, first: &'a [u8]) -> &'a [u8] {
    let Some(last) = last else { return &[] };
    let same = last.iter().zip(first).take_while(|(one, other)| one == other).count();
    first.get(..(same + 1).min(FENCE_BYTES_MAX)).unwrap_or(first)
}

/// Returns the checksum of a block.
pub(super) fn block_crc(seed: u32, block: &[u8]) -> u32 {
    crc32c::crc32c_append(seed, block.get(8..).unwrap_or_default())
}

/// A checked block that is read entry by entry.
#[derive(Clone, Debug)]
pub(super) struct Block {
    bytes: Bytes,
    position: usize,
    entries_left: u32,
}

impl Block {
    /// Validates the bytes of a block against its index entry.
    pub(super) fn new(bytes: Bytes, entry: &BlockRef, seed: u32) -> Result<Self, TableCorruption> {
        let same = u32_at(&bytes, 0) == Some(entry.length) && u32_at(&bytes, 4) == Some(entry.crc);
        if !same || bytes.len() != entry.length as usize || block_crc(seed, &bytes) != entry.crc {
            return Err(TableCorruption::Checksum);
        }
        let entries_left = u32_at(&bytes, 8).ok_or(TableCorruption::Length)?;
        if entries_left == 0 {
            return Err(TableCorruption::Length);
        }
        Ok(Self { bytes, position: BLOCK_HEADER_BYTES, entries_left })
    }

    /// Returns the next entry, which shares the block's buffer, or `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Entry>, TableCorruption> {
        if self.entries_left == 0 {
            let is_at_end = self.position == self.bytes.len();
            return if is_at_end { Ok(None) } else { Err(TableCorruption::Length) };
        }

        let length_at = |position| u32_at(&self.bytes, position).ok_or(TableCorruption::Length);
        let key_length = length_at(self.position)? as usize;
        // This field is 0 for a tombstone, and otherwise the length of the value plus 1.
        let value_field = length_at(self.position + 4)? as usize;
        let value_length = value_field.saturating_sub(1);

        let key_at = self.position + ENTRY_HEADER_BYTES;
        let value_at = key_at + key_length;
        let end = value_at + value_length;
        if key_length > KEY_BYTES_MAX || value_length > VALUE_BYTES_MAX || end > self.bytes.len() {
            return Err(TableCorruption::Length);
        }

        self.position = end;
        self.entries_left -= 1;
        let key = self.bytes.slice(key_at..value_at);
        let value = (value_field > 0).then(|| self.bytes.slice(value_at..end));
        Ok(Some((key, value)))
    }
}
