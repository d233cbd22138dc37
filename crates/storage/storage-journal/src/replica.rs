//! The [`Replica`] implementation, in which the WAL is the Raft log (ADR 65).
//!
//! ```text
//!  view     the log as the callers see it, including operations that are only queued
//!  shared   the view, the queue of operations and the current leader
//!  worker   executes the operations in order: write, sync, apply
//!  store    the open data directory, which a snapshot replaces
//!  export   sends a snapshot
//!  import   receives a snapshot
//!  records  exchanges the records that a replica lacks
//!  fetched  writes those that replace missing extents
//!  directory  tells the files of a journal, and sets a damaged one aside
//!  detach   turns the directory into that of a single node
//!  digest   a hash of the logical state
//! ```
//!
//! The *front* is the locked state that the callers share with the worker. An *epoch* is the period
//! in which one leader plans writes. An *inline* replica has no threads of its own.

mod detach;
mod digest;
mod directory;
mod export;
mod fetched;
mod import;
mod records;
mod shared;
mod store;
mod view;
mod worker;

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use storage::compression::transit::Selection;
use storage::replica::{
    AppliedState, Completeness, Entry, EntryId, PlannedGroup, Proposer, ReadableReplica,
    RecordFetch, RecordSink, RecordsReply, RecordsRequest, Replica, ReplicaCallback, ReplicaClocks,
    ReplicaError, ReplicaHealth, ReplicaState, SnapshotSink, SnapshotSource, Unreadable,
};
use storage::{Damage, Engine, EngineStats, Health, Metric};

pub use self::detach::{detach, detach_without_downtime};
pub use self::directory::{is_journal_file, is_standalone, set_aside};
use self::shared::{Operation, Shared, WaitingReader};
use self::worker::{Executor, Threading, Worker};
use crate::catch_up::Request;
use crate::engine::{JournalEngine, lock_mutex};
use crate::format::codec::FieldReader;
use crate::format::raft::{ContentHeader, select_records};
use crate::fs::vfs::Vfs;
use crate::leader::{EpochStart, Leader};
use crate::open::OpenError;
use crate::options::{OnDamage, Options};
use crate::patch::{Chunk, Repairs};

/// The maximum size of a node's identity and vote.
const METADATA_BYTES_MAX: usize = 1 << 10;
/// The maximum number of reads that wait for an entry.
const WAITING_READERS_MAX: usize = 16_384;

/// One replica of a shard on the disk-based engine.
pub struct JournalReplica {
    shared: Arc<Shared>,
    executor: Arc<Executor>,
    thread: Mutex<Option<thread::JoinHandle<()>>>,
}

/// Omits the fields, which reach the index of all logs.
impl std::fmt::Debug for JournalReplica {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("JournalReplica").finish_non_exhaustive()
    }
}

impl JournalReplica {
    /// Locks and opens a data directory, and starts the background threads. The directory of a
    /// single node opens with its data and an empty log.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`]. After [`OpenError::DamagedReplica`], only [`set_aside`] helps.
    pub fn open(vfs: Arc<dyn Vfs>, options: Options) -> Result<Self, OpenError> {
        let options = Options { on_damage: OnDamage::FetchRecords, ..options };
        let worker = Worker::open(vfs, options, Threading::Threads)?;
        let shared = worker.shared();
        let thread = thread::Builder::new().name("wal-writer".into());
        let thread = thread.spawn(move || worker.run()).map_err(OpenError::Thread)?;
        let executor = Arc::new(Executor::new(shared.clone(), None));
        Ok(Self { shared, executor, thread: Mutex::new(Some(thread)) })
    }

    /// Like [`Self::open`], but without threads: each call completes its operation.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`].
    pub fn open_inline(vfs: Arc<dyn Vfs>, options: Options) -> Result<Self, OpenError> {
        let options = Options {
            on_damage: OnDamage::FetchRecords,
            full_retry_interval: Duration::ZERO,
            ..options
        };
        let worker = Worker::open(vfs, options, Threading::Inline)?;
        let shared = worker.shared();
        let executor = Arc::new(Executor::new(shared.clone(), Some(worker)));
        Ok(Self { shared, executor, thread: Mutex::new(None) })
    }

    /// Runs one maintenance step and returns `true` if it did any work. Requires
    /// [`Self::open_inline`].
    pub fn maintain(&self) -> bool {
        self.executor.run_inline(Worker::maintain).unwrap_or(false)
    }

