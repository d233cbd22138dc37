//! The configuration of a stream, and its translation to the broker's settings.
//!
//! The broker's settings are authoritative, because other protocols can change them. The remaining
//! fields are stored as JSON in the stream's metadata.
//!
//! The *origins* of a stream are its mirror or its sources, from which it copies messages.

use std::collections::BTreeMap;

use broker_api::{
    Consumption, DeleteMarkers, Durability, MessageTtl, PER_SUBJECT_MAX, Retention,
    StreamDeclaration, StreamDetails, StreamOptions,
};
use bytes::Bytes;
use model::filter::{Filter, FilterToken, WildcardScope};
use model::reached_limits::exceeds;
use model::record::Exchange;
use serde::{Deserialize, Serialize};

use super::mapping::{RepublishConfig, TransformConfig};
use super::sources::{Origins, SourceConfig, derived_configs};
use crate::cluster::Placement;
use crate::error::{ApiError, ErrorCode};
use crate::json::{compact, duration_text, is_default, nanos_to_ms};
use crate::key_value::{Bucket, BucketSettings};
use crate::name::StreamName;

const MS: i64 = 1_000_000;
const DEFAULT_DUPLICATE_WINDOW: i64 = StreamOptions::DEFAULT_DEDUP_WINDOW_MS.cast_signed() * MS;
/// The lowest `max_age` and `duplicate_window`.
const DURATION_MIN: i64 = 100 * MS;
const DESCRIPTION_BYTES_MAX: usize = 4 << 10;
const METADATA_BYTES_MAX: usize = 128 << 10;
/// Maximum number of subjects per stream. They are compared in pairs.
const SUBJECTS_MAX: usize = 1_024;
/// The prefix of the metadata keys that belong to the server (NATS ADR-44).
const SERVER_KEYS: &str = "_nats.";
/// The subjects of the server's own APIs, which no stream can capture.
const RESERVED: [&str; 6] = ["$JS.API.>", "$JS.ACK.>", "$JS.FC.>", "$JSC.>", "$NRG.>", "$SYS.>"];

/// The fields that [`StreamConfig::of`] takes from the broker's settings.
const DERIVED: [&str; 5] =
    ["max_consumers", "max_msgs", "max_bytes", "max_msgs_per_subject", "max_msg_size"];

/// The effect of acknowledgements on the messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RetentionPolicy {
    #[default]
    Limits,
    Interest,
    WorkQueue,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Discard {
    #[default]
    Old,
    New,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Storage {
    #[default]
    File,
    Memory,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Compression {
    #[default]
    #[serde(alias = "")]
    None,
    S2,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum PersistMode {
    #[default]
    #[serde(alias = "")]
    Default,
    Async,
}

/// The defaults and upper bounds for the consumers of a stream. 0 means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ConsumerLimits {
    /// In nanoseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) inactive_threshold: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) max_ack_pending: i64,
}

/// The configuration of a stream. Durations are nanoseconds, and -1 means no limit.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct StreamConfig {
    pub(crate) name: String,
    #[serde(skip_serializing_if = "is_default")]
    description: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) subjects: Vec<String>,
    pub(crate) retention: RetentionPolicy,
    pub(crate) max_consumers: i64,
    max_msgs: i64,
    max_bytes: i64,
    max_age: i64,
    max_msgs_per_subject: i64,
    pub(crate) max_msg_size: i32,
    discard: Discard,
    storage: Storage,
    pub(crate) num_replicas: i64,
    #[serde(skip_serializing_if = "is_default")]
    no_ack: bool,
    duplicate_window: i64,
    compression: Compression,
    #[serde(skip_serializing_if = "is_default")]
    first_seq: u64,
    allow_direct: bool,
    mirror_direct: bool,
    #[serde(skip_serializing_if = "is_default")]
    mirror: Option<SourceConfig>,
    #[serde(skip_serializing_if = "is_default")]
    sources: Vec<SourceConfig>,
    #[serde(skip_serializing_if = "is_default")]
    discard_new_per_subject: bool,
    sealed: bool,
    deny_delete: bool,
    deny_purge: bool,
    allow_rollup_hdrs: bool,
    pub(crate) consumer_limits: ConsumerLimits,
    allow_msg_ttl: bool,
    #[serde(skip_serializing_if = "is_default")]
    allow_msg_counter: bool,
    #[serde(skip_serializing_if = "is_default")]
    allow_atomic: bool,
    #[serde(skip_serializing_if = "is_default")]
    allow_batched: bool,
    #[serde(skip_serializing_if = "is_default")]
    subject_transform: Option<TransformConfig>,
    #[serde(skip_serializing_if = "is_default")]
    republish: Option<RepublishConfig>,
    #[serde(skip_serializing_if = "is_default")]
    allow_msg_schedules: bool,
    #[serde(skip_serializing_if = "is_default")]
    subject_delete_marker_ttl: i64,
    #[serde(skip_serializing_if = "is_default")]
    persist_mode: PersistMode,
    #[serde(skip_serializing_if = "is_default")]
    metadata: BTreeMap<String, String>,
    /// Requests an error instead of a default.
    #[serde(skip_serializing)]
    pedantic: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) placement: Placement,
    /// This setting is parsed only to reject it by name.
    #[serde(skip_serializing)]
    template_owner: String,
}

