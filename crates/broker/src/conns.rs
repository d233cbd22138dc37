//! What connections hold: subscriptions, consumers, windows, deliveries not yet settled.

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::num::NonZero;
use std::sync::RwLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use hashbrown::hash_table::Entry;
use hashbrown::{DefaultHashBuilder, HashMap, HashSet, HashTable};
use model::filter::Filter;
use model::record::Exchange;
use protocol::{ConnId, DeliveryTag};

use crate::queues::QueueEntry;
use crate::replay::RetainedDeliveries;
use crate::router::{RouteTarget, Router};

/// One connection that holds something.
#[derive(Debug)]
pub(crate) struct ConnectionState {
    id: ConnId,
    /// Sorted by number: most connections have one.
    pub(crate) subscriptions: Vec<ActiveSubscription>,
    /// The session that it claimed.
    session: Option<NonZero<u64>>,
    /// That session's owner has yet to let go of it.
    attaching: bool,
    /// It takes nothing more at present: queues, cursors and last values push no more.
    pub(crate) paused: bool,
    pub(crate) rare: Option<Box<ConsumerState>>,
}

/// What only consumers of queues and cursors have.
#[derive(Debug, Default)]
pub(crate) struct ConsumerState {
    /// Consumer number -> queue.
    pub(crate) consumers: HashMap<u32, u64>,
    /// Number -> group cursor.
    pub(crate) cursors: HashMap<u32, u64>,
    pub(crate) windows: HashMap<u32, PrefetchWindow>,
    /// Queues that go with the connection.
    pub(crate) exclusive: BTreeSet<u64>,
    pub(crate) unsettled: HashMap<DeliveryTag, UnackedDelivery>,
    /// Those of them that its session has held since an earlier connection.
    pub(crate) inherited: Vec<DeliveryTag>,
    /// Last values for new subscriptions.
    pub(crate) replays: RetainedDeliveries,
}

/// A subscription as it stands in the router.
#[derive(Debug)]
pub(crate) struct ActiveSubscription {
    pub(crate) number: u32,
    pub(crate) exchange: Exchange,
    pub(crate) filter: Filter,
    pub(crate) target: RouteTarget,
}

