//! One worker's way to all shards (ADR 90).
//!
//! ```text
//!  session -> request -> backlog -> route -> send -> queue of the shard -> Gateway
//!                           ^                                                |
//!                           '--------- Moved <- output <- events <-----------'
//! ```
//!
//! A request passes the backlog and the queue at once, unless it must wait there for its order or
//! for its shard. `docs/internals/cluster.md` explains both waits.
//!
//! A gateway's output cannot call a gateway, so it is queued as events. Each public method handles
//! them before it returns.
//!
//! Handling a request or an event never removes a connection. The steps look it up again after each
//! call that borrows the router, and `Connections::get_known` asserts that it is still there.

mod backlog;
mod connection;
mod direct;
mod gather;
mod order;
mod output;
mod path;
mod replica_reads;
mod request;
mod route;
mod send;
mod session;
mod shard_channels;
mod subscriptions;
#[cfg(test)]
mod tests;
mod used_shards;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{BrokerEvent, DEFAULT_TENANT_ID, SlotDispatcher, TenantDispatcher, TenantId};
use broker_api::{ConnId, Login, Now, Request, RequestId, ShardId};
use hashbrown::HashMap;
use model::budget::{MemoryAccount, MemoryBudget, MemoryClass};
use model::log_throttle::LogThrottle;

use self::connection::{Connection, ConnectionKind, Connections};
use self::direct::DirectState;
use self::path::{Context, ShardPaths};
use self::replica_reads::ReplicaReads;
pub use self::replica_reads::{PostWakeup, ReplicaWakeup};
use self::request::OutgoingRequest;
use self::shard_channels::ShardChannel;
pub use self::subscriptions::copy_subscription;
use crate::client::Client;
use crate::error::ShardConnectionError;
use crate::frame::HandoverStep;
use crate::gateway::{Gateway, GatewayStats};
use crate::placements::Placements;
use crate::push_subjects::SubscriptionIndex;
use crate::transport::{ClosedShardConnection, FrameTransport, ShardConnectionId};
use crate::uploads::UploadAccess;
use crate::worker::{Output, WorkerSink};

/// The memory of all waiting requests above which the worker reads no more clients.
const CONGESTED_BYTES: usize = 256 << 20;

/// The number of turns that one [`ShardRouter::step`] runs for each tenant.
const TURNS_PER_STEP: usize = 256;

/// The unit in which memory is charged, so that small changes do not touch the shared counters.
const CHARGE_BYTES: usize = 16 << 10;

/// The counters of a router.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardRouterStats {
    /// The number of requests that a kernel has returned, because their partition is elsewhere.
    pub moved: u64,
    /// The number of requests that have failed or were dropped, because their shard was unavailable.
    pub unavailable: u64,
    /// The number of direct routes that publishers have asked for.
    pub direct_routes_requested: u64,
    /// The number of those that have begun to carry messages.
    pub direct_routes_opened: u64,
    /// The number of messages that were published on them.
    pub direct_messages: u64,
}

/// One worker's way to all shards.
#[derive(Debug)]
pub struct ShardRouter {
    worker_index: u16,
    paths: ShardPaths,
    connections: Connections,
    /// The connection that stands for each local client, by the client's shard and id.
    proxies: HashMap<(ShardId, ConnId), ConnId>,
    placements: Placements,
    /// The recorded subscriptions of all connections.
    subscriptions: SubscriptionIndex,
    shard_channels: Vec<ShardChannel>,
    direct: DirectState,
    replica_reads: ReplicaReads,
    /// The peer connections of direct routes that end with the next poll.
    failed_peers: Vec<(ShardConnectionId, ShardConnectionError)>,
    /// The times at which the delays of backlogs end.
    delays: BTreeSet<(Instant, ConnId)>,
    /// The times at which split requests stop waiting, each with its connection and its number.
    timers: BTreeSet<(Instant, ConnId, u64)>,
    /// The times at which closed connections stop waiting for their earlier messages.
    closing: BTreeSet<(Instant, ConnId)>,
    /// The last number of a request or of a split request.
    last_id: u64,
    /// The memory of the requests that have not been sent.
    waiting_bytes: usize,
    /// The memory of the connections' subscriptions, split requests and copies of requests.
    state_bytes: usize,
    /// The time at which a shard's waiting requests or its shard channels need another poll.
    poll_at: Option<Instant>,
    /// The position of the gateway whose remote connections get the next turn.
    turn: usize,
    budget: Arc<MemoryBudget>,
    account: MemoryAccount,
    charged_bytes: usize,
    log: LogThrottle,
    stats: ShardRouterStats,
    /// The number of connections that the loss of a shard has closed, and that no gateway counts.
    closed: u64,
    /// The number of live messages that were in flight on the shard connections that have ended, or
    /// whose shard was unavailable.
    dropped_messages: u64,
}

