//! The connections of one worker by their place.

use protocol::ConnId;

use super::connection::Connection;

/// Places for connections; a place that was used before has a higher generation.
#[derive(Debug, Default)]
pub(super) struct Slab {
    entries: Vec<SlabEntry>,
    free: Vec<u32>,
}

#[derive(Debug, Default)]
struct SlabEntry {
    generation: u32,
    connection: Option<Connection>,
}

impl Slab {
    /// The place that the next connection gets, and its generation.
    pub(super) fn vacant(&mut self) -> (u32, u32) {
        match self.free.last() {
            Some(&slot) => (slot, self.generation(slot)),
            None => (u32::try_from(self.entries.len()).expect("fewer places than sockets"), 0),
        }
    }

    /// Puts a connection in the vacant place.
    pub(super) fn insert(&mut self, connection: Connection) {
        match self.free.pop() {
            Some(slot) => self.entries[slot as usize].connection = Some(connection),
            None => self.entries.push(SlabEntry { generation: 0, connection: Some(connection) }),
        }
    }

    /// Empties a place.
    pub(super) fn remove(&mut self, slot: u32) -> Option<Connection> {
        let entry = self.entries.get_mut(slot as usize)?;
        let connection = entry.connection.take()?;
        entry.generation = entry.generation.wrapping_add(1);
        self.free.push(slot);
        Some(connection)
    }

    /// The connection in a place.
    pub(super) fn get(&mut self, slot: u32) -> Option<&mut Connection> {
        self.entries.get_mut(slot as usize)?.connection.as_mut()
    }

    /// The connection of this id, unless it is gone.
    pub(super) fn find(&mut self, id: ConnId) -> Option<&mut Connection> {
        let entry = self.entries.get_mut(id.slot as usize)?;
        if entry.generation == id.generation { entry.connection.as_mut() } else { None }
    }

    /// The generation of a place.
    pub(super) fn generation(&self, slot: u32) -> u32 {
        self.entries.get(slot as usize).map_or(0, |entry| entry.generation)
    }

    /// The places in use.
    pub(super) fn slots(&self) -> Vec<u32> {
        (0..)
            .zip(&self.entries)
            .filter(|(_, entry)| entry.connection.is_some())
            .map(|(slot, _)| slot)
            .collect()
    }

    /// Places from this one on, with their generation and who is there.
    pub(super) fn iter_from(
        &self,
        slot: u32,
    ) -> impl Iterator<Item = (u32, u32, Option<&Connection>)> {
        let entries = self.entries.get(slot as usize..).unwrap_or_default();
        (slot..).zip(entries).map(|(at, entry)| (at, entry.generation, entry.connection.as_ref()))
    }

    /// All connections.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Connection> {
        self.entries.iter().filter_map(|entry| entry.connection.as_ref())
    }
}
