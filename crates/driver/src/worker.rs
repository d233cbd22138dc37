//! A worker: a thread that takes turns over its sockets, its mailbox and its deadlines.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use broker::ConnectionSink;
use mio::event::Event;
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use model::budget::PressureLevel;
use protocol::{Close, Notice, Now, Outbox};

use super::acceptor::{Acceptor, ListenerInfo};
use super::connection::Connection;
use super::counters::{ProtocolTotals, add};
use super::feed::CloseReason;
use super::floor::ConnectionTable;
use super::load::{LoopLatency, OverloadLevel};
use super::mailbox::{MESSAGE_OVERHEAD, Mailboxes, WAKE, WorkerMessage};
use super::passage::{BridgedPeer, SocketAddrs, TransportState};
use super::requests::BrokerApi;
use super::scratch::ReadBuffer;
use super::tls::{Tls, TlsBuffers};
use super::{Admission, Shared};
use crate::otel::WorkerTracer;

/// Events taken from the system at a time.
const EVENTS: usize = 256;

/// How often inboxes filled by the feeding of inboxes are fed before sockets have their turn.
const ROUNDS: usize = 8;

/// How often the slowest readers are closed when memory is at its end.
const SHED_EVERY: Duration = Duration::from_millis(100);

/// A connection for which fewer bytes wait is not closed for them.
const MIN_SHED_BACKLOG: usize = 64 * 1024;

/// How long a worker that must not read waits before it looks again.
const BACKOFF: Duration = Duration::from_millis(1);

/// How long clients have to take their last messages when the server goes down.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long they have to close their side of the connection then.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);

/// One I/O thread.
#[derive(Debug)]
pub(super) struct Worker<R: BrokerApi> {
    poll: Poll,
    pub(super) broker: R,
    pub(super) table: ConnectionTable<R::Completion>,
    pub(super) now: Now,
    pub(super) read_buffer: ReadBuffer,
    pub(super) tls_buffers: TlsBuffers,
    /// Steps of handshakes done in this turn.
    pub(super) handshakes: u8,
    /// One for each level of feeding; see [`Worker::relieve`].
    pub(super) outboxes: Vec<Outbox>,
    pub(super) depth: u8,
    acceptor: Option<Acceptor>,
    incoming: Vec<WorkerMessage<R::Completion>>,
    /// When the server began to go down.
    draining: Option<Instant>,
    /// When the slowest readers were last looked for.
    shed: Option<Instant>,
    latency: LoopLatency,
    /// What is let go now.
    pub(super) load: OverloadLevel,
    /// `None` while nobody wants traces.
    pub(super) tracing: Option<WorkerTracer>,
}

impl<R: BrokerApi> Worker<R> {
    pub(super) fn new(
        number: u16,
        poll: Poll,
        broker: R,
        mailboxes: Arc<Mailboxes<R::Completion>>,
        shared: Arc<Shared>,
        mut acceptor: Option<Acceptor>,
    ) -> io::Result<Self> {
        if let Some(acceptor) = &mut acceptor {
            acceptor.register(poll.registry())?;
        }
        let tracing = shared.settings.tracer.clone().map(WorkerTracer::new);
        Ok(Self {
            poll,
            broker,
            table: ConnectionTable::new(number, shared, mailboxes),
            now: read_clocks(),
            read_buffer: ReadBuffer::default(),
            tls_buffers: TlsBuffers::default(),
            handshakes: 0,
            outboxes: Vec::new(),
            depth: 0,
            acceptor,
            incoming: Vec::new(),
            draining: None,
            shed: None,
            latency: LoopLatency::default(),
            load: OverloadLevel::Normal,
            tracing,
        })
    }

    /// Takes turns until the server goes down.
    pub(super) fn run(mut self) {
        // What is broken inside of the broker must not go on; data is safe in the log.
        if catch_unwind(AssertUnwindSafe(|| self.event_loop())).is_err() {
            tracing::error!("an I/O worker panicked; the server stops");
            std::process::abort();
        }
    }

