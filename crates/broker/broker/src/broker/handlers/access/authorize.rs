//! Authorizes each request before it runs. Fetches and listings that name several resources are
//! authorized per resource, where the resources are looked up.

use std::sync::Arc;

use broker_api::{
    AccessRequest, Alter, BindTarget, Binding, ConnId, DeadLetter, Declare, Delete, Operation,
    Publish, QueueDeclaration, QueueRequest, ReadRequest, Request, RequestError, ServiceRequest,
    SessionRequest, StreamDeclaration, StreamOptions, StreamRef, StreamRequest, Subscribe,
    WriteRequest,
};
use bytes::Bytes;
use model::filter::{Filter, FilterToken};
use model::generated_names::{is_temporary_topic, queue_of_topic};
use model::record::{Address, Exchange};
use model::system_subjects::{AdminSubject, is_admin_filter};
use security::{Action, Decision, Denial, FilterCoverage, Identity, Permissions, ResourceKind};

use crate::auth::denies;
use crate::auth::inboxes::{UNIQUE_TOKEN_MIN, is_inbox_filter};
use crate::auth::permissions::{
    DeniedSubjects, MatchedBytes, PermissionChecks, can_describe, check_matching_cost,
    check_publish_address, grant_name, inbox_named, is_inbox, is_reserved, lacks_permission,
    resource_of, symbols,
};
use crate::broker::borrow::PermissionHandler;
use crate::broker::handle::TenantHandle;
use crate::context::Context;
use crate::context::message::detached_address;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::DEFAULT_STREAM;
use crate::request_context::RequestContext;
use crate::routing::bindings::{EXCHANGE_PREFIX, declared_name, exchange_named};
use crate::routing::exchange_rules::implicit_bindings;
use crate::routing::groups::{group_key, group_name, is_shared_queue};
use crate::routing::reply_alias::ReplyTarget;
use crate::routing::target::is_private;
use crate::sharding::shards::placement::is_routed_write;
use crate::streams::gate::{self, Access};
use crate::streams::registry::{is_stream_queue, stream_name};
use crate::streams::sources::unchanged;

/// Tells a connection that its request is denied. For a publish without an id, that is a notice.
pub(crate) fn reject_denied(
    cx: &mut RequestContext<'_>,
    reply_to: ReplyTo,
    request: &Request,
    error: RequestError,
) {
    // The audit log has the denial, with the user and the object.
    if is_routed_write(request) {
        add(&cx.shared.counters.publishes_rejected, 1);
    }
    if let (None, Request::Publish(publish)) = (reply_to.request_id, request) {
        let notice = broker_api::Notice::PublishDenied(detached_address(&publish.to));
        cx.sink.notice(reply_to.conn, notice);
        return;
    }
    cx.reject(reply_to, error);
}

impl TenantHandle {
    /// Checks a request's permissions. Stores them in `cx` if they suffice, or audits the denial.
    pub(crate) fn authorize(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request: &Request,
    ) -> Result<(), RequestError> {
        let authorizer = &cx.shared.authorizer;
        let mut permissions = self.permissions.get(authorizer, conn);
        // Use the client's separate permissions for responses, if it has any. Do not use them for a
        // response with a schedule, which could direct the message to other subjects.
        if let Request::Publish(Publish { is_response: true, extras, .. }) = request
            && extras.stream_write.as_ref().is_none_or(|write| write.schedule.is_none())
            && let Some(for_responses) = permissions.for_responses()
        {
            permissions = for_responses.clone();
        }

        let result = match request {
            Request::Publish(publish) => self.check_publish(cx, conn, &permissions, publish),
            Request::Write(request) => {
                let matched = || MatchedBytes::of_names(address_bytes(request));
                check_matching_cost(&cx.shared.tenant, &permissions, matched)?;
                self.check_write_request(cx, conn, &permissions, request)
            }
            Request::Read(request) => {
                self.permission_handler().check_read_request(&permissions, request)
            }
            Request::Stream(request) => {
                self.permission_handler().check_stream_request(cx, conn, &permissions, request)
            }
            Request::Session(request) => check_session_request(cx, conn, &permissions, request),
            Request::Queue(request) => {
                self.permission_handler().check_queue_request(cx, conn, &permissions, request)
            }
            Request::Access(request) => check_access_request(&permissions, request),
            Request::Service(ServiceRequest::Coordinator(command)) => {
                check_command(cx, conn, &permissions, command)
                    .and_then(|()| self.check_commit(cx, &permissions, command))
            }
            // Explicit permissions, which imply no access to APIs, must grant the sync service by
            // name. Its callers write to streams directly, so grants on subjects do not apply.
            Request::Service(ServiceRequest::Call(call))
                if permissions.is_explicit() && call.service == broker_api::SYNC_SERVICE =>
            {
                check_permission(
                    &permissions,
                    Action::Publish,
                    ResourceKind::Subject,
                    b"$SYNC/REQUEST",
                )
            }
            // A service authorizes its own calls, and a shared consumer is authorized where it is
            // looked up. Only routers send requests for shards.
            Request::Service(ServiceRequest::Call(_) | ServiceRequest::InitProducerId)
            | Request::Consumer(_)
            | Request::Shard(_) => Ok(()),
        };

        match result {
            Ok(()) => {
                cx.permissions = Some(permissions);
                Ok(())
            }
            Err(denial) => {
                cx.deny_request(conn, request, denial);
                Err(RequestError::PermissionDenied)
            }
        }
    }

