//! Checks the messages of a write, submits it, and handles its result (ADR 104).
//!
//! ```text
//! plan_message -> WriteBuilder -> submit_in_order -> engine -> on_written -> records and effect
//! ```

use broker_api::{ConnId, RequestError, Rollup};
use storage::{Committed, LogId, SubmitError};

use super::builder::{Placement, WriteBuilder, references_max};
use super::record_rules::check_can_fit;
use super::route::RoutedPublish;
use crate::broker::handle::BrokerHandle;
use crate::context::metrics::add;
use crate::event::{BrokerEvent, EventKind, OrderEvent};
use crate::publish::batch::Visibility;
use crate::publish::fan_out::LogCommit;
use crate::publish::pending::{AckKind, PendingPublish, PublishOptions};
use crate::publish::write::{PendingRecord, PendingWrite, WriteEffect};
use crate::request_context::RequestContext;
use crate::routing::router::shared_route;
use crate::shared::SharedState;
use crate::streams::write_rules::WriteRules;

impl WriteBuilder {
    /// Submits a write that has no place in a publisher's order. `worker` handles its result.
    pub(crate) fn submit(self, shared: &SharedState, worker: u16) {
        self.submit_after(shared, worker, Vec::new());
    }

    /// Returns a write without operations as one that has succeeded.
    pub(crate) fn without_storing(self) -> PendingWrite {
        debug_assert!(self.ops.is_empty(), "a write with operations must be submitted");
        PendingWrite::new(self.records, self.effect)
    }

    /// Returns the worker that delivers a record of `log`, if `worker` handles the write's result.
    fn worker_of(&self, shared: &SharedState, log: Option<LogId>, worker: u16) -> u16 {
        match (log, &self.effect) {
            (None, WriteEffect::Atomic(_)) => shared.default_worker(),
            (None, _) => worker,
            (Some(log), _) => shared.worker_of(log),
        }
    }

    /// Submits the write. The `earlier` events are handled just before its result.
    fn submit_after(self, shared: &SharedState, worker: u16, earlier: Vec<OrderEvent>) {
        add(&shared.counters.stored, self.stored);
        // Only an atomic publish can have records for several workers.
        let mut workers = Vec::new();
        if matches!(self.effect, WriteEffect::Atomic(_)) {
            let logs = self.records.iter().map(|record| record.commit.log());
            workers.extend(logs.map(|log| self.worker_of(shared, log, worker)));
        }
        let sender = (!earlier.is_empty() || !workers.is_empty())
            .then(|| (shared.events.clone(), shared.default_worker()));
        let mut write = Box::new(PendingWrite::new(self.records, self.effect));
        // The engine calls this in commit order, so each worker gets its records in that order.
        let complete = move |result: Result<Committed, SubmitError>| {
            write.complete(result);
            let Some((sender, default_worker)) = sender else { return EventKind::Written(write) };
            // Each message is an event of its own, so that a worker can write its output in between.
            for event in earlier {
                sender.post(default_worker, BrokerEvent(event.into()));
            }
            if write.result.is_ok() {
                for (record, worker) in write.records.drain(..workers.len()).zip(workers) {
                    let part = Box::new(PendingWrite::new(vec![record], WriteEffect::None));
                    sender.post(worker, BrokerEvent(EventKind::Written(part)));
                }
            }
            EventKind::Written(write)
        };
        if self.ops.is_empty() {
            shared.post(worker, complete(Ok(Committed::default())));
        } else {
            shared.submit_as(self.kind, self.ops, self.mode, worker, complete);
        }
    }
}

