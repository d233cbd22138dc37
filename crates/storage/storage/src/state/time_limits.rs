//! Tells a disk engine which uploads and erasures the applied writes have made necessary (ADR 114).
//!
//! A record is *dead* if it is neither visible nor pinned. Every cause of that ends in
//! `State::free`, so no feature has to request an erasure.

use super::log::Log;
use super::{Location, State};
use crate::engine::{LogId, Offset, WriteMode};

/// A time limit, rounded down to a minute times a power of two, so that few different ones exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeLimit(u32);

impl TimeLimit {
    /// The shortest limit in milliseconds. Lower ones are raised to it.
    pub const MIN_MS: u64 = 60_000 / 32;
    /// A limit of decades, so that the engine's own applies.
    const NONE: Self = Self(u32::BITS - 1);

    /// Rounds the limit of a log.
    pub fn of(limit_ms: Option<u64>) -> Self {
        limit_ms.map_or(Self::NONE, |ms| Self((ms / Self::MIN_MS).max(1).ilog2()).min(Self::NONE))
    }

    /// Returns the limit in milliseconds.
    pub fn as_millis(self) -> u64 {
        Self::MIN_MS << self.0
    }
}

/// A set of time limits.
#[derive(Clone, Copy, Debug, Default)]
pub struct TimeLimits(u32);

impl TimeLimits {
    pub(super) fn insert(&mut self, limit_ms: Option<u64>) {
        self.0 |= 1 << TimeLimit::of(limit_ms).0;
    }

    fn contains(self, limit: TimeLimit) -> bool {
        self.0 & (1 << limit.0) != 0
    }

    /// Iterates over the limits in milliseconds. `None` stands for the logs without a limit.
    pub fn millis(self) -> impl Iterator<Item = Option<u64>> {
        let limits = (0..u32::BITS).map(TimeLimit).filter(move |limit| self.contains(*limit));
        limits.map(|limit| (limit != TimeLimit::NONE).then(|| limit.as_millis()))
    }
}

/// The work that writes have caused, by the time limits of their logs.
#[derive(Clone, Copy, Debug, Default)]
pub struct TimedWork {
    /// The local retention of the logs that have new batches.
    pub uploads: TimeLimits,
    /// The erasure limits of the logs that have new dead records, and of the replaced rows.
    pub erasures: TimeLimits,
    /// A write has asked for an erasure that begins at once.
    pub is_erasure_requested: bool,
}

/// Returns `true` if a table belongs to the engine, so that its rows contain nothing to erase.
pub fn is_engine_table(table: &str) -> bool {
    matches!(table.split('.').next(), Some("" | "tier"))
}

impl<P: Location> Log<P> {
    /// Counts the offsets in `base..end` that are expired and not pinned.
    pub(super) fn dead_in(&self, base: Offset, end: Offset) -> u64 {
        if end <= base {
            return 0;
        }
        let deleted = &self.extra().deleted;
        let unpinned = &self.extra().unpinned;
        let log_start = if self.row.dropped { end } else { self.row.first.clamp(base, end) };
        // Cursors pin the records from `floor` on, except those in `unpinned`.
        let floor = self.floor().map_or(end, |floor| floor.clamp(base, end));

        // First ignore the queues. Below both bounds, offsets are trimmed and no cursor pins them.
        let below = log_start.min(floor) - base;
        let between = match log_start.cmp(&floor) {
            // No cursor pins these offsets, but only the deleted ones are expired.
            std::cmp::Ordering::Less => deleted.count(log_start, floor - 1),
            // These offsets are trimmed, but a cursor pins them unless they are unpinned.
            std::cmp::Ordering::Greater => unpinned.count(floor, log_start - 1),
            std::cmp::Ordering::Equal => 0,
        };
        // Above both bounds, an offset must be both unpinned and deleted.
        let first_unpinned = unpinned.next(log_start.max(floor));
        let above = std::iter::successors(first_unpinned, |offset| unpinned.next(offset + 1))
            .take_while(|offset| *offset < end)
            .filter(|offset| deleted.contains(*offset))
            .count() as u64;
        let dead_unless_queued = below + between + above;
        if dead_unless_queued == 0 {
            return 0;
        }

        // Then subtract those that a queue references.
        let is_dead_unless_queued = |offset: &Offset| {
            let is_expired = *offset < log_start || deleted.contains(*offset);
            is_expired && (*offset < floor || unpinned.contains(*offset))
        };
        let queued = self.referenced_offsets(base, end - 1).filter(is_dead_unless_queued).count();
        dead_unless_queued - queued as u64
    }
}

impl<P: Location> State<P> {
    /// Returns the work that has arisen since the last call.
    pub fn take_timed_work(&mut self) -> TimedWork {
        std::mem::take(&mut self.timed_work)
    }

    /// Returns the exact number of dead offsets in `base..=last`, with or without a stored record.
    pub fn dead_in(&self, id: LogId, base: Offset, last: Offset) -> u64 {
        self.logs.get(id).map_or(last - base + 1, |log| log.dead_in(base, last + 1))
    }

    /// Returns the erasure limit of a log, or `None` if nothing is left of the log.
    pub fn erasure_limit(&self, id: LogId) -> Option<TimeLimit> {
        self.logs.get(id).map(|log| TimeLimit::of(log.extra().policy.erase_within_ms))
    }

    /// Requests an erasure if `from..to` has a dead offset.
    pub(super) fn note_dead(&mut self, id: LogId, from: Offset, to: Offset) {
        // A dropped log can already be gone, and its erasure was requested then.
        let Some(log) = self.logs.get(id) else { return };
        let erasures = &mut self.timed_work.erasures;
        let limit_ms = log.extra().policy.erase_within_ms;
        if log.row.mode != WriteMode::Memory
            && !erasures.contains(TimeLimit::of(limit_ms))
            && log.dead_in(from, to.min(log.row.next)) > 0
        {
            erasures.insert(limit_ms);
        }
    }
}
