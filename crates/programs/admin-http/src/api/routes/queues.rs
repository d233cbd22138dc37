//! `/queues`: queues and their settings.

use admin_api::{
    DeadLetterTarget, DeleteQueueQuery, Discard, Purged, Queue, QueueSpec, RedeliveryDelay,
    RetryType, SortQuery, SortedPage,
};
use broker::{ConsumerKey, Fields, Page as BrokerPage, QueueSummary};
use broker_api::{
    Call, DeadLetter, Declare, Delete, Overflow, QueueOptions, QueueRequest, Request,
};
use model::record::{Address, Exchange};

use super::alarms::reader_health;
use super::prelude::*;
use crate::api::encoding::{Spelling, queue_key, queue_name};
use crate::api::pagination::meter_figure;
use node::registry::protocols;

define_routes!(list, show, put, remove, purge);

fn view(cx: &ApiContext, queue: &QueueSummary) -> Queue {
    let declaration = &queue.status.declaration;
    let options = declaration.options();

    Queue {
        name: queue_name(&declaration.name),
        ready: queue.status.ready,
        unacked: queue.unacked,
        waiting: queue.waiting.total(),
        awaiting_retry: queue.waiting.retry,
        awaiting_dead_letter: queue.waiting.dead_letter,
        awaiting_group: queue.waiting.group,
        waiting_bytes: queue.waiting.bytes,
        ready_bytes: queue.ready_bytes,
        unacked_bytes: queue.unacked_bytes,
        consumers: queue.status.consumers,
        clients: Vec::new(),

        durable: declaration.durable,
        exclusive: declaration.exclusive,
        auto_delete: declaration.auto_delete,
        max_messages: options.max_messages,
        max_bytes: options.max_bytes,
        discard: if options.overflow == Overflow::DropHead { Discard::Old } else { Discard::New },
        message_ttl_ms: options.message_ttl_ms,
        delivery_limit: options.delivery_limit,
        redelivery_delay: options.redelivery_delay.map(delay_view),
        first_retry_immediate: options
            .redelivery_delay
            .is_some_and(|it| it.is_first_retry_immediate),
        shard: cx.broker().home().0,
        dead_letter: options.failure_destination().as_ref().map(dead_letter_target),
        arguments: protocols::arguments_json(&declaration.arguments),
        policies: super::resource_policies::applied(cx, &Declare::Queue(declaration.clone())),

        memory_bytes: queue.memory_bytes as u64,
        message_stats: super::tenant::message_stats(&queue.meter),
        condition: reader_health(cx, &ConsumerKey::of_queue(&declaration.name)),
    }
}

const FIELDS: Fields<QueueSummary> = Fields {
    name: |queue| queue_name(&queue.status.declaration.name).into(),
    figure: |queue, field| match field {
        "ready" => Some(queue.status.ready),
        "unacked" => Some(queue.unacked),
        "awaiting_retry" => Some(queue.waiting.retry),
        "awaiting_dead_letter" => Some(queue.waiting.dead_letter),
        "awaiting_group" => Some(queue.waiting.group),
        "waiting" => Some(queue.waiting.total()),
        "messages" => Some(queue.messages()),
        "waiting_bytes" => Some(queue.waiting.bytes),
        "ready_bytes" => Some(queue.ready_bytes),
        "unacked_bytes" => Some(queue.unacked_bytes),
        "bytes" => Some(queue.ready_bytes + queue.unacked_bytes + queue.waiting.bytes),
        "consumers" => Some(queue.status.consumers.into()),
        "memory_bytes" => Some(queue.memory_bytes as u64),
        "durable" => Some(queue.status.declaration.durable.into()),
        "exclusive" => Some(queue.status.declaration.exclusive.into()),
        "auto_delete" => Some(queue.status.declaration.auto_delete.into()),
        "type" => {
            let arguments = protocols::arguments_json(&queue.status.declaration.arguments);
            let kind = arguments.get("x-queue-type").and_then(|kind| kind.as_str());
            // The types differ in their first letters.
            Some(kind.and_then(|kind| kind.bytes().next()).unwrap_or(b'c').into())
        }
        _ => meter_figure(&queue.meter, field),
    },
    bytes: |queue| queue.status.declaration.arguments.len(),
};

