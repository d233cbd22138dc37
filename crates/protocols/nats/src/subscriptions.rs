//! The subscriptions of a client: sids, broker subscription IDs and auto-unsubscribe counts.

use std::hash::BuildHasher;

use bytes::Bytes;
use foldhash::fast::RandomState;
use hashbrown::HashMap;
use model::filter::{Filter, WildcardScope};
use model::index::FilterIndex;
use model::subject::Subject;

/// The subscriptions of one connection.
///
/// IDs are never reused, so a delivery that was in flight when its subscription ended is dropped.
/// Each subscription has two IDs: an even one for its subject, and the next odd one for the private
/// exchange, which a leading wildcard also matches.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct Subscriptions {
    by_number: HashMap<u32, Subscription, RandomState>,
    by_sid: HashMap<Bytes, u32, RandomState>,
    /// The subscriptions without a queue group, indexed by filter.
    #[default(FilterIndex::seeded(RandomState::default().hash_one(0)))]
    by_filter: FilterIndex<u32>,
    next: u32,
    /// The total length of the sids.
    sid_bytes: usize,
    /// A subscription has named a subject below `$JS`.
    #[cfg(feature = "jetstream")]
    observes_jetstream: bool,
}

/// One subscription.
#[derive(Debug)]
pub(crate) struct Subscription {
    sid: Bytes,
    /// The filter across both exchanges.
    filter: Filter,
    /// Whether the subscription has a queue group.
    grouped: bool,
    /// Whether the second ID is subscribed on the private exchange.
    both: bool,
    /// The number of messages delivered since the subscription started.
    delivered: u64,
    /// The auto-unsubscribe count, or 0 for none.
    max: u64,
}

/// The exchanges on which a subscription receives messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exchanges {
    /// Only the exchange of its subject.
    One,
    /// The shared and the private exchange.
    Both,
}

/// The broker subscription IDs of one NATS subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SubscriptionIds {
    base: u32,
    both: bool,
}

impl Subscription {
    /// Returns the client's subscription ID.
    pub(crate) fn sid(&self) -> &[u8] {
        &self.sid
    }

    /// Returns the subject that the client subscribed to.
    pub(crate) fn subject(&self) -> Bytes {
        self.filter.to_nats().unwrap_or_default()
    }

    /// Counts a delivered message. Returns `true` if the auto-unsubscribe count is reached.
    pub(crate) fn count(&mut self) -> bool {
        self.delivered += 1;
        self.max != 0 && self.delivered >= self.max
    }
}

impl SubscriptionIds {
    /// Iterates over the IDs that are in use.
    pub(crate) fn iter(self) -> impl Iterator<Item = u32> {
        std::iter::once(self.base).chain(self.both.then_some(self.base + 1))
    }

    /// Returns the primary ID.
    pub(crate) fn first(self) -> u32 {
        self.base
    }

    /// Returns the additional ID for the private exchange, if there is one.
    pub(crate) fn second(self) -> Option<u32> {
        self.both.then_some(self.base + 1)
    }
}

impl Subscriptions {
    pub(crate) fn len(&self) -> usize {
        self.by_sid.len()
    }

    /// Returns the approximate memory use in bytes, without the text of the filters, which the
    /// broker accounts for.
    pub(crate) fn memory(&self) -> usize {
        let tables = self.by_number.allocation_size() + self.by_sid.allocation_size();
        tables + self.sid_bytes + self.by_filter.memory()
    }

    /// Adds a subscription. Returns `None` if the sid is in use, which nats-server ignores, or if
    /// the connection has exhausted its two billion IDs.
    pub(crate) fn add(
        &mut self,
        sid: &Bytes,
        filter: Filter,
        grouped: bool,
        exchanges: Exchanges,
    ) -> Option<SubscriptionIds> {
        if self.by_sid.contains_key(sid) {
            return None;
        }

        // Reserve two IDs. The second is for the private exchange, if the filter matches
        // subjects of both exchanges.
        let base = self.next;
        self.next = base.checked_add(2)?;
        // Copy the sid, which would otherwise keep the whole read buffer alive.
        let sid = Bytes::copy_from_slice(sid);
        self.by_sid.insert(sid.clone(), base);

        let both = exchanges == Exchanges::Both;
        let filter = if both { filter.with_scope(WildcardScope::All) } else { filter };
        #[cfg(feature = "jetstream")]
        if filter.tokens().next() == Some(model::filter::FilterToken::Literal(b"$JS")) {
            self.observes_jetstream = true;
        }
        if !grouped {
            self.by_filter.insert(&filter, base);
        }

        let subscription = Subscription { sid, filter, grouped, both, delivered: 0, max: 0 };
        self.sid_bytes += subscription.sid.len();
        self.by_number.insert(base, subscription);
        Some(SubscriptionIds { base, both })
    }

