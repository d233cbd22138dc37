//! The state of the simulated disk: its files and names, both durable and volatile.
//!
//! Volatile state is visible to the running process, and durable state survives a power loss.
//! Garbage is stale data with which the simulation fills unwritten parts of files.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::Counts;
use super::Fault;
use super::chunks::{BLOCK, Chunks};
use super::garbage::GarbageSource;
use super::inode::{Inode, PowerLoss};
use crate::random::Random;

#[derive(Clone, Debug)]
pub(super) struct Disk {
    pub(super) random: Random,
    pub(super) generation: u64,
    /// The number of mutating operations so far.
    pub(super) operations: u64,
    /// The operation during which the process crashes.
    pub(super) dies_at: Option<u64>,
    pub(super) dead: bool,
    pub(super) faults: Vec<(Fault, u64)>,
    pub(super) read_only: bool,
    /// `true` if the directory itself was removed.
    pub(super) gone: bool,
    /// The capacity in bytes.
    pub(super) capacity: Option<usize>,
    /// The size that `space` reports, or `None` if it reports nothing.
    pub(super) reported_bytes: Option<u64>,
    pub(super) garbage: GarbageSource,
    /// Name fragments that mark a file as free.
    pub(super) free_names: Vec<String>,
    /// `true` if a power loss leaves garbage in new space whose writes were lost.
    pub(super) garbage_tails: bool,
    pub(super) counts: Counts,
    /// The counters when the current process started.
    pub(super) counts_before: Counts,
    pub(super) files: BTreeMap<u64, Inode>,
    pub(super) next_inode: u64,
    pub(super) names: Names,
    pub(super) durable_names: Names,
    pub(super) pending_names: Vec<NameChange>,
    pub(super) locks: BTreeSet<String>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    pub(super) files: BTreeMap<String, u64>,
    pub(super) dirs: BTreeSet<String>,
}

#[derive(Clone, Debug)]
pub(super) enum NameChange {
    Create { name: String, inode: u64 },
    MakeDir { name: String },
    Rename { from: String, to: String, inode: u64 },
    Remove { name: String },
}

pub(super) fn parent(name: &str) -> &str {
    name.rsplit_once('/').map_or("", |(dir, _)| dir)
}

impl NameChange {
    pub(super) fn dir(&self) -> &str {
        match self {
            Self::Create { name, .. } | Self::MakeDir { name } | Self::Remove { name } => {
                parent(name)
            }
            Self::Rename { from, .. } => parent(from),
        }
    }
}

impl Names {
    pub(super) fn apply(&mut self, change: &NameChange) {
        match change {
            NameChange::Create { name, inode } => {
                self.files.insert(name.clone(), *inode);
            }
            NameChange::MakeDir { name } => {
                self.dirs.insert(name.clone());
            }
            NameChange::Rename { from, to, inode } => {
                self.files.remove(from);
                self.files.insert(to.clone(), *inode);
            }
            NameChange::Remove { name } => {
                self.files.remove(name);
            }
        }
    }
}

