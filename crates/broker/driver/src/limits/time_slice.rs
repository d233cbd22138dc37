//! The time that one connection may use in one pass of its tenant (ADR 36).
//!
//! The cost of a request is not known from its size, so the limit is a duration. Reading the clock
//! for every small publish would slow down the message path. Work is therefore counted in units,
//! and the clock is read once per [`CHECK_UNITS`].

use std::time::{Duration, Instant};

/// The units of work after which the clock is read. A publish and each of its deliveries count as
/// one unit, and work of unknown cost counts as this many.
pub(crate) const CHECK_UNITS: usize = 32;

/// The time that the ready connections of one pass share.
const PASS: Duration = Duration::from_millis(10);

/// The longest slice.
pub(crate) const SLICE_MAX: Duration = Duration::from_millis(2);

/// The shortest slice, as a fraction of the longest. It keeps writes large when many are ready.
const SLICE_MIN_DIVISOR: u32 = 10;

/// The slice of the connection that is being processed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TimeSlice {
    length: Duration,
    /// `None` until the clock has been read.
    started_at: Option<Instant>,
    units: usize,
    is_over: bool,
}

impl TimeSlice {
    /// Returns the length of a slice when `ready` connections share a pass.
    pub(crate) fn length(ready: usize, max: Duration) -> Duration {
        let share = PASS / u32::try_from(ready.max(1)).unwrap_or(u32::MAX);
        share.clamp(max / SLICE_MIN_DIVISOR, max)
    }

    /// Creates a slice. Without `started_at` it starts when the clock is first read, so that a
    /// connection that only receives deliveries never reads the clock.
    pub(crate) fn new(length: Duration, started_at: Option<Instant>) -> Self {
        Self { length, started_at, units: 0, is_over: false }
    }

    /// Counts work that has been done.
    #[inline]
    pub(crate) fn spend(&mut self, units: usize) {
        self.units += units;
        if self.units >= CHECK_UNITS {
            let now = Instant::now();
            self.units = 0;
            self.is_over |= now >= *self.started_at.get_or_insert(now) + self.length;
        }
    }

    /// Ends the slice early if `condition` is `true`.
    #[inline]
    pub(crate) fn end_if(&mut self, condition: bool) {
        self.is_over |= condition;
    }

    /// Returns `true` if the connection must wait for the next pass.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_shrinks_with_the_number_of_ready_connections() {
        let micros = [0, 5, 20, 1000].map(|ready| TimeSlice::length(ready, SLICE_MAX).as_micros());
        assert_eq!(micros, [2000, 2000, 500, 200]);
    }

    #[test]
    fn slice_is_checked_only_after_enough_work() {
        let mut slice = TimeSlice::new(Duration::ZERO, None);
        slice.spend(CHECK_UNITS - 1);
        assert!(!slice.is_over());
        slice.spend(1);
        assert!(slice.is_over());
    }
}
