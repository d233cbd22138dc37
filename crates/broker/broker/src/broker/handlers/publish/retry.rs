//! Retries the publishes that were blocked, whose write has failed, or whose condition needs a lookup.
//!
//! The buffer of a site is the stream in which an edge server keeps messages until it has uploaded
//! them.
//!
//! A blocked publish waits in memory until the broker has capacity for it.

use std::sync::atomic::Ordering;

use broker_api::{Published, Reply, RequestError, SYNC_UP_STREAM};
use model::filter::Filter;
use model::record::DeliveryGuarantee;
use storage::SubmitError;

use super::delayed::drop_due;
use super::reply::reject_publish;
use super::route::RoutedPublish;
use crate::broker::handle::TenantHandle;
use crate::context::metrics::{add, set};
use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::limits::LimitEvent;
use crate::publish::durability::Visibility;
use crate::publish::pending::{AckKind, PendingPublish, PublishOptions, PublishOrigin, QueueOrder};
use crate::queues::dispatch::QueueTargets;
use crate::request_context::RequestContext;

/// Maximum number of times that a publish is submitted again for its condition.
pub(super) const RETRIES_MAX: u8 = 3;
/// Maximum number of publishes retried per event-loop iteration.
const BURST: usize = 256;

impl TenantHandle {
    /// Looks up the subjects of a condition that the engine could not evaluate, and then retries.
    ///
    /// The publish is rejected instead if it has used up its retries.
    pub(super) fn resolve_condition(&self, cx: &mut RequestContext<'_>, pending: PendingPublish) {
        let options = pending.options().filter(|options| options.origin.retries() < RETRIES_MAX);
        let expected = options
            .and_then(|options| options.extras.stream_write.as_ref()?.expected_subject_end.clone());
        let (Some((filter, _)), Some(log)) = (expected, pending.record.log()) else {
            let to = &pending.message.address;
            return reject_publish(cx, pending.reply_to, to, RequestError::ResourceExhausted);
        };

        // The transform of a stream can store a subject under another name, so both are looked up.
        let stored = match (pending.stream(), filter.as_literal()) {
            (Some(stream), Some(subject)) => Some(stream.stored_subject(&subject)),
            _ => None,
        };
        let filters = [stored.as_ref().map(Filter::literal), Some(filter)];
        cx.load(pending.size(), move |engine, _| {
            // Ignore the results: the engine remembers the offsets that it finds for the retry.
            // After a read error, the retry fails.
            for filter in filters.iter().flatten() {
                let _ = engine.subjects(log, filter, None, storage::CONDITION_SUBJECTS_MAX);
            }
            EventKind::RetryPublish(Box::new(pending))
        });
    }

