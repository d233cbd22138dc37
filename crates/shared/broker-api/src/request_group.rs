//! The requests of the broker API, in the groups by which the broker dispatches them (ADR 105).

use bytes::Bytes;
use model::record::Address;
use security::Change;

use crate::{
    AddPartitions, Alter, ApiCall, Append, AtomicPublish, AttachSession, Authenticate, Binding,
    Consume, ConsumerRequest, CoordinatorCommand, Declare, Delete, DetachSession, FindPartition,
    GetRecords, InspectStreams, LeafLinkRequest, Position, Publish, Pull, PurgeStream,
    PutSessionState, Read, ReadBookmark, Reread, ServiceCall, Settle, ShardRequest,
    StreamDeclaration, StreamRef, Subscribe, Tail, ViewDeclaration, WriteRecords,
};

/// A request from a session to the broker. If it has a request id, it receives exactly one
/// [`crate::Reply`].
#[derive(Debug, wire::Wire)]
#[wire(inline)]
pub enum Request {
    /// Publishes one message. Reply: `Published` or `Error`.
    Publish(Publish),
    /// A request that changes the records of partitions, or prepares such a change.
    Write(WriteRequest),
    /// A request that reads partitions and changes nothing.
    Read(ReadRequest),
    /// A request that defines or describes streams and views.
    Stream(StreamRequest),
    /// A request for the session, the subscriptions or the deliveries of the connection.
    Session(SessionRequest),
    /// A request for queues, their consumers, exchanges or bindings.
    Queue(QueueRequest),
    /// A request for the login of the connection, or for users and roles.
    Access(AccessRequest),
    /// A request that a coordinator or a service answers.
    Service(ServiceRequest),
    /// Operates on a shared consumer. [`crate::ConsumerOperation`] lists the replies.
    Consumer(Box<ConsumerRequest>),
    /// A request of a router. [`crate::ShardRequest`] lists the replies.
    Shard(Box<ShardRequest>),
}

// Every message is moved as a request, so a larger variant must be boxed.
const _: () = assert!(size_of::<Request>() <= 240);

/// A request that changes the records of partitions, or prepares such a change.
#[derive(Debug, wire::Wire)]
pub enum WriteRequest {
    /// Publishes a server-generated event. The client needs no permission for it.
    PublishSystem(Publish),
    /// Publishes messages and settles deliveries atomically. Reply: `AtomicPublished` or `Error`.
    PublishAtomic(Box<AtomicPublish>),
    /// Appends a record batch to one partition. Reply: `Appended` or `Error`. For a filter view it
    /// is `Records`: nothing was stored, and the session must publish them to their subjects.
    Append(Append),
    /// Stores several records and a bookmark atomically. Reply: `Written` or `Error`.
    Records(Box<WriteRecords>),
    /// Permanently removes records from a partition. Reply: `StreamPurged` or `Error`.
    Purge(PurgeStream),
    /// Finds the partition that stores a subject. Reply: `Partition`, or `Error(NotFound)` if the
    /// subject is never stored.
    FindPartition(FindPartition),
    /// Finds the queues that a publish would reach now, without those of shared subscriptions. It
    /// needs the permissions of that publish. Reply: `FoundQueues` or `Error`.
    FindQueues(Box<Publish>),
    /// Reads a bookmark of a partition. Reply: `Bookmark` or `Error`.
    ReadBookmark(ReadBookmark),
}

/// A request that reads partitions and changes nothing.
#[derive(Debug, wire::Wire)]
pub enum ReadRequest {
    /// Reads batches from partitions, with optional long polling. Reply: `Read`.
    Batches(Read),
    /// Reads a stream continuously from a position. Reply: `TailBatch`, `Error`, or `Done` if the
    /// request is cancelled.
    Tail(Tail),
    /// Reads individual records. Reply: `Records` or `Error`.
    Records(GetRecords),
    /// Looks up an offset in a partition by position or time. Reply: `Located` or `Error`.
    ListOffset(StreamRef, u32, Position),
    /// Reads messages again that the session could not buffer. Reply: `Reread`, or
    /// `Error(NotFound)` if the first one is no longer stored.
    Reread(Reread),
    /// Describes the settings and contents of partitions. Reply: `StreamDetails` or `Error`.
    Inspect(InspectStreams),
    /// A step of a call to a stream API. [`crate::ApiCall`] lists the replies.
    ApiCall(ApiCall),
    /// Counts the receivers that a message to an address would have now. A capturing stream is one
    /// of them. It needs the permission to consume the address. Reply: `Published` or `Error`.
    CountReceivers(Address),
}

