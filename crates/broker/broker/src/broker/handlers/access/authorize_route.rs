//! Applies a publisher's deny grants to everything that its message would reach: bound exchanges,
//! queues and the reply address (ADR 38).
//!
//! The error of each check is the denied permission, as text for the audit log.

use broker_api::{ConnId, Message, Publish, StreamRef};
use bytes::Bytes;
use model::record::{Address, Record};
use security::{Action, Denial, Permissions, ResourceKind};

use crate::auth::creators::{Creator, DeadLetterCreators};
use crate::auth::denies;
use crate::auth::permissions::is_inbox;
use crate::broker::borrow::PermissionHandler;
use crate::broker::handle::TenantHandle;
use crate::context::ids::QueueId;
use crate::queues::dead_letters::PendingDeadLetter;
use crate::request_context::{RequestContext, routing_headers_of};
use crate::routing::bindings::declared_name;
use crate::routing::conditional::resolve_header_bindings;
use crate::routing::groups::is_shared_queue;
use crate::routing::target::subject_of_stream;
use crate::streams::registry::stream_name;

impl TenantHandle {
    /// Checks the route and the reply address of a message that is published to `to`. `publisher`
    /// is `None` for a will or a delayed message.
    #[inline(always)]
    pub(crate) fn check_publish_denies(
        &mut self,
        cx: &RequestContext<'_>,
        publisher: Option<ConnId>,
        permissions: &Permissions,
        to: &Address,
        publish: &Publish,
    ) -> Result<(), Denial> {
        if !denies::restricts_routes(permissions) {
            return Ok(());
        }

        // Check the reply address too, so that a client cannot make a responder publish to an
        // address that the client itself is denied.
        if let Some(reply_to) = publish.record.properties.as_ref().and_then(|p| p.reply_to.as_ref())
            && !is_inbox(reply_to)
            && !self.permission_handler().is_exclusive_queue_of(publisher, reply_to)
        {
            denies::check_address(permissions, Action::Publish, reply_to)?;
            denies::check_routing_key(permissions, reply_to)?;
        }

        self.check_routes(
            cx,
            permissions,
            to,
            &publish.extras.extra_addresses,
            &publish.extras.routing_headers,
        )?;
        if publish.extras.routing_headers.is_empty() && denies::restricts_bindings(permissions) {
            self.check_record_headers(cx, permissions, to, &publish.record)?;
        }
        Ok(())
    }

    /// Checks the bindings that match the headers in a record. A write of several records and the
    /// relay from another shard route by these, because they have no publish request.
    fn check_record_headers(
        &mut self,
        cx: &RequestContext<'_>,
        permissions: &Permissions,
        to: &Address,
        record: &Record,
    ) -> Result<(), Denial> {
        let no_extra_addresses = &[];
        let route = self.route_with(cx, to, no_extra_addresses);
        if route.conditional.is_empty() {
            return Ok(());
        }
        let message = Message::new(to.clone(), record.clone(), None);
        self.check_route(cx, permissions, to, &routing_headers_of(cx, &route, &message))
    }

    /// Checks the route of a batch that is appended to a stream or view.
    pub(crate) fn check_append_denies(
        &mut self,
        cx: &RequestContext<'_>,
        permissions: &Permissions,
        stream: &StreamRef,
    ) -> Result<(), Denial> {
        if !denies::restricts_routes(permissions) {
            return Ok(());
        }

        let subject = {
            let catalog = &self.broker.lock().catalog;
            stream_name(catalog, stream)
                .and_then(|name| subject_of_stream(name, catalog.stream(name)))
        };
        let Some(subject) = subject else { return Ok(()) };
        let no_headers = &[];
        self.check_route(cx, permissions, &Address::shared(subject), no_headers)
    }

    /// Returns `true` unless a creator of a dead-letter route is denied the message or its
    /// destination. A denial is recorded in the audit log.
    pub(crate) fn authorize_dead_letter(
        &mut self,
        cx: &RequestContext<'_>,
        dead: &PendingDeadLetter,
        copy: &Message,
        extra: &[Address],
    ) -> bool {
        let Some(DeadLetterCreators { authors, declarer }) = dead.creators.as_deref() else {
            return true;
        };

        for author in authors {
            let permissions = author.permissions(&cx.shared.authorizer);
            if let Err(denial) = denies::check_deaths(&permissions, copy) {
                cx.deny_principal(&author.principal, None, denial);
                return false;
            }
        }

        // Check the destination also for the queue's declarer, who has chosen only that.
        let mut creators = authors.iter().chain(declarer);
        creators.all(|creator| self.authorize_destination(cx, creator, copy, extra))
    }

