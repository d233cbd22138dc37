//! An in-memory broker and its sessions, driven in the same way as by the real driver.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broker::{
    BrokerEvent, ConnectionSink, DefaultStream, EventSender, Quota, RateLimit, TenantBroker,
    TenantHandle, TenantOptions,
};
use broker_api::{
    ConnId, Delivery, Input, Node, Notice, Now, Outbox, Peer, Reply, RequestId, Session,
};
use bytes::BytesMut;
use model::limits::Limits;
use security::TenantName;
use storage::memory::MemoryEngine;

thread_local! {
    /// The clock of the storage engine.
    static CLOCK: Cell<i64> = const { Cell::new(0) };
}

#[derive(Default)]
struct EventQueue(Mutex<VecDeque<BrokerEvent>>);

impl EventSender for EventQueue {
    fn post(&self, _: u16, event: BrokerEvent) {
        self.0.lock().expect("the lock is not poisoned").push_back(event);
    }
}

enum Event {
    Delivery(Delivery),
    Reply(RequestId, Reply),
    Notice(Notice),
}

/// Broker output that has not been fed to the sessions yet.
#[derive(Default)]
struct Events(VecDeque<(ConnId, Event)>);

impl ConnectionSink for Events {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        self.0.push_back((conn, Event::Delivery(delivery)));
    }
    fn reply(&mut self, conn: ConnId, request_id: RequestId, reply: Reply) {
        self.0.push_back((conn, Event::Reply(request_id, reply)));
    }
    fn notice(&mut self, conn: ConnId, notice: Notice) {
        self.0.push_back((conn, Event::Notice(notice)));
    }
    fn set_rate_limit(&mut self, _: ConnId, _: &[RateLimit]) {}
}

struct Connection {
    session: mqtt::Session,
    /// Input that the session has not consumed yet.
    buffered: BytesMut,
    paused: bool,
    /// Output that the client has not read yet.
    sent: BytesMut,
}

/// The whole server.
pub struct Server {
    node: Arc<Node>,
    queue: Arc<EventQueue>,
    handle: TenantHandle,
    events: Events,
    connections: BTreeMap<u32, Connection>,
    next: u32,
    now: Now,
}

fn id(number: u32) -> ConnId {
    ConnId { worker: 0, slot: number, generation: 0 }
}

