//! The buffer for a pack before its upload, or for the changed rows of a snapshot.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::fs::vfs::VfsFile;

/// A file in memory that is written without gaps.
#[derive(Debug, Default)]
pub(crate) struct MemoryFile(Mutex<Vec<u8>>);

impl MemoryFile {
    pub(crate) fn content(&self) -> MutexGuard<'_, Vec<u8>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl VfsFile for MemoryFile {
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let content = self.content();
        io::Read::read(&mut content.get(position as usize..).unwrap_or_default(), buffer)
    }

    fn pwrite(&self, bytes: &[u8], position: u64) -> io::Result<usize> {
        let mut content = self.content();
        if position > content.len() as u64 {
            return Err(io::ErrorKind::Unsupported.into());
        }

        let existing = &mut content[position as usize..];
        let (overwritten, appended) = bytes.split_at(bytes.len().min(existing.len()));
        existing[..overwritten.len()].copy_from_slice(overwritten);
        content.extend_from_slice(appended);
        Ok(bytes.len())
    }

    fn fdatasync(&self) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.content().len() as u64)
    }
}
