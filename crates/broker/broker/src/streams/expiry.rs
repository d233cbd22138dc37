//! Acts on records at their deadlines: TTLs, short age limits, delete markers and schedules (ADR 51,
//! ADR 55).
//!
//! A deadline is a part of its record, so nothing else is stored, and a publish does no extra work.
//! A pass on a reader thread indexes the new records of a log and selects those that are due. After
//! a restart, the passes read the log again from its start.
//!
//! ```text
//! commit or timer -> pass (reader thread) -> publish messages, delete records -> next timer
//! ```
//!
//! An idle log has at most one timer, for its next deadline. The sweep starts the first pass after
//! a restart, and repeats a pass that has failed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use broker_api::{
    BoxedExtras, DeleteMarkers, FoundRecord, MessageTtl, Protocol, Publish, Rollup, StreamWrite,
};
use bytes::Bytes;
use catalog::Stream;
use hashbrown::HashMap;
use model::filter::{Filter, WildcardScope};
use model::record::{Address, Header, Record};
use roaring::RoaringTreemap;
use storage::{Engine, LogId, Op, ReadError, ReadLimits, RemovalReason, ranges};

use super::StreamTimer;
use super::records::RecordReader;
use super::retention::{has_deadlines, has_markers, timed_age};
use super::schedules::{ScheduleIndex, ScheduleReader, ScheduleRun};
use super::source::read_available;
use crate::context::Context;
use crate::context::batch_cache::{BatchCache, StepLimits};
use crate::context::timers::{TimerId, Timers, add_ms};
use crate::partitions::Partitions;
use crate::routing::target::{TargetStream, target_stream_of};

/// The time from a commit to the pass that indexes it, and the resolution of age limits, in
/// milliseconds. It bounds the number of passes on a busy log.
const INTERVAL_MS: u64 = 100;
/// The shortest and the longest duration of a timer, in milliseconds.
const WAIT_MIN_MS: u64 = 20;
const WAIT_MAX_MS: u64 = 3_600_000;
/// A deadline that has always passed.
const OVERDUE: i64 = i64::MIN;
/// The estimated memory of a log without indexed records, in bytes.
const LOG_BYTES: usize = 384;
/// Maximum number of indexed records per log. The latest ones beyond it are found by reading the
/// log again.
const INDEXED_MAX: usize = 1 << 20;
/// The estimated memory of an indexed record in bytes.
const ENTRY_BYTES: usize = 32;
/// The approximate number of bytes that one pass indexes.
pub(crate) const PASS_BYTES: usize = 1 << 20;
/// Maximum number of records that one pass removes for their TTL, and for their age.
const PASS_RECORDS: usize = 1_024;

/// The deadlines of all logs.
#[derive(Debug)]
pub(crate) struct RecordExpiry {
    logs: HashMap<LogId, Box<LogDeadlines>>,
    /// Tells the commit path which logs wait for a record.
    partitions: Arc<Partitions>,
    /// The Unix time of the first use. Repeating schedules skip their earlier runs.
    started_ms: Option<i64>,
    memory: usize,
}

/// The deadlines of one log.
#[derive(Debug)]
struct LogDeadlines {
    stream: Bytes,
    /// The index, or `None` while a pass has it.
    index: Option<ExpiryIndex>,
    timer: Option<TimerId>,
    /// The engine time since which the passes have not completed the work that is due.
    busy_since_ms: Option<i64>,
    /// The estimated memory in bytes.
    memory: usize,
}

