//! Publishes wills and delayed messages that are due.

use broker_api::{Message, Publish, RequestError};
use security::Action;
use storage::WriteMode;

use super::admit;
use super::reply::reject_publish;
use crate::auth::permissions::{describe_permission, resource_of};
use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::queue::dead_letter::{extra_addresses_of, routing_headers_of};
use crate::context::Context;
use crate::context::ids::SessionId;
use crate::context::metrics::add;
use crate::publish::pending::PublishOptions;
use crate::request_context::RequestContext;
use crate::will::{DueWill, remove_will_op};

impl BrokerHandle {
    /// Publishes the wills that became due while the broker lock was held.
    pub(crate) fn publish_wills(&mut self, cx: &mut RequestContext<'_>) {
        let wills = self.broker.lock().sessions.take_wills();
        for will in wills {
            self.publish_will(cx, will);
        }
    }

    /// Publishes a will, subject to the current permissions of its principal.
    pub(crate) fn publish_will(&mut self, cx: &mut RequestContext<'_>, will: DueWill) {
        if will.publish.delay_ms > 0 {
            return self.postpone_will(cx, will);
        }
        let DueWill { mut publish, principal, row, client } = will;
        if client.is_none() {
            self.restore_routing(cx, &mut publish);
        }
        let permissions = cx.shared.authorizer.permissions_of(&principal);
        let allowed = match resource_of(&publish.to) {
            Some((kind, name)) if !permissions.allows(Action::Publish, kind, name) => {
                Err(describe_permission((Action::Publish, kind, name)))
            }
            Some(_) | None => {
                self.check_publish_denies(cx, None, &permissions, &publish.to, &publish)
            }
        };
        let admitted = match allowed {
            Ok(()) => admit(cx, &mut publish),
            Err(denied_action) => {
                cx.deny_principal(&principal, None, denied_action);
                Err(RequestError::PermissionDenied)
            }
        };
        match (admitted, row) {
            (Ok(()), will_of) => {
                let options = PublishOptions {
                    will_of,
                    will_client: client,
                    principal,
                    ..PublishOptions::default()
                };
                self.publish_admitted(cx, None, options, publish);
            }
            (Err(rejection), Some(_)) => {
                self.reject_will(cx, DueWill { publish, principal, row, client }, &rejection);
            }
            (Err(rejection), None) => reject_publish(cx, None, rejection),
        }
    }

    /// Reconstructs the routing headers and the extra addresses, which the row of a delayed message
    /// does not have.
    fn restore_routing(&mut self, cx: &RequestContext<'_>, publish: &mut Publish) {
        let message = Message::new(publish.to.clone(), std::mem::take(&mut publish.record), None);
        publish.extra_addresses = extra_addresses_of(cx, &message);
        let route = self.route_with(cx, &message.address, &publish.extra_addresses);
        publish.routing_headers = routing_headers_of(cx, &route, &message);
        publish.record = message.record;
    }

    /// Handles a rejected will, which has no client to report to. It is retried later if capacity
    /// was lacking. If it can never succeed, it is dropped and its row is removed.
    pub(crate) fn reject_will(
        &self,
        cx: &mut RequestContext<'_>,
        will: DueWill,
        rejection: &RequestError,
    ) {
        add(&cx.shared.counters.publishes_rejected, 1);
        let Some(row) = will.row else { return };
        if *rejection == RequestError::ResourceExhausted {
            self.broker.lock().sessions.put_back_will(will);
        } else if !matches!(
            rejection,
            RequestError::StorageUnavailable | RequestError::UnknownOutcome
        ) {
            tracing::warn!(?rejection, "dropping a will or a delayed message: publish rejected");
            self.remove_will(cx, row);
        }
    }

    /// Removes the row of a will whose message was not stored.
    pub(super) fn remove_will(&self, cx: &RequestContext<'_>, row: SessionId) {
        cx.submit_detached(vec![remove_will_op(row)], WriteMode::Memory);
    }
}
