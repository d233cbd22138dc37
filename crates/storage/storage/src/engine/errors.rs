//! The errors of writes and reads.

use super::{LogId, Offset};
use crate::conditions::FailedCondition;

/// The reason why a write failed. Except for [`SubmitError::InDoubt`], none of its operations ever
/// become visible.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// The log does not exist.
    #[error("log {0:?} not found")]
    NoLog(LogId),
    /// A batch's sequence does not follow the last one of its producer.
    #[error("producer sequence out of order")]
    OutOfOrder,
    /// A newer epoch of the producer has written.
    #[error("producer fenced by a newer epoch")]
    Fenced,
    /// The log is at its limit and its policy is [`DiscardPolicy::New`](super::DiscardPolicy::New).
    #[error("the log has reached its record or byte limit")]
    Limit(LogId),
    /// A condition of an append has failed.
    #[error("a condition of the append failed: {0}")]
    Condition(FailedCondition),
    /// The write exceeds 524 MiB, or an operation is invalid or too large.
    #[error("invalid write: {0}")]
    Bound(&'static str),
    /// The write queue is full. The write can be retried later.
    #[error("the write queue is full; retry later")]
    Busy,
    /// The disk is full. Writes that add data are rejected until space is freed.
    #[error("no space left in the data directory; free disk space or delete data")]
    Full,
    /// An earlier write or fsync failed, or the engine is closed. All writes are rejected until a
    /// restart.
    #[error("storage is read-only after a write or fsync failure; restart the server")]
    Poisoned,
    /// The engine belongs to a leadership that has ended. It rejects all writes.
    #[error("this node is no longer the leader of the shard")]
    NotLeader,
    /// The write or fsync of this write's own commit group failed, or its leadership ended. The write
    /// is not visible, but recovery or the next leader can find it. Later writes fail with
    /// [`SubmitError::Poisoned`] or [`SubmitError::NotLeader`].
    #[error("the write was interrupted, so its outcome is unknown")]
    InDoubt,
}

/// The reason why a read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The log does not exist.
    #[error("log not found")]
    NoLog,
    /// The offset is below the log start or above the log end.
    #[error("offset out of range {first}..={end}")]
    OutOfRange {
        /// The first visible offset.
        first: Offset,
        /// The log end offset.
        end: Offset,
    },
    /// The records cannot be read at present, for example at the open file limit. Damaged records
    /// do not cause this error: they are skipped and reported by [`Engine::damage`](super::Engine::damage).
    #[error("failed to read records: {0}")]
    Unreadable(String),
    /// The query needs data that is not in memory, and the thread is inside a
    /// [`NonBlocking`](crate::NonBlocking) scope. This says nothing about the existence of records.
    #[error("the records are not in memory")]
    NotResident,
}
