//! Nodes that are lost, removed or demoted. The crate `cluster` must move their replicas and votes.

use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::sleep;
use storage_journal::sim::CrashModel;

use crate::clock::wait_until;
use crate::world::World;
use crate::{catch_up, node, observer, operator};

/// The longest wait for the end of earlier changes. The fault is skipped after it.
const START_LIMIT: Duration = Duration::from_secs(5);
/// The longest time for a reaction of the cluster, which a concurrent fault can delay.
const REACTION_LIMIT: Duration = Duration::from_secs(40);

/// Cuts the power of a node until the spare nodes have taken over all its votes.
pub(crate) async fn lose(world: &World, node: usize) {
    if !wait_until(START_LIMIT, || observer::is_complete(world)).await {
        return;
    }
    node::stop(world, node, CrashModel::Power);

    let is_replaced = || world.shards().all(|shard| !world.nodes_of(shard).contains(&node));
    if wait_until(REACTION_LIMIT, is_replaced).await {
        world.count("lost nodes");
    } else {
        catch_up::report(world, format!("the replicas of lost node {node} have not been replaced"));
    }
    node::start(world, node);
}

/// Removes a node, which must stay outside the cluster until it returns with an empty disk.
pub(crate) async fn remove(world: &World, node: usize) {
    if !wait_until(START_LIMIT, || observer::is_complete(world)).await {
        return;
    }
    world.state().is_node_leaving = true;

    if operator::remove(world, node).await {
        world.count("removed nodes");
        sleep(world.millis(0..1_500)).await;
        if observer::is_member(world, node) {
            world.fail(format!("node {node} has a replica after its removal"));
        }
        node::wipe(world, node);
        node::start(world, node);
    }
    await_return(world, node).await;
}

/// Runs a node without the `meta` role until it has given up its vote in shard 0.
pub(crate) async fn demote(world: &World, node: usize) {
    let restart = |is_demoted| {
        node::stop(world, node, CrashModel::Kill);
        world.state().machines[node].is_demoted = is_demoted;
        node::start(world, node);
    };
    world.state().is_node_leaving = true;

    restart(true);
    if !wait_until(REACTION_LIMIT, || !world.nodes_of(ShardId::META).contains(&node)).await {
        world.fail(format!("node {node} votes without the meta role"));
    }
    restart(false);
    await_return(world, node).await;
}

/// Waits until all shards have their replicas again. None may lose a voter afterwards.
async fn await_return(world: &World, node: usize) {
    if !wait_until(REACTION_LIMIT, || observer::is_complete(world)).await {
        let text = format!("the cluster is incomplete after the return of node {node}");
        catch_up::report(world, text);
    }
    world.state().is_node_leaving = false;
}
