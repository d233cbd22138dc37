//! Compares the system clock of this node with those of the storage nodes (ADR 65).
//!
//! A storage node states its time in every handshake and in the answer to every ping. A candidate
//! connects to the voters, so it knows the clocks of a majority before it leads. The readings advance
//! with monotonic time, so a step of this node's clock is noticed at once.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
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
    /// Returns the time that the clock would show if it had not gone back.
    fn monotonic_ms(&self) -> i64 {
        self.unix_ms.saturating_sub(self.step_ms.min(0))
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
    /// See [`Self::expiry_margin_ms`].
    margin_ms: AtomicI64,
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
            margin_ms: AtomicI64::new(0),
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

    /// Returns the milliseconds by which the right time can be later than [`Self::unix_ms`]. That is 0
    /// unless one half of the clocks contradicts the other half.
    pub fn expiry_margin_ms(&self) -> i64 {
        self.margin_ms.load(Ordering::Relaxed)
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
        // Only storage nodes state their time.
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
    /// Without a majority, each half of the clocks reports its distance from the other half.
    pub(crate) fn skew_secs(&self) -> i64 {
        let Some(earlier_ms) = self.majority_ms() else { return 0 };
        let later_ms = earlier_ms.saturating_add(self.expiry_margin_ms());
        let own_ms = system_ms();
        let is_later = own_ms.abs_diff(earlier_ms) >= own_ms.abs_diff(later_ms);
        let others_ms = if is_later { earlier_ms } else { later_ms };

        if agree(own_ms, others_ms) {
            return 0;
        }
        own_ms.saturating_sub(others_ms).saturating_add(500).div_euclid(1_000)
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
        if !readings.is_empty()
            && let Some(own) = self.own()
        {
            readings.push(self.at_start(own));
        }

        let ahead = readings.iter().filter(|reading| reading.has_gone_ahead()).count();
        self.has_majority_gone_ahead.store(ahead * 2 > readings.len(), Ordering::Relaxed);
        let median = median_ms(readings).unwrap_or(UNKNOWN..=UNKNOWN);
        self.margin_ms.store(median.end().saturating_sub(*median.start()), Ordering::Relaxed);
        self.majority_ms.store(*median.start(), Ordering::Relaxed);
    }
}

/// Returns the time in the middle. If there are two such times and they disagree, either can be
/// right, and the result is the range between them.
fn median_ms(mut readings: Vec<ClockReading>) -> Option<RangeInclusive<i64>> {
    readings.sort_unstable_by_key(|reading| reading.unix_ms);
    let later = readings.get(readings.len() / 2)?;
    let earlier = readings.get((readings.len() - 1) / 2)?;
    if agree(earlier.unix_ms, later.unix_ms) {
        return Some(earlier.unix_ms..=earlier.unix_ms);
    }

    // A clock that was reset must not move the time back by years.
    Some(earlier.monotonic_ms().min(later.unix_ms)..=later.unix_ms)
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
        for peers in [&[][..], &[0, 8], &[0, -8], &[0, 0, 8, 8], &[0, 0, -8, -8]] {
            let clocks = with_peers(peers);
            assert_eq!((clocks.skew_secs(), hours_in_use(&clocks, None)), (0, 0), "{peers:?}");
        }
    }

    #[test]
    fn two_clocks_that_disagree_use_the_earlier_time_with_a_margin() {
        for hours in [-8, 8] {
            let clocks = with_peers(&[hours]);
            assert_eq!(hours_in_use(&clocks, None), hours.min(0));
            assert_eq!((clocks.expiry_margin_ms() + HOUR / 2) / HOUR, 8);
            assert_eq!((clocks.skew_secs() as f64 / 3_600.0).round() as i64, -hours);
        }
    }

    #[test]
    fn clock_that_has_gone_back_counts_with_its_time_before_the_step() {
        let reading = |unix_ms, step_ms| ClockReading { unix_ms, step_ms };
        let median = |step_ms| median_ms(vec![reading(9 * HOUR, 0), reading(HOUR, step_ms)]);

        assert_eq!(median(-10_000), Some(HOUR + 10_000..=9 * HOUR));
        assert_eq!(median(-20 * HOUR), Some(9 * HOUR..=9 * HOUR));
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
