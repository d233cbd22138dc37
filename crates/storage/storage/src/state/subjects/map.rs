//! The subject table of a log with more than one subject. A *slot* is the number of a subject in
//! the table.

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::ops::Range;

use hashbrown::{DefaultHashBuilder, HashTable};
use model::filter::Filter;
use model::subject::Subject;

use super::Slot;
use super::entries::{Entries, Entry};
use super::histories::Histories;
use super::last_offsets::LastOffsets;
use super::order::SlotOrder;
use crate::engine::Offset;
use crate::state::log::DeletedOffsets;
use crate::state::memory_usage::{SUBJECT, SUBJECT_NAME_BYTES};

/// The number of subjects that need as much memory as an empty map.
const MAP_WEIGHT: usize = 9;
/// The number of idle subjects that are kept, because a log that is drained often needs them again.
const IDLE_KEPT: usize = 64;
/// One pass over all subjects is cheaper than a search for each of one in this many.
const PASS_RATIO: usize = 16;
/// The number of unresolved subjects below which their memory does not justify a search.
const UNRESOLVED_MIN: usize = 256;

/// Maps subjects to reusable slot numbers and tracks the offsets of each subject.
#[derive(Debug, Default)]
pub(super) struct SubjectMap {
    entries: Entries,
    in_order: SlotOrder,
    /// Used for the lookup on every append, where the ordered list would be too slow.
    by_hash: HashTable<u32>,
    hasher: DefaultHashBuilder,
    pub(super) histories: Histories,
    by_last: LastOffsets,
    /// The slots whose last record was removed, and whose previous record is unknown.
    unresolved: BTreeSet<u32>,
    /// The slots that have been idle at some time since the last sweep.
    idle: Vec<u32>,
    /// The sum of the name lengths, each divided by [`SUBJECT_NAME_BYTES`].
    long_names: usize,
}

impl SubjectMap {
    /// Returns the number of short subjects that need as much memory as the map.
    pub(super) fn weight(&self) -> usize {
        MAP_WEIGHT
            + self.by_hash.len()
            + self.long_names
            + self.histories.memory() / SUBJECT as usize
    }

    /// See [`SubjectTable::removed_weight`](super::SubjectTable::removed_weight).
    pub(super) fn removed_weight(&self) -> usize {
        let all = self.by_hash.len();
        let removed = all.saturating_sub(self.len());
        removed + removed.saturating_mul(self.long_names).checked_div(all).unwrap_or(0)
    }

    /// Returns the number of subjects that have a last offset.
    pub(super) fn len(&self) -> usize {
        self.by_last.len()
    }

    /// See [`SubjectTable::find`](super::SubjectTable::find).
    pub(super) fn find(&self, name: &[u8]) -> Option<u32> {
        let matches = |slot: &u32| self.entries.name(*slot) == name;
        self.by_hash.find(self.hasher.hash_one(name), matches).copied()
    }

    /// Adds a subject that the map does not contain, and returns its slot.
    pub(super) fn insert(&mut self, name: &[u8]) -> u32 {
        self.long_names += name.len() / SUBJECT_NAME_BYTES;
        let slot = self.entries.insert(name);
        let hash = |slot: &u32| self.hasher.hash_one(self.entries.name(*slot));
        self.by_hash.insert_unique(hash(&slot), slot, hash);
        self.in_order.insert(&self.entries, slot);
        slot
    }