impl BrokerHandle {
    /// Checks a routed message against the rules of its stream and the limits of a write, and then
    /// calls [`WriteBuilder::append_message`]. `log` is its log in a stream.
    pub(super) fn plan_message(
        &mut self,
        cx: &mut RequestContext<'_>,
        write: &mut WriteBuilder,
        routed: RoutedPublish,
        log: Option<LogId>,
        options: &PublishOptions,
    ) -> Result<PendingPublish, RequestError> {
        let (conn, message) = (routed.reply_to.map(|to| to.conn), &routed.message);
        let stream = shared_route(&routed.route, &routed.chained_routes).stream.as_deref();
        let conditions = options.extras.stream_write.as_deref();
        let rules = WriteRules::new(stream, log, conditions).map_err(RequestError::Stream)?;
        if conditions.is_some_and(|conditions| conditions.rollup == Some(Rollup::All))
            && let Some((conn, stream)) = conn.zip(stream)
        {
            self.check_purge(cx, conn, stream).map_err(RequestError::Stream)?;
        }
        // Any other message learns of a full stream from its write.
        if let Some((stream, log)) = stream.zip(log)
            && stream.capacity_bytes.is_some()
            && (options.due.is_some() || cx.shared.shards.is_relay_log(log))
        {
            check_can_fit(cx, stream, &message.address, &message.record)?;
        }
        let queues = routed.targets.accepted.len();
        if !write.records.is_empty() && write.references + queues > references_max(cx) {
            return Err(RequestError::Limit("queue references per write"));
        }
        let is_captured = stream.is_some() && log.is_some();
        let ack = options.ack_kind(is_captured);
        let placement = Placement {
            log,
            rules,
            transformed: stream.and_then(|stream| stream.transformed(&message.address)),
            is_captured,
            is_volatile: stream.unwrap_or(&cx.shared.default_stream).is_volatile,
            is_answered: ack == AckKind::Position && routed.route.answers_requests(),
            is_rerouted: conn.is_none(),
        };
        let mut pending = write.append_message(cx, routed, placement);
        let stored_in = pending.record.log();
        // A dead letter replaces a message that is already stored.
        if conn.is_some() || options.will_client.is_some() || options.due.is_some() {
            self.admit_stored(
                cx,
                &pending.message,
                stored_in,
                options.extras.session_state.is_some(),
            )?;
        }
        if let Some(conn) = conn {
            cx.sink.count_routed(conn, usize::from(log.is_some()), queues.min(1));
        }
        write.stored += usize::from(stored_in.is_some());
        pending.ack = ack;
        Ok(pending)
    }

    /// Submits a write in the order of its publisher's messages (ADR 42). `worker` handles its result.
    pub(super) fn submit_in_order(
        &mut self,
        cx: &mut RequestContext<'_>,
        publisher: Option<ConnId>,
        mut write: WriteBuilder,
        worker: u16,
    ) {
        let Some(conn) = publisher else { return write.submit(cx.shared, worker) };
        let mut records = std::mem::take(&mut write.records);
        let (mut earlier, mut has_ticket, mut changes_worker) = (Vec::new(), false, false);
        // Adjacent records of one log are delivered in order, so the last one has their ticket.
        for run in records.chunk_by_mut(|one, next| one.commit.log() == next.commit.log()) {
            let mut batches = run.iter_mut().filter_map(|record| record.commit.as_publishes());
            let last = batches.rfind(|one| {
                one.visibility == Visibility::AtCommit
                    && one.publishes[0].message.subject().is_some()
            });
            let Some(last) = last else { continue };
            let delivering = write.worker_of(cx.shared, last.log, worker);
            let (ticket, held) =
                self.order.begin_write(conn, delivering == cx.shared.default_worker());
            last.tickets.push(ticket);
            if last.publishes[0].reply_to.is_none() {
                last.publishes[0].extras_mut().caused_by = Some(conn);
            }
            earlier.extend(held.into_iter().map(OrderEvent::Deliver));
            has_ticket = true;
            changes_worker |= delivering != cx.worker;
        }
        write.records = records;
        if has_ticket {
            self.limit_publisher(cx, conn);
        }
        if changes_worker {
            cx.sink.flush();
        }
        write.submit_after(cx.shared, worker, earlier);
    }

    /// Handles the result of a write: delivers its records, and applies its effect.
    pub(crate) fn on_written(&mut self, cx: &mut RequestContext<'_>, write: PendingWrite) {
        let PendingWrite { mut records, effect, result } = write;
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
}
