//! `robust-server start`: the startup and shutdown sequences.
//!
//! ```text
//!  startup   bind ports -> serve HTTP (not ready) -> open engine -> brokers -> workers -> ready
//!  SIGHUP    reload the configuration and certificates
//!  SIGUSR2   not ready -> refuse connections -> disconnect clients gradually -> shutdown
//!  shutdown  not ready -> notify clients and close connections -> close engine
//! ```
//!
//! A *kernel* is the brokers of all tenants on one engine. The I/O threads (*workers*) reach
//! it through a `KernelSlot`, and services such as pipelines through in-process `LocalClients`.
//!
//! A cluster node (`cluster_node`) starts its workers without a kernel, and opens one for each shard
//! that it leads (`leader`, `shard_leaders`).
//!
//! A server owns its process, unless it is an [`EmbeddedServer`].

#[cfg(feature = "standard")]
mod cluster_node;
#[cfg(feature = "standard")]
mod disaster_recovery;
mod embedded;
mod kernel;
#[cfg(feature = "standard")]
mod leader;
mod management_port;
#[cfg(feature = "standard")]
mod shard_leaders;
mod signals;
mod tenant_monitor;

use std::collections::BTreeMap;
use std::ffi::c_long;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{Authenticator, KernelSlot};
use broker_api::{Node, Protocol, ShardId};
use driver::otel::{Endpoint, Tracer};
use driver::{
    Admission, ConnectionLimits, Counters, Driver, InjectConnection, Listener, ListenerInfo,
    LocalClients, Settings, read_clocks,
};
use model::budget::MemoryBudget;
use signal_hook::consts::{SIGHUP, SIGTERM, SIGUSR2};
use tokio::runtime::Handle;

pub use self::embedded::EmbeddedServer;
use self::kernel::Kernel;
use self::signals::Signals;
use crate::lame_duck;
use admin_http::{NodeServices, ServerStatus, Stage};
use config::{
    self, Config, ConfigHistory, Endpoints, EngineKind, LoadedConfig, SecurityConfig, Transport,
    ValidatedConfig, ValueSource,
};
use node::auth;
use node::monitor::{self, HealthMonitor, LocalStorage, MonitorSources, RunMarker};
use node::net::bind::{self, BindError, BoundSocket};
#[cfg(feature = "standard")]
use node::net::quic;
use node::net::tls::{self, CertificateStore};
use node::os::{VERSION, code_pages, systemd};
use node::registry::services::ServiceStartError;
use node::registry::{ServerState, ServerStateError, engines, protocols};
use node::reload::{self, ConfigManager, ReloadTargets};

