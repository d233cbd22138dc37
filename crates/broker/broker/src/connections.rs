//! The state of each connection: live subscriptions, session and flow control.

use std::hash::BuildHasher;
use std::num::NonZero;
use std::sync::RwLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use broker_api::ConnId;
use hashbrown::{DefaultHashBuilder, HashMap, HashSet};
use model::filter::Filter;
use model::record::Exchange;
use model::sharded::ShardedTable;

use crate::context::ids::SessionId;
use crate::routing::cost::MatchCost;
use crate::routing::router::{RouteTarget, SubjectRouter};

/// The state of one connection.
#[derive(Debug)]
pub(crate) struct ConnectionState {
    // The parts of the `ConnId`. Its padding would put the state into a larger size class.
    worker: u16,
    slot: u32,
    generation: u32,
    /// Sorted by subscription number. A vector is used because most connections have only one.
    subscriptions: Vec<ActiveSubscription>,
    /// The session that the connection is attached to or is waiting for.
    session: Option<NonZero<u64>>,
    /// The session's previous connection has not detached yet.
    attaching: bool,
    /// The connection is paused by flow control. Queues, cursors and retained deliveries send
    /// nothing to it.
    paused: bool,
    /// The long-lived memory in bytes that the connection's requests have added and not freed.
    added_bytes: u32,
}

impl ConnectionState {
    fn new(ConnId { worker, slot, generation }: ConnId) -> Self {
        Self {
            worker,
            slot,
            generation,
            subscriptions: Vec::new(),
            session: None,
            attaching: false,
            paused: false,
            added_bytes: 0,
        }
    }

    #[inline]
    fn id(&self) -> ConnId {
        ConnId { worker: self.worker, slot: self.slot, generation: self.generation }
    }

    /// Returns the attached session.
    pub(crate) fn session(&self) -> Option<SessionId> {
        if self.attaching { None } else { self.session.map(|id| SessionId(id.get())) }
    }

    /// Returns the session that the connection is waiting to take over.
    pub(crate) fn pending_session(&self) -> Option<SessionId> {
        if self.attaching { self.session.map(|id| SessionId(id.get())) } else { None }
    }

    /// Records that the connection is attached to a session, or is waiting for it.
    pub(crate) fn attach(&mut self, session: SessionId, attaching: bool) {
        self.session = NonZero::new(session.0);
        self.attaching = attaching;
    }

    /// Detaches the connection from its session and returns the session id.
    pub(crate) fn detach(&mut self) -> Option<SessionId> {
        let owned = self.session();
        if owned.is_some() {
            self.session = None;
        }
        owned
    }

    /// Adds a subscription and returns the one that it replaces.
    pub(crate) fn add_subscription(
        &mut self,
        subscription: ActiveSubscription,
    ) -> Option<ActiveSubscription> {
        match self.subscriptions.binary_search_by_key(&subscription.number, |h| h.number) {
            Ok(at) => Some(std::mem::replace(&mut self.subscriptions[at], subscription)),
            Err(at) => {
                if self.subscriptions.is_empty() {
                    self.subscriptions.reserve_exact(1);
                }
                self.subscriptions.insert(at, subscription);
                None
            }
        }
    }

    /// Returns `true` if a subscription has this number.
    pub(crate) fn has_subscription(&self, number: u32) -> bool {
        self.subscriptions.binary_search_by_key(&number, |subscription| subscription.number).is_ok()
    }

    /// Returns the subscription with this number.
    pub(crate) fn subscription(&self, number: u32) -> Option<&ActiveSubscription> {
        let at = self.subscriptions.binary_search_by_key(&number, |h| h.number).ok()?;
        self.subscriptions.get(at)
    }

    /// Returns the filter of the subscription with this number.
    pub(crate) fn filter_of(&self, number: u32) -> Option<&Filter> {
        let at = self.subscriptions.binary_search_by_key(&number, |h| h.number).ok()?;
        Some(&self.subscriptions[at].filter)
    }

