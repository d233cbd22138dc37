//! Stores several publishes and settlements with one write (ADR 80): those of an [`AtomicPublish`],
//! or a message and its copies for stream queues.
//!
//! No message is delivered before the commit. Each then continues like a publish that had its own
//! write, and the publisher's reorder buffer keeps their order.
//!
//! A slot is a place in the order in which a publisher's messages enter queues. To settle a
//! delivery is to acknowledge, reject or requeue it.

use std::sync::Arc;

use broker_api::{
    ATOMIC_MESSAGES_MAX, AtomicPublish, AtomicPublished, ConnId, FoundQueue, Limit, Message,
    Publish, RequestError, Settle, Settlement, Unroutable, WRITE_BYTES_MAX,
};
use hashbrown::HashMap;
use model::limits::TRANSACTION_BYTES_MAX;
use model::record::{Address, Record};
use model::subject::Subject;
use storage::{Append, Body, Op, SubmitError, WriteMode};

use super::builder::WriteBuilder;
use super::delayed::accept_delayed;
use super::persist::{has_own_exchange, target_log};
use super::reply::{reject_publish, reject_write};
use super::route::{
    RouteOutcome, RoutedPublish, admit, counted_exchange, has_no_readers, is_for_subscribers,
};
use crate::broker::handle::TenantHandle;
use crate::broker::state::TenantState;
use crate::context::ids::QueueId;
use crate::context::message::detached;
use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::context::write_scope::CrossScopeWrite;
use crate::limits::commit_charge::CommitCharge;
use crate::publish::pending::{PendingPublish, PublishOptions, PublishOrigin, QueueOrder};
use crate::publish::pending_atomic::{PendingAtomic, PendingCounts, PendingSettlement};
use crate::publish::reorder::Publisher;
use crate::publish::write::WriteEffect;
use crate::queues::dispatch::QueueTargets;
use crate::queues::room::{QueueGrowth, Reservation};
use crate::queues::{Queues, push_settles};
use crate::request_context::RequestContext;
use crate::routing::router::{count_receivers, shared_route};

/// Maximum number of messages in a transaction of a named tenant. Other tenants wait while it is routed.
const TENANT_MESSAGES_MAX: usize = 10_000;

/// Maximum size of the stored records of one write in bytes, including the copies for stream queues.
/// A write of one record can exceed it, and a transaction by the size of its own messages.
const STORED_BYTES_MAX: usize = 2 * WRITE_BYTES_MAX;

/// The publishes of a write that is being built.
struct AtomicPlan {
    write: WriteBuilder,
    stored_bytes: usize,
    stored_bytes_max: usize,
    counts: PendingCounts,
    /// The memory of a transaction. A single publish has no charge.
    charge: Option<CommitCharge>,
}

impl AtomicPlan {
    fn new() -> Self {
        let write = WriteBuilder::new(Some(CrossScopeWrite::AtomicPublish), WriteMode::Durable);
        Self {
            write,
            stored_bytes: 0,
            stored_bytes_max: STORED_BYTES_MAX,
            counts: PendingCounts::default(),
            charge: None,
        }
    }

    /// Starts the plan of a transaction, and charges the memory of its messages.
    fn of_transaction(cx: &RequestContext<'_>, publishes: &[Publish]) -> Self {
        // The copies for stream queues must fit the memory budget too.
        let copy_bytes_max =
            STORED_BYTES_MAX.min(cx.shared.node.get().limits.max_transaction_bytes);
        let message_bytes: usize = publishes.iter().map(|publish| publish.record.memory()).sum();
        let charge = CommitCharge::new(cx.shared.resources.budget().clone(), message_bytes);
        Self {
            stored_bytes_max: message_bytes + copy_bytes_max,
            charge: Some(charge),
            ..Self::new()
        }
    }

    /// Notes a message for the statistics, which are updated after the commit.
    fn count(&mut self, routed: &RoutedPublish, unroutable: Unroutable) {
        let queues = routed.targets.accepted.len();
        let address = &routed.message.address;
        if queues == 0
            && unroutable != Unroutable::Ignored
            && has_no_readers(&routed.route, &routed.chained_routes)
        {
            self.counts.unroutable.push((address.clone(), unroutable));
        } else if queues > 0 || !is_for_subscribers(address) {
            self.counts.routed.push((counted_exchange(address).cloned(), queues));
        }
    }

