//! The calls of `MessagingService`, except `Telemetry`.
//!
//! A *charge* counts memory against the connection until it is dropped.

use futures_util::future::join_all;
use rocketmq_codec::grpc::{
    self, AckMessageEntry, AckMessageRequest, AckMessageResponse, Assignment,
    ChangeInvisibleDurationRequest, ChangeInvisibleDurationResponse, Duration,
    EndTransactionRequest, Endpoints, FilterExpression, ForwardMessageToDeadLetterQueueRequest,
    HeartbeatRequest, MessageQueue, NotifyClientTerminationRequest, QueryAssignmentRequest,
    QueryAssignmentResponse, QueryRouteRequest, QueryRouteResponse, ReceiveMessageRequest,
    ReceiveMessageResponse, Resource, SendMessageRequest, SendMessageResponse, SendResultEntry,
    StatusResponse, SystemProperties,
};

use super::convert::{
    self, DELAY, FIFO, MESSAGE_NOT_FOUND, NORMAL, OK, TRANSACTION, name_of, status,
};
use super::transport::{Call, SMALL_RESPONSE_BYTES};
use super::{Caller, telemetry};
use crate::commands::{ClientDetails, TopicSettings};
use crate::error::{Argument, Error, Result};
use crate::filter::{self, MessageFilter};
use crate::message::Message;
use crate::pop::{self, Pop, Receipt};
use crate::registrations::Balancing;
use crate::topic::{self, QUEUES_MIN, SUBJECT_PREFIX};
use crate::{BROKER_NAME, produce, pull, registrations, transaction};

/// The values of `Permission`, `FilterType` and `TransactionResolution` that are used.
const NONE: i32 = 1;
const READ: i32 = 2;
const WRITE: i32 = 3;
const READ_WRITE: i32 = 4;
pub(super) const SQL: i32 = 2;
const COMMIT: i32 = 1;
const ROLLBACK: i32 = 2;
/// Maximum number of messages or receipts in one request.
const ENTRIES_MAX: usize = 1024;
/// The long polling time in milliseconds if a request has none, and its maximum.
pub(super) const POLL_MS: i64 = 20_000;
const POLL_MS_MAX: i64 = 60_000;
/// The time in milliseconds that a receive leaves for its response before the deadline of the call.
/// This is half of the request timeout that clients add to their polling time by default.
const RESPONSE_MS: i64 = 1_500;
/// Maximum total length of the hosts of an access point, which each queue of a route repeats.
const ENDPOINTS_BYTES_MAX: usize = 1024;

fn done() -> StatusResponse {
    StatusResponse { status: status(OK) }
}

fn check_count(count: usize) -> Result<()> {
    match count {
        1..=ENTRIES_MAX => Ok(()),
        _ => Err(Error::invalid(
            Argument::Other,
            format!("a request must have 1 to {ENTRIES_MAX} entries"),
        )),
    }
}

