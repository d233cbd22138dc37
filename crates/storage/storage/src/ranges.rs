//! Sets of offsets, represented as lists of ascending, non-adjacent ranges.

use std::ops::Range;

/// Builds a set from ascending offsets.
pub fn of(offsets: impl IntoIterator<Item = u64>) -> Vec<Range<u64>> {
    let mut set: Vec<Range<u64>> = Vec::new();
    for offset in offsets {
        match set.last_mut() {
            Some(last) if last.end == offset => last.end = offset.saturating_add(1),
            Some(_) | None => set.push(offset..offset.saturating_add(1)),
        }
    }
    set
}

/// Returns `true` if the set contains `offset`.
pub fn contains(set: &[Range<u64>], offset: u64) -> bool {
    let at = set.partition_point(|range| range.end <= offset);
    set.get(at).is_some_and(|range| range.contains(&offset))
}

/// Adds a range, merging it with overlapping and adjacent ranges.
pub fn add(set: &mut Vec<Range<u64>>, range: Range<u64>) {
    let start = set.partition_point(|old| old.end < range.start);
    let end = set.partition_point(|old| old.start <= range.end);
    let touching = set.get(start..end).unwrap_or_default();
    let from = touching.first().map_or(range.start, |old| old.start.min(range.start));
    let to = touching.last().map_or(range.end, |old| old.end.max(range.end));
    set.splice(start..end, std::iter::once(from..to));
}

/// Returns the offsets of the set at or after `from`.
pub fn from(set: &[Range<u64>], from: u64) -> Vec<Range<u64>> {
    subtract(set, std::slice::from_ref(&(0..from)))
}

/// Returns the offsets of `range` that are not in the set.
pub fn gaps(range: &Range<u64>, set: &[Range<u64>]) -> Vec<Range<u64>> {
    subtract(std::slice::from_ref(range), set)
}

/// Returns the offsets that are in both sets.
pub fn intersect(set: &[Range<u64>], other: &[Range<u64>]) -> Vec<Range<u64>> {
    subtract(set, &subtract(set, other))
}

/// Returns the offsets of `set` that are not in `other`. The ranges of `other` can be adjacent.
pub fn subtract(set: &[Range<u64>], other: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut remaining = Vec::new();
    let mut other = other.iter().peekable();
    for range in set {
        let mut from = range.start;
        while let Some(removed) = other.next_if(|removed| removed.end <= range.end) {
            if from < removed.start {
                remaining.push(from..removed.start);
            }
            from = from.max(removed.end);
        }

        // The next range of `other` can also overlap later ranges, so do not consume it.
        let end = other.peek().map_or(range.end, |removed| removed.start.min(range.end));
        if from < end {
            remaining.push(from..end);
        }
    }
    remaining
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_operations_agree_with_bit_sets() {
        let has = |bits: u64, at: u64| bits >> at & 1 == 1;
        let ranges = |bits| {
            let mut set = Vec::new();
            (0..7).filter(|at| has(bits, *at)).for_each(|at| add(&mut set, at..at + 1));
            set
        };
        for (one, other) in (0..1 << 14).map(|both| (both >> 7, both & 127)) {
            let left = subtract(&ranges(one), &ranges(other));
            assert_eq!(left, ranges(one & !other), "{one:b} {other:b}");
            assert_eq!(of((0..7).filter(|at| has(one, *at))), ranges(one), "{one:b}");
            assert!((0..7).all(|at| contains(&left, at) == has(one & !other, at)));
        }
    }
}
