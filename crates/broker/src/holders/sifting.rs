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
use model::record::{Assurance, Space};
use model::subject::Subject;
use protocol::Message;
use storage::{LogId, Mode, Op, ReadLimits, StoredBatch, SubmitError, ranges};

use super::Quota;
use crate::completion::Step;
use crate::desk::Desk;
use crate::message::{matched_in, of_batch};
use crate::sessions::Cursor;
use crate::state::Core;
use crate::timers::Due;
use crate::turn::Turn;

/// Bytes that one step reads.
const STEP_BYTES: usize = 256 << 10;
/// What lies between two steps.
const REST: Duration = Duration::from_millis(5);
/// The same when much more waits to be looked at than starts a pass.
const SHORT_REST: Duration = Duration::from_millis(1);
/// Subjects that a pass remembers, and sessions that await records of them.
const REMEMBERED_MAX: usize = 1 << 20;
/// Sessions that one step compares with what is behind.
const STEP_SESSIONS: usize = 1 << 16;
/// What all sessions of a log may hold together, in quotas of one.
const TOGETHER: u64 = 10;

/// The passes of all logs, one at a time.
#[derive(Debug, Default)]
pub(super) struct Sieve {
    /// What the last pass over a log has found in this run of the server.
    found: BTreeMap<LogId, Found>,
    /// The log that is being sifted, and up to where.
    under_way: Option<(LogId, u64)>,
    /// The pass, unless a step has it.
    pass: Option<Box<Pass>>,
    /// Records that owners have yet to settle whose subscriptions have ended meanwhile.
    begun: BTreeSet<u64>,
    /// The log that was sifted last.
    last: Option<LogId>,
}

#[derive(Clone, Copy, Debug)]
struct Found {
    upto: u64,
    awaited_bytes: u64,
}

impl Found {
    /// Bytes that went out of sight since, and how many are worth a pass.
    fn since(&self, quota: &Quota) -> (u64, u64) {
        let records = quota.first.saturating_sub(self.upto);
        let worth = quota.bytes.max(self.awaited_bytes / 2);
        (records.saturating_mul(quota.record_bytes).min(quota.held_bytes), worth)
    }
}

impl Sieve {
    fn is_due(&self, log: LogId, quota: &Quota) -> bool {
        match self.found.get(&log) {
            // Nobody knows what of it is awaited.
            None => quota.held_bytes > quota.bytes,
            Some(found) => {
                let (since, worth) = found.since(quota);
                since > worth
            }
        }
    }

    /// The next log in turn that is worth a pass.
    fn next<'a>(&self, quotas: &'a BTreeMap<LogId, Quota>) -> Option<(LogId, &'a Quota)> {
        let due = |(log, quota): &(&LogId, &Quota)| self.is_due(**log, quota);
        let behind = quotas.iter().filter(due).find(|(log, _)| Some(**log) > self.last);
        let next = behind.or_else(|| quotas.iter().find(due));
        next.map(|(log, quota)| (*log, quota))
    }

    fn end(&mut self, log: LogId, found: Option<Found>) {
        self.under_way = None;
        self.pass = None;
        self.begun.clear();
        self.last = Some(log);
        self.forget(log);
        self.found.extend(found.map(|found| (log, found)));
    }

    /// Nothing of a log is held, or it is gone.
    pub(super) fn forget(&mut self, log: LogId) {
        self.found.remove(&log);
    }
}

/// Records, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Amount {
    records: u64,
    bytes: u64,
    /// The same, divided among those who await them; in parts of a byte.
    share: u64,
}

/// Parts of a byte: more than sessions await one record.
const PARTS: u64 = 1 << 20;

impl Amount {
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
    fn part(self, (some, all): (u64, u64)) -> Self {
        let part = |amount: u64| {
            let part = u128::from(amount) * u128::from(some) / u128::from(all.max(1));
            u64::try_from(part).unwrap_or(u64::MAX)
        };
        Self { records: part(self.records), bytes: part(self.bytes), share: part(self.share) }
    }
}

/// A pass over what a log holds out of sight.
#[derive(Debug)]
struct Pass {
    log: LogId,
    /// The next record to look at.
    at: u64,
    upper: u64,
    /// When it began, since 1970.
    began_ms: i64,
    /// Bytes that one session may hold.
    quota: u64,
    rest: Duration,
    /// Sessions with something to do below `upper`.
    behind: HashMap<u64, Behind>,
    /// Records that these were given and have not settled, each with its session.
    open: BTreeSet<(u64, u64)>,
    audiences: HashMap<(Space, Subject), Audience>,
    /// Audiences, and sessions in them.
    remembered: usize,
    /// Sessions that this step has looked at.
    looked_at: usize,
    awaited_bytes: u64,
    /// What sessions await, as far as it was added up.
    awaited: HashMap<u64, Amount>,
    /// The same in the end, if that may be too much: the largest first.
    largest: Vec<(u64, Amount)>,
}

