//! The state that readers share with the WAL writer: the index, the segments and the tail cache.

mod evicted;
mod log_reader;
mod placeholders;
mod tail_cache;

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{
    Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard,
    RwLockWriteGuard, mpsc,
};
use std::time::Duration;

use bytes::Bytes;

use storage::replica::{Completeness, RecordRange};
use storage::state::{Extent, FlushCandidate, State, memory_metric};
use storage::{EngineStats, Health, LogId, LostOffsets, Metric, Offset};

pub(crate) use self::evicted::{object_extents, stored_bytes, tier_bounds};
pub(crate) use self::log_reader::LogReader;
pub(crate) use self::tail_cache::CommittedBatch;
use self::tail_cache::TailCache;
use crate::catch_up::{CatchUp, Request};
use crate::clock::Clock;
use crate::files::FileIds;
use crate::files::cache::DataFileCache;
use crate::files::state_table::Table;
use crate::io_budget::IoBudget;
use crate::patch::{PatchTarget, Repairs};
use crate::quarantine::Quarantine;
use crate::tier::ObjectTier;
use crate::wal::{BatchLocation, Clocks, Segments};
use crate::write_throttle::WriteThrottle;

/// The index and the stores that queries read from.
pub(crate) struct ReadState {
    state: RwLock<State<BatchLocation>>,
    segments: Segments,
    cache: Mutex<TailCache>,
    pub(crate) data_files: DataFileCache,
    pub(crate) io_budget: IoBudget,
    pub(crate) counters: Counters,
    /// Segments below this sequence are not needed.
    pub(crate) needed_from: AtomicU64,
    /// The index of the last Raft entry that was applied since the opening, or 0. It changes under the
    /// write lock of `state`, so it covers everything that an earlier query has seen.
    pub(crate) applied_index: AtomicU64,
    /// The limit on unflushed segments.
    throttle: WriteThrottle,
    /// Wakes the maintenance thread.
    pub(crate) maintenance_signal: Signal,
    /// The receivers of the next checkpoint.
    checkpoint_requests: Mutex<Vec<mpsc::Sender<SavedCheckpoint>>>,
    pub(crate) clock: Clock,
    pub(crate) quarantine: Quarantine,
    /// The newest segment in which a read has found damage, or 0. It is flushed early.
    pub(crate) damaged_segment: AtomicU64,
    /// `true` from a request for a new segment until the writer has started it.
    pub(crate) wants_seal: AtomicBool,
    /// The segments below this one must be erased, even if another replica needs them.
    pub(crate) overdue_below: AtomicU64,
    /// Present for a replica. It must not skip damage, because it would then differ from the others.
    repairs: OnceLock<Repairs>,
    pub(crate) catch_up: CatchUp,
    pub(crate) file_ids: FileIds,
    /// The object tier. It is set when the directory is opened for writing.
    pub(crate) tier: OnceLock<Option<&'static ObjectTier>>,
}

/// Omits the fields, which reach the index of all logs.
impl std::fmt::Debug for ReadState {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ReadState").finish_non_exhaustive()
    }
}

/// The place of the first batches in a range of offsets, for a copy.
#[derive(Debug)]
pub(crate) enum StoredPart {
    /// The first extent that ends in the range or after it.
    Extent(Extent),
    /// Some batches in the WAL, or none if the range has no further batch.
    Wal(Vec<FlushCandidate<BatchLocation>>),
}

/// A checkpoint whose files stay readable after their removal.
#[derive(Debug)]
pub(crate) struct SavedCheckpoint {
    /// The number of checkpoints since the start.
    pub(crate) number: u64,
    /// The state tables, base first.
    pub(crate) tables: Vec<Arc<Table>>,
    /// The pack of [`crate::maintenance::tail`], which can be empty.
    pub(crate) tails: Bytes,
    /// `true` if a tail did not fit. Its upload has been started.
    pub(crate) is_incomplete: bool,
}