/// The records of one log that have a deadline. It can include records that are already gone.
#[derive(Debug, Default)]
struct ExpiryIndex {
    /// The records below this offset were read.
    end: u64,
    /// The expiry time in Unix milliseconds and the offset of each record.
    entries: BTreeSet<(i64, u64)>,
    /// The earliest expiry time that did not fit into `entries`.
    first_omitted_deadline_ms: Option<i64>,
    /// The settings for which the index was built.
    rules: DeadlineRules,
    /// The engine time before which no record reaches the age limit, or `None` if the log was empty.
    age_due_ms: Option<i64>,
    /// The records that the age limit does not remove.
    permanent: RoaringTreemap,
    /// The records below this offset that have reached the age limit were selected.
    aged_end: u64,
    schedules: ScheduleIndex,
    /// A pass has read the log to its end.
    has_caught_up: bool,
}

/// The settings of a stream that give deadlines to its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct DeadlineRules {
    has_ttl: bool,
    has_schedules: bool,
    max_age_ms: Option<u64>,
}

impl DeadlineRules {
    fn of(stream: &Stream) -> Self {
        Self {
            has_ttl: stream.options.message_ttl == MessageTtl::Remove,
            has_schedules: stream.options.allow_schedules,
            max_age_ms: timed_age(stream),
        }
    }

    fn reads_records(self) -> bool {
        self.has_ttl || self.has_schedules
    }
}

impl ExpiryIndex {
    /// Adapts the index to changed settings of its stream.
    fn change_rules(&mut self, engine: &dyn Engine, log: LogId, rules: DeadlineRules) {
        if rules.has_ttl && !self.rules.has_ttl {
            // The earlier passes have ignored the TTLs.
            self.end = 0;
        }
        let has_records = engine.bounds(log).is_some_and(|bounds| bounds.records > 0);
        let must_check_age = rules.max_age_ms.is_some() && has_records;
        self.age_due_ms = must_check_age.then_some(OVERDUE);
        self.rules = rules;
    }

    /// Adds the expiry time of a record. A full index keeps the earliest times.
    fn add_entry(&mut self, expires_ms: i64, offset: u64) {
        if self.first_omitted_deadline_ms.is_none_or(|from_ms| expires_ms < from_ms) {
            self.entries.insert((expires_ms, offset));
        }
        if self.entries.len() > INDEXED_MAX {
            self.first_omitted_deadline_ms =
                self.entries.pop_last().map(|(latest_ms, _)| latest_ms);
        }
    }

    /// Returns `true` if a new record can have an earlier deadline than the known ones.
    fn awaits_records(&self) -> bool {
        self.rules.reads_records() || self.age_due_ms.is_none()
    }

    /// Returns `true` if the log has records whose deadlines are not known yet.
    fn is_behind(&self, engine: &dyn Engine, log: LogId) -> bool {
        let Some(bounds) = engine.bounds(log) else { return false };
        let awaits_age = self.rules.max_age_ms.is_some() && self.age_due_ms.is_none();
        match self.rules.reads_records() {
            true => self.end < bounds.end,
            false => awaits_age && bounds.records > 0,
        }
    }

    /// Returns the milliseconds until the next deadline, which are 0 if it has passed.
    fn wait_ms(&self, clock_ms: i64, unix_ms: i64) -> Option<u64> {
        let expiry = self.entries.first().map(|(at, _)| *at).or(self.first_omitted_deadline_ms);
        let of_wall = expiry.into_iter().chain(self.schedules.next_ms());
        let of_age = self.age_due_ms.map(|at| at.saturating_sub(clock_ms));
        let wait = of_wall.map(|at| at.saturating_sub(unix_ms)).chain(of_age).min()?;
        Some(wait.max(0).unsigned_abs())
    }
}

/// One round of work on a log.
#[derive(Debug)]
pub(crate) struct ExpiryPass {
    pub(crate) log: LogId,
    stream: Arc<TargetStream>,
    /// `true` if records that reach the age limit are deleted individually and leave markers.
    has_markers: bool,
    keeps_history: bool,
    started_ms: i64,
    index: ExpiryIndex,
    /// The offsets to delete, in ascending order.
    to_delete: Vec<u64>,
    /// Those of the offsets that have reached the age limit.
    aged: Vec<u64>,
    /// The offset below which the log must be trimmed.
    trim: Option<u64>,
    /// The markers to publish before the deletion.
    pub(crate) markers: Vec<Publish>,
    /// The runs of the schedules that are due.
    pub(crate) scheduled: Vec<ScheduleRun>,
    /// `true` if the next pass should start at once.
    pub(crate) has_more: bool,
    /// `true` if a read has failed.
    pub(crate) has_failed: bool,
}

