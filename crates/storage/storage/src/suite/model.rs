//! The reference model of an engine: simple maps of records, updated one operation at a time.
//!
//! A function whose name ends in `difference` describes the first mismatch between an engine and
//! the model, or returns `None` if they agree.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::subject::Subject;

use crate::engine::{
    Append, Appended, Body, Bounds, Committed, CursorState, DiscardPolicy, Engine, LogId, Offset,
    Op, ReadError, ReadLimits, Reference, RetentionPolicy, StoredBatch, StoredCursor, SubjectSpan,
    SubmitError, Table, WriteBatch, WriteMode,
};
use crate::format::batch::{self, BatchHeader, BuiltBy, EncodedRecord};
use crate::sizes::record_size;
use crate::state::producers::{ProducerState, SequenceCheck};

/// The state that an engine is expected to have after the applied writes.
#[derive(Clone, Debug, Default)]
pub struct Model {
    logs: BTreeMap<LogId, Log>,
    rows: BTreeMap<(Table, Bytes), Bytes>,
    cursors: BTreeMap<(Bytes, LogId), CursorState>,
}

/// The way in which an engine has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shutdown {
    /// The engine was closed.
    Clean,
    /// The engine has crashed or lost power.
    Unclean,
}

#[derive(Clone, Debug)]
struct Log {
    mode: WriteMode,
    /// The offset with which the log was created.
    start: Offset,
    first: Offset,
    next: Offset,
    records: BTreeMap<Offset, Record>,
    /// The size of each record that was appended under the current byte limit, and the base offset
    /// of the records with which the limit removes it.
    sizes: BTreeMap<Offset, (u64, Offset)>,
    /// The offsets that cursors do not pin.
    unpinned: BTreeSet<Offset>,
    refs: BTreeMap<u64, Reference>,
    windows: BTreeMap<i64, ProducerState>,
    policy: RetentionPolicy,
    dedup_ids: BTreeMap<u128, Offset>,
    /// The offsets that count toward the per-subject limit, by subject.
    counted: BTreeMap<Bytes, Vec<Offset>>,
    dropped: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Record {
    subject: Subject,
    timestamp_ms: i64,
    value: Option<Bytes>,
    deleted: bool,
    /// `true` if the record was once expired and pinned only by memory queues, so a restart can
    /// lose it.
    lost_on_restart: bool,
}

const ALL: ReadLimits = ReadLimits { max_bytes: 10_000, include_pinned: false };
const TABLES: [Table; 2] = ["one", "two"];

impl Log {
    fn visible(&self) -> impl DoubleEndedIterator<Item = (Offset, &Record)> {
        let records = self.records.range(self.first..);
        records.filter(|(_, record)| !record.deleted).map(|(at, record)| (*at, record))
    }

    /// Counts new records toward the per-subject limit.
    fn apply_subject_limit(&mut self, subject: &Subject, base: Offset, last: Offset) {
        let Some(limit) = self.policy.max_per_subject else {
            self.counted.remove(subject.bytes());
            return;
        };
        let visible: BTreeSet<_> = self.visible().map(|(at, _)| at).collect();
        let counted = self.counted.entry(subject.bytes().clone()).or_default();
        counted.retain(|at| visible.contains(at));
        counted.extend(base..=last);
        for oldest in counted.drain(..counted.len().saturating_sub(limit as usize)) {
            self.records.entry(oldest).and_modify(|record| record.deleted = true);
        }
    }

    /// Returns `true` if a visible record precedes the limit per subject.
    fn has_uncounted(&self) -> bool {
        if self.policy.max_per_subject.is_none() {
            return false;
        }
        let Some((oldest, _)) = self.visible().next() else { return false };
        !self.counted.values().any(|counted| counted.contains(&oldest))
    }

    /// Sums the known sizes of the visible records.
    fn bytes(&self) -> u64 {
        self.visible().filter_map(|(at, _)| Some(self.sizes.get(&at)?.0)).sum()
    }

    /// Returns the visible offset after the oldest record or client batch with a size.
    fn after_oldest(&self) -> Option<Offset> {
        let mut sized = self.visible().filter_map(|(at, _)| Some((at, self.sizes.get(&at)?.1)));
        let (oldest, base) = sized.next()?;
        let other = sized.zip(oldest + 1..).find(|(found, next)| *found != (*next, base));
        other.map(|((at, _), _)| at)
    }
}

/// Returns the size with which an append counts toward a byte limit.
fn size_of_body(body: &Body) -> u64 {
    match body {
        Body::Built(_) => unreachable!("only an engine builds records"),
        Body::Record(record) => record_size(&record.tail),
        Body::Records(records) => records.iter().map(|record| record_size(&record.tail)).sum(),
        Body::Batch { bytes, .. } => bytes.len() as u64,
    }
}

impl Model {
    /// Applies a write as its own commit group and returns the expected result.
    ///
    /// # Errors
    ///
    /// Returns the error that an engine must report. The model is unchanged in that case.
    pub fn apply(&mut self, write: &WriteBatch) -> Result<Committed, SubmitError> {
        let mut result = self.apply_together(std::slice::from_ref(write));
        result.pop().unwrap_or(Err(SubmitError::Poisoned))
    }

