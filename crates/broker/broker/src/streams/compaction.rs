//! Log compaction: keeps only the newest record of each key.
//!
//! ```text
//!  start ------------ cleaned ------------ upper ------------ end
//!    | one record per key |     dirty      |  recent records
//!    delete superseded <--+-- map keys ----'
//! ```
//!
//! A run first maps each key in the dirty range to its newest offset, in bounded memory. It then
//! scans the log from the start and deletes every record that a newer one supersedes. Offsets do
//! not change, so readers see only gaps. If the map fills up, `upper` is lowered to that point and
//! a later run continues from there.
//!
//! A tombstone (a record without a value) is kept for the stream's delete retention after the log
//! was first cleaned past it, so that a reader that starts from the beginning within that time sees
//! the deletion. These times are stored in the cleaner state row.
//!
//! Every committed record supersedes older ones, also in its own batch. Only the last offset of a
//! log is never deleted, even if it is a tombstone or a transaction marker, so a log never ends in
//! a gap.
//!
//! A Kafka topic also keeps the recent records that Kafka's active segment could have, so that a
//! reader that is briefly away sees every update.
//!
//! The logs that are due are cleaned in rounds, the dirtiest first. A log gets one run per round, so a
//! busy one cannot keep the others waiting.
//!
//! If a promoted stream still has records in its predecessor log, they are cleaned first.

mod cleaner_state;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use broker_api::{Compaction, DELETE_RETENTION_MS, MIN_DIRTY_PERCENT};
use bytes::Bytes;
use catalog::{Catalog, Stream};
use hashbrown::HashMap;
use model::render;
use model::subject::Subject;
use storage::{Bounds, Engine, LogId, Op, ReadError, ReadLimits, WriteMode, batch, ranges};

use self::cleaner_state::{CleanerState, cleaner_state_key};
use super::{StreamEvent, StreamTimer};
use crate::context::metrics::{Counters, add};
use crate::context::tables::table;
use crate::context::timers::{Timers, add_ms};
use crate::context::{Context, EventContext};
use crate::streams::views;

/// Bytes read per step.
pub(crate) const STEP_BYTES: usize = 256 << 10;
/// The pause of a log after a failed read.
const FAILED_PAUSE_MS: i64 = 5_000;
/// The pause of a log after a run that has skipped a lost object.
const SKIPPED_PAUSE_MS: i64 = 60_000;
/// Pause between two steps.
const STEP_INTERVAL: Duration = Duration::from_millis(5);
/// Pause between two steps while other logs wait.
const SHORT_STEP_INTERVAL: Duration = Duration::from_millis(1);
/// The number of remaining logs from which a round does not let its writes wait.
const LONG_ROUND_LOGS: usize = 32;
/// The number of deletions that a run collects before it waits for their write.
const WRITE_OFFSETS: usize = 16_384;
/// A log with spared records rests after a run for a quarter of their time, but at most this long.
const REST_MAX_MS: u64 = 15_000;
/// The time after its maximum lag within which the compaction of a log is not overdue.
const OVERDUE_AFTER_MS: u64 = 10_000;
/// Maximum size of the offset map, in bytes and as a percentage of the memory budget.
const KEYS_BYTES_MAX: usize = 64 << 20;
const KEYS_SHARE: u64 = 2;
/// Estimated bytes per map entry: the key's hash, the offset and the map's spare capacity.
const KEY_BYTES: usize = 48;
/// Maximum number of logs checked per maintenance tick.
const LOGS_PER_TICK: usize = 1_024;

/// The end offset and the settings of a log. A log that needed no run is not examined again until
/// one of them changes.
type IdleState = (u64, Compaction);

/// The compaction state of one log.
#[derive(Debug, Default)]
struct LogProgress {
    state: CleanerState,
    /// Its state when it last needed no run.
    last_idle_state: Option<IdleState>,
    /// The engine time before which it gets no run.
    paused_until_ms: i64,
}

/// A log that waits for a run, or has one.
#[derive(Debug)]
struct WaitingLog {
    stream: Bytes,
    /// The engine time at which it became due.
    since_ms: i64,
    /// The engine time by which a dirty record exceeds the stream's maximum lag, if it has one.
    lag_exceeded_ms: Option<i64>,
    dirty_percent: u64,
}

