//! The in-memory state of one log: its batch index, its visible range and its pins.
//!
//! ```text
//!  offsets    |-- expired, pinned --|first --- visible --- next|lease
//!             |-- extents in data files --|-- batches in the WAL --|
//! ```
//!
//! An extent or batch stays in the index while one of its records is visible, is referenced by a
//! queue, or is at or above a cursor's floor and not unpinned.
//!
//! Deleted and unpinned offsets are kept in bitmaps beside the index. Offsets between batches have
//! no records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use model::intern::Interner;

use super::Location;
use super::batch_index::{BatchIndex, BatchView};
use super::dedup::DedupWindow;
use super::mutation::{BatchMeta, LogRow};
use super::offset_set::OffsetSet;
use super::producers::ProducerState;
use super::references::{ReferenceCounts, References};
use super::size_index::{NO_SIZES, SizeIndex};
use super::subjects::{Column, SubjectTable};
use super::transactions::Transactions;
use super::wal_batches::WalBatch;
use crate::engine::{Bounds, LogId, Offset, RetentionPolicy, Subjects, WriteMode};
pub use crate::extent::Extent;
use crate::log_part::{EvictedRecords, LogPart};
use crate::transaction::Isolation;

/// Maximum number of producers tracked per log. Beyond it, the least recently active are evicted.
const PRODUCERS_MAX: usize = 4096;
/// The per-log producer limit while the total over all logs exceeds its budget.
const PRODUCERS_MAX_OVER_BUDGET: usize = 64;

/// Maximum number of offsets of one gap that are marked as deleted.
pub(super) const MARKED_GAP_MAX: u64 = 1 << 16;

/// The result of looking up a batch in the index.
#[derive(Clone, Debug)]
pub struct LocatedBatch<P> {
    /// Offset of its first record.
    pub base: Offset,
    /// Offset of its last record.
    pub last: Offset,
    /// The highest timestamp.
    pub max_timestamp_ms: i64,
    /// The location of its bytes.
    pub location: P,
    /// The subjects of its records.
    pub subjects: Subjects,
}

/// A snapshot of the trimmed and deleted offsets of a log.
#[derive(Clone, Debug, Default)]
pub struct DeletedOffsets {
    /// The log start offset. All lower offsets are trimmed.
    pub first: Offset,
    deleted: OffsetSet,
    /// The markers and aborted records that the reader must not see.
    pub(super) excluded: OffsetSet,
    /// The last stable offset, if an open transaction limits the reader.
    pub(super) stable_limit: Option<Offset>,
}

impl DeletedOffsets {
    /// Returns `true` if the record was deleted individually, or is hidden by a transaction.
    pub fn is_deleted(&self, offset: Offset) -> bool {
        self.deleted.contains(offset) || self.is_uncommitted(offset)
    }

    /// Returns `true` if the record is excluded or not yet stable.
    pub(super) fn is_uncommitted(&self, offset: Offset) -> bool {
        self.excluded.contains(offset) || self.is_unstable(offset)
    }

    pub(super) fn is_unstable(&self, offset: Offset) -> bool {
        self.stable_limit.is_some_and(|limit| offset >= limit)
    }

    /// Also hides the offsets outside a range, and shows the open transactions in it.
    #[must_use]
    pub fn within(&self, range: Range<Offset>) -> Self {
        Self { first: self.first.max(range.start), stable_limit: Some(range.end), ..self.clone() }
    }

    /// Creates a part of the log that has no batches.
    pub fn evicted_part(&self, offsets: Range<Offset>, all: EvictedRecords) -> LogPart {
        LogPart {
            first: self.first,
            batches: Vec::new(),
            evicted: Some(all),
            deleted: self.deleted.encode(offsets.clone()),
            excluded: self.excluded.encode(offsets.clone()),
            offsets,
            state: None,
        }
    }

    /// Returns the deleted offsets alone.
    pub(super) fn deleted(&self) -> &OffsetSet {
        &self.deleted
    }

    /// Returns `true` if the record was trimmed or deleted.
    pub fn hides(&self, offset: Offset) -> bool {
        offset < self.first || self.is_deleted(offset)
    }

    /// Returns `true` if [`Self::is_deleted`] holds for any record in `base..=last`.
    pub fn any_deleted(&self, base: Offset, last: Offset) -> bool {
        let has_any = |set: &OffsetSet| set.next(base).is_some_and(|next| next <= last);
        has_any(&self.deleted) || has_any(&self.excluded) || self.is_unstable(last)
    }
}

