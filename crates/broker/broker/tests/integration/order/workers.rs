//! Simulated I/O workers. Like the driver, each has a queue and batches its output for the
//! others.

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use broker::{
    BrokerEvent, ConnectionSink, DefaultStream, EventSender, Protocols, RateLimit, TenantBroker,
    TenantHandle, TenantOptions,
};
use broker_api::{
    ConnId, Delivery, Input, Node, Notice, Now, Outbox, Peer, ReadRequest, Reply, Request,
    RequestId, RequestQueue, Session, StreamDeclaration,
};
use bytes::BytesMut;
use model::limits::Limits;
use security::TenantName;
use storage_journal::random::Random;
use storage_journal::sim::SimFs;
use storage_journal::{JournalEngine, Options as JournalOptions};

use crate::exactly_once::stepped_engine::SteppedEngine;
use crate::harness::TestConfig;

enum Output {
    Delivery(Delivery),
    Reply(RequestId, Reply),
    Notice(Notice),
}

enum WorkerMessage {
    Event(BrokerEvent),
    Output(ConnId, Output),
}

struct WorkerQueues(Vec<Mutex<VecDeque<WorkerMessage>>>);

impl WorkerQueues {
    fn push(&self, worker: u16, queued: WorkerMessage) {
        self.0[usize::from(worker)].lock().unwrap().push_back(queued);
    }
}

impl EventSender for WorkerQueues {
    fn post(&self, worker: u16, event: BrokerEvent) {
        self.push(worker, WorkerMessage::Event(event));
    }
}

struct Sink {
    worker: u16,
    worker_queues: Arc<WorkerQueues>,
    /// Output for the worker's own connections.
    inbox: VecDeque<(ConnId, Output)>,
    /// Output for other workers that is not flushed yet.
    outgoing: Vec<(ConnId, Output)>,
    /// The worker has begun a batch of publishes and not ended it.
    has_batch: bool,
}

impl Sink {
    fn send(&mut self, conn: ConnId, output: Output) {
        if conn.worker == self.worker {
            self.inbox.push_back((conn, output));
        } else {
            self.outgoing.push((conn, output));
        }
    }
}

impl ConnectionSink for Sink {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        self.send(conn, Output::Delivery(delivery));
    }
    fn reply(&mut self, conn: ConnId, request_id: RequestId, reply: Reply) {
        self.send(conn, Output::Reply(request_id, reply));
    }
    fn notice(&mut self, conn: ConnId, notice: Notice) {
        self.send(conn, Output::Notice(notice));
    }
    fn flush(&mut self) {
        for (conn, output) in self.outgoing.drain(..) {
            self.worker_queues.push(conn.worker, WorkerMessage::Output(conn, output));
        }
    }
    fn set_rate_limit(&mut self, _: ConnId, _: &[RateLimit]) {}
}

struct Connection {
    session: mqtt::Session,
    /// Bytes that the client has not read yet.
    sent: BytesMut,
    paused: bool,
}

/// A broker with MQTT sessions on several workers.
pub struct Server {
    pub random: Random,
    pub broker: Arc<TenantBroker>,
    engine: Arc<SteppedEngine>,
    worker_queues: Arc<WorkerQueues>,
    workers: Vec<(TenantHandle, Sink)>,
    connections: BTreeMap<ConnId, Connection>,
    last_slot: u32,
    now: Now,
    /// The number of `Reread` requests so far.
    pub rereads: usize,
}

fn node() -> Node {
    let limits = Limits { max_queued_messages: 3, ..Limits::default() };
    Node { limits, ..crate::harness::node() }
}

