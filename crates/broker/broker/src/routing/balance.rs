//! Load-balancing strategies. Non-durable groups and queues both use them to choose the member that
//! receives a message.

use std::num::NonZeroU32;

use broker_api::{ConnId, Message};

use super::target::{connection_hash, hash};

/// A hash of a message that selects a member. Messages without one are distributed round-robin.
pub(crate) type BalanceKey = NonZeroU32;

/// The load-balancing strategy of shared subscriptions. Members without capacity are skipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BalanceStrategy {
    /// Each member in order.
    #[default]
    RoundRobin,
    /// A random member.
    Random,
    /// The member that joined first.
    Sticky,
    /// The same member for all messages of a publisher.
    HashClient,
    /// The same member for all messages of a subject.
    HashTopic,
    /// The member with the fewest unacknowledged messages.
    LeastInflight,
}

impl BalanceStrategy {
    /// All strategies with their configuration names.
    pub const ALL: [(&str, Self); 6] = [
        ("round_robin", Self::RoundRobin),
        ("random", Self::Random),
        ("sticky", Self::Sticky),
        ("hash_client", Self::HashClient),
        ("hash_topic", Self::HashTopic),
        ("least_inflight", Self::LeastInflight),
    ];

    /// Returns the balancing key of a message, or `None` if the strategy does not use one. `client`
    /// returns the hash of a connection's client id.
    pub(crate) fn key(
        self,
        random: u64,
        message: &Message,
        client: impl FnOnce(ConnId) -> Option<u64>,
    ) -> Option<BalanceKey> {
        let hash = match self {
            Self::Random => random,
            Self::HashTopic => hash(message.subject()?.as_bytes()),
            Self::HashClient => {
                let conn = message.publisher?;
                client(conn).unwrap_or_else(|| connection_hash(conn))
            }
            Self::RoundRobin | Self::Sticky | Self::LeastInflight => return None,
        };
        #[expect(
            clippy::cast_possible_truncation,
            reason = "both halves of the hash are folded in"
        )]
        Some(BalanceKey::new((hash ^ (hash >> 32)) as u32).unwrap_or(BalanceKey::MIN))
    }

    /// Chooses one of `count` members, which are in join order. The caller advances the round-robin
    /// index for each message. `load` returns a member's unacknowledged count, or `None` if it has
    /// no capacity.
    pub(crate) fn choose(
        self,
        count: usize,
        round_robin: usize,
        key: Option<BalanceKey>,
        load: impl Fn(usize) -> Option<u32>,
    ) -> Option<usize> {
        let first = match key {
            _ if self == Self::Sticky => 0,
            Some(key) => key.get() as usize,
            None => round_robin,
        };

        let from_first = (0..count).map(|step| (first % count + step) % count);
        let mut available = from_first.filter_map(|index| Some((load(index)?, index)));
        let chosen = if self == Self::LeastInflight {
            available.min_by_key(|(load, _)| *load)
        } else {
            available.next()
        };
        chosen.map(|(_, index)| index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the members chosen for four messages with the given keys and member loads.
    fn chosen(
        strategy: BalanceStrategy,
        keys: [u32; 4],
        loads: &[Option<u32>],
    ) -> [Option<usize>; 4] {
        let mut round_robin = 0;
        keys.map(|key| {
            round_robin += 1;
            strategy.choose(loads.len(), round_robin, BalanceKey::new(key), |at| loads[at])
        })
    }

    #[test]
    fn every_strategy_skips_members_without_capacity() {
        let free = Some(0);
        let busy = None;
        let none = [0; 4];
        let some = |all: [usize; 4]| all.map(Some);
        assert_eq!(chosen(BalanceStrategy::RoundRobin, none, &[free; 3]), some([1, 2, 0, 1]));
        assert_eq!(
            chosen(BalanceStrategy::RoundRobin, none, &[free, busy, free]),
            some([2, 2, 0, 2])
        );
        assert_eq!(chosen(BalanceStrategy::Sticky, none, &[free; 3]), some([0; 4]));
        assert_eq!(chosen(BalanceStrategy::Sticky, none, &[busy, free, free]), some([1; 4]));
        let loads = [Some(3), Some(1), busy, Some(1)];
        assert_eq!(chosen(BalanceStrategy::LeastInflight, none, &loads), some([1, 3, 3, 1]));
        let keys = [7, 8, 7, 8];
        for strategy in
            [BalanceStrategy::Random, BalanceStrategy::HashClient, BalanceStrategy::HashTopic]
        {
            assert_eq!(chosen(strategy, keys, &[free; 3]), some([1, 2, 1, 2]));
            assert_eq!(chosen(strategy, keys, &[free, busy, free]), some([2; 4]));
        }
        for (_, strategy) in BalanceStrategy::ALL {
            assert_eq!(chosen(strategy, keys, &[busy; 3]), [None; 4], "{strategy:?}");
            assert_eq!(chosen(strategy, keys, &[]), [None; 4], "{strategy:?}");
        }
    }
}
