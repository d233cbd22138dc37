//! Reads and searches over the extents and WAL batches of a log.
//!
//! The state lock is held only briefly. A query looks up an extent, releases the lock, reads the
//! data file and continues after that extent. If a merge has replaced the file in the meantime, the
//! query repeats the lookup.

use std::ops::Range;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;

use self::by_subject::SearchScope;
pub use self::by_subject::is_prefix_filter;
use super::log::{DeletedOffsets, Extent, LocatedBatch, Log};
use super::subjects::{Column, REMOVED_SLOT, Slot};
use super::{Location, State};
use crate::engine::{Bounds, LogId, Offset, ReadError, ReadLimits, StoredBatch};
use crate::format::batch;
use crate::transaction::Isolation;

mod by_subject;
mod export;

/// The number of records that a search scans directly before it consults the subject table.
const NEAR_RECORDS: usize = 64;
/// The number of subjects for which a scan remembers whether they match.
const RECENT_SLOTS: usize = 32;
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

    /// Like [`BatchSource::fetch`], for a reader that fetches the batches in `following` next. The
    /// source can read them together.
    ///
    /// # Errors
    ///
    /// See [`BatchSource::fetch`].
    fn fetch_ahead(
        &self,
        log: LogId,
        found: &LocatedBatch<P>,
        following: &[LocatedBatch<P>],
    ) -> Result<Bytes, FetchError> {
        let _ = following;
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
        let hidden = log.hidden_from(false, isolation);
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

    fn read_page(
        &self,
        log: LogId,
        from: Offset,
        limits: ReadLimits,
        isolation: Isolation,
        part: WantedPart,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let mut page = Page { batches: Vec::new(), bytes: 0, limits, isolation, part };
        let mut at = from;
        let mut attempts = 0;
        loop {
            let log_part = self.state().readable(log, &mut at, from, &page)?;
            let (is_wal, is_end) = match &log_part {
                LogPart::Wal((found, _)) => (true, found.is_empty()),
                LogPart::Extent(..) => (false, false),
            };
            let result = match log_part {
                LogPart::Extent(extent, _)
                    if !page.batches.is_empty()
                        && self.source.exceeds(&extent, at, page.remaining_bytes()) =>
                {
                    return Ok(page.batches);
                }
                LogPart::Extent(extent, hidden) => self
                    .source
                    .read(&extent, at, page.remaining_bytes(), page.part_from(at))
                    .and_then(|batches| {
                        page.add_extent_batches(batches, &hidden, &mut at, extent.last)
                    }),
                LogPart::Wal(found) => page.add_wal_batches(self.source, log, found, &mut at),
            };
            match result {
                Err(FetchError::Moved) if attempts < ATTEMPTS => attempts += 1,
                // The next read reports the failure, so the records before it stay readable.
                Err(FetchError::Failed(_)) if !page.batches.is_empty() => {
                    return Ok(page.batches);
                }
                Err(error) => return Err(failed(error)),
                Ok(()) if page.is_full() => return Ok(page.batches),
                // An empty result means the end of the log, so continue after lost batches.
                Ok(()) if is_end || (is_wal && !page.batches.is_empty()) => return Ok(page.batches),
                Ok(()) => {}
            }
        }
    }

    /// See [`Engine::next`](crate::Engine::next).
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
        let mut from = {
            let state = self.state();
            let Some(found) = state.existing(log) else { return Ok(None) };
            let from = from.max(found.row.first);
            if !filter.is_literal() && found.extent_from(from).is_none() {
                let near = from..from.saturating_add(NEAR_RECORDS as u64);
                if let Some(next) = found.matching_in_wal(filter, &near).next() {
                    return Ok(Some(next));
                }
            }
            let remaining = found.row.next.saturating_sub(from);
            match found.scope(filter, &(from..Offset::MAX)) {
                SearchScope::Offsets(offsets) => return Ok(offsets.first().copied()),
                SearchScope::Range(range) => range.start,
                SearchScope::Unknown if remaining <= NEAR_RECORDS as u64 => from,
                SearchScope::Unknown => match found.subjects.nearest(filter, from) {
                    Some(nearest) => nearest,
                    None => return Ok(None),
                },
            }
        };
        let mut attempts = 0;
        loop {
            let log_part = self.next_part(log, from, Isolation::Committed, |log, _| {
                log.matching_in_wal(filter, &(from..Offset::MAX)).next()
            });
            match log_part {
                Err(_) => return Ok(None),
                Ok(LogPart::Wal(found)) => return Ok(found),
                Ok(LogPart::Extent(extent, hidden)) => {
                    match self.source.next(&extent, filter, from, &hidden) {
                        Ok(Some(found)) => return Ok(Some(found)),
                        // Records that are not stable must not be skipped.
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
            let Some(found) = state.existing(log) else { return Ok(None) };
            found.last_known(filter)
        };
        match known {
            LastKnown::Is(last) => Ok(last),
            LastKnown::Below(before) => self.last_within(log, filter, 0..before),
        }
    }

    /// Scans backward for the last visible matching record in `range`. No such record must precede
    /// the range.
    fn last_within(
        &self,
        log: LogId,
        filter: &Filter,
        range: Range<Offset>,
    ) -> Result<Option<Offset>, ReadError> {
        let mut before = range.end;
        let mut attempts = 0;
        loop {
            let (extent, hidden) = {
                let state = self.state();
                let Some(found) = state.existing(log) else { return Ok(None) };
                let mut hidden = found.hidden_from_search();
                hidden.first = hidden.first.max(range.start);
                if let Some(last) = found.last_in_wal(filter, before, &hidden) {
                    return Ok(Some(last));
                }
                match found.index.extent_below(before).filter(|extent| extent.last >= hidden.first)
                {
                    Some(extent) => (extent, hidden),
                    None => return Ok(None),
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

    /// See [`Engine::offsets`](crate::Engine::offsets).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn offsets(&self, log: LogId, search: &Search<'_>) -> Result<Vec<Offset>, ReadError> {
        let mut left = search.clone();
        match self.scope(log, search)? {
            SearchScope::Offsets(all) => return Ok(all.into_iter().take(search.limit).collect()),
            SearchScope::Range(range) => left.range = range,
            SearchScope::Unknown => {}
        }
        let mut all = Vec::new();
        self.walk(log, left.range.clone(), |log_part| {
            left.limit = search.limit.saturating_sub(all.len());
            let found = match log_part {
                LogPart::Extent(extent, hidden) => self.source.offsets(&extent, &left, &hidden)?,
                LogPart::Wal(log) => {
                    log.matching_in_wal(left.filter, &left.range).take(left.limit).collect()
                }
            };
            all.extend(found);
            Ok(all.len() < search.limit)
        })?;
        Ok(all)
    }

    /// See [`Engine::count`](crate::Engine::count).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the engine method.
    pub fn count(&self, log: LogId, search: &Search<'_>) -> Result<u64, ReadError> {
        if let Some(log) = self.state().existing(log).filter(|log| log.matches_all(search.filter)) {
            let range = search.range.start.max(log.row.first)..search.range.end;
            return Ok(log.committed_in(&range));
        }
        let search = &match self.scope(log, search)? {
            SearchScope::Offsets(all) => return Ok(all.len() as u64),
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
            Ok(true)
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
                let found = state.existing(log).ok_or(ReadError::NoLog)?;
                match found.extent_from(from.max(found.row.first)) {
                    Some(extent) if extent.base >= range.end => return Ok(()),
                    Some(extent) => (extent, found.hidden_from_search()),
                    None => return visit(LogPart::Wal(found)).map(|_| ()).map_err(failed),
                }
            };
            // Start at the extent's base or at the end of the previous extent, whichever is later.
            let part = Extent { base: extent.base.max(from), ..extent };
            let is_stable = !hidden.is_unstable(extent.last);
            match visit(LogPart::Extent(part, hidden)) {
                Ok(true) if is_stable => from = extent.last + 1,
                Ok(_) => return Ok(()),
                Err(FetchError::Moved) if attempts < ATTEMPTS => attempts += 1,
                Err(error) => return Err(failed(error)),
            }
        }
    }

    /// See [`Engine::seek_isolated`](crate::Engine::seek_isolated). For a batch that cannot be
    /// decoded, the result is its base offset, which can be early but never late.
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
            let log_part = self.next_part(log, from, isolation, |log, hidden| {
                Some((log.at_or_after(from, timestamp_ms)?, hidden.clone()))
            })?;
            let (found, hidden, part_last) = match log_part {
                LogPart::Wal(None) => return Ok(None),
                LogPart::Wal(Some((found, hidden))) => {
                    let bytes = self.source.fetch(log, &found);
                    let result = (found.base, found.last, found.max_timestamp_ms);
                    (bytes.map(|bytes| Some((result, bytes))), hidden, found.last)
                }
                LogPart::Extent(extent, hidden) => {
                    let at = from.max(hidden.first);
                    let found = self.source.at_or_after(&extent, at, timestamp_ms);
                    let found = found.map(|found| {
                        found.map(|b| ((b.base, b.last, b.max_timestamp_ms), b.bytes))
                    });
                    (found, hidden, extent.last)
                }
            };
            match found {
                Ok(None) | Err(FetchError::Lost) => from = part_last + 1,
                Ok(Some(((base, ..), _))) if hidden.is_unstable(base) => return Ok(None),
                Ok(Some(((base, last, max_timestamp_ms), bytes))) => {
                    let Ok(records) = batch::records(&bytes) else {
                        return Ok(Some((base.max(hidden.first), max_timestamp_ms)));
                    };
                    let mut shown = records.iter().filter(|record| !hidden.hides(record.offset));
                    if let Some(hit) = shown.find(|record| record.timestamp_ms >= timestamp_ms) {
                        return Ok(Some((hit.offset, hit.timestamp_ms)));
                    }
                    from = last + 1;
                }
                Err(FetchError::Moved) if attempts < ATTEMPTS => attempts += 1,
                Err(error) => return Err(failed(error)),
            }
        }
    }

    /// See [`Engine::appended_since`](crate::Engine::appended_since).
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
                        let found = wal.find(|batch| batch.appended_ms >= clock_ms);
                        return Ok(found.map_or(log.row.next, |batch| batch.base));
                    }
                }
            };
            match self.source.appended_since(&extent, clock_ms) {
                Ok(found) => return Ok(found),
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

    fn add_extent_batches(
        &mut self,
        batches: Vec<StoredBatch>,
        hidden: &DeletedOffsets,
        at: &mut Offset,
        last: Offset,
    ) -> Result<(), FetchError> {
        if batches.is_empty() {
            *at = last + 1;
        }

        for batch in batches {
            if hidden.is_unstable(batch.base) {
                // The next lookup ends the read, unless the transaction has ended meanwhile.
                *at = batch.base;
                return Ok(());
            }
            let bytes = batch.bytes.len();
            if !self.batches.is_empty() && self.bytes + bytes > self.limits.max_bytes {
                self.bytes = self.limits.max_bytes;
                return Ok(());
            }
            *at = batch.last + 1;
            if let Some(batch) = without_deleted(batch, hidden, self.isolation)? {
                self.bytes += bytes;
                self.batches.push(batch);
            }
        }
        Ok(())
    }

    fn add_wal_batches<P: Location>(
        &mut self,
        source: &impl BatchSource<P>,
        log: LogId,
        (batches, hidden): WalBatches<P>,
        at: &mut Offset,
    ) -> Result<(), FetchError> {
        self.batches.reserve(batches.len());
        let hides_any = hidden.deleted().next(0).or(hidden.excluded.next(0)).is_some();
        let from = *at;
        let mut batches = batches.into_iter();
        let part = self.part_from(from);
        while let Some(found) = batches.find(|found| found.last >= from) {
            let bytes = match source.fetch_ahead(log, &found, batches.as_slice()) {
                Err(FetchError::Lost) => {
                    *at = found.last + 1;
                    continue;
                }
                fetched => fetched?,
            };
            self.bytes += bytes.len();
            // The subjects are narrowed already, but the source needed the offsets of the whole batch.
            let (base, last) = part.narrow(found.base, found.last);
            *at = last + 1;
            let LocatedBatch { max_timestamp_ms, subjects, .. } = found;
            let batch = StoredBatch { base, last, max_timestamp_ms, bytes, subjects };
            match hides_any {
                true => self.batches.extend(without_deleted(batch, &hidden, self.isolation)?),
                false => self.batches.push(batch),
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
    if hidden.excluded.contains(batch.base) && !is_wanted_marker() {
        return Ok(None);
    }
    let deleted = hidden.deleted();
    if deleted.next(batch.base).is_none_or(|next| next > batch.last) {
        return Ok(Some(batch));
    }
    let left = batch::without(&batch.bytes, |offset| deleted.contains(offset));
    let left = left.map_err(|error| ReadError::Unreadable(error.to_string()))?;
    Ok(left.map(|bytes| StoredBatch { bytes, ..batch }))
}

impl<P: Location> State<P> {
    /// Returns the next part of a read that started at `start` and has reached `at`.
    fn readable(
        &self,
        log: LogId,
        at: &mut Offset,
        start: Offset,
        page: &Page,
    ) -> Result<LogPart<WalBatches<P>>, ReadError> {
        let include_pinned = page.limits.include_pinned;
        let log = self.logs.get(log).filter(|log| log.exists() || include_pinned);
        let log = log.ok_or(ReadError::NoLog)?;
        if start > log.row.next || (start < log.row.first && !include_pinned) {
            let Bounds { first, end, .. } = log.bounds();
            return Err(ReadError::OutOfRange { first, end });
        }
        let hidden = log.hidden_from(include_pinned, page.isolation);
        // The last offset of an aborted range is read, because it is usually its marker.
        let included = hidden.excluded.next_absent(*at);
        if included - *at > SKIPPED_MIN {
            *at = included - 1;
        }
        let at = *at;
        if hidden.is_unstable(at) {
            return Ok(LogPart::Wal((Vec::new(), hidden)));
        }
        if let Some(extent) = log.extent_from(at) {
            return Ok(LogPart::Extent(extent, hidden));
        }
        let mut found: Vec<LocatedBatch<P>> = Vec::new();
        let mut bytes = 0;
        let mut last_column = None;
        let part = page.part_from(at);
        for batch in log.index.from(at).take_while(|batch| !hidden.is_unstable(batch.base)) {
            if !include_pinned && batch.hidden {
                continue;
            }
            bytes += usize::try_from(batch.location.bytes()).unwrap_or(usize::MAX);
            let any = !found.is_empty() || !page.batches.is_empty();
            if any && bytes > page.remaining_bytes() {
                break;
            }
            if found.is_empty() {
                // The following batches probably resemble the first one.
                let stored =
                    log.row.next.saturating_sub(batch.base) / (batch.last - batch.base + 1);
                let fitting = (page.remaining_bytes() / bytes.max(1)).min(RESERVED_BATCHES_MAX);
                found.reserve(fitting.min(usize::try_from(stored).unwrap_or(usize::MAX)));
            }
            let (base, last) = part.narrow(batch.base, batch.last);
            let is_whole = (base, last) == (batch.base, batch.last);
            // The batches of a Kafka partition all have one subject, which is copied once.
            let subjects = match found.last() {
                _ if !is_whole => log
                    .subjects
                    .subjects(&batch.column.part(batch.index(base)..batch.index(last) + 1)),
                Some(last) if last_column.as_ref() == Some(&batch.column) => last.subjects.clone(),
                Some(_) | None => log.subjects.subjects(&batch.column),
            };
            found.push(LocatedBatch::new(&batch, subjects));
            if part.ends_by(last) {
                break;
            }
            last_column = is_whole.then_some(batch.column);
        }
        Ok(LogPart::Wal((found, hidden)))
    }
}

/// The subject table's answer for the last matching record.
enum LastKnown {
    Is(Option<Offset>),
    /// The record at this offset was deleted, so a backward scan is needed.
    Below(Offset),
}

impl<P: Location> Log<P> {
    fn matches(&self, filter: &Filter, slot: u32) -> bool {
        self.subjects.get(slot).is_some_and(|slot| filter.matches_canonical(slot.name))
    }

    /// Iterates over the visible offsets in WAL batches that match a filter.
    fn matching_in_wal<'a>(
        &'a self,
        filter: &'a Filter,
        range: &Range<Offset>,
    ) -> impl Iterator<Item = Offset> + use<'a, P> {
        let hidden = self.hidden_from_search();
        let from = range.start.max(self.row.first);
        let end = range.end.min(hidden.stable_limit.unwrap_or(Offset::MAX));
        let literal = filter.as_literal().map(|subject| self.subjects.find(&subject));
        let batches = self.index.from(from).take_while(move |batch| batch.base < end);
        // Searching a column for one slot is much faster than visiting its records.
        let batches = batches.filter(move |batch| {
            literal.is_none_or(|slot| slot.is_some_and(|slot| batch.column.contains(slot)))
        });
        let records = batches.flat_map(move |batch| {
            (from.max(batch.base)..end.min(batch.last + 1))
                .map(move |offset| (offset, batch.column.of(batch.index(offset))))
        });
        // Subjects repeat, so the results for the most recent slots are kept.
        let mut recent = [(REMOVED_SLOT, false); RECENT_SLOTS];
        let mut matches = move |slot: u32| {
            if let Some(literal) = literal {
                return literal == Some(slot);
            }
            let known = &mut recent[slot as usize % RECENT_SLOTS];
            if known.0 != slot {
                *known = (slot, self.matches(filter, slot));
            }
            known.1
        };
        records
            .filter_map(move |(at, slot)| (matches(slot) && !hidden.is_deleted(at)).then_some(at))
    }

    /// Returns the last visible matching offset below `before` in the WAL batches.
    fn last_in_wal(
        &self,
        filter: &Filter,
        before: Offset,
        hidden: &DeletedOffsets,
    ) -> Option<Offset> {
        for batch in self.index.below(before).rev() {
            if batch.last < hidden.first {
                break;
            }
            let offsets = (batch.base..=batch.last.min(before - 1)).rev();
            let mut shown = offsets.filter(|offset| !hidden.hides(*offset));
            let hit = match &*batch.column {
                Column::One(slot) if self.matches(filter, *slot) => shown.next(),
                Column::One(_) => None,
                Column::Each(_) => {
                    shown.find(|offset| self.matches(filter, batch.column.of(batch.index(*offset))))
                }
            };
            if hit.is_some() {
                return hit;
            }
        }
        None
    }

    fn last_known(&self, filter: &Filter) -> LastKnown {
        let is_match = |(_, slot): &(u32, Slot<'_>)| filter.matches_canonical(slot.name);
        let recent =
            self.subjects.ending_in(0..Offset::MAX).rev().take(NEAR_RECORDS).find(is_match);
        let last = recent.and_then(|(_, slot)| slot.last).or_else(|| {
            self.subjects.matching(filter, None).filter_map(|(_, slot)| slot.last).max()
        });
        match last {
            Some(last) if self.hidden_from_search().hides(last) => LastKnown::Below(last),
            Some(_) | None => LastKnown::Is(last),
        }
    }

    fn at_or_after(&self, from: Offset, timestamp_ms: i64) -> Option<LocatedBatch<P>> {
        let mut batches = self.index.from(from.max(self.row.first));
        let batch =
            batches.find(|batch| batch.max_timestamp_ms >= timestamp_ms && !batch.hidden)?;
        Some(LocatedBatch::new(&batch, self.subjects.subjects(&batch.column)))
    }
}
