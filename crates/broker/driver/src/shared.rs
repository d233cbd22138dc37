//! The settings and the state that all workers share.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::websocket::HandshakeConfig;
use broker_api::{CurrentNode, Protocol};
use model::budget::MemoryBudget;
use model::filter::Filter;
use security::IpNet;

use crate::limits::connections::{ConnectionLimiter, ConnectionLimits, PortLimit};
use crate::limits::memory::LargeConnections;
use crate::limits::overload::{OverloadLevel, WorkerLoads};
use crate::telemetry::metrics::Counters;
use crate::telemetry::otel::Tracer;
use crate::transport::listener::ListenerInfo;
#[cfg(feature = "memory-transport")]
use crate::transport::memory::MemoryPolls;
use crate::transport::tls::TlsProvider;

/// The value of [`Settings::stalled_max`] that the server uses.
pub const STALLED_MAX: Duration = Duration::from_secs(300);

/// The number of steps in which lame duck mode disconnects the clients.
pub(crate) const LAME_DUCK_STEPS: usize = 10_000;

/// The driver's startup settings.
#[derive(Clone)]
pub struct Settings {
    /// The protocols. Listeners refer to them by index.
    pub protocols: Arc<[Box<dyn Protocol>]>,
    /// Server settings for sessions. A change applies to sessions that start after it.
    pub node: CurrentNode,
    /// The memory budget that connections are charged to.
    pub budget: Arc<MemoryBudget>,
    /// Returns freed memory to the operating system. It is called after connections were closed for
    /// their memory, which others can use up before an allocator would return it.
    pub purge_memory: fn(),
    /// The connection limits.
    pub limits: Arc<ConnectionLimits>,
    /// Per-port connection limits.
    pub port_connections: Arc<[PortLimit]>,
    /// The certificates, which are required if any listener uses TLS.
    pub tls: Option<Arc<dyn TlsProvider>>,
    /// The OpenTelemetry tracer, if tracing is enabled.
    pub tracer: Option<Arc<Tracer>>,
    /// Proxies that are trusted to report the client address.
    pub trusted_proxies: Arc<[IpNet]>,
    /// Time without write progress after which a peer with pending output is disconnected.
    pub stalled_max: Duration,
    /// Whether clients on other machines must authenticate, on every listener.
    pub remote_login: bool,
    /// The WebSocket handshake settings of each protocol.
    pub websocket: Arc<[HandshakeConfig]>,
    /// Topic filters whose messages are counted.
    pub topics: Vec<Filter>,
}

impl Settings {
    /// Returns `true` if the address belongs to a trusted proxy.
    pub(crate) fn is_trusted_proxy(&self, address: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|network| network.contains(address))
    }
}

model::opaque_debug!(Settings, limits);

/// State shared by all workers.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) limiter: ConnectionLimiter,
    pub(crate) draining: AtomicBool,
    /// The number of workers whose connections can still wait for replies in the shutdown.
    pub(crate) unanswered_workers: AtomicUsize,
    /// Whether new connections wait in the backlogs of the listeners.
    pub(crate) is_accept_paused: AtomicBool,
    /// 0 outside lame duck mode, and otherwise one more than the current step.
    pub(crate) lame_duck: AtomicUsize,
    /// Whether connections are still accepted while `lame_duck` disconnects the clients.
    pub(crate) keeps_accepting: AtomicBool,
    /// The number of times that the brokers of the cluster have changed.
    pub(crate) broker_changes: AtomicUsize,
    pub(crate) counters: Arc<Counters>,
    pub(crate) loads: WorkerLoads,
    pub(crate) large: LargeConnections,
    #[cfg(feature = "memory-transport")]
    pub(crate) memory_polls: MemoryPolls,
}

impl Shared {
    pub(crate) fn new(settings: Settings, workers: usize) -> Arc<Self> {
        let counters = Counters::new(settings.protocols.len(), workers, &settings.topics);
        let limiter = ConnectionLimiter::new(settings.limits.clone(), &settings.port_connections);
        Arc::new(Self {
            settings,
            limiter,
            draining: AtomicBool::new(false),
            unanswered_workers: AtomicUsize::new(workers),
            is_accept_paused: AtomicBool::new(false),
            lame_duck: AtomicUsize::new(0),
            keeps_accepting: AtomicBool::new(false),
            broker_changes: AtomicUsize::new(0),
            counters: Arc::new(counters),
            loads: WorkerLoads::new(workers),
            large: LargeConnections::default(),
            #[cfg(feature = "memory-transport")]
            memory_polls: MemoryPolls::new(workers),
        })
    }

    /// Returns `true` if the current overload level is at or above `threshold`.
    pub(crate) fn should_shed(&self, threshold: OverloadLevel) -> bool {
        let budget = &self.settings.budget;
        self.loads.highest() >= threshold
            || (OverloadLevel::for_new_connection(budget) >= threshold
                && !self.large.can_end_pressure(budget))
    }

    /// Counts a new connection against the limits and records its admission. Returns `None` if the
    /// connection must be closed. Under overload, TLS connections are shed before plain ones.
    pub(crate) fn admit(&self, info: ListenerInfo) -> Option<ListenerInfo> {
        let threshold =
            if info.encrypted { OverloadLevel::Handshakes } else { OverloadLevel::Connections };
        let shed = self.should_shed(threshold);
        let admission = if shed { None } else { self.limiter.acquire(info.admission.port) };
        if admission.is_none_or(|admission| admission.over_limit) {
            self.counters.rejected.fetch_add(1, Ordering::Relaxed);
        }
        admission.map(|admission| ListenerInfo { admission, ..info })
    }
}
