//! The requests of consumers whose queues the server assigns, and their consumption by POP.
//!
//! With *POP*, a received message is hidden from the other members for a time, and is delivered
//! again unless it is acknowledged. A *charge* counts memory against the connection until it is
//! dropped.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use rocketmq_codec::remoting::Command;
use serde::Deserialize;
use serde_json::json;

use super::admin;
use super::consumer::{SQL, WAIT_MAX};
use super::convert::{self, Fields, SUCCESS, json_response, message_queue, success};
use crate::client::Client;
use crate::commands::{self, Command as GroupCommand};
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::pop::{self, Pop, Receipt};
use crate::topic::{self, RETRY_PREFIX};
use crate::{filter, registrations};

/// The response code of a POP request that has found no message.
const POLLING_TIMEOUT: i32 = 210;
/// The queue of an assignment or a POP request that stands for all queues.
const ALL_QUEUES: i64 = -1;

/// Selects whether the members of a group pull from a topic or use POP.
pub(super) async fn set_mode(client: &Client, request: &Command) -> Result<Command> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Body {
        topic: String,
        consumer_group: String,
        mode: Option<String>,
    }
    let Body { topic, consumer_group, mode } = request.json()?;
    if topic.starts_with(RETRY_PREFIX) {
        return Err(Error::invalid(Argument::Topic, "a retry topic is always consumed by pulls"));
    }
    let stream = topic::open(client, &topic, None).await?.stream_name();
    let command = GroupCommand::SetPop { stream, is_pop: mode.as_deref() == Some("POP") };
    commands::for_group(client.broker(), &consumer_group, &command).await.map(|()| success())
}

/// Returns the queues of a member. With POP, all members share all queues.
pub(super) async fn assign(client: &Client, request: &Command) -> Result<Command> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Body {
        topic: String,
        consumer_group: String,
        client_id: String,
        strategy_name: Option<String>,
        message_model: Option<String>,
    }
    let Body { topic: name, consumer_group: group, client_id, strategy_name, message_model } =
        request.json()?;

    // A retry topic that does not exist yet counts as one queue.
    let mut queues = 1;
    let mut is_pop = false;
    if let Some(topic) = admin::find_topic(client, &name).await? {
        let command = GroupCommand::IsPop { stream: topic.stream_name() };
        is_pop = commands::for_group(client.broker(), &group, &command).await?;
        queues = i64::from(topic.queues);
    }

    let is_broadcast = message_model.as_deref() == Some("BROADCASTING");
    let (mode, assigned): (_, Vec<i64>) = if is_broadcast {
        ("PULL", (0..queues).collect())
    } else if is_pop {
        ("POP", vec![ALL_QUEUES])
    } else {
        let members = registrations::members(client, &group).await?;
        let Some(index) = members.iter().position(|id| *id == client_id) else {
            // Without a list, the client keeps its queues until its heartbeat has arrived.
            return Ok(json_response(&json!({})));
        };
        ("PULL", share_of_member(strategy_name.as_deref(), queues, index, members.len())?)
    };

    let assignment = |queue| json!({ "messageQueue": message_queue(&name, queue), "mode": mode });
    let assignments: Vec<_> = assigned.into_iter().map(assignment).collect();
    Ok(json_response(&json!({ "messageQueueAssignments": assignments })))
}

/// Returns the queues that a strategy gives to the member at `index`.
fn share_of_member(
    strategy: Option<&str>,
    queues: i64,
    index: usize,
    member_count: usize,
) -> Result<Vec<i64>> {
    let index = index as i64;
    match strategy {
        None | Some("AVG") => {
            // Each member gets a range, and the first ones each get one queue of the remainder.
            let count = member_count as i64;
            let start = |index: i64| index * (queues / count) + index.min(queues % count);
            Ok((start(index)..start(index + 1)).collect())
        }
        Some("AVG_BY_CIRCLE") => Ok((index..queues).step_by(member_count).collect()),
        Some(_) => {
            let message = "the server supports only the strategies AVG and AVG_BY_CIRCLE";
            Err(Error::new(ErrorKind::Unsupported, message))
        }
    }
}

