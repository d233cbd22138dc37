//! The changes of the members that the leader makes by itself.
//!
//! An empty replica joins as a learner and can vote once it has caught up. If its node was a voter under
//! another id, it has lost its data, and takes over that vote. The votes of shard 0 are spread over
//! the zones. A lost node gives up its vote there, but stays a learner until an operator removes it.
//!
//! A lease is two election timeouts: the time for which a leader works without hearing a quorum.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consensus::{Member, MemberStatus, NodeId, ShardStatus};

use crate::message::Report;
use crate::removal::is_removed;
use crate::state::{NodeState, lock, member_of};
use crate::view::{ClusterView, NodeView};
use crate::zones::{SAFE_VOTERS, choose_voters, default_voters};

/// The largest number of replicas. The leader sends every entry to each of them.
pub(crate) const REPLICAS_MAX: usize = 16;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    AddOrUpdate(NodeId, Member),
    SetVoters(BTreeSet<NodeId>),
    Remove(NodeId),
}

/// Returns the next change of the Raft membership that a reporting node needs, if any. Over several
/// calls, a node is added as a learner, becomes a voter, and has its former replica removed.
pub(crate) fn next_step(status: &ShardStatus, report: &Report) -> Option<Step> {
    let node = &report.node;
    // A node without storage has no replica id, and never becomes a member.
    let id = report.node.id?;
    let Some(member) = status.member(id) else {
        let may_join = report.wants_to_join && status.members.len() < REPLICAS_MAX;
        return may_join.then(|| Step::AddOrUpdate(id, member_of(node)));
    };
    if member.member != member_of(node) {
        return Some(Step::AddOrUpdate(id, member_of(node)));
    }

    // A node that has lost its data is still a member under the id of its former replica. Remove
    // that member once it has no vote.
    let is_former = |other: &&MemberStatus| other.id != id && other.member.name == node.name;
    let former = status.members.iter().find(is_former);
    if let Some(former) = former.filter(|former| !former.is_voter) {
        return Some(Step::Remove(former.id));
    }

    let mut voters = status.voters();
    // A node without the meta role must give up its vote.
    if !node.roles.meta {
        let had_vote = voters.remove(&id);
        return had_vote.then_some(Step::SetVoters(voters));
    }

    // Give the replica a vote once it is ready, in place of its former replica if there is one.
    if let Some(former) = former {
        voters.remove(&former.id);
    }
    let may_vote = member.is_in_sync && node.fault.is_none();
    if !may_vote {
        return None;
    }

    let is_new_voter = voters.insert(id);
    if is_new_voter || former.is_some() { Some(Step::SetVoters(voters)) } else { None }
}

/// Returns the replicas that should vote in shard 0. The others stay learners.
pub(crate) fn wanted_voters(
    status: &ShardStatus,
    view: &ClusterView,
    leader: NodeId,
    replication_factor: Option<usize>,
) -> BTreeSet<NodeId> {
    let is_lost = |replica: &MemberStatus| {
        let name = &replica.member.name;
        view.node(name).is_some_and(|node| node.is_lost)
            || view.members.iter().any(|member| member.is_lost && member.node == *name)
    };
    let mut candidates: Vec<_> =
        status.members.iter().filter(|member| can_vote(member, status, view)).collect();

    // The preferred candidates come first, because `false` sorts before `true`.
    candidates.sort_by_key(|member| {
        (member.id != leader, is_lost(member), !member.is_voter, !member.is_in_sync)
    });
    // Two voters are no safer than three of which one is lost.
    let working_count = candidates.iter().filter(|member| !is_lost(member)).count();
    candidates.truncate(working_count.max(SAFE_VOTERS));

    let zones: Vec<&str> = candidates.iter().map(|candidate| &*candidate.member.zone).collect();
    let limit = replication_factor.unwrap_or_else(|| default_voters(candidates.len()));
    choose_voters(&zones, limit).into_iter().map(|index| candidates[index].id).collect()
}

/// Returns `true` if a voter of shard 0 can keep its vote, or if a learner can get one.
fn can_vote(member: &MemberStatus, status: &ShardStatus, view: &ClusterView) -> bool {
    let node = view.node(&member.member.name);
    if member.is_voter {
        return node.is_none_or(|node| node.roles.meta);
    }

    let is_able = |node: &NodeView| {
        node.id == Some(member.id) && node.roles.meta && node.is_online && node.fault.is_none()
    };
    member.is_in_sync && node.is_some_and(is_able) && !has_vote(status, &member.member.name)
}

fn has_vote(status: &ShardStatus, name: &str) -> bool {
    status.members.iter().any(|member| member.is_voter && member.member.name == name)
}

