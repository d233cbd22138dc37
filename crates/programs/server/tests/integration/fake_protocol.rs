//! A fake protocol with frames of the form `[length: u32 BE][kind: u8][body]`, and a fake broker
//! that only tracks subscribers.
//!
//! ```text
//!  E  echo
//!  S  subscribe; the reply is the worker's index
//!  P  publish to all subscribers
//!  A  send a request that another thread answers
//!  W  like A, but pause input until the reply
//!  K  send a request that takes the broker a millisecond
//!  T  set a deadline in milliseconds; the reply says whether reading was delayed
//!  B  close gracefully
//!  X  panic
//!  C  describe the client: encryption, certificate and address
//!  L  report whether the client must authenticate
//! ```

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broker_api::{
    AccessRequest, Close, ConnId, Delivery, Input, Matched, Message, Node, Notice, Now, Outbox,
    Peer, Protocol, Publish, QueueRequest, Reply, Request, RequestId, ServiceRequest, Session,
    SlowReceiver,
};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use driver::websocket::HandshakeConfig;
use driver::{
    BrokerApi, ConnectionLimits, Counters, Driver, Listener, ListenerInfo, ProtocolTotals,
    Settings, WorkerQueues,
};
use model::budget::MemoryBudget;
use model::record::{Address, Record};
use node::net::tls::CertificateStore;
use socket2::Socket;

pub(crate) const CONNECTIONS: usize = 30;

/// The memory budget, far above the needs of the tests.
pub(crate) const BUDGET: u64 = 1 << 30;

/// The pending output at which a slow consumer is closed.
const SLOW_CONSUMER_BYTES: usize = 16 << 20;

const FRAME_MAX: usize = 1 << 20;

pub(crate) fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(body.len() + 5);
    bytes.put_u32(body.len() as u32);
    bytes.put_u8(kind);
    bytes.extend_from_slice(body);
    bytes
}

#[derive(Clone, Copy, Default)]
pub(crate) enum Slow {
    #[default]
    Drop,
    Close,
}

#[derive(Default)]
pub(crate) struct FakeProtocol {
    pub(crate) slow: Slow,
    /// How long a peer can stall before it is closed.
    pub(crate) stalled_max: Option<Duration>,
    /// If set, the server sends `H` first. A TLS client that is silent for this long receives it in
    /// plain text.
    pub(crate) tls_first_timeout: Option<Duration>,
}

impl Protocol for FakeProtocol {
    fn name(&self) -> &'static str {
        "fake"
    }

    fn port(&self) -> u16 {
        0
    }

    fn open(&self, _: Now, peer: Peer) -> Box<dyn Session> {
        Box::new(FakeSession {
            conn: peer.conn,
            login: peer.auth_required,
            greets: self.tls_first_timeout.is_some(),
            deadline: None,
            unread: false,
            waiting: None,
            next: 0,
            pending: Vec::new(),
        })
    }

    fn tls_first_timeout(&self, _: &Node) -> Option<Duration> {
        self.tls_first_timeout
    }

    fn slow_receiver(&self) -> SlowReceiver {
        match self.slow {
            Slow::Drop => SlowReceiver::Drop,
            Slow::Close => SlowReceiver::Close,
        }
    }
}

struct FakeSession {
    conn: ConnId,
    login: bool,
    greets: bool,
    deadline: Option<Instant>,
    unread: bool,
    /// The request whose reply must arrive before more input is processed.
    waiting: Option<RequestId>,
    next: u64,
    pending: Vec<(RequestId, u8, Bytes)>,
}

