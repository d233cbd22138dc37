//! Handles the commits of each log in order, and delivers the records of a client's batch in slices.
//!
//! `budget` is the number of deliveries that the current slice can still make. The spool is the
//! internal stream that stores a copy of a record for durable queues.

use std::ops::RangeInclusive;
use std::sync::Arc;

use broker_api::{Appended, Message, Reply, Stored, log_client};
use model::filter::Filter;
use model::log_throttle::LogThrottle;
use model::record::Address;
use storage::batch::BuiltBy;
use storage::{FailedCondition, LogId, SubmitError, WriteMode, batch};

use super::broadcast::PUBLISHER_MESSAGES_MAX;
use super::reply::{reject_batch, reply_to_publisher, reported_position};
use super::republish::CommittedRecord;
use crate::broker::borrow::DeliveryHandler;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::stream::fetch::RECORD_BYTES;
use crate::context::Context;
use crate::context::ids::QueueId;
use crate::context::message::detached;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::drops::DropLocation;
use crate::event::EventKind;
use crate::publish::batch::PendingBatch;
use crate::publish::durability::Visibility;
use crate::publish::fan_out::{BatchDelivery, LogCommit};
use crate::publish::pending::{AppendRole, PendingAppend, PendingPublish};
use crate::publish::pending_records::CopiedRecords;
use crate::queues::dispatch::{PushResult, QueueTarget};
use crate::queues::entry::QueueEntry;
use crate::queues::push_settles;
use crate::queues::selection::matching::SelectorInput;
use crate::request_context::RequestContext;
use crate::routing::router::Route;
use crate::routing::target::TargetStream;
use crate::streams::purge::PendingPurge;

/// The number of deliveries after which a slice ends. A slice has at least one record.
const SLICE_DELIVERIES: usize = 8_192;

impl TenantHandle {
    /// Handles the parts of a completed write, as many as one slice allows now. A part waits while an
    /// earlier batch of its log is being delivered.
    pub(crate) fn on_log_commits(
        &mut self,
        cx: &mut RequestContext<'_>,
        commits: impl IntoIterator<Item = LogCommit>,
    ) {
        let mut budget = SLICE_DELIVERIES;
        for commit in commits {
            let log = commit.log();
            if budget == 0 && !self.fan_outs.is_suspended(log) {
                self.suspend_fan_out(cx, log, None);
            }
            // `admit` keeps the commit for later if its log is suspended.
            if let Some(commit) = self.fan_outs.admit(commit)
                && let Some(rest) = self.begin_commit(cx, commit, &mut budget)
            {
                self.suspend_fan_out(cx, log, Some(rest));
            }
        }
    }

    /// Delivers the next slice of a log's batch, and then handles the commits that waited for it.
    pub(crate) fn resume_fan_out(&mut self, cx: &mut RequestContext<'_>, log: Option<LogId>) {
        let mut budget = SLICE_DELIVERIES;
        let batch = self.fan_outs.take_batch(log);
        let is_broadcast = batch.as_ref().is_some_and(|batch| batch.pending.route.large.is_some());
        if is_broadcast && self.broadcasts.len() >= PUBLISHER_MESSAGES_MAX {
            self.suspend_fan_out(cx, log, batch);
            return;
        }

        let mut rest = batch.and_then(|batch| self.deliver_slice(cx, batch, &mut budget));
        while rest.is_none() && budget > 0 {
            // If no commit waits, this also ends the suspension of the log.
            let Some(commit) = self.fan_outs.take_commit(log) else { return };
            rest = self.begin_commit(cx, commit, &mut budget);
        }
        self.suspend_fan_out(cx, log, rest);
    }

    fn suspend_fan_out(
        &mut self,
        cx: &RequestContext<'_>,
        log: Option<LogId>,
        rest: Option<BatchDelivery>,
    ) {
        self.fan_outs.suspend(log, rest);
        cx.shared.post(cx.worker, EventKind::ResumeFanOut(log));
    }

