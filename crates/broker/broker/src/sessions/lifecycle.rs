//! The session lifecycle: attach, takeover, detach and expiry.
//!
//! The owner of a session is the connection that is attached to it. In a takeover, a new connection
//! waits to replace the owner.

use std::num::NonZero;

use broker_api::{
    AttachSession, ConnId, DurableSubscription, Expiry, Handover, Notice, SessionAttached,
};
use bytes::Bytes;
use storage::{Op, WriteMode};

use super::claims::ClaimState;
use super::{Session, SessionEvent, Sessions};
use crate::auth::authorizer::Authorizer;
use crate::context::durable_timers::{DeadlineEvent, store_deadlines};
use crate::context::ids::SessionId;
use crate::context::sink::ReplyTo;
use crate::context::tables::{session_cursor_name, table};
use crate::context::timers::add_ms;
use crate::context::{Context, EventContext};
use crate::streams::commits::CommitOffsets;

/// Initial and maximum page size for reading a session's state rows, and its growth per page.
const STATE_PAGE_MIN: usize = 16;
const STATE_PAGE_MAX: usize = 4096;
const STATE_PAGE_GROWTH: usize = 16;
/// Maximum number of offline sessions that one tick checks against a new limit on the expiry.
const LIMITED_PER_TICK: usize = 2_048;

impl Session {
    /// Returns whether the session may have rows.
    pub(crate) fn is_persisted(&self) -> bool {
        self.persisted
    }

    /// Returns `true` for a session that ends with its connection, and that a handover has stored.
    pub(crate) fn is_carried(&self) -> bool {
        self.persisted && !self.expiry.is_durable() && self.claim == ClaimState::Replayed
    }
}

impl Sessions {
    /// Tells the owner of a session to disconnect, and queues `attach` until it has detached.
    ///
    /// A connection that was already waiting for the session is taken over as well.
    pub(crate) fn begin_takeover(
        &mut self,
        cx: &mut impl Context,
        id: SessionId,
        reply_to: ReplyTo,
        attach: AttachSession,
    ) {
        let Some(Session { owner: Some(owner), waiting, .. }) = self.get_mut(id) else {
            debug_assert!(false, "only a session with an owner is taken over");
            return;
        };

        cx.sink().notice(*owner, Notice::SessionTakenOver);
        if let Some(earlier) = waiting.replace(Box::new((reply_to, attach))) {
            let (earlier_reply_to, _) = &*earlier;
            cx.sink().notice(earlier_reply_to.conn, Notice::SessionTakenOver);
        }
    }

    /// Removes and returns the request of the connection that waits to take the session over.
    pub(crate) fn take_waiting(&mut self, id: SessionId) -> Option<Box<(ReplyTo, AttachSession)>> {
        self.get_mut(id)?.waiting.take()
    }

    /// Makes `conn` the owner of a session, and adds the changed rows to `ops`. The session's own
    /// row is left out if `keeps_row` is set.
    ///
    /// Returns whether the session is persisted, and its subscriptions, or `None` if it does not
    /// exist. Nothing is delivered before `confirm_attach`.
    pub(crate) fn attach(
        &mut self,
        id: SessionId,
        conn: ConnId,
        attach: &AttachSession,
        keeps_row: bool,
        ops: &mut Vec<Op>,
    ) -> Option<(bool, Vec<DurableSubscription>)> {
        let session = self.map.get_mut(&id)?;
        session.persisted |= attach.expiry.is_durable();
        session.expiry = attach.expiry;
        session.window = attach.window;

        self.offline.remove(id, session.cursors.iter().map(|(log, _)| log));
        session.owner = Some(conn);
        session.attached = false;
        // Cancel the timers of the offline session.
        session.take_deadlines(id, ops);
        session.outstanding = 0;
        if session.persisted && !keeps_row {
            // A session does not expire while it is connected.
            let ends_ms = None;
            ops.push(session_row(id, session, ends_ms));
        }

        let subscriptions = session.subscriptions.iter().map(|(number, s)| DurableSubscription {
            number: *number,
            filter: s.filter.clone(),
            group: s.group.clone(),
            options_blob: s.options_blob.clone(),
        });
        Some((session.persisted, subscriptions.collect()))
    }

