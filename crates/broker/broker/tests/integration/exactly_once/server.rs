//! A simulated server that can crash and restart. A seeded choice decides each of its steps.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broker::{
    BrokerEvent, ConnectionSink, DefaultStream, EventSender, Protocols, TenantBroker, TenantHandle,
    TenantOptions,
};
use broker_api::{
    ConnId, Delivery, Input, Node, Notice, Now, Outbox, Peer, Protocol, Reply, RequestId, Session,
};
use bytes::BytesMut;
use mqtt::Mqtt;
use security::TenantName;
use storage::{Engine, LogId, ReadLimits};
use storage_journal::random::Random;
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::{JournalEngine, Options as JournalOptions};

use super::stepped_engine::SteppedEngine;
use super::wire::{self, ServerPacket};

#[derive(Default)]
struct EventQueue(Mutex<VecDeque<(u16, BrokerEvent)>>);

impl EventSender for EventQueue {
    fn post(&self, worker: u16, event: BrokerEvent) {
        self.0.lock().unwrap().push_back((worker, event));
    }
}

enum Event {
    Delivery(Delivery),
    Reply(RequestId, Reply),
    Notice(Notice),
}

/// Broker output that has not reached the sessions yet.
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
    fn set_rate_limit(&mut self, _: ConnId, _: &[broker::RateLimit]) {}
}

struct Connection {
    id: ConnId,
    session: mqtt::Session,
    buffer: BytesMut,
    /// Bytes from the server that the client has not read yet.
    sent: BytesMut,
}

/// A broker with MQTT sessions on a journal with a simulated disk.
pub struct TestServer {
    pub sim: SimFs,
    pub engine: Arc<SteppedEngine>,
    random: Random,
    broker_events: Arc<EventQueue>,
    handle: TenantHandle,
    events: Events,
    connections: BTreeMap<u32, Connection>,
    next: u32,
    now: Now,
    /// The number of steps so far, across restarts.
    pub steps: u64,
}

thread_local! {
    /// The time of the last server start.
    static UNIX_MS: Cell<i64> = const { Cell::new(0) };
}

fn node() -> Node {
    Node { cluster_id: "test".to_owned(), ..Node::default() }
}

fn open(sim: &SimFs, now: Now) -> (Arc<SteppedEngine>, Arc<EventQueue>, TenantHandle) {
    UNIX_MS.set(now.unix_ms);
    let options = JournalOptions {
        segment_bytes: 1 << 20,
        wall_clock: || UNIX_MS.get(),
        seed: 1,
        ..JournalOptions::default()
    };
    let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options).unwrap();
    let engine = Arc::new(SteppedEngine::new(journal));
    let broker_events = Arc::new(EventQueue::default());
    let options = TenantOptions {
        node: node().into(),
        seed: broker_api::Seed([7; 32]),
        default_stream: DefaultStream {
            partitions: 1,
            max_age_ms: None,
            max_bytes: None,
            durability: broker_api::Durability::Durable,
        },
        streams: Vec::new(),
        protocols: Protocols(Arc::new([Box::<Mqtt>::default() as Box<dyn Protocol>])),
        builtins: Vec::new(),
        coordinators: Vec::new(),
        authenticator: None,
        services: None,
        audit: broker::AuditOptions::default(),
        quota: broker::Quota::default(),
        retained: broker::RetainedLimits::default(),
        max_delayed_bytes: None,
        client_history: broker::ClientHistoryOptions::default(),
        statistics_clock: None,
        shared_subscriptions: broker::SharedSubscriptionConfig::default(),
        tenant: TenantName::DEFAULT,
        budget: Arc::default(),
        read_memory: Arc::default(),
        now,
    };
    let broker = TenantBroker::open(engine.clone(), broker_events.clone(), options).unwrap();
    engine.hold_writes();
    (engine, broker_events, broker.handle(0))
}