/// Where a session stands.
#[derive(Clone, Copy, Debug)]
struct Behind {
    floor: u64,
    /// The first record that it has yet to come to.
    ahead: u64,
}

/// Sessions with a filter that matches a subject.
#[derive(Debug, Default)]
struct Audience {
    sessions: Vec<Awaiting>,
    /// How many of them await the record that is looked at: the first ones.
    awaiting: usize,
    /// What was awaited by any of them.
    sum: Amount,
}

#[derive(Debug)]
struct Awaiting {
    from: u64,
    session: u64,
    /// What others had awaited until then.
    before: Amount,
}

impl Audience {
    fn new(sessions: impl Iterator<Item = (u64, u64)>) -> Self {
        let awaiting = |(session, from)| Awaiting { from, session, before: Amount::default() };
        let mut sessions: Vec<_> = sessions.map(awaiting).collect();
        sessions.sort_unstable_by_key(|session| session.from);
        Self { sessions, ..Self::default() }
    }

    /// Takes in the next record; whether anybody awaits it.
    fn take(&mut self, offset: u64, bytes: u64) -> bool {
        while let Some(next) = self.sessions.get_mut(self.awaiting)
            && next.from <= offset
        {
            next.before = self.sum;
            self.awaiting += 1;
        }
        if self.awaiting > 0 {
            self.sum.add(bytes, self.awaiting);
        }
        self.awaiting > 0
    }

    /// What each session awaits of it.
    fn shares(&self) -> impl Iterator<Item = (u64, Amount)> {
        self.sessions
            .iter()
            .take(self.awaiting)
            .map(|Awaiting { session, before, .. }| (*session, self.sum.since(*before)))
    }
}

impl Pass {
    /// Looks at the next records; which of their offsets nobody awaits. `None` when the log cannot be
    /// read.
    fn step(&mut self, turn: &Turn<'_>) -> Option<Vec<Range<u64>>> {
        let limits = ReadLimits { max_bytes: STEP_BYTES, held: true };
        let batches = turn.shared.engine.read(self.log, self.at, limits).ok()?;
        let from = self.at;
        self.looked_at = 0;
        self.at = batches.last().map_or(self.upper, |batch| batch.last + 1).min(self.upper);
        let mut awaited = Vec::new();
        for (offset, message, bytes) in batches.iter().flat_map(with_bytes) {
            if offset >= self.at || self.looked_at > STEP_SESSIONS {
                self.at = offset.min(self.at);
                break;
            }
            if offset >= from && self.is_awaited(turn, (offset, bytes), &message) {
                awaited.push(offset);
            }
        }
        if self.at == self.upper && self.awaited_bytes > self.quota {
            self.add_up();
            self.largest = self.awaited.drain().collect();
            self.largest.sort_unstable_by_key(|(_, awaited)| Reverse(awaited.bytes));
        }
        Some(ranges::gaps(&(from..self.at), &ranges::of(awaited)))
    }

    fn is_awaited(
        &mut self,
        turn: &Turn<'_>,
        (offset, bytes): (u64, u64),
        message: &Message,
    ) -> bool {
        let mut is_awaited = false;
        let holders = self.open.range((offset, 0)..=(offset, u64::MAX));
        let count = holders.clone().count();
        for (_, session) in holders {
            self.awaited.entry(*session).or_default().add(bytes, count);
            is_awaited = true;
        }
        // Sessions pass by what was sent at most once, and what had expired unless it was begun: of what
        // comes exactly once only they know that.
        let record = &message.record;
        let is_passed = match record.assurance {
            Assurance::AtMostOnce => true,
            Assurance::AtLeastOnce => record.is_expired(self.began_ms),
            Assurance::ExactlyOnce => false,
        };
        if !is_passed && let Some((space, subject)) = matched_in(message) {
            let place = (space, subject.clone());
            if !self.audiences.contains_key(&place) {
                self.remember(turn, &place);
            }
            let audience = self.audiences.get_mut(&place);
            is_awaited |= audience.is_some_and(|audience| audience.take(offset, bytes));
        }
        self.awaited_bytes += if is_awaited { bytes } else { 0 };
        is_awaited
    }

    fn remember(&mut self, turn: &Turn<'_>, (space, subject): &(Space, Subject)) {
        if self.remembered > REMEMBERED_MAX {
            self.add_up();
        }
        let sessions = turn
            .shared
            .router
            .read()
            .expect("no panic under this lock")
            .sessions_of(space, subject);
        self.looked_at += sessions.len();
        let ahead = |session: u64| Some((session, self.behind.get(&session)?.ahead));
        let audience = Audience::new(sessions.into_iter().filter_map(ahead));
        self.remembered += 1 + audience.sessions.len();
        self.audiences.insert((space.clone(), subject.detached()), audience);
    }

