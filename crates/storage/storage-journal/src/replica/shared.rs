//! The state that the callers of a replica share with its worker.
//!
//! A *retained* segment is a flushed WAL segment whose entries other replicas can still read. A
//! *span* locates consecutive applied entries in one segment.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use storage::Health;
use storage::replica::{
    Entry, EntryId, EntryPayload, ReplicaCallback, ReplicaError, ReplicaHealth,
};

use super::fetched::FetchWriter;
use super::import::ReceivedSnapshot;
use super::view::{EntryRead, LogView};
use crate::engine::{EngineParts, lock_mutex};
use crate::format::group::ALIGN;
use crate::leader::Leader;
use crate::options::Options;
use crate::raft_log::spans::SpanError;
use crate::random::Random;
use crate::read_state::ReadState;
use crate::wal::{Segments, segment};

/// The maximum number of retained segments, each of which is an open file.
const RETAINED_SEGMENTS_MAX: usize = 1024;
/// The reason of a failure after a failed fsync.
pub(super) const SYNC_FAILED: &str =
    "failed to write or sync the WAL; check the disk and restart the server";
/// The error of an operation after the replica has been closed.
pub(super) const CLOSED: &str = "the replica is closed";

/// An accepted operation.
pub(super) enum Operation {
    SaveMetadata(Bytes, ReplicaCallback),
    Append(Vec<Entry>, ReplicaCallback),
    Truncate(u64, ReplicaCallback),
    Apply(u64, ReplicaCallback),
    Purge(EntryId, ReplicaCallback),
    Install(Box<ReceivedSnapshot>, ReplicaCallback),
    /// Applies and purges the entries up to this one, in place of a snapshot that ends with it.
    Skip(EntryId, ReplicaCallback),
}

impl Operation {
    /// Estimates the bytes that the operation writes to the WAL.
    pub(super) fn wal_bytes(&self) -> u64 {
        let size = |entry: &Entry| match &entry.payload {
            EntryPayload::Group(group) => group.content.len() as u64,
            EntryPayload::Blank | EntryPayload::Membership(_) | EntryPayload::Epoch => ALIGN,
        };
        match self {
            Self::Append(entries, _) => entries.iter().map(size).sum(),
            Self::SaveMetadata(..) | Self::Truncate(..) | Self::Purge(..) | Self::Skip(..) => ALIGN,
            Self::Apply(..) | Self::Install(..) => 0,
        }
    }

    pub(super) fn complete(self, result: Result<(), ReplicaError>) {
        match self {
            Self::SaveMetadata(_, done)
            | Self::Append(_, done)
            | Self::Truncate(_, done)
            | Self::Apply(_, done)
            | Self::Purge(_, done)
            | Self::Skip(_, done)
            | Self::Install(_, done) => done(result),
        }
    }
}

model::opaque_debug!(Operation);

/// A read of records that waits until the entry at `index` is applied.
pub(super) struct WaitingReader {
    pub(super) index: u64,
    pub(super) wake: Box<dyn FnOnce() + Send>,
}

model::opaque_debug!(WaitingReader);

/// The part of the shared state that is behind the lock, which is never held during I/O.
#[derive(Debug)]
pub(super) struct Front {
    pub(super) view: LogView,
    pub(super) parts: EngineParts,
    pub(super) segments: Segments,
    /// It writes to the directory of `parts`.
    pub(super) fetch_writer: Arc<Mutex<FetchWriter>>,
    pub(super) operations: VecDeque<Operation>,
    pub(super) leader: Option<Arc<Leader>>,
    /// The last epoch that this process has led.
    pub(super) last_epoch: Option<u64>,
    pub(super) is_closed: bool,
    /// `true` while a snapshot replaces the files of `parts`.
    pub(super) is_installing: bool,
    /// The number of installed snapshots.
    pub(super) snapshots: u64,
    pub(super) waiting_readers: Vec<WaitingReader>,
    /// `true` if the worker has something to do other than an operation.
    is_woken: bool,
}

impl Front {
    /// Returns the last index and the size of each flushed segment that has readable entries.
    pub(super) fn retained_segments(&self) -> Vec<(u64, u64)> {
        let needed_from = self.parts.read_state.needed_from.load(Ordering::Acquire);
        let flushed = self.view.spans.segment_ends().take_while(|span| span.segment < needed_from);
        let size = |sequence| self.segments.get(sequence).map_or(0, |segment| segment.length());
        flushed.map(|span| (span.indexes.end - 1, size(span.segment))).collect()
    }
}