    /// Returns `true` unless a creator is denied the route of a dead letter. A denial is audited.
    fn authorize_destination(
        &mut self,
        cx: &RequestContext<'_>,
        creator: &Creator,
        copy: &Message,
        extra: &[Address],
    ) -> bool {
        let permissions = creator.permissions(&cx.shared.authorizer);
        if !denies::restricts_routes(&permissions) {
            return true;
        }
        let headers = routing_headers_of(cx, &self.route_with(cx, &copy.address, extra), copy);
        let checked = self.check_routes(cx, &permissions, &copy.address, extra, &headers);
        let Err(denial) = checked else { return true };
        cx.deny_principal(&creator.principal, None, denial);
        false
    }

    /// Checks an address, and the exchanges and queues that are bound to it.
    pub(crate) fn check_route(
        &mut self,
        cx: &RequestContext<'_>,
        permissions: &Permissions,
        address: &Address,
        routing_headers: &[(Bytes, Bytes)],
    ) -> Result<(), Denial> {
        let no_extra_addresses = &[];
        self.check_routes(cx, permissions, address, no_extra_addresses, routing_headers)
    }

    /// Fails if a deny forbids publishing to `address`, to an `extra` address, or to any exchange
    /// or queue that the message would reach through bindings.
    fn check_routes(
        &mut self,
        cx: &RequestContext<'_>,
        permissions: &Permissions,
        address: &Address,
        extra: &[Address],
        routing_headers: &[(Bytes, Bytes)],
    ) -> Result<(), Denial> {
        let addresses = || std::iter::once(address).chain(extra);
        for to in addresses() {
            denies::check_address(permissions, Action::Publish, to)?;
            denies::check_routing_key(permissions, to)?;
        }

        let (routing_key, is_declared_exchange) = routing_key_of(address);
        // The route of a subject is looked up only if a deny can apply to its bindings.
        let is_plain_subject = !is_declared_exchange && matches!(address, Address::Subject(..));
        if is_plain_subject && !denies::restricts_bindings(permissions) {
            return Ok(());
        }

        let check =
            |kind, name: &[u8]| denies::check_name(permissions, Action::Publish, kind, name);
        let route = self.route_with(cx, address, extra);
        let (queues, chained_routes) = resolve_header_bindings(&route, routing_headers, None);
        for reached_route in std::iter::once(&route).chain(&chained_routes) {
            for bound in &reached_route.bound_exchanges {
                match declared_name(bound) {
                    Some(name) => check(ResourceKind::Exchange, name)?,
                    // An exchange without a name, such as the shared one, is checked by subject.
                    None => check(ResourceKind::Subject, routing_key)?,
                }
                for to in addresses() {
                    denies::check_routing_key_in(permissions, bound, to)?;
                }
            }
        }
        self.permission_handler().check_queue_denies(permissions, address, &queues)
    }
}

impl PermissionHandler<'_> {
    /// Returns `true` if an address is an exclusive queue of the connection.
    pub(crate) fn is_exclusive_queue_of(&self, conn: Option<ConnId>, address: &Address) -> bool {
        let Address::Queue(name) = address else { return false };
        let queues = &self.broker.lock().queues;
        conn.is_some() && conn == queues.id(name).and_then(|id| queues.get(id)?.owner)
    }

    /// Checks the queues that a message to `address` reaches.
    pub(super) fn check_queue_denies(
        &self,
        permissions: &Permissions,
        address: &Address,
        queues: &[QueueId],
    ) -> Result<(), Denial> {
        if queues.is_empty() || !denies::has_deny(permissions, Action::Publish) {
            return Ok(());
        }

        let (routing_key, is_declared_exchange) = routing_key_of(address);
        let check =
            |kind, name: &[u8]| denies::check_name(permissions, Action::Publish, kind, name);
        let state = self.broker.lock();
        for queue in queues.iter().filter_map(|id| state.queues.get(*id)) {
            let name = &queue.declaration.name;
            if !is_shared_queue(name) {
                check(ResourceKind::Queue, name)?;
            } else if is_declared_exchange {
                // This is a shared subscription on a declared exchange. Also check the routing key
                // as a subject, because the members receive it as one.
                denies::check_queue(permissions, Action::Publish, name)?;
                check(ResourceKind::Subject, routing_key)?;
            }
            // A stream queue stores the message in its stream, under the subject of that stream.
            if queue.declaration.options().is_stream
                && let Some(stored) = subject_of_stream(name, state.catalog.stream(name))
            {
                check(ResourceKind::Stream, name)?;
                check(ResourceKind::Subject, stored.as_bytes())?;
            }
        }
        Ok(())
    }
}

/// Returns the routing key of an address, and `true` if its exchange is a declared one.
fn routing_key_of(address: &Address) -> (&[u8], bool) {
    match address {
        Address::Subject(exchange, subject) => {
            (subject.as_bytes(), declared_name(exchange).is_some())
        }
        Address::Queue(_) => (&[], false),
    }
}
