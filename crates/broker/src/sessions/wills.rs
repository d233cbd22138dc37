//! The wills of sessions: when they are stored, dropped and due.

use bytes::Bytes;
use storage::{Engine, Op};

use super::{Session, Sessions};
use crate::auth::authorizer::Authorizer;
use crate::context::durable_timers::{Deadline, DeadlineKind, DurableTimers};
use crate::context::ids::SessionId;
use crate::context::tables::{OpenError, each_row, table};
use crate::will::{DueWill, Will, remove_will_op};

impl Session {
    /// Returns the operation that stores the session's will, if it has one.
    pub(super) fn will_row(&self, id: SessionId, authorizer: &Authorizer) -> Option<Op> {
        self.will.as_ref()?.row(id, false, authorizer)
    }

    /// Cancels the session's will.
    pub(super) fn drop_will(&mut self, id: SessionId, ops: &mut Vec<Op>) {
        if self.will.take().is_some() && self.persisted {
            ops.push(remove_will_op(id));
        }
    }

    /// Takes the session's will for immediate publication.
    pub(super) fn take_will(&mut self, id: SessionId) -> Option<DueWill> {
        let Will { publish, principal, .. } = *self.will.take()?;
        Some(DueWill { publish, principal, session: self.persisted.then_some(id) })
    }
}

impl Sessions {
    /// Takes the due wills, which the caller publishes without the broker lock.
    pub(crate) fn take_wills(&mut self) -> Vec<DueWill> {
        std::mem::take(&mut self.wills)
    }

    /// Queues a will or delayed message that has no session for immediate publication.
    pub(crate) fn push_due_will(&mut self, will: Will, id: SessionId) {
        let Will { publish, principal, .. } = will;
        self.wills.push(DueWill { publish, principal, session: Some(id) });
    }

    /// Keeps a due will that was rejected for lack of capacity.
    pub(crate) fn put_back_will(&mut self, will: DueWill) {
        self.blocked_wills.push(will);
    }

    /// Queues the rejected wills for another attempt.
    pub(crate) fn retry_wills(&mut self) {
        for will in std::mem::take(&mut self.blocked_wills) {
            // If the session has a newer will, the row belongs to that one and must not be removed.
            let session = will.session.filter(|session| {
                self.map.get(session).is_none_or(|session| session.will.is_none())
            });
            self.wills.push(DueWill { session, ..will });
        }
    }

    /// Restores all wills. Those of ended sessions are due immediately. The timers of the others
    /// are checked, because a timer row can be removed while its will is still waiting for
    /// capacity.
    pub(crate) fn restore_wills(
        &mut self,
        engine: &dyn Engine,
        deadlines: &mut DurableTimers,
        mut on_delayed: impl FnMut(&Bytes),
    ) -> Result<(), OpenError> {
        each_row(engine, table::WILLS, |key, value| {
            let id = key[..].try_into().map(SessionId::from_be_bytes);
            let (Ok(id), Some((will, is_delayed))) = (id, Will::read(value.clone())) else {
                return false;
            };
            self.reserve_id(id);
            let session = self.map.get_mut(&id);
            if session.is_some() || is_delayed {
                deadlines.expect(engine, DeadlineKind::Will, id.0, [will.at_ms]);
            }
            match session {
                Some(session) => session.will = Some(Box::new(will)),
                None if is_delayed => on_delayed(&value),
                None => self.push_due_will(will, id),
            }
            true
        })
    }

    pub(crate) fn set_will(&mut self, id: SessionId, will: Option<Box<Will>>) {
        if let Some(session) = self.map.get_mut(&id) {
            let before = session.attachment_memory();
            session.will = will;
            self.memory.adjust(before, session.attachment_memory());
        }
    }

    /// Makes the will of a session due, unless the deadline is stale.
    pub(crate) fn on_will_due(&mut self, due: Deadline) {
        let Some(session) = self.map.get_mut(&SessionId(due.object)) else { return };
        if session.will.as_ref().is_some_and(|will| will.at_ms == due.at_ms) {
            self.wills.extend(session.take_will(SessionId(due.object)));
        }
    }
}
