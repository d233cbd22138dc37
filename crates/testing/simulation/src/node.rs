//! Starts and stops the server process of a machine.

use std::io;
use std::sync::Arc;

use broker::{BrokerEvent, KernelSlot, LocalReplicas, TenantEventSender, TenantId};
use broker_api::ShardId;
use consensus::simulation;
use driver::ExternalWorkers;
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::{JournalReplica, OpenError, Options};
use tokio::sync::mpsc::unbounded_channel;

use crate::disk::SimulatedReplica;
use crate::worker::Worker;
use crate::world::{Process, Replica, Running, WorkerEvent, WorkerSenders, World};
use crate::{clock, cluster_node, disk_space, kernel, observer, staging, tasks, tier};

/// Posts the events of one shard's brokers to the workers.
struct ShardEvents(ShardId, WorkerSenders);

impl TenantEventSender for ShardEvents {
    fn post(&self, worker: u16, tenant: TenantId, event: BrokerEvent) {
        let Self(shard, workers) = self;
        if workers.is_local(worker) {
            return workers.local.post_event(*shard, tenant, event);
        }

        // In the driver, an event shares its queue with the output of the local clients.
        workers.forward_from_local_clients();
        workers.send(worker, WorkerEvent::Broker(*shard, tenant, event));
    }
}

/// Returns settings with which a few hundred messages cause flushes, merges, purges and snapshots.
pub(crate) fn journal_options(world: &World) -> Options {
    Options {
        segment_bytes: world.choose(&[32, 64, 96]) << 10,
        preallocated_segments: 2,
        retained_wal_bytes: if world.keeps_no_log {
            0
        } else {
            world.choose(&[0, 64, 1_024]) << 10
        },
        tail_cache_bytes: world.choose(&[0, 8, 1_024]) << 10,
        flush_threshold_segments: world.choose(&[2, 3]),
        dedicated_file_min_bytes: world.choose(&[2, 1_024]) << 10,
        flush_bytes_per_second: 0,
        checkpoint_rows: world.choose(&[30, 1_000]),
        seed: world.random().into(),
        epoch_seed: world.has_services.then(|| world.random()),
        wall_clock: clock::unix_ms,
        ..Options::default()
    }
}

/// Starts the process of a machine, unless it is running.
pub(crate) fn start(world: &World, node: usize) {
    if world.process(node).is_some() {
        return;
    }
    let process = Process { world: world.clone(), node, id: world.next_id() };
    let (senders, receivers): (Vec<_>, Vec<_>) =
        (0..world.workers).map(|_| unbounded_channel()).unzip();
    let local = ExternalWorkers::new(world.workers).expect("file descriptors are available");
    let workers = WorkerSenders { senders: senders.into(), local };
    let slot = |shard| {
        KernelSlot::new(Arc::new(ShardEvents(shard, workers.clone())), world.workers, shard)
    };
    let slots: Vec<_> = world.shards().map(slot).collect();
    let local_clients = workers.local.local_clients(&slots);
    let meta_clients = local_clients[0].clone();
    let replicas = Arc::new(LocalReplicas::new(Arc::default(), Arc::default()));
    let running = Running {
        id: process.id,
        workers: workers.clone(),
        slots: slots.clone(),
        local_clients,
        replicas: replicas.clone(),
        cluster_node: None,
    };
    process.machine(|machine| {
        machine.running = Some(running);
        machine.is_off = false;
    });

    let dispatch = async move { meta_clients.run().await };
    process.spawn(tasks::run_in(process.clone(), workers.clone(), dispatch));
    let uploads = staging::start_node_uploads(&process);
    for (index, events) in (0..).zip(receivers) {
        let worker =
            Worker::new(&process, index, &slots, &replicas, uploads.clone(), workers.clone());
        process.spawn(worker.run(events));
    }
    process.spawn(tasks::run_on_machine(process.clone(), start_cluster_node(process.clone())));
}

/// Starts the node of the crate `cluster`, and the tasks that open a kernel while it leads a shard.
async fn start_cluster_node(process: Process) {
    let Some(node) = cluster_node::start(&process).await else { return };
    let (slots, workers) = process.machine(|machine| {
        let running = machine.running.as_mut().expect("the process runs");
        running.cluster_node = Some(node.clone());
        (running.slots.clone(), running.workers.clone())
    });

    for (shard, slot) in process.world.shards().zip(slots) {
        process.spawn(kernel::supervise(
            process.clone(),
            shard,
            node.clone(),
            slot,
            workers.clone(),
        ));
    }
    process.spawn(observer::check_losses(process.clone(), node.clone()));
    process.spawn(observer::count_balancing_steps(process.clone(), node));
}

/// Opens the journal of a replica, on a new disk if it has none.
pub(crate) fn open_replica(
    process: &Process,
    shard: ShardId,
) -> io::Result<Arc<dyn storage::replica::Replica>> {
    let new_disk = SimFs::new(process.world.random());
    let disk = process.replica(shard, |replica| replica.disk.get_or_insert(new_disk).clone());
    process.replica(shard, |replica| replica.refusals_before_open = disk.counts().full);
    disk_space::assign(process, shard);

    let tier = tier::open(process, shard);
    let options = Options { tier, ..journal_options(&process.world) };
    let opened = JournalReplica::open_inline(Arc::new(disk), options);
    let journal = Arc::new(opened.map_err(|error| {
        // By this kind, the crate `cluster` recognizes a replica that it can set aside.
        let is_damaged = matches!(error, OpenError::DamagedReplica(_));
        let kind = if is_damaged { io::ErrorKind::InvalidData } else { io::ErrorKind::Other };
        io::Error::new(kind, error)
    })?);
    process.replica(shard, |replica| {
        replica.journal = Some(journal.clone());
        replica.tier = tier;
    });

    let replica = Arc::new(SimulatedReplica::start(journal, process, shard));
    if let Some(local) = process.machine(|it| Some(it.running.as_ref()?.replicas.clone())) {
        local.insert(shard, Arc::downgrade(&replica) as _);
    }
    Ok(replica)
}

/// Stops the Raft tasks of a replica that is no longer part of the world.
fn shut_down(replica: Replica) {
    if let Some(raft) = replica.raft {
        simulation::spawn(async move { raft.shutdown().await });
    }
}

/// Ends the process of a machine at once. After a power loss, its peers notice nothing.
pub(crate) fn stop(world: &World, node: usize, model: CrashModel) {
    let mut state = world.state();
    let machine = &mut state.machines[node];
    machine.is_off |= model == CrashModel::Power;
    let stopped = machine.replicas.0.each_mut().map(|replica| {
        let mut stopped = std::mem::take(replica);
        replica.appended = std::mem::take(&mut stopped.appended);
        replica.disk = stopped.disk.as_ref().map(|disk| disk.crash(model));
        replica.durable_disk = stopped.durable_disk.take();
        if model == CrashModel::Power && replica.durable_disk.is_some() {
            replica.disk = replica.durable_disk.take();
        }
        stopped
    });
    let _running = machine.running.take();
    let tasks = std::mem::take(&mut machine.tasks);
    drop(state);
    tasks.iter().for_each(simulation::Task::abort);
    // The disk and the network ignore the dead process, so this only frees its tasks.
    stopped.into_iter().for_each(shut_down);
}

/// Stops a machine and replaces its disk with an empty one.
pub(crate) fn wipe(world: &World, node: usize) {
    stop(world, node, CrashModel::Kill);
    let machine = &mut world.state().machines[node];
    machine.replicas = <_>::default();
    machine.shard_table = None;
    machine.is_disk_faulty = false;
}
