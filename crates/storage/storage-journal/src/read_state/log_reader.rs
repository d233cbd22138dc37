//! Reads the batches of a log from the tail cache, the WAL and the data files.
//!
//! Queries, flushes and merges all read through this type, so all of them quarantine and skip
//! damage in the same way. Damaged records that the object tier has are not lost (ADR 113). On a
//! replica, a query fails until the damaged records have been fetched from another one (ADR 116).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use storage::batch::{self, Placeholder};
use storage::replica::RecordRange;
use storage::state::query::{BatchSource, FetchError, Query, Search, WantedPart};
use storage::state::{DeletedOffsets, Extent, FlushCandidate, LocatedBatch, Location};
use storage::{LogId, LostOffsets, Offset, StoredBatch};

use super::ReadState;
use super::evicted::{EvictedQueries, split_uploaded};
use super::placeholders::PlaceholderReader;
use crate::files::cache::{ExtentQueries, read_failure};
use crate::files::data_file::{DamageSink, DataFileError, FlushedBatch};
use crate::format::{entry, frame};
use crate::fs::vfs;
use crate::patch::{BatchSink, Patch};
use crate::tier::Requester;
use crate::wal::{BatchLocation, segment};

/// The maximum size of one read of several WAL frames.
const SPAN_BYTES_MAX: u32 = 2 << 20;

/// Bytes of a WAL segment that contain several frames of one log.
#[derive(Debug)]
struct FrameSpan {
    segment: NonZeroU32,
    position: u32,
    bytes: Bytes,
    /// The checksum seed of the segment.
    seed: u32,
}

impl FrameSpan {
    /// Returns the batch at a location, if the span contains it and its frame is intact.
    fn batch(&self, location: &BatchLocation) -> Option<Bytes> {
        let BatchLocation::Disk { segment, position, length, .. } = *location else { return None };
        if segment != self.segment {
            return None;
        }
        let start = position.checked_sub(self.position)? as usize;
        let end = start + length as usize;
        if end > self.bytes.len() {
            return None;
        }

        let frame = frame::decode(&self.bytes.slice(start..end), 0, self.seed).ok()?;
        entry::payload(&frame).ok()
    }
}

/// The source of batches for one read.
#[derive(Debug)]
pub(crate) struct LogReader<'a> {
    read_state: &'a ReadState,
    /// The queries on extents that are only in the object tier. They never skip damage.
    pub(crate) evicted: EvictedQueries<'a>,
    /// See [`PlaceholderReader::packed`].
    packed: RefCell<VecDeque<StoredBatch>>,
    /// The log whose damaged records are skipped. With `None`, damaged records are an error.
    skips_damage_in: Option<LogId>,
    skipped: RefCell<Vec<Range<Offset>>>,
    /// The damaged offsets in data files that objects hold. They are not in `skipped`.
    uploaded: RefCell<Vec<Range<Offset>>>,
    /// `true` if a flush or merge reads. It checks the skipped offsets itself.
    is_copy: bool,
    /// The records that have been fetched for that copy.
    patch: Option<Arc<Patch>>,
    /// The damaged offsets that have not been looked up in `patch` yet.
    unpatched: RefCell<Vec<Range<Offset>>>,
    /// `true` if a query on a replica has skipped live records.
    has_failed: Cell<bool>,
    span: RefCell<Option<FrameSpan>>,
    /// A span was unreadable or damaged. The remaining frames are read one by one, which confines
    /// the failure.
    has_span_failed: Cell<bool>,
    /// The offsets of the placeholders that were left out, if the reader cannot reach the store.
    omitted: Option<RefCell<Vec<Range<Offset>>>>,
}

impl<'a> LogReader<'a> {
    pub(super) fn new(
        read_state: &'a ReadState,
        log: LogId,
        skips_damage_in: Option<LogId>,
    ) -> Self {
        Self {
            read_state,
            evicted: EvictedQueries {
                read_state,
                log,
                requester: Requester::Query,
                replaces_placeholders: false,
            },
            packed: RefCell::default(),
            skips_damage_in,
            skipped: RefCell::default(),
            uploaded: RefCell::default(),
            is_copy: false,
            patch: None,
            unpatched: RefCell::default(),
            has_failed: Cell::new(false),
            span: RefCell::default(),
            has_span_failed: Cell::new(false),
            omitted: None,
        }
    }