/// Returns the possible changes of shard 0, each with its description for the log.
fn meta_steps(state: &NodeState, status: &ShardStatus, own_id: NodeId) -> Vec<(String, Step)> {
    let step_for_report = |report: &Report| {
        let name = &report.node.name;
        let step = next_step(status, report)?;
        let action = match step {
            Step::AddOrUpdate(id, _) if is_removed(state, id) => return None,
            Step::AddOrUpdate(..) => "registered",
            Step::SetVoters(_) if has_vote(status, name) => "changed the vote of",
            // Skip a step that gives a node its first vote. `wanted_voters` below decides that,
            // because it considers the zones of all nodes.
            Step::SetVoters(_) => return None,
            Step::Remove(_) => "removed the former replica of",
        };
        Some((format!("{action} node \"{name}\""), step))
    };

    let mut steps: Vec<_> =
        lock(&state.registry).online(Instant::now()).filter_map(step_for_report).collect();

    let voters = wanted_voters(status, &state.current_view(), own_id, state.replication_factor);
    if voters != status.voters() {
        let names = voters.iter().filter_map(|id| Some(&*status.member(*id)?.member.name));
        let action = format!("changed the voters to {}", Vec::from_iter(names).join(", "));
        steps.push((action, Step::SetVoters(voters)));
    }
    steps
}

/// Returns `true` if most voters answer this leader, but have not reported to it for `timeout`. They
/// are running then, but cannot connect to it.
fn is_unreachable(status: &ShardStatus, view: &ClusterView, timeout: Duration) -> bool {
    let is_silent = |voter: &&MemberStatus| {
        let node = view.node(&voter.member.name);
        voter.is_in_sync && node.is_some_and(|it| Duration::from_millis(it.silent_ms) >= timeout)
    };
    let voters = || status.members.iter().filter(|member| member.is_voter);
    voters().filter(is_silent).count() * 2 > voters().count()
}

/// Returns the voters to which this leader can hand over, the best one first.
pub(crate) fn successors<'a>(
    status: &'a ShardStatus,
    view: &ClusterView,
    own: NodeId,
) -> Vec<&'a MemberStatus> {
    let is_going_offline =
        |id| view.nodes.iter().any(|node| node.id == Some(id) && node.is_going_offline());
    let can_lead = |member: &&MemberStatus| {
        member.id != own && member.is_voter && member.is_in_sync && !member.is_full
    };
    let mut voters: Vec<_> = status.members.iter().filter(can_lead).collect();
    voters.retain(|member| !is_going_offline(member.id));
    voters.sort_by_key(|voter| {
        (
            !voter.member.is_engine,
            view.is_slow(&voter.member.name),
            std::cmp::Reverse(voter.matched),
        )
    });
    voters
}

/// Changes the members of shard 0, one step per round, while this node leads it. It hands the
/// leadership over instead if this node is draining or slow, or if most voters have been unable to
/// connect to it for two leases.
pub(crate) async fn run(state: Arc<NodeState>) {
    let lease = state.timing.lease();
    let mut reachable_at = Instant::now();
    loop {
        state.pause(state.timing.retry() * 2).await;
        if let Some(shard) = &state.shard {
            shard.set_node_slow(state.current_view().is_slow(&state.own.name));
        }

        let Some(shard) = state.leading_shard() else {
            reachable_at = Instant::now();
            continue;
        };

        let _changing = state.changing.lock().await;
        let status = shard.status();
        let view = state.current_view();
        if !is_unreachable(&status, &view, lease) {
            reachable_at = Instant::now();
        }

        let is_cut_off = reachable_at.elapsed() >= lease * 2;
        let should_hand_over = is_cut_off || *state.is_draining.borrow();
        if should_hand_over && let Some(best) = best_successor(&state, &status, &view, shard.id()) {
            if is_cut_off {
                tracing::warn!(
                    to = best.member.name,
                    "transferring the leadership: most voters cannot connect to this node; \
                         check its cluster port"
                );
            }
            // After a failure, a later round tries again.
            let _ = shard.transfer_leadership(best.id).await;
            reachable_at = Instant::now();
        } else if let Some(slowness) = &status.slowness
            && let Some(faster) = faster_successor(&state, &status, &view, shard.id())
        {
            tracing::warn!(
                to = faster.member.name,
                "transferring the leadership, because this node is slow: {slowness}"
            );
            // After a failure, a later round tries again.
            let _ = shard.transfer_leadership(faster.id).await;
        } else {
            change_members(&state, shard, &status).await;
        }
    }
}

/// Returns the member that should lead instead of this node. A node with the engine role never
/// chooses one without it, because that one would hand the leadership back.
fn best_successor<'a>(
    state: &NodeState,
    status: &'a ShardStatus,
    view: &ClusterView,
    own: NodeId,
) -> Option<&'a MemberStatus> {
    let best = successors(status, view, own).first().copied();
    best.filter(|best| best.member.is_engine || !state.own.roles.engine)
}

