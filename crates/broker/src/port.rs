//! What the broker needs from the rim: a way to each connection, a way back from the engine, and
//! someone who knows who clients are.

use std::net::IpAddr;

use bytes::Bytes;
use protocol::{Authenticate, ConnId, Delivery, Notice, PeerInfo, Reply, RequestId};
use security::{Identity, Policy, Quota};

use crate::completion::BrokerEvent;

/// The driver's side of one I/O worker. What is given here reaches the connection in the order
/// given, on whatever worker it lives; a connection that is gone swallows it.
pub trait ConnectionSink {
    /// A message for a connection.
    fn deliver(&mut self, conn: ConnId, delivery: Delivery);
    /// An answer for a connection.
    fn reply(&mut self, conn: ConnId, request_id: RequestId, reply: Reply);
    /// Something unasked for a connection.
    fn notice(&mut self, conn: ConnId, notice: Notice);
    /// Where a connection of this worker is from.
    fn peer_info(&mut self, conn: ConnId) -> PeerInfo;
    /// A connection of this worker may send and be sent so much in a second from now on.
    fn set_rate_limit(&mut self, conn: ConnId, quota: &Quota);
    /// The connections of this worker that are from certain addresses.
    fn connections_from(&mut self, matches: &dyn Fn(IpAddr) -> bool) -> Vec<ConnId>;
}

/// Carries completions from the engine's thread to a worker, which calls
/// [`crate::Desk::complete`] with them in the order posted.
pub trait EventSender: Send + Sync {
    /// Posts a completion to a worker and wakes it. Must not block.
    fn post(&self, worker: u16, event: BrokerEvent);
}

/// Knows who clients are: it has threads, files and sockets, and answers in bounded time.
pub trait Authenticator: Send + Sync {
    /// Finds out who a client is and calls `done`, on any thread. Must not block.
    fn authenticate(&self, request: AuthRequest, done: Box<dyn FnOnce(AuthResult) + Send>);

    /// The connection is gone: what was begun for it is forgotten.
    fn on_disconnect(&self, conn: ConnId);

    /// Whether there is anyone who could be let in. As long as there is not, whoever need not log
    /// in is who it says.
    fn has_users(&self, policy: &Policy) -> bool;
}

/// A client that says who it is.
#[derive(Debug)]
pub struct AuthRequest {
    /// Its connection.
    pub conn: ConnId,
    /// Where it is from.
    pub peer: PeerInfo,
    /// What it presents.
    pub request: Authenticate,
    /// The users at this moment.
    pub policy: Policy,
}

/// What came of it.
#[derive(Clone, Debug)]
pub enum AuthResult {
    /// It is this one; the bytes are the mechanism's last word.
    Success(Identity, Bytes),
    /// The mechanism goes on with this.
    Challenge(Bytes),
    /// It is not let in: as this user, or as nobody whom the server knows. Another name is not told,
    /// as it may be a password in the wrong place.
    Failure(Option<String>),
    /// Nobody could find out in time.
    Unavailable,
}
