//! Holds messages behind their publisher's writes, and releases them in order (ADR 42).
//!
//! A message reaches a subscriber from the publisher's worker or from the worker that handles its
//! commit. Whenever a publisher changes between these paths, the worker of the old path flushes its
//! output first, so that the subscriber's worker queue receives the messages in order.
//!
//! A ticket stands for a write whose message has not been delivered. A successor is a step that
//! runs when all messages of a publisher have been delivered. A drain makes the attaches of a
//! session wait for the messages and the will of its earlier connection.
//!
//! Chained routes are the further routes that the headers of a message select.

use std::sync::Arc;

use broker_api::{AttachSession, ConnId, DetachSession, Message};
use model::record::Address;

use super::reply::reply_to_publisher;
use crate::broker::handle::TenantHandle;
use crate::context::EventContext;
use crate::context::sink::ReplyTo;
use crate::event::{OrderEvent, TimerEvent};
use crate::publish::order::{Successor, WriteTicket};
use crate::publish::pending::PendingPublish;
use crate::publish::pending_relay::RelayEvent;
use crate::request_context::RequestContext;
use crate::routing::router::{Route, count_subscribers};
use crate::sessions::has_will;

/// Maximum number of held messages that one event delivers.
const RELEASE_MAX: usize = 64;
/// Number of held messages that each new message releases. It is above one, so that a publisher
/// that never pauses returns to direct delivery.
const RELEASE_PER_PUBLISH: usize = 4;

/// Returns the connection whose order a message is part of. A will or a client event belongs to the
/// connection whose request caused it.
pub(super) fn publisher_of(cx: &RequestContext<'_>, message: &Message) -> Option<ConnId> {
    message.publisher.or(cx.requester)
}

impl TenantHandle {
    /// Returns the publisher of a message that must not be delivered yet.
    #[inline]
    fn must_hold(&self, cx: &RequestContext<'_>, message: &Message) -> Option<ConnId> {
        publisher_of(cx, message).filter(|conn| self.order.must_hold(*conn))
    }

    /// Returns the publisher of a message if this worker tracks its order.
    fn publisher_on_this_worker(
        &self,
        cx: &RequestContext<'_>,
        message: &Message,
    ) -> Option<ConnId> {
        publisher_of(cx, message).filter(|conn| conn.worker == self.worker)
    }

    /// Delivers a message that does not wait for a write to its subscribers, or holds it.
    pub(super) fn deliver_or_hold(
        &mut self,
        cx: &mut RequestContext<'_>,
        pending: &PendingPublish,
    ) {
        if let Some(conn) = self.must_hold(cx, &pending.message) {
            self.hold(cx, conn, pending);
            return;
        }
        let direct = self.publisher_on_this_worker(cx, &pending.message);
        self.deliver_to_subscribers(cx, std::slice::from_ref(pending), direct);
    }

    /// Holds the delivery of a message to its subscribers.
    fn hold(&mut self, cx: &mut RequestContext<'_>, conn: ConnId, pending: &PendingPublish) {
        let subscribers = count_subscribers(&pending.route, pending.chained_routes());
        if subscribers == 0 && pending.retained().is_none() {
            return;
        }

        let mut held = pending.for_later(conn, &pending.route);
        if let Some(retained) = pending.retained()
            && let Address::Subject(exchange, subject) = &pending.message.address
        {
            cx.shared.retained.extend_write(exchange, subject);
            held.extras_mut().retained = Some(retained.clone());
        }
        let bytes = held.size();
        self.order.hold(conn, held, bytes);
        self.release_held(cx, conn, RELEASE_PER_PUBLISH);
    }

    /// Ends a write, as soon as no message of its publisher waits for a broadcast.
    pub(super) fn end_write(&mut self, cx: &mut RequestContext<'_>, ticket: WriteTicket) {
        if !self.broadcasts.keep_ticket(ticket) {
            self.return_ticket(cx, ticket);
        }
    }

    /// Ends the write of a batch that has been delivered. The worker that has collected it replies
    /// to its publishers and frees it, so that this work is not left to the one worker of the log.
    pub(super) fn end_batch_write(
        &mut self,
        cx: &mut RequestContext<'_>,
        publishes: Vec<PendingPublish>,
        mut tickets: Vec<WriteTicket>,
    ) {
        tickets.retain(|ticket| !self.broadcasts.keep_ticket(*ticket));

        let first = &publishes[0];
        let worker = first.conn().map_or(self.worker, |conn| conn.worker);
        // The replies for a relay log wait in the order of their offsets, which one worker must keep.
        let is_relayed = first.record.log().is_some_and(|log| cx.shared.shards.is_relay_log(log));
        if worker == self.worker || is_relayed {
            self.reply_to_batch(cx, &publishes, tickets);
            return;
        }

        // Flush first, so that the replies and the released messages cannot overtake the deliveries.
        cx.sink.flush();
        cx.post(worker, OrderEvent::Committed { publishes, tickets });
    }

