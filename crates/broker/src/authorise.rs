//! What each request needs, asked before it is carried out. Reads and lists that name several
//! things are answered for each by itself, where they are looked up.

use bytes::Bytes;
use model::filter::{Filter, FilterToken};
use model::record::{Address, Exchange};
use model::subject::{INBOX, Subject};
use protocol::{
    BindTarget, Binding, ConnId, DeadLetter, Declare, Delete, Operation, QueueDeclaration, Request,
    RequestError, StreamRef, Subscribe,
};
use security::{Action, Decision, Permissions, ResourceKind};

use crate::alias::ReplyTarget;
use crate::desk::BrokerHandle;
use crate::guard::{EXCHANGE_PREFIX, PermissionChecks, is_inbox, resource_of};
use crate::objects::exchange_named;
use crate::turn::RequestContext;

/// Shortest name of an inbox that is taken to be unknown to others; clients make 22 characters.
const INBOX_NAME_MIN: usize = 16;

/// What is done, and to what: for the decision, and for the log of what was refused.
type RequiredPermission<'a> = (Action, ResourceKind, &'a [u8]);

impl BrokerHandle {
    /// Refuses a request that its client may not ask.
    pub(crate) fn authorize(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request: &Request,
    ) -> Result<(), RequestError> {
        let authorizer = &cx.shared.authorizer;
        let permissions = self.permissions.get(authorizer, conn);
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
                .and_then(|()| {
                    check_permission(
                        &permissions,
                        (Action::Consume, ResourceKind::Group, &open.name),
                    )
                })
                .and_then(|()| check_dead_letter(&permissions, open.policy.dead_letter.as_ref())),
            Request::Subscribe(subscribe) => {
                // Members of a group are not asked for each message: it might be lost.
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
            // Not denied is allowed: whoever is let in has a session.
            Request::AttachSession(attach) => {
                let required = (Action::Consume, ResourceKind::Session, &attach.name[..]);
                let denied = permissions.decide(required.0, required.1, required.2)
                    == Decision::Denied
                    || authorizer.is_banned(|bans| bans.has_client(required.2, cx.now.unix_ms));
                if denied || !authorizer.is_authenticated(conn) {
                    Err(describe_permission(required))
                } else {
                    Ok(())
                }
            }
            Request::Declare(Declare::Stream(stream)) => {
                check_permission(&permissions, (Action::Create, ResourceKind::Stream, &stream.name))
                    .and_then(|()| check_capture(&permissions, &stream.filters))
            }
            Request::Declare(Declare::Exchange(exchange)) => check_permission(
                &permissions,
                (Action::Create, ResourceKind::Exchange, &exchange.name),
            ),
            Request::Declare(Declare::Queue(queue)) => check_declare_queue(&permissions, queue),
            Request::Delete(Delete::Stream(stream)) => {
                self.check_stream(&permissions, Action::Delete, stream)
            }
            Request::Delete(Delete::Exchange { name, .. }) => {
                check_permission(&permissions, (Action::Delete, ResourceKind::Exchange, name))
            }
            Request::Delete(Delete::Queue { name, .. }) => {
                check_permission(&permissions, (Action::Delete, ResourceKind::Queue, name))
            }
            Request::Bind(binding) | Request::Unbind(binding) => check_bind(&permissions, binding),
            Request::DescribeQueue(name) => check_describe(&permissions, ResourceKind::Queue, name),
            Request::DescribeExchange(name) => {
                check_describe(&permissions, ResourceKind::Exchange, name)
            }
            Request::PurgeQueue(name) => {
                check_permission(&permissions, (Action::Purge, ResourceKind::Queue, name))
            }
            Request::Consume(consume) => check_permission(
                &permissions,
                (Action::Consume, ResourceKind::Queue, &consume.queue),
            ),
            Request::Pull(pull) => {
                check_permission(&permissions, (Action::Consume, ResourceKind::Queue, &pull.queue))
            }
            Request::Coordinator(command) => {
                let allowed = |action| {
                    check_permission(&permissions, (action, ResourceKind::Group, &command.key))
                };
                match command.operation {
                    Operation::Use => allowed(Action::Consume),
                    Operation::Describe => {
                        check_describe(&permissions, ResourceKind::Group, &command.key)
                    }
                    Operation::Delete => allowed(Action::Delete),
                }
            }
            Request::DescribePolicy => {
                check_permission(&permissions, (Action::Describe, ResourceKind::Admin, b"users"))
            }
            Request::ChangePolicy(_) => {
                check_permission(&permissions, (Action::Alter, ResourceKind::Admin, b"users"))
            }
            // A read and a list are answered item by item; the others touch only what is the
            // connection's own, or are the server's.
            Request::Authenticate(_)
            | Request::PublishSystem(_)
            | Request::SelectTenant(_)
            | Request::Read(_)
            | Request::DescribeStreams { .. }
            | Request::Unsubscribe(_)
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

    /// An alias is no way around: it is asked for the address that it leads to.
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
                // Whoever received a request may answer it: nobody else knows where.
                is_inbox(address)
                    || cx.reply_target.as_ref().is_some_and(|target| {
                        target.permissions.allows(Action::Publish, kind, name)
                            || self.is_own_queue(target)
                    })
            }
        };
        if allowed { Ok(()) } else { Err(describe_permission((Action::Publish, kind, name))) }
    }

    /// Whether answers are wanted in a queue that only the requester can consume.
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
        match state.stream_name(stream) {
            Some(name) if !state.can_access_stream(permissions, action, name) => {
                Err(describe_permission((action, ResourceKind::Stream, name)))
            }
            // One that is not there is not found, whoever asks.
            Some(_) | None => Ok(()),
        }
    }

    /// A stream is followed by who may read it, and by who may subscribe to what it holds or to what
    /// is wanted of it: what could be received as it came can be received again.
    pub(crate) fn check_tail(
        &self,
        permissions: &Permissions,
        stream: &StreamRef,
        filter: &Filter,
    ) -> Result<(), String> {
        let state = self.broker.lock();
        let Some(name) = state.stream_name(stream) else { return Ok(()) };
        let required = (Action::Consume, ResourceKind::Stream, &name[..]);
        let allowed = match permissions.decide(required.0, required.1, required.2) {
            Decision::Allowed => true,
            Decision::Denied => false,
            // What is denied within is left out of the answers.
            Decision::NoMatch => {
                permissions.can_subscribe(&Exchange::SHARED, filter, false)
                    || permissions.can_receive_all(name, state.catalog.stream(name), false)
            }
        };
        if allowed { Ok(()) } else { Err(describe_permission(required)) }
    }
}

