//! In-memory timers, kept in one ordered map. There are few of them: delayed fetches, one per
//! queue, and background tasks. Numerous timers use the durable timer table instead.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Context;

/// Delay between a change of cursors or acknowledgements and the write that persists it.
const FLUSH_DELAY: Duration = Duration::from_millis(20);

/// Identifies a timer, so that it can be cancelled.
pub(crate) type TimerId = (Instant, u64);

/// Pending timers in order of expiry. `T` wraps the timer types of all components.
#[derive(Debug)]
pub(crate) struct Timers<T> {
    next: u64,
    due: BTreeMap<TimerId, T>,
    /// Creates the timer that persists cursors and acknowledgements.
    flush_timer: fn() -> T,
    flush_scheduled: bool,
    /// No timer fires, because the due ones continue in a later event-loop iteration.
    is_paused: bool,
    /// The pause never ends, because the broker is being handed over.
    is_stopped: bool,
}

impl<T> Timers<T> {
    pub(crate) fn new(flush_timer: fn() -> T) -> Self {
        Self {
            next: 0,
            due: BTreeMap::new(),
            flush_timer,
            flush_scheduled: false,
            is_paused: false,
            is_stopped: false,
        }
    }

    /// Adds a timer without waking a worker. Use this only during startup.
    pub(crate) fn add(&mut self, at: Instant, timer: impl Into<T>) -> TimerId {
        self.next += 1;
        self.due.insert((at, self.next), timer.into());
        (at, self.next)
    }

    /// Adds a timer, and wakes the worker that runs timers if the new one expires first.
    pub(crate) fn schedule(
        &mut self,
        cx: &impl Context,
        at: Instant,
        timer: impl Into<T>,
    ) -> TimerId {
        let first = self.due.first_key_value().is_none_or(|((first, _), _)| at < *first);
        let timer = self.add(at, timer);
        if first && cx.worker() != 0 {
            cx.wake_timer_worker();
        }
        timer
    }

    /// Schedules a write of changed cursors and acknowledgements, unless one is scheduled already.
    pub(crate) fn flush_soon(&mut self, cx: &impl Context) {
        if !self.flush_scheduled {
            self.flush_scheduled = true;
            self.schedule(cx, cx.now().instant + FLUSH_DELAY, (self.flush_timer)());
        }
    }

    /// Records that a flush has started, so that later changes schedule another one.
    pub(crate) fn on_flush(&mut self) {
        self.flush_scheduled = false;
    }

    pub(crate) fn cancel(&mut self, timer: TimerId) {
        self.due.remove(&timer);
    }

    pub(crate) fn len(&self) -> usize {
        self.due.len()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        if self.is_paused {
            return None;
        }
        self.due.first_key_value().map(|((at, _), _)| *at)
    }

    /// Stops or continues the firing of timers.
    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused || self.is_stopped;
    }

    /// Leaves all timers to the next leader.
    pub(crate) fn stop(&mut self) {
        self.is_stopped = true;
        self.is_paused = true;
    }

    /// Returns `true` after [`Self::stop`].
    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Removes and returns the next timer that has expired at `now`.
    pub(crate) fn take(&mut self, now: Instant) -> Option<T> {
        if self.is_paused {
            return None;
        }
        let entry = self.due.first_entry()?;
        let (due_at, _) = *entry.key();
        (due_at <= now).then(|| entry.remove())
    }
}

/// Adds a duration to a time of the engine's clock, saturating.
pub(crate) fn add_ms(clock_ms: i64, ms: u64) -> i64 {
    clock_ms.saturating_add(i64::try_from(ms).unwrap_or(i64::MAX))
}
