//! Streams and views: lookup, reads, retention, compaction and purging.

pub(crate) mod commits;
pub(crate) mod compaction;
pub(crate) mod contents;
pub(crate) mod delayed_fetch;
pub(crate) mod offset_lookup;
pub(crate) mod producer_ids;
pub(crate) mod purge;
pub(crate) mod reader;
pub(crate) mod records;
pub(crate) mod registry;
pub(crate) mod retention;
pub(crate) mod source;
pub(crate) mod subject_reader;
pub(crate) mod tail;
pub(crate) mod views;
pub(crate) mod write_rules;

use bytes::Bytes;
use storage::LogId;

use self::purge::PendingPurge;
use self::tail::TailKey;

/// Events that continue work on streams.
#[derive(Debug)]
pub(crate) enum StreamEvent {
    /// The stream of this name has taken over subjects that were read through views.
    Promoted(Bytes),
    /// A tail reader may have new records.
    PollTailReader(TailKey),
    /// The write that reserves the producer ids below `upto` has completed.
    ProducerIdsReserved { upto: i64, failed: bool },
    /// The write of a compaction step has completed.
    Compacted { log: LogId, written: bool },
    /// An offset lookup continues with its next step.
    ResumeOffsetLookup(u64),
    /// A purge continues with its next page.
    Purge(Box<PendingPurge>),
}

/// Timers of streams.
#[derive(Debug)]
pub(crate) enum StreamTimer {
    /// A delayed fetch has reached its maximum wait time.
    Fetch(u64),
    /// The running compaction continues with its next step.
    Compact,
}
