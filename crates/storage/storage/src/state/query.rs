//! Reads and searches over the extents and WAL batches of a log.
//!
//! The state lock is held only briefly. A query looks up an extent, releases the lock, reads the
//! data file and continues after that extent. If a merge has replaced the file in the meantime, the
//! query repeats the lookup.
//!
//! An *extent* is a range of a log in a data file. The *column* of a WAL batch has the subjects of
//! its records, as numbers in the log's subject table. A record is *hidden* from a reader if it is
//! trimmed, deleted, aborted, a transaction marker or *unstable*, which means at or after the start
//! of an open transaction. [`DeletedOffsets`] describes all of these.

use std::ops::Range;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;

use self::by_subject::SearchScope;
pub use self::by_subject::is_prefix_filter;
use self::log_search::LastKnown;
use super::log::{DeletedOffsets, Extent, LocatedBatch, Log};
use super::{Location, State};
use crate::engine::{Bounds, LogId, Offset, ReadError, ReadLimits, StoredBatch};
use crate::format::batch;
use crate::transaction::Isolation;

mod by_subject;
mod export;
mod log_search;

/// The number of records that a search scans directly before it consults the subject table.
const NEAR_RECORDS: usize = 64;
/// The length from which a read skips a range of excluded offsets without reading it.
const SKIPPED_MIN: u64 = 1_024;
/// The maximum number of batches for which a read allocates its list in advance.
const RESERVED_BATCHES_MAX: usize = 128;
/// Maximum number of retries after the data was moved.
const ATTEMPTS: usize = 20;

/// The reason why a [`BatchSource`] could not return data.
#[derive(Debug)]
pub enum FetchError {
    /// The data has moved, so the lookup must be repeated.
    Moved,
    /// The WAL batch is damaged and has been quarantined, so the query must skip it.
    Lost,
    /// The data is unreadable.
    Failed(ReadError),
}

impl From<ReadError> for FetchError {
    fn from(error: ReadError) -> Self {
        Self::Failed(error)
    }
}

/// Reads batches from the WAL and from data files on behalf of a [`Query`].
pub trait BatchSource<P> {
    /// Returns the bytes of a WAL batch.
    ///
    /// # Errors
    ///
    /// Returns [`FetchError`] if the batch has moved or is unreadable.
    fn fetch(&self, log: LogId, found: &LocatedBatch<P>) -> Result<Bytes, FetchError>;

    /// Like [`BatchSource::fetch`], for a reader that fetches the given following batches next. The
    /// source can read them together.
    ///
    /// # Errors
    ///
    /// See [`BatchSource::fetch`].
    fn fetch_ahead(
        &self,
        log: LogId,
        found: &LocatedBatch<P>,
        _following: &[LocatedBatch<P>],
    ) -> Result<Bytes, FetchError> {
        self.fetch(log, found)
    }

    /// Reads about `max_bytes` of an extent's batches, starting with the first that ends at or
    /// after `from`. Returns at least one batch unless `from` is past the last one. The source can
    /// narrow the batches to `part`.
    ///
    /// # Errors
    ///
    /// Returns [`FetchError`] if the file has been replaced or is unreadable.
    fn read(
        &self,
        extent: &Extent,
        from: Offset,
        max_bytes: usize,
        part: WantedPart,
    ) -> Result<Vec<StoredBatch>, FetchError>;

    /// Returns `true` if [`BatchSource::read`] would have to download more than `max_bytes`. A read
    /// that already has batches ends there.
    fn exceeds(&self, _extent: &Extent, _from: Offset, _max_bytes: usize) -> bool {
        false
    }

