//! Puts messages into their queues in the order in which each publisher sent them.
//!
//! A message that must wait reserves a slot in its publisher's reorder buffer. The slots are
//! completed in any order, and released in the order of their reservation.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use broker_api::{DeliveryTag, Message};
use model::record::Address;
use storage::LogId;

use super::reply::reply_to_publisher;
use crate::broker::borrow::DeliveryHandler;
use crate::broker::handle::TenantHandle;
use crate::context::EventContext;
use crate::context::ids::QueueId;
use crate::drops::{DropKind, DropLocation, count_drops};
use crate::event::EventKind;
use crate::publish::pending::{AckKind, PendingPublish, QueueOrder, QueuedPublish};
use crate::publish::reorder::{Publisher, SlotId};
use crate::queues::dead_letters::count_lost_dead_letter;
use crate::queues::dispatch::{PushResult, QueueTarget, has_queue_ttl};
use crate::queues::entry::QueueEntry;
use crate::request_context::RequestContext;
use crate::routing::router::{count_subscribers, shared_route};

/// The number of reordered messages after which the others wait for the next event-loop iteration.
const REORDER_RELEASE_MAX: usize = 256;
/// A message counts once more against that limit for each so many of its queues.
const QUEUES_PER_RELEASE: usize = 32;

/// The results of pushing one message into all of its queues.
#[derive(Default)]
struct PushResults {
    any_accepted: bool,
    any_rejected: bool,
    any_out_of_memory: bool,
    any_deleted: bool,
    /// The last queue that has rejected the message without dead-lettering it.
    dropped_by: Option<QueueId>,
}

impl PushResults {
    #[inline]
    fn add(&mut self, queue: QueueId, result: PushResult) {
        match result {
            PushResult::Accepted => self.any_accepted = true,
            PushResult::Rejected => {
                self.any_rejected = true;
                self.dropped_by = Some(queue);
            }
            // A queue counts the messages that it dead-letters.
            PushResult::DeadLettered => self.any_rejected = true,
            PushResult::NoMemory => self.any_out_of_memory = true,
            PushResult::NoQueue => self.any_deleted = true,
        }
    }
}

impl TenantHandle {
    /// Keeps the place of a message among those of its publisher, or of the queue that has dropped it.
    pub(super) fn reserve_slot(&self, pending: &mut PendingPublish) {
        let source = pending.dead_letter().map(|dead| Publisher::Queue(dead.queue));
        if let Some(source) = source.or(pending.conn().map(Publisher::Client)) {
            pending.queues_mut().order =
                QueueOrder::Slot(self.broker.lock().reorder.reserve(source));
        }
    }

    /// Frees the slots of messages that will not enter their queues.
    pub(super) fn cancel_slots(&self, cx: &mut RequestContext<'_>, publishes: &[PendingPublish]) {
        let runs = publishes.chunk_by(|one, next| one.reorder_slot() == next.reorder_slot());
        for slot in runs.filter_map(|run| run[0].reorder_slot()) {
            self.broker.lock().delivery_handler().complete_reorder_slot(cx, slot, Vec::new());
        }
    }