    /// Checks the permissions of a write.
    fn check_write_request(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        permissions: &Permissions,
        request: &WriteRequest,
    ) -> Result<(), Denial> {
        match request {
            WriteRequest::FindQueues(publish) => self.check_publish(cx, conn, permissions, publish),
            WriteRequest::PublishAtomic(atomic) => self.check_atomic(cx, conn, permissions, atomic),
            WriteRequest::Append(append) => {
                if let Some(transaction) = &append.transaction {
                    check_transactional_id(permissions, &transaction.id)?;
                }
                let stream = &append.stream;
                self.permission_handler().check_stream(permissions, Action::Publish, stream)?;
                self.check_append_denies(cx, permissions, stream)
            }
            WriteRequest::Records(write) => self.check_write(cx, conn, permissions, write),
            WriteRequest::ReadBookmark(read) => self.permission_handler().check_stream(
                permissions,
                Action::Publish,
                &read.partition.stream,
            ),
            WriteRequest::FindPartition(find) => check_publish_address(permissions, &find.to),
            WriteRequest::Purge(purge) => {
                self.permission_handler().check_stream(permissions, Action::Purge, &purge.stream)
            }
            // The server generates these messages.
            WriteRequest::PublishSystem(_) => Ok(()),
        }
    }

    /// Checks a publish. A reply alias is resolved first, so that it cannot bypass the permissions
    /// of the address behind it.
    #[inline(always)]
    fn check_publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        permissions: &Permissions,
        publish: &Publish,
    ) -> Result<(), Denial> {
        // An inbox or a reply alias normally needs no grant. A client with explicit permissions has
        // no such exemptions.
        if permissions.is_explicit()
            && let Some((kind, name)) = resource_of(&publish.to)
        {
            check_permission(permissions, Action::Publish, kind, name)?;
        }

        let target = cx.shared.aliases.resolve(&publish.to);
        let address = target.as_ref().map_or(&publish.to, |target| &target.address);
        self.check_destination(cx, permissions, address, target.as_deref())?;

        for extra in publish.extras.extra_addresses.iter().take(broker_api::EXTRA_ADDRESSES_MAX) {
            check_publish_address(permissions, extra)?;
        }
        self.check_publish_denies(cx, Some(conn), permissions, address, publish)?;
        if let Some(write) = &publish.extras.stream_write {
            self.check_schedule(cx, permissions, write.schedule.as_ref())?;
        }
        // Pass the resolved alias on, so that the publish goes to the address that was checked.
        cx.reply_target = target;
        Ok(())
    }

    /// Checks that a client may publish to `address`. `alias` is set for a response that was sent
    /// to a reply alias, which stands for the reply address of a requester.
    #[inline(always)]
    fn check_destination(
        &self,
        cx: &RequestContext<'_>,
        permissions: &Permissions,
        address: &Address,
        alias: Option<&ReplyTarget>,
    ) -> Result<(), Denial> {
        let Some((kind, name)) = resource_of(address) else { return Ok(()) };

        // A reply through an alias can also use the grants of the client that has asked for it.
        let label = grant_name(kind, name);
        let of_requester = alias.map_or(Decision::NoMatch, |alias| {
            requester_permissions(cx, alias).decide(Action::Publish, kind, &label)
        });
        let of_publisher = permissions.decide(Action::Publish, kind, &label);

        let is_allowed = match (of_publisher, of_requester) {
            (Decision::Denied, _) => false,
            (Decision::Allowed, Decision::NoMatch) | (_, Decision::Allowed) => true,
            // Without a usable grant, only an inbox or the requester's exclusive queue is allowed.
            // Those need none, because only the responder knows such an address.
            (Decision::NoMatch, Decision::NoMatch) | (_, Decision::Denied) => {
                let requester = alias.and_then(|alias| alias.requester);
                is_inbox(address)
                    || self.permission_handler().is_exclusive_queue_of(requester, address)
            }
        };
        if !is_allowed || is_reserved(kind, name) {
            return Err(lacks_permission(Action::Publish, kind, name));
        }
        Ok(())
    }

    /// Checks the commit of a transaction like the writes that it has collected. The client can have
    /// lost permissions since then, or can have another token.
    fn check_commit(
        &mut self,
        cx: &RequestContext<'_>,
        permissions: &Permissions,
        command: &broker_api::CoordinatorCommand,
    ) -> Result<(), Denial> {
        if command.operation != Operation::Commit {
            return Ok(());
        }
        let uncommitted = match self.broker.lock().coordinators.transactional_ids() {
            Some((_, ids)) => ids.uncommitted(&command.key),
            None => return Ok(()),
        };

        for name in uncommitted.streams {
            let stream = StreamRef::Name(name);
            self.permission_handler().check_stream(permissions, Action::Publish, &stream)?;
            self.check_append_denies(cx, permissions, &stream)?;
        }
        for name in uncommitted.consumed_streams {
            let stream = StreamRef::Name(name);
            self.permission_handler().check_stream(permissions, Action::Consume, &stream)?;
        }
        for group in &uncommitted.groups {
            check_permission(permissions, Action::Consume, ResourceKind::Group, group)?;
        }
        Ok(())
    }

    fn check_atomic(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        permissions: &Permissions,
        atomic: &broker_api::AtomicPublish,
    ) -> Result<(), Denial> {
        // A request with more messages is rejected anyway.
        for publish in atomic.publishes.iter().take(broker_api::ATOMIC_MESSAGES_MAX) {
            self.check_publish(cx, conn, permissions, publish)?;
        }

        for (publish, names) in atomic.publishes.iter().zip(&atomic.queues) {
            // Check the queues found earlier too: the message reaches them even without a binding.
            if let Some(names) = names
                && denies::restricts_routes(permissions)
            {
                let queues = self.with_found_queues(&[], names);
                self.permission_handler().check_queue_denies(permissions, &publish.to, &queues)?;
            }
        }
        // `check_publish` has left the last alias here, but an atomic write resolves its own.
        cx.reply_target = None;
        Ok(())
    }
}

