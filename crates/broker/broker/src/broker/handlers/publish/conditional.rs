//! Completes the publishes whose [`StreamWrite`] needs more than delivery after the commit.

use broker_api::{Reply, RequestError, StreamWrite};
use model::filter::Filter;
use storage::{FailedCondition, SubmitError};

use super::commit::settle_duplicate;
use super::reply::{reject_publish, reply_to_publisher, stored_reply};
use super::route::shared_route;
use crate::broker::handle::BrokerHandle;
use crate::context::EventContext;
use crate::context::sink::ReplyTo;
use crate::event::EventKind;
use crate::publish::pending::{PendingPublish, PublishOptions};
use crate::request_context::RequestContext;
use crate::streams::purge::PendingPurge;

/// Maximum number of times that a publish is submitted again for its condition.
pub(super) const RETRIES_MAX: u8 = 3;

/// Returns `true` if the options of a write are needed when its condition fails or is unresolved.
pub(super) fn needs_options(write: &StreamWrite) -> bool {
    write.expected_subject_end.is_some() || write.deliver_unexpected
}

/// Returns `true` if subscribers get a message although its stream has rejected it.
pub(super) fn is_delivered_anyway(options: &PublishOptions, rejection: &RequestError) -> bool {
    use broker_api::StreamViolation::{WrongEnd, WrongLastId};
    options.extras.stream_write.as_ref().is_some_and(|write| write.deliver_unexpected)
        && matches!(rejection, RequestError::Stream(WrongEnd(_) | WrongLastId))
}

/// Returns `true` if a write has stored nothing although it was not rejected.
pub(super) fn is_not_stored(pending: &PendingPublish) -> bool {
    match &pending.result {
        Ok(_) => pending.appended().is_some_and(|appended| appended.duplicate),
        Err(error) => *error == SubmitError::Condition(FailedCondition::Unresolved),
    }
}

impl BrokerHandle {
    /// Acknowledges a duplicate without delivering it, or resolves the condition of a publish.
    pub(super) fn on_not_stored(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: Box<PendingPublish>,
    ) {
        if let Some(slot) = pending.reorder_slot {
            self.broker.lock().delivery_handler().complete_reorder_slot(cx, slot, None);
        }
        if let Some((_, queued)) = pending.queued_record() {
            settle_duplicate(cx, &pending.durable, queued);
            return reply_to_publisher(cx, &pending, pending.request_id());
        }
        let options = pending.options.as_ref().filter(|options| options.retries < RETRIES_MAX);
        let expected = options
            .and_then(|options| options.extras.stream_write.as_ref()?.expected_subject_end.clone());
        let Some((filter, _)) = expected else {
            return reject_publish(cx, pending.reply_to, RequestError::ResourceExhausted);
        };
        let stream = shared_route(&pending.route, &pending.chained_routes).stream.as_ref();
        let stored = stream
            .zip(filter.as_literal())
            .map(|(stream, subject)| stream.stored_subject(&subject));
        let filters = [stored.as_ref().map(Filter::literal), Some(filter)];
        cx.load(pending.size(), move |engine, _| {
            // The engine remembers the offsets that it finds. After a read error, the retry fails.
            for filter in filters.iter().flatten() {
                let _ = engine.subjects(pending.log, filter, None, storage::CONDITION_SUBJECTS_MAX);
            }
            EventKind::RetryPublish(pending)
        });
    }

    /// Submits a publish again after the engine has looked up the subjects of its condition.
    pub(crate) fn retry_publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: Box<PendingPublish>,
    ) {
        let PendingPublish { reply_to, message, options, .. } = *pending;
        let options = options.unwrap_or_default();
        let retry = PublishOptions { retries: options.retries + 1, ..PublishOptions::default() };
        self.publish_admitted(cx, reply_to, retry, options.into_publish(&message));
    }

    /// Deletes the records that a rollup replaces and that the engine has not found. The deletion
    /// takes over the reply.
    pub(super) fn delete_superseded(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &mut PendingPublish,
    ) {
        let Some(below) = pending.appended().filter(|at| at.has_superseded).map(|at| at.base)
        else {
            return;
        };
        let Some(subject) = pending.message.subject() else { return };
        let stream = shared_route(&pending.route, &pending.chained_routes).stream.as_ref();
        let stored = stream.map(|stream| stream.stored_subject(subject));
        let filter = Filter::literal(stored.as_ref().unwrap_or(subject));
        let reply = stored_reply(pending);
        let waiting = pending.reply_to.as_mut().filter(|_| reply.is_some());
        let reply_to = waiting.map_or(ReplyTo::NOBODY, |to| ReplyTo {
            conn: to.conn,
            request_id: to.request_id.take(),
        });
        let reply = reply.unwrap_or(Reply::Done);
        self.continue_purge(
            cx,
            PendingPurge::of_rollup(pending.log, filter, below, reply_to, reply),
        );
    }
}
