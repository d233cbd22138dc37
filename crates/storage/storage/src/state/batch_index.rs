//! The batch index of one log: its extents in data files, followed by its batches in the WAL.
//!
//! A node can have a million logs with at most one entry each, so a single entry is stored inline
//! without an allocation.
//!
//! ```text
//!  empty | one batch of one subject | one extent | many: [extents][WAL batches]
//! ```

use std::borrow::Cow;

use super::log::Extent;
use super::subjects::Column;
use super::wal_batches::{self, WalBatch, WalBatches};
use crate::engine::Offset;

/// Maps the offsets of one log to extents and WAL batches.
#[derive(Debug, smart_default::SmartDefault)]
pub(super) struct BatchIndex<P>(#[default(Repr::Empty)] Repr<P>);

#[derive(Debug)]
enum Repr<P> {
    Empty,
    /// A single inline [`WalBatch`].
    Batch {
        hidden: bool,
        slot: u32,
        base: Offset,
        last: Offset,
        max_timestamp_ms: i64,
        appended_ms: i64,
        location: P,
    },
    /// A single inline [`Extent`].
    Extent {
        bytes: u32,
        compressed_bytes: u32,
        section_length: u32,
        /// The offset of the last record, relative to `base`.
        last_delta: u32,
        base: Offset,
        file: u64,
        section: u32,
        max_timestamp_ms: i64,
        appended_ms: i64,
    },
    Many(Box<Many<P>>),
}

#[derive(Debug)]
struct Many<P> {
    /// In offset order, without spare capacity.
    extents: Box<[Extent]>,
    wal: WalBatches<P>,
}

/// A borrowed view of a WAL batch, independent of how the index stores it.
#[derive(Debug)]
pub(super) struct BatchView<'a, P> {
    pub(super) base: Offset,
    pub(super) last: Offset,
    pub(super) max_timestamp_ms: i64,
    /// The engine clock at the time of the append.
    pub(super) appended_ms: i64,
    pub(super) column: Cow<'a, Column>,
    pub(super) location: &'a P,
    /// `true` if all its records are deleted, so that its bytes no longer count as visible.
    pub(super) hidden: bool,
}

impl<'a, P> BatchView<'a, P> {
    #[inline]
    fn of(batch: &'a WalBatch<P>) -> Self {
        Self {
            base: batch.base,
            last: batch.last,
            max_timestamp_ms: batch.max_timestamp_ms,
            appended_ms: batch.appended_ms,
            column: Cow::Borrowed(&batch.column),
            location: batch.location(),
            hidden: batch.hidden,
        }
    }

    /// Returns the index of the record at `offset` within the batch.
    pub(super) fn index(&self, offset: Offset) -> usize {
        usize::try_from(offset.saturating_sub(self.base)).unwrap_or(usize::MAX)
    }
}

/// Iterates over the WAL batches of an index. At most one of the two parts has any.
///
/// A chain of adapters would cost a call and a copy of the view for each batch that is read.
struct BatchViews<'a, P> {
    single: Option<BatchView<'a, P>>,
    many: wal_batches::Iter<'a, P>,
}

impl<'a, P> Iterator for BatchViews<'a, P> {
    type Item = BatchView<'a, P>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        match self.many.next() {
            Some(batch) => Some(BatchView::of(batch)),
            None => self.single.take(),
        }
    }
}

impl<P> DoubleEndedIterator for BatchViews<'_, P> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        match self.many.next_back() {
            Some(batch) => Some(BatchView::of(batch)),
            None => self.single.take(),
        }
    }
}

impl<P> Repr<P> {
    fn from_extent(extent: &Extent) -> Option<Self> {
        Some(Self::Extent {
            bytes: extent.bytes,
            compressed_bytes: extent.compressed_bytes,
            section_length: extent.section.1,
            last_delta: u32::try_from(extent.last - extent.base).ok()?,
            base: extent.base,
            file: extent.file,
            section: u32::try_from(extent.section.0).ok()?,
            max_timestamp_ms: extent.max_timestamp_ms,
            appended_ms: extent.appended_ms,
        })
    }