impl PermissionHandler<'_> {
    fn check_read_request(
        &self,
        permissions: &Permissions,
        request: &ReadRequest,
    ) -> Result<(), Denial> {
        match request {
            ReadRequest::ListOffset(stream, ..) => {
                self.check_stream(permissions, Action::Describe, stream)
            }
            ReadRequest::Inspect(inspect) => self.check_inspect(permissions, inspect),
            ReadRequest::Records(get) => self.check_get(permissions, get),
            ReadRequest::Tail(tail) => {
                self.check_access(permissions, &tail.stream, Access::Replay(&tail.filter))
            }
            ReadRequest::CountReceivers(to) => match resource_of(to) {
                Some((kind, name)) => check_permission(permissions, Action::Consume, kind, name),
                None => Ok(()),
            },
            ReadRequest::ApiCall(broker_api::ApiCall::Attempt(action, stream)) => {
                self.check_stream(permissions, *action, stream)
            }
            // These are authorized per item, where the items are looked up.
            ReadRequest::Batches(_) | ReadRequest::Reread(_) | ReadRequest::ApiCall(_) => Ok(()),
        }
    }

    fn check_stream_request(
        &self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        permissions: &Permissions,
        request: &StreamRequest,
    ) -> Result<(), Denial> {
        match request {
            StreamRequest::Alter(alter) => self.check_alter(permissions, alter),
            StreamRequest::Declare(stream) => self.check_create(permissions, stream),
            StreamRequest::DeclareView(view) => check_declare_view(permissions, view),
            StreamRequest::AddPartitions(add) => {
                self.check_stream(permissions, Action::Alter, &add.stream)
            }
            StreamRequest::Delete(stream) => self.check_stream(permissions, Action::Delete, stream),
            StreamRequest::Move(request) => {
                let stream = StreamRef::Name(request.stream.clone());
                self.check_stream(permissions, Action::Alter, &stream)?;
                check_administration(cx, conn, permissions, Action::Alter, b"cluster")
            }
            StreamRequest::InheritDenies(copies) => {
                check_publish_address(permissions, &Address::shared(copies.subject.clone()))
            }
            // A listing is authorized per stream.
            StreamRequest::Describe { .. } | StreamRequest::ListMoves => Ok(()),
        }
    }

    fn check_queue_request(
        &self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        permissions: &Permissions,
        request: &QueueRequest,
    ) -> Result<(), Denial> {
        match request {
            QueueRequest::Declare(Declare::Exchange(exchange)) => {
                let name = &exchange.name;
                check_permission(permissions, Action::Create, ResourceKind::Exchange, name)?;
                check_exchange_options(cx, permissions, exchange)
            }
            QueueRequest::Declare(Declare::Queue(queue)) => {
                check_declare_queue(permissions, queue)?;
                self.check_declare_stream_queue(permissions, queue)
            }
            QueueRequest::Delete(delete) => self.check_delete(permissions, delete),

            // The client's own temporary topic is an inbox, so check only the binding's target.
            QueueRequest::Bind(binding) if self.binds_own_temporary_topic(conn, binding) => {
                check_bind_target(permissions, binding)
            }
            QueueRequest::Bind(binding) => {
                check_bind(permissions, binding)?;
                check_not_inbox(cx, &binding.source, &binding.filter)
            }
            QueueRequest::Unbind(binding) => self.check_unbind(permissions, binding),
            QueueRequest::ListBindings(binding) => check_bind(permissions, binding),

            // An inbox needs no grant, because only those who know its name can ask about it.
            QueueRequest::Describe(name) if inbox_named(name).is_some() => Ok(()),
            QueueRequest::Describe(name) => check_describe(permissions, ResourceKind::Queue, name),
            QueueRequest::DescribeExchange(name) => {
                check_describe(permissions, ResourceKind::Exchange, name)
            }

            QueueRequest::Purge(name) => check_queue(permissions, Action::Purge, name),
            QueueRequest::Consume(consume) => self.check_consume(permissions, &consume.queue),
            QueueRequest::Browse(browse) => self.check_consume(permissions, &browse.queue),
            QueueRequest::Pull(pull) => self.check_consume(permissions, &pull.queue),
            // These affect only the connection's own consumers.
            QueueRequest::Cancel(_)
            | QueueRequest::SetPrefetch { .. }
            | QueueRequest::Credit { .. } => Ok(()),
        }
    }

    /// Returns `true` if a connection binds its temporary topic to one of its exclusive queues.
    fn binds_own_temporary_topic(&self, conn: ConnId, binding: &Binding) -> bool {
        let BindTarget::Queue(target) = &binding.target else { return false };
        let Some(subject) = binding.filter.as_literal() else { return false };
        let Some(queue) = queue_of_topic(&subject) else { return false };
        let is_own = |name: Bytes| self.is_exclusive_queue_of(Some(conn), &Address::Queue(name));
        binding.source.is_shared() && is_own(queue) && is_own(target.clone())
    }

    fn check_create(
        &self,
        permissions: &Permissions,
        stream: &StreamDeclaration,
    ) -> Result<(), Denial> {
        check_permission(permissions, Action::Create, ResourceKind::Stream, &stream.name)?;
        check_capture(permissions, &stream.filters)?;
        check_republish(permissions, &stream.options)?;
        check_transform(permissions, &stream.options)?;
        let name = StreamRef::Name(stream.name.clone());
        self.check_required_schema(permissions, &name, &stream.retention)?;
        self.check_sources(permissions, &name, Some(&stream.options))
    }

    fn check_alter(&self, permissions: &Permissions, alter: &Alter) -> Result<(), Denial> {
        self.check_stream(permissions, Action::Alter, &alter.stream)?;
        self.check_added_captures(permissions, alter)?;
        self.check_changed_rules(permissions, alter)?;
        self.check_required_schema(permissions, &alter.stream, &alter.retention)?;
        self.check_sources(permissions, &alter.stream, alter.options.as_ref())
    }

    fn check_delete(&self, permissions: &Permissions, delete: &Delete) -> Result<(), Denial> {
        match delete {
            Delete::Exchange { name, .. } => self.check_delete_exchange(permissions, name),
            Delete::Queue { name, .. } => check_queue(permissions, Action::Delete, name)
                .and_then(|()| self.check_stream_of_queue(permissions, Action::Delete, name)),
            Delete::ExclusiveQueues => Ok(()),
        }
    }

    fn check_delete_exchange(&self, permissions: &Permissions, name: &[u8]) -> Result<(), Denial> {
        check_permission(permissions, Action::Delete, ResourceKind::Exchange, name)?;
        denies::check_exchange_sources(&self.broker.lock().catalog, permissions, name)
    }

    fn check_unbind(&self, permissions: &Permissions, binding: &Binding) -> Result<(), Denial> {
        check_bind(permissions, binding)?;
        let Some(name) = declared_name(&binding.source) else { return Ok(()) };
        denies::check_exchange_sources(&self.broker.lock().catalog, permissions, name)
    }

    /// Checks the consumption of a queue.
    pub(crate) fn check_consume(
        &self,
        permissions: &Permissions,
        queue: &Bytes,
    ) -> Result<(), Denial> {
        check_permission(permissions, Action::Consume, ResourceKind::Queue, queue)?;
        self.check_stream_of_queue(permissions, Action::Consume, queue)?;
        if !denies::has_deny(permissions, Action::Consume) {
            return Ok(());
        }
        denies::check_queue_sources(&self.broker.lock().catalog, permissions, queue)
    }

    /// Checks a change of the subject filters whose messages a stream stores (captures). Only the
    /// filters that the stream does not have yet need a permission.
    fn check_added_captures(&self, permissions: &Permissions, alter: &Alter) -> Result<(), Denial> {
        let Some(mut new_filters) = alter.filters.clone() else { return Ok(()) };
        let catalog = &self.broker.lock().catalog;
        if let Some(stream) =
            stream_name(catalog, &alter.stream).and_then(|name| catalog.stream(name))
        {
            // A stream queue stores its messages under the only subject of its stream. Changing
            // that subject therefore needs the permission to publish to the new one.
            if let [only] = &new_filters[..]
                && let Some(subject) = only.as_literal()
                && stream.filters != new_filters
                && is_stream_queue(catalog, &stream.name)
                && !gate::can_publish(permissions, &subject)
            {
                return Err(lacks_permission(
                    Action::Publish,
                    ResourceKind::Subject,
                    subject.as_bytes(),
                ));
            }
            new_filters.retain(|filter| !stream.filters.contains(filter));
        }
        check_capture(permissions, &new_filters)
    }

    /// Checks the sources that a request adds to a stream, which are other streams to copy records
    /// from. The client must be able to read those on this server. They are read with its identity,
    /// so a later change of its permissions also applies.
    fn check_sources(
        &self,
        permissions: &Permissions,
        stream: &StreamRef,
        options: Option<&StreamOptions>,
    ) -> Result<(), Denial> {
        let Some(sources) = options.and_then(|options| options.sources.as_ref()) else {
            return Ok(());
        };
        let old = self.current_options(stream);

        // Check only new or changed sources. A request above the limit is rejected later anyway.
        let sources = sources.sources.iter().take(broker_api::SOURCES_MAX);
        for source in sources.filter(|source| unchanged(old.as_deref(), source).is_none()) {
            // A transform needs the permission to publish to its destination, because readers
            // cannot tell a copy from a message that was published there.
            let rules = source.transforms.iter().take(broker_api::CONSUMER_FILTERS_MAX);
            for rule in rules.filter(|rule| rule.source_text() != rule.destination_text()) {
                check_publish_filter(permissions, rule.destination())?;
            }

            if !source.is_local() {
                continue;
            }
            // Readers of a copy of the audit log or of the alarms would bypass their permission.
            if let Some(admin) = AdminSubject::of_stream(&source.stream) {
                return Err(Denial::AdminStreamCopy(admin.stream.to_owned()));
            }
            let origin = StreamRef::Name(source.stream.clone());
            for filter in &source.filters {
                denies::check_filter(permissions, Action::Consume, filter)?;
            }
            self.check_access(permissions, &origin, Access::Read(&source.filters))?;
        }
        Ok(())
    }

    /// Checks a new republish rule or subject transform. Both pass the stream's records on to the
    /// clients that can read their destination.
    fn check_changed_rules(&self, permissions: &Permissions, alter: &Alter) -> Result<(), Denial> {
        let Some(options) = &alter.options else { return Ok(()) };
        let old = self.current_options(&alter.stream).unwrap_or_default();

        if options.republish.is_some() && options.republish != old.republish {
            self.check_stream(permissions, Action::Consume, &alter.stream)?;
            check_republish(permissions, options)?;
        }
        if options.transform.is_some() && options.transform != old.transform {
            self.check_stream(permissions, Action::Consume, &alter.stream)?;
            check_transform(permissions, options)?;
        }
        Ok(())
    }

    fn current_options(&self, stream: &StreamRef) -> Option<Arc<StreamOptions>> {
        let catalog = &self.broker.lock().catalog;
        let stream = stream_name(catalog, stream).and_then(|name| catalog.stream(name))?;
        Some(stream.options.clone())
    }

    pub(crate) fn check_stream(
        &self,
        permissions: &Permissions,
        action: Action,
        stream: &StreamRef,
    ) -> Result<(), Denial> {
        // Reading a changelog and purging the audit stream also depend on other grants.
        if !matches!(action, Action::Consume | Action::Purge)
            && permissions.allows_all_streams(action)
        {
            return Ok(());
        }
        self.check_access(permissions, stream, Access::Whole(action))
    }

    /// Asks the gate before a request begins, so that a denial is audited and costs no other work.
    pub(crate) fn check_access(
        &self,
        permissions: &Permissions,
        stream: &StreamRef,
        access: Access<'_>,
    ) -> Result<(), Denial> {
        let permit = gate::authorize(&self.broker.lock().catalog, permissions, stream, access);
        permit.map(drop).map_err(|denied| denied.0)
    }
}