impl Server {
    pub fn new() -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000_000 };
        CLOCK.set(now.unix_ms);
        let limits = Limits { max_message_bytes: 4096, ..Limits::default() };
        let node = Arc::new(Node { cluster_id: "fuzz".to_owned(), limits, ..Node::default() });
        let queue = Arc::new(EventQueue::default());
        let options = TenantOptions {
            read_memory: Arc::default(),
            node: Node::clone(&node).into(),
            seed: broker_api::Seed([0; 32]),
            default_stream: DefaultStream {
                partitions: 1,
                max_age_ms: None,
                max_bytes: None,
                durability: broker_api::Durability::Durable,
            },
            streams: Vec::new(),
            protocols: broker::Protocols::default(),
            builtins: Vec::new(),
            coordinators: Vec::new(),
            authenticator: None,
            services: None,
            audit: broker::AuditOptions::default(),
            quota: Quota::default(),
            retained: broker::RetainedLimits::default(),
            max_delayed_bytes: None,
            client_history: broker::ClientHistoryOptions::default(),
            statistics_clock: None,
            shared_subscriptions: broker::SharedSubscriptionConfig::default(),
            tenant: TenantName::DEFAULT,
            budget: Arc::default(),
            now,
        };
        let engine = Arc::new(MemoryEngine::with_clock(|| CLOCK.get()));
        let broker = TenantBroker::open(engine, queue.clone(), options).expect("memory is empty");
        let handle = broker.handle(0);
        let events = Events::default();
        let connections = BTreeMap::new();
        let mut server = Self { node, queue, handle, events, connections, next: 0, now };
        server.settle();
        server
    }

    /// Accepts a connection and returns its number.
    pub fn accept(&mut self) -> u32 {
        self.next += 1;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1883));
        let peer = Peer {
            remote: address,
            local: address,
            listener_port: 0,
            seed: broker_api::Seed([0; 32]),
            conn: id(self.next),
            auth_required: false,
            encrypted: false,
            node: self.node.clone(),
        };
        let session = mqtt::Session::new(self.now, &peer);
        let buffered = BytesMut::new();
        let sent = BytesMut::new();
        let connection = Connection { session, buffered, paused: false, sent };
        self.connections.insert(self.next, connection);
        self.feed(self.next, Input::Opened);
        self.next
    }

    pub fn is_open(&self, number: u32) -> bool {
        self.connections.contains_key(&number)
    }

    /// Handles bytes from a client.
    pub fn receive(&mut self, number: u32, bytes: &[u8]) {
        let Some(connection) = self.connections.get_mut(&number) else { return };
        connection.buffered.extend_from_slice(bytes);
        self.read(number);
        self.settle();
    }

    /// Takes the pending output for a client.
    pub fn send(&mut self, number: u32) -> BytesMut {
        self.connections
            .get_mut(&number)
            .map(|one| std::mem::take(&mut one.sent))
            .unwrap_or_default()
    }

    /// Closes a connection abruptly.
    pub fn disconnect(&mut self, number: u32) {
        self.end(number);
        self.settle();
    }

    /// Advances the clock.
    pub fn advance(&mut self, time: Duration) {
        let ms = i64::try_from(time.as_millis()).expect("a short time");
        self.now.instant += time;
        self.now.unix_ms += ms;
        CLOCK.set(self.now.unix_ms);
        let now = self.now.instant;
        let due = |one: &Connection| one.session.deadline().is_some_and(|deadline| deadline <= now);
        let due: Vec<_> = self
            .connections
            .iter()
            .filter(|(_, one)| due(one))
            .map(|(number, _)| *number)
            .collect();
        for number in due {
            self.feed(number, Input::Timeout);
        }
        self.handle.on_timeout(self.now, &mut self.events);
        self.settle();
    }

    fn read(&mut self, number: u32) {
        let Some(connection) = self.connections.get_mut(&number) else { return };
        if connection.paused || connection.buffered.is_empty() {
            return;
        }
        let mut buffered = std::mem::take(&mut connection.buffered);
        self.feed(number, Input::Bytes(&mut buffered));
        if let Some(connection) = self.connections.get_mut(&number) {
            connection.buffered = buffered;
        }
    }

    fn feed(&mut self, number: u32, input: Input<'_>) {
        let Some(connection) = self.connections.get_mut(&number) else { return };
        let mut out = Outbox::new();
        let closed = connection.session.handle(self.now, input, &mut out).is_err();
        connection.paused = out.take_pause();
        connection.sent.extend_from_slice(&out.take_bytes());
        self.dispatch_requests(number, &mut out);
        if closed {
            self.end(number);
        }
    }

    fn dispatch_requests(&mut self, number: u32, out: &mut Outbox) {
        for (request_id, request) in out.requests.drain(..) {
            self.handle.request(self.now, id(number), request_id, request, &mut self.events);
        }
    }

    fn end(&mut self, number: u32) {
        let Some(mut connection) = self.connections.remove(&number) else { return };
        let mut out = Outbox::new();
        let _ = connection.session.handle(self.now, Input::End, &mut out);
        self.dispatch_requests(number, &mut out);
        self.handle.on_disconnect(self.now, id(number), &mut self.events);
    }

    /// Processes events until none remain.
    fn settle(&mut self) {
        loop {
            if let Some((conn, event)) = self.events.0.pop_front() {
                match event {
                    Event::Delivery(one) => self.feed(conn.slot, Input::Deliveries(&[one])),
                    Event::Reply(request_id, reply) => {
                        self.feed(conn.slot, Input::Reply(request_id, reply))
                    }
                    Event::Notice(notice) => self.feed(conn.slot, Input::Notice(notice)),
                }
                self.read(conn.slot);
                continue;
            }
            let next = self.queue.0.lock().expect("the lock is not poisoned").pop_front();
            let Some(event) = next else { return };
            self.handle.on_event(self.now, event, &mut self.events);
        }
    }
}
