//! Holds messages behind their publisher's writes, and releases them in order (ADR 42).
//!
//! A message reaches a subscriber from the publisher's worker or from the worker that handles its
//! commit. Whenever a publisher changes between these paths, the worker of the old path flushes its
//! output first, so that the subscriber's worker queue receives the messages in order.

use broker_api::{AttachSession, ConnId, DetachSession, Message, RequestError};
use model::record::Address;

use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::session::will::has_will;
use crate::context::sink::ReplyTo;
use crate::context::{Context, EventContext};
use crate::event::{OrderEvent, TimerEvent};
use crate::publish::order::WriteTicket;
use crate::publish::pending::PendingPublish;
use crate::request_context::RequestContext;
use crate::routing::router::count_receivers;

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

impl BrokerHandle {
    /// Returns the publisher of a message that must not be delivered yet.
    #[inline]
    pub(super) fn must_hold(&self, cx: &RequestContext<'_>, message: &Message) -> Option<ConnId> {
        publisher_of(cx, message).filter(|conn| self.order.must_hold(*conn))
    }

    /// Returns the publisher of a message if this worker tracks its order.
    pub(super) fn own_publisher(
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
            return self.hold(cx, conn, pending);
        }
        let direct = self.own_publisher(cx, &pending.message);
        self.deliver_to_subscribers(cx, std::slice::from_ref(pending), direct);
    }

    /// Holds the delivery of a message to its subscribers.
    pub(super) fn hold(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        pending: &PendingPublish,
    ) {
        let subscribers = count_receivers(&pending.route, pending.chained_routes(), 0);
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

    /// Tells the publisher's worker that the message of a write was delivered or has failed.
    pub(super) fn return_ticket(&mut self, cx: &mut RequestContext<'_>, ticket: WriteTicket) {
        if ticket.conn.worker == self.worker {
            self.order.end_write(ticket);
            return self.continue_release(cx, ticket.conn);
        }
        if self.order.unreported.is_empty() {
            // The event follows the other commits of this group, so one report covers them all.
            cx.post(self.worker, OrderEvent::Report);
        }
        self.order.unreported.push(ticket);
    }

    pub(crate) fn on_order_event(&mut self, cx: &mut RequestContext<'_>, event: OrderEvent) {
        match event {
            OrderEvent::Deliver(held) => self.deliver_held(cx, &held, None),
            OrderEvent::Report => {
                cx.sink.flush();
                let mut tickets = std::mem::take(&mut self.order.unreported);
                tickets.sort_unstable_by_key(|ticket| ticket.conn.worker);
                for tickets in tickets.chunk_by(|a, b| a.conn.worker == b.conn.worker) {
                    cx.post(tickets[0].conn.worker, OrderEvent::Delivered(tickets.to_vec()));
                }
            }
            OrderEvent::Delivered(tickets) => {
                for ticket in tickets {
                    self.order.end_write(ticket);
                    if self.release_held(cx, ticket.conn, 1) {
                        cx.post(self.worker, OrderEvent::Release(ticket.conn));
                    }
                }
            }
            OrderEvent::Release(conn) => self.continue_release(cx, conn),
            OrderEvent::Attach(delayed) => {
                let (reply_to, attach) = *delayed;
                let state = self.broker.lock();
                let is_last = state.sessions.is_attach_delayed(reply_to.conn, &attach.name);
                let is_open = state.connections.get(reply_to.conn).is_some();
                drop(state);
                if is_open && is_last {
                    self.attach_in_order(cx, reply_to, attach);
                    self.run_deferred(cx);
                } else if is_open {
                    cx.reject(reply_to, RequestError::Locked);
                }
            }
            OrderEvent::PublishWills { conn, session, wills } => {
                cx.requester = Some(conn);
                wills.into_iter().for_each(|will| self.publish_will(cx, will));
                self.order.add_successor(conn, session);
                self.continue_release(cx, conn);
            }
        }
    }

    fn continue_release(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        if self.release_held(cx, conn, RELEASE_MAX) {
            cx.post(self.worker, OrderEvent::Release(conn));
        }
    }

    /// Delivers up to `limit` held messages that follow no write. Returns `true` if more are ready.
    fn release_held(&mut self, cx: &mut RequestContext<'_>, conn: ConnId, limit: usize) -> bool {
        let mut released = 0;
        while released < limit
            && let Some(held) = self.order.take_ready(conn)
        {
            self.deliver_held(cx, &held, Some(conn));
            released += 1;
        }
        self.limit_publisher(cx, conn);
        for session in self.order.remove_if_done(conn) {
            cx.sink.flush();
            let wills = self.broker.lock().sessions.end_drain(cx, &session);
            if !wills.is_empty() {
                cx.post(self.worker, OrderEvent::PublishWills { conn, session, wills });
            }
        }
        released == limit && self.order.must_hold(conn)
    }

    fn deliver_held(
        &mut self,
        cx: &mut RequestContext<'_>,
        held: &PendingPublish,
        direct: Option<ConnId>,
    ) {
        self.deliver_to_subscribers(cx, std::slice::from_ref(held), direct);
        if held.retained().is_some()
            && let Address::Subject(exchange, subject) = &held.message.address
        {
            cx.shared.retained.end_write(exchange, subject, false);
        }
    }

    /// Attaches a session. The reply follows a will that was still waiting for its timer.
    pub(crate) fn attach_in_order(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        attach: AttachSession,
    ) {
        let mut state = self.broker.lock();
        if let Some(at) = state.sessions.takeover_time(cx.now.instant, reply_to.conn, &attach) {
            // A disconnect removes this entry, which cancels the attach.
            state.connections.register(reply_to.conn);
            state.timers.schedule(cx, at, TimerEvent::Attach(Box::new((reply_to, attach))));
            return;
        }
        if !state.sessions.has_scheduled_will(&attach.name) {
            return state.session_handler().attach_session(cx, reply_to, attach);
        }
        let name: Box<[u8]> = Box::from(&attach.name[..]);
        state.sessions.begin_drain(&name);
        state.session_handler().attach_session(cx, reply_to, attach);
        state.sessions.defer_wills(&name);
        drop(state);
        self.order.add_successor(reply_to.conn, name);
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
        let session =
            state.connections.session_of(conn).filter(|_| has_will || self.order.is_pending(conn));
        let Some(name) = session.and_then(|id| state.sessions.name_of(id)).map(Box::<[u8]>::from)
        else {
            return state.session_handler().detach_session(cx, reply_to, detach);
        };
        state.sessions.begin_drain(&name);
        state.session_handler().detach_session(cx, reply_to, detach);
        state.sessions.defer_wills(&name);
        drop(state);
        self.order.add_successor(conn, name);
        self.continue_release(cx, conn);
    }
}
