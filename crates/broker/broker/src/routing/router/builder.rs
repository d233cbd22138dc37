//! Turns the index entries that match a subject into a [`Route`].
//!
//! A slice is the group of subscribers that get a message in one step. A large route keeps sorted
//! sets of its subscriptions, and lists them one slice at a time.

use std::mem::take;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use broker_api::ConnId;
use bytes::Bytes;
use hashbrown::HashMap;
use model::sorted_set::SortedSet;

use super::{GroupMember, GroupTarget, LiveMode, LiveTarget, Route, RouteTarget, matched};
use crate::context::ids::SessionId;
use crate::context::random::next_random;
use crate::routing::exchange_rules::FollowedBindings;
use crate::routing::groups::{group_name, is_deleted_when_unused};
use crate::routing::large::{LargeRoute, SliceSize, subscriber_of};
use crate::routing::round_robin::RoundRobinCounters;

/// A matching non-durable subscription. The order keeps those of one connection together.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LiveMatch {
    conn: ConnId,
    number: u32,
    no_local: bool,
    mode: LiveMode,
}

/// The matching entries that have been collected so far.
#[derive(Default)]
pub(in crate::routing) struct RouteBuilder {
    /// The sets of the filters with many entries, and the number of subscriptions in them.
    pub(super) sets: Vec<SortedSet<RouteTarget>>,
    pub(super) set_subscriptions: usize,
    live: Vec<LiveMatch>,
    pub(super) members: HashMap<Bytes, Vec<GroupMember>>,
    sessions: Vec<(SessionId, u32)>,
    pub(super) bindings: FollowedBindings,
}

impl RouteBuilder {
    /// Adds an entry if it is a subscription outside a group.
    pub(in crate::routing) fn add_subscription(&mut self, target: &RouteTarget) {
        if let RouteTarget::Live { conn, number, no_local, mode } = *target {
            self.live.push(LiveMatch { conn, number, no_local, mode });
        } else if let RouteTarget::Durable { session, number } = *target {
            self.sessions.push((session, number));
        }
    }

    /// Returns the route to the subscriptions that were added, with one target per subscriber.
    pub(in crate::routing) fn take_subscribers(&mut self) -> Route {
        let mut live = take(&mut self.live);
        live.sort_unstable();
        let live = live.chunk_by(|a, b| a.conn == b.conn).map(live_target).collect();

        let mut durable = take(&mut self.sessions);
        durable.sort_unstable();
        let mut sessions = Vec::new();
        for subscriptions in durable.chunk_by(|(a, _), (b, _)| a == b) {
            let (session, _) = subscriptions[0];
            let numbers = subscriptions.iter().map(|(_, number)| *number);
            sessions.push((session, matched(numbers).expect("a chunk is not empty")));
        }
        Route { live, sessions, ..Route::default() }
    }

    /// Returns the route to all subscriptions, which is large if they fill more than two slices.
    fn take_all_subscribers(&mut self, slice_size: SliceSize) -> Route {
        let len = self.set_subscriptions + self.live.len() + self.sessions.len();
        let mut sets = take(&mut self.sets);
        if len <= 2 * slice_size.0 {
            for set in &sets {
                // Subscriptions sort before all other entries.
                for target in set.iter().take_while(|target| subscriber_of(target).is_some()) {
                    self.add_subscription(target);
                }
            }
            return self.take_subscribers();
        }

        // A large route consists of sets, so the single subscriptions form one more.
        let live = self.live.drain(..).map(|LiveMatch { conn, number, no_local, mode }| {
            RouteTarget::Live { conn, number, no_local, mode }
        });
        let durable = self
            .sessions
            .drain(..)
            .map(|(session, number)| RouteTarget::Durable { session, number });
        sets.push(live.chain(durable).collect());
        Route { large: Some(Box::new(LargeRoute { sets, len, slice_size })), ..Route::default() }
    }

    pub(super) fn into_route(
        mut self,
        counters: &RoundRobinCounters,
        random: &AtomicU64,
        slice_size: SliceSize,
    ) -> Route {
        let subscribers = self.take_all_subscribers(slice_size);

        // A queue gets a message once, however many of its bindings match.
        let FollowedBindings { mut queues, conditional, .. } = self.bindings;
        queues.sort_unstable();
        queues.dedup();

        let groups = self
            .members
            .into_iter()
            .map(|(key, members)| group_target(&key, members, counters, random))
            .collect();
        Route { groups, queues, conditional, ..subscribers }
    }
}

/// Merges the matching subscriptions of one connection. There must be at least one.
#[inline]
fn live_target(subscriptions: &[LiveMatch]) -> LiveTarget {
    let numbers = subscriptions.iter().map(|live| live.number);
    let without_no_local = subscriptions.iter().filter(|live| !live.no_local);
    LiveTarget {
        conn: subscriptions[0].conn,
        own: matched(without_no_local.map(|live| live.number)),
        mode: LiveMode {
            manual_ack: subscriptions.iter().any(|live| live.mode.manual_ack),
            follows_session: subscriptions.iter().any(|live| live.mode.follows_session),
        },
        matched: matched(numbers).expect("a chunk is not empty"),
    }
}

/// Creates the target of a group, in which the local members precede those behind links.
fn group_target(
    key: &Bytes,
    mut members: Vec<GroupMember>,
    counters: &RoundRobinCounters,
    random: &AtomicU64,
) -> GroupTarget {
    members.sort_unstable_by_key(|member| (member.remote_weight > 0, *member));
    // Many routes carry only one message, so a fixed start would always choose the same member.
    let random_start = (next_random(&mut random.fetch_add(1, Ordering::Relaxed)) >> 48) as u16;
    GroupTarget {
        is_share: is_deleted_when_unused(key),
        name: group_name(key),
        members,
        shared_counter: counters.get(key),
        own_counter: AtomicUsize::new(usize::from(random_start)),
    }
}
