//! The faults. Each is applied, lasts for a random time, and is undone.

use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::sleep;
use storage::replica::Replica;
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::vfs::Vfs;

use crate::clock::{HOUR_MS, wait_until};
use crate::world::{Machine, NODES, PlantedFault, World};
use crate::{damage, disk_space, node, node_changes, observer, operator};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    PowerLoss,
    PowerLossOfAll,
    Pause,
    Isolation,
    OneWayPartition,
    NetworkDelay,
    PacketLoss,
    SlowDisk,
    FullDisk,
    FullQuorum,
    FlippedBits,
    CorruptDisk,
    WipedDisk,
    ClockJump,
    LostNode,
    Removal,
    Demotion,
    LeadershipTransfer,
    RefusedProposal,
    Drain,
}

/// The faults that can overlap with any other.
const MILD: [Fault; 8] = [
    Fault::Pause,
    Fault::Isolation,
    Fault::OneWayPartition,
    Fault::NetworkDelay,
    Fault::PacketLoss,
    Fault::SlowDisk,
    Fault::ClockJump,
    Fault::LeadershipTransfer,
];

/// The faults that restart a process or change its disk or its role. One is active at a time.
const SEVERE: [Fault; 12] = [
    Fault::Kill,
    Fault::PowerLoss,
    Fault::PowerLossOfAll,
    Fault::FullDisk,
    Fault::FullQuorum,
    Fault::FlippedBits,
    Fault::CorruptDisk,
    Fault::WipedDisk,
    Fault::LostNode,
    Fault::Removal,
    Fault::Demotion,
    Fault::RefusedProposal,
];

/// Applies one or two random faults, sometimes during rebalancing, and returns when they have ended.
pub(crate) async fn inject_random(world: &World) {
    // A planted fault shows only under certain faults, so a run with one concentrates on those.
    let first = match world.planted {
        Some(PlantedFault::EarlyAcknowledgement | PlantedFault::OwnDowntime) => {
            Fault::PowerLossOfAll
        }
        Some(PlantedFault::AppliedGap) => Fault::RefusedProposal,
        Some(PlantedFault::IgnoredEpochEnd | PlantedFault::UnconfirmedRead) => {
            world.choose(&[Fault::LeadershipTransfer, Fault::Isolation, Fault::Pause])
        }
        Some(
            PlantedFault::LostRelayPosition
            | PlantedFault::EarlyReplicaRead
            | PlantedFault::EarlyPlaceholder
            | PlantedFault::ExpiredLease
            | PlantedFault::EarlyRelease
            | PlantedFault::EarlyOrphanRelease
            | PlantedFault::OvertakingMarker,
        ) => Fault::LeadershipTransfer,
        None if world.below(2) == 0 => world.choose(&MILD),
        None => world.choose(&SEVERE),
    };
    let second = async {
        if world.below(3) == 0 {
            sleep(world.millis(0..2_000)).await;
            inject(world, world.choose(&MILD)).await;
        }
    };
    let rebalancing = async {
        if world.planted.is_none() && world.below(4) == 0 {
            sleep(world.millis(0..1_000)).await;
            inject(world, world.choose(&[Fault::Drain, Fault::LeadershipTransfer])).await;
        }
    };
    tokio::join!(biased; inject(world, first), second, rebalancing);
}