/// The reason why the server cannot start. It is displayed on one line.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(Box<config::ConfigError>),
    /// A key or an object store cannot be used.
    #[error(transparent)]
    State(#[from] ServerStateError),
    /// A listener cannot be bound.
    #[error(transparent)]
    Listen(#[from] BindError),
    /// The TLS certificates are invalid.
    #[error(transparent)]
    Tls(#[from] tls::TlsConfigError),
    /// The storage engine cannot be opened.
    #[error(transparent)]
    Engine(#[from] engines::EngineOpenError),
    /// The uploader of the object tier cannot start.
    #[cfg(feature = "standard")]
    #[error(transparent)]
    ObjectStorage(#[from] node::registry::object_storage::ObjectStorageError),
    /// The key of the stored secrets is wrong.
    #[error(transparent)]
    Secrets(#[from] node::registry::secrets::SecretError),
    /// The broker's state cannot be recovered.
    #[error(transparent)]
    Broker(broker::OpenError),
    /// An authentication backend is misconfigured.
    #[error(transparent)]
    Auth(#[from] auth::AuthConfigError),
    /// A service is misconfigured.
    #[error(transparent)]
    Service(#[from] ServiceStartError),
    /// Some clients must authenticate, but there are no users.
    #[error(
        "{reason}, but no user exists: create the first user with `robust-server init`, or \
             {alternative}"
    )]
    NoUsers {
        /// The reason why clients must authenticate.
        reason: String,
        /// The setting that would allow anonymous clients.
        alternative: &'static str,
    },
    /// The node cannot take part in a cluster. Contains the reason.
    #[error("{0}")]
    Cluster(String),
    /// The settings that were changed through the admin API cannot be read. Contains the reason.
    #[error(
        "failed to read the changed settings in {0}; restore that file from a backup, or remove it \
         and make the changes again"
    )]
    ChangedSettings(String),
    /// The definitions cannot be read. Contains the path and the reason.
    #[error("failed to read the definitions in {0}; correct them or amqp.load_definitions")]
    Definitions(String),
    /// A development server could not declare this number of its definitions.
    #[error("failed to import {0} of the definitions; the log above gives the reasons")]
    RejectedDefinitions(usize),
    /// A system call failed.
    #[error("{context}: {error}")]
    System {
        /// The operation that failed.
        context: &'static str,
        /// The underlying error.
        #[source]
        error: io::Error,
    },
}

impl From<broker::OpenError> for StartError {
    /// Escapes the filters in the error, so that they can be pasted into the configuration.
    fn from(mut error: broker::OpenError) -> Self {
        if let broker::OpenError::DifferentFilters { stored, configured, .. } = &mut error {
            for filter in stored.iter_mut().chain(configured) {
                *filter = config::spelling::escape(filter);
            }
        }
        Self::Broker(error)
    }
}

fn system(context: &'static str) -> impl FnOnce(io::Error) -> StartError {
    move |error| StartError::System { context, error }
}

/// Runs the server until SIGTERM, SIGINT or SIGUSR2. `began` is the start time of the process.
///
/// # Errors
///
/// Returns a [`StartError`] if the server cannot start.
pub fn run(
    sources: &config::ConfigSources,
    loaded: &LoadedConfig,
    validated: ValidatedConfig,
    began: Instant,
) -> Result<(), StartError> {
    run_with(sources, loaded, validated, began, None)
}

/// The first unencrypted TCP address of HTTP and of each protocol, by name.
pub(crate) type Addresses = BTreeMap<&'static str, SocketAddr>;

/// The additions of `robust-server dev` to a single node.
pub(crate) struct DevOptions<'a> {
    /// The first user.
    pub(crate) administrator: Option<security::User>,
    /// Runs as soon as clients are served. An error ends the server.
    pub(crate) on_ready: &'a (dyn Fn(&Addresses) -> io::Result<()> + Sync),
}

/// Runs the server as [`run`] does, optionally for development.
pub(crate) fn run_with(
    sources: &config::ConfigSources,
    loaded: &LoadedConfig,
    validated: ValidatedConfig,
    began: Instant,
    dev: Option<&DevOptions<'_>>,
) -> Result<(), StartError> {
    let mode = Mode::Program { purge_delay_ms: allocator::set_purge_delay(0) };
    // Register the handlers before any other thread exists that could receive a signal.
    let mut signals = Signals::register().map_err(system("failed to register signal handlers"))?;

    let (server, bound) = prepare(sources, loaded, validated, began, mode)?;
    let server = Server { dev, ..server };
    server.run(bound, &mut signals)
}

/// The relation of a server to its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// The server owns the process: it tunes the allocator, corrects the wall clock and can restart itself.
    Program {
        /// The allocator's setting for the time after the startup.
        purge_delay_ms: c_long,
    },
    /// Other servers can run in the process, so this one does none of that.
    Embedded,
}

/// Opens the server's state and certificates, and fits its limits to the memory budget. Then binds
/// the ports and starts the HTTP server, which reports that the server is starting.
fn prepare<'a>(
    sources: &'a config::ConfigSources,
    loaded: &'a LoadedConfig,
    mut validated: ValidatedConfig,
    began: Instant,
    mut mode: Mode,
) -> Result<(Server<'a>, BoundSockets), StartError> {
    // Fail early if the stored changes from the admin API are unreadable. A cluster node gets them
    // from the leader instead.
    if !loaded.config.cluster.is_enabled() {
        ConfigHistory::read(&loaded.config.data_dir).map_err(StartError::ChangedSettings)?;
    }
    log_startup(loaded);

    let state = ServerState::open(&loaded.config, &|key| loaded.source(key).is_chosen())?;
    let protocols = state.protocols.0.clone();
    let budget = Arc::new(MemoryBudget::new(node::os::process::budget_bytes(&loaded.config)));
    if let Mode::Program { purge_delay_ms } = &mut mode
        && budget.limit() <= allocator::SMALL_BUDGET_BYTES
    {
        allocator::use_small_budget();
        *purge_delay_ms = 0;
    }
    loaded.fit_to_budget(&mut validated.limits, budget.limit());

    let max_connections = loaded.config.http.max_connections as usize;
    let status = ServerStatus::new(VERSION, &budget, max_connections, state.clone());
    let certificates = open_certificates(&loaded.config)?;
    #[cfg(feature = "standard")]
    let definitions = match &*loaded.config.queueing.load_definitions {
        "" => None,
        path => {
            Some(admin_http::Definitions::read(path.as_ref()).map_err(StartError::Definitions)?)
        }
    };

    let http_sockets = bind_http(loaded, certificates.as_ref())?;
    let bound = bind_protocols(loaded, &protocols)?;
    let addresses = plain_addresses(&bound, protocols.len());
    let plain_http = http_sockets.iter().find(|(_, certificates)| certificates.is_none());
    let http_address = plain_http.and_then(|(socket, _)| socket.address());
    let http_addresses = http_sockets.iter().filter_map(|(socket, certificates)| {
        Some((if certificates.is_some() { "https" } else { "http" }, socket.address()?))
    });
    let console_address = http_addresses.min_by_key(|(_, address)| address.ip().is_loopback());
    let runtime = serve_http(loaded, &status, http_sockets)?;
    let trusted_accounts = auth::TrustedAccounts::new(runtime.clone(), state.imports.clone());

    let server = Server {
        sources,
        loaded,
        validated,
        state,
        protocols,
        addresses,
        http_address,
        console_address,
        dev: None,
        budget,
        status,
        certificates,
        #[cfg(feature = "standard")]
        definitions,
        trusted_accounts,
        runtime,
        began,
        mode,
    };
    Ok((server, bound))
}

