//! What a leader knows of the disks of its followers, and how it treats a full one (ADR 168).
//!
//! Entries with data would use up the reserve with which a full follower frees its disk, and the
//! entry that deletes data cannot overtake them. The leader therefore withholds them, unless the
//! quorum needs that follower. It sends a snapshot instead, from which the follower learns what has
//! been deleted.

use std::collections::BTreeMap;

use crate::status::CatchUpProgress;
use crate::transport::NodeId;

/// A full follower that lacks more committed entries gets no data even if the quorum needs it. A
/// snapshot brings it back without using its reserve.
const FULL_LAG_MAX: u64 = 32;
/// The rounds of housekeeping before the first snapshot, and the most between two.
const FIRST_SNAPSHOT_ROUNDS: u32 = 4;
const SNAPSHOT_ROUNDS_MAX: u32 = 64;
/// The rounds start again when the leader's files have shrunk by this fraction since the last snapshot.
const FREED_DIVISOR: u64 = 32;

/// The condition of a follower, which it adds to its answers.
#[derive(Clone, Copy, Debug, wire::Wire)]
pub(crate) struct Report {
    pub(crate) is_full: bool,
    /// The indexes of its last entry and of the last applied one.
    pub(crate) last: Option<u64>,
    pub(crate) applied: Option<u64>,
    /// `None` if it has all records. It was determined after `applied`.
    pub(crate) catch_up: Option<CatchUpProgress>,
}

#[derive(Debug)]
struct Follower {
    report: Report,
    /// `true` from withheld entries until the next snapshot, or until the disk has space.
    is_withheld: bool,
    waited_rounds: u32,
    snapshot_rounds: u32,
    /// The size of the leader's files at the last snapshot, or 0 before the first one.
    leader_bytes: u64,
}

impl Follower {
    fn new(report: Report) -> Self {
        Self {
            report,
            is_withheld: false,
            waited_rounds: 0,
            snapshot_rounds: FIRST_SNAPSHOT_ROUNDS,
            leader_bytes: 0,
        }
    }
}

/// The followers that have answered this node.
#[derive(Debug, Default)]
pub(crate) struct Followers {
    by_id: BTreeMap<NodeId, Follower>,
    /// `true` if full disks leave too few responding voters for a quorum.
    pub(crate) is_quorum_full: bool,
}

impl Followers {
    pub(crate) fn report(&self, id: NodeId) -> Option<Report> {
        self.by_id.get(&id).map(|follower| follower.report)
    }

    pub(crate) fn record(&mut self, id: NodeId, mut report: Report) {
        let follower = self.by_id.entry(id).or_insert_with(|| Follower::new(report));
        // A heartbeat from before a snapshot can arrive after it, and would hide the missing records.
        if report.applied < follower.report.applied {
            report.applied = follower.report.applied;
            report.catch_up = follower.report.catch_up.or(report.catch_up);
        }
        if report.is_full {
            follower.report = report;
        } else {
            *follower = Follower::new(report);
        }
    }

    /// Returns `false` if a follower that lacks `lag` committed entries must get no data.
    pub(crate) fn takes_data(&self, id: NodeId, lag: u64) -> bool {
        let is_full = self.report(id).is_some_and(|report| report.is_full);
        !is_full || (self.is_quorum_full && lag <= FULL_LAG_MAX)
    }

    pub(crate) fn on_withheld(&mut self, id: NodeId) {
        if let Some(follower) = self.by_id.get_mut(&id) {
            follower.is_withheld = follower.report.is_full;
        }
    }

    /// Ends a round, and forgets the followers that are no members. Returns the index up to which
    /// the log must be purged, so that the followers whose turn has come get a snapshot.
    pub(crate) fn end_round(
        &mut self,
        is_member: impl Fn(NodeId) -> bool,
        leader_bytes: impl Fn() -> u64,
    ) -> Option<u64> {
        self.by_id.retain(|id, _| is_member(*id));
        let mut purge_index = None;
        for follower in self.by_id.values_mut().filter(|follower| follower.is_withheld) {
            let bytes = leader_bytes();
            if bytes + bytes / FREED_DIVISOR < follower.leader_bytes {
                follower.snapshot_rounds = FIRST_SNAPSHOT_ROUNDS;
            }

            follower.waited_rounds += 1;
            // Nothing is committed while a full quorum waits, so a pause would spare nothing.
            if follower.waited_rounds >= follower.snapshot_rounds || self.is_quorum_full {
                follower.is_withheld = false;
                follower.waited_rounds = 0;
                follower.leader_bytes = bytes;
                follower.snapshot_rounds = SNAPSHOT_ROUNDS_MAX.min(follower.snapshot_rounds * 2);
                purge_index = purge_index.max(follower.report.last.map(|last| last + 1));
            }
        }
        purge_index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL: Report = Report { is_full: true, last: Some(9), applied: Some(9), catch_up: None };

    #[test]
    fn full_follower_takes_data_only_if_the_quorum_needs_it_and_it_is_not_far_behind() {
        let mut followers = Followers::default();
        followers.record(1, FULL);
        assert!(!followers.takes_data(1, 0) && followers.takes_data(2, 1_000));
        followers.is_quorum_full = true;
        assert!(
            followers.takes_data(1, FULL_LAG_MAX) && !followers.takes_data(1, FULL_LAG_MAX + 1)
        );
    }

    #[test]
    fn withheld_follower_gets_snapshots_at_growing_intervals_and_after_a_deletion() {
        let mut followers = Followers::default();
        followers.record(1, FULL);
        let is_due = |round: &u32| {
            followers.on_withheld(1);
            let index = followers.end_round(|_| true, || if *round < 200 { 1_000 } else { 900 });
            index.inspect(|index| assert_eq!(*index, 10)).is_some()
        };
        assert_eq!(
            (1..220).filter(is_due).collect::<Vec<_>>(),
            [4, 12, 28, 60, 124, 188, 200, 208]
        );
    }

    #[test]
    fn late_heartbeat_does_not_hide_missing_records() {
        let catch_up = Some(CatchUpProgress { remaining_bytes: 5, remaining_ms: None });
        let mut followers = Followers::default();
        followers.record(1, Report { applied: Some(50), catch_up, ..FULL });
        followers.record(1, FULL);
        assert_eq!(followers.report(1).unwrap().catch_up, catch_up);

        followers.record(1, Report { applied: Some(50), ..FULL });
        assert_eq!(followers.report(1).unwrap().catch_up, None);
    }
}
