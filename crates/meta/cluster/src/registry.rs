//! The last report of each node. Only the members of the Raft group are durable; a new leader learns
//! the other nodes from the last view and from their reports.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use consensus::{MemberStatus, ShardStatus};

use crate::message::Report;
use crate::shard_view::{ReplicaReport, ShardMember, ShardView};
use crate::table::{Phase, ShardPlan};
use crate::view::{ClusterView, NodeView, ReplicaRole, Roles};

/// The largest number of nodes in a cluster.
const NODES_MAX: usize = 1024;
/// The time after which a silent node without a replica is no longer listed.
const FORGET_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct Registry {
    /// The time after which a silent node is offline.
    offline_after: Duration,
    reports: BTreeMap<String, (Instant, Report)>,
    /// The time from which a member that has never reported counts as silent.
    created: Instant,
}

impl Registry {
    pub(crate) fn new(offline_after: Duration, now: Instant) -> Self {
        Self { offline_after, reports: BTreeMap::new(), created: now }
    }

    /// Records a report, or returns the reason why its node is not accepted.
    pub(crate) fn record(&mut self, mut report: Report, now: Instant) -> Result<(), String> {
        let new = &report.node;
        let has_same_name =
            |other: &NodeView| other.name == new.name && other.address != new.address;
        if let Some(other) = self.online(now).find(|other| has_same_name(&other.node)) {
            return Err(format!(
                "node \"{}\" at {} has the same name; change node.name",
                other.node.name, other.node.address
            ));
        }

        // Refuse a second online node with the same replica id. The two would share a vote, and
        // each would have only some entries.
        let is_copy =
            |other: &NodeView| new.id.is_some() && other.id == new.id && other.name != new.name;
        if let Some(other) = self.online(now).find(|other| is_copy(&other.node)) {
            return Err(format!(
                "its data directory has the replica of node \"{}\"; if that node runs on its own \
                 directory and is in sync, move this copy away to join",
                other.node.name
            ));
        }

        // Forget an offline node with the same replica, because it is this node under a former
        // name.
        self.reports.retain(|_, (_, other)| !is_copy(&other.node));
        if self.reports.len() >= NODES_MAX && !self.reports.contains_key(&new.name) {
            return Err(format!("the cluster has reached its limit of {NODES_MAX} nodes"));
        }

        // Keep the last known Raft role (voter or learner), because a node does not report its own.
        let known = self.reports.get(&new.name).filter(|(_, known)| known.node.id == new.id);
        report.node.replica = known.map_or(new.replica, |(_, known)| known.node.replica);
        self.reports.insert(report.node.name.clone(), (now, report));
        Ok(())
    }

    /// Replaces the reports with those that the leader has.
    pub(crate) fn copy_from(&mut self, view: &ClusterView, now: Instant) {
        let entry = |node: &NodeView| {
            let at = now.checked_sub(Duration::from_millis(node.silent_ms)).unwrap_or(self.created);
            (node.name.clone(), (at, Report { node: node.clone(), wants_to_join: false }))
        };
        self.reports = view.nodes.iter().map(entry).collect();
    }

    /// Records a node that another one has heard from, unless this node has a later report.
    pub(crate) fn record_relayed(&mut self, node: NodeView, now: Instant) {
        let at = now.checked_sub(Duration::from_millis(node.silent_ms)).unwrap_or(self.created);
        if self.reports.get(&node.name).is_none_or(|(known, _)| *known < at) {
            let _ = self.record(Report { node, wants_to_join: false }, at);
        }
    }

    /// Makes the node at an address offline until its next report.
    pub(crate) fn expire(&mut self, address: &str, now: Instant) {
        let Some(expired) = now.checked_sub(self.offline_after) else { return };
        for (at, _) in self.reports.values_mut().filter(|(_, it)| it.node.address == address) {
            *at = expired.min(*at);
        }
    }

