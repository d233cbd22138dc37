//! `robust-server start`: everything in its order, and down again at a signal.
//!
//! ```text
//!  HTTP up (not ready) -> ports bound -> engine opened -> broker -> workers -> ports listen -> ready
//!  SIGHUP -> configuration and certificates loaded again
//!  signal -> not ready -> clients told, connections closed -> engine closed -> the end
//! ```

use std::ffi::c_long;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use broker::{Authenticator, BrokerOptions, DefaultStream, OptionsFactory, Protocols, Tenants};
use driver::otel::{Endpoint, Tracer};
use driver::{
    Admission, ConnectionLimits, Driver, InjectConnection, Listener, ListenerInfo, LocalClients,
    Settings,
};
use model::budget::MemoryBudget;
use protocol::{CurrentNode, Node, Now, Protocol, StreamDeclaration};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::config::{
    self, Config, DefaultStreamConfig, Endpoints, LoadedConfig, SecurityConfig, TlsConfig,
    Transport, ValidatedConfig, ValueSource,
};
use crate::http::{self, ServerStatus, Services, Stage};
use crate::listen::{self, BindError, BoundSocket};
use crate::live::{self, ConfigManager, ReloadTargets};
use crate::login::{self, AuthService};
#[cfg(feature = "quic")]
use crate::quic;
use crate::tls::{self, CertificateStore};
use crate::watch::{self, MonitorSources};
use crate::{allocator, engines, process, program, protocols, supervisor};