    /// Applies writes as one commit group and returns the expected result of each.
    pub fn apply_together(&mut self, writes: &[WriteBatch]) -> Vec<Result<Committed, SubmitError>> {
        let result = writes.iter().map(|write| self.apply_one(write)).collect();
        self.enforce();
        self.release();
        result
    }

    /// Applies a write to a copy of the model, which replaces it only if all operations succeed.
    fn apply_one(&mut self, write: &WriteBatch) -> Result<Committed, SubmitError> {
        let mut after = self.clone();
        let mut appended = Vec::new();
        let mut added = BTreeMap::new();
        for op in &write.ops {
            after.op(op, &mut appended)?;
            let is_duplicate = appended.last().is_some_and(|last| last.duplicate);
            if let Op::Append(append) = op
                && !(is_duplicate && matches!(append.body, Body::Batch { .. }))
            {
                self.check_capacity(append, &mut added)?;
            }
            after.release();
        }
        *self = after;
        Ok(Committed { appended })
    }

    /// Checks an append to a log that discards new records against the state before the write.
    /// `added` has the records and bytes of the earlier appends of the write.
    fn check_capacity(
        &self,
        append: &Append,
        added: &mut BTreeMap<LogId, (u64, u64)>,
    ) -> Result<(), SubmitError> {
        let count = match &append.body {
            Body::Built(_) => unreachable!("only an engine builds records"),
            Body::Record(_) => 1,
            Body::Records(records) => records.len() as u64,
            Body::Batch { bytes, .. } => BatchHeader::decode(bytes).map_or(0, |h| h.count.into()),
        };

        let log = self.logs.get(&append.log);
        if let Some(log) = log
            && log.policy.dedup_window_ms > 0
            && append.dedup_id.is_some_and(|id| log.dedup_ids.contains_key(&id))
        {
            // A duplicate stores nothing, so no limit applies to it.
            return Ok(());
        }

        let (added_records, added_bytes) = added.entry(append.log).or_default();
        *added_records += count;
        *added_bytes += size_of_body(&append.body);

        // A log that this write creates had no limits before it.
        let Some(log) = log else { return Ok(()) };
        let records = log.visible().count() as u64 + *added_records;
        let has_too_many = log.policy.max_records.is_some_and(|max| records > max);
        let is_too_large = log.policy.max_bytes.is_some_and(|max| log.bytes() + *added_bytes > max);
        if log.policy.discard == DiscardPolicy::New && (is_too_large || has_too_many) {
            return Err(SubmitError::Limit(append.log));
        }
        Ok(())
    }

    /// Expires the records that exceed the limits at the end of a group.
    fn enforce(&mut self) {
        for log in self.logs.values_mut().filter(|log| !log.dropped) {
            if log.policy.discard == DiscardPolicy::New || log.has_uncounted() {
                continue;
            }

            while log.policy.max_bytes.is_some_and(|max| log.bytes() > max)
                && let Some(first) = log.after_oldest()
            {
                log.first = first;
            }

            if let Some(max) = log.policy.max_records {
                let visible: Vec<_> = log.visible().map(|(at, _)| at).collect();
                let excess = visible.len().saturating_sub(usize::try_from(max).unwrap_or(0));
                if let Some(last) = excess.checked_sub(1).and_then(|n| visible.get(n)) {
                    log.first = last + 1;
                }
            }
        }
    }

