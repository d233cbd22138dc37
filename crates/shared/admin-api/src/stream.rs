//! Streams, their retention settings and their records.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::Content;

/// A stream, or a view that presents one subject, or the subjects of a filter, as a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Stream {
    /// The name, which is also the Kafka topic name.
    pub name: String,
    /// The name of the RocketMQ topic, if it is written differently, such as `%DLQ%billing`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rocketmq_topic: Option<String>,
    /// Whether this is a view.
    pub view: bool,
    /// Whether the server manages this stream itself.
    pub internal: bool,
    /// The captured subjects, in NATS spelling for a JetStream stream and otherwise in MQTT spelling.
    /// Empty for the default stream, which stores the persistent messages that match no other stream.
    pub filters: Vec<String>,
    /// The point at which writes are acknowledged.
    pub durability: Durability,
    /// The retention settings.
    pub retention: Retention,
    /// Number of partitions.
    pub partitions: u32,
    /// Number of visible records; `null` for a view.
    pub records: Option<u64>,
    /// Size of the visible records in bytes; `null` for a view.
    pub bytes: Option<u64>,
    /// Size of the expired records that sessions and queues still pin, in bytes; `null` for a view.
    pub pinned_bytes: Option<u64>,
    /// Offsets and sizes of each partition. Returned only for a single stream, not in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partition_details: Vec<Partition>,
}

/// Offsets and sizes of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Partition {
    /// The partition index.
    pub partition: u32,
    /// The data shard that stores the partition. It is absent on a single node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<u16>,
    /// The log start offset: the first visible offset.
    pub start_offset: u64,
    /// The log end offset: the offset of the next record to be written.
    pub end_offset: u64,
    /// Number of visible records.
    pub records: u64,
    /// Size of the visible records in bytes.
    pub bytes: u64,
    /// Size of the expired records that sessions and queues still pin, in bytes.
    pub pinned_bytes: u64,
}

/// The point at which a stream acknowledges a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// After fsync.
    #[default]
    Durable,
    /// After the write to the operating system, before fsync.
    Async,
    /// Immediately. The records are kept in memory and lost on restart.
    Memory,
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
    /// Also delete records once all consumers have acknowledged them.
    Interest,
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

/// The retention settings of a stream. `null` means no limit, or the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Retention {
    /// Maximum age of a record in milliseconds.
    pub max_age_ms: Option<u64>,
    /// Maximum size of a partition in bytes.
    pub max_bytes: Option<u64>,
    /// Maximum number of records per partition.
    pub max_records: Option<u64>,
    /// Maximum number of records per subject, from 1 to 1,000,000.
    pub max_per_subject: Option<u32>,
    /// The behavior when `max_bytes` or `max_records` is reached.
    pub discard: Discard,
    /// Whether records are also deleted once all consumers have acknowledged them.
    pub retention_policy: RetentionPolicy,
    /// The cleanup policy.
    pub cleanup: Cleanup,
    /// Time in milliseconds for which compaction keeps a tombstone (Kafka's `delete.retention.ms`).
    pub delete_retention_ms: Option<u64>,
    /// Minimum age in milliseconds before a record takes part in compaction (Kafka's
    /// `min.compaction.lag.ms`).
    pub min_compaction_lag_ms: Option<u64>,
    /// Age in milliseconds of the oldest uncompacted record that starts a compaction regardless of
    /// `min_dirty_percent` (Kafka's `max.compaction.lag.ms`).
    pub max_compaction_lag_ms: Option<u64>,
    /// Minimum percentage of uncompacted data in a partition that starts a compaction.
    pub min_dirty_percent: Option<u8>,
    /// Maximum size of a message in bytes.
    pub max_message_bytes: Option<u32>,
    /// Maximum bytes of expired records that one session or queue can pin.
    pub max_pinned_bytes: Option<u64>,
    /// Maximum time in milliseconds for which a session or queue can pin an expired record.
    pub max_pinned_age_ms: Option<u64>,
    /// Age in milliseconds from which records that are in the object tier leave the local disk.
    /// `null` selects `tier.local_max_age`.
    pub local_max_age_ms: Option<u64>,
    /// Bytes of a partition that stay on the local disk once they are in the object tier. `null`
    /// selects `tier.local_max_bytes`.
    pub local_max_bytes: Option<u64>,
    /// The subject in the schema registry that every payload must conform to.
    pub schema: Option<String>,
}

