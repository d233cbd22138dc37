//! Handles messages that cannot be stored: they are blocked until there is capacity, or rejected.

use std::sync::atomic::Ordering;

use broker_api::{ConnId, Message, Publish, Published, Reply, RequestError, SYNC_UP_STREAM};
use model::record::DeliveryGuarantee;
use storage::{SubmitError, WriteMode};

use super::persist::target_log;
use super::reply::reject_publish;
use super::route::RoutedPublish;
use crate::broker::handle::BrokerHandle;
use crate::context::metrics::{add, set};
use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::context::{Context, EventContext};
use crate::limits::LimitEvent;
use crate::limits::blocked::{BYTES_MAX, BlockedPublishes, SHARE};
use crate::publish::batch::Visibility;
use crate::publish::pending::{AckKind, PendingPublish, PublishOptions};
use crate::queues::dispatch::QueueTargets;
use crate::request_context::RequestContext;
use crate::routing::router::shared_route;
use crate::routing::target::TargetStream;

/// Maximum number of publishes retried per event-loop iteration.
const BURST: usize = 256;

/// Drops the blocked publishes of a closed connection. They were not acknowledged, so the
/// client sends them again if it needs the guarantee.
pub(crate) fn drop_blocked(blocked: &mut BlockedPublishes, cx: &RequestContext<'_>, conn: ConnId) {
    let dropped = blocked.remove_connection(conn);
    if dropped > 0 {
        add(&cx.shared.counters.publishes_rejected, dropped);
        set(&cx.shared.counters.publishes_blocked, blocked.len());
    }
}

/// Returns `true` for a message to the buffer of a site whose publisher would not notice its loss.
fn is_unconfirmed_upload(pending: &PendingPublish) -> bool {
    pending.stream().is_some_and(|stream| stream.name == SYNC_UP_STREAM)
        && pending.ack != AckKind::Position
        && pending.message.record.guarantee == DeliveryGuarantee::AtMostOnce
}

impl BrokerHandle {
    /// Blocks a publish. Returns `false` if it is not allowed to wait or a limit would be exceeded.
    pub(crate) fn block_publish(
        &self,
        cx: &RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        sequence: u64,
        publish: Publish,
    ) -> bool {
        let Some(ReplyTo { conn, request_id }) = reply_to.filter(|_| publish.block_when_full)
        else {
            return false;
        };
        let limit = cx.shared.resources.budget().share(SHARE, BYTES_MAX);
        let blocked = &mut self.broker.lock().blocked;
        let waits = blocked.push(conn, sequence, request_id, publish, limit);
        set(&cx.shared.counters.publishes_blocked, blocked.len());
        waits
    }

    /// Retries this worker's blocked publishes while capacity is available.
    pub(crate) fn retry_blocked(&mut self, cx: &mut RequestContext<'_>) {
        for _ in 0..BURST {
            // A publish for a full relay log would be blocked again at once, without end.
            if cx.shared.resources.storage_error().is_some() || cx.shared.forwarding.has_backlog() {
                return;
            }
            let taken = {
                let blocked = &mut self.broker.lock().blocked;
                let taken = blocked.take(self.worker);
                set(&cx.shared.counters.publishes_blocked, blocked.len());
                taken
            };
            let Some((conn, sequence, waiting)) = taken else { return };
            let reply_to = ReplyTo { conn, request_id: waiting.request_id };
            self.publish_blocked(cx, reply_to, sequence, waiting.publish);
        }
        cx.post(cx.worker, LimitEvent::RetryBlocked);
    }

    /// Returns the error for a message that cannot be stored or buffered now. A publish that can
    /// block also waits behind the blocked publishes of its connection.
    pub(super) fn capacity_error(
        &self,
        cx: &RequestContext<'_>,
        routed: &RoutedPublish,
        options: &PublishOptions,
    ) -> Option<RequestError> {
        let resources = &cx.shared.resources;
        let persistent = routed.is_persistent();
        let shared = shared_route(&routed.route, &routed.chained_routes);
        let to_disk = persistent
            || routed.message.record.retain
            || options.extras.session_state.is_some()
            || shared.stream.is_some()
            || shared.capture_lease.is_some();
        let rejection = if self.batch.last().is_some() {
            // The first publish of the batch has just passed these checks, and a batch is small.
            None
        } else if options.scheduled().is_some() {
            resources.disk_or_memory_error()
        } else if to_disk {
            resources.storage_error()
        } else {
            resources.memory_error()
        };
        if rejection.is_some() {
            return rejection;
        }
        if shared.stream.as_ref().is_some_and(|stream| self.is_over_quota(cx, stream, options)) {
            return Some(RequestError::OverQuota);
        }
        if cx.shared.forwarding.has_rejections() && options.due.is_none() {
            let publisher = || Some(self.publisher_hash(routed.reply_to?.conn));
            let (log, _) = target_log(cx, &routed.message, shared, publisher);
            if let Some(rejection) = log.and_then(|log| cx.shared.forwarding.rejection(log)) {
                return Some(rejection);
            }
        }
        if !persistent && resources.should_drop_transient() {
            return Some(RequestError::ResourceExhausted);
        }
        let has_blocked_predecessor = options.block_when_full
            && !options.was_blocked
            && cx.shared.counters.publishes_blocked.load(Ordering::Relaxed) > 0
            && routed.reply_to.is_some_and(|to| self.broker.lock().blocked.contains(to.conn));
        has_blocked_predecessor.then_some(RequestError::ResourceExhausted)
    }