    /// Returns the first visible matching offset of an extent at or after `from`.
    ///
    /// # Errors
    ///
    /// See [`BatchSource::read`].
    fn next(
        &self,
        extent: &Extent,
        filter: &Filter,
        from: Offset,
        hidden: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError>;

    /// Returns the last visible matching offset of an extent below `before`.
    ///
    /// # Errors
    ///
    /// See [`BatchSource::read`].
    fn last(
        &self,
        extent: &Extent,
        filter: &Filter,
        before: Offset,
        hidden: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError>;

    /// Returns the last visible offset of each subject of an extent, sorted by the bytes of the
    /// subjects, or `None` if the source can only search for one subject at a time.
    ///
    /// # Errors
    ///
    /// See [`BatchSource::read`].
    fn last_per_subject(
        &self,
        _extent: &Extent,
        _hidden: &DeletedOffsets,
    ) -> Result<Option<Vec<(Subject, Offset)>>, FetchError> {
        Ok(None)
    }

    /// Returns the visible offsets of an extent that `search` selects.
    ///
    /// # Errors
    ///
    /// See [`BatchSource::read`].
    fn offsets(
        &self,
        extent: &Extent,
        search: &Search<'_>,
        hidden: &DeletedOffsets,
    ) -> Result<Vec<Offset>, FetchError>;

    /// Counts the visible records of an extent that `search` selects.
    ///
    /// # Errors
    ///
    /// See [`BatchSource::read`].
    fn count(
        &self,
        extent: &Extent,
        search: &Search<'_>,
        hidden: &DeletedOffsets,
    ) -> Result<u64, FetchError>;

    /// Returns the first batch of an extent, starting at `from`, that has a record at or after
    /// `timestamp_ms`.
    ///
    /// # Errors
    ///
    /// See [`BatchSource::read`].
    fn at_or_after(
        &self,
        extent: &Extent,
        from: Offset,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, FetchError>;

    /// Returns a lower bound on the first offset of an extent that was appended at or after
    /// `clock_ms`.
    ///
    /// # Errors
    ///
    /// See [`BatchSource::read`].
    fn appended_since(&self, extent: &Extent, clock_ms: i64) -> Result<Offset, FetchError>;
}

/// The offsets to which a read narrows its batches. See [`Engine::read_part`](crate::Engine::read_part).
#[derive(Clone, Copy, Debug)]
pub struct WantedPart {
    first: Offset,
    last: Offset,
}

impl WantedPart {
    /// The part of a read that returns whole batches.
    pub const ALL: Self = Self { first: 0, last: Offset::MAX };

    /// Returns the first and the last offset that remain of a batch. A batch without a wanted offset
    /// stays whole.
    pub fn narrow(self, base: Offset, last: Offset) -> (Offset, Offset) {
        let narrowed = (base.max(self.first), last.min(self.last));
        if narrowed.0 <= narrowed.1 { narrowed } else { (base, last) }
    }

    /// Returns `true` if no batch must follow the one that ends at `last`, because the rest of that
    /// batch could be skipped.
    pub fn ends_by(self, last: Offset) -> bool {
        self.last <= last
    }
}

/// The criteria of a record search.
#[derive(Clone, Debug)]
pub struct Search<'a> {
    /// The subjects to match.
    pub filter: &'a Filter,
    /// The offsets to search.
    pub range: Range<Offset>,
    /// Maximum number of results.
    pub limit: usize,
}

/// Executes reads against a state and its batch source.
#[derive(Debug)]
pub struct Query<'a, P, S> {
    /// The state.
    pub state: &'a RwLock<State<P>>,
    /// The source of the batch bytes.
    pub source: &'a S,
}

/// The WAL batches of a read, and the offsets in them that it must skip.
type WalBatches<P> = (Vec<LocatedBatch<P>>, DeletedOffsets);

/// The next part of a log that a query visits.
enum LogPart<T> {
    /// An extent, which is read without holding the lock.
    Extent(Extent, DeletedOffsets),
    /// The result for the WAL batches, which follow all extents.
    Wal(T),
}

impl<P: Location, S: BatchSource<P>> Query<'_, P, S> {
    fn state(&self) -> RwLockReadGuard<'_, State<P>> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State<P>> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the next extent from `from` on or, if there is none, the result of `rest` for the
    /// WAL batches.
    fn next_part<T>(
        &self,
        log: LogId,
        from: Offset,
        isolation: Isolation,
        rest: impl FnOnce(&Log<P>, &DeletedOffsets) -> T,
    ) -> Result<LogPart<T>, ReadError> {
        let state = self.state();
        let log = state.existing(log).ok_or(ReadError::NoLog)?;
        let hidden = log.isolated(log.hidden(), isolation);
        let from = from.max(log.row.first);
        Ok(match log.extent_from(from) {
            Some(extent) => LogPart::Extent(extent, hidden),
            None => LogPart::Wal(rest(log, &hidden)),
        })
    }