/// The compaction state of all logs. One run is active at a time.
#[derive(Debug, Default)]
pub(crate) struct Compactor {
    logs: BTreeMap<LogId, LogProgress>,
    waiting: BTreeMap<LogId, WaitingLog>,
    /// The remaining logs of the current round. The dirtiest is the last.
    round: Vec<LogId>,
    /// The last stream that a sweep has checked.
    last_stream: Option<Bytes>,
    /// The server's limit on the time for which a record is spared.
    max_spared_ms: Option<u64>,
    /// A round is active, so a timer, a step or a write is pending.
    running: bool,
    /// The active run, except while a step executes.
    run: Option<Box<CompactionRun>>,
}

impl Compactor {
    /// Checks about `LOGS_PER_TICK` logs for the need to compact, continuing after the stream at
    /// which the last call stopped. Unless a round is active, it then starts one. A round cleans
    /// the waiting logs one after another.
    pub(crate) fn sweep(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<StreamTimer>>,
        catalog: &Catalog,
        max_spared_ms: Option<u64>,
    ) {
        self.max_spared_ms = max_spared_ms;
        let from = self.last_stream.take();
        let mut looked_at = 0;
        for stream in catalog.streams_after(from.as_deref()) {
            looked_at += 1;
            if stream.retention.cleanup.compacts() {
                looked_at += stream.logs.len();
                for log in stream.logs.iter().copied().map(LogId) {
                    self.enqueue_if_due(cx, stream, log);
                    self.check_max_lag(cx, stream, log);
                }
            }
            if looked_at >= LOGS_PER_TICK {
                self.last_stream = Some(stream.name.clone());
                break;
            }
        }

        if self.running || self.waiting.is_empty() {
            return;
        }
        let now_ms = cx.engine().clock_ms();
        let ready = self.waiting.keys().copied().filter(|log| !self.is_paused(*log, now_ms));
        self.round = ready.collect();
        // Logs are taken from the end of the round, so the dirtiest is cleaned first.
        self.round.sort_by_cached_key(|log| self.waiting[log].dirty_percent);
        self.running = true;
        timers.schedule(cx, cx.now().instant, StreamTimer::Compact);
    }

    /// Returns the time since which the oldest waiting log is due, and the name of its stream.
    pub(crate) fn oldest_waiting(&self) -> Option<(i64, &Bytes)> {
        self.waiting.values().map(|log| (log.since_ms, &log.stream)).min()
    }

    /// Returns the earliest time from which a waiting log is overdue, and the name of its stream.
    /// That time can be in the future.
    pub(crate) fn first_overdue(&self) -> Option<(i64, &Bytes)> {
        let exceeded =
            self.waiting.values().filter_map(|log| Some((log.lag_exceeded_ms?, &log.stream)));
        exceeded.min().map(|(time_ms, stream)| (add_ms(time_ms, OVERDUE_AFTER_MS), stream))
    }

    fn is_paused(&self, log: LogId, now_ms: i64) -> bool {
        self.logs.get(&log).is_some_and(|progress| now_ms < progress.paused_until_ms)
    }

    /// Adds a log to the waiting ones if it needs a run.
    fn enqueue_if_due(&mut self, cx: &impl Context, stream: &Stream, log: LogId) {
        let since_ms = cx.engine().clock_ms();
        if self.waiting.contains_key(&log) || self.is_paused(log, since_ms) {
            return;
        }
        let dirty_percent = match self.plan(cx, stream, log) {
            Some(due) => due.dirty_percent,
            // An open transaction prevents the run. The log waits all the same, so it can be overdue.
            None if self.is_late(cx, stream, log) => None,
            None => return,
        };

        // This bound holds even if the ages of the records cannot be read.
        let max_lag_ms = dirty_percent.and(stream.retention.compaction.max_lag_ms);
        let waiting = WaitingLog {
            stream: stream.name.clone(),
            since_ms,
            lag_exceeded_ms: max_lag_ms.map(|lag_ms| add_ms(since_ms, lag_ms)),
            dirty_percent: dirty_percent.unwrap_or(0),
        };
        self.waiting.insert(log, waiting);
    }

    /// Returns `true` if a log has a dirty record that is older than the stream's maximum lag.
    fn is_late(&self, cx: &impl Context, stream: &Stream, log: LogId) -> bool {
        let (Some(progress), Some(bounds)) = (self.logs.get(&log), cx.engine().bounds(log)) else {
            return false;
        };
        let cleaned = progress.state.cleaned.max(bounds.first);
        let has_dirty_records = cleaned < bounds.end || bounds.unstable > 0;
        has_dirty_records && cx.is_local(log) && exceeds_max_lag(cx, stream, log, cleaned)
    }

