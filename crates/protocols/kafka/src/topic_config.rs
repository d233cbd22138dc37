//! Maps Kafka's topic configs to the settings of a stream (ADR 73).
//!
//! The stream's settings decide. The texts that clients have written are stored with them, so that
//! they can be shown back, as one line `SOURCE NAME VALUE` each. A setting that no longer agrees with
//! its text was changed through another protocol, and counts as set on the topic.

use std::collections::BTreeMap;

use broker_api::{Cleanup, Compression, Node, RecordRules, Retention, StreamStatus};
use kafka_codec::messages::create_topics_response::CreatableTopicConfigs;
use kafka_codec::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsSynonym,
};
use kafka_codec::messages::incremental_alter_configs_request::AlterableConfig;
use kafka_codec::{ErrorCode, Text};

use crate::settings::command::{ConfigError, SET, changed_value};
use crate::settings::keys::{DISKLESS, Key, Kind, PRODUCER_EXPIRATION, TOPIC_KEYS, items};
use crate::settings::{
    BROKER, SOURCE_CLUSTER, SOURCE_DEFAULT, SOURCE_GROUP, SOURCE_STATIC, SOURCE_TOPIC,
    StoredSettings, configured,
};

/// The names of the codecs, in the order of [`Compression::ALL`].
const CODECS: [&str; 5] = ["uncompressed", "gzip", "snappy", "lz4", "zstd"];

/// The time for an erasure in addition to `segment.ms` and `file.delete.delay.ms`.
const ERASURE_MARGIN_MS: u64 = 60_000;

/// The settings of a stream, with the texts from which they came.
#[derive(Debug, Default)]
pub(crate) struct TopicConfig {
    retention: Retention,
    rules: RecordRules,
    /// The value and the source of each config that is set or inherited.
    texts: BTreeMap<&'static str, (String, i8)>,
}

impl TopicConfig {
    /// Returns the configs of a new topic, which inherits the brokers' defaults.
    pub(crate) fn inherited() -> Self {
        Self { rules: RecordRules::inherited(), ..Self::default() }
    }

    /// Returns the configs of a stream with these settings.
    pub(crate) fn of(retention: &Retention) -> Self {
        let rules = retention.rules.as_deref().cloned().unwrap_or_default();
        let parse = |line: &str| {
            let mut words = line.splitn(3, ' ');
            let source = words.next()?.parse().ok()?;
            let key = find_key(words.next()?)?;
            Some((key.name, (words.next()?.to_owned(), source)))
        };
        let texts = String::from_utf8_lossy(&rules.settings).lines().filter_map(parse).collect();
        let mut config = Self { retention: retention.clone(), rules, texts };

        if config.keeps_everything() {
            config.reconcile_empty_policy();
        }
        config.replace_outdated_texts();
        config
    }

    /// Handles a stored empty `cleanup.policy`, under which the stream should have no limits.
    fn reconcile_empty_policy(&mut self) {
        if self.retention.max_age_ms.is_some() || self.retention.max_bytes.is_some() {
            // Another protocol has set a limit, so the empty policy no longer applies.
            self.texts.remove("cleanup.policy");
            return;
        }

        // The suspended limits are stored only as texts. Apply them, so that these texts do not
        // look outdated.
        for name in ["retention.ms", "retention.bytes"] {
            let text = self.texts.get(name).map(|(value, _)| value.clone());
            self.apply(name, text.as_deref());
        }
    }

    /// Another protocol can change a setting without its text. This replaces each text that no
    /// longer gives the stream's actual setting.
    fn replace_outdated_texts(&mut self) {
        for key in TOPIC_KEYS {
            let mut from_text = Self::default();
            from_text.apply(key.name, self.texts.get(key.name).map(|(value, _)| value.as_str()));
            let actual = self.effective(key.name);
            if actual != from_text.effective(key.name) {
                let default = Some(key.default.to_owned()).filter(|value| !value.is_empty());
                self.put(key, actual.or(default).map(|value| (value, SOURCE_TOPIC)));
            }
        }
    }

    /// Returns `true` if the cleanup policy is empty, which suspends the limits (KIP-1161).
    fn keeps_everything(&self) -> bool {
        self.texts.get("cleanup.policy").is_some_and(|(value, _)| value.is_empty())
    }