/// The product's version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Why the server does not start: one line.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A port.
    #[error(transparent)]
    Listen(#[from] BindError),
    /// Certificates.
    #[error(transparent)]
    Tls(#[from] tls::TlsConfigError),
    /// The data folder or what is in it.
    #[error(transparent)]
    Engine(#[from] engines::EngineOpenError),
    /// What the engine holds.
    #[error(transparent)]
    Broker(#[from] broker::OpenError),
    /// A place where users are known.
    #[error(transparent)]
    Auth(#[from] login::AuthConfigError),
    /// There are no users, and not all clients are let in without being one.
    #[error(
        "{reason}, and nobody could log in: make the first user with `robust-server init`, or let \
         {alternative}"
    )]
    NoUsers {
        /// Why clients must log in.
        reason: String,
        /// Who could be let in without a login, and how.
        alternative: &'static str,
    },
    /// The operating system.
    #[error("{context}: {error}")]
    System {
        /// What was tried.
        context: &'static str,
        /// What it said.
        #[source]
        error: io::Error,
    },
}

fn system(context: &'static str) -> impl FnOnce(io::Error) -> StartError {
    move |error| StartError::System { context, error }
}

/// Runs the server until a signal ends it. `began` is when the process did.
///
/// # Errors
///
/// [`StartError`] when it cannot start.
pub fn run(
    (sources, loaded): (&config::ConfigSources, &LoadedConfig),
    validated: ValidatedConfig,
    began: Instant,
) -> Result<(), StartError> {
    let purge_delay_ms = allocator::set_purge_delay(0);
    // Before any thread that could get the signal instead.
    let mut signals =
        Signals::new([SIGTERM, SIGINT, SIGHUP]).map_err(system("signals cannot be handled"))?;
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    let protocols: Arc<[Box<dyn Protocol>]> = protocols::all().into();
    let status = ServerStatus::new(VERSION);
    let certificates = open_certificates(&loaded.config.tls)?;
    let config = &loaded.config;
    let http_sockets = bind_http(loaded, certificates.as_ref())?;
    let bound = bind_protocols(loaded, &protocols)?;
    let listens =
        |(socket, certificates): (BoundSocket, _)| Ok((socket.listen()?.into(), certificates));
    let http_sockets = http_sockets.into_iter().map(listens).collect::<Result<_, BindError>>()?;
    http::serve(status.clone(), http_sockets).map_err(system("HTTP cannot be served"))?;

    let engine = engines::open(&loaded.config)?;
    let budget = Arc::new(budget(loaded));
    let (polls, mailboxes) =
        driver::mailboxes(validated.workers).map_err(system("sockets cannot be waited for"))?;
    let node = node(loaded, &validated, &*engine)?;
    let cluster_id = node.cluster_id.clone();
    let auth = start_auth(&*engine, &loaded.config)?;
    let seed = getrandom::u64().map_err(io::Error::other).map_err(system("no randomness"))?;
    let tracer = tracer(validated.otlp_endpoint, loaded.config.tracing.sample_ratio, &cluster_id)?;
    let limits = Arc::<ConnectionLimits>::default();
    live::apply_connection_limits(&limits, &loaded.config, &node.limits);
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
    let make = options((seed, auth.clone()), settings.clone(), &loaded.config, validated.streams);
    let (workers, ports) = (validated.workers, config.security.port_tenants.0.clone());
    let tenants = Tenants::open(engine.clone(), mailboxes.clone(), workers, ports, make)?;
    let has_users = auth.has_users(&tenants.first().policy());
    check_authentication(&loaded.config.security, &validated.remote, has_users)?;
    let dispatchers = (0..validated.workers).map(|worker| tenants.dispatcher(worker)).collect();
    let (datagrams, bound): (Vec<_>, Vec<_>) = bound
        .into_iter()
        .partition(|(_, socket): &(ListenerInfo, BoundSocket)| socket.transport().is_quic());
    let listener =
        |(info, socket): (_, BoundSocket)| Ok(Listener { socket: socket.listen()?, info });
    let listeners = bound.into_iter().map(listener).collect::<Result<_, BindError>>()?;
    let local_clients = LocalClients::new(&tenants, mailboxes.clone());
    let driver = Driver::serve(settings, (polls, mailboxes), dispatchers, listeners)
        .map_err(system("I/O threads cannot be started"))?;
    serve_quic(datagrams, &protocols, certificates.as_ref(), &driver.injector())?;
    let watched = MonitorSources {
        engine: engine.clone(),
        budget: budget.clone(),
        data_dir: loaded.config.data_dir.exists().then(|| loaded.config.data_dir.clone()),
        certificates: certificates.clone(),
        thresholds: loaded.config.alarms.thresholds(),
    };
    let monitor = watch::start(watched).map_err(system("no thread can be started"))?;
    let keys = certificates.clone();
    let targets = ReloadTargets {
        tenants: tenants.clone(),
        monitor: monitor.clone(),
        node,
        limits,
        certificates: keys,
    };
    let sections = protocols::sections(&protocols);
    let manager = ConfigManager::new(sources.clone(), sections, loaded.clone(), targets);
    status.set_services(Services {
        config: manager.clone(),
        sys_interval: loaded.config.clients.sys_interval(),
        auth,
        broker: tenants.first().clone(),
        tenants: tenants.clone(),
        engine: engine.clone(),
        counters: driver.counters(),
        local_clients,
        local_auth_required: loaded.config.security.requires_authentication(true),
        remote_auth_required: loaded.config.security.requires_authentication(false),
        budget,
        protocols: protocols.iter().map(|protocol| protocol.name()).collect(),
        cluster_id,
        monitor,
        certificates: certificates.clone(),
        tracer,
    });
    announce_ready(&status, began, purge_delay_ms)?;
    wait_for_shutdown(&mut signals, &manager);
    status.set_stage(Stage::Draining);
    supervisor::stopping();
    driver.drain();
    tenants.flush(now());
    engine.close();
    tracing::info!("down");
    Ok(())
}

/// Tells whoever waits for it, and gives back what only the start needed.
fn announce_ready(
    status: &Arc<ServerStatus>,
    began: Instant,
    purge_delay_ms: c_long,
) -> Result<(), StartError> {
    let no_thread = || system("no thread can be started");
    status.set_stage(Stage::Ready);
    supervisor::ready();
    let watched = status.clone();
    supervisor::start_watchdog(move || watched.stall_reason()).map_err(no_thread())?;
    tracing::info!("ready in {} ms", began.elapsed().as_millis());
    program::release_after_startup().map_err(no_thread())?;
    allocator::set_purge_delay(purge_delay_ms);
    Ok(())
}

/// Waits for a signal that ends the server; another one loads its configuration and certificates
/// again.
fn wait_for_shutdown(signals: &mut Signals, manager: &ConfigManager) {
    for signal in signals.forever() {
        if signal != SIGHUP {
            tracing::info!(signal, "going down");
            return;
        }
        // What is wrong is in the log.
        let _ = manager.reload();
    }
}

fn default_stream(keys: &DefaultStreamConfig) -> DefaultStream {
    DefaultStream {
        partitions: keys.partitions,
        max_age_ms: keys.max_age.0.map(|span| span.0),
        max_bytes: keys.max_bytes.0.map(|size| size.0),
        durability: keys.durability,
    }
}

/// Who traces messages, if spans are sent anywhere.
fn tracer(
    endpoint: Option<Endpoint>,
    ratio: f64,
    cluster_id: &str,
) -> Result<Option<Arc<Tracer>>, StartError> {
    let Some(endpoint) = endpoint else { return Ok(None) };
    let seed = getrandom::u64().map_err(io::Error::other).map_err(system("no randomness"))?;
    let tracer = Tracer::start(endpoint, ratio, seed, (VERSION, cluster_id.to_owned()));
    tracer.map(Some).map_err(system("no thread can be started"))
}

/// Certificates and keys, if there are any.
fn open_certificates(keys: &TlsConfig) -> Result<Option<Arc<CertificateStore>>, StartError> {
    if keys.certificates.is_empty() {
        return Ok(None);
    }
    let certificates = CertificateStore::open(keys)?;
    certificates.watch().map_err(system("certificates cannot be watched"))?;
    Ok(Some(certificates))
}

/// What the broker of a tenant is opened with, each time anew.
fn options(
    (seed, auth): (u64, Arc<AuthService>),
    settings: Settings,
    config: &Config,
    streams: Vec<StreamDeclaration>,
) -> OptionsFactory {
    let default_stream = default_stream(&config.default_stream);
    let (audit, quota) = (config.audit.bounds(), config.quota.quota());
    let (shared_subscriptions, retained) =
        (config.shared_subscriptions.to_broker_config(), config.retained.bounds());
    // Other tenants draw other numbers.
    let seeds = AtomicU64::new(seed);
    Box::new(move || {
        let seed = seeds.fetch_add(1, Ordering::Relaxed);
        let Settings { protocols, node, budget, .. } = &settings;
        BrokerOptions {
            node: node.clone(),
            seed,
            default_stream,
            streams: streams.clone(),
            protocols: Protocols(protocols.clone()),
            builtins: protocols.iter().flat_map(|protocol| protocol.builtins()).collect(),
            coordinators: protocols
                .iter()
                .flat_map(|protocol| protocol.coordinators(seed))
                .collect(),
            authenticator: Some(auth.clone()),
            audit,
            quota,
            shared_subscriptions,
            retained,
            tenant: Arc::default(),
            budget: budget.clone(),
            now: now(),
        }
    })
}

/// Finds out who clients are.
fn start_auth(
    engine: &dyn storage::Engine,
    config: &Config,
) -> Result<Arc<AuthService>, StartError> {
    let mut fresh = [0; 32];
    getrandom::fill(&mut fresh).map_err(io::Error::other).map_err(system("no randomness"))?;
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let secret = broker::node_secret(engine, fresh)?;
    Ok(AuthService::start(cores, secret, &config.security, &config.auth)?)
}

/// Says in the log who is let in without credentials; refuses to start where nobody is let in.
fn check_authentication(
    security: &SecurityConfig,
    remote: &[(String, bool)],
    has_users: bool,
) -> Result<(), StartError> {
    if !has_users && security.requires_authentication(true) {
        return Err(StartError::NoUsers {
            reason: "security.anonymous is \"never\"".to_owned(),
            alternative: "programs of this machine in with security.anonymous = \"loopback\"",
        });
    }
    if !security.requires_authentication(true) {
        tracing::info!(
            "clients of loopback addresses need no credentials; security.anonymous changes that"
        );
    }
    for (address, encrypted) in remote {
        if !security.requires_authentication(false) {
            tracing::warn!("{address} lets other machines in without credentials");
        } else if !has_users {
            return Err(StartError::NoUsers {
                reason: format!("{address} is reached by other machines"),
                alternative: "everyone in with security.allow_remote_without_authentication = true",
            });
        }
        if !encrypted {
            tracing::warn!("{address} is not encrypted: others on the way can read what is sent");
        }
    }
    Ok(())
}

/// A socket of the HTTP API, and what encrypts it.
type HttpSocket = (BoundSocket, Option<Arc<CertificateStore>>);

/// Binds where the HTTP API is served.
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

/// Binds where clients of protocols connect.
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

/// Serves clients that come over QUIC.
#[cfg(feature = "quic")]
fn serve_quic(
    bound: Vec<(ListenerInfo, BoundSocket)>,
    protocols: &[Box<dyn Protocol>],
    certificates: Option<&Arc<CertificateStore>>,
    workers: &Arc<dyn InjectConnection>,
) -> Result<(), StartError> {
    let Some(certificates) = certificates else { return Ok(()) };
    let mut listeners = Vec::new();
    for (info, socket) in bound {
        let alpn = protocols.get(info.protocol).and_then(|protocol| protocol.alpn());
        let socket = socket.listen()?.into();
        listeners.push(quic::QuicListener { socket, info, alpn: alpn.unwrap_or_default() });
    }
    quic::serve(listeners, certificates, workers).map_err(system("QUIC cannot be served"))
}

/// There are none: nothing can be configured for them.
#[cfg(not(feature = "quic"))]
fn serve_quic(
    _: Vec<(ListenerInfo, BoundSocket)>,
    _: &[Box<dyn Protocol>],
    _: Option<&Arc<CertificateStore>>,
    _: &Arc<dyn InjectConnection>,
) -> Result<(), StartError> {
    Ok(())
}

/// What is known of clients that come in there.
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

/// Binds where clients of a section come this way. Where nothing was configured, an address that this
/// machine does not have (IPv6 switched off) is left out.
fn bind(
    loaded: &LoadedConfig,
    what: &str,
    transport: Transport,
    Endpoints(endpoints): &Endpoints,
) -> Result<Vec<BoundSocket>, BindError> {
    let source = loaded.source(&format!("{what}.{}", transport.key()));
    let mut bound = Vec::new();
    for endpoint in endpoints {
        match listen::bind(what, transport, endpoint) {
            Ok(socket) => bound.push(socket),
            Err(error) if source == ValueSource::Default && error.is_address_unavailable() => {
                tracing::info!("{error}; left out");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(bound)
}

/// The memory that may be used: what is configured, or half of what there is.
fn budget(loaded: &LoadedConfig) -> MemoryBudget {
    let configured = loaded.config.memory.budget.0.map(|size| size.0);
    match configured.or_else(|| process::memory_bytes().map(|bytes| bytes / 2)) {
        Some(bytes) => MemoryBudget::new(bytes),
        None => MemoryBudget::default(),
    }
}

/// What protocols know of this server.
fn node(
    loaded: &LoadedConfig,
    validated: &ValidatedConfig,
    engine: &dyn storage::Engine,
) -> Result<Node, StartError> {
    let mut fresh = [0; 16];
    getrandom::fill(&mut fresh).map_err(io::Error::other).map_err(system("no randomness"))?;
    Ok(live::node(&loaded.config, validated, broker::cluster_id(engine, fresh)?))
}

fn now() -> Now {
    let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Now { instant: Instant::now(), unix_ms: i64::try_from(unix.as_millis()).unwrap_or(i64::MAX) }
}
