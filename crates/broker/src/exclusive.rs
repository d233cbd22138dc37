//! Filters that one subscriber has alone, until its subscription ends. Who else subscribes without
//! asking for that is not concerned.

use hashbrown::HashMap;
use model::filter::Filter;
use model::record::Exchange;
use protocol::ConnId;

use crate::state::BrokerState;

/// Entries among which those that hold nothing any more are looked for at once.
const SWEEP_AT: usize = 1_000;

/// Whose a subscription is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscriptionOwner {
    Connection(ConnId),
    Session(u64),
}

/// A subscription: whose, and its number there.
type SubscriptionKey = (SubscriptionOwner, u32);

/// Who has which filter. An entry may be stale: whether its subscription stands is looked up.
#[derive(Debug, Default)]
pub(crate) struct ExclusiveFilters {
    owners: HashMap<(Exchange, Filter), SubscriptionKey>,
    /// The number of entries at the last sweep.
    swept: usize,
}

impl ExclusiveFilters {
    /// At the start: a durable subscription has this filter.
    pub(crate) fn restore(
        &mut self,
        exchange: &Exchange,
        filter: &Filter,
        subscription: SubscriptionKey,
    ) {
        self.owners.insert((exchange.clone(), filter.clone()), subscription);
    }
}

impl BrokerState {
    /// Gives a filter to a subscription; `false`: another one has it.
    pub(crate) fn reserve_exclusive(
        &mut self,
        exchange: &Exchange,
        filter: &Filter,
        subscription: SubscriptionKey,
    ) -> bool {
        let key = (exchange.clone(), filter.clone());
        let present = self.exclusive.owners.get(&key).copied();
        if present
            .is_some_and(|present| present != subscription && self.is_subscribed(&key, present))
        {
            return false;
        }
        if self.exclusive.owners.len() >= SWEEP_AT.max(2 * self.exclusive.swept) {
            let mut owners = std::mem::take(&mut self.exclusive.owners);
            owners.retain(|key, owner| self.is_subscribed(key, *owner));
            self.exclusive = ExclusiveFilters { swept: owners.len(), owners };
        }
        self.exclusive.owners.insert(key, subscription);
        true
    }

    /// Whether a holder still has this subscription. The numbers of a session are given again by its next owner.
    fn is_subscribed(
        &self,
        (exchange, filter): &(Exchange, Filter),
        (owner, number): SubscriptionKey,
    ) -> bool {
        match owner {
            SubscriptionOwner::Connection(conn) => {
                self.connections.get(conn).is_some_and(|conn| conn.has_subscription(number))
            }
            SubscriptionOwner::Session(id) => {
                let found =
                    self.sessions.get(id).and_then(|session| session.subscriptions.get(&number));
                found.is_some_and(|s| s.exclusive && s.exchange == *exchange && s.filter == *filter)
            }
        }
    }
}
