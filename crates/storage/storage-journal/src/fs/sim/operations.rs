//! The [`Vfs`] implementation of the simulated disk.
//!
//! `dies` is `true` if the simulated process crashes during the current call.

use std::io;
use std::sync::{Arc, MutexGuard};

use super::disk::{Disk, NameChange, parent};
use super::{Fault, SimFs};
use crate::fs::vfs::{DiskSpace, Lock, Vfs, VfsFile};

fn dead() -> io::Error {
    io::Error::other("the simulated process has ended")
}

impl Disk {
    /// Counts a failure and returns its error.
    fn fail(&mut self, kind: io::ErrorKind) -> io::Error {
        self.counts.failures += 1;
        if kind == io::ErrorKind::StorageFull {
            self.counts.full += 1;
        }
        kind.into()
    }

    fn fail_sync(&mut self) -> io::Error {
        self.counts.failures += 1;
        io::Error::other("simulated sync failure")
    }
}

impl SimFs {
    /// Locks the disk for a read-only operation.
    fn alive(&self) -> io::Result<MutexGuard<'_, Disk>> {
        let disk = self.disk();
        if disk.dead || disk.generation != self.generation { Err(dead()) } else { Ok(disk) }
    }

    /// Locks the disk for a mutating operation. The flag is `true` if the process crashes during
    /// it.
    fn changing(&self) -> io::Result<(MutexGuard<'_, Disk>, bool)> {
        let mut disk = self.alive()?;
        let dies = disk.dies_at.is_some_and(|at| disk.operations >= at);
        disk.dead = dies;
        disk.counts.deaths += u64::from(dies);
        disk.operations += 1;
        if disk.read_only && !dies {
            return Err(disk.fail(io::ErrorKind::ReadOnlyFilesystem));
        }
        Ok((disk, dies))
    }

    /// Like [`Self::changing`], for an operation on a name whose directory must exist.
    fn changing_names(&self, name: &str) -> io::Result<(MutexGuard<'_, Disk>, bool)> {
        let (mut disk, dies) = self.changing()?;
        if dies && disk.random.chance(50) {
            return Err(dead());
        }
        let dir = parent(name);
        if disk.gone || !dir.is_empty() && !disk.names.dirs.contains(dir) {
            return Err(disk.fail(io::ErrorKind::NotFound));
        }
        Ok((disk, dies))
    }

    fn handle(&self, disk: &mut Disk, inode: u64) -> io::Result<Arc<dyn VfsFile>> {
        disk.file_mut(inode)?.handles += 1;
        Ok(Arc::new(SimFile { process: self.clone(), inode }))
    }
}

/// Applies a change of names, which is not durable until its directory is synced.
fn change(disk: &mut Disk, change: NameChange, dies: bool) -> io::Result<()> {
    disk.names.apply(&change);
    disk.pending_names.push(change);
    if dies { Err(dead()) } else { Ok(()) }
}

