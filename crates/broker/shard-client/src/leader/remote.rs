//! The shard connections of a leader: their frames, and the execution of the requests that arrive
//! on them.
//!
//! Reading a shard connection only queues requests. The connections of each tenant then take turns,
//! so that one client cannot delay the others, and so that a shard connection can be read while the
//! brokers are congested. The worker decides which tenant runs.
//!
//! A remote connection is a client of another node. Frames name it by its [`Target`], and the
//! brokers by a [`ConnId`] of this worker. A turn is limited by a number of units of work.
//!
//! A connection is blocked while it is suspended or throttled, unless it is closing. A handover is
//! a planned change of the leader. A request is late if it runs after the handover's snapshot of
//! the state, so that the next leader can miss its effect.

use std::borrow::Cow;
use std::collections::VecDeque;

use broker::TenantId;
use broker_api::{
    ConnId, DirectNotice, DirectRequest, DirectRouteId, Notice, Now, Request, SessionRequest,
    ShardRequest,
};
use model::budget::PressureLevel;

use super::Leader;
use super::objects::{self, ObjectServer};
use super::served::{LeaderSink, RemoteConnection, TURN_UNITS};
use crate::client::Client;
use crate::error::ShardConnectionError;
use crate::frame::{CREDIT_STEP, FromLeader, ToLeader, VERSION, request_cost};
use crate::framing::{FRAME_BYTES_MAX, Target, decode};
use crate::resume::is_unacknowledged;
use crate::transport::{ClosedShardConnection, ShardConnectionId};
use crate::worker::{Activity, Output, WorkerSink};

/// The units of a request whose cost is not known.
const REQUEST_UNITS: usize = 8;

/// The cost of the requests without credit above which a shard connection ends. The last requests
/// of closed sessions can exceed the window, but not by this much.
const SPENT_CREDIT_MAX: usize = 4 * FRAME_BYTES_MAX;

impl Leader {
    /// Handles bytes from a broker node.
    pub(crate) fn receive(
        &mut self,
        now: Now,
        id: ShardConnectionId,
        mut input: &[u8],
        worker: &mut dyn WorkerSink,
    ) -> Result<(), ShardConnectionError> {
        while let Some(shard_conn) = self.connections.shard_conns.get_mut(&id)
            && let Some((target, body)) = shard_conn.transport.read(now.instant, &mut input)?
        {
            if target == Target::SHARD_CONNECTION {
                self.on_shard_conn_frame(now, id, decode(body)?, worker)?;
            } else if shard_conn.transport.is_open {
                self.on_connection_frame(now, id, target, body, worker)?;
            } else {
                return Err(ShardConnectionError::Violation(
                    "the shard connection has not been opened",
                ));
            }
        }
        Ok(())
    }

    /// Handles a frame that concerns the whole shard connection.
    fn on_shard_conn_frame(
        &mut self,
        now: Now,
        id: ShardConnectionId,
        frame: ToLeader,
        worker: &mut dyn WorkerSink,
    ) -> Result<(), ShardConnectionError> {
        let has_snapshot = self.has_handover_snapshot();
        let Some(shard_conn) = self.connections.shard_conns.get_mut(&id) else {
            debug_assert!(false, "the frame has just been read from this shard connection");
            return Ok(());
        };

        match frame {
            ToLeader::Hello { version: VERSION } => {
                let epoch = self.connections.epoch.ok_or(ShardConnectionError::NotLeader)?;
                shard_conn.transport.is_open = true;
                shard_conn.transport.send(Target::SHARD_CONNECTION, &FromLeader::Welcome { epoch });
            }
            ToLeader::Hello { version } => return Err(ShardConnectionError::Version(version)),
            ToLeader::KeepAlive => {}
            // The other node now keeps new requests for the next leader. If the state was copied
            // before that, the copy can lack its last requests, and it must see a failover.
            ToLeader::Holding => shard_conn.holds_in_time = !has_snapshot,
            ToLeader::Handover(step) => shard_conn.completed_step = Some(step),
            ToLeader::Pace(publisher) => worker.pace(publisher),
            ToLeader::Described(query, described) => {
                // Translate each target into its connection id, and skip the unknown ones.
                let by_id = |(target, details)| {
                    Some((*shard_conn.connections.get::<Target>(&target)?, details))
                };
                let described = described.into_iter().filter_map(by_id).collect();
                worker.on_described(query, &shard_conn.transport.peer, described);
            }
            ToLeader::Object(request) => {
                let server = match (&self.uploads, self.dispatcher.get(), self.connections.epoch) {
                    (Some(access), Some(tenants), Some(epoch)) if shard_conn.transport.is_open => {
                        Some(ObjectServer { access, tenants, epoch })
                    }
                    _ => None,
                };
                objects::on_request(now.instant, server, shard_conn, request);
            }
            ToLeader::Connect(_)
            | ToLeader::Request(..)
            | ToLeader::Staged(_)
            | ToLeader::Pause(_)
            | ToLeader::Disconnect => {
                return Err(ShardConnectionError::Violation("a frame has no connection"));
            }
        }
        Ok(())
    }

