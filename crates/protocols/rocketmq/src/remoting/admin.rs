//! The requests of the name server, and the administration of topics and groups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use admin_api::RocketMqGroupSpec;
use rocketmq_codec::remoting::Command;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::convert::{
    CLUSTER_NAME, Fields, GROUP_NOT_FOUND, QUERY_NOT_FOUND, advertised_address, json_response,
    local_address, refusal, success, text_response,
};
use super::stats::{group_state, visible};
use super::stored_options;
use crate::client::Client;
use crate::commands::{DELAY_LEVELS, GroupSettings, TopicSettings};
use crate::error::{Error, ErrorKind, Result};
use crate::topic::{self, QUEUES_MIN, RETRY_PREFIX, Topic};
use crate::{BROKER_NAME, groups};

/// The topic whose route clients use to find the brokers for a new topic. It has no stream.
const TEMPLATE_TOPIC: &str = "TBW102";
/// The topic to which consumers address their replies. It has no stream.
const REPLY_TOPIC: &str = "DefaultCluster_REPLY_TOPIC";
/// The permission bits of a topic.
const READ: u32 = 4;
const WRITE: u32 = 2;
/// Maximum size of the options in a request, which is checked before they are parsed.
const OPTIONS_BYTES_MAX: usize = 16 << 10;
/// The stored option with the first entries of a retry policy, which retries skip.
const SKIPPED_DELAYS: &str = "skippedDelays";
/// The request codes that share a handler with others.
const PUT_KV_CONFIG: i32 = 100;
const GET_KV_CONFIG: i32 = 101;
const DELETE_KV_CONFIG: i32 = 102;
const GET_TOPICS_BY_CLUSTER: i32 = 224;

/// Returns the address of the only broker. In a cluster, each node names itself, because any node
/// serves any queue.
pub(super) fn broker_address(client: &Client) -> String {
    advertised_address(client).unwrap_or_else(|| local_address(client).to_string())
}

fn broker_data(client: &Client) -> Value {
    let address = broker_address(client);
    json!({ "cluster": CLUSTER_NAME, "brokerName": BROKER_NAME, "brokerAddrs": { "0": address } })
}

/// Returns a topic, or `None` for a retry topic that no consumer has used yet. Tools expect every
/// group to have one, so it counts as an empty queue.
pub(super) async fn find_topic(client: &Client, name: &str) -> Result<Option<Arc<Topic>>> {
    // Another connection may have changed or deleted the topic.
    topic::forget(client, name);
    match topic::open(client, name, None).await {
        Err(error) if error.kind == ErrorKind::TopicNotFound && name.starts_with(RETRY_PREFIX) => {
            Ok(None)
        }
        found => found.map(Some),
    }
}

/// Returns the number of queues of a topic, and its settings.
async fn queues_and_settings(client: &Client, name: &str) -> Result<(u32, TopicSettings)> {
    let found = find_topic(client, name).await?;
    Ok(found.map_or((1, TopicSettings::default()), |topic| (topic.queues, topic.settings.clone())))
}

/// Returns the fields that a route and the configuration of a topic share.
fn queue_data(queues: u32, settings: &TopicSettings) -> Value {
    let bit = |is_denied, bit| if is_denied { 0 } else { bit };
    let stored = Value::Object(stored_options::parse(&settings.stored));
    let permission = bit(settings.denies_reads, READ) | bit(settings.denies_writes, WRITE);
    json!({
        "readQueueNums": queues,
        "writeQueueNums": settings.write_queues.unwrap_or(queues),
        "perm": stored["perm"].as_u64().unwrap_or(u64::from(permission)),
        "topicSysFlag": stored["topicSysFlag"].as_u64().unwrap_or(0),
    })
}

/// Returns the route of a topic. A producer that gets none uses that of [`TEMPLATE_TOPIC`], and its
/// first message creates the topic.
///
/// As in Apache RocketMQ, the names of the cluster and of the broker always have a route, with which
/// `createTopic` finds the brokers. A topic of that name has precedence if the client can see it.
pub(super) async fn route(client: &Client, request: &Command) -> Result<Command> {
    let (queues, settings) = match request.text("topic") {
        TEMPLATE_TOPIC if client.peer.node.auto_create_streams => {
            (QUEUES_MIN, TopicSettings::default())
        }
        REPLY_TOPIC => (1, TopicSettings::default()),
        name @ (CLUSTER_NAME | BROKER_NAME) => visible(queues_and_settings(client, name).await)?
            .unwrap_or((1, TopicSettings::default())),
        name => queues_and_settings(client, name).await?,
    };

    let mut queues = queue_data(queues, &settings);
    queues["brokerName"] = BROKER_NAME.into();
    Ok(json_response(
        &json!({ "brokerDatas": [broker_data(client)], "queueDatas": [queues], "filterServerTable": {} }),
    ))
}

