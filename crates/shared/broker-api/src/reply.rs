//! The replies of the broker API.

use bytes::Bytes;
use model::filter::Filter;

use security::{AccessPolicy, ChangeError};

use crate::{
    Authenticated, Delivery, ExchangeDeclaration, FoundRecords, Handover, QueueDeclaration,
    RereadBatch, Retention, Stored, StreamPage, StreamRef, StreamViolation, SubscriptionGroup,
    TailBatch,
};

/// The reply to a [`crate::Request`].
#[derive(Debug, wire::Wire)]
pub enum Reply {
    /// The request succeeded and has no result.
    Done,
    /// The request failed.
    Error(RequestError),
    /// Reply to `Authenticate`: authentication succeeded.
    Authenticated(Authenticated),
    /// Reply to `Authenticate`: the mechanism's next message to the client.
    Challenge(Bytes),
    /// Reply to `Publish`.
    Published(Published),
    /// Reply to `Publish` with [`crate::AckLevel::Captured`], if a stream has captured the message.
    Stored(Stored),
    /// Reply to `Append`.
    Appended(Appended),
    /// Reply to `WriteRecords`.
    Written(crate::Written),
    /// Reply to `ReadBookmark`. `None` means that the bookmark does not exist.
    Bookmark(Option<crate::StoredBookmark>),
    /// Reply to `FindPartition`.
    Partition(crate::TargetPartition),
    /// Reply to `Read`: one outcome per item, in request order.
    Read(Vec<ReadOutcome>),
    /// Reply to `ListOffset`. `None` means that no record matches.
    Located(Option<Located>),
    /// Reply to `Subscribe` and `Consume`.
    Subscribed,
    /// Reply to `Tail`.
    TailBatch(TailBatch),
    /// Reply to `Reread`.
    Reread(RereadBatch),
    /// Reply to `AttachSession`.
    SessionAttached(Box<SessionAttached>),
    /// Reply to `Declare` and `Alter`.
    Declared(Declared),
    /// Reply to `Delete`: the number of messages deleted with a queue.
    Deleted(u64),
    /// Reply to `StreamRequest::Describe`, in request order.
    Streams(Vec<StreamStatus>),
    /// Reply to `StreamRequest::ListMoves`.
    Moves(Vec<crate::MoveStatus>),
    /// Reply to `InspectStreams`.
    StreamDetails(StreamPage),
    /// Reply to `GetRecords`.
    Records(FoundRecords),
    /// Reply to `QueueRequest::Describe`.
    Queue(QueueStatus),
    /// Reply to `DescribeExchange`.
    Exchange(ExchangeStatus),
    /// Reply to `QueueRequest::Purge`: the number of messages removed.
    Purged(u64),
    /// Reply to `ListBindings`: their identities.
    Bindings(Vec<Bytes>),
    /// Reply to `PurgeStream`.
    StreamPurged(StreamPurged),
    /// Reply to `Pull`. `None` means that the queue is empty.
    Pulled(Option<Box<Pulled>>),
    /// Reply to `Consumer`.
    Consumers(crate::ConsumerPage),
    /// Reply to [`crate::ConsumerOperation::Export`].
    ConsumerState(Box<crate::ConsumerState>),
    /// Reply to `Coordinator`: the coordinator's opaque response.
    Coordinator(Bytes),
    /// Reply to `ServiceRequest::Call`: the service's response.
    Service(model::record::Record),
    /// Reply to `InitProducerId`.
    ProducerId(i64),
    /// Reply to `DescribePolicy`.
    Policy(AccessPolicy),
    /// Reply to `ChangePolicy`: the result of each change.
    PolicyChanged(Vec<Result<(), ChangeError>>),
    /// Reply to [`crate::LeafLinkRequest::Open`].
    LinkOpened(Box<crate::LeafLinkOpened>),
    /// Reply to `InspectStreams` with [`crate::StreamDetail::Producers`].
    Producers(Vec<crate::ProducerDetails>),
    /// Reply to [`crate::ConsumerOperation::Acquire`].
    Acquired(crate::Acquired),
    /// Reply to `PublishAtomic`.
    AtomicPublished(crate::AtomicPublished),
    /// Reply to `FindQueues`.
    FoundQueues(Vec<crate::FoundQueue>),
    /// The request was not executed, because its partition is on this other shard. `None` stands for
    /// the tenant's home. A request without an id gets this reply with [`crate::RequestId::NONE`].
    /// Routers consume it, so sessions never see it.
    Moved(Option<crate::ShardId>, Box<crate::Request>),
    /// Reply to `Browse`.
    Browsed(Box<crate::BrowsedPage>),
}

impl Reply {
    /// Returns the error of a reply that lacks the expected result.
    ///
    /// A result of another type can only come from a faulty broker, possibly on another node. It
    /// says nothing about the effect of the request, so it gives [`RequestError::UnknownOutcome`].
    pub fn error(&self) -> &RequestError {
        if let Self::Error(error) = self { error } else { &RequestError::UnknownOutcome }
    }
}

