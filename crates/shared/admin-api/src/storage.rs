//! Storage engine statistics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The health and statistics of the storage engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Storage {
    /// The engine state: `good`, `full` (disk full) or `poisoned` (read-only after an I/O failure).
    pub health: String,
    /// Total size of the files on disk, in bytes.
    pub disk_bytes: u64,
    /// The object tier; `null` if none is configured.
    pub tier: Option<ObjectTier>,
    /// Bytes queued for writing.
    pub pending_bytes: u64,
    /// Bytes written to the WAL since startup.
    pub written_bytes: u64,
    /// Number of group commits since startup.
    pub commits: u64,
    /// Number of fsync calls since startup.
    pub syncs: u64,
    /// The memory budget in bytes.
    pub memory_budget_bytes: u64,
    /// Accounted memory in bytes, by category.
    pub memory_used_bytes: BTreeMap<String, u64>,
}

/// The contents of the storage files of all nodes, with all replicas. The parts add up to the total.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskUsage {
    /// The records of streams, including buckets and mailboxes.
    pub stream_bytes: u64,
    /// The messages that only queues have, and delayed messages.
    pub queue_bytes: u64,
    /// The expired records that a session or queue has not consumed.
    pub pinned_bytes: u64,
    /// The WAL segments in use, without the records above.
    pub wal_bytes: u64,
    /// The free WAL segments, and the space that is reserved for maintenance on a full disk.
    pub reserve_bytes: u64,
    /// The indexes, the state tables, and deleted records whose files have not been merged yet.
    pub other_bytes: u64,
    /// The cache of the object tier, which gives up its space to writes. It is absent while empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_cache_bytes: Option<u64>,
    /// The size of all files.
    pub total_bytes: u64,
    /// The size of the records of streams and queues and of pinned records before compression. It is
    /// not a part of the total.
    pub uncompressed_bytes: u64,
}

/// The subjects that have the most bytes in a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LargestSubjects {
    /// At most 20 subjects, largest first.
    pub items: Vec<SubjectSize>,
    /// Whether the figures are extrapolated from samples, because the stream is large.
    pub is_estimate: bool,
}

/// The records of one subject in a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SubjectSize {
    /// The subject.
    pub subject: String,
    /// Number of records.
    pub records: u64,
    /// Their uncompressed size in bytes.
    pub bytes: u64,
}

/// The status of the object tier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ObjectTier {
    /// The URL of the store.
    pub url: String,
    /// The id of the key that encrypts new objects; `null` if they are not encrypted.
    pub key_id: Option<String>,
    /// Bytes in data files that are not uploaded yet.
    pub backlog_bytes: u64,
    /// Size of the cache for objects, in bytes.
    pub cache_bytes: u64,
    /// The current failure; `null` if there is none.
    pub fault: Option<String>,
}

/// The traffic and the stored data of a tenant. The traffic is counted since the server started,
/// or since the last change of the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TenantUsage {
    /// The name of the tenant; empty for the default tenant.
    pub tenant: String,
    /// Messages received.
    pub messages_in: u64,
    /// Payload bytes received. A Kafka batch counts with its encoded size.
    pub bytes_in: u64,
    /// Messages delivered or fetched.
    pub messages_out: u64,
    /// Payload bytes delivered. A Kafka batch counts with its encoded size.
    pub bytes_out: u64,
    /// Bytes of records on the local disk, on one replica, before compression.
    pub local_bytes: u64,
    /// The part of `local_compressed_bytes` that is visible in streams.
    pub stream_bytes: u64,
    /// The part that only queues have.
    pub queue_bytes: u64,
    /// The part that has expired in its stream, but that a session or queue has not consumed.
    pub pinned_bytes: u64,
    /// Bytes of records in the object tier, before compression. Recent records are in both tiers.
    pub object_bytes: u64,
    /// The size of the records on the local disk after compression, without indexes.
    pub local_compressed_bytes: u64,
    /// The size of the records in the object tier after compression, without indexes.
    pub object_compressed_bytes: u64,
    /// Number of delayed messages that wait for their time, except those of mailboxes.
    pub delayed_messages: u64,
    /// Approximate size of the delayed messages in bytes.
    pub delayed_bytes: u64,
}

/// What a tenant has used on one day.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DailyUsage {
    /// The day in UTC, such as `2026-03-31`.
    pub day: String,
    /// The name of the tenant; empty for the default tenant.
    pub tenant: String,
    /// Messages received.
    pub messages_in: u64,
    /// Payload bytes received.
    pub bytes_in: u64,
    /// Messages delivered or fetched.
    pub messages_out: u64,
    /// Payload bytes delivered.
    pub bytes_out: u64,
    /// The total time for which its clients were connected, in hours.
    pub connection_hours: f64,
    /// The bytes of records on the disk of one replica, multiplied by hours.
    pub local_byte_hours: f64,
    /// The bytes of records in the object tier, multiplied by hours.
    pub object_byte_hours: f64,
    /// The byte-hours on the disk after compression.
    pub local_compressed_byte_hours: f64,
    /// The byte-hours in the object tier after compression.
    pub object_compressed_byte_hours: f64,
}

/// A range of days in UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct DayRange {
    /// The first day, such as `2026-03-01`.
    pub from: Option<String>,
    /// The last day, such as `2026-03-31`.
    pub to: Option<String>,
}

/// Damage that the storage engine has found and quarantined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Damage {
    /// The position in the list, starting at 1.
    pub number: u64,
    /// The name of the file in the data directory.
    pub file: String,
    /// The problem.
    pub reason: String,
    /// The time of the detection, in milliseconds since the Unix epoch.
    pub detected_ms: i64,
    /// The stream partition or queue that has lost records, with its tenant; `null` if the damage
    /// has no offsets.
    pub owner: Option<String>,
    /// The first lost offset.
    pub first_offset: Option<u64>,
    /// The last lost offset.
    pub last_offset: Option<u64>,
    /// `false` if it is unknown how many of these offsets had records.
    pub certain: Option<bool>,
}
