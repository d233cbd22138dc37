//! Streams and views: lookup, reads, retention, compaction and purging.

pub(crate) mod batches;
pub(crate) mod bookmarks;
pub(crate) mod bucket;
pub(crate) mod commits;
pub(crate) mod compaction;
pub(crate) mod contents;
pub(crate) mod copy_origins;
pub(crate) mod delayed_fetch;
pub(crate) mod expiry;
pub(crate) mod filter_views;
pub(crate) mod gate;
pub(crate) mod measurement;
pub(crate) mod offset_lookup;
pub(crate) mod origins;
pub(crate) mod producer_ids;
pub(crate) mod purge;
pub(crate) mod reader;
pub(crate) mod records;
pub(crate) mod registry;
pub(crate) mod retention;
pub(crate) mod schedules;
pub(crate) mod search;
pub(crate) mod single_records;
pub(crate) mod source;
pub(crate) mod sources;
pub(crate) mod subject_reader;
pub(crate) mod tail;
pub(crate) mod transactions;
pub(crate) mod view_history;
pub(crate) mod view_sweep;
pub(crate) mod views;
pub(crate) mod write_rules;

use std::sync::Arc;

use broker_api::Message;
use bytes::Bytes;
use storage::LogId;

use self::compaction::{CompactionRun, StepResult};
use self::delayed_fetch::FetchResult;
use self::expiry::ExpiryPass;
use self::offset_lookup::LoadedStep;
use self::purge::PendingPurge;
use self::tail::{TailKey, TailRead};
use crate::context::sink::ReplyTo;

/// The logs that a request adds to a stream.
#[derive(Debug)]
pub(crate) struct NewPartitions {
    /// The id of the stream.
    pub(crate) stream: [u8; 16],
    /// The number of partitions that the stream had at the time of the request.
    pub(crate) before: usize,
    pub(crate) logs: Vec<u64>,
    /// The error, if the logs could not be created.
    pub(crate) error: Option<broker_api::RequestError>,
}

/// A new stream that was not stored yet when a client declared it again.
#[derive(Debug)]
pub(crate) struct AwaitedCreation {
    pub(crate) name: Bytes,
    pub(crate) id: [u8; 16],
    /// The tenant's number of streams that had been rolled back until then.
    pub(crate) rollbacks: u64,
}

/// Events that continue work on streams.
#[derive(Debug)]
pub(crate) enum StreamEvent {
    /// The write that creates the logs of new partitions has completed.
    PartitionsCreated(ReplyTo, Box<NewPartitions>),
    /// The stored subjects for a listing were read.
    SubjectsListed(ReplyTo, Vec<(LogId, model::subject::Subject)>),
    /// Other shards have said which subjects of a describe request have records.
    SubjectsFound(ReplyTo, Box<FoundSubjects>),
    /// A batch of `bytes` bytes, which ends with the offset `last`, was appended to a changelog.
    ChangelogAppended { log: LogId, last: u64, bytes: usize },
    /// The writes have completed that preceded the repeated declaration of a stream.
    CreationAwaited(ReplyTo, Box<AwaitedCreation>),
    /// The stream of this name has taken over subjects that were read through views.
    Promoted(Bytes),
    /// A tail reader may have new records.
    PollTailReader(TailKey),
    /// A commit to this log has more tail readers to wake.
    WakeTailReaders(LogId),
    /// The delayed fetch with this id may have enough records.
    PollFetch(u64),
    /// The write that reserves the producer ids below `upto` has completed.
    ProducerIdsReserved { upto: i64, failed: bool },
    /// The write of a compaction step has completed.
    Compacted { log: LogId, written: bool },
    /// An offset lookup continues with its next step.
    ResumeOffsetLookup(u64),
    /// A load has executed a step of the offset lookup with this id.
    OffsetLookupLoaded(u64, Box<LoadedStep>),
    /// A load has read the partitions of the delayed fetch with this id.
    FetchLoaded(u64, FetchResult),
    /// The object store has answered the requests of the delayed fetch with this id.
    FetchDownloaded(u64),
    /// A load has read the next messages of a tail reader.
    TailLoaded(TailKey, Box<TailRead>),
    /// A load has read the first messages of a reread request.
    RereadLoaded(ReplyTo, Vec<Arc<Message>>),
    /// A load has executed a step of the running compaction.
    CompactionLoaded(Box<CompactionRun>, Option<StepResult>),
    /// A pass has selected the expired records of a log.
    ExpirySelected(Box<ExpiryPass>),
    /// The deletion of these records has succeeded (`true`) or failed.
    ExpiryDeleted(Box<ExpiryPass>, bool),
    /// A measurement of record sizes continues with its next step.
    Measure(Box<measurement::Measurement>),
    /// A load has prepared the writes of the outdated histories in a page of the sweep. The trims
    /// follow them.
    ViewsSwept(Box<(view_sweep::ViewSweep, Vec<retention::AgeTrim>)>, Vec<storage::Op>),
    /// A purge continues with its next page.
    Purge(Box<PendingPurge>),
    /// The next withheld records of a log can be released.
    Release(LogId),
    /// A load has read these records.
    ReleaseLoaded(LogId, Option<transactions::ReleaseStep>),
}

/// Timers of streams.
#[derive(Debug)]
pub(crate) enum StreamTimer {
    /// A delayed fetch has reached its maximum wait time.
    Fetch(u64),
    /// The running compaction continues with its next step.
    Compact,
    /// A log has new records to index, or records that are due.
    Expire(LogId),
}

/// A describe request, and those of its subjects that have records on other shards.
#[derive(Debug)]
pub(crate) struct FoundSubjects {
    pub(crate) streams: Vec<broker_api::StreamRef>,
    pub(crate) create: bool,
    pub(crate) with_records: hashbrown::HashSet<model::subject::Subject>,
}
