//! Finds the leader and reports to it.
//!
//! Each known address has a task, so that a node which does not answer delays no other. While there
//! is a leader, only the task that has found it is active.
//!
//! A report describes one node. The leader combines the reports into the view of the cluster. An
//! epoch numbers one period of leadership, and a later period has a higher one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Instant;

use crate::message::{ControlRequest, ReportAnswer, Service};
use crate::peer::Peer;
use crate::removal::REMOVED;
use crate::runtime::TaskGuard;
use crate::shard_view::ShardView;
use crate::state::{NodeState, lock};
use crate::view::{ClusterView, ReplicaRole};

/// The largest number of addresses that are remembered from the answers of other nodes.
const HINTS_MAX: usize = 64;

/// Runs a [`probe`] task for each known address of another node, and stops those of obsolete
/// addresses. It also refreshes this node's view of the cluster, unless a leader sends the view.
pub(crate) async fn run(state: Arc<NodeState>) {
    let mut probes = BTreeMap::<String, TaskGuard>::new();
    let mut leadership = state.leadership.clone();
    loop {
        leadership.mark_unchanged();
        let is_leader = state.epoch().is_some();
        let mut view = state.current_view();
        // Build the view locally, unless another node leads and sends it.
        if is_leader || view.leader.as_ref().is_none_or(|leader| *leader == state.own.name) {
            view = state.publish_own_view();
        }

        let addresses = addresses(&state, &view);
        probes.retain(|address, _| addresses.contains(address));
        for address in addresses {
            let probe = probe(state.clone(), address.clone());
            probes.entry(address).or_insert_with(|| state.runtime.spawn_guarded(probe));
        }

        let interval =
            if view.leader.is_some() { state.until_tick() } else { state.timing.retry() };
        if let Some(Err(_)) = state.runtime.timeout(interval, leadership.changed()).await {
            // The channel is closed and returns at once, so the loop needs another delay.
            state.runtime.sleep(interval).await;
        }
    }
}

/// Returns the addresses at which the leader can be. The data shards are on the same nodes, so their
/// leaders are found while shard 0 has none.
fn addresses(state: &NodeState, view: &ClusterView) -> BTreeSet<String> {
    let replicas = view.nodes.iter().filter(|node| node.replica != ReplicaRole::None);
    let mut addresses: BTreeSet<_> = replicas.map(|node| node.address.clone()).collect();
    addresses.extend(lock(&state.seeds).iter().cloned());
    addresses.extend(lock(&state.hints).iter().cloned());
    addresses.remove(&state.own.address);
    addresses
}

/// Gives up the view of a leader when the task that has received it ends or fails.
struct Following<'a> {
    state: &'a NodeState,
    /// The epoch of the leader.
    epoch: u64,
}

impl Drop for Following<'_> {
    fn drop(&mut self) {
        if self.state.current_view().epoch == self.epoch {
            self.state.publish_own_view();
        }
    }
}

/// Sends this node's report to one address repeatedly, and applies the answers. While no leader is
/// known, the tasks of all addresses do so. Afterward, only that of the leader's address continues.
async fn probe(state: Arc<NodeState>, address: String) {
    let mut view = state.view.subscribe();
    let mut stream = None;
    // This is `Some` while the node at this address is the leader. Dropping the guard discards the
    // view that this leader has sent, so that the other tasks search again.
    let mut following = None::<Following<'_>>;
    let mut last_error = String::new();
    loop {
        // The leader is at another address, so this task waits until it is lost.
        if following.is_none() && view.borrow_and_update().leader.is_some() {
            stream = None;
            // This cannot fail, because `state` owns the sender.
            let _ = view.wait_for(|view| view.leader.is_none()).await;
        }

        let mut interval = state.timing.retry();
        match report(&state, &address, &mut stream).await {
            Ok(answer) => {
                last_error.clear();
                let leader_epoch = apply_answer(&state, answer).await;
                match (leader_epoch, &mut following) {
                    // Update the guard in place, because dropping it can discard the leader's view.
                    (Some(epoch), Some(following)) => following.epoch = epoch,
                    (Some(epoch), None) => following = Some(Following { state: &state, epoch }),
                    (None, _) => following = None,
                }
            }
            Err(error) => {
                stream = None;
                following = None;
                interval *= 2;
                on_unreachable(&state, &address, &error, &mut last_error);
            }
        }

        // Reports stay frequent until every shard is active and has a leader.
        let is_changing = |shard: &ShardView| shard.leader.is_none() || !shard.is_active;
        if following.is_some() && !state.current_view().shards.iter().any(is_changing) {
            interval = state.until_tick();
        }
        // A request for a refresh ends the wait early, but only for the reports to the leader.
        match following {
            Some(_) => drop(state.runtime.timeout(interval, state.refresh.notified()).await),
            None => state.runtime.sleep(interval).await,
        }
    }
}

