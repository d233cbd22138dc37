//! The HTTP server for health checks, metrics, the admin API and the web console. One thread serves
//! its sockets, and another one runs its handlers (ADR 22, ADR 107).
//!
//! It starts before all other components, so that health checks can report that the server is
//! starting.
//!
//! ```text
//! api             the admin API under /api/v1
//! front           a cluster node: answers some requests, and forwards the others to the leader
//! forwarded       the leader: serves the requests that the nodes forward
//! console         the files of the web console; small builds omit it
//! definitions     the definitions that are imported at startup; small builds omit them
//! login_sessions  the login sessions of browsers
//! alarms          collects, stores and publishes the alarms of all nodes
//! suppressions    stores the silences and the acknowledgements of alarms
//! history_table   writes the charts and the past alarms
//! metrics         the Prometheus endpoint
//! health          the health probes
//! usage           adds up the usage of a tenant on several shards
//! listener        serves connections, and passes their requests to the handlers
//! cross_origin    the headers for the pages of other origins
//! path_prefix     the path below which a reverse proxy publishes the server
//! connections     limits the number and the memory of the connections
//! stream          a connection with or without TLS
//! ```

mod alarms;
mod api;
mod blocking;
mod connections;
#[cfg(feature = "standard")]
mod console;
mod cross_origin;
#[cfg(feature = "standard")]
mod definitions;
mod erased_handler;
#[cfg(feature = "standard")]
mod forwarded;
#[cfg(feature = "standard")]
mod front;
mod health;
mod history_table;
mod listener;
mod login_sessions;
mod metrics;
mod path_prefix;
mod shards;
mod stream;
mod suppressions;
mod usage;

use std::io;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use broker::{TenantBroker, Tenants};
use broker_api::ShardId;
use driver::otel::Tracer;
use driver::{Counters, LocalClients};
use model::budget::MemoryBudget;
use tokio::runtime::Handle;
use tokio::sync::watch;

pub use alarms::report_alarms;
#[cfg(feature = "openapi-generator")]
pub use api::generate_openapi;
#[cfg(feature = "standard")]
pub use api::system_service;
pub use api::{flush_history, serve_sandbox_job, start_history};
use connections::Connections;
#[cfg(feature = "standard")]
pub use definitions::Definitions;
use erased_handler::erased;
#[cfg(feature = "standard")]
pub use forwarded::KernelRuntime;
#[cfg(feature = "standard")]
pub use front::ClusterFront;
use listener::{HttpServer, Peer};
use login_sessions::LoginSessions;
use metrics::Registries;
pub use metrics::SYS_TOPICS;
#[cfg(feature = "standard")]
pub use metrics::collection::serve_node_metrics;
pub use metrics::sys_topic_values;
use node::auth::AuthService;
use node::monitor::{HealthMonitor, LocalStorage};
use node::net::tls::CertificateStore;
use node::registry::ServerState;
use node::registry::services::RunningServices;
use node::reload::ConfigManager;

/// The lifecycle stage of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Stage {
    /// Not all listeners are up.
    Starting = 0,
    /// Clients are served.
    Ready = 1,
    /// The server is shutting down and disconnects its clients.
    Draining = 2,
    /// The server copies another cluster, and serves no clients.
    Standby = 3,
}

impl Services {
    /// Returns `true` if a built-in user or an external authentication backend exists.
    pub fn has_users(&self) -> bool {
        broker::Authenticator::has_users(&*self.auth, &self.broker.policy())
    }

    /// Returns `true` if users have ended anonymous access. A development server stays open, because
    /// the users that a test creates could otherwise never get their permissions.
    pub(crate) fn requires_login(&self) -> bool {
        self.has_users() && !self.is_open_dev
    }
}