    /// Puts the publishes of a batch into their queues, unless one of them must be ordered with a
    /// message outside the batch. Returns `false` in that case, and enqueues nothing.
    pub(super) fn enqueue_batch(
        &self,
        cx: &mut RequestContext<'_>,
        publishes: &mut [PendingPublish],
    ) -> bool {
        // Either all publishes of a batch have queues or none has.
        if publishes[0].queues.is_none() {
            return true;
        }
        let runs = publishes.chunk_by(|one, next| one.reorder_slot() == next.reorder_slot());
        let slots: Vec<SlotId> = runs.filter_map(|run| run[0].reorder_slot()).collect();

        // Divide the batch into runs for the same queue before taking the lock.
        let mut queue_runs: Vec<(Option<QueueId>, Range<usize>)> = Vec::new();
        for (index, pending) in publishes.iter().enumerate() {
            debug_assert!(pending.dead_letter().is_none(), "a dead letter has a write of its own");
            note_stream_position(pending);
            let queue = only_durable_queue(pending);
            match queue_runs.last_mut() {
                Some((last, run)) if *last == queue => run.end += 1,
                Some(_) | None => queue_runs.push((queue, index..index + 1)),
            }
        }

        let mut state = self.broker.lock();
        if !slots.iter().all(|slot| state.reorder.is_only_due(*slot)) {
            return false;
        }
        for slot in slots {
            state.reorder.remove_due(slot);
        }

        let mut handler = state.delivery_handler();
        for (queue, run) in queue_runs {
            let run = &mut publishes[run];
            let assigned = queue.map_or(0, |queue| handler.assign_run(cx, queue, run));
            for pending in &mut run[assigned..] {
                handler.fill_queues(cx, pending);
            }
        }
        true
    }

    /// Like [`Self::finish_publishes`], but allocates no list for a message that waits for nothing.
    pub(super) fn finish_unwritten(
        &self,
        cx: &mut RequestContext<'_>,
        mut pending: PendingPublish,
    ) {
        if pending.queues.is_none() || pending.reorder_slot().is_some() {
            return self.finish_publishes(cx, vec![pending]);
        }
        self.broker.lock().delivery_handler().finish_publish(cx, &mut pending);
    }

    /// Puts messages into their queues and replies to their publishers, as soon as the earlier
    /// messages of these publishers have entered theirs.
    pub(super) fn finish_publishes(
        &self,
        cx: &mut RequestContext<'_>,
        publishes: Vec<PendingPublish>,
    ) {
        if publishes.iter().all(|pending| pending.queues.is_none()) {
            for pending in &publishes {
                reply_to_publisher(cx, pending);
            }
            return;
        }

        let mut state = self.broker.lock();
        let mut handler = state.delivery_handler();
        let mut rest = publishes.into_iter();
        while let Some(first) = rest.as_mut_slice().first_mut() {
            if let Some(slot) = first.reorder_slot() {
                // A message with a slot must keep its place among its publisher's messages.
                // Consecutive messages can share a slot, so complete it once for all of them.
                let count = rest
                    .as_slice()
                    .iter()
                    .take_while(|pending| pending.reorder_slot() == Some(slot))
                    .count();
                handler.complete_reorder_slot(cx, slot, rest.by_ref().take(count).collect());
            } else {
                handler.finish_publish(cx, first);
                rest.next();
            }
        }
    }
}

