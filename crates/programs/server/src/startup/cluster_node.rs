//! The startup and shutdown of a cluster node, and how it follows the state of the cluster (ADR 67).
//!
//! ```text
//!  startup   open replica -> cluster port -> workers -> settings and definitions -> accept clients
//!  shutdown  not ready -> hand over leadership -> close connections -> leave Raft -> close replica
//! ```
//!
//! The glossary in `ARCHITECTURE.md` defines *shard* and *kernel*. The *front* is the state with
//! which any node answers and forwards HTTP requests.
//!
//! For disaster recovery, a *standby* cluster copies a *primary* one. When the standby takes over,
//! the primary is *stopped*: its nodes restart, and then only let the standby copy the last writes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use broker::KernelSlot;
use broker_api::{CurrentTopology, Node, NodeEndpoint};
use bytes::Bytes;
use cluster::{ClusterView, NodeOptions, Roles, ServingState, SystemOptions};
use driver::{DataShard, Driver, LocalClients, read_clocks};
use signal_hook::consts::{SIGINT, SIGTERM};
use storage::replica::Replica;
use tokio::sync::watch;

use super::leader::LeaderParts;
use super::shard_leaders::ShardLeaders;
use super::signals::Signals;
use super::{
    BoundSockets, Server, StartError, check_authentication, disaster_recovery, listen, system,
    wait_for_shutdown,
};
use crate::lame_duck::{self, Schedule};
use admin_api::Cause;
use admin_http::ClusterFront;
use config::{Config, ConfigHistory, Endpoint, Transport};
use node::auth::AuthService;
use node::cluster::backup;
use node::cluster::disaster_recovery::{RunningPrimary, is_standby};
use node::cluster::load::LoadSampler;
use node::cluster::messages::Announcement;
use node::cluster::view::{self, WEBSOCKET_SUFFIX};
use node::cluster::{problems, shard_connections, uploads};
use node::monitor::{LocalStorage, Source};
use node::net::bind;
use node::os::{VERSION, systemd};
use node::registry::shard_directories::{
    INIT_FILE, SETTINGS_FILE, ShardDirectories, ShardReplicas,
};
use node::registry::{conversion, engines, protocols};
use node::reload;

/// The longest time between two looks at the cluster.
const IDLE_TICK: Duration = Duration::from_millis(500);

/// How long a node whose replica is too damaged to open waits for a leader before it exits.
const DAMAGED_REPLICA_WAIT: Duration = Duration::from_secs(60);

/// Runs the node until a signal ends it.
pub(super) fn run(
    server: &Server<'_>,
    bound: BoundSockets,
    signals: &mut Signals,
) -> Result<(), StartError> {
    let config = &server.loaded.config;
    let validated = &server.validated;
    let secrets = config.cluster.secrets();
    let secrets =
        secrets.map_err(|(key, reason)| StartError::Cluster(format!("{key}: {reason}")))?;
    // The users are in the kernel, which is not open yet. It is safe to continue: without users, a
    // listener that needs a login admits no client.
    let has_users = None;
    check_authentication(&config.security, validated, has_users)?;

    if is_standby(config) {
        return disaster_recovery::run_standby(
            server,
            &start_node(server, &bound, secrets, None)?,
            signals,
        );
    }

    let mut replica = None;
    let mut directories = None;
    if config.cluster.has_storage() {
        replica = Some(open_or_replace_replica(server, &secrets, signals)?);
        directories = Some(Arc::new(ShardDirectories::new(config)));
        check_auth_settings(server)?;
    }

    let storage = replica.clone().zip(directories.clone());
    let node = start_node(server, &bound, secrets.clone(), storage)?;
    let primary_role = disaster_recovery::start_primary(server, &node, signals)?;
    // A node whose cluster was stopped for a takeover by the standby cluster serves no clients.
    let serves_clients = !primary_role.as_ref().is_some_and(RunningPrimary::has_started_stopped);
    if serves_clients {
        let parts = NodeParts {
            node,
            secrets,
            replica: replica.clone(),
            directories,
            primary_role: primary_role.as_ref(),
        };
        serve(server, parts, bound, signals)?;
    } else {
        disaster_recovery::run_stopped(&node, signals)?;
    }

    if let Some(replica) = &replica {
        replica.close();
    }
    let was_stopped_while_serving =
        serves_clients && primary_role.is_some_and(|role| role.is_stopped());
    if was_stopped_while_serving {
        return Err(disaster_recovery::restart(server));
    }
    tracing::info!("shutdown complete");
    Ok(())
}

