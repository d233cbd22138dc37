//! The wills of sessions: when they are stored, cancelled and due (ADR 47).
//!
//! ```text
//! attach --> connected --connection ends, or crash--> scheduled --timer, session ends--> due
//!                |                                        |
//!                '--> discarded by the client             '--> cancelled by an attach in time
//! ```
//!
//! After a failover, a claim reserves a session for its last connection (ADR 88). The timers and
//! the delayed will of a claimed session are stored only when the claim expires.

use std::num::NonZero;

use broker_api::Expiry;
use bytes::Bytes;
use storage::Op;

use super::claims::CLAIM_GRACE_MS;
use super::{Session, Sessions};
use crate::auth::authorizer::Authorizer;
use crate::context::Context;
use crate::context::durable_timers::{Deadline, DeadlineKind, DurableTimers};
use crate::context::ids::SessionId;
use crate::context::tables::{OpenError, each_row, table};
use crate::routing::target::hash;
use crate::scheduler::message::DelayedMessage;
use crate::will::{DueWill, SessionWill, WillClient, WillRow, WillState, remove_will_op};

/// The time after a crash in which subscribers can reconnect before the wills of the clients that
/// were connected are published.
const RECOVERY_GRACE_MS: u64 = 5_000;

impl Session {
    /// Returns the operation that stores the session's will, if it has one.
    pub(super) fn will_row(&self, id: SessionId, authorizer: &Authorizer) -> Option<Op> {
        self.will.as_ref()?.put_op(id, &self.name, authorizer)
    }

    /// Takes the session's will for immediate publication.
    pub(super) fn take_will(&mut self, id: SessionId) -> Option<DueWill> {
        let client = WillClient { name: self.name.to_vec(), session: id, hash: hash(&self.name) };
        Some(due_will(*self.will.take()?, Some(client)))
    }

    /// Returns the time until which the will waits for a client that the cluster has disconnected.
    pub(crate) fn return_deadline_ms(&self) -> Option<i64> {
        self.will.as_ref().filter(|will| will.awaits_return)?.timer_ms()
    }

    /// Limits a will delay to the session's expiry interval [MQTT-3.1.2-8].
    pub(crate) fn cap_will_delay(&self, delay_ms: u64) -> u64 {
        match self.expiry {
            Expiry::After(expiry_ms) => delay_ms.min(expiry_ms),
            Expiry::Never => delay_ms,
        }
    }
}

impl Sessions {
    /// Takes the due wills, which the caller publishes without the broker lock.
    pub(crate) fn take_wills(&mut self) -> Vec<DueWill> {
        std::mem::take(&mut self.wills)
    }

    /// Keeps a due will that was rejected for lack of capacity.
    pub(crate) fn put_back_will(&mut self, will: DueWill) {
        self.blocked_wills.push(will);
    }

    /// Queues the rejected wills for another attempt.
    pub(crate) fn retry_wills(&mut self) {
        self.wills.append(&mut self.blocked_wills);
    }

    /// Replaces the will of a session, and returns the previous one.
    pub(crate) fn replace_will(
        &mut self,
        id: SessionId,
        will: Option<Box<SessionWill>>,
    ) -> Option<Box<SessionWill>> {
        let session = self.map.get_mut(&id)?;
        let before = session.attachment_memory();
        let replaced = std::mem::replace(&mut session.will, will);
        self.memory.adjust(before, session.attachment_memory());
        replaced
    }

    /// Returns `true` if the connection of a session has a will.
    pub(crate) fn has_connected_will(&self, id: SessionId) -> bool {
        self.get(id).and_then(|session| session.will.as_ref()?.delay_ms()).is_some()
    }

    /// Returns `true` if the named session has a will that waits for its timer.
    pub(crate) fn has_scheduled_will(&self, name: &[u8]) -> bool {
        self.id_of(name).and_then(|id| self.get(id)?.will.as_ref()?.timer_ms()).is_some()
    }

    /// Queues the will of a session for immediate publication, if the session exists and has one.
    pub(crate) fn make_will_due(&mut self, id: SessionId) {
        let Some(session) = self.map.get_mut(&id) else { return };
        let before = session.attachment_memory();
        self.wills.extend(session.take_will(id));
        self.memory.adjust(before, session.attachment_memory());
    }

    /// Cancels the will of a session's previous connection, or publishes it if it is already due.
    pub(crate) fn cancel_will(&mut self, id: SessionId, clock_ms: i64, ops: &mut Vec<Op>) {
        let Some(will) = self.get(id).and_then(|session| session.will.as_ref()) else { return };
        if let Some(at_ms) = will.timer_ms() {
            ops.push(will_deadline(id, at_ms).remove());
        }
        let is_due = matches!(will.state, WillState::Scheduled { due_ms } if due_ms <= clock_ms);
        if is_due && !will.awaits_return {
            self.make_will_due(id);
            return;
        }

        let removed = self.replace_will(id, None);
        if let Some(row) = removed.and_then(|will| will.row) {
            ops.push(remove_will_op(row));
        }
    }

    /// Makes the will of a session due, unless the deadline is stale.
    pub(crate) fn on_will_due(&mut self, due: Deadline) {
        let id = SessionId(due.object);
        if self.get(id).and_then(|session| session.will.as_ref()?.timer_ms()) == Some(due.at_ms) {
            self.make_will_due(id);
        }
    }

