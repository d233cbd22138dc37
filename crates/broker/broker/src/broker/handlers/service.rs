//! Passes calls to services, together with the caller's identity (ADR 53).

use broker_api::{ConnId, Reply, RequestError, ServiceCall, detach_record};
use bytes::Bytes;
use security::Denial;

use crate::auth::caller::CallerInfo;
use crate::broker::handle::TenantHandle;
use crate::context::Context;
use crate::context::sink::ReplyTo;
use crate::event::{BrokerEvent, EventKind};
use crate::request_context::RequestContext;

impl TenantHandle {
    /// Returns the identity and the current permissions of a connection.
    pub fn caller(&self, conn: ConnId) -> CallerInfo {
        let shared = &self.broker.shared;
        let principal = shared.authorizer.principal(conn);
        let address = shared.peers.address(conn);
        let permissions = shared.authorizer.permissions(conn);
        CallerInfo { address, ..shared.caller(principal.as_deref(), permissions) }
    }

    /// Starts the erasure of the secrets that a service has replaced.
    pub fn erase_replaced_secrets(&self) {
        crate::stored_secrets::erase_replaced_secrets(&*self.broker.shared.audit_owner().engine);
    }

    /// Starts a call to a service. The reply follows as an event.
    pub(crate) fn call_service(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        mut call: ServiceCall,
    ) {
        let Some(services) = &self.broker.shared.services else {
            return cx.reject(reply_to, RequestError::NotFound);
        };
        if !cx.shared.authorizer.is_authenticated(reply_to.conn) {
            cx.deny(reply_to.conn, Denial::ServiceWithoutLogin);
            return cx.reject(reply_to, RequestError::PermissionDenied);
        }

        // The call outlives the read buffer of its request.
        call.operation = Bytes::copy_from_slice(&call.operation);
        detach_record(&mut call.record);

        let events = cx.shared.events.clone();
        let worker = cx.worker;
        let done = Box::new(move |result: Result<_, _>| {
            let reply = result.map_or_else(Reply::Error, Reply::Service);
            events.post(worker, BrokerEvent(EventKind::Reply { reply_to, reply }));
        });
        services.call(reply_to.conn, self.caller(reply_to.conn), call, done);
    }
}
