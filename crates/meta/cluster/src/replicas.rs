//! This node's replicas of data shards: it opens, founds and deletes them as the table says, and
//! moves the shards that it leads to their planned nodes.
//!
//! A replica is opened because its directory exists, so it needs neither the table nor shard 0 to
//! take part in elections. It is deleted only after its shard has committed members without it, and
//! only if the leader has all its entries.
//!
//! The table, which the leader of shard 0 maintains, has a plan for each data shard: the nodes that
//! should have its replicas. The view is the reported state of the cluster. To found a shard is to
//! create its Raft group. A shard is settled once its committed members match its plan.
//!
//! An epoch is one period of leadership, so this node has one only for a shard that it leads. A
//! lease is two election timeouts.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use consensus::{MemberStatus, NodeId, Shard, ShardError, ShardOptions, ShardStatus};
use storage::replica::Replica;

use crate::dialer::Dialer;
use crate::health::Isolation;
use crate::membership::{Step, next_step};
use crate::message::{OperationResult, Report};
use crate::operation::OperationError;
use crate::other_leader::OtherLeader;
use crate::runtime::Task;
use crate::shard_storage::ShardStorage;
use crate::state::{NodeState, lock, member_of};
use crate::table::{Phase, ShardPlan};
use crate::view::{ClusterState, ClusterView, NodeView, Roles};
use crate::zones::is_same_zone;

/// The pause after a failure to open a replica. An operator may remove its directory meanwhile.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs a task for each stored or planned replica, and keeps the node's copy of the table current.
/// `ids` are the shards that have a directory at the start.
pub(crate) async fn run(state: Arc<NodeState>, storage: Arc<dyn ShardStorage>, mut ids: Vec<u16>) {
    // The id of each Raft group is derived from that of the cluster.
    let cluster_id = wait_for_cluster_id(&state).await;

    let mut tables = state.table.subscribe();
    let mut tasks = BTreeMap::<u16, Task<()>>::new();
    let mut saved_version = 0;
    loop {
        let table = tables.borrow_and_update().clone();
        ids.extend(table.plans().filter(|plan| plan.includes(&state.own.name)).map(|plan| plan.id));
        tasks.retain(|_, task| !task.has_ended());
        for id in ids.drain(..) {
            // Give each shard its own group id, which the replica stores. That reveals a directory
            // that was moved to another shard's place.
            let group = cluster_id ^ u128::from(id);
            let task = ReplicaTask { state: state.clone(), storage: storage.clone(), id, group };
            tasks.entry(id).or_insert_with(|| state.runtime.spawn_for_shard(id, task.run()));
        }

        if table.version != saved_version {
            saved_version = table.version;
            let storage = storage.clone();
            if let Err(error) =
                state.runtime.blocking(move || storage.save_table(&table.encode())).await
            {
                tracing::warn!(%error, "failed to store this node's copy of the list of shards");
            }
        }

        // Repeat after a delay even if the table is unchanged. A replica that was planned again
        // during its deletion needs a new task once the old one has ended.
        let _ = state.runtime.timeout(RETRY_DELAY, tables.changed()).await;
    }
}

/// Waits until this node has founded or joined a cluster, and returns its id.
async fn wait_for_cluster_id(state: &NodeState) -> u128 {
    loop {
        match state.dialer.cluster_id.get() {
            Some(id) => return u128::from_be_bytes(*id),
            None => state.runtime.sleep(state.timing.retry()).await,
        }
    }
}

/// A plan that the leader has carried out, although its last change may not be committed yet.
#[derive(Clone, Copy)]
struct CompletedPlan {
    epoch: u64,
    version: u64,
    /// The last index of the log when the members first matched the plan.
    last_index: Option<u64>,
}

/// The life of one replica.
struct ReplicaTask {
    state: Arc<NodeState>,
    storage: Arc<dyn ShardStorage>,
    id: u16,
    /// The id of the Raft group, which the replica stores with its vote.
    group: u128,
}

