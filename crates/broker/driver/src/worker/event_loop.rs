//! The event loop of a worker: polling, accepting, timers, shedding and shutdown.
//!
//! A slot is the index of a connection in this worker's table. The connection's inbox holds the
//! broker's output, and draining it passes that output to the session. In lame duck mode, the
//! worker disconnects its clients gradually.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use broker::{ConnectionSink, TenantId};
use broker_api::{Close, Notice, Outbox};
use mio::event::Event;
use mio::{Events, Token};
use model::budget::PressureLevel;

use crate::broker_access::BrokerApi;
use crate::clock::read_clocks;
use crate::connection::Connection;
use crate::limits::connections::Admission;
use crate::limits::overload::OverloadLevel;
use crate::shared::Settings;
use crate::telemetry::metrics::{ProtocolTotals, add};
use crate::transport::close::CloseReason;
use crate::transport::listener::ListenerInfo;
use crate::transport::socket::Socket;
use crate::transport::state::{BridgedPeer, SocketAddrs, TransportState};
use crate::transport::tls::{Tls, with_alpn};
use crate::worker::Worker;
use crate::worker::acceptor::Acceptor;
use crate::worker_queue::{MESSAGE_OVERHEAD, WAKE, WorkerMessage};

/// Maximum number of events per poll.
pub(super) const EVENTS: usize = 256;

/// Maximum number of connection timers that fire per iteration.
const TIMERS_PER_ITERATION: usize = 512;

/// The time after which the collected publishes are submitted, although more connections are ready.
pub(super) const BATCH_DELAY_MAX: Duration = Duration::from_millis(2);

/// Poll timeout while the worker must not read.
pub(super) const BACKOFF: Duration = Duration::from_millis(1);

/// Time that clients have at shutdown to read their remaining output.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Time that clients have at shutdown to close their side.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);

/// Whether an iteration may wait for events.
#[derive(Clone, Copy, Debug)]
pub(super) enum PollMode {
    Blocking,
    #[cfg(feature = "memory-transport")]
    NonBlocking,
}

/// A connection that has been accepted but not started.
#[derive(Debug)]
pub(super) struct Accepted {
    pub(super) stream: Socket,
    pub(super) info: ListenerInfo,
    pub(super) bridged: Option<Box<BridgedPeer>>,
}

impl<R: BrokerApi> Worker<R> {
    /// Runs the event loop until the server shuts down.
    pub(crate) fn run(mut self) {
        // After a panic the broker's state may be inconsistent, so abort. Committed data is safe on
        // disk.
        if catch_unwind(AssertUnwindSafe(|| self.event_loop())).is_err() {
            tracing::error!("I/O worker panicked; aborting the server");
            std::process::abort();
        }
    }

    fn event_loop(&mut self) {
        let mut events = Events::with_capacity(EVENTS);
        while self.iterate(&mut events, PollMode::Blocking) {}
    }

    /// Runs one iteration of the event loop. Returns `false` once the worker has shut down.
    pub(super) fn iterate(&mut self, events: &mut Events, mode: PollMode) -> bool {
        self.refresh_default_account();

        let timeout = match mode {
            PollMode::Blocking => self.timeout(),
            #[cfg(feature = "memory-transport")]
            PollMode::NonBlocking => Some(Duration::ZERO),
        };
        #[cfg(feature = "cluster")]
        let timeout = self.shard_conn_timeout(timeout);
        #[cfg(feature = "memory-transport")]
        let timeout = self.before_memory_poll(timeout);

        self.table.shared.counters.end_iteration(self.table.worker);
        let poll_start = Instant::now();
        match self.poll.poll(events, timeout) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return true,
            Err(error) => {
                tracing::error!(%error, "failed to poll sockets; retrying");
                std::thread::sleep(BACKOFF);
            }
        }

        self.begin_iteration(poll_start);
        for event in events.iter() {
            self.on_event(event);
        }
        #[cfg(feature = "memory-transport")]
        self.poll_memory();

        self.close_unwanted_connections();
        self.accept();
        self.run_timers();
        self.receive();
        #[cfg(feature = "cluster")]
        self.read_shard_conns();
        #[cfg(feature = "cluster")]
        self.schedule_remote();
        self.run_turns();
        #[cfg(feature = "cluster")]
        self.write_shard_conns();
        self.table.flush_to_worker_queues();

