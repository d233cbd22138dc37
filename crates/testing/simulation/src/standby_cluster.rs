//! A standby cluster of two nodes, and its connections to the simulated cluster that it follows.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use broker_api::ShardId;
use bytes::Bytes;
use consensus::simulation::{Task, elapsed, sleep, spawn};
use consensus::{BoxFuture, Connection, FrameReceiver, Shard};
use standby::{
    ClusterInfo, MovedLogs, Network, Primary, PrimaryNode, Promotion, Standby, StandbyNode,
    StandbyOptions,
};
use storage::Engine;
use storage::replica::Replica;
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::{JournalEngine, JournalReplica};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::clock::Reading;
use crate::node::{self, journal_options};
use crate::world::{NODES, Process, Sender, World, node_name};

/// The names and addresses of the standby nodes.
pub(crate) const STANDBYS: [&str; 2] = ["s0", "s1"];

/// The time that a frame takes between the clusters.
const DISTANCE: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(crate) struct StandbyState {
    /// `true` while nothing arrives between the clusters.
    pub(crate) is_cut_off: bool,
    pub(crate) disks: BTreeMap<u16, SimFs>,
    pub(crate) journals: BTreeMap<u16, Arc<JournalReplica>>,
    /// The directory, the process and the tasks of each node.
    nodes: BTreeMap<usize, (SimFs, Arc<Standby>, Vec<Task>)>,
}

#[derive(Clone)]
pub(crate) struct StandbyCluster {
    primary: World,
    state: Arc<Mutex<StandbyState>>,
}

impl fmt::Debug for StandbyCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Site")
    }
}

impl StandbyCluster {
    pub(crate) fn start(primary: &World) -> Self {
        let standby = Self { primary: primary.clone(), state: Arc::default() };
        (0..STANDBYS.len()).for_each(|node| standby.start_node(node, SimFs::new(primary.random())));
        standby
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, StandbyState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the network as the standby nodes see it.
    pub(crate) fn network(&self) -> Arc<dyn Network> {
        Arc::new(Endpoint { standby: self.clone(), process: None })
    }

    /// Returns the part of a process of the primary that deals with this cluster.
    pub(crate) fn primary_on(&self, process: &Process) -> Primary {
        let network = Endpoint { standby: self.clone(), process: Some(process.clone()) };
        Primary::new(Arc::new(process.clone()), Arc::new(network))
    }

    fn start_node(&self, node: usize, files: SimFs) {
        let standby = Standby::open(StandbyOptions {
            name: STANDBYS[node].to_owned(),
            standby_nodes: STANDBYS.map(str::to_owned).into(),
            primary: (0..NODES).map(node_name).collect(),
            files: Arc::new(files.clone()),
            node: Arc::new(self.clone()),
            network: self.network(),
        });
        let standby = Arc::new(standby.expect("the state of a standby node survives a crash"));
        let follower = standby.clone();
        let task = spawn(async move { follower.follow().await });
        self.state().nodes.insert(node, (files, standby, vec![task]));
    }

    /// Cuts the power of a node, and starts it again.
    pub(crate) fn crash(&self, node: usize) {
        let mut state = self.state();
        let (files, _, tasks) = state.nodes.remove(&node).expect("the node runs");
        tasks.iter().for_each(Task::abort);
        for (shard, disk) in &mut state.disks {
            if usize::from(*shard) % STANDBYS.len() == node {
                *disk = disk.crash(CrashModel::Power);
            }
        }
        drop(state);
        self.start_node(node, files.crash(CrashModel::Power));
    }

    /// Ends the tasks, and frees the nodes, which refer to the cluster.
    pub(crate) fn stop(&self) {
        let nodes = std::mem::take(&mut self.state().nodes);
        nodes.values().flat_map(|(.., tasks)| tasks).for_each(Task::abort);
    }
}

impl StandbyNode for StandbyCluster {
    fn open(&self, shard: u16) -> BoxFuture<'static, io::Result<Arc<dyn Replica>>> {
        let new_disk = SimFs::new(self.primary.random());
        let disk = self.state().disks.entry(shard).or_insert(new_disk).clone();
        let journal = JournalReplica::open_inline(Arc::new(disk), journal_options(&self.primary));
        let journal = Arc::new(journal.expect("the replica of a standby opens"));
        self.state().journals.insert(shard, journal.clone());
        Box::pin(async move { Ok(journal as Arc<dyn Replica>) })
    }

