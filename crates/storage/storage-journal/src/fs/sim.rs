//! A simulated disk for crash tests, on which unsynced data is randomly lost, kept or torn.
//!
//! A [`SimFs`] value represents one process that uses the disk. [`SimFs::crash`] ends that process
//! and returns the next one. All later operations of the old process fail, so threads that outlive
//! the crash are harmless. The seed determines all random choices.
//!
//! Each file consists of its durable bytes and the ordered writes since its last sync. Each
//! directory consists of its durable names and the changes since its last sync. The simulation
//! supports:
//!
//! - Process kills, which keep all data but leave it unsynced.
//! - Power losses, which keep a prefix of the unsynced writes to each sector and any subset of the
//!   name changes.
//! - Failed syncs, writes and reads, and a crash during any operation.
//! - A capacity limit, allocated in blocks of 4 KiB.
//! - A read-only, emptied or removed directory.
//! - Garbage in free files and in newly allocated sectors whose writes were lost.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

mod chunks;
mod disk;
mod garbage;
mod inode;
mod operations;
#[cfg(test)]
mod tests;

use disk::Disk;

/// The kind of crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashModel {
    /// The machine loses power: any subset of the unsynced sectors and names survives.
    Power,
    /// The process is killed. All written data survives.
    Kill,
}

/// A failure of one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `fdatasync` or `fsync_dir` fails; the pages count as clean and stay readable until evicted.
    SyncFails,
    /// A write, create or allocate fails with `StorageFull`. A write may be partly applied.
    NoSpace,
    /// A write succeeds for only a part of its bytes.
    ShortWrite,
    /// A read fails.
    ReadFails,
}

/// Operation counters of the simulated disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Sub)]
pub struct Counts {
    /// Calls of `pwrite`.
    pub writes: u64,
    /// Bytes written.
    pub bytes_written: u64,
    /// Calls of `pread`.
    pub reads: u64,
    /// Bytes read.
    pub bytes_read: u64,
    /// Calls of `fdatasync`.
    pub syncs: u64,
    /// Calls of `fsync_dir`.
    pub dir_syncs: u64,
    /// Files created.
    pub creates: u64,
    /// Files renamed.
    pub renames: u64,
    /// Files removed.
    pub removes: u64,
    /// Operations that failed because the disk was full.
    pub full: u64,
    /// Operations that failed for any reason, excluding those of a dead process.
    pub failures: u64,
    /// Processes that crashed during an operation.
    pub deaths: u64,
}

impl Counts {
    /// Returns the number of file and directory syncs.
    pub fn all_syncs(&self) -> u64 {
        self.syncs + self.dir_syncs
    }
}

/// One process on a simulated disk.
#[derive(Clone, Debug)]
pub struct SimFs {
    disk: Arc<Mutex<Disk>>,
    generation: u64,
}

/// Process lifecycle.
impl SimFs {
    /// Creates an empty disk and its first process.
    pub fn new(seed: u64) -> Self {
        Self { disk: Arc::new(Mutex::new(Disk::new(seed))), generation: 0 }
    }

    /// Ends this process and returns the next one.
    #[must_use]
    pub fn crash(&self, model: CrashModel) -> Self {
        let mut disk = self.disk();
        match model {
            CrashModel::Power => disk.lose_power(),
            CrashModel::Kill => {}
        }
        disk.begin();
        Self { disk: self.disk.clone(), generation: disk.generation }
    }

    /// Copies the disk and returns a new process on the copy, with a different random seed.
    ///
    /// Processes of the original disk have no access to the copy.
    #[must_use]
    pub fn fork(&self, seed: u64) -> Self {
        let mut disk = self.disk().clone();
        disk.random = crate::random::Random::new(u128::from(seed) << 64 | 1);
        disk.begin();
        let generation = disk.generation;
        Self { disk: Arc::new(Mutex::new(disk)), generation }
    }

    /// Crashes the process during the operation that follows the next `operations` operations.
    pub fn die_after(&self, operations: u64) {
        let mut disk = self.disk();
        disk.dies_at = Some(disk.operations + operations);
    }

    /// Returns `true` if the process has ended through [`Self::die_after`] or [`Self::crash`].
    pub fn is_dead(&self) -> bool {
        let disk = self.disk();
        disk.dead || disk.generation != self.generation
    }

