//! Authorizes each request before it runs. Fetches and listings that name several resources are
//! authorized per resource, where the resources are looked up.

use bytes::Bytes;
use model::filter::{Filter, FilterToken};
use model::record::{Address, Exchange};
use model::subject::{INBOX, Subject};
use protocol::{
    BindTarget, Binding, ConnId, DeadLetter, Declare, Delete, Operation, QueueDeclaration, Request,
    RequestError, StreamRef, Subscribe,
};
use security::{Action, Decision, Permissions, ResourceKind};

use crate::auth::permissions::{
    PermissionChecks, RequiredPermission, describe_permission, is_inbox, resource_of,
};
use crate::broker::handle::BrokerHandle;
use crate::request_context::RequestContext;
use crate::routing::bindings::{EXCHANGE_PREFIX, exchange_named};
use crate::routing::reply_alias::ReplyTarget;
use crate::streams::registry::{can_access_stream, stream_name};

/// Minimum length of an inbox name that is considered unguessable. NATS clients generate 22
/// characters.
const INBOX_NAME_MIN: usize = 16;

impl BrokerHandle {
    /// Checks the permissions that a request needs, and records a denial in the audit log.
    pub(crate) fn authorize(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request: &Request,
    ) -> Result<(), RequestError> {
        let authorizer = &cx.shared.authorizer;
        let permissions = self.permissions.get(authorizer, conn);
        let check =
            |action, kind, name: &[u8]| check_permission(&permissions, (action, kind, name));
        let result = match request {
            Request::Publish(publish) => self.check_publish(cx, &permissions, &publish.to),
            Request::Append(append) => {
                self.check_stream(&permissions, Action::Publish, &append.stream)
            }
            Request::ListOffset(stream, ..) => {
                self.check_stream(&permissions, Action::Describe, stream)
            }
            Request::PurgeStream(purge) => {
                self.check_stream(&permissions, Action::Purge, &purge.stream)
            }
            Request::Alter(alter) => self.check_stream(&permissions, Action::Alter, &alter.stream),
            Request::OpenCursor(open) => self
                .check_stream(&permissions, Action::Consume, &open.stream)
                .and_then(|()| check(Action::Consume, ResourceKind::Group, &open.name))
                .and_then(|()| check_dead_letter(&permissions, open.policy.dead_letter.as_ref())),
            Request::Subscribe(subscribe) => {
                // Group members are not authorized per message, because a message denied to the
                // chosen member would be lost. They need permission for the whole filter.
                let whole = subscribe.group.is_some();
                check_subscribe(&permissions, &subscribe.exchange, &subscribe.filter, whole)
                    .or_else(|denied_action| {
                        match is_own_inbox(cx, conn, &permissions, subscribe) {
                            true => Ok(()),
                            false => Err(denied_action),
                        }
                    })
            }
            Request::Tail(tail) => self.check_tail(&permissions, &tail.stream, &tail.filter),
            Request::AttachSession(attach) => check_attach(cx, conn, &permissions, &attach.name),
            Request::Declare(Declare::Stream(stream)) => {
                check(Action::Create, ResourceKind::Stream, &stream.name)
                    .and_then(|()| check_capture(&permissions, &stream.filters))
            }
            Request::Declare(Declare::Exchange(exchange)) => {
                check(Action::Create, ResourceKind::Exchange, &exchange.name)
            }
            Request::Declare(Declare::Queue(queue)) => check_declare_queue(&permissions, queue),
            Request::Delete(Delete::Stream(stream)) => {
                self.check_stream(&permissions, Action::Delete, stream)
            }
            Request::Delete(Delete::Exchange { name, .. }) => {
                check(Action::Delete, ResourceKind::Exchange, name)
            }
            Request::Delete(Delete::Queue { name, .. }) => {
                check(Action::Delete, ResourceKind::Queue, name)
            }
            Request::Bind(binding) | Request::Unbind(binding) => check_bind(&permissions, binding),
            Request::DescribeQueue(name) => check_describe(&permissions, ResourceKind::Queue, name),
            Request::DescribeExchange(name) => {
                check_describe(&permissions, ResourceKind::Exchange, name)
            }
            Request::PurgeQueue(name) => check(Action::Purge, ResourceKind::Queue, name),
            Request::Consume(consume) => {
                check(Action::Consume, ResourceKind::Queue, &consume.queue)
            }
            Request::Pull(pull) => check(Action::Consume, ResourceKind::Queue, &pull.queue),
            Request::Coordinator(command) => {
                let allowed = |action| check(action, ResourceKind::Group, &command.key);
                match command.operation {
                    Operation::Use => allowed(Action::Consume),
                    Operation::Describe => {
                        check_describe(&permissions, ResourceKind::Group, &command.key)
                    }
                    Operation::Delete => allowed(Action::Delete),
                }
            }
            Request::DescribePolicy => check(Action::Describe, ResourceKind::Admin, b"users"),
            Request::ChangePolicy(_) => check(Action::Alter, ResourceKind::Admin, b"users"),
            // Fetches and listings are authorized per item. The other requests affect only the
            // connection's own state, or originate in the server.
            Request::Authenticate(_)
            | Request::PublishSystem(_)
            | Request::SelectTenant(_)
            | Request::Read(_)
            | Request::DescribeStreams { .. }
            | Request::Unsubscribe(_)
            | Request::LimitSubscription { .. }
            | Request::DetachSession(_)
            | Request::PutSessionState(_)
            | Request::Settle(_)
            | Request::Delete(Delete::ExclusiveQueues)
            | Request::Cancel(_)
            | Request::SetPrefetch { .. }
            | Request::PullCursor(_)
            | Request::CloseCursor(_)
            | Request::InitProducerId => Ok(()),
        };
        match result {
            Ok(()) => {
                cx.permissions = Some(permissions);
                Ok(())
            }
            Err(denied_action) => {
                cx.deny(conn, denied_action);
                Err(RequestError::PermissionDenied)
            }
        }
    }

