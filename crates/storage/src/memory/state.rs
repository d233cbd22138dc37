//! What an engine knows: logs, rows, cursors and references, as the committed images made it.
//!
//! The bytes of batches are elsewhere; the state keeps a [`Place`] for each that stands in the
//! write-ahead log, and a [`Run`] for what rests. It changes by images alone, group by group, and
//! it is the same whether they are applied once as they are committed, or again in a replay on
//! top of the rows that were taken at some group: what those rows know already is passed over.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use model::subject::Subject;

use super::checkpoint_rows::refs_block;
pub use super::checkpoint_rows::{LogValue, RowKey, RowValue};
pub use super::log::{DeletedOffsets, Extent, LocatedBatch, StoredRef};
use super::log::{Log, Reader, RowStatus};
use super::log_table::LogTable;
use super::memory_usage::{MemoryUsage, adjust};
use super::mutation::{BatchMeta, BatchRef, LogRow, Mutation, ProducerState};
use super::offset_set::block_of;
use crate::{
    Bounds, CursorState, DiscardPolicy, LogId, Offset, RefState, Reference, RetentionPolicy,
    WriteMode, ranges,
};

/// Windows of producers over all logs, beyond which each log keeps only few more.
const PRODUCERS_MAX: u64 = 250_000;
/// The same for ids of messages.
const DEDUP_IDS_MAX: u64 = 4 << 20;

/// Where the bytes of a batch are.
pub trait Location: Clone + Debug + Send + Sync {
    /// Which unit of reclaiming they are in; 0 where there is none.
    fn segment_id(&self) -> u32;
    /// How many they are.
    fn bytes(&self) -> u64;
}

impl Location for Bytes {
    fn segment_id(&self) -> u32 {
        0
    }

    fn bytes(&self) -> u64 {
        self.len() as u64
    }
}

/// See the module's text.
#[derive(Debug)]
pub struct State<P> {
    pub(super) logs: LogTable<P>,
    pub(super) tables: BTreeMap<Box<str>, BTreeMap<Bytes, Row>>,
    /// Rows of tables while they are loaded: they come in order, and a map of all of them at once
    /// costs less than one insertion after the other.
    loading: BTreeMap<Box<str>, Vec<(Bytes, Row)>>,
    pub(super) cursors: BTreeMap<(Bytes, LogId), CursorState>,
    /// Batches by home: what was put there, gone or not.
    segments: BTreeMap<u32, Vec<(LogId, Offset)>>,
    /// Runs in each resting file.
    files: HashMap<u64, u32>,
    /// Resting files without a run.
    dead_files: Vec<u64>,
    /// Resting files of which something may have died.
    touched_files: HashSet<u64>,
    pub(super) dirty: Dirty,
    pub(super) usage: MemoryUsage,
    /// The group that was applied last.
    applied: u64,
    /// The rows that were loaded know all up to this group.
    checkpoint_lsn: u64,
}

/// A row of a table.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) value: Bytes,
    pub(super) dirty: bool,
}

/// Rows that have changed: those that carry a mark of their own, and the others.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    /// Those of logs, of which there may be a million.
    logs: Vec<LogId>,
    marked: Vec<RowKey>,
    others: HashSet<RowKey>,
}

impl Dirty {
    pub(super) fn len(&self) -> usize {
        self.logs.len() + self.marked.len() + self.others.len()
    }

    pub(super) fn take(&mut self) -> Vec<RowKey> {
        let logs = std::mem::take(&mut self.logs).into_iter().map(RowKey::Log);
        let marked = std::mem::take(&mut self.marked);
        logs.chain(marked).chain(std::mem::take(&mut self.others)).collect()
    }

    pub(super) fn extend(&mut self, keys: impl IntoIterator<Item = RowKey>) {
        self.others.extend(keys);
    }

    fn mark_log(&mut self, id: LogId) {
        self.logs.push(id);
    }

    fn mark(&mut self, key: RowKey) {
        self.marked.push(key);
    }

    fn add(&mut self, key: RowKey) {
        self.others.insert(key);
    }
}

/// A batch that is to rest.
#[derive(Clone, Debug)]
pub struct FlushCandidate<P> {
    /// Offset of the first record.
    pub base: Offset,
    /// Offset of the last record.
    pub last: Offset,
    /// The highest timestamp.
    pub max_timestamp_ms: i64,
    /// Engine clock when it was appended.
    pub appended_ms: i64,
    /// Where it is.
    pub location: P,
    /// The subjects of its records.
    pub subjects: crate::Subjects,
}

impl<P: Location> Default for State<P> {
    fn default() -> Self {
        Self::new()
    }
}

impl<P: Location> State<P> {
    /// An empty state.
    pub fn new() -> Self {
        Self {
            logs: LogTable::new(),
            tables: BTreeMap::new(),
            loading: BTreeMap::new(),
            cursors: BTreeMap::new(),
            segments: BTreeMap::new(),
            files: HashMap::new(),
            dead_files: Vec::new(),
            touched_files: HashSet::new(),
            dirty: Dirty::default(),
            usage: MemoryUsage::default(),
            applied: 0,
            checkpoint_lsn: 0,
        }
    }