    /// Applies one operation, and adds the result of an append to `appended`.
    fn op(&mut self, op: &Op, appended: &mut Vec<Appended>) -> Result<(), SubmitError> {
        match op {
            Op::CreateLog { log, mode, first } => self.create(*log, *mode, *first)?,
            Op::DropLog(log) => {
                let dropped = self.log(*log)?;
                dropped.dropped = true;
                dropped.refs.clear();
                self.cursors.retain(|(_, cursor_log), _| cursor_log != log);
            }
            Op::Append(append) => appended.push(self.append(append)?),
            Op::Advance { log, end, is_exact } => {
                let log = self.log(*log)?;
                if *is_exact && *end < log.next {
                    return Err(SubmitError::Condition(crate::conditions::FailedCondition::End(
                        log.next,
                    )));
                }
                log.next = log.next.max(*end);
            }
            Op::Trim { log, first } => {
                let log = self.log(*log)?;
                log.first = log.first.max((*first).min(log.next));
            }
            Op::Delete { log, ranges } => {
                let log = self.log(*log)?;
                for offset in ranges.iter().flat_map(Clone::clone) {
                    if let Some(record) = log.records.get_mut(&offset) {
                        record.deleted = true;
                    }
                }
            }
            Op::Unpin { log, ranges } => {
                self.log(*log)?.unpinned.extend(ranges.iter().flat_map(Clone::clone));
            }
            Op::SetRetention { log: id, policy } => {
                let log = self.log(*id)?;
                if log.policy.restarts_counting(policy) {
                    log.counted.clear();
                }
                if policy.max_bytes.is_none() {
                    log.sizes.clear();
                }
                log.policy = policy.clone();
            }

            // Cursor and queue operations are ignored for a missing log.
            Op::Cursor { name, log, state } => {
                let key = (name.clone(), *log);
                match state {
                    Some(_) if self.log(*log).is_err() => {}
                    Some(state) => {
                        self.cursors.insert(key, state.clone());
                    }
                    None => {
                        self.cursors.remove(&key);
                    }
                }
            }
            Op::Settle { queue, queue_offsets } => {
                let Ok(queue) = self.log(*queue) else { return Ok(()) };
                queue.refs.retain(|queue_offset, _| !queue_offsets.contains(queue_offset));
            }
            Op::UpdateRefs { queue, states } => {
                let Ok(queue) = self.log(*queue) else { return Ok(()) };
                for state in states {
                    if let Some(reference) = queue.refs.get_mut(&state.queue_offset) {
                        reference.deliveries = state.deliveries;
                        reference.expires_ms = state.expires_ms;
                    }
                }
            }

            Op::Put { table, key, value } => {
                self.rows.insert((table, key.clone()), value.clone());
            }
            Op::PutEnd { log, table, key } => {
                let end = self.log(*log)?.next.to_be_bytes();
                self.rows.insert((table, key.clone()), Bytes::copy_from_slice(&end));
            }
            Op::Remove { table, key } => {
                self.rows.remove(&(*table, key.clone()));
            }

            Op::SetSizes { .. } | Op::CountSubjects { .. } => {
                return Err(SubmitError::Bound("the model cannot measure a log"));
            }
            Op::ExpireProducers { .. } => {
                return Err(SubmitError::Bound("the model has no times of producers"));
            }
            Op::Import { .. } => return Err(SubmitError::Bound("the model copies no logs")),
            // The model keeps no skipped offsets, but the log must exist.
            Op::NoteSkipped { log, .. } => _ = self.log(*log)?,
            Op::UseReserve | Op::Staged(_) | Op::CountRemovals(_) => {}
        }
        Ok(())
    }

    /// Removes the records that are expired and not pinned. An engine need not keep them, even if a
    /// cursor later moves back to their offsets. Also marks the records that only queues in memory
    /// pin, which a restart loses.
    fn release(&mut self) {
        let mut referenced = BTreeSet::new();
        let mut durably_referenced = BTreeSet::new();
        for queue in self.logs.values() {
            for reference in queue.refs.values() {
                referenced.insert((reference.log, reference.offset));
                if queue.mode != WriteMode::Memory {
                    durably_referenced.insert((reference.log, reference.offset));
                }
            }
        }

        for (id, log) in &mut self.logs {
            let cursors = self.cursors.iter().filter(|((_, cursor_log), _)| cursor_log == id);
            let floor = cursors.map(|(_, state)| state.floor).min().unwrap_or(Offset::MAX);
            let first = log.first;
            let dropped = log.dropped;
            log.records.retain(|offset, record| {
                let visible = !dropped && *offset >= first && !record.deleted;
                let pinned_by_cursor = *offset >= floor && !log.unpinned.contains(offset);
                let survives_restart =
                    visible || pinned_by_cursor || durably_referenced.contains(&(*id, *offset));
                record.lost_on_restart |= !survives_restart;
                survives_restart || referenced.contains(&(*id, *offset))
            });
        }
    }

