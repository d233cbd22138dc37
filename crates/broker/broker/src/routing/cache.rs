//! The per-worker cache of computed routes.
//!
//! The router's epoch advances when it changes. A route is stale if a change since its own epoch
//! concerns it. A stale route can stay cached, so each lookup of a subject checks its route.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use bytes::Bytes;
use hashbrown::HashMap;
use model::budget::{MemoryAccount, MemoryClass, PressureLevel, heap_bytes, slot_bytes};
use model::record::Exchange;
use model::subject::Subject;

use super::router::Route;
use super::shared_router::SharedRouter;
use crate::context::ids::QueueId;

/// Maximum number of cached routes per worker.
const ROUTES_MAX: usize = 65_536;
/// Maximum number of cached routes per worker under memory pressure.
const ROUTES_MAX_LOW_MEMORY: usize = 4_096;
/// Maximum share of the tenant's memory quota for the caches of all workers, in percent.
const QUOTA_SHARE: u64 = 10;
/// The number of routes up to which the tables keep their allocations when the cache is cleared.
const KEPT_ROUTES: usize = 128;
/// A cache with this many routes admits a subject only at its second use, because most further
/// subjects are inboxes or contain an id, and are used once.
const ROUTES_UNFILTERED: usize = 2_048;
/// The cache is charged to the account in multiples of this many bytes, so that most misses do not
/// touch the shared counters.
const CHARGE_BYTES: usize = 16 * 1024;
/// The memory of the reference count of a subject that a table and a route share.
const SHARED_KEY_BYTES: usize = 32;
/// The memory of one entry of a table.
const SLOT_BYTES: usize = slot_bytes::<(Subject, Arc<Route>)>();

/// A cache of the routes of recently used subjects and queue names.
#[derive(Debug)]
pub(crate) struct RouteCache {
    /// The router's epoch at the last lookup, and that of its last general change.
    epoch: u64,
    general_epoch: u64,
    /// A route has snapshots of the index, whose memory is not counted and grows with each change.
    has_snapshots: bool,
    len: usize,
    /// The number of routes that the last sweep has left.
    swept_len: usize,
    /// The estimated memory of the routes, and the bytes that are charged to `account` for them.
    bytes: usize,
    charged: usize,
    account: Arc<MemoryAccount>,
    shared: HashMap<Subject, Arc<Route>>,
    named: HashMap<Exchange, HashMap<Subject, Arc<Route>>>,
    queues: HashMap<Bytes, Arc<Route>>,
    /// Fingerprints of the subjects that were not admitted, at positions that their hashes give.
    seen: Vec<u16>,
}

impl RouteCache {
    /// Creates an empty cache that charges its memory to `account`.
    pub(crate) fn new(account: Arc<MemoryAccount>) -> Self {
        Self {
            epoch: 0,
            general_epoch: 0,
            has_snapshots: false,
            len: 0,
            swept_len: 0,
            bytes: 0,
            charged: 0,
            account,
            shared: HashMap::new(),
            named: HashMap::new(),
            queues: HashMap::new(),
            seen: Vec::new(),
        }
    }

    /// Returns the route of a subject, computing it on a cache miss. `workers` is the number of
    /// caches that divide the memory among them.
    pub(crate) fn get(
        &mut self,
        router: &SharedRouter,
        workers: &AtomicU16,
        exchange: &Exchange,
        subject: &Subject,
        compute: impl FnOnce() -> Route,
    ) -> Arc<Route> {
        self.follow_epoch(router);
        let table =
            if exchange.is_shared() { Some(&self.shared) } else { self.named.get(exchange) };

        match table.and_then(|table| table.get(subject)) {
            Some(route) if router.is_current(route) => route.clone(),
            Some(stale) => {
                // Reuse the stale route's copy of the subject.
                let key = stale.subject.clone().unwrap_or_else(|| subject.detached());
                let stale_bytes = entry_bytes(exchange, subject, stale);
                self.uncount_entry(stale_bytes);

                let route = self.new_route(&key, compute);
                self.count_entry(workers, entry_bytes(exchange, subject, &route));
                self.store(exchange, key, &route);
                route
            }
            None => {
                // The key must not point into the message's buffer.
                let key = subject.detached();
                let route = self.new_route(&key, compute);

                // A large cache takes a subject only at its second use, so that subjects that are
                // used only once do not fill it.
                let is_admitted = self.len < ROUTES_UNFILTERED || self.record_use(subject);
                if is_admitted {
                    self.count_entry(workers, entry_bytes(exchange, subject, &route));
                    self.store(exchange, key, &route);
                }
                route
            }
        }
    }

