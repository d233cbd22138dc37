//! Writes a state table in one pass with one fsync.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::files::FileId;
use crate::files::memory_file::MemoryFile;
use crate::files::state_table::Table;
use crate::files::state_table::layout::{
    BLOCK_BYTES, BLOCK_HEADER_BYTES, BlockRef, ENTRY_HEADER_BYTES, Footer, KEY_BYTES_MAX,
    VALUE_BYTES_MAX, block_crc, fence, header, name,
};
use crate::format::frame::put;
use crate::fs::vfs::{self, Vfs, VfsFile};

/// The size of the write buffer.
const BUFFER_BYTES: usize = 1 << 20;

/// The size of a written table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableStats {
    /// Length of the file.
    pub bytes: u64,
    /// Entries in it, tombstones included.
    pub entries: u64,
}

/// Writes a new state table. The keys must be strictly ascending.
///
/// Memory usage is 1 MiB, plus one block, plus the index, which is below 1% of the file size.
///
/// # Durability
///
/// The contents are durable when this returns. The name is durable once the caller syncs the
/// directory.
///
/// # Errors
///
/// Returns any I/O error, or `InvalidInput` if the keys are not ascending or an entry is too long.
/// The incomplete file is removed if possible.
pub fn write<K: AsRef<[u8]>>(
    vfs: &dyn Vfs,
    id: FileId,
    entries: impl Iterator<Item = (K, Option<Bytes>)>,
) -> io::Result<TableStats> {
    write_results(vfs, id, entries.map(Ok))
}

/// Like [`write()`], for a fallible source.
pub(super) fn write_results<K: AsRef<[u8]>>(
    vfs: &dyn Vfs,
    id: FileId,
    entries: impl Iterator<Item = io::Result<(K, Option<Bytes>)>>,
) -> io::Result<TableStats> {
    let name = name(id);
    let file = vfs.create(&name)?;
    let written = Writer::new(file, id).and_then(|writer| writer.take_all(entries));
    if written.is_err()
        && let Err(error) = vfs.remove(&name)
    {
        tracing::warn!(%name, %error, "failed to remove an incomplete state table; the next startup removes it");
    }
    written
}

/// Like [`write()`], but keeps the table in memory.
pub(crate) fn in_memory<K: AsRef<[u8]>>(
    entries: impl Iterator<Item = (K, Option<Bytes>)>,
) -> io::Result<Table> {
    // No file has this id, because the boot counter starts at 1.
    let id = FileId(0);
    let file = Arc::<MemoryFile>::default();
    Writer::new(file.clone(), id)?.take_all(entries.map(Ok))?;
    Ok(Table::load(file, id)?)
}

/// A state table that is being written. After an error, the caller must remove its file.
#[derive(Debug)]
pub(crate) struct Writer {
    file: Arc<dyn VfsFile>,
    id: FileId,
    seed: u32,
    /// Bytes that are not written yet, at most [`BUFFER_BYTES`].
    buffer: Vec<u8>,
    /// The file position of the buffer.
    flushed: u64,
    /// The current block, which is empty before its first entry.
    block: Vec<u8>,
    block_entries: u32,
    /// The fence of that block.
    fence: Bytes,
    index: Vec<u8>,
    blocks: u32,
    entries: u64,
    last_key: Vec<u8>,
}

impl Writer {
    pub(crate) fn create(vfs: &dyn Vfs, id: FileId) -> io::Result<Self> {
        Self::new(vfs.create(&name(id))?, id)
    }

    fn new(file: Arc<dyn VfsFile>, id: FileId) -> io::Result<Self> {
        let (header, seed) = header(id);
        let mut writer = Self {
            file,
            id,
            seed,
            buffer: Vec::with_capacity(BUFFER_BYTES),
            flushed: 0,
            block: Vec::with_capacity(BLOCK_BYTES),
            block_entries: 0,
            fence: Bytes::new(),
            index: Vec::new(),
            blocks: 0,
            entries: 0,
            last_key: Vec::new(),
        };
        writer.emit(&header)?;
        Ok(writer)
    }