impl RecordExpiry {
    pub(crate) fn new(partitions: Arc<Partitions>) -> Self {
        Self { logs: HashMap::new(), partitions, started_ms: None, memory: 0 }
    }

    /// Starts a pass, which finds the records of a log whose deadlines have come. The pass owns the
    /// log's index until `finish`.
    ///
    /// Returns `None` if a pass is already running, if the stream has no deadlines, which drops the
    /// index, or if nothing is due, which sets the timer for the next deadline.
    pub(crate) fn start(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<StreamTimer>>,
        stream: &Stream,
        log: LogId,
    ) -> Option<ExpiryPass> {
        if !has_deadlines(stream) {
            self.forget_log(timers, log);
            return None;
        }

        let engine = cx.engine();
        let unix_ms = cx.now().unix_ms;
        let rules = DeadlineRules::of(stream);
        let started_ms = *self.started_ms.get_or_insert(unix_ms);
        let state = self.logs.entry(log).or_insert_with(|| {
            self.memory += LOG_BYTES;
            let stream = stream.name.clone();
            let index = Some(ExpiryIndex::default());
            Box::new(LogDeadlines {
                stream,
                index,
                timer: None,
                busy_since_ms: None,
                memory: LOG_BYTES,
            })
        });

        // The index is absent while another pass owns it. Do not start a second one.
        let index = state.index.as_mut()?;
        if index.rules != rules {
            index.change_rules(engine, log, rules);
        }
        let has_work =
            index.is_behind(engine, log) || index.wait_ms(engine.clock_ms(), unix_ms) == Some(0);
        if !has_work {
            state.busy_since_ms = None;
            self.arm(cx, timers, log);
            return None;
        }

        let index = state.index.take()?;
        state.busy_since_ms.get_or_insert_with(|| engine.clock_ms());
        // Commits need not report new records while the pass runs.
        self.partitions.update(log, |partition| partition.awaits_deadline = false);
        Some(ExpiryPass {
            log,
            stream: Arc::new(target_stream_of(stream)),
            has_markers: has_markers(stream),
            keeps_history: stream.retention.max_per_subject != Some(1),
            started_ms,
            index,
            to_delete: Vec::new(),
            aged: Vec::new(),
            trim: None,
            markers: Vec::new(),
            scheduled: Vec::new(),
            has_more: false,
            has_failed: false,
        })
    }

    /// Takes the index back from a pass. If the deletion of its due records has failed, they return
    /// to the index as overdue, so that the next pass selects them again.
    pub(crate) fn finish(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<StreamTimer>>,
        mut pass: ExpiryPass,
        has_deletion_succeeded: bool,
    ) {
        // The log can have been deleted, or have lost its deadlines, during the pass.
        let Some(state) = self.logs.get_mut(&pass.log) else { return };
        let index = &mut pass.index;
        if !has_deletion_succeeded {
            index.entries.extend(pass.to_delete.iter().map(|offset| (OVERDUE, *offset)));
        }

        let entries = index.entries.len() + index.schedules.len();
        let memory = LOG_BYTES + entries * ENTRY_BYTES + index.permanent.serialized_size();
        debug_assert!(self.memory >= state.memory, "the total includes every log");
        self.memory = self.memory - state.memory + memory;
        state.index = Some(pass.index);
        state.memory = memory;

        // Set the timer only after a success, because a failure would repeat in a busy loop. The
        // next sweep retries a failed pass.
        if has_deletion_succeeded && !pass.has_failed {
            if !pass.has_more {
                state.busy_since_ms = None;
            }
            self.arm(cx, timers, pass.log);
        }
    }

