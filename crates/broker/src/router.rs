//! Who gets a message: one index for each space, over live subscriptions, durable sessions,
//! bindings and captures alike.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use model::filter::Filter;
use model::index::FilterIndex;
use model::record::Exchange;
use model::subject::Subject;
use protocol::{ConnId, HeaderMatch, HeaderMatchMode, Matched};

use crate::home::TargetStream;
use crate::shares::is_deleted_when_unused;
use crate::state::next_random;

/// Most subjects that are kept for readers who named them; readers of others see what lasts.
const LEASES_MAX: usize = 100_000;

/// What stands under a filter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RouteTarget {
    /// A live subscription.
    Live { conn: ConnId, number: u32, no_local: bool },
    /// A member of the live group that is known as this: one of them gets it.
    Member { group: Box<Bytes>, member: GroupMember },
    /// A durable session's subscription.
    Durable { session: u64, number: u32 },
    /// A queue, through the binding of this number.
    Queue { queue: u64, binding: u64 },
    /// Another space, through the binding of this number.
    Exchange { exchange: Exchange, binding: u64 },
    /// A stream that captures the subject.
    Capture(u64),
}

/// A member of a live group, in the order in which they came.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct GroupMember {
    /// Raised with each that comes.
    pub(crate) sequence: u32,
    pub(crate) conn: ConnId,
    pub(crate) number: u32,
    pub(crate) no_local: bool,
}

/// Where messages of one subject go. Computed once, then shared until the router changes.
#[derive(Debug, Default)]
pub(crate) struct Route {
    pub(crate) live: Vec<LiveTarget>,
    pub(crate) groups: Vec<GroupTarget>,
    pub(crate) sessions: Vec<(u64, Matched)>,
    pub(crate) queues: Vec<u64>,
    /// What depends on the message's headers as well.
    pub(crate) conditional: Vec<(Arc<HeaderMatch>, BindingDestination)>,
    /// The spaces that headers may lead to, each routed by itself: only a message tells its way.
    pub(crate) chained: HashMap<Exchange, Arc<Self>>,
    /// It passes through the shared space, where streams capture.
    pub(crate) shared: bool,
    pub(crate) stream: Option<Arc<TargetStream>>,
    /// Until when (ms since 1970) a view of the subject is being read.
    pub(crate) capture_lease: Option<Arc<AtomicI64>>,
    /// Of which epoch it is.
    pub(crate) epoch: u64,
}

/// One connection and its subscriptions that match.
#[derive(Clone, Debug)]
pub(crate) struct LiveTarget {
    pub(crate) conn: ConnId,
    pub(crate) matched: Matched,
    /// What remains of `matched` when the connection itself published.
    pub(crate) own: Option<Matched>,
}

/// A group: each message goes to one member.
#[derive(Debug)]
pub(crate) struct GroupTarget {
    /// It is a shared subscription, whose turns are configured.
    pub(crate) is_share: bool,
    pub(crate) members: Vec<GroupMember>,
    pub(crate) round_robin: AtomicUsize,
}

/// Where a conditional binding leads.
#[derive(Debug)]
pub(crate) enum BindingDestination {
    Queue(u64),
    Exchange(Exchange),
}

/// All spaces. Lives behind one lock; `epoch` is raised with each change.
#[derive(Debug, Default)]
pub(crate) struct Router {
    exchanges: HashMap<Exchange, FilterIndex<RouteTarget>>,
    conditions: HashMap<u64, Arc<HeaderMatch>>,
    streams: HashMap<u64, Arc<TargetStream>>,
    leases: HashMap<Subject, Arc<AtomicI64>>,
    /// Where the turns of groups begin: anywhere, as many a route is of one message only.
    random: AtomicU64,
}

impl Router {
    pub(crate) fn insert(
        &mut self,
        exchange: &Exchange,
        filter: &Filter,
        target: RouteTarget,
    ) -> bool {
        self.exchanges.entry_ref(exchange).or_default().insert(filter, target)
    }

    pub(crate) fn remove(
        &mut self,
        exchange: &Exchange,
        filter: &Filter,
        target: &RouteTarget,
    ) -> bool {
        let Some(index) = self.exchanges.get_mut(exchange) else { return false };
        let removed = index.remove(filter, target);
        if index.is_empty() {
            self.exchanges.remove(exchange);
        }
        removed
    }

    /// Subscriptions and bindings, over all spaces.
    pub(crate) fn len(&self) -> usize {
        self.exchanges.values().map(FilterIndex::len).sum()
    }

    pub(crate) fn set_condition(&mut self, binding: u64, condition: HeaderMatch) {
        self.conditions.insert(binding, Arc::new(condition));
    }

    pub(crate) fn clear_condition(&mut self, binding: u64) {
        self.conditions.remove(&binding);
    }

