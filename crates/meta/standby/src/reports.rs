//! The progress of the standby nodes, as they report it to the leader of the primary's shard 0.

use std::collections::VecDeque;

use crate::message::{Positions, Report, majority};

struct Progress {
    name: String,
    stored: Positions,
    /// The time of its last usable point, on the clock of this node.
    complete_until_ms: Option<i64>,
}

#[derive(Default)]
pub(crate) struct Reports {
    /// The node that has reported last comes first, so a removed node is eventually dropped.
    nodes: VecDeque<Progress>,
    /// The size of the standby cluster according to the last report.
    node_count: usize,
}

impl Reports {
    pub(crate) fn record(&mut self, report: Report, now_ms: i64) {
        let Report { name, node_count, stored, lag_ms } = report;
        let index = self.nodes.iter().position(|node| node.name == name);
        let previous_ms = index.and_then(|index| self.nodes.remove(index)?.complete_until_ms);
        let complete_until_ms = lag_ms.map(|lag_ms| now_ms.saturating_sub(lag_ms)).or(previous_ms);

        self.node_count = node_count.into();
        self.nodes.push_front(Progress { name, stored, complete_until_ms });
        self.nodes.truncate(self.node_count);
    }

    /// Returns the time up to which a majority has all writes, and so any promotion does.
    pub(crate) fn complete_until_ms(&self) -> Option<i64> {
        let mut times: Vec<_> =
            self.nodes.iter().filter_map(|node| node.complete_until_ms).collect();
        times.sort_unstable();
        times.into_iter().nth_back(majority(self.node_count) - 1)
    }

    /// Returns the number of nodes that are not known to have all writes up to a time.
    pub(crate) fn count_behind(&self, time_ms: i64) -> usize {
        let current = self.nodes.iter().filter(|node| node.complete_until_ms >= Some(time_ms));
        self.node_count - current.count()
    }

    /// Returns the first index of a shard that some node can still need.
    pub(crate) fn needed_index(&self, shard: u16) -> u64 {
        // A node that has not reported to this leader can need any entry.
        if self.nodes.len() < self.node_count {
            return 0;
        }
        let index_of = |node: &Progress| {
            let position = node.stored.iter().find(|(id, _)| *id == shard);
            position.map_or(0, |(_, position)| position.index)
        };
        self.nodes.iter().map(index_of).min().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use storage::replica::EntryId;

    use super::*;

    /// Records the name, the index and the lag of some of three nodes at the time 100.
    fn reports_of(nodes: &[(&str, u64, i64)]) -> Reports {
        let mut reports = Reports::default();
        for &(name, index, lag_ms) in nodes {
            let stored = vec![(1, EntryId { term: 1, leader: 1, index })];
            let name = name.to_owned();
            reports.record(Report { name, node_count: 3, stored, lag_ms: Some(lag_ms) }, 100);
        }
        reports
    }

    #[test]
    fn lag_is_that_of_a_majority() {
        assert_eq!(reports_of(&[("a", 9, 1), ("a", 9, 1)]).complete_until_ms(), None);
        let reports = reports_of(&[("a", 9, 1), ("b", 2, 80), ("c", 8, 3)]);
        assert_eq!(reports.complete_until_ms(), Some(97));
        assert_eq!(reports.count_behind(70), 1);
    }

    #[test]
    fn entries_are_kept_for_the_slowest_node_until_it_is_replaced() {
        let nodes = [("a", 2, 1), ("b", 8, 1), ("c", 9, 1), ("d", 7, 1)];
        assert_eq!([2, 3, 4].map(|count| reports_of(&nodes[..count]).needed_index(1)), [0, 2, 7]);
    }
}
