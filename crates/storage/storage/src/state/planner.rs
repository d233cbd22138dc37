//! The write planner. It validates writes, assigns offsets, checks producer sequences and emits
//! mutations.
//!
//! One planner handles the writes of one commit group. It sees the committed state with the effects
//! of the earlier uncommitted writes on top. The single records of a log are collected in an open
//! batch until another operation affects that log, the batch is full, or the group ends.
//!
//! A *target* is a queue that gets a reference to an appended record. A *volatile* batch is kept
//! only in memory. The *window* of a producer has the sequence numbers of its latest batches.

use std::borrow::Cow;
use std::cell::RefCell;
use std::iter::once;
use std::ops::Range;

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use model::filter::Filter;
use model::subject::Subject;

use super::capacity::Usage;
use super::log::MARKED_GAP_MAX;
use super::mutation::{BatchMeta, BatchRef, LogRow, Mutation, Payload};
use super::planned_subjects::{PlannedBatch, PlannedSubjects};
use super::producers::{ProducerState, SequenceCheck};
use super::retention::{Changes, RetentionState};
use super::{Location, State};
use crate::conditions::{AppendRules, Superseded};
use crate::engine::{
    Append, Appended, Body, BuiltRecords, Committed, LogId, Offset, Op, Producer, RefTarget,
    StoredRecord, Subjects, SubmitError, WriteBatch, WriteMode,
};
use crate::format::batch::{self, BatchHeader, EncodedRecord};
use crate::removals::{RemovalCounts, RemovalReason};
use crate::sizes::{self, SizeRun};
use crate::staging::StagedRecords;

mod epochs;
mod import;
mod op_limits;
mod staged;
mod validation;

pub use self::staged::PlannedPlaceholder;
use self::staged::StagedRun;

/// Maximum size of one write in bytes. It must fit a large message and a second copy as the
/// retained message.
pub const WRITE_BYTES_MAX: usize = 524 << 20;
/// Maximum size of a row value in bytes: a 256 MiB message with its metadata. It is also the limit
/// of state tables.
pub(crate) const VALUE_BYTES_MAX: usize = 257 << 20;
/// Maximum size of one batch in bytes: a 264 MiB WAL frame minus space for its columns.
pub(crate) const BATCH_BYTES_MAX: usize = 263 << 20;
/// An open batch is closed at this size in bytes.
const OPEN_BATCH_BYTES_MAX: usize = 1 << 20;
/// An open batch with several subjects is closed at this size in bytes, because a reader of one
/// subject must load the whole batch.
const MIXED_BATCH_BYTES_MAX: usize = 128 << 10;
/// Maximum size of an open batch of a memory log, in bytes. One visible record keeps its whole batch
/// in memory.
const VOLATILE_BATCH_BYTES_MAX: usize = 512;
/// The approximate size of a queue reference in a batch, in bytes.
const TARGET_BYTES: usize = 20;
/// The highest offset to which a write can advance a log.
const OFFSET_MAX: Offset = 1 << 62;

/// One step of a commit.
#[derive(Clone, Debug)]
pub enum PlanStep {
    /// A mutation other than a batch.
    Mutation(Mutation),
    /// A batch.
    Batch {
        /// The metadata.
        meta: BatchMeta,
        /// The records.
        payload: Payload,
        /// `true` if the batch and its references are kept only in memory.
        volatile: bool,
    },
}

/// The planned effects of a group of writes.
#[derive(Debug, Default)]
pub struct Plan {
    /// The steps in order.
    pub steps: Vec<PlanStep>,
    /// `true` if the group must be synced before it is acknowledged.
    pub sync: bool,
    /// The records that retention removes in the group.
    pub removals: RemovalCounts,
    /// The placeholders among the batches.
    pub placeholders: Vec<PlannedPlaceholder>,
}

/// Turns the writes of one commit group into a [`Plan`].
#[derive(Debug)]
pub struct Planner<'a, P> {
    pub(super) state: &'a State<P>,
    /// The effects of the previous group, which is being written and is not yet applied.
    pub(super) before: Option<&'a PendingState>,
    /// The number of offsets that a lease reserves, or 0 for an engine without persistence.
    lease: u64,
    clock_ms: i64,
    /// See [`Planner::with_epochs`].
    epoch_seed: Option<u64>,
    pub(super) pending: PendingState,
    open_batches: HashMap<LogId, OpenBatch>,
    /// The expected number of single records for each log that has no open batch yet.
    expected_records: HashMap<LogId, usize>,
    /// Logs in the order in which their batches were opened. Some of them are already closed.
    opened: Vec<LogId>,
    /// The queues that reference records in open batches.
    referenced_queues: HashSet<LogId>,
    /// The uncommitted subjects of the logs for which an append of this group has needed them.
    pub(super) planned_subjects: HashMap<LogId, PlannedSubjects>,
    /// The usage of the logs that discard new records. Appends update an entry, and the other
    /// changes of a log remove it.
    pub(super) usage: RefCell<HashMap<LogId, Usage>>,
    /// The place of the records of the next append, from [`Op::Staged`].
    staged: Option<StagedRecords>,
    pub(super) plan: Plan,
}

