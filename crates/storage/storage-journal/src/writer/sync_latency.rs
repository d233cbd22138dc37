//! Tracks fsync latency, to size the group-commit delay and to detect slow fsyncs.

use std::time::{Duration, Instant};

use crate::metrics::Metrics;

/// The number of recent fsyncs from which the median is computed.
const WINDOW: usize = 32;
/// The number of fsyncs from which the median is used.
const SAMPLES_MIN: usize = 8;
/// From then on, the median is updated once in this many fsyncs.
const UPDATE_PERIOD: usize = 8;
/// The shortest commit delay. A shorter one costs more than it gains.
const COMMIT_DELAY_MIN: Duration = Duration::from_micros(25);
/// The longest commit delay.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(2);
/// An fsync is slow if it takes at least this long and exceeds [`SLOW_SYNC_FACTOR`].
const SLOW_SYNC_MIN: Duration = Duration::from_millis(20);
/// The multiple of the median from which an fsync can count as slow.
const SLOW_SYNC_FACTOR: u32 = 20;
/// The minimum time between two log messages about slow fsyncs.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A sliding window of fsync durations.
#[derive(Debug, Default)]
pub(crate) struct SyncLatency {
    recent: Vec<Duration>,
    next: usize,
    median: Duration,
    last_slow: Option<Instant>,
    logged: Option<Instant>,
}

impl SyncLatency {
    /// Records the duration of an fsync.
    pub(crate) fn record(&mut self, time: Duration, metrics: &Metrics) {
        metrics.syncs.record_time(time);
        self.detect_slow_sync(time, metrics);

        if let Some(place) = self.recent.get_mut(self.next) {
            *place = time;
        } else {
            self.recent.push(time);
        }
        self.next = (self.next + 1) % WINDOW;

        if self.next.is_multiple_of(UPDATE_PERIOD) || self.recent.len() < SAMPLES_MIN {
            let mut sorted = self.recent.clone();
            sorted.sort_unstable();
            self.median = sorted.get(sorted.len() / 2).copied().unwrap_or_default();
        }
    }

    /// Returns how long a group may wait for expected writes: half the median fsync time, within
    /// bounds. A write that misses the group would wait for two fsyncs.
    pub(crate) fn commit_delay(&self) -> Option<Duration> {
        let half = self.median / 2;
        if self.recent.len() < SAMPLES_MIN || half < COMMIT_DELAY_MIN {
            return None;
        }
        Some(half.min(COMMIT_DELAY_MAX))
    }

    /// Counts an fsync that took far longer than the median. Warns at most once per `LOG_INTERVAL`.
    fn detect_slow_sync(&mut self, time: Duration, metrics: &Metrics) {
        let threshold = SLOW_SYNC_MIN.max(self.median * SLOW_SYNC_FACTOR);
        if time < threshold || self.recent.len() < SAMPLES_MIN {
            return;
        }

        Metrics::count(&metrics.slow_syncs);
        let now = Instant::now();
        let since_last = self.last_slow.replace(now).map(|last| now - last);
        if self.logged.is_some_and(|logged| now - logged < LOG_INTERVAL) {
            return;
        }

        self.logged = Some(now);
        let group_bytes = metrics.last_group_bytes();
        tracing::warn!(
            took_ms = time.as_millis(),
            usual_us = self.median.as_micros(),
            group_bytes,
            seconds_since_last = since_last.map(|since| since.as_secs()),
            "WAL fsync took unusually long"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_delay_and_slow_sync_threshold_follow_median() {
        let metrics = Metrics::default();
        let mut latency = SyncLatency::default();
        let slow = |metrics: &Metrics| metrics.read().slow_syncs;
        for _ in 0..100 {
            latency.record(Duration::from_millis(1), &metrics);
        }
        assert_eq!(latency.commit_delay(), Some(Duration::from_micros(500)));
        latency.record(Duration::from_millis(19), &metrics);
        assert_eq!(slow(&metrics), 0);
        latency.record(Duration::from_millis(21), &metrics);
        assert_eq!(slow(&metrics), 1);
        for _ in 0..100 {
            latency.record(Duration::from_millis(5), &metrics);
        }
        assert_eq!(latency.commit_delay(), Some(COMMIT_DELAY_MAX));
        latency.record(Duration::from_millis(99), &metrics);
        assert_eq!(slow(&metrics), 1, "the threshold is twenty times the median");
        latency.record(Duration::from_millis(101), &metrics);
        assert_eq!(slow(&metrics), 2);
        let syncs = metrics.syncs.below(0..1).count;
        assert_eq!(syncs, 204);
    }
}