    /// The rows are loaded; they know all effects up to the group `known`.
    pub fn loaded(&mut self, known: u64) {
        self.checkpoint_lsn = known;
        self.applied = known;
        for log in self.logs.iter_mut() {
            log.loaded();
        }
        for (table, rows) in std::mem::take(&mut self.loading) {
            self.tables.insert(table, rows.into_iter().collect());
        }
    }

    /// The images that come now are those of this group.
    pub fn begin(&mut self, lsn: u64) {
        self.applied = self.applied.max(lsn);
    }

    /// The group that was applied last.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Whether the effects of this group are known from rows.
    pub fn is_checkpointed(&self, lsn: u64) -> bool {
        lsn <= self.checkpoint_lsn
    }

    /// Takes in an image other than a batch.
    pub fn apply(&mut self, meta: &Mutation) {
        match meta {
            Mutation::Log(row) => self.apply_log(row),
            Mutation::SetRetention { log, policy } => self.apply_policy(*log, policy),
            Mutation::Batch(_) => debug_assert!(false, "a batch comes with its place"),
            Mutation::Delete { log, ranges } => self.apply_delete(*log, ranges),
            Mutation::Unpin { log, ranges } => self.apply_unpin(*log, ranges),
            Mutation::Cursor { name, log, state } => self.apply_cursor(name, *log, state.as_ref()),
            Mutation::Settle { queue, queue_offsets } => self.apply_settle(*queue, queue_offsets),
            Mutation::UpdateRefs { queue, states } => self.apply_update_refs(*queue, states),
            Mutation::Row { table, key, value } => self.apply_row(table, key, value.as_ref()),
            Mutation::Producer { log, id, window } => {
                self.with_producer(*log, *id, |known| known.clone_from(window));
            }
        }
    }

    /// Changes the window of a producer; others may be forgotten for it.
    fn with_producer(&mut self, id: LogId, producer: i64, change: impl FnOnce(&mut ProducerState)) {
        let over_budget = self.usage.producers >= PRODUCERS_MAX;
        let log = self.log_mut(id);
        let before = log.extra().producers.len();
        let (window, removed) = log.producer(producer, over_budget);
        change(window);
        let after = log.extra().producers.len();
        adjust(&mut self.usage.producers, before, after);
        self.dirty.add(RowKey::Producer(id, producer));
        self.dirty.extend(removed.into_iter().map(|removed| RowKey::Producer(id, removed)));
    }

    /// Takes in a batch whose bytes are at `place`.
    pub fn apply_batch(&mut self, meta: &BatchMeta, place: P) {
        let segment_id = place.segment_id();
        let log = self.log_mut(meta.log);
        let before = log.subjects.heap_subjects();
        let inserted = log.insert(meta, place, false);
        let slots = if inserted { log.index_subjects(meta) } else { Vec::new() };
        let after = log.subjects.heap_subjects();
        adjust(&mut self.usage.subjects, before, after);
        if !inserted {
            return;
        }
        let log = self.log_mut(meta.log);
        let clean = !std::mem::replace(&mut log.row.dirty, true);
        let mut keys = Vec::new();
        for slot in slots {
            if let Some(slot) = log.subjects.get(slot) {
                // A clone would leave its count of users behind for as long as the slot is there.
                keys.push(RowKey::Subject(meta.log, slot.subject.detached()));
            }
        }
        if let Some(producer) = &meta.producer {
            self.with_producer(meta.log, producer.id, |window| {
                window.push(producer, meta.base, meta.last);
            });
        }
        if clean {
            self.dirty.mark_log(meta.log);
        }
        keys.into_iter().for_each(|key| self.dirty.mark(key));
        for (index, id) in &meta.dedup_ids {
            let over_budget = self.usage.dedup_ids >= DEDUP_IDS_MAX;
            let extra = self.log_mut(meta.log).extra_mut();
            let before = extra.dedup.seen.len();
            let offset = meta.base + u64::from(*index);
            let window = extra.policy.dedup_window_ms;
            let removed = extra.dedup.push((*id, offset), meta.appended_ms, window, over_budget);
            let after = extra.dedup.seen.len();
            adjust(&mut self.usage.dedup_ids, before, after);
            self.dirty.add(RowKey::DedupId(meta.log, *id));
            self.dirty.extend(removed.into_iter().map(|id| RowKey::DedupId(meta.log, id)));
        }
        for targets in meta.targets.chunk_by(|one, next| one.queue == next.queue) {
            self.apply_targets(meta, targets);
        }
        self.note_segment(segment_id, meta);
        let log = self.log_mut(meta.log);
        if log.row.dropped || meta.last < log.row.first {
            self.free(meta.log, (meta.base, meta.last + 1));
        }
    }

