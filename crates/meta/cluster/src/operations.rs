//! Executes the commands of an operator.

use std::time::{Duration, Instant};

use consensus::{MemberStatus, Shard, ShardError, ShardStatus};

use crate::balancer::{self, SETTLE_TIMEOUT};
use crate::health::{QuorumRisk, check_stoppable};
use crate::membership::{successors, wanted_voters};
use crate::message::{ControlRequest, OperationResult, ReportAnswer, Service};
use crate::operation::{Operation, OperationError};
use crate::removal;
use crate::state::{NodeState, lock, member_of};
use crate::view::{ClusterView, NodeView, ReplicaRole};
use crate::zones::SAFE_VOTERS;

/// The time for which an operation waits for a leader, unless elections take longer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time that a forwarded operation waits for its result.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

fn leader_timeout(state: &NodeState) -> Duration {
    LEADER_TIMEOUT.max(state.timing.lease() * 5)
}

fn refused<T>(reason: impl Into<String>) -> Result<T, OperationError> {
    Err(OperationError::Refused(reason.into()))
}

fn failed(error: impl ToString) -> OperationError {
    OperationError::Failed(error.to_string())
}

/// Converts the error of a change of the members. A shard refuses one while too few voters have
/// answered its latest heartbeat, which a busy machine can cause at any time.
fn pending_if_refused(error: ShardError) -> OperationError {
    match error {
        ShardError::Refused(reason) => OperationError::Pending(reason),
        ShardError::NotLeader | ShardError::Failed(_) => error.into(),
    }
}

/// Executes an operation on this node, or on the leader if it concerns the cluster.
pub(crate) async fn execute(state: &NodeState, operation: Operation) -> OperationResult {
    if let Operation::Initialize = operation {
        return initialize(state).await;
    }
    if let Operation::Join { address } = operation {
        return join(state, address).await;
    }

    let is_removal = matches!(operation, Operation::Remove { .. } | Operation::Replace { .. });
    match pass_to_leader(state, operation).await {
        // A removal moves leaders, so an election can interrupt it. Each step can be repeated.
        Err(error @ (OperationError::NoLeader | OperationError::Failed(_))) if is_removal => {
            Err(OperationError::Pending(format!("the removal has not ended: {error}")))
        }
        result => result,
    }
}

/// Passes an operation to the leader, which can be this node. It waits for the end of an election.
async fn pass_to_leader(state: &NodeState, operation: Operation) -> OperationResult {
    let mut deadline = None;
    loop {
        // A node has an epoch only while it leads shard 0.
        let is_leader = || state.epoch().is_some();
        let result = if let Operation::TransferShard { shard, node } = &operation {
            balancer::transfer(state, *shard, node.clone()).await
        } else if is_leader() {
            execute_as_leader(state, &operation).await
        } else {
            forward(state, &operation).await
        };

        // The wait for a leader begins after the first attempt, which can itself take long.
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + leader_timeout(state));
        // Retry only after `NoLeader`, because that error guarantees that nothing has changed.
        if result != Err(OperationError::NoLeader) || Instant::now() >= deadline {
            state.refresh.notify_waiters();
            return result;
        }
        state.runtime.sleep(state.timing.retry()).await;
    }
}

async fn forward(state: &NodeState, operation: &Operation) -> OperationResult {
    let dialed = state.dial_leader(0, Service::Control).await;
    let mut stream = dialed.map_err(|_| OperationError::NoLeader)?;
    let request = ControlRequest::Execute(operation.clone());
    let answer = state.runtime.within(ANSWER_TIMEOUT, stream.call(&request)).await;
    answer.map_err(|error| failed(format!("the leader has not answered: {error}")))?
}

async fn ask(state: &NodeState, address: &str) -> std::io::Result<ReportAnswer> {
    let mut stream = state.dialer.dial(address, Service::Control).await?;
    state
        .runtime
        .within(state.timing.lease(), stream.call(&ControlRequest::Report(state.report())))
        .await
}