impl FakeSession {
    fn packet(&mut self, now: Now, kind: u8, body: Bytes, out: &mut Outbox) -> Result<(), Close> {
        match kind {
            b'E' => send(out, b'E', &body),
            b'S' => {
                out.send_oneway(QueueRequest::Cancel(1));
                send(out, b'S', &[self.conn.worker as u8]);
            }
            b'P' => {
                let record = Record { value: Some(body), ..Record::default() };
                let to = Address::Queue(Bytes::new());
                out.send_oneway(Request::Publish(Publish::new(to, record)));
            }
            b'A' | b'W' => {
                let token = RequestId(self.next);
                self.next += 1;
                if kind == b'W' {
                    self.waiting = Some(token);
                }
                self.pending.push((token, kind, body));
                out.send_request(token, ServiceRequest::InitProducerId);
            }
            b'K' => out.send_oneway(QueueRequest::SetPrefetch { prefetch_id: 0, size: 0 }),
            b'T' => {
                let ms = u32::from_be_bytes([body[0], body[1], body[2], body[3]]);
                self.deadline = Some(now.instant + Duration::from_millis(ms.into()));
            }
            b'B' => {
                send(out, b'B', &body);
                return Err(Close::Done);
            }
            b'C' => out.send_oneway(AccessRequest::Authenticate(broker_api::Authenticate::new(
                broker_api::Credentials::None,
                Bytes::new(),
            ))),
            b'L' => send(out, b'L', &[u8::from(self.login)]),
            b'X' => panic!("the test requested a panic"),
            _ => {
                send(out, b'!', b"");
                return Err(Close::Violation("unknown frame kind".to_owned()));
            }
        }
        Ok(())
    }

    fn bytes(&mut self, now: Now, bytes: &mut BytesMut, out: &mut Outbox) -> Result<(), Close> {
        while self.waiting.is_none() && bytes.len() >= 5 {
            let length = u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize;
            if length > FRAME_MAX {
                send(out, b'!', b"");
                return Err(Close::Violation("too long".to_owned()));
            }
            if bytes.len() < 5 + length {
                break;
            }
            let mut packet = bytes.split_to(5 + length).freeze();
            let kind = packet[4];
            packet.advance(5);
            self.packet(now, kind, packet, out)?;
        }
        Ok(())
    }
}

fn send(out: &mut Outbox, kind: u8, body: &[u8]) {
    out.frame(&Bytes::from(frame(kind, body)));
}

impl Session for FakeSession {
    fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close> {
        let result = match input {
            Input::Opened => {
                if self.greets {
                    send(out, b'H', b"");
                }
                Ok(())
            }
            Input::End => Ok(()),
            Input::Bytes(bytes) => self.bytes(now, bytes, out),
            Input::Reply(token, _) => {
                let at = self.pending.iter().position(|(asked, ..)| *asked == token).unwrap();
                let (_, kind, body) = self.pending.remove(at);
                send(out, kind, &body);
                if self.waiting == Some(token) {
                    self.waiting = None;
                }
                Ok(())
            }
            Input::Deliveries(deliveries) => {
                for delivery in deliveries {
                    send(out, b'M', &delivery.message.record.payload());
                }
                Ok(())
            }
            Input::Notice(Notice::Draining) => {
                send(out, b'D', b"");
                Err(Close::Draining)
            }
            Input::Notice(Notice::PublishingBlocked(on)) => {
                send(out, b'N', &[u8::from(on)]);
                Ok(())
            }
            Input::Notice(Notice::SlowReceiver) => Err(Close::Rejected("slow".to_owned())),
            Input::Notice(_) => Ok(()),
            Input::Timeout => {
                if self.deadline.take().is_some_and(|deadline| deadline <= now.instant) {
                    send(out, b'T', &[u8::from(std::mem::take(&mut self.unread))]);
                }
                Ok(())
            }
        };
        if self.waiting.is_some() {
            out.pause();
        }
        result
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn on_read_delayed(&mut self, _: Now) {
        self.unread = true;
    }
}

fn delivery(message: Arc<Message>) -> Delivery {
    Delivery {
        message,
        matched: Matched::One(1),
        tag: None,
        redelivered: false,
        deliveries: None,
        retained: false,
        settled: false,
        queued: false,
    }
}

#[derive(Default)]
struct Shared {
    subscribers: Mutex<BTreeSet<ConnId>>,
    requests: AtomicUsize,
    stopped: AtomicUsize,
    disconnects: AtomicUsize,
    replies_held: AtomicBool,
    publishing_blocked: AtomicBool,
    waiting: Mutex<Vec<(ConnId, RequestId)>>,
}

struct FakeBroker {
    shared: Arc<Shared>,
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the fake protocol sends only five kinds of request"
)]
impl BrokerApi for FakeBroker {
    type Completion = (ConnId, RequestId);