    /// Notes when a waiting log exceeds its maximum lag, which can be long after it became due.
    fn check_max_lag(&mut self, cx: &impl Context, stream: &Stream, log: LogId) {
        let Some(waiting) = self.waiting.get(&log) else { return };
        let now_ms = cx.engine().clock_ms();
        if waiting.lag_exceeded_ms.is_none_or(|time_ms| time_ms > now_ms)
            && self.is_late(cx, stream, log)
        {
            self.waiting.entry(log).and_modify(|waiting| waiting.lag_exceeded_ms = Some(now_ms));
        }
    }

    /// Starts a run on the next log of the round that still needs one.
    fn start_run(
        &mut self,
        cx: &impl Context,
        catalog: &Catalog,
        random: &mut broker_api::SecureRandom,
    ) -> Option<Box<CompactionRun>> {
        let NextLog { log, stream, due } = self.next_due_log(cx, catalog)?;

        // The offset map, which holds the newest offset of each key, hashes keys with this secret.
        let secret = (random.next_u64(), random.next_u64());
        let keys_max = cx.budget().share(KEYS_SHARE, KEYS_BYTES_MAX) / KEY_BYTES;
        let (stage, next_offset) = match due.dirty_percent {
            Some(_) => (CompactionStage::BuildOffsetMap, due.state.cleaned),
            // Without a dirty range, the run only removes expired tombstones. It needs no offset
            // map, and skips the prefix of the predecessor log that is known to have none.
            None => (CompactionStage::CleanOlder, due.state.skippable_end),
        };

        // A stream that has taken over the subject of a view has older records in that view's log.
        let older = stream.predecessor.zip(stream.single_subject()).map(|(older, subject)| {
            OlderRecords { log: LogId(older.log), end: older.end_offset, subject }
        });

        Some(Box::new(CompactionRun {
            log,
            compaction: stream.retention.compaction,
            pause_after_ms: REST_MAX_MS.min(self.spared_ms(stream) / 4),
            next_offset,
            stage,
            state: due.state,
            keys: OffsetMap { newest: HashMap::new(), capacity: keys_max.max(1), secret },
            upper: due.upper,
            last_offset: due.last_offset,
            tombstones_upto: due.tombstones_upto,
            older,
            deleted: Vec::new(),
            has_tombstones: false,
            has_skipped_lost: false,
            done: false,
        }))
    }

