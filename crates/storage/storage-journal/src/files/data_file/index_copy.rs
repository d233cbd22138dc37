//! The second copy of the index part of a data file, which replaces damaged parts (ADR 166).
//!
//! The subjects and the append times of the records are stored only in the index, so it cannot be
//! derived from the batches. The copy has the same bytes, in compressed chunks:
//!
//! ```text
//!  copy     (chunk)*(entry)*[trailer]
//!  chunk    64 KiB of the index part, or its rest; one Zstandard frame if that is shorter
//!  entry    [stored length: u32][crc: u32]        one for each chunk
//!  trailer  [index bytes: u64][crc: u32]          the checksum covers the entries and the size
//! ```
//!
//! A reader finds the copy by its end, without the index. That is the end of a `.log` or
//! `.idx.copy` file, and the header of a pack states it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use storage::compression::block::{compress, decompress};

use super::layout::{self, HEADER_BYTES, NamedFile, seed};
use super::{DataFileError, DataFileKind, FileId};
use crate::format::frame::{u32_at, u64_at};
use crate::fs::vfs::VfsFile;
use crate::thread_times;

const CHUNK_BYTES: usize = 64 << 10;
const ENTRY_BYTES: usize = 8;
const TRAILER_BYTES: usize = 12;
/// The unit in which a disk or an object loses data.
const SECTOR_BYTES: usize = 4096;

/// Returns the copy of an index part.
pub(super) fn encode(index: &[u8], id: FileId) -> Vec<u8> {
    let mut copy = Vec::new();
    let mut table = Vec::new();
    for chunk in index.chunks(CHUNK_BYTES) {
        let frame = thread_times::exclude(|| compress(chunk));
        let stored = frame.as_deref().unwrap_or(chunk);
        copy.put_slice(stored);
        table.put_u32_le(u32::try_from(stored.len()).expect("a chunk is at most 64 KiB"));
        table.put_u32_le(crc32c::crc32c_append(seed(id), stored));
    }

    table.put_u64_le(index.len() as u64);
    copy.put_slice(&table);
    copy.put_u32_le(crc32c::crc32c_append(seed(id), &table));
    copy
}

/// Returns the number of zeros that follow a copy that ends at `copy_end`. They keep one damaged
/// sector of a pack from reaching both the copy and the index.
pub(super) fn padding_bytes(kind: DataFileKind, copy_end: u64) -> usize {
    match kind {
        // Damage to the first sector of such a pack destroys all of its batches anyway.
        DataFileKind::Pack if copy_end <= SECTOR_BYTES as u64 => 0,
        DataFileKind::Pack => SECTOR_BYTES,
        DataFileKind::Dedicated { .. } | DataFileKind::Adopted => 0,
    }
}

/// The location and the checksum of a stored chunk.
#[derive(Clone, Copy, Debug)]
struct Chunk {
    position: u64,
    length: u32,
    crc: u32,
}

/// An open copy. Only its list of chunks is in memory.
#[derive(Debug)]
pub(super) struct IndexCopy {
    file: NamedFile,
    id: FileId,
    chunks: Vec<Chunk>,
    /// The positions of the copy in `file`, and those of the zeros after it.
    pub(super) stored: Range<u64>,
    pub(super) padding: Range<u64>,
    /// The positions of the original in the file with the index.
    pub(super) index: Range<u64>,
}

impl IndexCopy {
    /// Reads the list of chunks from the file that has the copy.
    pub(super) fn open(
        file: &NamedFile,
        id: FileId,
        kind: DataFileKind,
    ) -> Result<Self, DataFileError> {
        let end = match kind {
            DataFileKind::Pack => layout::read_copy_end(file, id)?,
            DataFileKind::Dedicated { .. } | DataFileKind::Adopted => file.length()?,
        };
        let trailer_at = end.saturating_sub(TRAILER_BYTES as u64);
        let corrupt = || DataFileError::from(file.corruption(trailer_at, "invalid index copy"));

        // The size has not been verified yet, so the entries must fit into the file.
        let index_bytes = u64_at(&file.read(trailer_at, TRAILER_BYTES)?, 0).ok_or_else(corrupt)?;
        let entries_bytes = index_bytes.div_ceil(CHUNK_BYTES as u64) * ENTRY_BYTES as u64;
        let entries_at = trailer_at.checked_sub(entries_bytes).ok_or_else(corrupt)?;
        let entries_bytes = usize::try_from(entries_bytes).map_err(|_| corrupt())?;
        let table = file.read(entries_at, entries_bytes + TRAILER_BYTES)?;
        let crc_at = table.len() - size_of::<u32>();
        if u32_at(&table, crc_at) != Some(crc32c::crc32c_append(seed(id), &table[..crc_at])) {
            return Err(corrupt());
        }

        let chunks = decode_entries(&table[..entries_bytes], entries_at).ok_or_else(corrupt)?;
        let start = chunks.first().map_or(entries_at, |chunk| chunk.position);
        let padding = end..end + padding_bytes(kind, end) as u64;
        let index_start = match kind {
            DataFileKind::Pack => padding.end,
            DataFileKind::Dedicated { .. } | DataFileKind::Adopted => HEADER_BYTES as u64,
        };
        let index = index_start..index_start.saturating_add(index_bytes);
        Ok(Self { file: file.clone(), id, chunks, stored: start..end, padding, index })
    }

