//! One worker's way to the brokers: those of this process, a shard connection to the leader, or
//! neither.
//!
//! When the brokers or the shard connection of a client connection end, it gets
//! [`broker_api::Notice::BrokerClosed`], and its requests in flight have an unknown outcome. Only a
//! connection that was registered with [`Gateway::connect_resumable`] continues with the next
//! brokers.

mod failover;
mod handover;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{BrokerEvent, DEFAULT_TENANT_ID, SlotDispatcher, TenantDispatcher, TenantId};
use broker_api::{ConnId, Now, Request, RequestId, ShardId, log_client};
use model::budget::{MemoryAccount, MemoryBudget, MemoryClass};
use model::log_throttle::LogThrottle;

pub use self::handover::HandoverAction;
use crate::client::Client;
use crate::downlink::Downlink;
use crate::error::ShardConnectionError;
use crate::frame::ToLeader;
use crate::framing::Target;
use crate::leader::Leader;
use crate::messages::publisher_on_leader;
use crate::resume::{Departure, FailoverStats, Resumption, is_unacknowledged};
use crate::transport::{ClosedShardConnection, KEEP_ALIVE, ShardConnectionId};
use crate::uplink::Uplink;
use crate::uploads::UploadAccess;
use crate::worker::{Output, WorkerSink};

/// The number of turns that one [`Gateway::step`] runs for each tenant.
const TURNS_PER_STEP: usize = 256;

/// The unit in which memory is charged, so that small changes do not touch the shared counters.
const CHARGE_BYTES: usize = 16 << 10;

/// The state and the counters of a gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GatewayStats {
    /// The number of connections of other nodes that this worker serves now.
    pub remote_connections: usize,
    /// The number of times that a message was sent over a shard connection to its receivers.
    pub messages_sent: u64,
    /// The number of deliveries of those messages.
    pub deliveries_sent: u64,
    /// The number of confirmations that a quorum was asked for.
    pub confirms: u64,
    /// The connections that have lost their leader.
    pub failover: FailoverStats,
}

/// One worker's way to the brokers. It replaces the worker's [`SlotDispatcher`] in a cluster.
#[derive(Debug)]
pub struct Gateway {
    worker_index: u16,
    leader: Leader,
    uplink: Option<Uplink>,
    /// The connections of this worker that have yet to be told that their brokers are gone.
    lost: VecDeque<ConnId>,
    /// The connections that have closed during a handover, and that its brokers still know.
    departed: BTreeSet<ConnId>,
    resumption: Resumption,
    /// The round of the gate after which a handover of the local brokers finishes.
    last_round: Option<u64>,
    /// The time of the last poll.
    polled_at: Option<Instant>,
    closed: Vec<ClosedShardConnection>,
    next_shard_conn: u64,
    /// The unit of the limits on silence. It is at least the interval of the keep-alives.
    election_timeout: Duration,
    budget: Arc<MemoryBudget>,
    account: MemoryAccount,
    charged_bytes: usize,
    stats: GatewayStats,
}

/// Counts and logs a message without an acknowledgement whose connection has lost its brokers.
#[cold]
fn count_unsent(stats: &mut FailoverStats, now: Now, conn: ConnId, worker: &mut dyn WorkerSink) {
    static THROTTLE: LogThrottle = LogThrottle::new(1);
    stats.dropped_messages += 1;
    if let Some(suppressed) = THROTTLE.admit(now.unix_ms) {
        log_client!(
            WARN,
            worker.client(conn),
            suppressed,
            "dropped a message without an acknowledgement: its connection has lost the leader"
        );
    }
}

impl Gateway {
    /// Creates a gateway that has neither an epoch nor a shard connection.
    pub fn new(worker_index: u16, dispatcher: SlotDispatcher, budget: Arc<MemoryBudget>) -> Self {
        Self {
            worker_index,
            leader: Leader::new(worker_index, dispatcher),
            uplink: None,
            lost: VecDeque::new(),
            departed: BTreeSet::new(),
            resumption: Resumption::new(),
            last_round: None,
            polled_at: None,
            closed: Vec::new(),
            next_shard_conn: 0,
            election_timeout: KEEP_ALIVE,
            account: MemoryAccount::new(budget.clone()),
            budget,
            charged_bytes: 0,
            stats: GatewayStats::default(),
        }
    }

