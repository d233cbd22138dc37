//! Executes the operations of a replica.
//!
//! One round takes all queued operations, writes their entries as one WAL group, syncs it and applies
//! what is committed. A leader with a second group in flight syncs in the background, so that the
//! first group is applied meanwhile.
//!
//! On a full disk, entries wait in memory. Votes, purges and the application of earlier entries
//! overtake them, because the last two are what frees space.
//!
//! The *front* is the locked state that the worker shares with its callers. An entry is *effective*
//! unless its writes were planned on a state that does not exist, so that every replica skips them.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, TryLockError};
use std::time::{Duration, Instant};

use storage::SubmitError;
use storage::replica::{Entry, EntryId, EntryPayload, ReplicaCallback, ReplicaError};

use super::fetched::FetchWriter;
use super::import::ReceivedSnapshot;
use super::shared::{CLOSED, Operation, SYNC_FAILED, Shared};
use super::store::Store;
use super::view::LogView;
use crate::engine::lock_mutex;
use crate::files::staged;
use crate::format::group::{ALIGN, GroupBuilder};
use crate::format::raft::{self, Control};
use crate::fs::vfs::{Lock, Vfs};
use crate::maintenance::Maintenance;
use crate::open::{self, OpenError};
use crate::options::Options;
use crate::raft_log::spans::SpanIndex;
use crate::raft_log::{DecodedEntry, NextGroup, Placement, rows};
use crate::thread_times::StorageThread;
use crate::writer::encode::committed_batches;
use crate::writer::syncer::Syncer;

/// The size in bytes beyond which a WAL group takes no further entry.
const GROUP_BYTES: usize = 4 << 20;
/// The capacity in bytes that the group buffer keeps between writes.
const BUFFER_BYTES: usize = 2 << 20;
/// How long a worker without a timer sleeps between two rounds.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Determines which threads do the work of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Threading {
    /// The replica starts its own threads.
    Threads,
    /// Each call completes its operation on the calling thread.
    Inline,
}

/// Accepts operations, and runs the worker if it has no thread.
#[derive(Debug)]
pub(super) struct Executor {
    shared: Arc<Shared>,
    inline: Option<Mutex<Worker>>,
}

impl Executor {
    pub(super) fn new(shared: Arc<Shared>, inline: Option<Worker>) -> Self {
        Self { shared, inline: inline.map(Mutex::new) }
    }

    /// Applies an operation to the view and queues it, both under one lock. `accept` changes the
    /// view and returns a function that builds the operation from `done`. If `accept` fails, `done`
    /// gets the error at once.
    pub(super) fn submit<T, F: FnOnce(ReplicaCallback<T>) -> Operation>(
        &self,
        done: ReplicaCallback<T>,
        accept: impl FnOnce(&mut LogView) -> Result<F, String>,
    ) {
        let mut front = self.shared.lock();
        let accepted =
            if front.is_closed { Err(CLOSED.to_owned()) } else { accept(&mut front.view) };
        match accepted {
            Ok(operation) => front.operations.push_back(operation(done)),
            Err(reason) => {
                drop(front);
                done(Err(ReplicaError(reason)));
                return;
            }
        }
        drop(front);

        self.shared.notify();
        // A replica without a worker thread executes the operation here.
        self.drain();
    }

    /// Runs the queued operations of an inline worker. If a callback submits an operation, the call
    /// that is already running the worker executes it.
    fn drain(&self) {
        let Some(worker) = &self.inline else { return };
        while !self.shared.lock().operations.is_empty() {
            let mut worker = match worker.try_lock() {
                Ok(worker) => worker,
                Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
                Err(TryLockError::WouldBlock) => return,
            };
            storage::allow_blocking(|| worker.round());
        }
    }

    /// Runs `work` on an inline worker.
    pub(super) fn run_inline<R>(&self, work: impl FnOnce(&mut Worker) -> R) -> Option<R> {
        let worker = self.inline.as_ref()?;
        let result = storage::allow_blocking(|| work(&mut lock_mutex(worker)));
        self.drain();
        Some(result)
    }
}

