//! A standby cluster of three nodes, and its connections to the simulated cluster that it follows.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use broker_api::ShardId;
use bytes::Bytes;
use consensus::simulation::{Task, elapsed, sleep, spawn};
use consensus::{BoxFuture, Connection, FrameReceiver, Shard};
use model::budget::MemoryBudget;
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
pub(crate) const STANDBYS: [&str; 3] = ["s0", "s1", "s2"];

/// The time that a frame takes between the clusters.
const DISTANCE: Duration = Duration::from_millis(50);

/// One standby node.
pub(crate) struct StandbyMachine {
    files: SimFs,
    pub(crate) disks: BTreeMap<u16, SimFs>,
    pub(crate) journals: BTreeMap<u16, Arc<JournalReplica>>,
    /// `None` while the machine is down.
    process: Option<Arc<Standby>>,
    tasks: Vec<Task>,
    /// Present once the node has founded or joined the new cluster.
    pub(crate) promotion: Option<Promotion>,
}

#[derive(Default)]
pub(crate) struct StandbyState {
    /// `true` while nothing arrives between the clusters.
    pub(crate) is_cut_off: bool,
    /// The number of frames after which a new connection between the clusters fails.
    pub(crate) frames_max: Option<usize>,
    pub(crate) machines: Vec<StandbyMachine>,
    /// The nodes that have founded a cluster.
    pub(crate) founders: Vec<usize>,
    /// The last process of each node of the primary, and its part that deals with this cluster.
    primaries: BTreeMap<usize, (Process, Arc<Primary>)>,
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
        for node in 0..STANDBYS.len() {
            standby.state().machines.push(StandbyMachine {
                files: SimFs::new(primary.random()),
                disks: BTreeMap::new(),
                journals: BTreeMap::new(),
                process: None,
                tasks: Vec::new(),
                promotion: None,
            });
            standby.start_node(node);
        }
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
    pub(crate) fn primary_on(&self, process: &Process) -> Arc<Primary> {
        if let Some((known, primary)) = self.state().primaries.get(&process.node)
            && known.is_alive()
        {
            return primary.clone();
        }

        let network = Endpoint { standby: self.clone(), process: Some(process.clone()) };
        let primary =
            Arc::new(Primary::new(Arc::new(process.clone()), Arc::new(network), budget()));
        self.state().primaries.insert(process.node, (process.clone(), primary.clone()));
        primary
    }

    pub(crate) fn start_node(&self, node: usize) {
        let files = self.state().machines[node].files.clone();
        let standby = Standby::open(StandbyOptions {
            name: STANDBYS[node].to_owned(),
            standby_nodes: STANDBYS.map(str::to_owned).into(),
            primary: (0..NODES).map(node_name).collect(),
            settings: Bytes::new(),
            files: Arc::new(files),
            node: Arc::new(Node { cluster: self.clone(), node }),
            network: self.network(),
        });
        let standby = Arc::new(standby.expect("the state of a standby node survives a crash"));

        let machine = &mut self.state().machines[node];
        machine.process = Some(standby.clone());
        if machine.promotion.is_none() {
            machine.tasks.push(spawn(async move { standby.follow().await }));
        }
    }

    pub(crate) fn cut_power(&self, node: usize) {
        let machine = &mut self.state().machines[node];
        machine.files = machine.files.crash(CrashModel::Power);
        for disk in machine.disks.values_mut() {
            *disk = disk.crash(CrashModel::Power);
        }
        machine.tasks.drain(..).for_each(|task| task.abort());
        machine.process = None;
    }

    /// Cuts the power of a node, and starts it again.
    pub(crate) fn crash(&self, node: usize) {
        self.cut_power(node);
        self.start_node(node);
    }

    /// Ends the tasks, and frees the nodes, which refer to the cluster.
    pub(crate) fn stop(&self) {
        let state = std::mem::take(&mut *self.state());
        state.machines.iter().flat_map(|machine| &machine.tasks).for_each(Task::abort);
    }
}

/// Gives the code of one standby node access to its machine.
#[derive(Debug)]
struct Node {
    cluster: StandbyCluster,
    node: usize,
}

impl Node {
    fn with_machine<T>(&self, access: impl FnOnce(&mut StandbyMachine) -> T) -> T {
        access(&mut self.cluster.state().machines[self.node])
    }
}