async fn inject(world: &World, fault: Fault) {
    world.activity.notify_waiters();
    sleep(world.millis(0..12)).await;

    // A drain moves only the replicas of data shards, and a planted fault shows only in the messages.
    let skipped = usize::from(matches!(fault, Fault::Drain) || world.planted.is_some());
    let shard = world.choose(&Vec::from_iter(world.shards().skip(skipped)));
    let mut leader = world.leader(shard);
    // Two of three faults aim at the leader, and the others at a random node.
    if leader.is_some() && world.below(3) == 0 {
        leader = None;
    }
    let storage = leader.unwrap_or_else(|| world.choose(&world.nodes_of(shard)));
    let any = leader.unwrap_or_else(|| world.below(NODES));
    let length = world.millis(20..world.choose(&[500, 3_000, 4_500, 6_500]));
    let target = Target { world, node: storage, length };
    world.note(format!("{fault:?} for {length:.2?} on node {any}, or {storage} of {shard:?}"));
    world.count("faults");

    let set =
        |node: usize, change: &dyn Fn(&mut Machine)| change(&mut world.state().machines[node]);
    match fault {
        Fault::Kill => {
            node::stop(world, any, CrashModel::Kill);
            step_clock(world, any);
            sleep(length).await;
            node::start(world, any);
        }
        Fault::PowerLoss => target.lose_power(&[any]).await,
        Fault::PowerLossOfAll => target.lose_power(&Vec::from_iter(0..NODES)).await,
        Fault::Pause => {
            set(any, &|machine| machine.is_paused = true);
            sleep(length).await;
            world.activity.notify_waiters();
            sleep(world.millis(5..10)).await;
            set(any, &|machine| machine.is_paused = false);
        }
        Fault::Isolation | Fault::OneWayPartition => {
            let mut pairs = Vec::new();
            for pair in (0..NODES).flat_map(|other| [(any, other), (other, any)]) {
                if matches!(fault, Fault::Isolation) || world.below(2) == 0 {
                    pairs.push(pair);
                }
            }

            world.state().partitions.extend(&pairs);
            sleep(length).await;
            world.state().partitions.retain(|pair| !pairs.contains(pair));
        }
        Fault::NetworkDelay => {
            let delay = world.millis(5..700);
            set(any, &|machine| machine.network_delay = delay);
            sleep(length).await;
            set(any, &|machine| machine.network_delay = Duration::ZERO);
        }
        Fault::PacketLoss => {
            let loss_per_mille = world.choose(&[20, 100, 300]);
            set(any, &|machine| machine.loss_per_mille = loss_per_mille);
            sleep(length).await;
            set(any, &|machine| machine.loss_per_mille = 0);
        }
        Fault::SlowDisk => {
            let delay = world.millis(5..world.choose(&[200, 4_000]));
            set(storage, &|machine| machine.sync_delay = delay);
            sleep(length).await;
            set(storage, &|machine| machine.sync_delay = Duration::ZERO);
        }
        Fault::FullDisk => disk_space::fill(world, &[storage], length).await,
        Fault::FullQuorum => disk_space::fill(world, &world.nodes_of(shard), length).await,
        Fault::FlippedBits => damage::flip_bits(world, shard, storage).await,
        Fault::CorruptDisk | Fault::WipedDisk => {
            target.replace_disk(matches!(fault, Fault::CorruptDisk)).await;
        }
        Fault::ClockJump => step_clock(world, any),
        Fault::LostNode => node_changes::lose(world, storage).await,
        Fault::Removal => node_changes::remove(world, any).await,
        Fault::Demotion => node_changes::demote(world, storage).await,
        Fault::LeadershipTransfer => operator::transfer(world, shard).await,
        Fault::RefusedProposal => refuse_proposal(world, shard).await,
        Fault::Drain => operator::drain(world, storage).await,
    }
}

/// Gives each machine its own wrong time.
pub(crate) fn set_wrong_clocks(world: &World) {
    for node in 0..NODES {
        let skew_ms = world.below(4 * HOUR_MS as usize) as i64 - 2 * HOUR_MS;
        world.state().machines[node].skew_ms = skew_ms;
    }
}

/// Steps the wall clock of a machine, which can be running or stopped.
fn step_clock(world: &World, node: usize) {
    let is_fast = world.state().fast_node == node;
    let step_ms = match is_fast {
        true => world.choose(&[-HOUR_MS, 5_000, 2 * HOUR_MS, 8 * HOUR_MS]),
        false => world.choose(&[-8 * HOUR_MS, -5_000, 0, 0]),
    };
    world.note(format!("the clock of node {node} steps by {step_ms} ms"));
    world.state().machines[node].skew_ms += step_ms;
}

async fn refuse_proposal(world: &World, shard: ShardId) {
    let Some(leader) = world.leader(shard) else { return };
    world.state().machines[leader].replicas[shard].refuses_proposal = true;
    sleep(world.millis(20..40)).await;
    world.activity.notify_waiters();
    sleep(world.millis(5..300)).await;
    // The consensus does not know of the loss, so a restart has to end the epoch.
    node::stop(world, leader, CrashModel::Kill);
    node::start(world, leader);
}

