//! The durable list of the damage that has been found, and the damaged files (ADR 40).
//!
//! The list is a file of its own, because the WAL or the checkpoint may be what is damaged. It is
//! replaced by a rename, and is saved before any damaged data is removed.
//!
//! ```text
//! damage.report   [crc: u32][list of damage, encoded by `wire`]   crc32c over the rest of the file
//! ```
//!
//! A damaged file that is no longer needed is renamed to `<name>.damaged` instead of being deleted.
//!
//! A replica loses no records. It lists its damaged files in `repair.report`, which has the same
//! encoding, until it has repaired them (ADR 116).

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use storage::{Damage, LostOffsets};

use crate::files::{FileId, data_file};
use crate::format::codec::EntryError;
use crate::format::frame::{put, u32_at};
use crate::fs::vfs::{self, ROOT_DIR, Vfs};

/// The name of the list.
pub(crate) const REPORT: &str = "damage.report";
/// The name of the list of files that a replica must repair.
pub(crate) const REPAIR_REPORT: &str = "repair.report";
/// The suffix of quarantined files.
pub(crate) const SUFFIX: &str = ".damaged";
/// The number of entries beyond which each file gets only one more.
const ENTRIES_MAX: usize = 10_000;
/// The reason of the entry that stands for the omitted ones.
const OMITTED: &str = "the list of damage is full, so further losses in this file are not listed";

/// The damage that an operator has not cleared yet, or that a replica has not repaired yet.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    /// `true` for the list of a replica, which has one entry per file.
    is_for_repair: bool,
    entries: Mutex<Vec<Damage>>,
    is_unsaved: AtomicBool,
    /// Serializes the changes of the file, without blocking readers during an fsync.
    writing: Mutex<()>,
}

impl Quarantine {
    /// Reads the list. If the list itself is damaged, that is its only entry.
    pub(crate) fn load(vfs: &dyn Vfs, wall_ms: i64) -> io::Result<Self> {
        Self::default().read(vfs, wall_ms)
    }

    /// Like [`Self::load`], for the list of files that a replica must repair.
    pub(crate) fn load_for_repair(vfs: &dyn Vfs, wall_ms: i64) -> io::Result<Self> {
        Self { is_for_repair: true, ..Self::default() }.read(vfs, wall_ms)
    }