    /// Checks a publish. A reply alias is resolved first, so that it cannot bypass the permissions
    /// of the address behind it.
    fn check_publish(
        &self,
        cx: &mut RequestContext<'_>,
        permissions: &Permissions,
        address: &Address,
    ) -> Result<(), String> {
        cx.reply_target = cx.shared.aliases.resolve(address);
        let address = cx.reply_target.as_ref().map_or(address, |target| &target.address);
        let Some((kind, name)) = resource_of(address) else { return Ok(()) };
        let allowed = match permissions.decide(Action::Publish, kind, name) {
            Decision::Allowed => true,
            Decision::Denied => false,
            Decision::NoMatch => {
                // A responder can reply without a grant, because only it knows the reply address.
                is_inbox(address)
                    || cx.reply_target.as_ref().is_some_and(|target| {
                        target.permissions.allows(Action::Publish, kind, name)
                            || self.is_own_queue(target)
                    })
            }
        };
        if allowed { Ok(()) } else { Err(describe_permission((Action::Publish, kind, name))) }
    }

    /// Returns `true` if the reply address is an exclusive queue of the requester.
    fn is_own_queue(&self, target: &ReplyTarget) -> bool {
        let Address::Queue(name) = &target.address else { return false };
        let queues = &self.broker.lock().queues;
        let owner = queues.id(name).and_then(|id| queues.get(id)?.owner);
        owner.is_some() && owner == target.requester
    }

    fn check_stream(
        &self,
        permissions: &Permissions,
        action: Action,
        stream: &StreamRef,
    ) -> Result<(), String> {
        if permissions.allows_all(action, ResourceKind::Stream) {
            return Ok(());
        }
        let state = self.broker.lock();
        match stream_name(&state.catalog, stream) {
            Some(name) if !can_access_stream(&state.catalog, permissions, action, name) => {
                Err(describe_permission((action, ResourceKind::Stream, name)))
            }
            // An unknown stream id is reported as not found to every client.
            Some(_) | None => Ok(()),
        }
    }

