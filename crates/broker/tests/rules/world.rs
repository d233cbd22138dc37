//! A broker over the in-memory engine, with connections that write down what they get.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broker::{
    AuditRetention, Authenticator, Broker, BrokerEvent, BrokerHandle, BrokerOptions, BrokerStats,
    ConnectionSink, DefaultStream, Protocols, Quota, RetainedLimits, SharedSubscriptionConfig,
    TenantDispatcher, TenantEventSender, TenantId, Tenants,
};
use bytes::Bytes;
use model::budget::MemoryBudget;
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Exchange, Record};
use model::render;
use protocol::{
    AckLevel, AttachSession, ConnId, Coordinator, Delivery, DeliveryTag, Expiry, Message, Node,
    Notice, Now, Peer, Protocol, Publish, Reply, Request, RequestId, SendRetained, Session,
    SessionAttached, StreamDeclaration, Subscribe,
};
use security::Identity;
use storage::Engine;
use storage::memory::MemoryEngine;

thread_local! {
    /// The engine's clock: it passes with [`World::pass`]. A test has its own thread.
    static CLOCK: Cell<i64> = const { Cell::new(5_000_000) };
}

#[derive(Default)]
struct EventQueue(Mutex<VecDeque<(u16, (TenantId, BrokerEvent))>>);

impl TenantEventSender for EventQueue {
    fn post(&self, worker: u16, tenant: TenantId, event: BrokerEvent) {
        self.0.lock().unwrap().push_back((worker, (tenant, event)));
    }
}

/// What connections got, in order.
#[derive(Default)]
pub struct RecordingSink {
    pub deliveries: Vec<(ConnId, Delivery)>,
    pub replies: BTreeMap<u64, Reply>,
    pub notices: Vec<(ConnId, Notice)>,
    /// Whose turn it is.
    pub worker: u16,
    /// Which worker answered each claim, and whose it was.
    pub attaches: Vec<(ConnId, u16)>,
}

impl ConnectionSink for RecordingSink {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        self.deliveries.push((conn, delivery));
    }
    fn reply(&mut self, conn: ConnId, token: RequestId, reply: Reply) {
        if let Reply::SessionAttached(_) = reply {
            self.attaches.push((conn, self.worker));
        }
        let before = self.replies.insert(token.0, reply);
        assert!(before.is_none(), "one answer for each token");
    }
    fn notice(&mut self, conn: ConnId, notice: Notice) {
        self.notices.push((conn, notice));
    }
    fn peer_info(&mut self, _: ConnId) -> protocol::PeerInfo {
        protocol::PeerInfo::default()
    }
    fn set_rate_limit(&mut self, _: ConnId, _: &Quota) {}
    fn connections_from(&mut self, matches: &dyn Fn(std::net::IpAddr) -> bool) -> Vec<ConnId> {
        // Everyone who is told something is from this machine.
        let known = self.notices.iter().map(|(conn, _)| *conn);
        if matches(std::net::Ipv4Addr::LOCALHOST.into()) { known.collect() } else { Vec::new() }
    }
}

/// A protocol whose header bindings see the headers of a message as they are, and whose sessions write
/// the tag of a delivery that their client may have got under `half`.
struct HeaderProtocol;

impl Protocol for HeaderProtocol {
    fn name(&self) -> &'static str {
        "headers"
    }
    fn port(&self) -> u16 {
        0
    }
    fn open(&self, _: Now, _: Peer) -> Box<dyn Session> {
        unreachable!("nobody connects")
    }
    fn routing_headers(&self, message: &Message) -> Option<Vec<(Bytes, Bytes)>> {
        let headers = message.record.headers.iter();
        Some(headers.filter_map(|h| Some((h.name.clone(), h.value.clone()?))).collect())
    }
    fn inflight_delivery(&self, key: &[u8], value: &[u8]) -> Option<DeliveryTag> {
        let (source, place) = value.split_first_chunk().filter(|_| key == b"half")?;
        let offset = u64::from_be_bytes(place.try_into().ok()?);
        Some(DeliveryTag { source: u64::from_be_bytes(*source), offset })
    }
}

