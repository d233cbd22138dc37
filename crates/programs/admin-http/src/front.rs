//! The HTTP server of a cluster node. It answers the health probes, the metrics and `/api/v1/cluster`
//! itself, so that they work without a quorum. All other requests go to the leader (ADR 67).
//!
//! This server is called the front. A kernel is the set of brokers and services of one shard, and
//! runs on that shard's leader.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use admin_api::CLUSTER_SECRET_HEADER;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use broker::BrokerStats;
use cluster::{ClusterState, Purpose};
use futures_util::StreamExt as _;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{sleep, timeout};

use super::api::RequestLimits;
use super::api::cluster_access::{self, Approvals};
use super::api::sse::EVENT_STREAM;
use super::health::NotReady;
use super::{NodeServices, ServerStatus};
use node::cluster::messages::{AdminRequest, AdminStream, Announcement, receive, send};
use node::cluster::shards::Shards;
use node::cluster::view::has_home_leader;

/// The time for which a request waits for a leader. A failover takes less.
const LEADER_WAIT: Duration = Duration::from_secs(5);
/// The time for which a new cluster accepts no clients while its data shards open their kernels.
const FIRST_KERNELS_WAIT: Duration = Duration::from_secs(30);
/// The time for which a node stays available without a leader, unless elections take longer.
const FAILOVER_GRACE: Duration = Duration::from_secs(8);
/// Interval at which a node reports the traffic that counts against rate quotas.
const RATE_REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The time within which a leader must accept a request.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time within which a leader must answer a question.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The time without an announcement after which the leader counts as lost.
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between two questions for the faults of the object tier.
const TIER_FAULT_INTERVAL: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The size of the buffers of a connection to a kernel.
const BUFFER_BYTES: usize = 64 * 1024;
/// Maximum number of connections to shard 0 that are being opened for HTTP clients at the same time,
/// and of those for the metrics of other nodes.
const HANDSHAKES_MAX: usize = 32;

/// A kernel that is open on this node.
#[derive(Clone, Debug)]
struct LocalKernel {
    status: Arc<ServerStatus>,
    streams: mpsc::Sender<AdminStream>,
}

/// The state with which a cluster node answers and forwards HTTP requests.
pub struct ClusterFront {
    /// This node.
    pub node: cluster::Node,
    /// The shard connections of shard 0.
    pub shard_conns: driver::ShardConnections,
    /// The shard connections and the kernels of this node.
    pub shards: Arc<Shards>,
    /// The services that run without a kernel.
    pub services: Arc<NodeServices>,
    /// The rates of users and tenants over all nodes, while this node leads shard 0.
    pub(super) cluster_rates: driver::SharedRates,
    /// The last announcement, or `None` while no kernel is reachable.
    pub announcement: watch::Sender<Option<Announcement>>,
    /// `true` once the node knows that the definitions of `amqp.load_definitions` are imported.
    pub has_definitions: AtomicBool,
    pub(super) approvals: Approvals,
    serves_clients: bool,
    /// The last time at which the node has reached all leaders.
    reached_at: Mutex<Option<Instant>>,
    handshakes: Semaphore,
    /// A silent node must not delay the connections to shard 0, so these are counted separately.
    node_handshakes: Semaphore,
    /// The digests of the accepted secrets.
    secrets: Vec<[u8; 32]>,
    kernels: Mutex<BTreeMap<u16, LocalKernel>>,
    /// The sums of the kernels that this node has closed. They change only while `kernels` is locked.
    closed_kernels: Mutex<BrokerStats>,
    /// The local clients of the data shards that this node has led. They outlive their kernels.
    data_shard_clients: Mutex<BTreeMap<u16, Arc<driver::LocalClients>>>,
}

impl std::fmt::Debug for ClusterFront {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterFront").field("node", &self.node.name()).finish_non_exhaustive()
    }
}