    /// Takes in the place of a batch of a group whose effects are known from rows.
    pub fn restore_batch_location(&mut self, meta: &BatchMeta, place: P) {
        let segment_id = place.segment_id();
        let Some(log) = self.logs.get_mut(meta.log) else { return };
        let before = log.subjects.heap_subjects();
        let inserted = log.insert(meta, place, true);
        adjust(&mut self.usage.subjects, before, log.subjects.heap_subjects());
        if inserted {
            self.note_segment(segment_id, meta);
            // It may have been let go of already; then its bytes are not counted any more.
            let Some(log) = self.logs.get_mut(meta.log) else { return };
            let (bytes, before) = (log.bytes, log.subjects.heap_subjects());
            let _ = log.free((meta.base, meta.last + 1));
            log.bytes = bytes;
            adjust(&mut self.usage.subjects, before, log.subjects.heap_subjects());
        }
    }

    fn note_segment(&mut self, segment_id: u32, meta: &BatchMeta) {
        if segment_id > 0 {
            self.segments.entry(segment_id).or_default().push((meta.log, meta.base));
        }
    }

    /// References of one queue.
    fn apply_targets(&mut self, meta: &BatchMeta, targets: &[BatchRef]) {
        let Some(id) = targets.first().map(|target| target.queue) else { return };
        let ends = targets.iter().map(|target| target.queue_offset + 1);
        let queue = self.log_mut(id);
        queue.row.next = ends.fold(queue.row.next, u64::max);
        let clean = !std::mem::replace(&mut queue.row.dirty, true);
        let dropped = queue.row.dropped;
        if clean {
            self.dirty.mark_log(id);
        }
        if dropped {
            return;
        }
        let mut refs = std::mem::take(&mut self.log_mut(id).extra_mut().refs);
        let before = refs.len();
        let mut block = None;
        let log = self.logs.get_or_insert(meta.log);
        for BatchRef { index, queue_offset, priority, .. } in targets.iter().copied() {
            let (log_id, offset) = (meta.log, meta.base + u64::from(index));
            let reference =
                StoredRef { log: log_id, offset, priority, deliveries: 0, not_before_ms: 0 };
            if refs.insert(queue_offset, reference).is_some() {
                continue;
            }
            log.add_ref(offset);
            let touched = refs_block(queue_offset);
            if block.replace(touched) != Some(touched) {
                self.dirty.add(RowKey::Refs(id, touched));
            }
        }
        adjust(&mut self.usage.refs, before, refs.len());
        self.log_mut(id).extra_mut().refs = refs;
    }

    pub(super) fn load_ref(&mut self, queue: LogId, place: u64, reference: StoredRef) {
        if !self.logs.contains(queue) {
            return;
        }
        let new = self.log_mut(queue).extra_mut().refs.insert(place, reference).is_none();
        self.usage.refs += u64::from(new);
        if let Some(log) = self.logs.get_mut(reference.log) {
            log.add_ref(reference.offset);
        }
    }

    fn changed(&mut self, id: LogId) {
        if let Some(log) = self.logs.get_mut(id)
            && !std::mem::replace(&mut log.row.dirty, true)
        {
            self.dirty.mark_log(id);
        }
    }

    fn apply_log(&mut self, row: &LogRow) {
        // An image may come before records that have their offsets: these are not past.
        if row.first > self.log_mut(row.log).row.first {
            self.trim(row.log, row.first);
        }
        let log = self.log_mut(row.log);
        let before = log.row();
        log.set_row(&LogRow { first: before.first, next: before.next.max(row.next), ..*row });
        self.changed(row.log);
        if row.dropped && !before.dropped {
            self.drop_log(row.log);
        }
    }

    /// Moves the first offset of a log up, past deleted records too: else a log whose records are
    /// all superseded one day would remember each of them.
    fn trim(&mut self, id: LogId, first: Offset) {
        let Some(first) = self.logs.get(id).map(|log| log.first_visible(first)) else { return };
        self.clear_deleted_rows(id, first);
        if let Some(range) = self.logs.get_mut(id).and_then(|log| log.trim(first)) {
            self.changed(id);
            self.free(id, range);
            self.sweep_subjects(id);
        }
    }

    /// What was deleted below an offset is out of sight without the rows that say so.
    fn clear_deleted_rows(&mut self, id: LogId, below: Offset) {
        let Some(log) = self.logs.get(id) else { return };
        let blocks = log.extra().deleted.blocks(below);
        self.dirty.extend(blocks.into_iter().map(|block| RowKey::Deleted(id, block)));
    }

    fn sweep_subjects(&mut self, id: LogId) {
        let Some(log) = self.logs.get_mut(id) else { return };
        let before = log.subjects.heap_subjects();
        let swept = log.subjects.sweep(log.row.first);
        adjust(&mut self.usage.subjects, before, log.subjects.heap_subjects());
        for removed in swept {
            self.dirty.add(RowKey::Subject(id, removed));
        }
    }

