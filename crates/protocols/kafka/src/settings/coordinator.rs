//! The coordinator that stores the configs of the brokers, of groups and of client ids.
//!
//! ```text
//! key    [resource type: i8][resource name]
//! value  one line NAME=VALUE for each config
//! ```

use std::time::{Duration, Instant};

use broker_api::{ConnId, Coordinator, CurrentNode, Effects, Node, Now, Requester, Retention};
use bytes::Bytes;
use kafka_codec::ErrorCode;
use kafka_codec::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};

use super::command::{
    Command, ConfigError, PAUSE_MS, SETTINGS_MODULE, Verb, changed_value, encode_reply,
};
use super::keys::{CLIENT_KEYS, GROUP_KEYS, GROUP_PROTOCOLS, Key, broker_keys, items};
use super::usage::ClientUsage;
use super::{
    BROKER, CLIENT, GROUP, SOURCE_CLUSTER, SOURCE_DEFAULT, SOURCE_GROUP, Settings, StoredSettings,
    Values, configured,
};
use crate::topic_config::{TopicConfig, entry, fixed_entry};

/// Maximum number of groups and client ids that have values.
const RESOURCES_MAX: usize = 10_000;
/// Maximum length of the name of such a resource in bytes.
const NAME_BYTES_MAX: usize = 1_024;
/// The estimated memory of a resource and its row, and of one value, without their texts.
const RESOURCE_BYTES: usize = 1_024;
const VALUE_BYTES: usize = 128;

/// The coordinator of a tenant's [`Settings`].
#[derive(Debug)]
pub(crate) struct SettingsCoordinator {
    settings: Settings,
    usage: ClientUsage,
    memory_bytes: usize,
    available_bytes: usize,
}

impl SettingsCoordinator {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            settings,
            usage: ClientUsage::default(),
            memory_bytes: 0,
            available_bytes: usize::MAX,
        }
    }

    /// Replaces the values of a resource, and returns the earlier ones.
    fn put(&mut self, resource: &(i8, String), values: Values) -> Values {
        self.memory_bytes += memory(&resource.1, &values);
        let resources = &mut self.settings.write().resources;
        let old = match values.is_empty() {
            true => resources.remove(resource),
            false => resources.insert(resource.clone(), values),
        };
        let old = old.unwrap_or_default();
        self.memory_bytes -= memory(&resource.1, &old);
        old
    }

    /// Counts a client's traffic against its quotas. `command.changes` has the transferred bytes
    /// under the name of each quota. Returns the quotas, and the required pause as one more config.
    fn charge(&mut self, now: Instant, command: &Command) -> DescribeConfigsResult {
        let mut configs = describe(&self.settings.read(), CLIENT, &command.name);
        let mut pause = Duration::ZERO;
        for (index, key) in CLIENT_KEYS.iter().enumerate() {
            let rate = configs.iter().find(|config| config.name == key.name);
            let rate = rate.and_then(|config| config.value.as_deref()?.parse().ok());
            let bytes = command.changes.iter().find(|change| change.name == key.name);
            let bytes = bytes.and_then(|change| change.value.as_deref()?.parse().ok());
            if let Some(bytes) = bytes
                && let Some(rate) = rate
                && let Some(usage) =
                    self.usage.of(now, command.name.as_bytes(), self.available_bytes)
            {
                pause = pause.max(usage[index].charge(now, bytes, rate));
            }
        }

        let name = PAUSE_MS.into();
        let value = Some(pause.as_millis().to_string().into());
        configs.push(DescribeConfigsResourceResult { name, value, ..Default::default() });
        DescribeConfigsResult { configs, ..Default::default() }
    }

    /// Executes [`Verb::Alter`] or [`Verb::Replace`]. The new values are stored and reported to the
    /// audit log, except in a dry run.
    fn alter(&mut self, command: &Command, out: &mut Effects) -> Result<(), ConfigError> {
        let resource = (command.kind, command.name.to_string());
        let values = changed_values(&self.settings.read(), &resource, command)?;
        let bytes = memory(&command.name, &values);
        let row = encode_row(&values);

        // Apply the values before checking them, because the checks read the effective settings. A
        // failure or a dry run restores the old ones.
        let old = self.put(&resource, values);
        let growth = bytes.saturating_sub(memory(&command.name, &old));
        let mut checked = check_combination(&self.settings.read(), command.kind, &command.name);
        if growth > self.available_bytes || self.settings.read().resources.len() > RESOURCES_MAX {
            model::reached_limits::report("groups and client ids with settings");
            let text = "too many groups and client ids have settings; remove unused ones";
            checked = Err((ErrorCode::PolicyViolation, text.to_owned()));
        }
        if checked.is_err() || command.dry_run {
            self.put(&resource, old);
            return checked;
        }

        let key = [&[command.kind.cast_unsigned()], command.name.as_bytes()].concat();
        let details =
            String::from_utf8_lossy(row.as_deref().unwrap_or_default()).replace('\n', "; ");
        let action = format!("alter settings {}", command.name).trim_end().to_owned();
        out.change = Some(broker_api::AuditedChange { action, details });
        out.rows.push((key.into(), row));
        Ok(())
    }
}

