//! Steps 2 and 3 of the publish path for messages that only need a record in a stream, or a record
//! in a spool with references in queues. They are stored and delivered in batches (ADR 48).
//!
//! The batch is submitted before anything else of this worker that could write, so the engine gets
//! the worker's writes in their original order.

use std::sync::MutexGuard;
use std::sync::atomic::Ordering;

use broker_api::{AckLevel, Published};
use storage::{Appended, Committed, LogId};

use super::builder::{WriteBuilder, is_stored_in, spool_log};
use super::persist::target_log;
use super::reply::{acknowledge, position_reply, reject_publish};
use super::route::RoutedPublish;
use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::stream::fetch::RECORD_BYTES;
use crate::broker::state::BrokerState;
use crate::context::Context;
use crate::context::sink::{ConnectionSink, ReplyTo};
use crate::publish::batch::{BatchedPublish, PendingBatch};
use crate::publish::order::WriteTicket;
use crate::publish::pending::PublishOptions;
use crate::publish::reorder::Publisher;
use crate::request_context::RequestContext;
use crate::routing::router::count_receivers;
use crate::routing::target::LOG_DEFAULT_MODE;
use crate::streams::schedules::parse_schedule;

/// Maximum number of receivers or queues of a batched publish, which bounds the work of one commit.
const RECEIVERS_MAX: usize = 32;
/// Maximum memory of a batched record in bytes. A larger one could make the write queue reject a
/// batch whose other records fit.
const RECORD_BYTES_MAX: usize = 16 * 1024;

/// The publishes of a committed batch that were delivered, but whose commit is not recorded yet.
#[derive(Default)]
struct Delivered {
    last: Option<u64>,
    bytes: usize,
    tickets: Vec<WriteTicket>,
}