/// What a single node and a cluster node set up alike, before they open their storage.
struct Server<'a> {
    sources: &'a config::ConfigSources,
    /// The configuration at startup.
    loaded: &'a LoadedConfig,
    validated: ValidatedConfig,
    state: Arc<ServerState>,
    protocols: Arc<[Box<dyn Protocol>]>,
    /// The first unencrypted TCP address of each protocol.
    addresses: Vec<Option<SocketAddr>>,
    http_address: Option<SocketAddr>,
    /// The scheme and the address of the HTTP listener that other machines most likely reach.
    console_address: Option<(&'static str, SocketAddr)>,
    dev: Option<&'a DevOptions<'a>>,
    budget: Arc<MemoryBudget>,
    status: Arc<ServerStatus>,
    certificates: Option<Arc<CertificateStore>>,
    #[cfg(feature = "standard")]
    definitions: Option<admin_http::Definitions>,
    trusted_accounts: Arc<auth::TrustedAccounts>,
    /// The runtime of the HTTP handlers and the services.
    runtime: Handle,
    began: Instant,
    mode: Mode,
}

impl Server<'_> {
    /// Opens the storage, and serves clients until a signal asks for the shutdown.
    fn run(&self, bound: BoundSockets, signals: &mut Signals) -> Result<(), StartError> {
        let config = &self.loaded.config;
        self.trusted_accounts.load(&config.auth.operator_mode, &config.jetstream.domain)?;

        #[cfg(feature = "standard")]
        if config.cluster.is_enabled() {
            return cluster_node::run(self, bound, signals);
        }
        run_single_node(self, bound, signals)
    }

    fn named_addresses(&self) -> Addresses {
        let names = self.protocols.iter().map(|protocol| protocol.name());
        let all = names.zip(self.addresses.iter().copied()).chain([("http", self.http_address)]);
        all.filter_map(|(name, address)| Some((name, address?))).collect()
    }

    fn owns_process(&self) -> bool {
        self.mode != Mode::Embedded
    }

    /// Returns the settings of the workers. `instance` identifies the server in traces.
    fn settings(&self, node: Node, instance: &str) -> Result<Settings, StartError> {
        let config = &self.loaded.config;
        let endpoint = self.validated.otlp_endpoint.clone();
        let limits = Arc::<ConnectionLimits>::default();
        reload::apply_connection_limits(&limits, config, &node.limits);

        Ok(Settings {
            protocols: self.protocols.clone(),
            node: self.trusted_accounts.apply_to_node(node).into(),
            budget: self.budget.clone(),
            limits,
            port_connections: config.limits.max_connections_per_port.0.clone().into(),
            tls: tls::provider(self.certificates.clone()),
            tracer: tracer(endpoint, config.tracing.sample_ratio, instance)?,
            trusted_proxies: config.transport.trusted_proxies.0.clone().into(),
            stalled_max: driver::STALLED_MAX,
            purge_memory: allocator::purge_all_freed_memory,
            remote_login: config.security.requires_authentication(false),
            websocket: protocols::websocket_handshakes(&self.protocols, config),
            topics: self.validated.topics.clone(),
        })
    }

    /// Starts to dispatch the events of the in-process clients, and returns the components that
    /// outlive a kernel.
    fn node_services(
        &self,
        settings: &Settings,
        counters: Arc<Counters>,
        local_clients: Arc<LocalClients>,
        storage: LocalStorage,
    ) -> Arc<NodeServices> {
        let config = &self.loaded.config;
        let clients = local_clients.clone();
        self.runtime.spawn(async move { clients.run().await });

        let monitor = Arc::new(HealthMonitor::new(&config.node.name));
        let targets = ReloadTargets {
            monitor: monitor.clone(),
            node: settings.node.clone(),
            limits: settings.limits.clone(),
            certificates: self.certificates.clone(),
            trusted_accounts: self.trusted_accounts.clone(),
            imports: self.state.imports.clone(),
            #[cfg(feature = "standard")]
            allow_list: self.state.allow_list.clone(),
        };
        let sections = protocols::sections(&self.protocols);
        let manager =
            ConfigManager::new(self.sources.clone(), sections, self.loaded.clone(), targets);

        let console_dir = &config.http.console_dir;
        Arc::new(NodeServices {
            state: self.state.clone(),
            config: manager,
            storage,
            counters,
            local_clients,
            is_open_dev: self.dev.is_some_and(|dev| dev.administrator.is_none()),
            local_auth_required: config.security.requires_authentication(true),
            remote_auth_required: config.security.requires_authentication(false),
            budget: self.budget.clone(),
            protocols: self.protocols.iter().map(|protocol| protocol.name()).collect(),
            addresses: self.addresses.clone(),
            console_dir: if console_dir.is_empty() { None } else { Some(console_dir.into()) },
            trusted_proxies: settings.trusted_proxies.clone(),
            proxy_protocol_ports: config.transport.proxy_protocol_ports.0.clone(),
            session_idle_timeout: Duration::from_millis(config.http.session_idle_timeout.0),
            console_url: self.console_url(),
            monitor,
            certificates: self.certificates.clone(),
            tracer: settings.tracer.clone(),
        })
    }

    /// Returns the address of the console for the links in alarms, without a slash at its end.
    fn console_url(&self) -> String {
        let http = &self.loaded.config.http;
        if !http.public_url.is_empty() {
            return http.public_url.trim_end_matches('/').to_owned();
        }
        let Some((scheme, address)) = self.console_address else { return String::new() };

        let path = &http.path_prefix;
        if address.ip().is_unspecified() {
            format!("{scheme}://{}:{}{path}", node::os::process::host_name(), address.port())
        } else {
            format!("{scheme}://{address}{path}")
        }
    }

    /// Starts the health monitor. Dropping the result records that the server has shut down.
    fn start_monitor(
        &self,
        node: &NodeServices,
        has_lost_power: bool,
    ) -> Result<RunMarker, StartError> {
        let config = &self.loaded.config;
        let has_disk = config.cluster.has_storage() && config.data_dir.exists();
        let marker = RunMarker::create(&config.data_dir);
        let sources = MonitorSources {
            storage: node.storage.clone(),
            state: self.state.clone(),
            has_crashed: marker.was_left_behind,
            has_lost_power,
            budget: self.budget.clone(),
            data_dir: has_disk.then(|| config.data_dir.clone()),
            certificates: self.certificates.clone(),
            thresholds: config.alarms.clone(),
            write_delay: Duration::from_millis(config.sync.flush_interval.0)
                .max(config.storage.ack_write_interval()),
        };
        monitor::start(&node.monitor, sources)
            .map_err(system("failed to start the health monitor"))?;
        Ok(marker)
    }

    /// Starts the QUIC listeners.
    fn serve_quic(
        &self,
        bound: BoundSockets,
        workers: &Arc<dyn InjectConnection>,
    ) -> Result<(), StartError> {
        let certificates = self.certificates.as_ref();
        let threads = self.pool_threads();
        serve_quic(bound, &self.protocols, certificates, workers, &self.budget, threads)
    }

    /// Returns the number of threads for QUIC, and the number for Raft: one for two I/O workers.
    fn pool_threads(&self) -> u16 {
        self.validated.workers.div_ceil(2)
    }

    /// Reports that the server has started, and releases the memory that only startup needed.
    fn announce_started(&self) -> Result<(), StartError> {
        self.status.set_stage(Stage::Ready);
        let Mode::Program { purge_delay_ms } = self.mode else { return Ok(()) };

        let no_thread = || system("failed to start a background thread");
        systemd::ready();
        let watched = self.status.clone();
        systemd::start_watchdog(move || watched.stall_reason()).map_err(no_thread())?;
        code_pages::release_after_startup().map_err(no_thread())?;
        allocator::set_purge_delay(purge_delay_ms);
        Ok(())
    }

    /// Logs the line that tests and scripts wait for.
    fn log_ready(&self) {
        tracing::info!("ready in {} ms", self.began.elapsed().as_millis());
    }
}

