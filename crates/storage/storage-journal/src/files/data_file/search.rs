//! Finds the records of an extent by subject. It scans the columns and never reads batches.
//!
//! The filter is matched against the dictionary once. If every record of a block matches, its
//! column is not read either.
//!
//! An extent is the part of a data file that holds a range of one log, and its dictionary lists its
//! distinct subjects. The column of a block lists its batches and their subjects. A span is a run
//! of records with one subject.

use std::ops::{ControlFlow, Range};

use storage::Offset;

use model::subject::Subject;

use super::column::Span;
use super::extent_index::Block;
use super::reader::Chunk;
use super::select::SubjectSelection;
use super::{DataFileError, ExtentReader, RecordFilter};

/// The size of a scan's first read. It doubles up to [`SCAN_BYTES_MAX`], because most scans are
/// short.
const SCAN_BYTES_MIN: usize = 8 << 10;
const SCAN_BYTES_MAX: usize = 256 << 10;

type Hidden<'a> = Option<&'a dyn Fn(Offset) -> bool>;

impl ExtentReader<'_> {
    /// Returns the first matching offset at or after `from`.
    ///
    /// # Errors
    ///
    /// Returns [`DataFileError`] if a column is unreadable or corrupt.
    pub fn next(
        &self,
        from: Offset,
        records: &RecordFilter<'_>,
    ) -> Result<Option<Offset>, DataFileError> {
        let mut found = None;
        self.scan(from, Offset::MAX, records)?.forward(|span| {
            found = (span.first..=span.last).find(|offset| !is_hidden(records.hidden, *offset));
            if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(found)
    }

    /// Returns the last matching offset below `before`.
    ///
    /// # Errors
    ///
    /// Returns [`DataFileError`] if a column is unreadable or corrupt.
    pub fn last_before(
        &self,
        before: Offset,
        records: &RecordFilter<'_>,
    ) -> Result<Option<Offset>, DataFileError> {
        let Some(last) = before.checked_sub(1) else { return Ok(None) };
        let mut found = None;
        self.scan(0, last, records)?.backward(|span| {
            found = last_visible(span, records.hidden);
            if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(found)
    }

    /// Returns the number of matching records in `range`.
    ///
    /// # Errors
    ///
    /// Returns [`DataFileError`] if a column is unreadable or corrupt.
    pub fn count(
        &self,
        range: Range<Offset>,
        records: &RecordFilter<'_>,
    ) -> Result<u64, DataFileError> {
        let mut count = 0;
        let Some(last) = last_of(&range) else { return Ok(0) };
        let mut scan = self.scan(range.start, last, records)?;
        scan.whole_blocks = records.hidden.is_none();
        scan.forward(|span| {
            count += count_visible(span, records.hidden);
            ControlFlow::Continue(())
        })?;
        Ok(scan.whole_block_records.saturating_add(count))
    }

    /// Appends up to `limit` matching offsets in `range` to `out`.
    ///
    /// # Errors
    ///
    /// Returns [`DataFileError`] if a column is unreadable or corrupt.
    pub fn offsets(
        &self,
        range: Range<Offset>,
        records: &RecordFilter<'_>,
        limit: usize,
        out: &mut Vec<Offset>,
    ) -> Result<(), DataFileError> {
        if limit == 0 {
            return Ok(());
        }
        let Some(last) = last_of(&range) else { return Ok(()) };

        let end = out.len().saturating_add(limit);
        self.scan(range.start, last, records)?.forward(|span| {
            let offsets = (span.first..=span.last).filter(|at| !is_hidden(records.hidden, *at));
            out.extend(offsets.take(end - out.len()));
            if out.len() < end { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
    }

    /// Returns each subject that has a visible record with its last visible offset, sorted by
    /// subject.
    ///
    /// # Errors
    ///
    /// Returns [`DataFileError`] if a column is unreadable or corrupt.
    pub fn last_per_subject(
        &self,
        hidden: Hidden<'_>,
    ) -> Result<Vec<(Subject, Offset)>, DataFileError> {
        let mut last_offsets = vec![None; self.index.subject_count() as usize];
        let mut missing = last_offsets.len();
        // Scan backward, so that the first visible record of each subject is its last one.
        self.scan_each().backward(|span| {
            if let Some(last_offset) = last_offsets.get_mut(span.subject as usize)
                && last_offset.is_none()
                && let Some(offset) = last_visible(span, hidden)
            {
                *last_offset = Some(offset);
                missing -= 1;
            }
            if missing > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        self.named(last_offsets)
    }

    /// Pairs each value that is present with the subject that has its index in the dictionary.
    fn named<T>(&self, values: Vec<Option<T>>) -> Result<Vec<(Subject, T)>, DataFileError> {
        let corruption =
            || self.data_file.section_corruption(self.index, "invalid subject in dictionary");
        let mut named = Vec::new();
        for (id, value) in (0..).zip(values) {
            if let Some(value) = value {
                named.push((self.index.subject(id).ok_or_else(corruption)?, value));
            }
        }
        Ok(named)
    }

    fn scan(
        &self,
        first: Offset,
        last: Offset,
        records: &RecordFilter<'_>,
    ) -> Result<Scan<'_>, DataFileError> {
        let selection = self.index.select(records.filter);
        let corruption =
            || self.data_file.section_corruption(self.index, "invalid subject in dictionary");
        let selection = selection.ok_or_else(corruption)?;
        Ok(Scan {
            first,
            last,
            ignores_subjects: matches!(selection, SubjectSelection::All),
            selection,
            ..self.scan_each()
        })
    }

    /// Returns a scan of all records that reports their subjects.
    fn scan_each(&self) -> Scan<'_> {
        Scan {
            reader: *self,
            first: 0,
            last: Offset::MAX,
            selection: SubjectSelection::All,
            ignores_subjects: self.index.subject_count() == 1,
            whole_blocks: false,
            whole_block_records: 0,
            chunk: None,
            budget: SCAN_BYTES_MIN,
        }
    }
}

fn is_hidden(hidden: Hidden<'_>, offset: Offset) -> bool {
    hidden.is_some_and(|hidden| hidden(offset))
}

fn last_visible(span: Span, hidden: Hidden<'_>) -> Option<Offset> {
    (span.first..=span.last).rev().find(|offset| !is_hidden(hidden, *offset))
}

fn count_visible(span: Span, hidden: Hidden<'_>) -> u64 {
    match hidden {
        None => span.last - span.first + 1,
        Some(hidden) => (span.first..=span.last).map(|offset| u64::from(!hidden(offset))).sum(),
    }
}

fn last_of(range: &Range<Offset>) -> Option<Offset> {
    range.end.checked_sub(1).filter(|last| *last >= range.start)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Forward,
    Backward,
}

/// A scan over the spans of the selected subjects between two offsets.
struct Scan<'a> {
    reader: ExtentReader<'a>,
    first: Offset,
    last: Offset,
    selection: SubjectSelection,
    /// `true` if all subjects are selected and the caller does not need to distinguish them.
    ignores_subjects: bool,
    /// `true` if blocks that lie entirely within the range may be counted without being scanned.
    whole_blocks: bool,
    /// The number of records in such blocks.
    whole_block_records: u64,
    chunk: Option<Chunk>,
    /// The size of the next column read.
    budget: usize,
}

impl Scan<'_> {
    /// Visits the selected spans in ascending order, until `visit` breaks. In a scan that only
    /// counts, a block whose records all match is not visited but added to
    /// `self.whole_block_records`.
    fn forward(
        &mut self,
        mut visit: impl FnMut(Span) -> ControlFlow<()>,
    ) -> Result<(), DataFileError> {
        if matches!(self.selection, SubjectSelection::None) {
            return Ok(());
        }

        let blocks = &self.reader.index.blocks;
        let first = self.reader.index.block_at(self.first);
        for (at, block) in blocks.iter().enumerate().skip(first) {
            if block.base > self.last {
                break;
            }
            if self.can_count_whole(block) {
                // The caller only counts, and all records of the block match, so its column is not
                // read.
                self.whole_block_records = self.whole_block_records.saturating_add(block.records);
                continue;
            }
            for span in self.spans(at, block, Direction::Forward)? {
                if let Some(span) = self.clipped(span)
                    && visit(span).is_break()
                {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Visits the selected spans in descending order, until `visit` breaks.
    fn backward(
        &mut self,
        mut visit: impl FnMut(Span) -> ControlFlow<()>,
    ) -> Result<(), DataFileError> {
        if matches!(self.selection, SubjectSelection::None) {
            return Ok(());
        }

        let blocks = &self.reader.index.blocks;
        let end = blocks.partition_point(|block| block.base <= self.last);
        for (at, block) in blocks.iter().enumerate().take(end).rev() {
            if block.last < self.first {
                break;
            }
            for span in self.spans(at, block, Direction::Backward)?.into_iter().rev() {
                if let Some(span) = self.clipped(span)
                    && visit(span).is_break()
                {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn can_count_whole(&self, block: &Block) -> bool {
        let within = block.base >= self.first && block.last <= self.last;
        self.whole_blocks && self.ignores_subjects && within
    }

    /// Returns the part of a span that is within the range, if its subject is selected.
    fn clipped(&self, span: Span) -> Option<Span> {
        let clipped =
            Span { first: span.first.max(self.first), last: span.last.min(self.last), ..span };
        (clipped.first <= clipped.last && self.selection.contains(span.subject)).then_some(clipped)
    }

    /// Returns the spans of the block with the index `at`. A skipped damaged block has none.
    fn spans(
        &mut self,
        at: usize,
        block: &Block,
        direction: Direction,
    ) -> Result<Vec<Span>, DataFileError> {
        if self.ignores_subjects && block.is_dense() {
            return Ok(vec![Span { first: block.base, last: block.last, subject: 0 }]);
        }
        match self.read_spans(at, direction) {
            Err(error) if self.reader.damage.is_some() && error.is_damage() => {
                // Read this column alone, to confirm the damage before the block is skipped.
                let column = self.reader.skip_damage(at, || self.reader.column(at))?;
                Ok(column.map(|column| column.spans).unwrap_or_default())
            }
            spans => spans,
        }
    }

    fn read_spans(&mut self, at: usize, direction: Direction) -> Result<Vec<Span>, DataFileError> {
        let chunk = match self.chunk.take().filter(|chunk| chunk.blocks.contains(&at)) {
            Some(chunk) => chunk,
            None => {
                let blocks = self.blocks_near(at, direction);
                self.reader.columns(blocks)?
            }
        };
        let columns = self.reader.decoded(at, &chunk, &self.selection);
        self.chunk = Some(chunk);
        Ok(columns?.spans)
    }

    /// Returns the blocks to read next: `at` and its neighbors in the scan direction.
    fn blocks_near(&mut self, at: usize, direction: Direction) -> Range<usize> {
        let budget = self.budget;
        self.budget = (budget * 2).min(SCAN_BYTES_MAX);

        let blocks = &self.reader.index.blocks;
        match direction {
            Direction::Forward => {
                let later = blocks.get(at..).unwrap_or_default();
                at..at + count_fitting(later.iter(), budget)
            }
            Direction::Backward => {
                let earlier = blocks.get(..=at).unwrap_or_default();
                let end = at + 1;
                end - count_fitting(earlier.iter().rev(), budget)..end
            }
        }
    }
}

/// Returns the number of blocks whose columns fit into `budget` bytes. The first one always counts.
fn count_fitting<'a>(blocks: impl Iterator<Item = &'a Block>, budget: usize) -> usize {
    let mut count = 0;
    let mut bytes = 0_usize;
    for block in blocks {
        bytes = bytes.saturating_add(usize::try_from(block.column_length).unwrap_or(usize::MAX));
        if count > 0 && bytes > budget {
            break;
        }
        count += 1;
    }
    count
}
