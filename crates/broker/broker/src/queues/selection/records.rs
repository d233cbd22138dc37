//! Reads the messages of entries at any depth. The backlog itself caches only those near its head.

use std::sync::Arc;

use crate::context::Context;
use crate::queues::cache::{CacheShare, MessageCache};
use crate::queues::entry::QueueEntry;
use crate::streams::single_records::LoadedRecords;

/// The result of the latest read. It counts towards the cache of all queues.
#[derive(Debug)]
pub(super) struct RecordBuffer {
    loaded: LoadedRecords,
    share: CacheShare,
}

impl RecordBuffer {
    pub(super) fn new(cache: &Arc<MessageCache>) -> Self {
        Self { loaded: LoadedRecords::default(), share: CacheShare::of(cache) }
    }

    pub(super) fn replace(&mut self, loaded: LoadedRecords) {
        self.share.set(loaded.memory());
        self.loaded = loaded;
    }

    pub(super) fn clear(&mut self) {
        self.replace(LoadedRecords::default());
    }

    /// Gives the copy of an entry its message, unless its record is lost. `upcoming` returns this
    /// entry and those that are worth reading with it. They are the error if a load must read them.
    pub(super) fn supply(
        &mut self,
        cx: &mut impl Context,
        entry: &mut QueueEntry,
        upcoming: impl FnOnce() -> Vec<QueueEntry>,
    ) -> Result<(), Vec<QueueEntry>> {
        entry.supply_from(&self.loaded);
        if entry.unloaded().is_none() {
            return Ok(());
        }

        let upcoming = upcoming();
        let wanted: Vec<_> = upcoming.iter().filter_map(QueueEntry::unloaded).collect();
        let resident = LoadedRecords::read_resident(cx, &wanted);
        if resident.is_empty() {
            return Err(upcoming);
        }

        entry.supply_from(&resident);
        debug_assert!(entry.unloaded().is_none(), "a read covers at least its first record");
        self.replace(resident);
        // Reading and decoding take about one step for each byte.
        cx.add_turn_steps(self.share.bytes());
        Ok(())
    }
}
