//! The [`Engine`] implementation, which ties together the write queue, the WAL writer, maintenance
//! and readers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use storage::state::query::Search;
use storage::{
    Bounds, ClockFault, CommitCallback, Damage, Engine, EngineStats, Health, IndexMemory,
    Isolation, LoadTask, LogId, Offset, ProducerStatus, ReadError, ReadLimits, Reference,
    RetentionPolicy, StoredBatch, StoredCursor, SubjectSpan, SubmitError, Table, WriteBatch,
};

use crate::file_set::{FilePins, FileSet};
use crate::format::tier_rows::{self, ObjectExtent, TierEpoch, TierRowError};
use crate::fs::vfs::{Lock, Vfs};
use crate::leader::{Leader, WritePause};
use crate::maintenance::Maintenance;
use crate::metrics::{MetricsSnapshot, QueueStats};
use crate::objects::ObjectInfo;
use crate::open::{OpenError, OpenedDir, open};
use crate::options::Options;
use crate::read_state::ReadState;
use crate::reader_pool::ReaderPool;
use crate::stager::{Stager, StagerMode};
use crate::stats;
use crate::status::WriterStatus;
use crate::thread_times::StorageThread;
use crate::uploader::sharing;
use crate::wal::pool::SegmentPool;
use crate::wal::preallocator::SegmentPreallocator;
use crate::writer::WalWriter;
use crate::writer::classify::WriteClass;
use crate::writer::in_flight::{WriteGroup, WriteResult};
use crate::writer::queue::{Admission, WriteQueue};
use crate::writer::syncer::Syncer;

/// The longest time between two checks for maintenance work.
pub(crate) const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// The disk-based storage engine.
pub struct JournalEngine {
    read_state: Arc<ReadState>,
    status: Arc<WriterStatus>,
    pool: Arc<SegmentPool>,
    writer: Arc<WriterMode>,
    /// `None` without an object tier, and for an engine that rejects all writes.
    stager: Option<Arc<Stager>>,
    readers: Arc<ReaderPool>,
    vfs: Arc<dyn Vfs>,
    pins: Arc<FilePins>,
    /// `None` if a replica owns the directory.
    _lock: Option<Box<dyn Lock>>,
}

/// Omits the fields, which reach the index of all logs.
impl std::fmt::Debug for JournalEngine {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("JournalEngine").finish_non_exhaustive()
    }
}

#[derive(Debug)]
enum WriterMode {
    /// Background threads commit writes and run maintenance.
    Thread { queue: Arc<WriteQueue>, threads: Mutex<Option<Threads>> },
    /// Each call runs on the caller's thread, which makes tests deterministic.
    Inline(Mutex<WalWriter>, Mutex<Maintenance>),
    /// A replica owns the WAL. The leader proposes the writes, and without one they are rejected.
    Replicated { leader: Option<Arc<Leader>>, is_inline: bool },
}

impl WriterMode {
    fn submit(&self, write: WriteBatch, done: CommitCallback, admission: Admission) {
        match self {
            Self::Thread { queue, .. } => queue.submit(write, done, admission),
            Self::Inline(writer, _) => {
                let mut batch = WriteGroup::default();
                let class = WriteClass::of(&write);
                batch.push(write, done, class);
                let mut writer = lock_mutex(writer);
                writer.commit(batch);
                writer.await_sync();
                writer.maintain_pool();
            }
            Self::Replicated { leader: Some(leader), .. } => leader.submit(write, done, admission),
            Self::Replicated { leader: None, .. } => done(Err(SubmitError::NotLeader)),
        }
    }

    fn is_inline(&self) -> bool {
        matches!(self, Self::Inline(..) | Self::Replicated { is_inline: true, .. })
    }
}

/// The components of a replica's directory that its engines use.
#[derive(Clone, Debug)]
pub(crate) struct EngineParts {
    pub(crate) read_state: Arc<ReadState>,
    pub(crate) status: Arc<WriterStatus>,
    pub(crate) pool: Arc<SegmentPool>,
    pub(crate) readers: Arc<ReaderPool>,
    pub(crate) vfs: Arc<dyn Vfs>,
    pub(crate) pins: Arc<FilePins>,
}

impl EngineParts {
    /// Gives up the reserve file. The disk counts as full until maintenance has restored it.
    pub(crate) fn release_reserve(&self) {
        if self.pool.release_reserve() {
            let error = std::io::ErrorKind::StorageFull.into();
            self.status.health_state.set_full(&error, self.read_state.clocks().wall_ms);
        }
    }
}

