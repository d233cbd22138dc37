//! The engine state: the index of logs, rows, cursors and queue references that all engines share.
//!
//! ```text
//! planner          writes -> mutations: validates, assigns offsets, batches single records
//! retention        the planner's enforcement of retention policies
//! capacity         the planner's record and byte limits; size_index has the sizes of records
//! subject_limit    the limit per subject
//! mutation         idempotent state changes, as stored in the WAL
//! producers        sequence checks for idempotent producers
//! dedup            the recent message ids of a log
//! transactions     open transactions and excluded offsets; planned_transactions for the planner
//! writers          the producers, open transactions and message ids of a copied log
//! log, log_table   the state of one log, and the table of all logs
//! batch_index      a log's extents and WAL batches (wal_batches)
//! subjects         a log's subject table; subject_removal updates it when records are removed
//! removal_watch    notes the last removed records that match a filter
//! references       queue references and their counts
//! dropped          releases the state of a dropped log
//! table, cursors   the rows of a table, and the cursors of all logs
//! dirty            the keys of the changed rows
//! offset_set       bitmaps of deleted and unpinned offsets
//! checkpoint_rows  the state as rows, for checkpoints
//! flush            the operations for flushing and merging data files
//! repair           the operations for removing lost records and rebuilding a damaged state
//! tier             the operations for evicting extents that are in the object tier
//! time_limits      the uploads and erasures that writes have made necessary
//! memory_usage     an estimate of the state's memory
//! query            reads and searches
//! ```
//!
//! The state does not contain the bytes of batches. It has a [`Location`] for each batch in the WAL
//! and an [`Extent`] for each range in a data file. Writes change it only through mutations, group
//! by group. Applying the mutations at commit time gives the same state as loading a checkpoint and
//! replaying the groups after it.
//!
//! A change of a log that is not in the table is usually ignored. A dropped log leaves the table
//! with its last record, and the replay of a damaged WAL can miss the creation of a log.
//!
//! A record is *expired* once it is trimmed or deleted, but stays stored while it is *pinned*: a
//! queue references it, or it is at or above a cursor's *floor* and not unpinned. A *target* is a
//! queue that gets a reference. A row is *dirty* if the next checkpoint must store it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Range;

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};

pub use self::checkpoint_rows::{LogValue, RowKey, RowValue};
use self::cursors::Cursors;
use self::dirty::Dirty;
pub use self::flush::FlushCandidate;
use self::log::{BatchAccounting, Log, Reader, RowStatus};
pub use self::log::{DeletedOffsets, Extent, LocatedBatch};
use self::log_table::LogTable;
pub use self::memory_usage::memory_metric;
use self::memory_usage::{EntryKind, MemoryUsage};
use self::mutation::{BatchMeta, BatchRef, LogRow, Mutation};
use self::offset_set::block_of;
use self::producers::ProducerState;
use self::references::refs_block;
pub use self::references::{References, StoredRef};
use self::removal_watch::{LogWatches, Removal, is_watch};
pub use self::subjects::removed_subject;
use self::table::{RowState, TableRows};
pub use self::time_limits::{TimeLimit, TimeLimits, TimedWork, is_engine_table};
use crate::engine::{
    Bounds, CursorState, DiscardPolicy, LogId, Offset, RefState, Reference, RetentionPolicy,
    StoredCursor, WriteMode,
};
use crate::removal_watch::SEEN_FROM_TABLE;
use crate::{epochs, ranges, removals, repair_losses, unknown_gaps};

mod batch_index;
mod capacity;
pub mod catch_up;
pub mod checkpoint_rows;
mod conditions;
mod cursors;
mod dedup;
mod dirty;
mod dropped;
mod flush;
mod log;
mod log_table;
mod memory_usage;
pub mod mutation;
mod offset_set;
mod planned_subjects;
mod planned_transactions;
pub mod planner;
pub mod producers;
pub mod query;
mod references;
mod removal_watch;
mod repair;
mod retention;
mod size_index;
mod subject_limit;
mod subject_removal;
mod subjects;
mod table;
mod tier;
mod time_limits;
mod transactions;
mod wal_batches;
mod writers;

/// The budget of producer states over all logs. Beyond it, each log keeps only a few.
const PRODUCERS_MAX: u64 = 250_000;
/// The budget of deduplication ids over all logs. Beyond it, the windows shrink.
const DEDUP_IDS_MAX: u64 = 4 << 20;
/// The tables in which the engine has a row for a log, with its id as the key.
const LOG_TABLES: [&str; 5] =
    [epochs::TABLE, removals::TABLE, repair_losses::TABLE, unknown_gaps::TABLE, SEEN_FROM_TABLE];

/// The engine-specific location of a batch's bytes.
pub trait Location: Clone + Debug + Send + Sync {
    /// Returns the WAL segment that contains the batch, or 0 if it is only in memory.
    fn segment_id(&self) -> u32;
    /// Returns the size of the batch in bytes. That of a placeholder includes the real batch.
    fn bytes(&self) -> u64;
    /// Returns the bytes that the batch takes in its segment or in memory.
    fn stored_bytes(&self) -> u64 {
        self.bytes()
    }
}

