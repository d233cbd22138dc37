//! Replies to publishers.

use broker_api::{Message, Published, Reply, RequestError, RequestId, Stored, is_site_stream};
use model::limits::SizeLimit;
use model::log_throttle::LogThrottle;
use storage::LogId;

use super::route::shared_route;
use crate::context::Context;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::publish::pending::{AtomicRole, PendingPublish};
use crate::request_context::RequestContext;
use crate::routing::router::{Route, count_receivers};

/// Sends the result of a publish to the publisher.
pub(super) fn reply_to_publisher(
    cx: &mut RequestContext<'_>,
    pending: &PendingPublish,
    request_id: Option<RequestId>,
) {
    let (Some(conn), Some(request_id)) = (pending.conn(), request_id) else { return };
    if let Some(reply) = stored_reply(pending) {
        return cx.sink.reply(conn, request_id, reply);
    }
    if pending.rejected {
        return reject_publish(
            cx,
            Some(ReplyTo { conn, request_id: Some(request_id) }),
            RequestError::Limit("messages per queue"),
        );
    }
    let stream_queues = match &pending.atomic {
        Some(AtomicRole::Reply(result)) => {
            return cx.sink.reply(conn, request_id, Reply::AtomicPublished((**result).clone()));
        }
        Some(AtomicRole::Original { stream_queues }) => *stream_queues,
        None => 0,
    };
    let queues = pending.durable.len() + pending.transient.len() + stream_queues;
    let matched = count_receivers(&pending.route, &pending.chained_routes, queues);
    let queues = u32::try_from(queues).unwrap_or(u32::MAX);
    let stored = pending.appended().map(|appended| (pending.log, appended.last));
    let reply_to = ReplyTo { conn, request_id: Some(request_id) };
    acknowledge(cx, reply_to, stored, Published { matched, queues });
}

/// Acknowledges a publish. If its record is in a relay log, the reply waits until the partition has
/// stored it, so that the publisher can read its own write (ADR 92).
#[inline]
pub(super) fn acknowledge(
    cx: &mut RequestContext<'_>,
    reply_to: ReplyTo,
    stored: Option<(LogId, u64)>,
    published: Published,
) {
    let is_held = stored.is_some_and(|(log, offset)| {
        reply_to.request_id.is_some()
            && cx.shared.shards.is_relay_log(log)
            && cx.shared.forwarding.hold(log, (offset, reply_to, published))
    });
    if !is_held {
        cx.reply(reply_to, Reply::Published(published));
    }
}

/// Returns the reply with the position of a committed record, if its publisher has asked for it.
pub(super) fn stored_reply(pending: &PendingPublish) -> Option<Reply> {
    let appended = pending.reports_position.then(|| pending.appended())??;
    let route = shared_route(&pending.route, &pending.chained_routes);
    position_reply(route, &pending.message, pending.log, appended.base, appended.duplicate)
}

/// Returns the reply with the position of a record in the stream of its route.
pub(super) fn position_reply(
    route: &Route,
    message: &Message,
    log: LogId,
    offset: u64,
    duplicate: bool,
) -> Option<Reply> {
    let stream = route.stream.as_ref()?;
    let partition = stream.logs.iter().position(|partition_log| *partition_log == log)?;
    let has_id = || message.record.properties.as_ref().is_some_and(|own| own.message_id.is_some());
    let request = message.subject().filter(|_| is_site_stream(&stream.name) && !has_id());
    Some(Reply::Stored(Stored {
        stream: stream.name.clone(),
        partition: u32::try_from(partition).ok()?,
        partitions: u32::try_from(stream.logs.len()).ok()?,
        offset,
        duplicate,
        no_ack: stream.options.no_ack,
        responders: request.and_then(|subject| route.responders(subject)),
    }))
}

/// Logs that a message exceeds a size limit, and returns the error for its publisher.
pub(crate) fn too_large(cx: &RequestContext<'_>, limit: SizeLimit) -> RequestError {
    static THROTTLE: LogThrottle = LogThrottle::new(10);
    if let Some(suppressed) = THROTTLE.admit(cx.now.unix_ms) {
        tracing::warn!(
            suppressed,
            "rejected a message that exceeds {limit}; raise that setting or send smaller messages"
        );
    }
    RequestError::TooLarge(limit.bytes)
}

/// Counts a rejected publish, and replies if the publisher expects a reply.
pub(super) fn reject_publish(
    cx: &mut RequestContext<'_>,
    reply_to: Option<ReplyTo>,
    rejection: RequestError,
) {
    add(&cx.shared.counters.publishes_rejected, 1);
    cx.reject(reply_to.unwrap_or(ReplyTo::NOBODY), rejection);
}