    /// Handles a frame of one client connection. An error ends the whole shard connection.
    fn on_connection_frame(
        &mut self,
        now: Now,
        id: ShardConnectionId,
        target: Target,
        body: Cow<'_, [u8]>,
        worker: &mut dyn WorkerSink,
    ) -> Result<(), ShardConnectionError> {
        let connections = &mut self.connections;
        let Some(shard_conn) = connections.shard_conns.get_mut(&id) else {
            debug_assert!(false, "the frame has just been read from this shard connection");
            return Ok(());
        };

        // Each request costs its sender credit, which is returned after the request is executed or
        // dropped. Count an undecodable frame as a request.
        let cost = request_cost(body.len());
        let mut frame = decode(body);
        if let Ok(ToLeader::Staged(append)) = frame {
            frame =
                Ok(objects::restore_append(&mut connections.slots, shard_conn, target, append)?);
        }
        if matches!(frame, Ok(ToLeader::Request(..)) | Err(_)) {
            shard_conn.spent_credit += cost;
            if shard_conn.spent_credit > SPENT_CREDIT_MAX {
                return Err(ShardConnectionError::Backlog);
            }
        }

        let known_conn = shard_conn.connections.get(&target).copied();
        match (frame, known_conn) {
            (Ok(ToLeader::Request(request_id, request)), _) => {
                if let Some(conn) = known_conn
                    && let Some(remote) = connections.slots.remote(conn)
                    && !remote.has_failed
                {
                    remote.requests.push_back((request_id, request));
                    remote.costs.push_back(cost);
                    remote.shard_conn_cost += cost;
                    connections.waiting_bytes += cost;
                    connections.schedule_remote(conn);
                } else {
                    // The connection was refused or has failed. Its request is dropped, so the
                    // credit is free at once.
                    shard_conn.credit_to_return += cost;
                }
            }
            // An undecodable frame ends only its own client connection.
            (Err(error), Some(conn)) => {
                shard_conn.credit_to_return += cost;
                connections.fail(conn, &error);
            }
            (Err(_), None) => {
                shard_conn.credit_to_return += cost;
                shard_conn.transport.send(target, &FromLeader::Refused);
            }
            (Ok(ToLeader::Connect(client)), None) => self.accept(now, id, target, &client, worker),
            (Ok(ToLeader::Pause(paused)), Some(conn)) => self.set_paused(now, conn, paused, worker),
            (Ok(ToLeader::Disconnect), Some(conn)) => {
                shard_conn.connections.remove(&target);
                self.begin_close(conn);
            }
            // Ignore the frames that were in flight when the connection was refused.
            (Ok(ToLeader::Pause(_) | ToLeader::Disconnect), None) => {}
            (Ok(_), _) => {
                return Err(ShardConnectionError::Violation("a frame does not fit its connection"));
            }
        }
        Ok(())
    }

