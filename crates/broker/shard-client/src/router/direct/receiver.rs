//! The receiver's end of a direct route.
//!
//! The home announces the end of a route ahead of the publisher's later messages. If the route's last
//! message has not arrived by then, all output of the shards for that connection is delayed.
//!
//! A direct route carries a publisher's live messages straight to the workers of their receivers.
//! It bypasses the home, which is the shard with the subscriptions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use broker_api::{
    ConnId, Delivery, DirectInvitation, DirectRequest, DirectRouteId, Matched, Message, ShardId,
};
use model::record::{Address, Record};
use model::subject::Subject;

use crate::error::ShardConnectionError;
use crate::peers::{Peer, PeerConnections, PeerFrame};
use crate::router::ShardRouter;
use crate::router::connection::ConnectionKind;
use crate::router::path::{Context, Event, QueuedEvent};
use crate::transport::ShardConnectionId;
use crate::worker::{Output, WorkerSink};

/// The value of [`ConnId::worker`] for a publisher behind a peer connection. The slot is the number
/// of its route, and the generation that of the peer connection.
const ON_PEER: u16 = 0x7fff;

/// The delayed output of a worker's connections at which it gives up the peer connections that they
/// wait for.
const DELAYED_BYTES_MAX: usize = 128 << 20;

/// The estimated memory of a receiver of a route, and of delayed output without its message.
const RECEIVER_BYTES: usize = 160;
const OUTPUT_BYTES: usize = 256;

/// A route by the worker of its publisher and its number.
type RouteKey = (Peer, u32);

#[derive(Debug)]
struct Receiver {
    conn: ConnId,
    is_member: bool,
    /// The connection's output waits for the end of the route.
    is_waiting: bool,
}

/// The connections of this worker that have joined routes.
#[derive(Debug, Default)]
pub(super) struct Receivers {
    by_route: BTreeMap<(RouteKey, u16), Receiver>,
    by_conn: BTreeSet<(ConnId, RouteKey, u16)>,
    delayed_bytes: usize,
}

/// The output for a connection that waits for the end of routes.
#[derive(Debug, Default)]
pub(in crate::router) struct Delayed {
    awaited_routes: usize,
    output: VecDeque<(ShardId, Output)>,
    bytes: usize,
}

impl Receivers {
    pub(super) fn memory(&self) -> usize {
        self.by_route.len() * RECEIVER_BYTES + self.delayed_bytes
    }

    /// Passes a message to the receivers whose connections are still open.
    pub(super) fn deliver(
        &self,
        route: RouteKey,
        subject: Subject,
        record: Record,
        publisher: Option<ConnId>,
        receivers: Vec<(u16, Matched)>,
        worker: &mut dyn WorkerSink,
    ) {
        let message = Arc::new(Message::new(Address::shared(subject), record, publisher));
        for (position, matched) in receivers {
            if let Some(receiver) = self.by_route.get(&(route, position)) {
                worker.deliver(receiver.conn, Delivery::live(message.clone(), matched));
            }
        }
    }

    /// Returns the routes of a connection, each with the connection's position in it.
    fn of(&self, conn: ConnId) -> Vec<(RouteKey, u16)> {
        self.by_conn
            .range((conn, (Peer::Own, 0), 0)..)
            .take_while(|(owner, ..)| *owner == conn)
            .map(|(_, route, position)| (*route, *position))
            .collect()
    }
}

impl ShardRouter {
    /// Returns the id through which a slow subscriber can slow down the publisher of a route.
    pub(super) fn publisher_id(&self, (peer, number): RouteKey) -> Option<ConnId> {
        let Peer::Remote(shard_conn) = peer else {
            return self.direct.by_number.get(&number).copied();
        };
        Some(ConnId {
            worker: ON_PEER,
            slot: number,
            generation: PeerConnections::serial_of(shard_conn),
        })
    }

    /// Slows down a publisher if it is behind a direct route. Returns `false` for any other id.
    pub(in crate::router) fn pace_directly(&mut self, publisher: ConnId) -> bool {
        if publisher.worker == ON_PEER {
            let shard_conn = PeerConnections::with_serial(publisher.generation);
            self.direct.shard_conns.send(shard_conn, &PeerFrame::Pace(publisher.slot));
        }
        publisher.worker == ON_PEER
    }

    /// Joins a route, or declines it. It also declines if the peer connection to the publisher's
    /// worker is not open yet, so that the publisher does not wait for the dial.
    pub(super) fn on_invited(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        invitation: &DirectInvitation,
    ) {
        let Some(connection) = self.connections.get_known(conn) else { return };
        let DirectInvitation { route, publisher, receiver: position, is_member } = invitation;

        // A paused member of a group declines, because only the home can prefer the other members.
        let is_paused_member = *is_member && connection.is_paused;
        let can_join = connection.kind != ConnectionKind::Proxy && !is_paused_member;
        // Find the way to the publisher's worker. `None` declines the invitation.
        let peer = match &self.direct.address {
            Some(_) if !can_join => None,
            Some(this_worker) if *this_worker == route.source => Some(Peer::Own),
            Some(_) => {
                self.direct.shard_conns.open_to(cx.now.instant, &route.source).map(Peer::Remote)
            }
            // This worker uses no direct routes.
            None => None,
        };
        let Some(peer) = peer else {
            let request = DirectRequest::Decline(*publisher, route.number).into();
            return self.paths.request(cx, connection.home(), conn, None, request);
        };

        let key = (peer, route.number);
        let receivers = &mut self.direct.receivers;
        let receiver = Receiver { conn, is_member: *is_member, is_waiting: false };
        receivers.by_route.insert((key, *position), receiver);
        receivers.by_conn.insert((conn, key, *position));
        self.send_to_peer(cx, peer, PeerFrame::Join(route.number, *position));
    }

