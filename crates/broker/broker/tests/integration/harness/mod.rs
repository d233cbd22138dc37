//! A broker on the in-memory engine, driven step by step, with a sink that records all output.
//!
//! Every request, reply, delivery and notice is encoded and decoded on its way (ADR 45).

#[macro_use]
mod delegate;
pub mod cold_engine;
pub mod faulty_engine;
pub mod queues;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broker::{
    AuditOptions, Authenticator, BrokerEvent, BrokerStats, ConnectionSink, DefaultStream,
    Protocols, Quota, RateLimit, RetainedLimits, SharedSubscriptionConfig, TenantBroker,
    TenantDispatcher, TenantEventSender, TenantHandle, TenantId, TenantOptions, Tenants,
};
use broker_api::{
    AckLevel, AttachSession, ConnId, Coordinator, Delivery, DeliveryTag, Expiry, Message, Node,
    Notice, Now, Peer, Protocol, Publish, Reply, Request, RequestId, RequestQueue, RoundTrips,
    SendRetained, Session, SessionAttached, SessionRequest, StreamDeclaration, Subscribe,
};
use bytes::Bytes;
use model::budget::MemoryBudget;
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Exchange, Record};
use model::render;
use security::{Identity, TenantName};
use storage::Engine;
use storage::memory::MemoryEngine;

use self::cold_engine::{COLD_READS, ColdEngine};

thread_local! {
    /// The engine's clock, which [`TestBroker::advance`] moves. Each test has its own thread.
    static CLOCK: Cell<i64> = const { Cell::new(5_000_000) };
}

#[derive(Default)]
pub struct EventQueue(pub Mutex<VecDeque<(u16, (TenantId, BrokerEvent))>>);

impl EventQueue {
    /// Removes the oldest event of a worker.
    fn take_for(&self, worker: u16) -> Option<(TenantId, BrokerEvent)> {
        let mut waiting = self.0.lock().unwrap();
        let index = waiting.iter().position(|(receiver, _)| *receiver == worker)?;
        waiting.remove(index).map(|(_, event)| event)
    }
}

impl TenantEventSender for EventQueue {
    fn post(&self, worker: u16, tenant: TenantId, event: BrokerEvent) {
        self.0.lock().unwrap().push_back((worker, (tenant, event)));
    }
}

/// Records the broker's output to all connections, in order.
#[derive(Default)]
pub struct RecordingSink {
    pub deliveries: Vec<(ConnId, Delivery)>,
    pub replies: BTreeMap<u64, Reply>,
    pub notices: Vec<(ConnId, Notice)>,
    /// The worker that is currently running.
    pub worker: u16,
    /// The connection of each session attach, and the worker that replied.
    pub attaches: Vec<(ConnId, u16)>,
    /// The worker of each flush, and the number of replies at that time.
    pub flushes: Vec<(u16, usize)>,
    /// The connections whose requests are suspended.
    pub suspended: Vec<ConnId>,
    /// Requests and deliveries skip the encoding, for tests of the memory that they share.
    pub is_direct: bool,
    round_trips: RoundTrips,
}

impl RecordingSink {
    /// Returns a request as the broker receives it.
    fn pass(&self, request: Request) -> Request {
        if self.is_direct { request } else { self.round_trips.request(&request) }
    }
}

impl ConnectionSink for RecordingSink {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        let delivery = if self.is_direct { delivery } else { self.round_trips.delivery(delivery) };
        self.deliveries.push((conn, delivery));
    }
    fn reply(&mut self, conn: ConnId, request_id: RequestId, reply: Reply) {
        if let Reply::SessionAttached(_) = reply {
            self.attaches.push((conn, self.worker));
        }
        let before = self.replies.insert(request_id.0, self.round_trips.reply(&reply));
        assert!(before.is_none(), "a request got two replies");
    }
    fn notice(&mut self, conn: ConnId, notice: Notice) {
        self.notices.push((conn, self.round_trips.notice(&notice)));
    }
    fn flush(&mut self) {
        self.flushes.push((self.worker, self.replies.len()));
    }
    fn suspend_requests(&mut self, conn: ConnId, is_suspended: bool) {
        self.suspended.retain(|other| *other != conn);
        self.suspended.extend(is_suspended.then_some(conn));
    }
    fn set_rate_limit(&mut self, _: ConnId, _: &[RateLimit]) {}
}

