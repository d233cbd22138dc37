//! The configuration: one TOML file, every key optional; environment and flags go over it.
//!
//! ```text
//!  keys     every key once: name, meaning, kind of value; a section may have its own file (security)
//!  setting  the kinds of values and their text forms
//!  file     the walk over the file: values, and errors with their line
//!  profile  configurations that come with the server
//!  load     profile, file, environment, flags, in this order; where each value came from
//!  changes  what was changed while the server ran; goes over the file
//!  listen   the ways in to a protocol
//!  alarms, quota, security, shares, tls, traces   what belongs to a section or two
//!  check    what values must be together; gives what the server starts with
//!  show     the effective configuration, and the reference page
//! ```

mod alarms;
mod changes;
mod check;
mod effect;
mod file;
mod keys;
mod listen;
mod load;
mod login;
mod profile;
mod quota;
mod secret;
mod security;
mod setting;
mod shares;
mod show;
mod tls;
mod traces;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use protocol::Durability;

use crate::log::LogFormat;

pub use alarms::AlarmsConfig;
pub use changes::{ConfigHistory, HistoryEntry, ValueChange};
pub use check::ValidatedConfig;
pub use effect::ReloadMode;
pub(crate) use keys::key;
pub use keys::{KEYS, Key};
pub use listen::{
    Endpoint, Endpoints, Listeners, Networks, PortLimits, Ports, Transport, TransportConfig,
};
pub use load::{ConfigSources, LoadedConfig, ValueSources, load, reload};
pub use login::{AuthConfig, HttpAuthConfig, JwtConfig, LdapConfig, PasswordFileConfig};
pub use profile::PROFILES;
pub use quota::{AuditConfig, PortRates, QuotaConfig};
pub use secret::Secret;
pub use security::{Anonymous, CertificateUser, PortTenants, SecurityConfig};
pub use setting::{Addresses, ByteSize, ConfigDuration, ConfigValue, EngineKind, OptionalLimit};
pub use shares::{RetainedConfig, SharedQueueConfig};
pub use show::{differences, is_key, reference, show, values};
pub use tls::{ClientCertificates, TlsConfig, TlsVersion};
pub use traces::TracingConfig;

/// A protocol of the registry, as far as the configuration knows it.
#[derive(Clone, Copy, Debug)]
pub struct ProtocolSection {
    /// Its name.
    pub name: &'static str,
    /// The usual port.
    pub port: u16,
    /// Whether it is spoken over WebSocket.
    pub websocket: bool,
    /// Whether it is spoken over QUIC.
    pub quic: bool,
}

/// All values.
#[derive(Clone, Debug)]
pub struct Config {
    /// The data folder.
    pub data_dir: PathBuf,
    /// `[node]`.
    pub node: NodeConfig,
    /// `[limits]`.
    pub limits: LimitsConfig,
    /// `[storage]`.
    pub storage: StorageConfig,
    /// `http.listen`.
    pub http: Addresses,
    /// Where each protocol is spoken, in the order of the registry.
    pub listen: Vec<Listeners>,
    /// `http.tls_listen`.
    pub http_tls: Addresses,
    /// What holds for clients that come through something else.
    pub transport: TransportConfig,
    /// `[tls]`.
    pub tls: TlsConfig,
    /// What clients are told about streams and where to find them.
    pub catalog: CatalogConfig,
    /// `[default_stream]`.
    pub default_stream: DefaultStreamConfig,
    /// `[memory]`.
    pub memory: MemoryConfig,
    /// `[security]`.
    pub security: SecurityConfig,
    /// Where users are known besides.
    pub auth: AuthConfig,
    /// `[alarms]`.
    pub alarms: AlarmsConfig,
    /// `[quota]`.
    pub quota: QuotaConfig,
    /// `[audit]`.
    pub audit: AuditConfig,
    /// `[traces]`.
    pub tracing: TracingConfig,
    /// What clients are told, where their protocol can say so.
    pub clients: ClientConfig,
    /// What holds for subscriptions that share.
    pub shared_subscriptions: SharedQueueConfig,
    /// What last values may take.
    pub retained: RetainedConfig,
    /// `[[stream]]`.
    pub streams: Vec<StreamConfig>,
}

/// `[node]`.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// I/O threads, 0 = by cores.
    pub workers: u32,
    /// Log filter.
    pub log_level: String,
    /// How log lines look.
    pub log_format: LogFormat,
}

/// `[limits]`.
#[derive(Clone, Debug)]
pub struct LimitsConfig {
    /// Largest payload.
    pub max_message_bytes: ByteSize,
    /// Most headers.
    pub max_headers: u32,
    /// Most connections.
    pub max_connections: u32,
    /// Most connections to certain ports.
    pub max_connections_per_port: PortLimits,
    /// Rates of connections to certain ports.
    pub rate_limits_per_port: PortRates,
    /// Requests in flight.
    pub max_inflight_requests: u32,
    /// Live bytes waiting.
    pub max_pending_bytes: ByteSize,
    /// Messages waiting in a session.
    pub max_queued_messages: u32,
    /// Subscriptions of one connection.
    pub max_subscriptions: u32,
}

