//! Two gateways with a real broker between them, joined by byte queues.

mod carried;
mod compression;
mod failover;
mod queues;
mod uploads;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broker::{
    BrokerEvent, ConnectionSink, DefaultStream, KernelSlot, Protocols, TenantEventSender, TenantId,
    TenantOptions,
};
use broker_api::{
    AttachSession, ConnId, Delivery, Durability, Expiry, Notice, Now, Publish, QueueRequest, Reply,
    Request, RequestId, SendRetained, SessionRequest, ShardId, Subscribe, Will,
};
use bytes::Bytes;
use model::budget::MemoryBudget;
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Exchange, Record};
use security::{Quota, RateLimit, TenantName};
use storage::memory::MemoryEngine;
use storage::{Engine, Op, WriteBatch, WriteMode};

use crate::frame::{CONNECTION_WINDOW, SHARD_CONNECTION_WINDOW};
use crate::framing::{Target, write_with};
use crate::uplink::tenant_credit::TENANT_WINDOW;
use crate::{Client, Gateway, Output, ShardConnectionError, ShardConnectionId, WorkerSink};

#[derive(Default)]
pub(crate) struct Events(pub(crate) Mutex<VecDeque<(u16, (TenantId, BrokerEvent))>>);

impl TenantEventSender for Events {
    fn post(&self, worker: u16, tenant: TenantId, event: BrokerEvent) {
        self.0.lock().unwrap().push_back((worker, (tenant, event)));
    }
}

/// Records everything that a gateway tells its worker.
#[derive(Default)]
pub(crate) struct Worker {
    slots: u32,
    pub(crate) reserved: Vec<ConnId>,
    pub(crate) output: Vec<(ConnId, Output)>,
    pub(crate) suspended: Vec<ConnId>,
    paced: Vec<ConnId>,
}

impl Worker {
    pub(crate) fn new_id(&mut self) -> ConnId {
        self.slots += 1;
        ConnId { worker: 0, slot: self.slots, generation: 7 }
    }

    fn deliveries(&self) -> Vec<&Delivery> {
        let all = self.output.iter().map(|(_, output)| output);
        all.filter_map(|output| if let Output::Delivery(one) = output { Some(one) } else { None })
            .collect()
    }

    /// Takes the output, as the request ids of replies and the names of anything else.
    pub(crate) fn take(&mut self) -> Vec<String> {
        let describe = |(_, output)| match output {
            Output::Delivery(_) => "delivery".to_owned(),
            Output::Reply(RequestId(id), _) => id.to_string(),
            Output::Notice(notice) => format!("{notice:?}"),
        };
        self.output.drain(..).map(describe).collect()
    }
}

impl ConnectionSink for Worker {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        self.output.push((conn, Output::Delivery(delivery)));
    }

    fn reply(&mut self, conn: ConnId, id: RequestId, reply: Reply) {
        self.output.push((conn, Output::Reply(id, reply)));
    }

    fn notice(&mut self, conn: ConnId, notice: Notice) {
        self.output.push((conn, Output::Notice(notice)));
    }

    fn set_rate_limit(&mut self, _: ConnId, _: &[RateLimit]) {}

    fn suspend_requests(&mut self, conn: ConnId, is_suspended: bool) {
        self.suspended.retain(|other| *other != conn);
        self.suspended.extend(is_suspended.then_some(conn));
    }
}

impl WorkerSink for Worker {
    fn reserve(&mut self) -> ConnId {
        let conn = self.new_id();
        self.reserved.push(conn);
        conn
    }

    fn release(&mut self, conn: ConnId) {
        self.reserved.retain(|other| *other != conn);
    }

    fn pace(&mut self, publisher: ConnId) {
        self.paced.push(publisher);
    }
}

struct Node {
    gateway: Gateway,
    worker: Worker,
    shard_conn: ShardConnectionId,
}

impl Node {
    fn new(slot: &Arc<KernelSlot>) -> Self {
        let gateway = Gateway::new(0, slot.dispatcher(0), Arc::default());
        Self { gateway, worker: Worker::default(), shard_conn: ShardConnectionId(0) }
    }

    fn connect(&mut self, now: Now, port: u16) -> ConnId {
        let conn = self.worker.new_id();
        assert!(self.gateway.connect(now, conn, Client::new(([10, 0, 0, 1], 5).into(), port)));
        conn
    }