    /// Computes a route, and gives it its subject and the current epoch.
    #[inline]
    fn new_route(&self, key: &Subject, compute: impl FnOnce() -> Route) -> Arc<Route> {
        Arc::new(Route { subject: Some(key.clone()), epoch: self.epoch.into(), ..compute() })
    }

    /// Puts a route into the table of its exchange, in place of any stale one.
    #[inline]
    fn store(&mut self, exchange: &Exchange, key: Subject, route: &Arc<Route>) {
        // A large route holds snapshots of the router's index. Their memory is not counted, so
        // `follow_epoch` must not keep them after a change.
        self.has_snapshots |=
            route.large.is_some() || route.chained.values().any(|chained| chained.large.is_some());
        let table = if exchange.is_shared() {
            &mut self.shared
        } else {
            self.named.entry_ref(exchange).or_default()
        };
        table.insert(key, route.clone());
    }

    /// Returns the route to a named queue. `find` looks up the queue id on a cache miss.
    pub(crate) fn of_queue(
        &mut self,
        router: &SharedRouter,
        workers: &AtomicU16,
        name: &Bytes,
        find: impl FnOnce() -> Option<QueueId>,
    ) -> Arc<Route> {
        self.follow_epoch(router);
        if let Some(route) = self.queues.get(name) {
            return route.clone();
        }

        // A miss is not cached, because creating a queue does not invalidate routes.
        let Some(queue) = find() else { return Arc::default() };
        let route = Arc::new(Route { queues: vec![queue], ..Route::default() });
        self.count_entry(workers, route.memory() + heap_bytes(name.len()));
        self.queues.insert(Bytes::copy_from_slice(name), route.clone());
        route
    }

    /// Records a use of an uncached subject. Returns `true` if it has probably been used before.
    fn record_use(&mut self, subject: &Subject) -> bool {
        if self.seen.is_empty() {
            self.seen = vec![0; ROUTES_MAX];
            self.bytes += size_of_val(self.seen.as_slice());
            self.charge(self.bytes.next_multiple_of(CHARGE_BYTES));
        }
        let hash = self.shared.hasher().hash_one(subject);
        let fingerprint = (hash >> 48) as u16;
        std::mem::replace(&mut self.seen[hash as usize % ROUTES_MAX], fingerprint) == fingerprint
    }

    /// Clears the cache after a change that concerns all routes. Other stale routes are replaced
    /// when they are looked up, and removed whenever the cache has doubled.
    fn follow_epoch(&mut self, router: &SharedRouter) {
        let epoch = router.epoch();
        if epoch != self.epoch {
            let general_epoch = router.general_epoch();
            if general_epoch != self.general_epoch || self.has_snapshots {
                self.clear();
            } else if self.len > KEPT_ROUTES + 2 * self.swept_len {
                self.sweep(router);
            }
            self.epoch = epoch;
            self.general_epoch = general_epoch;
        }
    }

    /// Removes the stale routes, because subjects such as inboxes are never looked up again.
    fn sweep(&mut self, router: &SharedRouter) {
        let shared = Exchange::SHARED;
        for (exchange, table) in self.named.iter_mut().chain([(&shared, &mut self.shared)]) {
            for (subject, route) in table.extract_if(|_, route| !router.is_current(route)) {
                self.bytes -= entry_bytes(exchange, &subject, &route) + SLOT_BYTES;
                self.len -= 1;
            }
            table.shrink_to_fit();
        }
        self.named.retain(|_, table| !table.is_empty());
        self.swept_len = self.len;
        self.charge(self.bytes.next_multiple_of(CHARGE_BYTES));
    }