    /// Takes logs from the round until one can have its run. Those that need none stop waiting.
    fn next_due_log<'a>(&mut self, cx: &impl Context, catalog: &'a Catalog) -> Option<NextLog<'a>> {
        while let Some(log) = self.round.pop() {
            // Check again, because the stream can have been altered or deleted meanwhile.
            if let Some(waiting) = self.waiting.get(&log)
                && let Some(stream) = catalog.stream(&waiting.stream)
                && stream.retention.cleanup.compacts()
                && stream.logs.contains(&log.0)
            {
                if let Some(due) = self.plan(cx, stream, log) {
                    return Some(NextLog { log, stream, due });
                }
                if self.is_late(cx, stream, log) {
                    continue;
                }
            }
            self.waiting.remove(&log);
        }
        None
    }

    /// Returns the time for which the new records of a stream are spared.
    fn spared_ms(&self, stream: &Stream) -> u64 {
        let wanted = stream.retention.rules.as_ref().and_then(|rules| rules.spared_ms);
        let limits = [stream.retention.compaction.max_lag_ms, self.max_spared_ms];
        limits.into_iter().flatten().fold(wanted.unwrap_or(0), u64::min)
    }

    /// Returns the run that a log needs now, if any.
    /// A run is needed if the dirty range (the records not yet cleaned) is due, or if tombstones
    /// have expired.
    fn plan(&mut self, cx: &impl Context, stream: &Stream, log: LogId) -> Option<DueLog> {
        let engine = cx.engine();
        let compaction = stream.retention.compaction;
        let bounds = engine.bounds(log)?;
        if !cx.is_local(log) {
            return None;
        }

        let spared_ms = self.spared_ms(stream);
        let LogProgress { state, last_idle_state, .. } =
            self.logs.entry(log).or_insert_with(|| {
                let row = engine.get(table::COMPACTION, &log.0.to_be_bytes());
                let state = row.and_then(CleanerState::read).unwrap_or_default();
                LogProgress { state, ..LogProgress::default() }
            });
        let cleaned = state.cleaned.max(bounds.first);
        let tombstones_upto =
            state.tombstones_upto(engine.clock_ms(), retention_ms(compaction)).min(cleaned);

        let last_offset = bounds.end.saturating_sub(1);

        // If the last check found too few dirty records, it has saved the log's end and settings.
        // Another check is pointless until one of them changes.
        let idle_state = (bounds.end, compaction);
        if *last_idle_state != Some(idle_state) {
            match check_dirty_range(cx, stream, log, &bounds, cleaned, spared_ms) {
                DirtyRange::Due { upper } => {
                    let state = CleanerState { cleaned, ..state.clone() };
                    let dirty_percent = Some(dirty_percent(&bounds, cleaned..upper));
                    return Some(DueLog {
                        state,
                        upper,
                        last_offset,
                        tombstones_upto,
                        dirty_percent,
                    });
                }
                DirtyRange::AwaitsTime => *last_idle_state = None,
                DirtyRange::AwaitsRecords => *last_idle_state = Some(idle_state),
            }
        }

        // The dirty range is not due, but a run can still be needed to remove expired tombstones.
        let has_expired_tombstones = tombstones_upto > bounds.first;
        has_expired_tombstones.then(|| DueLog {
            state: state.clone(),
            upper: state.cleaned,
            last_offset,
            tombstones_upto,
            dirty_percent: None,
        })
    }

    /// Finishes the active run if it is done, and schedules the next step of the round.
    fn resume(&mut self, cx: &impl Context, timers: &mut Timers<impl From<StreamTimer>>) {
        match self.run.take_if(|run| run.done) {
            // The run must be repeated if the skipped records come back.
            Some(run) if run.has_skipped_lost => self.pause(cx, run.log, SKIPPED_PAUSE_MS),
            Some(run) => self.finish(cx, &run),
            None => {}
        }

        self.running = self.run.is_some() || !self.round.is_empty();
        if self.running {
            let interval = if self.waiting.len() > 1 { SHORT_STEP_INTERVAL } else { STEP_INTERVAL };
            timers.schedule(cx, cx.now().instant + interval, StreamTimer::Compact);
        }
    }

    fn finish(&mut self, cx: &impl Context, run: &CompactionRun) {
        // The log can have been deleted during the run.
        let Some(progress) = self.logs.get_mut(&run.log) else { return };
        let now_ms = cx.engine().clock_ms();
        progress.state = run.final_cleaner_state(now_ms);
        progress.last_idle_state = None;
        // If this write is lost, the log is only cleaned again after the next restart.
        cx.submit_detached(vec![progress.state.op(run.log)], WriteMode::Async);

        // A run with a full map has left dirty records, so its log keeps waiting.
        if run.keys.newest.len() < run.keys.capacity {
            progress.paused_until_ms = add_ms(now_ms, run.pause_after_ms);
            self.waiting.remove(&run.log);
        }
    }

    /// Ends a run without a cleaner state, and delays the next one on its log.
    fn pause(&mut self, cx: &impl Context, log: LogId, pause_ms: i64) {
        self.run = None;
        if let Some(progress) = self.logs.get_mut(&log) {
            progress.paused_until_ms = cx.engine().clock_ms() + pause_ms;
        }
    }

    /// Forgets a deleted log.
    pub(crate) fn forget_log(&mut self, log: LogId) {
        self.logs.remove(&log);
        self.waiting.remove(&log);
    }

    /// Takes the active run or starts the next one, so that a step can read without the state lock.
    pub(crate) fn take_run(
        &mut self,
        cx: &impl Context,
        catalog: &Catalog,
        random: &mut broker_api::SecureRandom,
    ) -> Option<Box<CompactionRun>> {
        let run = self.run.take().or_else(|| self.start_run(cx, catalog, random));
        self.running = run.is_some();
        run
    }

    /// Takes a run back after a step, and submits the deletions that the step found.
    ///
    /// `result` is `None` if the log is gone or unreadable. A later round then starts over.
    pub(crate) fn end_step(
        &mut self,
        cx: &impl EventContext<StreamEvent>,
        timers: &mut Timers<impl From<StreamTimer>>,
        mut run: Box<CompactionRun>,
        result: Option<StepResult>,
    ) {
        let log = run.log;
        let Some(StepResult { log: examined_log, deleted, done }) = result else {
            self.pause(cx, log, FAILED_PAUSE_MS);
            self.resume(cx, timers);
            return;
        };

        run.done = done;
        self.run = Some(run);
        if deleted.is_empty() {
            self.resume(cx, timers);
            return;
        }

        add(&cx.counters().compacted, deleted.len());
        let ops = vec![Op::Delete { log: examined_log, ranges: ranges::of(deleted) }];
        // While many logs remain in the round, write durably because it completes sooner: the
        // engine delays asynchronous deletions, and the round waits for each of them.
        let mode =
            if self.round.len() >= LONG_ROUND_LOGS { WriteMode::Durable } else { WriteMode::Async };
        cx.submit(ops, mode, cx.worker(), move |result| StreamEvent::Compacted {
            log,
            written: result.is_ok(),
        });
    }

    /// Continues the run after the write of a step, or ends the run if the write failed.
    pub(crate) fn on_written(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<StreamTimer>>,
        log: LogId,
        written: bool,
    ) {
        if !written {
            self.pause(cx, log, 0);
        }
        self.resume(cx, timers);
    }
}