/// A request that defines or describes streams and views.
#[derive(Debug, wire::Wire)]
pub enum StreamRequest {
    /// Creates a stream. Reply: `Declared` or `Error`.
    Declare(Box<StreamDeclaration>),
    /// Creates a view over a filter. Reply: `Declared` or `Error`.
    DeclareView(ViewDeclaration),
    /// Adds partitions to a stream. Reply: `Declared` or `Error`.
    AddPartitions(AddPartitions),
    /// Deletes a stream and its records. Reply: `Deleted` or `Error`.
    Delete(StreamRef),
    /// Changes the settings of a stream. Reply: `Declared` or `Error`.
    Alter(Box<Alter>),
    /// Describes streams by name or id. Reply: `Streams`.
    Describe {
        /// The streams to describe, or `None` for all streams and named views.
        streams: Option<Vec<StreamRef>>,
        /// `true` to create streams for unknown names or, with `None`, to list stored subjects too.
        create: bool,
    },
    /// Starts or cancels the move of a partition. Reply: `Done` once that is stored, or `Error`.
    Move(crate::MovePartition),
    /// Lists the moves of the streams that the client may describe. Reply: `Moves`.
    ListMoves,
    /// Extends the denies of some messages to the subject of their copies. Reply: `Done` once all shards
    /// apply them, or `Error`.
    InheritDenies(Box<crate::InheritDenies>),
}

/// A request for the session, the subscriptions or the deliveries of the connection.
#[derive(Debug, wire::Wire)]
pub enum SessionRequest {
    /// Attaches the connection to a named session. Reply: `SessionAttached`, after the previous
    /// connection has detached.
    Attach(AttachSession),
    /// Detaches the connection from its session. Reply: `Done`.
    Detach(DetachSession),
    /// Updates the key-value state of the attached session. Reply: `Done`, once the update is
    /// durable.
    PutState(PutSessionState),
    /// Subscribes to new messages and, for an attached durable session, to stored ones. Reply:
    /// `Subscribed` or `Error`. Retained messages follow the reply as deliveries.
    Subscribe(Subscribe),
    /// Ends the subscription with this number. Reply: `Done` or `Error(NotFound)`.
    Unsubscribe(u32),
    /// Limits the number of further messages for a non-durable member of a group, so that the other
    /// members get the rest. It has no effect on other subscriptions. Reply: `Done`.
    LimitSubscription {
        /// The subscription number.
        number: u32,
        /// The number of messages that the member can still get.
        remaining: u64,
    },
    /// Settles deliveries. Reply: `Done`, or `Error(NotFound)` if a tag is not outstanding.
    Settle(Settle),
    /// Operates on a link to another server. [`crate::LeafLinkRequest`] lists the replies.
    Link(Box<LeafLinkRequest>),
    /// Describes the client, for its events.
    Report(crate::ClientReport),
}

