//! The statistics of topics, groups and the broker, and the reset of offsets.
//!
//! A *shared consumer* is the broker's record of a group's delivered and acknowledged messages in
//! one queue. An object is *visible* if it exists and the client has the permission for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_api::{ConsumerStatus, Operation, Position};
use rocketmq_codec::remoting::{Command, VERSION};
use serde_json::{Value, json};

use super::admin;
use super::convert::{
    Fields, GROUP_NOT_FOUND, json_response, message_queue, refusal, success, text_response,
};
use crate::client::Client;
use crate::commands::{self, Command as GroupCommand, GroupState, Queue, WINDOWS_MS};
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::positions::{self, GroupQueue, first_unsettled};
use crate::topic::{self, Topic};
use crate::{groups, pull};

/// Maximum size of the offsets in one response in bytes. Clients accept frames of 16 MiB.
const TABLE_BYTES_MAX: usize = 12 << 20;
/// Maximum number of queues from whose offsets the status of the broker is computed.
const STATUS_QUEUES_MAX: u64 = 1024;
const MINUTE_MS: i64 = WINDOWS_MS[0];

/// A map whose keys are queues. RocketMQ writes them as objects, which is not valid JSON.
#[derive(Default)]
struct QueueTable(String);

impl QueueTable {
    fn insert(&mut self, topic: &str, queue: u32, value: &Value) -> Result<()> {
        let separator = if self.0.is_empty() { "" } else { "," };
        self.0 += &format!("{separator}{}:{value}", message_queue(topic, queue.into()));
        check_size(self.0.len())
    }

