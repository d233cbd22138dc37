//! Holders' quotas: what durable sessions and queues await stays held when it goes out of sight, but
//! not without end.
//!
//! Each stream says how many bytes, and for how long, one holder may hold of what nobody else sees
//! any more; what no session awaits is sifted out first. Beyond that the session's floor moves
//! up to the first record in sight, or the queue lets the references go; what that loses is counted for
//! the holder, logged once an hour, and shown in the metrics. So a stuck reader pins a bounded part of
//! the disk, and nothing goes silently. What only queues hold (the spool) has no such quota: queues have
//! limits of their own.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use protocol::Retention;
use storage::{Bounds, Engine, LogId, Op, Reference, WriteMode};

use crate::completion::EventKind;
use crate::open::SPOOL;
use crate::queues::{Queue, is_durable};
use crate::retention::max_age;
use crate::state::BrokerState;
use crate::stats::add;
use crate::turn::RequestContext;

mod sifting;

use sifting::UnpinScanner;

/// How long a holder may hold what is out of sight, unless the stream says otherwise.
const DEFAULT_MAX_PINNED_AGE_MS: u64 = 7 * 86_400_000;
/// Bytes of it in a stream without a limit of bytes.
const DEFAULT_MAX_PINNED_BYTES: u64 = 1 << 30;
/// What a record takes where none is in sight to tell.
const RECORD_BYTES: u64 = 1 << 10;
/// Logs that are looked at in one tick.
const LOGS_PER_TICK: usize = 10_000;
/// References of a queue that are looked at in one tick.
const REFS_PER_TICK: usize = 10_000;
/// Holders with losses that are remembered by name; those beyond count together.
const NAMED_MAX: usize = 10_000;
/// A holder's losses are logged at most so often.
const LOG_INTERVAL: Duration = Duration::from_secs(3600);
/// Sightings of a log within the time that a holder may hold.
const HISTORY_SAMPLES: u64 = 16;

/// What a holder has lost since the start of the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DroppedRecords {
    /// `session NAME` or `queue NAME`.
    pub consumer: String,
    /// Records that it awaited; where they were out of sight for too long, those that it might have.
    pub records: u64,
}

/// The losses so far, and what is known of logs with something out of sight.
#[derive(Debug, Default)]
pub(crate) struct PinLimiter {
    history: BTreeMap<LogId, StartOffsetHistory>,
    scanner: UnpinScanner,
    dropped: BTreeMap<String, DropCounter>,
    /// The stream up to which logs were looked at in this round, and the queue.
    last_stream: Option<Bytes>,
    last_queue: Option<Bytes>,
}

#[derive(Debug, Default)]
struct DropCounter {
    records: u64,
    /// Those since it was last logged.
    unlogged: u64,
    logged_at: Option<Instant>,
}

/// When the first record in sight was which: what is below was out of sight since then.
#[derive(Debug, Default)]
struct StartOffsetHistory(VecDeque<(i64, u64)>);

impl StartOffsetHistory {
    /// Notes the first record in sight; below which one all is out of sight for `age_ms` at least.
    fn record(&mut self, now_ms: i64, first: u64, age_ms: u64) -> u64 {
        let apart = i64::try_from(age_ms / HISTORY_SAMPLES).unwrap_or(i64::MAX);
        if self.0.back().is_none_or(|(at, _)| now_ms.saturating_sub(*at) >= apart) {
            self.0.push_back((now_ms, first));
        }
        let due = now_ms.saturating_sub_unsigned(age_ms);
        // The newest that is old enough says most.
        while self.0.len() > 1 && self.0.get(1).is_some_and(|(at, _)| *at <= due) {
            self.0.pop_front();
        }
        self.0.front().filter(|(at, _)| *at <= due).map_or(0, |(_, first)| *first)
    }
}

/// What holders of a log are held to.
#[derive(Clone, Copy, Debug)]
struct PinLimit {
    /// The first record in sight.
    first: u64,
    /// Below, everything was out of sight for too long.
    aged: u64,
    /// How many bytes one holder may hold.
    max_bytes: u64,
    /// What all hold, about.
    pinned_bytes: u64,
    /// What a record takes, about.
    record_bytes: u64,
}

impl PinLimit {
    fn of(
        engine: &dyn Engine,
        log: LogId,
        retention: &Retention,
        history: &mut StartOffsetHistory,
    ) -> Option<Self> {
        let bounds = engine.bounds(log).filter(|bounds| bounds.pinned_bytes > 0)?;
        let Bounds { first, pinned_bytes, .. } = bounds;
        let now_ms = engine.clock_ms();
        let age_ms = retention.max_pinned_age_ms.unwrap_or(DEFAULT_MAX_PINNED_AGE_MS);
        let mut aged = history.record(now_ms, first, age_ms);
        // What was appended so long ago was out of sight that long, also before this start.
        if let Some(max_age) = max_age(retention) {
            let oldest = now_ms.saturating_sub_unsigned(max_age.saturating_add(age_ms));
            aged = aged.max(engine.appended_since(log, oldest).unwrap_or(0).min(first));
        }
        let tenth = retention.max_bytes.map(|bytes| bytes / 10);
        let max_bytes = retention.max_pinned_bytes.or(tenth).unwrap_or(DEFAULT_MAX_PINNED_BYTES);
        let record_bytes = bounds.bytes.checked_div(bounds.records).unwrap_or(RECORD_BYTES);
        Some(Self { first, aged, max_bytes, pinned_bytes, record_bytes })
    }

