//! Reads the batches of a log from the tail cache, the WAL and the data files.
//!
//! Queries, flushes and merges all read through this type, so all of them quarantine and skip
//! damage in the same way.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use model::filter::Filter;
use storage::state::query::{BatchSource, FetchError, Query, Search};
use storage::state::{DeletedOffsets, Extent, LocatedBatch};
use storage::{LogId, LostOffsets, Offset, ReadError, StoredBatch};

use super::ReadState;
use crate::files::cache::ExtentQueries;
use crate::files::data_file::{DamageSink, DataFileError};
use crate::format::entry;
use crate::wal::{BatchLocation, segment};

/// The source of batches for one read.
#[derive(Debug)]
pub(crate) struct LogReader<'a> {
    read_state: &'a ReadState,
    /// The log whose damaged records are skipped. With `None`, damaged records are an error.
    log: Option<LogId>,
    skipped: RefCell<Vec<Range<Offset>>>,
}

impl<'a> LogReader<'a> {
    pub(super) fn new(read_state: &'a ReadState, log: Option<LogId>) -> Self {
        Self { read_state, log, skipped: RefCell::default() }
    }

    pub(crate) fn query(&self) -> Query<'_, BatchLocation, Self> {
        Query { state: &self.read_state.state, source: self }
    }

    pub(crate) fn extents(&self) -> ExtentQueries<'_> {
        self.read_state.data_files.queries(self.log.map(|_| self as &dyn DamageSink))
    }

    /// Returns the offsets that this reader has skipped.
    pub(crate) fn into_skipped(self) -> impl Iterator<Item = (LogId, Range<Offset>)> + use<> {
        let log = self.log;
        self.skipped.into_inner().into_iter().filter_map(move |offsets| Some((log?, offsets)))
    }

    /// Reads the batch with these offsets from the WAL or from memory.
    pub(crate) fn fetch_at(
        &self,
        location: &BatchLocation,
        offsets: Range<Offset>,
    ) -> Result<Bytes, FetchError> {
        let (sequence, position, length) = match location {
            BatchLocation::Memory(bytes) => return Ok(Bytes::clone(bytes)),
            BatchLocation::Disk { segment, position, length } => {
                (u64::from(*segment), u64::from(*position), *length as usize)
            }
        };
        let segment = self.read_state.segments.get(sequence).ok_or(FetchError::Moved)?;
        let unreadable = |error: String| FetchError::Failed(ReadError::Unreadable(error));
        let mut frame = segment.read_frame(position, length);
        if frame.as_ref().is_err_and(segment::ReadError::is_damage) {
            frame = segment.read_frame(position, length);
        }
        match frame {
            Ok(frame) => entry::payload(&frame).map_err(|error| unreadable(error.to_string())),
            Err(error) if self.log.is_some() && error.is_damage() => {
                self.read_state.damaged_segment.fetch_max(sequence, Ordering::Relaxed);
                let reason = format!("the batch at byte {position} is corrupt or unreadable");
                self.quarantine(&segment::name(sequence), &reason, offsets);
                Err(FetchError::Lost)
            }
            Err(error) => Err(unreadable(error.to_string())),
        }
    }

    fn quarantine(&self, file: &str, reason: &str, offsets: Range<Offset>) {
        let log = self.log.filter(|_| !offsets.is_empty());
        // Records that have expired and are not pinned are no loss.
        let is_needed = |log: &LogId| {
            self.read_state.state().needed_in(*log, offsets.start, offsets.end - 1) > 0
        };
        let lost = log.filter(is_needed);
        let lost = lost.map(|log| LostOffsets { log, offsets: offsets.clone(), is_certain: true });
        self.read_state.report_damage(file, reason, lost);
        self.skipped.borrow_mut().extend(log.map(|_| offsets));
    }
}

impl DamageSink for LogReader<'_> {
    fn skip(&self, offsets: Range<Offset>, error: &DataFileError) {
        let (file, reason) = error.describe();
        self.quarantine(file, &reason, offsets);
    }
}

impl BatchSource<BatchLocation> for LogReader<'_> {
    fn fetch(&self, log: LogId, found: &LocatedBatch<BatchLocation>) -> Result<Bytes, FetchError> {
        let mut cached = self.read_state.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(bytes) = cached.get((log, found.base)) {
            return Ok(bytes);
        }
        drop(cached);
        self.fetch_at(&found.location, found.base..found.last + 1)
    }

    fn read(
        &self,
        extent: &Extent,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, FetchError> {
        self.extents().read(extent, from, max_bytes)
    }

    fn next(
        &self,
        extent: &Extent,
        filter: &Filter,
        from: Offset,
        hidden: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError> {
        self.extents().next(extent, filter, from, hidden)
    }

    fn last(
        &self,
        extent: &Extent,
        filter: &Filter,
        before: Offset,
        hidden: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError> {
        self.extents().last(extent, filter, before, hidden)
    }

    fn offsets(
        &self,
        extent: &Extent,
        search: &Search<'_>,
        hidden: &DeletedOffsets,
    ) -> Result<Vec<Offset>, FetchError> {
        self.extents().offsets(extent, search, hidden)
    }

    fn count(
        &self,
        extent: &Extent,
        search: &Search<'_>,
        hidden: &DeletedOffsets,
    ) -> Result<u64, FetchError> {
        self.extents().count(extent, search, hidden)
    }

    fn at_or_after(
        &self,
        extent: &Extent,
        from: Offset,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, FetchError> {
        self.extents().at_or_after(extent, from, timestamp_ms)
    }

    fn appended_since(&self, extent: &Extent, clock_ms: i64) -> Result<Offset, FetchError> {
        self.extents().appended_since(extent, clock_ms)
    }
}
