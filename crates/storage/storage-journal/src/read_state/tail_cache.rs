//! The cache of the newest batches, which serves consumers at the end of a log.
//!
//! Many logs are never read while they are written, because connected subscribers get their messages
//! from memory. The cache stops admitting the batches of such a log until its next read, which saves
//! memory and a copy on the WAL writer (ADR 132).

use std::collections::VecDeque;

use bytes::Bytes;
use hashbrown::HashMap;
use storage::{LogId, Offset};

use crate::files::cache::CacheStats;

/// The memory overhead per entry.
const ENTRY_BYTES: usize = 128;
/// The number of counters for unread bytes. Logs that share a counter count as one log.
const UNREAD_COUNTERS: usize = 256;

/// A FIFO cache of batches, by log and base offset.
#[derive(Debug)]
pub(super) struct TailCache {
    limit: usize,
    pub(super) bytes: usize,
    batches: HashMap<(LogId, Offset), Bytes>,
    order: VecDeque<(LogId, Offset)>,
    /// The bytes that were admitted since the last read of a log.
    unread_bytes: [usize; UNREAD_COUNTERS],
    pub(super) stats: CacheStats,
}

impl TailCache {
    pub(super) fn new(limit: usize) -> Self {
        let batches = HashMap::new();
        let order = VecDeque::new();
        let stats = CacheStats::default();
        Self { limit, bytes: 0, batches, order, unread_bytes: [0; UNREAD_COUNTERS], stats }
    }

    pub(super) fn get(&mut self, key: (LogId, Offset)) -> Option<Bytes> {
        self.unread_bytes[counter_of(key.0)] = 0;
        let found = self.batches.get(&key).cloned();
        match found {
            Some(_) => self.stats.hits += 1,
            None => self.stats.misses += 1,
        }
        found
    }

    /// Returns `true` if a batch of `length` bytes should be inserted. A log gets a quarter of the
    /// cache between two reads.
    pub(super) fn admit(&mut self, log: LogId, length: usize) -> bool {
        let unread = &mut self.unread_bytes[counter_of(log)];
        let total = *unread + length + ENTRY_BYTES;
        let fits = total <= self.limit / 4;
        if fits {
            *unread = total;
        }
        fits
    }

    /// Inserts a batch that was admitted.
    pub(super) fn insert(&mut self, key: (LogId, Offset), bytes: Bytes) {
        let cost = bytes.len() + ENTRY_BYTES;
        while self.bytes + cost > self.limit {
            let Some(oldest) = self.order.pop_front() else {
                debug_assert!(false, "an admitted batch fits into the empty cache");
                break;
            };
            if let Some(evicted) = self.batches.remove(&oldest) {
                self.bytes -= evicted.len() + ENTRY_BYTES;
            }
        }

        if self.batches.insert(key, bytes).is_none() {
            self.bytes += cost;
            self.order.push_back(key);
        }
        debug_assert_eq!(self.order.len(), self.batches.len(), "each batch is queued once");
    }
}

/// Returns `true` if a batch is large enough to keep the buffer of its group in memory.
pub(super) fn is_large(batch_bytes: usize, group_bytes: usize) -> bool {
    batch_bytes >= (8 << 10).max(group_bytes / 8)
}

/// Returns `true` if the large batches fill most of their group, so that the cache keeps the group's
/// buffer instead of copies of them.
pub(crate) fn shares_buffer(lengths: impl Iterator<Item = usize>, group_bytes: usize) -> bool {
    lengths.filter(|length| is_large(*length, group_bytes)).sum::<usize>() > group_bytes / 4 * 3
}

fn counter_of(log: LogId) -> usize {
    usize::try_from(log.0 % UNREAD_COUNTERS as u64).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_stays_within_limit_and_evicts_oldest() {
        let mut cache = TailCache::new(10 * (100 + ENTRY_BYTES));
        for base in 0..50 {
            cache.insert((LogId(1), base), Bytes::from(vec![0; 100]));
            assert!(cache.bytes <= cache.limit);
        }
        assert_eq!(cache.batches.len(), 10);
        assert!(cache.get((LogId(1), 40)).is_some() && cache.get((LogId(1), 39)).is_none());
        assert!(!cache.admit(LogId(2), 10_000), "an oversized batch is not cached");
    }

    #[test]
    fn buffer_is_shared_only_if_a_few_large_batches_fill_it() {
        let shares =
            |count, length, group| shares_buffer(std::iter::repeat_n(length, count), group);
        assert!(shares(5, 16_000, 81_000));
        assert!(!shares(3, 16_000, 81_000), "the cache would not count much of the buffer");
        assert!(!shares(50, 16_000, 810_000), "the reader of one batch would retain too much");
        assert!(!shares(1, 4_000, 4_100), "the padding would double the memory");
    }

    #[test]
    fn unread_log_is_admitted_again_after_a_read() {
        let mut cache = TailCache::new(40 * (100 + ENTRY_BYTES));
        for attempt in 0..50 {
            assert_eq!(cache.admit(LogId(1), 100), attempt < 10);
        }
        assert!(cache.admit(LogId(2), 100));
        assert!(cache.get((LogId(1), 49)).is_none());
        assert!(cache.admit(LogId(1), 100));
    }
}