    /// Makes a new gateway that of a data shard, with the settings of the gateway of shard 0.
    pub(crate) fn for_shard(mut self, shard: ShardId, meta: &Self) -> Self {
        self.leader.uploads.clone_from(&meta.leader.uploads);
        Self { next_shard_conn: shard.0.into(), election_timeout: meta.election_timeout, ..self }
    }

    /// Derives the limits on the silence of new shard connections from Raft's election timeout.
    pub(crate) fn set_election_timeout(&mut self, timeout: Duration) {
        self.election_timeout = timeout.max(KEEP_ALIVE);
    }

    /// Lets the batches of bucket streams pass through the object store, between this node and
    /// another one (ADR 178).
    pub(crate) fn enable_uploads(&mut self, access: &UploadAccess) {
        self.leader.uploads = Some(access.clone());
        if let Some(uplink) = &mut self.uplink {
            uplink.uploads = Some(access.clone());
        }
    }

    /// Returns the epoch of the local brokers while this node leads.
    pub fn epoch(&self) -> Option<u64> {
        self.leader.epoch()
    }

    /// Starts to use the brokers of this process, after they have been opened, or ends their use,
    /// after they have been closed. The shard connections of the previous state end.
    pub fn set_epoch(&mut self, epoch: Option<u64>) {
        if self.leader.epoch().is_some() {
            let conns = self.leader.end_epoch();
            self.last_round = None;
            self.lose(conns);
            let shard_conns: Vec<_> = self.leader.shard_conns().keys().copied().collect();
            for shard_conn in shard_conns {
                self.close_shard_conn(shard_conn, ShardConnectionError::NotLeader);
            }
        }

        if let Some(epoch) = epoch {
            self.close_uplink(ShardConnectionError::LeaderChanged);
            self.leader.begin_epoch(epoch);
        }
    }

    /// Records whether the quorum has been silent for longer than the lease. All output of the local
    /// brokers then waits for a confirmation. Call it at the start of each iteration.
    pub fn set_stalled(&mut self, is_stalled: bool) {
        self.leader.gate_mut().set_stalled(is_stalled);
    }

    /// Returns the number of a round if a quorum must confirm that this node leads. The result goes
    /// to [`Gateway::on_confirmed`].
    pub fn take_confirm(&mut self) -> Option<u64> {
        let round = self.leader.begin_round()?;
        self.stats.confirms += 1;
        Some(round)
    }

    /// Sends the output that has waited for a round, or ends the epoch if the round has failed.
    pub fn on_confirmed(&mut self, round: u64, is_leader: bool, worker: &mut dyn WorkerSink) {
        if is_leader {
            self.leader.release(round, &mut self.resumption.intercept(worker));
            self.finish_handover_after(round, worker);
        } else if self.leader.gate().is_in_flight(round) {
            self.set_epoch(None);
        }
    }

    /// Returns `true` if this node does not lead and the worker has no shard connection to the
    /// leader.
    pub fn needs_shard_conn(&self) -> bool {
        self.leader.epoch().is_none() && self.uplink.is_none()
    }

    /// Returns `true` if [`Gateway::connect`] can reach brokers that are not being handed over.
    pub fn is_available(&self) -> bool {
        let is_linked = self.uplink.as_ref().is_some_and(|uplink| uplink.transport.is_open);
        (self.leader.epoch().is_some() || is_linked) && self.resumption.handover_step().is_none()
    }

    /// Returns `true` if a write of a connection is held for the next brokers.
    pub(crate) fn holds_write(&self, conn: ConnId) -> bool {
        self.resumption.holds_write(conn)
    }

    /// Returns `true` if no more requests must be read from clients or executed for now.
    pub fn is_congested(&self) -> bool {
        let is_leader_congested = || self.leader.is_congested(DEFAULT_TENANT_ID);
        self.uplink.as_ref().map_or_else(is_leader_congested, Uplink::is_congested)
    }