#[derive(Debug, Default)]
struct SignalFlags {
    is_notified: bool,
    is_stopped: bool,
}

/// Wakes or stops a background thread.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    flags: Mutex<SignalFlags>,
    condvar: Condvar,
}

impl Signal {
    fn flags(&self) -> MutexGuard<'_, SignalFlags> {
        self.flags.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the thread.
    pub(crate) fn notify(&self) {
        self.flags().is_notified = true;
        self.condvar.notify_one();
    }

    /// Tells the thread to stop.
    pub(crate) fn stop(&self) {
        self.flags().is_stopped = true;
        self.condvar.notify_one();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.flags().is_stopped
    }

    /// Waits for a notification or the timeout. Returns `false` if the thread must stop.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let flags = self.flags();
        let idle = |flags: &mut SignalFlags| !flags.is_notified && !flags.is_stopped;
        let waited = self.condvar.wait_timeout_while(flags, timeout, idle);
        let (mut flags, _) = waited.unwrap_or_else(PoisonError::into_inner);
        flags.is_notified = false;
        !flags.is_stopped
    }
}

/// The reason for a write to the disk other than a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteCause {
    /// Zeros in a new WAL segment.
    Preallocation,
    /// The index and the erase list of an adopted segment.
    Adoption,
    /// The copy of batches from the WAL.
    Flush,
    /// The merge of small or fragmented files.
    Merge,
    /// The rewrite of a file whose compression was deferred.
    Compression,
    /// The rewrite of a file to free the space of dead records.
    Reclaim,
    /// The rewrite of a file to erase dead records in time.
    Erasure,
    /// The rewrite of a damaged file.
    Repair,
    /// Records that a replica has fetched.
    CatchUp,
    /// State tables and their copies.
    Checkpoint,
}

impl WriteCause {
    const ALL: [Self; 10] = [
        Self::Preallocation,
        Self::Adoption,
        Self::Flush,
        Self::Merge,
        Self::Compression,
        Self::Reclaim,
        Self::Erasure,
        Self::Repair,
        Self::CatchUp,
        Self::Checkpoint,
    ];

    /// Returns the label of the cause in metrics.
    fn label(self) -> &'static str {
        match self {
            Self::Preallocation => "preallocation",
            Self::Adoption => "adoption",
            Self::Flush => "flush",
            Self::Merge => "merge",
            Self::Compression => "compression",
            Self::Reclaim => "reclaim",
            Self::Erasure => "erasure",
            Self::Repair => "repair",
            Self::CatchUp => "catch_up",
            Self::Checkpoint => "checkpoint",
        }
    }
}

