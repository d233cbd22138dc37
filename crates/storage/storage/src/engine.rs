//! The [`Engine`] trait and the types of its operations.
//!
//! The operations of a [`WriteBatch`] become durable and visible atomically. The engine assigns the
//! offsets and calls the [`CommitCallback`] once the write's [`WriteMode`] is satisfied, in offset
//! order for each log. All read methods return only committed data.
//!
//! A record that retention or a delete has removed is *expired*. It stays *pinned*, and readable
//! with [`ReadLimits::include_pinned`], while a queue references it or a cursor has not passed it.
//!
//! A query that returns a [`ReadError`] can wait for the disk. Inside a
//! [`NonBlocking`](crate::NonBlocking) scope it fails with [`ReadError::NotResident`] instead, and
//! the caller repeats it in a task of [`Engine::load`]. All other methods answer from memory.
//! See `docs/internals/storage.md`.

mod built_records;
mod damage;
mod errors;
mod retention;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;

pub use self::built_records::BuiltRecords;
pub use self::damage::{Damage, LostOffsets};
pub use self::errors::{ReadError, SubmitError};
pub use self::retention::{DiscardPolicy, RetentionPolicy};
use crate::conditions::AppendRules;
use crate::epochs;
use crate::extent::TierBounds;
use crate::log_part::{LogPart, PartRequest};
use crate::ranges;
use crate::removals::RemovalReason;
use crate::sizes::SizeRun;
use crate::staging::{DownloadCallback, ObjectLease, RoutedBytes, StagedRecords};
pub use crate::statistics::{
    EngineStats, Health, HistogramSnapshot, IndexMemory, JobDelay, Metric, StoredBytes,
};
use crate::transaction::{BatchKind, Isolation, ProducerStatus};
pub use crate::unknown_gaps::SKIPPED_RANGES_MAX;
use crate::unknown_gaps::{self, GapRow};

/// Identifies a log, the unit of ordering. The caller assigns ids and must not reuse the id of a
/// dropped log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, wire::Wire)]
pub struct LogId(pub u64);

/// A position in a log. Offsets increase strictly and are never reused, in any [`WriteMode`].
pub type Offset = u64;

/// The name of a table of rows ordered by key, at most 64 bytes long.
pub type Table = &'static str;

/// The durability of a write, which determines when it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum WriteMode {
    /// Acknowledged immediately. Records are lost on restart.
    Memory = 0,
    /// Acknowledged after the write and synced within the engine's interval. Survives a process
    /// crash.
    Async = 1,
    /// Acknowledged after fsync.
    Durable = 2,
}

/// A list of operations that become durable and visible atomically.
///
/// The write uses the strictest mode among `mode` and the modes of the logs that it appends to.
#[derive(Debug)]
pub struct WriteBatch {
    /// The operations, applied in order.
    pub ops: Vec<Op>,
    /// The minimum durability.
    pub mode: WriteMode,
}

