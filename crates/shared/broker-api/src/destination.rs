//! The shard that executes each request (ADR 91).
//!
//! A router resolves a destination with the placements that it knows, and a kernel with its catalog.
//!
//! A tenant's home is the shard that has its queues and subscribers, and its transaction
//! coordinator.

use bytes::Bytes;
use model::record::Address;

use crate::{
    AccessRequest, ApiCall, PartitionRef, Read, ReadRequest, Request, SessionRequest, ShardRequest,
    StreamDetail, StreamRef, StreamRequest, StreamSelector, Tail, WriteRequest, WriteTarget,
};

/// The borrowed form of a [`StreamRef`].
#[derive(Clone, Copy, Debug)]
pub enum StreamKey<'a> {
    /// The name in dotted form.
    Name(&'a Bytes),
    /// The random id assigned at creation.
    Id(&'a [u8; 16]),
}

impl<'a> From<&'a StreamRef> for StreamKey<'a> {
    fn from(stream: &'a StreamRef) -> Self {
        match stream {
            StreamRef::Name(name) => Self::Name(name),
            StreamRef::Id(id) => Self::Id(id),
        }
    }
}

impl From<StreamKey<'_>> for StreamRef {
    fn from(stream: StreamKey<'_>) -> Self {
        match stream {
            StreamKey::Name(name) => Self::Name(name.clone()),
            StreamKey::Id(id) => Self::Id(*id),
        }
    }
}

/// The kind of shard that executes a request, with the key by which that shard is found.
#[derive(Clone, Copy, Debug)]
pub enum Destination<'a> {
    /// The shard on which the connection logs in.
    Login,
    /// The Meta Service.
    Meta,
    /// The tenant's home.
    Home,
    /// The shard that receives the request, from its copy of the catalog. A router asks the home.
    Receiver,
    /// The home, or any other shard while the home is unavailable.
    Any {
        /// `true` if the request can create streams, which another shard must leave out.
        creates: bool,
    },
    /// The home. The request only serves monitoring, so it need not wait for an unavailable home.
    Monitoring {
        /// `false` if another shard that receives the request executes it too.
        needs_home: bool,
    },
    /// The shard of a partition.
    Partition(StreamKey<'a>, u32),
    /// The shard that stores the messages with an address and a key, or else the home.
    Address(&'a Address, Option<&'a Bytes>),
    /// Possibly several shards.
    Several(Spread<'a>),
}

/// The shards among which a router divides a request.
#[derive(Clone, Copy, Debug)]
pub enum Spread<'a> {
    /// The shards of the partitions that a read names.
    Read(&'a Read),
    /// The shards of the partitions that a tail request follows.
    Tail(&'a Tail),
    /// Each shard executes the request for its own state.
    EachShard,
    /// Only the home executes the request as it is. A router can derive requests for other shards.
    FromHome,
}

impl Request {
    /// Returns where the request is executed. `publishes_directly` means that a publish needs no
    /// state of the tenant's home shard, so it can go straight to the partition that stores it.
    #[inline]
    pub fn destination(&self, publishes_directly: bool) -> Destination<'_> {
        match self {
            Self::Publish(publish) if publishes_directly && publish.extras.delay_ms == 0 => {
                Destination::Address(&publish.to, publish.record.key.as_ref())
            }

            Self::Write(request) => request.destination(publishes_directly),
            Self::Read(request) => request.destination(),
            Self::Session(request) => request.destination(),
            Self::Access(request) => request.destination(),
            Self::Consumer(request) => {
                let consumer = &request.consumer;
                Destination::Partition(StreamKey::Name(&consumer.stream), consumer.partition)
            }

            Self::Stream(StreamRequest::Describe { streams: Some(_), create }) => {
                Destination::Any { creates: *create }
            }
            Self::Shard(request) if **request == ShardRequest::Barrier => {
                Destination::Several(Spread::EachShard)
            }
            Self::Stream(StreamRequest::Describe { create: false, .. }) | Self::Shard(_) => {
                Destination::Receiver
            }
            Self::Publish(_) | Self::Stream(_) | Self::Queue(_) | Self::Service(_) => {
                Destination::Home
            }
        }
    }
}

impl WriteRequest {
    fn destination(&self, publishes_directly: bool) -> Destination<'_> {
        match self {
            // A transactional batch goes to the home instead, whose coordinator must admit it.
            Self::Append(append) if append.transaction.is_none() => {
                Destination::Partition((&append.stream).into(), append.partition)
            }
            Self::Records(write) => match &write.target {
                WriteTarget::Publish(Some(partition))
                | WriteTarget::Copy { partition, .. }
                | WriteTarget::Batches { partition, .. } => partition.into(),
                // All records must have the same partition, so the first one decides.
                WriteTarget::Publish(None) => match write.records.first() {
                    Some(first) => Destination::Address(&first.to, first.record.key.as_ref()),
                    None => Destination::Home,
                },
            },
            Self::ReadBookmark(read) => (&read.partition).into(),
            Self::Purge(purge) => Destination::Partition((&purge.stream).into(), purge.partition),

            Self::PublishSystem(_) if publishes_directly => {
                Destination::Monitoring { needs_home: true }
            }
            Self::PublishSystem(_)
            | Self::PublishAtomic(_)
            | Self::Append(_)
            | Self::FindPartition(_)
            | Self::FindQueues(_) => Destination::Home,
        }
    }
}

