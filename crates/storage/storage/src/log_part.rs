//! A part of a log on its way to another engine, which stores it at the same offsets (ADR 148).
//!
//! Times are ages, because each engine has its own clock.

use std::ops::Range;

use bytes::Bytes;
use model::subject::Subject;

use crate::extent::Extent;

/// Selects the next part of a log.
#[derive(Clone, Debug)]
pub struct PartRequest {
    /// The committed offsets that the copy lacks.
    pub offsets: Range<u64>,
    /// The approximate size limit of the batches in bytes.
    pub max_bytes: usize,
    /// `true` if a part that reaches the end of `offsets` must complete the copy.
    pub completes: bool,
    /// `true` if the part may refer to objects of the tier instead of containing their records.
    pub shares_objects: bool,
}

/// The records in a range of offsets.
#[derive(Clone, Debug, wire::Wire)]
pub struct LogPart {
    /// The range. The offsets between its batches have no records.
    pub offsets: Range<u64>,
    /// The log start offset.
    pub(crate) first: u64,
    pub(crate) batches: Vec<CopiedBatch>,
    /// The records of a part without batches, which stay in the object tier.
    pub evicted: Option<EvictedRecords>,
    /// The bitmap of the deleted offsets: those in the range, or all of them if there is a `state`.
    pub(crate) deleted: Bytes,
    /// Like `deleted`, for markers and aborted records.
    pub(crate) excluded: Bytes,
    pub(crate) state: Option<CopiedState>,
}

impl LogPart {
    /// Returns `true` if the copy equals the original after this part.
    pub fn is_last(&self) -> bool {
        self.state.is_some()
    }

    /// Returns the approximate size in bytes.
    pub fn bytes(&self) -> usize {
        let of_batch = |batch: &CopiedBatch| {
            let subjects = batch.subjects.iter().map(|subject| subject.as_bytes().len());
            batch.bytes.len() + subjects.sum::<usize>()
        };
        let state = self.state.as_ref().map_or(0, |state| state.writers.len());
        self.batches.iter().map(of_batch).sum::<usize>()
            + self.deleted.len()
            + self.excluded.len()
            + state
            + self.evicted.as_ref().map_or(0, EvictedRecords::bytes)
    }
}

/// Records in objects that two engines share.
#[derive(Clone, Debug, Default, wire::Wire)]
pub struct EvictedRecords {
    /// The entries for the index of the log.
    pub extents: Vec<Extent>,
    /// The last record of each subject in each object, in the order of the offsets.
    pub subjects: Vec<(Subject, u64)>,
    /// The table, key and value of the rows that describe the objects.
    pub rows: Vec<(String, Bytes, Bytes)>,
    /// The clock of the engine to which the rows and all times belong.
    pub clock_ms: i64,
    /// `true` if that is the engine of the copy, after [`Engine::adopt`](crate::Engine::adopt).
    pub is_adopted: bool,
}

impl EvictedRecords {
    /// The time after an adoption within which its part must be imported.
    pub const IMPORT_WITHIN_MS: i64 = 60_000;

    /// Returns the approximate size in bytes.
    pub fn bytes(&self) -> usize {
        let subjects = self.subjects.iter().map(|(subject, _)| 16 + subject.as_bytes().len());
        subjects.sum::<usize>() + 160 * (self.rows.len() + self.extents.len())
    }
}

/// A batch with one record per offset.
#[derive(Clone, Debug, wire::Wire)]
pub(crate) struct CopiedBatch {
    /// Record batch v2 with its base offset in place.
    pub(crate) bytes: Bytes,
    /// One subject for all records, or one for each.
    pub(crate) subjects: Vec<Subject>,
    /// A lower bound on the time since the append.
    pub(crate) age_ms: i64,
}

/// The state of a log that its records do not determine.
#[derive(Clone, Debug, wire::Wire)]
pub(crate) struct CopiedState {
    /// The encoded producers, open transactions and message ids.
    pub(crate) writers: Bytes,
    /// The log's rows in the tables of epochs, losses and gaps.
    pub(crate) rows: Vec<Option<Bytes>>,
}
