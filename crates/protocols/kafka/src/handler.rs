//! The interface between the session and the handlers of the individual Kafka APIs.

use std::fmt;

use broker_api::{Close, Node, Outbox, Peer, Reply, Request, RequestId};
use bytes::Bytes;
use kafka_codec::{AnyResponse, RequestHeader};

use crate::fetch_session::FetchSession;
use crate::producer_order::ProducerOrder;
use crate::read_replica::Redirects;
use crate::sasl::SaslState;

/// The state machine of a Kafka request that is waiting for replies from the broker.
pub(crate) trait PendingRequest: Send + fmt::Debug {
    /// Handles the reply to the broker request that was submitted with `index`.
    fn on_reply(&mut self, index: u32, reply: Reply, cx: &mut RequestContext<'_>) -> RequestStatus;

    /// Returns `true` while later requests of the connection must not be read. A handler uses this
    /// to preserve request order when it must wait for one reply before it can submit its main
    /// request.
    fn blocks_later_requests(&self) -> bool {
        false
    }
}

/// The status of a Kafka request after an input.
#[derive(Debug)]
pub(crate) enum RequestStatus {
    /// The request is waiting for more replies.
    Pending,
    /// The request is complete with this response.
    Response(Box<AnyResponse>),
    /// The request is complete with a response body that is already encoded.
    EncodedResponse(Bytes),
    /// The request is complete and has no response.
    NoResponse,
    /// Like `NoResponse`, but records were refused, which the client learns from a disconnect.
    Refused,
    /// The connection must be closed.
    Close(Close),
}

impl RequestStatus {
    /// Completes the request with `response`.
    pub(crate) fn respond(response: impl Into<AnyResponse>) -> Self {
        Self::Response(Box::new(response.into()))
    }
}

impl<R: Into<AnyResponse>> From<R> for RequestStatus {
    fn from(response: R) -> Self {
        Self::respond(response)
    }
}

/// The result of starting a handler.
#[derive(Debug)]
pub(crate) enum HandlerResult {
    /// The handler finished without waiting for the broker.
    Complete(RequestStatus),
    /// The handler is waiting for replies from the broker.
    Pending(Box<dyn PendingRequest>),
}

impl HandlerResult {
    /// Keeps `request` pending until its replies arrive.
    pub(crate) fn pending(request: impl PendingRequest + 'static) -> Self {
        Self::Pending(Box::new(request))
    }

    /// Completes the request immediately with `response`.
    pub(crate) fn respond(response: impl Into<AnyResponse>) -> Self {
        Self::Complete(RequestStatus::respond(response))
    }
}

/// The number of low bits of a request ID that hold the index of a broker request within one Kafka
/// request. The codec's limits keep the index well below this range.
const INDEX_BITS: u32 = 24;

/// Gives a handler access to the connection's identity and to the broker.
#[derive(Debug)]
pub(crate) struct RequestContext<'a> {
    pub(crate) peer: &'a Peer,
    pub(crate) header: &'a RequestHeader,
    /// The SASL state of the connection.
    pub(crate) sasl: &'a mut SaslState,
    pub(crate) fetch_session: &'a mut FetchSession,
    pub(crate) redirects: &'a mut Redirects,
    pub(crate) producers: &'a mut ProducerOrder,
    pub(crate) now: broker_api::Now,
    pub(crate) shares: &'a mut Option<crate::share_session::ShareSessionsHandle>,
    /// The sequence number of the Kafka request on its connection.
    pub(crate) sequence: u64,
    pub(crate) out: &'a mut Outbox,
}

impl RequestContext<'_> {
    /// Submits a request to the broker. The reply is passed to the handler with `index`.
    pub(crate) fn submit(&mut self, index: u32, request: impl Into<Request>) {
        self.out.send_request(self.request_id(index), request);
    }

    /// Returns the id of the broker request whose reply is passed to the handler with `index`.
    pub(crate) fn request_id(&self, index: u32) -> RequestId {
        debug_assert!(index < 1 << INDEX_BITS, "the codec's limits bound the request index");
        RequestId(self.sequence << INDEX_BITS | u64::from(index))
    }

    /// Returns the API version of the request.
    pub(crate) fn version(&self) -> i16 {
        self.header.version
    }

    /// Returns the settings of this node.
    pub(crate) fn node(&self) -> &Node {
        &self.peer.node
    }
}

/// Splits a request ID into the Kafka request's sequence number and the broker request's index.
pub(crate) fn split_request_id(id: RequestId) -> (u64, u32) {
    let index = id.0 & ((1 << INDEX_BITS) - 1);
    (id.0 >> INDEX_BITS, u32::try_from(index).unwrap_or(u32::MAX))
}