/// One operation of a write.
#[derive(Clone, Debug)]
pub enum Op {
    /// Creates a log. An existing log is left unchanged.
    CreateLog {
        /// The log.
        log: LogId,
        /// The durability of its appends.
        mode: WriteMode,
        /// The offset of its first record.
        first: Offset,
    },
    /// Replaces the retention policy of a log.
    SetRetention {
        /// The log.
        log: LogId,
        /// The new policy.
        policy: RetentionPolicy,
    },
    /// Completes the sizes of a log that [lacks some](Bounds::lacks_sizes), and applies its byte
    /// limit, or else replaces [unknown ones](Bounds::unmeasured_from).
    /// [`measure`](crate::measure()) builds the operation.
    SetSizes {
        /// The log.
        log: LogId,
        /// Ascending sizes. The engine estimates those of the other records.
        runs: Vec<SizeRun>,
    },
    /// Makes older records count toward the limit per subject, and expires those beyond it.
    /// [`measure`](crate::measure()) builds the operation.
    CountSubjects {
        /// The log.
        log: LogId,
        /// The records. They are ignored unless they end at [`Bounds::uncounted_end`].
        older: SubjectOffsets,
    },
    /// Forgets the producers that are [idle](ProducerStatus::is_idle). Each of them can then continue
    /// at any sequence number (KIP-854).
    ExpireProducers {
        /// The log.
        log: LogId,
        /// A time on the engine clock. The producers that have written later are kept.
        idle_since_ms: i64,
    },
    /// Changes nothing. The records that the following trims and deletes of the write expire count
    /// in [`EngineStats::removals`]. The ranges of these deletes must be ascending.
    CountRemovals(RemovalReason),
    /// Deletes a log with its records and cursors. Records that queues reference stay pinned.
    DropLog(LogId),
    /// Appends records.
    Append(Append),
    /// Says that the records of the next append have been uploaded, so that its log stores a
    /// placeholder. Only the engine that has uploaded them adds this operation (ADR 176).
    Staged(StagedRecords),
    /// Continues the copy of another engine's log. The log must have no limits, and no other write
    /// in flight. The write fails with [`crate::FailedCondition::End`] if the log ends above the part's start.
    Import {
        /// The copy.
        log: LogId,
        /// The result of [`Engine::export`].
        part: Box<LogPart>,
    },
    /// Raises the end of a log. The skipped offsets never get a record and count as deleted.
    Advance {
        /// The log.
        log: LogId,
        /// The offset of the next record, at most 2^62.
        end: Offset,
        /// If `true`, the write fails with [`crate::FailedCondition::End`] if the log already ends above
        /// `end`, before any operation of the write. Otherwise the operation then has no effect.
        is_exact: bool,
    },
    /// Adds to [`Engine::skipped_offsets`]. A mirror uses it for the offsets that its origin has skipped.
    NoteSkipped {
        /// The log.
        log: LogId,
        /// The offsets, which an [`Op::Advance`] of the same write passes.
        ranges: Vec<Range<Offset>>,
    },
    /// Expires all records below `first`. Queues and cursors can still pin them.
    Trim {
        /// The log.
        log: LogId,
        /// The new log start offset. A value below the current one has no effect.
        first: Offset,
    },
    /// Expires individual records.
    Delete {
        /// The log.
        log: LogId,
        /// The offsets. Offsets without a record are ignored.
        ranges: Vec<Range<Offset>>,
    },
    /// Declares that no cursor needs these records, so cursors no longer pin them once they expire.
    Unpin {
        /// The log.
        log: LogId,
        /// The offsets. Offsets without a record are ignored.
        ranges: Vec<Range<Offset>>,
    },
    /// Replaces the state of a cursor. A cursor pins all records from its floor on, except unpinned
    /// ones. The operation is ignored if the log does not exist.
    Cursor {
        /// The cursor's name.
        name: Bytes,
        /// The log that the cursor reads.
        log: LogId,
        /// The new state, or `None` to remove the cursor.
        state: Option<CursorState>,
    },
    /// Removes references from a queue, which releases their pins. The operation is ignored if the
    /// queue does not exist.
    Settle {
        /// The queue's log of references.
        queue: LogId,
        /// The queue offsets of the references.
        queue_offsets: Vec<u64>,
    },
    /// Updates the redelivery state of references. It is ignored if the queue does not exist.
    UpdateRefs {
        /// The queue's log of references.
        queue: LogId,
        /// The new states. References that are already settled are ignored.
        states: Vec<RefState>,
    },
    /// Inserts or replaces a row.
    Put {
        /// The table.
        table: Table,
        /// The key, at most 64 KiB.
        key: Bytes,
        /// The value, at most 257 MiB.
        value: Bytes,
    },
    /// Inserts or replaces a row whose value is the end offset that a log has after the preceding
    /// operations, as 8 bytes in big endian. It records the offsets of an append atomically with the
    /// append (ADR 92).
    PutEnd {
        /// The log.
        log: LogId,
        /// The table.
        table: Table,
        /// The key, at most 64 KiB.
        key: Bytes,
    },
    /// Removes a row.
    Remove {
        /// The table.
        table: Table,
        /// The key.
        key: Bytes,
    },
    /// Changes nothing. As the first operation, it lets the write add rows, policies and records while
    /// the disk or the write queue is full, like a write that frees space. It is meant for the few
    /// bytes without which data cannot be deleted, a consumer cannot acknowledge messages (ADR 15), a
    /// transaction cannot end (ADR 76) or a kernel cannot open.
    UseReserve,
}

/// The table of the row that [`Op::request_erasure`] writes.
pub(crate) const ERASURE_TABLE: Table = "erasure";

impl Op {
    /// Makes every replica begin to erase its deleted data now. It has no effect in a tenant's namespace.
    pub fn request_erasure() -> Self {
        Self::Put {
            table: ERASURE_TABLE,
            key: Bytes::from_static(b"requested"),
            value: Bytes::new(),
        }
    }
}

