//! Admits and stores the will of a connection, and schedules or discards it when the connection
//! ends (ADR 47).

use broker_api::{ConnId, Publish, RequestError, log_client};
use model::log_throttle::LogThrottle;
use model::record::DeliveryGuarantee;
use security::Action;
use storage::Op;

use crate::auth::permissions::{lacks_permission, resource_of};
use crate::broker::borrow::SessionHandler;
use crate::broker::handlers::access::admission::{Lifetime, ROW_BYTES};
use crate::broker::handlers::publish::delayed::check_quotas;
use crate::context::Context;
use crate::context::ids::SessionId;
use crate::context::message::detach_publish;
use crate::context::metrics::add;
use crate::drops::{DropKind, DropLocation, count_client_drops};
use crate::request_context::RequestContext;
use crate::scheduler::message::DelayedMessage;
use crate::sessions::claims::CLAIM_GRACE_MS;
use crate::will::{SessionWill, WillState, remove_will_op};

impl SessionHandler<'_> {
    /// Checks the will of an attach request. It is dropped if the scope of the client's credential
    /// does not allow it, because later checks see only the permissions of the user.
    pub(super) fn admit_will(
        &self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        slot: &mut Option<Box<broker_api::Will>>,
    ) -> Result<(), RequestError> {
        let Some(will) = slot else { return Ok(()) };
        let authorizer = &cx.shared.authorizer;
        if authorizer.principal(conn).is_some_and(|principal| principal.identity.scope.is_some())
            && let Some((kind, name)) = resource_of(&will.publish.to)
            && !authorizer.permissions(conn).allows(Action::Publish, kind, name)
        {
            cx.deny(conn, lacks_permission(Action::Publish, kind, name));
            *slot = None;
            return Ok(());
        }

        self.admission().admit(cx, Lifetime::Connection, will_bytes(&will.publish))?;
        detach_publish(&mut will.publish);
        Ok(())
    }

    /// Gives a session the will of its new connection, and returns the operation that stores it.
    /// Returns `None` if it cannot be stored, or is already in `stored_row` after a failover.
    ///
    /// While storage rejects writes, the will is kept only in memory, so that the client can connect
    /// and free space by consuming.
    pub(super) fn store_will(
        &mut self,
        cx: &RequestContext<'_>,
        id: SessionId,
        conn: ConnId,
        name: &[u8],
        will: broker_api::Will,
        stored_row: Option<SessionId>,
    ) -> Option<Op> {
        let broker_api::Will { delay_ms, publish } = will;
        let can_store = cx.shared.resources.storage_error().is_none()
            && self.admission().can_keep(cx, will_bytes(&publish) + name.len());
        if !can_store && stored_row.is_none() {
            log_unstored(cx, conn, name);
        }

        // The row of a will has its own id, which comes from the same counter as session ids.
        let row = match stored_row {
            None if can_store => Some(self.sessions.allocate_id()),
            row => row,
        };
        let will = SessionWill {
            will: DelayedMessage {
                publish,
                principal: cx.shared.authorizer.principal(conn),
                // `release_will` sets both times when the connection ends.
                at_ms: 0,
                due_unix_ms: 0,
                is_will: true,
            },
            row,
            state: WillState::Connected { delay_ms },
            awaits_return: false,
        };
        let put =
            if stored_row.is_none() { will.put_op(id, name, &cx.shared.authorizer) } else { None };

        self.sessions.replace_will(id, Some(Box::new(will)));
        self.admission().account_memory(cx);
        put
    }

    /// Schedules or discards the will of a connection that has detached. Returns the removal of its
    /// row, if it no longer needs one. `is_maintenance` tells whether a planned stop or handover
    /// has ended the connection.
    pub(super) fn release_will(
        &mut self,
        cx: &RequestContext<'_>,
        id: SessionId,
        conn: ConnId,
        discard: bool,
        is_maintenance: bool,
    ) -> Option<Op> {
        let mut will = self.sessions.replace_will(id, None)?;
        let session = self.sessions.get(id)?;
        // A client whose connection was not accepted has no will [MQTT-3.1.2-7].
        if discard || !session.is_accepted() {
            return will.row.map(remove_will_op);
        }

        let delay_ms = session.cap_will_delay(will.delay_ms()?);
        let Publish { to, record, .. } = &will.will.publish;
        let needs_storage = record.retain || record.guarantee > DeliveryGuarantee::AtMostOnce;
        let is_over_quota = needs_storage && check_quotas(self.owners, cx, to).is_err();

        if delay_ms > 0 {
            // A delayed will needs a row until it is due, so discard it if there is no room.
            if is_over_quota {
                let reason = "it is a delayed will, and a storage quota is used up";
                count_client_drops(
                    cx,
                    DropKind::RejectedSilently,
                    1,
                    DropLocation::Address(to),
                    reason,
                    &|| cx.client(conn),
                );
                return will.row.map(remove_will_op);
            }
            if !self.admission().can_keep(cx, will_bytes(&will.will.publish)) {
                add(&cx.shared.counters.session_states_discarded, 1);
                let reason = "it is a delayed will, and the memory for sessions is used up";
                let location = DropLocation::Address(to);
                count_client_drops(cx, DropKind::RejectedSilently, 1, location, reason, &|| {
                    cx.client(conn)
                });
                return will.row.map(remove_will_op);
            }
            will.row.get_or_insert_with(|| self.sessions.allocate_id());
        }

        // Over a quota, an immediate will is published without its row, so that the quota applies
        // to it and it is not retried.
        let removal = if is_over_quota { will.row.take().map(remove_will_op) } else { None };

        // Update the principal, because the client may have authenticated again since it connected.
        will.will.principal = cx.shared.authorizer.principal(conn);
        will.awaits_return = is_maintenance;
        let timer_ms = if is_maintenance { delay_ms.max(CLAIM_GRACE_MS) } else { delay_ms };
        will.schedule(cx.shared.engine.clock_ms(), cx.now.unix_ms, delay_ms, timer_ms);
        self.sessions.replace_will(id, Some(will));
        if timer_ms == 0 {
            self.sessions.make_will_due(id);
        }
        removal
    }
}

/// Estimates the memory of a will and its row in bytes.
fn will_bytes(publish: &Publish) -> usize {
    2 * (publish.to.memory() + publish.record.memory() + ROW_BYTES)
}

fn log_unstored(cx: &RequestContext<'_>, conn: ConnId, name: &[u8]) {
    static THROTTLE: LogThrottle = LogThrottle::new(1);
    if let Some(suppressed) = THROTTLE.admit(cx.now.unix_ms) {
        log_client!(
            WARN,
            cx.client(conn),
            suppressed,
            "the will of session {} is not stored and would be lost in a crash: the disk, the memory \
             or a quota is full; free some space",
            name.escape_ascii()
        );
    }
}