/// Validates the authentication settings by starting the service and dropping it. A mistake must
/// stop the node at its start, and not when it becomes the leader.
fn check_auth_settings(server: &Server<'_>) -> Result<(), StartError> {
    let config = &server.loaded.config;
    let accounts = server.trusted_accounts.clone();
    AuthService::start(1, Bytes::new(), &config.security, &config.auth, accounts, &server.state)?;
    Ok(())
}

/// The parts of a node that run before it serves clients.
struct NodeParts<'a> {
    node: cluster::Node,
    secrets: Vec<String>,
    /// The replica of shard 0.
    replica: Option<Arc<dyn Replica>>,
    directories: Option<Arc<ShardDirectories>>,
    primary_role: Option<&'a RunningPrimary>,
}

/// Serves clients until a signal, and shuts the node down.
fn serve(
    server: &Server<'_>,
    parts: NodeParts<'_>,
    bound: BoundSockets,
    signals: &mut Signals,
) -> Result<(), StartError> {
    let config = &server.loaded.config;
    let validated = &server.validated;
    let NodeParts { node, secrets, replica, directories, primary_role } = parts;

    // Start the I/O threads. They accept no clients until the topology thread allows it.
    let (polls, worker_queues) = driver::worker_queues(validated.workers)
        .map_err(system("failed to create the event loops"))?;
    let topology = CurrentTopology::pending();
    // The id of the cluster is not known yet. It is applied with the cluster's settings.
    let properties = Node { topology, ..reload::node(config, validated, String::new()) };
    let settings = server.settings(properties, node.name())?;
    let slot = KernelSlot::new(worker_queues.clone(), validated.workers, broker_api::ShardId::META);
    let dispatchers = (0..validated.workers).map(|worker| slot.dispatcher(worker)).collect();
    let (listeners, quic_sockets) = listen(bound)?;
    let local_clients = LocalClients::new(&slot, worker_queues.clone());
    let (driver, meta_shard_conns) = Driver::serve_cluster(
        settings.clone(),
        (polls, worker_queues),
        dispatchers,
        listeners,
        &local_clients,
        timing(config).election_timeout,
    )
    .map_err(system("failed to start the I/O threads"))?;

    let storage =
        replica.map_or(LocalStorage::None, |meta| LocalStorage::Replicas(meta, node.clone()));
    let meta = DataShard {
        slot,
        local_clients: local_clients.clone(),
        shard_conns: meta_shard_conns.clone(),
    };
    let services = server.node_services(&settings, driver.counters(), local_clients, storage);
    // A cluster syncs every write.
    let has_lost_power = false;
    let _marker = server.start_monitor(&services, has_lost_power)?;

    let is_broker = config.cluster.has_role("broker");
    connect_to_nodes(server, &node, &meta_shard_conns);

    let front = ClusterFront::new(node.clone(), meta_shard_conns, services, &secrets, is_broker);
    keep_bytes_in_zones(server, &front);
    shard_connections::accept(&node, front.shards.clone());
    backup::accept(&node, front.shards.clone());
    if let Some(primary_role) = primary_role {
        front.shards.primary.get_or_init(|| primary_role.primary.clone());
    }
    if let Some(directories) = &directories {
        found_restored_cluster(server, &node, directories)?;
    }
    start_front(server, &front);

    let workers = driver.injector();
    let leaders = ShardLeaders::new(LeaderParts { server, front: &front, settings, workers });
    server.announce_started()?;
    tracing::info!(
        "started cluster node {} with roles {}",
        node.name(),
        config.cluster.roles.join(", ")
    );

    let is_taken_over = || primary_role.is_some_and(RunningPrimary::is_stopped);

    // Each shard gets a thread that opens its kernel while this node leads it. The topology thread
    // follows the state of the cluster, and starts those threads for new shards.
    std::thread::scope(|scope| {
        // All threads end when the sender is dropped.
        let (_stop_sender, stop_receiver) = watch::channel(());
        let no_thread = || system("failed to start a thread of the cluster node");
        leaders.start(scope, &stop_receiver, 0, meta).map_err(no_thread())?;

        let follower = Follower::new(server, &front, &driver, quic_sockets, directories);
        let leaders = &leaders;
        let follow = move || {
            follower.run(stop_receiver.clone(), |view| leaders.follow(scope, &stop_receiver, view))
        };
        let thread = std::thread::Builder::new().name("topology".to_owned());
        thread.spawn_scoped(scope, follow).map_err(no_thread())?;

        let manager = &front.services.config;
        let status = &server.status;
        let audit = || drop(server.runtime.spawn(Arc::clone(&front).audit_reload()));
        wait_for_shutdown(signals, manager, status, &config.node, &driver, &audit);

        // After a takeover by the standby cluster, no node of this one remains to lead, and the
        // process restarts instead of exiting.
        if !is_taken_over() {
            systemd::stopping();
            leaders.hand_over();
        }
        Ok::<_, StartError>(())
    })?;

    driver.drain();
    let linger = if is_taken_over() { Some(disaster_recovery::LINGER) } else { None };
    leaders.shut_down(linger);
    Ok(())
}

