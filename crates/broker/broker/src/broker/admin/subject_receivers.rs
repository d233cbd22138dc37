//! Tells an operator who gets the messages of a subject, at once or from the stream that stores them.
//!
//! The answer follows from the routes and the catalog. Nothing is published, and nothing is kept.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use broker_api::{BindTarget, ClientLabel, ConnId, StreamSource};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;
use model::system_subjects::AdminSubject;
use security::Permissions;

use super::backlogs::{ConsumerKey, can_see_positions};
use crate::broker::TenantBroker;
use crate::context::ids::QueueId;
use crate::routing::audit::audit_exchange;
use crate::routing::exchange_rules::BindingDestination;
use crate::routing::groups::{group_label, shared_queue_filter};
use crate::routing::router::{Route, RouteTarget};
use crate::routing::target::TargetStream;
use crate::streams::source::PartitionSource;

/// Maximum number of listed receivers of each kind.
const LISTED_MAX: usize = 500;
/// Maximum number of queues, of waiting reads and of bindings that are examined.
const EXAMINED_MAX: usize = 10_000;

/// Selects the receivers to list.
#[derive(Clone, Debug)]
pub struct ReceiversQuery {
    /// The subject.
    pub subject: Subject,
    /// The exchanges on which it can be published.
    pub exchanges: Vec<Exchange>,
    /// `true` if the caller can see connections and sessions.
    pub has_clients: bool,
    /// The current Unix time in milliseconds.
    pub unix_ms: i64,
}

/// The object that gets messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReceiverObject {
    /// A subscription of a connection.
    Subscription(ConnId, ClientLabel),
    /// A connection that waits for the next record of a stream or view.
    Reader(ConnId, ClientLabel),
    /// A session, a queue, a group or a shared consumer.
    Consumer(ConsumerKey),
    /// A stream that stores the messages, or copies them from another one.
    Stream(Bytes),
    /// A view with a filter.
    View(Bytes),
    /// The rule of a stream that publishes the messages again on this subject.
    Republish(Subject),
}

/// One receiver of a subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubjectReceiver {
    /// The receiver.
    pub object: ReceiverObject,
    /// Its filter that matches the subject.
    pub filter: Option<Filter>,
    /// The group of a subscription, of which one member gets each message.
    pub group: Option<Bytes>,
    /// The stream from which it gets the messages, if the caller can describe that.
    pub stream: Option<Bytes>,
    /// `true` for a session without a connection, and for a queue without a consumer.
    pub is_offline: bool,
    /// `true` if the headers or properties of each message decide whether it gets that.
    pub is_conditional: bool,
}

impl SubjectReceiver {
    fn new(object: ReceiverObject, filter: Option<&Filter>) -> Self {
        let filter = filter.cloned();
        Self { object, filter, group: None, stream: None, is_offline: false, is_conditional: false }
    }

    fn reading(self, stream: &Bytes) -> Self {
        Self { stream: Some(stream.clone()), ..self }
    }
}

/// The receivers of a subject that the caller can describe.
#[derive(Debug, Default)]
pub struct SubjectReceivers {
    /// The receivers.
    pub receivers: Vec<SubjectReceiver>,
    /// The stream that stores the messages first. The caller may not be allowed to see it.
    pub stream: Bytes,
    /// That stream and all its copies, each with the subject that the messages have there.
    pub stored_as: BTreeMap<Bytes, Subject>,
    /// Some receivers are missing, because of a limit or an unavailable shard.
    pub is_truncated: bool,
}

impl SubjectReceivers {
    /// Adds the first receivers of one kind.
    fn add(&mut self, receivers: impl IntoIterator<Item = SubjectReceiver>) {
        let mut receivers = receivers.into_iter().fuse();
        self.receivers.extend(receivers.by_ref().take(LISTED_MAX));
        self.is_truncated |= receivers.next().is_some();
    }
}

