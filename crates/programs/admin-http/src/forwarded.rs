//! The leader's end of the admin connections, and the thread on which a kernel's tasks run (ADR 67).
//!
//! A kernel is the set of brokers and services of one shard, and runs on that shard's leader. An
//! admin connection carries one request of a node to a kernel.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::api::{cluster_access, find_connections, find_connections_by_id};
use super::listener::HttpServer;
use super::metrics::totals;
use super::stream::HttpStream;
use super::{Peer, ServerStatus, router};
use crate::blocking::spawn_blocking;
use node::cluster::messages::{AdminRequest, AdminStream, Announcement, HttpClient, receive, send};

/// Maximum number of connections that wait for the kernel's thread.
const BACKLOG: usize = 1024;
/// The time within which a node must state its request, and take an announcement.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time between two announcements.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(1);

/// The runtime of the services and the admin API of one kernel. Dropping it cancels all their tasks,
/// which closes their connections and releases their references to the kernel.
#[derive(Debug)]
pub struct KernelRuntime {
    handle: Handle,
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl KernelRuntime {
    /// Starts the thread.
    ///
    /// # Errors
    ///
    /// Fails if the runtime or its thread cannot be created.
    pub fn start() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .thread_stack_size(pipeline::STACK_BYTES)
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();

        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new().stack_size(pipeline::STACK_BYTES);
        let thread = thread.name("services".to_owned()).spawn(move || {
            let _scope = storage::NonBlocking::enter();
            // The sender is only ever dropped.
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        })?;
        Ok(Self { handle, thread: Some((stop, thread)) })
    }

    /// Returns the handle with which tasks are started.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Serves the admin connections that are sent to the returned channel.
    pub fn serve(
        &self,
        status: Arc<ServerStatus>,
        announcements: watch::Receiver<Option<Announcement>>,
    ) -> mpsc::Sender<AdminStream> {
        let http = HttpServer {
            router: router(status.clone()),
            status,
            handlers: self.handle.clone(),
            // The node that has the client's connection applies these two settings.
            allowed_origins: Arc::default(),
            path_prefix: Arc::default(),
        };
        let (sender, mut streams) = mpsc::channel(BACKLOG);

        self.handle.spawn(async move {
            while let Some(stream) = streams.recv().await {
                let served = serve_stream(stream, http.clone(), announcements.clone());
                tokio::spawn(async move {
                    if let Err(error) = served.await {
                        tracing::debug!(%error, "admin connection of a cluster node ended");
                    }
                });
            }
        });
        sender
    }
}

impl Drop for KernelRuntime {
    fn drop(&mut self) {
        let Some((stop, thread)) = self.thread.take() else { return };
        drop(stop);
        if thread.join().is_err() {
            tracing::error!("the thread of the services panicked");
        }
    }
}

/// Reads the one request of an admin connection, and answers it.
async fn serve_stream(
    mut stream: AdminStream,
    http: HttpServer,
    announcements: watch::Receiver<Option<Announcement>>,
) -> io::Result<()> {
    let request: AdminRequest = timeout(NODE_TIMEOUT, receive(&mut stream)).await??;
    // The other node waits for this confirmation that a kernel has accepted the request.
    send(&mut stream, &true).await?;

    let status = http.status.clone();
    let services = || status.services().ok_or(io::ErrorKind::NotConnected);
    match request {
        AdminRequest::Http(HttpClient {
            address,
            encrypted,
            login_methods,
            has_cluster_secret,
        }) => {
            http.serve(
                HttpStream::Forwarded(stream),
                Peer { address, encrypted, login_methods, has_cluster_secret },
            );
            Ok(())
        }
        AdminRequest::Authorize(request) => {
            let denial = cluster_access::decide(&status, request).await;
            send(&mut stream, &denial).await
        }
        AdminRequest::Audit { client, change } => {
            cluster_access::audit(&status, client, change);
            send(&mut stream, &()).await
        }
        AdminRequest::Rates(reports) => {
            let rates = &status.cluster.get().ok_or(io::ErrorKind::NotConnected)?.cluster_rates;
            let now = std::time::Instant::now();
            let balances: Vec<_> =
                reports.iter().map(|report| rates.charge_report(report, now)).collect();
            send(&mut stream, &balances).await
        }
        AdminRequest::Report(report) => {
            let answer = crate::alarms::receive(&status, report);
            send(&mut stream, &answer.ok_or(io::ErrorKind::NotConnected)?).await
        }
        AdminRequest::Totals => {
            let services = services()?;
            send(&mut stream, &totals::of_kernel(&status, services)).await
        }
        AdminRequest::Connections(keys) => {
            let services = services()?;
            send(&mut stream, &find_connections(services, keys).await).await
        }
        AdminRequest::ConnectionsById(ids) => {
            let services = services()?;
            send(&mut stream, &find_connections_by_id(services, &ids).await).await
        }
        AdminRequest::Damage => {
            let damage = crate::api::damage_of(&services()?.tenants);
            send(&mut stream, &damage).await
        }
        AdminRequest::ClearDamage => {
            let tenants = services()?.tenants.clone();
            let cleared = spawn_blocking(move || tenants.clear_damage());
            send(&mut stream, &cleared.await?).await
        }
        AdminRequest::AcceptClock => {
            services()?.tenants.accept_clock();
            send(&mut stream, &true).await
        }
        AdminRequest::RenewCaptures => {
            for monitor in services()?.running.rules.monitors() {
                monitor.renew_capture();
            }
            send(&mut stream, &true).await
        }
        AdminRequest::TierFault => {
            let tenants = services()?.tenants.clone();
            let stores = status.state.object_storage.clone();
            let fault = spawn_blocking(move || node::monitor::shard_tier_fault(&stores, &tenants));
            send(&mut stream, &fault.await?).await
        }
        AdminRequest::DailyUsage(range) => {
            let tenants = services()?.tenants.clone();
            let rows = spawn_blocking(move || crate::api::daily_usage_of(&tenants, &range));
            send(&mut stream, &rows.await?).await
        }
        AdminRequest::Usage => {
            let tenants = services()?.tenants.clone();
            let usage = spawn_blocking(move || super::usage::of_kernel(&tenants));
            send(&mut stream, &usage.await?).await
        }
        #[cfg(feature = "standard")]
        AdminRequest::FindOwner { tenant, users } => {
            let services = services()?;
            let owner = services.running.mq9.find_owner(&tenant, users).await;
            send(&mut stream, &owner.map_err(|error| error.message)).await
        }
        AdminRequest::Watch => send_announcements(&mut stream, announcements).await,
    }
}

/// Sends the announcement after each change. It is also repeated at an interval, because the other
/// node treats a silent leader as lost.
async fn send_announcements(
    stream: &mut AdminStream,
    mut announcements: watch::Receiver<Option<Announcement>>,
) -> io::Result<()> {
    loop {
        let current = announcements.borrow_and_update().clone();
        if let Some(announcement) = current {
            timeout(NODE_TIMEOUT, send(stream, &announcement)).await??;
        }
        if let Ok(changed) = timeout(ANNOUNCEMENT_INTERVAL, announcements.changed()).await {
            changed.map_err(io::Error::other)?;
        }
    }
}
