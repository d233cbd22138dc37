//! Delivers messages with large routes in slices, and keeps later messages behind them (ADR 49).
//!
//! ```text
//! publisher's worker   an unstored broadcast gets a ticket, like a write, and is forwarded
//! commit's worker      queue -> slice -> all workers confirm -> slice -> ... -> tickets end
//! ```
//!
//! A queued message is always covered by a ticket of its publisher, so the publisher's later
//! messages are held or come through the same queue.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{ConnId, Matched, Message};
use model::budget::MemoryClass;
use model::filter::Filter;
use model::subject::Subject;
use storage::LogId;

use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::publish::deliver::position_of;
use crate::connections::ConnectionStates;
use crate::context::message::detached;
use crate::context::{Context, EventContext};
use crate::event::{BroadcastEvent, OrderEvent};
use crate::publish::broadcast::{ChosenMember, QueuedMessage};
use crate::publish::pending::PendingPublish;
use crate::request_context::RequestContext;
use crate::routing::large::Subscriber;
use crate::routing::router::{
    GroupMember, LiveMode, LiveTarget, Route, RouteTarget, count_receivers, matched,
};
use crate::sessions::{SessionEvent, Sessions};

/// The number of a publisher's undelivered messages at which its requests are suspended while
/// broadcasts are in progress.
pub(crate) const PUBLISHER_MESSAGES_MAX: usize = 64;
/// The number of connections that a worker is assumed to read per iteration. The acknowledgements
/// of a broadcast must not arrive faster, because all other input would wait behind them.
const READS_PER_ITERATION: usize = 128;
/// The number of parked sessions that continue per step.
const UNPARKED_MAX: usize = 64;
/// The message bytes that count as one more delivery.
const STEP_BYTES: usize = 16 << 10;
/// The estimated memory of a queued message without its record.
const MESSAGE_BYTES: usize = 512;

impl BrokerHandle {
    /// Takes over the delivery of a message for which [`Self::needs_queue`] holds. `direct` is the
    /// publisher if it is on this worker and has no undelivered messages.
    pub(super) fn intercept(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &PendingPublish,
        route: &Arc<Route>,
        direct: Option<ConnId>,
    ) {
        match direct {
            Some(conn) => self.forward(cx, conn, pending.for_later(conn, route)),
            None => self.enqueue_delivery(cx, pending, route, pending.record.position()),
        }
    }

    /// Returns `true` if a message is a broadcast, or may have to wait for one.
    #[inline]
    pub(crate) fn needs_queue(
        &self,
        route: &Route,
        chained_routes: &[Arc<Route>],
        direct: Option<ConnId>,
    ) -> bool {
        route.large.is_some()
            || chained_routes.iter().any(|route| route.large.is_some())
            || (!self.broadcasts.is_empty()
                && direct.is_none()
                && count_receivers(route, chained_routes, 0) > 0)
    }

    /// Sends an unstored broadcast, and the messages that are held behind it, to the worker that
    /// will handle the publisher's later writes.
    fn forward(&mut self, cx: &mut RequestContext<'_>, conn: ConnId, pending: Box<PendingPublish>) {
        let worker = cx.shared.default_worker();
        let (ticket, held) = self.order.begin_write(conn, true);
        cx.sink.flush();
        charge(cx, 0, pending.size());
        cx.post(worker, BroadcastEvent::Forwarded(pending));
        held.into_iter().for_each(|message| cx.post(worker, OrderEvent::Deliver(message)));
        cx.post(worker, BroadcastEvent::EndWrite(ticket));
    }

