//! The state operations that a disk engine needs for its object tier (ADR 69).
//!
//! An evicted extent stays in the index without a file, so that offsets, counts and sizes do not
//! depend on the tier that holds the records.

use std::collections::BTreeMap;
use std::ops::Range;

use super::log::Log;
use super::memory_usage::EntryKind;
use super::{DeletedOffsets, Extent, Location, State};
use crate::engine::{LogId, Offset, StoredBytes, SubjectOffsets};
use crate::namespace::tenant_of_log;

/// Adjacent evicted extents are joined up to this size, which keeps the index short.
const JOINED_BYTES_MAX: u32 = 64 << 20;

impl<P: Location> State<P> {
    /// Returns the first extent of a log that ends at or after `from`.
    pub fn extent_from(&self, id: LogId, from: Offset) -> Option<Extent> {
        self.logs.get(id)?.extent_from(from)
    }

    /// Detaches an extent from its data file. It has no effect if the extent is not in the index.
    pub fn evict(&mut self, id: LogId, extent: &Extent) {
        if self.extent_in(id, extent.file, extent.base) != Some(*extent) {
            return;
        }

        let mut evicted = extent.evicted();
        let previous = self.logs.get(id).and_then(|log| log.index.extent_below(extent.base));
        self.remove_extent(id, extent);

        // Joining adjacent evicted extents keeps the index short.
        if let Some(previous) = previous
            && previous.is_evicted()
            && !previous.awaits_refill()
            && previous.last + 1 == extent.base
            && previous.bytes.saturating_add(extent.bytes) <= JOINED_BYTES_MAX
        {
            self.remove_extent(id, &previous);
            evicted.base = previous.base;
            evicted.bytes += previous.bytes;
            evicted.max_timestamp_ms = evicted.max_timestamp_ms.max(previous.max_timestamp_ms);
            evicted.appended_ms = evicted.appended_ms.max(previous.appended_ms);
        }
        self.add_extent(id, evicted);
    }

    /// Applies [`Mutation::Adopt`](super::mutation::Mutation::Adopt).
    pub(super) fn adopt(&mut self, id: LogId, extent: Extent, found: &SubjectOffsets) {
        // Mutations are idempotent, so a log that is gone or has these offsets stays unchanged.
        let Some(log) = self.logs.get_mut(id).filter(|log| log.row.next <= extent.base) else {
            return;
        };
        log.row.next = extent.last + 1;
        log.visible += log.row.next - extent.base;

        let before = log.subjects.heap_subjects();
        for (subject, offsets) in &found.subjects {
            let slot = log.subjects.slot_for(subject);
            if log.subjects.get(slot).is_some_and(|slot| slot.last.is_none()) {
                log.subjects.set_first(slot, found.range.start);
            }
            if log.subjects.set_last(slot, offsets.last().copied()) {
                self.dirty.mark_subject(id, subject.as_bytes());
            }
        }
        self.usage.adjust(id, EntryKind::Subject, before, log.subjects.heap_subjects());
        self.add_extent(id, extent);
    }

    /// Returns the offsets of a log that a search must skip.
    pub fn hidden_offsets(&self, id: LogId) -> DeletedOffsets {
        self.logs.get(id).map(Log::hidden_from_search).unwrap_or_default()
    }

    /// Returns the number of visible records in a range.
    pub fn visible_in(&self, id: LogId, range: Range<Offset>) -> u64 {
        let Some(log) = self.logs.get(id).filter(|log| !log.row.dropped) else { return 0 };
        let range = range.start.max(log.row.first)..range.end;
        if range.is_empty() { 0 } else { log.live_in(&range) }
    }

    /// Counts the visible or pinned records in `base..=last`, which need not be the range of an
    /// extent. The result is 0 only if there are none.
    pub fn live_in(&self, id: LogId, base: Offset, last: Offset) -> u64 {
        let Some(log) = self.logs.get(id) else { return 0 };
        if !log.is_needed(base, last) {
            return 0;
        }

        let end = last.saturating_add(1);
        let first = if log.row.dropped { end } else { log.row.first.clamp(base, end) };
        let deleted = if first < end { log.extra().deleted.count(first, last) } else { 0 };
        let expired = first - base + deleted;
        let pinned = expired - log.dead_in(base, end);
        self.visible_in(id, base..end) + pinned
    }

    /// Returns the size of all batches of a log, in any tier.
    pub fn log_bytes(&self, id: LogId) -> u64 {
        self.logs.get(id).map_or(0, |log| log.bytes)
    }

    /// Returns the local bytes of each tenant. See [`crate::Engine::stored_bytes`].
    pub fn stored_bytes(&self) -> BTreeMap<u32, StoredBytes> {
        let mut tenants = BTreeMap::<u32, StoredBytes>::new();
        for log in self.logs.iter().filter(|log| log.bytes > 0) {
            let of_log = local_sizes(log);
            let stored = tenants.entry(tenant_of_log(log.row.log)).or_default();
            stored.local += of_log.local;
            stored.local_compressed += of_log.local_compressed;
        }
        tenants
    }

    /// See [`crate::Engine::local_bytes`].
    pub fn local_bytes(&self, id: LogId) -> u64 {
        self.logs.get(id).map_or(0, |log| local_sizes(log).local_compressed)
    }

    /// See [`crate::Engine::compressed_share`].
    pub fn compressed_share(&self, id: LogId) -> f64 {
        let Some(log) = self.logs.get(id) else { return 1.0 };
        let stored = local_sizes(log);
        stored.local_compressed.max(1) as f64 / stored.local.max(1) as f64
    }
}

/// Returns the sizes of a log on the disk.
fn local_sizes<P: Location>(log: &Log<P>) -> StoredBytes {
    let mut local = log.bytes;
    if log.extra().policy.bucket_stream.is_some() {
        let locations = log.index.from(0).map(|batch| batch.location);
        local = local.saturating_sub(locations.map(|it| it.bytes() - it.stored_bytes()).sum());
    }

    let mut saved = 0;
    for extent in log.extents() {
        if !extent.is_local() {
            local = local.saturating_sub(extent.bytes.into());
        } else {
            saved += u64::from(extent.bytes.saturating_sub(extent.compressed_bytes));
        }
    }
    StoredBytes { local, local_compressed: local.saturating_sub(saved), ..StoredBytes::default() }
}
