//! The queries that the subject table answers or narrows, so that their cost follows their result
//! and not the size of the log (ADR 101).
//!
//! The table has a *slot* for each subject, with bounds on its first and last offset. Under a limit
//! per subject, a slot can also have a *history*, which lists the offsets of its records.

use std::ops::Range;

use hashbrown::HashMap;
use model::filter::{Filter, FilterToken, WildcardScope};
use model::subject::Subject;

use super::{ATTEMPTS, BatchSource, FetchError, Query, Search, failed};
use crate::engine::{LogId, Offset, ReadError, SubjectSpan};
use crate::state::log::{DeletedOffsets, Extent, Log};
use crate::state::{Location, removed_subject};

/// The bounds on the number of subjects that are examined to narrow a search.
const EXAMINED_MIN: usize = 4;
const EXAMINED_MAX: usize = 512;
/// The number of offsets that a search must cover for each further subject that is examined.
const OFFSETS_PER_EXAMINED: u64 = 64;
/// The length up to which the history of a subject is copied instead of a search.
const COPIED_OFFSETS_MAX: usize = 64;
/// The number of unresolved subjects up to which each gets its own search.
const SEARCHES_MAX: usize = 16;
/// Maximum number of subjects that one pass over the log resolves.
const PASS_SUBJECTS: usize = 1 << 16;
/// The number of subjects that are corrected per acquisition of the lock.
const CORRECTED_PER_LOCK: usize = 1_024;

/// The subject table's answer to a search.
pub(super) enum SearchScope {
    /// These ascending offsets are the result.
    Offsets(Vec<Offset>),
    /// All matching records are in this range, which is not empty.
    Range(Range<Offset>),
    /// The filter can match too many subjects to examine them.
    Unknown,
}

/// Returns `true` if a filter is one or more literal tokens followed by a wildcard for the rest.
/// The subjects that it matches are adjacent in the order of their tokens.
pub fn is_prefix_filter(filter: &Filter) -> bool {
    let is_literal = |token: &FilterToken<'_>| matches!(token, FilterToken::Literal(_));
    filter.tokens().next().as_ref().is_some_and(is_literal)
        && matches!(
            filter.tokens().find(|token| !is_literal(token)),
            Some(FilterToken::TailZero | FilterToken::TailOne)
        )
}

impl<P: Location> Log<P> {
    /// Returns `true` if the filter is known to match every record.
    pub(super) fn matches_all(&self, filter: &Filter) -> bool {
        *filter == Filter::everything(WildcardScope::All)
            || (filter.is_literal() || is_prefix_filter(filter))
                && self.subjects.outermost().all(|name| filter.matches_canonical(name))
    }

    /// Uses the subject table to narrow a search for `filter` in `range`. Returns the exact
    /// offsets, a range that contains them, or `Unknown` if too many subjects would be examined.
    pub(super) fn scope(&self, filter: &Filter, range: &Range<Offset>) -> SearchScope {
        let end = range.end.min(self.stable_limit().unwrap_or(self.row.next));
        let range = range.start.max(self.row.first)..end;
        if range.is_empty() {
            return SearchScope::Offsets(Vec::new());
        }
        if !filter.is_literal() && self.matches_all(filter) {
            return SearchScope::Range(range);
        }

        // A longer range costs more to scan, which justifies examining more subjects.
        let affordable = usize::try_from((end - range.start) / OFFSETS_PER_EXAMINED);
        let examined_max = affordable.unwrap_or(usize::MAX).clamp(EXAMINED_MIN, EXAMINED_MAX);
        let Some(slots) = self.subjects.few_matching(filter, examined_max) else {
            return SearchScope::Unknown;
        };

        // Collect the exact offsets of each subject if they are known and few, and otherwise only
        // its two bounds. One such subject turns the result into a range around all offsets.
        let mut offsets = Vec::new();
        let mut has_exact_offsets = true;
        for slot in slots {
            let Some(last) = slot.last.filter(|last| *last >= range.start) else { continue };
            let is_short = slot.history.is_none_or(|history| history.len() <= COPIED_OFFSETS_MAX);
            if is_short && let Some(known) = self.known_offsets(&slot) {
                offsets.extend(known.filter(|offset| range.contains(offset)));
                continue;
            }

            // `slot.first` is only a lower bound, so prefer the start of a long history.
            let known_first = self.known_offsets(&slot).and_then(|mut known| known.next());
            let first = known_first.unwrap_or(slot.first);
            if first < end {
                offsets.extend([first.max(range.start), last.min(end - 1)]);
                has_exact_offsets = false;
            }
        }

        offsets.sort_unstable();
        match offsets[..] {
            [first, .., last] if !has_exact_offsets => SearchScope::Range(first..last + 1),
            _ => SearchScope::Offsets(offsets),
        }
    }