/// Checks before the initialization that no peer belongs to a cluster, so that a node that has lost
/// its data does not found a second one. A node without data waits until a majority has answered,
/// counting itself. A node with data asks each peer once, and ignores those that do not answer.
async fn check_peers(state: &NodeState) -> OperationResult {
    let mut unanswered_peers = lock(&state.seeds).clone();
    unanswered_peers.remove(&state.own.address);
    let has_data = state.replica.as_ref().is_some_and(|replica| replica.state().has_data);
    // This node counts as the first answer.
    let mut answers = 1;
    let deadline = Instant::now() + leader_timeout(state);

    loop {
        for address in unanswered_peers.clone() {
            let Ok(answer) = ask(state, &address).await else { continue };
            unanswered_peers.remove(&address);
            let name = answer.report.node.name;
            // Do not count this node twice if the peers include it under another address.
            if name == state.own.name {
                continue;
            }
            if answer.cluster_id.is_some() {
                return refused(format!(
                    "node \"{name}\" already belongs to a cluster, which this node joins when it \
                     has a leader"
                ));
            }
            answers += 1;
        }

        let has_majority = answers > unanswered_peers.len();
        if has_data || has_majority {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return refused(format!(
                "these peers do not answer and may already form a cluster: {}; start them, or \
                 remove them from cluster.peers",
                Vec::from_iter(unanswered_peers).join(", ")
            ));
        }
        state.runtime.sleep(state.timing.retry()).await;
    }
}

async fn initialize(state: &NodeState) -> OperationResult {
    let shard = match &state.shard {
        Some(shard) if state.own.roles.meta => shard,
        Some(_) | None => return refused("only a node with the meta role can found a cluster"),
    };

    let changing = state.changing.lock().await;
    if shard.status().last.is_some() || state.current_view().epoch > 0 {
        return refused("this node already belongs to a cluster");
    }
    check_peers(state).await?;

    let random_half = || state.runtime.random().map(u128::from).map_err(failed);
    let fresh = (random_half()? << 64 | random_half()?).to_be_bytes();
    let cluster_id = *state.dialer.cluster_id.get_or_init(|| fresh);
    shard.initialize(u128::from_be_bytes(cluster_id), member_of(&state.own)).await?;
    tracing::info!("founded a cluster");
    drop(changing);
    await_leader(state).await
}

async fn join(state: &NodeState, address: String) -> OperationResult {
    let answer = ask(state, &address).await.or_else(|error| refused(error.to_string()))?;
    if let Some(reason) = answer.refusal {
        return refused(reason);
    }
    if answer.cluster_id.is_none() {
        return refused(format!(
            "the node at {address} belongs to no cluster; run `robust-ctl cluster init` there first"
        ));
    }

    let is_new = state.shard.as_ref().is_some_and(|shard| shard.cluster_id().is_none());
    if is_new && state.replica.as_ref().is_some_and(|replica| replica.state().has_data) {
        return refused("the data directory of this node is not empty, and joining would erase it");
    }

    lock(&state.seeds).insert(address);
    await_leader(state).await
}

async fn await_leader(state: &NodeState) -> OperationResult {
    let mut view = state.view.subscribe();
    let waiting =
        state.runtime.timeout(leader_timeout(state), view.wait_for(|view| view.leader.is_some()));
    waiting
        .await
        .map(drop)
        .ok_or_else(|| failed("no leader has answered yet; the node keeps trying"))
}

/// Executes an operation that concerns the cluster.
pub(crate) async fn execute_as_leader(state: &NodeState, operation: &Operation) -> OperationResult {
    match operation {
        Operation::AddShard { is_confirmed } => balancer::add_shard(state, *is_confirmed).await,
        Operation::RemoveShard { shard } => balancer::remove_shard(state, *shard).await,
        Operation::Replace { old, new } if old == new => {
            refused("a node with an empty data directory replaces its replica by itself")
        }
        Operation::Remove { node } => remove_node(state, node, operation).await,
        Operation::Replace { old, new } => {
            await_successor(state, new).await?;
            remove_node(state, old, operation).await
        }
        Operation::Resume { node } => {
            balancer::end_evacuation(state, node).await?;
            change_meta(state, operation).await
        }
        Operation::Drain { .. } => change_meta_when_ready(state, operation).await,
        Operation::Initialize
        | Operation::Join { .. }
        | Operation::TransferLeadership { .. }
        | Operation::TransferShard { .. } => change_meta(state, operation).await,
    }?;

    tracing::info!(?operation, "executed a cluster operation");
    Ok(())
}

