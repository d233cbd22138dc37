//! Durable timers for events that can be very numerous: session expiry and the end of will delays.
//!
//! ```text
//! key = [time: u64 BE, ms of the engine's clock][kind: u8][object: u64 BE]    value is empty
//! ```
//!
//! Each timer is a table row that is written together with its object. It therefore survives a
//! restart and needs no memory in the broker. One in-memory timer tracks the first row. Due rows
//! are read one page at a time, and the next page is read only after the previous rows are removed.
//!
//! Each object also stores its own deadline, and a row with a different time is ignored. A row that
//! fires twice, for example after a crash before its removal, therefore has no second effect.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use storage::{Engine, Op, WriteMode};

use super::timers::{TimerId, Timers};
use super::{Context, EventContext};
use crate::context::tables::table;

/// Maximum number of rows that fire at a time.
const PAGE: usize = 1000;
/// Maximum duration of the in-memory timer.
const WAIT_MAX_MS: i64 = 3_600_000;
/// Delay before a failed removal of rows is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The type of event that a durable timer triggers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeadlineKind {
    /// An offline session expires.
    SessionEnd,
    /// A will can no longer be cancelled.
    Will,
}

impl DeadlineKind {
    const ALL: [(Self, u8); 2] = [(Self::SessionEnd, 1), (Self::Will, 2)];

    fn code(self) -> u8 {
        let found = Self::ALL.into_iter().find(|(kind, _)| *kind == self);
        found.map_or(0, |(_, code)| code)
    }
}

/// One durable timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Deadline {
    /// The due time on the engine's clock.
    pub(crate) at_ms: i64,
    pub(crate) kind: DeadlineKind,
    /// The id of the session.
    pub(crate) object: u64,
}

impl Deadline {
    fn key(self) -> Bytes {
        let mut key = BytesMut::with_capacity(17);
        key.put_u64(u64::try_from(self.at_ms).unwrap_or(0));
        key.put_u8(self.kind.code());
        key.put_u64(self.object);
        key.freeze()
    }

    fn read(key: &[u8]) -> Option<Self> {
        let (at_ms, rest) = key.split_first_chunk()?;
        let (code, object) = rest.split_first()?;
        let (kind, _) = DeadlineKind::ALL.into_iter().find(|(_, kind_code)| kind_code == code)?;
        Some(Self {
            at_ms: i64::try_from(u64::from_be_bytes(*at_ms)).unwrap_or(i64::MAX),
            kind,
            object: u64::from_be_bytes(object.try_into().ok()?),
        })
    }

    /// Returns the operation that stores the timer. After the write completes, the caller must
    /// schedule the in-memory timer.
    pub(crate) fn put(self) -> Op {
        Op::Put { table: table::DEADLINES, key: self.key(), value: Bytes::new() }
    }

    /// Returns `true` if the timer's row exists.
    pub(crate) fn is_stored(self, engine: &dyn Engine) -> bool {
        engine.get(table::DEADLINES, &self.key()).is_some()
    }

    /// Returns the operation that removes the timer.
    pub(crate) fn remove(self) -> Op {
        Op::Remove { table: table::DEADLINES, key: self.key() }
    }
}

/// The in-memory state of the durable timers.
#[derive(Debug, Default)]
pub(crate) struct DurableTimers {
    timer: Option<TimerId>,
    /// The removal of fired rows is in flight.
    removing: bool,
    /// Timers whose rows were missing at startup.
    missing: Vec<Deadline>,
}

impl DurableTimers {
    /// Checks at startup that an object has timer rows for these times, and notes the missing ones.
    pub(crate) fn expect(
        &mut self,
        engine: &dyn Engine,
        kind: DeadlineKind,
        object: u64,
        times: impl IntoIterator<Item = i64>,
    ) {
        let deadlines = times.into_iter().map(|at_ms| Deadline { at_ms, kind, object });
        self.missing.extend(deadlines.filter(|deadline| !deadline.is_stored(engine)));
    }

    /// Takes the timers whose rows were missing at startup.
    pub(crate) fn take_missing(&mut self) -> Vec<Deadline> {
        std::mem::take(&mut self.missing)
    }

    /// Schedules timers after their write. Timers whose write failed become in-memory timers, which
    /// do not survive a restart.
    pub(crate) fn on_written(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<DeadlineTimer>>,
        stored: &[Deadline],
        failed: Vec<Deadline>,
    ) {
        if let Some(first) = stored.iter().map(|deadline| deadline.at_ms).min() {
            self.arm_timer(cx, timers, first);
        }
        for deadline in failed {
            let at = cx.now().instant + time_until(cx, deadline.at_ms);
            timers.schedule(cx, at, DeadlineTimer::Unstored(deadline));
        }
    }