/// Like [`best_successor`], among the voters that are faster than this slow leader.
fn faster_successor<'a>(
    state: &NodeState,
    status: &'a ShardStatus,
    view: &ClusterView,
    own: NodeId,
) -> Option<&'a MemberStatus> {
    let mut able = successors(status, view, own);
    able.retain(|voter| voter.member.is_engine || !state.own.roles.engine);
    status.faster_voters.iter().find_map(|id| able.iter().copied().find(|voter| voter.id == *id))
}

/// Makes the first necessary change of the members that the shard does not refuse.
async fn change_members(state: &NodeState, shard: &consensus::Shard, status: &ShardStatus) {
    for (action, step) in meta_steps(state, status, shard.id()) {
        let changed = match step {
            Step::AddOrUpdate(id, member) => shard.add_learner(id, member).await,
            Step::SetVoters(voters) => shard.set_voters(voters).await,
            Step::Remove(id) => shard.remove(id).await,
        };
        match changed {
            Ok(()) => tracing::info!("{action}"),
            Err(consensus::ShardError::Refused(_)) => continue,
            Err(error) => tracing::warn!(%error, "failed to change the members"),
        }
        // Stop here, because the other steps assume the members before this change.
        break;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::Roles;

    fn report(name: &str, id: NodeId, wants_to_join: bool) -> Report {
        let roles = Roles { broker: true, meta: true, engine: true };
        let node = NodeView { name: name.to_owned(), id: Some(id), roles, ..NodeView::default() };
        Report { node, wants_to_join }
    }

    /// Takes the name, the id, and whether the member votes and is in sync.
    fn status(members: &[(&str, NodeId, bool, bool)]) -> ShardStatus {
        let member =
            |&(name, id, is_voter, is_in_sync): &(&str, NodeId, bool, bool)| MemberStatus {
                id,
                member: member_of(&report(name, id, false).node),
                is_voter,
                matched: None,
                silence: None,
                is_in_sync,
                is_full: false,
                catch_up: None,
            };
        ShardStatus { members: members.iter().map(member).collect(), ..ShardStatus::default() }
    }

    #[test]
    fn lost_node_gives_up_its_vote_only_if_three_voters_remain() {
        let members = [
            ("a", 1, true, true),
            ("b", 2, true, true),
            ("c", 3, true, false),
            ("d", 4, true, true),
        ];
        let wanted = |count: usize| {
            let node = |&(name, id, _, is_online): &(&str, NodeId, bool, bool)| NodeView {
                is_online,
                is_lost: !is_online,
                ..report(name, id, false).node
            };
            let view = ClusterView { nodes: members.iter().map(node).collect(), ..<_>::default() };
            Vec::from_iter(wanted_voters(&status(&members[..count]), &view, 1, None))
        };
        assert_eq!([wanted(3), wanted(4)], [[1, 2, 3], [1, 2, 4]]);
    }

    #[test]
    fn number_of_voters_follows_the_nodes_unless_it_is_configured() {
        let numbered = (1..).zip(["a", "b", "c", "d", "e", "f"]);
        let members: Vec<_> = numbered.map(|(id, name)| (name, id, id <= 3, true)).collect();
        let mut view = ClusterView::default();
        for &(name, id, ..) in &members {
            view.nodes.push(NodeView { is_online: true, ..report(name, id, false).node });
        }

        let cases = [(4, None, 3), (5, None, 5), (6, None, 5), (6, Some(3), 3), (4, Some(5), 4)];
        for (nodes, configured, expected) in cases {
            let voters = wanted_voters(&status(&members[..nodes]), &view, 1, configured);
            assert_eq!(voters, BTreeSet::from_iter(1..=expected), "{nodes} {configured:?}");
        }
    }

    #[test]
    fn only_an_empty_replica_joins() {
        let status = status(&[("a", 1, true, true)]);
        assert!(matches!(next_step(&status, &report("b", 2, true)), Some(Step::AddOrUpdate(2, _))));
        assert_eq!(next_step(&status, &report("b", 2, false)), None);
    }

    #[test]
    fn wiped_node_takes_over_its_vote_after_catching_up() {
        let step = |old_votes, new_votes, is_in_sync| {
            let members =
                [("a", 1, true, true), ("b", 2, old_votes, false), ("b", 3, new_votes, is_in_sync)];
            next_step(&status(&members), &report("b", 3, false))
        };
        assert_eq!(step(true, false, false), None);
        assert_eq!(step(true, false, true), Some(Step::SetVoters([1, 3].into())));
        assert_eq!(step(false, true, true), Some(Step::Remove(2)));
    }
}
