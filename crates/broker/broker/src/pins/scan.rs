//! The unpin scan: releases the expired records of a log that no durable session needs.
//!
//! ```text
//!  lowest ack floor ------ next_offset -------- upper: the start offset
//!       | only needed records   |  not yet scanned  |
//! ```
//!
//! A session's cursor pins its log from the ack floor on, including records for other subscribers.
//! When enough records have expired, a scan reads them in small steps and unpins those that match
//! no filter of a lagging session.
//!
//! The scan also adds up the bytes that each session needs. If the stream has a pinned byte limit,
//! a session over the limit loses its records without affecting the others. If all sessions
//! together pin too much, the largest lose theirs first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use broker_api::Message;
use hashbrown::HashMap;
use model::record::{DeliveryGuarantee, Exchange};
use model::subject::Subject;
use storage::batch::BatchHeader;
use storage::{
    Engine, LogId, Op, ReadError, ReadLimits, StoredBatch, SubmitError, WriteMode, ranges,
};

use super::session_limits::MeasuredBacklog;
use super::{PinEvent, PinLimit, PinLimiter, PinTimer, STREAM_LIMIT_EXCEEDED};
use crate::context::batch_cache::{BatchCache, StepLimits};
use crate::context::ids::SessionId;
use crate::context::message::matched_in;
use crate::context::timers::Timers;
use crate::context::{Context, EventContext};
use crate::drops::{DropKind, DropLocation, count_drops};
use crate::routing::inverse_transform::{InverseTransform, as_published};
use crate::routing::shared_router::SharedRouter;
use crate::sessions::Sessions;
use crate::sessions::cursor::SessionCursor;
use crate::streams::commits::CommitOffsets;

/// Bytes read per step.
pub(crate) const STEP_BYTES: usize = 256 << 10;
/// Limits of the records that one step decodes, because one batch can be much larger than a step.
const DECODE_LIMITS: StepLimits = StepLimits { records: 8_192, bytes: 8 * STEP_BYTES };
/// Pause between two steps.
const STEP_INTERVAL: Duration = Duration::from_millis(5);
/// Pause between two steps when the backlog is much larger than the scan threshold.
const SHORT_STEP_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum number of subjects plus matching sessions that a scan caches.
const CACHED_ENTRIES_MAX: usize = 1 << 20;
/// Maximum number of sessions that one step looks up.
const STEP_SESSIONS: usize = 1 << 16;
/// The limit for all sessions of a log together, as a multiple of the per-session limit.
const TOTAL_LIMIT_FACTOR: u64 = 10;
/// The number of parts in which a scan measures the backlogs.
const BACKLOG_PARTS: u64 = 8;
/// Maximum number of backlogs that the result of a scan keeps.
const BACKLOGS_MAX: usize = 1_024;
/// The start of a scan visits all sessions, so it pauses for a millisecond per this many.
const SESSIONS_PER_PAUSE_MS: u64 = 500;
/// Fixed-point units per byte. This exceeds the number of sessions that need one record.
const SHARE_SCALE: u64 = 1 << 20;

/// The unpin scans of all logs. One scan is active at a time.
#[derive(Debug, Default)]
pub(super) struct UnpinScanner {
    /// The result of the last scan of each log since the server started.
    results: BTreeMap<LogId, ScanResult>,
    /// The log being scanned, and the offset at which the scan ends.
    running: Option<(LogId, u64)>,
    /// The active scan, except while a step executes.
    scan: Option<Box<UnpinScan>>,
    /// Unacknowledged offsets of subscriptions that ended during the scan. They stay pinned.
    in_flight: BTreeSet<u64>,
    /// The log that was scanned last.
    last: Option<LogId>,
}

impl UnpinScanner {
    fn is_due(&self, log: LogId, limit: &PinLimit) -> bool {
        match self.results.get(&log) {
            // The log has not been scanned, so any of its pinned records may be unneeded.
            None => limit.pinned_bytes > limit.scan_bytes || limit.scan_below > 0,
            Some(result) => {
                let (expired_bytes, threshold) = result.since(limit);
                expired_bytes > threshold || limit.scan_below > result.upto
            }
        }
    }

