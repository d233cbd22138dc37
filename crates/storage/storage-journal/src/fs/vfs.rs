//! The file system interface of the engine, which lets tests substitute a simulated disk.
//!
//! A [`Vfs`] represents one data directory. Names are relative to it and use `/` as the separator.
//! The directory itself is `""`. There is no buffering: `pwrite` passes data to the operating
//! system, and only `fdatasync` and `fsync_dir` make it durable.

use std::fmt::Debug;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::fs::deletion;

/// The size and type of the file system that holds a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The used and the available bytes. As in the percentage that `df` shows, blocks that the file
    /// system reserves for other users do not count.
    pub total: u64,
    /// The bytes available to this process, including `reclaimable`.
    pub available: u64,
    /// The bytes that a [`Reclaimable`] holds.
    pub reclaimable: u64,
    /// `true` if blocks are overwritten in place. `false` for copy-on-write file systems, where
    /// recycling files has no benefit.
    pub rewrites: bool,
}

impl DiskSpace {
    /// Returns the bytes that `df` shows as used, which include the reclaimable ones.
    pub(crate) fn used(self) -> u64 {
        self.total.saturating_sub(self.available) + self.reclaimable
    }
}

/// Files on the disk of a data directory that give up their space when a write needs it.
pub trait Reclaimable: Debug + Send + Sync {
    /// Returns their disk space in bytes.
    fn reclaimable_bytes(&self) -> u64;

    /// Frees a part of that space, and leaves it free for some time. Returns `false` if there was
    /// none. Blocks.
    fn reclaim(&self) -> bool;
}

/// Runs an operation that needs space, and repeats it while space can be reclaimed for it.
fn with_space<T>(
    reclaimable: Option<&dyn Reclaimable>,
    mut operation: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let Some(reclaimable) = reclaimable else { return operation() };
    loop {
        let result = operation();
        if !result.as_ref().is_err_and(is_full) {
            return result;
        }
        if !reclaimable.reclaim() {
            // Another shard can have reclaimed the rest since the failure.
            return operation();
        }
    }
}

/// The name of the data directory itself, for [`Vfs::list`] and [`Vfs::fsync_dir`].
pub(crate) const ROOT_DIR: &str = "";

/// The file operations on one data directory.
pub trait Vfs: Debug + Send + Sync {
    /// Creates an empty file that must not exist yet.
    ///
    /// # Errors
    ///
    /// Returns `AlreadyExists` or any other I/O error.
    fn create(&self, name: &str) -> io::Result<Arc<dyn VfsFile>>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    ///
    /// Returns `NotFound` or any other I/O error.
    fn open(&self, name: &str) -> io::Result<Arc<dyn VfsFile>>;

    /// Returns `true` if the file exists. Implementations should avoid using a file descriptor.
    ///
    /// # Errors
    ///
    /// Returns any I/O error.
    fn exists(&self, name: &str) -> io::Result<bool> {
        match self.open(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            opened => opened.map(|_| true),
        }
    }

    /// Creates a directory unless it already exists.
    ///
    /// # Errors
    ///
    /// Returns any I/O error.
    fn create_dir(&self, name: &str) -> io::Result<()>;

    /// Renames a file within one directory, replacing the target.
    ///
    /// # Errors
    ///
    /// Returns `NotFound`, `InvalidInput` if the directories differ, or any other I/O error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Gives a file a second name, which must not exist yet. The default does not support this.
    ///
    /// # Errors
    ///
    /// Returns `Unsupported`, `AlreadyExists` or any other I/O error.
    fn link(&self, existing: &str, new: &str) -> io::Result<()> {
        let _ = (existing, new);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Removes a file. Open handles can still read it.
    ///
    /// # Errors
    ///
    /// Returns `NotFound` or any other I/O error.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns the sorted names of the files in a directory, without the directory prefix.
    ///
    /// # Errors
    ///
    /// Returns any I/O error.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Makes the creations, renames and removals in a directory durable.
    ///
    /// # Errors
    ///
    /// Returns any I/O error. As with `fdatasync`, a retry proves nothing.
    fn fsync_dir(&self, dir: &str) -> io::Result<()>;

    /// Takes an exclusive lock, which is released when the value is dropped or the process exits.
    ///
    /// # Errors
    ///
    /// Returns `WouldBlock` if another process holds the lock, or `NotFound` if the lock file does
    /// not exist and cannot be created.
    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>>;

    /// Returns the size of the file system, if it is known.
    fn space(&self) -> Option<DiskSpace> {
        None
    }
}

/// An open file; all positions are explicit, so it can be shared between threads.
pub trait VfsFile: Debug + Send + Sync {
    /// Reads up to `buffer.len()` bytes, or fewer at the end of the file.
    ///
    /// # Errors
    ///
    /// Returns any I/O error.
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize>;

