//! Decides whether a voter is much slower than the others, and which of them should lead instead.
//!
//! The voters are compared with each other and never with a fixed limit, so equally slow ones stay
//! as they are. Time is counted in the rounds of [`crate::latency`], which measures the inputs.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use wire::Wire;

use crate::transport::NodeId;

/// The time between two comparisons.
pub(crate) const ROUND: Duration = Duration::from_secs(2);
/// A smaller difference between two voters is not worth a handover.
const DIFFERENCE_MS_MIN: u64 = 20;
/// A slow voter takes at least this many times as long as the others.
const FACTOR: u64 = 4;
/// A voter becomes slow when it has had this many more bad rounds than good ones.
const DETECTION_ROUNDS: u32 = 8;
/// The rounds in which the clients and their load move to a new leader.
const TAKEOVER_ROUNDS: u32 = 5;
/// The good rounds after which a voter is no longer slow, for the first time and for each
/// repetition. They grow, because a weak node can seem healthy for as long as it does not lead.
const RECOVERY_ROUNDS: [u32; 4] = [15, 60, 240, 960];
/// The repetitions are forgotten after this many rounds without slowness.
const FORGETTING_ROUNDS: u32 = 1_800;
/// If slowness has moved with the leadership this often, its cause is the load, and the leader stays.
const MOVES_MAX: u32 = 2;

/// The two delays that a voter adds to each commit while it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub(crate) struct Latency {
    /// The average time until an append is synced.
    pub(crate) sync_ms: u64,
    /// The time in which enough voters for a quorum answer a request.
    pub(crate) quorum_ms: u64,
}

impl Latency {
    fn total_ms(self) -> u64 {
        self.sync_ms.saturating_add(self.quorum_ms)
    }
}

/// What a voter tells the others about itself.
#[derive(Clone, Copy, Debug, Wire)]
pub(crate) struct LatencyReport {
    latency: Latency,
    is_slow: bool,
    /// How often slowness had moved with the leadership when this voter last became slow.
    moves: u32,
}

/// The reason why a voter should not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Slowness {
    Disk { own_ms: u64, others_ms: u64 },
    Links { own_ms: u64, others_ms: u64 },
    StalledDisk,
}

impl fmt::Display for Slowness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disk { own_ms, others_ms } => {
                write!(f, "its disk took {own_ms} ms for a sync, and the others {others_ms} ms")
            }
            Self::Links { own_ms, others_ms } => {
                write!(f, "its links took {own_ms} ms to a quorum, and the others {others_ms} ms")
            }
            Self::StalledDisk => f.write_str("its disk did not respond"),
        }
    }
}

/// Compares a voter with the median of the others. Of two middle values it takes the higher one,
/// because a quorum without this voter would wait for that one.
fn compare(own: Latency, others: &[Latency]) -> Option<Slowness> {
    let median = |field: fn(&Latency) -> u64| {
        let mut values: Vec<u64> = others.iter().map(field).collect();
        values.sort_unstable();
        values.get(values.len() / 2).copied()
    };
    let is_much_worse = |own_ms: u64, others_ms: u64| {
        own_ms / FACTOR >= others_ms && own_ms - others_ms >= DIFFERENCE_MS_MIN
    };

    let sync_ms = median(|other| other.sync_ms)?;
    let quorum_ms = median(|other| other.quorum_ms)?;
    if is_much_worse(own.sync_ms, sync_ms) {
        Some(Slowness::Disk { own_ms: own.sync_ms, others_ms: sync_ms })
    } else if is_much_worse(own.quorum_ms, quorum_ms) {
        Some(Slowness::Links { own_ms: own.quorum_ms, others_ms: quorum_ms })
    } else {
        None
    }
}

/// The part of a voter in one round.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    Leader,
    FollowerOf(NodeId),
    WithoutLeader,
}

/// One voter's judgment of itself.
#[derive(Debug, Default)]
pub(crate) struct SlownessDetector {
    /// The measurements of the last round.
    own: Option<Latency>,
    others: BTreeMap<NodeId, LatencyReport>,
    /// The excess of bad rounds over good ones, up to [`DETECTION_ROUNDS`].
    score: u32,
    /// `true` from the round in which the score reaches its limit, until it is 0 again.
    is_detected: bool,
    /// It outlasts `is_detected` until the voter has recovered.
    slowness: Option<Slowness>,
    /// The good rounds since `slowness` was last set.
    good_rounds: u32,
    /// How often the voter has recovered recently.
    recoveries: usize,
    rounds_as_leader: u32,
    previous_leader: Option<NodeId>,
    /// See [`LatencyReport::moves`].
    moves: u32,
}

impl SlownessDetector {
    pub(crate) fn slowness(&self) -> Option<Slowness> {
        self.slowness
    }