    /// Reads all files and reports their damage, as the maintenance thread does over time. Requires
    /// [`Self::open_inline`].
    pub fn scan_files(&self) {
        self.executor.run_inline(Worker::scan_files);
    }

    /// Runs the work that the threads would do after an idle period. Requires
    /// [`Self::open_inline`].
    pub fn idle(&self) {
        self.executor.run_inline(Worker::idle);
    }

    /// Returns an engine that reads the applied state and rejects all writes. It does not follow
    /// the installation of a snapshot.
    pub fn reader(&self) -> Arc<JournalEngine> {
        let parts = self.shared.lock().parts.clone();
        Arc::new(JournalEngine::replicated(parts, None, self.shared.is_inline))
    }

    /// Returns the applied index, and a hash of the logical state that does not depend on the layout
    /// of the files. It reads all records, and is meant for tests.
    ///
    /// # Errors
    ///
    /// Returns [`ReplicaError`] if a record is unreadable.
    pub fn digest(&self) -> Result<(Option<u64>, u64), ReplicaError> {
        let read_state = self.shared.lock().parts.read_state.clone();
        storage::allow_blocking(|| digest::digest(&read_state)).map_err(ReplicaError)
    }
}

fn store_failed(error: std::io::Error) -> ReplicaError {
    ReplicaError(format!("failed to store records: {error}"))
}

impl RecordSink for JournalReplica {
    fn import_records(&self, records: RecordsReply, done: ReplicaCallback) {
        let writer = self.shared.lock().fetch_writer.clone();
        self.shared.spawn(move || {
            let imported = records::import(&mut lock_mutex(&writer), &records);
            done(imported.map_err(store_failed));
        });
    }

    fn commit_records(&self, done: ReplicaCallback) {
        let writer = self.shared.lock().fetch_writer.clone();
        self.shared.spawn(move || {
            let mut writer = lock_mutex(&writer);
            let read_state = writer.parts.read_state.clone();
            let finished = writer.finish();
            drop(writer);
            match finished {
                Ok(fetched) => read_state.request(Request::Commit(fetched, Some(done))),
                Err(error) => done(Err(store_failed(error))),
            }
        });
        self.executor.run_inline(Worker::serve_requests);
    }
}

impl ReadableReplica for JournalReplica {
    fn applied_state(&self) -> Result<AppliedState, Unreadable> {
        let has_failed = self.shared.failure().is_some();
        let front = self.shared.lock();
        if has_failed || front.is_closed {
            return Err(Unreadable::Closed);
        }
        let index = front.view.state.applied.ok_or(Unreadable::Incomplete)?.index;
        let is_installing = front.is_installing;
        let snapshots = front.snapshots;
        let parts = front.parts.clone();
        drop(front);

        if is_installing || parts.read_state.catch_up.completeness() != Completeness::Complete {
            return Err(Unreadable::Incomplete);
        }
        let (damaged_files, _) = parts.read_state.damage_list().totals();
        if damaged_files > 0 {
            return Err(Unreadable::Damaged);
        }
        let engine = Arc::new(JournalEngine::replicated(parts, None, self.shared.is_inline));
        Ok(AppliedState { engine, index, snapshots })
    }

    fn local_bytes(&self, log: storage::LogId) -> Option<u64> {
        let parts = Some(self.shared.lock()).filter(|front| !front.is_closed)?.parts.clone();
        let engine = JournalEngine::replicated(parts, None, self.shared.is_inline);
        Some(engine.local_bytes(log))
    }

    fn on_applied(&self, index: u64, wake: Box<dyn FnOnce() + Send>) {
        let mut front = self.shared.lock();
        if front.waiting_readers.len() < WAITING_READERS_MAX {
            front.waiting_readers.push(WaitingReader { index, wake });
        }
        drop(front);
        // The entry can have been applied since the caller has looked.
        self.shared.wake_readers();
    }
}

impl Replica for JournalReplica {
    fn state(&self) -> ReplicaState {
        self.shared.lock().view.state.clone()
    }

    fn health(&self) -> ReplicaHealth {
        self.shared.health()
    }

    fn clocks(&self) -> ReplicaClocks {
        let front = self.shared.lock();
        let position = front.view.position;
        let now = front.parts.read_state.clocks();
        ReplicaClocks {
            last_group_ms: position.clock_ms,
            elapsed_ms: position.elapsed_ms(now.engine_ms),
            wall_ms: now.wall_ms,
        }
    }