pub struct TestBroker {
    pub engine: Arc<dyn Engine>,
    events: Arc<EventQueue>,
    pub tenants: Arc<Tenants>,
    /// Of the first tenant.
    pub inner: Arc<Broker>,
    dispatchers: Vec<TenantDispatcher>,
    pub sink: RecordingSink,
    pub now: Now,
    last_request_id: u64,
}

/// What a world is started with.
pub struct TestConfig {
    pub default_stream: DefaultStream,
    pub streams: Vec<StreamDeclaration>,
    pub budget: Arc<MemoryBudget>,
    pub authenticator: Option<Arc<dyn Authenticator>>,
    pub audit: AuditRetention,
    pub quota: Quota,
    pub retained: RetainedLimits,
    pub shares: SharedSubscriptionConfig,
    pub coordinators: fn() -> Vec<Box<dyn Coordinator>>,
}

impl Default for TestConfig {
    fn default() -> Self {
        Self {
            default_stream: DefaultStream {
                partitions: 8,
                max_age_ms: None,
                max_bytes: None,
                durability: protocol::Durability::Durable,
            },
            streams: Vec::new(),
            authenticator: None,
            audit: AuditRetention::default(),
            quota: Quota::default(),
            retained: RetainedLimits::default(),
            shares: SharedSubscriptionConfig::default(),
            coordinators: Vec::new,
            budget: Arc::default(),
        }
    }
}

pub fn conn(number: u32) -> ConnId {
    ConnId { worker: u16::try_from(number % 2).unwrap(), slot: number, generation: 1 }
}

pub fn node() -> Node {
    Node { cluster_id: "test".to_owned(), ..Node::default() }
}

/// An engine whose clock goes on as time passes in a world.
pub fn memory() -> MemoryEngine {
    MemoryEngine::with_clock(|| CLOCK.get())
}

impl TestBroker {
    pub fn new() -> Self {
        Self::on(Arc::new(memory()))
    }

