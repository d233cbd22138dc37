//! The types of bucket streams, whose payloads go to the object tier before their commit (ADR 176).
//!
//! The engine uploads the batches of several writes as one *staged object*. Its log then stores a
//! [placeholder](crate::batch::Placeholder) in place of each batch, which no reader ever sees.

use std::any::Any;
use std::time::Duration;

use bytes::Bytes;

/// The most that the writes which wait for the bucket add to
/// [`Engine::pending_bytes`](crate::Engine::pending_bytes). Further writes are replicated.
pub const WAITING_BACKLOG_BYTES_MAX: u64 = 14 << 20;

/// The place of a batch in a staged object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StagedBatch {
    /// The id of the object.
    pub object: u64,
    /// The length of the object in bytes.
    pub object_length: u32,
    /// The position of the batch in the object.
    pub position: u32,
    /// The length of the batch in bytes.
    pub length: u32,
    /// The checksum in the header of the batch, which tells it from any other.
    pub crc: u32,
}

/// The place of consecutive records in a staged object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StagedRecords {
    /// Their batch. The single records of several appends share one.
    pub batch: StagedBatch,
    /// The index of the first record in that batch.
    pub first_record: u32,
}

/// The way that the payload of an append to a bucket stream has taken. All but the first are the
/// reasons for which it was replicated instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub enum PayloadRoute {
    /// It was uploaded, and the log has a placeholder.
    Staged,
    /// The stream has so little traffic that an upload would cost more than it saves.
    Quiet,
    /// Its batch is too small for a placeholder to save much.
    SmallBatch,
    /// A write that must not wait for the bucket depends on it.
    Conflict,
    /// The store has failed or is too slow.
    SlowStore,
    /// Too many staged objects have yet to be replaced by packs, or one of its log is lost.
    Backlog,
    /// The waiting writes have reached their memory limit.
    Memory,
}

impl PayloadRoute {
    /// All routes, in the order of their declaration.
    pub const ALL: [Self; 7] = [
        Self::Staged,
        Self::Quiet,
        Self::SmallBatch,
        Self::Conflict,
        Self::SlowStore,
        Self::Backlog,
        Self::Memory,
    ];

    /// Returns the name of the route in metrics and in the admin API.
    pub fn label(self) -> &'static str {
        match self {
            Self::Staged => "staged",
            Self::Quiet => "quiet",
            Self::SmallBatch => "small_batch",
            Self::Conflict => "conflict",
            Self::SlowStore => "slow_store",
            Self::Backlog => "backlog",
            Self::Memory => "memory",
        }
    }
}

/// The payload bytes that have taken each [`PayloadRoute`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoutedBytes([u64; PayloadRoute::ALL.len()]);

impl RoutedBytes {
    /// Returns the bytes of one route.
    pub fn of(&self, route: PayloadRoute) -> u64 {
        self.0[route as usize]
    }

    /// Adds bytes to one route.
    pub fn add(&mut self, route: PayloadRoute, bytes: u64) {
        self.0[route as usize] += bytes;
    }
}

/// Paces the test uploads during an outage of the store, on a leader and on a producer's node.
#[derive(Clone, Copy, Debug)]
pub struct OutageBackoff {
    retry_interval: Duration,
    failures: u32,
}

impl OutageBackoff {
    /// The content of a test upload.
    pub const TEST_CONTENT: Bytes = Bytes::from_static(b"test");
    /// The longest pause, in retry intervals.
    const INTERVALS_MAX: u32 = 8;

    /// Creates the state for a store that works. `retry_interval` is the first pause.
    pub fn new(retry_interval: Duration) -> Self {
        Self { retry_interval, failures: 0 }
    }

    /// Counts a failure, and returns the time until the next test.
    pub fn next_pause(&mut self) -> Duration {
        let intervals = 2_u32.saturating_pow(self.failures).min(Self::INTERVALS_MAX);
        self.failures = self.failures.saturating_add(1);
        self.retry_interval * intervals
    }

    /// Notes that an object with real batches has arrived in time. A test does not count, because a
    /// store can pass it and still be too slow for those.
    pub fn on_success(&mut self) {
        self.failures = 0;
    }

    /// Returns the number of failures since the last success.
    pub fn failures(&self) -> u32 {
        self.failures
    }
}

/// The right of another node to upload staged objects for a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectLease {
    /// The id of each object, and its name in the store. Each can be used once.
    pub objects: Vec<(u64, String)>,
    /// The time from now within which the leader downloads them. Later it deletes them instead.
    pub duration: Duration,
}

/// A staged object that another node has uploaded, and the leader has downloaded.
///
/// While this value exists, an append whose batch is a slice of `content` needs no further upload.
pub struct DownloadedObject {
    /// The whole object.
    pub content: Bytes,
    /// The registration in the engine, which ends when it is dropped.
    pub registration: Box<dyn Any + Send + Sync>,
}

model::opaque_debug!(DownloadedObject);

/// Receives the result of [`Engine::download_staged`](crate::Engine::download_staged) on any thread.
/// The error describes the failure for an operator.
pub type DownloadCallback = Box<dyn FnOnce(Result<DownloadedObject, String>) + Send>;
