//! Disks and links that stay slow or lose packets: first on all nodes, and then only on a leader.
//! At the end, the leader fails while all disks are slow.

use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::sleep;
use storage_journal::sim::CrashModel;

use crate::clock::wait_until;
use crate::world::{NODES, World};
use crate::{node, observer};

/// The time within which a slow leader must hand over, and a healed node must have recovered.
const LIMIT: Duration = Duration::from_secs(60);
/// The time for which a leader must stay. It is longer than the detection of a slow one.
const OBSERVATION: Duration = Duration::from_secs(30);
const SHARD: ShardId = ShardId::DEFAULT_HOME;

/// The reason why a node is slow.
#[derive(Clone, Copy, Debug)]
enum Cause {
    SyncDelay(Duration),
    NetworkDelay(Duration),
    LossPerMille(u64),
}

impl Cause {
    fn choose(world: &World, seed: u64) -> Self {
        match seed % 4 {
            // A round trip between two slow nodes has four delays, and must be shorter than a
            // heartbeat.
            0 => Self::NetworkDelay(world.millis(15..45)),
            // A link loses packets in both directions, so a tenth of the round trips have a loss.
            1 => Self::LossPerMille(50),
            _ => Self::SyncDelay(world.millis(30..500)),
        }
    }

    fn apply(self, world: &World, node: usize) {
        let machine = &mut world.state().machines[node];
        match self {
            Self::SyncDelay(delay) => machine.sync_delay = delay,
            Self::NetworkDelay(delay) => machine.network_delay = delay,
            Self::LossPerMille(loss) => machine.loss_per_mille = loss,
        }
    }

    fn remove(self, world: &World, node: usize) {
        let harmless = match self {
            Self::SyncDelay(_) => Self::SyncDelay(Duration::ZERO),
            Self::NetworkDelay(_) => Self::NetworkDelay(Duration::ZERO),
            Self::LossPerMille(_) => Self::LossPerMille(0),
        };
        harmless.apply(world, node);
    }
}

/// Slows the disks or the links, and returns the first wrong reaction of the default tenant's home.
pub(crate) async fn inject(world: &World, seed: u64) -> Result<(), String> {
    let cause = Cause::choose(world, seed);
    let is_slow = |node| world.raft(SHARD, node).is_some_and(|it| it.status().slowness.is_some());

    world.note(format!("all nodes get a {cause:?}"));
    (0..NODES).for_each(|node| cause.apply(world, node));
    if !leader_stays(world).await || (0..NODES).any(is_slow) {
        return Err("one of several equally slow nodes was treated as slow".to_owned());
    }

    let slow = world.leader(SHARD).ok_or("the home has no kernel")?;
    world.note(format!("only node {slow} stays slow"));
    (0..NODES).filter(|node| *node != slow).for_each(|node| cause.remove(world, node));
    if !wait_until(LIMIT, || world.leader(SHARD).is_some_and(|leader| leader != slow)).await {
        return Err(format!("slow node {slow} has not handed over"));
    }
    world.count(match cause {
        Cause::SyncDelay(_) => "handovers for slow disks",
        Cause::NetworkDelay(_) => "handovers for slow links",
        Cause::LossPerMille(_) => "handovers for packet loss",
    });
    if !leader_stays(world).await || !is_slow(slow) {
        return Err(format!("the leader has changed again, or node {slow} counts as recovered"));
    }

    cause.remove(world, slow);
    if !wait_until(LIMIT, || !is_slow(slow)).await {
        return Err(format!("node {slow} still counts as slow"));
    }
    fail_over_on_slow_disks(world).await
}

/// Stops the leader while the syncs of an election together take longer than its timeout.
async fn fail_over_on_slow_disks(world: &World) -> Result<(), String> {
    let set_delays = |delay| {
        for machine in &mut world.state().machines {
            machine.sync_delay = delay;
        }
    };
    let old = world.leader(SHARD).ok_or("the home has no kernel")?;
    let delay = world.millis(500..800);
    world.note(format!("node {old} fails while all syncs take {delay:?}"));
    set_delays(delay);
    node::stop(world, old, CrashModel::Kill);

    let has_leader = || observer::leading_replica(world, SHARD).is_some();
    let is_elected = wait_until(OBSERVATION, has_leader).await;
    set_delays(Duration::ZERO);
    node::start(world, old);
    if is_elected { Ok(()) } else { Err(format!("syncs of {delay:?} prevent an election")) }
}

/// Returns `true` if the leader stays for [`OBSERVATION`] after the last step of the balancer.
async fn leader_stays(world: &World) -> bool {
    let term = || observer::leading_replica(world, SHARD).map(|leader| leader.status().term);
    let steps = || world.state().counts.get("balancing steps").copied();
    // The balancer needs at most one transfer for each shard, or else it competes with the handover.
    for _ in world.shards() {
        let term_before = term();
        let steps_before = steps();
        sleep(OBSERVATION).await;
        if term_before.is_some() && term() == term_before {
            return true;
        }
        if steps() == steps_before {
            break;
        }
    }
    false
}
