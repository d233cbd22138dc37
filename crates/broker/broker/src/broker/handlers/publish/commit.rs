//! Handles the commits of each log in order, and delivers the records of a client's batch in slices.

use std::sync::Arc;

use broker_api::{Appended, Message, Reply, Stored};
use model::filter::Filter;
use model::log_throttle::LogThrottle;
use model::record::Address;
use storage::{FailedCondition, LogId, SubmitError, WriteMode, batch};

use super::broadcast::PUBLISHER_MESSAGES_MAX;
use super::reply::{reject_batch, reply_to_publisher, reported_position};
use super::republish::CommittedRecord;
use crate::broker::borrow::DeliveryHandler;
use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::stream::fetch::RECORD_BYTES;
use crate::context::Context;
use crate::context::message::detached;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::drops::DropSite;
use crate::event::EventKind;
use crate::publish::batch::PendingBatch;
use crate::publish::durability::Visibility;
use crate::publish::fan_out::{BatchDelivery, LogCommit};
use crate::publish::pending::{AppendRole, PendingAppend, PendingPublish};
use crate::publish::pending_records::CopiedRecords;
use crate::queues::dispatch::{PushResult, QueueTarget};
use crate::queues::entry::QueueEntry;
use crate::queues::push_settles;
use crate::request_context::RequestContext;
use crate::routing::router::Route;
use crate::routing::target::TargetStream;
use crate::streams::purge::PendingPurge;

/// The number of deliveries after which a slice ends. A slice has at least one record.
const SLICE_DELIVERIES: usize = 8_192;

impl BrokerHandle {
    /// Handles the parts of a completed write, as many as one slice allows now. A part waits while an
    /// earlier batch of its log is being delivered.
    pub(crate) fn on_log_commits(
        &mut self,
        cx: &mut RequestContext<'_>,
        commits: impl IntoIterator<Item = LogCommit>,
    ) {
        let mut credit = SLICE_DELIVERIES;
        for commit in commits {
            let log = commit.log();
            if credit == 0 && !self.fan_outs.is_suspended(log) {
                self.suspend_fan_out(cx, log, None);
            }
            // `admit` keeps the commit for later if its log is suspended.
            if let Some(commit) = self.fan_outs.admit(commit)
                && let Some(rest) = self.begin_commit(cx, commit, &mut credit)
            {
                self.suspend_fan_out(cx, log, Some(rest));
            }
        }
    }