fn delay_view(delay: broker_api::RedeliveryDelay) -> RedeliveryDelay {
    let retry_type = match delay.retry_type {
        broker_api::RetryType::All => RetryType::All,
        broker_api::RetryType::Failed => RetryType::Failed,
        broker_api::RetryType::Returned => RetryType::Returned,
    };
    RedeliveryDelay { retry_type, min_ms: delay.min_ms, max_ms: Some(delay.max_ms) }
}

fn checked_delay(delay: RedeliveryDelay) -> ApiResult<broker_api::RedeliveryDelay> {
    let min_ms = delay.min_ms;
    let max_ms = delay.max_ms.unwrap_or(min_ms);
    if min_ms == 0 || max_ms < min_ms {
        let reason = "redelivery_delay needs a min_ms above 0, and a max_ms that is not below it";
        return Err(HttpError::invalid(reason));
    }

    let retry_type = match delay.retry_type {
        RetryType::All => broker_api::RetryType::All,
        RetryType::Failed => broker_api::RetryType::Failed,
        RetryType::Returned => broker_api::RetryType::Returned,
    };
    Ok(broker_api::RedeliveryDelay { retry_type, min_ms, max_ms, is_first_retry_immediate: false })
}

fn dead_letter_target(to: &DeadLetter) -> DeadLetterTarget {
    let in_exchange = |exchange: &Exchange, subject| {
        let name = broker::exchange_name(exchange).unwrap_or(protocols::SHARED_EXCHANGE);
        DeadLetterTarget { queue: None, exchange: Some(name.to_owned()), subject }
    };
    match to {
        DeadLetter::To(Address::Queue(name)) => {
            DeadLetterTarget { queue: Some(queue_name(name)), ..DeadLetterTarget::default() }
        }
        DeadLetter::To(Address::Subject(exchange, subject)) => {
            in_exchange(exchange, Some(Spelling::RoutingKey.subject(subject)))
        }
        DeadLetter::Within { exchange, .. } => in_exchange(exchange, None),
        DeadLetter::ByName => DeadLetterTarget::default(),
    }
}

/// Lists the queues that the caller can see, ordered by name.
#[route(get, "/queues", AnsweredBy::Home)]
async fn list(
    cx: ApiContext,
    request: ListQuery<NoFilter, SortQuery>,
) -> ApiResult<Json<SortedPage<Queue>>> {
    let paginator = Paginator::sortable(request.page, request.order)?;
    let next_batch = |after: &[u8], limit| {
        let after = broker::queue_key(after);
        let BrokerPage { items, next } =
            cx.with_handle(|handle, conn| handle.queues_after(conn, &after, limit));
        let next = next.map(|key| broker::queue_label(&key).into_owned().into());
        BrokerPage { items, next }
    };
    Ok(Json(paginator.scan(FIELDS, next_batch).await?.map(|queue| view(&cx, &queue))))
}

/// Returns a queue.
#[route(get, "/queues/{name}", AnsweredBy::Home)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Queue>> {
    let mut queue = describe(&cx, &name).await?;
    if queue.consumers > 0 || queue.unacked > 0 {
        queue.clients = super::members::of(&cx, ConsumerKey::of_queue(&queue_key(&name))).await?;
    }
    Ok(Json(queue))
}

pub(super) async fn describe(cx: &ApiContext, name: &str) -> ApiResult<Queue> {
    if let Some(queue) = cx.with_handle(|handle, conn| handle.queue(conn, &queue_key(name))) {
        return Ok(view(cx, &queue));
    }
    // The request tells a missing queue from a missing permission, and audits the latter.
    let answer = cx.request(Call::describe_queue(queue_key(name))).await;
    let status = answer.map_err(|error| error.for_resource("queue", name))?;
    let summary = QueueSummary {
        status,
        ready_bytes: 0,
        unacked_bytes: 0,
        unacked: 0,
        waiting: Default::default(),
        memory_bytes: 0,
        meter: Default::default(),
    };
    Ok(view(cx, &summary))
}