/// The records in a range of a log, by subject.
#[derive(Clone, Debug)]
pub struct SubjectOffsets {
    /// The range.
    pub range: Range<Offset>,
    /// Each subject once, with its ascending offsets.
    pub subjects: Vec<(Subject, Vec<Offset>)>,
}

impl SubjectOffsets {
    /// Returns the approximate encoded size in bytes.
    pub fn bytes(&self) -> usize {
        self.subjects.iter().map(|(name, all)| 8 + name.as_bytes().len() + 8 * all.len()).sum()
    }
}

/// An append of records to one log.
#[derive(Clone, Debug)]
pub struct Append {
    /// The log.
    pub log: LogId,
    /// The records.
    pub body: Body,
    /// The queues that receive a reference to a record. A queue is an ordinary log, created by
    /// [`Op::CreateLog`], whose offsets number its references. A queue that does not exist is
    /// skipped.
    pub targets: Vec<RefTarget>,
    /// The hash of the message id, for a log with a [`RetentionPolicy::dedup_window_ms`]. A
    /// duplicate appends nothing and returns the original offset. Allowed only with
    /// [`Body::Record`].
    pub dedup_id: Option<u128>,
    /// The conditions and side effects of the append.
    pub rules: Option<Box<AppendRules>>,
}

/// A queue that receives a reference to an appended record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefTarget {
    /// The index of the record in its append.
    pub record: u32,
    /// The queue's log.
    pub queue: LogId,
    /// The priority level. The engine stores it without interpreting it.
    pub priority: u8,
}

/// The redelivery state of a queue reference.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RefState {
    /// The queue offset of the reference, which does not change on redelivery.
    pub queue_offset: u64,
    /// The number of deliveries so far.
    pub deliveries: u32,
    /// The expiry time on the engine clock, or 0. The engine stores it without interpreting it.
    pub expires_ms: i64,
}

/// The records of an append.
#[derive(Clone, Debug)]
pub enum Body {
    /// A single record. The engine combines the single records of a log into one batch per commit.
    Record(StoredRecord),
    /// One or more single records, which get consecutive offsets. They are stored like
    /// [`Body::Record`], but planned in one step, and cannot have conditions (ADR 48).
    Records(Vec<StoredRecord>),
    /// Like [`Body::Records`], but already encoded as a batch of their own. An engine can convert a
    /// list to this form on the caller's thread.
    Built(Box<BuiltRecords>),
    /// A client's batch, stored as it is. The caller must validate it with [`crate::batch::check`].
    Batch {
        /// Record batch v2. The engine sets the base offset and leader epoch.
        bytes: Bytes,
        /// The subject of all its records.
        subject: Subject,
        /// The sequence of an idempotent producer, checked against that producer's previous batches
        /// in the log.
        producer: Option<Producer>,
    },
}

/// One record in stored form.
#[derive(Clone, Debug)]
pub struct StoredRecord {
    /// The subject, which is stored in a column beside the batch.
    pub subject: Subject,
    /// Unix time in milliseconds.
    pub timestamp_ms: i64,
    /// The key, value and headers, encoded as they follow the offset delta in record batch v2.
    pub tail: Bytes,
}

/// The identity and sequence of a batch from an idempotent producer. Sequences are tracked per log
/// and producer id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    /// The producer's id.
    pub id: i64,
    /// The producer epoch.
    pub epoch: i16,
    /// The sequence number of the batch's first record.
    pub first_sequence: i32,
    /// The number of records in the batch.
    pub count: i32,
    /// The role of the batch in a transaction.
    pub kind: BatchKind,
}

/// A cursor, as [`Engine::cursors`] lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredCursor {
    /// The name, which is unique within the log.
    pub name: Bytes,
    /// The log that it reads.
    pub log: LogId,
    /// Its progress.
    pub state: CursorState,
}

/// A cursor's durable state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CursorState {
    /// The ack floor: all records below it are acknowledged.
    pub floor: Offset,
    /// The acknowledged ranges above the floor: ascending, not adjacent, and at most 4,096.
    pub acked: Vec<Range<Offset>>,
    /// The delivered but unacknowledged records: ascending, at or above the floor, and at most
    /// 4,096.
    pub pending: Vec<PendingRecord>,
}

