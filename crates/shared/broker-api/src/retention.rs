//! The retention, compaction and durability settings of a stream.

/// The highest allowed value of [`Retention::max_per_subject`].
pub const PER_SUBJECT_MAX: u32 = 1_000_000;
/// The default of [`Compaction::delete_retention_ms`].
pub const DELETE_RETENTION_MS: u64 = 86_400_000;
/// The default of [`Compaction::min_dirty_percent`].
pub const MIN_DIRTY_PERCENT: u8 = 50;

/// The retention settings of a stream. The default keeps all records.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct Retention {
    /// Maximum age of a record in milliseconds, on the engine clock.
    pub max_age_ms: Option<u64>,
    /// Maximum size of a partition in bytes.
    pub max_bytes: Option<u64>,
    /// Maximum number of records per partition.
    pub max_records: Option<u64>,
    /// Maximum number of records per subject, from 1 to [`PER_SUBJECT_MAX`].
    pub max_per_subject: Option<u32>,
    /// If `true`, appends beyond `max_bytes` or `max_records` are rejected. Otherwise the oldest
    /// records are discarded.
    pub discard_new: bool,
    /// If `true`, [`crate::Consumption::Interest`] leaves a record in the stream until a durable
    /// reader has received and acknowledged it, and all sessions have passed it. Otherwise the record
    /// leaves as soon as no consumer needs it, and sessions pin it. It is `false` under the other
    /// policies.
    pub keep_unread: bool,
    /// Selects deletion by age and size, compaction by key, or both.
    pub cleanup: Cleanup,
    /// The compaction settings.
    pub compaction: Compaction,
    /// Maximum size of a message or client batch in bytes. `None` uses the node's limit.
    pub max_message_bytes: Option<u32>,
    /// Maximum bytes of expired records that one session or queue can pin. `None` means no
    /// limit.
    pub max_pinned_bytes: Option<u64>,
    /// Maximum time for which one session or queue can pin an expired record. `None` means no
    /// limit.
    pub max_pinned_age_ms: Option<u64>,
    /// The age in milliseconds from which records that are in the object tier leave the local
    /// disk. `None` uses the node's default.
    pub local_max_age_ms: Option<u64>,
    /// The bytes of a partition that stay on the local disk once they are in the object tier.
    /// `None` uses the node's default.
    pub local_max_bytes: Option<u64>,
    /// If `true`, the stream is a *bucket stream*: its writes may wait for an upload to the object
    /// tier, which then replaces the replication of their payloads (ADR 176).
    pub is_bucket_stream: bool,
    /// The rules for new records. In an [`crate::Alter`], `None` keeps the stream's rules.
    pub rules: Option<std::sync::Arc<crate::RecordRules>>,
}

/// The streams of a server that can be bucket streams (ADR 176).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BucketSupport {
    /// None, because the server has no object tier.
    Unavailable,
    /// Those with [`Retention::is_bucket_stream`].
    #[default]
    Optional,
    /// All that store the messages of clients on the disk, whatever their settings. Only tests use it.
    Forced,
}

/// The point at which an append is acknowledged, which determines the data that a crash can lose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, wire::Wire)]
pub enum Durability {
    /// Acknowledged immediately. Records are lost on restart, even if sessions or queues have not
    /// consumed them.
    Memory,
    /// Acknowledged after the write. Records survive a process crash, but a power failure can lose
    /// the most recent ones.
    Async,
    /// Acknowledged after fsync.
    #[default]
    Durable,
}

impl Durability {
    /// Returns the name used in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Async => "async",
            Self::Durable => "durable",
        }
    }
}

/// The cleanup policy of a stream (Kafka's `cleanup.policy`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub enum Cleanup {
    /// Records are deleted by age, size and count.
    #[default]
    Delete,
    /// A record is deleted when a newer one has the same key. Age, size and count limits are
    /// ignored.
    Compact,
    /// Both `Delete` and `Compact` apply.
    Both,
}

impl Cleanup {
    /// Returns `true` if the stream is compacted by key.
    pub fn compacts(self) -> bool {
        self != Self::Delete
    }

    /// Returns `true` if the age, size and count limits apply.
    pub fn expires(self) -> bool {
        self != Self::Compact
    }
}

/// The key compaction settings. `None` selects the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct Compaction {
    /// The time for which a tombstone is kept after compaction has passed it, in milliseconds.
    pub delete_retention_ms: Option<u64>,
    /// The minimum age of a record before it can be compacted, in milliseconds.
    pub min_lag_ms: Option<u64>,
    /// The age of the oldest uncompacted record, in milliseconds, at which compaction runs
    /// regardless of `min_dirty_percent` (KIP-354).
    pub max_lag_ms: Option<u64>,
    /// The percentage of the log that must be uncompacted before compaction runs, from 0 to 100.
    pub min_dirty_percent: Option<u8>,
}

impl Retention {
    /// Returns `true` if a new record of a stream can remove older ones of its subject or key.
    pub fn replaces_values(&self, options: &crate::StreamOptions) -> bool {
        self.max_per_subject.is_some() || self.cleanup.compacts() || options.allow_rollup
    }

    /// Returns `true` if all values are in range and `discard_new` has a size or count limit to
    /// apply to.
    pub fn is_valid(&self) -> bool {
        let per_subject =
            self.max_per_subject.is_none_or(|max| (1..=PER_SUBJECT_MAX).contains(&max));
        let dirty = self.compaction.min_dirty_percent.is_none_or(|percent| percent <= 100);
        let bounded = self.max_bytes.is_some() || self.max_records.is_some();
        let Compaction { min_lag_ms, max_lag_ms, .. } = self.compaction;
        let lag = max_lag_ms.is_none_or(|max| max >= min_lag_ms.unwrap_or(0));
        per_subject && dirty && lag && (bounded || !self.discard_new)
    }
}