    /// Returns the bytes that sessions needed at the last scan of a log.
    pub(super) fn needed_bytes(&self, log: LogId) -> u64 {
        self.results.get(&log).map_or(0, |found| found.needed_bytes)
    }

    /// Returns the next log, in round-robin order, that is due for a scan.
    fn next<'a>(&self, limits: &'a BTreeMap<LogId, PinLimit>) -> Option<(LogId, &'a PinLimit)> {
        let due = |(log, limit): &(&LogId, &PinLimit)| self.is_due(**log, limit);
        let later = limits.iter().filter(due).find(|(log, _)| Some(**log) > self.last);
        let next = later.or_else(|| limits.iter().find(due));
        next.map(|(log, limit)| (*log, limit))
    }

    /// Ends the active scan. Without a result, the log counts as not scanned.
    fn end(&mut self, log: LogId, result: Option<ScanResult>) {
        self.running = None;
        self.scan = None;
        self.in_flight.clear();
        self.last = Some(log);
        self.forget(log);
        if let Some(result) = result {
            self.results.insert(log, result);
        }
    }

    /// Iterates over the largest backlogs of each log.
    pub(super) fn backlogs(&self) -> impl Iterator<Item = (LogId, &MeasuredBacklog)> {
        self.results.iter().flat_map(|(log, found)| found.largest.iter().map(|one| (*log, one)))
    }

    /// Returns the sessions of those backlogs, with their totals over all logs.
    pub(super) fn largest_sessions(&self) -> BTreeMap<SessionId, RecordTotals> {
        let mut sessions: BTreeMap<SessionId, RecordTotals> = BTreeMap::new();
        for (_, MeasuredBacklog { session, total: needed, .. }) in self.backlogs() {
            let sum = sessions.entry(*session).or_default();
            sum.records += needed.records;
            sum.bytes += needed.bytes;
        }
        sessions
    }

    /// Forgets a log that has no pinned records or was deleted.
    pub(super) fn forget(&mut self, log: LogId) {
        self.results.remove(&log);
    }
}

#[derive(Clone, Debug)]
struct ScanResult {
    upto: u64,
    needed_bytes: u64,
    /// The sessions that needed the most bytes.
    largest: Vec<MeasuredBacklog>,
}

impl ScanResult {
    /// Returns the bytes that have expired since the last scan, and the threshold for a new scan.
    fn since(&self, limit: &PinLimit) -> (u64, u64) {
        let records = limit.first.saturating_sub(self.upto);
        let worth = limit.scan_bytes.max(self.needed_bytes / if limit.is_urgent { 16 } else { 2 });
        (records.saturating_mul(limit.record_bytes).min(limit.pinned_bytes), worth)
    }
}

/// A number of records and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RecordTotals {
    pub(super) records: u64,
    pub(super) bytes: u64,
    /// The size with each record divided among the sessions that need it, in fixed-point units.
    share: u64,
}

impl RecordTotals {
    /// Adds a record that the given number of sessions need.
    fn add(&mut self, bytes: u64, awaiting: usize) {
        self.records += 1;
        self.bytes += bytes;
        self.share = self.share.saturating_add(bytes * SHARE_SCALE / awaiting.max(1) as u64);
    }

    fn since(self, before: Self) -> Self {
        Self {
            records: self.records - before.records,
            bytes: self.bytes - before.bytes,
            share: self.share - before.share,
        }
    }

    /// Scales the totals by the fraction `some / all`.
    fn scaled(self, some: u64, all: u64) -> Self {
        let part = |amount: u64| {
            let part = u128::from(amount) * u128::from(some) / u128::from(all.max(1));
            u64::try_from(part).unwrap_or(u64::MAX)
        };
        Self { records: part(self.records), bytes: part(self.bytes), share: part(self.share) }
    }
}

