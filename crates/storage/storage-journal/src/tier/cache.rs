//! A bounded cache of the ranges of objects that readers have asked for (ADR 115).
//!
//! A chunk enters the cache before its request starts, so concurrent readers share one request. A
//! failure stays for the retry interval, so that retries do not flood the store. Chunks that nobody
//! has read yet are evicted last, and their size limits further prefetching.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use storage::Downloads;

use super::download::{Chunk, ChunkKey, Downloader, ObjectRead};
use super::lock;
use super::lost::LostObjects;
use crate::objects::{self, ObjectError, ObjectStore};

/// The maximum size of the unit of eviction. It is a multiple of every block size.
const CHUNK_BYTES_MAX: u64 = 64 << 10;
/// The memory of a chunk without its content.
const ENTRY_BYTES: u64 = 384;
/// The time after its arrival for which an unread chunk is evicted only after all others.
const UNREAD_LIFETIME: Duration = Duration::from_secs(10);
/// The maximum number of threads that wait for the store. Further reads fail and are retried.
const WAITING_MAX: usize = 64;
/// The number of staged objects of which the cache remembers that it has had all.
const WHOLE_OBJECTS_MAX: usize = 4_096;

/// The reason for a download that no read waits for yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Prefetch {
    /// A sequential reader will probably ask for the range.
    ReadAhead,
    /// The range belongs to the reply to a current request.
    Reply,
    /// The uploader copies the range next. It takes at most a quarter of the cache at a time.
    Rewrite,
}

#[derive(Debug)]
struct Entry {
    chunk: Arc<Chunk>,
    /// The key in [`Chunks::read`] or [`Chunks::unread`].
    sequence: u64,
}

#[derive(Debug, Default)]
struct Chunks {
    /// The chunks, which do not overlap.
    by_key: BTreeMap<ChunkKey, Entry>,
    /// The chunks that have been read, least recently used first.
    read: BTreeMap<u64, ChunkKey>,
    /// The other chunks, oldest first.
    unread: BTreeMap<u64, ChunkKey>,
    sequence: u64,
    bytes: u64,
    unread_bytes: u64,
    /// The newest staged objects that were added or requested as a whole. The cache on the disk has
    /// them after their chunks are evicted.
    whole_objects: BTreeSet<u64>,
}

fn weight(chunk: &Chunk) -> u64 {
    chunk.length() + ENTRY_BYTES
}

impl Chunks {
    fn remove(&mut self, key: ChunkKey) {
        let Some(Entry { chunk, sequence }) = self.by_key.remove(&key) else {
            debug_assert!(false, "the caller has found the chunk under the same lock");
            return;
        };

        self.bytes -= weight(&chunk);
        self.read.remove(&sequence);
        if self.unread.remove(&sequence).is_some() {
            self.unread_bytes -= weight(&chunk);
        }
        debug_assert!(self.unread_bytes <= self.bytes, "the total includes the unread chunks");
    }

    fn mark_read(&mut self, key: ChunkKey) {
        // Another reader can have removed a chunk whose request has failed.
        let Some(Entry { chunk, sequence }) = self.by_key.get_mut(&key) else { return };
        self.read.remove(sequence);
        if self.unread.remove(sequence).is_some() {
            self.unread_bytes -= weight(chunk);
        }

        self.sequence += 1;
        *sequence = self.sequence;
        self.read.insert(self.sequence, key);
    }

    /// Returns the size of the unread chunks whose readers can still arrive.
    fn awaited_bytes(&mut self) -> u64 {
        while let Some((_, &key)) = self.unread.first_key_value()
            && let Some((result, at)) = self.by_key[&key].chunk.content.get()
            && (result.is_err() || at.elapsed() >= UNREAD_LIFETIME)
        {
            self.mark_read(key);
        }
        self.unread_bytes
    }

    /// Returns the chunk at a position, unless its failure is old enough for another request.
    fn get(&mut self, (id, position): ChunkKey, retry_interval: Duration) -> Option<Arc<Chunk>> {
        let (_, Entry { chunk, .. }) = self.by_key.range((id, 0)..=(id, position)).next_back()?;
        if !chunk.range.contains(&position) {
            return None;
        }

        let chunk = chunk.clone();
        if let Some((Err(_), failed_at)) = chunk.content.get()
            && failed_at.elapsed() >= retry_interval
        {
            self.remove(chunk.key());
            return None;
        }
        Some(chunk)
    }

    /// Evicts chunks down to `limit`, and returns `false` if that is impossible. Chunks that a
    /// request or a reader refers to are not evicted, because that would free no memory.
    fn shrink_to(&mut self, limit: u64) -> bool {
        while self.bytes > limit {
            let mut keys = self.read.values().chain(self.unread.values()).copied();
            let unused = keys.find(|key| Arc::strong_count(&self.by_key[key].chunk) == 1);
            let Some(key) = unused else { return false };
            self.remove(key);
        }
        true
    }

