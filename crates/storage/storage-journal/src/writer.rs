//! The WAL writer: the single thread that commits writes to a data directory.
//!
//! ```text
//!  writes -> plan -> frames -> allocate space -> one write -> one fsync, if required
//!         -> apply mutations to the index -> call completion callbacks
//! ```
//!
//! A group is applied only when it is as durable as its strictest write requires, so readers never
//! see a durable write that a crash could undo. If the disk is full, the data writes of the group
//! are rejected and leave no trace, and its control writes are planned again without them. After a
//! failed fsync the writer is poisoned and rejects all writes.
//!
//! A *control* write only frees space, such as a trim. All others are *data* writes. A *commit
//! marker* is an empty group that a timer writes to record that the last group is durable.
//!
//! The writer syncs small groups itself. If a group is large or more writes are queued, it passes
//! the fsync to a second thread. Meanwhile it plans the next group on top of the one in flight and
//! writes it:
//!
//! ```text
//!  writer  plan 1, write 1 | plan 2, write 2      | complete 1, plan 3, write 3 | complete 2 ..
//!  syncer                  | sync 1 ............. | sync 2 .................... | sync 3 ..
//! ```
//!
//! At most one group is written ahead of the one being synced. Groups complete in order, and a
//! failed fsync fails both.

pub(crate) mod classify;
mod deletions;
pub(crate) mod encode;
pub(crate) mod in_flight;
mod prepare;
pub(crate) mod queue;
pub(crate) mod replay;
mod replicated;
mod sync_latency;
pub(crate) mod syncer;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use storage::state::State;
use storage::state::planner::{PlanStep, Planner};
use storage::{Health, Op, SubmitError, WriteBatch, WriteMode};

use crate::clock::Clock;
use crate::files::cache::DataFileCache;
use crate::format::group::{ALIGN, GroupBuilder};
use crate::fs::vfs::Vfs;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::quarantine::Quarantine;
use crate::random::Random;
use crate::read_state::{Counters, ReadState, WriteCause};
use crate::status::WriterStatus;
use crate::wal::durable_mark::DurableMark;
use crate::wal::pool::{RESERVE, SegmentPool};
use crate::wal::recovery::{OpenError, RecoveryOptions};
use crate::wal::{
    AllocPriority, BatchLocation, Clocks, GroupPosition, Segments, SyncJob, Wal, WalOptions,
    WriteError,
};
use crate::write_throttle::WriteThrottle;
use crate::writer::classify::WriteClass;
use crate::writer::encode::EncodedStep;
use crate::writer::in_flight::{FinishedWrites, GroupWrite, InFlightGroup, WriteGroup};
use crate::writer::queue::OVERLAP_BYTES;
use crate::writer::replay::RecoverWal;
use crate::writer::sync_latency::SyncLatency;
use crate::writer::syncer::{SyncResult, Syncer};
pub(crate) use replicated::SegmentMode;

/// The number of offsets that a non-durable log reserves in advance, so that no offset is reused
/// after a crash.
pub(crate) const LEASE: u64 = 1 << 20;
/// The capacity in bytes that a group buffer keeps between commits.
const BUFFER_BYTES: usize = 2 << 20;
/// How often an idle writer checks whether the wall clock has been stepped.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often an idle writer stores the time, so that its uptime does not count as downtime.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3600);
/// The space that must be available before data writes resume after a full disk.
const RESUME_BYTES: usize = 1 << 20;
/// The largest segment size. Positions in a segment must fit into 32 bits.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// The number of group buffers that are reused: one is synced while the other is written.
const SPARE_BUFFERS: usize = 2;

/// Plans, writes, syncs and applies commit groups.
#[derive(Debug)]
pub(crate) struct WalWriter {
    wal: Wal,
    read_state: Arc<ReadState>,
    status: Arc<WriterStatus>,
    options: Options,
    /// The group that has been written and is being synced in the background.
    in_flight: Option<(InFlightGroup, SyncJob)>,
    syncer: Syncer,
    sync_latency: SyncLatency,
    /// Group buffers for reuse.
    spare: Vec<GroupBuilder>,
    /// When the next deferred fsync is due.
    sync_at: Option<Instant>,
    /// When the next commit marker is due.
    commit_marker_at: Option<Instant>,
    /// When the next commit marker is due although nothing has been written.
    heartbeat_at: Instant,
    /// The [`WriteGroup::delay_ms`] of the previous group.
    previous_delay_ms: u32,
    durable_mark: DurableMark,
    /// When to check again whether a full disk has space.
    retry_at: Option<Instant>,
    /// The length of the current segment file at the last update of the disk usage.
    reported_file_length: u64,
    finished: FinishedWrites,
    closed: bool,
    /// The commit index of a replica, which its groups and commit markers record.
    commit_index: Option<u64>,
}

