//! Sifting: of what went out of sight in a log, only records that durable sessions await stay.
//!
//! ```text
//!  lowest floor ------------- at ------------- upper: the first in sight
//!       | what is awaited      |  still all    |
//! ```
//!
//! A session holds its log from its floor on, whoever the records are for. Once about as much went out
//! of sight as one of them may hold, a pass reads that in small steps, and the engine lets go of what no
//! filter of a session matches that is behind. By the way it adds up what each of them awaits: one that
//! awaits more than its quota loses that, and the others lose nothing; unless all together await too much,
//! when those go first that await most.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use model::record::{DeliveryGuarantee, Exchange};
use model::subject::Subject;
use protocol::Message;
use storage::{LogId, Op, ReadLimits, StoredBatch, SubmitError, WriteMode, ranges};

use super::PinLimit;
use crate::completion::EventKind;
use crate::desk::BrokerHandle;
use crate::message::{matched_in, messages_of_batch};
use crate::sessions::SessionCursor;
use crate::state::BrokerState;
use crate::timers::TimerEvent;
use crate::turn::RequestContext;

/// Bytes that one step reads.
const STEP_BYTES: usize = 256 << 10;
/// What lies between two steps.
const STEP_INTERVAL: Duration = Duration::from_millis(5);
/// The same when much more waits to be looked at than starts a pass.
const SHORT_STEP_INTERVAL: Duration = Duration::from_millis(1);
/// Subjects that a pass remembers, and sessions that await records of them.
const REMEMBERED_MAX: usize = 1 << 20;
/// Sessions that one step compares with what is behind.
const STEP_SESSIONS: usize = 1 << 16;
/// What all sessions of a log may hold together, in quotas of one.
const TOTAL_LIMIT_FACTOR: u64 = 10;

/// The passes of all logs, one at a time.
#[derive(Debug, Default)]
pub(super) struct UnpinScanner {
    /// What the last pass over a log has found in this run of the server.
    results: BTreeMap<LogId, ScanResult>,
    /// The log that is being sifted, and up to where.
    running: Option<(LogId, u64)>,
    /// The pass, unless a step has it.
    scan: Option<Box<UnpinScan>>,
    /// Records that owners have yet to settle whose subscriptions have ended meanwhile.
    in_flight: BTreeSet<u64>,
    /// The log that was sifted last.
    last: Option<LogId>,
}

#[derive(Clone, Copy, Debug)]
struct ScanResult {
    upto: u64,
    needed_bytes: u64,
}

impl ScanResult {
    /// Bytes that went out of sight since, and how many are worth a pass.
    fn since(&self, limit: &PinLimit) -> (u64, u64) {
        let records = limit.first.saturating_sub(self.upto);
        let worth = limit.max_bytes.max(self.needed_bytes / 2);
        (records.saturating_mul(limit.record_bytes).min(limit.pinned_bytes), worth)
    }
}

impl UnpinScanner {
    fn is_due(&self, log: LogId, limit: &PinLimit) -> bool {
        match self.results.get(&log) {
            // Nobody knows what of it is awaited.
            None => limit.pinned_bytes > limit.max_bytes,
            Some(found) => {
                let (since, worth) = found.since(limit);
                since > worth
            }
        }
    }

    /// The next log in turn that is worth a pass.
    fn next<'a>(&self, limits: &'a BTreeMap<LogId, PinLimit>) -> Option<(LogId, &'a PinLimit)> {
        let due = |(log, limit): &(&LogId, &PinLimit)| self.is_due(**log, limit);
        let behind = limits.iter().filter(due).find(|(log, _)| Some(**log) > self.last);
        let next = behind.or_else(|| limits.iter().find(due));
        next.map(|(log, limit)| (*log, limit))
    }

    fn end(&mut self, log: LogId, found: Option<ScanResult>) {
        self.running = None;
        self.scan = None;
        self.in_flight.clear();
        self.last = Some(log);
        self.forget(log);
        self.results.extend(found.map(|found| (log, found)));
    }

    /// Nothing of a log is held, or it is gone.
    pub(super) fn forget(&mut self, log: LogId) {
        self.results.remove(&log);
    }
}