    fn event_loop(&mut self) {
        let mut events = Events::with_capacity(EVENTS);
        loop {
            let timeout = self.timeout();
            self.table.shared.counters.end_iteration(self.table.worker);
            let (began, poll_start) = (self.now.instant, Instant::now());
            match self.poll.poll(&mut events, timeout) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => {
                    tracing::error!(%error, "waiting for sockets failed");
                    std::thread::sleep(BACKOFF);
                }
            }
            self.now = read_clocks();
            let idle = self.now.instant.saturating_duration_since(poll_start);
            self.latency.record(poll_start.saturating_duration_since(began), idle);
            self.handshakes = 0;
            self.table.shared.counters.begin_iteration(self.table.worker, self.now.instant);
            let level = self.table.check_memory();
            self.update_load(level);
            if level == PressureLevel::ShedConnections {
                self.shed();
            }
            for event in &events {
                self.on_event(event);
            }
            self.accept();
            self.receive();
            self.expire();
            self.process_ready();
            self.table.flush_to_mailboxes();
            if self.table.shared.draining.load(Ordering::Acquire) && self.is_drained() {
                self.close_all();
                return;
            }
        }
    }

    /// Lets go what there is no time or room for, or takes it up again.
    fn update_load(&mut self, level: PressureLevel) {
        let (before, now) = (self.load, self.latency.load());
        self.table.is_overloaded =
            now >= OverloadLevel::Transient || level >= PressureLevel::RejectPublishes;
        if before == now {
            return;
        }
        self.load = now;
        self.table.shared.loads.set(self.table.worker, now);
        if (before >= OverloadLevel::Retained) != (now >= OverloadLevel::Retained) {
            self.broker.set_overloaded(now >= OverloadLevel::Retained);
        }
        if before == OverloadLevel::Normal || now == OverloadLevel::Normal {
            tracing::info!(worker = self.table.worker, "load: {before:?}, now {now:?}");
        }
    }

    /// Closes the connections that the most waits for, until memory is below the mark or none is
    /// far behind.
    fn shed(&mut self) {
        if self.shed.is_some_and(|last| self.now.instant < last + SHED_EVERY) {
            return;
        }
        self.shed = Some(self.now.instant);
        let mut candidates: Vec<(usize, u32)> = self
            .table
            .slab
            .slots()
            .into_iter()
            .filter_map(|slot| Some((self.table.slab.get(slot)?.backlog(), slot)))
            .filter(|(backlog, _)| *backlog >= MIN_SHED_BACKLOG)
            .collect();
        candidates.sort_unstable();
        let mut out = self.outboxes.pop().unwrap_or_default();
        while self.table.shared.settings.budget.level() == PressureLevel::ShedConnections
            && let Some((_, slot)) = candidates.pop()
        {
            self.close(slot, CloseReason::Slow, &mut out);
            // What it has not read would stay until it does.
            self.remove(slot);
        }
        self.outboxes.push(out);
    }

    /// How long there is nothing to do unless something happens.
    fn timeout(&self) -> Option<Duration> {
        let accepts = self.acceptor.as_ref().is_some_and(Acceptor::is_ready);
        if !self.table.with_inbox.is_empty() || accepts {
            return Some(Duration::ZERO);
        }
        if !self.table.ready.is_empty() {
            return Some(if self.is_congested() { BACKOFF } else { Duration::ZERO });
        }
        if self.draining.is_some() {
            return Some(BACKOFF);
        }
        let accept = self.acceptor.as_ref().and_then(Acceptor::retry_at);
        let table = &self.table;
        let next =
            [table.timers.next(), table.rate_limiters.next(), self.broker.deadline(), accept];
        let next = next.into_iter().flatten().min()?;
        Some(next.saturating_duration_since(Instant::now()))
    }

    /// Writes down what an event says.
    fn on_event(&mut self, event: &Event) {
        let Token(token) = event.token();
        if event.token() == WAKE
            || self.acceptor.as_mut().is_some_and(|acceptor| acceptor.on_event(event.token()))
        {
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

    fn accept(&mut self) {
        let Some(acceptor) = &mut self.acceptor else { return };
        let mut own = Vec::new();
        let (table, instant) = (&mut self.table, self.now.instant);
        acceptor.accept(instant, |stream, info, worker| {
            let Some(info) = table.shared.admit(info) else { return };
            if worker == usize::from(table.worker) {
                own.push((stream, info));
            } else {
                table.post(worker, WorkerMessage::Adopt(stream, info, None), MESSAGE_OVERHEAD);
            }
        });
        for (stream, info) in own {
            self.adopt(stream, info, None);
        }
    }

    /// Takes a connection over; a peer that is gone already is dropped.
    fn adopt(
        &mut self,
        mut stream: TcpStream,
        info: ListenerInfo,
        bridged: Option<Box<BridgedPeer>>,
    ) {
        let (slot, generation) = self.table.slab.vacant();
        let conn = protocol::ConnId { worker: self.table.worker, slot, generation };
        let interest = Interest::READABLE | Interest::WRITABLE;
        let registered = self.poll.registry().register(&mut stream, Token(slot as usize), interest);
        let settings = &self.table.shared.settings;
        let handler = settings.protocols.get(info.protocol);
        let (Ok(addrs), Ok(()), Some(handler), None) =
            (SocketAddrs::of(&stream, bridged.as_deref()), registered, handler, self.draining)
        else {
            return self.release_slot(info.admission);
        };
        let now = self.now.instant;
        let tls = match &settings.tls {
            _ if !info.encrypted => None,
            None => return self.release_slot(info.admission),
            Some(config) => {
                // Nobody is greeted in plain text before a WebSocket stands.
                let tls_first_timeout = handler.tls_first_timeout().filter(|_| !info.websocket);
                let Ok(tls) = Tls::new(config(), now, tls_first_timeout) else {
                    return self.release_slot(info.admission);
                };
                Some(Box::new(tls))
            }
        };
        let trusted = settings.is_trusted_proxy(addrs.remote.ip());
        let transport = TransportState::new(info, addrs, bridged, trusted, now);
        let waits = transport.as_ref().is_some_and(|transport| transport.stage.is_some());
        // A proxy may yet say that somebody else comes.
        let is_proxy = waits && trusted;
        if !is_proxy && !self.is_address_allowed(addrs) {
            return self.release_slot(info.admission);
        }
        let protocol = u16::try_from(info.protocol).unwrap_or(u16::MAX);
        let connected_at_secs = u32::try_from(self.now.unix_ms / 1000).unwrap_or_default();
        let mut connection = Connection {
            connected_at_secs,
            admission: info.admission,
            ..Connection::new(stream, tls, transport, protocol)
        };
        if !waits {
            let info = ListenerInfo { encrypted: connection.is_encrypted(), ..info };
            connection.session = self.new_session(
                conn,
                info,
                addrs,
                (addrs.local.port(), connection.first_stream_prefix()),
            );
            if connection.session.is_none() {
                return self.release_slot(info.admission);
            }
        }
        self.table.slab.insert(connection);
        if let Some(totals) = self.totals(slot) {
            add(&totals.connections_accepted, 1);
        }
        if !waits {
            self.on_session_start(conn);
        }
        self.table.queue(slot);
    }

    /// A connection was closed or never taken: there is room for another one.
    pub(super) fn release_slot(&self, admission: Admission) {
        self.table.shared.limiter.release(admission);
    }

    /// Takes what other workers and the engine sent.
    fn receive(&mut self) {
        let mut incoming = std::mem::take(&mut self.incoming);
        self.table.receive(&mut incoming);
        for message in incoming.drain(..) {
            match message {
                WorkerMessage::Deliver(conn, delivery) => self.table.deliver(conn, delivery),
                WorkerMessage::Reply(conn, token, reply) => self.table.reply(conn, token, *reply),
                WorkerMessage::Notice(conn, notice) => self.table.notice(conn, notice),
                WorkerMessage::Completion(completion) => {
                    self.broker.complete(self.now, completion, &mut self.table);
                }
                WorkerMessage::Adopt(stream, info, bridged) => self.adopt(stream, info, bridged),
                WorkerMessage::Query(query) => {
                    let broker = &self.broker;
                    self.table.answer_query(query, |conn| broker.tenant(conn));
                }
                WorkerMessage::Connected(_)
                | WorkerMessage::Disconnected(_)
                | WorkerMessage::Trace(..) => {
                    debug_assert!(false, "for callers")
                }
            }
            if self.table.should_drain() {
                self.drain_inboxes(None);
            }
        }
        self.incoming = incoming;
    }

    fn expire(&mut self) {
        while let Some(slot) = self.table.timers.pop_due(self.now.instant) {
            let Some(connection) = self.table.slab.get(slot) else { continue };
            connection.armed = None;
            let deadline = match &connection.session {
                Some(_) => connection.deadline(self.table.shared.settings.stalled_max),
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
        while let Some((slot, allowed)) = self.table.rate_limiters.pop_due(self.now.instant) {
            self.table.resume(slot, allowed);
        }
        while self.broker.deadline().is_some_and(|deadline| deadline <= self.now.instant) {
            self.broker.timeout(self.now, &mut self.table);
            if self.table.should_drain() {
                self.drain_inboxes(None);
            }
        }
    }

    /// Feeds the sessions.
    fn process_ready(&mut self) {
        if !self.table.ready.is_empty() && !self.table.is_congested() {
            for _ in 0..self.table.ready.len() {
                // Looked at before each socket: many of them fill the engine's queue in one turn.
                if self.broker.is_congested() {
                    break;
                }
                let Some(slot) = self.table.ready.pop_front() else { break };
                if let Some(connection) = self.table.slab.get(slot) {
                    connection.queued = false;
                }
                self.process(slot, true);
                if self.table.should_drain() {
                    self.drain_inboxes(None);
                }
            }
        }
        for _ in 0..ROUNDS {
            if self.table.with_inbox.is_empty() {
                break;
            }
            for slot in self.table.take_ready() {
                self.process(slot, false);
            }
        }
    }

    fn is_congested(&self) -> bool {
        self.table.is_congested() || self.broker.is_congested()
    }

    /// Whether the server goes down.
    pub(super) fn is_draining(&self) -> bool {
        self.draining.is_some()
    }

    /// Says goodbye once, then tells whether everything is said.
    fn is_drained(&mut self) -> bool {
        let now = self.now.instant;
        let Some(since) = self.draining else {
            self.draining = Some(now);
            self.acceptor = None;
            for slot in self.table.slab.slots() {
                let conn = self.id(slot);
                self.table.notice(conn, Notice::Draining);
            }
            return false;
        };
        let waiting = self.table.slab.iter().any(|connection| {
            let busy = connection.write_buffer.is_some() || connection.inbox.is_some();
            let lingers = connection.session.is_none() && now < since + CLOSE_TIMEOUT;
            busy || lingers || (connection.in_flight > 0 && now < since + CLOSE_TIMEOUT)
        });
        !waiting || now >= since + DRAIN_TIMEOUT
    }

    /// Ends the sessions that are left.
    fn close_all(&mut self) {
        let mut out = Outbox::new();
        for slot in self.table.slab.slots() {
            let alive = self.table.slab.get(slot).is_some_and(|c| c.session.is_some());
            if alive {
                self.close(slot, CloseReason::Closed(Close::Draining), &mut out);
            }
            self.remove(slot);
        }
        self.table.flush_to_mailboxes();
    }

    /// The counters of a connection's protocol.
    pub(super) fn totals(&mut self, slot: u32) -> Option<&ProtocolTotals> {
        let protocol = usize::from(self.table.slab.get(slot)?.protocol);
        self.table.shared.counters.protocols.get(protocol)
    }
}

/// The time, by all clocks that a session sees.
pub fn read_clocks() -> Now {
    let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Now { instant: Instant::now(), unix_ms: i64::try_from(unix.as_millis()).unwrap_or(i64::MAX) }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    use protocol::{ConnId, Input, Node, Request, Session};

    use super::*;
    use crate::scratch::READ_BYTES;
    use crate::{ConnectionLimits, STALLED_MAX, Settings, mailboxes};

    /// Acknowledges whatever it is fed with one byte.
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
            _: Option<protocol::RequestId>,
            _: Request,
            _: &mut dyn ConnectionSink,
        ) {
            unreachable!("the session asks nothing");
        }

        fn complete(&mut self, _: Now, (): (), _: &mut dyn ConnectionSink) {}

        fn on_disconnect(&mut self, _: Now, _: ConnId, _: &mut dyn ConnectionSink) {}

        fn set_paused(&mut self, _: Now, _: ConnId, _: bool, _: &mut dyn ConnectionSink) {}

        fn deadline(&self) -> Option<Instant> {
            None
        }

        fn timeout(&mut self, _: Now, _: &mut dyn ConnectionSink) {}
    }

    /// A worker whose turns have taken so long for a while.
    fn worker(iteration: Duration) -> Worker<NullBroker> {
        let (polls, mailboxes) = mailboxes(1).expect("there are descriptors left");
        let poll = polls.0.into_iter().next().expect("one for each worker");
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
            remote_login: false,
            websocket: Arc::default(),
            topics: Vec::new(),
        };
        let shared = Shared::new(settings, 1);
        let mut worker =
            Worker::new(0, poll, NullBroker, mailboxes, shared, None).expect("it does not listen");
        for _ in 0..100 {
            worker.latency.record(iteration, Duration::ZERO);
        }
        worker.update_load(PressureLevel::Normal);
        worker
    }

    #[test]
    fn at_the_highest_load_acknowledgements_come_one_read_at_a_time() {
        // Of two reads that wait: what is acknowledged after each of two turns.
        let acknowledged = |iteration| {
            let (mut client, socket) = UnixStream::pair().expect("there are descriptors left");
            client.write_all(&[0; 2 * READ_BYTES]).expect("there is room for it");
            socket.set_nonblocking(true).expect("it is open");
            let socket = TcpStream::from_std(OwnedFd::from(socket).into());
            let mut worker = worker(iteration);
            worker.table.slab.insert(Connection {
                session: Some(Box::new(AckingSession)),
                opening: false,
                readable: true,
                ..Connection::new(socket, None, None, 0)
            });
            worker.table.queue(0);
            [(); 2].map(|()| {
                worker.process_ready();
                worker.table.slab.get(0).map(|connection| connection.sent)
            })
        };
        assert_eq!(acknowledged(Duration::from_millis(1_500)), [Some(2), Some(2)]);
        assert_eq!(acknowledged(Duration::from_secs(2)), [Some(1), Some(2)]);
    }
}