    /// Restores all wills, and notes their missing timers, because a timer row can be removed while
    /// its will still waits for capacity. `ops` receives the rows that have changed.
    pub(crate) fn restore_wills(
        &mut self,
        cx: &impl Context,
        deadlines: &mut DurableTimers,
        authorizer: &Authorizer,
        ops: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        let engine = cx.engine();
        // The closure returns `false` for a row that cannot be decoded.
        each_row(engine, table::WILLS, |key, value| {
            let Ok(id) = key[..].try_into().map(SessionId::from_be_bytes) else { return false };
            self.reserve_id(id);
            let Some(WillRow { mut will, session, name }) = WillRow::read(id, value) else {
                return false;
            };

            // When a connection ends, the delay of its will is replaced by a due time. A will that
            // still has its delay therefore belongs to a client that was connected.
            let was_connected = will.delay_ms().is_some();
            let connected_name = was_connected.then_some(name);
            let Some(owner) = self.find_or_create_session(id, session, connected_name) else {
                // No session keeps the will, so it is published without a delay.
                if was_connected {
                    let delay_ms = 0;
                    let timer_ms = 0;
                    will.schedule(engine.clock_ms(), cx.now().unix_ms, delay_ms, timer_ms);
                }
                self.wills.push(due_will(will, None));
                return true;
            };

            ops.extend(self.restore_will(cx, deadlines, authorizer, owner, will));
            true
        })
    }

    /// Returns the session that keeps a restored will, or `None` if the will is due at once.
    ///
    /// `name` is given if the client was connected. If its session was not durable, an empty one
    /// holds the name, so that the will precedes the messages of the client's next connection.
    fn find_or_create_session(
        &mut self,
        row: SessionId,
        session: SessionId,
        name: Option<Bytes>,
    ) -> Option<SessionId> {
        if self.map.contains_key(&session) {
            return Some(session);
        }

        let name = name?;
        match self.id_of(&name) {
            Some(other) if self.get(other)?.persisted => None,
            Some(other) => Some(other),
            None => {
                self.insert(row, Session::new(Box::from(&name[..]), Expiry::After(0)));
                Some(row)
            }
        }
    }

    /// Gives a restored will to its session. If the client was connected, the connection counts as
    /// lost now. Returns the will's row if it has changed.
    fn restore_will(
        &mut self,
        cx: &impl Context,
        deadlines: &mut DurableTimers,
        authorizer: &Authorizer,
        id: SessionId,
        mut will: SessionWill,
    ) -> Option<Op> {
        // If the session already has a restored will, make that one due. It belongs to an earlier
        // connection, because the rows are read in the order of their connections.
        self.make_will_due(id);

        let engine = cx.engine();
        let session = self.map.get_mut(&id)?;
        let is_claimed = self.claims.contains(&session.name);

        let Some(requested_delay_ms) = will.delay_ms() else {
            // The connection had already ended, so the will keeps its schedule.
            self.attach_restored_will(cx, deadlines, id, will, is_claimed);
            return None;
        };

        // The client was connected when the broker stopped. Start the will's delay now, but give
        // the client at least the grace period to reconnect.
        let grace_ms = if is_claimed { CLAIM_GRACE_MS } else { RECOVERY_GRACE_MS };
        let delay_ms = session.cap_will_delay(requested_delay_ms);
        let timer_ms = delay_ms.max(grace_ms);
        will.schedule(engine.clock_ms(), cx.now().unix_ms, delay_ms, timer_ms);
        // The change of the leader has ended the connection if it does not continue, so its client
        // is not at fault.
        will.awaits_return = is_claimed;

        // Store a delay that exceeds the grace period, so that a further crash does not restart it.
        let must_store = delay_ms > grace_ms && !is_claimed;
        let row = if must_store { will.put_op(id, &session.name, authorizer) } else { None };

        // A session that is not durable lasts only until its will is published.
        if !session.expiry.is_durable() {
            session.expires_ms = NonZero::new(will.will.at_ms);
            let end_timer_ms = if is_claimed { None } else { session.expires_ms() };
            // This notes the timer as missing unless it is stored.
            deadlines.expect(engine, DeadlineKind::SessionEnd, id.0, end_timer_ms);
        }

        self.attach_restored_will(cx, deadlines, id, will, is_claimed);
        row
    }

    /// Gives a scheduled will to its session, and notes its timer row if that is missing.
    fn attach_restored_will(
        &mut self,
        cx: &impl Context,
        deadlines: &mut DurableTimers,
        id: SessionId,
        will: SessionWill,
        is_claimed: bool,
    ) {
        // The timers of a claimed session are stored only when its claim expires.
        let timer_ms = if is_claimed { None } else { will.timer_ms() };
        deadlines.expect(cx.engine(), DeadlineKind::Will, id.0, timer_ms);
        self.replace_will(id, Some(Box::new(will)));
    }
}

/// Returns the timer of a session's will.
fn will_deadline(id: SessionId, at_ms: i64) -> Deadline {
    Deadline { at_ms, kind: DeadlineKind::Will, object: id.0 }
}

fn due_will(will: SessionWill, client: Option<WillClient>) -> DueWill {
    let DelayedMessage { publish, principal, .. } = will.will;
    DueWill { publish, principal, row: will.row, client: client.map(Box::new) }
}