    fn take_all<K: AsRef<[u8]>>(
        mut self,
        entries: impl Iterator<Item = io::Result<(K, Option<Bytes>)>>,
    ) -> io::Result<TableStats> {
        for entry in entries {
            let (key, value) = entry?;
            self.push(key.as_ref(), value.as_ref())?;
        }
        self.finish()
    }

    /// Adds an entry, whose key must be greater than the previous one. A `value` of `None` is a
    /// tombstone, which marks the key as deleted.
    pub(crate) fn push(&mut self, key: &[u8], value: Option<&Bytes>) -> io::Result<()> {
        let ascends = self.entries == 0 || self.last_key.as_slice() < key;
        let value_length = value.map_or(0, Bytes::len);
        if !ascends || key.len() > KEY_BYTES_MAX || value_length > VALUE_BYTES_MAX {
            let reason = if ascends { "entry too long" } else { "keys are not ascending" };
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }

        let length = ENTRY_HEADER_BYTES + key.len() + value_length;
        if self.block_entries > 0 && self.block.len() + length > BLOCK_BYTES {
            self.close_block(&[])?;
        }
        if self.block_entries == 0 {
            // Start a block. Its fence is the key prefix that separates it from the previous block
            // in the index.
            let last = (self.entries > 0).then_some(self.last_key.as_slice());
            self.fence = Bytes::copy_from_slice(fence(last, key));
            self.block.resize(BLOCK_HEADER_BYTES, 0);
        }

        // The length is stored plus 1, because 0 marks a tombstone.
        let value_wire = value.map_or(0, |value| value.len() as u32 + 1);
        self.block.extend_from_slice(&(key.len() as u32).to_le_bytes());
        self.block.extend_from_slice(&value_wire.to_le_bytes());
        self.block.extend_from_slice(key);

        self.block_entries += 1;
        self.entries += 1;
        self.last_key.clear();
        self.last_key.extend_from_slice(key);

        let value = value.map_or(&[][..], |value| value);
        if BLOCK_HEADER_BYTES + length > BLOCK_BYTES {
            // The entry fills a block by itself, so write the value without copying it.
            return self.close_block(value);
        }
        self.block.extend_from_slice(value);
        Ok(())
    }

    /// Finishes the current block, with `rest` appended to it.
    fn close_block(&mut self, rest: &[u8]) -> io::Result<()> {
        let length = (self.block.len() + rest.len()) as u32;
        put(&mut self.block, 0, &length.to_le_bytes());
        put(&mut self.block, 8, &self.block_entries.to_le_bytes());
        let crc = crc32c::crc32c_append(block_crc(self.seed, &self.block), rest);
        put(&mut self.block, 4, &crc.to_le_bytes());

        let position = self.flushed + self.buffer.len() as u64;
        let fence = std::mem::take(&mut self.fence);
        BlockRef { position, length, crc, fence }.encode(&mut self.index);

        let mut block = std::mem::take(&mut self.block);
        self.emit(&block)?;
        self.emit(rest)?;
        block.clear();
        self.block = block;
        self.block_entries = 0;
        self.blocks += 1;
        Ok(())
    }

    /// Writes the index, and syncs the file.
    pub(crate) fn finish(mut self) -> io::Result<TableStats> {
        if self.block_entries > 0 {
            self.close_block(&[])?;
        }

        let index = std::mem::take(&mut self.index);
        let footer = Footer {
            index_position: self.flushed + self.buffer.len() as u64,
            index_length: index.len() as u64,
            index_crc: crc32c::crc32c_append(self.seed, &index),
            blocks: self.blocks,
            entries: self.entries,
        };

        self.emit(&index)?;
        self.emit(&footer.encode(self.id, self.seed))?;
        self.flush()?;
        self.file.fdatasync()?;
        Ok(TableStats { bytes: self.flushed, entries: self.entries })
    }

    fn emit(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.buffer.len() + bytes.len() > BUFFER_BYTES {
            self.flush()?;
        }
        if bytes.len() > BUFFER_BYTES {
            vfs::write_all(self.file.as_ref(), bytes, self.flushed)?;
            self.flushed += bytes.len() as u64;
        } else {
            self.buffer.extend_from_slice(bytes);
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        vfs::write_all(self.file.as_ref(), &self.buffer, self.flushed)?;
        self.flushed += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}