/// Returns the total length of the addresses of a write with many messages.
fn address_bytes(request: &WriteRequest) -> usize {
    let name_bytes = |to: &Address| resource_of(to).map_or(0, |(_, name)| name.len());
    let publish_bytes = |publish: &Publish| {
        let extra_bytes: usize = publish.extras.extra_addresses.iter().map(name_bytes).sum();
        name_bytes(&publish.to) + extra_bytes
    };
    if let WriteRequest::PublishAtomic(atomic) = request {
        atomic.publishes.iter().map(publish_bytes).sum()
    } else if let WriteRequest::Records(write) = request {
        write.records.iter().map(|new| name_bytes(&new.to)).sum()
    } else {
        0
    }
}

fn check_session_request(
    cx: &RequestContext<'_>,
    conn: ConnId,
    permissions: &Permissions,
    request: &SessionRequest,
) -> Result<(), Denial> {
    match request {
        SessionRequest::Subscribe(subscribe) => check_subscribe_request(cx, permissions, subscribe),
        SessionRequest::Attach(attach) => check_attach(cx, conn, permissions, &attach.name),
        // A leaf link is authorized per subscription. The others affect only the connection.
        SessionRequest::Link(_)
        | SessionRequest::Detach(_)
        | SessionRequest::PutState(_)
        | SessionRequest::Report(_)
        | SessionRequest::Unsubscribe(_)
        | SessionRequest::LimitSubscription { .. }
        | SessionRequest::Settle(_) => Ok(()),
    }
}

