//! Maps stream and node settings to Kafka's topic and broker configs.
//!
//! Only effective values are reported, and a value that cannot be honored is rejected. Configs that
//! only tune Kafka's log files are accepted, ignored and not reported.

use kafka_codec::messages::create_topics_response::CreatableTopicConfigs;
use kafka_codec::{Limits, Text};
use protocol::{
    Cleanup, Compaction, DELETE_RETENTION_MS, MIN_DIRTY_PERCENT, Node, Retention, StreamRef,
    StreamStatus,
};

/// Configs of Kafka's own log files that are accepted and ignored.
const IGNORED_CONFIGS: &[&str] = &[
    "file.delete.delay.ms",
    "flush.messages",
    "flush.ms",
    "index.interval.bytes",
    "preallocate",
    "segment.bytes",
    "segment.index.bytes",
    "segment.jitter.ms",
    "segment.ms",
];

/// A local retention limit that is never reached.
const UNLIMITED: Option<u64> = Some(i64::MAX.unsigned_abs());

const BOOLEAN: i8 = 1;
const STRING: i8 = 2;
const INT: i8 = 3;
const LONG: i8 = 5;
const DOUBLE: i8 = 6;
const LIST: i8 = 7;

const SOURCE_TOPIC: i8 = 1;
const SOURCE_BROKER: i8 = 4;
pub(crate) const SOURCE_DEFAULT: i8 = 5;

pub(crate) const TOPIC: i8 = 2;
pub(crate) const BROKER: i8 = 4;

/// A config entry with its effective value.
pub(crate) struct ConfigEntry {
    pub(crate) name: &'static str,
    pub(crate) value: String,
    pub(crate) kind: i8,
    pub(crate) source: i8,
    /// The broker config from which a topic config inherits its default.
    pub(crate) inherits: Option<&'static str>,
    pub(crate) read_only: bool,
    pub(crate) documentation: &'static str,
}

/// Returns a topic config that clients can change. `is_set` is `false` for the default value.
fn own(
    name: &'static str,
    kind: i8,
    (value, is_set): (String, bool),
    inherits: &'static str,
    documentation: &'static str,
) -> ConfigEntry {
    let source = if is_set { SOURCE_TOPIC } else { SOURCE_DEFAULT };
    ConfigEntry {
        name,
        value,
        kind,
        source,
        inherits: Some(inherits),
        read_only: false,
        documentation,
    }
}

/// Returns a topic config that has only one supported value.
fn fixed(
    name: &'static str,
    value: &str,
    inherits: &'static str,
    documentation: &'static str,
) -> ConfigEntry {
    let kind = if value.parse::<i32>().is_ok() { INT } else { STRING };
    let entry = own(name, kind, (value.to_owned(), false), inherits, documentation);
    ConfigEntry { read_only: true, ..entry }
}

/// Returns the value of a local retention limit (KIP-405), and whether it is set.
fn local_limit(limit: Option<u64>) -> (String, bool) {
    (limit.map_or_else(|| "-2".to_owned(), |limit| limit.to_string()), limit.is_some())
}