    /// See [`Engine::read`](crate::Engine::read).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn read(
        &self,
        log: LogId,
        from: Offset,
        limits: ReadLimits,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        self.read_page(log, from, limits, Isolation::Committed, WantedPart::ALL)
    }

    /// See [`Engine::read_part`](crate::Engine::read_part).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn read_part(
        &self,
        log: LogId,
        offsets: Range<Offset>,
        limits: ReadLimits,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let part = WantedPart { first: offsets.start, last: offsets.end.saturating_sub(1) };
        self.read_page(log, offsets.start, limits, Isolation::Committed, part)
    }

    /// See [`Engine::read_isolated`](crate::Engine::read_isolated).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn read_isolated(
        &self,
        log: LogId,
        from: Offset,
        max_bytes: usize,
        isolation: Isolation,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let limits = ReadLimits { max_bytes, include_pinned: false };
        self.read_page(log, from, limits, isolation, WantedPart::ALL)
    }

    /// Collects batches from the extents and then from the WAL, until the limits are reached.
    /// The batches are narrowed to the `wanted` offsets.
    fn read_page(
        &self,
        log: LogId,
        from: Offset,
        limits: ReadLimits,
        isolation: Isolation,
        wanted: WantedPart,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let mut page = Page { batches: Vec::new(), bytes: 0, limits, isolation, part: wanted };
        let mut position = from;
        let mut attempts = 0;
        loop {
            let extent_or_wal = self.state().next_part_to_read(log, &mut position, from, &page)?;
            let is_wal = matches!(extent_or_wal, LogPart::Wal(_));

            let result = match extent_or_wal {
                // No batch is left before the end of the log or an open transaction.
                LogPart::Wal((batches, _)) if batches.is_empty() => return Ok(page.batches),
                LogPart::Extent(extent, hidden) => {
                    // Do not delay the collected batches for a download that exceeds the page.
                    let max_bytes = page.remaining_bytes();
                    let needs_large_download = !page.batches.is_empty()
                        && self.source.exceeds(&extent, position, max_bytes);
                    if needs_large_download {
                        return Ok(page.batches);
                    }
                    let read =
                        self.source.read(&extent, position, max_bytes, page.part_from(position));
                    read.and_then(|batches| {
                        page.add_extent_batches(batches, &hidden, &mut position, extent.last)
                    })
                }
                LogPart::Wal(batches) => {
                    page.add_wal_batches(self.source, log, batches, &mut position)
                }
            };

            match result {
                // A flush or a merge has moved the records, so look them up again.
                Err(FetchError::Moved) if attempts < ATTEMPTS => attempts += 1,
                // Return the batches before the failure. The next read starts there and reports it.
                Err(FetchError::Failed(_)) if !page.batches.is_empty() => {
                    return Ok(page.batches);
                }
                Err(error) => return Err(failed(error)),
                Ok(()) => {
                    // The WAL is the end of the log. But if all its located batches were lost or
                    // hidden, continue, because the caller takes an empty result for the end.
                    let has_finished_in_wal = is_wal && !page.batches.is_empty();
                    if page.is_full() || has_finished_in_wal {
                        return Ok(page.batches);
                    }
                }
            }
        }
    }

    /// Returns the offset of the first visible record at or after `from` that matches `filter`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn next(
        &self,
        log: LogId,
        filter: &Filter,
        from: Offset,
    ) -> Result<Option<Offset>, ReadError> {
        let scan_from = {
            let state = self.state();
            let Some(stored) = state.existing(log) else { return Ok(None) };
            let from = from.max(stored.row.first);

            // For a wildcard, scanning a few records is cheaper than examining its subjects.
            if !filter.is_literal() && stored.extent_from(from).is_none() {
                let near = from..from.saturating_add(NEAR_RECORDS as u64);
                if let Some(next) = stored.matching_in_wal(filter, &near).next() {
                    return Ok(Some(next));
                }
            }

            // The subject table has the answer, or else an offset at which a scan can start.
            let remaining = stored.row.next.saturating_sub(from);
            match stored.scope(filter, &(from..Offset::MAX)) {
                SearchScope::Offsets(offsets) => return Ok(offsets.first().copied()),
                SearchScope::Range(range) => range.start,
                SearchScope::Unknown if remaining <= NEAR_RECORDS as u64 => from,
                SearchScope::Unknown => match stored.subjects.nearest(filter, from) {
                    Some(nearest) => nearest,
                    None => return Ok(None),
                },
            }
        };
        self.scan_forward(log, filter, scan_from)
    }

    /// Scans for the first visible matching record at or after `from`.
    #[inline]
    fn scan_forward(
        &self,
        log: LogId,
        filter: &Filter,
        mut from: Offset,
    ) -> Result<Option<Offset>, ReadError> {
        let mut attempts = 0;
        loop {
            let log_part = self.next_part(log, from, Isolation::Committed, |log, _| {
                log.matching_in_wal(filter, &(from..Offset::MAX)).next()
            });
            match log_part {
                // The log was dropped during the scan.
                Err(_) => return Ok(None),
                Ok(LogPart::Wal(found)) => return Ok(found),
                Ok(LogPart::Extent(extent, hidden)) => {
                    match self.source.next(&extent, filter, from, &hidden) {
                        Ok(Some(found)) => return Ok(Some(found)),
                        // Stop at an open transaction, because its records can still become
                        // visible.
                        Ok(None) if hidden.is_unstable(extent.last) => return Ok(None),
                        Ok(None) => from = extent.last + 1,
                        Err(FetchError::Moved) if attempts < ATTEMPTS => attempts += 1,
                        Err(error) => return Err(failed(error)),
                    }
                }
            }
        }
    }

    /// See [`Engine::last`](crate::Engine::last).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn last(&self, log: LogId, filter: &Filter) -> Result<Option<Offset>, ReadError> {
        if let Some(subject) = filter.as_literal() {
            return Ok(self.subject(log, &subject)?.map(|span| span.last));
        }
        let known = {
            let state = self.state();
            let Some(stored) = state.existing(log) else { return Ok(None) };
            stored.last_known(filter)
        };
        match known {
            LastKnown::Is(last) => Ok(last),
            LastKnown::Below(before) => {
                self.last_within(log, filter, 0..before, Log::hidden_from_search)
            }
        }
    }

    /// Scans backward for the last matching record in `range` that `hidden_in` does not hide.
    fn last_within(
        &self,
        log: LogId,
        filter: &Filter,
        range: Range<Offset>,
        hidden_in: fn(&Log<P>) -> DeletedOffsets,
    ) -> Result<Option<Offset>, ReadError> {
        let mut before = range.end;
        let mut attempts = 0;
        loop {
            let (extent, hidden) = {
                let state = self.state();
                let Some(stored) = state.existing(log) else { return Ok(None) };
                let mut hidden = hidden_in(stored);
                // Treat the offsets before the range as trimmed, so that the scan ends there.
                hidden.first = hidden.first.max(range.start);

                // The WAL has the newest records.
                if let Some(last) = stored.last_in_wal(filter, before, &hidden) {
                    return Ok(Some(last));
                }
                match stored.index.extent_below(before) {
                    Some(extent) if extent.last >= hidden.first => (extent, hidden),
                    Some(_) | None => return Ok(None),
                }
            };

            match self.source.last(&extent, filter, before, &hidden) {
                Ok(Some(found)) => return Ok(Some(found)),
                Ok(None) => before = extent.base,
                Err(FetchError::Moved) if attempts < ATTEMPTS => attempts += 1,
                Err(error) => return Err(failed(error)),
            }
        }
    }

    /// Returns up to `search.limit` ascending offsets of the visible records that match `search`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn offsets(&self, log: LogId, search: &Search<'_>) -> Result<Vec<Offset>, ReadError> {
        let mut remaining = search.clone();
        match self.scope(log, search)? {
            SearchScope::Offsets(known) => {
                return Ok(known.into_iter().take(search.limit).collect());
            }
            SearchScope::Range(range) => remaining.range = range,
            SearchScope::Unknown => {}
        }

        let mut offsets = Vec::new();
        self.walk(log, remaining.range.clone(), |log_part| {
            remaining.limit = search.limit.saturating_sub(offsets.len());
            let in_part = match log_part {
                LogPart::Extent(extent, hidden) => {
                    self.source.offsets(&extent, &remaining, &hidden)?
                }
                LogPart::Wal(log) => {
                    let matching = log.matching_in_wal(remaining.filter, &remaining.range);
                    matching.take(remaining.limit).collect()
                }
            };
            offsets.extend(in_part);
            let needs_more = offsets.len() < search.limit;
            Ok(needs_more)
        })?;
        Ok(offsets)
    }

    /// Returns the exact number of visible records in the range of `search` that match its filter.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn count(&self, log: LogId, search: &Search<'_>) -> Result<u64, ReadError> {
        // If every record matches, the index can count them without a search.
        if let Some(log) = self.state().existing(log).filter(|log| log.matches_all(search.filter)) {
            let range = search.range.start.max(log.row.first)..search.range.end;
            return Ok(log.committed_in(&range));
        }

        let search = &match self.scope(log, search)? {
            SearchScope::Offsets(known) => return Ok(known.len() as u64),
            SearchScope::Range(range) => Search { range, ..*search },
            SearchScope::Unknown => search.clone(),
        };

        let mut count = 0;
        self.walk(log, search.range.clone(), |log_part| {
            count += match log_part {
                LogPart::Extent(extent, hidden) => self.source.count(&extent, search, &hidden)?,
                LogPart::Wal(log) => {
                    log.matching_in_wal(search.filter, &search.range).count() as u64
                }
            };
            let needs_more = true;
            Ok(needs_more)
        })?;
        Ok(count)
    }

    fn scope(&self, log: LogId, search: &Search<'_>) -> Result<SearchScope, ReadError> {
        Ok(self.state().existing(log).ok_or(ReadError::NoLog)?.scope(search.filter, &search.range))
    }

    /// Visits the extents of a log in `range` and then its WAL batches, until `visit` returns
    /// `false`.
    fn walk(
        &self,
        log: LogId,
        range: Range<Offset>,
        mut visit: impl FnMut(LogPart<&Log<P>>) -> Result<bool, FetchError>,
    ) -> Result<(), ReadError> {
        let mut from = range.start;
        let mut attempts = 0;
        loop {
            let (extent, hidden) = {
                let state = self.state();
                let stored = state.existing(log).ok_or(ReadError::NoLog)?;
                match stored.extent_from(from.max(stored.row.first)) {
                    Some(extent) if extent.base >= range.end => return Ok(()),
                    Some(extent) => (extent, stored.hidden_from_search()),
                    None => return visit(LogPart::Wal(stored)).map(|_| ()).map_err(failed),
                }
            };

            // Start at the extent's base or at the end of the previous extent, whichever is later.
            let part = Extent { base: extent.base.max(from), ..extent };
            // An open transaction also hides all later records, so the walk ends there.
            let is_stable = !hidden.is_unstable(extent.last);
            match visit(LogPart::Extent(part, hidden)) {
                Ok(true) if is_stable => from = extent.last + 1,
                Ok(_) => return Ok(()),
                Err(FetchError::Moved) if attempts < ATTEMPTS => attempts += 1,
                Err(error) => return Err(failed(error)),
            }
        }
    }

    /// Returns the offset and timestamp of the first record at or after `timestamp_ms` that is
    /// visible with `isolation`. For a batch that cannot be decoded, the result is its base offset,
    /// which can be early but never late.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn seek(
        &self,
        log: LogId,
        timestamp_ms: i64,
        isolation: Isolation,
    ) -> Result<Option<(Offset, i64)>, ReadError> {
        let mut from = 0;
        let mut attempts = 0;
        loop {
            // Fetch the next batch whose highest timestamp is late enough. If the extent or WAL
            // batch yields none, the search continues after its last offset, `part_last`.
            let log_part = self.next_part(log, from, isolation, |log, hidden| {
                Some((log.at_or_after(from, timestamp_ms)?, hidden.clone()))
            })?;
            let (candidate, hidden, part_last) = match log_part {
                LogPart::Wal(None) => return Ok(None),
                LogPart::Wal(Some((located, hidden))) => {
                    let fetched = self.source.fetch(log, &located);
                    let LocatedBatch { base, last, max_timestamp_ms, subjects, .. } = located;
                    let candidate = fetched.map(|bytes| {
                        Some(StoredBatch { base, last, max_timestamp_ms, bytes, subjects })
                    });
                    (candidate, hidden, last)
                }
                LogPart::Extent(extent, hidden) => {
                    let start = from.max(hidden.first);
                    let candidate = self.source.at_or_after(&extent, start, timestamp_ms);
                    (candidate, hidden, extent.last)
                }
            };

            match candidate {
                Ok(None) | Err(FetchError::Lost) => from = part_last + 1,
                Ok(Some(batch)) if hidden.is_unstable(batch.base) => return Ok(None),
                Ok(Some(batch)) => {
                    if let Some(hit) = Self::seek_in_batch(&batch, timestamp_ms, &hidden) {
                        return Ok(Some(hit));
                    }
                    // All records of the batch that are late enough are hidden.
                    from = batch.last + 1;
                }
                Err(FetchError::Moved) if attempts < ATTEMPTS => attempts += 1,
                Err(error) => return Err(failed(error)),
            }
        }
    }

    /// Returns the offset and the time of the first visible record at or after `timestamp_ms`. A
    /// batch that cannot be decoded matches at its start.
    fn seek_in_batch(
        stored: &StoredBatch,
        timestamp_ms: i64,
        hidden: &DeletedOffsets,
    ) -> Option<(Offset, i64)> {
        let Ok(records) = batch::records(&stored.bytes) else {
            return Some((stored.base.max(hidden.first), stored.max_timestamp_ms));
        };
        let mut shown = records.iter().filter(|record| !hidden.hides(record.offset));
        let hit = shown.find(|record| record.timestamp_ms >= timestamp_ms)?;
        Some((hit.offset, hit.timestamp_ms))
    }

    /// Returns a lower bound on the offset of the first record appended at or after `clock_ms` on
    /// the engine clock, or the log end if there is none.
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn appended_since(&self, log: LogId, clock_ms: i64) -> Result<Offset, ReadError> {
        for _ in 0..ATTEMPTS {
            let extent = {
                let state = self.state();
                let log = state.existing(log).ok_or(ReadError::NoLog)?;
                match log.extents().find(|extent| extent.appended_ms >= clock_ms) {
                    Some(extent) => extent,
                    None => {
                        let mut wal = log.index.from(0);
                        let batch = wal.find(|batch| batch.appended_ms >= clock_ms);
                        return Ok(batch.map_or(log.row.next, |batch| batch.base));
                    }
                }
            };

            match self.source.appended_since(&extent, clock_ms) {
                Ok(offset) => return Ok(offset),
                Err(FetchError::Moved) => {}
                Err(error) => return Err(failed(error)),
            }
        }
        Err(failed(FetchError::Moved))
    }
}