impl ShardRouter {
    /// Creates a router that knows only shard 0 so far.
    pub fn new(worker_index: u16, dispatcher: SlotDispatcher, budget: Arc<MemoryBudget>) -> Self {
        Self {
            worker_index,
            paths: ShardPaths::new(
                worker_index,
                Gateway::new(worker_index, dispatcher, budget.clone()),
            ),
            connections: Connections::default(),
            proxies: HashMap::new(),
            placements: Placements::default(),
            subscriptions: SubscriptionIndex::default(),
            shard_channels: Vec::new(),
            direct: DirectState::default(),
            replica_reads: ReplicaReads::default(),
            failed_peers: Vec::new(),
            delays: BTreeSet::new(),
            timers: BTreeSet::new(),
            closing: BTreeSet::new(),
            last_id: 0,
            waiting_bytes: 0,
            state_bytes: 0,
            poll_at: None,
            turn: 0,
            account: MemoryAccount::new(budget.clone()),
            budget,
            charged_bytes: 0,
            log: LogThrottle::new(1),
            stats: ShardRouterStats::default(),
            closed: 0,
            dropped_messages: 0,
        }
    }

    /// Adds a data shard, before its host opens. A known shard is ignored.
    pub fn add_shard(&mut self, shard: ShardId, dispatcher: SlotDispatcher) {
        let gateway = Gateway::new(self.worker_index, dispatcher, self.budget.clone());
        self.paths.add(shard, gateway.for_shard(shard, self.paths.meta()));
    }

