//! Queues messages with large routes, and keeps later messages behind them (ADR 49).
//!
//! ```text
//! publisher's worker   an unstored broadcast gets a ticket, like a write, and is forwarded
//! commit's worker      queue -> slice -> all workers confirm -> slice -> ... -> tickets end
//! ```
//!
//! A ticket stands for a write whose messages are not delivered yet. Until it ends, the publisher's
//! later unstored messages are held, so that they cannot overtake it. A queued message always has a
//! ticket, so later ones are held or come through the same queue.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{ConnId, Matched};
use model::budget::MemoryClass;
use storage::LogId;

use super::deliver::position_of;
use crate::broker::handle::TenantHandle;
use crate::connections::ConnectionStates;
use crate::context::message::detached;
use crate::context::{Context, EventContext};
use crate::event::{BroadcastEvent, OrderEvent};
use crate::publish::broadcast::{ChosenMember, QueuedMessage};
use crate::publish::pending::PendingPublish;
use crate::request_context::RequestContext;
use crate::routing::large::Subscriber;
use crate::routing::router::{GroupMember, LiveMode, LiveTarget, Route, count_subscribers};
use crate::sessions::Sessions;

/// The number of a publisher's undelivered messages at which its requests are suspended while
/// broadcasts are in progress.
pub(crate) const PUBLISHER_MESSAGES_MAX: usize = 64;
/// The estimated memory of a queued message without its record.
const MESSAGE_BYTES: usize = 512;

impl TenantHandle {
    /// Takes over the delivery of a message for which [`Self::needs_broadcast_order`] holds. `direct` is the
    /// publisher if it is on this worker and has no undelivered messages.
    pub(super) fn deliver_in_broadcast_order(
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
    pub(crate) fn needs_broadcast_order(
        &self,
        route: &Route,
        chained_routes: &[Arc<Route>],
        direct: Option<ConnId>,
    ) -> bool {
        route.large.is_some()
            || chained_routes.iter().any(|route| route.large.is_some())
            || (!self.broadcasts.is_empty()
                && direct.is_none()
                && count_subscribers(route, chained_routes) > 0)
    }

    /// Sends an unstored broadcast, and the messages that are held behind it, to the worker that
    /// will handle the publisher's later writes.
    fn forward(&mut self, cx: &mut RequestContext<'_>, conn: ConnId, pending: Box<PendingPublish>) {
        let worker = cx.shared.default_worker();
        let is_ordered = true;
        let (ticket, held) = self.order.begin_write(conn, is_ordered);
        cx.sink.flush();
        charge_memory(cx, pending.size());
        cx.post(worker, BroadcastEvent::Forwarded(pending));
        held.into_iter().for_each(|message| cx.post(worker, OrderEvent::Deliver(message)));
        cx.post(worker, BroadcastEvent::EndWrite(ticket));
    }

    /// Delivers a message in order with this worker's broadcasts, which are messages with so many
    /// receivers that they are delivered in slices. The message waits in `broadcasts` if it is one
    /// itself or could overtake one, and is otherwise delivered at once.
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
        // Keep the cursors of sessions from passing this position until the message is delivered.
        state.commits.hold(position.log, position.offset);
        if let Some((log, offset)) = stored {
            state.commits.advance(log, offset);
        }
        let is_broadcast = routes.iter().any(|route| route.large.is_some());
        let subscribers = || subscribers_of(&state.connections, &state.sessions, &routes);
        let must_wait = is_broadcast || self.broadcasts.must_wait(&subscribers());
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
            for route in &routes {
                self.deliver_queued(cx, &queued, route);
            }
            self.broker.lock().commits.release(position.log, position.offset);
            return;
        }

        // Copy the message out of its read buffer, and account for its memory while it waits.
        queued.message = detached(&queued.message);
        charge_memory(cx, queued.bytes);
        self.broadcasts.push(queued, routes);
        self.start_slices_if_idle(cx);
    }

    /// Starts to deliver the queued broadcasts, unless that is in progress. A slice is delivered
    /// when the last awaited confirmation arrives, so this worker awaits one from itself.
    fn start_slices_if_idle(&mut self, cx: &RequestContext<'_>) {
        let is_idle = self.broadcasts.unconfirmed == 0;
        if is_idle {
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

    /// Delivers a message to the subscriptions and sessions that a route lists.
    pub(super) fn deliver_queued(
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

pub(super) fn target_of(member: &GroupMember) -> LiveTarget {
    LiveTarget {
        conn: member.conn,
        matched: Matched::One(member.number),
        own: Some(Matched::One(member.number)),
        mode: LiveMode { manual_ack: false, follows_session: false },
    }
}

/// Charges the memory of a queued or forwarded message, or of a barrier. Broadcasts count as in
/// progress while any is charged.
pub(super) fn charge_memory(cx: &RequestContext<'_>, bytes: usize) {
    cx.shared.broadcast_bytes.fetch_add(bytes, Ordering::Relaxed);
    cx.budget().adjust(MemoryClass::Inbound, 0, bytes as u64);
}

/// Undoes [`charge_memory`].
pub(super) fn release_memory(cx: &RequestContext<'_>, bytes: usize) {
    let total = cx.shared.broadcast_bytes.fetch_sub(bytes, Ordering::Relaxed);
    debug_assert!(total >= bytes, "a message releases only the bytes that it has charged");
    cx.budget().adjust(MemoryClass::Inbound, bytes as u64, 0);
}