fn failed(error: FetchError) -> ReadError {
    match error {
        FetchError::Failed(error) => error,
        FetchError::Lost => ReadError::Unreadable("the records are damaged".into()),
        FetchError::Moved => {
            ReadError::Unreadable("the records are being moved to another file; retry".into())
        }
    }
}

/// The batches that a read has collected so far.
struct Page {
    batches: Vec<StoredBatch>,
    bytes: usize,
    limits: ReadLimits,
    isolation: Isolation,
    part: WantedPart,
}

impl Page {
    /// Returns the part for the batches from `at` on. After the wanted offsets, batches stay whole.
    fn part_from(&self, at: Offset) -> WantedPart {
        if at > self.part.last { WantedPart::ALL } else { self.part }
    }

    fn remaining_bytes(&self) -> usize {
        self.limits.max_bytes.saturating_sub(self.bytes)
    }

    fn is_full(&self) -> bool {
        self.batches.last().is_some_and(|batch| {
            self.bytes >= self.limits.max_bytes || self.part.ends_by(batch.last)
        })
    }

    /// Adds the batches of an extent that fit the page, and advances `position` past them.
    fn add_extent_batches(
        &mut self,
        batches: Vec<StoredBatch>,
        hidden: &DeletedOffsets,
        position: &mut Offset,
        extent_last: Offset,
    ) -> Result<(), FetchError> {
        if batches.is_empty() {
            // The extent has no batch from `position` on, so continue after it.
            *position = extent_last + 1;
        }

        for batch in batches {
            if hidden.is_unstable(batch.base) {
                // Stop at an open transaction. The caller's next lookup then ends the read, unless
                // the transaction has ended meanwhile.
                *position = batch.base;
                return Ok(());
            }
            let bytes = batch.bytes.len();
            if !self.batches.is_empty() && self.bytes + bytes > self.limits.max_bytes {
                // Only the first batch can exceed the limit. Use up the rest to end the read.
                self.bytes = self.limits.max_bytes;
                return Ok(());
            }

            *position = batch.last + 1;
            if let Some(batch) = without_deleted(batch, hidden, self.isolation)? {
                self.bytes += bytes;
                self.batches.push(batch);
            }
        }
        Ok(())
    }

