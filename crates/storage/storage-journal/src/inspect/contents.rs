//! Loads the state that the next startup would recover, and reads from it.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use storage::state::State;
use storage::{
    Bounds, LogId, Offset, ReadError, ReadLimits, Reference, RetentionPolicy, StoredBatch,
    StoredCursor, WriteMode,
};

use super::wal_scan::{self, ManifestBounds, WalScan};
use super::{Corruption, DataDir, FileRole, InspectError, manifest_corruption};
use crate::clock::Clock;
use crate::files::cache::DataFileCache;
use crate::files::state_table;
use crate::manifest::checkpoint::{Checkpoint, LoadError};
use crate::manifest::{self, ManifestState};
use crate::options::Options;
use crate::quarantine::Quarantine;
use crate::raft_log::replay::LogReplay;
use crate::read_state::ReadState;
use crate::wal::Clocks;
use crate::write_throttle::WriteThrottle;

/// Size of the cache for extent indexes, in bytes.
const INDEX_BYTES: usize = 16 << 20;
/// Maximum number of bytes per read.
const PAGE_BYTES: usize = 1 << 20;

/// The recovered state of a data directory, with access to the files that hold its records.
#[derive(Debug)]
pub struct Contents {
    pub(super) read_state: ReadState,
    pub(super) content: Option<ManifestState>,
    pub(super) scan: WalScan,
}

/// The settings and bounds of one log.
#[derive(Clone, Debug)]
pub struct LogSummary {
    /// The log id.
    pub log: LogId,
    /// The durability that an append needs before it is acknowledged.
    pub mode: WriteMode,
    /// The visible offset range.
    pub bounds: Bounds,
    /// The first visible offset on this disk. Lower ones are only in the object tier.
    pub first_local: Offset,
    /// The retention policy.
    pub policy: RetentionPolicy,
    /// The number of extents in data files.
    pub extents: usize,
}

/// The offsets whose records [`Contents::read`] has not returned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SkippedOffsets {
    /// Their records are damaged.
    pub damaged: Vec<Range<Offset>>,
    /// They belong to a bucket stream, and only the object tier has their records.
    pub staged: Vec<Range<Offset>>,
}

impl DataDir {
    /// Loads the state. If the WAL is corrupt, this is the state before the first corruption, which
    /// [`Contents::corruptions`] reports.
    ///
    /// # Errors
    ///
    /// Returns [`InspectError`] if the directory is unreadable, or if the manifest or a state table
    /// is corrupt.
    pub fn contents(&self) -> Result<Contents, InspectError> {
        let manifest_result = manifest::read(self.vfs.as_ref());
        let bounds = ManifestBounds::of(&manifest_result);
        let manifest_state =
            manifest_result.map_err(|error| InspectError::Corrupt(manifest_corruption(&error)))?;

        let mut state = State::new();
        let data_files = DataFileCache::new(self.vfs.clone(), INDEX_BYTES);
        if let Some(manifest_state) = &manifest_state {
            Checkpoint::load(self.vfs.as_ref(), &manifest_state.state, &mut state)
                .map_err(|error| InspectError::Corrupt(state_corruption(&error)))?;
            state.loaded(manifest_state.lsn);
            for (id, data_file) in &manifest_state.data_files {
                data_files.add(*id, data_file.kind);
            }
        }

        let names = self.names()?;
        let invalid = |reason| InspectError::Corrupt(state_corruption(&LoadError::Row(reason)));
        let mut replay = LogReplay::new(&state, bounds.oldest).map_err(invalid)?;
        let scan = wal_scan::scan(self.vfs.as_ref(), &names, bounds, &mut |group| {
            replay.replay(&mut state, group)
        });
        replay.finish(&mut state).map_err(invalid)?;

        let clock =
            Clock::new(Clocks { engine_ms: scan.clock_ms, wall_ms: 0 }, &Options::default());
        let tail_cache_bytes = 0;
        let read_state = ReadState::new(
            state,
            scan.open.clone(),
            data_files,
            Quarantine::default(),
            tail_cache_bytes,
            WriteThrottle::UNLIMITED,
            clock,
        );
        Ok(Contents { read_state, content: manifest_state, scan })
    }
}

/// Converts a checkpoint load error to a [`Corruption`].
fn state_corruption(error: &LoadError) -> Corruption {
    match error {
        LoadError::Table(error) => table_corruption(error),
        LoadError::Row(reason) => {
            Corruption::of_file("a state table", format!("invalid row: {reason}"), FileRole::State)
        }
    }
}