impl CursorState {
    /// Returns the subset of `records` that all `cursors` have acknowledged. The cursors must be in
    /// ascending floor order, which allows an early exit.
    pub(crate) fn acked_by_all(
        mut records: Vec<Range<Offset>>,
        cursors: impl Iterator<Item = impl std::ops::Deref<Target = Self>>,
    ) -> Vec<Range<Offset>> {
        for cursor in cursors {
            // The remaining cursors have higher floors, so they have acknowledged the rest too.
            if records.last().is_none_or(|last| last.end <= cursor.floor) {
                break;
            }
            records = cursor.acked_among(&records);
        }
        records
    }

    /// Returns the subset of `records` that this cursor has acknowledged.
    fn acked_among(&self, records: &[Range<Offset>]) -> Vec<Range<Offset>> {
        let unacked = ranges::subtract(&ranges::from(records, self.floor), &self.acked);
        ranges::subtract(records, &unacked)
    }
}

/// A record that was delivered but not yet acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingRecord {
    /// The offset of the record.
    pub offset: Offset,
    /// The number of deliveries so far.
    pub deliveries: u32,
    /// The redelivery deadline on the engine clock, or 0 for none.
    pub deadline_ms: i64,
}

/// The result of a committed write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Committed {
    /// The result of each append, in order.
    pub appended: Vec<Appended>,
}

/// The offsets assigned to an append.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Appended {
    /// The offset of the first record.
    pub base: Offset,
    /// The offset of the last record.
    pub last: Offset,
    /// `true` if the append was a duplicate. Nothing was stored, and the offsets are those of the
    /// original.
    pub duplicate: bool,
    /// `true` if some records that the append supersedes might remain, for the caller to delete.
    pub has_superseded: bool,
    /// The offset of the subject's previous record, for [`AppendRules::reports_previous`].
    pub previous: Option<Offset>,
    /// The queue offset assigned to each target, in order, or `None` if the queue does not exist.
    pub queue_offsets: Vec<Option<u64>>,
}

/// The options of a read.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// The approximate size limit in bytes. The first batch is always returned in full.
    pub max_bytes: usize,
    /// `true` to include expired records that queues or cursors still pin.
    pub include_pinned: bool,
}

/// The visible part of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// The first visible offset, or `end` when nothing is visible.
    pub first: Offset,
    /// No record at or after this offset is trimmed or deleted, and no lease is known to be skipped.
    pub contiguous_from: Offset,
    /// The offset after the last committed record: the last stable offset.
    pub end: Offset,
    /// The number of offsets from `end` on, which an open transaction hides.
    pub unstable: u64,
    /// The number of visible records.
    pub records: u64,
    /// The size of the visible records in bytes, as the byte limit counts it. For a log without that
    /// limit, it is the approximate size of the batches that have a visible record.
    pub bytes: u64,
    /// `true` if the log has records from before its byte limit, so it needs [`Op::SetSizes`]. Until
    /// then `bytes` is approximate, and only the newer records can cause a removal.
    pub lacks_sizes: bool,
    /// The first record whose average size a delete has made unknown. Such records count no bytes
    /// until [`Op::SetSizes`] includes them.
    pub unmeasured_from: Option<Offset>,
    /// The end of the records that do not count toward the limit per subject yet. While there are
    /// any, the limits on records and bytes remove nothing.
    pub uncounted_end: Option<Offset>,
    /// The space that the log's batches occupy in bytes, including the expired records in them.
    pub stored_bytes: u64,
    /// The approximate size of the expired but pinned batches in bytes.
    pub pinned_bytes: u64,
}

impl Bounds {
    /// Returns `true` if a limit of the log needs [`measure`](crate::measure()).
    pub fn needs_measurement(&self) -> bool {
        self.lacks_sizes || self.unmeasured_from.or(self.uncounted_end).is_some()
    }
}

/// A batch as stored.
#[derive(Clone, Debug)]
pub struct StoredBatch {
    /// The offset of its first record.
    pub base: Offset,
    /// The offset of its last record.
    pub last: Offset,
    /// The highest timestamp in it.
    pub max_timestamp_ms: i64,
    /// Record batch v2 with base offset in place.
    pub bytes: Bytes,
    /// The subjects of its records.
    pub subjects: Subjects,
}

/// The subjects of the records of a batch.
#[derive(Clone, Debug)]
pub enum Subjects {
    /// All records have the same subject.
    One(Subject),
    /// One subject per record, indexed by offset relative to the base offset.
    Each(std::sync::Arc<[Subject]>),
}

