//! The options of a stream, conditional writes to it, and queries of its contents (ADR 51).

use std::ops::Range;

use bytes::Bytes;
use model::filter::Filter;
use model::record::{Exchange, Record};
use model::subject::Subject;
use model::transform::SubjectTransform;

use crate::{Retention, StreamDeclaration, StreamRef};

/// The name of the stream for the messages that no other stream captures.
pub const DEFAULT_STREAM: &str = "_default";
/// Maximum size of [`StreamOptions::metadata`] in bytes.
pub const STREAM_METADATA_BYTES_MAX: usize = 256 << 10;
/// Maximum number of subjects, and of deleted ranges, in a [`PartitionContents`].
pub const LISTED_MAX: usize = 100_000;
/// Maximum number of ranges in the reply to [`StreamDetail::Deleted`].
pub const DELETED_RANGES_MAX: usize = 1_024;
/// Maximum number of subjects that [`RecordSelector::LastPerSubject`] can match.
pub const LAST_PER_SUBJECT_MAX: usize = 1_024;

/// The settings of a stream other than its limits. They apply to every protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct StreamOptions {
    /// The retention policy. It cannot be changed to or from a work queue.
    pub consumption: Consumption,
    /// Maximum number of shared consumers per partition.
    pub max_consumers: Option<u32>,
    /// The time for which [`StreamWrite::message_id`] is remembered, in milliseconds. For 0, see
    /// [`Self::effective_dedup_window_ms`].
    pub dedup_window_ms: u64,
    /// The time in milliseconds for which the write of a message without an acknowledgement may wait for
    /// others. Subscribers get it before that write. Only the buffer of a site has this option.
    pub flush_interval_ms: u32,
    /// If `true`, an append beyond [`Retention::max_per_subject`] is rejected.
    pub discard_new_per_subject: bool,
    /// If `true`, publishers can use [`StreamWrite::rollup`].
    pub allow_rollup: bool,
    /// If `true`, publishers can use [`StreamWrite::schedule`]. It needs `allow_rollup`.
    pub allow_schedules: bool,
    /// If `true`, clients can use [`GetRecords::direct`].
    pub allow_direct: bool,
    /// If `true`, no record can be appended or removed, and the settings cannot be changed.
    pub sealed: bool,
    /// If `true`, clients cannot delete individual records. It cannot be switched off.
    pub deny_delete: bool,
    /// If `true`, clients cannot purge records. It cannot be switched off.
    pub deny_purge: bool,
    /// The value of [`Stored::no_ack`].
    pub no_ack: bool,
    /// The handling of messages that have an expiry time.
    pub message_ttl: MessageTtl,
    /// The records that replace the last record of a subject when it expires. They need
    /// [`MessageTtl::Remove`] and `allow_rollup`.
    pub markers: Option<Box<DeleteMarkers>>,
    /// The offset of the first record. It applies only when the stream is created.
    pub first_offset: u64,
    /// The exchange on which filters that start with `$` capture. Without one, they capture nothing.
    pub private_exchange: Option<Exchange>,
    /// If `true`, the stream has no filters, and gets records only by [`crate::WriteTarget::Copy`].
    pub no_capture: bool,
    /// The subjects of the records that are copied into the stream. Denies for them also protect
    /// the stream. Without them, a stream that captures nothing is protected by every subject deny.
    pub copied_filters: Vec<Filter>,
    /// The mirror or the sources. The broker adds their subjects to `copied_filters`.
    pub sources: Option<Box<crate::StreamSources>>,
    /// The rule that changes the subject under which a published record is stored. Subscribers and
    /// queues get the original subject.
    pub transform: Option<SubjectTransform>,
    /// The rule by which stored records are published again.
    pub republish: Option<Box<Republish>>,
    /// If `true`, the stream accepts only publishes with [`StreamWrite::is_counter`].
    pub counter: bool,
    /// If `true`, the batches that the broker builds are compressed with Snappy.
    pub compress: bool,
    /// Settings of the protocol that has created the stream. The broker only stores them.
    pub metadata: Bytes,
}

impl StreamOptions {
    /// The default of [`Self::dedup_window_ms`], which is that of nats-server.
    pub const DEFAULT_DEDUP_WINDOW_MS: u64 = 120_000;

