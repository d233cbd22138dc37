//! The requests that concern other connections: their list, the reply to a message, and the question
//! for a consumer's state. The coordinator passes the frames, so they reach any node (ADR 127).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::BytesMut;
use md5::{Digest as _, Md5};
use rocketmq_codec::remoting::{Command, ONEWAY};
use rocketmq_codec::stored;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::convert::{Fields, REPLY_TO, json_response, refusal, store_host, success};
use super::{Caller, start_callbacks, write};
use crate::client::Client;
use crate::commands::{self, ClientDetails, Command as GroupCommand, Frame};
use crate::connection::lock;
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::message::Message;
use crate::produce;

/// The request code of a reply whose fields have full names.
const SEND_REPLY_MESSAGE: i32 = 324;
const PUSH_REPLY_MESSAGE_TO_CLIENT: i32 = 326;
/// The response codes for a group without members, and for a member that does not answer.
const CONSUMER_NOT_ONLINE: i32 = 206;
const CONSUMER_TIMEOUT: i32 = 207;
const CORRELATION_ID: &str = "CORRELATION_ID";
/// The longest wait for the reply to a message, in milliseconds.
const REPLY_WAIT_MS_MAX: u32 = 3_600_000;
/// The time in milliseconds within which a consumer must answer a question.
const ANSWER_WAIT_MS: u32 = 10_000;
/// Maximum number of questions that wait for the answer of one connection.
const QUESTIONS_MAX: usize = 16;
/// The long and short names of the fields of a reply that its receiver needs, with their defaults.
const REPLY_FIELDS: [(&str, &str, &str); 10] = [
    ("producerGroup", "a", ""),
    ("topic", "b", ""),
    ("defaultTopic", "c", ""),
    ("defaultTopicQueueNums", "d", "0"),
    ("queueId", "e", "0"),
    ("sysFlag", "f", "0"),
    ("bornTimestamp", "g", "0"),
    ("flag", "h", "0"),
    ("properties", "i", ""),
    ("reconsumeTimes", "j", "0"),
];

/// The questions of one connection that have no answer yet.
#[derive(Default)]
pub(super) struct Questions {
    /// Those that the peer has asked, by their tokens.
    asked: HashMap<u128, oneshot::Sender<Frame>>,
    /// The tokens of those that the peer must answer, by the numbers of their requests.
    received: BTreeMap<i32, u128>,
}

fn frame_of(command: Command) -> Frame {
    let Command { code, remark, fields, body, .. } = command;
    Frame { code, remark, fields, body: STANDARD.encode(body) }
}

fn command_of(client: &Client, Frame { code, remark, fields, body }: Frame) -> Command {
    let body = BytesMut::from(&STANDARD.decode(body).unwrap_or_default()[..]);
    Command { code, remark, fields, body: client.track_output(body), ..Command::default() }
}

/// Returns the token of the reply to a message. Only the readers of the message know its parts.
fn reply_token(requester: &str, correlation: &str) -> u128 {
    u128::from_be_bytes(Md5::digest([requester, "\u{1}", correlation].concat()).into())
}

/// Returns the token of the reply that a message asks for, and the time to wait in milliseconds.
pub(super) fn wanted_reply(message: &Message) -> Option<(u128, u32)> {
    let property = |name: &str| message.properties.get(name);
    let token = reply_token(property(REPLY_TO)?, property(CORRELATION_ID)?);
    let wait_ms = property("TTL").and_then(|ms| ms.parse().ok()).unwrap_or(REPLY_WAIT_MS_MAX);
    Some((token, wait_ms.min(REPLY_WAIT_MS_MAX)))
}

/// Makes this connection the receiver of a reply.
pub(super) async fn expect(caller: &Arc<Caller>, token: u128, wait_ms: u32) -> Result<()> {
    start_callbacks(caller);
    commands::for_connection(caller.client.broker(), &GroupCommand::Expect { token, wait_ms }).await
}

/// Passes a reply to the connection that has sent the request. The reply is not stored.
pub(super) async fn reply(client: &Client, request: &Command) -> Result<Command> {
    produce::check_body(client, request.body.len())?;

    let mut push =
        Command { body: request.body.clone(), ..Command::new(PUSH_REPLY_MESSAGE_TO_CLIENT) };
    for (long, short, default) in REPLY_FIELDS {
        let value = request.text(if request.code == SEND_REPLY_MESSAGE { long } else { short });
        push = push.with(long, if value.is_empty() { default } else { value });
    }

    let property = |wanted: &str| {
        let found = stored::properties(push.text("properties")).find(|(name, _)| *name == wanted);
        let missing = || format!("a reply needs the property {wanted} of its request");
        found.map(|(_, value)| value).ok_or_else(|| Error::invalid(Argument::Other, missing()))
    };
    let token = reply_token(property(REPLY_TO)?, property(CORRELATION_ID)?);

    let push = push
        .with("bornHost", client.peer.remote)
        .with("storeHost", store_host(client))
        .with("storeTimestamp", client.now().unix_ms);
    let answer = GroupCommand::Answer { token, frame: frame_of(push) };
    let has_receiver: bool = commands::for_connection(client.broker(), &answer).await?;
    if !has_receiver {
        let message = "no client waits for this reply: its request was answered or has timed \
                       out, or its sender has disconnected";
        return Err(Error::new(ErrorKind::NotFound, message));
    }
    Ok(success().with("msgId", 0).with("queueId", 0).with("queueOffset", 0))
}

