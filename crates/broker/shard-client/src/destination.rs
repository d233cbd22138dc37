//! The properties of a request that a router needs besides its destination.

use broker_api::{
    AccessRequest, ApiCall, ConsumerOperation, ReadRequest, Request, StreamRequest, WriteRequest,
};

/// Returns `true` if a request can name the partitions of several shards.
pub(crate) fn can_be_split(request: &Request) -> bool {
    matches!(request, Request::Read(ReadRequest::Tail(_)))
        || matches!(request, Request::Read(ReadRequest::Batches(read)) if read.items.len() > 1)
}

/// Returns `true` if a request changes nothing, so that its loss leaves no doubt.
pub(crate) fn is_query(request: &Request) -> bool {
    use ConsumerOperation::{AwaitAvailable, Describe, Export, List};
    if let Request::Consumer(request) = request {
        return matches!(request.operation, Describe | List { .. } | Export | AwaitAvailable(_));
    }

    matches!(
        request,
        Request::Read(
            ReadRequest::Batches(_)
                | ReadRequest::Tail(_)
                | ReadRequest::ListOffset(..)
                | ReadRequest::Records(_)
                | ReadRequest::Inspect(_)
        ) | Request::Write(WriteRequest::ReadBookmark(_))
            | Request::Read(ReadRequest::ApiCall(_))
            | Request::Access(AccessRequest::DescribePolicy)
            | Request::Shard(_)
    )
}

/// Returns `true` for a report about a client, which never waits for a leader.
#[inline]
pub(crate) fn is_report(request: &Request) -> bool {
    matches!(request, Request::Session(broker_api::SessionRequest::Report(_)))
}

/// Returns a copy of a request for [`broker_api::Destination::Any`]. `can_create` is `false` for a
/// copy that goes to another shard than the home.
pub(crate) fn copy_for_any(request: &Request, can_create: bool) -> Option<Request> {
    if let Request::Stream(StreamRequest::Describe { streams, create }) = request {
        let streams = streams.clone();
        let create = *create && can_create;
        return Some(Request::Stream(StreamRequest::Describe { streams, create }));
    }
    let Request::Read(ReadRequest::ApiCall(ApiCall::Admit(to))) = request else { return None };
    Some(Request::Read(ReadRequest::ApiCall(ApiCall::Admit(to.clone()))))
}

/// Returns the approximate memory of a waiting request in bytes.
pub(crate) fn request_bytes(request: &Request) -> usize {
    let content = if let Request::Write(WriteRequest::Append(append)) = request {
        append.batch.len()
    } else if let Request::Publish(publish) = request {
        publish.record.size()
    } else {
        wire::encode(request).len()
    };
    crate::frame::request_cost(content)
}