    /// Enables deliveries to the new owner, and moves the handover into `reply`. The handover is
    /// the protocol state and the messages that the previous connection has left.
    ///
    /// Returns `false` if `conn` has disconnected or is being taken over. The handover then stays
    /// for the next owner.
    pub(crate) fn confirm_attach(
        &mut self,
        authorizer: &Authorizer,
        id: SessionId,
        conn: ConnId,
        reply: &mut SessionAttached,
    ) -> bool {
        let Some(session) = self.get_mut(id) else { return false };
        let is_being_taken_over = session.waiting.is_some();
        if session.owner != Some(conn) || is_being_taken_over {
            return false;
        }
        session.attached = true;

        let Some(previous) = session.handover.take() else { return true };
        let (epoch, handover) = *previous;
        self.memory.adjust(handover.memory(), 0);

        // The protocol sends these messages without a further check, but they were authorized for
        // the previous connection, under the policy version `epoch`. A restricted connection gets
        // the handover only if that policy still applies and lets it receive all of them.
        let is_permitted = || {
            let mut subjects = handover.messages().iter().filter_map(|message| message.subject());
            epoch == authorizer.epoch()
                && subjects.all(|subject| authorizer.can_receive(conn, subject))
        };
        if !authorizer.is_restricted(conn) || is_permitted() {
            reply.handover = Some(handover);
        }
        true
    }

    /// Removes the owner of a session and rewinds its cursors to the unacknowledged records.
    /// Returns `false` if `conn` is not the owner.
    ///
    /// `handover` is the protocol state that the connection leaves for the next one, together with
    /// the current version (epoch) of the access policy.
    pub(crate) fn detach(
        &mut self,
        commits: &CommitOffsets,
        id: SessionId,
        conn: ConnId,
        handover: Option<Box<(u64, Handover)>>,
        expiry: Option<Expiry>,
    ) -> bool {
        let Some(session) = self.map.get_mut(&id).filter(|session| session.owner == Some(conn))
        else {
            return false;
        };

        session.owner = None;
        session.outstanding = 0;
        // Replace the handover only if this connection was confirmed. Otherwise it never took the
        // earlier handover, which must stay for the next owner.
        if session.attached {
            let before = session.attachment_memory();
            session.handover = handover;
            self.memory.adjust(before, session.attachment_memory());
        }

        if let Some(expiry) = expiry {
            session.expiry = expiry;
        }
        // A session that an administrator has deleted ends together with its connection.
        if session.deleted {
            session.expiry = Expiry::After(0);
        }

        for (log, cursor) in session.cursors.iter_mut() {
            cursor.rewind(commits.get(*log));
        }
        self.mark_dirty(id);
        true
    }

    /// Adds the rows of a connected session that is not durable, for a handover. They include that
    /// of its will, which can still name the session's id on an earlier leader.
    pub(crate) fn store_connected(
        &mut self,
        authorizer: &Authorizer,
        id: SessionId,
        ops: &mut Vec<Op>,
    ) {
        let session = self.map.get_mut(&id).expect("an attached session exists");
        session.persisted = true;
        ops.push(session.row(id));
        ops.extend(session.will_row(id, authorizer));
    }

    /// Starts the expiry of a session that has lost its owner, and writes its row, will and
    /// deadlines.
    pub(crate) fn store_offline(
        &mut self,
        cx: &impl EventContext<DeadlineEvent>,
        authorizer: &Authorizer,
        id: SessionId,
        clock_ms: i64,
    ) {
        let Some(session) = self.map.get_mut(&id) else {
            debug_assert!(false, "the caller has found the session");
            return;
        };
        session.persisted = true;
        session.start_expiry(clock_ms, self.max_expiry_ms);
        // The end of the session would publish a will that waits for the client's return.
        if let Some(will_ms) = session.return_deadline_ms()
            && session.expires_ms().is_some_and(|end_ms| end_ms < will_ms)
        {
            session.expires_ms = NonZero::new(will_ms);
        }

        let rows =
            std::iter::once(session.row(id)).chain(session.will_row(id, authorizer)).collect();
        store_deadlines(cx, rows, session.deadlines(id).collect());
    }

