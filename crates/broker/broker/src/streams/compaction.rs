//! Log compaction: keeps only the newest record of each key.
//!
//! ```text
//!  start ------------ cleaned ------------ upper --- newest batch
//!    | one record per key |     dirty      |  not touched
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
//! the deletion. These times are stored in the checkpoint row. The newest batch is never changed,
//! so a log never ends in a gap.
//!
//! A Kafka topic also keeps the recent records that Kafka's active segment could have, so that a
//! reader that is briefly away sees every update.
//!
//! The logs that are due are cleaned in rounds, the dirtiest first. A log gets one run per round, so a
//! busy one cannot keep the others waiting.
//!
//! If a promoted stream still has records in its predecessor log, they are cleaned first.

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

use super::{StreamEvent, StreamTimer};
use crate::context::loader::Lookup;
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
/// Maximum size of the offset map, in bytes and as a percentage of the memory budget.
const KEYS_BYTES_MAX: usize = 64 << 20;
const KEYS_SHARE: u64 = 2;
/// Estimated bytes per map entry: the key's hash, the offset and the map's spare capacity.
const KEY_BYTES: usize = 48;
/// Maximum number of logs checked per maintenance tick.
const LOGS_PER_TICK: usize = 1_024;
/// Number of tombstone marks per delete-retention period. Marks that are closer together are
/// merged.
const MARKS_MAX: u64 = 16;

/// The cleaning progress of a log. All fields except `keyless` are stored in a row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct CleanerCheckpoint {
    /// Below this offset, each key occurs at most once.
    cleaned: u64,
    /// Pairs of an offset and the engine time at which the tombstones below it were first cleaned
    /// past.
    marks: Vec<(u64, i64)>,
    /// Below this offset, the stream's records in the predecessor log all have a value and no key
    /// other than their subject name.
    keyless: u64,
}

impl CleanerCheckpoint {
    fn read(row: Bytes) -> Option<Self> {
        let mut row = catalog::row::Reader::new(row).ok()?;
        let cleaned = row.number().ok()?;
        let mut marks = Vec::new();
        while !row.is_done() {
            marks.push((row.number().ok()?, row.number().ok()?.cast_signed()));
        }
        Some(Self { cleaned, marks, keyless: 0 })
    }

    fn op(&self, log: LogId) -> Op {
        let row = catalog::row::Writer::default().number(self.cleaned);
        let row = self.marks.iter().fold(row, |row, (offset, clock_ms)| {
            row.number(*offset).number(clock_ms.cast_unsigned())
        });
        Op::Put { table: table::COMPACTION, key: checkpoint_key(log), value: row.finish() }
    }

    /// Records that the log was cleaned up to `upper` and that a tombstone remains. Marks that are
    /// close in time are merged into the later one, so a tombstone is never removed early.
    fn add_mark(&mut self, upper: u64, now_ms: i64, retention_ms: u64) {
        let close = retention_ms / MARKS_MAX;
        if let [.., (_, before), (_, last)] = self.marks[..]
            && last.abs_diff(before) < close
        {
            self.marks.pop();
        }
        self.marks.push((upper, now_ms));
    }

    /// Returns the offset below which tombstones have passed the delete retention.
    fn tombstones_upto(&self, now_ms: i64, retention_ms: u64) -> u64 {
        let due = |(_, at_ms): &&(u64, i64)| {
            u64::try_from(now_ms.saturating_sub(*at_ms)).is_ok_and(|age| age >= retention_ms)
        };
        self.marks.iter().filter(due).map(|(offset, _)| *offset).max().unwrap_or(0)
    }
}

/// The end offset and the settings of a log. A log that needed no run is not examined again until
/// one of them changes.
type IdleState = (u64, Compaction);

/// The compaction state of one log.
#[derive(Debug, Default)]
struct LogProgress {
    checkpoint: CleanerCheckpoint,
    /// Its state when it last needed no run.
    idle_at: Option<IdleState>,
    /// The engine time before which it gets no run.
    paused_until_ms: i64,
}

