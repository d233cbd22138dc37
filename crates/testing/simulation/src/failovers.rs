//! One failure or planned stop of a leader at a time, which the clients of the other nodes must
//! hardly notice (ADR 169).

use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::{elapsed, sleep};
use storage_journal::sim::CrashModel;
use tokio::sync::mpsc::unbounded_channel;

use crate::clients::bystanders;
use crate::clock::wait_until;
use crate::world::{Disruption, WorkerEvent, World};
use crate::{node, observer, operator};

const ROUNDS: usize = 3;
const PROGRESS_LIMIT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    Pause,
    PlannedStop,
}

/// Applies each fault to the leader of the clients' home, in an order that depends on the seed.
pub(crate) async fn perform(world: &World, seed: u64) {
    bystanders::start(world);
    let home = world.tenant_home.unwrap_or(ShardId::DEFAULT_HOME);
    let faults = [Fault::Kill, Fault::Pause, Fault::PlannedStop].into_iter().cycle();

    for fault in faults.skip((seed % 3) as usize).take(ROUNDS) {
        await_recovery(world).await;
        world.activity.notify_waiters();
        sleep(world.millis(0..12)).await;
        if let Some(leader) = world.leader(home) {
            inject(world, fault, leader).await;
        }
    }
    await_recovery(world).await;
}

async fn inject(world: &World, fault: Fault, leader: usize) {
    world.note(format!("{fault:?} on node {leader}"));
    world.count("faults");
    let is_planned = fault == Fault::PlannedStop;
    let disrupt_until =
        |until| world.state().machines[leader].disruption = Some(Disruption { is_planned, until });
    disrupt_until(Duration::MAX);

    if is_planned {
        stop_serving(world, leader).await;
    }
    let length = world.millis(1_000..4_000);
    if fault == Fault::Pause {
        world.state().machines[leader].is_paused = true;
        sleep(length).await;
        world.state().machines[leader].is_paused = false;
    } else {
        node::stop(world, leader, CrashModel::Kill);
        sleep(length).await;
        node::start(world, leader);
    }
    disrupt_until(elapsed());
}

/// Hands over the leaderships of a node, and ends its connections, as a server does at SIGTERM.
async fn stop_serving(world: &World, node: usize) {
    for shard in world.shards() {
        while world.leader(shard) == Some(node) {
            operator::transfer(world, shard).await;
            sleep(world.millis(1..20)).await;
        }
    }

    // The clients send further requests just before the stop.
    world.activity.notify_waiters();
    sleep(world.millis(0..12)).await;
    let workers = world.state().machines[node].running.as_ref().map(|it| it.workers.clone());
    let workers = workers.expect("no other fault overlaps");
    let (done, mut all_done) = unbounded_channel();
    (0..world.workers).for_each(|worker| workers.send(worker, WorkerEvent::Drain(done.clone())));
    drop(done);
    all_done.recv().await;

    // The server sends the last requests of the closed connections before it exits.
    sleep(Duration::from_secs(1)).await;
    world.count("planned stops");
}

/// Waits until the cluster is complete, and the clients work again.
async fn await_recovery(world: &World) {
    if !wait_until(PROGRESS_LIMIT, || observer::is_complete(world)).await {
        world.fail("the cluster has not recovered".to_owned());
    }
    let count = |name: &str| world.state().counts.get(name).copied().unwrap_or(0);
    for (name, before) in bystanders::COUNTERS.map(|name| (name, count(name))) {
        if !wait_until(PROGRESS_LIMIT, || count(name) > before + 4).await {
            world.fail(format!("the {name} have stopped"));
        }
    }
}