/// The progress of an installation, during which the old store has no maintenance.
enum Installation {
    /// The directory still has the old state.
    Received(Box<ReceivedSnapshot>, Box<Maintenance>),
    /// The directory has the new state, and has not been opened.
    Committed,
}

/// The only writer of a replica's WAL and state.
pub(super) struct Worker {
    shared: Arc<Shared>,
    store: Store,
    /// The operations that have not been executed. The first one waits for disk space.
    backlog: VecDeque<Operation>,
    /// The entries that are accepted but not written.
    unwritten: VecDeque<DecodedEntry>,
    /// The group that takes effect after the last accepted entry.
    next_group: Option<NextGroup>,
    /// The appends that wait for the write of `unwritten`.
    appends: Vec<ReplicaCallback>,
    /// The committed indexes that wait to be applied, ascending.
    applies: VecDeque<(u64, ReplicaCallback)>,
    group: GroupBuilder,
    /// Present between two rounds only if the disk is full or the replica has failed.
    installation: Option<Installation>,
    /// `None` after the replica is closed.
    lock: Option<Box<dyn Lock>>,
}

impl std::fmt::Debug for Worker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worker").field("backlog", &self.backlog.len()).finish_non_exhaustive()
    }
}

/// Returns `None` if a write must be repeated because the disk is full.
fn unless_full<T>(written: Result<T, SubmitError>) -> Result<Option<T>, String> {
    match written {
        Ok(written) => Ok(Some(written)),
        Err(SubmitError::Full) => Ok(None),
        Err(SubmitError::Bound(reason)) => Err(format!("failed to append an entry: {reason}")),
        Err(_) => Err(SYNC_FAILED.to_owned()),
    }
}

impl Worker {
    pub(super) fn open(
        vfs: Arc<dyn Vfs>,
        options: Options,
        threading: Threading,
    ) -> Result<Self, OpenError> {
        let lock = open::lock(vfs.as_ref())?;
        let (store, spans) = Store::open(vfs, &options)?;
        let view = LogView::new(&store.log, spans, store.has_data(), options.tail_cache_bytes);
        let parts = store.parts.clone();
        let segments = store.writer.segments();
        let is_inline = threading == Threading::Inline;

        let mut worker = Self {
            shared: Arc::new(Shared::new(options, is_inline, view, parts, segments)),
            next_group: store.log.next_group(),
            store,
            backlog: VecDeque::new(),
            unwritten: VecDeque::new(),
            appends: Vec::new(),
            applies: VecDeque::new(),
            group: GroupBuilder::new(),
            installation: None,
            lock: Some(lock),
        };
        worker.start_store()?;
        Ok(worker)
    }

    fn start_store(&mut self) -> Result<(), OpenError> {
        self.allow_flush_of_applied();
        if self.shared.is_inline {
            self.store.start_inline();
            return Ok(());
        }
        let shared = self.shared.clone();
        let status = self.store.parts.status.clone();
        self.store.writer.set_syncer(Syncer::threaded(Arc::new(move || {
            shared.wake();
            status.thread_times.record(StorageThread::Syncer);
        })));
        let shared = self.shared.clone();
        self.store.start_threads(move || shared.wake())
    }

    pub(super) fn shared(&self) -> Arc<Shared> {
        self.shared.clone()
    }

    /// Runs rounds until the replica is closed.
    pub(super) fn run(mut self) {
        while !self.shared.lock().is_closed {
            // Timers write to the store, so they run neither after a failure nor while a snapshot
            // replaces the store.
            if self.shared.failure().is_some() {
                self.shared.wait(IDLE_INTERVAL);
            } else if self.installation.is_some() {
                // Only a full disk makes a round leave an installation unfinished.
                self.shared.wait(IDLE_INTERVAL.min(self.shared.options.full_retry_interval));
            } else {
                self.wait_and_run_timers();
            }
            self.round();
            self.store.parts.status.thread_times.record(StorageThread::Writer);
        }
        self.close();
    }

