//! Time in queues: messages expire, delayed ones come back, queues that nobody uses go.
//!
//! All of it is by the engine's clock, with one timer for each queue: the first of what is due.
//! A message expires once it is the next of its priority, so that only those are looked at.

use std::time::Duration;

use model::record::DeadLetterReason;

use super::handing::{LoadResult, load_entry};
use crate::completion::{BrokerEvent, EventKind};
use crate::state::BrokerState;
use crate::timers::TimerEvent;
use crate::turn::RequestContext;

/// Messages of one queue that expire in one turn.
const EXPIRE_MAX: usize = 256;
/// When a queue goes on that waits for burials.
const DEAD_LETTER_BACKOFF: Duration = Duration::from_millis(5);
/// The longest wait of one timer.
const WAIT_MAX_MS: i64 = 3_600_000;

/// How far the looking for expired messages went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpiryProgress {
    All,
    /// There may be more.
    Some,
    /// There may be more, once burials were done.
    Blocked,
}

impl BrokerState {
    /// Drops what is over a limit, gives up what has expired, and sets the timer.
    pub(super) fn enforce_limits(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        let expired = self.expire_in_queue(cx, id);
        while let Some(queue) = self.queues.get_mut(id)
            && queue.must_drop_head()
            && let Some(entry) = queue.backlog.take()
        {
            self.dead_letter(cx, id, entry, DeadLetterReason::MaxLength);
        }
        if expired == ExpiryProgress::Some {
            cx.shared.events.post(cx.worker, BrokerEvent(EventKind::ExpireQueue(id)));
        } else {
            self.arm_queue_timer(cx, id);
        }
    }

    /// Something of a queue is due.
    pub(crate) fn on_queue_timer(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        let Some(queue) = self.queues.get_mut(id) else { return };
        if queue.timer.is_some_and(|(at, _)| at <= cx.now.instant) {
            queue.timer = None;
        }
        let clock = cx.shared.engine.clock_ms();
        queue.paged.advance(clock);
        let woken = queue.backlog.wake(clock, queue.paged.near_ms());
        let unused = queue.declaration.options().unused_ms.filter(|_| queue.consumers.len() == 0);
        if unused.is_some_and(|after| deadline(queue.used_ms, after) <= clock) {
            let name = queue.declaration.name.clone();
            if !self.sessions.is_shared(&name) {
                self.remove_queue(cx, &name);
                return;
            }
            self.mark_used(cx, id);
        }
        if !woken.is_empty() {
            let states = woken.into_iter().map(|state| (state.queue_offset, state));
            self.queues.released.entry(id).or_default().extend(states);
            self.flush_soon(cx);
        }
        self.dispatch(cx, id);
        self.enforce_limits(cx, id);
    }

    /// Gives up messages that have expired.
    fn expire_in_queue(&mut self, cx: &mut RequestContext<'_>, id: u64) -> ExpiryProgress {
        for _ in 0..EXPIRE_MAX {
            if self.queues.dead_letters.is_full() {
                return ExpiryProgress::Blocked;
            }
            let Some(queue) = self.queues.map.get_mut(&id).filter(|q| q.timed) else {
                return ExpiryProgress::All;
            };
            let clock = cx.shared.engine.clock_ms();
            if queue.backlog.has_unknown() {
                let ttl = queue.declaration.options().message_ttl_ms;
                queue.backlog.each_unknown(|entry| match load_entry(cx, entry) {
                    LoadResult::Found(message, _) => {
                        entry.set_expiry(&message, ttl, clock);
                        entry.cache(crate::message::detached(&message));
                    }
                    // Whoever takes it out sees to that.
                    LoadResult::Missing | LoadResult::Unreadable => {}
                });
            }
            match queue.backlog.take_expired(clock) {
                Some(entry) => self.dead_letter(cx, id, entry, DeadLetterReason::Expired),
                None => return ExpiryProgress::All,
            }
        }
        ExpiryProgress::Some
    }

    /// A queue was declared, pulled from, or lost its last consumer.
    pub(crate) fn mark_used(&mut self, cx: &RequestContext<'_>, id: u64) {
        let Some(queue) = self.queues.get_mut(id) else { return };
        if queue.declaration.options().unused_ms.is_some() {
            queue.used_ms = cx.shared.engine.clock_ms();
            self.arm_queue_timer(cx, id);
        }
    }

    /// Sets the queue's timer to the first of what will be due, unless it goes off before that: then
    /// it is set again when it does.
    pub(super) fn arm_queue_timer(&mut self, cx: &RequestContext<'_>, id: u64) {
        let full = self.queues.dead_letters.is_full();
        let Some(queue) = self.queues.map.get_mut(&id) else { return };
        let expiry = if queue.timed { queue.backlog.next_expiry() } else { None };
        let unused = queue.declaration.options().unused_ms.filter(|_| queue.consumers.len() == 0);
        let unused = unused.map(|after| deadline(queue.used_ms, after));
        let Some(due) = [expiry, queue.backlog.next_wake(), unused].into_iter().flatten().min()
        else {
            return;
        };
        let wait = due.saturating_sub(cx.shared.engine.clock_ms()).clamp(0, WAIT_MAX_MS);
        let mut wait = Duration::from_millis(u64::try_from(wait).unwrap_or(0));
        if full {
            wait = wait.max(DEAD_LETTER_BACKOFF);
        }
        let at = cx.now.instant + wait;
        let armed = queue.timer;
        if armed.is_some_and(|(armed, _)| armed <= at) {
            return;
        }
        if let Some(armed) = armed {
            self.timers.cancel(armed);
        }
        let timer = self.timer(cx, at, TimerEvent::Queue(id));
        if let Some(queue) = self.queues.get_mut(id) {
            queue.timer = Some(timer);
        }
    }
}

fn deadline(since_ms: i64, after_ms: u64) -> i64 {
    since_ms.saturating_add(i64::try_from(after_ms).unwrap_or(i64::MAX))
}
