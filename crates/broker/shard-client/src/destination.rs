//! The kind of shard that executes each request.

use broker_api::{
    ApiCall, ConsumerOperation, PartitionRef, Request, ShardRequest, StreamDetail, StreamSelector,
    WriteTarget,
};
use bytes::Bytes;
use model::record::{Address, Exchange};
use model::subject::Subject;

use crate::placements::StreamKey;

/// The kind of shard that executes a request, with the key by which that shard is found.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Destination<'a> {
    /// The shard on which the connection logs in.
    Login,
    /// The Meta Service.
    Meta,
    /// The tenant's home.
    Home,
    /// The home, or any other shard while the home is unavailable.
    Any,
    /// The home. The request only serves monitoring, so it need not wait for an unavailable home.
    Monitoring,
    /// The shard of a partition.
    Partition(StreamKey<'a>, u32),
    /// The shard that stores a subject with a key.
    Subject(&'a Exchange, &'a Subject, Option<&'a Bytes>),
    /// Possibly several shards.
    Several,
}

impl<'a> Destination<'a> {
    /// Classifies a request. `publishes_directly` is that of the connection's protocol.
    #[inline]
    pub(crate) fn of(request: &'a Request, publishes_directly: bool) -> Self {
        match request {
            Request::Publish(publish) if publishes_directly && publish.delay_ms == 0 => {
                Self::of_address(&publish.to, publish.record.key.as_ref())
            }
            Request::Append(append) if append.transaction.is_none() => {
                Self::Partition((&append.stream).into(), append.partition)
            }
            Request::WriteRecords(write) => match &write.target {
                WriteTarget::Publish(Some(partition)) | WriteTarget::Copy { partition, .. } => {
                    Self::of_partition(partition)
                }
                WriteTarget::Publish(None) => write.records.first().map_or(Self::Home, |first| {
                    Self::of_address(&first.to, first.record.key.as_ref())
                }),
            },
            Request::ReadCheckpoint(read) => Self::of_partition(&read.partition),
            Request::ListOffset(stream, partition, _) => Self::Partition(stream.into(), *partition),
            Request::GetRecords(get) | Request::ApiCall(ApiCall::Get(_, get)) => {
                Self::Partition((&get.stream).into(), get.partition)
            }
            Request::PurgeStream(purge) => Self::Partition((&purge.stream).into(), purge.partition),
            Request::Consumer(request) => {
                let consumer = &request.consumer;
                Self::Partition(StreamKey::Name(&consumer.stream), consumer.partition)
            }
            Request::InspectStreams(inspect) => match (&inspect.selector, &inspect.detail) {
                (StreamSelector::One(stream, partition), _) => {
                    Self::Partition(stream.into(), *partition)
                }
                (_, StreamDetail::Contents { .. } | StreamDetail::Usage) => Self::Several,
                (_, StreamDetail::Bounds | StreamDetail::Producers) => Self::Home,
            },
            Request::Shard(request) if **request == ShardRequest::Barrier => Self::Several,
            Request::Read(_)
            | Request::Tail(_)
            | Request::Subscribe(_)
            | Request::Unsubscribe(_)
            | Request::Link(_)
            | Request::LimitSubscription { .. } => Self::Several,
            Request::Authenticate(_) | Request::SelectTenant(_) => Self::Login,
            Request::DescribePolicy | Request::ChangePolicy(_) => Self::Meta,
            Request::ApiCall(ApiCall::Admit(_))
            | Request::DescribeStreams { streams: Some(_), .. } => Self::Any,
            Request::ApiCall(ApiCall::Count { .. }) => Self::Monitoring,
            Request::PublishSystem(_) if publishes_directly => Self::Monitoring,
            Request::Publish(_)
            | Request::PublishSystem(_)
            | Request::PublishAtomic(_)
            | Request::CheckPublishDenies(_)
            | Request::Append(_)
            | Request::FindPartition(_)
            | Request::FindQueues(_)
            | Request::Reread(_)
            | Request::AttachSession(_)
            | Request::DetachSession(_)
            | Request::PutSessionState(_)
            | Request::Settle(_)
            | Request::Declare(_)
            | Request::Alter(_)
            | Request::Delete(_)
            | Request::Bind(_)
            | Request::Unbind(_)
            | Request::DescribeStreams { streams: None, .. }
            | Request::DescribeQueue(_)
            | Request::DescribeExchange(_)
            | Request::PurgeQueue(_)
            | Request::Consume(_)
            | Request::Cancel(_)
            | Request::SetPrefetch { .. }
            | Request::Pull(_)
            | Request::Coordinator(_)
            | Request::CallService(_)
            | Request::InitProducerId
            | Request::Shard(_) => Self::Home,
        }
    }

    fn of_address(address: &'a Address, key: Option<&'a Bytes>) -> Self {
        match address {
            Address::Subject(exchange, subject) => Self::Subject(exchange, subject, key),
            Address::Queue(_) => Self::Home,
        }
    }

    fn of_partition(partition: &'a PartitionRef) -> Self {
        Self::Partition((&partition.stream).into(), partition.partition)
    }
}

/// Returns `true` if a request can name the partitions of several shards.
pub(crate) fn can_be_split(request: &Request) -> bool {
    matches!(request, Request::Tail(_))
        || matches!(request, Request::Read(read) if read.items.len() > 1)
}

/// Returns `true` if a request changes nothing, so that its loss leaves no doubt.
pub(crate) fn is_query(request: &Request) -> bool {
    use ConsumerOperation::{AwaitAvailable, Describe, Export, List};
    if let Request::Consumer(request) = request {
        return matches!(request.operation, Describe | List { .. } | Export | AwaitAvailable(_));
    }
    matches!(
        request,
        Request::Read(_)
            | Request::Tail(_)
            | Request::ListOffset(..)
            | Request::GetRecords(_)
            | Request::InspectStreams(_)
            | Request::ReadCheckpoint(_)
            | Request::ApiCall(_)
            | Request::DescribePolicy
            | Request::Shard(_)
    )
}

/// Returns a copy of a request for [`Destination::Any`]. `can_create` is `false` for a copy that goes
/// to another shard than the home.
pub(crate) fn copy_for_any(request: &Request, can_create: bool) -> Option<Request> {
    if let Request::DescribeStreams { streams, create } = request {
        let (streams, create) = (streams.clone(), *create && can_create);
        return Some(Request::DescribeStreams { streams, create });
    }
    let Request::ApiCall(ApiCall::Admit(to)) = request else { return None };
    Some(Request::ApiCall(ApiCall::Admit(to.clone())))
}

/// Returns the approximate memory of a waiting request in bytes.
pub(crate) fn request_bytes(request: &Request) -> usize {
    let content = if let Request::Append(append) = request {
        append.batch.len()
    } else if let Request::Publish(publish) = request {
        publish.record.size()
    } else {
        wire::encode(request).len()
    };
    crate::frame::request_cost(content)
}
