//! The requests of consumers. They divide the queues among themselves and pull from them.
//!
//! A *reset* is an operator's change of a group's offsets, of which the next pull tells the
//! consumer. A [`Charge`] counts memory toward the connection until it is dropped.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use broker_api::Position;
use bytes::BytesMut;
use rocketmq_codec::remoting::Command;
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;

use super::convert::{
    self, Fields, MessagePosition, QUERY_NOT_FOUND, SUCCESS, json_response, refusal, success,
};
use super::{Caller, producer, start_callbacks};
use crate::client::{Client, ExpiringMap};
use crate::commands::{self, ClientDetails, Command as GroupCommand, Queue, Subscription};
use crate::connection::{Charge, lock};
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::filter::{self, MessageFilter};
use crate::grpc::CLIENT_ID_BYTES_MAX;
use crate::positions::{Committer, GroupQueue};
use crate::pull::{self, Pull};
use crate::registrations::Balancing;
use crate::shared::Counter;
use crate::topic::{self, QUEUES_MIN, RETRY_PREFIX, SUBJECT_PREFIX, Topic};
use crate::{deliveries, produce, registrations};

/// The request codes that share a handler with others.
const SEARCH_OFFSET_BY_TIMESTAMP: i32 = 29;
const GET_MAX_OFFSET: i32 = 30;
const LOCK_BATCH_MQ: i32 = 41;
/// The response codes of pulls.
const PULL_NOT_FOUND: i32 = 19;
const PULL_RETRY_IMMEDIATELY: i32 = 20;
const PULL_OFFSET_MOVED: i32 = 21;
const SUBSCRIPTION_NOT_EXIST: i32 = 24;
/// The flags of a pull: it commits an offset, it can wait, and it contains its filter.
const COMMITS: u32 = 1;
const SUSPENDS: u32 = 2;
const HAS_SUBSCRIPTION: u32 = 4;
/// The longest wait of a pull, and the time that it gets for messages that exist.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
const READ_TIME: Duration = Duration::from_secs(2);
/// Maximum number of messages that a pull returns, as in Apache RocketMQ.
const PULL_MESSAGES_MAX: usize = 32;
pub(super) const SQL: &str = "SQL92";
/// Maximum total size of the filters in one heartbeat in bytes, because each is compiled.
const FILTER_BYTES_MAX: usize = 256 << 10;
/// Maximum number of producer groups that the heartbeats of a connection register, because that
/// needs no permission. Further groups are registered by their first transactional message.
const ANNOUNCED_PRODUCERS_MAX: usize = 100;
/// The approximate memory of a filter's entry and of a checked queue without their texts, in bytes.
const FILTER_ENTRY_BYTES: usize = 256;
const CHECKED_QUEUE_BYTES: usize = 128;
/// The delay level of the first retry. Each further retry uses the next level.
const FIRST_RETRY_LEVEL: u32 = 3;

/// The names of the constants in a heartbeat, in the order of their numbers.
const CONSUME_TYPES: &[&str] = &["CONSUME_ACTIVELY", "CONSUME_PASSIVELY", "CONSUME_POP"];
const MESSAGE_MODELS: &[&str] = &["BROADCASTING", "CLUSTERING"];
const START_POSITIONS: &[&str] = &[
    "CONSUME_FROM_LAST_OFFSET",
    "CONSUME_FROM_LAST_OFFSET_AND_FROM_MIN_WHEN_BOOT_FIRST",
    "CONSUME_FROM_MIN_OFFSET",
    "CONSUME_FROM_MAX_OFFSET",
    "CONSUME_FROM_FIRST_OFFSET",
    "CONSUME_FROM_TIMESTAMP",
];

/// The consumers and producers of one connection.
#[derive(Default)]
pub(super) struct ConsumerState {
    /// The filter for each topic of each group, from the last heartbeat.
    filters: HashMap<String, (HashMap<String, Arc<MessageFilter>>, Charge)>,
    /// The queues whose offset a pull has committed recently.
    committed: ExpiringMap<(String, Queue), ()>,
    /// The groups whose offsets were reset, each with the queues that a pull has checked since.
    resets: HashMap<String, HashMap<Queue, Charge>>,
    /// The producer groups that heartbeats have registered.
    producers: HashSet<String>,
}