    /// No shard is ever removed, so the end of a round only runs the maintenance.
    fn retain(&self, shards: Vec<u16>) -> BoxFuture<'static, io::Result<()>> {
        for shard in shards {
            let journal = self.state().journals[&shard].clone();
            (0..8).take_while(|_| journal.maintain()).for_each(drop);
        }
        Box::pin(async { Ok(()) })
    }

    fn check(&self, _: Vec<u16>) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    fn moves(&self, shards: Vec<u16>) -> BoxFuture<'static, io::Result<MovedLogs>> {
        let mut moved = Vec::new();
        for shard in shards {
            let engine: Arc<dyn Engine> = self.state().journals[&shard].reader();
            moved.extend(
                broker::completed_moves(&engine, ShardId(shard)).expect("the rows are intact"),
            );
        }
        Box::pin(async { Ok(moved) })
    }

    fn detach(&self, promotion: Promotion, shards: Vec<u16>) -> BoxFuture<'static, io::Result<()>> {
        for shard in shards {
            let disk = Arc::new(self.state().disks[&shard].clone());
            let options = || journal_options(&self.primary);
            storage_journal::detach_without_downtime(disk.clone(), options())
                .expect("the replica is closed");
            let engine: Arc<dyn Engine> =
                Arc::new(JournalEngine::open_inline(disk, options()).expect("it is detached"));
            broker::promote_shard(
                &engine,
                ShardId(shard),
                &promotion.cluster.shards,
                true,
                &promotion.moved,
            )
            .expect("the disk works");
            broker::rewrite_rows(
                &*engine,
                kafka::GROUP_MODULE,
                kafka::group::fence_transaction_row,
            )
            .expect("the disk works");
            engine.close();
        }
        Box::pin(async { Ok(()) })
    }
}

impl PrimaryNode for Process {
    fn name(&self) -> String {
        node_name(self.node)
    }

    fn cluster_id(&self) -> Option<String> {
        Some("primary".to_owned())
    }

    fn cluster(&self) -> Option<ClusterInfo> {
        let shards = self.world.shards().map(|shard| shard.0).collect();
        Some(ClusterInfo { id: self.cluster_id()?, nodes: Vec::new(), shards, terms: 0 })
    }

    fn shard(&self, id: u16) -> Option<Shard> {
        self.world.raft(ShardId(id), self.node)
    }

    fn leader_address(&self, shard: u16) -> Option<String> {
        self.world.leader(ShardId(shard)).map(node_name)
    }

    fn replaced(&self) -> Option<String> {
        None
    }

    fn stop(&self) -> io::Result<bool> {
        node::stop(&self.world, self.node, CrashModel::Kill);
        Ok(true)
    }
}

/// The network of a process of the primary, or else that of the standby nodes.
#[derive(Debug)]
struct Endpoint {
    standby: StandbyCluster,
    process: Option<Process>,
}

impl Endpoint {
    fn open(&self, address: &str) -> Option<Connection> {
        let standby = &self.standby;
        let world = &self.standby.primary;
        let standby_node = STANDBYS.iter().position(|name| *name == address);
        let is_remote = standby_node.is_some() == self.process.is_some();
        if is_remote && standby.state().is_cut_off {
            return None;
        }

        // Different delays within a cluster let its shards reach a step at different times.
        let delay = if is_remote { DISTANCE } else { world.millis(0..60) };
        let (to_server, requests) = unbounded_channel();
        let (to_client, answers) = unbounded_channel();
        let end = |sender, queue| Connection {
            sender: Box::new(Sender(sender, None)),
            receiver: Box::new(Delayed {
                queue,
                delay,
                standby: is_remote.then(|| standby.clone()),
            }),
        };

        let accepted = end(to_client, requests);
        if let Some(node) = standby_node {
            let mut state = standby.state();
            let (_, standby, tasks) = state.nodes.get_mut(&node)?;
            let standby = standby.clone();
            tasks.push(spawn(async move { standby.serve(accepted).await }));
        } else {
            let process = world.process((0..NODES).find(|node| node_name(*node) == address)?)?;
            let primary = standby.primary_on(&process);
            process.spawn(async move { primary.serve(accepted).await });
        }
        Some(end(to_server, answers))
    }
}

impl Network for Endpoint {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(
            async move { self.open(address).ok_or_else(|| io::ErrorKind::NotConnected.into()) },
        )
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(duration))
    }

    fn unix_ms(&self) -> i64 {
        elapsed().as_millis() as i64
    }
}

struct Delayed {
    queue: UnboundedReceiver<(Duration, Bytes)>,
    delay: Duration,
    /// Present on a connection between the clusters.
    standby: Option<StandbyCluster>,
}

impl FrameReceiver for Delayed {
    fn receive(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async {
            let (sent, frame) = self.queue.recv().await.ok_or(io::ErrorKind::UnexpectedEof)?;
            sleep((sent + self.delay).saturating_sub(elapsed())).await;
            while self.standby.as_ref().is_some_and(|standby| standby.state().is_cut_off) {
                sleep(DISTANCE).await;
            }
            Reading::new(0).enter();
            Ok(frame)
        })
    }
}
