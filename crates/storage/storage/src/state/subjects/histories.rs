//! The offsets of the records of each subject, in a log with a limit per subject (ADR 100).
//!
//! A history has exactly the visible records that count toward the limit. A subject needs none while
//! only its last record counts. A checkpoint stores the newest offsets in the row of the subject, and
//! the others in pages, so that an append does not rewrite a long history. A row keeps the offsets of
//! removed records, which are dropped when it is loaded.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use hashbrown::HashMap;

use crate::engine::Offset;

/// The number of offsets in a full page.
const PAGE_OFFSETS: usize = 256;
/// The number of offsets that one block of the reverse index covers.
const BLOCK_OFFSETS: u64 = 1_024;
/// The approximate memory of a history, of a block and of a record, in bytes.
const HISTORY_BYTES: usize = 96;
const BLOCK_BYTES: usize = 96;
const RECORD_BYTES: usize = 20;

/// The histories of the subjects of one log, by slot.
#[derive(Debug, Default)]
pub(in crate::state) struct Histories {
    offsets: HashMap<u32, VecDeque<Offset>>,
    slots: SlotIndex,
    /// The slot and the end offset of each page. A page starts at the end of the previous one.
    pages: BTreeSet<(u32, Offset)>,
    /// The pages that the current operation has changed or removed.
    pub(super) changed: Vec<(u32, Offset)>,
}

/// The slot of each offset in the histories, because a removal names only offsets.
#[derive(Debug, Default)]
struct SlotIndex {
    /// The ascending positions in each block with their slots, by the block's first offset.
    blocks: BTreeMap<Offset, Vec<(u16, u32)>>,
    len: usize,
}

impl SlotIndex {
    fn insert(&mut self, offset: Offset, slot: u32) {
        let position = (offset % BLOCK_OFFSETS) as u16;
        let block = self.blocks.entry(offset - u64::from(position)).or_default();
        block.insert(block.partition_point(|(other, _)| *other < position), (position, slot));
        self.len += 1;
    }

    /// Removes the offsets in a range that is not empty, and visits their slots.
    fn remove(&mut self, range: &Range<Offset>, mut visit: impl FnMut(u32)) {
        let mut from = range.start - range.start % BLOCK_OFFSETS;
        while let Some((&base, block)) = self.blocks.range_mut(from..range.end).next() {
            let below = |end| block.partition_point(|(at, _)| base + u64::from(*at) < end);
            let removed = below(range.start)..below(range.end);
            self.len -= removed.len();
            block.drain(removed).for_each(|(_, slot)| visit(slot));
            if block.is_empty() {
                self.blocks.remove(&base);
            } else if block.len() < block.capacity() / 3 {
                block.shrink_to_fit();
            }
            from = base + 1;
        }
    }
}

/// Returns the positions of the offsets of a history that are in `range`.
fn positions(offsets: &VecDeque<Offset>, range: &Range<Offset>) -> Range<usize> {
    offsets.partition_point(|at| *at < range.start)..offsets.partition_point(|at| *at < range.end)
}

impl Histories {
    /// Estimates the memory in bytes.
    pub(super) fn memory(&self) -> usize {
        self.offsets.len() * HISTORY_BYTES
            + self.slots.blocks.len() * BLOCK_BYTES
            + self.slots.len * RECORD_BYTES
    }

    pub(super) fn get(&self, slot: u32) -> Option<&VecDeque<Offset>> {
        self.offsets.get(&slot)
    }

    /// Adds the newest offset of a slot.
    pub(super) fn push_back(&mut self, slot: u32, offset: Offset) {
        self.offsets.entry(slot).or_default().push_back(offset);
        self.slots.insert(offset, slot);
        if self.page_offsets(slot, Offset::MAX).len() >= PAGE_OFFSETS {
            self.pages.insert((slot, offset + 1));
            self.changed.push((slot, offset + 1));
        }
    }

    /// Adds the oldest offset of a slot.
    pub(super) fn push_front(&mut self, slot: u32, offset: Offset) {
        let mut end = self.page_after(slot, 0);
        if self.page_offsets(slot, end.unwrap_or(Offset::MAX)).len() >= PAGE_OFFSETS {
            end = Some(offset + 1);
            self.pages.insert((slot, offset + 1));
        }
        if let Some(end) = end {
            self.changed.push((slot, end));
        }

        self.offsets.entry(slot).or_default().push_front(offset);
        self.slots.insert(offset, slot);
    }

