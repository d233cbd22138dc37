//! `robust-server start`: the startup and shutdown sequences.
//!
//! ```text
//!  startup   bind ports -> serve HTTP (not ready) -> open engine -> brokers -> workers -> ready
//!  SIGHUP    reload the configuration and certificates
//!  SIGUSR2   not ready -> refuse connections -> disconnect clients gradually -> shutdown
//!  shutdown  not ready -> notify clients and close connections -> close engine
//! ```

use std::ffi::c_long;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use broker::{
    Authenticator, BrokerHost, BrokerOptions, DefaultStream, OptionsFactory, Protocols, Tenants,
};
use driver::otel::{Endpoint, Tracer};
use driver::{
    Admission, ConnectionLimits, Driver, InjectConnection, Listener, ListenerInfo, LocalClients,
    Settings, read_clocks,
};
use model::budget::MemoryBudget;
use protocol::{CurrentNode, Node, Protocol, Seed, StreamDeclaration};
use service::{ServiceContext, ServiceRegistry};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR2};
use signal_hook::iterator::Signals;
use tokio::runtime::Handle;

use crate::auth::{self, AuthService};
use crate::config::{
    self, Config, Endpoints, EngineKind, LoadedConfig, SecurityConfig, TlsConfig, Transport,
    ValidatedConfig, ValueSource,
};
use crate::http::{self, ServerStatus, Services, Stage};
use crate::lame_duck;
use crate::monitor::{self, HealthMonitor, MonitorSources};
use crate::net::bind::{self, BindError, BoundSocket};
#[cfg(feature = "quic")]
use crate::net::quic;
use crate::net::tls::{self, CertificateStore};
use crate::os::{VERSION, allocator, code_pages, process, systemd};
use crate::registry::services::{RunningServices, ServiceStartError};
use crate::registry::{engines, protocols};
use crate::reload::{self, ConfigManager, ReloadTargets};
use crate::sys_topics;