    /// Adds the delayed messages and the engine's commit buffer to the memory charge of a
    /// transaction, and takes the completed charge out of the plan.
    fn complete_charge(&mut self, delayed: &[Publish]) -> Option<CommitCharge> {
        let mut charge = self.charge.take()?;
        for publish in delayed {
            // The encoded record replaces the message, and is assumed to have the same size.
            let encoded_bytes = publish.record.memory();
            let freed_bytes = encoded_bytes;
            charge.add_message(encoded_bytes, freed_bytes);
        }
        charge.add_group();
        Some(charge)
    }

    /// Reserves room for all messages in their queues. It fails if a queue would reject one, even
    /// if that queue dead-letters what it rejects.
    fn reserve_queue_room(&mut self, queues: &mut Queues) -> Result<(), RequestError> {
        let can_dead_letter = false;
        queues.check_growth(&self.growth(), can_dead_letter)?;
        for publish in self.write.publishes() {
            let mut reservation = Box::<Reservation>::default();
            queues.reserve_room(&mut reservation, publish.growth());
            publish.queues_mut().reservation = Some(reservation);
        }
        Ok(())
    }

    /// Adds delayed messages to the write, and notes the earliest due time in `pending`.
    fn add_delayed(
        &mut self,
        state: &TenantState,
        cx: &RequestContext<'_>,
        delayed: Vec<Publish>,
        pending: &mut PendingAtomic,
    ) -> Result<(), RequestError> {
        let TenantState { connections, sessions, scheduler, owners, .. } = state;
        // Check the space for all delayed messages together. `accept_delayed` checks each alone.
        if delayed.len() > 1 {
            let bytes = delayed.iter().map(|publish| publish.record.size()).sum();
            scheduler.check_space(cx, bytes)?;
        }

        let conn = pending.reply_to.conn;
        for publish in delayed {
            let (ops, at_ms) =
                accept_delayed(connections, sessions, scheduler, owners, cx, conn, publish)?;
            self.write.ops.extend(ops);
            if pending.first_due_ms.is_none_or(|first_ms| at_ms < first_ms) {
                pending.first_due_ms = Some(at_ms);
            }
        }
        Ok(())
    }

    /// Moves the settled deliveries from their connection to `pending`, and adds the removal of the
    /// acknowledged messages to the write.
    fn add_settlements(
        &mut self,
        queues: &mut Queues,
        settlements: Vec<Settle>,
        pending: &mut PendingAtomic,
    ) {
        let conn = pending.reply_to.conn;
        let mut acknowledged: HashMap<QueueId, Vec<u64>> = HashMap::new();
        for settle in settlements {
            for tag in settle.tags {
                // A client can name a tag twice.
                let Some(delivery) = queues.take_delivery(conn, tag) else { continue };
                if let (Settlement::Ack, Some(offset)) = (settle.outcome, delivery.queue_offset()) {
                    acknowledged.entry(delivery.queue).or_default().push(offset);
                }
                pending.deliveries.push(PendingSettlement {
                    tag,
                    delivery,
                    outcome: settle.outcome,
                });
            }
        }

        for (queue, offsets) in acknowledged {
            push_settles(queue, offsets, &mut self.write.ops);
        }
    }

    /// Returns the amounts by which the queues would grow.
    fn growth(&mut self) -> Vec<(QueueId, QueueGrowth)> {
        let mut growth: HashMap<QueueId, QueueGrowth> = HashMap::new();
        for publish in self.write.publishes() {
            publish.growth().for_each(|(queue, added)| *growth.entry(queue).or_default() += added);
        }
        growth.into_iter().collect()
    }
}

/// Replaces the value of a message with its copy in the record that `append` stores, if that frees the
/// value and the record has little else. Returns the freed bytes.
fn point_value_at_encoded_copy(message: &mut Arc<Message>, append: Option<&Op>) -> Option<usize> {
    let Op::Append(Append { body: Body::Record(stored), .. }) = append? else { return None };
    let value = Arc::get_mut(message)?.record.value.as_mut()?;
    if !value.is_unique() || stored.tail.len() > value.len() + value.len() / 16 {
        return None;
    }
    *value = storage::batch::record(0, 0, stored.tail.clone()).ok()?.value?;
    Some(model::budget::heap_bytes(value.len()))
}