/// What clients are told, where their protocol can say so.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// The longest keep alive.
    pub max_keep_alive: OptionalLimit<ConfigDuration>,
    /// The server that they are to use instead.
    pub server_reference: String,
    /// What they are subscribed to without asking.
    pub auto_subscribe: Vec<String>,
    /// How often they are told how the server is.
    pub sys_interval: OptionalLimit<ConfigDuration>,
    /// Rules by which their topics become other ones.
    pub topic_rewrite: Vec<String>,
    /// What of them others are told.
    pub events: Vec<String>,
    /// Topic filters whose messages are counted.
    pub topic_metrics: Vec<String>,
}

impl ClientConfig {
    /// The same as a duration.
    pub fn sys_interval(&self) -> Option<Duration> {
        self.sys_interval.0.map(|span| Duration::from_millis(span.0))
    }
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            max_keep_alive: OptionalLimit(None),
            server_reference: String::new(),
            auto_subscribe: Vec::new(),
            sys_interval: OptionalLimit(Some(ConfigDuration(10_000))),
            topic_rewrite: Vec::new(),
            events: Vec::new(),
            topic_metrics: Vec::new(),
        }
    }
}

/// `[storage]`.
#[derive(Clone, Debug)]
pub struct StorageConfig {
    /// Which engine.
    pub engine: EngineKind,
    /// Size of a segment file.
    pub segment_bytes: ByteSize,
    /// Free segments kept ready.
    pub preallocated_segments: u32,
    /// Bytes waiting to be written.
    pub max_pending_bytes: ByteSize,
    /// Newest batches in memory.
    pub tail_cache_bytes: ByteSize,
    /// Indexes in memory.
    pub index_cache_bytes: ByteSize,
    /// Full segments that may wait.
    pub flush_threshold_segments: u32,
    /// Bytes copied in a second.
    pub flush_bytes_per_second: OptionalLimit<ByteSize>,
    /// What is worth a file of its own.
    pub dedicated_file_min_bytes: ByteSize,
    /// Rows that are worth a checkpoint.
    pub checkpoint_rows: u32,
    /// When asynchronous appends are synced.
    pub sync_interval: ConfigDuration,
    /// When lazy writes are written.
    pub ack_write_interval: ConfigDuration,
    /// When they are synced.
    pub ack_sync_interval: ConfigDuration,
}

impl Default for StorageConfig {
    fn default() -> Self {
        Self {
            engine: EngineKind::Journal,
            segment_bytes: ByteSize(64 << 20),
            preallocated_segments: 3,
            max_pending_bytes: ByteSize(64 << 20),
            tail_cache_bytes: ByteSize(16 << 20),
            index_cache_bytes: ByteSize(16 << 20),
            flush_threshold_segments: 4,
            flush_bytes_per_second: OptionalLimit(Some(ByteSize(256 << 20))),
            dedicated_file_min_bytes: ByteSize(4 << 20),
            checkpoint_rows: 100_000,
            sync_interval: ConfigDuration(50),
            ack_write_interval: ConfigDuration(50),
            ack_sync_interval: ConfigDuration(1_000),
        }
    }
}

/// What clients are told about streams and where to find them.
#[derive(Clone, Debug)]
pub struct CatalogConfig {
    /// `host:port`, or empty.
    pub advertised_address: String,
    /// The same over TLS.
    pub tls_advertised_address: String,
    /// Partitions by default.
    pub default_partitions: u32,
    /// Whether naming makes.
    pub auto_create_topics: bool,
}

/// `[default_stream]`.
#[derive(Clone, Debug)]
pub struct DefaultStreamConfig {
    /// Partitions.
    pub partitions: u32,
    /// Age bound.
    pub max_age: OptionalLimit<ConfigDuration>,
    /// Size bound.
    pub max_bytes: OptionalLimit<ByteSize>,
    /// When it acknowledges.
    pub durability: Durability,
}

/// `[memory]`.
#[derive(Clone, Debug)]
pub struct MemoryConfig {
    /// Bytes that the server may use, none = half of what there is.
    pub budget: OptionalLimit<ByteSize>,
}