/// The records that a promoted stream has in its predecessor log.
#[derive(Debug)]
struct OlderRecords {
    log: LogId,
    /// The offset at which the stream's own log continues.
    end: u64,
    subject: Subject,
}

/// One compaction run over one log.
#[derive(Debug)]
pub(crate) struct CompactionRun {
    log: LogId,
    compaction: Compaction,
    /// The pause of the log after the run.
    pause_after_ms: u64,
    state: CleanerState,
    keys: OffsetMap,
    /// The offset at which the run ends.
    upper: u64,
    /// The last offset of the log at the start of the run, which is not deleted.
    last_offset: u64,
    /// Tombstones below this offset are deleted.
    tombstones_upto: u64,
    older: Option<OlderRecords>,
    stage: CompactionStage,
    /// The offset of the next record to examine.
    next_offset: u64,
    /// The ascending offsets whose deletion has not been submitted.
    deleted: Vec<u64>,
    /// At least one tombstone remains below `last_offset`.
    has_tombstones: bool,
    /// The run has skipped the records of a lost object.
    has_skipped_lost: bool,
    done: bool,
}

impl CompactionRun {
    /// Reads and examines the next records. A step that fails can be repeated.
    ///
    /// A run has three stages: `BuildOffsetMap` maps the keys, `CleanOlder` cleans the predecessor
    /// log, which stored the subjects before the stream existed, and `Clean` cleans its own log.
    pub(crate) fn step(
        &mut self,
        engine: &dyn Engine,
        counters: &Counters,
    ) -> Result<StepResult, ReadError> {
        let bounds = engine.bounds(self.log).ok_or(ReadError::NoLog)?;
        if self.stage == CompactionStage::CleanOlder {
            if let Some(result) = self.clean_older(engine)? {
                return Ok(result);
            }
            // The predecessor log is done, so clean the run's own log from its start.
            self.stage = CompactionStage::Clean;
            self.next_offset = 0;
        }

        self.next_offset = self.next_offset.max(bounds.first);
        self.skip_lost(engine);
        if self.next_offset < self.upper {
            let deleted = self.examine_batches(engine, counters)?;
            self.deleted.extend(deleted);
        }

        let mut done = false;
        let is_stage_complete = self.next_offset >= self.upper;
        if is_stage_complete {
            if self.stage == CompactionStage::BuildOffsetMap {
                self.begin_clean_older();
            } else {
                done = true;
            }
        }

        // Collect the deletions of several steps for one write.
        let must_write = done || self.deleted.len() >= WRITE_OFFSETS;
        let deleted = if must_write { std::mem::take(&mut self.deleted) } else { Vec::new() };
        Ok(StepResult { log: self.log, deleted, done })
    }

    /// Reads the next batches of the run's own log, and advances `next_offset` past them. In the
    /// stage `BuildOffsetMap`, it only adds their keys to the map. In the stage `Clean`, it returns
    /// the ascending offsets to delete.
    fn examine_batches(
        &mut self,
        engine: &dyn Engine,
        counters: &Counters,
    ) -> Result<Vec<u64>, ReadError> {
        let from = self.next_offset;
        let limits = ReadLimits { max_bytes: STEP_BYTES, include_pinned: false };
        let batches = engine.read(self.log, from, limits)?;
        if batches.is_empty() {
            // No record is left to read, so the stage is complete.
            self.next_offset = self.upper;
        }

        let mut deleted = Vec::new();
        for stored in &batches {
            if stored.base >= self.upper {
                // Skip to `upper`, because only transaction markers and aborted records are left
                // below it.
                self.next_offset = self.upper;
                break;
            }
            match batch::records(&stored.bytes) {
                Ok(records) if self.stage == CompactionStage::BuildOffsetMap => {
                    if let Some(first_unmapped) = self.map_keys(&records) {
                        // The map is full, so this run ends here. A later run handles the rest.
                        self.next_offset = first_unmapped;
                        self.upper = first_unmapped;
                        break;
                    }
                }
                Ok(records) => self.collect_obsolete(&records, &mut deleted),
                Err(_) => add(&counters.undecodable, 1),
            }
            self.next_offset = self.next_offset.max(stored.last.saturating_add(1));
        }

        if self.stage == CompactionStage::BuildOffsetMap {
            return Ok(Vec::new());
        }

        // Also delete the transaction markers and aborted records, which the read has left out.
        let examined = from..self.next_offset.min(self.deletable_end());
        let excluded = excluded_offsets(engine, self.log, examined, &batches)
            // Go back, so that the repetition of the step finds the same deletions again.
            .inspect_err(|_| self.next_offset = from)?;
        if let Some(unread) = excluded.unread_from {
            // The next step examines the rest again, because an idle log gets no further run.
            self.next_offset = unread;
            deleted.retain(|offset| *offset < unread);
        }

        deleted.extend(excluded.offsets);
        deleted.sort_unstable();
        Ok(deleted)
    }