impl WalWriter {
    /// Recovers the WAL and replays it on top of the checkpointed state. `oldest` is the first
    /// segment that the manifest still needs.
    pub(crate) fn open(
        vfs: Arc<dyn Vfs>,
        options: &Options,
        mut state: State<BatchLocation>,
        data_files: DataFileCache,
        quarantine: Quarantine,
        oldest: u64,
        checkpoint_lsn: u64,
        recover_wal: RecoverWal<'_>,
    ) -> Result<(Self, Arc<ReadState>), OpenError> {
        let start = RecoveryOptions {
            options: WalOptions {
                segment_bytes: options.segment_bytes.min(SEGMENT_BYTES_MAX),
                preallocated_segments: options.preallocated_segments,
            },
            uuids: Random::new(options.seed),
            wall_ms: (options.wall_clock)(),
            max_downtime_ms: options.max_downtime_ms(),
            oldest,
            checkpoint_lsn,
        };
        let (wal, clocks) = recover_wal(vfs, start, &mut state)?;

        let throttle = WriteThrottle::of(
            options.maintenance().segments,
            wal.options().segment_bytes,
            options.flush_bytes_per_second,
        );
        let cache_bytes = options.tail_cache_bytes;
        let read_state = Arc::new(ReadState::new(
            state,
            wal.segments(),
            data_files,
            quarantine,
            cache_bytes,
            throttle,
            Clock::new(clocks, options),
        ));
        read_state.needed_from.store(oldest, Ordering::Relaxed);

        let writer = Self {
            wal,
            read_state: read_state.clone(),
            status: Arc::default(),
            options: *options,
            in_flight: None,
            syncer: Syncer::inline(),
            sync_latency: SyncLatency::default(),
            spare: Vec::new(),
            sync_at: None,
            commit_marker_at: None,
            heartbeat_at: Instant::now() + HEARTBEAT_INTERVAL,
            previous_delay_ms: 0,
            durable_mark: DurableMark::default(),
            retry_at: None,
            reported_file_length: 0,
            finished: FinishedWrites::default(),
            closed: false,
            commit_index: None,
        };
        writer.update_disk_bytes();
        Ok((writer, read_state))
    }

    /// Sets the syncer that runs background fsyncs.
    pub(crate) fn set_syncer(&mut self, syncer: Syncer) {
        self.syncer = syncer;
    }

    pub(crate) fn status(&self) -> Arc<WriterStatus> {
        self.status.clone()
    }

    /// Returns the pool of free segments.
    pub(crate) fn pool(&self) -> Arc<SegmentPool> {
        self.wal.pool.clone()
    }

    /// Does the preallocator's work on the calling thread.
    pub(crate) fn maintain_pool(&self) {
        self.wal.maintain_pool();
        self.update_disk_bytes();
    }

    /// Returns the segment map for readers.
    pub(crate) fn segments(&self) -> Segments {
        self.wal.segments()
    }

    /// Returns `true` if an fsync has failed.
    pub(crate) fn is_poisoned(&self) -> bool {
        self.wal.poisoned()
    }

    fn update_disk_bytes(&self) {
        let pool = self.wal.pool.bytes();
        let segments = self.wal.disk_bytes().saturating_sub(pool);
        self.read_state.counters.disk_bytes.store(segments, Ordering::Relaxed);
        self.read_state.counters.pool_bytes.store(pool, Ordering::Relaxed);
        let zeros = self.wal.pool.uncounted_zero_bytes.swap(0, Ordering::Relaxed);
        self.read_state.counters.count_write(WriteCause::Preallocation, zeros);
    }

    fn clocks(&self) -> Clocks {
        self.read_state.clocks()
    }

    /// Commits writes as one group and calls their callbacks in order. If the fsync runs in the
    /// background, the callbacks are called after it returns.
    pub(crate) fn commit(&mut self, batch: WriteGroup) {
        self.release_segments();
        self.seal_if_requested();
        if self.closed || self.wal.poisoned() {
            self.await_sync();
            self.finished.data_bytes += batch.data_bytes;
            self.finished.control_bytes += batch.control_bytes;
            batch.reject(&SubmitError::Poisoned);
            return;
        }

        let batch = self.admit(batch);
        if batch.writes.is_empty() {
            self.finished.control_bytes += batch.control_bytes;
            return;
        }
        self.commit_admitted(batch);
    }

