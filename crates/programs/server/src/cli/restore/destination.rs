//! The data directory during a restore. No server starts on it until all its shards are complete.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use broker_api::ShardId;
use storage::Engine;
use storage_journal::JournalEngine;
use storage_journal::vfs::{RealFs, Vfs};
use storage_object::RemoteStore;
use storage_object::backup::{LOCK_FILE, RESTORE_MARKER, RestoreTarget};

use crate::cli::{one_line, print};
use config::Config;
use node::registry::engines::journal_options;
use node::registry::object_storage::random_id;
use node::registry::shard_directories::{INIT_FILE, ShardDirectories};

/// The directory in `shards` for the state of the shards that other nodes restore.
const TEMPORARY: &str = "temporary";

/// A data directory that is locked and marked as incomplete.
pub(super) struct Destination<'a> {
    config: &'a Config,
    tier: Option<&'a RemoteStore>,
    directories: ShardDirectories,
    /// The shards that have been restored so far.
    pub(super) engines: BTreeMap<u16, Arc<JournalEngine>>,
    /// The locked directory. Each step of a restore takes and releases the lock file.
    directory: File,
}

impl<'a> Destination<'a> {
    /// Excludes other restores, and removes the data of an interrupted one.
    /// Also marks the directory as being restored. Fails if it has any other data.
    pub(super) fn claim(config: &'a Config, tier: Option<&'a RemoteStore>) -> io::Result<Self> {
        let in_use = "another process is using the data directory; wait until it has ended";
        let files = RealFs::open(&config.data_dir)?;
        let directories = ShardDirectories::new(config);
        let directory = File::open(&config.data_dir)?;
        directory.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other(in_use),
            TryLockError::Error(error) => error,
        })?;

        // A running server holds this second lock. Its result is checked later, because "not empty"
        // is the more useful error for such a directory.
        let lock = files.lock(LOCK_FILE);
        let mut names = files.list("")?;
        names.retain(|name| name != LOCK_FILE && name != RESTORE_MARKER);
        let has_shards = directories.root().exists();
        let was_interrupted = files.exists(RESTORE_MARKER)?;
        let has_data = has_shards || !names.is_empty();
        if has_data && !was_interrupted {
            return Err(io::Error::other(
                "the data directory is not empty; restore into a new one",
            ));
        }
        let _lock = lock.map_err(|error| {
            if error.kind() == ErrorKind::WouldBlock { io::Error::other(in_use) } else { error }
        })?;

        // The marker becomes durable before any other change.
        File::create(config.data_dir.join(RESTORE_MARKER))?;
        directory.sync_all()?;
        names.iter().try_for_each(|name| files.remove(name))?;
        if has_shards {
            fs::remove_dir_all(directories.root())?;
        }
        Ok(Self { config, tier, directories, engines: BTreeMap::new(), directory })
    }

    /// Creates the directory of a shard.
    pub(super) fn target(&self, shard: u16) -> Result<RestoreTarget<'a>, String> {
        self.target_at(match shard {
            0 => self.config.data_dir.clone(),
            _ => self.directories.create_shard(shard).map_err(one_line)?,
        })
    }

    /// Creates a directory for a shard that [`Self::finish`] deletes.
    pub(super) fn temporary_target(&self, shard: u16) -> Result<RestoreTarget<'a>, String> {
        self.target_at(self.directories.root().join(TEMPORARY).join(shard.to_string()))
    }

    fn target_at(&self, path: PathBuf) -> Result<RestoreTarget<'a>, String> {
        Ok(RestoreTarget {
            vfs: Arc::new(RealFs::open(path).map_err(one_line)?),
            options: journal_options(&self.config.storage)?,
            tier: self.tier.map(|store| store as _),
            namespace: random_id().map_err(one_line)?,
        })
    }

    /// Prepares the shards for a new cluster, whose epochs and producer ids differ (ADR 93).
    pub(super) fn reconcile(&self) -> Result<(), String> {
        if self.engines.len() > 1 {
            let engines = self.engines.iter().map(|(id, it)| (ShardId(*id), it.clone() as _));
            let notes = broker::reconcile_shards(&engines.collect()).map_err(one_line)?;
            notes.iter().try_for_each(|note| print(&format!("{note}\n")))?;
        }
        self.engines.values().try_for_each(|engine| {
            node::registry::protocols::fence_transactions(&**engine).map_err(one_line)
        })
    }

    /// Makes the directory usable. With `founds`, the node founds a cluster when it starts.
    pub(super) fn finish(self, founds: bool) -> io::Result<()> {
        self.engines.into_values().for_each(|engine| engine.close());
        let temporary = self.directories.root().join(TEMPORARY);
        if temporary.exists() {
            fs::remove_dir_all(temporary)?;
        }
        if founds {
            self.directories.write(INIT_FILE, b"")?;
        }
        fs::remove_file(self.config.data_dir.join(RESTORE_MARKER))?;
        self.directory.sync_all()
    }
}