    /// Starts to clean the predecessor log. Its records without a key of their own are skipped,
    /// unless a newer record has their subject name as its key.
    fn begin_clean_older(&mut self) {
        let subject_key = self.older.as_ref().map(|older| render::dotted::to_bytes(&older.subject));
        let supersedes_skippable = subject_key.is_some_and(|key| self.keys.is_superseded(&key, 0));
        self.stage = CompactionStage::CleanOlder;
        self.next_offset = if supersedes_skippable { 0 } else { self.state.skippable_end };
    }

    /// Continues after the records of a lost object. All later tombstones stay, because the object
    /// can come back with older values of their keys.
    fn skip_lost(&mut self, engine: &dyn Engine) {
        for (log, offsets) in engine.lost_offsets() {
            if log == self.log && offsets.contains(&self.next_offset) {
                self.next_offset = offsets.end;
                self.has_skipped_lost = true;
            }
        }
    }

    /// Cleans the next records in the predecessor log, which stored the stream's subject before the
    /// stream existed. Returns `None` if none are left.
    fn clean_older(&mut self, engine: &dyn Engine) -> Result<Option<StepResult>, ReadError> {
        let Some(OlderRecords { log, end, subject }) = &self.older else { return Ok(None) };
        let log = *log;
        let Some((batches, next)) = views::step(engine, log, subject, self.next_offset..*end)?
        else {
            return Ok(None);
        };

        let subject_key = render::dotted::to_bytes(subject);
        let mut deleted = Vec::new();
        let mut is_skippable = true;
        for records in batches.iter().filter_map(|batch| batch::records(batch).ok()) {
            is_skippable &= records.iter().all(|record| {
                record.value.is_some() && record.key.as_ref().is_none_or(|key| *key == subject_key)
            });
            self.collect_obsolete(&records, &mut deleted);
        }

        // Extend the prefix of the log that has no tombstone and no key other than the subject
        // name. Later runs skip that prefix unless a newer record has the subject name as its key.
        if is_skippable && self.state.skippable_end == self.next_offset {
            self.state.skippable_end = next;
        }
        self.next_offset = next;
        Ok(Some(StepResult { log, deleted, done: false }))
    }

    /// Adds the keys of a batch to the offset map. If the map fills up, returns the offset of the
    /// first record that did not fit.
    fn map_keys(&mut self, records: &[batch::RecordView]) -> Option<u64> {
        let unexamined = self.next_offset..self.upper;
        for record in records.iter().filter(|record| unexamined.contains(&record.offset)) {
            let Some(key) = &record.key else { continue };
            let has_room = self.keys.put(key, record.offset);
            if !has_room {
                return Some(record.offset);
            }
        }
        None
    }

    /// Adds the superseded records and the expired tombstones of a batch to `deleted`.
    fn collect_obsolete(&mut self, records: &[batch::RecordView], deleted: &mut Vec<u64>) {
        // Nothing supersedes the last record. If it is a tombstone, its retention starts with the
        // first run after it has got a successor.
        let unexamined = self.next_offset..self.deletable_end();
        for record in records.iter().filter(|record| unexamined.contains(&record.offset)) {
            // A record without a key is always kept.
            let Some(key) = &record.key else { continue };

            let is_tombstone = record.value.is_none();
            // If the run has skipped records that are missing from the object store, they can come
            // back with older values of any key. All tombstones must then stay.
            let is_expired_tombstone =
                is_tombstone && !self.has_skipped_lost && record.offset < self.tombstones_upto;
            if self.keys.is_superseded(key, record.offset) || is_expired_tombstone {
                deleted.push(record.offset);
            } else if is_tombstone {
                self.has_tombstones = true;
            }
        }
    }

    /// Returns the offset below which the run can delete records.
    fn deletable_end(&self) -> u64 {
        self.upper.min(self.last_offset)
    }

