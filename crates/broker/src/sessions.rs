//! Durable sessions: one cursor for each log that their filters reach, one owner at a time.
//!
//! A session whose owner is away costs its cursors, not copies. A cursor *follows* when it has seen
//! all that was committed: then matching records are handed over as they are committed; otherwise
//! the session reads its log until it has caught up. Either way each record comes once.

//!
//! ```text
//! life         claimed, let go, ended; restoring: after a start
//! cursor       where a session stands in one log
//! away         whose owner is away
//! delivering   messages as they are committed
//! catching_up  messages from the log, for those that are behind
//! listing      as administrators see them
//! wills        what is published when an owner is gone, over a restart too
//! ```
//!
//! Every life of a session has a number of its own, which its rows and cursors are kept under: a
//! clean start begins another life, so that what is still being written for the one before cannot
//! become a part of it. A number is not given again while anything is kept under it.

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::num::NonZero;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::{DefaultHashBuilder, HashMap, HashSet, HashTable};
use model::filter::Filter;
use model::record::Exchange;
use protocol::{
    AttachSession, ConnId, DeliveryTag, Expiry, Handover, Matched, PutSessionState, Reply,
    RequestError, RequestId, SubscriptionGroup,
};
use storage::{LogId, Op, SubmitError};

use crate::conns::UnackedDelivery;
use crate::cursors;
use crate::deadlines::{Deadline, DeadlineKind};
use crate::later::DelayedMessages;
use crate::publish::session_key;
use crate::queues::settle_op;
use crate::router::matched;
use crate::shares::group_key;
use crate::sparse::LazyMap;
use crate::state::{BrokerState, table};
use crate::turn::RequestContext;

mod away;
mod catching_up;
mod cursor;
mod delivering;
mod life;
mod listing;
mod restoring;
pub(crate) mod wills;

pub(crate) use cursor::SessionCursor;

use away::OfflineSessions;
pub(crate) use life::add_ms;
use life::session_row;
use restoring::StoredSession;
use wills::{DueWill, Will};

/// Most sessions of a node.
pub(crate) const SESSIONS_MAX: usize = 5_000_000;

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) name: Box<[u8]>,
    /// Whose it is: the user who made it; `None` made it without a login.
    user: Option<Arc<str>>,
    pub(crate) expiry: Expiry,
    pub(crate) owner: Option<ConnId>,
    /// The owner has been told: nothing is handed over before.
    attached: bool,
    waiting: Option<Box<(ConnId, Option<RequestId>, AttachSession)>>,
    window: u32,
    outstanding: u32,
    pub(crate) subscriptions: LazyMap<u32, StoredSubscription>,
    pub(crate) cursors: LazyMap<LogId, SessionCursor>,
    /// Which of its logs it reads next, by their order.
    round_robin: u32,
    /// What the last owner left, and how often the policy had changed then.
    handover: Option<Box<(u64, Handover)>>,
    /// When it ends unless it is claimed before, on the engine's clock.
    expires_ms: Option<NonZero<i64>>,
    /// What is published unless it is claimed before, and when.
    will: Option<Box<Will>>,
    /// It has been durable, so that rows of it may be there.
    persisted: bool,
    /// An administrator ended it: it goes with its owner, whatever that one wants.
    deleted: bool,
}

/// A durable subscription.
#[derive(Debug)]
pub(crate) struct StoredSubscription {
    pub(crate) exchange: Exchange,
    pub(crate) filter: Filter,
    /// A shared one is a consumer of the share's queue.
    pub(crate) group: Option<SubscriptionGroup>,
    pub(crate) options_blob: Bytes,
    /// Messages of the session's own connection are not for it, while they are handed over live.
    pub(crate) no_local: bool,
    /// Nobody else has its filter who asks for it alone.
    pub(crate) exclusive: bool,
    /// It counts for records from these offsets on.
    pub(crate) since: Vec<(LogId, u64)>,
}

impl StoredSubscription {
    /// The queue that it consumes, if it is a shared one.
    pub(crate) fn queue(&self) -> Option<Bytes> {
        Some(group_key(self.group.as_ref()?, &self.filter))
    }

