//! The part of a site's buffer that the hub has not received.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use service::task::History;

/// Maximum number of backlog ranges. Each outage or overload adds one.
pub(super) const BACKLOG_RANGES_MAX: usize = 32;
/// The number of dropped ranges that are remembered.
const DROPPED_RANGES_MAX: usize = 8;

/// The offsets that are still to be uploaded.
///
/// ```text
///  uploaded | backlog[0] | uploaded | backlog[1] | uploaded | live ...
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Position {
    /// All records from this offset on are pending.
    pub(super) live: u64,
    /// The ascending ranges below `live` that were skipped in favor of newer records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) backlog: Vec<Range<u64>>,
}

impl Position {
    /// Returns the lowest pending offset.
    pub(super) fn lowest(&self) -> u64 {
        self.backlog.first().map_or(self.live, |range| range.start)
    }

    /// Returns the pending offsets below `end`.
    fn ranges(&self, end: u64) -> impl Iterator<Item = Range<u64>> {
        self.backlog.iter().cloned().chain(std::iter::once(self.live..end))
    }

    /// Returns the number of pending offsets within the bounds of the buffer.
    pub(super) fn pending(&self, history: &History) -> u64 {
        let within =
            |range: Range<u64>| history.assigned_in(range.start.max(history.first)..range.end);
        self.ranges(history.end).map(within).fold(0, u64::saturating_add)
    }

    /// Returns the number of pending offsets that the buffer has removed or lost.
    pub(super) fn missed(&self, history: &History) -> u64 {
        let missed = |range: Range<u64>| history.missed(range.clone()) + history.lost_in(range);
        self.ranges(history.end).map(missed).fold(0, u64::saturating_add)
    }

    /// Returns `true` if another range can be deferred.
    pub(super) fn can_defer(&self) -> bool {
        self.backlog.len() < BACKLOG_RANGES_MAX
    }

    /// Moves the live records below `end` to the backlog.
    pub(super) fn defer(&mut self, end: u64) {
        match self.backlog.last_mut() {
            _ if end <= self.live => return,
            Some(last) if last.end == self.live => last.end = end,
            Some(_) | None => self.backlog.push(self.live..end),
        }
        self.live = end;
    }

    /// Removes the offsets below `next` from the first backlog range.
    pub(super) fn advance_backlog(&mut self, next: u64) {
        match self.backlog.first_mut() {
            Some(first) if next < first.end => first.start = next,
            Some(_) => drop(self.backlog.remove(0)),
            None => {}
        }
    }
}

/// The records that were removed from a buffer before they were uploaded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Drops {
    pub(super) records: u64,
    /// The most recent ranges of offsets.
    pub(super) ranges: Vec<Range<u64>>,
}

impl Drops {
    pub(super) fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Adds a range, which can be empty.
    pub(super) fn add(&mut self, range: Range<u64>) {
        self.records = self.records.saturating_add(range.end.saturating_sub(range.start));
        self.remember(range);
    }

    /// Adds later drops.
    pub(super) fn merge(&mut self, later: &Self) {
        self.records = self.records.saturating_add(later.records);
        later.ranges.iter().cloned().for_each(|range| self.remember(range));
    }

    fn remember(&mut self, range: Range<u64>) {
        match self.ranges.last_mut() {
            _ if range.is_empty() => {}
            Some(last) if last.end == range.start => last.end = range.end,
            Some(_) | None => self.ranges.push(range),
        }
        self.ranges.drain(..self.ranges.len().saturating_sub(DROPPED_RANGES_MAX));
    }

    /// Returns the ranges as the admin API shows them.
    pub(super) fn to_api(&self) -> Vec<admin_api::DroppedRange> {
        let convert = |range: &Range<u64>| admin_api::DroppedRange {
            first: range.start,
            last: range.end.saturating_sub(1),
        };
        self.ranges.iter().map(convert).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deferred_ranges_are_merged_and_drained_in_order() {
        let mut position = Position { live: 10, ..Position::default() };
        position.defer(20);
        position.defer(30);
        position.live = 35;
        position.defer(40);
        assert_eq!(position.backlog, [10..30, 35..40]);
        let history = History { first: 12, end: 42, ..History::default() };
        assert_eq!(position.pending(&history), 18 + 5 + 2);
        let history = History { skipped: vec![20..22, 38..41], ..history };
        assert_eq!(position.pending(&history), 16 + 3 + 1);
        position.advance_backlog(29);
        assert_eq!(position.lowest(), 29);
        position.advance_backlog(30);
        assert_eq!(position.lowest(), 35);
    }

    #[test]
    fn drops_count_all_records_and_keep_the_last_ranges() {
        let mut drops = Drops::default();
        (0..20).for_each(|number| drops.add(number * 10..number * 10 + 2));
        drops.add(192..195);
        drops.add(300..300);
        assert_eq!((drops.records, drops.ranges.len()), (43, DROPPED_RANGES_MAX));
        assert_eq!(drops.ranges.last(), Some(&(190..195)));
    }

    #[test]
    fn position_defers_at_most_32_ranges_and_no_empty_one() {
        let mut position = Position::default();

        while position.can_defer() {
            position.live += 1;
            position.defer(position.live);
            position.live += 1;
            position.defer(position.live + 1);
        }

        assert_eq!((position.backlog.len(), position.live), (32, 96));
    }

    #[test]
    fn position_misses_only_the_pending_offsets_that_are_removed_or_lost() {
        let position = Position { live: 20, backlog: vec![2..4, 8..12] };
        let history =
            History { first: 10, end: 30, lost: vec![14..16, 19..23], ..History::default() };

        assert_eq!(position.missed(&history), 2 + 2 + 3);
    }
}
