//! The form of a list of records that needs almost no work from the planner and the writer.

use bytes::Bytes;

use super::Subjects;
use crate::sizes::SizeRun;

/// Single records that [`crate::batch::build_records`] has encoded as one batch.
#[derive(Clone, Debug)]
pub struct BuiltRecords {
    /// Record batch v2 with the base offset 0, in an allocation of its own.
    pub(crate) batch: Bytes,
    pub(crate) count: u32,
    pub(crate) max_timestamp_ms: i64,
    pub(crate) subjects: Subjects,
    /// The runs of records with one subject and one size. Their offsets count from 0.
    pub(crate) runs: Vec<SizeRun>,
}

impl BuiltRecords {
    /// Returns the encoded batch, whose base offset is 0.
    pub fn batch(&self) -> &Bytes {
        &self.batch
    }

    /// Returns the size of the batch in bytes.
    pub fn bytes(&self) -> usize {
        self.batch.len()
    }
}