/// A request for queues, their consumers, exchanges or bindings.
#[derive(Debug, wire::Wire)]
pub enum QueueRequest {
    /// Creates an exchange or a queue. Reply: `Declared` or `Error`.
    Declare(Declare),
    /// Deletes an exchange or a queue. Reply: `Deleted` or `Error`.
    Delete(Delete),
    /// Binds a queue or an exchange to an exchange. Reply: `Done`, also if the binding exists, or
    /// `Error`.
    Bind(Binding),
    /// Removes a binding. Reply: `Done`, also if the binding does not exist.
    Unbind(Binding),
    /// Lists the bindings with the same source and destination whose identity starts with that of
    /// this one. Reply: `Bindings` or `Error`.
    ListBindings(Binding),
    /// Describes a queue. Reply: `Queue` or `Error`.
    Describe(Bytes),
    /// Describes an exchange. Reply: `Exchange` or `Error`.
    DescribeExchange(Bytes),
    /// Removes the ready messages of a queue. Reply: `Purged` or `Error`.
    Purge(Bytes),
    /// Starts a queue consumer. Reply: `Subscribed` or `Error`, followed by deliveries.
    Consume(Consume),
    /// Cancels a consumer. Its unsettled deliveries remain with the connection. Reply: `Done`,
    /// after the messages that were already assigned to the consumer. If the request is one-way,
    /// those messages return to the queue instead.
    Cancel(u32),
    /// Sets a prefetch limit, creating it if the id is new.
    SetPrefetch {
        /// The id that [`Consume::prefetch_ids`] refers to.
        prefetch_id: u32,
        /// Maximum number of unsettled deliveries, or 0 for no limit.
        size: u32,
    },
    /// Takes one message from a queue without waiting. Reply: `Pulled` or `Error`.
    Pull(Pull),
    /// Changes the credit of a consumer. It has no effect without [`Consume::needs_credit`].
    /// Reply: `Done`.
    Credit {
        /// The consumer number.
        number: u32,
        /// The change.
        change: crate::CreditChange,
    },
    /// Reads ready messages without taking them. Reply: `Browsed` or `Error`.
    Browse(Box<crate::Browse>),
}

/// A request for the login of the connection, or for users and roles.
#[derive(Debug, wire::Wire)]
pub enum AccessRequest {
    /// Authenticates the connection. Reply: `Authenticated`, `Challenge` (another step follows) or
    /// `Error`.
    Authenticate(Authenticate),
    /// Selects the tenant with this name, before any other request. Reply: `Done` or `Error`.
    SelectTenant(Bytes),
    /// Returns the current users and roles. Reply: `Policy` or `Error`.
    DescribePolicy,
    /// Applies changes to users and roles in order. Reply: `PolicyChanged` or `Error`.
    ChangePolicy(Vec<Change>),
}

/// A request that a coordinator or a service answers.
#[derive(Debug, wire::Wire)]
pub enum ServiceRequest {
    /// Sends a command to a [`crate::Coordinator`]. Reply: `Coordinator`.
    Coordinator(CoordinatorCommand),
    /// Calls a service. Reply: `Service`, or `Error` with `NotFound` if the server has no such service,
    /// `Limit` if the connection has too many calls in flight, or `ResourceExhausted`.
    Call(Box<ServiceCall>),
    /// Allocates a producer id. Reply: `ProducerId`.
    InitProducerId,
}

macro_rules! impl_from_group {
    ($($variant:ident($group:ty)),*) => {$(
        impl From<$group> for Request {
            fn from(request: $group) -> Self {
                Self::$variant(request)
            }
        }
    )*};
}

impl_from_group!(
    Write(WriteRequest),
    Read(ReadRequest),
    Stream(StreamRequest),
    Session(SessionRequest),
    Queue(QueueRequest),
    Access(AccessRequest),
    Service(ServiceRequest)
);

impl Request {
    /// Returns `false` if the reply can wait for new messages or for other clients. A handover and a
    /// planned stop wait for the replies to all other requests.
    #[inline]
    pub fn is_answered_promptly(&self) -> bool {
        match self {
            Self::Queue(QueueRequest::Credit { change: crate::CreditChange::Drain, .. }) => false,
            Self::Publish(_)
            | Self::Write(_)
            | Self::Stream(_)
            | Self::Session(_)
            | Self::Queue(_)
            | Self::Access(_) => true,
            Self::Consumer(command) => !matches!(
                command.operation,
                crate::ConsumerOperation::Acquire(_) | crate::ConsumerOperation::AwaitAvailable(_)
            ),
            Self::Shard(request) => {
                matches!(**request, ShardRequest::Reclaim(_) | ShardRequest::ReclaimRecorded(_))
            }
            Self::Read(_) | Self::Service(_) => false,
        }
    }
}
