//! Keeps transient messages in order with the records that a session gets from a log (ADR 42).
//!
//! A transient message is delivered at once unless the session has a backlog in the log. Otherwise
//! it waits until the session has been sent the records before its position.
//!
//! Any worker can deliver a transient message, but only the connection's own worker delivers the
//! backlog. That worker first has the others flush their output, which it would otherwise overtake.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use broker_api::{ConnId, Delivery, detached};
use storage::LogId;

use super::cursor::{SessionCursor, WaitingMessages};
use super::{Session, SessionEvent, Sessions};
use crate::context::ids::SessionId;
use crate::context::{Context, EventContext};
use crate::drops::{DropKind, DropLocation, count_client_drops};

/// Maximum size of the messages that wait behind one cursor, as a percentage of the memory budget
/// and in bytes.
const CURSOR_LIMIT: (u64, usize) = (2, 8 << 20);
/// The same limit for all sessions together.
const TOTAL_LIMIT: (u64, usize) = (5, 1 << 30);
/// Bytes that can wait behind a cursor regardless of the other sessions.
const RESERVED_BYTES: usize = 4 << 10;
/// Estimated size of a waiting message without its record.
const OVERHEAD: usize = 400;

/// The position of a message relative to the records of a log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogPosition {
    pub(crate) log: LogId,
    /// The message follows all records below this offset.
    pub(crate) offset: u64,
    /// The message is the record at that offset.
    pub(crate) is_stored: bool,
}

impl Sessions {
    /// Sends a delivery without a tag to the connection of a session, after its backlog. A session
    /// that has ended gets nothing.
    pub(crate) fn deliver_behind(
        &mut self,
        cx: &mut impl Context,
        id: SessionId,
        owner: ConnId,
        position: LogPosition,
        delivery: Delivery,
    ) {
        let Some(session) = self.map.get_mut(&id) else { return };
        session.deliver_behind(cx, &self.waiting_bytes, owner, position, delivery);
    }

    /// Records the response to a [`SessionEvent::Flush`].
    pub(crate) fn on_worker_flushed(&mut self, id: SessionId, log: LogId) {
        if let Some(cursor) = self.get_mut(id).and_then(|session| session.cursors.get_mut(&log)) {
            // The count is already 0 if the cursor was removed and created again since the request.
            cursor.flushing = cursor.flushing.saturating_sub(1);
        }
    }
}

impl Session {
    /// Returns `true` if `worker` can send a transient message now, because `log` has no backlog.
    #[inline]
    pub(super) fn admits_transient(&mut self, log: LogId, worker: u16, owner: ConnId) -> bool {
        let Some(cursor) = self.cursors.get_mut(&log) else { return true };
        if cursor.has_backlog() {
            return false;
        }

        // Remember this worker, because it must flush the message before the owner's worker delivers
        // a later backlog.
        if worker != owner.worker && !cursor.senders.contains(&worker) {
            cursor.senders.push(worker);
        }
        true
    }

    /// Sends a delivery that needs no acknowledgement, without overtaking the session's backlog in
    /// the same log. If there is a backlog, the delivery waits behind it, or is dropped if too many
    /// bytes already wait. `total` counts the waiting bytes of all sessions.
    pub(super) fn deliver_behind(
        &mut self,
        cx: &mut impl Context,
        total: &Arc<AtomicUsize>,
        owner: ConnId,
        position: LogPosition,
        delivery: Delivery,
    ) {
        if self.admits_transient(position.log, cx.worker(), owner) {
            cx.sink().deliver(owner, delivery);
            return;
        }

        let cursor = self.cursors.get_mut(&position.log).expect("a backlog belongs to a cursor");
        let waiting = cursor.waiting.get_or_insert_with(|| {
            let messages = VecDeque::new();
            let total = total.clone();
            Box::new(WaitingMessages { messages, bytes: 0, total })
        });
        // Each cursor may use `RESERVED_BYTES` even if all sessions together are at their limit.
        let limit = |(percent, max)| cx.budget().share(percent, max);
        let is_full = waiting.bytes >= limit(CURSOR_LIMIT)
            || (waiting.bytes >= RESERVED_BYTES
                && total.load(Ordering::Relaxed) >= limit(TOTAL_LIMIT));
        if is_full {
            let reason = "too many transient messages wait behind its backlog; consume faster, or \
                          publish them as persistent messages";
            count_client_drops(
                cx,
                DropKind::NoMemory,
                1,
                DropLocation::Session(&self.name),
                reason,
                &|| self.logged_client(cx.tenant()),
            );
            return;
        }

        let bytes = OVERHEAD + delivery.message.record.size();
        // Copy the message, so that it does not keep a larger buffer in memory while it waits.
        let delivery = Delivery { message: detached(&delivery.message), ..delivery };
        waiting.push(position.offset, delivery, bytes);
    }
}

/// Asks the workers that have sent transient messages to flush them, if the cursor has a backlog.
pub(super) fn flush_senders(
    cx: &impl EventContext<SessionEvent>,
    session: SessionId,
    log: LogId,
    cursor: &mut SessionCursor,
) {
    if cursor.has_backlog() {
        for sender in cursor.senders.drain(..) {
            cursor.flushing += 1;
            cx.post(sender, SessionEvent::Flush { session, log, worker: cx.worker() });
        }
    }
}

/// Delivers the waiting messages that precede the record at `offset`.
pub(super) fn release_waiting(
    cx: &mut impl Context,
    cursor: &mut SessionCursor,
    owner: ConnId,
    offset: u64,
) {
    let Some(waiting) = &mut cursor.waiting else { return };
    while let Some(delivery) = waiting.pop_before(offset) {
        cx.sink().deliver(owner, delivery);
    }
    if waiting.messages.is_empty() {
        cursor.waiting = None;
    }
}
