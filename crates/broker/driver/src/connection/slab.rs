//! The connections of one worker, indexed by slot.

use std::collections::BTreeSet;

use broker_api::ConnId;

use crate::connection::Connection;

/// The number of slots per page.
const PAGE_SLOTS: usize = 4_096;

/// A slab of connections. A slot's generation increases each time the slot is freed.
#[derive(Debug, Default)]
pub(crate) struct Slab {
    /// All pages but the last have [`PAGE_SLOTS`] entries. Growth copies at most one page.
    pages: Vec<Vec<SlabEntry>>,
    len: u32,
    free: Vec<u32>,
    /// The slots that both a socket and the shard router still use.
    retained: BTreeSet<u32>,
}

#[derive(Debug, Default)]
struct SlabEntry {
    generation: u32,
    connection: Option<Connection>,
}

impl Slab {
    /// Returns the slot and generation that the next connection will get.
    pub(crate) fn vacant(&mut self) -> (u32, u32) {
        match self.free.last() {
            Some(&slot) => (slot, self.generation(slot)),
            None => (self.len, 0),
        }
    }

    /// Inserts a connection into the slot that [`Self::vacant`] returns.
    pub(crate) fn insert(&mut self, connection: Connection) {
        if let Some(entry) = self.free.pop().and_then(|slot| self.entry_mut(slot)) {
            entry.connection = Some(connection);
            return;
        }
        self.push(Some(connection));
    }

    /// Takes a slot for a connection of another node, and returns it with its generation.
    #[cfg(feature = "cluster")]
    pub(crate) fn reserve(&mut self) -> (u32, u32) {
        let vacant = self.vacant();
        if self.free.pop().is_none() {
            self.push(None);
        }
        vacant
    }

    /// Keeps an occupied slot until it is both removed and released.
    #[cfg(feature = "cluster")]
    pub(crate) fn retain(&mut self, slot: u32) {
        self.retained.insert(slot);
    }

    /// Ends one use of a slot, and frees the slot if that was the last one.
    pub(crate) fn release(&mut self, slot: u32) {
        if !self.retained.remove(&slot)
            && let Some(entry) = self.entry_mut(slot)
        {
            entry.generation = entry.generation.wrapping_add(1);
            self.free.push(slot);
        }
    }

    fn push(&mut self, connection: Option<Connection>) {
        let page = self.len as usize / PAGE_SLOTS;
        self.pages.resize_with(page + 1, Vec::new);
        self.pages[page].push(SlabEntry { generation: 0, connection });
        self.len += 1;
    }

    #[inline]
    fn entry(&self, slot: u32) -> Option<&SlabEntry> {
        self.pages.get(slot as usize / PAGE_SLOTS)?.get(slot as usize % PAGE_SLOTS)
    }

    #[inline]
    fn entry_mut(&mut self, slot: u32) -> Option<&mut SlabEntry> {
        self.pages.get_mut(slot as usize / PAGE_SLOTS)?.get_mut(slot as usize % PAGE_SLOTS)
    }

    /// Frees a slot and returns its connection.
    pub(crate) fn remove(&mut self, slot: u32) -> Option<Connection> {
        let connection = self.entry_mut(slot)?.connection.take()?;
        self.release(slot);
        Some(connection)
    }

    /// Returns the connection in a slot.
    #[inline]
    pub(crate) fn get(&mut self, slot: u32) -> Option<&mut Connection> {
        self.entry_mut(slot)?.connection.as_mut()
    }

    /// Returns the connection with this id, or `None` if it has been removed.
    #[inline]
    pub(crate) fn find(&mut self, id: ConnId) -> Option<&mut Connection> {
        let entry = self.entry_mut(id.slot)?;
        if entry.generation == id.generation { entry.connection.as_mut() } else { None }
    }

    /// Returns the generation of a slot.
    pub(crate) fn generation(&self, slot: u32) -> u32 {
        self.entry(slot).map_or(0, |entry| entry.generation)
    }

    /// Returns the occupied slots.
    pub(crate) fn slots(&self) -> Vec<u32> {
        (0..)
            .zip(self.pages.iter().flatten())
            .filter(|(_, entry)| entry.connection.is_some())
            .map(|(slot, _)| slot)
            .collect()
    }

    /// Iterates over the slots from `first` on, each with its connection if it has one.
    pub(crate) fn iter_from(&self, first: u32) -> impl Iterator<Item = (u32, Option<&Connection>)> {
        (first..self.len).filter_map(|slot| Some((slot, self.entry(slot)?.connection.as_ref())))
    }

    /// Iterates over all connections.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.pages.iter().flatten().filter_map(|entry| entry.connection.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::transport::socket::Socket;

    #[test]
    fn slab_grows_without_moving_a_full_page() {
        let full = std::iter::repeat_with(SlabEntry::default).take(PAGE_SLOTS).collect();
        let mut slab = Slab { pages: vec![full], len: 4_096, ..Slab::default() };
        let address = slab.pages[0].as_ptr();
        let (slot, _) = slab.vacant();
        let (socket, _) = UnixStream::pair().expect("file descriptors are available");
        let socket = Socket::System(mio::net::TcpStream::from_std(OwnedFd::from(socket).into()));
        slab.insert(Connection::new(socket, None, None, 0));
        assert_eq!((slab.pages[0].as_ptr(), slab.slots()), (address, vec![slot]));
        assert!(slab.remove(slot).is_some() && slab.vacant() == (slot, 1));
    }
}
