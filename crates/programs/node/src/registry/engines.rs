//! The registry of storage engines.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use storage::memory::MemoryEngine;
use storage::{Op, WriteBatch, WriteMode};
use storage_journal::vfs::RealFs;
use storage_journal::{JournalEngine, OnDamage, Options};

use super::ServerState;
use crate::os::process::{steady_ms, wall_ms};
use config::{Config, ConfigDuration, EngineKind, StorageConfig};

/// The storage engine could not be opened. The one-line message names the data directory.
#[derive(Debug, thiserror::Error)]
#[error("data directory {data_dir}: {reason}")]
pub struct EngineOpenError {
    data_dir: String,
    reason: String,
    /// `true` if a replica is too damaged to open.
    pub is_damaged_replica: bool,
}

/// The subdirectory of the data directory that RocksDB uses.
const ROCKSDB_DIR: &str = "rocksdb";

/// Opens the configured storage engine. Only the journal uses the object tier of `state`.
///
/// # Errors
///
/// Returns [`EngineOpenError`] if the data directory cannot be created, locked or recovered.
pub fn open(
    config: &Config,
    state: Option<&ServerState>,
) -> Result<Arc<dyn storage::Engine>, EngineOpenError> {
    let open_error = |reason| open_error(&config.data_dir, reason);
    #[cfg(feature = "standard")]
    super::conversion::check_complete(config).map_err(open_error)?;
    check_same_engine(&config.data_dir, config.storage.engine).map_err(open_error)?;

    match config.storage.engine {
        EngineKind::RocksDb => rocksdb(&config.data_dir, &config.storage).map_err(open_error),
        EngineKind::Journal => Ok(Arc::new(journal(&config.data_dir, &config.storage, state)?)),
        EngineKind::Memory => {
            let configured = config.memory.budget.0.map(|size| size.0);
            let budget = configured.or_else(|| Some(crate::os::process::memory_bytes()? / 2));
            // The other half stays available for connections, so that clients can free memory.
            let limit = budget.map_or(u64::MAX, |budget| budget / 2);
            Ok(Arc::new(MemoryEngine::with_clock(steady_ms).with_limit(limit)))
        }
    }
}

/// Detects whether the machine has stopped without a clean shutdown of the server, so that streams
/// with the durability `async` can have lost records. If so, it logs and stores that, and returns
/// `true`. Call it before the first write. Blocks.
pub fn note_power_loss(engine: &dyn storage::Engine) -> bool {
    let (mut ops, affected) = engine.power_loss_ops(crate::os::process::boot_id().map(Into::into));
    let has_lost_records = affected > 0;
    if has_lost_records {
        tracing::warn!(
            "{affected} partitions with the durability async have a gap of unknown size, because \
             the machine can have stopped before their last records were synced; use the durability \
             durable for streams that must survive a power loss"
        );
    }
    // There can be operations without a loss, because they also store the state of this start.
    if ops.is_empty() {
        return has_lost_records;
    }

    // This first operation makes the engine accept the write although the disk counts as full.
    ops.insert(0, Op::UseReserve);
    let (sender, receiver) = std::sync::mpsc::channel();
    let write = WriteBatch { ops, mode: WriteMode::Durable };
    engine.submit(write, Box::new(move |result| drop(sender.send(result.err()))));
    // The server must start on a full disk, so that an operator can delete data.
    if let Ok(Some(error)) = receiver.recv() {
        tracing::error!(
            "failed to store whether the machine has restarted: {error}; the count of unknown gaps \
             can be wrong"
        );
    }
    has_lost_records
}

/// Rejects a directory of another engine, whose data would otherwise seem to be lost.
fn check_same_engine(data_dir: &Path, engine: EngineKind) -> Result<(), String> {
    let is_segment = |file: std::fs::DirEntry| {
        file.path().extension().is_some_and(|extension| extension == "seg")
    };
    let has_segments = || data_dir.read_dir().into_iter().flatten().flatten().any(is_segment);

    let other = match engine {
        EngineKind::Journal | EngineKind::Memory if data_dir.join(ROCKSDB_DIR).exists() => {
            "rocksdb"
        }
        EngineKind::RocksDb | EngineKind::Memory if has_segments() => "journal",
        EngineKind::Journal | EngineKind::Memory | EngineKind::RocksDb => return Ok(()),
    };
    Err(format!(
        "it belongs to another engine; set storage.engine = \"{other}\" or use a new data_dir"
    ))
}

