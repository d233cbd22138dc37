//! What becomes of deliveries: acknowledged, rejected, returned. And of what waits: purged.

use model::record::DeadLetterReason;
use protocol::{ConnId, DeliveryTag, Reply, RequestError, RequestId, Settle, Settlement};

use crate::conns::UnackedDelivery;
use crate::state::BrokerState;
use crate::turn::RequestContext;

impl BrokerState {
    /// Settles deliveries of queues and of the claimed session.
    pub(crate) fn settle(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        settle: Settle,
    ) {
        let mut touched = Vec::new();
        let mut unknown = false;
        let mut session_tags = Vec::new();
        let (records, tags): (Vec<DeliveryTag>, Vec<DeliveryTag>) =
            settle.tags.into_iter().partition(|tag| self.consumers.contains(tag.source));
        if !records.is_empty() {
            unknown = !self.settle_records(cx, conn, &records, settle.outcome);
        }
        if let Settlement::Extend(_) = settle.outcome {
            unknown |= !tags.is_empty();
            return match unknown {
                true => cx.reject(conn, request_id, RequestError::NotFound),
                false => cx.reply(conn, request_id, Reply::Done),
            };
        }
        for tag in tags {
            let found = self.connections.rare_of(conn).and_then(|rare| {
                let unacked = rare.unsettled.remove(&tag)?;
                for window in &unacked.windows {
                    if let Some(window) = rare.windows.get_mut(window) {
                        window.used = window.used.saturating_sub(1);
                    }
                }
                Some(unacked)
            });
            match found {
                Some(unacked) => {
                    touched.push(unacked.queue);
                    self.settle_one(cx, unacked, settle.outcome);
                }
                None => session_tags.push(tag),
            }
        }
        if !session_tags.is_empty() {
            unknown |= !self.settle_session(cx, conn, &session_tags, settle.outcome);
        }
        if settle.outcome != Settlement::Ack {
            touched.sort_unstable();
            touched.dedup();
            for queue in std::mem::take(&mut touched) {
                self.after_requeue(cx, queue);
            }
        }
        // A window that opened may belong to any queue that this connection consumes.
        if let Some(rare) = self.connections.rare_of(conn) {
            touched.extend(rare.consumers.values());
        }
        touched.sort_unstable();
        touched.dedup();
        if touched.len() > 1 {
            // They may share the window that opened, and the first one takes what it lets through.
            let first = self.random() % touched.len() as u64;
            touched.rotate_left(usize::try_from(first).unwrap_or(0));
        }
        for queue in touched {
            self.dispatch(cx, queue);
        }
        if unknown {
            cx.reject(conn, request_id, RequestError::NotFound);
        } else {
            cx.reply(conn, request_id, Reply::Done);
        }
    }

    pub(crate) fn settle_one(
        &mut self,
        cx: &mut RequestContext<'_>,
        unacked: UnackedDelivery,
        outcome: Settlement,
    ) {
        let UnackedDelivery { queue: id, mut entry, .. } = unacked;
        if let Some(queue) = self.queues.get_mut(id) {
            queue.unacked = queue.unacked.saturating_sub(1);
        }
        let after_ms = match outcome {
            Settlement::Ack => {
                self.queues.acknowledge(id, &entry);
                return self.flush_soon(cx);
            }
            Settlement::Reject => {
                return self.dead_letter(cx, id, entry, DeadLetterReason::Rejected);
            }
            Settlement::RequeueUndelivered | Settlement::Unsubscribed => {
                entry.deliveries = entry.deliveries.saturating_sub(1);
                self.queues.record_state(id, &entry, 0);
                0
            }
            Settlement::Requeue => {
                entry.redelivered = true;
                0
            }
            Settlement::RequeueAfter(after_ms) => {
                entry.redelivered = true;
                after_ms
            }
            Settlement::Extend(_) => unreachable!("what has no deadline is not extended"),
        };
        let Some(queue) = self.queues.get_mut(id) else {
            return self.queues.acknowledge(id, &entry);
        };
        let limit = queue.declaration.options().delivery_limit;
        let was_seen =
            !matches!(outcome, Settlement::RequeueUndelivered | Settlement::Unsubscribed);
        if was_seen && limit.is_some_and(|limit| entry.deliveries > limit) {
            return self.dead_letter(cx, id, entry, DeadLetterReason::DeliveryLimit);
        }
        if after_ms == 0 {
            return queue.backlog.put_back(entry);
        }
        let clock = cx.shared.engine.clock_ms();
        let not_before = clock.saturating_add(i64::try_from(after_ms).unwrap_or(i64::MAX));
        let key = (not_before, entry.order);
        self.queues.record_state(id, &entry, not_before);
        self.flush_soon(cx);
        if let Some(queue) = self.queues.get_mut(id)
            && queue.delay(entry, not_before, clock)
        {
            self.queues.page_out.entry(id).or_default().push(key);
        }
        self.arm_queue_timer(cx, id);
    }

    /// Messages came back to a queue: consumers get them, and its limits hold.
    pub(super) fn after_requeue(&mut self, cx: &mut RequestContext<'_>, id: u64) {
        self.dispatch(cx, id);
        self.enforce_limits(cx, id);
    }

    /// Removes the messages that wait, delayed ones too; how many were ready.
    pub(crate) fn purge(&mut self, cx: &RequestContext<'_>, id: u64) -> u64 {
        let Some(queue) = self.queues.get_mut(id) else { return 0 };
        let count = queue.len() as u64;
        let removed = queue.backlog.take_all();
        for entry in &removed {
            self.queues.acknowledge(id, entry);
        }
        self.purge_paged(cx, id);
        if self.queues.settled.contains_key(&id) {
            self.flush_soon(cx);
        }
        count
    }

    pub(crate) fn set_paused(&mut self, cx: &mut RequestContext<'_>, conn: ConnId, paused: bool) {
        let Some(state) = self.connections.get_mut(conn) else { return };
        state.paused = paused;
        cx.shared.paused.set(conn, paused);
        if paused {
            return;
        }
        let session = state.session();
        let queues: Vec<u64> =
            state.rare.iter().flat_map(|rare| rare.consumers.values().copied()).collect();
        for queue in queues {
            self.dispatch(cx, queue);
        }
        self.resume_members(cx, conn);
        self.schedule_retained(cx, conn);
        if let Some(session) = session {
            self.resume_session(cx, session);
        }
    }
}
