//! The column part of a block, which lists its batches and the subjects of their records.
//!
//! A span is a range of consecutive offsets in one batch whose records have the same subject.

use model::packed::put_varint;
use storage::Offset;

use super::extent_index::Block;
use super::select::SubjectSelection;

/// The offsets and times of one batch in a column part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BatchEntry {
    pub(super) base: Offset,
    pub(super) last: Offset,
    pub(super) max_timestamp_ms: i64,
    pub(super) appended_ms: i64,
}

/// Consecutive records of one batch with one subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) first: Offset,
    pub(super) last: Offset,
    /// The subject's index in the extent's dictionary.
    pub(super) subject: u32,
}

/// Appends the batches of a block.
pub(super) fn put_entries(out: &mut Vec<u8>, block: &Block, entries: &[BatchEntry]) {
    let mut next = block.base;
    let mut timestamp_ms = block.max_timestamp_ms;
    let mut appended_ms = block.appended_ms;
    for batch_entry in entries {
        put_varint(out, batch_entry.base.wrapping_sub(next));
        put_varint(out, batch_entry.last.wrapping_sub(batch_entry.base));
        put_varint(out, zigzag(batch_entry.max_timestamp_ms.wrapping_sub(timestamp_ms)));
        put_varint(out, zigzag(batch_entry.appended_ms.wrapping_sub(appended_ms)));
        next = batch_entry.last.wrapping_add(1);
        timestamp_ms = batch_entry.max_timestamp_ms;
        appended_ms = batch_entry.appended_ms;
    }
}

/// Appends a run of `records` records with the same subject.
pub(super) fn put_subject(out: &mut Vec<u8>, records: u32, subject: u32) {
    put_varint(out, records.into());
    put_varint(out, subject.into());
}

/// A decoded column part.
#[derive(Debug)]
pub(super) struct Columns {
    pub(super) entries: Vec<BatchEntry>,
    /// Ascending. If all subjects are selected, each batch has at least one.
    pub(super) spans: Vec<Span>,
}

/// Decodes the column part of `block`. `subjects` is the size of the extent's dictionary.
///
/// The spans of subjects outside `selection` can be left out.
///
/// The contents must match the block. Allocations are proportional to the length of `bytes`.
pub(super) fn decode(
    bytes: &[u8],
    block: &Block,
    subjects: u32,
    selection: &SubjectSelection,
) -> Result<Columns, &'static str> {
    let mut fields = Varints { rest: bytes };
    let entries =
        read_entries(&mut fields, block).ok_or("the batches in a column do not match its block")?;

    let bad = "the subjects in a column do not match its block";
    // An extent with one subject stores no runs of subjects, so each batch is one span.
    let spans = if subjects == 1 {
        entries
            .iter()
            .map(|batch_entry| Span { first: batch_entry.base, last: batch_entry.last, subject: 0 })
            .collect()
    } else {
        spans(&mut fields, &entries, subjects, selection).ok_or(bad)?
    };
    if fields.rest.is_empty() { Ok(Columns { entries, spans }) } else { Err(bad) }
}

/// Reads what [`put_entries`] has written. Returns `None` unless it matches the block's totals.
fn read_entries(fields: &mut Varints<'_>, block: &Block) -> Option<Vec<BatchEntry>> {
    // Each batch takes at least four bytes, so reject a higher count before allocating.
    let count = usize::try_from(block.batches).ok().filter(|n| *n <= fields.rest.len() / 4)?;
    let mut entries: Vec<BatchEntry> = Vec::with_capacity(count);

    // Each batch is stored as differences to the previous one, and the first one to the block.
    let mut timestamp_ms = block.max_timestamp_ms;
    let mut appended_ms = block.appended_ms;
    let mut records = 0_u64;
    for _ in 0..count {
        let next_offset = match entries.last() {
            Some(previous) => previous.last.checked_add(1)?,
            None => block.base,
        };
        let base = next_offset.checked_add(fields.next()?)?;
        let last = base.checked_add(fields.next()?)?;
        timestamp_ms = timestamp_ms.wrapping_add(unzigzag(fields.next()?));
        appended_ms = appended_ms.wrapping_add(unzigzag(fields.next()?));
        records = records.checked_add((last - base).checked_add(1)?)?;
        entries.push(BatchEntry { base, last, max_timestamp_ms: timestamp_ms, appended_ms });
    }

    let matches_block = entries.first()?.base == block.base
        && entries.last()?.last == block.last
        && records == block.records
        && entries.iter().map(|entry| entry.max_timestamp_ms).max()? == block.max_timestamp_ms
        && entries.iter().map(|entry| entry.appended_ms).max()? == block.appended_ms;
    matches_block.then_some(entries)
}

