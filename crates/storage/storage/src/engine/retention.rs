//! The limits and the storage options of a log.

/// The retention limits that the engine enforces. Queues and cursors can pin expired records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// Maximum number of visible records.
    pub max_records: Option<u64>,
    /// Maximum total [size](crate::sizes) of the visible records in bytes. The limit removes a
    /// client's batch only as a whole, and never removes the newest record.
    pub max_bytes: Option<u64>,
    /// Maximum number of visible records per subject, at least 1. The records from before the limit
    /// was set or lowered need [`Op::CountSubjects`](super::Op::CountSubjects).
    pub max_per_subject: Option<u32>,
    /// The behavior when `max_records` or `max_bytes` is exceeded.
    pub discard: DiscardPolicy,
    /// If `true`, the cursors of the log are indexed for [`Engine::acked_offsets`](super::Engine::acked_offsets).
    pub indexes_cursors: bool,
    /// The time for which message ids ([`Append::dedup_id`](super::Append::dedup_id)) are remembered, on the engine clock. 0
    /// disables deduplication.
    pub dedup_window_ms: u64,
    /// The age from which records that are in the object tier leave the local disk, on the engine
    /// clock. `None` selects the default of the tier.
    pub local_max_age_ms: Option<u64>,
    /// The size beyond which the oldest records that are in the object tier leave the local disk.
    /// `None` selects the default of the tier.
    pub local_max_bytes: Option<u64>,
    /// The time within which a record that is neither visible nor pinned leaves the disk, if that
    /// is shorter than the engine's own limit.
    pub erase_within_ms: Option<u64>,
    /// If `true`, a recovery image includes the records that are not in the object tier yet, as far as
    /// it has room. Otherwise it includes them only if its other state depends on them.
    pub is_in_recovery_image: bool,
    /// The id that all logs of a bucket stream share, or `None` for any other log. The appends to a
    /// bucket stream can wait for their upload to the object tier (ADR 176).
    pub bucket_stream: Option<u64>,
}

impl RetentionPolicy {
    /// Returns `true` if a change to `new` makes the limit per subject forget the existing records.
    pub(crate) fn restarts_counting(&self, new: &Self) -> bool {
        match (self.max_per_subject, new.max_per_subject) {
            (Some(old), Some(new)) => new < old,
            (old, new) => old != new,
        }
    }
}

/// The behavior of a log at its record or byte limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiscardPolicy {
    /// The oldest records expire.
    #[default]
    Old,
    /// The append is rejected with [`SubmitError::Limit`](super::SubmitError::Limit). The two limits never remove a record,
    /// even if they are lowered.
    New,
}
