//! The requests of producers.
//!
//! A *physical offset* is the number by which a client refers to a message. This server encodes
//! the queue and the offset in it, or uses the id of the message's transaction.

use std::sync::Arc;

use bytes::BytesMut;
use rocketmq_codec::remoting::Command;
use rocketmq_codec::stored::{self, BatchEntry, offset_id};

use super::convert::{self, Fields, NO_POSITION, physical_offset, store_host, success};
use super::{Caller, relay, start_callbacks};
use crate::client::Client;
use crate::commands::ClientDetails;
use crate::error::{Argument, Error, Result};
use crate::message::{Message, SystemFields};
use crate::topic::{self, QUEUES_MIN, RETRY_PREFIX, Topic};
use crate::transaction::{self, HalfMessage};
use crate::{produce, pull, registrations};

/// The request code whose fields have full names. The others use single letters.
const SEND_MESSAGE: i32 = 10;
const SEND_BATCH_MESSAGE: i32 = 320;
/// The system flags of a compressed body, and of the outcomes of a transaction.
const COMPRESSED: i32 = 1;
const COMMIT: i32 = 8;
const ROLLBACK: i32 = 12;
/// The number of retries if a request names none.
pub(super) const RETRIES: u32 = 16;

/// Decodes and checks the messages of a send. Also returns the time of the first transaction check.
/// `field` chooses between the full and the short name of a request field.
fn messages(
    client: &Client,
    request: &Command,
    field: impl Fn(&'static str, &'static str) -> &'static str,
) -> Result<(Vec<Message>, Option<i64>)> {
    produce::check_body(client, request.body.len())?;
    let mut body = request.body.clone();
    let system_flags: i32 = request.optional(field("sysFlag", "f")).unwrap_or_default();
    if system_flags & COMPRESSED != 0 {
        body = produce::decompress(client, &body)?;
    }

    let is_batch =
        request.code == SEND_BATCH_MESSAGE || request.text(field("batch", "m")) == "true";
    let entries = if is_batch {
        stored::decode_batch(body, produce::BATCH_MESSAGES_MAX)?
    } else {
        let flag = request.optional(field("flag", "h")).unwrap_or_default();
        let properties = request.text(field("properties", "i")).to_owned();
        vec![BatchEntry { flag, body, properties }]
    };

    let system = SystemFields {
        born_ms: request.optional(field("bornTimestamp", "g")).unwrap_or_default(),
        born_host: client.peer.remote.to_string(),
        retries: request.optional(field("reconsumeTimes", "j")).unwrap_or_default(),
        ..SystemFields::default()
    };
    let mut messages = Vec::new();
    let mut check_after_ms = None;
    let unix_ms = client.now().unix_ms;
    for BatchEntry { flag, body, properties } in entries {
        let system = SystemFields { flag, ..system.clone() };
        let (message, first_check_ms) = convert::from_producer(unix_ms, system, &properties, body);
        // One value suffices, because `send` accepts a transactional message only alone.
        check_after_ms = first_check_ms;
        produce::check(client, &message, client.shared.settings().max_remoting_delay_ms)?;
        messages.push(message);
    }
    Ok((messages, check_after_ms))
}

/// Stores a batch of normal messages, or one retried, transactional or delayed message.
pub(super) async fn send(caller: &Arc<Caller>, request: &Command) -> Result<Command> {
    let client = &caller.client;
    // The later versions of the request abbreviate each field name to one letter.
    let field = |long: &'static str, short: &'static str| {
        if request.code == SEND_MESSAGE { long } else { short }
    };
    let name = request.text(field("topic", "b"));
    let topic = topic::open(client, name, topic::automatic(client, name, QUEUES_MIN)).await?;
    let queue = topic.queue(request.required::<i64>(field("queueId", "e"))?.max(0))?;
    let (messages, check_after_ms) = messages(client, request, field)?;
    let _charge = client.charge(messages.iter().map(prost::Message::encoded_len).sum());

    // A consumer sends a message that it has failed to process to the retry topic of its group.
    if let Some(group) = name.strip_prefix(RETRY_PREFIX) {
        let message = only_message(messages)?;
        let retries_max = request.optional(field("maxReconsumeTimes", "l")).unwrap_or(RETRIES);
        Box::pin(retry(client, group, &topic, message, retries_max)).await?;
        return Ok(send_response(client, queue, 0, &[NO_POSITION]));
    }

    // If the message is a request, route its reply to this connection.
    if let [message] = &messages[..] {
        expect_reply(caller, &topic, message).await?;
    }

    // Transactional and delayed messages do not enter their queue yet.
    let is_deferred = |message: &Message| {
        message.system.producer_group.is_some() || produce::delay_ms(client, message) > 0
    };
    if !messages.is_empty() && !messages.iter().any(is_deferred) {
        let offsets = produce::send_to_queue(client, &topic, queue, messages).await?;
        let physical: Vec<_> =
            offsets.iter().map(|offset| physical_offset(&topic, queue, *offset)).collect();
        let first_offset = offsets.first().copied().unwrap_or_default();
        return Ok(send_response(client, queue, first_offset, &physical));
    }

    let message = only_message(messages)?;
    send_deferred(caller, &topic, queue, message, check_after_ms).await
}

