//! The connections of one worker, indexed by slot.

use protocol::ConnId;

use crate::connection::Connection;

/// A slab of connections. A slot's generation increases each time the slot is freed.
#[derive(Debug, Default)]
pub(crate) struct Slab {
    entries: Vec<SlabEntry>,
    free: Vec<u32>,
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
            None => {
                (u32::try_from(self.entries.len()).expect("the number of slots fits in u32"), 0)
            }
        }
    }

    /// Inserts a connection into the slot that [`Self::vacant`] returns.
    pub(crate) fn insert(&mut self, connection: Connection) {
        match self.free.pop() {
            Some(slot) => self.entries[slot as usize].connection = Some(connection),
            None => self.entries.push(SlabEntry { generation: 0, connection: Some(connection) }),
        }
    }

    /// Frees a slot and returns its connection.
    pub(crate) fn remove(&mut self, slot: u32) -> Option<Connection> {
        let entry = self.entries.get_mut(slot as usize)?;
        let connection = entry.connection.take()?;
        entry.generation = entry.generation.wrapping_add(1);
        self.free.push(slot);
        Some(connection)
    }

    /// Returns the connection in a slot.
    pub(crate) fn get(&mut self, slot: u32) -> Option<&mut Connection> {
        self.entries.get_mut(slot as usize)?.connection.as_mut()
    }

    /// Returns the connection with this id, or `None` if it has been removed.
    pub(crate) fn find(&mut self, id: ConnId) -> Option<&mut Connection> {
        let entry = self.entries.get_mut(id.slot as usize)?;
        if entry.generation == id.generation { entry.connection.as_mut() } else { None }
    }

    /// Returns the generation of a slot.
    pub(crate) fn generation(&self, slot: u32) -> u32 {
        self.entries.get(slot as usize).map_or(0, |entry| entry.generation)
    }

    /// Returns the occupied slots.
    pub(crate) fn slots(&self) -> Vec<u32> {
        (0..)
            .zip(&self.entries)
            .filter(|(_, entry)| entry.connection.is_some())
            .map(|(slot, _)| slot)
            .collect()
    }

    /// Iterates over the slots from `slot` on, with their generation and connection.
    pub(crate) fn iter_from(
        &self,
        slot: u32,
    ) -> impl Iterator<Item = (u32, u32, Option<&Connection>)> {
        let entries = self.entries.get(slot as usize..).unwrap_or_default();
        (slot..).zip(entries).map(|(at, entry)| (at, entry.generation, entry.connection.as_ref()))
    }

    /// Iterates over all connections.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.entries.iter().filter_map(|entry| entry.connection.as_ref())
    }
}
