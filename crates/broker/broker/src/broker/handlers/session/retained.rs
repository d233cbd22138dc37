//! Delivers retained messages to new subscriptions, one page at a time.

use std::sync::Arc;

use broker_api::{ConnId, Message};
use model::record::Address;

use crate::broker::borrow::ConfirmationHandler;
use crate::broker::handle::TenantHandle;
use crate::request_context::RequestContext;
use crate::retained::delivery::RetainedDelivery;
use crate::retained::store::WITHOUT_ROW;

impl TenantHandle {
    /// Sets a retained message that lasts until it is set again or the server restarts. It is not
    /// stored, does not count towards the limits, and is not delivered to existing subscriptions.
    pub fn set_volatile_retained(&self, conn: ConnId, message: Message) {
        let message = Arc::new(message);
        // Only a subject can have a retained message.
        let Address::Subject(exchange, subject) = &message.address else { return };
        let shared = &self.broker.shared;
        let value = (message.clone(), shared.authorizer.principal(conn));
        shared.retained.set(exchange, subject, WITHOUT_ROW, Some(value));
    }
}

impl ConfirmationHandler<'_> {
    /// Starts delivering retained messages to a subscription, after the connection's other pending
    /// deliveries.
    pub(crate) fn deliver_retained(
        &mut self,
        cx: &mut RequestContext<'_>,
        retained: RetainedDelivery,
    ) {
        let conn = retained.conn;
        let is_first = self.retained.is_idle(conn);
        let is_ready =
            self.connections.is_ready(conn) && !cx.shared.resources.should_postpone_retained();
        let rest = if is_first && is_ready {
            self.deliver_retained_page(cx, retained)
        } else if self.is_still_subscribed(&retained) {
            Some(retained)
        } else {
            None
        };

        if let Some(rest) = rest {
            self.retained.push(rest);
            self.retained.schedule(cx, conn);
        }
    }

    /// Delivers the next page to a connection.
    pub(crate) fn resume_retained(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        if !self.retained.on_event(conn) {
            return;
        }
        if !self.connections.is_ready(conn) {
            return; // Delivery continues when the connection resumes.
        }
        if cx.shared.resources.should_postpone_retained() {
            return self.retained.postpone(conn);
        }

        // The subscription can have ended since the event was posted.
        let Some(retained) = self.retained.pop(conn) else { return };
        if let Some(rest) = self.deliver_retained_page(cx, retained) {
            self.retained.push(rest);
        }
        self.retained.schedule(cx, conn);
    }

    /// Returns `true` if the subscription still exists.
    fn is_still_subscribed(&self, retained: &RetainedDelivery) -> bool {
        let Some(conn) = self.connections.get(retained.conn) else { return false };
        conn.has_subscription(retained.number)
            || conn.session().is_some_and(|id| self.sessions.has_subscription(id, retained.number))
    }

    /// Delivers one page, unless the subscription has ended, and returns the remainder.
    fn deliver_retained_page(
        &self,
        cx: &mut RequestContext<'_>,
        retained: RetainedDelivery,
    ) -> Option<RetainedDelivery> {
        if !self.is_still_subscribed(&retained) {
            return None;
        }
        retained.deliver_page(cx, &cx.shared.retained, &cx.shared.authorizer)
    }
}
