//! Queries on evicted extents, which run on the objects that hold their offsets. An *extent* is a
//! range of one log, and is *evicted* if only the object tier stores it.
//!
//! Replicas flush at different offsets, so an evicted extent can cover parts of several objects.
//! Unlike a damaged local file, an unreadable object is never skipped: it can become readable.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use model::filter::Filter;
use storage::state::query::{FetchError, Search, WantedPart};
use storage::state::{DeletedOffsets, Extent, State};
use storage::{
    Downloads, LogId, NonBlocking, Offset, ReadError, ReadSource, StoredBatch, StoredBytes,
    TierBounds,
};

use super::ReadState;
use crate::files::cache::{ExtentQueries, read_failure};
use crate::files::data_file::{FlushedBatch, ReadRanges};
use crate::format::tier_rows::{self, ObjectExtent, TierEpoch, TierRowError, extent_key};
use crate::fs::vfs::VfsFile;
use crate::objects::ObjectInfo;
use crate::tier::{ObjectRead, ObjectTier, Prefetch, Requester};
use crate::wal::BatchLocation;

/// The maximum number of extents of one log that are downloaded at the same time.
const PREFETCH_EXTENTS_MAX: usize = 64;
/// The result with which a visitor of [`EvictedQueries::find_map`] ends the visit without a value.
const STOP: Option<()> = Some(());

/// Iterates over the extents of a log in objects that end at or after `from`.
pub(crate) fn object_extents(
    state: &State<BatchLocation>,
    log: LogId,
    mut from: Offset,
) -> impl Iterator<Item = Result<ObjectExtent, TierRowError>> {
    let mut has_failed = false;
    std::iter::from_fn(move || {
        let row = state.scan(tier_rows::EXTENTS, &extent_key(log, from), 1).pop();
        let row = row.filter(|(key, _)| !has_failed && key.starts_with(&log.0.to_be_bytes()))?;
        let found = ObjectExtent::decode(row);
        match &found {
            Ok(found) => from = found.extent.last + 1,
            Err(_) => has_failed = true,
        }
        Some(found)
    })
}

/// Returns the offsets of a log up to which its records are evicted and uploaded.
pub(crate) fn tier_bounds(state: &State<BatchLocation>, log: LogId) -> TierBounds {
    let last_evicted = state.extents(log).into_iter().rfind(Extent::is_evicted);
    let evicted_end = last_evicted.map_or(0, |extent| extent.last + 1);
    // Objects hold all evicted records, so only the later rows must be visited.
    let last_uploaded = object_extents(state, log, evicted_end).flatten().last();
    let uploaded_end = last_uploaded.map_or(evicted_end, |found| found.extent.last + 1);
    TierBounds { evicted_end, uploaded_end }
}

/// Splits offsets into the ranges that objects hold and the others.
pub(super) fn split_uploaded(
    state: &State<BatchLocation>,
    log: LogId,
    Range { mut start, end }: Range<Offset>,
) -> [Vec<Range<Offset>>; 2] {
    let mut uploaded = Vec::new();
    let mut others = Vec::new();
    let in_objects = object_extents(state, log, start).flatten().map(|stored| stored.offsets());
    for held in in_objects.take_while(|held| held.start < end) {
        if start < held.start {
            others.push(start..held.start);
        }
        uploaded.push(start.max(held.start)..end.min(held.end));
        start = held.end;
    }

    if start < end {
        others.push(start..end);
    }
    [uploaded, others]
}

/// See [`storage::Engine::stored_bytes`].
pub(crate) fn stored_bytes(read_state: &ReadState) -> BTreeMap<u32, StoredBytes> {
    let mut tenants = read_state.state().stored_bytes();
    let mut from = Vec::new();
    loop {
        let rows = read_state.state().scan(tier_rows::EXTENTS, &from, 1_000);
        let Some((last, _)) = rows.last() else { return tenants };
        // This is the smallest key after the last one.
        from = [&last[..], &[0]].concat();
        for found in rows.into_iter().flat_map(ObjectExtent::decode) {
            let stored = tenants.entry(storage::tenant_of_log(found.log)).or_default();
            stored.object += u64::from(found.extent.bytes);
            stored.object_compressed += u64::from(found.extent.compressed_bytes);
        }
    }
}

/// An object, presented as a read-only file.
#[derive(Debug)]
pub(super) struct ObjectFile {
    pub(super) tier: &'static ObjectTier,
    pub(super) object: ObjectRead,
}