/// One scan over the pinned records of a log.
#[derive(Debug)]
pub(crate) struct UnpinScan {
    log: LogId,
    /// The offset of the next record to examine.
    next_offset: u64,
    upper: u64,
    /// The start time of the scan, in Unix milliseconds.
    began_ms: i64,
    /// Maximum pinned bytes per session.
    max_bytes: u64,
    interval: Duration,
    /// The sessions whose ack floor is below `upper`.
    positions: HashMap<SessionId, SessionPosition>,
    /// The unacknowledged deliveries of those sessions, as offset and session id.
    unacked_deliveries: BTreeSet<(u64, SessionId)>,
    matching: HashMap<(Exchange, Subject), MatchingSessions>,
    inverse_transform: Option<InverseTransform>,
    /// The number of cached subjects plus their sessions.
    cached_entries: usize,
    /// The number of sessions that this step has looked up.
    session_lookups: usize,
    /// The number of deliveries that this step has given up, because their messages have expired.
    expired: usize,
    needed_bytes: u64,
    /// The totals per session so far.
    needed: HashMap<SessionId, RecordTotals>,
    /// The totals per session at the end of each part, with the offset there.
    marks: HashMap<SessionId, Vec<(u64, RecordTotals)>>,
    /// The offsets of the current part.
    part: Range<u64>,
    /// The final totals per session, largest first.
    largest: Vec<(SessionId, RecordTotals)>,
}

impl UnpinScan {
    /// Prepares a scan up to `upper`. Returns `None` if no session's ack floor is below it.
    fn new(
        log: LogId,
        upper: u64,
        limit: PinLimit,
        commits: &CommitOffsets,
        sessions: &Sessions,
        began_ms: i64,
    ) -> Option<Self> {
        // For each session below `upper`, collect its position and its unacknowledged deliveries.
        let processed = commits.get(log);
        let mut positions = HashMap::new();
        let mut unacked_deliveries = BTreeSet::new();
        sessions.for_each_cursor(|id, cursor_log, cursor| {
            if cursor_log != log {
                return;
            }
            let floor = cursor.floor(processed);
            if floor < upper {
                let (passed_unacked, first_unread) = cursor.needed_ranges(processed);
                positions.insert(id, SessionPosition { floor, first_unread });
                // `open` has the offsets that are in flight, buffered or awaiting redelivery.
                let unacked = passed_unacked.into_iter().flatten().chain(cursor.open());
                unacked_deliveries
                    .extend(unacked.filter(|offset| *offset < upper).map(|offset| (offset, id)));
            }
        });

        let start = positions.values().map(|position| position.floor).min()?;
        // Pause less between steps if the log pins several times the bytes that start a scan.
        let is_far_behind = limit.pinned_bytes / 4 > limit.scan_bytes;
        Some(Self {
            log,
            next_offset: start,
            upper,
            began_ms,
            max_bytes: limit.max_bytes,
            interval: if is_far_behind { SHORT_STEP_INTERVAL } else { STEP_INTERVAL },
            positions,
            unacked_deliveries,
            matching: HashMap::new(),
            inverse_transform: None,
            cached_entries: 0,
            session_lookups: 0,
            expired: 0,
            needed_bytes: 0,
            needed: HashMap::new(),
            marks: HashMap::new(),
            part: start..start + (upper - start).div_ceil(BACKLOG_PARTS),
            largest: Vec::new(),
        })
    }