fn check_known(state: &NodeState, name: &str) -> OperationResult {
    state.epoch().ok_or(OperationError::NoLeader)?;
    let is_known = state.publish_own_view().node(name).is_some();
    if is_known { Ok(()) } else { Err(OperationError::NotFound(name.to_owned())) }
}

/// Waits until a node can take over replicas. The node that it replaces would otherwise give up its
/// own without a successor.
async fn await_successor(state: &NodeState, name: &str) -> OperationResult {
    check_known(state, name)?;
    if let Some(node) = state.current_view().node(name) {
        if node.id.is_none() {
            return refused(format!(
                "node \"{name}\" cannot replace another, because it has only the broker role"
            ));
        }
        if let Some(fault) = &node.fault {
            return refused(format!("node \"{name}\" cannot replace another: {fault}"));
        }
    }

    let is_ready = |node: &NodeView| node.is_online && node.is_in_sync;
    if balancer::wait_for_view(state, |view| view.node(name).is_some_and(is_ready)).await {
        return Ok(());
    }
    Err(not_in_sync(name))
}

fn not_in_sync(name: &str) -> OperationError {
    OperationError::Pending(format!("node \"{name}\" is offline or has not caught up yet"))
}

/// Repeats an operation while it waits for other nodes, which can change the members in between.
async fn change_meta_when_ready(state: &NodeState, operation: &Operation) -> OperationResult {
    let began = Instant::now();
    loop {
        let result = change_meta(state, operation).await;
        if !matches!(result, Err(OperationError::Pending(_))) || began.elapsed() >= SETTLE_TIMEOUT {
            return result;
        }
        state.runtime.sleep(state.timing.election_timeout).await;
    }
}

/// Returns `true` if the removal of a node was interrupted after its last replica had gone.
fn is_almost_removed(state: &NodeState, name: &str) -> bool {
    let is_leaving = state.table.borrow().leaving.iter().any(|node| node == name);
    let view = state.current_view();
    let is_member = view.members.iter().any(|member| member.node == name);
    let can_join = view.node(name).is_some_and(|node| node.is_online && node.fault.is_none());
    is_leaving && !is_member && !can_join
}

/// Moves the data shards away from a node, and then executes the operation that removes it.
async fn remove_node(state: &NodeState, node: &str, operation: &Operation) -> OperationResult {
    if is_almost_removed(state, node) {
        return balancer::end_evacuation(state, node).await;
    }

    check_known(state, node)?;
    balancer::evacuate(state, node).await?;
    let result = change_meta_when_ready(state, operation).await;
    if matches!(result, Ok(()) | Err(OperationError::Refused(_))) {
        let ended = balancer::end_evacuation(state, node).await;
        ended.map_err(|error| failed(format!("the removal is incomplete: {error}")))?;
    }
    result
}

/// Executes the part of an operation that concerns shard 0.
async fn change_meta(state: &NodeState, operation: &Operation) -> OperationResult {
    let _changing = state.changing.lock().await;
    let shard = state.leading_shard().ok_or(OperationError::NoLeader)?;
    let leader = Leader { state, shard, status: shard.status() };
    match operation {
        Operation::AddShard { .. }
        | Operation::RemoveShard { .. }
        | Operation::TransferShard { .. } => refused("the operation does not concern shard 0"),
        Operation::Initialize | Operation::Join { .. } => refused("the cluster exists already"),
        Operation::Drain { node, force } => leader.drain(node, *force).await,
        Operation::Resume { node } => leader.set_draining(node, false).await,
        Operation::Remove { node } => leader.remove(node).await,
        Operation::Replace { old, new } => leader.replace(old, new).await,
        Operation::TransferLeadership { node } => leader.transfer(node.as_deref()).await,
    }
}