    /// Replies to the publishers of a batch that has been delivered, and returns its tickets.
    pub(super) fn reply_to_batch(
        &mut self,
        cx: &mut RequestContext<'_>,
        publishes: &[PendingPublish],
        tickets: Vec<WriteTicket>,
    ) {
        for pending in publishes {
            reply_to_publisher(cx, pending);
        }
        for ticket in tickets {
            self.return_ticket(cx, ticket);
        }
    }

    /// Tells the publisher's worker that the message of a write was delivered or has failed.
    pub(super) fn return_ticket(&mut self, cx: &mut RequestContext<'_>, ticket: WriteTicket) {
        if ticket.conn.worker == self.worker {
            self.order.end_write(ticket);
            self.continue_release(cx, ticket.conn);
            return;
        }
        if self.order.unreported.is_empty() {
            // The event follows the other commits of this group, so one report covers them all.
            cx.post(self.worker, OrderEvent::Report);
        }
        self.order.unreported.push(ticket);
    }

    pub(super) fn continue_release(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        if self.release_held(cx, conn, RELEASE_MAX) {
            cx.post(self.worker, OrderEvent::Release(conn));
        }
    }

    /// Delivers up to `limit` of a publisher's messages that were held behind its earlier writes,
    /// as far as those have completed, and runs its successors if nothing is left. Returns `true`
    /// if the caller should call again for more.
    pub(super) fn release_held(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        limit: usize,
    ) -> bool {
        let mut released = 0;
        while released < limit
            && let Some(held) = self.order.take_ready(conn)
        {
            self.deliver_held(cx, &held, Some(conn));
            released += 1;
        }
        // Suspend or resume the publisher's requests, depending on how many messages still wait.
        self.limit_publisher(cx, conn);

        // If all messages of the publisher are delivered now, run the steps that wait for that.
        for successor in self.order.remove_if_done(conn) {
            cx.sink.flush();
            match successor {
                // Continue a `ShardRequest::AwaitPublishes`, which has waited for these messages.
                Successor::Stage(reply_to, stage) => {
                    cx.post(self.worker, RelayEvent::PublishesStored(reply_to, stage));
                }
                // The publisher's session has waited too, so that its wills follow these messages.
                Successor::Session(session) => {
                    let wills = self.broker.lock().sessions.end_drain(cx, &session);
                    if !wills.is_empty() {
                        cx.post(self.worker, OrderEvent::PublishWills { conn, session, wills });
                    }
                }
            }
        }
        released == limit && self.order.must_hold(conn)
    }

    pub(super) fn deliver_held(
        &mut self,
        cx: &mut RequestContext<'_>,
        held: &PendingPublish,
        direct: Option<ConnId>,
    ) {
        self.deliver_to_subscribers(cx, std::slice::from_ref(held), direct);
        if held.retained().is_some()
            && let Address::Subject(exchange, subject) = &held.message.address
        {
            let was_hidden = false;
            cx.shared.retained.end_write(exchange, subject, was_hidden);
        }
    }

    /// Attaches a session. If the session's previous will is still waiting for its timer, the will
    /// is handled first, and the reply waits for it.
    pub(crate) fn attach_in_order(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        attach: AttachSession,
    ) {
        let mut state = self.broker.lock();
        // Delay an attach that would displace a connection of an earlier leader, because the last
        // requests of that connection can still discard its will (ADR 118).
        if let Some(at) = state.sessions.takeover_time(cx.now.instant, reply_to.conn, &attach) {
            // Register the connection, so that the timer can tell whether it has closed meanwhile.
            state.connections.register(reply_to.conn);
            state.timers.schedule(cx, at, TimerEvent::Attach(Box::new((reply_to, attach))));
            return;
        }
        if !state.sessions.has_scheduled_will(&attach.name) {
            state.session_handler().attach_session(cx, reply_to, attach);
            return;
        }

        // The previous will must be published before the reply. So mark the session as draining,
        // which holds back the reply, and queue a step that publishes the will and ends the drain.
        let name: Box<[u8]> = Box::from(&attach.name[..]);
        state.sessions.begin_drain(&name);
        state.session_handler().attach_session(cx, reply_to, attach);
        state.sessions.defer_wills(&name);
        drop(state);
        self.order.add_successor(reply_to.conn, Successor::Session(name));
        self.continue_release(cx, reply_to.conn);
    }