    /// Returns the cleaner state after a finished run.
    fn final_cleaner_state(&self, now_ms: i64) -> CleanerState {
        let mut state = self.state.clone();
        state.cleaned = state.cleaned.max(self.upper);
        state.marks.retain(|(offset, _)| *offset > self.tombstones_upto);
        if !self.has_tombstones {
            state.marks.clear();
        } else if state.marks.last().is_none_or(|(offset, _)| *offset < self.deletable_end()) {
            state.add_mark(self.deletable_end(), now_ms, retention_ms(self.compaction));
        }
        state
    }
}

/// The stages of a run, in their order. `CleanOlder` cleans the predecessor log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CompactionStage {
    BuildOffsetMap,
    CleanOlder,
    Clean,
}

/// Maps each key of a run to its newest offset.
#[derive(Debug)]
struct OffsetMap {
    newest: HashMap<(u64, u64), u64>,
    capacity: usize,
    secret: (u64, u64),
}

impl OffsetMap {
    /// Returns a 128-bit hash of a key. It is keyed per run, so clients cannot construct
    /// collisions.
    fn hash(&self, key: &[u8]) -> (u64, u64) {
        let one = |secret: u64| {
            let mut hasher = DefaultHasher::new();
            hasher.write_u64(secret);
            hasher.write(key);
            hasher.finish()
        };
        (one(self.secret.0), one(self.secret.1))
    }

    /// Records the offset of a key. Returns `false` if the map is full.
    fn put(&mut self, key: &[u8], offset: u64) -> bool {
        let key = self.hash(key);
        if self.newest.len() >= self.capacity && !self.newest.contains_key(&key) {
            return false;
        }
        self.newest.insert(key, offset);
        true
    }

    /// Returns `true` if a record newer than `offset` has this key.
    fn is_superseded(&self, key: &[u8], offset: u64) -> bool {
        !self.newest.is_empty()
            && self.newest.get(&self.hash(key)).is_some_and(|newest| *newest > offset)
    }
}

/// The log that a round compacts next.
struct NextLog<'a> {
    log: LogId,
    stream: &'a Stream,
    due: DueLog,
}

/// A log that needs a compaction run.
struct DueLog {
    state: CleanerState,
    upper: u64,
    last_offset: u64,
    tombstones_upto: u64,
    /// The dirty ratio, or `None` if the run only removes expired tombstones.
    dirty_percent: Option<u64>,
}

/// Whether the dirty records of a log justify a run.
enum DirtyRange {
    /// A run should clean the log up to this offset.
    Due { upper: u64 },
    /// The log can become due without further records.
    AwaitsTime,
    /// Only new records or settings can make the log due.
    AwaitsRecords,
}

/// Decides whether enough records from the offset `cleaned` on can be cleaned now.
/// Records younger than `spared_ms` are left out. If the log is not due, the result tells whether
/// time alone can change that.
fn check_dirty_range(
    cx: &impl Context,
    stream: &Stream,
    log: LogId,
    bounds: &Bounds,
    cleaned: u64,
    mut spared_ms: u64,
) -> DirtyRange {
    let compaction = stream.retention.compaction;
    let mut min_percent = compaction.min_dirty_percent.unwrap_or(MIN_DIRTY_PERCENT);
    let mut can_become_overdue = false;
    if let Some(lag_ms) = compaction.max_lag_ms {
        if exceeds_max_lag(cx, stream, log, cleaned) {
            // A dirty record is older than the maximum lag, so any dirty share is enough.
            min_percent = 0;
            // Spare at most half of the lag, so that a busy log is not overdue again at once.
            spared_ms = spared_ms.min(lag_ms / 2);
        } else {
            can_become_overdue = cleaned < bounds.end;
        }
    }
    let is_dirty_enough = |upper: u64| {
        upper > cleaned && dirty_percent(bounds, cleaned..upper) >= u64::from(min_percent)
    };

    // Check the whole dirty range first, because the exclusion below costs lookups.
    if !is_dirty_enough(bounds.end) {
        return if can_become_overdue { DirtyRange::AwaitsTime } else { DirtyRange::AwaitsRecords };
    }

    // Exclude the recent records, which become cleanable as they age.
    let upper = cleanable_end(cx, stream, log, bounds, spared_ms);
    if is_dirty_enough(upper) { DirtyRange::Due { upper } } else { DirtyRange::AwaitsTime }
}