    /// Makes reads leave out the batches for which the disk has only a placeholder.
    pub(crate) fn omitting_placeholders(self) -> Self {
        Self { omitted: Some(RefCell::default()), ..self }
    }

    /// Returns the offsets that [`Self::omitting_placeholders`] has left out.
    pub(crate) fn take_omitted(&self) -> Vec<Range<Offset>> {
        self.omitted.as_ref().map_or_default(RefCell::take)
    }

    /// Returns `true` if the placeholder with these offsets is left out.
    fn omit(&self, offsets: Range<Offset>) -> bool {
        let Some(omitted) = &self.omitted else { return false };
        storage::ranges::add(&mut omitted.borrow_mut(), offsets);
        true
    }

    pub(super) fn for_copy(self, patch: Option<Arc<Patch>>) -> Self {
        Self { is_copy: true, patch, ..self }
    }

    /// Passes on the fetched batches that replace the damage since the last call. A copy calls this
    /// after each read, before it uses the result.
    pub(crate) fn patch_skipped(&self, take: BatchSink<'_>) -> io::Result<()> {
        let (Some(patch), Some(log)) = (&self.patch, self.skips_damage_in) else { return Ok(()) };
        for offsets in self.unpatched.take() {
            let gaps = patch.read(log, offsets, take)?;
            self.skipped.borrow_mut().extend(gaps);
        }
        Ok(())
    }

