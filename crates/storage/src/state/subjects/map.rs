//! The subject table of a log with more than one subject.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashTable};
use model::filter::Filter;
use model::subject::Subject;
use model::tree::SubjectTree;

use super::Slot;
use crate::engine::Offset;
use crate::state::log::DeletedOffsets;
use crate::state::memory_usage::SUBJECT_NAME_BYTES;

/// Maximum number of subjects that are searched linearly.
const LINEAR_SUBJECTS_MAX: usize = 8;

/// Maps subjects to reusable slot numbers and tracks the offsets of each subject.
#[derive(Debug, Default)]
pub(super) struct SubjectMap {
    entries: Vec<Entry>,
    /// Built only when there are more than [`LINEAR_SUBJECTS_MAX`] subjects.
    by_name: Option<Box<ByName>>,
    free: Vec<u32>,
    /// The number of subjects after the last sweep.
    swept: usize,
    /// The sum of the name lengths, each divided by [`SUBJECT_NAME_BYTES`].
    long_names: usize,
}

/// Indexes from subject to slot.
#[derive(Debug, Default)]
struct ByName {
    in_order: SubjectTree<u32>,
    /// Used for the lookup on every append, where the ordered tree would be too slow.
    by_hash: HashTable<u32>,
    hasher: DefaultHashBuilder,
}

impl ByName {
    fn get(&self, subject: &Subject, entries: &[Entry]) -> Option<u32> {
        let subject = Some(subject);
        let matches = |slot: &u32| subject_at(entries, *slot) == subject;
        self.by_hash.find(self.hasher.hash_one(subject), matches).copied()
    }

    /// Indexes a slot whose entry already exists.
    fn insert(&mut self, slot: u32, entries: &[Entry]) {
        let Some(subject) = subject_at(entries, slot) else { return };
        let hash = |slot: &u32| self.hasher.hash_one(subject_at(entries, *slot));
        self.by_hash.insert_unique(hash(&slot), slot, hash);
        self.in_order.insert(subject, slot);
    }

    fn remove(&mut self, slot: u32, subject: &Subject) {
        self.in_order.remove(subject);
        let hash = self.hasher.hash_one(Some(subject));
        if let Ok(existing) = self.by_hash.find_entry(hash, |it| *it == slot) {
            existing.remove();
        }
    }
}

fn subject_at(entries: &[Entry], slot: u32) -> Option<&Subject> {
    entries.get(slot as usize).map(|entry| &entry.subject)
}

/// The state of one subject.
#[derive(Debug)]
pub(super) struct Entry {
    subject: Subject,
    /// See [`Slot::first`].
    pub(super) first: Offset,
    /// See [`Slot::last`].
    pub(super) last: Option<Offset>,
    /// The number of records in WAL batches that refer to this slot.
    pub(super) wal_records: u32,
    /// `true` if the row has changed since the last checkpoint.
    pub(super) dirty: bool,
    /// See [`Slot::newest`].
    #[expect(
        clippy::box_collection,
        reason = "few entries have it, and the box keeps the others small"
    )]
    pub(super) newest: Option<Box<VecDeque<Offset>>>,
}

impl Entry {
    fn of(subject: &Subject) -> Self {
        let (subject, first, last, wal_records) = (subject.detached(), 0, None, 0);
        Self { subject, first, last, wal_records, dirty: false, newest: None }
    }

    fn slot(&self) -> Slot<'_> {
        let subject = Cow::Borrowed(&self.subject);
        Slot { subject, first: self.first, last: self.last, newest: self.newest.as_deref() }
    }

    /// Returns `true` if no WAL batch refers to the subject and it has no visible record.
    fn is_idle(&self, first: Offset) -> bool {
        self.wal_records == 0 && self.last.is_none_or(|last| last < first)
    }

    fn clear(&mut self) -> Subject {
        (self.last, self.newest, self.dirty) = (None, None, false);
        std::mem::take(&mut self.subject)
    }
}

impl SubjectMap {
    pub(super) fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    /// Returns the number of further subjects that the long names count as.
    pub(super) fn long_names(&self) -> usize {
        self.long_names
    }

    /// Removes a slot from the indexes and makes it reusable.
    fn free_slot(&mut self, slot: u32, subject: &Subject) {
        if let Some(by_name) = &mut self.by_name {
            by_name.remove(slot, subject);
        }
        self.long_names -= subject.as_bytes().len() / SUBJECT_NAME_BYTES;
        self.free.push(slot);
    }

    /// See [`SubjectTable::find`](super::SubjectTable::find).
    pub(super) fn find(&self, subject: &Subject) -> Option<u32> {
        if let Some(by_name) = &self.by_name {
            return by_name.get(subject, &self.entries);
        }
        self.occupied().find(|(entry, _)| entry.subject == *subject).map(|(_, slot)| slot)
    }

