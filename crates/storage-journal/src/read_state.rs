//! The state that readers share with the WAL writer: the index, the segments and the tail cache.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{
    Condvar, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hashbrown::HashMap;
use model::filter::Filter;
use storage::state::memory_metric;
use storage::state::query::{BatchSource, FetchError, Query, Search};
use storage::state::{DeletedOffsets, Extent, LocatedBatch, State};
use storage::{EngineStats, Health, LogId, Metric, Offset, ReadError, StoredBatch};

use crate::files::cache::{CacheStats, DataFileCache};
use crate::format::entry;
use crate::wal::{BatchLocation, Clocks, Segments};
use crate::write_throttle::WriteThrottle;

/// The index and the stores that queries read from.
#[derive(Debug)]
pub(crate) struct ReadState {
    state: RwLock<State<BatchLocation>>,
    segments: Segments,
    cache: Mutex<TailCache>,
    pub(crate) data_files: DataFileCache,
    pub(crate) counters: Counters,
    /// Segments below this sequence are not needed.
    pub(crate) needed_from: AtomicU64,
    /// The limit on unflushed segments.
    throttle: WriteThrottle,
    /// Wakes the maintenance thread.
    pub(crate) maintenance_signal: Signal,
    /// The time and the engine clock at startup.
    started: (Instant, i64),
    wall_clock: fn() -> i64,
}

/// Wakes or stops a background thread.
#[derive(Debug, Default)]
pub(crate) struct Signal {
    flags: Mutex<(bool, bool)>,
    condvar: Condvar,
}

impl Signal {
    fn flags(&self) -> MutexGuard<'_, (bool, bool)> {
        self.flags.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the thread.
    pub(crate) fn notify(&self) {
        self.flags().0 = true;
        self.condvar.notify_one();
    }

    /// Tells the thread to stop.
    pub(crate) fn stop(&self) {
        self.flags().1 = true;
        self.condvar.notify_one();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.flags().1
    }

    /// Waits for a notification or the timeout. Returns `false` if the thread must stop.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let flags = self.flags();
        let idle = |flags: &mut (bool, bool)| !flags.0 && !flags.1;
        let waited = self.condvar.wait_timeout_while(flags, timeout, idle);
        let (mut flags, _) = waited.unwrap_or_else(PoisonError::into_inner);
        flags.0 = false;
        !flags.1
    }
}

/// Engine counters, which the writer and maintenance update and any thread can read.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) commits: AtomicU64,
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
    /// The size of the state tables.
    pub(crate) state_bytes: AtomicU64,
    /// The total bytes written to data files and state tables.
    pub(crate) flushed_bytes: AtomicU64,
    /// The size of the reserve file.
    pub(crate) reserve_bytes: AtomicU64,
    pub(crate) flushes: AtomicU64,
    pub(crate) merges: AtomicU64,
    pub(crate) checkpoints: AtomicU64,
    pub(crate) pending_bytes: AtomicU64,
    pub(crate) poisoned: AtomicBool,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn stats(&self) -> EngineStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        EngineStats {
            commits: read(&self.commits),
            syncs: read(&self.syncs),
            written_bytes: read(&self.written_bytes),
            padding_bytes: read(&self.padding_bytes),
            flushed_bytes: read(&self.flushed_bytes),
            disk_bytes: [
                &self.disk_bytes,
                &self.pool_bytes,
                &self.data_file_bytes,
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
        (segments, data_files): (Segments, DataFileCache),
        (cache_bytes, throttle): (usize, WriteThrottle),
        (engine_ms, wall_clock): (i64, fn() -> i64),
    ) -> Self {
        Self {
            state: RwLock::new(state),
            segments,
            data_files,
            cache: Mutex::new(TailCache::new(cache_bytes)),
            counters: Counters::default(),
            needed_from: AtomicU64::new(0),
            throttle,
            maintenance_signal: Signal::default(),
            started: (Instant::now(), engine_ms),
            wall_clock,
        }
    }

    pub(crate) fn state(&self) -> RwLockReadGuard<'_, State<BatchLocation>> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn state_mut(&self) -> RwLockWriteGuard<'_, State<BatchLocation>> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of full segments that have not been flushed.
    pub(crate) fn waiting_segments(&self) -> u64 {
        let Some((oldest, current)) = self.segments.range() else { return 0 };
        current.saturating_sub(oldest.max(self.needed_from.load(Ordering::Relaxed)))
    }

    /// Returns the segment size.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.throttle.segment_bytes
    }

    /// Returns the number of unflushed segments beyond the throttling limit.
    pub(crate) fn flush_backlog(&self) -> u64 {
        self.throttle.backlog(self.waiting_segments())
    }

    /// Returns how long data writes pause after a group with `bytes` of data.
    pub(crate) fn pause(&self, bytes: usize) -> Duration {
        self.throttle.pause(self.waiting_segments(), bytes)
    }

    /// Adds newly committed batches to the tail cache.
    pub(crate) fn cache_batches(&self, batches: impl IntoIterator<Item = (LogId, Offset, Bytes)>) {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        for (log, base, bytes) in batches {
            cache.insert((log, base), bytes);
        }
    }

    pub(crate) fn query(&self) -> Query<'_, BatchLocation, Self> {
        Query { state: &self.state, source: self }
    }

    /// Returns the metrics for disk usage, maintenance and caches.
    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let hits = self.data_files.stats();
        let tail = self.cache.lock().unwrap_or_else(PoisonError::into_inner).stats;
        let counter = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64;
        let (rows, files, memory) = {
            let state = self.state();
            (state.changed_rows(), state.file_count(), state.memory_bytes())
        };
        let cached = self.cache.lock().unwrap_or_else(PoisonError::into_inner).bytes;
        let backlog = self.flush_backlog();
        let backlog_bytes = backlog * self.throttle.segment_bytes;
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
                hits.bytes as f64,
            ),
            metric(
                "index_cache_hits_total",
                "Index lookups served from the index cache.",
                hits.hits as f64,
            ),
            metric(
                "index_cache_misses_total",
                "Index lookups that read from disk.",
                hits.misses as f64,
            ),
        ]
    }

    /// Returns the current engine clock and wall clock.
    pub(crate) fn clocks(&self) -> Clocks {
        let (instant, engine_ms) = self.started;
        let passed = i64::try_from(instant.elapsed().as_millis()).unwrap_or(i64::MAX);
        Clocks { engine_ms: engine_ms.saturating_add(passed), wall_ms: (self.wall_clock)() }
    }
}