/// Whether the counters of a log already include a batch that is added to its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchAccounting {
    New,
    InCheckpoint,
}

#[derive(Debug)]
pub(super) struct Log<P> {
    pub(super) row: Row,
    pub(super) index: BatchIndex<P>,
    pub(super) subjects: SubjectTable,
    /// The number of visible records. This and the two sizes are reduced with saturation, because
    /// the repair of a damaged directory can leave them too low until `reconcile` recounts them.
    pub(super) visible: u64,
    pub(super) visible_bytes: u64,
    /// The total size of all indexed batches, visible or pinned.
    pub(super) bytes: u64,
    /// Logs share this value only while it contains nothing but their policy.
    extra: Option<Arc<Extra>>,
}

/// A [`LogRow`] and its status flags in one struct, to avoid padding.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) log: LogId,
    pub(super) first: Offset,
    pub(super) next: Offset,
    pub(super) lease: Offset,
    pub(super) mode: WriteMode,
    pub(super) dropped: bool,
    pub(super) status: RowStatus,
    /// `true` if the row has changed since the last checkpoint.
    pub(super) dirty: bool,
    /// The [`crate::epochs::tag`] of the last epoch, or 0 if it began before the loaded checkpoint.
    pub(super) epoch_tag: u32,
}

/// The completeness of a log's row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowStatus {
    /// Replay has seen mutations of the log, but not its row.
    Partial,
    /// The row is complete.
    Complete,
    /// The row is complete, but the log resumed at the end of its lease and no mutation records
    /// that yet.
    OffsetGap,
}

impl Row {
    fn of(row: &LogRow, status: RowStatus) -> Self {
        let LogRow { log, mode, first, next, lease, dropped } = *row;
        Self { log, first, next, lease, mode, dropped, status, dirty: false, epoch_tag: 0 }
    }
}

/// State that few logs need. It is allocated on first use.
#[derive(Debug, Default)]
pub(super) struct Extra {
    /// The unsettled references, if the log is a queue.
    pub(super) refs: References,
    /// The number of queue references to each record of this log.
    pub(super) ref_counts: ReferenceCounts,
    pub(super) producers: HashMap<i64, ProducerState>,
    /// The floors of the log's cursors, with the number of cursors at each.
    floors: BTreeMap<Offset, u32>,
    pub(super) deleted: OffsetSet,
    /// Records above a cursor floor that cursors do not pin.
    pub(super) unpinned: OffsetSet,
    pub(super) policy: RetentionPolicy,
    /// Records from this offset on count toward the per-subject limit.
    pub(super) counted_from: Offset,
    pub(super) dedup: DedupWindow,
    /// The positions of the log's cursors, if its policy asks for this index.
    pub(super) readers: BTreeSet<Reader>,
    pub(super) transactions: Option<Box<Transactions>>,
    /// Present only if the log has a byte limit and records.
    pub(super) sizes: Option<Box<SizeIndex>>,
}

impl Extra {
    /// Estimates the memory of the log's references, and of the counts of references to it.
    pub(super) fn reference_bytes(&self) -> usize {
        self.refs.bytes() + self.ref_counts.bytes()
    }

    fn has_only_policy(&self) -> bool {
        // The pattern names every field, so that a new one cannot be lost by mistake.
        let Self {
            refs,
            ref_counts,
            producers,
            floors,
            deleted,
            unpinned,
            policy: _,
            counted_from,
            dedup,
            readers,
            transactions,
            sizes,
        } = self;

        refs.is_empty()
            && ref_counts.is_empty()
            && producers.is_empty()
            && floors.is_empty()
            && deleted.last().is_none()
            && unpinned.last().is_none()
            && *counted_from == 0
            && dedup.is_empty()
            && readers.is_empty()
            && transactions.is_none()
            && sizes.is_none()
    }
}

/// The floor and name of a cursor, ordered by floor.
pub(super) type Reader = (Offset, Bytes);

static NO_EXTRA: std::sync::LazyLock<Extra> = std::sync::LazyLock::new(Extra::default);

/// The offset range of one extent or batch.
#[derive(Clone, Copy, Debug)]
struct Span {
    base: Offset,
    last: Offset,
}

impl<P: Location> Log<P> {
    pub(super) fn new(row: LogRow) -> Self {
        Self {
            row: Row::of(&row, RowStatus::Partial),
            index: BatchIndex::default(),
            subjects: SubjectTable::default(),
            visible: 0,
            visible_bytes: 0,
            bytes: 0,
            extra: None,
        }
    }

