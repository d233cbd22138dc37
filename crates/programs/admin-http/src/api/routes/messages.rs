//! `/messages`: publishing and subscribing.

use admin_api::{Code, Message, Publish, Published, SubscribeQuery};
use axum::Json;
use axum::response::Response;
use broker_api::{AckLevel, Reply, Request, SendRetained, SessionRequest, Subscribe};
use bytes::Bytes;
use driver::LocalEvent;
use model::record::{Address, DeliveryGuarantee, Exchange, Header, Record};

use super::{ApiContext, ApiResult, HttpError, Routes, routes};
use crate::api::encoding::{filter, from_content, message, spelled, subject};
use crate::api::extract::{Body, PlainQuery};
use crate::api::ndjson;

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(publish, listen))
}

/// Publishes a message. The response is sent once the message is stored with the durability of its
/// stream.
#[utoipa::path(
    post,
    path = "/messages",
    tag = "messages",
    request_body = Publish,
    responses((status = 200, body = Published))
)]
async fn publish(cx: ApiContext, Body(request): Body<Publish>) -> ApiResult<Json<Published>> {
    let (to, kind, name) = match (&request.subject, &request.queue) {
        (Some(text), None) => {
            let subject = subject(text)?;
            let name = spelled(&subject);
            (Address::shared(subject), "subject", name)
        }
        (None, Some(queue)) => (Address::Queue(queue.clone().into()), "queue", queue.clone()),
        _ => return Err(HttpError::invalid("specify exactly one of subject and queue")),
    };
    let is_for_queue = request.queue.is_some();
    let headers = request.headers.into_iter().map(|header| {
        let value = header.value.map(from_content).transpose()?;
        Ok(Header { name: header.name.into(), value })
    });
    let mut record = Record {
        key: request.key.map(from_content).transpose()?,
        value: request.value.map(from_content).transpose()?,
        headers: headers.collect::<ApiResult<_>>()?,
        guarantee: if request.transient {
            DeliveryGuarantee::AtMostOnce
        } else {
            DeliveryGuarantee::AtLeastOnce
        },
        retain: request.retain,
        ..Record::default()
    };
    if let Some(kind) = request.content_type {
        record.properties_mut().content_type = Some(kind.into());
    }
    let mut publish = broker_api::Publish::new(to, record);
    publish.ack_level = AckLevel::Stored;
    publish.mandatory = is_for_queue;
    let published = cx.request(Request::Publish(publish)).await;
    let published = published.map_err(|error| match &request.queue {
        Some(queue) if error.is(Code::Conflict) => HttpError::not_found("queue", queue),
        Some(_) | None => error.for_resource(kind, &name),
    })?;
    let Reply::Published(published) = published else { return Err(HttpError::unexpected_reply()) };
    Ok(Json(Published { matched: published.matched, queues: published.queues }))
}

/// Subscribes to a filter and streams one line of JSON per message until the caller disconnects.
/// Empty lines are heartbeats.
#[utoipa::path(
    get,
    path = "/messages",
    tag = "messages",
    params(SubscribeQuery),
    responses((status = 200, body = Message, content_type = "application/x-ndjson"))
)]
async fn listen(
    cx: ApiContext,
    PlainQuery(request): PlainQuery<SubscribeQuery>,
) -> ApiResult<Response> {
    let send_retained = if request.retained { SendRetained::Always } else { SendRetained::Never };
    let subscribe = Subscribe {
        number: 0,
        exchange: Exchange::SHARED,
        filter: filter(&request.filter)?,
        group: None,
        manual_ack: false,
        durable: false,
        no_local: false,
        exclusive: false,
        send_retained,
        options_blob: Bytes::new(),
    };
    cx.reserve_events()?;
    let subscribed = cx.request(Request::Session(SessionRequest::Subscribe(subscribe))).await;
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
                let mut shown = message(&delivery.message, delivery.retained);
                shown.dropped = dropped;
                return Some((ndjson::line(&shown)?, 0));
            }
            LocalEvent::Notice(notice) => match notice {
                broker_api::Notice::PublishingBlocked(_)
                | broker_api::Notice::Throttled(_)
                | broker_api::Notice::Interrupted
                | broker_api::Notice::Interest(_)
                | broker_api::Notice::LameDuck
                | broker_api::Notice::BrokersChanged
                | broker_api::Notice::Shard(_)
                | broker_api::Notice::PublishDenied(_)
                | broker_api::Notice::PermissionsReduced(_) => {}
                broker_api::Notice::SessionTakenOver
                | broker_api::Notice::ConsumerCancelled(_)
                | broker_api::Notice::Draining
                | broker_api::Notice::Kicked
                | broker_api::Notice::BrokerClosed
                | broker_api::Notice::SlowReceiver => return None,
            },
        }
    }
}