impl BrokerHandle {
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
    ) -> Option<(ReplyTo, LogId)> {
        // The pattern names every option, so that a new one cannot be ignored by mistake.
        let PublishOptions {
            ack_level,
            block_when_full,
            report_queue_drops: _,
            extras,
            retries: _,
            republished: 0,
            sequence: _,
            was_blocked: _,
            is_transactional: false,
            due: None,
            will_client: None,
            principal: None,
        } = options
        else {
            return None;
        };
        let RoutedPublish { reply_to, message, route, dead_letter, targets, .. } = routed;
        let reply_to = (*reply_to)?;
        let is_single_record = !message.record.retain
            && dead_letter.is_none()
            && extras.session_state.is_none() && extras.stream_write.is_none() && extras.extra_addresses.is_empty()
            // During a broadcast, a publisher is limited by the number of its writes (ADR 49).
            && cx.shared.broadcast_bytes.load(Ordering::Relaxed) == 0
            && message.record.memory() <= RECORD_BYTES_MAX
            && !self.order.has_held(reply_to.conn)
            && parse_schedule(&cx.shared.protocols.0, &message.address, &message.record).is_none();
        if !is_single_record {
            return None;
        }
        if !targets.accepted.is_empty() {
            let waits = *ack_level == AckLevel::Stored || targets.must_store;
            // A batch does not keep the headers, which a blocked publish needs to be routed again.
            let can_retry = extras.routing_headers.is_empty() || !block_when_full;
            return (waits && can_retry && is_for_spool(cx, routed))
                .then(|| (reply_to, spool_log(cx, &message.address)));
        }
        let is_persistent = message.record.is_persistent();
        let checks_each_record = match &route.stream {
            Some(stream) => stream.checks_each_record,
            None => cx.shared.default_discards_new.load(Ordering::Relaxed),
        };
        let waits_for_commit = match ack_level {
            AckLevel::Routed => false,
            AckLevel::Stored => true,
            AckLevel::Captured => route.stream.is_some(),
        };
        let is_plain = (is_persistent || route.stream.is_some())
            && !checks_each_record
            && (waits_for_commit || reply_to.request_id.is_none())
            && extras.routing_headers.is_empty()
            && route.queues.is_empty()
            && route.conditional.is_empty()
            && route.large.is_none()
            && route.receivers() <= RECEIVERS_MAX;
        if !is_plain {
            return None;
        }
        let (log, _) = target_log(cx, message, route, || Some(self.publisher_hash(reply_to.conn)));
        Some((reply_to, log?))
    }

    /// Adds a publish that [`Self::batch_target`] has accepted to the batch.
    pub(super) fn add_to_batch(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        log: LogId,
        RoutedPublish { message, route, targets, .. }: RoutedPublish,
        options: &PublishOptions,
    ) {
        let (conn, queues) = (reply_to.conn, targets.accepted);
        let is_queued = !queues.is_empty();
        cx.sink.count_routed(conn, usize::from(!is_queued), usize::from(is_queued));
        if let Err(rejection) = self.admit_stored(cx, &message, Some(log), false) {
            return reject_publish(cx, Some(reply_to), rejection);
        }
        if self.batch.log() != Some(log) {
            self.submit_batch(cx.sink);
        }
        // No subscription can receive a message that is addressed to a queue.
        let has_subject = message.subject().is_some();
        let last = self.batch.last_of(conn).filter(|_| has_subject);
        let (ticket, session) =
            last.map_or((None, None), |publish| (publish.ticket.take(), publish.session));
        let ticket = ticket.or_else(|| {
            let is_ordered = cx.shared.worker_of(log) == cx.shared.default_worker();
            has_subject.then(|| self.order.begin_write(conn, is_ordered).0)
        });
        let session =
            session.or_else(|| self.session_of(Some(conn).filter(|_| !route.sessions.is_empty())));
        let retry_sequence = options.block_when_full.then_some(options.sequence);
        let subject = message.subject().cloned().unwrap_or_default();
        let reports_position = options.ack_level == AckLevel::Captured && !is_queued;
        let publish = BatchedPublish {
            reply_to,
            message,
            route,
            session,
            ticket,
            retry_sequence,
            reports_position,
            queues,
            reorder_slot: is_queued
                .then(|| self.broker.lock().reorder.reserve(Publisher::Client(conn))),
            report_queue_drops: options.report_queue_drops,
        };
        self.batch.push(log, subject, publish);
        self.limit_publisher(cx, conn);
        if self.batch.is_due() {
            self.submit_batch(cx.sink);
        }
    }

    /// Submits the collected publishes, if there are any.
    pub(crate) fn submit_batch(&mut self, sink: &mut dyn ConnectionSink) {
        let Some(log) = self.batch.log() else { return };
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

    /// Handles the result of a batch's write.
    pub(crate) fn on_batch_committed(&mut self, cx: &mut RequestContext<'_>, batch: PendingBatch) {
        let PendingBatch { log, publishes, result } = batch;
        let Appended { base, queue_offsets, .. } = match result {
            Ok(mut committed) => committed.appended.swap_remove(0),
            Err(error) => {
                for publish in publishes {
                    let pending = publish.into_pending(log, Err(error.clone()));
                    self.on_publish_committed(cx, pending);
                }
                return;
            }
        };
        let mut rest = publishes.into_iter().zip(base..).peekable();
        let is_queued = !queue_offsets.is_empty();
        if !is_queued && self.broadcasts.is_empty() {
            let broker = self.local.clone();
            let (mut state, mut delivered) = (None, Delivered::default());
            while let Some((publish, offset)) =
                rest.next_if(|(publish, _)| cx.shared.router.is_current(&publish.route))
            {
                let lock = || broker.lock();
                self.deliver_batched(cx, &mut state, lock, publish, log, offset, &mut delivered);
            }
            if let Some(last) = delivered.last {
                state
                    .unwrap_or_else(|| broker.lock())
                    .delivery_handler()
                    .on_committed(cx, log, last);
                self.read_handler().wake_readers(cx, log, delivered.bytes - RECORD_BYTES);
            }
            delivered.tickets.into_iter().for_each(|ticket| self.end_write(cx, ticket));
        }
        // These publishes enter queues or wait behind another delivery, or their routes must be
        // computed again.
        let mut remaining = queue_offsets.into_iter();
        for (publish, base) in rest {
            let queue_offsets = remaining.by_ref().take(publish.queues.len()).collect();
            let appended =
                vec![Appended { base, last: base, queue_offsets, ..Appended::default() }];
            let pending = publish.into_pending(log, Ok(Committed { appended }));
            self.on_publish_committed(cx, pending);
        }
    }

    /// Delivers and acknowledges one publish of a batch. The broker lock is taken only for
    /// sessions, and is left in `state` for the next publish.
    fn deliver_batched<'a>(
        &mut self,
        cx: &mut RequestContext<'_>,
        state: &mut Option<MutexGuard<'a, BrokerState>>,
        lock: impl Fn() -> MutexGuard<'a, BrokerState>,
        publish: BatchedPublish,
        log: LogId,
        offset: u64,
        delivered: &mut Delivered,
    ) {
        let BatchedPublish { reply_to, message, route, session, ticket, reports_position, .. } =
            publish;
        let stored = Some((log, offset));
        if let Some(last) = delivered.last
            && route.live.iter().any(|target| target.mode.follows_session)
        {
            // The message can wait behind a session's backlog, which must be readable up to it.
            state.get_or_insert_with(&lock).delivery_handler().on_committed(cx, log, last);
        }
        if !route.live.is_empty() || !route.groups.is_empty() {
            // A live delivery can take the lock itself.
            *state = None;
        }
        self.deliver_live(cx, &message, &route, stored);
        if !route.sessions.is_empty() {
            let state = state.get_or_insert_with(&lock);
            state.delivery_handler().deliver_to_sessions(cx, &message, &route, stored, session);
            // A session that is catching up has skipped the record, and must now read it.
            state.commits.advance(log, offset);
        }
        let matched = count_receivers(&route, &[], 0);
        let position =
            reports_position.then(|| position_reply(&route, &message, log, offset, false));
        match position.flatten() {
            Some(reply) => cx.reply(reply_to, reply),
            None => acknowledge(cx, reply_to, stored, Published { matched, queues: 0 }),
        }
        delivered.last = Some(offset);
        delivered.bytes += message.record.size() + RECORD_BYTES;
        delivered.tickets.extend(ticket);
    }
}

/// Returns `true` if a message needs only a record in a spool, to which all its queues refer.
fn is_for_spool(cx: &RequestContext<'_>, routed: &RoutedPublish) -> bool {
    let RoutedPublish { message, route, targets, .. } = routed;
    let is_persistent = message.record.is_persistent();
    routed.is_only_for_queues()
        && !targets.rejected
        && targets.accepted.len() <= RECEIVERS_MAX
        && targets.accepted.iter().all(|target| is_stored_in(target, is_persistent))
        && target_log(cx, message, route, || None).0.is_none()
}