/// Engine counters, which the writer and maintenance update and any thread can read.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) commits: AtomicU64,
    pub(crate) removals: storage::RemovalCounters,
    pub(crate) syncs: AtomicU64,
    pub(crate) written_bytes: AtomicU64,
    pub(crate) padding_bytes: AtomicU64,
    /// The size of the WAL segments.
    pub(crate) disk_bytes: AtomicU64,
    /// The size of the free segments.
    pub(crate) pool_bytes: AtomicU64,
    /// The size of the data files in the manifest.
    pub(crate) data_file_bytes: AtomicU64,
    /// The part of that size that is in dedicated files.
    pub(crate) dedicated_file_bytes: AtomicU64,
    /// The part that is in files whose compression was deferred.
    pub(crate) compression_backlog_bytes: AtomicU64,
    /// The size of the state tables.
    pub(crate) state_bytes: AtomicU64,
    /// The bytes written for each [`WriteCause`].
    background_bytes: [AtomicU64; WriteCause::ALL.len()],
    /// The size of the reserve file.
    pub(crate) reserve_bytes: AtomicU64,
    pub(crate) flushes: AtomicU64,
    pub(crate) merges: AtomicU64,
    pub(crate) checkpoints: AtomicU64,
    pub(crate) scans: AtomicU64,
    pub(crate) scanned_bytes: AtomicU64,
    pub(crate) repaired_files: AtomicU64,
    pub(crate) erasures: AtomicU64,
    pub(crate) erasure_overdue_ms: AtomicU64,
    pub(crate) merge_delay_ms: AtomicU64,
    pub(crate) upload_delay_ms: AtomicU64,
    pub(crate) scan_delay_ms: AtomicU64,
    pub(crate) pending_bytes: AtomicU64,
    pub(crate) poisoned: AtomicBool,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn count_write(&self, cause: WriteCause, bytes: u64) {
        Self::add(&self.background_bytes[cause as usize], bytes);
    }

    pub(crate) fn stats(&self) -> EngineStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let delay = |job, counter| storage::JobDelay { job, delay_ms: read(counter), object: None };

        EngineStats {
            delays: vec![
                delay(storage::JobDelay::ERASURE, &self.erasure_overdue_ms),
                delay("merge", &self.merge_delay_ms),
                delay("upload", &self.upload_delay_ms),
                delay("scrub", &self.scan_delay_ms),
            ],
            commits: read(&self.commits),
            removals: self.removals.read(),
            syncs: read(&self.syncs),
            written_bytes: read(&self.written_bytes),
            padding_bytes: read(&self.padding_bytes),
            background_bytes: WriteCause::ALL
                .into_iter()
                .map(|cause| (cause.label(), read(&self.background_bytes[cause as usize])))
                .collect(),
            disk_bytes: [
                &self.disk_bytes,
                &self.pool_bytes,
                &self.data_file_bytes,
                // Count the state tables twice, because each has a copy.
                &self.state_bytes,
                &self.state_bytes,
                &self.reserve_bytes,
            ]
            .into_iter()
            .map(read)
            .sum(),
            pending_bytes: read(&self.pending_bytes),
            health: match self.poisoned.load(Ordering::Relaxed) {
                true => Health::Poisoned,
                false => Health::Good,
            },
            ..EngineStats::default()
        }
    }
}

impl ReadState {
    pub(crate) fn new(
        state: State<BatchLocation>,
        segments: Segments,
        data_files: DataFileCache,
        quarantine: Quarantine,
        cache_bytes: usize,
        throttle: WriteThrottle,
        clock: Clock,
    ) -> Self {
        Self {
            state: RwLock::new(state),
            segments,
            data_files,
            io_budget: IoBudget::default(),
            cache: Mutex::new(TailCache::new(cache_bytes)),
            counters: Counters::default(),
            needed_from: AtomicU64::new(0),
            applied_index: AtomicU64::new(0),
            throttle,
            maintenance_signal: Signal::default(),
            checkpoint_requests: Mutex::default(),
            clock,
            quarantine,
            damaged_segment: AtomicU64::new(0),
            wants_seal: AtomicBool::new(false),
            overdue_below: AtomicU64::new(0),
            repairs: OnceLock::new(),
            catch_up: CatchUp::default(),
            file_ids: FileIds::default(),
            tier: OnceLock::new(),
        }
    }

    /// Makes this the state of a replica, which repairs damage instead of skipping it.
    pub(crate) fn set_replica(&self, repairs: Repairs) {
        self.repairs.get_or_init(|| repairs);
    }

    /// Asks maintenance for a checkpoint with all applied writes. A failure closes the channel.
    pub(crate) fn request_checkpoint(&self) -> mpsc::Receiver<SavedCheckpoint> {
        let (sender, receiver) = mpsc::channel();
        self.checkpoint_requests().push(sender);
        self.maintenance_signal.notify();
        receiver
    }

    pub(crate) fn checkpoint_requests(&self) -> MutexGuard<'_, Vec<mpsc::Sender<SavedCheckpoint>>> {
        self.checkpoint_requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a request for maintenance, or fails it if maintenance has stopped.
    pub(crate) fn request(&self, request: Request) {
        self.catch_up.requests().push(request);
        self.maintenance_signal.notify();
        if self.maintenance_signal.is_stopped() {
            self.fail_requests();
        }
    }

