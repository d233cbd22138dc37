//! The sockets of a worker's shard connections, and the new connections that wait for a leader (ADR
//! 66).
//!
//! An iteration reads all shard connections first, whatever the load, and writes each of
//! them once at its end.
//!
//! A shard connection carries the requests of one worker's clients to a shard's leader on another
//! node. The router decides what is sent on it, and does no I/O itself.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use broker::{DEFAULT_TENANT_ID, TenantId};
use broker_api::ShardId;
use mio::event::Event;
use mio::{Registry, Token};
use model::log_throttle::LogThrottle;
use shard_client::{
    ClosedShardConnection, Gateway, Output, ShardConnectionError, ShardConnectionId, ShardRouter,
};
use tokio::sync::mpsc;

use crate::broker_access::BrokerApi;
use crate::shard_connection_state::{
    PeerDial, ProxyCommand, Quorum, ReplicaAccess, ShardConnectionCommand, ShardConnectionReports,
    ShardConnectionStats,
};
use crate::transport::listener::ListenerInfo;
use crate::transport::shard_connection_stream::ShardConnectionStream;
use crate::worker::Worker;
use crate::worker::event_loop::{Accepted, BACKOFF, BATCH_DELAY_MAX};
use crate::worker::scheduler::TURN;
use crate::worker_queue::WorkerMessage;

/// The first poll token of the shard connections. It is between those of connections and of
/// listeners.
const FIRST_TOKEN: usize = usize::MAX / 4;

/// The bytes that one read requests, and the number of reads per shard connection and iteration.
const READ_BYTES: usize = 128 * 1024;
const READS_PER_ITERATION: usize = 16;

/// The bytes after which a shard connection stops writing for this iteration.
const WRITE_BYTES: usize = 4 << 20;

/// The time for which a new connection waits for a leader.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Maximum number of waiting connections per worker. They also count against the connection limits.
const WAITING_MAX: usize = 65_536;

/// Maximum number of waiting connections that one iteration starts or closes.
const WAITING_PER_ITERATION: usize = 256;

/// The time for which a worker that shuts down tries to send its last requests.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The time for which it waits until other workers have read the last messages of direct routes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The shard connections of one worker.
#[derive(Debug)]
pub(super) struct WorkerShardConnections {
    sockets: BTreeMap<ShardConnectionId, ShardConnectionSocket>,
    buffer: Vec<u8>,
    shards: BTreeMap<ShardId, ShardState>,
    /// The connections that wait for a leader, each with the end of its wait.
    waiting: VecDeque<(Instant, Accepted)>,
    /// The receiver of the requests for shard connections to other workers.
    dialer: Option<mpsc::UnboundedSender<PeerDial>>,
    stats: ShardConnectionStats,
    /// The number of dropped messages that the log has reported.
    logged_drops: u64,
    log: LogThrottle,
}

/// A worker's state of one shard outside its router.
#[derive(Debug)]
struct ShardState {
    quorum: Option<Quorum>,
    reports: Arc<ShardConnectionReports>,
    /// The number of shard connections that were attached since the last report.
    attached_since_report: u32,
}

impl ShardState {
    fn new(reports: Arc<ShardConnectionReports>) -> Self {
        Self { quorum: None, reports, attached_since_report: 0 }
    }
}

#[derive(Debug)]
struct ShardConnectionSocket {
    stream: ShardConnectionStream,
    token: Token,
    /// The socket may have unread bytes.
    is_readable: bool,
    /// The peer has closed its side, so a short read does not mean that the socket is drained.
    has_hangup: bool,
    /// The last write would have blocked.
    is_blocked: bool,
}

impl WorkerShardConnections {
    pub(super) fn new(reports: Arc<ShardConnectionReports>) -> Self {
        Self {
            sockets: BTreeMap::new(),
            buffer: vec![0; READ_BYTES],
            shards: BTreeMap::from([(ShardId::META, ShardState::new(reports))]),
            waiting: VecDeque::new(),
            dialer: None,
            stats: ShardConnectionStats::default(),
            logged_drops: 0,
            log: LogThrottle::new(1),
        }
    }

