//! The registry of protocols: one line for each, plus the few functions that are specific to one.

use std::sync::Arc;

use broker::BalanceStrategy;
use bytes::Bytes;
use model::fields::{Carrier, Row};
use model::filter::Filter;
use model::subject::Subject;
use protocol::{ClientRules, Durability, Protocol, QueueOptions};

use websocket::HandshakeConfig;

use crate::config::{
    ByteSize, Config, ConfigDuration, Key, OptionalLimit, ProtocolSection, StreamConfig,
    TransportConfig, key,
};

/// Defines the registry from pairs of a Cargo feature and the protocol that it enables.
macro_rules! registry {
    ($($feature:literal => $protocol:expr,)*) => {
        /// Returns the protocols of this build, in the order of the configuration and the metrics.
        pub fn all() -> Vec<Box<dyn Protocol>> {
            let all: Box<[Box<dyn Protocol>]> =
                Box::new([$(#[cfg(feature = $feature)] Box::new($protocol),)*]);
            all.into_vec()
        }

        /// Those that this build does without.
        pub const LEFT_OUT: &[&str] = &[$(#[cfg(not(feature = $feature))] $feature,)*];
    };
}

registry! {
    "mqtt" => mqtt::Mqtt::default(),
    "kafka" => kafka::Kafka,
    "nats" => nats::Nats::default(),
    "amqp" => amqp::Amqp,
}

/// Returns the configuration section of each protocol.
pub fn sections(protocols: &[Box<dyn Protocol>]) -> Vec<ProtocolSection> {
    let section = |protocol: &dyn Protocol| ProtocolSection {
        name: protocol.name(),
        port: protocol.port(),
        websocket: protocol.subprotocols().is_some(),
        quic: cfg!(feature = "quic") && protocol.alpn().is_some(),
    };
    protocols.iter().map(|protocol| section(&**protocol)).collect()
}

/// The key of the URL path for WebSocket upgrades.
pub const WEBSOCKET_PATH: &str = "mqtt.websocket_path";

/// The default URL path for WebSocket upgrades.
pub const DEFAULT_WEBSOCKET_PATH: &str = "/mqtt";

/// Returns the WebSocket handshake settings of each protocol.
pub fn websocket_handshakes(
    protocols: &[Box<dyn Protocol>],
    transport: &TransportConfig,
) -> Arc<[HandshakeConfig]> {
    let rules = |protocol: &dyn Protocol| HandshakeConfig {
        path: if protocol.name() == "mqtt" {
            transport.websocket_path.clone()
        } else {
            String::new()
        },
        subprotocols: protocol.subprotocols().unwrap_or_default(),
        origins: transport.websocket_origins.clone(),
    };
    protocols.iter().map(|protocol| rules(&**protocol)).collect()
}

/// The key of the advertised address.
pub const ADVERTISED_ADDRESS: &str = "kafka.advertise";

/// The key of the advertised address for TLS clients.
pub const TLS_ADVERTISED_ADDRESS: &str = "kafka.tls_advertise";

/// The key of the keep-alive limit.
pub const MAX_KEEP_ALIVE: &str = "mqtt.keep_alive";

/// The key of the server to which clients are redirected.
pub const SERVER_REFERENCE: &str = "mqtt.redirect";

/// The key of the automatic subscriptions.
pub const AUTO_SUBSCRIBE: &str = "mqtt.subscribe";

/// The key of the interval of the `$SYS` topics.
pub const SYS_INTERVAL: &str = "mqtt.sys_interval";

/// The key of the topic rewrite rules.
pub const TOPIC_REWRITE: &str = "mqtt.rewrite";

/// The key of the published client events.
pub const CLIENT_EVENTS: &str = "mqtt.client_events";

/// The key of the topics whose messages are counted.
pub const TOPIC_METRICS: &str = "mqtt.topic_metrics";

/// Validates the topic rewrite rules and client events.
///
/// # Errors
///
/// Returns the invalid key and the reason.
#[cfg(feature = "mqtt")]
pub fn check_clients(rules: &ClientRules) -> Result<(), (&'static str, String)> {
    mqtt::check(rules).map_err(|(which, message)| match which {
        mqtt::RulesError::Rewrites => (TOPIC_REWRITE, message),
        mqtt::RulesError::Events => (CLIENT_EVENTS, message),
    })
}

/// Accepts all rules, because this build has no protocol that uses them.
///
/// # Errors
///
/// Never fails.
#[cfg(not(feature = "mqtt"))]
pub fn check_clients(_: &ClientRules) -> Result<(), (&'static str, String)> {
    Ok(())
}

/// The key of automatic stream creation.
pub const AUTO_CREATE_TOPICS: &str = "kafka.auto_create";

/// The key of the default number of partitions.
pub const DEFAULT_PARTITIONS: &str = "kafka.default_partitions";

/// The keys in the sections of protocols, except the listener keys.
pub const KEYS: &[Key<Config>] = &[
    key!(
        Config,
        OptionalLimit<ConfigDuration>,
        "mqtt",
        "keep_alive",
        clients.max_keep_alive,
        "Maximum keep-alive interval of MQTT 5 clients. A client that requests more \
             receives this value as Server Keep Alive. `none` accepts any interval."
    ),
    key!(
        Config,
        String,
        "mqtt",
        "redirect",
        clients.server_reference,
        "`host:port` of another server to which all clients are redirected. MQTT 5 clients \
             receive it as Server Reference, and older clients are rejected. An empty value \
             disables redirection."
    ),
    key!(
        Config,
        Vec<String>,
        "mqtt",
        "subscribe",
        clients.auto_subscribe,
        "MQTT topic filters to which each client is subscribed with QoS 1 when it \
             connects. `${client}` is replaced by the client identifier and `${user}` by the \
             user name. A filter is skipped if the substituted name contains `/`, `+` or `#`."
    ),
    key!(
        Config,
        OptionalLimit<ConfigDuration>,
        "mqtt",
        "sys_interval",
        clients.sys_interval,
        "Interval at which the `$SYS/broker` topics are published, at least 1s. `none` \
             disables them."
    ),
    key!(
        Config,
        BalanceStrategy,
        "mqtt",
        "shared_strategy",
        shared_subscriptions.strategy,
        "How a shared subscription selects among the members that can accept a message: in \
             turn, at random, always the oldest member, by a hash of the publisher or of the \
             topic, or by the fewest unacknowledged messages."
    ),
    key!(
        Config,
        OptionalLimit<u32>,
        "mqtt",
        "queue_messages",
        shared_subscriptions.max_messages,
        "Maximum number of messages in one shared subscription or `$queue/` queue. At the \
             limit, the oldest messages are dropped and counted."
    ),
    key!(
        Config,
        OptionalLimit<ByteSize>,
        "mqtt",
        "queue_bytes",
        shared_subscriptions.max_bytes,
        "Maximum payload bytes in one shared subscription or `$queue/` queue. If it is \
             set, the server reads the queued messages at startup."
    ),
    key!(
        Config,
        OptionalLimit<ConfigDuration>,
        "mqtt",
        "queue_unused",
        shared_subscriptions.expiry,
        "Time without a subscriber after which a `$queue/` queue is deleted with its \
             messages."
    ),
    key!(
        Config,
        u32,
        "mqtt",
        "retained_messages",
        retained.max_messages,
        "Maximum number of retained messages. At the limit, an MQTT 5 publish with QoS 1 \
             or 2 is rejected, and any other is delivered but not retained. Both cases are \
             counted."
    ),
    key!(
        Config,
        ByteSize,
        "mqtt",
        "retained_bytes",
        retained.max_bytes,
        "Maximum total size of retained messages, including their topics. The effective \
             limit is at most a quarter of `memory.budget`."
    ),
    key!(
        Config,
        OptionalLimit<ConfigDuration>,
        "mqtt",
        "retained_expiry",
        retained.expiry,
        "Expiry of retained messages that have no Message Expiry Interval."
    ),
    key!(
        Config,
        Vec<String>,
        "mqtt",
        "rewrite",
        clients.topic_rewrite,
        "Topic rewrite rules of the form `ACTION SOURCE REGEX DESTINATION`. The action is \
             `publish`, `subscribe` or `all`. The first rule whose source, an MQTT topic \
             filter, matches the topic applies. In the destination, `$1` is the first capture \
             group, `%c` the client identifier and `%u` the user name."
    ),
    key!(
        Config,
        Vec<String>,
        "mqtt",
        "client_events",
        clients.events,
        "Client events that are published below `$SYS/brokers/NODE/clients/CLIENT`: \
             `connected`, `disconnected`, `subscribed`, `unsubscribed`."
    ),
    key!(
        Config,
        Vec<String>,
        "mqtt",
        "topic_metrics",
        clients.topic_metrics,
        "Up to 64 MQTT topic filters for which the metrics count published, delivered and \
             dropped messages. Each filter is matched against every message."
    ),
    key!(
        Config,
        String,
        "mqtt",
        "websocket_path",
        transport.websocket_path,
        "URL path for WebSocket upgrades. An empty value accepts any path."
    ),
    key!(
        Config,
        String,
        "kafka",
        "advertise",
        catalog.advertised_address,
        "`host:port` that is advertised to clients in metadata responses. An empty value \
             advertises the address to which the client connected."
    ),
    key!(
        Config,
        String,
        "kafka",
        "tls_advertise",
        catalog.tls_advertised_address,
        "`host:port` that is advertised to TLS clients."
    ),
    key!(
        Config,
        u32,
        "kafka",
        "default_partitions",
        catalog.default_partitions,
        "Number of partitions of a stream that is created without a partition count."
    ),
    key!(
        Config,
        bool,
        "kafka",
        "auto_create",
        catalog.auto_create_topics,
        "Whether a request for an unknown topic can create it."
    ),
];

/// The keys of one `[[stream]]`.
pub const STREAM_KEYS: &[Key<StreamConfig>] = &[
    key!(
        StreamConfig,
        String,
        "stream",
        "name",
        name,
        "Name of the stream, which must be a valid Kafka topic name. It is required."
    ),
    key!(
        StreamConfig,
        Vec<String>,
        "stream",
        "filters",
        filters,
        "Filters for the subjects that the stream captures, in MQTT (`orders/#`) or NATS \
             (`orders.>`) spelling. Without filters, the stream captures the subject that \
             equals its name."
    ),
    key!(
        StreamConfig,
        u32,
        "stream",
        "partitions",
        partitions,
        "Number of partitions. 0 selects `kafka.default_partitions`."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ConfigDuration>,
        "stream",
        "max_age",
        max_age,
        "Maximum age of records."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ByteSize>,
        "stream",
        "max_bytes",
        max_bytes,
        "Maximum size of each partition."
    ),
    key!(
        StreamConfig,
        OptionalLimit<u32>,
        "stream",
        "max_records",
        max_records,
        "Maximum number of records in each partition."
    ),
    key!(
        StreamConfig,
        OptionalLimit<u32>,
        "stream",
        "max_per_subject",
        max_per_subject,
        "Maximum number of records per subject, up to 64. The oldest are deleted first."
    ),
    key!(
        StreamConfig,
        bool,
        "stream",
        "refuse_when_full",
        discard,
        "Behavior at `max_bytes` or `max_records`: `old` deletes the oldest records, and \
             `new` rejects new messages."
    ),
    key!(
        StreamConfig,
        bool,
        "stream",
        "until_consumed",
        retention_policy,
        "With `limits`, only the limits delete records. With `interest`, a record is also \
             deleted once every durable session that reads the stream has acknowledged it; \
             without such sessions, records are kept."
    ),
    key!(
        StreamConfig,
        bool,
        "stream",
        "compact",
        compact,
        "Whether only the newest record of each key is kept. A message without a key uses \
             its subject as the key. `max_age`, `max_bytes` and `max_records` still apply."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ConfigDuration>,
        "stream",
        "tombstones_for",
        delete_retention,
        "How long compaction keeps a tombstone (a record without a value) after removing \
             the older records of its key, so that consumers see the deletion."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ByteSize>,
        "stream",
        "max_message_bytes",
        max_message_bytes,
        "Maximum size of a message in this stream. `none` selects `limits.max_message_bytes`."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ByteSize>,
        "stream",
        "held_bytes",
        max_pinned_bytes,
        "Maximum number of expired bytes that one durable session or queue can pin because \
             it has not consumed them. Older records are dropped for that consumer and counted. \
             For a queue, the size is estimated from the average size of unexpired messages, so \
             a few large messages can exceed it. `none` selects a tenth of `max_bytes`, or \
             1GiB."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ConfigDuration>,
        "stream",
        "held_age",
        max_pinned_age,
        "Maximum time for which a session or queue can pin an expired record. `none` \
             selects 7d."
    ),
    key!(
        StreamConfig,
        Durability,
        "stream",
        "durability",
        durability,
        "When a write is acknowledged. `durable` waits for fsync. `async` waits for the \
             write, which survives a crash of the process but not a power failure. `memory` \
             does not wait, and a restart empties the stream. Messages for durable queues are \
             also synced with `async`. The value cannot be changed once the stream exists."
    ),
];

/// An example configuration for the reference page.
pub const EXAMPLE: &str = "\
data = \"./data\"

[mqtt]
listen = [\"127.0.0.1:1883\", \"[::1]:1883\"]

[[stream]]
name = \"orders\"
filters = [\"orders/#\"]
partitions = 4
max_age = \"30d\"
";

/// Returns `true` if `name` is a valid stream name.
pub fn is_stream_name(name: &str) -> bool {
    model::render::kafka::parse(name.as_bytes()).is_ok()
}

/// A filter as the configuration writes it.
///
/// # Errors
///
/// What is wrong with it, as one sentence.
pub fn filter(text: &str) -> Result<Filter, String> {
    Filter::mqtt(&Bytes::copy_from_slice(text.as_bytes()))
        .map_err(|error| format!("{text:?} is no MQTT topic filter: {error}"))
}

/// A subject as the API writes it.
///
/// # Errors
///
/// What is wrong with it, as one sentence.
pub fn subject(text: &str) -> Result<Subject, String> {
    model::render::mqtt::parse(&Bytes::copy_from_slice(text.as_bytes()))
        .map_err(|error| format!("{text:?} is no MQTT topic name: {error}"))
}

/// The exchange of the MQTT topics that start with `$`.
pub const SYS_EXCHANGE: &str = "mqtt";

/// Returns the identity that an AMQP client's binding with the equivalent key has: `[length:
/// u8][key]`. Returns `None` if the filter has no binding key.
pub fn binding_identity(filter: &Filter) -> Option<Bytes> {
    let key = filter.to_amqp().ok()?;
    let length = u8::try_from(key.len()).ok()?;
    Some([&[length], &key[..]].concat().into())
}

/// Returns the arguments with which an AMQP client would declare a queue with these options, so
/// that both declarations are equivalent.
#[cfg(feature = "amqp")]
pub fn queue_arguments(limits: &QueueOptions) -> Bytes {
    amqp::queue_arguments(limits)
}

/// Returns no arguments, because this build has no protocol that declares queues.
#[cfg(not(feature = "amqp"))]
pub fn queue_arguments(_: &QueueOptions) -> Bytes {
    Bytes::new()
}

/// Returns the columns of the field map with their names.
pub fn carriers(row: &Row) -> [(&'static str, &Carrier); 4] {
    [("mqtt", &row.mqtt), ("kafka", &row.kafka), ("nats", &row.nats), ("amqp", &row.amqp)]
}
