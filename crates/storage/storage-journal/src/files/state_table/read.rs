//! Scans, point lookups and verification of a state table.
//!
//! The index has a fence for each block: the shortest prefix of its first key that is greater than
//! the previous key, truncated to [`FENCE_BYTES_MAX`].

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::files::FileId;
use crate::files::state_table::Entry;
use crate::files::state_table::layout::{
    Block, BlockRef, FENCE_BYTES_MAX, FOOTER_BYTES, Footer, HEADER_BYTES, ReadError,
    TableCorruption, fence, name, read_header, read_index,
};
use crate::fs::vfs::{self, Vfs, VfsFile};

/// The maximum read-ahead of a scan.
const READ_AHEAD_BYTES: usize = 1 << 20;
/// The read-ahead of a short scan grows by this factor with each read, starting from this size.
const READ_AHEAD_GROWTH: usize = 4;
const READ_AHEAD_START_BYTES: usize = 16 << 10;

/// An open state table. Its index is in memory and its entries are on disk.
#[derive(Clone, Debug)]
pub struct Table {
    file: Arc<dyn VfsFile>,
    id: FileId,
    seed: u32,
    bytes: u64,
    entries: u64,
    index: Arc<[BlockRef]>,
}

impl Table {
    /// Opens a table and validates its header, footer and index, but not its entries.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if the file is missing, corrupt or too new.
    pub fn open(vfs: &dyn Vfs, id: FileId) -> Result<Self, ReadError> {
        let file = vfs.open(&name(id)).map_err(|source| ReadError::Io { id, source })?;
        Self::load(file, id)
    }

    pub(super) fn load(file: Arc<dyn VfsFile>, id: FileId) -> Result<Self, ReadError> {
        let corrupt = |position, reason| ReadError::Corrupt { id, position, reason };
        let bytes = file.length().map_err(|source| ReadError::Io { id, source })?;
        let footer_at = bytes
            .checked_sub(FOOTER_BYTES as u64)
            .filter(|at| *at >= HEADER_BYTES as u64)
            .ok_or(corrupt(0, TableCorruption::Short))?;

        let read = |position, length| read_exactly(file.as_ref(), id, position, length);
        let seed = read_header(&read(0, HEADER_BYTES)?, id)?;
        let footer = Footer::decode(&read(footer_at, FOOTER_BYTES)?, id, seed, bytes)
            .ok_or(corrupt(footer_at, TableCorruption::Footer))?;

        let bad_index = || corrupt(footer.index_position, TableCorruption::Index);
        let index_length = usize::try_from(footer.index_length).map_err(|_| bad_index())?;
        let index = Bytes::from(read(footer.index_position, index_length)?);
        if crc32c::crc32c_append(seed, &index) != footer.index_crc {
            return Err(bad_index());
        }
        let index = read_index(&index, &footer).ok_or_else(bad_index)?.into();
        Ok(Self { file, id, seed, bytes, entries: footer.entries, index })
    }

    /// Returns the file id.
    pub fn id(&self) -> FileId {
        self.id
    }

    /// Returns the file length.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of entries, including tombstones.
    pub fn len(&self) -> u64 {
        self.entries
    }