    /// Returns a file that has the index part at the positions of the original.
    pub(super) fn into_file(self) -> NamedFile {
        NamedFile::new(self.file.name().to_owned(), Arc::new(self))
    }

    pub(super) fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    /// Returns the bytes that the file has for a chunk, if they have its checksum.
    pub(super) fn stored_chunk(&self, number: usize) -> Result<Bytes, DataFileError> {
        let Chunk { position, length, crc } = self.chunks[number];
        let stored = self.file.read(position, length as usize)?;
        if crc32c::crc32c_append(seed(self.id), &stored) != crc {
            return Err(self.file.corruption(position, "index copy checksum mismatch").into());
        }
        Ok(stored)
    }

    /// Returns the bytes of the index part in a chunk.
    pub(super) fn chunk(&self, number: usize) -> Result<Bytes, DataFileError> {
        let stored = self.stored_chunk(number)?;
        let remaining_bytes = self.index.end - self.index.start - (number * CHUNK_BYTES) as u64;
        let length = remaining_bytes.min(CHUNK_BYTES as u64) as usize;
        if stored.len() == length {
            return Ok(stored);
        }

        let position = self.chunks[number].position;
        let corrupt = || self.file.corruption(position, "invalid chunk in the index copy");
        Ok(decompress(&stored, length).ok_or_else(corrupt)?.into())
    }

    /// Checks that the padding consists of zeros.
    pub(super) fn verify_padding(&self) -> Result<(), DataFileError> {
        let Range { start, end } = self.padding;
        if self.file.read(start, (end - start) as usize)?.iter().any(|byte| *byte != 0) {
            return Err(self.file.corruption(start, "the padding is not zero").into());
        }
        Ok(())
    }
}

/// Decodes the entries of the chunks, which end at `chunks_end`. Returns `None` if one is invalid.
fn decode_entries(entries: &[u8], chunks_end: u64) -> Option<Vec<Chunk>> {
    let mut chunks = Vec::with_capacity(entries.len() / ENTRY_BYTES);
    let mut position = chunks_end;
    for entry in entries.rchunks(ENTRY_BYTES) {
        let length = u32_at(entry, 0).filter(|length| *length as usize <= CHUNK_BYTES)?;
        position = position.checked_sub(length.into())?;
        chunks.push(Chunk { position, length, crc: u32_at(entry, 4)? });
    }
    chunks.reverse();
    Some(chunks)
}

impl VfsFile for IndexCopy {
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        if !self.index.contains(&position) {
            return Ok(0);
        }

        let distance = position - self.index.start;
        let chunk = match self.chunk((distance / CHUNK_BYTES as u64) as usize) {
            Ok(chunk) => chunk,
            Err(DataFileError::Io { source, .. }) => return Err(source),
            // This kind of error counts as damage.
            Err(error @ (DataFileError::Corrupt(_) | DataFileError::OtherVersion { .. })) => {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, error));
            }
        };
        io::Read::read(&mut &chunk[(distance % CHUNK_BYTES as u64) as usize..], buffer)
    }

    fn pwrite(&self, _: &[u8], _: u64) -> io::Result<usize> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn fdatasync(&self) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.index.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::sim::SimFs;
    use crate::fs::vfs::{self, Vfs};
    use crate::random::Random;

    #[test]
    fn copy_has_the_index_at_its_positions_across_chunks_of_both_forms() {
        let index = [Random::new(1).bytes(CHUNK_BYTES + 7), vec![1; CHUNK_BYTES]].concat();
        let stored = encode(&index, FileId(7));
        assert!(stored.len() < CHUNK_BYTES + 200);

        let sim = SimFs::new(1);
        vfs::write_all(&*sim.create("a").expect("new"), &stored, 0).expect("writes");
        let file = NamedFile::open(&sim, "a".into()).expect("exists");
        assert!(IndexCopy::open(&file, FileId(8), DataFileKind::Adopted).is_err());

        let copy = IndexCopy::open(&file, FileId(7), DataFileKind::Adopted).expect("as written");
        let read = copy.into_file().read_some(HEADER_BYTES as u64 + 3, index.len());
        assert_eq!(read.expect("as written"), index[3..]);
    }
}