    /// Adds up what sessions await of the subjects so far, and forgets these.
    fn add_up(&mut self) {
        for (_, audience) in self.audiences.drain() {
            for (session, share) in audience.shares() {
                let awaited = self.awaited.entry(session).or_default();
                awaited.records += share.records;
                awaited.bytes += share.bytes;
                awaited.share += share.share;
            }
        }
        self.remembered = 0;
    }
}

/// The messages of a batch, each with its offset and what it takes of the batch.
fn with_bytes(stored: &StoredBatch) -> impl Iterator<Item = (u64, Arc<Message>, u64)> {
    let messages = of_batch(stored, stored.base);
    let bytes = (stored.bytes.len() / messages.len().max(1)) as u64;
    messages.into_iter().map(move |(offset, message)| (offset, message, bytes))
}

impl Core {
    /// Begins a pass where one is worth it, unless another is under way.
    pub(super) fn sift(&mut self, turn: &Turn<'_>, quotas: &BTreeMap<LogId, Quota>) {
        let sieve = &self.holders.sieve;
        let next = sieve.under_way.is_none().then(|| sieve.next(quotas)).flatten();
        let Some((log, quota)) = next else { return };
        // Who subscribes from now on awaits only what comes behind it.
        let upper = quota.first.min(self.handled(turn, log));
        let processed = self.processed.get(&log).copied().unwrap_or_default();
        let (mut behind, mut open) = (HashMap::new(), BTreeSet::new());
        for (id, session) in self.sessions.iter() {
            let Some(cursor) = session.cursors.get(&log) else { continue };
            let floor = cursor.floor(processed);
            if floor < upper {
                let (begun, ahead) = cursor.awaits(processed);
                behind.insert(id, Behind { floor, ahead });
                let begun = begun.into_iter().flatten().chain(cursor.open());
                open.extend(begun.filter(|offset| *offset < upper).map(|offset| (offset, id)));
            }
        }
        let sieve = &mut self.holders.sieve;
        let Some(at) = behind.values().map(|behind| behind.floor).min() else {
            // Only queues hold something.
            return sieve.end(log, Some(Found { upto: upper, awaited_bytes: 0 }));
        };
        let pass = Pass {
            log,
            at,
            upper,
            began_ms: turn.now.unix_ms,
            quota: quota.bytes,
            rest: if quota.held_bytes / 4 > quota.bytes { SHORT_REST } else { REST },
            behind,
            open,
            audiences: HashMap::new(),
            remembered: 0,
            looked_at: 0,
            awaited_bytes: 0,
            awaited: HashMap::new(),
            largest: Vec::new(),
        };
        sieve.under_way = Some((log, upper));
        sieve.pass = Some(Box::new(pass));
        self.timer(turn, turn.now.instant, Due::Sift);
    }

    /// The pass that is under way goes on after a rest, or is over.
    fn sift_on(&mut self, turn: &Turn<'_>) {
        let sieve = &mut self.holders.sieve;
        match sieve.pass.take_if(|pass| pass.at >= pass.upper) {
            Some(pass) => self.sifted(turn, &pass),
            None => {
                let Some(rest) = sieve.pass.as_ref().map(|pass| pass.rest) else { return };
                self.timer(turn, turn.now.instant + rest, Due::Sift);
            }
        }
    }

    fn sifted(&mut self, turn: &Turn<'_>, pass: &Pass) {
        let (log, upper, quota) = (pass.log, pass.upper, pass.quota);
        let most = quota.saturating_mul(TOGETHER);
        let is_too_much = pass.awaited_bytes > most;
        let over = |(_, awaited): &&(u64, Amount)| is_too_much || awaited.bytes > quota;
        let mut left = Vec::new();
        for (session, awaited) in pass.largest.iter().take_while(over) {
            // It may have read on since the pass began.
            let Some(floor) = self.floor_of(*session, log).filter(|floor| *floor < upper) else {
                continue;
            };
            let before = pass.behind.get(session).map_or(floor, |behind| behind.floor);
            left.push((*session, awaited.part((upper - floor, upper - before))));
        }
        left.sort_unstable_by_key(|(_, awaited)| Reverse(awaited.bytes));
        let together: u64 = left.iter().map(|(_, awaited)| awaited.share).sum();
        let mut excess = together.saturating_sub(most.saturating_mul(PARTS));
        let mut found = Some(Found { upto: upper, awaited_bytes: pass.awaited_bytes });
        for (session, awaited) in left {
            if awaited.bytes <= quota && excess == 0 {
                break;
            }
            excess = excess.saturating_sub(awaited.share);
            if let Some((name, lost)) = self.session_lets_go(session, log, upper) {
                self.lost(turn, name, lost.min(awaited.records));
                // What only this one awaited is found by another pass.
                found = None;
            }
        }
        if found.is_none() {
            self.flush_soon(turn);
        }
        self.holders.sieve.end(log, found);
    }