fn invalid(reason: impl std::fmt::Display) -> ApiError {
    ErrorCode::STREAM_INVALID_CONFIG.with(reason)
}

/// Fails with the reason of the first condition that is true.
fn reject_any(conditions: &[(bool, &str)]) -> Result<(), ApiError> {
    conditions.iter().find(|(is_met, _)| *is_met).map_or(Ok(()), |(_, why)| Err(invalid(why)))
}

/// Converts a limit of the API, in which 0 and negative values mean none.
fn limit<T: TryFrom<i64>>(value: i64) -> Option<T> {
    if value > 0 { T::try_from(value).ok() } else { None }
}

fn from_limit(limit: Option<impl TryInto<i64>>) -> i64 {
    limit.map_or(-1, |limit| limit.try_into().unwrap_or(i64::MAX))
}

/// Converts a duration to nanoseconds. `stored` is kept if it differs only by rounding.
fn from_ms(ms: Option<u64>, stored: i64) -> i64 {
    match ms.filter(|ms| *ms > 0) {
        ms if ms == nanos_to_ms(stored) => stored,
        ms => ms.map_or(0, |ms| i64::try_from(ms).unwrap_or(i64::MAX).saturating_mul(MS)),
    }
}

impl StreamConfig {
    /// Returns the configuration with which a NATS client would create the stream of a bucket.
    pub(crate) fn of_bucket(bucket: &Bucket, settings: &BucketSettings) -> Result<Self, ApiError> {
        let too_large = |field: &str| invalid(format_args!("{field} is too large"));
        let max_age = settings.max_age_ms.unwrap_or(0).saturating_mul(MS.unsigned_abs());
        let max_bytes = settings.max_bytes.unwrap_or(0);
        let max_value_bytes = settings.max_value_bytes.unwrap_or(0);

        Ok(Self {
            name: bucket.stream(),
            subjects: vec![bucket.subject_name(">")],
            max_msgs_per_subject: settings.history.into(),
            max_age: max_age.try_into().map_err(|_| too_large("max_age_ms"))?,
            max_bytes: max_bytes.try_into().map_err(|_| too_large("max_bytes"))?,
            max_msg_size: max_value_bytes.try_into().map_err(|_| too_large("max_value_bytes"))?,
            storage: if settings.is_in_memory { Storage::Memory } else { Storage::File },
            discard: Discard::New,
            deny_delete: true,
            allow_rollup_hdrs: true,
            allow_direct: true,
            ..Self::default()
        })
    }

    /// Validates a client's configuration and fills in the defaults.
    pub(crate) fn normalized(mut self) -> Result<Self, ApiError> {
        self.check_supported()?;
        self.metadata.retain(|key, _| !key.starts_with(SERVER_KEYS));
        self.check_values()?;
        self.origins().check(!self.subjects.is_empty(), self.first_seq)?;

        if self.pedantic {
            self.check_pedantic()?;
            self.pedantic = false;
        }
        self.enable_prerequisites();
        self.fill_defaults();
        self.normalize_processing()?;

        // No message may leave a sealed stream.
        if self.sealed {
            self.max_age = 0;
            self.discard = Discard::New;
            self.allow_rollup_hdrs = false;
            self.deny_delete = true;
            self.deny_purge = true;
        }
        Ok(self)
    }

