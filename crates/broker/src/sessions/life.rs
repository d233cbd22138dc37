//! The life of a session: claimed, let go, at its end.

use std::sync::Arc;

use bytes::Bytes;
use model::record::Assurance;
use protocol::{
    Claim, Claimed, ConnId, DurableSubscription, Expiry, Notice, Publish, Refusal, Release, Reply,
    Settlement, Token,
};
use security::{Action, Kind};
use storage::{Engine, Mode, Op};

use super::wills::Will;
use super::{Durable, SESSIONS_MAX, Session, cursor_name};
use crate::authorise::said;
use crate::completion::{Completion, Step};
use crate::conns::Held;
use crate::deadlines::Deadline;
use crate::objects::subscription_gone;
use crate::publish::memory_key;
use crate::queues::settles;
use crate::revocation::may_consume;
use crate::router::Target;
use crate::state::{Core, table};
use crate::stats::add;
use crate::turn::{Turn, refusal_of};
use crate::unmaking::Making;

/// Rows of a session's memory that are read at first, and at most, at a time.
const MEMORY_PAGE: (usize, usize) = (16, 4096);

impl Core {
    pub(crate) fn claim(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        token: Option<Token>,
        mut claim: Claim,
    ) {
        let known = self.sessions.number_of(&claim.name);
        let user = user_of(turn, conn);
        let mut is_more = known.is_none();
        // Whatever was made without a login is anybody's.
        if let Some(id) = known
            && let Some(session) = self.sessions.map.get(&id)
            && let Some(maker) = &session.user
            && session.user != user
        {
            let need = (Action::Consume, Kind::Session, &claim.name[..]);
            let may_replace = session.owner.is_none()
                && user.is_some()
                && turn.shared.guard.access(conn).may(need.0, need.1, need.2);
            if !may_replace {
                let way_out = format!("robust-ctl session delete {id} ends it");
                turn.deny(conn, format!("{} of user {maker}; {way_out}", said(need)));
                return turn.refuse(conn, token, Refusal::NotAllowed);
            }
            // Nothing that it holds is for this user.
            claim.clean = true;
            is_more = true;
        }
        if let Some(most) = turn.shared.guard.quota(conn).connects
            && !self.connects.count(&claim.name, most, turn.now.instant)
        {
            return turn.refuse(conn, token, Refusal::Limit("connects of a client in a minute"));
        }
        if self.sessions.len() >= SESSIONS_MAX && known.is_none() {
            return turn.refuse(conn, token, Refusal::Limit("sessions"));
        }
        let most = turn.shared.guard.quota(conn).sessions;
        let owned = user.and_then(|user| self.sessions.users.get(&user)).copied();
        if is_more && most.zip(owned).is_some_and(|(most, owned)| owned >= most) {
            return turn.refuse(conn, token, Refusal::Limit("sessions per user"));
        }
        let all = turn.shared.guard.of_tenant().sessions;
        if known.is_none() && all.is_some_and(|most| self.sessions.len() as u64 >= most) {
            return turn.refuse(conn, token, Refusal::Limit("sessions of the tenant"));
        }
        if let Some(id) = known
            && let Some(session) = self.sessions.map.get_mut(&id)
            && let Some(owner) = session.owner
        {
            turn.port.notice(owner, Notice::Displaced);
            if let Some(waiting) = session.waiting.replace(Box::new((conn, token, claim))) {
                turn.port.notice(waiting.0, Notice::Displaced);
            }
            self.conns.entry(conn).claim(id, true);
            return;
        }
        self.grant(turn, conn, token, &claim);
    }

