//! Estimates the memory used by the state. The counters are updated incrementally, so the estimate
//! is cheap.

use bytes::Bytes;
use hashbrown::HashMap;

use super::table::{TableRows, row_bytes};
use super::{Location, State};
use crate::engine::{IndexMemory, LogId, Metric, StoredCursor};
use crate::namespace::{tenant_of_log, tenant_of_row};

/// The approximate overhead of each kind of entry in bytes, including map slots, names and
/// allocator overhead.
const LOG: u64 = 200;
const EXTENT: u64 = 56;
const CURSOR: u64 = 240;
pub(super) const SUBJECT: u64 = 76;
const PRODUCER: u64 = 384;
const DEDUP_ID: u64 = 80;

/// The bytes of a subject's name that count as one more subject.
pub(super) const SUBJECT_NAME_BYTES: usize = 32;
/// The savings of key compression that stay counted, as a margin for the keys of changed rows.
const MARGIN_BYTES: u64 = 4 << 20;

/// The kinds of entries that belong to a log.
#[derive(Clone, Copy, Debug)]
pub(super) enum EntryKind {
    Cursor,
    /// A byte of queue references or reference counts.
    Ref,
    /// A subject on the heap. Inline subjects are not counted.
    Subject,
    Producer,
    DedupId,
    /// A byte of the index of record sizes.
    Size,
    /// A byte of the index of removal watches.
    Watch,
}

/// The entries of one tenant, or of all tenants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct EntryCounts {
    /// The estimated memory of the table rows.
    row_bytes: u64,
    /// The number of entries of each [`EntryKind`].
    entries: [u64; 7],
}

impl EntryCounts {
    fn memory(&self) -> IndexMemory {
        let [cursors, refs, subjects, producers, dedup_ids, sizes, watches] = self.entries;
        IndexMemory {
            rows: self.row_bytes + cursors * CURSOR,
            subjects: subjects * SUBJECT,
            other: refs + sizes + watches + producers * PRODUCER + dedup_ids * DEDUP_ID,
            volatile: 0,
        }
    }
}

/// The number of entries of each kind in the state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MemoryUsage {
    total: EntryCounts,
    /// The entries of tenant 0, which need no lookup.
    first: EntryCounts,
    /// The other tenants that have any entries.
    others: HashMap<u32, EntryCounts>,
    /// Extents in data files.
    pub(super) extents: u64,
}

impl MemoryUsage {
    /// Returns the number of entries of a kind over all tenants.
    pub(super) fn total(&self, kind: EntryKind) -> u64 {
        self.total.entries[kind as usize]
    }

    /// Records that the number of a log's entries of a kind changed from `before` to `after`.
    pub(super) fn adjust(&mut self, log: LogId, kind: EntryKind, before: usize, after: usize) {
        if before != after {
            self.update(tenant_of_log(log), |counts| {
                let count = &mut counts.entries[kind as usize];
                debug_assert!(
                    *count + after as u64 >= before as u64,
                    "removed entries were counted"
                );
                *count = (*count + after as u64) - before as u64;
            });
        }
    }

    /// Counts an added row whose value has `value` bytes.
    pub(super) fn add_row(&mut self, table: &str, key: &[u8], value: usize) {
        let bytes = row_bytes(key.len(), value);
        self.update(tenant_of_row(table, key), |counts| counts.row_bytes += bytes);
    }

    /// Counts a removed row whose value had `value` bytes.
    pub(super) fn remove_row(&mut self, table: &str, key: &[u8], value: usize) {
        let bytes = row_bytes(key.len(), value);
        self.update(tenant_of_row(table, key), |counts| counts.row_bytes -= bytes);
    }

    fn update(&mut self, tenant: u32, change: impl Fn(&mut EntryCounts)) {
        change(&mut self.total);
        if tenant == 0 {
            change(&mut self.first);
            return;
        }

        let counts = self.others.entry(tenant).or_default();
        change(counts);
        if *counts == EntryCounts::default() {
            self.others.remove(&tenant);
        }
    }
}

impl<P: Location> State<P> {
    /// Estimates the memory used by the state in bytes, excluding the bytes of batches.
    pub fn memory_bytes(&self) -> u64 {
        let IndexMemory { rows, subjects, other, .. } = self.usage.total.memory();
        rows - self.saved_bytes() + subjects + other + self.shared_bytes()
    }

    /// Returns a copy of a memory log's batch, which counts as [`IndexMemory::volatile`] until it is
    /// dropped.
    pub fn charge_volatile(&self, log: LogId, batch: &[u8]) -> Bytes {
        self.volatile.charge(log, batch)
    }

    /// Estimates one tenant's part of [`State::memory_bytes`], and the batches of its memory logs.
    pub fn index_memory(&self, tenant: u32) -> IndexMemory {
        let volatile = self.volatile.tenant_bytes(tenant);
        if tenant != 0 {
            let memory = self.usage.others.get(&tenant).map(EntryCounts::memory);
            return IndexMemory { volatile, ..memory.unwrap_or_default() };
        }

        let memory = self.usage.first.memory();
        let rows = memory.rows - self.saved_bytes();
        let other = memory.other + self.shared_bytes();
        IndexMemory { rows, other, volatile, ..memory }
    }

    /// Returns the memory that the compression of row keys saves. Tenants share the pages, so it is
    /// credited to tenant 0, whose quota is the whole budget.
    fn saved_bytes(&self) -> u64 {
        let limit = self.usage.first.row_bytes / 2;
        if limit < MARGIN_BYTES {
            return 0;
        }
        let saved: u64 = self.tables.values().map(TableRows::saved_bytes).sum();
        saved.saturating_sub(MARGIN_BYTES).min(limit)
    }

    /// Returns the memory that is not counted per tenant.
    fn shared_bytes(&self) -> u64 {
        self.logs.len() as u64 * LOG + self.usage.extents * EXTENT
    }

    /// Recomputes the counters from scratch, for debug assertions.
    pub(super) fn recount_usage(&self) -> MemoryUsage {
        let mut usage = MemoryUsage { extents: self.usage.extents, ..MemoryUsage::default() };
        for (table, rows) in &self.tables {
            for (key, value) in rows.scan(&[]) {
                usage.add_row(table, &key, value.len());
            }
        }

        for StoredCursor { log, .. } in self.cursors.scan(&[]) {
            usage.adjust(log, EntryKind::Cursor, 0, 1);
        }
        for (log, watches) in &self.watches {
            usage.adjust(*log, EntryKind::Watch, 0, watches.memory());
        }

        for (id, log) in self.logs.ids().filter_map(|id| Some((id, self.logs.get(id)?))) {
            let extra = log.extra();
            usage.adjust(id, EntryKind::Ref, 0, extra.reference_bytes());
            usage.adjust(id, EntryKind::Subject, 0, log.subjects.heap_subjects());
            usage.adjust(id, EntryKind::Producer, 0, extra.producers.len());
            usage.adjust(id, EntryKind::DedupId, 0, extra.dedup.seen.len());
            usage.adjust(id, EntryKind::Size, 0, log.sizes().memory());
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
