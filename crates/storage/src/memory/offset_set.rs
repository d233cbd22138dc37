//! Sets of a log's records. What is kept of them are blocks: a row for each 65,536 offsets.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use roaring::RoaringTreemap;

use crate::{Offset, ranges};

/// The block of an offset.
pub(super) fn block_of(offset: Offset) -> u64 {
    offset >> 16
}

/// Records of which something holds. Whoever reads the log may keep a copy, which costs next to nothing.
#[derive(Clone, Debug, Default)]
pub(super) struct OffsetSet(Option<Arc<RoaringTreemap>>);

impl OffsetSet {
    pub(super) fn contains(&self, offset: Offset) -> bool {
        self.0.as_ref().is_some_and(|set| set.contains(offset))
    }

    /// How many of `base..=last` there are.
    pub(super) fn count(&self, base: Offset, last: Offset) -> u64 {
        let Some(set) = self.0.as_ref().filter(|set| set.max() >= Some(base)) else { return 0 };
        if base == last {
            return u64::from(set.contains(base));
        }
        let below = base.checked_sub(1).map_or(0, |below| set.rank(below));
        set.rank(last) - below
    }

    /// The first of them from an offset on.
    pub(super) fn next(&self, from: Offset) -> Option<Offset> {
        let mut set = self.0.as_ref()?.iter();
        set.advance_to(from);
        set.next()
    }

    pub(super) fn last(&self) -> Option<Offset> {
        self.0.as_ref()?.max()
    }

    /// Adds records; how many are new.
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

    /// Has long stretches take less memory.
    pub(super) fn optimize(&mut self) {
        if let Some(set) = &mut self.0 {
            Arc::make_mut(set).optimize();
        }
    }

    /// The blocks that begin below an offset.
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

    /// What is in one block.
    pub(super) fn block(&self, block: u64) -> Vec<Range<Offset>> {
        let Some(set) = &self.0 else { return Vec::new() };
        let mut from = set.iter();
        from.advance_to(block << 16);
        ranges::of(from.take_while(|offset| block_of(*offset) == block))
    }

    /// Takes a block back.
    pub(super) fn load(&mut self, ranges: Vec<Range<Offset>>) {
        let set = Arc::make_mut(self.0.get_or_insert_default());
        for range in ranges {
            set.insert_range(range);
        }
    }
}