impl TestServer {
    pub fn new(seed: u64) -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000_000 };
        let sim = SimFs::new(seed);
        let (engine, broker_events, handle) = open(&sim, now);
        Self {
            sim,
            engine,
            random: Random::new(seed.into()),
            broker_events,
            handle,
            events: Events::default(),
            connections: BTreeMap::new(),
            next: 0,
            now,
            steps: 0,
        }
    }

    /// Crashes the server and restarts it on the data that survives.
    pub fn crash(&mut self, model: CrashModel) {
        self.connections.clear();
        self.events.0.clear();
        self.sim = self.sim.crash(model);
        (self.engine, self.broker_events, self.handle) = open(&self.sim, self.now);
    }

    pub fn connect(&mut self) -> u32 {
        self.next += 1;
        let id = ConnId { worker: 0, slot: self.next, generation: 1 };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let peer = Peer {
            remote: address,
            local: address,
            listener_port: 0,
            seed: broker_api::Seed([5; 32]),
            conn: id,
            auth_required: false,
            encrypted: false,
            node: node().into(),
        };
        let session = mqtt::Session::new(self.now, &peer);
        let buffer = BytesMut::new();
        let connection = Connection { id, session, buffer, sent: BytesMut::new() };
        self.connections.insert(self.next, connection);
        self.next
    }

    /// Sends a packet from a client to the server.
    pub fn send(&mut self, slot: u32, packet: &[u8]) {
        let Some(connection) = self.connections.get_mut(&slot) else { return };
        connection.buffer.extend_from_slice(packet);
        let mut buffer = std::mem::take(&mut connection.buffer);
        self.feed(slot, Input::Bytes(&mut buffer));
        if let Some(connection) = self.connections.get_mut(&slot) {
            connection.buffer = buffer;
        }
    }

    /// Drops a connection without a DISCONNECT.
    pub fn disconnect(&mut self, slot: u32) {
        if self.connections.contains_key(&slot) {
            self.close(slot);
        }
    }

    /// Returns the next packet for a client.
    pub fn receive(&mut self, slot: u32) -> Option<ServerPacket> {
        wire::decode(&mut self.connections.get_mut(&slot)?.sent)
    }

    pub fn is_connected(&self, slot: u32) -> bool {
        self.connections.contains_key(&slot)
    }

    fn feed(&mut self, slot: u32, input: Input<'_>) {
        let Some(connection) = self.connections.get_mut(&slot) else { return };
        let mut out = Outbox::new();
        let closed = connection.session.handle(self.now, input, &mut out).is_err();
        connection.sent.extend_from_slice(&out.take_bytes());
        self.dispatch_requests(slot, &mut out);
        if closed {
            self.close(slot);
        }
    }

    fn dispatch_requests(&mut self, slot: u32, out: &mut Outbox) {
        let id = self.connections[&slot].id;
        for (request_id, request) in out.requests.drain(..) {
            self.handle.request(self.now, id, request_id, request, &mut self.events);
        }
    }

    fn close(&mut self, slot: u32) {
        let mut out = Outbox::new();
        let connection = self.connections.get_mut(&slot).unwrap();
        let _ = connection.session.handle(self.now, Input::End, &mut out);
        let id = connection.id;
        self.dispatch_requests(slot, &mut out);
        self.connections.remove(&slot);
        self.handle.on_disconnect(self.now, id, &mut self.events);
    }

    /// Returns a seeded random number below `end`.
    pub fn choose(&mut self, end: u64) -> u64 {
        self.random.below(end)
    }

    /// Runs one server step. Returns `false` if the server is idle.
    pub fn step(&mut self) -> bool {
        let has_broker_event = !self.broker_events.0.lock().unwrap().is_empty();
        let enabled =
            [!self.events.0.is_empty(), has_broker_event, self.engine.pending_writes() > 0];
        let count = enabled.iter().filter(|enabled| **enabled).count() as u64;
        if count == 0 {
            return false;
        }
        let chosen = usize::try_from(self.choose(count)).unwrap();
        let which = (0..3).filter(|at| enabled[*at]).nth(chosen).unwrap();
        match which {
            0 => {
                let (conn, event) = self.events.0.pop_front().unwrap();
                match event {
                    Event::Delivery(delivery) => {
                        self.feed(conn.slot, Input::Deliveries(&[delivery]));
                    }
                    Event::Reply(request_id, reply) => {
                        self.feed(conn.slot, Input::Reply(request_id, reply))
                    }
                    Event::Notice(notice) => self.feed(conn.slot, Input::Notice(notice)),
                }
            }
            1 => {
                let (_, event) = self.broker_events.0.lock().unwrap().pop_front().unwrap();
                self.handle.on_event(self.now, event, &mut self.events);
            }
            _ => {
                let overtaking = self.choose(2) == 0;
                self.engine.commit(overtaking);
            }
        }
        true
    }

    /// Advances the clock and fires timers, which flushes buffered writes.
    pub fn advance(&mut self, time: Duration) {
        self.now.instant += time;
        self.now.unix_ms += i64::try_from(time.as_millis()).unwrap();
        self.handle.on_timeout(self.now, &mut self.events);
    }

    /// Returns the payloads of all stored records in log order.
    pub fn stored(&self) -> Vec<String> {
        let mut all = Vec::new();
        for log in 1..20 {
            let limits = ReadLimits { max_bytes: 1 << 20, include_pinned: true };
            for batch in self.engine.read(LogId(log), 0, limits).unwrap_or_default() {
                let records = storage::batch::records(&batch.bytes).unwrap();
                let value = |value: &bytes::Bytes| String::from_utf8(value.to_vec()).unwrap();
                all.extend(records.iter().filter_map(|record| record.value.as_ref().map(value)));
            }
        }
        all
    }
}