    fn request(&mut self, now: Now, conn: ConnId, id: Option<u64>, request: Request) {
        self.gateway.request(now, conn, id.map(RequestId), request, &mut self.worker);
    }

    /// Moves the current output to the other node, and returns its size.
    fn send_to(&mut self, now: Now, other: &mut Self) -> usize {
        let bytes = self.gateway.output(self.shard_conn).to_vec();
        self.gateway.consume(self.shard_conn, bytes.len());
        other.gateway.receive(now, other.shard_conn, &bytes, &mut other.worker);
        bytes.len()
    }

    fn closed(&mut self) -> Vec<ShardConnectionError> {
        self.gateway.take_closed().into_iter().map(|closed| closed.error).collect()
    }
}

struct Cluster {
    leader: Node,
    broker: Node,
    events: Arc<Events>,
    engine: Arc<MemoryEngine>,
    shard: ShardId,
    now: Now,
    has_quorum: bool,
    is_connected: bool,
    bytes_to_broker: usize,
}

pub(crate) fn options(now: Now) -> TenantOptions {
    TenantOptions {
        node: broker_api::Node::default().into(),
        seed: broker_api::Seed([1; 32]),
        default_stream: DefaultStream {
            partitions: 1,
            max_age_ms: None,
            max_bytes: None,
            durability: Durability::Durable,
        },
        streams: Vec::new(),
        builtins: Vec::new(),
        protocols: Protocols(Arc::default()),
        coordinators: Vec::new(),
        authenticator: None,
        services: None,
        quota: Quota::default(),
        tenant: TenantName::DEFAULT,
        audit: broker::AuditOptions::default(),
        retained: broker::RetainedLimits::default(),
        max_delayed_bytes: None,
        client_history: broker::ClientHistoryOptions::default(),
        statistics_clock: None,
        shared_subscriptions: broker::SharedSubscriptionConfig::default(),
        budget: Arc::<MemoryBudget>::default(),
        read_memory: Arc::default(),
        now,
    }
}

/// The port of a tenant that does not exist.
const UNKNOWN_PORT: u16 = 2;

/// Opens a kernel. That of a data shard knows that it is part of a cluster.
fn open_kernel(
    events: &Arc<Events>,
    engine: &Arc<MemoryEngine>,
    shard: ShardId,
    now: Now,
) -> Arc<KernelSlot> {
    let mut node = broker_api::Node::default();
    if shard != ShardId::META {
        node.topology = broker_api::CurrentTopology::pending();
    }
    let options = move || TenantOptions { node: node.clone().into(), ..options(now) };

    let slot = KernelSlot::new(events.clone(), 1, shard);
    let ports = vec![(UNKNOWN_PORT, "missing".into())];
    slot.open(engine.clone(), ports, Box::new(options)).unwrap();
    slot
}

impl Cluster {
    fn new() -> Self {
        Self::with_storage(ShardId::META, MemoryEngine::new())
    }

    /// Like [`Self::new`], with the kernel of a cluster's home.
    fn of_home() -> Self {
        // A data shard serves clients once this row says that it has the users of shard 0.
        let row = Op::Put { table: "node", key: "meta_copy".into(), value: Bytes::new() };
        let engine = MemoryEngine::new();
        let write = WriteBatch { ops: vec![row], mode: WriteMode::Durable };
        engine.submit(write, Box::new(|result| assert!(result.is_ok())));
        Self::with_storage(ShardId::DEFAULT_HOME, engine)
    }

