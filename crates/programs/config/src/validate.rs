//! Range and consistency checks, and the conversion of values to the types that the server uses.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use broker_api::{ClientRules, StreamDeclaration};
use bytes::Bytes;
use driver::TOPICS_MAX;
use driver::otel::Endpoint;
use model::filter::Filter;
use model::limits::{Limits, MESSAGE_BYTES_MAX, PARTITIONS_MAX};
use security::TenantName;

use super::load::LoadedConfig;
use super::sections::protocols;
use super::sections::stream::is_stream_name;
use super::value::Addresses;
use super::{
    Config, ConfigError, Endpoints, ProtocolListener, ProtocolSection, StreamConfig, Table,
};
use crate::{spelling, stream_settings};

/// The key of the message size limit.
const MAX_MESSAGE_BYTES: &str = "limits.max_message_bytes";

/// The memory budget must be this many times the size of a message, which exists in several copies
/// while it is received, stored and retained.
const BUDGET_PER_MESSAGE: u64 = 8;
/// The same for the messages of a transaction, which are copied while they are committed.
const BUDGET_PER_TRANSACTION: u64 = 4;

/// A registry holds this many times the versions of one subject, so that no subject can fill it.
const SCHEMAS_PER_VERSION: usize = 20;

/// The lowest limit of a subject's versions, so that a subject of a small registry can evolve.
const VERSION_LIMIT_MIN: usize = 100;

/// Returns the size of the largest message that a memory budget allows, which is at least 1 MiB.
fn message_bytes_within(budget: u64) -> u64 {
    (budget / BUDGET_PER_MESSAGE).max(1 << 20)
}

/// Validated values in the form in which the server uses them.
#[derive(Clone, Debug)]
pub struct ValidatedConfig {
    /// The limits of all protocol sessions.
    pub limits: Limits,
    /// Number of I/O threads.
    pub workers: u16,
    /// The advertised host and port.
    pub advertised_address: Option<(String, u16)>,
    /// The `host:port` to which clients are redirected.
    pub server_reference: Option<String>,
    /// Topic rewrite rules and client events.
    pub clients: ClientRules,
    /// Topics whose messages are counted.
    pub topics: Vec<Filter>,
    /// The tenants of `security.separate_protocols`, by the index of the protocol's section.
    pub protocol_tenants: BTreeMap<u8, TenantName>,
    /// Declared streams.
    pub streams: Vec<StreamDeclaration>,
    /// The log filter.
    pub log: tracing_subscriber::filter::Targets,
    /// The OTLP endpoint, if tracing is enabled.
    pub otlp_endpoint: Option<Endpoint>,
    /// The listeners that other hosts can reach, as `section address`, and whether each is
    /// encrypted.
    pub remote: Vec<(String, bool)>,
    /// Whether a protocol has a listener that only this host can reach.
    pub has_local_listener: bool,
}

impl LoadedConfig {
    /// Validates the configuration. `cores` determines the default number of I/O threads.
    ///
    /// # Errors
    ///
    /// Returns the first [`ConfigError`], with the source of the invalid key.
    pub fn check(
        &self,
        sections: &[ProtocolSection],
        cores: usize,
    ) -> Result<ValidatedConfig, ConfigError> {
        let config = &self.config;
        self.check_ranges()?;
        self.check_message_size()?;
        self.check_tls(sections)?;
        self.check_transport()?;
        #[cfg(feature = "standard")]
        self.check_object_storage()?;
        // These conversions run only for their errors.
        super::pipeline_plans(config)?;
        super::import_rules(config)?;
        #[cfg(feature = "standard")]
        super::connector_definitions(config)?;
        self.check_node()?;
        self.check_cluster()?;
        self.check_jetstream()?;
        #[cfg(feature = "standard")]
        self.check_agents()?;
        self.check_sync()?;
        self.check_leafnode()?;
        let limits = self.session_limits()?;
        self.check_subscriptions()?;
        self.check_http_and_history()?;

        let workers = match config.node.workers {
            0 => u32::try_from(cores / 2).unwrap_or(u32::MAX).clamp(1, 64),
            given => given,
        };
        let redirect = &config.clients.server_reference;
        Ok(ValidatedConfig {
            limits,
            workers: u16::try_from(workers).unwrap_or(u16::MAX),
            advertised_address: self
                .host_and_port(protocols::ADVERTISED_ADDRESS, &config.topics.advertised_address)?,
            server_reference: self
                .host_and_port(protocols::SERVER_REFERENCE, redirect)?
                .map(|_| redirect.clone()),
            clients: self.clients()?,
            topics: self.topics()?,
            protocol_tenants: self.protocol_tenants(sections)?,
            streams: config
                .streams
                .iter()
                .map(|table| declaration(table, config))
                .collect::<Result<_, _>>()?,
            log: config.node.log_level.parse().map_err(|_| {
                let found = &config.node.log_level;
                self.invalid(
                    "node.log_level",
                    &format!("expected a level such as info, found {found:?}"),
                )
            })?,
            otlp_endpoint: self.endpoint()?,
            remote: self.remote(sections),
            has_local_listener: self.has_local_listener(),
        })
    }