    /// Returns the erasure limit, if the topic has a `segment.ms`.
    fn erase_within_ms(&self) -> Option<u64> {
        let segment_ms: u64 = self.texts.get("segment.ms")?.0.parse().ok()?;
        let delay_ms = self.text(find_key("file.delete.delay.ms")?).parse().ok()?;
        segment_ms.checked_add(delay_ms)?.checked_add(ERASURE_MARGIN_MS)
    }

    /// Returns a limit of the active segment. A stream of another protocol has none until a Kafka
    /// client sets one.
    fn segment_limit(&self, name: &str) -> Option<u64> {
        let is_set = ["segment.ms", "segment.bytes"].iter().any(|key| self.texts.contains_key(key));
        if !is_set && !self.rules.inherits_defaults {
            return None;
        }
        self.text(find_key(name)?).parse().ok()
    }

    pub(crate) fn into_retention(mut self) -> Retention {
        self.rules.spared_ms = self.segment_limit("segment.ms");
        self.rules.spared_bytes = self.segment_limit("segment.bytes");
        self.rules.erase_within_ms = self.erase_within_ms();
        if self.keeps_everything() {
            self.retention.max_age_ms = None;
            self.retention.max_bytes = None;
        }
        let line =
            |(name, (value, source)): (&&str, &(String, i8))| format!("{source} {name} {value}");
        self.rules.settings = self.texts.iter().map(line).collect::<Vec<_>>().join("\n").into();
        Retention { rules: Some(self.rules.into()), ..self.retention }
    }

    /// Applies the changes of a request.
    ///
    /// # Errors
    ///
    /// Fails if a config is unknown or a value is invalid, alone or together with the others.
    pub(crate) fn change(
        &mut self,
        changes: &[AlterableConfig],
        node: &Node,
    ) -> Result<(), ConfigError> {
        for change in changes {
            let Some(key) = find_key(&change.name) else {
                let text = format!("unknown topic config {}", change.name);
                return Err((ErrorCode::InvalidConfig, text));
            };
            let value = changed_value(key, self.text(key), change, node)?;
            self.put(key, value.map(|value| (value, SOURCE_TOPIC)));
        }

        self.check_order("min.compaction.lag.ms", "max.compaction.lag.ms")?;
        let is_tiered =
            self.texts.get("remote.storage.enable").is_some_and(|(text, _)| text == "true");
        if is_tiered {
            self.check_order("local.retention.ms", "retention.ms")?;
            self.check_order("local.retention.bytes", "retention.bytes")?;
        }
        Ok(())
    }

    /// Checks that the config `lower` does not exceed `higher`, whose negative values are no limit.
    fn check_order(&self, lower: &str, higher: &str) -> Result<(), ConfigError> {
        let number =
            |name: &str| self.texts.get(name).and_then(|(value, _)| value.parse::<i64>().ok());
        match (number(lower), number(higher)) {
            (Some(low), Some(high)) if high >= 0 && low > high => {
                Err((ErrorCode::InvalidConfig, format!("{lower} must not exceed {higher}")))
            }
            (_, _) => Ok(()),
        }
    }

    /// Removes all values. Settings without a Kafka name are kept.
    pub(crate) fn clear(&mut self) {
        TOPIC_KEYS.iter().for_each(|key| self.put(key, None));
    }

    /// Gives the configs that are not set on the topic the brokers' current defaults.
    pub(crate) fn inherit(&mut self, stored: &StoredSettings) {
        let expiration = stored.own(BROKER, "", PRODUCER_EXPIRATION);
        self.rules.producer_expiration_ms = expiration.and_then(|ms| ms.parse().ok());
        for key in TOPIC_KEYS {
            if self.texts.get(key.name).is_none_or(|(_, source)| *source != SOURCE_TOPIC) {
                let (value, source) = stored.inherited(key);
                let differs = !key.default.is_empty() && value != key.default;
                self.put(key, (source == SOURCE_CLUSTER || differs).then_some((value, source)));
            }
        }
    }