    /// Returns the reports of the nodes that are online.
    pub(crate) fn online(&self, now: Instant) -> impl Iterator<Item = &Report> {
        let recent = self.reports.values().filter(move |(at, _)| now - *at < self.offline_after);
        recent.map(|(_, report)| report)
    }

    /// Forgets a node unless it is online. Returns `false` if it is unknown.
    pub(crate) fn forget(&mut self, name: &str, now: Instant) -> bool {
        let Some((at, _)) = self.reports.get(name) else { return false };
        if now - *at >= self.offline_after {
            self.reports.remove(name);
        }
        true
    }

    /// Combines the reports with the Raft membership. A node without a replica passes `None`, and
    /// keeps the members that it has last heard of.
    pub(crate) fn nodes(&mut self, shard: Option<&ShardStatus>, now: Instant) -> Vec<NodeView> {
        // A replica that knows no members yet is treated like no replica.
        let shard = shard.filter(|shard| !shard.members.is_empty());

        let mut nodes = BTreeMap::new();
        for (name, (reported_at, report)) in &self.reports {
            let silence = now - *reported_at;
            let mut node = report.node.clone();
            node.silent_ms = millis(silence);
            node.is_online = silence < self.offline_after;
            node.is_in_sync = false;
            node.lag = None;
            if let Some(shard) = shard {
                node.replica = ReplicaRole::None;
                if let Some(member) = node.id.and_then(|id| shard.member(id)) {
                    add_replication(&mut node, member, shard);
                }
            }

            // The report of a member never expires.
            let is_member = node.replica != ReplicaRole::None;
            if is_member || silence < FORGET_AFTER {
                nodes.insert(name.clone(), node);
            }
        }
        // The reports that were not listed have expired.
        self.reports.retain(|name, _| nodes.contains_key(name));

        // The members without a report are listed too, as offline nodes.
        let Some(shard) = shard else { return nodes.into_values().collect() };
        for member in &shard.members {
            nodes
                .entry(member.member.name.clone())
                .or_insert_with(|| self.unreported_node(member, shard, now));
        }
        nodes.into_values().collect()
    }

    /// Describes a member of the Raft group from which this node has no report.
    fn unreported_node(
        &self,
        member: &MemberStatus,
        shard: &ShardStatus,
        now: Instant,
    ) -> NodeView {
        let mut node = NodeView {
            name: member.member.name.clone(),
            id: Some(member.id),
            address: member.member.address.clone(),
            zone: member.member.zone.clone(),
            roles: Roles { broker: false, meta: member.is_voter, engine: member.member.is_engine },
            silent_ms: millis((now - self.created).max(self.offline_after)),
            ..NodeView::default()
        };
        add_replication(&mut node, member, shard);
        node
    }
}

/// Decides which nodes and replicas are lost. Only the time within one epoch of the leader counts,
/// because a node that was itself cut off has old reports of all others.
#[derive(Debug)]
pub(crate) struct LossTimer {
    delay: Option<Duration>,
    /// The last epoch of this node, and its start.
    epoch: Option<(u64, Instant)>,
    /// The replicas that are not in sync, by shard and node.
    stuck: BTreeMap<(u16, String), StuckReplica>,
}

#[derive(Clone, Copy, Debug)]
struct StuckReplica {
    progress: Progress,
    /// The time of its last advance.
    since: Instant,
    is_lost: bool,
}

/// The measure of how far a replica that is not in sync has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// It has all records of this number of entries.
    Entries(u64),
    /// It lacks this many bytes of records. Its entries say nothing then: it gets none on an idle
    /// shard, and follows a busy one even if it can never fetch the records.
    MissingBytes(u64),
}

impl Progress {
    fn has_advanced_from(self, before: Self) -> bool {
        match (before, self) {
            // A further snapshot adds missing records, which is no advance.
            (Self::MissingBytes(before), Self::MissingBytes(now)) => now < before,
            (Self::Entries(_), _) | (_, Self::Entries(_)) => self != before,
        }
    }
}