pub(super) fn cluster(client: &Client) -> Command {
    json_response(&json!({
        "brokerAddrTable": { BROKER_NAME: broker_data(client) },
        "clusterAddrTable": { CLUSTER_NAME: [BROKER_NAME] },
    }))
}

/// Returns the settings of Apache RocketMQ's broker that have a meaning here.
pub(super) fn broker_config(client: &Client) -> Command {
    let node = &client.peer.node;
    let settings = client.shared.settings();
    let levels = DELAY_LEVELS.map(|seconds| format!("{seconds}s")).join(" ");
    let lines = [
        format!("autoCreateTopicEnable={}", node.auto_create_streams),
        "autoCreateSubscriptionGroup=true".to_owned(),
        format!("brokerClusterName={CLUSTER_NAME}"),
        "brokerId=0".to_owned(),
        format!("brokerName={BROKER_NAME}"),
        format!("defaultTopicQueueNums={}", node.default_partitions.max(QUEUES_MIN)),
        "enablePropertyFilter=true".to_owned(),
        format!("listenPort={}", local_address(client).port()),
        format!("maxMessageSize={}", settings.max_body_bytes.min(node.limits.max_message_bytes)),
        format!("messageDelayLevel={levels}"),
        format!("timerMaxDelaySec={}", settings.max_remoting_delay_ms / 1000),
        "useServerSideResetOffset=true".to_owned(),
    ];
    text_response(lines.join("\n")).with("version", data_version())
}

/// Returns the version that tools expect in a configuration. Only Apache's brokers compare it.
fn data_version() -> Value {
    json!({ "counter": 0, "stateVersion": 0, "timestamp": 0 })
}

/// Lists the topics. Tools find the groups by the names of their retry topics.
pub(super) async fn topics(client: &Client, request: &Command) -> Result<Command> {
    let mut names = BTreeSet::new();
    if request.code != GET_TOPICS_BY_CLUSTER || request.text("cluster") == CLUSTER_NAME {
        names.extend(topic::list(client).await?.into_iter().map(|listed| listed.name));
        for group in visible(groups::list(client.broker()).await)?.unwrap_or_default() {
            let is_visible = visible(group_state(client, &group).await)?.flatten().is_some();
            if is_visible {
                names.insert([RETRY_PREFIX, &group].concat());
            }
        }
    }
    Ok(json_response(&json!({ "topicList": names })))
}

pub(super) fn system_topics() -> Command {
    json_response(&json!({ "topicList": [TEMPLATE_TOPIC, REPLY_TOPIC] }))
}

fn topic_json(name: &str, queues: u32, settings: &TopicSettings) -> Value {
    let mut config = queue_data(queues, settings);
    config["topicName"] = name.into();
    config["topicFilterType"] = "SINGLE_TAG".into();
    config["order"] = settings.is_ordered.into();
    config["attributes"] = json!({ "message.type": "MIXED" });
    with_fields(config, stored_options::parse(&settings.stored))
}

fn with_fields(mut config: Value, fields: Map<String, Value>) -> Value {
    for (name, value) in fields {
        config[name] = value;
    }
    config
}

pub(super) async fn topic_config(client: &Client, request: &Command) -> Result<Command> {
    let name = request.text("topic");
    let (queues, settings) = queues_and_settings(client, name).await?;
    Ok(json_response(&topic_json(name, queues, &settings)))
}