    /// Whether anything may have to go.
    fn is_due(self) -> bool {
        self.aged > 0 || self.pinned_bytes > self.max_bytes
    }

    /// Up to where a queue must let go that refers to so many bytes out of sight, from this record on.
    fn floor(self, lowest: u64, bytes: u64) -> Option<u64> {
        if bytes.min(self.pinned_bytes) > self.max_bytes {
            return Some(self.first);
        }
        (lowest < self.aged).then_some(self.aged)
    }
}

impl PinLimiter {
    /// Nothing of a log is held, or it is gone.
    pub(crate) fn forget_log(&mut self, log: LogId) {
        self.history.remove(&log);
        self.scanner.forget(log);
    }
}

impl BrokerState {
    /// Looks at what is held out of sight in the next logs, and makes holders let go of what is
    /// beyond their quotas.
    pub(crate) fn enforce_pin_limits(&mut self, cx: &RequestContext<'_>) {
        let limits = self.due_pin_limits(cx);
        if limits.is_empty() {
            return;
        }
        self.unpin_aged_for_sessions(cx, &limits);
        self.unpin_for_queues(cx, &limits);
        self.start_unpin_scan(cx, &limits);
    }

    fn due_pin_limits(&mut self, cx: &RequestContext<'_>) -> BTreeMap<LogId, PinLimit> {
        let engine = &*cx.shared.engine;
        let from = self.pins.last_stream.take();
        let mut upto = None;
        let mut limits = BTreeMap::new();
        let mut looked_at = 0;
        for stream in self.catalog.streams_after(from.as_deref()) {
            if looked_at >= LOGS_PER_TICK {
                break;
            }
            looked_at += 1;
            upto = Some(stream.name.clone());
            if stream.name == SPOOL {
                continue;
            }
            for log in stream.logs.iter().map(|log| LogId(*log)) {
                looked_at += 1;
                let history = self.pins.history.entry(log).or_default();
                match PinLimit::of(engine, log, &stream.retention, history) {
                    Some(limit) if limit.is_due() => {
                        limits.insert(log, limit);
                    }
                    Some(_) => {}
                    None => self.pins.forget_log(log),
                }
            }
        }
        if looked_at >= LOGS_PER_TICK {
            self.pins.last_stream = upto;
        }
        limits
    }

    /// Takes from sessions what was out of sight for too long.
    fn unpin_aged_for_sessions(
        &mut self,
        cx: &RequestContext<'_>,
        limits: &BTreeMap<LogId, PinLimit>,
    ) {
        if limits.values().all(|limit| limit.aged == 0) {
            return;
        }
        let processed = |log: &LogId| self.processed.get(log).copied().unwrap_or_default();
        let mut lagging: Vec<(u64, LogId, u64)> = Vec::new();
        for (id, session) in self.sessions.iter() {
            for (log, cursor) in session.cursors.iter() {
                let Some(limit) = limits.get(log) else { continue };
                if cursor.floor(processed(log)) < limit.aged {
                    lagging.push((id, *log, limit.aged));
                }
            }
        }
        for (id, log, upto) in lagging {
            if let Some((name, lost)) = self.unpin_for_session(id, log, upto) {
                self.count_dropped(cx, name, lost);
            }
        }
    }

    /// Takes from a session what it holds of a log below an offset; what it is called in the list of
    /// losses, and how many records it was not done with.
    fn unpin_for_session(&mut self, id: u64, log: LogId, upto: u64) -> Option<(String, u64)> {
        let processed = self.processed.get(&log).copied().unwrap_or_default();
        let session = self.sessions.get_mut(id)?;
        let lost = session.drop_pinned(log, upto, processed);
        let name = format!("session {}", session.name.escape_ascii());
        self.sessions.mark_dirty(id);
        Some((name, lost))
    }

