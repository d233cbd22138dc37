//! The ordered list of a log's batches that are in the WAL or in memory.
//!
//! Batches are appended at the end but can be removed anywhere. A removal leaves a gap, and the
//! list is compacted when more than half of its entries are gaps, so removal has a constant
//! amortized cost.

use std::collections::{VecDeque, vec_deque};

use super::subjects::Column;
use crate::engine::Offset;

/// The index entry of a batch that has not been flushed to a data file.
#[derive(Debug)]
pub(super) struct WalBatch<P> {
    pub(super) base: Offset,
    pub(super) last: Offset,
    pub(super) max_timestamp_ms: i64,
    /// The engine clock at the time of the append.
    pub(super) appended_ms: i64,
    pub(super) column: Column,
    /// `None` after the batch is removed.
    location: Option<P>,
    /// `true` if all its records are deleted, so that its bytes no longer count as visible.
    pub(super) hidden: bool,
}

impl<P> WalBatch<P> {
    pub(super) fn new(
        span: (Offset, Offset),
        times: (i64, i64),
        column: Column,
        location: P,
    ) -> Self {
        let (base, last) = span;
        let (max_timestamp_ms, appended_ms) = times;
        let location = Some(location);
        Self { base, last, max_timestamp_ms, appended_ms, column, location, hidden: false }
    }

    /// Returns the location of the batch's bytes.
    pub(super) fn location(&self) -> &P {
        self.location.as_ref().expect("removed batches are never returned")
    }

    /// Converts the entry into the location of its bytes.
    pub(super) fn into_location(self) -> P {
        self.location.expect("removed batches are never returned")
    }
}

/// Iterates over a range of [`WalBatches`], and skips the gaps. The default range is empty.
#[derive(smart_default::SmartDefault)]
pub(super) struct Iter<'a, P>(vec_deque::Iter<'a, WalBatch<P>>);

impl<'a, P> Iterator for Iter<'a, P> {
    type Item = &'a WalBatch<P>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let batch = self.0.next()?;
            if batch.location.is_some() {
                return Some(batch);
            }
        }
    }
}

impl<P> DoubleEndedIterator for Iter<'_, P> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        self.0.rfind(|batch| batch.location.is_some())
    }
}

/// The unflushed batches of one log, in offset order.
#[derive(Debug, smart_default::SmartDefault)]
pub(super) struct WalBatches<P> {
    batches: VecDeque<WalBatch<P>>,
    gaps: usize,
}

impl<P> WalBatches<P> {
    pub(super) fn is_empty(&self) -> bool {
        self.batches.len() == self.gaps
    }

    /// Returns the index of the first entry that ends at or after `offset`.
    fn search(&self, offset: Offset) -> usize {
        self.batches.partition_point(|batch| batch.last < offset)
    }

    /// Returns the batch that contains `offset`.
    pub(super) fn at(&self, offset: Offset) -> Option<&WalBatch<P>> {
        let batch = self.batches.get(self.search(offset))?;
        (batch.base <= offset && batch.location.is_some()).then_some(batch)
    }

    /// Iterates in order over the batches that end at or after `offset`.
    pub(super) fn from(&self, offset: Offset) -> Iter<'_, P> {
        Iter(self.batches.range(self.search(offset)..))
    }

    /// Iterates in order over the batches that begin below `offset`.
    pub(super) fn below(&self, offset: Offset) -> Iter<'_, P> {
        let end = self.batches.partition_point(|batch| batch.base < offset);
        Iter(self.batches.range(..end))
    }

    /// Appends a batch. Returns `false` if it does not begin after the last batch.
    pub(super) fn push(&mut self, batch: WalBatch<P>) -> bool {
        if self.batches.back().is_some_and(|newest| newest.last >= batch.base) {
            return false;
        }
        self.batches.push_back(batch);
        true
    }

    /// Marks the batch that contains `offset` as hidden and returns its location.
    pub(super) fn hide(&mut self, offset: Offset) -> Option<&P> {
        let at = self.search(offset);
        let batch = self.batches.get_mut(at).filter(|batch| batch.base <= offset)?;
        batch.hidden = true;
        batch.location.as_ref()
    }

    /// Returns the subject slot of a record, if its batch has one slot per record.
    pub(super) fn slot_mut(&mut self, offset: Offset) -> Option<&mut u32> {
        let at = self.search(offset);
        let batch = self.batches.get_mut(at)?;
        let Column::Each(slots) = &mut batch.column else { return None };
        slots.get_mut(usize::try_from(offset.checked_sub(batch.base)?).ok()?)
    }

    /// Removes the batch that begins at `base`. Returns its location and its column (the subjects
    /// of its records), or `None` if there is no such batch.
    pub(super) fn remove(&mut self, base: Offset) -> Option<(P, Column)> {
        let at = self.search(base);
        let batch = self.batches.get_mut(at).filter(|batch| batch.base == base)?;
        // Turn the entry into a gap: it has no location, and its column is a placeholder.
        let location = batch.location.take()?;
        let column = std::mem::replace(&mut batch.column, Column::One(u32::MAX));
        self.gaps += 1;

        // Gaps at the front are cheap to drop. The others stay until they are the majority.
        while self.batches.front().is_some_and(|batch| batch.location.is_none()) {
            self.batches.pop_front();
            self.gaps -= 1;
        }
        debug_assert!(self.gaps <= self.batches.len(), "each gap is an entry of the list");
        if self.gaps * 2 > self.batches.len() {
            self.batches.retain(|batch| batch.location.is_some());
            self.gaps = 0;
        }

        // Return the memory of a list that has become much shorter.
        let length = self.batches.len();
        let capacity = self.batches.capacity();
        if length == 0 {
            self.batches = VecDeque::new();
        } else if capacity > 64 && length < capacity / 4 {
            self.batches.shrink_to(length * 2);
        }
        Some((location, column))
    }

    /// Removes and returns the batch if there is exactly one.
    pub(super) fn take_single(&mut self) -> Option<WalBatch<P>> {
        if self.batches.len() - self.gaps != 1 {
            return None;
        }
        self.gaps = 0;
        self.batches.retain(|batch| batch.location.is_some());
        self.batches.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(count: u64) -> WalBatches<u64> {
        let mut wal = WalBatches::default();
        for n in 0..count {
            let batch = WalBatch::new((n * 10, n * 10 + 4), (0, 0), Column::One(0), n);
            assert!(wal.push(batch));
        }
        wal
    }

    #[test]
    fn wal_batches_are_found_by_offset() {
        let wal = filled(20);
        assert_eq!(wal.at(34).map(|batch| batch.base), Some(30));
        assert!(wal.at(35).is_none(), "between two batches");
        assert_eq!(wal.from(35).next().map(|batch| batch.base), Some(40));
        assert_eq!(wal.below(31).next_back().map(|batch| batch.base), Some(30));
        assert_eq!(wal.below(30).next_back().map(|batch| batch.base), Some(20));
    }

    #[test]
    fn wal_batches_can_be_removed_in_any_order() {
        for step in [1_u64, 7, 13] {
            let mut wal = filled(100);
            let mut left: Vec<u64> = (0..100).collect();
            let mut at = 0;
            while !left.is_empty() {
                at = (at + step as usize) % left.len();
                let n = left.remove(at);
                assert_eq!(wal.remove(n * 10).map(|(location, _)| location), Some(n));
                assert!(wal.remove(n * 10).is_none());
                let found: Vec<_> = wal.from(0).map(|batch| *batch.location()).collect();
                assert_eq!(found, left);
            }
            assert!(wal.is_empty());
        }
    }
}