/// Records, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RecordTotals {
    records: u64,
    bytes: u64,
    /// The same, divided among those who await them; in parts of a byte.
    share: u64,
}

/// Parts of a byte: more than sessions await one record.
const PARTS: u64 = 1 << 20;

impl RecordTotals {
    /// Another record, which so many await.
    fn add(&mut self, bytes: u64, awaiting: usize) {
        self.records += 1;
        self.bytes += bytes;
        self.share += bytes * PARTS / awaiting.max(1) as u64;
    }

    fn since(self, before: Self) -> Self {
        Self {
            records: self.records - before.records,
            bytes: self.bytes - before.bytes,
            share: self.share - before.share,
        }
    }

    /// So many parts of so many.
    fn scaled(self, (some, all): (u64, u64)) -> Self {
        let part = |amount: u64| {
            let part = u128::from(amount) * u128::from(some) / u128::from(all.max(1));
            u64::try_from(part).unwrap_or(u64::MAX)
        };
        Self { records: part(self.records), bytes: part(self.bytes), share: part(self.share) }
    }
}

/// A pass over what a log holds out of sight.
#[derive(Debug)]
struct UnpinScan {
    log: LogId,
    /// The next record to look at.
    at: u64,
    upper: u64,
    /// When it began, since 1970.
    began_ms: i64,
    /// Bytes that one session may hold.
    max_bytes: u64,
    interval: Duration,
    /// Sessions with something to do below `upper`.
    positions: HashMap<u64, SessionPosition>,
    /// Records that these were given and have not settled, each with its session.
    open: BTreeSet<(u64, u64)>,
    matching: HashMap<(Exchange, Subject), MatchingSessions>,
    /// Audiences, and sessions in them.
    remembered: usize,
    /// Sessions that this step has looked at.
    looked_at: usize,
    needed_bytes: u64,
    /// What sessions await, as far as it was added up.
    needed: HashMap<u64, RecordTotals>,
    /// The same in the end, if that may be too much: the largest first.
    largest: Vec<(u64, RecordTotals)>,
}

/// Where a session stands.
#[derive(Clone, Copy, Debug)]
struct SessionPosition {
    floor: u64,
    /// The first record that it has yet to come to.
    ahead: u64,
}

/// Sessions with a filter that matches a subject.
#[derive(Debug, Default)]
struct MatchingSessions {
    sessions: Vec<PinnedBySession>,
    /// How many of them await the record that is looked at: the first ones.
    active: usize,
    /// What was awaited by any of them.
    sum: RecordTotals,
}

#[derive(Debug)]
struct PinnedBySession {
    from: u64,
    session: u64,
    /// What others had awaited until then.
    before: RecordTotals,
}

impl MatchingSessions {
    fn new(sessions: impl Iterator<Item = (u64, u64)>) -> Self {
        let awaiting =
            |(session, from)| PinnedBySession { from, session, before: RecordTotals::default() };
        let mut sessions: Vec<_> = sessions.map(awaiting).collect();
        sessions.sort_unstable_by_key(|session| session.from);
        Self { sessions, ..Self::default() }
    }

    /// Takes in the next record; whether anybody awaits it.
    fn add_record(&mut self, offset: u64, bytes: u64) -> bool {
        while let Some(next) = self.sessions.get_mut(self.active)
            && next.from <= offset
        {
            next.before = self.sum;
            self.active += 1;
        }
        if self.active > 0 {
            self.sum.add(bytes, self.active);
        }
        self.active > 0
    }

    /// What each session awaits of it.
    fn shares(&self) -> impl Iterator<Item = (u64, RecordTotals)> {
        self.sessions
            .iter()
            .take(self.active)
            .map(|PinnedBySession { session, before, .. }| (*session, self.sum.since(*before)))
    }
}