/// Asks a member of a group, and returns its response.
pub(super) async fn ask_consumer(caller: &Arc<Caller>, request: &Command) -> Result<Command> {
    let client = &caller.client;
    let group = request.text("consumerGroup");
    let id = request.text("clientId");
    let token = client.random();

    // Only these fields are passed on, because the others include the signature of the caller.
    let question = Command::new(request.code)
        .with("consumerGroup", group)
        .with("clientId", id)
        .with("jstackEnable", request.text("jstackEnable") == "true");
    let frame = frame_of(question);
    let wait_ms = ANSWER_WAIT_MS;
    let ask = GroupCommand::Ask { client: id.to_owned(), token, wait_ms, frame };

    // `on_answer` passes the member's response to this channel.
    let (sender, answer) = oneshot::channel();
    start_callbacks(caller);
    lock(&caller.questions).asked.insert(token, sender);
    let deadline = client.now().instant + Duration::from_millis(wait_ms.into());

    let member_exists = commands::for_group(client.broker(), group, &ask).await;
    let result = match member_exists {
        Ok(true) => Ok(match client.until(deadline, answer).await {
            Some(Ok(frame)) => command_of(client, frame),
            Some(Err(_)) | None => {
                refusal(CONSUMER_TIMEOUT, format!("consumer {id} of group {group} did not answer"))
            }
        }),
        Ok(false) => {
            let message = format!("group {group} has no classic consumer {id}");
            Err(Error::new(ErrorKind::NotFound, message))
        }
        Err(error) => Err(error),
    };

    lock(&caller.questions).asked.remove(&token);
    result
}

/// Sends another connection's question to the peer.
pub(super) fn on_question(caller: &Caller, token: u128, frame: Frame) {
    let client = &caller.client;
    if client.is_output_full() {
        return;
    }
    let opaque = i32::try_from(client.next_id() % (1 << 31)).unwrap_or_default();
    let received = &mut lock(&caller.questions).received;
    if received.len() >= QUESTIONS_MAX {
        received.pop_first();
    }
    received.insert(opaque, token);
    write(client, Command { opaque, ..command_of(client, frame) });
}

/// Passes a response of the peer to the connection that has asked.
pub(super) fn on_response(caller: &Caller, response: Command) {
    let Some(token) = lock(&caller.questions).received.remove(&response.opaque) else { return };
    let client = caller.client.clone();
    let frame = frame_of(response);
    let charge = client.charge(frame.memory());
    caller.client.spawn(async move {
        let answer = GroupCommand::Answer { token, frame };
        // After a failure, the connection that has asked reports a timeout.
        let _ = commands::for_connection::<bool>(client.broker(), &answer).await;
        drop(charge);
    });
}

/// Handles the answer to a question or the reply to a message of this connection.
pub(super) fn on_answer(caller: &Caller, token: u128, frame: Frame) {
    let client = &caller.client;
    if let Some(asked) = lock(&caller.questions).asked.remove(&token) {
        // This fails only if the question has timed out.
        let _ = asked.send(frame);
    } else if frame.code == PUSH_REPLY_MESSAGE_TO_CLIENT && !client.is_output_full() {
        write(client, Command { flag: ONEWAY, ..command_of(client, frame) });
    }
}

fn connection_set(clients: &[ClientDetails]) -> Value {
    let connection = |client: &ClientDetails| {
        json!({
            "clientId": client.id,
            "clientAddr": client.address,
            "language": client.language,
            "version": client.version,
        })
    };
    clients.iter().map(connection).collect()
}

pub(super) async fn consumers(client: &Client, request: &Command) -> Result<Command> {
    let group = request.text("consumerGroup");
    let members: Vec<ClientDetails> =
        commands::for_group(client.broker(), group, &GroupCommand::Consumers).await?;
    let Some(first) = members.first() else {
        return Ok(refusal(CONSUMER_NOT_ONLINE, format!("group {group} has no members")));
    };

    let subscriptions = members.iter().flat_map(|member| &member.subscriptions);
    let subscriptions: BTreeMap<_, _> = subscriptions.map(|one| (&one.topic, one)).collect();
    Ok(json_response(&json!({
        "connectionSet": connection_set(&members),
        "subscriptionTable": subscriptions,
        "consumeType": first.consume_type,
        "messageModel": first.message_model,
        "consumeFromWhere": first.consume_from_where,
    })))
}

pub(super) async fn producers(client: &Client, request: &Command) -> Result<Command> {
    let group = request.text("producerGroup");
    let producers: Vec<ClientDetails> =
        commands::for_group(client.broker(), group, &GroupCommand::Producers).await?;
    if producers.is_empty() {
        let message = format!("no producer of group {group} has sent a heartbeat");
        return Err(Error::new(ErrorKind::NotFound, message));
    }
    Ok(json_response(&json!({ "connectionSet": connection_set(&producers) })))
}
