//! The interfaces between protocol sessions, the driver and the broker.
//!
//! A session is a state machine without I/O. The driver owns the sockets and clocks. The broker
//! executes the protocol-neutral [`Request`]s of sessions and returns [`Reply`] values.
//!
//! ```text
//!  socket --bytes--> Session::handle(now, Input::Bytes) --> Outbox frames --------> socket
//!                         ^   pure, owns its state      \-> Outbox requests ------> broker
//!                         '-- Input::Reply / Deliveries / Notice <------------------'
//! ```
//!
//! Requests, replies, deliveries and notices are plain data. They implement
//! `wire::Wire`, so every type inside them must derive it (ADR 45).
//!
//! This crate contains no sockets, files, threads, clocks or protocol packets.

mod acquire;
mod atomic;
mod authentication;
mod blocked;
mod browse;
mod call;
mod channel_stats;
mod client_event;
mod client_label;
mod client_traffic;
mod consumer;
mod coordinator;
mod copies;
mod delivery;
mod destination;
mod detach;
mod direct;
mod exchange;
mod group_admin;
mod handover;
mod leaf_link;
mod limit;
mod member;
mod meter;
mod outbox;
mod random;
mod reclaim;
mod redelivery;
mod replica_read;
mod reply;
mod request;
mod request_group;
mod resource_policy;
mod retention;
mod round_trip;
mod rules;
mod schedule;
mod scope;
mod search;
mod service;
mod session;
mod shard;
mod source;
mod stream;
mod stream_api;
mod sync;
mod tail;
mod task;
mod tenant;
mod topology;
mod transaction;
mod write;

