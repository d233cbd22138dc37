//! How long syncs take: what to wait for before one, and what is unusual.

use std::time::{Duration, Instant};

use crate::meters::Metrics;

/// Syncs that are remembered.
const WINDOW: usize = 32;
/// Waiting for more writes before a sync takes at least so long, or it costs more than it brings.
const COMMIT_DELAY_MIN: Duration = Duration::from_micros(25);
/// And never longer than this.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(2);
/// A sync is never unusual below this.
const SLOW_SYNC_MIN: Duration = Duration::from_millis(20);
/// Nor below so many times the median.
const SLOW_SYNC_FACTOR: u32 = 20;
/// Unusual syncs are logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct SyncLatency {
    recent: Vec<Duration>,
    next: usize,
    median: Duration,
    last_slow: Option<Instant>,
    logged: Option<Instant>,
}

impl SyncLatency {
    /// Takes note of a sync.
    pub(crate) fn record(&mut self, time: Duration, metrics: &Metrics, zeroing: bool) {
        metrics.syncs.record_time(time);
        self.detect_slow_sync(time, metrics, zeroing);
        if let Some(place) = self.recent.get_mut(self.next) {
            *place = time;
        } else {
            self.recent.push(time);
        }
        self.next = (self.next + 1) % WINDOW;
        if self.next.is_multiple_of(8) || self.recent.len() < 8 {
            let mut sorted = self.recent.clone();
            sorted.sort_unstable();
            self.median = sorted.get(sorted.len() / 2).copied().unwrap_or_default();
        }
    }

    /// How long it pays to wait for writes that are expected before the next sync: they would have
    /// to wait for it to end, and then for one of their own.
    pub(crate) fn commit_delay(&self) -> Option<Duration> {
        let half = self.median / 2;
        (self.recent.len() >= 8 && half >= COMMIT_DELAY_MIN).then(|| half.min(COMMIT_DELAY_MAX))
    }

    fn detect_slow_sync(&mut self, time: Duration, metrics: &Metrics, zeroing: bool) {
        if time < SLOW_SYNC_MIN.max(self.median * SLOW_SYNC_FACTOR) || self.recent.len() < 8 {
            return;
        }
        Metrics::count(&metrics.slow_syncs);
        let now = Instant::now();
        let since_last = self.last_slow.replace(now).map(|last| now - last);
        if self.logged.is_some_and(|logged| now - logged < LOG_INTERVAL) {
            return;
        }
        self.logged = Some(now);
        let flushing = metrics.flushing.load(std::sync::atomic::Ordering::Relaxed);
        let group_bytes = metrics.last_group_bytes();
        tracing::warn!(
            took_ms = time.as_millis(),
            usual_us = self.median.as_micros(),
            group_bytes,
            zeroing,
            flushing,
            seconds_since_last = since_last.map(|since| since.as_secs()),
            "a sync of the journal took unusually long"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_follows_the_median_and_a_sync_is_unusual_beside_it() {
        let metrics = Metrics::default();
        let mut latency = SyncLatency::default();
        let slow = |metrics: &Metrics| metrics.read().slow_syncs;
        for _ in 0..100 {
            latency.record(Duration::from_millis(1), &metrics, false);
        }
        assert_eq!(latency.commit_delay(), Some(Duration::from_micros(500)));
        latency.record(Duration::from_millis(19), &metrics, false);
        assert_eq!(slow(&metrics), 0);
        latency.record(Duration::from_millis(21), &metrics, false);
        assert_eq!(slow(&metrics), 1);
        for _ in 0..100 {
            latency.record(Duration::from_millis(5), &metrics, false);
        }
        assert_eq!(latency.commit_delay(), Some(COMMIT_DELAY_MAX));
        latency.record(Duration::from_millis(99), &metrics, false);
        assert_eq!(slow(&metrics), 1, "twenty times what is usual");
        latency.record(Duration::from_millis(101), &metrics, false);
        assert_eq!(slow(&metrics), 2);
        assert_eq!(metrics.read().sync_ns.count, 204);
    }
}
