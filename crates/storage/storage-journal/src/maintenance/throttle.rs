//! Limits the copy rate of flushes and merges, to leave disk bandwidth for commits.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::read_state::ReadState;

/// The rate limit without a configured one, which applies only while commits are delayed.
const RATE_UNDER_PRESSURE: u64 = 256 << 20;

/// The rate limiter for one flush or merge.
pub(crate) struct CopyThrottle {
    bytes_per_second: u64,
    read_state: Arc<ReadState>,
    since: Instant,
    bytes: u64,
}

impl CopyThrottle {
    /// Creates a limiter. A rate of 0 means no fixed limit.
    pub(crate) fn new(bytes_per_second: u64, read_state: &Arc<ReadState>) -> Self {
        Self { bytes_per_second, read_state: read_state.clone(), since: Instant::now(), bytes: 0 }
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