impl LossTimer {
    pub(crate) fn new(delay: Option<Duration>) -> Self {
        Self { delay, epoch: None, stuck: BTreeMap::new() }
    }

    /// Sets [`NodeView::is_lost`]. `epoch` is `None` unless this node leads.
    pub(crate) fn mark(&mut self, nodes: &mut [NodeView], epoch: Option<u64>, now: Instant) {
        let is_same_epoch = self.epoch.is_some_and(|(known, _)| Some(known) == epoch);
        if !is_same_epoch {
            self.stuck.clear();
            self.epoch = epoch.map(|epoch| (epoch, now));
        }

        let led_for = self.epoch.map(|(_, since)| now - since);
        for node in nodes {
            let silence = led_for.map(|led_for| led_for.min(Duration::from_millis(node.silent_ms)));
            let is_due = silence.zip(self.delay).is_some_and(|(silence, delay)| silence >= delay);
            node.is_lost = is_due && !node.is_online && node.replica != ReplicaRole::None;
        }
    }

    /// Sets `is_lost` for the replicas that are not in sync and have made no progress for
    /// `self.delay`, so that spare nodes replace them. `self.stuck` carries their timers from one
    /// call to the next. Call [`Self::mark`] first, because it records whether this node leads.
    pub(crate) fn mark_replicas(&mut self, view: &mut ClusterView, now: Instant) {
        // Only the timers that are inserted again below keep running.
        let stuck_before = std::mem::take(&mut self.stuck);
        let data_members = view.shards.iter_mut().flat_map(|shard| &mut shard.members);
        for member in data_members.chain(&mut view.members) {
            member.is_lost = false;
        }

        // Only the leader of shard 0 declares replicas lost.
        let is_leader = self.epoch.is_some();
        if !is_leader {
            return;
        }

        // Skip the shards without a leader, because none of their replicas can make progress.
        let nodes = &view.nodes;
        for shard in view.shards.iter_mut().filter(|shard| shard.leader.is_some()) {
            let ShardView { id, commit_index, members, .. } = shard;
            self.mark_members(*id, *commit_index, members, nodes, &stuck_before, now);
        }
        if view.leader.is_some() {
            self.mark_members(0, view.commit_index, &mut view.members, nodes, &stuck_before, now);
        }
    }

    /// Starts or continues a timer for each replica of one shard that is not in sync, and sets
    /// `is_lost` for those whose timers have expired. `stuck_before` has the running timers.
    fn mark_members(
        &mut self,
        shard: u16,
        commit_index: u64,
        members: &mut [ShardMember],
        nodes: &[NodeView],
        stuck_before: &BTreeMap<(u16, String), StuckReplica>,
        now: Instant,
    ) {
        // Without a delay, replicas are never replaced.
        let Some(lost_after) = self.delay else { return };
        let learners = members.iter().filter(|member| !member.is_voter);
        let learners: Vec<_> = learners.map(|member| member.node.clone()).collect();

        for replica in members.iter_mut().filter(|member| !member.is_in_sync) {
            let Some(node) = nodes.iter().find(|node| node.name == replica.node) else { continue };
            // The planner gives up any other learner as soon as it fails.
            let is_timed = replica.is_voter || node.catch_up_of(shard).is_some();
            if !is_timed || is_healthy_learner(node, shard, &learners) {
                continue;
            }

            let key = (shard, node.name.clone());
            let progress = match node.catch_up_of(shard) {
                Some(catch_up) => Progress::MissingBytes(catch_up.remaining_bytes),
                None => Progress::Entries(committed_entries_of(replica, commit_index)),
            };
            let timer = match stuck_before.get(&key) {
                Some(running) if !progress.has_advanced_from(running.progress) => *running,
                Some(_) | None => StuckReplica { progress, since: now, is_lost: false },
            };
            let was_lost = timer.is_lost;
            replica.is_lost = now - timer.since >= lost_after;
            self.stuck.insert(key, StuckReplica { progress, is_lost: replica.is_lost, ..timer });

            if replica.is_lost && !was_lost && node.is_online {
                tracing::warn!(
                    shard,
                    node = node.name,
                    "a replica has been stuck for longer than cluster.replace_after; a spare \
                     node takes over, if there is one"
                );
            }
        }
    }
}