    /// Reserves an id whose slot the brokers do not use.
    fn reserve(&self, worker: &mut dyn WorkerSink) -> ConnId {
        let mut conn = worker.reserve();
        let mut taken = Vec::new();
        while self.connections.slots.is_taken(conn) {
            taken.push(conn);
            conn = worker.reserve();
        }

        // An earlier release would let the worker return the same slot again.
        for unused in taken {
            worker.release(unused);
        }
        conn
    }

    /// Returns `true` if there are brokers, and neither a ban nor a lack of memory keeps a client
    /// out. The server's own clients are exempt from both.
    fn may_connect(&self, now: Now, conn: ConnId, client: &Client) -> bool {
        let Some(tenants) = self.dispatcher.get() else { return false };
        if client.is_internal() {
            return true;
        }
        tenants.is_address_allowed(client.address.ip(), now.unix_ms)
            && tenants.memory_account(conn).level() < PressureLevel::ShedConnections
    }

    /// Registers a remote connection with the brokers, or refuses it.
    fn accept(
        &mut self,
        now: Now,
        id: ShardConnectionId,
        target: Target,
        client: &Client,
        worker: &mut dyn WorkerSink,
    ) {
        let conn = self.reserve(worker);
        let is_registered = self.may_connect(now, conn, client)
            && self.register(now, conn, client, Some(Box::new(RemoteConnection::new(id, target))));
        if !is_registered && self.is_closed() {
            // The brokers have closed. Send no refusal, so that the client can continue with the
            // next leader once the next poll has ended the shard connection.
            worker.release(conn);
            return;
        }

        let Some(shard_conn) = self.connections.shard_conns.get_mut(&id) else {
            debug_assert!(false, "the frame has just been read from this shard connection");
            return;
        };
        let tenants = match self.dispatcher.get() {
            Some(tenants) if is_registered => tenants,
            Some(_) | None => {
                worker.release(conn);
                shard_conn.transport.send(target, &FromLeader::Refused);
                return;
            }
        };

        self.remote_count += 1;
        shard_conn.connections.insert(target, conn);
        let node = &shard_conn.transport.peer;
        let tenant = tenants.tenant_of(conn);
        worker.observe(conn, Activity::Connected { node, client, tenant });

        // Send the initial state to the client's node: its rate limits, its tenant (which the next
        // poll sends for the connections in `changed`), and whether publishing is blocked.
        let limits = tenants.rate_limits(conn);
        if !limits.is_empty() {
            shard_conn.transport.send(target, &FromLeader::RateLimit(limits));
        }
        self.connections.changed.push(conn);
        if tenants.is_publishing_blocked(conn) {
            self.connections.send(conn, Output::Notice(Notice::PublishingBlocked(true)), worker);
        }
    }

    /// Ends a remote connection after its waiting requests.
    fn begin_close(&mut self, conn: ConnId) {
        if let Some(remote) = self.connections.slots.remote(conn) {
            remote.is_closing = true;
            self.connections.schedule_remote(conn);
        }
    }

    /// Ends the client connections of ended shard connections that have waited for this round or an
    /// earlier one.
    pub(super) fn close_unlinked(&mut self, round: u64) {
        while let Some((_, conn)) =
            self.connections.unlinked.pop_front_if(|(awaited, _)| *awaited <= round)
        {
            self.begin_close(conn);
        }
    }

    /// Ends a shard connection. Its connections end once a quorum has confirmed this leader.
    /// Otherwise their node has moved them to the next one, and their wills must not be published.
    pub(crate) fn close_shard_conn(
        &mut self,
        id: ShardConnectionId,
        error: ShardConnectionError,
    ) -> Option<ClosedShardConnection> {
        let shard_conn = self.connections.shard_conns.remove(&id)?;
        let mut conns: Vec<_> = shard_conn.connections.into_values().collect();
        conns.sort_unstable();

        if self.epoch().is_none() {
            conns.iter().for_each(|conn| self.begin_close(*conn));
        } else if !conns.is_empty() {
            let round = self.connections.gate.request_round();
            self.connections.unlinked.extend(conns.iter().map(|conn| (round, *conn)));
        }
        Some(shard_conn.transport.into_closed(error, conns.len()))
    }

