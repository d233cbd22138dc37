//! Lets one request read many logs from an object store without waiting for it (ADR 115).
//!
//! Inside [`Downloads::collect`], a read that needs the store starts its downloads and fails with
//! [`ReadError::NotResident`](crate::ReadError::NotResident). The caller continues with its other
//! logs, and repeats the reads when the downloads have ended.

use std::any::Any;
use std::cell::RefCell;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

thread_local! {
    static CURRENT: RefCell<Option<Downloads>> = const { RefCell::new(None) };
}

/// The downloads that some reads need. Dropping the last clone cancels the callback, while the
/// downloads continue.
#[derive(Clone)]
pub struct Downloads(Arc<Mutex<Progress>>);

#[derive(Default)]
struct Progress {
    remaining_bytes: usize,
    running: usize,
    buffers: Vec<Arc<dyn Any + Send + Sync>>,
    callback: Option<Box<dyn FnOnce() + Send>>,
}

impl Downloads {
    /// Runs `work`, whose reads start downloads until they have spent `max_bytes`.
    pub fn collect<T>(max_bytes: usize, work: impl FnOnce() -> T) -> (T, Self) {
        let progress = Progress { remaining_bytes: max_bytes, ..Progress::default() };
        let downloads = Self(Arc::new(Mutex::new(progress)));
        let outer = CURRENT.replace(Some(downloads.clone()));
        let result = work();
        CURRENT.set(outer);
        (result, downloads)
    }

    /// Returns the downloads that the current thread collects. Returns `None` if its reads wait.
    pub fn current() -> Option<Self> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Returns the number of bytes that still fit the reply.
    pub fn remaining_bytes(&self) -> usize {
        self.progress().remaining_bytes
    }

    /// Counts bytes that were read, or that will be read after their download.
    pub fn spend(&self, bytes: usize) {
        let mut progress = self.progress();
        // The budget can be exceeded, because a read returns whole batches.
        progress.remaining_bytes = progress.remaining_bytes.saturating_sub(bytes);
    }

    /// Returns `true` if no read has needed a download.
    pub fn is_empty(&self) -> bool {
        self.progress().buffers.is_empty()
    }

    /// Adds a download, which ends when the guard is dropped. The reference to its buffer is kept,
    /// so that the cache does not evict the buffer before the reads are repeated.
    pub fn add(&self, buffer: Arc<dyn Any + Send + Sync>) -> DownloadGuard {
        let mut progress = self.progress();
        progress.running += 1;
        progress.buffers.push(buffer);
        DownloadGuard(Arc::downgrade(&self.0))
    }

    /// Calls `callback` on any thread as soon as no download is running.
    pub fn on_complete(&self, callback: impl FnOnce() + Send + 'static) {
        self.progress().callback = Some(Box::new(callback));
        self.notify();
    }

    fn notify(&self) {
        let mut progress = self.progress();
        if progress.running == 0
            && let Some(callback) = progress.callback.take()
        {
            drop(progress);
            callback();
        }
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

model::opaque_debug!(Downloads);

/// Counts one of the [`Downloads`] as running until it is dropped.
#[derive(Debug)]
pub struct DownloadGuard(Weak<Mutex<Progress>>);

impl DownloadGuard {
    /// Returns `true` while the request that needs the download exists.
    pub fn is_awaited(&self) -> bool {
        self.0.strong_count() > 0
    }
}

impl Drop for DownloadGuard {
    fn drop(&mut self) {
        if let Some(downloads) = self.0.upgrade().map(Downloads) {
            let mut progress = downloads.progress();
            debug_assert!(progress.running > 0, "each guard counts as a running download");
            progress.running -= 1;
            drop(progress);

            downloads.notify();
        }
    }
}
