//! One run with a standby cluster: it follows through faults, is promoted, and is followed by the
//! old cluster.
//!
//! The checked history has the writes of the old cluster, with only those acknowledgements that the
//! promotion has promised to keep, and then all events of the new cluster.

use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::{elapsed, sleep, spawn};
use history::Event;
use standby::State;
use storage_journal::sim::CrashModel;

use crate::clock::{Reading, wait_until};
use crate::standby_cluster::{STANDBYS, StandbyCluster};
use crate::world::{NODES, World};
use crate::{clients, faults, node, observer, operator};

const STEP_LIMIT: Duration = Duration::from_secs(40);

/// The longest time whose writes a standby that was following may lose.
const LOSS_MAX: Duration = Duration::from_secs(5);

pub(crate) async fn scenario(old: &World, seed: u64) {
    Reading::new(0).enter();
    found(old).await;
    let standby = StandbyCluster::start(old);
    let down = follow_through_faults(old, &standby).await;

    let lost_at = elapsed();
    standby.state().is_cut_off = true;
    if old.below(2) == 0 {
        (0..NODES).for_each(|node| node::stop(old, node, CrashModel::Power));
        old.count("lost sites");
    } else {
        old.count("sites that are cut off");
    }
    let kept_until = promote(old, &standby, down).await;
    assert!(lost_at - kept_until <= LOSS_MAX, "the point is from {kept_until:?}, not {lost_at:?}");

    let new = old.successor(seed);
    let founders = standby.state().founders.clone();
    assert_eq!(founders.len(), 1, "exactly one node founds the new cluster");
    let disks = std::mem::take(&mut standby.state().machines[founders[0]].disks);
    for (shard, disk) in disks {
        new.state().machines[operator::FOUNDER].replicas[ShardId(shard)].disk = Some(disk);
    }
    found(&new).await;

    standby.state().is_cut_off = false;
    for node in 0..NODES {
        node::start(old, node);
        let process = old.process(node).expect("it has just started");
        standby.primary_on(&process).stop_if_replaced(&STANDBYS.map(str::to_owned)).await;
        assert!(!process.is_alive(), "a node of the old site keeps serving");
    }
    standby.stop();
    let returned = StandbyCluster::start(&new);
    let (times, events) = finish(old, &new, kept_until).await;
    let is_copied = |shard| is_copied(&new, &returned, shard);
    for shard in new.shards() {
        assert!(wait_until(STEP_LIMIT, || is_copied(shard)).await, "the old site follows");
    }
    returned.stop();
    // The machines refer to their world, so they would never be freed.
    let machines = std::mem::take(&mut new.state().machines);
    drop(machines);
    let failures = new.state().failures.clone();
    let mut state = old.state();
    state.times = times;
    state.events = events;
    state.failures.extend(failures);
}

/// Injects faults into both clusters, and waits until the standby follows. Returns the standby node
/// that stays down, if there is one.
async fn follow_through_faults(old: &World, standby: &StandbyCluster) -> Option<usize> {
    // No snapshot fits into one connection, so each must be resumed.
    if old.below(2) == 0 {
        standby.state().frames_max = Some(4);
        sleep(old.millis(3_000..6_000)).await;
        standby.state().frames_max = None;
        old.count("first copies over a failing link");
    }

    let mut down = None;
    for _ in 0..3 {
        sleep(old.millis(0..2_000)).await;
        if let Some(node) = down.take() {
            standby.start_node(node);
        }
        let node = old.below(STANDBYS.len());
        if old.below(2) == 0 {
            standby.crash(node);
        } else {
            standby.cut_power(node);
            down = Some(node);
        }
        faults::inject_random(old).await;
    }

    old.state().is_healed = true;
    assert!(wait_until(STEP_LIMIT, || observer::is_complete(old)).await, "the cluster recovers");
    await_following(standby).await;
    sleep(old.millis(0..2_000)).await;
    down
}