    /// Handles a completed write to a log, and subtracts the work from `budget`, which counts
    /// records and deliveries. Only a client's batch can stop when the budget runs out, and its
    /// undelivered rest is then returned.
    fn begin_commit(
        &mut self,
        cx: &mut RequestContext<'_>,
        commit: LogCommit,
        budget: &mut usize,
    ) -> Option<BatchDelivery> {
        match commit {
            LogCommit::Publishes(batch) => {
                let cost = batch.publishes.iter().map(|publish| 1 + receivers(&publish.route));
                // The batch is delivered as a whole, even if it costs more than the budget.
                *budget = budget.saturating_sub(cost.sum());
                self.on_batch_committed(cx, *batch);
                None
            }
            LogCommit::Copied(copied) => {
                *budget = budget.saturating_sub(1 + copied.messages.len());
                self.on_records_copied(cx, &copied);
                None
            }
            LogCommit::Released(log, below) => {
                self.broker.lock().transaction_handler().finish_release(cx, log, below);
                None
            }
            LogCommit::Relayed(ack) => {
                self.broker.lock().relay_handler().finish_step(cx, ack);
                None
            }
            LogCommit::Append(pending) => {
                let batch = self.on_append_committed(cx, pending)?;
                self.deliver_slice(cx, batch, budget)
            }
        }
    }

    /// Handles the result of a write of publishes: delivers them, or retries or rejects them. A
    /// publish that is not delivered gives up its slot, which is its place in the order in which
    /// its publisher's messages enter queues.
    fn on_batch_committed(&mut self, cx: &mut RequestContext<'_>, mut batch: PendingBatch) {
        batch.assign_offsets();
        let PendingBatch { mut publishes, tickets, visibility, result, .. } = batch;
        // Look only at the first publish for a retained message, a condition or a duplicate,
        // because such a publish is always written alone.
        let first = &publishes[0];
        let retained = if first.retained().is_some() { Some(first.message.clone()) } else { None };

        match result.as_ref().map(|committed| &committed.appended[..]) {
            Ok([in_stream, in_spool @ ..]) if in_stream.duplicate => {
                debug_assert_eq!(publishes.len(), 1);
                self.cancel_slots(cx, &publishes);
                acknowledge_duplicate(cx, &publishes[0], in_spool.first().unwrap_or(in_stream));
            }
            Ok(appended) => {
                if let [only] = &mut publishes[..] {
                    self.apply_effects(cx, only, appended.first());
                }
                self.deliver_committed(cx, &publishes, visibility);
                if publishes.len() > 1 && self.enqueue_batch(cx, &mut publishes) {
                    return self.end_batch_write(cx, publishes, tickets);
                }
                self.finish_publishes(cx, publishes);
            }
            // The engine could not evaluate the write's condition. Load its subjects, and retry.
            Err(SubmitError::Condition(FailedCondition::Unresolved)) => {
                self.cancel_slots(cx, &publishes);
                publishes.into_iter().for_each(|pending| self.resolve_condition(cx, pending));
            }
            Err(error) => {
                for pending in &mut publishes {
                    self.on_publish_failed(cx, pending, visibility, error);
                }
                self.cancel_slots(cx, &publishes);
            }
        }

        // End the pending write of a retained message, whether it has succeeded or not.
        if let Some(message) = &retained
            && let Address::Subject(exchange, subject) = &message.address
        {
            cx.shared.retained.end_write(exchange, subject, visibility == Visibility::AtCommit);
        }
        // Each ticket has kept a publisher's later messages waiting behind this write.
        tickets.into_iter().for_each(|ticket| self.end_write(cx, ticket));
    }

    /// Does the work that follows the commit of a publish with its own write, besides its delivery.
    fn apply_effects(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &mut PendingPublish,
        appended: Option<&storage::Appended>,
    ) {
        if appended.is_some_and(|appended| appended.has_superseded) {
            self.delete_superseded(cx, pending);
        }
        if pending.options().is_some_and(|options| options.scheduled().is_some()) {
            self.broker.lock().scheduler.finish_one(cx);
        }
        self.republish_published(cx, pending, appended.and_then(|appended| appended.previous));
    }

    /// Delivers the publishes of one append to subscribers and to the readers of the log.
    fn deliver_committed(
        &mut self,
        cx: &mut RequestContext<'_>,
        publishes: &[PendingPublish],
        visibility: Visibility,
    ) {
        if visibility == Visibility::AtCommit {
            self.deliver_to_subscribers(cx, publishes, None);
        }
        if let Some((log, last)) = publishes.last().and_then(|last| last.record.position()) {
            let sizes =
                publishes.iter().map(|publish| publish.message.record.size() + RECORD_BYTES);
            self.broker.lock().delivery_handler().on_committed(cx, log, last);
            self.read_handler().wake_readers(cx, log, sizes.sum::<usize>() - RECORD_BYTES);
        }
    }

