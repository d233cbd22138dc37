//! The requests of consumers. They divide the queues among themselves and pull from them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use broker_api::{Position, StartPosition};
use bytes::BytesMut;
use rocketmq_codec::remoting::Command;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::convert::{
    self, Fields, SUCCESS, json_response, level_ms, physical_offset, store_host, success,
};
use super::{Caller, producer, start_callbacks};
use crate::client::{Client, ExpiringMap};
use crate::commands::{self, Command as GroupCommand, Queue};
use crate::connection::{Charge, lock};
use crate::error::{Argument, Error, Result};
use crate::filter::{self, MessageFilter};
use crate::grpc::CLIENT_ID_BYTES_MAX;
use crate::pull::{self, Pull};
use crate::shared::Counter;
use crate::topic::{self, RETRY_PREFIX, Topic};
use crate::{produce, registrations};

/// The request codes that share a handler with others.
const SEARCH_OFFSET_BY_TIMESTAMP: i32 = 29;
const GET_MAX_OFFSET: i32 = 30;
const LOCK_BATCH_MQ: i32 = 41;
/// The response codes of pulls and offset queries.
const PULL_NOT_FOUND: i32 = 19;
const PULL_RETRY_IMMEDIATELY: i32 = 20;
const PULL_OFFSET_MOVED: i32 = 21;
const QUERY_NOT_FOUND: i32 = 22;
const SUBSCRIPTION_NOT_EXIST: i32 = 24;
/// The flags of a pull: it commits an offset, it can wait, and it contains its filter.
const COMMITS: u32 = 1;
const SUSPENDS: u32 = 2;
const HAS_SUBSCRIPTION: u32 = 4;
/// The longest wait of a pull, and the time that it gets for messages that exist.
const WAIT_MAX: Duration = Duration::from_secs(60);
const READ_TIME: Duration = Duration::from_secs(2);
const SQL: &str = "SQL92";
/// Maximum total size of the filters in one heartbeat in bytes, because each is compiled.
const FILTER_BYTES_MAX: usize = 256 << 10;
/// Maximum number of producer groups that the heartbeats of a connection register, because that
/// needs no permission. Further groups are registered by their first transactional message.
const ANNOUNCED_PRODUCERS_MAX: usize = 100;

/// The consumers and producers of one connection.
#[derive(Default)]
pub(super) struct ConsumerState {
    /// The filter for each topic of each group, from the last heartbeat.
    filters: HashMap<String, (HashMap<String, Arc<MessageFilter>>, Charge)>,
    /// The queues whose offset a pull has committed recently.
    committed: ExpiringMap<(String, Queue), ()>,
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

