//! Lock-free counters and histograms of the WAL writer.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The number of buckets per power of two.
const STEPS: u64 = 8;
/// The number of powers of two. Larger values go into the last bucket.
const POWERS: u64 = 44;
const BUCKETS: usize = (STEPS * (POWERS + 1)) as usize;

/// A logarithmic histogram with a relative error of at most 1/8.
#[derive(Debug)]
pub(crate) struct Histogram {
    buckets: Box<[AtomicU64]>,
    sum: AtomicU64,
}

/// A reading of a [`Histogram`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CumulativeCounts {
    /// The number of values up to the bucket of each requested power of two.
    pub(crate) below: Vec<u64>,
    pub(crate) count: u64,
    pub(crate) sum: u64,
}

impl Default for Histogram {
    fn default() -> Self {
        let buckets = (0..BUCKETS).map(|_| AtomicU64::new(0)).collect();
        Self { buckets, sum: AtomicU64::new(0) }
    }
}

impl Histogram {
    /// Records a value.
    pub(crate) fn record(&self, value: u64) {
        if let Some(bucket) = self.buckets.get(bucket_of(value)) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Records a duration in nanoseconds.
    pub(crate) fn record_time(&self, time: Duration) {
        self.record(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Returns the cumulative count for each of these powers of two, the total count and the sum.
    pub(crate) fn below(&self, powers: Range<u32>) -> CumulativeCounts {
        let mut cumulative = [0; BUCKETS];
        let mut count = 0;
        for (total, bucket) in cumulative.iter_mut().zip(&self.buckets) {
            count += bucket.load(Ordering::Relaxed);
            *total = count;
        }
        let below = powers.map(|power| cumulative[bucket_of(1_u64 << power)]).collect();
        CumulativeCounts { below, count, sum: self.sum.load(Ordering::Relaxed) }
    }
}

/// Returns the bucket of a value. Each value below [`STEPS`] has its own. For the others, the three
/// bits after the highest one select the step within their power of two.
fn bucket_of(value: u64) -> usize {
    let power = u64::from(value.max(1).ilog2());
    let bucket = if power < 3 {
        value
    } else if power < POWERS {
        let step = (value >> (power - 3)) - STEPS;
        (power - 2) * STEPS + step
    } else {
        return BUCKETS - 1;
    };
    usize::try_from(bucket).unwrap_or(BUCKETS).min(BUCKETS - 1)
}

/// The live metrics of the WAL writer.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    /// Bytes per group, including padding.
    pub(crate) group_bytes: Histogram,
    last_group_bytes: AtomicU64,
    /// Writes per group.
    pub(crate) group_writes: Histogram,
    /// Time from the arrival of a group's first write to its completion.
    pub(crate) commits: Histogram,
    /// Duration of WAL fsyncs.
    pub(crate) syncs: Histogram,
    /// Groups written while the previous group was being synced.
    pub(crate) overlapped: AtomicU64,
    /// Groups delayed to include more writes.
    pub(crate) lingered: AtomicU64,
    /// Groups after which data writes were throttled because of the flush backlog.
    pub(crate) paused: AtomicU64,
    /// Syncs that took unusually long.
    pub(crate) slow_syncs: AtomicU64,
    /// Writes rejected because the disk was full.
    pub(crate) rejected_full: AtomicU64,
    /// Writes rejected because the write queue was full.
    pub(crate) rejected_busy: AtomicU64,
}

/// The current size of the write queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueStats {
    /// The number of data writes, including control writes that must not overtake them.
    pub data_writes: usize,
    /// The bytes of data writes that are queued or being committed.
    pub data_bytes: usize,
    /// The number of control writes.
    pub control_writes: usize,
    /// The bytes of control writes that are queued or being committed.
    pub control_bytes: usize,
}

/// A snapshot of the WAL writer's metrics since startup.
#[derive(Clone, Copy, Debug, Default)]
pub struct MetricsSnapshot {
    /// Groups written while the previous group was being synced.
    pub overlapped_groups: u64,
    /// Groups delayed to include more writes.
    pub lingered_groups: u64,
    /// Groups after which data writes were throttled because of the flush backlog.
    pub paused_groups: u64,
    /// Syncs that took unusually long.
    pub slow_syncs: u64,
    /// Writes rejected because the disk was full.
    pub rejected_full: u64,
    /// Writes rejected because the write queue was full.
    pub rejected_busy: u64,
    /// Free segments in the pool.
    pub pool_segments: usize,
    /// The current size of the write queue.
    pub queued: QueueStats,
}

impl Metrics {
    pub(crate) fn count(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn last_group_bytes(&self) -> u64 {
        self.last_group_bytes.load(Ordering::Relaxed)
    }

    /// Records the size of a written group.
    pub(crate) fn record_group(&self, bytes: u64) {
        self.group_bytes.record(bytes);
        self.last_group_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> MetricsSnapshot {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        MetricsSnapshot {
            overlapped_groups: count(&self.overlapped),
            lingered_groups: count(&self.lingered),
            paused_groups: count(&self.paused),
            slow_syncs: count(&self.slow_syncs),
            rejected_full: count(&self.rejected_full),
            rejected_busy: count(&self.rejected_busy),
            ..MetricsSnapshot::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the largest value in a bucket.
    fn end_of(bucket: usize) -> u64 {
        let bucket = bucket as u64;
        if bucket < STEPS {
            return bucket;
        }
        let power = bucket / STEPS + 2;
        let step = bucket % STEPS;
        if power >= POWERS { u64::MAX } else { ((STEPS + step + 1) << (power - 3)) - 1 }
    }

    #[test]
    fn bucket_bound_is_within_an_eighth_of_value() {
        let mut last = 0;
        for power in 0..44 {
            for value in [1_u64 << power, (1 << power) + (1 << power) / 3, (2 << power) - 1] {
                let end = end_of(bucket_of(value));
                assert!(
                    value <= end && end <= value + value / 8,
                    "{value} is in the bucket that ends at {end}"
                );
                assert!(bucket_of(value) >= last);
                last = bucket_of(value);
            }
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
        assert_eq!(end_of(bucket_of(0)), 0);
    }

    #[test]
    fn histogram_reports_cumulative_counts_per_power_of_two() {
        let histogram = Histogram::default();
        for value in [1, 2, 3, 8, 9, 1_000] {
            histogram.record(value);
        }
        let counts = |below| CumulativeCounts { below, count: 6, sum: 1_023 };
        assert_eq!(histogram.below(0..5), counts(vec![1, 2, 3, 4, 5]));
        assert_eq!(histogram.below(9..11), counts(vec![5, 6]));
    }
}