/// The reason why the server cannot start. It is displayed on one line.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A listener cannot be bound.
    #[error(transparent)]
    Listen(#[from] BindError),
    /// The TLS certificates are invalid.
    #[error(transparent)]
    Tls(#[from] tls::TlsConfigError),
    /// The storage engine cannot be opened.
    #[error(transparent)]
    Engine(#[from] engines::EngineOpenError),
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
                *filter = crate::spelling::escape(filter);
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
    (sources, loaded): (&config::ConfigSources, &LoadedConfig),
    mut validated: ValidatedConfig,
    began: Instant,
) -> Result<(), StartError> {
    let purge_delay_ms = allocator::set_purge_delay(0);
    // Register the handlers before any other thread exists that could receive a signal.
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGUSR2])
        .map_err(system("failed to register signal handlers"))?;
    log_startup(loaded);
    let protocols: Arc<[Box<dyn Protocol>]> = protocols::all().into();
    #[cfg(feature = "leafnode")]
    crate::links::configure(&loaded.config);
    let budget = Arc::new(MemoryBudget::new(reload::budget_bytes(&loaded.config)));
    let status = ServerStatus::new(VERSION, &budget);
    let certificates = open_certificates(&loaded.config.tls)?;
    let config = &loaded.config;
    let http_sockets = bind_http(loaded, certificates.as_ref())?;
    let bound = bind_protocols(loaded, &protocols)?;
    let plain_ports = plain_ports(&bound, protocols.len());
    let http_runtime = serve_http(&status, http_sockets)?;

    let engine = open_engine(config)?;
    loaded.fit_to_budget(&mut validated.limits, budget.limit());
    let (polls, mailboxes) =
        driver::mailboxes(validated.workers).map_err(system("failed to create the event loops"))?;
    let node = node(loaded, &validated, &*engine)?;
    let cluster_id = node.cluster_id.clone();
    let auth = start_auth(&*engine, &loaded.config)?;
    let seed = random_seed()?;
    let tracer = tracer(validated.otlp_endpoint, loaded.config.tracing.sample_ratio, &cluster_id)?;
    let limits = Arc::<ConnectionLimits>::default();
    reload::apply_connection_limits(&limits, &loaded.config, &node.limits);
    let node = CurrentNode::from(node);
    let settings = Settings {
        protocols: protocols.clone(),
        node: node.clone(),
        budget: budget.clone(),
        limits: limits.clone(),
        port_connections: loaded.config.limits.max_connections_per_port.0.clone().into(),
        tls: certificates.clone().map(|certificates| Arc::new(move || certificates.server()) as _),
        tracer: tracer.clone(),
        trusted_proxies: config.transport.trusted_proxies.0.clone().into(),
        stalled_max: driver::STALLED_MAX,
        remote_login: config.security.requires_authentication(false),
        websocket: protocols::websocket_handshakes(&protocols, &config.transport),
        topics: validated.topics.clone(),
    };
    let registry = Arc::<ServiceRegistry>::default();
    let callbacks = (seed, auth.clone(), registry.clone());
    let factory = options(callbacks, settings.clone(), loaded, validated.streams);
    let (workers, ports) = (validated.workers, config.security.port_tenants.0.clone());
    let host = BrokerHost::new(mailboxes.clone(), workers);
    let tenants = host.open(engine.clone(), ports, factory)?;
    let has_users = auth.has_users(&tenants.first().policy());
    check_authentication(&loaded.config.security, &validated.remote, has_users)?;
    let dispatchers = (0..validated.workers).map(|worker| host.dispatcher(worker)).collect();
    let (listeners, datagrams) = listen(bound)?;
    let local_clients = LocalClients::new(&host, mailboxes.clone());
    let context = ServiceContext::new(local_clients.clone(), tenants.clone(), http_runtime.clone());
    let running = RunningServices::start(context.clone(), config)?;
    registry.start(context, running.callable());
    let driver = Driver::serve(settings, (polls, mailboxes), dispatchers, listeners)
        .map_err(system("failed to start the I/O threads"))?;
    serve_quic(datagrams, &protocols, certificates.as_ref(), &driver.injector(), &budget)?;
    #[cfg(feature = "leafnode")]
    crate::links::connect(config, &running.context, &protocols, &driver.injector())?;
    let monitor = start_monitor(config, &engine, &tenants, &budget, certificates.clone())?;
    let targets = ReloadTargets {
        tenants: tenants.clone(),
        monitor: monitor.clone(),
        node,
        limits,
        certificates: certificates.clone(),
    };
    let sections = protocols::sections(&protocols);
    let manager = ConfigManager::new(sources.clone(), sections, loaded.clone(), targets);
    status.set_services(Services {
        config: manager.clone(),
        auth,
        broker: tenants.first().clone(),
        tenants: tenants.clone(),
        engine: engine.clone(),
        counters: driver.counters(),
        local_clients,
        running,
        local_auth_required: loaded.config.security.requires_authentication(true),
        remote_auth_required: loaded.config.security.requires_authentication(false),
        budget,
        protocols: protocols.iter().map(|protocol| protocol.name()).collect(),
        ports: plain_ports,
        console_dir: Some(&config.console_dir).filter(|dir| !dir.is_empty()).map(Into::into),
        session_idle_timeout: Duration::from_millis(config.session_idle_timeout.0),
        cluster_id,
        monitor,
        certificates: certificates.clone(),
        tracer,
    });
    if let Some(interval) = config.clients.sys_interval() {
        http_runtime.spawn(sys_topics::publish(status.clone(), interval));
    }
    announce_ready(&status, began, purge_delay_ms)?;
    wait_for_shutdown(&mut signals, &manager, &status, &config.node, &driver);
    shut_down(driver, &tenants, &*engine);
    Ok(())
}

/// Disconnects the clients, stores the remaining state and closes the engine.
fn shut_down<C: Send>(driver: Driver<C>, tenants: &Tenants, engine: &dyn storage::Engine) {
    systemd::stopping();
    driver.drain();
    tenants.flush(read_clocks());
    engine.close();
    tracing::info!("shutdown complete");
}

/// The bound sockets of the protocols.
type BoundSockets = Vec<(ListenerInfo, BoundSocket)>;

/// Starts listening on the stream sockets. Returns their listeners, and the sockets for QUIC.
fn listen(bound: BoundSockets) -> Result<(Vec<Listener>, BoundSockets), BindError> {
    let (datagrams, streams): (BoundSockets, BoundSockets) =
        bound.into_iter().partition(|(_, socket)| socket.transport().is_quic());
    let listener =
        |(info, socket): (_, BoundSocket)| Ok(Listener { socket: socket.listen()?, info });
    Ok((streams.into_iter().map(listener).collect::<Result<_, BindError>>()?, datagrams))
}