    /// Returns `true` if a limit of the tenant or the quota of its owner keeps a message out of a stream.
    pub(crate) fn is_over_quota(
        &self,
        cx: &RequestContext<'_>,
        stream: &TargetStream,
        options: &PublishOptions,
    ) -> bool {
        let resources = &cx.shared.resources;
        // The sweep alone would let a fast publisher fill the whole budget.
        if stream.is_volatile && resources.are_memory_streams_full() {
            return true;
        }
        resources.any_owner_over_quota() && {
            let owners = &self.broker.lock().owners;
            match options.due {
                // Wills and delayed messages passed the owner's quota when they were accepted.
                Some(_) => owners.is_full(&stream.name),
                None => owners.check_bytes(&stream.name).is_err(),
            }
        }
    }

    /// Handles a publish that cannot be stored or buffered: it is blocked or rejected. A
    /// non-persistent message that no stream captures is still delivered to live subscribers.
    pub(super) fn handle_no_capacity(
        &mut self,
        cx: &mut RequestContext<'_>,
        routed: RoutedPublish,
        options: PublishOptions,
        rejection: RequestError,
    ) {
        let reply_to = routed.reply_to;
        let can_wait = routed.is_persistent() || options.scheduled().is_some();
        if !can_wait && shared_route(&routed.route, &routed.chained_routes).stream.is_none() {
            let chained_routes = &routed.chained_routes[..];
            let matched = self.deliver_unstored(cx, &routed.message, &routed.route, chained_routes);
            add(&cx.shared.counters.publishes_rejected, 1);
            if let Some(source) = options.due {
                return cx.submit_detached(vec![source.remove_op()], WriteMode::Memory);
            }
            if matched == 0 {
                return if let Some(reply_to) = reply_to {
                    cx.reject(reply_to, rejection)
                };
            }
            if let Some(reply_to) = reply_to {
                cx.reply(reply_to, Reply::Published(Published { matched, queues: 0 }));
            }
            return;
        }
        self.block_or_reject(cx, reply_to, &routed.message, options, rejection);
    }

    /// Blocks a publish if it is allowed to wait for capacity, and otherwise rejects it.
    pub(super) fn block_or_reject(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        message: &Message,
        options: PublishOptions,
        rejection: RequestError,
    ) {
        if options.due.is_some() {
            return self.reject_due(cx, message, options, &rejection);
        }
        let sequence = options.sequence;
        let is_blocked = options.block_when_full
            && rejection == RequestError::ResourceExhausted
            && self.block_publish(cx, reply_to, sequence, options.into_publish(message));
        if !is_blocked {
            reject_publish(cx, reply_to, rejection);
        }
    }

    /// Handles a failed write: the publish is blocked or rejected.
    pub(super) fn on_publish_failed(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &mut PendingPublish,
        visibility: Visibility,
        error: &SubmitError,
    ) {
        if let Some(dead) = pending.queues.as_mut().and_then(|queues| queues.dead_letter.take()) {
            let mut state = self.broker.lock();
            return state.delivery_handler().on_dead_letter_failed(cx, pending, *dead, error);
        }
        if matches!(error, SubmitError::Limit(_)) && is_unconfirmed_upload(pending) {
            cx.shared.sync_rejections.fetch_add(1, Ordering::Relaxed);
        }
        let (options, rejection) = (pending.retry_options(), write_error(error));
        if is_delivered_anyway(&options, &rejection) {
            self.deliver_unstored(cx, &pending.message, &pending.route, pending.chained_routes());
        }
        if visibility == Visibility::BeforeCommit {
            return self.block_or_reject(
                cx,
                pending.reply_to,
                &pending.message,
                options,
                rejection,
            );
        }
        let must_store = pending.durable_queues().iter().any(|target| target.store_all);
        let routed = RoutedPublish {
            reply_to: pending.reply_to,
            message: pending.message.clone(),
            route: pending.route.clone(),
            targets: QueueTargets { must_store, ..QueueTargets::default() },
            chained_routes: pending.chained_routes().to_vec(),
            dead_letter: None,
        };
        self.handle_no_capacity(cx, routed, options, rejection);
    }

    /// Retries a blocked publish.
    pub(crate) fn publish_blocked(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        sequence: u64,
        publish: Publish,
    ) {
        let options = PublishOptions { sequence, was_blocked: true, ..PublishOptions::default() };
        self.publish_admitted(cx, Some(reply_to), options, publish);
    }
}

/// Returns `true` if subscribers get a message although its stream has rejected it.
fn is_delivered_anyway(options: &PublishOptions, rejection: &RequestError) -> bool {
    use broker_api::StreamViolation::{WrongEnd, WrongLastId};
    options.extras.stream_write.as_ref().is_some_and(|write| write.deliver_unexpected)
        && matches!(rejection, RequestError::Stream(WrongEnd(_) | WrongLastId))
}
