//! The subscribers of a route that has too many to list them in one step (ADR 49).
//!
//! Such a route keeps snapshots of the index's sorted sets, which take constant time to make. The
//! sets are merged one slice at a time while a message is delivered.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use broker_api::ConnId;
use bytes::Bytes;
use model::record::Exchange;
use model::sorted_set::SortedSet;

use super::router::builder::RouteBuilder;
use super::router::{GroupMember, LiveMode, Route, RouteTarget};
use crate::context::ids::{QueueId, SessionId};

/// The number of subscriptions per slice. A route with more than two slices is large.
#[derive(Clone, Copy, Debug, smart_default::SmartDefault)]
pub(crate) struct SliceSize(#[default(1_024)] pub(crate) usize);

/// The receiver of a subscription. Connections sort by slot, so that a slice covers all workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Subscriber {
    Connection { slot: u32, worker: u16, generation: u32 },
    Session(SessionId),
}

impl From<ConnId> for Subscriber {
    fn from(ConnId { worker, slot, generation }: ConnId) -> Self {
        Self::Connection { slot, worker, generation }
    }
}

/// Returns the subscriber of an entry that is a subscription outside a group.
pub(super) fn subscriber_of(target: &RouteTarget) -> Option<Subscriber> {
    match target {
        RouteTarget::Live { conn, .. } => Some((*conn).into()),
        RouteTarget::Durable { session, .. } => Some(Subscriber::Session(*session)),
        RouteTarget::Member { .. }
        | RouteTarget::Queue { .. }
        | RouteTarget::Exchange { .. }
        | RouteTarget::Capture(_) => None,
    }
}

/// The order of the index's entries: subscriptions by subscriber, and then all others.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortKey<'a> {
    Live(Subscriber, u32, bool, LiveMode),
    Durable(SessionId, u32),
    Member(GroupMember, &'a Bytes),
    Queue(QueueId, u64),
    Exchange(&'a Exchange, u64),
    Capture(u64),
}

fn sort_key(target: &RouteTarget) -> SortKey<'_> {
    match target {
        RouteTarget::Live { conn, number, no_local, mode } => {
            SortKey::Live((*conn).into(), *number, *no_local, *mode)
        }
        RouteTarget::Durable { session, number } => SortKey::Durable(*session, *number),
        RouteTarget::Member { group, member } => SortKey::Member(*member, group),
        RouteTarget::Queue { queue, binding } => SortKey::Queue(*queue, *binding),
        RouteTarget::Exchange { exchange, binding } => SortKey::Exchange(exchange, *binding),
        RouteTarget::Capture(id) => SortKey::Capture(*id),
    }
}

impl Ord for RouteTarget {
    fn cmp(&self, other: &Self) -> Ordering {
        sort_key(self).cmp(&sort_key(other))
    }
}

impl PartialOrd for RouteTarget {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Iterates over the entries of a set that are not subscriptions.
pub(super) fn other_entries(set: &SortedSet<RouteTarget>) -> impl Iterator<Item = &RouteTarget> {
    set.iter_from(|target| subscriber_of(target).is_some())
}

/// Iterates over the subscriptions of one subscriber in a set.
pub(super) fn entries_of(
    set: &SortedSet<RouteTarget>,
    subscriber: Subscriber,
) -> impl Iterator<Item = &RouteTarget> {
    set.iter_from(move |target| subscriber_of(target).is_some_and(|own| own < subscriber))
        .take_while(move |target| subscriber_of(target) == Some(subscriber))
}

/// The subscriptions that matched when the route was computed. They are not authorized yet.
#[derive(Debug)]
pub(crate) struct LargeRoute {
    pub(super) sets: Vec<SortedSet<RouteTarget>>,
    /// The number of subscriptions.
    pub(crate) len: usize,
    pub(crate) slice_size: SliceSize,
}

impl LargeRoute {
    /// Returns the work of looking up one subscriber, in binary searches.
    pub(crate) fn search_cost(&self) -> usize {
        self.sets.len()
    }

    pub(crate) fn contains(&self, subscriber: Subscriber) -> bool {
        self.sets.iter().any(|set| entries_of(set, subscriber).next().is_some())
    }

    /// Returns the route to one subscriber.
    pub(crate) fn route_to(&self, subscriber: Subscriber) -> Route {
        let mut builder = RouteBuilder::default();
        for target in self.sets.iter().flat_map(|set| entries_of(set, subscriber)) {
            builder.add_subscription(target);
        }
        builder.take_subscribers()
    }

    /// Returns the route to the subscribers that follow `after`, with about `size` subscriptions.
    /// Also returns the last of them if more follow.
    pub(crate) fn slice(
        &self,
        after: Option<Subscriber>,
        size: usize,
    ) -> (Route, Option<Subscriber>) {
        let is_in_earlier_slice = move |target: &_| {
            subscriber_of(target).is_some_and(|subscriber| Some(subscriber) <= after)
        };
        let mut sets: Vec<_> =
            self.sets.iter().map(|set| set.iter_from(is_in_earlier_slice)).collect();

        // The sets are merged with a heap that has the next subscription of each, lowest first.
        let mut next_head = |set: usize| {
            let target = sets[set].next()?;
            Some(Reverse((subscriber_of(target)?, set, target)))
        };
        let mut heads: BinaryHeap<_> = (0..self.sets.len()).filter_map(&mut next_head).collect();

        let mut builder = RouteBuilder::default();
        let mut count = 0;
        let mut last = None;
        while let Some(Reverse((subscriber, set, target))) = heads.pop() {
            // End a full slice only between two subscribers, because the subscriptions of one
            // subscriber share a delivery.
            if count >= size.max(1) && last != Some(subscriber) {
                return (builder.take_subscribers(), last);
            }
            builder.add_subscription(target);
            count += 1;
            last = Some(subscriber);
            if let Some(head) = next_head(set) {
                heads.push(head);
            }
        }
        (builder.take_subscribers(), None)
    }
}