/// Returns `true` if a record from the offset `cleaned` on is older than the stream's maximum lag.
fn exceeds_max_lag(cx: &impl Context, stream: &Stream, log: LogId, cleaned: u64) -> bool {
    let max_lag_ms = stream.retention.compaction.max_lag_ms;
    max_lag_ms.is_some_and(|lag_ms| cx.loader().older_than(log, lag_ms) > cleaned)
}

/// The result of one step.
#[derive(Debug)]
pub(crate) struct StepResult {
    /// The log that the step examined.
    log: LogId,
    deleted: Vec<u64>,
    done: bool,
}

/// The transaction markers and aborted records that one read has found in a range.
#[derive(Default)]
struct Excluded {
    offsets: Vec<u64>,
    /// The offset at which the read has stopped, if that is within the range.
    unread_from: Option<u64>,
}

/// Returns the offsets of the transaction markers and aborted records in `range`: those of the
/// batches that are not in `committed`.
fn excluded_offsets(
    engine: &dyn Engine,
    log: LogId,
    range: std::ops::Range<u64>,
    committed: &[storage::StoredBatch],
) -> Result<Excluded, ReadError> {
    // If the committed batches cover the whole range, no second read is needed.
    let spanned: u64 = committed
        .iter()
        .filter(|batch| batch.base < range.end)
        .map(|batch| (batch.last + 1).min(range.end).saturating_sub(batch.base.max(range.start)))
        .sum();
    if spanned >= range.end.saturating_sub(range.start) {
        return Ok(Excluded::default());
    }

    let all =
        engine.read_isolated(log, range.start, 4 * STEP_BYTES, storage::Isolation::Uncommitted)?;
    let is_excluded = |batch: &&storage::StoredBatch| {
        batch.last < range.end
            && committed.binary_search_by_key(&batch.base, |stored| stored.base).is_err()
    };
    let offsets =
        all.iter().filter(is_excluded).flat_map(|batch| batch.base..=batch.last).collect();
    let unread_from = all.last().map(|batch| batch.last + 1).filter(|end| *end < range.end);
    Ok(Excluded { offsets, unread_from })
}

/// Returns the operation that removes the cleaner state of a deleted log.
pub(crate) fn remove_cleaner_state_op(log: LogId) -> Op {
    Op::Remove { table: table::COMPACTION, key: cleaner_state_key(log) }
}

fn retention_ms(compaction: Compaction) -> u64 {
    compaction.delete_retention_ms.unwrap_or(DELETE_RETENTION_MS)
}

/// Estimates the share of a dirty range in the visible records up to its end.
fn dirty_percent(bounds: &Bounds, dirty: std::ops::Range<u64>) -> u64 {
    let new = dirty.end - dirty.start;
    let old = bounds.records.saturating_sub(bounds.end.saturating_sub(dirty.start));
    new.saturating_mul(100) / (new + old).max(1)
}

/// Returns the offset at which cleaning must stop. The records from there on are younger than the
/// minimum compaction lag, or are spared because Kafka's active segment could still have them.
fn cleanable_end(
    cx: &impl Context,
    stream: &Stream,
    log: LogId,
    bounds: &Bounds,
    spared_ms: u64,
) -> u64 {
    let older_than = |age_ms| match age_ms {
        0 => bounds.end,
        _ => cx.loader().older_than(log, age_ms).min(bounds.end),
    };

    let spared_bytes = stream.retention.rules.as_ref().and_then(|rules| rules.spared_bytes);
    // The average record size converts the spared bytes to a number of records.
    let spared_records = spared_bytes
        .and_then(|bytes| bytes.saturating_mul(bounds.records).checked_div(bounds.bytes));
    let spared_by_size = match spared_records {
        Some(records) if records < bounds.records => bounds.end.saturating_sub(records),
        // The whole log is within the size, or no size is set. Do not count back from the end,
        // because a crash can have left a gap in the offsets.
        Some(_) | None => 0,
    };

    // A record is spared only while it is within both the size and the time.
    let spared_from = spared_by_size.max(older_than(spared_ms));
    let min_lag_ms = stream.retention.compaction.min_lag_ms.unwrap_or(0);
    spared_from.min(older_than(min_lag_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_map_rejects_new_keys_when_full() {
        let mut keys = OffsetMap { newest: HashMap::new(), capacity: 2, secret: (1, 2) };
        assert!(keys.put(b"a", 1) && keys.put(b"b", 2) && keys.put(b"a", 3));
        assert!(!keys.put(b"c", 4), "the capacity is two keys");
        assert!(
            keys.is_superseded(b"a", 1)
                && !keys.is_superseded(b"a", 3)
                && !keys.is_superseded(b"c", 0)
        );
    }
}
