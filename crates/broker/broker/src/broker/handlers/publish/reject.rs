//! Handles messages that cannot be stored: they are blocked until there is capacity, or rejected.

use broker_api::{ConnId, Message, Publish, RequestError};

use super::reply::reject_publish;
use crate::broker::handle::TenantHandle;
use crate::context::Context;
use crate::context::metrics::set;
use crate::context::sink::ReplyTo;
use crate::drops::{DropKind, DropLocation, count_client_drops};
use crate::limits::blocked::{BYTES_MAX, BlockedPublishes, SHARE};
use crate::publish::pending::PublishOptions;
use crate::request_context::RequestContext;

/// Drops the blocked publishes of a closed connection. They were not acknowledged, so the
/// client sends them again if it needs the guarantee.
pub(crate) fn drop_blocked(blocked: &mut BlockedPublishes, cx: &RequestContext<'_>, conn: ConnId) {
    let dropped = blocked.remove_connection(conn);
    if dropped > 0 {
        let reason = "it was still waiting for disk space or memory";
        count_client_drops(
            cx,
            DropKind::RejectedSilently,
            dropped,
            DropLocation::ClosedConnection,
            reason,
            &|| cx.client(conn),
        );
        set(&cx.shared.counters.publishes_blocked, blocked.len());
    }
}

impl TenantHandle {
    /// Blocks a publish. Returns `false` if it is not allowed to wait or a limit would be exceeded.
    pub(crate) fn block_publish(
        &self,
        cx: &RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        sequence: u64,
        publish: Publish,
    ) -> bool {
        let Some(ReplyTo { conn, request_id }) = reply_to else { return false };
        if !publish.block_when_full {
            return false;
        }

        let limit = cx.shared.resources.budget().share(SHARE, BYTES_MAX);
        let blocked = &mut self.broker.lock().blocked;
        let waits = blocked.push(conn, sequence, request_id, publish, limit);
        set(&cx.shared.counters.publishes_blocked, blocked.len());
        waits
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

        let can_wait = options.block_when_full && rejection == RequestError::ResourceExhausted;
        let sequence = options.sequence;
        let is_blocked =
            can_wait && self.block_publish(cx, reply_to, sequence, options.into_publish(message));
        if !is_blocked {
            reject_publish(cx, reply_to, &message.address, rejection);
        }
    }
}
