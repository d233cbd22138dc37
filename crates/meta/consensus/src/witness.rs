//! Proves that the entries which a replica discards were never committed (ADR 116).
//!
//! A replica that has crashed does not know which of its last entries were committed. Raft makes it
//! discard a committed one only if another voter has forgotten that entry, and a voter forgets
//! nothing while it runs. The replica therefore asks for *witnesses*: voters that have been running
//! since the time of the entries, and never had them. It reports a possible loss unless the voters
//! that are no witnesses are too few for a quorum.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::type_config::TypeConfigExt;

use crate::client::{Client, Target, within};
use crate::history::History;
use crate::local::{Local, lock};
use crate::message::{Request, Response, snapshot_meta};
use crate::raft_types::{LogId, Runtime, Vote, log_id};
use crate::transport::{Channel, NodeId, Transport};

/// The number of times that a silent voter is asked.
const ATTEMPTS: u32 = 5;

/// The last entries of a log, from the index `start` to the entry `last`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tail {
    pub(crate) start: u64,
    pub(crate) last: LogId,
}

impl Tail {
    /// Returns the entries of this replica from an index on, if it has any.
    pub(crate) fn from_index(local: &Local, start: u64) -> Option<Self> {
        let last = local.replica.state().last.map(log_id)?;
        (start <= last.index).then_some(Self { start, last })
    }

    /// Returns the entries of this replica in whose place a history has those of a later leader.
    pub(crate) fn replaced_in(local: &Local, history: &History) -> Option<Self> {
        let last = local.replica.state().last.map(log_id)?;
        let later = history.leaders().filter(|first| first.leader_id > last.leader_id);
        Self::from_index(local, later.map(|first| first.index).min()?)
    }

    /// Returns `true` if a log that ends with this entry can contain the first entry of the tail.
    fn can_be_in(&self, end: LogId) -> bool {
        end.leader_id <= self.last.leader_id && end.index >= self.start
    }
}

/// Records the first leader of whose committed entries this replica has had all since its start.
pub(crate) fn observe_leader(local: &Local, leader: Vote, committed: Option<LogId>) {
    // A leader knows what is committed only after it has committed an entry of its own.
    if local.first_leader.get().is_none()
        && committed.is_some_and(|committed| committed.leader_id == leader.leader_id)
        && local.replica.state().last.map(log_id) >= committed
    {
        local.first_leader.get_or_init(|| leader.leader_id);
    }
}

/// Returns `true` if this replica is a witness against the tail that follows the asker's history.
pub(crate) fn is_witness(local: &Local, history: &History, tail: Tail) -> bool {
    let Some(&first) = local.first_leader.get() else { return false };
    // Terms are not compared, because older copies can repeat a term with other entries.
    let has_been_running = first == tail.last.leader_id
        || history.leaders().any(|id| id.leader_id == first)
        || history.leaders().last().is_some_and(|oldest| first < oldest.leader_id);
    let ends = [local.replica.state().last.map(log_id), *lock(&local.last_discarded)];
    has_been_running && !ends.into_iter().flatten().any(|end| tail.can_be_in(end))
}

/// Prepares the check that `tail`, the last entries of this replica's log, was never committed.
/// Call it before the entries are discarded. The returned future asks the other voters for
/// witnesses, which confirm that they never had the entries. With too few, it counts the entries
/// as possibly dropped and logs an error.
pub(crate) fn check_discard<C: Runtime>(
    local: &Arc<Local>,
    transport: &Arc<dyn Transport>,
    tail: Tail,
) -> impl Future<Output = ()> + Send + use<C> {
    let state = local.replica.state();
    // Decoding cannot fail here, because the Raft node has already decoded the same value.
    let stored_membership =
        snapshot_meta(state.applied, state.membership).unwrap_or_default().last_membership;
    let voter_sets = stored_membership.get_joint_config().clone();
    let is_other_voter =
        |id: &NodeId| *id != local.id && voter_sets.iter().any(|set| set.contains(id));
    let others = stored_membership.nodes().filter(|(id, _)| is_other_voter(id));
    let others: Vec<_> =
        others.map(|(id, member)| Target::new(local, transport, *id, member)).collect();
    let history = History::of(&*local.replica);
    let request = Request::Witness { history, start: tail.start, last: tail.last.into() };

    // Remember the end of the tail, so that this replica never claims that it did not have these
    // entries.
    let mut last_discarded = lock(&local.last_discarded);
    *last_discarded = last_discarded.max(Some(tail.last));
    drop(last_discarded);

    let local = local.clone();
    let entries = tail.last.index + 1 - tail.start;
    tracing::info!(
        entries,
        index = tail.start,
        "discarding the last entries, which the leader lacks"
    );

    async move {
        if has_enough_witnesses::<C>(&voter_sets, &others, &request).await {
            return;
        }

        local.possibly_dropped_entries.fetch_add(entries, Ordering::Relaxed);
        tracing::error!(
            entries,
            index = tail.start,
            "this replica has discarded writes that the leader lacks, and too few voters have been \
             running since then to confirm that they were never acknowledged; if a node was started \
             on an older copy of its directory, acknowledged data may have been dropped"
        );
    }
}

/// Asks the other voters, and returns whether their answers rule out that a quorum had the entries.
async fn has_enough_witnesses<C: Runtime>(
    voters: &[BTreeSet<NodeId>],
    others: &[Target],
    request: &Request,
) -> bool {
    let mut witnesses = BTreeSet::new();
    // The candidates are the witnesses, and the voters that have not answered yet.
    let mut candidates: BTreeSet<_> = others.iter().map(|target| target.id).collect();
    let mut answers: FuturesUnordered<_> =
        others.iter().map(|target| ask::<C>(target, request)).collect();

    // Wait for answers only while the candidates could still supply enough witnesses.
    while rules_out_a_quorum(voters, &candidates) {
        if rules_out_a_quorum(voters, &witnesses) {
            return true;
        }
        let Some((id, is_witness)) = answers.next().await else { break };
        if is_witness {
            witnesses.insert(id);
        } else {
            candidates.remove(&id);
        }
    }
    false
}

/// Returns the id of a voter, and `true` if it answers that it is a witness.
async fn ask<C: Runtime>(target: &Target, request: &Request) -> (NodeId, bool) {
    for _ in 0..ATTEMPTS {
        let client = Client::new::<C>(target.clone(), Channel::Control);
        let response = within::<C, _>(target.timing.lease(), client.call(request.clone())).await;
        if let Ok(Response::Witness { is_witness }) = response {
            return (target.id, is_witness);
        }
        C::sleep(target.timing.lease()).await;
    }
    (target.id, false)
}

/// Returns `true` if every quorum contains a witness. A quorum has a majority of each set of voters.
/// There are no sets before a replica has applied its first entries, when it holds no data yet.
fn rules_out_a_quorum(voters: &[BTreeSet<NodeId>], witnesses: &BTreeSet<NodeId>) -> bool {
    voters.is_empty()
        || voters.iter().any(|set| set.intersection(witnesses).count() * 2 >= set.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn witnesses_must_leave_no_majority() {
        for (voters, needed) in [(2, 1), (3, 2), (4, 2), (5, 3)] {
            let voters = [BTreeSet::from_iter(0..voters)];
            assert!(rules_out_a_quorum(&voters, &(0..needed).collect()));
            assert!(!rules_out_a_quorum(&voters, &(1..needed).chain([9]).collect()));
        }
    }
}