    /// Starts a shard connection to the leader on a new byte stream. It ends at once unless the
    /// worker needs it.
    pub fn dial(&mut self, now: Now, leader: &str) -> ShardConnectionId {
        let id = self.new_shard_conn_id();
        let uplink = Uplink::new(
            id,
            leader,
            now.instant,
            self.election_timeout,
            self.worker_index,
            self.budget.clone(),
            self.leader.uploads.clone(),
        );

        if self.needs_shard_conn() {
            // Let interrupted connections wait longer: a leader exists, although it refuses shard
            // connections until its kernel is open.
            self.extend_wait(now);
            self.uplink = Some(uplink);
        } else {
            let (closed, _) = uplink.close(ShardConnectionError::LeaderChanged);
            self.closed.push(closed);
        }
        id
    }

    /// Starts a shard connection from a broker node on a new byte stream. It ends at once unless
    /// this node leads.
    pub fn accept(&mut self, now: Now, node: &str) -> ShardConnectionId {
        let id = self.new_shard_conn_id();
        let downlink = Downlink::new(id, node, now.instant, self.election_timeout);
        self.leader.shard_conns_mut().insert(id, downlink);
        if self.leader.epoch().is_none() {
            self.close_shard_conn(id, ShardConnectionError::NotLeader);
        }
        id
    }

    fn new_shard_conn_id(&mut self) -> ShardConnectionId {
        self.next_shard_conn += ShardConnectionId::STEP;
        ShardConnectionId(self.next_shard_conn)
    }

    /// Ends the shard connection to the leader unless it goes to the node with this name.
    pub fn set_leader(&mut self, leader: &str) {
        if self.uplink.as_ref().is_some_and(|uplink| &*uplink.transport.peer != leader) {
            self.close_uplink(ShardConnectionError::LeaderChanged);
        }
    }

    /// Handles bytes that have arrived on a shard connection. Any split of the stream is valid.
    pub fn receive(
        &mut self,
        now: Now,
        shard_conn: ShardConnectionId,
        bytes: &[u8],
        worker: &mut dyn WorkerSink,
    ) {
        // Pass the output through `resumption`, which records what a failover must restore.
        let worker = &mut self.resumption.intercept(worker);
        // The bytes come from the leader (the uplink), or from a node for which this one leads.
        let received = match &mut self.uplink {
            Some(uplink) if uplink.transport.id == shard_conn => {
                uplink.receive(now.instant, bytes, worker)
            }
            Some(_) | None => self.leader.receive(now, shard_conn, bytes, worker),
        };

        // If the leader has announced a handover, hold further requests for its successor.
        if let Some(step) = self.uplink.as_ref().and_then(|uplink| uplink.handover) {
            self.resumption.start_handover_step(step);
        }
        if let Err(error) = received {
            self.close_shard_conn(shard_conn, error);
        }
    }

    /// Returns the bytes to send on a shard connection. More can follow after [`Gateway::consume`].
    pub fn output(&self, shard_conn: ShardConnectionId) -> &[u8] {
        match &self.uplink {
            Some(uplink) if uplink.transport.id == shard_conn => uplink.transport.output(),
            Some(_) | None => self
                .leader
                .shard_conns()
                .get(&shard_conn)
                .map_or(&[], |shard_conn| shard_conn.transport.output()),
        }
    }

    /// Compresses the publishes and deliveries that this end of a shard connection sends from now on,
    /// unless it belongs to shard 0. The other end needs no preparation.
    pub fn enable_compression(&mut self, shard_conn: ShardConnectionId) {
        if let Some(uplink) =
            self.uplink.as_mut().filter(|uplink| uplink.transport.id == shard_conn)
        {
            uplink.transport.enable_compression();
        } else if let Some(downlink) = self.leader.shard_conns_mut().get_mut(&shard_conn) {
            downlink.transport.enable_compression();
        }
    }

    /// Removes bytes that have been sent from the front of a shard connection's output.
    pub fn consume(&mut self, shard_conn: ShardConnectionId, count: usize) {
        if let Some(uplink) =
            self.uplink.as_mut().filter(|uplink| uplink.transport.id == shard_conn)
        {
            uplink.transport.consume(count);
        } else if let Some(downlink) = self.leader.shard_conns_mut().get_mut(&shard_conn) {
            downlink.consume(count);
        }
    }

    /// Ends a shard connection and the client connections on it. An unknown shard connection is
    /// ignored.
    pub fn close_shard_conn(&mut self, shard_conn: ShardConnectionId, error: ShardConnectionError) {
        if self.uplink.as_ref().is_some_and(|uplink| uplink.transport.id == shard_conn) {
            self.close_uplink(error);
        } else if let Some(closed) = self.leader.close_shard_conn(shard_conn, error) {
            self.closed.push(closed);
        }
    }