/// The components of the open kernel that the HTTP handlers use. It dereferences to those of the
/// node.
#[derive(Debug)]
pub struct Services {
    /// The components that outlive the kernel.
    pub node: Arc<NodeServices>,
    /// The brokers of all tenants.
    pub tenants: Arc<Tenants>,
    /// The broker of the default tenant.
    pub broker: Arc<TenantBroker>,
    /// The in-process clients of this kernel. Those of the node belong to shard 0.
    pub local_clients: Arc<LocalClients>,
    /// Authenticates HTTP requests.
    pub auth: Arc<AuthService>,
    /// The data that a backup copies, or `None` if the storage engine has no backups.
    #[cfg(feature = "standard")]
    pub backup_source: Option<Arc<dyn storage_object::backup::BackupSource>>,
    /// The services that run beside the broker.
    pub running: RunningServices,
    /// The cluster's id.
    pub cluster_id: String,
}

impl std::ops::Deref for Services {
    type Target = NodeServices;

    fn deref(&self) -> &NodeServices {
        &self.node
    }
}

/// The components that exist as long as the server, with or without a kernel.
#[derive(Debug)]
pub struct NodeServices {
    /// The protocols, links, keys and object stores of this server.
    pub state: Arc<ServerState>,
    /// The storage of this node.
    pub storage: LocalStorage,
    /// The driver's counters.
    pub counters: Arc<Counters>,
    /// The in-process clients through which requests reach the broker.
    pub local_clients: Arc<LocalClients>,
    /// Whether local clients must authenticate.
    pub local_auth_required: bool,
    /// Whether this is `robust-server dev` without a password, which anonymous callers administer.
    pub is_open_dev: bool,
    /// Whether remote clients must authenticate.
    pub remote_auth_required: bool,
    /// The memory budget.
    pub budget: Arc<MemoryBudget>,
    /// The protocols' names, in the order of the counters.
    pub protocols: Vec<&'static str>,
    /// The unencrypted TCP address of each protocol, in the same order.
    pub addresses: Vec<Option<std::net::SocketAddr>>,
    /// The directory that replaces the embedded files of the console.
    pub console_dir: Option<PathBuf>,
    /// The value of `node.trusted_proxies`.
    pub trusted_proxies: Arc<[security::IpNet]>,
    /// The value of `node.proxy_protocol_ports`.
    pub proxy_protocol_ports: Vec<u16>,
    /// The time without activity after which a login session ends.
    pub session_idle_timeout: Duration,
    /// The address of the console, with which the links in alarms begin.
    pub console_url: String,
    /// The health monitor and its alarms.
    pub monitor: Arc<HealthMonitor>,
    /// The TLS certificates, if any are configured.
    pub certificates: Option<Arc<CertificateStore>>,
    /// The configuration.
    pub config: Arc<ConfigManager>,
    /// The OpenTelemetry tracer, if tracing is enabled.
    pub tracer: Option<Arc<Tracer>>,
}

impl NodeServices {
    fn is_trusted_proxy(&self, address: std::net::IpAddr) -> bool {
        self.trusted_proxies.iter().any(|network| network.contains(address))
    }
}

/// The state that the HTTP handlers share.
#[derive(Debug)]
pub struct ServerStatus {
    version: &'static str,
    stage: AtomicU8,
    state: Arc<ServerState>,
    /// Ends the runtimes of [`serve`].
    is_stopped: watch::Sender<bool>,
    /// In a cluster, it is set only in the status of a kernel.
    services: OnceLock<Services>,
    #[cfg(feature = "standard")]
    cluster: OnceLock<Arc<ClusterFront>>,
    /// The start time in milliseconds since the Unix epoch.
    started_ms: i64,
    logins: LoginSessions,
    cursors: api::CursorTable,
    responses: Arc<api::ResponseMemory>,
    /// The memory of the requests of all listeners.
    requests: Arc<api::FairPool>,
    connections: Arc<Connections>,
    readers: Arc<api::sse::ReaderCounters>,
    /// Each kernel has its own, because it has its own thread.
    reader_queue: api::sse::ReaderQueue,
    /// The value of `http.max_connections`.
    max_connections: usize,
    other_shards: metrics::totals::OtherShards,
    /// The last metrics of each node, from which the totals of the cluster are computed.
    nodes: metrics::nodes::NodeHistory,
    /// It is set only in the status of a kernel, and only with `history.enabled`.
    history: OnceLock<api::HistoryStore>,
    /// It is set only in the kernels of shard 0 and of the default tenant's home.
    alarms: OnceLock<alarms::AlarmCollector>,
    sandbox: Arc<node::os::sandbox::Sandbox>,
    #[cfg(feature = "standard")]
    objects: metrics::ObjectCounters,
    #[cfg(feature = "standard")]
    management: metrics::ManagementCounters,
    #[cfg(feature = "standard")]
    gateway: agent_gateway::Gateway,
}

