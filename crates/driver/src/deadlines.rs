//! When sessions want to be woken: at most one entry per connection, in an ordered set.
//!
//! An entry is moved only when a deadline comes nearer. One that moves away (each packet moves a
//! keep-alive) is left where it is: when it fires, the connection is asked for its deadline again.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

/// The time of an entry: milliseconds since the worker's start, which take half of an [`Instant`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tick(NonZeroU64);

/// The deadlines of one worker.
#[derive(Debug)]
pub(super) struct ConnectionTimers {
    start: Instant,
    entries: BTreeSet<(Tick, u32)>,
}

impl ConnectionTimers {
    /// No deadlines; `start` is before any that will be given.
    pub(super) fn new(start: Instant) -> Self {
        Self { start, entries: BTreeSet::new() }
    }

    /// Replaces the entry of a connection.
    pub(super) fn set(&mut self, slot: u32, old: Option<Tick>, new: Option<Tick>) {
        if let Some(old) = old {
            self.entries.remove(&(old, slot));
        }
        if let Some(new) = new {
            self.entries.insert((new, slot));
        }
    }

    /// The next connection whose entry is due; the entry is gone then.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<u32> {
        let &(tick, slot) = self.entries.first()?;
        if self.instant(tick) > now {
            return None;
        }
        self.entries.pop_first();
        Some(slot)
    }

    /// When the next entry is due.
    pub(super) fn next(&self) -> Option<Instant> {
        self.entries.first().map(|&(tick, _)| self.instant(tick))
    }

    /// Rounded up: an entry never fires before its deadline.
    pub(super) fn tick(&self, deadline: Instant) -> Tick {
        let since = deadline.saturating_duration_since(self.start);
        Tick(NonZeroU64::MIN.saturating_add(u64::try_from(since.as_millis()).unwrap_or(u64::MAX)))
    }

    fn instant(&self, tick: Tick) -> Instant {
        self.start + Duration::from_millis(tick.0.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_fire_in_order_and_only_once_due() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut timers = ConnectionTimers::new(start);
        let tick = |ms| Some(ConnectionTimers::new(start).tick(at(ms)));
        timers.set(1, None, tick(50));
        timers.set(2, None, tick(20));
        timers.set(3, None, tick(20));
        timers.set(1, tick(50), tick(10));
        assert_eq!(timers.pop_due(at(9)), None);
        assert_eq!(timers.pop_due(at(11)), Some(1));
        assert_eq!(timers.pop_due(at(11)), None);
        timers.set(2, tick(20), None);
        assert_eq!(timers.pop_due(at(30)), Some(3));
        assert_eq!(timers.next(), None);
    }
}
