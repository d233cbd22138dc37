//! Compaction: of each key only the newest record stays in sight.
//!
//! ```text
//!  first ------------ cleaned ------------ upper --- newest batch
//!    |  one record a key  |  new since then  |  left alone
//!    sift <---------------+-- gather --------'
//! ```
//!
//! A pass gathers the keys of what is new, with the newest offset of each, in bounded memory; then
//! it sifts the log from its first record: what an offset of the same key follows is deleted, with
//! its offset written out. Offsets stay, so that readers see gaps and nothing else. If the keys do
//! not fit, `upper` is where they ended, and another pass goes on there.
//!
//! A record without a value (a tombstone) stays until the log was cleaned past it for the stream's
//! time, which is kept in a row, so that whoever reads the log from its start in that time hears of
//! the removal. The newest batch is never touched: offsets never end in a gap.
//!
//! What a promoted stream still has in the log of another one is sifted first.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use bytes::Bytes;
use hashbrown::HashMap;
use meta::Stream;
use model::render;
use model::subject::Subject;
use protocol::{Compaction, DELETE_RETENTION_MS, MIN_DIRTY_PERCENT};
use storage::{Engine, LogId, Op, ReadLimits, WriteMode, batch, ranges};

use crate::completion::EventKind;
use crate::desk::BrokerHandle;
use crate::state::{BrokerState, table};
use crate::stats::add;
use crate::timers::TimerEvent;
use crate::turn::RequestContext;
use crate::views;

/// Bytes of a log that one step reads.
const STEP_BYTES: usize = 256 << 10;
/// What lies between two steps.
const STEP_INTERVAL: Duration = Duration::from_millis(5);
/// Bytes of keys in one pass, and their part of the budget in percent.
const KEYS_BYTES_MAX: usize = 64 << 20;
const KEYS_SHARE: u64 = 2;
/// What a key takes of them: its hash and offset, and what the map leaves empty.
const KEY_BYTES: usize = 48;
/// Logs that are looked at in one tick.
const LOGS_PER_TICK: usize = 256;
/// Marks of a log; those of one stretch of time are one.
const MARKS_MAX: u64 = 16;

/// How far a log was cleaned, kept in a row but for `keyless`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct CleanerCheckpoint {
    /// Below, each key is there once.
    cleaned: u64,
    /// Tombstones below the offset were cleaned past at this time of the engine's clock.
    marks: Vec<(u64, i64)>,
    /// Of the records that the stream has in another log, those below this offset have a value and no
    /// key but the name of their subject.
    keyless: u64,
}

impl CleanerCheckpoint {
    fn read(row: Bytes) -> Option<Self> {
        let mut row = meta::row::Reader::new(row).ok()?;
        let cleaned = row.number().ok()?;
        let mut marks = Vec::new();
        while !row.is_done() {
            marks.push((row.number().ok()?, row.number().ok()?.cast_signed()));
        }
        Some(Self { cleaned, marks, keyless: 0 })
    }

    fn op(&self, log: LogId) -> Op {
        let row = meta::row::Writer::default().number(self.cleaned);
        let row = self.marks.iter().fold(row, |row, (offset, clock_ms)| {
            row.number(*offset).number(clock_ms.cast_unsigned())
        });
        Op::Put { table: table::COMPACTION, key: checkpoint_key(log), value: row.finish() }
    }

    /// The log was cleaned up to here, and a tombstone stayed. Marks that lie close together in
    /// time become the later one: never early.
    fn add_mark(&mut self, upper: u64, now_ms: i64, retention_ms: u64) {
        let close = retention_ms / MARKS_MAX;
        if let [.., (_, before), (_, last)] = self.marks[..]
            && last.abs_diff(before) < close
        {
            self.marks.pop();
        }
        self.marks.push((upper, now_ms));
    }

    /// Below this offset tombstones have stayed long enough.
    fn tombstones_upto(&self, now_ms: i64, retention_ms: u64) -> u64 {
        let due = |(_, at_ms): &&(u64, i64)| {
            u64::try_from(now_ms.saturating_sub(*at_ms)).is_ok_and(|age| age >= retention_ms)
        };
        self.marks.iter().filter(due).map(|(offset, _)| *offset).max().unwrap_or(0)
    }
}

fn checkpoint_key(log: LogId) -> Bytes {
    Bytes::copy_from_slice(&log.0.to_be_bytes())
}

/// What is forgotten with a log.
pub(crate) fn remove_checkpoint_op(log: LogId) -> Op {
    Op::Remove { table: table::COMPACTION, key: checkpoint_key(log) }
}