    /// Returns the metadata of the log.
    pub(super) fn row(&self) -> LogRow {
        let Row { log, first, next, lease, mode, dropped, .. } = self.row;
        LogRow { log, mode, first, next, lease, dropped }
    }

    /// Sets the metadata and marks the row as complete.
    pub(super) fn set_row(&mut self, row: &LogRow) {
        let Row { dirty, epoch_tag, .. } = self.row;
        self.row = Row { dirty, epoch_tag, ..Row::of(row, RowStatus::Complete) };
    }

    /// Iterates over the extents in order.
    pub(super) fn extents(&self) -> impl Iterator<Item = Extent> {
        self.index.extents_from(0)
    }

    pub(super) fn exists(&self) -> bool {
        self.row.status != RowStatus::Partial && !self.row.dropped
    }

    #[inline]
    pub(super) fn extra(&self) -> &Extra {
        self.extra.as_deref().unwrap_or(&NO_EXTRA)
    }

    pub(super) fn extra_mut(&mut self) -> &mut Extra {
        let extra = self.extra.get_or_insert_default();
        if Arc::strong_count(extra) > 1 {
            *extra = Arc::new(Extra { policy: extra.policy.clone(), ..Extra::default() });
        }
        Arc::get_mut(extra).expect("a shared value was just replaced")
    }

    /// Returns the additional state, unless it has no entries because it is absent or shared.
    fn own_extra(&mut self) -> Option<&mut Extra> {
        self.extra.as_mut().and_then(Arc::get_mut)
    }

    /// Shares the additional state with other logs, if it contains nothing but the policy.
    pub(super) fn share_policy(&mut self, policies: &mut Interner<Extra>) {
        if let Some(extra) = self.extra.as_mut().filter(|extra| extra.has_only_policy()) {
            policies.share_by(extra, |one, other| one.policy == other.policy);
        }
    }

    /// Returns `true` if the index has no batches or extents.
    pub(super) fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Returns the trimmed and deleted offsets.
    pub(super) fn hidden(&self) -> DeletedOffsets {
        let deleted = self.extra().deleted.clone();
        DeletedOffsets { first: self.row.first, deleted, ..DeletedOffsets::default() }
    }

    /// Adds the offsets of transactions that a reader with this isolation must skip.
    pub(super) fn isolated(
        &self,
        mut hidden: DeletedOffsets,
        isolation: Isolation,
    ) -> DeletedOffsets {
        if let Some(transactions) = &self.extra().transactions
            && isolation != Isolation::Uncommitted
        {
            hidden.excluded = transactions.excluded.clone();
            hidden.stable_limit = self.stable_limit();
        }
        hidden
    }

    /// Returns the offsets that a search must skip.
    pub(super) fn hidden_from_search(&self) -> DeletedOffsets {
        self.isolated(self.hidden(), Isolation::Committed)
    }

    /// Returns the last stable offset, if a transaction is open.
    pub(super) fn stable_limit(&self) -> Option<Offset> {
        Some(self.extra().transactions.as_ref()?.first_open()?.max(self.row.first))
    }

    /// Returns the offset of the first indexed batch, or the log start if that is lower.
    pub(super) fn first_indexed(&self) -> Offset {
        self.spans(0).next().map_or(self.row.first, |span| span.base.min(self.row.first))
    }

    /// Counts the committed records in a range above the log start.
    pub(super) fn committed_in(&self, range: &Range<Offset>) -> u64 {
        let range = range.start..range.end.min(self.stable_limit().unwrap_or(Offset::MAX));
        if range.is_empty() {
            return 0;
        }
        self.live_in(&range).saturating_sub(self.excluded_in(&range))
    }

    /// Counts the excluded records in a range that are not deleted.
    fn excluded_in(&self, range: &Range<Offset>) -> u64 {
        match &self.extra().transactions {
            Some(transactions) if !range.is_empty() => {
                transactions.counted.count(range.start, range.end - 1)
            }
            Some(_) | None => 0,
        }
    }

    /// Iterates in order over the extents and batches that end at or after `from`.
    fn spans(&self, from: Offset) -> impl Iterator<Item = Span> {
        let extents = self
            .index
            .extents_from(from)
            .map(|extent| Span { base: extent.base, last: extent.last });
        let wal = self.index.from(from);
        extents.chain(wal.map(|batch| Span { base: batch.base, last: batch.last }))
    }

    /// Counts the deleted records in `base..=last`.
    fn deleted_in(&self, base: Offset, last: Offset) -> u64 {
        self.extra().deleted.count(base, last)
    }

