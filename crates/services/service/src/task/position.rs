//! The position of a copier, and the rules for forks and gaps that all copiers follow (ADR 111).
//!
//! A restored or cloned origin uses offsets again, so only an epoch and an offset identify a record:
//!
//! ```text
//! copied   | epoch a: 0..10 | epoch b: 10..40               |
//! origin   | epoch a: 0..10 | epoch b: 10..15 | epoch c: 15..60 ...    the copy continues at 15
//! ```
//!
//! A copier calls [`CopyPosition::rewind`] before it reads. After each read, it counts
//! [`History::missed`], calls [`CopyPosition::advance`], and stores the position with the records.

use std::fmt::Display;
use std::ops::Range;

use broker_api::PartitionContents;
use serde::{Deserialize, Serialize};

/// The number of epochs that a copier remembers, which the partitions of its origin share.
const EPOCHS_MAX: usize = 128;
/// The lowest share of a partition.
const EPOCHS_PER_PARTITION_MIN: usize = 4;
/// Stands for the offsets that were passed while the origin had no epoch. It distinguishes such a
/// position from one of [`CopyPosition::at`], which can have passed epochs without knowing them.
const NO_EPOCH: u64 = 0;

fn epochs_max(partitions: usize) -> usize {
    (4 * EPOCHS_MAX / partitions.max(1)).clamp(EPOCHS_PER_PARTITION_MIN, EPOCHS_MAX)
}

/// A range of offsets within one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Span {
    /// The id of the epoch, or `None` for offsets before the oldest known one.
    pub epoch: Option<u64>,
    /// The offsets.
    pub offsets: Range<u64>,
}

/// The bounds and the epochs of one partition of an origin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct History {
    /// The offset below which all records were removed.
    pub first: u64,
    /// The offset of the next record.
    pub end: u64,
    /// The id and the first offset of each known epoch, oldest first.
    pub epochs: Vec<(u64, u64)>,
    /// See [`PartitionContents::lost`]. The server of the origin counts them, so no frame has them.
    #[serde(skip)]
    pub lost: Vec<Range<u64>>,
    /// See [`PartitionContents::skipped`]. No frame has them either.
    #[serde(skip)]
    pub skipped: Vec<Range<u64>>,
    /// See [`PartitionContents::gap_mark`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub gap_mark: u64,
}