fn memory(name: &str, values: &Values) -> usize {
    let texts = values.iter().map(|(name, value)| VALUE_BYTES + 2 * (name.len() + value.len()));
    if values.is_empty() { 0 } else { RESOURCE_BYTES + 2 * name.len() + texts.sum::<usize>() }
}

fn encode_row(values: &Values) -> Option<Bytes> {
    let lines: Vec<_> = values.iter().map(|(name, value)| format!("{name}={value}")).collect();
    (!lines.is_empty()).then(|| lines.join("\n").into())
}

fn find_key(kind: i8, name: &str) -> Option<&'static Key> {
    match kind {
        BROKER => broker_keys().find(|key| key.broker == name),
        GROUP => GROUP_KEYS.iter().find(|key| key.name == name),
        CLIENT => CLIENT_KEYS.iter().find(|key| key.name == name),
        _ => None,
    }
}

/// Returns the values that a resource has after a command.
fn changed_values(
    stored: &StoredSettings,
    resource: &(i8, String),
    command: &Command,
) -> Result<Values, ConfigError> {
    let (_, resource_name) = resource;
    if resource_name.len() > NAME_BYTES_MAX {
        let text = format!("the name exceeds {NAME_BYTES_MAX} bytes");
        return Err((ErrorCode::InvalidRequest, text));
    }

    let mut values = if command.verb == Verb::Replace {
        Values::new()
    } else {
        stored.resources.get(resource).cloned().unwrap_or_default()
    };
    for change in &command.changes {
        let name = change.name.to_string();
        let Some(key) = find_key(command.kind, &name) else {
            let text = format!("config {name} is unknown or cannot be changed at run time");
            return Err((ErrorCode::InvalidConfig, text));
        };
        let current = values.get(&name).map_or(key.default, String::as_str);
        match changed_value(key, current, change, &stored.node.get())? {
            Some(value) => values.insert(name, value),
            None => values.remove(&name),
        };
    }
    Ok(values)
}