#[derive(Debug)]
struct Threads {
    writer: thread::JoinHandle<()>,
    maintenance: thread::JoinHandle<()>,
    preallocator: SegmentPreallocator,
}

impl JournalEngine {
    /// Locks and opens a data directory, and starts the background threads.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`], whose message is one line for the operator.
    pub fn open(vfs: Arc<dyn Vfs>, options: Options) -> Result<Self, OpenError> {
        let OpenedDir { mut writer, read_state, mut maintenance, lock } =
            open(vfs.clone(), &options)?;
        maintenance.create_reserves();
        let status = writer.status();
        let pool = writer.pool();
        let pins = maintenance.pins();

        let error_after_close = SubmitError::Poisoned;
        let queue = Arc::new(WriteQueue::new(
            options,
            status.clone(),
            read_state.clone(),
            error_after_close,
        ));
        let weak_queue = Arc::downgrade(&queue);
        let syncer_status = status.clone();
        writer.set_syncer(Syncer::threaded(Arc::new(move || {
            if let Some(queue) = weak_queue.upgrade() {
                queue.on_sync_complete();
            }
            syncer_status.thread_times.record(StorageThread::Syncer);
        })));

        let preallocator = SegmentPreallocator::start(pool.clone()).map_err(OpenError::Thread)?;
        let writer_queue = queue.clone();
        let writer = thread::Builder::new()
            .name("wal-writer".into())
            .spawn(move || writer_queue.run(writer))
            .map_err(OpenError::Thread)?;

        let maintenance_queue = queue.clone();
        let maintenance_state = read_state.clone();
        let maintenance = thread::Builder::new()
            .name("maintenance".into())
            .spawn(move || maintain(&mut maintenance, &maintenance_queue, &maintenance_state))
            .map_err(OpenError::Thread)?;

        let threads = Mutex::new(Some(Threads { writer, maintenance, preallocator }));
        let writer = WriterMode::Thread { queue, threads };
        let engine = Self {
            read_state,
            status,
            pool,
            writer: Arc::new(writer),
            stager: None,
            readers: Arc::default(),
            vfs,
            pins,
            _lock: Some(lock),
        };
        Ok(engine.with_stager(&options))
    }

    /// Like [`Self::open`], but without threads: the call that submits a write also commits it.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`].
    pub fn open_inline(vfs: Arc<dyn Vfs>, options: Options) -> Result<Self, OpenError> {
        let options = Options { full_retry_interval: Duration::ZERO, ..options };
        let OpenedDir { writer, read_state, maintenance, lock } = open(vfs.clone(), &options)?;
        let status = writer.status();
        let pool = writer.pool();
        let pins = maintenance.pins();
        let writer = WriterMode::Inline(Mutex::new(writer), Mutex::new(maintenance));
        let engine = Self {
            read_state,
            status,
            pool,
            writer: Arc::new(writer),
            stager: None,
            readers: Arc::default(),
            vfs,
            pins,
            _lock: Some(lock),
        };
        Ok(engine.with_stager(&options))
    }

    /// Returns an engine on the state of a replica.
    pub(crate) fn replicated(
        parts: EngineParts,
        leader: Option<Arc<Leader>>,
        is_inline: bool,
    ) -> Self {
        let EngineParts { read_state, status, pool, readers, vfs, pins } = parts;
        let writer = Arc::new(WriterMode::Replicated { leader, is_inline });
        Self { read_state, status, pool, writer, stager: None, readers, vfs, pins, _lock: None }
    }

    /// Lets the writes of bucket streams wait for their upload, if there is an object tier. Only the
    /// engine that accepts the writes of a directory may call this.
    pub(crate) fn with_stager(mut self, options: &Options) -> Self {
        let writer = self.writer.clone();
        let mode = if writer.is_inline() { StagerMode::Inline } else { StagerMode::Thread };
        let sink = Box::new(move |write, done, admission| writer.submit(write, done, admission));
        self.stager = Stager::new(self.read_state.clone(), options.max_pending_bytes, mode, sink);
        self
    }

    /// Starts the uploads of bucket streams that are due, and ends those that have taken too long.
    /// Returns the time until the next call, if writes wait. An engine with threads does this itself.
    pub fn advance_staging(&self) -> Option<Duration> {
        self.stager.as_ref()?.advance()
    }

    /// Pins the files that contain all writes that are visible now. It performs no I/O.
    pub fn pin_files(&self) -> FileSet {
        self.pins.pin()
    }

    /// Holds back the writes of a shard's leader for at most `limit`, and blocks until those in
    /// flight are applied. Returns `None` if that fails, or if this is not the engine of a leader.
    pub fn pause_writes(&self, limit: Duration) -> Option<WritePause> {
        let WriterMode::Replicated { leader, .. } = &*self.writer else { return None };
        WritePause::start(leader.as_ref()?, limit)
    }

