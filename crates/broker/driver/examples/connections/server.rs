//! The server of the benchmark: I/O workers, MQTT sessions, the broker and the journal engine.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broker::{BrokerEvent, DefaultStream, KernelSlot, Protocols, TenantId, TenantOptions};
use broker_api::{Durability, Node, Protocol, Seed};
use driver::{ConnectionLimits, Driver, MemoryNetwork, Settings, read_clocks};
use model::budget::MemoryBudget;
use rustix::time::{ClockId, clock_gettime};
use security::TenantName;
use storage::Engine;
use storage_journal::vfs::RealFs;
use storage_journal::{JournalEngine, Options};

use crate::Result;

/// A budget that admits several million sessions.
const BUDGET_BYTES: u64 = 64 << 30;

pub(crate) type Network = MemoryNetwork<(TenantId, BrokerEvent)>;

pub(crate) struct Server {
    pub(crate) network: Network,
    driver: Driver<(TenantId, BrokerEvent)>,
    engine: Arc<dyn Engine>,
    /// The CPU time of the longest event-loop iteration in microseconds.
    longest_step_us: Arc<AtomicU64>,
}

impl Server {
    pub(crate) fn start(data_dir: &Path, workers: u16) -> Result<Self> {
        let engine = open_engine(data_dir)?;
        let settings = settings(Node::default());
        let (polls, worker_queues) = driver::worker_queues(workers)?;
        let copy = settings.clone();
        let options = Box::new(move || tenant_options(&copy));
        let slot = KernelSlot::new(worker_queues.clone(), workers, broker_api::ShardId::META);
        slot.open(engine.clone(), Vec::new(), options)?;
        let dispatchers = (0..workers).map(|worker| slot.dispatcher(worker)).collect();
        let driver = Driver::serve(settings, (polls, worker_queues), dispatchers, Vec::new())?;
        let network = driver.memory_network();
        let longest_step_us = Arc::<AtomicU64>::default();
        let longest = longest_step_us.clone();
        network.observe_iterations(move |_| {
            longest.fetch_max(step_cpu_us(), Ordering::Relaxed);
        });
        Ok(Self { network, driver, engine, longest_step_us })
    }

    /// Returns the CPU time of the longest iteration of any worker since the last call.
    pub(crate) fn take_longest_step(&self) -> Duration {
        Duration::from_micros(self.longest_step_us.swap(0, Ordering::Relaxed))
    }

    pub(crate) fn stop(self) {
        self.driver.drain();
        self.engine.close();
    }
}

/// Returns the CPU time that the current thread has used since its last call, in microseconds.
fn step_cpu_us() -> u64 {
    thread_local!(static LAST: Cell<u64> = const { Cell::new(0) });
    let time = clock_gettime(ClockId::ThreadCPUTime);
    let now = time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1_000;
    now - LAST.replace(now)
}

pub(crate) fn open_engine(data_dir: &Path) -> Result<Arc<dyn Engine>> {
    let options = Options { wall_clock: || read_clocks().unix_ms, ..Options::default() };
    Ok(Arc::new(JournalEngine::open(Arc::new(RealFs::open(data_dir)?), options)?))
}

pub(crate) fn settings(node: Node) -> Settings {
    let limits = ConnectionLimits {
        max_connections: usize::MAX.into(),
        max_pending_bytes: node.limits.max_pending_bytes.into(),
        slow_consumer_bytes: node.limits.slow_consumer_bytes.into(),
        max_inflight_requests: 1_024.into(),
        ..ConnectionLimits::default()
    };
    Settings {
        protocols: Arc::new([Box::new(mqtt::Mqtt::default()) as Box<dyn Protocol>]),
        node: node.into(),
        budget: Arc::new(MemoryBudget::new(BUDGET_BYTES)),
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

pub(crate) fn tenant_options(settings: &Settings) -> TenantOptions {
    TenantOptions {
        node: settings.node.clone(),
        seed: Seed([1; 32]),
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
        now: read_clocks(),
    }
}