    fn create(&mut self, id: LogId, mode: WriteMode, first: Offset) -> Result<(), SubmitError> {
        match self.logs.get(&id) {
            Some(log) if log.dropped && self.is_referenced(id) => {
                Err(SubmitError::Bound("the id of a dropped log cannot be reused"))
            }
            Some(log) if !log.dropped => Ok(()),
            Some(_) | None => {
                let log = Log {
                    mode,
                    start: first,
                    first,
                    next: first,
                    records: BTreeMap::new(),
                    sizes: BTreeMap::new(),
                    unpinned: BTreeSet::new(),
                    refs: BTreeMap::new(),
                    windows: BTreeMap::new(),
                    policy: RetentionPolicy::default(),
                    dedup_ids: BTreeMap::new(),
                    counted: BTreeMap::new(),
                    dropped: false,
                };
                self.logs.insert(id, log);
                Ok(())
            }
        }
    }

    fn is_referenced(&self, id: LogId) -> bool {
        self.logs.values().any(|queue| queue.refs.values().any(|reference| reference.log == id))
    }

    fn log(&mut self, id: LogId) -> Result<&mut Log, SubmitError> {
        self.logs.get_mut(&id).filter(|log| !log.dropped).ok_or(SubmitError::NoLog(id))
    }

    /// Applies an append. A duplicate stores nothing, and returns the offsets of the original.
    fn append(&mut self, append: &Append) -> Result<Appended, SubmitError> {
        let log = self.log(append.log)?;
        let base = log.next;
        let duplicate =
            |base, last| Appended { base, last, duplicate: true, ..Appended::default() };

        // Unless it is a duplicate, turn the body into an encoded batch at `base`.
        let mut updated_producer = None;
        let (bytes, subject) = match &append.body {
            Body::Record(record) => {
                if let Some(id) = append.dedup_id
                    && log.policy.dedup_window_ms > 0
                {
                    if let Some(&original) = log.dedup_ids.get(&id) {
                        return Ok(duplicate(original, original));
                    }
                    log.dedup_ids.insert(id, base);
                }
                let one = [EncodedRecord {
                    offset: base,
                    timestamp_ms: record.timestamp_ms,
                    tail: &record.tail,
                }];
                (batch::build(one, BuiltBy::Broker), &record.subject)
            }
            Body::Built(_) => unreachable!("only an engine builds records"),
            Body::Records(records) => {
                let bodies = records.iter().cloned().map(Body::Record);
                return self.append_each(append, bodies, base);
            }
            Body::Batch { bytes, subject, producer } => {
                if let Some(producer) = producer {
                    match ProducerState::check_sequence(log.windows.get(&producer.id), producer) {
                        SequenceCheck::Append => {
                            let last = base + u64::from(producer.count.cast_unsigned()) - 1;
                            let mut state =
                                log.windows.get(&producer.id).cloned().unwrap_or_default();
                            state.push(producer, base, last);
                            updated_producer = Some((producer.id, state));
                        }
                        SequenceCheck::Duplicate(base, last) => return Ok(duplicate(base, last)),
                        SequenceCheck::Fenced => return Err(SubmitError::Fenced),
                        SequenceCheck::OutOfOrder => return Err(SubmitError::OutOfOrder),
                    }
                }
                (batch::patched(bytes, base), subject)
            }
        };

        Self::store_records(log, &bytes, subject)?;
        if let Some((producer_id, state)) = updated_producer {
            log.windows.insert(producer_id, state);
        }
        let last = log.next - 1;

        if log.policy.max_bytes.is_some() {
            Self::store_sizes(log, base, size_of_body(&append.body));
        }

        log.apply_subject_limit(subject, base, last);
        let queue_offsets = self.add_references(append, base);
        Ok(Appended { base, last, queue_offsets, ..Appended::default() })
    }

    /// Applies an append of several records as one append per record, starting at `base`.
    fn append_each(
        &mut self,
        append: &Append,
        bodies: impl ExactSizeIterator<Item = Body>,
        base: Offset,
    ) -> Result<Appended, SubmitError> {
        let count = bodies.len() as u64;
        for body in bodies {
            self.append(&Append { body, targets: Vec::new(), ..append.clone() })?;
        }
        // A queue target has the index of its record in the whole append, so add them all at once.
        let queue_offsets = self.add_references(append, base);
        Ok(Appended { base, last: base + count - 1, queue_offsets, ..Appended::default() })
    }

    /// Adds the records of an encoded batch to a log, and advances its end.
    fn store_records(log: &mut Log, bytes: &Bytes, subject: &Subject) -> Result<(), SubmitError> {
        let records = batch::records(bytes).map_err(|_| SubmitError::Bound("unreadable"))?;
        for record in records {
            log.next = record.offset + 1;
            let stored = Record {
                subject: subject.clone(),
                timestamp_ms: record.timestamp_ms,
                value: record.value,
                deleted: false,
                lost_on_restart: false,
            };
            log.records.insert(record.offset, stored);
        }
        Ok(())
    }