/// Returns the number of offsets of a set that are within a range.
fn count_in(set: &[Range<u64>], range: &Range<u64>) -> u64 {
    let within =
        |own: &Range<u64>| own.end.min(range.end).saturating_sub(own.start.max(range.start));
    set.iter().map(within).fold(0, u64::saturating_add)
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl From<PartitionContents> for History {
    fn from(contents: PartitionContents) -> Self {
        let PartitionContents { first, end, epochs, lost, skipped, gap_mark, .. } = contents;
        Self { first, end, epochs, lost, skipped, gap_mark }
    }
}

impl History {
    /// Returns the offset of the first record that was ever stored, or 0 if its epoch is forgotten.
    /// A copier starts there in a stream that has replaced its origin, and so counts the removed records.
    pub fn start(&self) -> u64 {
        match self.epochs.first() {
            None => self.first,
            Some(_) if self.epochs.len() >= EPOCHS_MAX => 0,
            Some((_, first)) => self.first.min(*first),
        }
    }

    /// Splits a range of offsets at the starts of the epochs. The last epoch has no end.
    pub fn spans(&self, range: Range<u64>) -> impl DoubleEndedIterator<Item = Span> {
        (0..=self.epochs.len()).filter_map(move |index| {
            let epoch = index.checked_sub(1).map(|index| self.epochs[index]);
            let start = epoch.map_or(0, |(_, first)| first).max(range.start);
            let end = self.epochs.get(index).map_or(u64::MAX, |(_, first)| *first).min(range.end);
            (start < end).then(|| Span { epoch: epoch.map(|(id, _)| id), offsets: start..end })
        })
    }

    /// Returns the offsets of a span that belong to this history. The range can be empty.
    pub fn own_part(&self, span: &Span) -> Range<u64> {
        let offsets = span.offsets.start..span.offsets.end.min(self.end);
        let Some(id) = span.epoch else { return offsets };
        // An epoch that is not listed can be one that the origin has forgotten.
        let epoch = self.epochs.iter().any(|(own, _)| *own == id).then_some(id);
        self.spans(offsets).find(|own| own.epoch == epoch).map_or(0..0, |own| own.offsets)
    }

    /// Returns the part that a copier needs to advance over a range, which is usually one epoch.
    pub fn excerpt(&self, range: Range<u64>) -> Self {
        let below = |offset| self.epochs.iter().take_while(|(_, first)| *first < offset).count();
        let epochs = self.epochs.get(below(range.start).saturating_sub(1)..below(range.end));
        let epochs = epochs.unwrap_or_default().to_vec();
        let lost = self.lost.clone();
        Self { end: range.end, epochs, lost, skipped: self.skipped.clone(), ..*self }
    }

    /// Removes the epochs that a copier of a stream with this many partitions would not remember.
    pub fn shorten(&mut self, partitions: usize) {
        self.epochs.drain(..self.epochs.len().saturating_sub(epochs_max(partitions) / 2));
    }

    /// Returns the number of offsets in a range, without those that the origin has skipped. Every count of
    /// records that is derived from offsets must use it.
    pub fn assigned_in(&self, range: Range<u64>) -> u64 {
        range.end.saturating_sub(range.start).saturating_sub(count_in(&self.skipped, &range))
    }

    /// Returns the number of unread offsets that were removed. For a copier with a filter this is an
    /// upper bound, which [`super::Gaps`] lowers.
    pub fn missed(&self, unread: Range<u64>) -> u64 {
        self.assigned_in(unread.start..unread.end.min(self.first))
    }

    /// Returns the number of offsets in a range that the origin has lost in a repair or a recovery, and
    /// that [`Self::missed`] does not count.
    pub fn lost_in(&self, passed: Range<u64>) -> u64 {
        count_in(&self.lost, &(passed.start.max(self.first)..passed.end))
    }

    /// Returns `true` if this history has all offsets of an earlier one, in the same epochs.
    pub fn continues(&self, earlier: &Self) -> bool {
        let mut position = CopyPosition::default();
        position.advance(earlier, earlier.end, 1);
        position.common_end(self) == earlier.end
    }
}

/// The records that a copier has passed in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct CopyPosition {
    /// The offset at which the copier continues, unless the origin has forked.
    pub next: u64,
    /// The id of each epoch with the offset after its last passed record, least recently used first.
    /// Abandoned epochs stay, because a clone or a later restore can return to them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub epochs: Vec<(u64, u64)>,
    /// The last value of [`History::gap_mark`] that the copier has seen.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub origin_gaps: u64,
}

impl CopyPosition {
    /// Creates a position without epochs, for a copier that starts at an offset.
    pub fn at(next: u64) -> Self {
        Self { next, ..Self::default() }
    }

    /// Returns the offset after the last passed record of an epoch, if it is remembered.
    pub fn end_of(&self, epoch: u64) -> Option<u64> {
        self.epochs.iter().rfind(|(id, _)| *id == epoch).map(|(_, end)| *end)
    }

    /// Returns the offset of the first record of a history that the copier has not passed.
    pub fn common_end(&self, history: &History) -> u64 {
        if self.epochs.is_empty() && self.next <= history.end {
            return self.next;
        }
        // Records are copied in order, so a known epoch implies all epochs before it.
        let passed = |span: Span| {
            let end = span.epoch.map_or(Some(self.next), |epoch| self.end_of(epoch))?;
            Some(end.min(span.offsets.end))
        };
        history.spans(0..history.end).rev().find_map(passed).unwrap_or(0)
    }

    /// Moves to [`Self::common_end`], and returns the result of [`Self::count_gaps`]. `task` names the
    /// copier in the log.
    pub fn rewind(&mut self, history: &History, task: impl Display) -> u64 {
        let before = self.next;
        let next = self.common_end(history);
        if next != before {
            tracing::warn!(
                "{task} continues at offset {next} instead of {before}, because its origin was \
                 restored or cloned"
            );
        }
        self.next = next;
        self.count_gaps(history)
    }

    /// Returns 1 if the origin has got gaps of unknown size since the last call, and otherwise 0. A new
    /// copier ignores its first result.
    pub fn count_gaps(&mut self, history: &History) -> u64 {
        let before = std::mem::replace(&mut self.origin_gaps, history.gap_mark);
        u64::from(history.gap_mark != before && history.gap_mark > 0)
    }

    /// Records that all offsets below `next` are passed. The history must include their epochs.
    /// `partitions` is the number of positions that share a bookmark.
    pub fn advance(&mut self, history: &History, next: u64, partitions: usize) {
        self.advance_without_epoch(history, next);
        self.advance_epochs(history, next, epochs_max(partitions));
        self.next = next;
    }