    /// Returns the slot of a subject, creating it if necessary.
    pub(super) fn slot_for(&mut self, subject: &Subject) -> u32 {
        if let Some(slot) = self.find(subject) {
            return slot;
        }
        self.long_names += subject.as_bytes().len() / SUBJECT_NAME_BYTES;
        let entry = Entry::of(subject);
        let slot = match self.free.pop() {
            Some(slot) => {
                if let Some(existing) = self.entries.get_mut(slot as usize) {
                    *existing = entry;
                }
                slot
            }
            None => {
                self.entries.push(entry);
                u32::try_from(self.entries.len() - 1).expect("fewer subjects than 2^32")
            }
        };
        match &mut self.by_name {
            Some(by_name) => by_name.insert(slot, &self.entries),
            None if self.entries.len() > LINEAR_SUBJECTS_MAX => {
                let mut by_name = Box::<ByName>::default();
                self.occupied().for_each(|(_, slot)| by_name.insert(slot, &self.entries));
                self.by_name = Some(by_name);
            }
            None => {}
        }
        slot
    }

    /// Iterates over the occupied entries and their slots.
    fn occupied(&self) -> impl Iterator<Item = (&Entry, u32)> {
        self.entries.iter().zip(0_u32..).filter(|(_, slot)| !self.free.contains(slot))
    }

    pub(super) fn get(&self, slot: u32) -> Option<Slot<'_>> {
        self.entries.get(slot as usize).map(Entry::slot)
    }

    pub(super) fn change(&mut self, slot: u32, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = self.entries.get_mut(slot as usize) {
            change(entry);
        }
    }

    /// See [`SubjectTable::add_record`](super::SubjectTable::add_record).
    pub(super) fn add_record(
        &mut self,
        slot: u32,
        offset: Offset,
        limit: u32,
        hidden: &DeletedOffsets,
    ) -> bool {
        let Some(entry) = self.entries.get_mut(slot as usize) else { return false };
        if entry.last.is_none() {
            entry.first = offset;
        }
        if limit > 1 {
            // A limit that was raised from 1 continues with the record that it has counted.
            let last = entry.last;
            let newest = entry.newest.get_or_insert_with(|| Box::new(last.into_iter().collect()));
            newest.push_back(offset);
            if newest.len() > limit as usize {
                newest.retain(|offset| !hidden.hides(*offset));
            }
            while newest.len() > limit as usize {
                newest.pop_front();
            }
        }
        entry.last = entry.last.max(Some(offset));
        !std::mem::replace(&mut entry.dirty, true)
    }

    /// See [`SubjectTable::remove_if_idle`](super::SubjectTable::remove_if_idle).
    pub(super) fn remove_if_idle(&mut self, slot: u32, first: Offset) {
        if self.free.contains(&slot) {
            return;
        }
        let entry = self.entries.get_mut(slot as usize).filter(|entry| entry.is_idle(first));
        if let Some(subject) = entry.map(Entry::clear) {
            self.free_slot(slot, &subject);
        }
    }

    /// See [`SubjectTable::sweep`](super::SubjectTable::sweep).
    pub(super) fn sweep(&mut self, first: Offset) -> Vec<Subject> {
        if self.len() < 2 * self.swept + 64 {
            return Vec::new();
        }
        let free: hashbrown::HashSet<u32> = self.free.iter().copied().collect();
        let entries = self.entries.iter_mut().zip(0_u32..);
        let idle = entries.filter(|(entry, slot)| entry.is_idle(first) && !free.contains(slot));
        let removed: Vec<_> = idle.map(|(entry, slot)| (slot, entry.clear())).collect();
        for (slot, subject) in &removed {
            self.free_slot(*slot, subject);
        }
        self.swept = self.len();
        removed.into_iter().map(|(_, subject)| subject).collect()
    }

    /// See [`SubjectTable::matching`](super::SubjectTable::matching).
    pub(super) fn matching<'a>(
        &'a self,
        filter: &'a Filter,
        after: Option<&Subject>,
    ) -> Box<dyn Iterator<Item = (u32, Slot<'a>)> + 'a> {
        if let Some(by_name) = &self.by_name {
            let found = by_name.in_order.matching(filter, after);
            return Box::new(found.filter_map(|(_, slot)| Some((*slot, self.get(*slot)?))));
        }
        let mut tree = SubjectTree::new();
        for (entry, slot) in self.occupied() {
            tree.insert(&entry.subject, slot);
        }
        let found: Vec<u32> = tree.matching(filter, after).map(|(_, slot)| *slot).collect();
        Box::new(found.into_iter().filter_map(|slot| Some((slot, self.get(slot)?))))
    }

    /// See [`SubjectTable::clear_newest`](super::SubjectTable::clear_newest).
    pub(super) fn clear_newest(&mut self) -> Vec<Subject> {
        let counted = |entry: &mut Entry| entry.newest.take().map(|_| entry.subject.clone());
        self.entries.iter_mut().filter_map(counted).collect()
    }

    /// Iterates over all slots, including free ones.
    pub(super) fn all(&self) -> impl Iterator<Item = Slot<'_>> {
        self.entries.iter().map(Entry::slot)
    }
}