impl Location for Bytes {
    fn segment_id(&self) -> u32 {
        0
    }

    fn bytes(&self) -> u64 {
        self.len() as u64
    }
}

/// The committed state of an engine. `P` is its type of batch [`Location`].
#[derive(Debug, smart_default::SmartDefault)]
pub struct State<P> {
    logs: LogTable<P>,
    tables: BTreeMap<Box<str>, TableRows>,
    cursors: Cursors,
    /// The batches written to each WAL segment, including those that were freed since.
    segments: BTreeMap<u32, Vec<(LogId, Offset)>>,
    /// The size of those batches.
    segment_bytes: BTreeMap<u32, u64>,
    timed_work: TimedWork,
    /// The number of extents in each data file.
    files: HashMap<u64, u32>,
    absent: catch_up::AbsentExtents,
    /// Data files that no longer have extents.
    dead_files: Vec<u64>,
    /// Data files in which records may have become garbage.
    touched_files: HashSet<u64>,
    /// See [`State::take_unresolved_log`].
    unresolved_logs: BTreeSet<LogId>,
    /// The logs in which cursors keep many removed subjects in memory, with their size in bytes.
    held_subjects: HashMap<LogId, u64>,
    /// The logs that have skipped a lease at this start, each with the end of that lease.
    interrupted_logs: Vec<(LogId, Offset)>,
    watches: HashMap<LogId, LogWatches>,
    dirty: Dirty,
    usage: MemoryUsage,
    /// The batches of memory logs.
    volatile: crate::record_memory::RecordMemory,
    /// The retention policies that logs without other additional state share.
    policies: model::intern::Interner<log::Extra>,
    /// The LSN of the last applied group.
    applied: u64,
    /// The LSN up to which the loaded checkpoint includes all effects.
    checkpoint_lsn: u64,
}

impl<P: Location> State<P> {
    /// Creates an empty state.
    pub fn new() -> Self {
        Self::default()
    }

    /// Finishes loading a checkpoint that includes all effects up to the LSN `known`.
    pub fn loaded(&mut self, known: u64) {
        self.checkpoint_lsn = known;
        self.applied = known;
        for id in self.logs.ids().collect::<Vec<_>>() {
            self.change_histories(id, Log::loaded);
            // A checkpoint does not say which subjects are unresolved.
            self.update_subjects(id, std::slice::from_ref(&(0..Offset::MAX)));
        }
    }

    /// Starts applying the group with this LSN.
    pub fn begin(&mut self, lsn: u64) {
        self.applied = self.applied.max(lsn);
    }

    /// Returns the LSN of the last applied group.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns `true` if the loaded checkpoint includes the effects of this group.
    pub fn is_checkpointed(&self, lsn: u64) -> bool {
        lsn <= self.checkpoint_lsn
    }

    /// Applies a mutation other than a batch.
    pub fn apply(&mut self, mutation: &Mutation) {
        match mutation {
            Mutation::Log(row) => self.apply_log(row),
            Mutation::SetRetention { log, policy } => self.apply_policy(*log, policy),
            Mutation::SetSizes { log, runs } => self.complete_sizes(*log, runs),
            Mutation::CountSubjects { log, older } => self.count_subjects(*log, older),
            Mutation::Batch(_) => debug_assert!(false, "batches are applied with apply_batch"),
            Mutation::Delete { log, ranges } => self.apply_delete(*log, ranges),
            Mutation::Unpin { log, ranges } => self.apply_unpin(*log, ranges),
            Mutation::Cursor { name, log, state } => self.apply_cursor(name, *log, state.as_ref()),
            Mutation::Settle { queue, queue_offsets } => self.apply_settle(*queue, queue_offsets),
            Mutation::UpdateRefs { queue, states } => self.apply_update_refs(*queue, states),
            Mutation::Row { table, key, value } if is_watch(table, key) => {
                self.apply_watch(table, key, value.as_ref())
            }
            Mutation::Row { table, key, value } => self.apply_row(table, key, value.as_ref()),
            Mutation::RemoveProducers { log, ids } => self.remove_producers(*log, ids),
            Mutation::Adopt { log, extent, subjects } => self.adopt(*log, *extent, subjects),
            Mutation::Exclude { log, ranges } => self.exclude(*log, ranges),
            Mutation::SetWriters { log, clock_ms, encoded } => {
                self.set_writers(*log, *clock_ms, encoded)
            }
        }
    }

    fn remove_producers(&mut self, id: LogId, removed: &[i64]) {
        let Some(log) = self.logs.get_mut(id) else { return };
        let producers = &mut log.extra_mut().producers;
        let before = producers.len();
        for producer in removed {
            producers.remove(producer);
        }
        producers.shrink_to(2 * producers.len());

        self.usage.adjust(id, EntryKind::Producer, before, producers.len());
        self.dirty.extend(removed.iter().map(|producer| RowKey::Producer(id, *producer)));
    }