    /// Delays a connection's further output until a route has ended, unless that has happened.
    pub(super) fn on_route_closed(&mut self, conn: ConnId, route: &DirectRouteId) {
        // Without a peer connection, no message of the route can be in flight.
        let Some(shard_conn) = self.direct.shard_conns.dialed(&route.source) else { return };
        let key = (Peer::Remote(shard_conn), route.number);
        let joined = self.direct.receivers.by_conn.range((conn, key, 0)..=(conn, key, u16::MAX));
        if let Some(&(_, _, position)) = joined.into_iter().next() {
            self.wait_for_end((key, position));
        }
    }

    fn wait_for_end(&mut self, key: (RouteKey, u16)) {
        if let Some(receiver) = self.direct.receivers.by_route.get_mut(&key)
            && !receiver.is_waiting
        {
            receiver.is_waiting = true;
            self.paths.delayed.entry(receiver.conn).or_default().awaited_routes += 1;
        }
    }

    /// Asks the publishers to close all routes to a connection.
    pub(super) fn leave_incoming(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        for (route, position) in self.direct.receivers.of(conn) {
            // Delay the output now, because the home that would announce the end can be gone.
            self.wait_for_end((route, position));
            let (peer, number) = route;
            self.send_to_peer(cx, peer, PeerFrame::Stop(number));
        }
    }

    /// Asks the publishers to close the routes on which a connection is a member of a group.
    pub(in crate::router) fn leave_incoming_as_member(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
    ) {
        for (route, position) in self.direct.receivers.of(conn) {
            let receiver = self.direct.receivers.by_route.get(&(route, position));
            if receiver.is_some_and(|receiver| receiver.is_member) {
                let (peer, number) = route;
                self.send_to_peer(cx, peer, PeerFrame::Stop(number));
            }
        }
    }

    /// Keeps output for a connection that waits for the end of a route, or returns it.
    #[inline]
    pub(in crate::router) fn delay_output(
        &mut self,
        shard: ShardId,
        conn: ConnId,
        event: Event,
    ) -> Option<Event> {
        if self.paths.delayed.is_empty() {
            return Some(event);
        }
        let Some(delayed) = self.paths.delayed.get_mut(&conn) else { return Some(event) };
        let Event::Output(output) = event else { return Some(event) };

        let message_bytes = if let Output::Delivery(delivery) = &output {
            delivery.message.record.size()
        } else {
            0
        };
        delayed.output.push_back((shard, output));
        delayed.bytes += OUTPUT_BYTES + message_bytes;
        self.direct.receivers.delayed_bytes += OUTPUT_BYTES + message_bytes;

        // Above the memory limit, stop waiting. Skip that while failed peers await the next poll.
        if self.direct.receivers.delayed_bytes > DELAYED_BYTES_MAX && self.failed_peers.is_empty() {
            self.fail_awaited_peers();
        }
        None
    }

    /// Makes the next poll end the peer connections for whose routes output is delayed.
    fn fail_awaited_peers(&mut self) {
        for ((route, _), receiver) in &self.direct.receivers.by_route {
            if receiver.is_waiting
                && let (Peer::Remote(shard_conn), _) = route
            {
                self.failed_peers.push((*shard_conn, ShardConnectionError::Backlog));
            }
        }
    }

    /// Removes the receivers of a route that has ended. A receiver's output from the shards can be
    /// delayed until its routes end; if this was the last of them, that output is released.
    pub(super) fn end_incoming(&mut self, route: RouteKey) {
        let receivers = &mut self.direct.receivers;
        let range = (route, 0)..=(route, u16::MAX);
        for ((_, position), receiver) in receivers.by_route.extract_if(range, |_, _| true) {
            let conn = receiver.conn;
            receivers.by_conn.remove(&(conn, route, position));
            if !receiver.is_waiting {
                continue;
            }

            let Some(delayed) = self.paths.delayed.get_mut(&conn) else {
                debug_assert!(false, "the output of a waiting receiver is delayed");
                continue;
            };
            delayed.awaited_routes -= 1;
            if delayed.awaited_routes == 0
                && let Some(delayed) = self.paths.delayed.remove(&conn)
            {
                receivers.delayed_bytes -= delayed.bytes;
                // Put the delayed output in front of the queued events, because it is older.
                for (shard, output) in delayed.output.into_iter().rev() {
                    let event = Event::Output(output);
                    self.paths.events.push_front(QueuedEvent { shard, conn, event });
                }
            }
        }
    }

    /// Returns the routes that arrive on a peer connection.
    pub(super) fn routes_from(&self, shard_conn: ShardConnectionId) -> Vec<RouteKey> {
        let peer = Peer::Remote(shard_conn);
        let range = ((peer, 0), 0)..=((peer, u32::MAX), u16::MAX);
        let mut routes: Vec<_> =
            self.direct.receivers.by_route.range(range).map(|((route, _), _)| *route).collect();
        routes.dedup();
        routes
    }

    /// Removes a closed connection. The home revokes its routes.
    pub(super) fn forget_receiver(&mut self, conn: ConnId) {
        let receivers = &mut self.direct.receivers;
        for (route, position) in receivers.of(conn) {
            receivers.by_route.remove(&(route, position));
            receivers.by_conn.remove(&(conn, route, position));
        }
        receivers.delayed_bytes -=
            self.paths.delayed.remove(&conn).map_or(0, |delayed| delayed.bytes);
    }
}