    /// Removes the offsets in a range from all histories.
    pub(in crate::state) fn remove(&mut self, range: &Range<Offset>) {
        if range.is_empty() || self.offsets.is_empty() {
            return;
        }

        let mut slots = BTreeSet::new();
        self.slots.remove(range, |slot| {
            slots.insert(slot);
        });
        for slot in slots {
            // A slot whose history is gone has nothing to remove.
            let Some(offsets) = self.offsets.get_mut(&slot) else { continue };
            offsets.drain(positions(offsets, range));
            if offsets.is_empty() {
                self.offsets.remove(&slot);
            } else if offsets.len() < offsets.capacity() / 3 {
                offsets.shrink_to_fit();
            }

            // Remove the pages that have become empty. The others need no rewrite, because loading
            // a page drops the offsets of removed records.
            let mut from = range.start;
            while from < range.end
                && let Some(page_end) = self.page_after(slot, from)
            {
                let is_page_empty = self.page_offsets(slot, page_end).next().is_none();
                if is_page_empty {
                    self.pages.remove(&(slot, page_end));
                    self.changed.push((slot, page_end));
                }
                from = page_end;
            }
        }

        self.offsets.shrink_to(4 * self.offsets.len());
    }

    /// Removes all histories, and returns their slots.
    pub(super) fn clear(&mut self) -> Vec<u32> {
        let old = std::mem::take(self);
        self.changed.extend(old.pages);
        old.offsets.into_keys().collect()
    }

    /// Returns the end of the first page of a slot that ends above `offset`.
    fn page_after(&self, slot: u32, offset: Offset) -> Option<Offset> {
        self.pages.range((slot, offset + 1)..=(slot, Offset::MAX)).next().map(|(_, end)| *end)
    }

    /// Iterates over the offsets of a slot between `end` and the page before it.
    fn page_offsets(&self, slot: u32, end: Offset) -> impl ExactSizeIterator<Item = Offset> {
        let start = self.pages.range((slot, 0)..(slot, end)).next_back().map_or(0, |(_, at)| *at);
        let offsets = self.get(slot).map(|all| all.range(positions(all, &(start..end))));
        offsets.unwrap_or_default().copied()
    }

    /// Returns the offsets of a slot that are in no page.
    pub(in crate::state) fn newest(&self, slot: u32) -> Vec<Offset> {
        self.page_offsets(slot, Offset::MAX).collect()
    }

    /// Returns the offsets of a page, if it exists.
    pub(in crate::state) fn page(&self, slot: u32, end: Offset) -> Option<Vec<Offset>> {
        self.pages.contains(&(slot, end)).then(|| self.page_offsets(slot, end).collect())
    }

    /// Iterates over the slot and the end offset of each page.
    pub(in crate::state) fn pages(&self) -> impl Iterator<Item = (u32, Offset)> {
        self.pages.iter().copied()
    }

    /// Restores the page that ends at `end`, or else the newest offsets.
    pub(super) fn load(&mut self, slot: u32, end: Option<Offset>, offsets: Vec<Offset>) {
        if let Some(end) = end {
            self.pages.insert((slot, end));
        }
        if !offsets.is_empty() {
            self.offsets.entry(slot).or_default().extend(offsets);
        }
    }

    /// Completes the histories after the last call of [`Self::load`].
    pub(super) fn loaded(&mut self, is_counted: impl Fn(Offset) -> bool) {
        self.slots = SlotIndex::default();
        self.offsets.retain(|slot, offsets| {
            offsets.retain(|offset| is_counted(*offset));
            offsets.make_contiguous().sort();
            offsets.iter().for_each(|offset| self.slots.insert(*offset, *slot));
            !offsets.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::Generator;

    #[test]
    fn changed_pages_restore_the_histories() {
        let mut histories = Histories::default();
        let mut random = Generator::new(1);
        let mut expected = BTreeMap::new();
        let mut rows = BTreeMap::new();
        for step in 1..4_000 {
            let slot = random.below(2) as u32;
            let oldest = 4_000 - step;
            let newest = 4_000 + step;
            histories.push_back(slot, newest);
            histories.push_front(slot, oldest);
            expected.extend([(oldest, slot), (newest, slot)]);
            if step % 200 != 0 {
                continue;
            }
            let start = oldest + random.below(2 * step);
            let removed = start..start + random.below(40).pow(2);
            histories.remove(&removed);
            expected.retain(|offset, _| !removed.contains(offset));
            for (slot, end) in std::mem::take(&mut histories.changed) {
                rows.remove(&(slot, end));
                rows.extend(histories.page(slot, end).map(|page| ((slot, end), page)));
            }
            let mut restored = Histories::default();
            (0..2).for_each(|slot| restored.load(slot, None, histories.newest(slot)));
            for ((slot, end), page) in rows.clone() {
                assert!(page.len() <= PAGE_OFFSETS);
                assert!(page.iter().any(|offset| expected.contains_key(offset)));
                restored.load(slot, Some(end), page);
            }
            restored.loaded(|offset| expected.contains_key(&offset));
            assert_eq!(restored.offsets, histories.offsets);
            assert_eq!(restored.slots.blocks, histories.slots.blocks);
            assert_eq!(histories.slots.len, expected.len());
        }
    }
}