model::thread_safe!(ServerStatus {
    version,
    stage,
    state,
    is_stopped,
    services,
    #[cfg(feature = "standard")]
    cluster,
    started_ms,
    logins,
    cursors,
    responses,
    requests,
    connections,
    readers,
    reader_queue,
    max_connections,
    other_shards,
    nodes,
    history,
    alarms,
    sandbox,
    #[cfg(feature = "standard")]
    objects,
    #[cfg(feature = "standard")]
    management,
    #[cfg(feature = "standard")]
    gateway,
});

impl ServerStatus {
    /// Creates the status of a server that is starting.
    pub fn new(
        version: &'static str,
        budget: &Arc<MemoryBudget>,
        max_connections: usize,
        state: Arc<ServerState>,
    ) -> Arc<Self> {
        let started_ms = driver::read_clocks().unix_ms;
        Arc::new(Self {
            version,
            stage: AtomicU8::new(Stage::Starting as u8),
            state,
            is_stopped: watch::Sender::new(false),
            services: OnceLock::new(),
            #[cfg(feature = "standard")]
            cluster: OnceLock::new(),
            started_ms,
            logins: LoginSessions::default(),
            cursors: api::CursorTable::default(),
            responses: api::ResponseMemory::new(budget),
            requests: api::RequestLimits::pool(budget),
            connections: Connections::new(budget),
            readers: Arc::default(),
            reader_queue: api::sse::ReaderQueue::default(),
            max_connections,
            other_shards: metrics::totals::OtherShards::new(started_ms),
            nodes: metrics::nodes::NodeHistory::default(),
            history: OnceLock::new(),
            alarms: OnceLock::new(),
            sandbox: Arc::new(node::os::sandbox::Sandbox::new(budget)),
            #[cfg(feature = "standard")]
            objects: metrics::ObjectCounters::default(),
            #[cfg(feature = "standard")]
            management: metrics::ManagementCounters::default(),
            #[cfg(feature = "standard")]
            gateway: agent_gateway::Gateway::new(version),
        })
    }

    /// Makes the components available to the handlers. Only the first call has an effect.
    pub fn set_services(&self, services: Services) {
        // Each kernel has a status of its own, so the cell is always empty here.
        let _ = self.services.set(services);
    }

    /// Returns the components, or `None` while the server is starting.
    pub fn services(&self) -> Option<&Services> {
        self.services.get()
    }

    /// Returns the components that outlive a kernel, or `None` while the server is starting.
    fn node(&self) -> Option<&NodeServices> {
        #[cfg(feature = "standard")]
        if let Some(front) = self.cluster.get() {
            return Some(&front.services);
        }
        self.services.get().map(|services| &*services.node)
    }

    fn is_cluster_node(&self) -> bool {
        #[cfg(feature = "standard")]
        return self.cluster.get().is_some();
        #[cfg(not(feature = "standard"))]
        false
    }

    /// Returns the status of each kernel that is open on this server.
    fn kernels(self: &Arc<Self>) -> Vec<Arc<Self>> {
        #[cfg(feature = "standard")]
        if let Some(front) = self.cluster.get() {
            return front.kernel_statuses();
        }
        vec![self.clone()]
    }

