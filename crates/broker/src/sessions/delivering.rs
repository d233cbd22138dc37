//! Messages for sessions as they are committed.

use std::sync::Arc;

use model::record::DeliveryGuarantee;
use protocol::{ConnId, Delivery, DeliveryTag, Matched, Message, Settlement};
use storage::LogId;

use super::{Session, SessionCursor, Sessions};
use crate::completion::{BrokerEvent, EventKind};
use crate::router::Route;
use crate::state::BrokerState;
use crate::stats::add;
use crate::turn::RequestContext;

/// Messages that wait for a window beside the log; beyond them the session reads the log again.
const PENDING_MAX: usize = 256;
/// The same, in bytes.
const PENDING_BYTES: usize = 256 * 1024;

impl BrokerState {
    /// Gives a message to the durable sessions of its route: `stored` ones once, by their cursor;
    /// others live, to owners that are there. `from` is the session that has published it, whose owner
    /// may have gone since. The number of sessions.
    pub(crate) fn deliver_to_sessions(
        &mut self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        route: &Route,
        (stored, from): (Option<(LogId, u64)>, Option<u64>),
    ) -> u32 {
        if route.sessions.is_empty() {
            return 0;
        }
        let persistent = message.record.guarantee > DeliveryGuarantee::AtMostOnce;
        let stored = stored.filter(|_| persistent);
        let Sessions { map, dirty, offline, .. } = &mut self.sessions;
        let offline = offline.skip_set(stored.map(|(log, _)| log));
        for (id, numbers) in &route.sessions {
            if offline.contains(*id) && from != Some(*id) {
                continue;
            }
            let Some(session) = map.get_mut(id) else { continue };
            let mut mark_offline = || session.owner.is_none() && offline.insert(*id);
            let is_own = from == Some(*id) || session.is_owned_by(message.publisher);
            let numbers = session.without_no_local(numbers, is_own);
            let owner = session.owner.filter(|_| session.attached);
            let Some((log, offset)) = stored else {
                if let (Some(owner), Some(numbers)) = (owner, numbers) {
                    cx.sink.deliver(owner, delivery(message, numbers, None, false));
                }
                mark_offline();
                continue;
            };
            let cursor = session.cursors.get_or_insert_with(log, || SessionCursor::at(offset));
            if numbers.is_none() {
                // Its owner's own. The log does not tell, when it is read again.
                cursor.settle(offset);
                dirty.insert(*id);
            }
            if !cursor.caught_up {
                mark_offline();
                continue;
            }
            if offset < cursor.next {
                continue;
            }
            dirty.insert(*id);
            let Some(owner) = owner else {
                cursor.caught_up = false;
                cursor.next = offset;
                mark_offline();
                continue;
            };
            let Some(numbers) = numbers else {
                cursor.next = offset + 1;
                continue;
            };
            // Whatever an owner gets by its cursor, it gets through its own worker: two ways to one
            // connection would overtake each other.
            let elsewhere = owner.worker != cx.worker;
            if !elsewhere
                && cursor.pending.is_empty()
                && session.outstanding < session.window
                && self.connections.is_ready(owner)
            {
                cursor.next = offset + 1;
                cursor.inflight.insert(offset);
                session.outstanding += 1;
                let tag = DeliveryTag { source: log.0, offset: offset };
                cx.sink.deliver(owner, delivery(message, numbers, Some(tag), false));
                add(&cx.shared.counters.deliveries, 1);
            } else if cursor.pending.len() < PENDING_MAX && cursor.pending_bytes < PENDING_BYTES {
                cursor.next = offset + 1;
                cursor.pending_bytes += message.record.size();
                cursor.pending.push_back((offset, message.clone(), numbers));
            } else {
                cursor.caught_up = false;
                cursor.next = offset;
            }
            if elsewhere {
                cx.shared.events.post(owner.worker, BrokerEvent(EventKind::ResumeSession(*id)));
            }
        }
        u32::try_from(route.sessions.len()).unwrap_or(u32::MAX)
    }

