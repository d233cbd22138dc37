//! Closes and opens the broker under MQTT traffic, with real workers, sockets and the journal.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use broker::{DefaultStream, KernelSlot, OptionsFactory, Protocols, TenantOptions};
use broker_api::{Durability, Node, Protocol};
use driver::{ConnectionLimits, Driver, Listener, ListenerInfo, LocalClients, Settings};
use model::budget::MemoryBudget;
use security::TenantName;
use storage_journal::sim::SimFs;
use storage_journal::{JournalEngine, Options};

const WORKERS: u16 = 2;
const TIMEOUT: Duration = Duration::from_secs(20);
/// The number of publishes that are sent at once.
const WINDOW: u16 = 16;

pub(crate) fn wait_for<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// An MQTT 3.1.1 client with a persistent session, for packets of less than 128 bytes.
struct Client(TcpStream);

impl Client {
    fn connect(address: SocketAddr, id: u8) -> io::Result<Self> {
        let mut client = Self(TcpStream::connect(address)?);
        client.0.set_read_timeout(Some(TIMEOUT))?;
        client.0.set_nodelay(true)?;
        client.send(0x10, &[&b"\0\x04MQTT\x04\0\0\0\0\x01"[..], &[id]].concat())?;
        let (kind, body) = client.receive()?;
        assert_eq!((kind, body[1]), (0x20, 0));
        Ok(client)
    }

    fn send(&mut self, kind: u8, body: &[u8]) -> io::Result<()> {
        self.0.write_all(&[&[kind, u8::try_from(body.len()).unwrap()], body].concat())
    }

    fn receive(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let mut header = [0; 2];
        self.0.read_exact(&mut header)?;
        let mut body = vec![0; usize::from(header[1])];
        self.0.read_exact(&mut body)?;
        Ok((header[0], body))
    }

    /// Publishes with QoS 1 until the connection fails, and reports each acknowledged payload.
    fn publish(&mut self, cycle: u8, acknowledged: &mpsc::Sender<[u8; 3]>) -> io::Result<()> {
        for first in (1..u16::MAX - WINDOW).step_by(WINDOW.into()) {
            for [high, low] in (first..first + WINDOW).map(u16::to_be_bytes) {
                self.send(0x32, &[0, 1, b'a', high, low, cycle, high, low])?;
            }
            for _ in 0..WINDOW {
                let (kind, id) = self.receive()?;
                assert_eq!(kind, 0x40);
                acknowledged.send([cycle, id[0], id[1]]).unwrap();
            }
        }
        self.receive().map(drop)
    }
}

fn settings() -> Settings {
    let protocols: Vec<Box<dyn Protocol>> = vec![Box::new(mqtt::Mqtt::default())];
    let limits = ConnectionLimits {
        max_connections: 100.into(),
        max_pending_bytes: (1 << 20).into(),
        max_inflight_requests: 1000.into(),
        ..ConnectionLimits::default()
    };
    Settings {
        protocols: protocols.into(),
        node: Node::default().into(),
        budget: Arc::new(MemoryBudget::new(1 << 30)),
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
    }
}

fn options(settings: Settings) -> OptionsFactory {
    let durability = Durability::Durable;
    Box::new(move || TenantOptions {
        node: settings.node.clone(),
        seed: broker_api::Seed([0; 32]),
        default_stream: DefaultStream {
            partitions: 1,
            max_age_ms: None,
            max_bytes: None,
            durability,
        },
        streams: Vec::new(),
        protocols: Protocols(settings.protocols.clone()),
        builtins: Vec::new(),
        coordinators: Vec::new(),
        authenticator: None,
        services: None,
        audit: Default::default(),
        quota: Default::default(),
        retained: Default::default(),
        max_delayed_bytes: None,
        client_history: broker::ClientHistoryOptions::default(),
        statistics_clock: None,
        shared_subscriptions: Default::default(),
        tenant: TenantName::DEFAULT,
        budget: settings.budget.clone(),
        read_memory: Arc::default(),
        now: driver::read_clocks(),
    })
}

#[test]
fn broker_reopens_under_traffic_without_losing_acknowledged_messages() {
    let engine =
        Arc::new(JournalEngine::open(Arc::new(SimFs::new(1)), Options::default()).unwrap());
    let settings = settings();
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    let (polls, worker_queues) = driver::worker_queues(WORKERS).unwrap();
    let slot = KernelSlot::new(worker_queues.clone(), WORKERS, broker_api::ShardId::META);
    let local_clients = LocalClients::new(&slot, worker_queues.clone());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let task = local_clients.clone();
    runtime.spawn(async move { task.run().await });
    let run_local_clients = || runtime.block_on(tokio::task::yield_now());
    let dispatchers = (0..WORKERS).map(|worker| slot.dispatcher(worker)).collect();
    let listeners = vec![Listener { socket: socket.into(), info: ListenerInfo::default() }];
    let driver =
        Driver::serve(settings.clone(), (polls, worker_queues), dispatchers, listeners).unwrap();
    driver.start_accepting();
    let open = || slot.open(engine.clone(), Vec::new(), options(settings.clone())).unwrap();
    let connect = |id| wait_for("a connection", || Client::connect(address, id).ok());

    let mut missing = BTreeSet::new();
    for cycle in 0..5 {
        assert!(Client::connect(address, b'p').is_err(), "no broker is open");
        let broker = Arc::downgrade(open().first());
        let mut subscriber = connect(b's');
        if cycle == 0 {
            subscriber.send(0x82, b"\0\x01\0\x01a\x01").unwrap();
            assert_eq!(subscriber.receive().unwrap().0, 0x90);
        }
        let mut publisher = connect(b'p');
        let (sender, acknowledged) = mpsc::channel();
        let publishing = std::thread::spawn(move || publisher.publish(cycle, &sender));
        missing.extend(acknowledged.iter().take(100));
        slot.close();
        let ended = publishing.join().unwrap().unwrap_err();
        assert_ne!(ended.kind(), io::ErrorKind::WouldBlock, "the connection was not closed");
        missing.extend(acknowledged);
        wait_for("the release", || {
            run_local_clients();
            slot.release().then_some(())
        });
        assert_eq!((broker.strong_count(), Arc::strong_count(&engine)), (0, 1));
        drop(subscriber);
        wait_for("an empty budget", || (charged(&settings.budget) == 0).then_some(()));
    }

    open();
    let mut subscriber = connect(b's');
    assert!(missing.len() >= 500);
    while !missing.is_empty() {
        let (_, publish) = subscriber.receive().expect("every acknowledged message arrives");
        missing.remove(&publish[5..]);
        subscriber.send(0x40, &publish[3..5]).unwrap();
    }
    drop(subscriber);
    driver.drain();
}

/// Returns the charged bytes without those of the engine, which stays open.
fn charged(budget: &MemoryBudget) -> u64 {
    use model::budget::MemoryClass::{IndexCache, TailCache, WriteQueue};
    let of_engine = [WriteQueue, TailCache, IndexCache].map(|class| budget.used_by(class));
    budget.used().saturating_sub(of_engine.iter().sum())
}