    /// Returns what the kernel of this status adds to the totals.
    #[cfg(feature = "standard")]
    fn kernel_stats(&self) -> broker::BrokerStats {
        self.services().map(|services| services.tenants.exclusive_stats()).unwrap_or_default()
    }

    /// Returns the local clients of this server that do not belong to shard 0.
    fn data_shard_clients(&self) -> Vec<Arc<LocalClients>> {
        #[cfg(feature = "standard")]
        if let Some(front) = self.cluster.get() {
            return front.data_shard_clients();
        }
        Vec::new()
    }

    /// Makes the server a cluster node. Only the first call has an effect.
    #[cfg(feature = "standard")]
    pub fn set_cluster(&self, front: Arc<ClusterFront>) {
        self.cluster.get_or_init(|| front);
    }

    /// Returns the shards that a backup copies, or `None` on a single node.
    #[cfg(feature = "standard")]
    pub fn cluster_source(&self) -> Option<node::cluster::backup::ClusterSource> {
        let front = self.cluster.get()?;
        let node = front.node.clone();
        let shards = front.shards.clone();
        Some(node::cluster::backup::ClusterSource { node, shards })
    }

    /// Creates the status for the handlers of one kernel of this cluster node.
    #[cfg(feature = "standard")]
    #[expect(clippy::missing_panics_doc, reason = "a new status has a single owner")]
    pub fn for_kernel(&self, budget: &Arc<MemoryBudget>) -> Arc<Self> {
        let fresh = Arc::into_inner(Self::new(
            self.version,
            budget,
            self.max_connections,
            self.state.clone(),
        ))
        .expect("the status is not shared yet");

        Arc::new(Self {
            stage: AtomicU8::new(Stage::Ready as u8),
            cluster: self.cluster.clone(),
            started_ms: self.started_ms,
            responses: self.responses.clone(),
            requests: self.requests.clone(),
            connections: self.connections.clone(),
            readers: self.readers.clone(),
            sandbox: self.sandbox.clone(),
            ..fresh
        })
    }

    /// Sets the lifecycle stage.
    pub fn set_stage(&self, stage: Stage) {
        self.stage.store(stage as u8, Ordering::Release);
    }

    /// Ends the HTTP server, the services and the health monitor of a server that has shut down. It does
    /// not wait for their threads.
    pub fn stop(&self) {
        self.is_stopped.send_replace(true);
        if let Some(node) = self.node() {
            node.monitor.stop();
        }
    }

    /// Returns `true` if clients are served, even if publishing is blocked.
    pub fn is_serving(&self) -> bool {
        self.stage.load(Ordering::Acquire) == Stage::Ready as u8
    }

    fn is_standby(&self) -> bool {
        self.stage.load(Ordering::Acquire) == Stage::Standby as u8
    }
}

/// Serves HTTP on listening sockets until [`ServerStatus::stop`]. A socket with a certificate store uses
/// TLS. Returns the runtime of the handlers, on which the local clients and the services also run.
///
/// # Errors
///
/// Returns the I/O error if a runtime or a thread cannot be created.
pub fn serve(
    status: Arc<ServerStatus>,
    sockets: Vec<(TcpListener, Option<Arc<CertificateStore>>)>,
    config: &config::Config,
) -> io::Result<Handle> {
    let handlers = start_runtime("services", status.clone())?;
    if sockets.is_empty() {
        return Ok(handlers);
    }

    let router = router(status.clone());
    #[cfg(feature = "standard")]
    let router = router.layer(axum::middleware::from_fn_with_state(status.clone(), front::forward));
    let allowed_origins = config.http.allowed_origins.as_slice().into();
    let path_prefix = config.http.path_prefix.as_str().into();
    let server = HttpServer { status, router, handlers, allowed_origins, path_prefix };

    let runtime = start_runtime("http", server.status.clone())?;
    // A socket registers with the runtime that is entered.
    let _entered = runtime.enter();
    for (socket, certificates) in sockets {
        socket.set_nonblocking(true)?;
        let socket = tokio::net::TcpListener::from_std(socket)?;
        let login_methods = config.login_methods(socket.local_addr()?.port());
        runtime.spawn(server.clone().listen(socket, certificates, login_methods));
    }
    Ok(server.handlers)
}