    /// Returns all configs with their effective values.
    pub(crate) fn describe(&self, node: &Node) -> Vec<DescribeConfigsResourceResult> {
        let describe = |key: &'static Key| {
            let default = || match key.default {
                "" => (configured(key, node), SOURCE_DEFAULT),
                default => (default.to_owned(), SOURCE_DEFAULT),
            };
            let (value, source) = self.texts.get(key.name).cloned().unwrap_or_else(default);
            entry(key.name, key, value, source)
        };
        TOPIC_KEYS.iter().map(describe).collect()
    }

    fn text(&self, key: &Key) -> &str {
        self.texts.get(key.name).map_or(key.default, |(value, _)| value)
    }

    fn put(&mut self, key: &Key, text: Option<(String, i8)>) {
        self.apply(key.name, text.as_ref().map(|(value, _)| value.as_str()));
        match text {
            Some(text) => self.texts.insert(key.name, text),
            None => self.texts.remove(key.name),
        };
    }

    /// Changes the setting of a config to a valid value, or to its default.
    fn apply(&mut self, name: &str, value: Option<&str>) {
        let Self { retention, rules, .. } = self;
        // Kafka writes "no limit" as a negative number or as `i64::MAX`.
        let number = value.and_then(|value| value.parse::<u64>().ok());
        let finite_limit = number.filter(|number| *number < i64::MAX.unsigned_abs());
        let number_u32 = number.and_then(|number| u32::try_from(number).ok());
        // For local retention, -1 is no limit, and -2 leaves the setting unset.
        let local_limit = if value == Some("-1") { Some(i64::MAX.unsigned_abs()) } else { number };
        let has = |item| value.is_some_and(|list| items(list).any(|listed| listed == item));

        match name {
            "cleanup.policy" if !has("compact") => retention.cleanup = Cleanup::Delete,
            "cleanup.policy" if !has("delete") => retention.cleanup = Cleanup::Compact,
            "cleanup.policy" => retention.cleanup = Cleanup::Both,
            "compression.type" => {
                let mut codecs = CODECS.into_iter().zip(Compression::ALL);
                rules.compression =
                    codecs.find(|(name, _)| Some(*name) == value).map(|(_, codec)| codec);
            }
            "delete.retention.ms" => retention.compaction.delete_retention_ms = number,
            DISKLESS => retention.is_bucket_stream = value == Some("true"),
            "local.retention.bytes" => retention.local_max_bytes = local_limit,
            "local.retention.ms" => retention.local_max_age_ms = local_limit,
            "max.compaction.lag.ms" => retention.compaction.max_lag_ms = finite_limit,
            "max.message.bytes" => retention.max_message_bytes = number_u32,
            "message.timestamp.after.max.ms" => rules.max_future_ms = finite_limit,
            "message.timestamp.before.max.ms" => rules.max_past_ms = finite_limit,
            "message.timestamp.type" => rules.uses_append_time = value == Some("LogAppendTime"),
            "min.cleanable.dirty.ratio" => {
                let ratio = value.and_then(|value| value.parse::<f64>().ok());
                // This rounds to the nearest percent.
                let percent = |ratio: f64| {
                    (0..=100).find(|percent| f64::from(*percent) + 0.5 > ratio * 100.0)
                };
                retention.compaction.min_dirty_percent = ratio.and_then(percent);
            }
            "min.compaction.lag.ms" => retention.compaction.min_lag_ms = number,
            "min.insync.replicas" => rules.min_in_sync_replicas = number_u32,
            "retention.bytes" => retention.max_bytes = finite_limit,
            "retention.ms" => retention.max_age_ms = finite_limit,
            _ => {}
        }
    }

    /// Returns the setting of a config as text, or `None` if it has its default or no setting.
    fn effective(&self, name: &str) -> Option<String> {
        let Self { retention, rules, .. } = self;

        let number = match name {
            "cleanup.policy" => {
                return match retention.cleanup {
                    Cleanup::Delete => None,
                    Cleanup::Compact => Some("compact".to_owned()),
                    Cleanup::Both => Some("compact,delete".to_owned()),
                };
            }
            "compression.type" => return Some(CODECS[rules.compression? as usize].to_owned()),
            DISKLESS => return retention.is_bucket_stream.then(|| "true".to_owned()),
            "message.timestamp.type" => {
                return rules.uses_append_time.then(|| "LogAppendTime".to_owned());
            }
            "min.cleanable.dirty.ratio" => {
                return Some(
                    (f64::from(retention.compaction.min_dirty_percent?) / 100.0).to_string(),
                );
            }
            "delete.retention.ms" => retention.compaction.delete_retention_ms,
            "local.retention.bytes" => retention.local_max_bytes,
            "local.retention.ms" => retention.local_max_age_ms,
            "max.compaction.lag.ms" => retention.compaction.max_lag_ms,
            "max.message.bytes" => retention.max_message_bytes.map(u64::from),
            "message.timestamp.after.max.ms" => rules.max_future_ms,
            "message.timestamp.before.max.ms" => rules.max_past_ms,
            "min.compaction.lag.ms" => retention.compaction.min_lag_ms,
            "min.insync.replicas" => rules.min_in_sync_replicas.map(u64::from),
            "retention.bytes" => retention.max_bytes,
            "retention.ms" => retention.max_age_ms,
            _ => None,
        };
        number.map(|number| number.to_string())
    }
}

