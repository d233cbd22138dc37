//! The open connections of all tenants and their addresses, as the I/O layer has reported them.
//!
//! The broker needs the addresses for bans and for the audit log. It cannot ask for them, because a
//! connection can be on another node (ADR 45).

use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use protocol::ConnId;

/// An open connection.
#[derive(Clone, Copy, Debug)]
struct Peer {
    generation: u32,
    /// `None` for a client inside the server.
    address: Option<IpAddr>,
}

/// The open connections, by worker and slot. The connection limit bounds the number of slots. No
/// other lock is taken under these locks.
#[derive(Debug, Default)]
pub(crate) struct Peers(Box<[Mutex<Vec<Option<Peer>>>]>);

impl Peers {
    /// Creates the table for the I/O workers and the in-process clients.
    pub(crate) fn new(workers: u16) -> Self {
        Self((0..=workers).map(|_| Mutex::default()).collect())
    }

    fn slots(&self, worker: u16) -> Option<MutexGuard<'_, Vec<Option<Peer>>>> {
        Some(self.0.get(usize::from(worker))?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn insert(&self, conn: ConnId, address: Option<IpAddr>) {
        let Some(mut slots) = self.slots(conn.worker) else { return };
        let slot = conn.slot as usize;
        if slots.len() <= slot {
            slots.resize(slot + 1, None);
        }
        slots[slot] = Some(Peer { generation: conn.generation, address });
    }

    pub(crate) fn remove(&self, conn: ConnId) {
        if let Some(mut slots) = self.slots(conn.worker)
            && let Some(slot) = slots.get_mut(conn.slot as usize)
        {
            slot.take_if(|peer| peer.generation == conn.generation);
        }
    }

    /// Returns the address of a connection, or `None` if it has none or is closed.
    pub(crate) fn address(&self, conn: ConnId) -> Option<IpAddr> {
        let peer = (*self.slots(conn.worker)?.get(conn.slot as usize)?)?;
        peer.address.filter(|_| peer.generation == conn.generation)
    }

    /// Returns the connections of a worker whose address satisfies a predicate.
    pub(crate) fn matching(&self, worker: u16, matches: impl Fn(IpAddr) -> bool) -> Vec<ConnId> {
        let Some(slots) = self.slots(worker) else { return Vec::new() };
        let conn = |(slot, peer): (u32, &Option<Peer>)| {
            let peer = peer.filter(|peer| peer.address.is_some_and(&matches))?;
            Some(ConnId { worker, slot, generation: peer.generation })
        };
        (0..).zip(slots.iter()).filter_map(conn).collect()
    }
}
