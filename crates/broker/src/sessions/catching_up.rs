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
use model::record::DeliveryGuarantee;
use protocol::{ConnId, Matched, Message};
use storage::{Engine, LogId, ReadLimits, ranges};

use super::delivering::deliver_record;
use super::{Session, StoredSubscription};
use crate::completion::{BrokerEvent, EventKind};
use crate::desk::BrokerHandle;
use crate::message::matched_in;
use crate::router::matched;
use crate::state::BrokerState;
use crate::turn::RequestContext;

/// Bytes that are read in one look.
const READ_BYTES: usize = 256 * 1024;
/// Bytes for each message that the window has room for: what is beyond it is read again.
const MESSAGE_BYTES: usize = 1024;
/// Looks of a session in one turn come to about so many bytes: others wait for the worker.
const ITERATION_BYTES: usize = 1 << 20;
/// Up to so many subscriptions of a session are looked for one by one.
const SEARCH_FILTERS_MAX: usize = 16;
/// Up to so many are matched one by one: the router finds those of all other sessions as well.
const MATCHED_SINGLY: usize = 512;

/// What a session that is behind reads next.
#[derive(Debug)]
struct CatchUpRead {
    session: u64,
    owner: ConnId,
    log: LogId,
    from: u64,
    max_bytes: usize,
    /// Instead of reading all from there on.
    search: Option<RecordSearch>,
}

/// Looks for the first record that a session may want.
#[derive(Debug)]
struct RecordSearch {
    filters: Vec<Filter>,
    /// It is read from here on in any case.
    upto: u64,
}

/// What a look has found: messages in order, and where the log goes on behind them.
struct CatchUpBatch {
    messages: Vec<(u64, Arc<Message>)>,
    next: u64,
    bytes: usize,
}

impl BrokerHandle {
    /// Reads what sessions wait for, and hands it over.
    pub(crate) fn catch_up(&self, cx: &mut RequestContext<'_>) {
        for id in std::mem::take(&mut cx.lagging_sessions) {
            if self.catch_up_session(cx, id) {
                cx.shared.events.post(cx.worker, BrokerEvent(EventKind::ResumeSession(id)));
            }
        }
    }

    /// Looks into the logs in which a session is behind; whether there is more to read.
    fn catch_up_session(&self, cx: &mut RequestContext<'_>, id: u64) -> bool {
        let (mut reads, mut bytes, mut more) = (0, 0, false);
        while bytes < ITERATION_BYTES {
            let plan = self.broker.lock().plan_catch_up(cx, id, reads);
            let Some(plan) = plan else { return more };
            reads += 1;
            let Some(batch) = plan.read(cx) else { continue };
            bytes += batch.bytes;
            more |= self.broker.lock().apply_catch_up(cx, id, plan, batch);
        }
        true
    }
}

impl CatchUpRead {
    /// `None` when the log cannot be read.
    fn read(&self, cx: &RequestContext<'_>) -> Option<CatchUpBatch> {
        let engine = &*cx.shared.engine;
        let limits = ReadLimits { max_bytes: self.max_bytes, include_pinned: true };
        let end = engine.bounds(self.log).map_or(self.from, |bounds| bounds.end);
        let from = self.search.as_ref().map_or(self.from, |s| s.start(engine, self.log, self.from));
        let batches = engine.read(self.log, from, limits).ok()?;
        let messages = batches
            .iter()
            .flat_map(|batch| crate::message::messages_of_batch(batch, from))
            .collect();
        // Where nothing was found, nothing is left of what was committed before.
        let next = batches.last().map_or(end.max(from), |batch| batch.last + 1);
        Some(CatchUpBatch {
            messages,
            next,
            bytes: batches.iter().map(|batch| batch.bytes.len()).sum(),
        })
    }
}

