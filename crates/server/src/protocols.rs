//! The registry: one line for each protocol, and the few things that only one of them has.
//!
//! Nowhere else does the server name a protocol.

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

/// Makes the registry: the feature that builds a protocol in, which is also its name, and the
/// protocol.
macro_rules! registry {
    ($($feature:literal => $protocol:expr,)*) => {
        /// The protocols that are built in, in the order of the configuration and the metrics.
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

/// What the configuration knows of each protocol.
pub fn sections(protocols: &[Box<dyn Protocol>]) -> Vec<ProtocolSection> {
    let section = |protocol: &dyn Protocol| ProtocolSection {
        name: protocol.name(),
        port: protocol.port(),
        websocket: protocol.subprotocols().is_some(),
        quic: cfg!(feature = "quic") && protocol.alpn().is_some(),
    };
    protocols.iter().map(|protocol| section(&**protocol)).collect()
}

/// The key of the path where a WebSocket is asked for.
pub const WEBSOCKET_PATH: &str = "mqtt.websocket_path";

/// The path that clients ask for unless they are told another one.
pub const DEFAULT_WEBSOCKET_PATH: &str = "/mqtt";

/// What a request for a WebSocket must be, for each protocol.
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

/// The key of the address that clients are told.
pub const ADVERTISED_ADDRESS: &str = "kafka.advertise";

/// The same for clients that came over TLS.
pub const TLS_ADVERTISED_ADDRESS: &str = "kafka.tls_advertise";

/// The key of the longest keep alive.
pub const MAX_KEEP_ALIVE: &str = "mqtt.keep_alive";

/// The key of the server that clients are sent to.
pub const SERVER_REFERENCE: &str = "mqtt.redirect";

/// The key of what clients are subscribed to without asking.
pub const AUTO_SUBSCRIBE: &str = "mqtt.subscribe";

/// The key of how often the server tells how it is.
pub const SYS_INTERVAL: &str = "mqtt.sys_interval";

/// The key of the rules by which topics become other ones.
pub const TOPIC_REWRITE: &str = "mqtt.rewrite";

/// The key of what others are told of clients.
pub const CLIENT_EVENTS: &str = "mqtt.client_events";

/// The key of the topics whose messages are counted.
pub const TOPIC_METRICS: &str = "mqtt.topic_metrics";

/// Checks what is to be done for clients unasked.
///
/// # Errors
///
/// The key that is wrong, and what is wrong with it, as one sentence.
#[cfg(feature = "mqtt")]
pub fn check_clients(rules: &ClientRules) -> Result<(), (&'static str, String)> {
    mqtt::check(rules).map_err(|(which, message)| match which {
        mqtt::RulesError::Rewrites => (TOPIC_REWRITE, message),
        mqtt::RulesError::Events => (CLIENT_EVENTS, message),
    })
}

/// Nothing is done for anybody.
///
/// # Errors
///
/// None.
#[cfg(not(feature = "mqtt"))]
pub fn check_clients(_: &ClientRules) -> Result<(), (&'static str, String)> {
    Ok(())
}

/// The key of whether naming an unknown stream may create it.
pub const AUTO_CREATE_TOPICS: &str = "kafka.auto_create";

/// The key of the partitions of a stream made without a number.
pub const DEFAULT_PARTITIONS: &str = "kafka.default_partitions";

/// Keys in the sections of protocols, besides `listen`.
pub const KEYS: &[Key<Config>] = &[
    key!(
        Config,
        OptionalLimit<ConfigDuration>,
        "mqtt",
        "keep_alive",
        clients.max_keep_alive,
        "Longest keep alive of MQTT 5 clients; those that ask for more are told. `none` = whatever \
         they ask for."
    ),
    key!(
        Config,
        String,
        "mqtt",
        "redirect",
        clients.server_reference,
        "`host:port` of the server that clients are to use instead of this one: MQTT 5 clients are \
         told, older ones are refused. Empty = they are served here."
    ),
    key!(
        Config,
        Vec<String>,
        "mqtt",
        "subscribe",
        clients.auto_subscribe,
        "Topic filters that each client is subscribed to when it connects, with QoS 1, as if it had \
         asked. `${client}` is its client identifier, `${user}` its user; a name with `/`, `+` or `#` in it gets none \
         of those."
    ),
    key!(
        Config,
        OptionalLimit<ConfigDuration>,
        "mqtt",
        "sys_interval",
        clients.sys_interval,
        "How often the topics below `$SYS/broker` are published, at least 1s; `none` = never."
    ),
    key!(
        Config,
        BalanceStrategy,
        "mqtt",
        "shared_strategy",
        shared_subscriptions.strategy,
        "Which member of a shared subscription gets a message, among those that can take one: the next, \
         anyone, the one that has been there longest, the same one for all messages of a publisher or of \
         a topic, or the one with the fewest messages that it has not acknowledged."
    ),
    key!(
        Config,
        OptionalLimit<u32>,
        "mqtt",
        "queue_messages",
        shared_subscriptions.max_messages,
        "Messages that wait in one shared subscription, or in one queue of `$queue/`, at most. Beyond that \
         the oldest are dropped and counted."
    ),
    key!(
        Config,
        OptionalLimit<ByteSize>,
        "mqtt",
        "queue_bytes",
        shared_subscriptions.max_bytes,
        "The same in bytes of payload. With it, a start reads what waits."
    ),
    key!(
        Config,
        OptionalLimit<ConfigDuration>,
        "mqtt",
        "queue_unused",
        shared_subscriptions.expiry,
        "After so long without a subscription a queue of `$queue/` goes, with what waits in it."
    ),
    key!(
        Config,
        u32,
        "mqtt",
        "retained_messages",
        retained.max_messages,
        "Retained messages that are kept, at most. What is beyond is refused where the publisher can be \
         told (MQTT 5 with QoS 1 or 2), else delivered without being kept; both are counted."
    ),
    key!(
        Config,
        ByteSize,
        "mqtt",
        "retained_bytes",
        retained.max_bytes,
        "The same in bytes, with their topics; never more than a quarter of `memory.budget`."
    ),
    key!(
        Config,
        OptionalLimit<ConfigDuration>,
        "mqtt",
        "retained_expiry",
        retained.expiry,
        "How long retained messages are kept whose publisher gave no message expiry."
    ),
    key!(
        Config,
        Vec<String>,
        "mqtt",
        "rewrite",
        clients.topic_rewrite,
        "Rules by which topics become other ones, each `ACTION SOURCE REGEX DESTINATION`: for \
         `publish`, `subscribe` or `all`, the first rule whose source, a topic filter, covers the \
         topic. `$1` is what the first group matched, `%c` the client identifier, `%u` the user \
         name."
    ),
    key!(
        Config,
        Vec<String>,
        "mqtt",
        "client_events",
        clients.events,
        "What is told of clients below `$SYS/brokers/NODE/clients/CLIENT`: `connected`, \
         `disconnected`, `subscribed`, `unsubscribed`."
    ),
    key!(
        Config,
        Vec<String>,
        "mqtt",
        "topic_metrics",
        clients.topic_metrics,
        "Topic filters, at most 64, whose messages are counted in the metrics: those that came in, \
         went out and were dropped. Each costs a look at every message."
    ),
    key!(
        Config,
        String,
        "mqtt",
        "websocket_path",
        transport.websocket_path,
        "The path where clients ask for a WebSocket; empty = any."
    ),
    key!(
        Config,
        String,
        "kafka",
        "advertise",
        catalog.advertised_address,
        "`host:port` that clients are told to connect to; empty = the address that they used."
    ),
    key!(
        Config,
        String,
        "kafka",
        "tls_advertise",
        catalog.tls_advertised_address,
        "The same for clients that came over TLS."
    ),
    key!(
        Config,
        u32,
        "kafka",
        "default_partitions",
        catalog.default_partitions,
        "Partitions of a stream that is made without a number."
    ),
    key!(
        Config,
        bool,
        "kafka",
        "auto_create",
        catalog.auto_create_topics,
        "Whether naming an unknown topic may make it."
    ),
];

/// The keys of one `[[stream]]`.
pub const STREAM_KEYS: &[Key<StreamConfig>] = &[
    key!(StreamConfig, String, "stream", "name", name, "The name, as a Kafka topic name. Needed."),
    key!(
        StreamConfig,
        Vec<String>,
        "stream",
        "filters",
        filters,
        "The subjects that it captures, as MQTT topic filters. Empty = the one subject of its name."
    ),
    key!(
        StreamConfig,
        u32,
        "stream",
        "partitions",
        partitions,
        "Partitions; 0 = `kafka.default_partitions`."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ConfigDuration>,
        "stream",
        "max_age",
        max_age,
        "Age at which records go out of sight."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ByteSize>,
        "stream",
        "max_bytes",
        max_bytes,
        "Bytes per partition above which the oldest records go out of sight."
    ),
    key!(
        StreamConfig,
        OptionalLimit<u32>,
        "stream",
        "max_records",
        max_records,
        "Records per partition above which the oldest go out of sight."
    ),
    key!(
        StreamConfig,
        OptionalLimit<u32>,
        "stream",
        "max_per_subject",
        max_per_subject,
        "Records of one subject above which its oldest go out of sight, at most 64."
    ),
    key!(
        StreamConfig,
        bool,
        "stream",
        "refuse_when_full",
        discard,
        "What is beyond `max_bytes` or `max_records` is refused instead, and the oldest stay."
    ),
    key!(
        StreamConfig,
        bool,
        "stream",
        "until_consumed",
        retention_policy,
        "Records go out of sight once every durable session that reads the stream is done with \
         them. While there is none they stay."
    ),
    key!(
        StreamConfig,
        bool,
        "stream",
        "compact",
        compact,
        "Of each key only the newest record stays in sight; the key of a message without one is \
         its subject. `max_age`, `max_bytes` and `max_records` apply besides."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ConfigDuration>,
        "stream",
        "tombstones_for",
        delete_retention,
        "How long a record without a value stays after older ones of its key were removed, so \
         that readers hear of the removal."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ByteSize>,
        "stream",
        "max_message_bytes",
        max_message_bytes,
        "The largest message that the stream takes; `none` = `limits.message_bytes`."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ByteSize>,
        "stream",
        "held_bytes",
        max_pinned_bytes,
        "Bytes out of sight that one durable session or queue may go on holding; what is beyond \
         is lost to it and counted. What a queue holds is estimated from the average size of the \
         messages in sight, so a few large ones can take more. `none` = a tenth of `max_bytes`, or \
         1GiB."
    ),
    key!(
        StreamConfig,
        OptionalLimit<ConfigDuration>,
        "stream",
        "held_age",
        max_pinned_age,
        "How long it may hold what went out of sight. `none` = 7d."
    ),
    key!(
        StreamConfig,
        Durability,
        "stream",
        "durability",
        durability,
        "When the stream acknowledges what it takes: `durable` = once it is synced to the disk; \
         `async` = once it is written, which survives the end of the process but not a loss of \
         power; `memory` = at once, and a restart empties the stream. What a lasting queue is to \
         keep is synced all the same, but for `memory`. Cannot be changed."
    ),
];

/// A part of a configuration, for the reference page.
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

/// Whether a stream can have this name.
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

/// The space of MQTT's own topics, whose names begin with `$`.
pub const SYS_EXCHANGE: &str = "mqtt";

/// What makes a binding of this filter the same one as a client's, whose key says the same:
/// `[length: u8][key]`.
pub fn binding_identity(filter: &Filter) -> Option<Bytes> {
    let key = filter.to_amqp().ok()?;
    let length = u8::try_from(key.len()).ok()?;
    Some([&[length], &key[..]].concat().into())
}

/// What makes a queue with these limits the same one as a client's that asks for them.
#[cfg(feature = "amqp")]
pub fn queue_arguments(limits: &QueueOptions) -> Bytes {
    amqp::queue_arguments(limits)
}

/// No client declares queues.
#[cfg(not(feature = "amqp"))]
pub fn queue_arguments(_: &QueueOptions) -> Bytes {
    Bytes::new()
}

/// The columns of the field map with their names.
pub fn carriers(row: &Row) -> [(&'static str, &Carrier); 4] {
    [("mqtt", &row.mqtt), ("kafka", &row.kafka), ("nats", &row.nats), ("amqp", &row.amqp)]
}
