//! The [`Engine`] implementation.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::thread;

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use storage::memory::WithoutExtents;
use storage::state::memory_metric;
use storage::state::query::Search;
use storage::{
    Bounds, ClockFault, CommitCallback, CursorState, Engine, EngineStats, Health, IndexMemory,
    LoadTask, LogId, Offset, ReadError, ReadLimits, Reference, RetentionPolicy, StoredBatch,
    StoredBytes, SubjectSpan, Table, WriteBatch,
};
use storage_journal::Options;
use storage_journal::parts::{EngineClock, ReaderThreads};

use crate::database::{Database, Garbage, OpenError};
use crate::recovery::{Recovered, recover};
use crate::writer::{Counters, Shared, WriteQueue, Writer};

/// A storage engine on RocksDB.
#[derive(Debug)]
pub struct RocksDbEngine {
    shared: Arc<Shared>,
    max_pending_bytes: usize,
    writer: Mutex<Option<thread::JoinHandle<()>>>,
    readers: ReaderThreads,
}

impl RocksDbEngine {
    /// Opens or creates a database in a directory, and starts the writer thread.
    ///
    /// The engine uses these options: `max_pending_bytes`, `tail_cache_bytes` for the block cache,
    /// `checkpoint_rows`, `sync_interval`, and those of the clock.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`], whose message is one line for the operator.
    pub fn open(path: &Path, options: Options) -> Result<Self, OpenError> {
        let (database, garbage) = (Database::open(path, &options)?, Garbage::default());
        let Recovered { state, checkpoint_lsn, clocks } = recover(&database, &garbage)?;
        let shared = Arc::new(Shared {
            database: WithoutExtents(database),
            state: RwLock::new(state),
            clock: EngineClock::resume(clocks, &options),
            queue: WriteQueue::default(),
            counters: Counters::default(),
        });
        let max_pending_bytes = options.max_pending_bytes;
        let mut writer = Writer::new(shared.clone(), garbage, options, checkpoint_lsn);
        // After a process crash, recovered groups may exist only in the page cache.
        writer.checkpoint(true)?;
        let thread = thread::Builder::new().name("rocksdb-writer".into());
        let writer = thread.spawn(move || writer.run()).map_err(OpenError::Thread)?;
        let (writer, readers) = (Mutex::new(Some(writer)), ReaderThreads::default());
        Ok(Self { shared, max_pending_bytes, writer, readers })
    }
}

impl Engine for RocksDbEngine {
    fn submit(&self, write: WriteBatch, done: CommitCallback) {
        self.shared.queue.submit(write, done, self.max_pending_bytes);
    }

    fn load(&self, task: LoadTask) {
        self.readers.submit(task);
    }

    fn read(
        &self,
        log: LogId,
        from: Offset,
        limits: ReadLimits,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        self.shared.query().read(log, from, limits)
    }

    fn read_part(
        &self,
        log: LogId,
        offsets: Range<Offset>,
        limits: ReadLimits,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        self.shared.query().read_part(log, offsets, limits)
    }

    fn read_isolated(
        &self,
        log: LogId,
        from: Offset,
        max_bytes: usize,
        isolation: storage::Isolation,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        self.shared.query().read_isolated(log, from, max_bytes, isolation)
    }

    fn producers(&self, log: LogId) -> Vec<storage::ProducerStatus> {
        self.shared.state().producers(log)
    }

    fn bounds(&self, log: LogId) -> Option<Bounds> {
        self.shared.state().bounds(log)
    }

    fn seek_isolated(
        &self,
        log: LogId,
        timestamp_ms: i64,
        isolation: storage::Isolation,
    ) -> Result<Option<(Offset, i64)>, ReadError> {
        self.shared.query().seek(log, timestamp_ms, isolation)
    }

    fn last(&self, log: LogId, filter: &Filter) -> Result<Option<Offset>, ReadError> {
        self.shared.query().last(log, filter)
    }

    fn next(&self, log: LogId, filter: &Filter, from: Offset) -> Result<Option<Offset>, ReadError> {
        self.shared.query().next(log, filter, from)
    }

    fn count(&self, log: LogId, filter: &Filter, range: Range<Offset>) -> Result<u64, ReadError> {
        self.shared.query().count(log, &Search { filter, range, limit: usize::MAX })
    }