impl Subjects {
    /// Returns the shortest form of a list with one subject per record.
    pub(crate) fn from_each(each: Vec<Subject>) -> Self {
        match each.split_first() {
            Some((first, rest)) if rest.iter().all(|subject| subject == first) => {
                Self::One(first.clone())
            }
            Some(_) | None => Self::Each(each.into()),
        }
    }

    /// Returns the subject of the record at `index` in the batch.
    pub fn of(&self, index: usize) -> Option<&Subject> {
        match self {
            Self::One(subject) => Some(subject),
            Self::Each(subjects) => subjects.get(index),
        }
    }
}

/// The offset range of one subject in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubjectSpan {
    /// A lower bound on the offset of the first visible record.
    pub first: Offset,
    /// The last visible record.
    pub last: Offset,
}

/// A queue's reference to a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference {
    /// The offset of the reference in its queue.
    pub queue_offset: u64,
    /// The log of the record.
    pub log: LogId,
    /// The record's offset.
    pub offset: Offset,
    /// The priority level.
    pub priority: u8,
    /// The number of deliveries so far.
    pub deliveries: u32,
    /// The expiry time on the engine clock, or 0. The engine stores it without interpreting it.
    pub expires_ms: i64,
}

/// Called exactly once when a write is committed or rejected, on an engine thread or on the
/// caller's thread. It must not block or call the engine.
pub type CommitCallback = Box<dyn FnOnce(Result<Committed, SubmitError>) + Send>;

/// Work that reads from the engine and can wait for the disk.
pub type LoadTask = Box<dyn FnOnce() + Send>;

/// A system clock that the engine does not trust yet (ADR 41).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockFault {
    /// The system clock minus the time that the engine uses instead, in milliseconds.
    pub skew_ms: i64,
    /// The milliseconds until the engine accepts the system clock.
    pub remaining_ms: u64,
}

/// A storage engine. All methods may be called from any thread.
pub trait Engine: std::any::Any + Send + Sync + fmt::Debug {
    /// Submits a write. The callback receives the result.
    ///
    /// A write can overtake earlier ones on which it does not depend. Only one without operations is a
    /// barrier for all of them. If it is durable, they stop waiting for the bucket (ADR 176).
    fn submit(&self, write: WriteBatch, done: CommitCallback);

    /// Like a durable write without operations, but it overtakes the writes that wait for the bucket,
    /// and does not end their wait.
    fn sync_queued(&self, done: CommitCallback) {
        self.submit(WriteBatch { ops: Vec::new(), mode: WriteMode::Durable }, done);
    }

    /// Runs a task on a thread whose queries can block, so that they do not fail with
    /// [`ReadError::NotResident`]. The caller limits the number of its tasks. An engine without
    /// threads runs the task before this method returns.
    fn load(&self, task: LoadTask) {
        crate::blocking::allow_blocking(task);
    }

    /// Reads the committed batches of `log`, starting with the one that contains `from`. Returns an
    /// empty list at the log end. The list ends early before a batch that is not resident.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if the log does not exist, `from` is out of range or the data is
    /// unreadable. With [`ReadLimits::include_pinned`], `from` can be below the log start and the
    /// log can be dropped.
    fn read(
        &self,
        log: LogId,
        from: Offset,
        limits: ReadLimits,
    ) -> Result<Vec<StoredBatch>, ReadError>;

    /// Like [`Engine::read`] from `offsets.start`, but saves the work for the subjects of other
    /// records. The `base`, `last` and `subjects` of a batch can describe only its part in `offsets`.
    /// The caller must ignore the other records in its `bytes`, which can be deleted ones.
    ///
    /// # Errors
    ///
    /// See [`Engine::read`].
    fn read_part(
        &self,
        log: LogId,
        offsets: Range<Offset>,
        limits: ReadLimits,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        self.read(log, offsets.start, limits)
    }

    /// Like [`Engine::read`] without pinned records, at another isolation level.
    ///
    /// # Errors
    ///
    /// See [`Engine::read`].
    fn read_isolated(
        &self,
        log: LogId,
        from: Offset,
        max_bytes: usize,
        isolation: Isolation,
    ) -> Result<Vec<StoredBatch>, ReadError>;

    /// Reads a part of `log` for [`Op::Import`], including pinned and uncommitted records (ADR 148).
    ///
    /// # Errors
    ///
    /// See [`Engine::read`]. An engine that cannot be a shard always fails.
    fn export(&self, _log: LogId, _request: &PartRequest) -> Result<LogPart, ReadError> {
        Err(ReadError::Unreadable("the storage engine cannot copy logs".to_owned()))
    }

