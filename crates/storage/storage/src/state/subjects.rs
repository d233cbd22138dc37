//! The subject table of a log, and the subject column of its WAL batches.
//!
//! WAL batches refer to subjects by slot number, so a column costs four bytes per record and
//! nothing for a batch with one subject. Data files have their own columns. A log's only subject is
//! stored inline, and several subjects in a [`SubjectMap`].
//!
//! A slot stores the subject's last visible offset, or an upper bound while the subject is
//! [unresolved](super::subject_removal).

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use model::filter::Filter;
use model::subject::Subject;
use model::tree::compare;

use self::histories::Histories;
use self::inline::InlineSubject;
use self::map::SubjectMap;
use super::RowKey;
use super::log::DeletedOffsets;
use super::memory_usage::SUBJECT_NAME_BYTES;
use crate::engine::{LogId, Offset, Subjects};

mod entries;
mod histories;
mod inline;
mod last_offsets;
mod map;
mod order;

/// The slot in a column of a deleted record whose subject has been released.
pub(super) const REMOVED_SLOT: u32 = u32::MAX;

/// Returns the subject that replaces that of a dead record. It is private, so that the wildcards
/// of sessions do not match it.
#[expect(clippy::missing_panics_doc, reason = "the name is a constant")]
pub fn removed_subject() -> Subject {
    Subject::from_canonical(Bytes::from_static(b"$removed")).expect("the name is a valid subject")
}

/// The subject slots of the records of one batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Column {
    /// All records have the same slot.
    One(u32),
    /// One slot per record.
    Each(Box<[u32]>),
}

impl Column {
    /// Returns the slot of the record at `index`.
    pub(super) fn of(&self, index: usize) -> u32 {
        match self {
            Self::One(slot) => *slot,
            Self::Each(slots) => slots.get(index).copied().unwrap_or(u32::MAX),
        }
    }

    /// Returns the column of the records at these indexes.
    pub(super) fn part(&self, indexes: Range<usize>) -> Self {
        match self {
            Self::One(slot) => Self::One(*slot),
            Self::Each(_) => Self::Each(indexes.map(|index| self.of(index)).collect()),
        }
    }

    /// Returns `true` if any record has this slot.
    pub(super) fn contains(&self, slot: u32) -> bool {
        match self {
            Self::One(only) => *only == slot,
            Self::Each(slots) => slots.contains(&slot),
        }
    }
}

/// The subjects of one log.
#[derive(Debug, Default)]
pub(super) struct SubjectTable(Repr);

#[derive(Debug, Default)]
enum Repr {
    #[default]
    Empty,
    /// A single subject, in slot 0.
    Single {
        dirty: bool,
        unresolved: bool,
        wal_records: u32,
        first: Offset,
        /// The offset after the last record, or 0 if there is none.
        end: Offset,
        name: InlineSubject,
    },
    Map(Box<SubjectMap>),
}

impl Repr {
    /// Converts the table to the form for several subjects, and keeps an inline subject with its
    /// state.
    fn into_map(self) -> Box<SubjectMap> {
        let mut map = Box::<SubjectMap>::default();
        match self {
            Self::Empty => {}
            Self::Single { dirty, unresolved, wal_records, first, end, name } => {
                let slot = map.insert(name.as_bytes());
                map.change(slot, |entry| {
                    entry.first = first;
                    entry.end = end;
                    entry.wal_records = wal_records;
                    entry.set_dirty(dirty)
                });

                map.index_last_offsets();
                map.queue_for_sweep_if_idle(slot);
                if unresolved {
                    map.mark_unresolved(slot);
                }
            }
            Self::Map(map) => return map,
        }
        map
    }
}

/// A view of one subject's state.
#[derive(Debug)]
pub(super) struct Slot<'a> {
    /// The canonical form of the subject.
    pub(super) name: &'a [u8],
    /// A lower bound on the first visible offset.
    pub(super) first: Offset,
    /// An upper bound on the last visible offset, or `None` if there is no record.
    pub(super) last: Option<Offset>,
    /// The ascending offsets that count toward the limit per subject, unless at most `last` does.
    pub(super) history: Option<&'a VecDeque<Offset>>,
}

impl Slot<'_> {
    /// Returns a copy of the subject.
    pub(super) fn subject(&self) -> Subject {
        let name = Bytes::copy_from_slice(self.name);
        Subject::from_canonical(name).expect("the name came from a valid subject")
    }
}

