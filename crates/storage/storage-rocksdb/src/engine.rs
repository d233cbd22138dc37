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
    Bounds, ClockFault, CommitCallback, Engine, EngineStats, Health, IndexMemory, Isolation,
    LoadTask, LogId, Offset, ProducerStatus, ReadError, ReadLimits, Reference, RetentionPolicy,
    StoredBatch, StoredBytes, StoredCursor, SubjectSpan, Table, WriteBatch,
};
use storage_journal::Options;
use storage_journal::parts::{EngineClock, ReaderThreads};

use crate::database::{Database, Garbage, OpenError};
use crate::recovery::{Recovered, recover};
use crate::writer::{Counters, Fsync, Shared, WriteQueue, Writer};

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
        let database = Database::open(path, &options)?;
        let garbage = Garbage::default();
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
        // Sync now, because after a process crash the recovered groups may be only in the page
        // cache.
        writer.checkpoint(Fsync::Now)?;

        let thread = thread::Builder::new().name("rocksdb-writer".into());
        let writer = thread.spawn(move || writer.run()).map_err(OpenError::Thread)?;
        let writer = Mutex::new(Some(writer));
        let readers = ReaderThreads::default();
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

    fn power_loss_ops(&self, boot_id: Option<Bytes>) -> (Vec<storage::Op>, usize) {
        self.shared.state().power_loss_ops(boot_id)
    }

    fn pending_bytes(&self) -> u64 {
        self.shared.queue.bytes.load(Ordering::Relaxed)
    }

    fn stats(&self) -> EngineStats {
        let counters = &self.shared.counters;
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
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

    storage::delegate::state_queries! {
        |self, log|
        state: self.shared.state(),
        query: self.shared.query(),
    }
}

impl Drop for RocksDbEngine {
    fn drop(&mut self) {
        self.close();
    }
}
