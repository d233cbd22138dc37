//! Health, metrics and the admin API over HTTP: one thread with a small runtime of its own.
//!
//! It is up before anything else, so that whoever asks is told that the server is not ready yet.
//!
//! ```text
//! api      what is under /api/v1: one module for each resource
//! metrics  the metrics page; compat: with the names of other systems
//! health   whether it lives, and whether it serves
//! guarded  the listener, with limits
//! sys      the `$SYS` topics
//! ```

mod api;
mod compat;
mod guarded;
mod health;
mod metrics;
mod page;
mod stream;
mod sys;

use std::io;
use std::net::TcpListener;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use broker::{Broker, Tenants};
use driver::otel::Tracer;
use driver::{Counters, LocalClients};
use model::budget::MemoryBudget;
use storage::Engine;
use tokio::sync::Notify;

use crate::live::ConfigManager;
use crate::login::AuthService;
use crate::tls::CertificateStore;
use crate::watch::HealthMonitor;
#[cfg(feature = "openapi")]
pub use api::openapi;
use guarded::{LimitedListener, Peer};

/// Where the server is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Stage {
    /// Not all listeners are up.
    Starting = 0,
    /// Clients are served.
    Ready = 1,
    /// Clients are told to go.
    Draining = 2,
}

/// What the pages tell of.
#[derive(Debug)]
pub struct Services {
    /// The brokers of all tenants.
    pub tenants: Arc<Tenants>,
    /// The first tenant's.
    pub broker: Arc<Broker>,
    /// Who finds out who asks.
    pub auth: Arc<AuthService>,
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
    /// The driver's counters.
    pub counters: Arc<Counters>,
    /// The way of requests to the broker.
    pub local_clients: Arc<LocalClients>,
    /// Nobody is served without having logged in, not even on this machine.
    pub local_auth_required: bool,
    /// The same for whoever is on another machine.
    pub remote_auth_required: bool,
    /// The memory budget.
    pub budget: Arc<MemoryBudget>,
    /// The protocols' names, in the order of the counters.
    pub protocols: Vec<&'static str>,
    /// The cluster's id.
    pub cluster_id: String,
    /// Alarms, and whether everything gets on.
    pub monitor: Arc<HealthMonitor>,
    /// Certificates and keys, if there are any.
    pub certificates: Option<Arc<CertificateStore>>,
    /// The configuration.
    pub config: Arc<ConfigManager>,
    /// How often the `$SYS` topics are published; `None` = never.
    pub sys_interval: Option<Duration>,
    /// Who traces messages, if anybody does.
    pub tracer: Option<Arc<Tracer>>,
}

/// The server's state as HTTP shows it.
#[derive(Debug)]
pub struct ServerStatus {
    version: &'static str,
    stage: AtomicU8,
    services: OnceLock<Services>,
    started: Notify,
}

impl ServerStatus {
    /// A server that is starting.
    pub fn new(version: &'static str) -> Arc<Self> {
        let stage = AtomicU8::new(Stage::Starting as u8);
        let (services, started) = (OnceLock::new(), Notify::new());
        Arc::new(Self { version, stage, services, started })
    }

    /// Says what the pages tell of; once.
    pub fn set_services(&self, services: Services) {
        // A second filling would be a second start; there is none.
        let _ = self.services.set(services);
        self.started.notify_one();
    }

    /// Goes to another stage.
    pub fn set_stage(&self, stage: Stage) {
        self.stage.store(stage as u8, Ordering::Release);
    }

    /// Whether clients are served, if only to read and to acknowledge.
    fn is_serving(&self) -> bool {
        self.stage.load(Ordering::Acquire) == Stage::Ready as u8
    }

    /// Whether clients are served, and what is in the way if not.
    fn readiness(&self) -> Result<(), &'static str> {
        match self.stage.load(Ordering::Acquire) {
            stage if stage == Stage::Ready as u8 => {}
            stage if stage == Stage::Draining as u8 => return Err("draining"),
            _ => return Err("starting"),
        }
        match self.services.get() {
            Some(services) => services.broker.blocked_reason().map_or(Ok(()), Err),
            None => Err("starting"),
        }
    }
}

/// Serves on sockets that listen already, on a thread of its own that ends with the process. Where a
/// socket comes with a keyring, TLS is spoken.
///
/// # Errors
///
/// What the operating system says.
pub fn serve(
    status: Arc<ServerStatus>,
    sockets: Vec<(TcpListener, Option<Arc<CertificateStore>>)>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut listeners = Vec::new();
    {
        let _entered = runtime.enter();
        for (socket, certificates) in sockets {
            socket.set_nonblocking(true)?;
            listeners.push(LimitedListener::new(
                tokio::net::TcpListener::from_std(socket)?,
                certificates,
            ));
        }
    }
    std::thread::Builder::new().name("http".to_owned()).spawn(move || {
        runtime.block_on(async move {
            let mut tasks = tokio::task::JoinSet::new();
            for listener in listeners {
                let service = router(status.clone()).into_make_service_with_connect_info::<Peer>();
                tasks.spawn(async move { axum::serve(listener, service).await });
            }
            status.started.notified().await;
            if let Some(services) = status.services.get() {
                let local_clients = services.local_clients.clone();
                tasks.spawn(async move {
                    local_clients.run().await;
                    Ok(())
                });
                if let Some(every) = services.sys_interval {
                    let status = status.clone();
                    tasks.spawn(async move {
                        sys::publish(status, every).await;
                        Ok(())
                    });
                }
            }
            while let Some(ended) = tasks.join_next().await {
                tracing::error!(?ended, "HTTP ended");
            }
        });
    })?;
    Ok(())
}

fn router(status: Arc<ServerStatus>) -> Router {
    Router::new()
        .route("/health/live", get(health::live))
        .route("/health/ready", get(health::ready))
        .route("/health/startup", get(health::startup))
        .route("/metrics", get(metrics_page))
        .merge(api::router())
        .fallback(api::not_found)
        .method_not_allowed_fallback(api::method_not_allowed)
        .with_state(status)
}

/// `?compat=SYSTEM` asks for the names of another system.
async fn metrics_page(State(status): State<Arc<ServerStatus>>, request: Request) -> Response {
    let (mut parts, _) = request.into_parts();
    if let Err(error) = api::authorize_metrics(&mut parts, &status).await {
        return error.into_response();
    }
    let query = parts.uri.query().unwrap_or_default();
    let page = match query.split('&').find_map(|part| part.strip_prefix("compat=")) {
        None => metrics::page(&status),
        Some(system) => match compat::page(&status, system) {
            Some(page) => page,
            None => return api::invalid(compat::unknown(system)),
        },
    };
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (kind, page).into_response()
}
