//! Applies a policy change to existing connections. Each worker authorizes the state of its
//! affected connections again.
//!
//! ```text
//! queue and shared consumers      are cancelled, and the client is notified
//! delayed fetches, tail readers   fail with a permission error
//! sessions                        drop their buffered messages and read them again from the log
//! protocol send queues            are filtered by the protocol session, which gets a notice
//! subscriptions                   remain, but are left out of routes to denied subjects
//! ```

use std::sync::Arc;

use model::record::Exchange;
use protocol::{CloseCursor, ConnId, Notice, Scope};
use security::{Action, Permissions, ResourceKind};

use crate::auth::authorizer::AffectedConnections;
use crate::auth::permissions::{PermissionChecks, can_consume, can_receive, describe_permission};
use crate::broker::handle::BrokerHandle;
use crate::broker::state::BrokerState;
use crate::request_context::RequestContext;

use crate::context::sink::ReplyTo;

impl BrokerHandle {
    /// Authorizes this worker's affected connections again after a policy change.
    pub(crate) fn reauthorize(
        &mut self,
        cx: &mut RequestContext<'_>,
        affected: &AffectedConnections,
    ) {
        let broker = self.broker.clone();
        let shared = cx.shared;
        let worker = cx.worker;
        let is_affected =
            |conn: ConnId| conn.worker == worker && shared.authorizer.is_affected(affected, conn);
        let consumers = broker.lock().queues.consumers_where(is_affected);
        for (conn, number, queue) in consumers {
            if !can_consume(&self.permissions.get(&shared.authorizer, conn), &queue) {
                broker.lock().cancel(cx, conn, number);
                cx.sink.notice(conn, Notice::ConsumerCancelled(number));
                cx.deny(conn, describe_permission((Action::Consume, ResourceKind::Queue, &queue)));
            }
        }
        let members: Vec<(ConnId, u32)> =
            broker.lock().consumers.members().filter(|(conn, _)| is_affected(*conn)).collect();
        for (conn, number) in members {
            let permissions = self.permissions.get(&shared.authorizer, conn);
            let denied = broker.lock().denied_member(&permissions, conn, number);
            if let Some(denied_action) = denied {
                let close = CloseCursor { number, delete: false };
                broker.lock().close_cursor(cx, ReplyTo::silent(conn), close);
                cx.sink.notice(conn, Notice::ConsumerCancelled(number));
                cx.deny(conn, denied_action);
            }
        }
        self.reauthorize_fetches(cx, is_affected);
        self.reauthorize_tail_readers(cx, is_affected);
        let connections = broker.lock().connections.with_sessions(is_affected);
        for (conn, session) in connections {
            cx.sink.set_rate_limit(conn, &shared.authorizer.quota(conn));
            if let Some(session) = session {
                let state = &mut *broker.lock();
                state.sessions.reread_pending(cx, &state.connections, &state.commits, session);
            }
            let permissions = self.permissions.get(&shared.authorizer, conn);
            if !permissions.allows_all(Action::Consume, ResourceKind::Subject) {
                let scope = Scope(Arc::new(move |subject| can_receive(&permissions, subject)));
                cx.sink.notice(conn, Notice::PermissionsReduced(scope));
            }
        }
    }
}

impl BrokerState {
    /// Returns the permission that a member of a shared consumer has lost, if any.
    fn denied_member(
        &self,
        permissions: &Permissions,
        conn: ConnId,
        number: u32,
    ) -> Option<String> {
        let cursor = self.consumers.joined_as(conn, number)?;
        let (name, log, filter) = self.consumers.describe(cursor)?;
        let required = (Action::Consume, ResourceKind::Group, &name[..]);
        if !permissions.allows(required.0, required.1, required.2) {
            return Some(describe_permission(required));
        }
        let stream = self.catalog.streams().find(|stream| stream.logs.contains(&log.0))?;
        let allowed = match filter {
            // A view of an internal stream is authorized by its subject, not by the stream.
            Some(filter) if stream.internal => {
                permissions.can_subscribe(&Exchange::SHARED, filter, true)
            }
            Some(_) | None => {
                permissions.can_access_stream(Action::Consume, &stream.name, Some(stream))
            }
        };
        (!allowed)
            .then(|| describe_permission((Action::Consume, ResourceKind::Stream, &stream.name)))
    }
}