    /// Rejects the settings that would otherwise be adjusted silently.
    fn check_pedantic(&self) -> Result<(), ApiError> {
        if self.duplicate_window == 0 && (1..DEFAULT_DUPLICATE_WINDOW).contains(&self.max_age) {
            return Err(ErrorCode::PEDANTIC
                .with("pedantic mode: duplicate window limits are higher than current max age"));
        }

        let has_markers = self.subject_delete_marker_ttl > 0;
        if has_markers && !(self.allow_msg_ttl && self.allow_rollup_hdrs) {
            return Err(ErrorCode::PEDANTIC
                .with("pedantic mode: subject delete markers need message TTLs and roll-ups"));
        }
        if self.allow_msg_schedules && !self.allow_rollup_hdrs {
            return Err(ErrorCode::PEDANTIC.with("pedantic mode: schedules need roll-ups"));
        }
        Ok(())
    }

    /// Enables the settings that delete markers and schedules need.
    fn enable_prerequisites(&mut self) {
        let has_markers = self.subject_delete_marker_ttl > 0;
        if has_markers {
            self.allow_msg_ttl = true;
        }
        if has_markers || self.allow_msg_schedules {
            self.allow_rollup_hdrs = true;
            self.deny_purge = false;
        }
    }

    /// Gives the unset fields their defaults, and each absent limit the value -1.
    fn fill_defaults(&mut self) {
        if self.duplicate_window == 0 && self.origins().is_empty() {
            self.duplicate_window =
                limit(self.max_age).unwrap_or(i64::MAX).min(DEFAULT_DUPLICATE_WINDOW);
        }

        let limits = [
            &mut self.max_consumers,
            &mut self.max_msgs,
            &mut self.max_bytes,
            &mut self.max_msgs_per_subject,
        ];
        for value in limits {
            if *value <= 0 {
                *value = -1;
            }
        }
        if self.max_msg_size <= 0 {
            self.max_msg_size = -1;
        }

        // A stream has the replicas of its shard, whatever is requested. A fixed value keeps this
        // field from making two configurations differ.
        self.num_replicas = 1;
        if self.subjects.is_empty() && self.origins().is_empty() {
            // The default subject is the name, in which `~` stands for a dot.
            self.subjects.push(self.name.replace('~', "."));
        }
    }

    /// Checks the settings that transform, republish and count messages, and gives a republish rule
    /// its default source.
    fn normalize_processing(&mut self) -> Result<(), ApiError> {
        let transform = match &self.subject_transform {
            Some(rule) => rule.to_broker()?,
            None => None,
        };
        let filters = if self.republish.is_some() { self.filters()? } else { Vec::new() };
        if let Some(republish) = &mut self.republish {
            republish.normalize(&filters, transform.as_ref())?;
        }

        let is_counter = self.allow_msg_counter;
        reject_any(&[
            (
                // Sealing a stream sets `Discard::New`, so a sealed counter may have it.
                is_counter && self.discard == Discard::New && !self.sealed,
                "counter stream cannot use discard new",
            ),
            (is_counter && self.allow_msg_ttl, "counter stream cannot use message TTLs"),
            (is_counter && self.allow_msg_schedules, "counter stream cannot use message schedules"),
            (
                is_counter && self.retention != RetentionPolicy::Limits,
                "counter stream can only use limits retention",
            ),
            (
                is_counter && !self.sources.is_empty(),
                "a counter stream with sources is not supported by RobustMQ yet",
            ),
        ])
    }