    /// Submits a publish again after the engine has looked up the subjects of its condition.
    pub(crate) fn retry_publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: Box<PendingPublish>,
    ) {
        // Only the publisher's worker tracks the order of its writes.
        if let Some(conn) = pending.conn().filter(|conn| conn.worker != self.worker) {
            return cx.post(conn.worker, EventKind::RetryPublish(pending));
        }
        let options = pending.retry_options();
        let retry = PublishOptions::of(PublishOrigin::Retried(options.origin.retries() + 1));
        self.publish_admitted(cx, pending.reply_to, retry, options.into_publish(&pending.message));
    }

    /// Handles a failed write: the publish is blocked or rejected, although subscribers can still
    /// get its message. The failure of a dead letter is reported to its queue instead.
    pub(super) fn on_publish_failed(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &mut PendingPublish,
        visibility: Visibility,
        error: &SubmitError,
    ) {
        if let Some(dead) = pending.queues.as_mut().and_then(|queues| queues.dead_letter.take()) {
            let mut state = self.broker.lock();
            return state.delivery_handler().on_dead_letter_failed(cx, pending, *dead, error);
        }

        let mut options = pending.retry_options();
        let rejection = write_error(error);
        let is_site_buffer_full = matches!(error, SubmitError::Limit(_))
            && pending.stream().is_some_and(|stream| stream.name == SYNC_UP_STREAM);
        // A delayed message waits for room in the buffer, because it has been acknowledged.
        if is_site_buffer_full && options.scheduled().is_none() {
            let is_finished = self.bypass_full_site_buffer(cx, pending, &mut options, visibility);
            if is_finished {
                return;
            }
        }

        // A publisher can ask that subscribers get its message even if the write's condition fails.
        if is_delivered_anyway(&options, &rejection) {
            self.deliver_unstored(cx, &pending.message, &pending.route, pending.chained_routes());
        }
        if visibility == Visibility::BeforeCommit {
            // The subscribers already have the message, and `handle_no_capacity` could repeat it.
            return self.block_or_reject(
                cx,
                pending.reply_to,
                &pending.message,
                options,
                rejection,
            );
        }

        self.handle_no_capacity(cx, without_queues(pending), options, rejection);
    }

    /// Delivers a message locally although the buffer of the site has no room for it, because that
    /// must not stop local traffic. Returns `false` if the caller must still block or reject the
    /// publish, so that its publisher learns of the failure.
    fn bypass_full_site_buffer(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &mut PendingPublish,
        options: &mut PublishOptions,
        visibility: Visibility,
    ) -> bool {
        // Report success if an error would cut the publisher off from its local receivers.
        let reports_success = needs_success(pending, options);
        let is_undelivered = visibility == Visibility::AtCommit;
        if is_undelivered {
            self.deliver_unbuffered(cx, pending);
        }

        // Count the rejections that no publisher notices. A will has no publisher to answer.
        let is_will = options.due.is_some();
        if reports_success || is_will || is_unconfirmed(pending) {
            cx.shared.sync_rejections.fetch_add(1, Ordering::Relaxed);
        }

        if is_will {
            let reason = "the sync buffer is full; its local receivers get it";
            drop_due(cx, options, &pending.message.address, &reason);
            options.due = None;
            return true;
        }
        if reports_success && let Some(reply_to) = pending.reply_to {
            add(&cx.shared.counters.publishes_rejected, 1);
            let queues = u32::try_from(pending.queue_count()).unwrap_or(u32::MAX);
            let published = Published { matched: pending.receivers(), queues };
            cx.reply(reply_to, Reply::Published(published));
            return true;
        }
        false
    }

    /// Delivers a message that the full buffer of a site has rejected. Its queues keep it in memory.
    fn deliver_unbuffered(&mut self, cx: &mut RequestContext<'_>, pending: &mut PendingPublish) {
        self.deliver_to_subscribers(cx, std::slice::from_ref(pending), None);
        let slot = pending.reorder_slot();
        let Some(queues) = pending.queues.as_deref_mut() else { return };
        queues.transient.append(&mut queues.durable);
        // The reservation does not cover the memory of a transient message.
        queues.reservation = None;
        self.broker.lock().delivery_handler().fill_queues(cx, pending);
        // `fill_queues` has overwritten the slot. Restore it, so that it is freed with the others
        // of the failed write.
        if let Some(slot) = slot {
            pending.queues_mut().order = QueueOrder::Slot(slot);
        }
    }

    /// Retries this worker's blocked publishes while capacity is available.
    pub(crate) fn retry_blocked(&mut self, cx: &mut RequestContext<'_>) {
        for _ in 0..BURST {
            // Stop while storage rejects writes or too many records wait for another shard. A
            // publish would be blocked again at once, and be retried without end.
            if cx.shared.resources.storage_error().is_some() || cx.shared.forwarding.has_backlog() {
                return;
            }

            let taken = {
                let blocked = &mut self.broker.lock().blocked;
                let taken = blocked.take(self.worker);
                set(&cx.shared.counters.publishes_blocked, blocked.len());
                taken
            };
            let Some((conn, waiting)) = taken else { return };
            let sequence = waiting.sequence;

            let reply_to = ReplyTo { conn, request_id: waiting.request_id };
            let options =
                PublishOptions { sequence, ..PublishOptions::of(PublishOrigin::Unblocked) };
            self.publish_admitted(cx, Some(reply_to), options, waiting.publish);
        }
        // More publishes may be blocked. Continue in a later event, so that other work can run.
        cx.post(cx.worker, LimitEvent::RetryBlocked);
    }
}

/// Rebuilds the routed publish of a failed write. Of its queues, it keeps only whether one of
/// them requires storage.
fn without_queues(pending: &PendingPublish) -> RoutedPublish {
    let must_store = pending.durable_queues().iter().any(|target| target.store_all);
    RoutedPublish {
        reply_to: pending.reply_to,
        message: pending.message.clone(),
        route: pending.route.clone(),
        targets: QueueTargets { must_store, ..QueueTargets::default() },
        chained_routes: pending.chained_routes().to_vec(),
        dead_letter: None,
    }
}

/// Returns `true` if an error would cut a publisher off from its local receivers. It would close a
/// connection whose protocol cannot reject a message, or take the place of the reply to a request.
fn needs_success(pending: &PendingPublish, options: &PublishOptions) -> bool {
    let properties = pending.message.record.properties.as_ref();
    let is_request = pending.ack == AckKind::Position
        && properties.is_none_or(|properties| properties.message_id.is_none())
        && pending.message.subject().and_then(|to| pending.route.responders(to)).is_some();
    // An acknowledgement would promise that these receivers get the message after a crash.
    let needs_disk = pending.route.may_reach_sessions()
        || !pending.chained_routes().is_empty()
        || !pending.durable_queues().is_empty()
        || pending.message.record.retain;
    is_request || (options.block_when_full && pending.receivers() > 0 && !needs_disk)
}

/// Returns `true` for a message whose publisher would not notice its loss.
fn is_unconfirmed(pending: &PendingPublish) -> bool {
    pending.ack != AckKind::Position
        && pending.message.record.guarantee == DeliveryGuarantee::AtMostOnce
}

/// Returns `true` if subscribers get a message although its stream has rejected it.
fn is_delivered_anyway(options: &PublishOptions, rejection: &RequestError) -> bool {
    use broker_api::StreamViolation::{WrongEnd, WrongLastId};
    options.extras.stream_write.as_ref().is_some_and(|write| write.deliver_unexpected)
        && matches!(rejection, RequestError::Stream(WrongEnd(_) | WrongLastId))
}
