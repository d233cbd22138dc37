//! The entries that replicas have applied, in a form that shows whether they can be in one log.

use std::sync::Arc;

use storage::replica::{EntryId, Replica, ReplicaState};

use crate::raft_types::{LogId, log_id};

/// The entries that a replica has applied.
#[derive(Clone, Debug, Default, wire::Wire)]
pub(crate) struct History {
    applied: Option<EntryId>,
    /// The first entry of each of the most recent leaders, oldest first.
    leaders: Arc<[EntryId]>,
}

impl History {
    pub(crate) fn of(replica: &dyn Replica) -> Self {
        let ReplicaState { applied, leaders, .. } = replica.state();
        Self { applied, leaders }
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.applied.map(log_id)
    }

    /// Returns the first entry of each of the most recent leaders, newest first.
    pub(crate) fn leaders(&self) -> impl Iterator<Item = LogId> {
        self.leaders.iter().rev().copied().map(log_id)
    }

    /// Returns `true` if an entry is known to be one of the applied ones.
    pub(crate) fn contains(&self, id: LogId) -> bool {
        let first = self.leaders().find(|first| first.index <= id.index);
        self.applied.is_some_and(|applied| id.index <= applied.index)
            && first.is_some_and(|first| first.leader_id == id.leader_id)
    }

    /// Returns `true` if no log can contain both the applied entries and this one.
    pub(crate) fn contradicts(&self, id: LogId) -> bool {
        let Some(applied) = self.last() else { return false };
        if id.index > applied.index {
            return id.leader_id < applied.leader_id;
        }
        let first = self.leaders().find(|first| first.index <= id.index);
        first.is_some_and(|first| first.leader_id != id.leader_id)
    }

    pub(crate) fn diverges_from(&self, other: &Self) -> bool {
        other.last().is_some_and(|id| self.contradicts(id))
            || self.last().is_some_and(|id| other.contradicts(id))
    }
}

/// What the other replicas have told this one since its start.
#[derive(Debug, Default)]
pub(crate) struct PeerHistory {
    /// The history with the latest applied entry.
    newest: History,
    /// An entry that this replica once had and has forgotten, and the node that knows this.
    pub(crate) forgotten: Option<(LogId, String)>,
}

impl PeerHistory {
    /// Adds a history unless it diverges, and returns the latest entry that is known to be committed.
    pub(crate) fn record(&mut self, own: &History, other: &History) -> Option<LogId> {
        if own.diverges_from(&self.newest) {
            self.newest = History::default();
        }
        if other.last() > self.newest.last() && !own.diverges_from(other) {
            self.newest.clone_from(other);
        }
        self.newest.last()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the term and the index of the first entry of each leader, and the applied index.
    fn history(firsts: &[(u64, u64)], applied: u64) -> History {
        let id = |term, index| EntryId { term, leader: 1, index };
        History {
            applied: firsts.last().map(|(term, _)| id(*term, applied)),
            leaders: firsts.iter().map(|(term, index)| id(*term, *index)).collect(),
        }
    }

    #[test]
    fn prefix_of_a_history_does_not_diverge() {
        let whole = history(&[(1, 0), (2, 50), (3, 80)], 100);
        for prefix in [history(&[], 0), history(&[(1, 0)], 49), history(&[(2, 60)], 70)] {
            assert!(!whole.diverges_from(&prefix) && !prefix.diverges_from(&whole));
        }
    }

    #[test]
    fn history_contains_only_the_applied_entries_whose_leader_it_knows() {
        let known = history(&[(2, 50), (3, 80)], 100);
        let contains = |(term, index)| known.contains(log_id(EntryId { term, leader: 1, index }));
        let entries = [(2, 79), (3, 100), (2, 80), (3, 101), (1, 49)];
        assert_eq!(entries.map(contains), [true, true, false, false, false]);
    }

    #[test]
    fn other_leader_at_an_applied_index_diverges() {
        let survivor = history(&[(1, 0), (5, 40)], 60);
        for fork in [history(&[(1, 0), (2, 30)], 35), history(&[(1, 0), (6, 30), (7, 90)], 100)] {
            assert!(survivor.diverges_from(&fork) && fork.diverges_from(&survivor));
        }
    }
}