    /// Plans and writes a group, and starts its fsync.
    fn commit_admitted(&mut self, batch: WriteGroup) {
        let has_more_queued = batch.more;
        let delay_ms = self.note_group_delay(batch.delay_ms);

        // Copy the control writes of a mixed group, because planning consumes them. If the disk has
        // no space for the data, the copies are committed alone.
        let has_data = batch.has_data();
        let control_writes = if has_data { batch.copy_control_writes() } else { Vec::new() };
        let priority = if has_data { AllocPriority::Data } else { AllocPriority::Control };
        let may_use_kept_space = !has_data && self.admit_deletion(&batch);
        let (mut in_flight, steps) = self.plan(batch);
        in_flight.may_use_kept_space = may_use_kept_space;
        if let Err(error) = self.write_group(&mut in_flight, steps, priority) {
            self.await_sync();
            // If the previous group's fsync has failed, report that instead, because this group was
            // planned on top of it.
            let error = if self.wal.poisoned() { SubmitError::Poisoned } else { error };
            if error == SubmitError::Full && !control_writes.is_empty() {
                self.commit_without_data(in_flight, control_writes);
            } else {
                self.reject(in_flight, &error);
            }
            return;
        }

        if delay_ms > 0 && in_flight.group.frames() > 0 {
            // A commit marker records that the last group is durable. The header of the next
            // delayed group will do the same, so give that group time to arrive.
            let pause = Duration::from_millis(2 * u64::from(delay_ms));
            self.commit_marker_at = self.commit_marker_at.map(|at| at + pause);
        }
        self.start_sync(in_flight, has_more_queued);
    }

    /// Notes how long the writes of a group may wait in the queue. Returns the longer of this delay
    /// and the previous one, so that one undelayed group does not end a series of delayed ones.
    #[inline]
    fn note_group_delay(&mut self, group_delay_ms: u32) -> u32 {
        let delay_ms = group_delay_ms.max(self.previous_delay_ms);
        self.previous_delay_ms = group_delay_ms;
        // A delay is meant to save disk writes, and zero-filling the WAL would undo that saving.
        self.wal.skips_zeros = delay_ms > 0;
        delay_ms
    }

    /// Rejects the data writes of a group for which the disk had no space, and commits the copies of
    /// its control writes. Their first plan is void, because it can depend on the rejected writes.
    fn commit_without_data(&mut self, mut failed: InFlightGroup, copies: Vec<(usize, WriteBatch)>) {
        let mut batch = WriteGroup { since: failed.since, ..WriteGroup::default() };
        // Each copy has the index of its write in `failed`. Move the callbacks of those writes to
        // the new group, and leave the others in `failed`.
        let mut copies = copies.into_iter().peekable();
        for (index, (planned, done)) in std::mem::take(&mut failed.results).into_iter().enumerate()
        {
            match copies.next_if(|(copied_index, _)| *copied_index == index) {
                Some((_, write)) => {
                    let class = WriteClass::of(&write);
                    batch.push(write, done, class);
                }
                None => failed.results.push((planned, done)),
            }
        }
        debug_assert!(!batch.has_data(), "only control writes are copied");

        // Deduct the control writes from `failed`, so that their queue capacity is released only
        // once, by the new group.
        debug_assert!(batch.control_bytes <= failed.control_bytes, "a copy has the same size");
        failed.control_bytes -= batch.control_bytes;
        failed.requests -= batch.requests;
        self.reject(failed, &SubmitError::Full);
        self.commit_admitted(batch);
    }

    /// Rejects the data writes of a group while the disk is full, and returns the rest.
    fn admit(&mut self, mut batch: WriteGroup) -> WriteGroup {
        let reserve_released = self.wal.pool.reserve.is_released();
        let good = self.status.health_state.health() == Health::Good && !reserve_released;
        if good || !batch.has_data() {
            return batch;
        }

        let now = Instant::now();
        if self.retry_at.is_none_or(|at| at <= now) && self.retry_after_disk_full() {
            return batch;
        }
        self.finished.data_bytes += batch.reject_data(&self.status.metrics);
        batch
    }

    /// Validates the writes of a group and assigns their offsets, as if the previous group, whose
    /// fsync can still be running, had committed. Returns the group and the steps to write.
    fn plan(&mut self, batch: WriteGroup) -> (InFlightGroup, Vec<PlanStep>) {
        let mut group = self.spare.pop().unwrap_or_default();
        group.reserve(batch.data_bytes + batch.control_bytes);
        let mut in_flight = InFlightGroup {
            results: Vec::with_capacity(batch.writes.len()),
            requests: batch.requests,
            group,
            urgent: batch.urgent,
            since: batch.since,
            data_bytes: batch.data_bytes,
            control_bytes: batch.control_bytes,
            ..InFlightGroup::default()
        };

        let uncommitted = self.in_flight.as_ref().map(|(previous, _)| &previous.pending_state);
        if uncommitted.is_some() {
            Metrics::count(&self.status.metrics.overlapped);
        }
        let clock_ms = self.clocks().engine_ms;
        let state = self.read_state.state();
        let mut planner = Planner::after(&state, LEASE, clock_ms, uncommitted)
            .with_epochs(self.options.epoch_seed);
        planner.expect(batch.writes.iter().map(|queued| &queued.write));

        // Sync the group if a durable write or an append is rejected. The rejection reveals the
        // state that caused it, which a crash must not undo after the reply.
        let mut must_sync_rejection = false;
        for GroupWrite { write, done, .. } in batch.writes {
            let is_durable_or_append =
                write.mode == WriteMode::Durable || write.ops.iter().any(is_append);
            let planned = planner.submit(write);
            must_sync_rejection |= is_durable_or_append && planned.is_err();
            in_flight.results.push((planned, done));
        }

        let (mut plan, pending_state) = planner.finish_with_pending();
        encode::add_staged_rows(&mut plan, &self.read_state);
        in_flight.sync = plan.sync || must_sync_rejection;
        in_flight.pending_state = pending_state;
        in_flight.removals = plan.removals;
        (in_flight, plan.steps)
    }