/// A log that waits for a run, or has one.
#[derive(Debug)]
struct WaitingLog {
    stream: Bytes,
    /// The engine time at which it became due.
    since_ms: i64,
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
    /// Checks the next logs, and starts a round unless one is active.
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
                stream.logs.iter().for_each(|log| self.check(cx, stream, LogId(*log)));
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
        self.round.sort_by_cached_key(|log| self.waiting[log].dirty_percent);
        self.running = true;
        timers.schedule(cx, cx.now().instant, StreamTimer::Compact);
    }

    /// Returns the time since which the oldest waiting log is due, and the name of its stream.
    pub(crate) fn oldest_waiting(&self) -> Option<(i64, &Bytes)> {
        self.waiting.values().map(|log| (log.since_ms, &log.stream)).min()
    }

    fn is_paused(&self, log: LogId, now_ms: i64) -> bool {
        self.logs.get(&log).is_some_and(|progress| now_ms < progress.paused_until_ms)
    }

    /// Adds a log to the waiting ones if it needs a run.
    fn check(&mut self, cx: &impl Context, stream: &Stream, log: LogId) {
        let since_ms = cx.engine().clock_ms();
        if !self.waiting.contains_key(&log)
            && !self.is_paused(log, since_ms)
            && let Some(due) = self.plan(cx, stream, log)
        {
            let stream = stream.name.clone();
            let dirty_percent = due.dirty_percent.unwrap_or(0);
            self.waiting.insert(log, WaitingLog { stream, since_ms, dirty_percent });
        }
    }

    /// Starts a run on the next log of the round that still needs one.
    fn start_run(
        &mut self,
        cx: &impl Context,
        catalog: &Catalog,
        random: &mut broker_api::SecureRandom,
    ) -> Option<Box<CompactionRun>> {
        let (log, stream, due) = loop {
            let log = self.round.pop()?;
            // The stream can have been altered or deleted while the log was waiting.
            if let Some(stream) = self.waiting.get(&log).and_then(|it| catalog.stream(&it.stream))
                && stream.retention.cleanup.compacts()
                && stream.logs.contains(&log.0)
                && let Some(due) = self.plan(cx, stream, log)
            {
                break (log, stream, due);
            }
            self.waiting.remove(&log);
        };
        let secret = (random.next_u64(), random.next_u64());
        let limit = cx.budget().share(KEYS_SHARE, KEYS_BYTES_MAX) / KEY_BYTES;
        let (stage, at) = match due.dirty_percent {
            Some(_) => (CompactionStage::BuildOffsetMap, due.checkpoint.cleaned),
            None => (CompactionStage::CleanOlder, due.checkpoint.keyless),
        };
        let older = stream.predecessor.zip(stream.single_subject());
        Some(Box::new(CompactionRun {
            log,
            compaction: stream.retention.compaction,
            rest_ms: REST_MAX_MS.min(self.spared_ms(stream) / 4),
            at,
            stage,
            checkpoint: due.checkpoint,
            keys: OffsetMap { newest: HashMap::new(), capacity: limit.max(1), secret },
            upper: due.upper,
            tombstones_upto: due.tombstones_upto,
            older: older.map(|(older, subject)| (LogId(older.log), older.end_offset, subject)),
            deleted: Vec::new(),
            has_tombstones: false,
            has_skipped: false,
            done: false,
        }))
    }

    /// Returns the time for which the new records of a stream are spared.
    fn spared_ms(&self, stream: &Stream) -> u64 {
        let wanted = stream.retention.rules.as_ref().and_then(|rules| rules.spared_ms);
        let limits = [stream.retention.compaction.max_lag_ms, self.max_spared_ms];
        limits.into_iter().flatten().fold(wanted.unwrap_or(0), u64::min)
    }

    /// Returns the run that a log needs now, if any.
    fn plan(&mut self, cx: &impl Context, stream: &Stream, log: LogId) -> Option<DueLog> {
        let engine = cx.engine();
        let compaction = stream.retention.compaction;
        let bounds = engine.bounds(log).filter(|_| cx.is_local(log))?;
        let mut spared_ms = self.spared_ms(stream);
        let LogProgress { checkpoint, idle_at, .. } = self.logs.entry(log).or_insert_with(|| {
            let row = engine.get(table::COMPACTION, &log.0.to_be_bytes());
            let checkpoint = row.and_then(CleanerCheckpoint::read).unwrap_or_default();
            LogProgress { checkpoint, ..LogProgress::default() }
        });
        let cleaned = checkpoint.cleaned.max(bounds.first);
        let tombstones_upto =
            checkpoint.tombstones_upto(engine.clock_ms(), retention_ms(compaction)).min(cleaned);
        if *idle_at != Some((bounds.end, compaction)) {
            let mut min_percent = compaction.min_dirty_percent.unwrap_or(MIN_DIRTY_PERCENT);
            let mut depends_on_time = compaction.max_lag_ms.is_some() && cleaned < bounds.end;
            if let Some(lag) = compaction.max_lag_ms
                && cx.loader().older_than(log, lag) > cleaned
            {
                // If the whole lag were spared, a busy log would be overdue again at once.
                min_percent = 0;
                spared_ms = spared_ms.min(lag / 2);
                depends_on_time = false;
            }
            let enough = |upper: u64| {
                upper > cleaned && dirty_percent(&bounds, cleaned..upper) >= u64::from(min_percent)
            };
            let mut upper = bounds.end;
            if enough(upper) {
                upper = cleanable_end(cx, stream, log, &bounds, spared_ms);
                depends_on_time |= upper < bounds.end;
            }
            if enough(upper) {
                let newest = cx.loader().look_up(log, Lookup::NewestBatch);
                upper = upper.min(newest.value.unwrap_or(0));
                depends_on_time |= !newest.is_current;
            }
            if enough(upper) {
                let checkpoint = CleanerCheckpoint { cleaned, ..checkpoint.clone() };
                let dirty_percent = Some(dirty_percent(&bounds, cleaned..upper));
                return Some(DueLog { checkpoint, upper, tombstones_upto, dirty_percent });
            }
            *idle_at = (!depends_on_time).then_some((bounds.end, compaction));
        }
        (tombstones_upto > bounds.first).then(|| DueLog {
            checkpoint: checkpoint.clone(),
            upper: checkpoint.cleaned,
            tombstones_upto,
            dirty_percent: None,
        })
    }

    /// Finishes the active run if it is done, and schedules the next step of the round.
    fn resume(&mut self, cx: &impl Context, timers: &mut Timers<impl From<StreamTimer>>) {
        match self.run.take_if(|run| run.done) {
            // The run must be repeated if the skipped records come back.
            Some(run) if run.has_skipped => self.pause(cx, run.log, SKIPPED_PAUSE_MS),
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
        let Some(progress) = self.logs.get_mut(&run.log) else { return };
        let now_ms = cx.engine().clock_ms();
        progress.checkpoint = run.final_checkpoint(now_ms);
        progress.idle_at = None;
        // If this write is lost, the log is only cleaned again after the next restart.
        cx.submit_detached(vec![progress.checkpoint.op(run.log)], WriteMode::Async);
        // A run with a full map has left dirty records, so its log keeps waiting.
        if run.keys.newest.len() < run.keys.capacity {
            progress.paused_until_ms = add_ms(now_ms, run.rest_ms);
            self.waiting.remove(&run.log);
        }
    }

    /// Ends a run without a checkpoint, and delays the next one on its log.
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

    /// Returns a run after a step, and submits the deletions that the step found.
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
        let Some(StepResult { log: from, deleted, done }) = result else {
            self.pause(cx, log, FAILED_PAUSE_MS);
            return self.resume(cx, timers);
        };
        run.done = done;
        self.run = Some(run);
        if deleted.is_empty() {
            return self.resume(cx, timers);
        }
        add(&cx.counters().compacted, deleted.len());
        let ops = vec![Op::Delete { log: from, ranges: ranges::of(deleted) }];
        // The engine holds an asynchronous deletion back for a while, which adds up in a long round.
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

/// One compaction run over one log.
#[derive(Debug)]
pub(crate) struct CompactionRun {
    log: LogId,
    compaction: Compaction,
    /// The pause of the log after the run.
    rest_ms: u64,
    checkpoint: CleanerCheckpoint,
    keys: OffsetMap,
    /// The offset at which the run ends.
    upper: u64,
    /// Tombstones below this offset are deleted.
    tombstones_upto: u64,
    /// The predecessor log of a promoted stream, the end offset there, and the subject.
    older: Option<(LogId, u64, Subject)>,
    stage: CompactionStage,
    /// The offset of the next record to examine.
    at: u64,
    /// The ascending offsets whose deletion has not been submitted.
    deleted: Vec<u64>,
    /// At least one tombstone remains.
    has_tombstones: bool,
    /// The run has skipped the records of a lost object.
    has_skipped: bool,
    done: bool,
}

impl CompactionRun {
    /// Reads and examines the next records. A step that fails can be repeated.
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
            self.stage = CompactionStage::Clean;
            self.at = 0;
        }
        self.at = self.at.max(bounds.first);
        self.skip_lost(engine);
        let mut deleted = Vec::new();
        if self.at < self.upper {
            let limits = ReadLimits { max_bytes: STEP_BYTES, include_pinned: false };
            let batches = engine.read(self.log, self.at, limits)?;
            let mut full = false;
            let from = self.at;
            for stored in &batches {
                if stored.base >= self.upper && !full {
                    // Only markers and aborted records are left.
                    self.at = self.upper;
                }
                if stored.base >= self.upper || full {
                    break;
                }
                match batch::records(&stored.bytes) {
                    Ok(records) => full = self.process_batch(&records, &mut deleted),
                    Err(_) => add(&counters.undecodable, 1),
                }
                if !full {
                    self.at = self.at.max(stored.last.saturating_add(1));
                }
            }
            if full {
                // The offset map is full. A later run handles the rest.
                self.upper = self.at;
            }
            if batches.is_empty() {
                self.at = self.upper;
            }
            if self.stage == CompactionStage::Clean {
                let excluded =
                    excluded_offsets(engine, self.log, from..self.at.min(self.upper), &batches);
                // The repetition of the step must find the same deletions again.
                deleted.extend(excluded.inspect_err(|_| self.at = from)?);
                deleted.sort_unstable();
            }
        }
        let is_through = self.at >= self.upper;
        let done = is_through && self.stage == CompactionStage::Clean;
        if is_through && !done {
            let of_all = self.older.as_ref().map(|(.., subject)| render::dotted::to_bytes(subject));
            let any_goes = of_all.is_some_and(|key| self.keys.is_superseded(&key, 0));
            (self.stage, self.at) =
                (CompactionStage::CleanOlder, if any_goes { 0 } else { self.checkpoint.keyless });
        }
        self.deleted.append(&mut deleted);
        if done || self.deleted.len() >= WRITE_OFFSETS {
            deleted = std::mem::take(&mut self.deleted);
        }
        Ok(StepResult { log: self.log, deleted, done })
    }

    /// Continues after the records of a lost object. All later tombstones stay, because the object
    /// can come back with older values of their keys.
    fn skip_lost(&mut self, engine: &dyn Engine) {
        for (log, offsets) in engine.lost_offsets() {
            if log == self.log && offsets.contains(&self.at) {
                self.at = offsets.end;
                self.has_skipped = true;
            }
        }
    }

    /// Cleans the next records in the predecessor log. Returns `None` if none are left.
    fn clean_older(&mut self, engine: &dyn Engine) -> Result<Option<StepResult>, ReadError> {
        let Some((log, until, subject)) = &self.older else { return Ok(None) };
        let log = *log;
        let Some((batches, next)) = views::step(engine, log, subject, self.at..*until)? else {
            return Ok(None);
        };
        let of_all = render::dotted::to_bytes(subject);
        let mut deleted = Vec::new();
        let mut keyless = true;
        for records in batches.iter().filter_map(|batch| batch::records(batch).ok()) {
            keyless &= records.iter().all(|record| {
                record.value.is_some() && record.key.as_ref().is_none_or(|key| *key == of_all)
            });
            self.process_batch(&records, &mut deleted);
        }
        // Later runs skip these records unless the subject name occurs as a key.
        if keyless && self.checkpoint.keyless == self.at {
            self.checkpoint.keyless = next;
        }
        self.at = next;
        Ok(Some(StepResult { log, deleted, done: false }))
    }

    /// Examines the records of a batch. Returns `true` if the offset map filled up at the record at
    /// `self.at`.
    fn process_batch(&mut self, records: &[batch::RecordView], deleted: &mut Vec<u64>) -> bool {
        for record in records {
            if record.offset < self.at || record.offset >= self.upper {
                continue;
            }
            let Some(key) = &record.key else { continue };
            match self.stage {
                CompactionStage::BuildOffsetMap => {
                    if !self.keys.put(key, record.offset) {
                        self.at = record.offset;
                        return true;
                    }
                }
                CompactionStage::CleanOlder | CompactionStage::Clean => {
                    let tombstone = record.value.is_none();
                    if self.keys.is_superseded(key, record.offset)
                        || (tombstone && !self.has_skipped && record.offset < self.tombstones_upto)
                    {
                        deleted.push(record.offset);
                    } else {
                        self.has_tombstones |= tombstone;
                    }
                }
            }
        }
        false
    }

    /// Returns the checkpoint after a finished run.
    fn final_checkpoint(&self, now_ms: i64) -> CleanerCheckpoint {
        let mut checkpoint = self.checkpoint.clone();
        checkpoint.cleaned = checkpoint.cleaned.max(self.upper);
        checkpoint.marks.retain(|(offset, _)| *offset > self.tombstones_upto);
        if !self.has_tombstones {
            checkpoint.marks.clear();
        } else if checkpoint.marks.last().is_none_or(|(offset, _)| *offset < self.upper) {
            checkpoint.add_mark(self.upper, now_ms, retention_ms(self.compaction));
        }
        checkpoint
    }
}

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

