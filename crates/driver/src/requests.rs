//! The broker as a worker sees it; a trait, so that tests can put their own in its place.

use std::net::IpAddr;
use std::time::Instant;

use broker::{BrokerEvent, ConnectionSink, Quota, TenantDispatcher, TenantId};
use bytes::Bytes;
use protocol::{ConnId, Now, Request, RequestId, StreamRef};

/// Takes requests of one worker's connections. What it has for connections goes to the port, at
/// once or in a later call; it is never called from inside of itself.
pub trait BrokerApi: Send + 'static {
    /// What the engine's thread hands back through the mailbox.
    type Completion: Send + 'static;

    /// A new connection came to this port of ours; it is served nothing before it was let in if it is
    /// to `login`. `false`: nobody is served there now.
    fn on_connect(&mut self, _conn: ConnId, _port: u16, _login: bool) -> bool {
        true
    }

    /// A new connection is one too many at its port: nobody is let in on it.
    fn mark_over_limit(&mut self, _conn: ConnId) {}

    /// Carries a request out.
    fn request(
        &mut self,
        now: Now,
        conn: ConnId,
        token: Option<RequestId>,
        request: Request,
        port: &mut dyn ConnectionSink,
    );

    /// Goes on with what the engine finished.
    fn complete(&mut self, now: Now, completion: Self::Completion, port: &mut dyn ConnectionSink);

    /// Forgets a connection, after its last request.
    fn on_disconnect(&mut self, now: Now, conn: ConnId, port: &mut dyn ConnectionSink);

    /// The connection takes nothing more that can wait (`stopped`), or does again: its unsent bytes
    /// crossed a mark, or its session has had enough.
    fn set_paused(&mut self, now: Now, conn: ConnId, paused: bool, port: &mut dyn ConnectionSink);

    /// Whether sockets had better wait: so much is on its way to the disk that more is refused soon.
    fn is_congested(&self) -> bool {
        false
    }

    /// Whether a new session is to know that publishing is refused for want of room. The port tells it
    /// when that changes.
    fn is_publishing_blocked(&self, _conn: ConnId) -> bool {
        false
    }

    /// This worker does not keep up, or does again: what can wait is to wait.
    fn set_overloaded(&self, _overloaded: bool) {}

    /// Whether a connection from there is taken.
    fn is_address_allowed(&self, _address: IpAddr, _unix_ms: i64) -> bool {
        true
    }

    /// What a connection may take as long as nobody has logged in on it.
    fn quota(&self, _conn: ConnId) -> Quota {
        Quota::default()
    }

    /// At whose desk a connection stands.
    fn tenant(&self, _conn: ConnId) -> TenantId {
        0
    }

    /// What a stream is called that a connection names, maybe by its id.
    fn stream_name(&self, _conn: ConnId, _stream: &StreamRef) -> Option<Bytes> {
        None
    }

    /// When [`Requests::timeout`] is due.
    fn deadline(&self) -> Option<Instant>;

    /// Does what is due.
    fn timeout(&mut self, now: Now, port: &mut dyn ConnectionSink);
}

impl BrokerApi for TenantDispatcher {
    type Completion = (TenantId, BrokerEvent);

    fn on_connect(&mut self, conn: ConnId, port: u16, login: bool) -> bool {
        Self::on_connect(self, conn, port, login)
    }

    fn mark_over_limit(&mut self, conn: ConnId) {
        Self::mark_over_limit(self, conn);
    }

    fn request(
        &mut self,
        now: Now,
        conn: ConnId,
        token: Option<RequestId>,
        request: Request,
        port: &mut dyn ConnectionSink,
    ) {
        Self::request(self, now, conn, token, request, port);
    }

    fn complete(&mut self, now: Now, completion: Self::Completion, port: &mut dyn ConnectionSink) {
        Self::on_event(self, now, completion, port);
    }

    fn on_disconnect(&mut self, now: Now, conn: ConnId, port: &mut dyn ConnectionSink) {
        Self::on_disconnect(self, now, conn, port);
    }

    fn set_paused(&mut self, now: Now, conn: ConnId, paused: bool, port: &mut dyn ConnectionSink) {
        Self::set_paused(self, now, conn, paused, port);
    }

    fn is_congested(&self) -> bool {
        Self::is_congested(self)
    }

    fn is_publishing_blocked(&self, conn: ConnId) -> bool {
        Self::is_publishing_blocked(self, conn)
    }

    fn set_overloaded(&self, overloaded: bool) {
        Self::set_overloaded(self, overloaded);
    }

    fn is_address_allowed(&self, address: IpAddr, unix_ms: i64) -> bool {
        Self::is_address_allowed(self, address, unix_ms)
    }

    fn quota(&self, conn: ConnId) -> Quota {
        Self::quota(self, conn)
    }

    fn tenant(&self, conn: ConnId) -> TenantId {
        self.tenant_of(conn)
    }

    fn stream_name(&self, conn: ConnId, stream: &StreamRef) -> Option<Bytes> {
        Self::stream_name(self, conn, stream)
    }

    fn deadline(&self) -> Option<Instant> {
        Self::deadline(self)
    }

    fn timeout(&mut self, now: Now, port: &mut dyn ConnectionSink) {
        Self::on_timeout(self, now, port);
    }
}
