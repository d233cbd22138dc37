//! Downloads the chunks of objects, with a limited number of parallel requests. A *chunk* is a byte
//! range of an object that the cache keeps as one entry.
//!
//! Waiting chunks that are adjacent in an object share one request. The partitions of a topic are
//! usually adjacent, so a fetch of many partitions needs few requests.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use storage::{DownloadGuard, Downloads};

use super::lock;
use super::lost::LostObjects;
use crate::objects::{self, CachedContent, ContentSource, ObjectError, ObjectInfo, ObjectStore};

/// The maximum number of range reads that run at the same time.
const REQUESTS_MAX: usize = 32;
/// The size at which a range read is not extended any further.
const REQUEST_BYTES_MAX: u64 = 4 << 20;
/// The interval at which a thread with a limit of waiting looks for the result.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The id of an object and the position of a chunk in it.
pub(super) type ChunkKey = (u64, u64);

/// The cause of a read of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    /// A query, which others will probably repeat. It uses the cache on the disk.
    Query,
    /// A rewrite or a transfer, which reads once. It must not displace the data of queries.
    Copy,
}

/// An object that is being read.
#[derive(Clone, Debug)]
pub(crate) struct ObjectRead {
    pub(crate) id: u64,
    pub(crate) info: ObjectInfo,
    pub(crate) requester: Requester,
}

/// Chunks that are consecutive in one object, and the range that they cover.
struct ChunkRun {
    object: Arc<ObjectRead>,
    range: Range<u64>,
    chunks: Vec<Arc<Chunk>>,
}

/// A failed request.
#[derive(Clone, Debug)]
struct Failure {
    object_id: u64,
    error: ObjectError,
    failed_at: Instant,
}

/// Consecutive blocks of an object.
#[derive(Debug)]
pub(super) struct Chunk {
    id: u64,
    pub(super) range: Range<u64>,
    /// The result of the request, and the time of its arrival.
    pub(super) content: OnceLock<(Result<Bytes, ObjectError>, Instant)>,
    /// The requests that wait for the result without a thread.
    waiters: Mutex<Vec<DownloadGuard>>,
}

impl Chunk {
    pub(super) fn new(id: u64, range: Range<u64>) -> Arc<Self> {
        Arc::new(Self { id, range, content: OnceLock::new(), waiters: Mutex::default() })
    }

    pub(super) fn key(&self) -> ChunkKey {
        (self.id, self.range.start)
    }

    pub(super) fn length(&self) -> u64 {
        self.range.end - self.range.start
    }

    pub(super) fn is_complete(&self) -> bool {
        self.content.get().is_some()
    }

    /// Waits for the result. Returns `false` if the thread has reached its limit of waiting first.
    pub(super) fn wait(&self) -> bool {
        while !self.is_complete() {
            match storage::spend_remote_wait(POLL_INTERVAL) {
                Some(Duration::ZERO) => return false,
                Some(_) => std::thread::sleep(POLL_INTERVAL),
                None => {
                    self.content.wait();
                }
            }
        }
        true
    }

    /// Makes `downloads` wait for the result.
    pub(super) fn add_to(self: &Arc<Self>, downloads: &Downloads) {
        let guard = downloads.add(self.clone());
        let mut waiters = lock(&self.waiters);
        if !self.is_complete() {
            // Abandoned requests are removed before the list grows.
            if waiters.len() == waiters.capacity() {
                waiters.retain(DownloadGuard::is_awaited);
            }
            waiters.push(guard);
        }
    }

    pub(super) fn complete(&self, result: Result<Bytes, ObjectError>) {
        let stored = self.content.set((result, Instant::now()));
        debug_assert!(stored.is_ok(), "only one request takes a chunk from the queue");

        // The callbacks of the waiters must not run under the lock.
        let waiters = std::mem::take(&mut *lock(&self.waiters));
        drop(waiters);
    }
}

#[derive(Debug, Default)]
struct Queue {
    /// The chunks whose request has not started.
    waiting: BTreeMap<ChunkKey, (Arc<ObjectRead>, Arc<Chunk>)>,
    /// Their keys in the order of arrival. A key stays if its chunk joins an earlier request.
    order: VecDeque<ChunkKey>,
    /// The first chunk of each running request, oldest first.
    running: Vec<Arc<Chunk>>,
    /// The size of the waiting chunks and of the running requests.
    bytes: u64,
}

impl Queue {
    /// Takes the chunks of the next request, if one can start.
    fn next_request(&mut self) -> Option<ChunkRun> {
        if self.running.len() >= REQUESTS_MAX {
            return None;
        }

        let mut keys = std::iter::from_fn(|| self.order.pop_front());
        let (mut object, first) = keys.find_map(|key| self.waiting.remove(&key))?;
        let mut range = first.range.clone();
        let mut chunks = vec![first.clone()];
        while range.end - range.start < REQUEST_BYTES_MAX
            && let Some((next_object, next)) = self.waiting.remove(&(first.id, range.end))
        {
            if next_object.requester == Requester::Query {
                object = next_object;
            }
            range.end = next.range.end;
            chunks.push(next);
        }

        self.running.push(first);
        Some(ChunkRun { object, range, chunks })
    }
}