    /// Starts to poll the stream of a new shard connection, which ends if that fails.
    fn add_socket(
        &mut self,
        id: ShardConnectionId,
        mut stream: ShardConnectionStream,
        registry: &Registry,
        router: &mut ShardRouter,
    ) {
        self.stats.shard_conns_opened += 1;
        let token = Token(FIRST_TOKEN + id.0 as usize % FIRST_TOKEN);
        if let Err(error) = stream.register(registry, token) {
            router.close_shard_conn(id, ShardConnectionError::Io(error.to_string()));
            return;
        }

        if stream.compresses() {
            router.enable_compression(id);
        }

        // Start as readable, because the TLS connection can already hold the first frames.
        let socket = ShardConnectionSocket {
            stream,
            token,
            is_readable: true,
            has_hangup: false,
            is_blocked: false,
        };
        self.sockets.insert(id, socket);
    }

    /// Records a readiness event. Returns `false` if it is not for a shard connection.
    pub(super) fn on_event(&mut self, event: &Event) -> bool {
        if event.token().0 < FIRST_TOKEN {
            return false;
        }
        if let Some(socket) = self.sockets.values_mut().find(|socket| socket.token == event.token())
        {
            socket.has_hangup |= event.is_read_closed() || event.is_error();
            socket.is_readable |= event.is_readable() || socket.has_hangup;
            socket.is_blocked &= !event.is_writable();
        }
        true
    }

    /// Writes the output of all shard connections, and closes the sockets of those that have ended.
    fn write(&mut self, router: &mut ShardRouter) {
        for (id, socket) in self.sockets.iter_mut().filter(|(_, socket)| !socket.is_blocked) {
            match socket.write(*id, router, &mut self.stats.bytes_sent) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => socket.is_blocked = true,
                Err(error) => {
                    router.close_shard_conn(*id, ShardConnectionError::Io(error.to_string()))
                }
            }
        }

        for closed in router.take_closed() {
            self.on_closed(closed);
        }
    }

    /// Closes the socket of a shard connection that has ended, and logs the reason.
    fn on_closed(&mut self, closed: ClosedShardConnection) {
        let ClosedShardConnection {
            shard_conn,
            peer,
            error,
            was_open,
            connections,
            dropped_messages,
        } = closed;
        self.sockets.remove(&shard_conn);
        if was_open {
            self.stats.shard_conns_lost += 1;
        }

        // A version mismatch needs an operator, so warn of it even if no client is affected.
        let is_version_mismatch = matches!(error, ShardConnectionError::Version(_));
        if shard_conn.is_direct() && connections > 0 {
            tracing::warn!(
                node = %peer,
                routes = connections,
                dropped_messages,
                "a peer connection of direct routes has ended, and the live messages in flight on \
                 it are lost: {error}"
            );
        } else if connections > 0 || dropped_messages > 0 || is_version_mismatch {
            tracing::warn!(
                node = %peer,
                connections,
                dropped_messages,
                "shard connection ended while it had clients: {error}"
            );
        } else if was_open {
            tracing::info!(node = %peer, "shard connection ended: {error}");
        } else {
            tracing::debug!(node = %peer, "shard connection was not opened: {error}");
        }
    }

    /// Logs newly dropped messages, and updates this worker's report for each shard.
    fn report(&mut self, unix_ms: i64, worker: u16, router: &ShardRouter) {
        let router_stats = router.stats();
        let routing = router.routing_stats();
        let dropped = router_stats.failover.dropped_messages - self.logged_drops;
        if dropped > 0 && self.log.admit(unix_ms).is_some() {
            self.logged_drops += dropped;
            tracing::warn!(
                worker,
                "a change of the leader or a broken link has dropped up to {dropped} live messages"
            );
        }

        let stats = ShardConnectionStats {
            moved_requests: routing.moved,
            unavailable_requests: routing.unavailable,
            direct_routes_requested: routing.direct_routes_requested,
            direct_routes_opened: routing.direct_routes_opened,
            direct_messages: routing.direct_messages,
            shard_conns: self.sockets.len() as u64,
            remote_connections: router_stats.remote_connections as u64,
            waiting_connections: self.waiting.len() as u64,
            messages_sent: router_stats.messages_sent,
            deliveries_sent: router_stats.deliveries_sent,
            confirms: router_stats.confirms,
            failover: router_stats.failover,
            ..self.stats
        };

        for (shard, state) in &mut self.shards {
            let Some(mut report) = state.reports.of(worker) else { continue };
            // Signal the loss of the shard connection, so that a new one is dialed. One that was
            // attached and lost since the last report counts too.
            let had_shard_conn = report.is_connected_to_leader || state.attached_since_report > 0;
            report.stats = stats;
            report.attaching -= std::mem::take(&mut state.attached_since_report);
            report.is_available = router.is_shard_available(*shard);
            report.completed_step =
                router.gateway(*shard).and_then(Gateway::completed_handover_step);
            report.is_connected_to_leader = !router.needs_shard_conn(*shard);
            if had_shard_conn && !report.is_connected_to_leader {
                state.reports.changed.notify_one();
            }
        }
    }
}

