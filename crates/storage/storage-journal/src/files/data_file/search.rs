//! Finds the records of an extent by subject. It scans the columns and never reads batches.
//!
//! The filter is matched against the dictionary once. If every record of a block matches, its
//! column is not read either.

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
        Ok(scan.skipped.saturating_add(count))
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
        let Some(last) = last_of(&range).filter(|_| limit > 0) else { return Ok(()) };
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
        let mut found = vec![None; self.index.subject_count() as usize];
        let mut left = found.len();
        self.scan_each().backward(|span| {
            if let Some(place @ None) = found.get_mut(span.subject as usize) {
                *place = last_visible(span, hidden);
                left -= usize::from(place.is_some());
            }
            if left > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        self.named(found)
    }

    fn named<T>(&self, found: Vec<Option<T>>) -> Result<Vec<(Subject, T)>, DataFileError> {
        let named = (0..).zip(found).filter_map(|(id, one)| Some((id, one?)));
        named
            .map(|(id, one)| {
                let subject = self.index.subject(id);
                let corruption = || {
                    self.data_file.section_corruption(self.index, "invalid subject in dictionary")
                };
                Ok((subject.ok_or_else(corruption)?, one))
            })
            .collect()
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
            skipped: 0,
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
    skipped: u64,
    chunk: Option<Chunk>,
    /// The size of the next column read.
    budget: usize,
}

impl Scan<'_> {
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
            if self.counted(block) {
                continue;
            }
            for span in self.spans(at, block, true)? {
                if let Some(span) = self.clipped(span)
                    && visit(span).is_break()
                {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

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
            for span in self.spans(at, block, false)?.into_iter().rev() {
                if let Some(span) = self.clipped(span)
                    && visit(span).is_break()
                {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn counted(&mut self, block: &Block) -> bool {
        let within = block.base >= self.first && block.last <= self.last;
        let counted = self.whole_blocks && self.ignores_subjects && within;
        if counted {
            self.skipped = self.skipped.saturating_add(block.records);
        }
        counted
    }

    /// Returns the part of a span that is within the range, if its subject is selected.
    fn clipped(&self, span: Span) -> Option<Span> {
        let clipped =
            Span { first: span.first.max(self.first), last: span.last.min(self.last), ..span };
        (clipped.first <= clipped.last && self.selection.contains(span.subject)).then_some(clipped)
    }

    fn spans(&mut self, at: usize, block: &Block, ahead: bool) -> Result<Vec<Span>, DataFileError> {
        if self.ignores_subjects && block.is_dense() {
            return Ok(vec![Span { first: block.base, last: block.last, subject: 0 }]);
        }
        match self.read_spans(at, ahead) {
            Err(error) if self.reader.damage.is_some() && error.is_damage() => {
                let column = self.reader.skip_damage(at, || self.reader.column(at))?;
                Ok(column.map(|column| column.spans).unwrap_or_default())
            }
            spans => spans,
        }
    }

    fn read_spans(&mut self, at: usize, ahead: bool) -> Result<Vec<Span>, DataFileError> {
        let chunk = match self.chunk.take().filter(|chunk| chunk.blocks.contains(&at)) {
            Some(chunk) => chunk,
            None => {
                let blocks = self.blocks_near(at, ahead);
                self.reader.columns(blocks)?
            }
        };
        let columns = self.reader.decoded(at, &chunk, &self.selection);
        self.chunk = Some(chunk);
        Ok(columns?.spans)
    }

    /// Returns the blocks to read next: `at` and its neighbors in the scan direction.
    fn blocks_near(&mut self, at: usize, ahead: bool) -> Range<usize> {
        let mut bytes = 0_usize;
        let budget = self.budget;
        let mut fits = |block: &&Block| {
            let first = bytes == 0;
            bytes =
                bytes.saturating_add(usize::try_from(block.column_length).unwrap_or(usize::MAX));
            first || bytes <= budget
        };
        let blocks = &self.reader.index.blocks;
        let range = if ahead {
            let rest = blocks.get(at..).unwrap_or_default();
            at..at + rest.iter().take_while(&mut fits).count()
        } else {
            let rest = blocks.get(..=at).unwrap_or_default();
            at + 1 - rest.iter().rev().take_while(&mut fits).count()..at + 1
        };
        self.budget = (budget * 2).min(SCAN_BYTES_MAX);
        range
    }
}