    /// Records the progress through offsets for which the origin reports no epoch.
    #[inline]
    fn advance_without_epoch(&mut self, history: &History, next: u64) {
        if let Some((_, end)) = self.epochs.last_mut() {
            // A history without epochs continues the last one that the copier knows.
            if history.epochs.is_empty() && next > self.next {
                *end = next.max(*end);
            }
            return;
        }

        let is_before_epochs = history.epochs.first().is_none_or(|(_, first)| next <= *first);
        if is_before_epochs && next > 0 {
            self.epochs.push((NO_EPOCH, next));
        }
    }

    /// Records the offset reached in each of the newest epochs, and keeps the `limit` most recently
    /// used entries, which are the last ones.
    #[inline]
    fn advance_epochs(&mut self, history: &History, next: u64, limit: usize) {
        // Leave half of the entries for the epochs that a restore has removed from the history.
        let recent: Vec<Span> = history.spans(0..next).rev().take(limit / 2).collect();
        for Span { epoch, offsets } in recent.into_iter().rev() {
            // The offsets before the oldest known epoch have no entry.
            let Some(epoch) = epoch else { continue };
            let end = self.end_of(epoch).unwrap_or(0).max(offsets.end);
            self.epochs.retain(|(id, _)| *id != epoch);
            self.epochs.push((epoch, end));
        }

        self.epochs.drain(..self.epochs.len().saturating_sub(limit));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(epochs: &[(u64, u64)], end: u64) -> History {
        History { end, epochs: epochs.to_vec(), ..History::default() }
    }

    fn after(histories: &[&History]) -> CopyPosition {
        let mut position = CopyPosition::default();
        histories.iter().for_each(|history| position.advance(history, history.end, 1));
        position
    }

    #[test]
    fn copy_continues_where_the_histories_diverge() {
        let position = after(&[&history(&[(1, 0), (2, 10)], 40)]);
        assert_eq!(position.common_end(&history(&[(1, 0), (2, 10), (3, 45)], 60)), 40);
        assert_eq!(position.common_end(&history(&[(1, 0), (2, 10), (3, 15)], 60)), 15);
        assert_eq!(position.common_end(&history(&[(1, 0)], 7)), 7);
        assert_eq!(position.common_end(&history(&[(9, 0)], 60)), 0);
    }

    #[test]
    fn abandoned_history_is_remembered() {
        let position = after(&[&history(&[(1, 0)], 40), &history(&[(1, 0), (2, 5)], 9)]);
        assert_eq!(position.common_end(&history(&[(1, 0), (3, 50)], 60)), 40);
    }

    #[test]
    fn offsets_without_epochs_are_trusted_up_to_the_oldest_epoch() {
        assert_eq!(CopyPosition::at(30).common_end(&history(&[(1, 20)], 50)), 30);
        assert_eq!(CopyPosition::at(70).common_end(&history(&[(1, 20)], 50)), 20);
        let position = after(&[&history(&[(1, 20)], 50)]);
        assert_eq!(position.common_end(&history(&[(2, 15)], 90)), 15);
        assert_eq!(position.common_end(&history(&[(200, 80)], 90)), 50);
    }

    #[test]
    fn each_new_mark_is_one_gap() {
        let mut position = CopyPosition::default();
        for (gap_mark, gaps) in [(700, 1), (700, 0), (300, 1), (0, 0)] {
            assert_eq!(position.count_gaps(&History { gap_mark, ..History::default() }), gaps);
        }
    }

    #[test]
    fn skipped_offsets_are_not_missed() {
        let history = History { first: 95, skipped: vec![10..50, 60..90], ..history(&[], 99) };
        assert_eq!([4..99, 20..55, 60..90].map(|unread| history.missed(unread)), [21, 5, 0]);
        assert_eq!(history.excerpt(4..97).missed(4..97), 21);
    }

    #[test]
    fn position_is_bounded() {
        let mut position = CopyPosition::default();
        (0..500).for_each(|id| position.advance(&history(&[(id, id)], id + 1), id + 1, 1));
        assert_eq!(position.epochs.len(), EPOCHS_MAX);
    }

    #[test]
    fn first_epoch_below_the_position_is_a_fork() {
        let position = after(&[&history(&[], 30)]);
        assert_eq!(position.common_end(&history(&[(1, 20)], 50)), 20);
        assert_eq!(position.common_end(&history(&[(1, 40)], 50)), 30);
    }
}