    /// Encodes the steps of a group and writes it.
    fn write_group(
        &mut self,
        in_flight: &mut InFlightGroup,
        steps: Vec<PlanStep>,
        priority: AllocPriority,
    ) -> Result<(), SubmitError> {
        // Encode no frames if all steps only change logs in memory, which recovery empties anyway.
        // The group then stays empty, and `write` skips it. Without this, such a log at its limit
        // would cause a disk write for each record that it discards.
        let is_memory_only = !in_flight.sync && steps.iter().all(encode::is_transient);
        if is_memory_only {
            let unwritten = |step| EncodedStep { step, start: 0, length: 0 };
            in_flight.framed.extend(steps.into_iter().map(unwritten));
        } else {
            encode::encode_steps(&mut in_flight.group, steps, &mut in_flight.framed)
                .map_err(|_| SubmitError::Bound("a WAL frame is too long"))?;
        }

        let has_data = priority == AllocPriority::Data;
        let mut priority = priority;
        if !has_data && !in_flight.may_use_kept_space && in_flight.group.frames() > 0 {
            let length = in_flight.group.length();
            priority = self
                .keep_space_for_deletions(length)
                .and_then(|()| self.keep_space_for_flush(length))
                .map_err(|error| self.on_control_write_error(&error))?;
        }
        match self.write(&mut in_flight.group, priority) {
            Ok(placed) => {
                in_flight.placed = Some(placed);
                // A successful data write ends the state "disk full", unless its space can come
                // from the reserve that was released for maintenance.
                if has_data && !self.wal.pool.reserve.is_released() {
                    self.status.health_state.clear_full(self.clocks().wall_ms);
                }
                Ok(())
            }
            Err(error) if has_data => Err(self.on_write_error(&error)),
            Err(error) => Err(self.on_control_write_error(&error)),
        }
    }

    /// Writes the group to the WAL unless it is empty.
    fn write(
        &mut self,
        group: &mut GroupBuilder,
        priority: AllocPriority,
    ) -> Result<GroupPosition, WriteError> {
        if group.frames() == 0 {
            // Nothing is written, so the LSN stays and no frame refers to the position.
            let segment = self.wal.segment();
            return Ok(GroupPosition { segment, position: 0, lsn: self.wal.written_lsn() });
        }

        let placed = match self.write_to_current_segment(group, priority) {
            // Retry in a reserved segment, which may have the space that the current one lacks.
            Err(WriteError::NotWritten(error)) if self.may_take_reserve(priority) => {
                tracing::debug!(%error, "control write failed; rolling to a reserved segment");
                self.roll(priority)?;
                self.write_to_current_segment(group, priority)?
            }
            written => written?,
        };

        self.count_written_group(group.length() as u64);
        self.commit_marker_at = Some(Instant::now() + self.options.commit_marker_interval);
        Ok(placed)
    }

    /// Updates the metrics and the disk usage after a group of this length has been written.
    #[inline]
    fn count_written_group(&mut self, length: u64) {
        let padded = length.next_multiple_of(ALIGN);
        let counters = &self.read_state.counters;
        Counters::add(&counters.commits, 1);
        Counters::add(&counters.written_bytes, padded);
        Counters::add(&counters.padding_bytes, padded - length);
        if self.reported_file_length != self.wal.file_length() {
            self.reported_file_length = self.wal.file_length();
            self.update_disk_bytes();
        }
        self.status.metrics.record_group(padded);
    }

    fn may_take_reserve(&self, priority: AllocPriority) -> bool {
        match priority {
            AllocPriority::Data => false,
            AllocPriority::Control => true,
            AllocPriority::Reserved => self.wal.pool.len() > 0,
        }
    }

