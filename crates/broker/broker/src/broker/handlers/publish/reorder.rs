//! Puts messages into their queues in the order in which each publisher sent them.

use model::log_throttle::LogThrottle;
use storage::LogId;

use super::reply::reply_to_publisher;
use crate::broker::borrow::DeliveryHandler;
use crate::context::EventContext;
use crate::context::metrics::add;
use crate::event::EventKind;
use crate::publish::pending::PendingPublish;
use crate::publish::reorder::{Publisher, SlotId};
use crate::queues::dead_letters::count_lost_dead_letter;
use crate::queues::dispatch::PushResult;
use crate::queues::entry::QueueEntry;
use crate::request_context::RequestContext;
use crate::routing::router::count_receivers;

/// Maximum number of reordered messages that enter their queues per event-loop iteration.
const REORDER_RELEASE_MAX: usize = 256;

impl DeliveryHandler<'_> {
    /// Puts a message into its queues. Returns `None` if it goes through the reorder buffer
    /// instead.
    pub(super) fn enqueue(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut pending: Box<PendingPublish>,
    ) -> Option<Box<PendingPublish>> {
        if let Some(slot) = pending.reorder_slot {
            self.complete_reorder_slot(cx, slot, Some(pending));
            return None;
        }
        self.fill_queues(cx, &mut pending);
        Some(pending)
    }

    /// Fills a slot of a publisher's reorder buffer (`None` if the write failed) and releases the
    /// messages that are now in order.
    pub(super) fn complete_reorder_slot(
        &mut self,
        cx: &mut RequestContext<'_>,
        slot: SlotId,
        pending: Option<Box<PendingPublish>>,
    ) {
        let pending = pending.map(|pending| {
            let bytes = pending.size();
            (pending, bytes)
        });
        self.reorder.complete(slot, pending);
        self.queues.set_reorder_bytes(self.reorder.bytes());
        self.release_in_order(cx, slot.publisher);
    }

    /// Moves a publisher's in-order messages into their queues, up to the limit per iteration.
    pub(crate) fn release_in_order(&mut self, cx: &mut RequestContext<'_>, publisher: Publisher) {
        for _ in 0..REORDER_RELEASE_MAX {
            let Some(mut pending) = self.reorder.next(publisher) else { return };
            self.queues.set_reorder_bytes(self.reorder.bytes());
            if pending.dead_letter.is_some() {
                self.queues.retry_dead_letters(cx);
            }
            self.fill_queues(cx, &mut pending);
            reply_to_publisher(cx, &pending, pending.request_id());
            self.finish_dead_letter(cx, &mut pending);
        }
        cx.post(cx.worker, EventKind::ResumeOrdered(publisher));
    }

    /// Puts a message into its queues now, and notes in it whether one of them rejected it.
    pub(super) fn fill_queues(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &mut PendingPublish,
    ) {
        let (message, is_admitted) =
            (pending.message.clone(), pending.reservation.take().is_some());
        let record = pending.queued_record();
        let stored = record.map(|(log, appended)| (log, appended.base));
        let (mut taken, mut rejected, mut full, mut deleted) = (false, false, false, false);
        // A queue counts the messages that it dead-letters.
        let mut is_dropped = pending.rejected;
        let mut note = |pushed| match pushed {
            PushResult::Accepted => taken = true,
            PushResult::Rejected => (rejected, is_dropped) = (true, true),
            PushResult::DeadLettered => rejected = true,
            PushResult::NoMemory => full = true,
            PushResult::NoQueue => deleted = true,
        };
        for (index, target) in pending.durable.iter().enumerate() {
            let queue_offset =
                record.and_then(|(_, appended)| appended.queue_offsets.get(index).copied()?);
            note(
                self.push(
                    cx,
                    target.queue,
                    QueueEntry::stored(&message, stored, queue_offset, target.priority)
                        .admitted(is_admitted),
                ),
            );
        }
        for target in &pending.transient {
            note(self.push(
                cx,
                target.queue,
                QueueEntry::transient(message.clone(), target.priority).admitted(is_admitted),
            ));
        }
        if deleted {
            // The deletion has not seen the message, so its publisher must learn that it is unrouted.
            for targets in [&mut pending.durable, &mut pending.transient] {
                targets.retain(|target| self.queues.get(target.queue).is_some());
            }
        }
        // A publisher that does not address queues must not fail because one of them is full. Its
        // retry would repeat the message for the stream and for the other receivers.
        let is_received = taken
            || pending.route.stream.is_some()
            || count_receivers(&pending.route, &pending.chained_routes, 0) > 0;
        let is_lost = !is_received && stored.is_none();
        pending.rejected |= rejected || (full && (pending.report_queue_drops || is_lost));
        if is_received && !pending.report_queue_drops && pending.reply_to.is_some() {
            pending.rejected = false;
        }
        // The original is settled with the write. A deletion has counted the copies with a reservation.
        let is_gone = deleted && !is_received && !is_admitted && pending.log != LogId(0);
        if let Some(dead) = pending.dead_letter.as_deref().filter(|_| is_gone) {
            count_lost_dead_letter(cx, dead);
        }
        let is_reported = pending.rejected && pending.request_id().is_some();
        if is_dropped && !is_reported {
            count_unreported_drop(cx);
        } else if full && !is_reported {
            log_drop_for_memory(cx);
        }
    }
}

/// Logs a message that a queue has dropped and counted, because its memory is used up.
fn log_drop_for_memory(cx: &RequestContext<'_>) {
    static THROTTLE: LogThrottle = LogThrottle::new(1);
    if let Some(suppressed) = THROTTLE.admit(cx.now.unix_ms) {
        tracing::warn!(
            suppressed,
            "a queue has dropped a message, because its memory for transient messages is used up; \
             consume faster, use a durable queue, or raise memory.budget"
        );
    }
}

/// Counts and logs a message that a full queue has rejected without the knowledge of its publisher.
pub(super) fn count_unreported_drop(cx: &RequestContext<'_>) {
    static THROTTLE: LogThrottle = LogThrottle::new(1);
    add(&cx.shared.counters.queue_length_dropped, 1);
    if let Some(suppressed) = THROTTLE.admit(cx.now.unix_ms) {
        tracing::warn!(
            suppressed,
            "a full queue has rejected a message, and its publisher is not told; consume faster, \
             or raise the queue's length limit"
        );
    }
}