/// The effects of a planned group, which the next group needs if it is planned before this one is
/// applied.
#[derive(Debug, Default)]
pub struct PendingState {
    pub(super) logs: HashMap<LogId, PendingLog>,
}

/// The state of a log after the group.
#[derive(Debug)]
pub(super) struct PendingLog {
    pub(super) row: LogRow,
    /// `true` if the last epoch of the log is known to be that of this engine.
    is_in_epoch: bool,
    /// The [`Engine::purged_end`](crate::Engine::purged_end) that this group stores, or 0.
    purged_end: Offset,
    windows: HashMap<i64, ProducerState>,
    /// The first offset of each transaction that was continued, or `None` if it was ended.
    pub(super) transactions: HashMap<i64, Option<Offset>>,
    pub(super) changes: Changes,
    /// The closed batches in order.
    batches: Vec<PlannedBatch>,
    /// Present only if the log has a retention policy.
    pub(super) limits: Option<Box<RetentionState>>,
}

impl PendingLog {
    fn new(row: LogRow, limits: Option<Box<RetentionState>>) -> Self {
        Self {
            row,
            is_in_epoch: false,
            purged_end: 0,
            windows: HashMap::new(),
            transactions: HashMap::new(),
            changes: Changes::default(),
            batches: Vec::new(),
            limits,
        }
    }
}

#[derive(Debug, Default)]
struct OpenBatch {
    records: Vec<EncodedRecord>,
    subjects: Vec<Subject>,
    targets: Vec<BatchRef>,
    dedup_ids: Vec<(u32, u128)>,
    bytes: usize,
    volatile: bool,
    compress: bool,
    staged: Option<StagedRun>,
}

impl OpenBatch {
    /// Creates an empty batch with capacity for the given numbers of records and targets.
    fn new(records: usize, targets: usize) -> Self {
        Self {
            records: Vec::with_capacity(records),
            subjects: Vec::with_capacity(records),
            targets: Vec::with_capacity(targets),
            ..Self::default()
        }
    }

    fn can_append(&self, next: Offset, bytes: usize) -> bool {
        let follows = self.records.last().is_none_or(|last| last.offset + 1 == next);
        let is_mixed_and_full =
            self.bytes >= MIXED_BATCH_BYTES_MAX && self.subjects.first() != self.subjects.last();
        follows && !is_mixed_and_full && self.bytes + bytes <= OPEN_BATCH_BYTES_MAX
    }
}

impl<'a, P: Location> Planner<'a, P> {
    /// Creates a planner for the next group on top of `state` at the engine time `clock_ms`. Each
    /// offset lease reserves `lease` offsets.
    pub fn new(state: &'a State<P>, lease: u64, clock_ms: i64) -> Self {
        Self {
            state,
            before: None,
            lease,
            clock_ms,
            epoch_seed: None,
            pending: PendingState::default(),
            open_batches: HashMap::new(),
            expected_records: HashMap::new(),
            opened: Vec::new(),
            referenced_queues: HashSet::new(),
            planned_subjects: HashMap::new(),
            usage: RefCell::default(),
            staged: None,
            plan: Plan::default(),
        }
    }

    /// Creates a planner for a group whose predecessor `before` is planned but not yet applied to
    /// `state`.
    pub fn after(
        state: &'a State<P>,
        lease: u64,
        clock_ms: i64,
        before: Option<&'a PendingState>,
    ) -> Self {
        Self { before, ..Self::new(state, lease, clock_ms) }
    }