/// Stores a transactional or delayed message, which has no offset in its queue yet.
#[inline]
async fn send_deferred(
    caller: &Arc<Caller>,
    topic: &Topic,
    queue: u32,
    message: Message,
    check_after_ms: Option<i64>,
) -> Result<Command> {
    let client = &caller.client;
    // Only a transactional message has a producer group.
    let Some(group) = message.system.producer_group.clone() else {
        Box::pin(produce::send_delayed(client, topic, queue, message)).await?;
        return Ok(send_response(client, queue, 0, &[NO_POSITION]));
    };

    let owner = Box::pin(register(caller, &group, None)).await?;
    let message_id = message.id.clone();
    let id =
        Box::pin(transaction::begin(client, topic, Some(queue), owner, check_after_ms, message))
            .await?;
    // The client sends this physical offset back to end the transaction.
    Ok(send_response(client, queue, 0, &[id]).with("transactionId", message_id))
}

/// Returns the response to a send. The id of each message consists of the server's address and its
/// physical offset.
#[inline]
fn send_response(
    client: &Client,
    queue: u32,
    first_offset: u64,
    physical_offsets: &[u64],
) -> Command {
    let ids: Vec<_> =
        physical_offsets.iter().map(|physical| offset_id(store_host(client), *physical)).collect();
    success().with("msgId", ids.join(",")).with("queueId", queue).with("queueOffset", first_offset)
}

/// Returns the message of a request that must have exactly one.
fn only_message(mut messages: Vec<Message>) -> Result<Message> {
    if messages.len() != 1 {
        let reason = "a batch cannot be empty, or have delayed, transactional or retried messages";
        return Err(Error::invalid(Argument::Message, reason));
    }
    Ok(messages.remove(0))
}

/// Registers this connection as the receiver of the reply, if the message asks for one.
#[inline]
async fn expect_reply(caller: &Arc<Caller>, topic: &Topic, message: &Message) -> Result<()> {
    let Some((token, wait_ms)) = relay::wanted_reply(message) else { return Ok(()) };
    // `find_queue` checks the permission to send, which a client needs before it may use the
    // memory of the coordinator.
    Box::pin(produce::find_queue(&caller.client, topic, message)).await?;
    Box::pin(relay::expect(caller, token, wait_ms)).await?;
    Ok(())
}

/// Stores a message that a consumer sends to its own retry topic, as an ordered consumer does.
async fn retry(
    client: &Client,
    group: &str,
    topic: &Topic,
    mut message: Message,
    retries_max: u32,
) -> Result<()> {
    pull::authorize(client, group).await?;
    message.system.producer_group = None;
    if message.system.retries > retries_max {
        return produce::dead_letter(client, group, &topic.name, message).await;
    }

    if let Some(original) = &message.system.original_topic {
        produce::inherit_denies(client, topic, &[original]).await?;
    }
    client.shared.count(crate::shared::Counter::Retried);
    produce::send(client, topic, message).await.map(drop)
}

/// Starts the checks of a producer group on this connection. Returns the owner of its transactions.
pub(super) async fn register(
    caller: &Arc<Caller>,
    group: &str,
    details: Option<ClientDetails>,
) -> Result<String> {
    let owner = prepare_checks(caller, group)?;
    registrations::add_producer(&caller.client, &owner, details).await?;
    Ok(owner)
}

/// Stops the checks of a producer group on this connection.
pub(super) async fn unregister(caller: &Arc<Caller>, group: &str) -> Result<()> {
    let owner = prepare_checks(caller, group)?;
    registrations::remove_producer(&caller.client, &owner).await
}

/// Validates a producer group and starts the callbacks. Returns the owner of its transactions.
fn prepare_checks(caller: &Arc<Caller>, group: &str) -> Result<String> {
    topic::check_name(group, Argument::Group)?;
    start_callbacks(caller);
    Ok(transaction::owner(&caller.client, &format!("group:{group}")))
}

/// The id of the transaction is the physical offset of its half message.
pub(super) async fn end_transaction(client: &Client, request: &Command) -> Result<Command> {
    let outcome: i32 = request.required("commitOrRollback")?;
    if matches!(outcome, COMMIT | ROLLBACK) {
        transaction::end(client, request.required("commitLogOffset")?, outcome == COMMIT).await?;
    }
    Ok(success())
}

/// Returns the fields and the body of the request for the outcome of a transaction.
pub(super) fn check_request(
    client: &Client,
    HalfMessage { id, topic, stored }: &HalfMessage,
) -> Command {
    let mut body = BytesMut::new();
    let server = store_host(client);
    convert::put_message(&mut body, server, topic, stored, *id);
    Command { body: body.freeze(), ..Command::default() }
        .with("topic", &topic.name)
        .with("commitLogOffset", id)
        .with("tranStateTableOffset", 0)
        .with("offsetMsgId", offset_id(server, *id))
        .with("msgId", &stored.message.id)
        .with("transactionId", &stored.message.id)
        .with("bname", crate::BROKER_NAME)
}