impl Disk {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            random: Random::new(u128::from(seed)),
            generation: 0,
            operations: 0,
            dies_at: None,
            dead: false,
            faults: Vec::new(),
            read_only: false,
            gone: false,
            capacity: None,
            reported_bytes: None,
            garbage: GarbageSource::new(seed),
            free_names: Vec::new(),
            garbage_tails: false,
            counts: Counts::default(),
            counts_before: Counts::default(),
            files: BTreeMap::new(),
            next_inode: 1,
            names: Names::default(),
            durable_names: Names::default(),
            pending_names: Vec::new(),
            locks: BTreeSet::new(),
        }
    }

    /// Starts the next process and discards the handles, locks and faults of the previous one.
    pub(super) fn begin(&mut self) {
        self.generation += 1;
        self.dead = false;
        self.dies_at = None;
        self.gone = false;
        self.faults.clear();
        self.locks.clear();
        self.counts_before = self.counts;
        for file in self.files.values_mut() {
            file.handles = 0;
        }
        self.reap();
    }

    /// Counts down an injected fault and returns `true` if it fires now.
    pub(super) fn fault_fires(&mut self, fault: Fault) -> bool {
        let Some(index) = self.faults.iter().position(|(armed, _)| *armed == fault) else {
            return false;
        };
        match self.faults.get_mut(index) {
            Some((_, 0)) | None => {
                self.faults.remove(index);
                true
            }
            Some((_, left)) => {
                *left -= 1;
                false
            }
        }
    }

    pub(super) fn named(&self, name: &str) -> io::Result<u64> {
        self.names.files.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    pub(super) fn file(&self, inode: u64) -> io::Result<&Inode> {
        self.files.get(&inode).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    pub(super) fn file_mut(&mut self, inode: u64) -> io::Result<&mut Inode> {
        self.files.get_mut(&inode).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Returns the bytes used by files that have a name or are open.
    pub(super) fn used_bytes(&self) -> usize {
        let named: BTreeSet<_> = self.names.files.values().collect();
        let files = self.files.iter();
        let counted = files.filter(|(inode, file)| file.handles > 0 || named.contains(inode));
        counted.map(|(_, file)| file.volatile().used_bytes()).sum()
    }

    /// Returns the free space in bytes.
    pub(super) fn free_bytes(&self) -> usize {
        let capacity = self.capacity.unwrap_or(usize::MAX);
        if capacity == usize::MAX { capacity } else { capacity.saturating_sub(self.used_bytes()) }
    }

    /// Drops the files that are unreachable, even after any crash.
    pub(super) fn reap(&mut self) {
        // Skip the search unless there are more files than names.
        if self.files.len() <= self.names.files.len() {
            return;
        }

        let mut known: BTreeSet<u64> = self.names.files.values().copied().collect();
        known.extend(self.durable_names.files.values());
        known.extend(self.pending_names.iter().filter_map(|change| match change {
            NameChange::Create { inode, .. } | NameChange::Rename { inode, .. } => Some(*inode),
            NameChange::MakeDir { .. } | NameChange::Remove { .. } => None,
        }));

        let Self { files, garbage, .. } = self;
        files.retain(|inode, file| {
            let kept = file.handles > 0 || known.contains(inode);
            if !kept {
                // Save the file's first blocks, to use them later as realistic garbage.
                garbage.keep(file.volatile().blocks(0, 64 * BLOCK));
            }
            kept
        });
    }

    /// Fills a file with garbage if its name marks it as free. The rename must be durable, because
    /// a power loss could otherwise restore the old name.
    pub(super) fn fill_if_free(&mut self, name: &str, inode: u64) {
        if !self.is_free_name(name) {
            return;
        }
        // A file that no longer exists has no content to replace.
        let Some(file) = self.files.get_mut(&inode) else { return };
        let length = file.volatile().length();
        self.garbage.keep(file.volatile().blocks(0, length));
        let taken = file.volatile().used_bytes();
        let mut garbage: Chunks = self.garbage.file(length);
        garbage.reserve(0, length.min(taken));
        file.replace_with(garbage);
    }

    pub(super) fn is_free_name(&self, name: &str) -> bool {
        self.free_names.iter().any(|free| name.contains(free.as_str()))
    }

    /// Keeps a random part of the unsynced name changes and writes, and discards the rest.
    pub(super) fn lose_power(&mut self) {
        // This is the chance that an unsynced change survives.
        let percent = [0, 10, 50, 90, 100][self.random.below(5) as usize];
        for change in std::mem::take(&mut self.pending_names) {
            if self.random.chance(percent) {
                self.durable_names.apply(&change);
            }
        }

        // A file is lost with its directory.
        let dirs = self.durable_names.dirs.clone();
        self.durable_names.files.retain(|name, _| {
            let dir = parent(name);
            dir.is_empty() || dirs.contains(dir)
        });
        self.names = self.durable_names.clone();

        let named: BTreeSet<_> = self.names.files.values().copied().collect();
        let sector = if self.random.chance(50) { 512 } else { BLOCK };
        let Self { files, random, garbage, garbage_tails, .. } = self;
        files.retain(|inode, _| named.contains(inode));
        for file in files.values_mut() {
            let garbage = garbage_tails.then_some(&mut *garbage);
            file.lose_power(&mut PowerLoss { sector, percent, random, garbage });
        }
    }
}
