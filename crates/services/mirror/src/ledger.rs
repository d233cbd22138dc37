//! Identifies the records and the drops from before the buffer of a site.
//!
//! A restored site repeats the work of its sources, at new offsets of the buffer. Both are therefore
//! identified by a key, which stands for one epoch of an origin, and for one filter or one source.

use std::ops::Range;

use broker_api::SOURCE_HEADER;
use model::record::Record;
use serde::{Deserialize, Serialize};

/// Maximum number of counts of one source. Later drops are added to the last one.
const OWN_COUNTS_MAX: usize = 64;
/// Maximum number of counts and of ranges that the hub keeps per installation.
const COUNTS_MAX: usize = 512;
pub(crate) const RANGES_MAX: usize = 128;
/// Maximum size of a count or a range in the head of a frame, in bytes.
pub(crate) const ENTRY_BYTES: usize = 84;

/// The numbers of dropped records by key. They only grow, so a repeated report changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct DropCounts(pub(crate) Vec<(u64, u64)>);

impl DropCounts {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if [`Self::shorten`] may have removed counts.
    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= COUNTS_MAX
    }

    pub(crate) fn get(&self, key: u64) -> u64 {
        self.0.iter().find(|(own, _)| *own == key).map_or(0, |(_, count)| *count)
    }

    /// Adds drops to a key. At [`OWN_COUNTS_MAX`] counts, those of a new key go to the last one.
    pub(crate) fn add(&mut self, key: u64, records: u64) {
        let key = match self.0.get(OWN_COUNTS_MAX - 1) {
            Some((last_key, _)) if self.get(key) == 0 => *last_key,
            Some(_) | None => key,
        };
        self.raise(key, self.get(key).saturating_add(records));
    }

    /// Keeps the higher count of each key.
    pub(crate) fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(key, count)| self.raise(*key, *count));
    }

    /// Removes the oldest counts beyond the limit of the hub.
    pub(crate) fn shorten(&mut self) {
        self.0.drain(..self.0.len().saturating_sub(COUNTS_MAX));
    }

    /// Returns the sum of the counts.
    pub(crate) fn total(&self) -> u64 {
        self.beyond(&Self::default())
    }

    /// Returns the number of drops that `known` does not include.
    pub(crate) fn beyond(&self, known: &Self) -> u64 {
        let more = self.0.iter().map(|(key, count)| count.saturating_sub(known.get(*key)));
        more.fold(0, u64::saturating_add)
    }

    fn raise(&mut self, key: u64, count: u64) {
        match self.0.iter_mut().find(|(own, _)| *own == key) {
            Some((_, own)) => *own = count.max(*own),
            None if count > 0 => self.0.push((key, count)),
            None => {}
        }
    }
}

/// A key with offsets of its origin. The range of one record starts after the previous record of its
/// filter, so that the ranges of consecutive records join.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct OriginRange(pub(crate) u64, pub(crate) Range<u64>);

impl OriginRange {
    /// Returns the text that follows the usual value of [`SOURCE_HEADER`] in the buffer.
    pub(crate) fn to_suffix(&self) -> String {
        format!(" @{:x}:{:x}:{:x}", self.0, self.1.start, self.1.end)
    }

    /// Returns the range of a record of the buffer.
    pub(crate) fn of(record: &Record) -> Option<Self> {
        let header = record.headers.iter().find(|header| header.name == SOURCE_HEADER)?;
        let (_, suffix) = std::str::from_utf8(header.value.as_ref()?).ok()?.rsplit_once(" @")?;
        let mut numbers = suffix.split(':').map(|text| u64::from_str_radix(text, 16).ok());
        let key = numbers.next()??;
        let start = numbers.next()??;
        let end = numbers.next()??;
        Some(Self(key, start..end))
    }
}

/// A set of ranges, least recently extended first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct OriginRanges(pub(crate) Vec<OriginRange>);

impl OriginRanges {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if the set has the record at the end of a range.
    pub(crate) fn has_record(&self, OriginRange(key, range): &OriginRange) -> bool {
        self.0.iter().any(|OriginRange(known_key, known)| {
            known_key == key && known.start < range.end && range.end <= known.end
        })
    }

    /// Adds a range, joined with those of its key that it touches. The oldest ranges make room.
    pub(crate) fn add(&mut self, OriginRange(key, mut range): OriginRange) {
        self.0.retain(|OriginRange(own_key, own)| {
            let joins = *own_key == key && own.start <= range.end && range.start <= own.end;
            if joins {
                range = range.start.min(own.start)..range.end.max(own.end);
            }
            !joins
        });
        self.0.push(OriginRange(key, range));
        self.0.drain(..self.0.len().saturating_sub(RANGES_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_keep_the_higher_value_of_each_key() {
        let known = DropCounts(vec![(1, 5), (2, 1)]);
        let mut counts = known.clone();

        counts.merge(&DropCounts(vec![(1, 3), (2, 4), (3, 0), (4, 2)]));

        assert_eq!(counts.0, [(1, 5), (2, 4), (4, 2)]);
        assert_eq!((counts.total(), counts.beyond(&known), known.beyond(&counts)), (11, 5, 0));
    }

    #[test]
    fn counts_add_further_keys_to_the_last_one() {
        let mut counts = DropCounts::default();

        (0..66).chain([0]).for_each(|key| counts.add(key, 1));

        assert_eq!((counts.0.len(), counts.get(0), counts.get(63)), (64, 2, 3));
    }

    #[test]
    fn hub_forgets_its_oldest_counts() {
        let mut counts = DropCounts((0..513).map(|key| (key, 1)).collect());

        counts.shorten();

        assert_eq!(counts.0[0], (1, 1));
        assert!(counts.is_full());
        counts.0.pop();
        assert!(!counts.is_full());
    }

    #[test]
    fn ranges_join_only_their_neighbors_with_the_same_key() {
        let mut ranges = OriginRanges::default();
        for (key, range) in [(1, 2..4), (1, 6..8), (1, 9..10), (2, 0..4), (1, 4..6)] {
            ranges.add(OriginRange(key, range));
        }

        assert_eq!(ranges.0, [OriginRange(1, 9..10), OriginRange(2, 0..4), OriginRange(1, 2..8)]);
        let found = [2, 3, 8, 9].map(|end| ranges.has_record(&OriginRange(1, 0..end)));
        assert_eq!(found, [false, true, true, false]);
    }

    #[test]
    fn ranges_forget_the_oldest() {
        let mut ranges = OriginRanges::default();

        (0..129).for_each(|key| ranges.add(OriginRange(key, 0..1)));

        assert_eq!((ranges.0.len(), ranges.0[0].0), (128, 1));
    }

    #[test]
    fn range_is_read_from_the_end_of_its_header() {
        let range = OriginRange(0xabc, 17..255);
        let value = format!("S 1 > > @1:2:3{}", range.to_suffix());
        let headers = vec![crate::requests::header(SOURCE_HEADER, value)];

        assert_eq!(OriginRange::of(&Record { headers, ..Record::default() }), Some(range));
    }
}
