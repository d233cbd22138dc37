//! Handles the results of writes (ADR 104), and the events that keep each publisher's order (ADR 42).

use broker_api::RequestError;

use crate::broker::handle::BrokerHandle;
use crate::context::{Context, EventContext};
use crate::event::OrderEvent;
use crate::publish::fan_out::LogCommit;
use crate::publish::order::Successor;
use crate::publish::write::{PendingRecord, PendingWrite, WriteEffect};
use crate::request_context::RequestContext;

impl BrokerHandle {
    /// Handles the result of a write: delivers its records, and applies its effect.
    pub(crate) fn on_written(&mut self, cx: &mut RequestContext<'_>, write: PendingWrite) {
        let PendingWrite { mut records, effect, result } = write;
        // A write with an effect fails as a whole. Otherwise each record handles the failure
        // itself.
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
                // The acknowledgement follows the deliveries, so a slow fan-out slows the sender.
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

    pub(crate) fn on_order_event(&mut self, cx: &mut RequestContext<'_>, event: OrderEvent) {
        match event {
            OrderEvent::Deliver(held) => self.deliver_held(cx, &held, None),
            OrderEvent::Report => {
                // The deliveries must leave this worker before the publishers' workers learn of
                // them.
                cx.sink.flush();
                let mut tickets = std::mem::take(&mut self.order.unreported);
                tickets.sort_unstable_by_key(|ticket| ticket.conn.worker);
                for tickets in tickets.chunk_by(|a, b| a.conn.worker == b.conn.worker) {
                    cx.post(tickets[0].conn.worker, OrderEvent::Delivered(tickets.to_vec()));
                }
            }
            OrderEvent::Delivered(tickets) => {
                for ticket in tickets {
                    self.order.end_write(ticket);
                    let has_more = self.release_held(cx, ticket.conn, 1);
                    if has_more {
                        cx.post(self.worker, OrderEvent::Release(ticket.conn));
                    }
                }
            }
            OrderEvent::Release(conn) => self.continue_release(cx, conn),

            OrderEvent::Attach(delayed) => {
                let (reply_to, attach) = *delayed;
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
            OrderEvent::PublishWills { conn, session, wills } => {
                // This makes the wills part of the order of the connection's messages.
                cx.requester = Some(conn);
                wills.into_iter().for_each(|will| self.publish_will(cx, will));
                self.order.add_successor(conn, Successor::Session(session));
                self.continue_release(cx, conn);
            }
        }
    }
}