    /// Sets the limit on the expiry interval. It is called once per maintenance tick. After a
    /// change, `expiry_unchecked` lists the sessions still to be checked, and each call shortens
    /// the expiry of some of them.
    pub(crate) fn limit_expiry(
        &mut self,
        cx: &impl EventContext<DeadlineEvent>,
        max_ms: Option<u64>,
    ) {
        if self.max_expiry_ms != max_ms {
            self.max_expiry_ms = max_ms;
            self.expiry_unchecked = self.map.slots().iter().map(|(id, _)| *id).collect();
        }

        let clock_ms = cx.engine().clock_ms();
        let latest_ms = add_ms(clock_ms, max_ms.unwrap_or(u64::MAX));
        let mut rows = Vec::new();
        let mut deadlines = Vec::new();
        let remaining = self.expiry_unchecked.len().saturating_sub(LIMITED_PER_TICK);
        for id in self.expiry_unchecked.split_off(remaining) {
            // The session can have ended since the limit changed.
            let Some(session) = self.map.get_mut(&id) else { continue };
            // A connected session gets the limit when it goes offline.
            let is_connected = session.owner.is_some();
            if is_connected || !session.expiry.is_durable() {
                continue;
            }

            let outlasts_limit = session.expires_ms().unwrap_or(i64::MAX) > latest_ms;
            if outlasts_limit {
                // After a failover, a claim reserves the session for a client that can still be
                // connected. Its timers are stored only when the claim expires.
                if self.claims.contains(&session.name) {
                    session.start_expiry(clock_ms, max_ms);
                } else {
                    session.take_deadlines(id, &mut rows);
                    session.start_expiry(clock_ms, max_ms);
                    rows.push(session.row(id));
                    deadlines.extend(session.deadlines(id));
                }
            }
            // `get_mut` has unpacked the offline session, so restore its compact form.
            self.map.pack(id);
        }

        self.expiry_unchecked.shrink_to_fit();
        if !rows.is_empty() {
            store_deadlines(cx, rows, deadlines);
        }
    }

    /// Marks a session to end as soon as its owner detaches.
    pub(crate) fn mark_deleted(&mut self, id: SessionId) {
        if let Some(session) = self.get_mut(id) {
            session.deleted = true;
        }
    }

    /// Removes a session, makes its will due, and adds the removal of its deadlines and cursors to
    /// `ops`.
    ///
    /// The caller removes the subscriptions and the row of the returned session.
    pub(crate) fn end_generation(
        &mut self,
        id: SessionId,
        ops: &mut Vec<Op>,
    ) -> Option<Box<Session>> {
        let mut session = self.remove(id)?;
        self.uncount_user(session.user.take());
        session.take_deadlines(id, ops);
        self.wills.extend(session.take_will(id));
        for (log, _) in session.cursors.iter() {
            ops.push(Op::Cursor { name: session_cursor_name(id), log: *log, state: None });
        }
        Some(session)
    }
}

pub(super) fn session_row(id: SessionId, session: &Session, ends_ms: Option<i64>) -> Op {
    let ms = match session.expiry {
        Expiry::Never => None,
        Expiry::After(ms) => Some(ms),
    };
    let value = catalog::row::Writer::default()
        .bytes(&session.name)
        .optional_number(ms)
        .optional_number(ends_ms.map(i64::cast_unsigned))
        .bytes(session.user.as_deref().unwrap_or_default().as_bytes())
        .finish();
    Op::Put { table: table::SESSIONS, key: session_cursor_name(id), value }
}

/// Schedules the deletion of an ended generation's state rows. The empty write is a barrier: it
/// completes after all writes in flight.
pub(crate) fn schedule_state_removal(cx: &impl EventContext<SessionEvent>, id: SessionId) {
    cx.submit(Vec::new(), WriteMode::Async, cx.worker(), move |_| {
        SessionEvent::GenerationEnded(id)
    });
}

/// Returns the state rows of a session, without the session id that starts their keys.
pub(crate) fn read_session_state(cx: &impl Context, id: SessionId) -> Vec<(Bytes, Bytes)> {
    let prefix = id.to_be_bytes();
    // Start with a small page and grow it, because the scan does not stop at the end of this
    // session's rows, and anything beyond them is wasted.
    let mut page_size = STATE_PAGE_MIN;
    let mut from = prefix.to_vec();
    let mut rows = Vec::new();
    loop {
        let page = cx.engine().scan(table::SESSION_STATE, &from, page_size);
        let last_key = page.last().map(|(key, _)| key.clone());
        let rows_before = rows.len();
        let of_session = page.into_iter().take_while(|(key, _)| key.starts_with(&prefix));
        rows.extend(of_session.map(|(key, value)| (key.slice(prefix.len()..), value)));

        let has_filled_page = rows.len() == rows_before + page_size;
        if !has_filled_page {
            return rows;
        }
        let Some(last_key) = last_key else { return rows };
        // Appending a NUL gives the lowest key that follows.
        from = [&last_key[..], &[0]].concat();
        page_size = STATE_PAGE_MAX.min(page_size * STATE_PAGE_GROWTH);
    }
}