    fn wants(&self, log: LogId, offset: u64) -> bool {
        self.group.is_none()
            && self.since.iter().find(|(l, _)| *l == log).is_none_or(|(_, since)| *since <= offset)
    }
}

/// All sessions.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// Their numbers by their names, which stand in `map`.
    by_name: HashTable<u64>,
    hasher: DefaultHashBuilder,
    map: HashMap<u64, Box<Session>>,
    next: u64,
    dirty: HashSet<u64>,
    offline: OfflineSessions,
    /// Writes of cursors so far.
    flushes: u64,
    wills: Vec<DueWill>,
    /// Messages that are published later.
    pub(crate) later: DelayedMessages,
    /// Wills for which there was no room.
    blocked_wills: Vec<DueWill>,
    /// How many each user owns.
    users: HashMap<Arc<str>, u64>,
    /// Durable subscriptions of each share, by the name of its queue.
    shares: HashMap<Bytes, usize>,
    /// Deliveries of queues that wait for the session's next owner.
    held: HashMap<u64, Vec<(DeliveryTag, UnackedDelivery)>>,
    /// Members of live groups, by what these are known as.
    pub(crate) live_members: HashMap<Bytes, BTreeSet<(ConnId, u32)>>,
    /// How many there have been.
    pub(crate) joined: u32,
}

impl Sessions {
    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    /// Whether a session has a durable subscription of this number.
    pub(crate) fn has_subscription(&self, id: u64, number: u32) -> bool {
        self.map.get(&id).is_some_and(|session| session.subscriptions.contains_key(&number))
    }

    /// Who owns a session now.
    pub(crate) fn owner_of(&self, name: &[u8]) -> Option<ConnId> {
        self.map.get(&self.id_of(name)?)?.owner
    }