/// Checks the configs of a resource that depend on each other.
fn check_combination(stored: &StoredSettings, kind: i8, name: &str) -> Result<(), ConfigError> {
    const LOWER_AND_HIGHER: [(&str, &str); 4] = [
        ("group.consumer.heartbeat.interval.ms", "group.consumer.session.timeout.ms"),
        ("group.share.heartbeat.interval.ms", "group.share.session.timeout.ms"),
        ("group.min.session.timeout.ms", "group.max.session.timeout.ms"),
        ("log.cleaner.min.compaction.lag.ms", "log.cleaner.max.compaction.lag.ms"),
    ];
    let protocols = stored.own(BROKER, "", GROUP_PROTOCOLS);
    if protocols.is_some_and(|list| !items(&list).any(|protocol| protocol == "classic")) {
        return Err((ErrorCode::InvalidConfig, format!("{GROUP_PROTOCOLS} must include classic")));
    }

    let effective_value = |config: &str| {
        let key = find_key(BROKER, config)?;
        let (value, _source) =
            if kind == GROUP { stored.of_group(name, key) } else { stored.inherited(key) };
        value.parse::<i64>().ok()
    };
    let contradiction = LOWER_AND_HIGHER
        .into_iter()
        .find(|(lower, higher)| effective_value(lower) > effective_value(higher));
    match contradiction {
        // The configs of a client id do not affect these pairs.
        Some((lower, higher)) if kind != CLIENT => {
            Err((ErrorCode::InvalidConfig, format!("{lower} must not exceed {higher}")))
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns all configs of a resource. Those of a client id fall back to the default client id,
/// whose name is empty. For the brokers, the empty name selects the values that clients have set.
fn describe(stored: &StoredSettings, kind: i8, name: &str) -> Vec<DescribeConfigsResourceResult> {
    let of_client = |key: &'static Key| {
        let value =
            stored.own(CLIENT, name, key.name).or_else(|| stored.own(CLIENT, "", key.name))?;
        Some(entry(key.name, key, value, SOURCE_CLUSTER))
    };

    match kind {
        GROUP => GROUP_KEYS
            .iter()
            .map(|key| {
                let (value, source) = stored.of_group(name, key);
                with_overridden(entry(key.name, key, value, source), key, stored)
            })
            .collect(),
        BROKER => {
            let dynamic = broker_keys().map(|key| {
                let (value, source) = stored.inherited(key);
                with_overridden(entry(key.broker, key, value, source), key, stored)
            });
            let mut configs: Vec<_> =
                dynamic.chain(fixed_configs(&stored.node.get(), name)).collect();
            if name.is_empty() {
                configs.retain(|config| config.config_source == SOURCE_CLUSTER);
            }
            configs.sort_by(|a, b| a.name.cmp(&b.name));
            configs
        }
        _ => CLIENT_KEYS.iter().filter_map(of_client).collect(),
    }
}

/// Adds the values that a config overrides to its synonyms, in the order of their precedence.
fn with_overridden(
    mut config: DescribeConfigsResourceResult,
    key: &Key,
    stored: &StoredSettings,
) -> DescribeConfigsResourceResult {
    let name = if key.broker.is_empty() { key.name } else { key.broker };
    let mut add = |value: String, source| {
        let value = Some(value.into());
        config.synonyms.push(DescribeConfigsSynonym { name: name.into(), value, source });
    };

    if config.config_source == SOURCE_GROUP
        && let Some(value) = stored.own(BROKER, "", key.broker)
    {
        add(value, SOURCE_CLUSTER);
    }
    if config.config_source != SOURCE_DEFAULT {
        add(configured(key, &stored.node.get()), SOURCE_DEFAULT);
    }
    config
}

/// Returns the configs of the broker `id` that only the server's configuration determines.
fn fixed_configs(
    node: &Node,
    id: &str,
) -> impl Iterator<Item = DescribeConfigsResourceResult> + use<> {
    let configs = [
        ("auto.create.topics.enable", node.auto_create_streams.to_string()),
        ("broker.id", id.to_owned()),
        ("default.replication.factor", node.replica_count().to_string()),
        ("delete.topic.enable", "true".to_owned()),
        ("node.id", id.to_owned()),
        ("num.partitions", node.default_partitions.to_string()),
        ("socket.request.max.bytes", node.limits.max_request_bytes.to_string()),
    ];
    configs.into_iter().map(|(name, value)| fixed_entry(name, value))
}

/// Returns the resources of a type that have values. Only client ids are listed with the values.
fn list(stored: &StoredSettings, kind: i8) -> Vec<DescribeConfigsResult> {
    let config = |(name, value): (&String, &String)| DescribeConfigsResourceResult {
        name: name.as_str().into(),
        value: Some(value.as_str().into()),
        ..Default::default()
    };
    let resources = stored.resources.iter().filter(|((stored_kind, _), _)| *stored_kind == kind);
    let results = resources.map(|((_, name), values)| DescribeConfigsResult {
        resource_name: name.as_str().into(),
        configs: if kind == CLIENT { values.iter().map(config).collect() } else { Vec::new() },
        ..Default::default()
    });
    results.collect()
}

impl Coordinator for SettingsCoordinator {
    fn name(&self) -> &'static str {
        SETTINGS_MODULE
    }

    fn restore(&mut self, key: &[u8], value: &[u8]) {
        let Some((kind, name)) = key.split_first() else { return };
        let text = String::from_utf8_lossy(value);
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        let values = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        self.put(&(kind.cast_signed(), String::from_utf8_lossy(name).into_owned()), values);
    }

    fn attach(&mut self, node: &CurrentNode) {
        self.settings.write().node = node.clone();
    }

    fn on_command(
        &mut self,
        now: Now,
        from: Requester,
        _: Bytes,
        command: Bytes,
        out: &mut Effects,
    ) {
        let result = match Command::parse(&command) {
            None => Err((ErrorCode::InvalidRequest, "malformed command".to_owned())),
            Some(command) => match command.verb {
                Verb::Describe => {
                    let configs = describe(&self.settings.read(), command.kind, &command.name);
                    Ok(vec![DescribeConfigsResult { configs, ..Default::default() }])
                }
                Verb::Charge => Ok(vec![self.charge(now.instant, &command)]),
                Verb::List => Ok(list(&self.settings.read(), command.kind)),
                Verb::Alter | Verb::Replace => self.alter(&command, out).map(|()| Vec::new()),
            },
        };
        out.replies.push((from, encode_reply(result)));
    }

    fn apply_stream_defaults(&self, retention: &mut Retention) {
        let mut config = TopicConfig::of(retention);
        config.inherit(&self.settings.read());
        *retention = config.into_retention();
    }

    fn on_disconnect(&mut self, _: Now, _: ConnId, _: &mut Effects) {}

    fn on_streams_deleted(&mut self, _: Now, _: &[Bytes], _: &mut Effects) {}

    fn deadline(&self) -> Option<Instant> {
        None
    }

    fn on_timeout(&mut self, _: Now, _: &mut Effects) {}

    fn memory_bytes(&self) -> usize {
        self.memory_bytes + self.usage.memory_bytes()
    }

    fn set_available_memory(&mut self, bytes: usize) {
        self.available_bytes = bytes;
    }
}
