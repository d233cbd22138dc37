//! Slows down catch-up reads, flushes and merges while they delay commits (ADR 72).
//!
//! The WAL writer reports the duration of each fsync. One that takes much longer than usual during
//! background I/O raises the *pressure*, and a hundred ordinary ones undo that. Without pressure,
//! and while nothing is committed, background I/O is not limited.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// An fsync is slow if it takes this many times the median, and at least [`SLOW_SYNC_MIN`].
const SLOW_SYNC_FACTOR: u32 = 2;
const SLOW_SYNC_MIN: Duration = Duration::from_micros(500);
/// The median moves by this fraction with each fsync, so that it follows only lasting changes.
const MEDIAN_STEP: u32 = 128;
/// The pressure that a slow fsync adds. An ordinary one subtracts 1, so the limit settles where
/// 1 % of the fsyncs are slow. At this pressure, readers pause as long as they read.
const PRESSURE_STEP: u32 = 100;
/// At the highest pressure, readers still use the disk for an eighth of the time.
const PRESSURE_MAX: u32 = 7 * PRESSURE_STEP;
/// The time for which an fsync or a background operation counts as recent.
const RECENT: Duration = Duration::from_millis(100);
/// The longest pause before one read.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The maximum size of one read under pressure, in bytes.
const READ_BYTES_MAX: usize = 256 << 10;

/// The share of the disk that background I/O can use.
#[derive(Debug, Default)]
pub(crate) struct IoBudget(Mutex<BudgetState>);

#[derive(Debug, Default)]
struct BudgetState {
    /// An estimate of the median fsync time.
    median: Duration,
    pressure: u32,
    last_sync: Option<Instant>,
    last_background: Option<Instant>,
    /// The time at which the pauses of all readers so far end.
    paused_until: Option<Instant>,
}

fn is_within(time: Option<Instant>, span: Duration, now: Instant) -> bool {
    time.is_some_and(|time| now.saturating_duration_since(time) <= span)
}

impl BudgetState {
    fn record_sync(&mut self, took: Duration, now: Instant) {
        let median = if self.median.is_zero() { took } else { self.median };
        let is_slow = took >= SLOW_SYNC_MIN.max(median * SLOW_SYNC_FACTOR);
        self.pressure = match is_slow && is_within(self.last_background, took + RECENT, now) {
            true => PRESSURE_MAX.min(self.pressure + PRESSURE_STEP),
            false => self.pressure.saturating_sub(1),
        };
        let step = median / MEDIAN_STEP;
        self.median = if took > median { median + step } else { median - step };
        self.last_sync = Some(now);
    }

    /// Records background I/O, and returns the pressure if commits are running.
    fn note_background(&mut self, now: Instant) -> u32 {
        self.last_background = Some(now);
        if self.is_committing(now) { self.pressure } else { 0 }
    }

    fn is_committing(&self, now: Instant) -> bool {
        is_within(self.last_sync, RECENT + self.median, now)
    }

    /// Adds the pause for a read that has just ended.
    fn charge(&mut self, took: Duration, now: Instant) {
        let pause = took * self.note_background(now) / PRESSURE_STEP;
        let until = self.paused_until.map_or(now, |until| until.max(now)) + pause;
        self.paused_until = Some(until.min(now + PAUSE_MAX));
    }
}

impl IoBudget {
    fn lock(&self) -> MutexGuard<'_, BudgetState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an fsync of the WAL that has just ended.
    pub(crate) fn record_sync(&self, took: Duration) {
        self.lock().record_sync(took, Instant::now());
    }

    /// Records background I/O. Returns `true` if such I/O has delayed recent commits.
    pub(crate) fn note_background(&self) -> bool {
        self.lock().note_background(Instant::now()) > 0
    }

    /// Returns `true` if the WAL has been synced recently.
    pub(crate) fn is_committing(&self) -> bool {
        self.lock().is_committing(Instant::now())
    }

    /// Runs a read of up to `max_bytes`. Under pressure, the read waits for its turn and gets a
    /// lower size limit. A thread that must not block reads only cached data, and never waits.
    pub(crate) fn read<T>(&self, max_bytes: usize, read: impl FnOnce(usize) -> T) -> T {
        if !storage::may_block() || !self.note_background() {
            return read(max_bytes);
        }
        let paused_until = self.lock().paused_until;
        if let Some(until) = paused_until {
            std::thread::sleep(until.saturating_duration_since(Instant::now()));
        }
        let started = Instant::now();
        let result = read(max_bytes.min(READ_BYTES_MAX));
        self.lock().charge(started.elapsed(), Instant::now());
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn pressure_rises_only_with_slow_syncs_during_background_io() {
        let mut budget = BudgetState::default();
        let now = Instant::now();
        budget.record_sync(MS, now);
        budget.record_sync(10 * MS, now);
        assert_eq!(budget.note_background(now), 0, "the slow fsync had another cause");
        budget.record_sync(10 * MS, now);
        assert_eq!(budget.note_background(now), PRESSURE_STEP);
        assert_eq!(budget.note_background(now + 2 * RECENT), 0, "nothing is being committed");
        (0..PRESSURE_STEP).for_each(|_| budget.record_sync(MS, now));
        assert_eq!(budget.note_background(now), 0);
    }

    #[test]
    fn readers_share_one_bounded_pause() {
        let now = Instant::now();
        let mut budget =
            BudgetState { pressure: PRESSURE_MAX, last_sync: Some(now), ..BudgetState::default() };
        budget.charge(MS, now);
        budget.charge(MS, now);
        assert_eq!(budget.paused_until, Some(now + 14 * MS));
        budget.charge(200 * MS, now);
        assert_eq!(budget.paused_until, Some(now + PAUSE_MAX));
    }
}