/// The shared state of a replica.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) options: Options,
    pub(super) is_inline: bool,
    pub(super) is_quorum_full: Arc<AtomicBool>,
    /// The [`Operation::wal_bytes`] that the worker is writing and syncing in its current round.
    pub(super) round_bytes: AtomicU64,
    /// `false` if the directory has no [staged](crate::files::staged) files.
    pub(super) has_staged_files: AtomicBool,
    /// The source of the seeds for reopening the directory.
    random: Mutex<Random>,
    front: Mutex<Front>,
    has_work: Condvar,
    failure: OnceLock<String>,
}

impl Shared {
    pub(super) fn new(
        options: Options,
        is_inline: bool,
        view: LogView,
        parts: EngineParts,
        segments: Segments,
    ) -> Self {
        let front = Front {
            view,
            fetch_writer: Arc::new(Mutex::new(FetchWriter::new(parts.clone(), is_inline))),
            parts,
            segments,
            operations: VecDeque::new(),
            leader: None,
            last_epoch: None,
            is_closed: false,
            is_installing: false,
            snapshots: 0,
            waiting_readers: Vec::new(),
            is_woken: false,
        };
        Self {
            options,
            is_inline,
            is_quorum_full: Arc::default(),
            round_bytes: AtomicU64::new(0),
            has_staged_files: AtomicBool::new(true),
            random: Mutex::new(Random::new(options.seed ^ 1 << 80)),
            front: Mutex::new(front),
            has_work: Condvar::new(),
            failure: OnceLock::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Front> {
        lock_mutex(&self.front)
    }

    pub(super) fn read_state(&self) -> Arc<ReadState> {
        self.lock().parts.read_state.clone()
    }

    pub(super) fn uuid(&self) -> [u8; 16] {
        lock_mutex(&self.random).uuid()
    }

    /// Tells the worker that an operation has been queued.
    pub(super) fn notify(&self) {
        self.has_work.notify_one();
    }

    /// Makes the worker run once.
    pub(super) fn wake(&self) {
        self.lock().is_woken = true;
        self.notify();
    }

    /// Waits until the worker has something to do. Returns `false` after the timeout.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let is_idle = |front: &mut Front| front.operations.is_empty() && !front.is_woken;
        let waited = self.has_work.wait_timeout_while(self.lock(), timeout, is_idle);
        let (mut front, result) = waited.unwrap_or_else(PoisonError::into_inner);
        front.is_woken = false;
        !result.timed_out()
    }

    /// Wakes the readers whose entry is applied.
    pub(super) fn wake_readers(&self) {
        let mut front = self.lock();
        if front.waiting_readers.is_empty() {
            return;
        }
        let applied = front.view.state.applied.map(|applied| applied.index);
        let is_due = |reader: &mut WaitingReader| Some(reader.index) <= applied;
        let due: Vec<_> = front.waiting_readers.extract_if(.., is_due).collect();
        drop(front);
        due.into_iter().for_each(|reader| (reader.wake)());
    }

    /// Runs work that can wait for the disk, on a reader thread if there are threads.
    pub(super) fn spawn(&self, task: impl FnOnce() + Send + 'static) {
        if self.is_inline {
            storage::allow_blocking(task);
            return;
        }
        let readers = self.lock().parts.readers.clone();
        readers.submit(Box::new(task));
    }

    pub(super) fn leader(&self) -> Option<Arc<Leader>> {
        self.lock().leader.clone()
    }

    pub(super) fn resign(&self) {
        let leader = self.lock().leader.take();
        if let Some(leader) = leader {
            leader.resign();
        }
    }

    /// Records the first failure. The worker then rejects all operations.
    pub(super) fn set_failure(&self, reason: String) {
        self.failure.get_or_init(|| {
            tracing::error!("the replica has failed: {reason}");
            reason
        });
    }

    pub(super) fn failure(&self) -> Option<ReplicaError> {
        match self.health() {
            ReplicaHealth::Good | ReplicaHealth::Full => None,
            ReplicaHealth::Failed(reason) => Some(ReplicaError(reason)),
        }
    }

    pub(super) fn health(&self) -> ReplicaHealth {
        let front = self.lock();
        let health = front.parts.status.health_state.health();
        drop(front);
        if health == Health::Poisoned {
            self.set_failure(SYNC_FAILED.to_owned());
        }
        match self.failure.get() {
            Some(reason) => ReplicaHealth::Failed(reason.clone()),
            None if health == Health::Full => ReplicaHealth::Full,
            None => ReplicaHealth::Good,
        }
    }

    /// Returns the last index of the newest retained segment that is unneeded or beyond the limits.
    ///
    /// The Raft log can be purged up to that entry. `needed_from` is the index of the first entry
    /// that the caller wants to keep.
    pub(super) fn purgeable(&self, needed_from: u64) -> Option<u64> {
        let front = self.lock();
        let is_full = front.parts.status.health_state.health() == Health::Full;
        let limit = if is_full { 0 } else { self.options.retained_wal_bytes };
        let segments = front.retained_segments();
        // The segments below this number must be erased, even if another replica needs them.
        let overdue_below = front.parts.read_state.overdue_below.load(Ordering::Relaxed);
        let overdue_count =
            front.view.spans.segment_ends().take_while(|span| span.segment < overdue_below).count();

        let mut retained_bytes: u64 = segments.iter().map(|(_, bytes)| bytes).sum();
        let mut purgeable = None;
        for (position, (last_index, bytes)) in segments.iter().enumerate() {
            let is_needed = *last_index >= needed_from;
            let is_excess =
                retained_bytes > limit || segments.len() - position > RETAINED_SEGMENTS_MAX;
            let must_be_erased = position < overdue_count;
            if is_needed && !is_excess && !must_be_erased {
                break;
            }
            purgeable = Some(*last_index);
            retained_bytes -= bytes;
        }

        // Do not return an index that is purged already. The loop can find one, because the spans
        // keep their entries until the worker has run the purge.
        purgeable.filter(|index| front.view.state.purged.is_none_or(|purged| purged.index < *index))
    }

    /// Reads entries, at once if they are in memory.
    pub(super) fn read(
        self: &Arc<Self>,
        indexes: Range<u64>,
        max_bytes: usize,
        done: ReplicaCallback<Vec<Entry>>,
    ) {
        let mut read = EntryRead::new(indexes, max_bytes);
        let is_complete = self.lock().view.read(&mut read).is_none();
        if is_complete {
            done(Ok(read.entries));
            return;
        }
        let shared = self.clone();
        self.spawn(move || done(shared.read_from_disk(read)));
    }

    /// Completes a read, one span at a time.
    fn read_from_disk(&self, mut read: EntryRead) -> Result<Vec<Entry>, ReplicaError> {
        loop {
            let front = self.lock();
            // Take what is in memory. The view returns a span if it needs that part of the WAL.
            let Some(span) = front.view.read(&mut read) else { return Ok(read.entries) };
            let file = front.segments.get(span.segment);
            let read_state = front.parts.read_state.clone();
            drop(front);

            let name = segment::name(span.segment);
            let file = file.ok_or_else(|| ReplicaError(format!("{name} has been released")))?;
            // Damage counts only if a second read confirms it.
            match span.read(&file).or_else(|_| span.read(&file)) {
                Ok(entries) => read.extend(entries.into_iter()),
                Err(SpanError::Io(error)) => {
                    return Err(ReplicaError(format!("failed to read {name}: {error}")));
                }
                Err(SpanError::Damaged(reason)) => {
                    read_state.report_damage(&name, &reason, None);
                    return Err(ReplicaError(reason));
                }
            }
        }
    }
}

/// A value that only tasks of [`Shared::spawn`] use. It is also dropped by one, because that can
/// remove files.
#[derive(Debug)]
pub(super) struct Background<T: Send + 'static> {
    shared: Arc<Shared>,
    value: Arc<Mutex<Option<T>>>,
}

impl<T: Send + 'static> Background<T> {
    pub(super) fn new(shared: Arc<Shared>, value: T) -> Self {
        Self { shared, value: Arc::new(Mutex::new(Some(value))) }
    }

    /// Runs a task on the value. After an error the value is dropped, and later tasks fail.
    pub(super) fn run<R: 'static>(
        &self,
        task: impl FnOnce(&mut T) -> Result<R, String> + Send + 'static,
        done: ReplicaCallback<R>,
    ) {
        let value = self.value.clone();
        self.shared.spawn(move || {
            let mut value = lock_mutex(&value);
            let ended = || Err("the transfer of the snapshot has already ended".to_owned());
            let result = value.as_mut().map_or_else(ended, task);
            if result.is_err() {
                *value = None;
            }
            drop(value);
            done(result.map_err(ReplicaError));
        });
    }

    /// Takes the value. No task may be in progress.
    pub(super) fn take(&self) -> Option<T> {
        lock_mutex(&self.value).take()
    }
}

impl<T: Send + 'static> Drop for Background<T> {
    fn drop(&mut self) {
        let value = self.value.clone();
        self.shared.spawn(move || drop(lock_mutex(&value).take()));
    }
}
