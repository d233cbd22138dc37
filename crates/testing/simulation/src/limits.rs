//! The size of a machine's disk and the quality of its links.

use std::time::Duration;

use consensus::simulation::{sleep, spawn};
use storage_journal::sim::SimFs;

use crate::disk_space;
use crate::world::{NODES, World};

const KIB: u64 = 1 << 10;
/// The usual size of a replica, most of which is its manifest.
pub(crate) const REPLICA_BYTES: u64 = 1_536 * KIB;
/// The slowest link that carries the load of all shards.
const SUFFICIENT_BYTES_PER_SECOND: u64 = 256 * KIB;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The size of the disk that the replicas of the machine share.
    pub(crate) disk_bytes: u64,
    /// The bandwidth of each link to or from the machine, unless the other end has less.
    pub(crate) bytes_per_second: u64,
    /// The packets that these links lose without an injected fault.
    pub(crate) loss_per_mille: u64,
}

impl Default for Limits {
    /// Returns limits that no load reaches.
    fn default() -> Self {
        Self { disk_bytes: 1 << 30, bytes_per_second: 1 << 30, loss_per_mille: 0 }
    }
}

/// Gives each machine limits that the load reaches, but with which its replicas can catch up.
pub(crate) fn choose(world: &World) {
    let replicas = world.shards().count() as u64;
    for node in 0..NODES {
        let limits = Limits {
            disk_bytes: replicas * REPLICA_BYTES + world.choose(&[2_560, 3_072, 8_192]) * KIB,
            bytes_per_second: world.choose(&[1_024, 2_048, 16_384]) * KIB,
            loss_per_mille: world.choose(&[0, 0, 0, 2]),
        };
        world.state().machines[node].limits = limits;
    }
}

/// Leaves one machine too little space for its data, or too little bandwidth for the load. The other
/// machines form a quorum of each shard, so the clients must still make progress.
pub(crate) fn tighten(world: &World) {
    let node = world.below(NODES);
    let mut limits = world.state().machines[node].limits;
    if world.below(2) == 0 {
        let used_bytes = disk_space::used_bytes(&world.state().machines[node]) as u64;
        limits.disk_bytes = used_bytes + world.choose(&[256, 512, 1_024]) * KIB;
    } else {
        limits.bytes_per_second = world.choose(&[16, 32, 64, 512]) * KIB;
    }

    world.note(format!("node {node} gets the {limits:?}"));
    world.state().machines[node].limits = limits;
    world.state().tight_node = Some(node);
}

/// Makes the limits of the tightened machine suffice from now on. Returns `false` if they already do.
pub(crate) fn relax(world: &World) -> bool {
    let Some(node) = world.state().tight_node.take() else { return false };
    spawn(keep_sufficient(world.clone(), node));
    true
}

/// Raises the limits of a machine until they just suffice: its links carry the load, and its disk
/// has a tenth more than the other machines need for the shards. A second copy does not fit.
async fn keep_sufficient(world: World, node: usize) {
    loop {
        let largest_replica = |shard| {
            let state = world.state();
            let others = state.machines.iter().enumerate().filter(|(other, _)| *other != node);
            let disks = others.filter_map(|(_, machine)| machine.replicas[shard].disk.as_ref());
            disks.map(SimFs::used_bytes).max().unwrap_or(0) as u64
        };
        let needed_bytes = world.shards().map(largest_replica).sum::<u64>() * 11 / 10;

        let mut limits = world.state().machines[node].limits;
        limits.disk_bytes = limits.disk_bytes.max(needed_bytes);
        limits.bytes_per_second = limits.bytes_per_second.max(SUFFICIENT_BYTES_PER_SECOND);
        world.state().machines[node].limits = limits;
        sleep(Duration::from_millis(500)).await;
    }
}