    /// Queues a message, or delivers it at once if it is no broadcast and overtakes nothing.
    pub(crate) fn enqueue_delivery(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &PendingPublish,
        route: &Arc<Route>,
        stored: Option<(LogId, u64)>,
    ) {
        let (routes, members) = self.routes_with_members(cx, pending, route);
        let mut state = self.broker.lock();
        let position = position_of(&state.commits, cx, &pending.message, stored);
        state.commits.hold(position.log, position.offset);
        if let Some((log, offset)) = stored {
            state.commits.advance(log, offset);
        }
        let must_wait = routes.iter().any(|route| route.large.is_some())
            || self.broadcasts.must_wait(&subscribers_of(
                &state.connections,
                &state.sessions,
                &routes,
            ));
        drop(state);
        let mut queued = QueuedMessage {
            message: pending.message.clone(),
            position,
            publisher: pending.conn(),
            session: pending.session,
            bytes: MESSAGE_BYTES
                + pending.message.record.size()
                + route.memory()
                + size_of_val(&members[..]),
            members,
        };
        if !must_wait {
            routes.iter().for_each(|route| self.deliver_queued(cx, &queued, route));
            return self.broker.lock().commits.release(position.log, position.offset);
        }
        queued.message = detached(&queued.message);
        charge(cx, 0, queued.bytes);
        self.broadcasts.push(queued, routes);
        if self.broadcasts.unconfirmed == 0 {
            self.broadcasts.unconfirmed = 1;
            cx.post(self.worker, BroadcastEvent::Confirmed);
        }
    }

    /// Returns the routes of a message, followed by a route to the chosen member of each group, and
    /// those members.
    fn routes_with_members(
        &self,
        cx: &RequestContext<'_>,
        pending: &PendingPublish,
        route: &Arc<Route>,
    ) -> (Vec<Arc<Route>>, Vec<ChosenMember>) {
        let mut routes: Vec<_> =
            std::iter::once(route).chain(pending.chained_routes()).cloned().collect();
        let mut members = Vec::new();
        for route in &routes {
            for (group, target) in route.groups.iter().enumerate() {
                if let Some(&member) = self.next_member(cx, target, &pending.message) {
                    members.push(ChosenMember { route: route.clone(), group, member });
                }
            }
        }
        if !members.is_empty() {
            let live = members.iter().map(|chosen| target_of(&chosen.member)).collect();
            routes.push(Arc::new(Route { live, ..Route::default() }));
        }
        (routes, members)
    }

    /// Returns the route to the chosen group members of a message. A member that has left is
    /// replaced by another one of its group.
    fn route_to_members(&self, cx: &RequestContext<'_>, queued: &QueuedMessage) -> Route {
        let state = self.broker.lock();
        let is_present = |member: &GroupMember| {
            let active = state
                .connections
                .get(member.conn)
                .and_then(|connection| connection.subscription(member.number));
            matches!(active.map(|active| &active.target), Some(RouteTarget::Member { member: now, .. }) if now == member)
        };
        let current = |chosen: &ChosenMember| {
            if is_present(&chosen.member) {
                return Some(target_of(&chosen.member));
            }
            let group = chosen.route.groups.get(chosen.group)?;
            let first = group.next_position() % group.members.len();
            let (before, after) = group.members.split_at(first);
            let other = cx.shared.member_limits.choose(|is_below_limit| {
                after.iter().chain(before).find(|&member| {
                    let is_own = member.no_local && queued.message.publisher == Some(member.conn);
                    !is_own && is_below_limit(member) && is_present(member)
                })
            });
            other.map(target_of)
        };
        let live = queued.members.iter().filter_map(current).collect();
        Route { live, epoch: cx.shared.router.epoch().into(), ..Route::default() }
    }

    pub(crate) fn on_broadcast_event(
        &mut self,
        cx: &mut RequestContext<'_>,
        event: BroadcastEvent,
    ) {
        match event {
            BroadcastEvent::Forwarded(pending) => {
                self.enqueue_delivery(cx, &pending, &pending.route, None);
                charge(cx, pending.size(), 0);
            }
            BroadcastEvent::Barrier(barrier) => self.on_barrier(cx, barrier),
            BroadcastEvent::EndWrite(ticket) => self.end_write(cx, ticket),
            BroadcastEvent::Confirm { worker, iterations: 0 } => {
                cx.post(worker, BroadcastEvent::Confirmed)
            }
            BroadcastEvent::Confirm { worker, iterations } => {
                cx.post(self.worker, BroadcastEvent::Confirm { worker, iterations: iterations - 1 })
            }
            BroadcastEvent::Confirmed if self.broadcasts.unconfirmed > 1 => {
                self.broadcasts.unconfirmed -= 1;
            }
            BroadcastEvent::Confirmed => self.continue_broadcasts(cx),
        }
    }