/// Runs a server that opens one kernel on its own storage engine.
fn run_single_node(
    server: &Server<'_>,
    bound: BoundSockets,
    signals: &mut Signals,
) -> Result<(), StartError> {
    let config = &server.loaded.config;
    let validated = &server.validated;
    let engine = engines::open(config, Some(&server.state))?;
    let has_lost_power = engines::note_power_loss(&*engine);
    #[cfg(feature = "standard")]
    prepare_engine(&*engine, config)?;
    if let Some(user) = server.dev.and_then(|dev| dev.administrator.as_ref()) {
        broker::put_first_user(&*engine, user)?;
    }
    if server.owns_process() {
        let clock = engine.clone();
        driver::set_wall_clock(move || clock.wall_ms());
    }

    let (polls, worker_queues) = driver::worker_queues(validated.workers)
        .map_err(system("failed to create the event loops"))?;
    let cluster_id = broker::cluster_id(&*engine, random_bytes()?)?;
    let settings =
        server.settings(reload::node(config, validated, cluster_id.clone()), &cluster_id)?;
    let slot = KernelSlot::new(worker_queues.clone(), validated.workers, ShardId::META);
    let kernel = Kernel::recover(server, &slot, ShardId::META, &settings, engine.clone())?;

    // With a definitions file, check only after its import, because it can create the first users.
    if config.queueing.load_definitions.is_empty() {
        check_users(server, &kernel)?;
    }

    let dispatchers = (0..validated.workers).map(|worker| slot.dispatcher(worker)).collect();
    let (listeners, quic_sockets) = listen(bound)?;
    let local_clients = LocalClients::new(&slot, worker_queues.clone());
    let running = kernel.start_services(server, &local_clients, &server.runtime)?;
    let driver = Driver::serve(settings.clone(), (polls, worker_queues), dispatchers, listeners)
        .map_err(system("failed to start the I/O threads"))?;

    let storage = LocalStorage::Engine(engine.clone());
    let node = server.node_services(&settings, driver.counters(), local_clients, storage);
    #[cfg(feature = "standard")]
    let mq9 = running.mq9.clone();
    let clients = node.local_clients.clone();
    kernel.serve(server, &node, &server.status, clients, running, &driver.injector())?;

    #[cfg(feature = "standard")]
    if let Some(definitions) = server.definitions.clone() {
        let import = server.runtime.spawn(definitions.import(server.status.clone()));
        // The import logs the objects that it leaves out. They prevent the start only for tests,
        // because nobody reads that log.
        let rejected = server.runtime.block_on(import).unwrap_or_default();
        if rejected > 0 && server.dev.is_some() {
            return Err(StartError::RejectedDefinitions(rejected));
        }
        check_users(server, &kernel)?;
    }

    // Accept clients only after the import, so that no message is confirmed while its binding is
    // still missing.
    driver.start_accepting();
    server.serve_quic(quic_sockets, &driver.injector())?;
    let _marker = server.start_monitor(&node, has_lost_power)?;
    admin_http::report_alarms(&server.status, &server.runtime);
    #[cfg(feature = "standard")]
    {
        // The other protocols and the admin API are available meanwhile.
        server.status.set_stage(Stage::Ready);
        server.runtime.block_on(mq9.loaded());
    }
    server.announce_started()?;
    server.log_ready();
    if let Some(dev) = server.dev {
        (dev.on_ready)(&server.named_addresses())
            .map_err(system("failed to complete the start"))?;
    }

    let audit = || audit_reload(&kernel);
    wait_for_shutdown(signals, &node.config, &server.status, &config.node, &driver, &audit);

    systemd::stopping();
    kernel.tenants.stop_staging();
    driver.drain();
    admin_http::flush_history(&server.status);
    kernel.tenants.flush(read_clocks());
    engine.close();
    tracing::info!("shutdown complete");
    Ok(())
}