    fn with_storage(shard: ShardId, engine: MemoryEngine) -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000 };
        let events = Arc::<Events>::default();
        let engine = Arc::new(engine);
        let slot = open_kernel(&events, &engine, shard, now);
        let mut leader = Node::new(&slot);
        let mut broker = Node::new(&KernelSlot::new(Arc::<Events>::default(), 1, ShardId::META));
        leader.gateway.set_epoch(Some(1));
        leader.shard_conn = leader.gateway.accept(now, "broker");
        broker.shard_conn = broker.gateway.dial(now, "leader");
        assert!(!broker.gateway.is_available());
        let has_quorum = true;
        let is_connected = true;
        let mut cluster = Self {
            leader,
            broker,
            events,
            engine,
            shard,
            now,
            has_quorum,
            is_connected,
            bytes_to_broker: 0,
        };
        cluster.run();
        cluster
    }

    /// Runs both nodes until they are idle.
    fn run(&mut self) {
        let Self { leader, broker, now, .. } = self;
        loop {
            let events = std::mem::take(&mut *self.events.0.lock().unwrap());
            let mut work = events.len();
            for (_, event) in events.into_iter().filter(|(worker, _)| *worker == 0) {
                leader.gateway.on_event(*now, event, &mut leader.worker);
            }
            if self.has_quorum
                && let Some(round) = leader.gateway.take_confirm()
            {
                leader.gateway.on_confirmed(round, true, &mut leader.worker);
                work += 1;
            }
            work += usize::from(leader.gateway.has_work() || broker.gateway.has_work());
            leader.gateway.step(*now, &mut leader.worker);
            broker.gateway.step(*now, &mut broker.worker);
            work += usize::from(leader.gateway.has_work() || broker.gateway.has_work());
            let needs_round =
                leader.gateway.shard_conn_deadline().is_some_and(|at| at <= now.instant);
            work += usize::from(self.has_quorum && needs_round);
            if self.is_connected {
                let bytes = leader.send_to(*now, broker);
                self.bytes_to_broker += bytes;
                work += bytes + broker.send_to(*now, leader);
            }
            if work == 0 && self.events.0.lock().unwrap().is_empty() {
                return;
            }
        }
    }

    fn advance(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.now.instant += Duration::from_millis(100);
            self.now.unix_ms += 100;
            self.run();
        }
    }

    /// Connects a client of the leader that is subscribed to `a`.
    fn local_subscriber(&mut self) -> ConnId {
        let conn = self.leader.connect(self.now, 1);
        self.leader.request(self.now, conn, None, subscribe());
        self.run();
        conn
    }

    /// Connects a client of the broker node that has a will for `a`.
    fn remote_with_will(&mut self) -> ConnId {
        let conn = self.broker.connect(self.now, 1);
        let will = Some(Box::new(Will { delay_ms: 0, publish: message("a", 1) }));
        let name = "client".into();
        let expiry = Expiry::After(0);
        let attach = AttachSession { name, clean: true, expiry, window: 1, will, claim: None };
        self.broker.request(
            self.now,
            conn,
            Some(1),
            Request::Session(SessionRequest::Attach(attach)),
        );
        self.run();
        assert_eq!(self.broker.worker.take(), ["1"]);
        conn
    }
}

fn message(subject: &'static str, bytes: usize) -> Publish {
    let subject = model::render::mqtt::parse(&Bytes::from(subject)).unwrap();
    let value = Some(vec![b'x'; bytes].into());
    let guarantee = DeliveryGuarantee::AtMostOnce;
    Publish::new(Address::shared(subject), Record { value, guarantee, ..Record::default() })
}

fn publish(subject: &'static str, bytes: usize) -> Request {
    Request::Publish(message(subject, bytes))
}

pub(crate) fn subscribe() -> Request {
    Request::Session(SessionRequest::Subscribe(Subscribe {
        number: 1,
        exchange: Exchange::SHARED,
        filter: Filter::mqtt(&Bytes::from("a")).unwrap(),
        group: None,
        manual_ack: false,
        durable: false,
        no_local: false,
        exclusive: false,
        send_retained: SendRetained::Never,
        options_blob: Bytes::new(),
    }))
}

#[test]
fn broadcast_crosses_the_shard_conn_once_and_is_shared() {
    const SUBSCRIBERS: usize = 10_000;
    const PAYLOAD: usize = 1 << 20;
    let mut cluster = Cluster::new();
    for _ in 0..SUBSCRIBERS {
        let conn = cluster.broker.connect(cluster.now, 1);
        cluster.broker.request(cluster.now, conn, None, subscribe());
    }
    cluster.run();
    let publisher = cluster.leader.connect(cluster.now, 1);
    cluster.bytes_to_broker = 0;
    cluster.leader.request(cluster.now, publisher, None, publish("a", PAYLOAD));
    cluster.run();
    let deliveries = cluster.broker.worker.deliveries();
    assert_eq!(deliveries.len(), SUBSCRIBERS);
    assert!(deliveries.iter().all(|one| Arc::ptr_eq(&one.message, &deliveries[0].message)));
    assert!(cluster.bytes_to_broker < PAYLOAD + 32 * SUBSCRIBERS, "{}", cluster.bytes_to_broker);
    let message = Arc::downgrade(&deliveries[0].message);
    cluster.broker.worker.take();
    cluster.advance(100);
    assert_eq!(message.strong_count(), 0, "the table has released the message");
}