fn check_request(cx: &RequestContext<'_>, publishes: &[Publish]) -> Result<(), RequestError> {
    let messages_max = if cx.shared.tenant.has_default_users() {
        ATOMIC_MESSAGES_MAX
    } else {
        TENANT_MESSAGES_MAX
    };
    if publishes.len() > messages_max {
        return Err(RequestError::Limit(Limit::MessagesPerTransaction));
    }
    let bytes: usize = publishes.iter().map(|publish| publish.record.size()).sum();
    if bytes > TRANSACTION_BYTES_MAX && publishes.len() > 1 {
        return Err(RequestError::Limit(Limit::BytesPerTransaction));
    }

    let is_plain = |publish: &Publish| {
        !(publish.record.retain || publish.block_when_full)
            && publish.extras.session_state.is_none()
            && publish.extras.stream_write.is_none()
    };
    if !publishes.iter().all(is_plain) {
        return Err(RequestError::InvalidRecord(
            "a message has an option that a transaction lacks",
        ));
    }
    Ok(())
}

impl TenantHandle {
    /// Executes an [`AtomicPublish`].
    pub(crate) fn publish_atomic(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: AtomicPublish,
    ) {
        if let Err(error) = self.begin_atomic(cx, reply_to, request) {
            reject_write(cx, reply_to, error);
        }
    }

    /// Routes all messages of a transaction, and submits them with its settlements as one write.
    /// The caller must reject the request on `Err`. `Ok` means that the write was submitted, or
    /// that routing has already sent a rejection.
    fn begin_atomic(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        AtomicPublish { publishes, queues: found_queues, settlements }: AtomicPublish,
    ) -> Result<(), RequestError> {
        check_request(cx, &publishes)?;
        let conn = reply_to.conn;
        let mut plan = AtomicPlan::of_transaction(cx, &publishes);
        // Check the memory only for several messages. One takes no more than an ordinary publish.
        let must_check_memory = publishes.len() > 1;
        // Reject the request if it settles a delivery that the connection no longer has, as after
        // a handover or a lost permission.
        if !settlements.is_empty() && !self.broker.lock().queues.has_deliveries(conn, &settlements)
        {
            return Err(RequestError::OutOfRange);
        }

        let mut result = AtomicPublished::default();
        let mut delayed = Vec::new();
        for (index, mut publish) in publishes.into_iter().enumerate() {
            if let Some(target) = cx.shared.aliases.resolve(&publish.to) {
                target.redirect(&mut publish);
            }
            cx.check_schema_steps()?;
            admit(cx, &mut publish)?;
            let is_mandatory = std::mem::take(&mut publish.mandatory);
            if publish.extras.delay_ms > 0 {
                self.check_delayed(cx, &publish)?;
                delayed.push(publish);
                continue;
            }

            // The client may have looked up the message's queues earlier, with `FindQueues`.
            let found = found_queues.get(index).and_then(Option::as_deref);
            let unroutable = publish.unroutable;
            let Some(routed) = self.route_atomic_message(cx, reply_to, publish, found)? else {
                // Routing has already sent the rejection.
                return Ok(());
            };
            let queues = routed.targets.accepted.len();
            let is_unmatched = count_receivers(&routed.route, &routed.chained_routes, queues) == 0;
            if is_mandatory && found.map_or(is_unmatched, |found| self.is_any_gone(found)) {
                return Err(RequestError::Unmatched);
            }
            if is_unmatched {
                result.unmatched.push(index);
            }
            plan.count(&routed, unroutable);
            self.plan_with_copies(cx, conn, routed, &mut plan)?;
            // Check after each message, because copies for stream queues can exhaust the memory.
            if must_check_memory && let Some(charge) = &plan.charge {
                charge.check()?;
            }
        }

        let pending =
            self.complete_plan(cx, reply_to, &mut plan, delayed, settlements, must_check_memory)?;
        self.submit_atomic(cx, plan, pending, Some(result));
        Ok(())
    }

    /// Reserves memory and room in the queues for a transaction, and adds its delayed messages and
    /// settlements to the plan. Returns the state that waits for the write.
    fn complete_plan(
        &self,
        cx: &RequestContext<'_>,
        reply_to: ReplyTo,
        plan: &mut AtomicPlan,
        delayed: Vec<Publish>,
        settlements: Vec<Settle>,
        must_check_memory: bool,
    ) -> Result<PendingAtomic, RequestError> {
        let mut pending = PendingAtomic::new(reply_to);
        let mut state = self.broker.lock();

        // Check the memory under the lock, so that a tenant's concurrent commits do so one at a
        // time.
        if let Some(charge) = plan.complete_charge(&delayed) {
            if must_check_memory {
                charge.check()?;
            }
            pending.charge = Some(charge);
        }

        plan.reserve_queue_room(&mut state.queues)?;
        plan.add_delayed(&state, cx, delayed, &mut pending)?;

        // Take the deliveries only after all checks, so that a rejection leaves them unsettled.
        plan.add_settlements(&mut state.queues, settlements, &mut pending);
        Ok(pending)
    }