/// One `[[stream]]`.
#[derive(Clone, Debug)]
pub struct StreamConfig {
    /// Its name.
    pub name: String,
    /// What it captures, as MQTT topic filters.
    pub filters: Vec<String>,
    /// Partitions, 0 = by default.
    pub partitions: u32,
    /// Age bound.
    pub max_age: OptionalLimit<ConfigDuration>,
    /// Size bound of a partition.
    pub max_bytes: OptionalLimit<ByteSize>,
    /// Bound of records of a partition.
    pub max_records: OptionalLimit<u32>,
    /// Bound of records of one subject.
    pub max_per_subject: OptionalLimit<u32>,
    /// Whether what is beyond the bounds is refused.
    pub discard: bool,
    /// Whether records go once all cursors are done with them.
    pub retention_policy: bool,
    /// Whether keys are compacted.
    pub compact: bool,
    /// How long tombstones stay.
    pub delete_retention: OptionalLimit<ConfigDuration>,
    /// The largest message.
    pub max_message_bytes: OptionalLimit<ByteSize>,
    /// Bytes that a holder may hold.
    pub max_pinned_bytes: OptionalLimit<ByteSize>,
    /// How long it may.
    pub max_pinned_age: OptionalLimit<ConfigDuration>,
    /// When it acknowledges.
    pub durability: Durability,
    /// Where it is declared.
    pub source: ValueSource,
    /// Where each of its keys stands.
    pub key_sources: Vec<(&'static str, ValueSource)>,
}

impl Config {
    /// What holds when nothing is configured.
    pub fn defaults(sections: &[ProtocolSection]) -> Self {
        Self {
            data_dir: PathBuf::from("./data"),
            node: NodeConfig {
                workers: 0,
                log_level: "info".to_owned(),
                log_format: LogFormat::Text,
            },
            limits: LimitsConfig {
                max_message_bytes: ByteSize(1 << 20),
                max_headers: 1024,
                max_connections: 65_536,
                max_connections_per_port: PortLimits::default(),
                rate_limits_per_port: PortRates::default(),
                max_inflight_requests: 1_000,
                max_pending_bytes: ByteSize(8 << 20),
                max_queued_messages: 1_000,
                max_subscriptions: 100_000,
            },
            storage: StorageConfig::default(),
            http: loopback_addresses(8088),
            listen: sections.iter().map(|section| default_listeners(section.port)).collect(),
            http_tls: Addresses::default(),
            transport: TransportConfig::default(),
            tls: TlsConfig::default(),
            catalog: CatalogConfig {
                advertised_address: String::new(),
                tls_advertised_address: String::new(),
                default_partitions: 1,
                auto_create_topics: true,
            },
            default_stream: DefaultStreamConfig {
                partitions: 8,
                max_age: OptionalLimit(Some(ConfigDuration(7 * 86_400_000))),
                max_bytes: OptionalLimit(Some(ByteSize(10 << 30))),
                durability: Durability::Durable,
            },
            memory: MemoryConfig { budget: OptionalLimit(None) },
            security: SecurityConfig::default(),
            auth: AuthConfig::default(),
            alarms: AlarmsConfig::default(),
            quota: QuotaConfig::default(),
            audit: AuditConfig::default(),
            tracing: TracingConfig::default(),
            clients: ClientConfig::default(),
            shared_subscriptions: SharedQueueConfig::default(),
            retained: RetainedConfig::default(),
            streams: Vec::new(),
        }
    }
}

impl StreamConfig {
    fn new(source: ValueSource) -> Self {
        Self {
            name: String::new(),
            filters: Vec::new(),
            partitions: 0,
            max_age: OptionalLimit(None),
            max_bytes: OptionalLimit(None),
            max_records: OptionalLimit(None),
            max_per_subject: OptionalLimit(None),
            discard: false,
            retention_policy: false,
            compact: false,
            delete_retention: OptionalLimit(Some(ConfigDuration(protocol::DELETE_RETENTION_MS))),
            max_message_bytes: OptionalLimit(None),
            max_pinned_bytes: OptionalLimit(None),
            max_pinned_age: OptionalLimit(None),
            durability: Durability::Durable,
            source,
            key_sources: Vec::new(),
        }
    }
}

fn loopback_addresses(port: u16) -> Addresses {
    let hosts = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
    Addresses(hosts.into_iter().map(|host| SocketAddr::new(host, port)).collect())
}

fn default_listeners(port: u16) -> Listeners {
    let mut listeners = Listeners::default();
    listeners[Transport::Plain] = loopback_addresses(port).into();
    listeners
}

/// Where a value or an error stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueSource {
    /// In a file, at a line.
    File(String, usize),
    /// In an environment variable.
    Environment(String),
    /// In a flag, as written.
    Flag(String),
    /// Changed while the server ran.
    AdminApi,
    /// Nowhere: it is the default.
    Default,
}

impl fmt::Display for ValueSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(name, line) => write!(f, "{name}:{line}"),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::Flag(flag) => f.write_str(flag),
            Self::AdminApi => f.write_str("changed over the HTTP API"),
            Self::Default => f.write_str("default"),
        }
    }
}

/// What is wrong with the configuration: one line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{origin}: {message}")]
pub struct ConfigError {
    /// Where.
    pub origin: ValueSource,
    /// What, with the key and what to write instead.
    pub message: String,
}