impl UnpinScan {
    /// Looks at the next records; which of their offsets nobody awaits. `None` when the log cannot be
    /// read.
    fn step(&mut self, cx: &RequestContext<'_>) -> Option<Vec<Range<u64>>> {
        let limits = ReadLimits { max_bytes: STEP_BYTES, include_pinned: true };
        let batches = cx.shared.engine.read(self.log, self.at, limits).ok()?;
        let from = self.at;
        self.looked_at = 0;
        self.at = batches.last().map_or(self.upper, |batch| batch.last + 1).min(self.upper);
        let mut needed = Vec::new();
        for (offset, message, bytes) in batches.iter().flat_map(with_bytes) {
            if offset >= self.at || self.looked_at > STEP_SESSIONS {
                self.at = offset.min(self.at);
                break;
            }
            if offset >= from && self.is_needed(cx, (offset, bytes), &message) {
                needed.push(offset);
            }
        }
        if self.at == self.upper && self.needed_bytes > self.max_bytes {
            self.accumulate();
            self.largest = self.needed.drain().collect();
            self.largest.sort_unstable_by_key(|(_, needed)| Reverse(needed.bytes));
        }
        Some(ranges::gaps(&(from..self.at), &ranges::of(needed)))
    }

    fn is_needed(
        &mut self,
        cx: &RequestContext<'_>,
        (offset, bytes): (u64, u64),
        message: &Message,
    ) -> bool {
        let mut is_needed = false;
        let owners = self.open.range((offset, 0)..=(offset, u64::MAX));
        let count = owners.clone().count();
        for (_, session) in owners {
            self.needed.entry(*session).or_default().add(bytes, count);
            is_needed = true;
        }
        // Sessions pass by what was sent at most once, and what had expired unless it was begun: of what
        // comes exactly once only they know that.
        let record = &message.record;
        let is_passed = match record.guarantee {
            DeliveryGuarantee::AtMostOnce => true,
            DeliveryGuarantee::AtLeastOnce => record.is_expired(self.began_ms),
            DeliveryGuarantee::ExactlyOnce => false,
        };
        if !is_passed && let Some((exchange, subject)) = matched_in(message) {
            let key = (exchange, subject.clone());
            if !self.matching.contains_key(&key) {
                self.cache_matching_sessions(cx, &key);
            }
            let matching = self.matching.get_mut(&key);
            is_needed |= matching.is_some_and(|matching| matching.add_record(offset, bytes));
        }
        self.needed_bytes += if is_needed { bytes } else { 0 };
        is_needed
    }

    fn cache_matching_sessions(
        &mut self,
        cx: &RequestContext<'_>,
        (exchange, subject): &(Exchange, Subject),
    ) {
        if self.remembered > REMEMBERED_MAX {
            self.accumulate();
        }
        let sessions = cx
            .shared
            .router
            .read()
            .expect("no panic under this lock")
            .sessions_of(exchange, subject);
        self.looked_at += sessions.len();
        let ahead = |session: u64| Some((session, self.positions.get(&session)?.ahead));
        let matching = MatchingSessions::new(sessions.into_iter().filter_map(ahead));
        self.remembered += 1 + matching.sessions.len();
        self.matching.insert((exchange.clone(), subject.detached()), matching);
    }

    /// Adds up what sessions await of the subjects so far, and forgets these.
    fn accumulate(&mut self) {
        for (_, matching) in self.matching.drain() {
            for (session, share) in matching.shares() {
                let needed = self.needed.entry(session).or_default();
                needed.records += share.records;
                needed.bytes += share.bytes;
                needed.share += share.share;
            }
        }
        self.remembered = 0;
    }
}

/// The messages of a batch, each with its offset and what it takes of the batch.
fn with_bytes(stored: &StoredBatch) -> impl Iterator<Item = (u64, Arc<Message>, u64)> {
    let messages = messages_of_batch(stored, stored.base);
    let bytes = (stored.bytes.len() / messages.len().max(1)) as u64;
    messages.into_iter().map(move |(offset, message)| (offset, message, bytes))
}