    /// Returns `None` while the voter has no measurements.
    pub(crate) fn report(&self) -> Option<LatencyReport> {
        let latency = self.own?;
        Some(LatencyReport { latency, is_slow: self.slowness.is_some(), moves: self.moves })
    }

    /// Returns the sync time that another voter has reported in the last round.
    pub(crate) fn sync_time_of(&self, voter: NodeId) -> Option<Duration> {
        self.others.get(&voter).map(|report| Duration::from_millis(report.latency.sync_ms))
    }

    /// Returns the last reports of all voters, including this one.
    fn reports(&self) -> impl Iterator<Item = LatencyReport> {
        self.others.values().copied().chain(self.report())
    }

    pub(crate) fn has_slow_voter(&self) -> bool {
        self.reports().any(|report| report.is_slow)
    }

    /// Returns `true` if a voter has much longer syncs than the others, but is not slow yet.
    pub(crate) fn has_suspected_disk(&self) -> bool {
        self.reports().enumerate().any(|(index, report)| {
            let mut others: Vec<_> = self.reports().map(|other| other.latency).collect();
            others.remove(index);
            let slowness = compare(report.latency, &others);
            !report.is_slow && matches!(slowness, Some(Slowness::Disk { .. }))
        })
    }

    /// Returns `true` if this voter is slow, and its syncs still take at least `limit`.
    pub(crate) fn is_slower_than(&self, limit: Duration) -> bool {
        self.slowness.is_some()
            && self.own.is_some_and(|own| Duration::from_millis(own.sync_ms) >= limit)
    }

    /// Makes the voter slow, and restarts its recovery.
    pub(crate) fn set_slow(&mut self, slowness: Slowness) {
        self.slowness = Some(slowness);
        self.good_rounds = 0;
    }

    /// Takes the measurements of one round. `others` has the voters that have answered.
    pub(crate) fn record_round(
        &mut self,
        role: Role,
        own: Option<Latency>,
        others: BTreeMap<NodeId, LatencyReport>,
    ) {
        match role {
            Role::Leader => self.rounds_as_leader = self.rounds_as_leader.saturating_add(1),
            Role::FollowerOf(leader) => {
                self.rounds_as_leader = 0;
                self.previous_leader = Some(leader);
            }
            Role::WithoutLeader => self.rounds_as_leader = 0,
        }

        let latencies: Vec<_> = others.values().map(|report| report.latency).collect();
        self.own = own;
        self.others = others;
        match own.and_then(|own| compare(own, &latencies)) {
            Some(slowness) => self.record_bad_round(slowness),
            None => self.record_good_round(),
        }
    }

    fn record_bad_round(&mut self, slowness: Slowness) {
        self.score = DETECTION_ROUNDS.min(self.score + 1);
        if self.score == DETECTION_ROUNDS && !self.is_detected {
            self.is_detected = true;
            self.moves = self.recovered_predecessor().map_or(0, |it| it.moves.saturating_add(1));
        }
        if self.is_detected {
            self.set_slow(slowness);
        }
    }

    fn record_good_round(&mut self) {
        self.score = self.score.saturating_sub(1);
        if self.score == 0 {
            self.is_detected = false;
        }

        self.good_rounds = self.good_rounds.saturating_add(1);
        let recovery_rounds = RECOVERY_ROUNDS[self.recoveries.min(RECOVERY_ROUNDS.len() - 1)];
        if self.slowness.is_some() && self.good_rounds >= recovery_rounds {
            self.slowness = None;
            self.recoveries += 1;
        }
        if self.good_rounds >= FORGETTING_ROUNDS {
            self.recoveries = 0;
        }
    }

    /// Returns the report of the previous leader if its slowness has moved to this voter: it was
    /// slow and is fast now, and this voter has been slow since it took over.
    fn recovered_predecessor(&self) -> Option<&LatencyReport> {
        let previous = self.others.get(&self.previous_leader?)?;
        let has_recovered = previous.is_slow && compare(self.own?, &[previous.latency]).is_some();
        let is_new_leader =
            (1..=TAKEOVER_ROUNDS + DETECTION_ROUNDS).contains(&self.rounds_as_leader);
        (has_recovered && is_new_leader).then_some(previous)
    }