/// Returns the queues of a topic. Their broker is the access point that the client has used, so
/// routes are correct behind NAT and load balancers. A missing topic is created if the server
/// allows that.
async fn queues(
    caller: &Caller,
    resource: Option<Resource>,
    endpoints: Option<Endpoints>,
) -> Result<Vec<MessageQueue>> {
    let client = &caller.client;
    let name = name_of(resource.as_ref());
    let endpoints = endpoints.filter(|endpoints| {
        !endpoints.addresses.is_empty()
            && prost::Message::encoded_len(endpoints) <= ENDPOINTS_BYTES_MAX
    });
    let endpoints = endpoints.ok_or_else(|| {
        Error::invalid(Argument::Other, "the access point is missing or too long")
    })?;

    // Ask for only one queue for the topic of a subject, because it is shared with other protocols,
    // whose clients expect one order.
    let queues_min = if name.starts_with(SUBJECT_PREFIX) { 1 } else { QUEUES_MIN };
    let topic = topic::open(client, &name, topic::automatic(client, &name, queues_min)).await?;

    let TopicSettings { write_queues, denies_reads, denies_writes, .. } = topic.settings;
    let is_writable = |id| !denies_writes && write_queues.is_none_or(|count| id < count);
    let broker = grpc::Broker { name: BROKER_NAME.to_owned(), id: 0, endpoints: Some(endpoints) };
    let queue = |id: u32| MessageQueue {
        topic: resource.clone(),
        id: id.cast_signed(),
        permission: match (denies_reads, is_writable(id)) {
            (false, true) => READ_WRITE,
            (false, false) => READ,
            (true, true) => WRITE,
            (true, false) => NONE,
        },
        broker: Some(broker.clone()),
        accept_message_types: vec![NORMAL, FIFO, DELAY, TRANSACTION],
    };

    // Build a large response only if the connection's output has room. Each queue repeats the
    // access point, and one input can have hundreds of these calls.
    if topic.queues as usize * prost::Message::encoded_len(&queue(0)) > SMALL_RESPONSE_BYTES {
        client.check_output()?;
    }
    Ok((0..topic.queues).map(queue).collect())
}

pub(super) async fn query_route(
    caller: &Caller,
    request: QueryRouteRequest,
) -> Result<QueryRouteResponse> {
    let message_queues = queues(caller, request.topic, request.endpoints).await?;
    Ok(QueryRouteResponse { status: status(OK), message_queues })
}

/// Assigns all queues to every consumer, because the broker divides the messages.
pub(super) async fn query_assignment(
    caller: &Caller,
    request: QueryAssignmentRequest,
) -> Result<QueryAssignmentResponse> {
    pull::authorize(&caller.client, &name_of(request.group.as_ref())).await?;
    let queues = queues(caller, request.topic, request.endpoints).await?.into_iter();
    let assignments = queues.map(|queue| Assignment { message_queue: Some(queue) }).collect();
    Ok(QueryAssignmentResponse { status: status(OK), assignments })
}

pub(super) async fn heartbeat(
    caller: &Caller,
    request: HeartbeatRequest,
) -> Result<StatusResponse> {
    if request.group.as_ref().is_some_and(|group| !group.name.is_empty()) {
        join(caller, &name_of(request.group.as_ref()), None).await?;
    }
    Ok(done())
}

pub(super) async fn join(
    caller: &Caller,
    group: &str,
    details: Option<ClientDetails>,
) -> Result<()> {
    registrations::join(&caller.client, group, &caller.id, Balancing::ByMessage, details).await
}

pub(super) async fn notify_client_termination(
    caller: &Caller,
    request: NotifyClientTerminationRequest,
) -> Result<StatusResponse> {
    if request.group.as_ref().is_some_and(|group| !group.name.is_empty()) {
        registrations::leave(&caller.client, &name_of(request.group.as_ref()), &caller.id).await?;
    }
    Ok(done())
}

/// A checked message of a producer.
struct PreparedMessage {
    topic: Resource,
    message: Message,
    /// The time of the first check of its transaction, in milliseconds from now.
    check_after_ms: Option<i64>,
}

pub(super) async fn send_message(
    caller: &Caller,
    request: SendMessageRequest,
) -> Result<SendMessageResponse> {
    check_count(request.messages.len())?;

    // Compressed messages are expanded one at a time, so that a small request cannot use much memory.
    let mut prepared = Vec::new();
    let mut bytes = 0;
    let client = &caller.client;
    for sent in request.messages {
        let topic = sent.topic.clone().unwrap_or_default();
        let system = sent.system_properties.as_ref();
        let check_after_ms = system
            .and_then(|properties| properties.orphaned_transaction_recovery_duration)
            .map(Duration::ms);
        let message = convert::from_producer(client, sent)?;
        bytes += message.body.len();
        if bytes > client.peer.node.limits.max_message_bytes {
            return Err(produce::oversized(client, client.peer.node.limits.message_limit()));
        }
        prepared.push(PreparedMessage { topic, message, check_after_ms });
    }
    let _charge = client.charge(bytes);

    // Each message waits for the same lookups, so the writes keep the order of the request.
    let entries = join_all(prepared.into_iter().map(|message| store(caller, message))).await;
    let status = convert::overall(entries.iter().filter_map(|entry| entry.status.as_ref()));
    Ok(SendMessageResponse { status, entries })
}