    /// Divides `bytes` among the records from `base` to the end of the log.
    fn store_sizes(log: &mut Log, base: Offset, bytes: u64) {
        let count = log.next - base;
        // The records share the size equally, and the first ones get the remainder.
        let share = |index| bytes / count + u64::from(index < bytes % count);
        log.sizes.extend((0..count).map(|index| (base + index, (share(index), base))));
    }

    /// Adds the references of an append whose first record has the offset `base`, and returns their
    /// queue offsets.
    fn add_references(&mut self, append: &Append, base: u64) -> Vec<Option<u64>> {
        let mut queue_offsets = Vec::new();
        for target in &append.targets {
            let Ok(queue) = self.log(target.queue) else {
                queue_offsets.push(None);
                continue;
            };
            let queue_offset = queue.next;
            queue.next += 1;
            let reference = Reference {
                queue_offset,
                log: append.log,
                offset: base + u64::from(target.record),
                priority: target.priority,
                deliveries: 0,
                expires_ms: 0,
            };
            queue.refs.insert(queue_offset, reference);
            queue_offsets.push(Some(queue_offset));
        }
        queue_offsets
    }

    /// Returns the ids of the existing logs.
    pub fn logs(&self) -> Vec<LogId> {
        self.logs.iter().filter(|(_, log)| !log.dropped).map(|(id, _)| *id).collect()
    }

    /// Returns `true` if a valid write is acknowledged only after an fsync.
    pub fn waits(&self, write: &WriteBatch) -> bool {
        let durable = |op: &Op| match op {
            Op::Append(append) => {
                self.logs.get(&append.log).is_some_and(|log| log.mode == WriteMode::Durable)
            }
            Op::CreateLog { .. }
            | Op::DropLog(_)
            | Op::Advance { .. }
            | Op::Trim { .. }
            | Op::Delete { .. }
            | Op::Unpin { .. }
            | Op::SetSizes { .. }
            | Op::CountSubjects { .. }
            | Op::ExpireProducers { .. }
            | Op::NoteSkipped { .. }
            | Op::Import { .. }
            | Op::Staged(_)
            | Op::CountRemovals(_)
            | Op::SetRetention { .. }
            | Op::UpdateRefs { .. }
            | Op::Cursor { .. }
            | Op::Settle { .. }
            | Op::Put { .. }
            | Op::PutEnd { .. }
            | Op::Remove { .. }
            | Op::UseReserve => false,
        };
        write.mode == WriteMode::Durable || write.ops.iter().any(durable)
    }

    /// Returns an unused log id.
    pub fn fresh_id(&self) -> u64 {
        self.logs.last_key_value().map_or(1, |(id, _)| id.0 + 1)
    }

    /// Returns the log start offset and the next offset.
    pub(super) fn range(&self, id: LogId) -> (Offset, Offset) {
        self.logs.get(&id).map_or((0, 0), |log| (log.first, log.next))
    }

    /// Returns the offsets of a queue's unsettled references.
    pub(super) fn queue_offsets(&self, id: LogId) -> Vec<u64> {
        self.logs.get(&id).map(|log| log.refs.keys().copied().collect()).unwrap_or_default()
    }

    /// Iterates over the log, offset and value of every visible or pinned record.
    pub fn records(&self) -> impl Iterator<Item = (LogId, Offset, Option<Bytes>)> {
        self.logs.iter().flat_map(|(id, log)| {
            log.records.iter().map(|(offset, record)| (*id, *offset, record.value.clone()))
        })
    }

    /// Iterates over the logs that have assigned offsets, with their next offset.
    pub fn ends(&self) -> impl Iterator<Item = (LogId, Offset)> {
        let given = self.logs.iter().filter(|(_, log)| log.next > log.start);
        given.map(|(id, log)| (*id, log.next))
    }

    /// Applies a restart, which empties the memory logs. After an unclean stop a log can resume
    /// after an offset gap, so its end is taken from `engine`.
    pub fn stop(&mut self, engine: &dyn Engine, shutdown: Shutdown) {
        let memory_logs: Vec<_> = self
            .logs
            .iter()
            .filter(|(_, log)| log.mode == WriteMode::Memory)
            .map(|(id, _)| *id)
            .collect();

        for (id, log) in &mut self.logs {
            if let Some(bounds) = engine.bounds(*id)
                && shutdown == Shutdown::Unclean
            {
                log.next = log.next.max(bounds.end);
            }
            if memory_logs.contains(id) {
                log.first = log.next;
                log.records.clear();
                log.refs.clear();
                log.windows.clear();
                log.dedup_ids.clear();
                log.counted.clear();
            }
            log.refs.retain(|_, reference| !memory_logs.contains(&reference.log));
            log.records.retain(|_, record| !record.lost_on_restart);
        }
        self.release();
    }

