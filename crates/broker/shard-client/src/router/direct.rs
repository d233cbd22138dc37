//! Direct routes, on which the live messages of a busy publisher bypass its home (ADR 95).
//!
//! ```text
//!  publisher's worker           home              receiver's worker
//!     Open ---------------------> |
//!       <------------- Granted -- | -- Invited ------->    behind the earlier messages
//!       <============================================ Join
//!     Message ... End ================================>
//!     Close --------------------> | -- Closed -------->    later output waits for End
//! ```

mod publisher;
mod receiver;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use broker_api::{ConnId, DirectNotice, Now, WorkerAddress};

pub(super) use self::publisher::LiveMessageRun;
use self::publisher::Publisher;
pub(super) use self::receiver::Delayed;
use self::receiver::Receivers;
use super::ShardRouter;
use super::path::Context;
use crate::error::ShardConnectionError;
use crate::peers::{Peer, PeerConnections, PeerFrame};
use crate::transport::{ClosedShardConnection, ShardConnectionId};

/// The state of one worker's direct routes.
#[derive(Debug, Default)]
pub(super) struct DirectState {
    /// The address of this worker, or `None` if it uses no direct routes.
    address: Option<WorkerAddress>,
    pub(super) shard_conns: PeerConnections,
    pub(super) closed: Vec<ClosedShardConnection>,
    /// The connections that publish fast enough for a route.
    publishers: BTreeMap<ConnId, Publisher>,
    /// The publisher of each route, by its number.
    by_number: BTreeMap<u32, ConnId>,
    last_number: u32,
    timers: BTreeSet<(Instant, ConnId)>,
    /// The publishers that are suspended until a peer connection has sent its backlog.
    blocked: BTreeMap<Peer, Vec<ConnId>>,
    receivers: Receivers,
    /// The estimated memory of the publishers in bytes.
    bytes: usize,
}

impl DirectState {
    pub(super) fn deadline(&self) -> Option<Instant> {
        let timer = self.timers.first().map(|(at, _)| *at);
        [timer, self.shard_conns.deadline()].into_iter().flatten().min()
    }

    pub(super) fn memory(&self) -> usize {
        self.bytes + self.shard_conns.memory() + self.receivers.memory()
    }
}

impl ShardRouter {
    /// Lets this worker use direct routes. `node` is the name under which other nodes reach its node.
    pub fn enable_direct_routes(&mut self, node: &str) {
        self.direct.address =
            Some(WorkerAddress { node: node.to_owned(), worker: self.worker_index });
    }

    /// Returns a new peer connection and the worker to which the caller must connect its byte
    /// stream. If that fails, the peer connection ends by itself. Call it until it returns `None`.
    pub fn take_dial(&mut self) -> Option<(ShardConnectionId, WorkerAddress)> {
        self.direct.shard_conns.take_dial()
    }

    /// Returns `true` if a peer connection of [`ShardRouter::take_dial`] has not ended.
    pub fn is_dialing(&self, shard_conn: ShardConnectionId) -> bool {
        self.direct.shard_conns.transport(shard_conn).is_some()
    }

    /// Starts a peer connection that a worker of this node has dialed for direct routes.
    pub fn accept_peer(&mut self, now: Now, node: &str) -> ShardConnectionId {
        self.direct.shard_conns.accept(now.instant, node)
    }

    pub(super) fn receive_from_peer(
        &mut self,
        cx: &mut Context<'_>,
        id: ShardConnectionId,
        mut input: &[u8],
    ) {
        loop {
            match self.direct.shard_conns.read(cx.now.instant, id, &mut input) {
                Ok(Some(frame)) => self.on_peer_frame(cx, Peer::Remote(id), frame),
                Ok(None) => return,
                Err(error) => return self.close_peer(cx, id, error),
            }
        }
    }

    fn send_to_peer(&mut self, cx: &mut Context<'_>, peer: Peer, frame: PeerFrame) {
        match peer {
            Peer::Own => self.on_peer_frame(cx, peer, frame),
            Peer::Remote(id) => self.direct.shard_conns.send(id, &frame),
        }
    }

    fn on_peer_frame(&mut self, cx: &mut Context<'_>, peer: Peer, frame: PeerFrame) {
        match frame {
            PeerFrame::KeepAlive => {}
            PeerFrame::Join(number, receiver) => self.on_join(cx, number, receiver, peer),
            PeerFrame::Stop(number) => self.stop_route(cx, number),
            PeerFrame::Pace(number) => {
                if let Some(&publisher) = self.direct.by_number.get(&number) {
                    cx.worker.pace(publisher);
                }
            }
            PeerFrame::Message(number, subject, record, receivers) => {
                let route = (peer, number);
                let publisher = self.publisher_id(route);
                self.direct
                    .receivers
                    .deliver(route, subject, record, publisher, receivers, cx.worker);
            }
            PeerFrame::End(number) => self.end_incoming((peer, number)),
        }
    }

    pub(super) fn on_direct_notice(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        notice: DirectNotice,
    ) {
        match notice {
            DirectNotice::Granted(number, grant) => self.on_granted(cx, number, grant),
            DirectNotice::Revoked(number) => self.stop_route(cx, number),
            DirectNotice::Invited(invitation) => self.on_invited(cx, conn, &invitation),
            DirectNotice::Closed(route) => self.on_route_closed(conn, &route),
        }
    }

    /// Ends the routes from and to a connection, because its login or its home's leader has changed.
    pub(super) fn leave_direct_routes(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        let was_held = self.close_route(cx, conn);
        if was_held {
            self.release_backlog(cx, conn);
        }
        self.leave_incoming(cx, conn);
    }

    /// Removes the state of a connection, after its last request.
    pub(super) fn remove_direct_state(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        self.close_route(cx, conn);
        self.forget_publisher(conn);
        self.forget_receiver(conn);
    }

    /// Ends a peer connection and the routes that use it. The messages in flight on it are lost.
    fn close_peer(
        &mut self,
        cx: &mut Context<'_>,
        id: ShardConnectionId,
        error: ShardConnectionError,
    ) {
        let outgoing = self.routes_to(Peer::Remote(id));
        let incoming = self.routes_from(id);
        let route_count = outgoing.len() + incoming.len();
        if let Some(closed) = self.direct.shard_conns.close(id, error, route_count) {
            self.direct.closed.push(closed);
        }

        outgoing.into_iter().for_each(|number| self.stop_route(cx, number));
        incoming.into_iter().for_each(|route| self.end_incoming(route));
    }

    /// Ends the failed peer connections, and runs the timers of the publishers.
    pub(super) fn poll_direct(&mut self, cx: &mut Context<'_>) {
        let mut failed = std::mem::take(&mut self.failed_peers);
        if !self.direct.shard_conns.is_empty() {
            failed.extend(self.direct.shard_conns.poll(cx.now));
        }
        failed.into_iter().for_each(|(id, error)| self.close_peer(cx, id, error));
        self.poll_publishers(cx);
    }
}
