//! Tracks how far the broker has processed the commits of each log.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use storage::{Engine, LogId};

/// For each log, the offset after the last record whose commit the broker has processed.
#[derive(Debug, Default)]
pub(crate) struct CommitOffsets {
    ends: HashMap<LogId, u64>,
    /// The number of messages at each position whose delivery is not finished (ADR 49).
    holds: BTreeMap<(LogId, u64), usize>,
    /// For each log with transactions, the offset below which sessions get records only by reading the
    /// log, because commits do not arrive in the order in which their records become visible.
    unordered: HashMap<LogId, u64>,
    /// The number of logs that were deleted since their entries were last removed.
    deleted: usize,
}

impl CommitOffsets {
    /// Marks the records that a log has at startup as processed.
    pub(crate) fn open(&mut self, engine: &dyn Engine, log: LogId) {
        self.ends.insert(log, self.handled(engine, log));
    }

    /// Notes that a log is being deleted. Its commits in flight can still advance it, so the entries of
    /// logs that no longer exist are removed later, when they can be half of all entries.
    pub(crate) fn on_log_deleted(&mut self, exists: impl Fn(LogId) -> bool) {
        self.deleted += 1;
        if self.deleted * 2 > self.ends.len() {
            self.deleted = 0;
            self.ends.retain(|log, _| exists(*log));
            self.unordered.retain(|log, _| exists(*log));
        }
    }

    /// Returns the offset below which every record has reached the cursors of all its sessions.
    pub(crate) fn get(&self, log: LogId) -> u64 {
        self.end(log).min(self.first_held(log))
    }

    /// Returns the position of the oldest message whose delivery is not finished, or `u64::MAX`.
    pub(crate) fn first_held(&self, log: LogId) -> u64 {
        if self.holds.is_empty() {
            return u64::MAX;
        }
        let first = self.holds.range((log, 0)..=(log, u64::MAX)).next();
        first.map_or(u64::MAX, |((_, offset), _)| *offset)
    }

    /// Keeps cursors from passing a position on their own until [`Self::release`] is called.
    pub(crate) fn hold(&mut self, log: LogId, offset: u64) {
        *self.holds.entry((log, offset)).or_default() += 1;
    }

    pub(crate) fn release(&mut self, log: LogId, offset: u64) {
        if let Some(count @ 2..) = self.holds.remove(&(log, offset)) {
            self.holds.insert((log, offset), count - 1);
        }
    }

    /// Sets the offset below which sessions must read the records of a log themselves.
    pub(crate) fn set_unordered(&mut self, log: LogId, below: u64) {
        self.unordered.insert(log, below);
    }

    /// Returns the offset from which sessions must read the log to get the record at `offset`, or
    /// `None` if it can be delivered directly.
    pub(crate) fn catch_up_from(&self, log: LogId, offset: u64) -> Option<u64> {
        let is_unordered = !self.unordered.is_empty()
            && self.unordered.get(&log).is_some_and(|below| offset < *below);
        is_unordered.then(|| self.first_held(log).min(offset))
    }

    /// Returns the processed offset, or 0 for a new log without a commit.
    pub(crate) fn end(&self, log: LogId) -> u64 {
        self.ends.get(&log).copied().unwrap_or_default()
    }

    /// Returns the processed offset, or the end of a new log without a commit.
    pub(crate) fn handled(&self, engine: &dyn Engine, log: LogId) -> u64 {
        let end = || engine.bounds(log).map_or(0, |bounds| bounds.end);
        self.ends.get(&log).copied().unwrap_or_else(end)
    }

    /// Records that the commit ending with the record at `last` was processed.
    pub(crate) fn advance(&mut self, log: LogId, last: u64) {
        let processed = self.ends.entry(log).or_default();
        *processed = (*processed).max(last + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_logs_leave_no_growing_number_of_entries() {
        let mut commits = CommitOffsets::default();
        let kept = LogId(0);
        commits.advance(kept, 6);
        for log in (1..1_000).map(LogId) {
            commits.advance(log, 0);
            commits.set_unordered(log, 1);
            commits.on_log_deleted(|other| other == kept || other == log);
            commits.advance(log, 1);
            assert!(commits.ends.len() < 10 && commits.unordered.len() < 10, "{commits:?}");
        }
        assert_eq!(commits.end(kept), 7);
    }
}