    /// Searches the WAL batches that overlap `range` for the last visible record of each subject,
    /// and sets its `found`. `open` maps the slots to search for to positions in `subjects`.
    fn find_last_records(
        &self,
        range: Range<Offset>,
        hidden: &DeletedOffsets,
        mut open: HashMap<u32, usize>,
        subjects: &mut [UnresolvedSubject],
    ) {
        // The scan runs backward, so the first visible record of a subject is its last one.
        for batch in self.index.below(range.end).rev() {
            if open.is_empty() || batch.last < range.start {
                break;
            }
            // If few subjects remain, skip the batches that have none of them. Searching a column
            // for a few slots is much faster than visiting its records.
            if open.len() <= SEARCHES_MAX && !open.keys().any(|slot| batch.column.contains(*slot)) {
                continue;
            }
            for offset in (batch.base..=batch.last).rev() {
                let slot = batch.column.of(batch.index(offset));
                if open.contains_key(&slot)
                    && !hidden.hides(offset)
                    && let Some(position) = open.remove(&slot)
                {
                    subjects[position].found = Some(offset);
                }
            }
        }
    }
}

/// A subject whose last record was removed.
struct UnresolvedSubject {
    subject: Subject,
    /// The offsets that can have its other records. The removed record is at the end.
    range: Range<Offset>,
    /// The last visible record, once it is found.
    found: Option<Offset>,
}