    /// Counts the records in a range that are not deleted.
    pub(super) fn live_in(&self, range: &Range<Offset>) -> u64 {
        let spans = self.spans(range.start).take_while(|span| span.base < range.end);
        spans
            .map(|span| {
                let base = span.base.max(range.start);
                let last = span.last.min(range.end - 1);
                last - base + 1 - self.deleted_in(base, last)
            })
            .sum()
    }

    /// Returns the offset after the first `count` visible records, starting at `from`.
    pub(super) fn skip_records(&self, from: Offset, mut count: u64) -> Offset {
        for span in self.spans(from) {
            let base = span.base.max(from);
            let live = span.last - base + 1 - self.deleted_in(base, span.last);
            if live < count {
                count -= live;
                continue;
            }

            let has_deleted = live < span.last - base + 1;
            if !has_deleted {
                return base + count;
            }
            let hidden = self.hidden();
            let mut records = (base..=span.last).filter(|offset| !hidden.is_deleted(*offset));
            let nth = usize::try_from(count.saturating_sub(1)).unwrap_or(usize::MAX);
            return records.nth(nth).map_or(span.last + 1, |offset| offset + 1);
        }
        self.row.next
    }

    /// Estimates the visible bytes between two offsets.
    pub(super) fn bytes_between(&self, from: Offset, to: Offset) -> u64 {
        if to <= from {
            return 0;
        }
        let mut bytes = 0;
        for extent in self.index.extents_from(from).take_while(|extent| extent.base < to) {
            bytes += extent.bytes_below(to) - extent.bytes_below(from);
        }
        let batches = self.index.from(from).take_while(|batch| batch.last < to);
        let visible = batches.filter(|batch| !batch.hidden);
        bytes + visible.map(|batch| batch.location.bytes()).sum::<u64>()
    }

    /// Sums the sizes of all extents and batches.
    pub(super) fn indexed_bytes(&self) -> u64 {
        let flushed: u64 = self.extents().map(|extent| u64::from(extent.bytes)).sum();
        flushed + self.index.from(0).map(|batch| batch.location.bytes()).sum::<u64>()
    }

    pub(super) fn sizes(&self) -> &SizeIndex {
        self.extra().sizes.as_deref().unwrap_or(&NO_SIZES)
    }

    /// See [`Bounds::lacks_sizes`].
    pub(super) fn lacks_sizes(&self) -> bool {
        self.extra().policy.max_bytes.is_some() && self.sizes().records < self.visible
    }

    /// Estimates the bytes of the visible records that are not in [`Self::sizes`].
    pub(super) fn unmeasured_bytes(&self) -> u64 {
        let is_measured = self.extra().policy.max_bytes.is_some() && !self.lacks_sizes();
        if is_measured { 0 } else { self.visible_bytes.saturating_sub(self.sizes().bytes) }
    }

    /// Returns the offsets that do not count toward the limit per subject.
    pub(super) fn uncounted(&self) -> DeletedOffsets {
        DeletedOffsets { first: self.row.first.max(self.extra().counted_from), ..self.hidden() }
    }

    /// Adds a batch to the index. Returns `false` if the batch is already indexed.
    pub(super) fn insert(
        &mut self,
        meta: &BatchMeta,
        location: P,
        accounting: BatchAccounting,
    ) -> bool {
        if self.index.last_extent().is_some_and(|extent| extent.last >= meta.base) {
            return false;
        }

        let bytes = location.bytes();
        let times = (meta.max_timestamp_ms, meta.appended_ms);
        let subject_slots = self.subjects.intern(&meta.subjects, meta.count());
        let mut batch = WalBatch::new((meta.base, meta.last), times, subject_slots, location);
        // A batch from before the checkpoint starts hidden if its records have since been removed.
        let is_in_checkpoint = accounting == BatchAccounting::InCheckpoint;
        batch.hidden = is_in_checkpoint && !self.any_visible(meta.base, meta.last);

        let subject_slots = batch.column.clone();
        let is_new = self.index.push(batch);
        if !is_new {
            self.subjects.release(&subject_slots, meta.last - meta.base + 1);
            return false;
        }
        if is_in_checkpoint {
            // The counters from the checkpoint already include this batch.
            return true;
        }

        self.row.next = self.row.next.max(meta.last.saturating_add(1));
        self.bytes += bytes;
        if meta.last >= self.row.first {
            self.visible_bytes += bytes;
            let base = meta.base.max(self.row.first);
            self.visible += meta.last - base + 1;
        }
        true
    }