    /// Waits for an operation or for the next timer of the WAL writer, and runs the due timers.
    fn wait_and_run_timers(&mut self) {
        let until_timer = self.store.writer.next_timeout(Instant::now());
        let mut timeout = until_timer.unwrap_or(IDLE_INTERVAL);
        if !self.backlog.is_empty() {
            // Only a full disk makes a round leave a backlog.
            timeout = timeout.min(self.shared.options.full_retry_interval);
        }

        let has_timed_out = !self.shared.wait(timeout);
        // A timer that was due before the wait runs in any case, or steady work would starve it.
        if let Some(until_timer) = until_timer
            && (has_timed_out || until_timer.is_zero())
        {
            self.store.writer.tick(Instant::now());
        }
    }

    /// Runs one step of maintenance, for a replica without threads.
    pub(super) fn maintain(&mut self) -> bool {
        let has_worked = self.store.maintain();
        self.run_timers(|store| store.writer.maintain_pool());
        has_worked
    }

    /// Serves the requests for maintenance, for a replica without threads.
    pub(super) fn serve_requests(&mut self) {
        self.store.serve_requests();
    }

    /// Reads all files and reports their damage, for a replica without threads.
    pub(super) fn scan_files(&mut self) {
        self.store.scan_files();
    }

    /// Returns `true` if the store can be written to.
    fn is_writable(&self) -> bool {
        self.lock.is_some() && self.installation.is_none() && self.shared.failure().is_none()
    }

    /// Runs the timers of an idle replica without threads.
    pub(super) fn idle(&mut self) {
        self.run_timers(|store| store.writer.tick_all());
    }

    fn run_timers(&mut self, timers: impl FnOnce(&mut Store)) {
        if self.is_writable() {
            self.store.writer.release_segments();
            timers(&mut self.store);
            self.store.writer.retry_if_full();
        }
        self.round();
    }

    /// Executes the queued operations, as far as the disk has space for them.
    fn round(&mut self) {
        let mut queued = std::mem::take(&mut self.shared.lock().operations);
        let bytes = queued.iter().map(Operation::wal_bytes).sum();
        self.backlog.append(&mut queued);
        // The worker holds the lock of the data directory until it is closed.
        let is_closed = self.lock.is_none();
        if is_closed {
            self.fail_all(&ReplicaError(CLOSED.to_owned()));
            return;
        }

        // The statistics count these bytes as pending, although they have left the queue.
        self.shared.round_bytes.store(bytes, Ordering::Relaxed);
        if self.shared.failure().is_none()
            && let Err(reason) = self.execute_all()
        {
            self.shared.set_failure(reason);
        }
        self.shared.round_bytes.store(0, Ordering::Relaxed);
        self.shared.wake_readers();

        if let Some(error) = self.shared.failure() {
            self.fail_all(&error);
            self.store.stop();
        } else if self.shared.is_inline && self.is_writable() {
            // An inline replica has no thread that prepares free WAL segments.
            self.store.writer.maintain_pool();
        }
    }

    fn fail_all(&mut self, error: &ReplicaError) {
        self.shared.resign();
        self.store.writer.await_sync();
        self.unwritten.clear();
        let applies = self.applies.drain(..).map(|(_, done)| done);
        self.appends.drain(..).chain(applies).for_each(|done| done(Err(error.clone())));
        self.backlog.drain(..).for_each(|operation| operation.complete(Err(error.clone())));
    }

    /// Completes the accepted operations and releases the directory.
    pub(super) fn close(&mut self) {
        self.round();
        self.fail_all(&ReplicaError(CLOSED.to_owned()));
        self.store.stop();
        if self.is_writable() {
            self.store.writer.close_replica();
            let parts = &self.store.parts;
            if let Err(error) = parts.read_state.damage_list().save(parts.vfs.as_ref()) {
                tracing::error!(%error, "failed to save the list of damage; the log has its entries");
            }
        }
        self.installation = None;
        self.lock = None;
    }

    fn execute_all(&mut self) -> Result<(), String> {
        if !self.continue_installation()? {
            return Ok(());
        }
        self.store.writer.poll_sync();
        self.store.writer.release_segments();
        self.store.writer.seal_if_requested();

        while let Some(operation) = self.backlog.pop_front() {
            if !self.execute(operation)? {
                break;
            }
        }
        if self.installation.is_none() {
            self.write_and_apply()?;
            self.store.writer.mark_segment();
        }
        Ok(())
    }