fn check_access_request(permissions: &Permissions, request: &AccessRequest) -> Result<(), Denial> {
    match request {
        AccessRequest::DescribePolicy => {
            check_permission(permissions, Action::Describe, ResourceKind::Admin, b"users")
        }
        AccessRequest::ChangePolicy(_) => {
            check_permission(permissions, Action::Alter, ResourceKind::Admin, b"users")
        }
        AccessRequest::Authenticate(_) | AccessRequest::SelectTenant(_) => Ok(()),
    }
}

/// Checks the filters of a new stream. Capturing subjects needs the same permission as subscribing
/// to them, unless the client can already read every stream.
fn check_capture(permissions: &Permissions, filters: &[Filter]) -> Result<(), Denial> {
    let reads_all_streams = permissions.allows_all(Action::Consume, ResourceKind::Stream);
    for filter in filters {
        if reads_all_streams {
            denies::check_filter(permissions, Action::Consume, filter)?;
        } else {
            check_subscribe(permissions, &Exchange::SHARED, filter, DeniedSubjects::Reject)?;
        }
    }
    Ok(())
}

/// Checks that a client can publish to every subject to which a stream would republish.
fn check_republish(permissions: &Permissions, options: &StreamOptions) -> Result<(), Denial> {
    let Some(rule) = &options.republish else { return Ok(()) };
    let to = rule.transform.destination();
    // A binding, also a later one, can route a republished message to any queue or exchange.
    for kind in [ResourceKind::Queue, ResourceKind::Exchange] {
        let has_deny = permissions.has_deny(Action::Publish, kind)
            || (kind == ResourceKind::Exchange && permissions.has_key_deny(Action::Publish));
        if !is_private(to) && has_deny {
            return Err(lacks_permission(Action::Publish, kind, b"**"));
        }
    }
    check_publish_filter(permissions, to)
}

