//! What the engine measures, as figures and distributions of the contract.

use storage::{HistogramSnapshot, Metric};

use crate::meters::{Histogram, Metrics, QueueStats};

/// Nanoseconds of a second.
const SECOND: f64 = 1e9;

/// Figures of the lane: what waits before it, what it met, and how many free segments it has.
pub(crate) fn writer_metrics(metrics: &Metrics, queued: &QueueStats, pool: usize) -> Vec<Metric> {
    let snapshot = metrics.read();
    let metric = |name, help, value: u64| Metric { name, help, value: value as f64 };
    vec![
        metric("queued_data_writes", "Writes with data that wait.", queued.data_writes as u64),
        metric(
            "queued_data_bytes",
            "Bytes of writes with data that wait.",
            queued.data_bytes as u64,
        ),
        metric(
            "queued_control_writes",
            "Writes that only free and wait.",
            queued.control_writes as u64,
        ),
        metric(
            "queued_control_bytes",
            "Bytes of writes that only free and wait.",
            queued.control_bytes as u64,
        ),
        metric(
            "overlapped_groups_total",
            "Groups that were written while the one before was synced.",
            snapshot.overlapped_groups,
        ),
        metric(
            "lingered_groups_total",
            "Groups that waited for more writes because syncs are slow.",
            snapshot.lingered_groups,
        ),
        metric("pool_segments", "Free segments.", pool as u64),
        metric("slow_syncs_total", "Syncs that took unusually long.", snapshot.slow_syncs),
        metric(
            "refused_full_total",
            "Writes refused because the disk is full.",
            snapshot.rejected_full,
        ),
        metric(
            "refused_busy_total",
            "Writes refused because too much waits.",
            snapshot.rejected_busy,
        ),
    ]
}

/// How the lane's groups are distributed.
pub(crate) fn histograms(metrics: &Metrics) -> Vec<HistogramSnapshot> {
    let of =
        |histogram: &Histogram, name, help, (data_file, powers): (f64, std::ops::Range<u32>)| {
            let (below, count, sum) = histogram.below(powers.clone());
            let ends = powers.map(|power| (1_u64 << power) as f64 / data_file);
            let buckets = ends.zip(below).collect();
            HistogramSnapshot { name, help, buckets, count, sum: sum as f64 / data_file }
        };
    vec![
        of(
            &metrics.commits,
            "commit_seconds",
            "From the arrival of a group's first write to its completion.",
            (SECOND, 14..34),
        ),
        of(&metrics.syncs, "sync_seconds", "Syncs of groups.", (SECOND, 14..34)),
        of(
            &metrics.group_bytes,
            "commit_bytes",
            "Bytes of each group, padding included.",
            (1.0, 12..24),
        ),
        of(&metrics.group_writes, "commit_writes", "Writes of each group.", (1.0, 0..14)),
    ]
}
