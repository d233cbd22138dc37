//! The decisions of the Meta leader about data shards. They depend only on the table and the view.
//!
//! The Meta leader is the leader of shard 0. The table has a plan for each data shard, which names
//! the nodes that should have its replicas. The view is the reported state of the cluster. A node
//! is eligible if it is healthy and can be given a replica, and a spare if it also has room for one
//! and is not in the plan yet.

use std::cmp::{Ordering, Reverse};

use crate::disk::DiskSpace;
use crate::health::Isolation;
use crate::shard_view::{ReplicaReport, ShardLoad, ShardMember, ShardView};
use crate::table::{FIRST_SHARD, Phase, ShardPlan, ShardTable};
use crate::view::{ClusterView, NodeView, ReplicaRole};
use crate::zones::{SAFE_VOTERS, choose_voters, default_voters, is_same_zone};

/// The largest number of data shards on one node. Each has its own threads, caches and WAL.
pub(crate) const NODE_REPLICAS_MAX: usize = 12;
/// The largest number of data shards in a cluster.
pub const DATA_SHARDS_MAX: u16 = 64;

/// The units in which the sizes and the write rates of shards are compared. Less is not worth a move.
const SIZE_UNIT: u64 = 1 << 30;
const RATE_UNIT: u64 = 1 << 20;

/// Returns `true` if moving `load` between two nodes clearly narrows the gap between them.
fn move_narrows_gap(gap: u64, load: u64) -> bool {
    load > 0 && gap > load + load / 2
}

/// The rank of a replica move. The fields are compared in order, and the lowest cost wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MoveCost {
    /// `false` if the source node is draining or has lost the engine role.
    can_stay: bool,
    /// How the target compares with the source in the shard's other replicas in its zone.
    zone_peers: Ordering,
    source_has_space: bool,
    /// The number of replicas that the source has more than the target.
    excess_replicas: Reverse<usize>,
    /// The difference between the sizes of the two nodes after the move, in [`SIZE_UNIT`].
    remaining_gap: u64,
    moves_leader: bool,
    shard_bytes: u64,
}

/// Changes a copy of the table.
pub(crate) struct Planner<'a> {
    pub(crate) table: ShardTable,
    /// The setting `cluster.replication_factor`.
    pub(crate) replication_factor: Option<usize>,
    view: &'a ClusterView,
    /// The nodes that can be given a replica or a leadership.
    eligible: Vec<&'a str>,
}

/// Returns `true` if a node could hold data shards once it is a member of shard 0.
pub(crate) fn is_healthy_engine(node: &NodeView) -> bool {
    let has_fault = node.fault.is_some() || node.replicas.iter().any(|own| own.fault.is_some());
    node.roles.engine && node.is_online && !node.is_draining && !has_fault
}

/// Returns the nodes of a plan, except the one at a position.
fn other_nodes(plan: &ShardPlan, slot: usize) -> Vec<String> {
    [&plan.nodes[..slot], &plan.nodes[slot + 1..]].concat()
}

impl<'a> Planner<'a> {
    pub(crate) fn new(table: ShardTable, view: &'a ClusterView) -> Self {
        let is_eligible = |node: &&NodeView| {
            is_healthy_engine(node)
                && node.replica != ReplicaRole::None
                && !table.leaving.contains(&node.name)
        };
        let eligible = view.nodes.iter().filter(is_eligible).map(|node| &*node.name).collect();
        Self { table, replication_factor: None, view, eligible }
    }

    pub(crate) fn eligible(&self) -> &[&'a str] {
        &self.eligible
    }

    fn replica_count(&self, node: &str) -> usize {
        self.table.plans().filter(|plan| plan.includes(node)).count()
    }

    /// Counts a shard that is not active yet for the node that founds it.
    fn leader_count(&self, node: &str) -> usize {
        let leader = |plan: &ShardPlan| match plan.phase {
            Phase::Active => self.view.shard(plan.id)?.leader.clone(),
            Phase::Forming | Phase::Recovering | Phase::Abandoned => plan.nodes.first().cloned(),
        };
        self.table.plans().filter(|plan| leader(plan).as_deref() == Some(node)).count()
    }