    /// Validates `security.separate_protocols`, and returns the tenant of each affected section.
    fn protocol_tenants(
        &self,
        sections: &[ProtocolSection],
    ) -> Result<BTreeMap<u8, TenantName>, ConfigError> {
        const KEY: &str = "security.separate_protocols";

        let chosen = &self.config.security.separate_protocols;
        let all = || sections.iter().map(|section| protocols::protocol_of_section(section.name));
        for name in chosen {
            if !all().any(|protocol| protocol == name) {
                let known = Vec::from_iter(all().collect::<BTreeSet<_>>()).join(", ");
                return Err(self.invalid(KEY, &format!("expected any of {known}, found {name:?}")));
            }
            if name == protocols::PROTOCOL_OF_LEAF_LINKS && self.config.remote().is_some() {
                let message = format!(
                    "cannot contain {name}, because the link to the hub serves the default \
                     tenant; list the other protocols instead"
                );
                return Err(self.invalid(KEY, &message));
            }
        }

        let mut tenants = BTreeMap::new();
        for (index, protocol) in (0..).zip(all()) {
            if chosen.iter().any(|name| name == protocol) {
                tenants.insert(index, TenantName::of_protocol(protocol));
            }
        }
        Ok(tenants)
    }

    /// Returns the limits of all protocol sessions.
    fn session_limits(&self) -> Result<Limits, ConfigError> {
        let config = &self.config;
        let mut limits = Limits::default();
        limits.max_message_bytes = to_usize(config.limits.max_message_bytes.0);
        limits.max_record_bytes = to_usize(config.topics.max_message_bytes.0);
        limits.max_payload_bytes = to_usize(config.pub_sub.max_message_bytes.0);
        limits.slow_consumer_bytes = to_usize(config.pub_sub.max_pending_bytes.0);
        limits.max_headers = config.limits.max_headers as usize;
        limits.max_pending_bytes = to_usize(config.limits.max_pending_bytes.0);
        limits.max_queued_messages = config.limits.max_queued_messages as usize;
        limits.max_subscriptions = config.limits.max_subscriptions as usize;
        limits.max_captured_subjects = config.limits.max_captured_subjects as usize;
        limits.max_filter_views = config.limits.max_filter_views as usize;
        limits.max_tenants = config.limits.max_tenants as usize;
        limits.max_partitions = config.limits.max_partitions as usize;
        limits.max_policies = config.limits.max_policies as usize;
        limits.max_stream_subscriptions = config.limits.max_stream_subscriptions as usize;
        limits.max_queue_references = config.limits.max_queue_references as usize;
        set_group_size(&mut limits, config.limits.max_group_members);
        limits.max_group_offsets = config.limits.max_group_offsets as usize;
        limits.max_schemas = config.limits.max_schemas as usize;
        limits.max_schema_versions =
            (limits.max_schemas / SCHEMAS_PER_VERSION).max(VERSION_LIMIT_MIN);
        limits.max_keep_alive_secs = self.keep_alive_secs()?;
        limits.max_session_expiry_ms = config.limits.max_session_expiry.0.map(|span| span.0);
        limits.max_session_backlog_bytes = config.limits.max_session_backlog.0.map(|size| size.0);

        limits.drops_offline_backlogs = config.limits.drop_offline_backlogs;
        // With a tier, the oldest records are not on the disk, so their loss would free nothing.
        if config.has_tier() {
            limits.drops_offline_backlogs = false;
        }

        // If the operator has set this key, it also limits how long a new record is exempt from
        // compaction.
        let has_erasure_limit = self.source("storage.erase_within").is_chosen();
        limits.max_spared_ms = has_erasure_limit.then_some(config.storage.erase_within.0);
        Ok(limits)
    }

