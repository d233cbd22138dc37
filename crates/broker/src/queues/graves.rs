//! What queues gave up and is to be buried: sent to where the queue's dead letters go.
//!
//! The dead of one queue are buried by one worker, in order. A message is settled by its burial, in
//! one write with its copy; until then its reference stands, so that a crash brings it back into
//! its queue.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use model::record::{Address, DeadLetterReason};
use protocol::DeadLetter;
use storage::{LogId, SubmitError};

use super::{LoadResult, QueueEntry, load_entry};
use crate::completion::{BrokerEvent, EventKind};
use crate::state::BrokerState;
use crate::stats::add;
use crate::timers::TimerEvent;
use crate::turn::RequestContext;

/// The dead that wait, beyond which no queue looks for more that have expired.
const WAITING_MAX: usize = 4096;
/// The dead that wait, beyond which no more of them are kept in memory. Those of a queue that goes by
/// itself are, as storage drops their records with it.
const RESIDENT_MAX: usize = 64;
/// Burials that wait for storage, and bytes of them.
const IN_FLIGHT_MAX: usize = 1024;
const IN_FLIGHT_BYTES: usize = 4 << 20;
/// When storage is asked again that was busy, and that took nothing.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(20);
const FAILURE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A message that its queue gave up.
#[derive(Debug)]
pub(crate) struct PendingDeadLetter {
    pub(crate) queue: u64,
    /// The queue's name, and where it sends its dead: it may be gone before they are buried.
    pub(crate) name: Bytes,
    pub(crate) to: DeadLetter,
    pub(crate) entry: QueueEntry,
    pub(crate) reason: DeadLetterReason,
    /// The order in which they are buried.
    number: u64,
}

/// All of them.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterBuffer {
    /// By the worker that buries them.
    waiting: Vec<BTreeMap<u64, PendingDeadLetter>>,
    count: usize,
    /// The number of the last one.
    last: u64,
    in_flight: usize,
    in_flight_bytes: usize,
    /// Storage took nothing: not before.
    paused_until: Option<Instant>,
}

impl DeadLetterBuffer {
    fn of_worker(&mut self, worker: u16) -> &mut BTreeMap<u64, PendingDeadLetter> {
        let worker = usize::from(worker);
        if self.waiting.len() <= worker {
            self.waiting.resize_with(worker + 1, BTreeMap::new);
        }
        &mut self.waiting[worker]
    }

    /// Whether so many wait that no more are to be looked for.
    pub(super) fn is_full(&self) -> bool {
        self.count >= WAITING_MAX
    }

    fn take(&mut self, worker: u16, now: Instant) -> Option<PendingDeadLetter> {
        let paused = self.paused_until.is_some_and(|until| now < until);
        if paused || self.in_flight >= IN_FLIGHT_MAX || self.in_flight_bytes >= IN_FLIGHT_BYTES {
            return None;
        }
        let (_, dead) = self.of_worker(worker).pop_first()?;
        self.count -= 1;
        Some(dead)
    }

    /// One more, or one that could not be buried; how many wait for the worker with it.
    fn put(&mut self, worker: u16, dead: PendingDeadLetter) -> usize {
        self.count += 1;
        let pending = self.of_worker(worker);
        pending.insert(dead.number, dead);
        pending.len()
    }

    fn workers(&self) -> impl Iterator<Item = u16> {
        let waiting = self.waiting.iter().enumerate().filter(|(_, pending)| !pending.is_empty());
        waiting.filter_map(|(worker, _)| u16::try_from(worker).ok())
    }
}

impl BrokerState {
    /// A message leaves its queue and nobody got it.
    pub(crate) fn dead_letter(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        mut entry: QueueEntry,
        reason: DeadLetterReason,
    ) {
        let counters = &cx.shared.counters;
        match reason {
            DeadLetterReason::Rejected => {}
            DeadLetterReason::Expired => add(&counters.queue_expired, 1),
            DeadLetterReason::MaxLength => add(&counters.queue_length_dropped, 1),
            DeadLetterReason::DeliveryLimit => add(&counters.queue_delivery_limited, 1),
        }
        let declaration = self.queues.get(id).map(|queue| &queue.declaration);
        let auto_delete = declaration.is_some_and(|declaration| declaration.auto_delete);
        let destination =
            declaration.and_then(|d| Some((d.name.clone(), d.options().dead_letter.clone()?)));
        let Some((name, to)) = destination else {
            self.queues.acknowledge(id, &entry);
            return self.flush_soon(cx);
        };
        if auto_delete
            && self.queues.dead_letters.count < RESIDENT_MAX
            && let LoadResult::Found(message, _) = load_entry(cx, &entry)
        {
            entry.cache(message);
        }
        let worker = cx.shared.worker_of(LogId(id));
        let buffer = &mut self.queues.dead_letters;
        buffer.last += 1;
        let number = buffer.last;
        let dead = PendingDeadLetter { queue: id, name, to, entry, reason, number };
        let waiting = buffer.put(worker, dead);
        if worker == cx.worker {
            cx.dead_letters_pending = true;
        } else if waiting == 1 {
            cx.shared.events.post(worker, BrokerEvent(EventKind::PublishDeadLetters));
        }
    }

