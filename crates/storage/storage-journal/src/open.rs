//! Opens a data directory: reads the manifest, loads the checkpoint and replays the WAL on top of
//! it.

use std::io;
use std::sync::Arc;

use storage::state::State;

use crate::files::cache::DataFileCache;
use crate::files::state_table;
use crate::fs::vfs::{self, Lock, ROOT_DIR, Vfs};
use crate::maintenance::{self, Maintenance, RecoveredFiles};
use crate::manifest::checkpoint::Checkpoint;
pub use crate::manifest::checkpoint::LoadError;
use crate::manifest::{self, Manifest, ManifestState};
use crate::options::{OnDamage, Options};
use crate::quarantine::Quarantine;
use crate::random::Random;
use crate::read_state::ReadState;
use crate::repair::{self, RepairError};
use crate::wal::segment::HeaderError;
use crate::wal::{BatchLocation, recovery};
use crate::writer::WalWriter;
use crate::writer::replay::{self, RecoverWal};

/// The name of the file that a server locks while it uses the data directory.
pub(crate) const LOCK_FILE: &str = "lock";

/// The reason why the journal cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process holds the directory lock.
    #[error("the data directory is in use by another server")]
    InUse,
    /// Files cannot be created in the directory.
    #[error("the data directory is not writable: {0}")]
    NotWritable(#[source] io::Error),
    /// The WAL is corrupt or unreadable.
    #[error("{}", describe(.0))]
    Recovery(#[source] recovery::OpenError),
    /// The manifest is corrupt or unreadable.
    #[error("{}", describe_manifest(.0))]
    Manifest(#[source] manifest::OpenError),
    /// A state table is corrupt or unreadable.
    #[error("{}", describe_state(.0))]
    State(#[source] LoadError),
    /// A file that the manifest references is missing.
    #[error("the data directory is corrupt: {0} is missing")]
    Missing(String),
    /// The directory is damaged and cannot be repaired.
    #[error("failed to repair the damage: {0}")]
    Repair(#[source] RepairError),
    /// The WAL, the checkpoint or the manifest of a replica is damaged. Contains the problem.
    #[error("the replica is damaged: {0}")]
    DamagedReplica(String),
    /// A background thread cannot be started.
    #[error("failed to start a storage thread: {0}")]
    Thread(#[source] io::Error),
}

fn describe(error: &recovery::OpenError) -> String {
    match error {
        recovery::OpenError::Io { source, .. } => format!("{error}: {source}"),
        recovery::OpenError::Corrupt { .. }
        | recovery::OpenError::Header { .. }
        | recovery::OpenError::Replicated
        | recovery::OpenError::Replay { .. } => error.to_string(),
    }
}

fn describe_manifest(error: &manifest::OpenError) -> String {
    use std::error::Error;
    match error.source() {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}

fn describe_state(error: &LoadError) -> String {
    match error {
        LoadError::Table(state_table::ReadError::Io { source, .. }) => format!("{error}: {source}"),
        LoadError::Table(state_table::ReadError::Corrupt { .. }) => {
            format!("the checkpoint is corrupt: {error}")
        }
        LoadError::Table(state_table::ReadError::OtherVersion { .. }) => error.to_string(),
        LoadError::Row(_) => format!("the checkpoint requires a newer server version: {error}"),
    }
}

impl OpenError {
    /// Returns `true` if the disk is full.
    pub(crate) fn is_full(&self) -> bool {
        let first: &(dyn std::error::Error + 'static) = self;
        let mut causes = std::iter::successors(Some(first), |error| error.source());
        causes.any(|error| error.downcast_ref().is_some_and(vfs::is_full))
    }

    /// Returns `true` if durable data is corrupt, missing or on a bad sector, so that a repair can
    /// help. A file of another version is not corrupt.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Recovery(error) => match error {
                recovery::OpenError::Corrupt { .. } => true,
                recovery::OpenError::Header { reason, .. } => {
                    !matches!(reason, HeaderError::OtherVersion { .. })
                }
                recovery::OpenError::Replicated | recovery::OpenError::Replay { .. } => false,
                recovery::OpenError::Io { source, .. } => vfs::is_media_error(source),
            },
            Self::Manifest(error) => error.damaged_file().is_some(),
            Self::State(LoadError::Table(error)) => error.is_damage(),
            Self::Missing(_) => true,
            Self::State(LoadError::Row(_))
            | Self::InUse
            | Self::NotWritable(_)
            | Self::Repair(_)
            | Self::DamagedReplica(_)
            | Self::Thread(_) => false,
        }
    }
}

/// The components of an open data directory.
pub(crate) struct OpenedDir {
    pub(crate) writer: WalWriter,
    pub(crate) read_state: Arc<ReadState>,
    pub(crate) maintenance: Maintenance,
    pub(crate) lock: Box<dyn Lock>,
}

/// The result of [`recover`].
pub(crate) struct RecoveredDir {
    pub(crate) writer: WalWriter,
    pub(crate) read_state: Arc<ReadState>,
    pub(crate) maintenance: Maintenance,
}

/// Opens the directory. With [`OnDamage::Quarantine`], a damaged directory is rebuilt first.
pub(crate) fn open(vfs: Arc<dyn Vfs>, options: &Options) -> Result<OpenedDir, OpenError> {
    let lock = lock(vfs.as_ref())?;
    let RecoveredDir { writer, read_state, maintenance } =
        match recover(vfs.clone(), options, &mut replay::recover) {
            Err(error) if error.is_corruption() && options.on_damage == OnDamage::Quarantine => {
                tracing::error!("{error}; repairing the damage");
                repair::rebuild(&vfs, options).map_err(OpenError::Repair)?;
                recover(vfs, options, &mut replay::recover)
            }
            recovered => recovered,
        }?;
    Ok(OpenedDir { writer, read_state, maintenance, lock })
}

/// Takes the lock of the directory.
pub(crate) fn lock(vfs: &dyn Vfs) -> Result<Box<dyn Lock>, OpenError> {
    vfs.lock(LOCK_FILE).map_err(|error| {
        if error.kind() == io::ErrorKind::WouldBlock {
            OpenError::InUse
        } else {
            OpenError::NotWritable(error)
        }
    })
}

/// Loads the checkpoint and recovers the WAL. The caller must hold the directory lock.
pub(crate) fn recover(
    vfs: Arc<dyn Vfs>,
    options: &Options,
    recover_wal: RecoverWal<'_>,
) -> Result<RecoveredDir, OpenError> {
    let opening = Manifest::begin(vfs.clone()).map_err(OpenError::Manifest)?;
    let content = opening.as_ref().map(|opening| opening.content().clone());
    let quarantine = Quarantine::load(vfs.as_ref(), (options.wall_clock)()).map_err(|source| {
        from_recovery_error(recovery::OpenError::Io {
            what: "reading the list of damage".into(),
            source,
        })
    })?;

    let data_files = DataFileCache::new(vfs.clone(), options.index_bytes);
    let (checkpoint, state) =
        load_state(vfs.as_ref(), content.as_ref(), options, &quarantine, &data_files)?;

    let oldest = content.as_ref().map_or(0, |content| content.wal_oldest);
    let checkpoint_lsn = content.as_ref().map_or(0, |content| content.lsn);
    let (writer, read_state) = WalWriter::open(
        vfs.clone(),
        options,
        state,
        data_files,
        quarantine,
        oldest,
        checkpoint_lsn,
        recover_wal,
    )
    .map_err(from_recovery_error)?;
    read_state.tier.get_or_init(|| options.tier);

    // Recovery has synced the directory, so obsolete manifests and unreferenced files can be
    // removed.
    let manifest = opening.map(manifest::PendingOpen::finish).transpose();
    let manifest = manifest.map_err(OpenError::Manifest)?;
    maintenance::remove_orphans(vfs.as_ref(), content.as_ref());

    let dir_id = match &content {
        Some(content) => content.dir_id,
        // The flipped bit makes this id differ from the others that are derived from the seed.
        None => Random::new(options.seed ^ 1 << 77).uuid(),
    };
    let maintenance = Maintenance::new(
        vfs,
        read_state.clone(),
        writer.segments(),
        writer.pool(),
        writer.status(),
        options.maintenance(),
        RecoveredFiles { manifest, checkpoint },
        dir_id,
    );
    Ok(RecoveredDir { writer, read_state, maintenance })
}

/// Loads the checkpoint that the manifest names, and registers its data files. Without a manifest,
/// returns an empty state, unless the directory has files that require one.
fn load_state(
    vfs: &dyn Vfs,
    content: Option<&ManifestState>,
    options: &Options,
    quarantine: &Quarantine,
    data_files: &DataFileCache,
) -> Result<(Checkpoint, State<BatchLocation>), OpenError> {
    let Some(content) = content else {
        let names = vfs.list(ROOT_DIR).map_err(OpenError::NotWritable)?;
        if names.iter().any(|name| maintenance::needs_manifest(name)) {
            return Err(OpenError::Missing("the manifest".to_owned()));
        }
        return Ok((Checkpoint::default(), State::new()));
    };

    let loaded = load_or_restore_checkpoint(vfs, content, options, quarantine)?;
    for (id, data_file) in &content.data_files {
        data_files.add(*id, data_file.kind);
    }
    Ok(loaded)
}

/// Loads the checkpoint. If it is corrupt, its tables are first restored from their copies.
fn load_or_restore_checkpoint(
    vfs: &dyn Vfs,
    content: &ManifestState,
    options: &Options,
    quarantine: &Quarantine,
) -> Result<(Checkpoint, State<BatchLocation>), OpenError> {
    let loaded = load_checkpoint(vfs, content, options.on_damage);
    if !loaded.as_ref().is_err_and(OpenError::is_corruption) {
        return loaded;
    }

    for file in &content.state {
        let repaired_damage = state_table::restore_from_copy(vfs, file.id);
        if let Some(reason) = repaired_damage.map_err(OpenError::NotWritable)? {
            let name = state_table::name(file.id);
            match options.on_damage {
                // A replica lists only the damage that it still has to repair.
                OnDamage::FetchRecords => tracing::error!("repaired {name}: {reason}"),
                OnDamage::Fail | OnDamage::Quarantine => {
                    quarantine.record(&name, &reason, None, (options.wall_clock)());
                }
            }
        }
    }
    load_checkpoint(vfs, content, options.on_damage)
}

fn load_checkpoint(
    vfs: &dyn Vfs,
    content: &ManifestState,
    on_damage: OnDamage,
) -> Result<(Checkpoint, State<BatchLocation>), OpenError> {
    let missing = maintenance::first_missing_file(vfs, content, on_damage);
    if let Some(name) = missing.map_err(OpenError::NotWritable)? {
        return Err(OpenError::Missing(name));
    }
    let mut state = State::new();
    let checkpoint = Checkpoint::load(vfs, &content.state, &mut state).map_err(OpenError::State)?;
    state.loaded(content.lsn);
    Ok((checkpoint, state))
}

fn from_recovery_error(error: recovery::OpenError) -> OpenError {
    match error {
        recovery::OpenError::Io { source, .. } if vfs::is_forbidden(&source) => {
            OpenError::NotWritable(source)
        }
        recovery::OpenError::Io { .. }
        | recovery::OpenError::Corrupt { .. }
        | recovery::OpenError::Header { .. }
        | recovery::OpenError::Replicated
        | recovery::OpenError::Replay { .. } => OpenError::Recovery(error),
    }
}