/// The consecutive chunks of a running request. Dropping it passes the result to them.
struct Request {
    downloader: Arc<Downloader>,
    chunks: Vec<Arc<Chunk>>,
    result: Result<Bytes, ObjectError>,
}

impl Request {
    fn finish(mut self, result: Result<CachedContent, ObjectError>) {
        let id = self.chunks[0].id;
        // Other parts of a corrupt object can be intact, so a success proves nothing.
        if let Err(error) = &result {
            self.downloader.lost.note(id, Some(error));
        }
        // A hit in the cache on the disk does not end an outage.
        if !result.as_ref().is_ok_and(|read| read.source == ContentSource::Cache) {
            note_result(&mut lock(&self.downloader.failure), id, result.as_ref().err());
        }
        self.result = result.map(|read| read.content);
    }
}

impl Drop for Request {
    /// Ends the request: passes its result to its chunks, and starts the next requests.
    fn drop(&mut self) {
        let mut queue = lock(&self.downloader.queue);
        // A running request is identified by its first chunk.
        queue.running.retain(|first| !Arc::ptr_eq(first, &self.chunks[0]));
        // During an outage, fail all waiting chunks with this error too. They would otherwise time
        // out one request after the other.
        if self.result.as_ref().is_err_and(|error| !error.is_permanent()) {
            let waiting = std::mem::take(&mut queue.waiting);
            self.chunks.extend(waiting.into_values().map(|(_, chunk)| chunk));
        }
        let finished_bytes: u64 = self.chunks.iter().map(|chunk| chunk.length()).sum();
        debug_assert!(finished_bytes <= queue.bytes, "each chunk was counted at its submission");
        queue.bytes -= finished_bytes;
        drop(queue);

        for chunk in &self.chunks {
            chunk.complete(match &mut self.result {
                // Copy the chunk's part, because a slice would keep the whole response in memory.
                Ok(rest) => {
                    let length = rest.len().min(chunk.length() as usize);
                    Ok(Bytes::copy_from_slice(&rest.split_to(length)))
                }
                Err(error) => Err(error.clone()),
            });
        }

        self.downloader.start_requests();
    }
}

#[derive(Debug)]
pub(super) struct Downloader {
    store: Arc<dyn ObjectStore>,
    queue: Mutex<Queue>,
    failure: Mutex<Option<Failure>>,
    lost: LostObjects,
}

impl Downloader {
    pub(super) fn new(store: Arc<dyn ObjectStore>, lost: LostObjects) -> Arc<Self> {
        Arc::new(Self { store, queue: Mutex::default(), failure: Mutex::default(), lost })
    }

    /// Returns the last failure that no later request has disproved.
    pub(super) fn last_failure(&self) -> Option<(ObjectError, Instant)> {
        lock(&self.failure).clone().map(|failure| (failure.error, failure.failed_at))
    }

    /// Returns a chunk to wait for if at least `bytes` bytes have not arrived yet.
    pub(super) fn oldest_if_behind(&self, bytes: u64) -> Option<Arc<Chunk>> {
        let queue = lock(&self.queue);
        if queue.bytes >= bytes { queue.running.first().cloned() } else { None }
    }

    /// Downloads chunks of an object. It does not block.
    pub(super) fn submit(self: &Arc<Self>, object: &ObjectRead, chunks: Vec<Arc<Chunk>>) {
        if chunks.is_empty() {
            return;
        }

        let object = Arc::new(object.clone());
        let mut queue = lock(&self.queue);
        for chunk in chunks {
            queue.bytes += chunk.length();
            queue.order.push_back(chunk.key());
            queue.waiting.insert(chunk.key(), (object.clone(), chunk));
        }
        drop(queue);

        self.start_requests();
    }

    fn start_requests(self: &Arc<Self>) {
        loop {
            // A `while let` would hold the lock during `get`, and the callback needs it too.
            let Some(run) = lock(&self.queue).next_request() else { return };
            let ChunkRun { object, range, chunks } = run;
            let request =
                Request { downloader: self.clone(), chunks, result: Err(objects::cancelled()) };
            let done = Box::new(move |result| request.finish(result));
            match object.requester {
                Requester::Query => self.store.get_cached(&object.info, range, done),
                Requester::Copy => self.store.get(&object.info, range, objects::uncached(done)),
            }
        }
    }
}

/// Records and logs a failure, or clears one that a successful request has disproved.
fn note_result(failure: &mut Option<Failure>, id: u64, error: Option<&ObjectError>) {
    let Some(error) = error else {
        failure.take_if(|last| match last.error {
            ObjectError::Unavailable(_) | ObjectError::Denied(_) => true,
            ObjectError::NotFound(_) | ObjectError::WrongKey { .. } => last.object_id == id,
            // Other parts of a corrupt object can be intact.
            ObjectError::Corrupt { .. } => false,
        });
        return;
    };

    if failure.as_ref().is_none_or(|last| last.object_id != id) {
        tracing::error!("failed to read from the object tier: {error}");
    }
    *failure = Some(Failure { object_id: id, error: error.clone(), failed_at: Instant::now() });
}