    /// Validates the automatic subscriptions and the interval of the `$SYS` topics.
    fn check_subscriptions(&self) -> Result<(), ConfigError> {
        let config = &self.config;
        for text in &config.clients.auto_subscribe {
            let named = text.replace("${client}", "client").replace("${user}", "user");
            spelling::slash_filter(&named)
                .map_err(|message| self.invalid(protocols::AUTO_SUBSCRIBE, &message))?;
        }
        if config.clients.sys_interval.0.is_some_and(|span| span.0 < 1000) {
            return Err(self.invalid(protocols::SYS_INTERVAL, "expected at least 1s, or \"none\""));
        }
        Ok(())
    }

    /// Validates the name, the address for name server clients and the times of lame duck mode.
    fn check_node(&self) -> Result<(), ConfigError> {
        let address = &self.config.remoting.advertised_address;
        self.host_and_port(protocols::REMOTING_ADVERTISED_ADDRESS, address)?;
        if self.config.rocketmq.max_delay.0.is_some_and(|delay| delay.0 > 366 * 86_400_000) {
            return Err(self.invalid(protocols::MAX_DELAY, "must be at most 366d"));
        }

        let node = &self.config.node;
        let has_space =
            node.name.contains(|letter: char| letter.is_whitespace() || letter.is_control());
        if has_space || !(1..=255).contains(&node.name.len()) {
            return Err(self.invalid("node.name", "expected 1 to 255 bytes without spaces"));
        }
        if node.lame_duck_duration.0 < node.lame_duck_grace_period.0 {
            let message = "expected at least node.lame_duck_grace_period, which it includes";
            return Err(self.invalid("node.lame_duck_duration", message));
        }
        Ok(())
    }

    /// Validates `[http]` and `[history]`.
    fn check_http_and_history(&self) -> Result<(), ConfigError> {
        if self.config.http.session_idle_timeout.0 == 0 {
            return Err(self.invalid("http.session_idle_timeout", "must be greater than 0"));
        }

        let mut origins = self.config.http.allowed_origins.iter();
        if let Some(text) = origins.find(|text| !crate::sections::http::is_origin(text)) {
            let message = format!(
                "{text:?} is not an origin such as \"https://app.example\"; omit the path, the \
                 final slash and a default port, and list each origin instead of a wildcard"
            );
            return Err(self.invalid("http.allowed_origins", &message));
        }

        let url = &self.config.http.public_url;
        if !(url.is_empty() || url.starts_with("http://") || url.starts_with("https://")) {
            return Err(self.invalid("http.public_url", "it must begin with http:// or https://"));
        }

        let prefix = &self.config.http.path_prefix;
        if !prefix.is_empty() && !crate::is_path_prefix(prefix) {
            let message = "must be a path such as \"/mq\", without a final slash, whose segments \
                           consist of letters, digits and the characters - . _ ~";
            return Err(self.invalid("http.path_prefix", message));
        }
        let own_paths = ["a2a", "api", "assets", "health", "mcp", "metrics", "schema-registry"];
        if prefix.split('/').nth(1).is_some_and(|first| own_paths.contains(&first)) {
            let message = "must not begin with the path of one of the server's endpoints";
            return Err(self.invalid("http.path_prefix", message));
        }

        if !(100..=600_000).contains(&self.config.history.interval.0) {
            return Err(self.invalid("history.interval", "must be between 100 ms and 10 minutes"));
        }
        if self.config.history.client_max_age.0 < 1_000 {
            return Err(self.invalid("history.client_max_age", "must be at least 1 second"));
        }
        if self.config.http.management_port > u16::MAX.into() {
            return Err(self.invalid("http.management_port", "must be at most 65535"));
        }

        if self.config.http.management_port != 0 && !cfg!(feature = "standard") {
            let message = "the edge build has no management API; remove the setting, or use the \
                           standard build";
            return Err(self.invalid("http.management_port", message));
        }
        if !cfg!(feature = "standard") && !self.config.http.console_dir.is_empty() {
            let message = "the edge build has no web console; remove the setting, or use the \
                           standard build";
            return Err(self.invalid("http.console_dir", message));
        }
        Ok(())
    }

