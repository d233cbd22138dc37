//! The requests and notices with which routers and a tenant's home set up direct routes (ADR 95).
//! Sessions neither send nor receive these.
//!
//! A *direct route* carries the live messages of one publisher, for a fixed set of subjects, from
//! its worker straight to the workers of the subscribers.

use model::subject::Subject;

use crate::{ConnId, Matched, ShardNotice, ShardRequest};

/// Maximum number of subjects in a direct route.
pub const DIRECT_SUBJECTS_MAX: usize = 256;

/// An I/O worker of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, wire::Wire)]
pub struct WorkerAddress {
    /// The name of its node.
    pub node: String,
    /// Its index on that node.
    pub worker: u16,
}

/// Identifies a direct route in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct DirectRouteId {
    /// The worker of the publisher.
    pub source: WorkerAddress,
    /// A number that this worker has chosen.
    pub number: u32,
}

/// The traffic of a direct route since its last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct DirectTraffic {
    /// The number of published messages.
    pub messages: usize,
    /// The bytes of their keys, payloads and headers.
    pub bytes_in: usize,
    /// The number of deliveries.
    pub deliveries: usize,
    /// The same bytes, once for each delivery.
    pub bytes_out: usize,
}

/// The subscribers of one subject. Each is named by its position among the route's receivers.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct DirectTargets {
    /// The receivers of every message, each with its matching subscriptions.
    pub subscribers: Vec<(u16, Matched)>,
    /// The members of each group with their subscriptions. They take turns. No group is empty.
    pub groups: Vec<Vec<(u16, u32)>>,
}

/// The home's permission to use a direct route.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct DirectGrant {
    /// The number of receiving connections. The route can be used when all of them have joined.
    pub receivers: u16,
    /// The targets of each subject, in the order of the request.
    pub targets: Vec<DirectTargets>,
    /// The largest payload in bytes. The home must reject a larger one.
    pub max_message_bytes: usize,
    /// The largest number of headers.
    pub max_headers: usize,
}

/// The home's request that a connection join a direct route.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct DirectInvitation {
    /// The route.
    pub route: DirectRouteId,
    /// The publisher's id at the home.
    pub publisher: ConnId,
    /// The connection's position among the receivers.
    pub receiver: u16,
    /// `true` if the connection is a member of a group, whose other members could take its messages.
    pub is_member: bool,
}

/// A request about a direct route. It has no reply.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum DirectRequest {
    /// Asks for a route for these subjects of the shared exchange. The home answers with
    /// [`DirectNotice::Granted`] or [`DirectNotice::Revoked`].
    Open(DirectRouteId, Vec<Subject>),
    /// Reports the traffic of the connection's route with this number.
    Report(u32, DirectTraffic),
    /// Ends the connection's route, after its last message has been sent.
    Close(DirectTraffic),
    /// The connection cannot join the route with this publisher and this number.
    Decline(ConnId, u32),
}

/// A notice about a direct route.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub enum DirectNotice {
    /// The publisher can use its route with this number.
    Granted(u32, DirectGrant),
    /// The publisher must close its route with this number. This can precede [`Self::Granted`].
    Revoked(u32),
    /// For a receiver. It follows the publisher's earlier messages.
    Invited(DirectInvitation),
    /// For a receiver. The publisher's later messages follow, and must wait for the route's last one.
    Closed(DirectRouteId),
}

impl From<DirectRequest> for crate::Request {
    fn from(request: DirectRequest) -> Self {
        ShardRequest::Direct(request).into()
    }
}

impl From<DirectNotice> for crate::Notice {
    fn from(notice: DirectNotice) -> Self {
        ShardNotice::Direct(notice).into()
    }
}