    pub(super) fn get(&self, slot: u32) -> Option<Slot<'_>> {
        let (name, entry) = self.entries.get(slot)?;
        let history = self.histories.get(slot);
        Some(Slot { name, first: entry.first, last: entry.end.checked_sub(1), history })
    }

    pub(super) fn change<T>(&mut self, slot: u32, change: impl FnOnce(&mut Entry) -> T) {
        self.entries.get_mut(slot).map(change);
    }

    /// Notes a new visible record of a subject, and returns `true` if its slot became dirty, so
    /// that the next checkpoint must store it.
    pub(super) fn add_record(
        &mut self,
        slot: u32,
        offset: Offset,
        max_per_subject: u32,
        hidden: &DeletedOffsets,
    ) -> bool {
        let Some(entry) = self.entries.get_mut(slot) else { return false };
        // `entry.end` is the last offset of the subject plus 1, or 0 if it has no record.
        let previous_last = entry.end.checked_sub(1);
        if previous_last.is_none() {
            entry.first = offset;
        }

        // A limit per subject above 1 needs a history, which lists the offsets of the subject.
        if max_per_subject > 1 {
            if self.histories.get(slot).is_some() {
                self.histories.push_back(slot, offset);
            } else if let Some(last) = previous_last
                && !hidden.hides(last)
            {
                // A subject gets its history with its second counted record.
                self.histories.push_back(slot, last);
                self.histories.push_back(slot, offset);
            }
        }

        let last = previous_last.map_or(offset, |previous| previous.max(offset));
        self.set_last(slot, Some(last))
    }

    /// See [`SubjectTable::set_last`](super::SubjectTable::set_last).
    pub(super) fn set_last(&mut self, slot: u32, last: Option<Offset>) -> bool {
        let Some(entry) = self.entries.get_mut(slot) else { return false };
        let before = entry.end.checked_sub(1);
        entry.end = last.map_or(0, |last| last + 1);
        let was_dirty = entry.set_dirty(true);

        if before != last {
            match last {
                Some(last) => self.by_last.insert(last, slot),
                // Releasing no records only lists the slot for the next sweep, if it is idle.
                None => self.release(slot, 0),
            }
            if let Some(before) = before {
                self.by_last.remove(&self.entries, before);
            }
            self.unresolved.remove(&slot);
        }
        !was_dirty
    }

    /// Indexes the last offsets that were set with [`Self::change`].
    pub(super) fn index_last_offsets(&mut self) {
        self.by_last = LastOffsets::of(&self.entries);
    }

    /// See [`SubjectTable::ending_in`](super::SubjectTable::ending_in).
    pub(super) fn ending_in(&self, range: Range<Offset>) -> impl DoubleEndedIterator<Item = u32> {
        self.by_last.within(&self.entries, range)
    }

    /// See [`SubjectTable::mark_unresolved`](super::SubjectTable::mark_unresolved).
    pub(super) fn mark_unresolved(&mut self, slot: u32) -> bool {
        self.unresolved.insert(slot);
        self.unresolved.len() >= UNRESOLVED_MIN.max(self.len() / PASS_RATIO)
    }

    pub(super) fn unresolved(&self) -> Vec<u32> {
        self.unresolved.iter().copied().collect()
    }

    /// See [`SubjectTable::release_slot`](super::SubjectTable::release_slot).
    pub(super) fn release(&mut self, slot: u32, records: u32) {
        // A column has `REMOVED_SLOT` for a record whose subject was released earlier.
        let Some(entry) = self.entries.get_mut(slot) else { return };
        entry.wal_records = entry.wal_records.saturating_sub(records);
        if entry.is_idle() {
            self.queue_for_sweep(slot);
        }
    }

    /// Lets [`Self::sweep`] free a subject if it has no visible record and is in no WAL batch.
    pub(super) fn queue_for_sweep_if_idle(&mut self, slot: u32) {
        if self.entries.get(slot).is_some_and(|(_, entry)| entry.is_idle()) {
            self.queue_for_sweep(slot);
        }
    }

    #[inline]
    fn queue_for_sweep(&mut self, slot: u32) {
        // A long list is not searched, because the sweep tolerates duplicates.
        if self.idle.len() > IDLE_KEPT || !self.idle.contains(&slot) {
            self.idle.push(slot);
        }
    }

    /// Frees the idle subjects, unless they are few. A subject is idle if it has no visible record
    /// and no WAL batch refers to it.
    pub(super) fn sweep(&mut self) {
        if self.idle.len() <= IDLE_KEPT {
            return;
        }

        // Remove a few slots from `in_order` one by one. For many, one pass at the end is cheaper.
        let prunes_order_at_end = self.idle.len() > self.by_hash.len() / PASS_RATIO;
        for slot in std::mem::take(&mut self.idle) {
            // The subject can have new records, or be listed twice and already be freed.
            let idle = self.entries.get(slot).filter(|(_, entry)| entry.is_idle());
            let Some((name, _)) = idle else { continue };
            let hash = self.hasher.hash_one(name);
            if let Ok(found) = self.by_hash.find_entry(hash, |other| *other == slot) {
                found.remove();
            }
            if !prunes_order_at_end {
                self.in_order.remove(&self.entries, slot);
            }
            // The memory estimate counts a long name as several subjects.
            self.long_names -= name.len() / SUBJECT_NAME_BYTES;
            self.entries.remove(slot);
        }

        if prunes_order_at_end {
            self.in_order.retain(|slot| self.entries.get(*slot).is_some());
        }
        let capacity = 4 * (self.by_hash.len() + IDLE_KEPT);
        self.by_hash.shrink_to(capacity, |slot| self.hasher.hash_one(self.entries.name(*slot)));
    }

    /// See [`SubjectTable::outermost`](super::SubjectTable::outermost).
    pub(super) fn outermost(&self) -> impl Iterator<Item = &[u8]> {
        self.in_order.outermost().map(|slot| self.entries.name(slot))
    }

    /// See [`SubjectTable::few_matching`](super::SubjectTable::few_matching).
    pub(super) fn few_matching(&self, filter: &Filter, examined: usize) -> Option<Vec<Slot<'_>>> {
        let mut scan = self.in_order.scan(&self.entries, filter, None);
        let found = scan.by_ref().take(examined).filter_map(|slot| self.get(slot?)).collect();
        scan.next().is_none().then_some(found)
    }

    /// See [`SubjectTable::matching`](super::SubjectTable::matching).
    pub(super) fn matching<'a>(
        &'a self,
        filter: &'a Filter,
        after: Option<&Subject>,
    ) -> Box<dyn Iterator<Item = (u32, Slot<'a>)> + 'a> {
        let found = self.in_order.scan(&self.entries, filter, after).flatten();
        Box::new(found.filter_map(|slot| Some((slot, self.get(slot)?))))
    }

    /// See [`SubjectTable::clear_histories`](super::SubjectTable::clear_histories).
    pub(super) fn clear_histories(&mut self) -> Vec<Subject> {
        let counted = self.histories.clear().into_iter();
        counted.filter_map(|slot| Some(self.get(slot)?.subject())).collect()
    }

    /// Iterates over all subjects.
    pub(super) fn all(&self) -> impl Iterator<Item = Slot<'_>> {
        self.entries.iter().filter_map(|(slot, _)| self.get(slot))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use model::tree::SubjectTree;

    use super::*;
    use crate::suite::Generator;

    #[test]
    fn subject_map_agrees_with_subject_tree() {
        let mut random = Generator::new(3);
        let mut map = SubjectMap::default();
        let mut expected = SubjectTree::new();
        for step in 0..30_000 {
            let line = random.below(40);
            let number = random.below(60);
            let name = format!("{line}{}", ["", "/", "-x/"][step % 3]) + &number.to_string();
            let subject = Subject::from_canonical(name.into()).unwrap();
            let slot = map.find(subject.as_bytes());
            assert_eq!(slot.as_ref(), expected.get(&subject));
            match slot {
                None if step < 10_000 || step % 8 == 0 => {
                    expected.insert(&subject, map.insert(subject.as_bytes()));
                }
                Some(slot) if step >= 10_000 => {
                    map.idle = vec![slot; if step % 50 == 0 { 1_000 } else { IDLE_KEPT + 1 }];
                    map.sweep();
                    expected.remove(&subject);
                }
                Some(_) | None => {}
            }
            if step % 500 == 0 {
                for filter in ["#".to_owned(), format!("+/{number}"), format!("{line}/#")] {
                    let filter = Filter::mqtt(&Bytes::from(filter)).unwrap();
                    let after = (step % 1_000 == 0).then_some(&subject);
                    let found = map.matching(&filter, after).map(|(at, slot)| (slot.subject(), at));
                    assert!(
                        found.eq(expected.matching(&filter, after).map(|(s, at)| (s.clone(), *at)))
                    );
                }
            }
        }
    }
}