    /// Records the offsets of a new batch in the subject table, which has one slot per subject.
    /// Returns the slots that became dirty, which means that the next checkpoint must store them.
    pub(super) fn index_subjects(&mut self, meta: &BatchMeta) -> Vec<u32> {
        let mut dirty = Vec::new();
        let Some(batch) = self.index.at(meta.base) else {
            debug_assert!(false, "the caller has just inserted the batch");
            return dirty;
        };
        let subject_slots = batch.column.into_owned();
        let from = meta.base.max(self.row.first);
        if from > meta.last {
            // The whole batch is below the log start.
            return dirty;
        }

        // A limit per subject above 1 needs a history: the offsets of each subject, except the
        // `uncounted` ones. A `limit` of 0 means that the log has no such limit.
        let limit = self.extra().policy.max_per_subject.unwrap_or(0);
        let needs_history = limit > 1;
        let uncounted = if needs_history { self.uncounted() } else { DeletedOffsets::default() };
        let mut add_record = |slot: u32, offset: Offset| {
            let became_dirty = self.subjects.add_record(slot, offset, limit, &uncounted);
            if became_dirty {
                dirty.push(slot);
            }
        };

        if !needs_history && let Column::One(slot) = &subject_slots {
            // All records have one subject, of which only the first and last offset matter.
            add_record(*slot, from);
            add_record(*slot, meta.last);
        } else {
            let slot_at = |offset: Offset| subject_slots.of((offset - meta.base) as usize);
            for offset in from..=meta.last {
                // Likewise, only the ends matter in a run of records with one subject.
                let slot = slot_at(offset);
                let is_inside_run = (from + 1..meta.last).contains(&offset)
                    && slot_at(offset - 1) == slot
                    && slot_at(offset + 1) == slot;
                if needs_history || !is_inside_run {
                    add_record(slot, offset);
                }
            }
        }
        dirty
    }

    /// Deletes records. Returns the ranges of the affected extents and batches, which might now be
    /// freed.
    pub(super) fn delete(&mut self, range: &Range<Offset>) -> Vec<(Offset, Offset)> {
        let range = range.start.max(self.row.first)..range.end.min(self.row.next);
        if range.is_empty() {
            return Vec::new();
        }
        // `bounds` subtracts the markers and aborted records in `counted` from `visible`. This
        // delete lowers `visible` too, so take them out of `counted` or they would count twice.
        if let Some(transactions) = self.own_extra().and_then(|extra| extra.transactions.as_mut()) {
            transactions.counted.remove(range.clone());
        }

        let spans: Vec<_> =
            self.spans(range.start).take_while(|span| span.base < range.end).collect();
        if spans.is_empty() && range.end - range.start <= MARKED_GAP_MAX {
            // The range is a gap without records. Mark it as deleted anyway, so that readers know
            // that the log is not contiguous, and one extent can span the gap.
            self.extra_mut().deleted.add(range.start..=range.end - 1);
        }

        let mut touched = Vec::new();
        for span in spans {
            let base = span.base.max(range.start);
            let last = span.last.min(range.end - 1);
            let newly_deleted = self.extra_mut().deleted.add(base..=last);
            self.visible = self.visible.saturating_sub(newly_deleted);
            // The bytes of a WAL batch count as visible until its last record is deleted.
            if !self.any_visible(span.base, span.last)
                && let Some(location) = self.index.hide(span.base)
            {
                self.visible_bytes = self.visible_bytes.saturating_sub(location.bytes());
            }
            touched.push((span.base, span.last));
        }
        touched
    }

    /// Advances the log start. Returns the trimmed range, whose batches might now be freed.
    pub(super) fn trim(&mut self, first: Offset) -> Option<(Offset, Offset)> {
        let before = self.row.first;
        if first <= before {
            return None;
        }
        self.visible = self.visible.saturating_sub(self.live_in(&(before..first)));
        let bytes = self.bytes_between(before, first);
        self.visible_bytes = self.visible_bytes.saturating_sub(bytes);
        self.row.first = first;
        if let Some(extra) = self.own_extra() {
            extra.deleted.remove_below(first);
        }
        Some((before, first))
    }

    /// Stops cursors from pinning `base..=last`. Returns the ranges of the affected extents and
    /// batches.
    pub(super) fn unpin(&mut self, base: Offset, last: Offset) -> Vec<(Offset, Offset)> {
        self.extra_mut().unpinned.add(base..=last);
        let touched = self.spans(base).take_while(|span| span.base <= last);
        touched.map(|span| (span.base, span.last)).collect()
    }