    /// Replies to the producer of a batch. Returns the records to deliver, or `None` if the write
    /// has failed, the batch is a duplicate, or its transaction withholds it.
    fn on_append_committed(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: Box<PendingAppend>,
    ) -> Option<BatchDelivery> {
        // The transaction must learn the result of its batch or marker, even after a failure.
        let is_withheld = matches!(pending.role, AppendRole::Withheld | AppendRole::Marker(_));
        if is_withheld {
            self.on_transactional_append(cx, &pending);
        }
        if let Err(error) = &pending.result {
            let to = Address::shared(pending.subject.clone());
            reject_batch(cx, pending.reply_to, DropLocation::Address(&to), write_error(error));
            return None;
        }

        let &storage::Appended { base, last, duplicate, .. } = pending.appended()?;
        let log_start = cx.shared.engine.bounds(pending.log).map_or(0, |bounds| bounds.first);
        let append_time_ms = match batch::BatchHeader::decode(&pending.batch) {
            Ok(header) if header.log_append_time() => Some(header.max_timestamp_ms),
            Ok(_) | Err(_) => None,
        };
        let may_upload = cx.shared.bucket_streams.has_log(&*cx.shared.engine, pending.log);
        let appended =
            Appended { base_offset: base, log_start, duplicate, append_time_ms, may_upload };
        cx.reply(pending.reply_to, Reply::Appended(appended));

        if duplicate {
            // The stream has skipped the batch, but a copy in the spool was still stored. Remove it
            // from the queues, which already have these records.
            if let Some(queued) = pending.queued() {
                settle_duplicate(cx, &pending.durable, queued);
            }
            return None;
        }
        if is_withheld {
            return None;
        }
        Some(self.decode_for_delivery(cx, pending, base..=last))
    }

    /// Decodes the records of a committed batch, which have the given offsets.
    #[inline]
    fn decode_for_delivery(
        &mut self,
        cx: &RequestContext<'_>,
        pending: Box<PendingAppend>,
        offsets: RangeInclusive<u64>,
    ) -> BatchDelivery {
        let route = self.append_route(cx, pending.log, &pending.subject);
        let has_receivers = receivers(&route) > 0 || !pending.route.queues.is_empty();
        let records = if !has_receivers {
            // Skip the decoding. The empty delivery still wakes the readers of the log.
            Vec::new()
        } else if pending.role == AppendRole::Released {
            // A committed transaction can release only a part of a stored batch, so keep just that
            // part. The stored batch already has its base offset.
            let mut records = batch::records(&pending.batch).unwrap_or_default();
            records.retain(|record| offsets.contains(&record.offset));
            records
        } else {
            // Give the client's batch its base offset. It decodes, because it has been validated.
            batch::records(&batch::patched(&pending.batch, *offsets.start())).unwrap_or_default()
        };
        BatchDelivery { pending, records: records.into_iter().enumerate() }
    }

    /// Passes records of a committed batch to the subscribers, the stream's republish rule and the
    /// bound queues, until `budget` is used up. Returns the batch if records remain.
    fn deliver_slice(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut batch: BatchDelivery,
        budget: &mut usize,
    ) -> Option<BatchDelivery> {
        let pending = &*batch.pending;
        let route = self.append_route(cx, pending.log, &pending.subject);
        let is_stored = pending.role != AppendRole::Unstored;
        let record_cost = 1 + receivers(&route) + pending.durable.len();
        let records_max = budget.div_ceil(record_cost).max(1);

        for (index, view) in batch.records.by_ref().take(records_max) {
            // The last record can exceed the budget, because `records_max` is rounded up.
            *budget = budget.saturating_sub(record_cost);
            let (address, record) =
                storage::record::decode(&pending.subject, &view, BuiltBy::Client);
            let message = Arc::new(Message::new(address, record, None));
            let stored = is_stored.then_some((pending.log, view.offset));
            self.deliver_batch_record(cx, &message, &route, stored);

            if let Some(stream) = republishing(&route) {
                let log = pending.log;
                let offset = view.offset;
                // Find the previous record of the subject. All records of a batch have one subject,
                // so only the first needs the engine's answer.
                let previous = match index {
                    0 => pending.appended().and_then(|appended| appended.previous),
                    _ => offset.checked_sub(1),
                };
                let position = CommittedRecord { log, offset, previous, republished: 0 };
                let subject = stream.stored_subject(&pending.subject);
                self.republish(cx, stream, &subject, &message.record, position);
            }
            if !pending.route.queues.is_empty() {
                let mut state = self.broker.lock();
                state.delivery_handler().enqueue_record(cx, pending, index, view.offset, &message);
            }
        }

        // Record the delivered offset after each slice, but wake the readers only after the last.
        let undelivered = batch.records.len() as u64;
        let last_delivered = pending.appended()?.last - undelivered;
        if is_stored {
            self.broker.lock().delivery_handler().on_committed(cx, pending.log, last_delivered);
        }
        if undelivered > 0 {
            return Some(batch);
        }
        self.read_handler().wake_readers(cx, pending.log, pending.batch.len());
        None
    }

