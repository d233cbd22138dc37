//! The scheduler: messages that wait on disk until they are due (ADR 102).
//!
//! The work is done in rounds. A reader thread takes the due messages from the [`index`], and a worker
//! publishes them. The write that stores a message also deletes it from the scheduler's log. The next
//! round starts when all writes have completed, so it sees exactly the messages that still wait.

pub(crate) mod entry;
mod index;
pub(crate) mod message;

use std::sync::Arc;
use std::time::Duration;

use broker_api::{Limit, RequestError, log_client};
use model::log_throttle::LogThrottle;
use storage::{Op, ReadError, WriteMode};

use self::entry::LogEntry;
use self::index::{DueIndex, Round};
use self::message::DelayedMessage;
use crate::context::ids::SessionId;
use crate::context::metrics::add;
use crate::context::reserved_logs::{self, DELAYED};
use crate::context::tables::{session_cursor_name, table};
use crate::context::timers::{TimerId, Timers};
use crate::context::{Context, EventContext};

/// The size of the index's buffers: a percentage of the memory budget, and its bounds in bytes.
const BUFFER_PERCENT: u64 = 1;
const BUFFER_BYTES_MIN: usize = 64 << 10;
const BUFFER_BYTES_MAX: usize = 4 << 20;
/// The longest time until a stored message is added to the index.
const INDEX_DELAY_MS: i64 = 20;
/// The longest duration of the timer. The engine's clock can step when a clock fault ends.
const WAIT_MAX_MS: i64 = 60_000;
/// The shortest and the longest interval between two attempts.
pub(crate) const RETRY_MIN_MS: i64 = 1 << 10;
const RETRY_MAX_MS: i64 = 1 << 18;
/// The worker that publishes all rounds, which keeps their order. It also runs the timers.
const WORKER: u16 = 0;

/// The stored form of a message that is being published. The write of the message removes it.
#[derive(Clone, Debug)]
pub(crate) enum DueSource {
    /// The id of a will's row.
    Will(SessionId),
    Scheduler(Arc<DueEntry>),
}

impl DueSource {
    pub(crate) fn remove_op(&self) -> Op {
        match self {
            Self::Will(row) => Op::Remove { table: table::WILLS, key: session_cursor_name(*row) },
            Self::Scheduler(due) => due.entry.remove_op(),
        }
    }
}

/// A message of the current round.
#[derive(Debug)]
pub(crate) struct DueEntry {
    pub(crate) entry: LogEntry,
    /// The time at which the message was first due, on the engine's clock.
    pub(crate) at_ms: i64,
    /// The partition that the producer has chosen.
    pub(crate) partition: Option<u32>,
    /// The hash of the publisher, which selects a partition otherwise.
    pub(crate) publisher: Option<u64>,
}

impl DueEntry {
    /// Returns the time of the next attempt. The interval is about an eighth of the time for which
    /// the message is overdue, or `pause_ms` if that is longer. Attempts are aligned, so that many
    /// messages share a round.
    fn retry_ms(&self, clock_ms: i64, pause_ms: i64) -> i64 {
        let wanted = (clock_ms.saturating_sub(self.at_ms) / 8).max(pause_ms);
        let wanted = wanted.clamp(RETRY_MIN_MS, RETRY_MAX_MS);
        let interval = 1_i64 << wanted.ilog2();
        (clock_ms / interval + 1) * interval
    }
}

#[derive(Debug)]
pub(crate) enum SchedulerEvent {
    /// A reader thread has read a round.
    Loaded(Box<DueIndex>, Result<Round, ReadError>),
    /// These messages of the round were left for another turn.
    Postponed(Vec<LogEntry>),
    /// A write that [`submit`] has started has completed.
    Written { is_stored: bool },
    /// All work of the round has completed.
    RoundEnded,
}

/// The next round can start.
#[derive(Debug)]
pub(crate) struct SchedulerTimer;

/// The in-memory state of the scheduler.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    /// The limit on the size of the log.
    bytes_max: Option<u64>,
    /// `None` while a reader thread has the index, or if it must be rebuilt.
    index: Option<Box<DueIndex>>,
    memory: usize,
    is_in_round: bool,
    /// The number of messages and writes of the round that have not completed.
    unfinished: usize,
    /// The time for which the next round is wanted, on the engine's clock.
    wake_ms: Option<i64>,
    timer: Option<TimerId>,
    /// The earliest known time of an attempt. Each round that succeeds replaces it.
    first_due_ms: Option<i64>,
    /// The time in microseconds at which the retries so far would end at [`RETRY_BYTES_PER_US`].
    retried_until_us: i64,
}

