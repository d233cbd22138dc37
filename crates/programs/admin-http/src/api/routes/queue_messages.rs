//! `/queues/{name}/messages` and `/queues/{name}/republish`: inspects and moves queue messages.
//!
//! Both operations pull messages as a consumer does, so the broker authorizes them. Other consumers
//! cannot receive a pulled message until the request returns it. If a request ends early, dropping
//! its context returns the messages.

use std::time::{Duration, Instant};

use admin_api::{Code, Death, PeekQuery, QueueMessage, QueueMessages, Republish, Republished};
use axum::Json;
use axum::extract::Path;
use axum::response::Response;
use broker_api::{
    AckLevel, Delivery, DeliveryTag, Overflow, Pull, QueueRequest, Reply, Request, RequestError,
    SessionRequest, Settle, Settlement,
};
use bytes::Bytes;
use model::record::{Address, DeadLetterReason, Record};

use super::{ApiContext, ApiResult, HttpError, Routes, routes};
use crate::api::encoding::{content_type_of, headers_of, spelled, text, to_content};
use crate::api::extract::{Body, PlainQuery};

/// The default number of messages that a peek returns.
const PEEK_DEFAULT: u32 = 10;
/// The default number of messages that are republished.
const REPUBLISH_DEFAULT: u32 = 100;
/// Maximum number of messages that one request pulls.
const PULL_MAX: u32 = 1_000;
/// Time after which no further message is republished, well below the timeout of the connection.
const REPUBLISH_TIME: Duration = Duration::from_secs(8);

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(peek)).routes(routes!(republish))
}

/// The messages that a request has pulled from a queue.
struct PulledMessages<'a> {
    cx: &'a ApiContext,
    queue: &'a str,
    /// The messages that return to the queue.
    held: Vec<DeliveryTag>,
    /// Number of ready messages after the last pull.
    remaining: u64,
}

impl<'a> PulledMessages<'a> {
    fn new(cx: &'a ApiContext, queue: &'a str) -> Self {
        Self { cx, queue, held: Vec::new(), remaining: 0 }
    }

    async fn request(&self, request: Request) -> ApiResult<Reply> {
        self.cx.request(request).await.map_err(|error| error.for_resource("queue", self.queue))
    }

    async fn pull(&mut self) -> ApiResult<Option<Delivery>> {
        let pull = Pull { queue: Bytes::copy_from_slice(self.queue.as_bytes()), no_ack: false };
        let Reply::Pulled(pulled) = self.request(Request::Queue(QueueRequest::Pull(pull))).await?
        else {
            return Err(HttpError::unexpected_reply());
        };
        self.remaining = pulled.as_ref().map_or(0, |pulled| pulled.remaining);
        let delivery = pulled.map(|pulled| pulled.delivery);
        self.held.extend(delivery.as_ref().and_then(|delivery| delivery.tag));
        Ok(delivery)
    }

    /// Removes the message that was pulled last from the queue.
    async fn remove_last(&mut self) -> ApiResult<()> {
        let tags = self.held.pop().into_iter().collect();
        self.request(Request::Session(SessionRequest::Settle(Settle {
            tags,
            outcome: Settlement::Ack,
        })))
        .await
        .map(drop)
    }

    /// Returns the held messages to their positions, without counting a delivery.
    async fn release(mut self) -> ApiResult<()> {
        let tags = std::mem::take(&mut self.held);
        if !tags.is_empty() {
            let outcome = Settlement::RequeueUndelivered;
            self.request(Request::Session(SessionRequest::Settle(Settle { tags, outcome })))
                .await?;
        }
        Ok(())
    }
}

fn checked_limit(limit: u32) -> ApiResult<u32> {
    match (1..=PULL_MAX).contains(&limit) {
        true => Ok(limit),
        false => Err(HttpError::invalid(format!("limit must be between 1 and {PULL_MAX}"))),
    }
}

fn id_of(delivery: &Delivery) -> String {
    delivery.tag.map(|tag| format!("{:x}-{:x}", tag.source, tag.offset)).unwrap_or_default()
}

fn deaths_of(record: &Record) -> &[model::record::Death] {
    record.properties.as_ref().map_or(&[], |properties| &properties.deaths)
}

fn view(delivery: &Delivery) -> QueueMessage {
    let record = &delivery.message.record;
    let death = |death: &model::record::Death| Death {
        queue: text(&death.queue),
        reason: match death.reason {
            DeadLetterReason::Rejected => admin_api::DeadLetterReason::Rejected,
            DeadLetterReason::Expired => admin_api::DeadLetterReason::Expired,
            DeadLetterReason::MaxLength => admin_api::DeadLetterReason::MaxLength,
            DeadLetterReason::DeliveryLimit => admin_api::DeadLetterReason::DeliveryLimit,
        },
        count: death.count,
        time_ms: death.time_ms,
    };
    QueueMessage {
        id: id_of(delivery),
        subject: delivery.message.subject().map(spelled),
        time_ms: record.timestamp_ms,
        redelivered: delivery.redelivered,
        value: record.value.as_ref().map(to_content),
        headers: headers_of(record),
        content_type: content_type_of(record),
        deaths: deaths_of(record).iter().map(death).collect(),
    }
}

