//! `/messages`: publishing, requests and subscribing.

use std::time::Duration;

use admin_api::{Message, Publish, Published, RequestQuery, SubscribeQuery};
use broker_api::{
    AckLevel, Call, Notice, Request, RequestError, SendRetained, SessionRequest, Subscribe,
};
use bytes::Bytes;
use driver::LocalEvent;
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Exchange, Record};

use super::prelude::*;
use crate::api::encoding::{filter, from_content, from_headers, message, queue_key, subject};
use crate::api::ndjson;

/// The default time in milliseconds for which a request waits for its reply.
const REPLY_WAIT_MS: u64 = 5_000;
/// The longest such time, which is below the timeout of the connection.
const REPLY_WAIT_MS_MAX: u64 = 18_000;

define_routes!(publish, listen, request_reply);

/// Publishes a message. The response is sent once the message is stored with the durability of its
/// stream.
#[route(post, "/messages", AnsweredBy::Home)]
async fn publish(cx: ApiContext, Body(request): Body<Publish>) -> ApiResult<Json<Published>> {
    send(&cx, request, None).await.map(Json)
}

/// Publishes a message to a subject or a queue, and returns the counts of its receivers.
async fn send(
    cx: &ApiContext,
    request: Publish,
    reply_to: Option<Address>,
) -> ApiResult<Published> {
    let (to, kind, name) = match (&request.subject, &request.queue) {
        (Some(text), None) => (Address::shared(subject(text)?), "subject", text.clone()),
        (None, Some(queue)) => (Address::Queue(queue_key(queue)), "queue", queue.clone()),
        _ => return Err(HttpError::invalid("specify exactly one of subject and queue")),
    };
    let is_for_queue = request.queue.is_some();

    let mut record = Record {
        key: request.key.map(from_content).transpose()?,
        value: request.value.map(from_content).transpose()?,
        headers: from_headers(request.headers)?,
        guarantee: if request.transient {
            DeliveryGuarantee::AtMostOnce
        } else {
            DeliveryGuarantee::AtLeastOnce
        },
        retain: request.retain,
        ..Record::default()
    };
    if let Some(content_type) = request.content_type {
        record.properties_mut().content_type = Some(content_type.into());
    }
    if reply_to.is_some() {
        record.properties_mut().reply_to = reply_to;
    }

    let mut publish = broker_api::Publish::new(to, record);
    publish.ack_level = AckLevel::Stored;
    publish.mandatory = is_for_queue;
    let published = cx.request(Call::publish(publish)).await;
    let published = published.map_err(|error| match &request.queue {
        // A mandatory message without a receiver is a conflict, so the queue does not exist.
        Some(queue) if error.is(Code::Conflict) => HttpError::not_found("queue", queue),
        Some(_) | None => error.for_resource(kind, &name),
    })?;
    Ok(Published { matched: published.matched, queues: published.queues })
}

/// Publishes a message with a new inbox as its reply address, and returns the first reply. The
/// responder can use NATS, MQTT 5 or AMQP.
#[route(post, "/messages/request", AnsweredBy::Home)]
async fn request_reply(
    cx: ApiContext,
    PlainQuery(query): PlainQuery<RequestQuery>,
    Body(request): Body<Publish>,
) -> ApiResult<Json<Message>> {
    let wait_ms = query.wait.unwrap_or(REPLY_WAIT_MS);
    if !(1..=REPLY_WAIT_MS_MAX).contains(&wait_ms) {
        let text = format!("wait must be between 1 and {REPLY_WAIT_MS_MAX} ms");
        return Err(HttpError::invalid(text));
    }

    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(|_| HttpError::internal())?;
    let inbox = subject(&format!("_INBOX/{:032x}", u128::from_be_bytes(random)))?;
    subscribe(&cx, Filter::literal(&inbox), SendRetained::Never).await?;

    let name = request.subject.clone().or_else(|| request.queue.clone()).unwrap_or_default();
    let published = send(&cx, request, Some(Address::shared(inbox))).await?;
    if published.matched == 0 {
        return Err(HttpError::new(Code::NotFound, format!("{name:?} has no responders")));
    }

    let reply = tokio::time::timeout(Duration::from_millis(wait_ms), next_reply(&cx)).await;
    let late = |_| {
        let text = format!("no reply from {name:?} within {wait_ms} ms");
        HttpError::new(Code::Unavailable, text).hint("the responder may have processed the request")
    };
    reply.map_err(late)?.map(Json)
}

