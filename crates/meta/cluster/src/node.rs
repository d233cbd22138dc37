//! The public handle of a node, and its thread.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{fmt, io};

use consensus::{Connection, Leadership, Shard, ShardError, ShardOptions, Timing};
use storage::replica::Replica;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;

use crate::clocks::SystemClocks;
use crate::dialer::{Dialer, OtherClusterDialer};
use crate::message::{Purpose, Service};
use crate::metrics::NodeMetrics;
use crate::operation::{Operation, OperationError};
use crate::peer::{Connector, Network};
use crate::raft_threads::RaftThreads;
use crate::registry::{LossTimer, Registry};
use crate::runtime::{Executor, Runtime, Tokio};
use crate::shard_storage::ShardStorage;
use crate::shard_view::ShardLoad;
use crate::state::{NodeState, lock};
use crate::stream::PeerStream;
use crate::table::ShardTable;
use crate::view::{ClusterView, NodeLoad, NodeView, Roles, ServingState};
use crate::{balancer, discovery, listener, membership, operations, reachability, replicas, tls};

/// The longest time for each of the two steps of a shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait for the leader's answer to an urgent report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The settings of a [`Node`].
pub struct NodeOptions {
    /// The name of the node, which must be unique in the cluster.
    pub name: String,
    /// The address at which the other nodes reach that port, as `host:port`.
    pub advertise: String,
    /// The cluster addresses of some nodes. They can include this one.
    pub peers: Vec<String>,
    /// The components that the node runs.
    pub roles: Roles,
    /// The zone of the node, or empty if it has none.
    pub zone: String,
    /// The networks of the clients in that zone, in CIDR notation. They are only passed on.
    pub zone_networks: Vec<String>,
    /// Whether the node compresses the records that it replicates to other zones.
    pub compresses: bool,
    /// The version of the server.
    pub version: String,
    /// The timeouts.
    pub timing: Timing,
    /// The addresses for clients, each with the name of its listener. They are only passed on.
    pub endpoints: Vec<(String, String)>,
    /// The storage of a node with the `meta` or `engine` role.
    pub replica: Option<Arc<dyn Replica>>,
    /// The directories of that node's data shards.
    pub shard_storage: Option<Arc<dyn ShardStorage>>,
    /// The number of data shards that this node creates while it leads shard 0.
    pub data_shards: u16,
    /// The number of voters that it gives each shard. `None` derives it from the number of nodes.
    pub replication_factor: Option<usize>,
    /// The time after which this node, while it leads shard 0, replaces the replicas of a silent node,
    /// and a replica that is stuck.
    pub replace_after: Option<Duration>,
}

impl fmt::Debug for NodeOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeOptions").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The port and the threads of a [`Node`].
pub struct SystemOptions {
    /// The listening socket of the cluster port.
    pub listener: std::net::TcpListener,
    /// The secrets that peers can know. This node proves that it knows the first.
    pub secrets: Vec<String>,
    /// The highest number of threads that run Raft groups. There is always one.
    pub raft_threads: u16,
}

/// Omits the secrets.
impl fmt::Debug for SystemOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SystemOptions").field("listener", &self.listener).finish_non_exhaustive()
    }
}

/// The reason why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No certificate can be derived from the secrets.
    #[error("invalid cluster secret: {0}")]
    Secret(String),
    /// The replica cannot be read or written or belongs to another node, or the timing is invalid.
    #[error("failed to start the replica: {0}")]
    Shard(#[from] ShardError),
    /// A system call has failed.
    #[error("failed to start the cluster thread: {0}")]
    System(#[from] io::Error),
}

/// The thread of a node, and the sender whose drop stops it.
type Thread = (oneshot::Sender<()>, JoinHandle<()>);

/// This server's part in a cluster. The async methods work on any runtime.
#[derive(Clone)]
pub struct Node {
    state: Arc<NodeState>,
    thread: Arc<Mutex<Option<Thread>>>,
    /// Keeps the channel of a node without a replica open.
    _never_leads: watch::Sender<Option<Leadership>>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("name", &self.name()).finish_non_exhaustive()
    }
}