    /// Returns an object with this table as its `offsetTable`, and with a rate if it has one.
    fn object(&self, rate: Option<(&str, f64)>) -> String {
        let rate = rate.map(|(name, value)| format!(r#","{name}":{value:.3}"#));
        format!(r#"{{"offsetTable":{{{}}}{}}}"#, self.0, rate.unwrap_or_default())
    }
}

fn check_size(bytes: usize) -> Result<()> {
    if bytes <= TABLE_BYTES_MAX {
        return Ok(());
    }
    let message =
        format!("the offsets exceed {TABLE_BYTES_MAX} bytes; ask for one group and topic");
    Err(Error::invalid(Argument::Other, message))
}

fn per_second(count: u64, window_ms: i64) -> f64 {
    count as f64 * 1000.0 / window_ms as f64
}

/// Turns the error for a missing or hidden object into `None`, so that a listing can omit it.
pub(super) fn visible<T>(result: Result<T>) -> Result<Option<T>> {
    let hidden = [ErrorKind::NotFound, ErrorKind::TopicNotFound, ErrorKind::Denied];
    match result {
        Err(error) if hidden.contains(&error.kind) => Ok(None),
        other => other.map(Some),
    }
}

/// Returns the Unix time of a message in milliseconds, unless it is gone or the client cannot read it.
async fn stored_ms(client: &Client, topic: &Topic, queue: u32, offset: u64) -> Result<Option<i64>> {
    Ok(visible(pull::get(client, topic, queue, offset).await)?.map(|stored| stored.stored_ms))
}

/// Returns the time of the message before an offset, or 0, which tools show as unknown.
async fn previous_message_ms(
    client: &Client,
    topic: &Topic,
    queue: u32,
    offset: u64,
) -> Result<i64> {
    let Some(offset) = offset.checked_sub(1) else { return Ok(0) };
    Ok(stored_ms(client, topic, queue, offset).await?.unwrap_or_default())
}

/// Returns the number of messages that a topic has stored in the last `window_ms` milliseconds.
async fn appended(client: &Client, topic: &Topic, window_ms: i64) -> Result<u64> {
    let since = Position::Time(client.now().unix_ms - window_ms);
    let mut sum = 0;
    for queue in 0..topic.queues {
        let locate = |position| topic::locate(client.broker(), &topic.stream, queue, position);
        let (start, end) = tokio::try_join!(locate(since), locate(Position::Latest))?;
        sum += topic::distance_to_end(client.broker(), &topic.stream, queue, start, end).await?;
    }
    Ok(sum)
}

/// Returns the number of messages that a group has received from a topic in each of [`WINDOWS_MS`].
async fn delivered(client: &Client, group: &str, topic: &Topic) -> Result<[u64; 3]> {
    let command = GroupCommand::Deliveries { stream: Some(topic.stream_name()) };
    commands::for_group(client.broker(), group, &command).await
}

/// Returns the offsets of each queue of a topic, and its rate of writes. A retry topic that does
/// not exist yet is reported as one empty queue.
pub(super) async fn topic_offsets(client: &Client, request: &Command) -> Result<Command> {
    let name = request.text("topic");
    let mut table = QueueTable::default();
    let offsets = |first: u64, end: u64, last_ms: i64| {
        json!({
            "minOffset": first,
            "maxOffset": end,
            "lastUpdateTimestamp": last_ms,
        })
    };

    let Some(topic) = admin::find_topic(client, name).await? else {
        table.insert(name, 0, &offsets(0, 0, 0))?;
        return Ok(text_response(table.object(None)));
    };

    for queue in 0..topic.queues {
        let (first, end) = topic::bounds(client, &topic, queue).await?;
        let last_ms = previous_message_ms(client, &topic, queue, end).await?;
        table.insert(name, queue, &offsets(first, end, last_ms))?;
    }

    let rate = per_second(appended(client, &topic, MINUTE_MS).await?, MINUTE_MS);
    Ok(text_response(table.object(Some(("topicPutTps", rate)))))
}

pub(super) async fn earliest_time(client: &Client, request: &Command) -> Result<Command> {
    let topic = topic::open(client, request.text("topic"), None).await?;
    let queue = topic.queue(request.required("queueId")?)?;
    let (first, end) = topic::bounds(client, &topic, queue).await?;
    let first_ms = match first < end {
        true => pull::get(client, &topic, queue, first).await?.stored_ms,
        false => -1,
    };
    Ok(success().with("timestamp", first_ms))
}

/// The offsets of a group in some topics.
#[derive(Default)]
struct Progress {
    table: QueueTable,
    /// The messages per second.
    rate: f64,
    lag: u64,
    in_flight: u64,
}

impl Progress {
    /// Adds the offsets, the lag and the rate of a group in one topic.
    async fn add(
        &mut self,
        client: &Client,
        group: &str,
        state: &GroupState,
        topic: &Topic,
    ) -> Result<()> {
        let stream = topic.stream_name();
        let in_topic = state.offsets.iter().filter(|(queue, _)| queue.stream == stream);
        let committed: BTreeMap<u32, u64> =
            in_topic.map(|(Queue { queue, .. }, offset)| (*queue, *offset)).collect();

        for queue in 0..topic.queues {
            let shared: Option<ConsumerStatus> = match state.streams.contains(&stream) {
                true => GroupQueue { client, group, topic, queue }.shared().await?,
                false => None,
            };

            let (first, end) = topic::bounds(client, topic, queue).await?;
            // The position is the later of the committed offset and that of the shared consumer.
            let position = committed.get(&queue).copied().max(shared.as_ref().map(first_unsettled));
            // The messages that retention has removed are not part of the lag.
            let position = position.unwrap_or(first).max(first).min(end);
            let pulled = shared.map_or(0, |status| status.delivered.offset).clamp(position, end);

            let distance =
                |offset| topic::distance_to_end(client.broker(), &topic.stream, queue, offset, end);
            let lag = distance(position).await?;
            let in_flight = lag.saturating_sub(distance(pulled).await?);

            // Tools subtract these offsets, so they omit the gap of a forced promotion. That of the
            // consumer is the true one, because tools also copy it to other groups.
            let offsets = json!({
                "brokerOffset": position + lag,
                "consumerOffset": position,
                "pullOffset": position + in_flight,
                "lastTimestamp": previous_message_ms(client, topic, queue, position).await?,
            });
            self.table.insert(&topic.name, queue, &offsets)?;
            self.lag += lag;
            self.in_flight += in_flight;
        }

        let [last_minute, ..] = delivered(client, group, topic).await?;
        self.rate += per_second(last_minute, MINUTE_MS);
        Ok(())
    }

    fn object(&self) -> String {
        self.table.object(Some(("consumeTps", self.rate)))
    }
}

/// Returns the state of a group, or `None` if it does not exist.
pub(super) async fn group_state(client: &Client, group: &str) -> Result<Option<GroupState>> {
    match commands::for_group(client.broker(), group, &GroupCommand::Describe).await {
        Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Returns the visible topics in which a group has a position.
async fn topics_of(client: &Client, state: &GroupState) -> Result<Vec<Arc<Topic>>> {
    let streams = state.offsets.iter().map(|(at, _)| &at.stream).chain(&state.streams);
    let mut topics = Vec::new();
    for stream in streams.collect::<BTreeSet<_>>() {
        if let Some(name) = topic::topic_of_stream(stream.as_bytes()) {
            topics.extend(visible(topic::open(client, &name, None).await)?);
        }
    }
    Ok(topics)
}

/// Returns the offsets of a group in the named topics, or else in all of its topics.
pub(super) async fn group_offsets(client: &Client, request: &Command) -> Result<Command> {
    let group = request.text("consumerGroup");
    let mut progress = Progress::default();
    if let Some(state) = group_state(client, group).await? {
        let named = match request.text("topicList") {
            "" => request.text("topic"),
            list => list,
        };
        let mut topics = if named.is_empty() { topics_of(client, &state).await? } else { vec![] };
        for name in named.split(';').filter(|name| !name.is_empty()).collect::<BTreeSet<_>>() {
            match topic::open(client, name, None).await {
                Err(error) if error.kind == ErrorKind::TopicNotFound => {}
                found => topics.push(found?),
            }
        }

        for topic in topics {
            progress.add(client, group, &state, &topic).await?;
        }
    }
    Ok(text_response(progress.object()))
}

/// Returns the offsets of every visible group in each of its topics, and the total lag.
pub(super) async fn all_group_offsets(client: &Client, request: &Command) -> Result<Command> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut lag = 0;
    let mut in_flight = 0;
    let only_ordered = request.text("isOrder") == "true";

    for group in groups::list(client.broker()).await? {
        let Some(state) = visible(group_state(client, &group).await)?.flatten() else { continue };
        let mut topics = topics_of(client, &state).await?;
        if only_ordered {
            topics.retain(|topic| topic.settings.is_ordered);
        }

        let mut objects = Vec::new();
        for topic in topics {
            let mut progress = Progress::default();
            progress.add(client, &group, &state, &topic).await?;
            lag += progress.lag;
            in_flight += progress.in_flight;
            bytes += progress.table.0.len();
            check_size(bytes)?;
            objects.push(progress.object());
        }
        entries.push(format!("{{{}:[{}]}}", json!(group), objects.join(",")));
    }

    Ok(text_response(format!(
        r#"{{"brokerAddr":{},"consumeStatsList":[{}],"totalDiff":{lag},"totalInflightDiff":{in_flight}}}"#,
        json!(admin::broker_address(client)),
        entries.join(","),
    )))
}

pub(super) async fn groups_of_topic(client: &Client, request: &Command) -> Result<Command> {
    let mut names: Vec<String> = Vec::new();
    if let Some(topic) = admin::find_topic(client, request.text("topic")).await? {
        let command = GroupCommand::Readers { stream: topic.stream_name() };
        names = commands::execute(client.broker(), "", Operation::Describe, &command).await?;
    }
    let mut shown = Vec::new();
    for name in names {
        if visible(group_state(client, &name).await)?.flatten().is_some() {
            shown.push(name);
        }
    }
    Ok(json_response(&json!({ "groupList": shown })))
}

pub(super) async fn topics_of_group(client: &Client, request: &Command) -> Result<Command> {
    let mut names = Vec::new();
    if let Some(state) = group_state(client, request.text("group")).await? {
        names.extend(topics_of(client, &state).await?.iter().map(|topic| topic.name.clone()));
    }
    Ok(json_response(&json!({ "topicList": names })))
}

/// Returns the messages of the last minute, hour and day for a topic, or for a group in a topic.
pub(super) async fn counts(client: &Client, request: &Command) -> Result<Command> {
    let key = request.text("statsKey");
    let sums = match (request.text("statsName"), key.split_once('@')) {
        ("TOPIC_PUT_NUMS", None) => {
            let topic = topic::open(client, key, None).await?;
            let mut sums = [0; 3];
            for (sum, window_ms) in sums.iter_mut().zip(WINDOWS_MS) {
                *sum = appended(client, &topic, window_ms).await?;
            }
            sums
        }
        ("GROUP_GET_NUMS", Some((topic, group))) => {
            delivered(client, group, &*topic::open(client, topic, None).await?).await?
        }
        _ => {
            let message = "only the statistics TOPIC_PUT_NUMS and GROUP_GET_NUMS are supported";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
    };

    let item = |index: usize| {
        let sum = sums[index];
        let window_ms = WINDOWS_MS[index];
        json!({ "sum": sum, "tps": per_second(sum, window_ms) })
    };
    Ok(json_response(&json!({ "statsMinute": item(0), "statsHour": item(1), "statsDay": item(2) })))
}

/// Returns the figures of Apache RocketMQ's broker that have a meaning here.
pub(super) async fn broker_status(client: &Client) -> Result<Command> {
    let mut table = BTreeMap::from([
        ("brokerActive", "true".to_owned()),
        ("brokerVersion", VERSION.to_string()),
        ("brokerVersionDesc", format!("RobustMQ-{}", client.peer.node.version)),
    ]);

    let topics = topic::list(client).await?;
    let queue_count: u64 = topics.iter().map(|listed| u64::from(listed.queues)).sum();
    // These figures need several requests for each queue, so a large server omits them.
    if queue_count <= STATUS_QUEUES_MAX {
        add_storage_figures(client, topics, &mut table).await?;
    }

    let command = GroupCommand::Deliveries { stream: None };
    let sums = commands::execute(client.broker(), "", Operation::Describe, &command).await;
    if let Some([last_minute, ..]) = visible::<[u64; 3]>(sums)? {
        // Tools before version 5 use the second spelling.
        for name in ["getTransferredTps", "getTransferedTps"] {
            table.insert(name, per_second(last_minute, MINUTE_MS).to_string());
        }
    }
    Ok(json_response(&json!({ "table": table })))
}

/// Adds the rate of appends and the time of the earliest message, over all visible topics.
async fn add_storage_figures(
    client: &Client,
    topics: Vec<topic::ListedTopic>,
    table: &mut BTreeMap<&'static str, String>,
) -> Result<()> {
    let mut recent = 0;
    let mut earliest_ms = None::<i64>;
    for listed in topics {
        let Some(topic) = visible(topic::open(client, &listed.name, None).await)? else {
            continue;
        };
        recent += appended(client, &topic, MINUTE_MS).await?;
        for queue in 0..topic.queues {
            let (first, _) = topic::bounds(client, &topic, queue).await?;
            if let Some(first_ms) = stored_ms(client, &topic, queue, first).await? {
                earliest_ms = Some(earliest_ms.unwrap_or(first_ms).min(first_ms));
            }
        }
    }
    table.insert("putTps", per_second(recent, MINUTE_MS).to_string());
    if let Some(ms) = earliest_ms {
        table.insert("earliestMessageTimeStamp", ms.to_string());
    }
    Ok(())
}

/// Moves a group to a time, to the end for a negative time, or in one queue to an offset.
pub(super) async fn reset_offsets(client: &Client, request: &Command) -> Result<Command> {
    let group = request.text("group");
    let topic = topic::open(client, request.text("topic"), None).await?;
    if group_state(client, group).await?.is_none() {
        return Ok(refusal(GROUP_NOT_FOUND, format!("group {group} not found")));
    }
    let only_queue = match request.optional::<i64>("queueId") {
        Some(queue @ 0..) => Some(topic.queue(queue)?),
        Some(_) | None => None,
    };

    let mut offsets = Vec::new();
    if let Some(queue) = only_queue
        && let Some(offset) = request.optional::<u64>("offset")
    {
        let (first, end) = topic::bounds(client, &topic, queue).await?;
        if !(first..=end).contains(&offset) {
            let message = format!(
                "cannot reset to offset {offset}: queue {queue} of topic {} has the offsets {first} to {end}",
                topic.name
            );
            return Err(Error::invalid(Argument::Other, message));
        }
        offsets.push((queue, offset));
    } else {
        let unix_ms: i64 = request.required("timestamp")?;
        let to = if unix_ms < 0 { Position::Latest } else { Position::Time(unix_ms) };
        let queues = only_queue.map_or(0..topic.queues, |queue| queue..queue + 1);
        for queue in queues {
            offsets.push((queue, topic::locate(client.broker(), &topic.stream, queue, to).await?));
        }
    }

    positions::reset(client, group, &topic, &offsets).await?;

    let mut table = QueueTable::default();
    for (queue, offset) in offsets {
        table.insert(&topic.name, queue, &json!(offset))?;
    }
    Ok(text_response(table.object(None)))
}

/// Moves a group to the positions of another one, in one topic or in all of that group.
pub(super) async fn clone_offsets(client: &Client, request: &Command) -> Result<Command> {
    let group = request.text("srcGroup");
    let Some(state) = group_state(client, group).await? else {
        return Ok(refusal(GROUP_NOT_FOUND, format!("group {group} not found")));
    };
    let topics = match request.text("topic") {
        "" => topics_of(client, &state).await?,
        name => vec![topic::open(client, name, None).await?],
    };

    for topic in &topics {
        let mut offsets = Vec::new();
        for queue in 0..topic.queues {
            let position = GroupQueue { client, group, topic, queue }.position().await?;
            if let Some(offset) = position {
                offsets.push((queue, offset));
            }
        }
        positions::reset(client, request.text("destGroup"), topic, &offsets).await?;
    }
    Ok(success())
}
