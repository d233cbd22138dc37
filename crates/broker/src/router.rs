//! Who gets a message: one index for each space, over live subscriptions, durable sessions,
//! bindings and captures alike.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use model::filter::Filter;
use model::index::Index;
use model::record::Space;
use model::subject::Subject;
use protocol::{ConnId, HeaderMatch, HeaderMatchMode, Matched};

use crate::home::Home;
use crate::shares::goes_with_members;
use crate::state::next_random;

/// Most subjects that are kept for readers who named them; readers of others see what lasts.
const LEASES_MAX: usize = 100_000;

/// What stands under a filter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Target {
    /// A live subscription.
    Live { conn: ConnId, number: u32, skip_own: bool },
    /// A member of the live group that is known as this: one of them gets it.
    Member { group: Box<Bytes>, member: Member },
    /// A durable session's subscription.
    Durable { session: u64, number: u32 },
    /// A queue, through the binding of this number.
    Queue { queue: u64, binding: u64 },
    /// Another space, through the binding of this number.
    Space { space: Space, binding: u64 },
    /// A stream that captures the subject.
    Capture(u64),
}

/// A member of a live group, in the order in which they came.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Member {
    /// Raised with each that comes.
    pub(crate) place: u32,
    pub(crate) conn: ConnId,
    pub(crate) number: u32,
    pub(crate) skip_own: bool,
}

/// Where messages of one subject go. Computed once, then shared until the router changes.
#[derive(Debug, Default)]
pub(crate) struct Route {
    pub(crate) live: Vec<LiveTarget>,
    pub(crate) groups: Vec<GroupTarget>,
    pub(crate) sessions: Vec<(u64, Matched)>,
    pub(crate) queues: Vec<u64>,
    /// What depends on the message's headers as well.
    pub(crate) conditional: Vec<(Arc<HeaderMatch>, Onward)>,
    /// The spaces that headers may lead to, each routed by itself: only a message tells its way.
    pub(crate) onward: HashMap<Space, Arc<Self>>,
    /// It passes through the shared space, where streams capture.
    pub(crate) shared: bool,
    pub(crate) home: Option<Arc<Home>>,
    /// Until when (ms since 1970) a view of the subject is being read.
    pub(crate) lease: Option<Arc<AtomicI64>>,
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
    pub(crate) members: Vec<Member>,
    pub(crate) turn: AtomicUsize,
}

/// Where a conditional binding leads.
#[derive(Debug)]
pub(crate) enum Onward {
    Queue(u64),
    Space(Space),
}

/// All spaces. Lives behind one lock; `epoch` is raised with each change.
#[derive(Debug, Default)]
pub(crate) struct Router {
    spaces: HashMap<Space, Index<Target>>,
    conditions: HashMap<u64, Arc<HeaderMatch>>,
    homes: HashMap<u64, Arc<Home>>,
    leases: HashMap<Subject, Arc<AtomicI64>>,
    /// Where the turns of groups begin: anywhere, as many a route is of one message only.
    random: AtomicU64,
}

impl Router {
    pub(crate) fn insert(&mut self, space: &Space, filter: &Filter, target: Target) -> bool {
        self.spaces.entry_ref(space).or_default().insert(filter, target)
    }

    pub(crate) fn remove(&mut self, space: &Space, filter: &Filter, target: &Target) -> bool {
        let Some(index) = self.spaces.get_mut(space) else { return false };
        let removed = index.remove(filter, target);
        if index.is_empty() {
            self.spaces.remove(space);
        }
        removed
    }

    /// Subscriptions and bindings, over all spaces.
    pub(crate) fn len(&self) -> usize {
        self.spaces.values().map(Index::len).sum()
    }

    pub(crate) fn set_condition(&mut self, binding: u64, condition: HeaderMatch) {
        self.conditions.insert(binding, Arc::new(condition));
    }

    pub(crate) fn clear_condition(&mut self, binding: u64) {
        self.conditions.remove(&binding);
    }

    pub(crate) fn set_home(&mut self, id: u64, home: Arc<Home>) {
        for filter in &home.filters {
            self.insert(&Space::SHARED, filter, Target::Capture(id));
        }
        self.homes.insert(id, home);
    }