    /// Returns these options with those of `old` that only a protocol or a service sets.
    pub fn with_internal_of(&self, old: &Self) -> Self {
        Self {
            flush_interval_ms: old.flush_interval_ms,
            // A marker is a rollup.
            markers: if self.allow_rollup { old.markers.clone() } else { None },
            private_exchange: old.private_exchange.clone(),
            no_capture: old.no_capture,
            copied_filters: old.copied_filters.clone(),
            sources: old.sources.clone(),
            metadata: old.metadata.clone(),
            ..self.clone()
        }
    }

    /// Returns the time in milliseconds for which the stream `name` remembers message ids.
    ///
    /// A stream without its own window has the default, up to its age limit, because a gateway repeats
    /// a publish with an id after a failover. The default stream and streams with sources have none,
    /// because they combine unrelated messages, whose ids can be equal.
    pub fn effective_dedup_window_ms(&self, name: &[u8], retention: &Retention) -> u64 {
        if self.dedup_window_ms > 0 || self.sources.is_some() || name == DEFAULT_STREAM.as_bytes() {
            return self.dedup_window_ms;
        }

        let max_age_ms = if retention.cleanup.expires() { retention.max_age_ms } else { None };
        max_age_ms.unwrap_or(u64::MAX).min(Self::DEFAULT_DEDUP_WINDOW_MS)
    }
}

/// The rule by which a stream publishes each record again after its commit, at most once.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Republish {
    /// Selects the stored subjects, and gives the subjects to publish to.
    pub transform: SubjectTransform,
    /// If `true`, the payload is left out.
    pub headers_only: bool,
}

/// The stored record that a republished message is made from.
#[derive(Clone, Copy, Debug)]
pub struct RecordOrigin<'a> {
    /// The name of the stream.
    pub stream: &'a Bytes,
    /// The partition.
    pub partition: u32,
    /// The number of partitions of the stream.
    pub partitions: u32,
    /// The stored subject.
    pub subject: &'a Subject,
    /// The offset.
    pub offset: u64,
    /// The offset of the previous record of the subject, if it is known.
    pub previous: Option<u64>,
    /// See [`Republish::headers_only`].
    pub headers_only: bool,
}

/// The retention policy of a stream, which is the effect of acknowledgements on its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub enum Consumption {
    /// Only the limits remove records.
    #[default]
    Limits,
    /// A record is kept until every consumer and durable session that reads it has acknowledged it.
    /// See also [`Retention::keep_unread`].
    Interest,
    /// A record is kept until a consumer acknowledges it.
    WorkQueue,
}

/// The handling of messages that have an expiry time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub enum MessageTtl {
    /// An expired record stays in the stream, and subscribers skip it.
    #[default]
    Skip,
    /// Like `Skip`, but a write with [`StreamWrite::has_ttl`] is rejected.
    Reject,
    /// An expired record is removed from the stream.
    Remove,
}

/// The empty records that tell readers that a subject's last record has expired by its TTL or age.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct DeleteMarkers {
    /// The TTL of a marker in milliseconds.
    pub ttl_ms: u64,
    /// The names and values of a marker's headers.
    pub headers: Vec<(Bytes, Bytes)>,
    /// A record with one of these headers counts as a marker, so it expires without another one.
    pub recognized_by: Vec<(Bytes, Bytes)>,
}

/// The conditions and effects of a publish in the stream that captures it. They have no effect on
/// a message that no stream captures.
///
/// The conditions are evaluated when the offset is assigned, after all earlier writes, committed or
/// not. A duplicate is acknowledged without evaluating them.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct StreamWrite {
    /// The id by which duplicates are detected within [`StreamOptions::dedup_window_ms`].
    pub message_id: Option<Bytes>,
    /// If `true`, a duplicate fails with [`StreamViolation::Duplicate`] instead of being skipped.
    pub reject_duplicate: bool,
    /// `true` if the record is the new total of a counter. See [`StreamOptions::counter`].
    pub is_counter: bool,
    /// The name of the stream and the partition that must store the message.
    pub expected_stream: Option<(Bytes, u32)>,
    /// The offset that the record must get.
    pub expected_end: Option<u64>,
    /// A filter and the offset after the last record that matches it, or 0 if none may match.
    pub expected_subject_end: Option<(Filter, u64)>,
    /// The `message_id` of the previous record, which must be within the deduplication window.
    pub expected_last_id: Option<Bytes>,
    /// The older records that this one replaces.
    pub rollup: Option<Rollup>,
    /// The subjects that the record refers to, if it starts or stops a schedule.
    pub schedule: Option<crate::ScheduleSubjects>,
    /// The offset of a record that is deleted in the same write. Only the server can use this.
    pub replaces: Option<u64>,
    /// `true` if connected subscribers get the message although an expectation is not met.
    pub deliver_unexpected: bool,
    /// `true` if the publisher relies on the removal of the record at its expiry time.
    pub has_ttl: bool,
    /// `true` if the message asks for something that no stream can do, so that it must be rejected
    /// instead of stored.
    pub is_invalid: bool,
}