    /// Removes a subscription and returns it.
    pub(crate) fn remove_subscription(&mut self, number: u32) -> Option<ActiveSubscription> {
        let at = self.subscriptions.binary_search_by_key(&number, |h| h.number).ok()?;
        let removed = self.subscriptions.remove(at);
        if self.subscriptions.len() < self.subscriptions.capacity() / 4 {
            self.subscriptions.shrink_to(2 * self.subscriptions.len());
        }
        Some(removed)
    }

    /// Removes and returns all subscriptions.
    pub(crate) fn take_subscriptions(&mut self) -> Vec<ActiveSubscription> {
        std::mem::take(&mut self.subscriptions)
    }

    pub(crate) fn into_subscriptions(self) -> Vec<ActiveSubscription> {
        self.subscriptions
    }

    pub(crate) fn subscriptions(&self) -> &[ActiveSubscription] {
        &self.subscriptions
    }

    /// Makes the non-durable subscriptions follow the backlog of the connection's session.
    pub(crate) fn follow_session(&mut self, router: &mut SubjectRouter) {
        for active in &mut self.subscriptions {
            let mut target = active.target.clone();
            if let RouteTarget::Live { mode, .. } = &mut target
                && !mode.follows_session
            {
                mode.follows_session = true;
                active.remove_from(router);
                router.insert(&active.exchange, &active.filter, target.clone());
                active.target = target;
            }
        }
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.paused
    }

    pub(crate) fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
    }
}

/// A subscription as it is registered in the router.
#[derive(Debug)]
pub(crate) struct ActiveSubscription {
    pub(crate) number: u32,
    pub(crate) exchange: Exchange,
    pub(crate) filter: Filter,
    pub(crate) target: RouteTarget,
}

impl ActiveSubscription {
    pub(crate) fn remove_from(&self, router: &mut SubjectRouter) {
        router.remove(&self.exchange, &self.filter, &self.target);
    }
}

/// The set of paused connections, readable without the broker lock.
#[derive(Debug, Default)]
pub(crate) struct PausedConnections {
    count: AtomicUsize,
    conns: RwLock<HashSet<ConnId>>,
}

impl PausedConnections {
    pub(crate) fn set(&self, conn: ConnId, paused: bool) {
        let mut conns = self.conns.write().expect("lock is not poisoned");
        if paused {
            conns.insert(conn);
        } else {
            conns.remove(&conn);
        }
        self.count.store(conns.len(), Ordering::Relaxed);
    }

    pub(crate) fn contains(&self, conn: ConnId) -> bool {
        self.count.load(Ordering::Relaxed) > 0
            && self.conns.read().expect("lock is not poisoned").contains(&conn)
    }
}

/// The states of all connections that have any.
///
/// Each state contains its own id, so a table slot is only one pointer. This matters because almost
/// half of the slots can be empty.
#[derive(Debug, Default)]
pub(crate) struct ConnectionStates {
    table: ShardedTable<Box<ConnectionState>>,
    hasher: DefaultHashBuilder,
    /// For each connection with many subscriptions, a bound on how many of them match one subject.
    overlaps: HashMap<ConnId, MatchCost>,
    overlaps_bytes: usize,
    /// The broker is shutting down, so every connection counts as paused.
    are_stopped: bool,
}

impl ConnectionStates {
    pub(crate) fn get(&self, conn: ConnId) -> Option<&ConnectionState> {
        self.table.find(self.hasher.hash_one(conn), |c| c.id() == conn).map(Box::as_ref)
    }

    /// Returns the session that a connection is attached to.
    pub(crate) fn session_of(&self, conn: ConnId) -> Option<SessionId> {
        self.get(conn)?.session()
    }

    pub(crate) fn get_mut(&mut self, conn: ConnId) -> Option<&mut ConnectionState> {
        self.table.find_mut(self.hasher.hash_one(conn), |c| c.id() == conn).map(Box::as_mut)
    }