    /// Fetches and adds WAL batches, except lost ones, and advances `position` past them.
    fn add_wal_batches<P: Location>(
        &mut self,
        source: &impl BatchSource<P>,
        log: LogId,
        (batches, hidden): WalBatches<P>,
        position: &mut Offset,
    ) -> Result<(), FetchError> {
        self.batches.reserve(batches.len());
        let hides_any = hidden.deleted().next(0).is_some() || hidden.excluded.next(0).is_some();
        let from = *position;
        let part = self.part_from(from);

        let mut batches = batches.into_iter();
        while let Some(located) = batches.find(|located| located.last >= from) {
            let bytes = match source.fetch_ahead(log, &located, batches.as_slice()) {
                Err(FetchError::Lost) => {
                    *position = located.last + 1;
                    continue;
                }
                fetched => fetched?,
            };
            self.bytes += bytes.len();

            // Narrow the offsets to the wanted part only now, because the fetch needed those of the
            // whole batch. `locate_wal_batches` has already narrowed the subjects.
            let (base, last) = part.narrow(located.base, located.last);
            *position = last + 1;
            let LocatedBatch { max_timestamp_ms, subjects, .. } = located;
            let batch = StoredBatch { base, last, max_timestamp_ms, bytes, subjects };
            if !hides_any {
                self.batches.push(batch);
            } else if let Some(visible) = without_deleted(batch, &hidden, self.isolation)? {
                self.batches.push(visible);
            }
        }
        Ok(())
    }
}