/// A fake protocol. Its routing headers are the message headers, and its sessions store the tag of
/// an in-flight delivery under the key `half`.
struct HeaderProtocol;

impl Protocol for HeaderProtocol {
    fn name(&self) -> &'static str {
        "headers"
    }
    fn port(&self) -> u16 {
        0
    }
    fn open(&self, _: Now, _: Peer) -> Box<dyn Session> {
        unreachable!("the tests open no protocol sessions")
    }
    fn routing_headers(&self, message: &Message) -> Option<Vec<(Bytes, Bytes)>> {
        let headers = message.record.headers.iter();
        Some(headers.filter_map(|h| Some((h.name.clone(), h.value.clone()?))).collect())
    }
    fn inflight_delivery(&self, key: &[u8], value: &[u8]) -> Option<DeliveryTag> {
        if key != b"half" {
            return None;
        }
        let (source, offset) = value.split_first_chunk()?;
        let offset = u64::from_be_bytes(offset.try_into().ok()?);
        Some(DeliveryTag { source: u64::from_be_bytes(*source), offset })
    }
}

pub struct TestBroker {
    pub engine: Arc<dyn Engine>,
    events: Arc<EventQueue>,
    pub tenants: Arc<Tenants>,
    /// The broker of the default tenant.
    pub inner: Arc<TenantBroker>,
    dispatchers: Vec<TenantDispatcher>,
    pub sink: RecordingSink,
    pub now: Now,
    last_request_id: u64,
}

/// The options of a [`TestBroker`].
pub struct TestConfig {
    pub default_stream: DefaultStream,
    pub streams: Vec<StreamDeclaration>,
    pub budget: Arc<MemoryBudget>,
    pub authenticator: Option<Arc<dyn Authenticator>>,
    pub audit: AuditOptions,
    pub quota: Quota,
    pub retained: RetainedLimits,
    pub max_delayed_bytes: Option<u64>,
    pub shares: SharedSubscriptionConfig,
    pub coordinators: fn() -> Vec<Box<dyn Coordinator>>,
    pub shard: broker_api::ShardId,
    pub topology: broker_api::CurrentTopology,
    pub limits: model::limits::Limits,
    /// The tenant of the protocol that all connections use.
    pub protocol_tenant: Option<&'static str>,
    pub bucket_support: broker_api::BucketSupport,
}

impl Default for TestConfig {
    fn default() -> Self {
        Self {
            default_stream: DefaultStream {
                partitions: 8,
                max_age_ms: None,
                max_bytes: None,
                durability: broker_api::Durability::Durable,
            },
            streams: Vec::new(),
            authenticator: None,
            audit: AuditOptions::default(),
            quota: Quota::default(),
            retained: RetainedLimits::default(),
            max_delayed_bytes: None,
            shares: SharedSubscriptionConfig::default(),
            coordinators: Vec::new,
            shard: broker_api::ShardId::META,
            topology: broker_api::CurrentTopology::default(),
            limits: node().limits,
            protocol_tenant: None,
            bucket_support: broker_api::BucketSupport::Optional,
            budget: Arc::default(),
        }
    }
}

impl TestConfig {
    pub fn into_options(self, now: Now) -> broker::OptionsFactory {
        Box::new(move || TenantOptions {
            node: Node {
                topology: self.topology.clone(),
                limits: self.limits,
                bucket_support: self.bucket_support,
                protocol_tenants: self
                    .protocol_tenant
                    .iter()
                    .map(|name| (0, (*name).into()))
                    .collect(),
                ..node()
            }
            .into(),
            seed: broker_api::Seed([0; 32]),
            default_stream: self.default_stream,
            streams: self.streams.clone(),
            protocols: Protocols(Arc::new([Box::new(HeaderProtocol) as Box<dyn Protocol>])),
            builtins: Vec::new(),
            coordinators: (self.coordinators)(),
            authenticator: self.authenticator.clone(),
            services: None,
            audit: self.audit,
            quota: self.quota,
            retained: self.retained,
            max_delayed_bytes: self.max_delayed_bytes,
            client_history: broker::ClientHistoryOptions::default(),
            statistics_clock: None,
            shared_subscriptions: self.shares,
            tenant: TenantName::DEFAULT,
            budget: self.budget.clone(),
            read_memory: Arc::default(),
            now,
        })
    }
}