    /// Changes the state of a producer, possibly evicting other producers.
    fn with_producer(&mut self, id: LogId, producer: i64, change: impl FnOnce(&mut ProducerState)) {
        let over_budget = self.usage.total(EntryKind::Producer) >= PRODUCERS_MAX;
        let log = self.log_mut(id);
        let before = log.extra().producers.len();
        let (window, removed) = log.producer(producer, over_budget);
        change(window);

        let after = log.extra().producers.len();
        self.usage.adjust(id, EntryKind::Producer, before, after);
        self.dirty.add(RowKey::Producer(id, producer));
        self.dirty.extend(removed.into_iter().map(|removed| RowKey::Producer(id, removed)));
    }

    /// Applies an appended batch that is stored at the given location.
    pub fn apply_batch(&mut self, meta: &BatchMeta, location: P) {
        let segment_id = location.segment_id();
        let size = location.stored_bytes();

        let log = self.log_mut(meta.log);
        let subjects_before = log.subjects.heap_subjects();
        let inserted = log.insert(meta, location, BatchAccounting::New);
        // Do not index the subject of a transaction marker. Searches skip markers, so one must not
        // become the last record of its subject.
        let is_marker = meta.producer.is_some_and(|producer| producer.kind.is_marker());
        let dirty_slots =
            if inserted && !is_marker { log.index_subjects(meta) } else { Vec::new() };
        let subjects_after = log.subjects.heap_subjects();
        self.usage.adjust(meta.log, EntryKind::Subject, subjects_before, subjects_after);
        if !inserted {
            // The index already has these offsets, and applying a batch twice must change nothing.
            return;
        }

        self.mark_append_dirty(meta.log, dirty_slots);

        if let Some(producer) = &meta.producer {
            self.with_producer(meta.log, producer.id, |window| {
                window.push(producer, meta.base, meta.last);
                window.written_ms = meta.appended_ms;
            });
            self.apply_transaction(meta, producer);
        }
        self.apply_dedup_ids(meta);

        for targets in meta.targets.chunk_by(|one, next| one.queue == next.queue) {
            self.apply_targets(meta, targets);
        }
        self.add_sizes(meta.log, &meta.sizes);
        self.note_segment(segment_id, size, meta);

        // Free a batch that is already expired. This comes last, because the queue references added
        // above can pin the batch, and then it stays.
        let log = self.log_mut(meta.log);
        if log.row.dropped || meta.last < log.row.first {
            self.free(meta.log, meta.base, meta.last + 1);
        }
    }

    /// Marks the checkpoint rows that an append has changed: those of the log, of its subject
    /// histories, and of the subjects in `subject_slots`.
    #[inline]
    fn mark_append_dirty(&mut self, id: LogId, subject_slots: Vec<u32>) {
        let log = self.logs.get_or_insert(id);
        self.dirty.extend(log.subjects.take_changed_pages(id));
        for slot in subject_slots {
            if let Some(subject) = log.subjects.get(slot) {
                self.dirty.mark_subject(id, subject.name);
            }
        }
        if !log.row.dirty {
            log.row.dirty = true;
            self.dirty.mark_log(id);
        }
    }

    /// Adds the message ids of a batch to the deduplication window of its log.
    #[inline]
    fn apply_dedup_ids(&mut self, meta: &BatchMeta) {
        for (index, id) in &meta.dedup_ids {
            let over_budget = self.usage.total(EntryKind::DedupId) >= DEDUP_IDS_MAX;
            let extra = self.log_mut(meta.log).extra_mut();
            let before = extra.dedup.seen.len();
            let offset = meta.base + u64::from(*index);
            let window_ms = extra.policy.dedup_window_ms;
            let evicted = extra.dedup.push(*id, offset, meta.appended_ms, window_ms, over_budget);

            let after = extra.dedup.seen.len();
            self.usage.adjust(meta.log, EntryKind::DedupId, before, after);
            self.dirty.add(RowKey::DedupId(meta.log, *id));
            self.dirty.extend(evicted.into_iter().map(|id| RowKey::DedupId(meta.log, id)));
        }
    }

    /// Restores the location of a WAL batch whose other effects the checkpoint already includes.
    pub fn restore_batch_location(&mut self, meta: &BatchMeta, location: P) {
        let segment_id = location.segment_id();
        let size = location.stored_bytes();

        // The log can have been dropped before the checkpoint.
        let Some(log) = self.logs.get_mut(meta.log) else { return };
        let before = log.subjects.heap_subjects();
        let inserted = log.insert(meta, location, BatchAccounting::InCheckpoint);
        self.usage.adjust(meta.log, EntryKind::Subject, before, log.subjects.heap_subjects());
        if !inserted {
            // The index already has these records, usually in a data file.
            return;
        }
        self.note_segment(segment_id, size, meta);

        let Some(log) = self.logs.get_mut(meta.log) else {
            debug_assert!(false, "the batch was just added to the log");
            return;
        };
        // Free the batch again if it was freed before the checkpoint. The checkpoint's byte count
        // already reflects that, so undo the subtraction that `free` makes.
        let checkpointed_bytes = log.bytes;
        let before = log.subjects.heap_subjects();
        let freed_extents = log.free(meta.base, meta.last + 1);
        debug_assert!(freed_extents.is_empty(), "an inserted batch follows all extents");
        log.bytes = checkpointed_bytes;

        // The insertion has also brought back the subjects of deleted records, so free those.
        log.release_deleted_subjects(&(meta.base..meta.last + 1));
        log.subjects.sweep();
        self.usage.adjust(meta.log, EntryKind::Subject, before, log.subjects.heap_subjects());
        self.note_held_subjects(meta.log);
    }