    pub(crate) fn entry(&mut self, conn: ConnId) -> &mut ConnectionState {
        let Self { table, hasher, .. } = self;
        let create = || Box::new(ConnectionState::new(conn));
        table.find_or_insert(
            hasher.hash_one(conn),
            |c| c.id() == conn,
            |c| hasher.hash_one(c.id()),
            create,
        )
    }

    pub(crate) fn remove(&mut self, conn: ConnId) -> Option<ConnectionState> {
        self.overlaps_bytes -= self.overlaps.remove(&conn).map_or(0, |cost| cost.memory());
        let Self { table, hasher, .. } = self;
        Some(*table.remove(
            hasher.hash_one(conn),
            |c| c.id() == conn,
            |c| hasher.hash_one(c.id()),
        )?)
    }

    /// Returns the connections that have a state here.
    pub(crate) fn ids(&self) -> impl Iterator<Item = ConnId> {
        self.table.iter().map(|conn| conn.id())
    }

    /// Estimates the memory of the states in bytes. The router counts the subscriptions.
    pub(crate) fn memory(&self) -> usize {
        const CONNECTION: usize =
            size_of::<ConnectionState>() + 3 * size_of::<Box<ConnectionState>>();
        self.table.len() * CONNECTION + self.overlaps_bytes
    }

    /// Returns the long-lived memory in bytes that a connection's requests have added.
    pub(crate) fn added_bytes(&self, conn: ConnId) -> usize {
        self.get(conn).map_or(0, |state| state.added_bytes as usize)
    }

    /// Attributes a change of the long-lived memory from `before` to `after` bytes to a connection.
    pub(crate) fn attribute(&mut self, conn: ConnId, before: usize, after: usize) {
        let state = if after > before { Some(self.entry(conn)) } else { self.get_mut(conn) };
        if let Some(state) = state {
            // A connection can free more than it has added, such as a queue of another connection.
            let added = (state.added_bytes as usize + after).saturating_sub(before);
            state.added_bytes = u32::try_from(added).unwrap_or(u32::MAX);
        }
    }

    /// Returns the bound on a connection's matching subscriptions, if it is tracked.
    pub(crate) fn overlap(&self, conn: ConnId) -> Option<&MatchCost> {
        self.overlaps.get(&conn)
    }

    /// Starts to track the bound on a connection's matching subscriptions.
    pub(crate) fn track_overlap(&mut self, conn: ConnId, cost: MatchCost) {
        self.overlaps_bytes += cost.memory();
        self.overlaps.insert(conn, cost);
    }

    /// Updates the bound on a connection's matching subscriptions, if it is tracked.
    pub(crate) fn update_overlap(&mut self, conn: ConnId, change: impl FnOnce(&mut MatchCost)) {
        if let Some(cost) = self.overlaps.get_mut(&conn) {
            debug_assert!(self.overlaps_bytes >= cost.memory(), "the total includes every bound");
            self.overlaps_bytes -= cost.memory();
            change(cost);
            self.overlaps_bytes += cost.memory();
        }
    }

    /// Returns `true` unless the connection is paused.
    pub(crate) fn is_ready(&self, conn: ConnId) -> bool {
        !self.are_stopped && self.get(conn).is_none_or(|c| !c.paused)
    }

    /// Pauses all present and future connections for good.
    pub(crate) fn stop_deliveries(&mut self) {
        self.are_stopped = true;
    }

    /// Returns `true` after [`Self::stop_deliveries`].
    pub(crate) fn are_deliveries_stopped(&self) -> bool {
        self.are_stopped
    }

    /// Starts to track a connection, so that its flow control state is recorded.
    pub(crate) fn register(&mut self, conn: ConnId) {
        self.entry(conn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_state_is_small() {
        let size = size_of::<ConnectionState>();
        assert!(size <= 48, "{size} bytes for each connection with a subscription");
    }
}