/// Logs the version, the data directory and the warnings about the configuration.
fn log_startup(loaded: &LoadedConfig) {
    let configured = &loaded.config.data_dir;
    let data_dir = std::path::absolute(configured).unwrap_or_else(|_| configured.clone());
    tracing::info!("starting robust-server {VERSION}, data directory {}", data_dir.display());
    if loaded.config.storage.engine == EngineKind::Memory {
        tracing::info!("storage.engine is \"memory\": messages and users are lost at shutdown");
    }
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
}

/// Reports readiness and releases the memory that only startup needed.
fn announce_ready(
    status: &Arc<ServerStatus>,
    began: Instant,
    purge_delay_ms: c_long,
) -> Result<(), StartError> {
    let no_thread = || system("failed to start a background thread");
    status.set_stage(Stage::Ready);
    systemd::ready();
    let watched = status.clone();
    systemd::start_watchdog(move || watched.stall_reason()).map_err(no_thread())?;
    tracing::info!("ready in {} ms", began.elapsed().as_millis());
    code_pages::release_after_startup().map_err(no_thread())?;
    allocator::set_purge_delay(purge_delay_ms);
    Ok(())
}

/// Waits for a shutdown signal, and for the end of lame duck mode if that signal is SIGUSR2. SIGHUP
/// reloads the configuration and certificates meanwhile.
fn wait_for_shutdown<C: Send>(
    signals: &mut Signals,
    manager: &ConfigManager,
    status: &ServerStatus,
    node: &config::NodeConfig,
    driver: &Driver<C>,
) {
    let is_shutdown = |signal: &i32| {
        if *signal == SIGHUP {
            // `reload` logs its errors.
            let _ = manager.reload();
        }
        *signal != SIGHUP
    };
    let signal = signals.forever().find(is_shutdown);
    status.set_stage(Stage::Draining);
    if signal == Some(SIGUSR2) {
        let is_interrupted = || signals.pending().filter(is_shutdown).any(|next| next != SIGUSR2);
        let disconnect = |fraction| driver.lame_duck(fraction);
        lame_duck::run(node, &driver.counters(), disconnect, is_interrupted);
    }
    tracing::info!(signal, "shutting down");
}

/// Opens the storage engine, and makes the time that it trusts the wall clock of the process.
fn open_engine(config: &Config) -> Result<Arc<dyn storage::Engine>, StartError> {
    let engine = engines::open(config)?;
    let clock = engine.clone();
    driver::set_wall_clock(move || clock.wall_ms());
    Ok(engine)
}

/// Returns the settings of the default stream. A size that the operator has not chosen is reduced
/// to a quarter of the disk, which leaves room for the WAL, merges and other streams.
fn default_stream(loaded: &LoadedConfig) -> DefaultStream {
    let keys = &loaded.config.default_stream;
    let disk = process::disk(&loaded.config.data_dir).filter(|(_, size)| *size > 0);
    let fitting = disk.filter(|_| !loaded.source("default_stream.max_bytes").is_chosen());
    let fitting = fitting.map_or(u64::MAX, |(_, size)| size / 4);
    DefaultStream {
        partitions: keys.partitions,
        max_age_ms: keys.max_age.0.map(|span| span.0),
        max_bytes: keys.max_bytes.0.map(|size| size.0.min(fitting)),
        durability: keys.durability,
    }
}

/// Starts the health monitor.
fn start_monitor(
    config: &Config,
    engine: &Arc<dyn storage::Engine>,
    tenants: &Arc<Tenants>,
    budget: &Arc<MemoryBudget>,
    certificates: Option<Arc<CertificateStore>>,
) -> Result<Arc<HealthMonitor>, StartError> {
    let sources = MonitorSources {
        engine: engine.clone(),
        tenants: tenants.clone(),
        budget: budget.clone(),
        data_dir: config.data_dir.exists().then(|| config.data_dir.clone()),
        certificates,
        thresholds: config.alarms.thresholds(),
    };
    monitor::start(sources).map_err(system("failed to start the health monitor"))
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
    let tracer = Tracer::start(endpoint, ratio, seed, (VERSION, cluster_id.to_owned()));
    tracer.map(Some).map_err(system("failed to start the trace exporter"))
}