/// Returns the batch without its deleted records, or `None` if no record remains.
fn without_deleted(
    batch: StoredBatch,
    hidden: &DeletedOffsets,
    isolation: Isolation,
) -> Result<Option<StoredBatch>, ReadError> {
    let is_wanted_marker = || {
        isolation == Isolation::CommittedWithMarkers
            && batch::BatchHeader::decode(&batch.bytes).is_ok_and(|header| header.is_control())
    };
    // A transaction excludes whole batches, so the first offset decides.
    if hidden.excluded.contains(batch.base) && !is_wanted_marker() {
        return Ok(None);
    }

    let deleted = hidden.deleted();
    if deleted.next(batch.base).is_none_or(|next| next > batch.last) {
        return Ok(Some(batch));
    }

    let remaining = batch::without(&batch.bytes, |offset| deleted.contains(offset))
        .map_err(|error| ReadError::Unreadable(error.to_string()))?;
    Ok(remaining.map(|bytes| StoredBatch { bytes, ..batch }))
}

impl<P: Location> State<P> {
    /// Returns the extent or the WAL batches at `position`, for a read that began at `start`. An
    /// empty list of WAL batches ends the read. It can advance `position` over aborted records.
    fn next_part_to_read(
        &self,
        log: LogId,
        position: &mut Offset,
        start: Offset,
        page: &Page,
    ) -> Result<LogPart<WalBatches<P>>, ReadError> {
        let include_pinned = page.limits.include_pinned;
        // A read of pinned records also accepts a dropped log, because queues can pin its records.
        let log = self.logs.get(log).filter(|log| log.exists() || include_pinned);
        let log = log.ok_or(ReadError::NoLog)?;
        if start > log.row.next || (start < log.row.first && !include_pinned) {
            let Bounds { first, end, .. } = log.bounds();
            return Err(ReadError::OutOfRange { first, end });
        }

        let expired = if include_pinned { DeletedOffsets::default() } else { log.hidden() };
        let hidden = log.isolated(expired, page.isolation);
        // Skip a long range of aborted records without reading it. Stop at its last offset, because
        // that is usually the transaction marker, which some readers want.
        let excluded_end = hidden.excluded.next_absent(*position);
        if excluded_end - *position > SKIPPED_MIN {
            *position = excluded_end - 1;
        }

        if hidden.is_unstable(*position) {
            return Ok(LogPart::Wal((Vec::new(), hidden)));
        }
        if let Some(extent) = log.extent_from(*position) {
            return Ok(LogPart::Extent(extent, hidden));
        }
        let batches = log.locate_wal_batches(*position, hidden.stable_limit, page);
        Ok(LogPart::Wal((batches, hidden)))
    }
}