/// The older records that a new record replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum Rollup {
    /// The records with the same subject.
    Subject,
    /// All records of the partition.
    All,
}

/// The position of a published message in the stream that has captured it.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
#[wire(inline)]
pub struct Stored {
    /// The name of the stream.
    pub stream: Bytes,
    /// The partition.
    pub partition: u32,
    /// The number of partitions of the stream.
    pub partitions: u32,
    /// The offset of the record.
    pub offset: u64,
    /// `true` if nothing was stored, because the record at `offset` has the same message id.
    pub duplicate: bool,
    /// `true` if the position must not be sent to the message's reply address, because the
    /// subscribers of the subject answer there.
    pub no_ack: bool,
    /// The subscribers whose reply takes the place of the acknowledgement. They are reported for the
    /// streams of a site, unless the message has an id.
    pub responders: Option<crate::Responders>,
}

/// The rule of a stream that a request has violated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire, derive_more::Display)]
pub enum StreamViolation {
    /// See [`StreamOptions::sealed`].
    #[display("the stream is sealed")]
    Sealed,
    /// See [`StreamOptions::deny_delete`].
    #[display("the stream does not allow deleting messages")]
    DeleteDenied,
    /// See [`StreamOptions::deny_purge`].
    #[display("the stream does not allow purging")]
    PurgeDenied,
    /// The name of a new stream is that of one with a [`StreamOptions::private_exchange`].
    #[display(
        "a JetStream stream has the same name; choose another name, or set \
         security.separate_protocols"
    )]
    NameOfOtherProtocol,
    /// See [`StreamOptions::allow_rollup`].
    #[display("the stream does not allow rollups")]
    RollupDenied,
    /// See [`StreamOptions::allow_direct`].
    #[display("the stream does not allow direct reads")]
    DirectDenied,
    /// See [`MessageTtl::Reject`].
    #[display("the stream does not allow a TTL per message")]
    TtlDenied,
    /// See [`StreamOptions::allow_schedules`].
    #[display("the stream does not allow schedules")]
    SchedulesDenied,
    /// The stream does not capture [`crate::ScheduleSubjects::target`].
    #[display("the stream does not capture the target of the schedule")]
    ScheduleTarget,
    /// The stream does not capture [`crate::ScheduleSubjects::source`].
    #[display("the stream does not capture the source of the schedule")]
    ScheduleSource,
    /// See [`StreamOptions::discard_new_per_subject`].
    #[display("the subject has reached the stream's limit per subject")]
    SubjectLimit,
    /// See [`StreamWrite::is_invalid`].
    #[display("the message has an option that streams do not support")]
    InvalidWrite,
    /// See [`StreamWrite::expected_stream`].
    #[display("another stream than the expected one captures the subject")]
    WrongStream,
    /// `expected_end` or `expected_subject_end` differs. Contains the actual value.
    #[display("the last record is not the expected one")]
    WrongEnd(u64),
    /// See [`StreamWrite::expected_last_id`].
    #[display("the last record does not have the expected message id")]
    WrongLastId,
    /// See [`StreamWrite::reject_duplicate`].
    #[display("the stream already has a record with this message id")]
    Duplicate,
    /// [`StreamWrite::is_counter`] differs from [`StreamOptions::counter`].
    #[display("a counter stream, and no other, accepts only increments")]
    CounterMismatch,
    /// The bookmark does not have the expected version, or another write of it is in flight.
    #[display("another writer has changed the checkpoint; read it again")]
    WrongBookmark,
    /// The sources would copy records into the stream that it already gets.
    #[display("detected cycle: the stream would copy records twice")]
    SourceCycle,
    /// The change undoes `deny_delete` or `deny_purge`, or turns a work queue into another kind
    /// of stream or the reverse.
    #[display("work-queue retention, the counter and the deny options are permanent")]
    PermanentOption,
    /// The filters cannot be changed, because the stream has several partitions or records in
    /// another log, or because a new filter matches the subject of a view.
    #[display(
        "the subjects cannot be changed, because the stream has several partitions or \
         because some of the subjects are also read as topics; create a new stream"
    )]
    PermanentFilters,
    /// The stream is partitioned by subject, or is read as one sequence through another protocol.
    #[display(
        "partitions can be added only to a stream that captures one subject, has no views \
         and no retention by interest, and was not created through the JetStream API; \
         create a new stream"
    )]
    PermanentPartitions,
    /// See [`crate::RecordRules::max_past_ms`] and [`crate::RecordRules::max_future_ms`].
    #[display("a timestamp is too far from the server's time for this stream")]
    Timestamp,
    /// See [`crate::RecordRules::min_in_sync_replicas`].
    #[display("fewer replicas are in sync than the stream requires")]
    TooFewReplicas,
    /// A batch is not transactional, but its producer has an open transaction in the partition.
    #[display("the batch is not transactional, but its producer has an open transaction")]
    OpenTransaction,
}