    /// Makes this engine a holder of the objects of a part, which can then be imported into `log`.
    /// Returns `false` if the log needs the records themselves. It waits for the object store.
    ///
    /// # Errors
    ///
    /// Fails if the store or the objects are unavailable. The part must then be exported again.
    fn adopt(&self, _log: LogId, _part: &mut LogPart) -> Result<bool, ReadError> {
        Ok(false)
    }

    /// Returns the producers that `log` knows, ordered by id.
    fn producers(&self, log: LogId) -> Vec<ProducerStatus>;

    /// Returns the visible range and size of `log`, or `None` if it does not exist.
    fn bounds(&self, log: LogId) -> Option<Bounds>;

    /// Returns the offset and timestamp of the first visible record at or after `timestamp_ms`. If
    /// its batch cannot be decoded, the result is the start of that batch.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if the log does not exist or is unreadable.
    fn seek(&self, log: LogId, timestamp_ms: i64) -> Result<Option<(Offset, i64)>, ReadError> {
        self.seek_isolated(log, timestamp_ms, Isolation::Committed)
    }

    /// Like [`Engine::seek`]. With [`Isolation::Uncommitted`], it also finds the markers and the
    /// records of open and aborted transactions.
    ///
    /// # Errors
    ///
    /// See [`Engine::seek`].
    fn seek_isolated(
        &self,
        log: LogId,
        timestamp_ms: i64,
        isolation: Isolation,
    ) -> Result<Option<(Offset, i64)>, ReadError>;

    /// Returns the offset of the last visible record that matches `filter`.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if a data file is unreadable.
    fn last(&self, log: LogId, filter: &Filter) -> Result<Option<Offset>, ReadError>;

    /// Returns the offset of the first visible record at or after `from` that matches `filter`.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if a data file is unreadable.
    fn next(&self, log: LogId, filter: &Filter, from: Offset) -> Result<Option<Offset>, ReadError>;

    /// Returns the exact number of visible records in `range` that match `filter`.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if the log does not exist or is unreadable.
    fn count(&self, log: LogId, filter: &Filter, range: Range<Offset>) -> Result<u64, ReadError>;

    /// Returns up to `limit` ascending offsets of the visible records in `range` that match
    /// `filter`.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if the log does not exist or is unreadable.
    fn offsets(
        &self,
        log: LogId,
        filter: &Filter,
        range: Range<Offset>,
        limit: usize,
    ) -> Result<Vec<Offset>, ReadError>;

    /// Returns the offset range of a subject, or `None` if it has no visible record.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if a data file is unreadable.
    fn subject(&self, log: LogId, subject: &Subject) -> Result<Option<SubjectSpan>, ReadError>;

    /// Returns up to `limit` subjects that match `filter` and have a visible record, in order,
    /// starting after `after`.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if a data file is unreadable.
    fn subjects(
        &self,
        log: LogId,
        filter: &Filter,
        after: Option<&Subject>,
        limit: usize,
    ) -> Result<Vec<(Subject, SubjectSpan)>, ReadError>;

    /// Returns the number of subjects that have a visible record, without visiting them.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if a data file is unreadable.
    fn subject_count(&self, log: LogId) -> Result<u64, ReadError>;

    /// Tells the engine that a committed write has deleted all records of a subject in `range`, which
    /// ends with one of them. It saves later queries a search, and an engine can ignore it.
    fn note_purged(&self, _log: LogId, _subject: &Subject, _range: Range<Offset>) {}

    /// Returns the last committed record in `range` that matches `filter`. It also finds a removed
    /// record, while a batch or a data file of the log still has its subject.
    ///
    /// If a [watch](crate::removal_watch) can have missed a trimmed record whose subject is no longer
    /// stored, the result is the highest offset that this record can have had.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if a data file is unreadable.
    fn last_appended(
        &self,
        log: LogId,
        filter: &Filter,
        range: Range<Offset>,
    ) -> Result<Option<Offset>, ReadError>;

    /// Returns `true` if it is certain that the log start has passed some records of a subject, but
    /// not the last one.
    fn is_partly_trimmed(&self, log: LogId, subject: &Subject) -> bool;

    /// Returns a lower bound on the offset of the first record appended at or after `clock_ms` on
    /// the engine clock, or the log end if there is none.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if the log does not exist or is unreadable.
    fn appended_since(&self, log: LogId, clock_ms: i64) -> Result<Offset, ReadError>;