impl ConsumerState {
    /// Returns `true` if a heartbeat can register a producer group.
    fn admit_producer(&mut self, group: &str) -> bool {
        self.producers.contains(group)
            || (self.producers.len() < ANNOUNCED_PRODUCERS_MAX
                && self.producers.insert(group.to_owned()))
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Heartbeat {
    #[serde(rename = "clientID")]
    client_id: String,
    producer_data_set: Option<Vec<GroupData>>,
    consumer_data_set: Option<Vec<GroupData>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GroupData {
    group_name: String,
    subscription_data_set: Option<Vec<SubscriptionData>>,
    consume_type: Option<Constant>,
    message_model: Option<Constant>,
    consume_from_where: Option<Constant>,
}

/// A constant of a Java enumeration. Clients write its name or its number.
struct Constant(String);

impl<'de> Deserialize<'de> for Constant {
    fn deserialize<D: Deserializer<'de>>(input: D) -> std::result::Result<Self, D::Error> {
        struct NameOrNumber;
        impl Visitor<'_> for NameOrNumber {
            type Value = Constant;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("the name or the number of a constant")
            }

            fn visit_str<E: de::Error>(self, name: &str) -> std::result::Result<Constant, E> {
                Ok(Constant(name.to_owned()))
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> std::result::Result<Constant, E> {
                Ok(Constant(number.to_string()))
            }
        }
        input.deserialize_any(NameOrNumber)
    }
}

impl Constant {
    /// Returns the name, if it is one of `names`.
    fn among(&self, names: &[&str]) -> Option<String> {
        let by_number = || names.get(self.0.parse::<usize>().ok()?);
        let name = names.iter().find(|name| name.eq_ignore_ascii_case(&self.0)).or_else(by_number);
        name.map(|name| (*name).to_owned())
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SubscriptionData {
    topic: String,
    sub_string: Option<String>,
    expression_type: Option<String>,
}

impl SubscriptionData {
    fn expression(&self) -> &str {
        self.sub_string.as_deref().unwrap_or_default()
    }

    fn is_sql(&self) -> bool {
        self.expression_type.as_deref() == Some(SQL)
    }

    fn compile(&self, client: &Client) -> Result<Arc<MessageFilter>> {
        filter::compile(client, self.is_sql(), self.expression())
    }
}

fn client_id(id: &str) -> Result<String> {
    match id.len() {
        1..=CLIENT_ID_BYTES_MAX => Ok(id.to_owned()),
        _ => Err(Error::invalid(
            Argument::Other,
            format!("a client id must have 1 to {CLIENT_ID_BYTES_MAX} bytes"),
        )),
    }
}

/// Registers the groups of a client. A group that fails does not keep the others from joining.
pub(super) async fn heartbeat(caller: &Arc<Caller>, request: &Command) -> Result<Command> {
    let client = &caller.client;
    let heartbeat: Heartbeat = request.json()?;
    let id = client_id(&heartbeat.client_id)?;

    let consumers = heartbeat.consumer_data_set.unwrap_or_default();
    let subscriptions =
        consumers.iter().flat_map(|group| group.subscription_data_set.iter().flatten());
    let filter_bytes: usize =
        subscriptions.map(|subscription| subscription.expression().len()).sum();
    if filter_bytes > FILTER_BYTES_MAX {
        return Err(Error::invalid(
            Argument::Filter,
            format!("the filters of a client exceed {FILTER_BYTES_MAX} bytes"),
        ));
    }

    let details = ClientDetails {
        id,
        address: client.peer.remote.to_string(),
        language: request.library.language().to_owned(),
        version: request.library.version,
        ..ClientDetails::default()
    };

    // Every group is tried, and the response reports the first error.
    let mut result = Ok(());
    for group in heartbeat.producer_data_set.into_iter().flatten() {
        result = result.and(announce_producer(caller, &details, &group.group_name).await);
    }
    for group in consumers {
        result = result.and(join(caller, &details, group).await);
    }
    result.map(|()| success())
}

/// Registers a producer group of a heartbeat, unless the connection has announced too many.
async fn announce_producer(
    caller: &Arc<Caller>,
    details: &ClientDetails,
    group: &str,
) -> Result<()> {
    topic::check_name(group, Argument::Group)?;
    let is_admitted = lock(&caller.consumers).admit_producer(group);
    if is_admitted {
        producer::register(caller, group, Some(details.clone())).await?;
    }
    Ok(())
}

/// Adds the client to a consumer group of its heartbeat, and compiles the filters for its pulls.
async fn join(caller: &Arc<Caller>, details: &ClientDetails, group: GroupData) -> Result<()> {
    let client = &caller.client;
    let id = &details.id;
    start_callbacks(caller);

    let subscriptions = || group.subscription_data_set.iter().flatten();
    let describe = |data: &SubscriptionData| {
        Subscription::new(data.topic.clone(), data.is_sql(), data.expression())
    };
    let details = ClientDetails {
        consume_type: group.consume_type.and_then(|kind| kind.among(CONSUME_TYPES)),
        message_model: group.message_model.and_then(|model| model.among(MESSAGE_MODELS)),
        consume_from_where: group.consume_from_where.and_then(|start| start.among(START_POSITIONS)),
        subscriptions: subscriptions().map(describe).collect(),
        ..details.clone()
    };
    registrations::join(client, &group.group_name, id, Balancing::ByQueue, Some(details)).await?;

    // Create the topics that stand for subjects now, because the publishers of other protocols do
    // not.
    for name in
        subscriptions().map(|data| &data.topic).filter(|name| name.starts_with(SUBJECT_PREFIX))
    {
        let queues = topic::automatic(client, name, QUEUES_MIN);
        if let Err(error) = topic::open(client, name, queues).await {
            client.warn(format_args!("group {} cannot consume: {error}", group.group_name));
        }
    }

    let mut filters = HashMap::new();
    let mut charge = client.charge(0);
    for subscription in group.subscription_data_set.into_iter().flatten() {
        let filter_bytes = filter::memory(subscription.expression());
        charge.add(FILTER_ENTRY_BYTES + subscription.topic.len() + filter_bytes);
        // Leave out an invalid filter, so that the pulls for its topic fail. The client learns the
        // reason from `check_filter`.
        if let Ok(filter) = subscription.compile(client) {
            filters.insert(subscription.topic, filter);
        }
    }
    lock(&caller.consumers).filters.insert(group.group_name, (filters, charge));
    Ok(())
}

pub(super) async fn unregister(caller: &Arc<Caller>, request: &Command) -> Result<Command> {
    let client = &caller.client;
    let id = client_id(request.text("clientID"))?;
    let group = request.text("producerGroup");
    if !group.is_empty() {
        lock(&caller.consumers).producers.remove(group);
        producer::unregister(caller, group).await?;
    }

    let group = request.text("consumerGroup");
    if !group.is_empty() {
        lock(&caller.consumers).filters.remove(group);
        lock(&caller.consumers).resets.remove(group);
        registrations::leave(client, group, &id).await?;
    }
    Ok(success())
}

pub(super) fn check_filter(client: &Client, request: &Command) -> Result<Command> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Body {
        subscription_data: SubscriptionData,
    }
    request.json::<Body>()?.subscription_data.compile(client).map(|_| success())
}

pub(super) async fn members(client: &Client, request: &Command) -> Result<Command> {
    let ids = registrations::members(client, request.text("consumerGroup")).await?;
    Ok(json_response(&json!({ "consumerIdList": ids })))
}

async fn queue_of(client: &Client, request: &Command) -> Result<(Arc<Topic>, u32)> {
    // A retry topic has a route before it exists.
    let name = request.text("topic");
    let topic = topic::open(client, name, name.starts_with(RETRY_PREFIX).then_some(1)).await?;
    let queue = topic.queue(request.required("queueId")?)?;
    Ok((topic, queue))
}

/// Makes the next pull from each queue of a group ask the coordinator for a reset.
pub(super) fn on_reset(caller: &Caller, group: String) {
    lock(&caller.consumers).resets.insert(group, HashMap::new());
    caller.resets.notify_waiters();
}

/// Marks a queue as checked for a reset. Returns `true` if the pull must ask the coordinator.
fn begin_reset_check(caller: &Caller, queue: GroupQueue<'_>) -> bool {
    let mut consumers = lock(&caller.consumers);
    // Only members are told of a reset, so the pulls before a heartbeat always ask.
    if !consumers.filters.contains_key(queue.group) {
        return true;
    }
    let Some(checked) = consumers.resets.get_mut(queue.group) else { return false };
    let charge = queue.client.charge(CHECKED_QUEUE_BYTES + queue.topic.stream.len());
    checked.insert(queue.key(), charge).is_none()
}

/// Returns the position of a group if it was reset and no consumer has learned that yet.
async fn take_reset(caller: &Caller, queue: GroupQueue<'_>) -> Result<Option<u64>> {
    let must_ask = begin_reset_check(caller, queue);
    if !must_ask {
        return Ok(None);
    }

    let take = async {
        pull::authorize_all_messages(queue.client, queue.topic).await?;
        let command = GroupCommand::TakeReset(queue.key());
        let was_reset: bool =
            commands::for_group(queue.client.broker(), queue.group, &command).await?;
        if was_reset { queue.position().await } else { Ok(None) }
    };
    Box::pin(take).await.or_else(|error: Error| {
        // The next pull must ask again.
        if let Some(checked) = lock(&caller.consumers).resets.get_mut(queue.group) {
            checked.remove(&queue.key());
        }
        // A client that cannot commit leaves the reset to the other consumers.
        if error.kind == ErrorKind::Denied { Ok(None) } else { Err(error) }
    })
}

/// Returns the filter that a pull contains, or else that of the group's last heartbeat. Returns
/// `None` if the pull needs an SQL filter that the connection does not have.
fn filter_of_pull(
    caller: &Caller,
    request: &Command,
    flags: u32,
    group: &str,
    topic: &Topic,
) -> Result<Option<Arc<MessageFilter>>> {
    let is_sql = request.text("expressionType") == SQL;
    if flags & HAS_SUBSCRIPTION != 0 {
        return filter::compile(&caller.client, is_sql, request.text("subscription")).map(Some);
    }

    let consumers = lock(&caller.consumers);
    let known = consumers.filters.get(group).and_then(|(filters, _)| filters.get(&topic.name));
    Ok(match known {
        Some(filter) => Some(filter.clone()),
        None if is_sql => None,
        // After a reconnect, pulls precede the heartbeat. Clients also filter by tag themselves.
        None => Some(Arc::new(MessageFilter::All)),
    })
}

/// Returns the time for which a pull is willing to wait for new messages.
fn suspend_time(request: &Command, flags: u32) -> Duration {
    if flags & SUSPENDS == 0 {
        return Duration::ZERO;
    }
    Duration::from_millis(request.optional("suspendTimeoutMillis").unwrap_or(0)).min(WAIT_MAX)
}

/// Answers a pull with the messages from its offset on, or with the offset at which to continue. It
/// also commits the offset that the request carries for its group.
pub(super) async fn pull(caller: &Caller, request: &Command) -> Result<Command> {
    let client = &caller.client;
    let group = request.text("consumerGroup");
    pull::authorize(client, group).await?;
    let (topic, queue) = queue_of(client, request).await?;
    topic.check_readable()?;

    let flags = request.required::<u32>("sysFlag")?;
    let Some(filter) = filter_of_pull(caller, request, flags, group, &topic)? else {
        let remark = format!(
            "group {group} has sent no valid filter for topic {} on this connection",
            topic.name
        );
        return Ok(refusal(SUBSCRIPTION_NOT_EXIST, remark));
    };
    let _charge = client.charge(filter::memory(request.text("subscription")));

    // An operator can reset the group's offset. Listen for the next reset before checking for an
    // earlier one, so that none is missed between the two.
    let next_reset = caller.resets.notified();
    let reset_offset =
        take_reset(caller, GroupQueue { client: &**client, group, topic: &topic, queue }).await?;
    // Commit the offset that the pull carries, unless a reset has made it outdated.
    if flags & COMMITS != 0
        && reset_offset.is_none()
        && let Some(offset) = request.optional("commitOffset")
    {
        commit_occasionally(caller, group, topic.clone(), queue, offset);
    }

    let (first, end) = topic::bounds(client, &topic, queue).await?;
    let respond = |code, next: u64| {
        let response =
            Command::new(code).with("suggestWhichBrokerId", 0).with("nextBeginOffset", next);
        response.with("minOffset", first).with("maxOffset", end.max(next))
    };

    let requested = request.required::<i64>("queueOffset")?;
    if let Some(corrected) = corrected_offset(requested, reset_offset, first, end) {
        return Ok(respond(PULL_OFFSET_MOVED, corrected));
    }
    let offset = requested.cast_unsigned();

    let wait = suspend_time(request, flags);
    // Messages that exist need time to be read, even if the pull does not wait for new ones.
    let deadline = client.now().instant + if offset < end { wait.max(READ_TIME) } else { wait };
    let messages_max = request.required::<usize>("maxMsgNums")?.clamp(1, PULL_MESSAGES_MAX);
    let pull =
        Pull { group, topic: &topic, queue, offset, filter: &filter, messages_max, deadline };
    let (found, next) = tokio::select! {
        biased;
        pulled = pull::pull(client, &pull) => pulled?,
        () = next_reset => return Ok(respond(PULL_RETRY_IMMEDIATELY, offset)),
    };

    // The forced promotion of a replica (ADR 149) leaves a gap in the offsets, but a queue reports
    // its earlier end until the next write. Move the consumer past the gap only with a message from
    // behind it, because the next pull would otherwise be out of range.
    let has_only_skipped = next >= end + Position::SKIPPED_IN_PROMOTION
        && found.last().is_none_or(|last| last.offset < end);
    let next = if has_only_skipped { end } else { next };

    if found.is_empty() {
        let has_skipped = offset < next;
        let has_unread = next < end;
        let code = if has_skipped || has_unread { PULL_RETRY_IMMEDIATELY } else { PULL_NOT_FOUND };
        return Ok(respond(code, next));
    }
    // Have the client repeat the pull if the output is full. One message can end thousands of
    // waiting pulls, and each response has its own copy of it.
    if client.is_output_full() {
        return Ok(respond(PULL_RETRY_IMMEDIATELY, offset));
    }

    let mut body = BytesMut::new();
    convert::put_messages(&mut body, client, &topic, &found);
    deliveries::count(client, group, &topic, found.len());
    Ok(Command { body: client.track_output(body), ..respond(SUCCESS, next) })
}

/// Returns the offset at which a consumer must continue instead of the requested one: that of a
/// reset, or else the nearest one from `first` to `end`. Returns `None` if the request is valid.
#[inline]
fn corrected_offset(
    requested: i64,
    reset_offset: Option<u64>,
    first: u64,
    end: u64,
) -> Option<u64> {
    let Ok(requested) = u64::try_from(requested) else {
        return Some(reset_offset.unwrap_or(first));
    };
    if reset_offset.is_some_and(|reset_offset| reset_offset != requested) {
        return reset_offset;
    }
    if (first..=end).contains(&requested) {
        return None;
    }
    // The bounds are looked up separately, so `first` can have passed `end`.
    Some(requested.clamp(first, end.max(first)))
}

/// Commits the offset that a pull carries, at most every few seconds. The client also commits it at
/// that interval and when it stops.
fn commit_occasionally(caller: &Caller, group: &str, topic: Arc<Topic>, queue: u32, offset: u64) {
    let client = caller.client.clone();
    let key = (group.to_owned(), Queue::new(&topic.stream, queue));
    let committed = &mut lock(&caller.consumers).committed;
    if committed.get(client.now(), &key).is_none() {
        committed.insert(&client, key.clone(), (), 0);
        caller.client.spawn(async move {
            let group_queue = GroupQueue { client: &*client, group: &key.0, topic: &topic, queue };
            if let Err(error) = group_queue.commit(offset, Committer::Member).await {
                client.warn(format_args!("failed to commit an offset: {error}"));
            }
        });
    }
}

pub(super) async fn update_offset(caller: &Caller, request: &Command) -> Result<Command> {
    let client = &*caller.client;
    let group = request.text("consumerGroup");
    let (topic, queue) = queue_of(client, request).await?;
    let is_member = lock(&caller.consumers).filters.contains_key(group);
    let committer = if is_member { Committer::Member } else { Committer::NonMember };
    let group_queue = GroupQueue { client, group, topic: &topic, queue };
    group_queue.commit(request.required("commitOffset")?, committer).await.map(|()| success())
}

pub(super) async fn query_offset(client: &Client, request: &Command) -> Result<Command> {
    let (topic, queue) = queue_of(client, request).await?;
    let at = GroupQueue { client, group: request.text("consumerGroup"), topic: &topic, queue };
    let mut offset = at.position().await?;
    // As in Apache RocketMQ, a new group starts at the beginning of a queue that is still complete.
    if offset.is_none() && request.text("setZeroIfNotFound") != "false" {
        offset = Some(topic::bounds(client, &topic, queue).await?.0).filter(|first| *first == 0);
    }
    Ok(offset
        .map_or_else(|| Command::new(QUERY_NOT_FOUND), |offset| success().with("offset", offset)))
}

pub(super) async fn locate(client: &Client, request: &Command) -> Result<Command> {
    let (topic, queue) = queue_of(client, request).await?;
    let position = match request.code {
        SEARCH_OFFSET_BY_TIMESTAMP => Position::Time(request.required("timestamp")?),
        GET_MAX_OFFSET => Position::Latest,
        _ => Position::Earliest,
    };
    Ok(success()
        .with("offset", topic::locate(client.broker(), &topic.stream, queue, position).await?))
}

/// Locks or unlocks the queues of an ordered consumer.
pub(super) async fn lock_queues(client: &Client, request: &Command) -> Result<Command> {
    #[derive(Deserialize, Serialize)]
    #[serde(rename_all = "camelCase")]
    struct MessageQueue {
        topic: String,
        broker_name: String,
        queue_id: i64,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Body {
        consumer_group: String,
        client_id: String,
        mq_set: Vec<MessageQueue>,
    }

    let Body { consumer_group: group, client_id: id, mq_set } = request.json()?;
    let id = client_id(&id)?;

    // A queue that cannot be found is left out, so the response does not list it as locked.
    let mut named = std::collections::BTreeMap::new();
    for requested in mq_set {
        if let Ok(topic) = topic::open(client, &requested.topic, None).await
            && let Ok(queue) = topic.queue(requested.queue_id)
        {
            named.insert(Queue::new(&topic.stream, queue), requested);
        }
    }

    let queues = named.keys().cloned().collect();
    if request.code != LOCK_BATCH_MQ {
        let command = GroupCommand::Unlock { client: id, queues };
        return commands::for_group(client.broker(), &group, &command).await.map(|()| success());
    }

    let command = GroupCommand::Lock { client: id, queues };
    let locked: Vec<Queue> = commands::for_group(client.broker(), &group, &command).await?;
    let locked: Vec<_> = locked.iter().filter_map(|queue| named.get(queue)).collect();
    Ok(json_response(&json!({ "lockOKMQSet": locked })))
}

/// Copies a message that a consumer could not process to the group's retry or dead-letter topic.
pub(super) async fn send_back(client: &Client, request: &Command) -> Result<Command> {
    let group = request.text("group");
    pull::authorize(client, group).await?;

    // The client returns the "physical offset" of the delivery, in which this server has encoded
    // the queue, the offset, and whether the message came from the retry topic.
    let MessagePosition { is_retried, queue, offset } =
        convert::position_of(request.required("offset")?);
    let retry_topic = [RETRY_PREFIX, group].concat();
    let source_name = if is_retried { retry_topic.as_str() } else { request.text("originTopic") };
    let source_topic = topic::open(client, source_name, None).await?;
    let mut message = pull::get(client, &source_topic, queue, offset).await?.message;

    let retries = message.system.retries;
    // A negative level asks for no retry, and level 0 leaves the delay to the server.
    let level = request.required::<i32>("delayLevel")?;
    message.system.retries = retries.saturating_add(1);
    if level < 0 || retries >= request.optional("maxReconsumeTimes").unwrap_or(producer::RETRIES) {
        return produce::dead_letter(client, group, &source_topic.name, message)
            .await
            .map(|()| success());
    }

    let level =
        if level == 0 { retries.saturating_add(FIRST_RETRY_LEVEL) } else { level.cast_unsigned() };
    convert::delay_by_level(&mut message.system, client.now().unix_ms, level);
    if !is_retried {
        message.system.original_topic = Some(source_topic.name.clone());
    }

    let retry_topic = topic::open(client, &retry_topic, Some(1)).await?;
    produce::inherit_denies(client, &retry_topic, &[&source_topic.name]).await?;
    produce::send(client, &retry_topic, message).await?;
    client.shared.count(Counter::Retried);
    Ok(success())
}
