//! Decides which batches for one leader a node uploads, and puts them into objects.
//!
//! After a failure there is an *outage*, in which all batches are sent directly. A test upload ends it.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use storage::{OutageBackoff, QuietStreams, StreamKey};

use super::object::{Progress, StagedObject};
use super::store::{UploadOptions, UploadRoute, UploadStore, WakeWorker};

/// The number of unused names below which another lease is requested.
const NAMES_MIN: usize = 16;
/// Maximum number of names that are taken from one lease.
const LEASE_NAMES_MAX: usize = 256;
/// The longest duration of a lease that is relied on.
const LEASE_MAX: Duration = Duration::from_secs(600);
/// The pause after a request for a lease that was not granted, and before the first test upload.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct LeasedName {
    id: u64,
    name: String,
    usable_until: Instant,
}

#[derive(Debug)]
struct Outage {
    /// The time of the next test upload.
    test_at: Instant,
    last_test: Option<Arc<StagedObject>>,
}

/// The batches that the workers of a node collect for one leader.
#[derive(Debug)]
pub(crate) struct Collector {
    store: Arc<dyn UploadStore>,
    options: UploadOptions,
    quiet: QuietStreams,
    /// The unused names, oldest first.
    names: VecDeque<LeasedName>,
    /// The time from which another lease is needed, even if names are left.
    renew_at: Option<Instant>,
    /// The time before which no further lease is requested.
    request_at: Option<Instant>,
    /// The newest object. It ends with the last request that waits for it.
    current: Weak<StagedObject>,
    outage: Option<Outage>,
    /// Each test counts as a failure, because nobody waits for its result.
    backoff: OutageBackoff,
    has_reported_key: bool,
}

impl Collector {
    pub(super) fn new(store: Arc<dyn UploadStore>, options: UploadOptions) -> Self {
        Self {
            store,
            options,
            quiet: QuietStreams::new(options.quiet_bytes_per_second),
            names: VecDeque::new(),
            renew_at: None,
            request_at: None,
            current: Weak::new(),
            outage: None,
            backoff: OutageBackoff::new(RETRY_INTERVAL),
            has_reported_key: false,
        }
    }

    /// Adds a batch to an object, and returns that with the position of the batch. The caller must
    /// poll the object, and `worker` is woken when it has been uploaded.
    ///
    /// # Errors
    ///
    /// Returns the reason why the batch must be sent directly.
    pub(crate) fn add(
        &mut self,
        now: Instant,
        stream: StreamKey,
        batch: &Bytes,
        worker: &WakeWorker,
    ) -> Result<(Arc<StagedObject>, u32), UploadRoute> {
        if batch.len() < self.options.batch_bytes_min.max(1) {
            return Err(UploadRoute::SmallBatch);
        }
        if self.quiet.admit(stream, batch.len() as u64, now) {
            return Err(UploadRoute::Quiet);
        }
        self.test_store(now);
        if self.outage.is_some() {
            return Err(UploadRoute::SlowStore);
        }

        let add_to = |object: Arc<StagedObject>| {
            object.add(now, batch, Some(worker)).map(|position| (object, position))
        };
        if let Some(place) = self.current.upgrade().and_then(add_to) {
            return Ok(place);
        }
        let object = self.open(now, now + self.options.delay).ok_or(UploadRoute::NoLease)?;
        self.current = Arc::downgrade(&object);
        Ok(add_to(object).expect("an empty object takes any batch that fits a frame"))
    }

    /// Returns an empty object, or `None` without a usable name.
    fn open(&mut self, now: Instant, due_at: Instant) -> Option<Arc<StagedObject>> {
        self.names.retain(|name| now < name.usable_until);
        let LeasedName { id, name, .. } = self.names.pop_front()?;
        Some(StagedObject::new(id, name, self.store.clone(), self.options, due_at))
    }

    /// Ends an outage if its last test has succeeded in time, or starts the next test.
    fn test_store(&mut self, now: Instant) {
        let Some(outage) = &self.outage else { return };
        let progress = outage.last_test.as_ref().map(|test| test.poll(now));
        if matches!(progress, Some(Progress::Stored { .. })) {
            self.outage = None;
            return;
        }

        if now >= outage.test_at
            && let Some(test) = self.open(now, now)
        {
            test.add(now, &OutageBackoff::TEST_CONTENT, None);
            test.poll(now);
            let test_at = now + self.options.timeout + self.backoff.next_pause();
            self.outage = Some(Outage { test_at, last_test: Some(test) });
        }
    }

    /// Returns `true` if the caller must request a lease. Call it only for traffic that is worth one.
    pub(crate) fn take_lease_request(&mut self, now: Instant) -> bool {
        let is_needed = self.names.len() < NAMES_MIN || self.renew_at.is_some_and(|at| now >= at);
        let is_requested = is_needed && self.request_at.is_none_or(|at| now >= at);
        if is_requested {
            self.request_at = Some(now + RETRY_INTERVAL);
        }
        is_requested
    }

    /// Takes the ids and the names of a lease. The leader has granted it after `requested_at`, so it
    /// lasts at least for `duration` from then.
    pub(crate) fn on_lease(
        &mut self,
        requested_at: Instant,
        duration: Duration,
        objects: Vec<(u64, String)>,
    ) {
        if objects.is_empty() {
            return;
        }

        // The second half of the lease is left for slow uploads.
        let duration = duration.min(LEASE_MAX);
        let usable_until = requested_at + duration / 2;
        let leased = |(id, name)| LeasedName { id, name, usable_until };
        self.names.retain(|name| requested_at < name.usable_until);
        self.names.extend(objects.into_iter().take(LEASE_NAMES_MAX).map(leased));

        self.renew_at = Some(requested_at + duration / 3);
        if self.names.len() >= NAMES_MIN {
            self.request_at = None;
        }
    }

    /// Notes that the leader grants no lease, because it encrypts with another key.
    pub(crate) fn on_other_key(&mut self, leader: &str) {
        if !std::mem::replace(&mut self.has_reported_key, true) {
            tracing::warn!(
                "the batches of bucket streams are sent to node {leader} instead of the object store, \
                 because it has another object_store.encryption_key; give all nodes the same key"
            );
        }
    }

    /// Notes that the leader has downloaded an object in time.
    pub(crate) fn on_downloaded(&mut self) {
        self.backoff.on_success();
    }

    /// Begins an outage, unless there is one.
    pub(crate) fn on_failure(&mut self, now: Instant, leader: &str, error: &str) {
        if self.outage.is_some() {
            return;
        }
        tracing::warn!(
            "failed to pass batches of bucket streams to node {leader} through the object store: \
             {error}; they are sent directly until a test upload succeeds"
        );
        self.outage = Some(Outage { test_at: now + self.backoff.next_pause(), last_test: None });

        // The leader may have revoked the lease. It grants no new one while it cannot use the store
        // itself, and this node then needs no tests.
        self.names.clear();
        self.request_at = Some(now + RETRY_INTERVAL);
    }
}
