//! The connections of one worker that wait for the rest of a small frame (ADR 36).
//!
//! Each of them holds too little to be ranked by size, but together they can fill the budget. They
//! are ranked by the age of the frame, so that clients that complete their frames are not closed.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use model::budget::MemoryBudget;

use crate::limits::memory::{is_large_share, is_tight, reaches};

/// The time for which a frame can be incomplete before its connection can be closed.
const GRACE: Duration = Duration::from_secs(1);

/// The shorter time that applies from [`CRITICAL_PERCENT`] of the budget, shortly before publishes
/// are rejected. A peer could otherwise keep the budget full by replacing its connections.
const CRITICAL_GRACE: Duration = Duration::from_millis(20);
const CRITICAL_PERCENT: u64 = 84;

/// The interval at which an idle worker checks the budget while it has too many incomplete frames.
const CHECK_INTERVAL: Duration = CRITICAL_GRACE;

/// The small incomplete frames of one worker.
#[derive(Debug, Default)]
pub(crate) struct IncompleteFrames {
    /// The start time and the buffered bytes of each frame.
    by_slot: HashMap<u32, (Instant, usize)>,
    by_age: BTreeSet<(Instant, u32)>,
    bytes: usize,
}

impl IncompleteFrames {
    /// Records the size of a connection's frame, which keeps its age. A size of 0 removes it.
    pub(crate) fn set(&mut self, slot: u32, bytes: usize, now: Instant) {
        if bytes == 0 {
            self.remove(slot);
            return;
        }
        let (_, before) = self.by_slot.entry(slot).or_insert_with(|| {
            self.by_age.insert((now, slot));
            (now, 0)
        });
        self.bytes = self.bytes - *before + bytes;
        *before = bytes;
    }

    /// Removes a connection's frame, if it has one.
    pub(crate) fn remove(&mut self, slot: u32) {
        if self.bytes > 0
            && let Some((since, bytes)) = self.by_slot.remove(&slot)
        {
            self.by_age.remove(&(since, slot));
            self.bytes -= bytes;
        }
    }

    /// Returns `true` if the frames hold a large share of this worker's part of the budget.
    fn is_excessive(&self, budget: &MemoryBudget, workers: usize) -> bool {
        self.bytes > 0 && is_large_share((self.bytes as u64) * (workers as u64), budget.limit())
    }

    /// Returns the longest time for which the worker can sleep, if the frames limit it.
    pub(crate) fn check_interval(&self, budget: &MemoryBudget, workers: usize) -> Option<Duration> {
        self.is_excessive(budget, workers).then_some(CHECK_INTERVAL)
    }

    /// Removes the oldest frame and returns its slot, if the connection must be closed.
    pub(crate) fn select(
        &mut self,
        budget: &MemoryBudget,
        workers: usize,
        now: Instant,
    ) -> Option<u32> {
        let &(since, slot) = self.by_age.first()?;
        let is_critical = reaches(budget.used(), CRITICAL_PERCENT, budget.limit());
        let grace = if is_critical { CRITICAL_GRACE } else { GRACE };
        let must_close = now >= since + grace
            && self.is_excessive(budget, workers)
            && is_tight(budget.used(), budget.limit());
        if !must_close {
            return None;
        }

        self.remove(slot);
        Some(slot)
    }
}

#[cfg(test)]
mod tests {
    use model::budget::MemoryClass;

    use super::*;

    #[test]
    fn oldest_frames_are_selected_only_while_they_cause_pressure() {
        let budget = MemoryBudget::new(100_000);
        let start = Instant::now();
        let mut frames = IncompleteFrames::default();
        let later = start + GRACE;
        for slot in 0..4 {
            frames.set(slot, 4000, start);
        }
        assert_eq!(frames.select(&budget, 1, later), None, "memory is not low");
        budget.set(MemoryClass::Connections, 80_000);
        assert_eq!(frames.select(&budget, 1, start), None, "the frames are new");
        // Slot 0 completes its frame and starts another one. Slot 1 only adds a byte.
        frames.remove(0);
        frames.set(0, 4000, later);
        frames.set(1, 4001, later);
        assert_eq!([(); 2].map(|()| frames.select(&budget, 1, later)), [Some(1), None]);
    }

    #[test]
    fn recent_frames_are_selected_before_publishes_are_rejected() {
        let budget = MemoryBudget::new(100_000);
        let start = Instant::now();
        let mut frames = IncompleteFrames::default();
        let later = start + CRITICAL_GRACE;
        frames.set(0, 20_000, start);
        budget.set(MemoryClass::Connections, 83_000);
        assert_eq!(frames.select(&budget, 1, later), None);
        budget.set(MemoryClass::Connections, 84_000);
        assert_eq!([start, later].map(|now| frames.select(&budget, 1, now)), [None, Some(0)]);
    }
}