    /// Describes the first difference between the engine and the model, or returns `None` if they
    /// agree.
    pub fn difference(&self, engine: &dyn Engine) -> Option<String> {
        let mut result = self.rows_difference(engine);
        // Check that the engine has no other logs, also among the next 32 unused ids.
        for id in (1..self.fresh_id() + 32).map(LogId).filter(|id| !self.logs.contains_key(id)) {
            let bounds = engine.bounds(id);
            result =
                result.or_else(|| differ("bounds of a log that was never created", &bounds, &None));
        }

        for (id, log) in &self.logs {
            result = result.or_else(|| {
                let result = if log.dropped {
                    differ("bounds of a dropped log", &engine.bounds(*id), &None)
                } else {
                    self.log_difference(engine, *id, log)
                };
                result.map(|result| format!("{id:?}: {result}"))
            });
        }
        result
    }

    /// Compares the table rows, which are scanned in small pages, and the cursors.
    fn rows_difference(&self, engine: &dyn Engine) -> Option<String> {
        for table in TABLES {
            let mut found = Vec::new();
            let mut from = Vec::new();
            loop {
                let page = engine.scan(table, &from, 3);
                let Some((last, _)) = page.last() else { break };
                // This is the lowest key after the last one.
                from = [&last[..], &[0]].concat();
                found.extend(page);
            }

            let rows = self.rows.iter().filter(|((row_table, _), _)| *row_table == table);
            let rows: Vec<_> = rows.map(|((_, key), value)| (key.clone(), value.clone())).collect();
            if let Some(difference) = differ("rows", &found, &rows) {
                return Some(difference);
            }
            if let Some((key, value)) = rows.first()
                && let Some(difference) =
                    differ("row", &engine.get(table, key), &Some(value.clone()))
            {
                return Some(difference);
            }
        }

        let cursors: Vec<_> = self
            .cursors
            .iter()
            .map(|((name, log), state)| StoredCursor {
                name: name.clone(),
                log: *log,
                state: state.clone(),
            })
            .collect();
        differ("cursors", &engine.cursors(b"", usize::MAX), &cursors)
    }

    /// Compares the policy, the bounds and the results of all queries of an existing log.
    fn log_difference(&self, engine: &dyn Engine, id: LogId, log: &Log) -> Option<String> {
        let first = log.visible().next().map_or(log.next, |(at, _)| at);
        let records = log.visible().count() as u64;

        // The model cannot predict `contiguous_from`, so take the engine's value and check only
        // that no expired record follows it.
        let bounds = engine.bounds(id);
        let contiguous_from = bounds.map_or(0, |bounds| bounds.contiguous_from);
        let mut contiguous = log.records.range(contiguous_from..);
        let hidden = contiguous.find(|(offset, record)| record.deleted || **offset < log.first);

        // Set the other values that the model cannot predict to 0 on both sides. It can predict the
        // size only if the log has a byte limit or is empty.
        let is_size_exact = log.policy.max_bytes.is_some() || log.records.is_empty();
        let bounds = bounds.map(|bounds| Bounds {
            bytes: if is_size_exact { bounds.bytes } else { 0 },
            uncounted_end: bounds.uncounted_end.and(Some(0)),
            stored_bytes: 0,
            pinned_bytes: 0,
            ..bounds
        });

        let expected = Bounds {
            first,
            contiguous_from,
            end: log.next,
            unstable: 0,
            records,
            bytes: log.bytes(),
            lacks_sizes: false,
            unmeasured_from: None,
            uncounted_end: log.has_uncounted().then_some(0),
            stored_bytes: 0,
            pinned_bytes: 0,
        };

        differ("policy", &engine.retention(id), &Some(log.policy.clone()))
            .or_else(|| differ("bounds", &bounds, &Some(expected)))
            .or_else(|| differ("expired record after `contiguous_from`", &hidden, &None))
            .or_else(|| {
                let expected: Vec<_> = log.visible().map(|(at, r)| (at, r.clone())).collect();
                let expected = Ok(expected);
                differ("records", &read_all(engine, id, first), &expected)
                    .or_else(|| differ("parts", &read_parts(engine, id, first), &expected))
            })
            .or_else(|| subjects_difference(engine, id, log))
            .or_else(|| times_difference(engine, id, log))
            .or_else(|| self.refs_difference(engine, id, log))
            .or_else(|| self.pinned_difference(engine, id, log))
            .or_else(|| {
                let expected = ReadError::OutOfRange { first, end: log.next };
                let beyond = engine.read(id, log.next + 1, ALL).map(|batches| batches.len());
                differ("a read beyond the end", &beyond, &Err(expected))
            })
    }