impl SubjectTable {
    /// Returns the number of subjects that use heap memory. A long name counts several times.
    pub(super) fn heap_subjects(&self) -> usize {
        match &self.0 {
            Repr::Empty => 0,
            Repr::Single { name, .. } => {
                usize::from(name.is_long()) + name.as_bytes().len() / SUBJECT_NAME_BYTES
            }
            Repr::Map(map) => map.weight(),
        }
    }

    /// Estimates the part of [`Self::heap_subjects`] that belongs to subjects without a record.
    pub(super) fn removed_weight(&self) -> usize {
        self.map().map_or(0, SubjectMap::removed_weight)
    }

    fn map(&self) -> Option<&SubjectMap> {
        match &self.0 {
            Repr::Map(map) => Some(map),
            Repr::Empty | Repr::Single { .. } => None,
        }
    }

    fn single(&self) -> Option<Slot<'_>> {
        let Repr::Single { first, end, name, .. } = &self.0 else { return None };
        Some(Slot { name: name.as_bytes(), first: *first, last: end.checked_sub(1), history: None })
    }

    fn map_mut(&mut self) -> &mut SubjectMap {
        if self.map().is_none() {
            self.0 = Repr::Map(std::mem::take(&mut self.0).into_map());
        }
        match &mut self.0 {
            Repr::Map(map) => map,
            Repr::Empty | Repr::Single { .. } => {
                unreachable!("the table was just converted to a map")
            }
        }
    }

    /// Builds the column for a batch of `count` records, creating slots as needed.
    pub(super) fn intern(&mut self, subjects: &Subjects, count: usize) -> Column {
        let as_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        match subjects {
            Subjects::One(subject) => Column::One(self.acquire_slot(subject, as_u32(count))),
            Subjects::Each(subjects) => {
                let no_subject = Subject::NONE;
                let subject_at = |index| subjects.get(index).unwrap_or(&no_subject);

                // Look up a slot once per run of equal subjects. Runs are common, because the
                // records of one publisher are usually adjacent.
                let mut slots = Vec::with_capacity(count);
                while slots.len() < count {
                    let start = slots.len();
                    let subject = subject_at(start);
                    let repeats =
                        (start + 1..count).take_while(|index| subject_at(*index) == subject);
                    let run_length = 1 + repeats.count();
                    let slot = self.acquire_slot(subject, as_u32(run_length));
                    slots.resize(start + run_length, slot);
                }

                match slots.first() {
                    Some(first) if slots.iter().all(|slot| slot == first) => Column::One(*first),
                    _ => Column::Each(slots.into()),
                }
            }
        }
    }

    /// Returns the slot of a subject, and counts `records` more WAL records that refer to it.
    fn acquire_slot(&mut self, subject: &Subject, records: u32) -> u32 {
        let slot = self.slot_for(subject);
        match &mut self.0 {
            Repr::Empty => {}
            Repr::Single { wal_records, .. } => *wal_records = wal_records.saturating_add(records),
            Repr::Map(map) => {
                map.change(slot, |entry| {
                    entry.wal_records = entry.wal_records.saturating_add(records)
                });
            }
        }
        slot
    }

    /// Returns the slot of a subject.
    pub(super) fn find(&self, subject: &Subject) -> Option<u32> {
        match &self.0 {
            Repr::Empty => None,
            Repr::Single { name, .. } => (name.as_bytes() == subject.as_bytes()).then_some(0),
            Repr::Map(map) => map.find(subject.as_bytes()),
        }
    }

    /// Returns the slot of a subject, creating it if necessary.
    pub(super) fn slot_for(&mut self, subject: &Subject) -> u32 {
        if let Some(slot) = self.find(subject) {
            return slot;
        }
        if let Repr::Empty = self.0 {
            let name = InlineSubject::of(subject);
            self.0 = Repr::Single {
                dirty: false,
                unresolved: false,
                wal_records: 0,
                first: 0,
                end: 0,
                name,
            };
            return 0;
        }
        self.map_mut().insert(subject.as_bytes())
    }

    pub(super) fn get(&self, slot: u32) -> Option<Slot<'_>> {
        match self.map() {
            Some(map) => map.get(slot),
            None if slot == 0 => self.single(),
            None => None,
        }
    }

    /// Restores a subject from a checkpoint row.
    pub(super) fn load(&mut self, subject: &Subject, offsets: Range<Offset>, newest: Vec<Offset>) {
        let slot = self.slot_for(subject);
        if let Repr::Single { first, end, .. } = &mut self.0
            && newest.is_empty()
        {
            *first = offsets.start;
            *end = offsets.end;
            return;
        }

        // Only a map can hold a history.
        let map = self.map_mut();
        map.change(slot, |entry| {
            entry.first = offsets.start;
            entry.end = offsets.end;
        });
        map.histories.load(slot, None, newest);
    }

    /// Restores a page of the history of a subject.
    pub(super) fn load_page(&mut self, subject: &Subject, end: Offset, offsets: Vec<Offset>) {
        let slot = self.slot_for(subject);
        self.map_mut().histories.load(slot, Some(end), offsets);
    }

    pub(super) fn histories(&self) -> Option<&Histories> {
        Some(&self.map()?.histories)
    }

    pub(super) fn histories_mut(&mut self) -> Option<&mut Histories> {
        let Repr::Map(map) = &mut self.0 else { return None };
        Some(&mut map.histories)
    }

    /// Returns the row key of a page of a history.
    pub(super) fn page_key(&self, log: LogId, slot: u32, end: Offset) -> Option<RowKey> {
        Some(RowKey::History(log, end, self.get(slot)?.subject()))
    }

    /// Returns the row keys of the pages that have changed since the last call.
    pub(super) fn take_changed_pages(&mut self, log: LogId) -> impl Iterator<Item = RowKey> {
        let changed = self.histories_mut().map(|all| std::mem::take(&mut all.changed));
        changed.into_iter().flatten().filter_map(move |(slot, end)| self.page_key(log, slot, end))
    }

    /// Adds the ascending offsets of older visible records to the front of a subject's history,
    /// which lists the records that count toward the limit per subject. `uncounted` hides the
    /// records that did not count so far.
    pub(super) fn add_older(
        &mut self,
        subject: &Subject,
        offsets: &[Offset],
        uncounted: &DeletedOffsets,
    ) {
        // A subject that has been freed has no record to count.
        let Some(slot) = self.find(subject) else { return };
        let last = self.get(slot).and_then(|slot| slot.last);
        let counted_last = last.filter(|last| !uncounted.hides(*last));

        // A subject has a history only from its second counted record on. If this call creates the
        // history, first add the last record, which was counted without one.
        if counted_last.is_some() || offsets.len() > 1 {
            let histories = &mut self.map_mut().histories;
            if let Some(last) = counted_last
                && histories.get(slot).is_none()
            {
                histories.push_front(slot, last);
            }
            for offset in offsets.iter().rev() {
                histories.push_front(slot, *offset);
            }
        }

        // If the last record does not count, the newest added offset becomes the last one. This
        // resolves a subject whose last record was removed.
        self.set_last(slot, counted_last.or(offsets.last().copied()));
    }

    /// Clears the dirty flag of a slot.
    pub(super) fn mark_clean(&mut self, slot: u32) {
        match &mut self.0 {
            Repr::Empty => {}
            Repr::Single { dirty, .. } => *dirty = false,
            Repr::Map(map) => map.change(slot, |entry| entry.set_dirty(false)),
        }
    }

    /// Completes the table after the last call of [`Self::load`].
    pub(super) fn loaded(&mut self, uncounted: &DeletedOffsets) {
        if let Repr::Map(map) = &mut self.0 {
            map.histories.loaded(|offset| !uncounted.hides(offset));
            map.index_last_offsets();
        }
    }

    /// Replaces the last offset of a slot. Returns `true` if the slot became dirty.
    pub(super) fn set_last(&mut self, slot: u32, last: Option<Offset>) -> bool {
        match &mut self.0 {
            Repr::Empty => false,
            Repr::Single { dirty, unresolved, end, .. } => {
                *end = last.map_or(0, |last| last.saturating_add(1));
                *unresolved = false;
                !std::mem::replace(dirty, true)
            }
            Repr::Map(map) => map.set_last(slot, last),
        }
    }

    /// Replaces the lower bound on the first offset of a slot.
    pub(super) fn set_first(&mut self, slot: u32, offset: Offset) {
        match &mut self.0 {
            Repr::Empty => {}
            Repr::Single { first, .. } => *first = offset,
            Repr::Map(map) => map.change(slot, |entry| entry.first = offset),
        }
    }

    /// Records that only a search can find the last record of a slot. Returns `true` if there are
    /// enough such slots to justify it.
    pub(super) fn mark_unresolved(&mut self, slot: u32) -> bool {
        match &mut self.0 {
            Repr::Empty => {}
            Repr::Single { unresolved, .. } => *unresolved = true,
            Repr::Map(map) => return map.mark_unresolved(slot),
        }
        false
    }

    /// Returns the slots that [`Self::mark_unresolved`] has marked.
    pub(super) fn unresolved(&self) -> Vec<u32> {
        match &self.0 {
            Repr::Empty => Vec::new(),
            Repr::Single { unresolved, .. } => Vec::from_iter(unresolved.then_some(0)),
            Repr::Map(map) => map.unresolved(),
        }
    }

    /// Returns the number of subjects that have a last offset.
    pub(super) fn len(&self) -> usize {
        self.map().map_or_else(|| self.all().count(), SubjectMap::len)
    }

    /// Iterates over the slots whose last offset is in `range`, in the order of that offset.
    pub(super) fn ending_in(
        &self,
        range: Range<Offset>,
    ) -> impl DoubleEndedIterator<Item = (u32, Slot<'_>)> {
        let single = self.single().and_then(|slot| range.contains(&slot.last?).then_some(0));
        let several = self.map().map(|map| map.ending_in(range)).into_iter().flatten();
        several.chain(single).filter_map(|slot| Some((slot, self.get(slot)?)))
    }

    /// Records a visible record of the slot at `offset`. Returns `true` if the slot became dirty.
    /// With a `limit` above 1, the slot also gets a history, without the `hidden` offsets.
    pub(super) fn add_record(
        &mut self,
        slot: u32,
        offset: Offset,
        limit: u32,
        hidden: &DeletedOffsets,
    ) -> bool {
        if let Repr::Single { first, end, .. } = &mut self.0
            && limit <= 1
        {
            if *end == 0 {
                *first = offset;
            }
            let last = offset.max(end.saturating_sub(1));
            return self.set_last(slot, Some(last));
        }
        self.map_mut().add_record(slot, offset, limit, hidden)
    }

    /// Releases the slots of a column whose batch has left the WAL index.
    pub(super) fn release(&mut self, column: &Column, count: u64) {
        match column {
            Column::One(slot) => self.release_slot(*slot, u32::try_from(count).unwrap_or(u32::MAX)),
            Column::Each(slots) => slots.iter().for_each(|slot| self.release_slot(*slot, 1)),
        }
    }

    /// Records that this many records in WAL batches no longer refer to a slot.
    /// The count can be too low, because [`Self::acquire_slot`] stops counting at `u32::MAX`.
    pub(super) fn release_slot(&mut self, slot: u32, records: u32) {
        match &mut self.0 {
            Repr::Empty => {}
            Repr::Single { wal_records, .. } => *wal_records = wal_records.saturating_sub(records),
            Repr::Map(map) => map.release(slot, records),
        }
    }

    /// Frees the subjects that have no record and that no WAL batch refers to, unless they are few.
    pub(super) fn sweep(&mut self) {
        if let Repr::Map(map) = &mut self.0 {
            map.sweep();
        }
    }

    /// Iterates over the names of the first and the last subject.
    pub(super) fn outermost(&self) -> impl Iterator<Item = &[u8]> {
        let several = self.map().into_iter().flat_map(SubjectMap::outermost);
        several.chain(self.single().map(|slot| slot.name))
    }

    /// Returns the slots that match `filter`, or `None` if more than `examined` subjects would have
    /// to be examined.
    pub(super) fn few_matching(&self, filter: &Filter, examined: usize) -> Option<Vec<Slot<'_>>> {
        let found = match (self.map(), filter.as_literal()) {
            (Some(map), None) => return map.few_matching(filter, examined),
            (_, Some(subject)) => self.find(&subject).and_then(|slot| self.get(slot)),
            (None, None) => self.single().filter(|slot| filter.matches_canonical(slot.name)),
        };
        Some(Vec::from_iter(found))
    }

    /// Resolves a column to its subjects.
    pub(super) fn subjects(&self, column: &Column) -> Subjects {
        let name = |slot: &u32| self.get(*slot).map_or_else(removed_subject, |slot| slot.subject());
        match column {
            Column::One(slot) => Subjects::One(name(slot)),
            Column::Each(slots) => {
                // A batch usually repeats a few subjects, so each of them is copied once.
                let mut copies = HashMap::with_capacity(slots.len().min(self.len()));
                let copy = |slot| copies.entry(slot).or_insert_with(|| name(slot)).clone();
                Subjects::Each(slots.iter().map(copy).collect::<Arc<[_]>>())
            }
        }
    }

    /// Iterates in subject order over the slots that match `filter`, starting after `after`.
    pub(super) fn matching<'a>(
        &'a self,
        filter: &'a Filter,
        after: Option<&Subject>,
    ) -> Box<dyn Iterator<Item = (u32, Slot<'a>)> + 'a> {
        if let Some(map) = self.map() {
            return map.matching(filter, after);
        }
        let is_after = |name| after.is_none_or(|after| compare(name, after.as_bytes()).is_gt());
        let single =
            self.single().filter(|slot| is_after(slot.name) && filter.matches_canonical(slot.name));
        Box::new(single.into_iter().map(|slot| (0, slot)))
    }

    /// Clears the histories of all subjects after the per-subject limit has changed. Returns
    /// the affected subjects.
    pub(super) fn clear_histories(&mut self) -> Vec<Subject> {
        match &mut self.0 {
            Repr::Empty | Repr::Single { .. } => Vec::new(),
            Repr::Map(map) => map.clear_histories(),
        }
    }

    /// Iterates over all subjects that have a last offset.
    pub(super) fn all(&self) -> impl Iterator<Item = Slot<'_>> {
        let all = self.single().into_iter().chain(self.map().into_iter().flat_map(SubjectMap::all));
        all.filter(|slot| slot.last.is_some())
    }

    /// Returns a lower bound on the first visible offset at or after `from` that matches `filter`,
    /// or `None` if there is no such record. It examines all subjects that the filter can match.
    pub(super) fn nearest(&self, filter: &Filter, from: Offset) -> Option<Offset> {
        let later = self.matching(filter, None).filter(|(_, slot)| slot.last >= Some(from));
        let mut nearest = None;
        for (_, slot) in later {
            if slot.first <= from {
                return Some(from);
            }
            nearest = Some(slot.first.min(nearest.unwrap_or(Offset::MAX)));
        }
        nearest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(name: &'static str) -> Subject {
        Subject::from_canonical(name.as_bytes().into()).unwrap()
    }

    /// Returns the first and last offset of a subject.
    fn span_of(table: &SubjectTable, name: &'static str) -> Option<(Offset, Option<Offset>)> {
        let slot = table.get(table.find(&subject(name))?)?;
        assert_eq!(slot.subject(), subject(name));
        Some((slot.first, slot.last))
    }

    #[test]
    fn single_subject_state_survives_conversion_to_map() {
        let mut table = SubjectTable::default();
        let hidden = DeletedOffsets::default();
        table.intern(&Subjects::One(subject("a")), 2);
        assert!(table.add_record(0, 5, 0, &hidden), "the slot becomes dirty");
        assert!(!table.add_record(0, 6, 0, &hidden));
        assert!(matches!(table.0, Repr::Single { .. }) && table.heap_subjects() == 0);
        for expected in [11, 11] {
            assert_eq!(span_of(&table, "a"), Some((5, Some(6))));
            let matching = |filter: &[u8]| {
                let filter = Filter::mqtt(&filter.to_vec().into()).unwrap();
                table.matching(&filter, None).map(|(slot, _)| slot).collect::<Vec<_>>()
            };
            assert_eq!((matching(b"+")[0], matching(b"a")), (0, vec![0]));
            table.intern(&Subjects::One(subject("b")), 1);
            assert_eq!(table.heap_subjects(), expected);
        }
        assert!(!table.add_record(0, 7, 0, &hidden), "the slot is still dirty");
        assert!(table.ending_in(0..8).map(|(slot, _)| slot).eq([0]));
    }

    #[test]
    fn per_subject_history_converts_table_to_map() {
        let mut table = SubjectTable::default();
        let hidden = DeletedOffsets::default();
        table.intern(&Subjects::One(subject("a")), 3);
        for offset in 0..3 {
            table.add_record(0, offset, 2, &hidden);
        }
        let newest = table.get(0).and_then(|slot| slot.history.cloned());
        assert_eq!(newest, Some([0, 1, 2].into()));
        assert_eq!(span_of(&table, "a"), Some((0, Some(2))));
    }
}