pub fn conn(number: u32) -> ConnId {
    ConnId { worker: u16::try_from(number % 2).unwrap(), slot: number, generation: 1 }
}

/// Returns the address that a connection comes from: 10.0.0.N for `conn(N)`.
pub fn address(conn: ConnId) -> std::net::IpAddr {
    std::net::Ipv4Addr::from(0x0A00_0000 + conn.slot).into()
}

pub fn node() -> Node {
    Node { cluster_id: "test".to_owned(), ..Node::default() }
}

/// Returns an in-memory engine whose clock follows [`TestBroker::advance`].
pub fn memory() -> MemoryEngine {
    MemoryEngine::with_clock(|| CLOCK.get())
}

impl TestBroker {
    pub fn new() -> Self {
        Self::on(Arc::new(memory()))
    }

    /// Opens a broker on this engine.
    pub fn on(engine: Arc<dyn Engine>) -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000 };
        Self::open(engine, now, TestConfig::default())
    }

    /// Opens a broker on this engine with the given options.
    pub fn with(engine: Arc<dyn Engine>, config: TestConfig) -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000 };
        Self::open(engine, now, config)
    }

    /// Simulates a crash and restart: reopens the engine with default options, without a flush.
    pub fn restarted(self) -> Self {
        Self::open(self.engine, self.now, TestConfig::default())
    }

    /// Opens a broker on this engine at the given time.
    pub fn open(engine: Arc<dyn Engine>, now: Now, config: TestConfig) -> Self {
        let events = Arc::new(EventQueue::default());
        let is_cold = std::env::var_os(COLD_READS).is_some();
        let tenants = Tenants::open_shard(
            config.shard,
            if is_cold { Arc::new(ColdEngine::new(engine.clone())) } else { engine.clone() },
            events.clone(),
            2,
            vec![(1884, "acme".into())],
            config.into_options(now),
        )
        .unwrap();
        let inner = tenants.first().clone();
        // The last dispatcher serves in-process clients.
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

    /// Returns a handle for worker 0 that can run on another thread. It has its own record of
    /// writes in flight, so it must handle the completions of exactly the publishes that it starts.
    pub fn detached_worker(&self) -> DetachedWorker {
        let handle = self.inner.handle(0);
        let events = self.events.clone();
        DetachedWorker { handle, events, now: self.now, sink: RecordingSink::default() }
    }

    /// Sends a request and runs until idle. Returns the reply if one has arrived.
    pub fn request(&mut self, conn: ConnId, request: impl Into<Request>) -> Option<Reply> {
        let request_id = self.start(conn, request.into());
        self.run_until_idle();
        self.sink.replies.remove(&request_id)
    }

    /// Sends a request without handling the resulting events. Returns the request id.
    pub fn start(&mut self, conn: ConnId, request: impl Into<Request>) -> u64 {
        self.start_read(conn, vec![request.into()])[0]
    }

    /// Like [`Self::start`], for the requests of one socket read.
    pub fn start_read(&mut self, conn: ConnId, requests: Vec<Request>) -> Vec<u64> {
        let ids: Vec<u64> = (self.last_request_id + 1..).take(requests.len()).collect();
        self.last_request_id += ids.len() as u64;
        self.sink.worker = conn.worker;
        let requests = requests.into_iter().map(|request| self.sink.pass(request));
        let mut queue: RequestQueue =
            ids.iter().map(|id| Some(RequestId(*id))).zip(requests).collect();
        let dispatcher = &mut self.dispatchers[usize::from(conn.worker)];
        loop {
            if let Some((_, Request::Publish(_))) = queue.front() {
                dispatcher.publish_run(self.now, conn, &mut queue, &mut self.sink);
            }
            let Some((id, request)) = queue.pop_front() else { return ids };
            dispatcher.request(self.now, conn, id, request, &mut self.sink);
        }
    }

    /// Sends requests as one event-loop iteration does, without handling the resulting events.
    /// Returns the request ids.
    pub fn start_batch(
        &mut self,
        requests: impl IntoIterator<Item = (ConnId, Request)>,
    ) -> Vec<u64> {
        self.dispatchers.iter_mut().for_each(TenantDispatcher::begin_batch);
        let ids = requests.into_iter().map(|(conn, request)| self.start(conn, request)).collect();
        self.dispatchers.iter_mut().for_each(|dispatcher| dispatcher.end_batch(&mut self.sink));
        ids
    }

    /// Sends a request that expects no reply, and runs until idle.
    pub fn send_oneway(&mut self, conn: ConnId, request: impl Into<Request>) {
        let request = request.into();
        self.sink.worker = conn.worker;
        let dispatcher = &mut self.dispatchers[usize::from(conn.worker)];
        let request = self.sink.pass(request);
        dispatcher.request(self.now, conn, None, request, &mut self.sink);
        self.run_until_idle();
    }

    pub fn run_until_idle(&mut self) {
        while self.run_one_event() {}
    }

    /// Handles the events of one worker until it has none left.
    pub fn run_worker(&mut self, worker: u16) {
        self.sink.worker = worker;
        while let Some(event) = self.events.take_for(worker) {
            self.dispatchers[usize::from(worker)].on_event(self.now, event, &mut self.sink);
        }
    }

    /// Handles the oldest event. Returns `false` if there is none.
    pub fn run_one_event(&mut self) -> bool {
        let next = self.events.0.lock().unwrap().pop_front();
        let Some((worker, event)) = next else { return false };
        self.sink.worker = worker;
        self.dispatchers[usize::from(worker)].on_event(self.now, event, &mut self.sink);
        true
    }

    /// Removes the first waiting event whose debug text contains `kind`.
    pub fn withhold_event(&mut self, kind: &str) -> (u16, (TenantId, BrokerEvent)) {
        let mut events = self.events.0.lock().unwrap();
        let at = events.iter().position(|(_, event)| format!("{event:?}").contains(kind));
        events.remove(at.expect("such an event waits")).expect("the index is valid")
    }

    /// Returns an event of [`Self::withhold_event`] to the queue.
    pub fn release_event(&mut self, event: (u16, (TenantId, BrokerEvent))) {
        self.events.0.lock().unwrap().push_back(event);
    }

    /// Registers a connection on a port; 1884 belongs to tenant acme. Returns `false` if the port's
    /// tenant does not exist.
    pub fn on_connect(&mut self, conn: ConnId, port: u16, login: bool) -> bool {
        self.dispatchers[usize::from(conn.worker)].on_connect(conn, address(conn), port, 0, login)
    }

    /// Authenticates a connection with an already verified identity. Returns `false` if it is
    /// rejected.
    pub fn set_authenticated(&mut self, conn: ConnId, identity: Identity) -> bool {
        self.dispatchers[usize::from(conn.worker)].set_authenticated(
            self.now,
            conn,
            Some(address(conn)),
            identity,
        )
    }

    /// Marks a connection as exceeding its port's connection limit.
    pub fn mark_over_limit(&mut self, conn: ConnId) {
        self.dispatchers[usize::from(conn.worker)].mark_over_limit(conn);
    }

    /// Returns `true` unless the address is banned.
    pub fn is_address_allowed(&self, address: std::net::IpAddr) -> bool {
        self.dispatchers[0].is_address_allowed(address, self.now.unix_ms)
    }

    pub fn disconnect(&mut self, conn: ConnId) {
        self.begin_disconnect(conn);
        self.run_until_idle();
    }

    /// Closes a connection without handling the resulting events.
    pub fn begin_disconnect(&mut self, conn: ConnId) {
        self.sink.worker = conn.worker;
        self.dispatchers[usize::from(conn.worker)].on_disconnect(self.now, conn, &mut self.sink);
    }

    /// Returns the dispatcher of a worker.
    pub fn dispatcher(&self, worker: usize) -> &TenantDispatcher {
        &self.dispatchers[worker]
    }

    /// Returns `true` if a worker reports that publishing is blocked in the default tenant.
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

    /// Resumes a connection until something is delivered, pauses it again, and returns the
    /// deliveries.
    pub fn take_next_page(&mut self, conn: ConnId) -> Vec<Delivery> {
        let handle = usize::from(conn.worker);
        self.dispatchers[handle].set_paused(self.now, conn, false, &mut self.sink);
        while self.sink.deliveries.is_empty() {
            let next = self.events.0.lock().unwrap().pop_front();
            let (worker, event) = next.expect("an event is pending");
            self.dispatchers[usize::from(worker)].on_event(self.now, event, &mut self.sink);
        }
        self.set_paused(conn, true);
        self.take_deliveries(conn)
    }

    pub fn advance(&mut self, time: Duration) {
        self.begin_advance(time);
        self.run_until_idle();
    }

    /// Advances the clocks and fires timers, without handling the resulting events.
    pub fn begin_advance(&mut self, time: Duration) {
        let ms = i64::try_from(time.as_millis()).unwrap();
        self.now.instant += time;
        self.now.unix_ms += ms;
        CLOCK.set(CLOCK.get() + ms);
        self.dispatchers[0].on_timeout(self.now, &mut self.sink);
    }

    /// Sets the time without moving the engine clock, which all brokers of a thread share, and fires
    /// the timers.
    pub fn catch_up_with(&mut self, now: Now) {
        self.now = now;
        self.dispatchers[0].on_timeout(now, &mut self.sink);
    }

    /// Runs a query of the admin API on the handle of a connection's tenant.
    pub fn with_handle<R>(
        &mut self,
        conn: ConnId,
        query: impl FnOnce(&mut TenantHandle) -> R,
    ) -> R {
        self.dispatchers[usize::from(conn.worker)].with_handle(conn, query)
    }

    pub fn stats(&self) -> BrokerStats {
        self.inner.stats()
    }

    /// Takes the payloads that were delivered to a connection since the last call.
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
        self.request(from, Request::Publish(publish)).expect("the publish gets a reply")
    }

    pub fn subscribe(&mut self, conn: ConnId, number: u32, filter: &str, durable: bool) {
        let request =
            Request::Session(SessionRequest::Subscribe(subscription(number, filter, durable)));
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
        self.attach_with(
            conn,
            AttachSession { name, clean, expiry: Expiry::Never, window, will: None, claim: None },
        )
    }

    /// Attaches a session with a will that has a delay of `delay_ms`.
    pub fn attach_with_will(
        &mut self,
        conn: ConnId,
        name: &str,
        expiry: Expiry,
        delay_ms: u64,
        publish: Publish,
    ) -> Box<SessionAttached> {
        let name = Bytes::copy_from_slice(name.as_bytes());
        let will = Some(Box::new(broker_api::Will { delay_ms, publish }));
        self.attach_with(
            conn,
            AttachSession { name, clean: false, expiry, window: 10, will, claim: None },
        )
    }

    /// Detaches the session of a connection without discarding its will.
    pub fn detach(&mut self, conn: ConnId) {
        self.request(conn, SessionRequest::Detach(broker_api::DetachSession::default()));
    }

    fn attach_with(&mut self, conn: ConnId, attach: AttachSession) -> Box<SessionAttached> {
        match self.request(conn, SessionRequest::Attach(attach)) {
            Some(Reply::SessionAttached(attached)) => attached,
            other => panic!("{other:?}"),
        }
    }
}

/// Worker 0 with its own sink, so that it can run while the test's thread is inside the broker.
pub struct DetachedWorker {
    handle: TenantHandle,
    events: Arc<EventQueue>,
    now: Now,
    pub sink: RecordingSink,
}

impl DetachedWorker {
    pub fn start(&mut self, conn: ConnId, request_id: u64, request: impl Into<Request>) {
        let request = request.into();
        assert_eq!(conn.worker, 0);
        let request = self.sink.pass(request);
        self.handle.request(self.now, conn, Some(RequestId(request_id)), request, &mut self.sink);
    }

    pub fn advance(&mut self, time: Duration) {
        self.now.instant += time;
        self.now.unix_ms += i64::try_from(time.as_millis()).unwrap();
        self.handle.on_timeout(self.now, &mut self.sink);
        self.run_until_idle();
    }

    /// Handles this worker's events until none are left.
    pub fn run_until_idle(&mut self) {
        while let Some((_, event)) = self.events.take_for(0) {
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
