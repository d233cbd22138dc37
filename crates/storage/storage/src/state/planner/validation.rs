//! Validates a whole write before any of its operations is planned, so that writes are atomic.
//!
//! The *overlay* has the effects of the earlier operations of the same write. The *window* of a
//! producer has the sequence numbers of its latest batches.

use hashbrown::{HashMap, HashSet};
use model::subject::Subject;

use super::op_limits::{check_cursor, check_op};
use super::{Planner, WRITE_BYTES_MAX};
use crate::conditions::FailedCondition;
use crate::engine::{Append, Body, LogId, Op, Producer, SubmitError, WriteBatch, WriteMode};
use crate::format::batch::{BatchHeader, is_placeholder};
use crate::state::Location;
use crate::state::capacity::Usage;
use crate::state::conditions::{Growth, SubjectHistory};
use crate::state::producers::{ProducerState, SequenceCheck};

/// The effects of the earlier operations of a write, tracked while it is validated.
#[derive(Default)]
struct WriteOverlay {
    created: HashMap<LogId, WriteMode>,
    dropped: HashSet<LogId>,
    windows: HashMap<(LogId, i64), ProducerState>,
    /// The usage of each log that discards new records.
    usage: HashMap<LogId, Usage>,
    /// The subjects whose history decides if an append is accepted.
    subjects: HashMap<(LogId, Subject), SubjectHistory>,
}

