//! Two drivers that are joined by sockets, with MQTT clients on both.

#![cfg(test)]

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{BrokerEvent, DefaultStream, KernelSlot, Protocols, TenantId, TenantOptions, Tenants};
use broker_api::{Durability, Protocol};
use driver::{
    ConnectionLimits, Driver, Listener, ListenerInfo, LocalClients, Settings,
    ShardConnectionStream, ShardConnections,
};
use security::TenantName;
use storage::memory::MemoryEngine;

const WORKERS: u16 = 2;
const TIMEOUT: Duration = Duration::from_secs(20);

struct Node {
    address: SocketAddr,
    driver: Driver<(TenantId, BrokerEvent)>,
    shard_conns: ShardConnections,
    slot: Arc<KernelSlot>,
    local_clients: Arc<LocalClients>,
    settings: Settings,
}

impl Node {
    fn start() -> Self {
        let limits = ConnectionLimits {
            max_connections: 100.into(),
            max_pending_bytes: (64 << 20).into(),
            max_inflight_requests: 1_024.into(),
            ..ConnectionLimits::default()
        };
        let settings = Settings {
            protocols: Arc::new([Box::new(mqtt::Mqtt::default()) as Box<dyn Protocol>]),
            node: broker_api::Node::default().into(),
            budget: Arc::default(),
            limits: Arc::new(limits),
            port_connections: Arc::default(),
            tls: None,
            tracer: None,
            trusted_proxies: Arc::default(),
            stalled_max: driver::STALLED_MAX,
            purge_memory: || {},
            remote_login: false,
            websocket: Arc::default(),
            topics: Vec::new(),
        };
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let listeners = vec![Listener { socket: socket.into(), info: ListenerInfo::default() }];
        let worker_queues = driver::worker_queues(WORKERS).unwrap();
        let slot = KernelSlot::new(worker_queues.1.clone(), WORKERS, broker_api::ShardId::META);
        let local_clients = LocalClients::new(&slot, worker_queues.1.clone());
        let brokers = (0..WORKERS).map(|worker| slot.dispatcher(worker)).collect();
        let (driver, shard_conns) = Driver::serve_cluster(
            settings.clone(),
            worker_queues,
            brokers,
            listeners,
            &local_clients,
            Duration::from_millis(500),
        )
        .unwrap();
        driver.start_accepting();
        Self { address, driver, shard_conns, slot, local_clients, settings }
    }

    fn lead(&self) -> Arc<Tenants> {
        let settings = self.settings.clone();
        let options = Box::new(move || options(&settings));
        let tenants = self.slot.open(Arc::new(MemoryEngine::new()), Vec::new(), options).unwrap();
        let quorum =
            driver::Quorum { confirm: Arc::new(|done| done(true)), is_present: Arc::new(|| true) };
        self.shard_conns.set_epoch(1, quorum);
        tenants
    }

    fn follow(&self, leader: &Self) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        wait_for(|| self.shard_conns.workers_without_shard_conn().len() == usize::from(WORKERS));
        for worker in 0..WORKERS {
            let dialed = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let accepted = listener.accept().unwrap().0;
            leader
                .shard_conns
                .accept("follower", ShardConnectionStream::new(accepted, None).unwrap());
            self.shard_conns.attach(
                worker,
                "leader",
                ShardConnectionStream::new(dialed, None).unwrap(),
            );
        }
        wait_for(|| self.shard_conns.is_available());
    }
}

fn options(settings: &Settings) -> TenantOptions {
    TenantOptions {
        node: settings.node.clone(),
        seed: broker_api::Seed([1; 32]),
        default_stream: DefaultStream {
            partitions: 1,
            max_age_ms: None,
            max_bytes: None,
            durability: Durability::Durable,
        },
        streams: Vec::new(),
        builtins: Vec::new(),
        protocols: Protocols(settings.protocols.clone()),
        coordinators: Vec::new(),
        authenticator: None,
        services: None,
        quota: broker::Quota::default(),
        tenant: TenantName::DEFAULT,
        audit: broker::AuditOptions::default(),
        retained: broker::RetainedLimits::default(),
        max_delayed_bytes: None,
        client_history: broker::ClientHistoryOptions::default(),
        statistics_clock: None,
        shared_subscriptions: broker::SharedSubscriptionConfig::default(),
        budget: settings.budget.clone(),
        read_memory: Arc::default(),
        now: driver::read_clocks(),
    }
}