    pub(crate) fn fail_requests(&self) {
        let requests = std::mem::take(&mut *self.catch_up.requests());
        requests.into_iter().for_each(|request| request.fail("storage maintenance has stopped"));
    }

    /// Returns the damaged and the missing records that no other replica can send.
    pub(crate) fn lost_records(&self) -> Vec<(LogId, Range<Offset>)> {
        let mut lost: Vec<_> = self.repairs().into_iter().flat_map(Repairs::lost).collect();
        let are_missing_lost = match self.catch_up.completeness() {
            Completeness::Complete => false,
            // A directory that has left its cluster has nobody to ask.
            Completeness::Missing(_) => !self.is_replica(),
            Completeness::Lost(_) => true,
        };
        if are_missing_lost {
            let missing = self.state().extents_where(Extent::is_missing).into_iter();
            let ranges = missing.map(|(log, it)| RecordRange { log, offsets: it.offsets() });
            lost.extend(ranges.filter(|it| self.is_needed(it)).map(|it| (it.log, it.offsets)));
        }
        lost
    }

    pub(crate) fn is_replica(&self) -> bool {
        self.repairs().is_some()
    }

    pub(crate) fn repairs(&self) -> Option<&Repairs> {
        self.repairs.get()
    }

    /// Returns the list to which [`Self::report_damage`] adds.
    pub(crate) fn damage_list(&self) -> &Quarantine {
        self.repairs().map_or(&self.quarantine, |repairs| &repairs.files)
    }

    /// Returns `true` if a record of the range is visible or pinned, and has not been given up.
    pub(crate) fn is_needed(&self, RecordRange { log, offsets }: &RecordRange) -> bool {
        !offsets.is_empty() && self.state().needs_repair(*log, offsets)
    }

    /// Finds the first batches of a log in a range.
    pub(crate) fn locate(&self, log: LogId, offsets: Range<Offset>) -> StoredPart {
        const LOOKUP_BATCHES: usize = 100;

        let state = self.state();
        match state.extent_from(log, offsets.start) {
            Some(extent) => StoredPart::Extent(extent),
            // The records after the last extent are in any of the WAL segments.
            None => StoredPart::Wal(state.flush_candidates(log, offsets, u32::MAX, LOOKUP_BATCHES)),
        }
    }

