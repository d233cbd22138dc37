//! The sizes with which records count toward the byte limit of their log (ADR 100).
//!
//! A list of [`SizeRun`]s is ascending and has no overlaps. Its encoding is the same in memory, in
//! the WAL and in checkpoints. All fields are varints:
//!
//! ```text
//! [bytes << 1]                                       one record that follows the previous run
//! [bytes << 1 | 1][gap][0][count << 1 | is_batch]    a run with an average size
//! [bytes << 1 | 1][gap][count << 1 | is_batch]       any other run
//! ```

use std::ops::Range;

use model::packed::put_varint;

/// The bytes that a single record counts for its length, offset and timestamp.
const RECORD_OVERHEAD: u64 = 8;

/// Returns the size of a single record with this key, value and headers.
pub fn record_size(tail: &[u8]) -> u64 {
    RECORD_OVERHEAD + tail.len() as u64
}

/// Consecutive records that have equal shares of a size. The first ones take the remainder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeRun {
    /// The offset of the first record.
    pub base: u64,
    /// The number of records, at least 1.
    pub count: u64,
    /// The size of all records together.
    pub bytes: u64,
    /// `true` if the byte limit removes the records only together.
    pub is_batch: bool,
    /// `true` if the sizes of the records can differ from their shares.
    pub is_average: bool,
}

impl SizeRun {
    /// Returns the run of a single record.
    pub(crate) fn record(offset: u64, tail: &[u8]) -> Self {
        Self {
            base: offset,
            count: 1,
            bytes: record_size(tail),
            is_batch: false,
            is_average: false,
        }
    }

    /// Returns the run of a client's batch.
    pub(crate) fn batch(base: u64, count: u32, bytes: &[u8]) -> Self {
        Self {
            base,
            count: count.into(),
            bytes: bytes.len() as u64,
            is_batch: count > 1,
            is_average: false,
        }
    }

    /// Returns the run for a part of which only the average with other records is known. Its records
    /// count no bytes until they are measured.
    pub(crate) fn to_unknown(self) -> Self {
        Self { bytes: 0, is_average: true, ..self }
    }

    pub(crate) fn is_unknown(&self) -> bool {
        self.is_average && self.bytes == 0
    }

    pub(crate) fn end(&self) -> u64 {
        self.base + self.count
    }

    pub(crate) fn offsets(&self) -> Range<u64> {
        self.base..self.end()
    }

    /// Returns the part in `range`, in which each record keeps its share.
    pub(crate) fn within(self, range: &Range<u64>) -> Option<Self> {
        let base = self.base.max(range.start);
        let end = self.end().min(range.end);
        let count = end.checked_sub(base).filter(|count| *count > 0)?;
        if count == self.count {
            return Some(self);
        }

        // This many records of the part have one byte of the remainder.
        let larger = (self.bytes % self.count).saturating_sub(base - self.base).min(count);
        Some(Self { base, count, bytes: self.bytes / self.count * count + larger, ..self })
    }

    /// Returns the end of the shortest removable prefix that has at least `bytes` bytes.
    pub(crate) fn end_of_prefix(&self, bytes: u64) -> u64 {
        if self.is_batch || bytes >= self.bytes {
            return self.end();
        }

        // The first `larger` records have `share + 1` bytes each, and the others have `share`.
        let share = self.bytes / self.count;
        let larger = self.bytes % self.count;
        match bytes.checked_sub(larger * (share + 1)) {
            Some(rest) => self.base + larger + rest.div_ceil(share),
            None => self.base + bytes.div_ceil(share + 1),
        }
    }

    /// Returns `true` if both runs consist of single records of one size.
    #[inline]
    fn has_sizes_of(&self, other: &Self) -> bool {
        let size = if other.count == 1 { other.bytes } else { other.bytes / other.count };
        let is_even = |run: &Self| {
            !run.is_batch && !run.is_average && size.checked_mul(run.count) == Some(run.bytes)
        };
        is_even(self) && is_even(other)
    }
}

/// Appends a run to a list. It joins an adjacent run if that changes no size, or if both together
/// are smaller than `joined_bytes`.
#[inline]
pub(crate) fn push(runs: &mut Vec<SizeRun>, run: SizeRun, joined_bytes: u64) {
    if let Some(last) = runs.last_mut()
        && last.is_unknown() == run.is_unknown()
        && last.end() == run.base
        && (last.bytes + run.bytes < joined_bytes || last.has_sizes_of(&run))
    {
        last.is_average = joined_bytes > 0 && !last.has_sizes_of(&run);
        last.count += run.count;
        last.bytes += run.bytes;
        last.is_batch |= run.is_batch;
    } else {
        runs.push(run);
    }
}

/// Iterates over the parts of a list in `range`.
pub(crate) fn within(runs: &[SizeRun], range: Range<u64>) -> impl Iterator<Item = SizeRun> {
    let first = runs.partition_point(|run| run.end() <= range.start);
    runs[first..].iter().map_while(move |run| run.within(&range))
}

/// Appends the encoding of a list.
pub fn encode(out: &mut Vec<u8>, runs: &[SizeRun]) {
    let mut end = 0;
    for run in runs {
        let is_long = run.base != end || run.count != 1 || run.is_average;
        put_varint(out, run.bytes << 1 | u64::from(is_long));
        if is_long {
            put_varint(out, run.base - end);
            if run.is_average {
                out.push(0);
            }
            put_varint(out, run.count << 1 | u64::from(run.is_batch));
        }
        end = run.end();
    }
}

/// Decodes a list, or returns `None` if it is malformed.
pub fn decode(mut bytes: &[u8]) -> Option<Vec<SizeRun>> {
    let mut runs = Vec::new();
    while !bytes.is_empty() {
        runs.push(take_run(&mut bytes, runs.last().map_or(0, SizeRun::end))?);
    }
    Some(runs)
}

/// Iterates over a list that [`encode`] has written.
pub(crate) fn iter(mut bytes: &[u8]) -> impl Iterator<Item = SizeRun> {
    std::iter::successors(take_run(&mut bytes, 0), move |last| take_run(&mut bytes, last.end()))
}

/// Decodes the run that follows one that ends at `end`. The module documentation has the encoding.
fn take_run(bytes: &mut &[u8], end: u64) -> Option<SizeRun> {
    let size = take_varint(bytes)?;
    let is_long = size & 1 == 1;
    let gap = if is_long { take_varint(bytes)? } else { 0 };
    // The shape is `count << 1 | is_batch`, and the short form stands for one record.
    let shape = if is_long { take_varint(bytes)? } else { 1 << 1 };
    let is_average = shape == 0;
    let shape = if is_average { take_varint(bytes)? } else { shape };

    let base = end.checked_add(gap)?;
    let count = shape >> 1;
    let run = SizeRun { base, count, bytes: size >> 1, is_batch: shape & 1 == 1, is_average };
    let run_end = base.checked_add(count)?;
    (run_end > base).then_some(run)
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for index in 0..10 {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_is_the_shortest_with_enough_bytes() {
        for (count, bytes) in [(1, 9), (7, 3), (7, 21), (7, 25)] {
            let run = SizeRun { base: 5, count, bytes, is_batch: false, is_average: false };
            let below = |end| run.within(&(0..end)).map_or(0, |part| part.bytes);
            for wanted in 1..bytes {
                let end = run.end_of_prefix(wanted);
                assert!(below(end) >= wanted && below(end - 1) < wanted, "{run:?} {wanted}");
            }
        }
    }
}