    /// Returns `true` if the table has no entries.
    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }

    /// Returns all entries in order, using large reads. Keys and values share their block's buffer.
    pub fn entries(&self) -> Entries<'_> {
        Entries::new(self, 0, READ_AHEAD_BYTES)
    }

    /// Returns the entries from the first key at or after `from`.
    ///
    /// The read-ahead starts at one block and grows, so a short scan is cheap.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if the blocks that determine the start cannot be read.
    pub fn range(&self, from: &[u8]) -> Result<Entries<'_>, ReadError> {
        let start = self.block_of(from)?.unwrap_or_default();
        let mut entries = Entries::new(self, start, 0);
        entries.from = Some(Bytes::copy_from_slice(from));
        Ok(entries)
    }

    /// Looks up a key. Returns `None` if it is absent and `Some(None)` for a tombstone.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if the block of the key cannot be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<Option<Bytes>>, ReadError> {
        let Some(block_ref) = self.block_of(key)?.and_then(|index| self.index.get(index)) else {
            return Ok(None);
        };
        let mut block = self.read_block(block_ref)?;
        while let Some((found, value)) =
            block.next().map_err(|reason| self.bad(block_ref, reason))?
        {
            if found >= key {
                return Ok((found == key).then_some(value));
            }
        }
        Ok(None)
    }

    /// Reads the whole file and returns all errors.
    ///
    /// This detects every flipped bit, missing byte and added byte.
    pub fn verify(&self) -> Vec<ReadError> {
        // Loading the table again checks its header, footer and index.
        match Self::load(self.file.clone(), self.id) {
            Err(error) => return vec![error],
            Ok(reloaded) if reloaded.seed != self.seed || reloaded.index != self.index => {
                let reason = TableCorruption::Index;
                return vec![ReadError::Corrupt { id: self.id, position: 0, reason }];
            }
            Ok(_) => {}
        }

        let mut errors = Vec::new();
        let mut entries = 0;
        let mut last_key: Option<Bytes> = None;
        for block_ref in self.index.iter() {
            match self.verify_block(block_ref, &mut last_key) {
                Ok(count) => entries += count,
                Err(error) => {
                    errors.push(error);
                    last_key = None;
                }
            }
        }

        if errors.is_empty() && entries != self.entries {
            let position = self.bytes - FOOTER_BYTES as u64;
            let reason = TableCorruption::Count;
            errors.push(ReadError::Corrupt { id: self.id, position, reason });
        }
        errors
    }

    /// Checks a block that follows the key `last`, updates that key, and returns the entry count.
    fn verify_block(
        &self,
        block_ref: &BlockRef,
        last: &mut Option<Bytes>,
    ) -> Result<u64, ReadError> {
        let mut block = self.read_block(block_ref)?;
        let mut entries = 0;
        while let Some((key, _)) = block.next().map_err(|reason| self.bad(block_ref, reason))? {
            // After a corrupt block the previous key is unknown, so the fence cannot be checked.
            let can_check_fence = last.is_some() || block_ref.position == HEADER_BYTES as u64;
            let has_wrong_fence =
                entries == 0 && can_check_fence && fence(last.as_deref(), &key) != block_ref.fence;
            if has_wrong_fence || last.as_ref().is_some_and(|last| *last >= key) {
                return Err(self.bad(block_ref, TableCorruption::Order));
            }
            *last = Some(key);
            entries += 1;
        }
        Ok(entries)
    }

    fn bad(&self, block_ref: &BlockRef, reason: TableCorruption) -> ReadError {
        ReadError::Corrupt { id: self.id, position: block_ref.position, reason }
    }

    fn read_block(&self, block_ref: &BlockRef) -> Result<Block, ReadError> {
        let file = self.file.as_ref();
        let bytes = read_exactly(file, self.id, block_ref.position, block_ref.length as usize)?;
        Block::new(bytes.into(), block_ref, self.seed).map_err(|reason| self.bad(block_ref, reason))
    }

    fn first_key(&self, index: usize) -> Result<Option<Bytes>, ReadError> {
        let Some(block_ref) = self.index.get(index) else { return Ok(None) };
        let first =
            self.read_block(block_ref)?.next().map_err(|reason| self.bad(block_ref, reason))?;
        Ok(first.map(|(key, _)| key))
    }

    /// Returns the only block that can contain `key`: the last one that starts at or before it.
    /// Returns `None` if the key precedes all blocks.
    fn block_of(&self, key: &[u8]) -> Result<Option<usize>, ReadError> {
        // Normally this is the last block whose fence is not above the key.
        let mut end = self.index.partition_point(|block| block.fence <= key);
        let Some(last) = end.checked_sub(1).and_then(|last| self.index.get(last)) else {
            return Ok(None);
        };
        let is_ambiguous = last.fence.len() >= FENCE_BYTES_MAX && key.starts_with(&last.fence);
        if !is_ambiguous {
            return Ok(Some(end - 1));
        }

        // The key starts with a truncated fence, which several blocks can share. Search them by
        // their first keys.
        let mut start = self.index.partition_point(|block| block.fence < last.fence);
        while start < end {
            let middle = start + (end - start) / 2;
            if self.first_key(middle)?.is_some_and(|first| first <= key) {
                start = middle + 1;
            } else {
                end = middle;
            }
        }
        Ok(start.checked_sub(1))
    }
}

/// Opens and verifies a table. See [`Table::verify`].
pub fn verify(vfs: &dyn Vfs, id: FileId) -> Vec<ReadError> {
    Table::open(vfs, id).map_or_else(|error| vec![error], |table| table.verify())
}