impl ShardConnectionSocket {
    /// Returns `true` if the socket has accepted all output of its shard connection.
    fn has_sent_all(&self, id: ShardConnectionId, router: &ShardRouter) -> bool {
        !self.is_blocked && router.output(id).is_empty()
    }

    /// Writes the router's output, up to about [`WRITE_BYTES`], and adds its size to `sent`.
    fn write(
        &mut self,
        id: ShardConnectionId,
        router: &mut ShardRouter,
        sent: &mut u64,
    ) -> io::Result<()> {
        let mut budget = WRITE_BYTES;
        while budget > 0 && !router.output(id).is_empty() {
            let count = self.stream.write(router.output(id))?;
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            router.consume(id, count);
            budget = budget.saturating_sub(count);
            *sent += count as u64;
        }
        self.stream.flush()
    }
}

impl<R: BrokerApi> Worker<R> {
    /// Makes this worker one of a cluster node.
    pub(crate) fn enable_shard_conns(&mut self, reports: Arc<ShardConnectionReports>) {
        self.shard_conns = Some(Box::new(WorkerShardConnections::new(reports)));
        self.table.shard_conns = Some(Box::default());
    }

    /// Handles a message from the worker queue that concerns the shard router. Returns any other
    /// message, which the caller must handle. A single node has no router, so it gets all back.
    #[inline]
    pub(super) fn on_shard_conn_message(
        &mut self,
        message: WorkerMessage<R::Completion>,
    ) -> Option<WorkerMessage<R::Completion>> {
        let Some(router) = self.broker.router() else { return Some(message) };
        let now = self.now;
        let table = &mut self.table;

        match message {
            WorkerMessage::Deliver(conn, delivery) => {
                router.forward(now, ShardId::META, conn, Output::Delivery(delivery), table);
            }
            WorkerMessage::Reply(conn, token, reply) => {
                router.forward(now, ShardId::META, conn, Output::Reply(token, *reply), table);
            }
            WorkerMessage::Notice(conn, notice) => {
                router.forward(now, ShardId::META, conn, Output::Notice(notice), table);
            }
            WorkerMessage::Query(query) => table.begin_query(query, router),
            WorkerMessage::ShardOutput(shard, conn, output) => {
                router.forward(now, shard, conn, output, table);
            }
            WorkerMessage::ShardEvent(shard, tenant, event) => {
                router.on_event(now, shard, (tenant, *event), table);
            }
            WorkerMessage::ShardConnection(shard, command) => {
                self.on_shard_conn_command(shard, *command)
            }
            other @ (WorkerMessage::Completion(_)
            | WorkerMessage::Adopt(..)
            | WorkerMessage::Pace(_)
            | WorkerMessage::Evict(..)
            | WorkerMessage::Connected(_)
            | WorkerMessage::Disconnected(_)
            | WorkerMessage::Trace(..)) => return Some(other),
        }
        None
    }

