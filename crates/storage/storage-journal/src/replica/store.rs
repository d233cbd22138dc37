//! The open data directory of a replica, with its maintenance.
//!
//! A *span* locates consecutive applied entries in one WAL segment. An *installation* replaces the
//! state with that of a snapshot.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;

use storage::SubmitError;
use storage::replica::{ReplicaCallback, ReplicaError};
use storage::state::State;

use super::directory;
use super::import::ReceivedSnapshot;
use super::shared::SYNC_FAILED;
use crate::engine::{EngineParts, MAINTENANCE_INTERVAL, lock_mutex};
use crate::files::staged::Marker;
use crate::format::group::GroupBuilder;
use crate::fs::vfs::{self, Vfs};
use crate::maintenance::Maintenance;
use crate::maintenance::snapshot::Replacement;
use crate::open::{self, OpenError, RecoveredDir};
use crate::options::Options;
use crate::patch::Repairs;
use crate::quarantine::Quarantine;
use crate::raft_log::replay::LogReplay;
use crate::raft_log::spans::{Span, SpanIndex};
use crate::raft_log::{RaftLog, rows};
use crate::wal::preallocator::SegmentPreallocator;
use crate::wal::{BatchLocation, GroupPosition, recovery, segment};
use crate::writer::{SegmentMode, WalWriter};

/// The writer, the log and the maintenance of a data directory.
#[derive(Debug)]
pub(super) struct Store {
    pub(super) writer: WalWriter,
    pub(super) log: RaftLog,
    pub(super) parts: EngineParts,
    progress: Arc<SyncProgress>,
    /// `None` while a thread runs the maintenance.
    maintenance: Option<Maintenance>,
    threads: Option<(thread::JoinHandle<Maintenance>, SegmentPreallocator)>,
    /// The segments below this one have only applied entries, and their spans are in the state.
    settled_below: u64,
}

/// Tells maintenance how far the WAL is durable.
#[derive(Debug)]
struct SyncProgress {
    /// `None` if the WAL will not be synced again.
    durable_lsn: Mutex<Option<u64>>,
    changed: Condvar,
}

impl SyncProgress {
    fn set(&self, lsn: Option<u64>) {
        let mut durable = lock_mutex(&self.durable_lsn);
        *durable = durable.and(lsn);
        self.changed.notify_all();
    }

    /// Waits until every record in the state is durable. The worker syncs them without a request.
    fn barrier(&self, parts: &EngineParts) -> bool {
        let written = parts.pins.replicated_lsn.load(Ordering::Acquire);
        let is_behind = |durable: &mut Option<u64>| durable.is_some_and(|lsn| lsn < written);
        let waited = self.changed.wait_while(lock_mutex(&self.durable_lsn), is_behind);
        waited.unwrap_or_else(PoisonError::into_inner).is_some()
    }
}

impl Store {
    /// Recovers the directory, whose lock the caller holds, and checks that no entry is missing.
    pub(super) fn open(
        vfs: Arc<dyn Vfs>,
        options: &Options,
    ) -> Result<(Self, SpanIndex), OpenError> {
        let (mut store, mut spans) = Self::recover(vfs, options)?;
        store.purge_if_incomplete(&mut spans);
        check_complete(&store.log, &spans).map_err(OpenError::DamagedReplica)?;
        Ok((store, spans))
    }

    /// Purges the applied entries if a flushed segment is missing. Only other replicas would have
    /// needed it, and they get a snapshot instead.
    fn purge_if_incomplete(&mut self, spans: &mut SpanIndex) {
        let segments = self.writer.segments();
        let missing = spans
            .iter()
            .map(|span| span.segment)
            .find(|sequence| segments.get(*sequence).is_none());
        let Some(missing) = missing else { return };
        // Spans without an applied entry are damage, which `check_complete` reports.
        let Some(applied) = self.log.position.applied else { return };

        let name = segment::name(missing);
        tracing::error!("{name} is missing or corrupt; it has been flushed, so nothing is lost");
        self.log.purge(&mut self.parts.read_state.state_mut(), applied);
        spans.purge(applied.index);
        self.writer.retain_from(self.first_unapplied_segment());
    }