    /// A message that its queue refused at once, and gives up.
    pub(crate) fn dead_letter_rejected(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        entry: QueueEntry,
    ) {
        if self.queues.reserve(id, &entry) {
            self.dead_letter(cx, id, entry, DeadLetterReason::MaxLength);
        } else {
            add(&cx.shared.counters.dropped, 1);
        }
    }

    /// The next one that this worker is to bury.
    pub(crate) fn next_dead_letter(
        &mut self,
        cx: &mut RequestContext<'_>,
    ) -> Option<PendingDeadLetter> {
        loop {
            let dead = self.queues.dead_letters.take(cx.worker, cx.now.instant)?;
            if self.destination_exists(&dead.to) {
                return Some(dead);
            }
            self.discard_dead_letter(cx, &dead);
        }
    }

    /// Whether the space exists that dead letters go to.
    pub(crate) fn destination_exists(&self, to: &DeadLetter) -> bool {
        let exchange = match to {
            DeadLetter::To(Address::Subject(exchange, _)) | DeadLetter::Within { exchange, .. } => {
                exchange
            }
            DeadLetter::To(Address::Queue(_)) | DeadLetter::ByName => return true,
        };
        // Others than those that were declared are always there.
        let declared = exchange.name().and_then(|name| name.strip_prefix("exchange/"));
        declared.is_none_or(|name| self.catalog.exchange(name.as_bytes()).is_some())
    }

    /// Nobody gets it: it only leaves its queue.
    pub(crate) fn discard_dead_letter(
        &mut self,
        cx: &RequestContext<'_>,
        dead: &PendingDeadLetter,
    ) {
        add(&cx.shared.counters.dead_letters_lost, 1);
        self.queues.acknowledge(dead.queue, &dead.entry);
        self.flush_soon(cx);
    }

    /// Its copy is on its way to storage.
    pub(crate) fn begin_dead_letter_write(&mut self, bytes: usize) {
        self.queues.dead_letters.in_flight += 1;
        self.queues.dead_letters.in_flight_bytes += bytes;
    }

    /// Storage has answered.
    pub(crate) fn end_dead_letter_write(&mut self, cx: &mut RequestContext<'_>, bytes: usize) {
        self.queues.dead_letters.in_flight -= 1;
        self.queues.dead_letters.in_flight_bytes -= bytes;
        self.retry_dead_letters(cx);
    }

    /// It was handed on without a copy in storage.
    pub(crate) fn on_dead_letter_delivered(
        &mut self,
        cx: &RequestContext<'_>,
        dead: &PendingDeadLetter,
    ) {
        add(&cx.shared.counters.dead_lettered, 1);
        self.queues.acknowledge(dead.queue, &dead.entry);
        self.flush_soon(cx);
    }

    /// Its record cannot be read now.
    pub(crate) fn on_dead_letter_unreadable(
        &mut self,
        cx: &mut RequestContext<'_>,
        dead: PendingDeadLetter,
    ) {
        self.delay_dead_letter(cx, dead, FAILURE_RETRY_INTERVAL);
    }

    /// Storage took neither its copy nor that it is settled.
    pub(crate) fn on_dead_letter_failed(
        &mut self,
        cx: &mut RequestContext<'_>,
        dead: PendingDeadLetter,
        error: &SubmitError,
    ) {
        match error {
            SubmitError::Busy => self.delay_dead_letter(cx, dead, BUSY_RETRY_INTERVAL),
            SubmitError::Full | SubmitError::Poisoned => {
                self.delay_dead_letter(cx, dead, FAILURE_RETRY_INTERVAL)
            }
            // The stream that was to get it has gone meanwhile: it is routed anew.
            SubmitError::NoLog(_) => self.delay_dead_letter(cx, dead, BUSY_RETRY_INTERVAL),
            SubmitError::OutOfOrder
            | SubmitError::Fenced
            | SubmitError::Limit(_)
            | SubmitError::Bound(_) => self.discard_dead_letter(cx, &dead),
        }
    }

    /// The dead wait for storage, this one before those that died after it.
    fn delay_dead_letter(
        &mut self,
        cx: &mut RequestContext<'_>,
        dead: PendingDeadLetter,
        wait: Duration,
    ) {
        let worker = cx.shared.worker_of(LogId(dead.queue));
        self.queues.dead_letters.put(worker, dead);
        let until = cx.now.instant + wait;
        if self.queues.dead_letters.paused_until.is_none_or(|paused| paused < until) {
            self.queues.dead_letters.paused_until = Some(until);
            self.timer(cx, until, TimerEvent::RetryDeadLetters);
        }
    }

    /// There may be room again for burials.
    pub(crate) fn retry_dead_letters(&mut self, cx: &mut RequestContext<'_>) {
        for worker in self.queues.dead_letters.workers() {
            if worker == cx.worker {
                cx.dead_letters_pending = true;
            } else {
                cx.shared.events.post(worker, BrokerEvent(EventKind::PublishDeadLetters));
            }
        }
    }
}