    /// Returns `true` if a remote connection waits for [`Leader::run_turn`].
    pub(crate) fn has_ready(&self) -> bool {
        !self.connections.ready.is_empty()
    }

    /// Returns the tenants whose remote connections can have a turn now.
    pub(crate) fn runnable_tenants(&self) -> impl Iterator<Item = TenantId> {
        self.connections.ready.keys().copied().filter(|tenant| !self.is_congested(*tenant))
    }

    /// Gives the next remote connection of a tenant its turn, which ends early once `has_time`
    /// returns `false`. Returns `false` if none can run now.
    pub(crate) fn run_turn(
        &mut self,
        now: Now,
        tenant: TenantId,
        has_time: &mut dyn FnMut() -> bool,
        worker: &mut dyn WorkerSink,
    ) -> bool {
        if !self.has_ready() || self.is_congested(tenant) {
            return false;
        }
        let ready = self.connections.ready.get_mut(&tenant);
        let Some(conn) = ready.and_then(VecDeque::pop_front) else { return false };

        self.execute_requests(now, conn, has_time, worker);
        if self.connections.ready.get(&tenant).is_some_and(VecDeque::is_empty) {
            self.connections.ready.remove(&tenant);
        }
        true
    }

    /// Executes some requests of a remote connection, and ends it after its last one.
    fn execute_requests(
        &mut self,
        now: Now,
        conn: ConnId,
        has_time: &mut dyn FnMut() -> bool,
        worker: &mut dyn WorkerSink,
    ) {
        if self.has_handover_snapshot()
            && let Some(remote) = self.connections.slots.remote(conn)
        {
            remote.has_late_request |= remote.has_waiting_changes();
        }

        let mut work_units = 0;
        while work_units < TURN_UNITS {
            let work_done = self
                .execute_publishes(now, conn, worker)
                .or_else(|| self.execute_next(now, conn, worker));
            // The connection has no more requests, or is blocked.
            let Some(spent) = work_done else { break };
            work_units += spent;
            if !has_time() {
                break;
            }
        }

        let Some(remote) = self.connections.slots.remote(conn) else {
            debug_assert!(false, "a remote connection is removed only at the end of its turn");
            return;
        };
        // The connection has left `ready`. `schedule_remote` adds it again if work remains.
        remote.is_ready = false;
        let tenant = self.dispatcher.get().map_or(remote.tenant, |tenants| tenants.tenant_of(conn));
        let has_moved = std::mem::replace(&mut remote.tenant, tenant) != tenant;
        if remote.requests.is_empty() {
            debug_assert!(remote.costs.is_empty(), "only waiting requests have a cost");
            debug_assert_eq!(
                remote.shard_conn_cost, 0,
                "executed requests have freed their credit"
            );
            if remote.is_closing {
                self.disconnect(now, conn, worker);
                self.remote_count -= 1;
                worker.observe(conn, Activity::Disconnected);
                worker.release(conn);
                return;
            }
            remote.requests.shrink_to_fit();
            remote.costs.shrink_to_fit();
        }

        // Return the credit of executed requests in large steps, so that the node can send more.
        if remote.credit_to_return >= CREDIT_STEP {
            let credit = FromLeader::Credit(std::mem::take(&mut remote.credit_to_return));
            self.connections.send_control(conn, &credit);
        }
        if has_moved {
            // A request has moved the connection to another tenant, which its node must learn.
            self.connections.changed.push(conn);
        }
        self.connections.schedule_remote(conn);
    }