    /// Delivers a record of a batch to its subscribers, without overtaking a broadcast.
    #[inline(always)]
    fn deliver_batch_record(
        &mut self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        route: &Arc<Route>,
        stored: Option<(LogId, u64)>,
    ) {
        let chained_routes = &[];
        let direct = None;
        if self.needs_broadcast_order(route, chained_routes, direct) {
            // The wrapper needs no storage state, because `stored` has the record's position.
            let wrapper = PendingPublish::unstored(message.clone(), route.clone(), Vec::new());
            self.enqueue_delivery(cx, &wrapper, route, stored);
        } else {
            self.deliver(cx, message, route, stored);
        }
    }

    /// Deletes the records that a rollup replaces and that the engine has not found. The deletion
    /// takes over the reply.
    fn delete_superseded(&mut self, cx: &mut RequestContext<'_>, pending: &mut PendingPublish) {
        let Some(((log, below), subject)) =
            pending.record.position().zip(pending.message.subject())
        else {
            debug_assert!(false, "a rollup is a record with a subject");
            return;
        };
        let stored = pending.stream().map(|stream| stream.stored_subject(subject));
        let filter = Filter::literal(stored.as_ref().unwrap_or(subject));

        let reply = reported_position(pending).map(Reply::Stored);
        let reply_to = match &mut pending.reply_to {
            Some(to) if reply.is_some() => {
                ReplyTo { conn: to.conn, request_id: to.request_id.take() }
            }
            Some(_) | None => ReplyTo::NOBODY,
        };
        let reply = reply.unwrap_or(Reply::Done);
        self.continue_purge(cx, PendingPurge::of_rollup(log, filter, below, reply_to, reply));
    }

    /// Wakes the readers of copied records, and applies their rollups and the republish rule.
    fn on_records_copied(&mut self, cx: &mut RequestContext<'_>, copied: &CopiedRecords) {
        let log = copied.log;
        if let Some(newest) = copied.appended().iter().rfind(|appended| !appended.duplicate) {
            self.broker.lock().delivery_handler().on_committed(cx, log, newest.last);
            self.read_handler().wake_readers(cx, log, copied.bytes);
        }

        for (message, appended) in copied.messages.iter().zip(copied.appended()) {
            if appended.duplicate {
                continue;
            }
            // Rollups and the republish rule apply only to subjects.
            let Some(subject) = message.subject() else { continue };
            let offset = appended.base;
            let previous = appended.previous;
            if appended.has_superseded {
                self.continue_purge(cx, PendingPurge::of_subject(log, subject, offset));
            }
            let position = CommittedRecord { log, offset, previous, republished: 0 };
            self.republish(cx, &copied.stream, subject, &message.record, position);
        }
    }
}