    /// Sets the timer for the next deadline of a log, and asks to be told of its next commit.
    fn arm(&mut self, cx: &impl Context, timers: &mut Timers<impl From<StreamTimer>>, log: LogId) {
        let Some(index) = self.logs.get(&log).and_then(|state| state.index.as_ref()) else {
            debug_assert!(false, "a timer is armed only while the log has its index");
            return;
        };

        // The registration precedes the check for new records, so no commit can be missed.
        self.partitions.update(log, |state| state.awaits_deadline = index.awaits_records());
        let for_records = index.is_behind(cx.engine(), log).then_some(INTERVAL_MS);
        let wait_ms = index.wait_ms(cx.engine().clock_ms(), cx.now().unix_ms);
        if let Some(wait_ms) = wait_ms.into_iter().chain(for_records).min() {
            self.set_timer(cx, timers, log, wait_ms);
        }
    }

    /// Sets the timer of a log, unless it is already set for an earlier time.
    fn set_timer(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<StreamTimer>>,
        log: LogId,
        wait_ms: u64,
    ) {
        // A commit can be reported after its log was forgotten.
        let Some(state) = self.logs.get_mut(&log) else { return };
        let at = cx.now().instant + Duration::from_millis(wait_ms.clamp(WAIT_MIN_MS, WAIT_MAX_MS));
        if state.timer.is_none_or(|(armed, _)| armed > at) {
            if let Some(later_timer) = state.timer {
                timers.cancel(later_timer);
            }
            state.timer = Some(timers.schedule(cx, at, StreamTimer::Expire(log)));
        }
    }

    /// Handles the first commit after a pass. Further commits are not reported until the next one.
    pub(crate) fn on_log_grown(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<StreamTimer>>,
        log: LogId,
    ) {
        self.partitions.update(log, |partition| partition.awaits_deadline = false);
        self.set_timer(cx, timers, log, INTERVAL_MS);
    }

    /// Records that the timer of a log has fired, and returns the name of its stream.
    pub(crate) fn on_timer(&mut self, log: LogId) -> Option<Bytes> {
        let state = self.logs.get_mut(&log)?;
        state.timer = None;
        Some(state.stream.clone())
    }

    /// Removes the state, if any, of a log that was deleted or has no deadlines.
    pub(crate) fn forget_log<T>(&mut self, timers: &mut Timers<T>, log: LogId) {
        let Some(state) = self.logs.remove(&log) else { return };
        debug_assert!(self.memory >= state.memory, "the total includes every log");
        self.memory -= state.memory;
        if let Some(timer) = state.timer {
            timers.cancel(timer);
        }
        self.partitions.update(log, |partition| partition.awaits_deadline = false);
    }

    /// Returns the time since which the slowest log has had work, and the name of its stream.
    pub(crate) fn oldest_waiting(&self) -> Option<(i64, &Bytes)> {
        self.logs.values().filter_map(|log| Some((log.busy_since_ms?, &log.stream))).min()
    }

    /// Returns the estimated memory of all indexes in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }
}

impl ExpiryPass {
    /// Returns the name of the stream.
    pub(crate) fn stream_name(&self) -> &Bytes {
        &self.stream.name
    }

    /// Returns the operations that remove the selected records.
    pub(crate) fn removal_ops(&self) -> Vec<Op> {
        let log = self.log;
        let mut ops = Vec::new();
        let (aged, expired): (Vec<u64>, _) =
            self.to_delete.iter().partition(|offset| self.aged.binary_search(offset).is_ok());
        for (reason, offsets) in [(RemovalReason::Ttl, expired), (RemovalReason::MaxAge, aged)] {
            if !offsets.is_empty() {
                let ranges = ranges::of(offsets);
                ops.extend([Op::CountRemovals(reason), Op::Delete { log, ranges }]);
            }
        }
        if let Some(first) = self.trim {
            ops.extend([Op::CountRemovals(RemovalReason::MaxAge), Op::Trim { log, first }]);
        }
        ops
    }