impl RecordSearch {
    /// Where to read from: nothing before it is for the session.
    fn start(&self, engine: &dyn Engine, log: LogId, from: u64) -> u64 {
        if from >= self.upto {
            return from;
        }
        // What went out of sight is still awaited, but not found.
        let is_whole = || engine.bounds(log).is_some_and(|bounds| bounds.contiguous_from <= from);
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
    fn search_filters(&self) -> Option<Vec<Filter>> {
        if self.subscriptions.len() > SEARCH_FILTERS_MAX {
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

impl BrokerState {
    /// Where a session reads next, after so many looks in this turn. Its logs take turns, as there may
    /// never be room for all that comes in one of them.
    fn plan_catch_up(
        &mut self,
        cx: &RequestContext<'_>,
        id: u64,
        reads: usize,
    ) -> Option<CatchUpRead> {
        let session = self.sessions.map.get_mut(&id)?;
        let owner = session.owner.filter(|_| session.attached && session.has_credit())?;
        if owner.worker != cx.worker
            || !self.connections.is_ready(owner)
            || reads == session.cursors.len()
        {
            return None;
        }
        let behind = |index: u32| {
            let mut logs = session.cursors.iter().zip(0..).skip(index as usize);
            logs.find(|((_, cursor), _)| cursor.is_behind())
        };
        let ((log, cursor), index) = behind(session.round_robin).or_else(|| behind(0))?;
        let (log, from) = (*log, cursor.next);
        // What was begun is completed, whatever the subscriptions are now.
        let begun = cursor.returned.range(from..).next().copied();
        let credit = (session.window - session.outstanding) as usize;
        let (filters, max_bytes) = match cursor.is_sparse {
            true => (session.search_filters(), READ_BYTES),
            false => (None, READ_BYTES.min(credit.saturating_mul(MESSAGE_BYTES))),
        };
        session.round_robin = index + 1;
        // A subscription that is made meanwhile counts for what has yet to be handed out.
        let upto = self.handled(cx, log).min(begun.unwrap_or(u64::MAX));
        let search = filters.map(|filters| RecordSearch { filters, upto });
        Some(CatchUpRead { session: id, owner, log, from, max_bytes, search })
    }

    /// Hands over what a session has read; whether there is more to read.
    fn apply_catch_up(
        &mut self,
        cx: &mut RequestContext<'_>,
        id: u64,
        plan: CatchUpRead,
        batch: CatchUpBatch,
    ) -> bool {
        let Some(session) = self.sessions.map.get_mut(&id) else { return false };
        let owns = session.owner == Some(plan.owner) && session.attached;
        if !owns || !self.connections.is_ready(plan.owner) {
            return false;
        }
        let Some(cursor) = session.cursors.get(&plan.log) else { return false };
        if !cursor.is_behind() {
            return false;
        }
        // It has gone back when something was returned: that comes first.
        cursor.next < plan.from || deliver_batch(cx, session, plan, batch)
    }
}

/// Hands over what was read from the cursor on; whether there is more to read.
fn deliver_batch(
    cx: &mut RequestContext<'_>,
    session: &mut Session,
    plan: CatchUpRead,
    batch: CatchUpBatch,
) -> bool {
    let (owner, log) = (plan.owner, plan.log);
    session.cursors.get_mut(&log).expect("the caller has it").is_sparse = true;
    for (offset, message) in batch.messages {
        let Some(cursor) = session.cursors.get(&log) else { return false };
        if offset < cursor.next {
            continue;
        }
        // What an earlier owner was given counts as begun, and only the owner knows that of what is
        // to come exactly once: after a restart, too.
        let guarantee = message.record.guarantee;
        let returned = cursor.returned.contains(&offset);
        let begun = guarantee == DeliveryGuarantee::ExactlyOnce || returned;
        let skip = guarantee == DeliveryGuarantee::AtMostOnce
            || (!begun && message.record.is_expired(cx.now.unix_ms))
            || ranges::contains(&cursor.done, offset)
            || cursor.inflight.contains(&offset);
        let authorizer = &cx.shared.authorizer;
        let allowed = |message: &Message| {
            message.subject().is_none_or(|subject| authorizer.can_receive(owner, subject))
        };
        let skip = skip || !allowed(&message);
        // The owner completes what was begun, also when no subscription is left for it.
        let no_subscription = || returned.then(|| Matched::Many(Box::default()));
        let numbers = if skip {
            None
        } else {
            matching_subscriptions(cx, session, &plan, (offset, &message)).or_else(no_subscription)
        };
        let has_credit = session.has_credit();
        let cursor = session.cursors.get_mut(&log).expect("the caller has it");
        cursor.is_sparse &= numbers.is_none();
        if numbers.is_some() && !has_credit {
            return false;
        }
        cursor.next = offset + 1;
        if let Some(numbers) = numbers {
            deliver_record(cx, session, owner, log, (offset, message, numbers));
        } else {
            cursor.returned.remove(&offset);
        }
    }
    let cursor = session.cursors.get_mut(&log).expect("the caller has it");
    cursor.next = cursor.next.max(batch.next);
    // Seen under the lock: what is committed from here on is handed over by its commit, which comes
    // after this.
    let end = cx.shared.engine.bounds(log).map_or(cursor.next, |bounds| bounds.end);
    cursor.caught_up = end <= cursor.next;
    !cursor.caught_up
}

/// The session's subscriptions that want a record.
fn matching_subscriptions(
    cx: &RequestContext<'_>,
    session: &Session,
    plan: &CatchUpRead,
    (offset, message): (u64, &Message),
) -> Option<Matched> {
    let (exchange, subject) = matched_in(message)?;
    let wants = |s: &StoredSubscription| s.exchange == exchange && s.wants(plan.log, offset);
    let subscriptions = &session.subscriptions;
    if subscriptions.len() > MATCHED_SINGLY {
        let router = cx.shared.router.read().expect("no panic under this lock");
        let mut numbers = router.subscriptions_of(plan.session, &exchange, subject);
        numbers.retain(|number| subscriptions.get(number).is_some_and(wants));
        return matched(numbers);
    }
    let wanted = subscriptions.iter().filter(|(_, s)| wants(s) && s.filter.matches(subject));
    matched(wanted.map(|(number, _)| *number).collect())
}