/// Checks that this build has the configured engine, and that the engine supports the settings.
///
/// # Errors
///
/// Returns one line with the reason and the remedy.
pub fn check_settings(config: &StorageConfig) -> Result<(), String> {
    match config.engine {
        EngineKind::RocksDb => rocksdb_options(config).map(drop),
        EngineKind::Journal | EngineKind::Memory => Ok(()),
    }
}

fn rocksdb_options(config: &StorageConfig) -> Result<Options, String> {
    if !cfg!(feature = "rocksdb") {
        return Err("this build does not have the engine \"rocksdb\"; install the archive, the \
                    Debian package or the image, or build with `--features rocksdb`"
            .to_owned());
    }

    // Only these settings apply. Any other would be ignored, so it must have its default value.
    let configured = options(config);
    let defaults = Options::default();
    let supported = Options {
        max_pending_bytes: configured.max_pending_bytes,
        tail_cache_bytes: configured.tail_cache_bytes,
        index_bytes: configured.index_bytes,
        sync_interval: configured.sync_interval,
        ack_write_interval: configured.ack_write_interval,
        ack_sync_interval: configured.ack_sync_interval,
        wall_clock: configured.wall_clock,
        ..defaults
    };
    if format!("{configured:?}") != format!("{supported:?}") {
        return Err("the engine \"rocksdb\" supports only max_pending_bytes, cache_bytes and \
                    sync_interval; remove the other settings from [storage]"
            .to_owned());
    }
    Ok(supported)
}

#[cfg(feature = "rocksdb")]
fn rocksdb(data_dir: &Path, config: &StorageConfig) -> Result<Arc<dyn storage::Engine>, String> {
    let supported = rocksdb_options(config)?;

    // This creates the directory with the same permissions as for the journal.
    RealFs::open(data_dir).map_err(|error| {
        format!("failed to create or open it: {error}; set data_dir to a writable directory")
    })?;
    let epoch_seed = journal_options(config)?.epoch_seed;
    let options = Options { wall_clock: wall_ms, epoch_seed, ..supported };
    let engine = storage_rocksdb::RocksDbEngine::open(&data_dir.join(ROCKSDB_DIR), options);
    Ok(Arc::new(engine.map_err(|error| error.to_string())?))
}

#[cfg(not(feature = "rocksdb"))]
fn rocksdb(_: &Path, config: &StorageConfig) -> Result<Arc<dyn storage::Engine>, String> {
    Err(rocksdb_options(config).expect_err("this build does not have RocksDB"))
}

fn journal(
    data_dir: &Path,
    config: &StorageConfig,
    state: Option<&ServerState>,
) -> Result<JournalEngine, EngineOpenError> {
    let (files, options) = journal_parts(data_dir, config, state)?;
    let tier = state.and_then(ServerState::tier);
    JournalEngine::open(files, Options { tier, ..options }).map_err(|error| {
        let remedy = "restore a backup, or run `robust-server storage repair` to continue without \
                      the damaged data";
        open_error(
            data_dir,
            if error.is_corruption() { format!("{error}; {remedy}") } else { error.to_string() },
        )
    })
}

/// Opens a cluster node's replica of a shard.
///
/// # Errors
///
/// Returns [`EngineOpenError`] if the data directory cannot be created, locked or recovered.
#[cfg(feature = "standard")]
pub fn open_replica(
    config: &Config,
    state: &ServerState,
    shard: u16,
    directory: &Path,
) -> Result<Arc<storage_journal::JournalReplica>, EngineOpenError> {
    let (files, mut options) = journal_parts(directory, &config.storage, Some(state))?;
    let tier = state.object_storage.open_shard_tier(shard, config);
    options.tier = tier.map_err(|error| open_error(directory, error.to_string()))?;

    // Up to twelve data shards share the disk, but a small cluster has only the first.
    // By default, shard 1 thus retains a log of 10 % of the disk, and any other shard 2 %.
    let divisor = if shard == 1 { 10 } else { 50 };
    if let Some(configured) = config.cluster.retained_log_bytes.0 {
        options.retained_wal_bytes = configured.0;
    } else if let Some((_, disk_size)) = crate::os::process::disk(directory) {
        options.retained_wal_bytes = disk_size / divisor;
    }

    let replica = storage_journal::JournalReplica::open(files, options).map_err(|error| {
        if !matches!(error, storage_journal::OpenError::DamagedReplica(_)) {
            return open_error(directory, error.to_string());
        }
        let reason = format!(
            "{error}; it is copied again when the other replicas have a leader, so start their nodes \
             and list them in cluster.peers; keep this directory, which can have the last copy of \
             some records"
        );
        EngineOpenError { is_damaged_replica: true, ..open_error(directory, reason) }
    })?;

    // Shard 0 stores encrypted secrets. A node whose keys cannot read them could not lead it.
    if shard == 0
        && let Err(error) = state.secrets.check_replica(&*replica.reader())
    {
        storage::replica::Replica::close(&replica);
        return Err(open_error(directory, error.to_string()));
    }
    Ok(Arc::new(replica))
}