/// Keeps the workers connected to the leader of shard 0 and, for direct routes, to other brokers.
fn connect_to_nodes(
    server: &Server<'_>,
    node: &cluster::Node,
    meta_shard_conns: &driver::ShardConnections,
) {
    server.runtime.spawn(shard_connections::dial(node.clone(), 0, meta_shard_conns.clone()));

    let config = &server.loaded.config;
    if config.cluster.has_role("broker") && config.cluster.direct_routes {
        let direct_routes =
            shard_connections::serve_direct_routes(node.clone(), meta_shard_conns.clone());
        server.runtime.spawn(direct_routes);
    }
}

/// Lets the workers read the replicas on this node, and upload the batches of bucket streams.
fn keep_bytes_in_zones(server: &Server<'_>, front: &ClusterFront) {
    front.shard_conns.enable_replica_reads(&front.shards.replicas);
    if let Some(uploads) = uploads::open(&server.state.object_storage, &server.runtime) {
        front.shard_conns.enable_uploads(front.shards.uploads.get_or_init(|| uploads));
    }
}

/// Starts the background tasks of the front, and makes the HTTP server use it.
fn start_front(server: &Server<'_>, front: &Arc<ClusterFront>) {
    server.runtime.spawn(front.clone().watch_leader());
    server.runtime.spawn(front.clone().share_rates());
    server.status.set_cluster(front.clone());
    admin_http::report_alarms(&server.status, &server.runtime);
    admin_http::serve_node_metrics(&server.status, server.runtime.clone());
}

fn timing(config: &Config) -> cluster::Timing {
    cluster::Timing {
        heartbeat: Duration::from_millis(config.cluster.heartbeat_interval.0),
        election_timeout: Duration::from_millis(config.cluster.election_timeout.0),
    }
}

/// Opens the replica of shard 0. One that is too damaged is replaced once the others have a leader.
fn open_or_replace_replica(
    server: &Server<'_>,
    secrets: &[String],
    signals: &mut Signals,
) -> Result<Arc<dyn Replica>, StartError> {
    let config = &server.loaded.config;
    conversion::convert_single_node(config).map_err(|error| {
        let name = config.data_dir.display();
        StartError::Cluster(format!(
            "failed to prepare data directory {name} for a cluster: {error}"
        ))
    })?;

    let open = || {
        engines::open_replica(config, &server.state, 0, &config.data_dir)
            .map(|replica| replica as Arc<dyn Replica>)
    };
    let damage = match open() {
        Err(error) if error.is_damaged_replica => error,
        opened => return Ok(opened?),
    };
    tracing::error!("{damage}");

    // Replace the replica only if another node leads, because the data is then copied from it.
    let name = &config.node.name;
    let peers = &config.cluster.peers;
    let began = Instant::now();
    let mut keep_waiting = || {
        began.elapsed() < DAMAGED_REPLICA_WAIT
            && !signals.pending().any(|signal| [SIGTERM, SIGINT].contains(&signal))
    };
    let has_other_leader =
        cluster::await_other_leader(name, peers, secrets, timing(config), &mut keep_waiting)
            .map_err(system("failed to ask the other nodes for their leader"))?;
    if !has_other_leader {
        return Err(damage.into());
    }

    tracing::warn!("replacing the damaged replica with a copy from the leader");
    engines::set_replica_aside(config, &config.data_dir)?;
    Ok(open()?)
}