    /// Converts a batch to the inline form. Returns it as the error if it has several subjects.
    fn from_batch(batch: WalBatch<P>) -> Result<Self, WalBatch<P>> {
        let Column::One(slot) = batch.column else { return Err(batch) };
        Ok(Self::Batch {
            hidden: batch.hidden,
            slot,
            base: batch.base,
            last: batch.last,
            max_timestamp_ms: batch.max_timestamp_ms,
            appended_ms: batch.appended_ms,
            location: batch.into_location(),
        })
    }

    fn from_large_batch(batch: WalBatch<P>) -> Self {
        let mut many = Many { extents: Box::default(), wal: WalBatches::default() };
        many.wal.push(batch);
        Self::Many(Box::new(many))
    }

    fn into_many(self) -> Box<Many<P>> {
        let extents = self.extent().into_iter().collect();
        let mut many = Many { extents, wal: WalBatches::default() };
        match self {
            Self::Many(many) => return many,
            Self::Batch { hidden, slot, base, last, max_timestamp_ms, appended_ms, location } => {
                let times = (max_timestamp_ms, appended_ms);
                let mut batch = WalBatch::new((base, last), times, Column::One(slot), location);
                batch.hidden = hidden;
                many.wal.push(batch);
            }
            Self::Empty | Self::Extent { .. } => {}
        }
        Box::new(many)
    }

    fn batch(&self) -> Option<BatchView<'_, P>> {
        let Self::Batch { hidden, slot, base, last, max_timestamp_ms, appended_ms, location } =
            self
        else {
            return None;
        };

        Some(BatchView {
            base: *base,
            last: *last,
            max_timestamp_ms: *max_timestamp_ms,
            appended_ms: *appended_ms,
            column: Cow::Owned(Column::One(*slot)),
            location,
            hidden: *hidden,
        })
    }

    /// Returns the inline extent, if the index has that form.
    fn extent(&self) -> Option<Extent> {
        let Self::Extent {
            bytes,
            compressed_bytes,
            section_length,
            last_delta,
            base,
            file,
            section,
            max_timestamp_ms,
            appended_ms,
        } = self
        else {
            return None;
        };

        Some(Extent {
            base: *base,
            last: base + u64::from(*last_delta),
            file: *file,
            section: (u64::from(*section), *section_length),
            bytes: *bytes,
            compressed_bytes: *compressed_bytes,
            max_timestamp_ms: *max_timestamp_ms,
            appended_ms: *appended_ms,
        })
    }

    fn many(&self) -> Option<&Many<P>> {
        match self {
            Self::Many(many) => Some(many),
            Self::Empty | Self::Batch { .. } | Self::Extent { .. } => None,
        }
    }
}

impl<P> Many<P> {
    fn change_extents(&mut self, change: impl FnOnce(&mut Vec<Extent>)) {
        let mut extents = std::mem::take(&mut self.extents).into_vec();
        extents.reserve_exact(1);
        change(&mut extents);
        self.extents = extents.into();
    }

    /// Converts the index to the most compact form that can hold its entries.
    fn into_repr(mut self: Box<Self>) -> Repr<P> {
        let single = match &*self.extents {
            [] => match self.wal.take_single() {
                Some(batch) => Some(Repr::from_batch(batch).unwrap_or_else(Repr::from_large_batch)),
                None => self.wal.is_empty().then_some(Repr::Empty),
            },
            [extent] if self.wal.is_empty() => Repr::from_extent(extent),
            _ => None,
        };
        single.unwrap_or(Repr::Many(self))
    }
}

impl<P> BatchIndex<P> {
    pub(super) fn is_empty(&self) -> bool {
        matches!(self.0, Repr::Empty)
    }

    /// Applies `change` to the general form and converts back to an inline form if possible.
    fn change<T>(&mut self, change: impl FnOnce(&mut Many<P>) -> T) -> T {
        let mut many = std::mem::replace(&mut self.0, Repr::Empty).into_many();
        let changed = change(&mut many);
        self.0 = many.into_repr();
        changed
    }
}