    /// Reduces the limits that a memory budget of `budget` bytes cannot hold, and logs a reduced
    /// message size. The budget can depend on the machine, so [`Self::check`] cannot do this.
    pub fn fit_to_budget(&self, limits: &mut Limits, budget: u64) {
        let max_bytes = to_usize(message_bytes_within(budget));
        if limits.max_message_bytes > max_bytes {
            limits.max_message_bytes = max_bytes;
            tracing::info!(
                "reducing {MAX_MESSAGE_BYTES} to {max_bytes}, because memory.budget is {budget} \
                 bytes"
            );
        }

        if limits.slow_consumer_bytes == Limits::default().slow_consumer_bytes {
            limits.slow_consumer_bytes = limits.slow_consumer_bytes.min(max_bytes);
        }
        limits.max_transaction_bytes =
            limits.max_transaction_bytes.min(to_usize(budget / BUDGET_PER_TRANSACTION));

        // A request must fit one record of the maximum size with its key and headers.
        let min_request_bytes = 2 * limits.record_limit().bytes;
        limits.max_request_bytes = limits.max_request_bytes.min(max_bytes.max(min_request_bytes));
    }

    /// Rejects a configured message size that the budget or the general limit does not allow. A
    /// default value always passes, because it is reduced to fit when the limits are built.
    fn check_message_size(&self) -> Result<(), ConfigError> {
        let Config { limits, topics, pub_sub, .. } = &self.config;
        let budget = self.config.memory.budget.0.map_or(u64::MAX, |size| size.0);
        let defaults = Limits::default();
        let sizes = [
            (MAX_MESSAGE_BYTES, limits.max_message_bytes.0, defaults.max_message_bytes),
            (protocols::MAX_RECORD_BYTES, topics.max_message_bytes.0, defaults.max_record_bytes),
            (protocols::MAX_PAYLOAD_BYTES, pub_sub.max_message_bytes.0, defaults.max_payload_bytes),
        ];

        for (key, size, default) in sizes {
            if to_usize(size) == default {
                continue;
            }
            let remedy = if size > message_bytes_within(budget) {
                format!("memory.budget to at least {}", size * BUDGET_PER_MESSAGE)
            } else if size > limits.max_message_bytes.0 {
                format!("{MAX_MESSAGE_BYTES} to at least {size}")
            } else {
                continue;
            };
            return Err(
                self.invalid(key, &format!("{size} is too large; lower it, or raise {remedy}"))
            );
        }
        Ok(())
    }

    fn clients(&self) -> Result<ClientRules, ConfigError> {
        let keys = &self.config.clients;
        let rules = ClientRules {
            rewrites: keys.topic_rewrite.clone(),
            events: keys.client_events.clone(),
        };
        // The second word of a rewrite rule is a topic filter.
        for source in rules.rewrites.iter().filter_map(|rule| rule.split_whitespace().nth(1)) {
            spelling::reject_foreign_wildcards(source)
                .map_err(|message| self.invalid(protocols::TOPIC_REWRITE, &message))?;
        }
        protocols::check_clients(&rules).map_err(|(key, message)| self.invalid(key, &message))?;
        Ok(rules)
    }

    fn topics(&self) -> Result<Vec<Filter>, ConfigError> {
        let texts = &self.config.clients.topic_metrics;
        let invalid = |message: String| self.invalid(protocols::TOPIC_METRICS, &message);
        if texts.len() > TOPICS_MAX {
            return Err(invalid(format!(
                "expected at most {TOPICS_MAX} filters, found {}",
                texts.len()
            )));
        }
        texts.iter().map(|text| spelling::slash_filter(text).map_err(invalid)).collect()
    }

    pub(super) fn invalid(&self, path: &str, message: &str) -> ConfigError {
        ConfigError { origin: self.source(path), message: format!("{path}: {message}") }
    }

