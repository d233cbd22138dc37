//! Keeps the order of a connection's requests: holds them in its backlog, takes back those that a
//! shard returns, and releases them.
//!
//! A request has moved if a shard has returned it because its partition is elsewhere, and `hops`
//! counts these moves. `docs/internals/cluster.md` shows all places in which a request can wait.

use std::time::Duration;

use broker_api::{ConnId, Request, ShardId, ShardRequest};

use super::ShardRouter;
use super::backlog::{Entry, HeldRequest, Hold};
use super::path::Context;
use super::request::{HOPS_MAX, Origin, OutgoingRequest, Waiter};
use crate::destination::can_be_split;

/// The number of moves after which a request is delayed, and that delay. The shards of a new stream
/// can disagree for a moment.
const PROMPT_HOPS: u8 = 2;
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl ShardRouter {
    /// Routes a new request, or keeps it behind the connection's held requests.
    #[inline]
    pub(super) fn submit(&mut self, cx: &mut Context<'_>, conn: ConnId, outgoing: OutgoingRequest) {
        // The requests of a connection that was refused or removed are dropped.
        let Some(connection) = self.connections.get(conn) else { return };
        if connection.backlog.is_clear() {
            self.route(cx, conn, outgoing);
        } else {
            self.add_to_backlog(cx, conn, HeldRequest::unrouted(outgoing));
        }
    }

    /// Adds a request to the backlog, behind the older ones.
    fn add_to_backlog(&mut self, cx: &mut Context<'_>, conn: ConnId, mut held: HeldRequest) {
        self.charge_waiting(cx, conn, &mut held.outgoing);
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        connection.backlog.insert(Entry::Request(held));
    }

    /// Makes a request that is being routed, and the later ones, wait.
    pub(super) fn hold(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        hold: Hold,
        mut outgoing: OutgoingRequest,
    ) {
        self.charge_waiting(cx, conn, &mut outgoing);
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        connection.backlog.put_back(HeldRequest::unrouted(outgoing));
        connection.backlog.begin_hold(hold);
    }

    /// Sends a barrier for which the backlog waits.
    pub(super) fn send_barrier(&mut self, cx: &mut Context<'_>, shard: ShardId, conn: ConnId) {
        let barrier = OutgoingRequest::for_waiter(Waiter::Barrier, ShardRequest::Barrier.into());
        self.send(cx, shard, conn, barrier);
    }

    /// Handles the end of a barrier. One that has failed counts too, so that a shard that stays down
    /// does not stop the requests for the others.
    pub(super) fn on_barrier_reply(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let next_hold = match connection.backlog.hold() {
            Some(Hold::HomeBarrier) => {
                connection.pass_barrier();
                None
            }
            Some(Hold::MoveBarriers(1)) => None,
            Some(Hold::MoveBarriers(missing)) => Some(Hold::MoveBarriers(missing - 1)),
            Some(Hold::Login | Hold::Delay(_) | Hold::Route | Hold::Relay(_) | Hold::Removal)
            | None => {
                debug_assert!(false, "only the replies to its barriers end such a hold");
                return;
            }
        };
        connection.backlog.set_hold(next_hold);
        self.release_backlog(cx, conn);
    }

    /// Ends a hold and continues with the backlog, unless it has been released in another way.
    pub(super) fn end_hold(&mut self, cx: &mut Context<'_>, conn: ConnId, hold: Hold) {
        let connection = self.connections.get_mut(conn);
        if connection.is_some_and(|connection| connection.backlog.end_hold(hold)) {
            self.release_backlog(cx, conn);
        }
    }

    /// Ends the delays that are over.
    pub(super) fn end_delays(&mut self, cx: &mut Context<'_>) {
        while let Some(&(at, conn)) = self.delays.first()
            && at <= cx.now.instant
        {
            self.delays.pop_first();
            self.end_hold(cx, conn, Hold::Delay(at));
        }
    }

    /// Sends the held requests in their order, until a hold begins.
    pub(super) fn release_backlog(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        while let Some(connection) = self.connections.get_mut(conn)
            && connection.backlog.hold().is_none()
            && let Some(entry) = connection.backlog.pop()
        {
            match entry {
                Entry::Request(held @ HeldRequest { not_before: Some(at), .. })
                    if cx.now.instant < at =>
                {
                    connection.backlog.put_back(held);
                    connection.backlog.begin_hold(Hold::Delay(at));
                    self.delays.insert((at, conn));
                }
                Entry::Request(held) => self.send_held(cx, conn, held),
                Entry::Move => self.await_former_shards(cx, conn),
            }
        }
    }

    /// Sends a request that was taken from the backlog.
    pub(super) fn send_held(&mut self, cx: &mut Context<'_>, conn: ConnId, held: HeldRequest) {
        let HeldRequest { mut outgoing, shard, .. } = held;
        self.uncharge_waiting(cx, conn, &mut outgoing);
        match shard {
            Some(shard) => self.send_again(cx, shard, conn, outgoing),
            None => self.route(cx, conn, outgoing),
        }
    }

    /// Sends a request whose shard is known already.
    fn send_again(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        outgoing: OutgoingRequest,
    ) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        if shard == connection.home() && broker::is_routed_write(&outgoing.request) {
            // Record that the home has a write again, so that later barriers wait for the home.
            connection.is_home_drained = false;
        }
        self.send(cx, shard, conn, outgoing);
    }

    /// Handles the home's announcement of a move, in order with the requests that it returns.
    pub(super) fn on_partition_moved(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        connection.backlog.insert(Entry::Move);
        self.release_backlog(cx, conn);
    }

    /// Holds the backlog for a barrier on each host that can still return a write.
    fn await_former_shards(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let is_host = |shard: &ShardId| ![ShardId::META, connection.home()].contains(shard);
        let in_use = connection.shards.iter().filter(|used| used.can_have_requests());
        let hosts: Vec<_> = in_use.map(|used| used.shard).filter(is_host).collect();
        if hosts.is_empty() {
            return;
        }

        connection.backlog.begin_hold(Hold::MoveBarriers(hosts.len()));
        for shard in hosts {
            self.send_barrier(cx, shard, conn);
        }
    }

    /// Takes back a request that the shard `from` has returned. `to` is the shard that it has
    /// named instead, or `None` if the home must decide.
    pub(super) fn on_moved(
        &mut self,
        cx: &mut Context<'_>,
        from: ShardId,
        conn: ConnId,
        to: Option<ShardId>,
        mut outgoing: OutgoingRequest,
    ) {
        self.stats.moved += 1;
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let home = connection.home();
        outgoing.origin = if from == home { Origin::Home } else { Origin::Host };

        if matches!(outgoing.request, Request::Publish(_))
            && let Some(session) = &mut connection.session
            && session.bypasses_home_to(from)
        {
            // Route the message anew, so that it waits for those that its shard has stored.
            session.refuse_bypass();
            self.add_to_backlog(cx, conn, HeldRequest::unrouted(outgoing));
            return self.release_backlog(cx, conn);
        }

        // A shard that names the next shard has already authorized the request.
        outgoing.is_authorized = to.is_some();
        // A request for several partitions is routed anew, because they can now be on several shards.
        let shard = (!can_be_split(&outgoing.request)).then(|| to.unwrap_or(home));
        // The home routinely redirects new requests. That counts as no hop, which spares `transmit`
        // from tracking them all.
        let is_routine = from == home && outgoing.hops == 0 && shard.is_some();
        if !is_routine {
            outgoing.hops += 1;
        }
        if outgoing.hops > HOPS_MAX {
            return self.reject(cx, shard.unwrap_or(from), conn, outgoing);
        }

        if outgoing.waiter.ends_hold() {
            return self.send(cx, to.unwrap_or(home), conn, outgoing);
        }

        let is_prompt = shard.is_some() && outgoing.hops <= PROMPT_HOPS;
        if let Some(shard) = shard
            && is_prompt
            && connection.backlog.is_clear()
        {
            return self.send_again(cx, shard, conn, outgoing);
        }
        let not_before = (!is_prompt).then(|| cx.now.instant + RETRY_DELAY);
        self.add_to_backlog(cx, conn, HeldRequest { outgoing, shard, not_before });
        self.release_backlog(cx, conn);
    }

    /// Delays a request for a shard of which this node has yet to learn. Each attempt counts as a
    /// hop for all requests that wait for this shard, so that they fail together.
    #[cold]
    pub(super) fn await_unknown_shard(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        conn: ConnId,
        mut outgoing: OutgoingRequest,
    ) {
        if outgoing.waiter.ends_hold() || outgoing.hops >= HOPS_MAX {
            return self.reject(cx, shard, conn, outgoing);
        }

        self.charge_waiting(cx, conn, &mut outgoing);
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let at = cx.now.instant + RETRY_DELAY;
        connection.backlog.put_back(HeldRequest {
            outgoing,
            shard: Some(shard),
            not_before: Some(at),
        });
        connection.backlog.count_hop(shard);
        // The parts of a split request, and the router's own requests, can meet an earlier hold.
        if connection.backlog.hold().is_none() {
            connection.backlog.begin_hold(Hold::Delay(at));
            self.delays.insert((at, conn));
        }
    }
}
