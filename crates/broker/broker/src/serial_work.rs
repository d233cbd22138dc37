//! Measures the work of a tenant that only one thread at a time can do: the time under its lock, and
//! the time for which a worker handles the commits of its logs.
//!
//! This work limits the number of cores that the tenant can use. All times are elapsed times, so they
//! include any time for which the thread was preempted.

use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

/// A worker adds its time for commits to the shared figures in portions of this size.
const COMMIT_TIME_PORTION: Duration = Duration::from_micros(200);

/// Reads the monotonic clock. The broker uses it only for statistics, so no result depends on it.
pub type StatisticsClock = fn() -> Instant;

/// The use of a lock since it was last reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockTimes {
    /// The time for which the lock was held.
    pub held: Duration,
    /// The sum of the times for which threads have waited for it.
    pub waited: Duration,
    /// The longest time for which it was held at once.
    pub longest_hold: Duration,
}

/// The serial work of one tenant since it was last reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SerialWork {
    /// The use of the tenant's lock.
    pub lock: LockTimes,
    /// The time for which each worker has handled commits, by the number of the worker.
    pub commits: Vec<Duration>,
}

/// A mutex that records its use, if it has a clock.
#[derive(Debug)]
pub(crate) struct TimedMutex<T> {
    locked: Mutex<(T, LockTimes)>,
    clock: Option<StatisticsClock>,
}

/// The guard of a [`TimedMutex`].
pub(crate) struct TimedGuard<'a, T> {
    locked: MutexGuard<'a, (T, LockTimes)>,
    acquired: Option<(Instant, StatisticsClock)>,
}

impl<T> TimedMutex<T> {
    pub(crate) fn new(value: T, clock: Option<StatisticsClock>) -> Self {
        Self { locked: Mutex::new((value, LockTimes::default())), clock }
    }

    /// Waits for the lock.
    ///
    /// # Panics
    ///
    /// Panics if a thread has panicked while it held the lock.
    pub(crate) fn lock(&self) -> TimedGuard<'_, T> {
        let locked = match self.locked.try_lock() {
            Ok(locked) => locked,
            Err(TryLockError::WouldBlock | TryLockError::Poisoned(_)) => self.wait(),
        };
        TimedGuard { locked, acquired: self.clock.map(|clock| (clock(), clock)) }
    }

    #[cold]
    fn wait(&self) -> MutexGuard<'_, (T, LockTimes)> {
        let started = self.clock.map(|clock| (clock(), clock));
        let mut locked = self.locked.lock().expect("the lock is poisoned by an earlier panic");
        if let Some((started, clock)) = started {
            let (_, times) = &mut *locked;
            times.waited += clock().saturating_duration_since(started);
        }
        locked
    }

    /// Returns the use of the lock since the last call.
    pub(crate) fn take_times(&self) -> LockTimes {
        let (_, times) = &mut *self.locked.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(times)
    }
}

impl<T> Deref for TimedGuard<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.locked.0
    }
}

impl<T> DerefMut for TimedGuard<'_, T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        &mut self.locked.0
    }
}

impl<T> Drop for TimedGuard<'_, T> {
    // Several hundred places take the lock.
    #[inline(never)]
    fn drop(&mut self) {
        let Some((acquired, clock)) = self.acquired else { return };
        let held = clock().saturating_duration_since(acquired);
        let (_, times) = &mut *self.locked;
        times.held += held;
        times.longest_hold = times.longest_hold.max(held);
    }
}

/// The time for which each worker has handled the commits of a tenant.
#[derive(Debug)]
pub(crate) struct CommitTimes {
    by_worker: Mutex<Vec<Duration>>,
    clock: Option<StatisticsClock>,
}

impl CommitTimes {
    pub(crate) fn new(clock: Option<StatisticsClock>) -> Self {
        Self { by_worker: Mutex::default(), clock }
    }

    /// Returns the time at which the handling of a commit starts, if there is a clock.
    pub(crate) fn start(&self) -> Option<Instant> {
        self.clock.map(|clock| clock())
    }

    /// Adds the time since `started` to `unreported`, which belongs to the worker. A whole portion
    /// then moves to the shared figures.
    pub(crate) fn finish(&self, worker: u16, started: Option<Instant>, unreported: &mut Duration) {
        let Some((started, clock)) = started.zip(self.clock) else { return };
        *unreported += clock().saturating_duration_since(started);
        if *unreported < COMMIT_TIME_PORTION {
            return;
        }

        let worker = usize::from(worker);
        let mut by_worker = self.by_worker.lock().unwrap_or_else(PoisonError::into_inner);
        if by_worker.len() <= worker {
            by_worker.resize(worker + 1, Duration::ZERO);
        }
        by_worker[worker] += std::mem::take(unreported);
    }

    /// Returns the time of each worker since the last call.
    pub(crate) fn take(&self) -> Vec<Duration> {
        std::mem::take(&mut *self.by_worker.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    thread_local!(static NOW: Cell<Instant> = Cell::new(Instant::now()));

    fn clock() -> Instant {
        NOW.get()
    }

    fn advance(time: Duration) {
        NOW.set(NOW.get() + time);
    }

    #[test]
    fn lock_reports_its_total_and_its_longest_hold_once() {
        let mutex = TimedMutex::new((), Some(clock));
        for hold in [2 * MS, 5 * MS, MS] {
            let guard = mutex.lock();
            advance(hold);
            drop(guard);
            advance(100 * MS);
        }

        let expected = LockTimes { held: 8 * MS, waited: Duration::ZERO, longest_hold: 5 * MS };
        assert_eq!(mutex.take_times(), expected);
        assert_eq!(mutex.take_times(), LockTimes::default());
    }

    #[test]
    fn short_commits_add_up_for_their_worker() {
        let times = CommitTimes::new(Some(clock));
        let mut unreported = Duration::ZERO;
        for _ in 0..10 {
            let started = times.start();
            advance(MS / 10);
            times.finish(2, started, &mut unreported);
        }
        assert_eq!(times.take(), [Duration::ZERO, Duration::ZERO, MS]);
    }
}