    /// Handles UNSUB: ends the subscription now, or after a total of `max` messages.
    ///
    /// Returns the IDs to unsubscribe if it ends now. The sid can then be reused, but messages that
    /// were already routed are delivered until [`Subscriptions::remove`] is called.
    pub(crate) fn end(&mut self, sid: &Bytes, max: u64) -> Option<SubscriptionIds> {
        let base = *self.by_sid.get(sid)?;
        let subscription = self.by_number.get_mut(&base)?;
        if max > subscription.delivered {
            subscription.max = max;
            return None;
        }
        let both = subscription.both;
        self.by_sid.remove(sid);
        Some(SubscriptionIds { base, both })
    }

    /// Returns the IDs of a queue group member that has an auto-unsubscribe count, and the number
    /// of messages that it can still get.
    pub(crate) fn group_limit(&self, sid: &Bytes) -> Option<(SubscriptionIds, u64)> {
        let base = *self.by_sid.get(sid)?;
        let member = self.by_number.get(&base).filter(|member| member.grouped)?;
        let remaining = member.max.checked_sub(member.delivered).filter(|left| *left > 0)?;
        Some((SubscriptionIds { base, both: member.both }, remaining))
    }

    /// Removes the subscription with this ID.
    pub(crate) fn remove(&mut self, number: u32) -> Option<SubscriptionIds> {
        let base = number & !1;
        let subscription = self.by_number.remove(&base)?;
        self.sid_bytes -= subscription.sid.len();
        if self.by_sid.get(&subscription.sid) == Some(&base) {
            self.by_sid.remove(&subscription.sid);
        }
        self.by_filter.remove(&subscription.filter, &base);
        Some(SubscriptionIds { base, both: subscription.both })
    }

    /// Removes all subscriptions and returns their IDs in creation order.
    pub(crate) fn clear(&mut self) -> Vec<SubscriptionIds> {
        let old = std::mem::take(self);
        self.next = old.next;
        let numbers = |(base, old): (u32, Subscription)| SubscriptionIds { base, both: old.both };
        let mut all: Vec<SubscriptionIds> = old.by_number.into_iter().map(numbers).collect();
        all.sort_unstable_by_key(|numbers| numbers.base);
        all
    }

    /// Returns the subscription with this ID, or `None` if it has ended.
    #[inline(always)]
    pub(crate) fn get_mut(&mut self, number: u32) -> Option<&mut Subscription> {
        self.by_number.get_mut(&(number & !1))
    }

    /// Returns the IDs of the subscriptions without a queue group that match `subject`.
    #[cfg(feature = "jetstream")]
    pub(crate) fn matching(&self, subject: &Subject) -> Vec<u32> {
        let mut numbers = Vec::new();
        // Most requesters have only an inbox or two, for which the index is slower than a comparison.
        if self.by_number.capacity() < 4 {
            for (number, subscription) in &self.by_number {
                if !subscription.grouped && subscription.filter.matches(subject) {
                    numbers.push(*number);
                }
            }
            numbers.sort_unstable();
        } else {
            self.by_filter.matches(subject, |number| numbers.push(*number));
        }
        numbers
    }

    /// Returns `true` if a subscription has ever named a subject below `$JS`.
    #[cfg(feature = "jetstream")]
    pub(crate) fn observes_jetstream(&self) -> bool {
        self.observes_jetstream
    }

    /// Returns the sid of the oldest subscription without a queue group that matches `reply`.
    pub(crate) fn for_reply(&self, reply: &Subject) -> Option<Bytes> {
        let mut oldest: Option<u32> = None;
        self.by_filter.matches(reply, |number| {
            oldest = Some(oldest.map_or(*number, |oldest| oldest.min(*number)));
        });
        Some(self.by_number.get(&oldest?)?.sid.clone())
    }
}