/// A lookup in progress.
struct ReceiverSearch<'a> {
    broker: &'a TenantBroker,
    caller: ConnId,
    permissions: &'a Permissions,
    query: &'a ReceiversQuery,
    found: SubjectReceivers,
}

impl TenantBroker {
    /// Returns `true` if a message to the subject is stored now even if it is not persistent.
    pub fn stores_transient(&self, query: &ReceiversQuery) -> bool {
        query.exchanges.iter().any(|exchange| {
            let route = self.shared.fresh_route(exchange, &query.subject);
            let lease_end_ms = route.capture_lease.as_ref().map(|end| end.load(Ordering::Relaxed));
            route.stream.is_some() || lease_end_ms.is_some_and(|end_ms| end_ms > query.unix_ms)
        })
    }

    /// Lists the receivers of a subject. It can wait for other shards.
    pub fn subject_receivers(&self, caller: ConnId, query: &ReceiversQuery) -> SubjectReceivers {
        let permissions = self.shared.authorizer.permissions(caller);
        let found = SubjectReceivers::default();
        let mut search =
            ReceiverSearch { broker: self, caller, permissions: &permissions, query, found };

        // Audit events and alarms have their own exchange, and no other stream or queue can get them.
        if let Some(admin) = AdminSubject::of_filter(&Filter::literal(&query.subject)) {
            if query.has_clients {
                search.add_subscribers(&self.shared.fresh_route(&audit_exchange(), &query.subject));
            }
            let stream = Bytes::from_static(admin.stream.as_bytes());
            search.found.stored_as.insert(stream.clone(), query.subject.clone());
            search.found.stream = stream;
            return search.found;
        }

        let mut capturing_stream = None;
        for exchange in &query.exchanges {
            let route = self.shared.fresh_route(exchange, &query.subject);
            if query.has_clients {
                search.add_subscribers(&route);
            }
            search.add_queues(&route);
            capturing_stream = capturing_stream.or_else(|| route.stream.clone());
        }

        let default_stream: &TargetStream = &self.shared.default_stream;
        let stream = capturing_stream.as_deref().unwrap_or(default_stream);
        let stored_subject = stream.stored_subject(&query.subject);
        search.add_stream(stream, &stored_subject);
        search.add_copies();
        search.add_consumers(stream, &stored_subject);
        if query.has_clients {
            search.add_readers(stream, &stored_subject);
        }
        search.found
    }
}

