//! Sets of offsets as roaring bitmaps. Checkpoints store one row per block of 65,536 offsets.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use roaring::RoaringTreemap;

use crate::engine::Offset;
use crate::ranges;

/// Returns the number of the block that contains `offset`.
pub(super) fn block_of(offset: Offset) -> u64 {
    offset >> 16
}

/// A copy-on-write set of offsets, so that readers can take a cheap snapshot.
/// `None` is an empty set that needs no allocation.
#[derive(Clone, Debug, Default)]
pub(super) struct OffsetSet(Option<Arc<RoaringTreemap>>);

impl OffsetSet {
    pub(super) fn contains(&self, offset: Offset) -> bool {
        self.0.as_ref().is_some_and(|set| set.contains(offset))
    }

    /// Counts the offsets in `base..=last`.
    pub(super) fn count(&self, base: Offset, last: Offset) -> u64 {
        let Some(set) = self.0.as_ref().filter(|set| set.max() >= Some(base)) else { return 0 };
        if base == last {
            return u64::from(set.contains(base));
        }
        set.range_cardinality(base..=last)
    }

    /// Returns `true` if the set contains every offset of a range that is not empty.
    pub(super) fn contains_all(&self, range: Range<Offset>) -> bool {
        self.0.as_ref().is_some_and(|set| set.contains_range(range))
    }

    /// Returns the first offset at or after `from`.
    pub(super) fn next(&self, from: Offset) -> Option<Offset> {
        let mut set = self.0.as_ref()?.iter();
        set.advance_to(from);
        set.next()
    }

    /// Returns the first offset at or after `from` that is not in the set.
    pub(super) fn next_absent(&self, from: Offset) -> Offset {
        if !self.contains(from) {
            return from;
        }

        // Binary search: all of `from..low` is in the set, and not all offsets up to `high` are.
        let mut low = from + 1;
        let mut high = self.last().map_or(from, |last| last + 1);
        while low < high {
            let middle = low.midpoint(high);
            let is_contiguous = self.count(from, middle) == middle + 1 - from;
            if is_contiguous {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    pub(super) fn remove(&mut self, range: Range<Offset>) {
        if let Some(set) = &mut self.0 {
            Arc::make_mut(set).remove_range(range);
        }
    }

    /// Returns the offsets that are not in `other`.
    pub(super) fn without(&self, other: &Self) -> Self {
        match (&self.0, &other.0) {
            (Some(own), Some(other)) => Self(Some(Arc::new(&**own - &**other))),
            (own, _) => Self(own.clone()),
        }
    }

    pub(super) fn last(&self) -> Option<Offset> {
        self.0.as_ref()?.max()
    }

    /// Adds a range and returns the number of new offsets.
    pub(super) fn add(&mut self, range: RangeInclusive<Offset>) -> u64 {
        Arc::make_mut(self.0.get_or_insert_default()).insert_range(range)
    }

    pub(super) fn remove_below(&mut self, first: Offset) {
        let Some(set) = &mut self.0 else { return };
        let set = Arc::make_mut(set);
        set.remove_range(..first);
        if set.is_empty() {
            self.0 = None;
        }
    }

    /// Converts long ranges to run-length encoding to save memory.
    pub(super) fn optimize(&mut self) {
        if let Some(set) = &mut self.0 {
            Arc::make_mut(set).optimize();
        }
    }

    /// Returns the blocks that contain an offset below `below`.
    pub(super) fn blocks(&self, below: Offset) -> Vec<u64> {
        let Some(set) = &self.0 else { return Vec::new() };
        let mut from = set.iter();
        let mut blocks = Vec::new();
        while let Some(offset) = from.next().filter(|offset| *offset < below) {
            blocks.push(block_of(offset));
            from.advance_to((offset | 0xffff).saturating_add(1));
        }
        blocks
    }

    /// Returns the offsets of one block as ranges.
    pub(super) fn block(&self, block: u64) -> Vec<Range<Offset>> {
        let Some(set) = &self.0 else { return Vec::new() };
        let mut from = set.iter();
        from.advance_to(block << 16);
        ranges::of(from.take_while(|offset| block_of(*offset) == block))
    }

    /// Returns the offsets in a range, in the portable format of roaring bitmaps.
    pub(super) fn encode(&self, range: Range<Offset>) -> Bytes {
        let mut set = self.0.as_deref().cloned().unwrap_or_default();
        set.remove_range(..range.start);
        set.remove_range(range.end..);
        let mut out = Vec::new();
        set.serialize_into(&mut out).expect("a vector accepts every write");
        out.into()
    }

    /// Reverses [`Self::encode`].
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        RoaringTreemap::deserialize_from(bytes).ok().map(|set| Self(Some(Arc::new(set))))
    }

    /// Returns all offsets as ranges.
    pub(super) fn ranges(&self) -> Vec<Range<Offset>> {
        ranges::of(self.0.iter().flat_map(|set| set.iter()))
    }

    /// Restores a block from a checkpoint.
    pub(super) fn load(&mut self, ranges: Vec<Range<Offset>>) {
        let set = Arc::make_mut(self.0.get_or_insert_default());
        for range in ranges {
            set.insert_range(range);
        }
    }
}