#[test]
fn message_table_stays_within_its_limits() {
    let mut cluster = Cluster::new();
    let conn = cluster.broker.connect(cluster.now, 1);
    cluster.broker.request(cluster.now, conn, None, subscribe());
    // The leader's own subscriber keeps every message alive.
    let publisher = cluster.local_subscriber();
    for bytes in [1; 5000].into_iter().chain([1 << 20; 20]) {
        cluster.leader.request(cluster.now, publisher, None, publish("a", bytes));
    }
    cluster.run();
    assert_eq!((cluster.broker.worker.deliveries().len(), cluster.broker.closed()), (5020, vec![]));
    assert!(
        cluster.leader.worker.paced.contains(&publisher),
        "the shard connection had a large backlog"
    );
}

#[test]
fn answers_wait_for_the_quorum_but_live_publishes_do_not() {
    let mut cluster = Cluster::new();
    cluster.has_quorum = false;
    let now = cluster.now;
    for node in [&mut cluster.leader, &mut cluster.broker] {
        let reader = node.connect(now, 1);
        let publisher = node.connect(now, 1);
        node.request(now, reader, Some(1), Request::Queue(QueueRequest::Describe("q".into())));
        node.request(now, reader, Some(2), publish("b", 1));
        node.request(now, publisher, Some(3), publish("b", 1));
    }
    cluster.run();
    assert_eq!([cluster.leader.worker.take(), cluster.broker.worker.take()], [["3"]; 2]);
    cluster.has_quorum = true;
    cluster.run();
    assert_eq!([cluster.leader.worker.take(), cluster.broker.worker.take()], [["1", "2"]; 2]);
}

#[test]
fn deposed_leader_closes_its_connections_without_answering() {
    let mut cluster = Cluster::new();
    cluster.has_quorum = false;
    let conn = cluster.leader.connect(cluster.now, 1);
    cluster.leader.request(
        cluster.now,
        conn,
        Some(1),
        Request::Queue(QueueRequest::Describe("q".into())),
    );
    let round = cluster.leader.gateway.take_confirm().unwrap();
    cluster.leader.gateway.on_confirmed(round, false, &mut cluster.leader.worker);
    cluster.run();
    assert_eq!(cluster.leader.worker.take(), ["BrokerClosed"]);
    assert_eq!(cluster.leader.closed(), [ShardConnectionError::NotLeader]);
    cluster.leader.gateway.accept(cluster.now, "other");
    assert_eq!(cluster.leader.closed(), [ShardConnectionError::NotLeader]);
    assert!(cluster.leader.gateway.needs_shard_conn());
}

#[test]
fn silent_shard_conn_ends_on_the_broker_before_the_will_is_published() {
    let mut cluster = Cluster::new();
    cluster.local_subscriber();
    cluster.remote_with_will();
    cluster.advance(10_000);
    assert!(cluster.broker.gateway.is_available(), "keep-alives hold an idle shard connection");
    cluster.is_connected = false;
    cluster.advance(3_900);
    assert!(cluster.broker.worker.take().is_empty());
    cluster.advance(100);
    assert_eq!(cluster.broker.worker.take(), ["BrokerClosed"]);
    assert_eq!(cluster.broker.closed(), [ShardConnectionError::Silent(Duration::from_secs(4))]);
    cluster.advance(900);
    assert!(cluster.leader.worker.take().is_empty());
    cluster.advance(100);
    assert_eq!(cluster.leader.worker.take(), ["delivery"]);
    assert!(cluster.leader.worker.reserved.is_empty());
}

#[test]
fn limits_on_silence_grow_with_the_election_timeout() {
    let mut cluster = Cluster::new();
    for node in [&mut cluster.leader, &mut cluster.broker] {
        node.gateway.set_election_timeout(Duration::from_secs(2));
        node.gateway.close_shard_conn(node.shard_conn, ShardConnectionError::Ended);
        node.closed();
    }
    cluster.leader.gateway.accept(cluster.now, "broker");
    cluster.broker.gateway.dial(cluster.now, "leader");
    cluster.is_connected = false;
    cluster.advance(20_000);
    let expected = [16, 20].map(|secs| [ShardConnectionError::Silent(Duration::from_secs(secs))]);
    assert_eq!([cluster.broker.closed(), cluster.leader.closed()], expected);
}