    /// Executes consecutive publishes from the front of a remote connection's queue in one call.
    /// Returns the units of work, one per publish and delivery, or `None` if it has executed
    /// nothing.
    fn execute_publishes(
        &mut self,
        now: Now,
        conn: ConnId,
        worker: &mut dyn WorkerSink,
    ) -> Option<usize> {
        let connections = &mut self.connections;
        let is_leading = connections.epoch.is_some();
        let tenants = self.dispatcher.get_mut()?;
        if !is_leading {
            return None;
        }

        let served = connections.slots.get_mut(conn).filter(|served| !served.is_blocked())?;
        let waiting = &mut served.remote.as_deref_mut()?.requests;
        // During a client trace, leave publishes to `execute_next`, which shows each to the trace.
        if !matches!(waiting.front(), Some((_, Request::Publish(_)))) || worker.is_traced() {
            return None;
        }

        // The sink borrows all connections, so the queue is taken out for the call. That is safe,
        // because the sink neither adds requests nor removes connections.
        let mut requests = std::mem::take(waiting);
        // `LeaderSink` counts the deliveries of this call in `delivered`.
        connections.delivered = 0;
        tenants.publish_run(now, conn, &mut requests, &mut LeaderSink(connections, worker));
        connections.slots.remote(conn)?.requests = requests;

        // Free the credit of the publishes that the brokers have taken, which can be none.
        let executed_count = connections.release_credit(conn);
        (executed_count > 0).then_some(executed_count + connections.delivered)
    }

    /// Executes the next request of a remote connection, and returns its units of work.
    /// Returns `None` if the connection has no request or is blocked.
    fn execute_next(
        &mut self,
        now: Now,
        conn: ConnId,
        worker: &mut dyn WorkerSink,
    ) -> Option<usize> {
        let connections = &mut self.connections;
        let served = connections.slots.get_mut(conn).filter(|served| !served.is_blocked())?;
        let remote = served.remote.as_deref_mut()?;
        let (id, request) = remote.requests.pop_front()?;
        connections.release_credit(conn);

        let is_leading = connections.epoch.is_some();
        let tenants = match self.dispatcher.get_mut() {
            Some(tenants) if is_leading => tenants,
            // This node no longer leads, so drop the request, which costs one unit of work. A
            // message without an acknowledgement is lost, because its sender will not repeat it.
            Some(_) | None => {
                if is_unacknowledged(&request) {
                    connections.dropped_messages += 1;
                }
                return Some(1);
            }
        };
        // Closed brokers still get the request but do not execute it, so the same loss occurs.
        if tenants.is_closed() && is_unacknowledged(&request) {
            connections.dropped_messages += 1;
        }

        // While a client trace runs, revoke each direct route that is opened or reported. Its
        // messages bypass the leader, so the trace would miss them.
        if let Some(number) = opened_or_reported_route(&request)
            && worker.is_traced()
        {
            connections.send(conn, Output::Notice(DirectNotice::Revoked(number).into()), worker);
        }

        let is_light =
            matches!(request, Request::Publish(_) | Request::Session(SessionRequest::Settle(_)));
        let request_units = if is_light { 1 } else { REQUEST_UNITS };
        // Each delivery that the request causes is a further unit. `LeaderSink` counts them.
        connections.delivered = 0;
        worker.observe(conn, Activity::Request(&request));
        tenants.request(now, conn, id, request, &mut LeaderSink(connections, worker));
        Some(connections.delivered + request_units)
    }

    /// Asks the nodes for the details of the remote connections in `count` slots. Returns the number
    /// of shard connections that were asked.
    pub(crate) fn describe(&mut self, query: u64, from: u32, count: usize) -> usize {
        let connections = &mut self.connections;
        let mut asked = 0;
        for (id, shard_conn) in &mut connections.shard_conns {
            let page =
                connections.slots.iter_from(connections.worker_index, from).take(count).flatten();
            let remotes = page.filter_map(|(_, served)| served.remote.as_deref());
            let targets: Vec<_> = remotes
                .filter(|remote| remote.shard_conn == *id)
                .map(|remote| remote.target)
                .collect();

            if !targets.is_empty() {
                shard_conn
                    .transport
                    .send(Target::SHARD_CONNECTION, &FromLeader::Describe(query, targets));
                asked += 1;
            }
        }
        asked
    }
}

/// Returns the number of the direct route that a request opens or reports on.
#[inline]
fn opened_or_reported_route(request: &Request) -> Option<u32> {
    if let Request::Shard(shard_request) = request
        && let ShardRequest::Direct(
            DirectRequest::Open(DirectRouteId { number, .. }, _) | DirectRequest::Report(number, _),
        ) = &**shard_request
    {
        return Some(*number);
    }
    None
}