    /// Examines the next records and returns the offset ranges that no session needs. A step that
    /// fails can be repeated.
    fn step(
        &mut self,
        engine: &dyn Engine,
        cache: &BatchCache,
        router: &SharedRouter,
    ) -> Result<Vec<Range<u64>>, ReadError> {
        let limits = ReadLimits { max_bytes: STEP_BYTES, include_pinned: true };
        let batches = engine.read(self.log, self.next_offset, limits)?;
        let from = self.next_offset;
        let decoded = cache.decode(&batches, from, DECODE_LIMITS);
        self.session_lookups = 0;
        self.expired = 0;

        let mut step_end = decoded.next.unwrap_or(self.upper).min(self.upper);
        let mut needed_offsets = Vec::new();
        for (offset, message) in decoded.messages {
            // A step that has looked up too many sessions leaves its other records to the next.
            if self.session_lookups > STEP_SESSIONS {
                step_end = step_end.min(offset);
            }
            if offset >= step_end {
                break;
            }

            // Close the current part of the scanned range. Backlogs are measured per part, so that
            // a session over its limit can lose its oldest parts and keep the rest.
            if offset >= self.part.end {
                self.end_part(offset);
            }

            let bytes = record_bytes(&batches, offset);
            let is_needed = self.count_under_either_subject(router, offset, bytes, &message);
            if is_needed {
                needed_offsets.push(offset);
            }
        }

        self.next_offset = step_end;
        if step_end == self.upper {
            self.rank_sessions();
        }
        Ok(ranges::gaps(&(from..step_end), &ranges::of(needed_offsets)))
    }

    /// Like [`Self::count_if_needed`], but if the stream transforms subjects, it tries the
    /// published subject before the stored one. A session can subscribe to either.
    #[inline]
    fn count_under_either_subject(
        &mut self,
        router: &SharedRouter,
        offset: u64,
        bytes: u64,
        stored: &Message,
    ) -> bool {
        if self.inverse_transform.is_some()
            && let Some(published) = as_published(stored)
        {
            let is_needed = self.count_if_needed(router, offset, bytes, &published);
            if is_needed {
                return true;
            }
        }
        self.count_if_needed(router, offset, bytes, stored)
    }

    /// Ends the measurement after the last step, and sorts the sessions by the bytes that they
    /// need.
    fn rank_sessions(&mut self) {
        self.end_part(self.upper);
        self.largest = self.needed.drain().collect();
        self.largest.sort_unstable_by_key(|(id, needed)| (Reverse(needed.bytes), *id));
    }

    /// Returns `true` if a session needs a record, and adds the record to the totals in that case.
    fn count_if_needed(
        &mut self,
        router: &SharedRouter,
        offset: u64,
        bytes: u64,
        message: &Message,
    ) -> bool {
        let is_unacked = self.count_for_unacked(offset, bytes);
        let is_unread = self.count_for_unread(router, offset, bytes, message, is_unacked);
        let is_needed = is_unacked || is_unread;
        if is_needed {
            self.needed_bytes += bytes;
        }
        is_needed
    }

    /// Counts a record for the sessions that have received it but not acknowledged it. Returns
    /// `true` if there are any.
    fn count_for_unacked(&mut self, offset: u64, bytes: u64) -> bool {
        let owners =
            self.unacked_deliveries.range((offset, SessionId(0))..=(offset, SessionId(u64::MAX)));
        let count = owners.clone().count();
        for (_, session) in owners {
            self.needed.entry(*session).or_default().add(bytes, count);
        }
        count > 0
    }

    /// Counts a record for the sessions that have yet to read it and would deliver it. Returns
    /// `true` if there are any.
    fn count_for_unread(
        &mut self,
        router: &SharedRouter,
        offset: u64,
        bytes: u64,
        message: &Message,
        is_unacked: bool,
    ) -> bool {
        // Sessions skip the at-most-once messages in a log.
        let record = &message.record;
        if record.guarantee == DeliveryGuarantee::AtMostOnce {
            return false;
        }
        let Some((exchange, subject)) = matched_in(message) else { return false };

        let key = (exchange, subject.clone());
        if !self.matching.contains_key(&key) {
            self.cache_matching_sessions(router, &key);
        }
        let Some(matching) = self.matching.get_mut(&key) else { return false };

        // Keep an exactly-once message even if it has expired, because only the protocol session
        // knows whether its delivery has started.
        let is_expired =
            record.guarantee == DeliveryGuarantee::AtLeastOnce && record.is_expired(self.began_ms);
        if !is_expired {
            return matching.add_record(offset, bytes);
        }

        // The message's own TTL has passed. Count one drop for each session that has yet to read
        // it, unless an unacknowledged delivery keeps the record in the log.
        if !is_unacked {
            let unread_by = matching.sessions.partition_point(|session| session.from <= offset);
            self.expired += unread_by;
        }
        false
    }