    /// Returns the engine clock in milliseconds, which is used for ages and deadlines. It starts at
    /// the wall-clock time of the first start, advances with monotonic time, and counts each
    /// downtime that is plausible.
    fn clock_ms(&self) -> i64;

    /// Returns the Unix time in milliseconds, or `None` if the engine does not check the system
    /// clock. During a [`ClockFault`], this time continues from the last trusted one.
    fn wall_ms(&self) -> Option<i64> {
        None
    }

    /// Returns the fault of the system clock, if it has one.
    fn clock_fault(&self) -> Option<ClockFault> {
        None
    }

    /// Ends a [`ClockFault`] by accepting the system clock.
    fn accept_clock(&self) {}

    /// Returns the damage that has been found and not cleared, oldest first. The list survives a
    /// restart.
    fn damage(&self) -> Vec<Damage> {
        Vec::new()
    }

    /// Returns the id that `log` has in the underlying engine, which differs for a tenant.
    fn shared_log(&self, log: LogId) -> LogId {
        log
    }

    /// Returns the index of a Raft entry after which a replica has everything that the earlier queries
    /// of this leader have seen (ADR 177). Returns `None` if the engine is not replicated.
    fn applied_index(&self) -> Option<u64> {
        None
    }

    /// Empties the list of [`Engine::damage`] and deletes the quarantined files.
    ///
    /// # Errors
    ///
    /// Returns a description of the failure if a file cannot be deleted.
    fn clear_damage(&self) -> Result<(), String> {
        Ok(())
    }

    /// Returns the offsets whose only copy is in an object that is known to be missing or
    /// unreadable (ADR 113), and the damaged ones that no other replica has sent (ADR 116), in order.
    /// Reads of them fail, because the object or a replica can come back.
    fn lost_offsets(&self) -> Vec<(LogId, Range<Offset>)> {
        Vec::new()
    }

    /// Durably deletes the [`Engine::lost_offsets`] of a log below an offset, even if they are
    /// pinned, so that all readers skip them. Returns their number. Blocks.
    ///
    /// # Errors
    ///
    /// Returns the error of the write.
    fn purge_lost(&self, _log: LogId, _below: Offset) -> Result<u64, SubmitError> {
        Ok(0)
    }

    /// Returns the random id and the first offset of the recent epochs of `log`, oldest first
    /// (ADR 111). A log of an engine without a disk has none.
    fn epochs(&self, log: LogId) -> Vec<(u64, Offset)> {
        epochs::decode(&self.get(epochs::TABLE, &log.0.to_be_bytes()).unwrap_or_default())
    }

    /// Returns the ascending offsets of `log` whose records were lost in a repair or in a recovery from
    /// the object tier (ADR 122).
    fn repair_losses(&self, log: LogId) -> Vec<Range<Offset>> {
        let row = self.get(crate::repair_losses::TABLE, &log.0.to_be_bytes());
        crate::repair_losses::decode(&row.unwrap_or_default())
    }

    /// Returns a number that grows whenever `log` can have lost its last records (ADR 122). It starts at 0,
    /// and its steps are random, so that a restored log does not reach the same number again.
    fn gap_mark(&self, log: LogId) -> u64 {
        GapRow::decode(self.get(unknown_gaps::TABLE, &log.0.to_be_bytes())).mark
    }

    /// Returns the offset after the newest record of `log` that was purged or has expired, by which a copier
    /// tells a removed value from a replaced one (ADR 122).
    fn purged_end(&self, log: LogId) -> Offset {
        crate::removals::decode_end(self.get(crate::removals::TABLE, &log.0.to_be_bytes()))
    }

    /// Returns the ascending offsets that `log` has skipped after a crash or in a repair, so that none is
    /// used twice (ADR 122). Their number says nothing about the number of lost records.
    fn skipped_offsets(&self, log: LogId) -> Vec<Range<Offset>> {
        GapRow::decode(self.get(unknown_gaps::TABLE, &log.0.to_be_bytes())).skipped
    }

    /// Returns the Unix time of the last repair or recovery that can have lost table rows, such as the
    /// bookmarks of tasks, until an operator clears its damage (ADR 122). The view of a tenant has
    /// none.
    fn rows_lost_at_ms(&self) -> Option<i64> {
        let row = self.get(unknown_gaps::TABLE, unknown_gaps::ROWS_KEY)?;
        let at_ms = i64::from_be_bytes(*row.first_chunk()?);
        self.damage().iter().any(|damage| damage.detected_ms <= at_ms).then_some(at_ms)
    }

