//! The object tier of a data directory: its settings, its cache and its status (ADR 69).
//!
//! ```text
//!  leader        data files --upload--> objects --commit--> rows (format::tier_rows)
//!  each replica  rows + local retention --evict--> extents without a file
//!  reader        extent without a file --rows--> object --cache--> batches
//! ```

mod cache;
mod download;
mod lost;
mod origins;
mod read_ahead;
mod staged;

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use storage::{LogId, Metric, Offset, StoredBatch};

use self::cache::ChunkCache;
pub(crate) use self::cache::Prefetch;
pub(crate) use self::download::{ObjectRead, Requester};
use self::lost::LostObjects;
pub(crate) use self::lost::ObjectTest;
use self::origins::FallbackStore;
pub(crate) use self::origins::Origin;
use self::read_ahead::ReadAhead;
pub use self::staged::StagingOptions;
pub(crate) use self::staged::{ClosedObject, OpenObject, PlannedObject, StagedObjects};
use crate::objects::{ObjectError, ObjectStore};

/// The time for which a failed read counts as a fault, unless a later read succeeds.
const READ_FAULT_DURATION: Duration = Duration::from_secs(300);
/// The time in which a replica that has returned gets the current rows, in retry intervals.
const CATCH_UP_RETRY_INTERVALS: u32 = 10;
/// The percentage of the disk that a refill leaves free below [`TierOptions::max_disk_percent`].
const REFILL_MARGIN_PERCENT: u64 = 10;

/// The settings of the object tier. The server derives them from its `[tier]` section.
#[derive(Clone, Copy, Debug, smart_default::SmartDefault)]
pub struct TierOptions {
    /// The age from which uploaded records leave the disk, unless their log has its own limit.
    #[default(Some(86_400_000))]
    pub local_max_age_ms: Option<u64>,
    /// The usage of the disk above which the oldest uploaded records leave it in any case.
    #[default(70)]
    pub max_disk_percent: u64,
    /// The size at which an object is complete.
    #[default(16 << 20)]
    pub object_bytes: u64,
    /// The number of objects that are uploaded at the same time.
    #[default(4)]
    pub upload_concurrency: usize,
    /// The size of the cache for objects.
    #[default(64 << 20)]
    pub cache_bytes: u64,
    /// The time between the removal of an object's last reference and its deletion.
    #[default(Duration::from_secs(3_600))]
    pub delete_delay: Duration,
    /// The time within which a record is uploaded, unless its local retention is shorter.
    #[default(300_000)]
    pub upload_within_ms: u64,
    /// The time within which a deleted record leaves the store. `None` selects 25 deletion delays.
    pub erase_within_ms: Option<u64>,
    /// The time after a failed request before it is repeated.
    #[default(Duration::from_secs(1))]
    pub retry_interval: Duration,
    /// The name of the directory in the store, if the data has none yet. It must be random.
    pub new_namespace: u128,
    /// The settings of bucket streams.
    pub staging: StagingOptions,
}

/// Offsets of a log that are in data files and not yet in the object tier.
#[derive(Clone, Debug)]
pub(crate) struct PendingRange {
    pub(crate) log: LogId,
    pub(crate) offsets: Range<Offset>,
}

/// An object store with the cache and the status of one node.
#[derive(Debug)]
pub struct ObjectTier {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) options: TierOptions,
    cache: ChunkCache,
    pub(crate) staged: StagedObjects,
    read_ahead: Mutex<ReadAhead>,
    /// The work for the uploader, in the order of the logs.
    backlog: Mutex<Vec<PendingRange>>,
    has_backlog: Condvar,
    /// `true` if the uploader has work other than its backlog. It changes under the backlog's lock.
    is_uploader_due: AtomicBool,
    backlog_bytes: AtomicU64,
    pub(crate) evicted_bytes: AtomicU64,
    deletion_holds: AtomicUsize,
    upload_fault: Mutex<Option<String>>,
    /// A problem that does not make the steps of the uploader fail.
    warning: Mutex<Option<String>>,
    pub(crate) purged_records: AtomicU64,
    /// An adoption needs an epoch, or has changed the objects.
    pub(crate) is_adopting: AtomicBool,
    /// It is locked while the ids of links are assigned.
    pub(crate) link_ids: Mutex<()>,
    /// See [`crate::JournalEngine::retire`].
    pub(crate) is_retiring: AtomicBool,
}