/// Returns the number of committed entries that a member has, or 0 if it has not answered its
/// leader. Log indexes start at 0.
fn committed_entries_of(member: &ShardMember, commit_index: u64) -> u64 {
    member.lag.map_or(0, |lag| (commit_index + 1).saturating_sub(lag))
}

/// Returns whether a node is a healthy learner, which reports a fault once it makes no progress. If
/// it is also a voter, it has lost its disk, and its new replica is about to replace the voter.
fn is_healthy_learner(node: &NodeView, shard: u16, learners: &[String]) -> bool {
    let fault = match shard {
        0 => node.fault.as_ref(),
        _ => node.replica_of(shard).and_then(|replica| replica.fault.as_ref()),
    };
    fault.is_none() && learners.contains(&node.name)
}

/// Returns the number of committed entries that a member lacks. Only a leader knows it, and only
/// for a member that has answered it.
pub(crate) fn lag_of(member: &MemberStatus, status: &ShardStatus) -> Option<u64> {
    let count = |index: Option<u64>| index.map_or(0, |index| index + 1);
    member.silence.map(|_| count(status.committed).saturating_sub(count(member.matched)))
}

fn add_replication(node: &mut NodeView, member: &MemberStatus, shard: &ShardStatus) {
    node.replica = if member.is_voter { ReplicaRole::Voter } else { ReplicaRole::Learner };
    node.is_in_sync = member.is_in_sync;
    node.lag = lag_of(member, shard);
}

