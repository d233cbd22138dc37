//! Stores several publishes and settlements with one write (ADR 80): those of an [`AtomicPublish`],
//! or a message and its copies for stream queues.
//!
//! No message is delivered before the commit. Each then continues like a publish that had its own
//! write, and the publisher's reorder buffer keeps their order.

use std::sync::Arc;

use broker_api::{
    AtomicPublish, AtomicPublished, ConnId, Message, Publish, RequestError, Settlement,
    WRITE_BYTES_MAX, WRITE_RECORDS_MAX,
};
use hashbrown::HashMap;
use model::record::{Address, DeliveryGuarantee, Record};
use model::subject::Subject;
use storage::{Committed, LogId, Op, SubmitError, WriteMode};

use super::admit;
use super::persist::{append_ops, is_volatile, split_targets, spool_log, target_log};
use super::records::TARGETS_MAX;
use super::reply::reject_publish;
use super::route::{RouteOutcome, RoutedPublish, shared_route};
use crate::broker::handle::BrokerHandle;
use crate::broker::state::BrokerState;
use crate::context::ids::QueueId;
use crate::context::message::detached;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::context::write_scope::CrossScopeWrite;
use crate::event::{BrokerEvent, EventKind, OrderEvent};
use crate::publish::pending::{AtomicRole, PendingPublish, PublishOptions};
use crate::publish::pending_atomic::PendingAtomic;
use crate::queues::dispatch::{QueueGrowth, QueueTargets};
use crate::queues::push_settles;
use crate::request_context::RequestContext;
use crate::routing::router::count_receivers;

/// Maximum size of the stored records of one write in bytes, including the copies for stream queues.
/// A write of one record can exceed it.
const STORED_BYTES_MAX: usize = 2 * WRITE_BYTES_MAX;

/// The publishes of a write that is being built.
#[derive(Default)]
struct AtomicPlan {
    publishes: Vec<PendingPublish>,
    ops: Vec<Op>,
    stored_bytes: usize,
    references: usize,
}

impl AtomicPlan {
    /// Returns the amounts by which the queues would grow.
    fn growth(&self) -> HashMap<QueueId, QueueGrowth> {
        let mut growth: HashMap<QueueId, QueueGrowth> = HashMap::new();
        for PendingPublish { message, durable, transient, .. } in &self.publishes {
            for (targets, is_transient) in [(durable, false), (transient, true)] {
                for target in targets {
                    growth.entry(target.queue).or_default().add(message, is_transient);
                }
            }
        }
        growth
    }
}

/// Returns `true` if the write of a message can include its copies for stream queues. Otherwise the
/// message is stored in these queues first, and they move it to their streams.
pub(super) fn can_append_directly(routed: &RoutedPublish, options: &PublishOptions) -> bool {
    routed.reply_to.is_some()
        && has_own_exchange(&routed.message)
        && !routed.message.record.retain
        && options.session_state.is_none()
        && options.stream_write.is_none()
}

/// Returns `false` for a message on the shared exchange. Only some of those could be appended
/// directly, which would change their order.
fn has_own_exchange(message: &Message) -> bool {
    !matches!(&message.address, Address::Subject(exchange, _) if exchange.is_shared())
}

fn check_request(publishes: &[Publish]) -> Result<(), RequestError> {
    if publishes.len() > WRITE_RECORDS_MAX {
        return Err(RequestError::Limit("messages per transaction"));
    }
    let bytes: usize = publishes.iter().map(|publish| publish.record.size()).sum();
    if bytes > WRITE_BYTES_MAX && publishes.len() > 1 {
        return Err(RequestError::Limit("bytes per transaction"));
    }
    let is_plain = |publish: &Publish| {
        !(publish.record.retain || publish.mandatory || publish.block_when_full)
            && publish.session_state.is_none()
            && publish.stream_write.is_none()
    };
    match publishes.iter().all(is_plain) {
        true => Ok(()),
        false => {
            Err(RequestError::InvalidRecord("a message has an option that a transaction lacks"))
        }
    }
}

impl BrokerHandle {
    /// Executes an [`AtomicPublish`].
    pub(crate) fn publish_atomic(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: AtomicPublish,
    ) {
        if let Err(error) = self.begin_atomic(cx, reply_to, request) {
            reject_publish(cx, Some(reply_to), error);
        }
    }

