//! Exclusive subscriptions: a filter can have only one exclusive subscriber at a time. Ordinary
//! subscriptions to the same filter are not affected.

use broker_api::ConnId;
use hashbrown::HashMap;
use model::budget::slot_bytes;
use model::filter::Filter;
use model::record::Exchange;

use crate::context::ids::SessionId;

/// Minimum memory in bytes at which stale entries are swept.
const SWEEP_AT: usize = 64 * 1024;

/// The owner of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscriptionOwner {
    Connection(ConnId),
    Session(SessionId),
}

/// Identifies a subscription by its owner and number.
pub(crate) type SubscriptionKey = (SubscriptionOwner, u32);

/// The exclusive subscription of each filter. Entries can be stale and are validated on use.
#[derive(Debug, Default)]
pub(crate) struct ExclusiveFilters {
    owners: HashMap<(Exchange, Filter), SubscriptionKey>,
    /// The estimated memory of the entries in bytes.
    memory: usize,
    /// The memory after the last sweep.
    swept: usize,
}

impl ExclusiveFilters {
    /// Registers an exclusive durable subscription at startup.
    pub(crate) fn restore(
        &mut self,
        exchange: &Exchange,
        filter: &Filter,
        subscription: SubscriptionKey,
    ) {
        self.insert((exchange.clone(), filter.clone()), subscription);
    }

    /// Estimates the memory of the entries in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    /// Removes the entries whose subscriptions have ended.
    pub(crate) fn sweep(
        &mut self,
        is_subscribed: impl Fn(&(Exchange, Filter), SubscriptionKey) -> bool,
    ) {
        self.owners.retain(|key, owner| is_subscribed(key, *owner));
        self.memory = self.owners.keys().map(|(_, filter)| entry_memory(filter)).sum();
        self.swept = self.memory;
    }

    fn insert(&mut self, key: (Exchange, Filter), subscription: SubscriptionKey) {
        let bytes = entry_memory(&key.1);
        if self.owners.insert(key, subscription).is_none() {
            self.memory += bytes;
        }
    }

    /// Reserves a filter for a subscription. Returns `false` if another subscription has it.
    ///
    /// `is_subscribed` tells whether the subscription of an existing entry still exists.
    pub(crate) fn reserve(
        &mut self,
        exchange: &Exchange,
        filter: &Filter,
        subscription: SubscriptionKey,
        is_subscribed: impl Fn(&(Exchange, Filter), SubscriptionKey) -> bool,
    ) -> bool {
        let key = (exchange.clone(), filter.clone());
        let present = self.owners.get(&key).copied();
        if present.is_some_and(|present| present != subscription && is_subscribed(&key, present)) {
            return false;
        }

        // Sweeping only after the table has doubled keeps the average cost constant.
        if self.memory >= SWEEP_AT.max(2 * self.swept) {
            self.sweep(is_subscribed);
        }
        self.insert(key, subscription);
        true
    }
}

fn entry_memory(filter: &Filter) -> usize {
    slot_bytes::<((Exchange, Filter), SubscriptionKey)>() + filter.memory()
}
