//! Takes the records of a shared consumer as stored batches, without an inbox (ADR 77).

use bytes::Bytes;

use crate::AckOutcome;

/// A request for the available records of a consumer that has no filters. It does not wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct Acquire {
    /// Maximum number of records.
    pub records: u32,
    /// `true` if `records` can be exceeded to complete a batch.
    pub completes_batch: bool,
    /// The approximate size limit in bytes. The first batch is always returned in full.
    pub max_bytes: usize,
    /// `true` if the client gets the result together with other records. It then contains no record
    /// whose redelivery is throttled (ADR 125).
    pub has_others: bool,
    /// The [`crate::member_token`] of the group member that asks, or 0. Only monitoring uses it.
    pub member: u32,
}

/// Consecutive offsets of one delivery. Some of them can have no record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct AcquiredRange {
    /// The first offset.
    pub first: u64,
    /// The last offset.
    pub last: u64,
    /// The number of deliveries, including this one. It identifies the delivery in a settlement.
    pub deliveries: u32,
}

/// The reply to an [`Acquire`] request.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct Acquired {
    /// The batches that contain the records. They can also contain other records.
    pub batches: Vec<Bytes>,
    /// The ascending offsets that the client now holds for the acknowledgement wait.
    pub ranges: Vec<AcquiredRange>,
    /// `true` if these are throttled redeliveries, which the client must not get with other records.
    pub is_alone: bool,
}

/// The settlement of acquired records.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct RangeOutcome {
    /// The records, and their delivery.
    pub range: AcquiredRange,
    /// The outcome.
    pub outcome: AckOutcome,
}