    /// Routes one message of an `AtomicPublish`. `Ok(None)` means that routing has sent a
    /// rejection. On `Err`, the caller must send it.
    fn route_atomic_message(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        publish: Publish,
        found_queues: Option<&[FoundQueue]>,
    ) -> Result<Option<RoutedPublish>, RequestError> {
        let options = PublishOptions::of(PublishOrigin::Transaction);
        let route = self.route_of(cx, &publish);
        match self.route_publish(cx, Some(reply_to), options, publish, &route, found_queues) {
            RouteOutcome::Stopped => Ok(None),
            RouteOutcome::Live { message, chained } => Ok(Some(RoutedPublish {
                reply_to: Some(reply_to),
                message: detached(&message),
                route,
                targets: QueueTargets::default(),
                chained_routes: chained.unwrap_or_default(),
                dead_letter: None,
            })),
            RouteOutcome::Persist(routed, _) if routed.targets.rejected => {
                Err(RequestError::Limit(Limit::MessagesPerQueue))
            }
            RouteOutcome::Persist(mut routed, options) => {
                if !routed.is_persistent() && routed.targets.accepted.is_empty() {
                    // Copy the message out of its read buffer, where routing may have left it.
                    routed.message = detached(&routed.message);
                }
                match self.capacity_error(cx, &routed, &options) {
                    Some(error) => Err(error),
                    None => Ok(Some(routed)),
                }
            }
        }
    }

