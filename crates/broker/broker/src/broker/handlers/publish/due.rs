//! Publishes the delayed messages and wills that are due.

use std::sync::Arc;

use broker_api::{Limit, Message, Publish, RequestError};
use model::record::Address;
use security::{CheckCost, Denial};

use super::delayed::{count_dropped_due, drop_due};
use super::route::{RouteOutcome, RoutedPublish, admit};
use crate::auth::authorizer::PublisherAuthCache;
use crate::auth::permissions::{address_steps, check_publish_address};
use crate::auth::principal::Principal;
use crate::broker::handle::TenantHandle;
use crate::context::metrics::add;
use crate::publish::pending::PublishOptions;
use crate::queues::room::Reservation;
use crate::request_context::{RequestContext, extra_addresses_of, routing_headers_of};
use crate::routing::bindings::declared_name;
use crate::routing::router::{count_receivers, shared_route};
use crate::scheduler::entry::LogEntry;
use crate::scheduler::message::DelayedMessage;
use crate::scheduler::{self, DueEntry, DueSource, SchedulerEvent};
use crate::will::DueWill;

/// The kind of a due message, which decides the checks that it still needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DueKind {
    /// It is authorized and admitted when it is due.
    Will,
    /// It was authorized and admitted when it was accepted.
    Delayed,
}

impl TenantHandle {
    pub(crate) fn on_scheduler_timer(&self, cx: &RequestContext<'_>) {
        let state = &mut *self.broker.lock();
        state.scheduler.start_round(cx, &mut state.timers, can_store(cx));
    }

    pub(crate) fn on_scheduler_event(
        &mut self,
        cx: &mut RequestContext<'_>,
        event: SchedulerEvent,
    ) {
        let due = {
            let state = &mut *self.broker.lock();
            state.scheduler.on_event(cx, &mut state.timers, event, can_store(cx))
        };

        let mut publishers = PublisherAuthCache::default();
        let mut due = due.into_iter();
        while let Some(entry) = due.next() {
            self.publish_entry(cx, entry, &mut publishers);
            if cx.has_published_enough() && !due.as_slice().is_empty() {
                scheduler::postpone(cx, due.collect());
                return;
            }
        }
    }

    /// Publishes the wills that became due while the broker lock was held.
    pub(crate) fn publish_wills(&mut self, cx: &mut RequestContext<'_>) {
        let wills = self.broker.lock().sessions.take_wills();
        wills.into_iter().for_each(|will| self.publish_will(cx, will));
    }

    /// Publishes a will that can no longer be cancelled.
    pub(crate) fn publish_will(&mut self, cx: &mut RequestContext<'_>, will: DueWill) {
        if will.publish.extras.delay_ms > 0 {
            self.postpone_will(cx, will);
            return;
        }
        let DueWill { publish, principal, row, client: will_client } = will;
        let due = row.map(DueSource::Will);
        let options = PublishOptions { due, will_client, principal, ..PublishOptions::default() };
        self.publish_due(cx, publish, options, DueKind::Will, &mut PublisherAuthCache::default());
    }

    /// Publishes a message from the scheduler's log.
    fn publish_entry(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut entry: LogEntry,
        publishers: &mut PublisherAuthCache,
    ) {
        let Some((mut delayed, publisher)) = DelayedMessage::decode(entry.value.clone()) else {
            add(&cx.shared.counters.delayed_messages_dropped, 1);
            tracing::error!("dropped a delayed message: its stored form cannot be decoded");
            scheduler::submit(cx, vec![entry.remove_op()]);
            return;
        };

        // The time to live starts at the first attempt, so extend the expiry by the time that the
        // attempt is late. Update the entry too, so that retries keep this expiry.
        let is_first_attempt = entry.attempt_ms() == delayed.at_ms;
        if is_first_attempt
            && let Some(properties) = &mut delayed.publish.record.properties
            && let Some(expiry) = &mut properties.expires_at_ms
        {
            *expiry = expiry.saturating_add(cx.now.unix_ms.saturating_sub(delayed.due_unix_ms));
            delayed.due_unix_ms = cx.now.unix_ms;
            entry.value = delayed.encode(publisher).unwrap_or(entry.value);
        }

        let DelayedMessage { mut publish, principal, at_ms, is_will, .. } = delayed;
        if publish.record.timestamp_ms == 0 {
            publish.record.timestamp_ms = cx.now.unix_ms;
        }

        // Derive the extra addresses and routing headers again, because they are not stored. That
        // needs a `Message`, so the record moves into one and back.
        let message = Message::new(publish.to.clone(), std::mem::take(&mut publish.record), None);
        publish.extras.to_mut().extra_addresses = extra_addresses_of(cx, &message);
        let route = self.route_with(cx, &message.address, &publish.extras.extra_addresses);
        publish.extras.to_mut().routing_headers = routing_headers_of(cx, &route, &message);
        publish.record = message.record;

        let entry =
            DueEntry { entry, at_ms, partition: publish.extras.delayed_partition, publisher };
        let due = Some(DueSource::Scheduler(Arc::new(entry)));
        let options = PublishOptions { due, principal, ..PublishOptions::default() };
        let kind = if is_will { DueKind::Will } else { DueKind::Delayed };
        self.publish_due(cx, publish, options, kind, publishers);
    }