    fn offsets(
        &self,
        log: LogId,
        filter: &Filter,
        range: Range<Offset>,
        limit: usize,
    ) -> Result<Vec<Offset>, ReadError> {
        self.shared.query().offsets(log, &Search { filter, range, limit })
    }

    fn subject(&self, log: LogId, subject: &Subject) -> Result<Option<SubjectSpan>, ReadError> {
        self.shared.query().subject(log, subject)
    }

    fn subject_count(&self, log: LogId) -> Result<u64, ReadError> {
        self.shared.query().subject_count(log)
    }

    fn note_purged(&self, log: LogId, subject: &Subject, range: Range<Offset>) {
        self.shared.query().note_purged(log, subject, range);
    }

    fn subjects(
        &self,
        log: LogId,
        filter: &Filter,
        after: Option<&Subject>,
        limit: usize,
    ) -> Result<Vec<(Subject, SubjectSpan)>, ReadError> {
        self.shared.query().subjects(log, filter, after, limit)
    }

    fn appended_since(&self, log: LogId, clock_ms: i64) -> Result<Offset, ReadError> {
        self.shared.query().appended_since(log, clock_ms)
    }

    fn clock_ms(&self) -> i64 {
        self.shared.clock.now().engine_ms
    }

    fn wall_ms(&self) -> Option<i64> {
        Some(self.shared.clock.now().wall_ms)
    }

    fn clock_fault(&self) -> Option<ClockFault> {
        self.shared.clock.fault()
    }

    fn accept_clock(&self) {
        self.shared.clock.accept();
    }

    fn deleted(&self, log: LogId, range: Range<Offset>, limit: usize) -> Vec<Range<Offset>> {
        self.shared.state().deleted(log, range, limit)
    }

    fn excluded(&self, log: LogId, range: Range<Offset>, limit: usize) -> Vec<Range<Offset>> {
        self.shared.state().excluded(log, range, limit)
    }

    fn power_loss_ops(&self, boot_id: Option<Bytes>) -> (Vec<storage::Op>, usize) {
        self.shared.state().power_loss_ops(boot_id)
    }

    fn retention(&self, log: LogId) -> Option<RetentionPolicy> {
        self.shared.state().retention(log)
    }

    fn get(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        self.shared.state().get(table, key)
    }

    fn scan(&self, table: Table, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        self.shared.state().scan(table, from, limit)
    }

    fn cursors(&self, from: &[u8], limit: usize) -> Vec<(Bytes, LogId, CursorState)> {
        self.shared.state().cursors(from, limit)
    }

    fn refs(&self, queue: LogId, from: u64, limit: usize) -> Vec<Reference> {
        self.shared.state().refs(queue, from, limit)
    }

    fn pending_bytes(&self) -> u64 {
        self.shared.queue.bytes.load(Ordering::Relaxed)
    }

    fn stats(&self) -> EngineStats {
        let (counters, load) =
            (&self.shared.counters, |counter: &AtomicU64| counter.load(Ordering::Relaxed));
        let is_poisoned = counters.is_poisoned.load(Ordering::Relaxed);
        let memory = memory_metric(self.shared.state().memory_bytes());
        EngineStats {
            commits: load(&counters.commits),
            removals: counters.removals.read(),
            syncs: load(&counters.syncs),
            written_bytes: load(&counters.written_bytes),
            disk_bytes: load(&counters.disk_bytes),
            pending_bytes: self.pending_bytes(),
            health: if is_poisoned { Health::Poisoned } else { Health::Good },
            metrics: self.readers.metrics().chain([memory]).collect(),
            ..EngineStats::default()
        }
    }

    fn stored_bytes(&self) -> BTreeMap<u32, StoredBytes> {
        self.shared.state().stored_bytes()
    }

    fn index_memory(&self, tenant: u32) -> IndexMemory {
        self.shared.state().index_memory(tenant)
    }

    fn close(&self) {
        self.shared.queue.close();
        let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        if writer.take().is_some_and(|writer| writer.join().is_err()) {
            tracing::error!("RocksDB writer thread panicked");
        }
    }
}

impl Drop for RocksDbEngine {
    fn drop(&mut self) {
        self.close();
    }
}
