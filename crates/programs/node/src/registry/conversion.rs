//! Turns the data directory of a single node into that of a cluster's founder (ADR 89).
//!
//! The journal moves unchanged to data shard 1, and a new shard 0 gets a copy of its metadata. The
//! result is what `storage detach` leaves. A marker file exists from before the first step until after
//! the last one, and the next start repeats an interrupted step.
//!
//! A journal that was never used is deleted instead, so that its node can also join a cluster. The
//! Debian package leaves such a journal, because it starts the server at its installation.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use broker_api::ShardId;
use config::Config;
use storage::Engine;
use storage_journal::vfs::{RealFs, Vfs};
use storage_journal::{JournalEngine, OnDamage, OpenError, Options};
use storage_object::backup::LOCK_FILE;

use super::engines::journal_options;
use super::shard_directories::ShardDirectories;

const MARKER_FILE: &str = "converting";

/// Fails if a conversion has begun, because neither directory may then have the whole journal.
///
/// # Errors
///
/// Returns a message for the operator.
pub fn check_complete(config: &Config) -> Result<(), String> {
    if is_incomplete(config) {
        let text =
            "its conversion for a cluster is incomplete; start the server with [cluster] again";
        return Err(text.to_owned());
    }
    Ok(())
}

/// Returns `true` if a conversion has begun and has not ended.
fn is_incomplete(config: &Config) -> bool {
    ShardDirectories::new(config).root().join(MARKER_FILE).exists()
}

/// Converts the data directory if it has the data of a single node. Blocks.
///
/// # Errors
///
/// Fails if the directory is in use or cannot be written, or if this node could not found a cluster.
pub fn convert_single_node(config: &Config) -> io::Result<()> {
    let root = &config.data_dir;
    let directories = ShardDirectories::new(config);
    let data_shard_dir = directories.path(ShardId::DEFAULT_HOME.0);

    let was_interrupted = is_incomplete(config);
    if !was_interrupted {
        if data_shard_dir.exists() || !is_of_single_node(config)? {
            return Ok(());
        }
        let can_found = config.cluster.has_role("meta") && config.cluster.has_role("engine");
        if !can_found && !is_unused(config, root)? {
            return Err(io::Error::other("set the roles meta and engine, or empty the directory"));
        }
        directories.write(MARKER_FILE, b"")?;
    }

    let lock = RealFs::open(root)?.lock(LOCK_FILE)?;
    if !data_shard_dir.exists() {
        // The rename makes the directory of the shard appear only with the whole journal.
        let staged = data_shard_dir.with_extension("new");
        directories.create(&staged)?;
        move_journal(root, &staged)?;
        fs::rename(staged, &data_shard_dir)?;
    }
    File::open(directories.root())?.sync_all()?;
    drop(lock);

    if is_unused(config, &data_shard_dir)? {
        // Listing the shards completes a deletion that was interrupted here.
        directories.list()?;
        directories.remove(ShardId::DEFAULT_HOME.0)?;
        directories.take(MARKER_FILE)?;
        tracing::info!(
            "the single node had no messages, users or resources; starting as a new node"
        );
        return Ok(());
    }

    // The old journal is now the first data shard. Its tenants, users and other metadata belong in
    // shard 0, which gets a new journal in the root directory.
    let meta = open(config, root).map_err(io::Error::other)?;
    let data = open(config, &data_shard_dir).map_err(io::Error::other)?;
    let copied = broker::copy_metadata(&data, &meta, cluster::list_with_first_shard());
    data.close();
    meta.close();
    copied.map_err(io::Error::other)?;

    // Removing the marker completes the conversion.
    directories.take(MARKER_FILE)?;
    tracing::info!(
        "moved the data of the single node to {}; `robust-ctl cluster init` founds a cluster with it",
        data_shard_dir.display()
    );
    Ok(())
}

fn is_unused(config: &Config, directory: &Path) -> io::Result<bool> {
    let engine = open(config, directory).map_err(io::Error::other)?;
    let is_unused = broker::is_unused(&engine);
    engine.close();
    is_unused.map_err(io::Error::other)
}

fn is_of_single_node(config: &Config) -> io::Result<bool> {
    if !storage_journal::is_standalone(&RealFs::open(&config.data_dir)?)? {
        return Ok(false);
    }
    let engine = match open(config, &config.data_dir) {
        // It can be a replica with unreadable headers. Opening it as one reports the damage.
        Err(error) if error.is_corruption() => return Ok(false),
        opened => opened.map_err(io::Error::other)?,
    };
    let is_single = broker::has_metadata(&engine) && !cluster::has_data_shards(&engine);
    engine.close();
    Ok(is_single)
}

/// Moves the files of a journal durably. The other files of the directory stay.
pub(crate) fn move_journal(from: &Path, to: &Path) -> io::Result<()> {
    let names = RealFs::open(from)?.list("")?;
    for name in names.iter().filter(|name| storage_journal::is_journal_file(name)) {
        fs::rename(from.join(name), to.join(name))?;
    }
    File::open(to)?.sync_all()?;
    File::open(from)?.sync_all()
}

/// Opens a journal without the object tier, which must get to know only the replica of shard 0.
fn open(config: &Config, directory: &Path) -> Result<JournalEngine, OpenError> {
    let options = journal_options(&config.storage).map_err(io::Error::other);
    let options = options.map_err(OpenError::NotWritable)?;
    let options = Options { on_damage: OnDamage::Fail, ..options };
    let files = RealFs::open(directory).map_err(OpenError::NotWritable)?;
    JournalEngine::open_inline(Arc::new(files), options)
}