    /// Delivers about one slice. The next step follows when all workers have taken its deliveries
    /// from their queues, so that none of them gets many slices in one iteration.
    fn continue_broadcasts(&mut self, cx: &mut RequestContext<'_>) {
        let slice_size = cx.shared.router.read().slice_size.0;
        let mut credit = slice_size;
        while credit > 0 && !self.broadcasts.is_empty() {
            // The queue is moved out, because a delivery borrows the whole handle.
            let mut broadcasts = std::mem::take(&mut self.broadcasts);
            if let Some((mut slice, messages, is_last)) = broadcasts.next_slice() {
                // A message with members has a route of its own, so it is alone in its batch.
                if is_last && !messages[0].members.is_empty() {
                    slice = self.route_to_members(cx, &messages[0]);
                }
                let receivers = count_receivers(&slice, &[], 0) as usize;
                let sizes = messages.iter().map(|queued| queued.message.record.size());
                let cost: usize = sizes.map(|bytes| 1 + bytes / STEP_BYTES).sum();
                credit = credit.saturating_sub(cost * (1 + receivers));
                self.update_slice(cx, &messages[0].message, &mut slice);
                messages.iter().for_each(|queued| self.deliver_queued(cx, queued, &slice));
            }
            self.broadcasts = broadcasts;
            self.finish_batch(cx);
        }
        let rest = self.broadcasts.unparked.len().saturating_sub(UNPARKED_MAX);
        for id in self.broadcasts.unparked.split_off(rest) {
            cx.post(self.worker, SessionEvent::Resume(id));
        }
        self.broadcasts.unconfirmed = 0;
        if !self.broadcasts.is_empty() || rest > 0 {
            cx.sink.flush();
            let workers = cx.shared.workers.load(Ordering::Relaxed);
            self.broadcasts.unconfirmed = workers;
            let iterations = slice_size / (usize::from(workers) * READS_PER_ITERATION);
            for worker in 0..workers {
                cx.post(worker, BroadcastEvent::Confirm { worker: self.worker, iterations });
            }
        }
    }

    /// Removes the subscriptions of a slice that have ended or are not permitted.
    fn update_slice(&self, cx: &RequestContext<'_>, message: &Message, slice: &mut Route) {
        let Some(subject) = message.subject() else { return };
        cx.shared.authorizer.filter_route(subject, slice);
        if slice.epoch() != cx.shared.router.epoch() {
            self.broker.inspect(|state| {
                retain_subscribed(&state.connections, &state.sessions, subject, slice)
            });
        }
    }

    /// Delivers a message to the subscriptions and sessions that a route lists.
    fn deliver_queued(
        &mut self,
        cx: &mut RequestContext<'_>,
        queued: &QueuedMessage,
        route: &Route,
    ) {
        let QueuedMessage { message, position, session, .. } = queued;
        self.deliver_to_connections(cx, message, &route.live, Some(*position));
        if !route.sessions.is_empty() {
            let state = &mut *self.broker.lock();
            state.sessions.require_catch_up(cx, &state.commits, route, *position);
            state.sessions.deliver(cx, &state.connections, message, route, *position, *session);
            if state.sessions.has_dirty_cursors() {
                state.timers.flush_soon(cx);
            }
        }
    }

