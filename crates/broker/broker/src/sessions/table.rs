//! The sessions by id. An offline session is packed, and is unpacked when it is needed (ADR 72).
//!
//! Packing loses nothing, so it can happen at any time. The memory budget always counts the
//! unpacked size, because all clients can reconnect at once.

use std::cell::OnceCell;

use broker_api::ConnId;
use model::sharded::ShardedMap;
use storage::LogId;

use super::Session;
use super::cursor::SessionCursor;
use super::packed::{PackedSession, SessionSummary};
use crate::context::ids::SessionId;

/// One session in at least one of its two forms. If it has both, they are equal.
#[derive(Debug)]
pub(super) struct SessionSlot {
    packed: Option<PackedSession>,
    unpacked: OnceCell<Box<Session>>,
}

impl SessionSlot {
    fn packed(&self) -> &PackedSession {
        self.packed.as_ref().expect("a session has one of its forms")
    }

    fn get(&self) -> &Session {
        self.unpacked.get_or_init(|| Box::new(self.packed().unpack()))
    }

    fn get_mut(&mut self) -> &mut Session {
        if let Some(packed) = self.packed.take() {
            self.unpacked.get_or_init(|| Box::new(packed.unpack()));
        }
        self.unpacked.get_mut().expect("the session was just unpacked")
    }

    fn pack(&mut self) {
        if self.packed.is_none() {
            self.packed = self.unpacked.get_mut().and_then(|session| PackedSession::take(session));
        }
        if self.packed.is_some() {
            self.unpacked.take();
        }
    }

    pub(super) fn is_packed(&self) -> bool {
        self.unpacked.get().is_none()
    }

    pub(super) fn name(&self) -> &[u8] {
        self.unpacked.get().map_or_else(|| self.packed().name(), |session| &session.name)
    }

    pub(super) fn owner(&self) -> Option<ConnId> {
        self.unpacked.get()?.owner
    }

    pub(super) fn summary(&self) -> SessionSummary {
        match self.unpacked.get() {
            Some(session) => SessionSummary::of(session),
            None => self.packed().summary(),
        }
    }

    /// Reads the session without leaving it unpacked.
    pub(super) fn inspect<T>(&self, read: impl FnOnce(&Session) -> T) -> T {
        match self.unpacked.get() {
            Some(session) => read(session),
            None => read(&self.packed().unpack()),
        }
    }

    pub(super) fn has_cursor(&self, log: LogId) -> bool {
        match self.unpacked.get() {
            Some(session) => session.cursors.contains_key(&log),
            None => self.packed().cursors().any(|(cursor_log, _)| cursor_log == log),
        }
    }

    /// Visits the cursors without unpacking the rest of the session.
    pub(super) fn for_each_cursor(&self, mut visit: impl FnMut(LogId, &SessionCursor)) {
        match self.unpacked.get() {
            Some(session) => session.cursors.iter().for_each(|(log, cursor)| visit(*log, cursor)),
            None => self.packed().cursors().for_each(|(log, cursor)| visit(log, &cursor)),
        }
    }
}

/// The sessions by id.
#[derive(Debug, Default)]
pub(super) struct SessionTable {
    slots: ShardedMap<SessionId, SessionSlot>,
    /// The session that [`SessionTable::restoring`] has returned last.
    restoring: Option<SessionId>,
}

impl SessionTable {
    pub(super) fn slots(&self) -> &ShardedMap<SessionId, SessionSlot> {
        &self.slots
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn contains_key(&self, id: &SessionId) -> bool {
        self.slots.contains_key(id)
    }

    pub(super) fn get(&self, id: &SessionId) -> Option<&Session> {
        self.slots.get(id).map(SessionSlot::get)
    }

    pub(super) fn get_mut(&mut self, id: &SessionId) -> Option<&mut Session> {
        self.slots.get_mut(id).map(SessionSlot::get_mut)
    }

    /// Returns a session whose rows are being restored, and packs the previous one.
    pub(super) fn restoring(&mut self, id: SessionId) -> Option<&mut Session> {
        if let Some(previous) = self.restoring.replace(id).filter(|previous| *previous != id) {
            self.pack(previous);
        }
        self.get_mut(&id)
    }

    pub(super) fn insert(&mut self, id: SessionId, session: Session) {
        self.slots.insert(id, SessionSlot { packed: None, unpacked: Box::new(session).into() });
    }

    pub(super) fn remove(&mut self, id: SessionId) -> Option<Box<Session>> {
        let mut slot = self.slots.remove(&id)?;
        // The call unpacks the session.
        slot.get_mut();
        slot.unpacked.into_inner()
    }

    /// Packs a session, unless it is in use.
    pub(super) fn pack(&mut self, id: SessionId) {
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.pack();
        }
    }

    /// Changes the selected sessions, and packs each of them again.
    pub(super) fn update(
        &mut self,
        is_selected: impl Fn(&SessionSlot) -> bool,
        mut change: impl FnMut(SessionId, &mut Session),
    ) {
        for (id, slot) in self.slots.iter_mut().filter(|(_, slot)| is_selected(slot)) {
            change(*id, slot.get_mut());
            slot.pack();
        }
    }
}