    pub(crate) fn settle_session(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        tags: &[DeliveryTag],
        outcome: Settlement,
    ) -> bool {
        let Some(id) = self.session_of(conn) else { return false };
        let Some(session) = self.sessions.map.get_mut(&id) else { return false };
        let processed = |log| self.processed.get(&LogId(log)).copied().unwrap_or_default();
        let mut all = true;
        for tag in tags {
            let Some(cursor) = session.cursors.get_mut(&LogId(tag.source)) else {
                all = false;
                continue;
            };
            let open = cursor.inflight.remove(&tag.offset);
            session.outstanding = session.outstanding.saturating_sub(u32::from(open));
            match outcome {
                // What an earlier owner was given can be settled before it is its turn again.
                Settlement::Ack | Settlement::Unsubscribed
                    if !open && cursor.is_ahead(tag.offset) =>
                {
                    cursor.returned.remove(&tag.offset);
                    cursor.settle(tag.offset);
                }
                Settlement::Ack
                | Settlement::Unsubscribed
                | Settlement::Reject
                | Settlement::Requeue
                    if !open =>
                {
                    all = false
                }
                Settlement::Ack | Settlement::Unsubscribed | Settlement::Reject => {
                    cursor.settle(tag.offset)
                }
                Settlement::Requeue
                | Settlement::RequeueAfter(_)
                | Settlement::RequeueUndelivered => {
                    cursor.returned.insert(tag.offset);
                    cursor.rewind_to_unsettled(processed(tag.source));
                }
                Settlement::Extend(_) => unreachable!("what has no deadline is not extended"),
            }
        }
        self.sessions.dirty.insert(id);
        self.flush_soon(cx);
        self.resume_session(cx, id);
        all
    }

    /// What waits for a session's window is read again from its log, where it is asked for.
    pub(crate) fn reread_pending(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        let Some(session) = self.sessions.map.get_mut(&id) else { return };
        for (log, cursor) in session.cursors.iter_mut() {
            if !cursor.pending.is_empty() {
                cursor.rewind_to_unsettled(self.processed.get(log).copied().unwrap_or_default());
            }
        }
        self.resume_session(cx, id);
    }

    /// Goes on handing a session what waits for it, as far as its window goes; what it has to read
    /// for that is read at the end of the turn.
    pub(crate) fn resume_session(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        let Some(session) = self.sessions.map.get_mut(&id) else { return };
        let Some(owner) = session.owner.filter(|_| session.attached) else { return };
        if owner.worker != cx.worker {
            return cx.shared.events.post(owner.worker, BrokerEvent(EventKind::ResumeSession(id)));
        }
        if !self.connections.is_ready(owner) {
            return;
        }
        let logs: Vec<LogId> = session
            .cursors
            .iter()
            .filter(|(_, cursor)| !cursor.pending.is_empty())
            .map(|(log, _)| *log)
            .collect();
        for log in logs {
            while session.has_credit() {
                let cursor = session.cursors.get_mut(&log).expect("listed above");
                let Some((offset, message, numbers)) = cursor.take_pending() else { break };
                deliver_record(cx, session, owner, log, (offset, message, numbers));
            }
        }
        if session.has_credit() && session.cursors.values().any(SessionCursor::is_behind) {
            cx.lagging_sessions.push(id);
        }
    }
}

pub(super) fn deliver_record(
    cx: &mut RequestContext<'_>,
    session: &mut Session,
    owner: ConnId,
    log: LogId,
    (offset, message, numbers): (u64, Arc<Message>, Matched),
) {
    let cursor = session.cursors.get_mut(&log).expect("the caller has it");
    let redelivered = cursor.returned.remove(&offset);
    cursor.inflight.insert(offset);
    session.outstanding += 1;
    let tag = DeliveryTag { source: log.0, offset: offset };
    cx.sink.deliver(owner, delivery(&message, numbers, Some(tag), redelivered));
    add(&cx.shared.counters.deliveries, 1);
}

fn delivery(
    message: &Arc<Message>,
    matched: Matched,
    tag: Option<DeliveryTag>,
    redelivered: bool,
) -> Delivery {
    Delivery {
        message: message.clone(),
        matched,
        tag,
        redelivered,
        deliveries: None,
        retained: false,
        settled: false,
    }
}