    fn note_segment(&mut self, segment_id: u32, bytes: u64, meta: &BatchMeta) {
        if segment_id > 0 {
            self.segments.entry(segment_id).or_default().push((meta.log, meta.base));
            *self.segment_bytes.entry(segment_id).or_default() += bytes;
            let policy = self.logs.get(meta.log).map(|log| &log.extra().policy);
            self.timed_work.uploads.insert(policy.and_then(|policy| policy.local_max_age_ms));
        }
    }

    /// Adds references to a batch's records. All targets must belong to the same queue.
    fn apply_targets(&mut self, meta: &BatchMeta, targets: &[BatchRef]) {
        let Some(queue_id) = targets.first().map(|target| target.queue) else {
            debug_assert!(false, "a chunk of targets is not empty");
            return;
        };
        // Advance the end of the queue, even if it is dropped and so gets no references.
        let ends = targets.iter().map(|target| target.queue_offset + 1);
        let queue = self.log_mut(queue_id);
        queue.row.next = ends.fold(queue.row.next, u64::max);
        let was_dirty = std::mem::replace(&mut queue.row.dirty, true);
        let is_dropped = queue.row.dropped;
        if !was_dirty {
            self.dirty.mark_log(queue_id);
        }
        if is_dropped {
            return;
        }

        self.insert_targets(meta, queue_id, targets);
    }

    /// Inserts the references into a queue, and counts each new one in the batch's log.
    #[inline]
    fn insert_targets(&mut self, meta: &BatchMeta, queue_id: LogId, targets: &[BatchRef]) {
        // The references are taken out, because the table cannot lend two logs at once.
        let mut refs = std::mem::take(&mut self.log_mut(queue_id).extra_mut().refs);
        let refs_before = refs.bytes();
        let log = self.logs.get_or_insert(meta.log);
        let counts_before = log.extra().reference_bytes();

        let mut marked_block = None;
        for BatchRef { index, queue_offset, priority, .. } in targets.iter().copied() {
            let offset = meta.base + u64::from(index);
            let reference =
                StoredRef { log: meta.log, offset, priority, deliveries: 0, expires_ms: 0 };
            let is_new = refs.insert(queue_offset, &reference);
            if !is_new {
                continue;
            }
            log.add_ref(offset);
            // Each block of references is one checkpoint row, which is marked only once.
            let block = refs_block(queue_offset);
            if marked_block != Some(block) {
                marked_block = Some(block);
                self.dirty.add(RowKey::Refs(queue_id, block));
            }
        }

        self.usage.adjust(meta.log, EntryKind::Ref, counts_before, log.extra().reference_bytes());
        self.usage.adjust(queue_id, EntryKind::Ref, refs_before, refs.bytes());
        self.log_mut(queue_id).extra_mut().refs = refs;
    }

    fn load_ref(&mut self, queue: LogId, queue_offset: u64, reference: StoredRef) {
        let is_new =
            self.change_refs(queue, |log| log.extra_mut().refs.insert(queue_offset, &reference));
        if is_new == Some(true) {
            self.change_refs(reference.log, |log| log.add_ref(reference.offset));
        }
    }

    /// Changes the references or reference counts of a log, if it exists.
    fn change_refs<T>(&mut self, id: LogId, change: impl FnOnce(&mut Log<P>) -> T) -> Option<T> {
        let log = self.logs.get_mut(id)?;
        let before = log.extra().reference_bytes();
        let result = change(log);
        self.usage.adjust(id, EntryKind::Ref, before, log.extra().reference_bytes());
        Some(result)
    }

    /// Marks the row of a log for the next checkpoint.
    fn mark_log_dirty(&mut self, id: LogId) {
        if let Some(log) = self.logs.get_mut(id)
            && !std::mem::replace(&mut log.row.dirty, true)
        {
            self.dirty.mark_log(id);
        }
    }

    fn apply_log(&mut self, row: &LogRow) {
        // Trim before raising the log end: the row can precede batches whose offsets it already
        // includes, and those must not be skipped.
        if row.first > self.log_mut(row.log).row.first {
            self.trim(row.log, row.first);
        }

        let log = self.log_mut(row.log);
        let before = log.row();
        log.set_row(&LogRow { first: before.first, next: before.next.max(row.next), ..*row });
        self.mark_log_dirty(row.log);
        if row.dropped && !before.dropped {
            self.drop_log(row.log);
        }
    }

    /// Advances the log start to the first visible record at or after `first`. Skipping deleted
    /// records keeps the deleted set from growing forever.
    fn trim(&mut self, id: LogId, first: Offset) {
        let Some(first) = self.logs.get(id).map(|log| log.first_visible(first)) else { return };
        self.before_removal(id, std::slice::from_ref(&(0..first)), Removal::Trim);
        self.clear_deleted_rows(id, first);
        if let Some((from, to)) = self.logs.get_mut(id).and_then(|log| log.trim(first)) {
            self.mark_log_dirty(id);
            self.remove_from_histories(id, std::slice::from_ref(&(from..to)));
            self.free(id, from, to);
            self.update_subjects(id, std::slice::from_ref(&(from..to)));
            self.trim_excluded(id);
            self.trim_sizes(id, to);
        }
    }

