//! Collects the messages that only need a record in a stream, or one record with references in
//! queues, so that they share one write (ADR 48).
//!
//! The batch is submitted before anything else of this worker that could write, so the engine gets
//! the worker's writes in their original order.
//!
//! A ticket stands for a write whose messages are not delivered yet. Until it ends, the publisher's
//! later unstored messages are held, so that they cannot overtake it. A slot is a place in the
//! order in which a publisher's messages enter queues.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{ConnId, Message};
use storage::LogId;

use super::builder::{WriteBuilder, pending_publish, spool_log};
use super::persist::{has_copies, publish_facts, target_log};
use super::reply::reject_publish;
use super::route::{RoutedPublish, is_stored_in};
use crate::broker::handle::TenantHandle;
use crate::context::sink::ConnectionSink;
use crate::publish::durability::decide_durability;
use crate::publish::pending::{
    PendingPublish, PublishOptions, PublishOrigin, QueueOrder, StorageState,
};
use crate::publish::reorder::Publisher;
use crate::request_context::RequestContext;
use crate::routing::target::LOG_DEFAULT_MODE;
use crate::streams::schedules::parse_schedule;

/// Maximum number of receivers or queues of a batched publish, which bounds the work of one commit.
const RECEIVERS_MAX: usize = 32;
/// Maximum memory of a batched record in bytes. A larger one could make the write queue reject a
/// batch whose other records fit.
const RECORD_BYTES_MAX: usize = 16 * 1024;

impl TenantHandle {
    /// Starts to collect publishes, so that they are stored with one write. The caller must call
    /// [`Self::end_batch`] before it waits for input or events.
    pub fn begin_batch(&mut self) {
        self.batch.is_open = true;
    }

    /// Submits the publishes that were collected since [`Self::begin_batch`].
    pub fn end_batch(&mut self, sink: &mut dyn ConnectionSink) {
        self.batch.is_open = false;
        self.submit_batch(sink);
    }

    /// Returns the publisher and the log of a publish if it can be part of a batch.
    pub(super) fn batch_target(
        &self,
        cx: &RequestContext<'_>,
        routed: &RoutedPublish,
        options: &PublishOptions,
    ) -> Option<(ConnId, LogId)> {
        // The pattern names every option, so that a new one cannot be ignored by mistake.
        let PublishOptions {
            ack_level: _,
            block_when_full,
            report_queue_drops: _,
            extras,
            origin: PublishOrigin::New | PublishOrigin::Unblocked | PublishOrigin::Retried(_),
            sequence: _,
            due: None,
            will_client: None,
            principal: None,
        } = options
        else {
            return None;
        };
        let RoutedPublish { reply_to, message, route, dead_letter, targets, .. } = routed;
        let reply_to = (*reply_to)?;

        let facts = publish_facts(routed, options, route.stream.as_deref());
        if !decide_durability(&facts).fits_batch(&facts) {
            return None;
        }

        // A batch stores only records, so the publish must need nothing else written.
        let is_single_record = !message.record.retain
            && dead_letter.is_none()
            && extras.session_state.is_none()
            && extras.stream_write.is_none()
            && extras.extra_addresses.is_empty();
        if !is_single_record {
            return None;
        }

        // While a message with very many subscribers is being delivered, publishers are limited by
        // the number of their writes, so each message needs its own (ADR 49).
        let is_broadcasting = cx.shared.broadcast_bytes.load(Ordering::Relaxed) > 0;
        let has_waiting_messages = self.order.has_held(reply_to.conn);
        if is_broadcasting || has_waiting_messages || !is_plain_record(cx, message) {
            return None;
        }

        let has_queues = !targets.accepted.is_empty();
        if !has_queues {
            let log = self.stream_batch_log(cx, reply_to.conn, routed, options)?;
            return Some((reply_to.conn, log));
        }

        // Exclude a publish that can block and has routing headers, because its retry needs the
        // headers, and a batch does not keep them.
        let can_retry = extras.routing_headers.is_empty() || !block_when_full;
        if !can_retry || has_copies(routed, options) {
            return None;
        }
        Some((reply_to.conn, queued_log(cx, routed)?))
    }

    /// Returns the log of a publish that enters no queue, if its stream and route allow a batch.
    #[inline]
    fn stream_batch_log(
        &self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        routed: &RoutedPublish,
        options: &PublishOptions,
    ) -> Option<LogId> {
        let RoutedPublish { message, route, .. } = routed;
        // A batch fails as a whole, so no rule of the stream may reject or change single records.
        let checks_each_record = match &route.stream {
            Some(stream) => stream.checks_each_record,
            None => cx.shared.default_discards_new.load(Ordering::Relaxed),
        };
        let has_bindings = !route.queues.is_empty() || !route.conditional.is_empty();
        let is_broadcast = route.large.is_some();
        let can_batch = !checks_each_record
            && options.extras.routing_headers.is_empty()
            && !has_bindings
            && !is_broadcast
            && route.receivers() <= RECEIVERS_MAX;
        if !can_batch {
            return None;
        }

        // Reuse the log of the previous publish if it has the same subject, publisher and key. The
        // subjects are equal if both use the same route and that route is for a single subject.
        let previous = self.batch.last().filter(|last| {
            Arc::ptr_eq(&last.route, route)
                && route.subject.is_some()
                && last.conn() == Some(conn)
                && last.message.record.key == message.record.key
        });
        match previous {
            Some(previous) => previous.record.log(),
            None => target_log(cx, message, route, || Some(self.publisher_hash(conn))).0,
        }
    }