    fn cache_matching_sessions(
        &mut self,
        router: &SharedRouter,
        (exchange, subject): &(Exchange, Subject),
    ) {
        if self.cached_entries > CACHED_ENTRIES_MAX {
            self.accumulate();
        }
        let sessions = router.read().sessions_of(exchange, subject);
        self.session_lookups += sessions.len();
        let first_unread =
            |session: SessionId| Some((session, self.positions.get(&session)?.first_unread));
        let matching = MatchingSessions::new(sessions.into_iter().filter_map(first_unread));
        self.cached_entries += 1 + matching.sessions.len();
        self.matching.insert((exchange.clone(), subject.detached()), matching);
    }

    /// Adds the per-subject totals to the per-session totals and clears the subject cache.
    fn accumulate(&mut self) {
        for (_, matching) in self.matching.drain() {
            for (session, share) in matching.shares() {
                let needed = self.needed.entry(session).or_default();
                needed.records += share.records;
                needed.bytes += share.bytes;
                needed.share = needed.share.saturating_add(share.share);
            }
        }
        self.cached_entries = 0;
    }

    /// Notes the totals of the sessions below an offset, and begins the next part there.
    fn end_part(&mut self, offset: u64) {
        self.accumulate();
        for (session, totals) in &self.needed {
            let marks = self.marks.entry(*session).or_default();
            if marks.last().is_none_or(|(_, before)| before != totals) {
                marks.push((offset, *totals));
            }
        }
        self.part = offset..offset + (self.part.end - self.part.start);
    }

    fn result(&self) -> ScanResult {
        let measured = |&(session, total): &(SessionId, RecordTotals)| {
            let mut marks = vec![(self.positions.get(&session)?.floor, RecordTotals::default())];
            marks.extend(self.marks.get(&session)?);
            Some(MeasuredBacklog { session, total, marks })
        };
        let largest = self.largest.iter().take(BACKLOGS_MAX).filter_map(measured).collect();
        ScanResult { upto: self.upper, needed_bytes: self.needed_bytes, largest }
    }

    /// Runs one step. This reads the log, so the caller must not hold the state lock.
    pub(crate) fn advance(
        &mut self,
        engine: &dyn Engine,
        cache: &BatchCache,
        router: &SharedRouter,
    ) -> ScanStep {
        let from = self.next_offset;
        ScanStep { from, unmatched: self.step(engine, cache, router) }
    }
}

/// The position of a lagging session.
#[derive(Clone, Copy, Debug)]
struct SessionPosition {
    floor: u64,
    /// The first offset that the session has not read.
    first_unread: u64,
}

/// The sessions that have a filter matching one subject.
#[derive(Debug, Default)]
struct MatchingSessions {
    sessions: Vec<PinnedBySession>,
    /// The number of leading sessions whose position the scan has reached.
    active: usize,
    /// The totals of the records that at least one of the sessions needs.
    sum: RecordTotals,
}

impl MatchingSessions {
    fn new(sessions: impl Iterator<Item = (SessionId, u64)>) -> Self {
        let awaiting =
            |(session, from)| PinnedBySession { from, session, before: RecordTotals::default() };
        let mut sessions: Vec<_> = sessions.map(awaiting).collect();
        sessions.sort_unstable_by_key(|session| session.from);
        Self { sessions, ..Self::default() }
    }

    /// Counts the next record. Returns `true` if at least one session needs it.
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

    /// Returns each session's totals for this subject.
    fn shares(&self) -> impl Iterator<Item = (SessionId, RecordTotals)> {
        self.sessions
            .iter()
            .take(self.active)
            .map(|PinnedBySession { session, before, .. }| (*session, self.sum.since(*before)))
    }
}

