//! Room for connections: how many there may be in all, and at ports with a limit of their own.

use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};

use broker::Quota;

/// Connections at a time that are told by their protocol that their port is full; others are closed
/// without a word, so that nobody takes the room of other ports with them.
const MAX_OVER_LIMIT: usize = 64;

/// How a connection counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Admission {
    /// The port that it came to; 0 = none.
    pub port: u16,
    /// It is one too many there: nobody is let in on it.
    pub over_limit: bool,
}

/// The most connections that a port takes at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortLimit {
    /// The port.
    pub port: u16,
    /// So many.
    pub connections: u32,
}

impl FromStr for PortLimit {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (port, connections) = text.split_once('=').ok_or(())?;
        let (port, connections) = (port.trim().parse(), connections.trim().parse());
        Ok(Self { port: port.map_err(drop)?, connections: connections.map_err(drop)? })
    }
}

impl fmt::Display for PortLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.port, self.connections)
    }
}

/// How much there may be; may be changed while the driver runs.
#[derive(Debug, Default)]
pub struct ConnectionLimits {
    /// Connections at a time. Those that are there stay.
    pub max_connections: AtomicUsize,
    /// Bytes of live messages that wait for one connection.
    pub max_pending_bytes: AtomicUsize,
    /// Requests of one connection that wait for their answer.
    pub max_inflight_requests: AtomicU32,
    /// Ports with the rates that each connection there has at most.
    pub port_rates: RwLock<Vec<(u16, Quota)>>,
}

impl ConnectionLimits {
    /// What a connection to a port may do that has this quota.
    pub(super) fn effective_quota(&self, port: u16, quota: Quota) -> Quota {
        let rates = self.port_rates.read().expect("no panic under this lock");
        let matching = rates.iter().filter(|(at, _)| *at == port);
        matching.fold(quota, |quota, (_, rates)| quota.and(*rates))
    }
}

/// Counts connections.
#[derive(Debug)]
pub(super) struct ConnectionLimiter {
    limits: Arc<ConnectionLimits>,
    open: AtomicUsize,
    ports: Vec<(PortLimit, AtomicUsize)>,
    over_limit: AtomicUsize,
}

impl ConnectionLimiter {
    pub(super) fn new(limits: Arc<ConnectionLimits>, ports: &[PortLimit]) -> Self {
        let ports = ports.iter().map(|limit| (*limit, AtomicUsize::new(0))).collect();
        Self { limits, open: AtomicUsize::new(0), ports, over_limit: AtomicUsize::new(0) }
    }

    /// Counts a new connection to a port; `None` if there is no room for it.
    pub(super) fn acquire(&self, port: u16) -> Option<Admission> {
        try_increment(&self.open, self.limits.max_connections.load(Ordering::Relaxed))
            .then_some(())?;
        let over_limit = self
            .port_entry(port)
            .is_some_and(|(limit, open)| !try_increment(open, limit.connections as usize));
        if over_limit && !try_increment(&self.over_limit, MAX_OVER_LIMIT) {
            decrement(&self.open);
            return None;
        }
        Some(Admission { port, over_limit })
    }

    /// A connection was closed or never taken: there is room for another one.
    pub(super) fn release(&self, admission: Admission) {
        decrement(&self.open);
        if admission.over_limit {
            decrement(&self.over_limit);
        } else if let Some((_, open)) = self.port_entry(admission.port) {
            decrement(open);
        }
    }

    fn port_entry(&self, port: u16) -> Option<&(PortLimit, AtomicUsize)> {
        self.ports.iter().find(|(limit, _)| limit.port == port)
    }
}

/// Counts one more, unless there are so many already.
fn try_increment(count: &AtomicUsize, max: usize) -> bool {
    let more = |count: usize| (count < max).then_some(count + 1);
    count.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok()
}

fn decrement(count: &AtomicUsize) {
    count.fetch_sub(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limiter(connections: usize, ports: &[PortLimit]) -> ConnectionLimiter {
        let limits =
            ConnectionLimits { max_connections: connections.into(), ..ConnectionLimits::default() };
        ConnectionLimiter::new(Arc::new(limits), ports)
    }

    #[test]
    fn a_port_that_is_full_takes_no_room_from_others() {
        let limiter = limiter(1_000, &[PortLimit { port: 1883, connections: 1 }]);
        let acquire = |port| limiter.acquire(port).map(|admission| admission.over_limit);
        let first = limiter.acquire(1883).expect("there is room");
        assert_eq!((first.over_limit, acquire(1883)), (false, Some(true)));
        limiter.release(first);
        assert_eq!(acquire(1883), Some(false), "who was refused takes nobody's place");
        for _ in 1..MAX_OVER_LIMIT {
            assert_eq!(acquire(1883), Some(true));
        }
        assert_eq!((acquire(1883), acquire(4222)), (None, Some(false)));
        assert_eq!(limiter.open.load(Ordering::Relaxed), 1 + MAX_OVER_LIMIT + 1);
    }

    #[test]
    fn there_are_no_more_than_there_may_be_in_all() {
        let limiter = limiter(1, &[]);
        let first = limiter.acquire(1883).expect("there is room");
        assert_eq!(limiter.acquire(4222), None);
        limiter.release(first);
        assert!(limiter.acquire(4222).is_some());
        limiter.limits.max_connections.store(2, Ordering::Relaxed);
        assert!(limiter.acquire(4222).is_some(), "there may be more now");
        assert_eq!(limiter.acquire(4222), None);
    }

    #[test]
    fn a_connection_has_the_lower_rate_of_its_user_and_its_port() {
        let rates = |messages_in, bytes_in| Quota { messages_in, bytes_in, ..Quota::default() };
        let port_rates = RwLock::new(vec![(1883, rates(Some(10), Some(1_000)))]);
        let limits = ConnectionLimits { port_rates, ..ConnectionLimits::default() };
        let user = rates(Some(50), Some(7));
        assert_eq!(limits.effective_quota(1883, user), rates(Some(10), Some(7)));
        assert_eq!(limits.effective_quota(8883, user), user);
    }
}