    /// Returns the number of mutating operations so far: writes, syncs, allocations and name
    /// changes.
    pub fn operations(&self) -> u64 {
        self.disk().operations
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Fault injection. Injected faults end with the process, and all other settings persist.
impl SimFs {
    /// Makes an operation fail, after skipping the next `after` operations to which the fault
    /// applies.
    pub fn inject(&self, fault: Fault, after: u64) {
        self.disk().faults.push((fault, after));
    }

    /// Removes the injected faults that have not fired yet.
    pub fn clear_faults(&self) {
        self.disk().faults.clear();
    }

    /// Sets whether mutating operations fail with `ReadOnlyFilesystem`.
    pub fn set_read_only(&self, read_only: bool) {
        self.disk().read_only = read_only;
    }

    /// Sets the capacity of the disk, or `None` for no limit.
    ///
    /// A removed file releases its space when its last handle is closed.
    pub fn set_capacity(&self, bytes: Option<usize>) {
        self.disk().capacity = bytes;
    }

    /// Makes the disk report its free space and this total size. Other files use the part of it that
    /// exceeds the capacity.
    pub fn report_size(&self, bytes: u64) {
        self.disk().reported_bytes = Some(bytes);
    }

    /// Returns the bytes used by files that have a name or are open, in whole blocks.
    pub fn used_bytes(&self) -> usize {
        self.disk().used_bytes()
    }

    /// Durably removes all files and subdirectories, as an operator might by mistake.
    ///
    /// Open files remain readable and writable until the process ends.
    pub fn clear_dir(&self) {
        let mut disk = self.disk();
        disk.names = disk::Names::default();
        disk.durable_names = disk::Names::default();
        disk.pending_names.clear();
    }

    /// Like [`Self::clear_dir`], and also removes the directory until the next process starts.
    pub fn remove_dir(&self) {
        self.clear_dir();
        self.disk().gone = true;
    }

    /// Makes reads of a byte range fail. Returns `false` if the file does not exist.
    pub fn mark_unreadable(&self, name: &str, from: usize, to: usize) -> bool {
        let mut disk = self.disk();
        let Ok(inode) = disk.named(name) else { return false };
        disk.file_mut(inode).map(|file| file.bad.push((from, to))).is_ok()
    }

    /// Flips one bit of a file, on the disk and in the cache.
    ///
    /// Returns false when the file has no such byte.
    pub fn flip_bit(&self, name: &str, byte: usize, bit: u8) -> bool {
        self.tamper(name, |bytes| bytes.flip(byte, bit))
    }

    /// Overwrites bytes of a file, on the disk and in the cache, bypassing all processes.
    ///
    /// Returns `false` if the file does not exist.
    pub fn overwrite(&self, name: &str, position: usize, bytes: &[u8]) -> bool {
        self.tamper(name, |file| {
            file.write(position, bytes);
            true
        })
    }

    fn tamper(&self, name: &str, change: impl Fn(&mut chunks::Chunks) -> bool) -> bool {
        let mut disk = self.disk();
        let Ok(inode) = disk.named(name) else { return false };
        disk.file_mut(inode).is_ok_and(|file| file.tamper(change))
    }

    /// Drops the cached pages whose sync has failed.
    pub fn evict(&self) {
        for file in self.disk().files.values_mut() {
            file.evict();
        }
    }

    /// Declares that files whose name contains one of `names` are free, so their contents must not
    /// matter.
    ///
    /// Such files are filled with garbage, now and whenever a file is renamed to such a name. Space
    /// that `allocate` adds to them is garbage too. Garbage is a mix of random bytes and formerly
    /// valid blocks.
    pub fn fill_free_with_garbage(&self, names: &[&str]) {
        let mut disk = self.disk();
        disk.free_names = names.iter().map(|name| (*name).to_owned()).collect();
        let files: Vec<_> = disk.names.files.iter().map(|(name, id)| (name.clone(), *id)).collect();
        for (name, inode) in files {
            disk.fill_if_free(&name, inode);
        }
    }

    /// Sets whether a power loss leaves garbage instead of zeros in newly allocated space whose
    /// writes were lost.
    pub fn set_garbage_tails(&self, poisoned: bool) {
        self.disk().garbage_tails = poisoned;
    }
}

/// Inspection.
impl SimFs {
    /// Returns the operation counters of all processes.
    pub fn counts(&self) -> Counts {
        self.disk().counts
    }

    /// Returns the operation counters of this process.
    pub fn counts_since_start(&self) -> Counts {
        let disk = self.disk();
        disk.counts - disk.counts_before
    }

    /// Returns the contents of a file as the process sees them.
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        let disk = self.disk();
        let inode = disk.named(name).ok()?;
        Some(disk.file(inode).ok()?.volatile().to_vec())
    }

    /// Returns the total length of all files that have a name.
    pub fn bytes(&self) -> usize {
        let disk = self.disk();
        let files = disk.names.files.values().filter_map(|inode| disk.files.get(inode));
        files.map(|file| file.volatile().length()).sum()
    }
}