#[derive(Debug)]
struct PinnedBySession {
    from: u64,
    session: SessionId,
    /// The value of the running totals when the scan reached this session's position.
    before: RecordTotals,
}

/// The result of one step of a scan.
#[derive(Debug)]
pub(crate) struct ScanStep {
    /// The first offset that the step examined.
    from: u64,
    /// Offsets that no session needs.
    unmatched: Result<Vec<Range<u64>>, ReadError>,
}

impl ScanStep {
    /// Returns `true` if the step must be repeated in a load.
    pub(crate) fn needs_load(&self) -> bool {
        self.unmatched == Err(ReadError::NotResident)
    }
}

impl PinLimiter {
    /// Applies the limits for sessions and starts a scan on the next log that is due. It does
    /// nothing while a scan is active.
    pub(super) fn start_scan(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<PinTimer>>,
        commits: &CommitOffsets,
        sessions: &mut Sessions,
    ) {
        if self.scanner.running.is_some() {
            return;
        }
        self.apply_session_limits(cx, timers, commits, sessions);

        let Some((log, &limit)) = self.scanner.next(&self.unscanned) else { return };
        self.unscanned.remove(&log);

        // Scan only records that have expired and whose commit events the broker has handled. A
        // subscription that is created during the scan needs none of them, so it can be ignored.
        let upper = limit.first.min(commits.handled(cx.engine(), log));
        let Some(scan) = UnpinScan::new(log, upper, limit, commits, sessions, cx.now().unix_ms)
        else {
            // No session needs a record below `upper`, so finish at once with an empty result.
            let result = ScanResult { upto: upper, needed_bytes: 0, largest: Vec::new() };
            self.scanner.end(log, Some(result));
            return;
        };

        self.scanner.running = Some((log, upper));
        self.scanner.scan = Some(Box::new(scan));
        // Preparing the scan has visited every session, so pause in proportion to their number.
        let pause = Duration::from_millis(sessions.len() as u64 / SESSIONS_PER_PAUSE_MS);
        timers.schedule(cx, cx.now().instant + pause, PinTimer);
    }

    /// Schedules the next step of the active scan, or finishes the scan.
    fn continue_scan(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<PinTimer>>,
        commits: &CommitOffsets,
        sessions: &mut Sessions,
    ) {
        let scanner = &mut self.scanner;
        match scanner.scan.take_if(|scan| scan.next_offset >= scan.upper) {
            Some(scan) => self.finish_scan(cx, timers, commits, sessions, &scan),
            None => {
                let Some(scan) = &scanner.scan else {
                    debug_assert!(false, "a step returns the scan before it continues");
                    return;
                };
                timers.schedule(cx, cx.now().instant + scan.interval, PinTimer);
            }
        }
    }

    /// Returns the sessions that can lose their records after a scan, largest first: those over
    /// the limit for one session, or all of them if the total exceeds `total_max` bytes.
    fn drop_candidates(
        commits: &CommitOffsets,
        sessions: &Sessions,
        scan: &UnpinScan,
        total_max: u64,
    ) -> Vec<(SessionId, RecordTotals)> {
        let UnpinScan { log, upper, max_bytes: session_max, .. } = *scan;

        let mut candidates = Vec::new();
        for (session, needed) in &scan.largest {
            if needed.bytes <= session_max && scan.needed_bytes <= total_max {
                break;
            }
            // The session may have advanced since the scan started, so its totals are scaled down.
            if let Some(floor) = session_floor(sessions, commits, *session, log)
                && floor < upper
            {
                let old_floor =
                    scan.positions.get(session).map_or(floor, |position| position.floor);
                candidates.push((*session, needed.scaled(upper - floor, upper - old_floor)));
            }
        }
        candidates.sort_unstable_by_key(|(_, needed)| Reverse(needed.bytes));
        candidates
    }