    fn leader(&self) -> Option<&Leader> {
        let WriterMode::Replicated { leader, .. } = &*self.writer else { return None };
        leader.as_deref()
    }

    fn queued(&self) -> QueueStats {
        match &*self.writer {
            WriterMode::Thread { queue, .. } => queue.queued(),
            WriterMode::Replicated { leader: Some(leader), .. } => leader.queued(),
            WriterMode::Inline(..) | WriterMode::Replicated { .. } => QueueStats::default(),
        }
    }

    /// Returns an uploader that commits through `engine`, or `None` without an object tier.
    pub fn uploader(&self, engine: Arc<dyn Engine>) -> Option<crate::uploader::Uploader> {
        crate::uploader::Uploader::new(self.read_state.clone(), engine)
    }

    /// Like [`Engine::export`], but commits through `engine`, as an uploader does.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Engine::export`].
    pub fn export_through(
        &self,
        engine: &dyn Engine,
        log: LogId,
        request: &storage::PartRequest,
    ) -> Result<storage::LogPart, ReadError> {
        if let Some(part) = sharing::export(&self.read_state, engine, log, request)? {
            return Ok(part);
        }
        self.read_state.reader(log).query().export(log, request, self.clock_ms())
    }

    /// Like [`Engine::adopt`], but commits through `engine`, as an uploader does.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Engine::adopt`].
    pub fn adopt_through(
        &self,
        engine: &dyn Engine,
        log: LogId,
        part: &mut storage::LogPart,
    ) -> Result<bool, ReadError> {
        Ok(sharing::adopt(&self.read_state, engine, log, part)?)
    }

    /// Returns the object of each extent in the object tier. It reads all their rows, and is meant
    /// for tests.
    ///
    /// # Errors
    ///
    /// Returns [`TierRowError`] if a row cannot be decoded.
    pub fn referenced_objects(&self) -> Result<Vec<ObjectInfo>, TierRowError> {
        let Some(epoch) = TierEpoch::of(self)? else { return Ok(Vec::new()) };
        let rows = self.scan(tier_rows::EXTENTS, &[], usize::MAX);
        rows.into_iter().map(|row| Ok(ObjectExtent::decode(row)?.object(epoch))).collect()
    }

    /// Sets whether the shard is about to be removed, so that its obsolete objects are deleted
    /// without a delay. Returns `true` if it is, and has none left.
    pub fn retire(&self, is_retiring: bool) -> bool {
        crate::uploader::retire(&self.read_state, self, is_retiring)
    }

    /// Quarantines a damaged data file that no read has found yet. Maintenance then rewrites it.
    pub(crate) fn report_damage(&self, file: &str, reason: &str) {
        self.read_state.report_damage(file, reason, None);
    }

    /// Commits several writes as one group and returns their results.
    ///
    /// Requires [`Self::open_inline`]. Otherwise it does nothing and returns an empty list.
    pub fn commit_together(&self, writes: Vec<WriteBatch>) -> Vec<WriteResult> {
        self.commit_overlapped(vec![writes]).into_iter().flatten().collect()
    }

    /// Commits groups in a pipeline, as a busy writer does: each group is planned and written
    /// before the fsync of the previous one returns. Returns the results per group.
    ///
    /// Requires [`Self::open_inline`]. Otherwise it does nothing and returns an empty list.
    pub fn commit_overlapped(&self, groups: Vec<Vec<WriteBatch>>) -> Vec<Vec<WriteResult>> {
        let WriterMode::Inline(writer, _) = &*self.writer else { return Vec::new() };
        let results = Arc::new(Mutex::new(BTreeMap::new()));
        let mut writer = lock_mutex(writer);
        let lengths: Vec<_> = groups.iter().map(Vec::len).collect();

        for (group, writes) in groups.into_iter().enumerate() {
            let mut batch = WriteGroup { more: group + 1 < lengths.len(), ..WriteGroup::default() };
            for (index, write) in writes.into_iter().enumerate() {
                let class = WriteClass::of(&write);
                let results = results.clone();
                let callback: CommitCallback = Box::new(move |result| {
                    lock_mutex(&results).insert((group, index), result);
                });
                batch.push(write, callback, class);
            }
            writer.commit(batch);
        }

        writer.await_sync();
        writer.maintain_pool();
        drop(writer);

        // The map has sorted the results by their group and their position in it.
        let mut results = std::mem::take(&mut *lock_mutex(&results)).into_values();
        lengths.into_iter().map(|length| results.by_ref().take(length).collect()).collect()
    }

