//! Observes the members of the shards, and checks the changes that the crate `cluster` makes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broker_api::{ClusterNode, NodeEndpoint, ShardId, ShardNodes, ShardReplica, Topology};
use cluster::{ClusterView, Node};
use consensus::simulation::{elapsed, sleep};
use consensus::{NodeId, Shard, ShardStatus};

use crate::world::{NODES, Process, REPLICAS, SyncReports, World, node_at, node_name, zone_name};

const INTERVAL: Duration = Duration::from_millis(100);
/// The longest time from a leader's decision about the voters to the start of the change.
const DECISION_AGE_MAX: Duration = Duration::from_secs(1);

/// Publishes the leaders and the replicas of the data shards to the kernels and the sessions.
pub(crate) fn publish_topology(world: &World) {
    let number = |node: usize| node as i32 + 1;
    let replica = |node| ShardReplica { node, is_voter: true, is_in_sync: true, ..<_>::default() };
    let describe = |id| ShardNodes {
        id,
        leader: world.leader(id).map(number),
        replicas: world.nodes_of(id).into_iter().map(number).map(replica).collect(),
    };
    let shards = world.shards().skip(1).map(describe).collect();
    let leader = world.leader(ShardId::META).map(number);
    // Kafka's reassignments name a shard by its brokers.
    let broker = |node| ClusterNode {
        id: number(node),
        name: node_name(node),
        zone: Some(zone_name(node)),
        is_online: true,
        is_serving: true,
        endpoints: vec![NodeEndpoint {
            protocol: "kafka".to_owned(),
            is_encrypted: false,
            host: node_name(node),
            port: 1,
            ..NodeEndpoint::default()
        }],
        ..ClusterNode::default()
    };
    let nodes = (0..NODES).map(broker).collect();
    world.topology.set(Topology { leader, shards, nodes, ..Topology::default() });
}

/// Returns the replica of a shard that has the latest epoch.
pub(crate) fn leading_replica(world: &World, shard: ShardId) -> Option<Shard> {
    let replicas = (0..NODES).filter_map(|node| world.raft(shard, node));
    let epoch = |raft: &Shard| raft.leadership().borrow().as_ref().map(|it| it.epoch());
    replicas.filter(|raft| epoch(raft).is_some()).max_by_key(epoch)
}

/// Returns `true` if each shard has exactly its planned replicas, and they are in sync.
pub(crate) fn is_complete(world: &World) -> bool {
    let leader = world.leader(ShardId::META).and_then(|node| world.cluster_node(node));
    let Some(view) = leader.map(|leader| leader.view().borrow().clone()) else { return false };
    world.shards().all(|shard| is_shard_complete(world, shard, &view))
}

fn is_shard_complete(world: &World, shard: ShardId, view: &ClusterView) -> bool {
    let Some(status) = observe(world, shard) else { return false };
    // Every node has a replica of shard 0, and one of them is a learner.
    let (replicas, is_settled) = match shard {
        ShardId::META => (NODES, true),
        _ => (REPLICAS, view.shard(shard.0).is_some_and(|it| it.is_active && it.is_settled)),
    };

    let running = (0..NODES).filter_map(|node| status.member(world.raft(shard, node)?.id()));
    let in_sync = running.filter(|member| member.is_in_sync).count();
    let state = world.state();
    let disks = state.machines.iter().filter(|it| it.replicas[shard].disk.is_some()).count();
    is_settled
        && status.voters().len() == REPLICAS
        && [in_sync, status.members.len(), disks] == [replicas; 3]
}

/// Returns `true` if the leader of any shard lists a replica of a node.
pub(crate) fn is_member(world: &World, node: usize) -> bool {
    let leaders = world.shards().filter_map(|shard| leading_replica(world, shard));
    leaders.flat_map(|leader| leader.status().members).any(|it| it.member.name == node_name(node))
}

/// Returns `true` if no node has two replicas of data shards more than another.
pub(crate) fn is_balanced(world: &World) -> bool {
    let replicas = |node| {
        world.shards().skip(1).filter(|shard| world.nodes_of(*shard).contains(&node)).count()
    };
    (0..NODES).all(|one| (0..NODES).all(|other| replicas(one) <= replicas(other) + 1))
}

/// Observes all shards until the end of the run.
pub(crate) async fn run(world: World) {
    // The replica of a weak machine is in sync for moments only, and a leader can act on those.
    let interval = if world.has_weak_machine { INTERVAL / 10 } else { INTERVAL };
    loop {
        sleep(interval).await;
        for shard in world.shards() {
            observe(&world, shard);
            (0..NODES).for_each(|node| check_health(&world, shard, node));
        }
    }
}

/// Adds the steps of a node's balancer to the counters of the run.
pub(crate) async fn count_balancing_steps(process: Process, node: Node) {
    let mut counted = 0;
    loop {
        sleep(INTERVAL * 5).await;
        let steps = node.metrics().balancing_steps;
        (counted..steps).for_each(|_| process.world.count("balancing steps"));
        counted = steps;
    }
}