/// A stream takes what it captures out of the shared space, as a binding does. Whoever may read all
/// streams has it anyway.
fn check_capture(permissions: &Permissions, filters: &[Filter]) -> Result<(), String> {
    match permissions.allows_all(Action::Consume, ResourceKind::Stream) {
        true => Ok(()),
        false => filters
            .iter()
            .try_for_each(|f| check_subscribe(permissions, &Exchange::SHARED, f, true)),
    }
}

/// Whether a subscription is for answers to the client's own requests: an inbox with a name that
/// cannot be guessed, where no other user listens. So nobody who was asked can listen to what others
/// answer.
fn is_own_inbox(
    cx: &RequestContext<'_>,
    conn: ConnId,
    permissions: &Permissions,
    subscribe: &Subscribe,
) -> bool {
    let mut tokens = subscribe.filter.tokens();
    let named = tokens.next() == Some(FilterToken::Literal(INBOX))
        && matches!(tokens.next(), Some(FilterToken::Literal(name)) if name.len() >= INBOX_NAME_MIN);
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

/// What was refused, in the words of grants.
pub(crate) fn describe_permission((action, kind, name): RequiredPermission<'_>) -> String {
    format!("{} {} {}", action.as_str(), kind.as_str(), String::from_utf8_lossy(name))
}

fn check_permission(
    permissions: &Permissions,
    required: RequiredPermission<'_>,
) -> Result<(), String> {
    let (action, kind, name) = required;
    if permissions.allows(action, kind, name) { Ok(()) } else { Err(describe_permission(required)) }
}

/// Whoever may do something with it may look at it, unless that is denied.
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

/// What has dead letters publishes them for its maker.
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

/// A binding takes messages out of its source, as a subscription does, and puts them into its
/// target, as a publish does.
fn check_bind(permissions: &Permissions, binding: &Binding) -> Result<(), String> {
    match &binding.target {
        BindTarget::Queue(name) => {
            check_permission(permissions, (Action::Publish, ResourceKind::Queue, name))?
        }
        BindTarget::Exchange(name) => {
            check_exchange(permissions, Action::Publish, &exchange_named(name))?
        }
    }
    // Nobody is asked again for what the target gets.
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

/// The whole of a space: the shared one is all subjects.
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