/// The passes of all logs, one at a time.
#[derive(Debug, Default)]
pub(crate) struct Compactor {
    /// With the end of the log when there was nothing to do.
    checkpoints: BTreeMap<LogId, (CleanerCheckpoint, u64)>,
    /// The stream up to which logs were looked at in this round.
    last_stream: Option<Bytes>,
    /// A pass is under way; its state, unless a step has it.
    running: bool,
    run: Option<Box<CompactionRun>>,
}

/// A pass over one log.
#[derive(Debug)]
pub(crate) struct CompactionRun {
    log: LogId,
    compaction: Compaction,
    checkpoint: CleanerCheckpoint,
    keys: OffsetMap,
    /// Where the pass ends.
    upper: u64,
    /// Tombstones below it go.
    tombstones_upto: u64,
    /// Where the stream has older records: the log, the offset that they end below, their subject.
    older: Option<(LogId, u64, Subject)>,
    stage: CompactionStage,
    /// The next record to look at.
    at: u64,
    /// A tombstone stays.
    has_tombstones: bool,
    done: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CompactionStage {
    BuildOffsetMap,
    CleanOlder,
    Clean,
}

/// The newest offset of each key of a pass.
#[derive(Debug)]
struct OffsetMap {
    newest: HashMap<(u64, u64), u64>,
    capacity: usize,
    secret: (u64, u64),
}

impl OffsetMap {
    /// Two hashes of a key with secrets of this pass: nobody can make keys that meet.
    fn hash(&self, key: &[u8]) -> (u64, u64) {
        let one = |secret: u64| {
            let mut hasher = DefaultHasher::new();
            hasher.write_u64(secret);
            hasher.write(key);
            hasher.finish()
        };
        (one(self.secret.0), one(self.secret.1))
    }

    /// Takes a key in; `false` if there is no room for it.
    fn put(&mut self, key: &[u8], offset: u64) -> bool {
        let key = self.hash(key);
        if self.newest.len() >= self.capacity && !self.newest.contains_key(&key) {
            return false;
        }
        self.newest.insert(key, offset);
        true
    }