/// Fails if some clients must log in, but no user exists.
fn check_users(server: &Server<'_>, kernel: &Kernel) -> Result<(), StartError> {
    let has_users = kernel.auth.has_users(&kernel.tenants.first().policy());
    let security = &server.loaded.config.security;
    check_authentication(security, &server.validated, Some(has_users))?;

    let remedy = match server.dev {
        Some(dev) if dev.administrator.is_none() => {
            "; set ROBUST_DEV_ADMIN_PASSWORD to require them"
        }
        None if !has_users => " until a user exists; create one with `robust-ctl setup`",
        Some(_) | None => return Ok(()),
    };
    if !security.requires_authentication(false) {
        tracing::warn!(
            "the admin API, the management API and the schema registry accept remote requests \
             without credentials{remedy}"
        );
    }
    Ok(())
}

/// Records in the audit log that a signal has reloaded the configuration.
fn audit_reload(kernel: &Kernel) {
    let actor = "$signal".into();
    let action = "reload configuration".to_owned();
    let event = broker::AuditEvent::done(&actor, read_clocks().unix_ms, action);
    kernel.tenants.first().record_audit(event);
}

/// The bound sockets of the protocols.
type BoundSockets = Vec<(ListenerInfo, BoundSocket)>;

/// Starts listening on the stream sockets. Returns their listeners, and the sockets for QUIC.
fn listen(bound: BoundSockets) -> Result<(Vec<Listener>, BoundSockets), BindError> {
    let (datagrams, streams): (BoundSockets, BoundSockets) =
        bound.into_iter().partition(|(_, socket)| socket.transport().is_quic());

    let mut listeners = Vec::new();
    for (info, socket) in streams {
        let is_optional = socket.is_optional;
        match socket.listen() {
            Ok(socket) => listeners.push(Listener { socket, info }),
            Err(error) if is_optional && error.is_in_use() => warn_in_use(&error),
            Err(error) => return Err(error),
        }
    }
    Ok((listeners, datagrams))
}