impl ReadState {
    /// Reads a batch from the WAL or from memory.
    pub(crate) fn fetch_at(&self, location: &BatchLocation) -> Result<Bytes, FetchError> {
        let (segment, position, length) = match location {
            BatchLocation::Memory(bytes) => return Ok(Bytes::clone(bytes)),
            BatchLocation::Disk { segment, position, length } => (*segment, *position, *length),
        };
        let segment = self.segments.get(segment.into()).ok_or(FetchError::Moved)?;
        let unreadable = |error: String| FetchError::Failed(ReadError::Unreadable(error));
        let frame = segment.read_frame(position.into(), length as usize);
        let frame = frame.map_err(|error| unreadable(error.to_string()))?;
        entry::payload(&frame).map_err(|error| unreadable(error.to_string()))
    }
}

impl BatchSource<BatchLocation> for ReadState {
    fn fetch(&self, log: LogId, found: &LocatedBatch<BatchLocation>) -> Result<Bytes, FetchError> {
        let mut cached = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(bytes) = cached.get((log, found.base)) {
            return Ok(bytes);
        }
        drop(cached);
        self.fetch_at(&found.location)
    }

    fn read(
        &self,
        extent: &Extent,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, FetchError> {
        self.data_files.read(extent, from, max_bytes)
    }

    fn next(
        &self,
        extent: &Extent,
        filter: &Filter,
        from: Offset,
        hidden: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError> {
        self.data_files.next(extent, filter, from, hidden)
    }

    fn last(
        &self,
        extent: &Extent,
        filter: &Filter,
        before: Offset,
        hidden: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError> {
        self.data_files.last(extent, filter, before, hidden)
    }

    fn offsets(
        &self,
        extent: &Extent,
        search: &Search<'_>,
        hidden: &DeletedOffsets,
    ) -> Result<Vec<Offset>, FetchError> {
        self.data_files.offsets(extent, search, hidden)
    }

    fn count(
        &self,
        extent: &Extent,
        search: &Search<'_>,
        hidden: &DeletedOffsets,
    ) -> Result<u64, FetchError> {
        self.data_files.count(extent, search, hidden)
    }

    fn at_or_after(
        &self,
        extent: &Extent,
        from: Offset,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, FetchError> {
        self.data_files.at_or_after(extent, from, timestamp_ms)
    }

    fn appended_since(&self, extent: &Extent, clock_ms: i64) -> Result<Offset, FetchError> {
        self.data_files.appended_since(extent, clock_ms)
    }
}

/// A FIFO cache of the newest batches.
#[derive(Debug)]
struct TailCache {
    limit: usize,
    bytes: usize,
    batches: HashMap<(LogId, Offset), Bytes>,
    order: VecDeque<(LogId, Offset)>,
    stats: CacheStats,
}

/// The memory overhead per cache entry.
const ENTRY_BYTES: usize = 128;

impl TailCache {
    fn new(limit: usize) -> Self {
        let (batches, order, stats) = (HashMap::new(), VecDeque::new(), CacheStats::default());
        Self { limit, bytes: 0, batches, order, stats }
    }

    fn get(&mut self, key: (LogId, Offset)) -> Option<Bytes> {
        let found = self.batches.get(&key).cloned();
        match found {
            Some(_) => self.stats.hits += 1,
            None => self.stats.misses += 1,
        }
        found
    }

    fn insert(&mut self, key: (LogId, Offset), bytes: Bytes) {
        let cost = bytes.len() + ENTRY_BYTES;
        if cost > self.limit / 4 {
            return;
        }
        while self.bytes + cost > self.limit {
            let Some(oldest) = self.order.pop_front() else { break };
            if let Some(gone) = self.batches.remove(&oldest) {
                self.bytes -= gone.len() + ENTRY_BYTES;
            }
        }
        if self.batches.insert(key, bytes).is_none() {
            self.bytes += cost;
            self.order.push_back(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_cache_stays_within_limit_and_evicts_oldest() {
        let mut cache = TailCache::new(10 * (100 + ENTRY_BYTES));
        for base in 0..50 {
            cache.insert((LogId(1), base), Bytes::from(vec![0; 100]));
            assert!(cache.bytes <= cache.limit);
        }
        assert_eq!(cache.batches.len(), 10);
        assert!(cache.get((LogId(1), 40)).is_some() && cache.get((LogId(1), 39)).is_none());
        cache.insert((LogId(2), 0), Bytes::from(vec![0; 10_000]));
        assert!(cache.get((LogId(2), 0)).is_none(), "an oversized batch is not cached");
    }
}
