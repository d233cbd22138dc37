//! Judgments about the nodes that depend only on a view of the cluster (ADR 117).

use std::collections::BTreeSet;
use std::fmt;

use crate::shard_view::ShardMember;
use crate::view::{ClusterView, NodeView, ReplicaRole};

/// The reason why a node cannot be stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumRisk {
    /// A shard would be left without a majority.
    NoMajority {
        /// The id of the shard.
        shard: u16,
        /// The number of its voters, including the node.
        voters: usize,
        /// The number of its other voters that are in sync, healthy and not about to stop.
        remaining: usize,
    },
    /// The shard with this id needs a majority of both its former and its new voters.
    ChangingVoters(u16),
}

impl fmt::Display for QuorumRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoMajority { shard, voters, remaining } => write!(
                f,
                "shard {shard} needs {} of its {voters} voters, and would keep {remaining} that are \
                 in sync, have neither a fault nor a very slow disk, and are not about to stop",
                voters / 2 + 1
            ),
            Self::ChangingVoters(shard) => write!(f, "shard {shard} is changing its voters"),
        }
    }
}

/// Returns the id and the members of shard 0 and of each active data shard.
fn members_by_shard(view: &ClusterView) -> impl Iterator<Item = (u16, &Vec<ShardMember>)> {
    let active = view.shards.iter().filter(|shard| shard.is_active);
    [(0, &view.members)].into_iter().chain(active.map(|it| (it.id, &it.members)))
}

/// Like [`members_by_shard`], without the learners.
fn voters_by_shard(view: &ClusterView) -> impl Iterator<Item = (u16, Vec<&ShardMember>)> {
    let all = members_by_shard(view);
    all.map(|(id, members)| (id, members.iter().filter(|member| member.is_voter).collect()))
}

/// Checks that every shard keeps a quorum if a node stops now.
///
/// # Errors
///
/// Returns the first shard that would lose its quorum. Only voters that are in sync count, and a
/// shard without a leader has none.
pub fn check_stoppable(view: &ClusterView, name: &str) -> Result<(), QuorumRisk> {
    // Refuse while a shard of this node changes its voters. The view already lists a former voter
    // as a learner, but the change needs its vote until it is committed.
    let is_needed = |member: &ShardMember| member.node == name && member.is_changing_voters;
    if let Some((shard, _)) = members_by_shard(view).find(|(_, all)| all.iter().any(is_needed)) {
        return Err(QuorumRisk::ChangingVoters(shard));
    }

    let stays = |node: &NodeView| node.is_online && !node.is_going_offline();
    for (shard, voters) in voters_by_shard(view) {
        let has_fault = |node: &NodeView| match shard {
            0 => node.fault.is_some(),
            _ => node.replica_of(shard).is_some_and(|replica| replica.fault.is_some()),
        };
        let others = voters.iter().filter(|voter| voter.node != name && voter.is_in_sync);
        let nodes = others.filter_map(|voter| view.node(&voter.node));
        let is_healthy = |node: &NodeView| {
            !has_fault(node) && !node.has_very_slow_disk && node.catch_up_of(shard).is_none()
        };
        let remaining = nodes.filter(|node| stays(node) && is_healthy(node)).count();

        let is_voter = voters.iter().any(|voter| voter.node == name);
        let keeps_majority = remaining * 2 > voters.len();
        if is_voter && !keeps_majority {
            return Err(QuorumRisk::NoMajority { shard, voters: voters.len(), remaining });
        }
    }
    Ok(())
}

/// Checks that a node holds the data that the cluster counts on.
///
/// # Errors
///
/// Describes a replica that is missing or behind, or has a fault. The text has no names or paths,
/// because anybody can read a health check.
pub fn check_replicas(view: &ClusterView, name: &str) -> Result<(), String> {
    let node = view.node(name).ok_or("the leader does not know this node yet")?;
    if node.fault.is_some() || node.replicas.iter().any(|replica| replica.fault.is_some()) {
        return Err("a replica of this node has a full disk or another fault; see `robust-ctl \
                    cluster status`"
            .to_owned());
    }

    match first_lagging_shard(view, node) {
        Some(shard) => Err(format!("this node's replica of shard {shard} is not in sync")),
        None => Ok(()),
    }
}