    /// Adds a record to those that the pass deletes.
    pub(crate) fn delete(&mut self, offset: u64) {
        if let Err(index) = self.to_delete.binary_search(&offset) {
            self.to_delete.insert(index, offset);
        }
    }

    /// Indexes new records, and selects the due ones and their messages. It can wait for the disk.
    pub(crate) fn run(
        &mut self,
        engine: &dyn Engine,
        cache: &BatchCache,
        protocols: &[Box<dyn Protocol>],
        unix_ms: i64,
    ) {
        let stream = self.stream.clone();
        let log = self.log;
        let started_ms = self.started_ms;
        let reader = ScheduleReader { engine, cache, protocols, stream: &stream, log, started_ms };

        if self.select(&reader, unix_ms).is_err() {
            // The next pass must select these records again.
            self.index.entries.extend(self.to_delete.drain(..).map(|offset| (OVERDUE, offset)));
            self.markers = Vec::new();
            self.has_more = false;
            self.has_failed = true;
        }
    }

    /// Indexes new records, runs the due schedules, selects the records that are past their TTL or
    /// the age limit, and creates their delete markers. It stops at the first read that fails.
    /// The results are left in `to_delete`, `trim`, `scheduled` and `markers`.
    fn select(&mut self, reader: &ScheduleReader<'_>, unix_ms: i64) -> Result<(), ReadError> {
        let engine = reader.engine;
        let index = &mut self.index;
        // The log is read again when a record that did not fit into the index is due.
        if index.entries.is_empty()
            && index.first_omitted_deadline_ms.is_some_and(|at_ms| at_ms <= unix_ms)
        {
            index.end = 0;
            index.first_omitted_deadline_ms = None;
        }
        if index.rules.reads_records() {
            // This sets `has_more` if it stops before the end of the log.
            self.index_new_records(reader)?;
        }

        // Run schedules only once the log has been read to its end, because an unread record could
        // stop one.
        self.index.has_caught_up |= !self.has_more;
        if self.index.has_caught_up {
            // So far, `to_delete` has only the schedules that new records have stopped.
            let stopped = &self.to_delete[..];
            self.has_more |=
                self.index.schedules.run_due(reader, unix_ms, stopped, &mut self.scheduled)?;
        }

        self.select_past_ttl(engine, unix_ms)?;
        if let Some(age_ms) = self.index.rules.max_age_ms {
            self.select_past_max_age(engine, age_ms)?;
        }
        self.to_delete.sort_unstable();
        self.to_delete.dedup();
        self.create_markers(reader, unix_ms)
    }

    /// Selects the indexed records whose TTL has ended.
    fn select_past_ttl(&mut self, engine: &dyn Engine, unix_ms: i64) -> Result<(), ReadError> {
        let all = Filter::everything(WildcardScope::All);
        for _ in 0..PASS_RECORDS {
            let due = self.index.entries.first().filter(|(expires_ms, _)| *expires_ms <= unix_ms);
            let Some(&(expires_ms, offset)) = due else { return Ok(()) };
            let still_exists = engine.count(self.log, &all, offset..offset + 1)? > 0;
            if still_exists {
                self.to_delete.push(offset);
            }
            self.index.entries.remove(&(expires_ms, offset));
        }

        self.has_more = true;
        Ok(())
    }