/// Converts a state table error to a [`Corruption`].
pub(super) fn table_corruption(error: &state_table::ReadError) -> Corruption {
    let (id, position, reason) = match error {
        state_table::ReadError::Io { id, source }
            if source.kind() == std::io::ErrorKind::NotFound =>
        {
            (id, 0, "the file is referenced by the manifest but missing".to_owned())
        }
        state_table::ReadError::Io { id, source } => (id, 0, format!("read failed: {source}")),
        state_table::ReadError::Corrupt { id, position, reason } => {
            (id, *position, reason.to_string())
        }
        state_table::ReadError::OtherVersion { id, .. } => {
            let file = state_table::name(*id);
            let reason = error.to_string();
            return Corruption { file, position: 0, reason, part: FileRole::OtherVersion };
        }
    };
    Corruption { file: state_table::name(*id), position, reason, part: FileRole::State }
}

impl Contents {
    /// Returns the corrupt regions of the WAL. The loaded state ends before the first one.
    pub fn corruptions(&self) -> &[Corruption] {
        &self.scan.corruptions
    }

    /// Returns the size of the records that a replica has yet to fetch, before compression.
    pub fn missing_bytes(&self) -> u64 {
        let absent = self.read_state.state().absent_extents();
        // A missing extent without bytes still makes the replica incomplete.
        absent.missing_bytes.max(absent.missing)
    }

    /// Returns all logs, ordered by id.
    pub fn logs(&self) -> Vec<LogSummary> {
        let state = self.read_state.state();
        let summary = |log: LogId| {
            let row = state.row(log)?;
            let bounds = state.bounds(log)?;
            let extents = state.extents(log);
            let evicted = extents.iter().take_while(|extent| extent.is_evicted());
            Some(LogSummary {
                log,
                mode: row.mode,
                bounds,
                first_local: evicted.map(|extent| extent.last + 1).fold(bounds.first, u64::max),
                policy: state.retention(log)?,
                extents: extents.len(),
            })
        };
        state.logs().into_iter().filter_map(summary).collect()
    }

    /// Passes the visible batches of a log to `take`, starting at `from`, until `take` breaks.
    /// Returns the offsets that it has skipped.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if the log does not exist or its records cannot be read.
    pub fn read(
        &self,
        log: LogId,
        from: Offset,
        take: &mut dyn FnMut(&StoredBatch) -> ControlFlow<()>,
    ) -> Result<SkippedOffsets, ReadError> {
        let bounds = self.read_state.state().bounds(log).ok_or(ReadError::NoLog)?;
        let mut from = from.max(bounds.first);
        let limits = ReadLimits { max_bytes: PAGE_BYTES, include_pinned: false };

        let reader = self.read_state.reader(log).omitting_placeholders();
        while from < bounds.end {
            let batches = reader.query().read(log, from, limits)?;
            let Some(newest) = batches.last() else { break };
            from = newest.last + 1;
            if batches.iter().try_for_each(&mut *take).is_break() {
                break;
            }
        }

        let staged = reader.take_omitted();
        // Two pages can meet the same damage.
        let mut damaged = Vec::from_iter(reader.into_skipped().map(|(_, offsets)| offsets));
        damaged.dedup();
        Ok(SkippedOffsets { damaged, staged })
    }

    /// Returns the name and row count of each table.
    pub fn tables(&self) -> Vec<(String, usize)> {
        let mut tables = self.read_state.state().tables();
        tables.retain(|(name, _)| name != crate::maintenance::deadlines::TABLE);
        tables
    }

    /// Returns up to `limit` rows of a table, starting at the key `from`.
    pub fn rows(&self, table: &str, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        self.read_state.state().scan(table, from, limit)
    }

    /// Returns up to `limit` cursors, starting at the name `from`.
    pub fn cursors(&self, from: &[u8], limit: usize) -> Vec<StoredCursor> {
        self.read_state.state().cursors(from, limit)
    }

    /// Returns up to `limit` references of a queue, starting at the queue offset `from`.
    pub fn references(&self, queue: LogId, from: u64, limit: usize) -> Vec<Reference> {
        self.read_state.state().refs(queue, from, limit)
    }

    /// Opens a data file.
    pub(super) fn data_file(
        &self,
        id: crate::files::FileId,
    ) -> Option<Arc<crate::files::data_file::DataFile>> {
        self.read_state.data_files.get(id).ok()
    }
}
