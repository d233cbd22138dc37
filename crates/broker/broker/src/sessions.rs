//! Durable sessions. A session has one cursor for each log that its filters reach, and at most one
//! connection.
//!
//! An offline session costs only its cursors, because messages are not copied for it. A cursor that
//! has caught up with its log receives matching records as they commit. Otherwise the session reads
//! the log until it has caught up. Either way, each record is delivered once.
//!
//! Each generation of a session has its own id, under which its rows and cursors are stored. A
//! clean start begins a new generation, so writes still in flight for the old one cannot affect it.
//! An id is not reused while anything is stored under it.

mod backlog_index;
pub(crate) mod catch_up;
pub(crate) mod claims;
pub(crate) mod cursor;
pub(crate) mod deliver;
pub(crate) mod drain;
pub(crate) mod lifecycle;
pub(crate) mod listing;
pub(crate) mod memory;
pub(crate) mod offline;
mod packed;
mod read_budget;
mod record_status;
pub(crate) mod restore;
pub(crate) mod shutdown;
pub(crate) mod subscription;
mod table;
pub(crate) mod waiting;
pub(crate) mod wills;

use std::hash::BuildHasher;
use std::num::NonZero;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use broker_api::{
    AttachSession, ClientLabel, ConnId, Expiry, Handover, LoggedClient, Matched, SessionAttached,
};
use bytes::Bytes;
use hashbrown::{DefaultHashBuilder, HashMap, HashSet};
use model::filter::Filter;
use model::sharded::ShardedTable;
use security::TenantName;
use storage::{LogId, Op};

use self::backlog_index::BacklogIndex;
use self::claims::{ClaimState, RestoredClaims};
use self::cursor::SessionCursor;
use self::drain::Drain;
use self::lifecycle::session_row;
use self::memory::{SessionMemory, session_memory};
use self::offline::OfflineSessions;
use self::restore::StoredSession;
use self::subscription::StoredSubscription;
use self::table::{SessionSlot, SessionTable};
use crate::connections::ConnectionStates;
use crate::context::durable_timers::{Deadline, DeadlineKind};
use crate::context::ids::SessionId;
use crate::context::lazy_map::LazyMap;
use crate::context::sink::ReplyTo;
use crate::context::tables::session_cursor_name;
use crate::context::timers::add_ms;
use crate::routing::router::matched;
use crate::routing::target::hash;
use crate::streams::commits::CommitOffsets;
use crate::streams::single_records::LoadedRecords;
use crate::will::{DueWill, SessionWill};

/// Maximum number of sessions whose cursors one flush writes.
const FLUSH_SESSIONS: usize = 2_048;

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) name: Box<[u8]>,
    /// The user that created the session, or `None` if the client was anonymous.
    pub(crate) user: Option<Arc<str>>,
    pub(crate) expiry: Expiry,
    pub(crate) owner: Option<ConnId>,
    /// The connection has received its attach reply. Nothing is delivered before that.
    attached: bool,
    claim: ClaimState,
    waiting: Option<Box<(ReplyTo, AttachSession)>>,
    window: u32,
    outstanding: u32,
    pub(crate) subscriptions: LazyMap<u32, StoredSubscription>,
    pub(crate) cursors: LazyMap<LogId, SessionCursor>,
    /// The lowest id of the log to read next, in round-robin order.
    round_robin: u32,
    /// The state that the previous connection left, with the policy epoch at that time.
    handover: Option<Box<(u64, Handover)>>,
    /// The engine time at which the session expires unless a client attaches first.
    expires_ms: Option<NonZero<i64>>,
    /// The will of the current or the previous connection.
    will: Option<Box<SessionWill>>,
    /// The session can have rows: it has been durable, or was stored for a handover or a will.
    persisted: bool,
    /// An administrator deleted the session. It ends when its connection detaches, regardless of
    /// its expiry.
    deleted: bool,
}

impl Session {
    /// Describes the session's client for a log line, whether it is connected or not.
    pub(crate) fn logged_client(&self, tenant: &TenantName) -> LoggedClient {
        let user = self.user.as_deref().unwrap_or_default();
        ClientLabel::new(&self.name, user.as_bytes(), tenant).into()
    }