    fn stored_bytes(&self) -> std::collections::BTreeMap<u32, storage::StoredBytes> {
        let parts = self.shared.lock().parts.clone();
        JournalEngine::replicated(parts, None, self.shared.is_inline).stored_bytes()
    }

    fn stats(&self) -> EngineStats {
        let front = self.shared.lock();
        let parts = front.parts.clone();
        let leader = front.leader.clone();
        let retained_bytes: u64 = front.retained_segments().iter().map(|(_, bytes)| bytes).sum();
        let queued_bytes: u64 = front.operations.iter().map(Operation::wal_bytes).sum();
        drop(front);

        let mut stats = JournalEngine::replicated(parts, leader, self.shared.is_inline).stats();
        // `round_bytes` is what the worker has taken from the queue and is writing now. The pending
        // writes of a leader do not count, because they also wait for the network and the other nodes.
        stats.pending_bytes = queued_bytes + self.shared.round_bytes.load(Ordering::Relaxed);
        stats.metrics.push(Metric {
            name: "retained_wal_bytes",
            help: "Size of the flushed WAL segments that are kept for other replicas.",
            value: retained_bytes as f64,
        });
        if self.shared.failure().is_some() {
            stats.health = Health::Poisoned;
        }
        stats
    }

    fn save_metadata(&self, metadata: Bytes, done: ReplicaCallback) {
        self.executor.submit(done, |view| {
            if metadata.len() > METADATA_BYTES_MAX {
                return Err(format!("metadata of {} bytes exceeds 1 KiB", metadata.len()));
            }
            view.state.metadata = metadata.clone();
            Ok(|done| Operation::SaveMetadata(metadata, done))
        });
    }

    fn append(&self, entries: Vec<Entry>, done: ReplicaCallback) {
        self.executor.submit(done, |view| {
            view.append(&entries)?;
            Ok(|done| Operation::Append(entries, done))
        });
    }

    fn truncate(&self, index: u64, done: ReplicaCallback) {
        self.executor.submit(done, |view| {
            view.truncate(index)?;
            Ok(move |done| Operation::Truncate(index, done))
        });
    }

    fn apply(&self, index: u64, done: ReplicaCallback) {
        let status = self.shared.lock().parts.status.clone();
        status.thread_times.record_raft();

        self.executor.submit(done, |view| {
            view.commit(index)?;
            Ok(move |done| Operation::Apply(index, done))
        });
    }

    fn read(&self, indexes: Range<u64>, max_bytes: usize, done: ReplicaCallback<Vec<Entry>>) {
        self.shared.read(indexes, max_bytes, done);
    }

    fn purgeable(&self, needed_from: u64) -> Option<u64> {
        self.shared.purgeable(needed_from)
    }

    fn purge(&self, id: EntryId, done: ReplicaCallback) {
        self.executor.submit(done, |view| {
            view.purge(id);
            Ok(move |done| Operation::Purge(id, done))
        });
    }

    fn lead(&self, epoch: u64, elapsed_ms: i64, proposer: Arc<dyn Proposer>) -> Arc<dyn Engine> {
        self.resign();
        let shared = &self.shared;
        let mut front = shared.lock();
        let parts = front.parts.clone();
        let position = front.view.position;

        // An epoch is led at most once. If no leader starts, the returned engine rejects writes.
        let may_lead = !front.is_closed && front.last_epoch != Some(epoch);
        if may_lead {
            front.last_epoch = Some(epoch);
        }
        // Start a leader only if the applied log is still in this epoch.
        let leader = if may_lead
            && let Some(next) = position.next_group
            && next.epoch == epoch
        {
            let start = EpochStart {
                epoch,
                sequence: next.sequence,
                clock_ms: position.clock_ms.saturating_add(elapsed_ms),
                proposer,
                is_quorum_full: shared.is_quorum_full.clone(),
                is_inline: shared.is_inline,
            };
            let read_state = parts.read_state.clone();
            let status = parts.status.clone();
            start_leader(shared, Leader::new(start, shared.options, read_state, status))
        } else {
            None
        };
        front.leader.clone_from(&leader);
        drop(front);

        // Resign if the replica has failed. The worker may have handled the failure before this
        // leader existed, and so has not stopped it.
        if shared.failure().is_some() {
            self.resign();
        }
        let is_leader = leader.is_some();
        let engine = JournalEngine::replicated(parts, leader, shared.is_inline);
        Arc::new(if is_leader { engine.with_stager(&shared.options) } else { engine })
    }

