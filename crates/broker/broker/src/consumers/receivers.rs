//! Finds the subscriptions that receive the output of a shared consumer.
//!
//! Only live subscriptions receive it, so no stream, queue or durable session stores it again. A
//! subscriber must itself have permission to use the consumer (ADR 52).

use std::sync::Arc;

use broker_api::{
    ConnId, ConsumerConfig, ConsumerName, Consumption, Delivery, Inbox, Matched, Message, Protocol,
    PushConfig, SubscriptionGroup,
};
use bytes::Bytes;
use catalog::Catalog;
use model::record::Address;
use security::{Action, Decision, Denial, Permissions, ResourceKind};

use super::consumer::Consumer;
use crate::auth::authorizer::Authorizer;
use crate::auth::permissions::{is_inbox, lacks_permission, resource_of};
use crate::auth::principal::Principal;
use crate::connections::ConnectionStates;
use crate::context::Context;
use crate::routing::groups::group_key;
use crate::routing::router::RouteTarget;
use crate::routing::shared_router::SharedRouter;
use crate::streams::gate::{self, Access};

/// Returns `true` for a consumer that is not stored and expires. Clients create those with
/// generated names, for example to watch keys.
pub(crate) fn is_temporary(config: &ConsumerConfig) -> bool {
    !config.is_stored && config.inactive_ms.is_some()
}

/// Checks an action on a consumer, and the permission to read all of its records.
///
/// The creator of a temporary consumer needs no grant for its group, unless consumers decide which
/// records the stream keeps.
///
/// A deny that overlaps the filters rejects the whole consumer, because skipping a record would
/// take it from the other clients of the consumer.
pub(crate) fn check_consumer(
    catalog: &Catalog,
    permissions: &Permissions,
    action: Action,
    consumer: &ConsumerName,
    config: &ConsumerConfig,
    is_creator: bool,
) -> Result<(), Denial> {
    let has_limits_retention = || {
        let stream = catalog.stream(&consumer.stream);
        stream.is_none_or(|stream| stream.options.consumption == Consumption::Limits)
    };
    match permissions.decide(action, ResourceKind::Group, &consumer.name[..]) {
        Decision::Allowed => {}
        Decision::NoMatch if is_creator && is_temporary(config) && has_limits_retention() => {}
        Decision::NoMatch | Decision::Denied => {
            return Err(lacks_permission(action, ResourceKind::Group, &consumer.name));
        }
    }

    let stream = broker_api::StreamRef::Name(consumer.stream.clone());
    let permit = gate::authorize(catalog, permissions, &stream, Access::Read(&config.filters));
    permit.map(drop).map_err(|denied| denied.0)
}

/// Checks that a client can direct a consumer's output to a subject. It needs permission to publish
/// there, except for an inbox that no other user owns.
pub(crate) fn check_inbox(
    authorizer: &Authorizer,
    client: Option<&Principal>,
    permissions: &Permissions,
    inbox: &Inbox,
) -> Result<(), Denial> {
    let address = address_of(inbox);
    let Some((kind, name)) = resource_of(&address) else {
        return Err(Denial::InternalDelivery(inbox.subject.to_string()));
    };
    if crate::auth::permissions::is_reserved(kind, name) {
        return Err(lacks_permission(Action::Publish, kind, name));
    }

    // An explicit permission to consume the subject makes it count as the user's inbox, because
    // the users of a NATS account often have inboxes with a prefix of their own.
    let can_consume_explicitly =
        || permissions.is_explicit() && permissions.allows(Action::Consume, kind, name);
    let counts_as_inbox = match permissions.decide(Action::Publish, kind, name) {
        Decision::Allowed => return Ok(()),
        Decision::NoMatch => is_inbox(&address) || can_consume_explicitly(),
        // A user who must not publish to inboxes can still receive in its own.
        Decision::Denied => is_inbox(&address) && can_consume_explicitly(),
    };

    if counts_as_inbox && !authorizer.is_foreign_inbox_address(client, &address) {
        Ok(())
    } else {
        Err(lacks_permission(Action::Publish, kind, name))
    }
}

/// Returns the address of an inbox.
pub(crate) fn address_of(inbox: &Inbox) -> Address {
    Address::Subject(inbox.exchange.clone(), inbox.subject.clone())
}

/// The content of a message that a consumer sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutputKind {
    Record,
    /// A heartbeat, a flow control request or the end of a pull request.
    Status,
}

#[derive(Clone, Debug)]
pub(super) struct Receiver {
    pub(super) conn: ConnId,
    matched: Matched,
    /// The connection is not paused by flow control.
    is_ready: bool,
    /// The consumer delivers for this subscriber, which is not just an observer of the subject.
    pub(super) is_member: bool,
}

impl Receiver {
    /// Sends a message. A record is never dropped for a receiver that the consumer can wait for.
    pub(super) fn send(&self, cx: &mut impl Context, message: Arc<Message>, kind: OutputKind) {
        let delivery = Delivery {
            settled: kind == OutputKind::Record && self.is_ready,
            ..Delivery::live(message, self.matched.clone())
        };
        cx.sink().deliver(self.conn, delivery);
    }
}

/// The authorized subscribers of an inbox.
#[derive(Debug, Default)]
pub(super) struct Receivers {
    /// One member of each set receives a message.
    sets: Vec<Vec<Receiver>>,
    /// The paused connections among the subscribers that the consumer delivers for.
    pub(super) paused: Vec<ConnId>,
    /// One of those subscribers is not paused.
    pub(super) is_ready: bool,
    /// A subscriber was left out because it lacks a permission.
    pub(super) is_denied: bool,
}

impl Receivers {
    pub(super) fn denied() -> Self {
        Self { is_denied: true, ..Self::default() }
    }

