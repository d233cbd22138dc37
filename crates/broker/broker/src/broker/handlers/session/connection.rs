//! Applies a disconnect or a change in flow control to every component.

use broker_api::{ConnId, DetachSession};

use crate::broker::borrow::DeliveryHandler;
use crate::broker::handlers::publish::reject::drop_blocked;
use crate::broker::handlers::session::leaf_link::close_link;
use crate::broker::state::TenantState;
use crate::context::ids::QueueId;
use crate::request_context::RequestContext;

use crate::context::sink::ReplyTo;

impl TenantState {
    /// Removes all state of a closed connection.
    pub(crate) fn on_disconnect(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        // Detach the session first, so that it keeps the deliveries that must not be requeued.
        self.session_handler().detach_session(cx, ReplyTo::silent(conn), DetachSession::default());

        close_link(cx, conn);
        self.queue_handler().remove_consumers(cx, conn);
        // Wake the stream consumers that were waiting for this connection to resume.
        self.consumers.on_connection_ready(cx, conn);
        self.coordinators.on_disconnect(cx, &mut self.timers, conn);
        self.id_archive.remove_connection(conn);
        self.fetches.remove_connection(conn, &mut self.timers);
        self.tail_readers.remove_connection(conn);
        drop_blocked(&mut self.blocked, cx, conn);
        self.confirmations.remove_connection(conn);
        // Withdraw the connection's request to take over a session, if it still waits.
        if let Some(claiming) = self.connections.get(conn).and_then(|state| state.pending_session())
        {
            self.sessions.remove_waiting(claiming, conn);
        }
        self.queues.remove_connection(conn);
        self.retained.remove_connection(conn);

        // A connection is registered only once it needs state, such as a subscription.
        let Some(state) = self.connections.remove(conn) else { return };
        if state.is_paused() {
            cx.shared.paused.set(conn, false);
        }
        self.session_handler().unroute_connection(cx, state.into_subscriptions());
        self.admission().account_memory(cx);
    }
}

impl DeliveryHandler<'_> {
    /// Pauses the deliveries to a connection, or resumes all of their sources.
    pub(crate) fn set_paused(&mut self, cx: &mut RequestContext<'_>, conn: ConnId, paused: bool) {
        // A connection that is not registered has nothing to pause.
        let Some(state) = self.connections.get_mut(conn) else { return };
        state.set_paused(paused);
        cx.shared.paused.set(conn, paused);
        if paused {
            return;
        }

        let session = state.session();
        let queues: Vec<QueueId> = self.queues.consumers_of(conn).map(|(_, queue)| queue).collect();
        for queue in queues {
            self.queues.dispatch(cx, self.timers, self.connections, queue);
        }
        self.consumers.on_connection_ready(cx, conn);
        self.retained.schedule(cx, conn);
        if let Some(session) = session {
            self.sessions.resume(cx, self.connections, session);
        }
    }

    pub(crate) fn resume_if_ready(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        if self.connections.is_ready(conn) {
            self.set_paused(cx, conn, false);
        }
    }
}