impl ClusterFront {
    /// Creates the front, and makes it receive the admin connections of the other nodes.
    pub fn new(
        node: cluster::Node,
        shard_conns: driver::ShardConnections,
        services: Arc<NodeServices>,
        secrets: &[String],
        serves_clients: bool,
    ) -> Arc<Self> {
        let state = &services.state;
        let replicas =
            broker::LocalReplicas::new(services.budget.clone(), state.read_memory.clone());
        let shards = Arc::new(Shards::new(state.object_storage.clone(), replicas));
        shards.add_shard_conns(0, shard_conns.clone());
        let front = Arc::new(Self {
            shards,
            node,
            shard_conns,
            services,
            announcement: watch::Sender::new(None),
            has_definitions: AtomicBool::new(false),
            approvals: Approvals::default(),
            cluster_rates: driver::SharedRates::default(),
            serves_clients,
            reached_at: Mutex::default(),
            handshakes: Semaphore::new(HANDSHAKES_MAX),
            node_handshakes: Semaphore::new(HANDSHAKES_MAX),
            secrets: secrets.iter().map(|secret| Sha256::digest(secret).into()).collect(),
            kernels: Mutex::default(),
            closed_kernels: Mutex::default(),
            data_shard_clients: Mutex::default(),
        });

        let weak = Arc::downgrade(&front);
        let accept = move |stream: cluster::PeerStream| {
            if let Some(kernel) = weak.upgrade().and_then(|front| front.kernel(stream.shard())) {
                // The other node tries again when its connection is dropped.
                let _ = kernel.streams.try_send(Box::new(stream.into_io()));
            }
        };
        front.node.set_handler(Purpose::Admin, Arc::new(accept));
        front
    }

    fn kernels(&self) -> MutexGuard<'_, BTreeMap<u16, LocalKernel>> {
        self.kernels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn closed_kernels(&self) -> MutexGuard<'_, BrokerStats> {
        self.closed_kernels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn kernel(&self, shard: u16) -> Option<LocalKernel> {
        self.kernels().get(&shard).cloned()
    }

