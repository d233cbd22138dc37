//! Remembers the offsets at which a view has had records, so that its start offset passes only its
//! own removed records, and not those of the other subjects in its log (ADR 156).
//!
//! ```text
//! log       x A x A x x x A x A x A A x A x x A x A x      A is a record of the view
//!           removed <--|--> visible
//! history         A       A   A   A     A         A
//!                        all records <-|-> samples
//! view              ^ start                         ^ end
//! ```
//!
//! A history also knows the ranges in which it can lack records. If the log start is in such a range,
//! the last removed record comes from the view's [watch](storage::removal_watch) or from a search. If
//! neither can tell, the search returns the highest possible offset, so that no loss is hidden.
//!
//! A view gets a history when a client first reads it or asks for its offsets, and
//! [`view_sweep`](super::view_sweep) keeps it up to date.

use std::ops::Range;

use bytes::Bytes;
use model::filter::Filter;
use storage::removal_watch::RemovalWatch;
use storage::{Bounds, Engine, LogId, NonBlocking, Op, ReadError, ranges};

use crate::context::tables::{rows_of_log, table};

/// The number of a view's oldest remaining records that a history lists without omissions.
const LISTED_RECORDS: usize = 128;
/// The number of equal sections into which a log is divided at most. After the listed records, a
/// history has the last record of each section as a sample.
const LOG_SECTIONS: u64 = 32;
/// An upper bound on the samples in a history after an update.
const SAMPLES_MAX: usize = 48;
/// An upper bound on the memory of a history and its watch without their filter, in bytes. Each sample
/// has an unexamined range.
pub(crate) const HISTORY_BYTES: usize = 512 + (LISTED_RECORDS + 3 * SAMPLES_MAX) * size_of::<u64>();

/// The records that a view has in one log.
#[derive(Clone, Debug)]
pub(crate) struct ViewPart {
    pub(crate) log: LogId,
    pub(crate) filter: Filter,
}

/// The offsets at which a [`ViewPart`] has or had records.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub(crate) struct ViewHistory {
    /// Ascending offsets of records. Of those before the first remaining one, the last is kept.
    records: Vec<u64>,
    /// The [`ranges`] that can have further records. The last one includes all future offsets.
    unexamined: Vec<Range<u64>>,
}

impl ViewHistory {
    /// Returns the history of a view that has no record below an offset.
    fn starting_at(offset: u64) -> Self {
        Self { records: Vec::new(), unexamined: std::iter::once(offset..u64::MAX).collect() }
    }

    /// Returns the offset after the last known record below `limit`, or 0 if there is none.
    pub(crate) fn end_below(&self, limit: u64) -> u64 {
        self.records[..self.count_below(limit)].last().map_or(0, |last| last + 1)
    }

    fn count_below(&self, limit: u64) -> usize {
        self.records.partition_point(|offset| *offset < limit)
    }

    /// Returns the first offset from `from` on that can have an unknown record.
    fn next_unexamined(&self, from: u64) -> u64 {
        let next = self.unexamined.iter().find(|range| range.end > from);
        next.map_or(from, |range| range.start.max(from))
    }

    /// Returns the offset from which the log has not been examined at all.
    fn sampled_end(&self) -> u64 {
        self.unexamined.last().expect("the future offsets are unexamined").start
    }

    /// Returns the number of records from an offset on, without the samples.
    fn count_listed(&self, from: u64) -> usize {
        self.count_below(self.next_unexamined(from)) - self.count_below(from)
    }

    /// Notes that the history needs no further record in a range.
    fn mark_examined(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            self.unexamined = ranges::subtract(&self.unexamined, &[range]);
        }
    }

    fn add(&mut self, records: impl IntoIterator<Item = u64>) {
        for offset in records {
            if let Err(index) = self.records.binary_search(&offset) {
                self.records.insert(index, offset);
            }
        }
    }

    /// Keeps only the last of the records below `removed_below`, and of the samples of each section.
    fn shrink(&mut self, removed_below: u64, section_length: u64) {
        let removed = self.count_below(removed_below);
        self.records.drain(..removed.saturating_sub(1));

        // Deleted records can have made the list too long. It begins with the removed record.
        let listed = self.count_below(self.next_unexamined(removed_below)).min(1 + LISTED_RECORDS);
        let samples = self.records.split_off(listed);
        for section in samples.chunk_by(|one, next| one / section_length == next / section_length) {
            if let [first, .., last] = section {
                ranges::add(&mut self.unexamined, *first..*last);
            }
            self.records.extend(section.last());
        }
    }
}

