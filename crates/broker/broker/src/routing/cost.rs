//! An upper bound on the work of routing one message, maintained as filters come and go (ADR 37).
//!
//! A subject matches at most one filter of each [`FilterShape`]. The work for any subject is
//! therefore at most the sum, over all shapes, of the walk through the index and of the weight of
//! the heaviest filter. A million filters of the form `devices/N/+` cost as much as one.
//!
//! The weight of an entry is the number of steps that it adds for a matching subject. An entry is
//! free if it has no weight and one lookup finds it.

use std::collections::BTreeMap;
use std::hash::BuildHasher;

use hashbrown::HashMap;
use model::budget::slot_bytes;
use model::filter::{Filter, FilterShape};
use model::subject::SUBJECT_LEVELS_MAX;

/// The bytes of a filter that take as long to compare as one step.
const STEP_BYTES: usize = 512;
/// The memory of a shape, including the first nodes of its maps.
const SHAPE_BYTES: usize = 640;
/// The memory of a filter that has a weight.
const FILTER_BYTES: usize = slot_bytes::<(u64, u64)>();

/// A shape, and the steps of a walk along all filters that have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ShapeKey {
    pattern: FilterShape,
    walk_steps: u64,
}

/// One entry of a filter index. A step is the work of visiting one node of the index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CostEntry<'a> {
    filter: &'a Filter,
    shape: ShapeKey,
    /// The steps that the entry adds for a matching subject.
    weight: u64,
}

impl<'a> CostEntry<'a> {
    /// Creates an entry that costs the walk to its filter, plus `weight` steps if it matches.
    pub(crate) fn routed(filter: &'a Filter, weight: u64) -> Self {
        let shape = filter.shape();
        let compared = if shape.levels() == 0 { 0 } else { filter.memory() / STEP_BYTES };
        let walk = u64::from(shape.levels()) + compared as u64;

        // A level after an inner `#` can be tried at every token. After a second one, any number of
        // filters of the shape can be on the way at once, so each entry pays for its own walk.
        let repeated = walk * SUBJECT_LEVELS_MAX as u64;
        let (walk, weight) = match shape.inner_any_levels() {
            0 => (walk, weight),
            1 => (repeated, weight),
            2.. => (0, weight + repeated),
        };
        Self { filter, shape: ShapeKey { pattern: shape, walk_steps: walk }, weight }
    }

    /// Creates an entry that costs one step if it matches, so that the total counts matches.
    pub(crate) fn counted(filter: &'a Filter) -> Self {
        Self { filter, shape: ShapeKey { pattern: filter.shape(), walk_steps: 0 }, weight: 1 }
    }

    /// Returns `true` for an entry that is found by one lookup and has no weight.
    pub(crate) fn is_free(&self) -> bool {
        self.shape.walk_steps == 0 && self.weight == 0
    }
}

/// The entries of one shape.
#[derive(Debug, Default)]
struct ShapeCost {
    entries: usize,
    /// The total weight of each filter that has any, by the hash of the filter.
    weights: HashMap<u64, u64>,
    /// The number of filters with each total weight.
    counts: BTreeMap<u64, usize>,
}

impl ShapeCost {
    fn heaviest(&self) -> u64 {
        self.counts.last_key_value().map_or(0, |(weight, _)| *weight)
    }

    fn weight(&self, filter: u64) -> u64 {
        self.weights.get(&filter).copied().unwrap_or(0)
    }

    fn set_weight(&mut self, filter: u64, weight: u64) {
        let before = match weight {
            0 => self.weights.remove(&filter),
            1.. => self.weights.insert(filter, weight),
        };

        if let Some(before) = before
            && let Some(count) = self.counts.get_mut(&before)
        {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&before);
            }
        }
        if weight > 0 {
            *self.counts.entry(weight).or_default() += 1;
        }
    }
}

/// The bound for a set of entries.
#[derive(Debug, Default)]
pub(crate) struct MatchCost {
    shapes: HashMap<ShapeKey, ShapeCost>,
    /// The number of filters that have a weight.
    filters: usize,
    total: u64,
}

