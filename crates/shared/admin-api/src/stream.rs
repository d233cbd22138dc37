//! Streams and their records.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{Content, StreamSettings};

/// The filter of the list of streams.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct StreamFilter {
    /// With `true`, the list includes the internal streams.
    pub internal: Option<bool>,
}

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
    /// Up to ten declared streams that capture subjects of this view. Returned only for a single view.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stored_in: Vec<String>,
    /// Whether the stream has the data of the server itself, such as its alarms. It can be read, but not
    /// deleted or purged. The default stream has the messages of clients, so it is not internal.
    pub internal: bool,
    /// Whether the configuration file declares this stream, so that each start applies the settings
    /// of the file again. Returned only for a single stream, not in lists.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub configured: bool,
    /// The captured subjects, in NATS spelling for a JetStream stream and otherwise in MQTT spelling.
    /// Empty for the default stream, which stores the persistent messages that match no other stream.
    pub filters: Vec<String>,
    /// The point at which writes are acknowledged.
    pub durability: Durability,
    /// The limits and the other settings.
    pub settings: StreamSettings,
    /// Number of partitions.
    pub partitions: u32,
    /// Number of visible records; `null` for a view.
    pub records: Option<u64>,
    /// Size of the visible records in bytes; `null` for a view.
    pub bytes: Option<u64>,
    /// Size of the expired records that sessions and queues still pin, in bytes; `null` for a view.
    pub pinned_bytes: Option<u64>,
    /// The payload bytes of a bucket stream since the leaders of its shards have started, by their
    /// route. `staged` went to the bucket. `quiet`, `small_batch`, `conflict`, `slow_store`,
    /// `backlog` and `memory` are the reasons for which bytes were replicated instead. Returned only
    /// for a single stream.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub bucket_bytes: BTreeMap<String, u64>,
    /// The percentage of `bucket_bytes` that went to the bucket, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket_percent: Option<u64>,
    /// One sentence of advice for each reason in `bucket_bytes` that has applied.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub bucket_advice: BTreeMap<String, String>,
    /// The health of the copying, if the stream has a mirror or sources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<crate::Health>,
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
    /// The limits and the other settings.
    pub settings: StreamSettings,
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