impl ViewPart {
    /// Returns the key of the history and of the watch: `[log: u64 BE][filter]`.
    pub(crate) fn key(&self) -> Bytes {
        [&self.log.0.to_be_bytes()[..], &self.filter.to_bytes()[..]].concat().into()
    }

    /// Reverses [`Self::key`].
    pub(crate) fn from_key(key: &Bytes) -> Option<Self> {
        let log = LogId(u64::from_be_bytes(*key.first_chunk()?));
        let filter = Filter::from_bytes(&key.slice(size_of::<u64>()..)).ok()?;
        Some(Self { log, filter })
    }

    /// Returns the stored history, if there is one.
    pub(crate) fn stored(&self, engine: &dyn Engine) -> Option<ViewHistory> {
        wire::decode(&engine.get(table::VIEW_HISTORIES, &self.key())?).ok()
    }

    /// Returns `true` if the part has a stored history.
    pub(crate) fn is_tracked(&self, engine: &dyn Engine) -> bool {
        engine.get(table::VIEW_HISTORIES, &self.key()).is_some()
    }

    /// Returns the first offset of the whole log, or 0 if it has been dropped.
    pub(crate) fn log_start(&self, engine: &dyn Engine) -> u64 {
        engine.bounds(self.log).map_or(0, |bounds| bounds.first)
    }

    fn watch(&self, engine: &dyn Engine) -> Option<RemovalWatch> {
        wire::decode(&engine.get(table::REMOVAL_WATCHES, &self.key())?).ok()
    }

    /// Returns the writes that store a history, and that start the watch if there is none.
    pub(crate) fn store_ops(&self, engine: &dyn Engine, history: &ViewHistory) -> Vec<Op> {
        let put = |table, value| Op::Put { table, key: self.key(), value };
        let mut ops = vec![put(table::VIEW_HISTORIES, wire::encode(history))];
        if self.watch(engine).is_none() {
            let watch = RemovalWatch::new(engine.shared_log(self.log));
            ops.push(put(table::REMOVAL_WATCHES, wire::encode(&watch)));
        }
        ops
    }

    /// Returns the removal of the watch and the history.
    pub(crate) fn remove_ops(&self) -> [Op; 2] {
        [table::REMOVAL_WATCHES, table::VIEW_HISTORIES]
            .map(|table| Op::Remove { table, key: self.key() })
    }

    /// Returns the stored history, or else the one with which the view begins.
    pub(crate) fn history(&self, engine: &dyn Engine) -> ViewHistory {
        self.stored(engine).unwrap_or_else(|| self.new_history(engine))
    }

    /// Returns a history that starts at 0 like a new topic, unless the part is one subject that has
    /// lost some of its records but not all.
    fn new_history(&self, engine: &dyn Engine) -> ViewHistory {
        let mut history = ViewHistory::starting_at(0);
        // The log of a new stream can still be missing, and that of a deleted one is gone.
        let Some(bounds) = engine.bounds(self.log) else { return history };
        let Some(subject) = self.filter.as_literal() else {
            return ViewHistory::starting_at(bounds.first);
        };

        // If only the disk has the span, the first update finds the records.
        let mut first = bounds.first;
        if let Ok(span) = engine.subject(self.log, &subject) {
            first = span.map_or(bounds.end, |span| span.first);
            history.add(span.map(|span| span.last));
        }

        if engine.is_partly_trimmed(self.log, &subject) {
            // Offset 0 stands for the trimmed record until a search finds it. A consumer at 0 has
            // missed that record wherever it was.
            history.add([0]);
        } else {
            history.mark_examined(0..first);
        }
        history
    }