    /// Counts the single records in these writes, so that open batches can be preallocated.
    pub fn expect<'w>(&mut self, writes: impl Iterator<Item = &'w WriteBatch>) {
        for op in writes.flat_map(|write| &write.ops) {
            let Op::Append(append) = op else { continue };
            let records = match &append.body {
                Body::Record(_) => 1,
                Body::Records(records) => records.len(),
                Body::Built(_) | Body::Batch { .. } => continue,
            };
            *self.expected_records.entry(append.log).or_default() += records;
        }
    }

    /// Plans a write and returns the result that it will have once the group commits.
    ///
    /// # Errors
    ///
    /// Returns [`SubmitError`] if the write is rejected. None of its operations are planned in that
    /// case.
    pub fn submit(&mut self, write: WriteBatch) -> Result<Committed, SubmitError> {
        // Index the uncommitted subjects for the conditions that need them. `check` cannot do that
        // itself, because it borrows the planner immutably.
        for op in &write.ops {
            if let Op::Append(Append { log, rules: Some(rules), .. }) = op
                && rules.expected_subject_end.is_some()
            {
                self.index_planned_subjects(*log);
            }
        }
        let mode = self.check(&write)?;
        self.plan.sync |= mode == WriteMode::Durable;

        let mut appended = Vec::with_capacity(write.ops.len().min(1));
        // `Op::CountRemovals` sets the reason of the trims and deletes that follow it.
        let mut reason = None;
        for op in write.ops {
            match op {
                Op::Append(append) => appended.push(self.append_with_rules(append, mode)),
                Op::Staged(place) => self.staged = Some(place),
                Op::CreateLog { log, mode, first } => self.create(log, mode, first),
                Op::SetRetention { log, policy } => self.set_policy(log, policy),
                Op::SetSizes { log, runs } => self.set_sizes(log, runs),
                Op::CountSubjects { log, older } => self.apply_limit_to_older(log, older),
                Op::ExpireProducers { log, idle_since_ms } => {
                    self.expire_producers(log, idle_since_ms);
                }
                Op::CountRemovals(next_reason) => reason = Some(next_reason),
                Op::DropLog(log) => {
                    self.close_batch(log);
                    self.close_batches_referencing(log);
                    self.change(log, |row| row.dropped = true);
                    self.remove_epochs(log);
                }
                Op::Import { log, part } => self.import(log, *part),
                Op::Advance { log, end, .. } => self.advance(log, end),
                Op::NoteSkipped { log, ranges } => self.note_skipped(log, ranges),
                Op::Trim { log, first } => {
                    self.note_purge(log, first, reason);
                    self.trim(log, first, reason);
                }
                Op::UseReserve => {}
                Op::Delete { log, ranges } => {
                    let end = ranges.last().map_or(0, |last| last.end);
                    self.note_purge(log, end, reason);
                    self.delete(log, ranges, reason);
                }
                Op::Unpin { log, ranges } => self.push_mutation(Mutation::Unpin { log, ranges }),
                // These operations are ignored for a missing log, so that they do not fail the
                // write.
                Op::Cursor { log, state: Some(_), .. }
                | Op::Settle { queue: log, .. }
                | Op::UpdateRefs { queue: log, .. }
                    if self.row(log).is_none() => {}
                Op::Cursor { name, log, state } => {
                    self.push_mutation(Mutation::Cursor { name, log, state });
                }
                Op::Settle { queue, queue_offsets } => {
                    self.close_batches_referencing(queue);
                    self.push_mutation(Mutation::Settle { queue, queue_offsets });
                }
                Op::UpdateRefs { queue, states } => {
                    self.close_batches_referencing(queue);
                    self.push_mutation(Mutation::UpdateRefs { queue, states });
                }
                Op::Put { table, key, value } => self.push_row(table, key, Some(value)),
                Op::PutEnd { log, table, key } => {
                    let end = self.offset_bounds(log).next;
                    self.push_row(table, key, Some(Bytes::copy_from_slice(&end.to_be_bytes())));
                }
                Op::Remove { table, key } => self.push_row(table, key, None),
            }
        }
        debug_assert!(self.staged.is_none(), "`Op::Staged` precedes an append");
        Ok(Committed { appended })
    }

    /// Closes the open batches, enforces retention limits in the same group and returns the plan.
    pub fn finish(self) -> Plan {
        self.finish_with_pending().0
    }

    /// Like [`Planner::finish`], and also returns the pending state for planning the next group.
    pub fn finish_with_pending(mut self) -> (Plan, PendingState) {
        self.close_all_batches();
        self.enforce_limits();
        (self.plan, self.pending)
    }

    /// Returns the row of a log after the pending groups, or `None` if it does not exist then.
    fn row(&self, log: LogId) -> Option<LogRow> {
        match self.pending_log(log) {
            Some(pending) => (!pending.row.dropped).then_some(pending.row),
            None => self.state.row(log),
        }
    }

    /// Returns the sequence state of a producer after the pending groups.
    pub(super) fn window(&self, log: LogId, id: i64) -> Option<&ProducerState> {
        let own = self.pending.logs.get(&log).and_then(|pending| pending.windows.get(&id));
        let before = || self.before?.logs.get(&log)?.windows.get(&id);
        own.or_else(before).or_else(|| self.state.window(log, id))
    }

    /// Plans [`Op::ExpireProducers`]. Batches are checked against the old state until it commits.
    fn expire_producers(&mut self, log: LogId, idle_since_ms: i64) {
        let is_writing = |id: &i64| self.pending_logs(log).any(|one| one.windows.contains_key(id));
        let idle = self.state.producers(log).into_iter().filter(|one| one.is_idle(idle_since_ms));
        let ids: Vec<_> = idle.map(|producer| producer.id).filter(|id| !is_writing(id)).collect();
        if !ids.is_empty() {
            self.push_mutation(Mutation::RemoveProducers { log, ids });
        }
    }

    pub(super) fn clock_ms(&self) -> i64 {
        self.clock_ms
    }

    /// Returns the state of a log after this group or the previous one, if either changes it.
    pub(super) fn pending_log(&self, log: LogId) -> Option<&PendingLog> {
        self.pending.logs.get(&log).or_else(|| self.before?.logs.get(&log))
    }

    /// Returns the state of a log in this group. It starts from that of the previous group, or else
    /// from the committed state.
    pub(super) fn pending_log_mut(&mut self, log: LogId) -> &mut PendingLog {
        let state = self.state;
        let before = self.before;
        let steps = &mut self.plan.steps;
        self.pending.logs.entry(log).or_insert_with(|| {
            if let Some(pending) = before.and_then(|before| before.logs.get(&log)) {
                let limits = pending.limits.as_ref().map(|limits| limits.for_next_group());
                let is_in_epoch = pending.is_in_epoch;
                return PendingLog { is_in_epoch, ..PendingLog::new(pending.row, limits) };
            }

            let row = state.row(log).unwrap_or(LogRow::none(log));
            if state.has_offset_gap(log) {
                // Record the jump to the end of the lease before any mutation that depends on it.
                steps.push(PlanStep::Mutation(Mutation::Log(row)));
            }
            PendingLog::new(row, RetentionState::of(state, log))
        })
    }

    pub(super) fn push_mutation(&mut self, mutation: Mutation) {
        self.plan.steps.push(PlanStep::Mutation(mutation));
    }

    /// Sets a table row, or removes it if `value` is `None`.
    fn push_row(&mut self, table: &'static str, key: Bytes, value: Option<Bytes>) {
        self.push_mutation(Mutation::Row { table: Cow::Borrowed(table), key, value });
    }

    /// Changes the row of a log and emits it as a mutation.
    pub(super) fn change(&mut self, log: LogId, change: impl FnOnce(&mut LogRow)) {
        let pending = self.pending_log_mut(log);
        change(&mut pending.row);
        let row = pending.row;
        self.push_mutation(Mutation::Log(row));
    }

    fn create(&mut self, log: LogId, mode: WriteMode, first: Offset) {
        if self.row(log).is_none() {
            self.change(log, |row| {
                *row = LogRow { mode, first, next: first, ..*row };
            });
        }
    }

    pub(super) fn delete(
        &mut self,
        log: LogId,
        ranges: Vec<Range<Offset>>,
        reason: Option<RemovalReason>,
    ) {
        self.close_batch(log);
        self.count_removals(log, &ranges, reason);
        self.note_delete(log, &ranges);
        self.push_mutation(Mutation::Delete { log, ranges });
    }

    /// Moves the end of a log forward, and marks the last skipped offsets as deleted.
    fn advance(&mut self, log: LogId, end: Offset) {
        let before = self.offset_bounds(log).next;
        if end > before {
            self.enter_epoch(log);
            self.close_batch(log);
            self.change(log, |row| row.next = end);
            let gap = before.max(end.saturating_sub(MARKED_GAP_MAX))..end;
            self.delete(log, Vec::from([gap]), None);
        }
    }

    pub(super) fn trim(&mut self, log: LogId, first: Offset, reason: Option<RemovalReason>) {
        self.close_batch(log);
        let row = self.pending_log_mut(log).row;
        // Retention does not pass the last stable offset.
        let first = first.min(self.stable_limit(log).unwrap_or(row.next));
        if first > row.first {
            self.count_removals(log, std::slice::from_ref(&(0..first)), reason);
            self.usage.get_mut().remove(&log);
            self.change(log, |row| row.first = first);
        }
    }

    /// Assigns `count` offsets. Offsets that are acknowledged without an fsync must be covered by a
    /// synced lease, so that a crash cannot cause their reuse.
    fn assign(&mut self, log: LogId, count: u64, mode: WriteMode) -> Offset {
        let lease = self.lease;
        let pending = self.pending_log_mut(log);
        let base = pending.row.next;
        pending.row.next += count;
        let needs_lease = mode != WriteMode::Durable && lease > 0;
        if needs_lease && pending.row.next > pending.row.lease {
            self.change(log, |row| row.lease = row.next + lease);
            self.plan.sync = true;
        }
        base
    }

    /// Brings the index of a log's uncommitted subjects up to date.
    fn index_planned_subjects(&mut self, log: LogId) {
        let index = self.planned_subjects.entry(log).or_default();
        for group in [self.before, Some(&self.pending)].into_iter().flatten() {
            index.add_batches(group.logs.get(&log).map_or(&[], |pending| &pending.batches));
        }
        if let Some(open) = self.open_batches.get(&log)
            && let Some(EncodedRecord { offset: base, .. }) = open.records.first()
        {
            index.add(*base, &open.subjects);
        }
    }

    /// Plans an append and the effects of its rules. A rollup, as in JetStream, *supersedes* the
    /// earlier records of its subject or of the whole log, which then expire.
    fn append_with_rules(&mut self, append: Append, mode: WriteMode) -> Appended {
        let Some(rules) = append.rules.as_deref() else { return self.append(append, mode) };
        let log = append.log;
        let supersedes = rules.supersedes;
        let compress = rules.compress;
        let unwanted = rules.unwanted.clone();

        // Look up the earlier records of the subject now, before the append becomes its last one.
        let needs_subject = supersedes.is_some() || rules.reports_previous;
        let subject = match &append.body {
            Body::Record(StoredRecord { subject, .. }) | Body::Batch { subject, .. } => {
                needs_subject.then(|| subject.clone())
            }
            Body::Records(_) | Body::Built(_) => None,
        };
        let (previous, has_uncounted_records) = match &subject {
            Some(subject) => self.look_up_earlier(log, subject, rules),
            None => (None, false),
        };

        let mut appended = Appended { previous, ..self.append(append, mode) };
        if let Some(open_batch) = self.open_batches.get_mut(&log) {
            open_batch.compress |= compress;
        }
        if appended.duplicate {
            return appended;
        }

        // `unwanted` has the indexes of the records in which no consumer is interested. They get
        // offsets like the others, but expire in the same group.
        if !unwanted.is_empty() {
            let offsets = unwanted.into_iter().flatten().map(|index| appended.base + index);
            let offsets = offsets.take_while(|offset| *offset <= appended.last);
            self.expire_with_group(log, offsets, RemovalReason::NoInterest);
        }

        // A list of records has no single subject, and supersedes nothing.
        let Some(subject) = subject else { return appended };
        match supersedes {
            None => {}
            Some(Superseded::All) => {
                self.trim(log, appended.base, Some(RemovalReason::Rollup));
            }
            Some(Superseded::Subject) => {
                self.expire_counted_below(log, &subject, appended.base);
                // The planner knows only the offsets that count toward the limit per subject. If
                // the subject can have others, this flag tells the caller to delete them.
                appended.has_superseded = has_uncounted_records;
            }
        }
        appended
    }

    /// Returns the last offset of a subject, and whether it can have records that the limit per
    /// subject does not count. Each is looked up only if the rules need it.
    #[inline]
    fn look_up_earlier(
        &mut self,
        log: LogId,
        subject: &Subject,
        rules: &AppendRules,
    ) -> (Option<Offset>, bool) {
        self.index_planned_subjects(log);
        let has_uncounted = rules.supersedes.is_some() && self.has_uncounted(log, subject);
        if !rules.reports_previous {
            return (None, has_uncounted);
        }
        // Report no previous record if finding it would need a read.
        let previous = self.last_matching(log, &Filter::literal(subject)).unwrap_or_default();
        (previous, has_uncounted)
    }

    /// Expires the records of a subject below `end` that its limit per subject counts. The planner
    /// does not know the offsets of any others.
    #[inline]
    fn expire_counted_below(&mut self, log: LogId, subject: &Subject, end: Offset) {
        if self.subject_limit(log).is_some() {
            let counted = self.counted_offsets(log, subject);
            let kept = counted.iter().filter(|offset| *offset >= end).count();
            self.keep_newest(log, subject, kept, RemovalReason::Rollup);
        }
    }

    /// Plans an append without its rules. `mode` is the effective mode of the write.
    fn append(&mut self, append: Append, mode: WriteMode) -> Appended {
        if let Some(place) = self.staged.take() {
            return self.append_staged(append, mode, place);
        }

        let Append { log, body, targets, dedup_id, .. } = append;
        let PendingLog { row, is_in_epoch, .. } = *self.pending_log_mut(log);
        // The first append to a log after a start of the engine begins a new epoch (ADR 111).
        if !is_in_epoch {
            self.enter_epoch(log);
        }

        // The batches of a memory log are never synced, even in a synced write.
        let volatile = row.mode == WriteMode::Memory;
        let mode = if volatile { WriteMode::Memory } else { mode };
        match body {
            Body::Record(record) => {
                self.append_record(log, record, dedup_id, targets, mode, volatile)
            }
            // Append a memory log's records one by one, so that its batches stay within
            // `VOLATILE_BATCH_BYTES_MAX`.
            Body::Records(records) if targets.is_empty() && volatile => {
                let base = row.next;
                let count = records.len() as u64;
                for record in records {
                    let body = Body::Record(record);
                    let targets = Vec::new();
                    self.append(Append { log, body, targets, dedup_id: None, rules: None }, mode);
                }
                Appended { base, last: base + count - 1, ..Appended::default() }
            }
            Body::Records(records) => self.append_records(log, records, targets, mode, volatile),
            Body::Built(built) => self.append_built(log, *built, targets, mode, volatile),
            Body::Batch { bytes, subject, producer } => {
                self.append_batch(log, bytes, subject, producer, targets, mode, volatile)
            }
        }
    }

    /// Adds a record to the open batch of a log, unless its id is a duplicate.
    #[inline]
    fn append_record(
        &mut self,
        log: LogId,
        record: StoredRecord,
        dedup_id: Option<u128>,
        targets: Vec<RefTarget>,
        mode: WriteMode,
        volatile: bool,
    ) -> Appended {
        let dedup_id = if dedup_id.is_some() && self.deduplicates(log) { dedup_id } else { None };
        if let Some(base) = dedup_id.and_then(|id| self.find_duplicate(log, id)) {
            return Appended { base, last: base, duplicate: true, ..Appended::default() };
        }

        let bytes = planned_bytes(&record) + TARGET_BYTES * targets.len();
        let index = self.prepare_open_batch(log, bytes);
        let base = self.assign(log, 1, mode);
        let queue_offsets = self.assign_queue_offsets(&targets, mode);
        let opens_batch = index == 0;
        if opens_batch {
            self.opened.push(log);
        }

        self.note_append(log, once((SizeRun::record(base, &record.tail), &record.subject)));
        if let Some(id) = dedup_id {
            self.note_dedup_id(log, id, base);
        }

        let expected_records = &mut self.expected_records;
        let open_batch = self.open_batches.entry(log).or_insert_with(|| {
            // Only the first batch of a log is preallocated. If it closes early, later ones grow
            // on demand.
            let records = expected_records.remove(&log).unwrap_or_default();
            OpenBatch::new(records, if targets.is_empty() { 0 } else { records })
        });
        if let Some(id) = dedup_id {
            open_batch.dedup_ids.push((index, id));
        }
        open_batch.volatile = volatile;
        open_batch.bytes += bytes;
        open_batch.records.push(EncodedRecord {
            offset: base,
            timestamp_ms: record.timestamp_ms,
            tail: record.tail,
        });
        open_batch.subjects.push(record.subject);

        self.referenced_queues.extend(targets.iter().map(|target| target.queue));
        let targets = targets.into_iter().map(|target| RefTarget { record: index, ..target });
        open_batch.targets.extend(batch_refs(targets, &queue_offsets));
        Appended { base, last: base, queue_offsets, ..Appended::default() }
    }

    /// Plans the append of a client's batch or of a transaction marker. A batch that its producer
    /// has repeated only gets its original offsets. A `volatile` batch is kept only in memory.
    fn append_batch(
        &mut self,
        log: LogId,
        bytes: Bytes,
        subject: Subject,
        producer: Option<Producer>,
        targets: Vec<RefTarget>,
        mode: WriteMode,
        volatile: bool,
    ) -> Appended {
        if let Some((base, last)) = producer.and_then(|producer| self.find_repeated(log, &producer))
        {
            return Appended { base, last, duplicate: true, ..Appended::default() };
        }

        // The single records in the open batch have lower offsets, so they are written first.
        self.close_batch(log);
        let header = BatchHeader::decode(&bytes).expect("the batch was validated before planning");
        let base = self.assign(log, header.count.into(), mode);
        let last = base + u64::from(header.last_delta);

        if let Some(producer) = &producer {
            let mut recent_batches = self.window(log, producer.id).cloned().unwrap_or_default();
            recent_batches.push(producer, base, last);
            self.pending_log_mut(log).windows.insert(producer.id, recent_batches);
            self.note_transaction(log, producer, base);
        }

        let queue_offsets = self.assign_queue_offsets(&targets, mode);
        let targets = batch_refs(targets.into_iter(), &queue_offsets).collect();
        self.note_append(log, once((SizeRun::batch(base, header.count, &bytes), &subject)));

        let meta = BatchMeta {
            log,
            base,
            last,
            // The client sets the maximum, so it can be lower than the time of the first record.
            max_timestamp_ms: header.max_timestamp_ms.max(header.base_timestamp_ms),
            appended_ms: self.clock_ms,
            is_copy: false,
            staged_bytes: 0,
            subjects: Subjects::One(subject),
            targets,
            producer,
            dedup_ids: Vec::new(),
            sizes: self.batch_sizes(log, base..last + 1),
        };
        self.note_batch(&meta);
        let payload = Payload::Client(bytes);
        self.plan.steps.push(PlanStep::Batch { meta, payload, volatile });
        Appended { base, last, queue_offsets, ..Appended::default() }
    }

    /// Plans the append of records that already form a batch.
    fn append_built(
        &mut self,
        log: LogId,
        built: BuiltRecords,
        targets: Vec<RefTarget>,
        mode: WriteMode,
        volatile: bool,
    ) -> Appended {
        let BuiltRecords { batch, count, max_timestamp_ms, subjects, runs } = built;

        // The single records in the open batch have lower offsets, so they are written first.
        self.close_batch(log);
        let base = self.assign(log, count.into(), mode);
        let last = base + u64::from(count) - 1;
        let queue_offsets = self.assign_queue_offsets(&targets, mode);

        let runs = runs.iter().map(|run| {
            let subject = subjects.of(run.base as usize).expect("each record has a subject");
            (SizeRun { base: base + run.base, ..*run }, subject)
        });
        self.note_append(log, runs);

        let mut references = Vec::with_capacity(targets.len());
        references.extend(batch_refs(targets.into_iter(), &queue_offsets));
        let meta = BatchMeta {
            log,
            base,
            last,
            max_timestamp_ms,
            appended_ms: self.clock_ms,
            is_copy: false,
            staged_bytes: 0,
            subjects,
            targets: references,
            producer: None,
            dedup_ids: Vec::new(),
            sizes: self.batch_sizes(log, base..last + 1),
        };
        self.note_batch(&meta);
        self.plan.steps.push(PlanStep::Batch { meta, payload: Payload::Client(batch), volatile });
        Appended { base, last, queue_offsets, ..Appended::default() }
    }

    /// Returns the offsets of the batch that a producer repeats. Those of a marker are not known.
    fn find_repeated(&self, log: LogId, producer: &Producer) -> Option<(Offset, Offset)> {
        if producer.kind.is_marker() {
            return self.is_repeated_marker(log, producer).then_some((0, 0));
        }
        match ProducerState::check_sequence(self.window(log, producer.id), producer) {
            SequenceCheck::Duplicate(base, last) => Some((base, last)),
            SequenceCheck::Append | SequenceCheck::Fenced | SequenceCheck::OutOfOrder => None,
        }
    }

    /// Adds records to the open batch of a log.
    fn append_records(
        &mut self,
        log: LogId,
        records: Vec<StoredRecord>,
        targets: Vec<RefTarget>,
        mode: WriteMode,
        volatile: bool,
    ) -> Appended {
        let count = records.len() as u64;
        let bytes = records.iter().map(planned_bytes).sum::<usize>() + TARGET_BYTES * targets.len();
        let first_index = self.prepare_open_batch(log, bytes);
        let opens_batch = first_index == 0;
        if opens_batch {
            self.opened.push(log);
        }

        let base = self.assign(log, count, mode);
        let queue_offsets = self.assign_queue_offsets(&targets, mode);
        let runs = (base..)
            .zip(&records)
            .map(|(offset, record)| (SizeRun::record(offset, &record.tail), &record.subject));
        self.note_append(log, runs);

        let expected_records = &mut self.expected_records;
        let open_batch = self.open_batches.entry(log).or_insert_with(|| {
            OpenBatch::new(expected_records.remove(&log).unwrap_or_default(), 0)
        });
        open_batch.volatile = volatile;
        open_batch.bytes += bytes;
        for (offset, record) in (base..).zip(records) {
            open_batch.records.push(EncodedRecord {
                offset,
                timestamp_ms: record.timestamp_ms,
                tail: record.tail,
            });
            open_batch.subjects.push(record.subject);
        }

        let by_queue = targets.chunk_by(|one, next| one.queue == next.queue);
        self.referenced_queues.extend(by_queue.map(|run| run[0].queue));
        // Convert each target's record index from its position in the append to that in the batch.
        let in_batch =
            |target: RefTarget| RefTarget { record: first_index + target.record, ..target };
        open_batch.targets.extend(batch_refs(targets.into_iter().map(in_batch), &queue_offsets));
        Appended { base, last: base + count - 1, queue_offsets, ..Appended::default() }
    }

    /// Assigns the queue offsets of an append's references. The result is `None` for a queue that
    /// was deleted in the meantime.
    fn assign_queue_offsets(
        &mut self,
        targets: &[RefTarget],
        mode: WriteMode,
    ) -> Vec<Option<Offset>> {
        let mut queue_offsets = Vec::with_capacity(targets.len());
        for run in targets.chunk_by(|one, next| one.queue == next.queue) {
            let queue = run[0].queue;
            let count = run.len() as u64;
            if self.row(queue).is_some() {
                let first = self.assign(queue, count, mode);
                queue_offsets.extend((first..first + count).map(Some));
            } else {
                queue_offsets.extend(std::iter::repeat_n(None, run.len()));
            }
        }
        queue_offsets
    }

    /// Closes the log's open batch if it is full, or if a queue reference has taken the log's next
    /// offset. Returns the index of the next record in the open batch.
    fn prepare_open_batch(&mut self, log: LogId, bytes: usize) -> u32 {
        let next = self.pending_log_mut(log).row.next;
        let is_too_large = |open_batch: &OpenBatch| {
            open_batch.volatile && open_batch.bytes + bytes > VOLATILE_BATCH_BYTES_MAX
        };
        match self.open_batches.get(&log) {
            Some(open_batch) if open_batch.can_append(next, bytes) && !is_too_large(open_batch) => {
                u32::try_from(open_batch.records.len())
                    .expect("the byte limit bounds the record count")
            }
            Some(_) => {
                self.close_batch(log);
                0
            }
            None => 0,
        }
    }

    /// Closes the open batch of a log.
    pub(super) fn close_batch(&mut self, log: LogId) {
        if let Some(open_batch) = self.open_batches.remove(&log) {
            self.close(log, open_batch);
        }
    }

    /// Closes all open batches if any of them might contain a reference of `queue`.
    fn close_batches_referencing(&mut self, queue: LogId) {
        if self.referenced_queues.contains(&queue) {
            self.close_all_batches();
        }
    }

    /// Remembers the subjects of a closed batch, for the conditions of later appends.
    fn note_batch(&mut self, meta: &BatchMeta) {
        let batch =
            PlannedBatch { base: meta.base, last: meta.last, subjects: meta.subjects.clone() };
        self.pending_log_mut(meta.log).batches.push(batch);
    }

    /// Returns the sizes of records that this group appends, if the log has a byte limit.
    fn batch_sizes(&mut self, log: LogId, offsets: Range<Offset>) -> Vec<SizeRun> {
        sizes::within(&self.pending_log_mut(log).changes.sizes, offsets).collect()
    }

    fn close_all_batches(&mut self) {
        for log in std::mem::take(&mut self.opened) {
            self.close_batch(log);
        }
        self.referenced_queues.clear();
    }

    /// Turns an open batch into a step of the plan.
    fn close(&mut self, log: LogId, open_batch: OpenBatch) {
        let records = &open_batch.records;
        let (Some(first_record), Some(last_record)) = (records.first(), records.last()) else {
            debug_assert!(false, "a batch is opened with its first record");
            return;
        };
        let base = first_record.offset;
        let last = last_record.offset;
        debug_assert_eq!(last - base + 1, records.len() as u64, "a batch has no offset gaps");

        let staged = open_batch.placeholder_parts();
        let times = records.iter().map(|record| record.timestamp_ms);
        let subjects = Subjects::from_each(open_batch.subjects);
        let meta = BatchMeta {
            log,
            base,
            last,
            max_timestamp_ms: times.max().unwrap_or_default(),
            appended_ms: self.clock_ms,
            is_copy: false,
            staged_bytes: 0,
            subjects,
            targets: open_batch.targets,
            producer: None,
            dedup_ids: open_batch.dedup_ids,
            sizes: self.batch_sizes(log, base..last + 1),
        };
        self.note_batch(&meta);

        let mut payload = Payload::Records(open_batch.records);
        // Do not compress an oversized batch, because that would delay all writes. A compressed
        // batch is already encoded, so it is stored like that of a client.
        if open_batch.compress && staged.is_none() && open_batch.bytes <= 2 * OPEN_BATCH_BYTES_MAX {
            payload = Payload::Client(batch::compressed(payload.to_bytes(meta.base)));
        }
        self.plan.steps.push(PlanStep::Batch { meta, payload, volatile: open_batch.volatile });
        if let Some((place, batch_bytes)) = staged {
            self.replace_last_payload(place, batch_bytes);
        }
    }
}

/// Returns the approximate size of a single record in its batch, in bytes.
fn planned_bytes(record: &StoredRecord) -> usize {
    32 + record.tail.len() + record.subject.as_bytes().len()
}

/// Pairs the targets with their queue offsets, skipping deleted queues.
fn batch_refs(
    targets: impl Iterator<Item = RefTarget>,
    queue_offsets: &[Option<Offset>],
) -> impl Iterator<Item = BatchRef> {
    targets.zip(queue_offsets).filter_map(
        |(RefTarget { record: index, queue, priority }, queue_offset)| {
            Some(BatchRef { index, queue, queue_offset: (*queue_offset)?, priority })
        },
    )
}