    /// Checks that the numeric keys are within their ranges. Durations are in milliseconds.
    fn check_ranges(&self) -> Result<(), ConfigError> {
        let config = &self.config;
        let Config { limits, topics, pub_sub, .. } = config;
        let kib: u64 = 1 << 10;
        let mib: u64 = 1 << 20;

        let ranges: &[(&str, u64, RangeInclusive<u64>)] = &[
            ("node.workers", config.node.workers.into(), 0..=64),
            (MAX_MESSAGE_BYTES, limits.max_message_bytes.0, 1..=MESSAGE_BYTES_MAX as u64),
            (protocols::MAX_RECORD_BYTES, topics.max_message_bytes.0, 1..=8 * mib),
            (protocols::MAX_PAYLOAD_BYTES, pub_sub.max_message_bytes.0, 1..=64 * mib),
            (protocols::SLOW_CONSUMER_BYTES, pub_sub.max_pending_bytes.0, 64 * kib..=4096 * mib),
            (protocols::TLS_FIRST_TIMEOUT, pub_sub.tls_first_timeout.0, 0..=5_000),
            ("http.max_connections", config.http.max_connections.into(), 16..=1_000_000),
            ("limits.max_headers", limits.max_headers.into(), 16..=65_536),
            ("limits.max_connections", limits.max_connections.into(), 1..=4_000_000),
            ("limits.max_pending_bytes", limits.max_pending_bytes.0, 64 * kib..=4096 * mib),
            ("limits.max_queued_messages", limits.max_queued_messages.into(), 1..=1_000_000),
            ("limits.max_subscriptions", limits.max_subscriptions.into(), 1..=10_000_000),
            ("limits.max_partitions", limits.max_partitions.into(), 1..=PARTITIONS_MAX.into()),
            (
                "limits.max_stream_subscriptions",
                limits.max_stream_subscriptions.into(),
                0..=500_000,
            ),
            (protocols::DEFAULT_PARTITIONS, topics.default_partitions.into(), 1..=1_000),
            (protocols::MAX_LISTED_SUBJECTS, topics.max_listed_subjects.into(), 0..=100_000),
            (protocols::INITIAL_REBALANCE_DELAY, topics.initial_rebalance_delay.0, 0..=300_000),
            (
                protocols::MIN_SESSION_TIMEOUT,
                topics.min_session_timeout.0,
                1..=protocols::SESSION_TIMEOUT_MS_MAX,
            ),
            ("default_stream.partitions", config.default_stream.partitions.into(), 1..=1_000),
        ];

        self.within(ranges)?;
        self.check_storage_ranges()
    }

    fn check_storage_ranges(&self) -> Result<(), ConfigError> {
        let storage = &self.config.storage;
        let mib: u64 = 1 << 20;
        // Without a limit, the lowest valid rate is checked in its place.
        let rate = storage.flush_bytes_per_second.0.map_or(mib, |size| size.0);

        self.within(&[
            ("storage.segment_bytes", storage.segment_bytes.0, mib..=1024 * mib),
            ("storage.preallocated_segments", storage.preallocated_segments.into(), 0..=64),
            ("storage.max_pending_bytes", storage.max_pending_bytes.0, 16 * mib..=16_384 * mib),
            ("storage.cache_bytes", storage.cache_bytes.0, mib / 2..=131_072 * mib),
            (
                "storage.flush_threshold_segments",
                storage.flush_threshold_segments.into(),
                2..=1_000,
            ),
            ("storage.flush_bytes_per_second", rate, mib..=65_536 * mib),
            ("storage.scan_bytes_per_second", storage.scan_bytes_per_second.0, 0..=1024 * mib),
            (
                "storage.dedicated_file_min_bytes",
                storage.dedicated_file_min_bytes.0,
                64 << 10..=1024 * mib,
            ),
            ("storage.erase_within", storage.erase_within.0, 1_000..=3_650 * 86_400_000),
            ("storage.sync_interval", storage.sync_interval.0, 1..=60_000),
        ])
    }

    /// Checks a table of keys, each with its value and its valid range.
    pub(super) fn within(
        &self,
        ranges: &[(&str, u64, RangeInclusive<u64>)],
    ) -> Result<(), ConfigError> {
        for (path, value, range) in ranges {
            if !range.contains(value) {
                let low = range.start();
                let high = range.end();
                let message = format!("expected {low} to {high}, found {value}");
                return Err(self.invalid(path, &message));
            }
        }
        Ok(())
    }

    fn keep_alive_secs(&self) -> Result<Option<u16>, ConfigError> {
        let Some(span) = self.config.clients.max_keep_alive.0 else { return Ok(None) };
        let secs = u16::try_from(span.0 / 1000).ok().filter(|secs| *secs > 0);
        let bad = || self.invalid(protocols::MAX_KEEP_ALIVE, "expected 1s to 65535s");
        secs.map(Some).ok_or_else(bad)
    }