    fn write_to_current_segment(
        &mut self,
        group: &mut GroupBuilder,
        priority: AllocPriority,
    ) -> Result<GroupPosition, WriteError> {
        self.wal.fits(group)?;
        if self.wal.wants_roll(group.length()) {
            self.roll(priority)?;
        }
        // A step of the wall clock or damage in this segment also starts a new one.
        self.roll_early()?;
        self.wal.grow(group.length(), priority)?;

        let clocks = self.clocks();
        self.wal.write(group, clocks).map_err(|torn| {
            // The erasure runs its own fsync, so the one in progress must end first.
            self.await_sync();
            if self.wal.poisoned() {
                WriteError::Poisoned
            } else {
                self.wal.erase_partial_write(torn)
            }
        })
    }

    /// Starts a new segment if the wall clock has been stepped or the current segment is damaged.
    ///
    /// Recovery estimates the downtime from the wall clock in the newest segment header, and would
    /// count the step as downtime. A damaged segment must be sealed before it can be flushed. This
    /// is skipped on a full disk, where the space matters more.
    fn roll_early(&mut self) -> Result<(), WriteError> {
        let clocks = self.clocks();
        let state_bytes = self.read_state.counters.state_bytes.load(Ordering::Relaxed);
        self.wal.resize_if_expired(state_bytes, clocks);

        let good = self.status.health_state.health() == Health::Good;
        let damaged = self.read_state.damaged_segment.load(Ordering::Relaxed) == self.wal.segment();
        if !good || !(damaged || self.wal.has_clock_stepped(clocks)) {
            return Ok(());
        }

        match self.roll(AllocPriority::Data) {
            Err(WriteError::NotWritten(error)) => {
                tracing::debug!(%error, "failed to start a new WAL segment early");
                Ok(())
            }
            done => done,
        }
    }

    /// Starts a new segment if maintenance must flush the current one. A full disk defers this.
    pub(crate) fn seal_if_requested(&mut self) {
        if !self.read_state.wants_seal.load(Ordering::Acquire)
            || self.closed
            || self.status.health_state.health() != Health::Good
        {
            return;
        }
        if self.seal(AllocPriority::Data) {
            self.read_state.wants_seal.store(false, Ordering::Release);
            self.read_state.maintenance_signal.notify();
        }
    }

    /// Starts a new segment and lets maintenance flush the current one. Returns `true` on success.
    fn seal(&mut self, priority: AllocPriority) -> bool {
        match self.roll(priority) {
            Ok(()) => {
                // Commit markers are never applied. A replica settles its segments itself.
                if !self.read_state.is_replica() {
                    self.read_state.state_mut().begin(self.wal.written_lsn());
                }
                return true;
            }
            Err(WriteError::NotWritten(error)) => {
                tracing::debug!(%error, "failed to seal the current WAL segment");
            }
            Err(WriteError::TooLong(_) | WriteError::Poisoned) => self.poison(),
        }
        false
    }

    /// Checks for a wall clock step when no group is about to be written.
    fn check_wall_clock(&mut self) {
        if !self.wal.poisoned() && self.roll_early().is_err() {
            self.poison();
        }
    }

    /// Completes the group in flight and starts the next segment.
    fn roll(&mut self, priority: AllocPriority) -> Result<(), WriteError> {
        self.await_sync();
        let clocks = self.clocks();
        let oldest = self.read_state.needed_from.load(Ordering::Relaxed);
        self.wal.resize(self.read_state.counters.state_bytes.load(Ordering::Relaxed), clocks);
        self.wal.roll(oldest, clocks, priority)?;
        self.read_state.maintenance_signal.notify();
        self.sync_at = None;
        // A new segment costs one fsync of its file and one of the directory.
        Counters::add(&self.read_state.counters.syncs, 2);
        self.update_disk_bytes();
        Ok(())
    }

    /// Completes the previous group, then syncs this written group if it requires that. The fsync
    /// runs either inline or in the background while the next group is built.
    fn start_sync(&mut self, in_flight: InFlightGroup, prefers_background: bool) {
        // Wait for the previous group's fsync. Its callbacks run further below, so that they can
        // overlap with the fsync of this group.
        let mut synced_previous = None;
        if let Some((previous, job)) = self.in_flight.take() {
            let synced = self.syncer.wait();
            if self.on_synced(&job, synced).is_err() {
                self.reject(previous, &SubmitError::Poisoned);
                self.reject(in_flight, &SubmitError::Poisoned);
                return;
            }
            synced_previous = Some(previous);
        }

        let needs_sync = in_flight.sync && self.wal.is_unsynced();
        let job = self.wal.sync_job();
        let is_large = in_flight.group.length() >= OVERLAP_BYTES;
        if needs_sync && (prefers_background || is_large || synced_previous.is_some()) {
            // Overlap the fsync with the callbacks and with writing the next group.
            self.syncer.start(job.file.clone());
            self.in_flight = Some((in_flight, job));
            if let Some(previous) = synced_previous {
                self.apply_and_complete(previous);
            }
            return;
        }

        if let Some(previous) = synced_previous {
            self.apply_and_complete(previous);
        }
        if needs_sync {
            let synced = syncer::sync(job.file.as_ref());
            if self.on_synced(&job, synced).is_err() {
                self.reject(in_flight, &SubmitError::Poisoned);
                return;
            }
        } else if self.wal.is_unsynced() {
            // The group completes now, and a timer syncs it later.
            self.schedule_sync(&in_flight);
        }
        self.apply_and_complete(in_flight);
    }

