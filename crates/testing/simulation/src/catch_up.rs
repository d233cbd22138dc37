//! The check that every replica is in sync some time after the last fault.

use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::{elapsed, sleep};
use storage::replica::Replica;

use crate::clock::wait_until;
use crate::observer;
use crate::world::{NODES, World};

/// The time by which a replica that is in sync can be behind.
const LAG_MAX: Duration = Duration::from_secs(1);

/// Reports a failure unless all replicas are in sync within `limit`. The clients must be writing,
/// because an idle shard lets any replica catch up.
pub(crate) async fn check(world: &World, limit: Duration) {
    assert!(world.state().is_writing, "the check needs a load");
    let end = elapsed() + limit;
    while !are_all_in_sync(world).await {
        if elapsed() >= end {
            let applied = Vec::from_iter(world.shards().map(|shard| applied(world, shard)));
            let text =
                "not all replicas are in sync under load; the nodes of each shard have applied";
            return world.fail(format!("{text} {applied:?}"));
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Reports that something has not happened during the faults for which a replica must catch up. A
/// run with a weak machine only counts that, because its data need not fit.
pub(crate) fn report(world: &World, text: String) {
    if world.has_weak_machine {
        world.note(text);
        world.state().counts.insert("seeds with a replica that stays behind during the faults", 1);
    } else {
        world.fail(text);
    }
}

/// Asks the leaders, and then verifies their answer with the journals.
async fn are_all_in_sync(world: &World) -> bool {
    if !observer::is_complete(world) {
        return false;
    }

    let newest = |shard| (shard, applied(world, shard).into_iter().map(|(_, index)| index).max());
    let targets = Vec::from_iter(world.shards().map(newest));
    let has_reached = |&(shard, target): &(ShardId, Option<u64>)| {
        applied(world, shard).into_iter().all(|(_, index)| Some(index) >= target)
    };
    wait_until(LAG_MAX, || targets.iter().all(has_reached)).await
}

/// Returns each node with a running replica of a shard, and the last index that it has applied.
fn applied(world: &World, shard: ShardId) -> Vec<(usize, u64)> {
    let of_node = |node: usize| {
        let journal = world.state().machines[node].replicas[shard].journal.clone()?;
        Some((node, journal.state().applied.map_or(0, |applied| applied.index)))
    };
    (0..NODES).filter_map(of_node).collect()
}