    /// Recovers the state. It needs no flushed segment.
    pub(super) fn recover(
        vfs: Arc<dyn Vfs>,
        options: &Options,
    ) -> Result<(Self, SpanIndex), OpenError> {
        directory::complete_set_aside(vfs.as_ref()).map_err(OpenError::NotWritable)?;

        let mut replay = LogReplay::default();
        // `open::recover` loads the checkpoint and then calls this closure to replay the WAL. The
        // closure leaves the recovered Raft log in `replay`.
        let recovered = open::recover(vfs.clone(), options, &mut |vfs, mut start, state| {
            let failed = |reason| recovery::OpenError::Replay { lsn: 0, reason };
            replay = LogReplay::new(state, start.oldest).map_err(failed)?;
            // Require the WAL to reach the group of the last applied entry, because that group was
            // durable before the checkpoint was written.
            start.checkpoint_lsn = start.checkpoint_lsn.max(replay.log.position.lsn);
            let wal = recovery::open_as(vfs, start, recovery::WalOwner::Replica, &mut |group| {
                replay.replay(state, &group)
            });
            let wal = wal?;
            replay.finish(state).map_err(failed)?;
            Ok(wal)
        });
        let RecoveredDir { writer, read_state, maintenance } =
            recovered.map_err(|error| match error.is_corruption() {
                true => OpenError::DamagedReplica(error.to_string()),
                false => error,
            })?;

        let LogReplay { log, spans, corrected } = replay;
        let damaged = Quarantine::load_for_repair(vfs.as_ref(), read_state.clocks().wall_ms);
        read_state.set_replica(Repairs::new(vfs.clone(), damaged.map_err(OpenError::NotWritable)?));
        for (sequence, position) in corrected {
            let reason = format!("the group at byte {position} has a flipped bit");
            read_state.report_damage(&segment::name(sequence), &reason, None);
        }

        let lsn = writer.wal().written_lsn();
        let pins = maintenance.pins();
        pins.replicated_lsn.store(lsn, Ordering::Release);
        let status = writer.status();
        let pool = writer.pool();
        let mut store = Self {
            settled_below: read_state.needed_from.load(Ordering::Relaxed),
            parts: EngineParts { read_state, status, pool, readers: Arc::default(), vfs, pins },
            progress: Arc::new(SyncProgress {
                durable_lsn: Mutex::new(Some(lsn)),
                changed: Condvar::new(),
            }),
            maintenance: Some(maintenance),
            threads: None,
            writer,
            log,
        };

        // The WAL keeps all segments from the first one with a readable entry.
        let first_unapplied = store.first_unapplied_segment();
        store.writer.retain_from(spans.iter().next().map_or(first_unapplied, |span| span.segment));
        store.writer.release_segments();
        Ok((store, spans))
    }

    /// Prepares a store without threads for its use as a replica.
    pub(super) fn start_inline(&mut self) {
        if let Some(maintenance) = &mut self.maintenance {
            maintenance.start_replica(self.log.replaced_lsn.is_some());
        }
    }

    /// Starts the threads for maintenance and preallocation. `wake` wakes the worker.
    pub(super) fn start_threads(
        &mut self,
        wake: impl Fn() + Send + 'static,
    ) -> Result<(), OpenError> {
        let Some(mut maintenance) = self.maintenance.take() else { return Ok(()) };
        maintenance.create_reserves();
        maintenance.start_replica(self.log.replaced_lsn.is_some());
        // The missing extents are not fetched before the first step.
        if self.parts.read_state.catch_up.completeness().missing_bytes() > 0 {
            self.parts.read_state.maintenance_signal.notify();
        }
        let preallocator = SegmentPreallocator::start(self.writer.pool());
        let preallocator = preallocator.map_err(OpenError::Thread)?;

        let parts = self.parts.clone();
        let progress = self.progress.clone();
        let maintain = move || {
            let signal = &parts.read_state.maintenance_signal;
            while signal.wait(MAINTENANCE_INTERVAL) {
                while !signal.is_stopped() && step(&mut maintenance, &progress, &parts) {
                    // Wake the worker after each step, because only it can seal and release
                    // segments.
                    wake();
                    maintenance.record_thread_time();
                }
                maintenance.record_thread_time();
            }
            maintenance
        };

        let thread = thread::Builder::new().name("maintenance".into());
        self.threads = Some((thread.spawn(maintain).map_err(OpenError::Thread)?, preallocator));
        Ok(())
    }