    /// Returns `Ok` if the write was submitted, or if routing has already rejected the request.
    fn begin_atomic(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        AtomicPublish { publishes, settlements }: AtomicPublish,
    ) -> Result<(), RequestError> {
        check_request(&publishes)?;
        let (conn, mut plan) = (reply_to.conn, AtomicPlan::default());
        let (mut result, mut delayed) = (AtomicPublished::default(), Vec::new());
        for (index, mut publish) in publishes.into_iter().enumerate() {
            if let Some(target) = cx.shared.aliases.resolve(&publish.to) {
                target.redirect(&mut publish);
            }
            admit(cx, &mut publish)?;
            if publish.delay_ms > 0 {
                delayed.push(publish);
                continue;
            }
            let Some(routed) = self.route_member(cx, reply_to, publish)? else { return Ok(()) };
            let queues = routed.targets.accepted.len();
            if count_receivers(&routed.route, &routed.chained_routes, queues) == 0 {
                result.unmatched.push(index);
            }
            self.plan_with_copies(cx, conn, routed, &mut plan)?;
        }
        plan.publishes.iter_mut().for_each(|publish| publish.atomic = Some(AtomicRole::Member));
        let mut pending = PendingAtomic::new(reply_to);
        let mut state = self.broker.lock();
        state.queues.check_growth(&plan.growth())?;
        state.plan_delayed(cx, delayed, &mut pending)?;
        plan.ops.extend(pending.delayed_rows.iter().cloned());
        let mut acknowledged: HashMap<QueueId, Vec<u64>> = HashMap::new();
        for settle in settlements {
            for tag in settle.tags {
                let Some(delivery) = state.queues.take_delivery(conn, tag) else { continue };
                if let (Settlement::Ack, Some(offset)) = (settle.outcome, delivery.queue_offset()) {
                    acknowledged.entry(delivery.queue).or_default().push(offset);
                }
                pending.deliveries.push((tag, delivery, settle.outcome));
            }
        }
        for (queue, offsets) in acknowledged {
            push_settles(queue, offsets, &mut plan.ops);
        }
        drop(state);
        self.submit_atomic(cx, plan, pending, Some(result));
        Ok(())
    }

    /// Routes one message of an [`AtomicPublish`]. Returns `None` if that has rejected the request.
    fn route_member(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        publish: Publish,
    ) -> Result<Option<RoutedPublish>, RequestError> {
        match self.route_publish(cx, Some(reply_to), PublishOptions::default(), publish) {
            RouteOutcome::Stopped => Ok(None),
            RouteOutcome::Live { message, route, chained_routes } => Ok(Some(RoutedPublish {
                reply_to: Some(reply_to),
                message: detached(&message),
                route,
                targets: QueueTargets::default(),
                chained_routes,
                dead_letter: None,
            })),
            RouteOutcome::Persist(routed, _) if routed.targets.rejected => {
                Err(RequestError::Limit("messages per queue"))
            }
            RouteOutcome::Persist(mut routed, options) => {
                if !routed.is_persistent() && routed.targets.accepted.is_empty() {
                    // Routing may have left the message in its read buffer.
                    routed.message = detached(&routed.message);
                }
                self.capacity_error(cx, &routed, &options).map_or(Ok(Some(routed)), Err)
            }
        }
    }

    /// Stores a message together with its copies for stream queues.
    pub(super) fn persist_with_copies(
        &mut self,
        cx: &mut RequestContext<'_>,
        routed: RoutedPublish,
        options: PublishOptions,
    ) {
        let Some(reply_to) = routed.reply_to else { return };
        self.submit_batch(cx.sink);
        let mut plan = AtomicPlan::default();
        if let Err(error) = self.plan_with_copies(cx, reply_to.conn, routed, &mut plan) {
            return reject_publish(cx, Some(reply_to), error);
        }
        if let Some((original, copies)) = plan.publishes.split_last_mut() {
            original.reply_to = Some(reply_to);
            original.report_queue_drops = options.report_queue_drops;
            original.atomic = Some(AtomicRole::Original { stream_queues: copies.len() });
            original.options = Some(options);
        }
        self.submit_atomic(cx, plan, PendingAtomic::new(reply_to), None);
    }