    pub(crate) fn state(&self) -> RwLockReadGuard<'_, State<BatchLocation>> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn state_mut(&self) -> RwLockWriteGuard<'_, State<BatchLocation>> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the object tier, if one is configured.
    pub(crate) fn tier(&self) -> Option<&'static ObjectTier> {
        self.tier.get().copied().flatten()
    }

    /// Returns the number of full segments that have not been flushed.
    pub(crate) fn waiting_segments(&self) -> u64 {
        let Some((oldest, current)) = self.segments.range() else { return 0 };
        current.saturating_sub(oldest.max(self.needed_from.load(Ordering::Relaxed)))
    }

    /// Like [`Self::waiting_segments`], but beyond the throttling limit, small segments count only
    /// with their share of the full size.
    fn throttled_segments(&self) -> u64 {
        let waiting = self.waiting_segments();
        if self.throttle.backlog(waiting) == 0 {
            return waiting;
        }
        let bytes = self.segments.sealed_bytes(usize::try_from(waiting).unwrap_or(usize::MAX));
        waiting.min(bytes.div_ceil(self.segment_bytes()))
    }

    /// Returns the full segment size.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.throttle.segment_bytes
    }

    /// Returns the number of unflushed segments beyond the throttling limit.
    pub(crate) fn flush_backlog(&self) -> u64 {
        self.throttle.backlog(self.throttled_segments())
    }

    /// Returns `true` if writers are throttled, or would be by one more unflushed segment.
    pub(crate) fn is_flush_behind(&self) -> bool {
        self.throttle.backlog(self.waiting_segments() + 1) > 0
    }

    /// Returns how long data writes pause after a group with `bytes` of data.
    pub(crate) fn pause(&self, bytes: usize) -> Duration {
        self.throttle.pause(self.throttled_segments(), bytes)
    }

    /// Returns `true` if the tail cache would now admit a batch of `length` bytes.
    pub(crate) fn would_cache(&self, log: LogId, length: usize) -> bool {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner).would_admit(log, length)
    }

    /// Offers the batches of a committed group to the tail cache.
    pub(crate) fn cache_batches(&self, mut batches: Vec<CommittedBatch<'_>>) {
        let lock = || self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let mut cache = lock();
        batches.retain(|batch| cache.admit(batch.log, batch.written.len()));
        drop(cache);

        // Any copies are made without the lock, which readers need.
        let owned: Vec<_> = batches
            .into_iter()
            .map(|batch| ((batch.log, batch.base), batch.into_bytes()))
            .collect();

        let mut cache = lock();
        for (key, bytes) in owned {
            cache.insert(key, bytes);
        }
    }

    /// Returns a reader of a log that reports damage. It skips the damage on a single node, and fails
    /// on a replica. On a thread that must not block, it reports damage as not resident, so that a
    /// blocking read examines it.
    pub(crate) fn reader(&self, log: LogId) -> LogReader<'_> {
        LogReader::new(self, log, storage::may_block().then_some(log))
    }

    /// Returns a reader for a flush or merge, which skips damage on a replica too.
    pub(crate) fn copy_reader(&self, log: LogId, target: PatchTarget) -> LogReader<'_> {
        self.reader(log).for_copy(self.repairs().and_then(|repairs| repairs.patch(target)))
    }

    /// Returns a reader that fails on damaged records. It reads only local files.
    pub(crate) fn strict_reader(&self) -> LogReader<'_> {
        LogReader::new(self, LogId(0), None)
    }

    /// Quarantines damage, and wakes maintenance to save the report and to rewrite the file.
    pub(crate) fn report_damage(&self, file: &str, reason: &str, lost: Option<LostOffsets>) {
        // A replica loses nothing, because it fetches the records from the others.
        let lost = if self.is_replica() { None } else { lost };
        self.damage_list().record(file, reason, lost, self.clocks().wall_ms);
        self.maintenance_signal.notify();
    }

    /// Returns the metrics for disk usage, maintenance and caches.
    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let index_cache = self.data_files.stats();
        let tail = self.cache.lock().unwrap_or_else(PoisonError::into_inner).stats;

        let state = self.state();
        let rows = state.changed_rows();
        let files = state.file_count();
        let memory = state.memory_bytes();
        drop(state);

        let cached = self.cache.lock().unwrap_or_else(PoisonError::into_inner).bytes;
        let backlog = self.flush_backlog();
        let backlog_bytes = backlog * self.throttle.segment_bytes;

        let counter = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64;
        let metric = |name, help, value| Metric { name, help, value };
        vec![
            metric(
                "wal_bytes",
                "Size of the WAL segments in use.",
                counter(&self.counters.disk_bytes),
            ),
            metric(
                "flush_backlog_bytes",
                "Bytes of unflushed WAL segments beyond the limit; writes are throttled \
                     while this is above 0.",
                backlog_bytes as f64,
            ),
            metric(
                "flush_backlog_segments",
                "Number of unflushed WAL segments beyond the limit.",
                backlog as f64,
            ),
            metric(
                "reserve_bytes",
                "Disk space reserved for flushes, merges and checkpoints on a full disk.",
                counter(&self.counters.reserve_bytes),
            ),
            metric(
                "data_file_bytes",
                "Total size of the data files.",
                counter(&self.counters.data_file_bytes),
            ),
            metric(
                "state_bytes",
                "Total size of the state tables.",
                counter(&self.counters.state_bytes),
            ),
            memory_metric(memory),
            metric("tail_cache_bytes", "Size of the cache for the newest batches.", cached as f64),
            metric("data_files", "Number of data files in use.", files as f64),
            metric(
                "flushes_total",
                "Flushes of WAL segments to data files.",
                counter(&self.counters.flushes),
            ),
            metric("merges_total", "Merges of data files.", counter(&self.counters.merges)),
            metric("checkpoints_total", "Checkpoints.", counter(&self.counters.checkpoints)),
            metric(
                "changed_rows",
                "Number of rows changed since the last checkpoint.",
                rows as f64,
            ),
            metric(
                "tail_cache_hits_total",
                "Batch reads served from the tail cache.",
                tail.hits as f64,
            ),
            metric(
                "tail_cache_misses_total",
                "Batch reads that missed the tail cache.",
                tail.misses as f64,
            ),
            metric(
                "dedicated_file_bytes",
                "Total size of the data files that are dedicated to one log.",
                counter(&self.counters.dedicated_file_bytes),
            ),
            metric(
                "pool_bytes",
                "Total size of the free WAL segments.",
                counter(&self.counters.pool_bytes),
            ),
            metric(
                "index_cache_bytes",
                "Size of the cache for data file indexes.",
                index_cache.bytes as f64,
            ),
            metric(
                "index_cache_hits_total",
                "Index lookups served from the index cache.",
                index_cache.hits as f64,
            ),
            metric(
                "index_cache_misses_total",
                "Index lookups that read from disk.",
                index_cache.misses as f64,
            ),
        ]
    }

    /// Returns the metrics for the rewrites that compress data or erase deleted data.
    pub(crate) fn rewrite_metrics(&self) -> [Metric; 2] {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64;
        [
            Metric {
                name: "compression_backlog_bytes",
                help: "Total size of the data files whose compression was deferred under load.",
                value: read(&self.counters.compression_backlog_bytes),
            },
            Metric {
                name: "erasures_total",
                help: "Completed passes that erase deleted data from the disk.",
                value: read(&self.counters.erasures),
            },
        ]
    }

    /// Returns the metrics for damage and for the system clock.
    pub(crate) fn fault_metrics(&self) -> [Metric; 8] {
        let (entries, lost) = self.quarantine.totals();
        let unrepaired = self.repairs().map_or(0, |repairs| repairs.files.totals().0);
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64;
        let skew_ms = self.clock.fault().map_or(0, |fault| fault.skew_ms);

        let metric = |name, help, value| Metric { name, help, value };
        [
            metric(
                "damaged_ranges",
                "Number of damaged ranges that have not been cleared.",
                entries as f64,
            ),
            metric(
                "lost_offsets",
                "Number of offsets that those ranges have certainly lost.",
                lost as f64,
            ),
            metric(
                "scans_total",
                "Completed scans of all files for damage.",
                read(&self.counters.scans),
            ),
            metric(
                "scanned_bytes_total",
                "Bytes that the scans for damage have read.",
                read(&self.counters.scanned_bytes),
            ),
            metric(
                "unrepaired_files",
                "Number of damaged files that the replicas of this node are repairing.",
                unrepaired as f64,
            ),
            metric(
                "repaired_files_total",
                "Damaged files that the replicas of this node have repaired.",
                read(&self.counters.repaired_files),
            ),
            metric(
                "missing_bytes",
                "Size of the records that the replicas of this node have yet to fetch.",
                self.catch_up.completeness().missing_bytes() as f64,
            ),
            metric(
                "clock_skew_seconds",
                "The system clock minus the trusted time, or 0 if the clock is plausible.",
                skew_ms as f64 / 1000.0,
            ),
        ]
    }

    /// Returns the current engine clock and the trusted wall clock.
    pub(crate) fn clocks(&self) -> Clocks {
        self.clock.now()
    }
}