    fn grant(&mut self, turn: &mut Turn<'_>, conn: ConnId, token: Option<Token>, claim: &Claim) {
        let mut ops = Vec::new();
        let known = self.sessions.number_of(&claim.name);
        let lasts = |id: &u64| self.sessions.map.get(id).is_some_and(|s| s.expiry.is_durable());
        let resumed = known.filter(|id| !claim.clean && lasts(id));
        let ended = match (known, resumed) {
            (Some(id), None) => self.end_life(turn, id, &mut ops),
            (Some(_) | None, _) => None,
        };
        let id = resumed.unwrap_or_else(|| self.sessions.begin(&claim.name, claim.expiry));
        self.sessions.give(id, user_of(turn, conn));
        let Some(session) = self.sessions.map.get_mut(&id) else { return };
        session.kept |= claim.expiry.is_durable();
        session.expiry = claim.expiry;
        session.window = claim.window;
        self.sessions.away.forget(id, session.cursors.iter().map(|(log, _)| log));
        session.owner = Some(conn);
        session.granted = false;
        session.take_deadlines(id, &mut ops);
        session.drop_will(id, &mut ops);
        session.outstanding = 0;
        let kept = session.kept;
        // Without room it goes on with the row that it has, if any: its owner comes to make some.
        let goes_on = resumed.is_some()
            && turn.shared.pressure.refuses_storing().is_some()
            && turn.shared.engine.get(table::SESSIONS, &cursor_name(id)).is_some();
        if kept && !goes_on {
            ops.push(session_row(id, session, None));
        }
        let subscriptions = session
            .subscriptions
            .iter()
            .map(|(number, s)| DurableSubscription {
                number: *number,
                filter: s.filter.clone(),
                group: s.group.clone(),
                memo: s.memo.clone(),
            })
            .collect();
        let present = resumed.is_some();
        let claimed =
            Box::new(Claimed { present, subscriptions, memory: Vec::new(), handover: None });
        if turn.shared.guard.owns(id, conn) {
            turn.shared.outdate_routes();
        }
        self.conns.entry(conn).claim(id, false);
        // The owner's own worker answers: messages come through it, and would overtake the answer of
        // another one.
        if kept || !ops.is_empty() {
            // Also without operations: what is still being written for its last owner comes before.
            turn.shared.submit(ops, Mode::Durable, conn.worker, move |result| match result {
                Ok(_) => Step::Claimed { conn, token, claimed, session: id },
                Err(error) => {
                    Step::Reply { conn, token, reply: Reply::Refused(refusal_of(&error)) }
                }
            });
        } else if conn.worker == turn.worker {
            self.claimed(turn, id, (conn, token), claimed);
        } else {
            let step = Step::Claimed { conn, token, claimed, session: id };
            turn.shared.mail.post(conn.worker, Completion(step));
        }
        if let Some(ended) = ended {
            forget_later(turn, ended);
        }
    }

    /// A session is owned durably. Everything that was being written for an earlier owner has been by
    /// now, so its memory is whole.
    pub(crate) fn claimed(
        &mut self,
        turn: &mut Turn<'_>,
        id: u64,
        (conn, token): (ConnId, Option<Token>),
        mut claimed: Box<Claimed>,
    ) {
        let Some(session) = self.sessions.map.get_mut(&id) else { return };
        if session.owner != Some(conn) || session.waiting.is_some() {
            return; // It has gone meanwhile, or is told to: what was left is for the next one.
        }
        session.granted = true;
        // What waited for the last owner is not asked for again: it counts as long as the policy.
        let guard = &turn.shared.guard;
        let left = session.handover.take();
        let left = left.filter(|left| left.0 == guard.epoch() || !guard.is_restricted(conn));
        claimed.handover = left.map(|left| left.1);
        if claimed.present {
            claimed.memory = memory_of(turn, id);
        }
        turn.reply(conn, token, Reply::Claimed(claimed));
        self.resume(turn, id);
    }

    /// The owner knows what it owns: what waits for it begins to come.
    fn resume(&mut self, turn: &mut Turn<'_>, id: u64) {
        let Some(session) = self.sessions.map.get(&id) else { return };
        let Some(conn) = session.owner else { return };
        let shared = |(number, durable): (&u32, &Durable)| {
            let place = (durable.space.clone(), durable.filter.clone());
            Some((*number, durable.queue()?, place))
        };
        let shares: Vec<_> = session.subscriptions.iter().filter_map(shared).collect();
        let access = turn.shared.guard.access(conn);
        let mut ops = Vec::new();
        for (number, queue, (space, filter)) in shares {
            // It is made again if somebody has removed it.
            if may_consume(&access, &queue)
                && self.make_share(turn, &queue, (&space, &filter), &mut ops).is_ok()
            {
                self.join_share(turn, conn, number, queue);
            }
        }
        if !ops.is_empty() {
            let making = Making::new(conn, None, &ops);
            turn.shared.submit(ops, Mode::Durable, turn.worker, move |result| match result {
                Ok(_) => Step::Flushed,
                Err(error) => making.refused(&error),
            });
        }
        let held = self.sessions.held.remove(&id).unwrap_or_default();
        self.hand_back(turn, conn, held);
        self.scan(turn, id);
    }