/// Returns the effective configs of a topic.
pub(crate) fn topic_configs(stream: &StreamStatus, node: &Node) -> Vec<ConfigEntry> {
    let retention = &stream.retention;
    let limit = |limit: Option<u64>| {
        (limit.map_or_else(|| "-1".to_owned(), |limit| limit.to_string()), limit.is_some())
    };
    let or = |set: Option<u64>, default: u64| (set.unwrap_or(default).to_string(), set.is_some());
    let cleanup = match retention.cleanup {
        Cleanup::Delete => "delete",
        Cleanup::Compact => "compact",
        Cleanup::Both => "compact,delete",
    };
    let compaction = retention.compaction;
    let dirty = compaction.min_dirty_percent;
    let ratio = f64::from(dirty.unwrap_or(MIN_DIRTY_PERCENT)) / 100.0;
    vec![
        own(
            "cleanup.policy",
            LIST,
            (cleanup.to_owned(), retention.cleanup != Cleanup::Delete),
            "log.cleanup.policy",
            "The retention policy: delete (by age and size), compact (by key), or both.",
        ),
        fixed(
            "compression.type",
            "producer",
            "compression.type",
            "The compression type. Batches keep the codec that the producer used.",
        ),
        own(
            "delete.retention.ms",
            LONG,
            or(compaction.delete_retention_ms, DELETE_RETENTION_MS),
            "log.cleaner.delete.retention.ms",
            "How long a tombstone is retained after compaction, in milliseconds.",
        ),
        own(
            "local.retention.bytes",
            LONG,
            local_limit(retention.local_max_bytes),
            "log.local.retention.bytes",
            "The bytes of a partition that stay on disk once they are in the object tier; -2 for \
             the default of the server.",
        ),
        own(
            "local.retention.ms",
            LONG,
            local_limit(retention.local_max_age_ms),
            "log.local.retention.ms",
            "The age from which records that are in the object tier leave the disk; -2 for the \
             default of the server.",
        ),
        own(
            "max.compaction.lag.ms",
            LONG,
            or(compaction.max_lag_ms, i64::MAX.unsigned_abs()),
            "log.cleaner.max.compaction.lag.ms",
            "The age of an uncompacted record at which compaction starts, in milliseconds.",
        ),
        own(
            "max.message.bytes",
            INT,
            or(retention.max_message_bytes.map(u64::from), node.limits.record_limit().bytes as u64),
            "message.max.bytes",
            "The maximum size of a message and, if set on the topic, of a batch, in bytes.",
        ),
        fixed(
            "message.timestamp.type",
            "CreateTime",
            "log.message.timestamp.type",
            "The timestamp type. Records keep the timestamp that the producer set.",
        ),
        own(
            "min.cleanable.dirty.ratio",
            DOUBLE,
            (ratio.to_string(), dirty.is_some()),
            "log.cleaner.min.cleanable.ratio",
            "The uncompacted fraction of a partition at which compaction starts.",
        ),
        own(
            "min.compaction.lag.ms",
            LONG,
            or(compaction.min_lag_ms, 0),
            "log.cleaner.min.compaction.lag.ms",
            "The minimum age of a record before it can be compacted, in milliseconds.",
        ),
        fixed(
            "min.insync.replicas",
            "1",
            "min.insync.replicas",
            "The minimum number of in-sync replicas for a write with acks=all.",
        ),
        own(
            "retention.bytes",
            LONG,
            limit(retention.max_bytes),
            "log.retention.bytes",
            "The maximum size of a partition in bytes; -1 for no limit.",
        ),
        own(
            "retention.ms",
            LONG,
            limit(retention.max_age_ms),
            "log.retention.ms",
            "The maximum age of a record in milliseconds; -1 for no limit.",
        ),
    ]
}

/// Returns the effective configs of the broker.
pub(crate) fn node_configs(node: &Node) -> Vec<ConfigEntry> {
    let set = |name, value: String, kind, documentation| ConfigEntry {
        name,
        value,
        kind,
        source: SOURCE_BROKER,
        inherits: None,
        read_only: true,
        documentation,
    };
    let frame_bytes = Limits::default().frame_bytes.to_string();
    vec![
        set(
            "auto.create.topics.enable",
            node.auto_create_streams.to_string(),
            BOOLEAN,
            "Whether a metadata request for an unknown topic creates the topic.",
        ),
        set("broker.id", node.id.to_string(), INT, "The ID of this node."),
        set(
            "default.replication.factor",
            node.replica_count().to_string(),
            INT,
            "The replicas per partition.",
        ),
        set("delete.topic.enable", "true".to_owned(), BOOLEAN, "Whether topics can be deleted."),
        set("log.cleanup.policy", "delete".to_owned(), LIST, "The default retention policy."),
        set("log.retention.bytes", "-1".to_owned(), LONG, "The default size limit of a partition."),
        set("log.retention.ms", "-1".to_owned(), LONG, "The default age limit of a record."),
        set(
            "message.max.bytes",
            node.limits.record_limit().bytes.to_string(),
            INT,
            "The maximum message size in bytes.",
        ),
        set("min.insync.replicas", "1".to_owned(), INT, "The minimum number of in-sync replicas."),
        set("node.id", node.id.to_string(), INT, "The ID of this node."),
        set(
            "num.partitions",
            node.default_partitions.to_string(),
            INT,
            "The default number of partitions of a new topic.",
        ),
        set("socket.request.max.bytes", frame_bytes, INT, "The maximum request size in bytes."),
    ]
}