    /// Releases what the oldest batch has kept waiting, if it is finished.
    fn finish_batch(&mut self, cx: &mut RequestContext<'_>) {
        let Some(batch) = self.broadcasts.take_finished() else { return };
        // Messages can be held behind the tickets. Unsubscribe requests must wait until those are
        // forwarded, so the charge stays above zero for that long.
        if self.broadcasts.is_empty() && !batch.tickets.is_empty() {
            self.start_barrier(cx, None);
        }
        let mut state = self.broker.lock();
        for QueuedMessage { position, bytes, .. } in &batch.messages {
            state.commits.release(position.log, position.offset);
            charge(cx, *bytes, 0);
        }
        self.broadcasts.unparked.extend(state.sessions.take_parked());
        drop(state);
        batch.tickets.into_iter().for_each(|ticket| self.return_ticket(cx, ticket));
        for barrier in batch.barriers {
            cx.post(self.worker, BroadcastEvent::Barrier(barrier));
        }
    }

    /// Suspends the requests of a publisher that is too far ahead while broadcasts are in progress,
    /// or resumes them. Its messages would otherwise make the worker stop reading all sockets.
    #[inline]
    pub(super) fn limit_publisher(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        let is_ahead = cx.shared.broadcast_bytes.load(Ordering::Relaxed) > 0
            && self.order.undelivered(conn) >= PUBLISHER_MESSAGES_MAX;
        let has_changed = match is_ahead {
            true => self.suspended.insert(conn),
            false => !self.suspended.is_empty() && self.suspended.remove(&conn),
        };
        if has_changed && !self.unsubscribing.contains_key(&conn) {
            cx.sink.suspend_requests(conn, is_ahead);
        }
    }
}

/// Returns the listed subscribers of routes. A connection and its session are one client, so
/// each brings the other.
fn subscribers_of(
    connections: &ConnectionStates,
    sessions: &Sessions,
    routes: &[Arc<Route>],
) -> Vec<Subscriber> {
    let mut all = Vec::new();
    for route in routes {
        all.extend(route.subscribers());
        let attached = route.live.iter().filter_map(|target| connections.session_of(target.conn));
        all.extend(attached.map(Subscriber::Session));
        let owners = route.sessions.iter().filter_map(|(id, _)| sessions.owner(*id));
        all.extend(owners.map(Subscriber::from));
    }
    all
}

/// Removes the subscriptions that have ended. A new one can have the same number.
fn retain_subscribed(
    connections: &ConnectionStates,
    sessions: &Sessions,
    subject: &Subject,
    slice: &mut Route,
) {
    let is_match = |filter: Option<&Filter>| filter.is_some_and(|filter| filter.matches(subject));
    slice.live.retain_mut(|target| {
        let Some(state) = connections.get(target.conn) else { return false };
        let is_kept = |number| is_match(state.filter_of(number));
        target.own.take_if(|own| !retain_numbers(own, is_kept));
        retain_numbers(&mut target.matched, is_kept)
    });
    slice.sessions.retain_mut(|(id, numbers)| {
        let Some(session) = sessions.get(*id) else { return false };
        let filter_of =
            |number| session.subscriptions.get(&number).map(|subscription| &subscription.filter);
        // Nothing is sent to an offline session.
        session.owner.is_none() || retain_numbers(numbers, |number| is_match(filter_of(number)))
    });
}

fn target_of(member: &GroupMember) -> LiveTarget {
    LiveTarget {
        conn: member.conn,
        matched: Matched::One(member.number),
        own: Some(Matched::One(member.number)),
        mode: LiveMode { manual_ack: false, follows_session: false },
    }
}

/// Keeps the subscription numbers for which `is_kept` holds. Returns `false` if there are none.
fn retain_numbers(numbers: &mut Matched, is_kept: impl Fn(u32) -> bool) -> bool {
    if let Matched::One(number) = numbers {
        return is_kept(*number);
    }
    let kept = numbers.as_slice().iter().copied().filter(|number| is_kept(*number));
    matched(kept).map(|kept| *numbers = kept).is_some()
}

/// Changes the charge for a queued or forwarded message from `before` to `after` bytes.
pub(super) fn charge(cx: &RequestContext<'_>, before: usize, after: usize) {
    cx.shared.broadcast_bytes.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
    cx.budget().adjust(MemoryClass::Inbound, before as u64, after as u64);
}
