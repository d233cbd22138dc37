//! Updates the subject table when records are removed, and frees the subjects that have no record
//! left (ADR 101).
//!
//! When the last record of a subject is removed, the state usually knows the previous one, or that
//! there is none. Otherwise the subject is *unresolved* until a query has searched the log.

use std::ops::Range;

use model::subject::Subject;

use super::log::Log;
use super::memory_usage::{EntryKind, SUBJECT};
use super::subjects::{REMOVED_SLOT, Slot};
use super::{Location, State};
use crate::engine::{LogId, Offset};

/// The memory of removed subjects from which a log is counted, in bytes.
const HELD_BYTES_MIN: u64 = 64 << 10;
/// The memory of the removed subjects of all logs at which the WAL is flushed, in bytes.
const HELD_BYTES_MAX: u64 = 8 << 20;

impl<P: Location> Log<P> {
    /// Returns `true` if no search can ever find the record again.
    pub(super) fn is_removed(&self, offset: Offset) -> bool {
        let extra = self.extra();
        offset < self.row.first
            || extra.deleted.contains(offset)
            || extra.transactions.as_ref().is_some_and(|all| all.excluded.contains(offset))
    }

    /// Returns the ascending offsets of all remaining records of a subject, or `None` if only a
    /// search can find them.
    pub(super) fn known_offsets<'a>(
        &'a self,
        slot: &Slot<'a>,
    ) -> Option<impl DoubleEndedIterator<Item = Offset> + use<'a, P>> {
        let first = slot.first.max(self.row.first);
        let extra = self.extra();
        // The offsets are known if the history has them all, or if only the last record remains.
        let is_counted = extra.policy.max_per_subject.is_some() && first >= extra.counted_from;
        let is_alone = |last| last <= first || extra.deleted.contains_all(first..last);
        if !is_counted && !slot.last.is_none_or(is_alone) {
            return None;
        }

        let last = slot.last;
        let older = slot.history.into_iter().flatten().copied().filter(move |at| Some(*at) < last);
        Some(older.chain(last).filter(|offset| !self.is_removed(*offset)))
    }

    /// Returns the slot of a subject whose offsets are unknown, if the removal of all its records in
    /// `range` proves that its first record follows the range.
    pub(super) fn slot_starting_in(&self, subject: &Subject, range: &Range<Offset>) -> Option<u32> {
        let index = self.subjects.find(subject)?;
        let slot = self.subjects.get(index)?;
        let starts_in = range.contains(&slot.first.max(self.row.first));
        (starts_in && self.is_removed(range.end - 1) && self.known_offsets(&slot).is_none())
            .then_some(index)
    }

    /// Makes the WAL batches forget the subjects of the deleted records in `range` that no reader
    /// can reach. Otherwise one remaining record would keep all subjects of its batch in memory.
    pub(super) fn release_deleted_subjects(&mut self, range: &Range<Offset>) {
        let flushed = self.index.last_extent().map_or(0, |extent| extent.last + 1);
        let start = range.start.max(flushed);
        let end = range.end.min(self.floor().unwrap_or(u64::MAX));
        if self.extra().deleted.next(start).is_none_or(|next| next >= end) {
            return;
        }

        let batches = self.index.from(start).take_while(|batch| batch.base < end);
        let offsets = batches.flat_map(|batch| batch.base.max(start)..end.min(batch.last + 1));
        let deleted = offsets.filter(|at| self.extra().deleted.contains(*at));
        let unneeded: Vec<_> = deleted.filter(|at| !self.is_record_needed(*at)).collect();
        for offset in unneeded {
            if let Some(slot) = self.index.slot_mut(offset) {
                self.subjects.release_slot(std::mem::replace(slot, REMOVED_SLOT), 1);
            }
        }
    }
}

impl<P: Location> State<P> {
    /// Updates the subjects whose last record is in one of the ranges and has been removed.
    pub(super) fn update_subjects(&mut self, id: LogId, ranges: &[Range<Offset>]) {
        // The log can have been dropped, or lost with a damaged WAL.
        let Some(log) = self.logs.get(id) else { return };
        let slots = ranges.iter().flat_map(|range| log.subjects.ending_in(range.clone()));
        let removed = slots.filter(|(_, slot)| slot.last.is_some_and(|last| log.is_removed(last)));
        for slot in removed.map(|(slot, _)| slot).collect::<Vec<_>>() {
            self.update_subject(id, slot);
        }
        self.sweep_subjects(id);
    }