    /// Returns `true` once its connection has received the attach reply.
    pub(crate) fn is_attached(&self) -> bool {
        self.attached
    }

    /// Returns the connection that can get deliveries, which needs its attach reply first.
    #[inline]
    fn attached_owner(&self) -> Option<ConnId> {
        if self.attached { self.owner } else { None }
    }

    fn new(name: Box<[u8]>, expiry: Expiry) -> Self {
        Self {
            name,
            user: None,
            expiry,
            owner: None,
            attached: false,
            claim: ClaimState::Absent,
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

    pub(crate) fn will(&self) -> Option<&SessionWill> {
        self.will.as_deref()
    }

    pub(crate) fn window(&self) -> u32 {
        self.window
    }

    /// Returns `true` if this broker or an earlier one has accepted the connection.
    pub(crate) fn is_accepted(&self) -> bool {
        self.attached || self.claim == ClaimState::Replayed
    }

    /// Starts the expiry interval when the connection detaches. `max_ms` is the server's limit.
    pub(crate) fn start_expiry(&mut self, clock_ms: i64, max_ms: Option<u64>) {
        let interval_ms = match self.expiry {
            Expiry::After(ms) => Some(ms.min(max_ms.unwrap_or(ms))),
            Expiry::Never => max_ms,
        };
        self.expires_ms = interval_ms.and_then(|ms| NonZero::new(add_ms(clock_ms, ms)));
    }

    pub(crate) fn expires_ms(&self) -> Option<i64> {
        self.expires_ms.map(NonZero::get)
    }

    /// Returns `true` if the session must expire but has no expiry time, because it was connected
    /// when the server stopped.
    pub(crate) fn needs_expiry(&self) -> bool {
        self.expires_ms.is_none() && self.expiry != Expiry::Never
    }

    /// Returns the timers of an offline session: its expiry and its will.
    pub(crate) fn deadlines(&self, id: SessionId) -> impl Iterator<Item = Deadline> {
        let deadline = |kind, at_ms| Deadline { at_ms, kind, object: id.0 };
        let end = self.expires_ms().map(|at_ms| deadline(DeadlineKind::SessionEnd, at_ms));
        let will_ms = self.will.as_deref().and_then(SessionWill::timer_ms);
        let will = will_ms.map(|at_ms| deadline(DeadlineKind::Will, at_ms));
        end.into_iter().chain(will)
    }

    /// Cancels the session's timers.
    fn take_deadlines(&mut self, id: SessionId, ops: &mut Vec<Op>) {
        ops.extend(self.deadlines(id).map(Deadline::remove));
        self.expires_ms = None;
    }

    /// Returns the operation that stores the session.
    pub(crate) fn row(&self, id: SessionId) -> Op {
        session_row(id, self, self.expires_ms())
    }

    fn is_owned_by(&self, conn: Option<ConnId>) -> bool {
        conn.is_some() && conn == self.owner
    }

    /// Returns the matching subscriptions that receive a message. No Local subscriptions are left
    /// out if the session published it.
    fn without_no_local(&self, numbers: &Matched, is_own: bool) -> Option<Matched> {
        if !is_own {
            return Some(numbers.clone());
        }
        let wants = |n: &&u32| self.subscriptions.get(*n).is_none_or(|s| !s.no_local);
        matched(numbers.as_slice().iter().filter(wants).copied())
    }

    /// Skips all records of a log below offset `to`, and returns the offsets that were
    /// unacknowledged.
    pub(crate) fn drop_pinned(&mut self, log: LogId, to: u64, processed: u64) -> Vec<Range<u64>> {
        let Some(cursor) = self.cursors.get_mut(&log) else { return Vec::new() };
        let (lost, in_flight) = cursor.drop_below(to, processed);
        debug_assert!(in_flight <= self.outstanding, "every delivery in flight is counted");
        self.outstanding = self.outstanding.saturating_sub(in_flight);
        lost
    }

    /// Estimates the memory of the buffered and unacknowledged messages in bytes.
    fn buffered_memory(&self) -> usize {
        const OFFSET: usize = 16;
        let cursor_bytes = |cursor: &SessionCursor| {
            let offsets = cursor.inflight.len() + cursor.done.len() + cursor.returned.len();
            let ranges =
                cursor.persisted.as_ref().map_or(0, |stored| size_of_val(&stored.acked[..]));
            let buffered = cursor.pending_bytes + cursor.waiting_bytes();
            offsets * OFFSET + ranges + buffered
        };
        self.cursors.values().map(cursor_bytes).sum()
    }

    fn has_credit(&self) -> bool {
        self.outstanding < self.window
    }
}

/// All sessions.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// Session ids, hashed by the names that are stored in `map`.
    by_name: ShardedTable<SessionId>,
    hasher: DefaultHashBuilder,
    map: SessionTable,
    next: u64,
    dirty: HashSet<SessionId>,
    /// The sessions that were taken from `dirty` and did not fit into a flush.
    unflushed: Vec<SessionId>,
    /// The sessions for which a [`SessionEvent::Resume`] is on its way to their connection's worker.
    resuming: HashSet<SessionId>,
    /// The sessions that cannot catch up until a broadcast is finished.
    parked: HashSet<SessionId>,
    /// The sessions whose catch-up waits for a load, the retry of a failed one, or a read budget.
    loading: HashSet<SessionId>,
    failed_loads: Vec<SessionId>,
    read_budgets: HashMap<u16, read_budget::ReadBudget>,
    backlog_index: Arc<BacklogIndex>,
    offline: OfflineSessions,
    /// The number of cursor flushes so far.
    flushes: u64,
    wills: Vec<DueWill>,
    /// Wills that were rejected for lack of capacity and will be retried.
    blocked_wills: Vec<DueWill>,
    /// The number of sessions of each user.
    users: HashMap<Arc<str>, u64>,
    /// The session names whose previous connection has messages that are not yet delivered.
    draining: HashMap<Box<[u8]>, Drain>,
    /// The size of the transient messages that wait behind the backlogs of all sessions.
    waiting_bytes: Arc<AtomicUsize>,
    memory: SessionMemory,
    claims: RestoredClaims,
    /// The server's limit on the expiry interval, in milliseconds.
    max_expiry_ms: Option<u64>,
    /// The offline sessions that have not been checked against that limit.
    expiry_unchecked: Vec<SessionId>,
}

impl Sessions {
    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    /// Returns `true` if a session has a durable subscription with this number.
    pub(crate) fn has_subscription(&self, id: SessionId, number: u32) -> bool {
        self.map.get(&id).is_some_and(|session| session.subscriptions.contains_key(&number))
    }