    /// Adds a publish that `batch_target` has accepted to the batch, and submits the batch if it is
    /// due. The publish is rejected instead if the index has no memory for its subject.
    pub(super) fn add_to_batch(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        log: LogId,
        routed: RoutedPublish,
        options: &PublishOptions,
    ) {
        // `batch_target` accepts no publish with session state.
        let has_session_state = false;
        if let Err(rejection) = self.admit_stored(cx, &routed.message, Some(log), has_session_state)
        {
            reject_publish(cx, routed.reply_to, &routed.message.address, rejection);
            return;
        }

        let is_queued = !routed.targets.accepted.is_empty();
        // The spool only stores records for queues, so it does not count as a stream.
        let is_spooled = is_queued && cx.shared.spools.contains(&log);
        cx.sink.count_routed(conn, usize::from(!is_spooled), usize::from(is_queued));

        let is_captured = routed.route.stream.is_some();
        let mut publish = pending_publish(routed, is_captured);
        publish.record = StorageState::Writing(log);
        publish.ack = options.ack_kind(is_captured);
        publish.retry_sequence = NonZeroU64::new(options.sequence);

        // A batch is one append to one log, and either all or none of its publishes have queues.
        let kind = |publish: &PendingPublish| (publish.record.log(), publish.queues.is_some());
        if self.batch.last().is_some_and(|last| kind(last) != kind(&publish)) {
            self.submit_batch(cx.sink);
        }

        self.set_session_and_slot(conn, &mut publish);

        // A ticket keeps the publisher's later unstored messages from reaching subscribers before
        // this write. A message addressed to a queue has no subscribers, and so needs none.
        if publish.message.subject().is_some() {
            self.take_batch_ticket(cx, conn, log, is_captured);
        }

        self.batch.push(publish);
        if self.batch.is_due() {
            self.submit_batch(cx.sink);
        }
    }

    /// Gives a publish its publisher's session, and a slot in the reorder buffer, which keeps the
    /// order on the way into queues. Adjacent publishes of a connection share both.
    #[inline]
    fn set_session_and_slot(&mut self, conn: ConnId, publish: &mut PendingPublish) {
        let previous = self.batch.last().filter(|last| last.conn() == Some(conn));
        if publish.route.may_reach_sessions() {
            publish.session = match previous {
                Some(previous) if previous.route.may_reach_sessions() => previous.session,
                Some(_) | None => self.session_of(Some(conn)),
            };
        }
        if let Some(queues) = &mut publish.queues {
            let reserve = || self.broker.lock().reorder.reserve(Publisher::Client(conn));
            let slot = previous.and_then(PendingPublish::reorder_slot).unwrap_or_else(reserve);
            queues.order = QueueOrder::Slot(slot);
        }
    }

    /// Takes a ticket, which keeps the publisher's later messages behind the write of the batch.
    /// Adjacent publishes of a connection share one.
    #[inline]
    fn take_batch_ticket(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        log: LogId,
        is_captured: bool,
    ) {
        if self.batch.tickets.last().is_some_and(|ticket| ticket.conn == conn) {
            return;
        }

        let worker = cx.shared.worker_of(log);
        let is_ordered = self.enter_order(cx.shared, conn, Some(log), worker, is_captured);
        let (ticket, held) = self.order.begin_write(conn, is_ordered);
        debug_assert!(held.is_empty(), "a publish that follows held messages has its own write");
        self.batch.tickets.push(ticket);
        self.limit_publisher(cx, conn);
    }

    /// Submits the collected publishes, if there are any.
    pub(crate) fn submit_batch(&mut self, sink: &mut dyn ConnectionSink) {
        let Some(last) = self.batch.last() else { return };
        let Some(log) = last.record.log() else {
            debug_assert!(false, "`add_to_batch` gives every publish a log");
            return;
        };

        let (publishes, records) = self.batch.take();
        let shared = &self.broker.shared;
        let worker = shared.worker_of(log);
        if worker != self.worker {
            // The publishers' earlier messages must reach their subscribers first (ADR 42).
            sink.flush();
        }

        let mut write = WriteBuilder::new(None, LOG_DEFAULT_MODE);
        write.push_batched(log, publishes, records);
        write.submit(shared, worker);
    }
}

/// Returns the log of a message that needs only one record, to which all its queues refer. That is a
/// spool, or a partition of the default stream.
fn queued_log(cx: &RequestContext<'_>, routed: &RoutedPublish) -> Option<LogId> {
    let RoutedPublish { message, route, targets, .. } = routed;
    let is_persistent = message.record.is_persistent();
    let is_plain = routed.is_only_for_queues()
        && !targets.rejected
        && targets.accepted.len() <= RECEIVERS_MAX
        && targets.accepted.iter().all(|target| is_stored_in(target, is_persistent));
    if !is_plain {
        return None;
    }

    let (Some(log), _) = target_log(cx, message, route, || None) else {
        return Some(spool_log(cx, &message.address));
    };
    let can_reject = cx.shared.default_discards_new.load(Ordering::Relaxed);
    if can_reject || cx.shared.default_stream.is_volatile { None } else { Some(log) }
}

/// Returns `true` if a record is small and is no schedule.
#[inline(always)]
fn is_plain_record(cx: &RequestContext<'_>, Message { address, record, .. }: &Message) -> bool {
    if record.has_only_payload() {
        return record.size() <= RECORD_BYTES_MAX;
    }
    record.memory() <= RECORD_BYTES_MAX
        && parse_schedule(&cx.shared.protocols.0, address, record).is_none()
}