    /// Detaches a session. Its next connection gets its reply only after the messages and the will
    /// of this one were delivered.
    pub(crate) fn detach_in_order(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        detach: DetachSession,
    ) {
        let conn = reply_to.conn;
        cx.sink.flush();
        let mut state = self.broker.lock();
        let has_will = !detach.discard_will && has_will(&state.connections, &state.sessions, conn);
        let needs_drain = has_will || self.order.is_pending(conn);
        let session = if needs_drain { state.connections.session_of(conn) } else { None };
        let Some(name) = session.and_then(|id| state.sessions.name_of(id)).map(Box::<[u8]>::from)
        else {
            // There is nothing to wait for, or no session whose next attach could wait.
            state.session_handler().detach_session(cx, reply_to, detach);
            return;
        };

        state.sessions.begin_drain(&name);
        state.session_handler().detach_session(cx, reply_to, detach);
        state.sessions.defer_wills(&name);
        drop(state);
        self.order.add_successor(conn, Successor::Session(name));
        self.continue_release(cx, conn);
    }

    /// Delivers an unstored message on its route and its chained routes, or holds it behind its
    /// publisher's writes. Returns the number of receivers.
    #[inline(always)]
    pub(super) fn deliver_unstored(
        &mut self,
        cx: &mut RequestContext<'_>,
        message: &Arc<Message>,
        route: &Arc<Route>,
        chained_routes: &[Arc<Route>],
    ) -> u32 {
        if let Some(conn) = self.must_hold(cx, message) {
            let held =
                PendingPublish::unstored(message.clone(), route.clone(), chained_routes.into());
            self.hold(cx, conn, &held);
            return count_subscribers(route, chained_routes);
        }

        let local_publisher = self.publisher_on_this_worker(cx, message);
        // A broadcast, which has very many subscribers, goes through the broadcast queue.
        if self.needs_broadcast_order(route, chained_routes, local_publisher) {
            let pending =
                PendingPublish::unstored(message.clone(), route.clone(), chained_routes.into());
            self.deliver_in_broadcast_order(cx, &pending, route, local_publisher);
            return count_subscribers(route, chained_routes);
        }

        let mut matched = self.deliver(cx, message, route, None);
        for route in chained_routes {
            matched += self.deliver(cx, message, route, None);
        }
        matched
    }

    /// Delivers messages to subscriptions and sessions. `local_publisher` is the publisher if it is
    /// on this worker and has no undelivered messages.
    pub(super) fn deliver_to_subscribers(
        &mut self,
        cx: &mut RequestContext<'_>,
        publishes: &[PendingPublish],
        local_publisher: Option<ConnId>,
    ) {
        let broker = self.local.clone();
        // Consecutive deliveries to sessions share the lock. Other steps can take it themselves,
        // so `lock = None` releases it before them.
        let mut lock = None;
        for pending in publishes {
            let message = &pending.message;
            let stored = pending.record.position();
            // Route again if the route is outdated, or if a retained message must be set.
            let route =
                if pending.retained().is_none() && cx.shared.router.is_current(&pending.route) {
                    &pending.route
                } else {
                    lock = None;
                    &self.visible_route(cx, pending)
                };
            // A broadcast, or a message that may have to wait for one, goes to the broadcast queue.
            if self.needs_broadcast_order(route, pending.chained_routes(), local_publisher) {
                lock = None;
                self.deliver_in_broadcast_order(cx, pending, route, local_publisher);
                continue;
            }

            let routes = || std::iter::once(route).chain(pending.chained_routes());
            for route in routes().filter(|to| !to.live.is_empty() || !to.groups.is_empty()) {
                lock = None;
                self.deliver_live(cx, message, route, stored);
            }
            for route in routes().filter(|to| !to.sessions.is_empty()) {
                let mut handler = lock.get_or_insert_with(|| broker.lock()).delivery_handler();
                handler.deliver_to_sessions(cx, message, route, stored, pending.session);
            }
        }
    }

    /// Returns the route at the moment the message becomes visible. A retained message is set under
    /// the same router lock, so that a new subscription receives it either live or as retained.
    fn visible_route(&mut self, cx: &RequestContext<'_>, pending: &PendingPublish) -> Arc<Route> {
        let message = &pending.message;
        let Address::Subject(exchange, subject) = &message.address else {
            return pending.route.clone();
        };
        let Some(retained) = pending.retained() else {
            // A copy for a stream queue keeps its route, so that it does not reach the subscribers
            // of its subject.
            let is_copy = pending.route.stream.as_ref().is_some_and(|to| to.options.no_capture);
            return if is_copy {
                pending.route.clone()
            } else {
                self.subject_route(cx, exchange, subject)
            };
        };

        // An empty payload deletes the retained message.
        let value = (!message.record.payload().is_empty())
            .then(|| (message.clone(), retained.principal.clone()));
        let router = cx.shared.router.read();
        cx.shared.retained.set(exchange, subject, retained.order, value);
        // The publisher can ask to only set the retained message. Its route then has no receivers.
        if pending.route.is_retain_only {
            return pending.route.clone();
        }

        let mut route = router.route(exchange, subject);
        cx.shared.authorizer.filter_route(subject, &mut route);
        Arc::new(route)
    }
}