    /// Returns the eligible nodes that have room for another replica, and are not in `taken`.
    fn spares(&self, taken: &[String]) -> impl Iterator<Item = &'a str> {
        let is_free = move |node: &&str| {
            self.replica_count(node) < NODE_REPLICAS_MAX && !taken.iter().any(|own| own == node)
        };
        self.eligible.iter().copied().filter(is_free)
    }

    fn zone(&self, node: &str) -> &'a str {
        self.view.node(node).map_or("", |node| &*node.zone)
    }

    /// Returns the number of `others` that are in the zone of a node.
    fn zone_peers(&self, node: &str, others: &[String]) -> usize {
        others.iter().filter(|other| is_same_zone(self.zone(other), self.zone(node))).count()
    }

    fn load(&self, plan: &ShardPlan) -> ShardLoad {
        self.view.shard(plan.id).map(|shard| shard.load).unwrap_or_default()
    }

    /// Returns the size of the replicas of a node, in [`SIZE_UNIT`].
    fn size_on(&self, node: &str) -> u64 {
        self.table
            .plans()
            .filter(|plan| plan.includes(node))
            .map(|plan| self.load(plan).disk_bytes / SIZE_UNIT)
            .sum()
    }

    /// Returns the write rate of the shards that a node leads, in [`RATE_UNIT`], if all have measured it.
    fn rate_on(&self, node: &str) -> Option<u64> {
        let led = self.view.shards.iter().filter(|shard| shard.leader.as_deref() == Some(node));
        led.map(|shard| Some(shard.load.write_rate? / RATE_UNIT)).sum()
    }

    fn disk(&self, node: &str) -> Option<DiskSpace> {
        self.view.node(node)?.serving.disk
    }

    /// Returns `true` if a node has space for a shard, and for those that it is still copying.
    fn fits(&self, node: &str, shard: &ShardView) -> bool {
        let is_copying = |plan: &&ShardPlan| {
            plan.includes(node)
                && self.view.shard(plan.id).is_some_and(|other| !other.has_voter(node))
        };
        let arriving: u64 =
            self.table.plans().filter(is_copying).map(|plan| self.load(plan).disk_bytes).sum();
        self.disk(node).is_none_or(|disk| disk.free_bytes >= arriving + shard.load.disk_bytes)
    }

    /// Returns the least loaded suitable spare node in the zone that has the fewest of `others`.
    fn best_spare(
        &self,
        taken: &[String],
        others: &[String],
        suits: impl Fn(&str) -> bool,
    ) -> Option<&'a str> {
        let cost = |node: &&str| {
            (
                self.zone_peers(node, others),
                self.is_nearly_full(node),
                self.replica_count(node),
                self.size_on(node),
            )
        };
        self.spares(taken).filter(|node| suits(node)).min_by_key(cost)
    }

    fn is_nearly_full(&self, node: &str) -> bool {
        self.disk(node).is_some_and(|disk| disk.free_bytes < disk.reserve_bytes)
    }

    /// Returns the number of replicas that each data shard should have.
    fn wanted_replicas(&self) -> usize {
        if let Some(configured) = self.replication_factor {
            return configured;
        }
        // Several shards add capacity only if each node stores a part of them.
        if self.table.plans().count() > 1 {
            return SAFE_VOTERS;
        }

        // Count the members that are offline or wiped too, so that a failure removes no replica.
        let is_counted = |node: &&NodeView| {
            let is_member = self.view.members.iter().any(|member| member.node == node.name);
            is_member && node.roles.engine && !self.is_leaving(&node.name)
        };
        let nodes = self.view.nodes.iter().filter(is_counted);
        let zones: Vec<&str> = nodes.map(|node| &*node.zone).collect();
        choose_voters(&zones, default_voters(zones.len())).len().max(SAFE_VOTERS)
    }

    /// Makes the changes that must not wait: founding, and restoring the number of replicas.
    pub(crate) fn repair(&mut self) {
        for index in 0..self.table.shards.len() {
            let mut plan = self.table.shards[index].clone();
            if plan.phase != Phase::Abandoned {
                let unknown = ShardView::default();
                let shard = self.view.shard(plan.id).unwrap_or(&unknown);
                self.advance(&mut plan, shard);
                self.replace_nodes(&mut plan, shard);
                self.remove_surplus_nodes(&mut plan, shard);
                self.replace_lost_nodes(&mut plan, shard);
                self.table.shards[index] = plan;
            }
        }
    }

    /// Chooses the founder of a shard that is not active yet, and later activates or abandons the
    /// shard. The founder is the replica that starts the shard, on the first node of the plan.
    fn advance(&self, plan: &mut ShardPlan, shard: &ShardView) {
        if plan.phase == Phase::Active {
            return;
        }

        if plan.founder.is_none() {
            self.choose_founder(plan);
        } else if shard.leader.is_some() {
            // Activate a new shard when all its nodes vote. Activate a recovering one at once, so
            // that its clients need not wait until the data has been copied.
            let has_all_voters = plan.nodes.iter().all(|node| shard.has_voter(node));
            if plan.phase == Phase::Recovering || has_all_voters {
                plan.phase = Phase::Active;
            }
        } else if plan.phase == Phase::Forming && plan.id != FIRST_SHARD {
            self.abandon_if_founder_is_lost(plan);
        }
    }

    /// Sets the founder of a shard if a suitable node has reported the id of its replica.
    fn choose_founder(&self, plan: &mut ShardPlan) {
        let id = plan.id;
        let replica_of = |node: &str| self.online_replica(node, id);
        let first_node = plan.nodes.first().cloned().unwrap_or_default();

        if plan.phase == Phase::Recovering {
            // Only a node that has a detached copy of the data can found the shard again.
            let has_copy = |node: &str| replica_of(node).is_some_and(|replica| replica.is_detached);
            if let Some(node) = self.eligible.iter().copied().find(|node| has_copy(node)) {
                plan.founder = replica_of(node).and_then(|replica| replica.id);
                plan.nodes = vec![node.to_owned()];
            }
        } else if self.eligible.contains(&first_node.as_str()) {
            // The first node founds a new shard, once it has reported the id of its replica.
            plan.founder = replica_of(&first_node).and_then(|replica| replica.id);
        }
    }

    /// Abandons a new shard whose founder was wiped or is leaving, because a founder is chosen
    /// only once.
    fn abandon_if_founder_is_lost(&self, plan: &mut ShardPlan) {
        let first_node = plan.nodes.first().cloned().unwrap_or_default();
        let reported_id = self.online_replica(&first_node, plan.id).and_then(|replica| replica.id);
        let is_wiped = reported_id.is_some() && reported_id != plan.founder;
        if is_wiped || self.table.leaving.contains(&first_node) {
            plan.phase = Phase::Abandoned;
            plan.nodes = Vec::new();
        }
    }

    /// Returns what a node reports about its replica of a shard, if the node is online.
    fn online_replica(&self, node: &str, shard: u16) -> Option<&ReplicaReport> {
        self.view.node(node).filter(|node| node.is_online)?.replica_of(shard)
    }

    /// Removes from a shard's plan the nodes that are leaving the cluster, and those that failed
    /// before they became voters. Then adds nodes up to the replication factor.
    fn replace_nodes(&self, plan: &mut ShardPlan, shard: &ShardView) {
        // The founder is the replica that creates the shard's Raft group.
        let awaits_founder = plan.phase == Phase::Recovering && plan.founder.is_none();
        if plan.phase == Phase::Abandoned || awaits_founder {
            return;
        }

        let mut nodes = plan.nodes.clone();
        nodes.retain(|node| self.stays_in_plan(node, plan, shard));
        while nodes.len() < self.wanted_replicas()
            && let Some(node) = self.next_planned_node(&nodes, shard)
        {
            nodes.push(node);
        }

        // If no node can take the shard, it keeps its old plan.
        if !nodes.is_empty() {
            plan.nodes = nodes;
        }
    }

    /// Reduces a plan to the wanted number of replicas. As far as the zones allow, it keeps
    /// the leader and the voters that are in sync.
    fn remove_surplus_nodes(&self, plan: &mut ShardPlan, shard: &ShardView) {
        let wanted = self.wanted_replicas();
        // Only a leader knows which replicas are in sync.
        if plan.nodes.len() <= wanted || plan.phase != Phase::Active || shard.leader.is_none() {
            return;
        }

        // The preferred nodes come first, because `false` sorts before `true`.
        let mut nodes = plan.nodes.clone();
        nodes.sort_by_key(|node| {
            let mut replicas = shard.members.iter().filter(|member| member.node == *node);
            let is_current = replicas.any(|member| member.is_voter && member.is_in_sync);
            let is_eligible = self.eligible.contains(&node.as_str());
            (!is_current, !is_eligible, shard.leader.as_ref() != Some(node))
        });

        let zones: Vec<&str> = nodes.iter().map(|node| self.zone(node)).collect();
        let kept = choose_voters(&zones, wanted);
        plan.nodes = kept.into_iter().map(|index| nodes[index].clone()).collect();
    }

    fn is_leaving(&self, node: &str) -> bool {
        self.table.leaving.iter().any(|name| name == node)
    }

    /// Returns `true` if a node is not leaving the cluster, and is eligible or may be a voter.
    fn stays_in_plan(&self, node: &str, plan: &ShardPlan, shard: &ShardView) -> bool {
        if self.is_leaving(node) {
            return false;
        }
        // Once the Raft group is founded, only its leader knows the voters for sure.
        let are_voters_unknown = plan.founder.is_some() && shard.leader.is_none();
        self.eligible.contains(&node)
            || shard.has_voter(node)
            || are_voters_unknown
            || self.can_continue_transfer(node, shard)
    }

    /// Returns `true` if a node has begun to fetch the records of a shard, and is not lost. A restart
    /// or a short stall must not cost a transfer that can have taken hours.
    fn can_continue_transfer(&self, name: &str, shard: &ShardView) -> bool {
        let is_stuck = shard.members.iter().any(|member| member.is_lost && member.node == name);
        let is_fetching = |node: &NodeView| {
            node.catch_up_of(shard.id).is_some() && !node.is_lost && !node.is_draining
        };
        !is_stuck && self.view.node(name).is_some_and(is_fetching)
    }

    /// Chooses a node to add to the `planned` ones of a shard.
    fn next_planned_node(&self, planned: &[String], shard: &ShardView) -> Option<String> {
        // Prefer a voter that is no longer in the plan, because it has the data already.
        for member in &shard.members {
            if member.is_voter && !self.is_leaving(&member.node) && !planned.contains(&member.node)
            {
                return Some(member.node.clone());
            }
        }
        self.best_spare(planned, planned, |node| self.fits(node, shard)).map(str::to_owned)
    }

    /// Gives lost replicas, and those of lost nodes, to spare nodes. A shard without a leader cannot
    /// copy its data, and waits for its own nodes.
    fn replace_lost_nodes(&self, plan: &mut ShardPlan, shard: &ShardView) {
        for slot in 0..plan.nodes.len() {
            let name = &plan.nodes[slot];
            let is_node_lost = self.view.node(name).is_some_and(|node| node.is_lost);
            let is_replica_lost =
                shard.members.iter().any(|member| member.is_lost && member.node == *name);
            if (is_node_lost || is_replica_lost)
                && shard.leader.is_some()
                && let Some(spare) =
                    self.best_spare(&plan.nodes, &other_nodes(plan, slot), |node| {
                        self.fits(node, shard)
                    })
            {
                spare.clone_into(&mut plan.nodes[slot]);
            }
        }
    }

    /// Plans a new shard on the least loaded nodes, and returns its id.
    pub(crate) fn add_shard(&mut self) -> Result<u16, String> {
        let last_id = self.table.shards.last().map_or(0, |plan| plan.id);
        if self.table.plans().count() >= usize::from(DATA_SHARDS_MAX) || last_id == u16::MAX {
            return Err(format!("the cluster has reached its limit of {DATA_SHARDS_MAX} shards"));
        }
        let id = last_id + 1;

        // Choose the founder, the node that creates the Raft group, among those that lead the
        // fewest shards. The first shard is never abandoned, so it prefers the leader of shard 0,
        // on which the cluster depends anyway. Other shards avoid that node.
        let founder = self.spares(&[]).min_by_key(|&node| {
            let is_meta_leader = self.view.leader.as_deref() == Some(node);
            let is_avoided = if id == FIRST_SHARD { !is_meta_leader } else { is_meta_leader };
            (self.leader_count(node), is_avoided, self.replica_count(node))
        });

        // If this remains the only shard, `repair` can give it further replicas.
        let replicas = self.eligible.len().clamp(1, self.replication_factor.unwrap_or(SAFE_VOTERS));
        let mut nodes = Vec::from_iter(founder.map(str::to_owned));
        while nodes.len() < replicas {
            let Some(node) = self.best_spare(&nodes, &nodes, |_| true) else {
                return Err(format!(
                    "too few healthy nodes with the engine role have room for another shard; a \
                     node holds at most {NODE_REPLICAS_MAX}, so add one"
                ));
            };
            nodes.push(node.to_owned());
        }

        // The plan's `founder` is the id of a replica, so it is set only once that exists.
        let plan = ShardPlan { id, phase: Phase::Forming, founder: None, nodes, version: 0 };
        self.table.shards.push(plan);
        Ok(id)
    }

    /// Starts the removal of a shard. The home shard of each tenant then moves its partitions away
    /// from it. `configured` is the setting `cluster.data_shards`.
    pub(crate) fn retire(&mut self, id: u16, configured: u16) -> Result<(), String> {
        if self.table.removed.iter().any(|(removed, _)| *removed == id) {
            return Ok(());
        }

        let count = self.table.plans().count();
        let reason = match self.view.shard(id).filter(|shard| shard.is_active) {
            None => "it is not an active data shard; `robust-ctl cluster status` lists them",
            Some(shard) if id == FIRST_SHARD || shard.load.is_home => {
                "it is the home of a tenant, which cannot move"
            }
            Some(_) if self.table.retiring.is_some_and(|other| other != id) => {
                "another shard is being removed; wait for that"
            }
            Some(_) if count <= usize::from(configured) => {
                "the cluster would add another; set cluster.data_shards lower"
            }
            Some(shard) if count <= 2 && shard.load.partitions > 0 => {
                "its partitions cannot move to their home, which is the only other shard"
            }
            Some(_) => {
                self.table.retiring = Some(id);
                return Ok(());
            }
        };
        Err(format!("cannot remove shard {id}: {reason}"))
    }

    /// Returns the retiring shard if no kernel needs it. All replicas must be reporting, because one
    /// that has not heard of the removal could become a leader and place a partition there.
    pub(crate) fn released_shard(&self) -> Option<u16> {
        let is_online = |name: &String| self.view.node(name).is_some_and(|node| node.is_online);
        let agrees = |shard: &ShardView| {
            shard.is_settled
                && shard.load.released == self.table.retiring
                && shard.planned.iter().all(is_online)
        };
        let retiring = self.table.retiring?;
        self.view.shards.iter().all(agrees).then_some(retiring)
    }

    /// Makes the nodes delete the shard that [`Self::released_shard`] has returned.
    pub(crate) fn remove_shard(&mut self, id: u16) {
        self.table.retiring = None;
        self.table.removed.push((id, self.view.shard(id).map_or(0, |shard| shard.term)));
        for plan in self.table.shards.iter_mut().filter(|plan| plan.id == id) {
            plan.phase = Phase::Abandoned;
            plan.nodes = Vec::new();
        }
    }

    /// Adds shards up to `cluster.data_shards`. Every cluster needs the first one.
    pub(crate) fn grow(&mut self, configured: u16) {
        while self.table.plans().count() < usize::from(configured.max(1)) {
            if self.add_shard().is_err() {
                break;
            }
        }

        let is_pending = |plan: &ShardPlan| {
            let can_found = plan.nodes.first().is_some_and(|node| self.eligible.contains(&&**node));
            plan.phase != Phase::Active && (can_found || plan.id == FIRST_SHARD)
        };
        let is_formed = !self.table.shards.is_empty() && !self.table.plans().any(is_pending);
        self.table.is_formed |= is_formed;
    }

    /// Returns `true` if the leader of a shard has carried out its current plan.
    fn is_settled(&self, plan: &ShardPlan) -> bool {
        let is_current = |shard: &ShardView| shard.is_settled && shard.planned == plan.nodes;
        plan.phase == Phase::Active && self.view.shard(plan.id).is_some_and(is_current)
    }

    /// Plans the best move of one replica to another node, if any move is useful (see
    /// [`Self::useful_move`]). Only one replica moves at a time, so it does nothing until every
    /// shard with a leader is settled, which means that its members match its plan.
    pub(crate) fn move_replica(&mut self) {
        let has_leader = |plan: &&ShardPlan| {
            self.view.shard(plan.id).is_some_and(|shard| shard.leader.is_some())
        };
        if !self.table.plans().filter(has_leader).all(|plan| self.is_settled(plan)) {
            return;
        }

        let mut moves = Vec::new();
        for (index, plan) in self.table.shards.iter().enumerate() {
            let Some(shard) = self.view.shard(plan.id) else { continue };
            if !self.is_settled(plan) || !shard.members.iter().all(|member| member.is_in_sync) {
                continue;
            }
            for slot in 0..plan.nodes.len() {
                if let Some((cost, target)) = self.useful_move(plan, shard, slot) {
                    moves.push((cost, index, slot, target));
                }
            }
        }

        if let Some((_, index, slot, target)) = moves.into_iter().min() {
            target.clone_into(&mut self.table.shards[index].nodes[slot]);
        }
    }

    /// Evaluates moving the replica on `plan.nodes[slot]` to another node. Returns the cost and the
    /// best target, or `None` unless the move empties a drained node, spreads the shard over more
    /// zones, or evens out the load.
    fn useful_move(
        &self,
        plan: &ShardPlan,
        shard: &ShardView,
        slot: usize,
    ) -> Option<(MoveCost, &'a str)> {
        let source = &plan.nodes[slot];
        let source_node = self.view.node(source)?;
        let others = other_nodes(plan, slot);
        let has_room = |node: &str| {
            self.disk(node).is_none_or(|disk| disk.room_bytes() > shard.load.disk_bytes)
        };
        let target = self.best_spare(&plan.nodes, &others, has_room)?;

        // A move evens out the replica counts if the source has at least two more. With one more,
        // it only swaps the counts, so it is useful only if it evens out the sizes.
        let replica_gap = self.replica_count(source).saturating_sub(self.replica_count(target));
        let shard_size = shard.load.disk_bytes / SIZE_UNIT;
        let size_gap = self.size_on(source).saturating_sub(self.size_on(target));
        let is_full = self.is_nearly_full(source);
        let is_uneven = is_full
            || replica_gap >= 2
            || (replica_gap == 1 && move_narrows_gap(size_gap, shard_size));

        // Compare how many of the other replicas share a zone with the target and with the source.
        let zone_peers = self.zone_peers(target, &others).cmp(&self.zone_peers(source, &others));
        let is_improvement = match zone_peers {
            // The shard is spread better over the zones, which matters more than the load.
            Ordering::Less => true,
            Ordering::Equal => is_uneven,
            Ordering::Greater => false,
        };
        // A node that is draining, or has no engine role, gives up its replicas in any case.
        let must_go =
            source_node.is_online && (source_node.is_draining || !source_node.roles.engine);
        if !is_improvement && !must_go {
            return None;
        }

        let cost = MoveCost {
            can_stay: !must_go,
            zone_peers,
            source_has_space: !is_full,
            excess_replicas: Reverse(replica_gap),
            // One node loses the size of the shard and the other gains it.
            remaining_gap: size_gap.abs_diff(2 * shard_size),
            moves_leader: shard.leader.as_ref() == Some(source),
            shard_bytes: shard.load.bytes,
        };
        Some((cost, target))
    }

    /// Returns the useful transfers of leadership as pairs of shard and new leader, best first. The
    /// old leader must lead two shards more than the new one, or one more with much more traffic.
    /// Only settled shards are considered, which are those whose members match their plans.
    pub(crate) fn transfers(&self) -> Vec<(u16, &'a str)> {
        let mut transfers = Vec::new();
        for plan in self.table.plans().filter(|plan| self.is_settled(plan)) {
            let Some(shard) = self.view.shard(plan.id) else { continue };
            let Some(leader) = &shard.leader else { continue };

            // Skip the members that are slow or have worse connections than the leader, because they
            // would hand the leadership back.
            let isolation = Isolation::of(self.view, leader);
            let can_lead = |member: &&ShardMember| {
                member.is_in_sync
                    && !self.view.is_slow(&member.node)
                    && Isolation::of(self.view, &member.node) <= isolation
            };

            for member in shard.members.iter().filter(can_lead) {
                let target = &*member.node;
                let leader_gap =
                    self.leader_count(leader).saturating_sub(self.leader_count(target));
                let shard_rate = shard.load.write_rate.unwrap_or(0) / RATE_UNIT;
                let rate_gap = match (self.rate_on(leader), self.rate_on(target)) {
                    (Some(on_leader), Some(on_target)) => on_leader.saturating_sub(on_target),
                    (None, _) | (_, None) => 0,
                };

                let is_uneven =
                    leader_gap >= 2 || (leader_gap == 1 && move_narrows_gap(rate_gap, shard_rate));
                if is_uneven && self.eligible.contains(&target) {
                    // One node loses the rate of the shard and the other gains it.
                    let remaining_gap = rate_gap.abs_diff(2 * shard_rate);
                    let cost = (Reverse(leader_gap), remaining_gap, shard.load.bytes);
                    transfers.push((cost, plan.id, target));
                }
            }
        }

        transfers.sort_unstable();
        transfers.into_iter().map(|(_, shard, node)| (shard, node)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catch_up::CatchUp;
    use crate::shard_view::ReplicaReport;
    use crate::view::Roles;

    /// Takes one letter for each node, and the letters of each shard with its leader first.
    fn cluster(nodes: &str, shards: &[&str]) -> (ShardTable, ClusterView) {
        let names = |letters: &str| letters.chars().map(String::from).collect::<Vec<_>>();
        let node = |name| NodeView {
            name,
            roles: Roles { broker: true, meta: true, engine: true },
            replica: ReplicaRole::Voter,
            is_online: true,
            ..NodeView::default()
        };
        let mut table = ShardTable::default();
        let nodes = names(nodes).into_iter().map(node).collect();
        let mut view = ClusterView { nodes, ..ClusterView::default() };
        for node in &view.nodes {
            view.members.push(ShardMember { node: node.name.clone(), ..ShardMember::default() });
        }
        for (id, nodes) in (1..).zip(shards.iter().map(|letters| names(letters))) {
            let member =
                |node| ShardMember { node, is_voter: true, is_in_sync: true, ..<_>::default() };
            view.shards.push(ShardView {
                id,
                is_active: true,
                is_settled: true,
                leader: nodes.first().cloned(),
                members: nodes.iter().cloned().map(member).collect(),
                planned: nodes.clone(),
                ..ShardView::default()
            });
            let founder = Some(1);
            table.shards.push(ShardPlan { id, phase: Phase::Active, founder, nodes, version: 1 });
        }
        (table, view)
    }

    fn plans(planner: &Planner<'_>) -> Vec<String> {
        planner.table.shards.iter().map(|plan| plan.nodes.concat()).collect()
    }

    #[test]
    fn slow_node_gets_no_leadership() {
        let (table, mut view) = cluster("abc", &["abc", "abc", "bac"]);
        assert_eq!(Planner::new(table.clone(), &view).transfers(), [(1, "c"), (2, "c")]);
        view.nodes[2].slowness = Some("its disk did not respond".to_owned());
        assert!(Planner::new(table, &view).transfers().is_empty());
    }

    #[test]
    fn first_shards_have_different_founders() {
        let (table, view) = cluster("abc", &[]);
        let mut planner = Planner::new(table, &view);
        planner.grow(3);
        assert_eq!(plans(&planner), ["abc", "bac", "cab"]);
        assert!(!planner.table.is_formed);
    }

    #[test]
    fn single_shard_gets_five_replicas_on_five_nodes_and_no_second_shard() {
        let cases = [
            ("abcd", "", None, "abc"),
            ("abcde", "", None, "abcde"),
            ("abcdefg", "", None, "abcde"),
            ("abcde", "", Some(3), "abc"),
            ("abcde", "xyzxy", None, "abcde"),
            // With five replicas, the loss of zone x would stop the shard.
            ("abcde", "xyzxx", None, "abc"),
        ];
        for (nodes, zones, replication_factor, expected) in cases {
            let (table, mut view) = cluster(nodes, &["abc"]);
            set_zones(&mut view, zones);
            let mut planner = Planner { replication_factor, ..Planner::new(table, &view) };
            planner.repair();
            planner.grow(1);
            assert_eq!(plans(&planner), [expected], "{nodes} {zones}");
        }
    }

    #[test]
    fn five_replicas_become_three_after_a_removal_but_not_after_a_failure() {
        let (table, mut view) = cluster("abcde", &["abcde"]);
        view.nodes[1].is_online = false;
        view.nodes[1].replica = ReplicaRole::None;
        view.shards[0].members[1].is_in_sync = false;
        let mut planner = Planner::new(table, &view);
        planner.repair();
        assert_eq!(plans(&planner), ["abcde"]);

        planner.table.leaving.push("c".to_owned());
        planner.repair();
        assert_eq!(plans(&planner), ["ade"]);
    }

    #[test]
    fn several_shards_have_three_replicas_in_different_zones() {
        let (table, mut view) = cluster("abcde", &["abcde", "bde"]);
        set_zones(&mut view, "xxyyz");
        let mut planner = Planner::new(table, &view);
        planner.repair();
        assert_eq!(plans(&planner), ["ace", "bde"]);
    }

    #[test]
    fn old_and_new_shards_get_five_replicas_if_that_is_configured() {
        let (table, view) = cluster("abcdef", &["abc"]);
        let mut planner = Planner { replication_factor: Some(5), ..Planner::new(table, &view) };
        planner.repair();
        planner.grow(2);
        assert_eq!(plans(&planner).iter().map(String::len).collect::<Vec<_>>(), [5, 5]);
    }

    #[test]
    fn node_holds_at_most_twelve_replicas() {
        let (table, view) = cluster("abc", &[]);
        let mut planner = Planner::new(table, &view);
        planner.grow(DATA_SHARDS_MAX);
        assert_eq!(plans(&planner).len(), NODE_REPLICAS_MAX);
        assert!(planner.add_shard().is_err());
    }

    #[test]
    fn one_follower_moves_at_a_time() {
        let (table, view) = cluster("abcd", &["abc", "bac", "cab"]);
        let mut planner = Planner::new(table, &view);
        planner.move_replica();
        planner.move_replica();
        assert_eq!(plans(&planner), ["adc", "bac", "cab"]);
    }

    #[test]
    fn silent_voter_stays_until_it_is_removed() {
        let (table, mut view) = cluster("abcd", &["abc"]);
        view.nodes[2].is_online = false;
        let mut planner = Planner::new(table, &view);
        planner.repair();
        assert_eq!(plans(&planner), ["abc"]);
        planner.table.leaving.push("c".to_owned());
        planner.repair();
        assert_eq!(plans(&planner), ["abd"]);
    }

    /// Returns the plan after a repair. The shard was moving from "c" to "d", which fetches records.
    fn plan_during_transfer(change: fn(&mut ClusterView)) -> String {
        let (mut table, mut view) = cluster("abcd", &["abc"]);
        table.shards[0].nodes[2] = "d".to_owned();
        view.shards[0].members.push(ShardMember { node: "d".to_owned(), ..<_>::default() });
        let catch_up = Some(CatchUp::default());
        view.nodes[3].replicas.push(ReplicaReport { shard: 1, catch_up, ..<_>::default() });
        change(&mut view);

        let mut planner = Planner::new(table, &view);
        planner.repair();
        plans(&planner).concat()
    }

    #[test]
    fn move_survives_a_restart_of_its_target_until_that_is_lost() {
        assert_eq!(plan_during_transfer(|view| view.nodes[3].is_online = false), "abd");
        let lose = |view: &mut ClusterView| {
            view.nodes[3].is_online = false;
            view.nodes[3].is_lost = true;
        };
        assert_eq!(plan_during_transfer(lose), "abc");
    }

    #[test]
    fn move_survives_a_stall_until_its_replica_is_lost() {
        fn stall(view: &mut ClusterView) {
            view.nodes[3].replicas[0].fault = Some("it makes no progress".to_owned());
        }
        assert_eq!(plan_during_transfer(stall), "abd");
        let lose = |view: &mut ClusterView| {
            stall(view);
            view.shards[0].members[3].is_lost = true;
        };
        assert_eq!(plan_during_transfer(lose), "abc");
    }

    fn set_zones(view: &mut ClusterView, zones: &str) {
        view.nodes.iter_mut().zip(zones.chars()).for_each(|(node, zone)| node.zone = zone.into());
    }

    #[test]
    fn new_shards_have_a_replica_in_each_zone() {
        let (table, mut view) = cluster("abcde", &[]);
        set_zones(&mut view, "xxyyz");
        let mut planner = Planner::new(table, &view);
        planner.grow(5);
        for plan in &planner.table.shards {
            let peers =
                |slot: usize| planner.zone_peers(&plan.nodes[slot], &other_nodes(plan, slot));
            assert_eq!([0, 1, 2].map(peers), [0; 3], "{plan:?}");
        }
    }

    #[test]
    fn replica_moves_to_an_unused_zone_and_never_out_of_its_own() {
        for (shards, after) in [(["cab", "ace"], ["ceb", "ace"]), (["ace", "bce"], ["ade", "bce"])]
        {
            let (table, mut view) = cluster("abcde", &shards);
            set_zones(&mut view, "xxyyz");
            let mut planner = Planner::new(table, &view);
            planner.move_replica();
            assert_eq!(plans(&planner), after);
        }
    }

    #[test]
    fn lost_voter_is_replaced_in_its_zone_if_a_spare_node_exists() {
        for (nodes, after) in [("abc", "abc"), ("abcde", "abe")] {
            let (table, mut view) = cluster(nodes, &["abc"]);
            set_zones(&mut view, "xyzxz");
            view.nodes[2].is_online = false;
            view.nodes[2].is_lost = true;
            let mut planner = Planner { replication_factor: Some(3), ..Planner::new(table, &view) };
            planner.repair();
            planner.repair();
            assert_eq!(plans(&planner), [after]);
        }
    }

    #[test]
    fn leader_does_not_move_to_a_node_that_another_cannot_reach() {
        let (table, mut view) = cluster("abc", &["abc", "abc"]);
        view.nodes[1].unreachable.push("c".to_owned());
        assert!(Planner::new(table, &view).transfers().is_empty());
    }

    #[test]
    fn move_is_undone_when_its_target_fails() {
        let (mut table, mut view) = cluster("abcd", &["abc"]);
        table.shards[0].nodes[2] = "d".to_owned();
        view.nodes[2].is_draining = true;
        view.nodes[3].is_online = false;
        let mut planner = Planner::new(table, &view);
        planner.repair();
        assert_eq!(plans(&planner), ["abc"]);
    }

    #[test]
    fn wiped_founder_never_founds_again() {
        let cases = [
            (FIRST_SHARD, Phase::Forming, Phase::Forming),
            (2, Phase::Forming, Phase::Abandoned),
            (2, Phase::Active, Phase::Active),
        ];
        for (shard, phase, after) in cases {
            let (mut table, mut view) = cluster("abc", &["abc", "abc"]);
            let at = usize::from(shard) - 1;
            table.shards[at].phase = phase;
            view.shards[at].leader = None;
            let wiped = ReplicaReport { shard, id: Some(2), ..ReplicaReport::default() };
            view.nodes[0].replicas.push(wiped);
            let mut planner = Planner::new(table, &view);
            planner.repair();
            let plan = &planner.table.shards[at];
            assert_eq!((plan.phase, plan.founder), (after, Some(1)));
        }
    }

    #[test]
    fn leader_moves_only_to_a_node_with_two_fewer() {
        let (table, view) = cluster("abc", &["abc", "abc", "bac"]);
        assert_eq!(Planner::new(table, &view).transfers(), [(1, "c"), (2, "c")]);
        let (table, view) = cluster("abc", &["abc", "bac"]);
        assert!(Planner::new(table, &view).transfers().is_empty());
    }

    #[test]
    fn shard_is_released_only_when_all_kernels_and_nodes_agree() {
        for (confirmed, is_online, expected) in
            [(2, true, None), (3, false, None), (3, true, Some(3))]
        {
            let (table, mut view) = cluster("abc", &["abc", "bac", "cab"]);
            view.shards[..confirmed].iter_mut().for_each(|shard| shard.load.released = Some(3));
            view.nodes[0].is_online = is_online;
            let mut planner = Planner::new(table, &view);
            planner.retire(3, 0).unwrap();
            assert_eq!(planner.released_shard(), expected);
        }
    }

    #[test]
    fn needed_shard_is_not_retired() {
        let (table, mut view) = cluster("abc", &["abc", "bac", "cab"]);
        view.shards[1].load.is_home = true;
        let mut planner = Planner::new(table, &view);
        for (id, configured, reason) in
            [(1, 0, "home"), (2, 0, "home"), (3, 3, "add another"), (4, 0, "not an active")]
        {
            assert!(planner.retire(id, configured).unwrap_err().contains(reason));
        }
        assert_eq!(planner.table.retiring, None);
    }

    #[test]
    fn replica_moves_only_to_a_node_with_room() {
        for (free, is_moved) in [(48, false), (90, true)] {
            let (table, mut view) = cluster("abcd", &["abc", "bac"]);
            view.shards.iter_mut().for_each(|shard| shard.load.disk_bytes = 45);
            view.nodes[3].serving.disk = DiskSpace::new((free, 100));
            let mut planner = Planner::new(table, &view);
            planner.move_replica();
            assert_eq!(plans(&planner).concat().contains('d'), is_moved);
        }
    }

    #[test]
    fn replica_leaves_a_nearly_full_node() {
        let (table, mut view) = cluster("abcd", &["abc"]);
        view.nodes[1].serving.disk = DiskSpace::new((5, 100));
        let mut planner = Planner::new(table, &view);
        planner.move_replica();
        assert_eq!(plans(&planner), ["adc"]);
    }

    #[test]
    fn two_busy_shards_get_different_leaders() {
        for (rates, expected) in [([9, 9, 0], 2), ([9, 0, 0], 0), ([9, 9, 9], 0)] {
            let (table, mut view) = cluster("ab", &["ab", "ab", "ba"]);
            for (shard, rate) in view.shards.iter_mut().zip(rates) {
                shard.load.write_rate = Some(rate * RATE_UNIT);
            }
            assert_eq!(Planner::new(table, &view).transfers().len(), expected, "{rates:?}");
        }
    }
}