    /// Returns the connection that is attached to the named session.
    pub(crate) fn owner_of(&self, name: &[u8]) -> Option<ConnId> {
        self.owner(self.id_of(name)?)
    }

    /// Returns the connection that is attached to a session.
    pub(crate) fn owner(&self, id: SessionId) -> Option<ConnId> {
        self.map.slots().get(&id)?.owner()
    }

    pub(crate) fn has_dirty_cursors(&self) -> bool {
        !self.dirty.is_empty() || !self.unflushed.is_empty()
    }

    pub(crate) fn get(&self, id: SessionId) -> Option<&Session> {
        self.map.get(&id)
    }

    fn get_mut(&mut self, id: SessionId) -> Option<&mut Session> {
        self.map.get_mut(&id)
    }

    /// Visits the cursors of all sessions.
    pub(crate) fn for_each_cursor(&self, mut visit: impl FnMut(SessionId, LogId, &SessionCursor)) {
        for (id, slot) in self.map.slots().iter() {
            slot.for_each_cursor(|log, cursor| visit(*id, log, cursor));
        }
    }

    /// Removes all cursors on a deleted log.
    pub(crate) fn forget_log(&mut self, log: LogId) {
        let has_cursor = |slot: &SessionSlot| slot.has_cursor(log);
        self.map.update(has_cursor, |_, session| {
            if let Some(cursor) = session.cursors.remove(&log) {
                let in_flight = u32::try_from(cursor.inflight.len()).unwrap_or(u32::MAX);
                debug_assert!(
                    in_flight <= session.outstanding,
                    "every delivery in flight is counted"
                );
                session.outstanding = session.outstanding.saturating_sub(in_flight);
            }
        });
        self.offline.forget_log(log);
    }