impl<P: Location> Planner<'_, P> {
    /// Validates a write without side effects and returns its effective mode.
    pub(super) fn check(&self, write: &WriteBatch) -> Result<WriteMode, SubmitError> {
        let mut mode = write.mode;
        let mut bytes = 0;
        let mut overlay = WriteOverlay::default();

        for op in &write.ops {
            bytes += check_op(op)?;
            match op {
                Op::CreateLog { log, mode, .. } => {
                    if self.is_dropped(*log) || overlay.dropped.contains(log) {
                        return Err(SubmitError::Bound("the id of a dropped log cannot be reused"));
                    }
                    if self.row(*log).is_none() {
                        overlay.created.insert(*log, *mode);
                    }
                }
                Op::DropLog(log) => {
                    self.require_log(*log, &overlay)?;
                    overlay.dropped.insert(*log);
                }
                Op::Append(append) => {
                    // The write is as durable as the most durable log to which it appends.
                    mode = mode.max(self.mode_of(append.log, &overlay)?);
                    self.check_append(append, &mut overlay)?;
                }
                Op::Import { log, part } => {
                    self.require_log(*log, &overlay)?;
                    self.check_import(*log, part)?;
                }
                Op::Advance { log, end, is_exact } => {
                    self.require_log(*log, &overlay)?;
                    let actual = self.offset_bounds(*log).next;
                    if *is_exact && *end < actual {
                        return Err(SubmitError::Condition(FailedCondition::End(actual)));
                    }
                }
                Op::Trim { log, .. }
                | Op::Delete { log, .. }
                | Op::Unpin { log, .. }
                | Op::PutEnd { log, .. }
                | Op::SetSizes { log, .. }
                | Op::CountSubjects { log, .. }
                | Op::ExpireProducers { log, .. }
                | Op::NoteSkipped { log, .. }
                | Op::SetRetention { log, .. } => self.require_log(*log, &overlay)?,
                Op::Cursor { state: Some(state), .. } => check_cursor(state)?,
                Op::Cursor { state: None, .. }
                | Op::Settle { .. }
                | Op::UpdateRefs { .. }
                | Op::Put { .. }
                | Op::Remove { .. }
                | Op::CountRemovals(_)
                | Op::Staged(_)
                | Op::UseReserve => {}
            }
        }

        if bytes > WRITE_BYTES_MAX {
            return Err(SubmitError::Bound("the write exceeds 524 MiB"));
        }
        Ok(mode)
    }

    /// Checks the append of a list of `count` records, and returns that number.
    fn check_list(append: &Append, count: usize) -> Result<u32, SubmitError> {
        let has_conditions = append.dedup_id.is_some()
            || append.rules.as_ref().is_some_and(|rules| !rules.is_unconditional());
        if count == 0 || has_conditions {
            return Err(SubmitError::Bound(
                "a list of records must not be empty or have an id or rules",
            ));
        }
        Ok(u32::try_from(count).expect("`check_op` bounds the count"))
    }

    /// Checks the form of an append, and returns the number of its records.
    #[inline]
    fn check_body(append: &Append) -> Result<u32, SubmitError> {
        match &append.body {
            Body::Record(_) => Ok(1),
            Body::Records(records) => Self::check_list(append, records.len()),
            Body::Built(built) => Self::check_list(append, built.count as usize),
            Body::Batch { bytes, .. } => {
                let header = BatchHeader::decode(bytes)
                    .map_err(|_| SubmitError::Bound("the batch header is malformed"))?;
                if header.count == 0 || header.count - 1 != header.last_delta {
                    return Err(SubmitError::Bound("a batch must have one record per offset"));
                }
                if is_placeholder(bytes) {
                    return Err(SubmitError::Bound("only the engine can store a placeholder"));
                }
                if append.dedup_id.is_some() {
                    return Err(SubmitError::Bound(
                        "only a single record can have a deduplication id",
                    ));
                }
                Ok(header.count)
            }
        }
    }

    /// Checks the form, the producer sequence, the conditions and the size of an append.
    fn check_append(&self, append: &Append, overlay: &mut WriteOverlay) -> Result<(), SubmitError> {
        let count = Self::check_body(append)?;

        let mut is_repeated = false;
        if let Body::Batch { producer: Some(producer), .. } = &append.body {
            // Accept a transaction marker even in a full log, because readers cannot pass the open
            // transaction until the marker ends it.
            if producer.kind.is_marker() && append.targets.is_empty() {
                return Ok(());
            }
            is_repeated = self.check_producer(append.log, producer, overlay)?;
        }
        if append.targets.iter().any(|target| target.record >= count) {
            return Err(SubmitError::Bound("a queue target refers to a record outside the append"));
        }
        // A repeated batch stores nothing, so no condition or limit applies to it.
        if is_repeated {
            return Ok(());
        }

        let growth = self.check_rules(append, count, &mut overlay.subjects)?;
        if self.can_reject(append.log) {
            self.check_growth(append, count, growth, overlay)?;
        }
        Ok(())
    }

    /// Checks that a log that discards new records has room for an append of `count` records.
    #[inline]
    fn check_growth(
        &self,
        append: &Append,
        count: u32,
        growth: Growth,
        overlay: &mut WriteOverlay,
    ) -> Result<(), SubmitError> {
        let log = append.log;
        let usage = overlay.usage.entry(log).or_insert_with(|| self.usage(log));
        let mut replaced = match growth {
            Growth::Exempt => return Ok(()),
            Growth::Adds => Usage::default(),
            Growth::Replaces(replaced) => replaced,
            Growth::ReplacesAll => {
                *usage = Usage::default();
                Usage::default()
            }
        };

        // The same write deletes this record, so its room is free.
        if let Some(offset) = append.rules.as_ref().and_then(|rules| rules.replaces) {
            replaced.records += 1;
            replaced.bytes += self.bytes_in(log, offset..offset + 1);
        }
        self.check_capacity(log, usage, Usage::of_append(append, count), replaced)
    }

    /// Checks the sequence of a batch. Returns `true` if the log already has the batch.
    /// A new batch is recorded in `overlay`, so that the next one of the write is checked against
    /// it.
    fn check_producer(
        &self,
        log: LogId,
        producer: &Producer,
        overlay: &mut WriteOverlay,
    ) -> Result<bool, SubmitError> {
        let key = (log, producer.id);
        let window = overlay.windows.get(&key).or_else(|| self.window(log, producer.id));

        match ProducerState::check_sequence(window, producer) {
            SequenceCheck::Fenced => Err(SubmitError::Fenced),
            SequenceCheck::OutOfOrder => Err(SubmitError::OutOfOrder),
            // Skip `check_duplicate` if this write has an earlier batch of the producer. It needs
            // the offset of the original, and the batches of this write have none yet.
            SequenceCheck::Duplicate(..) if overlay.windows.contains_key(&key) => Ok(true),
            SequenceCheck::Duplicate(base, _) => {
                self.check_duplicate(log, producer, base)?;
                Ok(true)
            }
            SequenceCheck::Append => {
                self.check_transaction(log, producer)?;
                let mut window = window.cloned().unwrap_or_default();
                // Only the sequence numbers matter here, so the offsets are placeholders.
                window.push(producer, 0, 0);
                overlay.windows.insert(key, window);
                Ok(false)
            }
        }
    }

    fn is_dropped(&self, log: LogId) -> bool {
        let pending = self.pending_log(log).map(|pending| pending.row.dropped);
        pending.unwrap_or_else(|| self.state.logs.get(log).is_some_and(|log| log.row.dropped))
    }

    /// Returns the mode of a log. Fails if the log does not exist at this point of the write.
    fn mode_of(&self, log: LogId, overlay: &WriteOverlay) -> Result<WriteMode, SubmitError> {
        if overlay.dropped.contains(&log) {
            return Err(SubmitError::NoLog(log));
        }
        let created = overlay.created.get(&log).copied();
        created.or_else(|| self.row(log).map(|row| row.mode)).ok_or(SubmitError::NoLog(log))
    }

    fn require_log(&self, log: LogId, overlay: &WriteOverlay) -> Result<(), SubmitError> {
        self.mode_of(log, overlay).map(|_| ())
    }
}