    /// Returns the voters that would lead faster, best first, if this leader should hand over.
    pub(crate) fn faster_voters(&self) -> Vec<NodeId> {
        let Some(own) = self.own else { return Vec::new() };
        let should_hand_over = self.score == DETECTION_ROUNDS
            && self.rounds_as_leader >= TAKEOVER_ROUNDS
            && self.moves < MOVES_MAX;
        if !should_hand_over {
            return Vec::new();
        }

        // Each handover must lower the total. Otherwise a voter with a slow disk and one with slow
        // links could exchange the leadership.
        let mut faster = Vec::from_iter(&self.others);
        faster.retain(|(_, other)| {
            compare(own, &[other.latency]).is_some() && other.latency.total_ms() < own.total_ms()
        });
        faster.sort_by_key(|(_, other)| (other.is_slow, other.latency.total_ms()));
        faster.into_iter().map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Latency = Latency { sync_ms: 2, quorum_ms: 1 };
    const SLOW_DISK: Latency = Latency { sync_ms: 700, ..FAST };
    const SLOW_LINKS: Latency = Latency { quorum_ms: 100, ..FAST };
    const MINUTE: u32 = 30;

    /// Three voters, of which the first one leads at the start.
    #[derive(Default)]
    struct Voters {
        detectors: [SlownessDetector; 3],
        leader: usize,
        handovers: u32,
    }

    impl Voters {
        fn run(&mut self, rounds: u32, latencies: [Latency; 3]) {
            for _ in 0..rounds {
                for (index, latency) in latencies.into_iter().enumerate() {
                    let role = match index == self.leader {
                        true => Role::Leader,
                        false => Role::FollowerOf(self.leader as NodeId),
                    };
                    let report = |id: usize| Some((id as NodeId, self.detectors[id].report()?));
                    let others = (0..3).filter(|id| *id != index).filter_map(report).collect();
                    self.detectors[index].record_round(role, Some(latency), others);
                }

                if let Some(next) = self.detectors[self.leader].faster_voters().first() {
                    self.leader = *next as usize;
                    self.handovers += 1;
                }
            }
        }

        fn slow(&self) -> [bool; 3] {
            self.detectors.each_ref().map(|detector| detector.slowness().is_some())
        }

        fn with_slow_leader(&self) -> [Latency; 3] {
            let mut latencies = [FAST; 3];
            latencies[self.leader] = SLOW_LINKS;
            latencies
        }
    }

    #[test]
    fn slow_leader_hands_over_once_to_the_fastest_voter() {
        let mut voters = Voters::default();
        voters.run(MINUTE / 2, [SLOW_DISK, SLOW_LINKS, FAST]);
        assert_eq!(voters.leader, 2);
        voters.run(60 * MINUTE, [SLOW_DISK, SLOW_LINKS, FAST]);
        assert_eq!((voters.handovers, voters.slow()), (1, [true, true, false]));
    }

    #[test]
    fn leader_stays_unless_a_quorum_is_much_faster() {
        let disks = [[700, 700, 700], [700, 200, 200], [700, 700, 2], [19, 0, 0]];
        for sync_times in disks {
            let mut voters = Voters::default();
            voters.run(10 * MINUTE, sync_times.map(|sync_ms| Latency { sync_ms, ..FAST }));
            assert_eq!((voters.handovers, voters.slow()), (0, [false; 3]), "{sync_times:?}");
        }
    }

    #[test]
    fn disk_is_suspected_only_while_it_differs_and_is_not_slow_yet() {
        let mut voters = Voters::default();
        let steps = [
            (2, [SLOW_DISK; 3], false),
            (2, [SLOW_DISK, SLOW_DISK, FAST], false),
            (2, [FAST, SLOW_DISK, FAST], true),
            (MINUTE, [FAST, SLOW_DISK, FAST], false),
        ];
        for (rounds, latencies, expected) in steps {
            voters.run(rounds, latencies);
            let suspected = voters.detectors.each_ref().map(SlownessDetector::has_suspected_disk);
            assert_eq!(suspected, [expected; 3], "{rounds} rounds of {latencies:?}");
        }
    }

    #[test]
    fn short_delays_move_no_leader() {
        let mut voters = Voters::default();
        for _ in 0..100 {
            voters.run(5, [SLOW_DISK, FAST, FAST]);
            voters.run(5, [FAST; 3]);
        }
        assert_eq!((voters.handovers, voters.slow()), (0, [false; 3]));
    }

    #[test]
    fn load_that_slows_every_leader_stops_moving() {
        let mut voters = Voters::default();
        for _ in 0..600 * MINUTE {
            voters.run(1, voters.with_slow_leader());
        }
        assert_eq!(voters.handovers, 2);
    }

    #[test]
    fn each_of_several_faults_moves_the_leader() {
        let mut voters = Voters::default();
        for faults in 1..=6 {
            voters.run(MINUTE, voters.with_slow_leader());
            assert_eq!(voters.handovers, faults);
        }
    }

    #[test]
    fn recovery_takes_longer_after_each_repetition() {
        let mut voters = Voters::default();
        for rounds in [MINUTE / 2, 2 * MINUTE, 8 * MINUTE, 32 * MINUTE, 32 * MINUTE] {
            voters.run(MINUTE, [SLOW_DISK, FAST, FAST]);
            voters.run(rounds - 1, [FAST; 3]);
            assert!(voters.slow()[0]);
            voters.run(1, [FAST; 3]);
            assert!(!voters.slow()[0]);
        }
    }
}