/// Checks that a node declares another lost only after it has led shard 0 for `replace_after`, and
/// has had no report of that node in this time.
pub(crate) async fn check_losses(process: Process, node: Node) {
    let world = &process.world;
    let mut views = node.view();
    // An epoch that the next view shows for the first time has begun after the previous view.
    let mut epoch = 0;
    let mut epoch_began_after = elapsed();
    let mut previous_view_at = elapsed();

    while views.changed().await.is_ok() {
        let view = views.borrow_and_update().clone();
        if view.epoch != epoch {
            epoch = view.epoch;
            epoch_began_after = previous_view_at;
        }
        previous_view_at = elapsed();
        if view.leader.as_deref() != Some(node.name()) {
            continue;
        }

        for lost in view.nodes.iter().filter(|other| other.is_lost) {
            let silence = Duration::from_millis(lost.silent_ms).min(elapsed() - epoch_began_after);
            if silence < world.replace_after {
                return world.fail(format!("{} counts as lost after {silence:?}", lost.name));
            }
        }
    }
}

/// Records the voters of a shard and returns the status of its leader, if those voters are committed.
fn observe(world: &World, shard: ShardId) -> Option<ShardStatus> {
    let status = leading_replica(world, shard)?.status();
    let is_deposed = status.term < world.state().shards[shard].term;
    if is_deposed {
        return None;
    }
    record_sync_reports(world, shard, &status);
    if status.is_changing_voters {
        return None;
    }

    let voters = status.members.iter().filter(|member| member.is_voter);
    let voters: BTreeMap<_, _> = voters.map(|it| (it.id, node_at(&it.member.address))).collect();
    world.state().shards[shard].term = status.term;
    let before = std::mem::replace(&mut world.state().shards[shard].voters, voters.clone());
    if voters != before {
        on_new_voters(world, shard, &before, &voters);
        check_copies(world, shard, &before, &voters);
    }
    world.state().shards[shard].voters_seen_at = elapsed();
    Some(status)
}

fn record_sync_reports(world: &World, shard: ShardId, status: &ShardStatus) {
    let all = &mut world.state().shards[shard].sync_reports;
    for member in &status.members {
        let reports = all.entry(member.id).or_default();
        match member.is_in_sync {
            true => reports.in_sync_at = Some(elapsed()),
            false => reports.behind_at = Some(elapsed()),
        }
    }
}

/// Checks that a change of the voters does not rely on a replica that is behind.
fn check_copies(
    world: &World,
    shard: ShardId,
    before: &BTreeMap<NodeId, usize>,
    voters: &BTreeMap<NodeId, usize>,
) {
    let decided_after = world.state().shards[shard].voters_seen_at.checked_sub(DECISION_AGE_MAX);
    let all = world.state().shards[shard].sync_reports.clone();
    let reports = |id: &NodeId| -> SyncReports { all.get(id).copied().unwrap_or_default() };
    let was_behind = |id: &NodeId| reports(id).in_sync_at <= decided_after;
    let was_in_sync = |id: &NodeId| reports(id).behind_at <= decided_after;
    let running = |id: &NodeId, node: usize| world.raft(shard, node).filter(|it| it.id() == *id);

    for (id, node) in voters.iter().filter(|(id, _)| !before.contains_key(id)) {
        let is_empty = running(id, *node).is_some_and(|raft| raft.status().last.is_none());
        if was_behind(id) || is_empty {
            world.fail(format!("node {node} has got a vote in {shard:?} before it was in sync"));
        }
    }

    // Shard 0 does not wait, because a former voter keeps its copy as a learner.
    if shard == ShardId::META || !voters.keys().any(was_behind) {
        return;
    }
    for (id, node) in before.iter().filter(|(id, _)| !voters.contains_key(id)) {
        if was_in_sync(id) && running(id, *node).is_some() {
            world.fail(format!("{shard:?} has given up node {node} while a voter was behind"));
        }
    }
}

/// Counts and checks a change of the voters. Both maps have the node of each replica.
fn on_new_voters(
    world: &World,
    shard: ShardId,
    before: &BTreeMap<NodeId, usize>,
    voters: &BTreeMap<NodeId, usize>,
) {
    let nodes: BTreeSet<_> = voters.values().collect();
    world.note(format!("the voters of {shard:?} are on the nodes {nodes:?}"));
    world.count("membership changes");
    publish_topology(world);

    for (id, node) in before.iter().filter(|(id, _)| !voters.contains_key(id)) {
        let is_running = world.raft(shard, *node).is_some_and(|raft| raft.id() == *id);
        if !is_running && voters.len() >= before.len() {
            world.count("replaced replicas");
        }
    }

    if nodes.len() < voters.len() {
        world.fail(format!("a node has two votes in {shard:?}"));
    }
    let has_too_few = voters.len() < before.len().min(REPLICAS);
    if has_too_few && !world.state().is_node_leaving {
        world.fail(format!("{shard:?} has given up a voter before another has replaced it"));
    }
}

/// Checks that a replica whose node deletes it has no vote.
pub(crate) fn check_deletion(world: &World, shard: ShardId, id: NodeId) {
    observe(world, shard);
    let node = world.state().shards[shard].voters.get(&id).copied();
    if let Some(node) = node {
        world.fail(format!("node {node} has deleted a voter of {shard:?}"));
    }
}

fn check_health(world: &World, shard: ShardId, node: usize) {
    // A replica that its node is deleting has stopped on purpose, and the node no longer lists it.
    let replica = world.cluster_node(node).and_then(|node| node.shard(shard.0));
    let Some(failure) = replica.and_then(|it| it.status().failure) else { return };
    let text = format!("the replica of {shard:?} on node {node} has stopped: {failure}");
    let state = world.state();
    let is_new = !state.machines[node].is_disk_faulty && !state.failures.contains(&text);
    drop(state);
    if is_new {
        world.fail(text);
    }
}
