//! One request being worked on: what it asks the broker and what it waits for.

use std::fmt;

use bytes::Bytes;
use kafka_codec::{AnyResponse, RequestHeader};
use protocol::{Close, Node, Outbox, Peer, Reply, Request, RequestId};

use crate::sasl::SaslState;

/// A request in flight is a state, and this is it: it takes replies until it has its answer.
pub(crate) trait PendingRequest: Send + fmt::Debug {
    /// Takes the reply to the ask of this index.
    fn on_reply(&mut self, index: u32, reply: Reply, cx: &mut RequestContext<'_>) -> RequestStatus;

    /// Whether the requests behind it wait, so that it reaches the broker before them: what it is
    /// about to ask depends on an answer that is still to come.
    fn blocks_later_requests(&self) -> bool {
        false
    }
}

/// What became of a request after an input.
#[derive(Debug)]
pub(crate) enum RequestStatus {
    /// It waits for replies.
    Pending,
    /// It is answered.
    Response(Box<AnyResponse>),
    /// It is answered by a body that is encoded already.
    EncodedResponse(Bytes),
    /// It is done and owes no answer.
    NoResponse,
    /// The connection ends.
    Close(Close),
}

impl RequestStatus {
    /// The request is answered by this.
    pub(crate) fn respond(response: impl Into<AnyResponse>) -> Self {
        Self::Response(Box::new(response.into()))
    }
}

/// How a request begins.
#[derive(Debug)]
pub(crate) enum HandlerResult {
    /// It has an outcome at once.
    Complete(RequestStatus),
    /// It waits for replies.
    Pending(Box<dyn PendingRequest>),
}

impl HandlerResult {
    /// A call that waits.
    pub(crate) fn pending(request: impl PendingRequest + 'static) -> Self {
        Self::Pending(Box::new(request))
    }

    /// It is answered at once.
    pub(crate) fn respond(response: impl Into<AnyResponse>) -> Self {
        Self::Complete(RequestStatus::respond(response))
    }
}

/// Bits of a token that tell which ask of a request it is. One request asks far less often: its
/// elements are bounded by the codec's limits.
const INDEX_BITS: u32 = 24;

/// The request's view of its session: who asks, and a way to ask the broker.
#[derive(Debug)]
pub(crate) struct RequestContext<'a> {
    pub(crate) peer: &'a Peer,
    pub(crate) header: &'a RequestHeader,
    /// How far the connection's login has come.
    pub(crate) sasl: &'a mut SaslState,
    /// The request's number among those of its connection.
    pub(crate) sequence: u64,
    pub(crate) out: &'a mut Outbox,
}

impl RequestContext<'_> {
    /// Asks the broker; the reply comes with `index`.
    pub(crate) fn submit(&mut self, index: u32, request: Request) {
        debug_assert!(index < 1 << INDEX_BITS, "bounded by the codec");
        self.out.send_request(RequestId(self.sequence << INDEX_BITS | u64::from(index)), request);
    }

    /// The version of the request.
    pub(crate) fn version(&self) -> i16 {
        self.header.version
    }

    /// The server.
    pub(crate) fn node(&self) -> &Node {
        &self.peer.node
    }

    /// Host and port that this client is told to connect to.
    pub(crate) fn advertised_address(&self) -> (String, i32) {
        let node = &self.peer.node;
        match if self.peer.encrypted {
            &node.tls_advertised_address
        } else {
            &node.advertised_address
        } {
            Some((host, port)) => (host.clone(), i32::from(*port)),
            None => {
                let local = self.peer.local;
                (local.ip().to_canonical().to_string(), i32::from(local.port()))
            }
        }
    }
}

/// The number of a request and the index of its ask, out of a token.
pub(crate) fn split_request_id(id: RequestId) -> (u64, u32) {
    let index = id.0 & ((1 << INDEX_BITS) - 1);
    (id.0 >> INDEX_BITS, u32::try_from(index).unwrap_or(u32::MAX))
}
