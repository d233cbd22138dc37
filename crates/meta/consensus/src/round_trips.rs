//! Summarizes the round trips from one voter to the others.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::transport::NodeId;

/// The rounds for which slow commits count. With little traffic, not every round loses a packet.
const COMMIT_ROUNDS: usize = 8;

/// The round trips to one voter in one round.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RoundTrips {
    /// In square microseconds.
    sum_of_squares: u128,
    count: u128,
}

impl RoundTrips {
    pub(crate) fn record(&mut self, duration: Duration) {
        self.sum_of_squares += duration.as_micros().pow(2);
        self.count += 1;
    }

    /// Returns the root mean square, or zero if there was no round trip.
    ///
    /// Packet loss delays a few round trips by a retransmission timeout. The median misses those,
    /// and the mean cannot tell them from the frequent short delays of a busy machine.
    pub(crate) fn root_mean_square(self) -> Duration {
        let mean_square = self.sum_of_squares.checked_div(self.count).unwrap_or(0);
        Duration::from_micros(mean_square.isqrt() as u64)
    }
}

/// Returns the time in which a quorum of `voter_count` voters answers one of them, given the times
/// of the others. Returns `None` if too few have a time.
pub(crate) fn quorum_time(
    others: impl Iterator<Item = Duration>,
    voter_count: usize,
) -> Option<Duration> {
    // The voter is part of its own quorum, and needs no round trip.
    let mut times: Vec<_> = others.chain([Duration::ZERO]).collect();
    times.sort_unstable();
    times.get(voter_count / 2).copied()
}

/// The times in which the followers have acknowledged the entries of this leader.
#[derive(Debug, Default)]
pub(crate) struct CommitTimes {
    current: BTreeMap<NodeId, RoundTrips>,
    /// The completed rounds, the latest one first.
    completed: VecDeque<BTreeMap<NodeId, RoundTrips>>,
}

impl CommitTimes {
    pub(crate) fn record(&mut self, follower: NodeId, duration: Duration) {
        self.current.entry(follower).or_default().record(duration);
    }

    /// Starts the next round. For each follower that has acknowledged entries in the last one, it
    /// returns the time of its worst recent round.
    pub(crate) fn end_round(&mut self) -> BTreeMap<NodeId, Duration> {
        let followers: Vec<_> = self.current.keys().copied().collect();
        self.completed.push_front(std::mem::take(&mut self.current));
        self.completed.truncate(COMMIT_ROUNDS);

        let worst_round = |follower: NodeId| {
            let rounds = self.completed.iter().filter_map(|round| round.get(&follower));
            Some((follower, rounds.map(|round| round.root_mean_square()).max()?))
        };
        followers.into_iter().filter_map(worst_round).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the summary in milliseconds of 30 round trips, of which those not delayed take 1 ms.
    fn summary_ms(delayed: usize, delay_ms: u64) -> u128 {
        let mut round_trips = RoundTrips::default();
        for index in 0..30 {
            round_trips.record(Duration::from_millis(if index < delayed { delay_ms } else { 1 }));
        }
        round_trips.root_mean_square().as_millis()
    }

    #[test]
    fn one_retransmission_weighs_more_than_several_short_delays_of_the_same_sum() {
        assert_eq!([summary_ms(1, 200), summary_ms(5, 40), summary_ms(30, 50)], [36, 16, 50]);
    }

    #[test]
    fn quorum_waits_only_for_the_fastest_majority() {
        let quorum_ms = |others_ms: &[u64], voter_count| {
            let others = others_ms.iter().copied().map(Duration::from_millis);
            quorum_time(others, voter_count).map(|time| time.as_millis())
        };
        assert_eq!(quorum_ms(&[200, 1], 3), Some(1));
        assert_eq!(quorum_ms(&[200, 1, 90, 2], 5), Some(2));
        assert_eq!(quorum_ms(&[1], 5), None);
    }

    #[test]
    fn slow_commit_counts_for_some_rounds_with_traffic() {
        let mut times = CommitTimes::default();
        let mut round_ms = |commit_ms: Option<u64>| {
            if let Some(commit_ms) = commit_ms {
                times.record(2, Duration::from_millis(commit_ms));
            }
            times.end_round().get(&2).map(Duration::as_millis)
        };

        assert_eq!(round_ms(Some(200)), Some(200));
        assert_eq!(round_ms(None), None);
        for _ in 2..COMMIT_ROUNDS {
            assert_eq!(round_ms(Some(1)), Some(200));
        }
        assert_eq!(round_ms(Some(1)), Some(1));
    }
}