/// Promotes the standby without one node, and waits until all nodes belong to the new cluster.
/// Returns the time up to which that has all writes.
async fn promote(old: &World, standby: &StandbyCluster, was_down: Option<usize>) -> Duration {
    // A node with an old copy can return, while one with the newest copy fails.
    if let Some(node) = was_down {
        standby.start_node(node);
    }
    let down = old.below(STANDBYS.len());
    let second = (down + 1) % STANDBYS.len();
    standby.cut_power(down);

    let network = standby.network();
    let addresses = STANDBYS.map(str::to_owned);
    let command = || standby::promote(&network, &addresses, true);
    if old.below(2) == 0 {
        standby.cut_power(second);
        assert!(command().await.is_err(), "a minority has been promoted");
        standby.start_node(second);
    }
    let status = command().await.expect("a majority runs");

    // The founder fails, possibly before any node has seen its cluster. The other two are a majority.
    let founder = standby.state().founders[0];
    standby.cut_power(founder);
    standby.start_node(down);
    assert!(command().await.is_err(), "a second node has been promoted");
    standby.start_node(founder);

    let have_joined = || standby.state().machines.iter().all(|machine| machine.promotion.is_some());
    assert!(wait_until(STEP_LIMIT, have_joined).await, "all nodes join the new cluster");
    Duration::from_millis(status.complete_until_ms().expect("the founder has a point") as u64)
}

async fn found(world: &World) {
    observer::publish_topology(world);
    spawn(observer::run(world.clone()));
    spawn(operator::run(world.clone()));
    clients::start_for_promotion(world);
    assert!(wait_until(STEP_LIMIT, || observer::is_complete(world)).await, "the cluster forms");
}

/// Waits until a majority has completed a round that has begun after this call.
async fn await_following(standby: &StandbyCluster) {
    let began = elapsed();
    loop {
        let status = standby::status(&standby.network(), &STANDBYS.map(str::to_owned))
            .await
            .expect("a node runs");
        let complete_until_ms = status.majority_copy().and_then(|node| node.complete_until_ms());
        if status.state() == State::Following && complete_until_ms > Some(began.as_millis() as i64)
        {
            // The stored point is applied in this time.
            return sleep(Duration::from_millis(200)).await;
        }
        assert!(elapsed() < began + STEP_LIMIT, "the standby does not follow: {status:?}");
        sleep(Duration::from_millis(200)).await;
    }
}

/// Lets the clients of the new cluster finish, and returns the joint history with its times.
async fn finish(old: &World, new: &World, kept_until: Duration) -> (Vec<Duration>, Vec<Event>) {
    let timed = |world: &World| {
        let state = world.state();
        Vec::from_iter(state.times.iter().copied().zip(state.events.iter().cloned()))
    };
    let offsets = |world: &World| {
        let offset =
            |(_, event)| if let Event::Sent { offset, .. } = event { offset } else { None };
        Vec::from_iter(timed(world).into_iter().filter_map(offset))
    };
    let mut before = timed(old);
    before.retain(|(time, event)| {
        let is_result = matches!(event, Event::Sent { .. } | Event::Committed { .. });
        !matches!(event, Event::Receive { .. }) && (!is_result || *time < kept_until)
    });
    let joint = || -> (Vec<Duration>, Vec<Event>) {
        let mut after = timed(new);
        after.retain(|(_, event)| !matches!(event, Event::Reader { .. } | Event::Producer { .. }));
        before.iter().cloned().chain(after).chain([(elapsed(), Event::Finished)]).unzip()
    };
    new.record(Event::Healed);
    new.state().is_healed = true;
    sleep(Duration::from_secs(8)).await;
    new.state().is_writing = false;
    wait_until(STEP_LIMIT, || history::check(&joint().1).is_empty()).await;
    if offsets(new).into_iter().min() <= offsets(old).into_iter().max() {
        old.fail("the new site has used an offset of the old one".to_owned());
    }
    joint()
}

/// Returns `true` if every standby node has the state of a shard's leader.
fn is_copied(world: &World, standby: &StandbyCluster, shard: ShardId) -> bool {
    let leader = world.leader(shard).and_then(|node| world.process(node));
    let original = leader.and_then(|process| process.replica(shard, |it| it.journal.clone()));
    let Some(digest) = original.map(|original| original.digest()) else { return false };
    let state = standby.state();
    state
        .machines
        .iter()
        .all(|machine| machine.journals.get(&shard.0).is_some_and(|copy| copy.digest() == digest))
}