/// Checks that a client can publish to every subject under which a stream would store a transformed
/// message. Readers of the stream, such as durable sessions, take it for a message to that subject.
fn check_transform(permissions: &Permissions, options: &StreamOptions) -> Result<(), Denial> {
    let Some(rule) = &options.transform else { return Ok(()) };
    check_publish_filter(permissions, rule.destination())
}

/// Checks that a client can publish to every subject that matches a filter.
pub(crate) fn check_publish_filter(permissions: &Permissions, to: &Filter) -> Result<(), Denial> {
    denies::check_filter(permissions, Action::Publish, to)?;
    match permissions.coverage(Action::Publish, ResourceKind::Subject, &symbols(to)) {
        FilterCoverage::Full if !is_admin_filter(to) => Ok(()),
        FilterCoverage::Full | FilterCoverage::Partial | FilterCoverage::None => {
            Err(lacks_permission(Action::Publish, ResourceKind::Subject, to.to_string().as_bytes()))
        }
    }
}

/// Returns the current permissions of the client that a reply is for.
fn requester_permissions(cx: &RequestContext<'_>, target: &ReplyTarget) -> Arc<Permissions> {
    let authorizer = &cx.shared.authorizer;
    if target.epoch == authorizer.epoch() {
        return target.permissions.clone();
    }
    Arc::new(match &target.identity {
        Some((identity, client)) => authorizer.compile(identity, client),
        None => authorizer.compile(&Identity::anonymous(), b""),
    })
}

/// Checks that a client may subscribe to a filter, alone or as a member of a group.
pub(crate) fn check_subscribe_request(
    cx: &RequestContext<'_>,
    permissions: &Permissions,
    subscribe: &Subscribe,
) -> Result<(), Denial> {
    let Subscribe { exchange, filter, group, .. } = subscribe;
    let key = group.as_ref().map(|group| group_key(group, filter));
    denies::check_subscription(permissions, filter, key.as_ref())?;
    // Refuse admin subjects to a group, because other users can read its queue, and to a named
    // tenant, because only the default tenant has the events.
    if is_admin_filter(filter) && (group.is_some() || !cx.shared.tenant.is_default()) {
        return Err(Denial::AdminSubjects(filter.to_string()));
    }
    if key.as_ref().is_some_and(|key| is_shared_queue(key)) {
        check_not_inbox(cx, exchange, filter)?;
    }

    let queue_group = key.as_ref().and_then(group_name);
    // Explicit permissions require a grant even for an inbox, so check them before its exemption.
    if permissions.is_explicit()
        && permissions.forbids_subscription(&symbols(filter), queue_group.as_deref())
    {
        let filter = filter.to_string();
        return Err(lacks_permission(Action::Consume, ResourceKind::Subject, filter.as_bytes()));
    }

    if is_unique_inbox(subscribe) {
        return Ok(());
    }
    // Require a group member to be permitted the whole filter, because a message denied to the
    // chosen member would be lost. Any other subscriber just skips the denied messages.
    let on_denied_subject =
        if group.is_some() { DeniedSubjects::Reject } else { DeniedSubjects::Skip };
    check_subscribe(permissions, exchange, filter, on_denied_subject)
}

/// Returns `true` if a subscription is to an inbox with an unguessable name, which needs no grant.
/// The subscription still fails if the inbox belongs to another user.
fn is_unique_inbox(subscribe: &Subscribe) -> bool {
    let is_unique =
        |token| matches!(token, FilterToken::Literal(name) if name.len() >= UNIQUE_TOKEN_MIN);
    is_inbox_filter(&subscribe.exchange, &subscribe.filter)
        && subscribe.filter.tokens().nth(1).is_some_and(is_unique)
        && subscribe.group.is_none()
        && !subscribe.durable
}

