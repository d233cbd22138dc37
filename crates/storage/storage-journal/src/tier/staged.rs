//! The staged objects of a leader, from their ids to their release (ADR 176).
//!
//! ```text
//!  reserved id --+-------------------> open --> closed --> released by the uploader
//!                '--> leased to a node --^        ^
//!                           '------- expired -----'
//! ```
//!
//! Only an *open* object can get placeholders. It is *closed* when the last write that can name it
//! has completed, so its row is then final, or it will never have one. No clock takes part in that.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use storage::state::planner::PlannedPlaceholder;
use storage::{LogId, Offset, PayloadRoute};

use super::{ObjectTier, lock};

/// The number of objects beyond which no id is leased to another node.
const LEASING_OBJECTS_MAX: usize = 16_384;

/// The settings of bucket streams.
#[derive(Clone, Copy, Debug, smart_default::SmartDefault)]
pub struct StagingOptions {
    /// The time for which writes are collected for one object.
    #[default(Duration::from_millis(225))]
    pub delay: Duration,
    /// The size at which an object is uploaded without further delay.
    #[default(8 << 20)]
    pub object_bytes: usize,
    /// The time after the start of an upload at which its writes are replicated instead.
    #[default(Duration::from_secs(1))]
    pub timeout: Duration,
    /// The traffic that the quietest streams of a shard replicate at once. At the default rate, the
    /// uploads cost about as much as they save.
    #[default(512 << 10)]
    pub quiet_bytes_per_second: u64,
    /// A smaller batch keeps its payload.
    #[default(1 << 10)]
    pub batch_bytes_min: usize,
    /// The size of the unreleased staged objects at which further writes are replicated. The caches
    /// should hold that much, so that packs are built without downloads.
    #[default(32 << 20)]
    pub backlog_bytes_max: u64,
    /// The time within which another node must deliver the objects of a lease.
    #[default(Duration::from_secs(60))]
    pub lease: Duration,
}

#[derive(Debug)]
enum Phase {
    Leased {
        until: Instant,
    },
    Open {
        /// The last offset of each log for which a placeholder has been planned.
        last_offsets: BTreeMap<LogId, Offset>,
    },
    Closed,
}

#[derive(Debug)]
struct Entry {
    length: u64,
    phase: Phase,
}

#[derive(Debug, Default)]
struct Registry {
    /// The directory of the store in which `ids` are reserved.
    namespace: u128,
    ids: Range<u64>,
    objects: BTreeMap<u64, Entry>,
    /// The logs whose upload waits for a lost staged object.
    blocked_logs: BTreeSet<LogId>,
    fault: Option<String>,
}

/// The state that the stager, the planner and the uploader of a shard share.
#[derive(Debug, Default)]
pub(crate) struct StagedObjects {
    registry: Mutex<Registry>,
    /// `true` once the current leader has seen a bucket stream.
    is_wanted: AtomicBool,
    /// The number of open stagers. That of a new leadership can precede the end of the old one.
    stagers: AtomicUsize,
    /// The size of all objects in the registry.
    backlog_bytes: AtomicU64,
    /// The payload bytes of all leaderships, by their route.
    routed_bytes: [AtomicU64; PayloadRoute::ALL.len()],
}

/// Keeps a staged object open until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenObject {
    tier: &'static ObjectTier,
    pub(crate) namespace: u128,
    pub(crate) id: u64,
    pub(crate) length: u32,
}

impl Drop for OpenObject {
    fn drop(&mut self) {
        let mut registry = lock(&self.tier.staged.registry);
        let entry = registry.objects.get_mut(&self.id).expect("an open object is not released");
        entry.phase = Phase::Closed;
        drop(registry);
        self.tier.wake_uploader();
    }
}

/// The content of the row of a staged object.
#[derive(Debug)]
pub(crate) struct PlannedObject {
    pub(crate) id: u64,
    pub(crate) length: u64,
    pub(crate) last_offsets: Vec<(LogId, Offset)>,
}

/// A staged object that gets no further placeholder, and has not been released.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClosedObject {
    pub(crate) id: u64,
    pub(crate) length: u64,
}

impl ObjectTier {
    /// Takes an id for an object of `length` bytes. Returns `None` if none is reserved.
    pub(crate) fn open_staged(&'static self, length: u32) -> Option<Arc<OpenObject>> {
        let mut registry = lock(&self.staged.registry);
        let id = registry.ids.next()?;
        Some(self.open_entry(&mut registry, id, length))
    }

    /// Opens an object that another node has uploaded. Returns `None` unless its lease is valid.
    pub(crate) fn open_leased(
        &'static self,
        id: u64,
        length: u32,
        now: Instant,
    ) -> Option<Arc<OpenObject>> {
        let mut registry = lock(&self.staged.registry);
        let Phase::Leased { until } = registry.objects.get(&id)?.phase else { return None };
        (now < until).then(|| self.open_entry(&mut registry, id, length))
    }

    fn open_entry(&'static self, registry: &mut Registry, id: u64, length: u32) -> Arc<OpenObject> {
        let phase = Phase::Open { last_offsets: BTreeMap::new() };
        let replaced = registry.objects.insert(id, Entry { length: length.into(), phase });
        assert!(replaced.is_none_or(|old| old.length == 0), "an id names one object");
        self.staged.backlog_bytes.fetch_add(length.into(), Ordering::Relaxed);
        Arc::new(OpenObject { tier: self, namespace: registry.namespace, id, length })
    }