    fn close_uplink(&mut self, error: ShardConnectionError) {
        if let Some(uplink) = self.uplink.take() {
            let (closed, conns) = uplink.close(error);
            self.closed.push(closed);
            self.lose(conns);
        }
    }

    /// Takes the shard connections that have ended since the last call.
    pub fn take_closed(&mut self) -> Vec<ClosedShardConnection> {
        std::mem::take(&mut self.closed)
    }

    /// Registers a connection of this worker. Returns `false` if no brokers are available or if the
    /// local ones refuse it. A refusal by another node arrives through [`WorkerSink::on_refused`].
    pub fn connect(&mut self, now: Now, conn: ConnId, client: Client) -> bool {
        if self.departed.contains(&conn) {
            return false;
        }
        if let Some(uplink) = self.uplink.as_mut().filter(|uplink| uplink.transport.is_open) {
            uplink.connect(conn, client);
            return true;
        }
        self.leader.epoch().is_some() && self.leader.connect(now, conn, &client)
    }

    /// Executes or sends a request. If the connection's brokers are gone, it is held or dropped.
    #[inline]
    pub fn request(
        &mut self,
        now: Now,
        conn: ConnId,
        id: Option<RequestId>,
        request: Request,
        worker: &mut dyn WorkerSink,
    ) {
        let is_resumable = self.interrupt_if_lost(now, conn, worker);
        if !is_resumable {
            self.send(now, conn, id, request, worker);
        } else if let Some((id, request)) = self.resumption.on_request(conn, (id, request), worker)
        {
            self.send(now, conn, id, request, worker);
        }
    }

    /// Passes a request to the leader's node or to the local brokers. If neither can take it, a
    /// message without an acknowledgement is counted as dropped.
    #[inline]
    fn send(
        &mut self,
        now: Now,
        conn: ConnId,
        id: Option<RequestId>,
        request: Request,
        worker: &mut dyn WorkerSink,
    ) {
        let worker = &mut self.resumption.intercept(worker);
        if let Some(uplink) = &mut self.uplink {
            let is_live = is_unacknowledged(&request);
            let is_sent = uplink.request(now.instant, conn, id, request, worker);
            if is_live && !is_sent {
                count_unsent(&mut self.stats.failover, now, conn, worker);
            }
            return;
        }

        let is_served = self.leader.epoch().is_some() && self.leader.serves(conn);
        if (!is_served || self.leader.is_closed()) && is_unacknowledged(&request) {
            count_unsent(&mut self.stats.failover, now, conn, worker);
        }
        if is_served {
            self.leader.call(worker, |tenants, sink| tenants.request(now, conn, id, request, sink));
        }
    }

    /// Pauses or resumes the deliveries to a connection that can wait.
    pub fn set_paused(
        &mut self,
        now: Now,
        conn: ConnId,
        paused: bool,
        worker: &mut dyn WorkerSink,
    ) {
        let must_tell_brokers = self.resumption.set_paused(conn, paused);
        if !must_tell_brokers {
            return;
        }
        let worker = &mut self.resumption.intercept(worker);
        match &mut self.uplink {
            Some(uplink) => uplink.set_paused(conn, paused),
            None => self.leader.set_paused(now, conn, paused, worker),
        }
    }

    /// Removes a connection after its last request, also after its brokers have closed.
    pub fn disconnect(&mut self, now: Now, conn: ConnId, worker: &mut dyn WorkerSink) {
        self.interrupt_if_lost(now, conn, worker);
        match self.resumption.close(now, conn, worker) {
            Departure::After(requests) => {
                for request in requests {
                    self.send(now, conn, None, request, worker);
                }
                self.unregister(now, conn, worker);
            }
            Departure::WithBrokers => {
                self.departed.insert(conn);
            }
        }
    }

    /// Removes a connection from the brokers or the shard connection that know it.
    fn unregister(&mut self, now: Now, conn: ConnId, worker: &mut dyn WorkerSink) {
        if self.leader.serves(conn) {
            self.leader.disconnect(now, conn, &mut self.resumption.intercept(worker));
        } else if let Some(uplink) = &mut self.uplink {
            uplink.disconnect(conn, &mut self.resumption.intercept(worker));
        }
    }

