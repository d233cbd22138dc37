//! Runs the crate `cluster` in a process, on the simulated executor, network and disks.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use broker_api::ShardId;
use bytes::Bytes;
use cluster::{Executor, Node, NodeOptions, Roles, ShardStorage};
use consensus::simulation::{self, sleep};
use consensus::{BoxFuture, Shard, ShardError, ShardOptions, Timing};
use storage::replica::Replica;

use crate::world::{NODES, Process, World, node_name};
use crate::{disk_space, node, observer, tasks};

/// The resolution of tokio's timers, below which a server does not sleep either.
const SLEEP_MIN: Duration = Duration::from_millis(1);

/// Opens the replica of shard 0 and starts the node. Returns `None` if the disk prevents that.
pub(crate) async fn start(process: &Process) -> Option<Node> {
    let world = &process.world;
    let replica = ShardStorage::open(process, ShardId::META.0).ok()?;
    let is_demoted = process.machine(|machine| machine.is_demoted);
    // An operator lists only the machines that exist, so the founder can start alone.
    let exists = |node: &usize| !world.state().machines[*node].disks().is_empty();

    let options = NodeOptions {
        name: node_name(process.node),
        advertise: node_name(process.node),
        peers: (0..NODES).filter(exists).map(node_name).collect(),
        roles: Roles { broker: true, meta: !is_demoted, engine: true },
        zone: if world.has_zones { node_name(process.node) } else { String::new() },
        compresses: true,
        version: "1".to_owned(),
        timing: timing(world),
        endpoints: Vec::new(),
        zone_networks: Vec::new(),
        replica: Some(replica),
        shard_storage: Some(Arc::new(process.clone())),
        data_shards: world.data_shards,
        replication_factor: None,
        replace_after: Some(world.replace_after),
    };
    let started = Node::start_on(options, Arc::new(process.clone()), Arc::new(process.clone()));
    started.await.inspect_err(|error| on_failed_start(process, ShardId::META, error)).ok()
}

/// Returns the timing of Raft. Heartbeats are most of the cost of a shard that has few writes.
fn timing(world: &World) -> Timing {
    match world.data_shards {
        1 => Timing::default(),
        _ => Timing {
            heartbeat: Duration::from_millis(200),
            election_timeout: Duration::from_millis(600),
        },
    }
}

/// Reports a replica that has not started as a finding, unless an injected fault explains that.
fn on_failed_start(process: &Process, shard: ShardId, error: &dyn std::error::Error) {
    if process.machine(|machine| machine.is_disk_faulty) {
        process.world.count("starts refused for damage");
    } else if disk_space::has_refused_since_open(process, shard) {
        // A new replica needs space for its first segment.
        process.world.count("starts refused for lack of space");
    } else {
        process.world.fail(format!("node {} failed to start {shard:?}: {error}", process.node));
    }
}

impl Executor for Process {
    fn spawn(&self, _: u16, task: BoxFuture<'static, ()>) {
        // The task of a dead process is dropped, so that no caller waits for its result.
        if self.is_alive() {
            Self::spawn(self, tasks::run_on_machine(self.clone(), task));
        }
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        let delay = self.world.millis(0..10);
        let task = async move {
            sleep(delay).await;
            work();
        };
        Executor::spawn(self, 0, Box::pin(task));
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(duration.max(SLEEP_MIN)))
    }

    fn random(&self) -> io::Result<u64> {
        Ok(self.world.random())
    }

    fn start_shard(
        &self,
        shard: u16,
        options: ShardOptions,
    ) -> BoxFuture<'static, Result<Shard, ShardError>> {
        let process = self.clone();
        let shard = ShardId(shard);
        Box::pin(async move {
            let started = simulation::start(options).await;
            let raft = started.inspect_err(|error| on_failed_start(&process, shard, error))?;
            process.replica(shard, |replica| replica.raft = Some(raft.clone()));
            Ok(raft)
        })
    }
}

impl ShardStorage for Process {
    fn list(&self) -> io::Result<Vec<u16>> {
        let has_disk = |shard: &ShardId| self.replica(*shard, |replica| replica.disk.is_some());
        Ok(self.world.shards().skip(1).filter(has_disk).map(|shard| shard.0).collect())
    }

    fn open(&self, shard: u16) -> io::Result<Arc<dyn Replica>> {
        let shard = ShardId(shard);
        node::open_replica(self, shard).inspect_err(|error| on_failed_start(self, shard, error))
    }

    fn set_aside(&self, shard: u16) -> io::Result<()> {
        self.world.count("damaged replicas set aside");
        drop(self.replica(ShardId(shard), std::mem::take));
        Ok(())
    }

    fn remove(&self, shard: u16) -> io::Result<()> {
        let shard = ShardId(shard);
        let replica = self.replica(shard, std::mem::take);
        let raft = replica.raft.expect("a node deletes only a replica that it has started");
        observer::check_deletion(&self.world, shard, raft.id());
        self.world.count("moved replicas");
        Ok(())
    }

    fn load_table(&self) -> Option<Bytes> {
        self.machine(|machine| machine.shard_table.clone())
    }

    fn save_table(&self, table: &[u8]) -> io::Result<()> {
        self.machine(|machine| machine.shard_table = Some(Bytes::copy_from_slice(table)));
        Ok(())
    }
}
