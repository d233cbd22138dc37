//! One log in the index: its batches, what of them is visible, and what is held.
//!
//! ```text
//!  offsets    |--- hidden, held ---|first --- visible --- next|lease
//!             |-- runs: resting files --|-- fresh: write-ahead log --|
//!  a run or batch stays in the index while any of this is true:
//!     a record of it is visible     a queue refers to one     a cursor waits for one: its floor is
//!                                                             at or below it, and it was not waived
//! ```
//!
//! Deleted and waived records are sets beside the batches; offsets between batches were never records.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use hashbrown::HashMap;
use model::subject::Subject;

use super::batch_index::{BatchIndex, BatchView};
use super::mutation::{BatchMeta, LogRow, ProducerState};
use super::offset_set::OffsetSet;
use super::state::Location;
use super::subjects::SubjectTable;
use super::wal_batches::WalBatch;
use crate::{Bounds, LogId, Offset, RetentionPolicy, Subjects, WriteMode};

/// The most producers that a log remembers; beyond, those that wrote longest ago are forgotten.
const PRODUCERS_MAX: usize = 4096;
/// The same while all logs together remember too many.
const PRODUCERS_MAX_OVER_BUDGET: usize = 64;

/// What a log has in one resting file: batches from `base` to `last`, without a gap between those
/// that are visible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Offset of the first record.
    pub base: Offset,
    /// Offset of the last record.
    pub last: Offset,
    /// The file.
    pub file: u64,
    /// Where the run's index stands in it.
    pub section: (u64, u32),
    /// Bytes of its batches.
    pub bytes: u32,
    /// The highest timestamp.
    pub max_timestamp_ms: i64,
    /// Engine clock of the newest append.
    pub appended_ms: i64,
}

impl Extent {
    /// About how many of its bytes lie below an offset.
    fn bytes_below(&self, offset: Offset) -> u64 {
        let span = u128::from(self.last - self.base) + 1;
        let below = u128::from(offset.clamp(self.base, self.last.saturating_add(1)) - self.base);
        u64::try_from(u128::from(self.bytes) * below / span).unwrap_or(u64::MAX)
    }

    /// The others: what counts as visible of it while the log begins at that offset.
    fn bytes_from(&self, offset: Offset) -> u64 {
        u64::from(self.bytes) - self.bytes_below(offset)
    }
}

/// What somebody who asks for a batch finds.
#[derive(Clone, Debug)]
pub struct LocatedBatch<P> {
    /// Offset of its first record.
    pub base: Offset,
    /// Offset of its last record.
    pub last: Offset,
    /// The highest timestamp.
    pub max_timestamp_ms: i64,
    /// Where its bytes are.
    pub location: P,
    /// The subjects of its records.
    pub subjects: Subjects,
    /// Which records must not be shown.
    pub hidden: DeletedOffsets,
}

/// Which records of a log must not be shown.
#[derive(Clone, Debug, Default)]
pub struct DeletedOffsets {
    /// Those below.
    pub first: Offset,
    deleted: OffsetSet,
}

impl DeletedOffsets {
    /// Whether a record was deleted.
    pub fn is_deleted(&self, offset: Offset) -> bool {
        self.deleted.contains(offset)
    }

    /// Whether a record must not be shown.
    pub fn hides(&self, offset: Offset) -> bool {
        offset < self.first || self.is_deleted(offset)
    }

    /// Whether a record of these was deleted.
    pub fn any_deleted(&self, base: Offset, last: Offset) -> bool {
        self.deleted.next(base).is_some_and(|next| next <= last)
    }
}

#[derive(Debug)]
pub(super) struct Log<P> {
    pub(super) row: Row,
    pub(super) index: BatchIndex<P>,
    pub(super) subjects: SubjectTable,
    /// Visible records.
    pub(super) visible: u64,
    pub(super) visible_bytes: u64,
    /// Bytes of all batches in the index.
    pub(super) bytes: u64,
    extra: Option<Box<Extra>>,
}