/// The desired state of a new stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StreamSpec {
    /// The subjects to capture, as filters such as `factory/#`. If empty, the stream captures the
    /// subject with its own name.
    pub filters: Vec<String>,
    /// Number of partitions; 0 selects the server's default.
    pub partitions: u32,
    /// The point at which writes are acknowledged.
    pub durability: Durability,
    /// The retention settings.
    pub retention: Retention,
}

/// The desired state of a new view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ViewSpec {
    /// The subjects to present, as a filter such as `factory/+/temp`.
    pub filter: String,
}

/// Chooses the shard of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StreamMove {
    /// The partition.
    pub partition: u32,
    /// The data shard. The shard that has the partition now cancels its move.
    pub shard: u16,
}

/// A partition that is moving to another shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PartitionMove {
    /// The name of the stream.
    pub stream: String,
    /// The partition.
    pub partition: u32,
    /// The shard that serves the partition.
    pub from: u16,
    /// The shard that receives it.
    pub to: u16,
    /// The number of offsets that have yet to be copied.
    pub remaining: u64,
    /// The reason why the last step has failed. It is repeated.
    pub problem: Option<String>,
}

/// Selects the records to delete permanently.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StreamPurge {
    /// Purge only this partition.
    pub partition: Option<u32>,
    /// Purge only records below this offset. Requires `partition`.
    pub below: Option<u64>,
    /// Purge only subjects that match this filter.
    pub filter: Option<String>,
    /// Number of the newest matching records to keep in each partition. Requires `filter`.
    pub keep: u64,
    /// Purge only the records that are in lost objects or that no replica can read.
    pub lost: bool,
}

/// The result of a purge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Purged {
    /// Number of deleted records or messages.
    pub removed: u64,
}

/// Selects records of a partition by offset, by time or from the end. The default is the last 10
/// records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct RecordQuery {
    /// The partition (default 0).
    pub partition: Option<u32>,
    /// Start at this offset.
    pub offset: Option<u64>,
    /// Start at this time, in milliseconds since the Unix epoch.
    pub time: Option<i64>,
    /// Return this many records from the end.
    pub last: Option<u32>,
    /// Maximum number of records. The default is 100 with `offset` or `time`, and otherwise 10.
    #[param(minimum = 1, maximum = 10_000)]
    pub limit: Option<u32>,
    /// Maximum time in milliseconds to wait if no record is available yet, up to 20,000.
    pub wait: Option<u64>,
}

/// Records of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Records {
    /// The records, ordered by offset.
    pub items: Vec<Record>,
    /// The offset for the next request.
    pub next: u64,
    /// The log start offset.
    pub start_offset: u64,
    /// The log end offset.
    pub end_offset: u64,
}

/// One record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Record {
    /// The offset in the partition.
    pub offset: u64,
    /// Publish time in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The subject, spelled like the filters of the stream.
    pub subject: String,
    /// The key, if the publisher set one.
    pub key: Option<Content>,
    /// The payload; `null` for a tombstone.
    pub value: Option<Content>,
    /// The payload as JSON text, if it conforms to a schema in the registry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decoded: Option<String>,
    /// The headers, in their original order.
    pub headers: Vec<Header>,
    /// MIME type of the payload, if the publisher set one.
    pub content_type: Option<String>,
    /// The other properties.
    pub properties: crate::MessageProperties,
}

/// One header of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Header {
    /// The name; names may repeat.
    pub name: String,
    /// The value.
    pub value: Option<Content>,
}