    fn request(
        &mut self,
        _: Now,
        conn: ConnId,
        token: Option<RequestId>,
        request: Request,
        sink: &mut dyn driver::WorkerSink,
    ) {
        self.shared.requests.fetch_add(1, Ordering::Relaxed);
        match request {
            Request::Queue(QueueRequest::Cancel(_)) => {
                self.shared.subscribers.lock().unwrap().insert(conn);
            }
            Request::Access(AccessRequest::Authenticate(authenticate)) => {
                let origin = authenticate.peer;
                let text =
                    format!("{} {:?} {:?}", origin.encrypted, origin.certificate, origin.remote);
                let record = Record { value: Some(text.into()), ..Record::default() };
                let to = Address::Queue(Bytes::new());
                sink.deliver(conn, delivery(Arc::new(Message::new(to, record, None))));
            }
            Request::Publish(publish) => {
                let message = Arc::new(Message::new(publish.to, publish.record, Some(conn)));
                for subscriber in self.shared.subscribers.lock().unwrap().iter() {
                    sink.deliver(*subscriber, delivery(message.clone()));
                }
            }
            Request::Queue(QueueRequest::SetPrefetch { .. }) => {
                std::thread::sleep(Duration::from_millis(1))
            }
            Request::Service(ServiceRequest::InitProducerId) => {
                self.shared.waiting.lock().unwrap().push((conn, token.unwrap()));
            }
            other => panic!("unexpected request: {other:?}"),
        }
    }

    fn complete(
        &mut self,
        _: Now,
        (conn, token): (ConnId, RequestId),
        sink: &mut dyn driver::WorkerSink,
    ) {
        sink.reply(conn, token, Reply::Done);
    }

    fn on_disconnect(&mut self, _: Now, conn: ConnId, _: &mut dyn driver::WorkerSink) {
        self.shared.subscribers.lock().unwrap().remove(&conn);
        self.shared.disconnects.fetch_add(1, Ordering::Relaxed);
    }

    fn set_paused(&mut self, _: Now, _: ConnId, stopped: bool, _: &mut dyn driver::WorkerSink) {
        if stopped {
            self.shared.stopped.fetch_add(1, Ordering::Relaxed);
        } else {
            self.shared.stopped.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn is_publishing_blocked(&self, _: ConnId) -> bool {
        self.shared.publishing_blocked.load(Ordering::Relaxed)
    }

    fn deadline(&self) -> Option<Instant> {
        None
    }

    fn post_due_timers(&mut self, _: Now) {}
}

/// A running driver and the thread that answers its requests.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    driver: Driver<(ConnId, RequestId)>,
    counters: Arc<Counters>,
    shared: Arc<Shared>,
    pub(crate) budget: Arc<MemoryBudget>,
    over: Arc<AtomicBool>,
    answering: std::thread::JoinHandle<()>,
}

impl Server {
    pub(crate) fn start(workers: u16, protocol: FakeProtocol) -> Self {
        Self::start_with(workers, protocol, None)
    }

    /// Starts a server that uses TLS if certificates are given.
    pub(crate) fn start_with(
        workers: u16,
        protocol: FakeProtocol,
        certificates: Option<Arc<CertificateStore>>,
    ) -> Self {
        Self::start_at(ListenerInfo::default(), workers, protocol, certificates)
    }