/// Returns the offset ranges of a block whose subjects are in `selection`.
///
/// The subjects are stored as runs of a record count and a subject id below `subjects`. Offsets can
/// jump between batches, so a run yields one span for each batch that it touches.
/// Returns `None` if a run is invalid, or if the runs do not cover exactly the batches.
fn spans(
    fields: &mut Varints<'_>,
    entries: &[BatchEntry],
    subjects: u32,
    selection: &SubjectSelection,
) -> Option<Vec<Span>> {
    let mut spans = Vec::new();
    let mut left_in_run = 0_u64;
    let mut subject = 0;
    for batch_entry in entries {
        let mut first = batch_entry.base;
        loop {
            if left_in_run == 0 {
                left_in_run = fields.next().filter(|records| *records > 0)?;
                subject = u32::try_from(fields.next()?).ok().filter(|id| *id < subjects)?;
            }

            // The span ends with the run or with the batch, whichever ends first.
            let last = batch_entry.last.min(first.saturating_add(left_in_run - 1));
            if selection.contains(subject) {
                spans.push(Span { first, last, subject });
            }
            left_in_run -= last - first + 1;
            if last == batch_entry.last {
                break;
            }
            first = last + 1;
        }
    }
    (left_in_run == 0).then_some(spans)
}

fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

fn unzigzag(number: u64) -> i64 {
    (number >> 1).cast_signed() ^ -(number & 1).cast_signed()
}

/// Reads varints of at most 64 bits from the front of a buffer.
struct Varints<'a> {
    rest: &'a [u8],
}

impl Varints<'_> {
    fn next(&mut self) -> Option<u64> {
        let mut number = 0_u64;
        for shift in (0..64).step_by(7) {
            let (byte, rest) = self.rest.split_first()?;
            self.rest = rest;
            let bits = u64::from(byte & 0x7f);
            let overflows = (bits << shift) >> shift != bits;
            if overflows {
                return None;
            }
            number |= bits << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn block(entries: &[BatchEntry]) -> Block {
        Block {
            base: entries[0].base,
            last: entries[entries.len() - 1].last,
            records: entries
                .iter()
                .map(|batch_entry| batch_entry.last - batch_entry.base + 1)
                .sum(),
            max_timestamp_ms: entries
                .iter()
                .map(|batch_entry| batch_entry.max_timestamp_ms)
                .max()
                .unwrap(),
            appended_ms: entries.iter().map(|batch_entry| batch_entry.appended_ms).max().unwrap(),
            batches: entries.len() as u32,
            ..Block::default()
        }
    }

    fn batch_entry(base: u64, last: u64, max_timestamp_ms: i64, appended_ms: i64) -> BatchEntry {
        BatchEntry { base, last, max_timestamp_ms, appended_ms }
    }

    #[test]
    fn column_round_trips_extreme_offsets_and_times() {
        let entries = [
            batch_entry(0, 0, i64::MIN, i64::MAX),
            batch_entry(5, 9, i64::MAX, i64::MIN),
            batch_entry(10, u64::MAX - 7, -1, 0),
            batch_entry(u64::MAX, u64::MAX, 0, 1),
        ];
        let block = block(&entries);
        let mut bytes = Vec::new();
        put_entries(&mut bytes, &block, &entries);
        let read = decode(&bytes, &block, 1, &SubjectSelection::All).expect("as written");
        assert_eq!(read.entries, entries);
        assert_eq!(read.spans.len(), 4);
    }

    #[test]
    fn column_splits_subject_runs_at_batch_boundaries() {
        let entries = [batch_entry(0, 2, 0, 0), batch_entry(7, 8, 0, 0)];
        let block = block(&entries);
        let mut bytes = Vec::new();
        put_entries(&mut bytes, &block, &entries);
        put_subject(&mut bytes, 1, 4);
        put_subject(&mut bytes, 3, 0);
        put_subject(&mut bytes, 1, 4);
        let span = |first, last, subject| Span { first, last, subject };
        let read = decode(&bytes, &block, 5, &SubjectSelection::All).expect("as written");
        assert_eq!(read.spans, [span(0, 0, 4), span(1, 2, 0), span(7, 7, 0), span(8, 8, 4)]);
        let read = decode(&bytes, &block, 5, &SubjectSelection::Range(0..1)).expect("as written");
        assert_eq!(read.spans, [span(1, 2, 0), span(7, 7, 0)]);
        assert!(
            decode(&bytes, &block, 4, &SubjectSelection::All).is_err(),
            "a subject that does not exist"
        );
        assert!(decode(&bytes, &block, 1, &SubjectSelection::All).is_err(), "bytes are left over");
    }

    proptest! {
        #[test]
        fn column_decode_never_panics(
            bytes in proptest::collection::vec(any::<u8>(), 0..80),
            base in any::<u64>(),
            batches in 0_u32..20,
            subjects in 0_u32..4,
        ) {
            let block = Block { base, batches, ..Block::default() };
            let _ = decode(&bytes, &block, subjects, &SubjectSelection::All);
        }

        #[test]
        fn column_decode_of_mutated_bytes_keeps_invariants(
            at in 0_usize..40,
            to in any::<u8>(),
        ) {
            let entries = [batch_entry(3, 5, 10, 20), batch_entry(9, 9, 12, 20), batch_entry(10, 200, 1, 30)];
            let block = block(&entries);
            let mut bytes = Vec::new();
            put_entries(&mut bytes, &block, &entries);
            for (records, subject) in [(2, 0), (1, 1), (100, 1), (92, 2)] {
                put_subject(&mut bytes, records, subject);
            }
            let at = at % bytes.len();
            bytes[at] = to;
            if let Ok(read) = decode(&bytes, &block, 3, &SubjectSelection::All) {
                prop_assert_eq!(read.entries.len(), 3);
                let records: u64 = read.spans.iter().map(|span| span.last - span.first + 1).sum();
                prop_assert_eq!(records, block.records);
            }
        }
    }
}