    /// Checks a tail request. It needs permission to read the stream, or to subscribe to all of the
    /// stream's subjects or to the requested filter. A client that could receive messages live can
    /// also replay them.
    pub(crate) fn check_tail(
        &self,
        permissions: &Permissions,
        stream: &StreamRef,
        filter: &Filter,
    ) -> Result<(), String> {
        let state = self.broker.lock();
        let Some(name) = stream_name(&state.catalog, stream) else { return Ok(()) };
        let required = (Action::Consume, ResourceKind::Stream, &name[..]);
        let allowed = match permissions.decide(required.0, required.1, required.2) {
            Decision::Allowed => true,
            Decision::Denied => false,
            // Individually denied subjects are filtered out of the replies.
            Decision::NoMatch => {
                permissions.can_subscribe(&Exchange::SHARED, filter, false)
                    || permissions.can_receive_all(name, state.catalog.stream(name), false)
            }
        };
        if allowed { Ok(()) } else { Err(describe_permission(required)) }
    }
}

/// Checks the filters of a new stream. Capturing subjects needs the same permission as subscribing
/// to them, unless the client can already read every stream.
fn check_capture(permissions: &Permissions, filters: &[Filter]) -> Result<(), String> {
    match permissions.allows_all(Action::Consume, ResourceKind::Stream) {
        true => Ok(()),
        false => filters
            .iter()
            .try_for_each(|f| check_subscribe(permissions, &Exchange::SHARED, f, true)),
    }
}

/// Returns `true` if a subscription is to the client's own reply inbox: the name is unguessable,
/// and no other user subscribes to it. The second condition keeps a responder from reading the
/// replies of other responders.
fn is_own_inbox(
    cx: &RequestContext<'_>,
    conn: ConnId,
    permissions: &Permissions,
    subscribe: &Subscribe,
) -> bool {
    let mut tokens = subscribe.filter.tokens();
    let is_long = |name: &[u8]| name.len() >= INBOX_NAME_MIN;
    let named = tokens.next() == Some(FilterToken::Literal(INBOX))
        && matches!(tokens.next(), Some(FilterToken::Literal(name)) if is_long(name));
    if !named || subscribe.group.is_some() || subscribe.durable {
        return false;
    }
    let one = subscribe.filter.tokens().map(|token| match token {
        FilterToken::Literal(literal) => literal,
        FilterToken::One | FilterToken::TailZero | FilterToken::TailOne | FilterToken::AnyZero => {
            b"x"
        }
    });
    let one = one.collect::<Vec<_>>().join(&b'/');
    let Ok(subject) = Subject::from_canonical(one.into()) else { return false };
    if permissions.decide(Action::Consume, ResourceKind::Subject, subject.as_bytes())
        == Decision::Denied
    {
        return false;
    }
    let authorizer = &cx.shared.authorizer;
    let user = |conn| authorizer.principal(conn).map(|principal| principal.identity.user.clone());
    let is_same = |other| other == conn || (user(other) == user(conn) && user(conn).is_some());
    let route = cx.shared.fresh_route(&subscribe.exchange, &subject);
    route.live.iter().all(|target| is_same(target.conn))
        && route.groups.is_empty()
        && route.sessions.is_empty()
}

fn check_permission(
    permissions: &Permissions,
    required: RequiredPermission<'_>,
) -> Result<(), String> {
    let (action, kind, name) = required;
    if permissions.allows(action, kind, name) { Ok(()) } else { Err(describe_permission(required)) }
}

/// Checks the describe permission. Any other permission on the resource implies it, unless
/// describing is denied explicitly.
pub(crate) fn check_describe(
    permissions: &Permissions,
    kind: ResourceKind,
    name: &Bytes,
) -> Result<(), String> {
    let others = [Action::Consume, Action::Publish, Action::Create];
    let allowed = match permissions.decide(Action::Describe, kind, name) {
        Decision::Allowed => true,
        Decision::Denied => false,
        Decision::NoMatch => {
            others.into_iter().any(|action| permissions.allows(action, kind, name))
        }
    };
    if allowed { Ok(()) } else { Err(describe_permission((Action::Describe, kind, name))) }
}