#[test]
fn ended_shard_conn_publishes_wills_at_once_after_the_requests_that_arrived() {
    let mut cluster = Cluster::new();
    cluster.local_subscriber();
    let conn = cluster.remote_with_will();
    cluster.broker.request(cluster.now, conn, None, publish("a", 2));
    cluster.broker.send_to(cluster.now, &mut cluster.leader);
    cluster.leader.gateway.close_shard_conn(cluster.leader.shard_conn, ShardConnectionError::Ended);
    cluster.run();
    let deliveries = cluster.leader.worker.deliveries();
    let sizes: Vec<_> = deliveries.iter().map(|one| one.message.record.payload().len()).collect();
    assert_eq!(sizes, [2, 1]);
}

#[test]
fn connection_without_credit_is_suspended_until_its_requests_ran() {
    let mut cluster = Cluster::new();
    let conn = cluster.broker.connect(cluster.now, 1);
    cluster.broker.request(cluster.now, conn, None, publish("b", CONNECTION_WINDOW / 2));
    assert!(cluster.broker.worker.suspended.is_empty());
    cluster.broker.request(cluster.now, conn, None, publish("b", CONNECTION_WINDOW / 2));
    assert_eq!(cluster.broker.worker.suspended, [conn]);
    assert!(!cluster.broker.gateway.is_congested());
    cluster.broker.request(cluster.now, conn, None, publish("b", SHARD_CONNECTION_WINDOW));
    assert!(cluster.broker.gateway.is_congested());
    cluster.run();
    assert!(cluster.broker.worker.suspended.is_empty() && !cluster.broker.gateway.is_congested());
}

/// Creates the tenant of [`UNKNOWN_PORT`], and connects clients of the broker node to it.
fn connect_to_named_tenant<const COUNT: usize>(cluster: &mut Cluster) -> [ConnId; COUNT] {
    cluster.leader.gateway.tenants().unwrap().tenants().create("missing").unwrap();
    let conns = [(); COUNT].map(|()| cluster.broker.connect(cluster.now, UNKNOWN_PORT));
    cluster.run();
    cluster.broker.worker.take();
    conns
}

#[test]
fn tenant_leaves_the_others_credit_of_the_shard_conn() {
    let mut cluster = Cluster::new();
    let [large, small] = connect_to_named_tenant(&mut cluster);
    let other = cluster.broker.connect(cluster.now, 1);
    cluster.broker.request(cluster.now, large, None, publish("b", TENANT_WINDOW));
    cluster.broker.request(cluster.now, small, None, publish("b", 1));
    cluster.broker.request(cluster.now, other, None, publish("b", 1));
    assert_eq!(cluster.broker.worker.suspended, [large, small]);
    cluster.run();
    assert!(cluster.broker.worker.suspended.is_empty());
}

#[test]
fn remote_requests_run_only_in_the_turns_of_their_tenant_and_while_it_has_time() {
    let mut cluster = Cluster::new();
    let [named] = connect_to_named_tenant(&mut cluster);
    let other = cluster.broker.connect(cluster.now, 1);
    cluster.broker.request(cluster.now, named, Some(1), subscribe());
    cluster.broker.request(cluster.now, named, Some(2), publish("b", 1));
    cluster.broker.request(cluster.now, other, Some(3), publish("b", 1));
    cluster.broker.send_to(cluster.now, &mut cluster.leader);

    let Node { gateway, worker, .. } = &mut cluster.leader;
    let tenants: Vec<_> = gateway.runnable_tenants().collect();
    let turns = [0, 1].map(|index| {
        let has_run = |_: &u8| gateway.run_turn(cluster.now, tenants[index], &mut || false, worker);
        (0..10).take_while(has_run).count()
    });
    assert_eq!(turns, [1, 2]);
}