/// Handles a failed report, unless the previous one has failed with the same error.
fn on_unreachable(state: &NodeState, address: &str, error: &io::Error, last_error: &mut String) {
    let text = error.to_string();
    if *last_error == text {
        return;
    }
    *last_error = text;
    tracing::warn!(address, "cannot reach a node of the cluster: {error}");

    // A refused connection means that the node is down, so expire its last report
    // now. Otherwise a crashed leader would still seem online after the election.
    if error.kind() == io::ErrorKind::ConnectionRefused {
        lock(&state.registry).expire(address, Instant::now());
    }
}

async fn report(
    state: &NodeState,
    address: &str,
    stream: &mut Option<Peer>,
) -> io::Result<ReportAnswer> {
    let stream = match stream {
        Some(stream) => stream,
        None => stream.insert(state.dialer.dial(address, Service::Control).await?),
    };
    state
        .runtime
        .within(state.timing.lease(), stream.call(&ControlRequest::Report(state.report())))
        .await
}

/// Applies another node's answer to this node's report. If it is from the current leader, this node
/// adopts the leader's shard table and view, and returns its epoch. Otherwise it returns `None`.
async fn apply_answer(state: &NodeState, answer: ReportAnswer) -> Option<u64> {
    let own_id = state.dialer.cluster_id.get();
    let is_other_cluster =
        own_id.is_some() && answer.cluster_id.is_some() && own_id != answer.cluster_id.as_ref();
    if is_other_cluster {
        return None;
    }

    // Only a leader sends a view. Any other answer just names more nodes to ask.
    let Some(view) = answer.view else {
        learn_other_nodes(state, answer);
        return None;
    };

    let cluster_id = *state.dialer.cluster_id.get_or_init(|| answer.cluster_id.unwrap_or_default());
    state.adopt_table(&answer.table);
    let joined = join_or_check_membership(state, u128::from_be_bytes(cluster_id), &view).await;
    state.set_refusal(joined.err());

    // The view is obsolete if this node leads by now, or knows a later leader.
    if state.epoch().is_some() || view.epoch < state.current_view().epoch {
        return None;
    }
    lock(&state.hints).clear();
    lock(&state.registry).copy_from(&view, Instant::now());
    Some(state.publish(view).epoch)
}

/// Uses the answer of a node that does not lead, or has refused the report. It still knows other
/// nodes, and the addresses at which the leader can be.
fn learn_other_nodes(state: &NodeState, answer: ReportAnswer) {
    let ReportAnswer { report, voters, refusal, table, brokers, .. } = answer;
    state.adopt_table(&table);
    for node in brokers.into_iter().filter(|node| node.name != state.own.name) {
        lock(&state.registry).record_relayed(node, Instant::now());
    }
    if report.node.name != state.own.name {
        // A report that conflicts with that of another node is ignored.
        let _ = lock(&state.registry).record(report, Instant::now());
    }

    let mut hints = lock(&state.hints);
    let space = HINTS_MAX.saturating_sub(hints.len());
    hints.extend(voters.into_iter().take(space));
    if refusal.is_some() {
        state.set_refusal(refusal);
    }
}

/// Makes a new replica join the leader's cluster, or checks that an existing one is still a member.
async fn join_or_check_membership(
    state: &NodeState,
    cluster_id: u128,
    view: &ClusterView,
) -> Result<(), String> {
    match &state.shard {
        Some(shard) if shard.cluster_id().is_none() => {
            shard.join(cluster_id).await.map_err(|error| error.to_string())
        }
        // Check the membership only if the view is at least as new as this replica's log. An older
        // view can lack a replica that was just added.
        Some(shard) if shard.status().committed.is_some_and(|index| index <= view.commit_index) => {
            let is_member =
                view.node(&state.own.name).is_some_and(|own| own.replica != ReplicaRole::None);
            if is_member { Ok(()) } else { Err(REMOVED.to_owned()) }
        }
        Some(_) | None => Ok(()),
    }
}
