//! The interface through which a gateway reaches its worker.

use std::sync::Arc;

use broker::{ConnectionSink, TenantId};
use broker_api::{
    ClientLabel, ConnId, Delivery, LoggedClient, Message, Notice, Reply, Request, RequestId,
    ShardId,
};

use crate::client::{Client, ConnectionDetails};

/// The worker of a [`crate::Gateway`]. As a sink, it gets the output for its own sessions and for
/// the connections of other workers.
pub trait WorkerSink: ConnectionSink {
    /// Returns an unused connection id of this worker, for a remote connection.
    fn reserve(&mut self) -> ConnId;

    /// Keeps the id of a connection that has just closed from being used again before its release.
    fn retain(&mut self, _conn: ConnId) {}

    /// Frees an id that [`Self::reserve`] has returned, or that [`Self::retain`] has kept.
    fn release(&mut self, conn: ConnId);

    /// Passes the output of a shard to a connection on another worker, whose router must get it
    /// through [`crate::ShardRouter::forward`], or to a local client.
    fn post(&mut self, _shard: ShardId, conn: ConnId, output: Output) {
        output.send(conn, self);
    }

    /// Slows down a publisher, which can be on any worker or node.
    fn pace(&mut self, _publisher: ConnId) {}

    /// Closes a connection of this worker that the leader has not accepted.
    fn on_refused(&mut self, conn: ConnId) {
        self.notice(conn, Notice::Kicked);
    }

    /// Describes the client of a connection of this worker for a log line.
    fn client(&mut self, _conn: ConnId) -> LoggedClient {
        LoggedClient::default()
    }

    /// Receives the user and the tenant as which a connection has logged in, or has failed to.
    fn on_login(&mut self, _conn: ConnId, _label: ClientLabel) {}

    /// Reports that a transient message for a connection of this worker was dropped on its way.
    fn on_overflow(&mut self, _conn: ConnId) {}

    /// Returns `true` while an operator traces clients on this node.
    fn is_traced(&self) -> bool {
        false
    }

    /// Returns the state of a connection of this worker, or `None` if it is closed.
    fn describe(&mut self, _conn: ConnId) -> Option<ConnectionDetails> {
        None
    }

    /// Receives the answer of one shard connection to [`crate::Gateway::describe`].
    fn on_described(&mut self, _query: u64, _node: &Arc<str>, _: Vec<(ConnId, ConnectionDetails)>) {
    }

    /// Reports what a remote connection does, for counters and traces.
    fn observe(&mut self, _conn: ConnId, _activity: Activity<'_>) {}
}

/// An event of a remote connection on the leader.
#[derive(Clone, Copy, Debug)]
pub enum Activity<'a> {
    /// The connection was accepted.
    Connected {
        /// The name of its node.
        node: &'a Arc<str>,
        /// The client.
        client: &'a Client,
        /// Its tenant.
        tenant: TenantId,
    },
    /// A request is about to be executed.
    Request(&'a Request),
    /// Output is about to be sent.
    Output(&'a Output),
    /// The connection has published messages that were stored.
    Routed {
        /// The index of its protocol.
        protocol: u8,
        /// The number of messages for streams.
        to_streams: usize,
        /// The number of messages for queues.
        to_queues: usize,
    },
    /// A transient message was dropped, because the shard connection or the quorum is too slow.
    /// This event also occurs for the leader's own connections.
    Dropped {
        /// The index of the connection's protocol.
        protocol: u8,
        /// The message.
        message: &'a Message,
    },
    /// The connection has ended.
    Disconnected,
    /// The connection no longer uses a data shard. It has had no [`Self::Connected`] there.
    Detached,
}

/// One item of a broker's output for a connection.
#[derive(Debug)]
pub enum Output {
    /// A message.
    Delivery(Delivery),
    /// The reply to a request.
    Reply(RequestId, Reply),
    /// An unsolicited event.
    Notice(Notice),
}

impl Output {
    /// Passes the output to a sink.
    #[inline]
    pub fn send<S: ConnectionSink + ?Sized>(self, conn: ConnId, sink: &mut S) {
        match self {
            Self::Delivery(delivery) => sink.deliver(conn, delivery),
            Self::Reply(id, reply) => sink.reply(conn, id, reply),
            Self::Notice(notice) => sink.notice(conn, notice),
        }
    }

    /// Returns the message of a delivery that can be dropped. Retained messages are excluded,
    /// because pausing their connection stops them.
    pub(crate) fn transient(&self) -> Option<&Message> {
        let Self::Delivery(delivery) = self else { return None };
        (delivery.is_live() && !delivery.retained).then_some(&*delivery.message)
    }

    /// Returns `true` for a delivery that no node repeats: a live message, or one that has left its
    /// queue without an acknowledgement.
    #[inline]
    pub(crate) fn is_at_most_once(&self) -> bool {
        self.transient().is_some()
            || matches!(self, Self::Delivery(delivery) if delivery.queued && delivery.settled)
    }
}
