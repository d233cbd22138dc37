//! Passes a message from routing to its write or to its delivery.

use std::sync::Arc;

use broker_api::{Publish, Published, Reply, RequestError};
use storage::{Op, WriteMode};

use super::order::publisher_of;
use super::persist::{PlannedWrite, has_copies};
use super::reply::reply_to_publisher;
use super::route::{RouteOutcome, RoutedPublish};
use crate::broker::handle::TenantHandle;
use crate::context::Context;
use crate::context::sink::ReplyTo;
use crate::drops::{DropKind, DropLocation, count_client_drops};
use crate::publish::batch::PendingBatch;
use crate::publish::durability::{ReplyTime, Visibility};
use crate::publish::pending::PublishOptions;
use crate::request_context::RequestContext;
use crate::routing::router::{Route, count_subscribers, shared_route};

/// The space that the write of a message can take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskSpace {
    Free,
    /// Also the reserve of a full disk.
    Reserve,
}

/// Returns `true` for the marker that deletes a retained message, a key or an object.
fn is_deletion_marker(
    cx: &RequestContext<'_>,
    routed: &RoutedPublish,
    options: &PublishOptions,
) -> bool {
    /// Maximum size of a marker. That of an object describes the object.
    const MARKER_BYTES_MAX: usize = 4 << 10;

    let record = &routed.message.record;
    let is_rollup =
        options.extras.stream_write.as_ref().is_some_and(|write| write.rollup.is_some());
    let is_empty = record.value.as_ref().is_none_or(|value| value.is_empty());

    // All partitions of a stream have the same limits.
    let stream = shared_route(&routed.route, &routed.chained_routes).stream.as_deref();
    let policy = || cx.shared.engine.retention(*stream?.logs.first()?);
    let replaces_value = || policy().is_some_and(|policy| policy.max_per_subject == Some(1));

    record.size() <= MARKER_BYTES_MAX
        && (is_rollup || (is_empty && (record.retain || replaces_value())))
}

impl TenantHandle {
    /// Publishes a message that has passed the limit checks.
    pub(crate) fn publish_admitted(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        options: PublishOptions,
        publish: Publish,
    ) {
        let route = self.route_of(cx, &publish);
        self.persist_or_deliver(cx, reply_to, options, publish, &route);
    }

    #[inline(always)]
    pub(super) fn persist_or_deliver(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        options: PublishOptions,
        publish: Publish,
        route: &Arc<Route>,
    ) {
        match self.route_publish(cx, reply_to, options, publish, route, None) {
            RouteOutcome::Live { message, chained } => {
                let chained_routes = chained.as_deref().unwrap_or_default();
                let matched = self.deliver_unstored(cx, &message, route, chained_routes);
                if let Some(reply_to) = reply_to.filter(|to| to.request_id.is_some()) {
                    cx.reply(reply_to, Reply::Published(Published { matched, queues: 0 }));
                }
            }
            RouteOutcome::Persist(routed, options) => self.persist(cx, routed, options),
            RouteOutcome::Stopped => {}
        }
    }

    /// Submits the write that a message needs, and delivers the message now or on commit.
    pub(crate) fn persist(
        &mut self,
        cx: &mut RequestContext<'_>,
        routed: RoutedPublish,
        options: PublishOptions,
    ) {
        // Dead letters need no free disk space or memory, because they replace a stored message.
        if routed.dead_letter.is_none()
            && let Some(rejection) = self.capacity_error(cx, &routed, &options)
        {
            if self.is_admitted_deletion(cx, &routed, &options, &rejection) {
                return self.persist_alone(cx, routed, options, DiskSpace::Reserve);
            }
            return self.handle_no_capacity(cx, routed, options, rejection);
        }
        match self.batch_target(cx, &routed, &options) {
            Some((conn, log)) => self.add_to_batch(cx, conn, log, routed, &options),
            None => self.persist_alone(cx, routed, options, DiskSpace::Free),
        }
    }

    /// Returns `true` if a message without capacity is stored all the same, because it is a deletion
    /// marker. It then counts against the allowance.
    #[cold]
    fn is_admitted_deletion(
        &self,
        cx: &RequestContext<'_>,
        routed: &RoutedPublish,
        options: &PublishOptions,
        rejection: &RequestError,
    ) -> bool {
        /// The stored size of a record besides its content.
        const OVERHEAD_BYTES: usize = 64;

        // The relay to another shard has no reserve.
        let stream = shared_route(&routed.route, &routed.chained_routes).stream.as_deref();
        let is_local = stream.is_none_or(|stream| stream.logs.iter().all(|log| cx.is_local(*log)));

        *rejection == RequestError::ResourceExhausted
            && is_local
            && is_deletion_marker(cx, routed, options)
            && !self.has_blocked_predecessor(cx, routed, options)
            && cx.shared.resources.admit_deletion(routed.message.record.size() + OVERHEAD_BYTES)
    }