/// Checks that a filter does not route inboxes to a queue, which other users could consume.
fn check_not_inbox(
    cx: &RequestContext<'_>,
    exchange: &Exchange,
    filter: &Filter,
) -> Result<(), Denial> {
    // The route of another inbox leaves out its queues if it has an owner. That of a temporary topic
    // keeps them, so it needs this check also on a server with only external users.
    let is_temporary = || filter.as_literal().is_some_and(|subject| is_temporary_topic(&subject));
    if is_inbox_filter(exchange, filter) && (cx.shared.authorizer.has_users() || is_temporary()) {
        return Err(Denial::InboxRoute(filter.to_string()));
    }
    Ok(())
}

/// Checks that a client could create a binding of its subscription again.
pub(super) fn check_rebind(permissions: &Permissions, binding: &Binding) -> Result<(), Denial> {
    // An inbox needs no grant, and its messages reach only the queues of its owner.
    if is_inbox_filter(&binding.source, &binding.filter) {
        return denies::check_binding(permissions, binding);
    }
    check_bind(permissions, binding)
}

/// Checks the creation of a filter view, which can later be granted in place of its subjects.
fn check_declare_view(
    permissions: &Permissions,
    view: &broker_api::ViewDeclaration,
) -> Result<(), Denial> {
    check_permission(permissions, Action::Create, ResourceKind::Stream, &view.name)?;
    if permissions.denies(Action::Consume, ResourceKind::Stream, DEFAULT_STREAM) {
        return Err(lacks_permission(Action::Consume, ResourceKind::Stream, DEFAULT_STREAM));
    }
    check_capture(permissions, std::slice::from_ref(&view.filter))
}

/// Checks a command for a coordinator. The operation decides which kind of resource its key names.
fn check_command(
    cx: &RequestContext<'_>,
    conn: ConnId,
    permissions: &Permissions,
    command: &broker_api::CoordinatorCommand,
) -> Result<(), Denial> {
    let check_group =
        |action| check_permission(permissions, action, ResourceKind::Group, &command.key);
    let check_schema =
        |action| check_permission(permissions, action, ResourceKind::Schema, &command.key);
    let check_settings = |action| check_administration(cx, conn, permissions, action, b"config");

    match command.operation {
        Operation::Use => check_group(Action::Consume),
        Operation::Describe => check_describe(permissions, ResourceKind::Group, &command.key),
        Operation::Delete | Operation::Alter => check_group(Action::Delete),
        Operation::ReadSettings => Ok(()),
        Operation::InspectSettings => check_settings(Action::Describe),
        Operation::Configure => check_settings(Action::Alter),
        Operation::AlterSchema => check_schema(Action::Alter),
        Operation::DeleteSchema => check_schema(Action::Delete),
        Operation::Transact | Operation::Commit => {
            check_transactional_id(permissions, &command.key)
        }
        // The empty key stands for all transactional ids.
        Operation::DescribeTransaction if command.key.is_empty() => {
            let action = Action::Describe;
            let kind = ResourceKind::TransactionalId;
            let is_allowed = permissions.allows_all(action, kind);
            if is_allowed { Ok(()) } else { Err(lacks_permission(action, kind, b"**")) }
        }
        Operation::DescribeTransaction => {
            check_describe(permissions, ResourceKind::TransactionalId, &command.key)
        }
    }
}

/// Checks the use of a transactional id. The empty id stands for all of them.
fn check_transactional_id(permissions: &Permissions, id: &[u8]) -> Result<(), Denial> {
    let action = Action::Publish;
    let kind = ResourceKind::TransactionalId;
    match id {
        [] if permissions.allows_all(action, kind) => Ok(()),
        [] => Err(lacks_permission(action, kind, b"**")),
        id => check_permission(permissions, action, kind, id),
    }
}

fn check_queue(permissions: &Permissions, action: Action, name: &Bytes) -> Result<(), Denial> {
    check_permission(permissions, action, ResourceKind::Queue, name)?;
    denies::check_queue(permissions, action, name)
}

pub(crate) fn check_permission(
    permissions: &Permissions,
    action: Action,
    kind: ResourceKind,
    name: &[u8],
) -> Result<(), Denial> {
    let is_allowed = permissions.allows(action, kind, &grant_name(kind, name));
    if is_allowed { Ok(()) } else { Err(lacks_permission(action, kind, name)) }
}

/// Checks the describe permission, which [other permissions imply](can_describe).
pub(crate) fn check_describe(
    permissions: &Permissions,
    kind: ResourceKind,
    name: &Bytes,
) -> Result<(), Denial> {
    let allowed = can_describe(permissions, kind, &grant_name(kind, name));
    if allowed { Ok(()) } else { Err(lacks_permission(Action::Describe, kind, name)) }
}

fn check_declare_queue(permissions: &Permissions, queue: &QueueDeclaration) -> Result<(), Denial> {
    check_queue(permissions, Action::Create, &queue.name)?;
    let Some(dead_letter) = &queue.options().dead_letter else { return Ok(()) };
    // Dead-lettering takes messages out of the queue.
    denies::check_queue(permissions, Action::Consume, &queue.name)?;
    check_dead_letter(permissions, Some(dead_letter))
}

