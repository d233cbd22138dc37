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
//! Every offset in a history is that of a real record of the view, and never an estimate. A start
//! offset can therefore be too low, but it cannot reset a consumer that has missed nothing.
//!
//! A view gets a history when a client first reads it or asks for its offsets, and
//! [`view_sweep`](super::view_sweep) keeps it up to date.

use bytes::Bytes;
use model::filter::Filter;
use storage::{Bounds, Engine, LogId, Op, ReadError};

use crate::context::tables::{rows_of_log, table};

/// The number of a view's oldest remaining records that a history lists without omissions.
const LISTED_RECORDS: usize = 128;
/// The number of equal sections into which a log is divided at most. After the listed records, a
/// history has the last record of each section as a sample.
const LOG_SECTIONS: u64 = 32;
/// An upper bound on the records in a history after an update.
const RECORDS_MAX: usize = LISTED_RECORDS + 48;
/// An upper bound on the memory of a history without its filter, in bytes.
pub(crate) const HISTORY_BYTES: usize = 128 + RECORDS_MAX * size_of::<u64>();

/// The records that a view has in one log.
#[derive(Clone, Debug)]
pub(crate) struct ViewPart {
    pub(crate) log: LogId,
    pub(crate) filter: Filter,
}

/// The offsets at which a [`ViewPart`] has or had records.
#[derive(Debug, Default, wire::Wire)]
pub(crate) struct ViewHistory {
    /// The history lists all remaining records below this offset.
    pub(crate) examined_end: u64,
    /// The end of the log at the last update. The samples are below it.
    sampled_end: u64,
    /// Ascending offsets of records. Of those before the first remaining one, the last is kept.
    records: Vec<u64>,
}

impl ViewHistory {
    /// Returns the offset after the last known record below `limit`, or 0 if there is none.
    pub(crate) fn end_below(&self, limit: u64) -> u64 {
        self.records[..self.count_below(limit)].last().map_or(0, |last| last + 1)
    }

    fn count_below(&self, limit: u64) -> usize {
        self.records.partition_point(|offset| *offset < limit)
    }

    /// Returns the number of records from an offset on, without the samples.
    fn count_listed(&self, from: u64) -> usize {
        self.count_below(self.examined_end).saturating_sub(self.count_below(from))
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
        if let Some(first_excess) = self.records.get(1 + LISTED_RECORDS) {
            self.examined_end = self.examined_end.min(*first_excess);
        }

        let listed = self.count_below(self.examined_end);
        let samples = self.records.split_off(listed);
        let sections = samples.chunk_by(|one, next| one / section_length == next / section_length);
        self.records.extend(sections.filter_map(<[u64]>::last));
    }
}

impl ViewPart {
    /// Returns the key of the history's row: `[log: u64 BE][filter]`.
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

    /// Returns the write that stores a history.
    pub(crate) fn store_op(&self, history: &ViewHistory) -> Op {
        Op::Put { table: table::VIEW_HISTORIES, key: self.key(), value: wire::encode(history) }
    }

    /// Returns the stored history, or else the one with which the view begins.
    pub(crate) fn history(&self, engine: &dyn Engine) -> ViewHistory {
        self.stored(engine).unwrap_or_else(|| self.new_history(engine))
    }

    /// Returns a history that starts at 0 like a new topic, unless the part is one subject that has
    /// lost some of its records but not all.
    fn new_history(&self, engine: &dyn Engine) -> ViewHistory {
        let mut history = ViewHistory::default();
        // A filter view keeps the partitions of a deleted stream.
        let Some(bounds) = engine.bounds(self.log) else { return history };
        history.examined_end = bounds.first;
        let Some(subject) = self.filter.as_literal() else { return history };

        // If only the disk has the span, the first update finds the records.
        if let Ok(span) = engine.subject(self.log, &subject) {
            history.examined_end = span.map_or(bounds.end, |span| span.first);
            history.add(span.map(|span| span.last));
        }
        if engine.is_partly_trimmed(self.log, &subject) {
            // Offset 0 stands for the trimmed record until a search finds it. This exception is
            // safe, because a consumer at 0 has missed that record wherever it was.
            history.examined_end = 0;
            history.add([0]);
        }
        history
    }

    /// Returns the offset after the last record below `until` that was removed with all earlier ones.
    /// It can need the disk.
    pub(crate) fn start_offset(&self, engine: &dyn Engine, until: u64) -> Result<u64, ReadError> {
        let mut history = self.history(engine);
        let removed_below = self.removed_below(engine)?.min(until);
        self.add_last_record(engine, &mut history, removed_below)?;
        Ok(history.end_below(removed_below))
    }

    /// Returns an offset that separates the first remaining record from the removed ones before it.
    fn removed_below(&self, engine: &dyn Engine) -> Result<u64, ReadError> {
        let Bounds { first, end, .. } = engine.bounds(self.log).ok_or(ReadError::NoLog)?;
        if engine.deleted(self.log, first..end, 1).is_empty() {
            return Ok(first);
        }
        Ok(engine.next(self.log, &self.filter, first)?.unwrap_or(end))
    }

