//! Determines the time between the last group of a shard and its next epoch (ADR 65).
//!
//! Each voter measures that time with its own clock. After a restart, this depends on its system
//! clock, which can be wrong. The shard counts the largest value that a majority has reached, so a
//! minority cannot make data expire early. A voter that does not answer counts as having measured
//! nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::Instant;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use storage::replica::ReplicaClocks;

use crate::client::{Client, Target};
use crate::local::Local;
use crate::message::{Request, Response};
use crate::raft_types::Runtime;
use crate::state_machine::Raft;
use crate::transport::{Channel, NodeId, Transport};

/// The difference between measurements that is not worth waiting for further voters.
const TOLERANCE_MS: i64 = 1_000;
/// The pause before a voter that has not applied the last group is asked again.
const APPLY_POLL: Duration = Duration::from_millis(5);

/// Answers [`Request::Elapsed`].
pub(crate) fn answer(local: &Local) -> Response {
    let ReplicaClocks { last_group_ms, elapsed_ms, .. } = local.replica.clocks();
    Response::Elapsed { last_group_ms, elapsed_ms }
}

/// Measures the milliseconds since the shard's last group of writes. It asks each voter how much
/// time has passed, and takes the value that a quorum has reached. Returns `None` once `is_leading`
/// returns `false`. This node must have applied the entry that starts its epoch.
pub(crate) async fn measure<C: Runtime>(
    raft: &Raft<C>,
    local: &Local,
    transport: &Arc<dyn Transport>,
    is_leading: impl Fn() -> bool + Send,
) -> Option<i64> {
    let membership = raft.metrics().borrow_watched().membership_config.clone();
    let voter_sets = membership.get_joint_config();
    let own_clocks = local.replica.clocks();
    let started = C::now();

    let mut pending_answers = FuturesUnordered::new();
    for (id, member) in membership.nodes() {
        if *id != local.id && voter_sets.iter().any(|set| set.contains(id)) {
            pending_answers.push(ask::<C>(
                Target::new(local, transport, *id, member),
                own_clocks.last_group_ms,
            ));
        }
    }

    // The answers arrive at different times, so convert each to its value at `started`.
    let mut elapsed_by_voter = BTreeMap::from([(local.id, own_clocks.elapsed_ms)]);
    while is_leading() {
        if let Some(quorum_ms) = reached_by_quorum(voter_sets, &elapsed_by_voter) {
            // Stop early if no known value is much above the result. The missing voters are a
            // minority, so they cannot raise the result above the largest known value.
            let is_settled = elapsed_by_voter.values().all(|ms| *ms <= quorum_ms + TOLERANCE_MS);
            if is_settled || pending_answers.is_empty() || started.elapsed() >= local.timing.lease()
            {
                return Some((quorum_ms + millis(started.elapsed())).max(0));
            }
        }

        if let Ok(Some((id, elapsed_ms))) =
            C::timeout(local.timing.retry(), pending_answers.next()).await
        {
            elapsed_by_voter.insert(id, elapsed_ms - millis(started.elapsed()));
        }
    }
    None
}

/// Asks a voter until it answers with the time since the group that has this clock.
///
/// The time since an earlier group can include a downtime that the shard has not counted then.
async fn ask<C: Runtime>(target: Target, group_ms: i64) -> (NodeId, i64) {
    let client = Client::new::<C>(target.clone(), Channel::Control);
    loop {
        let pause = match client.call(Request::Elapsed).await {
            Ok(Response::Elapsed { last_group_ms, elapsed_ms }) if last_group_ms == group_ms => {
                return (target.id, elapsed_ms);
            }
            Ok(_) => APPLY_POLL,
            Err(_) => target.timing.retry(),
        };
        C::sleep(pause).await;
    }
}

/// Returns the largest value that a majority of each set of voters has reached, or `None` if too few
/// of them have answered.
fn reached_by_quorum(voters: &[BTreeSet<NodeId>], measured: &BTreeMap<NodeId, i64>) -> Option<i64> {
    let reached_by_majority = |set: &BTreeSet<NodeId>| {
        let mut values: Vec<_> = set.iter().filter_map(|id| measured.get(id).copied()).collect();
        values.sort_unstable();
        values.into_iter().nth_back(set.len() / 2)
    };
    // `None` is less than every value.
    voters.iter().map(reached_by_majority).min()?
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the result for the voters from 0 on, of which the first ones have answered.
    fn reached(voters: NodeId, answers: &[i64]) -> Option<i64> {
        reached_by_quorum(&[(0..voters).collect()], &(0..).zip(answers.iter().copied()).collect())
    }

    #[test]
    fn minority_neither_extends_nor_shortens_the_downtime() {
        assert_eq!(reached(3, &[900, 5, 5]), Some(5));
        assert_eq!(reached(3, &[0, 900, 900]), Some(900));
        assert_eq!(reached(5, &[900, 900, 5, 5, 5]), Some(5));
        assert_eq!(reached(5, &[0, 0, 900, 900, 900]), Some(900));
    }

    #[test]
    fn silent_voters_count_as_having_measured_nothing() {
        assert_eq!(reached(3, &[900]), None);
        assert_eq!(reached(3, &[900, 5]), Some(5));
        assert_eq!(reached(5, &[900, 900, 5]), Some(5));
    }

    #[test]
    fn change_of_the_voters_needs_a_majority_of_both_sets() {
        let voters = [BTreeSet::from([0, 1, 2]), BTreeSet::from([2, 3, 4])];
        let mut measured = BTreeMap::from([(0, 900), (1, 900), (2, 5)]);
        assert_eq!(reached_by_quorum(&voters, &measured), None);
        measured.insert(3, 5);
        assert_eq!(reached_by_quorum(&voters, &measured), Some(5));
    }
}