    /// Returns the offset after the last record below `until` that was removed with all earlier ones.
    /// It can need the disk.
    pub(crate) fn start_offset(&self, engine: &dyn Engine, until: u64) -> Result<u64, ReadError> {
        let mut history = self.history(engine);
        let removed_below = self.removed_below(engine)?.min(until);
        self.add_watched(engine, &mut history, removed_below);
        self.add_last_record(engine, &mut history, 0..removed_below)?;

        // The search misses the records that a trim has removed from the WAL meanwhile.
        let trimmed_end = self.add_watched(engine, &mut history, removed_below);
        Ok(history.end_below(removed_below.max(trimmed_end).min(until)))
    }

    /// Returns an offset that separates the first remaining record from the removed ones before it.
    fn removed_below(&self, engine: &dyn Engine) -> Result<u64, ReadError> {
        let Bounds { first, end, .. } = engine.bounds(self.log).ok_or(ReadError::NoLog)?;
        if engine.deleted(self.log, first..end, 1).is_empty() {
            return Ok(first);
        }
        Ok(engine.next(self.log, &self.filter, first)?.unwrap_or(end))
    }

    /// Adds the last trimmed record that the watch has seen, and the last deleted one if it is below
    /// `deleted_below`. Returns the offset after the trimmed record, or else 0. It needs no disk.
    pub(crate) fn add_watched(
        &self,
        engine: &dyn Engine,
        history: &mut ViewHistory,
        deleted_below: u64,
    ) -> u64 {
        let Some(watch) = self.watch(engine) else { return 0 };
        history.add(watch.last_trimmed);
        history.add(watch.last_deleted.filter(|offset| *offset < deleted_below));
        watch.last_trimmed.map_or(0, |offset| offset + 1)
    }

    /// Adds the last record in a range, whether it is removed or not. It searches only the offsets
    /// that the history has not examined.
    fn add_last_record(
        &self,
        engine: &dyn Engine,
        history: &mut ViewHistory,
        range: Range<u64>,
    ) -> Result<(), ReadError> {
        let after_known = history.end_below(range.end).max(range.start);
        let unknown = history.next_unexamined(after_known)..range.end;
        history.add(engine.last_appended(self.log, &self.filter, unknown)?);

        let last_record = history.end_below(range.end).saturating_sub(1);
        history.mark_examined(last_record.max(range.start)..range.end);
        Ok(())
    }

    /// Returns the writes that make the start offset exact after the removal of the records below
    /// `limit`, if it needs any. It can wait for the disk.
    pub(crate) fn before_removal(
        &self,
        engine: &dyn Engine,
        limit: u64,
    ) -> Result<Vec<Op>, ReadError> {
        let stored = self.stored(engine);
        if stored.as_ref().is_some_and(|history| history.next_unexamined(0) >= limit) {
            return Ok(Vec::new());
        }

        let Bounds { first, end, .. } = engine.bounds(self.log).ok_or(ReadError::NoLog)?;
        let mut history = stored.clone().unwrap_or_else(|| self.new_history(engine));
        // After the purge of a subject, the engine no longer knows that trims have affected it.
        self.add_last_record(engine, &mut history, 0..first)?;
        self.add_last_record(engine, &mut history, 0..limit.min(end))?;

        let is_changed = stored.as_ref() != Some(&history);
        Ok(if is_changed { self.store_ops(engine, &history) } else { Vec::new() })
    }

    /// Returns the writes that keep the end offset when the log is dropped. It needs no disk.
    pub(crate) fn before_drop(&self, engine: &dyn Engine) -> Vec<Op> {
        let Some(Bounds { end, .. }) = engine.bounds(self.log) else { return Vec::new() };
        let _scope = NonBlocking::enter();

        let mut history = self.history(engine);
        self.add_watched(engine, &mut history, end);
        if self.add_last_record(engine, &mut history, 0..end).is_err() {
            // Only the disk knows the last record, so a loss is assumed.
            history.add(end.checked_sub(1));
        }
        self.store_ops(engine, &history)
    }

