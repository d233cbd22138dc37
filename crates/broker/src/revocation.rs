//! What ends when rights go: a change of the policy is followed by asking again, on each worker, for
//! what was allowed to its connections before.
//!
//! ```text
//! consumers, members of cursors   end, and are told
//! reads and followers that wait   are answered with the refusal
//! sessions                        read again from their log what waits for their window
//! what waits in a protocol        is dropped by it (Notice::Narrowed)
//! subscriptions                   stay: routes are computed again, without those who may not have it
//! ```

use std::sync::Arc;

use bytes::Bytes;
use model::record::Exchange;
use protocol::{CloseCursor, ConnId, Notice, Scope};
use security::{Action, Permissions, ResourceKind};

use crate::authorise::describe_permission;
use crate::desk::BrokerHandle;
use crate::guard::{AffectedConnections, PermissionChecks, can_receive};
use crate::shares::shared_queue_filter;
use crate::state::BrokerState;
use crate::turn::RequestContext;

impl BrokerHandle {
    /// The policy changed for these.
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
        let consumers = broker.lock().consumers_of(is_affected);
        for (conn, number, queue) in consumers {
            if !can_consume(&self.permissions.get(&shared.authorizer, conn), &queue) {
                broker.lock().cancel(cx, conn, number);
                cx.sink.notice(conn, Notice::ConsumerCancelled(number));
                cx.deny(conn, describe_permission((Action::Consume, ResourceKind::Queue, &queue)));
            }
        }
        let members: Vec<(ConnId, u32)> =
            broker.lock().connections.members().filter(|(conn, _)| is_affected(*conn)).collect();
        for (conn, number) in members {
            let permissions = self.permissions.get(&shared.authorizer, conn);
            let denied = broker.lock().denied_member(&permissions, conn, number);
            if let Some(denied_action) = denied {
                let close = CloseCursor { number, delete: false };
                broker.lock().close_cursor(cx, conn, None, close);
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
                broker.lock().reread_pending(cx, session);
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
    /// What a member of a cursor may not do any more.
    fn denied_member(
        &self,
        permissions: &Permissions,
        conn: ConnId,
        number: u32,
    ) -> Option<String> {
        let cursor = self.connections.get(conn)?.rare.as_ref()?.cursors.get(&number)?;
        let (name, log, filter) = self.consumers.describe(*cursor)?;
        let required = (Action::Consume, ResourceKind::Group, &name[..]);
        if !permissions.allows(required.0, required.1, required.2) {
            return Some(describe_permission(required));
        }
        let stream = self.catalog.streams().find(|stream| stream.logs.contains(&log.0))?;
        let allowed = match filter {
            // A view of a subject is a part of a stream that nobody reads as a whole.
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

/// Whether a queue may be consumed; one behind a shared subscription also by who may have its
/// subjects.
pub(crate) fn can_consume(permissions: &Permissions, queue: &Bytes) -> bool {
    permissions.allows(Action::Consume, ResourceKind::Queue, queue)
        || shared_queue_filter(queue)
            .is_some_and(|filter| permissions.can_subscribe(&Exchange::SHARED, &filter, true))
}