/// A request for the settings and contents of partitions. Views are not included.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct InspectStreams {
    /// The partitions.
    pub selector: StreamSelector,
    /// The information to collect.
    pub detail: StreamDetail,
}

/// Selects partitions of streams.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum StreamSelector {
    /// One partition of a stream.
    One(StreamRef, u32),
    /// A page of the partitions that the client can describe, ordered by stream name. Internal
    /// streams are omitted.
    Page {
        /// Selects the streams that capture a subject that this filter matches.
        overlapping: Option<Filter>,
        /// The number of partitions to skip.
        skip: u64,
        /// Maximum number of partitions, up to 1,024. Large metadata shortens the page.
        limit: u32,
    },
}

/// The information that [`InspectStreams`] collects.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum StreamDetail {
    /// The declarations, and the offsets and sizes that are known without reading.
    Bounds,
    /// Like `Bounds`, with the first [`DELETED_RANGES_MAX`] ranges of these offsets whose records were
    /// deleted. Offsets that never had a readable record are left out. This needs
    /// [`StreamSelector::One`].
    Deleted(Range<u64>),
    /// Like `Bounds`, with [`StreamPage::usage`].
    Usage,
    /// Like `Bounds`, with [`PartitionContents::local_bytes`].
    LocalBytes,
    /// Like `Bounds`, with the timestamps and the number of subjects.
    Contents {
        /// Also lists the subjects that match a filter, after skipping a number of them. This needs
        /// permission to consume the stream, and [`StreamSelector::One`].
        subjects: Option<(Filter, u64)>,
        /// Also lists the deleted offsets. This needs [`StreamSelector::One`].
        deleted: bool,
    },
    /// The producers of a partition, as [`crate::Reply::Producers`]. This needs permission to consume
    /// the stream, and [`StreamSelector::One`].
    Producers,
}

/// The reply to [`InspectStreams`].
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct StreamPage {
    /// The number of partitions on all pages.
    pub total: u64,
    /// The partitions on this page.
    pub partitions: Vec<StreamDetails>,
    /// The sums over all pages, for [`StreamDetail::Usage`].
    pub usage: StreamUsage,
}

/// The resources that a set of partitions uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct StreamUsage {
    /// The bytes in streams with [`crate::Durability::Memory`].
    pub memory_bytes: u64,
    /// The bytes in the other streams.
    pub disk_bytes: u64,
    /// The sum of the size limits of the memory streams, in bytes.
    pub reserved_memory_bytes: u64,
    /// The sum of the size limits of the other streams, in bytes.
    pub reserved_disk_bytes: u64,
    /// The number of shared consumers.
    pub consumers: u64,
    /// The calls and limits of the whole tenant.
    pub account: crate::ApiAccount,
}

/// One partition of a stream.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct StreamDetails {
    /// The current definition of the stream.
    pub declaration: StreamDeclaration,
    /// The Unix time of the creation in milliseconds, or 0 if it is unknown.
    pub created_ms: i64,
    /// The partition.
    pub partition: u32,
    /// The shard that stores the partition.
    pub shard: crate::ShardId,
    /// The records in the partition's own log.
    pub contents: PartitionContents,
}