/// A [`LogRow`] and what is known of it, without a byte between.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) log: LogId,
    pub(super) first: Offset,
    pub(super) next: Offset,
    pub(super) lease: Offset,
    pub(super) mode: WriteMode,
    pub(super) dropped: bool,
    pub(super) status: RowStatus,
    /// The row of the log is to be written.
    pub(super) dirty: bool,
}

/// What is known of a log's row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowStatus {
    /// Only parts of the log were seen in a replay.
    Partial,
    /// All.
    Complete,
    /// All, but the log went on at the end of a lease, and no image tells of it yet.
    OffsetGap,
}

impl Row {
    fn of(row: &LogRow, status: RowStatus) -> Self {
        let LogRow { log, mode, first, next, lease, dropped } = *row;
        Self { log, first, next, lease, mode, dropped, status, dirty: false }
    }
}

/// What few logs have.
#[derive(Debug, Default)]
pub(super) struct Extra {
    /// Unsettled references, if it is a queue.
    pub(super) refs: BTreeMap<u64, StoredRef>,
    /// Its records that queues refer to, with the number of references.
    ref_counts: BTreeMap<Offset, u32>,
    pub(super) producers: HashMap<i64, ProducerState>,
    /// Floors of the cursors on it, with their number.
    floors: BTreeMap<Offset, u32>,
    pub(super) deleted: OffsetSet,
    /// Records that no cursor waits for, though they lie above a floor.
    pub(super) unpinned: OffsetSet,
    pub(super) policy: RetentionPolicy,
    /// Records from here on count for the limit of their subject.
    pub(super) counted_from: Offset,
    pub(super) dedup: DedupWindow,
    /// The cursors on it, while the log keeps records until they are consumed.
    pub(super) readers: BTreeSet<Reader>,
}

/// A cursor in the order of floors: where it stands, and its name.
pub(super) type Reader = (Offset, Bytes);

/// A reference of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredRef {
    /// The log of the record.
    pub log: LogId,
    /// The record.
    pub offset: Offset,
    /// Its lane.
    pub priority: u8,
    /// How often it was handed out.
    pub deliveries: u32,
    /// Not to be handed out before.
    pub not_before_ms: i64,
}

/// Ids of messages that a log remembers.
#[derive(Debug, Default)]
pub(super) struct DedupWindow {
    pub(super) seen: HashMap<u128, (Offset, i64)>,
    order: VecDeque<(i64, u128)>,
}

/// The most ids that a log remembers; beyond, the oldest are forgotten.
const DEDUP_IDS_MAX: usize = 1 << 20;
/// The same while all logs together remember too many.
const DEDUP_IDS_MAX_OVER_BUDGET: usize = 1024;

impl DedupWindow {
    /// Takes in an id, and returns those that are too old.
    /// While there are too many in all logs, more go than come.
    pub(super) fn push(
        &mut self,
        (id, offset): (u128, Offset),
        at_ms: i64,
        for_ms: u64,
        over_budget: bool,
    ) -> Vec<u128> {
        self.seen.insert(id, (offset, at_ms));
        self.order.push_back((at_ms, id));
        let oldest = at_ms.saturating_sub_unsigned(for_ms);
        let mut removed = Vec::new();
        while let Some((at, old)) = self.order.front().copied()
            && (at < oldest
                || self.order.len() > DEDUP_IDS_MAX
                || (over_budget
                    && removed.len() < 2
                    && self.order.len() > DEDUP_IDS_MAX_OVER_BUDGET))
        {
            self.order.pop_front();
            if self.seen.get(&old).is_some_and(|(_, seen)| *seen == at) {
                self.seen.remove(&old);
                removed.push(old);
            }
        }
        removed
    }

    /// Brings the ids into the order of their times, after they were loaded in another.
    pub(super) fn sort(&mut self) {
        self.order.make_contiguous().sort_unstable();
    }
}

static NO_EXTRA: std::sync::LazyLock<Extra> = std::sync::LazyLock::new(Extra::default);