        let is_shutting_down = self.table.shared.draining.load(Ordering::Acquire);
        let has_finished_drain = is_shutting_down && self.continue_drain();
        if has_finished_drain {
            self.close_all();
            #[cfg(feature = "cluster")]
            self.flush_shard_conns();
            return false;
        }
        true
    }

    /// Closes the connections that must go: for the memory of their incomplete frames, because of
    /// lame duck mode, or because their certificates are no longer valid.
    #[inline]
    fn close_unwanted_connections(&mut self) {
        self.shed_incomplete();
        self.check_lame_duck();
        if !self.stopping.is_empty() {
            self.end_stopped_connections();
        }
        if self.revocation.due.is_some_and(|due| due <= self.now.instant) {
            self.close_revoked();
        }
    }

    /// Repeats the notice of the shutdown for the connections that have waited for their replies.
    #[cold]
    fn end_stopped_connections(&mut self) {
        let slab = &mut self.table.slab;
        let in_flight_of =
            |slot| slab.get(slot).expect("a closed connection does not stop").in_flight;
        for slot in self.stopping.take_due(self.now.instant, in_flight_of) {
            let conn = self.id(slot);
            self.table.notice(conn, Notice::Draining);
        }
    }

    /// Looks up the memory account of the default tenant, to which new connections are charged.
    #[inline]
    fn refresh_default_account(&mut self) {
        // The broker returns that account for an id that no connection has.
        let unused_id =
            broker_api::ConnId { worker: self.table.worker, slot: u32::MAX, generation: 0 };
        self.table.set_default_account(self.broker.memory_account(unused_id));
    }

    /// Updates the time and the overload state after the poll that began at `poll_start`.
    #[inline]
    fn begin_iteration(&mut self, poll_start: Instant) {
        self.table.worker_queues.set_awake(self.table.worker);
        let busy = poll_start.saturating_duration_since(self.now.instant);
        self.now = read_clocks();
        let idle = self.now.instant.saturating_duration_since(poll_start);
        // A new connection starts in the default tenant, so it waits for a whole pass of that
        // tenant. The passes of other tenants do not make the worker overloaded.
        self.unrecorded_time += busy;
        if !self.scheduler.is_default_tenant_behind() {
            self.latency.record(std::mem::take(&mut self.unrecorded_time), idle);
        }

        self.tls_handshake_steps = 0;
        self.table.begin_iteration(self.now);
        #[cfg(feature = "cluster")]
        self.check_quorums();
        self.table.shared.counters.begin_iteration(self.table.worker, self.now.instant);

        let level = self.table.check_memory();
        self.update_load(level);
        self.shed();
    }

    /// Updates the overload level from the loop latency. High memory pressure does not change the
    /// level, but also lowers the limits for transient messages.
    fn update_load(&mut self, memory_pressure: PressureLevel) {
        let before = self.load;
        let after = self.latency.load();
        // Each level names the work that is reduced from there on. `Transient` lowers the limits
        // for transient messages, and `Retained` makes the broker defer retained messages.
        self.table.is_overloaded =
            after >= OverloadLevel::Transient || memory_pressure >= PressureLevel::RejectPublishes;
        if before == after {
            return;
        }

        self.load = after;
        self.table.shared.loads.set(self.table.worker, after);
        let was_deferring_retained = before >= OverloadLevel::Retained;
        let defers_retained = after >= OverloadLevel::Retained;
        if defers_retained != was_deferring_retained {
            self.broker.set_overloaded(defers_retained);
        }

        // Log only the start and the end of an overload.
        if before == OverloadLevel::Normal || after == OverloadLevel::Normal {
            tracing::info!(
                worker = self.table.worker,
                "overload level changed from {before:?} to {after:?}"
            );
        }
    }

    /// Returns the poll timeout, or `None` to wait indefinitely.
    pub(super) fn timeout(&self) -> Option<Duration> {
        let can_accept_now =
            self.acceptor.as_ref().is_some_and(Acceptor::is_ready) && self.can_accept();
        let has_unsorted_work = !self.table.with_inbox.is_empty() || !self.table.ready.is_empty();
        if has_unsorted_work || can_accept_now || self.announcement.is_pending() {
            return Some(Duration::ZERO);
        }
        // From this call on, a message in the queue of this worker wakes it.
        let is_queue_empty = self.table.worker_queues.may_sleep(self.table.worker);
        if !is_queue_empty {
            return Some(Duration::ZERO);
        }
        if !self.scheduler.tenants().is_empty() {
            let can_run = self.scheduler.can_run(|tenant| self.is_congested(tenant));
            return Some(if can_run { Duration::ZERO } else { BACKOFF });
        }
        let is_shutting_down = self.draining.is_some();
        if is_shutting_down || !self.stopping.is_empty() {
            // Wake up regularly to check whether the connections have finished.
            return Some(BACKOFF);
        }

        let next = self.earliest_deadline()?;
        Some(next.saturating_duration_since(Instant::now()))
    }

    /// Returns the earliest time at which the worker has work without a new event.
    #[inline]
    fn earliest_deadline(&self) -> Option<Instant> {
        let accept_retry_at = self.acceptor.as_ref().and_then(Acceptor::retry_at);
        let table = &self.table;
        let incomplete_frames_check_at =
            table.incomplete_check_interval().map(|interval| self.now.instant + interval);
        let deadlines = [
            table.timers.next(),
            table.rate_limiters.next(),
            self.broker.deadline(),
            accept_retry_at,
            incomplete_frames_check_at,
            self.revocation.due,
            self.traffic_rounds.due,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Records a readiness event and queues its connection.
    fn on_event(&mut self, event: &Event) {
        let Token(token) = event.token();
        // The acceptor and the shard connections record the events of their own sockets.
        if event.token() == WAKE
            || self.acceptor.as_mut().is_some_and(|acceptor| acceptor.on_event(event.token()))
        {
            return;
        }
        #[cfg(feature = "cluster")]
        if self.shard_conns.as_mut().is_some_and(|shard_conns| shard_conns.on_event(event)) {
            return;
        }

        let Ok(slot) = u32::try_from(token) else { return };
        let Some(connection) = self.table.slab.get(slot) else { return };
        if event.is_readable() || event.is_read_closed() || event.is_error() {
            connection.readable = true;
        }
        if event.is_read_closed() {
            connection.hangup = true;
        }
        if event.is_writable() || event.is_write_closed() {
            connection.blocked = false;
        }
        if event.is_error() || (event.is_read_closed() && event.is_write_closed()) {
            connection.broken = true;
        }
        self.table.queue(slot);
    }

    /// Accepts the waiting connections, and passes each to the worker that will own it.
    fn accept(&mut self) {
        if !self.acceptor.as_ref().is_some_and(Acceptor::has_waiting) || !self.can_accept() {
            return;
        }

        let Some(acceptor) = &mut self.acceptor else { return };
        let mut for_this_worker = Vec::new();
        let table = &mut self.table;
        let instant = self.now.instant;
        acceptor.accept(instant, |stream, info, worker| {
            let stream = Socket::System(stream);
            // Count the connection against the limits. A refused socket is closed by its drop.
            let Some(info) = table.shared.admit(info) else { return };
            if worker == usize::from(table.worker) {
                for_this_worker.push((stream, info));
            } else {
                table.post(worker, WorkerMessage::Adopt(stream, info, None), MESSAGE_OVERHEAD);
            }
        });

        for (stream, info) in for_this_worker {
            self.adopt(stream, info, None);
        }
    }

    /// Registers a new connection with this worker. It is dropped if the peer has already
    /// disconnected. `bridged` describes the peer if the connection was set up outside the driver,
    /// as a QUIC stream is.
    pub(super) fn adopt(
        &mut self,
        stream: Socket,
        info: ListenerInfo,
        bridged: Option<Box<BridgedPeer>>,
    ) {
        // Refuse the connection in lame duck mode, and return its place in the connection limit.
        if self.lame_duck.is_some() && !self.table.shared.keeps_accepting.load(Ordering::Relaxed) {
            self.release_admission(info.admission);
            return;
        }

        let accepted = Accepted { stream, info, bridged };
        // Without a leader, the connection is set aside and adopted later.
        #[cfg(feature = "cluster")]
        let Some(accepted) = self.defer_if_leaderless(accepted) else { return };
        let (slot, generation) = self.table.slab.vacant();
        let conn = broker_api::ConnId { worker: self.table.worker, slot, generation };
        let Some(connection) = self.new_connection(conn, accepted) else { return };

        let has_session = connection.session.is_some();
        self.table.slab.insert(connection);
        #[cfg(feature = "memory-transport")]
        self.on_memory_event(conn);
        if let Some(totals) = self.totals(slot) {
            add(&totals.connections_accepted, 1);
        }
        if has_session {
            self.on_session_start(conn);
        }
        self.table.queue(slot);
    }

    /// Registers a socket and creates its connection, which has a session unless a handshake must
    /// precede that. If it is refused or fails, releases its limiter slot and returns `None`.
    fn new_connection(
        &mut self,
        conn: broker_api::ConnId,
        accepted: Accepted,
    ) -> Option<Connection> {
        let Accepted { mut stream, info, bridged } = accepted;
        let registered = stream.register(self.poll.registry(), conn);
        let Ok(addrs) = SocketAddrs::of(&stream, bridged.as_deref()) else {
            return self.refuse(info);
        };
        if registered.is_err() || self.is_draining() {
            return self.refuse(info);
        }

        let settings = &self.table.shared.settings;
        let Some(handler) = settings.protocols.get(info.protocol) else { return self.refuse(info) };
        let now = self.now.instant;
        let tls = if info.encrypted { new_tls(settings, info, now) } else { None };
        if info.encrypted && tls.is_none() {
            return self.refuse(info);
        }

        let is_trusted_proxy = settings.is_trusted_proxy(addrs.remote.ip());
        let detects_tls = handler.detects_tls() && !info.encrypted && settings.tls.is_some();
        let transport =
            TransportState::new(info, addrs, bridged, is_trusted_proxy, detects_tls, now);
        let has_handshake = transport.as_ref().is_some_and(|transport| transport.stage.is_some());

        // A trusted proxy reports the client address later, so the ban check waits until then.
        let awaits_client_address = has_handshake && is_trusted_proxy;
        if !awaits_client_address && !self.is_address_allowed(addrs) {
            return self.refuse(info);
        }

        let protocol = u8::try_from(info.protocol).unwrap_or(u8::MAX);
        let connected_at_secs = u32::try_from(self.now.unix_ms / 1000).unwrap_or_default();
        let mut connection = Connection {
            connected_at_secs,
            admission: info.admission,
            ..Connection::new(stream, tls, transport, protocol)
        };
        if !has_handshake {
            let info = ListenerInfo { encrypted: connection.is_encrypted(), ..info };
            let port = addrs.local.port();
            let first_stream_prefix = connection.first_stream_prefix();
            connection.session = match connection.outgoing() {
                Some(outgoing) => self.new_outgoing_session(conn, outgoing, protocol, addrs),
                None => self.new_session(conn, info, addrs, port, first_stream_prefix),
            };
            if connection.session.is_none() {
                return self.refuse(info);
            }
        }
        Some(connection)
    }

    /// Releases the limiter slot of a new connection before its socket closes, and returns `None`.
    fn refuse(&self, info: ListenerInfo) -> Option<Connection> {
        self.release_admission(info.admission);
        None
    }

    /// Releases the limiter slot of a connection that was closed or never started.
    pub(super) fn release_admission(&self, admission: Admission) {
        self.table.shared.limiter.release(admission);
    }

    /// Schedules the work of the due timers of connections, rate limiters and the broker.
    fn run_timers(&mut self) {
        self.run_connection_timers();

        while let Some((slot, allowed)) = self.table.rate_limiters.pop_due(self.now.instant) {
            self.table.resume(slot, allowed);
        }

        if self.traffic_rounds.due.is_some_and(|due| due <= self.now.instant) {
            self.report_traffic();
        }
        self.broker.post_due_timers(self.now);
    }

    /// Queues the connections whose deadlines have passed, a limited number per call.
    #[inline]
    fn run_connection_timers(&mut self) {
        for _ in 0..TIMERS_PER_ITERATION {
            let Some(slot) = self.table.timers.pop_due(self.now.instant) else { break };
            let Some(connection) = self.table.slab.get(slot) else { continue };
            connection.armed = None;
            // A timer is not moved when its deadline becomes later, so check the deadline again.
            let deadline = match &connection.session {
                Some(_) => connection.deadline(self.table.shared.settings.stalled_max),
                // The timer of a handshake or of a lingering socket is never extended.
                None => Some(self.now.instant),
            };
            match deadline {
                Some(deadline) if deadline <= self.now.instant => {
                    connection.timer_due = true;
                    self.table.queue(slot);
                }
                later => self.table.arm(slot, later),
            }
        }
    }

    fn is_congested(&self, tenant: TenantId) -> bool {
        self.table.is_congested(tenant) || self.broker.is_congested(tenant)
    }

    /// Returns `true` if the server is shutting down.
    pub(super) fn is_draining(&self) -> bool {
        self.draining.is_some()
    }

    /// Notifies all sessions of the shutdown on the first call. Returns `true` once their output is
    /// flushed or the drain has timed out.
    fn continue_drain(&mut self) -> bool {
        let now = self.now.instant;
        let Some(drain_started_at) = self.draining else {
            self.draining = Some(now);
            self.acceptor = None;
            for slot in self.table.slab.slots() {
                let conn = self.id(slot);
                self.table.notice(conn, Notice::Draining);
            }
            return false;
        };

        // The wait for replies has its own limit.
        if self.stopping.is_any_waiting() {
            self.draining = Some(now);
            return false;
        }

        let unanswered_workers = &self.table.shared.unanswered_workers;
        if !std::mem::replace(&mut self.is_answered, true) {
            unanswered_workers.fetch_sub(1, Ordering::AcqRel);
        }
        if now >= drain_started_at + DRAIN_TIMEOUT {
            return true;
        }

        // This worker can handle the commits for which the connections of another one wait.
        let delays =
            |connection: &Connection| Self::delays_drain(connection, drain_started_at, now);
        unanswered_workers.load(Ordering::Acquire) == 0 && !self.table.slab.iter().any(delays)
    }

    /// Returns `true` if the shutdown should still wait for a connection.
    fn delays_drain(connection: &Connection, drain_started_at: Instant, now: Instant) -> bool {
        let has_output = connection.write_buffer.is_some() || connection.inbox.is_some();
        if has_output || connection.has_deferred {
            return true;
        }

        let Some(session) = &connection.session else {
            // Give the peer of an ended session a short time to close its side.
            return now < drain_started_at + CLOSE_TIMEOUT;
        };
        // A session can delay its own close with a short timer.
        session.deadline().is_some_and(|deadline| deadline < now + CLOSE_TIMEOUT)
    }

    /// Closes the remaining connections.
    fn close_all(&mut self) {
        let mut out = Outbox::new();
        for slot in self.table.slab.slots() {
            let alive = self.table.slab.get(slot).is_some_and(|c| c.session.is_some());
            if alive {
                self.close(slot, CloseReason::Closed(Close::Draining), &mut out);
            }
            self.remove(slot);
        }
        self.table.flush_to_worker_queues();
    }

    /// Returns the counters of a connection's protocol.
    pub(super) fn totals(&mut self, slot: u32) -> Option<&ProtocolTotals> {
        let protocol = usize::from(self.table.slab.get(slot)?.protocol);
        self.table.shared.counters.protocols.get(protocol)
    }
}

/// Creates the TLS state for a connection to a TLS listener, or returns `None` if that fails.
fn new_tls(settings: &Settings, info: ListenerInfo, now: Instant) -> Option<Box<Tls>> {
    let provider = settings.tls.as_ref()?;
    let handler = settings.protocols.get(info.protocol)?;

    // A plaintext greeting cannot precede a WebSocket upgrade.
    let tls_first_timeout =
        if info.websocket { None } else { handler.tls_first_timeout(&settings.node.get()) };
    let config = with_alpn(provider.server_config(info.admission.port), handler.tls_alpn());
    Tls::new(config, now, tls_first_timeout).ok().map(Box::new)
}

#[cfg(test)]
pub(super) mod tests {
    use std::io::Write;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;
    use std::sync::Arc;

    use broker_api::{ConnId, Input, Node, Now, Request, Session};

    use super::*;
    use crate::broker_access::WorkerSink;
    use crate::connection::Phase;
    use crate::limits::connections::ConnectionLimits;
    use crate::shared::{STALLED_MAX, Settings, Shared};
    use crate::transport::read_buffer::READ_BYTES;
    use crate::worker_queue::worker_queues;

    /// Acknowledges each input with one byte.
    struct AckingSession;

    impl Session for AckingSession {
        fn handle(&mut self, _: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close> {
            if let Input::Bytes(bytes) = input {
                bytes.clear();
                out.buffer().extend_from_slice(b"!");
            }
            Ok(())
        }

        fn deadline(&self) -> Option<Instant> {
            None
        }
    }

    struct NullBroker;

    impl BrokerApi for NullBroker {
        type Completion = ();

        fn request(
            &mut self,
            _: Now,
            _: ConnId,
            _: Option<broker_api::RequestId>,
            _: Request,
            _: &mut dyn WorkerSink,
        ) {
            unreachable!("the session sends no requests");
        }

        fn complete(&mut self, _: Now, (): (), _: &mut dyn WorkerSink) {}

        fn on_disconnect(&mut self, _: Now, _: ConnId, _: &mut dyn WorkerSink) {}

        fn set_paused(&mut self, _: Now, _: ConnId, _: bool, _: &mut dyn WorkerSink) {}

        fn deadline(&self) -> Option<Instant> {
            None
        }

        fn post_due_timers(&mut self, _: Now) {}
    }

    /// Creates the first of two workers.
    pub(in crate::worker) fn worker_with<R: BrokerApi>(broker: R) -> Worker<R> {
        let (polls, worker_queues) = worker_queues(2).expect("file descriptors are available");
        let poll = polls.0.into_iter().next().expect("one poll per worker");
        let settings = Settings {
            protocols: Arc::default(),
            node: Node::default().into(),
            budget: Arc::default(),
            limits: Arc::new(ConnectionLimits {
                max_inflight_requests: 1.into(),
                ..ConnectionLimits::default()
            }),
            port_connections: Arc::default(),
            tls: None,
            tracer: None,
            trusted_proxies: Arc::default(),
            stalled_max: STALLED_MAX,
            purge_memory: || {},
            remote_login: false,
            websocket: Arc::default(),
            topics: Vec::new(),
        };
        let shared = Shared::new(settings, 2);
        Worker::new(0, poll, broker, worker_queues, shared, None)
            .expect("there is no listener to register")
    }

    /// Creates a worker whose loop latency has settled at `iteration`.
    fn worker(iteration: Duration) -> Worker<NullBroker> {
        let mut worker = worker_with(NullBroker);
        worker.slice_max = Duration::from_secs(600);
        for _ in 0..100 {
            worker.latency.record(iteration, Duration::ZERO);
        }
        worker.update_load(PressureLevel::Normal);
        worker
    }

    /// Gives the default tenant a turn that is long enough for a whole pass.
    fn run_pass(worker: &mut Worker<NullBroker>) {
        worker.run_turn(0, Instant::now() + Duration::from_secs(600));
    }

    #[test]
    fn timers_that_are_due_together_fire_over_several_iterations() {
        let mut worker = worker(Duration::ZERO);
        let tick = worker.table.timers.tick(worker.now.instant);
        (0..2 * TIMERS_PER_ITERATION)
            .zip(0..)
            .for_each(|(_, slot)| worker.table.timers.set(slot, None, Some(tick)));
        worker.now.instant += Duration::from_secs(1);
        let remain = [(); 2].map(|()| {
            worker.run_timers();
            worker.table.timers.next().is_some()
        });
        assert_eq!(remain, [true, false]);
    }

    #[test]
    fn suspended_connection_is_neither_read_nor_queued_until_it_is_resumed() {
        let (mut client, socket) = UnixStream::pair().expect("file descriptors are available");
        client.write_all(b"x").expect("the socket buffer is large enough");
        socket.set_nonblocking(true).expect("the socket is open");
        let socket = Socket::System(mio::net::TcpStream::from_std(OwnedFd::from(socket).into()));
        let mut worker = worker(Duration::ZERO);
        worker.table.slab.insert(Connection {
            session: Some(Box::new(AckingSession)),
            phase: Phase::Open,
            readable: true,
            ..Connection::new(socket, None, None, 0)
        });
        worker.table.queue(0);
        let sent = [true, false].map(|is_suspended| {
            worker.table.suspend_requests(worker.id(0), is_suspended);
            run_pass(&mut worker);
            assert!(worker.table.ready.is_empty());
            worker.table.slab.get(0).map(|connection| connection.sent)
        });
        assert_eq!(sent, [Some(0), Some(1)]);
    }

    #[test]
    fn highest_overload_level_allows_one_read_per_iteration() {
        // Queues two reads' worth of input and returns the bytes sent after each of two iterations.
        let acknowledged = |iteration| {
            let (mut client, socket) = UnixStream::pair().expect("file descriptors are available");
            client.write_all(&[0; 2 * READ_BYTES]).expect("the socket buffer is large enough");
            socket.set_nonblocking(true).expect("the socket is open");
            let socket =
                Socket::System(mio::net::TcpStream::from_std(OwnedFd::from(socket).into()));
            let mut worker = worker(iteration);
            worker.table.slab.insert(Connection {
                session: Some(Box::new(AckingSession)),
                phase: Phase::Open,
                readable: true,
                ..Connection::new(socket, None, None, 0)
            });
            worker.table.queue(0);
            [(); 2].map(|()| {
                run_pass(&mut worker);
                worker.table.slab.get(0).map(|connection| connection.sent)
            })
        };
        assert_eq!(acknowledged(Duration::from_millis(1_500)), [Some(2), Some(2)]);
        assert_eq!(acknowledged(Duration::from_secs(2)), [Some(1), Some(2)]);
    }
}