/// Combines the plan of a data shard with the reports of its replicas and with its previous view.
/// The plan names the nodes that should have the replicas. The shard is settled once its leader
/// reports that the members match this version of the plan.
pub(crate) fn shard_view(
    plan: &ShardPlan,
    nodes: &[NodeView],
    before: Option<&ShardView>,
) -> ShardView {
    let reports = || nodes.iter().filter_map(|node| Some((node, node.replica_of(plan.id)?)));
    let mut view = before.cloned().unwrap_or_default();

    // Only a leader reports an epoch. Take the highest one and ignore those before the known epoch,
    // because the last report of a deposed leader stays until that node is offline.
    let leads = |(node, report): &(&NodeView, &ReplicaReport)| {
        node.is_online && report.epoch.is_some_and(|epoch| epoch >= view.epoch)
    };
    let leader = reports().filter(leads).max_by_key(|(_, report)| report.epoch);

    if let Some((_, report)) = leader {
        view.commit_index = report.commit_index;
        view.members = report.members.clone();
    } else {
        // Without a leader, take the members from the replica that has committed the most.
        let newest = reports().max_by_key(|(_, report)| report.commit_index);
        if let Some((_, report)) = newest
            && report.commit_index > view.commit_index
        {
            view.commit_index = report.commit_index;
            view.members = report.members.clone();
        }
        // Clear the progress of the members, because only a leader knows it.
        for member in &mut view.members {
            member.is_in_sync = false;
            member.lag = None;
        }
    }

    ShardView {
        id: plan.id,
        is_active: plan.phase == Phase::Active,
        leader: leader.map(|(node, _)| node.name.clone()),
        term: reports().map(|(_, report)| report.term).fold(view.term, u64::max),
        epoch: leader.and_then(|(_, report)| report.epoch).unwrap_or(view.epoch),
        planned: plan.nodes.clone(),
        is_settled: leader.is_some_and(|(_, report)| report.settled_version == Some(plan.version)),
        load: leader.map(|(_, report)| report.load).unwrap_or_default(),
        plan_version: plan.version,
        ..view
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catch_up::CatchUp;
    use crate::shard_view::ShardMember;

    fn report(name: &str, address: &str) -> Report {
        let name = name.to_owned();
        let address = address.to_owned();
        Report { node: NodeView { name, address, ..NodeView::default() }, wants_to_join: false }
    }

    #[test]
    fn name_is_refused_while_its_owner_is_online() {
        let start = Instant::now();
        let mut registry = Registry::new(Duration::from_secs(2), start);
        assert_eq!(registry.record(report("a", "one:1"), start), Ok(()));
        assert!(registry.record(report("a", "two:1"), start + Duration::from_secs(1)).is_err());
        assert_eq!(registry.record(report("a", "two:1"), start + Duration::from_secs(2)), Ok(()));
    }

    #[test]
    fn replica_id_is_refused_while_its_owner_is_online() {
        let with_id = |name: &str, address: &str| {
            let mut report = report(name, address);
            report.node.id = Some(7);
            report
        };
        let start = Instant::now();
        let later = start + Duration::from_secs(2);
        let mut registry = Registry::new(Duration::from_secs(2), start);
        assert_eq!(registry.record(with_id("a", "one:1"), start), Ok(()));
        assert!(registry.record(with_id("b", "two:1"), start).is_err());
        assert_eq!(registry.record(with_id("b", "two:1"), later), Ok(()));
        assert_eq!(registry.nodes(None, later).len(), 1);
    }

    #[test]
    fn each_leader_waits_for_the_whole_delay_before_a_node_is_lost() {
        let start = Instant::now();
        let mut timer = LossTimer::new(Some(Duration::from_secs(60)));
        let silent = NodeView { replica: ReplicaRole::Voter, silent_ms: 900_000, ..<_>::default() };
        let mut nodes = [silent];
        let rounds = [(Some(1), 0), (Some(1), 60), (None, 61), (Some(2), 62), (Some(2), 122)];
        let lost = rounds.map(|(epoch, seconds)| {
            timer.mark(&mut nodes, epoch, start + Duration::from_secs(seconds));
            nodes[0].is_lost
        });
        assert_eq!(lost, [false, true, false, false, true]);
    }

    #[test]
    fn voter_is_lost_only_after_the_whole_delay_without_progress() {
        let start = Instant::now();
        let mut timer = LossTimer::new(Some(Duration::from_secs(60)));
        let voter = ShardMember { node: "a".to_owned(), is_voter: true, ..<_>::default() };
        let mut view = ClusterView {
            leader: Some("b".to_owned()),
            commit_index: 100,
            nodes: vec![report("a", "one:1").node],
            members: vec![voter.clone()],
            ..ClusterView::default()
        };
        let mut is_lost = |view: &mut ClusterView, seconds, lag| {
            let now = start + Duration::from_secs(seconds);
            view.members[0].lag = Some(lag);
            timer.mark(&mut view.nodes, Some(1), now);
            timer.mark_replicas(view, now);
            view.members[0].is_lost
        };
        let rounds = [(0, 9), (60, 8), (119, 8), (120, 8)];
        let lost = rounds.map(|(seconds, lag)| is_lost(&mut view, seconds, lag));
        assert_eq!(lost, [false, false, false, true]);
        // The node copies the shard to a new disk.
        view.members.push(ShardMember { is_voter: false, ..voter });
        assert!(!is_lost(&mut view, 121, 8) && !is_lost(&mut view, 900, 8));
    }

    /// Takes the seconds, the commit index and the missing bytes of each round, in which a voter of
    /// a data shard has all entries. Returns whether it is lost in each, with a delay of a minute.
    fn losses_of_incomplete_voter<const N: usize>(rounds: [(u64, u64, u64); N]) -> [bool; N] {
        let start = Instant::now();
        let mut timer = LossTimer::new(Some(Duration::from_secs(60)));
        rounds.map(|(seconds, commit_index, remaining_bytes)| {
            let catch_up = Some(CatchUp { remaining_bytes, ..CatchUp::default() });
            let replicas = vec![ReplicaReport { shard: 1, catch_up, ..<_>::default() }];
            let node = NodeView { replicas, ..report("a", "one:1").node };
            let voter = ShardMember {
                node: "a".to_owned(),
                is_voter: true,
                lag: Some(0),
                ..<_>::default()
            };
            let leader = Some("b".to_owned());
            let shard =
                ShardView { id: 1, leader, commit_index, members: vec![voter], ..<_>::default() };
            let mut view = ClusterView { nodes: vec![node], shards: vec![shard], ..<_>::default() };

            let now = start + Duration::from_secs(seconds);
            timer.mark(&mut view.nodes, Some(1), now);
            timer.mark_replicas(&mut view, now);
            view.shards[0].members[0].is_lost
        })
    }

    #[test]
    fn voter_that_fetches_records_on_an_idle_shard_is_not_lost() {
        let rounds = [(0, 7, 900), (3_600, 7, 800), (3_601, 7, 5_000), (7_200, 7, 4_000)];
        assert_eq!(losses_of_incomplete_voter(rounds), [false; 4]);
    }

    #[test]
    fn voter_that_fetches_no_records_on_a_busy_shard_is_lost() {
        let rounds = [(0, 100, 900), (30, 200, 900), (59, 300, 950), (60, 400, 950)];
        assert_eq!(losses_of_incomplete_voter(rounds), [false, false, false, true]);
    }

    #[test]
    fn learner_that_fails_to_fetch_records_is_lost_after_the_delay() {
        let start = Instant::now();
        let mut timer = LossTimer::new(Some(Duration::from_secs(60)));
        let fault = Some("it makes no progress".to_owned());
        let node =
            NodeView { fault, catch_up: Some(CatchUp::default()), ..report("a", "one:1").node };
        let members = vec![ShardMember { node: "a".to_owned(), ..<_>::default() }];
        let leader = Some("b".to_owned());
        let mut view = ClusterView { leader, nodes: vec![node], members, ..<_>::default() };
        let lost = [0, 59, 60].map(|seconds| {
            let now = start + Duration::from_secs(seconds);
            timer.mark(&mut view.nodes, Some(1), now);
            timer.mark_replicas(&mut view, now);
            view.members[0].is_lost
        });
        assert_eq!(lost, [false, false, true]);
    }

    #[test]
    fn expired_node_is_offline_until_its_next_report() {
        let now = Instant::now();
        let mut registry = Registry::new(Duration::from_secs(2), now);
        assert_eq!(registry.record(report("a", "one:1"), now), Ok(()));
        assert_eq!(registry.record(report("b", "two:1"), now), Ok(()));
        registry.expire("one:1", now);
        let online: Vec<_> = registry.nodes(None, now).iter().map(|node| node.is_online).collect();
        assert_eq!(online, [false, true]);
        assert_eq!(registry.record(report("a", "one:1"), now), Ok(()));
        assert_eq!(registry.online(now).count(), 2);
    }

    #[test]
    fn silent_broker_goes_offline_and_is_forgotten() {
        let start = Instant::now();
        let mut registry = Registry::new(Duration::from_secs(2), start);
        assert_eq!(registry.record(report("a", "one:1"), start), Ok(()));
        let mut online_after = |seconds| {
            let nodes = registry.nodes(None, start + Duration::from_secs(seconds));
            nodes.iter().map(|node| node.is_online).collect::<Vec<_>>()
        };
        assert_eq!(online_after(1), [true]);
        assert_eq!(online_after(2), [false]);
        assert!(online_after(30).is_empty());
    }
}
