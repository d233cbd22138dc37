//! The open connections of all HTTP listeners, with limits on their number and memory (ADR 107).
//!
//! At a limit, a connection is evicted. One with an authenticated request in progress never is, except
//! for a slow reader of server-sent events, which resumes when it reconnects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use model::budget::MemoryBudget;
use model::log_throttle::LogThrottle;
use node::os::memory_pool::{MemoryPool, PoolCharge};
use tokio::sync::Notify;

/// The percentage of the memory budget for the buffers of all connections.
const CONNECTIONS_PERCENT: u64 = 25;
/// The time that a new connection has to authenticate before it becomes the first to be evicted.
const LOGIN_GRACE: Duration = Duration::from_secs(1);

/// The states in which a connection can be evicted.
#[derive(Clone, Copy, Debug)]
enum Evictable {
    /// It has never authenticated, and has no complete request headers.
    Unauthenticated,
    /// It has a request whose caller is not known yet, or that needs no login.
    Unverified,
    /// It waits between the requests of an authenticated caller.
    Idle,
}

#[derive(Debug)]
struct Slot {
    peer: IpAddr,
    /// The time of the last activity.
    since: Instant,
    /// The number of requests in progress. A handler can outlive its response.
    requests: usize,
    authenticated_requests: usize,
    has_authenticated: bool,
    memory: PoolCharge,
    evicted: Arc<Notify>,
}

impl Slot {
    /// Returns `None` while the connection cannot be evicted.
    fn state(&self) -> Option<Evictable> {
        match (self.requests, self.has_authenticated) {
            (0, false) => Some(Evictable::Unauthenticated),
            (0, true) => Some(Evictable::Idle),
            _ if self.authenticated_requests == 0 => Some(Evictable::Unverified),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
struct SlotTable {
    next: u64,
    slots: BTreeMap<u64, Slot>,
    /// The slots in each [`Evictable`] state, the least recently active first.
    queues: [BTreeSet<(Instant, u64)>; 3],
}

impl SlotTable {
    fn insert(&mut self, number: u64, slot: Slot) {
        if let Some(state) = slot.state() {
            self.queues[state as usize].insert((slot.since, number));
        }
        self.slots.insert(number, slot);
    }

    fn remove(&mut self, number: u64) -> Option<Slot> {
        let slot = self.slots.remove(&number)?;
        if let Some(state) = slot.state() {
            self.queues[state as usize].remove(&(slot.since, number));
        }
        Some(slot)
    }

    /// Selects the connection to evict. New connections and logins in progress are spared while they
    /// are few, so that they do not evict each other from a table of idle connections.
    fn candidate(&self, now: Instant) -> Option<u64> {
        let [unauthenticated, unverified, idle] = &self.queues;
        let few = self.slots.len() / 8;
        let is_login_overdue =
            unauthenticated.first().is_some_and(|(since, _)| now >= *since + LOGIN_GRACE);

        let oldest = if is_login_overdue || unauthenticated.len() > few {
            unauthenticated.first()
        } else if unverified.len() > few {
            unverified.first()
        } else {
            [idle, unauthenticated, unverified].into_iter().find_map(BTreeSet::first)
        };
        oldest.map(|(_, number)| *number)
    }
}

/// The connections of the process, including those that cluster nodes have forwarded to it.
#[derive(Debug)]
pub(crate) struct Connections {
    table: Mutex<SlotTable>,
    memory: Arc<MemoryPool>,
    /// The part of `memory` that the buffers of slow readers must leave to other connections.
    reserved_bytes: usize,
    log: LogThrottle,
    pub(crate) evicted: AtomicU64,
    pub(crate) rejected: AtomicU64,
}

impl Connections {
    pub(crate) fn new(budget: &Arc<MemoryBudget>) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
            memory: MemoryPool::new(budget, CONNECTIONS_PERCENT),
            reserved_bytes: budget.share(CONNECTIONS_PERCENT, usize::MAX) / 4,
            log: LogThrottle::new(1),
            evicted: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
        })
    }

    fn lock(&self) -> MutexGuard<'_, SlotTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of open connections.
    pub(crate) fn count(&self) -> usize {
        self.lock().slots.len()
    }

    /// Returns the number of connections that have a request in progress.
    pub(crate) fn busy(&self) -> usize {
        let table = self.lock();
        let [unauthenticated, _, idle] = &table.queues;
        table.slots.len() - unauthenticated.len() - idle.len()
    }

    /// Adds a connection that needs `bytes`, or returns `None` if `limit` others cannot be evicted.
    pub(crate) fn open(
        self: &Arc<Self>,
        peer: IpAddr,
        bytes: usize,
        limit: usize,
    ) -> Option<Arc<Connection>> {
        // The charge comes first, so that the eviction also makes room for the new buffers.
        let memory = self.memory.charge(bytes);
        self.evict_beyond(limit - 1);
        let mut table = self.lock();
        if table.slots.len() >= limit {
            self.report(&self.rejected, peer, "rejected: all others have requests in progress");
            return None;
        }

        let number = table.next;
        table.next += 1;
        let evicted = Arc::<Notify>::default();
        let slot = Slot {
            peer,
            since: Instant::now(),
            requests: 0,
            authenticated_requests: 0,
            has_authenticated: false,
            memory,
            evicted: evicted.clone(),
        };
        table.insert(number, slot);
        Some(Arc::new(Connection {
            all: self.clone(),
            number,
            evicted,
            is_renewed: false.into(),
            is_resumable: false.into(),
        }))
    }

