//! Estimates the memory used by the state. The counters are updated incrementally, so the estimate
//! is cheap.

use super::{Location, State};
use crate::engine::Metric;

/// The approximate overhead of each kind of entry in bytes, including map slots, names and
/// allocator overhead.
const LOG: u64 = 200;
const EXTENT: u64 = 56;
const CURSOR: u64 = 240;
const ROW: u64 = 160;
const REF: u64 = 100;
const SUBJECT: u64 = 140;
const PRODUCER: u64 = 360;
const DEDUP_ID: u64 = 80;

/// The number of entries of each kind in the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MemoryUsage {
    /// The number of table rows, and the total bytes of their keys and values.
    pub(super) rows: (u64, u64),
    /// Queue references.
    pub(super) refs: u64,
    /// Subjects on the heap. Inline subjects are not counted.
    pub(super) subjects: u64,
    /// Producer states.
    pub(super) producers: u64,
    /// Deduplication ids.
    pub(super) dedup_ids: u64,
    /// Extents in data files.
    pub(super) extents: u64,
}

impl MemoryUsage {
    /// Counts an added row.
    pub(super) fn add_row(&mut self, key: usize, value: usize) {
        self.rows.0 += 1;
        self.rows.1 += (key + value) as u64;
    }

    /// Counts a removed row.
    pub(super) fn remove_row(&mut self, key: usize, value: usize) {
        self.rows.0 -= 1;
        self.rows.1 -= (key + value) as u64;
    }
}

/// Updates `sum` for a term that changed from `before` to `after`.
pub(super) fn adjust(sum: &mut u64, before: usize, after: usize) {
    *sum = (*sum + after as u64) - before as u64;
}

impl<P: Location> State<P> {
    /// Estimates the memory used by the state in bytes, excluding the bytes of batches.
    pub fn memory_bytes(&self) -> u64 {
        let MemoryUsage { rows, refs, subjects, producers, dedup_ids: dedup, extents } = self.usage;
        self.logs.len() as u64 * LOG
            + self.cursors.len() as u64 * CURSOR
            + rows.0 * ROW
            + rows.1
            + refs * REF
            + subjects * SUBJECT
            + producers * PRODUCER
            + dedup * DEDUP_ID
            + extents * EXTENT
    }

    /// Recomputes the counters from scratch, for debug assertions.
    pub(super) fn recount_usage(&self) -> MemoryUsage {
        let mut usage = MemoryUsage { extents: self.usage.extents, ..MemoryUsage::default() };
        for (key, row) in self.tables.values().flatten() {
            usage.add_row(key.len(), row.value.len());
        }
        for log in self.logs.iter() {
            let extra = log.extra();
            usage.refs += extra.refs.len() as u64;
            usage.subjects += log.subjects.heap_subjects() as u64;
            usage.producers += extra.producers.len() as u64;
            usage.dedup_ids += extra.dedup.seen.len() as u64;
        }
        usage
    }
}

/// Returns the metric for the estimated memory usage of the engine state.
pub fn memory_metric(bytes: u64) -> Metric {
    #[expect(clippy::cast_precision_loss, reason = "a metric does not need full precision")]
    let value = bytes as f64;
    Metric {
        name: "state_memory_bytes",
        help: "Estimated memory used by logs, rows, cursors and queue references.",
        value,
    }
}