/// The reason why a request failed.
///
/// Most variants do not identify the resource. The caller knows it from the request and should add
/// it to any message that a user sees.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire, derive_more::Display)]
pub enum RequestError {
    /// The resource does not exist.
    #[display("resource not found")]
    NotFound,
    /// The resource already exists.
    #[display("resource already exists")]
    Exists,
    /// The queue exists with different arguments. Contains the existing declaration.
    #[display("resource already exists with different arguments")]
    DifferentQueue(Box<QueueDeclaration>),
    /// The exchange exists with different arguments. Contains the existing declaration.
    #[display("resource already exists with different arguments")]
    DifferentExchange(Box<ExchangeDeclaration>),
    /// The name is invalid.
    #[display("invalid name: use at most 249 letters, digits, '.', '_' or '-'")]
    InvalidName,
    /// The filters overlap with those of another stream. Contains that stream's name.
    #[display("filters overlap with those of stream {:?}", String::from_utf8_lossy(_0))]
    Overlap(Bytes),
    /// The resource is exclusive to another connection.
    #[display("resource is exclusive to another connection")]
    Locked,
    /// The resource is in use, for example by an exclusive consumer.
    #[display("resource is in use")]
    InUse,
    /// The queue still contains messages.
    #[display("queue is not empty")]
    NotEmpty,
    /// The resource or its name is reserved for the server, so clients cannot create, change,
    /// delete or publish to it.
    #[display("resource is reserved")]
    Reserved,
    /// The message is too large. Contains the limit in bytes.
    #[display("message exceeds the size limit of {_0} bytes")]
    TooLarge(usize),
    /// A limit was reached.
    #[display("{}", model::reached_limits::describe(_0.name()))]
    Limit(crate::Limit),
    /// The offset is outside the log.
    #[display("offset out of range")]
    OutOfRange,
    /// The checksum or framing of the batch is invalid.
    #[display("record batch is corrupt")]
    Corrupt,
    /// The batch contains an invalid record or one that clients must not send. Contains the reason.
    #[display("{_0}")]
    InvalidRecord(&'static str),
    /// A batch for a compacted stream has records without a key. Contains their positions in the
    /// batch.
    #[display("a record for a compacted stream must have a key")]
    MissingKeys(Vec<u32>),
    /// The batch's format or codec is not supported.
    #[display("unsupported record batch format")]
    UnsupportedFormat,
    /// The producer's sequence has a gap.
    #[display("producer sequence number is out of order")]
    OutOfOrder,
    /// A newer epoch of this producer exists.
    #[display("producer is fenced by a newer epoch")]
    Fenced,
    /// The partition count or another numeric setting is out of range.
    #[display("invalid value: the partition count or a limit is out of range")]
    InvalidNumber,
    /// Disk space or memory is exhausted. The request can be retried later.
    #[display("insufficient disk space or memory; retry later")]
    ResourceExhausted,
    /// The streams of the resource's owner have reached the storage quota. A retry may not help.
    #[display("storage quota exceeded; delete data, shorten the retention or raise the quota")]
    OverQuota,
    /// A read failed, the node has stopped leading, or an fsync failed, so that storage is read-only
    /// until the server restarts.
    #[display(
        "storage is unavailable; retry if the leader has changed, and otherwise see the \
         alarms of the server"
    )]
    StorageUnavailable,
    /// The client lacks the required permission.
    #[display("permission denied")]
    PermissionDenied,
    /// A shared consumer rejects the operation.
    #[display("{_0}")]
    Consumer(crate::ConsumerError),
    /// A mandatory publish matched no subscriber or queue.
    #[display("no matching subscribers")]
    Unmatched,
    /// The request violates a rule of the stream, or a condition of the write has failed.
    #[display("{_0}")]
    Stream(StreamViolation),
    /// The request may or may not have taken effect, for example because an fsync failed after the
    /// write. A session must report neither success nor rejection, and must not send the request
    /// again (ADR 45).
    #[display("the outcome of the request is unknown: it may or may not have taken effect")]
    UnknownOutcome,
    /// The shard that must execute the request cannot be reached. The request had no effect and can
    /// be retried.
    #[display("the shard that has the data is unavailable; retry later")]
    ShardUnavailable,
}

/// The result of a successful publish.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
#[wire(inline)]
pub struct Published {
    /// The number of matching subscriptions, durable sessions and queues. The default stream is not
    /// counted.
    pub matched: u32,
    /// The number of queues included in `matched`.
    pub queues: u32,
}

/// The result of a successful append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct Appended {
    /// The offset of the first record of the batch.
    pub base_offset: u64,
    /// The first offset of the log.
    pub log_start: u64,
    /// `true` if the batch was a duplicate. `base_offset` is then the offset of the original.
    pub duplicate: bool,
    /// The timestamp of the records, if the broker has set it.
    pub append_time_ms: Option<i64>,
    /// `true` if the answering shard has stored the batch in a bucket stream. The connection's node may
    /// then upload its further batches for that stream (ADR 178).
    pub may_upload: bool,
}