/// Creates a queue. An existing queue is left unchanged if its settings are equal, and is a
/// conflict otherwise.
#[route(put, "/queues/{name}", AnsweredBy::Home)]
async fn put(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(mut spec): Body<QueueSpec>,
) -> ApiResult<Json<Queue>> {
    if spec.discard == Discard::New && spec.max_messages.is_none() && spec.max_bytes.is_none() {
        let reason = "discard \"new\" requires max_messages or max_bytes";
        return Err(HttpError::invalid(reason));
    }

    let options = QueueOptions {
        max_messages: spec.max_messages,
        max_bytes: spec.max_bytes,
        message_ttl_ms: spec.message_ttl_ms,
        dead_letter: spec
            .dead_letter_queue
            .take()
            .map(|name| DeadLetter::To(Address::Queue(name.into()))),
        overflow: match spec.discard {
            Discard::Old => Overflow::DropHead,
            Discard::New => Overflow::RejectPublish,
        },
        redelivery_delay: spec.redelivery_delay.map(checked_delay).transpose()?,
        ..QueueOptions::default()
    };

    declare(&cx, &name, spec, options).await?;
    describe(&cx, &name).await.map(Json)
}

/// Declares a queue as an AMQP client would, with the arguments that stand for `options`.
#[cfg(feature = "standard")]
async fn declare(
    cx: &ApiContext,
    name: &str,
    mut spec: QueueSpec,
    options: QueueOptions,
) -> ApiResult<()> {
    for (argument, value) in protocols::arguments_json(&protocols::queue_arguments(&options)) {
        if spec.arguments.insert(argument.clone(), value).is_some() {
            return Err(HttpError::invalid(format!("another field already sets {argument}")));
        }
    }
    crate::api::declarations::Declarations::new(cx)?.queue(name, &spec).await
}

/// Declares a queue in a build that has no protocol with arguments.
#[cfg(not(feature = "standard"))]
async fn declare(
    cx: &ApiContext,
    name: &str,
    spec: QueueSpec,
    options: QueueOptions,
) -> ApiResult<()> {
    if !spec.arguments.is_empty() {
        return Err(HttpError::invalid("this build does not support the arguments of queues"));
    }

    let mut declaration = broker_api::QueueDeclaration {
        name: name.to_owned().into(),
        durable: spec.durable,
        exclusive: false,
        auto_delete: spec.auto_delete,
        arguments: protocols::queue_arguments(&options),
        options: (options != QueueOptions::default()).then(|| Box::new(options)),
        default_type: None,
    };
    if spec.durable && !spec.auto_delete {
        let kind = cx.broker().settings().default_queue_type;
        protocols::set_queue_type(&mut declaration, kind).map_err(HttpError::invalid)?;
    }

    let created =
        cx.request(Request::Queue(QueueRequest::Declare(Declare::Queue(declaration)))).await;
    created.map(drop).map_err(|error| error.for_resource("queue", name))
}

/// Deletes a queue and its messages.
#[route(delete, "/queues/{name}", AnsweredBy::Home)]
async fn remove(
    cx: ApiContext,
    Path(name): Path<String>,
    PlainQuery(only): PlainQuery<DeleteQueueQuery>,
) -> ApiResult<StatusCode> {
    let DeleteQueueQuery { if_unused, if_empty } = only;
    let destroy = Delete::Queue { name: queue_key(&name), if_unused, if_empty };
    let deleted = cx.request(Request::Queue(QueueRequest::Delete(destroy))).await;
    deleted.map_err(|error| error.for_resource("queue", &name))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes all ready and waiting messages from a queue.
#[route(post, "/queues/{name}/purge", AnsweredBy::Home)]
async fn purge(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Purged>> {
    let purged = cx.request(Call::purge_queue(queue_key(&name))).await;
    let removed = purged.map_err(|error| error.for_resource("queue", &name))?;
    Ok(Json(Purged { removed }))
}