/// Operations on WAL batches.
impl<P> BatchIndex<P> {
    /// Returns the batch that contains `offset`.
    pub(super) fn at(&self, offset: Offset) -> Option<BatchView<'_, P>> {
        match self.0.many() {
            Some(many) => many.wal.at(offset).map(BatchView::of),
            None => self.0.batch().filter(|batch| (batch.base..=batch.last).contains(&offset)),
        }
    }

    /// Iterates in order over the batches that end at or after `offset`.
    pub(super) fn from(&self, offset: Offset) -> impl DoubleEndedIterator<Item = BatchView<'_, P>> {
        let single = self.0.batch().filter(|batch| batch.last >= offset);
        let many = self.0.many().map(|many| many.wal.from(offset)).unwrap_or_default();
        BatchViews { single, many }
    }

    /// Iterates in order over the batches that begin below `offset`.
    pub(super) fn below(
        &self,
        offset: Offset,
    ) -> impl DoubleEndedIterator<Item = BatchView<'_, P>> {
        let single = self.0.batch().filter(|batch| batch.base < offset);
        let many = self.0.many().map(|many| many.wal.below(offset)).unwrap_or_default();
        BatchViews { single, many }
    }

    /// Returns the subject slot of a record, if its batch has one slot per record.
    pub(super) fn slot_mut(&mut self, offset: Offset) -> Option<&mut u32> {
        let Repr::Many(many) = &mut self.0 else { return None };
        many.wal.slot_mut(offset)
    }

    /// Appends a batch. Returns `false` if it does not begin after the last batch.
    pub(super) fn push(&mut self, batch: WalBatch<P>) -> bool {
        match &mut self.0 {
            Repr::Many(many) => many.wal.push(batch),
            Repr::Empty => {
                self.0 = Repr::from_batch(batch).unwrap_or_else(Repr::from_large_batch);
                true
            }
            Repr::Batch { .. } | Repr::Extent { .. } => self.change(|many| many.wal.push(batch)),
        }
    }

    /// Removes the batch that begins at `base`.
    pub(super) fn remove(&mut self, base: Offset) -> Option<(P, Column)> {
        if let Repr::Many(many) = &mut self.0 {
            let removed = many.wal.remove(base)?;
            // The remaining entries might fit an inline form.
            self.change(|_| {});
            return Some(removed);
        }

        self.0.batch().filter(|batch| batch.base == base)?;
        match std::mem::replace(&mut self.0, Repr::Empty) {
            Repr::Batch { slot, location, .. } => Some((location, Column::One(slot))),
            Repr::Empty | Repr::Extent { .. } | Repr::Many(_) => None,
        }
    }

    /// Marks the batch that contains `offset` as hidden. Returns its location unless it was already
    /// hidden.
    pub(super) fn hide(&mut self, offset: Offset) -> Option<&P> {
        self.at(offset).filter(|batch| !batch.hidden)?;
        match &mut self.0 {
            Repr::Many(many) => many.wal.hide(offset),
            Repr::Batch { hidden, location, .. } => {
                *hidden = true;
                Some(location)
            }
            Repr::Empty | Repr::Extent { .. } => None,
        }
    }
}

/// Operations on extents in data files.
impl<P> BatchIndex<P> {
    /// Iterates in order over the extents that end at or after `offset`.
    pub(super) fn extents_from(&self, offset: Offset) -> impl Iterator<Item = Extent> {
        let single = self.0.extent().filter(|extent| extent.last >= offset);
        let many = self.0.many().into_iter();
        let many = many.flat_map(move |many| {
            many.extents
                .iter()
                .skip(many.extents.partition_point(|extent| extent.last < offset))
                .copied()
        });
        single.into_iter().chain(many)
    }

    /// Returns the last extent that begins below `offset`.
    pub(super) fn extent_below(&self, offset: Offset) -> Option<Extent> {
        match self.0.many() {
            Some(many) => {
                let end = many.extents.partition_point(|extent| extent.base < offset);
                many.extents.get(end.checked_sub(1)?).copied()
            }
            None => self.0.extent().filter(|extent| extent.base < offset),
        }
    }