    fn apply_policy(&mut self, id: LogId, policy: &RetentionPolicy) {
        let readers = policy.interest_based.then(|| self.readers(id).collect());
        let log = self.log_mut(id);
        let next = log.row.next;
        let extra = log.extra_mut();
        if extra.policy.max_per_subject != policy.max_per_subject {
            extra.counted_from = next;
            let counted = log.subjects.clear_newest();
            self.dirty.extend(counted.into_iter().map(|subject| RowKey::Subject(id, subject)));
        }
        let extra = self.log_mut(id).extra_mut();
        extra.policy = policy.clone();
        extra.readers = readers.unwrap_or_default();
        self.changed(id);
        self.expire_acked(id, Vec::new());
    }

    /// The log that was marked as dropped lets go of all that nobody holds.
    fn drop_log(&mut self, id: LogId) {
        // There may be a million cursors, and hardly any queue has one.
        if self.logs.get(id).is_some_and(|log| log.floor().is_some()) {
            let cursors = self.cursors.keys().filter(|(_, log)| *log == id);
            let names: Vec<_> = cursors.map(|(name, _)| name.clone()).collect();
            for name in names {
                self.apply_cursor(&name, id, None);
            }
        }
        self.clear_deleted_rows(id, Offset::MAX);
        let Some(log) = self.logs.get_mut(id) else { return };
        log.clear_floors();
        let mut removed: Vec<_> =
            log.subjects.all().map(|slot| RowKey::Subject(id, slot.subject.into_owned())).collect();
        let queue_offsets: Vec<_> = log.extra().refs.keys().copied().collect();
        let producers =
            log.extra().producers.keys().map(|producer| RowKey::Producer(id, *producer));
        removed.extend(producers);
        removed.extend(log.extra().dedup.seen.keys().map(|dedup| RowKey::DedupId(id, *dedup)));
        if !log.extra().producers.is_empty() {
            adjust(&mut self.usage.producers, log.extra().producers.len(), 0);
            log.extra_mut().producers.clear();
        }
        self.dirty.extend(removed);
        self.apply_settle(id, &queue_offsets);
        self.free(id, (0, Offset::MAX));
        self.remove_if_dropped(id);
    }

    /// Removes a dropped log of which nothing is held any more.
    fn remove_if_dropped(&mut self, id: LogId) {
        if let Some(log) = self.logs.get(id)
            && log.row.dropped
            && log.is_empty()
        {
            self.changed(id);
            if let Some(log) = self.logs.remove(id) {
                let extra = log.extra();
                adjust(&mut self.usage.subjects, log.subjects.heap_subjects(), 0);
                adjust(&mut self.usage.producers, extra.producers.len(), 0);
                adjust(&mut self.usage.dedup_ids, extra.dedup.seen.len(), 0);
                adjust(&mut self.usage.refs, extra.refs.len(), 0);
            }
        }
    }

    fn apply_delete(&mut self, id: LogId, ranges: &[Range<Offset>]) {
        let mut touched = Vec::new();
        for range in ranges {
            let Some(log) = self.logs.get_mut(id) else { return };
            touched.extend(log.delete(range));
            let last = range.end.saturating_sub(1).max(range.start).min(log.row.next);
            for block in block_of(range.start)..=block_of(last) {
                self.dirty.add(RowKey::Deleted(id, block));
            }
        }
        self.changed(id);
        touched.dedup();
        for (base, last) in touched {
            self.free(id, (base, last + 1));
        }
        self.trim(id, 0);
    }

    fn apply_unpin(&mut self, id: LogId, ranges: &[Range<Offset>]) {
        let Some(log) = self.logs.get_mut(id) else { return };
        // Below the lowest floor no cursor waits in any case.
        let Some(floor) = log.floor() else { return };
        let mut touched = Vec::new();
        for range in ranges {
            let (base, end) = (range.start.max(floor), range.end.min(log.row.next));
            let Some(last) = end.checked_sub(1).filter(|last| *last >= base) else { continue };
            touched.extend(log.unpin(base, last));
            let blocks = block_of(base)..=block_of(last);
            self.dirty.extend(blocks.map(|block| RowKey::Unpinned(id, block)));
        }
        touched.dedup();
        for (base, last) in touched {
            self.free(id, (base, last + 1));
        }
    }

    /// The lowest floor has moved up: below it nothing needs to be waived.
    fn clear_unpinned(&mut self, id: LogId, below: Offset) {
        let Some(log) = self.logs.get_mut(id) else { return };
        let blocks = log.extra().unpinned.blocks(below);
        if !blocks.is_empty() {
            log.extra_mut().unpinned.remove_below(below);
            self.dirty.extend(blocks.into_iter().map(|block| RowKey::Unpinned(id, block)));
        }
    }

