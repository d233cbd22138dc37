//! Compares the system clock of this node with those of the storage nodes (ADR 65).
//!
//! A storage node states its time in every handshake and in the answer to every ping. A candidate
//! connects to the voters, so it knows the clocks of a majority before it leads. The readings advance
//! with monotonic time, so a step of this node's clock is noticed at once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use wire::Wire;

/// The largest difference between two clocks that agree.
const SKEW_MS_MAX: u64 = 5_000;
/// The longest time between a question and its answer. A slower answer would look like a wrong clock.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);
/// The value of `majority_ms` while no other clock is known.
const UNKNOWN: i64 = i64::MIN;

/// The system clock of a storage node.
#[derive(Clone, Copy, Debug, Wire)]
pub(crate) struct ClockReading {
    unix_ms: i64,
    /// The clock minus the time that the node's storage has trusted at its start, continued until now.
    step_ms: i64,
}

impl ClockReading {
    fn has_gone_back(&self) -> bool {
        self.step_ms < 0 && !agree(self.step_ms, 0)
    }

    fn has_gone_ahead(&self) -> bool {
        self.step_ms > 0 && !agree(self.step_ms, 0)
    }
}

/// The system clocks that this node knows. All stored times refer to the moment `started`.
#[derive(Debug)]
pub struct SystemClocks {
    started: Instant,
    /// The time that the storage trusts (ADR 41). It is set on storage nodes.
    trusted_ms: OnceLock<i64>,
    /// The last reading of each other storage node, by name.
    others: Mutex<BTreeMap<String, ClockReading>>,
    majority_ms: AtomicI64,
    /// `true` if most clocks have stepped forward.
    has_majority_gone_ahead: AtomicBool,
}

impl Default for SystemClocks {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            trusted_ms: OnceLock::new(),
            others: Mutex::default(),
            majority_ms: AtomicI64::new(UNKNOWN),
            has_majority_gone_ahead: AtomicBool::new(false),
        }
    }
}

impl SystemClocks {
    /// Returns the Unix time in milliseconds that this node uses. That is its own time, unless a
    /// majority contradicts it. `trusted_ms` replaces the system clock as its own time (ADR 41).
    pub fn unix_ms(&self, trusted_ms: Option<i64>) -> i64 {
        let own_ms = trusted_ms.unwrap_or_else(system_ms);
        let Some(majority_ms) = self.majority_ms() else { return own_ms };
        if agree(own_ms, majority_ms) {
            return own_ms;
        }
        // If most clocks are implausibly far ahead, the grace period of the storage still applies.
        let is_in_grace_period = own_ms < majority_ms
            && self.has_majority_gone_ahead.load(Ordering::Relaxed)
            && agree(system_ms(), majority_ms);
        if is_in_grace_period { own_ms } else { majority_ms }
    }

    /// Makes this a storage node, whose clock counts.
    pub(crate) fn set_trusted(&self, trusted_ms: i64) {
        self.trusted_ms.get_or_init(|| trusted_ms - self.uptime_ms());
    }

    /// Reads the system clock, if this is a storage node.
    pub(crate) fn own(&self) -> Option<ClockReading> {
        let trusted_ms = self.trusted_ms.get()? + self.uptime_ms();
        let unix_ms = system_ms();
        Some(ClockReading { unix_ms, step_ms: unix_ms.saturating_sub(trusted_ms) })
    }

    /// Records the answer of another node to a question that was sent at `asked`.
    pub(crate) fn record(&self, node: &str, reading: Option<ClockReading>, asked: Instant) {
        let Some(reading) = reading else { return };
        let reading = self.at_start(reading);
        if asked.elapsed() <= ROUND_TRIP_MAX {
            let mut others = self.others();
            others.insert(node.to_owned(), reading);
            self.update(&others);
        }
    }

    /// Forgets the nodes that have left the cluster. An offline node keeps its last reading.
    pub(crate) fn retain(&self, is_member: impl Fn(&str) -> bool) {
        let mut others = self.others();
        others.retain(|node, _| is_member(node));
        self.update(&others);
    }

    /// Returns the seconds by which the system clock is ahead of the majority, or 0 if they agree.
    pub(crate) fn skew_secs(&self) -> i64 {
        let own_ms = system_ms();
        match self.majority_ms() {
            Some(majority_ms) if !agree(own_ms, majority_ms) => {
                own_ms.saturating_sub(majority_ms).saturating_add(500).div_euclid(1_000)
            }
            Some(_) | None => 0,
        }
    }