    /// Adds the missing chunks of a whole object, and returns them. They count as read, because the
    /// readers of this node may never ask for most of them.
    fn insert_whole(&mut self, id: u64, length: u64, limit: u64) -> Vec<Arc<Chunk>> {
        self.whole_objects.insert(id);
        if self.whole_objects.len() > WHOLE_OBJECTS_MAX {
            self.whole_objects.pop_first();
        }

        let mut added = Vec::new();
        let mut position = 0;
        while position < length {
            let chunk = self.get((id, position), Duration::MAX).unwrap_or_else(|| {
                let chunk = self.insert(id, position..length, limit);
                self.mark_read(chunk.key());
                added.push(chunk.clone());
                chunk
            });
            position = chunk.range.end;
        }
        added
    }

    /// Adds a chunk for the start of a range.
    fn insert(&mut self, id: u64, range: Range<u64>, limit: u64) -> Arc<Chunk> {
        // Chunks must not overlap, so the new one ends where a cached one begins.
        let end = range.end.min(range.start + CHUNK_BYTES_MAX);
        let next = self.by_key.range((id, range.start)..(id, end)).next();
        let chunk = Chunk::new(id, range.start..next.map_or(end, |((_, start), _)| *start));

        self.bytes += weight(&chunk);
        self.unread_bytes += weight(&chunk);
        self.shrink_to(limit);

        self.sequence += 1;
        self.unread.insert(self.sequence, chunk.key());
        self.by_key.insert(chunk.key(), Entry { chunk: chunk.clone(), sequence: self.sequence });
        chunk
    }
}

#[derive(Debug)]
pub(super) struct ChunkCache {
    downloader: Arc<Downloader>,
    limit: u64,
    retry_interval: Duration,
    chunks: Mutex<Chunks>,
    waiting: AtomicUsize,
    pub(super) lost: LostObjects,
}

