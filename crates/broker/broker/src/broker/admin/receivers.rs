//! Lists the receivers of a subject without publishing to it, for message traces.

use broker_api::ConnId;
use bytes::Bytes;
use model::filter::Filter;
use model::generated_names::{QUEUE_PREFIX, is_generated_queue};
use model::record::Exchange;
use model::subject::Subject;

use crate::broker::TenantBroker;
use crate::routing::groups::group_label;
use crate::routing::router::RouteTarget;

/// One receiver of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageReceiver {
    /// A subscription of a connected client.
    Subscription {
        /// The connection.
        conn: ConnId,
        /// The filter.
        filter: Filter,
        /// `true` if the subscription does not get the messages of its own connection.
        no_local: bool,
    },
    /// A group, of which one member gets the message.
    Group {
        /// The name of the group.
        name: Bytes,
        /// The filter of its first member.
        filter: Filter,
        /// The connection of its member, if it has only one.
        only_member: Option<ConnId>,
    },
    /// The durable session with this name.
    Session(Bytes),
    /// The queue with this name. A generated name has `*` in place of its token.
    Queue(Bytes),
}

/// The destinations of a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MessageReceivers {
    /// The name of the stream that captures the subject.
    pub stream: Option<Bytes>,
    /// The first receivers.
    pub receivers: Vec<MessageReceiver>,
    /// `true` if there are further receivers.
    pub has_more: bool,
}

impl TenantBroker {
    /// Returns the stream and up to `limit` receivers that a message to a subject would have now.
    /// Bindings that depend on the headers of a message are not followed.
    pub fn receivers(
        &self,
        exchange: &Exchange,
        subject: &Subject,
        limit: usize,
    ) -> MessageReceivers {
        let route = self.shared.fresh_route(exchange, subject);
        // A route with very many subscriptions and sessions returns them in slices. Read only the
        // first slice, because at most `limit` receivers are listed.
        let slice = route.large.as_ref().map(|large| large.slice(None, limit));
        let has_further_slices = slice.as_ref().is_some_and(|(_, last)| last.is_some());
        let subscribers = slice.as_ref().map_or(&route, |(first, _)| first);

        let state = self.lock();
        let subscription = |conn: ConnId, number: u32| {
            state
                .connections
                .get(conn)?
                .subscriptions()
                .iter()
                .find(|active| active.number == number)
        };
        let subscription_ids = subscribers.live.iter().flat_map(|target| {
            target.matched.as_slice().iter().map(move |number| (target.conn, *number))
        });
        let live = subscription_ids.filter_map(|(conn, number)| {
            let active = subscription(conn, number)?;
            let no_local = matches!(active.target, RouteTarget::Live { no_local: true, .. });
            Some(MessageReceiver::Subscription { conn, filter: active.filter.clone(), no_local })
        });

        let groups = route.groups.iter().filter_map(|target| {
            let first = target.members.first()?;
            let active = subscription(first.conn, first.number)?;
            let RouteTarget::Member { group, .. } = &active.target else { return None };
            Some(MessageReceiver::Group {
                name: group_label(group),
                filter: active.filter.clone(),
                only_member: (target.members.len() == 1).then_some(first.conn),
            })
        });

        let sessions = subscribers.sessions.iter().filter_map(|(id, _)| {
            Some(MessageReceiver::Session(Bytes::copy_from_slice(state.sessions.name_of(*id)?)))
        });
        let queues = route.queues.iter().filter_map(|id| {
            let name = &state.queues.get(*id)?.declaration.name;
            // Mask generated names: they are reply addresses, and any publisher can get a trace.
            Some(MessageReceiver::Queue(match is_generated_queue(name) {
                true => Bytes::from(format!("{QUEUE_PREFIX}*")),
                false => name.clone(),
            }))
        });

        let mut all = groups.chain(queues).chain(live).chain(sessions);
        let receivers = all.by_ref().take(limit).collect();
        MessageReceivers {
            stream: route.stream.as_ref().map(|stream| stream.name.clone()),
            receivers,
            has_more: has_further_slices || all.next().is_some(),
        }
    }
}