    /// Drops the records of the sessions that exceed the stream's limit, and starts the next scan.
    fn finish_scan(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<PinTimer>>,
        commits: &CommitOffsets,
        sessions: &mut Sessions,
        scan: &UnpinScan,
    ) {
        // Two limits apply: one for each session, and a multiple of it for all sessions together.
        let UnpinScan { log, upper, max_bytes: session_max, .. } = *scan;
        let total_max = session_max.saturating_mul(TOTAL_LIMIT_FACTOR);
        let candidates = Self::drop_candidates(commits, sessions, scan, total_max);

        // The largest sessions lose their records until both limits hold. A record's size is
        // divided into shares among the sessions that need it, so the total counts it once. Shares
        // and `total_excess` are in units of `1 / SHARE_SCALE` bytes.
        let total_share: u64 = candidates.iter().map(|(_, needed)| needed.share).sum();
        let mut total_excess = total_share.saturating_sub(total_max.saturating_mul(SHARE_SCALE));
        let mut has_dropped = false;
        for (session, needed) in candidates {
            if needed.bytes <= session_max && total_excess == 0 {
                break;
            }
            total_excess = total_excess.saturating_sub(needed.share);
            if let Some((holder, lost)) =
                self.unpin_for_session(cx, commits, sessions, session, log, upper)
            {
                self.count_dropped(cx, holder, lost.min(needed.records), STREAM_LIMIT_EXCEEDED);
                has_dropped = true;
            }
        }

        if has_dropped {
            // Keep no result, so that another scan runs. It unpins the records that were needed
            // only by the sessions that have just lost them.
            timers.flush_soon(cx);
            self.scanner.end(log, None);
        } else {
            self.scanner.end(log, Some(scan.result()));
        }
        self.start_scan(cx, timers, commits, sessions);
    }

    /// Keeps a session's unacknowledged records pinned when one of its subscriptions ends during a
    /// scan, because their deliveries must still complete.
    pub(crate) fn keep_in_flight_pinned(&mut self, sessions: &Sessions, session: SessionId) {
        let scanner = &mut self.scanner;
        let Some((log, upper)) = scanner.running else { return };
        let cursor = sessions.get(session).and_then(|session| session.cursors.get(&log));
        let unacked_deliveries = cursor.into_iter().flat_map(SessionCursor::open);
        scanner.in_flight.extend(unacked_deliveries.filter(|offset| *offset < upper));
    }

    /// Takes the running scan, so that its next step can run without the state lock.
    pub(crate) fn take_scan(&mut self, catalog: &catalog::Catalog) -> Option<Box<UnpinScan>> {
        let mut scan = self.scanner.scan.take()?;
        scan.inverse_transform = InverseTransform::of(catalog, scan.log);
        Some(scan)
    }

    /// Takes a scan back after a step, and unpins the records that the step found to be unneeded.
    fn end_scan_step(
        &mut self,
        cx: &impl EventContext<PinEvent>,
        timers: &mut Timers<impl From<PinTimer>>,
        commits: &CommitOffsets,
        sessions: &mut Sessions,
        scan: Box<UnpinScan>,
        step: ScanStep,
    ) {
        let scanner = &mut self.scanner;
        let log = scan.log;
        let Ok(unmatched) = step.unmatched else {
            // The read has failed, so end the scan. If the log still exists, keep the result, which
            // delays the next attempt until enough further records have expired.
            let result = if cx.engine().bounds(log).is_some() { Some(scan.result()) } else { None };
            scanner.end(log, result);
            return;
        };

        // Keep the unacknowledged records of subscriptions that have ended during the scan.
        let in_flight = ranges::of(scanner.in_flight.range(step.from..scan.next_offset).copied());
        let unpinned = ranges::subtract(&unmatched, &in_flight);
        let location = DropLocation::OfflineSessions(log);
        count_drops(cx, DropKind::SessionExpired, scan.expired, location, "it has expired");
        scanner.scan = Some(scan);

        if unpinned.is_empty() {
            self.continue_scan(cx, timers, commits, sessions);
            return;
        }
        let ops = vec![Op::Unpin { log, ranges: unpinned }];
        cx.submit(ops, WriteMode::Async, cx.worker(), move |result| PinEvent::Unpinned {
            log,
            // Continue even if the engine was busy, because the next scan finds these records.
            resume: matches!(result, Ok(_) | Err(SubmitError::Busy)),
        });
    }