/// Restarts a follower without the last entries that it has acknowledged, as damage to its newest
/// write does (ADR 65). Those entries lack a copy until the leader has sent them again, so no other
/// fault may overlap.
pub(crate) async fn forget_entries(world: &World) {
    let is_complete = || observer::is_complete(world);
    if !wait_until(Duration::from_secs(5), is_complete).await {
        return;
    }

    let shard = world.choose(&Vec::from_iter(world.shards()));
    let Some(leader) = observer::leading_replica(world, shard) else { return };
    let mut followers = world.nodes_of(shard);
    followers.retain(|node| world.raft(shard, *node).is_some_and(|it| it.id() != leader.id()));
    let node = world.choose(&followers);
    let Some(follower) = world.raft(shard, node) else { return };
    let Some(journal) = world.state().machines[node].replicas[shard].journal.clone() else {
        return;
    };

    let older = world.state().machines[node].replicas[shard].disk.as_ref().map(|it| it.fork(0));
    let before = journal.state();
    let has_acknowledged_more = || {
        let matched = leader.status().member(follower.id()).and_then(|member| member.matched);
        matched > before.last.map(|last| last.index)
    };
    world.activity.notify_waiters();
    let has_more = wait_until(Duration::from_secs(1), has_acknowledged_more).await;

    // A vote is never forgotten here.
    if has_more && journal.state().metadata == before.metadata {
        world.note(format!("node {node} forgets the entries of {shard:?} after {:?}", before.last));
        world.count("followers that forget entries");
        node::stop(world, node, CrashModel::Kill);
        world.state().machines[node].replicas[shard].disk = older;
        node::start(world, node);

        let last = leader.status().last;
        // The balancer can move the replica to another node meanwhile.
        let has_moved = || world.state().machines[node].replicas[shard].disk.is_none();
        let has_them = || world.raft(shard, node).is_some_and(|it| it.status().applied >= last);
        if !wait_until(Duration::from_secs(20), || has_them() || has_moved()).await {
            world.fail(format!("node {node} has not got the forgotten entries of {shard:?}"));
        }
    }
}

struct Target<'a> {
    world: &'a World,
    node: usize,
    length: Duration,
}

impl Target<'_> {
    fn disks(&self, node: usize) -> Vec<SimFs> {
        self.world.state().machines[node].disks()
    }

    /// Lets each disk stop in the middle of its next operations, which tears unsynced writes.
    async fn lose_power(&self, nodes: &[usize]) {
        let world = self.world;
        for &node in nodes {
            world.state().machines[node].is_disk_faulty = true;
            self.disks(node).iter().for_each(|disk| disk.die_after(world.below(12) as u64));
        }
        sleep(world.millis(0..10)).await;
        for &node in nodes {
            node::stop(world, node, CrashModel::Power);
            world.state().machines[node].is_disk_faulty = false;
            step_clock(world, node);
        }
        for &node in nodes {
            sleep(self.length / nodes.len() as u32).await;
            node::start(world, node);
        }
    }

    /// Empties a disk. With `is_corrupt`, the node first runs on damaged files for a while.
    async fn replace_disk(&self, is_corrupt: bool) {
        let world = self.world;
        let node = self.node;
        // No cluster of three survives the loss of a second copy.
        if !wait_until(Duration::from_secs(5), || observer::is_complete(world)).await {
            return;
        }
        if is_corrupt {
            world.state().machines[node].is_disk_faulty = true;
            for disk in self.disks(node) {
                let names = disk.list("").unwrap_or_default();
                for name in &names {
                    if world.below(2) != 0 {
                        continue;
                    }
                    let length = disk.contents(name).map_or(0, |contents| contents.len());
                    disk.flip_bit(name, world.below(length.max(1)), 0);
                }
            }
            if world.below(2) == 0 {
                node::stop(world, node, CrashModel::Kill);
                node::start(world, node);
            }
            sleep(self.length).await;
        }
        node::wipe(world, node);
        sleep(world.millis(0..1_000)).await;
        node::start(world, node);
    }
}
