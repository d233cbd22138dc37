//! The state operations with which a replica takes over the state of another one (ADR 168).
//!
//! A [missing](Extent::is_missing) extent stands for records that only other replicas have. It
//! keeps the offsets, counts and sizes of its log as they are there.

use std::ops::Range;

use hashbrown::HashMap;

use super::log::Log;
use super::offset_set::block_of;
use super::{Extent, Location, RowKey, State};
use crate::engine::{LogId, Offset};
use crate::ranges;

/// The maximum size of an extent that describes batches in the WAL.
const UNFLUSHED_BYTES_MAX: u32 = 64 << 20;

/// The extents whose records a replica has yet to download.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AbsentExtents {
    /// The number of missing extents.
    pub missing: u64,
    /// Their size in bytes, before compression.
    pub missing_bytes: u64,
    /// The number of evicted extents that [await a refill](Extent::awaits_refill).
    pub awaiting_refill: u64,
}

/// The handling of the extents that the sender of a state has evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SenderEvictions {
    /// They are missing, until the receiver has found that it can read their objects.
    Check,
    /// They stay evicted.
    Trust,
}

impl<P: Location> Log<P> {
    /// Returns `true` if every offset of a range is trimmed or deleted.
    fn hides_all(&self, gap: Range<Offset>) -> bool {
        let start = gap.start.max(self.row.first);
        self.row.dropped
            || start >= gap.end
            || self.extra().deleted.count(start, gap.end - 1) == gap.end - start
    }

    /// Describes the batches in the WAL as extents in the file [`Extent::UNFLUSHED`].
    fn unflushed_extents(&self) -> Vec<Extent> {
        let mut extents: Vec<Extent> = Vec::new();
        for batch in self.index.from(0) {
            let bytes = u32::try_from(batch.location.bytes()).expect("a batch is below 4 GiB");
            let stored_bytes = bytes.min(batch.location.stored_bytes() as u32);
            if let Some(extent) = extents.last_mut()
                && extent.bytes < UNFLUSHED_BYTES_MAX
                && self.hides_all(extent.last + 1..batch.base)
            {
                extent.last = batch.last;
                extent.bytes += bytes;
                extent.compressed_bytes += stored_bytes;
                extent.max_timestamp_ms = extent.max_timestamp_ms.max(batch.max_timestamp_ms);
                extent.appended_ms = extent.appended_ms.max(batch.appended_ms);
                continue;
            }

            extents.push(Extent {
                base: batch.base,
                last: batch.last,
                file: Extent::UNFLUSHED,
                section: (0, 0),
                bytes,
                compressed_bytes: stored_bytes,
                max_timestamp_ms: batch.max_timestamp_ms,
                appended_ms: batch.appended_ms,
            });
        }
        extents
    }
}

/// Returns the offsets that ascending extents span.
pub fn spanned(extents: impl IntoIterator<Item = Extent>) -> Vec<Range<Offset>> {
    let mut offsets = Vec::new();
    extents.into_iter().for_each(|extent| ranges::add(&mut offsets, extent.offsets()));
    offsets
}

/// Turns the extents of another replica into missing ones.
///
/// Those that share a file there get the same place in the order of the transfer, so that they
/// share a file here too. Retention then frees whole files, as it does on the sender.
pub fn mark_missing(logs: &mut [(LogId, Vec<Extent>)], evictions: SenderEvictions) {
    let mut newest_in_file = HashMap::<u64, i64>::new();
    for extent in logs.iter().flat_map(|(_, extents)| extents).filter(|it| it.is_local()) {
        let newest_ms = newest_in_file.entry(extent.file).or_insert(extent.appended_ms);
        *newest_ms = extent.appended_ms.max(*newest_ms);
    }

    for extent in logs.iter_mut().flat_map(|(_, extents)| extents) {
        if extent.is_evicted() && evictions == SenderEvictions::Trust {
            *extent = extent.evicted();
        } else if !extent.is_missing() {
            let newest_ms = newest_in_file.get(&extent.file).unwrap_or(&extent.appended_ms);
            *extent = extent.missing(*newest_ms);
        }
    }
}

impl<P: Location> State<P> {
    /// Counts the extents whose records have yet to be downloaded. This call is cheap.
    pub fn absent_extents(&self) -> AbsentExtents {
        self.absent
    }

    /// Returns the extents that pass a test, ordered by log and offset. This visits all logs.
    pub fn extents_where(&self, test: impl Fn(&Extent) -> bool) -> Vec<(LogId, Extent)> {
        let all = self.logs.iter().flat_map(|log| log.extents().map(|found| (log.row.log, found)));
        let mut found: Vec<_> = all.filter(|(_, extent)| test(extent)).collect();
        found.sort_unstable_by_key(|(log, extent)| (*log, extent.base));
        found
    }

    /// Describes the batches in the WAL as extents in the file [`Extent::UNFLUSHED`], for each log
    /// that has any. This visits all logs.
    pub fn unflushed_extents(&self) -> HashMap<LogId, Vec<Extent>> {
        let all = self.logs.iter().map(|log| (log.row.log, log.unflushed_extents()));
        all.filter(|(_, extents)| !extents.is_empty()).collect()
    }