/// Loads the TLS certificates, if any are configured, and starts watching their files.
fn open_certificates(keys: &TlsConfig) -> Result<Option<Arc<CertificateStore>>, StartError> {
    if keys.certificates.is_empty() {
        return Ok(None);
    }
    let certificates = CertificateStore::open(keys)?;
    certificates.watch().map_err(system("failed to start the certificate watcher"))?;
    Ok(Some(certificates))
}

/// Returns a seed from the operating system's generator.
fn random_seed() -> Result<Seed, StartError> {
    let mut seed = Seed([0; 32]);
    getrandom::fill(&mut seed.0)
        .map_err(io::Error::other)
        .map_err(system("failed to get random bytes"))?;
    Ok(seed)
}

/// Returns a function that builds the options of each tenant's broker.
fn options(
    (seed, auth, services): (Seed, Arc<AuthService>, Arc<ServiceRegistry>),
    settings: Settings,
    loaded: &LoadedConfig,
    streams: Vec<StreamDeclaration>,
) -> OptionsFactory {
    let (config, default_stream) = (&loaded.config, default_stream(loaded));
    let (audit, quota) = (config.audit.bounds(), config.quota.quota());
    let (shared_subscriptions, retained) =
        (config.shared_subscriptions.to_broker_config(), config.retained.bounds());
    // The broker and the coordinators of each tenant get independent seeds.
    let seeds = AtomicU64::new(0);
    Box::new(move || {
        let next_seed = || seed.derive(seeds.fetch_add(1, Ordering::Relaxed));
        let Settings { protocols, node, budget, .. } = &settings;
        BrokerOptions {
            node: node.clone(),
            seed: next_seed(),
            default_stream,
            streams: streams.clone(),
            protocols: Protocols(protocols.clone()),
            builtins: protocols.iter().flat_map(|protocol| protocol.builtins()).collect(),
            coordinators: protocols
                .iter()
                .flat_map(|protocol| protocol.coordinators(next_seed()))
                .collect(),
            authenticator: Some(auth.clone()),
            services: Some(services.clone()),
            audit,
            quota,
            shared_subscriptions,
            retained,
            tenant: Arc::default(),
            budget: budget.clone(),
            now: read_clocks(),
        }
    })
}

/// Starts the authentication service.
fn start_auth(
    engine: &dyn storage::Engine,
    config: &Config,
) -> Result<Arc<AuthService>, StartError> {
    let mut fresh = [0; 32];
    getrandom::fill(&mut fresh)
        .map_err(io::Error::other)
        .map_err(system("failed to get random bytes"))?;
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let secret = broker::node_secret(engine, fresh)?;
    Ok(AuthService::start(cores, secret, &config.security, &config.auth)?)
}