    /// Starts a server with these listener attributes. This host is a trusted proxy.
    pub(crate) fn start_at(
        info: ListenerInfo,
        workers: u16,
        protocol: FakeProtocol,
        certificates: Option<Arc<CertificateStore>>,
    ) -> Self {
        let socket = Socket::from(TcpListener::bind("127.0.0.1:0").unwrap());
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        let proxies = vec!["127.0.0.1".parse().unwrap()];
        let shared = Arc::new(Shared::default());
        let (polls, worker_queues) = driver::worker_queues(workers).unwrap();
        let stalled_max = protocol.stalled_max.unwrap_or(driver::STALLED_MAX);
        let protocols: Vec<Box<dyn Protocol>> = vec![Box::new(protocol)];
        let budget = Arc::new(MemoryBudget::new(BUDGET));
        let bounds = ConnectionLimits {
            max_connections: CONNECTIONS.into(),
            max_pending_bytes: (1 << 20).into(),
            slow_consumer_bytes: SLOW_CONSUMER_BYTES.into(),
            max_inflight_requests: 1000.into(),
            ..ConnectionLimits::default()
        };
        let settings = Settings {
            topics: Vec::new(),
            protocols: protocols.into(),
            node: Node::default().into(),
            budget: budget.clone(),
            limits: Arc::new(bounds),
            port_connections: Arc::default(),
            tls: certificates.clone().map(|certificates| certificates as _),
            tracer: None,
            trusted_proxies: proxies.into(),
            stalled_max,
            purge_memory: || {},
            remote_login: true,
            websocket: vec![HandshakeConfig {
                path: "/fake".to_owned(),
                ..HandshakeConfig::default()
            }]
            .into(),
        };
        let over = Arc::new(AtomicBool::new(false));
        let answering = spawn_responder(&shared, &worker_queues, &over);
        let brokers = (0..workers).map(|_| FakeBroker { shared: shared.clone() }).collect();
        let info = ListenerInfo { encrypted: certificates.is_some(), ..info };
        let listeners = vec![Listener { socket, info }];
        let driver = Driver::start(settings, (polls, worker_queues), brokers, listeners).unwrap();
        let counters = driver.counters();
        Self { address, driver, counters, shared, budget, over, answering }
    }

    pub(crate) fn totals(&self) -> &ProtocolTotals {
        &self.counters.protocols[0]
    }

    pub(crate) fn requests(&self) -> usize {
        self.shared.requests.load(Ordering::Relaxed)
    }

    pub(crate) fn stopped(&self) -> usize {
        self.shared.stopped.load(Ordering::Relaxed)
    }

    /// Returns `true` if the driver accepts new handshakes, as the QUIC listener asks.
    pub(crate) fn accepts_handshakes(&self) -> bool {
        self.driver.injector().accepts_handshake()
    }

    pub(crate) fn set_publishing_blocked(&self, blocked: bool) {
        self.shared.publishing_blocked.store(blocked, Ordering::Relaxed);
    }

    pub(crate) fn hold_replies(&self, held: bool) {
        self.shared.replies_held.store(held, Ordering::Relaxed);
    }

    /// Shuts down and returns the number of disconnects that the broker saw.
    pub(crate) fn stop(self) -> usize {
        self.driver.drain();
        self.over.store(true, Ordering::Relaxed);
        self.answering.join().unwrap();
        self.shared.disconnects.load(Ordering::Relaxed)
    }
}

/// Answers requests from another thread, as a storage engine does.
fn spawn_responder(
    shared: &Arc<Shared>,
    worker_queues: &Arc<WorkerQueues<(ConnId, RequestId)>>,
    over: &Arc<AtomicBool>,
) -> std::thread::JoinHandle<()> {
    let shared = shared.clone();
    let worker_queues = worker_queues.clone();
    let over = over.clone();
    std::thread::spawn(move || {
        while !over.load(Ordering::Relaxed) {
            if !shared.replies_held.load(Ordering::Relaxed) {
                let waiting = std::mem::take(&mut *shared.waiting.lock().unwrap());
                for (conn, token) in waiting {
                    worker_queues.complete(conn.worker, (conn, token));
                }
            }
            std::thread::sleep(Duration::from_micros(200));
        }
    })
}