/// The records of a partition. The fields from `first_timestamp_ms` on are empty unless
/// [`StreamDetail::Contents`] asks for them.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct PartitionContents {
    /// The offset of the first record, or `end` if there is none.
    pub first: u64,
    /// The offset of the next record to be appended.
    pub end: u64,
    /// The exact number of records.
    pub records: u64,
    /// The approximate size of the stored records in bytes.
    pub bytes: u64,
    /// For [`StreamDetail::LocalBytes`], the space that the records take on the disk, in bytes. It is
    /// that of the client's node if it has a replica, or else the leader's. It is 0 if their shard has
    /// not answered.
    pub local_bytes: u64,
    /// For [`StreamDetail::LocalBytes`], the id of the log in the shard's engine, by which a router finds
    /// the size of its own replica.
    pub stored_log: Option<u64>,
    /// The number of shared consumers.
    pub consumers: u64,
    /// The id and the first offset of the recent epochs, oldest first (ADR 111). They are listed only
    /// for [`StreamSelector::One`].
    pub epochs: Vec<(u64, u64)>,
    /// The ascending offsets whose records were lost in a repair or in a recovery from the object tier
    /// (ADR 122). They are listed only for [`StreamSelector::One`].
    pub lost: Vec<Range<u64>>,
    /// The ascending offsets that the partition has skipped after a crash or in a repair (ADR 122). They
    /// are not among `lost`, and are listed only for [`StreamSelector::One`].
    pub skipped: Vec<Range<u64>>,
    /// A number that changes whenever the partition can have lost its last records, in a power loss, in a
    /// repair, or in a crash if it is in memory. It is given only for [`StreamSelector::One`].
    pub gap_mark: u64,
    /// The offset after the newest record that was purged or has expired, for [`StreamSelector::One`].
    pub purged_end: u64,
    /// The timestamp of the first record.
    pub first_timestamp_ms: Option<i64>,
    /// The timestamp of the last record.
    pub last_timestamp_ms: Option<i64>,
    /// The number of subjects that have a record.
    pub subject_count: u64,
    /// The number of these subjects that match the requested filter.
    pub matching_subjects: u64,
    /// The requested subjects in order, each with its number of records.
    pub subjects: Vec<(Subject, u64)>,
    /// The offsets between `first` and `end` that have no record.
    pub deleted: Vec<Range<u64>>,
    /// For [`StreamDetail::Deleted`], the first offsets of aborted records and of transaction markers.
    pub excluded: Vec<Range<u64>>,
    /// The names of the first mirrors of the stream that the client can describe. They are listed
    /// only for [`StreamSelector::One`].
    pub mirrors: Vec<Bytes>,
}

/// A request for individual records of a partition's own log.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct GetRecords {
    /// The stream.
    pub stream: StreamRef,
    /// The partition.
    pub partition: u32,
    /// The records.
    pub selector: RecordSelector,
    /// Maximum number of records. With `None`, the reply has one record and no `remaining` count.
    pub batch: Option<u32>,
    /// The approximate size limit in bytes, which the broker can lower. The first record is always
    /// returned.
    pub max_bytes: u64,
    /// `true` if the request must fail unless the stream has [`StreamOptions::allow_direct`].
    pub direct: bool,
}

/// Selects the records of a [`GetRecords`] request.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum RecordSelector {
    /// The record at an offset.
    Offset(u64),
    /// The last record that matches a filter.
    Last(Filter),
    /// The records that match a filter, from a position on.
    From(Filter, RecordBound),
    /// The last record of each matching subject, in offset order.
    LastPerSubject {
        /// The subjects.
        filters: Vec<Filter>,
        /// Ignores the records from this position on.
        before: Option<RecordBound>,
        /// Omits the results below this offset.
        from: u64,
    },
}

/// A position in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum RecordBound {
    /// An offset.
    Offset(u64),
    /// The first record at or after this Unix time in milliseconds.
    Time(i64),
}

/// The reply to [`GetRecords`].
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct FoundRecords {
    /// The records in offset order.
    pub records: Vec<FoundRecord>,
    /// The number of selected records after these.
    pub remaining: u64,
    /// The offset before which the search has ended.
    pub end: u64,
}

/// A record with its position.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct FoundRecord {
    /// The offset.
    pub offset: u64,
    /// The subject.
    pub subject: Subject,
    /// The content.
    pub record: Record,
}
