//! Filters that one subscriber has alone, until its subscription ends. Who else subscribes without
//! asking for that is not concerned.

use hashbrown::HashMap;
use model::filter::Filter;
use model::record::Space;
use protocol::ConnId;

use crate::state::Core;

/// Entries among which those that hold nothing any more are looked for at once.
const SWEEP_AT: usize = 1_000;

/// Whose a subscription is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    Connection(ConnId),
    Session(u64),
}

/// A subscription: whose, and its number there.
type Held = (Holder, u32);

/// Who has which filter. An entry may be stale: whether its subscription stands is looked up.
#[derive(Debug, Default)]
pub(crate) struct Exclusive {
    holders: HashMap<(Space, Filter), Held>,
    /// The number of entries at the last sweep.
    swept: usize,
}

impl Exclusive {
    /// At the start: a durable subscription has this filter.
    pub(crate) fn restore(&mut self, space: &Space, filter: &Filter, by: Held) {
        self.holders.insert((space.clone(), filter.clone()), by);
    }
}

impl Core {
    /// Gives a filter to a subscription; `false`: another one has it.
    pub(crate) fn reserve(&mut self, space: &Space, filter: &Filter, by: Held) -> bool {
        let key = (space.clone(), filter.clone());
        let present = self.exclusive.holders.get(&key).copied();
        if present.is_some_and(|present| present != by && self.stands(&key, present)) {
            return false;
        }
        if self.exclusive.holders.len() >= SWEEP_AT.max(2 * self.exclusive.swept) {
            let mut holders = std::mem::take(&mut self.exclusive.holders);
            holders.retain(|key, held| self.stands(key, *held));
            self.exclusive = Exclusive { swept: holders.len(), holders };
        }
        self.exclusive.holders.insert(key, by);
        true
    }

    /// Whether a holder still has this subscription. The numbers of a session are given again by its next owner.
    fn stands(&self, (space, filter): &(Space, Filter), (holder, number): Held) -> bool {
        match holder {
            Holder::Connection(conn) => {
                self.conns.get(conn).is_some_and(|conn| conn.has_subscription(number))
            }
            Holder::Session(id) => {
                let found =
                    self.sessions.get(id).and_then(|session| session.subscriptions.get(&number));
                found.is_some_and(|s| s.exclusive && s.space == *space && s.filter == *filter)
            }
        }
    }
}