async fn next_reply(cx: &ApiContext) -> ApiResult<Message> {
    loop {
        match cx.next().await {
            LocalEvent::Delivery(delivery) => return Ok(message(&delivery.message)),
            LocalEvent::Dropped(_) => {
                return Err(HttpError::new(Code::TooLarge, "the reply is too large for this API"));
            }
            LocalEvent::Notice(Notice::Kicked | Notice::BrokerClosed | Notice::Draining) => {
                return Err(RequestError::UnknownOutcome.into());
            }
            LocalEvent::Notice(_)
            | LocalEvent::Connected(_)
            | LocalEvent::Disconnected(_)
            | LocalEvent::Trace(_) => {}
        }
    }
}

/// Subscribes the caller to a filter until its request ends.
async fn subscribe(cx: &ApiContext, filter: Filter, send_retained: SendRetained) -> ApiResult<()> {
    let subscribe = Subscribe { send_retained, ..Subscribe::live(0, Exchange::SHARED, filter) };
    cx.reserve_events()?;
    cx.request(Request::Session(SessionRequest::Subscribe(subscribe))).await.map(drop)
}

/// Subscribes to a filter and streams one line of JSON per message until the caller disconnects.
/// Empty lines are heartbeats.
#[route(get, "/messages", AnsweredBy::Home, body = Message, content_type = "application/x-ndjson")]
async fn listen(
    cx: ApiContext,
    PlainQuery(request): PlainQuery<SubscribeQuery>,
) -> ApiResult<Response> {
    let send_retained = if request.retained { SendRetained::Always } else { SendRetained::Never };
    let subscribed = subscribe(&cx, filter(&request.filter)?, send_retained).await;
    subscribed.map_err(|error| error.for_resource("filter", &request.filter))?;
    let lines = futures_util::stream::unfold((cx, 0), |(cx, dropped)| async move {
        let (line, dropped) = next(&cx, dropped).await?;
        Some((line, (cx, dropped)))
    });
    Ok(ndjson::response(lines))
}

/// Returns the next line and the number of dropped messages not yet reported. `None` ends the
/// response.
async fn next(cx: &ApiContext, mut dropped: u64) -> Option<(Bytes, u64)> {
    loop {
        let Ok(event) = tokio::time::timeout(ndjson::HEARTBEAT_INTERVAL, cx.next()).await else {
            return Some((ndjson::HEARTBEAT, dropped));
        };

        match event {
            LocalEvent::Dropped(more) => dropped += more,
            LocalEvent::Connected(_) | LocalEvent::Disconnected(_) | LocalEvent::Trace(_) => {}
            LocalEvent::Delivery(delivery) => {
                let mut shown = message(&delivery.message);
                shown.retained = delivery.retained;
                shown.dropped = dropped;
                return Some((ndjson::line(&shown)?, 0));
            }
            LocalEvent::Notice(notice) => match notice {
                Notice::PublishingBlocked(_)
                | Notice::Throttled(_)
                | Notice::Interrupted
                | Notice::Interest(_)
                | Notice::LinkReopened(_)
                | Notice::LameDuck
                | Notice::BrokersChanged
                | Notice::ReportClient
                | Notice::ShareSuspended
                | Notice::Shard(_)
                | Notice::PublishDenied(_)
                | Notice::PermissionsReduced(_) => {}
                Notice::SessionTakenOver
                | Notice::ConsumerCancelled(_)
                | Notice::Draining
                | Notice::Kicked
                | Notice::BrokerClosed
                | Notice::SlowReceiver => return None,
            },
        }
    }
}