/// Checks that the creator of a queue can publish to its dead-letter destination, since
/// dead letters are published on the creator's behalf.
fn check_dead_letter(
    permissions: &Permissions,
    dead_letter: Option<&DeadLetter>,
) -> Result<(), Denial> {
    match dead_letter {
        None => Ok(()),
        Some(DeadLetter::To(address)) => match resource_of(address) {
            Some((kind, name)) => check_permission(permissions, Action::Publish, kind, name),
            None => Ok(()),
        },
        Some(DeadLetter::Within { exchange, .. }) => {
            check_exchange(permissions, Action::Publish, exchange)
        }
        // The routing key of a message can name any queue.
        Some(DeadLetter::ByName)
            if permissions.allows_all(Action::Publish, ResourceKind::Queue) =>
        {
            Ok(())
        }
        Some(DeadLetter::ByName) => {
            Err(lacks_permission(Action::Publish, ResourceKind::Queue, b"**"))
        }
    }
}

/// Checks the options of an exchange. They need the permissions of the equivalent bindings.
fn check_exchange_options(
    cx: &RequestContext<'_>,
    permissions: &Permissions,
    exchange: &broker_api::ExchangeDeclaration,
) -> Result<(), Denial> {
    for binding in implicit_bindings(&exchange_named(&exchange.name), exchange.options()) {
        check_subscribe(permissions, &binding.source, &binding.filter, DeniedSubjects::Reject)?;
        denies::check_binding_key(permissions, &binding.source, &binding.filter)?;
        check_not_inbox(cx, &binding.source, &binding.filter)?;
        if binding.source.is_shared() {
            denies::check_filter(permissions, Action::Consume, &binding.filter)?;
        }
        match binding.target.is_shared() {
            true => check_publish_filter(permissions, &binding.filter)?,
            false => check_exchange(permissions, Action::Publish, &binding.target)?,
        }
    }
    Ok(())
}

/// Checks a binding. It needs permission to subscribe to its source and to publish to its target.
fn check_bind(permissions: &Permissions, binding: &Binding) -> Result<(), Denial> {
    check_bind_target(permissions, binding)?;
    check_subscribe(permissions, &binding.source, &binding.filter, DeniedSubjects::Reject)
}

/// Checks the target of a binding, and the denies of both its ends. The permission to alter a queue
/// also allows binding it.
fn check_bind_target(permissions: &Permissions, binding: &Binding) -> Result<(), Denial> {
    match &binding.target {
        BindTarget::Queue(name) if permissions.allows(Action::Alter, ResourceKind::Queue, name) => {
        }
        BindTarget::Queue(name) => {
            check_permission(permissions, Action::Publish, ResourceKind::Queue, name)?
        }
        BindTarget::Exchange(name) => {
            check_exchange(permissions, Action::Publish, &exchange_named(name))?
        }
    }
    denies::check_binding(permissions, binding)?;
    denies::check_binding_key(permissions, &binding.source, &binding.filter)
}

fn check_subscribe(
    permissions: &Permissions,
    exchange: &Exchange,
    filter: &Filter,
    denied: DeniedSubjects,
) -> Result<(), Denial> {
    if permissions.can_subscribe(exchange, filter, denied) {
        return Ok(());
    }
    let filter = filter.to_string();
    Err(match exchange.name().and_then(|name| name.strip_prefix(EXCHANGE_PREFIX)) {
        Some(exchange) => {
            lacks_permission(Action::Consume, ResourceKind::Exchange, exchange.as_bytes())
        }
        None => lacks_permission(Action::Consume, ResourceKind::Subject, filter.as_bytes()),
    })
}

/// Checks an action on a whole exchange. For the shared exchange this means all subjects.
fn check_exchange(
    permissions: &Permissions,
    action: Action,
    exchange: &Exchange,
) -> Result<(), Denial> {
    match exchange.name() {
        Some(name) => {
            let name = name.strip_prefix(EXCHANGE_PREFIX).unwrap_or(name);
            check_permission(permissions, action, ResourceKind::Exchange, name.as_bytes())
        }
        None if permissions.allows_all(action, ResourceKind::Subject) => Ok(()),
        None => Err(lacks_permission(action, ResourceKind::Subject, b"**")),
    }
}

/// Allows every authenticated client to attach a session, unless a grant or a ban denies it.
fn check_attach(
    cx: &RequestContext<'_>,
    conn: ConnId,
    permissions: &Permissions,
    name: &[u8],
) -> Result<(), Denial> {
    let authorizer = &cx.shared.authorizer;
    let denied = permissions.decide(Action::Consume, ResourceKind::Session, name)
        == Decision::Denied
        || authorizer.is_banned(|bans| bans.has_client(name, cx.now.unix_ms));
    if denied || !authorizer.is_authenticated(conn) {
        Err(lacks_permission(Action::Consume, ResourceKind::Session, name))
    } else {
        Ok(())
    }
}

/// Until the first user exists, anonymous clients that can alter every stream administer them.
fn check_administration(
    cx: &RequestContext<'_>,
    conn: ConnId,
    permissions: &Permissions,
    action: Action,
    area: &[u8],
) -> Result<(), Denial> {
    let authorizer = &cx.shared.authorizer;
    let is_open = !authorizer.has_users() && authorizer.user(conn).is_none();
    match is_open && permissions.allows_all_streams(Action::Alter) {
        true => Ok(()),
        false => check_permission(permissions, action, ResourceKind::Admin, area),
    }
}