    /// Estimates the number of records in `base..=last` that cursors pin.
    pub(super) fn pinned_by_cursors_in(&self, base: Offset, last: Offset) -> u64 {
        let from = self.floor().map(|floor| floor.max(base)).filter(|from| *from <= last);
        from.map_or(0, |from| last - from + 1 - self.extra().unpinned.count(from, last))
    }

    /// Returns `true` if any record in `base..=last` is visible.
    fn any_visible(&self, base: Offset, last: Offset) -> bool {
        let from = base.max(self.row.first);
        last >= from && self.deleted_in(from, last) <= last - from
    }

    /// Returns `true` if any record in `base..=last` is visible or pinned.
    pub(super) fn is_needed(&self, base: Offset, last: Offset) -> bool {
        let visible = !self.row.dropped && self.any_visible(base, last);
        visible
            || self.pinned_by_cursors_in(base, last) > 0
            || self.extra().ref_counts.offsets(base, last).next().is_some()
    }

    /// Returns `true` if the record is visible or pinned.
    pub(super) fn is_record_needed(&self, offset: Offset) -> bool {
        self.is_needed(offset, offset)
    }

    /// Removes the batches and extents in a range that are neither visible nor pinned. Returns the
    /// removed extents.
    pub(super) fn free(&mut self, from: Offset, to: Offset) -> Vec<Extent> {
        let batches = self.index.from(from).take_while(|batch| batch.base < to);
        let unneeded_batches: Vec<_> = batches
            .filter(|batch| !self.is_needed(batch.base, batch.last))
            .map(|batch| (batch.base, batch.last))
            .collect();
        for (base, last) in unneeded_batches {
            if let Some((location, subject_slots)) = self.index.remove(base) {
                self.bytes = self.bytes.saturating_sub(location.bytes());
                self.subjects.release(&subject_slots, last - base + 1);
            }
        }

        let extents = self.index.extents_from(from).take_while(|extent| extent.base < to);
        let removed: Vec<_> =
            extents.filter(|extent| !self.is_needed(extent.base, extent.last)).collect();
        if !removed.is_empty() {
            let bytes: u64 = removed.iter().map(|extent| u64::from(extent.bytes)).sum();
            self.bytes = self.bytes.saturating_sub(bytes);
            // A WAL batch leaves `visible_bytes` when its last record is deleted. An extent still
            // counts there with its part from the start of the log on.
            let visible: u64 = removed.iter().map(|extent| extent.bytes_from(self.row.first)).sum();
            self.visible_bytes = self.visible_bytes.saturating_sub(visible);
            let position = |base| removed.binary_search_by_key(&base, |freed| freed.base);
            self.index.remove_extents(|extent| position(extent.base).is_ok());
        }
        removed
    }

    /// Counts a new queue reference to a record.
    pub(super) fn add_ref(&mut self, offset: Offset) {
        self.extra_mut().ref_counts.add(offset);
    }

    /// Removes a queue reference to a record. Returns `true` if it was the last one.
    pub(super) fn remove_ref(&mut self, offset: Offset) -> bool {
        self.own_extra().is_some_and(|extra| extra.ref_counts.remove(offset))
    }

    /// Iterates over the offsets in `base..=last` that queues reference.
    pub(super) fn referenced_offsets(
        &self,
        base: Offset,
        last: Offset,
    ) -> impl Iterator<Item = Offset> {
        self.extra().ref_counts.offsets(base, last)
    }

    /// Moves a cursor's floor, from which on it pins records. If the lowest floor advances, returns
    /// the range that is no longer pinned. `before` is `None` for a new cursor, and `after` for a
    /// removed one.
    pub(super) fn move_floor(
        &mut self,
        name: &Bytes,
        before: Option<Offset>,
        after: Option<Offset>,
    ) -> Option<(Offset, Offset)> {
        let Extra { floors, readers: cursor_index, policy, .. } = self.extra_mut();
        if policy.indexes_cursors {
            if let Some(before) = before {
                cursor_index.remove(&(before, name.clone()));
            }
            if let Some(after) = after {
                cursor_index.insert((after, Bytes::copy_from_slice(name)));
            }
        }

        // `floors` counts the cursors at each floor.
        let old_lowest = floors.keys().next().copied();
        if let Some(after) = after {
            *floors.entry(after).or_default() += 1;
        }
        if let Some(before) = before
            && let Some(count) = floors.get_mut(&before)
        {
            debug_assert!(*count > 0, "a floor is removed with its last cursor");
            *count -= 1;
            if *count == 0 {
                floors.remove(&before);
            }
        }

        let old_lowest = old_lowest?;
        let new_lowest = floors.keys().next().copied().unwrap_or(Offset::MAX);
        (new_lowest > old_lowest).then_some((old_lowest, new_lowest))
    }