    fn apply_cursor(&mut self, name: &Bytes, id: LogId, state: Option<&CursorState>) {
        let key = (name.clone(), id);
        let before = match state {
            Some(state) => match self.cursors.get_mut(&key) {
                Some(place) => Some(std::mem::replace(place, state.clone())),
                None => {
                    let key = (Bytes::copy_from_slice(name), id);
                    self.cursors.insert(key, state.clone())
                }
            },
            None => self.cursors.remove(&key),
        };
        self.dirty.add(RowKey::Cursor(name.clone(), id));
        if state.is_none() && before.is_none() {
            return;
        }
        let log = self.log_mut(id);
        let interest_based = log.extra().policy.interest_based;
        let floor = before.as_ref().map(|before| before.floor);
        let freed = log.move_floor(name, floor, state.map(|state| state.floor));
        if interest_based {
            let new = state.map(|state| state.acked_since(before.as_ref()));
            self.expire_acked(id, new.unwrap_or_default());
        }
        if let Some(range) = freed {
            self.clear_unpinned(id, range.1);
            self.free(id, range);
        }
    }

    pub(super) fn load_cursor(&mut self, name: Bytes, id: LogId, state: CursorState) {
        if !self.logs.contains(id) {
            return;
        }
        self.log_mut(id).move_floor(&name, None, Some(state.floor));
        self.cursors.insert((name, id), state);
    }

    /// The cursors on a log.
    pub(super) fn readers(&self, id: LogId) -> impl Iterator<Item = Reader> {
        let cursors = self.cursors.iter().filter(move |((_, log), _)| *log == id);
        cursors.map(|((name, _), state)| (state.floor, name.clone()))
    }

    /// In a log that keeps records until they are consumed: what all cursors are done with goes
    /// out of sight. `new` is what one of them has just settled.
    fn expire_acked(&mut self, id: LogId, new: Vec<Range<Offset>>) {
        let Some(log) = self.logs.get(id) else { return };
        if !log.extra().policy.interest_based {
            return;
        }
        let Some(floor) = log.floor() else { return };
        let readers = log.extra().readers.iter();
        let states = readers.filter_map(|(_, name)| self.cursors.get(&(name.clone(), id)));
        let removed = CursorState::acked_by_all(ranges::from(&new, floor), states);
        if !removed.is_empty() {
            // A cursor that stays behind holds them no longer, either.
            self.apply_unpin(id, &removed);
            self.apply_delete(id, &removed);
        }
        let next = self.logs.get(id).map_or(0, |log| log.row.next);
        self.trim(id, floor.min(next));
    }

    fn apply_settle(&mut self, queue: LogId, queue_offsets: &[u64]) {
        for place in queue_offsets {
            let Some(log) = self.logs.get_mut(queue) else { return };
            if log.extra().refs.is_empty() {
                return;
            }
            let Some(reference) = log.extra_mut().refs.remove(place) else { continue };
            self.usage.refs -= 1;
            self.dirty.add(RowKey::Refs(queue, refs_block(*place)));
            let Some(log) = self.logs.get_mut(reference.log) else { continue };
            if log.remove_ref(reference.offset) {
                self.free(reference.log, (reference.offset, reference.offset + 1));
                self.remove_if_dropped(reference.log);
            }
        }
    }

    fn apply_update_refs(&mut self, queue: LogId, states: &[RefState]) {
        let Some(log) = self.logs.get_mut(queue) else { return };
        for state in states {
            if let Some(reference) = log.extra_mut().refs.get_mut(&state.queue_offset) {
                reference.deliveries = state.deliveries;
                reference.not_before_ms = state.not_before_ms;
                self.dirty.add(RowKey::Refs(queue, refs_block(state.queue_offset)));
            }
        }
    }

    fn apply_row(&mut self, table: &str, key: &Bytes, value: Option<&Bytes>) {
        if !self.tables.contains_key(table) {
            self.tables.insert(table.into(), BTreeMap::new());
        }
        let Some(rows) = self.tables.get_mut(table) else { return };
        let clean = match value {
            Some(value) => {
                let row = Row { value: Bytes::copy_from_slice(value), dirty: true };
                self.usage.add_row(key.len(), value.len());
                match rows.get_mut(key) {
                    Some(place) => {
                        self.usage.remove_row(key.len(), place.value.len());
                        !std::mem::replace(place, row).dirty
                    }
                    None => rows.insert(Bytes::copy_from_slice(key), row).is_none(),
                }
            }
            None => rows.remove(key).is_some_and(|row| {
                self.usage.remove_row(key.len(), row.value.len());
                !row.dirty
            }),
        };
        if clean {
            self.dirty.mark(RowKey::Row(Arc::from(table), Bytes::copy_from_slice(key)));
        }
    }

    pub(super) fn load_table_row(&mut self, table: &str, key: Bytes, value: Bytes) {
        if !self.loading.contains_key(table) {
            self.loading.insert(table.into(), Vec::new());
        }
        if let Some(rows) = self.loading.get_mut(table) {
            self.usage.add_row(key.len(), value.len());
            rows.push((key, Row { value, dirty: false }));
        }
    }

    /// The log; outside of its creation it is there.
    pub(super) fn log_mut(&mut self, id: LogId) -> &mut Log<P> {
        self.logs.get_or_insert(id)
    }

