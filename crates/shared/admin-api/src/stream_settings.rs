//! The settings of a stream that a user chooses.
//!
//! This list defines the fields of the admin API, the keys of `[[stream]]` and the flags of
//! `robust-ctl stream`. `config::stream_settings` converts them for the broker.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Defines [`StreamSettings`], and [`STREAM_SETTINGS`] with one entry for each of its fields.
macro_rules! stream_settings {
    ($($(#[doc = $doc:tt])+ $field:ident: $type:ident $(<$inner:ident>)? = $kind:expr,)+) => {
        /// The settings of a stream. Times are in milliseconds and sizes in bytes. `null` means no
        /// limit, or the default.
        #[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
        #[serde(default, deny_unknown_fields)]
        pub struct StreamSettings {
            $($(#[doc = $doc])+ pub $field: $type $(<$inner>)?,)+
        }

        /// The fields of [`StreamSettings`].
        pub const STREAM_SETTINGS: &[StreamSetting] = &[$(StreamSetting {
            field: stringify!($field),
            // Each line of a comment starts with a space.
            description: concat!($($doc),+).trim_ascii_start(),
            kind: $kind,
        }),+];
    };
}

/// Returns the [`SettingKind::Choice`] among these words.
macro_rules! choice {
    ($default:literal $(, $word:literal)+) => {
        SettingKind::Choice {
            words: &[$default $(, $word)+],
            expected: concat!("one of \"", $default, $("\", \"", $word,)+ "\""),
        }
    };
}

stream_settings! {
    /// The effect of acknowledgements. With `limits`, they have none. With `interest`, a record is
    /// deleted once every durable session and consumer that reads it has acknowledged it. With
    /// `work_queue`, which is permanent, a record has one consumer, whose acknowledgement deletes
    /// it.
    retention_policy: RetentionPolicy = choice!("limits", "interest", "work_queue"),
    /// Maximum age of a record.
    max_age_ms: Option<u64> = SettingKind::Duration,
    /// Maximum size of a partition.
    max_bytes: Option<u64> = SettingKind::Size,
    /// Maximum number of records per partition.
    max_records: Option<u64> = SettingKind::Count,
    /// Maximum number of records per subject, from 1 to 1,000,000.
    max_per_subject: Option<u64> = SettingKind::Count,
    /// The behavior at `max_bytes` or `max_records`: `old` deletes the oldest records, and `new`
    /// rejects new messages.
    discard: Discard = choice!("old", "new"),
    /// Whether a subject at `max_per_subject` rejects new messages instead of losing its oldest.
    discard_new_per_subject: bool = SettingKind::Flag,
    /// Whether `interest` retention removes a record from the stream as soon as no consumer needs
    /// it, as in JetStream. Durable sessions still get it. Otherwise a record waits for its first
    /// durable reader and for all sessions. The other policies ignore this setting.
    discard_unread: bool = SettingKind::Flag,
    /// The cleanup policy: `delete` applies the limits on age, size and count, `compact` keeps only
    /// the newest record of each key, and `both` does both. A message without a key uses its
    /// subject as the key.
    cleanup: Cleanup = choice!("delete", "compact", "both"),
    /// The time for which compaction keeps a tombstone (Kafka's `delete.retention.ms`). The default
    /// is one day.
    delete_retention_ms: Option<u64> = SettingKind::Duration,
    /// Minimum age before a record takes part in compaction (Kafka's `min.compaction.lag.ms`).
    min_compaction_lag_ms: Option<u64> = SettingKind::Duration,
    /// The age of the oldest uncompacted record that starts a compaction regardless of
    /// `min_dirty_percent` (Kafka's `max.compaction.lag.ms`).
    max_compaction_lag_ms: Option<u64> = SettingKind::Duration,
    /// The percentage of uncompacted data in a partition that starts a compaction. The default is
    /// 50.
    min_dirty_percent: Option<u64> = SettingKind::Count,
    /// Maximum size of a message. The default is `limits.max_message_bytes`.
    max_message_bytes: Option<u64> = SettingKind::Size,
    /// Maximum number of consumers per partition.
    max_consumers: Option<u64> = SettingKind::Count,
    /// Maximum size of the expired records that one durable session or queue can pin because it has
    /// not consumed them. Older records are dropped for that reader and counted. For a queue, the
    /// size is estimated from the average size of unexpired messages.
    max_pinned_bytes: Option<u64> = SettingKind::Size,
    /// Maximum time for which a session or queue can pin an expired record.
    max_pinned_age_ms: Option<u64> = SettingKind::Duration,
    /// The age from which records that are in the object tier leave the local disk. The default is
    /// `tier.local_max_age`.
    local_max_age_ms: Option<u64> = SettingKind::Duration,
    /// The size of a partition that stays on the local disk once it is in the object tier. The
    /// default is no limit.
    local_max_bytes: Option<u64> = SettingKind::Size,
    /// Whether payloads go to the object tier before they are acknowledged, instead of being
    /// replicated (Kafka's `diskless.enable`). That saves traffic between zones, and a write then
    /// takes several hundred milliseconds. It needs `tier.url`.
    bucket: bool = SettingKind::Flag,
    /// The time for which a repeated message id is detected. The default is two minutes, or the
    /// maximum age if that is shorter.
    dedup_window_ms: Option<u64> = SettingKind::Duration,
    /// The offset of the first record. It cannot be changed once the stream exists.
    first_offset: Option<u64> = SettingKind::Count,
    /// The handling of messages with an expiry time. With `skip`, subscribers skip an expired
    /// record. `reject` also refuses messages with the header `Nats-TTL`. `remove` deletes an
    /// expired record from the stream.
    message_ttl: MessageTtl = choice!("skip", "reject", "remove"),
    /// The subject in the schema registry that every payload must conform to.
    schema: Option<String> = SettingKind::Text,
    /// Whether the server also compresses new records as it writes them. Older records are
    /// compressed regardless of this setting.
    compress: bool = SettingKind::Flag,
    /// The subjects that `transform_destination` applies to, in NATS spelling. The default is all
    /// subjects.
    transform_source: Option<String> = SettingKind::Text,
    /// The subject under which a message is stored, as a subject mapping of NATS such as
    /// `archive.>`. It needs a stream with one partition.
    transform_destination: Option<String> = SettingKind::Text,
    /// The subjects that `republish_destination` applies to, in NATS spelling. The default is all
    /// subjects.
    republish_source: Option<String> = SettingKind::Text,
    /// The subject to which each stored record is published again, as a subject mapping of NATS
    /// such as `stored.>`.
    republish_destination: Option<String> = SettingKind::Text,
    /// Whether republished messages omit the payload.
    republish_headers_only: bool = SettingKind::Flag,
    /// Whether a message can replace older records with the header `Nats-Rollup`.
    allow_rollup: bool = SettingKind::Flag,
    /// Whether JetStream clients can schedule messages. It needs `allow_rollup`.
    allow_schedules: bool = SettingKind::Flag,
    /// Whether JetStream clients can read records with direct gets.
    allow_direct: bool = SettingKind::Flag,
    /// Whether NATS publishers get no acknowledgement, so that subscribers can answer their
    /// requests.
    no_ack: bool = SettingKind::Flag,
    /// Whether the stream accepts only the increments of JetStream counters. It cannot be changed
    /// once the stream exists.
    counter: bool = SettingKind::Flag,
    /// Whether deleting individual records is forbidden. It cannot be switched off.
    deny_delete: bool = SettingKind::Flag,
    /// Whether purging is forbidden. It cannot be switched off.
    deny_purge: bool = SettingKind::Flag,
    /// Whether new records, deletions and changes of the settings are forbidden. It cannot be
    /// switched off.
    sealed: bool = SettingKind::Flag,
}

impl StreamSettings {
    /// Returns `true` if no limit, acknowledgement or compaction removes records.
    pub fn is_unlimited(&self) -> bool {
        let limits = [self.max_age_ms, self.max_bytes, self.max_records, self.max_per_subject];
        limits.iter().all(Option::is_none)
            && self.retention_policy == RetentionPolicy::Limits
            && self.cleanup == Cleanup::Delete
    }
}

/// The description of one field of [`StreamSettings`].
#[derive(Clone, Copy, Debug)]
pub struct StreamSetting {
    /// The name in JSON.
    pub field: &'static str,
    /// The text for the help and the reference pages.
    pub description: &'static str,
    /// The kind of its values.
    pub kind: SettingKind,
}

impl StreamSetting {
    /// Returns the name in the configuration and the CLI, where a duration has its own unit.
    pub const fn key(&self) -> &'static str {
        match self.field.as_bytes() {
            [key @ .., b'_', b'm', b's'] => self.field.split_at(key.len()).0,
            _ => self.field,
        }
    }
}

/// The kind of the values of a setting.
#[derive(Clone, Copy, Debug)]
pub enum SettingKind {
    /// An optional number of milliseconds. The name of the field ends with `_ms`.
    Duration,
    /// An optional number of bytes. The name of the field ends with `_bytes`.
    Size,
    /// An optional number without a unit.
    Count,
    /// An optional text.
    Text,
    /// A Boolean whose default is `false`.
    Flag,
    /// One of several words.
    Choice {
        /// The words. The first is the default.
        words: &'static [&'static str],
        /// The words as a phrase for error messages.
        expected: &'static str,
    },
}

/// The behavior of a stream or queue that has reached a size or count limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Discard {
    /// Drop the oldest messages.
    #[default]
    Old,
    /// Reject new messages.
    New,
}

/// Determines whether consumption deletes the records of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RetentionPolicy {
    /// Keep records until a limit deletes them.
    #[default]
    Limits,
    /// Also delete a record once all its durable sessions and consumers have acknowledged it.
    Interest,
    /// Also delete a record once its only consumer has acknowledged it.
    WorkQueue,
}

/// The cleanup policy of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Cleanup {
    /// Delete records by age, size and count.
    #[default]
    Delete,
    /// Keep only the newest record of each key.
    Compact,
    /// Apply both policies.
    Both,
}

/// The handling of messages that have an expiry time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MessageTtl {
    /// Keep an expired record in the stream, where subscribers skip it.
    #[default]
    Skip,
    /// Also reject messages whose publishers rely on their removal.
    Reject,
    /// Delete an expired record from the stream.
    Remove,
}