    pub(crate) fn release(
        &mut self,
        turn: &mut Turn<'_>,
        conn: ConnId,
        token: Option<Token>,
        release: Release,
    ) {
        let Some(id) = self.conns.get_mut(conn).and_then(|c| c.release()) else {
            return turn.reply(conn, token, Reply::Done);
        };
        let held = self.hold_back(conn, &release.keep);
        if !held.is_empty() {
            self.sessions.held.insert(id, held);
        }
        self.forget_consumers(turn, conn);
        // The client sends them again to its next connection.
        self.forget_parked(turn, conn);
        let Some(session) = self.sessions.map.get_mut(&id) else { return };
        if session.owner != Some(conn) {
            return;
        }
        session.owner = None;
        session.outstanding = 0;
        if session.granted {
            let epoch = turn.shared.guard.epoch();
            session.handover = release.handover.map(|handover| Box::new((epoch, handover)));
        }
        if let Some(expiry) = release.expiry {
            session.expiry = expiry;
        }
        if session.dismissed {
            session.expiry = Expiry::After(0);
        }
        for (log, cursor) in session.cursors.iter_mut() {
            cursor.rewind(self.processed.get(log).copied().unwrap_or_default());
        }
        self.sessions.dirty.insert(id);
        let will = release.will.filter(|will| {
            let Publish { to, record, .. } = &will.publish;
            let is_stored = record.retain || record.assurance > Assurance::AtMostOnce;
            let has_room = !is_stored || self.check_quotas(turn, to).is_ok();
            add(&turn.shared.counters.refused, usize::from(!has_room));
            has_room
        });
        let session = self.sessions.map.get_mut(&id).expect("it was there");
        let clock = turn.shared.engine.clock_ms();
        let by = turn.shared.guard.author(conn);
        session.will = will.map(|will| {
            let at_ms = after(clock, will.delay_ms);
            Box::new(Will { publish: will.publish, by, at_ms })
        });
        let waiting = session.waiting.take();
        if waiting.is_none() {
            self.leave(turn, id, clock);
        }
        turn.reply(conn, token, Reply::Done);
        if let Some(waiting) = waiting {
            let (conn, token, claim) = *waiting;
            self.grant(turn, conn, token, &claim);
        } else {
            self.flush_soon(turn);
        }
    }

    /// A session has no owner from now on.
    fn leave(&mut self, turn: &mut Turn<'_>, id: u64, clock_ms: i64) {
        let Some(session) = self.sessions.map.get_mut(&id) else { return };
        if !session.expiry.is_durable() {
            return self.end(turn, id);
        }
        session.begin_leave(clock_ms);
        let rows = std::iter::once(session.row(id))
            .chain(session.will_row(id, &turn.shared.guard))
            .collect();
        let deadlines = session.deadlines(id).collect();
        self.keep_deadlines(turn, rows, deadlines);
    }

    /// A will is due, unless the session was claimed since.
    pub(crate) fn will_due(&mut self, engine: &dyn Engine, due: Deadline) {
        let Some(session) = self.sessions.map.get_mut(&due.object) else {
            return self.later_is_due(engine, due);
        };
        let stands = session.will.as_ref().is_some_and(|will| will.at_ms == due.at_ms);
        if stands {
            let will = session.take_will(due.object);
            self.sessions.wills.extend(will);
        }
    }

    /// A session ends, unless it was claimed since.
    pub(crate) fn session_due(&mut self, turn: &mut Turn<'_>, due: Deadline) {
        let session = self.sessions.map.get(&due.object);
        if session.is_some_and(|session| session.ends_ms() == Some(due.at_ms)) {
            add(&turn.shared.counters.sessions_expired, 1);
            self.end(turn, due.object);
        }
    }

    /// A session ends for good.
    pub(super) fn end(&mut self, turn: &mut Turn<'_>, id: u64) {
        let mut ops = Vec::new();
        let ended = self.end_life(turn, id, &mut ops);
        if !ops.is_empty() {
            turn.shared.submit(ops, Mode::Async, turn.worker, |_| Step::Flushed);
        }
        if let Some(ended) = ended {
            forget_later(turn, ended);
        }
    }