/// The rate at which retries rewrite their messages, in bytes per microsecond.
const RETRY_BYTES_PER_US: usize = 2;

impl Scheduler {
    /// Returns the operations that make a rejected message due again. Each retry rewrites its
    /// message, so the interval grows with the bytes of the recent ones.
    pub(crate) fn retry_ops(&mut self, due: &DueEntry, clock_ms: i64) -> Vec<Op> {
        let cost_us = i64::try_from(due.entry.value.len() / RETRY_BYTES_PER_US).unwrap_or(i64::MAX);
        let clock_us = clock_ms.saturating_mul(1_000);
        let pause_us =
            self.retried_until_us.saturating_sub(clock_us).clamp(0, RETRY_MAX_MS * 1_000);
        self.retried_until_us = clock_us.saturating_add(pause_us).saturating_add(cost_us);
        due.entry.retry_ops(due.retry_ms(clock_ms, pause_us / 1_000))
    }

    pub(crate) fn set_bytes_max(&mut self, bytes_max: Option<u64>) {
        self.bytes_max = bytes_max;
    }

    /// Schedules the first round after a start, if any message waits.
    pub(crate) fn restore(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<SchedulerTimer>>,
    ) {
        if cx.engine().bounds(DELAYED).is_some_and(|log| log.records > 0) {
            self.wake_at(cx, timers, cx.engine().clock_ms());
        }
    }

    /// Returns the engine time at which the first waiting message is or was due.
    pub(crate) fn first_due_ms(&self) -> Option<i64> {
        self.first_due_ms
    }

    /// Estimates the memory of the index in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    /// Returns the operations that store a message. [`Self::on_stored`] must follow their write.
    pub(crate) fn insert_ops(
        &self,
        cx: &impl Context,
        message: &DelayedMessage,
        publisher: Option<u64>,
    ) -> Result<Vec<Op>, RequestError> {
        let value = message.encode(publisher).ok_or(RequestError::InvalidName)?;
        self.check_space(cx, value.len())?;
        let create = reserved_logs::create_op(cx.engine(), DELAYED);
        Ok(create.into_iter().chain([entry::insert_op(message.at_ms, value)]).collect())
    }

    /// Checks that the waiting messages can grow by `added` bytes.
    pub(crate) fn check_space(&self, cx: &impl Context, added: usize) -> Result<(), RequestError> {
        static THROTTLE: LogThrottle = LogThrottle::new(1);
        let bytes = reserved_logs::bytes(cx.engine(), DELAYED) + added as u64;
        if let Some(limit) = self.bytes_max.filter(|limit| bytes > *limit) {
            add(&cx.counters().delayed_messages_rejected, 1);
            if let Some(suppressed) = THROTTLE.admit(cx.now().unix_ms) {
                log_client!(
                    WARN,
                    cx.requesting_client(),
                    suppressed,
                    "rejected a delayed message: the waiting messages would exceed {limit} bytes; \
                     raise limits.max_delayed_bytes"
                );
            }
            return Err(RequestError::Limit(Limit::BytesOfDelayedMessages));
        }
        Ok(())
    }

    /// Handles the commit of a message that is due at `at_ms`.
    pub(crate) fn on_stored(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<SchedulerTimer>>,
        at_ms: i64,
    ) {
        self.first_due_ms = Some(self.first_due_ms.map_or(at_ms, |first| first.min(at_ms)));
        self.wake_at(cx, timers, at_ms.min(cx.engine().clock_ms() + INDEX_DELAY_MS));
    }

    /// Starts a round. While nothing can be stored, the messages stay in the log in their order.
    pub(crate) fn start_round(
        &mut self,
        cx: &impl EventContext<SchedulerEvent>,
        timers: &mut Timers<impl From<SchedulerTimer>>,
        can_store: bool,
    ) {
        if let Some(timer) = self.timer.take() {
            timers.cancel(timer);
        }
        self.wake_ms = None;
        if !can_store {
            self.wake_at(cx, timers, cx.engine().clock_ms() + RETRY_MIN_MS);
            return;
        }

        self.is_in_round = true;
        let mut index = self.index.take().unwrap_or_default();
        let bytes = cx.budget().share(BUFFER_PERCENT, BUFFER_BYTES_MAX).max(BUFFER_BYTES_MIN);
        cx.load(bytes, move |engine, _| {
            let round = index.next_round(engine, bytes);
            SchedulerEvent::Loaded(index, round)
        });
    }

