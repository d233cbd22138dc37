//! Delays an attach until the messages and the will of the client's previous connection were
//! delivered, so that the new connection cannot overtake them (ADR 42).
//!
//! The state is kept by session name, because a clean start replaces the session.

use broker_api::ConnId;

use super::{SessionEvent, Sessions};
use crate::context::EventContext;
use crate::context::ids::SessionId;
use crate::will::DueWill;

/// The undelivered messages of a client's earlier connections.
#[derive(Debug, Default)]
pub(super) struct Drain {
    /// The number of connections with undelivered messages.
    connections: u32,
    /// The wills that are published after those messages.
    wills: Vec<DueWill>,
    /// The attach that waits for both, and the worker that completes it.
    attach: Option<(u16, SessionEvent)>,
}

impl Sessions {
    /// Delays the attaches of the named session until [`Sessions::end_drain`].
    pub(crate) fn begin_drain(&mut self, name: &[u8]) {
        self.draining.entry(Box::from(name)).or_default().connections += 1;
    }

    /// Makes the due wills wait for the messages of the named session's earlier connections.
    pub(crate) fn defer_wills(&mut self, name: &[u8]) {
        if let Some(drain) = self.draining.get_mut(name) {
            drain.wills.append(&mut self.wills);
        }
    }

    /// Records that a connection's messages were delivered, and continues the waiting attach.
    ///
    /// If wills are returned, the caller must deliver them and then call this method again.
    pub(crate) fn end_drain(
        &mut self,
        cx: &impl EventContext<SessionEvent>,
        name: &[u8],
    ) -> Vec<DueWill> {
        let Some(drain) = self.draining.get_mut(name) else { return Vec::new() };
        if drain.connections > 1 {
            drain.connections -= 1;
            return Vec::new();
        }
        if !drain.wills.is_empty() {
            return std::mem::take(&mut drain.wills);
        }

        let finished = self.draining.remove(name);
        if let Some((worker, event)) = finished.and_then(|drain| drain.attach) {
            cx.post(worker, event);
        }
        Vec::new()
    }

    /// Returns `true` if the client of a session has earlier connections with undelivered messages.
    pub(crate) fn is_draining(&self, id: SessionId) -> bool {
        self.get(id).is_some_and(|session| self.draining.contains_key(&*session.name))
    }

    /// Posts the event that completes the attach of `conn`, once the earlier connections have no
    /// undelivered messages. In the worker queue, the event follows the messages that they sent
    /// there.
    pub(crate) fn post_after_drain(
        &mut self,
        cx: &impl EventContext<SessionEvent>,
        id: SessionId,
        conn: ConnId,
        event: SessionEvent,
    ) {
        let session = self.map.get(&id).filter(|session| session.owner == Some(conn));
        match session.and_then(|session| self.draining.get_mut(&*session.name)) {
            Some(drain) => drain.attach = Some((conn.worker, event)),
            None => cx.post(conn.worker, event),
        }
    }
}