    /// Adds the copies of a message for its stream queues to a plan, and then the message.
    fn plan_with_copies(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        mut routed: RoutedPublish,
        plan: &mut AtomicPlan,
    ) -> Result<(), RequestError> {
        if routed.targets.has_streams && has_own_exchange(&routed.message) {
            let names = self.broker.lock().queues.take_stream_targets(&mut routed.targets);
            let captured = shared_route(&routed.route, &routed.chained_routes).stream.as_ref();
            for name in
                names.iter().filter(|name| captured.is_none_or(|stream| stream.name != **name))
            {
                if let Some(copy) = self.stream_copy(cx, name, &routed.message)? {
                    self.plan_publish(cx, conn, copy, plan)?;
                }
            }
        }
        self.plan_publish(cx, conn, routed, plan)
    }

    fn plan_publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        RoutedPublish { message, route, targets, chained_routes, .. }: RoutedPublish,
        plan: &mut AtomicPlan,
    ) -> Result<(), RequestError> {
        let shared = shared_route(&route, &chained_routes);
        let (log, _) = target_log(cx, &message, shared, || Some(self.publisher_hash(conn)));
        let stream = shared.stream.as_deref();
        let rules = self.write_rules(cx, Some(conn), stream, log, None);
        let rules = rules.map_err(RequestError::Stream)?;
        let is_stored = (stream.is_some() && log.is_some())
            || message.record.guarantee > DeliveryGuarantee::AtMostOnce;
        plan.references += targets.accepted.len();
        cx.sink.count_routed(conn, usize::from(log.is_some()), targets.accepted.len().min(1));
        let (durable, transient) = split_targets(targets.accepted, is_stored);
        let transformed = stream.and_then(|stream| stream.transformed(&message.address));
        let needs_copy = is_volatile(cx, shared) || transformed.is_some();
        let own_copy = (!durable.is_empty()).then(|| spool_log(cx, &message));
        let (log, spool) = (log.or(own_copy), log.and(own_copy).filter(|_| needs_copy));
        self.admit_stored(cx, &message, log, false)?;
        plan.stored_bytes += log.map_or(0, |_| message.record.memory());
        if plan.references > TARGETS_MAX {
            return Err(RequestError::Limit("queue references per write"));
        } else if log.is_some() && !plan.ops.is_empty() && plan.stored_bytes > STORED_BYTES_MAX {
            return Err(RequestError::Limit("bytes per write"));
        }
        let mut appends = append_ops(
            log,
            spool,
            &message.address,
            transformed.as_ref(),
            &message.record,
            &durable,
        );
        rules.apply(&mut appends, &message.address);
        plan.ops.extend(appends);
        plan.publishes.push(PendingPublish {
            reply_to: Some(ReplyTo::silent(conn)),
            durable,
            transient,
            dead_lettered: targets.dead_lettered,
            rejected: targets.rejected,
            log: log.unwrap_or(LogId(0)),
            spool,
            delivered: false,
            ..PendingPublish::unstored(message, route, chained_routes)
        });
        Ok(())
    }

    /// Submits a write. If `reply` is given, it is sent after all messages have entered their queues.
    fn submit_atomic(
        &mut self,
        cx: &mut RequestContext<'_>,
        AtomicPlan { mut publishes, ops, .. }: AtomicPlan,
        mut pending: PendingAtomic,
        reply: Option<AtomicPublished>,
    ) {
        let (conn, default_worker) = (pending.reply_to.conn, cx.shared.default_worker());
        {
            let reorder = &mut self.broker.lock().reorder;
            publishes
                .iter_mut()
                .for_each(|publish| publish.reorder_slot = Some(reorder.reserve(conn)));
            pending.reply = reply.map(|reply| (reorder.reserve(conn), reply));
        }
        let (mut members, mut held) = (Vec::with_capacity(publishes.len()), Vec::new());
        for mut publish in publishes {
            let is_stored = publish.log != LogId(0);
            add(&cx.shared.counters.stored, usize::from(is_stored));
            let worker = if is_stored { cx.shared.worker_of(publish.log) } else { default_worker };
            if publish.message.subject().is_some() {
                let (ticket, earlier) = self.order.begin_write(conn, worker == default_worker);
                publish.ticket = Some(ticket);
                held.extend(earlier);
            }
            members.push((worker, publish));
        }
        self.limit_publisher(cx, conn);
        if members.iter().any(|(worker, _)| *worker != cx.worker) {
            cx.sink.flush();
        }
        let events = cx.shared.events.clone();
        let complete = move |result: Result<Committed, SubmitError>| {
            for message in held {
                events.post(default_worker, BrokerEvent(OrderEvent::Deliver(message).into()));
            }
            match result {
                Ok(committed) => {
                    let mut appended = committed.appended.into_iter();
                    for (worker, mut publish) in members {
                        let count = usize::from(publish.log != LogId(0))
                            + usize::from(publish.spool.is_some());
                        let appended = appended.by_ref().take(count).collect();
                        publish.result = Ok(Committed { appended });
                        events.post(worker, BrokerEvent(EventKind::Published(Box::new(publish))));
                    }
                }
                Err(error) => {
                    let publishes = members.into_iter().map(|(_, publish)| publish).collect();
                    pending.failure = Some((error, publishes));
                }
            }
            EventKind::AtomicWritten(Box::new(pending))
        };
        if ops.is_empty() {
            cx.shared.post(cx.worker, complete(Ok(Committed::default())));
        } else {
            let kind = Some(CrossScopeWrite::AtomicPublish);
            cx.shared.submit_as(kind, ops, WriteMode::Durable, cx.worker, complete);
        }
    }

    /// Settles the deliveries of a write and releases its reply, or undoes a failed write.
    pub(crate) fn on_atomic_written(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut write: PendingAtomic,
    ) {
        if let Some((error, publishes)) = write.failure.take() {
            return self.on_atomic_failed(cx, write, publishes, &error);
        }
        let Some((slot, result)) = write.reply else { return };
        let (conn, state) = (write.reply_to.conn, &mut *self.broker.lock());
        if let Some(at_ms) = write.first_due_ms {
            state.deadlines.arm_timer(cx, &mut state.timers, at_ms);
        }
        let deliveries = write.deliveries.into_iter().map(|(_, one, outcome)| (one, outcome));
        state.settle_taken(cx, conn, deliveries);
        let message = Message::new(Address::shared(Subject::NONE), Record::default(), None);
        let reply = PendingPublish {
            reply_to: Some(write.reply_to),
            atomic: Some(AtomicRole::Reply(Box::new(result))),
            ..PendingPublish::unstored(Arc::new(message), Arc::default(), Vec::new())
        };
        state.complete_reorder_slot(cx, conn, slot, Some(Box::new(reply)));
    }

    fn on_atomic_failed(
        &mut self,
        cx: &mut RequestContext<'_>,
        write: PendingAtomic,
        mut publishes: Vec<PendingPublish>,
        error: &SubmitError,
    ) {
        let conn = write.reply_to.conn;
        {
            let state = &mut *self.broker.lock();
            state.delayed.cancel(&write.delayed_rows);
            let orphans: Vec<_> = (write.deliveries.into_iter())
                .filter_map(|(tag, delivery, _)| state.queues.return_delivery(conn, tag, delivery))
                .collect();
            state.settle_taken(
                cx,
                conn,
                orphans.into_iter().map(|orphan| (orphan, Settlement::Requeue)),
            );
            let slots = publishes.iter().filter_map(|publish| publish.reorder_slot);
            for slot in slots.chain(write.reply.map(|(slot, _)| slot)) {
                state.complete_reorder_slot(cx, conn, slot, None);
            }
        }
        for ticket in publishes.iter().filter_map(|publish| publish.ticket) {
            self.end_write(cx, ticket);
        }
        let (reply_to, rejection) = (Some(write.reply_to), write_error(error));
        match publishes.pop().and_then(|last| Some((last.message, last.options?))) {
            Some((message, options)) => {
                self.block_or_reject(cx, reply_to, &message, options, rejection)
            }
            None => reject_publish(cx, reply_to, rejection),
        }
    }
}

impl BrokerState {
    /// Reserves capacity for all delayed messages of a write, or for none of them.
    fn plan_delayed(
        &mut self,
        cx: &RequestContext<'_>,
        publishes: Vec<Publish>,
        write: &mut PendingAtomic,
    ) -> Result<(), RequestError> {
        for publish in publishes {
            let accepted = self.accept_delayed(cx, write.reply_to.conn, publish);
            let (rows, at_ms) =
                accepted.inspect_err(|_| self.delayed.cancel(&write.delayed_rows))?;
            write.delayed_rows.extend(rows);
            write.first_due_ms = Some(write.first_due_ms.map_or(at_ms, |first| first.min(at_ms)));
        }
        Ok(())
    }
}