impl ReceiverSearch<'_> {
    /// Adds the subscriptions of connections and of sessions.
    fn add_subscribers(&mut self, route: &Route) {
        let shared = &self.broker.shared;
        // A route with very many subscribers returns them in slices, which are not authorized yet.
        let first_slice = route.large.as_ref().map(|large| {
            let (mut slice, last) = large.slice(None, LISTED_MAX);
            shared.authorizer.filter_route(&self.query.subject, &mut slice);
            self.found.is_truncated |= last.is_some();
            slice
        });
        let subscribers = first_slice.as_ref().unwrap_or(route);

        let state = self.broker.lock();
        let subscription = |(conn, number): (ConnId, u32)| {
            let active = state.connections.get(conn)?.subscription(number)?;
            let object = ReceiverObject::Subscription(conn, shared.label(conn));
            let mut receiver = SubjectReceiver::new(object, Some(&active.filter));
            if let RouteTarget::Member { group, .. } = &active.target {
                receiver.group = Some(group_label(group));
            }
            Some(receiver)
        };
        let live = subscribers.live.iter().flat_map(|target| {
            target.matched.as_slice().iter().map(move |number| (target.conn, *number))
        });
        self.found.add(live.filter_map(subscription));
        let members = route.groups.iter().flat_map(|group| group.members.iter());
        self.found.add(members.filter_map(|member| subscription((member.conn, member.number))));

        self.found.add(subscribers.sessions.iter().filter_map(|(id, matched)| {
            let key = ConsumerKey::new(ConsumerKey::SESSION, state.sessions.name_of(*id)?);
            let filter = state.sessions.filter_of(*id, *matched.as_slice().first()?);
            let receiver = SubjectReceiver::new(ReceiverObject::Consumer(key), filter.as_ref());
            Some(SubjectReceiver { is_offline: state.sessions.owner(*id).is_none(), ..receiver })
        }));
    }

    /// Adds the bound queues, and the shared subscriptions that have a queue.
    fn add_queues(&mut self, route: &Route) {
        // The value is `true` if every binding that leads to the queue has a condition.
        let mut queues = BTreeMap::new();
        queues.extend(conditional_queues(route).into_iter().map(|id| (id, true)));
        queues.extend(route.queues.iter().map(|id| (*id, false)));
        self.found.is_truncated |= queues.len() > EXAMINED_MAX;

        let Self { broker, caller, permissions, query, found } = self;
        let describe = |(id, is_conditional): (QueueId, bool)| {
            let state = broker.lock();
            let queue = state.queues.get(id)?;
            let name = &queue.declaration.name;
            let key = ConsumerKey::of_queue(name);
            if !state.can_describe(permissions, &key)
                || !broker.can_list_queue(&state, *caller, name)
            {
                return None;
            }

            let target = BindTarget::Queue(name.clone());
            let binding = state.catalog.bindings_to(&target).take(EXAMINED_MAX).find(|binding| {
                binding.source.is_shared() && binding.filter.matches(&query.subject)
            });
            let filter = shared_queue_filter(name).or_else(|| Some(binding?.filter.clone()));
            let receiver = SubjectReceiver::new(ReceiverObject::Consumer(key), filter.as_ref());
            Some(SubjectReceiver { is_offline: queue.consumers() == 0, is_conditional, ..receiver })
        };
        found.add(queues.into_iter().take(EXAMINED_MAX).filter_map(describe));
    }

    /// Adds the stream that stores the subject, with its republish rule and the matching views.
    fn add_stream(&mut self, stream: &TargetStream, stored_subject: &Subject) {
        self.found.stream = stream.name.clone();
        self.found.stored_as.insert(stream.name.clone(), stored_subject.clone());
        let state = self.broker.lock();
        let is_visible = |name: &[u8]| can_see_positions(&state.catalog, self.permissions, name);

        if is_visible(&stream.name) {
            let filter = matching(&stream.filters, &self.query.subject);
            self.found
                .add([SubjectReceiver::new(ReceiverObject::Stream(stream.name.clone()), filter)]);

            if let Some(rule) = &stream.options.republish
                && let Some(to) = rule.transform.apply(stored_subject)
            {
                let receiver = SubjectReceiver::new(ReceiverObject::Republish(to), None);
                self.found.add([receiver.reading(&stream.name)]);
            }
        }

        self.found.add(state.catalog.filter_views().filter_map(|view| {
            let filter = matching(&view.filters, stored_subject)?;
            let object = ReceiverObject::View(view.name.clone());
            is_visible(&view.name).then(|| SubjectReceiver::new(object, Some(filter)))
        }));
    }

    /// Adds the streams that copy the records as mirrors or from sources, also from each other.
    fn add_copies(&mut self) {
        let state = self.broker.lock();
        let is_visible = |name: &[u8]| can_see_positions(&state.catalog, self.permissions, name);
        let mut copies_by_origin: BTreeMap<Bytes, Vec<(&Bytes, &StreamSource)>> = BTreeMap::new();
        for stream in state.catalog.streams() {
            let sources = stream.options.sources.iter().flat_map(|all| &all.sources);
            for source in sources.filter(|source| source.api_prefix.is_none()) {
                copies_by_origin
                    .entry(source.stream.clone())
                    .or_default()
                    .push((&stream.name, source));
            }
        }

        let mut copies = Vec::new();
        let mut origins = Vec::from_iter(self.found.stored_as.clone());
        while let Some((origin, subject)) = origins.pop() {
            for (name, source) in copies_by_origin.remove(&origin).unwrap_or_default() {
                let filter = matching(&source.filters, &subject);
                let is_copied = source.filters.is_empty() || filter.is_some();
                if !is_copied || self.found.stored_as.contains_key(name) {
                    continue;
                }

                let renamed = source.transforms.iter().find_map(|rule| rule.apply(&subject));
                let copied_subject = renamed.unwrap_or_else(|| subject.clone());
                self.found.stored_as.insert(name.clone(), copied_subject.clone());
                origins.push((name.clone(), copied_subject));
                if is_visible(name) {
                    let copy = SubjectReceiver::new(ReceiverObject::Stream(name.clone()), filter);
                    copies.push(if is_visible(&origin) { copy.reading(&origin) } else { copy });
                }
            }
        }
        self.found.add(copies);
    }

    /// Adds the groups and the shared consumers that read the subject from its stream or a view.
    fn add_consumers(&mut self, stream: &TargetStream, stored_subject: &Subject) {
        let (mut keys, is_truncated) =
            self.broker.next_record_consumers(self.permissions, stream, stored_subject);
        keys.retain(|key| self.broker.can_describe_consumer(self.caller, key));

        self.found.is_truncated |= is_truncated;
        let receiver = |key| SubjectReceiver::new(ReceiverObject::Consumer(key), None);
        self.found.add(keys.into_iter().map(receiver));
    }

    /// Adds the connections that wait on this shard for the next record of the subject. The server
    /// knows a reader without a group in no other way.
    fn add_readers(&mut self, stream: &TargetStream, stored_subject: &Subject) {
        let logs = stream.possible_logs(stored_subject);
        let has_subject = |source: &PartitionSource| {
            let is_selected = match source {
                PartitionSource::Log(_) | PartitionSource::Promoted { .. } => true,
                PartitionSource::View { subject, .. } => subject == stored_subject,
                PartitionSource::Filtered(_, filter) => filter.matches(stored_subject),
            };
            is_selected && logs.contains(&source.log())
        };

        let state = self.broker.lock();
        let mut readers = BTreeSet::new();
        for fetch in state.fetches.iter().take(EXAMINED_MAX) {
            if fetch.items.iter().any(|(_, source)| source.as_ref().is_ok_and(has_subject)) {
                readers.insert(fetch.conn);
            }
        }
        for ((conn, _), tail) in state.tail_readers.iter().take(EXAMINED_MAX) {
            let mut sources = tail.partitions.iter().map(|(reader, _)| reader.source());
            if tail.filter.matches(stored_subject) && sources.any(has_subject) {
                readers.insert(conn);
            }
        }
        drop(state);

        // The readers inside the server are the rules and mirrors, which have their own entries.
        let shared = &self.broker.shared;
        readers.retain(|conn| !shared.is_in_process(*conn));
        let objects =
            readers.into_iter().map(|conn| ReceiverObject::Reader(conn, shared.label(conn)));
        self.found.add(objects.map(|object| SubjectReceiver::new(object, None)));
    }
}

fn matching<'a>(filters: &'a [Filter], subject: &Subject) -> Option<&'a Filter> {
    filters.iter().find(|filter| filter.matches(subject))
}

/// Returns the queues that a message reaches only through a binding with a condition.
fn conditional_queues(route: &Route) -> Vec<QueueId> {
    let mut queues = Vec::new();
    let mut bindings = Vec::from_iter(&route.conditional);
    for chained in route.chained.values() {
        queues.extend(&chained.queues);
        bindings.extend(&chained.conditional);
    }

    for destination in bindings.iter().flat_map(|binding| binding.possible()) {
        if let BindingDestination::Queue(queue) = destination {
            queues.push(*queue);
        }
    }
    queues
}