/// Prevents the deletion of objects until it is dropped.
#[derive(Debug)]
pub struct DeletionHold<'a>(&'a ObjectTier);

impl Drop for DeletionHold<'_> {
    fn drop(&mut self) {
        self.0.deletion_holds.fetch_sub(1, Ordering::AcqRel);
    }
}

impl ObjectTier {
    /// Creates a tier. It starts no thread and sends no request.
    pub fn new(store: Arc<dyn ObjectStore>, options: TierOptions) -> Self {
        let store: Arc<dyn ObjectStore> = Arc::new(FallbackStore::new(store));
        Self {
            cache: ChunkCache::new(store.clone(), options.cache_bytes, options.retry_interval),
            staged: StagedObjects::default(),
            read_ahead: Mutex::default(),
            store,
            options,
            backlog: Mutex::default(),
            has_backlog: Condvar::new(),
            is_uploader_due: AtomicBool::new(false),
            backlog_bytes: AtomicU64::new(0),
            evicted_bytes: AtomicU64::new(0),
            deletion_holds: AtomicUsize::new(0),
            upload_fault: Mutex::default(),
            warning: Mutex::default(),
            purged_records: AtomicU64::new(0),
            is_adopting: AtomicBool::new(false),
            link_ids: Mutex::default(),
            is_retiring: AtomicBool::new(false),
        }
    }

    /// Returns the object store.
    pub fn store(&self) -> &Arc<dyn ObjectStore> {
        &self.store
    }

    /// Returns the settings of bucket streams.
    pub fn staging_options(&self) -> StagingOptions {
        self.options.staging
    }