/// Stores a message or begins its transaction, and returns its entry of the response.
async fn store(caller: &Caller, prepared: PreparedMessage) -> SendResultEntry {
    let client = &caller.client;
    let PreparedMessage { topic: resource, message, check_after_ms } = prepared;
    let mut entry =
        SendResultEntry { message_id: message.id.clone(), ..SendResultEntry::default() };

    let send = async {
        let topic = topic::open(client, &name_of(Some(&resource)), None).await?;
        let is_transactional = message.system.producer_group.is_some();
        if is_transactional {
            let owner = Box::pin(telemetry::register_producer(caller, resource)).await?;
            let begin = transaction::begin(client, &topic, None, owner, check_after_ms, message);
            entry.transaction_id = format!("{:016X}", Box::pin(begin).await?);
        } else {
            entry.offset = produce::send(client, &topic, message).await?;
        }
        Ok::<_, Error>(())
    };
    let result = send.await;

    SendResultEntry { status: status_of(result), ..entry }
}

fn status_of(result: Result<()>) -> Option<grpc::Status> {
    match result {
        Ok(()) => status(OK),
        Err(error) => Some(convert::failure(error)),
    }
}

pub(super) async fn end_transaction(
    caller: &Caller,
    request: EndTransactionRequest,
) -> Result<StatusResponse> {
    let id = u64::from_str_radix(&request.transaction_id, 16);
    let id =
        id.map_err(|_| Error::invalid(Argument::Transaction, "the transaction id is invalid"))?;
    if matches!(request.resolution, COMMIT | ROLLBACK) {
        transaction::end(&caller.client, id, request.resolution == COMMIT).await?;
    }
    Ok(done())
}

pub(super) fn filter_of(
    caller: &Caller,
    expression: Option<&FilterExpression>,
) -> Result<std::sync::Arc<MessageFilter>> {
    let (is_sql, text) = expression
        .map_or((false, ""), |expression| (expression.kind == SQL, expression.expression.as_str()));
    filter::compile(&caller.client, is_sql, text)
}

/// Returns the time in milliseconds for which a receive waits. Early clients set only a deadline.
fn wait_ms(caller: &Caller, polling: Option<Duration>) -> i64 {
    let timeout_ms = caller.timeout.and_then(|timeout| i64::try_from(timeout.as_millis()).ok());
    let reserve = |ms: i64| if polling.is_some() { ms / 10 } else { ms / 2 }.min(RESPONSE_MS);
    let available_ms = timeout_ms.map_or(POLL_MS_MAX, |ms| ms - reserve(ms));
    polling.map_or(POLL_MS, Duration::ms).min(available_ms).clamp(0, POLL_MS_MAX)
}