impl DeliveryHandler<'_> {
    /// Adds the record at `index` of a batch to the queues that are bound to its subject.
    fn enqueue_record(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &PendingAppend,
        index: usize,
        offset: u64,
        message: &Arc<Message>,
    ) {
        // Take the result of the append that has stored the queue references.
        let Some(referenced_append) = pending.queued() else {
            debug_assert!(false, "only a committed batch is delivered");
            return;
        };
        // Durable queues refer to the copy in the spool if there is one, or else to the record.
        let position = match pending.spool {
            // The copy starts with `skipped` undelivered records, which `index` does not count.
            Some(copy) => {
                (copy.log, referenced_append.base + u64::from(copy.skipped) + index as u64)
            }
            None => (pending.log, offset),
        };

        // The non-durable queues share one copy of the message.
        let mut transient_copy = None;
        let mut input = SelectorInput::new(message);
        let queue_offset_of =
            |reference: usize| referenced_append.queue_offsets.get(reference).copied().flatten();
        for queue in &pending.route.queues {
            // The queue can have been deleted since the batch was routed.
            let Some(target) = self.queues.get(*queue) else { continue };
            let priority = target.priority_level(None);
            if target.excludes(cx, &mut input) {
                if let Some(stored) =
                    reference_index(pending, index, *queue).and_then(queue_offset_of)
                {
                    self.queues.settle_excluded(*queue, stored);
                    self.timers.flush_soon(cx);
                }
                continue;
            }

            let entry = if !queue.is_durable() {
                let copy = transient_copy.get_or_insert_with(|| detached(message));
                QueueEntry::transient(copy.clone(), priority)
            } else if let Some(reference) = reference_index(pending, index, *queue) {
                QueueEntry::stored(message, Some(position), queue_offset_of(reference), priority)
            } else {
                // The queue was full when the batch was written.
                self.count_unreported_drop(cx, Some(*queue), &message.address);
                continue;
            };

            // Only count a rejection, because the producer's reply cannot report it.
            if self.push(cx, *queue, entry) == PushResult::Rejected {
                self.count_unreported_drop(cx, Some(*queue), &message.address);
            }
        }
        cx.turn_steps.add(input.take_steps());
    }
}

/// Returns which of a batch's stored references puts a record into a durable queue, or `None` if
/// the queue has none. The references are ordered by record, and within a record by queue.
#[inline]
fn reference_index(pending: &PendingAppend, record_index: usize, queue: QueueId) -> Option<usize> {
    let queue_index = pending.durable.binary_search_by_key(&queue, |to| to.queue).ok()?;
    Some(record_index * pending.durable.len() + queue_index)
}

/// Acknowledges a message that its stream already has. `queued` is the append with its references.
fn acknowledge_duplicate(
    cx: &mut RequestContext<'_>,
    pending: &PendingPublish,
    queued: &storage::Appended,
) {
    static THROTTLE: LogThrottle = LogThrottle::new(1);
    settle_duplicate(cx, pending.durable_queues(), queued);
    add(&cx.shared.counters.duplicates_discarded, 1);

    if let Some(reply_to) = pending.reply_to
        && let Some(stored) = reported_position(pending)
    {
        cx.reply(reply_to, Reply::Stored(Stored { duplicate: true, ..stored }));
        return;
    }
    if let Some(suppressed) = THROTTLE.admit(cx.now.unix_ms) {
        log_client!(
            WARN,
            cx.publisher(pending.message.publisher.map(ReplyTo::silent)),
            subject = pending.message.subject().map(tracing::field::display),
            suppressed,
            "a stream has discarded a message with a repeated id, and its publisher is not told; \
             give each new message its own id"
        );
    }
    reply_to_publisher(cx, pending);
}

/// Removes the references to the spool copy of a record that its stream has skipped as a duplicate.
fn settle_duplicate(cx: &RequestContext<'_>, queues: &[QueueTarget], copy: &storage::Appended) {
    if copy.queue_offsets.is_empty() {
        return;
    }
    let mut ops = Vec::new();
    for (nth, target) in queues.iter().enumerate() {
        let offsets = copy.queue_offsets.iter().skip(nth).step_by(queues.len());
        push_settles(target.queue, offsets.flatten().copied().collect(), &mut ops);
    }
    cx.submit_detached(ops, WriteMode::Async);
}

/// Returns the number of deliveries that one record causes. A republish rule counts as one.
pub(crate) fn receivers(route: &Route) -> usize {
    route.receivers() + route.queues.len() + usize::from(republishing(route).is_some())
}

/// Returns the target stream of a route if it republishes its records.
fn republishing(route: &Route) -> Option<&TargetStream> {
    route.stream.as_deref().filter(|stream| stream.options.republish.is_some())
}