    fn compile(&self, client: &Client) -> Result<Arc<MessageFilter>> {
        filter::compile(client, self.expression_type.as_deref() == Some(SQL), self.expression())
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
pub(super) async fn heartbeat(caller: &Caller, request: &Command) -> Result<Command> {
    let (client, heartbeat): (_, Heartbeat) = (&caller.client, request.json()?);
    let (id, consumers) =
        (client_id(&heartbeat.client_id)?, heartbeat.consumer_data_set.unwrap_or_default());
    let subscriptions =
        consumers.iter().flat_map(|group| group.subscription_data_set.iter().flatten());
    if subscriptions.map(|one| one.expression().len()).sum::<usize>() > FILTER_BYTES_MAX {
        return Err(Error::invalid(
            Argument::Filter,
            format!("the filters of a client exceed {FILTER_BYTES_MAX} bytes"),
        ));
    }
    let mut result = Ok(());
    for group in heartbeat.producer_data_set.into_iter().flatten() {
        let name = &group.group_name;
        let is_admitted = topic::check_name(name, Argument::Group)
            .map(|()| lock(&caller.consumers).admit_producer(name));
        result = result.and(match is_admitted {
            Ok(true) => producer::register(client, name, true).await.map(drop),
            other => other.map(drop),
        });
    }
    for group in consumers {
        result = result.and(join(caller, &id, group).await);
    }
    result.map(|()| success())
}

async fn join(caller: &Caller, id: &str, group: GroupData) -> Result<()> {
    let client = &caller.client;
    start_callbacks(client);
    registrations::join(client, &group.group_name, id, true).await?;
    let (mut filters, mut charge) = (HashMap::new(), client.charge(0));
    for subscription in group.subscription_data_set.into_iter().flatten() {
        charge.add(256 + subscription.topic.len() + filter::memory(subscription.expression()));
        // The client learns of an invalid filter from `check_filter`, and its pulls fail.
        if let Ok(filter) = subscription.compile(client) {
            filters.insert(subscription.topic, filter);
        }
    }
    lock(&caller.consumers).filters.insert(group.group_name, (filters, charge));
    Ok(())
}

pub(super) async fn unregister(caller: &Caller, request: &Command) -> Result<Command> {
    let (client, id) = (&caller.client, client_id(request.text("clientID"))?);
    let group = request.text("producerGroup");
    if !group.is_empty() {
        lock(&caller.consumers).producers.remove(group);
        producer::register(client, group, false).await?;
    }
    let group = request.text("consumerGroup");
    if !group.is_empty() {
        lock(&caller.consumers).filters.remove(group);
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
    let topic = topic::open(client, request.text("topic"), None).await?;
    let queue = topic.queue(request.required("queueId")?)?;
    Ok((topic, queue))
}

async fn bounds(client: &Client, topic: &Topic, queue: u32) -> Result<(u64, u64)> {
    let locate = |position| topic::locate(client.broker(), &topic.stream, queue, position);
    tokio::try_join!(locate(Position::Earliest), locate(Position::Latest))
}

pub(super) async fn pull(caller: &Caller, request: &Command) -> Result<Command> {
    let (client, group) = (&caller.client, request.text("consumerGroup"));
    pull::authorize(client, group).await?;
    let (topic, queue) = queue_of(client, request).await?;
    let (flags, is_sql) =
        (request.required::<u32>("sysFlag")?, request.text("expressionType") == SQL);
    let known = lock(&caller.consumers)
        .filters
        .get(group)
        .and_then(|(filters, _)| filters.get(&topic.name).cloned());
    let filter = match known {
        _ if flags & HAS_SUBSCRIPTION != 0 => {
            filter::compile(client, is_sql, request.text("subscription"))?
        }
        Some(filter) => filter,
        None if is_sql => {
            let remark = format!(
                "group {group} has sent no valid filter for topic {} on this connection",
                topic.name
            );
            return Ok(Command { remark, ..Command::new(SUBSCRIPTION_NOT_EXIST) });
        }
        // After a reconnect, pulls precede the heartbeat. Clients also filter by tag themselves.
        None => Arc::new(MessageFilter::All),
    };
    let _charge = client.charge(filter::memory(request.text("subscription")));
    if let Some(offset) = request.optional("commitOffset").filter(|_| flags & COMMITS != 0) {
        commit_occasionally(caller, group, topic.clone(), queue, offset);
    }
    let (first, end) = bounds(client, &topic, queue).await?;
    let respond = |code, next: u64| {
        let response =
            Command::new(code).with("suggestWhichBrokerId", 0).with("nextBeginOffset", next);
        response.with("minOffset", first).with("maxOffset", end.max(next))
    };
    let offset = request.required::<i64>("queueOffset")?;
    let Some(offset) = u64::try_from(offset).ok().filter(|offset| (first..=end).contains(offset))
    else {
        return Ok(respond(
            PULL_OFFSET_MOVED,
            offset.max(0).cast_unsigned().clamp(first, end.max(first)),
        ));
    };
    let wait_ms = request.optional("suspendTimeoutMillis").filter(|_| flags & SUSPENDS != 0);
    let wait = Duration::from_millis(wait_ms.unwrap_or(0)).min(WAIT_MAX);
    let deadline = client.now().instant + if offset < end { wait.max(READ_TIME) } else { wait };
    let messages_max = request.required::<usize>("maxMsgNums")?.max(1);
    let pull =
        Pull { group, topic: &topic, queue, offset, filter: &filter, messages_max, deadline };
    let (found, next) = pull::pull(client, &pull).await?;
    if found.is_empty() {
        let has_more = offset < next || next < end;
        return Ok(respond(if has_more { PULL_RETRY_IMMEDIATELY } else { PULL_NOT_FOUND }, next));
    }
    // One message can end thousands of waiting pulls, and each response has its own copy of it.
    if client.is_output_full() {
        return Ok(respond(PULL_RETRY_IMMEDIATELY, offset));
    }
    let size = found.iter().map(|stored| stored.message.body.len() + 256).sum();
    let (mut body, server) = (BytesMut::with_capacity(size), store_host(client));
    for stored in &found {
        convert::put_message(
            &mut body,
            server,
            &topic,
            stored,
            physical_offset(&topic, queue, stored.offset),
        );
    }
    Ok(Command { body: client.track_output(body), ..respond(SUCCESS, next) })
}

/// Commits the offset that a pull carries, at most every few seconds. The client also commits it at
/// that interval and when it stops.
fn commit_occasionally(caller: &Caller, group: &str, topic: Arc<Topic>, queue: u32, offset: u64) {
    let (client, key) =
        (caller.client.clone(), (group.to_owned(), Queue::new(&topic.stream, queue)));
    let committed = &mut lock(&caller.consumers).committed;
    if committed.get(client.now(), &key).is_none() {
        committed.insert(&client, key.clone(), (), 0);
        caller.client.spawn(async move {
            if let Err(error) = commit(&client, &key.0, &topic, queue, offset).await {
                client.warn(format_args!("failed to commit an offset: {error}"));
            }
        });
    }
}

/// Stores the offset of a group. The client must be able to read the topic.
async fn commit(
    client: &Client,
    group: &str,
    topic: &Topic,
    queue: u32,
    offset: u64,
) -> Result<()> {
    let ends = pull::tail(client, topic, StartPosition::Next).await?.next_offsets;
    let end = ends.iter().find(|end| end.partition == queue).map_or(0, |end| end.offset);
    if offset > end {
        let message = format!(
            "cannot commit offset {offset}: queue {queue} of topic {} ends at offset {end}",
            topic.name
        );
        return Err(Error::invalid(Argument::Other, message));
    }
    let command = GroupCommand::Commit(Queue::new(&topic.stream, queue), offset);
    commands::for_group(client.broker(), group, &command).await
}

pub(super) async fn update_offset(client: &Client, request: &Command) -> Result<Command> {
    let (topic, queue) = queue_of(client, request).await?;
    let (group, offset) = (request.text("consumerGroup"), request.required("commitOffset")?);
    commit(client, group, &topic, queue, offset).await.map(|()| success())
}

pub(super) async fn query_offset(client: &Client, request: &Command) -> Result<Command> {
    let (topic, queue) = queue_of(client, request).await?;
    let command = GroupCommand::Offset(Queue::new(&topic.stream, queue));
    let mut offset: Option<u64> =
        commands::for_group(client.broker(), request.text("consumerGroup"), &command).await?;
    // As in Apache RocketMQ, a new group starts at the beginning of a queue that is still complete.
    if offset.is_none() && request.text("setZeroIfNotFound") != "false" {
        offset = Some(bounds(client, &topic, queue).await?.0).filter(|first| *first == 0);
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
    let (id, mut named) = (client_id(&id)?, std::collections::BTreeMap::new());
    for one in mq_set {
        if let Ok(topic) = topic::open(client, &one.topic, None).await
            && let Ok(queue) = topic.queue(one.queue_id)
        {
            named.insert(Queue::new(&topic.stream, queue), one);
        }
    }
    let queues = named.keys().cloned().collect();
    if request.code != LOCK_BATCH_MQ {
        return commands::for_group(
            client.broker(),
            &group,
            &GroupCommand::Unlock { client: id, queues },
        )
        .await
        .map(|()| success());
    }
    let locked: Vec<Queue> =
        commands::for_group(client.broker(), &group, &GroupCommand::Lock { client: id, queues })
            .await?;
    let locked: Vec<_> = locked.iter().filter_map(|queue| named.get(queue)).collect();
    Ok(json_response(&json!({ "lockOKMQSet": locked })))
}

/// Copies a message that a consumer could not process to the group's retry or dead-letter topic.
pub(super) async fn send_back(client: &Client, request: &Command) -> Result<Command> {
    let group = request.text("group");
    pull::authorize(client, group).await?;
    let (is_retried, (queue, offset)) = convert::position_of(request.required("offset")?);
    let retry_topic = [RETRY_PREFIX, group].concat();
    let from = topic::open(
        client,
        if is_retried { retry_topic.as_str() } else { request.text("originTopic") },
        None,
    )
    .await?;
    let mut message = pull::get(client, &from, queue, offset).await?.message;
    let (retries, level) = (message.system.retries, request.required::<i32>("delayLevel")?);
    message.system.retries = retries.saturating_add(1);
    if level < 0 || retries >= request.optional("maxReconsumeTimes").unwrap_or(producer::RETRIES) {
        return produce::dead_letter(client, group, &from.name, message).await.map(|()| success());
    }
    let level = if level == 0 { retries.saturating_add(3) } else { level.cast_unsigned() };
    message.system.deliver_at_ms = Some(client.now().unix_ms + level_ms(level as usize));
    if !is_retried {
        message.system.original_topic = Some(from.name.clone());
    }
    let retry_topic = topic::open(client, &retry_topic, Some(1)).await?;
    produce::send(client, &retry_topic, message).await?;
    client.shared.count(Counter::Retried);
    Ok(success())
}