    fn refs_difference(&self, engine: &dyn Engine, id: LogId, log: &Log) -> Option<String> {
        let expected: Vec<_> = log.refs.values().copied().collect();
        differ("references", &engine.refs(id, 0, usize::MAX), &expected).or_else(|| {
            expected.iter().find_map(|reference| {
                let found = read_pinned(engine, reference.log, reference.offset);
                let model = self.logs.get(&reference.log)?;
                let expected =
                    model.records.get(&reference.offset).map(|record| record.value.clone());
                differ("a referenced record", &found, &expected)
                    .map(|result| format!("{reference:?} {result}"))
            })
        })
    }

    /// Checks that every record that was pinned continuously since it expired is still readable and
    /// unchanged.
    fn pinned_difference(&self, engine: &dyn Engine, id: LogId, log: &Log) -> Option<String> {
        log.records.iter().find_map(|(at, record)| {
            let got = read_pinned(engine, id, *at);
            differ(&format!("pinned record {at}"), &got, &Some(record.value.clone()))
        })
    }
}

fn differ<T: PartialEq + Debug>(what: &str, got: &T, expected: &T) -> Option<String> {
    (got != expected).then(|| format!("{what}: got {got:?}, expected {expected:?}"))
}

/// Reads all visible records page by page.
fn read_all(
    engine: &dyn Engine,
    id: LogId,
    from: Offset,
) -> Result<Vec<(Offset, Record)>, ReadError> {
    let mut records = Vec::new();
    let mut position = from;
    loop {
        let batches = engine.read(id, position, ALL)?;
        let Some(last_batch) = batches.last() else { return Ok(records) };
        position = last_batch.last + 1;

        for batch in &batches {
            let claims = (batch.base, batch.last);
            let header = BatchHeader::decode(&batch.bytes);
            let header = header.map_err(|error| ReadError::Unreadable(error.to_string()))?;
            if claims != (header.base, header.last()) {
                let result = format!("batch {claims:?} has the header {header:?}");
                return Err(ReadError::Unreadable(result));
            }
            records.extend(records_of(batch, from)?);
        }
    }
}

/// Reads all visible records in parts of growing length.
fn read_parts(
    engine: &dyn Engine,
    id: LogId,
    mut at: Offset,
) -> Result<Vec<(Offset, Record)>, ReadError> {
    let mut found = Vec::new();
    loop {
        let batches = engine.read_part(id, at..at + 2 + found.len() as u64, ALL)?;
        let Some(last) = batches.last() else { return Ok(found) };
        for batch in &batches {
            found.extend(records_of(batch, at)?);
        }
        at = last.last + 1;
    }
}

/// Returns the records of a batch from `from` to its last offset.
fn records_of(batch: &StoredBatch, from: Offset) -> Result<Vec<(Offset, Record)>, ReadError> {
    let records = batch::records(&batch.bytes);
    let mut records = records.map_err(|error| ReadError::Unreadable(error.to_string()))?;
    records.retain(|record| (from..=batch.last).contains(&record.offset));
    let convert = |batch::RecordView { offset, timestamp_ms, value, .. }| {
        let subject = subject_of(batch, offset);
        (offset, Record { subject, timestamp_ms, value, deleted: false, lost_on_restart: false })
    };
    Ok(records.into_iter().map(convert).collect())
}

fn subject_of(batch: &StoredBatch, offset: Offset) -> Subject {
    let index = usize::try_from(offset - batch.base).unwrap_or(usize::MAX);
    batch.subjects.of(index).cloned().unwrap_or_default()
}

/// Reads the value of a record, whether it is visible or only pinned.
fn read_pinned(engine: &dyn Engine, id: LogId, offset: Offset) -> Option<Option<Bytes>> {
    let limits = ReadLimits { max_bytes: 1, include_pinned: true };
    let batch = engine.read(id, offset, limits).ok()?.into_iter().next()?;
    let records = batch::records(&batch.bytes).ok()?;
    records.into_iter().find(|record| record.offset == offset).map(|record| record.value)
}

fn filters() -> Vec<Filter> {
    // The stored form is the wildcard scope followed by the text.
    let read = |text: &'static [u8]| Filter::from_bytes(&Bytes::from_static(text)).ok();
    let texts: [&[u8]; 6] = [b"\0a", b"\0a/b", b"\x01+/b", b"\0a/#", b"\x01#", b"\0x"];
    let mut filters: Vec<_> = texts.into_iter().filter_map(read).collect();
    assert_eq!(filters.len(), texts.len(), "all test filters are valid");
    filters.push(Filter::everything(WildcardScope::All));
    filters
}

/// Compares the number of subjects, and the searches for each test filter.
fn subjects_difference(engine: &dyn Engine, id: LogId, log: &Log) -> Option<String> {
    let subjects: BTreeSet<_> = log.visible().map(|(_, record)| record.subject.bytes()).collect();
    let result = differ("subject count", &engine.subject_count(id), &Ok(subjects.len() as u64));
    if result.is_some() {
        return result;
    }

    for filter in filters() {
        let matching: Vec<_> = log
            .visible()
            .filter(|(_, record)| filter.matches(&record.subject))
            .map(|(at, _)| at)
            .collect();

        let middle = log.first + (log.next - log.first) / 2;
        for from in [0, log.first, middle, log.next] {
            let result = count_difference(engine, id, &filter, from, &matching);
            if result.is_some() {
                return result.map(|result| format!("{filter:?} from {from}: {result}"));
            }
        }

        let result = differ("last", &engine.last(id, &filter), &Ok(matching.last().copied()));
        if result.is_some() {
            return result.map(|result| format!("{filter:?} {result}"));
        }
        let result = last_offsets_difference(engine, id, &filter, log);
        if result.is_some() {
            return result;
        }

        if let Some(subject) = filter.as_literal()
            && let Some(difference) = span_difference(engine, id, &subject, &matching)
        {
            return Some(difference);
        }
    }
    None
}

/// Compares the span of a subject with `matching`, the offsets of its visible records.
fn span_difference(
    engine: &dyn Engine,
    id: LogId,
    subject: &Subject,
    matching: &[Offset],
) -> Option<String> {
    let got = match engine.subject(id, subject) {
        Ok(got) => got,
        Err(error) => return Some(format!("span of {subject}: {error}")),
    };
    let first = matching.first().copied();
    // The first offset of a span is only a lower bound.
    let is_lower_bound = got.is_none_or(|span| Some(span.first) <= first);
    let expected = matching
        .last()
        .map(|last| SubjectSpan { first: got.map_or(0, |span| span.first), last: *last });
    if got != expected || !is_lower_bound {
        return Some(format!("span of {subject}: got {got:?}, expected {expected:?}"));
    }
    None
}

fn count_difference(
    engine: &dyn Engine,
    id: LogId,
    filter: &Filter,
    from: Offset,
    matching: &[Offset],
) -> Option<String> {
    let later: Vec<_> = matching.iter().copied().filter(|at| *at >= from).collect();
    let range = from..Offset::MAX;
    differ("next", &engine.next(id, filter, from), &Ok(later.first().copied()))
        .or_else(|| {
            let count = engine.count(id, filter, range.clone());
            differ("count", &count, &Ok(later.len() as u64))
        })
        .or_else(|| {
            let offsets = engine.offsets(id, filter, range.clone(), 5);
            differ("offsets", &offsets, &Ok(later.iter().copied().take(5).collect()))
        })
}

/// Compares the last offset of each matching subject.
fn last_offsets_difference(
    engine: &dyn Engine,
    id: LogId,
    filter: &Filter,
    log: &Log,
) -> Option<String> {
    let mut expected = BTreeMap::new();
    for (at, record) in log.visible().filter(|(_, record)| filter.matches(&record.subject)) {
        expected.insert(record.subject.bytes().clone(), at);
    }

    let mut got = BTreeMap::new();
    let mut after: Option<Subject> = None;
    loop {
        let page = match engine.subjects(id, filter, after.as_ref(), 2) {
            Ok(page) => page,
            Err(error) => return Some(format!("subjects of {filter:?}: {error}")),
        };
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());
        for (subject, span) in page {
            if got.insert(subject.bytes().clone(), span.last).is_some() {
                return Some(format!("{subject} twice among the subjects of {filter:?}"));
            }
        }
    }

    differ(&format!("values of {filter:?}"), &got, &expected)
}

fn times_difference(engine: &dyn Engine, id: LogId, log: &Log) -> Option<String> {
    let middle = ((log.first + log.next) * 5).cast_signed();
    for time in [i64::MIN, 3, middle, middle + 5, i64::MAX] {
        let mut visible = log.visible();
        let found = visible.find(|(_, record)| record.timestamp_ms >= time);
        let expected = Ok(found.map(|(at, record)| (at, record.timestamp_ms)));
        if let Some(result) = differ("seek", &engine.seek(id, time), &expected) {
            return Some(format!("to {time}: {result}"));
        }
    }
    None
}