    /// Sets the timer for the fsync of a group, unless it is already due earlier.
    #[inline]
    fn schedule_sync(&mut self, in_flight: &InFlightGroup) {
        let Options { sync_interval, ack_sync_interval, .. } = self.options;
        let timeout = if in_flight.urgent { sync_interval } else { ack_sync_interval };
        let due = Instant::now() + timeout;
        self.sync_at = Some(self.sync_at.map_or(due, |scheduled| scheduled.min(due)));
    }

    /// Records the result and duration of an fsync. A failure poisons the writer.
    fn on_synced(&mut self, job: &SyncJob, synced: SyncResult) -> Result<(), ()> {
        let (result, time) = synced;
        Counters::add(&self.read_state.counters.syncs, 1);
        self.read_state.io_budget.record_sync(time);
        self.sync_latency.record(time, &self.status.metrics);
        if self.wal.synced(job.lsn, result).is_err() {
            self.poison();
            return Err(());
        }
        if !self.wal.is_unsynced() {
            self.sync_at = None;
        }
        Ok(())
    }

    /// Waits for the fsync of the group in flight, if there is one, and completes that group.
    pub(crate) fn await_sync(&mut self) {
        if let Some((in_flight, job)) = self.in_flight.take() {
            let synced = self.syncer.wait();
            match self.on_synced(&job, synced) {
                Ok(()) => self.apply_and_complete(in_flight),
                Err(()) => self.reject(in_flight, &SubmitError::Poisoned),
            }
        }
    }

    /// Applies a sufficiently durable group and reports its results.
    fn apply_and_complete(&mut self, mut in_flight: InFlightGroup) {
        let mut framed = std::mem::take(&mut in_flight.framed);
        if let Some(placed) = in_flight.placed {
            self.apply(&mut framed, placed, &in_flight.group);
        }
        self.read_state.counters.removals.add(in_flight.removals);
        self.complete(in_flight, &Ok(()));
    }

    /// Fails all writes of a group.
    fn reject(&mut self, in_flight: InFlightGroup, error: &SubmitError) {
        self.complete(in_flight, &Err(error.clone()));
    }

    /// Calls the callbacks of a group, and releases its queue capacity and its buffer.
    fn complete(&mut self, in_flight: InFlightGroup, outcome: &Result<(), SubmitError>) {
        let InFlightGroup { results, requests, mut group, since, .. } = in_flight;
        let metrics = &self.status.metrics;
        // A replica skips this metric, because the leader counts the writes of a replicated group.
        if !self.read_state.is_replica() {
            metrics.group_writes.record(requests as u64);
        }
        if self.finished.completed == 0 {
            // This is the first completion since the last report to the queue. Note how many
            // requests are queued before any callback lets a client submit again. The queue uses
            // that number to tell when these clients are back.
            self.finished.waiting = self.status.waiting.load(Ordering::Relaxed);
        }

        for (planned, done) in results {
            done(match outcome {
                Ok(()) => planned,
                // The group can be on the disk although its fsync has failed.
                Err(SubmitError::Poisoned) => Err(SubmitError::InDoubt),
                // Replace even the write's own error, because that can be based on an earlier write
                // of the group, which is now lost.
                Err(error) => Err(error.clone()),
            });
        }

        if let Some(since) = since {
            metrics.commits.record_time(since.elapsed());
        }
        self.finished.data_bytes += in_flight.data_bytes;
        self.finished.control_bytes += in_flight.control_bytes;
        self.finished.completed += requests;

        group.clear(BUFFER_BYTES);
        if self.spare.len() < SPARE_BUFFERS {
            self.spare.push(group);
        }
    }

    /// Applies a committed group to the index, including the WAL location of each batch. Also
    /// offers the batches to the tail cache.
    fn apply(&self, framed: &mut [EncodedStep], placed: GroupPosition, group: &GroupBuilder) {
        let mut locations = Vec::with_capacity(framed.len());
        for EncodedStep { step, start, length } in &*framed {
            let PlanStep::Batch { meta, payload, volatile } = step else { continue };
            // A batch of a log in memory has no frame, so its location holds the bytes.
            if *volatile {
                let bytes = payload.to_bytes(meta.base);
                let bytes = self.read_state.state().charge_volatile(meta.log, &bytes);
                locations.push(BatchLocation::Memory(Arc::new(bytes)));
                continue;
            }

            let position = placed.position + *start as u64;
            locations.push(BatchLocation::of_frame(meta, placed.segment, position, *length));
        }

        // Fill the cache first, so that a reader who finds a batch in the index also finds it
        // cached.
        self.read_state.cache_batches(encode::committed_batches(framed, group.as_bytes()));
        self.apply_steps(framed, locations, placed.lsn);
    }