    /// Replaces the index of a log whose checkpoint row comes from another replica.
    ///
    /// `expected` are the extents of that replica after [`mark_missing`], and `held` are those of
    /// this one. Both ascend. The parts of `expected` that are not held remain in the index.
    pub fn rebuild_index(&mut self, id: LogId, expected: &[Extent], held: &[Extent]) {
        let Some(log) = self.logs.get_mut(id) else { return };
        debug_assert!(log.index.from(0).next().is_none(), "a received state has no WAL batch");
        debug_assert!(held.last().is_none_or(|extent| extent.last < log.row.next));

        let held_offsets = spanned(held.iter().copied());
        let lacking = expected.iter().flat_map(|extent| extent.parts_outside(&held_offsets));
        let mut extents: Vec<_> = lacking.chain(held.iter().copied()).collect();
        extents.sort_unstable_by_key(|extent| extent.base);

        // The sender has no record at these offsets. Most were deleted, but an offset that never
        // had a record can be marked on one replica only, and would now count as a record.
        let unexpected = ranges::subtract(&held_offsets, &spanned(expected.iter().copied()));
        for offsets in ranges::from(&unexpected, log.row.first) {
            if !log.hides_all(offsets.clone()) {
                log.extra_mut().deleted.add(offsets.start..=offsets.end - 1);
                let blocks = block_of(offsets.start)..=block_of(offsets.end - 1);
                self.dirty.extend(blocks.map(|block| RowKey::Deleted(id, block)));
            }
        }

        let of_sender: Vec<_> = log.extents().collect();
        log.index.remove_extents(|_| true);
        extents.iter().for_each(|extent| log.index.add_extent(*extent));
        log.bytes = log.indexed_bytes();
        log.visible_bytes = log.bytes_between(log.row.first, Offset::MAX);
        debug_assert!(
            log.row.dropped || log.visible == log.live_in(&(log.row.first..Offset::MAX)),
            "the number of visible records does not depend on the files"
        );

        self.on_extents_changed(id, of_sender.last().copied(), &of_sender, &extents);
        self.free_unneeded(id, 0, Offset::MAX);
        self.remove_if_dropped(id);
    }

    /// Replaces a range of the missing or evicted extents of a log. The offsets of the range that
    /// `replacement` does not span must have no live record.
    ///
    /// Returns `false` without an effect if the range has no such extent, or has local records.
    pub fn replace_absent(
        &mut self,
        id: LogId,
        offsets: &Range<Offset>,
        replacement: Option<Extent>,
    ) -> bool {
        let Some(log) = self.logs.get_mut(id) else { return false };
        let overlapping = log.index.extents_from(offsets.start);
        let replaced: Vec<_> = overlapping.take_while(|it| it.base < offsets.end).collect();
        let is_in_wal =
            log.index.from(offsets.start).next().is_some_and(|it| it.base < offsets.end);
        if replaced.is_empty() || replaced.iter().any(Extent::is_local) || is_in_wal {
            return false;
        }

        let range = std::slice::from_ref(offsets);
        let remaining = replaced.iter().flat_map(|extent| extent.parts_outside(range));
        let added: Vec<_> = remaining.chain(replacement).collect();
        let old_last = log.index.last_extent();
        for extent in &replaced {
            log.remove_extent(extent);
        }
        added.iter().for_each(|extent| log.add_extent(*extent));

        self.on_extents_changed(id, old_last, &replaced, &added);
        // Records can have died after they were written, and then need an erasure.
        if let Some(extent) = replacement.filter(Extent::is_local) {
            self.note_dead(id, extent.base, extent.last + 1);
        }
        // The range is wider, because a remaining part can be dead too.
        self.free_unneeded(id, offsets.start.saturating_sub(1), offsets.end.saturating_add(1));
        self.remove_if_dropped(id);
        true
    }

    /// Counts an extent that has been added to the index.
    pub(super) fn count_extent(&mut self, extent: &Extent) {
        self.usage.extents += 1;
        if extent.is_local() {
            *self.files.entry(extent.file).or_default() += 1;
        } else if extent.is_missing() {
            self.absent.missing += 1;
            self.absent.missing_bytes += u64::from(extent.bytes);
        } else if extent.awaits_refill() {
            self.absent.awaiting_refill += 1;
        }
    }

    /// Reverses [`Self::count_extent`], and notes a file that has lost its last extent.
    pub(super) fn uncount_extent(&mut self, extent: &Extent) {
        self.usage.extents -= 1;
        if extent.is_missing() {
            self.absent.missing -= 1;
            self.absent.missing_bytes -= u64::from(extent.bytes);
        } else if extent.awaits_refill() {
            self.absent.awaiting_refill -= 1;
        }

        self.touched_files.insert(extent.file);
        if let Some(count) = self.files.get_mut(&extent.file) {
            *count -= 1;
            if *count == 0 {
                self.files.remove(&extent.file);
                self.touched_files.remove(&extent.file);
                self.dead_files.push(extent.file);
            }
        }
    }
}