    /// Authorizes and routes a due message, and then delivers or stores it.
    fn publish_due(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut publish: Publish,
        options: PublishOptions,
        kind: DueKind,
        publishers: &mut PublisherAuthCache,
    ) {
        if let Err(denial) = self.authorize_due(cx, &options.principal, &publish, kind, publishers)
        {
            cx.deny_principal(&options.principal, None, denial);
            drop_due(cx, &options, &publish.to, &RequestError::PermissionDenied);
            return;
        }
        // Only a will needs admission here. A delayed message was admitted before it was stored.
        if kind == DueKind::Will
            && let Err(rejection) = admit(cx, &mut publish)
        {
            drop_due(cx, &options, &publish.to, &rejection);
            return;
        }

        let route = self.route_of(cx, &publish);
        cx.note_receivers(&route);
        let reply_to = None;
        let found_queues = None;
        match self.route_publish(cx, reply_to, options, publish, &route, found_queues) {
            RouteOutcome::Live { message, chained } => {
                self.deliver_unstored(cx, &message, &route, &chained.unwrap_or_default());
            }
            RouteOutcome::Persist(routed, options) => self.persist_due(cx, routed, options),
            RouteOutcome::Stopped => {}
        }
    }

    /// Stores a due message for the receivers that can take it. If there are none, it is retried or
    /// dropped.
    fn persist_due(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut routed: RoutedPublish,
        options: PublishOptions,
    ) {
        // This removes the full queues from the targets, and sets `rejected` if there are any.
        let queue_limit_error = self.reserve_queues(&mut routed);
        if reaches_nothing(&routed) {
            if !routed.targets.rejected {
                self.reject_due(cx, &routed.message, options, &RequestError::Unmatched);
            } else if routed.targets.can_fit_later {
                let rejection =
                    queue_limit_error.unwrap_or(RequestError::Limit(Limit::MessagesPerQueue));
                self.reject_due(cx, &routed.message, options, &rejection);
            } else {
                let reason = "it alone exceeds the length limits of its queues";
                drop_due(cx, &options, &routed.message.address, &reason);
            }
            return;
        }

        // Count the loss for a full queue and do not retry, because the other receivers would get
        // the message twice.
        if routed.targets.rejected {
            let reason = "one of its queues is full; its other receivers get it";
            let publisher = options.principal.as_deref();
            let will_client = options.will_client.as_deref();
            count_dropped_due(cx, publisher, will_client, &routed.message.address, &reason);
        }
        self.persist(cx, routed, options);
    }

    /// Reserves room for a message, whose publisher cannot be told that a queue has become full.
    ///
    /// One full queue must not keep the message from its other receivers, so that queue is left out.
    /// The result names the limit that it has reached.
    fn reserve_queues(&self, routed: &mut RoutedPublish) -> Option<RequestError> {
        let queues = &mut self.broker.lock().queues;
        let mut reservation = Box::<Reservation>::default();
        let mut fitting = Vec::new();
        let mut shortage = None;
        for (target, added) in routed.targets.accepted.iter().zip(routed.growth()) {
            let can_dead_letter = true;
            if let Err(error) = queues.check_growth(&[added], can_dead_letter) {
                shortage = Some(error);
            } else {
                queues.reserve_room(&mut reservation, [added]);
                fitting.push(*target);
            }
        }

        let targets = &mut routed.targets;
        targets.accepted = fitting;
        targets.reservation = Some(reservation);
        targets.rejected |= shortage.is_some();
        targets.can_fit_later |= shortage.is_some();
        shortage
    }

    /// Checks the current permissions of a publisher. A will needs an allow. Any other message was
    /// authorized when it was accepted, so only a deny stops it.
    fn authorize_due(
        &mut self,
        cx: &mut RequestContext<'_>,
        principal: &Option<Arc<Principal>>,
        publish: &Publish,
        kind: DueKind,
        publishers: &mut PublisherAuthCache,
    ) -> Result<(), Denial> {
        let permissions = if kind == DueKind::Will {
            let permissions = cx.shared.authorizer.permissions_of(principal);
            cx.turn_steps.add(permissions.check_cost().map_or(0, CheckCost::of_compiling));
            check_publish_address(&permissions, &publish.to)?;
            permissions
        } else {
            let authorizer = &cx.shared.authorizer;
            publishers
                .get(principal, &mut cx.turn_steps, || authorizer.denies_of(principal))
                .clone()
        };

        cx.turn_steps.add(address_steps(&permissions, &publish.to));
        self.check_publish_denies(cx, None, &permissions, &publish.to, publish)
    }
}

fn can_store(cx: &RequestContext<'_>) -> bool {
    cx.shared.resources.disk_or_memory_error().is_none()
}

/// Returns `true` if a message for a queue or a declared exchange reaches no receiver, or
/// if a message for a full queue would reach only the default stream.
fn reaches_nothing(routed: &RoutedPublish) -> bool {
    let RoutedPublish { message, route, chained_routes, targets, .. } = routed;
    let queues = targets.accepted.len();
    let shared = shared_route(route, chained_routes);
    let awaits_queue = targets.rejected
        && targets.can_fit_later
        && shared.stream.is_none()
        && !message.record.retain;
    (awaits_queue || (is_for_declared_target(&message.address) && !shared.shared))
        && count_receivers(route, chained_routes, queues) == 0
}

fn is_for_declared_target(to: &Address) -> bool {
    match to {
        Address::Subject(exchange, _) => declared_name(exchange).is_some(),
        Address::Queue(_) => true,
    }
}