    fn unpin_for_queues(&mut self, cx: &RequestContext<'_>, limits: &BTreeMap<LogId, PinLimit>) {
        let engine = &*cx.shared.engine;
        let from = self.pins.last_queue.take();
        let queues: Vec<(u64, Bytes)> = self
            .catalog
            .queues()
            .filter(|queue| is_durable(queue.log) && Some(&queue.declaration.name) > from.as_ref())
            .map(|queue| (queue.log, queue.declaration.name.clone()))
            .collect();
        let mut left = REFS_PER_TICK;
        for (id, name) in queues {
            if left == 0 {
                break;
            }
            let refs = engine.refs(LogId(id), 0, left);
            left -= refs.len();
            self.pins.last_queue = (left == 0).then(|| name.clone());
            let waiting = self.queues.get(id).map_or(0, Queue::len);
            let others = waiting.saturating_sub(refs.len()) as u64;
            let lagging = pinned_ranges(&refs, others, limits);
            let mut upto: BTreeMap<LogId, u64> = BTreeMap::new();
            for (log, (lowest, count)) in lagging {
                let Some(limit) = limits.get(&log) else { continue };
                if let Some(to) = limit.floor(lowest, count.saturating_mul(limit.record_bytes)) {
                    upto.insert(log, to);
                }
            }
            let is_lost =
                |log: LogId, offset: u64| upto.get(&log).is_some_and(|upto| offset < *upto);
            let queue_offsets: Vec<u64> = refs
                .iter()
                .filter(|reference| is_lost(reference.log, reference.offset))
                .map(|reference| reference.queue_offset)
                .collect();
            if queue_offsets.is_empty() {
                continue;
            }
            let lost = self.queues.drop_unpinned(id, &is_lost, &refs).max(queue_offsets.len());
            self.count_dropped(cx, format!("queue {}", name.escape_ascii()), lost as u64);
            let ops = vec![Op::Settle { queue: LogId(id), queue_offsets }];
            cx.shared.submit(ops, WriteMode::Async, cx.worker, |_| EventKind::Noop);
        }
    }

    /// Counts what a holder lost, and says so now and then.
    fn count_dropped(&mut self, cx: &RequestContext<'_>, holder: String, records: u64) {
        if records == 0 {
            return;
        }
        add(
            &cx.shared.counters.pinned_records_dropped,
            usize::try_from(records).unwrap_or(usize::MAX),
        );
        let dropped = &mut self.pins.dropped;
        let holder = if dropped.len() < NAMED_MAX || dropped.contains_key(&holder) {
            holder
        } else {
            "others".to_owned()
        };
        let lost = dropped.entry(holder.clone()).or_default();
        lost.records += records;
        lost.unlogged += records;
        let quiet = lost.logged_at.is_some_and(|told| cx.now.instant < told + LOG_INTERVAL);
        if !quiet {
            lost.logged_at = Some(cx.now.instant);
            let records = std::mem::take(&mut lost.unlogged);
            tracing::warn!(
                "{holder} lost {records} records that had gone out of sight: it held more of them, \
                 or for longer, than its stream's held_bytes and held_age let it"
            );
        }
    }

    /// Who lost most, at most so many.
    pub(crate) fn dropped_records(&self, limit: usize) -> Vec<DroppedRecords> {
        let mut all: Vec<DroppedRecords> = self
            .pins
            .dropped
            .iter()
            .map(|(holder, lost)| DroppedRecords {
                consumer: holder.clone(),
                records: lost.records,
            })
            .collect();
        all.sort_by_key(|loss| std::cmp::Reverse(loss.records));
        all.truncate(limit);
        all
    }
}

/// For each log what a queue refers to out of sight: the first record, and how many there are at most. Behind
/// these references come so many others.
fn pinned_ranges(
    refs: &[Reference],
    others: u64,
    limits: &BTreeMap<LogId, PinLimit>,
) -> BTreeMap<LogId, (u64, u64)> {
    let mut lagging = BTreeMap::new();
    for (index, Reference { log, offset, .. }) in refs.iter().enumerate() {
        if let Some(limit) = limits.get(log).filter(|limit| *offset < limit.first) {
            let (lowest, count) = lagging.entry(*log).or_insert((*offset, 0));
            *lowest = (*lowest).min(*offset);
            let is_last = index + 1 == refs.len();
            *count += 1 + if is_last { others.min(limit.first - 1 - offset) } else { 0 };
        }
    }
    lagging
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_went_out_of_sight_is_aged_only_after_its_time() {
        const AGE: u64 = 1_600;
        let mut history = StartOffsetHistory::default();
        for now_ms in (0..20_000_i64).step_by(37) {
            // At each moment the record of that number goes out of sight.
            let aged = history.record(now_ms, now_ms.unsigned_abs(), AGE);
            let newest = now_ms.unsigned_abs().saturating_sub(AGE);
            assert!(aged <= newest, "{aged} at {now_ms} is early");
            assert!(
                aged + 2 * AGE / HISTORY_SAMPLES + 2 * 37 >= newest,
                "{aged} at {now_ms} is late"
            );
            assert!(history.0.len() as u64 <= HISTORY_SAMPLES + 2);
        }
    }

    #[test]
    fn a_queue_lets_go_of_all_when_it_holds_too_many_bytes_and_of_the_aged_else() {
        let limit = PinLimit {
            first: 100,
            aged: 20,
            max_bytes: 1_000,
            pinned_bytes: 4_000,
            record_bytes: 40,
        };
        assert!(limit.is_due());
        assert_eq!(limit.floor(50, 2_000), Some(100));
        assert_eq!(limit.floor(50, 800), None);
        assert_eq!(limit.floor(0, 800), Some(20));
        let limit = PinLimit { pinned_bytes: 900, ..limit };
        assert_eq!(limit.floor(30, 2_000), None, "all hold less");
    }
}
