//! Messages from the log, for sessions that are behind.
//!
//! ```text
//!  under the lock     a session has room and is behind: where it reads next
//!  without it         the log is read, which may take as long as a disk takes
//!  under it again     what was read is handed over, as far as the session still wants it
//! ```
//!
//! Most of a log is for others: a session that finds nothing in what it reads has the engine look for
//! the next record of its subjects, and reads on from there.
//!
//! In between anything may happen to the session. What counts is where its cursor stands then: what
//! is below that was handed over or lost meanwhile, and if it has gone back, the log is read anew.

use std::sync::Arc;

use model::filter::{Filter, FilterToken};
use model::record::Assurance;
use protocol::{ConnId, Matched, Message};
use storage::{Engine, LogId, ReadLimits, ranges};

use super::delivering::hand_over;
use super::{Durable, Session};
use crate::completion::{Completion, Step};
use crate::desk::Desk;
use crate::message::matched_in;
use crate::router::matched;
use crate::state::Core;
use crate::turn::Turn;

/// Bytes that are read in one look.
const LOOK_BYTES: usize = 256 * 1024;
/// Bytes for each message that the window has room for: what is beyond it is read again.
const MESSAGE_BYTES: usize = 1024;
/// Looks of a session in one turn come to about so many bytes: others wait for the worker.
const TURN_BYTES: usize = 1 << 20;
/// Up to so many subscriptions of a session are looked for one by one.
const FEW: usize = 16;
/// Up to so many are matched one by one: the router finds those of all other sessions as well.
const MATCHED_SINGLY: usize = 512;

/// What a session that is behind reads next.
#[derive(Debug)]
struct Look {
    session: u64,
    owner: ConnId,
    log: LogId,
    from: u64,
    max_bytes: usize,
    /// Instead of reading all from there on.
    search: Option<Search>,
}

/// Looks for the first record that a session may want.
#[derive(Debug)]
struct Search {
    filters: Vec<Filter>,
    /// It is read from here on in any case.
    upto: u64,
}

/// What a look has found: messages in order, and where the log goes on behind them.
struct Read {
    messages: Vec<(u64, Arc<Message>)>,
    next: u64,
    bytes: usize,
}

impl Desk {
    /// Reads what sessions wait for, and hands it over.
    pub(crate) fn catch_up(&self, turn: &mut Turn<'_>) {
        for id in std::mem::take(&mut turn.behind) {
            if self.catch_up_session(turn, id) {
                turn.shared.mail.post(turn.worker, Completion(Step::Scan(id)));
            }
        }
    }

    /// Looks into the logs in which a session is behind; whether there is more to read.
    fn catch_up_session(&self, turn: &mut Turn<'_>, id: u64) -> bool {
        let (mut looks, mut bytes, mut more) = (0, 0, false);
        while bytes < TURN_BYTES {
            let look = self.broker.lock().look(turn, id, looks);
            let Some(look) = look else { return more };
            looks += 1;
            let Some(read) = look.read(turn) else { continue };
            bytes += read.bytes;
            more |= self.broker.lock().caught_up(turn, id, look, read);
        }
        true
    }
}

impl Look {
    /// `None` when the log cannot be read.
    fn read(&self, turn: &Turn<'_>) -> Option<Read> {
        let engine = &*turn.shared.engine;
        let limits = ReadLimits { max_bytes: self.max_bytes, held: true };
        let end = engine.bounds(self.log).map_or(self.from, |bounds| bounds.end);
        let from = self.search.as_ref().map_or(self.from, |s| s.start(engine, self.log, self.from));
        let batches = engine.read(self.log, from, limits).ok()?;
        let messages =
            batches.iter().flat_map(|batch| crate::message::of_batch(batch, from)).collect();
        // Where nothing was found, nothing is left of what was committed before.
        let next = batches.last().map_or(end.max(from), |batch| batch.last + 1);
        Some(Read { messages, next, bytes: batches.iter().map(|batch| batch.bytes.len()).sum() })
    }
}

impl Search {
    /// Where to read from: nothing before it is for the session.
    fn start(&self, engine: &dyn Engine, log: LogId, from: u64) -> u64 {
        if from >= self.upto {
            return from;
        }
        // What went out of sight is still awaited, but not found.
        let is_whole = || engine.bounds(log).is_some_and(|bounds| bounds.whole_from <= from);
        if !is_whole() {
            return from;
        }
        let mut start = self.upto;
        for filter in &self.filters {
            match engine.next(log, filter, from) {
                Ok(found) => start = found.map_or(start, |found| found.min(start)),
                Err(_) => return from,
            }
        }
        // Something may have gone during the search.
        if is_whole() { start.max(from) } else { from }
    }
}

impl Session {
    /// The filters to look for, if that is cheap: they are few, and the engine has to look at no
    /// subjects but theirs.
    fn sought(&self) -> Option<Vec<Filter>> {
        if self.subscriptions.len() > FEW {
            return None;
        }
        let own = self.subscriptions.values().filter(|s| s.group.is_none());
        own.map(|s| is_narrow(&s.filter).then(|| s.filter.clone())).collect()
    }
}

/// Whether it begins with literal tokens, and only wildcards follow.
fn is_narrow(filter: &Filter) -> bool {
    let is_wild = |token| !matches!(token, FilterToken::Literal(_));
    filter.tokens().map(is_wild).is_sorted() && !filter.tokens().next().is_some_and(is_wild)
}