    /// A world over this engine.
    pub fn on(engine: Arc<dyn Engine>) -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000 };
        Self::open(engine, now, TestConfig::default())
    }

    /// A world over this engine, with settings of its own.
    pub fn with(engine: Arc<dyn Engine>, config: TestConfig) -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000 };
        Self::open(engine, now, config)
    }

    /// A new run of the server over what an earlier one kept.
    pub fn restarted(self) -> Self {
        Self::open(self.engine, self.now, TestConfig::default())
    }

    fn open(engine: Arc<dyn Engine>, now: Now, config: TestConfig) -> Self {
        let events = Arc::new(EventQueue::default());
        let options = move || BrokerOptions {
            node: node().into(),
            seed: 7,
            default_stream: config.default_stream,
            streams: config.streams.clone(),
            protocols: Protocols(Arc::new([Box::new(HeaderProtocol) as Box<dyn Protocol>])),
            builtins: Vec::new(),
            coordinators: (config.coordinators)(),
            authenticator: config.authenticator.clone(),
            audit: config.audit,
            quota: config.quota,
            retained: config.retained,
            shared_subscriptions: config.shares,
            tenant: Arc::default(),
            budget: config.budget.clone(),
            now,
        };
        let tenants = Tenants::open(
            engine.clone(),
            events.clone(),
            2,
            vec![(1884, "acme".to_owned())],
            Box::new(options),
        )
        .unwrap();
        let inner = tenants.first().clone();
        // The last one is that of callers without a socket.
        let dispatchers =
            vec![tenants.dispatcher(0), tenants.dispatcher(1), tenants.admin_dispatcher(2)];
        Self {
            engine,
            events,
            tenants,
            inner,
            dispatchers,
            sink: RecordingSink::default(),
            now,
            last_request_id: 0,
        }
    }

    /// The first worker, for another thread.
    pub fn detached_worker(&self) -> DetachedWorker {
        let (handle, events) = (self.inner.handle(0), self.events.clone());
        DetachedWorker { handle, events, now: self.now, sink: RecordingSink::default() }
    }

    /// A request, and everything that follows from it; its answer, if it has come.
    pub fn request(&mut self, conn: ConnId, request: Request) -> Option<Reply> {
        let token = self.start(conn, request);
        self.run_until_idle();
        self.sink.replies.remove(&token)
    }

    /// A request whose write has not been finished yet.
    pub fn start(&mut self, conn: ConnId, request: Request) -> u64 {
        self.last_request_id += 1;
        self.sink.worker = conn.worker;
        let handle = &mut self.dispatchers[usize::from(conn.worker)];
        handle.request(
            self.now,
            conn,
            Some(RequestId(self.last_request_id)),
            request,
            &mut self.sink,
        );
        self.last_request_id
    }

    /// A request that wants no answer.
    pub fn send_oneway(&mut self, conn: ConnId, request: Request) {
        self.sink.worker = conn.worker;
        let handle = &mut self.dispatchers[usize::from(conn.worker)];
        handle.request(self.now, conn, None, request, &mut self.sink);
        self.run_until_idle();
    }

    pub fn run_until_idle(&mut self) {
        loop {
            let next = self.events.0.lock().unwrap().pop_front();
            let Some((worker, event)) = next else { break };
            self.sink.worker = worker;
            self.dispatchers[usize::from(worker)].on_event(self.now, event, &mut self.sink);
        }
    }

    /// The connection came to this port; 1884 is acme's. Whether there is anyone to serve it.
    pub fn on_connect(&mut self, conn: ConnId, port: u16, login: bool) -> bool {
        self.dispatchers[usize::from(conn.worker)].on_connect(conn, port, login)
    }

    /// The rim has found out by itself who is there; whether it is let in.
    pub fn set_authenticated(&mut self, conn: ConnId, identity: Identity) -> bool {
        self.dispatchers[usize::from(conn.worker)].set_authenticated(
            self.now,
            conn,
            identity,
            Bytes::new(),
        )
    }

    /// The connection is one too many at its port.
    pub fn mark_over_limit(&mut self, conn: ConnId) {
        self.dispatchers[usize::from(conn.worker)].mark_over_limit(conn);
    }

    /// Whether a connection from there is taken.
    pub fn is_address_allowed(&self, address: std::net::IpAddr) -> bool {
        self.dispatchers[0].is_address_allowed(address, self.now.unix_ms)
    }

    pub fn disconnect(&mut self, conn: ConnId) {
        self.sink.worker = conn.worker;
        self.dispatchers[usize::from(conn.worker)].on_disconnect(self.now, conn, &mut self.sink);
        self.run_until_idle();
    }

    /// What a worker's driver speaks to.
    pub fn dispatcher(&self, worker: usize) -> &TenantDispatcher {
        &self.dispatchers[worker]
    }

    /// Whether the first tenant's sessions of a worker are to know that publishing is refused.
    pub fn is_publishing_blocked(&self, worker: usize) -> bool {
        self.dispatchers[worker].is_publishing_blocked(conn(0))
    }

    pub fn set_paused(&mut self, conn: ConnId, paused: bool) {
        self.dispatchers[usize::from(conn.worker)].set_paused(
            self.now,
            conn,
            paused,
            &mut self.sink,
        );
        self.run_until_idle();
    }

    /// What a connection gets that keeps up until it has got something.
    pub fn take_next_page(&mut self, conn: ConnId) -> Vec<Delivery> {
        let handle = usize::from(conn.worker);
        self.dispatchers[handle].set_paused(self.now, conn, false, &mut self.sink);
        while self.sink.deliveries.is_empty() {
            let next = self.events.0.lock().unwrap().pop_front();
            let (worker, event) = next.expect("something is to come");
            self.dispatchers[usize::from(worker)].on_event(self.now, event, &mut self.sink);
        }
        self.set_paused(conn, true);
        self.take_deliveries(conn)
    }

    pub fn advance(&mut self, time: Duration) {
        let ms = i64::try_from(time.as_millis()).unwrap();
        self.now.instant += time;
        self.now.unix_ms += ms;
        CLOCK.set(CLOCK.get() + ms);
        self.dispatchers[0].on_timeout(self.now, &mut self.sink);
        self.run_until_idle();
    }

    pub fn stats(&self) -> BrokerStats {
        self.inner.stats()
    }

    /// Payloads that a connection got since the last time.
    pub fn take(&mut self, conn: ConnId) -> Vec<String> {
        self.take_deliveries(conn).iter().map(payload).collect()
    }

    pub fn take_deliveries(&mut self, conn: ConnId) -> Vec<Delivery> {
        let (own, others) =
            std::mem::take(&mut self.sink.deliveries).into_iter().partition(|(to, _)| *to == conn);
        self.sink.deliveries = others;
        let own: Vec<(ConnId, Delivery)> = own;
        own.into_iter().map(|(_, delivery)| delivery).collect()
    }

    pub fn publish(
        &mut self,
        from: ConnId,
        subject: &str,
        body: &str,
        guarantee: DeliveryGuarantee,
    ) -> Reply {
        let publish = message(subject, body, guarantee);
        self.request(from, Request::Publish(publish)).expect("a publish is answered")
    }

    pub fn subscribe(&mut self, conn: ConnId, number: u32, filter: &str, durable: bool) {
        let request = Request::Subscribe(subscription(number, filter, durable));
        let reply = self.request(conn, request);
        assert!(matches!(reply, Some(Reply::Subscribed)), "{reply:?}");
    }

    pub fn attach(
        &mut self,
        conn: ConnId,
        name: &str,
        clean: bool,
        window: u32,
    ) -> Box<SessionAttached> {
        let name = Bytes::copy_from_slice(name.as_bytes());
        let claim = AttachSession { name, clean, expiry: Expiry::Never, window };
        match self.request(conn, Request::AttachSession(claim)) {
            Some(Reply::SessionAttached(claimed)) => claimed,
            other => panic!("{other:?}"),
        }
    }
}