impl ReplicaTask {
    /// Opens the replica and runs it until its shard no longer needs it, and then deletes it.
    /// Meanwhile, it passes each change of the replica's leadership on to the rest of the node.
    async fn run(self) {
        let state = &*self.state;
        let id = self.id;
        let (shard, replica) = self.open_or_replace().await;
        self.set_fault(None);
        lock(&state.replicas).entry(id).or_default().open = Some((shard.clone(), replica.clone()));
        state.report_soon();

        let published = state.shard_leadership(id);
        let mut leadership = shard.leadership();
        let publish = async {
            loop {
                published.send_replace(leadership.borrow_and_update().clone());
                state.report_soon();
                // Wait forever if the channel closes. The replica is deleted after the `select!`
                // below, so only `follow_plan` may end it.
                if leadership.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::select! {
            biased;
            () = publish => {}
            () = self.follow_plan(&shard) => {}
        }

        published.send_replace(None);
        lock(&state.replicas).remove(&id);
        shard.shutdown().await;

        let storage = self.storage.clone();
        let removing = state.runtime.blocking(move || {
            replica.close();
            storage.remove(id)
        });
        match removing.await {
            Ok(()) => tracing::info!(shard = id, "deleted a replica that its shard has removed"),
            Err(error) => tracing::error!(shard = id, %error, "failed to delete a replica"),
        }
    }

    /// Opens the replica. One that is too damaged is replaced once its shard works without it.
    async fn open_or_replace(&self) -> (Shard, Arc<dyn Replica>) {
        let state = &*self.state;
        let id = self.id;
        let mut other_leader = OtherLeader::new(&state.own.name, state.timing);
        loop {
            let mut error = match self.open().await {
                Ok(opened) => return opened,
                Err(error) => error,
            };

            // Move a damaged directory aside once other nodes have led the shard for long enough.
            // The next attempt then opens an empty replica.
            let has_other_leader = other_leader.is_lasting(state.current_view().leader_of(id));
            let is_damaged = error.kind() == io::ErrorKind::InvalidData;
            if has_other_leader && is_damaged {
                tracing::error!(shard = id, "{error}; copying the shard from its leader");
                let storage = self.storage.clone();
                if let Err(failure) = state.runtime.blocking(move || storage.set_aside(id)).await {
                    error = failure;
                }
            }

            self.set_fault(Some(error.to_string()));
            state.runtime.sleep(RETRY_DELAY).await;
        }
    }

    fn set_fault(&self, fault: Option<String>) {
        let mut replicas = lock(&self.state.replicas);
        let own = replicas.entry(self.id).or_default();
        if own.fault != fault
            && let Some(reason) = &fault
        {
            tracing::error!(shard = self.id, "cannot use the replica: {reason}");
        }
        own.fault = fault;
    }

    async fn open(&self) -> io::Result<(Shard, Arc<dyn Replica>)> {
        let storage = self.storage.clone();
        let id = self.id;
        let replica = self.state.runtime.blocking(move || storage.open(id)).await?;
        let started = self.start(replica.clone()).await;
        if started.is_err() {
            let replica = replica.clone();
            let close = move || {
                replica.close();
                Ok(())
            };
            let _ = self.state.runtime.blocking(close).await;
        }
        Ok((started?, replica))
    }

    /// Starts Raft on a replica. An empty one joins the group, and any other must belong to this
    /// node.
    async fn start(&self, replica: Arc<dyn Replica>) -> io::Result<Shard> {
        let has_data = replica.state().has_data;
        let options = ShardOptions {
            replica,
            transport: Arc::new(Dialer { shard: self.id, ..self.state.dialer.clone() }),
            timing: self.state.timing,
            new_id: self.state.runtime.random()?,
        };
        let started = self.state.runtime.start_shard(self.id, options).await;
        let shard = started.map_err(io::Error::other)?;

        let joined = match shard.cluster_id() {
            None if !has_data => shard.join(self.group).await.map_err(io::Error::other),
            Some(group) if group != self.group => Err(io::Error::other(
                "its directory belongs to another cluster or another shard; move it away",
            )),
            // The replica is in this group already, or has data that belongs to no cluster.
            Some(_) | None => shard.check_owner(&self.state.own.name).map_err(io::Error::other),
        };

        if joined.is_err() {
            shard.shutdown().await;
        }
        joined.map(|()| shard)
    }

    /// Does this replica's part of the plan of its shard. Returns when the replica can be deleted.
    async fn follow_plan(&self, shard: &Shard) {
        let state = &*self.state;
        // Only a leader uses these, to carry its progress from one round to the next.
        let mut completed = None;
        let mut best_connected_at = Instant::now();
        loop {
            state.pause(state.timing.retry()).await;
            let table = state.table.borrow().clone();
            let view = state.current_view();
            shard.set_node_slow(view.is_slow(&state.own.name));

            let leader_epoch = state.shard_epoch(self.id);
            if leader_epoch.is_some() {
                let has_handed_over =
                    self.hand_over_if_needed(shard, &view, &mut best_connected_at).await
                        || self.hand_over_if_slow(shard, &view).await;
                if has_handed_over {
                    continue;
                }
            } else {
                // The wait before a handover to a better connected voter runs only while leading.
                best_connected_at = Instant::now();
            }

            // Do nothing while shard 0 has no leader, because the table and the reports can be
            // outdated.
            if view.state != ClusterState::Available {
                continue;
            }
            let Some(plan) = table.plan(self.id) else { continue };

            let status = shard.status();
            if must_found(shard, &status, plan) {
                self.found(shard).await;
            } else if shard.cluster_id().is_none() {
                // The directory has data that belongs to no cluster.
                self.report_detached(plan);
            } else if is_obsolete(plan, &view, &state.own.name) {
                match check_deletion(shard, plan, &view).await {
                    Deletion::Safe => break,
                    // The replica has stopped, and reports that until an operator removes it.
                    Deletion::LosesEntries => std::future::pending().await,
                    Deletion::AskAgain => {}
                }
            } else if let Some(epoch) = leader_epoch {
                let is_as_planned =
                    self.move_members_toward_plan(shard, &status, plan, &view).await;
                if is_as_planned {
                    Self::record_completion(&mut completed, epoch, plan, &status);
                } else {
                    completed = None;
                }
                self.report_settled(completed, &status);
            }
        }

        self.preserve_counters(shard);
    }

    /// Adds a replica's count of possibly dropped entries to the node's, so that the metric does
    /// not decrease when the replica is deleted.
    fn preserve_counters(&self, shard: &Shard) {
        let dropped = shard.status().possibly_dropped_entries;
        self.state.dialer.counters.possibly_dropped_entries.fetch_add(dropped, Ordering::Relaxed);
    }

    /// Records the log index at which the members first matched this version of the plan in this
    /// epoch. The shard is settled once that index is committed.
    fn record_completion(
        completed: &mut Option<CompletedPlan>,
        epoch: u64,
        plan: &ShardPlan,
        status: &ShardStatus,
    ) {
        let is_recorded = completed
            .is_some_and(|earlier| earlier.epoch == epoch && earlier.version == plan.version);
        if !is_recorded {
            *completed =
                Some(CompletedPlan { epoch, version: plan.version, last_index: status.last });
        }
    }

    /// Founds the Raft group, with this replica as its only voter.
    async fn found(&self, shard: &Shard) {
        match shard.initialize(self.group, member_of(&self.state.own)).await {
            Ok(()) => tracing::info!(shard = self.id, "founded a shard"),
            Err(error) => tracing::warn!(shard = self.id, %error, "failed to found a shard"),
        }
        self.set_fault(None);
    }

    /// Reports data without a cluster as a fault, unless the shard can still be founded from it.
    fn report_detached(&self, plan: &ShardPlan) {
        let can_become_founder = plan.phase == Phase::Recovering && plan.founder.is_none();
        let reason = "its directory has data that belongs to no cluster; stop the node and \
                      move the directory away";
        self.set_fault(if can_become_founder { None } else { Some(reason.to_owned()) });
    }

    /// Reports whether the shard is settled: its plan is completed, and all changes are committed.
    fn report_settled(&self, completed: Option<CompletedPlan>, status: &ShardStatus) {
        let committed = completed.filter(|plan| status.committed >= plan.last_index);
        let settled = committed.map(|plan| (plan.epoch, plan.version));

        let mut replicas = lock(&self.state.replicas);
        let before = std::mem::replace(&mut replicas.entry(self.id).or_default().settled, settled);
        // A report takes the same lock.
        drop(replicas);
        if before != settled {
            self.state.report_soon();
        }
    }

    /// Hands the leadership over if this node is draining, or if another voter has been better
    /// connected for two leases. `best_connected_at` is the start of that wait, which the caller
    /// keeps between calls. Returns `true` if the leadership was transferred.
    async fn hand_over_if_needed(
        &self,
        shard: &Shard,
        view: &ClusterView,
        best_connected_at: &mut Instant,
    ) -> bool {
        let state = &*self.state;
        let id = self.id;
        let better = self.better_connected_voter(shard, view);
        if better.is_none() {
            *best_connected_at = Instant::now();
        }

        let has_waited_enough = best_connected_at.elapsed() >= state.timing.lease() * 2;
        let is_poorly_connected = better.is_some() && has_waited_enough;
        if !is_poorly_connected && !*state.is_draining.borrow() {
            return false;
        }

        if is_poorly_connected && let Some(better) = better {
            tracing::warn!(
                shard = id,
                to = better.member.name,
                "transferring the leadership: connections between this node and others fail; \
                 `robust-ctl cluster status -o wide` lists them"
            );
        }

        // Without a named node, `transfer` prefers the best connected voter that can lead.
        let result = transfer(state, id, None).await;
        *best_connected_at = Instant::now();
        result.is_ok()
    }

    /// Hands the leadership to a faster voter if this node is slow. Returns `true` if it has done so.
    async fn hand_over_if_slow(&self, shard: &Shard, view: &ClusterView) -> bool {
        let status = shard.status();
        let Some(slowness) = &status.slowness else { return false };

        // A voter with more broken links would hand the leadership back.
        let own_isolation = Isolation::of(view, &self.state.own.name);
        let can_lead = |voter: &&MemberStatus| {
            let name = &*voter.member.name;
            Isolation::of(view, name) <= own_isolation
                && successor(shard, view, self.id, Some(name)).is_some()
        };
        let faster = status.faster_voters.iter().filter_map(|id| status.member(*id)).find(can_lead);
        let Some(faster) = faster else { return false };

        tracing::warn!(
            shard = self.id,
            to = faster.member.name,
            "transferring the leadership, because this node is slow: {slowness}"
        );
        shard.transfer_leadership(faster.id).await.is_ok()
    }

    /// Returns the successor of this leader, if it is better connected than this node.
    fn better_connected_voter(&self, shard: &Shard, view: &ClusterView) -> Option<MemberStatus> {
        let own_isolation = Isolation::of(view, &self.state.own.name);
        let is_fully_connected = own_isolation == Isolation::default();
        if is_fully_connected {
            return None;
        }
        successor(shard, view, self.id, None)
            .filter(|voter| Isolation::of(view, &voter.member.name) < own_isolation)
    }

    /// As the shard's leader, makes at most one change that brings its members closer to the plan.
    /// Returns `true` if they already match the plan.
    async fn move_members_toward_plan(
        &self,
        shard: &Shard,
        status: &ShardStatus,
        plan: &ShardPlan,
        view: &ClusterView,
    ) -> bool {
        // A leader that is not in the plan must hand over before it loses its vote. An unplanned
        // successor could hand the leadership back, so wait until the best one is a planned node.
        let can_hand_over = !plan.includes(&self.state.own.name)
            && successor(shard, view, self.id, None)
                .is_some_and(|to| plan.includes(&to.member.name));

        for step in candidate_steps(status, plan, view, can_hand_over) {
            let removes_own_vote = match &step {
                Step::AddOrUpdate(..) => false,
                Step::SetVoters(voters) => !voters.contains(&shard.id()),
                Step::Remove(id) => *id == shard.id(),
            };
            if removes_own_vote {
                // Hand over instead of removing this node's own vote. The next leader makes the
                // change.
                let _ = transfer(&self.state, self.id, None).await;
                return false;
            }

            let changed = match step {
                Step::AddOrUpdate(id, member) => shard.add_learner(id, member).await,
                Step::SetVoters(voters) => shard.set_voters(voters).await,
                Step::Remove(id) => shard.remove(id).await,
            };
            match changed {
                Ok(()) => self.state.report_soon(),
                // A refused step has changed nothing, so the next candidate still applies.
                Err(ShardError::Refused(_)) => continue,
                Err(error) => {
                    tracing::warn!(shard = self.id, %error, "failed to change the members")
                }
            }
            // Stop here, because the other steps assume the members before this change.
            return false;
        }

        matches_plan(&status.members, plan)
    }
}

/// Returns `true` if the members are exactly the planned nodes, and all of them vote.
fn matches_plan(members: &[MemberStatus], plan: &ShardPlan) -> bool {
    let is_member = |node: &String| members.iter().any(|replica| replica.member.name == *node);
    members.len() == plan.nodes.len()
        && members.iter().all(|replica| replica.is_voter && plan.includes(&replica.member.name))
        && plan.nodes.iter().all(is_member)
}

/// Returns `true` if the shard is abandoned, or has committed members without this node.
fn is_obsolete(plan: &ShardPlan, view: &ClusterView, own: &str) -> bool {
    let has_moved = view.shard(plan.id).is_some_and(|shard| {
        shard.is_settled
            && shard.plan_version == plan.version
            && shard.members.iter().all(|member| member.node != own)
    });
    !plan.includes(own) && (plan.phase == Phase::Abandoned || has_moved)
}

/// Returns `true` if the plan has chosen this replica to create the Raft group, and it has yet to.
fn must_found(shard: &Shard, status: &ShardStatus, plan: &ShardPlan) -> bool {
    let needs_group = matches!(plan.phase, Phase::Forming | Phase::Recovering);
    let has_empty_log = status.last.is_none();
    needs_group && plan.founder == Some(shard.id()) && has_empty_log
}

/// Whether an obsolete replica can be deleted.
enum Deletion {
    /// The shard is abandoned, or its leader has all entries of the replica.
    Safe,
    /// The replica has entries that its shard lacks, so it must be kept.
    LosesEntries,
    /// The leader cannot tell now.
    AskAgain,
}

async fn check_deletion(shard: &Shard, plan: &ShardPlan, view: &ClusterView) -> Deletion {
    if plan.phase == Phase::Abandoned {
        return Deletion::Safe;
    }
    match leader_has_all_entries(shard, plan, view).await {
        Some(true) => Deletion::Safe,
        Some(false) => Deletion::LosesEntries,
        None => Deletion::AskAgain,
    }
}

/// Asks the shard's leader whether it has all entries of this replica. Returns `None` if there is
/// no leader, or it cannot tell now.
async fn leader_has_all_entries(
    shard: &Shard,
    plan: &ShardPlan,
    view: &ClusterView,
) -> Option<bool> {
    let leader = view.node(view.leader_of(plan.id)?)?;
    shard.is_contained_in(leader.replica_of(plan.id)?.id?, &member_of(leader)).await.ok()
}

/// Returns alternative changes that each bring the members closer to the plan, in order of
/// preference. The caller makes only one, because each is computed from the current members.
///
/// A change that promotes a learner can also demote voters that are not in the plan. It demotes
/// the current leader only if `can_hand_over` is set.
fn candidate_steps(
    status: &ShardStatus,
    plan: &ShardPlan,
    view: &ClusterView,
    can_hand_over: bool,
) -> Vec<Step> {
    // Add the planned nodes, first as learners and then as voters.
    let mut steps: Vec<Step> = plan
        .nodes
        .iter()
        .filter_map(|name| joining_step(status, plan.id, view.node(name)?))
        .collect();

    // Extend each promotion so that it also demotes the voters that it replaces.
    let kept_voter = if can_hand_over { None } else { status.leader };
    for step in &mut steps {
        if let Step::SetVoters(voters) = step {
            drop_replaced_voters(voters, status, plan, kept_voter);
        }
    }

    let voter = |name: &String| {
        status.members.iter().find(|member| member.is_voter && member.member.name == *name)
    };
    let all_planned_vote =
        !plan.nodes.is_empty() && plan.nodes.iter().all(|name| voter(name).is_some());
    let planned_voters_in_sync =
        plan.nodes.iter().filter_map(voter).all(|member| member.is_in_sync);
    for unplanned in status.members.iter().filter(|member| !plan.includes(&member.member.name)) {
        // Remove an unplanned learner at once, and a voter once all planned nodes vote. If that
        // voter is in sync, also wait until they all are, so that no working copy is lost.
        let is_replaced = all_planned_vote && (planned_voters_in_sync || !unplanned.is_in_sync);
        if !unplanned.is_voter || is_replaced {
            tracing::debug!(shard = plan.id, members = ?status.members, "a replica is not needed");
            steps.push(Step::Remove(unplanned.id));
        }
    }
    steps
}

/// Returns the next change that makes a planned node a voter of a data shard.
fn joining_step(status: &ShardStatus, shard: u16, node: &NodeView) -> Option<Step> {
    if !node.is_online {
        return None;
    }
    let replica = node.replica_of(shard).filter(|replica| !replica.is_detached)?;

    // This reuses the rules of shard 0, which give a vote only to a node with the `meta` role.
    let node = NodeView {
        id: replica.id,
        fault: replica.fault.clone(),
        roles: Roles { meta: true, ..node.roles },
        ..node.clone()
    };
    next_step(status, &Report { node, wants_to_join: true })
}

/// Removes the replicas that are not in the plan, except `kept`, from `voters`, which is a proposed
/// set with a new voter. Both happen in one change, because adding alone would leave four voters,
/// of which two can be in one zone.
fn drop_replaced_voters(
    voters: &mut BTreeSet<NodeId>,
    status: &ShardStatus,
    plan: &ShardPlan,
    kept: Option<NodeId>,
) {
    let proposed_voters = || status.members.iter().filter(|member| voters.contains(&member.id));
    let mut to_demote: Vec<_> = proposed_voters()
        .filter(|voter| !plan.includes(&voter.member.name) && kept != Some(voter.id))
        .collect();

    let will_be_in_sync_voter = |name: &String| {
        proposed_voters().any(|voter| voter.is_in_sync && voter.member.name == *name)
    };
    if !plan.nodes.iter().all(will_be_in_sync_voter) {
        // Some planned node will not be an in-sync voter yet, so demote at most one voter: one in
        // the zone of the new voter, and only if there would be more voters than planned.
        if voters.len() <= plan.nodes.len() {
            return;
        }
        // The new voter is the one that does not vote yet.
        let Some(added) = proposed_voters().find(|member| !member.is_voter) else { return };
        to_demote.retain(|voter| is_same_zone(&added.member.zone, &voter.member.zone));
        to_demote.truncate(1);
    }

    for voter in to_demote {
        voters.remove(&voter.id);
    }
}

/// Chooses the next leader of the data shard `id` among the other voters that can lead. If `node`
/// is given, only that node qualifies. It prefers the best connected voter, then a planned one,
/// then one that is not slow, then the one that leads the fewest shards.
fn successor(
    shard: &Shard,
    view: &ClusterView,
    id: u16,
    node: Option<&str>,
) -> Option<MemberStatus> {
    let members = shard.status().members;
    let can_lead = |replica: &&MemberStatus| {
        let name = &*replica.member.name;
        let is_going_offline = view.node(name).is_some_and(NodeView::is_going_offline);
        let is_able =
            replica.is_voter && replica.is_in_sync && !replica.is_full && !is_going_offline;
        // Skip a node with two replicas. It has lost its data, and its former replica still counts
        // as in sync for one lease.
        let has_two_replicas =
            members.iter().any(|other| other.id != replica.id && other.member.name == *name);
        let is_requested = node.is_none_or(|node| node == name);
        replica.id != shard.id() && is_able && !has_two_replicas && is_requested
    };

    let cost = |replica: &&MemberStatus| {
        let name = &replica.member.name;
        let is_planned = view.shard(id).is_some_and(|shard| shard.planned.contains(name));
        let led = view.shards.iter().filter(|shard| shard.leader.as_ref() == Some(name));
        (Isolation::of(view, name), !is_planned, view.is_slow(name), led.count())
    };

    members.iter().filter(can_lead).min_by_key(cost).cloned()
}

/// Hands the leadership of a data shard to its [`successor`].
pub(crate) async fn transfer(state: &NodeState, id: u16, node: Option<&str>) -> OperationResult {
    if state.shard_epoch(id).is_none() {
        return Err(OperationError::NoLeader);
    }
    let shard = state.data_shard(id).ok_or(OperationError::NoLeader)?;
    if node == Some(&state.own.name) {
        return Ok(());
    }

    let Some(successor) = successor(&shard, &state.current_view(), id, node) else {
        let subject = match node {
            Some(name) => format!("\"{name}\" cannot"),
            None => "no other node can".to_owned(),
        };
        return Err(OperationError::Refused(format!(
            "{subject} lead shard {id}: a leader must be one of its voters that is in sync, has \
             disk space and is neither draining nor stopping"
        )));
    };
    Ok(shard.transfer_leadership(successor.id).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the voters of the change that gives "d" its vote in place of "a", in the same zone.
    fn next_voters(lagging: &str, kept: Option<NodeId>) -> Vec<NodeId> {
        let member = |(id, name, zone): (NodeId, &str, &str)| {
            let node = NodeView { name: name.into(), zone: zone.into(), ..NodeView::default() };
            MemberStatus {
                id,
                member: member_of(&node),
                is_voter: name != "d",
                matched: None,
                silence: None,
                is_in_sync: name != lagging,
                is_full: false,
                catch_up: None,
            }
        };
        let members = [(1, "a", "x"), (2, "b", "y"), (3, "c", "z"), (4, "d", "x")].map(member);
        let status = ShardStatus { members: members.into(), ..ShardStatus::default() };
        let nodes = ["d", "b", "c"].map(String::from).into();
        let plan = ShardPlan { id: 1, phase: Phase::Active, founder: None, nodes, version: 1 };
        let mut voters = BTreeSet::from([1, 2, 3, 4]);
        drop_replaced_voters(&mut voters, &status, &plan, kept);
        Vec::from_iter(voters)
    }

    #[test]
    fn zone_gets_no_second_voter_when_another_replica_lags() {
        assert_eq!(next_voters("b", None), [2, 3, 4]);
    }

    #[test]
    fn leader_keeps_its_vote_when_it_cannot_hand_over() {
        assert_eq!(next_voters("", Some(1)), [1, 2, 3, 4]);
    }
}