    /// Returns the lowest floor of the log's cursors.
    pub(super) fn floor(&self) -> Option<Offset> {
        self.extra().floors.first_key_value().map(|(floor, _)| *floor)
    }

    /// Removes all cursor pins.
    pub(super) fn clear_floors(&mut self) {
        if let Some(extra) = self.own_extra() {
            extra.floors.clear();
        }
    }

    /// Returns the state of a producer, creating it if necessary, and the ids of the producers
    /// evicted for it. `over_budget` selects the lower limit on the producers of a log.
    pub(super) fn producer(
        &mut self,
        id: i64,
        over_budget: bool,
    ) -> (&mut ProducerState, Vec<i64>) {
        let Extra { producers, transactions, .. } = self.extra_mut();
        let mut evicted = Vec::new();
        let max = if over_budget { PRODUCERS_MAX_OVER_BUDGET } else { PRODUCERS_MAX };
        if producers.len() >= max && !producers.contains_key(&id) {
            model::reached_limits::report("remembered idempotent producers");

            // Evict the least recently active producers until a quarter of the limit is free, so
            // that the next new producer needs no sort.
            let last_offset = |producer_state: &ProducerState| {
                producer_state.batches.back().map_or(0, |batch| batch.base)
            };
            let mut last_offsets: Vec<_> = producers.values().map(last_offset).collect();
            last_offsets.sort_unstable();
            let excess = last_offsets.len().saturating_sub(max - max / 4);
            let cutoff = last_offsets.get(excess).copied().unwrap_or_default();

            producers.retain(|id, producer_state| {
                let is_in_transaction =
                    transactions.as_ref().is_some_and(|state| state.open.contains_key(id));
                let kept = is_in_transaction || last_offset(producer_state) > cutoff;
                if !kept {
                    evicted.push(*id);
                }
                kept
            });
        }
        (producers.entry(id).or_default(), evicted)
    }

    /// Returns the first visible offset at or after `from`, or the log end.
    pub(super) fn first_visible(&self, from: Offset) -> Offset {
        let from = from.max(self.row.first);
        let mut spans = self.spans(from).map(|span| (span.base.max(from), span.last));
        let shown = spans.find(|(base, last)| self.any_visible(*base, *last));
        let hidden = self.hidden();
        let first = shown.and_then(|(base, last)| (base..=last).find(|at| !hidden.is_deleted(*at)));
        first.unwrap_or(self.row.next.max(from))
    }

    /// Returns the offsets and sizes of the log. Its `end` is Kafka's last stable offset, which an
    /// open transaction keeps below `next`.
    pub(super) fn bounds(&self) -> Bounds {
        let first = self.first_visible(0);
        let next = self.row.next;
        let end = self.stable_limit().map_or(next, |limit| limit.max(first).min(next));

        // Subtract the records that transactions hide, because `visible` includes them: the
        // unstable ones in `end..next`, and the markers and aborted records before `end`.
        let mut records = self.visible;
        if self.extra().transactions.is_some() {
            // Assume one record per unstable offset, which is cheap. If the range has more offsets
            // than the log has records, it contains a gap, so count the records in the index.
            let unstable = match next - end {
                0 => 0,
                offsets if offsets <= records => offsets - self.deleted_in(end, next - 1),
                _ => self.live_in(&(end..next)),
            };
            records = records.saturating_sub(unstable + self.excluded_in(&(first..end)));
        }

        // A new limit per subject has yet to be applied to the records below `counted_from`.
        let counted_from = self.extra().counted_from;
        let has_uncounted = counted_from > first && self.extra().policy.max_per_subject.is_some();

        Bounds {
            first,
            contiguous_from: self.contiguous_from(first),
            end,
            unstable: next - end,
            records,
            bytes: self.sizes().bytes + self.unmeasured_bytes(),
            lacks_sizes: self.lacks_sizes(),
            unmeasured_from: self.sizes().first_unknown(),
            uncounted_end: has_uncounted.then_some(counted_from),
            stored_bytes: self.bytes,
            pinned_bytes: self.pinned_bytes(),
        }
    }