impl DeliveryHandler<'_> {
    /// Fills a slot of a publisher's reorder buffer, and releases the messages that are now in order.
    pub(super) fn complete_reorder_slot(
        &mut self,
        cx: &mut RequestContext<'_>,
        slot: SlotId,
        publishes: Vec<PendingPublish>,
    ) {
        let bytes = publishes.iter().map(PendingPublish::size).sum();
        self.reorder.complete(slot, publishes, bytes);
        self.queues.set_reorder_bytes(self.reorder.bytes());
        self.release_in_order(cx, slot.publisher);
    }

    /// Moves a publisher's in-order messages into their queues, up to the limit per iteration.
    pub(crate) fn release_in_order(&mut self, cx: &mut RequestContext<'_>, publisher: Publisher) {
        let mut released = 0;
        while released < REORDER_RELEASE_MAX {
            // The buffer is empty, or its first slot still waits for a write.
            let Some(mut publishes) = self.reorder.next(publisher) else { return };
            self.queues.set_reorder_bytes(self.reorder.bytes());
            for pending in &mut publishes {
                let queues = pending.queues.as_deref();
                let count = queues.map_or(0, |to| to.durable.len() + to.transient.len());
                released += 1 + count / QUEUES_PER_RELEASE;
                if pending.dead_letter().is_some() {
                    self.queues.retry_dead_letters(cx);
                }
                self.finish_publish(cx, pending);
            }
        }
        cx.post(cx.worker, EventKind::ResumeOrdered(publisher));
    }

    fn finish_publish(&mut self, cx: &mut RequestContext<'_>, pending: &mut PendingPublish) {
        self.fill_queues(cx, pending);
        reply_to_publisher(cx, pending);
        if let Some(dead) = pending.dead_letter() {
            self.finish_dead_letter(cx, pending, dead);
        }
    }

    /// Passes the first messages of a run to the consumers of their [`only_durable_queue`], and
    /// returns their number.
    fn assign_run(
        &mut self,
        cx: &mut RequestContext<'_>,
        queue: QueueId,
        run: &mut [PendingPublish],
    ) -> usize {
        let entries = run.iter().map(|pending| {
            let queues = pending.queues.as_deref().expect("each message of the run has a queue");
            let stored = queues.copy.position().or(pending.record.position());
            let QueueTarget { offset, priority, .. } = queues.durable[0];
            QueueEntry::stored(&pending.message, stored, offset, priority)
        });
        let assigned = self.queues.assign_run(cx, self.timers, self.connections, queue, entries);

        for pending in &mut run[..assigned] {
            pending.queues_mut().order = QueueOrder::Entered;
        }
        assigned
    }

    /// Puts a message into its queues unless it has entered them, and counts its drops. Afterwards,
    /// `rejected` in `pending.queues` says whether the publish has failed because of a queue.
    pub(super) fn fill_queues(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &mut PendingPublish,
    ) {
        note_stream_position(pending);

        let has_other_receivers = pending.route.stream.is_some()
            || count_subscribers(&pending.route, pending.chained_routes()) > 0;
        let Some(queues) = pending.queues.as_deref_mut() else { return };
        if queues.order == QueueOrder::Entered {
            return;
        }
        queues.order = QueueOrder::Entered;

        // A message with a reservation has already been admitted by its queues.
        let had_reservation = queues.reservation.take().is_some();
        let stored_position = queues.copy.position().or(pending.record.position());
        let results =
            self.push_to_targets(cx, &pending.message, queues, stored_position, had_reservation);

        let was_full_at_routing = queues.rejected;
        let has_full_queue = was_full_at_routing || results.any_rejected;
        let is_received = results.any_accepted || has_other_receivers;
        queues.rejected = if pending.ack == AckKind::AllQueues {
            has_full_queue || results.any_out_of_memory
        } else if is_received {
            // A client gets no error, because its retry would repeat the message for the receivers.
            has_full_queue && pending.reply_to.is_none()
        } else {
            // A lack of memory loses the message only if it is not stored.
            has_full_queue || (results.any_out_of_memory && stored_position.is_none())
        };

        // The deletion of a queue has already counted the messages with a reservation in it.
        if results.any_deleted && !is_received && !had_reservation {
            count_dead_letter_without_queue(cx, pending);
        }
        if was_full_at_routing || results.dropped_by.is_some() {
            self.count_drop_unless_reported(cx, pending, results.dropped_by);
        }
    }

    /// Counts a message that a full queue has dropped, unless its publisher gets an error.
    /// `dropped_by` is `None` if the queue was already full when the message was routed.
    #[inline]
    fn count_drop_unless_reported(
        &self,
        cx: &RequestContext<'_>,
        pending: &PendingPublish,
        dropped_by: Option<QueueId>,
    ) {
        let has_failed = pending.queues.as_ref().is_some_and(|queues| queues.rejected);
        let awaits_reply = pending.reply_to.is_some_and(|to| to.request_id.is_some());
        if (has_failed && awaits_reply) || is_unreceived_dead_letter(pending) {
            return;
        }
        let queue = dropped_by.or_else(|| skipped_queue(pending));
        self.count_unreported_drop(cx, queue, &pending.message.address);
    }

    /// Pushes a message to each of its queues. `stored` is the position of its record, if any.
    #[inline]
    fn push_to_targets(
        &mut self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        queues: &mut QueuedPublish,
        stored: Option<(LogId, u64)>,
        is_admitted: bool,
    ) -> PushResults {
        let mut results = PushResults::default();
        for QueueTarget { queue, priority, offset, .. } in &queues.durable {
            let entry = QueueEntry::stored(message, stored, *offset, *priority);
            results.add(*queue, self.push(cx, *queue, entry.admitted(is_admitted)));
        }
        for QueueTarget { queue, priority, .. } in &queues.transient {
            let entry = QueueEntry::transient(message.clone(), *priority);
            results.add(*queue, self.push(cx, *queue, entry.admitted(is_admitted)));
        }
        if results.any_deleted {
            // Remove deleted queues from the targets, so that the reply does not count them as
            // receivers.
            for targets in [&mut queues.durable, &mut queues.transient] {
                targets.retain(|target| self.queues.get(target.queue).is_some());
            }
        }
        results
    }

    /// Counts and logs a message that a full queue has rejected without the knowledge of its
    /// publisher. Without a queue, the log line names the address of the message.
    pub(super) fn count_unreported_drop(
        &self,
        cx: &RequestContext<'_>,
        queue: Option<QueueId>,
        to: &Address,
    ) {
        let location = match queue.and_then(|id| self.queues.get(id)) {
            Some(queue) => DropLocation::Queue(&queue.declaration.name),
            None => DropLocation::Address(to),
        };
        let reason = "the queue is full, and the publisher is not told; consume faster, or raise \
                      the length limit of the queue";
        count_drops(cx, DropKind::QueueFull, 1, location, reason);
    }
}