    /// Applies the steps of the group `lsn` to the index. `locations` has one entry per batch.
    #[inline]
    fn apply_steps(&self, framed: &[EncodedStep], locations: Vec<BatchLocation>, lsn: u64) {
        let mut state = self.read_state.state_mut();
        state.begin(lsn);

        let mut locations = locations.into_iter();
        for EncodedStep { step, .. } in framed {
            match step {
                PlanStep::Mutation(mutation) => state.apply(mutation),
                PlanStep::Batch { meta, .. } => {
                    let Some(location) = locations.next() else {
                        debug_assert!(false, "each batch has a location");
                        continue;
                    };
                    state.apply_batch(meta, location);
                }
            }
        }
    }

    /// Updates the health after a failed write and returns the error for the clients.
    fn on_write_error(&mut self, error: &WriteError) -> SubmitError {
        let wall_ms = self.clocks().wall_ms;
        match error {
            WriteError::TooLong(_) => SubmitError::Bound("a commit group is too long"),
            WriteError::NotWritten(error) => {
                self.status.health_state.set_full(error, wall_ms);
                self.retry_at = Some(Instant::now() + self.options.full_retry_interval);
                SubmitError::Full
            }
            WriteError::Poisoned => {
                self.poison();
                SubmitError::Poisoned
            }
        }
    }

    /// Like [`Self::on_write_error`], for the case that even the control writes failed.
    fn on_control_write_error(&mut self, error: &WriteError) -> SubmitError {
        let rejected = self.on_write_error(error);
        if let WriteError::NotWritten(error) = error {
            self.status.health_state.set_exhausted(error);
        }
        rejected
    }

    fn poison(&mut self) {
        self.wal.poison();
        self.status.health_state.poison(self.clocks().wall_ms);
        self.read_state.counters.poisoned.store(true, Ordering::Relaxed);
    }

    /// Returns `true` if the disk has space again, first for the reserves and then for data.
    fn retry_after_disk_full(&mut self) -> bool {
        self.retry_at = Some(Instant::now() + self.options.full_retry_interval);
        self.await_sync();
        if self.wal.poisoned() {
            return false;
        }

        // Do not try while the maintenance reserve is released, because data would take its space.
        if !self.wal.pool.reserve.is_released() {
            match self.allocate_for_data() {
                Ok(()) => return true,
                Err(error) => tracing::debug!(%error, "disk is still full"),
            }
        }
        // The disk still counts as full. The attempt above can also have failed in an fsync.
        if self.wal.poisoned() {
            self.poison();
        } else {
            self.seal_on_full_disk();
        }
        false
    }

    /// Returns the space that data writes need in order to resume.
    fn resume_bytes(&self) -> usize {
        RESUME_BYTES.min(self.wal.half_segment())
    }

    /// Restores the reserved segments, and allocates the space with which data writes resume.
    fn allocate_for_data(&mut self) -> Result<(), WriteError> {
        self.wal.pool.restore_reserve().map_err(WriteError::NotWritten)?;
        let bytes = self.resume_bytes();
        if self.wal.wants_roll(bytes) {
            self.roll(AllocPriority::Data)?;
        }
        match self.wal.grow(bytes, AllocPriority::Data) {
            // The space that maintenance has freed can be in a recycled segment.
            Err(WriteError::NotWritten(_)) if self.wal.pool.len() > RESERVE => {
                self.roll(AllocPriority::Data)?;
                self.wal.grow(bytes, AllocPriority::Data)
            }
            grown => grown,
        }
    }

    /// Continues in a small reserved segment, because the current one can hold all the data, and
    /// deleting that frees no space until it is sealed. A reserved segment of the full size would
    /// cost more space than this can free.
    fn seal_on_full_disk(&mut self) {
        let pool = &self.wal.pool;
        let is_affordable = pool.has_small_reserve() && pool.len() >= RESERVE;
        let is_worthwhile = self.wal.position() > self.resume_bytes() as u64;
        if is_affordable && is_worthwhile && self.seal(AllocPriority::Reserved) {
            self.read_state.maintenance_signal.notify();
        }
    }

    /// Releases the segments that are no longer needed.
    pub(crate) fn release_segments(&mut self) {
        let needed_from = self.read_state.needed_from.load(Ordering::Acquire);
        if self.wal.release(needed_from) {
            self.retry_at = None;
            self.update_disk_bytes();
        }
    }