    /// Marks the rows of deleted offsets below `below` as changed, because trimming makes them
    /// unnecessary.
    fn clear_deleted_rows(&mut self, id: LogId, below: Offset) {
        let Some(log) = self.logs.get(id) else { return };
        let blocks = log.extra().deleted.blocks(below);
        self.dirty.extend(blocks.into_iter().map(|block| RowKey::Deleted(id, block)));
    }

    /// Replaces the retention policy of a log, and updates the indexes that depend on it.
    fn apply_policy(&mut self, id: LogId, policy: &RetentionPolicy) {
        let indexed_cursors =
            if policy.indexes_cursors { self.readers(id).collect() } else { BTreeSet::new() };
        // If the limit per subject is added, lowered or removed, its record counts start over.
        if self.log_mut(id).extra().policy.restarts_counting(policy) {
            self.restart_counting(id);
        }

        let extra = self.log_mut(id).extra_mut();
        let old = std::mem::replace(&mut extra.policy, policy.clone());
        extra.readers = indexed_cursors;

        // Apply new time limits to the existing records too.
        if old.erase_within_ms != policy.erase_within_ms {
            self.schedule_erasure_of_dead(id);
        }
        if old.local_max_age_ms != policy.local_max_age_ms && self.log_bytes(id) > 0 {
            self.timed_work.uploads.insert(policy.local_max_age_ms);
        }
        // Only a byte limit needs the size of each record.
        if policy.max_bytes.is_none() {
            self.clear_sizes(id);
        }

        self.mark_log_dirty(id);
        // Logs with equal policies use one copy, to save memory.
        self.share_policy(id);
    }

    /// Saves memory by letting logs with equal policies use one copy.
    fn share_policy(&mut self, id: LogId) {
        if let Some(log) = self.logs.get_mut(id) {
            log.share_policy(&mut self.policies);
        }
    }

    /// Schedules the erasure of all records that are neither visible nor pinned, within the
    /// current time limit of the log.
    fn schedule_erasure_of_dead(&mut self, id: LogId) {
        self.free(id, 0, Offset::MAX);
    }

    /// Moves the log start to the first visible record.
    fn trim_deleted_prefix(&mut self, id: LogId) {
        self.trim(id, 0);
    }

    /// Removes a dropped log once it has no pinned records.
    fn remove_if_dropped(&mut self, id: LogId) {
        if let Some(log) = self.logs.get(id)
            && log.row.dropped
            && log.is_empty()
        {
            self.mark_log_dirty(id);
            if let Some(log) = self.logs.remove(id) {
                let extra = log.extra();
                self.usage.adjust(id, EntryKind::Subject, log.subjects.heap_subjects(), 0);
                self.usage.adjust(id, EntryKind::Producer, extra.producers.len(), 0);
                self.usage.adjust(id, EntryKind::DedupId, extra.dedup.seen.len(), 0);
                self.usage.adjust(id, EntryKind::Ref, extra.reference_bytes(), 0);
            }
        }
    }

    /// Marks records as deleted, and frees the batches and extents that are no longer needed.
    fn apply_delete(&mut self, id: LogId, ranges: &[Range<Offset>]) {
        self.before_removal(id, ranges, Removal::Delete);
        let mut touched_spans = Vec::new();
        for range in ranges {
            let Some(log) = self.logs.get_mut(id) else { return };
            touched_spans.extend(log.delete(range));
            let last = range.end.saturating_sub(1).max(range.start).min(log.row.next);
            for block in block_of(range.start)..=block_of(last) {
                self.dirty.add(RowKey::Deleted(id, block));
            }
        }

        self.remove_sizes(id, ranges);
        self.remove_from_histories(id, ranges);
        self.mark_log_dirty(id);

        touched_spans.dedup();
        for (base, last) in touched_spans {
            self.free(id, base, last + 1);
        }

        self.trim_deleted_prefix(id);
        self.release_deleted_subjects(id, ranges);
        self.update_subjects(id, ranges);
    }

    /// Stops cursors from pinning `ranges`, and frees the expired batches that only they pinned.
    fn apply_unpin(&mut self, id: LogId, ranges: &[Range<Offset>]) {
        let Some(log) = self.logs.get_mut(id) else { return };
        // Cursors never pin records below the lowest floor.
        let Some(floor) = log.floor() else { return };

        let mut touched_spans = Vec::new();
        for range in ranges {
            let base = range.start.max(floor);
            let end = range.end.min(log.row.next);
            if end <= base {
                continue;
            }
            let last = end - 1;
            touched_spans.extend(log.unpin(base, last));
            let blocks = block_of(base)..=block_of(last);
            self.dirty.extend(blocks.map(|block| RowKey::Unpinned(id, block)));
        }

        touched_spans.dedup();
        for (base, last) in touched_spans {
            self.free(id, base, last + 1);
        }
    }