    pub(crate) fn query(&self) -> Query<'_, BatchLocation, Self> {
        Query { state: &self.read_state.state, source: self }
    }

    pub(crate) fn extents(&self) -> ExtentQueries<'_> {
        self.read_state.data_files.queries(self.skips_damage_in.map(|_| self as &dyn DamageSink))
    }

    /// Returns the reader that turns the placeholders of this log into batches.
    pub(crate) fn placeholders(&self) -> PlaceholderReader<'_> {
        PlaceholderReader { objects: self.evicted, packed: &self.packed }
    }

    /// Returns the offsets that [`Self::extents`] has skipped although objects hold them.
    pub(crate) fn take_uploaded(&self) -> Vec<Range<Offset>> {
        self.uploaded.take()
    }

    /// Runs a query on the data file of an extent. Returns `None` if the objects must answer it,
    /// because the extent is evicted or they hold records that are damaged in the file.
    pub(crate) fn local<T>(
        &self,
        extent: &Extent,
        query: impl FnOnce(ExtentQueries<'_>) -> Result<T, FetchError>,
    ) -> Result<Option<T>, FetchError> {
        if extent.is_evicted() {
            return Ok(None);
        }
        let result = query(self.extents());
        let damaged_but_uploaded = self.take_uploaded();
        if damaged_but_uploaded.is_empty() || result.is_err() {
            return result.map(Some);
        }

        // The objects can answer only if they hold all live records of the extent.
        let state = self.read_state.state();
        let log = self.evicted.log;
        let [_, only_local] = split_uploaded(&state, log, extent.base..extent.last + 1);
        if only_local.iter().any(|range| state.live_in(log, range.start, range.end - 1) > 0) {
            return Err(read_failure(|| "their damaged data file is being replaced; retry".into()));
        }
        Ok(None)
    }

    /// Returns the lost offsets that this reader has skipped.
    pub(crate) fn into_skipped(self) -> impl Iterator<Item = (LogId, Range<Offset>)> + use<> {
        let log = self.skips_damage_in;
        self.skipped.into_inner().into_iter().filter_map(move |offsets| Some((log?, offsets)))
    }

    /// Reads the batch with these offsets from the WAL or from memory. The error is `Moved` if its
    /// segment has been released, and `Lost` if it is damaged and the caller should skip it.
    pub(crate) fn fetch_at(
        &self,
        location: &BatchLocation,
        offsets: Range<Offset>,
    ) -> Result<Bytes, FetchError> {
        let (sequence, position, length) = match location {
            BatchLocation::Memory(bytes) => return Ok(Bytes::clone(bytes)),
            BatchLocation::Disk { segment, position, length, .. } => {
                (u64::from(segment.get()), u64::from(*position), *length as usize)
            }
        };

        let segment = self.read_state.segments.get(sequence).ok_or(FetchError::Moved)?;
        let mut frame = segment.read_frame(position, length);
        if frame.as_ref().is_err_and(segment::ReadError::is_damage) && storage::may_block() {
            // Damage counts only if a second read confirms it.
            frame = segment.read_frame(position, length);
        }

        let skips_damage = self.skips_damage_in.is_some();
        match frame {
            Ok(frame) => entry::payload(&frame).map_err(|error| read_failure(|| error.to_string())),
            Err(error) if skips_damage && error.is_damage() => {
                // Tell maintenance, which flushes a damaged segment early.
                self.read_state.damaged_segment.fetch_max(sequence, Ordering::Relaxed);
                let reason = format!("the batch at byte {position} is corrupt or unreadable");
                self.quarantine(&segment::name(sequence), &reason, offsets);
                // A query on a replica fails instead of skipping records, since others have them.
                self.check_fatal()?;
                Err(FetchError::Lost)
            }
            Err(error) => Err(read_failure(|| error.to_string())),
        }
    }

    /// Reads about `max_bytes` of WAL batches as they are stored, for a copy. The result ends before
    /// an unreadable batch, unless that is the first.
    pub(crate) fn read_unflushed(
        &self,
        located: Vec<FlushCandidate<BatchLocation>>,
        max_bytes: usize,
    ) -> Result<Vec<FlushedBatch>, FetchError> {
        let mut batches = Vec::new();
        let mut read_bytes = 0;
        for batch in located {
            let FlushCandidate { base, last, max_timestamp_ms, appended_ms, location, subjects } =
                batch;
            let bytes = match self.fetch_at(&location, base..last + 1) {
                Ok(bytes) => bytes,
                Err(error) if batches.is_empty() => return Err(error),
                Err(_) => break,
            };
            let block = None;
            batches.push(FlushedBatch {
                base,
                last,
                max_timestamp_ms,
                appended_ms,
                bytes,
                subjects,
                block,
            });

            read_bytes += location.bytes();
            if read_bytes >= max_bytes as u64 {
                break;
            }
        }
        Ok(batches)
    }

    /// Returns a WAL batch as it is stored: from the span (the bytes that an earlier call has read
    /// ahead), the cache or the disk. A disk read can include the `following` batches, and then
    /// becomes the new span.
    #[inline]
    fn fetch_stored(
        &self,
        log: LogId,
        found: &LocatedBatch<BatchLocation>,
        following: &[LocatedBatch<BatchLocation>],
    ) -> Result<Bytes, FetchError> {
        if let Some(bytes) =
            self.span.borrow().as_ref().and_then(|span| span.batch(&found.location))
        {
            return Ok(bytes);
        }

        let mut cached = self.read_state.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(bytes) = cached.get((log, found.base)) {
            return Ok(bytes);
        }
        drop(cached);

        if let Some(bytes) = self.read_span(&found.location, following) {
            return Ok(bytes);
        }
        self.fetch_at(&found.location, found.base..found.last + 1)
    }

    /// Returns the batch for which the WAL has a placeholder. The error is `Lost` if it has no live
    /// record, and the caller should skip it.
    #[cold]
    fn fetch_staged(
        &self,
        log: LogId,
        found: &LocatedBatch<BatchLocation>,
        following: &[LocatedBatch<BatchLocation>],
    ) -> Result<Bytes, FetchError> {
        if self.omit(found.base..found.last + 1) {
            return Err(FetchError::Lost);
        }
        let stored = self.fetch_stored(log, found, following)?;
        let placeholder = Placeholder::decode(&stored).expect("the location says what it has");

        // Damage in a later frame must not fail this read, so the reader of these is another one.
        let ahead = self.read_state.strict_reader();
        let later = following.iter().filter(|later| later.location.is_placeholder());
        let later = later
            .map_while(|later| Placeholder::decode(&ahead.fetch_stored(log, later, &[]).ok()?));
        self.placeholders().read(&placeholder, later)?.ok_or(FetchError::Lost)
    }

    /// Reads the frame at `first` and the following ones with one disk read, and returns the first
    /// batch. The bytes read, called a span, are kept for later fetches. A span grows only while
    /// the wanted frames fill half of it. Returns `None` if the frame must be read alone.
    fn read_span(
        &self,
        first: &BatchLocation,
        following: &[LocatedBatch<BatchLocation>],
    ) -> Option<Bytes> {
        let BatchLocation::Disk { segment, position: start, length, .. } = *first else {
            return None;
        };
        let mut span_bytes = length;
        let mut wanted_bytes = length;
        for next in following {
            let BatchLocation::Disk {
                segment: next_segment, position, length: next_length, ..
            } = next.location
            else {
                break;
            };
            let Some(distance) = position.checked_sub(start) else { break };
            let end = distance + next_length;
            let is_mostly_unwanted = end > 2 * (wanted_bytes + next_length);
            if next_segment != segment || end > SPAN_BYTES_MAX || is_mostly_unwanted {
                break;
            }
            span_bytes = end;
            wanted_bytes += next_length;
        }

        let has_only_first_frame = span_bytes <= length;
        if has_only_first_frame || self.has_span_failed.get() {
            return None;
        }

        if let Some(span) = self.load_span(segment, start, span_bytes)
            && let Some(batch) = span.batch(first)
        {
            self.span.replace(Some(span));
            return Some(batch);
        }
        self.has_span_failed.set(true);
        None
    }

    /// Reads bytes of a segment. Returns `None` if it has been released or the read fails.
    fn load_span(&self, segment: NonZeroU32, position: u32, length: u32) -> Option<FrameSpan> {
        let file = self.read_state.segments.get(segment.get().into())?;
        let length = length as usize;
        let mut reservation = vfs::reserve_batches(file.file(), length, length).ok()?;
        let bytes = reservation.attach(vfs::read_bytes(file.file(), position.into(), length).ok()?);
        Some(FrameSpan { segment, position, bytes, seed: frame::seed(&file.header.uuid) })
    }

    /// Reports damage, and remembers its offsets as skipped.
    fn quarantine(&self, file: &str, reason: &str, offsets: Range<Offset>) {
        let log = if offsets.is_empty() { None } else { self.skips_damage_in };
        let Some(log) = log else {
            self.read_state.report_damage(file, reason, None);
            return;
        };

        // Records that have expired and are not pinned are no loss.
        let is_loss = self.read_state.is_needed(&RecordRange { log, offsets: offsets.clone() });
        if is_loss && self.read_state.is_replica() && !self.is_copy {
            self.has_failed.set(true);
        }
        let lost = is_loss.then(|| LostOffsets { log, offsets: offsets.clone(), is_certain: true });
        self.read_state.report_damage(file, reason, lost);

        let skipped = if self.patch.is_some() { &self.unpatched } else { &self.skipped };
        skipped.borrow_mut().push(offsets);
    }
}