/// The result of reading one partition.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct ReadOutcome {
    /// The stream.
    pub stream: StreamRef,
    /// The partition.
    pub partition: u32,
    /// The error, if the partition could not be read.
    pub error: Option<RequestError>,
    /// The offset after the last visible record: the last stable offset.
    pub end: u64,
    /// The number of offsets from `end` on, which an open transaction hides.
    pub unstable: u64,
    /// The log start offset.
    pub start: u64,
    /// The batches in order. The first one can begin before the requested offset.
    pub batches: Vec<Bytes>,
    /// The answer in place of the batches, if the read has a [`crate::ReplicaChoice`] for the shard.
    pub replica: Option<Box<crate::ReplicaOutcome>>,
}

impl ReadOutcome {
    /// Returns the permit that stands for the batches, if there is one.
    #[inline]
    pub fn permit(&self) -> Option<crate::ReadPermit> {
        match self.replica.as_deref()? {
            crate::ReplicaOutcome::Permit(permit) => Some(*permit),
            crate::ReplicaOutcome::Redirect(_) => None,
        }
    }

    /// Returns the result of a [`crate::Read::permission_check`] for one stream.
    ///
    /// # Errors
    ///
    /// Returns the denial, or the error that has prevented the check.
    pub fn authorization(self) -> Result<(), RequestError> {
        match self.error {
            // The check reads a partition that does not exist, so `NotFound` is no denial.
            None | Some(RequestError::NotFound) => Ok(()),
            Some(error) => Err(error),
        }
    }
}

/// The result of an offset lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct Located {
    /// The offset.
    pub offset: u64,
    /// The timestamp of the record, or -1 if the position does not refer to a record.
    pub timestamp_ms: i64,
}

/// The state of a session that a connection has attached to.
#[derive(Debug, Default, wire::Wire)]
pub struct SessionAttached {
    /// `true` if the session already existed (MQTT Session Present).
    pub present: bool,
    /// The durable subscriptions, which are already active again.
    pub subscriptions: Vec<DurableSubscription>,
    /// The key-value state stored with [`crate::PutSessionState`].
    pub state: Vec<(Bytes, Bytes)>,
    /// In-memory state left by the previous connection. It does not survive a restart.
    pub handover: Option<Handover>,
    /// The number for [`crate::SessionClaim::Replay`], if a claim was requested and is stored.
    pub claim: Option<u64>,
    /// `true` if receivers can depend on the publisher of a message, which only the home knows. In a
    /// cluster, the session's messages then do not go straight to their partitions.
    pub publishes_at_home: bool,
}

/// A subscription restored from a durable session.
#[derive(Clone, Debug, wire::Wire)]
pub struct DurableSubscription {
    /// The subscription number.
    pub number: u32,
    /// The subject filter.
    pub filter: Filter,
    /// The group of a shared subscription.
    pub group: Option<SubscriptionGroup>,
    /// The opaque options from [`crate::Subscribe::options_blob`].
    pub options_blob: Bytes,
}

/// The resource that a declaration created or found.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum Declared {
    /// A stream that was created or altered.
    Stream(Box<StreamStatus>),
    /// An exchange.
    Exchange,
    /// A queue and its current status.
    Queue(QueueStatus),
}

/// A stream or view as clients see it.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct StreamStatus {
    /// The reference from the request, or the name when all streams are listed.
    pub requested: StreamRef,
    /// The name.
    pub name: Bytes,
    /// The random id, or zero on error.
    pub id: [u8; 16],
    /// The number of partitions.
    pub partitions: u32,
    /// The shard of each partition. It is empty on a single node.
    pub shards: Vec<crate::ShardId>,
    /// `true` for a stream that the broker manages itself.
    pub internal: bool,
    /// The retention settings.
    pub retention: Retention,
    /// The error, if the stream could not be described.
    pub error: Option<RequestError>,
}

/// The result of purging a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct StreamPurged {
    /// The number of records removed.
    pub records: u64,
    /// The new log start offset.
    pub first: u64,
}

/// The current status of a queue.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct QueueStatus {
    /// The declaration.
    pub declaration: QueueDeclaration,
    /// The number of messages that are ready for delivery.
    pub ready: u64,
    /// The number of consumers.
    pub consumers: u32,
}

/// The current status of an exchange.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct ExchangeStatus {
    /// The declaration.
    pub declaration: ExchangeDeclaration,
}

/// One message, pulled from a queue.
#[derive(Clone, Debug, wire::Wire)]
pub struct Pulled {
    /// The delivery. Its `matched` list is empty.
    pub delivery: Delivery,
    /// The number of ready messages left in the queue.
    pub remaining: u64,
}