    pub(crate) fn has_dirty_cursors(&self) -> bool {
        !self.dirty.is_empty()
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Session> {
        self.map.get(&id).map(Box::as_ref)
    }

    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut Session> {
        self.map.get_mut(&id).map(Box::as_mut)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Session)> {
        self.map.iter().map(|(id, session)| (*id, session.as_ref()))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (u64, &mut Session)> {
        self.map.iter_mut().map(|(id, session)| (*id, session.as_mut()))
    }

    /// A log is gone, and with it where sessions stood in it.
    pub(crate) fn forget_log(&mut self, log: LogId) {
        for session in self.map.values_mut() {
            if let Some(cursor) = session.cursors.remove(&log) {
                let with_owner = u32::try_from(cursor.inflight.len()).unwrap_or(u32::MAX);
                session.outstanding = session.outstanding.saturating_sub(with_owner);
            }
        }
        self.offline.forget_log(log);
    }

    pub(crate) fn mark_dirty(&mut self, id: u64) {
        self.dirty.insert(id);
    }

    /// A connection that waited for a session is gone.
    pub(crate) fn forget_waiting(&mut self, id: u64, conn: ConnId) {
        if let Some(session) = self.map.get_mut(&id)
            && session.waiting.as_ref().is_some_and(|waiting| waiting.0 == conn)
        {
            session.waiting = None;
        }
    }

    /// Durable subscriptions of a session.
    pub(crate) fn subscriptions(&self, id: u64) -> usize {
        self.map.get(&id).map_or(0, |session| session.subscriptions.len())
    }

    /// Whether a share has durable subscriptions.
    pub(crate) fn is_shared(&self, share: &Bytes) -> bool {
        self.shares.contains_key(share)
    }

    /// One more durable subscription of a share.
    pub(crate) fn join_share(&mut self, share: &Bytes) {
        *self.shares.entry_ref(share).or_default() += 1;
    }

    /// One less; whether it was the last.
    pub(crate) fn leave_share(&mut self, share: &Bytes) -> bool {
        let Some(members) = self.shares.get_mut(share) else { return true };
        *members -= 1;
        let last = *members == 0;
        if last {
            self.shares.remove(share);
        }
        last
    }

    /// Marks the sessions whose owner is there, so that their cursors do not hold the past.
    pub(crate) fn mark_connected_dirty(&mut self) {
        let owned = self.map.iter().filter(|(_, s)| s.owner.is_some() && !s.cursors.is_empty());
        self.dirty.extend(owned.map(|(id, _)| *id));
    }

    /// Cursors that changed, as operations of this flush.
    pub(crate) fn take_cursors(&mut self, processed: &HashMap<LogId, u64>, ops: &mut Vec<Op>) {
        self.flushes += 1;
        let flush = self.flushes;
        for id in std::mem::take(&mut self.dirty) {
            let Some(session) = self.map.get_mut(&id) else { continue };
            for (log, cursor) in session.cursors.iter_mut() {
                let state = cursor.state(processed.get(log).copied().unwrap_or_default());
                if cursor.persisted.as_ref() != Some(&state) {
                    cursor.persisted = Some(state.clone());
                    cursor.flush = flush;
                    ops.push(Op::Cursor {
                        name: session_cursor_name(id),
                        log: *log,
                        state: Some(state),
                    });
                }
            }
        }
    }

    /// Cursors of one session that are not known to be kept as they are.
    fn take_cursors_of(&mut self, id: u64, processed: &HashMap<LogId, u64>, ops: &mut Vec<Op>) {
        let Some(session) = self.map.get_mut(&id) else { return };
        for (log, cursor) in session.cursors.iter_mut() {
            let state = cursor.state(processed.get(log).copied().unwrap_or_default());
            if cursor.flush != 0 || cursor.persisted.as_ref() != Some(&state) {
                ops.push(Op::Cursor {
                    name: session_cursor_name(id),
                    log: *log,
                    state: Some(state),
                });
            }
        }
    }

    /// The last flush, with what became of its cursors of these sessions.
    fn on_flushed(&mut self, flush: u64, ids: &[u64], written: bool) {
        for id in ids {
            let Some(session) = self.map.get_mut(id) else { continue };
            let cursors = session.cursors.iter_mut().map(|(_, cursor)| cursor);
            for cursor in cursors.filter(|cursor| cursor.flush == flush) {
                cursor.flush = 0;
                if !written {
                    cursor.persisted = None;
                    self.dirty.insert(*id);
                }
            }
        }
    }

    /// Takes back a session that was kept; the life of the same name that it follows, if the end of
    /// that one was not kept.
    fn restore(&mut self, id: u64, stored: StoredSession) -> Option<u64> {
        self.reserve_id(id);
        let name: Box<[u8]> = Box::from(&stored.name[..]);
        let before = self.id_of(&name);
        if let Some(before) = before {
            let removed = self.remove(before);
            self.uncount_user(removed.and_then(|removed| removed.user));
        }
        let StoredSession { expiry, expires_ms, user, .. } = stored;
        let expires_ms = expires_ms.and_then(NonZero::new);
        let session = Session { expires_ms, ..Session::new(name, expiry) };
        self.insert(id, session);
        self.set_user(id, user);
        before
    }

    /// The number of the session with this name.
    fn id_of(&self, name: &[u8]) -> Option<u64> {
        let is = |id: &u64| self.map.get(id).is_some_and(|session| *session.name == *name);
        self.by_name.find(self.hasher.hash_one(name), is).copied()
    }

    /// Adds a session whose name no other one has.
    fn insert(&mut self, id: u64, session: Session) {
        let hash = self.hasher.hash_one(&*session.name);
        self.map.insert(id, Box::new(session));
        let rehash = |id: &u64| self.hasher.hash_one(&*self.map[id].name);
        self.by_name.insert_unique(hash, id, rehash);
    }

    fn remove(&mut self, id: u64) -> Option<Box<Session>> {
        let session = self.map.remove(&id)?;
        self.offline.remove(id, session.cursors.iter().map(|(log, _)| log));
        let hash = self.hasher.hash_one(&*session.name);
        if let Ok(entry) = self.by_name.find_entry(hash, |other| *other == id) {
            entry.remove();
        }
        Some(session)
    }

    /// A session is for this user from now on.
    fn set_user(&mut self, id: u64, user: Option<Arc<str>>) {
        let Some(session) = self.map.get_mut(&id) else { return };
        if session.user == user {
            return;
        }
        let before = std::mem::replace(&mut session.user, user.clone());
        self.uncount_user(before);
        if let Some(user) = user {
            *self.users.entry(user).or_default() += 1;
        }
    }

    /// A user has one session less.
    fn uncount_user(&mut self, user: Option<Arc<str>>) {
        let Some(user) = user else { return };
        if let Some(count) = self.users.get_mut(&user) {
            *count -= 1;
            if *count == 0 {
                self.users.remove(&user);
            }
        }
    }

    /// Something is kept under this number: it is not given again.
    fn reserve_id(&mut self, id: u64) {
        self.next = self.next.max(id);
    }

    /// A number for what is kept as if it were a session's.
    pub(crate) fn allocate_id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// A new life under this name.
    fn begin_generation(&mut self, name: &Bytes, expiry: Expiry) -> u64 {
        self.next += 1;
        self.insert(self.next, Session::new(Box::from(&name[..]), expiry));
        self.next
    }
}

impl Session {
    fn new(name: Box<[u8]>, expiry: Expiry) -> Self {
        Self {
            name,
            user: None,
            expiry,
            owner: None,
            attached: false,
            waiting: None,
            window: 0,
            outstanding: 0,
            subscriptions: LazyMap::default(),
            cursors: LazyMap::default(),
            round_robin: 0,
            handover: None,
            expires_ms: None,
            will: None,
            persisted: expiry.is_durable(),
            deleted: false,
        }
    }

    pub(crate) fn window(&self) -> u32 {
        self.window
    }

    /// The owner leaves: from when on it counts when the session ends.
    pub(crate) fn start_expiry(&mut self, clock_ms: i64) {
        self.expires_ms = match self.expiry {
            Expiry::After(ms) => NonZero::new(add_ms(clock_ms, ms)),
            Expiry::Never => None,
        };
    }

    fn expires_ms(&self) -> Option<i64> {
        self.expires_ms.map(NonZero::get)
    }

    /// Whether it must end some time and nothing says when: its owner was there when the server
    /// stopped.
    pub(crate) fn needs_expiry(&self) -> bool {
        self.expires_ms.is_none() && self.expiry != Expiry::Never
    }

    /// What is due while nobody claims it.
    pub(crate) fn deadlines(&self, id: u64) -> impl Iterator<Item = Deadline> {
        let of = move |kind| move |at_ms| Deadline { at_ms, kind, object: id };
        let end = self.expires_ms().map(of(DeadlineKind::SessionEnd));
        let will = self.will.as_ref().map(|will| will.at_ms).map(of(DeadlineKind::Will));
        end.into_iter().chain(will)
    }

    /// Nothing of that is due any more.
    fn take_deadlines(&mut self, id: u64, ops: &mut Vec<Op>) {
        ops.extend(self.deadlines(id).map(Deadline::remove));
        self.expires_ms = None;
    }

    /// What keeps it.
    pub(crate) fn row(&self, id: u64) -> Op {
        session_row(id, self, self.expires_ms())
    }

    fn is_owned_by(&self, conn: Option<ConnId>) -> bool {
        conn.is_some() && conn == self.owner
    }

    /// Of the subscriptions that match, those that want a message, which may be the session's own.
    fn without_no_local(&self, numbers: &Matched, is_own: bool) -> Option<Matched> {
        if !is_own {
            return Some(numbers.clone());
        }
        let wants = |n: &&u32| self.subscriptions.get(*n).is_none_or(|s| !s.no_local);
        matched(numbers.as_slice().iter().filter(wants).copied().collect())
    }

    /// Lets go of what it awaits of a log below an offset; how many records that were.
    pub(crate) fn drop_pinned(&mut self, log: LogId, to: u64, processed: u64) -> u64 {
        let Some(cursor) = self.cursors.get_mut(&log) else { return 0 };
        let (lost, with_owner) = cursor.drop_below(to, processed);
        self.outstanding = self.outstanding.saturating_sub(with_owner);
        lost
    }

    /// What it takes in memory, with what waits for it, about.
    pub(crate) fn memory(&self) -> usize {
        /// Its place by name and by number; a subscription here and in the router; an offset in a set.
        const SESSION: usize = size_of::<Session>() + 120;
        const SUBSCRIPTION: usize = size_of::<StoredSubscription>() + 400;
        const OFFSET: usize = 16;
        let of = |cursor: &SessionCursor| {
            let offsets = cursor.inflight.len() + cursor.done.len() + cursor.returned.len();
            let ranges = cursor.persisted.as_ref().map_or(0, |stored| stored.acked.len() * 16);
            size_of::<SessionCursor>() + offsets * OFFSET + ranges + cursor.pending_bytes
        };
        let cursors: usize = self.cursors.values().map(of).sum();
        SESSION + 2 * self.name.len() + self.subscriptions.len() * SUBSCRIPTION + cursors
    }

    fn has_credit(&self) -> bool {
        self.outstanding < self.window
    }
}

/// A write of cursors and settles that is under way.
#[derive(Debug)]
pub(crate) struct PendingFlush {
    flush: u64,
    sessions: Vec<u64>,
    /// Group cursors.
    consumers: Vec<u64>,
    /// What became of references of queues.
    queues: Vec<Op>,
}

pub(crate) fn session_cursor_name(session: u64) -> Bytes {
    Bytes::copy_from_slice(&session.to_be_bytes())
}

impl BrokerState {
    /// What a flush has put, for when it is known what became of it.
    pub(crate) fn pending_flush(&self, ops: &[Op]) -> PendingFlush {
        let (mut sessions, mut consumers, mut queues) = (Vec::new(), Vec::new(), Vec::new());
        for op in ops {
            if let Op::Cursor { name, .. } = op {
                match name[..].try_into() {
                    Ok(id) => sessions.push(u64::from_be_bytes(id)),
                    Err(_) => consumers.extend(cursors::consumer_id_of(name)),
                }
            } else {
                queues.push(op.clone());
            }
        }
        sessions.dedup();
        PendingFlush { flush: self.sessions.flushes, sessions, consumers, queues }
    }

    /// Cursors and settles are kept, or are not: then they are part of a later flush.
    pub(crate) fn on_flushed(
        &mut self,
        cx: &RequestContext<'_>,
        flush: PendingFlush,
        error: Option<&SubmitError>,
    ) {
        self.sessions.on_flushed(flush.flush, &flush.sessions, error.is_none());
        let Some(error) = error else { return };
        self.consumers.mark_dirty(flush.consumers);
        self.queues.restore_changes(flush.queues);
        // The sweep flushes, too, so that nothing is tried in vain all the time.
        if *error == SubmitError::Busy {
            self.flush_soon(cx);
        }
    }

    pub(crate) fn put_session_state(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        put: &PutSessionState,
    ) {
        let Some(id) = self.session_of(conn) else {
            return cx.reject(conn, request_id, RequestError::NotFound);
        };
        let mut ops = Vec::new();
        // A row that vouches for a delivery goes in a write that settles the delivery, though another
        // one that does may be under way: a crash between two writes would send the message again
        // as a new one.
        if put.rows.iter().any(|(_, value)| value.is_none()) {
            self.sessions.take_cursors_of(id, &self.processed, &mut ops);
        }
        let cursors = self.sessions.map.get(&id).map(|session| &session.cursors);
        let of_queue =
            |tag: &DeliveryTag| cursors.and_then(|all| all.get(&LogId(tag.source))).is_none();
        ops.extend(put.settled.iter().copied().filter(of_queue).filter_map(settle_op));
        ops.extend(put.rows.iter().map(|(key, value)| {
            let key = session_key(id, key);
            match value {
                Some(value) => {
                    let value = Bytes::copy_from_slice(value);
                    Op::Put { table: table::SESSION_STATE, key, value }
                }
                None => Op::Remove { table: table::SESSION_STATE, key },
            }
        }));
        cx.reply_after(ops, conn, request_id, Reply::Done);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_small() {
        let size = size_of::<Session>();
        assert!(size <= 128, "{size} bytes for each connected client");
    }
}