/// Founds a cluster if `restore --init` has asked for it. The request is removed first, so that it
/// cannot found a second cluster later.
fn found_restored_cluster(
    server: &Server<'_>,
    node: &cluster::Node,
    directories: &ShardDirectories,
) -> Result<(), StartError> {
    if directories.take(INIT_FILE).map_err(system("failed to remove the file shards/init"))? {
        let node = node.clone();
        server.runtime.spawn(async move {
            if let Err(error) = node.execute(cluster::Operation::Initialize).await {
                tracing::error!(
                    "failed to found a cluster with the restored data: {error}; if \
                     `robust-ctl cluster status` shows none, run `robust-ctl cluster init`"
                );
            }
        });
    }
    Ok(())
}

/// Opens the cluster port and starts to look for the leader.
fn start_node(
    server: &Server<'_>,
    bound: &BoundSockets,
    secrets: Vec<String>,
    storage: Option<(Arc<dyn Replica>, Arc<ShardDirectories>)>,
) -> Result<cluster::Node, StartError> {
    let config = &server.loaded.config;
    let keys = &config.cluster;
    let invalid = |error| StartError::Cluster(format!("cluster.listen: {error}"));
    let address: SocketAddr = keys.listen.parse().map_err(invalid)?;
    let socket = bind::bind("cluster", Transport::Plain, &Endpoint::Ip(address))?;
    let advertise = match keys.advertise.as_str() {
        "" => socket.address().unwrap_or(address).to_string(),
        given => given.to_owned(),
    };

    let (replica, directories) = storage.unzip();
    let state = server.state.clone();
    let shard_storage =
        directories.map(|directories| Arc::new(ShardReplicas { directories, state }));
    let options = NodeOptions {
        name: config.node.name.clone(),
        endpoints: endpoints(server, bound, &advertise),
        advertise,
        // A standby node must not join a cluster.
        peers: if is_standby(config) { Vec::new() } else { keys.peers.clone() },
        roles: Roles {
            broker: keys.has_role("broker"),
            meta: keys.has_role("meta"),
            engine: keys.has_role("engine"),
        },
        zone: keys.zone.clone(),
        zone_networks: keys.zone_networks.0.iter().map(ToString::to_string).collect(),
        compresses: keys.compression,
        replace_after: keys.replace_after.0.map(|delay| Duration::from_millis(delay.0)),
        version: VERSION.to_owned(),
        timing: timing(config),
        replica,
        shard_storage: shard_storage.map(|storage| storage as _),
        data_shards: u16::try_from(keys.data_shards).unwrap_or(cluster::DATA_SHARDS_MAX),
        replication_factor: keys.replication_factor.0.map(|factor| factor as usize),
    };
    let port = SystemOptions {
        listener: socket.listen()?.into(),
        secrets,
        raft_threads: server.pool_threads(),
    };
    cluster::Node::start(options, port).map_err(|error| StartError::Cluster(error.to_string()))
}

/// Returns the addresses at which clients reach the TCP listeners of this node.
fn endpoints(server: &Server<'_>, bound: &BoundSockets, advertise: &str) -> Vec<(String, String)> {
    let own_host = advertise.rsplit_once(':').map_or(advertise, |(host, _)| host);
    let mut endpoints = Vec::new();
    for (index, protocol) in server.protocols.iter().enumerate() {
        for transport in Transport::ALL.into_iter().filter(|transport| !transport.is_quic()) {
            let listeners = bound
                .iter()
                .filter(|(info, socket)| info.protocol == index && socket.transport() == transport);
            let addresses = listeners.filter_map(|(_, socket)| socket.address()).collect();
            endpoints.extend(endpoints_of(server, protocol.name(), transport, addresses, own_host));
        }
    }
    endpoints.iter().map(view::encode_endpoint).collect()
}

