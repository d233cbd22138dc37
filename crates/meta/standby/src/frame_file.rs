//! A file of frames with checksums, which is either written or read from its start.
//!
//! ```text
//! frame   [length: u32 BE][crc32c of the content: u32 BE][content]
//! ```

use std::io;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use consensus::FRAME_BYTES_MAX;
use storage_journal::vfs::{self, Vfs, VfsFile};

use crate::message::refuse;

const HEADER_BYTES: usize = 8;

/// The number of bytes after which a file is synced, so that no sync takes long.
const SYNC_BYTES: u64 = 32 << 20;

pub(crate) struct FrameFile {
    file: Arc<dyn VfsFile>,
    position: u64,
    synced: u64,
}

impl FrameFile {
    /// Creates an empty file in place of an existing one.
    pub(crate) fn create(files: &dyn Vfs, name: &str) -> io::Result<Self> {
        remove(files, name)?;
        let file = files.create(name)?;
        files.fsync_dir("")?;
        Ok(Self { file, position: 0, synced: 0 })
    }

    pub(crate) fn open(files: &dyn Vfs, name: &str) -> io::Result<Self> {
        Ok(Self { file: files.open(name)?, position: 0, synced: 0 })
    }

    pub(crate) fn write(&mut self, frame: &[u8]) -> io::Result<()> {
        let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
        let header = [length, crc32c::crc32c(frame)].map(u32::to_be_bytes);
        for part in [header.as_flattened(), frame] {
            vfs::write_all(&*self.file, part, self.position)?;
            self.position += part.len() as u64;
        }
        if self.position - self.synced >= SYNC_BYTES { self.sync() } else { Ok(()) }
    }

    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.synced = self.position;
        self.file.fdatasync()
    }

    pub(crate) fn read(&mut self) -> io::Result<Bytes> {
        let mut header = self.take(HEADER_BYTES)?;
        let frame = self.take(FRAME_BYTES_MAX.min(header.get_u32() as usize))?;
        if crc32c::crc32c(&frame) != header.get_u32() {
            return refuse("a file in shards/standby is damaged");
        }
        Ok(frame)
    }

    fn take(&mut self, length: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; length];
        if vfs::read_full(&*self.file, &mut bytes, self.position)? < length {
            return refuse("a file in shards/standby is incomplete");
        }
        self.position += length as u64;
        Ok(bytes.into())
    }
}

/// Removes a file if it exists.
pub(crate) fn remove(files: &dyn Vfs, name: &str) -> io::Result<()> {
    if files.exists(name)? { files.remove(name) } else { Ok(()) }
}