    /// Discards the unpinned offsets below the new lowest floor, where cursors pin nothing anyway.
    fn clear_unpinned(&mut self, id: LogId, below: Offset) {
        let Some(log) = self.logs.get_mut(id) else { return };
        let blocks = log.extra().unpinned.blocks(below);
        if !blocks.is_empty() {
            log.extra_mut().unpinned.remove_below(below);
            self.dirty.extend(blocks.into_iter().map(|block| RowKey::Unpinned(id, block)));
        }
    }

    fn apply_cursor(&mut self, name: &Bytes, id: LogId, state: Option<&CursorState>) {
        let before = self.cursors.set(name, id, state);
        let existed = usize::from(before.is_some());
        let exists = usize::from(state.is_some());
        self.usage.adjust(id, EntryKind::Cursor, existed, exists);
        self.dirty.add_cursor(name, id);
        if state.is_none() && before.is_none() {
            return;
        }

        let log = self.log_mut(id);
        let old_floor = before.as_ref().map(|before| before.floor);
        let freed = log.move_floor(name, old_floor, state.map(|state| state.floor));
        if let Some((from, to)) = freed {
            self.clear_unpinned(id, to);
            self.free(id, from, to);
            self.release_deleted_subjects(id, std::slice::from_ref(&(from..to)));
        }
    }

    fn load_cursor(&mut self, name: &Bytes, id: LogId, state: &CursorState) {
        if !self.logs.contains(id) {
            return;
        }
        self.log_mut(id).move_floor(name, None, Some(state.floor));
        let new = self.cursors.set(name, id, Some(state)).is_none();
        self.usage.adjust(id, EntryKind::Cursor, 0, usize::from(new));
    }

    /// Iterates over the positions of all cursors on a log.
    fn readers(&self, id: LogId) -> impl Iterator<Item = Reader> {
        self.cursors.of_log(id)
    }

    /// Removes references from a queue, and frees the expired records that only they pinned.
    fn apply_settle(&mut self, queue: LogId, queue_offsets: &[u64]) {
        let mut referenced_records = Vec::with_capacity(queue_offsets.len());
        // Remove the references block by block, because each block is one checkpoint row.
        for block in queue_offsets.chunk_by(|one, next| refs_block(*one) == refs_block(*next)) {
            if self.logs.get(queue).is_none_or(|log| log.extra().refs.is_empty()) {
                break;
            }
            let before = referenced_records.len();
            self.change_refs(queue, |log| {
                let refs = &mut log.extra_mut().refs;
                referenced_records
                    .extend(block.iter().filter_map(|queue_offset| refs.remove(*queue_offset)));
            });
            if referenced_records.len() > before {
                self.dirty.add(RowKey::Refs(queue, refs_block(block[0])));
            }
        }

        // Lower the reference counts of the records, and try to free those that reach zero.
        for of_log in referenced_records.chunk_by(|(one, _), (next, _)| one == next) {
            let (id, _) = of_log[0];
            let offsets = of_log.iter().map(|(_, offset)| *offset);
            let unreferenced = self.change_refs(id, |log| {
                ranges::of(offsets.filter(|offset| log.remove_ref(*offset)))
            });
            for range in unreferenced.unwrap_or_default() {
                self.free(id, range.start, range.end);
            }
            self.remove_if_dropped(id);
        }
    }

    fn apply_update_refs(&mut self, queue: LogId, states: &[RefState]) {
        let block_of = |state: &RefState| refs_block(state.queue_offset);
        for block in states.chunk_by(|one, next| block_of(one) == block_of(next)) {
            let mut has_changed = false;
            self.change_refs(queue, |log| {
                let refs = &mut log.extra_mut().refs;
                for RefState { queue_offset, deliveries, expires_ms } in block.iter().copied() {
                    has_changed |= refs.set_state(queue_offset, (deliveries, expires_ms));
                }
            });
            if has_changed {
                self.dirty.add(RowKey::Refs(queue, block_of(&block[0])));
            }
        }
    }

    /// Sets a table row, or removes it if `value` is `None`.
    fn apply_row(&mut self, table: &str, key: &[u8], value: Option<&Bytes>) {
        self.apply_special_row(table, key, value);

        let rows = self.table_mut(table);
        let old = match value {
            Some(value) => rows.put(key, value, RowState::Dirty),
            None => rows.remove(key),
        };

        if let Some(value) = value {
            self.usage.add_row(table, key, value.len());
        }
        if let Some(old) = &old {
            self.usage.remove_row(table, key, old.bytes);
            if !is_engine_table(table) {
                // Request the erasure of the old value from the files. A row has no time limit of
                // its own (`None`), so the engine's limit applies.
                self.timed_work.erasures.insert(None);
            }
        }

        // Add the key to the rows of the next checkpoint, unless an earlier change has done so.
        let was_dirty = old.as_ref().is_some_and(|old| old.was_dirty);
        let removes_missing_row = old.is_none() && value.is_none();
        if !was_dirty && !removes_missing_row {
            self.dirty.mark_row(table, key);
        }
    }

