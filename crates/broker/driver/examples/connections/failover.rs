//! Measures the failover of a home. One node has the devices and shard 0, and two others lead the home
//! in turn. They share one journal instead of replicating it, so there is no election.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{BrokerEvent, KernelSlot, TenantId, Tenants};
use broker_api::{CurrentTopology, Node, ShardId, ShardNodes, Topology};
use driver::{DataShard, Driver, LocalClients, Quorum, Settings, ShardConnectionStream};
use storage::Engine;
use storage::memory::MemoryEngine;

use crate::clients::Clients;
use crate::server::{open_engine, settings, tenant_options};
use crate::{Options, Result, broadcast, connect, idle, resident_bytes};

const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time after which a phase fails.
const PHASE_MAX: Duration = Duration::from_secs(300);

struct ClusterNode {
    driver: Driver<(TenantId, BrokerEvent)>,
    settings: Settings,
    meta: DataShard,
    home: DataShard,
}

impl ClusterNode {
    fn start(workers: u16) -> Result<Self> {
        let topology = CurrentTopology::pending();
        let shards = vec![ShardNodes { id: ShardId::DEFAULT_HOME, ..ShardNodes::default() }];
        topology.set(Topology { shards, ..Topology::default() });
        let settings = settings(Node { topology, ..Node::default() });
        let queues = driver::worker_queues(workers)?;
        let slot = KernelSlot::new(queues.1.clone(), workers, ShardId::META);
        let local_clients = LocalClients::new(&slot, queues.1.clone());
        let brokers = (0..workers).map(|worker| slot.dispatcher(worker)).collect();
        let (driver, shard_conns) = Driver::serve_cluster(
            settings.clone(),
            queues,
            brokers,
            Vec::new(),
            &local_clients,
            ELECTION_TIMEOUT,
        )?;
        let home = shard_conns.add_shard(ShardId::DEFAULT_HOME);
        Ok(Self { driver, settings, meta: DataShard { slot, local_clients, shard_conns }, home })
    }

    /// Connects all workers to the leader of the home.
    fn follow(&self, leader: &Self) -> Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        for worker in self.home.shard_conns.workers_without_shard_conn() {
            let dialed =
                ShardConnectionStream::new(TcpStream::connect(listener.local_addr()?)?, None)?;
            let accepted = ShardConnectionStream::new(listener.accept()?.0, None)?;
            leader.home.shard_conns.accept("broker", accepted);
            self.home.shard_conns.attach(worker, "leader", dialed);
        }
        Ok(())
    }
}

fn lead(
    shard: &DataShard,
    settings: Settings,
    engine: Arc<dyn Engine>,
    epoch: u64,
) -> Result<Arc<Tenants>> {
    let tenants =
        shard.slot.open(engine, Vec::new(), Box::new(move || tenant_options(&settings)))?;
    let quorum = Quorum { confirm: Arc::new(|done| done(true)), is_present: Arc::new(|| true) };
    shard.shard_conns.set_epoch(epoch, quorum);
    Ok(tenants)
}

/// Keeps the devices alive until a condition holds. It fails if one of them is disconnected.
fn serve_until(devices: &mut Clients<'_>, is_done: impl Fn() -> Result<bool>) -> Result<()> {
    let began = Instant::now();
    while !is_done()? {
        if began.elapsed() > PHASE_MAX {
            return Err("the cluster has not recovered in time".into());
        }
        idle(devices, POLL_INTERVAL)?;
    }
    Ok(())
}

pub(crate) fn run(options: &Options, data_dir: &Path, out: &mut dyn Write) -> Result<()> {
    let start = || ClusterNode::start(options.workers);
    let nodes = [start()?, start()?, start()?];
    let engine = open_engine(data_dir)?;
    let result = measure(options, &nodes, &engine, out);
    // Without a kernel, the end of the connections publishes no wills.
    nodes.iter().for_each(|node| node.home.slot.close());
    nodes.into_iter().for_each(|node| node.driver.drain());
    engine.close();
    result
}

fn measure(
    options: &Options,
    [broker, old, new]: &[ClusterNode; 3],
    engine: &Arc<dyn Engine>,
    out: &mut dyn Write,
) -> Result<()> {
    let count = options.connections;
    let network = broker.driver.memory_network();
    let devices = &mut Clients::new(&network, "devices");
    devices.will_topic = Some(devices.topic(0));
    lead(&broker.meta, broker.settings.clone(), Arc::new(MemoryEngine::new()), 1)?;
    let tenants = lead(&old.home, old.settings.clone(), engine.clone(), 1)?;
    broker.follow(old)?;
    serve_until(devices, || Ok(tenants.has_metadata()))?;
    writeln!(out, "{count} devices have connected, {}", connect(devices, count, true)?)?;

    let began = Instant::now();
    let stats = || broker.home.shard_conns.stats().failover;
    let mut report =
        |event: &str| writeln!(out, "{:6.1} s: {event}", began.elapsed().as_secs_f64());
    old.home.slot.close();
    old.home.shard_conns.clear_epoch();
    serve_until(devices, || Ok(stats().interrupted == u64::from(count)))?;
    devices.publish(count - 1, "unused", 1);
    let home = new.home.clone();
    let settings = new.settings.clone();
    let engine = engine.clone();
    let opening = std::thread::spawn(move || lead(&home, settings, engine, 2));
    serve_until(devices, || broker.follow(new).map(|()| broker.home.shard_conns.is_available()))?;
    opening.join().expect("a kernel opens without a panic")?;
    report("the new leader has opened its kernel")?;
    devices.wait(|counts| counts.acknowledged == 1)?;
    report("a waiting publish is acknowledged")?;
    serve_until(devices, || Ok(stats().resumed == u64::from(count)))?;
    report("all devices are restored, and none was disconnected")?;

    idle(devices, Duration::from_secs(options.idle_seconds))?;
    if devices.counts.received > 0 {
        return Err("the will of a connected device was published".into());
    }
    writeln!(out, "No will was published. A broadcast takes {}", broadcast(devices, count, 0)?)?;
    Ok(writeln!(out, "The three nodes use {} MB", resident_bytes()? / 1_000_000)?)
}