/// Returns the settings of a stream with the configs that another cluster has described for a topic.
/// The second result names the configs of that topic that do not exist here.
///
/// # Errors
///
/// Returns the reason if a value is invalid on this server.
pub fn with_remote_configs(
    current: &Retention,
    described: &[DescribeConfigsResourceResult],
    node: &Node,
) -> Result<(Retention, Vec<String>), String> {
    // A different default for one of these would remove or refuse records.
    const ALWAYS_COPIED: [&str; 4] =
        ["cleanup.policy", "max.message.bytes", "retention.bytes", "retention.ms"];

    let mut changes = Vec::new();
    let mut unknown = Vec::new();
    // Only the operator of this cluster can tell whether its copy should be a bucket stream.
    for remote in described.iter().filter(|it| it.value.is_some() && it.name.as_str() != DISKLESS) {
        let name = remote.name.clone();
        let value = remote.value.clone();
        if find_key(&name).is_none() {
            if remote.config_source == SOURCE_TOPIC {
                unknown.push(name.to_string());
            }
        } else if remote.config_source != SOURCE_DEFAULT || ALWAYS_COPIED.contains(&name.as_str()) {
            changes.push(AlterableConfig { name, config_operation: SET, value });
        }
    }

    // Of the current settings, only those without a Kafka name remain.
    let mut config = TopicConfig::of(current);
    config.clear();
    config.retention.is_bucket_stream = current.is_bucket_stream;
    config.change(&changes, node).map_err(|(_, reason)| reason)?;
    Ok((config.into_retention(), unknown))
}

fn find_key(name: &str) -> Option<&'static Key> {
    TOPIC_KEYS.iter().find(|key| key.name == name)
}

/// Describes a config under `name`, with its documentation and the synonym that names its source.
pub(crate) fn entry(
    name: &'static str,
    key: &Key,
    value: String,
    source: i8,
) -> DescribeConfigsResourceResult {
    let is_own = matches!(source, SOURCE_TOPIC | SOURCE_GROUP) || key.broker.is_empty();
    let value = Some(Text::from(value));
    let origin = Text::from_static(if is_own { name } else { key.broker });
    DescribeConfigsResourceResult {
        name: Text::from_static(name),
        synonyms: vec![DescribeConfigsSynonym { name: origin, value: value.clone(), source }],
        value,
        read_only: false,
        config_source: source,
        is_sensitive: false,
        config_type: key.wire_type(),
        documentation: Some(Text::from_static(key.documentation)),
    }
}

/// Describes a config that only the server's configuration determines.
pub(crate) fn fixed_entry(name: &'static str, value: String) -> DescribeConfigsResourceResult {
    let kind = match (value.parse::<bool>(), value.parse::<i64>()) {
        (Ok(_), _) => Kind::Boolean,
        (_, Ok(_)) => Kind::Int(0, i32::MAX),
        (Err(_), Err(_)) => Kind::Choice(&[]),
    };
    let key = Key { name, kind, default: "", broker: "", documentation: "" };
    let entry = entry(name, &key, value, SOURCE_STATIC);
    DescribeConfigsResourceResult { read_only: true, documentation: None, ..entry }
}

/// Returns the configs of a new topic for the CreateTopics response.
pub(crate) fn created_topic_configs(
    stream: &StreamStatus,
    node: &Node,
) -> Vec<CreatableTopicConfigs> {
    let configs = TopicConfig::of(&stream.retention).describe(node).into_iter();
    let configs = configs.map(|config| CreatableTopicConfigs {
        name: config.name,
        value: config.value,
        read_only: config.read_only,
        config_source: config.config_source,
        is_sensitive: false,
    });
    configs.collect()
}