impl ChunkCache {
    pub(super) fn new(store: Arc<dyn ObjectStore>, limit: u64, retry_interval: Duration) -> Self {
        let lost = LostObjects::default();
        Self {
            downloader: Downloader::new(store, lost.clone()),
            limit,
            retry_interval,
            chunks: Mutex::default(),
            waiting: AtomicUsize::new(0),
            lost,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        lock(&self.chunks).bytes
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Returns the last failure that no later request has disproved.
    pub(super) fn last_failure(&self) -> Option<(ObjectError, Instant)> {
        self.downloader.last_failure()
    }

    /// Reads a range of an object. If the range is not cached, the result depends on the thread.
    /// One that must not block gets `None`. One that collects [`Downloads`] gets `None` too, and
    /// reads again when they are complete. Any other waits for the download.
    pub(super) fn read(
        &self,
        object: &ObjectRead,
        range: Range<u64>,
    ) -> Option<Result<Vec<u8>, ObjectError>> {
        let range = range.start..range.end.min(object.info.length);
        if range.is_empty() {
            return Some(Ok(Vec::new()));
        }

        let is_complete = |chunks: &[Arc<Chunk>]| chunks.iter().all(|chunk| chunk.is_complete());
        let chunks = if let Some(chunks) = self.find_cached(object, &range)
            && is_complete(&chunks)
        {
            chunks
        } else if !storage::may_block() {
            return None;
        } else if let Some(downloads) = Downloads::current() {
            // Add the chunks to `downloads`, which the caller awaits without a thread.
            let may_request = self.admit(&downloads);
            let chunks = self.find_or_request(object, &range, may_request)?;
            for chunk in &chunks {
                chunk.add_to(&downloads);
            }
            if !is_complete(&chunks) {
                return None;
            }
            chunks
        } else {
            let Some(chunks) = self.download_blocking(object, &range) else {
                let reason = "it is too slow, or too many reads wait for it; retry later";
                return Some(Err(ObjectError::Unavailable(reason.to_owned())));
            };
            chunks
        };

        self.copy_range(chunks, &range)
    }

    /// Joins the parts of complete chunks that are within `range`, and marks the chunks as read.
    #[inline]
    fn copy_range(
        &self,
        chunks: Vec<Arc<Chunk>>,
        range: &Range<u64>,
    ) -> Option<Result<Vec<u8>, ObjectError>> {
        let mut out = Vec::with_capacity((range.end - range.start) as usize);
        for chunk in chunks {
            lock(&self.chunks).mark_read(chunk.key());
            let (result, _) = chunk.content.get()?;
            let content = match result {
                Ok(content) => content,
                Err(error) => return Some(Err(error.clone())),
            };
            let from = range.start.saturating_sub(chunk.range.start) as usize;
            let to = (range.end - chunk.range.start).min(content.len() as u64) as usize;
            out.extend_from_slice(content.get(from..to).unwrap_or_default());
        }
        Some(Ok(out))
    }

    /// Downloads a range and waits for it. Returns `None` if too many threads wait already, or if
    /// this one reaches its limit of waiting.
    fn download_blocking(
        &self,
        object: &ObjectRead,
        range: &Range<u64>,
    ) -> Option<Vec<Arc<Chunk>>> {
        let may_wait = self.waiting() < WAITING_MAX
            && storage::spend_remote_wait(Duration::ZERO) != Some(Duration::ZERO);
        let chunks = self.find_or_request(object, range, may_wait)?;
        if !may_wait {
            return None;
        }

        let has_arrived = self.wait(&chunks);
        has_arrived.then_some(chunks)
    }

    /// Starts to download a range. Returns `false` if the cache has no room for this purpose.
    pub(super) fn prefetch(
        &self,
        object: &ObjectRead,
        range: &Range<u64>,
        purpose: Prefetch,
    ) -> bool {
        if range.is_empty() {
            return true;
        }
        let may_request = self.has_room(purpose);
        let Some(chunks) = self.find_or_request(object, range, may_request) else {
            return false;
        };

        // If the current request needs these chunks for its reply, make it wait for them.
        if let Some(downloads) = Downloads::current()
            && purpose == Prefetch::Reply
        {
            for chunk in chunks.iter().filter(|chunk| !chunk.is_complete()) {
                chunk.add_to(&downloads);
            }
        }
        true
    }

    /// Starts to download a whole object once, unless the downloads or the cache have no room.
    pub(super) fn prefetch_whole(&self, object: &ObjectRead) {
        let is_known = lock(&self.chunks).whole_objects.contains(&object.id);
        if is_known
            || object.info.length > self.limit / 2
            || self.downloader.oldest_if_behind(self.limit / 2).is_some()
        {
            return;
        }
        let missing = lock(&self.chunks).insert_whole(object.id, object.info.length, self.limit);
        self.downloader.submit(object, missing);
    }

    /// Adds an object that this node has in memory, unless it would displace most of the cache.
    pub(super) fn add_whole(&self, id: u64, content: &[u8]) {
        let length = content.len() as u64;
        if length > self.limit / 2 {
            return;
        }
        let missing = lock(&self.chunks).insert_whole(id, length, self.limit);
        for chunk in missing {
            let part = &content[chunk.range.start as usize..chunk.range.end as usize];
            chunk.complete(Ok(Bytes::copy_from_slice(part)));
        }
    }

    fn has_room(&self, purpose: Prefetch) -> bool {
        let mut chunks = lock(&self.chunks);
        let awaited = chunks.awaited_bytes();
        match purpose {
            Prefetch::ReadAhead => awaited < self.limit / 4 && chunks.shrink_to(self.limit),
            Prefetch::Reply => awaited < self.limit / 2 && chunks.shrink_to(self.limit),
            Prefetch::Rewrite => true,
        }
    }

    /// Returns `true` if a read that does not wait can start a download. Each request gets one
    /// download or waits for that of another, so that unread chunks cannot stop it. If neither is
    /// possible, it soon waits on a reader thread, where its read is charged.
    fn admit(&self, downloads: &Downloads) -> bool {
        if downloads.remaining_bytes() == 0 {
            return false;
        }
        if !downloads.is_empty() {
            return self.has_room(Prefetch::Reply);
        }

        // A request keeps its chunks until it is answered, so requests can hold the whole cache.
        let is_held = !lock(&self.chunks).shrink_to(self.limit);
        let backlog_max = if is_held { 0 } else { self.limit / 2 };
        let Some(running) = self.downloader.oldest_if_behind(backlog_max) else { return !is_held };
        running.add_to(downloads);
        false
    }

    /// Waits for chunks. Returns `false` if the thread has reached its limit of waiting first.
    fn wait(&self, chunks: &[Arc<Chunk>]) -> bool {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        storage::begin_remote_wait();
        let has_arrived = chunks.iter().all(|chunk| chunk.wait());
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        has_arrived
    }

    /// Returns the chunks that cover a range, if all have been requested before.
    fn find_cached(&self, object: &ObjectRead, range: &Range<u64>) -> Option<Vec<Arc<Chunk>>> {
        let may_request = false;
        self.find_or_request(object, range, may_request)
    }

    /// Returns the chunks that cover a range. Missing blocks are requested if `may_request` is set;
    /// otherwise the result is then `None`.
    fn find_or_request(
        &self,
        object: &ObjectRead,
        range: &Range<u64>,
        may_request: bool,
    ) -> Option<Vec<Arc<Chunk>>> {
        let block_size = objects::block_bytes(&object.info.name);
        let mut position = range.start / block_size * block_size;
        let end = range.end.div_ceil(block_size).saturating_mul(block_size).min(object.info.length);

        let mut covering = Vec::new();
        let mut missing = Vec::new();
        let mut chunks = lock(&self.chunks);
        while position < end {
            let chunk = match chunks.get((object.id, position), self.retry_interval) {
                Some(chunk) => chunk,
                None if may_request => {
                    let chunk = chunks.insert(object.id, position..end, self.limit);
                    missing.push(chunk.clone());
                    chunk
                }
                None => return None,
            };
            position = chunk.range.end;
            covering.push(chunk);
        }
        drop(chunks);

        self.downloader.submit(object, missing);
        Some(covering)
    }
}