impl Node {
    /// Starts the thread of the node. It ends at [`Node::shutdown`], or when all handles are dropped.
    ///
    /// # Errors
    ///
    /// Returns [`StartError`].
    pub fn start(options: NodeOptions, system: SystemOptions) -> Result<Self, StartError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let threads = Arc::new(RaftThreads::new(runtime.handle().clone(), system.raft_threads));
        // A node without a replica of shard 0 watches this channel, which never announces a
        // leadership. The handle keeps the sender, so that the channel stays open.
        let never_leads = watch::Sender::new(None);
        let (start_result, started) = mpsc::channel();
        let (stop, stopped) = oneshot::channel();
        let no_leadership = never_leads.subscribe();

        let thread = std::thread::Builder::new().name("cluster".to_owned()).spawn(move || {
            runtime.block_on(async {
                let result = start_on_port(options, system, threads.clone(), no_leadership).await;
                let running = result.as_ref().ok().cloned();
                let _ = start_result.send(result);
                let Some(state) = running else { return };

                // The signal is the drop of the sender, so the result is always an error.
                let _ = stopped.await;
                leave(&state).await;
            });

            // Stop the Raft threads outside `block_on`, because a task cannot shut down a runtime.
            threads.shut_down();
            // Do not wait for blocking tasks, because a name lookup could delay the shutdown.
            runtime.shutdown_background();
        })?;