impl<P: Location> Log<P> {
    /// Returns the locations and subjects of the WAL batches from `from` on that fit the rest of a
    /// page. `stable_limit` is the start of the first open transaction, if the read must end there.
    #[inline]
    fn locate_wal_batches(
        &self,
        from: Offset,
        stable_limit: Option<Offset>,
        page: &Page,
    ) -> Vec<LocatedBatch<P>> {
        let wanted_offsets = page.part_from(from);
        let is_stable = |offset: Offset| stable_limit.is_none_or(|limit| offset < limit);

        let mut located: Vec<LocatedBatch<P>> = Vec::new();
        let mut bytes = 0;
        let mut previous_whole_column = None;
        for batch in self.index.from(from) {
            if !is_stable(batch.base) {
                break;
            }
            // A batch without visible records remains only for the queues and cursors that pin it.
            if !page.limits.include_pinned && batch.hidden {
                continue;
            }

            // The first batch can exceed the limit, so that every read makes progress.
            bytes += usize::try_from(batch.location.bytes()).unwrap_or(usize::MAX);
            let is_first_of_page = located.is_empty() && page.batches.is_empty();
            if !is_first_of_page && bytes > page.remaining_bytes() {
                break;
            }
            if located.is_empty() {
                located.reserve(self.estimate_batches(batch.base, batch.last, bytes, page));
            }

            // Look up the subjects of only the wanted records in the log's subject table.
            let (base, last) = wanted_offsets.narrow(batch.base, batch.last);
            let is_whole = base == batch.base && last == batch.last;
            let subjects = if !is_whole {
                let indexes = batch.index(base)..batch.index(last) + 1;
                self.subjects.subjects(&batch.column.part(indexes))
            } else if let Some(previous) = located.last()
                && previous_whole_column.as_ref() == Some(&batch.column)
            {
                // Share the subjects of the previous batch instead of copying them again. This is
                // the usual case in a Kafka partition, whose batches all have one subject.
                previous.subjects.clone()
            } else {
                self.subjects.subjects(&batch.column)
            };
            located.push(LocatedBatch::new(&batch, subjects));

            if wanted_offsets.ends_by(last) {
                break;
            }
            previous_whole_column = is_whole.then_some(batch.column);
        }
        located
    }

    /// Estimates how many batches a page will get, assuming that all resemble the first one, which
    /// has the offsets `base..=last` and a size of `bytes`.
    #[inline]
    fn estimate_batches(&self, base: Offset, last: Offset, bytes: usize, page: &Page) -> usize {
        let records_per_batch = last - base + 1;
        let stored = self.row.next.saturating_sub(base) / records_per_batch;
        let fitting = (page.remaining_bytes() / bytes.max(1)).min(RESERVED_BATCHES_MAX);
        fitting.min(usize::try_from(stored).unwrap_or(usize::MAX))
    }
}
