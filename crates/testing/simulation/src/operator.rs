//! The commands of an operator, which the crate `cluster` executes.

use std::time::Duration;

use broker_api::ShardId;
use cluster::{Operation, OperationError};
use consensus::simulation::{elapsed, sleep, spawn};

use crate::clock::wait_until;
use crate::world::{NODES, World, node_name};
use crate::{limits, node, observer};

/// The node on which a cluster is founded.
pub(crate) const FOUNDER: usize = 0;
/// The longest time for the removal of a node, which a concurrent fault can delay.
const REMOVAL_LIMIT: Duration = Duration::from_secs(60);
/// The time between two attempts of a command, and between two looks at the nodes.
const INTERVAL: Duration = Duration::from_millis(200);

/// Starts the nodes and founds a cluster. Afterwards, it resumes each drained node after a while.
pub(crate) async fn run(world: World) {
    node::start(&world, FOUNDER);
    let has_started = || world.cluster_node(FOUNDER).is_some();
    assert!(wait_until(Duration::from_secs(1), has_started).await, "the founder starts");

    let late_start = world.millis(0..delay_limit_ms(&world));
    let start_others = async {
        sleep(late_start).await;
        (0..NODES).for_each(|node| node::start(&world, node));
    };
    let founder = world.cluster_node(FOUNDER).expect("the founder has started");
    let initialize = async move { founder.execute(Operation::Initialize).await };
    let (founded, ()) = tokio::join!(biased; initialize, start_others);
    founded.expect("a new node founds a cluster");

    for node in 0..NODES {
        spawn(resume_after_drains(world.clone(), node));
    }
}

/// Returns the limit of a delay during the start. A long one lets a sole voter lead for a while.
pub(crate) fn delay_limit_ms(world: &World) -> u64 {
    if world.data_shards == 1 { world.choose(&[1, 1, 1, 3_000]) } else { 1 }
}

/// Gives a command to a random node that is running.
async fn execute(world: &World, operation: Operation) -> Result<(), OperationError> {
    let mut nodes: Vec<_> = (0..NODES).filter_map(|node| world.cluster_node(node)).collect();
    if nodes.is_empty() {
        return Err(OperationError::NoLeader);
    }
    let node = nodes.swap_remove(world.below(nodes.len()));
    drop(nodes);

    let result = node.execute(operation.clone()).await;
    world.note(format!("{operation:?} on {} has ended: {result:?}", node.name()));
    result
}

/// Asks the leader of a shard to hand over to a random voter.
pub(crate) async fn transfer(world: &World, shard: ShardId) {
    let successor = world.choose(&world.nodes_of(shard));
    let is_other = world.leader(shard) != Some(successor);
    let node = Some(node_name(successor));
    let (operation, counter) = match shard {
        ShardId::META => (Operation::TransferLeadership { node }, "leadership transfers"),
        ShardId(shard) => {
            (Operation::TransferShard { shard, node }, "leadership transfers of data shards")
        }
    };

    if execute(world, operation).await.is_ok() && is_other {
        world.count(counter);
    }
}

/// Drains a node, which gives up its leaderships at once, and then its replicas of data shards.
pub(crate) async fn drain(world: &World, node: usize) {
    let operation = Operation::Drain { node: node_name(node), force: world.below(2) == 0 };
    if execute(world, operation).await.is_ok() {
        world.count("drained nodes");
    }
}

/// Ends each drain of a node, even one whose command has timed out and has taken effect later.
async fn resume_after_drains(world: World, node: usize) {
    let is_draining = || world.cluster_node(node).is_some_and(|it| *it.draining().borrow());
    loop {
        sleep(INTERVAL).await;
        if is_draining() {
            sleep(world.millis(2_000..8_000)).await;
        }
        while is_draining() {
            // The log has the result, and the node shows whether the command must be repeated.
            let _ = execute(&world, Operation::Resume { node: node_name(node) }).await;
            sleep(INTERVAL).await;
        }
    }
}

/// Removes a node from the cluster, and returns `true` if its disk can be emptied.
pub(crate) async fn remove(world: &World, node: usize) -> bool {
    let old = node_name(node);
    let operation = match world.below(2) {
        0 => Operation::Remove { node: old },
        _ => {
            let successor = (node + 1 + world.below(NODES - 1)) % NODES;
            Operation::Replace { old, new: node_name(successor) }
        }
    };

    let mut end = elapsed() + REMOVAL_LIMIT;
    while elapsed() < end {
        match execute(world, operation.clone()).await {
            Ok(()) => return true,
            // An earlier attempt can have succeeded without an answer.
            Err(OperationError::NotFound(_) | OperationError::Refused(_)) => {
                return !observer::is_member(world, node);
            }
            Err(
                OperationError::NoLeader | OperationError::Pending(_) | OperationError::Failed(_),
            ) => sleep(INTERVAL).await,
        }
        // The removal rightly waits for a successor that cannot catch up.
        if elapsed() >= end && limits::relax(world) {
            end = elapsed() + REMOVAL_LIMIT;
        }
    }
    world.fail(format!("the removal of node {node} has not ended"));
    false
}