impl Vfs for SimFs {
    fn space(&self) -> Option<DiskSpace> {
        let disk = self.disk();
        let total = disk.reported_bytes?;
        let available = total.min(disk.free_bytes() as u64);
        Some(DiskSpace { total, available, reclaimable: 0, rewrites: true })
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn VfsFile>> {
        if self.alive()?.names.files.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let (mut disk, dies) = self.changing_names(name)?;
        if !dies && (disk.fault_fires(Fault::NoSpace) || disk.free_bytes() == 0) {
            return Err(disk.fail(io::ErrorKind::StorageFull));
        }

        let inode = disk.next_inode;
        disk.next_inode += 1;
        disk.files.insert(inode, super::inode::Inode::default());
        disk.counts.creates += 1;
        change(&mut disk, NameChange::Create { name: name.into(), inode }, dies)?;
        self.handle(&mut disk, inode)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn VfsFile>> {
        let mut disk = self.alive()?;
        let inode = disk.named(name)?;
        self.handle(&mut disk, inode)
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        if self.alive()?.names.dirs.contains(name) {
            return Ok(());
        }
        let (mut disk, dies) = self.changing_names(name)?;
        change(&mut disk, NameChange::MakeDir { name: name.into() }, dies)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        if parent(from) != parent(to) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let inode = self.alive()?.named(from)?;
        let (mut disk, dies) = self.changing_names(to)?;
        disk.counts.renames += 1;
        let renamed = NameChange::Rename { from: from.into(), to: to.into(), inode };
        change(&mut disk, renamed, dies)
    }

    fn link(&self, existing: &str, new: &str) -> io::Result<()> {
        let inode = self.alive()?.named(existing)?;
        if self.alive()?.names.files.contains_key(new) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let (mut disk, dies) = self.changing_names(new)?;
        change(&mut disk, NameChange::Create { name: new.into(), inode }, dies)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.alive()?.named(name)?;
        let (mut disk, dies) = self.changing_names(name)?;
        disk.counts.removes += 1;
        change(&mut disk, NameChange::Remove { name: name.into() }, dies)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let disk = self.alive()?;
        if disk.gone {
            return Err(io::ErrorKind::NotFound.into());
        }
        let names = disk.names.files.keys().filter(|name| parent(name) == dir);
        Ok(names.map(|name| name.rsplit('/').next().unwrap_or(name).to_owned()).collect())
    }

    fn fsync_dir(&self, dir: &str) -> io::Result<()> {
        // `changing_names` checks the directory of a name, so pass an empty name inside `dir`.
        let (mut disk, dies) = self.changing_names(format!("{dir}/").trim_start_matches('/'))?;
        disk.counts.dir_syncs += 1;
        if !dies && disk.fault_fires(Fault::SyncFails) {
            return Err(disk.fail_sync());
        }

        let (synced, unsynced): (Vec<_>, Vec<_>) = std::mem::take(&mut disk.pending_names)
            .into_iter()
            .partition(|change| change.dir() == dir);
        disk.pending_names = unsynced;
        for change in synced {
            disk.durable_names.apply(&change);
            // If the new name marks the file as free for reuse, replace its contents with garbage.
            if let NameChange::Rename { to, inode, .. } = change
                && disk.names.files.get(&to) == Some(&inode)
            {
                disk.fill_if_free(&to, inode);
            }
        }

        // Free the files whose last name is now durably removed.
        disk.reap();
        if dies { Err(dead()) } else { Ok(()) }
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn Lock>> {
        let mut disk = self.alive()?;
        if disk.read_only {
            return Err(disk.fail(io::ErrorKind::ReadOnlyFilesystem));
        }

        if disk.gone {
            return Err(disk.fail(io::ErrorKind::NotFound));
        }
        if !disk.locks.insert(name.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(SimLock { process: self.clone(), name: name.to_owned() }))
    }
}

#[derive(Debug)]
struct SimLock {
    process: SimFs,
    name: String,
}

impl Lock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        if let Ok(mut disk) = self.process.alive() {
            disk.locks.remove(&self.name);
        }
    }
}

#[derive(Debug)]
struct SimFile {
    process: SimFs,
    inode: u64,
}

impl Drop for SimFile {
    fn drop(&mut self) {
        let mut disk = self.process.disk();
        if disk.generation == self.process.generation
            && let Ok(file) = disk.file_mut(self.inode)
        {
            file.handles = file.handles.saturating_sub(1);
        }
    }
}

fn index(position: u64) -> io::Result<usize> {
    usize::try_from(position).map_err(|_| io::ErrorKind::InvalidInput.into())
}

impl VfsFile for SimFile {
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let mut disk = self.process.alive()?;
        let position = index(position)?;
        if disk.fault_fires(Fault::ReadFails) {
            disk.counts.failures += 1;
            return Err(io::Error::other("simulated read failure"));
        }

        let file = disk.file(self.inode)?;
        let end = position.saturating_add(buffer.len());
        if file.bad.iter().any(|(from, to)| position < *to && *from < end) {
            disk.counts.failures += 1;
            return Err(rustix::io::Errno::IO.into());
        }

        let count = file.volatile().read(position, buffer);
        disk.counts.reads += 1;
        disk.counts.bytes_read += count as u64;
        Ok(count)
    }