/// Returns the first shard whose replica on a node is missing or behind. A data shard counts only
/// if the node is one of its voters.
fn first_lagging_shard(view: &ClusterView, node: &NodeView) -> Option<u16> {
    // The node's own `id`, `replica` and `is_in_sync` describe its replica of shard 0.
    let has_storage = node.id.is_some();
    if has_storage && (node.replica == ReplicaRole::None || !node.is_in_sync) {
        return Some(0);
    }

    for (shard, voters) in voters_by_shard(view) {
        // Also check the node's own report of a data shard, because the leader notices only after
        // a lease that a replica has lost its data. Such a replica is missing, knows no members, or
        // is fetching records.
        let is_empty =
            shard != 0 && node.replica_of(shard).is_none_or(|replica| replica.members.is_empty());
        let has_lost_data = is_empty || node.catch_up_of(shard).is_some();
        let mut own_voters = voters.iter().filter(|voter| voter.node == node.name);
        if own_voters.any(|voter| has_lost_data || !voter.is_in_sync) {
            return Some(shard);
        }
    }
    None
}

/// Returns the zones whose loss would leave a shard without a majority of its voters.
pub fn critical_zones(view: &ClusterView) -> Vec<String> {
    let mut critical = BTreeSet::new();
    for (_, voters) in voters_by_shard(view) {
        let nodes = || voters.iter().filter_map(|voter| view.node(&voter.node));
        let zones = || nodes().filter(|node| node.is_online).map(|node| &node.zone);
        let is_critical = |zone: &&String| {
            !zone.is_empty() && zones().filter(|other| other != zone).count() * 2 <= voters.len()
        };
        critical.extend(zones().filter(is_critical).cloned());
    }
    critical.into_iter().collect()
}

/// How badly a node is connected. The node with the lowest value is the best leader of a data shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Isolation {
    /// The node and the leader of shard 0 cannot connect to each other, in either direction.
    lacks_meta_leader: bool,
    /// The number of nodes that it cannot connect to, or that cannot connect to it.
    broken_links: usize,
}