    /// Runs one maintenance step and returns `true` if it did any work. Requires
    /// [`Self::open_inline`].
    pub fn maintain(&self) -> bool {
        let WriterMode::Inline(writer, maintenance) = &*self.writer else { return false };
        let sync_barrier = || {
            let mut writer = lock_mutex(writer);
            writer.sync();
            !writer.is_poisoned()
        };
        let worked = lock_mutex(maintenance).step(&sync_barrier);
        let mut writer = lock_mutex(writer);
        writer.release_segments();
        writer.seal_if_requested();
        writer.maintain_pool();
        worked
    }

    /// Verifies the next part of a file, and returns `false` at the end of a pass over all files.
    /// Requires [`Self::open_inline`].
    pub fn scan_next(&self) -> bool {
        let WriterMode::Inline(_, maintenance) = &*self.writer else { return false };
        lock_mutex(maintenance).scan_next(&|| true)
    }

    /// Reads all files and reports their damage, as the maintenance thread does over time. Requires
    /// [`Self::open_inline`].
    pub fn scan_files(&self) {
        if let WriterMode::Inline(_, maintenance) = &*self.writer {
            lock_mutex(maintenance).scan(&|| true);
        }
    }

    /// Runs the work that the threads would do after an idle period. Requires
    /// [`Self::open_inline`].
    pub fn idle(&self) {
        if let WriterMode::Inline(writer, _) = &*self.writer {
            let mut writer = lock_mutex(writer);
            writer.tick_all();
            writer.maintain_pool();
        }
    }

    /// Returns the health and the Unix time in milliseconds of its last change, which is 0 if it
    /// has never changed.
    pub fn health(&self) -> (Health, i64) {
        (self.status.health_state.health(), self.status.health_state.since_ms())
    }

    /// Returns the writer's metrics since startup.
    pub fn metrics(&self) -> MetricsSnapshot {
        let queued = self.queued();
        MetricsSnapshot { pool_segments: self.pool.len(), queued, ..self.status.metrics.read() }
    }
}

pub(crate) fn lock_mutex<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The main loop of the maintenance thread.
fn maintain(maintenance: &mut Maintenance, queue: &WriteQueue, read_state: &ReadState) {
    let sync_barrier = || {
        let (sender, receiver) = mpsc::channel();
        queue.sync_barrier(Box::new(move |result| {
            let sent = sender.send(result.is_ok());
            debug_assert!(sent.is_ok(), "the maintenance thread waits for its barrier");
        }));
        receiver.recv().unwrap_or(false)
    };
    maintenance.record_thread_time();
    while read_state.maintenance_signal.wait(MAINTENANCE_INTERVAL) {
        while maintenance.step(&sync_barrier) && !read_state.maintenance_signal.is_stopped() {
            maintenance.record_thread_time();
        }
        maintenance.record_thread_time();
    }
}

impl Engine for JournalEngine {
    fn submit(&self, write: WriteBatch, done: CommitCallback) {
        match &self.stager {
            Some(stager) => stager.submit(write, done),
            None => self.writer.submit(write, done, Admission::Limited),
        }
    }

    fn sync_queued(&self, done: CommitCallback) {
        let barrier = WriteBatch { ops: Vec::new(), mode: storage::WriteMode::Durable };
        self.writer.submit(barrier, done, Admission::Limited);
    }

    fn load(&self, task: LoadTask) {
        if self.writer.is_inline() {
            storage::allow_blocking(task);
        } else {
            self.readers.submit(task);
        }
    }

    fn routed_bytes(&self, log: LogId) -> storage::RoutedBytes {
        self.stager.as_ref().map(|stager| stager.routed_bytes(log)).unwrap_or_default()
    }

    fn lease_objects(&self) -> Option<storage::ObjectLease> {
        self.stager.as_ref()?.lease()
    }

    fn download_staged(&self, object: u64, length: u32, done: storage::DownloadCallback) {
        match &self.stager {
            Some(stager) => stager.download(object, length, done),
            None => done(Err("this node has no object tier, or is not the leader".to_owned())),
        }
    }

    fn export(
        &self,
        log: LogId,
        request: &storage::PartRequest,
    ) -> Result<storage::LogPart, ReadError> {
        self.export_through(self, log, request)
    }

    fn adopt(&self, log: LogId, part: &mut storage::LogPart) -> Result<bool, ReadError> {
        self.adopt_through(self, log, part)
    }

