//! The interface to the object store of a node, and the settings and the counters of its uploads.

use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;

/// Makes a worker poll its router soon. Any thread can call it, and it must not block.
pub type WakeWorker = Arc<dyn Fn() + Send + Sync>;

/// Receives the result of [`UploadStore::put`] on any thread. The error is meant for an operator.
pub type UploadCallback = Box<dyn FnOnce(Result<(), String>) + Send>;

/// The store of the object tier. Workers call it, so no method may block or take long.
pub trait UploadStore: Debug + Send + Sync {
    /// Returns the id of the key that encrypts new objects, or `None` if they are not encrypted.
    fn key_id(&self) -> Option<u32>;

    /// Stores an object whose content is these batches, one after the other.
    fn put(&self, name: &str, batches: Vec<Bytes>, done: UploadCallback);

    /// Tries to delete an object, which need not exist.
    fn delete(&self, name: &str);
}

/// The settings of a node's uploads.
#[derive(Clone, Copy, Debug)]
pub struct UploadOptions {
    /// The time for which batches are collected for one object.
    pub delay: Duration,
    /// The size at which an object is uploaded without further delay.
    pub object_bytes: usize,
    /// The time after the start of an upload by which the leader must have downloaded the object.
    pub timeout: Duration,
    /// The traffic for one shard that the quietest streams send directly.
    pub quiet_bytes_per_second: u64,
    /// A smaller batch is sent directly, because the leader would replicate it anyway.
    pub batch_bytes_min: usize,
}

/// The way of a batch for a bucket stream to its leader on another node. All but the first are the
/// reasons for which it was sent directly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UploadRoute {
    /// This node has uploaded it, and the leader has downloaded it.
    Uploaded,
    /// The stream has so little traffic here that an upload would cost more than it saves.
    Quiet,
    /// The batch is too small for a placeholder.
    SmallBatch,
    /// The leader has granted no lease: not yet, or because it stages nothing at the moment.
    NoLease,
    /// An upload or a download has failed or was too slow.
    SlowStore,
    /// Its connection has closed, or the leader is handing its shard over.
    Interrupted,
}

impl UploadRoute {
    /// All routes, in the order of their declaration.
    pub const ALL: [Self; 6] = [
        Self::Uploaded,
        Self::Quiet,
        Self::SmallBatch,
        Self::NoLease,
        Self::SlowStore,
        Self::Interrupted,
    ];

    /// Returns the name of the route in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Uploaded => "uploaded",
            Self::Quiet => "quiet",
            Self::SmallBatch => "small_batch",
            Self::NoLease => "no_lease",
            Self::SlowStore => "slow_store",
            Self::Interrupted => "interrupted",
        }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