/// Logs which listeners allow anonymous clients. Fails if a listener requires authentication and no
/// user exists.
fn check_authentication(
    security: &SecurityConfig,
    remote: &[(String, bool)],
    has_users: bool,
) -> Result<(), StartError> {
    if !has_users && security.requires_authentication(true) {
        return Err(StartError::NoUsers {
            reason: "security.anonymous is \"never\"".to_owned(),
            alternative: "allow anonymous local clients with security.anonymous = \"loopback\"",
        });
    }
    if !security.requires_authentication(true) {
        tracing::info!(
            "loopback listeners allow anonymous connections; set security.anonymous = \
                 \"never\" to require authentication"
        );
    }
    for (address, encrypted) in remote {
        if !security.requires_authentication(false) {
            tracing::warn!("listener {address} allows anonymous remote connections");
        } else if !has_users {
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
        [(Transport::Plain, &config.http), (Transport::Tls, &config.http_tls)]
    {
        for socket in bind(loaded, "http", transport, &addresses.clone().into())? {
            http_sockets.push((socket, certificates.filter(|_| transport.is_encrypted()).cloned()));
        }
    }
    Ok(http_sockets)
}

/// Starts the HTTP server and returns its runtime.
fn serve_http(status: &Arc<ServerStatus>, sockets: Vec<HttpSocket>) -> Result<Handle, StartError> {
    let listen = |(socket, certificates): HttpSocket| Ok((socket.listen()?.into(), certificates));
    let sockets = sockets.into_iter().map(listen).collect::<Result<_, BindError>>()?;
    http::serve(status.clone(), sockets).map_err(system("failed to start the HTTP server"))
}

/// Binds the listeners of all protocols.
fn bind_protocols(
    loaded: &LoadedConfig,
    protocols: &[Box<dyn Protocol>],
) -> Result<Vec<(ListenerInfo, BoundSocket)>, BindError> {
    let mut bound = Vec::new();
    for (index, transport, endpoints) in loaded.config.listeners() {
        let Some(protocol) = protocols.get(index) else { continue };
        for socket in bind(loaded, protocol.name(), transport, endpoints)? {
            bound.push((listener_info(&loaded.config, index, &socket), socket));
        }
    }
    Ok(bound)
}

/// Returns the first unencrypted TCP port of each protocol.
fn plain_ports(bound: &[(ListenerInfo, BoundSocket)], protocols: usize) -> Vec<Option<u16>> {
    let port = |protocol| {
        let own = bound.iter().filter(|(info, _)| info.protocol == protocol);
        own.filter(|(_, one)| one.transport() == Transport::Plain).find_map(|(_, one)| one.port())
    };
    (0..protocols).map(port).collect()
}

/// Starts the QUIC listeners.
#[cfg(feature = "quic")]
fn serve_quic(
    bound: Vec<(ListenerInfo, BoundSocket)>,
    protocols: &[Box<dyn Protocol>],
    certificates: Option<&Arc<CertificateStore>>,
    workers: &Arc<dyn InjectConnection>,
    budget: &Arc<MemoryBudget>,
) -> Result<(), StartError> {
    let Some(certificates) = certificates else { return Ok(()) };
    let mut listeners = Vec::new();
    for (info, socket) in bound {
        let alpn = protocols.get(info.protocol).and_then(|protocol| protocol.alpn());
        let socket = socket.listen()?.into();
        listeners.push(quic::QuicListener { socket, info, alpn: alpn.unwrap_or_default() });
    }
    quic::serve(listeners, certificates, workers, budget)
        .map_err(system("failed to start the QUIC listeners"))
}

/// Does nothing, because this build cannot configure QUIC listeners.
#[cfg(not(feature = "quic"))]
fn serve_quic(
    _: Vec<(ListenerInfo, BoundSocket)>,
    _: &[Box<dyn Protocol>],
    _: Option<&Arc<CertificateStore>>,
    _: &Arc<dyn InjectConnection>,
    _: &Arc<MemoryBudget>,
) -> Result<(), StartError> {
    Ok(())
}

/// Returns the attributes that the driver needs for a listener's connections.
fn listener_info(config: &Config, protocol: usize, socket: &BoundSocket) -> ListenerInfo {
    let proxied = &config.transport.proxy_protocol_ports.0;
    ListenerInfo {
        protocol,
        encrypted: socket.transport().is_encrypted() && !socket.transport().is_quic(),
        websocket: socket.transport().is_websocket(),
        proxied: !socket.transport().is_quic()
            && socket.port().is_some_and(|port| proxied.contains(&port)),
        requires_auth: config.security.requires_authentication(socket.is_local()),
        admission: Admission { port: socket.port().unwrap_or_default(), over_limit: false },
    }
}

/// Binds the addresses of one listener key. A default address that the host does not have, such as
/// `[::1]` without IPv6, is skipped.
fn bind(
    loaded: &LoadedConfig,
    what: &str,
    transport: Transport,
    Endpoints(endpoints): &Endpoints,
) -> Result<Vec<BoundSocket>, BindError> {
    let source = loaded.source(&format!("{what}.{}", transport.key()));
    let mut bound = Vec::new();
    for endpoint in endpoints {
        match bind::bind(what, transport, endpoint) {
            Ok(socket) => bound.push(socket),
            Err(error) if source == ValueSource::Default && error.is_address_unavailable() => {
                tracing::info!("{error}; skipping this default address");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(bound)
}

/// Builds the server properties that protocol sessions read.
fn node(
    loaded: &LoadedConfig,
    validated: &ValidatedConfig,
    engine: &dyn storage::Engine,
) -> Result<Node, StartError> {
    let mut fresh = [0; 16];
    getrandom::fill(&mut fresh)
        .map_err(io::Error::other)
        .map_err(system("failed to get random bytes"))?;
    Ok(reload::node(&loaded.config, validated, broker::cluster_id(engine, fresh)?))
}