        let state = started.recv().map_err(io::Error::other)??;
        let thread = Arc::new(Mutex::new(Some((stop, thread))));
        Ok(Self { state, thread, _never_leads: never_leads })
    }

    /// Starts a node without threads and without a port, as a simulation needs it. The node runs
    /// until the executor drops its tasks. It has no connections for handlers.
    ///
    /// # Errors
    ///
    /// Returns [`StartError`].
    pub async fn start_on(
        options: NodeOptions,
        executor: Arc<dyn Executor>,
        network: Arc<dyn Network>,
    ) -> Result<Self, StartError> {
        let never_leads = watch::Sender::new(None);
        let connector = Connector::Frames(network);
        let state =
            start_tasks(options, Runtime(executor), connector, never_leads.subscribe()).await?;
        Ok(Self { state, thread: Arc::default(), _never_leads: never_leads })
    }

    /// Serves a connection that another node has opened on its [`Network`].
    pub fn accept(&self, connection: Connection) {
        self.state.runtime.spawn(listener::serve_connection(self.state.clone(), connection.into()));
    }

    /// Returns the name of this node.
    pub fn name(&self) -> &str {
        &self.state.own.name
    }

    /// Returns the random id that the cluster got when it was founded, once this node knows it.
    pub fn raft_cluster_id(&self) -> Option<u128> {
        self.state.dialer.cluster_id.get().copied().map(u128::from_be_bytes)
    }

    /// Returns the current epoch of this node, which is `None` while it does not lead.
    pub fn leadership(&self) -> watch::Receiver<Option<Leadership>> {
        self.state.leadership.clone()
    }

    /// Like [`Self::leadership`], for any shard. The node need not have a replica of it yet.
    pub fn shard_leadership(&self, shard: u16) -> watch::Receiver<Option<Leadership>> {
        if shard == 0 { self.leadership() } else { self.state.shard_leadership(shard).subscribe() }
    }

    /// Returns this node's open replica of any shard.
    pub fn shard(&self, id: u16) -> Option<Shard> {
        self.state.any_shard(id)
    }

    /// Returns the open replicas of data shards, ordered by shard.
    pub fn data_replicas(&self) -> Vec<(u16, Arc<dyn Replica>)> {
        let replicas = lock(&self.state.replicas);
        replicas.iter().filter_map(|(id, own)| Some((*id, own.open.as_ref()?.1.clone()))).collect()
    }

    /// Sets the load that this node reports for a data shard while it leads it.
    pub fn set_load(&self, shard: u16, load: ShardLoad) {
        if let Some(own) = lock(&self.state.replicas).get_mut(&shard) {
            own.load = load;
        }
    }

    /// Describes the records of a shard that no replica can read, in the fault that this node reports
    /// while it leads the shard.
    pub fn set_lost_records(&self, shard: u16, description: Option<String>) {
        if let Some(shard) = self.state.any_shard(shard) {
            shard.set_lost_records(description);
        }
    }

    /// Sets the state of the service to clients that this node reports.
    pub fn set_serving(&self, serving: ServingState) {
        let before = std::mem::replace(&mut *lock(&self.state.serving), serving);
        if before != serving {
            self.state.refresh.notify_waiters();
        }
    }

    /// Sets the load of this node for its next reports.
    pub fn set_node_load(&self, load: NodeLoad) {
        *lock(&self.state.load) = Some(load);
    }

    /// Asks the leader for its view, which this node otherwise gets up to an election timeout later.
    /// It waits at most half a second, and not at all if this node leads or knows no leader.
    pub async fn refresh_view(&self) {
        let mut view = self.state.view.subscribe();
        let follows = view.borrow_and_update().leader.as_ref().is_some_and(|it| it != self.name());
        self.state.report_soon();
        if follows {
            let _ = self.state.runtime.timeout(REPORT_TIMEOUT, view.changed()).await;
        }
    }

    /// Returns the timeouts of this node.
    pub fn timing(&self) -> Timing {
        self.state.timing
    }

    /// Returns the system clocks that this node knows.
    pub fn clocks(&self) -> Arc<SystemClocks> {
        self.state.dialer.clocks.clone()
    }

    /// Returns the state of the cluster, which is replaced several times per second.
    pub fn view(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.state.view.subscribe()
    }

    /// Returns whether an operator is draining this node.
    pub fn draining(&self) -> watch::Receiver<bool> {
        self.state.is_draining.subscribe()
    }

    /// Returns the counters of this node.
    pub fn metrics(&self) -> NodeMetrics {
        let counters = &self.state.dialer.counters;
        let ids = self.data_replicas().into_iter().map(|(id, _)| id).chain([0]);
        let all: Vec<_> = ids.filter_map(|id| Some(self.state.any_shard(id)?.status())).collect();
        NodeMetrics {
            leader_changes: counters.leader_changes.load(Ordering::Relaxed),
            balancing_steps: counters.balancing_steps.load(Ordering::Relaxed),
            rejected_connections: counters.rejected_connections.load(Ordering::Relaxed),
            snapshots_sent: all.iter().map(|status| status.snapshots_sent).sum(),
            snapshots_received: all.iter().map(|status| status.snapshots_received).sum(),
            possibly_dropped_entries: counters.possibly_dropped_entries.load(Ordering::Relaxed)
                + all.iter().map(|status| status.possibly_dropped_entries).sum::<u64>(),
            bytes_sent: counters.bytes_sent.load(Ordering::Relaxed),
            bytes_received: counters.bytes_received.load(Ordering::Relaxed),
        }
    }

    /// Returns the bytes that this node has written to the sockets of its connections to other zones,
    /// each with the name of their purpose. A standby cluster and its primary count as other zones.
    pub fn cross_zone_bytes(&self) -> Vec<(&'static str, u64)> {
        self.state.dialer.counters.cross_zone_bytes.read()
    }

    /// Makes [`Self::cross_zone_bytes`] include the connections of a dialer.
    pub fn count_traffic_of(&self, dialer: &mut OtherClusterDialer) {
        dialer.count_like(&self.state.dialer);
    }

    /// Returns [`NodeOptions::compresses`].
    pub fn compresses(&self) -> bool {
        self.state.dialer.compresses
    }

    /// Executes a command. It continues if the future is dropped.
    ///
    /// # Errors
    ///
    /// Returns [`OperationError`].
    pub async fn execute(&self, operation: Operation) -> Result<(), OperationError> {
        let state = self.state.clone();
        let task =
            self.state.runtime.spawn(async move { operations::execute(&state, operation).await });
        task.join()
            .await
            .ok_or_else(|| OperationError::Failed("the node is shutting down".to_owned()))?
    }

    /// Makes one attempt to connect to the leader of a shard. The stream belongs to the caller's runtime.
    ///
    /// # Errors
    ///
    /// Returns an error if no leader is known, or if it does not accept the connection.
    pub async fn connect_to_leader(&self, purpose: Purpose, shard: u16) -> io::Result<PeerStream> {
        self.state.dial_leader(shard, Service::Handler(purpose, shard)).await?.into_stream()
    }

    /// Makes one attempt to connect to a shard on a node. The stream belongs to the caller's runtime.
    ///
    /// # Errors
    ///
    /// Returns an error if the node is unknown, or if it does not accept the connection.
    pub async fn connect(
        &self,
        node_name: &str,
        purpose: Purpose,
        shard: u16,
    ) -> io::Result<PeerStream> {
        self.state.dial(node_name, Service::Handler(purpose, shard)).await?.into_stream()
    }

    /// Sets the receiver of connections. It runs on the thread of the node and must not block.
    pub fn set_handler(&self, purpose: Purpose, handler: Arc<dyn Fn(PeerStream) + Send + Sync>) {
        lock(&self.state.handlers).insert(purpose, handler);
    }

    /// Hands over the leaderships, stops the thread and closes the replicas of data shards, but not
    /// that of shard 0. It blocks.
    pub fn shutdown(&self) {
        let Some((stop, thread)) = lock(&self.thread).take() else { return };
        drop(stop);
        if thread.join().is_err() {
            tracing::error!("the cluster thread has panicked");
        }
        self.data_replicas().iter().for_each(|(_, replica)| replica.close());
    }
}