    /// Accounts for a new route of `bytes` bytes, and clears the cache first if it is full. A route
    /// that exceeds the limit by itself is still cached, because it is expensive to compute.
    fn count_entry(&mut self, workers: &AtomicU16, bytes: usize) {
        let bytes = bytes + SLOT_BYTES;
        if self.len >= ROUTES_MAX || (self.bytes + bytes > self.charged && self.is_full(workers)) {
            self.clear();
        }
        self.len += 1;
        self.bytes += bytes;
        if self.bytes > self.charged {
            self.charge(self.bytes.next_multiple_of(CHARGE_BYTES));
        }
        debug_assert!(self.bytes <= self.charged, "the account covers all cached routes");
    }

    /// Reverses [`Self::count_entry`] for a route that is about to be replaced.
    #[inline]
    fn uncount_entry(&mut self, bytes: usize) {
        self.len -= 1;
        self.bytes -= bytes + SLOT_BYTES;
    }

    fn is_full(&self, workers: &AtomicU16) -> bool {
        let workers = usize::from(workers.load(Ordering::Relaxed).max(1));
        self.bytes >= self.account.share(QUOTA_SHARE, usize::MAX) / workers
            || (self.len >= ROUTES_MAX_LOW_MEMORY
                && self.account.pressure() >= PressureLevel::ShrinkCaches)
    }

    fn clear(&mut self) {
        self.shared.clear();
        self.named.clear();
        self.queues.clear();
        if self.len > KEPT_ROUTES {
            self.shared = HashMap::new();
            self.named = HashMap::new();
            self.queues = HashMap::new();
        }

        self.len = 0;
        self.bytes = 0;
        self.has_snapshots = false;
        self.swept_len = 0;
        self.seen = Vec::new();
        self.charge(self.charged.min(CHARGE_BYTES));
    }

    fn charge(&mut self, bytes: usize) {
        if bytes != self.charged {
            self.account.adjust(MemoryClass::Routing, self.charged as u64, bytes as u64);
            self.charged = bytes;
        }
    }
}

/// Estimates the memory of a subject's route with its key in bytes.
fn entry_bytes(exchange: &Exchange, subject: &Subject, route: &Route) -> usize {
    // The first route of a private exchange also allocates a table.
    let table = if exchange.is_shared() { 0 } else { 3 * SLOT_BYTES + exchange.memory() };
    route.memory() + heap_bytes(subject.as_bytes().len()) + SHARED_KEY_BYTES + table
}

impl Drop for RouteCache {
    fn drop(&mut self) {
        self.charge(0);
    }
}

#[cfg(test)]
mod tests {
    use model::filter::Filter;

    use super::*;

    #[test]
    fn change_keeps_the_routes_of_other_subjects_and_dead_routes_do_not_accumulate() {
        let router = SharedRouter::new();
        let workers = AtomicU16::new(1);
        let mut cache = RouteCache::new(Arc::default());
        let mut get = |text: String| {
            let subject = Subject::from_canonical(text.into()).unwrap();
            let route = cache.get(&router, &workers, &Exchange::SHARED, &subject, Route::default);
            (subject, route)
        };
        let (kept, first) = get("kept".to_owned());
        router.invalidate_matching([]);
        assert!(Arc::ptr_eq(&first, &get("kept".to_owned()).1));
        router.invalidate_matching([&Filter::literal(&kept)]);
        assert!(!Arc::ptr_eq(&first, &get("kept".to_owned()).1));
        for number in 0..1_000 {
            let (inbox, _) = get(format!("_INBOX/{number}"));
            router.invalidate_matching([&Filter::literal(&inbox)]);
        }
        assert!(cache.len < 2 * KEPT_ROUTES, "{} routes are cached", cache.len);
    }

    #[test]
    fn large_cache_admits_only_subjects_that_are_used_again() {
        let router = SharedRouter::new();
        let workers = AtomicU16::new(1);
        let mut cache = RouteCache::new(Arc::default());
        let mut get = |number: usize| {
            let subject = Subject::from_canonical(format!("orders/{number}").into()).unwrap();
            cache.get(&router, &workers, &Exchange::SHARED, &subject, Route::default)
        };
        (0..30_000).for_each(|number| drop(get(number)));
        let [_, second, third] = [30_000; 3].map(&mut get);
        assert!(Arc::ptr_eq(&second, &third));
        assert!(cache.len < ROUTES_UNFILTERED + 100, "{} routes are cached", cache.len);
    }
}