    /// Lets go of what nobody needs in a range of a log.
    fn free(&mut self, id: LogId, range: (Offset, Offset)) {
        let Some(log) = self.logs.get_mut(id) else { return };
        let touched = log.extent_from(range.0).filter(|extent| extent.base < range.1);
        let before = log.subjects.heap_subjects();
        let removed = log.free(range);
        adjust(&mut self.usage.subjects, before, log.subjects.heap_subjects());
        if removed.is_empty() {
            self.touched_files.extend(touched.map(|extent| extent.file));
            return;
        }
        self.changed(id);
        for extent in removed {
            self.uncount_extent(&extent);
        }
    }

    pub(super) fn count_extent(&mut self, extent: &Extent) {
        self.usage.extents += 1;
        *self.files.entry(extent.file).or_default() += 1;
    }

    fn uncount_extent(&mut self, extent: &Extent) {
        self.usage.extents -= 1;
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

    /// All images were applied: what was not stored is gone, and logs that hold a lease go on at
    /// its end.
    pub fn finish_replay(&mut self) {
        let ids: Vec<_> = self.logs.ids().collect();
        for id in &ids {
            let Some(log) = self.logs.get_mut(*id) else { continue };
            if log.row.lease > log.row.next {
                log.row.next = log.row.lease;
                log.row.status = RowStatus::OffsetGap;
                self.changed(*id);
            }
        }
        // References and records of memory were of the run that has ended.
        let lost = |logs: &LogTable<P>, id: LogId| {
            logs.get(id).is_none_or(|log| log.row.mode == WriteMode::Memory)
        };
        for id in ids {
            let Some(log) = self.logs.get(id) else { continue };
            let refs = log.extra().refs.iter();
            let removed = refs
                .filter(|(_, reference)| lost(&self.logs, id) || lost(&self.logs, reference.log));
            let queue_offsets: Vec<_> = removed.map(|(place, _)| *place).collect();
            self.apply_settle(id, &queue_offsets);
            if let Some(log) = self.logs.get(id).filter(|log| log.row.mode == WriteMode::Memory) {
                let row = LogRow { first: log.row.next, ..log.row() };
                self.apply_log(&row);
                self.remove_if_dropped(id);
            }
        }
    }

    /// Images that end all leases: the logs go on without a gap after a clean stop.
    pub fn end_leases(&self) -> Vec<Mutation> {
        let leased = self.logs.iter().filter(|log| log.exists() && log.row.lease > log.row.next);
        let mut rows: Vec<_> =
            leased.map(|log| LogRow { lease: log.row.next, ..log.row() }).collect();
        rows.sort_unstable_by_key(|row| row.log);
        rows.into_iter().map(Mutation::Log).collect()
    }

    /// The logs that exist, in order.
    pub fn logs(&self) -> Vec<LogId> {
        let existing = self.logs.iter().filter(|log| log.exists());
        let mut ids: Vec<_> = existing.map(|log| log.row.log).collect();
        ids.sort_unstable();
        ids
    }

    /// The tables with the number of their rows.
    pub fn tables(&self) -> Vec<(String, usize)> {
        self.tables.iter().map(|(name, rows)| (name.to_string(), rows.len())).collect()
    }

    /// The row of a log that exists.
    pub fn row(&self, log: LogId) -> Option<LogRow> {
        self.existing(log).map(Log::row)
    }

    pub(super) fn existing(&self, log: LogId) -> Option<&Log<P>> {
        self.logs.get(log).filter(|log| log.exists())
    }

    /// Whether a log went on at the end of a lease without an image of it.
    pub(super) fn has_offset_gap(&self, log: LogId) -> bool {
        self.logs.get(log).is_some_and(|log| log.row.status == RowStatus::OffsetGap)
    }

    /// The window of a producer.
    pub(super) fn window(&self, log: LogId, id: i64) -> Option<&ProducerState> {
        self.logs.get(log)?.extra().producers.get(&id)
    }

    /// Batches that were put into homes up to this one, gone or not: in order, each once.
    pub fn batches_in_segments(&self, segment_id: u32) -> Vec<(LogId, Offset)> {
        let mut all: Vec<_> = self
            .segments
            .range(..=segment_id)
            .flat_map(|(_, batches)| batches.iter().copied())
            .collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Nothing of these homes is asked for any more.
    pub fn forget_segments(&mut self, segment_id: u32) {
        self.segments = self.segments.split_off(&(segment_id + 1));
    }

    /// Batches among `range` that are still needed and in one of the homes up to `home`, at most
    /// `limit`.
    pub fn flush_candidates(
        &self,
        id: LogId,
        range: Range<Offset>,
        segment_id: u32,
        limit: usize,
    ) -> Vec<FlushCandidate<P>> {
        let batches = self.logs.get(id).into_iter().flat_map(|log| log.index.from(range.start));
        let bases = batches.map(|batch| batch.base).take_while(|base| *base < range.end);
        bases.filter_map(|base| self.flush_candidate(id, base, segment_id)).take(limit).collect()
    }

    /// A batch that is still needed, if it is in one of the homes up to `home`.
    pub fn flush_candidate(
        &self,
        id: LogId,
        base: Offset,
        segment_id: u32,
    ) -> Option<FlushCandidate<P>> {
        let log = self.logs.get(id)?;
        let batch = log.index.at(base).filter(|batch| batch.base == base)?;
        let place = batch.location;
        ((1..=segment_id).contains(&place.segment_id())).then(|| FlushCandidate {
            base,
            last: batch.last,
            max_timestamp_ms: batch.max_timestamp_ms,
            appended_ms: batch.appended_ms,
            location: place.clone(),
            subjects: log.subjects.subjects(&batch.column),
        })
    }

    /// Whether records between two neighbouring batches of a run may be missing: what is there is
    /// out of sight.
    pub fn is_gap_hidden(&self, id: LogId, gap: Range<Offset>) -> bool {
        let Some(log) = self.logs.get(id) else { return true };
        if log.row.dropped || gap.end <= log.row.first {
            return true;
        }
        let hidden = log.hidden(false);
        gap.end - gap.start <= 1 << 16 && gap.into_iter().all(|at| hidden.hides(at))
    }

    /// A run takes the place of the batches that it holds, unless nobody needs any of them.
    pub fn add_extent(&mut self, id: LogId, extent: Extent) {
        let Some(log) = self.logs.get_mut(id) else { return };
        log.add_extent(extent);
        self.count_extent(&extent);
        self.changed(id);
        self.free(id, (extent.base, extent.last + 1));
        self.remove_if_dropped(id);
    }

    /// A run is not read any more: others take its place at once.
    pub fn remove_extent(&mut self, id: LogId, extent: &Extent) {
        let Some(log) = self.logs.get_mut(id) else { return };
        if log.remove_extent(extent) {
            self.uncount_extent(extent);
            self.changed(id);
        }
    }

    /// The runs of a log, in order.
    pub fn extents(&self, id: LogId) -> Vec<Extent> {
        self.logs.get(id).map(|log| log.extents().collect()).unwrap_or_default()
    }

    /// The run of a log in a file that begins at this offset.
    pub fn extent_in(&self, id: LogId, file: u64, base: Offset) -> Option<Extent> {
        self.logs
            .get(id)?
            .extent_from(base)
            .filter(|extent| extent.base == base && extent.file == file)
    }

    /// Which of these records anybody needs.
    pub fn is_needed(&self, id: LogId, offset: Offset) -> bool {
        self.logs.get(id).is_some_and(|log| log.is_record_needed(offset))
    }

    /// How many records of `base..=last` anybody needs, about.
    pub fn needed_in(&self, id: LogId, base: Offset, last: Offset) -> u64 {
        let Some(log) = self.logs.get(id) else { return 0 };
        let visible = if log.row.dropped {
            0
        } else {
            log.live_in(&(base.max(log.row.first)..last.saturating_add(1)))
        };
        let referred = log.referenced_offsets(base, last).take(100_000).count() as u64;
        visible.max(log.pinned_by_cursors_in(base, last)) + referred
    }

    /// Resting files that hold no run any more, once.
    pub fn take_dead_files(&mut self) -> Vec<u64> {
        let mut dead = std::mem::take(&mut self.dead_files);
        // The first run of a file may have died before the second was taken in.
        dead.retain(|file| !self.files.contains_key(file));
        dead
    }

    /// Resting files of which something may have died since the last time.
    pub fn take_touched_files(&mut self) -> Vec<u64> {
        self.touched_files.drain().collect()
    }

    /// How many resting files hold something.
    pub fn file_count(&self) -> usize {
        self.files.len()
    }

    /// Whether a resting file holds something.
    pub fn uses_file(&self, file: u64) -> bool {
        self.files.contains_key(&file)
    }

    /// Bytes of the batches in the index.
    pub fn live_bytes(&self) -> u64 {
        self.logs.iter().map(|log| log.bytes).sum()
    }

    /// See [`Engine::bounds`](crate::Engine::bounds).
    pub fn bounds(&self, log: LogId) -> Option<Bounds> {
        self.existing(log).map(Log::bounds)
    }

    /// See [`Engine::policy`](crate::Engine::policy).
    pub fn retention(&self, log: LogId) -> Option<RetentionPolicy> {
        self.existing(log).map(|log| log.extra().policy.clone())
    }

    /// See [`Engine::get`](crate::Engine::get).
    pub fn get(&self, table: &str, key: &[u8]) -> Option<Bytes> {
        self.tables.get(table)?.get(key).map(|row| row.value.clone())
    }

    /// See [`Engine::scan`](crate::Engine::scan).
    pub fn scan(&self, table: &str, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        let Some(rows) = self.tables.get(table) else { return Vec::new() };
        let rows = rows.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)).take(limit);
        rows.map(|(key, row)| (key.clone(), row.value.clone())).collect()
    }