/// Returns a table of configurations. The entries are text, which needs less memory than values.
fn config_table(name: &str, entries: &BTreeMap<String, String>) -> Command {
    let entries: Vec<_> =
        entries.iter().map(|(key, config)| format!("{}:{config}", json!(key))).collect();
    let version = data_version();
    let entries = entries.join(",");
    text_response(format!(r#"{{"dataVersion":{version},"{name}":{{{entries}}}}}"#))
}

pub(super) async fn topic_configs(client: &Client) -> Result<Command> {
    let all = topic::settings(client, None).await?;
    let mut entries = BTreeMap::new();
    for listed in topic::list(client).await? {
        let settings = all.get(&listed.stream).cloned().unwrap_or_default();
        let config = topic_json(&listed.name, listed.queues, &settings);
        entries.insert(listed.name, config.to_string());
    }
    Ok(config_table("topicConfigTable", &entries).with("totalTopicNum", entries.len()))
}

pub(super) async fn put_topic(client: &Client, request: &Command) -> Result<Command> {
    let queues: u32 = request.required("readQueueNums")?;
    let write_queues: u32 = request.required("writeQueueNums")?;
    if !(1..=queues).contains(&write_queues) {
        let message =
            "a topic needs a write queue, and at least as many read queues as write queues";
        return Err(Error::new(ErrorKind::Unsupported, message));
    }

    let permission: u32 = request.optional("perm").unwrap_or(READ | WRITE);
    let settings = TopicSettings {
        write_queues: Some(write_queues).filter(|count| *count < queues),
        denies_reads: permission & READ == 0,
        denies_writes: permission & WRITE == 0,
        is_ordered: request.text("order") == "true",
        stored: stored_topic_options(client, request, permission).await?,
    };
    topic::put(client, request.text("topic"), queues, settings).await.map(|()| success())
}

/// Returns the text to store for the options that have no effect here, but that tools read back. It
/// has the request's options that differ from their defaults, and the topic's stored attributes
/// with the request's changes.
async fn stored_topic_options(
    client: &Client,
    request: &Command,
    permission: u32,
) -> Result<String> {
    let (stream, _) = topic::stream_of(request.text("topic"))?;
    let stream = String::from_utf8_lossy(&stream).into_owned();
    let old = topic::settings(client, Some(stream)).await?.into_values().next().unwrap_or_default();

    let flags: u32 = request.optional("topicSysFlag").unwrap_or(0);
    let mut fields = Map::new();
    if flags != 0 {
        fields.insert("topicSysFlag".to_owned(), flags.into());
    }
    // Keep the whole value if it has other bits, because the settings of a topic represent only
    // these two.
    if permission & !(READ | WRITE) != 0 {
        fields.insert("perm".to_owned(), permission.into());
    }
    if request.text("topicFilterType") == "MULTI_TAG" {
        fields.insert("topicFilterType".to_owned(), "MULTI_TAG".into());
    }

    let attributes = request.text("attributes");
    stored_options::check_size(attributes.len(), OPTIONS_BYTES_MAX)?;
    let changes = attributes.split_terminator(',');
    let changes: Vec<_> =
        changes.map(|change| change.split_once('=').unwrap_or((change, ""))).collect();
    stored_options::encode(fields, &old.stored, &changes)
}

/// Reads or confirms the order of the brokers of an ordered topic, which tools keep in the name
/// server. With one broker it follows from the topic, so nothing is stored.
pub(super) async fn order_config(client: &Client, request: &Command) -> Result<Command> {
    let unsupported = || {
        let message =
            "the name server stores no settings, and the order of a topic follows from its queues";
        Error::new(ErrorKind::Unsupported, message)
    };
    if request.text("namespace") != "ORDER_TOPIC_CONFIG" {
        return Err(unsupported());
    }

    let found = visible(queues_and_settings(client, request.text("key")).await)?;
    let order = found.filter(|(_, settings)| settings.is_ordered).map(|(queues, settings)| {
        format!("{BROKER_NAME}:{}", settings.write_queues.unwrap_or(queues))
    });

    // A write succeeds only if it would change nothing.
    match (request.code, order) {
        (GET_KV_CONFIG, Some(order)) => Ok(success().with("value", order)),
        (GET_KV_CONFIG, None) => Ok(refusal(QUERY_NOT_FOUND, "no ordered topic has this name")),
        (DELETE_KV_CONFIG, None) => Ok(success()),
        (PUT_KV_CONFIG, Some(order)) if request.text("value").trim_end_matches(';') == order => {
            Ok(success())
        }
        _ => Err(unsupported()),
    }
}

pub(super) async fn delete_topic(client: &Client, request: &Command) -> Result<Command> {
    topic::delete(client, request.text("topic")).await.map(|()| success())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GroupConfig {
    group_name: String,
    consume_enable: Option<bool>,
    consume_message_orderly: Option<bool>,
    retry_max_times: Option<u32>,
    group_retry_policy: Option<RetryPolicy>,
    attributes: Option<BTreeMap<String, String>>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RetryPolicy {
    #[serde(rename = "type")]
    kind: Option<String>,
    customized_retry_policy: Option<Delays>,
}

#[derive(Deserialize)]
struct Delays {
    next: Vec<u64>,
}

/// Creates or changes a consumer group. Options without an effect here are only stored as text, so
/// that tools can read them back.
pub(super) async fn put_group(client: &Client, request: &Command) -> Result<Command> {
    stored_options::check_size(request.body.len(), OPTIONS_BYTES_MAX)?;
    let config: GroupConfig = request.json()?;
    let policy = config.group_retry_policy;
    if config.consume_enable == Some(false)
        || policy.as_ref().is_some_and(|policy| policy.kind.as_deref() == Some("EXPONENTIAL"))
    {
        let message = "disabled groups and exponential retry policies are not supported; use a deny grant or a customized policy";
        return Err(Error::new(ErrorKind::Unsupported, message));
    }

    let mut unused_options = config.others;
    let mut retry_delays_ms = None;
    if let Some(policy) = policy
        && let Some(Delays { next: mut delays }) = policy.customized_retry_policy
    {
        // Retries skip the first two delay levels, so those are only stored. At least one entry
        // remains as a retry delay.
        let skipped_count = delays.len().saturating_sub(1).min(2);
        retry_delays_ms = Some(delays.split_off(skipped_count));
        unused_options.insert(SKIPPED_DELAYS.to_owned(), json!(delays));
    }

    let old_state = visible(group_state(client, &config.group_name).await)?.flatten();
    let old_options = old_state.map(|state| state.settings.stored).unwrap_or_default();
    let attributes = config.attributes.unwrap_or_default();
    let changes: Vec<_> =
        attributes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let stored = stored_options::encode(unused_options, &old_options, &changes)?;

    let spec = RocketMqGroupSpec {
        fifo: config.consume_message_orderly,
        max_retries: config.retry_max_times,
        retry_delays_ms,
    };
    groups::configure(client.broker(), &config.group_name, spec, Some(stored))
        .await
        .map(|()| success())
}

fn group_json(name: &str, settings: GroupSettings) -> Value {
    let mut stored = stored_options::parse(&settings.stored);
    let skipped: Option<Vec<u64>> =
        stored.remove(SKIPPED_DELAYS).and_then(|list| serde_json::from_value(list).ok());
    let mut next =
        skipped.unwrap_or_else(|| DELAY_LEVELS[..2].iter().map(|seconds| seconds * 1000).collect());
    next.extend(settings.retry_delays_ms);

    let config = json!({
        "groupName": name,
        "consumeEnable": true,
        "consumeBroadcastEnable": true,
        "consumeMessageOrderly": settings.fifo,
        "retryQueueNums": 1,
        "retryMaxTimes": settings.max_retries,
        "groupRetryPolicy": { "type": "CUSTOMIZED", "customizedRetryPolicy": { "next": next } },
    });
    with_fields(config, stored)
}

pub(super) async fn group_config(client: &Client, request: &Command) -> Result<Command> {
    let name = request.text("group");
    Ok(match group_state(client, name).await? {
        Some(state) => json_response(&group_json(name, state.settings)),
        None => refusal(GROUP_NOT_FOUND, format!("group {name} not found")),
    })
}

pub(super) async fn group_configs(client: &Client) -> Result<Command> {
    let mut entries = BTreeMap::new();
    for name in groups::list(client.broker()).await? {
        if let Some(state) = visible(group_state(client, &name).await)?.flatten() {
            let config = group_json(&name, state.settings);
            entries.insert(name, config.to_string());
        }
    }
    Ok(config_table("subscriptionGroupTable", &entries).with("totalGroupNum", entries.len()))
}

pub(super) async fn delete_group(client: &Client, request: &Command) -> Result<Command> {
    match groups::delete(client.broker(), request.text("groupName")).await {
        Err(error) if error.kind != ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(success()),
    }
}