/// Returns one endpoint for each port on which a protocol listens over a transport. The listeners of
/// the nodes correspond by the name of the table with their address, or else by their order.
fn endpoints_of(
    server: &Server<'_>,
    protocol: &str,
    transport: Transport,
    mut addresses: Vec<SocketAddr>,
    own_host: &str,
) -> Vec<NodeEndpoint> {
    let config = &server.loaded.config;
    let client_host = &config.cluster.client_host;
    let of_transport = match transport.is_encrypted() {
        true => None,
        false => server.validated.advertised_address.as_ref(),
    };
    let default_address = |address: SocketAddr| match of_transport {
        // The advertised address of a whole transport applies only to Kafka.
        Some(advertised) if protocol == protocols::ADVERTISED => advertised.clone(),
        _ if !client_host.is_empty() => (client_host.clone(), address.port()),
        _ if address.ip().is_unspecified() => (own_host.to_owned(), address.port()),
        _ => (address.ip().to_string(), address.port()),
    };

    // A loopback address is announced only if there is no other, or if it has a table.
    let has_table = |address: &SocketAddr| config.advertised_listener(address.port()).is_some();
    if addresses.iter().any(|address| !address.ip().is_loopback() && !has_table(address)) {
        addresses.retain(|address| !address.ip().is_loopback() || has_table(address));
    }

    let suffix = if transport.is_websocket() { WEBSOCKET_SUFFIX } else { "" };
    let mut endpoints: Vec<NodeEndpoint> = Vec::new();
    let mut unnamed = 0;
    for address in addresses {
        // A port can have several addresses, such as one for IPv4 and one for IPv6.
        if endpoints.iter().any(|endpoint| endpoint.listener_port == address.port()) {
            continue;
        }
        let (listener, (host, port)) = match config.advertised_listener(address.port()) {
            Some(table) => (Some(table.name), table.address),
            None => {
                unnamed += 1;
                ((unnamed > 1).then(|| format!("#{unnamed}")), default_address(address))
            }
        };
        endpoints.push(NodeEndpoint {
            protocol: format!("{protocol}{suffix}"),
            is_encrypted: transport.is_encrypted(),
            listener,
            listener_port: address.port(),
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
        });
    }
    endpoints
}

/// Applies the state of the cluster to this node: its settings, topology, alarms and draining.
struct Follower<'a, C: Send + 'static> {
    server: &'a Server<'a>,
    front: &'a ClusterFront,
    driver: &'a Driver<C>,
    /// The node has started to accept clients.
    is_accepting: bool,
    /// The sockets for QUIC, until the node accepts clients.
    datagrams: Option<BoundSockets>,
    /// The last announcement, which stays in effect while there is no leader.
    announcement: Option<Announcement>,
    /// The place of its copy, with which the data shards work after a restart without shard 0.
    directories: Option<Arc<ShardDirectories>>,
    /// The announcement in that copy.
    saved: Option<Announcement>,
    /// The addresses of the brokers that the clients were last told about.
    brokers: Option<BTreeSet<String>>,
    /// The leader of each shard in the previous view.
    leaders: Vec<Option<String>>,
    load: LoadSampler,
    /// The start and the schedule of the disconnects while the node is drained.
    drain: Option<(Instant, Schedule)>,
    has_been_ready: bool,
    /// The time since which the workers have not reached the leader of some data shard.
    unreached_since: Option<Instant>,
}

