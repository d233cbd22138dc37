//! Converts the writer's metrics to the types of the engine interface.

use storage::{HistogramSnapshot, Metric};

use crate::metrics::{CumulativeCounts, Histogram, Metrics, QueueStats};

/// The unit and the buckets in which a histogram is reported.
struct Scale {
    /// The recorded value that is reported as 1.
    unit: f64,
    /// The powers of two, in recorded values, at which the buckets end.
    powers: std::ops::Range<u32>,
}

/// Durations are recorded in nanoseconds.
const SECONDS: Scale = Scale { unit: 1e9, powers: 14..34 };
const BYTES: Scale = Scale { unit: 1.0, powers: 12..24 };
const WRITES: Scale = Scale { unit: 1.0, powers: 0..14 };

/// Returns the gauges and counters of the WAL writer, its queue and the segment pool.
pub(crate) fn writer_metrics(metrics: &Metrics, queued: &QueueStats, pool: usize) -> Vec<Metric> {
    let snapshot = metrics.read();
    let metric = |name, help, value: u64| Metric { name, help, value: value as f64 };

    vec![
        metric(
            "queued_data_writes",
            "Number of data writes in the write queue.",
            queued.data_writes as u64,
        ),
        metric(
            "queued_data_bytes",
            "Bytes of data writes that are queued or being committed.",
            queued.data_bytes as u64,
        ),
        metric(
            "queued_control_writes",
            "Number of control writes (writes that only free space) in the write queue.",
            queued.control_writes as u64,
        ),
        metric(
            "queued_control_bytes",
            "Bytes of control writes that are queued or being committed.",
            queued.control_bytes as u64,
        ),
        metric(
            "overlapped_groups_total",
            "Commit groups written while the previous group was being synced.",
            snapshot.overlapped_groups,
        ),
        metric(
            "lingered_groups_total",
            "Commit groups delayed to include more writes.",
            snapshot.lingered_groups,
        ),
        metric("pool_segments", "Number of free preallocated WAL segments.", pool as u64),
        metric(
            "slow_syncs_total",
            "WAL fsync calls that took unusually long.",
            snapshot.slow_syncs,
        ),
        metric(
            "rejected_full_total",
            "Writes rejected because the disk was full.",
            snapshot.rejected_full,
        ),
        metric(
            "rejected_busy_total",
            "Writes rejected because the write queue was full.",
            snapshot.rejected_busy,
        ),
    ]
}

/// Returns the histograms of group latency and size.
pub(crate) fn histograms(metrics: &Metrics) -> Vec<HistogramSnapshot> {
    vec![
        snapshot_of(
            &metrics.commits,
            "commit_seconds",
            "Time from the arrival of a commit group's first write to its completion.",
            SECONDS,
        ),
        snapshot_of(&metrics.syncs, "sync_seconds", "Duration of WAL fsync calls.", SECONDS),
        snapshot_of(
            &metrics.group_bytes,
            "commit_bytes",
            "Bytes per commit group, including padding.",
            BYTES,
        ),
        snapshot_of(&metrics.group_writes, "commit_writes", "Writes per commit group.", WRITES),
    ]
}

fn snapshot_of(
    histogram: &Histogram,
    name: &'static str,
    help: &'static str,
    Scale { unit, powers }: Scale,
) -> HistogramSnapshot {
    let CumulativeCounts { below, count, sum } = histogram.below(powers.clone());
    let ends = powers.map(|power| (1_u64 << power) as f64 / unit);
    let buckets = ends.zip(below).collect();
    HistogramSnapshot { name, help, buckets, count, sum: sum as f64 / unit }
}