    /// Executes an operation. Returns `false` if it must wait, because the disk is full.
    /// After an error, its callback is among those that [`Self::fail_all`] calls.
    fn execute(&mut self, operation: Operation) -> Result<bool, String> {
        let result = match operation {
            // `write_and_apply` completes the appends and applies of a round together.
            Operation::Append(entries, done) => {
                self.appends.push(done);
                self.discard_staged_files();
                self.accept(entries)?;
                return Ok(true);
            }
            Operation::Apply(index, done) => {
                self.applies.push_back((index, done));
                return Ok(true);
            }
            Operation::Install(snapshot, done) => return self.install(snapshot, done),
            Operation::SaveMetadata(ref metadata, _) => self.save_metadata(metadata),
            Operation::Truncate(index, _) => self.truncate(index),
            Operation::Purge(id, _) => self.purge(id),
            Operation::Skip(id, _) => self.skip(id),
        };

        if result == Ok(true) {
            operation.complete(Ok(()));
        } else {
            // Put the operation back: a later round retries it, or `fail_all` reports the error.
            self.backlog.push_front(operation);
        }
        result
    }

    /// Removes the files of a snapshot that was given up, because the log continues without it.
    fn discard_staged_files(&self) {
        if self.shared.has_staged_files.load(Ordering::Relaxed) {
            self.shared.has_staged_files.store(false, Ordering::Relaxed);
            if let Err(error) = staged::discard_all(self.store.parts.vfs.as_ref()) {
                tracing::warn!(%error, "failed to remove the records of a discarded snapshot");
            }
        }
    }

    /// Executes [`Operation::Skip`]. Returns `false` if the disk is full.
    fn skip(&mut self, id: EntryId) -> Result<bool, String> {
        if self.applies.back().is_none_or(|(index, _)| *index < id.index) {
            self.applies.push_back((id.index, Box::new(drop)));
        }
        self.write_and_apply()?;
        Ok(self.store.log.is_applied(id.index) && self.purge(id)?)
    }

    /// Executes [`Operation::Install`]. Returns `false` if the disk is full.
    fn install(
        &mut self,
        snapshot: Box<ReceivedSnapshot>,
        done: ReplicaCallback,
    ) -> Result<bool, String> {
        let is_prepared = self.prepare_installation();
        if is_prepared == Ok(false) {
            self.backlog.push_front(Operation::Install(snapshot, done));
            return Ok(false);
        }

        // From here on, the operation succeeds or fails together with the waiting appends.
        self.appends.push(done);
        is_prepared?;
        self.shared.lock().is_installing = true;
        let maintenance = self.store.stop().ok_or("storage maintenance has stopped")?;
        self.installation = Some(Installation::Received(snapshot, Box::new(maintenance)));
        self.continue_installation()
    }

    /// Validates entries, and decides which groups take effect.
    fn accept(&mut self, entries: Vec<Entry>) -> Result<(), String> {
        let leader = self.shared.leader();
        for entry in entries {
            let planned = match (&entry.payload, &leader) {
                (EntryPayload::Group(group), Some(leader)) => leader.take_steps(group),
                (_, _) => None,
            };
            self.unwritten.push_back(DecodedEntry::after(&mut self.next_group, entry, planned)?);
        }
        Ok(())
    }

    /// Writes and syncs the accepted entries as far as they fit, and applies the committed ones.
    fn write_and_apply(&mut self) -> Result<(), String> {
        // A leader with earlier unapplied entries syncs in the background, to apply them meanwhile.
        let in_background = !self.store.log.unapplied.is_empty() && self.shared.leader().is_some();
        let unwritten_before = self.unwritten.len();
        while !self.unwritten.is_empty() {
            let has_space = self.write_entries()?;
            if !has_space {
                break;
            }
        }

        // Acknowledge the appends with this sync only if all entries were written. On a full disk,
        // their callbacks wait for a later round.
        let appends =
            if self.unwritten.is_empty() { std::mem::take(&mut self.appends) } else { Vec::new() };
        let has_written = self.unwritten.len() < unwritten_before;
        if has_written || !appends.is_empty() {
            self.store.sync(in_background, appends);
        }

        self.apply_committed()?;
        if self.shared.is_inline {
            self.store.writer.await_sync();
        }
        // Let maintenance flush the segments whose entries are now all applied.
        self.allow_flush_of_applied();
        self.store.notify_if_completed();
        Ok(())
    }

