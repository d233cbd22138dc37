//! Replies to publishers.

use broker_api::{
    Limit, Published, Reply, RequestError, Stored, StreamViolation, is_site_stream, log_client,
};
use model::limits::SizeLimit;
use model::log_throttle::LogThrottle;
use model::record::Address;

use crate::context::Context;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::drops::{DropKind, DropLocation, count_client_drops};
use crate::publish::pending::{AckKind, PendingPublish};
use crate::request_context::RequestContext;
use crate::routing::router::shared_route;
use crate::sharding::relay::progress::HeldReply;

/// Sends the result of a publish to the publisher, if it waits for one.
pub(super) fn reply_to_publisher(cx: &mut RequestContext<'_>, pending: &PendingPublish) {
    let Some(reply_to) = pending.reply_to else { return };
    let Some(request_id) = reply_to.request_id else { return };

    if let Some(stored) = reported_position(pending) {
        return cx.reply(reply_to, Reply::Stored(stored));
    }
    if pending.queues.as_ref().is_some_and(|queues| queues.rejected) {
        let rejection = RequestError::Limit(Limit::MessagesPerQueue);
        return reject_publish(cx, Some(reply_to), &pending.message.address, rejection);
    }
    if let Some(result) = pending.extras.as_ref().and_then(|extras| extras.atomic_reply.as_ref()) {
        return cx.reply(reply_to, Reply::AtomicPublished(result.clone()));
    }

    let queues = u32::try_from(pending.queue_count()).unwrap_or(u32::MAX);
    let published = Published { matched: pending.receivers(), queues };
    // A relay log holds records for a partition on another shard. Hold the reply until that
    // partition has stored the record, so that the publisher can read its own write (ADR 92).
    if let Some((log, offset)) = pending.record.position()
        && cx.shared.shards.is_relay_log(log)
    {
        let is_held = cx.shared.forwarding.hold(log, HeldReply { offset, reply_to, published });
        if is_held {
            return;
        }
    }
    cx.sink.published(reply_to.conn, request_id, published);
}

/// Builds the reply for a publisher that has asked for its record's position in the stream. Returns
/// `None` if it has not asked, or if no stream has captured the record.
///
/// The reply can also identify responders: subscribers whose answer the publisher should get in
/// place of this acknowledgement.
#[inline]
pub(super) fn reported_position(pending: &PendingPublish) -> Option<Stored> {
    if pending.ack != AckKind::Position {
        return None;
    }

    let (log, offset) = pending.record.position()?;
    let message = &pending.message;
    // Streams capture messages on the shared exchange, so take the route that passes through it.
    let route = shared_route(&pending.route, pending.chained_routes());
    let stream = route.stream.as_ref()?;
    let partition = stream.logs.iter().position(|partition_log| *partition_log == log)?;

    // An edge site creates its streams itself, so they must not answer requests in place of a
    // service (ADR 112). A request looks like a JetStream publish, as both have a reply address. A
    // message id serves deduplication, so it is taken to show that the stream is meant.
    let may_be_request = is_site_stream(&stream.name)
        && message
            .record
            .properties
            .as_ref()
            .is_none_or(|properties| properties.message_id.is_none());
    let request_subject = if may_be_request { message.subject() } else { None };
    Some(Stored {
        stream: stream.name.clone(),
        partition: u32::try_from(partition).ok()?,
        partitions: u32::try_from(stream.logs.len()).ok()?,
        offset,
        duplicate: false,
        no_ack: stream.options.no_ack,
        responders: request_subject.and_then(|subject| route.responders(subject)),
    })
}

/// Logs that a message exceeds a size limit, and returns the error for its publisher.
pub(crate) fn too_large(cx: &RequestContext<'_>, limit: SizeLimit) -> RequestError {
    static THROTTLE: LogThrottle = LogThrottle::new(10);
    if let Some(suppressed) = THROTTLE.admit(cx.now.unix_ms) {
        log_client!(
            WARN,
            cx.requesting_client(),
            suppressed,
            "rejected a message that exceeds {limit}; raise that setting or send smaller messages"
        );
    }
    if let Some(conn) = cx.requester {
        cx.record_too_large(conn, &limit.to_string());
    }
    RequestError::TooLarge(limit.bytes)
}

/// Counts and logs a rejected publish, and replies if the publisher expects a reply.
#[cold]
pub(super) fn reject_publish(
    cx: &mut RequestContext<'_>,
    publisher: Option<ReplyTo>,
    to: &Address,
    rejection: RequestError,
) {
    record_rejection(cx, publisher, DropLocation::Address(to), &rejection);

    let reply_to = publisher.unwrap_or(ReplyTo::NOBODY);
    let is_answered = reply_to.request_id.is_some();
    // A condition that is not met is an ordinary result for the client that has set it.
    if is_answered && matches!(rejection, RequestError::Stream(_)) {
        return reject_write(cx, reply_to, rejection);
    }

    let kind = if is_answered { DropKind::Rejected } else { DropKind::RejectedSilently };
    count_client_drops(cx, kind, 1, DropLocation::Address(to), &rejection.to_string(), &|| {
        cx.publisher(publisher)
    });
    cx.reject(reply_to, rejection);
}

/// Counts a rejected write whose client always gets the error, and replies.
pub(super) fn reject_write(
    cx: &mut RequestContext<'_>,
    reply_to: ReplyTo,
    rejection: RequestError,
) {
    add(&cx.shared.counters.publishes_rejected, 1);
    cx.reject(reply_to, rejection);
}

/// Counts and logs the rejected batch of a producer, and replies.
#[cold]
pub(super) fn reject_batch(
    cx: &mut RequestContext<'_>,
    reply_to: ReplyTo,
    location: DropLocation<'_>,
    rejection: RequestError,
) {
    count_client_drops(cx, DropKind::Rejected, 1, location, &rejection.to_string(), &|| {
        cx.client(reply_to.conn)
    });
    record_rejection(cx, Some(reply_to), location, &rejection);
    cx.reject(reply_to, rejection);
}

/// Adds a rejected message to the history of its publisher. One that expects no reply is the
/// requester.
#[cold]
pub(super) fn record_rejection(
    cx: &RequestContext<'_>,
    publisher: Option<ReplyTo>,
    location: DropLocation<'_>,
    rejection: &RequestError,
) {
    let Some(conn) = publisher.map(|publisher| publisher.conn).or(cx.requester) else { return };
    let has_own_event =
        matches!(rejection, RequestError::TooLarge(_) | RequestError::PermissionDenied);
    // A healthy client gets these results from its own conditions, or during a failover.
    let is_expected = matches!(
        rejection,
        RequestError::Unmatched
            | RequestError::UnknownOutcome
            | RequestError::ShardUnavailable
            | RequestError::StorageUnavailable
            | RequestError::Stream(
                StreamViolation::WrongEnd(_)
                    | StreamViolation::WrongLastId
                    | StreamViolation::Duplicate
            )
    );

    if !has_own_event && !is_expected {
        cx.record_rejected(conn, &format!("{rejection} ({location})"));
    }
}