    /// Delivers the next slice of a log's batch, and then handles the commits that waited for it.
    pub(crate) fn resume_fan_out(&mut self, cx: &mut RequestContext<'_>, log: Option<LogId>) {
        let mut credit = SLICE_DELIVERIES;
        let batch = self.fan_outs.take_batch(log);
        let is_broadcast = batch.as_ref().is_some_and(|batch| batch.pending.route.large.is_some());
        if is_broadcast && self.broadcasts.len() >= PUBLISHER_MESSAGES_MAX {
            self.suspend_fan_out(cx, log, batch);
            return;
        }

        let mut rest = batch.and_then(|batch| self.deliver_slice(cx, batch, &mut credit));
        while rest.is_none() && credit > 0 {
            // If no commit waits, this also ends the suspension of the log.
            let Some(commit) = self.fan_outs.take_commit(log) else { return };
            rest = self.begin_commit(cx, commit, &mut credit);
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

    /// Handles a commit as far as `credit` allows, and returns the unfinished part.
    fn begin_commit(
        &mut self,
        cx: &mut RequestContext<'_>,
        commit: LogCommit,
        credit: &mut usize,
    ) -> Option<BatchDelivery> {
        match commit {
            LogCommit::Publishes(batch) => {
                let cost = batch.publishes.iter().map(|publish| 1 + receivers(&publish.route));
                *credit = credit.saturating_sub(cost.sum());
                self.on_batch_committed(cx, *batch);
                None
            }
            LogCommit::Copied(copied) => {
                *credit = credit.saturating_sub(1 + copied.messages.len());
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
                self.deliver_slice(cx, batch, credit)
            }
        }
    }

    /// Handles the result of a write of publishes.
    fn on_batch_committed(&mut self, cx: &mut RequestContext<'_>, mut batch: PendingBatch) {
        batch.assign_offsets();
        let PendingBatch { mut publishes, tickets, visibility, result, .. } = batch;
        // Only a batch of one can have a retained message, a condition or a duplicate.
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
                self.deliver_committed(cx, publishes, visibility);
            }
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

        if let Some(message) = &retained
            && let Address::Subject(exchange, subject) = &message.address
        {
            cx.shared.retained.end_write(exchange, subject, visibility == Visibility::AtCommit);
        }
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

    /// Delivers the publishes of one append to subscribers, queues and the readers of the log.
    fn deliver_committed(
        &mut self,
        cx: &mut RequestContext<'_>,
        publishes: Vec<PendingPublish>,
        visibility: Visibility,
    ) {
        if visibility == Visibility::AtCommit {
            self.deliver_to_subscribers(cx, &publishes, None);
        }
        if let Some((log, last)) = publishes.last().and_then(|last| last.record.position()) {
            let sizes =
                publishes.iter().map(|publish| publish.message.record.size() + RECORD_BYTES);
            self.broker.lock().delivery_handler().on_committed(cx, log, last);
            self.read_handler().wake_readers(cx, log, sizes.sum::<usize>() - RECORD_BYTES);
        }
        self.finish_publishes(cx, publishes);
    }

    /// Replies to the producer. Returns the records to deliver, if the batch is new.
    fn on_append_committed(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: Box<PendingAppend>,
    ) -> Option<BatchDelivery> {
        let is_withheld = matches!(pending.role, AppendRole::Withheld | AppendRole::Marker(_));
        if is_withheld {
            self.on_transactional_append(cx, &pending);
        }
        if let Err(error) = &pending.result {
            let to = Address::shared(pending.subject.clone());
            reject_batch(cx, pending.reply_to, DropSite::Address(&to), write_error(error));
        }

        // A failed write has no offsets, and ends here.
        let &storage::Appended { base, last, duplicate, .. } = pending.appended()?;
        let log_start = cx.shared.engine.bounds(pending.log).map_or(0, |bounds| bounds.first);
        let append_time_ms = match batch::BatchHeader::decode(&pending.batch) {
            Ok(header) if header.log_append_time() => Some(header.max_timestamp_ms),
            Ok(_) | Err(_) => None,
        };
        let appended = Appended { base_offset: base, log_start, duplicate, append_time_ms };
        cx.reply(pending.reply_to, Reply::Appended(appended));

        if duplicate && let Some(queued) = pending.queued() {
            settle_duplicate(cx, &pending.durable, queued);
        }
        if duplicate || is_withheld {
            return None;
        }

        let route = self.append_route(cx, pending.log, &pending.subject);
        let has_receivers = receivers(&route) > 0 || !pending.route.queues.is_empty();
        let records = if !has_receivers {
            Vec::new()
        } else if pending.role == AppendRole::Released {
            // A release can cover a part of a stored batch, which has its base offset in place.
            let mut records = batch::records(&pending.batch).unwrap_or_default();
            records.retain(|record| (base..=last).contains(&record.offset));
            records
        } else {
            // The batch was validated before it was written.
            batch::records(&batch::patched(&pending.batch, base)).unwrap_or_default()
        };
        Some(BatchDelivery { pending, records: records.into_iter().enumerate() })
    }

    /// Delivers records until `credit` is used up, and returns the rest of the batch.
    fn deliver_slice(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut batch: BatchDelivery,
        credit: &mut usize,
    ) -> Option<BatchDelivery> {
        let pending = &*batch.pending;
        let route = self.append_route(cx, pending.log, &pending.subject);
        let is_stored = pending.role != AppendRole::Unstored;
        let record_cost = 1 + receivers(&route) + pending.durable.len();
        let records_max = credit.div_ceil(record_cost).max(1);

        for (index, view) in batch.records.by_ref().take(records_max) {
            *credit = credit.saturating_sub(record_cost);
            let is_trusted = false;
            let (address, record) = storage::record::decode(&pending.subject, &view, is_trusted);
            let message = Arc::new(Message::new(address, record, None));
            let stored = is_stored.then_some((pending.log, view.offset));
            if self.needs_queue(&route, &[], None) {
                let record = PendingPublish::unstored(message.clone(), route.clone(), Vec::new());
                self.enqueue_delivery(cx, &record, &route, stored);
            } else {
                self.deliver(cx, &message, &route, stored);
            }

            if let Some(stream) = republishing(&route) {
                let log = pending.log;
                let offset = view.offset;
                // All records of a batch have one subject, so each follows its neighbor there.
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
        let Some(queued) = pending.queued() else {
            debug_assert!(false, "only a committed batch is delivered");
            return;
        };
        let stored = match pending.spool {
            Some(copy) => (copy.log, queued.base + u64::from(copy.skipped) + index as u64),
            None => (pending.log, offset),
        };

        // The non-durable queues share one copy of the message.
        let mut in_memory = None;
        for queue in &pending.route.queues {
            let entry = if !queue.is_durable() {
                QueueEntry::transient(in_memory.get_or_insert_with(|| detached(message)).clone(), 0)
            } else if let Ok(nth) = pending.durable.binary_search_by_key(queue, |to| to.queue) {
                // The offsets are ordered by record, and within a record by queue.
                let queue_offset = queued.queue_offsets.get(index * pending.durable.len() + nth);
                QueueEntry::stored(message, Some(stored), queue_offset.copied().flatten(), 0)
            } else {
                // The queue was full when the batch was written.
                self.count_unreported_drop(cx, Some(*queue), &message.address);
                continue;
            };
            // A producer cannot be told that one queue has rejected one record.
            if self.push(cx, *queue, entry) == PushResult::Rejected {
                self.count_unreported_drop(cx, Some(*queue), &message.address);
            }
        }
    }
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
        tracing::warn!(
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