    /// Writes the next entries as one WAL group. Returns `false` if the disk is full.
    fn write_entries(&mut self) -> Result<bool, String> {
        // Entries need a segment that is marked as a replica's, so this can create a new one.
        // `unless_full` turns the error of a full disk into `None`.
        let is_disk_full = unless_full(self.store.writer.mark_replicated())?.is_none();
        if is_disk_full {
            return Ok(false);
        }

        self.group.clear(BUFFER_BYTES);
        self.store.writer.push_commit_index(&mut self.group);

        // The group takes the first entries of `unwritten`, which stay there until it is written.
        let (entry_positions, is_control) = self.fill_group()?;
        let Some(placed) = unless_full(self.store.write(&mut self.group, is_control))? else {
            return Ok(false);
        };
        let end = placed.position + (self.group.length() as u64).next_multiple_of(ALIGN);
        self.group.clear(BUFFER_BYTES);

        let local_clock_ms = self.store.parts.read_state.clocks().engine_ms;
        for (entry, frames_at) in self.unwritten.drain(..entry_positions.len()).zip(entry_positions)
        {
            let placement = Placement {
                segment: placed.segment,
                group: placed.position..end,
                lsn: placed.lsn,
                frames_at,
                local_clock_ms,
            };
            self.store.log.unapplied.push_back((entry, placement));
        }
        Ok(true)
    }

    /// Encodes as many unwritten entries into `self.group` as fit. Returns the position of each
    /// entry's frames in the group, and whether all of them are control writes.
    #[inline]
    fn fill_group(&mut self) -> Result<(Vec<usize>, bool), String> {
        let mut entry_positions = Vec::new();
        let mut is_control = true;
        for next in &self.unwritten {
            let (bytes, frames) = self.group.mark();
            let pushed = raft::push_entry(&mut self.group, &next.entry, next.is_effective);
            let frames_at =
                pushed.map_err(|error| format!("failed to append an entry: {error}"))?;
            // The entry that exceeds the size is left for the next group, unless it is the first.
            if self.group.length() > GROUP_BYTES && !entry_positions.is_empty() {
                self.group.rewind(bytes, frames);
                break;
            }
            entry_positions.push(frames_at);
            // A control write only frees space, and so can proceed on a full disk. The group is one
            // only if all its entries are.
            is_control &= next.header.is_none_or(|header| header.is_control);
        }
        Ok((entry_positions, is_control))
    }

    /// Applies the written entries that are committed, and completes the operations that asked for it.
    fn apply_committed(&mut self) -> Result<(), String> {
        while let Some(committed) = self.applies.front().map(|(index, _)| *index) {
            while let Some((entry, placement)) = self.store.log.take_committed(committed) {
                self.apply_entry(entry, &placement)?;
            }
            // A committed entry can still wait for disk space.
            if self.unwritten.front().is_some_and(|next| next.entry.id.index <= committed) {
                break;
            }
            if let Some((_, done)) = self.applies.pop_front() {
                done(Ok(()));
            }
        }
        Ok(())
    }

    /// Applies a committed entry to the state and the view. If the current leader on this node has
    /// proposed it, this also completes its writes.
    fn apply_entry(
        &mut self,
        mut decoded: DecodedEntry,
        placement: &Placement,
    ) -> Result<(), String> {
        let Store { log, writer, parts, .. } = &mut self.store;
        let proposed_here = match (&decoded.entry.payload, self.shared.leader()) {
            (EntryPayload::Group(group), Some(leader))
                if decoded.is_effective && group.epoch == leader.epoch() =>
            {
                Some((group, leader))
            }
            (_, _) => None,
        };

        if let Some((group, _)) = &proposed_here {
            // Cache the batches before they become visible, so that readers find them there.
            // Followers skip this, because their few readers find the batches in the page cache.
            parts.read_state.cache_batches(committed_batches(&mut decoded.steps, &group.content));
        }

        let index = decoded.entry.id.index;
        let mut state = parts.read_state.state_mut();
        log.apply(&mut state, &decoded, placement)?;
        parts.read_state.applied_index.store(index, Ordering::Release);
        if let Some((group, leader)) = &proposed_here {
            leader.set_applied(group.sequence);
        }
        drop(state);

        writer.set_commit_index(index);
        let mut front = self.shared.lock();
        front.view.spans.push(index, placement);
        front.view.state.has_data |= decoded.is_effective && !decoded.steps.is_empty();
        let is_leader = front.leader.is_some();
        front.view.set_applied(log, is_leader);
        drop(front);

        if let Some((group, leader)) = proposed_here {
            leader.complete(group.sequence, writer.leader_commit_delay());
        }
        Ok(())
    }