impl Isolation {
    pub(crate) fn of(view: &ClusterView, name: &str) -> Self {
        let Some(node) = view.node(name).filter(|node| node.is_online) else {
            return Self { lacks_meta_leader: true, broken_links: usize::MAX };
        };
        let fails_to_connect = |other: &NodeView| other.unreachable.contains(&node.name);
        let is_broken = |other: &&NodeView| {
            node.unreachable.contains(&other.name) || (other.is_online && fails_to_connect(other))
        };
        let leader = view.leader.as_ref().and_then(|leader| view.node(leader));
        Self {
            lacks_meta_leader: !node.has_leader || leader.is_some_and(fails_to_connect),
            broken_links: view.nodes.iter().filter(is_broken).count(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catch_up::CatchUp;
    use crate::shard_view::{ReplicaReport, ShardView};

    fn voters(names: &str) -> Vec<ShardMember> {
        let voter = |node| ShardMember { node, is_voter: true, is_in_sync: true, ..<_>::default() };
        names.chars().map(String::from).map(voter).collect()
    }

    /// Five voters of shard 0, of which "a" leads, and a data shard on "c", "d" and "e".
    fn cluster() -> ClusterView {
        let replica = ReplicaReport { shard: 1, members: voters("cde"), ..<_>::default() };
        let node = |name| NodeView {
            name,
            id: Some(1),
            replica: ReplicaRole::Voter,
            is_online: true,
            is_in_sync: true,
            has_leader: true,
            replicas: vec![replica.clone()],
            ..NodeView::default()
        };
        let shard = ShardView { id: 1, is_active: true, members: voters("cde"), ..<_>::default() };
        ClusterView {
            leader: Some("a".to_owned()),
            nodes: "abcde".chars().map(String::from).map(node).collect(),
            members: voters("abcde"),
            shards: vec![shard],
            ..ClusterView::default()
        }
    }

    #[test]
    fn data_shard_that_needs_a_node_prevents_its_stop() {
        let mut view = cluster();
        assert_eq!(check_stoppable(&view, "c"), Ok(()));
        view.shards[0].members[2].is_in_sync = false;
        let risk = QuorumRisk::NoMajority { shard: 1, voters: 3, remaining: 1 };
        let checked = ["a", "c", "e"].map(|name| check_stoppable(&view, name));
        assert_eq!(checked, [Ok(()), Err(risk), Ok(())]);
    }

    #[test]
    fn nodes_that_are_about_to_stop_do_not_count_for_a_quorum() {
        let mut view = cluster();
        view.nodes[0].is_draining = true;
        view.nodes[1].serving.is_stopping = true;
        let risk = QuorumRisk::NoMajority { shard: 0, voters: 5, remaining: 2 };
        assert_eq!(check_stoppable(&view, "c"), Err(risk));
    }

    #[test]
    fn slow_node_counts_for_a_quorum_unless_its_disk_is_very_slow() {
        let mut view = cluster();
        view.nodes[4].slowness = Some("it is in a distant zone".to_owned());
        assert_eq!(check_stoppable(&view, "c"), Ok(()));

        view.nodes[4].has_very_slow_disk = true;
        let risk = QuorumRisk::NoMajority { shard: 1, voters: 3, remaining: 1 };
        assert_eq!(["c", "e"].map(|name| check_stoppable(&view, name)), [Err(risk), Ok(())]);
    }

    #[test]
    fn no_member_of_a_shard_that_changes_its_voters_can_stop() {
        let mut view = cluster();
        let members = &mut view.shards[0].members;
        members.extend(voters("b"));
        members[0].is_voter = false;
        members.iter_mut().for_each(|member| member.is_changing_voters = true);
        let risk = Err(QuorumRisk::ChangingVoters(1));
        assert_eq!(["a", "b", "c"].map(|name| check_stoppable(&view, name)), [Ok(()), risk, risk]);
    }

    #[test]
    fn node_that_has_lost_a_replica_lacks_its_data() {
        let mut view = cluster();
        assert_eq!(check_replicas(&view, "c"), Ok(()));
        view.nodes[2].replicas[0].members.clear();
        assert!(check_replicas(&view, "c").is_err_and(|reason| reason.contains("shard 1")));
        // The new replica of "a" has caught up, but the former one still has the vote.
        view.members[0].is_in_sync = false;
        assert!(check_replicas(&view, "a").is_err_and(|reason| reason.contains("shard 0")));
    }

    #[test]
    fn new_disk_that_fetches_records_does_not_count_while_the_leader_trusts_the_old_one() {
        let mut view = cluster();
        let catch_up = CatchUp { remaining_bytes: 1, remaining_ms: None, blocks_shard: false };
        view.nodes[2].replicas[0].catch_up = Some(catch_up);
        assert!(check_replicas(&view, "c").is_err_and(|reason| reason.contains("shard 1")));
        let risk = QuorumRisk::NoMajority { shard: 1, voters: 3, remaining: 1 };
        assert_eq!(check_stoppable(&view, "d"), Err(risk));
    }

    #[test]
    fn zone_with_two_of_three_voters_is_critical() {
        let mut view = cluster();
        assert!(critical_zones(&view).is_empty());
        view.nodes.iter_mut().zip("xxyyz".chars()).for_each(|(node, zone)| node.zone = zone.into());
        assert_eq!(critical_zones(&view), ["y"]);
    }

    #[test]
    fn remaining_zones_are_critical_while_one_is_offline() {
        let mut view = cluster();
        view.nodes.iter_mut().zip("xyxyz".chars()).for_each(|(node, zone)| node.zone = zone.into());
        assert!(critical_zones(&view).is_empty());
        view.nodes[4].is_online = false;
        assert_eq!(critical_zones(&view), ["x", "y"]);
    }

    #[test]
    fn link_to_the_leader_of_shard_0_outweighs_the_others() {
        let mut view = cluster();
        view.nodes[0].unreachable = vec!["c".to_owned()];
        view.nodes[3].unreachable = vec!["b".to_owned(), "e".to_owned()];
        let [c, d, e] = ["c", "d", "e"].map(|name| Isolation::of(&view, name));
        assert!(e < d && d < c, "{c:?} {d:?} {e:?}");
    }
}