/// Makes a replica that is too damaged to open start as a new one. Its files are kept until it has
/// copied its shard.
///
/// # Errors
///
/// Returns [`EngineOpenError`] if the directory is in use or cannot be written.
#[cfg(feature = "standard")]
pub fn set_replica_aside(config: &Config, directory: &Path) -> Result<(), EngineOpenError> {
    let (files, _) = journal_parts(directory, &config.storage, None)?;
    storage_journal::set_aside(files.as_ref())
        .map_err(|error| open_error(directory, error.to_string()))
}

fn open_error(data_dir: &Path, reason: String) -> EngineOpenError {
    EngineOpenError { data_dir: data_dir.display().to_string(), reason, is_damaged_replica: false }
}

fn journal_parts(
    data_dir: &Path,
    config: &StorageConfig,
    state: Option<&ServerState>,
) -> Result<(Arc<RealFs>, Options), EngineOpenError> {
    let files = RealFs::open(data_dir).map_err(|error| {
        let reason =
            format!("failed to create or open it: {error}; set data_dir to a writable directory");
        open_error(data_dir, reason)
    })?;
    let options = journal_options(config).map_err(|reason| open_error(data_dir, reason))?;
    Ok((Arc::new(files.reclaiming_from(state.and_then(ServerState::disk_cache))), options))
}

/// Returns the options of the journal engine, with a new seed, the system clock and no object tier.
///
/// # Errors
///
/// Returns a message if the system provides no random numbers.
pub fn journal_options(config: &StorageConfig) -> Result<Options, String> {
    let mut seed = [0; 16];
    getrandom::fill(&mut seed).map_err(|error| format!("failed to get random bytes: {error}"))?;
    Ok(Options {
        seed: u128::from_be_bytes(seed),
        epoch_seed: seed.first_chunk().copied().map(u64::from_be_bytes),
        wall_clock: wall_ms,
        ..options(config)
    })
}

/// Converts `[storage]` to the options of the journal engine.
fn options(config: &StorageConfig) -> Options {
    let to_usize = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    let time = |span: ConfigDuration| Duration::from_millis(span.0);
    let defaults = Options::default();

    // Smaller segments ask for less memory and a shorter recovery, and so for earlier checkpoints.
    let segment_bytes = config.segment_bytes.0.min(defaults.segment_bytes);
    let checkpoint_rows = defaults.checkpoint_rows as u64 * segment_bytes / defaults.segment_bytes;

    Options {
        segment_bytes: config.segment_bytes.0,
        preallocated_segments: to_usize(config.preallocated_segments.into()),
        max_pending_bytes: to_usize(config.max_pending_bytes.0),
        tail_cache_bytes: to_usize(config.cache_bytes.0 / 2),
        index_bytes: to_usize(config.cache_bytes.0 / 2),
        flush_threshold_segments: to_usize(config.flush_threshold_segments.into()),
        flush_bytes_per_second: config.flush_bytes_per_second.0.map_or(0, |size| size.0),
        scan_bytes_per_second: config.scan_bytes_per_second.0,
        dedicated_file_min_bytes: config.dedicated_file_min_bytes.0,
        checkpoint_rows: to_usize(checkpoint_rows),
        sync_interval: time(config.sync_interval),
        ack_write_interval: config.ack_write_interval(),
        ack_sync_interval: config.ack_sync_interval(),
        on_damage: if config.repair_at_startup { OnDamage::Quarantine } else { OnDamage::Fail },
        erase_within: time(config.erase_within),
        ..defaults
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_defaults_match_journal_defaults() {
        let configured = options(&StorageConfig::default());
        let own = Options::default();
        assert_eq!(format!("{configured:?}"), format!("{own:?}"));
    }

    #[test]
    fn checkpoints_and_acknowledgements_follow_the_segment_size_and_the_sync_interval() {
        let small = options(&StorageConfig {
            segment_bytes: config::ByteSize(8 << 20),
            sync_interval: ConfigDuration(1_000),
            ..StorageConfig::default()
        });

        assert_eq!(small.checkpoint_rows, 12_500);
        assert_eq!(small.ack_write_interval, Duration::from_secs(1));
        assert_eq!(small.ack_sync_interval, Duration::from_secs(10));
    }
}
