//! Streams, what they keep, and their records.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::Content;

/// A stream, or a view of one subject that is read as if it were one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Stream {
    /// The name, as the dotted protocols write it.
    pub name: String,
    /// Whether it is a view.
    pub view: bool,
    /// Kept by the system itself.
    pub internal: bool,
    /// What it captures, as MQTT topic filters; nothing: what no other stream takes.
    pub filters: Vec<String>,
    /// When it acknowledges what it takes.
    pub durability: Durability,
    /// What it keeps in sight.
    pub retention: Retention,
    /// How many partitions it has.
    pub partitions: u32,
    /// Records in sight; `null` for a view, which does not count them.
    pub records: Option<u64>,
    /// Bytes in sight; `null` for a view.
    pub bytes: Option<u64>,
    /// Bytes out of sight that sessions and queues still await; `null` for a view.
    pub pinned_bytes: Option<u64>,
    /// Its partitions in their order; only where one stream is asked for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partition_details: Vec<Partition>,
}

/// A partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Partition {
    /// Its number.
    pub partition: u32,
    /// The first offset in sight.
    pub start_offset: u64,
    /// The offset that the next record gets.
    pub end_offset: u64,
    /// Records in sight.
    pub records: u64,
    /// Bytes in sight.
    pub bytes: u64,
    /// Bytes out of sight that sessions and queues still await.
    pub pinned_bytes: u64,
}

/// When a stream acknowledges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// Once synced.
    #[default]
    Durable,
    /// Once written.
    Async,
    /// At once; a restart empties the stream.
    Memory,
}

/// What makes records go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Cleanup {
    /// Age, bytes and count.
    #[default]
    Delete,
    /// A newer record of the same key.
    Compact,
    /// Either.
    Both,
}

/// What a stream keeps in sight; `null` is no limit, or what is usual.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Retention {
    /// Age at which records go.
    pub max_age_ms: Option<u64>,
    /// Bytes of a partition above which the oldest records go.
    pub max_bytes: Option<u64>,
    /// Records of a partition above which the oldest go.
    pub max_records: Option<u64>,
    /// Records of one subject above which its oldest go; 1 to 64.
    pub max_per_subject: Option<u32>,
    /// What is beyond `max_bytes` or `max_records` is refused instead.
    pub discard: bool,
    /// Records go once every reader is done with them.
    pub retention_policy: bool,
    /// What makes records go.
    pub cleanup: Cleanup,
    /// How long a record without a value stays after older ones of its key were removed.
    pub delete_retention_ms: Option<u64>,
    /// Records younger than this keep their older namesakes.
    pub min_compaction_lag_ms: Option<u64>,
    /// The part of a partition that must be new before keys are looked at again, in percent.
    pub min_dirty_percent: Option<u8>,
    /// The largest message that is taken.
    pub max_message_bytes: Option<u32>,
    /// Bytes out of sight that one session or queue may go on awaiting.
    pub max_pinned_bytes: Option<u64>,
    /// How long one may go on awaiting what is out of sight.
    pub max_pinned_age_ms: Option<u64>,
}

/// A stream to make.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StreamSpec {
    /// What it captures, as MQTT topic filters; nothing: the one subject of its name.
    pub filters: Vec<String>,
    /// How many partitions; 0 = as is usual for the server.
    pub partitions: u32,
    /// When it acknowledges what it takes.
    pub durability: Durability,
    /// What it keeps in sight.
    pub retention: Retention,
}

/// Which records of a stream are to go for good.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StreamPurge {
    /// Only of this partition.
    pub partition: Option<u32>,
    /// Only below this offset, which goes with a partition.
    pub below: Option<u64>,
    /// Only of subjects that match this MQTT topic filter.
    pub filter: Option<String>,
    /// So many of the newest records of each partition stay, of those that match `filter`.
    pub keep: u64,
}

/// What was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Purged {
    /// How many records or messages.
    pub removed: u64,
}

/// Which records of a partition are wanted: from an offset or a time on, or the last ones. Without
/// any of them, the last 10.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct RecordQuery {
    /// The partition; 0 unless said.
    pub partition: Option<u32>,
    /// From this offset on.
    pub offset: Option<u64>,
    /// From this time on, in milliseconds since 1970.
    pub time: Option<i64>,
    /// So many of the last records.
    pub last: Option<u32>,
    /// At most so many; 100 unless said.
    #[param(minimum = 1, maximum = 10_000)]
    pub limit: Option<u32>,
    /// Where there is none yet, wait for one: at most so long, in milliseconds, up to 20,000.
    pub wait: Option<u64>,
}

/// Records of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Records {
    /// The records, in the order of their offsets.
    pub items: Vec<Record>,
    /// The offset to go on from.
    pub next: u64,
    /// The first offset in sight.
    pub start_offset: u64,
    /// The offset that the next record gets.
    pub end_offset: u64,
}

/// One record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Record {
    /// Its place in the partition.
    pub offset: u64,
    /// When it was published, in milliseconds since 1970.
    pub time_ms: i64,
    /// The subject, in MQTT's form.
    pub subject: String,
    /// The key, if its publisher gave one.
    pub key: Option<Content>,
    /// The payload; `null` for a record that says its key is gone.
    pub value: Option<Content>,
    /// Headers, in their order.
    pub headers: Vec<Header>,
}

/// One header of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Header {
    /// The name; names may repeat.
    pub name: String,
    /// The value.
    pub value: Option<Content>,
}
