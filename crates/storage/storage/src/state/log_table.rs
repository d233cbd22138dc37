//! The table of all logs, keyed by id.
//!
//! Logs are stored in fixed-size chunks, so they need no individual allocations and never move when
//! the table grows. A hash table of slot numbers adds about ten bytes per log.

use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashTable};

use super::Location;
use super::log::Log;
use super::mutation::LogRow;
use crate::engine::LogId;

/// The number of logs per chunk. A chunk must be larger than the 64 KiB blocks read at startup.
/// Smaller chunks would be allocated inside freed blocks and waste the rest of them.
const CHUNK: usize = 512;

/// A memory-efficient map from [`LogId`] to log state.
#[derive(Debug, smart_default::SmartDefault)]
pub(super) struct LogTable<P> {
    slots: HashTable<u32>,
    chunks: Chunks<P>,
    /// The unused slots.
    free: Vec<u32>,
    hasher: DefaultHashBuilder,
}

#[derive(Debug, smart_default::SmartDefault)]
struct Chunks<P>(Vec<Vec<Option<Log<P>>>>);

impl<P> Chunks<P> {
    fn get(&self, slot: u32) -> Option<&Log<P>> {
        let slot = slot as usize;
        self.0.get(slot / CHUNK)?.get(slot % CHUNK)?.as_ref()
    }

    fn get_mut(&mut self, slot: u32) -> Option<&mut Option<Log<P>>> {
        let slot = slot as usize;
        self.0.get_mut(slot / CHUNK)?.get_mut(slot % CHUNK)
    }

    fn push(&mut self, log: Log<P>) -> u32 {
        if self.0.last().is_none_or(|chunk| chunk.len() == CHUNK) {
            self.0.push(Vec::with_capacity(CHUNK));
        }
        let before = (self.0.len() - 1) * CHUNK;
        let chunk = self.0.last_mut().expect("a chunk with a free slot exists");
        chunk.push(Some(log));
        u32::try_from(before + chunk.len() - 1).expect("fewer logs than 2^32")
    }
}

impl<P: Location> LogTable<P> {
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    fn slot(&self, id: LogId) -> Option<u32> {
        let matches = |slot: &u32| self.chunks.get(*slot).is_some_and(|log| log.row.log == id);
        self.slots.find(self.hasher.hash_one(id), matches).copied()
    }

    pub(super) fn contains(&self, id: LogId) -> bool {
        self.slot(id).is_some()
    }

    pub(super) fn get(&self, id: LogId) -> Option<&Log<P>> {
        self.chunks.get(self.slot(id)?)
    }

    pub(super) fn get_mut(&mut self, id: LogId) -> Option<&mut Log<P>> {
        let slot = self.slot(id)?;
        self.chunks.get_mut(slot)?.as_mut()
    }

    /// Returns the log, creating it if necessary.
    pub(super) fn get_or_insert(&mut self, id: LogId) -> &mut Log<P> {
        let slot = self.slot(id).unwrap_or_else(|| self.insert(Log::new(LogRow::none(id))));
        let log = self.chunks.get_mut(slot).and_then(Option::as_mut);
        log.expect("an indexed slot contains a log")
    }

    /// Adds a log that is not in the table, and returns its slot.
    fn insert(&mut self, log: Log<P>) -> u32 {
        let hash = self.hasher.hash_one(log.row.log);
        let slot = match self.free.pop() {
            Some(slot) => {
                let free = self.chunks.get_mut(slot);
                *free.expect("a free slot belongs to a chunk") = Some(log);
                slot
            }
            None => self.chunks.push(log),
        };

        let chunks = &self.chunks;
        let hasher = &self.hasher;
        self.slots.insert_unique(hash, slot, |slot| {
            chunks.get(*slot).map_or(0, |log| hasher.hash_one(log.row.log))
        });
        slot
    }

    pub(super) fn remove(&mut self, id: LogId) -> Option<Log<P>> {
        let chunks = &self.chunks;
        let matches = |slot: &u32| chunks.get(*slot).is_some_and(|log| log.row.log == id);
        let found = self.slots.find_entry(self.hasher.hash_one(id), matches).ok()?;
        let (slot, _) = found.remove();
        self.free.push(slot);
        self.chunks.get_mut(slot)?.take()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Log<P>> {
        self.chunks.0.iter().flatten().flatten()
    }

    /// Iterates over the ids of all logs.
    pub(super) fn ids(&self) -> impl Iterator<Item = LogId> {
        self.iter().map(|log| log.row.log)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn log_table_finds_logs_and_reuses_slots() {
        let mut logs = LogTable::<Bytes>::default();
        let ids = || (0..1000_u64).map(|n| LogId(n * n));
        for _ in 0..2 {
            for id in ids() {
                logs.get_or_insert(id).row.next = id.0 + 1;
            }
            assert!(ids().all(|id| logs.get(id).is_some_and(|log| log.row.next == id.0 + 1)));
            assert!(!logs.contains(LogId(2)) && logs.remove(LogId(2)).is_none());
            assert_eq!((logs.len(), logs.iter().count()), (1000, 1000));
            for id in ids().filter(|id| id.0 % 2 == 0) {
                assert_eq!(logs.remove(id).map(|log| log.row.log), Some(id));
            }
            assert!(ids().all(|id| logs.contains(id) == (id.0 % 2 == 1)));
            assert_eq!((logs.len(), logs.ids().count()), (500, 500));
            assert!(logs.chunks.0.len() <= 1000_usize.div_ceil(CHUNK));
        }
    }
}