/// Sets a topic config.
///
/// # Errors
///
/// Returns a message for the client if the config is unknown or the value is invalid.
pub(crate) fn set(
    name: &str,
    value: &str,
    node: &Node,
    retention: &mut Retention,
) -> Result<(), String> {
    let limit = || match value.parse::<i64>() {
        Ok(-1) => Ok(None),
        Ok(limit @ 0..) => Ok(u64::try_from(limit).ok()),
        Ok(_) | Err(_) => Err(format!(
            "invalid value {value:?} for {name}: expected a non-negative integer or -1"
        )),
    };
    let number = || match value.parse::<i64>() {
        Ok(number @ 0..) => Ok(u64::try_from(number).ok()),
        Ok(_) | Err(_) => {
            Err(format!("invalid value {value:?} for {name}: expected a non-negative integer"))
        }
    };
    match name {
        "retention.ms" => retention.max_age_ms = limit()?,
        "retention.bytes" => retention.max_bytes = limit()?,
        "local.retention.ms" | "local.retention.bytes" if value == "-2" => {
            return reset(name, node, retention);
        }
        "local.retention.ms" => retention.local_max_age_ms = limit()?.or(UNLIMITED),
        "local.retention.bytes" => retention.local_max_bytes = limit()?.or(UNLIMITED),
        "cleanup.policy" => retention.cleanup = cleanup(value)?,
        "delete.retention.ms" => retention.compaction.delete_retention_ms = number()?,
        "min.compaction.lag.ms" => retention.compaction.min_lag_ms = number()?,
        "max.compaction.lag.ms" => retention.compaction.max_lag_ms = number()?,
        "min.cleanable.dirty.ratio" => {
            let ratio = value.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
            let ratio: f64 = ratio.ok_or_else(|| {
                format!("invalid value {value:?} for {name}: expected a number from 0 to 1")
            })?;
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "the value is between 0 and 100"
            )]
            let percent = (ratio * 100.0).round() as u8;
            retention.compaction.min_dirty_percent = Some(percent);
        }
        "max.message.bytes" => {
            let bytes = value.parse::<u32>().ok();
            let max = node.limits.record_limit().bytes;
            let bytes = bytes.filter(|bytes| *bytes as usize <= max);
            let bytes = bytes.ok_or_else(|| {
                format!("invalid value {value:?} for {name}: expected an integer from 0 to {max}")
            })?;
            retention.max_message_bytes = Some(bytes).filter(|bytes| *bytes as usize != max);
        }
        name if IGNORED_CONFIGS.contains(&name) => {}
        name => {
            let Some(current) = effective_value(name, retention, node) else {
                return Err(format!("unknown topic config {name}"));
            };
            if current != value {
                return Err(format!(
                    "unsupported value {value:?} for {name}: the only supported value is \
                     {current}"
                ));
            }
        }
    }
    Ok(())
}