impl StandbyNode for Node {
    /// The task starts late, as on a slow disk or link, so that rounds and faults overlap with it.
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let world = &self.cluster.primary;
        let is_healed = world.state().is_healed;
        let delay = if is_healed { world.millis(0..100) } else { world.millis(0..2_500) };
        let task = spawn(async move {
            sleep(delay).await;
            Reading::new(0).enter();
            task.await;
        });
        self.with_machine(|machine| machine.tasks.push(task));
    }

    fn open(&self, shard: u16) -> BoxFuture<'static, io::Result<Arc<dyn Replica>>> {
        let world = &self.cluster.primary;
        let new_disk = SimFs::new(world.random());
        let disk =
            self.with_machine(|machine| machine.disks.entry(shard).or_insert(new_disk).clone());
        let journal = JournalReplica::open_inline(Arc::new(disk), journal_options(world));
        let journal = Arc::new(journal.expect("the replica of a standby opens"));
        self.with_machine(|machine| machine.journals.insert(shard, journal.clone()));
        Box::pin(async move { Ok(journal as Arc<dyn Replica>) })
    }

    /// No shard is ever removed, so the end of a round only runs the maintenance.
    fn retain(&self, shards: Vec<u16>) -> BoxFuture<'static, io::Result<()>> {
        for shard in shards {
            let journal = self.with_machine(|machine| machine.journals[&shard].clone());
            (0..8).take_while(|_| journal.maintain()).for_each(drop);
        }
        Box::pin(async { Ok(()) })
    }

    fn check(&self, _: ClusterInfo) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    fn moves(&self, shards: Vec<u16>) -> BoxFuture<'static, io::Result<MovedLogs>> {
        let mut moved = Vec::new();
        for shard in shards {
            let engine: Arc<dyn Engine> =
                self.with_machine(|machine| machine.journals[&shard].reader());
            moved.extend(
                broker::completed_moves(&engine, ShardId(shard)).expect("the rows are intact"),
            );
        }
        Box::pin(async { Ok(moved) })
    }

    fn found(&self, promotion: Promotion) -> BoxFuture<'static, io::Result<()>> {
        for &shard in &promotion.cluster().shards {
            let disk = Arc::new(self.with_machine(|machine| machine.disks[&shard].clone()));
            let options = || journal_options(&self.cluster.primary);
            storage_journal::detach_without_downtime(disk.clone(), options())
                .expect("the replica is closed");
            let engine: Arc<dyn Engine> =
                Arc::new(JournalEngine::open_inline(disk, options()).expect("it is detached"));
            broker::promote_shard(
                &engine,
                ShardId(shard),
                &promotion.cluster().shards,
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

        self.cluster.state().founders.push(self.node);
        self.with_machine(|machine| machine.promotion = Some(promotion));
        Box::pin(async { Ok(()) })
    }

    fn join(&self, promotion: Promotion, _: bool) -> BoxFuture<'static, io::Result<()>> {
        self.with_machine(|machine| {
            machine.disks.clear();
            machine.promotion = Some(promotion);
        });
        Box::pin(async { Ok(()) })
    }
}

/// A promoted node only describes itself here. The new cluster runs in another [`World`].
impl PrimaryNode for Node {
    fn name(&self) -> String {
        STANDBYS[self.node].to_owned()
    }

    fn cluster_id(&self) -> Option<String> {
        None
    }

    fn cluster(&self) -> Option<ClusterInfo> {
        None
    }

    fn shard(&self, _: u16) -> Option<Shard> {
        None
    }

    fn leader_address(&self, _: u16) -> Option<String> {
        None
    }

    fn promotion(&self) -> Option<Promotion> {
        self.with_machine(|machine| machine.promotion.clone())
    }

    fn compresses(&self) -> bool {
        true
    }

    fn is_stopped(&self) -> bool {
        false
    }

    fn stop(&self) -> io::Result<bool> {
        unreachable!("only a node with a cluster id is stopped")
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
        Some(ClusterInfo {
            id: self.cluster_id()?,
            nodes: Vec::new(),
            shards,
            terms: 0,
            tier_namespace: None,
        })
    }

    fn shard(&self, id: u16) -> Option<Shard> {
        self.world.raft(ShardId(id), self.node)
    }

    fn leader_address(&self, shard: u16) -> Option<String> {
        self.world.leader(ShardId(shard)).map(node_name)
    }

    fn compresses(&self) -> bool {
        true
    }

    fn is_stopped(&self) -> bool {
        false
    }

    fn promotion(&self) -> Option<Promotion> {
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
        let frames_left = if is_remote { standby.state().frames_max } else { None };
        let (to_server, requests) = unbounded_channel();
        let (to_client, answers) = unbounded_channel();
        let end = |sender, queue| Connection {
            sender: Box::new(Sender(sender, None, None)),
            receiver: Box::new(Delayed {
                queue,
                delay,
                frames_left,
                standby: is_remote.then(|| standby.clone()),
            }),
        };

        let accepted = end(to_client, requests);
        if let Some(node) = standby_node {
            let mut state = standby.state();
            let machine = state.machines.get_mut(node)?;
            let process = machine.process.clone()?;
            machine.tasks.push(if machine.promotion.is_some() {
                let node = Node { cluster: standby.clone(), node };
                let promoted = Primary::new(Arc::new(node), standby.network(), budget());
                spawn(async move { promoted.serve(accepted).await })
            } else {
                spawn(async move { process.serve(accepted).await })
            });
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
    /// Present if the connection fails after this many frames.
    frames_left: Option<usize>,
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
            // An old connection no longer fails once the link is repaired.
            if let Some(left) = &mut self.frames_left
                && self.standby.as_ref().is_some_and(|standby| standby.state().frames_max.is_some())
            {
                *left = left.checked_sub(1).ok_or(io::ErrorKind::ConnectionReset)?;
            }
            Ok(frame)
        })
    }
}

fn budget() -> Arc<MemoryBudget> {
    Arc::new(MemoryBudget::new(1 << 30))
}