/// Returns the queue of a message that has no TTL and needs only to enter that one durable queue.
#[inline]
fn only_durable_queue(pending: &PendingPublish) -> Option<QueueId> {
    let queues = pending.queues.as_deref()?;
    let [QueueTarget { queue, offset: Some(_), .. }] = queues.durable[..] else { return None };
    let is_plain = queues.transient.is_empty()
        && !queues.rejected
        && queues.reservation.is_none()
        && queues.order != QueueOrder::Entered
        && !has_queue_ttl(&pending.message);
    is_plain.then_some(queue)
}

/// Notes the position of a stream's record in its message, by which the admin API finds the record
/// in queues.
#[inline]
fn note_stream_position(pending: &PendingPublish) {
    // Streams take their messages only from the exchange that all protocols share.
    let can_be_in_stream = shared_route(&pending.route, pending.chained_routes()).shared;
    if can_be_in_stream && let Some((log, offset)) = pending.record.position() {
        pending.message.position.set(DeliveryTag { source: log.0, offset });
    }
}

/// Counts a message whose queues were deleted as lost if it is a stored dead letter, because its
/// write has already settled the original.
#[cold]
fn count_dead_letter_without_queue(cx: &RequestContext<'_>, pending: &PendingPublish) {
    if pending.record.log().is_some()
        && let Some(dead) = pending.dead_letter()
    {
        count_lost_dead_letter(cx, dead, "the destination queue was deleted");
    }
}

/// Returns `true` for a dead letter that nothing keeps, stores or receives.
/// `finish_dead_letter` counts its loss, so it must not also count as a drop.
#[inline]
fn is_unreceived_dead_letter(pending: &PendingPublish) -> bool {
    pending.dead_letter().is_some_and(|dead| !dead.is_kept)
        && pending.record.log().is_none()
        && pending.receivers() == 0
}

/// Returns a queue of a message's route that was left out, because it was full before the write.
#[cold]
fn skipped_queue(pending: &PendingPublish) -> Option<QueueId> {
    let queues = pending.queues.as_deref()?;
    let targets = queues.durable.iter().chain(&queues.transient);
    let accepted: BTreeSet<QueueId> = targets.map(|target| target.queue).collect();
    pending.route.queues.iter().copied().find(|id| !accepted.contains(id))
}
