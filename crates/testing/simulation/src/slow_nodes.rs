//! Disks and links that stay slow: first on all nodes, and then only on a leader.

use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::sleep;

use crate::clock::wait_until;
use crate::operator;
use crate::world::{NODES, World};

/// The time within which a slow leader must hand over, and a healed node must have recovered.
const LIMIT: Duration = Duration::from_secs(60);
/// The time for which a leader must stay. It is longer than the detection of a slow one.
const OBSERVATION: Duration = Duration::from_secs(30);
const SHARD: ShardId = ShardId::DEFAULT_HOME;

/// Slows the disks or the links, and returns the first wrong reaction of the default tenant's home.
pub(crate) async fn inject(world: &World, seed: u64) -> Result<(), String> {
    let slows_disks = !seed.is_multiple_of(3);
    // A round trip between two slow nodes has four delays, and must be shorter than a heartbeat.
    let delay = if slows_disks { world.millis(30..500) } else { world.millis(15..45) };
    let set_delay = |node: usize, delay: Duration| {
        let machine = &mut world.state().machines[node];
        if slows_disks {
            machine.sync_delay = delay;
        } else {
            machine.network_delay = delay;
        }
    };
    let is_slow = |node| world.raft(SHARD, node).is_some_and(|it| it.status().slowness.is_some());

    world.note(format!("all nodes get a delay of {delay:?}; on their disks: {slows_disks}"));
    (0..NODES).for_each(|node| set_delay(node, delay));
    if !leader_stays(world).await || (0..NODES).any(is_slow) {
        return Err("one of several equally slow nodes was treated as slow".to_owned());
    }

    let slow = world.leader(SHARD).ok_or("the home has no kernel")?;
    world.note(format!("only node {slow} stays slow"));
    (0..NODES).filter(|node| *node != slow).for_each(|node| set_delay(node, Duration::ZERO));
    if !wait_until(LIMIT, || world.leader(SHARD).is_some_and(|leader| leader != slow)).await {
        return Err(format!("slow node {slow} has not handed over"));
    }
    world.count(if slows_disks { "handovers for slow disks" } else { "handovers for slow links" });
    if !leader_stays(world).await || !is_slow(slow) {
        return Err(format!("the leader has changed again, or node {slow} counts as recovered"));
    }

    set_delay(slow, Duration::ZERO);
    if !wait_until(LIMIT, || !is_slow(slow)).await {
        return Err(format!("node {slow} still counts as slow"));
    }
    Ok(())
}

async fn leader_stays(world: &World) -> bool {
    let term = || operator::leading_replica(world, SHARD).map(|leader| leader.status().term);
    let before = term();
    sleep(OBSERVATION).await;
    before.is_some() && term() == before
}