    /// Stores a message together with its copies for stream queues.
    pub(super) fn persist_with_copies(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        routed: RoutedPublish,
        options: PublishOptions,
    ) {
        let mut plan = AtomicPlan::new();
        let to = routed.message.address.clone();
        if let Err(error) = self.plan_with_copies(cx, reply_to.conn, routed, &mut plan) {
            reject_publish(cx, Some(reply_to), &to, error);
            return;
        }

        let mut pending = PendingAtomic::new(reply_to);
        let records = plan.write.records.len();
        // The message follows its copies in the write, and it alone answers the publisher.
        if let Some(original) = plan.write.publishes().next_back() {
            original.reply_to = Some(reply_to);
            let is_captured = false;
            original.ack = options.ack_kind(is_captured);
            original.queues_mut().stream_queues = u32::try_from(records - 1).unwrap_or(u32::MAX);
            pending.retry = Some((original.message.clone(), options));
        }
        self.submit_atomic(cx, plan, pending, None);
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
            let taken = &mut plan.counts.stream_queues;
            let names = self.broker.lock().queues.take_stream_targets(&mut routed.targets, taken);
            let captured = shared_route(&routed.route, &routed.chained_routes).stream.as_ref();
            for name in &names {
                // Make no copy for the stream that captures the subject, which stores the original.
                if captured.is_some_and(|stream| stream.name == *name) {
                    continue;
                }
                if let Some(copy) = self.stream_copy(cx, name, &routed.message)? {
                    self.plan_publish(cx, conn, copy, plan)?;
                }
            }
        }
        self.plan_publish(cx, conn, routed, plan)
    }

    /// Adds one message to a plan, without a reply of its own, and checks the size of the write.
    fn plan_publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        mut routed: RoutedPublish,
        AtomicPlan { write, stored_bytes, stored_bytes_max, charge, .. }: &mut AtomicPlan,
    ) -> Result<(), RequestError> {
        let shared_exchange_route = shared_route(&routed.route, &routed.chained_routes);
        let (log, _) = target_log(cx, &routed.message, shared_exchange_route, || {
            Some(self.publisher_hash(conn))
        });
        routed.reply_to = Some(ReplyTo::silent(conn));
        let first_new_op = write.ops.len();
        let mut publish = self.plan_message(cx, write, routed, log, &PublishOptions::default())?;

        // Update the memory charged to a transaction. Each new append holds an encoded copy of the
        // record. The message can often use the value in that copy, which frees its own.
        if let Some(charge) = charge {
            let new_appends = write.ops.len() - first_new_op;
            let encoded_bytes = new_appends * publish.message.record.memory();
            let freed_bytes =
                point_value_at_encoded_copy(&mut publish.message, write.ops.get(first_new_op));
            charge.add_message(encoded_bytes, freed_bytes.unwrap_or(0));
        }

        if publish.record.log().is_some() {
            *stored_bytes += publish.message.record.memory();
        }
        // A single message is exempt from the limit. `plan_message` has already counted this one.
        let stores_several_messages = write.stored > 1;
        if stores_several_messages && *stored_bytes > *stored_bytes_max {
            return Err(RequestError::Limit(Limit::BytesPerWrite));
        }
        write.push_publish(publish);
        Ok(())
    }

    /// Submits a write. If `reply` is given, it is sent after all messages have entered their queues.
    fn submit_atomic(
        &mut self,
        cx: &mut RequestContext<'_>,
        AtomicPlan { mut write, counts, .. }: AtomicPlan,
        mut pending: PendingAtomic,
        reply: Option<AtomicPublished>,
    ) {
        let conn = pending.reply_to.conn;
        {
            let reorder = &mut self.broker.lock().reorder;
            let client = Publisher::Client(conn);
            for publish in write.publishes() {
                publish.queues_mut().order = QueueOrder::Slot(reorder.reserve(client));
            }
            pending.reply = reply.map(|reply| (reorder.reserve(client), reply));
        }

        pending.counts = counts;
        write.effect = WriteEffect::Atomic(Box::new(pending));
        self.submit_in_order(cx, Some(conn), write, cx.worker);
    }

    /// Counts the publishes of a write, settles its deliveries, and releases its reply.
    pub(super) fn on_atomic_written(&mut self, cx: &mut RequestContext<'_>, write: PendingAtomic) {
        let conn = write.reply_to.conn;
        let state = &mut *self.broker.lock();
        for (exchange, queues) in &write.counts.routed {
            state.count_publish(cx, exchange.as_ref(), *queues);
        }
        for (address, unroutable) in &write.counts.unroutable {
            state.count_unroutable(cx, address, *unroutable);
        }
        for id in write.counts.stream_queues {
            state.queues.count_stream_append(cx, id);
        }

        // Only a transaction has a `reply`. Any other atomic write is a single message with copies
        // for stream queues, which replies by itself and has nothing to settle.
        let Some((slot, result)) = write.reply else { return };
        if let Some(at_ms) = write.first_due_ms {
            state.scheduler.on_stored(cx, &mut state.timers, at_ms);
        }
        let deliveries =
            write.deliveries.into_iter().map(|settled| (settled.delivery, settled.outcome));
        state.delivery_handler().settle_taken(cx, conn, deliveries);

        // The reply must follow the transaction's messages through the reorder buffer. That buffer
        // holds only publishes, so attach the reply to an empty one.
        let message = Message::new(Address::shared(Subject::NONE), Record::default(), None);
        let mut reply = PendingPublish::unstored(Arc::new(message), Arc::default(), Vec::new());
        reply.reply_to = Some(write.reply_to);
        reply.extras_mut().atomic_reply = Some(result);
        state.delivery_handler().complete_reorder_slot(cx, slot, vec![reply]);
    }

    /// Returns the deliveries of a failed write to their connection, and blocks or rejects it.
    pub(super) fn on_atomic_failed(
        &mut self,
        cx: &mut RequestContext<'_>,
        write: PendingAtomic,
        error: &SubmitError,
    ) {
        let conn = write.reply_to.conn;
        {
            let state = &mut *self.broker.lock();
            // A delivery that cannot return to its connection returns to its queue.
            let mut orphans = Vec::new();
            for PendingSettlement { tag, delivery, .. } in write.deliveries {
                if let Some(orphan) = state.queues.return_delivery(conn, tag, delivery) {
                    orphans.push(orphan);
                }
            }
            let requeued = orphans.into_iter().map(|orphan| (orphan, Settlement::Requeue));
            state.delivery_handler().settle_taken(cx, conn, requeued);
            // Complete the reply's slot with nothing, so that later publishes do not wait for it.
            if let Some((slot, _)) = write.reply {
                state.delivery_handler().complete_reorder_slot(cx, slot, Vec::new());
            }
        }

        let reply_to = Some(write.reply_to);
        let rejection = write_error(error);
        match write.retry {
            Some((message, options)) => {
                self.block_or_reject(cx, reply_to, &message, options, rejection)
            }
            None => reject_write(cx, write.reply_to, rejection),
        }
    }
}