    /// Applies a command for `shard` to this worker's router and sockets. `Accept` and `AcceptPeer`
    /// bring a socket that another node has dialed, and `Attach` and `AttachPeer` one that this
    /// node has dialed.
    fn on_shard_conn_command(&mut self, shard: ShardId, command: ShardConnectionCommand) {
        let (Some(shard_conns), Some(router)) = (&mut self.shard_conns, self.broker.router())
        else {
            return;
        };

        match command {
            ShardConnectionCommand::Accept(node, stream) => {
                let id = router.accept(self.now, shard, &node);
                shard_conns.add_socket(id, stream, self.poll.registry(), router);
            }
            ShardConnectionCommand::Attach(leader, stream) => {
                shard_conns
                    .shards
                    .entry(shard)
                    .and_modify(|state| state.attached_since_report += 1);
                let id = router.dial(self.now, shard, &leader);
                shard_conns.add_socket(id, stream, self.poll.registry(), router);
            }
            ShardConnectionCommand::AcceptPeer(node, stream) => {
                let id = router.accept_peer(self.now, &node);
                shard_conns.add_socket(id, stream, self.poll.registry(), router);
            }
            ShardConnectionCommand::AttachPeer(id, stream) if router.is_dialing(id) => {
                shard_conns.add_socket(id, stream, self.poll.registry(), router);
            }
            // The router no longer waits for this stream.
            ShardConnectionCommand::AttachPeer(..) => {}
            ShardConnectionCommand::EnableDirect(node, dialer) => {
                shard_conns.dialer = Some(dialer);
                router.enable_direct_routes(&node);
            }
            ShardConnectionCommand::EnableReplicaReads(ReplicaAccess(replicas, post)) => {
                router.enable_replica_reads(replicas, post);
            }
            ShardConnectionCommand::ReplicaWakeup(wakeup) => {
                router.on_replica_wakeup(self.now, wakeup, &mut self.table);
            }
            ShardConnectionCommand::EnableUploads(access) => router.enable_uploads(&access),
            // The poll at the end of this iteration finds the result.
            ShardConnectionCommand::UploadWakeup => {}
            ShardConnectionCommand::Leader(leader) => router.set_leader(shard, &leader),
            ShardConnectionCommand::ExtendWait => router.extend_wait(self.now, shard),
            ShardConnectionCommand::Epoch(epoch) => {
                let (epoch, quorum) = epoch.unzip();
                shard_conns.shards.entry(shard).and_modify(|state| state.quorum = quorum);
                router.set_epoch(shard, epoch);
            }
            ShardConnectionCommand::Handover(step) => router.start_handover_step(shard, step),
            ShardConnectionCommand::Confirmed { round, is_leader } => {
                router.on_confirmed(self.now, shard, round, is_leader, &mut self.table);
            }
            ShardConnectionCommand::AddShard(dispatcher, reports) => {
                shard_conns.shards.insert(shard, ShardState::new(reports));
                router.add_shard(shard, *dispatcher);
            }
            ShardConnectionCommand::Proxy(conn, command) => {
                let now = self.now;
                let owner = (shard, conn);
                let table = &mut self.table;
                match command {
                    ProxyCommand::Open(login) => router.open_proxy(now, owner, login, table),
                    ProxyCommand::Request(id, request) => {
                        router.proxy_request(now, owner, id, request, table);
                    }
                    ProxyCommand::Close => router.close_proxy(now, owner, table),
                }
            }
        }
    }