    /// Whether a newer record has this key.
    fn is_superseded(&self, key: &[u8], offset: u64) -> bool {
        !self.newest.is_empty()
            && self.newest.get(&self.hash(key)).is_some_and(|newest| *newest > offset)
    }
}

impl BrokerState {
    /// Looks for a log that needs a pass, unless one is under way.
    pub(crate) fn start_compaction(&mut self, cx: &RequestContext<'_>) {
        if self.compactor.running {
            return;
        }
        let from = self.compactor.last_stream.take();
        let mut looked_at = 0;
        let mut upto = from.clone();
        let (mut found, mut older) = (None, None);
        for stream in self.catalog.streams_after(from.as_deref()) {
            looked_at += 1;
            if looked_at > LOGS_PER_TICK {
                break;
            }
            if stream.retention.cleanup.compacts() {
                looked_at += stream.logs.len();
                found = self.compactor.next_due(&*cx.shared.engine, stream);
                if found.is_some() {
                    // The same stream comes again in the next round: it may have other logs.
                    older = stream.predecessor.zip(stream.single_subject());
                    break;
                }
            }
            upto = Some(stream.name.clone());
        }
        let all = looked_at <= LOGS_PER_TICK && found.is_none();
        self.compactor.last_stream = upto.filter(|_| !all);
        let Some(due) = found else { return };
        let secret = (self.random(), self.random());
        let limit = cx.shared.resources.budget.share(KEYS_SHARE, KEYS_BYTES_MAX) / KEY_BYTES;
        let keys = OffsetMap { newest: HashMap::new(), capacity: limit.max(1), secret };
        self.compactor.running = true;
        self.compactor.run = Some(Box::new(CompactionRun {
            log: due.log,
            compaction: due.compaction,
            at: if due.dirty { due.checkpoint.cleaned } else { due.checkpoint.keyless },
            stage: if due.dirty {
                CompactionStage::BuildOffsetMap
            } else {
                CompactionStage::CleanOlder
            },
            checkpoint: due.checkpoint,
            keys,
            upper: due.upper,
            tombstones_upto: due.tombstones_upto,
            older: older.map(|(older, subject)| (LogId(older.log), older.end_offset, subject)),
            has_tombstones: false,
            done: false,
        }));
        self.timer(cx, cx.now.instant, TimerEvent::Compact);
    }
}

/// A log that needs a pass.
struct DueLog {
    log: LogId,
    compaction: Compaction,
    checkpoint: CleanerCheckpoint,
    upper: u64,
    tombstones_upto: u64,
    /// There is enough that is new; else only tombstones are due.
    dirty: bool,
}

impl Compactor {
    /// The first log of a stream that needs a pass.
    fn next_due(&mut self, engine: &dyn Engine, stream: &Stream) -> Option<DueLog> {
        let compaction = stream.retention.compaction;
        let now_ms = engine.clock_ms();
        for log in stream.logs.iter().map(|log| LogId(*log)) {
            let Some(bounds) = engine.bounds(log) else { continue };
            let (checkpoint, idle_at) = self.checkpoints.entry(log).or_insert_with(|| {
                let row = engine.get(table::COMPACTION, &log.0.to_be_bytes());
                (row.and_then(CleanerCheckpoint::read).unwrap_or_default(), 0)
            });
            let cleaned = checkpoint.cleaned.max(bounds.first);
            let tombstones_upto =
                checkpoint.tombstones_upto(now_ms, retention_ms(compaction)).min(cleaned);
            let tombstones = DueLog {
                log,
                compaction,
                checkpoint: checkpoint.clone(),
                upper: checkpoint.cleaned,
                tombstones_upto,
                dirty: false,
            };
            let percent = compaction.min_dirty_percent.unwrap_or(MIN_DIRTY_PERCENT);
            let enough = |upper: u64| {
                let new = upper.saturating_sub(cleaned);
                // Records in sight below the new ones, about.
                let old = bounds.records.saturating_sub(bounds.end.saturating_sub(cleaned));
                new > 0 && u128::from(new) * 100 >= u128::from(percent) * u128::from(new + old)
            };
            let same = *idle_at == bounds.end && compaction.min_lag_ms.is_none();
            if !same
                && enough(bounds.end)
                && let Some(upper) = cleanable_end(engine, log, bounds.end, compaction)
                && enough(upper)
            {
                let checkpoint = CleanerCheckpoint { cleaned, ..checkpoint.clone() };
                return Some(DueLog { checkpoint, upper, dirty: true, ..tombstones });
            }
            *idle_at = bounds.end;
            if tombstones_upto > bounds.first {
                return Some(tombstones);
            }
        }
        None
    }
}

fn retention_ms(compaction: Compaction) -> u64 {
    compaction.delete_retention_ms.unwrap_or(DELETE_RETENTION_MS)
}

/// Where a pass over a log would end: before the newest batch, and before what is too young.
fn cleanable_end(engine: &dyn Engine, log: LogId, end: u64, compaction: Compaction) -> Option<u64> {
    let limits = ReadLimits { max_bytes: 1, include_pinned: false };
    let newest = engine.read(log, end.checked_sub(1)?, limits).ok()?;
    let newest = newest.first()?.base;
    match compaction.min_lag_ms.filter(|lag| *lag > 0) {
        Some(lag) => {
            let oldest = engine.clock_ms().saturating_sub_unsigned(lag);
            engine.appended_since(log, oldest).ok().map(|offset| offset.min(newest))
        }
        None => Some(newest),
    }
}

impl BrokerHandle {
    /// One step of the pass that is under way.
    pub(crate) fn compaction_step(&mut self, cx: &RequestContext<'_>) {
        let Some(mut run) = self.broker.lock().compactor.run.take() else { return };
        let log = run.log;
        let outcome = run.step(cx);
        let mut state = self.broker.lock();
        let Some(StepResult { log: of, deleted, done }) = outcome else {
            // The log is gone, or cannot be read: the next tick looks again.
            state.compactor.end_run(log, None);
            return;
        };
        let mut ops = Vec::new();
        if !deleted.is_empty() {
            add(&cx.shared.counters.compacted, deleted.len());
            ops.push(Op::Delete { log: of, ranges: ranges::of(deleted) });
        }
        run.done = done;
        state.compactor.run = Some(run);
        if ops.is_empty() {
            return state.continue_compaction(cx);
        }
        drop(state);
        cx.shared.submit(ops, WriteMode::Async, cx.worker, move |result| EventKind::Compacted {
            log,
            written: result.is_ok(),
        });
    }

    /// What a step has found was written, or not.
    pub(crate) fn on_compaction_written(&self, cx: &RequestContext<'_>, log: LogId, written: bool) {
        let mut state = self.broker.lock();
        if written {
            state.continue_compaction(cx);
        } else {
            state.compactor.end_run(log, None);
        }
    }
}

impl BrokerState {
    /// The pass that is under way goes on after a rest, or is over.
    fn continue_compaction(&mut self, cx: &RequestContext<'_>) {
        match &self.compactor.run {
            Some(run) if run.done => {
                let (log, checkpoint) =
                    (run.log, run.final_checkpoint(cx.shared.engine.clock_ms()));
                // Without the row the next run of the server looks at the log once more.
                let ops = vec![checkpoint.op(log)];
                cx.shared.submit(ops, WriteMode::Async, cx.worker, |_| EventKind::Noop);
                self.compactor.end_run(log, Some(checkpoint));
            }
            Some(_) => {
                self.timer(cx, cx.now.instant + STEP_INTERVAL, TimerEvent::Compact);
            }
            None => {}
        }
    }
}

impl Compactor {
    /// The pass over a log is over; what it has reached, if that was kept.
    fn end_run(&mut self, log: LogId, checkpoint: Option<CleanerCheckpoint>) {
        self.running = false;
        self.run = None;
        match checkpoint {
            Some(checkpoint) => {
                self.checkpoints.insert(log, (checkpoint, 0));
            }
            // As the row has it.
            None => {
                self.checkpoints.remove(&log);
            }
        }
    }