fn check_declare_queue(permissions: &Permissions, queue: &QueueDeclaration) -> Result<(), String> {
    check_permission(permissions, (Action::Create, ResourceKind::Queue, &queue.name))?;
    check_dead_letter(
        permissions,
        queue.options.as_ref().and_then(|options| options.dead_letter.as_ref()),
    )
}

/// Checks that the creator of a queue or consumer can publish to its dead-letter destination, since
/// dead letters are published on the creator's behalf.
fn check_dead_letter(
    permissions: &Permissions,
    dead_letter: Option<&DeadLetter>,
) -> Result<(), String> {
    match dead_letter {
        None => Ok(()),
        Some(DeadLetter::To(address)) => match resource_of(address) {
            Some((kind, name)) => check_permission(permissions, (Action::Publish, kind, name)),
            None => Ok(()),
        },
        Some(DeadLetter::Within { exchange, .. }) => {
            check_exchange(permissions, Action::Publish, exchange)
        }
        Some(DeadLetter::ByName)
            if permissions.allows_all(Action::Publish, ResourceKind::Queue) =>
        {
            Ok(())
        }
        Some(DeadLetter::ByName) => {
            Err(describe_permission((Action::Publish, ResourceKind::Queue, b"**")))
        }
    }
}

/// Checks a binding. It needs permission to subscribe to its source and to publish to its target.
fn check_bind(permissions: &Permissions, binding: &Binding) -> Result<(), String> {
    match &binding.target {
        BindTarget::Queue(name) => {
            check_permission(permissions, (Action::Publish, ResourceKind::Queue, name))?
        }
        BindTarget::Exchange(name) => {
            check_exchange(permissions, Action::Publish, &exchange_named(name))?
        }
    }
    // Messages that flow through the binding are not authorized again.
    check_subscribe(permissions, &binding.source, &binding.filter, true)
}

fn check_subscribe(
    permissions: &Permissions,
    exchange: &Exchange,
    filter: &Filter,
    whole: bool,
) -> Result<(), String> {
    if permissions.can_subscribe(exchange, filter, whole) {
        return Ok(());
    }
    let filter = filter.to_string();
    Err(match exchange.name().and_then(|name| name.strip_prefix(EXCHANGE_PREFIX)) {
        Some(exchange) => {
            describe_permission((Action::Consume, ResourceKind::Exchange, exchange.as_bytes()))
        }
        None => describe_permission((Action::Consume, ResourceKind::Subject, filter.as_bytes())),
    })
}

/// Checks an action on a whole exchange. For the shared exchange this means all subjects.
fn check_exchange(
    permissions: &Permissions,
    action: Action,
    exchange: &Exchange,
) -> Result<(), String> {
    match exchange.name() {
        Some(name) => {
            let name = name.strip_prefix(EXCHANGE_PREFIX).unwrap_or(name);
            check_permission(permissions, (action, ResourceKind::Exchange, name.as_bytes()))
        }
        None if permissions.allows_all(action, ResourceKind::Subject) => Ok(()),
        None => Err(describe_permission((action, ResourceKind::Subject, b"**"))),
    }
}

/// Allows every authenticated client to attach a session, unless a grant or a ban denies it.
fn check_attach(
    cx: &RequestContext<'_>,
    conn: ConnId,
    permissions: &Permissions,
    name: &[u8],
) -> Result<(), String> {
    let authorizer = &cx.shared.authorizer;
    let required = (Action::Consume, ResourceKind::Session, name);
    let denied = permissions.decide(required.0, required.1, required.2) == Decision::Denied
        || authorizer.is_banned(|bans| bans.has_client(required.2, cx.now.unix_ms));
    if denied || !authorizer.is_authenticated(conn) {
        Err(describe_permission(required))
    } else {
        Ok(())
    }
}