    /// Reads as many of `length` bytes as are in the page cache, without waiting for the disk. The
    /// default finds none.
    ///
    /// # Errors
    ///
    /// Returns `WouldBlock` or any other I/O error, also if the file system cannot read this way.
    fn read_cached(&self, position: u64, length: usize) -> io::Result<Vec<u8>> {
        let _ = (position, length);
        Err(io::ErrorKind::WouldBlock.into())
    }

    /// Reads up to `length` bytes into a new buffer, or fewer at the end of the file.
    ///
    /// # Errors
    ///
    /// Returns any I/O error.
    fn read_to_vec(&self, position: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut buffer = vec![0; length];
        let read = read_full(self, &mut buffer, position)?;
        buffer.truncate(read);
        Ok(buffer)
    }

    /// Returns the place from which a read on the current thread would get its bytes.
    fn source(&self) -> storage::ReadSource {
        storage::ReadSource::Disk
    }

    /// Writes a prefix of `bytes` and returns its length. See [`write_all`].
    ///
    /// # Errors
    ///
    /// Returns `StorageFull` or any other I/O error.
    fn pwrite(&self, bytes: &[u8], position: u64) -> io::Result<usize>;

    /// Makes the written data and the file length durable.
    ///
    /// # Errors
    ///
    /// Returns any I/O error. The kernel may have dropped the dirty pages, so a successful retry
    /// proves nothing.
    fn fdatasync(&self) -> io::Result<()>;

    /// Extends the file to `length` with zeros, and allocates the space if the file system can.
    ///
    /// # Errors
    ///
    /// Returns `StorageFull` or any other I/O error.
    fn allocate(&self, length: u64) -> io::Result<()>;

    /// Returns the length in bytes.
    ///
    /// # Errors
    ///
    /// Returns any I/O error.
    fn length(&self) -> io::Result<u64>;

    /// Returns `false` only if the file is known to have at most one name.
    fn is_linked(&self) -> bool {
        false
    }

    /// Frees the space after `length`, if supported. The default does nothing.
    ///
    /// # Errors
    ///
    /// Returns any I/O error.
    fn truncate(&self, length: u64) -> io::Result<()> {
        let _ = length;
        Ok(())
    }

    /// Advises the operating system to drop the file's clean pages from the page cache.
    fn evict_from_cache(&self) {}

    /// Advises the operating system to write a range of bytes to the disk, and waits for that. The
    /// bytes do not become durable.
    fn write_back(&self, range: Range<u64>) {
        let _ = range;
    }

    /// Advises the operating system to start reading a range of bytes into the page cache.
    fn prefetch(&self, range: Range<u64>) {
        let _ = range;
    }

    /// Advises the operating system to read no more than is requested through this handle.
    fn disable_read_ahead(&self) {}
}

/// Background work syncs a file after this many bytes, so that a WAL fsync never waits for more. They
/// take 16 ms on a cloud volume with 125 MiB/s.
pub const SYNC_BYTES: u64 = 2 << 20;

/// A lock that is held as long as the value lives.
pub trait Lock: Debug + Send + Sync {}

/// Writes all of `bytes`, continuing after short writes.
///
/// # Errors
///
/// Returns the first I/O error, or `WriteZero`.
pub fn write_all(file: &dyn VfsFile, bytes: &[u8], position: u64) -> io::Result<()> {
    write_counted(file, bytes, position).map_err(|(_, error)| error)
}

/// Like [`write_all`], but an error includes the number of bytes written before it.
///
/// # Errors
///
/// Returns the first I/O error, or `WriteZero`.
pub fn write_counted(
    file: &dyn VfsFile,
    bytes: &[u8],
    position: u64,
) -> Result<(), (usize, io::Error)> {
    let mut done = 0;
    while let Some(rest) = bytes.get(done..).filter(|rest| !rest.is_empty()) {
        match file.pwrite(rest, position + done as u64) {
            Ok(0) => return Err((done, io::ErrorKind::WriteZero.into())),
            Ok(written) => done += written,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err((done, error)),
        }
    }
    Ok(())
}

/// Removes a file if it exists.
pub(crate) fn remove_if_there(vfs: &dyn Vfs, name: &str) -> io::Result<()> {
    match vfs.remove(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

/// Returns `true` if the disk is full or the quota is exceeded.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns `true` if writing is not permitted, which means that nothing was written.
pub(crate) fn is_forbidden(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied)
}

/// Returns `true` if the device or the file system reports that the stored bytes are unreadable.
pub(crate) fn is_media_error(error: &io::Error) -> bool {
    platform::is_media_error(error)
}

/// Returns `true` if a read failed because the file is missing, truncated or has a bad sector.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    is_media_error(error)
        || matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof)
}