    /// Continues the scan after the read or the write of a step, or abandons it.
    pub(crate) fn on_event(
        &mut self,
        cx: &impl EventContext<PinEvent>,
        timers: &mut Timers<impl From<PinTimer>>,
        commits: &CommitOffsets,
        sessions: &mut Sessions,
        event: PinEvent,
    ) {
        match event {
            PinEvent::Scanned(scan, step) => {
                self.end_scan_step(cx, timers, commits, sessions, scan, step)
            }
            PinEvent::Unpinned { resume: true, .. } => {
                self.continue_scan(cx, timers, commits, sessions)
            }
            PinEvent::Unpinned { log, resume: false } => self.scanner.end(log, None),
        }
    }
}

/// Returns the size of the record at `offset` as an equal share of the size of its batch.
fn record_bytes(batches: &[StoredBatch], offset: u64) -> u64 {
    let stored = batches.get(batches.partition_point(|stored| stored.last < offset));
    stored.map_or(0, |stored| {
        let count = BatchHeader::decode(&stored.bytes).map_or(1, |header| header.count.max(1));
        stored.bytes.len() as u64 / u64::from(count)
    })
}

/// Returns a session's ack floor in a log.
pub(super) fn session_floor(
    sessions: &Sessions,
    commits: &CommitOffsets,
    session: SessionId,
    log: LogId,
) -> Option<u64> {
    let processed = commits.get(log);
    Some(sessions.get(session)?.cursors.get(&log)?.floor(processed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_is_charged_for_records_from_its_position_on() {
        let mut matching = MatchingSessions::new(
            [(7, 30), (8, 10), (9, 90)].map(|(id, from)| (SessionId(id), from)).into_iter(),
        );
        let needed: Vec<_> = (0..6).map(|n| matching.add_record(n * 10, 100)).collect();
        assert_eq!(needed, [false, true, true, true, true, true]);
        let totals = |records, share| RecordTotals {
            records,
            bytes: records * 100,
            share: share * SHARE_SCALE,
        };
        assert_eq!(
            matching.shares().collect::<Vec<_>>(),
            [(SessionId(8), totals(5, 350)), (SessionId(7), totals(3, 150))]
        );
    }

    #[test]
    fn unpin_scan_starts_at_threshold_and_rotates_logs() {
        let limit = PinLimit {
            first: 100,
            drop_below: 0,
            max_bytes: 1_000,
            scan_below: 0,
            scan_bytes: 1_000,
            pinned_bytes: 4_000,
            record_bytes: 50,
            is_urgent: false,
        };
        let limits = BTreeMap::from([(LogId(1), limit), (LogId(2), limit)]);
        let mut scanner = UnpinScanner::default();
        let next = |scanner: &UnpinScanner| scanner.next(&limits).map(|(log, _)| log.0);
        assert_eq!(next(&scanner), Some(1));
        scanner.end(LogId(1), None);
        assert_eq!(next(&scanner), Some(2));
        scanner.end(LogId(2), None);
        assert_eq!(next(&scanner), Some(1));
        let found = ScanResult { upto: 80, needed_bytes: 0, largest: Vec::new() };
        scanner.end(LogId(1), Some(found.clone()));
        scanner.end(LogId(2), Some(found.clone()));
        assert_eq!(next(&scanner), None, "only 1,000 more bytes have expired");
        scanner.end(LogId(2), Some(ScanResult { upto: 79, ..found }));
        assert_eq!(next(&scanner), Some(2));
        scanner
            .end(LogId(2), Some(ScanResult { upto: 79, needed_bytes: 3_000, largest: Vec::new() }));
        assert_eq!(next(&scanner), None, "sessions need most of the pinned records");
    }
}
