//! The progress of a replica that fetches missing records, as its own node reports it (ADR 168).
//!
//! The leader of the shard knows it too, but the operator also needs it while there is no leader.

use std::time::Duration;

use consensus::{MemberStatus, NodeId, ShardStatus};
use wire::Wire;

/// The progress of a replica that lacks records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub struct CatchUp {
    /// The size of the missing records before compression.
    pub remaining_bytes: u64,
    /// The expected time until the replica has them, or `None` without recent progress.
    pub remaining_ms: Option<u64>,
    /// `true` if a quorum has elected this replica, which starts no epoch until it has the records.
    pub blocks_shard: bool,
}

impl CatchUp {
    /// Describes the replica `own` from its status, unless it has all records. A voter that has
    /// answered within `lease` counts for its quorum.
    pub(crate) fn of(
        status: &ShardStatus,
        own: NodeId,
        epoch: Option<u64>,
        lease: Duration,
    ) -> Option<Self> {
        let progress = status.member(own)?.catch_up?;

        // A Raft leader keeps its role after it has lost its quorum.
        let answers = |member: &&MemberStatus| member.silence.is_some_and(|it| it < lease);
        let answering = status.members.iter().filter(|member| member.is_voter).filter(answers);
        let has_quorum = answering.count() * 2 > status.voters().len();

        Some(Self {
            remaining_bytes: progress.remaining_bytes,
            remaining_ms: progress.remaining_ms,
            blocks_shard: status.leader == Some(own) && has_quorum && epoch.is_none(),
        })
    }
}

#[cfg(test)]
mod tests {
    use consensus::CatchUpProgress;

    use super::*;
    use crate::state::member_of;
    use crate::view::NodeView;

    const LEASE: Duration = Duration::from_secs(1);

    /// Three voters, of which 1 is elected and incomplete, and 3 is offline.
    fn status(silence_of_second: Duration) -> ShardStatus {
        let voter = |(id, silence)| MemberStatus {
            id,
            member: member_of(&NodeView::default()),
            is_voter: true,
            matched: None,
            silence,
            is_in_sync: false,
            is_full: false,
            catch_up: (id == 1)
                .then_some(CatchUpProgress { remaining_bytes: 5, remaining_ms: None }),
        };
        let silences = [(1, Some(Duration::ZERO)), (2, Some(silence_of_second)), (3, None)];
        ShardStatus { leader: Some(1), members: silences.map(voter).into(), ..<_>::default() }
    }

    #[test]
    fn only_an_elected_replica_with_a_quorum_and_without_an_epoch_blocks_its_shard() {
        let blocks = |status, epoch| CatchUp::of(&status, 1, epoch, LEASE).unwrap().blocks_shard;
        assert!(blocks(status(Duration::ZERO), None));
        assert!(!blocks(status(Duration::ZERO), Some(7)));
        assert!(!blocks(status(LEASE), None));
        assert!(!blocks(ShardStatus { leader: Some(2), ..status(Duration::ZERO) }, None));
    }
}