    fn resign(&self) {
        self.shared.resign();
    }

    fn set_quorum_full(&self, is_full: bool) {
        self.shared.is_quorum_full.store(is_full, Ordering::Relaxed);
    }

    fn adds_data(&self, group: &PlannedGroup) -> bool {
        !ContentHeader::decode(&group.content).is_ok_and(|header| header.is_control)
    }

    fn compressible_parts(&self, group: &PlannedGroup) -> Selection {
        select_records(&group.content)
    }

    fn export(&self, done: ReplicaCallback<Box<dyn SnapshotSource>>) {
        let shared = self.shared.clone();
        self.shared.read_state().request(Request::CopyState(Box::new(move |copy| {
            let invalid = |error| ReplicaError(format!("failed to copy the state: {error}"));
            let source = copy.and_then(|copy| export::Source::new(shared, copy).map_err(invalid));
            done(source.map(|source| Box::new(source) as _));
        })));
        self.executor.run_inline(Worker::serve_requests);
    }

    fn import(&self) -> Box<dyn SnapshotSink> {
        Box::new(import::Sink::new(self.shared.clone(), self.executor.clone()))
    }

    fn damage(&self) -> Vec<Damage> {
        self.shared.read_state().damage_list().entries()
    }

    fn completeness(&self) -> Completeness {
        self.shared.lock().parts.read_state.catch_up.completeness()
    }

    fn missing_records(&self, done: ReplicaCallback<RecordFetch>) {
        let read_state = self.shared.read_state();
        // An idle replica starts no reader thread for this.
        if read_state.catch_up.completeness() == Completeness::Complete {
            let damaged = read_state.repairs().map(Repairs::missing).unwrap_or_default();
            done(Ok(RecordFetch::new(damaged, 0)));
            return;
        }
        self.shared.spawn(move || done(Ok(records::missing(&read_state))));
    }

    fn records_to_refill(&self, done: ReplicaCallback<RecordFetch>) {
        let parts = self.shared.lock().parts.clone();
        if !parts.read_state.catch_up.awaits_refill.load(Ordering::Relaxed) {
            done(Ok(RecordFetch::new(Vec::new(), 0)));
            return;
        }
        self.shared.spawn(move || done(Ok(records::to_refill(&parts))));
    }

    fn end_fetch_round(&self) {
        let read_state = self.shared.read_state();
        read_state.catch_up.end_round();
        if let Some(repairs) = read_state.repairs() {
            repairs.end_round();
        }
    }

    fn export_records(&self, request: RecordsRequest, done: ReplicaCallback<RecordsReply>) {
        let parts = self.shared.lock().parts.clone();
        self.shared.spawn(move || done(records::export(&parts, &request).map_err(ReplicaError)));
    }

    fn close(&self) {
        self.shared.lock().is_closed = true;
        self.shared.wake();
        self.executor.run_inline(Worker::close);
        if lock_mutex(&self.thread).take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("WAL writer thread panicked");
        }
    }
}

/// Starts the thread of a leader, which ends with the epoch.
fn start_leader(shared: &Shared, leader: Leader) -> Option<Arc<Leader>> {
    let leader = Arc::new(leader);
    if !shared.is_inline {
        let planner = leader.clone();
        let thread = thread::Builder::new().name("planner".into());
        if let Err(error) = thread.spawn(move || planner.run()) {
            shared.set_failure(format!("failed to start a storage thread: {error}"));
            return None;
        }
    }
    Some(leader)
}

/// Decodes arbitrary bytes as the header of a snapshot and as a chunk of records, for the fuzz target.
pub fn fuzz_transfer(body: &Bytes) {
    // The fuzzer looks for panics, so errors are expected.
    let _ = export::Header::decode(&mut FieldReader { rest: body.clone(), field: "header" });
    let _ = Chunk::decode([&crc32c::crc32c(body).to_le_bytes()[..], body].concat().into());
}

impl Drop for JournalReplica {
    fn drop(&mut self) {
        if !self.shared.is_inline {
            self.close();
        }
    }
}