    /// Replaces the last offset of a slot (a subject's entry in the table) if that record has been
    /// removed. If the previous record is unknown, it marks the subject as unresolved instead.
    fn update_subject(&mut self, id: LogId, index: u32) {
        let Some(log) = self.logs.get_mut(id) else {
            debug_assert!(false, "the caller has found the slot in this log");
            return;
        };
        let is_stale = |slot: &Slot<'_>| slot.last.is_some_and(|last| log.is_removed(last));
        let Some(slot) = log.subjects.get(index).filter(is_stale) else { return };

        let known = log.known_offsets(&slot).map(|mut offsets| offsets.next_back());
        let last_in_history = slot
            .history
            .and_then(|history| history.iter().rfind(|offset| !log.is_removed(**offset)).copied());
        if let Some(last) = known {
            // All remaining records are known. `last` is `None` if the subject has none left.
            self.set_last(id, index, last);
        } else if last_in_history.is_some() {
            // An incomplete history lacks only older records, so its last one is the subject's.
            self.set_last(id, index, last_in_history);
        } else if log.subjects.mark_unresolved(index) {
            // The log now has enough unresolved subjects to justify a search.
            self.unresolved_logs.insert(id);
        }
    }

    fn set_last(&mut self, id: LogId, slot: u32, last: Option<Offset>) {
        let Some(log) = self.logs.get_mut(id) else {
            debug_assert!(false, "the caller has found the slot in this log");
            return;
        };
        if log.subjects.set_last(slot, last)
            && let Some(slot) = log.subjects.get(slot)
        {
            self.dirty.mark_subject(id, slot.name);
        }
    }

    /// See [`Log::release_deleted_subjects`].
    pub(super) fn release_deleted_subjects(&mut self, id: LogId, ranges: &[Range<Offset>]) {
        // The log can have been dropped, or lost with a damaged WAL.
        let Some(log) = self.logs.get_mut(id) else { return };
        ranges.iter().for_each(|range| log.release_deleted_subjects(range));
        self.sweep_subjects(id);
    }

    /// Frees the subjects of a log that nothing refers to.
    fn sweep_subjects(&mut self, id: LogId) {
        let Some(log) = self.logs.get_mut(id) else {
            debug_assert!(false, "the caller has just looked up the log");
            return;
        };
        let before = log.subjects.heap_subjects();
        log.subjects.sweep();
        self.usage.adjust(id, EntryKind::Subject, before, log.subjects.heap_subjects());
        self.note_held_subjects(id);
    }

    /// Records the memory of a log's subjects that have no record, if a cursor or a queue can hold them.
    pub(super) fn note_held_subjects(&mut self, id: LogId) {
        let is_pinned = |log: &&Log<P>| log.floor().is_some() || !log.extra().ref_counts.is_empty();
        let log = self.logs.get(id).filter(is_pinned);
        let bytes = log.map_or(0, |log| log.subjects.removed_weight() as u64 * SUBJECT);
        if bytes > HELD_BYTES_MIN {
            self.held_subjects.insert(id, bytes);
        } else if !self.held_subjects.is_empty() {
            self.held_subjects.remove(&id);
        }
    }

    /// Returns `true` once if the engine should flush its WAL, because readers pin so many removed
    /// records there that their subjects take much memory. A data file has its own list of subjects.
    pub fn take_flush_request(&mut self) -> bool {
        let is_due = self.held_subjects.values().sum::<u64>() > HELD_BYTES_MAX;
        if is_due {
            self.held_subjects.clear();
        }
        is_due
    }

    /// Corrects a subject's last offset from `from` to `to`, after a query found that record
    /// deleted.
    pub(super) fn correct_last(
        &mut self,
        id: LogId,
        subject: &Subject,
        from: Offset,
        to: Option<Offset>,
    ) {
        // The query ran without the lock, so the log or the subject can be gone or have changed.
        let Some(log) = self.logs.get(id) else { return };
        let Some(slot) = log.subjects.find(subject) else { return };
        if log.subjects.get(slot).is_some_and(|slot| slot.last == Some(from)) {
            self.set_last(id, slot, to);
            // The record that the query found can have been removed since.
            self.update_subject(id, slot);
            self.sweep_subjects(id);
        }
    }

    /// See [`Engine::note_purged`](crate::Engine::note_purged).
    pub(super) fn note_purged(&mut self, id: LogId, subject: &Subject, range: &Range<Offset>) {
        // The caller has checked this under the read lock, but a write can have come in between.
        let Some(log) = self.logs.get_mut(id) else { return };
        let Some(slot) = log.slot_starting_in(subject, range) else { return };
        log.subjects.set_first(slot, range.end);
        self.update_subject(id, slot);
        self.sweep_subjects(id);
    }

    /// Returns a log that has so many unresolved subjects that the engine should call
    /// [`Query::resolve_subjects`](super::query::Query::resolve_subjects) to free their memory.
    pub fn take_unresolved_log(&mut self) -> Option<LogId> {
        self.unresolved_logs.pop_first()
    }
}