impl BrokerState {
    /// Begins a pass where one is worth it, unless another is under way.
    pub(super) fn start_unpin_scan(
        &mut self,
        cx: &RequestContext<'_>,
        limits: &BTreeMap<LogId, PinLimit>,
    ) {
        let scanner = &self.pins.scanner;
        let next = scanner.running.is_none().then(|| scanner.next(limits)).flatten();
        let Some((log, limit)) = next else { return };
        // Who subscribes from now on awaits only what comes behind it.
        let upper = limit.first.min(self.handled(cx, log));
        let processed = self.processed.get(&log).copied().unwrap_or_default();
        let (mut positions, mut open) = (HashMap::new(), BTreeSet::new());
        for (id, session) in self.sessions.iter() {
            let Some(cursor) = session.cursors.get(&log) else { continue };
            let floor = cursor.floor(processed);
            if floor < upper {
                let (begun, ahead) = cursor.needed_ranges(processed);
                positions.insert(id, SessionPosition { floor, ahead });
                let begun = begun.into_iter().flatten().chain(cursor.open());
                open.extend(begun.filter(|offset| *offset < upper).map(|offset| (offset, id)));
            }
        }
        let scanner = &mut self.pins.scanner;
        let Some(at) = positions.values().map(|behind| behind.floor).min() else {
            // Only queues hold something.
            return scanner.end(log, Some(ScanResult { upto: upper, needed_bytes: 0 }));
        };
        let scan = UnpinScan {
            log,
            at,
            upper,
            began_ms: cx.now.unix_ms,
            max_bytes: limit.max_bytes,
            interval: if limit.pinned_bytes / 4 > limit.max_bytes {
                SHORT_STEP_INTERVAL
            } else {
                STEP_INTERVAL
            },
            positions,
            open,
            matching: HashMap::new(),
            remembered: 0,
            looked_at: 0,
            needed_bytes: 0,
            needed: HashMap::new(),
            largest: Vec::new(),
        };
        scanner.running = Some((log, upper));
        scanner.scan = Some(Box::new(scan));
        self.timer(cx, cx.now.instant, TimerEvent::UnpinScan);
    }

    /// The pass that is under way goes on after a rest, or is over.
    fn continue_unpin_scan(&mut self, cx: &RequestContext<'_>) {
        let scanner = &mut self.pins.scanner;
        match scanner.scan.take_if(|scan| scan.at >= scan.upper) {
            Some(scan) => self.finish_unpin_scan(cx, &scan),
            None => {
                let Some(rest) = scanner.scan.as_ref().map(|scan| scan.interval) else { return };
                self.timer(cx, cx.now.instant + rest, TimerEvent::UnpinScan);
            }
        }
    }

    fn finish_unpin_scan(&mut self, cx: &RequestContext<'_>, scan: &UnpinScan) {
        let (log, upper, limit) = (scan.log, scan.upper, scan.max_bytes);
        let most = limit.saturating_mul(TOTAL_LIMIT_FACTOR);
        let is_too_much = scan.needed_bytes > most;
        let over = |(_, needed): &&(u64, RecordTotals)| is_too_much || needed.bytes > limit;
        let mut left = Vec::new();
        for (session, needed) in scan.largest.iter().take_while(over) {
            // It may have read on since the pass began.
            let Some(floor) = self.session_floor(*session, log).filter(|floor| *floor < upper)
            else {
                continue;
            };
            let before = scan.positions.get(session).map_or(floor, |behind| behind.floor);
            left.push((*session, needed.scaled((upper - floor, upper - before))));
        }
        left.sort_unstable_by_key(|(_, needed)| Reverse(needed.bytes));
        let together: u64 = left.iter().map(|(_, needed)| needed.share).sum();
        let mut excess = together.saturating_sub(most.saturating_mul(PARTS));
        let mut found = Some(ScanResult { upto: upper, needed_bytes: scan.needed_bytes });
        for (session, needed) in left {
            if needed.bytes <= limit && excess == 0 {
                break;
            }
            excess = excess.saturating_sub(needed.share);
            if let Some((name, lost)) = self.unpin_for_session(session, log, upper) {
                self.count_dropped(cx, name, lost.min(needed.records));
                // What only this one awaited is found by another pass.
                found = None;
            }
        }
        if found.is_none() {
            self.flush_soon(cx);
        }
        self.pins.scanner.end(log, found);
    }

    /// The first record that a session holds of a log.
    fn session_floor(&self, session: u64, log: LogId) -> Option<u64> {
        let processed = self.processed.get(&log).copied().unwrap_or_default();
        Some(self.sessions.get(session)?.cursors.get(&log)?.floor(processed))
    }

