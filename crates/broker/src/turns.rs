//! Whose turn it is: the one place that live groups ([`crate::publish`]) and queues ([`crate::queues`])
//! ask which member gets a message.

use std::num::NonZeroU32;

use protocol::{ConnId, Message};

use crate::home::{connection_hash, hash};

/// What a member is chosen by: members are taken in turn where messages have none.
pub(crate) type BalanceKey = NonZeroU32;

/// Whose turn it is in a shared subscription. Members that can take nothing at present are passed over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BalanceStrategy {
    /// One after the other.
    #[default]
    RoundRobin,
    /// Anyone.
    Random,
    /// The one that has been there longest.
    Sticky,
    /// The same one for all messages of a publisher.
    HashClient,
    /// The same one for all messages of a subject.
    HashTopic,
    /// The one with the fewest messages that it has not settled.
    LeastInflight,
}

impl BalanceStrategy {
    /// All, with the names by which they are configured.
    pub const ALL: [(&str, Self); 6] = [
        ("round_robin", Self::RoundRobin),
        ("random", Self::Random),
        ("sticky", Self::Sticky),
        ("hash_client", Self::HashClient),
        ("hash_topic", Self::HashTopic),
        ("least_inflight", Self::LeastInflight),
    ];

    /// What a member is chosen by for a message, unless that is about the members. `client` knows the
    /// hash of what the client of a connection calls itself.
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
        #[expect(clippy::cast_possible_truncation, reason = "both halves are in it")]
        Some(BalanceKey::new((hash ^ (hash >> 32)) as u32).unwrap_or(BalanceKey::MIN))
    }

    /// Which of `count` members, in the order in which they came, gets a message with this key. `turn`
    /// is raised by the caller each time. `load` says how much a member has in flight; `None`: it takes no more.
    pub(crate) fn choose(
        self,
        count: usize,
        (round_robin, key): (usize, Option<BalanceKey>),
        load: impl Fn(usize) -> Option<u32>,
    ) -> Option<usize> {
        let first = match key {
            _ if self == Self::Sticky => 0,
            Some(key) => key.get() as usize,
            None => round_robin,
        };
        let from_first = (0..count).map(|at| (first % count + at) % count);
        let mut available = from_first.filter_map(|at| Some((load(at)?, at)));
        let chosen = if self == Self::LeastInflight {
            available.min_by_key(|(load, _)| *load)
        } else {
            available.next()
        };
        chosen.map(|(_, at)| at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Who gets four messages with these keys, when the loads are these.
    fn chosen(
        strategy: BalanceStrategy,
        keys: [u32; 4],
        loads: &[Option<u32>],
    ) -> [Option<usize>; 4] {
        let mut round_robin = 0;
        keys.map(|key| {
            round_robin += 1;
            strategy.choose(loads.len(), (round_robin, BalanceKey::new(key)), |at| loads[at])
        })
    }

    #[test]
    fn each_strategy_chooses_among_those_who_can_take_a_message() {
        let (free, busy) = (Some(0), None);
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
