//! The rules that a stream applies to new records, and the settings of a node that they inherit.

use std::any::Any;

use bytes::Bytes;

/// The rules that a stream applies to a record before it stores it (ADR 73).
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct RecordRules {
    /// The codec in which a client's batch is stored. `None` keeps the client's codec.
    pub compression: Option<Compression>,
    /// If `true`, records get the time of their arrival instead of the publisher's timestamp.
    pub uses_append_time: bool,
    /// The time by which a timestamp in a client's batch can be in the past, in milliseconds.
    pub max_past_ms: Option<u64>,
    /// The time by which a timestamp in a client's batch can be in the future, in milliseconds.
    pub max_future_ms: Option<u64>,
    /// The number of replicas that must be in sync for a client's batch to be accepted. A number
    /// above that of all replicas requires all of them.
    pub min_in_sync_replicas: Option<u32>,
    /// The time within which a deleted or expired record leaves the disk, in milliseconds. The
    /// node's limit applies too.
    pub erase_within_ms: Option<u64>,
    /// Compaction spares the records that are younger than this many milliseconds, as Kafka spares its
    /// active segment. With `None`, it spares no record.
    pub spared_ms: Option<u64>,
    /// The approximate maximum size of those records in bytes, per partition.
    pub spared_bytes: Option<u64>,
    /// The time after its last write at which a partition forgets an idempotent producer without an
    /// open transaction, in milliseconds (KIP-854).
    pub producer_expiration_ms: Option<u64>,
    /// The subject in the schema registry that every payload must conform to.
    pub schema: Option<String>,
    /// If `true`, [`crate::Coordinator::apply_stream_defaults`] completes the stream's settings
    /// whenever they are declared or altered together with these rules.
    pub inherits_defaults: bool,
    /// The settings as a client has written them. The broker only stores them.
    pub settings: Bytes,
    /// If `true`, the stream is a copy with the offsets of another system. It accepts only
    /// [`crate::WriteTarget::Batches`], to which the other rules do not apply (ADR 152).
    pub is_copy: bool,
}

impl RecordRules {
    /// Returns the rules of a stream that has nothing but the defaults.
    pub fn inherited() -> Self {
        Self { inherits_defaults: true, ..Self::default() }
    }

    /// Estimates the memory of the rules in bytes.
    pub fn memory(&self) -> usize {
        size_of::<Self>() + self.settings.len() + self.schema.as_ref().map_or(0, String::len)
    }
}

/// The compression codec of a stored batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum Compression {
    /// No compression.
    Uncompressed,
    /// RFC 1952.
    Gzip,
    /// Snappy.
    Snappy,
    /// The LZ4 frame format.
    Lz4,
    /// RFC 8878.
    Zstd,
}

impl Compression {
    /// All codecs. The position of each is its number in a batch and in the catalog.
    pub const ALL: [Self; 5] =
        [Self::Uncompressed, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];
}

/// The schemas of a tenant. The broker calls this without holding its lock.
pub trait SchemaRegistry: Any + Send + Sync {
    /// Checks a payload against the schemas of a subject, and returns the number of steps that it
    /// took. That number has a limit, and a step takes some tens of nanoseconds at most.
    ///
    /// # Errors
    ///
    /// Returns the reason if the subject has no schema or the payload does not conform.
    fn validate(&self, subject: &str, payload: &[u8]) -> Result<usize, String>;

    /// Returns `true` if a subject has a version that is not deleted.
    fn has_schema(&self, subject: &str) -> bool;
}

/// The node's settings for streams that inherit defaults, and for consumer groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct TopicDefaults {
    /// Maximum age of a record in a stream that inherits defaults, in milliseconds.
    #[default(Some(7 * 86_400_000))]
    pub retention_ms: Option<u64>,
    /// Maximum number of stored subjects that a listing presents as views.
    #[default(5_000)]
    pub max_listed_subjects: usize,
    /// The time for which a new group waits for more members, in milliseconds.
    pub initial_rebalance_delay_ms: u64,
    /// The lowest session timeout that a group member can ask for, in milliseconds.
    #[default(6_000)]
    pub min_session_timeout_ms: u64,
    /// The highest session timeout that a group member can ask for, in milliseconds.
    #[default(1_800_000)]
    pub max_session_timeout_ms: u64,
}