impl ReadRequest {
    fn destination(&self) -> Destination<'_> {
        match self {
            Self::Batches(read) => Destination::Several(Spread::Read(read)),
            Self::Tail(tail) => Destination::Several(Spread::Tail(tail)),
            Self::ListOffset(stream, partition, _) => {
                Destination::Partition(stream.into(), *partition)
            }
            Self::Records(get) | Self::ApiCall(ApiCall::Get(_, get)) => {
                Destination::Partition((&get.stream).into(), get.partition)
            }
            Self::Inspect(inspect) => match (&inspect.selector, &inspect.detail) {
                (StreamSelector::One(stream, partition), _) => {
                    Destination::Partition(stream.into(), *partition)
                }
                (
                    StreamSelector::Page { .. },
                    StreamDetail::Contents { .. } | StreamDetail::LocalBytes | StreamDetail::Usage,
                ) => Destination::Several(Spread::EachShard),
                (
                    StreamSelector::Page { .. },
                    StreamDetail::Bounds | StreamDetail::Deleted(_) | StreamDetail::Producers,
                ) => Destination::Receiver,
            },

            Self::ApiCall(ApiCall::Admit(_)) => Destination::Any { creates: false },
            Self::ApiCall(ApiCall::Count { .. }) => Destination::Monitoring { needs_home: false },
            Self::ApiCall(ApiCall::Attempt(..)) | Self::Reread(_) | Self::CountReceivers(_) => {
                Destination::Home
            }
        }
    }
}

impl SessionRequest {
    fn destination(&self) -> Destination<'_> {
        match self {
            Self::Subscribe(subscribe) if subscribe.durable => {
                Destination::Several(Spread::FromHome)
            }
            Self::Link(_) => Destination::Several(Spread::FromHome),
            // A host serves the subscriptions that receive the output of its shared consumers.
            Self::Subscribe(_) | Self::Unsubscribe(_) | Self::LimitSubscription { .. } => {
                Destination::Several(Spread::EachShard)
            }
            // A refused client has no login for which its report could wait.
            Self::Report(crate::ClientReport::Refused(_)) => Destination::Login,
            Self::Report(_) => Destination::Monitoring { needs_home: true },
            Self::Attach(_) | Self::Detach(_) | Self::PutState(_) | Self::Settle(_) => {
                Destination::Home
            }
        }
    }
}

impl AccessRequest {
    fn destination(&self) -> Destination<'_> {
        match self {
            Self::Authenticate(_) | Self::SelectTenant(_) => Destination::Login,
            Self::DescribePolicy | Self::ChangePolicy(_) => Destination::Meta,
        }
    }
}

impl<'a> From<&'a PartitionRef> for Destination<'a> {
    fn from(partition: &'a PartitionRef) -> Self {
        Self::Partition((&partition.stream).into(), partition.partition)
    }
}