    /// Applies the side effects of a write to the tables of epochs and of erasure requests.
    #[inline]
    fn apply_special_row(&mut self, table: &str, key: &[u8], value: Option<&Bytes>) {
        // Copy the tag of the last epoch to its log, so that an append need not read this table.
        if table == epochs::TABLE
            && let Ok(id) = key.try_into()
            && let Some(log) = self.logs.get_mut(LogId(u64::from_be_bytes(id)))
        {
            log.row.epoch_tag = value.map_or(0, |row| epochs::last_tag(row));
        }
        self.timed_work.is_erasure_requested |= table == crate::engine::ERASURE_TABLE;
    }

    fn load_table_row(&mut self, table: &str, key: &[u8], value: &Bytes) {
        if is_watch(table, key) {
            self.index_watch(table, key, value);
        }
        if let Some(old) = self.table_mut(table).put(key, value, RowState::Clean) {
            self.usage.remove_row(table, key, old.bytes);
        }
        self.usage.add_row(table, key, value.len());
    }

    fn table_mut(&mut self, table: &str) -> &mut TableRows {
        if !self.tables.contains_key(table) {
            self.tables.insert(table.into(), TableRows::default());
        }
        self.tables.get_mut(table).expect("the table was just inserted")
    }

    /// Returns the log, creating a placeholder if it does not exist yet.
    fn log_mut(&mut self, id: LogId) -> &mut Log<P> {
        self.logs.get_or_insert(id)
    }

    /// Frees the batches and extents in a range that are neither visible nor pinned.
    fn free(&mut self, id: LogId, from: Offset, to: Offset) {
        self.note_dead(id, from, to);
        self.free_unneeded(id, from, to);
    }

    /// Like [`Self::free`], but requests no erasure. No record in the range may have just died.
    fn free_unneeded(&mut self, id: LogId, from: Offset, to: Offset) {
        let Some(log) = self.logs.get_mut(id) else { return };
        let before = log.subjects.heap_subjects();
        let removed = log.free(from, to);
        log.subjects.sweep();
        self.usage.adjust(id, EntryKind::Subject, before, log.subjects.heap_subjects());

        let touched = log.index.extents_from(from).take_while(|extent| extent.base < to);
        self.touched_files.extend(touched.map(|extent| extent.file));
        if !removed.is_empty() {
            let candidates = log.index.last_extent().into_iter().chain(removed.last().copied());
            let old_last = candidates.max_by_key(|extent| extent.base);
            self.on_extents_changed(id, old_last, &removed, &[]);
        }
    }

    /// Completes recovery: logs with an offset lease resume at its end, and the records and
    /// references of memory logs are dropped.
    pub fn finish_replay(&mut self) {
        let ids: Vec<_> = self.logs.ids().collect();
        self.skip_leased_offsets(&ids);
        self.empty_memory_logs(ids);
    }

    /// Skips the rest of each lease, because its offsets can have been assigned without an fsync.
    fn skip_leased_offsets(&mut self, ids: &[LogId]) {
        for id in ids {
            let Some(log) = self.logs.get_mut(*id) else {
                debug_assert!(false, "skipping a lease removes no log");
                continue;
            };
            if log.row.lease > log.row.next {
                let skipped = log.row.next..log.row.lease;
                log.row.next = log.row.lease;
                log.row.status = RowStatus::OffsetGap;
                self.mark_log_dirty(*id);
                self.note_skipped_lease(*id, skipped);
            }
        }
    }

    /// Removes the references from and to memory logs, and trims those logs to their end, because
    /// a restart loses their contents.
    fn empty_memory_logs(&mut self, ids: Vec<LogId>) {
        let is_lost = |logs: &LogTable<P>, id: LogId| {
            logs.get(id).is_none_or(|log| log.row.mode == WriteMode::Memory)
        };
        for id in ids {
            // Settling the references of an earlier queue can have removed a dropped log.
            let Some(log) = self.logs.get(id) else { continue };
            let refs = log.extra().refs.iter_from(0);
            let lost_refs = refs
                .filter(|(_, stored)| is_lost(&self.logs, id) || is_lost(&self.logs, stored.log));
            let queue_offsets: Vec<_> = lost_refs.map(|(queue_offset, _)| queue_offset).collect();
            self.apply_settle(id, &queue_offsets);

            if let Some(log) = self.logs.get(id).filter(|log| log.row.mode == WriteMode::Memory) {
                let row = LogRow { first: log.row.next, ..log.row() };
                self.apply_log(&row);
                self.remove_if_dropped(id);
            }
        }
    }

    /// Returns the mutations that end all offset leases, so that logs have no offset gap after a
    /// clean shutdown.
    pub fn end_leases(&self) -> Vec<Mutation> {
        let leased = self.logs.iter().filter(|log| log.exists() && log.row.lease > log.row.next);
        let mut rows: Vec<_> =
            leased.map(|log| LogRow { lease: log.row.next, ..log.row() }).collect();
        rows.sort_unstable_by_key(|row| row.log);
        rows.into_iter().map(Mutation::Log).collect()
    }