    /// Waits until the first data shards of a new cluster exist, and have started their services.
    /// A new kernel is reachable earlier, but refuses clients until it has the users of shard 0.
    pub async fn await_first_kernels(&self) {
        let mut view = self.node.view();
        let Ok(formed) = view.wait_for(|view| !view.is_forming).await.map(|view| view.clone())
        else {
            return;
        };

        let began = Instant::now();
        for shard in &formed.shards {
            while let Err(error) = self.connect_patiently(shard.id, &AdminRequest::Totals).await {
                // A shard that takes longer must not keep the clients from the others.
                if !shard.is_active || began.elapsed() >= FIRST_KERNELS_WAIT {
                    tracing::warn!(
                        shard = shard.id,
                        %error,
                        "accepting clients although a shard has not opened its kernel; requests \
                         for that shard fail until it has; check `robust-ctl cluster status`"
                    );
                    break;
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Sets the status and the admin connections of a kernel, or `None` when it closes.
    pub fn set_kernel(
        &self,
        shard: u16,
        kernel: Option<(Arc<ServerStatus>, mpsc::Sender<AdminStream>)>,
    ) {
        let previous = match kernel {
            Some((status, streams)) => {
                // The metrics include the traffic of a data shard's local clients, also after its
                // kernel has closed.
                if shard > 0
                    && let Some(services) = status.services()
                {
                    let clients = self.data_shard_clients.lock();
                    let mut clients = clients.unwrap_or_else(PoisonError::into_inner);
                    clients.insert(shard, services.local_clients.clone());
                }
                self.kernels().insert(shard, LocalKernel { status, streams })
            }
            None => {
                let final_stats = self.kernel(shard).map(|kernel| kernel.status.kernel_stats());
                // Both locks are held, so that `kernel_counters` counts the kernel exactly once.
                let mut kernels = self.kernels();
                let mut closed = self.closed_kernels();
                *closed = closed.plus(final_stats.unwrap_or_default());
                kernels.remove(&shard)
            }
        };
        // The previous kernel is dropped outside the locks.
        drop(previous);
    }

    /// Returns the sums of all kernels that this process has opened. Only their counters are meaningful.
    pub(super) fn kernel_counters(&self) -> BrokerStats {
        let (open, closed) = {
            let kernels = self.kernels();
            (kernels.clone(), *self.closed_kernels())
        };
        open.values().fold(closed, |sum, kernel| sum.plus(kernel.status.kernel_stats()))
    }

    /// Keeps asking the data shards for the faults of the object tier, if one is configured. A shard
    /// that does not answer keeps its last fault.
    pub async fn collect_tier_faults(self: Arc<Self>) {
        let stores = &self.services.state.object_storage;
        let mut faults = BTreeMap::<u16, String>::new();
        while stores.tier().is_some() {
            sleep(TIER_FAULT_INTERVAL).await;
            let view = self.node.view().borrow().clone();
            let shards: Vec<_> =
                view.shards.iter().filter(|shard| shard.is_active).map(|shard| shard.id).collect();
            let questions = shards.iter().map(|shard| self.ask(*shard, &AdminRequest::TierFault));
            let answers = futures_util::future::join_all(questions).await;

            let mut previous_faults = std::mem::take(&mut faults);
            for (shard, answer) in shards.into_iter().zip(answers) {
                let fault = answer.unwrap_or_else(|_| previous_faults.remove(&shard));
                if let Some(fault) = fault {
                    faults.insert(shard, fault);
                }
            }
            stores.set_reported_faults(faults.clone());
        }
    }

    /// Returns the status of the kernel of a shard, if this node is its leader.
    pub(super) fn kernel_status(&self, shard: u16) -> Option<Arc<ServerStatus>> {
        self.kernel(shard).map(|kernel| kernel.status)
    }

    /// Calls [`crate::flush_history`] for the kernel of a shard, if that is open.
    pub fn flush_history(&self, shard: u16) {
        if let Some(status) = self.kernel_status(shard) {
            crate::flush_history(&status);
        }
    }

    /// Returns the status of each open kernel, ordered by shard.
    pub(super) fn kernel_statuses(&self) -> Vec<Arc<ServerStatus>> {
        self.kernels().values().map(|kernel| kernel.status.clone()).collect()
    }

    /// Returns the local clients of the data shards that this node has led.
    pub(super) fn data_shard_clients(&self) -> Vec<Arc<driver::LocalClients>> {
        let clients = self.data_shard_clients.lock().unwrap_or_else(PoisonError::into_inner);
        clients.values().cloned().collect()
    }

    /// Returns `true` if this is a cluster secret. Comparing digests reveals nothing about it.
    pub(super) fn is_secret(&self, given: &[u8]) -> bool {
        self.secrets.contains(&Sha256::digest(given).into())
    }

    /// Returns the time for which a node stays available without a leader, which covers a failover.
    pub fn failover_grace(&self) -> Duration {
        FAILOVER_GRACE.max(self.node.timing().lease() * 5 / 2)
    }

    /// Checks that the node now reaches the kernels of shard 0, of the default tenant's home, and of
    /// each other shard that has a leader. The clients of the remaining shards must not be refused
    /// because of one that has none.
    pub(super) fn check_leaders(&self) -> Result<(), String> {
        let view = self.node.view().borrow().clone();
        let has_settings = !self.services.config.node().topology.is_pending();
        let has_shard_conns = !self.serves_clients || self.shard_conns.is_available();
        let reaches_shard_0 =
            has_settings && has_shard_conns && self.announcement.borrow().is_some();
        if reaches_shard_0 {
            if !self.has_definitions.load(Ordering::Relaxed) {
                return Err(
                    "the leader is opening the shards or importing the definitions".to_owned()
                );
            }
            if let Some(id) = self.shards.unreached(&view) {
                return Err(format!("the leader of shard {id} is not reachable"));
            }
            return self.check_home_leader();
        }

        let reason = match view.state {
            ClusterState::Available if view.is_forming => {
                "the cluster is founding its data shards on the nodes with the role engine"
            }
            ClusterState::Uninitialized => "the node belongs to no cluster yet",
            ClusterState::Joining => "the node is joining the cluster",
            ClusterState::NoLeader => "the cluster has no leader that this node can reach",
            ClusterState::Available => "the leader is not reachable",
        };
        Err(reason.to_owned())
    }

    pub(super) fn check_home_leader(&self) -> Result<(), String> {
        if has_home_leader(&self.node.view().borrow()) {
            return Ok(());
        }
        Err("shard 1 has no leader, and it is the home of the default tenant".to_owned())
    }

    fn check_not_draining(&self) -> Result<(), String> {
        if *self.node.draining().borrow() { Err("draining".to_owned()) } else { Ok(()) }
    }

    /// Checks that the node is not drained, and has reached all leaders within
    /// [`Self::failover_grace`]. It must be called regularly, because it records each success.
    ///
    /// # Errors
    ///
    /// Returns the reason why the node is not available.
    pub fn availability(&self) -> Result<(), String> {
        let checked = self.check_leaders();
        let mut reached_at = self.reached_at.lock().unwrap_or_else(PoisonError::into_inner);
        if checked.is_ok() {
            *reached_at = Some(Instant::now());
        }
        let is_recent = reached_at.is_some_and(|at| at.elapsed() < self.failover_grace());
        drop(reached_at);
        self.check_not_draining()?;
        if is_recent { Ok(()) } else { checked }
    }

    /// Checks that the node serves all shards now, that clients can publish, and that it holds the
    /// data that the cluster counts on.
    pub(super) fn readiness(&self) -> Result<(), NotReady> {
        self.check_not_draining().and_then(|()| self.check_leaders()).map_err(NotReady::Other)?;

        let is_blocked = self.announcement.borrow().as_ref().is_some_and(|last| last.is_blocked);
        let kernels = self.shards.kernels();
        if is_blocked || kernels.iter().any(|(_, kernel)| kernel.first().blocked_reason().is_some())
        {
            let reason = "the disks of the cluster or the memory of the leader are full";
            return Err(NotReady::PublishingBlocked(reason));
        }

        let view = self.node.view().borrow().clone();
        if let Some(shard) =
            view.shards.iter().find(|shard| shard.is_active && shard.leader.is_none())
        {
            return Err(NotReady::Other(format!("shard {} has no leader", shard.id)));
        }
        cluster::check_replicas(&view, self.node.name()).map_err(NotReady::Other)
    }

    /// Checks that every shard keeps its quorum if this node stops now.
    pub(super) fn check_stoppable(&self) -> Result<(), cluster::QuorumRisk> {
        let view = self.node.view().borrow().clone();
        cluster::check_stoppable(&view, self.node.name())
    }

    /// Makes one attempt to have the leader of a shard accept a request. After an error, it has had no
    /// effect, except that it may have been audited.
    pub(super) async fn connect(
        &self,
        shard: u16,
        request: &AdminRequest,
    ) -> io::Result<AdminStream> {
        let local_accept_queue = self.kernel(shard).map(|kernel| kernel.streams);
        let attempt = async {
            let mut stream: AdminStream = match local_accept_queue {
                Some(accept_queue) => {
                    let (ours, theirs) = tokio::io::duplex(BUFFER_BYTES);
                    accept_queue
                        .try_send(Box::new(theirs))
                        .map_err(|_| io::ErrorKind::ConnectionRefused)?;
                    Box::new(ours)
                }
                None => {
                    // Callers that have not authenticated yet must not flood the cluster port.
                    let _permit = if shard == 0 && !matches!(request, AdminRequest::Watch) {
                        self.handshakes.acquire().await.ok()
                    } else {
                        None
                    };
                    Box::new(self.node.connect_to_leader(Purpose::Admin, shard).await?.into_io())
                }
            };

            send(&mut stream, request).await?;
            // The kernel confirms that it has accepted the request.
            receive::<bool>(&mut stream).await?;
            Ok(stream)
        };
        timeout(ATTEMPT_TIMEOUT, attempt).await?
    }

    /// Makes one attempt to connect to another node for an HTTP client.
    pub(super) async fn connect_to_node(
        &self,
        name: &str,
        purpose: Purpose,
    ) -> io::Result<AdminStream> {
        let _permit = self.node_handshakes.acquire().await;
        Ok(Box::new(self.node.connect(name, purpose, 0).await?.into_io()))
    }

    /// Like [`Self::connect`], but waits for the end of a failover.
    pub(super) async fn connect_patiently(
        &self,
        shard: u16,
        request: &AdminRequest,
    ) -> io::Result<AdminStream> {
        let began = Instant::now();
        loop {
            let outcome = self.connect(shard, request).await;
            let is_new = matches!(self.node.view().borrow().state, ClusterState::Uninitialized);
            if outcome.is_ok() || is_new || began.elapsed() >= LEADER_WAIT {
                return outcome;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Makes one attempt to get the answer of a shard's leader.
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        shard: u16,
        request: &AdminRequest,
    ) -> io::Result<T> {
        let mut stream = self.connect(shard, request).await?;
        timeout(ANSWER_TIMEOUT, receive(&mut stream)).await?
    }

    /// Records on the leader that a signal has made this node reload its configuration.
    pub async fn audit_reload(self: Arc<Self>) {
        let change = format!("reload configuration of node {}", self.node.name());
        let request = AdminRequest::Audit { client: None, change };
        if let Err(error) = self.connect_patiently(0, &request).await {
            tracing::warn!(%error, "the audit log lacks the reload, because no leader is reachable");
        }
    }

    /// Shares the rates of users and tenants with the leader of shard 0. Without a leader, each node
    /// enforces them alone. Never returns.
    pub async fn share_rates(self: Arc<Self>) {
        let rates = self.services.local_clients.rates();
        loop {
            sleep(RATE_REPORT_INTERVAL).await;
            let reports = rates.take_reports();
            if reports.is_empty() {
                continue;
            }
            let answer = self.ask::<Vec<[f64; 4]>>(0, &AdminRequest::Rates(reports.clone())).await;
            for ((owner, ..), balances) in reports.iter().zip(answer.unwrap_or_default()) {
                rates.adopt_balances(owner, balances, Instant::now());
            }
        }
    }

    /// Receives the announcements of whichever node is the leader. Never returns.
    pub async fn watch_leader(self: Arc<Self>) {
        let mut view = self.node.view();
        loop {
            let leader = view.borrow().leader.clone();
            if leader.is_some() {
                let is_replaced = async { view.wait_for(|now| now.leader != leader).await.is_ok() };
                tokio::select! {
                    Err(error) = self.receive_announcements() => {
                        tracing::debug!(%error, "no announcements from the leader; retrying");
                    }
                    _ = is_replaced => {}
                }
            }

            self.announcement.send_if_modified(|last| last.take().is_some());
            sleep(RETRY_DELAY).await;
        }
    }

    async fn receive_announcements(&self) -> io::Result<()> {
        let mut stream = self.connect(0, &AdminRequest::Watch).await?;
        loop {
            let announcement: Announcement = timeout(WATCH_TIMEOUT, receive(&mut stream)).await??;
            let is_first = self.announcement.borrow().is_none();
            if is_first && self.services.config.current().config.cluster.has_storage() {
                self.services.state.secrets.report_wrong_key(&announcement.key_check);
            }
            self.announcement.send_replace(Some(announcement));
        }
    }
}

/// Returns `true` if every node answers this path itself. A test compares this with the routes that
/// declare `AnsweredBy::Node`.
pub(super) fn is_answered_locally(path: &str) -> bool {
    matches!(path, "/metrics" | "/api/v1/version" | "/api/v1/cluster")
        || path.starts_with("/health/")
        || path.starts_with("/api/v1/cluster/")
}

/// On a cluster node, forwards a request to the leader unless the node answers it itself.
pub(super) async fn forward(
    State(status): State<Arc<ServerStatus>>,
    request: Request,
    next: Next,
) -> Response {
    let front = match status.cluster.get() {
        Some(front) if !is_answered_locally(request.uri().path()) => front,
        Some(_) | None => return next.run(request).await,
    };

    let (mut parts, body) = request.into_parts();
    let client = match cluster_access::client(front, &parts) {
        Ok(client) => client,
        Err(error) => return error.into_response(),
    };
    // This node has checked the secret, and the leader gets the result in `client`.
    parts.headers.remove(CLUSTER_SECRET_HEADER);

    let stream = match front.connect_patiently(0, &AdminRequest::Http(client)).await {
        Ok(stream) => stream,
        Err(error) => return cluster_access::no_leader(front, &error).into_response(),
    };
    let is_safe = parts.method.is_safe();
    let outcome = exchange(stream, Request::from_parts(parts, body), std::future::pending()).await;
    outcome.unwrap_or_else(|error| cluster_access::leader_lost(is_safe, &error).into_response())
}

/// Sends one request and returns its response, whose body is streamed. After an upgrade, a task
/// relays the bytes in both directions. That task, and a stream of events, end when `revoked` completes.
pub(super) async fn exchange(
    stream: AdminStream,
    mut request: Request,
    revoked: impl Future<Output = ()> + Send + 'static,
) -> hyper::Result<Response> {
    // The leader limits the size and the duration of the body, because only it knows the route.
    let limits = request.extensions().get::<RequestLimits>().cloned();
    if let Some(limits) = &limits {
        limits.stream_body();
    }

    let (mut sender, connection) = hyper::client::conn::http1::Builder::new()
        .max_buf_size(BUFFER_BYTES)
        .handshake(TokioIo::new(stream))
        .await?;
    tokio::spawn(connection.with_upgrades());

    let client_upgrade = hyper::upgrade::on(&mut request);
    let mut response = sender.send_request(request).await?;
    if let Some(limits) = &limits {
        limits.on_forwarded(response.headers_mut());
    }

    let content_type = response.headers().get(header::CONTENT_TYPE);
    if content_type.is_some_and(|kind| kind == EVENT_STREAM || kind == "application/x-ndjson") {
        let parts = |body| Body::new(body).into_data_stream().take_until(revoked);
        return Ok(response.map(|body| Body::from_stream(parts(body))));
    }

    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let leader_upgrade = hyper::upgrade::on(&mut response);
        tokio::spawn(async move {
            // The request counts as in progress until its limits are dropped.
            let _in_progress = limits;
            let (Ok(client), Ok(leader)) = (client_upgrade.await, leader_upgrade.await) else {
                return;
            };
            let mut client = TokioIo::new(client);
            let mut leader = TokioIo::new(leader);
            tokio::select! {
                outcome = tokio::io::copy_bidirectional(&mut client, &mut leader) => {
                    tracing::debug!(?outcome, "forwarded WebSocket ended");
                }
                () = revoked => {}
            }
        });
    }
    Ok(response.map(Body::new))
}