    /// Gives a message a write of its own, which is empty if only transient queues keep it. It also
    /// delivers the message and replies to the publisher, if these need not wait for the commit.
    #[inline(never)]
    fn persist_alone(
        &mut self,
        cx: &mut RequestContext<'_>,
        routed: RoutedPublish,
        options: PublishOptions,
        space: DiskSpace,
    ) {
        // Submit the open batch first, because its messages were published before this one.
        self.submit_batch(cx.sink);
        // A stream queue stores its own copy of the message, which needs an atomic write.
        if let Some(reply_to) = routed.reply_to
            && has_copies(&routed, &options)
        {
            return self.persist_with_copies(cx, reply_to, routed, options);
        }

        // Without a plan, the message has been rejected.
        let Some(plan) = self.plan_write(cx, routed, options) else { return };
        let PlannedWrite { mut pending, mut write, worker, durability } = plan;
        let visibility = durability.visibility;
        if write.ops.is_empty() {
            if count_subscribers(&pending.route, pending.chained_routes()) > 0 {
                self.deliver_or_hold(cx, &pending);
            }
            return self.finish_unwritten(cx, pending);
        }

        // Deliver a message that need not wait for its commit. It also enters its queues now,
        // unless a reorder slot keeps it behind earlier messages of its publisher.
        if visibility == Visibility::BeforeCommit {
            self.deliver_or_hold(cx, &pending);
            if pending.queues.is_some() && pending.reorder_slot().is_none() {
                self.broker.lock().delivery_handler().fill_queues(cx, &mut pending);
            }
        }
        if durability.reply == ReplyTime::AfterRouting {
            reply_to_publisher(cx, &pending);
            // Remove the request id, so that the commit does not cause a second reply.
            pending.reply_to = pending.reply_to.map(|to| ReplyTo::silent(to.conn));
        }

        if pending.dead_letter().is_some() {
            self.broker.lock().queues.begin_dead_letter_write(pending.message.record.size());
        }
        if space == DiskSpace::Reserve {
            write.ops.insert(0, Op::UseReserve);
        }
        let publisher = publisher_of(cx, &pending.message);
        write.push_publishes(PendingBatch { visibility, ..PendingBatch::new(vec![pending]) });
        self.submit_in_order(cx, publisher, write, worker);
    }

    /// Handles a publish that cannot be stored or buffered: it is blocked or rejected. A
    /// non-persistent message that no stream captures is still delivered to live subscribers.
    #[cold]
    pub(super) fn handle_no_capacity(
        &mut self,
        cx: &mut RequestContext<'_>,
        routed: RoutedPublish,
        options: PublishOptions,
        rejection: RequestError,
    ) {
        let reply_to = routed.reply_to;
        let can_wait = routed.is_persistent() || options.scheduled().is_some();
        if can_wait || shared_route(&routed.route, &routed.chained_routes).stream.is_some() {
            self.block_or_reject(cx, reply_to, &routed.message, options, rejection);
            return;
        }

        let chained_routes = &routed.chained_routes[..];
        let matched = self.deliver_unstored(cx, &routed.message, &routed.route, chained_routes);

        // The queues lose the message in any case, so count a drop. The publisher gets an error
        // only if no subscriber has the message either.
        let publisher_gets_error =
            matched == 0 && reply_to.is_some_and(|to| to.request_id.is_some());
        let kind =
            if publisher_gets_error { DropKind::Rejected } else { DropKind::RejectedSilently };
        let location = DropLocation::Address(&routed.message.address);
        count_client_drops(cx, kind, 1, location, &rejection.to_string(), &|| {
            cx.publisher(reply_to)
        });

        if options.due.is_none() {
            super::reply::record_rejection(cx, reply_to, location, &rejection);
        }

        if let Some(source) = options.due {
            // A delayed message has no publisher to answer. Remove its stored row.
            cx.submit_detached(vec![source.remove_op()], WriteMode::Memory);
        } else if let Some(reply_to) = reply_to {
            if matched == 0 {
                cx.reject(reply_to, rejection);
            } else {
                cx.reply(reply_to, Reply::Published(Published { matched, queues: 0 }));
            }
        }
    }
}
