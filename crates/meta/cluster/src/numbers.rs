//! The numbers of the nodes, which Kafka clients see as broker ids.
//!
//! A node keeps its number while the cluster lists it, and afterwards until a new node needs it.

use std::collections::{BTreeMap, BTreeSet};

use wire::Wire;

use crate::view::NodeView;

/// The first number of the nodes without the `broker` role, which leaves the lowest ones to brokers.
const FIRST_WITHOUT_CLIENTS: i32 = 101;
/// The size of the usual cluster, whose nodes can join in any order.
const USUAL_NODES: i32 = 3;

/// The committed numbers with the names of their nodes, in the order of the numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub(crate) struct NodeNumbers {
    entries: Vec<(i32, String)>,
}

impl NodeNumbers {
    /// Gives each node its committed number. A new broker gets the number at the end of its name if
    /// that is free and fits the size of the cluster, and any other node gets the lowest free one.
    pub(crate) fn assign(&self, nodes: &mut [NodeView]) {
        let known: BTreeMap<&str, i32> =
            self.entries.iter().map(|(number, name)| (name.as_str(), *number)).collect();
        for node in &mut *nodes {
            node.number = known.get(node.name.as_str()).copied().unwrap_or(0);
        }

        let mut taken: BTreeSet<i32> = nodes.iter().map(|node| node.number).collect();
        let fitting = 1..=i32::try_from(nodes.len()).unwrap_or(i32::MAX).max(USUAL_NODES);
        for node in nodes.iter_mut().filter(|node| node.number == 0) {
            let digits = node.name.rsplit(|one: char| !one.is_ascii_digit()).next();
            let named = digits.and_then(|digits| digits.parse::<i32>().ok());
            let named = named.filter(|number| node.roles.broker && fitting.contains(number));

            let first = if node.roles.broker { 1 } else { FIRST_WITHOUT_CLIENTS };
            let mut candidates = named.into_iter().chain(first..i32::MAX);
            node.number = candidates.find(|number| taken.insert(*number)).unwrap_or(i32::MAX);
        }
    }

    /// Keeps the numbers that [`Self::assign`] has given to these nodes.
    pub(crate) fn record(&mut self, nodes: &[NodeView]) {
        let listed: BTreeSet<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        let absent = self.entries.drain(..).filter(|(_, name)| !listed.contains(name.as_str()));
        let mut all: BTreeMap<i32, String> = absent.collect();
        all.extend(nodes.iter().map(|node| (node.number, node.name.clone())));
        self.entries = all.into_iter().collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(numbers: &mut NodeNumbers, names: &[&str]) -> Vec<i32> {
        let mut nodes = vec![NodeView::default(); names.len()];
        for (node, name) in nodes.iter_mut().zip(names) {
            node.name = (*name).to_owned();
            node.roles.broker = !name.starts_with("meta");
        }
        numbers.assign(&mut nodes);
        numbers.record(&nodes);
        nodes.iter().map(|node| node.number).collect()
    }

    #[test]
    fn three_brokers_get_one_to_three_with_any_names() {
        for names in [["a", "b", "c"], ["mq-0", "mq-1", "mq-2"], ["a1", "b1", "ip-10-0-0-57"]] {
            assert_eq!(list(&mut NodeNumbers::default(), &names), [1, 2, 3]);
        }
    }

    #[test]
    fn number_follows_the_name_when_brokers_join_out_of_order() {
        let numbers = &mut NodeNumbers::default();
        assert_eq!(list(numbers, &["meta1", "node3"]), [101, 3]);
        assert_eq!(list(numbers, &["meta1", "node1", "node2", "node3"]), [101, 1, 2, 3]);
    }

    #[test]
    fn absent_node_keeps_its_number_until_a_new_node_needs_it() {
        let numbers = &mut NodeNumbers::default();
        list(numbers, &["a", "b", "c"]);
        assert_eq!(list(numbers, &["c"]), [3]);
        assert_eq!(list(numbers, &["b", "c"]), [2, 3]);
        assert_eq!(list(numbers, &["b", "c", "d"]), [2, 3, 1]);
        assert_eq!(list(numbers, &["a", "b", "c", "d"]), [4, 2, 3, 1]);
    }
}
