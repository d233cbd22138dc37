//! Finds the leader and reports to it.
//!
//! Each known address has a task, so that a node which does not answer delays no other. While there
//! is a leader, only the task that has found it is active.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Instant;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::message::{ControlRequest, ReportAnswer, Service};
use crate::removal::REMOVED;
use crate::shard_view::ShardView;
use crate::state::{NodeState, lock};
use crate::stream::{PeerStream, within};
use crate::view::{ClusterView, ReplicaRole};

/// The largest number of addresses that are remembered from the answers of other nodes.
const HINTS_MAX: usize = 64;

/// Keeps one task for each address, and the view current unless a leader sends it.
pub(crate) async fn run(state: Arc<NodeState>) {
    let mut tasks = JoinSet::new();
    let mut probes = BTreeMap::<String, AbortHandle>::new();
    let mut leadership = state.leadership.clone();
    loop {
        leadership.mark_unchanged();
        let leads = state.epoch().is_some();
        let mut view = state.current_view();
        if leads || view.leader.as_ref().is_none_or(|leader| *leader == state.own.name) {
            view = state.publish_own_view();
        }

        let addresses = addresses(&state, &view);
        for (_, obsolete) in probes.extract_if(.., |address, _| !addresses.contains(address)) {
            obsolete.abort();
        }
        for address in addresses {
            let probe = probe(state.clone(), address.clone());
            probes.entry(address).or_insert_with(|| tasks.spawn(probe));
        }
        // The set keeps an aborted task until it is joined.
        while tasks.try_join_next().is_some() {}

        let interval =
            if view.leader.is_some() { state.until_tick() } else { state.timing.retry() };
        if let Ok(Err(_)) = timeout(interval, leadership.changed()).await {
            // The channel is closed and returns at once, so the loop needs another delay.
            sleep(interval).await;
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

/// Reports to one address while no leader is known, or while the leader is there.
async fn probe(state: Arc<NodeState>, address: String) {
    let mut view = state.view.subscribe();
    let mut stream = None;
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
                let leader_epoch = accept(&state, answer).await;
                match (leader_epoch, &mut following) {
                    // Replacing the guard would drop the old one, which can give up the view.
                    (Some(epoch), Some(following)) => following.epoch = epoch,
                    (Some(epoch), None) => following = Some(Following { state: &state, epoch }),
                    (None, _) => following = None,
                }
            }
            Err(error) => {
                stream = None;
                following = None;
                interval = interval * 2;
                if last_error != error.to_string() {
                    last_error = error.to_string();
                    tracing::warn!(address, "cannot reach a node of the cluster: {error}");
                    // An election ends before the last report of a crashed leader is too old.
                    if error.kind() == io::ErrorKind::ConnectionRefused {
                        lock(&state.registry).expire(&address, Instant::now());
                    }
                }
            }
        }

        // Reports stay frequent until every shard is active and has a leader.
        let is_changing = |shard: &ShardView| shard.leader.is_none() || !shard.is_active;
        if following.is_some() && !state.current_view().shards.iter().any(is_changing) {
            interval = state.until_tick();
        }
        match following {
            Some(_) => drop(timeout(interval, state.refresh.notified()).await),
            None => sleep(interval).await,
        }
    }
}

async fn report(
    state: &NodeState,
    address: &str,
    stream: &mut Option<PeerStream>,
) -> io::Result<ReportAnswer> {
    let stream = match stream {
        Some(stream) => stream,
        None => stream.insert(state.dialer.dial(address, Service::Control).await?),
    };
    within(state.timing.lease(), stream.call(&ControlRequest::Report(state.report()))).await
}

/// Uses the answer of a node. Returns its epoch if it is the current leader.
async fn accept(state: &NodeState, answer: ReportAnswer) -> Option<u64> {
    let ReportAnswer { report, cluster_id, voters, view, refusal, table, brokers } = answer;
    let own_id = state.dialer.cluster_id.get();
    let is_other_cluster =
        own_id.is_some() && cluster_id.is_some() && own_id != cluster_id.as_ref();
    if is_other_cluster {
        return None;
    }

    let Some(view) = view else {
        // The node does not lead, or has refused the report. It still knows other nodes, and the
        // addresses at which the leader can be.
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
        return None;
    };

    // A leader has answered. A new replica joins its cluster, and an existing one checks that it is
    // still a member.
    let cluster_id = *state.dialer.cluster_id.get_or_init(|| cluster_id.unwrap_or_default());
    state.adopt_table(&table);
    let joined = match &state.shard {
        Some(shard) if shard.cluster_id().is_none() => {
            shard.join(u128::from_be_bytes(cluster_id)).await.map_err(|error| error.to_string())
        }
        // A replica that has been added can be ahead of the view.
        Some(shard) if shard.status().committed.is_some_and(|index| index <= view.commit_index) => {
            let is_member =
                view.node(&state.own.name).is_some_and(|own| own.replica != ReplicaRole::None);
            if is_member { Ok(()) } else { Err(REMOVED.to_owned()) }
        }
        Some(_) | None => Ok(()),
    };
    state.set_refusal(joined.err());

    // The view is obsolete if this node leads by now, or knows a later leader.
    if state.epoch().is_some() || view.epoch < state.current_view().epoch {
        return None;
    }
    lock(&state.hints).clear();
    lock(&state.registry).copy_from(&view, Instant::now());
    Some(state.publish(view).epoch)
}
