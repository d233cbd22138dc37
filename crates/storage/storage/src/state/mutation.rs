//! Mutations: the idempotent state changes (after-images) that a write produces.
//!
//! The planner turns writes into mutations. Committing applies them to the [`State`](super::State),
//! and recovery replays the mutations of all groups in order. A mutation records an outcome, never
//! a request, so replay makes no decisions.

use std::borrow::Cow;
use std::ops::Range;

use bytes::{BufMut, Bytes};

use super::Extent;
use crate::engine::{
    CursorState, LogId, Offset, Producer, RefState, RetentionPolicy, SubjectOffsets, Subjects,
    WriteMode,
};
use crate::format::batch::{self, BuiltBy, EncodedRecord};
use crate::sizes::SizeRun;

/// An idempotent change of the engine state.
#[derive(Clone, Debug)]
pub enum Mutation {
    /// Sets the metadata of a log.
    Log(LogRow),
    /// Appends a batch and its queue references.
    Batch(BatchMeta),
    /// Expires individual records.
    Delete {
        /// The log.
        log: LogId,
        /// The offsets.
        ranges: Vec<Range<Offset>>,
    },
    /// Stops cursors from pinning records.
    Unpin {
        /// The log.
        log: LogId,
        /// The offsets.
        ranges: Vec<Range<Offset>>,
    },
    /// Sets the retention policy of a log.
    SetRetention {
        /// The log.
        log: LogId,
        /// The new policy.
        policy: RetentionPolicy,
    },
    /// Gives a size to the records that a log had before its byte limit.
    SetSizes {
        /// The log.
        log: LogId,
        /// The sizes that were measured.
        runs: Vec<SizeRun>,
    },
    /// Makes older records count toward the limit per subject.
    CountSubjects {
        /// The log.
        log: LogId,
        /// The records that the limit keeps.
        older: SubjectOffsets,
    },
    /// Sets or removes a cursor.
    Cursor {
        /// The cursor name.
        name: Bytes,
        /// The log that the cursor reads.
        log: LogId,
        /// The new state, or `None` to remove the cursor.
        state: Option<CursorState>,
    },
    /// Removes references from a queue.
    Settle {
        /// The queue.
        queue: LogId,
        /// The queue offsets of the references.
        queue_offsets: Vec<u64>,
    },
    /// Sets the redelivery state of references.
    UpdateRefs {
        /// The queue.
        queue: LogId,
        /// The new states.
        states: Vec<RefState>,
    },
    /// Sets or removes a table row.
    Row {
        /// The table.
        table: Cow<'static, str>,
        /// The key.
        key: Bytes,
        /// The new value, or `None` to remove the row.
        value: Option<Bytes>,
    },
    /// Removes the sequence state of producers.
    RemoveProducers {
        /// The log.
        log: LogId,
        /// The producer ids.
        ids: Vec<i64>,
    },
    /// Appends evicted records to a copied log that has no batches.
    Adopt {
        /// The log.
        log: LogId,
        /// The records.
        extent: Extent,
        /// The last offsets of their subjects. No new subject has a record below the range.
        subjects: SubjectOffsets,
    },
    /// Marks records of a copied log as markers or as aborted.
    Exclude {
        /// The log.
        log: LogId,
        /// The offsets.
        ranges: Vec<Range<Offset>>,
    },
    /// Replaces the producers, the open transactions and the message ids of a copied log.
    SetWriters {
        /// The log.
        log: LogId,
        /// The engine clock from which the ages in `encoded` count.
        clock_ms: i64,
        /// The state, as the original log has encoded it.
        encoded: Bytes,
    },
}

/// The metadata of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRow {
    /// The log.
    pub log: LogId,
    /// The durability of its appends.
    pub mode: WriteMode,
    /// The log start offset. Records below it are expired.
    pub first: Offset,
    /// The next offset to assign.
    pub next: Offset,
    /// The end of the offset lease, or 0 if there is none. Offsets below it may have been assigned
    /// without an fsync, so the log resumes here after a crash.
    pub lease: Offset,
    /// `true` if the log was deleted. Any remaining records are pinned by queues.
    pub dropped: bool,
}

impl LogRow {
    /// Returns the initial row of a log that does not exist yet.
    pub(super) fn none(log: LogId) -> Self {
        let mode = WriteMode::Durable;
        Self { log, mode, first: 0, next: 0, lease: 0, dropped: false }
    }
}

/// The metadata of a batch, without its bytes.
#[derive(Clone, Debug)]
pub struct BatchMeta {
    /// The log.
    pub log: LogId,
    /// Offset of the first record.
    pub base: Offset,
    /// Offset of the last record. The batch has no offset gaps.
    pub last: Offset,
    /// The highest timestamp.
    pub max_timestamp_ms: i64,
    /// The engine clock at the time of the append.
    pub appended_ms: i64,
    /// `true` if the batch was first appended in another engine, so that it is older than its group.
    pub is_copy: bool,
    /// The size of the real batch if the stored one is a placeholder, and otherwise 0.
    pub staged_bytes: u32,
    /// The subjects of the records.
    pub subjects: Subjects,
    /// The queue references to its records.
    pub targets: Vec<BatchRef>,
    /// The sequence of an idempotent producer.
    pub producer: Option<Producer>,
    /// The deduplication ids, each with the index of its record.
    pub dedup_ids: Vec<(u32, u128)>,
    /// The sizes of the records, if the log has a byte limit.
    pub sizes: Vec<SizeRun>,
}

impl BatchMeta {
    /// Returns the number of records.
    pub fn count(&self) -> usize {
        usize::try_from(self.last - self.base + 1).unwrap_or(usize::MAX)
    }
}

/// A queue's reference to a record of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchRef {
    /// The record's index in its batch.
    pub index: u32,
    /// The queue's log.
    pub queue: LogId,
    /// The offset of the reference in the queue.
    pub queue_offset: u64,
    /// The priority level.
    pub priority: u8,
}

/// The content of a batch before it is encoded.
#[derive(Clone, Debug)]
pub enum Payload {
    /// A batch whose base offset is not yet set, such as that of a client.
    Client(Bytes),
    /// Single records.
    Records(Vec<EncodedRecord>),
}

impl Payload {
    /// Appends the encoded batch to `out`, with the base offset and leader epoch set.
    pub fn write(&self, out: &mut Vec<u8>, base: Offset) {
        let start = out.len();
        match self {
            Self::Client(bytes) => out.put_slice(bytes),
            Self::Records(records) => {
                let borrowed = records.iter().map(|record| EncodedRecord {
                    offset: record.offset,
                    timestamp_ms: record.timestamp_ms,
                    tail: &record.tail,
                });
                batch::build_into(out, borrowed, BuiltBy::Broker);
            }
        }
        batch::patch(out.get_mut(start..).unwrap_or_default(), base);
    }

    /// Encodes the batch into a new buffer.
    pub fn to_bytes(&self, base: Offset) -> Bytes {
        let mut out = Vec::new();
        self.write(&mut out, base);
        // An engine can keep the batch in memory, so it must have no spare capacity.
        out.into_boxed_slice().into()
    }
}