/// The first worker on a thread of its own, while the world's is busy with something else.
pub struct DetachedWorker {
    handle: BrokerHandle,
    events: Arc<EventQueue>,
    now: Now,
    pub sink: RecordingSink,
}

impl DetachedWorker {
    pub fn start(&mut self, conn: ConnId, token: u64, request: Request) {
        assert_eq!(conn.worker, 0);
        self.handle.request(self.now, conn, Some(RequestId(token)), request, &mut self.sink);
    }

    pub fn advance(&mut self, time: Duration) {
        self.now.instant += time;
        self.now.unix_ms += i64::try_from(time.as_millis()).unwrap();
        self.handle.on_timeout(self.now, &mut self.sink);
        self.run_until_idle();
    }

    /// Goes on with what is for this worker.
    pub fn run_until_idle(&mut self) {
        loop {
            let mut waiting = self.events.0.lock().unwrap();
            let next = waiting.iter().position(|(worker, _)| *worker == 0);
            let Some((_, (_, event))) = next.and_then(|at| waiting.remove(at)) else { break };
            drop(waiting);
            self.handle.on_event(self.now, event, &mut self.sink);
        }
    }
}

pub fn subscription(number: u32, filter: &str, durable: bool) -> Subscribe {
    Subscribe {
        number,
        exchange: Exchange::SHARED,
        filter: Filter::mqtt(&Bytes::copy_from_slice(filter.as_bytes())).unwrap(),
        group: None,
        manual_ack: true,
        durable,
        no_local: false,
        exclusive: false,
        send_retained: SendRetained::Always,
        options_blob: Bytes::from_static(b"memo"),
    }
}

pub fn message(subject: &str, body: &str, guarantee: DeliveryGuarantee) -> Publish {
    let subject = render::mqtt::parse(&Bytes::copy_from_slice(subject.as_bytes())).unwrap();
    let record = Record {
        value: Some(Bytes::copy_from_slice(body.as_bytes())),
        guarantee,
        ..Record::default()
    };
    Publish { ack_level: AckLevel::Stored, ..Publish::new(Address::shared(subject), record) }
}

pub fn payload(delivery: &Delivery) -> String {
    String::from_utf8(delivery.message.record.payload().to_vec()).unwrap()
}