pub use acquire::{Acquire, Acquired, AcquiredRange, RangeOutcome};
pub use atomic::{ATOMIC_MESSAGES_MAX, AtomicPublish, AtomicPublished, FoundQueue};
pub use authentication::{
    Authenticate, Authenticated, Certificate, ConnectionType, Credentials, ListenerRules, PeerInfo,
    Secret, UserJwt, VerifiedLogin,
};
pub use blocked::BlockedReason;
pub use browse::{Browse, BrowsedPage};
pub use call::{Call, ConsumerCounts, ReplyReader};
pub use channel_stats::{ChannelDetails, ChannelStats, ChannelTotals, ConsumerStats};
pub use client_event::{
    ClientChange, ClientDescription, ClientEvent, ClientEventKind, ClientReport, CloseReport,
    ConnectionReport, DisconnectReason, KnownClient, NegotiatedOptions, RefusalReport,
    SessionOptions, SubscriptionDetails,
};
pub use client_label::{ClientLabel, LoggedClient};
pub use client_traffic::{ClientTraffic, MessageDirection, MessageSummary};
pub use consumer::{
    AckOutcome, AckPolicy, Acknowledgement, AdvisoryKind, CONSUMER_FILTERS_MAX, ConsumedRecord,
    ConsumerAdvisory, ConsumerConfig, ConsumerEnvelope, ConsumerError, ConsumerName,
    ConsumerOperation, ConsumerOutput, ConsumerPage, ConsumerProgress, ConsumerRequest,
    ConsumerStart, ConsumerState, ConsumerStatus, DeliveryMode, FixedSetting, Inbox, PullConfig,
    PullEnd, PullRequest, PullSelection, PushConfig, PutMode, UnsettledRecord, WAITING_PULLS_MAX,
    is_delivered_alone,
};
pub use coordinator::{
    AuditedChange, Coordinator, Effects, GroupOffset, GroupRead, GroupStart, IdleId, Requester,
    TransactionalIds, Uncommitted, UnsubscribedStream,
};
pub use copies::{InheritDenies, Original};
pub use delivery::{
    CommittedPosition, Delivery, DeliveryTag, FrameCache, Matched, Message, Reread, RereadBatch,
};
pub use destination::{Destination, Spread, StreamKey};
pub use detach::{detach, detach_record, detached, detached_address};
pub use direct::{
    DIRECT_SUBJECTS_MAX, DirectGrant, DirectInvitation, DirectNotice, DirectRequest, DirectRouteId,
    DirectTargets, DirectTraffic, WorkerAddress,
};
pub use exchange::{
    EXCHANGE_HEADER, EXTRA_ADDRESSES_MAX, ExchangeOptions, ROUTING_KEY_HEADER, Selector,
};
pub use group_admin::{GroupAdmin, GroupPosition, GroupStatus, TransactionStatus};
pub use handover::Handover;
pub use leaf_link::{
    Interest, InterestChanges, LeafLinkOpened, LeafLinkRequest, LeafLinkSubscribe, OpenLeafLink,
};
pub use limit::Limit;
pub use member::{GroupInfo, Member, MemberFilter, member_token};
pub use meter::{EventCount, METER_INTERVAL_MS, MessageEvent, MessageMeter};
pub use outbox::{Outbox, RequestQueue};
pub use random::{SecureRandom, Seed};
pub use reclaim::{ConsumerPlace, QueueNotice, RecordedQueues};
pub use redelivery::{RedeliveryDelay, RetryType};
pub use replica_read::{ReadPermit, ReplicaChoice, ReplicaOutcome};
pub use reply::{
    Appended, Declared, DurableSubscription, ExchangeStatus, Located, Published, Pulled,
    QueueStatus, ReadOutcome, Reply, RequestError, SessionAttached, StreamPurged, StreamStatus,
};
pub use request::{
    AckLevel, AddPartitions, Alter, Append, AttachSession, BindTarget, Binding, BoxedExtras,
    Consume, CoordinatorCommand, CreditChange, DeadLetter, Declare, Delete, DetachSession,
    ExchangeDeclaration, Expiry, HeaderMatch, HeaderMatchMode, OFFSETS_MAX, Operation, Overflow,
    Position, Publish, PublishExtras, Pull, PurgeSelector, PurgeStream, PutSessionState,
    QueueDeclaration, QueueOptions, Read, ReadItem, SendRetained, SessionClaim, Settle, Settlement,
    StreamDeclaration, StreamRef, Subscribe, SubscriptionGroup, Unroutable, ViewDeclaration, Will,
};
pub use request_group::{
    AccessRequest, QueueRequest, ReadRequest, Request, ServiceRequest, SessionRequest,
    StreamRequest, WriteRequest,
};
pub use resource_policy::{
    AppliedPolicies, PolicyDefinition, PolicyKind, PolicyValue, ResourcePolicy,
};
pub use retention::{
    BucketSupport, Cleanup, Compaction, DELETE_RETENTION_MS, Durability, MIN_DIRTY_PERCENT,
    PER_SUBJECT_MAX, Retention,
};
pub use round_trip::{RoundTripCounts, RoundTrips};
pub use rules::{Compression, RecordRules, SchemaRegistry, TopicDefaults};
pub use schedule::{Schedule, ScheduleRecord, ScheduleSubjects};
pub use scope::{Scope, can_receive, is_foreign_reply};
pub use search::{RecordFilter, RecordState, RecordStatus, SearchPage, SearchRequest};
pub use security::Action;
pub use selector::Fields as SelectorFields;
pub use service::ServiceCall;
pub use session::{
    ClientRules, Close, ConnId, CurrentNode, Input, Node, Notice, Now, Peer, Protocol,
    ProtocolCounter, RequestId, Session, SessionStats, ShardRouting, SlowReceiver,
};
pub use shard::{
    Login, MovePartition, MoveStatus, PlacementChange, PublishStage, ShardId, ShardNodes,
    ShardNotice, ShardReplica, ShardRequest, StreamPlacement, UnsentRetained, partition_hash,
    subject_hash,
};
pub use source::{
    FIND_MIRROR, OriginKind, REFRESH_SOURCES, SOURCE_HEADER, SOURCES_MAX, SOURCES_SERVICE,
    StreamSource, StreamSources,
};
pub use stream::{
    Consumption, DEFAULT_STREAM, DELETED_RANGES_MAX, DeleteMarkers, FoundRecord, FoundRecords,
    GetRecords, InspectStreams, LAST_PER_SUBJECT_MAX, LISTED_MAX, MessageTtl, PartitionContents,
    RecordBound, RecordOrigin, RecordSelector, Republish, Rollup, STREAM_METADATA_BYTES_MAX,
    Stored, StreamDetail, StreamDetails, StreamOptions, StreamPage, StreamSelector, StreamUsage,
    StreamViolation, StreamWrite,
};
pub use stream_api::{ApiAccount, ApiCall, StreamLimits};
pub use sync::{
    Responders, SYNC_DOWN_STREAM, SYNC_EXCHANGE, SYNC_REPLIES_STREAM, SYNC_REQUEST, SYNC_RESPONSE,
    SYNC_SERVICE, SYNC_UP_STREAM, SYNC_URGENT_STREAM, can_store_site_replies, is_buffered_copy,
    is_site_buffer, is_site_stream,
};
pub use tail::{PartitionOffset, StartPosition, Tail, TailBatch};
pub use task::{Calls, ReplyFuture, RequestExecutor, Task};
pub use tenant::{QueueType, TenantSettings};
pub use topology::{ClusterNode, CurrentTopology, NodeEndpoint, ReplicaKind, Topology};
pub use transaction::{
    AppendTransaction, Isolation, ProducerDetails, TransactionEnd, TransactionPart,
};
pub use write::{
    BOOKMARK_BYTES_MAX, BOOKMARK_KEY_BYTES_MAX, Bookmark, CopyOrigin, FindPartition, NewRecord,
    PartitionRef, ReadBookmark, StoredBookmark, TargetPartition, WRITE_BYTES_MAX,
    WRITE_RECORDS_MAX, WriteRecords, WriteTarget, Written, WrittenRecord,
};
