//! The kernel's knowledge of bucket streams, whose writes can wait for an upload (ADR 176).
//!
//! The engine decides which writes wait. Later writes that touch other logs and rows overtake them,
//! so the kernel ends the wait wherever it relies on the order of such writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use broker_api::{BucketSupport, Durability, RequestError};
use catalog::Stream;
use model::budget::{MemoryAccount, MemoryClass};
use storage::{Engine, LogId, PayloadRoute, WriteBatch, WriteMode};

use crate::context::tables::{DEFAULT_STREAM, SPOOL};

/// The size of a tenant's writes in flight beyond which their producers are suspended. The engine
/// counts no more than this as a backlog by default.
const IN_FLIGHT_BYTES_MAX: u64 = 32 << 20;
/// The same limit as a percentage of the tenant's memory quota.
const IN_FLIGHT_SHARE: u64 = 12;
/// The backlog of the engine that suspends these producers too, because several tenants share it. It is
/// above the size of one staged object, and below that at which the workers stop reading all sockets.
const BACKLOG_BYTES_MAX: u64 = 12 << 20;
const _: () = assert!(BACKLOG_BYTES_MAX < storage::WAITING_BACKLOG_BYTES_MAX);
/// A payload is in memory for its delivery, and once more in its staged object.
const PAYLOAD_COPIES: u64 = 2;

/// The bucket streams of one tenant on one shard.
#[derive(Debug)]
pub(crate) struct BucketStreams {
    support: BucketSupport,
    account: Arc<MemoryAccount>,
    /// `true` once the tenant has had a bucket stream on this leader.
    is_used: AtomicBool,
    /// `true` once a handover or a shutdown has begun.
    is_stopping: AtomicBool,
    in_flight_bytes: AtomicU64,
}

impl BucketStreams {
    pub(crate) fn new(support: BucketSupport, account: Arc<MemoryAccount>) -> Self {
        Self {
            support,
            account,
            is_used: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            in_flight_bytes: AtomicU64::new(0),
        }
    }

    /// Checks that a stream with this durability can become a bucket stream.
    pub(crate) fn check(&self, durability: Durability) -> Result<(), RequestError> {
        if self.support == BucketSupport::Unavailable {
            Err(RequestError::InvalidRecord(
                "a bucket stream needs an object tier; set tier.url, which requires the storage \
                 engine \"journal\"",
            ))
        } else if durability == Durability::Memory {
            Err(RequestError::InvalidRecord(
                "a stream in memory cannot be a bucket stream; create it with another durability",
            ))
        } else {
            Ok(())
        }
    }

    /// Notes a stream whose logs get their policy. Returns its id for the engine if it is a bucket
    /// stream.
    pub(super) fn register(&self, stream: &Stream) -> Option<u64> {
        if !stream.retention.is_bucket_stream && !self.is_forced_on(stream) {
            return None;
        }
        self.is_used.store(true, Ordering::SeqCst);

        // The id is random, so half of it tells the streams of a tenant apart.
        stream.id.first_chunk().copied().map(u64::from_le_bytes)
    }

    fn is_forced_on(&self, stream: &Stream) -> bool {
        let has_messages =
            !stream.internal || stream.name == DEFAULT_STREAM || stream.name == SPOOL;
        self.support == BucketSupport::Forced
            && has_messages
            && stream.durability != Durability::Memory
    }

    /// Returns `false` if no write of the tenant can wait for an upload.
    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// Returns `true` if a log on this shard belongs to a bucket stream.
    pub(crate) fn has_log(&self, engine: &dyn Engine, log: LogId) -> bool {
        self.is_used() && engine.retention(log).is_some_and(|it| it.bucket_stream.is_some())
    }

    /// Returns the routes that the payloads of a log on this shard have taken, with their bytes.
    pub(crate) fn routes(&self, engine: &dyn Engine, log: LogId) -> Vec<(PayloadRoute, u64)> {
        if !self.is_used() {
            return Vec::new();
        }
        let routed = engine.routed_bytes(log);
        let routes = PayloadRoute::ALL.into_iter().map(|route| (route, routed.of(route)));
        routes.filter(|(_, bytes)| *bytes > 0).collect()
    }

    /// Lets all waiting writes continue with their payloads, so that no later write overtakes them.
    pub(crate) fn end_waits(&self, engine: &dyn Engine) {
        if self.is_used() {
            let barrier = WriteBatch { ops: Vec::new(), mode: WriteMode::Durable };
            // The submitter of each waiting write handles a failure.
            engine.submit(barrier, Box::new(drop));
        }
    }

    /// Ends the wait of the present writes, and makes [`Self::is_stopping`] ask for that of later ones.
    pub(crate) fn stop(&self, engine: &dyn Engine) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.end_waits(engine);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    /// Charges a write to the tenant until [`Self::release`]. Returns `true` if its producers must
    /// be suspended meanwhile.
    pub(crate) fn charge(&self, engine: &dyn Engine, bytes: u64) -> bool {
        self.account.adjust(MemoryClass::Inbound, 0, PAYLOAD_COPIES * bytes);
        let in_flight = self.in_flight_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let limit = IN_FLIGHT_BYTES_MAX.min(self.account.quota() / 100 * IN_FLIGHT_SHARE);
        in_flight > limit || engine.pending_bytes() > BACKLOG_BYTES_MAX
    }

    pub(crate) fn release(&self, bytes: u64) {
        let before = self.in_flight_bytes.fetch_sub(bytes, Ordering::Relaxed);
        debug_assert!(bytes <= before, "each write is released once");
        self.account.adjust(MemoryClass::Inbound, PAYLOAD_COPIES * bytes, 0);
    }
}
