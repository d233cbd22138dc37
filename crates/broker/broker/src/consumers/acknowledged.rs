//! The records of a partition that a durable reader has received and acknowledged.
//!
//! On a stream that keeps unread records, only these can be deleted. The positions of the readers
//! cannot tell them, because a position also passes the records that its reader skips: those before
//! its start, of other subjects, denied or expired.
//!
//! An offset stays in the set until its record is deleted, which other readers can delay. The set
//! is therefore stored, in pages:
//!
//! ```text
//! acknowledged   [log][page]   a Roaring bitmap of the offsets, relative to the page's first one
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use catalog::row::DecodeError;
use model::budget::heap_bytes;
use roaring::RoaringBitmap;
use storage::{LogId, Op, ranges};

use crate::context::tables::table;

/// The number of offsets in a page. It limits a row to a few KiB.
const PAGE_OFFSETS: u64 = 2_048;

/// A set of offsets that remembers which of its pages have yet to be stored.
#[derive(Debug, Default)]
pub(super) struct AcknowledgedRecords {
    /// The pages that are not empty, by their numbers.
    pages: BTreeMap<u64, RoaringBitmap>,
    changed: BTreeSet<u64>,
    /// The estimated memory of `pages` in bytes.
    memory: usize,
}

impl AcknowledgedRecords {
    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(super) fn insert(&mut self, offsets: Range<u64>) {
        for page in pages_of(&offsets) {
            self.update(page, |bitmap| bitmap.insert_range(part_in(page, &offsets)));
        }
    }

    pub(super) fn remove(&mut self, offsets: Range<u64>) {
        let pages: Vec<u64> = self.pages.range(pages_of(&offsets)).map(|(page, _)| *page).collect();
        for page in pages {
            self.update(page, |bitmap| bitmap.remove_range(part_in(page, &offsets)));
        }
    }

    /// Returns the parts of the ascending `offsets` that are in the set.
    pub(super) fn intersect(&self, offsets: &[Range<u64>]) -> Vec<Range<u64>> {
        ranges::of(offsets.iter().flat_map(|range| {
            self.pages.range(pages_of(range)).flat_map(|(page, bitmap)| {
                let first = page * PAGE_OFFSETS;
                bitmap.range(part_in(*page, range)).map(move |index| first + u64::from(index))
            })
        }))
    }

    /// Takes the changed pages, and returns their numbers with the operations that store them.
    pub(super) fn take_changes(&mut self, log: LogId) -> (BTreeSet<u64>, Vec<Op>) {
        let changed = std::mem::take(&mut self.changed);
        let ops = changed.iter().map(|page| self.page_op(log, *page)).collect();
        (changed, ops)
    }

    /// Marks the pages of a failed write as changed again.
    pub(super) fn mark_changed(&mut self, pages: BTreeSet<u64>) {
        self.changed.extend(pages);
    }

    /// Adds the page of a stored row.
    pub(super) fn restore(&mut self, page: u64, row: &[u8]) -> Result<(), DecodeError> {
        let bitmap = RoaringBitmap::deserialize_from(row).map_err(|_| DecodeError)?;
        self.memory += page_memory(&bitmap);
        let replaced = self.pages.insert(page, bitmap);
        debug_assert!(replaced.is_none(), "a page is restored once");
        Ok(())
    }

    /// Applies `change` to a page. It returns the number of offsets that it has added or removed.
    fn update(&mut self, page: u64, change: impl FnOnce(&mut RoaringBitmap) -> u64) {
        let bitmap = self.pages.entry(page).or_default();
        self.memory -= page_memory(bitmap);
        if change(bitmap) > 0 {
            bitmap.optimize();
            self.changed.insert(page);
        }

        self.memory += page_memory(bitmap);
        if bitmap.is_empty() {
            self.pages.remove(&page);
        }
    }

    fn page_op(&self, log: LogId, page: u64) -> Op {
        let table = table::ACKNOWLEDGED;
        let key = Bytes::from([log.0.to_be_bytes(), page.to_be_bytes()].concat());
        let Some(bitmap) = self.pages.get(&page) else { return Op::Remove { table, key } };

        let mut value = Vec::with_capacity(bitmap.serialized_size());
        bitmap.serialize_into(&mut value).expect("a vector accepts all bytes");
        Op::Put { table, key, value: value.into() }
    }
}

/// Returns the log and the page of a row's key.
pub(super) fn parse_key(key: &[u8]) -> Option<(LogId, u64)> {
    let (log, page) = key.split_first_chunk()?;
    Some((LogId(u64::from_be_bytes(*log)), u64::from_be_bytes(page.try_into().ok()?)))
}

/// Returns the numbers of the pages that have some of these offsets.
fn pages_of(offsets: &Range<u64>) -> Range<u64> {
    if offsets.is_empty() {
        return 0..0;
    }
    offsets.start / PAGE_OFFSETS..offsets.end.div_ceil(PAGE_OFFSETS)
}

/// Returns the offsets that are in a page, relative to its first one.
fn part_in(page: u64, offsets: &Range<u64>) -> Range<u32> {
    let index = |offset: u64| {
        let index = offset.saturating_sub(page * PAGE_OFFSETS).min(PAGE_OFFSETS);
        u32::try_from(index).expect("a page has few offsets")
    };
    index(offsets.start)..index(offsets.end)
}

fn page_memory(bitmap: &RoaringBitmap) -> usize {
    /// The entry in the map, and the bitmap's list of containers.
    const OVERHEAD_BYTES: usize = 192;
    if bitmap.is_empty() { 0 } else { OVERHEAD_BYTES + heap_bytes(bitmap.serialized_size()) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const END: u64 = 3 * PAGE_OFFSETS;

    fn all(set: &AcknowledgedRecords) -> Vec<Range<u64>> {
        set.intersect(std::slice::from_ref(&(0..u64::MAX)))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn set_and_its_rows_agree_with_a_list_of_ranges(
            steps in prop::collection::vec((any::<bool>(), 0..END, 0..PAGE_OFFSETS + 9), 1..12),
        ) {
            let mut set = AcknowledgedRecords::default();
            let mut expected = Vec::new();
            let mut rows = BTreeMap::new();
            for (inserts, start, length) in steps {
                let offsets = start..start + length;
                if inserts && length > 0 {
                    set.insert(offsets.clone());
                    ranges::add(&mut expected, offsets);
                } else if length > 0 {
                    set.remove(offsets.clone());
                    expected = ranges::subtract(&expected, &[offsets]);
                }

                for op in set.take_changes(LogId(7)).1 {
                    if let Op::Put { key, value, .. } = op {
                        rows.insert(key, value);
                    } else if let Op::Remove { key, .. } = op {
                        rows.remove(&key);
                    }
                }
            }

            let mut restored = AcknowledgedRecords::default();
            for (key, row) in rows {
                restored.restore(parse_key(&key).unwrap().1, &row).unwrap();
            }
            prop_assert_eq!(&all(&set), &expected);
            prop_assert_eq!(&all(&restored), &expected);

            set.remove(0..u64::MAX);
            prop_assert_eq!(set.memory(), 0);
        }
    }
}