/// Hands the leadership to another voter, if this node leads and one can take over.
pub(crate) async fn hand_over(state: &NodeState) -> OperationResult {
    let shard = state.leading_shard().ok_or(OperationError::NoLeader)?;
    Leader { state, shard, status: shard.status() }.transfer(None).await
}

struct Leader<'a> {
    state: &'a NodeState,
    shard: &'a Shard,
    status: ShardStatus,
}

impl Leader<'_> {
    /// Returns the replicas of a node. It has two while it replaces one that it has lost.
    fn replicas(&self, name: &str) -> impl Iterator<Item = &MemberStatus> {
        self.status.members.iter().filter(move |member| member.member.name == name)
    }

    fn check_known(&self, name: &str) -> OperationResult {
        check_known(self.state, name)
    }

    async fn drain(&self, name: &str, force: bool) -> OperationResult {
        self.check_known(name)?;
        if !force {
            self.check_stoppable(name).await?;
        }
        self.set_draining(name, true).await?;
        // The next drain must not count on this node.
        self.state.report_soon();
        let mut view = self.state.view.subscribe();
        let is_reported = view.wait_for(|view| view.node(name).is_some_and(|it| it.is_draining));
        drop(self.state.runtime.timeout(self.state.timing.lease(), is_reported).await);
        Ok(())
    }

    /// Checks that every shard keeps its quorum without a node. The error is `Pending` if waiting
    /// can help.
    async fn check_stoppable(&self, name: &str) -> OperationResult {
        // Wait for one round of heartbeats, and treat the members that have not answered in it as
        // offline. A node that has just failed would otherwise still count as in sync.
        let interval = self.state.timing.heartbeat_round();
        self.state.runtime.sleep(interval).await;
        self.check_known(name)?;

        let status = self.shard.status();
        let mut view = ClusterView::clone(&self.state.current_view());
        for node in view.nodes.iter_mut().filter(|node| node.replica != ReplicaRole::None) {
            let silence = node.id.and_then(|id| status.member(id)?.silence);
            node.is_online &= silence.is_some_and(|silence| silence <= interval);
        }

        let Err(risk) = check_stoppable(&view, name) else { return Ok(()) };
        let text = format!("node \"{name}\" cannot be stopped without losing a quorum: {risk}");
        Err(match risk {
            QuorumRisk::NoMajority { voters, .. } if voters < SAFE_VOTERS => {
                OperationError::Refused(format!("{text}; add nodes, or force the drain"))
            }
            QuorumRisk::NoMajority { .. } => {
                OperationError::Pending(format!("{text}; restore the others, or force the drain"))
            }
            QuorumRisk::ChangingVoters(_) => {
                OperationError::Pending(format!("{text}; wait, or force the drain"))
            }
        })
    }

    async fn set_draining(&self, name: &str, is_draining: bool) -> OperationResult {
        self.check_known(name)?;
        let dialed = self.state.dial(name, Service::Control).await;
        let mut stream = dialed.or_else(|error| refused(error.to_string()))?;
        let request = ControlRequest::SetDraining(is_draining);
        self.state
            .runtime
            .within(self.state.timing.lease(), stream.call(&request))
            .await
            .map_err(failed)?
    }

    /// Hands over if the node to remove is this one. The caller then asks the next leader.
    async fn hand_over_if_own_node(&self, name: &str) -> OperationResult {
        if name != self.state.own.name {
            return Ok(());
        }

        let view = self.state.current_view();
        let has_other_meta_node = view
            .nodes
            .iter()
            .any(|node| node.name != name && node.roles.meta && node.replica != ReplicaRole::None);
        match self.transfer(None).await {
            Ok(()) => Err(OperationError::NoLeader),
            // That node can lead once it has caught up.
            Err(OperationError::Refused(reason)) if has_other_meta_node => {
                Err(OperationError::Pending(reason))
            }
            Err(error) => Err(error),
        }
    }

    /// Chooses the voters anew without a node. Only removing its vote could leave two voters
    /// although a learner can take over.
    async fn reassign_vote(&self, name: &str) -> OperationResult {
        let mut status = self.shard.status();
        let old_voters = status.voters();
        status.members.retain(|member| member.member.name != name);

        let view = self.state.current_view();
        let voters = wanted_voters(&status, &view, self.shard.id(), self.state.replication_factor);
        if voters == old_voters {
            return Ok(());
        }
        self.shard.set_voters(voters).await.map_err(pending_if_refused)
    }

    /// Removes the replicas of shard 0 that a node has, and prevents them from joining again.
    async fn remove(&self, name: &str) -> OperationResult {
        self.check_known(name)?;
        // A leader does not remove itself. It hands over and fails with `NoLeader`, so that the
        // operation is repeated on the next leader.
        self.hand_over_if_own_node(name).await?;

        // An online node that is not a member of shard 0 has nothing to remove, at least not yet.
        if let Some(node) = self.state.current_view().node(name).filter(|node| node.is_online)
            && self.replicas(name).next().is_none()
        {
            if (node.roles.meta || node.roles.engine) && node.fault.is_none() {
                let text = format!("node \"{name}\" is still joining; repeat the removal");
                return Err(OperationError::Pending(text));
            }
            return refused(format!("node \"{name}\" has no replica; it leaves when you stop it"));
        }

        self.reassign_vote(name).await?;
        for replica in self.replicas(name) {
            let recorded = removal::record(self.state, replica.id).await;
            recorded
                .map_err(|error| failed(format!("node \"{name}\" was not removed: {error}")))?;
            self.shard.remove(replica.id).await.map_err(pending_if_refused)?;
        }

        lock(&self.state.registry).forget(name, Instant::now());
        self.state.publish_own_view();
        Ok(())
    }

    /// Gives the vote of node `old` in shard 0, if it has one, to node `new`, and removes `old`.
    async fn replace(&self, old: &str, new: &str) -> OperationResult {
        self.check_known(old)?;
        self.check_known(new)?;
        let Some(successor) = self.replicas(new).find(|replica| replica.is_in_sync) else {
            // A leader that has just taken over from `old` has not heard from every member yet.
            return Err(not_in_sync(new));
        };

        let mut voters = self.status.voters();
        let mut had_vote = false;
        for replica in self.replicas(old) {
            had_vote |= voters.remove(&replica.id);
        }
        let can_vote = self.state.current_view().node(new).is_some_and(|node| node.roles.meta);
        if had_vote && !can_vote {
            return refused(format!("node \"{new}\" cannot vote, because it lacks the meta role"));
        }

        // If this leader is `old`, it hands over here, and the operation is repeated on the next
        // leader.
        self.hand_over_if_own_node(old).await?;
        if had_vote && !voters.contains(&successor.id) {
            voters.insert(successor.id);
            self.shard.set_voters(voters).await.map_err(pending_if_refused)?;
        }
        self.remove(old).await
    }

    /// Hands the leadership of shard 0 to the named node, or to the best successor.
    async fn transfer(&self, name: Option<&str>) -> OperationResult {
        if let Some(name) = name {
            self.check_known(name)?;
            if name == self.state.own.name {
                return Ok(());
            }
        }

        let successors = successors(&self.status, &self.state.current_view(), self.shard.id());
        let is_named = |member: &&&MemberStatus| name.is_none_or(|name| member.member.name == name);
        let Some(successor) = successors.iter().find(is_named) else {
            let subject = match name {
                Some(name) => format!("\"{name}\" cannot"),
                None => "no other node can".to_owned(),
            };
            return refused(format!(
                "{subject} lead: a leader must be a voter that is in sync, has disk space and is \
                 neither draining nor stopping"
            ));
        };

        if name.is_some() && !successor.member.is_engine && self.state.own.roles.engine {
            return refused("a node without the engine role leads only if no other voter can");
        }
        Ok(self.shard.transfer_leadership(successor.id).await?)
    }
}