    /// Returns the payload bytes of bucket streams that have taken a route since the start.
    pub fn routed_bytes(&self, route: PayloadRoute) -> u64 {
        self.staged.routed_bytes[route as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn count_routed(&self, route: PayloadRoute, bytes: u64) {
        self.staged.routed_bytes[route as usize].fetch_add(bytes, Ordering::Relaxed);
    }

    /// Makes the uploader reserve ids, because the shard has a bucket stream.
    pub(crate) fn want_staging(&self) {
        self.staged.is_wanted.store(true, Ordering::Release);
        self.wake_uploader();
    }
}

impl StagedObjects {
    /// Prepares for a new leadership. Another leader can have scheduled the deletion of the objects
    /// that an earlier one has leased.
    pub(crate) fn begin_leadership(&self) {
        self.stagers.fetch_add(1, Ordering::Relaxed);
        self.revoke_ids();
        self.set_fault(None);
        self.is_wanted.store(false, Ordering::Release);
    }

    pub(crate) fn end_leadership(&self) {
        let stagers = self.stagers.fetch_sub(1, Ordering::Relaxed);
        assert!(stagers > 0, "a leadership ends once");
    }

    /// Returns the backlog for the metrics. A former leader has none, because its successor releases
    /// the objects.
    pub(super) fn led_bytes(&self) -> u64 {
        if self.stagers.load(Ordering::Relaxed) > 0 { self.backlog_bytes() } else { 0 }
    }

    #[inline]
    pub(crate) fn is_wanted(&self) -> bool {
        self.is_wanted.load(Ordering::Acquire)
    }

    pub(crate) fn backlog_bytes(&self) -> u64 {
        self.backlog_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn remaining_ids(&self) -> u64 {
        let registry = lock(&self.registry);
        registry.ids.end - registry.ids.start
    }

    /// Replaces the unused ids with a range whose reservation has been committed.
    pub(crate) fn set_ids(&self, namespace: u128, ids: Range<u64>) {
        let mut registry = lock(&self.registry);
        registry.namespace = namespace;
        registry.ids = ids;
    }

    /// Gives up the unused ids, and ends all leases.
    pub(crate) fn revoke_ids(&self) {
        let mut registry = lock(&self.registry);
        registry.ids = 0..0;
        let entries = registry.objects.values_mut();
        for entry in entries.filter(|entry| matches!(entry.phase, Phase::Leased { .. })) {
            entry.phase = Phase::Closed;
        }
    }

    /// Leases up to `count` ids to another node. Returns them with their namespace.
    pub(crate) fn lease(&self, count: usize, until: Instant) -> (u128, Vec<u64>) {
        let mut registry = lock(&self.registry);
        let count = count.min(LEASING_OBJECTS_MAX.saturating_sub(registry.objects.len()));
        let ids: Vec<u64> = registry.ids.by_ref().take(count).collect();
        for id in &ids {
            registry.objects.insert(*id, Entry { length: 0, phase: Phase::Leased { until } });
        }
        (registry.namespace, ids)
    }

    /// Records the placeholders of a commit group, and returns the new rows of their objects.
    pub(crate) fn note_planned(&self, placeholders: &[PlannedPlaceholder]) -> Vec<PlannedObject> {
        let mut registry = lock(&self.registry);
        let ids: BTreeSet<u64> = placeholders.iter().map(|planned| planned.object).collect();

        let note = |id: u64| {
            let entry = registry.objects.get_mut(&id);
            let Some(Entry { length, phase: Phase::Open { last_offsets } }) = entry else {
                unreachable!("a write keeps the objects of its placeholders open");
            };
            for planned in placeholders.iter().filter(|planned| planned.object == id) {
                let last = last_offsets.entry(planned.log).or_default();
                *last = planned.last.max(*last);
            }
            let last_offsets = last_offsets.iter().map(|(log, last)| (*log, *last)).collect();
            PlannedObject { id, length: *length, last_offsets }
        };
        ids.into_iter().map(note).collect()
    }

    /// Closes the objects whose lease has ended, and returns all closed ones, oldest first.
    pub(crate) fn closed(&self, now: Instant) -> Vec<ClosedObject> {
        let mut closed = Vec::new();
        for (id, entry) in &mut lock(&self.registry).objects {
            if matches!(entry.phase, Phase::Leased { until } if until <= now) {
                entry.phase = Phase::Closed;
            }
            if matches!(entry.phase, Phase::Closed) {
                closed.push(ClosedObject { id: *id, length: entry.length });
            }
        }
        closed
    }

    /// Adds an object of an earlier leader, unless it is known.
    pub(crate) fn add_closed(&self, ClosedObject { id, length }: ClosedObject) {
        lock(&self.registry).objects.entry(id).or_insert_with(|| {
            self.backlog_bytes.fetch_add(length, Ordering::Relaxed);
            Entry { length, phase: Phase::Closed }
        });
    }

    /// Forgets a closed object whose release has been committed.
    pub(crate) fn forget(&self, id: u64) {
        // The uploader of an earlier leadership can have done so already.
        let Some(entry) = lock(&self.registry).objects.remove(&id) else { return };
        assert!(matches!(entry.phase, Phase::Closed), "only a closed object is released");
        self.backlog_bytes.fetch_sub(entry.length, Ordering::Relaxed);
    }

    /// Returns `true` from the use or the lease of an id until the release of its object.
    pub(crate) fn contains(&self, id: u64) -> bool {
        lock(&self.registry).objects.contains_key(&id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.registry).objects.is_empty()
    }

    pub(crate) fn is_blocked(&self, log: LogId) -> bool {
        lock(&self.registry).blocked_logs.contains(&log)
    }

    pub(crate) fn set_blocked(&self, logs: BTreeSet<LogId>) {
        lock(&self.registry).blocked_logs = logs;
    }

    pub(super) fn fault(&self) -> Option<String> {
        lock(&self.registry).fault.clone()
    }

    pub(crate) fn set_fault(&self, fault: Option<String>) {
        lock(&self.registry).fault = fault;
    }
}