    pub(crate) fn set_capture(&mut self, id: u64, stream: Arc<TargetStream>) {
        for filter in &stream.filters {
            self.insert(&Exchange::SHARED, filter, RouteTarget::Capture(id));
        }
        self.streams.insert(id, stream);
    }

    pub(crate) fn clear_capture(&mut self, id: u64) {
        if let Some(stream) = self.streams.remove(&id) {
            for filter in &stream.filters {
                self.remove(&Exchange::SHARED, filter, &RouteTarget::Capture(id));
            }
        }
    }

    /// The lease of a subject, made if it is not there; `None` when there are too many.
    pub(crate) fn lease(&mut self, subject: &Subject) -> Option<Arc<AtomicI64>> {
        if let Some(lease) = self.leases.get(subject) {
            return Some(lease.clone());
        }
        if self.leases.len() >= LEASES_MAX {
            return None;
        }
        let lease = Arc::new(AtomicI64::new(0));
        self.leases.insert(subject.detached(), lease.clone());
        Some(lease)
    }

    pub(crate) fn lease_of(&self, subject: &Subject) -> Option<Arc<AtomicI64>> {
        self.leases.get(subject).cloned()
    }

    pub(crate) fn has_expired_leases(&self, unix_ms: i64) -> bool {
        self.leases.values().any(|until| until.load(Ordering::Relaxed) <= unix_ms)
    }

    /// Forgets leases that ended before `unix_ms`.
    pub(crate) fn sweep_leases(&mut self, unix_ms: i64) -> bool {
        let before = self.leases.len();
        self.leases.retain(|_, until| until.load(Ordering::Relaxed) > unix_ms);
        before != self.leases.len()
    }

    pub(crate) fn route(&self, exchange: &Exchange, subject: &Subject) -> Route {
        let mut builder = RouteBuilder::default();
        let mut visited = HashSet::new();
        let mut next = vec![exchange.clone()];
        while let Some(exchange) = next.pop() {
            if !visited.contains(&exchange) {
                next.extend(self.collect(&exchange, subject, &mut builder));
                visited.insert(exchange);
            }
        }
        let mut route = builder.into_route(&self.random);
        if visited.contains(&Exchange::SHARED) {
            self.capture(subject, &mut route);
        }
        next.extend(route.exchanges_by_headers());
        while let Some(exchange) = next.pop() {
            if !visited.contains(&exchange) {
                let next_hop = self.route_single(&exchange, subject);
                next.extend(next_hop.exchanges_by_headers());
                route.chained.insert(exchange.clone(), Arc::new(next_hop));
                visited.insert(exchange);
            }
        }
        route
    }

    /// The subscriptions of a durable session that match.
    pub(crate) fn subscriptions_of(
        &self,
        session: u64,
        exchange: &Exchange,
        subject: &Subject,
    ) -> Vec<u32> {
        let mut numbers = Vec::new();
        self.each_durable(exchange, subject, |of, number| {
            numbers.extend((of == session).then_some(number));
        });
        numbers.sort_unstable();
        numbers
    }

    /// The durable sessions with a subscription that matches.
    pub(crate) fn sessions_of(&self, exchange: &Exchange, subject: &Subject) -> Vec<u64> {
        let mut sessions = Vec::new();
        self.each_durable(exchange, subject, |session, _| sessions.push(session));
        sessions.sort_unstable();
        sessions.dedup();
        sessions
    }

    /// Names the sessions' subscriptions that match: session and number.
    fn each_durable(&self, exchange: &Exchange, subject: &Subject, mut take: impl FnMut(u64, u32)) {
        let Some(index) = self.exchanges.get(exchange) else { return };
        index.matches(subject, |target| {
            if let RouteTarget::Durable { session, number } = target {
                take(*session, *number);
            }
        });
    }

    /// The route of one space alone; where all its messages go on to, they do so by headers that
    /// each has.
    fn route_single(&self, exchange: &Exchange, subject: &Subject) -> Route {
        let mut builder = RouteBuilder::default();
        let next_hop = self.collect(exchange, subject, &mut builder);
        let always = Arc::new(HeaderMatch { mode: HeaderMatchMode::All, headers: Vec::new() });
        let next_hop = next_hop
            .into_iter()
            .map(|exchange| (always.clone(), BindingDestination::Exchange(exchange)));
        builder.conditional.extend(next_hop);
        let mut route = builder.into_route(&self.random);
        if exchange.is_shared() {
            self.capture(subject, &mut route);
        }
        route
    }