fn warn_in_use(error: &BindError) {
    tracing::warn!("{error}; starting without this listener");
}

/// Logs the version, the data directory and the warnings about the configuration.
fn log_startup(loaded: &LoadedConfig) {
    let configured = &loaded.config.data_dir;
    let data_dir = std::path::absolute(configured).unwrap_or_else(|_| configured.clone());
    if loaded.config.cluster.has_storage() {
        tracing::info!("starting robust-server {VERSION}, data directory {}", data_dir.display());
    } else {
        tracing::info!("starting robust-server {VERSION} as a broker node without storage");
    }
    if loaded.config.storage.engine == EngineKind::Memory {
        tracing::info!("storage.engine is \"memory\": messages and users are lost at shutdown");
    } else if !loaded.config.has_tier() {
        let streams = loaded.config.streams.iter().map(|table| &table.values);
        for stream in streams.filter(|stream| stream.can_fill_disk()) {
            tracing::warn!(
                "stream {} grows until the disk is full; set its max_age or max_bytes",
                stream.name
            );
        }
    }
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
}

/// Waits for a shutdown signal, and for the end of lame duck mode if that signal starts it. SIGHUP
/// reloads the configuration and certificates meanwhile.
fn wait_for_shutdown<C: Send>(
    signals: &mut Signals,
    manager: &ConfigManager,
    status: &ServerStatus,
    node: &config::NodeConfig,
    driver: &Driver<C>,
    audit_reload: &dyn Fn(),
) {
    let reload = || {
        // The manager logs its errors.
        if manager.reload().is_ok() {
            audit_reload();
        }
    };
    let signal = loop {
        let received = signals.forever().next();
        if received != Some(SIGHUP) {
            break received;
        }
        reload();
    };

    status.set_stage(Stage::Draining);
    let starts_lame_duck =
        signal == Some(SIGUSR2) || (signal == Some(SIGTERM) && node.lame_duck_on_sigterm);
    if starts_lame_duck {
        // Lame duck mode disconnects the clients gradually. Another shutdown signal ends it early.
        let is_interrupted = || has_pending_shutdown(signals, &reload);
        let disconnect = |fraction| driver.lame_duck(fraction);
        lame_duck::run(node, &driver.counters(), disconnect, is_interrupted);
    }
    tracing::info!(signal, "shutting down");
}

/// Handles the signals that have arrived in lame duck mode. Returns `true` if one ends that mode.
fn has_pending_shutdown(signals: &mut Signals, reload: &dyn Fn()) -> bool {
    for signal in signals.pending() {
        match signal {
            SIGHUP => reload(),
            // This signal asks for the mode that is already active.
            SIGUSR2 => {}
            _ => return true,
        }
    }
    false
}

/// Aborts the transactions that can have lost records, and rejects the data of a cluster.
#[cfg(feature = "standard")]
fn prepare_engine(engine: &dyn storage::Engine, config: &Config) -> Result<(), StartError> {
    let fenced = protocols::fence_after_damage(engine).and_then(|()| {
        protocols::fence_in_copy(engine, node::registry::object_storage::directory_id(config))
    });
    if let Err(error) = fenced {
        // The server must start on a full disk, so that an operator can delete data.
        tracing::error!(
            "failed to abort the transactions that can have lost records: {error}; abort them with \
             `robust-ctl transaction abort`"
        );
    }

    if cluster::has_data_shards(engine) {
        return Err(StartError::Cluster(format!(
            "data directory {}: it has the shards of a cluster, which a single node \
             cannot serve; add [cluster] to the configuration and run `robust-ctl cluster init`",
            config.data_dir.display()
        )));
    }
    Ok(())
}

/// Starts the tracer if an OTLP endpoint is configured.
fn tracer(
    endpoint: Option<Endpoint>,
    ratio: f64,
    cluster_id: &str,
) -> Result<Option<Arc<Tracer>>, StartError> {
    let Some(endpoint) = endpoint else { return Ok(None) };
    let seed =
        getrandom::u64().map_err(io::Error::other).map_err(system("failed to get random bytes"))?;
    let tracer = Tracer::start(endpoint, ratio, seed, VERSION, cluster_id.to_owned());
    tracer.map(Some).map_err(system("failed to start the trace exporter"))
}