    /// Returns the shards in ascending order.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.paths.iter().map(|path| path.shard)
    }

    /// Returns the gateway of a shard.
    pub fn gateway(&self, shard: ShardId) -> Option<&Gateway> {
        Some(&self.paths.get(shard)?.gateway)
    }

    fn gateway_mut(&mut self, shard: ShardId) -> Option<&mut Gateway> {
        Some(&mut self.paths.get_mut(shard)?.gateway)
    }

    fn gateways(&self) -> impl Iterator<Item = &Gateway> {
        self.paths.iter().map(|path| &path.gateway)
    }

    /// Calls the gateway of a shard, and handles its output.
    fn call(
        &mut self,
        cx: &mut Context<'_>,
        shard: ShardId,
        call: impl FnOnce(&mut Gateway, &mut dyn WorkerSink),
    ) {
        self.paths.call(cx, shard, call);
        self.handle_events(cx);
    }

    /// Calls the gateway of every shard, and handles their output.
    fn call_all(&mut self, cx: &mut Context<'_>, call: impl Fn(&mut Gateway, &mut dyn WorkerSink)) {
        for at in 0..self.paths.len() {
            self.paths.call_at(cx, at, &call);
        }
        self.handle_events(cx);
    }

    /// See [`Gateway::set_epoch`].
    pub fn set_epoch(&mut self, shard: ShardId, epoch: Option<u64>) {
        if let Some(gateway) = self.gateway_mut(shard) {
            gateway.set_epoch(epoch);
        }
    }

    /// Derives the limits on the silence of new shard connections from Raft's election timeout.
    #[must_use]
    pub fn with_election_timeout(mut self, timeout: Duration) -> Self {
        self.paths.iter_mut().for_each(|path| path.gateway.set_election_timeout(timeout));
        self
    }

    /// Lets the batches of bucket streams pass through the object store, between this node and the
    /// others (ADR 178). Without this call, all batches cross the shard connections.
    pub fn enable_uploads(&mut self, access: &UploadAccess) {
        self.paths.iter_mut().for_each(|path| path.gateway.enable_uploads(access));
    }

    /// See [`Gateway::set_stalled`].
    pub fn set_stalled(&mut self, shard: ShardId, is_stalled: bool) {
        if let Some(gateway) = self.gateway_mut(shard) {
            gateway.set_stalled(is_stalled);
        }
    }

    /// See [`Gateway::start_handover_step`].
    pub fn start_handover_step(&mut self, shard: ShardId, step: HandoverStep) {
        if let Some(gateway) = self.gateway_mut(shard) {
            gateway.start_handover_step(step);
        }
    }

    /// See [`Gateway::extend_wait`].
    pub fn extend_wait(&mut self, now: Now, shard: ShardId) {
        if let Some(gateway) = self.gateway_mut(shard) {
            gateway.extend_wait(now);
        }
    }

    /// See [`Gateway::set_leader`].
    pub fn set_leader(&mut self, shard: ShardId, leader: &str) {
        if let Some(gateway) = self.gateway_mut(shard) {
            gateway.set_leader(leader);
        }
    }

    /// Returns a shard and the number of a round that its quorum must confirm. Call it until it
    /// returns `None`.
    pub fn take_confirm(&mut self) -> Option<(ShardId, u64)> {
        self.paths.iter_mut().find_map(|path| Some((path.shard, path.gateway.take_confirm()?)))
    }

    /// See [`Gateway::on_confirmed`].
    pub fn on_confirmed(
        &mut self,
        now: Now,
        shard: ShardId,
        round: u64,
        is_leader: bool,
        worker: &mut dyn WorkerSink,
    ) {
        let cx = &mut Context { now, worker };
        self.call(cx, shard, |gateway, worker| gateway.on_confirmed(round, is_leader, worker));
    }

    /// See [`Gateway::needs_shard_conn`].
    pub fn needs_shard_conn(&self, shard: ShardId) -> bool {
        self.gateway(shard).is_some_and(Gateway::needs_shard_conn)
    }

    /// Returns `true` if the kernel of a shard can be reached.
    pub fn is_shard_available(&self, shard: ShardId) -> bool {
        self.paths.is_available(shard)
    }

    /// Returns `true` if [`ShardRouter::connect`] can reach brokers for any client.
    pub fn is_available(&self) -> bool {
        self.is_shard_available(ShardId::META)
    }

    /// Returns `true` if [`ShardRouter::connect`] can reach brokers for a client with
    /// [`broker_api::ShardRouting::works_without_home`].
    pub fn is_any_available(&self) -> bool {
        let works_without_home = true;
        self.login_shard(works_without_home).is_some()
    }

    /// Returns the shard on which a new connection logs in. A data shard stands in for a Meta Service
    /// that has failed, but not for one that the node has yet to reach.
    fn login_shard(&self, works_without_home: bool) -> Option<ShardId> {
        let has_failed = self.paths.get(ShardId::META).is_some_and(|path| path.losses > 0);
        if self.is_available() {
            Some(ShardId::META)
        } else if works_without_home && has_failed {
            self.paths.any_available()
        } else {
            None
        }
    }

    /// Returns `true` if no more requests must be read from clients for now. A congested shard only
    /// stops the connections that use it.
    #[inline]
    pub fn is_congested(&self) -> bool {
        self.waiting_bytes > CONGESTED_BYTES
    }

    /// Returns `true` if a named tenant has so many waiting messages in a local kernel that its
    /// clients must not be read. Those of the default tenant make their shard congested instead.
    #[inline]
    pub fn is_tenant_congested(&self, tenant: TenantId) -> bool {
        let mut kernels = self.gateways().filter_map(Gateway::tenants);
        tenant != DEFAULT_TENANT_ID && kernels.any(|tenants| tenants.has_own_backlog(tenant))
    }

    /// See [`Gateway::dial`]. For an unknown shard, the shard connection ends at once.
    pub fn dial(&mut self, now: Now, shard: ShardId, leader: &str) -> ShardConnectionId {
        match self.gateway_mut(shard) {
            Some(gateway) => gateway.dial(now, leader),
            None => self.accept(now, shard, leader),
        }
    }

    /// See [`Gateway::accept`]. For an unknown shard, the shard connection ends at once.
    pub fn accept(&mut self, now: Now, shard: ShardId, node: &str) -> ShardConnectionId {
        if let Some(gateway) = self.gateway_mut(shard) {
            return gateway.accept(now, node);
        }
        let meta = self.paths.meta_mut();
        let shard_conn = meta.accept(now, node);
        meta.close_shard_conn(shard_conn, ShardConnectionError::NotLeader);
        shard_conn
    }

    /// See [`Gateway::receive`].
    pub fn receive(
        &mut self,
        now: Now,
        shard_conn: ShardConnectionId,
        bytes: &[u8],
        worker: &mut dyn WorkerSink,
    ) {
        let cx = &mut Context { now, worker };
        if shard_conn.is_direct() {
            self.receive_from_peer(cx, shard_conn, bytes);
            return self.handle_events(cx);
        }
        self.call(cx, shard_conn.shard(), |gateway, worker| {
            gateway.receive(now, shard_conn, bytes, worker)
        });
    }

    /// See [`Gateway::output`].
    pub fn output(&self, shard_conn: ShardConnectionId) -> &[u8] {
        if shard_conn.is_direct() {
            return self
                .direct
                .shard_conns
                .transport(shard_conn)
                .map_or(&[], FrameTransport::output);
        }
        self.gateway(shard_conn.shard()).map_or(&[], |gateway| gateway.output(shard_conn))
    }

    /// See [`Gateway::enable_compression`].
    pub fn enable_compression(&mut self, shard_conn: ShardConnectionId) {
        if let Some(gateway) = self.gateway_mut(shard_conn.shard()) {
            gateway.enable_compression(shard_conn);
        } else {
            self.direct.shard_conns.enable_compression(shard_conn);
        }
    }

    /// See [`Gateway::consume`].
    pub fn consume(&mut self, shard_conn: ShardConnectionId, count: usize) {
        if let Some(gateway) = self.gateway_mut(shard_conn.shard()) {
            gateway.consume(shard_conn, count);
        } else {
            self.direct.shard_conns.consume(shard_conn, count);
        }
    }

    /// See [`Gateway::close_shard_conn`].
    pub fn close_shard_conn(&mut self, shard_conn: ShardConnectionId, error: ShardConnectionError) {
        if let Some(gateway) = self.gateway_mut(shard_conn.shard()) {
            gateway.close_shard_conn(shard_conn, error);
        } else if shard_conn.is_direct() {
            self.failed_peers.push((shard_conn, error));
        }
    }

    /// See [`Gateway::take_closed`].
    pub fn take_closed(&mut self) -> Vec<ClosedShardConnection> {
        let of_shards = self.paths.iter_mut().flat_map(|path| path.gateway.take_closed());
        let ended: Vec<_> = of_shards.chain(self.direct.closed.drain(..)).collect();
        self.dropped_messages += ended.iter().map(|closed| closed.dropped_messages).sum::<u64>();
        ended
    }

    /// Registers a connection of this worker. See [`Gateway::connect`].
    pub fn connect(&mut self, now: Now, conn: ConnId, client: Client) -> bool {
        self.register(now, conn, client, ConnectionKind::Plain)
    }

    /// Registers a connection that survives the failover of its home. See
    /// [`Gateway::connect_resumable`].
    pub fn connect_resumable(&mut self, now: Now, conn: ConnId, client: Client) -> bool {
        self.register(now, conn, client, ConnectionKind::Resumable)
    }

    /// Connects a client to the shard on which it logs in. Returns `false` if no shard takes it.
    fn register(&mut self, now: Now, conn: ConnId, client: Client, kind: ConnectionKind) -> bool {
        let Some(shard) = self.login_shard(client.routing.works_without_home) else { return false };
        let mut connection = Connection::new(&client, shard, kind);
        let repeated_by = connection.repeater_on(shard);
        if !self.paths.connect(now, shard, conn, client, repeated_by) {
            return false;
        }
        connection.shards.entry(shard).attach(repeated_by);
        self.connections.insert(conn, connection);
        true
    }

    /// Executes or sends a request, or keeps it until its shard can take it.
    #[inline]
    pub fn request(
        &mut self,
        now: Now,
        conn: ConnId,
        id: Option<RequestId>,
        request: Request,
        worker: &mut dyn WorkerSink,
    ) {
        let cx = &mut Context { now, worker };
        self.submit(cx, conn, OutgoingRequest::new(id, request));
        self.handle_events(cx);
    }

    /// Pauses or resumes the deliveries to a connection that can wait, on all its shards.
    pub fn set_paused(
        &mut self,
        now: Now,
        conn: ConnId,
        paused: bool,
        worker: &mut dyn WorkerSink,
    ) {
        // The connection can have been refused or removed.
        let Some(connection) = self.connections.get_mut(conn) else { return };
        connection.is_paused = paused;

        let cx = &mut Context { now, worker };
        for shard in connection.shards.attached() {
            self.paths.call(cx, shard, |gateway, worker| {
                gateway.set_paused(now, conn, paused, worker);
            });
        }
        if paused {
            // Only the home can prefer the other members of a group.
            self.leave_incoming_as_member(cx, conn);
        }
        self.handle_events(cx);
    }

    /// Removes a connection after its last request, also after [`broker_api::Notice::BrokerClosed`].
    pub fn disconnect(&mut self, now: Now, conn: ConnId, worker: &mut dyn WorkerSink) {
        let cx = &mut Context { now, worker };
        if !self.keep_closed(cx, conn) {
            self.remove(cx, conn);
        }
        self.handle_events(cx);
    }

    /// Lets a local client of a shard's kernel use other shards with its login. The output for it goes
    /// to [`WorkerSink::post`]. An earlier proxy of the client ends.
    pub fn open_proxy(
        &mut self,
        now: Now,
        owner: (ShardId, ConnId),
        login: Login,
        worker: &mut dyn WorkerSink,
    ) {
        self.close_proxy(now, owner, worker);
        let conn = worker.reserve();
        let mut connection = Connection::proxy(login);
        // The publishes of a local client pass the home first, wherever that is.
        connection.routing.publishes_directly = owner.0 == connection.home();
        self.connections.insert(conn, connection);
        self.proxies.insert(owner, conn);
        self.paths.owners.insert(conn, owner);
    }

    /// Routes a request of a local client. If the client is on its home, its subscriptions here only
    /// get the output of shared consumers.
    pub fn proxy_request(
        &mut self,
        now: Now,
        owner: (ShardId, ConnId),
        id: Option<RequestId>,
        request: Request,
        worker: &mut dyn WorkerSink,
    ) {
        if let Some(conn) = self.proxies.get(&owner).copied() {
            self.request(now, conn, id, request, worker);
        }
    }

    /// Ends the proxy of a local client, if it has one.
    pub fn close_proxy(&mut self, now: Now, owner: (ShardId, ConnId), worker: &mut dyn WorkerSink) {
        if let Some(conn) = self.proxies.remove(&owner) {
            self.disconnect(now, conn, worker);
            self.paths.owners.remove(&conn);
            worker.release(conn);
        }
    }

    /// Handles an event of a shard's local brokers.
    pub fn on_event(
        &mut self,
        now: Now,
        shard: ShardId,
        event: (TenantId, BrokerEvent),
        worker: &mut dyn WorkerSink,
    ) {
        self.call(&mut Context { now, worker }, shard, |gateway, worker| {
            gateway.on_event(now, event, worker)
        });
    }

    /// Sends output that a shard's local brokers have made on another worker.
    #[inline]
    pub fn forward(
        &mut self,
        now: Now,
        shard: ShardId,
        conn: ConnId,
        output: Output,
        worker: &mut dyn WorkerSink,
    ) {
        self.call(&mut Context { now, worker }, shard, |gateway, worker| {
            gateway.forward(conn, output, worker)
        });
    }

    /// Slows down a publisher that is on another node. `source` is the shard from
    /// which the publisher's message has arrived, if it has.
    pub fn pace(&mut self, source: ShardId, publisher: ConnId) {
        if self.pace_directly(publisher) {
            return;
        }
        let is_on_leader = crate::messages::publisher_on_leader(publisher).is_some();
        for path in self.paths.iter_mut().filter(|path| !is_on_leader || path.shard == source) {
            path.gateway.pace(publisher);
        }
    }

    /// See [`Gateway::describe`].
    pub fn describe(&mut self, shard: ShardId, query: u64, from: u32, count: usize) -> usize {
        self.gateway_mut(shard).map_or(0, |gateway| gateway.describe(query, from, count))
    }

    /// Returns the gateway of a connection's home.
    #[inline]
    fn home_of(&self, conn: ConnId) -> &Gateway {
        let home =
            self.connections.get(conn).and_then(|connection| self.gateway(connection.home()));
        home.unwrap_or_else(|| self.paths.meta())
    }

    /// Returns the brokers of a connection's home while this node leads that shard.
    pub fn tenants(&self, conn: ConnId) -> Option<&TenantDispatcher> {
        self.home_of(conn).tenants()
    }

    /// Returns the tenant of a connection of this worker, or of one that a local kernel serves.
    pub fn tenant(&self, conn: ConnId) -> TenantId {
        match self.connections.get(conn).and_then(Connection::login) {
            Some(login) => login.tenant,
            None => self.gateways().map(|gateway| gateway.tenant(conn)).max().unwrap_or_default(),
        }
    }

    /// See [`Gateway::memory_account`].
    #[inline]
    pub fn memory_account(&self, conn: ConnId) -> Option<&Arc<MemoryAccount>> {
        self.home_of(conn).memory_account(conn)
    }

    /// Tells all local brokers whether this worker is overloaded.
    pub fn set_overloaded(&self, overloaded: bool) {
        self.gateways()
            .filter_map(Gateway::tenants)
            .for_each(|tenants| tenants.set_overloaded(overloaded));
    }

    /// See [`Gateway::begin_batch`].
    pub fn begin_batch(&mut self) {
        self.paths.iter_mut().for_each(|path| path.gateway.begin_batch());
    }

    /// See [`Gateway::end_batch`].
    pub fn end_batch(&mut self, now: Now, worker: &mut dyn WorkerSink) {
        self.call_all(&mut Context { now, worker }, |gateway, worker| gateway.end_batch(worker));
    }

    /// Returns the time at which [`ShardRouter::on_timeout`] must be called.
    pub fn broker_deadline(&self) -> Option<Instant> {
        self.gateways().filter_map(Gateway::broker_deadline).min()
    }

    /// Runs the timers of the local brokers that are due.
    pub fn on_timeout(&mut self, now: Now, worker: &mut dyn WorkerSink) {
        self.call_all(&mut Context { now, worker }, |gateway, worker| {
            if gateway.broker_deadline().is_some_and(|deadline| deadline <= now.instant) {
                gateway.on_timeout(now, worker);
            }
        });
    }

    /// See [`Gateway::post_due_timers`].
    pub fn post_due_timers(&mut self, now: Now) {
        self.paths.iter_mut().for_each(|path| path.gateway.post_due_timers(now));
    }

    /// See [`Gateway::runnable_tenants`]. A tenant occurs once for each shard.
    pub fn runnable_tenants(&self) -> impl Iterator<Item = TenantId> {
        self.gateways().flat_map(Gateway::runnable_tenants)
    }

    /// See [`Gateway::has_ready`].
    pub fn has_ready(&self) -> bool {
        self.gateways().any(Gateway::has_ready)
    }

    /// See [`Gateway::run_turn`]. The shards take turns.
    pub fn run_turn(
        &mut self,
        now: Now,
        tenant: TenantId,
        has_time: &mut dyn FnMut() -> bool,
        worker: &mut dyn WorkerSink,
    ) -> bool {
        let cx = &mut Context { now, worker };
        let mut has_run = false;
        for _ in 0..self.paths.len() {
            self.turn = (self.turn + 1) % self.paths.len();
            has_run = self.paths.call_at(cx, self.turn, |gateway, worker| {
                gateway.run_turn(now, tenant, has_time, worker)
            });
            if has_run {
                break;
            }
        }
        self.handle_events(cx);
        has_run
    }

    /// Ends an iteration: sends the requests that have waited, keeps the shard channels open, and
    /// polls the gateways. Pass the bytes that have arrived to [`ShardRouter::receive`] first.
    pub fn poll(&mut self, now: Now, worker: &mut dyn WorkerSink) {
        let cx = &mut Context { now, worker };
        self.poll_closing(cx);
        self.poll_direct(cx);
        self.poll_at = None;
        self.poll_paths(cx);
        self.poll_shard_channels(cx);
        self.end_delays(cx);
        self.run_timers(cx);
        self.poll_replica_reads(cx);
        self.handle_events(cx);
        self.charge();
        self.call_all(cx, |gateway, worker| gateway.poll(now, worker));
    }

    /// Asks for another poll at this time, or earlier.
    fn poll_again_at(&mut self, at: Instant) {
        self.poll_at = Some(self.poll_at.map_or(at, |other| other.min(at)));
    }

    fn charge(&mut self) {
        let bytes = self.waiting_bytes
            + self.state_bytes
            + self.connections.memory()
            + self.direct.memory()
            + self.replica_reads.memory()
            + self.placements.memory();
        let bytes = bytes.next_multiple_of(CHARGE_BYTES);
        if self.charged_bytes != bytes {
            self.charged_bytes = bytes;
            self.account.set_usage(MemoryClass::Connections, bytes as u64);
        }
    }

    /// Returns the time at which [`ShardRouter::poll`] must be called.
    pub fn shard_conn_deadline(&self) -> Option<Instant> {
        let delay = self.delays.first().map(|(at, _)| *at);
        let timer = self.timers.first().map(|(at, ..)| *at);
        let closing = self.closing.first().map(|(at, _)| *at);
        let replica_read = self.replica_reads.deadline();
        let of_router = [self.poll_at, delay, timer, closing, replica_read, self.direct.deadline()];
        self.gateways().map(Gateway::shard_conn_deadline).chain(of_router).flatten().min()
    }

    /// Runs the timers, some turns and [`ShardRouter::poll`], for a caller that needs no time
    /// limits.
    pub fn step(&mut self, now: Now, worker: &mut dyn WorkerSink) {
        self.on_timeout(now, worker);
        self.begin_batch();
        for tenant in self.runnable_tenants().collect::<BTreeSet<_>>() {
            for _ in 0..TURNS_PER_STEP {
                if !self.run_turn(now, tenant, &mut || true, worker) {
                    break;
                }
            }
        }
        self.end_batch(now, worker);
        self.poll(now, worker);
    }

    /// Returns `true` if another iteration must follow without waiting.
    pub fn has_work(&self) -> bool {
        self.paths.iter().any(|path| path.gateway.has_work() || path.has_work())
            || !self.failed_peers.is_empty()
            || self.can_unblock()
    }

    /// Returns the time at which [`ShardRouter::step`] must be called.
    pub fn deadline(&self) -> Option<Instant> {
        [self.broker_deadline(), self.shard_conn_deadline()].into_iter().flatten().min()
    }

    /// Returns the counters of all gateways. The connections are those of shard 0.
    pub fn stats(&self) -> GatewayStats {
        let mut sum = self.paths.meta().stats();
        // A connection is also restored on shard 0, but only the result at its home counts.
        sum.failover.resumed = 0;
        sum.failover.closed = self.closed;
        sum.failover.dropped_messages += self.dropped_messages;
        for other in self.gateways().skip(1).map(Gateway::stats) {
            sum.messages_sent += other.messages_sent;
            sum.deliveries_sent += other.deliveries_sent;
            sum.confirms += other.confirms;
            sum.failover = sum.failover + other.failover;
        }
        sum
    }

    /// Returns the router's own counters.
    pub fn routing_stats(&self) -> ShardRouterStats {
        self.stats
    }
}