    /// See [`Engine::cursors`](crate::Engine::cursors).
    pub fn cursors(&self, from: &[u8], limit: usize) -> Vec<(Bytes, LogId, CursorState)> {
        let from = (Bytes::copy_from_slice(from), LogId(0));
        let cursors = self.cursors.range(from..).take(limit);
        cursors.map(|((name, log), state)| (name.clone(), *log, state.clone())).collect()
    }

    /// See [`Engine::refs`](crate::Engine::refs).
    pub fn refs(&self, queue: LogId, from: u64, limit: usize) -> Vec<Reference> {
        let Some(queue) = self.existing(queue) else { return Vec::new() };
        let refs = queue.extra().refs.range(from..).take(limit);
        refs.map(|(place, reference)| Reference {
            queue_offset: *place,
            log: reference.log,
            offset: reference.offset,
            priority: reference.priority,
            deliveries: reference.deliveries,
            not_before_ms: reference.not_before_ms,
        })
        .collect()
    }

    /// What a query has found about a subject whose last record was deleted.
    pub fn correct_last(&mut self, id: LogId, subject: &Subject, from: Offset, to: Option<Offset>) {
        let Some(log) = self.logs.get_mut(id) else { return };
        let first = log.row.first;
        let Some(slot) = log.subjects.find(subject) else { return };
        if log.subjects.get(slot).is_none_or(|slot| slot.last != Some(from)) {
            return;
        }
        log.subjects.correct_last(slot, to);
        self.dirty.add(RowKey::Subject(id, subject.clone()));
        if to.is_none()
            && let Some(log) = self.logs.get_mut(id)
        {
            let before = log.subjects.heap_subjects();
            log.subjects.remove_if_idle(slot, first);
            adjust(&mut self.usage.subjects, before, log.subjects.heap_subjects());
        }
    }
}

