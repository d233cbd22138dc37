//! Remembers the offsets at which a view has had records, so that its start offset passes only its
//! own removed records, and not those of the other subjects in its log (ADR 156).
//!
//! ```text
//! log       x x A x x x x x B B x x x C x x      A, B and C are records of the view
//!           removed <--|--> visible
//! history       -           ---       -
//! view            ^ start               ^ end
//! ```
//!
//! A view gets a history when a client first reads it or asks for its offsets, and
//! [`view_sweep`](super::view_sweep) keeps it up to date.

use std::ops::Range;

use bytes::Bytes;
use model::filter::Filter;
use storage::{Bounds, Engine, LogId, Op, ReadError, ranges};

use crate::context::tables::{rows_of_log, table};

/// Maximum number of ranges in a history. Beyond it, the closest ones are merged.
const RANGES_MAX: usize = 64;
/// A history is updated when it lacks the newest of this many equal parts of its log.
const LOG_PARTS: u64 = 32;
/// The number of offsets up to which an update searches for each record, and not only for the first
/// and the last one.
const SEARCHED_OFFSETS_MAX: u64 = 1 << 16;
/// Maximum number of records that such a search returns.
const FOUND_RECORDS_MAX: usize = 4_096;
/// An upper bound on the memory of a history without its filter, in bytes.
pub(crate) const HISTORY_BYTES: usize = 128 + RANGES_MAX * size_of::<Range<u64>>();

/// The records that a view has in one log.
#[derive(Clone, Debug)]
pub(crate) struct ViewPart {
    pub(crate) log: LogId,
    pub(crate) filter: Filter,
}

/// The offsets at which a [`ViewPart`] has or had records.
#[derive(Debug, Default, wire::Wire)]
pub(crate) struct ViewHistory {
    /// The history accounts for all records below this offset.
    pub(crate) examined_end: u64,
    /// Ascending ranges that contain these records. Of those below the log start, one is kept.
    ranges: Vec<Range<u64>>,
}

impl ViewHistory {
    /// Returns the offset after the last record below `limit`, or 0 if there was none. Inside a
    /// merged range it returns `limit`, so that no loss goes unreported.
    pub(crate) fn end_below(&self, limit: u64) -> u64 {
        let last = self.ranges.iter().rfind(|range| range.start < limit);
        last.map_or(0, |range| range.end.min(limit))
    }

    /// Reduces the history to [`RANGES_MAX`] ranges.
    fn shrink(&mut self, log_start: u64) {
        let trimmed = self.ranges.partition_point(|range| range.end <= log_start);
        self.ranges.drain(..trimmed.saturating_sub(1));
        if self.ranges.len() <= RANGES_MAX {
            return;
        }

        // Close the smallest gaps. The first one stays, because the view can start there.
        let pairs = self.ranges.windows(2).skip(1);
        let mut gaps: Vec<_> = pairs.map(|pair| pair[0].end..pair[1].start).collect();
        gaps.sort_by_key(|gap| gap.end - gap.start);
        gaps.truncate(self.ranges.len() - RANGES_MAX);
        for gap in gaps {
            ranges::add(&mut self.ranges, gap);
        }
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

    /// Completes the result of [`Self::stored`] with the removed records that it lacks.
    pub(crate) fn with_removed(
        &self,
        engine: &dyn Engine,
        stored: Option<ViewHistory>,
    ) -> ViewHistory {
        let removed = match &stored {
            Some(history) => engine.removed_range(self.log, &self.filter, history.examined_end),
            None => self.removed_before_first_use(engine),
        };
        let mut history = stored.unwrap_or_default();
        if let Some(removed) = removed {
            ranges::add(&mut history.ranges, removed);
        }
        history
    }

    /// The engine knows of earlier removals only for a subject that still has records. Any other
    /// view starts at 0, like a new topic.
    fn removed_before_first_use(&self, engine: &dyn Engine) -> Option<Range<u64>> {
        if !engine.is_partly_trimmed(self.log, &self.filter.as_literal()?) {
            return None;
        }

        // Only offset 0 is certain to precede a loss. A higher guess would reset a consumer that
        // has lost nothing, by default past its unread records.
        Some(0..1)
    }

    /// Returns `true` if a stored history needs [`Self::update`].
    pub(crate) fn is_outdated(&self, engine: &dyn Engine, history: &ViewHistory) -> bool {
        let Some(Bounds { first, end, records, .. }) = engine.bounds(self.log) else {
            return false;
        };
        let unexamined = end.saturating_sub(history.examined_end);
        unexamined > records / LOG_PARTS
            || history.examined_end < first
            || engine.removed_range(self.log, &self.filter, history.examined_end).is_some()
    }

    /// Examines the records that the history lacks, and returns the write of the new history. It
    /// can wait for the disk.
    pub(crate) fn update(&self, engine: &dyn Engine) -> Result<Op, ReadError> {
        let stored = self.stored(engine);
        let Bounds { first, end, .. } = engine.bounds(self.log).ok_or(ReadError::NoLog)?;
        let from = match &stored {
            Some(history) => history.examined_end.max(first),
            None => {
                engine.watch_removals(self.log, end);
                first
            }
        };

        // The search comes first, so that a record that is removed meanwhile is in either result.
        let found = self.find_records(engine, from..end)?;
        let mut history = self.with_removed(engine, stored);
        for range in found {
            ranges::add(&mut history.ranges, range);
        }

        history.examined_end = end;
        history.shrink(first);
        Ok(Op::Put { table: table::VIEW_HISTORIES, key: self.key(), value: wire::encode(&history) })
    }

    /// Returns ranges that contain all visible records in `range`. Each starts and ends with one.
    fn find_records(
        &self,
        engine: &dyn Engine,
        range: Range<u64>,
    ) -> Result<Vec<Range<u64>>, ReadError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }

        let is_short = range.end - range.start <= SEARCHED_OFFSETS_MAX;
        let limit = if is_short { FOUND_RECORDS_MAX } else { 1 };
        let offsets = engine.offsets(self.log, &self.filter, range, limit)?;
        let can_have_more = offsets.len() == limit;

        let mut found = ranges::of(offsets);
        if can_have_more
            && let Some(last_range) = found.last_mut()
            && let Some(last) = engine.last(self.log, &self.filter)?
        {
            last_range.end = last_range.end.max(last + 1);
        }
        Ok(found)
    }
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
    fn shrunk_history_keeps_its_start_and_its_long_gaps() {
        let records: Vec<u64> = (0..500).chain(5_000..5_500).map(|number| 3 * number).collect();
        let mut history = ViewHistory { examined_end: 0, ranges: ranges::of(records.clone()) };
        history.shrink(32);

        assert_eq!(history.ranges.len(), RANGES_MAX);
        assert_eq!(history.end_below(33), 31);
        assert_eq!(history.end_below(15_000), 1_498);
        for pair in records[10..].windows(2) {
            assert!((pair[0] + 1..=pair[1]).contains(&history.end_below(pair[1])), "{pair:?}");
        }
    }
}
