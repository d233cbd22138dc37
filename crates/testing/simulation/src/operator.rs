//! Keeps the Raft memberships in line with the machines, as the crate `cluster` does in a server.

use std::collections::BTreeSet;

use broker_api::{ClusterNode, NodeEndpoint, ShardId, ShardNodes, ShardReplica, Topology};
use consensus::simulation::sleep;
use consensus::{Member, Shard, ShardError};

use crate::node;
use crate::world::{NODES, REPLICAS, World, node_name};

const CLUSTER_ID: u128 = 1;

fn member(node: usize) -> Member {
    Member { name: node_name(node), address: node_name(node), is_engine: true, zone: String::new() }
}

/// Publishes the leaders and the replicas of the data shards to the kernels and the sessions.
pub(crate) fn publish_topology(world: &World) {
    let number = |node: usize| node as i32 + 1;
    let replica = |node| ShardReplica { node, is_voter: true, is_in_sync: true, lag_entries: None };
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

/// Returns `true` if each shard has exactly its replicas, and they vote and are in sync.
pub(crate) fn is_complete(world: &World) -> bool {
    world.shards().all(|shard| is_shard_complete(world, shard))
}

fn is_shard_complete(world: &World, shard: ShardId) -> bool {
    let Some(status) = leading_replica(world, shard).map(|it| it.status()) else { return false };
    let nodes = world.nodes_of(shard).into_iter();
    let own = nodes.filter_map(|node| status.member(world.raft(shard, node)?.id()));
    let voters = own.filter(|member| member.is_voter && member.is_in_sync).count();
    let state = world.state();
    let disks = state.machines.iter().filter(|it| it.replicas[shard].disk.is_some()).count();
    [voters, status.members.len(), disks] == [REPLICAS; 3]
        && !state.shards[shard].is_changing_voters
        // An interrupted change lasts until the leader completes it by itself.
        && !status.is_changing_voters
}

/// Starts to move a replica of a data shard to the node that has none, unless one is missing.
pub(crate) fn move_replica(world: &World, shard: ShardId, from: usize) {
    let nodes = world.nodes_of(shard);
    if !is_shard_complete(world, shard) || !nodes.contains(&from) {
        return;
    }
    world.state().shards[shard].nodes = (0..NODES).filter(|node| *node != from).collect();
    for process in (0..NODES).filter(|it| !nodes.contains(it)).filter_map(|it| world.process(it)) {
        node::start_replica(&process, shard);
    }
    publish_topology(world);
}

/// Founds a shard and maintains its membership.
pub(crate) async fn run(world: World, shard: ShardId) {
    sleep(world.millis(20..30)).await;
    let first = usize::from(shard.0);
    let founder = world.raft(shard, first).expect("the nodes start");
    founder.initialize(CLUSTER_ID, member(first)).await.expect("a new node founds a shard");
    drop(founder);
    sleep(world.millis(0..delay_limit_ms(&world))).await;
    loop {
        sleep(world.millis(100..400)).await;
        replace_slow_leader(&world, shard).await;
        for node in 0..NODES {
            check_health(&world, shard, node);
            let Some(leader) = leading_replica(&world, shard) else { continue };
            let result = match world.nodes_of(shard).contains(&node) {
                true => admit(&world, shard, &leader, node).await,
                false => dismiss(&world, shard, &leader, node).await,
            };
            if let Err(error) = result {
                tracing::info!("failed to change the role of node {node} in {shard:?}: {error}");
            }
        }
    }
}

async fn replace_slow_leader(world: &World, shard: ShardId) {
    let Some(leader) = leading_replica(world, shard) else { return };
    if let Some(faster) = leader.status().faster_voters.first() {
        let result = leader.transfer_leadership(*faster).await;
        world.note(format!("the transfer from the slow leader of {shard:?} has ended: {result:?}"));
    }
}

/// Returns the limit of a delay during the start. A long one lets a sole voter lead for a while.
pub(crate) fn delay_limit_ms(world: &World) -> u64 {
    if world.data_shards == 1 { world.choose(&[1, 1, 1, 3_000]) } else { 1 }
}

fn check_health(world: &World, shard: ShardId, node: usize) {
    let Some(failure) = world.raft(shard, node).and_then(|it| it.status().failure) else { return };
    let text = format!("the replica of {shard:?} on node {node} has stopped: {failure}");
    let state = world.state();
    let is_new = !state.machines[node].is_disk_faulty && !state.failures.contains(&text);
    drop(state);
    if is_new {
        world.fail(text);
    }
}

async fn set_voters(
    world: &World,
    shard: ShardId,
    leader: &Shard,
    voters: BTreeSet<u64>,
) -> Result<(), ShardError> {
    world.state().shards[shard].is_changing_voters = true;
    let changed = leader.set_voters(voters).await;
    world.state().shards[shard].is_changing_voters = false;
    changed.inspect(|()| world.count("membership changes"))
}

/// Takes one step towards making the replica of a node a voter, in place of the node's former one.
async fn admit(
    world: &World,
    shard: ShardId,
    leader: &Shard,
    node: usize,
) -> Result<(), ShardError> {
    let Some(raft) = world.raft(shard, node) else { return Ok(()) };
    let status = leader.status();
    let id = raft.id();
    let Some(own) = status.member(id) else {
        if raft.cluster_id().is_none() {
            raft.join(CLUSTER_ID).await?;
        }
        return leader.add_learner(id, member(node)).await;
    };
    let is_demoted = world.state().machines[node].is_demoted;
    let former = status.members.iter().find(|it| it.member.name == own.member.name && it.id != id);
    let mut voters = status.voters();
    if is_demoted && voters.len() == REPLICAS {
        voters.remove(&id);
    } else if !is_demoted && own.is_in_sync {
        voters.insert(id);
        voters.retain(|voter| former.is_none_or(|former| former.id != *voter));
    }
    if voters != status.voters() {
        set_voters(world, shard, leader, voters).await?;
    } else if let Some(former) = former.filter(|former| !former.is_voter) {
        leader.remove(former.id).await?;
    }
    Ok(())
}

/// Takes one step towards removing the replica of a node, once all its successors vote.
async fn dismiss(
    world: &World,
    shard: ShardId,
    leader: &Shard,
    node: usize,
) -> Result<(), ShardError> {
    let status = leader.status();
    let name = node_name(node);
    let Some(own) = status.members.iter().find(|it| it.member.name == name) else {
        let state = world.state();
        let replica = &state.machines[node].replicas[shard];
        let is_idle = replica.raft.is_some() && replica.epoch.is_none();
        drop(state);
        if is_idle {
            node::delete_replica(world, shard, node);
            world.count("moved replicas");
        }
        return Ok(());
    };
    if !own.is_voter {
        return leader.remove(own.id).await;
    }
    let nodes = world.nodes_of(shard).into_iter();
    let successors: BTreeSet<_> =
        nodes.filter_map(|it| Some(world.raft(shard, it)?.id())).collect();
    if successors.len() == REPLICAS && successors.is_subset(&status.voters()) {
        set_voters(world, shard, leader, successors).await?;
    }
    Ok(())
}