    fn clock_ms(&self) -> i64 {
        self.leader().map_or_else(|| self.read_state.clocks().engine_ms, Leader::clock_ms)
    }

    fn wall_ms(&self) -> Option<i64> {
        Some(self.read_state.clocks().wall_ms)
    }

    fn clock_fault(&self) -> Option<ClockFault> {
        self.read_state.clock.fault()
    }

    fn accept_clock(&self) {
        self.read_state.clock.accept();
    }

    fn damage(&self) -> Vec<Damage> {
        self.read_state.quarantine.entries()
    }

    fn applied_index(&self) -> Option<u64> {
        self.leader().map(|_| self.read_state.applied_index.load(Ordering::Acquire))
    }

    fn clear_damage(&self) -> Result<(), String> {
        self.read_state.quarantine.clear(self.vfs.as_ref()).map_err(|error| error.to_string())
    }

    fn lost_offsets(&self) -> Vec<(LogId, Range<Offset>)> {
        let mut lost = self.read_state.tier().map(|tier| tier.lost_offsets()).unwrap_or_default();
        lost.extend(self.read_state.lost_records());
        lost.sort_unstable_by_key(|(log, offsets)| (*log, offsets.start));
        lost
    }

    fn purge_lost(&self, log: LogId, below: Offset) -> Result<u64, SubmitError> {
        crate::uploader::purge_lost(&self.read_state, self, log, below)
    }

    fn power_loss_ops(&self, boot_id: Option<Bytes>) -> (Vec<storage::Op>, usize) {
        self.read_state.state().power_loss_ops(boot_id)
    }

    fn pending_bytes(&self) -> u64 {
        let waiting = self.stager.as_ref().map_or(0, |stager| stager.excess_bytes());
        self.read_state.counters.pending_bytes.load(Ordering::Relaxed) + waiting
    }

    fn index_memory(&self, tenant: u32) -> IndexMemory {
        self.read_state.state().index_memory(tenant)
    }

    fn tier_bounds(&self, log: LogId) -> Option<storage::TierBounds> {
        self.read_state.tier()?;
        Some(crate::read_state::tier_bounds(&self.read_state.state(), log))
    }

    fn stored_bytes(&self) -> BTreeMap<u32, storage::StoredBytes> {
        crate::read_state::stored_bytes(&self.read_state)
    }

    fn stats(&self) -> EngineStats {
        let queued = self.queued();
        let writer_metrics = &self.status.metrics;
        let mut metrics = self.read_state.metrics();
        metrics.extend(self.read_state.fault_metrics());
        metrics.extend(self.read_state.rewrite_metrics());
        metrics.extend(self.readers.metrics());
        if let Some(tier) = self.read_state.tier() {
            metrics.extend(tier.metrics());
        }
        metrics.extend(stats::writer_metrics(writer_metrics, &queued, self.pool.len()));

        EngineStats {
            pending_bytes: (queued.data_bytes + queued.control_bytes) as u64,
            health: self.leader().map_or_else(|| self.status.health_state.health(), Leader::health),
            metrics,
            histograms: stats::histograms(writer_metrics),
            thread_times: self.status.thread_times.read(),
            ..self.read_state.counters.stats()
        }
    }

    fn close(&self) {
        if let Some(stager) = &self.stager {
            stager.close();
        }

        match &*self.writer {
            WriterMode::Thread { queue, threads } => {
                // Maintenance ends first, because its sync barriers need the writer.
                self.read_state.maintenance_signal.stop();
                if let Some(mut threads) = lock_mutex(threads).take() {
                    if threads.maintenance.join().is_err() {
                        tracing::error!("storage maintenance thread panicked");
                    }
                    queue.close();
                    if threads.writer.join().is_err() {
                        tracing::error!("WAL writer thread panicked");
                    }
                    threads.preallocator.stop();
                }
            }
            WriterMode::Inline(writer, _) => lock_mutex(writer).close(),
            WriterMode::Replicated { leader, .. } => {
                if let Some(leader) = leader {
                    leader.close();
                }
                // The replica owns the directory, so this engine saves nothing in it.
                return;
            }
        }

        if let Err(error) = self.read_state.quarantine.save(self.vfs.as_ref()) {
            tracing::error!(%error, "failed to save the list of damage; the log has its entries");
        }
    }

    storage::delegate::state_queries! {
        |self, log|
        state: self.read_state.state(),
        query: self.read_state.reader(log).query(),
    }
}

impl Drop for JournalEngine {
    fn drop(&mut self) {
        if let WriterMode::Thread { .. } = &*self.writer {
            self.close();
        } else if let Some(stager) = &self.stager {
            stager.abandon();
        }
    }
}