    /// Runs one step of maintenance if it has no thread. Returns `true` if it did any work.
    pub(super) fn maintain(&mut self) -> bool {
        let Some(maintenance) = &mut self.maintenance else { return false };
        step(maintenance, &self.progress, &self.parts)
    }

    /// Serves the requests for maintenance, if it has no thread.
    pub(super) fn serve_requests(&mut self) {
        if let Some(maintenance) = &mut self.maintenance {
            maintenance.serve_requests(&|| self.progress.barrier(&self.parts));
        }
    }

    /// Reads all files and reports their damage, if maintenance has no thread.
    pub(super) fn scan_files(&mut self) {
        if let Some(maintenance) = &mut self.maintenance {
            maintenance.scan(&|| true);
        }
    }

    /// Wakes maintenance if entries have deleted the last missing records, so that it reports that.
    #[inline]
    pub(super) fn notify_if_completed(&self) {
        let read_state = &self.parts.read_state;
        let is_reported_missing = read_state.catch_up.completeness().missing_bytes() > 0;
        if is_reported_missing && read_state.state().absent_extents().missing == 0 {
            read_state.maintenance_signal.notify();
        }
    }

    /// Returns `true` if the state contains any log, row or cursor.
    pub(super) fn has_data(&self) -> bool {
        let state: &State<BatchLocation> = &self.parts.read_state.state();
        let has_rows = |(table, rows): &(String, usize)| *rows > 0 && !rows::is_local(table);
        state.tables().iter().any(has_rows) || !state.logs().is_empty()
    }

    /// Writes a group, which the caller must sync soon.
    pub(super) fn write(
        &mut self,
        group: &mut GroupBuilder,
        is_control: bool,
    ) -> Result<GroupPosition, SubmitError> {
        let placed = self.writer.write_frames(group, is_control)?;
        self.parts.pins.replicated_lsn.store(placed.lsn, Ordering::Release);
        Ok(placed)
    }

    /// Syncs the written groups and then calls the callbacks.
    pub(super) fn sync(&mut self, in_background: bool, callbacks: Vec<ReplicaCallback>) {
        let progress = self.progress.clone();
        let lsn = self.writer.wal().written_lsn();
        self.writer.sync_frames(in_background, move |is_synced| {
            progress.set(is_synced.then_some(lsn));
            let result = if is_synced { Ok(()) } else { Err(ReplicaError(SYNC_FAILED.to_owned())) };
            for done in callbacks {
                done(result.clone());
            }
        });
    }

    pub(super) fn first_unapplied_segment(&self) -> u64 {
        self.log.unapplied.front().map_or(self.writer.wal().segment(), |(_, place)| place.segment)
    }

    /// Returns the segments that have no unapplied entries any more, and must be settled.
    pub(super) fn unsettled_segments(&self) -> std::ops::Range<u64> {
        self.settled_below..self.first_unapplied_segment()
    }

    /// Stores the spans of [`Self::unsettled_segments`], and lets maintenance flush these segments.
    pub(super) fn settle(&mut self, spans: &[Span]) {
        debug_assert!(
            self.settled_below <= self.first_unapplied_segment(),
            "segments stay settled"
        );
        self.settled_below = self.first_unapplied_segment();
        let next = self.writer.segments().get(self.settled_below);
        let mut state = self.parts.read_state.state_mut();
        for of_segment in spans.chunk_by(|one, other| one.segment == other.segment) {
            rows::put_spans(&mut state, of_segment);
        }
        state.begin(next.map_or(0, |next| next.header.first_lsn - 1));
        drop(state);
        self.parts.read_state.maintenance_signal.notify();
    }