    /// Returns `true` if a stored history needs [`Self::update`].
    pub(crate) fn is_outdated(&self, engine: &dyn Engine, history: &ViewHistory) -> bool {
        // The log can have been deleted or moved meanwhile.
        let Some(Bounds { first, end, records, .. }) = engine.bounds(self.log) else {
            return false;
        };

        let has_log_grown = end.saturating_sub(history.sampled_end()) > records / LOG_SECTIONS;
        let has_samples = history.next_unexamined(first) < history.sampled_end();
        let needs_more_listed = has_samples && history.count_listed(first) < LISTED_RECORDS / 2;
        let lacks_removed = history.next_unexamined(0) < first;
        // Each purge or trim can add a record.
        let is_too_long = history.records.len() > LISTED_RECORDS + SAMPLES_MAX;
        has_log_grown || needs_more_listed || lacks_removed || is_too_long
    }

    /// Examines the records that a history lacks, and returns the writes of the new history. It can
    /// wait for the disk. `next_log_start` is that of a trim which will follow the writes.
    pub(crate) fn update(
        &self,
        engine: &dyn Engine,
        mut history: ViewHistory,
        next_log_start: Option<u64>,
    ) -> Result<Vec<Op>, ReadError> {
        let Bounds { first, end, .. } = engine.bounds(self.log).ok_or(ReadError::NoLog)?;

        // List the oldest records. One more shows where the list ends.
        let list_start = self.removed_below(engine)?;
        let wanted = LISTED_RECORDS.saturating_sub(history.count_listed(list_start));
        let unlisted = history.next_unexamined(list_start)..end;
        let found = engine.offsets(self.log, &self.filter, unlisted, wanted + 1)?;
        let listed_end = found.get(wanted).copied().unwrap_or(end);
        history.add(found);

        // This follows the search, so that a record that is removed meanwhile is in either result.
        let removed_below = self.removed_below(engine)?;
        self.add_watched(engine, &mut history, end);
        self.add_last_record(engine, &mut history, 0..removed_below)?;
        history.mark_examined(0..listed_end.max(removed_below));

        // With a power of two, the sections keep their boundaries while the log grows.
        let section_length = (end.saturating_sub(first) / LOG_SECTIONS + 1).next_power_of_two();
        let mut from = history.sampled_end();
        while from < end {
            let section_end = (from + 1).next_multiple_of(section_length).min(end);
            self.add_last_record(engine, &mut history, from..section_end)?;
            from = section_end;
        }
        history.shrink(removed_below, section_length);

        if let Some(limit) = next_log_start {
            self.add_last_record(engine, &mut history, 0..limit.min(end))?;
        }
        Ok(self.store_ops(engine, &history))
    }
}

/// Returns `true` if any view has a history in a log.
pub(crate) fn has_histories(engine: &dyn Engine, log: LogId) -> bool {
    let prefix = log.0.to_be_bytes();
    engine.scan(table::VIEW_HISTORIES, &prefix, 1).iter().any(|(key, _)| key.starts_with(&prefix))
}

/// Returns the parts of views that have a history in a log.
pub(crate) fn parts_with_history(engine: &dyn Engine, log: LogId) -> Vec<ViewPart> {
    let rows = rows_of_log(engine, table::VIEW_HISTORIES, log);
    rows.filter_map(|(key, _)| ViewPart::from_key(&key)).collect()
}

/// Returns the removal of the histories and watches of all views of a log.
pub(crate) fn remove_histories_ops(engine: &dyn Engine, log: LogId) -> impl Iterator<Item = Op> {
    parts_with_history(engine, log).into_iter().flat_map(|part| part.remove_ops())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrunk_history_keeps_its_start_its_listed_records_and_one_sample_of_each_section() {
        let records = vec![1, 3, 5, 6, 9, 12, 15, 16, 17, 40];
        let mut history = ViewHistory { records, unexamined: vec![10..12, 50..u64::MAX] };
        history.shrink(4, 8);
        assert_eq!(history.records, [3, 5, 6, 9, 15, 17, 40]);
        assert_eq!(history.unexamined, [10..15, 16..17, 50..u64::MAX]);
    }
}