    /// Returns the ids of the existing logs in order.
    pub fn logs(&self) -> Vec<LogId> {
        let existing = self.logs.iter().filter(|log| log.exists());
        let mut ids: Vec<_> = existing.map(|log| log.row.log).collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the name and row count of each table.
    pub fn tables(&self) -> Vec<(String, usize)> {
        self.tables.iter().map(|(name, rows)| (name.to_string(), rows.len())).collect()
    }

    /// Returns the metadata of a log, or `None` if it does not exist.
    pub fn row(&self, log: LogId) -> Option<LogRow> {
        self.existing(log).map(Log::row)
    }

    fn existing(&self, log: LogId) -> Option<&Log<P>> {
        self.logs.get(log).filter(|log| log.exists())
    }

    /// Returns `true` if the log resumed at the end of its lease and no mutation records that yet.
    fn has_offset_gap(&self, log: LogId) -> bool {
        self.logs.get(log).is_some_and(|log| log.row.status == RowStatus::OffsetGap)
    }

    /// Returns the sequence state of a producer.
    fn window(&self, log: LogId, id: i64) -> Option<&ProducerState> {
        self.logs.get(log)?.extra().producers.get(&id)
    }

    /// See [`Engine::bounds`](crate::Engine::bounds).
    pub fn bounds(&self, log: LogId) -> Option<Bounds> {
        self.existing(log).map(Log::bounds)
    }

    /// Returns up to `limit` ascending ranges of the individually deleted offsets in `range`.
    pub fn deleted(&self, log: LogId, range: Range<Offset>, limit: usize) -> Vec<Range<Offset>> {
        let Some(extra) = self.existing(log).map(Log::extra) else { return Vec::new() };
        let excluded = extra.transactions.as_ref().map(|transactions| &transactions.excluded);

        let mut deleted = Vec::new();
        let mut from = range.start;
        while deleted.len() < limit
            && let Some(start) = extra.deleted.next(from).filter(|start| *start < range.end)
        {
            // Leave out the excluded offsets (aborted records and transaction markers). Compaction
            // deletes them too, but no reader would have received them.
            let next_excluded = excluded.and_then(|excluded| excluded.next(start));
            if let Some(excluded) = excluded
                && next_excluded == Some(start)
            {
                from = excluded.next_absent(start);
            } else {
                let end = range.end.min(next_excluded.unwrap_or(Offset::MAX));
                from = extra.deleted.next_absent(start).min(end);
                deleted.push(start..from);
            }
        }
        deleted
    }

    /// See [`Engine::retention`](crate::Engine::retention).
    pub fn retention(&self, log: LogId) -> Option<RetentionPolicy> {
        self.existing(log).map(|log| log.extra().policy.clone())
    }

    /// Returns the [`RetentionPolicy::bucket_stream`] of a log, unless that is only in memory.
    pub fn bucket_stream(&self, log: LogId) -> Option<u64> {
        let log = self.existing(log).filter(|log| log.row.mode != WriteMode::Memory)?;
        log.extra().policy.bucket_stream
    }

    /// Returns `true` if any log belongs to a bucket stream. This visits all logs.
    pub fn has_bucket_stream(&self) -> bool {
        self.logs.iter().any(|log| log.exists() && log.extra().policy.bucket_stream.is_some())
    }

    /// See [`Engine::get`](crate::Engine::get).
    pub fn get(&self, table: &str, key: &[u8]) -> Option<Bytes> {
        self.tables.get(table)?.get(key)
    }

    /// See [`Engine::scan`](crate::Engine::scan).
    pub fn scan(&self, table: &str, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        let Some(rows) = self.tables.get(table) else { return Vec::new() };
        rows.scan(from).take(limit).collect()
    }

    /// See [`Engine::cursors`](crate::Engine::cursors).
    pub fn cursors(&self, from: &[u8], limit: usize) -> Vec<StoredCursor> {
        self.cursors.scan(from).take(limit).collect()
    }

    /// See [`Engine::acked_offsets`](crate::Engine::acked_offsets).
    pub fn acked_offsets(&self, id: LogId) -> Option<Vec<Range<Offset>>> {
        let log = self.existing(id)?;
        let floor = log.floor()?;

        let readers = log.extra().readers.iter();
        let mut states = readers.filter_map(|(_, name)| self.cursors.get(name, id));
        let of_lowest = states.next().map(|lowest| ranges::from(&lowest.acked, floor));
        let mut acked = CursorState::acked_by_all(of_lowest.unwrap_or_default(), states);
        if floor > 0 {
            ranges::add(&mut acked, 0..floor);
        }
        Some(acked)
    }

    /// See [`Engine::refs`](crate::Engine::refs).
    pub fn refs(&self, queue: LogId, from: u64, limit: usize) -> Vec<Reference> {
        let Some(queue) = self.existing(queue) else { return Vec::new() };
        let refs = queue.extra().refs.iter_from(from).take(limit);
        refs.map(|(queue_offset, reference)| Reference {
            queue_offset,
            log: reference.log,
            offset: reference.offset,
            priority: reference.priority,
            deliveries: reference.deliveries,
            expires_ms: reference.expires_ms,
        })
        .collect()
    }
}

/// Returns `true` if the policy rejects new records instead of expiring old ones.
fn discards_new(policy: &RetentionPolicy) -> bool {
    policy.discard == DiscardPolicy::New
}

#[cfg(test)]
mod tests;