/// Waits for messages, and answers with a status, the messages and the time of their delivery.
pub(super) async fn receive_message(caller: &Caller, call: &mut Call) -> Result<()> {
    let client = &caller.client;
    let request: ReceiveMessageRequest = call.request().await?;
    let queue = request.message_queue.unwrap_or_default();
    let group = name_of(request.group.as_ref());
    let topic = name_of(queue.topic.as_ref());
    let filter = filter_of(caller, request.filter_expression.as_ref())?;
    let _charge = client.charge(
        request.filter_expression.map_or(0, |expression| filter::memory(&expression.expression)),
    );

    // With `auto_renew`, the messages stay invisible while the connection is open.
    let invisible_ms = if request.auto_renew {
        None
    } else {
        Some(pop::invisible_ms(request.invisible_duration.map_or(0, Duration::ms), 1)?)
    };
    let wait_ms = wait_ms(caller, request.long_polling_timeout);
    let pop = Pop {
        group: &group,
        topic: &topic,
        queue: queue.id.max(0).cast_unsigned(),
        reads_other_queues: !request.auto_renew,
        filter: &filter,
        messages_max: request.batch_size.max(1).cast_unsigned().min(pop::BATCH_MAX),
        bytes_max: Some(pop::BYTES_MAX),
        invisible_ms,
        deadline: client.now().instant + std::time::Duration::from_millis(wait_ms.unsigned_abs()),
    };

    let found = tokio::select! {
        biased;
        () = call.cancelled() => return Ok(()),
        found = pop::pop(client, &pop) => found?,
    };

    let code = if found.is_empty() { MESSAGE_NOT_FOUND } else { OK };
    call.push(&StatusResponse { status: status(code) });
    for popped in found {
        let delivery = SystemProperties {
            receipt_handle: Some(popped.receipt.to_string()),
            invisible_duration: request.invisible_duration,
            delivery_attempt: Some(popped.attempt),
            ..SystemProperties::default()
        };
        let message =
            convert::for_client(queue.topic.clone().unwrap_or_default(), popped.stored, delivery);
        call.push(&ReceiveMessageResponse {
            message: Some(message),
            ..ReceiveMessageResponse::default()
        });
    }

    let delivery_timestamp = Some(Duration::from_ms(client.now().unix_ms));
    call.push(&ReceiveMessageResponse { delivery_timestamp, ..ReceiveMessageResponse::default() });
    Ok(())
}

pub(super) async fn ack_message(
    caller: &Caller,
    request: AckMessageRequest,
) -> Result<AckMessageResponse> {
    check_count(request.entries.len())?;
    let client = &caller.client;
    let group = name_of(request.group.as_ref());
    topic::check_name(&group, Argument::Group)?;
    let topic = topic::open(client, &name_of(request.topic.as_ref()), None).await?;

    let group = group.as_str();
    let topic = &*topic;
    let entries = join_all(request.entries.into_iter().map(|entry| async move {
        let result = match Receipt::parse(&entry.receipt_handle, client.now().unix_ms) {
            Ok(receipt) => pop::acknowledge(client, group, topic, receipt).await,
            Err(error) => Err(error),
        };
        AckMessageEntry { status: status_of(result), ..entry }
    }))
    .await;

    let status = convert::overall(entries.iter().filter_map(|entry| entry.status.as_ref()));
    Ok(AckMessageResponse { status, entries })
}

pub(super) async fn change_invisible_duration(
    caller: &Caller,
    request: ChangeInvisibleDurationRequest,
) -> Result<ChangeInvisibleDurationResponse> {
    let client = &caller.client;
    let group = name_of(request.group.as_ref());
    topic::check_name(&group, Argument::Group)?;
    let receipt = Receipt::parse(&request.receipt_handle, client.now().unix_ms)?;
    let ms = pop::invisible_ms(request.invisible_duration.map_or(0, Duration::ms), 0)?;
    let topic = topic::open(client, &name_of(request.topic.as_ref()), None).await?;
    let receipt = pop::postpone(client, &group, &topic, receipt, ms).await?;
    Ok(ChangeInvisibleDurationResponse { status: status(OK), receipt_handle: receipt.to_string() })
}

pub(super) async fn forward_to_dead_letter_queue(
    caller: &Caller,
    request: ForwardMessageToDeadLetterQueueRequest,
) -> Result<StatusResponse> {
    let client = &caller.client;
    let group = name_of(request.group.as_ref());
    let receipt = Receipt::parse(&request.receipt_handle, client.now().unix_ms)?;
    let topic = topic::open(client, &name_of(request.topic.as_ref()), None).await?;
    pop::dead_letter(client, &group, &topic, receipt).await?;
    Ok(done())
}
