//! The state that maintenance shares with the threads that send a snapshot or fetch the records
//! which are missing after one (ADR 168).

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use hashbrown::HashMap;
use storage::LogId;
use storage::replica::{Completeness, EntryId, RecordRange, ReplicaCallback, ReplicaError};
use storage::state::Extent;

use crate::files::data_file::WrittenFile;
use crate::files::state_table::Table;
use crate::fs::vfs::Vfs;
use crate::patch::LOST_ROUNDS;
use crate::tier::ObjectTier;

/// The state of a replica after one entry. Its files stay readable after their removal.
#[derive(Debug)]
pub(crate) struct StateCopy {
    /// The state tables, newest first. The first one is in memory.
    pub(crate) tables: Vec<Arc<Table>>,
    /// The batches in the WAL, which the rows of the logs do not describe.
    pub(crate) unflushed: HashMap<LogId, Vec<Extent>>,
    /// The rows of the table `.replica`.
    pub(crate) replica_rows: Vec<(Bytes, Bytes)>,
}

/// Records that have been fetched and synced, and are not in the index yet.
#[derive(Debug, Default)]
pub(crate) struct FetchedRecords {
    /// The pack with the records, unless none was live.
    pub(crate) file: Option<WrittenFile>,
    /// The offsets of which the pack has all live records. Their logs ascend.
    pub(crate) ranges: Vec<RecordRange>,
    /// The last entry that a sender had applied.
    pub(crate) applied: Option<EntryId>,
}

/// Work that only maintenance can do, because it owns the checkpoint.
pub(crate) enum Request {
    CopyState(ReplicaCallback<StateCopy>),
    /// Adds fetched records to the index, and completes when a checkpoint has them.
    Commit(FetchedRecords, Option<ReplicaCallback>),
}

model::opaque_debug!(Request);

impl Request {
    /// Returns `true` if another node or the end of a transfer waits for this request.
    pub(crate) fn is_awaited(&self) -> bool {
        match self {
            Self::CopyState(_) => true,
            Self::Commit(_, done) => done.is_some(),
        }
    }

    pub(crate) fn fail(self, reason: &str) {
        let error = ReplicaError(reason.to_owned());
        match self {
            Self::CopyState(done) => done(Err(error)),
            Self::Commit(_, Some(done)) => done(Err(error)),
            Self::Commit(_, None) => {}
        }
    }
}

/// The progress of a replica towards having all records.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    requests: Mutex<Vec<Request>>,
    /// The size of the missing extents. Fetched records count until a checkpoint has them.
    missing_bytes: AtomicU64,
    /// The number of rounds of requests to all replicas since the last records have arrived.
    fruitless_rounds: AtomicU8,
    /// `true` once maintenance has looked for each missing extent in the object tier.
    pub(crate) has_examined: AtomicBool,
    /// `true` if evicted extents await a refill.
    pub(crate) awaits_refill: AtomicBool,
}

impl CatchUp {
    pub(crate) fn requests(&self) -> MutexGuard<'_, Vec<Request>> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn completeness(&self) -> Completeness {
        match self.missing_bytes.load(Ordering::Acquire) {
            0 => Completeness::Complete,
            bytes if self.fruitless_rounds.load(Ordering::Relaxed) >= LOST_ROUNDS => {
                Completeness::Lost(bytes)
            }
            bytes => Completeness::Missing(bytes),
        }
    }

    pub(crate) fn set_missing_bytes(&self, bytes: u64) {
        self.missing_bytes.store(bytes, Ordering::Release);
    }

    pub(crate) fn on_records_arrived(&self) {
        self.fruitless_rounds.store(0, Ordering::Relaxed);
    }

    /// Notes that every other replica has been asked for the missing extents.
    pub(crate) fn end_round(&self) {
        // They are not requested before the object tier has been searched.
        if self.has_examined.load(Ordering::Acquire) {
            let next = |rounds: u8| rounds.checked_add(1);
            // The count stays at its maximum.
            let _ = self.fruitless_rounds.try_update(Ordering::Relaxed, Ordering::Relaxed, next);
        }
    }
}

/// Returns the bytes that a new replica may still download for its local retention.
pub(crate) fn refill_room(tier: &ObjectTier, vfs: &dyn Vfs) -> u64 {
    let Some(space) = vfs.space() else { return u64::MAX };
    (space.total / 100 * tier.max_refill_percent()).saturating_sub(space.used())
}