    /// The first record that a session holds of a log.
    fn floor_of(&self, session: u64, log: LogId) -> Option<u64> {
        let processed = self.processed.get(&log).copied().unwrap_or_default();
        Some(self.sessions.get(session)?.cursors.get(&log)?.floor(processed))
    }

    /// A subscription of a session ends: what its owner was handed of it is completed all the same.
    pub(crate) fn keep_begun(&mut self, session: u64) {
        let sieve = &mut self.holders.sieve;
        let Some((log, upper)) = sieve.under_way else { return };
        let cursor = self.sessions.get(session).and_then(|session| session.cursors.get(&log));
        let open = cursor.into_iter().flat_map(Cursor::open);
        sieve.begun.extend(open.filter(|offset| *offset < upper));
    }
}

impl Desk {
    /// One step of the pass that is under way.
    pub(crate) fn sift_step(&self, turn: &Turn<'_>) {
        let Some(mut pass) = self.broker.lock().holders.sieve.pass.take() else { return };
        let from = pass.at;
        let unmatched = pass.step(turn);
        let mut core = self.broker.lock();
        let sieve = &mut core.holders.sieve;
        let Some(unmatched) = unmatched else {
            // The log is gone, or is looked at again when as much more has gone out of sight.
            let found = Found { upto: pass.upper, awaited_bytes: pass.awaited_bytes };
            let is_there = turn.shared.engine.bounds(pass.log).is_some();
            return sieve.end(pass.log, is_there.then_some(found));
        };
        let begun = ranges::of(sieve.begun.range(from..pass.at).copied());
        let waived = ranges::subtract(&unmatched, &begun);
        let log = pass.log;
        sieve.pass = Some(pass);
        if waived.is_empty() {
            return core.sift_on(turn);
        }
        drop(core);
        let ops = vec![Op::Waive { log, ranges: waived }];
        turn.shared.submit(ops, Mode::Async, turn.worker, move |result| Step::Waived {
            log,
            // What there was no room for is found by the next pass.
            goes_on: matches!(result, Ok(_) | Err(SubmitError::Busy)),
        });
    }

    /// What a step has found was written, or not.
    pub(crate) fn waived(&self, turn: &Turn<'_>, log: LogId, goes_on: bool) {
        let mut core = self.broker.lock();
        if goes_on {
            core.sift_on(turn);
        } else {
            core.holders.sieve.end(log, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_awaits_what_comes_from_its_floor_on() {
        let mut audience = Audience::new([(7, 30), (8, 10), (9, 90)].into_iter());
        let awaited: Vec<_> = (0..6).map(|n| audience.take(n * 10, 100)).collect();
        assert_eq!(awaited, [false, true, true, true, true, true]);
        let of = |records, share| Amount { records, bytes: records * 100, share: share * PARTS };
        assert_eq!(audience.shares().collect::<Vec<_>>(), [(8, of(5, 350)), (7, of(3, 150))]);
    }

    #[test]
    fn a_pass_comes_when_it_is_worth_it_and_each_log_has_its_turn() {
        let quota =
            Quota { first: 100, aged: 0, bytes: 1_000, held_bytes: 4_000, record_bytes: 50 };
        let quotas = BTreeMap::from([(LogId(1), quota), (LogId(2), quota)]);
        let mut sieve = Sieve::default();
        let next = |sieve: &Sieve| sieve.next(&quotas).map(|(log, _)| log.0);
        assert_eq!(next(&sieve), Some(1));
        sieve.end(LogId(1), None);
        assert_eq!(next(&sieve), Some(2));
        sieve.end(LogId(2), None);
        assert_eq!(next(&sieve), Some(1));
        let found = Found { upto: 80, awaited_bytes: 0 };
        sieve.end(LogId(1), Some(found));
        sieve.end(LogId(2), Some(found));
        assert_eq!(next(&sieve), None, "1,000 bytes more");
        sieve.end(LogId(2), Some(Found { upto: 79, ..found }));
        assert_eq!(next(&sieve), Some(2));
        sieve.end(LogId(2), Some(Found { upto: 79, awaited_bytes: 3_000 }));
        assert_eq!(next(&sieve), None, "most of what it would read is awaited");
    }
}