    pub(crate) fn clear_home(&mut self, id: u64) {
        if let Some(home) = self.homes.remove(&id) {
            for filter in &home.filters {
                self.remove(&Space::SHARED, filter, &Target::Capture(id));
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

    pub(crate) fn has_ended_leases(&self, unix_ms: i64) -> bool {
        self.leases.values().any(|until| until.load(Ordering::Relaxed) <= unix_ms)
    }

    /// Forgets leases that ended before `unix_ms`.
    pub(crate) fn sweep_leases(&mut self, unix_ms: i64) -> bool {
        let before = self.leases.len();
        self.leases.retain(|_, until| until.load(Ordering::Relaxed) > unix_ms);
        before != self.leases.len()
    }

    pub(crate) fn route(&self, space: &Space, subject: &Subject) -> Route {
        let mut found = Found::default();
        let mut visited = HashSet::new();
        let mut next = vec![space.clone()];
        while let Some(space) = next.pop() {
            if !visited.contains(&space) {
                next.extend(self.look(&space, subject, &mut found));
                visited.insert(space);
            }
        }
        let mut route = found.into_route(&self.random);
        if visited.contains(&Space::SHARED) {
            self.capture(subject, &mut route);
        }
        next.extend(route.spaces_by_headers());
        while let Some(space) = next.pop() {
            if !visited.contains(&space) {
                let onward = self.route_apart(&space, subject);
                next.extend(onward.spaces_by_headers());
                route.onward.insert(space.clone(), Arc::new(onward));
                visited.insert(space);
            }
        }
        route
    }

    /// The subscriptions of a durable session that match.
    pub(crate) fn subscriptions_of(
        &self,
        session: u64,
        space: &Space,
        subject: &Subject,
    ) -> Vec<u32> {
        let mut numbers = Vec::new();
        self.each_durable(space, subject, |of, number| {
            numbers.extend((of == session).then_some(number));
        });
        numbers.sort_unstable();
        numbers
    }

    /// The durable sessions with a subscription that matches.
    pub(crate) fn sessions_of(&self, space: &Space, subject: &Subject) -> Vec<u64> {
        let mut sessions = Vec::new();
        self.each_durable(space, subject, |session, _| sessions.push(session));
        sessions.sort_unstable();
        sessions.dedup();
        sessions
    }

    /// Names the sessions' subscriptions that match: session and number.
    fn each_durable(&self, space: &Space, subject: &Subject, mut take: impl FnMut(u64, u32)) {
        let Some(index) = self.spaces.get(space) else { return };
        index.matches(subject, |target| {
            if let Target::Durable { session, number } = target {
                take(*session, *number);
            }
        });
    }

    /// The route of one space alone; where all its messages go on to, they do so by headers that
    /// each has.
    fn route_apart(&self, space: &Space, subject: &Subject) -> Route {
        let mut found = Found::default();
        let onward = self.look(space, subject, &mut found);
        let always = Arc::new(HeaderMatch { mode: HeaderMatchMode::All, wanted: Vec::new() });
        let onward = onward.into_iter().map(|space| (always.clone(), Onward::Space(space)));
        found.conditional.extend(onward);
        let mut route = found.into_route(&self.random);
        if space.is_shared() {
            self.capture(subject, &mut route);
        }
        route
    }

    /// Takes in what stands in one space; the spaces that all its messages go on to.
    fn look(&self, space: &Space, subject: &Subject, found: &mut Found) -> Vec<Space> {
        let mut onward = Vec::new();
        let Some(index) = self.spaces.get(space) else { return onward };
        index.matches(subject, |target| match target {
            Target::Live { conn, number, skip_own } => found.live.push((*conn, *number, *skip_own)),
            Target::Member { group, member } => {
                found.members.entry_ref(&**group).or_default().push(*member);
            }
            Target::Durable { session, number } => found.sessions.push((*session, *number)),
            Target::Queue { queue, binding } => match self.conditions.get(binding) {
                None => found.queues.push(*queue),
                Some(condition) => {
                    found.conditional.push((condition.clone(), Onward::Queue(*queue)));
                }
            },
            Target::Space { space, binding } => match self.conditions.get(binding) {
                None => onward.push(space.clone()),
                Some(condition) => {
                    found.conditional.push((condition.clone(), Onward::Space(space.clone())));
                }
            },
            Target::Capture(_) => {}
        });
        onward
    }

    /// The route leads through the shared space: streams may want its messages.
    fn capture(&self, subject: &Subject, route: &mut Route) {
        route.shared = true;
        route.home = self.home(&Space::SHARED, subject);
        route.lease = self.leases.get(subject).cloned();
    }

    pub(crate) fn home(&self, space: &Space, subject: &Subject) -> Option<Arc<Home>> {
        let mut home = None;
        self.spaces.get(space)?.matches(subject, |target| {
            if let Target::Capture(id) = target {
                home = self.homes.get(id).cloned();
            }
        });
        home
    }
}

impl Route {
    fn spaces_by_headers(&self) -> impl Iterator<Item = Space> {
        self.conditional.iter().filter_map(|(_, onward)| match onward {
            Onward::Space(space) => Some(space.clone()),
            Onward::Queue(_) => None,
        })
    }
}

/// Whether the attributes of a message meet a condition.
pub(crate) fn meets(condition: &HeaderMatch, attributes: &[(Bytes, Bytes)]) -> bool {
    let has = |(name, value): &(Bytes, Option<Bytes>)| {
        attributes.iter().any(|(n, v)| n == name && value.as_ref().is_none_or(|want| want == v))
    };
    match condition.mode {
        HeaderMatchMode::All => condition.wanted.iter().all(has),
        HeaderMatchMode::Any => condition.wanted.iter().any(has),
    }
}

#[derive(Default)]
struct Found {
    live: Vec<(ConnId, u32, bool)>,
    members: HashMap<Bytes, Vec<Member>>,
    sessions: Vec<(u64, u32)>,
    queues: Vec<u64>,
    conditional: Vec<(Arc<HeaderMatch>, Onward)>,
}

impl Found {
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
                let is_share = goes_with_members(&group);
                let random = next_random(&mut random.fetch_add(1, Ordering::Relaxed));
                let turn = AtomicUsize::new(usize::from((random >> 48) as u16));
                GroupTarget { is_share, members, turn }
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
        let size = size_of::<Target>();
        assert!(size <= 32, "{size} bytes, twice for each subscription");
    }
}