impl Server {
    pub fn new(seed: u64, workers: u16, streams: Vec<StreamDeclaration>) -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000_000 };
        let options = JournalOptions {
            segment_bytes: 1 << 20,
            wall_clock: || 1_000_000_000,
            ..JournalOptions::default()
        };
        let journal = JournalEngine::open_inline(Arc::new(SimFs::new(seed)), options).unwrap();
        let engine = Arc::new(SteppedEngine::new(journal));
        let worker_queues =
            Arc::new(WorkerQueues((0..workers).map(|_| Mutex::default()).collect()));
        let config = TestConfig::default();
        let options = TenantOptions {
            node: node().into(),
            seed: broker_api::Seed([7; 32]),
            default_stream: DefaultStream { partitions: 1, ..config.default_stream },
            streams,
            protocols: Protocols::default(),
            builtins: Vec::new(),
            coordinators: Vec::new(),
            authenticator: None,
            services: None,
            audit: config.audit,
            quota: config.quota,
            retained: config.retained,
            max_delayed_bytes: None,
            client_history: broker::ClientHistoryOptions::default(),
            statistics_clock: None,
            shared_subscriptions: config.shares,
            tenant: TenantName::DEFAULT,
            budget: config.budget,
            read_memory: Arc::default(),
            now,
        };
        let broker = TenantBroker::open(engine.clone(), worker_queues.clone(), options).unwrap();
        engine.hold_writes();
        let worker = |worker| {
            let worker_queues = worker_queues.clone();
            let inbox = VecDeque::new();
            let outgoing = Vec::new();
            (
                broker.handle(worker),
                Sink { worker, worker_queues, inbox, outgoing, has_batch: false },
            )
        };
        let workers = (0..workers).map(worker).collect();
        let random = Random::new(seed.into());
        let connections = BTreeMap::new();
        Self {
            random,
            broker,
            engine,
            worker_queues,
            workers,
            connections,
            last_slot: 0,
            now,
            rereads: 0,
        }
    }

    /// Returns a seeded random index below `len`.
    pub fn choose(&mut self, len: usize) -> usize {
        usize::try_from(self.random.below(len as u64)).unwrap()
    }

    /// Opens a connection on a random worker.
    pub fn connect(&mut self) -> ConnId {
        self.last_slot += 1;
        let worker = u16::try_from(self.choose(self.workers.len())).unwrap();
        let conn = ConnId { worker, slot: self.last_slot, generation: 1 };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let peer = Peer {
            remote: address,
            local: address,
            listener_port: 0,
            seed: broker_api::Seed([5; 32]),
            conn,
            auth_required: false,
            encrypted: false,
            node: node().into(),
        };
        let session = mqtt::Session::new(self.now, &peer);
        self.connections.insert(conn, Connection { session, sent: BytesMut::new(), paused: false });
        conn
    }

    /// Sends whole packets from a client to the server.
    pub fn send(&mut self, conn: ConnId, packet: &[u8]) {
        self.feed(conn, Input::Bytes(&mut BytesMut::from(packet)));
    }

    /// Returns the bytes that a client has not read. The connection must be open.
    pub fn output(&mut self, conn: ConnId) -> &mut BytesMut {
        &mut self.connections.get_mut(&conn).expect("the server closed the connection").sent
    }

    /// Closes a connection without a DISCONNECT.
    pub fn close(&mut self, conn: ConnId) {
        self.feed(conn, Input::End);
    }

    fn feed(&mut self, conn: ConnId, input: Input<'_>) {
        let Some(connection) = self.connections.get_mut(&conn) else { return };
        let (handle, sink) = &mut self.workers[usize::from(conn.worker)];
        let is_end = matches!(input, Input::End);
        let mut out = Outbox::new();
        let result = connection.session.handle(self.now, input, &mut out);
        assert!(out.dropped.is_empty(), "the session dropped {:?}", out.dropped);
        connection.sent.extend_from_slice(&out.take_bytes());
        if !out.requests.is_empty() && self.random.chance(50) {
            // The batch stays open until a later step ends the worker's iteration.
            handle.begin_batch();
            sink.has_batch = true;
        }
        let mut requests = RequestQueue::from(std::mem::take(&mut out.requests));
        loop {
            handle.publish_run(self.now, conn, &mut requests, sink);
            let Some((request_id, request)) = requests.pop_front() else { break };
            self.rereads += usize::from(matches!(request, Request::Read(ReadRequest::Reread(_))));
            handle.request(self.now, conn, request_id, request, sink);
        }
        let paused = out.take_deliveries_paused();
        if is_end {
            self.connections.remove(&conn);
            handle.on_disconnect(self.now, conn, sink);
        } else if result.is_err() {
            self.close(conn);
        } else if paused != std::mem::replace(&mut connection.paused, paused) {
            handle.set_paused(self.now, conn, paused, sink);
        }
    }

    /// Runs one random step of a worker or of the engine, which may have nothing to do.
    pub fn step(&mut self) {
        let worker = self.choose(self.workers.len());
        let action = self.choose(12);
        let overtaking = self.random.chance(50);
        let (handle, sink) = &mut self.workers[worker];
        match action {
            0 => sink.flush(),
            3 if std::mem::take(&mut sink.has_batch) => handle.end_batch(sink),
            1 | 2 if self.engine.pending_writes() > 0 => self.engine.commit(overtaking),
            1..7 => {
                let queued = self.worker_queues.0[worker].lock().unwrap().pop_front();
                match queued {
                    Some(WorkerMessage::Event(event)) => handle.on_event(self.now, event, sink),
                    Some(WorkerMessage::Output(conn, output)) => sink.send(conn, output),
                    None => {}
                }
            }
            _ => match sink.inbox.pop_front() {
                Some((conn, Output::Delivery(one))) => self.feed(conn, Input::Deliveries(&[one])),
                Some((conn, Output::Reply(id, reply))) => self.feed(conn, Input::Reply(id, reply)),
                Some((conn, Output::Notice(notice))) => self.feed(conn, Input::Notice(notice)),
                None => {}
            },
        }
    }

    pub fn is_idle(&self) -> bool {
        self.engine.pending_writes() == 0
            && self
                .worker_queues
                .0
                .iter()
                .all(|worker_queue| worker_queue.lock().unwrap().is_empty())
            && self.workers.iter().all(|(_, sink)| {
                sink.inbox.is_empty() && sink.outgoing.is_empty() && !sink.has_batch
            })
    }
}