/// Loads the TLS certificates, if any are configured, and starts watching their files.
fn open_certificates(config: &Config) -> Result<Option<Arc<CertificateStore>>, StartError> {
    let ports: Vec<_> = config.customized_ports().map(|port| (port, config.tls_of(port))).collect();
    if config.tls.certificates.is_empty()
        && ports.iter().all(|(_, tls)| tls.certificates.is_empty())
    {
        return Ok(None);
    }
    let certificates = CertificateStore::open(&config.tls, ports)?;
    certificates.watch().map_err(system("failed to start the certificate watcher"))?;
    Ok(Some(certificates))
}

/// Logs which listeners allow anonymous clients. Fails if a listener requires authentication and no
/// user exists. `has_users` is `None` while the users are unknown.
fn check_authentication(
    security: &SecurityConfig,
    validated: &ValidatedConfig,
    has_users: Option<bool>,
) -> Result<(), StartError> {
    let lacks_users = has_users == Some(false);
    let local_auth_required = security.requires_authentication(true);
    let remote_auth_required = security.requires_authentication(false);

    if lacks_users && local_auth_required {
        return Err(StartError::NoUsers {
            reason: "security.anonymous is \"never\"".to_owned(),
            alternative: "allow anonymous local clients with security.anonymous = \"loopback\"",
        });
    }
    if !local_auth_required && validated.has_local_listener {
        let notice = "a listener that is bound to a loopback address allows anonymous connections; \
                      set security.anonymous = \"never\" to require authentication there too";
        // An operator who has created users expects their permissions to apply.
        if has_users == Some(true) {
            tracing::warn!("{notice}");
        } else {
            tracing::info!("{notice}");
        }
    }

    for (address, encrypted) in &validated.remote {
        if !remote_auth_required {
            tracing::warn!("listener {address} allows anonymous remote connections");
        } else if lacks_users {
            return Err(StartError::NoUsers {
                reason: format!("listener {address} accepts remote connections"),
                alternative: "allow anonymous remote clients with \
                     security.allow_remote_without_authentication = true",
            });
        }
        if !encrypted {
            tracing::warn!(
                "listener {address} is not encrypted; credentials and messages are sent in \
                 plain text"
            );
        }
    }
    Ok(())
}

/// An HTTP socket, with its certificates if it uses TLS.
type HttpSocket = (BoundSocket, Option<Arc<CertificateStore>>);

/// Binds the HTTP listeners.
fn bind_http(
    loaded: &LoadedConfig,
    certificates: Option<&Arc<CertificateStore>>,
) -> Result<Vec<HttpSocket>, BindError> {
    let config = &loaded.config;
    let mut http_sockets = Vec::new();
    for (transport, addresses) in
        [(Transport::Plain, &config.http.listen), (Transport::Tls, &config.http.tls_listen)]
    {
        for socket in bind(loaded, "http", transport, &addresses.clone().into())? {
            let certificates = if transport.is_encrypted() { certificates.cloned() } else { None };
            http_sockets.push((socket, certificates));
        }
    }
    Ok(http_sockets)
}

/// Starts the HTTP server and returns its runtime.
fn serve_http(
    loaded: &LoadedConfig,
    status: &Arc<ServerStatus>,
    sockets: Vec<HttpSocket>,
) -> Result<Handle, StartError> {
    let listen = |(socket, certificates): HttpSocket| Ok((socket.listen()?.into(), certificates));
    let mut sockets = sockets.into_iter().map(listen).collect::<Result<Vec<_>, BindError>>()?;
    let more = management_port::listen(loaded);
    let more = more.map_err(system("failed to listen on http.management_port"))?;
    sockets.extend(more.into_iter().map(|socket| (socket, None)));
    admin_http::serve(status.clone(), sockets, &loaded.config)
        .map_err(system("failed to start the HTTP server"))
}

/// Binds the listeners of all protocols. A node without the role `broker` has none.
fn bind_protocols(
    loaded: &LoadedConfig,
    protocols: &[Box<dyn Protocol>],
) -> Result<Vec<(ListenerInfo, BoundSocket)>, BindError> {
    let mut bound = Vec::new();
    if !loaded.config.cluster.has_role("broker") {
        return Ok(bound);
    }

    for config::ProtocolListener { protocol: index, transport, endpoints } in
        loaded.config.listeners()
    {
        let Some(protocol) = protocols.get(index) else { continue };
        for socket in bind(loaded, protocol.name(), transport, endpoints)? {
            bound.push((listener_info(&loaded.config, index, &socket), socket));
        }
    }

    // RocketMQ clients also use a second port (the VIP channel) near the main one.
    for (main, second) in protocols::companion_addresses(&loaded.config) {
        let main_listener = bound.iter().find(|(_, socket)| socket.address() == Some(main));
        // The first address can have been skipped, for example because its port is in use.
        let Some((main_info, main_socket)) = main_listener else { continue };

        // The second address has the settings and the limits of the first one.
        let info = *main_info;
        let transport = main_socket.transport();
        let Some(protocol) = protocols.get(info.protocol) else { continue };
        let name = format!("{} (second port)", protocol.name());
        match bind::bind(&name, transport, &config::Endpoint::Ip(second)) {
            Ok(mut socket) => {
                socket.is_optional = true;
                bound.push((info, socket));
            }
            Err(_) => tracing::warn!("{name}: cannot listen on {second}; starting without it"),
        }
    }
    Ok(bound)
}