/// Starts a runtime on a thread that runs until [`ServerStatus::stop`].
fn start_runtime(name: &str, status: Arc<ServerStatus>) -> io::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .thread_stack_size(pipeline::STACK_BYTES)
        .enable_all()
        .build()?;
    let handle = runtime.handle().clone();

    let thread = std::thread::Builder::new().stack_size(pipeline::STACK_BYTES);
    thread.name(name.to_owned()).spawn(move || {
        let _scope = storage::NonBlocking::enter();
        let mut is_stopped = status.is_stopped.subscribe();
        // The status has the sender, so the wait cannot fail.
        drop(runtime.block_on(is_stopped.wait_for(|is_stopped| *is_stopped)));
        runtime.shutdown_background();
    })?;
    Ok(handle)
}

fn router(status: Arc<ServerStatus>) -> Router {
    let registries = Arc::new(Registries::new(&status));
    #[cfg(feature = "standard")]
    let fallback = erased!(console::serve);
    #[cfg(not(feature = "standard"))]
    let fallback = api::not_found;

    Router::new()
        .route(health::LIVE_PATH, get(erased!(health::live)))
        .route("/health/ready", get(erased!(health::ready)))
        .route("/health/available", get(erased!(health::available)))
        .route("/health/stoppable", get(erased!(health::stoppable)))
        .route("/health/startup", get(erased!(health::startup)))
        .route("/metrics", get(erased!(serve_metrics)).layer(Extension(registries)))
        .merge(api::router(&status))
        .layer(axum::middleware::from_fn_with_state(status.responses.clone(), api::charge_response))
        .fallback(fallback)
        .method_not_allowed_fallback(api::method_not_allowed)
        .with_state(status)
}

/// Serves `/metrics`. `?compat=SYSTEM` selects the metric names of another system, and
/// `?scope=cluster` the metrics of all nodes.
async fn serve_metrics(
    State(status): State<Arc<ServerStatus>>,
    Extension(registries): Extension<Arc<Registries>>,
    request: Request,
) -> Response {
    let (mut parts, _) = request.into_parts();
    if let Err(error) = api::authorize_metrics(&mut parts, &status).await {
        return error.into_response();
    }

    let query = parts.uri.query().unwrap_or_default();
    let parameter = |prefix| query.split('&').find_map(|part| part.strip_prefix(prefix));
    let system = parameter("compat=");
    match (parameter("scope="), system) {
        #[cfg(feature = "standard")]
        (Some("cluster"), None) if status.is_cluster_node() => {
            let text = metrics::collection::page(&status).await;
            return ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response();
        }
        // The metrics of a single node are those of its whole cluster.
        (None, _) | (Some("cluster"), None) => {}
        (Some(_), _) => {
            return api::invalid("scope: expected the value cluster, without compat".to_owned());
        }
    }

    // The metrics of other systems describe the topics and groups of the default tenant.
    let shard = if system.is_some() { ShardId::DEFAULT_HOME } else { ShardId::META };
    let status_with_metrics = metrics::prepare(&status, shard).await;
    // A registry reads from one fixed status. On the shard's leader, the metrics are in the
    // separate status of its kernel, which needs its own registries.
    let registries = if Arc::ptr_eq(&status_with_metrics, &status) {
        registries
    } else {
        Arc::new(Registries::new(&status_with_metrics))
    };
    match registries.encode(system) {
        Ok(text) => ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response(),
        Err(message) => api::invalid(message),
    }
}