    /// A subscription of a session ends: what its owner was handed of it is completed all the same.
    pub(crate) fn keep_in_flight_pinned(&mut self, session: u64) {
        let scanner = &mut self.pins.scanner;
        let Some((log, upper)) = scanner.running else { return };
        let cursor = self.sessions.get(session).and_then(|session| session.cursors.get(&log));
        let open = cursor.into_iter().flat_map(SessionCursor::open);
        scanner.in_flight.extend(open.filter(|offset| *offset < upper));
    }
}

impl BrokerHandle {
    /// One step of the pass that is under way.
    pub(crate) fn unpin_scan_step(&self, cx: &RequestContext<'_>) {
        let Some(mut scan) = self.broker.lock().pins.scanner.scan.take() else { return };
        let from = scan.at;
        let unmatched = scan.step(cx);
        let mut state = self.broker.lock();
        let scanner = &mut state.pins.scanner;
        let Some(unmatched) = unmatched else {
            // The log is gone, or is looked at again when as much more has gone out of sight.
            let found = ScanResult { upto: scan.upper, needed_bytes: scan.needed_bytes };
            let is_there = cx.shared.engine.bounds(scan.log).is_some();
            return scanner.end(scan.log, is_there.then_some(found));
        };
        let begun = ranges::of(scanner.in_flight.range(from..scan.at).copied());
        let unpinned = ranges::subtract(&unmatched, &begun);
        let log = scan.log;
        scanner.scan = Some(scan);
        if unpinned.is_empty() {
            return state.continue_unpin_scan(cx);
        }
        drop(state);
        let ops = vec![Op::Unpin { log, ranges: unpinned }];
        cx.shared.submit(ops, WriteMode::Async, cx.worker, move |result| EventKind::Unpinned {
            log,
            // What there was no room for is found by the next pass.
            resume: matches!(result, Ok(_) | Err(SubmitError::Busy)),
        });
    }

    /// What a step has found was written, or not.
    pub(crate) fn on_unpinned(&self, cx: &RequestContext<'_>, log: LogId, resume: bool) {
        let mut state = self.broker.lock();
        if resume {
            state.continue_unpin_scan(cx);
        } else {
            state.pins.scanner.end(log, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_awaits_what_comes_from_its_floor_on() {
        let mut matching = MatchingSessions::new([(7, 30), (8, 10), (9, 90)].into_iter());
        let needed: Vec<_> = (0..6).map(|n| matching.add_record(n * 10, 100)).collect();
        assert_eq!(needed, [false, true, true, true, true, true]);
        let of =
            |records, share| RecordTotals { records, bytes: records * 100, share: share * PARTS };
        assert_eq!(matching.shares().collect::<Vec<_>>(), [(8, of(5, 350)), (7, of(3, 150))]);
    }

    #[test]
    fn a_pass_comes_when_it_is_worth_it_and_each_log_has_its_turn() {
        let limit = PinLimit {
            first: 100,
            aged: 0,
            max_bytes: 1_000,
            pinned_bytes: 4_000,
            record_bytes: 50,
        };
        let limits = BTreeMap::from([(LogId(1), limit), (LogId(2), limit)]);
        let mut scanner = UnpinScanner::default();
        let next = |scanner: &UnpinScanner| scanner.next(&limits).map(|(log, _)| log.0);
        assert_eq!(next(&scanner), Some(1));
        scanner.end(LogId(1), None);
        assert_eq!(next(&scanner), Some(2));
        scanner.end(LogId(2), None);
        assert_eq!(next(&scanner), Some(1));
        let found = ScanResult { upto: 80, needed_bytes: 0 };
        scanner.end(LogId(1), Some(found));
        scanner.end(LogId(2), Some(found));
        assert_eq!(next(&scanner), None, "1,000 bytes more");
        scanner.end(LogId(2), Some(ScanResult { upto: 79, ..found }));
        assert_eq!(next(&scanner), Some(2));
        scanner.end(LogId(2), Some(ScanResult { upto: 79, needed_bytes: 3_000 }));
        assert_eq!(next(&scanner), None, "most of what it would read is awaited");
    }
}
