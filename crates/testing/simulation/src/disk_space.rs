//! The space of a machine's disk, which its replicas share.
//!
//! Each replica has a file system of its own. Only one replica runs at a time, so its capacity is
//! set to the space that the others have left, before each call that can write.

use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::{elapsed, sleep};
use storage_journal::sim::SimFs;

use crate::limits::REPLICA_BYTES;
use crate::world::{Machine, Process, World};

/// Lets a replica use the space of its machine that is free now.
pub(crate) fn assign(process: &Process, shard: ShardId) {
    process.machine(|machine| {
        let Some(own) = &machine.replicas[shard].disk else { return };
        let disk_bytes = machine.limits.disk_bytes;
        let others = process.world.shards().filter(|other| *other != shard);
        let others = others.filter_map(|other| machine.replicas[other].disk.as_ref());
        let taken_bytes = machine.foreign_bytes + others.map(SimFs::used_bytes).sum::<usize>();

        own.report_size(disk_bytes);
        own.set_capacity(Some((disk_bytes as usize).saturating_sub(taken_bytes)));
    });
}

/// Returns the space that the replicas of a machine use.
pub(crate) fn used_bytes(machine: &Machine) -> usize {
    machine.disks().iter().map(SimFs::used_bytes).sum()
}

/// Returns `true` if a replica has lacked space since its last opening began.
pub(crate) fn has_refused_since_open(process: &Process, shard: ShardId) -> bool {
    process.replica(shard, |replica| {
        let refusals = replica.disk.as_ref().map_or(0, |disk| disk.counts().full);
        refusals > replica.refusals_before_open
    })
}

/// Enlarges the disk of a machine by the usual size of one replica.
pub(crate) fn add_space_for_replica(process: &Process) {
    process.machine(|machine| machine.limits.disk_bytes += REPLICA_BYTES);
    process.world.count("disks enlarged for a repair");
}

/// Lets another program take the free space of some machines for a time.
pub(crate) async fn fill(world: &World, nodes: &[usize], length: Duration) {
    for &node in nodes {
        let machine = &mut world.state().machines[node];
        let disk_bytes = machine.limits.disk_bytes as usize;
        machine.foreign_bytes = disk_bytes.saturating_sub(used_bytes(machine));
    }
    world.state().filled_until = elapsed() + length;

    sleep(length).await;
    for &node in nodes {
        world.state().machines[node].foreign_bytes = 0;
    }
}

/// Counts the periods in which the disk refuses the writes of one replica for lack of space.
#[derive(Debug, Default)]
pub(crate) struct FullDiskCounter {
    /// The refusals at the previous observation.
    refusals: u64,
    was_full: bool,
}

impl FullDiskCounter {
    pub(crate) fn observe(&mut self, process: &Process, shard: ShardId) {
        let Some(disk) = process.replica(shard, |replica| replica.disk.clone()) else { return };
        let refusals = disk.counts_since_start().full;
        let is_full = refusals > self.refusals;

        if is_full && !self.was_full {
            process.world.count("full disks");
            if process.machine(|machine| machine.foreign_bytes == 0) {
                process.world.count("full disks without another program");
            }
        }
        *self = Self { refusals, was_full: is_full };
    }
}