    /// Handles an event of the local brokers.
    pub fn on_event(
        &mut self,
        now: Now,
        event: (TenantId, BrokerEvent),
        worker: &mut dyn WorkerSink,
    ) {
        self.leader.on_event(now, event, &mut self.resumption.intercept(worker));
    }

    /// Sends output that the local brokers have made on another worker.
    pub fn forward(&mut self, conn: ConnId, output: Output, worker: &mut dyn WorkerSink) {
        self.leader.forward(conn, output, &mut self.resumption.intercept(worker));
    }

    /// Slows down a publisher that is on another node. Other ids are ignored.
    pub fn pace(&mut self, publisher: ConnId) {
        match (publisher_on_leader(publisher), &mut self.uplink) {
            (Some(conn), Some(uplink)) => {
                uplink.transport.send(Target::SHARD_CONNECTION, &ToLeader::Pace(conn))
            }
            (Some(_), None) => {}
            (None, _) => self.leader.pace(publisher),
        }
    }

    /// Asks for the details of the remote connections in `count` slots from the slot `from`. Returns
    /// how often [`WorkerSink::on_described`] will be called, unless a shard connection ends first.
    pub fn describe(&mut self, query: u64, from: u32, count: usize) -> usize {
        self.leader.describe(query, from, count)
    }

    /// Returns the local brokers while this node leads.
    pub fn tenants(&self) -> Option<&TenantDispatcher> {
        if self.leader.epoch().is_some() { self.leader.tenants() } else { None }
    }

    /// Returns the tenant of a connection.
    pub fn tenant(&self, conn: ConnId) -> TenantId {
        match &self.uplink {
            Some(uplink) => uplink.tenant(conn).unwrap_or_default(),
            None => self.tenants().map_or(0, |tenants| tenants.tenant_of(conn)),
        }
    }

    /// Returns the memory account of a connection's tenant, or `None` for the worker's own account.
    pub fn memory_account(&self, conn: ConnId) -> Option<&Arc<MemoryAccount>> {
        match &self.uplink {
            Some(uplink) => uplink.memory_account(conn),
            None => Some(self.tenants()?.memory_account(conn)),
        }
    }

    /// Lets the local brokers delay the writes of publishes until [`Gateway::end_batch`].
    pub fn begin_batch(&mut self) {
        self.leader.begin_batch();
    }

    /// Submits the delayed writes.
    pub fn end_batch(&mut self, worker: &mut dyn WorkerSink) {
        self.leader.call(&mut self.resumption.intercept(worker), TenantDispatcher::end_batch);
    }

    /// Returns the time at which [`Gateway::on_timeout`] must be called.
    pub fn broker_deadline(&self) -> Option<Instant> {
        self.leader.tenants()?.deadline()
    }

    /// Runs the timers of the local brokers that are due.
    pub fn on_timeout(&mut self, now: Now, worker: &mut dyn WorkerSink) {
        let worker = &mut self.resumption.intercept(worker);
        self.leader.call(worker, |tenants, sink| tenants.on_timeout(now, sink));
    }

    /// See [`TenantDispatcher::post_due_timers`].
    pub fn post_due_timers(&mut self, now: Now) {
        self.leader.post_due_timers(now);
    }

    /// Returns `true` if remote connections wait for a turn, even if the brokers are congested.
    pub fn has_ready(&self) -> bool {
        self.leader.has_ready()
    }

    /// Returns the tenants whose remote connections can have a turn now.
    pub fn runnable_tenants(&self) -> impl Iterator<Item = TenantId> {
        self.leader.runnable_tenants()
    }

    /// Gives the next remote connection of a tenant a short turn, which ends early once `has_time`
    /// returns `false`. Returns `false` if none can run now.
    pub fn run_turn(
        &mut self,
        now: Now,
        tenant: TenantId,
        has_time: &mut dyn FnMut() -> bool,
        worker: &mut dyn WorkerSink,
    ) -> bool {
        self.leader.run_turn(now, tenant, has_time, &mut self.resumption.intercept(worker))
    }