    /// Keeps a new connection until the brokers can be reached, or returns it if they can be now.
    pub(super) fn defer_if_leaderless(&mut self, accepted: Accepted) -> Option<Accepted> {
        let (Some(shard_conns), Some(router)) = (&mut self.shard_conns, self.broker.router())
        else {
            return Some(accepted);
        };

        let protocol = self.table.shared.settings.protocols.get(accepted.info.protocol);
        let works_without_home =
            protocol.is_some_and(|protocol| protocol.shard_routing().works_without_home);
        if router.is_available() || (works_without_home && router.is_any_available()) {
            return Some(accepted);
        }

        if shard_conns.waiting.len() < WAITING_MAX {
            shard_conns.waiting.push_back((self.now.instant + WAIT_MAX, accepted));
        } else {
            self.expire_waiting(accepted.info);
        }
        None
    }

    fn expire_waiting(&mut self, info: ListenerInfo) {
        if let Some(shard_conns) = &mut self.shard_conns {
            shard_conns.stats.expired_connections += 1;
        }
        self.table.shared.counters.rejected.fetch_add(1, Ordering::Relaxed);
        self.release_admission(info.admission);
        if let Some(suppressed) = self.log.admit(self.now.unix_ms) {
            tracing::warn!(
                suppressed,
                "closed a new connection: the cluster has no reachable leader"
            );
        }
    }

    /// Starts the waiting connections if the brokers can be reached, and closes those that expire.
    fn resume_waiting(&mut self) {
        for _ in 0..WAITING_PER_ITERATION {
            let (Some(shard_conns), Some(router)) = (&mut self.shard_conns, self.broker.router())
            else {
                return;
            };
            let is_available = router.is_available();
            let now = self.now.instant;
            match shard_conns.waiting.pop_front_if(|(until, _)| is_available || *until <= now) {
                Some((_, Accepted { stream, info, bridged })) if is_available => {
                    self.adopt(stream, info, bridged);
                }
                Some((_, Accepted { info, .. })) => self.expire_waiting(info),
                None => return,
            }
        }
    }

    /// Holds the output of each local kernel whose quorum is silent, also after a pause of this
    /// process.
    pub(super) fn check_quorums(&mut self) {
        let (Some(shard_conns), Some(router)) = (&self.shard_conns, self.broker.router()) else {
            return;
        };
        for (shard, state) in &shard_conns.shards {
            if let Some(quorum) = &state.quorum {
                router.set_stalled(*shard, !(quorum.is_present)());
            }
        }
    }

    /// Reads all shard connections.
    pub(super) fn read_shard_conns(&mut self) {
        let (Some(shard_conns), Some(router)) = (&mut self.shard_conns, self.broker.router())
        else {
            return;
        };

        // A shard connection that stays silent past its deadline is closed. A poll reports only a
        // limited number of readable sockets, so read all of them when a deadline is due.
        let is_deadline_due =
            router.shard_conn_deadline().is_some_and(|deadline| deadline <= self.now.instant);
        let readable =
            shard_conns.sockets.iter().filter(|(_, socket)| socket.is_readable || is_deadline_due);
        for id in readable.map(|(id, _)| *id).collect::<Vec<_>>() {
            for _ in 0..READS_PER_ITERATION {
                self.table.delivered = 0;
                let has_more = self.read_shard_conn(id);
                // The output of all tenants shares the shard connection, so it cannot wait for their
                // turns. The inboxes that turns have left count only if they can have grown.
                if self.table.should_drain() && self.table.delivered > 0 {
                    self.drain_all_inboxes();
                } else if self.table.should_drain() {
                    self.drain_inboxes(None);
                }
                if !has_more || Instant::now() >= self.now.instant + TURN {
                    break;
                }
            }
        }
    }