/// Reads up to `length` bytes at `position`, with zeros in place of unreadable sectors.
pub(crate) fn read_damaged(file: &dyn VfsFile, position: u64, length: u64) -> io::Result<Vec<u8>> {
    const SECTOR_BYTES: usize = 4096;
    let length = length.min(file.length()?.saturating_sub(position));
    let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    if read_full(file, &mut bytes, position).is_ok() {
        return Ok(bytes);
    }

    for (sector, at) in bytes.chunks_mut(SECTOR_BYTES).zip((position..).step_by(SECTOR_BYTES)) {
        match read_full(file, sector, at) {
            Ok(_) => {}
            Err(error) if is_media_error(&error) => sector.fill(0),
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

/// Reads until `buffer` is full or the file ends, and returns the number of bytes read.
///
/// # Errors
///
/// Returns the first I/O error.
pub fn read_full(
    file: &(impl VfsFile + ?Sized),
    buffer: &mut [u8],
    position: u64,
) -> io::Result<usize> {
    let mut done = 0;
    while let Some(rest) = buffer.get_mut(done..).filter(|rest| !rest.is_empty()) {
        match file.pread(rest, position + done as u64) {
            Ok(0) => break,
            Ok(read) => done += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

/// Reads `length` bytes, or fewer at the end of the file. A thread that must not block gets all of
/// them from the page cache, or an error.
pub(crate) fn read_bytes(file: &dyn VfsFile, position: u64, length: usize) -> io::Result<Bytes> {
    if !storage::may_block() && length > 0 {
        let cached = file.read_cached(position, length)?;
        let is_whole = cached.len() == length;
        return if is_whole { Ok(cached.into()) } else { Err(io::ErrorKind::WouldBlock.into()) };
    }

    Ok(file.read_to_vec(position, length)?.into())
}

/// Reserves `bytes` of memory for batches from a file. `largest` is the size of the largest one.
/// The error is `WouldBlock` if a reader thread must repeat the read.
#[inline]
pub(crate) fn reserve_batches(
    file: &dyn VfsFile,
    bytes: usize,
    largest: usize,
) -> io::Result<storage::Reservation> {
    // A worker cannot wait for room, and its reads are not charged.
    if largest > storage::LARGE_BATCH_BYTES && !storage::may_block() {
        return Err(io::ErrorKind::WouldBlock.into());
    }
    storage::reserve(bytes, file.source()).map_err(|error| match storage::may_block() {
        true => io::Error::other(error),
        false => io::ErrorKind::WouldBlock.into(),
    })
}

/// The directory holds messages, password hashes and keys, so only its owner may access new files.
const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;

fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(path)
}

/// A directory in the operating system's file system.
#[derive(Debug)]
pub struct RealFs {
    root: PathBuf,
    /// Kept open, so that the directory can be synced even at the file descriptor limit.
    dir: fs::File,
    writable: bool,
    reclaimable: Option<Arc<dyn Reclaimable>>,
}

impl RealFs {
    /// Opens the directory at `root`, creating it and its parents if necessary.
    ///
    /// # Errors
    ///
    /// Returns an error if the directory cannot be created or `root` is not a directory.
    pub fn open(root: impl Into<PathBuf>) -> io::Result<Self> {
        let root = root.into();
        create_private_dir(&root)?;
        let dir = fs::File::open(&root)?;
        Ok(Self { root, dir, writable: true, reclaimable: None })
    }

    /// Opens the existing directory at `root` without permitting any change.
    ///
    /// # Errors
    ///
    /// Returns `NotFound` or `NotADirectory`.
    pub fn read_only(root: impl Into<PathBuf>) -> io::Result<Self> {
        let root = root.into();
        let dir = fs::File::open(&root)?;
        if !dir.metadata()?.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        Ok(Self { root, dir, writable: false, reclaimable: None })
    }

    /// Makes the space of other files count as available. No operation fails for lack of space
    /// before they have given it up.
    #[must_use]
    pub fn reclaiming_from(self, reclaimable: Option<Arc<dyn Reclaimable>>) -> Self {
        Self { reclaimable, ..self }
    }

    fn with_space<T>(&self, operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        with_space(self.reclaimable.as_deref(), operation)
    }

    fn share(&self, file: fs::File) -> io::Result<Arc<dyn VfsFile>> {
        deletion::protect(&file)?;
        let reclaimable = self.reclaimable.clone();
        Ok(Arc::new(RealFile { file, writable: self.writable, reclaimable }))
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.writable { Ok(()) } else { Err(io::ErrorKind::ReadOnlyFilesystem.into()) }
    }
}

impl Vfs for RealFs {
    fn create(&self, name: &str) -> io::Result<Arc<dyn VfsFile>> {
        self.check_writable()?;
        let mut options = fs::OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(FILE_MODE);
        self.share(self.with_space(|| options.open(self.root.join(name)))?)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn VfsFile>> {
        let mut options = fs::OpenOptions::new();
        let file = options.read(true).write(self.writable).open(self.root.join(name))?;
        self.share(file)
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        fs::exists(self.root.join(name))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        self.with_space(|| create_private_dir(&self.root.join(name)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_writable()?;
        if Path::new(from).parent() != Path::new(to).parent() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.with_space(|| fs::rename(self.root.join(from), self.root.join(to)))
    }

    fn link(&self, existing: &str, new: &str) -> io::Result<()> {
        self.check_writable()?;
        self.with_space(|| fs::hard_link(self.root.join(existing), self.root.join(new)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.check_writable()?;
        // The space is freed when the last handle is closed, which may be this one.
        let _handle = self.open(name);
        fs::remove_file(self.root.join(name))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.root.join(dir))? {
            let entry = entry?;
            if entry.file_type()?.is_file()
                && let Ok(name) = entry.file_name().into_string()
            {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn fsync_dir(&self, dir: &str) -> io::Result<()> {
        self.check_writable()?;
        match dir {
            "" => self.dir.sync_all(),
            _ => fs::File::open(self.root.join(dir))?.sync_all(),
        }
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(self.writable)
            .create(self.writable)
            .truncate(false)
            .mode(FILE_MODE)
            .open(self.root.join(name))?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(RealLock { _file: file })),
            Err(fs::TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    fn space(&self) -> Option<DiskSpace> {
        let stats = rustix::fs::statfs(&self.root).ok()?;
        let block = u64::try_from(stats.f_bsize).ok()?;
        let reserved = stats.f_bfree.saturating_sub(stats.f_bavail);
        let reclaimable = self.reclaimable.as_ref().map_or(0, |files| files.reclaimable_bytes());
        Some(DiskSpace {
            total: stats.f_blocks.saturating_sub(reserved).saturating_mul(block),
            available: stats.f_bavail.saturating_mul(block).saturating_add(reclaimable),
            reclaimable,
            rewrites: platform::overwrites_in_place(&stats),
        })
    }
}

#[derive(Debug)]
struct RealFile {
    file: fs::File,
    writable: bool,
    reclaimable: Option<Arc<dyn Reclaimable>>,
}

impl Drop for RealFile {
    fn drop(&mut self) {
        if self.writable {
            deletion::before_close(&self.file);
        }
    }
}

impl VfsFile for RealFile {
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        debug_assert!(storage::may_block(), "blocking file read on a thread that serves clients");
        self.file.read_at(buffer, position)
    }

    fn read_cached(&self, position: u64, length: usize) -> io::Result<Vec<u8>> {
        platform::read_cached(&self.file, position, length)
    }

    fn pwrite(&self, bytes: &[u8], position: u64) -> io::Result<usize> {
        with_space(self.reclaimable.as_deref(), || self.file.write_at(bytes, position))
    }

    fn fdatasync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn is_linked(&self) -> bool {
        !self.file.metadata().is_ok_and(|metadata| metadata.nlink() <= 1)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        with_space(self.reclaimable.as_deref(), || platform::allocate(&self.file, length))
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn evict_from_cache(&self) {
        platform::evict_from_cache(&self.file);
    }

    fn write_back(&self, range: Range<u64>) {
        platform::write_back(&self.file, range.start, range.end.saturating_sub(range.start));
    }

    fn prefetch(&self, range: Range<u64>) {
        platform::prefetch(&self.file, range.start, range.end.saturating_sub(range.start));
    }

    fn disable_read_ahead(&self) {
        platform::disable_read_ahead(&self.file);
    }
}

/// The lock ends when the file is closed.
#[derive(Debug)]
struct RealLock {
    _file: fs::File,
}

impl Lock for RealLock {}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// Gives up one byte at a time.
    #[derive(Debug)]
    struct Cache(AtomicU64);

    impl Reclaimable for Cache {
        fn reclaimable_bytes(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }

        fn reclaim(&self) -> bool {
            let less = |bytes: u64| bytes.checked_sub(1);
            self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
        }
    }

    #[test]
    fn write_takes_only_the_space_that_it_needs_and_fails_only_without_any() {
        let cache = Cache(AtomicU64::new(5));
        let write = |needed: u64| {
            with_space(Some(&cache), || match 5 - cache.reclaimable_bytes() >= needed {
                true => Ok(()),
                false => Err(io::ErrorKind::StorageFull.into()),
            })
        };
        assert_eq!((write(3).is_ok(), cache.reclaimable_bytes()), (true, 2));
        assert_eq!((write(6).is_ok(), cache.reclaimable_bytes()), (false, 0));
    }
}