    /// Handles an event, and returns the messages to publish. Each of them needs one call of either
    /// [`Self::finish_one`] or [`submit`].
    pub(crate) fn on_event(
        &mut self,
        cx: &impl EventContext<SchedulerEvent>,
        timers: &mut Timers<impl From<SchedulerTimer>>,
        event: SchedulerEvent,
        can_store: bool,
    ) -> Vec<LogEntry> {
        static THROTTLE: LogThrottle = LogThrottle::new(1);
        match event {
            SchedulerEvent::Loaded(index, Ok(Round { due, ops })) => {
                self.memory = index.memory();
                self.index = Some(index);

                // The round has one task for each due message, and one for the write of `ops`. It
                // ends when `finish_one` has been called for all of them.
                self.unfinished = due.len() + 1;
                if ops.is_empty() {
                    self.finish_one(cx)
                } else {
                    submit(cx, ops)
                }
                return due;
            }
            SchedulerEvent::Loaded(_, Err(error)) => {
                // The failed read has invalidated the index, so it is not put back, and the next
                // round rebuilds it. If no due time is known, assume that a message is due now.
                self.first_due_ms.get_or_insert_with(|| cx.engine().clock_ms());
                if let Some(suppressed) = THROTTLE.admit(cx.now().unix_ms) {
                    tracing::warn!(suppressed, %error, "failed to read delayed messages; retrying");
                }
                self.end_round(cx, timers, can_store);
            }
            SchedulerEvent::Written { is_stored } => {
                // Drop the index after a failed write, so that the next round rebuilds it. The log
                // still has messages that were already taken from the index.
                if !is_stored {
                    self.index = None;
                }
                // Ask for another round at once, to index the records that the write has appended.
                self.wake_at(cx, timers, cx.engine().clock_ms());
                self.finish_one(cx);
            }
            SchedulerEvent::Postponed(due) => return due,
            SchedulerEvent::RoundEnded => self.end_round(cx, timers, can_store),
        }
        Vec::new()
    }

    /// Records that a message or a write of the round has completed.
    pub(crate) fn finish_one(&mut self, cx: &impl EventContext<SchedulerEvent>) {
        debug_assert!(self.unfinished > 0, "each part of a round completes once");
        self.unfinished -= 1;
        if self.unfinished == 0 {
            cx.post(WORKER, SchedulerEvent::RoundEnded);
        }
    }

    /// Ends a round, and starts or schedules the next one if any is needed.
    fn end_round(
        &mut self,
        cx: &impl EventContext<SchedulerEvent>,
        timers: &mut Timers<impl From<SchedulerTimer>>,
        can_store: bool,
    ) {
        self.is_in_round = false;
        let clock_ms = cx.engine().clock_ms();
        let requested_ms = self.wake_ms.take();

        let next_round_ms = match &self.index {
            Some(index) => {
                self.first_due_ms = index.first_due_ms();
                // Keep retrying while messages are in lost objects, which can come back at any
                // time.
                let retry_ms = index.has_lost_messages().then_some(clock_ms + RETRY_MIN_MS);
                [index.first_due_ms(), requested_ms, retry_ms].into_iter().flatten().min()
            }
            // A read or a write has failed, and the next round rebuilds the index.
            None => Some(clock_ms + RETRY_MIN_MS),
        };

        match next_round_ms {
            Some(at_ms) if at_ms <= clock_ms => self.start_round(cx, timers, can_store),
            Some(at_ms) => self.wake_at(cx, timers, at_ms),
            None => {}
        }
    }

    /// Asks for a round at `at_ms`, unless an earlier one is planned.
    fn wake_at(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<SchedulerTimer>>,
        at_ms: i64,
    ) {
        if self.wake_ms.is_some_and(|planned| planned <= at_ms) {
            return;
        }
        self.wake_ms = Some(at_ms);

        // During a round, `end_round` sets the timer.
        if !self.is_in_round {
            if let Some(timer) = self.timer.take() {
                timers.cancel(timer);
            }
            let wait_ms = at_ms.saturating_sub(cx.engine().clock_ms()).clamp(0, WAIT_MAX_MS);
            let at = cx.now().instant + Duration::from_millis(wait_ms.unsigned_abs());
            self.timer = Some(timers.schedule(cx, at, SchedulerTimer));
        }
    }
}

/// Leaves messages of the current round for the next iteration of the event loop.
pub(crate) fn postpone(cx: &impl EventContext<SchedulerEvent>, due: Vec<LogEntry>) {
    cx.post(WORKER, SchedulerEvent::Postponed(due));
}

/// Submits a write that completes a part of the current round.
pub(crate) fn submit(cx: &impl EventContext<SchedulerEvent>, ops: Vec<Op>) {
    cx.submit(ops, WriteMode::Durable, WORKER, |result| SchedulerEvent::Written {
        is_stored: result.is_ok(),
    });
}