    /// Adds the last record below `limit` whose removal the engine has watched. It needs no disk.
    pub(crate) fn add_last_removed(
        &self,
        engine: &dyn Engine,
        history: &mut ViewHistory,
        limit: u64,
    ) {
        history.add(engine.last_removed(self.log, &self.filter, history.examined_end..limit));
    }

    /// Adds the last record below `limit` that the engine still knows, whether it is removed or not.
    fn add_last_record(
        &self,
        engine: &dyn Engine,
        history: &mut ViewHistory,
        limit: u64,
    ) -> Result<(), ReadError> {
        self.add_last_removed(engine, history, limit);
        let unknown_from = history.end_below(limit).max(history.examined_end);
        history.add(engine.last_stored(self.log, &self.filter, unknown_from..limit)?);
        Ok(())
    }

    /// Returns the write that makes the start offset exact after the removal of the records below
    /// `limit`, if it needs one. It can wait for the disk.
    pub(crate) fn before_removal(
        &self,
        engine: &dyn Engine,
        limit: u64,
    ) -> Result<Option<Op>, ReadError> {
        let stored = self.stored(engine);
        if stored.as_ref().is_some_and(|history| history.examined_end >= limit) {
            return Ok(None);
        }

        let stored_end = stored.as_ref().map(|history| history.end_below(limit));
        let mut history = stored.unwrap_or_else(|| self.new_history(engine));
        self.add_last_record(engine, &mut history, limit)?;

        let is_changed = stored_end != Some(history.end_below(limit));
        Ok(is_changed.then(|| self.store_op(&history)))
    }

    /// Returns `true` if a stored history needs [`Self::update`].
    pub(crate) fn is_outdated(&self, engine: &dyn Engine, history: &ViewHistory) -> bool {
        // The log can have been deleted or moved meanwhile.
        let Some(Bounds { first, end, records, .. }) = engine.bounds(self.log) else {
            return false;
        };

        let has_log_grown = end.saturating_sub(history.sampled_end) > records / LOG_SECTIONS;
        let has_samples = history.examined_end < history.sampled_end;
        let needs_more_listed = has_samples && history.count_listed(first) < LISTED_RECORDS / 2;
        let last_removed = engine.last_removed(self.log, &self.filter, history.examined_end..end);
        let lacks_removed = history.examined_end < first
            || last_removed.is_some_and(|offset| !history.records.contains(&offset));
        // Each purge or trim can add a record.
        let is_too_long = history.records.len() > RECORDS_MAX;
        has_log_grown || needs_more_listed || lacks_removed || is_too_long
    }

    /// Examines the records that a history lacks, and returns the write of the new history. It can
    /// wait for the disk. `next_log_start` is that of a trim which will follow the write.
    pub(crate) fn update(
        &self,
        engine: &dyn Engine,
        mut history: ViewHistory,
        next_log_start: Option<u64>,
    ) -> Result<Op, ReadError> {
        let Bounds { first, end, .. } = engine.bounds(self.log).ok_or(ReadError::NoLog)?;
        let unexamined = history.examined_end..end;

        // List the oldest records. One more shows where the list ends.
        let listed = history.count_listed(self.removed_below(engine)?);
        let wanted = LISTED_RECORDS.saturating_sub(listed);
        let found = engine.offsets(self.log, &self.filter, unexamined.clone(), wanted + 1)?;
        let listed_end = found.get(wanted).copied().unwrap_or(end);
        history.add(found);

        // This follows the search, so that a record that is removed meanwhile is in either result.
        let removed_below = self.removed_below(engine)?;
        self.add_last_record(engine, &mut history, removed_below)?;
        history.examined_end = listed_end.max(removed_below);

        // With a power of two, the sections keep their boundaries while the log grows.
        let section_length = (end.saturating_sub(first) / LOG_SECTIONS + 1).next_power_of_two();
        let mut from = history.sampled_end.max(history.examined_end);
        while from < end {
            let section_end = (from + 1).next_multiple_of(section_length).min(end);
            history.add(engine.last_stored(self.log, &self.filter, from..section_end)?);
            from = section_end;
        }
        history.sampled_end = end;
        history.shrink(removed_below, section_length);

        if let Some(limit) = next_log_start {
            self.add_last_record(engine, &mut history, limit)?;
        }
        // The view also ends after a record that was deleted before the earlier ones.
        history.add(engine.last_removed(self.log, &self.filter, unexamined));
        Ok(self.store_op(&history))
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

/// Returns the removal of the histories of all views of a log.
pub(crate) fn remove_histories_ops(engine: &dyn Engine, log: LogId) -> impl Iterator<Item = Op> {
    let table = table::VIEW_HISTORIES;
    rows_of_log(engine, table, log).map(move |(key, _)| Op::Remove { table, key })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrunk_history_keeps_its_start_its_listed_records_and_one_sample_of_each_section() {
        let records = vec![1, 3, 5, 6, 9, 12, 15, 16, 17, 40];
        let mut history = ViewHistory { examined_end: 10, sampled_end: 50, records };
        history.shrink(4, 8);
        assert_eq!(history.records, [3, 5, 6, 9, 15, 17, 40]);
    }
}
