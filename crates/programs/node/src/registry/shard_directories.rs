//! The directories of the data shards on a cluster node (ADR 89).
//!
//! ```text
//!  <data_dir>/                    the replica of shard 0
//!  <data_dir>/shards/<id>/        the replica of a data shard
//!  <data_dir>/shards/table        this node's copy of the list of shards
//!  <data_dir>/shards/settings     its copy of the settings that were changed at run time
//!  <data_dir>/shards/init         present from `restore --init` until the next start
//!  <data_dir>/shards/converting   present while the data of a single node moves to shard 1
//! ```

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use storage::replica::Replica;

use super::{ServerState, checksum, engines};
use config::Config;

const DIRECTORY: &str = "shards";
const TABLE_FILE: &str = "table";
/// The file with the last announcement of shard 0.
pub const SETTINGS_FILE: &str = "settings";
/// The file with which a restore asks the node to found a cluster at its next start.
pub const INIT_FILE: &str = "init";
/// The extension of a replica's directory while it is being deleted.
const REMOVED: &str = "removed";

/// The data shards in one data directory.
#[derive(Debug)]
pub struct ShardDirectories {
    root: PathBuf,
    config: Config,
}

impl ShardDirectories {
    /// Creates nothing on the disk.
    pub fn new(config: &Config) -> Self {
        Self { root: config.data_dir.join(DIRECTORY), config: config.clone() }
    }

    /// Returns the directory of a shard's replica.
    pub fn path(&self, shard: u16) -> PathBuf {
        self.root.join(shard.to_string())
    }

    /// Creates the root or a directory in it durably.
    pub(crate) fn create(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        File::open(&self.root)?.sync_all()?;
        File::open(&self.config.data_dir)?.sync_all()
    }

    /// Creates the directory of a shard's replica durably, and returns it.
    ///
    /// # Errors
    ///
    /// Returns the error of the file system.
    pub fn create_shard(&self, shard: u16) -> io::Result<PathBuf> {
        let path = self.path(shard);
        self.create(&path).map(|()| path)
    }

    /// Returns the directory that contains the data shards and the small files.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Removes a small file durably. Returns `false` if it did not exist.
    ///
    /// # Errors
    ///
    /// Returns the error of the file system.
    pub fn take(&self, name: &str) -> io::Result<bool> {
        match fs::remove_file(self.root.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            removed => removed.and_then(|()| File::open(&self.root)?.sync_all()).map(|()| true),
        }
    }

    /// Returns the content of a small file, if it is readable and intact.
    pub fn read(&self, name: &str) -> Option<Bytes> {
        let path = self.root.join(name);
        let file = fs::read(&path).ok()?;
        let content = checksum::verify(&file).inspect_err(|error| {
            tracing::warn!("replacing {} with the copy of another node: {error}", path.display());
        });
        content.ok().map(Bytes::copy_from_slice)
    }

    /// Replaces a small file atomically.
    ///
    /// # Errors
    ///
    /// Returns the error of the file system.
    pub fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        self.create(&self.root)?;
        let path = self.root.join(name);
        let temporary = path.with_extension("new");
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(&checksum::add(content))?;
        file.sync_all()?;
        fs::rename(temporary, path)?;
        File::open(&self.root)?.sync_all()
    }

    /// Lists the shards that have a directory, and completes the deletions that a crash has interrupted.
    ///
    /// # Errors
    ///
    /// Returns the error of the file system.
    pub fn list(&self) -> io::Result<Vec<u16>> {
        let entries = match fs::read_dir(&self.root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };

        let mut ids = Vec::new();
        for entry in entries {
            let path = entry?.path();
            let id = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u16>().ok());
            let Some(id) = id.filter(|id| *id > 0) else { continue };
            if path == self.path(id) {
                ids.push(id);
            } else if path == self.path(id).with_extension(REMOVED) {
                fs::remove_dir_all(path)?;
            }
        }
        ids.sort_unstable();
        Ok(ids)
    }

    /// Deletes the directory of a shard.
    pub(crate) fn remove(&self, shard: u16) -> io::Result<()> {
        let removed = self.path(shard).with_extension(REMOVED);
        fs::rename(self.path(shard), &removed)?;
        File::open(&self.root)?.sync_all()?;
        fs::remove_dir_all(removed)
    }
}

/// Opens the replicas of the data shards for a running node.
#[derive(Debug)]
pub struct ShardReplicas {
    /// The directories of the replicas.
    pub directories: Arc<ShardDirectories>,
    /// The state of the node, which has their object tiers.
    pub state: Arc<ServerState>,
}

impl cluster::ShardStorage for ShardReplicas {
    fn list(&self) -> io::Result<Vec<u16>> {
        self.directories.list()
    }

    fn open(&self, shard: u16) -> io::Result<Arc<dyn Replica>> {
        let path = self.directories.create_shard(shard)?;
        let opened = engines::open_replica(&self.directories.config, &self.state, shard, &path);
        opened.map(|replica| replica as Arc<dyn Replica>).map_err(|error| {
            match error.is_damaged_replica {
                true => io::Error::new(io::ErrorKind::InvalidData, error),
                false => io::Error::other(error),
            }
        })
    }

    fn set_aside(&self, shard: u16) -> io::Result<()> {
        let path = self.directories.path(shard);
        engines::set_replica_aside(&self.directories.config, &path).map_err(io::Error::other)
    }

    fn remove(&self, shard: u16) -> io::Result<()> {
        self.directories.remove(shard)
    }

    fn load_table(&self) -> Option<Bytes> {
        self.directories.read(TABLE_FILE)
    }

    fn save_table(&self, table: &[u8]) -> io::Result<()> {
        self.directories.write(TABLE_FILE, table)
    }
}