    /// Creates a marker for each subject that loses its last record, if the stream has markers.
    fn create_markers(
        &mut self,
        reader: &ScheduleReader<'_>,
        unix_ms: i64,
    ) -> Result<(), ReadError> {
        let Some(markers) = reader.stream.options.markers.as_deref() else { return Ok(()) };
        let engine = reader.engine;
        let mut records = RecordReader::new(engine, reader.cache, self.log);
        for offset in &self.to_delete {
            if let Some(found) = records.record(*offset)?
                && !is_marker(markers, &found.record)
                && self.empties_subject(engine, &found)?
            {
                self.markers.extend(marker(reader.stream, markers, found, unix_ms));
            }
        }
        Ok(())
    }

    /// Selects the records that have reached the age limit, and finds out when the next one can.
    fn select_past_max_age(&mut self, engine: &dyn Engine, age_ms: u64) -> Result<(), ReadError> {
        let log = self.log;
        let clock_ms = engine.clock_ms();
        let bounds = engine.bounds(log).ok_or(ReadError::NoLog)?;
        // Returns the first offset that is still below the age limit after a wait.
        let first_unexpired_after = |wait_ms: u64| {
            engine.appended_since(log, add_ms(clock_ms, wait_ms).saturating_sub_unsigned(age_ms))
        };

        // With TTLs, stop at the end of the index, because an unread record could be permanent,
        // which exempts it from the age limit.
        let known_end = if self.index.rules.has_ttl { self.index.end } else { u64::MAX };
        let first_unexpired = first_unexpired_after(0)?.min(known_end).max(bounds.first);

        self.select_or_trim(engine, bounds.first, first_unexpired)?;

        let has_unexpired = first_unexpired < bounds.end;
        let mut wait_ms = INTERVAL_MS;
        if has_unexpired {
            // The engine does not report append times, so the next expiry must be estimated: double
            // the wait as long as no further record would expire within it.
            while wait_ms < WAIT_MAX_MS && first_unexpired_after(2 * wait_ms)? <= first_unexpired {
                wait_ms *= 2;
            }
        } else if !self.has_more && !self.index.permanent.is_empty() {
            // Only permanent records remain after this pass, and they need no timer.
            self.index.age_due_ms = None;
            return Ok(());
        }

        let is_log_empty = bounds.records == 0;
        self.index.age_due_ms = if is_log_empty { None } else { Some(add_ms(clock_ms, wait_ms)) };
        Ok(())
    }

    /// Plans the removal of the records below `first_unexpired`, as a trim if possible. Selects
    /// single records if the stream needs delete markers or an old record is permanent, because a
    /// trim respects neither.
    fn select_or_trim(
        &mut self,
        engine: &dyn Engine,
        log_start: u64,
        first_unexpired: u64,
    ) -> Result<(), ReadError> {
        self.index.permanent.remove_range(..log_start);
        let has_old_permanent =
            self.index.permanent.min().is_some_and(|first| first < first_unexpired);
        if self.has_markers || has_old_permanent {
            self.select_each_below(engine, first_unexpired)?;
        } else if first_unexpired > log_start {
            self.trim = Some(first_unexpired);
        }
        Ok(())
    }

    /// Selects the next records below `end` for their age, except for the permanent ones.
    fn select_each_below(&mut self, engine: &dyn Engine, end: u64) -> Result<(), ReadError> {
        let index = &mut self.index;
        let all = Filter::everything(WildcardScope::All);
        let old = engine.offsets(self.log, &all, index.aged_end.min(end)..end, PASS_RECORDS)?;
        if let Some(last_of_full_page) = old.get(PASS_RECORDS - 1) {
            index.aged_end = last_of_full_page + 1;
            self.has_more = true;
        } else {
            index.aged_end = end;
        }

        self.aged.extend(old.iter().filter(|offset| !index.permanent.contains(**offset)));
        self.to_delete.extend(&self.aged);
        Ok(())
    }