/// A log that needs a compaction run.
struct DueLog {
    checkpoint: CleanerCheckpoint,
    upper: u64,
    tombstones_upto: u64,
    /// The dirty ratio, or `None` if the run only removes expired tombstones.
    dirty_percent: Option<u64>,
}

/// The result of one step.
#[derive(Debug)]
pub(crate) struct StepResult {
    /// The log that the step examined.
    log: LogId,
    deleted: Vec<u64>,
    done: bool,
}

/// Returns the first offsets of the markers and aborted records in a range, whose committed batches
/// are `committed`. Later runs remove the others.
fn excluded_offsets(
    engine: &dyn Engine,
    log: LogId,
    range: std::ops::Range<u64>,
    committed: &[storage::StoredBatch],
) -> Result<Vec<u64>, ReadError> {
    let spanned: u64 = committed
        .iter()
        .filter(|batch| batch.base < range.end)
        .map(|batch| (batch.last + 1).min(range.end).saturating_sub(batch.base.max(range.start)))
        .sum();
    if spanned >= range.end.saturating_sub(range.start) {
        return Ok(Vec::new());
    }
    let all =
        engine.read_isolated(log, range.start, 4 * STEP_BYTES, storage::Isolation::Uncommitted)?;
    let is_excluded = |batch: &&storage::StoredBatch| {
        batch.last < range.end
            && committed.binary_search_by_key(&batch.base, |stored| stored.base).is_err()
    };
    Ok(all.iter().filter(is_excluded).flat_map(|batch| batch.base..=batch.last).collect())
}

