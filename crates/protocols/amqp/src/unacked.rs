//! Tracks the unacknowledged deliveries of a channel.
//!
//! Delivery tags only increase, so the entries are always sorted. An out-of-order acknowledgement
//! leaves a hole, and holes are removed once they make up half of the entries. Acknowledgements are
//! therefore cheap at any position.

use std::collections::VecDeque;
use std::time::Instant;

use broker_api::DeliveryTag;

/// The number of holes that are never a reason to compact the entries.
const TOLERATED_HOLES: usize = 64;

/// One delivery of a channel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    delivery_tag: u64,
    /// `None` once the delivery is settled.
    pub(crate) tag: Option<DeliveryTag>,
    /// The end of the consumer timeout.
    due: Option<Instant>,
}

/// The unacknowledged deliveries, ordered by delivery tag.
#[derive(Debug, Default)]
pub(crate) struct UnackedDeliveries {
    entries: VecDeque<Entry>,
    holes: usize,
}

impl UnackedDeliveries {
    /// Adds a delivery. `delivery_tag` must be greater than all earlier tags.
    pub(crate) fn push(&mut self, delivery_tag: u64, tag: DeliveryTag, due: Option<Instant>) {
        self.entries.push_back(Entry { delivery_tag, tag: Some(tag), due });
    }

    /// Returns the earliest end of a consumer timeout.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.entries.iter().filter_map(|entry| entry.tag.and(entry.due)).min()
    }

    /// Returns copies of the deliveries that a settlement selects. Tag 0 with `multiple` selects all.
    pub(crate) fn peek(&self, delivery_tag: u64, multiple: bool) -> Vec<Entry> {
        let range = match (self.position(delivery_tag), multiple) {
            (_, true) if delivery_tag == 0 => 0..self.entries.len(),
            (Some(at), true) => 0..at + 1,
            (Some(at), false) => at..at + 1,
            (None, _) => 0..0,
        };
        self.entries.range(range).filter(|entry| entry.tag.is_some()).copied().collect()
    }

    /// Adds deliveries again that were taken.
    pub(crate) fn restore(&mut self, entries: impl Iterator<Item = Entry>) {
        self.entries.retain(|entry| entry.tag.is_some());
        self.holes = 0;
        self.entries.extend(entries);
        self.entries.make_contiguous().sort_by_key(|entry| entry.delivery_tag);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.len() == self.holes
    }

    /// Returns the number of unacknowledged deliveries.
    pub(crate) fn count(&self) -> usize {
        self.entries.len() - self.holes
    }

    /// Returns the memory use in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.entries.capacity() * size_of::<Entry>()
    }

    /// Returns the index of a delivery, unless it is unknown or already settled.
    fn position(&self, delivery_tag: u64) -> Option<usize> {
        // An acknowledgement in order needs no search.
        let index = if self.entries.front()?.delivery_tag == delivery_tag {
            0
        } else {
            self.entries.binary_search_by_key(&delivery_tag, |entry| entry.delivery_tag).ok()?
        };
        self.entries.get(index)?.tag.map(|_| index)
    }

    #[inline]
    fn remove_leading_holes(&mut self) {
        while self.entries.front().is_some_and(|entry| entry.tag.is_none()) {
            self.entries.pop_front();
            self.holes -= 1;
        }
        debug_assert!(self.holes <= self.entries.len(), "each hole is an entry");
    }

    /// Removes one delivery. Returns `None` if it is unknown or already settled.
    pub(crate) fn take(&mut self, delivery_tag: u64) -> Option<DeliveryTag> {
        let at = self.position(delivery_tag)?;
        let tag = self.entries.get_mut(at)?.tag.take()?;
        self.holes += 1;

        self.remove_leading_holes();
        if self.holes > TOLERATED_HOLES && self.holes * 2 > self.entries.len() {
            self.entries.retain(|entry| entry.tag.is_some());
            self.holes = 0;
        }
        Some(tag)
    }

    /// Moves all deliveries up to and including `delivery_tag` to `out`. Returns `false` if that
    /// delivery is unknown or already settled.
    pub(crate) fn take_through(&mut self, delivery_tag: u64, out: &mut Vec<DeliveryTag>) -> bool {
        let Some(at) = self.position(delivery_tag) else { return false };
        for entry in self.entries.drain(..=at) {
            match entry.tag {
                Some(tag) => out.push(tag),
                None => self.holes -= 1,
            }
        }
        self.remove_leading_holes();
        true
    }

    /// Removes all deliveries and returns them in delivery order.
    pub(crate) fn take_all(&mut self) -> Vec<DeliveryTag> {
        self.holes = 0;
        std::mem::take(&mut self.entries).into_iter().filter_map(|entry| entry.tag).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn tag(offset: u64) -> DeliveryTag {
        DeliveryTag { source: 1, offset }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Push,
        Skip,
        Take(u64),
        Through(u64),
        All,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => Just(Step::Push),
            1 => Just(Step::Skip),
            4 => (0_u64..300).prop_map(Step::Take),
            1 => (0_u64..300).prop_map(Step::Through),
            1 => Just(Step::All),
        ]
    }

    proptest! {
        #[test]
        fn unacked_matches_a_sorted_map(steps in proptest::collection::vec(step(), 0..400)) {
            let mut unacked = UnackedDeliveries::default();
            let mut model = BTreeMap::new();
            let mut next = 1;
            for step in steps {
                match step {
                    Step::Push => {
                        unacked.push(next, tag(next), None);
                        model.insert(next, tag(next));
                        next += 1;
                    }
                    Step::Skip => next += 1,
                    Step::Take(at) => prop_assert_eq!(unacked.take(at), model.remove(&at)),
                    Step::Through(at) => {
                        let mut out = Vec::new();
                        let known = model.contains_key(&at);
                        prop_assert_eq!(unacked.take_through(at, &mut out), known);
                        if known {
                            let rest = model.split_off(&(at + 1));
                            let gone: Vec<_> = std::mem::replace(&mut model, rest).into_values().collect();
                            prop_assert_eq!(out, gone);
                        }
                    }
                    Step::All => {
                        let all: Vec<_> = std::mem::take(&mut model).into_values().collect();
                        prop_assert_eq!(unacked.take_all(), all);
                    }
                }
                prop_assert_eq!(unacked.is_empty(), model.is_empty());
            }
        }
    }
}