/// Returns the first unencrypted TCP address of each protocol.
fn plain_addresses(
    bound: &[(ListenerInfo, BoundSocket)],
    protocols: usize,
) -> Vec<Option<SocketAddr>> {
    let address = |protocol| {
        let is_plain = |socket: &BoundSocket| socket.transport() == Transport::Plain;
        bound
            .iter()
            .filter(|(info, socket)| info.protocol == protocol && is_plain(socket))
            .find_map(|(_, socket)| socket.address())
    };
    (0..protocols).map(address).collect()
}

/// Starts the QUIC listeners.
#[cfg(feature = "standard")]
fn serve_quic(
    bound: Vec<(ListenerInfo, BoundSocket)>,
    protocols: &[Box<dyn Protocol>],
    certificates: Option<&Arc<CertificateStore>>,
    workers: &Arc<dyn InjectConnection>,
    budget: &Arc<MemoryBudget>,
    threads: u16,
) -> Result<(), StartError> {
    let Some(certificates) = certificates else { return Ok(()) };
    let mut listeners = Vec::new();
    for (info, socket) in bound {
        let alpn = protocols.get(info.protocol).and_then(|protocol| protocol.alpn());
        let socket = socket.listen()?.into();
        listeners.push(quic::QuicListener { socket, info, alpn: alpn.unwrap_or_default() });
    }
    quic::serve(listeners, certificates, workers, budget, threads)
        .map_err(system("failed to start the QUIC listeners"))
}

/// Does nothing, because this build cannot configure QUIC listeners.
#[cfg(not(feature = "standard"))]
fn serve_quic(
    _: Vec<(ListenerInfo, BoundSocket)>,
    _: &[Box<dyn Protocol>],
    _: Option<&Arc<CertificateStore>>,
    _: &Arc<dyn InjectConnection>,
    _: &Arc<MemoryBudget>,
    _: u16,
) -> Result<(), StartError> {
    Ok(())
}

/// Returns the attributes that the driver needs for a listener's connections.
fn listener_info(config: &Config, protocol: usize, socket: &BoundSocket) -> ListenerInfo {
    let proxied = &config.transport.proxy_protocol_ports.0;
    let port = socket.port().unwrap_or_default();
    ListenerInfo {
        protocol,
        encrypted: socket.transport().is_encrypted() && !socket.transport().is_quic(),
        websocket: socket.transport().is_websocket(),
        proxied: !socket.transport().is_quic()
            && socket.port().is_some_and(|port| proxied.contains(&port)),
        requires_auth: config.security.requires_authentication(socket.is_local())
            || !config.login_methods(port).allows(security::LoginMethod::Anonymous),
        admission: Admission { port, over_limit: false },
    }
}

/// Binds the addresses of one listener key. A default address that the host does not have, such as
/// `[::1]` without IPv6, is skipped.
fn bind(
    loaded: &LoadedConfig,
    section: &str,
    transport: Transport,
    Endpoints(endpoints): &Endpoints,
) -> Result<Vec<BoundSocket>, BindError> {
    let key = format!("{section}.{}", transport.key());
    let source = loaded.source(&key);
    let is_optional = loaded.has_default_port(&key) && protocols::has_optional_port(section);

    let mut bound = Vec::new();
    for endpoint in endpoints {
        match bind::bind(section, transport, endpoint) {
            Ok(mut socket) => {
                socket.is_optional = is_optional;
                bound.push(socket);
            }
            Err(error) if is_optional && error.is_in_use() => warn_in_use(&error),
            Err(error) if source == ValueSource::Default && error.is_address_unavailable() => {
                tracing::info!("{error}; skipping this default address");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(bound)
}

/// Returns bytes from the operating system's generator.
fn random_bytes<const N: usize>() -> Result<[u8; N], StartError> {
    let mut bytes = [0; N];
    let filled = getrandom::fill(&mut bytes).map_err(io::Error::other);
    filled.map(|()| bytes).map_err(system("failed to get random bytes"))
}