impl DamageSink for LogReader<'_> {
    fn skip(&self, offsets: Range<Offset>, error: &DataFileError) {
        let (file, reason) = error.describe();
        let log = if offsets.is_empty() { None } else { self.skips_damage_in };
        let Some(log) = log else {
            self.quarantine(file, &reason, offsets);
            return;
        };

        // The records that objects hold are not lost.
        let [uploaded, others] = split_uploaded(&self.read_state.state(), log, offsets);
        if !uploaded.is_empty() {
            self.read_state.report_damage(file, &reason, None);
        }
        self.uploaded.borrow_mut().extend(uploaded);
        for offsets in others {
            self.quarantine(file, &reason, offsets);
        }
    }

    fn check_fatal(&self) -> Result<(), FetchError> {
        let reason = "their file is damaged and is being repaired from another replica; retry";
        if self.has_failed.get() { Err(read_failure(|| reason.to_owned())) } else { Ok(()) }
    }
}

impl BatchSource<BatchLocation> for LogReader<'_> {
    fn fetch(&self, log: LogId, found: &LocatedBatch<BatchLocation>) -> Result<Bytes, FetchError> {
        self.fetch_ahead(log, found, &[])
    }

    fn fetch_ahead(
        &self,
        log: LogId,
        found: &LocatedBatch<BatchLocation>,
        following: &[LocatedBatch<BatchLocation>],
    ) -> Result<Bytes, FetchError> {
        if found.location.is_placeholder() {
            return self.fetch_staged(log, found, following);
        }
        self.fetch_stored(log, found, following)
    }

    fn read(
        &self,
        extent: &Extent,
        mut from: Offset,
        max_bytes: usize,
        mut part: WantedPart,
    ) -> Result<Vec<StoredBatch>, FetchError> {
        loop {
            let found = self.local(extent, |file| {
                let read = |bytes| file.read(extent, from, bytes, part);
                self.read_state.io_budget.read(max_bytes, read)
            })?;
            let Some(mut batches) = found else {
                return self.evicted.read(extent, from, max_bytes);
            };
            if !batches.iter().any(|stored| batch::is_placeholder(&stored.bytes)) {
                return Ok(batches);
            }

            let next = batches.last().map_or(from, |last| last.last + 1);
            batches.retain(|it| {
                !(batch::is_placeholder(&it.bytes) && self.omit(it.base..it.last + 1))
            });
            self.placeholders().replace_in(&mut batches, |stored| &mut stored.bytes)?;
            // The caller takes an empty list for the end of the extent.
            if !batches.is_empty() {
                return Ok(batches);
            }
            // The wanted part would narrow the same dead batch to offsets below `next` again.
            part = WantedPart::ALL;
            from = next;
        }
    }

    fn exceeds(&self, extent: &Extent, from: Offset, max_bytes: usize) -> bool {
        extent.is_evicted() && self.evicted.exceeds(from, max_bytes)
    }

    fn next(
        &self,
        extent: &Extent,
        filter: &Filter,
        from: Offset,
        hidden: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError> {
        let found = self.local(extent, |file| file.next(extent, filter, from, hidden))?;
        found.map_or_else(|| self.evicted.next(extent, filter, from, hidden), Ok)
    }

    fn last(
        &self,
        extent: &Extent,
        filter: &Filter,
        before: Offset,
        hidden: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError> {
        let found = self.local(extent, |file| file.last(extent, filter, before, hidden))?;
        found.map_or_else(|| self.evicted.last(extent, filter, before, hidden), Ok)
    }

    fn last_per_subject(
        &self,
        extent: &Extent,
        hidden: &DeletedOffsets,
    ) -> Result<Option<Vec<(Subject, Offset)>>, FetchError> {
        self.local(extent, |file| file.subjects(extent, hidden))
    }

    fn offsets(
        &self,
        extent: &Extent,
        search: &Search<'_>,
        hidden: &DeletedOffsets,
    ) -> Result<Vec<Offset>, FetchError> {
        let found = self.local(extent, |file| file.offsets(extent, search, hidden))?;
        found.map_or_else(|| self.evicted.offsets(extent, search, hidden), Ok)
    }

    fn count(
        &self,
        extent: &Extent,
        search: &Search<'_>,
        hidden: &DeletedOffsets,
    ) -> Result<u64, FetchError> {
        let found = self.local(extent, |file| file.count(extent, search, hidden))?;
        found.map_or_else(|| self.evicted.count(extent, search, hidden), Ok)
    }

    fn at_or_after(
        &self,
        extent: &Extent,
        mut from: Offset,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, FetchError> {
        loop {
            let found = self.local(extent, |file| file.at_or_after(extent, from, timestamp_ms))?;
            let Some(found) = found else {
                return self.evicted.at_or_after(extent, from, timestamp_ms);
            };
            let Some(stored) = found else { return Ok(None) };

            from = stored.last + 1;
            let mut batches = vec![stored];
            self.placeholders().replace_in(&mut batches, |stored| &mut stored.bytes)?;
            if !batches.is_empty() {
                return Ok(batches.pop());
            }
        }
    }

    fn appended_since(&self, extent: &Extent, clock_ms: i64) -> Result<Offset, FetchError> {
        let found = self.local(extent, |file| file.appended_since(extent, clock_ms))?;
        found.map_or_else(|| self.evicted.appended_since(extent, clock_ms), Ok)
    }
}
