//! Completes the publishes whose [`broker_api::StreamWrite`] needs more than delivery after the commit.

use broker_api::{Reply, RequestError};
use model::filter::Filter;

use super::reply::{reject_publish, reported_position};
use crate::broker::handle::BrokerHandle;
use crate::context::EventContext;
use crate::context::sink::ReplyTo;
use crate::event::EventKind;
use crate::publish::pending::{PendingPublish, PublishOptions};
use crate::request_context::RequestContext;
use crate::streams::purge::PendingPurge;

/// Maximum number of times that a publish is submitted again for its condition.
pub(super) const RETRIES_MAX: u8 = 3;

impl BrokerHandle {
    /// Looks up the subjects of a condition that the engine could not evaluate, and then retries.
    pub(super) fn resolve_condition(&self, cx: &mut RequestContext<'_>, pending: PendingPublish) {
        let options = pending.options().filter(|options| options.retries < RETRIES_MAX);
        let expected = options
            .and_then(|options| options.extras.stream_write.as_ref()?.expected_subject_end.clone());
        let Some(((filter, _), log)) = expected.zip(pending.record.log()) else {
            return reject_publish(cx, pending.reply_to, RequestError::ResourceExhausted);
        };
        let stored = pending
            .stream()
            .zip(filter.as_literal())
            .map(|(stream, subject)| stream.stored_subject(&subject));
        let filters = [stored.as_ref().map(Filter::literal), Some(filter)];
        cx.load(pending.size(), move |engine, _| {
            // The engine remembers the offsets that it finds. After a read error, the retry fails.
            for filter in filters.iter().flatten() {
                let _ = engine.subjects(log, filter, None, storage::CONDITION_SUBJECTS_MAX);
            }
            EventKind::RetryPublish(Box::new(pending))
        });
    }

    /// Submits a publish again after the engine has looked up the subjects of its condition.
    pub(crate) fn retry_publish(&mut self, cx: &mut RequestContext<'_>, pending: &PendingPublish) {
        let options = pending.retry_options();
        let retry = PublishOptions { retries: options.retries + 1, ..PublishOptions::default() };
        self.publish_admitted(cx, pending.reply_to, retry, options.into_publish(&pending.message));
    }

    /// Deletes the records that a rollup replaces and that the engine has not found. The deletion
    /// takes over the reply.
    pub(super) fn delete_superseded(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &mut PendingPublish,
    ) {
        let Some(((log, below), subject)) =
            pending.record.position().zip(pending.message.subject())
        else {
            return debug_assert!(false, "a rollup is a record with a subject");
        };
        let stored = pending.stream().map(|stream| stream.stored_subject(subject));
        let filter = Filter::literal(stored.as_ref().unwrap_or(subject));
        let reply = reported_position(pending).map(Reply::Stored);
        let waiting = pending.reply_to.as_mut().filter(|_| reply.is_some());
        let reply_to = waiting.map_or(ReplyTo::NOBODY, |to| ReplyTo {
            conn: to.conn,
            request_id: to.request_id.take(),
        });
        let reply = reply.unwrap_or(Reply::Done);
        self.continue_purge(cx, PendingPurge::of_rollup(log, filter, below, reply_to, reply));
    }
}
