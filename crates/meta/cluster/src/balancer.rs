//! Runs the decisions about data shards while this node leads shard 0, and commits them.
//!
//! The shard table has a plan for each data shard, which names the nodes that should have its
//! replicas. The view is the reported state of the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::balance::{Planner, is_healthy_engine};
use crate::membership::REPLICAS_MAX;
use crate::message::{ControlRequest, OperationResult, Service};
use crate::operation::OperationError;
use crate::replicas;
use crate::state::NodeState;
use crate::table::{Phase, ShardTable};
use crate::view::{ClusterView, NodeView, ReplicaRole};

/// The time for which the leaders and the eligible nodes must be unchanged before they are balanced.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// The time before the same transfer is repeated. Its target may be unable to open a kernel.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(30);
/// The longest time that an operation waits for the shards to follow their plans.
pub(crate) const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Loads the shard table, lets `change` edit it through a planner, and commits and publishes it if
/// it differs. Returns what `change` returns. Fails unless this node leads shard 0.
async fn update<T>(
    state: &NodeState,
    change: impl FnOnce(&mut Planner<'_>, &ClusterView) -> Result<T, String>,
) -> Result<T, OperationError> {
    let _planning = state.planning.lock().await;
    let leadership = state.leadership.borrow().clone();
    let engine = leadership.ok_or(OperationError::NoLeader)?.engine();
    let cluster_id = *state.dialer.cluster_id.get().ok_or(OperationError::NoLeader)?;

    let failed = |error| OperationError::Failed(format!("the list of shards: {error}"));
    let mut old_table = ShardTable::load(&*engine, cluster_id).map_err(failed)?;
    let mut table = old_table.clone();
    // If this cluster was founded from a detached directory, the stored table still has the id of
    // the old cluster. Start the recovery of its shards under the new id.
    if table.cluster_id != cluster_id {
        table.recover(cluster_id);
    }
    state.adopt_table(&old_table);

    // If shard 0 has lost entries, the nodes can know a later version than the stored one, and
    // would ignore every table below it. Continue from their version. That counts as a difference
    // below, so the table is stored again with a higher one.
    old_table.version = old_table.version.max(state.table.borrow().version);

    let view = state.publish_own_view();
    let mut planner = Planner::new(table, &view);
    planner.replication_factor = state.replication_factor;
    let output = change(&mut planner, &view).map_err(OperationError::Refused)?;

    let mut table = planner.table;
    if table != old_table {
        table.store(&*engine, &old_table).await.map_err(failed)?;
        for plan in table.shards.iter().filter(|plan| plan.version == table.version) {
            let nodes = plan.nodes.join(", ");
            tracing::info!(shard = plan.id, phase = ?plan.phase, "planned a shard on {nodes}");
        }
        state.adopt_table(&table);
        state.publish_own_view();
    }
    Ok(output)
}

/// Returns `true` while a storage node is about to become a member, so that new shards wait for it.
fn is_node_joining(view: &ClusterView) -> bool {
    let is_member = |node: &&NodeView| node.replica != ReplicaRole::None;
    view.nodes.iter().filter(is_member).count() < REPLICAS_MAX
        && view.nodes.iter().any(|node| is_healthy_engine(node) && !is_member(&node))
}

/// The facts that must stay unchanged for [`QUIET_PERIOD`] before anything is moved or removed.
#[derive(Default, PartialEq, Eq)]
struct Observation {
    eligible: Vec<String>,
    leaders: Vec<Option<String>>,
    released_shard: Option<u16>,
}

impl Observation {
    fn of(planner: &Planner<'_>, view: &ClusterView) -> Self {
        Self {
            eligible: planner.eligible().iter().map(|&node| node.into()).collect(),
            leaders: view.shards.iter().map(|shard| shard.leader.clone()).collect(),
            released_shard: planner.released_shard(),
        }
    }
}

/// The moves that one round makes for balance.
#[derive(Default)]
struct Moves {
    has_moved_replica: bool,
    /// A shard, and the node that should lead it.
    transfer: Option<(u16, String)>,
}

/// What the balancer remembers from one round to the next.
struct Balancer {
    last_observation: Observation,
    unchanged_since: Instant,
    /// The recent transfers, by shard and new leader. None is repeated within `TRANSFER_INTERVAL`.
    recent_transfers: BTreeMap<(u16, String), Instant>,
}

impl Balancer {
    /// Updates the plans of the shards, and then moves at most one leader.
    async fn run_round(&mut self, state: &NodeState) -> Result<(), OperationError> {
        self.recent_transfers.retain(|_, at| at.elapsed() < TRANSFER_INTERVAL);
        let plan =
            |planner: &mut Planner<'_>, view: &ClusterView| Ok(self.plan(state, planner, view));
        let moves = update(state, plan).await?;
        let steps = &state.dialer.counters.balancing_steps;
        steps.fetch_add(moves.has_moved_replica.into(), Ordering::Relaxed);
        let Some((shard, node)) = moves.transfer else { return Ok(()) };

        tracing::info!(shard, node, "moving the leader of a shard to balance the nodes");
        let result = transfer(state, shard, Some(node.clone())).await;
        steps.fetch_add(result.is_ok().into(), Ordering::Relaxed);
        self.unchanged_since = Instant::now();
        self.recent_transfers.insert((shard, node), self.unchanged_since);
        result
    }

    /// Edits the shard table, and returns the moves of this round.
    fn plan(&mut self, state: &NodeState, planner: &mut Planner<'_>, view: &ClusterView) -> Moves {
        self.observe(Observation::of(planner, view));
        let is_quiet = self.unchanged_since.elapsed() >= QUIET_PERIOD;

        planner.table.numbers.record(&view.nodes);
        planner.repair();
        // Delay new shards while a node is joining, so that it can get replicas of them.
        if is_quiet || !is_node_joining(view) {
            planner.grow(state.data_shards);
        }
        if !is_quiet {
            return Moves::default();
        }

        if let Some(id) = self.last_observation.released_shard {
            planner.remove_shard(id);
        }
        let plans_before = planner.table.shards.clone();
        planner.move_replica();
        let has_moved_replica = planner.table.shards != plans_before;

        let mut transfers = planner.transfers().into_iter().map(|(id, to)| (id, to.to_owned()));
        let transfer = transfers.find(|transfer| !self.recent_transfers.contains_key(transfer));
        Moves { has_moved_replica, transfer }
    }

    /// Restarts the quiet period if the cluster has changed.
    fn observe(&mut self, current: Observation) {
        if self.last_observation != current {
            self.last_observation = current;
            self.unchanged_since = Instant::now();
        }
    }
}

/// Balances the shards whenever this node leads shard 0. Each round repairs the plans. Replicas and
/// leaders are moved for balance only once the cluster has been unchanged for `QUIET_PERIOD`.
pub(crate) async fn run(state: Arc<NodeState>) {
    let mut balancer = Balancer {
        last_observation: Observation::default(),
        unchanged_since: Instant::now(),
        recent_transfers: BTreeMap::new(),
    };
    let mut last_error = None;
    loop {
        state.pause(state.timing.retry() * 2).await;
        if state.leadership.borrow().is_none() {
            balancer.unchanged_since = Instant::now();
            continue;
        }

        let result = balancer.run_round(&state).await;
        // An error that persists is logged only once.
        let error = result.err().filter(|error| *error != OperationError::NoLeader);
        if error != last_error
            && let Some(error) = &error
        {
            tracing::warn!("failed to balance the shards: {error}");
        }
        last_error = error;
    }
}

/// Asks the leader of a data shard to hand over. It works on any node, and without shard 0.
pub(crate) async fn transfer(
    state: &NodeState,
    shard: u16,
    node: Option<String>,
) -> OperationResult {
    let leads_shard = state.shard_epoch(shard).is_some();
    if leads_shard {
        return replicas::transfer(state, shard, node.as_deref()).await;
    }

    let view = state.current_view();
    let Some(known) = view.shard(shard) else {
        return Err(OperationError::Refused(format!(
            "shard {shard} does not exist; `robust-ctl cluster status` lists the shards"
        )));
    };

    let leader = known.leader.as_deref().ok_or(OperationError::NoLeader)?;
    let dialed = state.dial(leader, Service::Control).await;
    let mut stream = dialed.map_err(|_| OperationError::NoLeader)?;
    let answer = state
        .runtime
        .within(SETTLE_TIMEOUT, stream.call(&ControlRequest::Transfer(shard, node)))
        .await;
    answer.map_err(|error| OperationError::Failed(format!("node \"{leader}\": {error}")))?
}

/// Waits until the view satisfies a condition. Returns `false` after [`SETTLE_TIMEOUT`].
pub(crate) async fn wait_for_view(
    state: &NodeState,
    is_met: impl Fn(&ClusterView) -> bool,
) -> bool {
    let mut view = state.view.subscribe();
    let waiting = state.runtime.timeout(SETTLE_TIMEOUT, view.wait_for(|view| is_met(view)));
    waiting.await.is_some()
}

/// Adds a data shard or keeps the retiring one, and waits until it is active.
pub(crate) async fn add_shard(state: &NodeState, is_confirmed: bool) -> OperationResult {
    let id = update(state, |planner, _| match planner.table.retiring.take() {
        Some(retiring) => Ok(retiring),
        None if planner.table.plans().count() == 1 && !is_confirmed => Err(
            "a second data shard needs a confirmation, because the cluster cannot return to one; \
             use `robust-ctl cluster add-shard`, or repeat the request with confirm=true"
                .to_owned(),
        ),
        None => planner.add_shard(),
    })
    .await?;
    if wait_for_view(state, |view| view.shard(id).is_some_and(|shard| shard.is_active)).await {
        return Ok(());
    }
    Err(OperationError::Failed(format!(
        "shard {id} was added, but is not active yet; watch it with `robust-ctl cluster status`"
    )))
}

/// Retires a data shard, and waits until it is gone.
pub(crate) async fn remove_shard(state: &NodeState, id: u16) -> OperationResult {
    update(state, |planner, _| planner.retire(id, state.data_shards)).await?;
    if wait_for_view(state, |view| view.shard(id).is_none()).await {
        return Ok(());
    }
    Err(OperationError::Pending(format!(
        "shard {id} still has partitions, or a node is offline; `robust-ctl stream moves` shows the \
         progress, and `robust-ctl cluster add-shard` keeps the shard"
    )))
}

/// Moves all data shards away from a node, and waits until they have left it.
pub(crate) async fn evacuate(state: &NodeState, node: &str) -> OperationResult {
    let mark_leaving = |planner: &mut Planner<'_>, _: &ClusterView| {
        let has_successor = planner.eligible().iter().any(|other| *other != node);
        let table = &mut planner.table;
        // A forming shard has no data yet, so it loses nothing with its only replica.
        let unreplicated =
            table.plans().find(|plan| plan.phase != Phase::Forming && plan.nodes == [node]);
        if !has_successor && let Some(plan) = unreplicated {
            return Err(format!(
                "node \"{node}\" has the only replica of shard {}; add a node with the engine role",
                plan.id
            ));
        }

        if !table.shards.is_empty() && !table.leaving.iter().any(|name| name == node) {
            table.leaving.push(node.to_owned());
        }
        Ok(())
    };
    update(state, mark_leaving).await?;

    let has_left = |view: &ClusterView| {
        view.shards.iter().all(|shard| {
            shard.planned.iter().all(|name| name != node)
                && shard.members.iter().all(|member| member.node != node)
        })
    };
    if wait_for_view(state, has_left).await {
        return Ok(());
    }
    Err(OperationError::Pending(format!(
        "the shards of node \"{node}\" are still moving; `robust-ctl cluster resume` cancels that"
    )))
}

/// Ends [`evacuate`], so that a member with this name can be given shards again.
pub(crate) async fn end_evacuation(state: &NodeState, node: &str) -> OperationResult {
    let unmark = |planner: &mut Planner<'_>, _: &ClusterView| {
        planner.table.leaving.retain(|name| name != node);
        Ok(())
    };
    update(state, unmark).await
}
