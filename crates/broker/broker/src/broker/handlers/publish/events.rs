//! Handles the results of writes (ADR 104), and the events that keep each publisher's order (ADR 42).
//!
//! A ticket stands for a write whose messages are not delivered yet. Until it ends, the publisher's
//! later unstored messages are held, so that they cannot overtake it. A successor is a step that
//! runs when all messages of a publisher have been delivered.

use broker_api::{AttachSession, RequestError};

use crate::broker::handle::TenantHandle;
use crate::context::sink::ReplyTo;
use crate::context::{Context, EventContext};
use crate::event::OrderEvent;
use crate::publish::fan_out::LogCommit;
use crate::publish::order::Successor;
use crate::publish::write::{PendingRecord, PendingWrite, WriteEffect};
use crate::request_context::RequestContext;

impl TenantHandle {
    /// Handles the result of a write. It delivers the records, and completes the write's effect:
    /// the operation that they belong to as a whole, such as a transaction or a relay step.
    pub(crate) fn on_written(&mut self, cx: &mut RequestContext<'_>, write: PendingWrite) {
        let PendingWrite { mut records, effect, result } = write;
        // If a write with an effect has failed, discard its records, because the effect reports
        // the failure for all of them. Without an effect, each record reports it below.
        if result.is_err() && !matches!(effect, WriteEffect::None) {
            self.abandon(cx, std::mem::take(&mut records));
        }

        let records = records.into_iter().map(|record| record.commit);
        match (effect, result) {
            (WriteEffect::None, _) => self.on_log_commits(cx, records),
            (WriteEffect::Records(pending), result) => {
                self.on_records_written(cx, *pending, result.map(|_| records.collect()))
            }
            (WriteEffect::Atomic(pending), Ok(_)) => self.on_atomic_written(cx, *pending),
            (WriteEffect::Atomic(pending), Err(error)) => {
                self.on_atomic_failed(cx, *pending, &error)
            }
            (WriteEffect::Release { log, next }, Ok(_)) => {
                self.on_log_commits(cx, records.chain([LogCommit::Released(log, next)]))
            }
            (WriteEffect::Release { log, .. }, Err(_)) => {
                self.broker.lock().transaction_handler().suspend_release(log)
            }
            (WriteEffect::ClientEvents(events), result) => {
                self.on_log_commits(cx, records);
                self.on_client_events_written(cx, events, &result);
            }
            (WriteEffect::Relay(step), result) => {
                // Acknowledge only after the deliveries, so that a slow fan-out slows the sender.
                let ack = self.on_step_stored(cx, &step, result);
                self.on_log_commits(cx, records.chain([LogCommit::Relayed(ack)]));
            }
        }
    }

    /// Removes the records of a failed write from the order of their publisher.
    fn abandon(&mut self, cx: &mut RequestContext<'_>, mut records: Vec<PendingRecord>) {
        for batch in records.iter_mut().filter_map(|record| record.commit.as_publishes()) {
            self.cancel_slots(cx, &batch.publishes);
            batch.tickets.iter().for_each(|ticket| self.end_write(cx, *ticket));
        }
    }

    /// Continues the messages, attaches and wills that have waited for their place in the order.
    ///
    /// The worker that delivers a write gets `Deliver` for each held message that precedes it, and
    /// on `Report` sends the write's ticket back. The publisher's worker gets that as `Delivered`,
    /// and delivers the messages held behind it. `Release` continues those deliveries.
    pub(crate) fn on_order_event(&mut self, cx: &mut RequestContext<'_>, event: OrderEvent) {
        match event {
            OrderEvent::Deliver(held) => self.deliver_held(cx, &held, None),
            OrderEvent::Report => self.report_delivered_writes(cx),
            OrderEvent::Delivered(tickets) => {
                for ticket in tickets {
                    self.order.end_write(ticket);
                    // Deliver at most one held message now, and the others in a later event.
                    let has_more = self.release_held(cx, ticket.conn, 1);
                    if has_more {
                        cx.post(self.worker, OrderEvent::Release(ticket.conn));
                    }
                }
            }
            OrderEvent::Committed { publishes, tickets } => {
                self.reply_to_batch(cx, &publishes, tickets);
            }
            OrderEvent::Release(conn) => self.continue_release(cx, conn),
            OrderEvent::BucketWriteBegan(conn) => self.count_bucket_writes(cx, conn, 1),
            OrderEvent::BucketWriteEnded(conn) => self.count_bucket_writes(cx, conn, -1),

            OrderEvent::Attach(delayed) => {
                let (reply_to, attach) = *delayed;
                self.resume_delayed_attach(cx, reply_to, attach);
            }
            OrderEvent::PublishWills { conn, session, wills } => {
                // Publish the wills as this connection, so that they follow its earlier messages.
                cx.requester = Some(conn);
                wills.into_iter().for_each(|will| self.publish_will(cx, will));
                // The session's next connection waits until these wills are delivered.
                self.order.add_successor(conn, Successor::Session(session));
                self.continue_release(cx, conn);
            }
        }
    }

    /// Tells the publishers' workers which writes (tickets) are delivered.
    fn report_delivered_writes(&mut self, cx: &mut RequestContext<'_>) {
        // Flush first, so that the messages that they then release cannot overtake these writes.
        cx.sink.flush();
        let mut tickets = std::mem::take(&mut self.order.unreported);
        tickets.sort_unstable_by_key(|ticket| ticket.conn.worker);
        for tickets in tickets.chunk_by(|a, b| a.conn.worker == b.conn.worker) {
            cx.post(tickets[0].conn.worker, OrderEvent::Delivered(tickets.to_vec()));
        }
    }

    /// Attaches a session after a delay, unless the connection has closed or the request was
    /// canceled in the meantime.
    fn resume_delayed_attach(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        attach: AttachSession,
    ) {
        let state = self.broker.lock();
        let is_cancelled = !state.sessions.is_attach_delayed(reply_to.conn, &attach.name);
        let is_open = state.connections.get(reply_to.conn).is_some();
        drop(state);

        if !is_open {
            return;
        }
        if is_cancelled {
            cx.reject(reply_to, RequestError::Locked);
        } else {
            self.attach_in_order(cx, reply_to, attach);
            self.run_deferred(cx);
        }
    }
}
