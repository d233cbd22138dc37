//! The lock around the router, and the values that workers read without it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, RwLock, RwLockReadGuard};

use broker_api::{ConnId, LeafLinkOpened, OpenLeafLink};
use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;
use security::Permissions;

use super::changes::RouteChanges;
use super::direct::DirectRoutes;
use super::interest::{InterestTable, MayPublish};
use super::router::{Route, SubjectRouter};
use super::target::TargetStream;

/// The router of a tenant behind its lock, with the epoch that tells cached routes when to expire.
#[derive(Debug)]
pub(crate) struct SharedRouter {
    router: RwLock<SubjectRouter>,
    /// The changes of the router, and the others that concern routes, such as a queue's deletion.
    changes: RouteChanges,
    /// A copy of the router's memory estimate, which can be read without the lock.
    memory: AtomicUsize,
    /// Whether a link exists, and whether the interest has changed since it was announced.
    has_links: AtomicBool,
    has_interest_changes: AtomicBool,
    /// Whether a direct route exists, and whether a publisher has yet to be told of a revocation.
    has_direct_routes: AtomicBool,
    has_unannounced_revocations: AtomicBool,
}

impl SharedRouter {
    pub(crate) fn new() -> Self {
        // A route without an epoch is never current.
        let changes = RouteChanges::default();
        changes.record_general();
        Self {
            router: RwLock::default(),
            changes,
            memory: AtomicUsize::new(0),
            has_links: AtomicBool::new(false),
            has_interest_changes: AtomicBool::new(false),
            has_direct_routes: AtomicBool::new(false),
            has_unannounced_revocations: AtomicBool::new(false),
        }
    }

    /// Returns an empty router with the settings of a server.
    pub(crate) fn for_node(node: &broker_api::Node) -> Self {
        let shared = Self::new();
        shared.update(|router| router.accepts_sites = node.accepts_sites);
        shared
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, SubjectRouter> {
        self.router.read().expect("the router lock is not poisoned")
    }

    /// Changes the router and invalidates all cached routes.
    pub(crate) fn update<R>(&self, change: impl FnOnce(&mut SubjectRouter) -> R) -> R {
        let mut router = self.router.write().expect("the router lock is not poisoned");
        let result = change(&mut router);
        self.summarize(&mut router);
        self.invalidate();
        result
    }

    /// Changes subscriptions that have these filters, and invalidates the routes that they can match.
    pub(crate) fn update_subscriptions<'a, R>(
        &self,
        filters: impl IntoIterator<Item = &'a Filter>,
        change: impl FnOnce(&mut SubjectRouter) -> R,
    ) -> R {
        let mut router = self.router.write().expect("the router lock is not poisoned");
        let result = change(&mut router);
        self.summarize(&mut router);
        self.invalidate_matching(filters);
        result
    }

    /// Drops an unused interest table, and updates the values that are read without the lock.
    fn summarize(&self, router: &mut SubjectRouter) {
        router.interest.take_if(|table| table.is_unused());
        let table = router.interest();
        let memory =
            router.memory + router.direct.memory() + table.map_or(0, InterestTable::memory);
        self.memory.store(memory, Ordering::Relaxed);
        self.has_links.store(table.is_some(), Ordering::Relaxed);
        let has_changes = table.is_some_and(InterestTable::has_changes);
        self.has_interest_changes.store(has_changes, Ordering::Relaxed);
        self.has_direct_routes.store(router.direct.len() > 0, Ordering::Relaxed);
        self.has_unannounced_revocations.store(router.direct.has_unannounced(), Ordering::Relaxed);
    }

    /// Adds a link and returns its current interest.
    pub(crate) fn open_link(
        &self,
        conn: ConnId,
        user: Arc<str>,
        permissions: Arc<Permissions>,
        open: &OpenLeafLink,
        may_publish: MayPublish,
    ) -> LeafLinkOpened {
        let mut router = self.router.write().expect("the router lock is not poisoned");
        let table = router.interest.take();
        let table = table.unwrap_or_else(|| Box::new(router.count_interest(open, may_publish)));
        let opened = router.interest.insert(table).open(conn, user, permissions, open);
        self.summarize(&mut router);
        opened
    }

    /// Changes the interest table, if there is one. Cached routes stay valid.
    pub(crate) fn with_interest<R>(&self, act: impl FnOnce(&mut InterestTable) -> R) -> Option<R> {
        let mut router = self.router.write().expect("the router lock is not poisoned");
        let result = router.interest.as_deref_mut().map(act);
        self.summarize(&mut router);
        result
    }

    /// Changes the table of direct routes. Cached routes stay valid.
    pub(crate) fn with_direct<R>(&self, act: impl FnOnce(&mut DirectRoutes) -> R) -> R {
        let mut router = self.router.write().expect("the router lock is not poisoned");
        let result = act(&mut router.direct);
        self.summarize(&mut router);
        result
    }

    pub(crate) fn has_direct_routes(&self) -> bool {
        self.has_direct_routes.load(Ordering::Relaxed)
    }

    pub(crate) fn has_unannounced_revocations(&self) -> bool {
        self.has_unannounced_revocations.load(Ordering::Relaxed)
    }

    /// Returns `true` if a connection is an open link.
    pub(crate) fn is_link(&self, conn: ConnId) -> bool {
        self.has_links.load(Ordering::Relaxed)
            && self.read().interest().is_some_and(|table| table.is_open(conn))
    }

    pub(crate) fn has_interest_changes(&self) -> bool {
        self.has_interest_changes.load(Ordering::Relaxed)
    }

    /// Invalidates all cached routes.
    pub(crate) fn invalidate(&self) {
        self.changes.record_general();
    }

    /// Invalidates the cached routes of the subjects that these filters can match.
    pub(crate) fn invalidate_matching<'a>(&self, filters: impl IntoIterator<Item = &'a Filter>) {
        self.changes.record_filters(filters);
    }

    /// Returns `true` if nothing that concerns a route has changed since it was computed.
    #[inline]
    pub(crate) fn is_current(&self, route: &Route) -> bool {
        let latest = self.epoch();
        let since = route.epoch();
        since == latest || self.revalidate(route, since, latest)
    }

    fn revalidate(&self, route: &Route, since: u64, latest: u64) -> bool {
        let is_current = route
            .subject
            .as_ref()
            .is_some_and(|subject| self.changes.is_unaffected(subject, since));
        if is_current {
            route.epoch.fetch_max(latest, Ordering::Relaxed);
        }
        is_current
    }

    /// Returns the epoch of the last call of [`Self::invalidate`].
    pub(super) fn general_epoch(&self) -> u64 {
        self.changes.general()
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.changes.latest()
    }

    /// Estimates the memory of the indexes, the live subscriptions and the leases in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory.load(Ordering::Relaxed) + self.changes.memory()
    }

    /// Returns the stream that currently captures `subject`.
    pub(crate) fn target_stream(&self, subject: &Subject) -> Option<Arc<TargetStream>> {
        self.read().target_stream(&Exchange::SHARED, subject)
    }
}