impl<P: Location, S: BatchSource<P>> Query<'_, P, S> {
    /// Returns the offset range of a subject, or `None` if it has no visible record. If the last
    /// offset in the subject table is outdated, this also corrects the table.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn subject(&self, log: LogId, subject: &Subject) -> Result<Option<SubjectSpan>, ReadError> {
        let (first, last, hidden) = {
            let state = self.state();
            let Some(stored) = state.existing(log) else { return Ok(None) };
            let slot = stored.subjects.find(subject).and_then(|slot| stored.subjects.get(slot));
            let Some(slot) = slot else { return Ok(None) };
            let Some(last) = slot.last else { return Ok(None) };
            let known_first = stored.known_offsets(&slot).and_then(|mut offsets| offsets.next());
            let first = known_first.unwrap_or(slot.first).max(stored.row.first);
            (first, last, stored.hidden_from_search())
        };
        if !hidden.hides(last) {
            return Ok(Some(SubjectSpan { first, last }));
        }

        // The last record in the subject table is hidden, so search the log for the one before it.
        let before = hidden.stable_limit.map_or(last, |limit| limit.min(last));
        let filter = Filter::literal(subject);
        let last_visible =
            self.last_within(log, &filter, first..before, Log::hidden_from_search)?;
        // Store the result for later queries, unless the last record is hidden only by an open
        // transaction and can still become visible.
        if !hidden.is_unstable(last) {
            self.state_mut().correct_last(log, subject, last, last_visible);
        }
        Ok(last_visible.map(|last| SubjectSpan { first, last }))
    }

    /// Returns up to `limit` subjects that match `filter` and have a visible record, in order,
    /// starting after `after`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn subjects(
        &self,
        log: LogId,
        filter: &Filter,
        after: Option<&Subject>,
        limit: usize,
    ) -> Result<Vec<(Subject, SubjectSpan)>, ReadError> {
        let mut spans = Vec::new();
        let mut after = after.cloned();
        // Fetch pages until the limit is reached, because a subject in the table can turn out to
        // have no visible record.
        while spans.len() < limit {
            let page: Vec<Subject> = {
                let state = self.state();
                let Some(stored) = state.existing(log) else { return Ok(spans) };
                let matching = stored.subjects.matching(filter, after.as_ref());
                let visible = matching.filter(|(_, slot)| slot.last.is_some());
                let subjects = visible.map(|(_, slot)| slot.subject());
                subjects.take(limit - spans.len()).collect()
            };
            let Some(last) = page.last() else { break };
            after = Some(last.clone());

            for subject in page {
                if let Some(span) = self.subject(log, &subject)? {
                    spans.push((subject, span));
                }
            }
        }
        Ok(spans)
    }

    /// See [`Engine::subject_count`](crate::Engine::subject_count).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn subject_count(&self, log: LogId) -> Result<u64, ReadError> {
        self.resolve_subjects(log)?;
        let (mut count, unstable) = {
            let state = self.state();
            let Some(found) = state.existing(log) else { return Ok(0) };
            let stable = found.stable_limit().unwrap_or(Offset::MAX);
            let unstable = found.subjects.ending_in(stable..Offset::MAX);
            let unstable: Vec<_> = unstable.map(|(_, slot)| slot.subject()).collect();
            (found.subjects.len() - unstable.len(), unstable)
        };

        // A subject whose last record is not stable counts only if it has an earlier visible one.
        for subject in unstable {
            if self.subject(log, &subject)?.is_some() {
                count += 1;
            }
        }
        Ok(count as u64)
    }

    /// See [`Engine::last_appended`](crate::Engine::last_appended).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn last_appended(
        &self,
        log: LogId,
        filter: &Filter,
        range: Range<Offset>,
    ) -> Result<Option<Offset>, ReadError> {
        if range.is_empty() {
            return Ok(None);
        }
        let found = self.last_within(log, filter, range.clone(), Log::uncommitted);
        let after_found = match found {
            Ok(Some(offset)) => offset + 1,
            Ok(None) | Err(ReadError::Unreadable(_)) => range.start,
            Err(error) => return Err(error),
        };

        // This follows the search, so that it notices a file which is removed meanwhile.
        let unseen = self.state().unseen_offsets(log, filter, after_found..range.end);
        let Some(unseen) = unseen else { return found };
        match found {
            Ok(found) => Ok(self.last_without_subject(log, unseen)?.or(found)),
            // An error would keep the caller from the records that remain.
            Err(_) => Ok(Some(unseen.end - 1)),
        }
    }

    /// Returns an upper bound on the offsets in `range` whose subject is in no data file, or `None` if
    /// the files have all subjects.
    fn last_without_subject(
        &self,
        log: LogId,
        mut range: Range<Offset>,
    ) -> Result<Option<Offset>, ReadError> {
        while !range.is_empty() {
            let last = range.end - 1;
            let extent =
                self.state().existing(log).and_then(|log| log.index.extent_below(range.end));
            let Some(extent) = extent.filter(|extent| extent.last >= last) else {
                return Ok(Some(last));
            };

            let part = extent.base.max(range.start)..range.end;
            match self.has_all_subjects(&extent, &part).map_err(failed) {
                Ok(true) => range.end = part.start,
                Ok(false) | Err(ReadError::Unreadable(_)) => return Ok(Some(last)),
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Returns `true` if an extent has the subject of each offset in `range`. A rewrite omits the
    /// dead batches, and replaces the subjects of other dead records.
    fn has_all_subjects(&self, extent: &Extent, range: &Range<Offset>) -> Result<bool, FetchError> {
        let count = |filter: &Filter| {
            let search = Search { filter, range: range.clone(), limit: usize::MAX };
            self.source.count(extent, &search, &DeletedOffsets::default())
        };
        let stored = count(&Filter::everything(WildcardScope::All))?;
        let replaced = count(&Filter::literal(&removed_subject()))?;
        Ok(stored == range.end - range.start && replaced == 0)
    }

    /// See [`Engine::note_purged`](crate::Engine::note_purged).
    pub fn note_purged(&self, log: LogId, subject: &Subject, range: Range<Offset>) {
        // Check under the read lock whether the purge changes the subject table. The frequent
        // rollups of a key-value bucket do not, and must not take the write lock.
        let slot = self.state().existing(log).and_then(|log| log.slot_starting_in(subject, &range));
        if slot.is_some() {
            self.state_mut().note_purged(log, subject, &range);
        }
    }

    /// Searches for the last records of the unresolved subjects of a log, and frees the subjects
    /// that have none.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if a data file is unreadable.
    pub fn resolve_subjects(&self, log: LogId) -> Result<(), ReadError> {
        let slots = self.state().existing(log).map(|log| log.subjects.unresolved());
        for slots in slots.unwrap_or_default().chunks(PASS_SUBJECTS) {
            let (mut subjects, flushed_end) = self.resolve_in_wal(log, slots);
            self.resolve_in_extents(log, flushed_end, &mut subjects)?;

            for part in subjects.chunks(CORRECTED_PER_LOCK) {
                let mut state = self.state_mut();
                for UnresolvedSubject { subject, range, found } in part {
                    state.correct_last(log, subject, range.end, *found);
                }
            }
        }
        Ok(())
    }

    /// Searches the WAL for the new last record of each subject in `slots` whose last record has
    /// been removed. Returns those subjects, with `found` set where the search has succeeded, and
    /// the end of the extents, in which the search for the others must continue.
    fn resolve_in_wal(&self, log: LogId, slots: &[u32]) -> (Vec<UnresolvedSubject>, Offset) {
        let state = self.state();
        let Some(log) = state.existing(log) else { return (Vec::new(), 0) };
        let hidden = log.hidden_from_search();

        let mut subjects = Vec::new();
        // The position in `subjects` of each slot whose last record is not found yet.
        let mut missing_by_slot = HashMap::new();
        // All records of these subjects are in `start..end`.
        let mut start = Offset::MAX;
        let mut end = 0;
        for index in slots {
            if let Some(slot) = log.subjects.get(*index)
                && let Some(last) = slot.last
                && hidden.hides(last)
                && !hidden.is_unstable(last)
            {
                let range = slot.first.max(hidden.first)..last;
                start = start.min(range.start);
                end = end.max(last);
                missing_by_slot.insert(*index, subjects.len());
                subjects.push(UnresolvedSubject { subject: slot.subject(), range, found: None });
            }
        }

        log.find_last_records(start..end, &hidden, missing_by_slot, &mut subjects);

        let flushed_end = log.index.last_extent().map_or(0, |extent| extent.last + 1);
        (subjects, flushed_end)
    }

    /// Searches the extents below `before`, newest first, for the last records that are missing.
    fn resolve_in_extents(
        &self,
        log: LogId,
        mut before: Offset,
        subjects: &mut [UnresolvedSubject],
    ) -> Result<(), ReadError> {
        let mut attempts = 0;
        loop {
            let open =
                subjects.iter().filter(|entry| entry.found.is_none() && entry.range.start < before);
            let Some(end) = open.map(|entry| entry.range.end).max() else { return Ok(()) };
            let (extent, hidden) = {
                let state = self.state();
                let Some(stored) = state.existing(log) else { return Ok(()) };
                let Some(extent) = stored.index.extent_below(end.min(before)) else {
                    return Ok(());
                };
                (extent, stored.hidden_from_search())
            };

            match self.resolve_in_extent(&extent, &hidden, subjects) {
                Ok(()) => before = extent.base,
                Err(FetchError::Moved) if attempts < ATTEMPTS => attempts += 1,
                Err(error) => return Err(failed(error)),
            }
        }
    }

    /// Searches one extent for the last records that are missing and can be in it.
    fn resolve_in_extent(
        &self,
        extent: &Extent,
        hidden: &DeletedOffsets,
        subjects: &mut [UnresolvedSubject],
    ) -> Result<(), FetchError> {
        let can_be_in_extent = |entry: &&mut UnresolvedSubject| {
            let overlaps = entry.range.start <= extent.last && entry.range.end > extent.base;
            entry.found.is_none() && overlaps
        };
        let candidates: Vec<_> = subjects.iter_mut().filter(can_be_in_extent).collect();
        // For many subjects, one list of the extent is cheaper than a search for each.
        let last_by_subject = match candidates.len() > SEARCHES_MAX {
            true => self.source.last_per_subject(extent, hidden)?,
            false => None,
        };

        for UnresolvedSubject { subject, range, found } in candidates {
            *found = match &last_by_subject {
                Some(last_by_subject) => last_by_subject
                    .binary_search_by_key(&subject.as_bytes(), |(name, _)| name.as_bytes())
                    .ok()
                    .map(|position| last_by_subject[position].1),
                None => self.source.last(extent, &Filter::literal(subject), range.end, hidden)?,
            };
        }
        Ok(())
    }
}