impl ObjectFile {
    pub(super) fn prefetch(&self, range: &Range<u64>, purpose: Prefetch) -> bool {
        self.tier.prefetch(&self.object, range, purpose)
    }

    fn prefetch_index(&self, extent: &Extent, purpose: Prefetch) -> bool {
        let (position, length) = extent.section;
        self.prefetch(&(position..position + u64::from(length)), purpose)
    }
}

impl VfsFile for ObjectFile {
    fn pread(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let bytes = self.read_cached(position, buffer.len())?;
        buffer[..bytes.len()].copy_from_slice(&bytes);
        Ok(bytes.len())
    }

    fn read_to_vec(&self, position: u64, length: usize) -> io::Result<Vec<u8>> {
        self.read_cached(position, length)
    }

    fn source(&self) -> ReadSource {
        // Any other thread takes only what the cache has.
        let waits_for_store = storage::may_block() && Downloads::current().is_none();
        if waits_for_store { ReadSource::ObjectStore } else { ReadSource::Disk }
    }

    fn read_cached(&self, position: u64, length: usize) -> io::Result<Vec<u8>> {
        let range = position..position.saturating_add(length as u64);
        let read = self.tier.read(&self.object, range);
        read.ok_or(io::ErrorKind::WouldBlock)?.map_err(io::Error::other)
    }

    fn pwrite(&self, _: &[u8], _: u64) -> io::Result<usize> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn fdatasync(&self) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.object.info.length)
    }
}

/// Runs the queries of [`ExtentQueries`] on the evicted extents of one log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EvictedQueries<'a> {
    pub(super) read_state: &'a ReadState,
    pub(super) log: LogId,
    pub(super) requester: Requester,
    /// `true` if the log has only placeholders for the records, so that none is on the disk.
    pub(super) replaces_placeholders: bool,
}

fn invalid_row(error: TierRowError) -> FetchError {
    read_failure(|| error.to_string())
}

impl<'a> EvictedQueries<'a> {
    /// Returns the same queries for a rewrite or a transfer, which bypass the cache on the disk.
    pub(crate) fn for_copy(self) -> Self {
        Self { requester: Requester::Copy, ..self }
    }