    /// Sets the in-memory timer to `at_ms`, unless it is already set to an earlier time.
    pub(crate) fn arm_timer(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<DeadlineTimer>>,
        at_ms: i64,
    ) {
        let at = cx.now().instant + time_until(cx, at_ms);
        let armed = self.timer;
        if self.removing || armed.is_some_and(|(armed, _)| armed <= at) {
            return;
        }

        if let Some(armed) = armed {
            timers.cancel(armed);
        }
        self.timer = Some(timers.schedule(cx, at, DeadlineTimer::Due));
    }

    /// Returns the next page of due deadlines. Returns `None` while the previous page is being
    /// removed, or if none is due, in which case it arms the timer for the next one.
    pub(crate) fn take_due(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<DeadlineTimer>>,
    ) -> Option<DueDeadlines> {
        if let Some(timer) = self.timer.take() {
            timers.cancel(timer);
        }
        // Wait until the rows of the previous page are removed, or they would be read again.
        if self.removing {
            return None;
        }

        let clock = cx.engine().clock_ms();
        let mut due = DueDeadlines::default();
        // The rows are sorted by time, so read from the first one until one is not due yet.
        for (key, _) in cx.engine().scan(table::DEADLINES, &[], PAGE) {
            // A row with a malformed key is removed without firing.
            if let Some(deadline) = Deadline::read(&key) {
                if deadline.at_ms > clock {
                    let is_none_due = due.removals.is_empty();
                    if is_none_due {
                        self.arm_timer(cx, timers, deadline.at_ms);
                    }
                    break;
                }
                due.deadlines.push(deadline);
            }
            due.removals.push(Op::Remove { table: table::DEADLINES, key });
        }

        if due.removals.is_empty() { None } else { Some(due) }
    }

    /// Removes the rows of fired deadlines. No further page is read until the write completes.
    pub(crate) fn remove_fired(
        &mut self,
        cx: &impl EventContext<DeadlineEvent>,
        removals: Vec<Op>,
    ) {
        self.removing = true;
        cx.submit(removals, WriteMode::Async, cx.worker(), |result| DeadlineEvent::Removed {
            removed: result.is_ok(),
        });
    }

    /// Completes a removal. After a failure, the same rows fire again later.
    pub(crate) fn end_removal(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<DeadlineTimer>>,
        removed: bool,
    ) {
        self.removing = false;
        if !removed {
            let at = cx.now().instant + RETRY_INTERVAL;
            self.timer = Some(timers.schedule(cx, at, DeadlineTimer::Due));
        }
    }
}

/// Completions of writes to the deadline table.
#[derive(Debug)]
pub(crate) enum DeadlineEvent {
    /// A write of new deadlines has completed.
    Written { stored: Vec<Deadline>, failed: Vec<Deadline> },
    /// The removal of fired deadlines has completed, or has failed.
    Removed { removed: bool },
}

/// In-memory timers that drive the deadline table.
#[derive(Debug)]
pub(crate) enum DeadlineTimer {
    /// The earliest row of the table is due.
    Due,
    /// A deadline whose row could not be written is due.
    Unstored(Deadline),
}

/// One page of deadlines that are due, and the operations that remove their rows.
#[derive(Debug, Default)]
pub(crate) struct DueDeadlines {
    pub(crate) deadlines: Vec<Deadline>,
    pub(crate) removals: Vec<Op>,
}

/// Stores timers in one write together with `ops`.
pub(crate) fn store_deadlines(
    cx: &impl EventContext<DeadlineEvent>,
    mut ops: Vec<Op>,
    deadlines: Vec<Deadline>,
) {
    ops.extend(deadlines.iter().map(|deadline| deadline.put()));
    cx.submit(ops, WriteMode::Async, cx.worker(), move |result| match result {
        Ok(_) => DeadlineEvent::Written { stored: deadlines, failed: Vec::new() },
        Err(_) => DeadlineEvent::Written { stored: Vec::new(), failed: deadlines },
    });
}

fn time_until(cx: &impl Context, at_ms: i64) -> Duration {
    let wait = at_ms.saturating_sub(cx.engine().clock_ms()).clamp(0, WAIT_MAX_MS);
    Duration::from_millis(wait.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_keys_sort_by_time_and_round_trip() {
        let deadline = |at_ms, (kind, _)| Deadline { at_ms, kind, object: 7 };
        let times = [0, 1, 255, 256, 1 << 40, i64::MAX];
        for kind in DeadlineKind::ALL {
            for pair in times.windows(2) {
                assert!(deadline(pair[0], kind).key() < deadline(pair[1], kind).key());
                let read = Deadline::read(&deadline(pair[1], kind).key());
                assert_eq!(read, Some(deadline(pair[1], kind)));
            }
        }
        assert_eq!(Deadline::read(b"short"), None);
    }
}