/// Returns a response with the times from which a client builds its receipts.
fn with_times(code: i32, expires_ms: i64, invisible_ms: u64) -> Command {
    let response = Command::new(code).with("invisibleTime", invisible_ms).with("reviveQid", 0);
    response.with("popTime", expires_ms.saturating_sub_unsigned(invisible_ms))
}

/// Answers a POP request, which waits for messages and makes them invisible to the other members.
pub(super) async fn receive(client: &Arc<Client>, request: &Command) -> Result<Command> {
    if request.text("order") == "true" {
        let message = "ordered POP requests are not supported; make the group a FIFO group";
        return Err(Error::new(ErrorKind::Unsupported, message));
    }

    let topic = topic::open(client, request.text("topic"), None).await?;
    let filter = filter::compile(client, request.text("expType") == SQL, request.text("exp"))?;
    let _charge = client.charge(filter::memory(request.text("exp")));
    let invisible_ms = pop::invisible_ms(request.required("invisibleTime")?, 1)?;
    // `ALL_QUEUES` is negative, so it becomes `None`.
    let queue = u32::try_from(request.required::<i64>("queueId")?).ok();
    let wait = Duration::from_millis(request.optional("pollTime").unwrap_or(0)).min(WAIT_MAX);
    client.check_output()?;

    let pop = Pop {
        group: request.text("consumerGroup"),
        topic: &topic.name,
        // A random start keeps a busy queue from delaying the others.
        queue: queue.unwrap_or_else(|| u32::try_from(client.random() >> 96).unwrap_or_default()),
        reads_other_queues: queue.is_none(),
        filter: &filter,
        messages_max: request.required::<u32>("maxMsgNums")?.clamp(1, pop::BATCH_MAX),
        bytes_max: Some(pop::BYTES_MAX),
        invisible_ms: Some(invisible_ms),
        deadline: client.now().instant + wait,
    };

    let found = pop::pop(client, &pop).await?;
    let Some(expires_ms) = found.first().map(|first| first.receipt.expires_ms) else {
        let expires_ms = client.now().unix_ms.saturating_add_unsigned(invisible_ms);
        return Ok(with_times(POLLING_TIMEOUT, expires_ms, invisible_ms).with("restNum", 0));
    };

    let mut body = BytesMut::new();
    for mut popped in found {
        popped.stored.message.system.retries = popped.attempt.saturating_sub(1);
        convert::put_messages(&mut body, client, &topic, &[popped.stored]);
    }
    let response = with_times(SUCCESS, expires_ms, invisible_ms).with("restNum", 0);
    Ok(Command { body: client.track_output(body), ..response })
}

/// Returns the receipt of a request. The second and third words of `extraInfo` are the time of the
/// delivery and the invisibility time.
fn receipt(client: &Client, request: &Command) -> Result<Receipt> {
    topic::check_name(request.text("consumerGroup"), Argument::Group)?;
    let times = request.text("extraInfo").split(' ').skip(1).take(2);
    // The minimum is 1, because a receipt with the time 0 never expires.
    let expires_ms = times.filter_map(|ms| ms.parse().ok()).fold(0, i64::saturating_add).max(1);
    let queue = request.required("queueId")?;
    let offset = request.required("offset")?;
    Receipt::check(Some(Receipt { queue, offset, expires_ms }), client.now().unix_ms)
}

pub(super) async fn acknowledge(client: &Client, request: &Command) -> Result<Command> {
    let group = request.text("consumerGroup");
    let receipt = receipt(client, request)?;
    let topic = topic::open(client, request.text("topic"), None).await?;
    pop::acknowledge(client, group, &topic, receipt).await.map(|()| success())
}

pub(super) async fn postpone(client: &Client, request: &Command) -> Result<Command> {
    let group = request.text("consumerGroup");
    let receipt = receipt(client, request)?;
    let ms = pop::invisible_ms(request.required("invisibleTime")?, 0)?;
    let topic = topic::open(client, request.text("topic"), None).await?;
    let receipt = pop::postpone(client, group, &topic, receipt, ms).await?;
    Ok(with_times(SUCCESS, receipt.expires_ms, ms))
}