    /// Returns the write that adds a power loss before this start to [`Engine::gap_mark`], and the
    /// number of affected logs. `boot_id` changes when the machine starts. Without it, every crash counts.
    /// The write also stores the [`Engine::skipped_offsets`] of this start.
    fn power_loss_ops(&self, _boot_id: Option<Bytes>) -> (Vec<Op>, usize) {
        (Vec::new(), 0)
    }

    /// Returns up to `limit` ascending ranges of the offsets in `range` whose records were deleted
    /// individually. Offsets below the log start, aborted records, the markers of transactions and the
    /// unused offsets of a lease are not among them.
    fn deleted(&self, log: LogId, range: Range<Offset>, limit: usize) -> Vec<Range<Offset>>;

    /// Like [`Engine::deleted`], for stored markers and aborted records.
    fn excluded(&self, _log: LogId, _range: Range<Offset>, _limit: usize) -> Vec<Range<Offset>> {
        Vec::new()
    }

    /// Returns the retention policy of `log`, or `None` if it does not exist.
    fn retention(&self, log: LogId) -> Option<RetentionPolicy>;

    /// Returns the value of one row.
    fn get(&self, table: Table, key: &[u8]) -> Option<Bytes>;

    /// Returns up to `limit` rows in key order, starting at `from`.
    fn scan(&self, table: Table, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)>;

    /// Returns up to `limit` cursors ordered by name and log, starting at the name `from`.
    fn cursors(&self, from: &[u8], limit: usize) -> Vec<StoredCursor>;

    /// Returns the ascending offsets that every cursor on a log has acknowledged, or `None` if it has
    /// no cursor. Those above the lowest floor need [`RetentionPolicy::indexes_cursors`].
    fn acked_offsets(&self, log: LogId) -> Option<Vec<Range<Offset>>>;

    /// Returns up to `limit` unsettled references of a queue in order, starting at the queue offset
    /// `from`.
    fn refs(&self, queue: LogId, from: u64, limit: usize) -> Vec<Reference>;

    /// Collects the engine's statistics. This is meant for periodic polling, not for hot paths.
    fn stats(&self) -> EngineStats;

    /// Returns the bytes of submitted writes that are not yet committed. This call is cheap.
    fn pending_bytes(&self) -> u64;

    /// Estimates the memory of one tenant's part of the index. Tenant 0 is the namespace without a
    /// prefix, and a [`crate::TenantEngine`] presents its own namespace as that. The call is cheap.
    fn index_memory(&self, tenant: u32) -> IndexMemory;

    /// Returns the stored bytes of each tenant of the shared engine, by tenant number. This visits
    /// all logs, so it is meant for periodic polling.
    fn stored_bytes(&self) -> BTreeMap<u32, StoredBytes> {
        BTreeMap::new()
    }

    /// Returns the disk space of the local records of a log, as a share of their uncompressed size.
    /// It is above 0 and at most 1. This visits all extents of the log.
    fn compressed_share(&self, _log: LogId) -> f64 {
        1.0
    }

    /// Returns the disk space of the local records of a log in bytes, after compression. This visits
    /// all extents of the log.
    fn local_bytes(&self, log: LogId) -> u64 {
        self.bounds(log).map_or(0, |bounds| bounds.bytes)
    }

    /// Returns how much of a log is in the object tier, or `None` if the engine has none. This
    /// visits all extents of the log.
    fn tier_bounds(&self, _log: LogId) -> Option<TierBounds> {
        None
    }

    /// Returns the payload bytes that a log has received as part of a bucket stream, since this
    /// engine has started to accept writes.
    fn routed_bytes(&self, _log: LogId) -> RoutedBytes {
        RoutedBytes::default()
    }

    /// Lets another node upload some staged objects. Returns `None` while this engine stages nothing.
    fn lease_objects(&self) -> Option<ObjectLease> {
        None
    }

    /// Downloads an object of a lease, which has `length` bytes. It does not block.
    fn download_staged(&self, _object: u64, _length: u32, done: DownloadCallback) {
        done(Err("the storage engine has no staged objects".to_owned()));
    }

    /// Waits for all submitted writes, syncs them and rejects further writes. Reads still work.
    fn close(&self);
}