    /// Reads a shard connection once. Returns `true` if it may have more bytes.
    fn read_shard_conn(&mut self, id: ShardConnectionId) -> bool {
        let (Some(shard_conns), Some(router)) = (&mut self.shard_conns, self.broker.router())
        else {
            return false;
        };
        let Some(socket) = shard_conns.sockets.get_mut(&id) else { return false };
        if let Some(table) = &mut self.table.shard_conns {
            // Record the shard being read. If its deliveries reach a slow subscriber, the request
            // to slow down their publisher goes back to this shard.
            table.reading = id.shard();
        }

        let read = socket.stream.read(&mut shard_conns.buffer, &mut |bytes| {
            shard_conns.stats.bytes_received += bytes.len() as u64;
            router.receive(self.now, id, bytes, &mut self.table);
        });

        socket.is_readable = false;
        match read {
            Ok(0) => router.close_shard_conn(id, ShardConnectionError::Ended),
            // Read again if the buffer was filled, or to see the end of the stream after a hangup.
            // Otherwise the socket is drained, and the poll reports the next byte.
            Ok(count) => socket.is_readable = count == READ_BYTES || socket.has_hangup,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => socket.is_readable = true,
            Err(error) => router.close_shard_conn(id, ShardConnectionError::Io(error.to_string())),
        }
        socket.is_readable
    }

    /// Starts waiting connections, and schedules the tenants whose remote connections have requests.
    pub(super) fn schedule_remote(&mut self) {
        self.resume_waiting();
        let Some(router) = self.broker.router() else { return };
        for tenant in router.runnable_tenants() {
            self.scheduler.work(tenant);
        }
    }

    /// Executes the requests of a tenant's remote connections for at most `time_left`. Returns the
    /// rest of that time if the turn has ended first.
    pub(super) fn run_remote(&mut self, tenant: TenantId, time_left: Duration) -> Option<Duration> {
        let has_requests = self.broker.router()?.runnable_tenants().any(|other| other == tenant);
        if !has_requests || self.table.is_congested(tenant) {
            return None;
        }

        let mut now = Instant::now();
        let ends_at = now + time_left;
        let mut batch_due = now + BATCH_DELAY_MAX;
        self.broker.begin_batch();
        while now < ends_at
            && !self.turn.is_over_at(now)
            && let Some(router) = self.broker.router()
        {
            let has_time = &mut || !self.turn.is_over_at(Instant::now());
            let has_run = router.run_turn(self.now, tenant, has_time, &mut self.table);
            if !has_run {
                self.broker.end_batch(&mut self.table);
                return None;
            }
            if self.table.should_drain() {
                self.drain_inboxes(None);
            }

            // End a long batch of writes early, so that its first requests do not wait too long.
            now = Instant::now();
            if now >= batch_due {
                self.broker.end_batch(&mut self.table);
                self.broker.begin_batch();
                batch_due = now + BATCH_DELAY_MAX;
            }
        }
        self.broker.end_batch(&mut self.table);
        (now < ends_at).then(|| ends_at - now)
    }

    /// Ends an iteration: carries out what the router has asked for (confirmations of leadership
    /// and new peer connections), writes its output to the sockets, and updates the reports.
    pub(super) fn write_shard_conns(&mut self) {
        let (Some(shard_conns), Some(router)) = (&mut self.shard_conns, self.broker.router())
        else {
            return;
        };

        // Slow down the publishers that have no socket on this worker, each only once.
        if let Some(table) = &mut self.table.shard_conns {
            table.paced.sort_unstable();
            table.paced.dedup();
            for (source, publisher) in table.paced.drain(..) {
                router.pace(source, publisher);
            }
        }

        router.poll(self.now, &mut self.table);
        // Ask the quorum of each shard with waiting answers whether this node still leads it.
        while let Some((shard, round)) = router.take_confirm() {
            if let Some(state) = shard_conns.shards.get(&shard)
                && let Some(quorum) = &state.quorum
            {
                self.table.confirm(quorum, shard, round);
            }
        }
        while let Some((shard_conn, to)) = router.take_dial()
            && let Some(dialer) = &shard_conns.dialer
        {
            // Request a peer connection. Sending fails only at shutdown, when none is needed.
            let _ = dialer.send(PeerDial { to, worker: self.table.worker, shard_conn });
        }

        shard_conns.write(router);
        shard_conns.report(self.now.unix_ms, self.table.worker, router);
        self.table.finish_queries(|conn| router.tenant(conn));
    }

