//! The memory for the stored messages that queues also keep decoded. All queues share one limit.
//!
//! | Use of the limit | What is cached |
//! |---|---|
//! | Below an eighth | Every new message |
//! | Below half | The new messages of queues with consumers |
//! | Below the limit | The messages that a queue reads ahead. Idle and large parts are evicted periodically |
//! | Beyond | Only a loaded message, until its requester has run |

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use model::budget::MemoryAccount;

/// The limit, as a percentage of the memory budget and at most in bytes.
const BUDGET_PERCENT: u64 = 10;
const BYTES_MAX: usize = 32 << 20;

/// The size and the limit of the cache in bytes. Only the holder of the broker's lock changes them.
#[derive(Debug, Default)]
pub(super) struct MessageCache {
    bytes: AtomicUsize,
    limit: AtomicUsize,
}

impl MessageCache {
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    pub(super) fn update_limit(&self, budget: &MemoryAccount) {
        self.limit.store(budget.share(BUDGET_PERCENT, BYTES_MAX), Relaxed);
    }

    /// Returns `true` if a queue can keep a new message.
    pub(super) fn admits(&self, has_consumers: bool) -> bool {
        self.bytes() < self.limit() / if has_consumers { 2 } else { 8 }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    pub(super) fn free_bytes(&self) -> usize {
        self.limit().saturating_sub(self.bytes())
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes() >= self.limit()
    }
}

/// One queue's part of the cache. Dropping it frees that part.
#[derive(Debug, Default)]
pub(super) struct CacheShare {
    pub(super) cache: Arc<MessageCache>,
    bytes: usize,
}

impl CacheShare {
    pub(super) fn of(cache: &Arc<MessageCache>) -> Self {
        Self { cache: cache.clone(), bytes: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn set(&mut self, bytes: usize) {
        debug_assert!(self.cache.bytes() >= self.bytes, "the cache includes every share");
        self.cache.bytes.store(self.cache.bytes() - self.bytes + bytes, Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for CacheShare {
    fn drop(&mut self) {
        self.set(0);
    }
}