    /// Ends an iteration: applies flow control, continues a failover or a handover (a planned
    /// change of the leader), completes the output of the shard connections, and closes those that
    /// have failed or timed out. Pass the bytes that have arrived to `receive` first.
    pub fn poll(&mut self, now: Now, worker: &mut dyn WorkerSink) {
        self.polled_at = Some(now.instant);
        if self.leader.is_closed() {
            // The local brokers have closed, so stop acting as the leader.
            self.set_epoch(None);
        }

        self.leader.update_flow(now, &mut self.resumption.intercept(worker));
        self.leader.poll_objects(now);
        if let Some(uplink) = &mut self.uplink {
            uplink.poll_uploads(now.instant, &mut self.resumption.intercept(worker));
        }
        self.continue_failover(now, worker);
        self.continue_handover();
        self.poll_shard_conns(now);
        self.update_memory_charge();
    }

    /// Completes the output of the shard connections, collects their counters, and closes those
    /// that have failed or timed out.
    #[inline]
    fn poll_shard_conns(&mut self, now: Now) {
        let mut failed = Vec::new();
        for (id, shard_conn) in self.leader.shard_conns_mut() {
            if let Err(error) = shard_conn.poll(now) {
                failed.push((*id, error));
            }
            self.stats.messages_sent += std::mem::take(&mut shard_conn.messages_sent);
            self.stats.deliveries_sent += std::mem::take(&mut shard_conn.deliveries_sent);
        }
        if let Some(Uplink { transport, .. }) = &mut self.uplink
            && let Err(error) = transport.poll(now, &ToLeader::KeepAlive)
        {
            failed.push((transport.id, error));
        }
        for (shard_conn, error) in failed {
            self.close_shard_conn(shard_conn, error);
        }
    }

    /// Charges the memory in steps of `CHARGE_BYTES`, so that the account rarely changes.
    #[inline]
    fn update_memory_charge(&mut self) {
        let bytes = self.leader.memory() + self.uplink.as_ref().map_or(0, Uplink::memory);
        let bytes = (bytes + self.resumption.memory()).next_multiple_of(CHARGE_BYTES);
        if self.charged_bytes != bytes {
            self.charged_bytes = bytes;
            self.account.set_usage(MemoryClass::Connections, bytes as u64);
        }
    }

    /// Returns the time at which [`Gateway::poll`] must be called.
    pub fn shard_conn_deadline(&self) -> Option<Instant> {
        let downlinks =
            self.leader.shard_conns().values().map(|shard_conn| shard_conn.transport.deadline());
        let uplink = self.uplink.as_ref().map(Uplink::deadline);
        // A shard connection can end after the poll, and its connections then need a round.
        let round = if self.leader.gate().needs_round() { self.polled_at } else { None };
        let others = [uplink, round, self.resumption.deadline(self.is_available())];
        downlinks.chain(others.into_iter().flatten()).min()
    }

    /// Runs the timers, some turns and [`Gateway::poll`], for a caller that needs no time limits.
    pub fn step(&mut self, now: Now, worker: &mut dyn WorkerSink) {
        if self.broker_deadline().is_some_and(|deadline| deadline <= now.instant) {
            self.on_timeout(now, worker);
        }
        self.begin_batch();
        for tenant in self.runnable_tenants().collect::<Vec<_>>() {
            for _ in 0..TURNS_PER_STEP {
                if !self.run_turn(now, tenant, &mut || true, worker) {
                    break;
                }
            }
        }
        self.end_batch(worker);
        self.poll(now, worker);
    }

    /// Returns `true` if another iteration must follow without waiting.
    pub fn has_work(&self) -> bool {
        !self.lost.is_empty()
            || self.can_restore()
            || self.leader.has_flow_changes()
            || self.runnable_tenants().next().is_some()
    }

    /// Returns the time at which [`Gateway::step`] must be called.
    pub fn deadline(&self) -> Option<Instant> {
        [self.broker_deadline(), self.shard_conn_deadline()].into_iter().flatten().min()
    }

    /// Returns the state and the counters.
    pub fn stats(&self) -> GatewayStats {
        let mut failover = self.stats.failover + self.resumption.stats();
        failover.dropped_messages += self.leader.dropped_messages();
        GatewayStats { remote_connections: self.leader.remote_count(), failover, ..self.stats }
    }
}