    /// Takes in what stands in one space; the spaces that all its messages go on to.
    fn collect(
        &self,
        exchange: &Exchange,
        subject: &Subject,
        builder: &mut RouteBuilder,
    ) -> Vec<Exchange> {
        let mut next_hop = Vec::new();
        let Some(index) = self.exchanges.get(exchange) else { return next_hop };
        index.matches(subject, |target| match target {
            RouteTarget::Live { conn, number, no_local } => {
                builder.live.push((*conn, *number, *no_local))
            }
            RouteTarget::Member { group, member } => {
                builder.members.entry_ref(&**group).or_default().push(*member);
            }
            RouteTarget::Durable { session, number } => builder.sessions.push((*session, *number)),
            RouteTarget::Queue { queue, binding } => match self.conditions.get(binding) {
                None => builder.queues.push(*queue),
                Some(condition) => {
                    builder
                        .conditional
                        .push((condition.clone(), BindingDestination::Queue(*queue)));
                }
            },
            RouteTarget::Exchange { exchange, binding } => match self.conditions.get(binding) {
                None => next_hop.push(exchange.clone()),
                Some(condition) => {
                    builder
                        .conditional
                        .push((condition.clone(), BindingDestination::Exchange(exchange.clone())));
                }
            },
            RouteTarget::Capture(_) => {}
        });
        next_hop
    }

    /// The route leads through the shared space: streams may want its messages.
    fn capture(&self, subject: &Subject, route: &mut Route) {
        route.shared = true;
        route.stream = self.target_stream(&Exchange::SHARED, subject);
        route.capture_lease = self.leases.get(subject).cloned();
    }

    pub(crate) fn target_stream(
        &self,
        exchange: &Exchange,
        subject: &Subject,
    ) -> Option<Arc<TargetStream>> {
        let mut stream = None;
        self.exchanges.get(exchange)?.matches(subject, |target| {
            if let RouteTarget::Capture(id) = target {
                stream = self.streams.get(id).cloned();
            }
        });
        stream
    }
}

impl Route {
    fn exchanges_by_headers(&self) -> impl Iterator<Item = Exchange> {
        self.conditional.iter().filter_map(|(_, next_hop)| match next_hop {
            BindingDestination::Exchange(exchange) => Some(exchange.clone()),
            BindingDestination::Queue(_) => None,
        })
    }
}

/// Whether the attributes of a message meet a condition.
pub(crate) fn headers_match(condition: &HeaderMatch, headers: &[(Bytes, Bytes)]) -> bool {
    let has = |(name, value): &(Bytes, Option<Bytes>)| {
        headers.iter().any(|(n, v)| n == name && value.as_ref().is_none_or(|want| want == v))
    };
    match condition.mode {
        HeaderMatchMode::All => condition.headers.iter().all(has),
        HeaderMatchMode::Any => condition.headers.iter().any(has),
    }
}

#[derive(Default)]
struct RouteBuilder {
    live: Vec<(ConnId, u32, bool)>,
    members: HashMap<Bytes, Vec<GroupMember>>,
    sessions: Vec<(u64, u32)>,
    queues: Vec<u64>,
    conditional: Vec<(Arc<HeaderMatch>, BindingDestination)>,
}

impl RouteBuilder {
    fn into_route(mut self, random: &AtomicU64) -> Route {
        self.live.sort_unstable();
        self.sessions.sort_unstable();
        self.queues.sort_unstable();
        self.queues.dedup();
        let live = self
            .live
            .chunk_by(|a, b| a.0 == b.0)
            .map(|subscriptions| {
                let numbers: Vec<u32> = subscriptions.iter().map(|s| s.1).collect();
                let own: Vec<u32> = subscriptions.iter().filter(|s| !s.2).map(|s| s.1).collect();
                LiveTarget {
                    conn: subscriptions[0].0,
                    own: matched(own),
                    matched: matched(numbers).expect("a chunk is not empty"),
                }
            })
            .collect();
        let sessions = self
            .sessions
            .chunk_by(|a, b| a.0 == b.0)
            .filter_map(|s| Some((s[0].0, matched(s.iter().map(|s| s.1).collect())?)))
            .collect();
        let groups = self
            .members
            .into_iter()
            .map(|(group, mut members)| {
                members.sort_unstable();
                let is_share = is_deleted_when_unused(&group);
                let random = next_random(&mut random.fetch_add(1, Ordering::Relaxed));
                let round_robin = AtomicUsize::new(usize::from((random >> 48) as u16));
                GroupTarget { is_share, members, round_robin }
            })
            .collect();
        let Self { queues, conditional, .. } = self;
        Route { live, groups, sessions, queues, conditional, ..Route::default() }
    }
}

/// The numbers as a delivery names them; `None` for none.
pub(crate) fn matched(numbers: Vec<u32>) -> Option<Matched> {
    match numbers[..] {
        [] => None,
        [one] => Some(Matched::One(one)),
        [..] => Some(Matched::Many(numbers.into_boxed_slice())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_stands_under_a_filter_is_small() {
        let size = size_of::<RouteTarget>();
        assert!(size <= 32, "{size} bytes, twice for each subscription");
    }
}
