//! The searches in a log that need no data file: those in its WAL batches and its subject table.

use std::ops::Range;

use model::filter::Filter;

use super::NEAR_RECORDS;
use crate::engine::Offset;
use crate::state::Location;
use crate::state::log::{DeletedOffsets, LocatedBatch, Log};
use crate::state::subjects::{Column, REMOVED_SLOT, Slot};
use crate::transaction::Isolation;

/// The number of subjects for which a scan remembers whether they match.
const RECENT_SLOTS: usize = 32;

/// The subject table's answer for the last matching record.
pub(super) enum LastKnown {
    Is(Option<Offset>),
    /// The record at this offset was deleted, so a backward scan is needed.
    Below(Offset),
}

/// A filter in terms of one log's subject table, in which each subject has a slot number.
#[derive(Clone, Copy)]
enum SlotFilter {
    /// The filter names the subject in this slot.
    Only(u32),
    /// The filter names a subject that the log lacks.
    Nothing,
    Wildcard,
}

impl<P: Location> Log<P> {
    fn matches(&self, filter: &Filter, slot: u32) -> bool {
        self.subjects.get(slot).is_some_and(|slot| filter.matches_canonical(slot.name))
    }

    /// Iterates over the visible offsets in WAL batches that match a filter.
    pub(super) fn matching_in_wal<'a>(
        &'a self,
        filter: &'a Filter,
        range: &Range<Offset>,
    ) -> impl Iterator<Item = Offset> + use<'a, P> {
        let hidden = self.hidden_from_search();
        let from = range.start.max(self.row.first);
        let end = range.end.min(hidden.stable_limit.unwrap_or(Offset::MAX));

        let wanted = match filter.as_literal() {
            Some(subject) => {
                self.subjects.find(&subject).map_or(SlotFilter::Nothing, SlotFilter::Only)
            }
            None => SlotFilter::Wildcard,
        };
        let batches = self.index.from(from).take_while(move |batch| batch.base < end);
        // For a literal filter, skip the batches that lack its subject. Searching the subject
        // column of a batch for one slot is much faster than visiting its records.
        let batches = batches.filter(move |batch| match wanted {
            SlotFilter::Only(slot) => batch.column.contains(slot),
            SlotFilter::Nothing => false,
            SlotFilter::Wildcard => true,
        });
        let records = batches.flat_map(move |batch| {
            (from.max(batch.base)..end.min(batch.last + 1))
                .map(move |offset| (offset, batch.column.of(batch.index(offset))))
        });

        // Subjects repeat, so the results of a wildcard are cached. The initial entries are valid
        // too, because no filter matches a removed subject.
        let mut cache = [(REMOVED_SLOT, false); RECENT_SLOTS];
        let mut matches = move |slot: u32| match wanted {
            SlotFilter::Only(only) => slot == only,
            SlotFilter::Nothing => false,
            SlotFilter::Wildcard => {
                let (cached_slot, is_match) = &mut cache[slot as usize % RECENT_SLOTS];
                if *cached_slot != slot {
                    *cached_slot = slot;
                    *is_match = self.matches(filter, slot);
                }
                *is_match
            }
        };

        records.filter_map(move |(offset, slot)| {
            (matches(slot) && !hidden.is_deleted(offset)).then_some(offset)
        })
    }

    /// Returns the offsets that a search skips if it also wants the trimmed and deleted records.
    pub(super) fn uncommitted(&self) -> DeletedOffsets {
        let mut hidden = self.isolated(DeletedOffsets::default(), Isolation::Committed);
        // The log has forgotten which of the earlier records were aborted.
        hidden.first = self.first_indexed();
        // Unlike the last stable offset, this limit can be below the log start.
        hidden.stable_limit = self.extra().transactions.as_ref().and_then(|all| all.first_open());
        hidden
    }

    /// Returns the last visible matching offset below `before` in the WAL batches.
    pub(super) fn last_in_wal(
        &self,
        filter: &Filter,
        before: Offset,
        hidden: &DeletedOffsets,
    ) -> Option<Offset> {
        let only_slot = match filter.as_literal() {
            Some(subject) => Some(self.subjects.find(&subject)?),
            None => None,
        };

        for batch in self.index.below(before).rev() {
            if batch.last < hidden.first {
                break;
            }
            if only_slot.is_some_and(|slot| !batch.column.contains(slot)) {
                continue;
            }

            let offsets = (batch.base..=batch.last.min(before - 1)).rev();
            let mut shown = offsets.filter(|offset| !hidden.hides(*offset));
            let hit = match &*batch.column {
                Column::One(slot) if self.matches(filter, *slot) => shown.next(),
                Column::One(_) => None,
                Column::Each(_) => {
                    shown.find(|offset| self.matches(filter, batch.column.of(batch.index(*offset))))
                }
            };
            if hit.is_some() {
                return hit;
            }
        }
        None
    }

    /// Looks for the last match among the most recently written subjects, and then among all.
    pub(super) fn last_known(&self, filter: &Filter) -> LastKnown {
        let is_match = |(_, slot): &(u32, Slot<'_>)| filter.matches_canonical(slot.name);
        let recent =
            self.subjects.ending_in(0..Offset::MAX).rev().take(NEAR_RECORDS).find(is_match);
        let last = recent.and_then(|(_, slot)| slot.last).or_else(|| {
            self.subjects.matching(filter, None).filter_map(|(_, slot)| slot.last).max()
        });
        match last {
            Some(last) if self.hidden_from_search().hides(last) => LastKnown::Below(last),
            Some(_) | None => LastKnown::Is(last),
        }
    }

    pub(super) fn at_or_after(&self, from: Offset, timestamp_ms: i64) -> Option<LocatedBatch<P>> {
        let mut batches = self.index.from(from.max(self.row.first));
        let batch =
            batches.find(|batch| batch.max_timestamp_ms >= timestamp_ms && !batch.hidden)?;
        Some(LocatedBatch::new(&batch, self.subjects.subjects(&batch.column)))
    }
}