    /// Shortens the poll timeout to the next work of the shard connections.
    pub(super) fn shard_conn_timeout(&mut self, timeout: Option<Duration>) -> Option<Duration> {
        let (Some(shard_conns), Some(router)) = (&self.shard_conns, self.broker.router()) else {
            return timeout;
        };

        let is_busy = |(id, socket): (&ShardConnectionId, &ShardConnectionSocket)| {
            socket.is_readable || (!socket.is_blocked && !router.output(*id).is_empty())
        };
        // Work that belongs to no tenant waits with that of the default tenant.
        let mut tenants = router.runnable_tenants().peekable();
        let is_congested = match tenants.peek() {
            Some(_) => tenants.all(|tenant| self.table.is_congested(tenant)),
            None => self.table.is_congested(DEFAULT_TENANT_ID),
        };
        let can_admit_waiting = router.is_available() && !shard_conns.waiting.is_empty();
        let can_run_router = router.has_work() && !is_congested;
        if can_admit_waiting || can_run_router || shard_conns.sockets.iter().any(is_busy) {
            return Some(Duration::ZERO);
        }

        // Any work that remains is held up by congestion. `has_work` leaves out the clients of
        // other nodes that wait for congested brokers, which `has_ready` reports.
        let is_held_up = router.has_work() || router.has_ready();
        let until_work = if is_held_up {
            Some(BACKOFF)
        } else {
            let leader_wait_ends_at = shard_conns.waiting.front().map(|(until, _)| *until);
            let deadlines =
                [router.shard_conn_deadline(), leader_wait_ends_at, self.table.query_deadline()];
            let next = deadlines.into_iter().flatten().min();
            next.map(|next| next.saturating_duration_since(Instant::now()))
        };
        [timeout, until_work].into_iter().flatten().min()
    }

    /// Sends the last requests of the closed connections before the worker stops.
    pub(super) fn flush_shard_conns(&mut self) {
        let (Some(shard_conns), Some(router)) = (&mut self.shard_conns, self.broker.router())
        else {
            return;
        };
        router.remove_closed(self.now, &mut self.table);

        let started_at = Instant::now();
        loop {
            // The poll no longer runs, so each pass tries the blocked sockets again.
            for socket in shard_conns.sockets.values_mut() {
                socket.is_blocked = false;
            }
            shard_conns.write(router);

            let elapsed = started_at.elapsed();
            // A direct route carries live messages straight to a worker of another node. Closing
            // its socket could discard bytes in flight, so keep it until the other end has closed
            // too, or until the timeout.
            shard_conns.sockets.retain(|id, socket| {
                if !id.is_direct() {
                    return true;
                }
                if elapsed >= DRAIN_TIMEOUT {
                    return false;
                }
                let has_drained = socket.has_sent_all(*id, router)
                    && socket.stream.finish(&mut shard_conns.buffer);
                !has_drained
            });

            // Stop once all sockets of direct routes are gone, and the others are flushed or timed
            // out.
            let is_done = |(id, socket): (&ShardConnectionId, &ShardConnectionSocket)| {
                !id.is_direct() && (socket.has_sent_all(*id, router) || elapsed >= FLUSH_TIMEOUT)
            };
            if shard_conns.sockets.iter().all(is_done) {
                return;
            }
            std::thread::sleep(BACKOFF);
        }
    }
}
