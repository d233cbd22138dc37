//! Recovers the entries of a damaged state table.
//!
//! One block can hold the whole catalog and all users. A single flipped bit in a block is therefore
//! corrected, which CRC-32C permits. Blocks are also read without the header, the index and the
//! footer.

use std::io;

use bytes::Bytes;

use super::Entry;
use super::layout::{
    self, BLOCK_BYTES, Block, BlockRef, FOOTER_BYTES, Footer, HEADER_BYTES, ReadError,
};
use crate::files::FileId;
use crate::format::flipped_bit;
use crate::format::frame::{put, u32_at, u64_at};
use crate::fs::vfs::{self, Vfs};

/// A block starts with its length and its checksum, which the checksum does not cover.
const UNCHECKED_BYTES: usize = 8;

/// The readable part of a table.
#[derive(Debug, Default)]
pub(crate) struct Salvaged {
    pub(crate) entries: Vec<Entry>,
    /// `true` if no entry was lost.
    pub(crate) is_complete: bool,
}

/// Returns the entries that can be recovered from a table, which may be missing.
///
/// # Errors
///
/// Returns [`ReadError`] if the table is too new, or for an I/O error that is not damage.
pub(crate) fn salvage(vfs: &dyn Vfs, id: FileId) -> Result<Salvaged, ReadError> {
    let file = vfs.open(&layout::name(id));
    let bytes = match file.and_then(|file| vfs::read_damaged(file.as_ref(), 0, u64::MAX)) {
        Ok(bytes) => Bytes::from(bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Salvaged::default()),
        Err(source) => return Err(ReadError::Io { id, source }),
    };

    let seed = match layout::read_header(&bytes, id) {
        // The header follows from the file id, so its seed can be computed again.
        Err(error) if error.is_damage() => {
            let (_, seed) = layout::header(id);
            seed
        }
        seed => seed?,
    };

    let tail = bytes.get(bytes.len().saturating_sub(FOOTER_BYTES)..).unwrap_or_default();
    let footer = Footer::decode(tail, id, seed, bytes.len() as u64);
    let Some(index) = footer.and_then(|footer| read_index(&bytes, &footer, seed)) else {
        return Ok(walk(&bytes, footer, seed));
    };

    let mut salvaged = Salvaged { entries: Vec::new(), is_complete: true };
    for block in &index {
        match corrected(&bytes, block, seed).and_then(|bytes| entries(bytes, block, seed)) {
            Some(entries) => salvaged.entries.extend(entries),
            None => salvaged.is_complete = false,
        }
    }
    Ok(salvaged)
}

fn slice(bytes: &Bytes, position: u64, length: u64) -> Option<Bytes> {
    let start = usize::try_from(position).ok()?;
    let end = start.checked_add(usize::try_from(length).ok()?)?;
    (end <= bytes.len()).then(|| bytes.slice(start..end))
}

fn read_index(bytes: &Bytes, footer: &Footer, seed: u32) -> Option<Vec<BlockRef>> {
    let index = slice(bytes, footer.index_position, footer.index_length)?;
    if crc32c::crc32c_append(seed, &index) != footer.index_crc {
        return None;
    }
    layout::read_index(&index, footer)
}

fn entries(bytes: Bytes, block: &BlockRef, seed: u32) -> Option<Vec<Entry>> {
    let mut block = Block::new(bytes, block, seed).ok()?;
    std::iter::from_fn(|| block.next().transpose()).collect::<Result<_, _>>().ok()
}

/// Reads the blocks by their own headers, up to the first invalid one.
fn walk(bytes: &Bytes, footer: Option<Footer>, seed: u32) -> Salvaged {
    let read_block = |position: usize| {
        let length = u32_at(bytes, position)?;
        let crc = u32_at(bytes, position + 4)?;
        let block = BlockRef { position: position as u64, length, crc, fence: Bytes::new() };
        let block_bytes = slice(bytes, block.position, length.into())?;
        Some((entries(block_bytes, &block, seed)?, length))
    };

    let mut position = HEADER_BYTES;
    let mut recovered = Vec::new();
    while let Some((entries, length)) = read_block(position) {
        recovered.extend(entries);
        position += length as usize;
    }

    // Nothing is lost if the valid blocks end where the index begins.
    let is_complete = match footer {
        Some(footer) => footer.index_position == position as u64,
        // Without a footer and a valid block, only a file with the size of an empty table is
        // complete.
        None if position == HEADER_BYTES => bytes.len() == HEADER_BYTES + FOOTER_BYTES,
        // Without a footer, recognize the index by its first entry: the position of the first
        // block, and then the length and checksum with which that block starts.
        None => {
            u64_at(bytes, position) == Some(HEADER_BYTES as u64)
                && u64_at(bytes, position + 8) == u64_at(bytes, HEADER_BYTES)
        }
    };
    Salvaged { entries: recovered, is_complete }
}

/// Returns the bytes of a block with at most one bit corrected, or `None` if that is not enough.
///
/// Other damage passes for a flipped bit with a probability of at most 2^-13. The probability
/// grows with the length, so oversized blocks are not corrected.
fn corrected(bytes: &Bytes, block: &BlockRef, seed: u32) -> Option<Bytes> {
    let mut bytes = slice(bytes, block.position, block.length.into())?.to_vec();
    // The index has verified copies of these two fields.
    put(&mut bytes, 0, &block.length.to_le_bytes());
    put(&mut bytes, 4, &block.crc.to_le_bytes());

    let syndrome = layout::block_crc(seed, &bytes) ^ block.crc;
    if syndrome != 0 {
        if bytes.len() > BLOCK_BYTES {
            return None;
        }
        let checked = bytes.get_mut(UNCHECKED_BYTES..)?;
        let bit = flipped_bit::locate(syndrome, checked.len())?;
        *checked.get_mut(bit / 8)? ^= 1 << (bit % 8);
    }
    Some(bytes.into())
}