    fn name(&self) -> &'static str {
        if self.is_for_repair { REPAIR_REPORT } else { REPORT }
    }

    fn read(self, vfs: &dyn Vfs, wall_ms: i64) -> io::Result<Self> {
        if !vfs.list(ROOT_DIR)?.iter().any(|name| name == self.name()) {
            return Ok(self);
        }
        match decode(vfs::read_damaged(vfs.open(self.name())?.as_ref(), 0, u64::MAX)?.into()) {
            Ok(entries) => *lock(&self.entries) = entries,
            Err(_) => {
                let reason = "the list of earlier damage is corrupt; see the log for its entries";
                self.record(self.name(), reason, None, wall_ms);
            }
        }
        Ok(self)
    }

    /// Returns all entries, oldest first.
    pub(crate) fn entries(&self) -> Vec<Damage> {
        lock(&self.entries).clone()
    }

    /// Returns the number of entries, and the number of offsets that are certainly lost.
    pub(crate) fn totals(&self) -> (usize, u64) {
        let entries = lock(&self.entries);
        let lost = entries.iter().flat_map(|damage| &damage.lost).filter(|lost| lost.is_certain);
        (entries.len(), lost.map(|lost| lost.offsets.end - lost.offsets.start).sum())
    }

    /// Returns the data files that have an entry.
    pub(crate) fn data_files(&self) -> BTreeSet<FileId> {
        let entries = lock(&self.entries);
        entries.iter().filter_map(|damage| Some(data_file::parse_name(&damage.file)?.0)).collect()
    }

    /// Adds and logs damage unless it is known. Adjacent losses in one file share an entry.
    pub(crate) fn record(&self, file: &str, reason: &str, lost: Option<LostOffsets>, wall_ms: i64) {
        let mut entries = lock(&self.entries);
        let file = file.to_owned();
        let reason = reason.to_owned();
        let mut damage = Damage { file, reason, lost, detected_ms: wall_ms };
        // Once the list is full, drop the details, so that further damage shares one entry per
        // file.
        if entries.len() >= ENTRIES_MAX {
            damage = Damage { reason: OMITTED.to_owned(), lost: None, ..damage };
        }

        // The repair list of a replica has only one entry per file.
        let known = entries.iter_mut().rev().find(|known| match self.is_for_repair {
            true => known.file == damage.file,
            false => is_same_damage(known, &damage),
        });
        match (known, &damage.lost) {
            (None, _) => entries.push(damage.clone()),
            // Extend the lost offsets of the existing entry.
            (Some(Damage { lost: Some(known), .. }), Some(lost)) => {
                let old = &known.offsets;
                let new = &lost.offsets;
                let joined = old.start.min(new.start)..old.end.max(new.end);
                if joined == known.offsets {
                    return;
                }
                known.offsets = joined;
            }
            // The entry exists, and there are no offsets to add to it.
            (Some(_), _) => return,
        }

        self.is_unsaved.store(true, Ordering::Release);
        drop(entries);
        let action = if self.is_for_repair { "is being repaired" } else { "quarantined" };
        tracing::error!("storage damage {action}: {}", damage.describe(None));
    }

    /// Removes the entries of a file.
    pub(crate) fn remove(&self, file: &str) {
        lock(&self.entries).retain(|damage| damage.file != file);
        self.is_unsaved.store(true, Ordering::Release);
    }

    /// Makes the list durable if it has changed.
    pub(crate) fn save(&self, vfs: &dyn Vfs) -> io::Result<()> {
        let _writing = lock(&self.writing);
        if !self.is_unsaved.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        let bytes = encode(&*lock(&self.entries));
        let written = write(vfs, self.name(), &bytes);
        written.inspect_err(|_| self.is_unsaved.store(true, Ordering::Release))
    }

    /// Deletes the quarantined files and empties the list.
    pub(crate) fn clear(&self, vfs: &dyn Vfs) -> io::Result<()> {
        let _writing = lock(&self.writing);
        let cleared = lock(&self.entries).len();
        for name in vfs.list(ROOT_DIR)?.iter().filter(|name| name.ends_with(SUFFIX)) {
            vfs::remove_if_there(vfs, name)?;
        }
        vfs::remove_if_there(vfs, REPORT)?;
        vfs.fsync_dir(ROOT_DIR)?;

        // Damage that was found in the meantime stays in the list.
        let mut entries = lock(&self.entries);
        entries.drain(..cleared);
        self.is_unsaved.store(!entries.is_empty(), Ordering::Release);
        Ok(())
    }
}

/// Renames a damaged file that the manifest no longer references. A missing file is ignored.
pub(crate) fn set_aside(vfs: &dyn Vfs, name: &str) {
    match vfs.rename(name, &format!("{name}{SUFFIX}")) {
        Ok(()) => tracing::warn!("moved the damaged file {name} to {name}{SUFFIX}"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(%error, name, "failed to rename a damaged file"),
    }
}

/// Returns `true` for the same problem of a file, or for losses in it that overlap or are adjacent.
fn is_same_damage(known: &Damage, new: &Damage) -> bool {
    let is_same_loss = match (&known.lost, &new.lost) {
        (Some(known), Some(new)) => {
            (known.log, known.is_certain) == (new.log, new.is_certain)
                && known.offsets.start <= new.offsets.end
                && new.offsets.start <= known.offsets.end
        }
        (None, None) => known.reason == new.reason,
        (Some(_), None) | (None, Some(_)) => false,
    };
    is_same_loss && known.file == new.file
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn write(vfs: &dyn Vfs, name: &str, bytes: &[u8]) -> io::Result<()> {
    let unfinished = format!("{name}.new");
    vfs::remove_if_there(vfs, &unfinished)?;
    let file = vfs.create(&unfinished)?;
    vfs::write_all(file.as_ref(), bytes, 0)?;
    file.fdatasync()?;
    vfs.rename(&unfinished, name)?;
    vfs.fsync_dir(ROOT_DIR)
}

fn encode(entries: &dyn wire::Wire) -> Vec<u8> {
    let mut out = vec![0; 4];
    wire::encode_into(entries, &mut out);
    let crc = crc32c::crc32c(out.get(4..).unwrap_or_default());
    put(&mut out, 0, &crc.to_le_bytes());
    out
}

fn decode(bytes: Bytes) -> Result<Vec<Damage>, EntryError> {
    if u32_at(&bytes, 0) != Some(crc32c::crc32c(bytes.get(4..).unwrap_or_default())) {
        return Err(EntryError("checksum"));
    }
    wire::decode(&bytes.slice(4..)).map_err(|_| EntryError("damage"))
}
