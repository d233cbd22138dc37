//! Removes the leader for good while a replica catches up (ADR 168).
//!
//! A *step* is a call with which the returning replica stores a part of a snapshot or of the missing
//! records. The seed chooses the step, so that consecutive seeds reach all of them.

use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::{sleep, spawn};
use storage::replica::{Completeness, Replica};
use storage_journal::sim::CrashModel;

use crate::clock::wait_until;
use crate::world::{NODES, Process, World};
use crate::{node, observer};

/// The number of steps that the seeds count up to. A short transfer ends before its step.
const STEPS: u64 = 12;
const LIMIT: Duration = Duration::from_secs(30);

/// The step at which a leader is removed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trigger {
    shard: ShardId,
    receiver: usize,
    leader: usize,
    /// The third voter, if it is cut off first. Only the receiver then has the last entries.
    isolated: Option<usize>,
    steps_before: u64,
}

/// Lets a voter miss more than the log has, and removes the leader during its transfer.
pub(crate) async fn interrupt(world: &World, seed: u64) -> Result<(), String> {
    sleep(world.millis(0..2_000)).await;
    let shard = world.choose(&Vec::from_iter(world.shards().skip(1)));
    let mut followers = world.nodes_of(shard);
    followers.retain(|node| Some(*node) != world.leader(shard));
    let receiver = world.choose(&followers);
    miss_entries(world, shard, receiver).await?;

    // The balancer can have moved the leadership meanwhile.
    let leader = world.leader(shard).ok_or("the shard has no leader")?;
    let third = world.nodes_of(shard).into_iter().find(|node| ![receiver, leader].contains(node));
    let isolated = if (seed / STEPS).is_multiple_of(2) { third } else { None };
    let steps_before = seed % STEPS;
    world.state().trigger = Some(Trigger { shard, receiver, leader, isolated, steps_before });
    node::start(world, receiver);

    let has_ended = || world.process(leader).is_none() || observer::is_complete(world);
    if !wait_until(LIMIT, has_ended).await {
        return Err(format!("node {receiver} has not caught up"));
    }
    if world.state().trigger.take().is_some() {
        world.count("transfers that end before their step");
        return Ok(());
    }

    // The two remaining voters must serve the shard, and the spare node must replace the leader.
    wait_until(LIMIT, || world.process(leader).is_none()).await;
    let has_recovered = |shard| {
        let status = observer::leading_replica(world, shard).map(|raft| raft.status());
        status.is_some_and(|it| it.members.iter().filter(|it| it.is_in_sync).count() >= 2)
    };
    if !wait_until(LIMIT, || world.shards().all(has_recovered)).await {
        return Err(format!("the shards have not recovered from the loss of node {leader}"));
    }
    node::wipe(world, leader);
    node::start(world, leader);
    Ok(())
}

/// Stops a node until the leader of a shard has purged entries that it lacks.
async fn miss_entries(world: &World, shard: ShardId, node: usize) -> Result<(), String> {
    let last = world.raft(shard, node).and_then(|raft| raft.status().last);
    node::stop(world, node, world.choose(&[CrashModel::Kill, CrashModel::Power]));
    world.note(format!("node {node} misses the entries of {shard:?} after {last:?}"));
    sleep(world.millis(1_000..4_000)).await;

    let is_purged = || {
        let leader = observer::leading_replica(world, shard);
        leader.and_then(|it| it.replica().state().purged).map(|id| id.index) > last
    };
    let has_missed = wait_until(LIMIT, is_purged).await;
    has_missed.then_some(()).ok_or_else(|| format!("the log of {shard:?} has not been purged"))
}

/// Counts a step of a replica, and removes the leader if it is the chosen one.
pub(crate) fn on_step(process: &Process, shard: ShardId) {
    let world = process.world.clone();
    let mut state = world.state();
    let is_receiver = |it: &&mut Trigger| (it.shard, it.receiver) == (shard, process.node);
    let Some(trigger) = state.trigger.as_mut().filter(is_receiver) else { return };
    if trigger.steps_before > 0 {
        trigger.steps_before -= 1;
        return;
    }

    let trigger = *trigger;
    state.trigger = None;
    state.withholds_records = trigger.isolated.is_some();
    drop(state);
    spawn(async move { remove_leader(&world, trigger).await });
}

async fn remove_leader(world: &World, Trigger { shard, receiver, leader, isolated, .. }: Trigger) {
    if let Some(third) = isolated {
        let pairs = (0..NODES).flat_map(|other| [(third, other), (other, third)]);
        world.state().partitions.extend(pairs);
        sleep(world.millis(500..3_000)).await;
    }

    let journal = world.state().machines[receiver].replicas[shard].journal.clone();
    if journal.is_some_and(|journal| journal.completeness() != Completeness::Complete) {
        world.count("leaders removed beside an incomplete replica");
    }
    world.note(format!("node {leader} is removed during the transfer to node {receiver}"));
    world.count("leaders removed during a transfer");
    node::stop(world, leader, CrashModel::Power);
    world.state().partitions.clear();
    world.state().withholds_records = false;
}