    /// Evicts connections until at most `limit` remain and their buffers fit their share.
    pub(crate) fn evict_beyond(&self, limit: usize) {
        let mut table = self.lock();
        loop {
            let event = if table.slots.len() > limit {
                "closed: http.max_connections or the open file limit is reached"
            } else if !self.memory.has_room(0) {
                "closed: the connections use their whole share of memory.budget"
            } else {
                return;
            };

            let candidate = table.candidate(Instant::now());
            let Some(slot) = candidate.and_then(|number| table.remove(number)) else { return };
            slot.evicted.notify_one();
            self.report(&self.evicted, slot.peer, event);
        }
    }

    fn report(&self, counter: &AtomicU64, peer: IpAddr, event: &str) {
        counter.fetch_add(1, Ordering::Relaxed);
        if let Some(suppressed) = self.log.admit(driver::read_clocks().unix_ms) {
            tracing::warn!(%peer, suppressed, "HTTP connection {event}");
        }
    }
}

/// The slot of one connection, which is released on drop.
#[derive(Debug)]
pub(crate) struct Connection {
    all: Arc<Connections>,
    number: u64,
    evicted: Arc<Notify>,
    is_renewed: AtomicBool,
    is_resumable: AtomicBool,
}

impl Connection {
    fn on_activity(&self, change: impl FnOnce(&mut Slot)) {
        let mut table = self.all.lock();
        if let Some(mut slot) = table.remove(self.number) {
            change(&mut slot);
            table.insert(self.number, Slot { since: Instant::now(), ..slot });
        }
    }

    pub(crate) fn begin_request(&self) {
        self.on_activity(|slot| slot.requests += 1);
    }

    pub(crate) fn authenticate_request(&self) {
        self.on_activity(|slot| {
            slot.authenticated_requests += 1;
            slot.has_authenticated = true;
        });
    }

    pub(crate) fn end_request(&self, was_authenticated: bool) {
        self.on_activity(|slot| {
            slot.requests -= 1;
            if was_authenticated {
                slot.authenticated_requests -= 1;
            }
        });
    }

    /// Restarts the time limit, because an upload has made progress.
    pub(crate) fn renew(&self) {
        self.is_renewed.store(true, Ordering::Relaxed);
        self.on_activity(|_| {});
    }

    /// Returns `true` once after [`Self::renew`].
    pub(crate) fn take_renewal(&self) -> bool {
        self.is_renewed.swap(false, Ordering::Relaxed)
    }

    /// Returns the charged bytes.
    pub(crate) fn memory(&self) -> usize {
        self.all.lock().slots.get(&self.number).map_or(0, |slot| slot.memory.bytes())
    }

    /// Notes whether the client can resume its current request on another connection.
    pub(crate) fn set_resumable(&self, is_resumable: bool) {
        self.is_resumable.store(is_resumable, Ordering::Relaxed);
    }

    /// Charges the growth of a buffer, which can evict this connection or others.
    pub(crate) fn grow(&self, bytes: usize) {
        let Connections { memory, reserved_bytes, evicted, .. } = &*self.all;
        if self.is_resumable.load(Ordering::Relaxed) && !memory.has_room(bytes + reserved_bytes) {
            let Some(slot) = self.all.lock().remove(self.number) else { return };
            slot.evicted.notify_one();
            let event =
                "closed: it reads its events slowly, and memory.budget has no room for them";
            return self.all.report(evicted, slot.peer, event);
        }

        if let Some(slot) = self.all.lock().slots.get_mut(&self.number) {
            slot.memory.set(slot.memory.bytes() + bytes);
        }
        self.all.evict_beyond(usize::MAX);
    }

    /// Completes when the connection must close.
    pub(crate) async fn evicted(&self) {
        self.evicted.notified().await;
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.all.lock().remove(self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(all: &Arc<Connections>, limit: usize) -> Option<Arc<Connection>> {
        all.open([10, 0, 0, 1].into(), 1, limit)
    }

    fn running(all: &Arc<Connections>) -> Arc<Connection> {
        let connection = open(all, 100).unwrap();
        connection.begin_request();
        connection.authenticate_request();
        connection
    }

    #[test]
    fn new_connection_is_evicted_before_idle_ones_only_after_its_grace() {
        let all = Connections::new(&Arc::default());
        let idle: Vec<_> = (0..16).map(|_| running(&all)).collect();
        idle.iter().for_each(|connection| connection.end_request(true));
        let began = Instant::now();
        let new = open(&all, 100).unwrap();
        assert_eq!(all.lock().candidate(began), Some(idle[0].number));
        assert_eq!(all.lock().candidate(Instant::now() + LOGIN_GRACE), Some(new.number));
    }

    #[test]
    fn slow_reader_is_evicted_instead_of_an_idle_connection() {
        let all = Connections::new(&Arc::new(MemoryBudget::new(400)));
        let idle = running(&all);
        idle.end_request(true);
        let reader = running(&all);
        reader.set_resumable(true);

        reader.grow(50);
        assert_eq!(reader.memory(), 51);
        reader.grow(50);
        assert_eq!((reader.memory(), idle.memory()), (0, 1));
    }

    #[test]
    fn authenticated_request_is_evicted_neither_for_a_slot_nor_for_memory() {
        let all = Connections::new(&Arc::new(MemoryBudget::new(400)));
        let busy = running(&all);
        let silent = open(&all, 2).unwrap();
        busy.grow(200);
        assert_eq!((busy.memory(), silent.memory()), (201, 0));
        assert!(open(&all, 1).is_none());
    }
}