    fn mark_dirty(&mut self, id: SessionId) {
        self.dirty.insert(id);
    }

    /// Cancels the pending takeover of a connection that has closed.
    pub(crate) fn remove_waiting(&mut self, id: SessionId, conn: ConnId) {
        if let Some(session) = self.map.get_mut(&id)
            && session.waiting.as_ref().is_some_and(|waiting| waiting.0.conn == conn)
        {
            session.waiting = None;
        }
    }

    /// Iterates over the filters of a session's durable subscriptions.
    pub(crate) fn filters(&self, id: SessionId) -> impl Iterator<Item = &Filter> {
        let all = self.map.get(&id).into_iter().flat_map(|session| session.subscriptions.values());
        all.map(|subscription| &subscription.filter)
    }

    /// Returns the number of a session's durable subscriptions.
    pub(crate) fn subscriptions(&self, id: SessionId) -> usize {
        self.map.get(&id).map_or(0, |session| session.subscriptions.len())
    }

    /// Starts a flush, and adds write operations for the cursors that have changed. Some remain if
    /// there are very many.
    pub(crate) fn take_cursors(&mut self, commits: &CommitOffsets, ops: &mut Vec<Op>) {
        self.flushes += 1;
        let flush = self.flushes;
        // Finish the sessions that earlier flushes left over before taking newly changed ones.
        if self.unflushed.is_empty() {
            self.unflushed = std::mem::take(&mut self.dirty).into_iter().collect();
        }

        let remaining = self.unflushed.len().saturating_sub(FLUSH_SESSIONS);
        for id in self.unflushed.split_off(remaining) {
            // The session can have ended since its cursors changed.
            let Some(session) = self.map.get_mut(&id) else { continue };
            let ops_before = ops.len();
            for (log, cursor) in session.cursors.iter_mut() {
                let state = cursor.state(commits.get(*log));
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

            // Pack the session into its compact offline form if it has nothing to write. Otherwise
            // `on_flushed` does so after the write.
            let has_changed_cursors = ops.len() > ops_before;
            if !has_changed_cursors {
                self.map.pack(id);
            }
        }
    }

    /// Adds write operations for a session's cursors whose current state is not known to be stored.
    pub(crate) fn take_cursors_of(
        &mut self,
        id: SessionId,
        commits: &CommitOffsets,
        ops: &mut Vec<Op>,
    ) {
        // A session that has ended has no cursors to store.
        let Some(session) = self.map.get_mut(&id) else { return };
        for (log, cursor) in session.cursors.iter_mut() {
            let state = cursor.state(commits.get(*log));
            // Also write a state that a flush is already writing, because that flush can fail.
            let is_being_flushed = cursor.flush != 0;
            if is_being_flushed || cursor.persisted.as_ref() != Some(&state) {
                ops.push(Op::Cursor {
                    name: session_cursor_name(id),
                    log: *log,
                    state: Some(state),
                });
            }
        }
    }

    /// Records the result of a flush for the cursors of these sessions.
    pub(crate) fn on_flushed(&mut self, flush: u64, ids: &[SessionId], written: bool) {
        for id in ids {
            // The session can have ended during the write.
            let Some(session) = self.map.get_mut(id) else { continue };
            let cursors = session.cursors.iter_mut().map(|(_, cursor)| cursor);
            for cursor in cursors.filter(|cursor| cursor.flush == flush) {
                cursor.flush = 0;
                if !written {
                    cursor.persisted = None;
                    self.dirty.insert(*id);
                }
            }
            self.map.pack(*id);
        }
    }

    /// Restores a stored session. Returns the id of an older generation with the same name, if the
    /// deletion of that one was lost.
    fn restore(&mut self, id: SessionId, stored: StoredSession) -> Option<SessionId> {
        self.reserve_id(id);
        let name: Box<[u8]> = Box::from(&stored.name[..]);
        let older = self.id_of(&name);
        if let Some(older) = older {
            let removed = self.remove(older);
            self.uncount_user(removed.and_then(|removed| removed.user));
        }

        let StoredSession { expiry, expires_ms, user, .. } = stored;
        let expires_ms = expires_ms.and_then(NonZero::new);
        let session = Session { expires_ms, persisted: true, ..Session::new(name, expiry) };
        self.insert(id, session);
        self.set_user(id, user);
        self.map.pack(id);
        older
    }

    /// Returns the id of the named session.
    pub(crate) fn id_of(&self, name: &[u8]) -> Option<SessionId> {
        let is = |id: &SessionId| self.map.slots().get(id).is_some_and(|slot| slot.name() == name);
        self.by_name.find(self.hasher.hash_one(name), is).copied()
    }

    /// Adds a session. Its name must be unused.
    fn insert(&mut self, id: SessionId, session: Session) {
        let hash = self.hasher.hash_one(&*session.name);
        self.memory.exact += session_memory(session.name.len());
        self.map.insert(id, session);
        self.by_name.find_or_insert(hash, |_| false, name_hasher(&self.map, &self.hasher), || id);
    }

    fn remove(&mut self, id: SessionId) -> Option<Box<Session>> {
        let session = self.map.remove(id)?;
        let subscriptions = session.subscriptions.values().map(StoredSubscription::memory);
        let freed = session_memory(session.name.len()) + subscriptions.sum::<usize>();
        debug_assert!(freed <= self.memory.exact, "the session and its subscriptions were counted");
        self.memory.exact -= freed;
        self.memory.adjust(session.attachment_memory(), 0);
        self.offline.remove(id, session.cursors.iter().map(|(log, _)| log));
        let hash = self.hasher.hash_one(&*session.name);
        self.by_name.remove(hash, |other| *other == id, name_hasher(&self.map, &self.hasher));
        Some(session)
    }

    /// Assigns a session to a user and updates the per-user counts.
    pub(crate) fn set_user(&mut self, id: SessionId, user: Option<Arc<str>>) {
        let Some(session) = self.map.get_mut(&id) else {
            debug_assert!(false, "the caller has just created or found the session");
            return;
        };
        if session.user == user {
            return;
        }
        let before = std::mem::replace(&mut session.user, user.clone());
        self.uncount_user(before);
        if let Some(user) = user {
            *self.users.entry(user).or_default() += 1;
        }
    }

    /// Decrements a user's session count.
    fn uncount_user(&mut self, user: Option<Arc<str>>) {
        // The sessions of anonymous clients are not counted.
        let Some(user) = user else { return };
        if let Some(count) = self.users.get_mut(&user) {
            *count -= 1;
            if *count == 0 {
                self.users.remove(&user);
            }
        }
    }

    /// Marks an id as used in storage, so that it is not assigned again.
    fn reserve_id(&mut self, id: SessionId) {
        self.next = self.next.max(id.0);
    }

    /// Allocates an id for a session, a will or a delayed message.
    pub(crate) fn allocate_id(&mut self) -> SessionId {
        self.next += 1;
        SessionId(self.next)
    }

    /// Starts a new session generation with this name and returns its id.
    pub(crate) fn begin_generation(&mut self, name: &Bytes, expiry: Expiry) -> SessionId {
        let id = self.allocate_id();
        self.insert(id, Session::new(Box::from(&name[..]), expiry));
        id
    }

    /// Returns the number of the latest flush.
    pub(crate) fn last_flush(&self) -> u64 {
        self.flushes
    }

    /// Returns the number of sessions that belong to a user, or `None` if there are none.
    pub(crate) fn count_of_user(&self, user: &str) -> Option<u64> {
        self.users.get(user).copied()
    }

    /// Adds a durable subscription.
    ///
    /// If it `is_new`, the session gets a cursor on each of its logs, and their states are added to
    /// `ops`.
    pub(crate) fn add_subscription(
        &mut self,
        commits: &CommitOffsets,
        id: SessionId,
        number: u32,
        subscription: StoredSubscription,
        is_new: bool,
        ops: &mut Vec<Op>,
    ) {
        let session = self.map.get_mut(&id).expect("an attached session exists");
        let before = session.attachment_memory();
        if is_new {
            for &(log, end) in &subscription.since {
                let cursor = session.cursors.get_or_insert_with(log, || SessionCursor::at(end));
                let state = Some(cursor.state(commits.get(log)));
                ops.push(Op::Cursor { name: session_cursor_name(id), log, state });
            }
        }
        self.memory.adjust(before, session.attachment_memory());

        self.memory.exact += subscription.memory();
        let replaced = session.subscriptions.insert(number, subscription);
        self.memory.exact -= replaced.as_ref().map_or(0, StoredSubscription::memory);
    }

    pub(crate) fn remove_subscription(
        &mut self,
        id: SessionId,
        number: u32,
    ) -> Option<StoredSubscription> {
        let removed = self.get_mut(id)?.subscriptions.remove(&number)?;
        self.memory.exact -= removed.memory();
        Some(removed)
    }

    /// Advances a session past the records of `log` below `upto`, and returns the offsets that it
    /// had not acknowledged.
    pub(crate) fn drop_pinned(
        &mut self,
        id: SessionId,
        log: LogId,
        upto: u64,
        processed: u64,
    ) -> Option<Vec<Range<u64>>> {
        let dropped = self.get_mut(id)?.drop_pinned(log, upto, processed);
        self.mark_dirty(id);
        Some(dropped)
    }
}

/// Returns the hash function of the table of session names.
fn name_hasher(map: &SessionTable, hasher: &DefaultHashBuilder) -> impl Fn(&SessionId) -> u64 {
    |id| hasher.hash_one(map.slots().get(id).expect("every name belongs to a session").name())
}

/// Events that continue work on the session with this id.
#[derive(Debug)]
pub(crate) enum SessionEvent {
    /// The attachment is durable.
    Stored { reply_to: ReplyTo, attached: Box<SessionAttached>, session: SessionId },
    /// The reply to an attach can be sent, followed by the waiting messages.
    Attached { reply_to: ReplyTo, attached: Box<SessionAttached>, session: SessionId },
    /// The messages of the queue deliveries that are reserved for an attaching session were read.
    HeldLoaded {
        reply_to: ReplyTo,
        attached: Box<SessionAttached>,
        session: SessionId,
        loaded: LoadedRecords,
    },
    /// A load has read the next records of a lagging session.
    CatchUpLoaded(Box<(catch_up::CatchUpRead, Result<catch_up::CatchUpBatch, storage::ReadError>)>),
    /// A session generation has ended and has no more writes in flight.
    GenerationEnded(SessionId),
    /// The session continues to deliver from its logs.
    Resume(SessionId),
    /// The iteration in which this worker has spent its budget for catch-up reads has ended.
    RenewReadBudget,
    /// The receiving worker flushes its output, and then sends `Flushed` to `worker`.
    Flush { session: SessionId, log: LogId, worker: u16 },
    /// The transient messages that another worker has sent to the session have arrived.
    Flushed { session: SessionId, log: LogId },
}

/// Returns the hash of a connection's client id, if it has a session.
pub(crate) fn client_hash(
    connections: &ConnectionStates,
    sessions: &Sessions,
    conn: ConnId,
) -> Option<u64> {
    sessions.name_of(connections.get(conn)?.session()?).map(hash)
}

/// Returns `true` if a connection is attached to a session and has a will.
pub(crate) fn has_will(connections: &ConnectionStates, sessions: &Sessions, conn: ConnId) -> bool {
    connections.session_of(conn).is_some_and(|id| sessions.has_connected_will(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_state_is_small() {
        let size = size_of::<Session>();
        // The next size class of the allocator has 160 bytes.
        assert!(size <= 128, "{size} bytes for each connected client");
    }
}
