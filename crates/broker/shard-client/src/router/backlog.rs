//! The requests of a connection that wait so that they do not overtake earlier ones.
//!
//! ```text
//!  front   returned by a host | returned by the home | never sent   back
//! ```
//!
//! A connection has at most one [`Hold`]. While that lasts, it sends nothing from its backlog, and
//! every new or returned request joins the backlog at the end of its part.
//!
//! A write that a host returns for another host is older than those that the home returns, because it
//! had passed the home before them. One that it returns for the home is not, but passes the home again.

use std::collections::VecDeque;
use std::time::Instant;

use broker_api::ShardId;

use super::request::{HOPS_MAX, Origin, OutgoingRequest};
use super::session::AwaitedStage;

/// The event for which a backlog waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hold {
    /// The login, which names the tenant and so the home.
    Login,
    /// The reply to a barrier on the home, which can still return earlier requests or needs them
    /// first.
    HomeBarrier,
    /// The replies to this number of barriers, on the shards that a partition may have left.
    MoveBarriers(usize),
    /// This time, until which the shards may come to agree on the place of a partition.
    Delay(Instant),
    /// The receivers of a new direct route.
    Route,
    /// The arrival of a session's earlier messages, on their way between the home and a partition.
    Relay(AwaitedStage),
    /// Nothing, because the connection is being removed and its backlog is sent at once.
    Removal,
}

/// A request in a backlog.
#[derive(Debug)]
pub(super) struct HeldRequest {
    pub(super) outgoing: OutgoingRequest,
    /// The shard that must get the request, or `None` if it has yet to be routed.
    pub(super) shard: Option<ShardId>,
    pub(super) not_before: Option<Instant>,
}

impl HeldRequest {
    /// Wraps a request that is routed when its turn comes.
    pub(super) fn unrouted(outgoing: OutgoingRequest) -> Self {
        Self { outgoing, shard: None, not_before: None }
    }
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all entries are requests")]
pub(super) enum Entry {
    Request(HeldRequest),
    /// The home has announced a move. The requests that it returns after that could overtake those
    /// that the partition's former shard has yet to return (ADR 148).
    Move,
}

impl Entry {
    fn origin(&self) -> Origin {
        match self {
            Self::Request(held) => held.outgoing.origin,
            Self::Move => Origin::Home,
        }
    }
}

/// The held requests of one connection, in the order in which they are sent.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    hold: Option<Hold>,
    entries: VecDeque<Entry>,
}

impl Backlog {
    #[inline]
    pub(super) fn hold(&self) -> Option<Hold> {
        self.hold
    }

    /// Returns `true` if a request need not join the backlog.
    #[inline]
    pub(super) fn is_clear(&self) -> bool {
        self.hold.is_none() && self.entries.is_empty()
    }

    /// Returns `true` if requests that a shard has returned wait here, or can still arrive after a
    /// move.
    pub(super) fn awaits_returned(&self) -> bool {
        matches!(self.hold, Some(Hold::MoveBarriers(_)))
            || self.entries.front().is_some_and(|entry| entry.origin() != Origin::Session)
    }

    pub(super) fn begin_hold(&mut self, hold: Hold) {
        debug_assert!(
            matches!(self.hold, None | Some(Hold::Removal)),
            "nothing is routed during a hold, so no second one begins"
        );
        self.hold = Some(hold);
    }

    /// Replaces the current hold by its next stage, or ends it.
    pub(super) fn set_hold(&mut self, hold: Option<Hold>) {
        self.hold = hold;
    }

    /// Ends the hold if it is this one. Returns `false` otherwise.
    pub(super) fn end_hold(&mut self, hold: Hold) -> bool {
        self.hold.take_if(|current| *current == hold).is_some()
    }

    /// Adds an entry at the end of its part.
    pub(super) fn insert(&mut self, entry: Entry) {
        let origin = entry.origin();
        let position = self.entries.partition_point(|other| other.origin() <= origin);
        self.entries.insert(position, entry);
    }

    /// Adds a request whose turn had come, and that cannot be sent after all.
    pub(super) fn put_back(&mut self, mut held: HeldRequest) {
        // The router's own requests do not come from the front, and must not break the parts.
        if let Some(first) = self.entries.front() {
            held.outgoing.origin = held.outgoing.origin.min(first.origin());
        }
        self.entries.push_front(Entry::Request(held));
    }

    /// Counts a hop for each request that must go to this shard.
    pub(super) fn count_hop(&mut self, shard: ShardId) {
        for entry in &mut self.entries {
            if let Entry::Request(held) = entry
                && held.shard == Some(shard)
            {
                held.outgoing.hops = held.outgoing.hops.saturating_add(1).min(HOPS_MAX);
            }
        }
    }

    /// Takes the first entry, whatever the hold.
    pub(super) fn pop(&mut self) -> Option<Entry> {
        let entry = self.entries.pop_front();
        if self.entries.is_empty() {
            self.entries.shrink_to_fit();
        }
        entry
    }

    /// Drops the requests that `is_dropped` selects, and returns their charged memory in bytes.
    pub(super) fn drop_requests(&mut self, is_dropped: impl Fn(&OutgoingRequest) -> bool) -> usize {
        let mut bytes = 0;
        self.entries.retain(|entry| match entry {
            Entry::Request(held) if is_dropped(&held.outgoing) => {
                bytes += held.outgoing.bytes;
                false
            }
            Entry::Request(_) | Entry::Move => true,
        });
        bytes
    }
}
