//! Limits the copy rate of flushes and merges, to leave disk bandwidth for commits.
//!
//! A regular flush is also *spread*: while writes are being committed, it copies at twice their rate,
//! and so ends halfway to the next flush. It syncs its file in small portions, because a commit waits
//! for whatever the disk is writing.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::fs::vfs::SYNC_BYTES;
use crate::read_state::ReadState;

/// The rate limit without a configured one, which applies only while commits are delayed.
const RATE_UNDER_PRESSURE: u64 = 256 << 20;
/// The bytes that a spread flush can copy for each byte that is written to the WAL.
const SPREAD_FACTOR: u64 = 2;
/// The lowest rate of a spread flush, in bytes per second. Other maintenance waits for the flush.
const SPREAD_RATE_MIN: u64 = 16 << 20;
/// A spread flush syncs about this many times per second, unless that would sync less than
/// [`SPREAD_PORTION_MIN`] or more than [`SYNC_BYTES`] at once.
const SPREAD_SYNCS_PER_SECOND: u64 = 200;
const SPREAD_PORTION_MIN: u64 = 128 << 10;
/// The interval at which a waiting flush checks whether it can continue.
const SPREAD_CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// The urgency of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// The copy is spread, unless something begins to wait for it.
    Spread,
    /// The copy is as fast as the rate limit allows.
    Fast,
}

/// The progress of a spread flush.
#[derive(Debug)]
struct Spread {
    started: Instant,
    /// The bytes that had been written to the WAL at the start.
    wal_bytes_before: u64,
    copied: u64,
    /// The bytes that were copied at the last sync.
    synced: u64,
    /// The bytes between two syncs.
    portion: u64,
}

impl Spread {
    fn new(started: Instant, wal_bytes: u64) -> Self {
        let portion = SPREAD_PORTION_MIN;
        Self { started, wal_bytes_before: wal_bytes, copied: 0, synced: 0, portion }
    }

    /// Returns the bytes that the flush may have copied by now.
    fn allowance(&self, now: Instant, wal_bytes: u64) -> u64 {
        let elapsed = now.saturating_duration_since(self.started);
        let least = (SPREAD_RATE_MIN as f64 * elapsed.as_secs_f64()) as u64;
        least.max((wal_bytes - self.wal_bytes_before) * SPREAD_FACTOR)
    }

    /// Counts a sync, and fits the next portion to the rate that the flush may have.
    fn on_sync(&mut self, now: Instant, wal_bytes: u64) {
        let elapsed = now.saturating_duration_since(self.started).max(SPREAD_CHECK_INTERVAL);
        let rate = (self.allowance(now, wal_bytes) as f64 / elapsed.as_secs_f64()) as u64;
        self.portion = (rate / SPREAD_SYNCS_PER_SECOND).clamp(SPREAD_PORTION_MIN, SYNC_BYTES);
        self.synced = self.copied;
    }
}

/// The rate limiter for one flush or merge.
pub(crate) struct CopyThrottle {
    bytes_per_second: u64,
    read_state: Arc<ReadState>,
    since: Instant,
    bytes: u64,
    spread: Option<Spread>,
}

impl CopyThrottle {
    /// Creates a limiter. A rate of 0 means no fixed limit.
    pub(crate) fn new(
        bytes_per_second: u64,
        urgency: Urgency,
        read_state: &Arc<ReadState>,
    ) -> Self {
        let since = Instant::now();
        let wal_bytes = read_state.counters.written_bytes.load(Ordering::Relaxed);
        let spread = (urgency == Urgency::Spread).then(|| Spread::new(since, wal_bytes));
        Self { bytes_per_second, read_state: read_state.clone(), since, bytes: 0, spread }
    }

    /// Like [`Self::take`], and also waits while a spread flush is ahead of the WAL. Returns `true`
    /// if the caller must now sync what it has copied.
    pub(crate) fn take_for_flush(&mut self, bytes: usize) -> bool {
        self.take(bytes);
        let Some(spread) = &mut self.spread else { return false };
        spread.copied += bytes as u64;
        if spread.copied - spread.synced < spread.portion {
            return false;
        }

        let read_state = &*self.read_state;
        let wal_bytes = || read_state.counters.written_bytes.load(Ordering::Relaxed);
        while should_spread(read_state) {
            let now = Instant::now();
            if spread.copied <= spread.allowance(now, wal_bytes()) {
                spread.on_sync(now, wal_bytes());
                return true;
            }
            std::thread::sleep(SPREAD_CHECK_INTERVAL);
        }

        // What is copied at full speed must not make the flush wait when commits resume.
        *spread = Spread::new(Instant::now(), wal_bytes());
        false
    }

    /// Accounts for copied bytes and sleeps if the rate was exceeded. A configured rate always
    /// applies. Without one (0), the copy is slowed only while it delays commits.
    pub(crate) fn take(&mut self, bytes: usize) {
        let is_fixed = self.bytes_per_second > 0;
        let base_rate = if is_fixed { self.bytes_per_second } else { RATE_UNDER_PRESSURE };
        self.bytes += bytes as u64;

        // Sleep after about 10 ms of work, and never during shutdown.
        let portion = (base_rate / 100).clamp(64 << 10, 1 << 20);
        if self.bytes < portion || self.read_state.maintenance_signal.is_stopped() {
            return;
        }

        let has_pending_writes = self.read_state.counters.pending_bytes.load(Ordering::Relaxed) > 0;
        let rate = match self.read_state.flush_backlog() {
            0 if has_pending_writes => base_rate / 2,
            0 => base_rate,
            // Writers are being throttled, so each segment of the backlog doubles the rate.
            backlog => base_rate.saturating_mul(1 << backlog.min(16)),
        };

        let target_duration = Duration::from_secs_f64(self.bytes as f64 / rate.max(1) as f64);
        let delays_commits = self.read_state.io_budget.note_background();
        if delays_commits || is_fixed {
            std::thread::sleep(target_duration.saturating_sub(self.since.elapsed()));
        }
        self.since = Instant::now();
        self.bytes = 0;
    }
}

/// Returns `true` while writes are being committed, and nothing waits for the end of the flush.
fn should_spread(read_state: &ReadState) -> bool {
    let is_awaited = read_state.flush_backlog() > 0
        || read_state.maintenance_signal.is_stopped()
        || !read_state.checkpoint_requests().is_empty()
        || read_state.catch_up.requests().iter().any(crate::catch_up::Request::is_awaited);
    !is_awaited && read_state.io_budget.is_committing()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn spread_flush_follows_the_wal_and_has_a_lowest_rate() {
        let start = Instant::now();
        let spread = Spread::new(start, 1 << 30);
        assert_eq!(spread.allowance(start + SECOND, (1 << 30) + (100 << 20)), 200 << 20);
        assert_eq!(spread.allowance(start + 2 * SECOND, 1 << 30), 2 * SPREAD_RATE_MIN);
    }

    #[test]
    fn portions_grow_with_the_write_rate() {
        let portion_at = |wal_bytes_per_second| {
            let start = Instant::now();
            let mut spread = Spread::new(start, 0);
            spread.on_sync(start + SECOND, wal_bytes_per_second);
            spread.portion
        };
        assert_eq!(portion_at(12_000_000), SPREAD_PORTION_MIN);
        assert_eq!(portion_at(100 << 20), 1 << 20);
        assert_eq!(portion_at(1 << 30), SYNC_BYTES);
    }
}