impl Core {
    /// Where a session reads next, after so many looks in this turn. Its logs take turns, as there may
    /// never be room for all that comes in one of them.
    fn look(&mut self, turn: &Turn<'_>, id: u64, looks: usize) -> Option<Look> {
        let session = self.sessions.map.get_mut(&id)?;
        let owner = session.owner.filter(|_| session.granted && session.has_room())?;
        if owner.worker != turn.worker
            || !self.conns.is_open(owner)
            || looks == session.cursors.len()
        {
            return None;
        }
        let behind = |place: u32| {
            let mut logs = session.cursors.iter().zip(0..).skip(place as usize);
            logs.find(|((_, cursor), _)| cursor.is_behind())
        };
        let ((log, cursor), place) = behind(session.turn).or_else(|| behind(0))?;
        let (log, from) = (*log, cursor.next);
        // What was begun is completed, whatever the subscriptions are now.
        let begun = cursor.returned.range(from..).next().copied();
        let room = (session.window - session.outstanding) as usize;
        let (filters, max_bytes) = match cursor.is_sparse {
            true => (session.sought(), LOOK_BYTES),
            false => (None, LOOK_BYTES.min(room.saturating_mul(MESSAGE_BYTES))),
        };
        session.turn = place + 1;
        // A subscription that is made meanwhile counts for what has yet to be handed out.
        let upto = self.handled(turn, log).min(begun.unwrap_or(u64::MAX));
        let search = filters.map(|filters| Search { filters, upto });
        Some(Look { session: id, owner, log, from, max_bytes, search })
    }

    /// Hands over what a session has read; whether there is more to read.
    fn caught_up(&mut self, turn: &mut Turn<'_>, id: u64, look: Look, read: Read) -> bool {
        let Some(session) = self.sessions.map.get_mut(&id) else { return false };
        let owns = session.owner == Some(look.owner) && session.granted;
        if !owns || !self.conns.is_open(look.owner) {
            return false;
        }
        let Some(cursor) = session.cursors.get(&look.log) else { return false };
        if !cursor.is_behind() {
            return false;
        }
        // It has gone back when something was returned: that comes first.
        cursor.next < look.from || go_on(turn, session, look, read)
    }
}

/// Hands over what was read from the cursor on; whether there is more to read.
fn go_on(turn: &mut Turn<'_>, session: &mut Session, look: Look, read: Read) -> bool {
    let (owner, log) = (look.owner, look.log);
    session.cursors.get_mut(&log).expect("the caller has it").is_sparse = true;
    for (offset, message) in read.messages {
        let Some(cursor) = session.cursors.get(&log) else { return false };
        if offset < cursor.next {
            continue;
        }
        // What an earlier owner was given counts as begun, and only the owner knows that of what is
        // to come exactly once: after a restart, too.
        let assurance = message.record.assurance;
        let returned = cursor.returned.contains(&offset);
        let begun = assurance == Assurance::ExactlyOnce || returned;
        let skip = assurance == Assurance::AtMostOnce
            || (!begun && message.record.is_expired(turn.now.unix_ms))
            || ranges::contains(&cursor.done, offset)
            || cursor.inflight.contains(&offset);
        let guard = &turn.shared.guard;
        let may = |message: &Message| {
            message.subject().is_none_or(|subject| guard.may_receive(owner, subject))
        };
        let skip = skip || !may(&message);
        // The owner completes what was begun, also when no subscription is left for it.
        let nobody = || returned.then(|| Matched::Many(Box::default()));
        let numbers = if skip {
            None
        } else {
            wanted(turn, session, &look, (offset, &message)).or_else(nobody)
        };
        let has_room = session.has_room();
        let cursor = session.cursors.get_mut(&log).expect("the caller has it");
        cursor.is_sparse &= numbers.is_none();
        if numbers.is_some() && !has_room {
            return false;
        }
        cursor.next = offset + 1;
        if let Some(numbers) = numbers {
            hand_over(turn, session, owner, log, (offset, message, numbers));
        } else {
            cursor.returned.remove(&offset);
        }
    }
    let cursor = session.cursors.get_mut(&log).expect("the caller has it");
    cursor.next = cursor.next.max(read.next);
    // Seen under the lock: what is committed from here on is handed over by its commit, which comes
    // after this.
    let end = turn.shared.engine.bounds(log).map_or(cursor.next, |bounds| bounds.end);
    cursor.following = end <= cursor.next;
    !cursor.following
}

/// The session's subscriptions that want a record.
fn wanted(
    turn: &Turn<'_>,
    session: &Session,
    look: &Look,
    (offset, message): (u64, &Message),
) -> Option<Matched> {
    let (space, subject) = matched_in(message)?;
    let wants = |s: &Durable| s.space == space && s.wants(look.log, offset);
    let subscriptions = &session.subscriptions;
    if subscriptions.len() > MATCHED_SINGLY {
        let router = turn.shared.router.read().expect("no panic under this lock");
        let mut numbers = router.subscriptions_of(look.session, &space, subject);
        numbers.retain(|number| subscriptions.get(number).is_some_and(wants));
        return matched(numbers);
    }
    let wanted = subscriptions.iter().filter(|(_, s)| wants(s) && s.filter.matches(subject));
    matched(wanted.map(|(number, _)| *number).collect())
}