    /// Reads the next records of the log, and adds their schedules and TTLs to the index.
    /// Schedules that these records stop are added to `to_delete`. `has_more` tells afterwards
    /// whether unread records remain.
    fn index_new_records(&mut self, reader: &ScheduleReader<'_>) -> Result<(), ReadError> {
        let engine = reader.engine;
        let cache = reader.cache;
        let index = &mut self.index;
        let end = engine.bounds(self.log).ok_or(ReadError::NoLog)?.end;
        let limits = ReadLimits { max_bytes: PASS_BYTES, include_pinned: false };
        let batches = read_available(engine, self.log, index.end, limits)?;
        let step = cache.decode(
            &batches,
            index.end,
            StepLimits { records: usize::MAX, bytes: PASS_BYTES },
        );

        for (offset, message) in &step.messages {
            let record = &message.record;
            if index.rules.has_schedules {
                let stopped_schedule = index.schedules.add(reader, *offset, message)?;
                self.to_delete.extend(stopped_schedule);
            }
            if !index.rules.has_ttl {
                continue;
            }

            if reader.protocols.iter().any(|protocol| protocol.never_expires(record)) {
                index.permanent.insert(*offset);
            }
            if let Some(properties) = &record.properties
                && let Some(mut expires_ms) = properties.expires_at_ms
            {
                // If the stream keeps several records per subject, extend the TTL to at least that
                // of a delete marker, so that no watcher misses the record (NATS ADR-43).
                if self.keeps_history
                    && let Some(markers) = &self.stream.options.markers
                {
                    let earliest_ms = record.timestamp_ms.saturating_add_unsigned(markers.ttl_ms);
                    expires_ms = expires_ms.max(earliest_ms);
                }
                index.add_entry(expires_ms, *offset);
            }
        }

        index.end = step.next.unwrap_or(end).max(index.end);
        self.has_more = index.end < end;
        Ok(())
    }

    /// Returns `true` if a record is the last of its subject, and all others are due too.
    fn empties_subject(&self, engine: &dyn Engine, found: &FoundRecord) -> Result<bool, ReadError> {
        let span = engine.subject(self.log, &found.subject)?;
        let Some(span) = span.filter(|span| span.last == found.offset) else { return Ok(false) };
        if !self.keeps_history || span.first == span.last {
            return Ok(true);
        }
        let filter = Filter::literal(&found.subject);
        let older =
            engine.offsets(self.log, &filter, span.first..span.last, self.to_delete.len())?;
        Ok(older.iter().all(|offset| self.to_delete.binary_search(offset).is_ok()))
    }
}

fn is_marker(markers: &DeleteMarkers, record: &Record) -> bool {
    let has = |(name, value): &(Bytes, Bytes)| {
        record
            .headers
            .iter()
            .any(|header| header.name == *name && header.value.as_ref() == Some(value))
    };
    markers.recognized_by.iter().any(has)
}

/// Returns the marker that replaces the last record of a subject, if the stream still captures it.
/// Its write fails if the subject has got another record in the meantime.
fn marker(
    stream: &TargetStream,
    markers: &DeleteMarkers,
    last: FoundRecord,
    unix_ms: i64,
) -> Option<Publish> {
    let filter = stream.filters.iter().find(|filter| filter.matches(&last.subject))?;

    let header =
        |(name, value): &(Bytes, Bytes)| Header { name: name.clone(), value: Some(value.clone()) };
    let mut record = Record {
        value: Some(Bytes::new()),
        headers: markers.headers.iter().map(header).collect(),
        ..Record::default()
    };
    record.properties_mut().expires_at_ms = Some(unix_ms.saturating_add_unsigned(markers.ttl_ms));

    let partition = 0;
    let write = StreamWrite {
        expected_stream: Some((stream.name.clone(), partition)),
        expected_subject_end: Some((Filter::literal(&last.subject), last.offset + 1)),
        rollup: Some(Rollup::Subject),
        ..StreamWrite::default()
    };
    let to = Address::Subject(stream.exchange_of(filter), last.subject);
    Some(Publish {
        extras: BoxedExtras::of_write(Some(Box::new(write))),
        ..Publish::new(to, record)
    })
}
