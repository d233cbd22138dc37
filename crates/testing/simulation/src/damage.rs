//! Flips bits in the files of running replicas, which must repair them without help (ADR 116).

use std::sync::Arc;
use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::sleep;
use storage::replica::Replica;
use storage_journal::JournalReplica;
use storage_journal::sim::SimFs;
use storage_journal::vfs::Vfs;

use crate::clock::wait_until;
use crate::world::{Process, World};
use crate::{disk_space, observer};

/// The endings of the files that are damaged.
const SUFFIXES: [&str; 6] = [".pack", ".log", ".idx", ".seg", ".state", "CURRENT"];
/// The longest time for a repair, which a concurrent fault can delay.
const REPAIR_LIMIT: Duration = Duration::from_secs(30);

/// Damages all replicas of a shard but one, including that of `first`, and waits for their repair.
pub(crate) async fn flip_bits(world: &World, shard: ShardId, first: usize) {
    if !wait_until(Duration::from_secs(5), || observer::is_complete(world)).await {
        return;
    }
    let mut nodes = world.nodes_of(shard);
    let intact = world.choose(&Vec::from_iter(nodes.iter().copied().filter(|it| *it != first)));
    nodes.retain(|node| *node != intact);
    let damaged: Vec<_> = nodes.iter().filter_map(|node| damage(world, shard, *node)).collect();
    // Reads and maintenance can find the damage before the scan does.
    sleep(world.millis(0..1_500)).await;
    for (process, journal) in &damaged {
        let is_repaired = || {
            // The replica can have moved to another node.
            let is_current = crate::disk::is_current(journal, process, shard);
            if is_current && journal.damage().is_empty() {
                process.enter();
                journal.scan_files();
            }
            !is_current || journal.damage().is_empty()
        };
        let mut is_in_time = wait_until(REPAIR_LIMIT, is_repaired).await;
        if !is_in_time && disk_space::has_refused_since_open(process, shard) {
            // A server's reserve has space for a second manifest, but that of these small segments
            // does not.
            disk_space::add_space_for_replica(process);
            is_in_time = wait_until(REPAIR_LIMIT, is_repaired).await;
        }
        if !is_in_time {
            world.fail(format!("node {} has not repaired {:?}", process.node, journal.damage()));
        }
        if let Some(failure) = world.raft(shard, process.node).and_then(|it| it.status().failure) {
            world.fail(format!("damage has stopped node {}: {failure}", process.node));
        }
        process.machine(|machine| machine.is_disk_faulty = false);
    }
}

fn damage(world: &World, shard: ShardId, node: usize) -> Option<(Process, Arc<JournalReplica>)> {
    let process = world.process(node)?;
    let (disk, journal) = process.replica(shard, |it| it.disk.clone().zip(it.journal.clone()))?;
    process.machine(|machine| machine.is_disk_faulty = true);
    for name in &files(&disk) {
        if world.below(2) != 0 {
            continue;
        }
        let length = disk.contents(name).map_or(0, |contents| contents.len());
        if disk.flip_bit(name, world.below(length.max(1)), 0) {
            world.count("flipped bits");
        }
    }
    Some((process, journal))
}

/// Leaves out the newest segment, in which a flipped bit can look like a torn write.
fn files(disk: &SimFs) -> Vec<String> {
    let mut names = disk.list("").unwrap_or_default();
    names.retain(|name| SUFFIXES.iter().any(|suffix| name.ends_with(suffix)));
    if let Some(newest) = names.iter().rposition(|name| name.ends_with(".seg")) {
        names.remove(newest);
    }
    names
}