#[test]
fn blocked_connection_leaves_the_shard_conn_its_credit() {
    let mut cluster = Cluster::new();
    let [slow, other] = [(); 2].map(|()| cluster.broker.connect(cluster.now, 1));
    cluster.has_quorum = false;
    cluster.broker.request(cluster.now, slow, Some(1), subscribe());
    cluster.broker.request(cluster.now, slow, None, publish("a", 2 << 20));
    cluster.broker.request(cluster.now, slow, Some(2), publish("b", SHARD_CONNECTION_WINDOW));
    cluster.broker.request(cluster.now, other, Some(3), publish("b", 1));
    cluster.run();
    assert_eq!(cluster.broker.worker.take(), ["3"]);
    assert_eq!(cluster.broker.worker.suspended, [slow]);
    assert!(!cluster.broker.gateway.is_congested());
    cluster.has_quorum = true;
    cluster.run();
    assert_eq!(cluster.broker.worker.take(), ["1", "delivery", "2"]);
    assert!(cluster.broker.worker.suspended.is_empty());
}

#[test]
fn acknowledgement_overtakes_the_large_reply_of_another_connection() {
    let mut cluster = Cluster::new();
    let conns = [(); 2].map(|()| cluster.broker.connect(cluster.now, 1));
    cluster.run();
    let [reader, publisher] = cluster.leader.worker.reserved[..] else { panic!("{conns:?}") };
    let acknowledge = || Reply::Published(broker_api::Published::default());
    let large = Reply::Coordinator(vec![0; 4 << 20].into());
    let Node { gateway, worker, .. } = &mut cluster.leader;
    gateway.forward(reader, Output::Reply(RequestId(1), large), worker);
    let round = gateway.take_confirm().unwrap();
    gateway.on_confirmed(round, true, worker);
    gateway.poll(cluster.now, worker);
    gateway.forward(reader, Output::Reply(RequestId(2), acknowledge()), worker);
    gateway.forward(publisher, Output::Reply(RequestId(3), acknowledge()), worker);
    assert!(cluster.leader.send_to(cluster.now, &mut cluster.broker) < 256 << 10);
    assert_eq!(cluster.broker.worker.take(), ["3"]);
    cluster.run();
    assert_eq!(cluster.broker.worker.take(), ["1", "2"]);
}

#[test]
fn slow_subscriber_paces_its_publisher_through_the_leader() {
    let mut cluster = Cluster::new();
    let [publisher, subscriber] = [(); 2].map(|()| cluster.broker.connect(cluster.now, 1));
    cluster.broker.request(cluster.now, subscriber, None, subscribe());
    cluster.run();
    cluster.broker.request(cluster.now, publisher, None, publish("a", 1));
    cluster.run();
    let marked = cluster.broker.worker.deliveries()[0].message.publisher.unwrap();
    assert_ne!(marked.worker, 0, "the id does not look like one of the broker node");
    cluster.broker.gateway.pace(marked);
    cluster.run();
    assert_eq!(cluster.leader.worker.paced, cluster.leader.worker.reserved[..1]);
    cluster.leader.gateway.pace(cluster.leader.worker.paced[0]);
    cluster.run();
    assert_eq!(cluster.broker.worker.paced, [publisher]);
}

#[test]
fn refused_connection_is_closed_and_returns_its_credit() {
    let mut cluster = Cluster::new();
    let conn = cluster.broker.connect(cluster.now, UNKNOWN_PORT);
    cluster.broker.request(cluster.now, conn, Some(1), publish("b", SHARD_CONNECTION_WINDOW));
    cluster.run();
    assert_eq!(cluster.broker.worker.take(), ["Kicked"]);
    assert!(cluster.leader.worker.reserved.is_empty() && !cluster.broker.gateway.is_congested());
}

#[test]
fn undecodable_frame_ends_only_its_connection() {
    let mut cluster = Cluster::new();
    let [hostile, other] = [(); 2].map(|()| cluster.broker.connect(cluster.now, 1));
    cluster.run();
    let mut frame = Vec::new();
    write_with(&mut frame, Target::of(hostile), |out| out.push(0xff)).unwrap();
    let Node { gateway, worker, shard_conn } = &mut cluster.leader;
    gateway.receive(cluster.now, *shard_conn, &frame, worker);
    cluster.broker.request(cluster.now, hostile, Some(1), publish("b", 1));
    cluster.broker.request(cluster.now, other, Some(2), publish("b", 1));
    cluster.run();
    assert_eq!(cluster.broker.worker.take(), ["BrokerClosed", "2"]);
    assert!(cluster.leader.closed().is_empty());
}
