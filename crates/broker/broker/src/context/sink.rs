//! The output from the broker towards connections.

use broker_api::{ConnId, Delivery, Notice, Published, Reply, RequestId};
use security::RateLimit;

/// The broker's output on one I/O worker. Output reaches each connection in order, on whichever
/// worker it lives. Output to a closed connection is discarded.
///
/// No method returns a result of the output, because the connection can be on another node (ADR 45).
pub trait ConnectionSink {
    /// Delivers a message to a connection.
    fn deliver(&mut self, conn: ConnId, delivery: Delivery);
    /// Sends a reply to a connection.
    fn reply(&mut self, conn: ConnId, request_id: RequestId, reply: Reply);
    /// Sends [`Reply::Published`] to a connection.
    fn published(&mut self, conn: ConnId, request_id: RequestId, published: Published) {
        self.reply(conn, request_id, Reply::Published(published));
    }
    /// Sends a server-initiated notice to a connection.
    fn notice(&mut self, conn: ConnId, notice: Notice);
    /// Forwards the output that is batched for other workers, so that it arrives before anything
    /// that is sent or posted to them afterwards, by any thread.
    fn flush(&mut self) {}
    /// Sets the rate limits of a connection of this worker.
    fn set_rate_limit(&mut self, conn: ConnId, limits: &[RateLimit]);
    /// Suspends or resumes the requests of a connection of this worker. Its input waits meanwhile.
    fn suspend_requests(&mut self, _conn: ConnId, _is_suspended: bool) {}
    /// Returns `true` if the worker has other work to do before the next publish of a connection.
    fn should_yield(&self, _conn: ConnId) -> bool {
        false
    }
    /// Reports that a publish has taken much longer than its deliveries show.
    fn on_slow_work(&mut self) {}
    /// Counts messages that a connection of this worker has published to streams and to queues.
    fn count_routed(&mut self, _conn: ConnId, _to_streams: usize, _to_queues: usize) {}
}

/// A sink that discards its output, for startup and shutdown when no client is connected.
pub(crate) struct NullSink;

impl ConnectionSink for NullSink {
    fn deliver(&mut self, _: ConnId, _: Delivery) {}
    fn reply(&mut self, _: ConnId, _: RequestId, _: Reply) {}
    fn notice(&mut self, _: ConnId, _: Notice) {}
    fn set_rate_limit(&mut self, _: ConnId, _: &[RateLimit]) {}
}

/// The destination of the reply to a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    pub(crate) conn: ConnId,
    /// `None` if the client does not want a reply.
    pub(crate) request_id: Option<RequestId>,
}

impl ReplyTo {
    /// The destination for work that no connection waits for.
    pub(crate) const NOBODY: Self =
        Self { conn: ConnId { worker: 0, slot: u32::MAX, generation: 0 }, request_id: None };

    /// Returns the destination for work on behalf of `conn` that sends no reply.
    pub(crate) fn silent(conn: ConnId) -> Self {
        Self { conn, request_id: None }
    }
}