fn wait_for(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "the condition was not met in time");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// An MQTT 3.1.1 client for the topic `t`.
struct Client(TcpStream);

impl Client {
    /// Sends CONNECT with a client id of one letter and the will `!`.
    fn start(node: &Node, id: u8) -> Self {
        let mut client = Self(TcpStream::connect(node.address).unwrap());
        client.0.set_read_timeout(Some(TIMEOUT)).unwrap();
        client.send(
            &[b"\x10\x13\0\x04MQTT\x04\x06\0\0\0\x01", &[id][..], b"\0\x01t\0\x01!"].concat(),
        );
        client
    }

    fn connect(node: &Node, id: u8) -> Self {
        let mut client = Self::start(node, id);
        client.expect(b"\x20\x02\0\0");
        client
    }

    fn subscribe(node: &Node, id: u8) -> Self {
        let mut client = Self::connect(node, id);
        client.send(b"\x82\x06\0\x01\0\x01t\0");
        client.expect(b"\x90\x03\0\x01\0");
        client
    }

    fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).unwrap();
    }

    fn expect(&mut self, bytes: &[u8]) {
        let mut found = vec![0; bytes.len()];
        self.0.read_exact(&mut found).unwrap();
        assert!(found == bytes, "unexpected bytes: {:?}", &found[..found.len().min(32)]);
    }

    fn expect_end(&mut self) {
        self.0.read_to_end(&mut Vec::new()).unwrap();
    }
}

const WILL: &[u8] = b"\x30\x04\0\x01t!";

#[test]
fn messages_keep_their_order_beyond_the_credit_window() {
    let leader = Node::start();
    let follower = Node::start();
    leader.lead();
    follower.follow(&leader);
    let subscribers = [(&leader, b'a'), (&follower, b'b'), (&follower, b'c')];
    let subscribers = subscribers.map(|(node, id)| Client::subscribe(node, id));
    let packet = |number: u32| [&b"\x30\x7f\0\x01t"[..], &number.to_be_bytes(), &[0; 120]].concat();
    let packets: Vec<u8> = (0..10_000).flat_map(packet).collect();
    let mut publisher = Client::connect(&follower, b'p');
    publisher.send(&packets);
    for mut subscriber in subscribers.iter().map(|client| Client(client.0.try_clone().unwrap())) {
        subscriber.expect(&packets);
    }
    [leader, follower].into_iter().for_each(|node| node.driver.drain());
}

#[test]
fn leader_lists_and_kicks_the_clients_of_a_follower() {
    let leader = Node::start();
    let follower = Node::start();
    let tenants = leader.lead();
    follower.follow(&leader);
    let mut local = Client::subscribe(&leader, b'a');
    let mut remote = Client::connect(&follower, b'b');
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let page = |worker| runtime.block_on(leader.local_clients.list_connections(worker, 0)).0;
    let mut all: Vec<_> = (0..WORKERS).flat_map(page).collect();
    all.sort_by_key(|one| one.node.clone());
    let found: Vec<_> = all.iter().map(|one| (one.node.as_deref(), one.remote)).collect();
    let expected =
        [(None, local.0.local_addr().ok()), (Some("follower"), remote.0.local_addr().ok())];
    assert_eq!(found, expected);
    tenants.first().kick(all[1].conn);
    remote.expect_end();
    local.expect(WILL);
    [leader, follower].into_iter().for_each(|node| node.driver.drain());
}

#[test]
fn nodes_swap_roles_while_a_new_client_waits() {
    let first = Node::start();
    let second = Node::start();
    first.lead();
    second.follow(&first);
    let old = [Client::connect(&first, b'a'), Client::connect(&second, b'b')];
    first.slot.close();
    first.shard_conns.clear_epoch();
    wait_for(|| first.shard_conns.workers_without_shard_conn().len() == usize::from(WORKERS));
    let mut waiting = Client::start(&first, b'c');
    wait_for(|| first.shard_conns.stats().waiting_connections == 1);
    second.lead();
    let mut subscriber = Client::subscribe(&second, b'd');
    first.follow(&second);
    // The new leader has other storage, without the claims of these clients.
    old.into_iter().for_each(|mut client| client.expect_end());
    waiting.expect(b"\x20\x02\0\0");
    drop(waiting);
    subscriber.expect(WILL);
    // Each worker keeps a connection that watches the placements.
    wait_for(|| second.shard_conns.stats().remote_connections == u64::from(WORKERS));
    [first, second].into_iter().for_each(|node| node.driver.drain());
}