impl<'a, C: Send + 'static> Follower<'a, C> {
    fn new(
        server: &'a Server<'a>,
        front: &'a ClusterFront,
        driver: &'a Driver<C>,
        datagrams: BoundSockets,
        directories: Option<Arc<ShardDirectories>>,
    ) -> Self {
        let saved = directories.as_ref().and_then(|directories| directories.read(SETTINGS_FILE));
        Self {
            server,
            front,
            driver,
            is_accepting: false,
            datagrams: Some(datagrams),
            announcement: None,
            saved: saved.and_then(|json| serde_json::from_slice(&json).ok()),
            directories,
            brokers: None,
            leaders: Vec::new(),
            load: LoadSampler::new(&front.services.counters),
            drain: None,
            has_been_ready: false,
            unreached_since: None,
        }
    }

    /// Follows the cluster until the sender of `stop` is dropped. Calls `add_shards` with each view
    /// before the sessions learn of it.
    fn run(mut self, mut stop: watch::Receiver<()>, add_shards: impl Fn(&ClusterView)) {
        let mut view = self.front.node.view();
        let mut announcements = self.front.announcement.subscribe();
        loop {
            let current = view.borrow_and_update().clone();
            // The leader of shard 0 announces the cluster's settings.
            let from_leader = announcements.borrow_and_update().clone();
            let has_leader = from_leader.is_some();
            self.adopt_announcement(from_leader, &current);

            add_shards(&current);
            self.accept_after_definitions(has_leader);
            self.apply_topology(&current);

            self.save_announcement();
            self.report_problems(&current);

            let is_draining = self.continue_drain();
            self.report_health(&current);
            if let Some(load) = self.load.sample(&self.front.services.counters) {
                self.front.node.set_node_load(load);
            }

            // A drain advances with time, and readiness is polled, so both need the short tick.
            let tick =
                if is_draining || !self.has_been_ready { lame_duck::TICK } else { IDLE_TICK };
            let is_stopped = self.server.runtime.block_on(async {
                tokio::select! {
                    _ = stop.changed() => true,
                    Ok(()) = view.changed() => false,
                    Ok(()) = announcements.changed() => false,
                    () = tokio::time::sleep(tick) => false,
                }
            });
            if is_stopped {
                return;
            }
        }
    }

    /// Applies and keeps the leader's announcement. If there has been none since this node started,
    /// the copy on disk takes its place, so that the data shards can work.
    fn adopt_announcement(&mut self, from_leader: Option<Announcement>, view: &ClusterView) {
        let needs_saved =
            from_leader.is_none() && self.announcement.is_none() && !view.shards.is_empty();
        let announcement = if needs_saved { self.saved.clone() } else { from_leader };
        if let Some(announcement) = announcement {
            self.apply_settings(&announcement);
            self.announcement = Some(announcement);
        }
    }

    /// Passes the problems of the cluster to the alarms of this node.
    fn report_problems(&mut self, current: &ClusterView) {
        let monitor = &self.front.services.monitor;
        let leaders = problems::leaders(current);
        if leaders != self.leaders {
            self.leaders = leaders;
            monitor.alarms.note_leader_change(read_clocks().unix_ms);
        }

        let mut found = problems::find(current, self.front.node.name());
        found.extend(self.front.shards.find_problems());
        if let entries @ 1.. = self.front.node.metrics().possibly_dropped_entries {
            found.push((monitor.node(), Cause::WritesDiscarded { entries }));
        }
        monitor.alarms.observe(read_clocks().unix_ms, Source::Cluster, found);
        if let Some(primary) = self.front.shards.primary.get() {
            node::cluster::disaster_recovery::report_problem(primary, &monitor.alarms);
        }
    }

    /// Starts to accept clients, also over QUIC, once the leader has announced that the definitions
    /// file is imported. Before that, a message could be confirmed although its binding is still
    /// missing (ADR 128). Later calls do nothing.
    fn accept_after_definitions(&mut self, has_leader: bool) {
        let Some(last) = &self.announcement else { return };
        if self.is_accepting || last.is_importing {
            return;
        }

        // Without a leader, the announcement can be older than the definitions file. It then counts
        // only if it has the digest of that file.
        let server = self.server;
        let is_current = has_leader
            || server.definitions.as_ref().is_none_or(|file| file.digest() == last.definitions);
        if !is_current {
            return;
        }

        self.is_accepting = true;
        let datagrams = self.datagrams.take().unwrap_or_default();
        if let Err(error) = server.serve_quic(datagrams, &self.driver.injector()) {
            tracing::error!("{error}; continuing without QUIC");
        }
        self.driver.start_accepting();
        self.front.has_definitions.store(true, Ordering::Relaxed);
    }

    /// Keeps the availability of this node current, and tells the others if they cannot rely on it.
    fn report_health(&mut self, view: &ClusterView) {
        if self.front.availability().is_ok() && !self.has_been_ready {
            self.has_been_ready = true;
            self.server.log_ready();
        }

        if self.front.shards.unreached(view).is_none() {
            self.unreached_since = None;
        } else if self.unreached_since.is_none() {
            self.unreached_since = Some(Instant::now());
        }
        let grace = self.front.failover_grace();
        self.front.node.set_serving(ServingState {
            is_cut_off: self.unreached_since.is_some_and(|since| since.elapsed() >= grace),
            is_stopping: !self.server.status.is_serving(),
            disk: cluster::DiskSpace::new(self.front.services.monitor.disk()),
        });
    }

    fn apply_settings(&self, announcement: &Announcement) {
        let manager = &self.front.services.config;
        let is_current = manager.node().cluster_id == announcement.cluster_id
            && manager.overrides().is_none_or(|own| own == announcement.settings);
        // The leader has the settings from its storage, with their history.
        if !is_current && self.front.node.leadership().borrow().is_none() {
            let changes =
                ConfigHistory { values: announcement.settings.clone(), history: Vec::new() };
            manager.adopt(changes, announcement.cluster_id.clone());
        }
    }

    fn save_announcement(&mut self) {
        let Some(directories) = &self.directories else { return };
        let Some(current) = &self.announcement else { return };
        if self.saved.as_ref() == Some(current) {
            return;
        }

        let json = serde_json::to_vec(current).map_err(std::io::Error::from);
        if let Err(error) = json.and_then(|json| directories.write(SETTINGS_FILE, &json)) {
            tracing::warn!(%error, "failed to store this node's copy of the cluster's settings");
        }
        self.saved = Some(current.clone());
    }

    /// Gives the sessions the current topology, once this node has the settings of the cluster.
    /// Notifies them if the addresses of the brokers have changed.
    fn apply_topology(&mut self, view: &ClusterView) {
        let node = self.front.services.config.node();
        let Some(announcement) = &self.announcement else { return };
        let has_cluster_settings = !node.cluster_id.is_empty();
        if !has_cluster_settings {
            return;
        }
        // Delay the first topology until the first data shards exist, because a stream that is
        // created earlier would not be spread over them.
        if view.is_forming && node.topology.is_pending() {
            return;
        }

        let stores = &self.server.state.object_storage;
        let mut topology =
            view::topology(view, announcement, node.topology.get().as_deref(), stores);
        topology.balances_partitions &=
            self.front.services.config.current().config.cluster.balance_partitions;

        let endpoints = topology.brokers().flat_map(|broker| &broker.endpoints);
        let brokers = Some(endpoints.map(NodeEndpoint::to_string).collect());
        node.topology.set(topology);
        if self.brokers != brokers {
            self.brokers = brokers;
            self.driver.announce_brokers();
        }
    }

    /// While an operator drains this node, disconnects a growing fraction of its clients. Returns
    /// `true` while that is in progress.
    fn continue_drain(&mut self) -> bool {
        // Do nothing in lame duck mode, which disconnects the clients on its own schedule.
        if !self.server.status.is_serving() {
            return false;
        }

        if !*self.front.node.draining().borrow() {
            if self.drain.take().is_some() {
                tracing::info!("this node is no longer drained");
                self.driver.evacuate(None);
            }
            return false;
        }

        let (began, schedule) = self.drain.get_or_insert_with(|| {
            tracing::info!("this node is drained; disconnecting its clients gradually");
            let config = &self.server.loaded.config.node;
            (Instant::now(), Schedule::of(config, &self.front.services.counters))
        });
        let fraction = schedule.fraction(began.elapsed());
        self.driver.evacuate(Some(fraction));
        fraction < 1.0
    }
}