    /// Starts an empty segment and flushes all others. All entries must have been applied.
    pub(super) fn flush_all(&mut self) -> Result<(), String> {
        let last = self.writer.wal().segment();
        let clock_offset_ms = 0;
        self.writer
            .roll_as(SegmentMode::Replicated, clock_offset_ms)
            .map_err(|error| error.to_string())?;
        let no_spans = &[];
        self.settle(no_spans);
        let maintenance = self.maintenance.as_mut().ok_or("maintenance has stopped")?;
        maintenance.flush_through(last, &|| self.progress.barrier(&self.parts))
    }

    /// Ends maintenance, and returns it at the first call. No further checkpoint is written.
    pub(super) fn stop(&mut self) -> Option<Maintenance> {
        self.parts.read_state.maintenance_signal.stop();
        self.progress.set(None);
        let mut stopped = self.maintenance.take();
        if let Some((maintenance, mut preallocator)) = self.threads.take() {
            stopped = maintenance.join().ok();
            if stopped.is_none() {
                tracing::error!("storage maintenance thread panicked");
            }
            preallocator.stop();
        }
        self.parts.read_state.fail_requests();
        stopped
    }

    /// Makes a snapshot the state of the directory, which must be opened again afterwards. The store
    /// must have been stopped. Returns `false` if the disk is full.
    pub(super) fn install(
        &mut self,
        maintenance: &mut Maintenance,
        snapshot: &mut ReceivedSnapshot,
    ) -> Result<bool, String> {
        self.writer.sync();
        if self.writer.is_poisoned() {
            return Err(SYNC_FAILED.to_owned());
        }

        let last_lsn = self.writer.wal().written_lsn();
        let segment = self.writer.wal().segment();
        let mut head = snapshot.header.head.clone();
        let clock_ms = self.parts.read_state.clocks().engine_ms;
        head.position.lsn = last_lsn;
        head.position.local_clock_ms = clock_ms.saturating_sub(snapshot.header.elapsed_ms);

        let replacement = Replacement {
            table: snapshot.table,
            keeps_own_records: self.log.position.applied.is_some_and(|id| head.may_contain(id)),
            staged_files: &snapshot.staged_files,
            staged_ranges: &snapshot.staged_ranges,
            evictions: snapshot.evictions,
            last_lsn,
            segment,
        };
        let put_local_rows = |state: &mut _| rows::put_installed(state, &head, &self.log.metadata);

        snapshot.file.may_be_listed = true;
        while !maintenance.replace_state(&replacement, &put_local_rows)? {
            // A flushed segment gives its space back before the next one needs any.
            if !maintenance.flush_oldest_segment() {
                snapshot.file.may_be_listed = false;
                return Ok(false);
            }
            self.writer.release_segments();
            self.parts.pool.drain_released();
        }

        // The start removes the staged files that the snapshot has not used.
        let vfs = self.parts.vfs.as_ref();
        for marker in Marker::list(vfs).map_err(|error| error.to_string())? {
            vfs::remove_if_there(vfs, &marker.name()).map_err(|error| error.to_string())?;
        }
        self.parts.read_state.needed_from.store(segment, Ordering::Release);
        self.writer.retain_from(segment);
        self.writer.release_segments();
        self.parts.pool.drain_released();
        Ok(true)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.stop();
    }
}

fn step(maintenance: &mut Maintenance, progress: &SyncProgress, parts: &EngineParts) -> bool {
    maintenance.step(&|| progress.barrier(parts))
}

/// Checks that every entry after the purged one exists.
fn check_complete(log: &RaftLog, spans: &SpanIndex) -> Result<(), String> {
    let missing = |index| Err(format!("entry {index} of the replicated log is missing"));

    // The spans must cover the entries up to the applied one. They can begin with purged entries.
    let mut next = log.purged.map(|purged| purged.index + 1);
    for span in spans.iter() {
        if let Some(expected) = next
            && expected < span.indexes.start
        {
            return missing(expected);
        }
        next = Some(span.indexes.end);
    }
    if next != log.position.applied.map(|applied| applied.index + 1) {
        return missing(next.unwrap_or_default());
    }

    // The unapplied entries must follow without a gap. If `next` is `None`, any index can be first.
    for (unapplied, _) in &log.unapplied {
        let index = unapplied.entry.id.index;
        if let Some(expected) = next
            && expected != index
        {
            return missing(expected);
        }
        next = Some(index + 1);
    }
    Ok(())
}
