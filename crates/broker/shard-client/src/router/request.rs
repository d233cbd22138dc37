//! A request in the router: on its way to a shard, and in flight.

use broker_api::{Request, RequestId, ShardId};
use model::record::Address;

/// The number of moves after which a request fails.
pub(super) const HOPS_MAX: u8 = 100;

/// The receiver of a reply.
#[derive(Debug)]
pub(super) enum Waiter {
    /// The reply is not needed.
    None,
    /// Like `None`, for a publish to this address that has an id only because it has moved.
    Unacknowledged(Box<Address>),
    /// The session waits for the reply to its request with this id.
    Session(RequestId),
    /// Like `Session`, for a change that a former leader may have made.
    Repeated(RequestId),
    /// The request is the part with this index of the split request with this number.
    Part(u64, usize),
    /// The request adds the subscription with this number, which is forgotten if that fails.
    Subscribe(Option<RequestId>, u32),
    /// Any shard can answer the session. Contains a copy of the request, in case this one fails.
    Any(RequestId, Box<Request>),
    /// The request attaches the connection.
    Adopt,
    /// The request asks for the login, for which the backlog waits.
    Login,
    /// The request is a barrier for which the backlog waits.
    Barrier,
    /// The request asks for the stage of a session's messages for which the backlog waits.
    Stage,
}

impl Waiter {
    /// Returns `true` if the backlog waits for the reply, so that the request must never join it.
    pub(super) fn ends_hold(&self) -> bool {
        matches!(self, Self::Login | Self::Barrier | Self::Stage)
    }
}

/// The place from which the router has got a request. Of two requests that wait in a backlog, the
/// one with the smaller origin is sent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    /// A shard other than the home has returned it.
    Host,
    /// The home has returned it.
    Home,
    /// It has never been sent.
    Session,
}

/// A request on its way to a shard.
#[derive(Debug)]
pub(super) struct OutgoingRequest {
    pub(super) waiter: Waiter,
    pub(super) request: Request,
    pub(super) origin: Origin,
    /// The number of times that it has moved.
    pub(super) hops: u8,
    /// The connection cannot continue if the request cannot be sent.
    pub(super) is_essential: bool,
    /// The shard that has returned the request has authorized it.
    pub(super) is_authorized: bool,
    /// The memory that is charged while it waits.
    pub(super) bytes: usize,
}

impl OutgoingRequest {
    /// Wraps a request of a session.
    #[inline]
    pub(super) fn new(id: Option<RequestId>, request: Request) -> Self {
        Self::for_waiter(id.map_or(Waiter::None, Waiter::Session), request)
    }

    #[inline]
    pub(super) fn for_waiter(waiter: Waiter, request: Request) -> Self {
        Self {
            waiter,
            request,
            origin: Origin::Session,
            hops: 0,
            is_essential: false,
            is_authorized: false,
            bytes: 0,
        }
    }
}

/// A request in flight.
#[derive(Debug)]
pub(super) struct PendingRequest {
    /// The id that the shard sees.
    pub(super) id: u64,
    pub(super) shard: ShardId,
    pub(super) waiter: Waiter,
    pub(super) hops: u8,
    pub(super) is_query: bool,
    pub(super) is_essential: bool,
    /// The copy that is sent again if the shard fails, and its memory.
    pub(super) copy: Option<(Box<Request>, usize)>,
}

impl PendingRequest {
    /// Returns the approximate memory of the copy in bytes.
    #[inline]
    pub(super) fn copy_bytes(&self) -> usize {
        self.copy.as_ref().map_or(0, |(_, bytes)| *bytes)
    }
}