    fn origins(&self) -> Origins<'_> {
        let Self { mirror, sources, mirror_direct, .. } = self;
        Origins { mirror: mirror.as_ref(), sources, mirror_direct: *mirror_direct }
    }

    /// Rejects the settings that are not implemented.
    fn check_supported(&self) -> Result<(), ApiError> {
        let settings = [
            (
                self.max_msgs_per_subject > PER_SUBJECT_MAX.into(),
                "max_msgs_per_subject above 1000000",
            ),
            (self.allow_msg_schedules && !self.origins().is_empty(), "a copy with schedules"),
            (!self.template_owner.is_empty(), "template_owner"),
        ];
        match settings.iter().find(|(is_used, _)| *is_used) {
            Some((_, setting)) => Err(ErrorCode::STREAM_INVALID_CONFIG.unsupported(setting)),
            None => Ok(()),
        }
    }

    /// Checks the ranges and combinations of values. The texts are nats-server's where it has one.
    fn check_values(&self) -> Result<(), ApiError> {
        let metadata: usize = self.metadata.iter().map(|(k, v)| k.len() + v.len()).sum();
        let age = self.max_age;
        let window = self.duplicate_window;
        let per_subject = self.discard_new_per_subject;

        reject_any(&[
            (self.description.len() > DESCRIPTION_BYTES_MAX, "stream description exceeds 4 KiB"),
            (metadata > METADATA_BYTES_MAX, "stream metadata exceeds maximum size of 128KB"),
            (self.num_replicas < 0, "replicas count cannot be negative"),
            (age < 0, "max age can not be negative"),
            ((1..DURATION_MIN).contains(&age), "max age needs to be >= 100ms"),
            (
                self.subject_delete_marker_ttl != 0 && self.subject_delete_marker_ttl < 1_000 * MS,
                "subject delete marker TTL must be at least 1 second",
            ),
            (window < 0, "duplicates window can not be negative"),
            (age > 0 && window > age, "duplicates window can not be larger then max age"),
            ((1..DURATION_MIN).contains(&window), "duplicates window needs to be >= 100ms"),
            (
                self.deny_purge && self.allow_rollup_hdrs && !self.sealed,
                "roll-ups require the purge permission",
            ),
            (
                per_subject && self.discard != Discard::New,
                "discard new per subject requires discard new policy to be set",
            ),
            (
                per_subject && self.max_msgs_per_subject <= 0,
                "discard new per subject requires max msgs per subject > 0",
            ),
            (
                self.mirror.is_some() && self.subject_delete_marker_ttl != 0,
                "subject delete markers forbidden on mirrors",
            ),
            (
                self.persist_mode == PersistMode::Async && self.storage != Storage::File,
                "async persist mode is only supported on file storage",
            ),
        ])
    }

    /// Checks that a stream can be created with this configuration.
    pub(crate) fn check_create(&self) -> Result<(), ApiError> {
        reject_any(&[
            (self.sealed, "stream configuration for create can not be sealed"),
            (
                self.mirror_direct && self.mirror.is_none(),
                "stream has no mirror but does have mirror direct",
            ),
        ])
    }

    /// Checks that a stream can change from `old` to this configuration.
    pub(crate) fn check_update(&self, old: &Self) -> Result<(), ApiError> {
        self.origins().check_update(&old.origins())?;
        let has_work_queue = [self.retention, old.retention].contains(&RetentionPolicy::WorkQueue);
        let conditions = [
            (self.storage != old.storage, "change storage type"),
            (self.persist_mode != old.persist_mode, "change persist mode"),
            (
                self.retention != old.retention && has_work_queue,
                "change retention policy to/from workqueue",
            ),
            (self.allow_msg_counter != old.allow_msg_counter, "change message counter setting"),
            (old.sealed && !self.sealed, "unseal a sealed stream"),
            (old.deny_delete && !self.deny_delete, "cancel deny message deletes"),
            (old.deny_purge && !self.deny_purge, "cancel deny purge"),
            (old.allow_msg_ttl && !self.allow_msg_ttl, "disable message TTLs"),
            (old.allow_msg_schedules && !self.allow_msg_schedules, "disable message schedules"),
        ];

        if let Some((_, change)) = conditions.iter().find(|(is_met, _)| *is_met) {
            return Err(invalid(format_args!("stream configuration update can not {change}")));
        }
        Ok(())
    }

    /// Returns `max_bytes` if it is set, and `true` if the storage is memory.
    pub(crate) fn size_limit(&self) -> (Option<u64>, bool) {
        (limit(self.max_bytes), self.storage == Storage::Memory)
    }

    /// Parses and checks the subjects.
    pub(crate) fn filters(&self) -> Result<Vec<Filter>, ApiError> {
        let has_too_many = exceeds("subjects per stream", self.subjects.len(), SUBJECTS_MAX);
        reject_any(&[(has_too_many, "a stream has at most 1,024 subjects")])?;

        let reserved: Vec<_> =
            RESERVED.iter().filter_map(|name| Filter::nats(name.as_bytes()).ok()).collect();
        let mut filters: Vec<Filter> = Vec::new();
        for subject in &self.subjects {
            let filter = Filter::nats(subject.as_bytes())
                .map_err(|error| invalid(format_args!("invalid subject {subject:?}: {error}")))?
                .with_scope(WildcardScope::Public);
            reject_any(&[
                (
                    subject == ">" && !self.no_ack,
                    "capturing all subjects requires no-ack to be true",
                ),
                (filters.contains(&filter), "duplicate subjects detected"),
                (
                    reserved.iter().any(|reserved| reserved.overlaps(&filter)),
                    "subjects that overlap with the JetStream or system API cannot be captured",
                ),
                (
                    filter.tokens().next() == Some(FilterToken::Literal(model::subject::INBOX)),
                    "reply inboxes cannot be captured",
                ),
            ])?;

            if let Some(index) = filters.iter().position(|other| other.overlaps(&filter)) {
                let other = &self.subjects[index];
                return Err(invalid(format_args!("subject {other:?} overlaps with {subject:?}")));
            }
            filters.push(filter);
        }
        Ok(filters)
    }

    /// Returns the broker's limits. The settings that JetStream does not have are taken from `old`.
    pub(crate) fn retention(&self, old: &Retention) -> Retention {
        let max_bytes = limit(self.max_bytes);
        let max_records = limit(self.max_msgs);
        Retention {
            max_age_ms: nanos_to_ms(self.max_age),
            max_bytes,
            max_records,
            max_per_subject: limit(self.max_msgs_per_subject),
            discard_new: self.discard == Discard::New && max_bytes.or(max_records).is_some(),
            max_message_bytes: limit(self.max_msg_size.into()),
            ..old.clone()
        }
    }

    /// Returns the broker's options. `private` is the exchange for subjects that start with `$`.
    pub(crate) fn options(&self, private: &Exchange) -> StreamOptions {
        // The configuration is also stored as metadata. Clear the fields that `Self::of` restores
        // without it.
        let stored =
            Self { name: String::new(), subjects: Vec::new(), num_replicas: 0, ..self.clone() };

        StreamOptions {
            consumption: match self.retention {
                RetentionPolicy::Limits => Consumption::Limits,
                RetentionPolicy::Interest => Consumption::Interest,
                RetentionPolicy::WorkQueue => Consumption::WorkQueue,
            },
            max_consumers: limit(self.max_consumers.min(u32::MAX.into())),
            dedup_window_ms: nanos_to_ms(self.duplicate_window).unwrap_or(0),
            discard_new_per_subject: self.discard_new_per_subject,
            allow_rollup: self.allow_rollup_hdrs,
            allow_schedules: self.allow_msg_schedules,
            transform: self.subject_transform.as_ref().and_then(|rule| rule.to_broker().ok()?),
            republish: self.republish.as_ref().and_then(|rule| rule.to_broker().ok()),
            counter: self.allow_msg_counter,
            compress: self.compression == Compression::S2,
            allow_direct: self.allow_direct,
            sealed: self.sealed,
            deny_delete: self.deny_delete,
            deny_purge: self.deny_purge,
            no_ack: self.no_ack,
            message_ttl: if self.allow_msg_ttl { MessageTtl::Remove } else { MessageTtl::Reject },
            markers: nanos_to_ms(self.subject_delete_marker_ttl).map(delete_markers),
            first_offset: self.first_seq.saturating_sub(1),
            private_exchange: Some(private.clone()),
            no_capture: self.subjects.is_empty() && !self.origins().is_empty(),
            // `normalized` has validated them.
            sources: self.origins().to_sources().unwrap_or_default(),
            metadata: compact(&stored, &DERIVED),
            ..StreamOptions::default()
        }
    }

    /// Returns the declaration of a new stream.
    pub(crate) fn declaration(
        &self,
        name: &StreamName,
        private: &Exchange,
    ) -> Result<StreamDeclaration, ApiError> {
        Ok(StreamDeclaration {
            name: name.stream.clone(),
            filters: self.filters()?,
            partitions: 1,
            retention: self.retention(&Retention::default()),
            durability: match (self.storage, self.persist_mode) {
                (Storage::Memory, _) => Durability::Memory,
                (Storage::File, PersistMode::Async) => Durability::Async,
                (Storage::File, PersistMode::Default) => Durability::Durable,
            },
            options: self.options(private),
            dry_run: false,
        })
    }

    /// Reads the configuration in the metadata of a stream, and updates the sources, the transform
    /// and the first sequence, which other APIs can set without that metadata.
    fn from_metadata(options: &StreamOptions) -> Self {
        let mut stored: Self = serde_json::from_slice(&options.metadata).unwrap_or_default();
        if stored.mirror.is_none()
            && let Some(sources) = &options.sources
            && stored.sources.len() != sources.sources.len()
        {
            stored.sources = derived_configs(sources);
        }

        if let Some(rule) = &options.transform {
            stored.subject_transform = Some(TransformConfig::of(rule));
        } else {
            // The stream has no transform, so remove an outdated one from the metadata. Keep one
            // without a destination, which exists only there.
            stored.subject_transform.take_if(|rule| matches!(rule.to_broker(), Ok(Some(_))));
        }

        if options.metadata.is_empty() && options.first_offset > 0 {
            stored.first_seq = options.first_offset + 1;
        }
        stored
    }

    /// Returns the configuration of an existing stream, whichever protocol has created it.
    pub(crate) fn of(details: &StreamDetails) -> Self {
        let StreamDeclaration { name, filters, retention, durability, options, .. } =
            &details.declaration;
        // The metadata has the configuration that a NATS client has sent. It supplies only what the
        // broker's settings lack, because other protocols can change those.
        let stored = Self::from_metadata(options);

        // The limits of a stream that is only compacted have no effect.
        let if_enforced =
            |limit: Option<u64>| if retention.cleanup.expires() { limit } else { None };
        let is_bounded = retention.max_bytes.or(retention.max_records).is_some();
        let window_ms = options.effective_dedup_window_ms(name, retention);

        Self {
            name: StreamName::of(details).to_string(),
            subjects: filters.iter().flat_map(subjects_of).collect(),
            retention: match options.consumption {
                Consumption::Limits => RetentionPolicy::Limits,
                Consumption::Interest => RetentionPolicy::Interest,
                Consumption::WorkQueue => RetentionPolicy::WorkQueue,
            },
            max_consumers: from_limit(options.max_consumers),
            max_msgs: from_limit(if_enforced(retention.max_records)),
            max_bytes: from_limit(if_enforced(retention.max_bytes)),
            max_age: from_ms(if_enforced(retention.max_age_ms), stored.max_age),
            duplicate_window: from_ms(Some(window_ms), stored.duplicate_window),
            max_msgs_per_subject: from_limit(retention.max_per_subject),
            max_msg_size: from_limit(retention.max_message_bytes).try_into().unwrap_or(i32::MAX),
            // The broker records the policy only for a stream with a limit on its size.
            discard: match (is_bounded, retention.discard_new) {
                (false, _) if options.discard_new_per_subject => Discard::New,
                (false, _) => stored.discard,
                (true, true) => Discard::New,
                (true, false) => Discard::Old,
            },
            storage: if *durability == Durability::Memory {
                Storage::Memory
            } else {
                Storage::File
            },
            persist_mode: match durability {
                Durability::Async => PersistMode::Async,
                Durability::Memory | Durability::Durable => PersistMode::Default,
            },
            num_replicas: 1,
            discard_new_per_subject: options.discard_new_per_subject,
            allow_rollup_hdrs: options.allow_rollup,
            allow_msg_schedules: options.allow_schedules,
            allow_msg_counter: options.counter,
            allow_msg_ttl: options.message_ttl == MessageTtl::Remove,
            allow_direct: options.allow_direct,
            republish: options.republish.as_deref().map(RepublishConfig::of),
            compression: if options.compress { Compression::S2 } else { Compression::None },
            sealed: options.sealed,
            deny_delete: options.deny_delete,
            deny_purge: options.deny_purge,
            no_ack: options.no_ack,
            ..stored
        }
    }

    /// Adds the metadata with which nats-server reports its version (NATS ADR-44).
    pub(crate) fn with_server_metadata(mut self) -> Self {
        let needs_level_two = self.allow_msg_counter
            || self.allow_atomic
            || self.allow_msg_schedules
            || self.persist_mode == PersistMode::Async;
        let levels = [(self.allow_batched, 4), (needs_level_two, 2), (self.allow_msg_ttl, 1)];
        let required =
            levels.into_iter().find(|(is_used, _)| *is_used).map_or(0, |(_, level)| level);

        let values = [
            ("level", crate::API_LEVEL.to_string()),
            ("req.level", required.to_string()),
            ("ver", nats_codec::NATS_SERVER_VERSION.to_owned()),
        ];
        self.metadata.extend(values.map(|(key, value)| (format!("{SERVER_KEYS}{key}"), value)));
        self
    }
}

