//! Restores a backup, or a catalog of the object tier, into an empty data directory, as a single node.
//!
//! The objects of the object tier are copied to a new directory of its store, so the restored node
//! can run beside the original, and neither deletes the objects of the other.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use storage::Engine;
use storage_journal::format::tier_rows::{ObjectRow, TierEpoch};
use storage_journal::objects::{ObjectError, ObjectStore, PendingRequest};
use storage_journal::vfs::{self, Vfs};
use storage_journal::wal::Clocks;
use storage_journal::{JournalEngine, OpenError, Options};

use super::manifest::Manifest;
use super::{BackupError, BackupSummary, Repository, commit};

/// The file that marks a data directory as incomplete. A server must not start with it.
pub const RESTORE_MARKER: &str = "restore.incomplete";
/// The lock file of a data directory.
const LOCK_FILE: &str = "lock";

/// The result of a restore.
#[derive(Debug)]
pub struct Restored {
    /// The backup or catalog.
    pub summary: BackupSummary,
    /// The shard of a catalog, or else 0.
    pub shard: u16,
    /// The descriptions of the secrets that an unencrypted catalog lacks.
    pub omitted: BTreeSet<String>,
    /// The objects of the object tier that could not be restored.
    pub lost: Vec<ObjectError>,
}

/// Restores the backup with an id, or else the newest one. `tier` is the store of the object tier
/// and a random name for the new directory in it. An interrupted restore can be repeated.
/// `finish` can change the data before the directory becomes usable.
///
/// # Errors
///
/// Returns [`BackupError`] if the directory contains data, the backup is missing or corrupt, or it
/// has objects and there is no `tier`.
pub fn restore(
    repository: &Repository,
    id: Option<&str>,
    vfs: Arc<dyn Vfs>,
    options: Options,
    tier: Option<(&dyn ObjectStore, u128)>,
    finish: impl FnOnce(&JournalEngine, &Restored) -> Result<(), String>,
) -> Result<Restored, BackupError> {
    let manifest = match id {
        Some(id) => repository.manifest(id)?,
        None => {
            let empty = || BackupError::Refused("the store contains no backup".to_owned());
            repository.newest()?.ok_or_else(empty)?
        }
    };
    if tier.is_none() && !manifest.objects.is_empty() {
        let text = "the backup contains records of the object tier; set tier.url";
        return Err(BackupError::Refused(text.to_owned()));
    }
    write_files(repository, &manifest, &vfs, &options)?;
    let unusable = |error: OpenError| BackupError::Refused(format!("failed to open it: {error}"));
    let options = Options { tier: None, ..options };
    storage_journal::detach(vfs.clone(), options).map_err(unusable)?;
    let options = Options { seed: options.seed.wrapping_add(1), ..options };
    let journal = JournalEngine::open(vfs.clone(), options).map_err(unusable)?;
    let mut lost = Vec::new();
    if let Some(old) = TierEpoch::of(&journal)? {
        let namespace = tier.map_or(options.seed, |(_, namespace)| namespace);
        let (new, rows) = (TierEpoch { namespace, ..old }, ObjectRow::all(&journal)?);
        if let Some((store, _)) = tier {
            restore_objects(repository, &manifest, &rows, store, new)?;
            // An object that a backup lacks can have come back.
            lost = storage_journal::copy_objects::<ObjectError>(store, &rows, old, new, || Ok(()))?;
        }
        commit(&journal, old.put_as_origin())?;
        commit(&journal, new.put())?;
    }
    let (shard, omitted) = manifest.catalog.map(|it| (it.shard, it.omitted)).unwrap_or_default();
    let restored = Restored { summary: manifest.summary, shard, omitted, lost };
    finish(&journal, &restored).map_err(BackupError::Refused)?;
    journal.close();
    vfs.remove(RESTORE_MARKER)?;
    vfs.fsync_dir("")?;
    Ok(restored)
}

fn write_files(
    repository: &Repository,
    manifest: &Manifest,
    vfs: &Arc<dyn Vfs>,
    options: &Options,
) -> Result<(), BackupError> {
    let not_empty = || {
        BackupError::Refused("the data directory is not empty; restore into a new one".to_owned())
    };
    let _lock = vfs.lock(LOCK_FILE).map_err(|error| {
        if error.kind() == std::io::ErrorKind::WouldBlock { not_empty() } else { error.into() }
    })?;
    let mut names = vfs.list("")?;
    names.retain(|name| name != LOCK_FILE && name != RESTORE_MARKER);
    if !vfs.exists(RESTORE_MARKER)? {
        if !names.is_empty() {
            return Err(not_empty());
        }
        vfs.create(RESTORE_MARKER)?;
        vfs.fsync_dir("")?;
    }
    names.iter().try_for_each(|name| vfs.remove(name))?;
    for entry in &manifest.files {
        if entry.name.contains('/') {
            return Err(BackupError::Refused(format!("invalid file name {:?}", entry.name)));
        }
        let (file, mut position) = (vfs.create(&entry.name)?, 0);
        repository.read_parts(&entry.parts, |content| {
            vfs::write_all(&*file, &content, position)?;
            position += content.len() as u64;
            Ok(())
        })?;
        file.fdatasync()?;
    }
    if let Some(catalog) = &manifest.catalog {
        let mut parts = Vec::new();
        repository.read_parts(&catalog.parts, |content| {
            parts.push(content);
            Ok(())
        })?;
        let clocks = Clocks { engine_ms: catalog.engine_ms, wall_ms: catalog.wall_ms };
        storage_journal::restore_catalog(vfs, options, parts, clocks)
            .map_err(|error| BackupError::Refused(error.to_string()))?;
    }
    Ok(vfs.fsync_dir("")?)
}

/// Copies the objects of a backup that the restored state refers to.
fn restore_objects(
    repository: &Repository,
    manifest: &Manifest,
    rows: &[ObjectRow],
    store: &dyn ObjectStore,
    epoch: TierEpoch,
) -> Result<(), BackupError> {
    let copies: HashMap<_, _> = manifest.objects.iter().map(|one| (one.id, &one.part)).collect();
    let rows = rows.iter().filter(|row| row.delete_at_ms.is_none() && copies.contains_key(&row.id));
    let mut names = rows.clone().map(|row| epoch.object(row.id, row.length).name);
    repository.read_parts(rows.map(|row| copies[&row.id]), |content| {
        let name = names.next().expect("each part has a name");
        Ok(PendingRequest::start(|done| store.put(&name, content, done)).wait()?)
    })
}