/// Starts the replica of shard 0, and gives its clock and its cluster id to the dialer.
async fn start_meta_shard(
    replica: Arc<dyn Replica>,
    dialer: &Dialer,
    timing: Timing,
) -> Result<Shard, StartError> {
    dialer.clocks.set_trusted(replica.clocks().wall_ms);
    let new_id = dialer.runtime.random()?;
    let transport = Arc::new(dialer.clone());
    let options = ShardOptions { replica, transport, timing, new_id };
    let shard = dialer.runtime.start_shard(0, options).await?;

    if let Err(error) = shard.check_owner(&dialer.name) {
        shard.shutdown().await;
        return Err(error.into());
    }
    if let Some(cluster_id) = shard.cluster_id() {
        dialer.cluster_id.get_or_init(|| cluster_id.to_be_bytes());
    }
    Ok(shard)
}

/// Starts the tasks of a node on its threads, and accepts connections on the cluster port.
async fn start_on_port(
    options: NodeOptions,
    system: SystemOptions,
    threads: Arc<RaftThreads>,
    no_leadership: watch::Receiver<Option<Leadership>>,
) -> Result<Arc<NodeState>, StartError> {
    let tls =
        tls::configs(&system.secrets).map_err(|error| StartError::Secret(error.to_string()))?;
    system.listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(system.listener)?;

    let runtime = Runtime(Arc::new(Tokio::Threads(threads)));
    let connector = Connector::Tls(tls.client.into());
    let state = start_tasks(options, runtime, connector, no_leadership).await?;
    state.runtime.spawn(listener::run(state.clone(), listener, tls.server.into()));
    Ok(state)
}