    /// Returns `true` if a background fsync is in progress.
    pub(crate) fn is_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns how long a group may be delayed for expected writes, or `None` for no delay.
    pub(crate) fn commit_delay(&self) -> Option<Duration> {
        if self.in_flight.is_some() { None } else { self.sync_latency.commit_delay() }
    }

    /// Returns the totals of the writes that completed since the last call.
    pub(crate) fn take_finished(&mut self) -> FinishedWrites {
        std::mem::take(&mut self.finished)
    }

    /// Returns how long the writer may sleep until its next timer, or `None` if it is poisoned.
    pub(crate) fn next_timeout(&self, now: Instant) -> Option<Duration> {
        let full = self.status.health_state.health() == Health::Full;
        let retry = full.then(|| self.retry_at.unwrap_or(now));
        let next = [self.sync_at, self.commit_marker_at, retry].into_iter().flatten().min();
        let next = next.map_or(CLOCK_CHECK_INTERVAL, |at| at.saturating_duration_since(now));
        (!self.wal.poisoned()).then_some(next)
    }

    /// Runs the timers that are due.
    pub(crate) fn tick(&mut self, now: Instant) {
        self.release_segments();
        let due = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        if due(self.sync_at) {
            self.sync();
        }

        // The heartbeat forces a commit marker, so that even an idle WAL records the engine clock.
        if now >= self.heartbeat_at {
            self.heartbeat_at = now + HEARTBEAT_INTERVAL;
            self.commit_marker_at = Some(now);
            // A full segment takes no marker, so the header of the next one records the clock.
            self.read_state.wants_seal.fetch_or(self.wal.wants_roll(1), Ordering::Release);
        }
        if due(self.commit_marker_at) {
            self.write_commit_marker();
        }

        if self.retry_at.is_none_or(|at| at <= now) {
            self.retry_if_full();
        }
        self.seal_if_requested();
        self.check_wall_clock();
        self.durable_mark.update_if_due(&self.wal, now);
    }

    /// Records that the current segment holds durable groups, once per segment.
    pub(crate) fn mark_segment(&mut self) {
        self.durable_mark.update_for_segment(&self.wal);
    }

    /// Runs the idle timers regardless of whether they are due.
    pub(crate) fn tick_all(&mut self) {
        self.await_sync();
        self.sync();
        self.write_commit_marker();
        self.check_wall_clock();
    }

    /// Syncs all groups that were written without an fsync.
    pub(crate) fn sync(&mut self) {
        self.await_sync();
        self.sync_at = None;
        if !self.wal.poisoned() && self.wal.is_unsynced() {
            let job = self.wal.sync_job();
            let synced = syncer::sync(job.file.as_ref());
            // A failure has poisoned the writer, and no write waits for this fsync.
            let _ = self.on_synced(&job, synced);
        }
    }

    /// Writes an empty group, which records that the previous group is durable. Recovery can then
    /// distinguish corruption in that group from a torn write.
    ///
    /// The marker is skipped if the disk is full.
    fn write_commit_marker(&mut self) {
        let wanted = self.commit_marker_at.take().is_some() && !self.closed;
        self.sync();

        let mut group = self.spare.pop().unwrap_or_default();
        self.push_commit_index(&mut group);
        let good = !self.wal.poisoned() && self.status.health_state.health() == Health::Good;
        if wanted && good && !self.wal.wants_roll(group.length()) {
            let clocks = self.clocks();
            let written = self.wal.append(&mut group, clocks);
            match written {
                Ok(_) => self.update_disk_bytes(),
                Err(WriteError::Poisoned) => self.poison(),
                Err(error) => tracing::debug!(%error, "failed to write WAL commit marker"),
            }
        }

        group.clear(BUFFER_BYTES);
        self.spare.push(group);
    }

    /// Ends all leases (the offsets that non-durable logs reserve in advance) and syncs the WAL.
    /// Later writes are rejected.
    pub(crate) fn close(&mut self) {
        self.await_sync();
        if self.closed {
            return;
        }

        self.check_wall_clock();
        let mutations = self.read_state.state().end_leases();
        let steps: Vec<_> = mutations.into_iter().map(PlanStep::Mutation).collect();
        if !self.wal.poisoned() {
            let mut in_flight =
                InFlightGroup { sync: true, may_use_kept_space: true, ..InFlightGroup::default() };
            match self.write_group(&mut in_flight, steps, AllocPriority::Control) {
                Ok(()) => {
                    let prefers_background = false;
                    self.start_sync(in_flight, prefers_background);
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to close the journal cleanly; the next startup runs crash \
                         recovery");
                }
            }
            self.write_commit_marker();
            self.durable_mark.update(&self.wal);
        }
        self.closed = true;
    }
}

fn is_append(op: &Op) -> bool {
    matches!(op, Op::Append(_))
}