    /// A life of a session ends: its will is due, its subscriptions and cursors go. Its number, if
    /// rows of its memory may be left.
    fn end_life(&mut self, turn: &mut Turn<'_>, id: u64, ops: &mut Vec<Op>) -> Option<u64> {
        // In the write by which it ends: a crash in between would give them to others.
        for (tag, one) in self.sessions.held.remove(&id).unwrap_or_default() {
            self.settle_one(turn, one, Settlement::Ack);
            ops.extend(settles(tag));
        }
        let mut session = self.sessions.remove(id)?;
        self.sessions.take_from(session.user.take());
        session.take_deadlines(id, ops);
        self.sessions.wills.extend(session.take_will(id));
        for (log, _) in session.cursors.iter() {
            ops.push(Op::Cursor { name: cursor_name(id), log: *log, state: None });
        }
        let mut routes = Vec::new();
        for (number, subscription) in session.subscriptions.iter() {
            ops.push(subscription_gone(id, *number));
            routes.extend(self.drop_durable(turn, id, *number, subscription));
        }
        self.unroute(turn, &routes);
        if !session.kept {
            return None;
        }
        ops.push(Op::Remove { table: table::SESSIONS, key: cursor_name(id) });
        Some(id)
    }

    /// Nothing is written any more under the number of a life that has ended: its memory goes.
    pub(crate) fn forget_memory(&mut self, turn: &Turn<'_>, id: u64) {
        let rows = memory_of(turn, id).into_iter();
        let ops: Vec<Op> = rows
            .map(|(key, _)| Op::Remove { table: table::MEMORY, key: memory_key(id, &key) })
            .collect();
        if !ops.is_empty() {
            turn.shared.submit(ops, Mode::Async, turn.worker, |_| Step::Flushed);
        }
    }

    /// A durable subscription is no more: how it is still routed to, unless it is shared.
    pub(crate) fn drop_durable(
        &mut self,
        turn: &mut Turn<'_>,
        id: u64,
        number: u32,
        subscription: &Durable,
    ) -> Option<Held> {
        if let Some(queue) = subscription.queue() {
            self.leave_share(turn, &queue);
            return None;
        }
        self.keep_begun(id);
        let (space, filter) = (subscription.space.clone(), subscription.filter.clone());
        Some(Held { number, space, filter, target: Target::Durable { session: id, number } })
    }
}

/// Who a connection's sessions belong to.
fn user_of(turn: &Turn<'_>, conn: ConnId) -> Option<Arc<str>> {
    turn.shared.guard.user(conn)
}

pub(super) fn session_row(id: u64, session: &Session, ends_ms: Option<i64>) -> Op {
    let ms = match session.expiry {
        Expiry::Never => None,
        Expiry::After(ms) => Some(ms),
    };
    let value = meta::row::Writer::default()
        .bytes(&session.name)
        .maybe(ms)
        .maybe(ends_ms.map(i64::cast_unsigned))
        .bytes(session.user.as_deref().unwrap_or_default().as_bytes())
        .finish();
    Op::Put { table: table::SESSIONS, key: cursor_name(id), value }
}

/// Has the memory of a life that has ended removed, behind everything that is still being written:
/// a write without operations overtakes nothing.
fn forget_later(turn: &Turn<'_>, id: u64) {
    turn.shared.submit(Vec::new(), Mode::Async, turn.worker, move |_| Step::Ended(id));
}

fn memory_of(turn: &Turn<'_>, id: u64) -> Vec<(Bytes, Bytes)> {
    let prefix = id.to_be_bytes();
    let (mut size, most) = MEMORY_PAGE;
    let mut from = prefix.to_vec();
    let mut memory = Vec::new();
    loop {
        let page = turn.shared.engine.scan(table::MEMORY, &from, size);
        let whole = page.len() < size;
        let last = page.last().map(|(key, _)| key.clone());
        let before = memory.len();
        let own = page.into_iter().take_while(|(key, _)| key.starts_with(&prefix));
        memory.extend(own.map(|(key, value)| (key.slice(prefix.len()..), value)));
        let Some(last) = last.filter(|_| !whole && memory.len() == before + size) else {
            return memory;
        };
        from = [&last[..], &[0]].concat();
        size = most.min(size * 16);
    }
}

pub(crate) fn after(clock_ms: i64, ms: u64) -> i64 {
    clock_ms.saturating_add(i64::try_from(ms).unwrap_or(i64::MAX))
}
