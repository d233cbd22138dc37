//! Finds the subjects whose last record is in a range of offsets, in about six bytes per subject.
//!
//! A new last offset is appended, and the previous one stays as a stale item until half of its
//! block is stale. An append therefore needs no search among the subjects.

use std::ops::Range;

use super::entries::Entries;
use crate::engine::Offset;

/// The number of offsets per block. It bounds the time of a compaction.
const BLOCK_OFFSETS: u64 = 1 << 14;
/// The number of stale items that a block can always have.
const STALE_MIN: usize = 4;

#[derive(Clone, Copy, Debug)]
#[repr(C, packed(2))]
struct Item {
    slot: u32,
    /// The distance of the offset from the start of its block.
    delta: u16,
}

impl Item {
    fn offset(self, base: Offset) -> Offset {
        base + u64::from(self.delta)
    }

    fn is_current(self, entries: &Entries, base: Offset) -> bool {
        entries.last(self.slot) == Some(self.offset(base))
    }
}

#[derive(Debug)]
struct Block {
    base: Offset,
    /// The number of items that are not stale, which is never 0.
    current: usize,
    /// The items in the order of their offsets.
    items: Vec<Item>,
}

/// The slots that have a last offset, ordered by that offset.
#[derive(Debug, Default)]
pub(super) struct LastOffsets {
    blocks: Vec<Block>,
    len: usize,
}

impl LastOffsets {
    /// Builds the index of entries that were loaded from a checkpoint.
    pub(super) fn of(entries: &Entries) -> Self {
        let mut index = Self::default();
        for (slot, entry) in entries.iter().filter(|(_, entry)| entry.end > 0) {
            let (items, item) = index.add_to_block(entry.end - 1, slot);
            items.push(item);
        }
        for block in &mut index.blocks {
            block.items.sort_unstable_by_key(|item| item.delta);
            block.items.shrink_to_fit();
        }
        index
    }

    /// Returns the number of slots.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the position of the first block that ends after `offset`.
    fn position(&self, offset: Offset) -> usize {
        self.blocks.partition_point(|block| block.base < offset - offset % BLOCK_OFFSETS)
    }

    /// Counts a new item, and returns it with the list into which the caller must put it.
    fn add_to_block(&mut self, offset: Offset, slot: u32) -> (&mut Vec<Item>, Item) {
        let at = self.position(offset);
        let base = offset - offset % BLOCK_OFFSETS;
        if self.blocks.get(at).is_none_or(|block| block.base != base) {
            // Most logs never need a second block.
            if self.blocks.is_empty() {
                self.blocks.reserve_exact(1);
            }
            self.blocks.insert(at, Block { base, current: 0, items: Vec::new() });
        }

        let block = &mut self.blocks[at];
        block.current += 1;
        self.len += 1;
        let delta = u16::try_from(offset - base).expect("a block has fewer than 2^16 offsets");
        (&mut block.items, Item { slot, delta })
    }

    /// Records that a slot's last offset has become `offset`.
    pub(super) fn insert(&mut self, offset: Offset, slot: u32) {
        let (items, item) = self.add_to_block(offset, slot);
        if items.last().is_none_or(|last| last.delta < item.delta) {
            items.push(item);
            return;
        }
        match items.binary_search_by_key(&item.delta, |item| item.delta) {
            Ok(at) => items[at] = item,
            Err(at) => items.insert(at, item),
        }
    }

    /// Records that `offset` is no longer the last offset of its slot in `entries`.
    pub(super) fn remove(&mut self, entries: &Entries, offset: Offset) {
        let at = self.position(offset);
        let block = &mut self.blocks[at];
        debug_assert!(block.current > 0, "a block is removed with its last current item");
        block.current -= 1;
        self.len -= 1;

        if block.current == 0 {
            self.blocks.remove(at);
        } else if block.items.len() > 2 * block.current + STALE_MIN {
            block.items.retain(|item| item.is_current(entries, block.base));
            if block.items.capacity() > 4 * (block.current + STALE_MIN) {
                block.items.shrink_to_fit();
            }
        }
    }

    /// Iterates over the slots whose last offset is in `range`, in the order of that offset.
    pub(super) fn within<'a>(
        &'a self,
        entries: &'a Entries,
        Range { start, end }: Range<Offset>,
    ) -> impl DoubleEndedIterator<Item = u32> + use<'a> {
        let blocks = &self.blocks[self.position(start)..];
        let blocks = &blocks[..blocks.partition_point(|block| block.base < end)];
        blocks.iter().flat_map(move |Block { base, items, .. }| {
            let items = &items[items.partition_point(|item| item.offset(*base) < start)..];
            let items = &items[..items.partition_point(|item| item.offset(*base) < end)];
            items.iter().filter(|item| item.is_current(entries, *base)).map(|item| item.slot)
        })
    }
}