    /// A log is gone.
    pub(crate) fn forget_log(&mut self, log: LogId) {
        self.checkpoints.remove(&log);
    }
}

/// What a step has found.
struct StepResult {
    /// The log that it has looked at.
    log: LogId,
    deleted: Vec<u64>,
    done: bool,
}

impl CompactionRun {
    /// Reads on; `None` when the log cannot be read.
    fn step(&mut self, cx: &RequestContext<'_>) -> Option<StepResult> {
        let engine = &*cx.shared.engine;
        let bounds = engine.bounds(self.log)?;
        if self.stage == CompactionStage::CleanOlder {
            if let Some(result) = self.clean_older(engine) {
                return Some(result);
            }
            (self.stage, self.at) = (CompactionStage::Clean, 0);
        }
        self.at = self.at.max(bounds.first);
        let mut deleted = Vec::new();
        if self.at < self.upper {
            let limits = ReadLimits { max_bytes: STEP_BYTES, include_pinned: false };
            let batches = engine.read(self.log, self.at, limits).ok()?;
            let mut full = false;
            for stored in &batches {
                if stored.base >= self.upper || full {
                    break;
                }
                match batch::records(&stored.bytes) {
                    Ok(records) => full = self.process_batch(&records, &mut deleted),
                    Err(_) => add(&cx.shared.counters.undecodable, 1),
                }
                if !full {
                    self.at = self.at.max(stored.last.saturating_add(1));
                }
            }
            if full {
                // The rest is for another pass.
                self.upper = self.at;
            }
            if batches.is_empty() {
                self.at = self.upper;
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
        Some(StepResult { log: self.log, deleted, done })
    }

    /// Sifts the next of the older records; `None` if there are no more, or they cannot be read.
    fn clean_older(&mut self, engine: &dyn Engine) -> Option<StepResult> {
        let (log, until, subject) = self.older.as_ref()?;
        let log = *log;
        let (batches, next) = views::step(engine, log, subject, self.at..*until).ok()??;
        let of_all = render::dotted::to_bytes(subject);
        let mut deleted = Vec::new();
        let mut keyless = true;
        for records in batches.iter().filter_map(|batch| batch::records(batch).ok()) {
            keyless &= records.iter().all(|record| {
                record.value.is_some() && record.key.as_ref().is_none_or(|key| *key == of_all)
            });
            self.process_batch(&records, &mut deleted);
        }
        // Other passes begin behind them, unless they have that key.
        if keyless && self.checkpoint.keyless == self.at {
            self.checkpoint.keyless = next;
        }
        self.at = next;
        Some(StepResult { log, deleted, done: false })
    }

    /// Looks at the records of a batch; whether the keys have no room for the one at `at`.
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
                        || (tombstone && record.offset < self.tombstones_upto)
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

    /// What the pass has reached.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tombstone_is_never_due_early_however_often_the_log_is_cleaned() {
        const RETENTION: u64 = 1_600;
        let mut checkpoint = CleanerCheckpoint::default();
        for now_ms in 0..10_000_i64 {
            checkpoint.add_mark(now_ms.unsigned_abs() + 1, now_ms, RETENTION);
            assert!(checkpoint.marks.len() < 3_000, "bounded");
            let upto = checkpoint.tombstones_upto(now_ms, RETENTION);
            // The offset before `n + 1` was cleaned past at `n`.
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
    fn a_row_is_read_back() {
        let checkpoint = CleanerCheckpoint { cleaned: 7, marks: vec![(3, -1), (7, 5)], keyless: 0 };
        let Op::Put { value, .. } = checkpoint.op(LogId(1)) else { panic!("a row") };
        assert_eq!(CleanerCheckpoint::read(value), Some(checkpoint));
        assert_eq!(CleanerCheckpoint::read(Bytes::from_static(&[1, 8, 0])), None);
    }

    #[test]
    fn keys_beyond_their_room_end_the_gathering() {
        let mut keys = OffsetMap { newest: HashMap::new(), capacity: 2, secret: (1, 2) };
        assert!(keys.put(b"a", 1) && keys.put(b"b", 2) && keys.put(b"a", 3));
        assert!(!keys.put(b"c", 4), "there is room for two");
        assert!(
            keys.is_superseded(b"a", 1)
                && !keys.is_superseded(b"a", 3)
                && !keys.is_superseded(b"c", 0)
        );
    }
}
