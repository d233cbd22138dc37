//! Tracks how far the broker has processed the commits of each log.

use hashbrown::HashMap;
use storage::{Engine, LogId};

/// For each log, the offset after the last record whose commit the broker has processed.
#[derive(Debug, Default)]
pub(crate) struct CommitOffsets(HashMap<LogId, u64>);

impl CommitOffsets {
    /// Marks the records that a log has at startup as processed.
    pub(crate) fn open(&mut self, engine: &dyn Engine, log: LogId) {
        self.0.insert(log, self.handled(engine, log));
    }

    /// Returns the processed offset, or 0 for a new log without a commit.
    pub(crate) fn get(&self, log: LogId) -> u64 {
        self.0.get(&log).copied().unwrap_or_default()
    }

    /// Returns the processed offset, or the end of a new log without a commit.
    pub(crate) fn handled(&self, engine: &dyn Engine, log: LogId) -> u64 {
        let end = || engine.bounds(log).map_or(0, |bounds| bounds.end);
        self.0.get(&log).copied().unwrap_or_else(end)
    }

    /// Records that the commit ending with the record at `last` was processed.
    pub(crate) fn advance(&mut self, log: LogId, last: u64) {
        let processed = self.0.entry(log).or_default();
        *processed = (*processed).max(last + 1);
    }
}