/// Creates the state of a node and spawns its tasks. A node without a replica of shard 0 uses
/// `no_leadership`, which always holds `None`.
async fn start_tasks(
    options: NodeOptions,
    runtime: Runtime,
    connector: Connector,
    no_leadership: watch::Receiver<Option<Leadership>>,
) -> Result<Arc<NodeState>, StartError> {
    let NodeOptions { name, advertise, peers, roles, timing, replica, .. } = options;

    let view = watch::Sender::default();
    let dialer = Dialer {
        view: view.subscribe(),
        name: name.clone(),
        zone: options.zone.clone(),
        other_site: Vec::new(),
        compresses: options.compresses,
        shard: 0,
        cluster_id: Arc::new(OnceLock::new()),
        connector,
        runtime: runtime.clone(),
        timeout: timing.lease(),
        counters: Arc::default(),
        clocks: Arc::default(),
    };
    let shard = match replica.clone() {
        Some(replica) => Some(start_meta_shard(replica, &dialer, timing).await?),
        None => None,
    };

    let own = NodeView {
        name,
        id: shard.as_ref().map(Shard::id),
        address: advertise,
        roles,
        zone: options.zone,
        zone_networks: options.zone_networks,
        version: options.version,
        endpoints: options.endpoints,
        ..NodeView::default()
    };
    let offline_after = timing.lease() * 2;
    let state = Arc::new(NodeState {
        own,
        timing,
        dialer,
        runtime,
        leadership: shard.as_ref().map_or(no_leadership, Shard::leadership),
        shard,
        replica,
        view,
        is_draining: watch::Sender::new(false),
        registry: Mutex::new(Registry::new(offline_after, Instant::now())),
        seeds: Mutex::new(peers.into_iter().collect()),
        hints: Mutex::default(),
        refusal: Mutex::default(),
        handlers: Mutex::default(),
        refresh: Notify::new(),
        changing: tokio::sync::Mutex::default(),
        data_shards: options.data_shards,
        replication_factor: options.replication_factor,
        table: watch::Sender::default(),
        planning: tokio::sync::Mutex::default(),
        replicas: Mutex::default(),
        shard_leaderships: Mutex::default(),
        unreachable: Mutex::default(),
        serving: Mutex::default(),
        load: Mutex::default(),
        loss_timer: Mutex::new(LossTimer::new(options.replace_after)),
    });

    if let Some(storage) = options.shard_storage {
        // Ignore an unreadable copy of the shard table, because other nodes send theirs.
        if let Some(Ok(table)) = storage.load_table().as_ref().map(ShardTable::decode) {
            state.adopt_table(&table);
        }
        let stored = storage.list()?;
        state.runtime.spawn(replicas::run(state.clone(), storage, stored));
        state.runtime.spawn(balancer::run(state.clone()));
    }

    state.publish_own_view();
    state.runtime.spawn(discovery::run(state.clone()));
    state.runtime.spawn(reachability::run(state.clone()));
    if state.shard.is_some() {
        state.runtime.spawn(membership::run(state.clone()));
    }
    Ok(state)
}

/// Hands over the leaderships of this node and stops its replicas, for all shards concurrently.
async fn leave(state: &Arc<NodeState>) {
    lock(&state.handlers).clear();

    let ids: Vec<u16> = lock(&state.replicas).keys().copied().chain([0]).collect();
    // Skip a replica that is not open: this node lacks shard 0, or a data shard has failed.
    let shards: Vec<_> =
        ids.into_iter().filter_map(|id| Some((id, state.any_shard(id)?))).collect();

    let mut handovers = JoinSet::new();
    for &(id, _) in &shards {
        let state = state.clone();
        handovers.spawn(async move {
            let handing_over = async {
                match id {
                    0 => operations::hand_over(&state).await,
                    _ => replicas::transfer(&state, id, None).await,
                }
            };
            // Ignore a failed handover, because the others then hold an election after the lease.
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, handing_over).await;
        });
    }
    handovers.join_all().await;
    announce_stop(state).await;

    let mut shutdowns = JoinSet::new();
    for (_, shard) in shards {
        shutdowns.spawn(async move {
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, shard.shutdown()).await;
        });
    }
    shutdowns.join_all().await;
}

/// Tells the leader of shard 0 that this node stops. The leader would otherwise count on it for
/// another lease, and let a script stop a second node.
async fn announce_stop(state: &NodeState) {
    // No quorum counts on a node without storage.
    let Some(shard) = &state.shard else { return };
    let has_other_leader = shard.status().leader.is_some_and(|leader| leader != shard.id());
    if !has_other_leader {
        return;
    }

    lock(&state.serving).is_stopping = true;
    // Unlike `report_soon`, this also causes another report if one is in flight.
    state.refresh.notify_one();

    let name = &state.own.name;
    let is_announced = |view: &Arc<ClusterView>| {
        let is_from_leader = view.leader.as_ref().is_some_and(|leader| leader != name);
        is_from_leader && view.node(name).is_some_and(|own| own.serving.is_stopping)
    };
    let mut view = state.view.subscribe();
    drop(state.runtime.timeout(REPORT_TIMEOUT, view.wait_for(is_announced)).await);
}
