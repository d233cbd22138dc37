//! The per-worker cache of computed routes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use foldhash::fast::FixedState;
use hashbrown::HashMap;
use model::budget::{MemoryAccount, PressureLevel};
use model::record::Exchange;
use model::subject::Subject;

use super::router::{Route, SharedRouter};
use crate::context::ids::QueueId;

/// Maximum number of cached routes per worker.
const ROUTES_MAX: usize = 65_536;
/// Maximum number of cached routes per worker under memory pressure.
const ROUTES_MAX_LOW_MEMORY: usize = 4_096;

/// A cache of the routes of recently used subjects and queue names.
#[derive(Debug, Default)]
pub(crate) struct RouteCache {
    epoch: u64,
    len: usize,
    shared: HashMap<Subject, Arc<Route>, FixedState>,
    named: HashMap<Exchange, HashMap<Subject, Arc<Route>, FixedState>>,
    queues: HashMap<Bytes, Arc<Route>, FixedState>,
}

impl RouteCache {
    /// Returns the route of a subject, computing it on a cache miss.
    pub(crate) fn get(
        &mut self,
        router: &SharedRouter,
        budget: &MemoryAccount,
        exchange: &Exchange,
        subject: &Subject,
        compute: impl FnOnce() -> Route,
    ) -> Arc<Route> {
        self.evict_stale(router, budget);
        let cache = if exchange.is_shared() {
            &mut self.shared
        } else {
            self.named.entry_ref(exchange).or_default()
        };
        if let Some(route) = cache.get(subject) {
            return route.clone();
        }
        self.len += 1;
        router.cached_routes.fetch_add(1, Ordering::Relaxed);
        let route = compute();
        let route = Arc::new(Route { epoch: self.epoch, ..route });
        cache.insert(subject.detached(), route.clone());
        route
    }

    /// Returns the route to a named queue. `find` looks up the queue id on a cache miss.
    pub(crate) fn of_queue(
        &mut self,
        router: &SharedRouter,
        budget: &MemoryAccount,
        name: &Bytes,
        find: impl FnOnce() -> Option<QueueId>,
    ) -> Arc<Route> {
        self.evict_stale(router, budget);
        if let Some(route) = self.queues.get(name) {
            return route.clone();
        }
        // A miss is not cached, because creating a queue does not invalidate routes.
        let Some(queue) = find() else { return Arc::default() };
        self.len += 1;
        router.cached_routes.fetch_add(1, Ordering::Relaxed);
        let route = Arc::new(Route { queues: vec![queue], ..Route::default() });
        self.queues.insert(Bytes::copy_from_slice(name), route.clone());
        route
    }

    /// Clears the cache if the routes are stale or the cache is full.
    fn evict_stale(&mut self, router: &SharedRouter, budget: &MemoryAccount) {
        let epoch = router.epoch();
        let low_memory =
            self.len >= ROUTES_MAX_LOW_MEMORY && budget.level() >= PressureLevel::ShrinkCaches;
        if epoch == self.epoch && self.len < ROUTES_MAX && !low_memory {
            return;
        }
        self.shared.clear();
        self.named.clear();
        self.queues.clear();
        router.cached_routes.fetch_sub(self.len as u64, Ordering::Relaxed);
        self.len = 0;
        self.epoch = epoch;
    }
}