    /// Returns the queries on the object of an extent. This sends no request.
    pub(crate) fn open(&self, found: &ObjectExtent) -> Result<ExtentQueries<'a>, FetchError> {
        let file = Arc::new(self.file(found)?);
        Ok(self.read_state.data_files.object_queries(
            found,
            file.object.info.name.clone(),
            file,
            None,
        ))
    }

    fn file(&self, found: &ObjectExtent) -> Result<ObjectFile, FetchError> {
        self.object_file(found.extent.file, |epoch| found.object(epoch))
    }

    /// Returns the object with an id, whose name and length `describe` returns.
    pub(super) fn object_file(
        &self,
        id: u64,
        describe: impl FnOnce(TierEpoch) -> ObjectInfo,
    ) -> Result<ObjectFile, FetchError> {
        let tier = self.read_state.tier().ok_or_else(|| {
            read_failure(|| "they are in the object tier, which is not configured".to_owned())
        })?;
        let row = self.read_state.state().get(tier_rows::EPOCH, tier_rows::EPOCH_KEY);
        let epoch = row.ok_or(TierRowError).and_then(TierEpoch::decode).map_err(invalid_row)?;
        let object = ObjectRead { id, info: describe(epoch), requester: self.requester };
        Ok(ObjectFile { tier, object })
    }

    /// Starts the download of the index of an extent.
    pub(crate) fn prefetch_index(&self, found: &ObjectExtent) {
        // The read that needs the index reports any error.
        if let Ok(file) = self.file(found) {
            file.prefetch_index(&found.extent, Prefetch::Rewrite);
        }
    }

    /// Returns the next extent in an object, if its records are not on the disk.
    fn next_evicted(&self, from: Offset) -> Option<ObjectExtent> {
        let state = self.read_state.state();
        if !self.replaces_placeholders {
            state.extent_from(self.log, from).filter(Extent::is_evicted)?;
        }
        object_extents(&state, self.log, from).next()?.ok()
    }

    /// Returns the byte ranges of a read, if the index of the extent is in memory.
    fn ranges(&self, found: &ObjectExtent, from: Offset, max_bytes: usize) -> Option<ReadRanges> {
        let _scope = NonBlocking::enter();
        self.open(found).ok()?.ranges(&found.extent, from, max_bytes).ok()
    }

    /// See [`storage::state::query::BatchSource::exceeds`].
    pub(super) fn exceeds(&self, from: Offset, max_bytes: usize) -> bool {
        let ranges = self.next_evicted(from).and_then(|found| self.ranges(&found, from, max_bytes));
        ranges.is_some_and(|ranges| ranges.batch_bytes > max_bytes)
    }

    /// Starts the download of about `max_bytes` of an extent, or that of its index, which must
    /// arrive first. Returns the size of these batches and the offset after them, or `None` if the
    /// cache has no room.
    pub(crate) fn prefetch_extent(
        &self,
        found: &ObjectExtent,
        from: Offset,
        max_bytes: usize,
        purpose: Prefetch,
    ) -> Option<(usize, Offset)> {
        let file = self.file(found).ok()?;
        let end = found.extent.last + 1;
        let Some(ranges) = self.ranges(found, from, max_bytes) else {
            let bytes = max_bytes.min(found.extent.bytes as usize);
            return file.prefetch_index(&found.extent, purpose).then_some((bytes, end));
        };

        let has_started =
            file.prefetch(&ranges.batches, purpose) && file.prefetch(&ranges.columns, purpose);
        has_started.then(|| (ranges.batch_bytes, ranges.next.unwrap_or(end)))
    }

    /// Starts the downloads for the next `max_bytes` of the log, in any number of objects. Returns
    /// the size of their batches.
    fn prefetch(&self, mut from: Offset, max_bytes: usize, purpose: Prefetch) -> usize {
        let mut total = 0;
        for _ in 0..PREFETCH_EXTENTS_MAX {
            let rest = max_bytes.saturating_sub(total);
            if rest == 0 || (total > 0 && self.exceeds(from, rest)) {
                break;
            }

            let found = self.next_evicted(from);
            let started = found.and_then(|found| self.prefetch_extent(&found, from, rest, purpose));
            let Some((bytes, next)) = started else { break };
            total += bytes;
            from = next;
        }
        total
    }

    /// Reads batches of one object. If they are not cached, the rest of the reply is downloaded in
    /// parallel with them.
    fn read_object(
        &self,
        found: &ObjectExtent,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, FetchError> {
        let queries = self.open(found)?;
        // Try the cache first. Within this scope, a read fails instead of waiting for a download.
        let scope = NonBlocking::enter();
        let cached = queries.read(&found.extent, from, max_bytes, WantedPart::ALL);
        drop(scope);
        if cached.is_ok() || !storage::may_block() {
            return cached;
        }

        // A caller that has set up `Downloads` awaits them without a thread, and then reads again.
        // For that caller, only start the downloads and charge their size to its budget.
        if let Some(downloads) = Downloads::current() {
            let max_bytes = max_bytes.min(downloads.remaining_bytes());
            let read = queries.read(&found.extent, from, max_bytes, WantedPart::ALL);
            if matches!(read, Err(FetchError::Failed(ReadError::NotResident))) {
                downloads.spend(self.prefetch(from, max_bytes, Prefetch::Reply));
            }
            return read;
        }

        // Any other caller waits here: for the index, which locates the batches, and then for them.
        self.await_index(&queries, &found.extent, from, max_bytes)?;
        self.prefetch(from, max_bytes, Prefetch::Reply);
        queries.read(&found.extent, from, max_bytes, WantedPart::ALL)
    }

    /// Requests the indexes of the objects that a reply needs, and waits for that of `extent`.
    fn await_index(
        &self,
        queries: &ExtentQueries<'_>,
        extent: &Extent,
        from: Offset,
        max_bytes: usize,
    ) -> Result<(), FetchError> {
        self.prefetch(from, max_bytes, Prefetch::Reply);
        // This query reads nothing but the index.
        queries.ranges(extent, from, max_bytes).map(drop)
    }

    /// Like [`Self::open`], for a search that has passed `visited` extents. As many indexes are
    /// requested ahead, so that a long search does not wait for each one.
    fn open_next(
        &self,
        found: &ObjectExtent,
        visited: &mut usize,
    ) -> Result<ExtentQueries<'a>, FetchError> {
        let must_wait_for_index =
            *visited > 0 && storage::may_block() && self.ranges(found, 0, 0).is_none();
        if must_wait_for_index {
            let following = |previous: &ObjectExtent| self.next_evicted(previous.extent.last + 1);
            let extents = std::iter::successors(Some(*found), following);
            for next in extents.take(PREFETCH_EXTENTS_MAX.min(*visited + 1)) {
                self.file(&next)?.prefetch_index(&next.extent, Prefetch::Reply);
            }
        }
        *visited += 1;
        self.open(found)
    }

    /// Returns the first extent in an object that overlaps `range`. Fails if the range has a
    /// visible record before it.
    fn first_in(&self, range: Range<Offset>) -> Result<Option<ObjectExtent>, FetchError> {
        let state = self.read_state.state();
        let found = object_extents(&state, self.log, range.start).next().transpose();
        let found = found.map_err(invalid_row)?.filter(|found| found.extent.base < range.end);

        let gap = range.start..found.map_or(range.end, |found| found.extent.base);
        if state.visible_in(self.log, gap.clone()) > 0 {
            let first = gap.start;
            let last = gap.end - 1;
            return Err(read_failure(|| format!("no object holds offsets {first} to {last}")));
        }
        Ok(found)
    }

    /// Visits the objects of an evicted extent from `from` on, until `visit` returns a result. It
    /// receives the offsets that the object holds of the extent.
    fn find_map<T>(
        &self,
        extent: &Extent,
        from: Offset,
        mut visit: impl FnMut(&ObjectExtent, Range<Offset>) -> Result<Option<T>, FetchError>,
    ) -> Result<Option<T>, FetchError> {
        let mut from = from.max(extent.base);
        let end = extent.last + 1;
        while from < end
            && let Some(found) = self.first_in(from..end)?
        {
            let part = from.max(found.extent.base)..end.min(found.extent.last + 1);
            from = part.end;
            if let Some(result) = visit(&found, part)? {
                return Ok(Some(result));
            }
        }
        Ok(None)
    }

    /// Reads batches from the first object that has any from `from` on, and starts to read ahead.
    pub(super) fn read(
        &self,
        extent: &Extent,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, FetchError> {
        let batches = self.find_map(extent, from, |found, part| {
            let mut batches = self.read_object(found, part.start, max_bytes)?;
            batches.retain(|batch| batch.base < part.end);
            Ok(if batches.is_empty() { None } else { Some(batches) })
        });
        let batches = batches?.unwrap_or_default();
        self.read_ahead(from, &batches);
        Ok(batches)
    }

    /// Reads the batch with some offsets from its pack, and about `max_bytes` with the following
    /// ones. Fails if no pack has the offsets although one of them is visible.
    pub(super) fn read_for_placeholder(
        &self,
        offsets: Range<Offset>,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, FetchError> {
        let from = offsets.start;
        let queries = Self { replaces_placeholders: true, ..*self };
        let Some(found) = queries.first_in(offsets)? else { return Ok(Vec::new()) };
        let batches = queries.read_object(&found, from, max_bytes)?;
        queries.read_ahead(from, &batches);
        Ok(batches)
    }

    /// Starts the downloads that follow the batches of a sequential reader.
    fn read_ahead(&self, from: Offset, batches: &[StoredBatch]) {
        if let Some(tier) = self.read_state.tier()
            && let Some(last) = batches.last()
        {
            let window = tier.read_ahead(self.log, from, batches);
            self.prefetch(last.last + 1, window, Prefetch::ReadAhead);
        }
    }

    /// Like [`Self::read`], for a copy: the batches have their append times, and nothing is read ahead.
    pub(crate) fn read_batches(
        &self,
        extent: &Extent,
        from: Offset,
        max_bytes: usize,
    ) -> Result<Vec<FlushedBatch>, FetchError> {
        let copy = self.for_copy();
        let batches = self.find_map(extent, from, |found, part| {
            let queries = copy.open(found)?;
            // Wait for the index, so that the batches can be downloaded in parallel.
            queries.ranges(&found.extent, part.start, max_bytes)?;
            copy.prefetch_extent(found, part.start, max_bytes, Prefetch::Rewrite);

            let mut batches = queries.read_batches(&found.extent, part.start, max_bytes)?;
            batches.retain(|batch| batch.base < part.end);
            Ok(if batches.is_empty() { None } else { Some(batches) })
        });
        Ok(batches?.unwrap_or_default())
    }

    /// Returns the first matching offset from `from` on.
    pub(super) fn next(
        &self,
        extent: &Extent,
        filter: &Filter,
        from: Offset,
        hidden: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError> {
        let mut visited = 0;
        self.find_map(extent, from.max(hidden.first), |found, part| {
            let queries = self.open_next(found, &mut visited)?;
            let next = queries.next(&found.extent, filter, part.start, hidden)?;
            Ok(next.filter(|next| part.contains(next)))
        })
    }

    /// Returns the last matching offset below `before`.
    pub(super) fn last(
        &self,
        extent: &Extent,
        filter: &Filter,
        before: Offset,
        hidden: &DeletedOffsets,
    ) -> Result<Option<Offset>, FetchError> {
        // Collect the objects first and search them backward, because they can be listed only in
        // ascending order.
        let mut parts = Vec::new();
        self.find_map(extent, hidden.first, |found, part| {
            if part.start >= before {
                return Ok(STOP);
            }
            parts.push((*found, part.start..part.end.min(before)));
            Ok(None)
        })?;

        for (found, part) in parts.into_iter().rev() {
            let last = self.open(&found)?.last(&found.extent, filter, part.end, hidden)?;
            if let Some(last) = last.filter(|last| part.contains(last)) {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }

    /// Returns the offsets that match a search, up to its limit.
    pub(super) fn offsets(
        &self,
        extent: &Extent,
        search: &Search<'_>,
        hidden: &DeletedOffsets,
    ) -> Result<Vec<Offset>, FetchError> {
        let mut offsets = Vec::new();
        let mut visited = 0;
        self.find_map(extent, search.range.start.max(hidden.first), |found, part| {
            let range = part.start..part.end.min(search.range.end);
            if range.is_empty() || offsets.len() >= search.limit {
                return Ok(STOP);
            }

            let limit = search.limit - offsets.len();
            let in_object = Search { range, limit, filter: search.filter };
            let queries = self.open_next(found, &mut visited)?;
            offsets.extend(queries.offsets(&found.extent, &in_object, hidden)?);
            Ok(None)
        })?;
        Ok(offsets)
    }

    pub(super) fn count(
        &self,
        extent: &Extent,
        search: &Search<'_>,
        hidden: &DeletedOffsets,
    ) -> Result<u64, FetchError> {
        let mut count = 0;
        let mut visited = 0;
        self.find_map(extent, search.range.start.max(hidden.first), |found, part| {
            let search = Search { range: part.start..part.end.min(search.range.end), ..*search };
            if search.range.is_empty() {
                return Ok(STOP);
            }
            count += self.open_next(found, &mut visited)?.count(&found.extent, &search, hidden)?;
            Ok(None)
        })?;
        Ok(count)
    }

    pub(super) fn at_or_after(
        &self,
        extent: &Extent,
        from: Offset,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, FetchError> {
        if extent.max_timestamp_ms < timestamp_ms {
            return Ok(None);
        }
        self.find_map(extent, from, |found, part| {
            if found.extent.max_timestamp_ms < timestamp_ms {
                return Ok(None);
            }
            let batch = self.open(found)?.at_or_after(&found.extent, part.start, timestamp_ms)?;
            Ok(batch.filter(|batch| batch.base < part.end))
        })
    }

    /// Returns the first offset that was appended at or after `clock_ms`, or the end of the extent.
    ///
    /// Reads an index only if the time lies within an object, because retention asks every second.
    pub(super) fn appended_since(
        &self,
        extent: &Extent,
        clock_ms: i64,
    ) -> Result<Offset, FetchError> {
        let first = self.find_map(extent, 0, |found, part| {
            if found.extent.appended_ms < clock_ms {
                return Ok(None);
            }

            // Answer with the start of the object if all of its records are new enough. Do the same
            // for a lost object, whose index is unreadable, so that retention stops before it until
            // all of its records are old.
            let is_lost = |tier: &ObjectTier| tier.lost().contains(found.extent.file);
            if found.oldest_appended_ms >= clock_ms || self.read_state.tier().is_some_and(is_lost) {
                return Ok(Some(part.start));
            }

            let first = self.open(found)?.appended_since(&found.extent, clock_ms)?;
            Ok(Some(first.clamp(part.start, part.end)))
        });
        Ok(first?.unwrap_or(extent.last + 1))
    }
}