    fn others(&self) -> MutexGuard<'_, BTreeMap<String, ClockReading>> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn uptime_ms(&self) -> i64 {
        millis(self.started.elapsed())
    }

    fn at_start(&self, reading: ClockReading) -> ClockReading {
        ClockReading { unix_ms: reading.unix_ms.saturating_sub(self.uptime_ms()), ..reading }
    }

    fn majority_ms(&self) -> Option<i64> {
        let at_start_ms = self.majority_ms.load(Ordering::Relaxed);
        (at_start_ms != UNKNOWN).then(|| at_start_ms.saturating_add(self.uptime_ms()))
    }

    fn update(&self, others: &BTreeMap<String, ClockReading>) {
        let mut readings: Vec<_> = others.values().copied().collect();
        if !readings.is_empty() {
            readings.extend(self.own().map(|own| self.at_start(own)));
        }

        let ahead = readings.iter().filter(|reading| reading.has_gone_ahead()).count();
        self.has_majority_gone_ahead.store(ahead * 2 > readings.len(), Ordering::Relaxed);
        self.majority_ms.store(median_ms(readings).unwrap_or(UNKNOWN), Ordering::Relaxed);
    }
}

/// Returns the time in the middle. Of two such times it takes the earlier one, which expires less,
/// unless only that clock is known to have gone back.
fn median_ms(mut readings: Vec<ClockReading>) -> Option<i64> {
    readings.sort_unstable_by_key(|reading| reading.unix_ms);
    let later = readings.get(readings.len() / 2)?;
    let earlier = readings.get((readings.len() - 1) / 2)?;
    let median = if earlier.has_gone_back() && !later.has_gone_back() { later } else { earlier };
    Some(median.unix_ms)
}

fn agree(one_ms: i64, other_ms: i64) -> bool {
    one_ms.abs_diff(other_ms) <= SKEW_MS_MAX
}

fn system_ms() -> i64 {
    millis(UNIX_EPOCH.elapsed().unwrap_or_default())
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    /// Returns the clocks of a storage node whose peers are ahead of it by these hours.
    fn with_peers(hours: &[i64]) -> SystemClocks {
        let clocks = SystemClocks::default();
        clocks.set_trusted(system_ms());
        for (node, hours) in hours.iter().enumerate() {
            let reading = ClockReading { unix_ms: system_ms() + hours * HOUR, step_ms: 0 };
            clocks.record(&node.to_string(), Some(reading), Instant::now());
        }
        clocks
    }

    /// Returns the hours by which the time in use is ahead of the system clock.
    fn hours_in_use(clocks: &SystemClocks, trusted_hours: Option<i64>) -> i64 {
        let unix_ms = clocks.unix_ms(trusted_hours.map(|hours| system_ms() + hours * HOUR));
        (unix_ms - system_ms() + HOUR / 2).div_euclid(HOUR)
    }

    #[test]
    fn node_that_a_majority_contradicts_reports_it_and_uses_their_time() {
        for hours in [-8, 8] {
            let clocks = with_peers(&[hours, hours]);
            assert_eq!((clocks.skew_secs() as f64 / 3_600.0).round() as i64, -hours);
            assert_eq!(hours_in_use(&clocks, None), hours);
        }
    }

    #[test]
    fn wrong_minority_has_no_effect_on_the_others() {
        for peers in [&[][..], &[8], &[0, 8], &[0, -8], &[0, 0, 8, 8], &[0, 0, -8, -8]] {
            let clocks = with_peers(peers);
            assert_eq!((clocks.skew_secs(), hours_in_use(&clocks, None)), (0, 0), "{peers:?}");
        }
    }

    #[test]
    fn earlier_of_two_clocks_counts_unless_it_has_gone_back() {
        let reading = |unix_ms, step_ms| ClockReading { unix_ms, step_ms };
        assert_eq!(median_ms(vec![reading(9, 0), reading(1, 0)]), Some(1));
        assert_eq!(median_ms(vec![reading(9, 0), reading(1, -HOUR)]), Some(9));
    }

    #[test]
    fn trusted_time_overrules_the_majority_only_if_that_has_stepped_forward() {
        let clocks = with_peers(&[0, 0]);
        assert_eq!(hours_in_use(&clocks, Some(-1_000)), 0);

        for node in ["0", "1"] {
            let reading = ClockReading { unix_ms: system_ms(), step_ms: 1_000 * HOUR };
            clocks.record(node, Some(reading), Instant::now());
        }
        assert_eq!(hours_in_use(&clocks, Some(-1_000)), -1_000);
        assert_eq!(hours_in_use(&clocks, Some(8)), 0);
    }

    #[test]
    fn removed_nodes_no_longer_count() {
        let clocks = with_peers(&[8, 8]);
        clocks.retain(|_| false);
        assert_eq!(hours_in_use(&clocks, None), 0);
    }
}