    /// Returns `true` if the inbox has a subscriber that the consumer delivers for.
    pub(super) fn has_interest(&self) -> bool {
        self.is_ready || !self.paused.is_empty()
    }

    /// Returns the distinct connections that the consumer delivers for, including the paused ones.
    pub(super) fn members(self) -> Vec<ConnId> {
        let members = self.sets.iter().flatten().filter(|one| one.is_member).map(|one| one.conn);
        let mut all: Vec<_> = members.chain(self.paused).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Returns the subscriber, if there is exactly one and it is not paused.
    pub(super) fn only_ready(&self) -> Option<&Receiver> {
        let [set] = &self.sets[..] else { return None };
        let [receiver] = &set[..] else { return None };
        self.is_ready.then_some(receiver)
    }

    /// Chooses one member of each set. Members take turns as `turn` increases.
    pub(super) fn choose(&self, turn: u64) -> impl Iterator<Item = &Receiver> {
        let at = move |count: usize| usize::try_from(turn % count as u64).unwrap_or(0);
        self.sets.iter().map(move |set| &set[at(set.len())])
    }
}

/// The parts of the broker that decide who receives a consumer's output.
pub(crate) struct ReceiverLookup<'a> {
    pub(crate) router: &'a SharedRouter,
    pub(crate) authorizer: &'a Authorizer,
    pub(crate) connections: &'a ConnectionStates,
    pub(crate) catalog: &'a Catalog,
    pub(crate) protocols: &'a [Box<dyn Protocol>],
}

impl ReceiverLookup<'_> {
    /// Finds the receivers of an inbox. `push` is set for the subject of a push consumer.
    pub(super) fn find(
        &self,
        consumer: &Consumer,
        to: &Inbox,
        push: Option<&PushConfig>,
    ) -> Receivers {
        let mut route = self.router.read().route(&to.exchange, &to.subject);
        let unfiltered = route.live.len() + route.groups.len();
        self.authorizer.filter_route(&to.subject, &mut route);
        let is_denied = route.live.len() + route.groups.len() < unfiltered;
        let mut receivers = Receivers { is_denied, ..Receivers::default() };

        // A record goes to one receiver of each set. Each plain subscriber is a set of its own, and
        // each subscription group is one set.
        let plain = route.live.into_iter().map(|live| vec![(live.conn, live.matched)]);
        let groups = route.groups.iter().map(|group| {
            group.members.iter().map(|member| (member.conn, Matched::One(member.number))).collect()
        });
        for members in plain.chain(groups) {
            self.add_receiver_set(consumer, push, members, &mut receivers);
        }
        receivers
    }

    /// Adds the `subscribers` that may use the consumer to `receivers` as one set, and notes
    /// whether any is denied, ready or paused. `push` is `None` for a pull consumer.
    #[inline]
    fn add_receiver_set(
        &self,
        consumer: &Consumer,
        push: Option<&PushConfig>,
        subscribers: Vec<(ConnId, Matched)>,
        receivers: &mut Receivers,
    ) {
        let mut set = Vec::new();
        for (conn, matched) in subscribers {
            if !self.can_consume(consumer, conn) {
                receivers.is_denied = true;
                continue;
            }

            let is_ready = self.connections.is_ready(conn);
            // The consumer delivers only if one of its members is ready. For a pull consumer, every
            // subscriber is a member. For a push consumer, a member must name the subject and the
            // group, and other subscribers only observe.
            let is_member = push.is_none_or(|push| self.starts_push(push, conn, &matched));
            if is_member && is_ready {
                receivers.is_ready = true;
            } else if is_member {
                receivers.paused.push(conn);
            }
            set.push(Receiver { conn, matched, is_ready, is_member });
        }

        // A paused subscriber is chosen only if its whole set is paused.
        if set.iter().any(|receiver| receiver.is_ready) {
            set.retain(|receiver| receiver.is_ready);
        }
        if !set.is_empty() {
            receivers.sets.push(set);
        }
    }

    /// Returns `true` if a connection has permission to receive the records of a consumer.
    #[inline]
    fn can_consume(&self, consumer: &Consumer, conn: ConnId) -> bool {
        let Consumer { name, config, .. } = consumer;
        let permissions = self.authorizer.permissions(conn);
        let is_creator =
            is_temporary(config) && consumer.is_creator(self.authorizer.principal(conn).as_deref());
        check_consumer(self.catalog, &permissions, Action::Consume, name, config, is_creator)
            .is_ok()
    }

    /// Returns `true` if one of these subscriptions names the subject and the group of a push
    /// consumer. A wildcard subscriber that only observes the subject must not drain the consumer.
    fn starts_push(&self, push: &PushConfig, conn: ConnId, matched: &Matched) -> bool {
        let Some(connection) = self.connections.get(conn) else { return false };
        let mut subscriptions =
            matched.as_slice().iter().filter_map(|n| connection.subscription(*n));
        subscriptions.any(|active| {
            let named = |name: &Bytes| SubscriptionGroup::Named(name.clone());
            let wanted = push.group.as_ref().map(|name| group_key(&named(name), &active.filter));
            let group = if let RouteTarget::Member { group, .. } = &active.target {
                Some(&**group)
            } else {
                None
            };
            active.filter.is_literal() && group == wanted.as_ref()
        })
    }

    /// Returns the size of a delivered record that counts against the limit of a pull request.
    pub(super) fn size(&self, message: &Message, unix_ms: i64) -> u64 {
        let size =
            self.protocols.iter().find_map(|protocol| protocol.envelope_size(message, unix_ms));
        size.unwrap_or_else(|| message.record.size()) as u64
    }
}