    /// Estimates the size of the batches that are kept only for cursors and queues.
    fn pinned_bytes(&self) -> u64 {
        let hidden_bytes = self.bytes.saturating_sub(self.visible_bytes);
        if hidden_bytes == 0 {
            return 0;
        }

        // An extent is freed as a whole, so its expired part stays even if nothing pins it.
        let first = self.row.first;
        match self.extent_from(first) {
            Some(extent) if extent.base < first && !self.is_needed(extent.base, first - 1) => {
                let expired_bytes = u64::from(extent.bytes) - extent.bytes_from(first);
                hidden_bytes.saturating_sub(expired_bytes)
            }
            _ => hidden_bytes,
        }
    }

    /// Returns an offset from which the log has no known gap. `first` is the first visible offset.
    #[inline]
    fn contiguous_from(&self, first: Offset) -> Offset {
        let Row { first: log_start, next, .. } = self.row;
        let mut last_deleted = self.extra().deleted.last();
        if let Some(transactions) = &self.extra().transactions {
            last_deleted = last_deleted.max(transactions.excluded.last());
        }
        let undeleted_from = log_start.max(last_deleted.map_or(0, |last| last + 1));

        if !self.has_unmarked_gap(undeleted_from) {
            return undeleted_from;
        }

        // Unless the gap precedes all records, its position is unknown, so return the log end.
        let is_gap_before_first = next - first <= self.visible;
        if is_gap_before_first { first.max(undeleted_from) } else { next }
    }

    /// Detects offsets that have no record and are not marked as deleted, such as those that a
    /// restart has skipped. No offset from `undeleted_from` on may be marked.
    #[inline]
    fn has_unmarked_gap(&self, undeleted_from: Offset) -> bool {
        let Row { first, next, .. } = self.row;
        let undeleted_offsets = next.saturating_sub(undeleted_from);
        if undeleted_offsets > self.visible {
            return true;
        }

        // The exact test must count all deleted offsets, so it is skipped for a short range.
        undeleted_offsets > MARKED_GAP_MAX
            && next - first > self.visible + self.deleted_in(first, next - 1)
    }

    /// Returns the first extent that ends at or after `offset`.
    pub(super) fn extent_from(&self, offset: Offset) -> Option<Extent> {
        self.index.extents_from(offset).next()
    }

    /// Removes an extent whose records have moved to another file. Returns `false` if it was not in
    /// the index.
    pub(super) fn remove_extent(&mut self, extent: &Extent) -> bool {
        let existed =
            self.index.remove_extents(|old| (old.base, old.file) == (extent.base, extent.file));
        if existed {
            let visible = extent.bytes_from(self.row.first);
            self.bytes = self.bytes.saturating_sub(extent.bytes.into());
            self.visible_bytes = self.visible_bytes.saturating_sub(visible);
        }
        existed
    }

    /// Replaces the WAL batches that an extent covers with the extent, and updates the byte
    /// counters.
    pub(super) fn add_extent(&mut self, extent: Extent) {
        let batches = self.index.from(extent.base).take_while(|batch| batch.base <= extent.last);
        let covered: Vec<_> = batches.map(|batch| (batch.base, batch.last)).collect();

        let mut wal_bytes = 0;
        let mut visible_wal_bytes = 0;
        for (base, last) in covered {
            let is_expired = last < self.row.first || self.row.dropped;
            let is_visible = !is_expired && self.index.at(base).is_some_and(|batch| !batch.hidden);
            if let Some((location, subject_slots)) = self.index.remove(base) {
                wal_bytes += location.bytes();
                if is_visible {
                    visible_wal_bytes += location.bytes();
                }
                self.subjects.release(&subject_slots, last - base + 1);
            }
        }

        self.bytes = self.bytes.saturating_sub(wal_bytes) + u64::from(extent.bytes);
        self.visible_bytes = self.visible_bytes.saturating_sub(visible_wal_bytes);
        self.visible_bytes += extent.bytes_from(self.row.first);
        self.index.add_extent(extent);
    }

    /// Restores the invariants after the checkpoint rows are loaded.
    pub(super) fn loaded(&mut self) {
        self.subjects.loaded(&self.uncounted());
        let first = self.row.first;
        if let Some(extra) = self.own_extra() {
            extra.dedup.sort();
            extra.deleted.remove_below(first);
            if let Some(transactions) = &mut extra.transactions {
                transactions.counted = transactions.excluded.without(&extra.deleted);
            }
        }
    }
}

impl<P: Location> LocatedBatch<P> {
    pub(super) fn new(batch: &BatchView<'_, P>, subjects: Subjects) -> Self {
        let BatchView { base, last, max_timestamp_ms, .. } = *batch;
        Self { base, last, max_timestamp_ms, location: batch.location.clone(), subjects }
    }
}

#[cfg(test)]
mod tests;