/// Returns the next messages of a queue without removing or reordering them. Consumers cannot
/// receive these messages while the request runs.
#[utoipa::path(
    get,
    path = "/queues/{name}/messages",
    tag = "queues",
    params(("name" = String, Path, description = "The queue's name."), PeekQuery),
    responses((status = 200, body = QueueMessages))
)]
async fn peek(
    cx: ApiContext,
    Path(name): Path<String>,
    PlainQuery(request): PlainQuery<PeekQuery>,
) -> ApiResult<Response> {
    let limit = checked_limit(request.limit.unwrap_or(PEEK_DEFAULT))?;
    let permit = cx.page_permit().await;
    let (mut pulled, mut items, mut size) = (PulledMessages::new(&cx, &name), Vec::new(), 0);
    while items.len() < limit as usize && size < permit.max_bytes() {
        let Some(delivery) = pulled.pull().await? else { break };
        size += delivery.message.record.size();
        items.push(view(&delivery));
    }
    let remaining = pulled.remaining;
    pulled.release().await?;
    permit.respond(&QueueMessages { items, remaining })
}

/// Moves dead letters back to the queues in which they died, or moves messages to another queue. A
/// message is removed only after its copy is stored, so a crash can duplicate it but not lose it.
#[utoipa::path(
    post,
    path = "/queues/{name}/republish",
    tag = "queues",
    params(("name" = String, Path, description = "The queue's name.")),
    request_body = Republish,
    responses((status = 200, body = Republished))
)]
async fn republish(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(request): Body<Republish>,
) -> ApiResult<Json<Republished>> {
    let default = if request.ids.is_some() { PULL_MAX } else { REPUBLISH_DEFAULT };
    let limit = checked_limit(request.limit.unwrap_or(default))?;
    let audited = cx.begin_audit(match &**cx.broker().tenant() {
        "" => format!("republish queue {name}"),
        tenant => format!("republish queue {name} of tenant {tenant}"),
    })?;
    let mut pulled = PulledMessages::new(&cx, &name);
    let mut result = Republished::default();
    let moved = move_messages(&mut pulled, request, limit, &mut result).await;
    result.remaining = pulled.remaining + pulled.held.len() as u64;
    audited.end(result.republished == 0).await;
    pulled.release().await?;
    moved.map_err(|error| match result.republished {
        0 => error,
        1 => error.hint("1 message was republished before this error"),
        count => error.hint(format!("{count} messages were republished before this error")),
    })?;
    Ok(Json(result))
}

async fn move_messages(
    pulled: &mut PulledMessages<'_>,
    Republish { mut ids, to_queue, .. }: Republish,
    limit: u32,
    result: &mut Republished,
) -> ApiResult<()> {
    let (began, to_queue) = (Instant::now(), to_queue.map(Bytes::from));
    let mut pulls = u64::from(PULL_MAX);
    while pulls > 0
        && result.republished + result.skipped < u64::from(limit)
        && began.elapsed() < REPUBLISH_TIME
    {
        let Some(delivery) = pulled.pull().await? else { break };
        // A message that dies again returns to the end of this queue and must not be moved twice.
        pulls = (pulls - 1).min(pulled.remaining);
        if let Some(ids) = &mut ids {
            let id = id_of(&delivery);
            let Some(at) = ids.iter().position(|wanted| *wanted == id) else { continue };
            ids.swap_remove(at);
            pulls = if ids.is_empty() { 0 } else { pulls };
        }
        let record = &delivery.message.record;
        let origin = deaths_of(record).first().map(|death| &death.queue);
        // The copy is addressed to its queue, so only a death can preserve the subject for denies.
        if to_queue.is_some() && origin.is_none() && delivery.message.subject().is_some() {
            let text = format!(
                "cannot move message {} of queue {:?}: it is not a dead letter, so its copy would \
                 lose the subject that permissions apply to",
                id_of(&delivery),
                pulled.queue
            );
            let hint = "select other messages with ids, or consume this one and publish it again";
            return Err(HttpError::new(Code::Conflict, text).hint(hint));
        }
        let is_moved = match to_queue.as_ref().or(origin) {
            Some(queue) => publish(pulled.cx, queue, record).await?,
            None => false,
        };
        if is_moved {
            result.republished += 1;
            pulled.remove_last().await?;
        } else if let Some(queue) = &to_queue {
            return Err(HttpError::not_found("queue", &text(queue)));
        } else {
            result.skipped += 1;
        }
    }
    Ok(())
}

/// Returns `true` if the queue would discard its oldest message to store the record. Publishing
/// reports the errors of a queue that cannot be described.
async fn would_discard(cx: &ApiContext, queue: &Bytes, record: &Record) -> bool {
    let Ok(Reply::Queue(status)) =
        cx.request(Request::Queue(QueueRequest::Describe(queue.clone()))).await
    else {
        return false;
    };
    let options = status.declaration.options();
    let ready_bytes = cx.with_handle(|handle, _| handle.ready_bytes(queue));
    let bytes = ready_bytes + record.payload().len() as u64;
    options.overflow == Overflow::DropHead
        && (options.max_messages.is_some_and(|max| status.ready >= max)
            || options.max_bytes.is_some_and(|max| bytes > max))
}

/// Stores a copy of a record in a queue. Returns `false` if the queue does not exist.
async fn publish(cx: &ApiContext, queue: &Bytes, record: &Record) -> ApiResult<bool> {
    if would_discard(cx, queue, record).await {
        let full = HttpError::from(RequestError::Limit("messages per queue"));
        return Err(full.for_resource("queue", &text(queue)));
    }
    let mut record = record.clone();
    record.retain = false;
    if let Some(properties) = &mut record.properties {
        // The time to live starts again in the new queue.
        properties.queue_ttl = None;
    }
    let mut publish = broker_api::Publish::new(Address::Queue(queue.clone()), record);
    publish.ack_level = AckLevel::Stored;
    publish.mandatory = true;
    match cx.request(Request::Publish(publish)).await {
        Ok(_) => Ok(true),
        Err(error) if error.is(Code::Conflict) => Ok(false),
        Err(error) => Err(error.for_resource("queue", &text(queue))),
    }
}