/// Returns the definition of subject delete markers (NATS ADR-43).
fn delete_markers(ttl_ms: u64) -> Box<DeleteMarkers> {
    let reason: (Bytes, Bytes) = ("Nats-Marker-Reason".into(), "MaxAge".into());
    Box::new(DeleteMarkers {
        ttl_ms,
        headers: vec![
            reason.clone(),
            ("Nats-TTL".into(), duration_text(ttl_ms).into()),
            ("Nats-Rollup".into(), "sub".into()),
        ],
        recognized_by: vec![reason, ("KV-Operation".into(), "PURGE".into())],
    })
}

/// Returns the NATS subjects that stand for a filter. `a/#` of MQTT needs two, `a` and `a.>`. An
/// inner `#` of AMQP has no equivalent, so the subject ends there with `>`.
fn subjects_of(filter: &Filter) -> Vec<String> {
    let text = |bytes: Bytes| String::from_utf8_lossy(&bytes).into_owned();
    if let Ok(subject) = filter.to_nats() {
        return vec![text(subject)];
    }
    let canonical = filter.to_string();
    let prefix = canonical.split('#').next().unwrap_or_default().trim_end_matches('/');
    match Filter::mqtt(&prefix.to_owned().into()).ok().and_then(|prefix| prefix.to_nats().ok()) {
        Some(prefix) => vec![text(prefix.clone()), text(prefix) + ".>"],
        None => vec![">".to_owned()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::parse;

    fn normalized(json: &str) -> Result<StreamConfig, ApiError> {
        parse::<StreamConfig>(json.as_bytes())?.normalized()
    }

    #[test]
    fn config_round_trips_through_the_declaration() {
        let config = normalized(
            r#"{"name":"S","description":"d","subjects":["a.*","$KV.b.>"],"max_age":1000000001,
                "discard":"new","storage":"memory","max_msgs_per_subject":3,"allow_direct":true,
                "metadata":{"k":"v","_nats.ver":"1"},"mirror":null,"placement":{"cluster":""}}"#,
        )
        .unwrap();
        let declaration =
            config.declaration(&StreamName::parse("S"), &Exchange::named("n")).unwrap();
        assert!(declaration.retention.is_valid());
        assert_eq!(declaration.options.dedup_window_ms, 1_001);
        let details = StreamDetails {
            declaration,
            created_ms: 0,
            partition: 0,
            shard: broker_api::ShardId::META,
            contents: Default::default(),
        };
        assert_eq!(StreamConfig::of(&details), config);
    }

    #[test]
    fn config_rejects_unknown_and_unsupported_settings() {
        assert_eq!(normalized(r#"{"max_msg":1}"#).unwrap_err().err_code, 10025);
        let error = normalized(r#"{"template_owner":"A"}"#).unwrap_err();
        assert_eq!(error.description, "template_owner is not supported by RobustMQ yet");
    }

    #[test]
    fn filters_of_other_protocols_become_subjects() {
        let subjects = |text: &'static str| subjects_of(&Filter::mqtt(&text.into()).unwrap());
        assert_eq!(subjects("a/+/#"), ["a.>"]);
        assert_eq!(subjects("a/b/#"), ["a.b", "a.b.>"]);
        assert_eq!(subjects("#"), [">"]);
    }
}