/// Whether a policy refuses instead of dropping.
pub(super) fn discards_new(policy: &RetentionPolicy) -> bool {
    policy.discard == DiscardPolicy::New
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two logs with ten offsets each, and a run for them.
    fn two_logs() -> (State<Bytes>, Extent) {
        let mut state = State::new();
        for log in [LogId(1), LogId(2)] {
            state.apply(&Mutation::Log(LogRow { next: 10, ..LogRow::none(log) }));
        }
        let (file, section) = (7, (4096, 77));
        let extent = Extent {
            base: 0,
            last: 4,
            file,
            section,
            bytes: 9,
            max_timestamp_ms: 1,
            appended_ms: 1,
        };
        (state, extent)
    }

    #[test]
    fn a_run_counts_no_more_once_all_of_it_is_deleted() {
        for trimmed in 0..5 {
            let (mut state, extent) = two_logs();
            state.add_extent(LogId(1), extent);
            state.apply(&Mutation::Log(LogRow {
                first: trimmed,
                next: 10,
                ..LogRow::none(LogId(1))
            }));
            state.apply(&Mutation::Delete { log: LogId(1), ranges: vec![3..5, trimmed..4] });
            let bounds = state.bounds(LogId(1)).expect("exists");
            assert_eq!((bounds.bytes, bounds.pinned_bytes), (0, 0), "trimmed to {trimmed}");
        }
    }

    #[test]
    fn nothing_is_remembered_of_records_that_were_deleted_from_the_first_one_on() {
        let (mut state, extent) = two_logs();
        let deleted = |state: &mut State<Bytes>| {
            let rows = state.take_rows().into_iter();
            let rows = rows.filter(|(key, _)| matches!(key, RowKey::Deleted(..)));
            rows.map(|(_, value)| value).collect::<Vec<_>>()
        };
        state.add_extent(LogId(1), extent);
        state.apply(&Mutation::Delete { log: LogId(1), ranges: vec![1..2, 3..4] });
        assert_eq!(deleted(&mut state), [Some(RowValue::Records(vec![1..2, 3..4]))]);
        state.apply(&Mutation::Delete { log: LogId(1), ranges: vec![0..1, 4..5] });
        let left = std::iter::once(3..5).collect();
        assert_eq!(deleted(&mut state), [Some(RowValue::Records(left))]);
        assert_eq!(state.row(LogId(1)).expect("exists").first, 2);
        state.apply(&Mutation::Log(LogRow { dropped: true, ..LogRow::none(LogId(1)) }));
        assert_eq!(deleted(&mut state), [None], "nor is it when the log is gone");
    }

    #[test]
    fn a_file_is_in_use_when_its_second_run_comes_after_the_first_has_died() {
        let (mut state, extent) = two_logs();
        let file = extent.file;
        state.add_extent(LogId(1), extent);
        state.remove_extent(LogId(1), &extent);
        state.add_extent(LogId(2), extent);
        assert!(state.take_dead_files().is_empty());
        state.remove_extent(LogId(2), &extent);
        assert_eq!(state.take_dead_files(), [file]);
    }
}