/// Resets a topic config to its default.
///
/// # Errors
///
/// Returns a message for the client if the config is unknown.
pub(crate) fn reset(name: &str, node: &Node, retention: &mut Retention) -> Result<(), String> {
    match name {
        "retention.ms" => retention.max_age_ms = None,
        "retention.bytes" => retention.max_bytes = None,
        "local.retention.ms" => retention.local_max_age_ms = None,
        "local.retention.bytes" => retention.local_max_bytes = None,
        "cleanup.policy" => retention.cleanup = Cleanup::default(),
        "delete.retention.ms" => retention.compaction.delete_retention_ms = None,
        "min.compaction.lag.ms" => retention.compaction.min_lag_ms = None,
        "max.compaction.lag.ms" => retention.compaction.max_lag_ms = None,
        "min.cleanable.dirty.ratio" => retention.compaction.min_dirty_percent = None,
        "max.message.bytes" => retention.max_message_bytes = None,
        name if IGNORED_CONFIGS.contains(&name) => {}
        name if effective_value(name, retention, node).is_some() => {}
        name => return Err(format!("unknown topic config {name}")),
    }
    Ok(())
}

/// Resets all settings that have a Kafka config name to their defaults.
pub(crate) fn reset_all(retention: &mut Retention) {
    let Retention { max_age_ms, max_bytes, cleanup, compaction, max_message_bytes, .. } = retention;
    (*max_age_ms, *max_bytes, *max_message_bytes) = (None, None, None);
    (*cleanup, *compaction) = (Cleanup::default(), Compaction::default());
}

/// Appends items to a list config, or subtracts them from it.
///
/// # Errors
///
/// Returns a message for the client if the config is not a list or the result is invalid.
pub(crate) fn update_list(
    name: &str,
    value: &str,
    adds: bool,
    retention: &mut Retention,
) -> Result<(), String> {
    if name != "cleanup.policy" {
        return Err(format!("cannot append to or subtract from {name}: it is not a list"));
    }
    let mut deletes = retention.cleanup.expires();
    let mut compacts = retention.cleanup.compacts();
    for item in items(value) {
        match item {
            "delete" => deletes = adds,
            "compact" => compacts = adds,
            _ => {
                return Err(format!(
                    "invalid item {item:?} for {name}: expected delete or compact"
                ));
            }
        }
    }
    retention.cleanup = cleanup_of(deletes, compacts)?;
    Ok(())
}

fn items(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn cleanup(value: &str) -> Result<Cleanup, String> {
    let (mut deletes, mut compacts) = (false, false);
    for item in items(value) {
        match item {
            "delete" => deletes = true,
            "compact" => compacts = true,
            _ => {
                return Err(format!(
                    "invalid item {item:?} for cleanup.policy: expected delete or compact"
                ));
            }
        }
    }
    cleanup_of(deletes, compacts)
}

fn cleanup_of(deletes: bool, compacts: bool) -> Result<Cleanup, String> {
    match (deletes, compacts) {
        (true, false) => Ok(Cleanup::Delete),
        (false, true) => Ok(Cleanup::Compact),
        (true, true) => Ok(Cleanup::Both),
        (false, false) => Err("cleanup.policy must contain delete, compact or both".to_owned()),
    }
}

/// Returns the effective value of a config for a topic with these retention settings.
fn effective_value(name: &str, retention: &Retention, node: &Node) -> Option<String> {
    let status = StreamStatus {
        requested: StreamRef::Id([0; 16]),
        name: bytes::Bytes::new(),
        id: [0; 16],
        partitions: 1,
        internal: false,
        retention: retention.clone(),
        error: None,
    };
    let found = topic_configs(&status, node).into_iter().find(|setting| setting.name == name);
    found.map(|setting| setting.value)
}

/// Returns the configs of a new topic for the CreateTopics response.
pub(crate) fn created_topic_configs(
    stream: &StreamStatus,
    node: &Node,
) -> Vec<CreatableTopicConfigs> {
    topic_configs(stream, node)
        .into_iter()
        .map(|setting| CreatableTopicConfigs {
            name: Text::from_static(setting.name),
            value: Some(setting.value.into()),
            read_only: setting.read_only,
            config_source: setting.source,
            is_sensitive: false,
        })
        .collect()
}