    /// Returns the last extent.
    pub(super) fn last_extent(&self) -> Option<Extent> {
        self.extent_below(Offset::MAX)
    }

    /// Inserts an extent in offset order.
    pub(super) fn add_extent(&mut self, extent: Extent) {
        if let Repr::Empty = self.0
            && let Some(single) = Repr::from_extent(&extent)
        {
            self.0 = single;
            return;
        }
        self.change(|many| {
            let at = many.extents.partition_point(|old| old.base < extent.base);
            many.change_extents(|extents| extents.insert(at, extent));
        });
    }

    /// Removes the extents that match the predicate. Returns `true` if there were any.
    pub(super) fn remove_extents(&mut self, mut removed: impl FnMut(&Extent) -> bool) -> bool {
        self.change(|many| {
            let before = many.extents.len();
            many.change_extents(|extents| extents.retain(|extent| !removed(extent)));
            many.extents.len() < before
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(base: Offset, column: Column) -> WalBatch<u64> {
        WalBatch::new((base, base + 4), (7, 8), column, base)
    }

    fn extent(base: Offset, last: Offset) -> Extent {
        let section = (4096, 77);
        Extent {
            base,
            last,
            file: 9,
            section,
            bytes: 500,
            compressed_bytes: 90,
            max_timestamp_ms: 7,
            appended_ms: 8,
        }
    }

    fn bases(index: &BatchIndex<u64>) -> (Vec<Offset>, Vec<Offset>) {
        let extents = index.extents_from(0).map(|extent| extent.base).collect();
        (extents, index.from(0).map(|batch| batch.base).collect())
    }

    #[test]
    fn batch_index_returns_to_inline_form() {
        let mut index = BatchIndex::default();
        for _ in 0..3 {
            assert!(index.push(batch(0, Column::One(0))));
            assert!(matches!(index.0, Repr::Batch { .. }));
            assert!(index.push(batch(10, Column::One(0))));
            assert!(!index.push(batch(10, Column::One(0))), "the batch overlaps the last one");
            assert!(matches!(index.0, Repr::Many(_)));
            index.remove(0);
            index.add_extent(extent(0, 4));
            assert_eq!(bases(&index), (vec![0], vec![10]));
            assert_eq!(index.remove(10), Some((10, Column::One(0))));
            assert!(matches!(index.0, Repr::Extent { .. }));
            assert_eq!(index.last_extent(), Some(extent(0, 4)));
            assert!(index.remove_extents(|extent| extent.file == 9));
            assert!(index.is_empty());
        }
    }

    #[test]
    fn batch_index_stores_large_entries_out_of_line() {
        let mut index = BatchIndex::default();
        assert!(index.push(batch(0, Column::Each([0, 1, 0, 1, 0].into()))));
        assert_eq!(index.at(2).map(|batch| batch.column.of(3)), Some(1));
        index.remove(0);
        index.add_extent(extent(0, 1 << 40));
        assert_eq!(index.last_extent(), Some(extent(0, 1 << 40)));
    }

    #[test]
    fn batch_index_finds_batches_in_both_forms() {
        let mut index = BatchIndex::default();
        index.push(batch(10, Column::One(3)));
        for _ in 0..2 {
            assert_eq!(index.at(14).map(|batch| batch.column.of(4)), Some(3));
            assert!(index.at(9).is_none() && index.at(15).is_none());
            assert_eq!(index.from(14).next().map(|batch| batch.base), Some(10));
            assert!(index.below(10).next().is_none());
            assert_eq!(index.below(11).next().map(|batch| batch.last), Some(14));
            index.push(batch(20, Column::One(4)));
        }
        assert_eq!(index.hide(12), Some(&10));
        assert_eq!(index.hide(12), None, "the batch is already hidden");
        index.remove(20);
        assert!(index.at(10).is_some_and(|batch| batch.hidden));
    }
}