    /// Lets maintenance flush the segments whose entries are all applied.
    fn allow_flush_of_applied(&mut self) {
        let segments = self.store.unsettled_segments();
        if !segments.is_empty() {
            let spans = self.shared.lock().view.spans.in_segments(segments);
            self.store.settle(&spans);
            // No purge releases a segment that was sealed without entries.
            let first = self.shared.lock().view.spans.iter().next().map(|span| span.segment);
            self.store.writer.retain_from(first.unwrap_or(self.store.first_unapplied_segment()));
        }
    }

    /// Writes and syncs a control record. Returns `false` if the disk is full.
    fn write_control(&mut self, control: &Control) -> Result<bool, String> {
        self.group.clear(BUFFER_BYTES);
        self.store.writer.push_commit_index(&mut self.group);
        raft::push_control(&mut self.group, control);
        let is_control = true;
        if unless_full(self.store.write(&mut self.group, is_control))?.is_none() {
            return Ok(false);
        }

        self.store.writer.await_sync();
        let in_background = false;
        self.store.sync(in_background, Vec::new());
        if self.store.writer.is_poisoned() { Err(SYNC_FAILED.to_owned()) } else { Ok(true) }
    }

    fn save_metadata(&mut self, metadata: &bytes::Bytes) -> Result<bool, String> {
        self.write_and_apply()?;
        let is_written = self.write_control(&Control::Metadata(metadata.clone()))?;
        if is_written {
            let Store { log, parts, .. } = &mut self.store;
            log.set_metadata(&mut parts.read_state.state_mut(), metadata.clone());
            log.has_voted = true;
        }
        Ok(is_written)
    }

    fn truncate(&mut self, index: u64) -> Result<bool, String> {
        self.write_and_apply()?;
        // The WAL needs a record of the truncation only if it has one of the entries.
        let last = self.store.log.unapplied.back().map(|(last, _)| last.entry.id.index);
        if last >= Some(index) && !self.write_control(&Control::Truncate(index))? {
            return Ok(false);
        }

        self.store.log.truncate(index);
        self.unwritten.retain(|kept| kept.entry.id.index < index);
        let unwritten = self.unwritten.iter().rev().find_map(DecodedEntry::next_group);
        self.next_group = unwritten.or(self.store.log.next_group());
        Ok(true)
    }

    /// Purges durably up to `id`, but not beyond the applied entry: until a snapshot has replaced
    /// the later entries, a restart needs them. Also releases the WAL segments that have no entry
    /// left. Returns `false` if the disk is full.
    fn purge(&mut self, id: EntryId) -> Result<bool, String> {
        self.write_and_apply()?;
        let log = &self.store.log;
        let Some(applied) = log.position.applied else { return Ok(true) };
        let id = if id.index <= applied.index { id } else { applied };
        let is_purged = log.purged.is_some_and(|purged| id.index <= purged.index);
        if is_purged {
            return Ok(true);
        }

        if !self.write_control(&Control::Purge(id))? {
            return Ok(false);
        }
        let mut front = self.shared.lock();
        front.view.spans.purge(id.index);
        let first_needed_segment = front.view.spans.iter().next().map(|span| span.segment);
        drop(front);

        // Release the segments before the first one that still has an entry.
        let retained_from = first_needed_segment.unwrap_or(self.store.first_unapplied_segment());
        let Store { log, writer, parts, .. } = &mut self.store;
        let mut state = parts.read_state.state_mut();
        log.purge(&mut state, id);
        rows::remove_spans(&mut state, retained_from);
        drop(state);
        writer.retain_from(retained_from);
        writer.release_segments();
        Ok(true)
    }