impl ActiveSubscription {
    pub(crate) fn remove_from(&self, router: &mut Router) {
        router.remove(&self.exchange, &self.filter, &self.target);
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PrefetchWindow {
    /// 0 = no limit.
    pub(crate) size: u32,
    pub(crate) used: u32,
}

impl PrefetchWindow {
    pub(crate) fn is_open(self) -> bool {
        self.size == 0 || self.used < self.size
    }
}

/// A delivery from a queue.
#[derive(Debug)]
pub(crate) struct UnackedDelivery {
    pub(crate) queue: u64,
    pub(crate) entry: QueueEntry,
    pub(crate) windows: Vec<u32>,
}

/// Connections that take nothing more at present, for a look without the core's lock.
#[derive(Debug, Default)]
pub(crate) struct PausedConnections {
    count: AtomicUsize,
    conns: RwLock<HashSet<ConnId>>,
}

impl PausedConnections {
    pub(crate) fn set(&self, conn: ConnId, paused: bool) {
        let mut conns = self.conns.write().expect("no panic under this lock");
        if paused {
            conns.insert(conn);
        } else {
            conns.remove(&conn);
        }
        self.count.store(conns.len(), Ordering::Relaxed);
    }

    pub(crate) fn contains(&self, conn: ConnId) -> bool {
        self.count.load(Ordering::Relaxed) > 0
            && self.conns.read().expect("no panic under this lock").contains(&conn)
    }
}

/// All connections that hold something.
///
/// Each knows its own number, so that a place in the table, of which nearly half may be empty, is no
/// larger than a pointer.
#[derive(Debug, Default)]
pub(crate) struct ConnectionStates {
    table: HashTable<Box<ConnectionState>>,
    hasher: DefaultHashBuilder,
}

impl ConnectionStates {
    pub(crate) fn get(&self, conn: ConnId) -> Option<&ConnectionState> {
        self.table.find(self.hasher.hash_one(conn), |c| c.id == conn).map(Box::as_ref)
    }

    pub(crate) fn get_mut(&mut self, conn: ConnId) -> Option<&mut ConnectionState> {
        self.table.find_mut(self.hasher.hash_one(conn), |c| c.id == conn).map(Box::as_mut)
    }

    pub(crate) fn entry(&mut self, conn: ConnId) -> &mut ConnectionState {
        let Self { table, hasher } = self;
        let entry = table.entry(hasher.hash_one(conn), |c| c.id == conn, |c| hasher.hash_one(c.id));
        match entry {
            Entry::Occupied(found) => found.into_mut(),
            Entry::Vacant(place) => place.insert(Box::new(ConnectionState::new(conn))).into_mut(),
        }
    }

    fn rares(&self) -> impl Iterator<Item = (ConnId, &ConsumerState)> {
        self.table.iter().filter_map(|conn| Some((conn.id, conn.rare.as_deref()?)))
    }

    pub(crate) fn rare(&mut self, conn: ConnId) -> &mut ConsumerState {
        self.entry(conn).rare.get_or_insert_default()
    }

    pub(crate) fn rare_of(&mut self, conn: ConnId) -> Option<&mut ConsumerState> {
        self.get_mut(conn)?.rare.as_deref_mut()
    }

    pub(crate) fn remove(&mut self, conn: ConnId) -> Option<ConnectionState> {
        let found = self.table.find_entry(self.hasher.hash_one(conn), |c| c.id == conn).ok()?;
        Some(*found.remove().0)
    }

    /// All consumers: connection, number, queue.
    pub(crate) fn consuming(&self) -> impl Iterator<Item = (ConnId, u32, u64)> {
        self.rares()
            .flat_map(|(id, rare)| rare.consumers.iter().map(move |(n, queue)| (id, *n, *queue)))
    }

    /// Of some connections that hold something, with their sessions.
    pub(crate) fn with_sessions(&self, of: impl Fn(ConnId) -> bool) -> Vec<(ConnId, Option<u64>)> {
        let subscription = self.table.iter().filter(|conn| of(conn.id));
        subscription.map(|conn| (conn.id, conn.session())).collect()
    }

    /// Members of cursors: connection, number.
    pub(crate) fn members(&self) -> impl Iterator<Item = (ConnId, u32)> {
        self.rares().flat_map(|(id, rare)| rare.cursors.keys().map(move |number| (id, *number)))
    }

    /// What subscriptions, consumers and unsettled deliveries take, about.
    pub(crate) fn memory(&self) -> usize {
        /// A subscription in the router and here; an unsettled delivery with its place in a map.
        const SUBSCRIPTION: usize = 400;
        const UNSETTLED: usize = 2 * size_of::<(DeliveryTag, UnackedDelivery)>();
        let of = |conn: &ConnectionState| {
            let rare = conn.rare.as_deref().map_or(0, |rare| {
                size_of::<ConsumerState>()
                    + rare.unsettled.len() * UNSETTLED
                    + (rare.consumers.len() + rare.windows.len() + rare.cursors.len()) * 32
            });
            size_of::<ConnectionState>()
                + 2 * size_of::<Box<ConnectionState>>()
                + conn.subscriptions.len() * SUBSCRIPTION
                + rare
        };
        self.table.iter().map(|conn| of(conn)).sum()
    }

    /// Whether queues and cursors may push to it.
    pub(crate) fn is_ready(&self, conn: ConnId) -> bool {
        self.get(conn).is_none_or(|c| !c.paused)
    }
}

impl ConnectionState {
    fn new(id: ConnId) -> Self {
        let subscriptions = Vec::new();
        Self { id, subscriptions, session: None, attaching: false, paused: false, rare: None }
    }

    /// The session that it owns.
    pub(crate) fn session(&self) -> Option<u64> {
        self.session.filter(|_| !self.attaching).map(NonZero::get)
    }

    /// The session that it waits for.
    pub(crate) fn pending_session(&self) -> Option<u64> {
        self.session.filter(|_| self.attaching).map(NonZero::get)
    }

    /// It owns a session, or `waits` for it.
    pub(crate) fn attach(&mut self, session: u64, attaching: bool) {
        (self.session, self.attaching) = (NonZero::new(session), attaching);
    }

    /// It owns no session any more; the one that it did.
    pub(crate) fn detach(&mut self) -> Option<u64> {
        let owned = self.session();
        if owned.is_some() {
            self.session = None;
        }
        owned
    }

    /// Adds a subscription; the one that it replaces.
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

    /// Whether it has a subscription of this number.
    pub(crate) fn has_subscription(&self, number: u32) -> bool {
        self.subscriptions.binary_search_by_key(&number, |subscription| subscription.number).is_ok()
    }

    /// Whether it has a consumer of this number.
    pub(crate) fn consumes(&self, number: u32) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.consumers.contains_key(&number))
    }

    /// Takes a subscription out.
    pub(crate) fn remove_subscription(&mut self, number: u32) -> Option<ActiveSubscription> {
        let at = self.subscriptions.binary_search_by_key(&number, |h| h.number).ok()?;
        Some(self.subscriptions.remove(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_that_holds_something_is_small() {
        let size = size_of::<ConnectionState>();
        assert!(size <= 56, "{size} bytes for each connection with a subscription");
    }
}