    /// Parses the `host:port` in a key. Returns `None` if the text is empty.
    pub(super) fn host_and_port(
        &self,
        key: &str,
        text: &str,
    ) -> Result<Option<(String, u16)>, ConfigError> {
        if text.is_empty() {
            return Ok(None);
        }

        let bad = || self.invalid(key, &format!("expected host:port, found {text:?}"));
        crate::value::host_and_port(text).map(Some).ok_or_else(bad)
    }

    fn has_local_listener(&self) -> bool {
        self.config.listeners().into_iter().any(|listener| {
            let Endpoints(endpoints) = listener.endpoints;
            endpoints.iter().any(|endpoint| endpoint.is_local())
        })
    }

    /// Returns the value of [`ValidatedConfig::remote`].
    fn remote(&self, sections: &[ProtocolSection]) -> Vec<(String, bool)> {
        let config = &self.config;
        let mut remote = Vec::new();
        for ProtocolListener { protocol, transport, endpoints: Endpoints(endpoints) } in
            config.listeners()
        {
            let name = sections.get(protocol).map_or("", |section| section.name);
            for endpoint in endpoints.iter().filter(|endpoint| !endpoint.is_local()) {
                remote.push((format!("{name} {endpoint}"), transport.is_encrypted()));
            }
        }

        let http = [(&config.http.listen, false), (&config.http.tls_listen, true)];
        for (Addresses(addresses), is_encrypted) in http {
            for address in addresses.iter().filter(|address| !address.ip().is_loopback()) {
                remote.push((format!("http {address}"), is_encrypted));
            }
        }
        remote
    }
}

/// Sets the limit of a group's members. The other limits of its size grow in proportion, but do not
/// fall below their defaults, because a few members can have many partitions.
fn set_group_size(limits: &mut Limits, members: u32) {
    let defaults = Limits::default();
    let default_members = defaults.max_group_members as u64;
    let scale = |default: usize| {
        to_usize(default as u64 * u64::from(members) / default_members).max(default)
    };

    limits.max_group_members = members as usize;
    limits.max_assigned_group_members =
        scale(defaults.max_assigned_group_members).min(limits.max_group_members);
    limits.max_group_bytes = scale(defaults.max_group_bytes);
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Validates a `[[stream]]` table, and converts it.
fn declaration(
    table: &Table<StreamConfig>,
    config: &Config,
) -> Result<StreamDeclaration, ConfigError> {
    let stream = &table.values;
    let invalid = |key: &str, message: String| table.invalid(key, message);
    if stream.name.is_empty() {
        return Err(invalid("name", "the name is required".to_owned()));
    }
    if !is_stream_name(&stream.name) {
        let message = "at most 249 letters, digits, '.', '_' and '-'";
        return Err(invalid("name", format!("expected {message}, found {:?}", stream.name)));
    }
    if stream.partitions > 1_000 {
        let found = stream.partitions;
        return Err(invalid("partitions", format!("expected 0 to 1000, found {found}")));
    }

    let filter =
        |text: &String| spelling::filter(text).map_err(|message| invalid("filters", message));
    let mut declaration = StreamDeclaration {
        name: Bytes::copy_from_slice(stream.name.as_bytes()),
        filters: stream.filters.iter().map(filter).collect::<Result<_, _>>()?,
        partitions: stream.partitions,
        durability: stream.durability,
        ..StreamDeclaration::default()
    };

    let settings = stream.settings.to_settings();
    if let Some(bytes) = settings.max_message_bytes
        && to_usize(bytes) > MESSAGE_BYTES_MAX
    {
        return Err(invalid("max_message_bytes", format!("expected up to 256MiB, found {bytes}")));
    }
    if settings.bucket && !config.has_tier() {
        return Err(invalid("bucket", "it requires an object tier; set tier.url".to_owned()));
    }
    if settings.bucket && stream.durability == broker_api::Durability::Memory {
        return Err(invalid("bucket", "it excludes the durability \"memory\"".to_owned()));
    }

    // The key of a duration in the file lacks the suffix of its field in the API.
    stream_settings::apply(&settings, &mut declaration)
        .map_err(|error| invalid(error.field.trim_end_matches("_ms"), error.problem))?;
    Ok(declaration)
}
