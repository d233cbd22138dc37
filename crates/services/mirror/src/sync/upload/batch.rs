//! Fills one upload with records from the buffer of a site.
//!
//! The buffer is the stream in which records wait for their upload to the hub. Its sources copy
//! records into it from other streams, their origins. A batch must fit in one frame (a request).

use std::ops::Range;
use std::sync::Arc;

use broker_api::{FoundRecord, FoundRecords, SOURCE_HEADER};
use model::filter::Filter;
use service::ranges;

use crate::ledger::{ENTRY_BYTES, OriginRange, OriginRanges, RANGES_MAX};
use crate::sync::frame::{HEADERS_MAX, RECORDS_MAX, RUNS_MAX, size_bound};
use crate::sync::position::{Drops, Position};

/// The approximate encoded size of a record without its subject and content, in bytes.
pub(super) const RECORD_OVERHEAD: usize = 16;

/// The records that the hub has from the sources of the buffer. A restored site copies some again.
#[derive(Clone, Debug, Default)]
pub(super) struct Sourced {
    /// The subjects of current and former sources. On others, [`SOURCE_HEADER`] comes from a publisher.
    pub(super) filters: Vec<Filter>,
    pub(super) received: OriginRanges,
}

impl Sourced {
    /// Returns the place of a record in the stream from which the buffer has copied it, if any.
    #[inline]
    fn origin_of(&self, found: &FoundRecord) -> Option<OriginRange> {
        let origin = OriginRange::of(&found.record)?;
        self.filters.iter().any(|filter| filter.matches(&found.subject)).then_some(origin)
    }
}

/// The records of one upload, and the position after them.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) records: Vec<FoundRecord>,
    /// The offsets of the records in the buffer, as runs of consecutive ones.
    pub(super) offsets: Vec<Range<u64>>,
    /// Their offsets in the streams from which the buffer has copied them.
    pub(super) origins: OriginRanges,
    pub(super) sourced: Arc<Sourced>,
    pub(super) from_backlog: usize,
    /// The estimated size of the records, by which a batch is fitted to the speed of the link.
    pub(super) bytes: usize,
    pub(super) headers: usize,
    /// The bytes that a frame has for the records.
    pub(super) encoded_bytes_max: usize,
    /// The sum of [`size_bound`] over the records.
    pub(super) encoded_bytes: usize,
    pub(super) position: Position,
    pub(super) dropped: Drops,
    /// See [`service::task::History::skipped`].
    pub(super) skipped: Vec<Range<u64>>,
}

impl Batch {
    /// Counts offsets that the batch passes without a record. The range can be empty.
    pub(super) fn add_dropped(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            ranges::gaps(&range, &self.skipped).into_iter().for_each(|lost| self.dropped.add(lost));
        }
    }

    /// Adds the records that were read from the start of `range`, up to its end and up to a total
    /// of `bytes_max`. Returns the offset at which to continue.
    /// Offsets without a record were removed from the buffer, and count as dropped.
    pub(super) fn extend(
        &mut self,
        read: FoundRecords,
        range: Range<u64>,
        bytes_max: usize,
    ) -> u64 {
        let mut next = range.start;
        let mut records = read.records.into_iter().peekable();
        while let Some(mut found) = records.next_if(|found| found.offset < range.end) {
            let origin = self.sourced.origin_of(&found);
            if origin.as_ref().is_some_and(|origin| self.sourced.received.has_record(origin)) {
                // A restored site has copied this record into its buffer again. The hub has it.
                self.add_dropped(next..found.offset);
                next = found.offset + 1;
                continue;
            }

            found.record.headers.retain(|header| header.name != SOURCE_HEADER);
            let size = RecordSize::of(&found);
            if size.encoded_bytes > self.encoded_bytes_max || size.headers > HEADERS_MAX {
                // No frame can hold this record.
                self.add_dropped(next..found.offset + 1);
                next = found.offset + 1;
                continue;
            }

            let is_full = self.bytes + size.bytes > bytes_max || !self.fits_in_frame(size);
            if is_full && !self.records.is_empty() {
                return next;
            }

            self.add_dropped(next..found.offset);
            next = found.offset + 1;
            self.account_for(found.offset, size, origin);
            self.records.push(found);
        }

        // The rest of the range has no records, unless the read has stopped at its size limit.
        let is_truncated = read.remaining > 0 && records.peek().is_none();
        let covered = if is_truncated { next } else { read.end.min(range.end) };
        self.add_dropped(next..covered);
        next.max(covered)
    }

    /// Returns `true` if the batch stays within the limits of a frame with one more record.
    #[inline]
    fn fits_in_frame(&self, size: RecordSize) -> bool {
        let origin_ranges = self.origins.0.len();
        let encoded_bytes = self.encoded_bytes + size.encoded_bytes + origin_ranges * ENTRY_BYTES;
        let has_full_list = origin_ranges == RANGES_MAX
            || self.records.len() == RECORDS_MAX
            || self.offsets.len() == RUNS_MAX;
        encoded_bytes <= self.encoded_bytes_max
            && !has_full_list
            && self.headers + size.headers <= HEADERS_MAX
    }

    /// Adds the size and the offsets of a new record to those of the batch.
    #[inline]
    fn account_for(&mut self, offset: u64, size: RecordSize, origin: Option<OriginRange>) {
        self.bytes += size.bytes;
        self.headers += size.headers;
        self.encoded_bytes += size.encoded_bytes;

        if let Some(origin) = origin {
            self.origins.add(origin);
        }
        match self.offsets.last_mut() {
            Some(run) if run.end == offset => run.end = offset + 1,
            Some(_) | None => self.offsets.push(offset..offset + 1),
        }
    }
}

/// What one record adds to the fields of the same names in a [`Batch`].
#[derive(Clone, Copy)]
struct RecordSize {
    bytes: usize,
    encoded_bytes: usize,
    headers: usize,
}

impl RecordSize {
    #[inline]
    fn of(found: &FoundRecord) -> Self {
        Self {
            bytes: found.record.size() + found.subject.as_bytes().len() + RECORD_OVERHEAD,
            encoded_bytes: size_bound(&found.subject, &found.record),
            headers: found.record.headers.len(),
        }
    }
}