    /// Suspends the deletion of objects, so that a backup can copy them.
    pub fn hold_deletions(&self) -> DeletionHold<'_> {
        self.deletion_holds.fetch_add(1, Ordering::AcqRel);
        DeletionHold(self)
    }

    /// Returns the failure that an operator must know about, if there is one.
    pub fn fault(&self) -> Option<String> {
        let delay = self.options.retry_interval * CATCH_UP_RETRY_INTERVALS;
        let certain = self.lost().first().filter(|(_, lost)| lost.is_certain(delay));
        let loss = certain.map(|(count, lost)| match count {
            1 => lost.error.to_string(),
            _ => format!("{count} objects are missing or unreadable; {}", lost.error),
        });
        // A permanent error is reported as a lost object instead.
        let read_fault = if let Some((error, failed_at)) = self.cache.last_failure()
            && !error.is_permanent()
            && failed_at.elapsed() < READ_FAULT_DURATION
        {
            Some(format!("failed to read records: {error}"))
        } else {
            None
        };

        // Only the first of these that exists is reported.
        lock(&self.upload_fault)
            .clone()
            .or(read_fault)
            .or(loss)
            .or_else(|| self.staged.fault())
            .or_else(|| lock(&self.warning).clone())
    }

    /// See [`storage::Engine::lost_offsets`].
    pub fn lost_offsets(&self) -> Vec<(LogId, Range<Offset>)> {
        self.lost().offsets()
    }

    /// Records a failed request for the object with an id. A lost object raises the fault, keeps
    /// its records on the disk, and its readable records are uploaded again.
    pub fn report_failure(&self, id: u64, error: &ObjectError) {
        self.lost().note(id, Some(error));
    }

    /// Returns the percentage of the disk up to which a new replica downloads its local retention.
    /// It is well below the usage at which the records would be evicted again.
    pub(crate) fn max_refill_percent(&self) -> u64 {
        self.options.max_disk_percent.saturating_sub(REFILL_MARGIN_PERCENT)
    }

    pub(crate) fn lost(&self) -> &LostObjects {
        &self.cache.lost
    }

    /// Returns the size of the batches that are not uploaded yet.
    pub fn backlog_bytes(&self) -> u64 {
        self.backlog_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the cache.
    pub fn cached_bytes(&self) -> u64 {
        self.cache.bytes()
    }

    /// Reads a range of an object through the cache. Returns `None` if the range is not cached and
    /// the thread must not block, or collects [`storage::Downloads`].
    pub(crate) fn read(
        &self,
        object: &ObjectRead,
        range: Range<u64>,
    ) -> Option<Result<Vec<u8>, ObjectError>> {
        self.cache.read(object, range)
    }

    /// Starts to download a range of an object into the cache. Returns `false` if the cache has no
    /// room for this purpose. It does not block.
    pub(crate) fn prefetch(
        &self,
        object: &ObjectRead,
        range: &Range<u64>,
        purpose: Prefetch,
    ) -> bool {
        self.cache.prefetch(object, range, purpose)
    }

    /// Starts to download all of a staged object, unless that has happened before. The readers of
    /// its other logs then find their batches in a cache. It does not block.
    pub(crate) fn prefetch_staged(&self, object: &ObjectRead) {
        self.cache.prefetch_whole(object);
    }

    /// Keeps the content of a staged object in memory, for the readers at the end of its logs.
    pub(crate) fn cache_staged(&self, id: u64, content: &[u8]) {
        self.cache.add_whole(id, content);
    }

    /// Records a read of a log, and returns the number of bytes after it that are read ahead now.
    pub(crate) fn read_ahead(&self, log: LogId, from: Offset, batches: &[StoredBatch]) -> usize {
        let window = lock(&self.read_ahead).advance(log, from, batches);
        window.min((self.options.cache_bytes / 8) as usize)
    }

    pub(crate) fn is_deletion_held(&self) -> bool {
        self.deletion_holds.load(Ordering::Acquire) > 0
    }

    /// Replaces the failure of the uploader. Returns `true` if there was one.
    pub(crate) fn set_upload_fault(&self, fault: Option<String>) -> bool {
        std::mem::replace(&mut *lock(&self.upload_fault), fault).is_some()
    }

    pub(crate) fn set_warning(&self, warning: Option<String>) {
        *lock(&self.warning) = warning;
    }

    /// Replaces the work for the uploader.
    pub(crate) fn set_backlog(&self, ranges: Vec<PendingRange>, bytes: u64) {
        self.backlog_bytes.store(bytes, Ordering::Relaxed);
        let has_work = !ranges.is_empty();
        *lock(&self.backlog) = ranges;
        if has_work {
            self.has_backlog.notify_all();
        }
    }

    pub(crate) fn take_backlog(&self) -> Vec<PendingRange> {
        std::mem::take(&mut *lock(&self.backlog))
    }

    /// Waits until there is work for the uploader, for at most `timeout`.
    pub(crate) fn wait_for_backlog(&self, timeout: Duration) {
        let backlog = lock(&self.backlog);
        let is_idle = |ranges: &mut Vec<PendingRange>| {
            ranges.is_empty() && !self.is_uploader_due.swap(false, Ordering::Relaxed)
        };
        drop(self.has_backlog.wait_timeout_while(backlog, timeout, is_idle));
    }

    /// Ends the current or the next [`Self::wait_for_backlog`].
    pub(crate) fn wake_uploader(&self) {
        let _backlog = lock(&self.backlog);
        self.is_uploader_due.store(true, Ordering::Relaxed);
        self.has_backlog.notify_all();
    }

    pub(crate) fn metrics(&self) -> [Metric; 6] {
        let metric = |name, help, value: u64| Metric { name, help, value: value as f64 };
        [
            metric(
                "tier_backlog_bytes",
                "Size of the batches that are not in the object tier yet.",
                self.backlog_bytes(),
            ),
            metric(
                "tier_evicted_bytes_total",
                "Bytes that were removed from the disk because they are in the object tier.",
                self.evicted_bytes.load(Ordering::Relaxed),
            ),
            metric(
                "tier_lost_records_total",
                "Records in lost objects that a purge has given up.",
                self.purged_records.load(Ordering::Relaxed),
            ),
            metric(
                "tier_staged_bytes",
                "Size of the staged objects of bucket streams that packs have yet to replace.",
                self.staged.led_bytes(),
            ),
            metric("tier_cache_bytes", "Size of the cache for objects.", self.cached_bytes()),
            metric(
                "tier_waiting_reads",
                "Number of threads that wait for the object store.",
                self.cache.waiting() as u64,
            ),
        ]
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