impl MatchCost {
    /// Returns the bound in steps.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Estimates the heap memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.shapes.len() * SHAPE_BYTES + self.filters * FILTER_BYTES
    }

    /// Returns the steps by which adding an entry raises the bound.
    pub(crate) fn increase(&self, entry: CostEntry<'_>) -> u64 {
        let Some(shape) = self.shapes.get(&entry.shape) else {
            return entry.shape.walk_steps + entry.weight;
        };
        (shape.weight(self.key(entry)) + entry.weight).saturating_sub(shape.heaviest())
    }

    pub(crate) fn add(&mut self, entry: CostEntry<'_>) {
        if entry.is_free() {
            return;
        }
        self.total += self.increase(entry);
        let key = self.key(entry);
        let shape = self.shapes.entry(entry.shape).or_default();
        shape.entries += 1;
        let weight = shape.weight(key);
        if weight == 0 && entry.weight > 0 {
            self.filters += 1;
        }
        shape.set_weight(key, weight + entry.weight);
    }

    /// Removes an entry. One whose weight was never added is ignored.
    pub(crate) fn remove(&mut self, entry: CostEntry<'_>) {
        if entry.is_free() {
            return;
        }
        let key = self.key(entry);
        let Some(shape) = self.shapes.get_mut(&entry.shape) else { return };
        let Some(remaining_weight) = shape.weight(key).checked_sub(entry.weight) else { return };

        // `total` includes only the heaviest filter of each shape. Reduce it by the difference
        // between the shape's highest weight before and after the removal.
        let heaviest_before = shape.heaviest();
        shape.set_weight(key, remaining_weight);
        if remaining_weight == 0 && entry.weight > 0 {
            self.filters -= 1;
        }
        self.total -= heaviest_before - shape.heaviest();

        shape.entries -= 1;
        if shape.entries == 0 {
            self.shapes.remove(&entry.shape);
            self.total -= entry.shape.walk_steps;
        }
    }

    /// Returns the key under which the weights of entries that can match together add up.
    fn key(&self, entry: CostEntry<'_>) -> u64 {
        // With an inner `#`, several filters of one shape can match the same subject.
        let is_shared = entry.weight == 0 || entry.shape.pattern.inner_any_levels() > 0;
        if is_shared { 0 } else { self.shapes.hasher().hash_one(entry.filter) }
    }
}

#[cfg(test)]
mod tests {
    use model::render;
    use proptest::prelude::*;

    use super::*;

    fn filter(key: &str) -> Filter {
        Filter::amqp(key.as_bytes()).unwrap()
    }

    #[test]
    fn filters_of_one_shape_cost_as_much_as_one() {
        let mut cost = MatchCost::default();
        for n in 0..1_000 {
            cost.add(CostEntry::routed(&filter(&format!("devices.{n}.*")), 16));
        }
        assert_eq!(cost.total(), 3 + 16);
        assert_eq!(cost.increase(CostEntry::routed(&filter("devices.7.*"), 16)), 16);
        assert_eq!(cost.increase(CostEntry::routed(&filter("devices.*.a"), 0)), 3);
    }

    proptest! {
        #[test]
        fn total_bounds_the_matches_and_returns_to_zero(
            keys in prop::collection::vec("[ab*#](\\.[ab*#]){0,3}", 0..60),
            subject in "[ab](/[ab]){0,4}",
            removed in 0_usize..60,
        ) {
            let filters: Vec<Filter> = keys.iter().map(|key| filter(key)).collect();
            let subject = render::mqtt::parse(&subject.into()).unwrap();
            let mut cost = MatchCost::default();
            filters.iter().for_each(|filter| cost.add(CostEntry::counted(filter)));
            let (first, rest) = filters.split_at(removed.min(filters.len()));
            first.iter().for_each(|filter| cost.remove(CostEntry::counted(filter)));
            let matches = rest.iter().filter(|filter| filter.matches(&subject)).count();
            prop_assert!(matches as u64 <= cost.total());
            rest.iter().for_each(|filter| cost.remove(CostEntry::counted(filter)));
            prop_assert_eq!((cost.total(), cost.memory()), (0, 0));
        }
    }
}