fn checkpoint_key(log: LogId) -> Bytes {
    Bytes::copy_from_slice(&log.0.to_be_bytes())
}

/// Returns the operation that removes the checkpoint of a deleted log.
pub(crate) fn remove_checkpoint_op(log: LogId) -> Op {
    Op::Remove { table: table::COMPACTION, key: checkpoint_key(log) }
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

/// Returns the first offset that is spared, or younger than the minimum compaction lag.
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
    let spared_records = spared_bytes
        .and_then(|bytes| bytes.saturating_mul(bounds.records).checked_div(bounds.bytes));
    // The offsets of a small log can be far apart, because a crash leaves a gap.
    let spared_records = spared_records.filter(|records| *records < bounds.records);
    let spared_from = bounds.end.saturating_sub(spared_records.unwrap_or(u64::MAX));
    let min_lag_ms = stream.retention.compaction.min_lag_ms.unwrap_or(0);
    spared_from.max(older_than(spared_ms)).min(older_than(min_lag_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstone_never_expires_early_when_log_is_cleaned_often() {
        const RETENTION: u64 = 1_600;
        let mut checkpoint = CleanerCheckpoint::default();
        for now_ms in 0..10_000_i64 {
            checkpoint.add_mark(now_ms.unsigned_abs() + 1, now_ms, RETENTION);
            assert!(checkpoint.marks.len() < 3_000, "bounded");
            let upto = checkpoint.tombstones_upto(now_ms, RETENTION);
            // Offset `n` was cleaned past at time `n`.
            assert!(upto <= (now_ms.unsigned_abs() + 1).saturating_sub(RETENTION), "at {now_ms}");
            checkpoint.marks.retain(|(offset, _)| *offset > upto);
            assert!(checkpoint.marks.len() as u64 <= MARKS_MAX + 3, "{}", checkpoint.marks.len());
            if now_ms > 5_000 {
                let late = now_ms.unsigned_abs() + 1 - upto;
                assert!(upto == 0 || late <= 2 * RETENTION + 300, "{late} at {now_ms}");
            }
        }
    }

    #[test]
    fn checkpoint_round_trips() {
        let checkpoint = CleanerCheckpoint { cleaned: 7, marks: vec![(3, -1), (7, 5)], keyless: 0 };
        let Op::Put { value, .. } = checkpoint.op(LogId(1)) else { panic!("expected a put") };
        assert_eq!(CleanerCheckpoint::read(value), Some(checkpoint));
        assert_eq!(CleanerCheckpoint::read(Bytes::from_static(&[1, 8, 0])), None);
    }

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