/// A stretch of offsets that are records or were.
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

    /// The log without its records.
    pub(super) fn row(&self) -> LogRow {
        let Row { log, first, next, lease, mode, dropped, .. } = self.row;
        LogRow { log, mode, first, next, lease, dropped }
    }

    /// All of it is known now.
    pub(super) fn set_row(&mut self, row: &LogRow) {
        self.row = Row { dirty: self.row.dirty, ..Row::of(row, RowStatus::Complete) };
    }

    /// What of it rests, in order.
    pub(super) fn extents(&self) -> impl Iterator<Item = Extent> {
        self.index.extents_from(0)
    }

    pub(super) fn exists(&self) -> bool {
        self.row.status != RowStatus::Partial && !self.row.dropped
    }

    pub(super) fn extra(&self) -> &Extra {
        self.extra.as_deref().unwrap_or(&NO_EXTRA)
    }

    pub(super) fn extra_mut(&mut self) -> &mut Extra {
        self.extra.get_or_insert_default()
    }

    /// Nothing of it is in the index any more.
    pub(super) fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    pub(super) fn hidden(&self, include_pinned: bool) -> DeletedOffsets {
        if include_pinned {
            return DeletedOffsets::default();
        }
        DeletedOffsets { first: self.row.first, deleted: self.extra().deleted.clone() }
    }

    /// Where records are, in order, from the stretch on that holds `from` or follows it.
    fn spans(&self, from: Offset) -> impl Iterator<Item = Span> {
        let extents = self
            .index
            .extents_from(from)
            .map(|extent| Span { base: extent.base, last: extent.last });
        let wal = self.index.from(from);
        extents.chain(wal.map(|batch| Span { base: batch.base, last: batch.last }))
    }

    /// Deleted records among `base..=last`.
    fn deleted_in(&self, base: Offset, last: Offset) -> u64 {
        self.extra().deleted.count(base, last)
    }

    /// Records in a range that are not deleted.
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

    /// The offset behind the first `count` visible records from `from` on.
    pub(super) fn skip_records(&self, from: Offset, mut count: u64) -> Offset {
        for span in self.spans(from) {
            let base = span.base.max(from);
            let live = span.last - base + 1 - self.deleted_in(base, span.last);
            if live < count {
                count -= live;
                continue;
            }
            if live == span.last - base + 1 {
                return base + count;
            }
            let hidden = self.hidden(false);
            let mut records = (base..=span.last).filter(|offset| !hidden.is_deleted(*offset));
            let nth = usize::try_from(count.saturating_sub(1)).unwrap_or(usize::MAX);
            return records.nth(nth).map_or(span.last + 1, |offset| offset + 1);
        }
        self.row.next
    }

    /// Visible bytes between two offsets, about.
    pub(super) fn bytes_between(&self, from: Offset, to: Offset) -> u64 {
        if to <= from {
            return 0;
        }
        let mut bytes = 0;
        for extent in self.index.extents_from(from).take_while(|extent| extent.base < to) {
            bytes += extent.bytes_below(to) - extent.bytes_below(from);
        }
        let removed = self.index.from(from).take_while(|batch| batch.last < to);
        bytes
            + removed.filter(|batch| !batch.hidden).map(|batch| batch.location.bytes()).sum::<u64>()
    }

    /// The first record of the newest batch, which is the least that stays.
    pub(super) fn newest_base(&self) -> Offset {
        let newest = self.index.below(Offset::MAX).next_back().map(|batch| batch.base);
        newest
            .or_else(|| self.index.last_extent().map(|extent| extent.last))
            .unwrap_or(self.row.first)
    }

    /// The newest visible records of a subject that the log knows by heart.
    pub(super) fn newest(&self, subject: &Subject) -> VecDeque<Offset> {
        let Some(slot) = self.subjects.find(subject).and_then(|slot| self.subjects.get(slot))
        else {
            return VecDeque::new();
        };
        let from = self.extra().counted_from;
        match &slot.newest {
            Some(newest) => newest.iter().copied().filter(|offset| *offset >= from).collect(),
            None => slot.last.into_iter().filter(|offset| *offset >= from).collect(),
        }
    }

    /// The first offset such that about `excess` bytes or a little more lie between it and `first`.
    pub(super) fn skip_bytes(&self, first: Offset, mut excess: u64) -> Offset {
        for extent in self.index.extents_from(first) {
            let below = extent.bytes_below(first);
            let bytes = u64::from(extent.bytes) - below;
            if bytes > excess {
                let share = u128::from(excess) * (u128::from(extent.last - extent.base) + 1);
                let records = share.div_ceil(u128::from(extent.bytes.max(1)));
                let records = u64::try_from(records).unwrap_or(u64::MAX);
                return first.max(extent.base).saturating_add(records).min(extent.last + 1);
            }
            excess -= bytes;
        }
        for batch in self.index.from(first).filter(|batch| !batch.hidden) {
            if excess == 0 {
                return batch.base;
            }
            excess = excess.saturating_sub(batch.location.bytes());
            if excess == 0 {
                return batch.last + 1;
            }
        }
        self.row.next
    }

    /// Takes in a batch. With `known` its effects on counts and subjects are in the state already.
    /// False when the log has it.
    pub(super) fn insert(&mut self, meta: &BatchMeta, location: P, known: bool) -> bool {
        if self.index.last_extent().is_some_and(|extent| extent.last >= meta.base) {
            return false;
        }
        let bytes = location.bytes();
        let times = (meta.max_timestamp_ms, meta.appended_ms);
        let column = self.subjects.intern(&meta.subjects, meta.count());
        let mut batch = WalBatch::new((meta.base, meta.last), times, column, location);
        batch.hidden = known && !self.any_visible(meta.base, meta.last);
        let column = batch.column.clone();
        if !self.index.push(batch) {
            self.subjects.release(&column, meta.last - meta.base + 1);
            return false;
        }
        if known {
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

    /// Tells the subjects of a batch that they have new records; returns the slots whose rows
    /// were clean before.
    pub(super) fn index_subjects(&mut self, meta: &BatchMeta) -> Vec<u32> {
        let limit = self.extra().policy.max_per_subject.unwrap_or(0);
        let mut dirty = Vec::new();
        let Some(batch) = self.index.at(meta.base) else { return dirty };
        let column = batch.column.into_owned();
        let from = meta.base.max(self.row.first);
        let hidden = if limit > 1 { self.hidden(false) } else { DeletedOffsets::default() };
        match &column {
            super::subjects::Column::One(slot) if limit <= 1 => {
                // Only the ends matter.
                let ends = if from <= meta.last { [from, meta.last] } else { return dirty };
                for offset in ends {
                    if self.subjects.add_record(*slot, offset, limit, &hidden) {
                        dirty.push(*slot);
                    }
                }
            }
            super::subjects::Column::One(_) | super::subjects::Column::Each(_) => {
                for offset in from..=meta.last {
                    let index = usize::try_from(offset - meta.base).unwrap_or(usize::MAX);
                    let slot = column.of(index);
                    if self.subjects.add_record(slot, offset, limit, &hidden) {
                        dirty.push(slot);
                    }
                }
            }
        }
        dirty
    }

    /// Puts records out of sight; returns the stretches that may have to go.
    pub(super) fn delete(&mut self, range: &Range<Offset>) -> Vec<(Offset, Offset)> {
        let range = range.start.max(self.row.first)..range.end.min(self.row.next);
        if range.is_empty() {
            return Vec::new();
        }
        let mut touched = Vec::new();
        let spans: Vec<_> =
            self.spans(range.start).take_while(|span| span.base < range.end).collect();
        for span in spans {
            let (base, last) = (span.base.max(range.start), span.last.min(range.end - 1));
            let new = self.extra_mut().deleted.add(base..=last);
            self.visible = self.visible.saturating_sub(new);
            if !self.any_visible(span.base, span.last)
                && let Some(location) = self.index.hide(span.base)
            {
                self.visible_bytes = self.visible_bytes.saturating_sub(location.bytes());
            }
            touched.push((span.base, span.last));
        }
        touched
    }

    /// Moves the first offset up; returns the range of batches that may have to go.
    pub(super) fn trim(&mut self, first: Offset) -> Option<(Offset, Offset)> {
        let before = self.row.first;
        if first <= before {
            return None;
        }
        self.visible = self.visible.saturating_sub(self.live_in(&(before..first)));
        let bytes = self.bytes_between(before, first);
        self.visible_bytes = self.visible_bytes.saturating_sub(bytes);
        self.row.first = first;
        if let Some(extra) = &mut self.extra {
            extra.deleted.remove_below(first);
        }
        Some((before, first))
    }

    /// No cursor waits for these records any more; returns the stretches that may have to go.
    pub(super) fn unpin(&mut self, base: Offset, last: Offset) -> Vec<(Offset, Offset)> {
        self.extra_mut().unpinned.add(base..=last);
        let touched = self.spans(base).take_while(|span| span.base <= last);
        touched.map(|span| (span.base, span.last)).collect()
    }

    /// Records of `base..=last` that cursors wait for, about.
    pub(super) fn pinned_by_cursors_in(&self, base: Offset, last: Offset) -> u64 {
        let from = self.floor().map(|floor| floor.max(base)).filter(|from| *from <= last);
        from.map_or(0, |from| last - from + 1 - self.extra().unpinned.count(from, last))
    }

    /// Whether a record of `base..=last` is visible.
    fn any_visible(&self, base: Offset, last: Offset) -> bool {
        let from = base.max(self.row.first);
        last >= from && self.deleted_in(from, last) <= last - from
    }

    /// Whether anybody needs a record of `base..=last`.
    fn is_needed(&self, base: Offset, last: Offset) -> bool {
        let visible = !self.row.dropped && self.any_visible(base, last);
        visible
            || self.pinned_by_cursors_in(base, last) > 0
            || self.extra().ref_counts.range(base..=last).next().is_some()
    }

    /// Whether anybody needs this record.
    pub(super) fn is_record_needed(&self, offset: Offset) -> bool {
        self.is_needed(offset, offset)
    }

    /// Takes batches and runs of a range out of the index that nobody needs; returns the files of
    /// the runs.
    pub(super) fn free(&mut self, (from, to): (Offset, Offset)) -> Vec<Extent> {
        let batches = self.index.from(from).take_while(|batch| batch.base < to);
        let removed: Vec<_> = batches
            .filter(|batch| !self.is_needed(batch.base, batch.last))
            .map(|batch| (batch.base, batch.last))
            .collect();
        for (base, last) in removed {
            if let Some((location, column)) = self.index.remove(base) {
                self.bytes = self.bytes.saturating_sub(location.bytes());
                self.subjects.release(&column, last - base + 1);
            }
        }
        let extents = self.index.extents_from(from).take_while(|extent| extent.base < to);
        let removed: Vec<_> =
            extents.filter(|extent| !self.is_needed(extent.base, extent.last)).collect();
        if !removed.is_empty() {
            let bytes: u64 = removed.iter().map(|extent| u64::from(extent.bytes)).sum();
            self.bytes = self.bytes.saturating_sub(bytes);
            let visible: u64 = removed.iter().map(|extent| extent.bytes_from(self.row.first)).sum();
            self.visible_bytes = self.visible_bytes.saturating_sub(visible);
            self.index
                .remove_extents(|extent| removed.iter().any(|removed| removed.base == extent.base));
        }
        removed
    }

    /// A queue refers to a record.
    pub(super) fn add_ref(&mut self, offset: Offset) {
        *self.extra_mut().ref_counts.entry(offset).or_default() += 1;
    }

    /// A reference to a record is gone; returns whether it was the last.
    pub(super) fn remove_ref(&mut self, offset: Offset) -> bool {
        let Some(extra) = &mut self.extra else { return false };
        let Some(count) = extra.ref_counts.get_mut(&offset) else { return false };
        *count -= 1;
        if *count == 0 {
            extra.ref_counts.remove(&offset);
            return true;
        }
        false
    }

    /// Records in a range that queues refer to.
    pub(super) fn referenced_offsets(
        &self,
        base: Offset,
        last: Offset,
    ) -> impl Iterator<Item = Offset> {
        self.extra().ref_counts.range(base..=last).map(|(offset, _)| *offset)
    }

    /// A cursor moved; returns the range of batches that it was the last to hold.
    pub(super) fn move_floor(
        &mut self,
        name: &Bytes,
        before: Option<Offset>,
        after: Option<Offset>,
    ) -> Option<(Offset, Offset)> {
        let Extra { floors, readers, policy, .. } = self.extra_mut();
        if policy.interest_based {
            if let Some(before) = before {
                readers.remove(&(before, name.clone()));
            }
            readers.extend(after.map(|after| (after, Bytes::copy_from_slice(name))));
        }
        let lowest = |floors: &BTreeMap<Offset, u32>| floors.first_key_value().map(|(f, _)| *f);
        let pinned_from = lowest(floors);
        if let Some(after) = after {
            *floors.entry(after).or_default() += 1;
        }
        if let Some(before) = before
            && let Some(count) = floors.get_mut(&before)
        {
            *count -= 1;
            if *count == 0 {
                floors.remove(&before);
            }
        }
        let pinned_from = pinned_from?;
        let now = lowest(floors).unwrap_or(Offset::MAX);
        (now > pinned_from).then_some((pinned_from, now))
    }

    /// The lowest floor of the cursors on it.
    pub(super) fn floor(&self) -> Option<Offset> {
        self.extra().floors.first_key_value().map(|(floor, _)| *floor)
    }

    /// No cursor holds anything any more.
    pub(super) fn clear_floors(&mut self) {
        if let Some(extra) = &mut self.extra {
            extra.floors.clear();
        }
    }

    /// The window of a producer, to be changed; made if it is new. Says which were forgotten.
    pub(super) fn producer(
        &mut self,
        id: i64,
        over_budget: bool,
    ) -> (&mut ProducerState, Vec<i64>) {
        let producers = &mut self.extra_mut().producers;
        let mut removed = Vec::new();
        let max = if over_budget { PRODUCERS_MAX_OVER_BUDGET } else { PRODUCERS_MAX };
        if producers.len() >= max && !producers.contains_key(&id) {
            let newest =
                |window: &ProducerState| window.batches.back().map_or(0, |batch| batch.base);
            let mut all: Vec<_> = producers.values().map(newest).collect();
            all.sort_unstable();
            let quarter = all.len().saturating_sub(max - max / 4);
            let limit = all.get(quarter).copied().unwrap_or_default();
            producers.retain(|id, window| {
                let kept = newest(window) > limit;
                if !kept {
                    removed.push(*id);
                }
                kept
            });
        }
        (producers.entry(id).or_default(), removed)
    }

    /// The first visible record from an offset on, else the end.
    pub(super) fn first_visible(&self, from: Offset) -> Offset {
        let from = from.max(self.row.first);
        let mut spans = self.spans(from).map(|span| (span.base.max(from), span.last));
        let shown = spans.find(|(base, last)| self.any_visible(*base, *last));
        let hidden = self.hidden(false);
        let first = shown.and_then(|(base, last)| (base..=last).find(|at| !hidden.is_deleted(*at)));
        first.unwrap_or(self.row.next.max(from))
    }

    pub(super) fn bounds(&self) -> Bounds {
        let (first, end) = (self.first_visible(0), self.row.next);
        let last_deleted = self.extra().deleted.last();
        Bounds {
            first,
            contiguous_from: self.row.first.max(last_deleted.map_or(0, |last| last + 1)),
            end,
            records: self.visible,
            bytes: self.visible_bytes,
            pinned_bytes: self.bytes.saturating_sub(self.visible_bytes),
        }
    }

    /// The run that holds `offset`, or the first one behind it.
    pub(super) fn extent_from(&self, offset: Offset) -> Option<Extent> {
        self.index.extents_from(offset).next()
    }

    /// Takes a run out whose records are somewhere else from now on; false when it is gone.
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

    /// Puts a run in the place of the batches of the write-ahead log that it covers. What they
    /// counted for is now counted for by the run.
    pub(super) fn add_extent(&mut self, extent: Extent) {
        let batches = self.index.from(extent.base).take_while(|batch| batch.base <= extent.last);
        let removed: Vec<_> = batches.map(|batch| (batch.base, batch.last)).collect();
        let (mut bytes, mut visible) = (0, 0);
        for (base, last) in removed {
            let shown = self
                .index
                .at(base)
                .is_some_and(|batch| !batch.hidden && last >= self.row.first && !self.row.dropped);
            if let Some((location, column)) = self.index.remove(base) {
                bytes += location.bytes();
                visible += if shown { location.bytes() } else { 0 };
                self.subjects.release(&column, last - base + 1);
            }
        }
        self.bytes = self.bytes.saturating_sub(bytes) + u64::from(extent.bytes);
        let now = extent.bytes_from(self.row.first);
        self.visible_bytes = self.visible_bytes.saturating_sub(visible) + now;
        self.index.add_extent(extent);
    }

    /// After its rows were loaded: what follows from them.
    pub(super) fn loaded(&mut self) {
        let first = self.row.first;
        if let Some(extra) = &mut self.extra {
            extra.dedup.sort();
            extra.deleted.remove_below(first);
        }
    }
}

impl DedupWindow {
    /// Takes back an id.
    pub(super) fn load(&mut self, id: u128, offset: Offset, at_ms: i64) {
        self.seen.insert(id, (offset, at_ms));
        self.order.push_back((at_ms, id));
    }
}

/// The place of a found batch, and what readers see of it.
impl<P: Location> Log<P> {
    pub(super) fn locate(
        &self,
        batch: &BatchView<'_, P>,
        hidden: &DeletedOffsets,
    ) -> LocatedBatch<P> {
        LocatedBatch {
            base: batch.base,
            last: batch.last,
            max_timestamp_ms: batch.max_timestamp_ms,
            location: batch.location.clone(),
            subjects: self.subjects.subjects(&batch.column),
            hidden: hidden.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::mutation::ProducerBatch;

    #[test]
    fn a_log_remembers_few_producers_while_there_are_too_many_those_that_wrote_last() {
        let mut log = Log::<Bytes>::new(LogRow::none(LogId(1)));
        let write = |log: &mut Log<Bytes>, id: i64, base: u64, over_budget| {
            let (window, removed) = log.producer(id, over_budget);
            let batch = ProducerBatch { first_sequence: 0, last_sequence: 0, base, last: base };
            window.batches.push_back(batch);
            removed.len()
        };
        for id in 0..1_000 {
            assert_eq!(write(&mut log, id, id.unsigned_abs(), false), 0);
        }
        let removed = write(&mut log, 1_000, 1_000, true);
        assert!(removed > 0);
        for id in 1_001..1_100 {
            write(&mut log, id, id.unsigned_abs(), true);
        }
        let producers = &log.extra().producers;
        assert!(producers.len() <= PRODUCERS_MAX_OVER_BUDGET, "{}", producers.len());
        assert!((1_090..1_100).all(|id| producers.contains_key(&id)));
    }

    #[test]
    fn more_ids_go_than_come_while_there_are_too_many_the_oldest_first() {
        let mut dedup = DedupWindow::default();
        for id in 0..5_000 {
            assert!(dedup.push((id, 0), 0, 1_000, false).is_empty());
        }
        for id in 5_000..6_000 {
            assert_eq!(dedup.push((id, 0), 1, 1_000, true).len(), 2);
        }
        assert_eq!(dedup.seen.len(), 4_000);
        assert!(!dedup.seen.contains_key(&1_999) && dedup.seen.contains_key(&2_000));
    }

    #[test]
    fn a_log_that_does_nothing_stays_small() {
        // Beside this it costs a place in a table. A place in the journal takes 16 bytes.
        assert_eq!(size_of::<Log<(u64, u64)>>(), 176);
    }
}
