//! What a folder says: the state as the next start would find it.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use storage::memory::state::State;
use storage::{
    Bounds, CursorState, LogId, Offset, ReadError, ReadLimits, Reference, RetentionPolicy,
    StoredBatch, WriteMode,
};

use super::wal_scan::{self, ManifestBounds, WalScan};
use super::{Corruption, DataDir, FileRole, InspectError, manifest_corruption};
use crate::checkpoint::{Checkpoint, LoadError};
use crate::debt::WriteThrottle;
use crate::flush;
use crate::manifest::{self, ManifestState};
use crate::replay::replay;
use crate::rest::state_table;
use crate::units::DataFileCache;
use crate::view::ReadState;

/// Bytes of indexes of resting files that are kept while reading.
const INDEX_BYTES: usize = 16 << 20;
/// Bytes of a page of records.
const PAGE_BYTES: usize = 1 << 20;

/// The state of a folder, with the files open that hold the records.
#[derive(Debug)]
pub struct Contents {
    pub(super) read_state: ReadState,
    pub(super) content: Option<ManifestState>,
    pub(super) scan: WalScan,
}

/// A log and what it holds.
#[derive(Clone, Debug)]
pub struct LogSummary {
    /// Which.
    pub log: LogId,
    /// When its appends are acknowledged.
    pub mode: WriteMode,
    /// The visible part.
    pub bounds: Bounds,
    /// What it keeps in sight.
    pub policy: RetentionPolicy,
    /// Parts of it in resting files.
    pub extents: usize,
}

impl DataDir {
    /// Reads the state. Where the shared log is damaged, it is the state before the damage:
    /// [`Contents::damages`] says so.
    ///
    /// # Errors
    ///
    /// [`Refused`].
    pub fn contents(&self) -> Result<Contents, InspectError> {
        let read = manifest::read(self.vfs.as_ref());
        let known = ManifestBounds::of(&read);
        let content = read.map_err(|error| InspectError::Corrupt(manifest_corruption(&error)))?;
        let mut state = State::new();
        let data_files = DataFileCache::new(self.vfs.clone(), INDEX_BYTES);
        if let Some(content) = &content {
            Checkpoint::load(self.vfs.as_ref(), &content.state, &mut state)
                .map_err(|error| InspectError::Corrupt(state_corruption(&error)))?;
            state.loaded(content.lsn);
            for (id, data_file) in &content.data_files {
                data_files.add(*id, flush::kind_of(data_file));
            }
        }
        let names = self.names()?;
        let scan = wal_scan::scan(self.vfs.as_ref(), &names, known, &mut |group| {
            replay(&mut state, group)
        });
        let clocks: (i64, fn() -> i64) = (scan.clock_ms, || 0);
        let read_state = ReadState::new(
            state,
            (scan.open.clone(), data_files),
            (0, WriteThrottle::UNLIMITED),
            clocks,
        );
        Ok(Contents { read_state, content, scan })
    }
}

/// What is wrong with the state tables, as a damaged place.
fn state_corruption(error: &LoadError) -> Corruption {
    match error {
        LoadError::Table(error) => table_corruption(error),
        LoadError::Row(reason) => {
            let reason = format!("a row makes no sense: {reason}");
            Corruption {
                file: "a state table".to_owned(),
                position: 0,
                reason,
                part: FileRole::State,
            }
        }
    }
}

/// What is wrong with a state table, as a damaged place.
pub(super) fn table_corruption(error: &state_table::ReadError) -> Corruption {
    let (id, position, reason) = match error {
        state_table::ReadError::Io { id, source }
            if source.kind() == std::io::ErrorKind::NotFound =>
        {
            (id, 0, "the file is missing; the manifest names it".to_owned())
        }
        state_table::ReadError::Io { id, source } => (id, 0, format!("cannot be read: {source}")),
        state_table::ReadError::Corrupt { id, position, reason } => {
            (id, *position, reason.to_string())
        }
        state_table::ReadError::TooNew { id, .. } => (id, 0, error.to_string()),
    };
    Corruption { file: state_table::name(*id), position, reason, part: FileRole::State }
}

impl Contents {
    /// What of the shared log is damaged: this is the state before it.
    pub fn corruptions(&self) -> &[Corruption] {
        &self.scan.corruptions
    }

    /// The logs, in order.
    pub fn logs(&self) -> Vec<LogSummary> {
        let state = self.read_state.state();
        let summary = |log: LogId| {
            let row = state.row(log)?;
            Some(LogSummary {
                log,
                mode: row.mode,
                bounds: state.bounds(log)?,
                policy: state.retention(log)?,
                extents: state.extents(log).len(),
            })
        };
        state.logs().into_iter().filter_map(summary).collect()
    }

    /// Shows the visible batches of a log from an offset on, until it has had enough.
    ///
    /// # Errors
    ///
    /// [`ReadError`] where the records cannot be read.
    pub fn read(
        &self,
        log: LogId,
        from: Offset,
        take: &mut dyn FnMut(&StoredBatch) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        let bounds = self.read_state.state().bounds(log).ok_or(ReadError::NoLog)?;
        let mut from = from.max(bounds.first);
        let limits = ReadLimits { max_bytes: PAGE_BYTES, include_pinned: false };
        while from < bounds.end {
            let batches = self.read_state.query().read(log, from, limits)?;
            let Some(newest) = batches.last() else { return Ok(()) };
            from = newest.last + 1;
            if batches.iter().try_for_each(&mut *take).is_break() {
                return Ok(());
            }
        }
        Ok(())
    }

    /// The tables with the number of their rows.
    pub fn tables(&self) -> Vec<(String, usize)> {
        self.read_state.state().tables()
    }

    /// Rows of a table, from a key on.
    pub fn rows(&self, table: &str, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        self.read_state.state().scan(table, from, limit)
    }

    /// Cursors, from a name on.
    pub fn cursors(&self, from: &[u8], limit: usize) -> Vec<(Bytes, LogId, CursorState)> {
        self.read_state.state().cursors(from, limit)
    }

    /// References of a queue, from a place on.
    pub fn references(&self, queue: LogId, from: u64, limit: usize) -> Vec<Reference> {
        self.read_state.state().refs(queue, from, limit)
    }

    /// Opens a resting file.
    pub(super) fn data_file(
        &self,
        id: crate::rest::FileId,
    ) -> Option<Arc<crate::rest::data_file::DataFile>> {
        self.read_state.data_files.get(id).ok()
    }
}