/// Reads exactly `length` bytes.
fn read_exactly(
    file: &dyn VfsFile,
    id: FileId,
    position: u64,
    length: usize,
) -> Result<Vec<u8>, ReadError> {
    let mut bytes = vec![0; length];
    read_into(file, id, position, &mut bytes)?;
    Ok(bytes)
}

fn read_into(
    file: &dyn VfsFile,
    id: FileId,
    position: u64,
    bytes: &mut [u8],
) -> Result<(), ReadError> {
    match vfs::read_full(file, bytes, position) {
        Ok(read) if read == bytes.len() => Ok(()),
        Ok(_) => {
            let source = io::ErrorKind::UnexpectedEof.into();
            Err(ReadError::Io { id, source })
        }
        Err(source) => Err(ReadError::Io { id, source }),
    }
}

/// An iterator over the entries of a table, in key order. It ends after the first error.
#[derive(Debug)]
pub struct Entries<'a> {
    table: &'a Table,
    /// The block that comes after the current one.
    next_block: usize,
    block: Option<Block>,
    /// The read-ahead buffer and its position in the file.
    buffer: Vec<u8>,
    buffer_at: u64,
    /// The size of the next read, which grows to [`READ_AHEAD_BYTES`].
    ahead: usize,
    /// Keys below this one are skipped.
    from: Option<Bytes>,
}

impl<'a> Entries<'a> {
    fn new(table: &'a Table, next_block: usize, ahead: usize) -> Self {
        Self { table, next_block, block: None, buffer: Vec::new(), buffer_at: 0, ahead, from: None }
    }

    /// Returns the next entry, and loads the next block when the current one has ended.
    fn step(&mut self) -> Result<Option<Entry>, ReadError> {
        loop {
            let Some(block) = &mut self.block else {
                let Some(block_ref) = self.table.index.get(self.next_block) else {
                    return Ok(None);
                };
                self.block = Some(self.load(block_ref)?);
                self.next_block += 1;
                continue;
            };

            match block.next() {
                // Skip the keys before the start of the range.
                Ok(Some((key, _))) if self.from.as_ref().is_some_and(|from| key < *from) => {}
                Ok(Some(entry)) => {
                    self.from = None;
                    return Ok(Some(entry));
                }
                Ok(None) => self.block = None,
                Err(reason) => {
                    let block_ref = self.table.index.get(self.next_block.saturating_sub(1));
                    let position = block_ref.map_or(0, |block_ref| block_ref.position);
                    return Err(ReadError::Corrupt { id: self.table.id, position, reason });
                }
            }
        }
    }

    /// Returns a block from the read-ahead buffer, refilling the buffer if necessary.
    fn load(&mut self, block_ref: &BlockRef) -> Result<Block, ReadError> {
        if block_ref.length as usize > READ_AHEAD_BYTES {
            return self.table.read_block(block_ref);
        }

        if self.buffered(block_ref).is_none() {
            // The read includes as many whole following blocks as the read-ahead permits.
            let mut length = block_ref.length as usize;
            for next in self.table.index.iter().skip(self.next_block + 1) {
                if length + next.length as usize > self.ahead {
                    break;
                }
                length += next.length as usize;
            }

            let grown = self.ahead.max(READ_AHEAD_START_BYTES) * READ_AHEAD_GROWTH;
            self.ahead = grown.min(READ_AHEAD_BYTES);
            self.buffer.resize(length, 0);
            self.buffer_at = block_ref.position;
            let table = self.table;
            read_into(table.file.as_ref(), table.id, block_ref.position, &mut self.buffer)?;
        }

        let bytes = Bytes::copy_from_slice(self.buffered(block_ref).unwrap_or_default());
        let table = self.table;
        Block::new(bytes, block_ref, table.seed).map_err(|reason| table.bad(block_ref, reason))
    }

    /// Returns the bytes of a block if the read-ahead buffer has all of them.
    fn buffered(&self, block_ref: &BlockRef) -> Option<&[u8]> {
        let start = usize::try_from(block_ref.position.checked_sub(self.buffer_at)?).ok()?;
        self.buffer.get(start..start.checked_add(block_ref.length as usize)?)
    }
}

impl Iterator for Entries<'_> {
    type Item = Result<Entry, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if step.is_err() {
            self.block = None;
            self.next_block = self.table.index.len();
        }
        step.transpose()
    }
}