    fn pwrite(&self, bytes: &[u8], position: u64) -> io::Result<usize> {
        let position = index(position)?;
        let (mut disk, dies) = self.process.changing()?;

        // A failed write may have applied none, some or all of its bytes.
        let random_length = |disk: &mut Disk| match disk.random.chance(15) {
            true => bytes.len(),
            false => disk.random.below(bytes.len() as u64) as usize,
        };
        let free = disk.free_bytes();
        let fitting = disk.file(self.inode)?.volatile().fitting(position, bytes.len(), free);

        // Choose how many bytes reach the file, and what the caller is told.
        let (taken, result) = if dies {
            (random_length(&mut disk).min(fitting), Err(dead()))
        } else if disk.fault_fires(Fault::NoSpace) {
            (random_length(&mut disk).min(fitting), Err(disk.fail(io::ErrorKind::StorageFull)))
        } else if fitting == 0 && !bytes.is_empty() {
            (0, Err(disk.fail(io::ErrorKind::StorageFull)))
        } else if disk.fault_fires(Fault::ShortWrite) {
            let taken = random_length(&mut disk).clamp(1, fitting);
            (taken, Ok(taken))
        } else {
            (fitting, Ok(fitting))
        };

        disk.counts.writes += 1;
        disk.counts.bytes_written += taken as u64;
        let file = disk.file_mut(self.inode)?;
        if let Some(bytes) = bytes.get(..taken).filter(|bytes| !bytes.is_empty()) {
            file.write(position, bytes);
        }
        result
    }

    fn fdatasync(&self) -> io::Result<()> {
        // A read-only disk accepts a sync that has nothing to write.
        {
            let disk = self.process.alive()?;
            if disk.read_only && !disk.file(self.inode)?.is_dirty() {
                return Ok(());
            }
        }

        let (mut disk, dies) = self.process.changing()?;
        disk.counts.syncs += 1;
        let fails = !dies && disk.fault_fires(Fault::SyncFails);
        // A process that crashes during the call may or may not complete it.
        let finishes = !dies || disk.random.chance(50);

        let file = disk.file_mut(self.inode)?;
        if fails {
            file.fail_sync();
            return Err(disk.fail_sync());
        }
        if finishes {
            file.sync();
        }
        if dies { Err(dead()) } else { Ok(()) }
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        let length = index(length)?;
        let (mut disk, dies) = self.process.changing()?;
        if dies && disk.random.chance(50) {
            return Err(dead());
        }

        let free = disk.free_bytes();
        let fits = disk.file(self.inode)?.volatile().fitting(0, length, free) == length;
        if !dies && (disk.fault_fires(Fault::NoSpace) || !fits) {
            return Err(disk.fail(io::ErrorKind::StorageFull));
        }
        disk.allocate(self.inode, length)?;
        if dies { Err(dead()) } else { Ok(()) }
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        let length = index(length)?;
        let (mut disk, dies) = self.process.changing()?;
        if !dies || disk.random.chance(50) {
            disk.file_mut(self.inode)?.truncate(length);
        }
        if dies { Err(dead()) } else { Ok(()) }
    }

    fn is_linked(&self) -> bool {
        self.process.disk().names.files.values().filter(|inode| **inode == self.inode).count() > 1
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.process.alive()?.file(self.inode)?.volatile().length() as u64)
    }
}

impl Disk {
    /// Extends a file. If its name marks it as free, the new space contains garbage.
    fn allocate(&mut self, inode: u64, length: usize) -> io::Result<()> {
        let before = self.file(inode)?.volatile().length();
        self.file_mut(inode)?.allocate(length);

        let names = self.names.files.iter();
        let name = names.filter(|(_, named)| **named == inode).map(|(name, _)| name).next();
        if name.is_some_and(|name| self.is_free_name(name)) && before < length {
            let mut garbage = super::chunks::Chunks::default();
            self.garbage.fill(&mut garbage, before, length);
            let mut bytes = vec![0; length - before];
            garbage.read(before, &mut bytes);
            self.file_mut(inode)?.write(before, &bytes);
        }
        Ok(())
    }
}