    /// Applies the committed entries, whose records stay. Returns `false` if the disk is full.
    fn prepare_installation(&mut self) -> Result<bool, String> {
        self.shared.resign();
        self.write_and_apply()?;
        // A single node must refuse the directory from now on.
        Ok(unless_full(self.store.writer.mark_replicated())?.is_some())
    }

    /// Tries to commit the state of a received snapshot. Returns `false` if the disk is full.
    fn commit_installation(&mut self) -> Result<bool, String> {
        if let Some(Installation::Received(snapshot, maintenance)) = &mut self.installation {
            let installed = self.store.install(maintenance, snapshot);
            if !installed.map_err(|error| install_failed(&error))? {
                return Ok(false);
            }
            self.installation = Some(Installation::Committed);
        }
        Ok(true)
    }

    /// Advances the installation of a snapshot, if one has begun: commits its state, and then opens
    /// the directory as the new store. Returns `false` if the disk is full.
    fn continue_installation(&mut self) -> Result<bool, String> {
        if self.installation.is_none() {
            return Ok(true);
        }
        // The flushed segments that are kept for other replicas make room.
        if !self.commit_installation()?
            && let Some(applied) = self.store.log.position.applied
        {
            self.purge(applied)?;
            self.store.parts.pool.drain_released();
        }
        // So do the reserved segments, because no entry is written before the installation ends.
        while !self.commit_installation()? {
            if !self.store.parts.pool.release_reserved_file() {
                self.report_full_disk();
                return Ok(false);
            }
        }

        let seed = u128::from_le_bytes(self.shared.uuid());
        let options = Options { seed, ..self.shared.options };
        match Store::open(self.store.parts.vfs.clone(), &options) {
            Ok((store, spans)) => self.end_installation(store, spans).map(|()| true),
            Err(error) if error.is_full() => {
                self.report_full_disk();
                Ok(false)
            }
            Err(error) => Err(install_failed(&error)),
        }
    }

    fn report_full_disk(&self) {
        let parts = &self.store.parts;
        let wall_ms = parts.read_state.clocks().wall_ms;
        parts.status.health_state.set_full(&io::ErrorKind::StorageFull.into(), wall_ms);
    }

    /// Switches to the store of an installed snapshot. Only the reader threads are kept.
    fn end_installation(&mut self, store: Store, spans: SpanIndex) -> Result<(), String> {
        let readers = self.store.parts.readers.clone();
        let reserve_bytes = self.store.parts.pool.reserve.required_bytes();
        self.installation = None;
        self.store = store;
        self.store.parts.readers = readers;
        // A start creates only a small reserve, and entries would take the rest of its space.
        if self.store.parts.pool.reserve.restore_to(reserve_bytes).is_err() {
            self.report_full_disk();
        }
        self.unwritten.clear();
        self.next_group = self.store.log.next_group();

        let has_data = self.store.has_data();
        let mut front = self.shared.lock();
        let old_parts = std::mem::replace(&mut front.parts, self.store.parts.clone());
        let old_segments = std::mem::replace(&mut front.segments, self.store.writer.segments());
        let fetch_writer = FetchWriter::new(self.store.parts.clone(), self.shared.is_inline);
        let old_writer = std::mem::replace(&mut front.fetch_writer, Arc::new(fetch_writer.into()));
        front.is_installing = false;
        front.snapshots += 1;
        front.view.spans = spans;
        front.view.state.has_data = has_data;
        // `prepare_installation` has ended the epoch.
        let is_leader = false;
        front.view.set_applied(&self.store.log, is_leader);
        drop(front);
        // Dropping these can close files, which must not happen under the lock.
        drop(old_parts);
        drop(old_writer);
        drop(old_segments);

        // Complete the waiting applies, because the snapshot contains their entries.
        for (_, done) in self.applies.drain(..) {
            done(Ok(()));
        }
        self.start_store().map_err(|error| install_failed(&error))
    }
}

fn install_failed(error: &dyn std::fmt::Display) -> String {
    format!("failed to install a snapshot: {error}; check the disk and restart the server")
}
