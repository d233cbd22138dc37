//! Lame duck mode, which SIGUSR2 starts as in nats-server: the server accepts no connections, and
//! disconnects its clients gradually, so that they do not all reconnect elsewhere at once.

use std::time::{Duration, Instant};

use driver::{Counters, ProtocolTotals};

use config::NodeConfig;

/// The interval at which the workers continue and signals are checked.
pub(crate) const TICK: Duration = Duration::from_millis(20);

/// The longest average time between two disconnects.
const INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The times at which clients are disconnected.
#[derive(Debug)]
pub(crate) struct Schedule {
    grace_period: Duration,
    /// The time from the first to the last disconnect.
    spread: Duration,
}

impl Schedule {
    fn new(grace_period: Duration, duration: Duration, connections: u64) -> Self {
        let longest = INTERVAL_MAX.saturating_mul(connections.try_into().unwrap_or(u32::MAX));
        Self { grace_period, spread: duration.saturating_sub(grace_period).min(longest) }
    }

    /// Returns the configured schedule for the connections that are open now.
    pub(crate) fn of(config: &NodeConfig, counters: &Counters) -> Self {
        Self::new(
            Duration::from_millis(config.lame_duck_grace_period.0),
            Duration::from_millis(config.lame_duck_duration.0),
            counters.protocols.iter().map(ProtocolTotals::open).sum(),
        )
    }

    /// Returns the fraction of the clients that are disconnected after this time.
    pub(crate) fn fraction(&self, elapsed: Duration) -> f64 {
        match elapsed.checked_sub(self.grace_period) {
            None => 0.0,
            Some(since) if since >= self.spread => 1.0,
            Some(since) => since.div_duration_f64(self.spread),
        }
    }
}

/// Runs lame duck mode until no client is left, the time is over or `is_interrupted` returns
/// `true`. `disconnect` receives the fraction of the clients that must be disconnected by now.
pub(crate) fn run(
    config: &NodeConfig,
    counters: &Counters,
    disconnect: impl Fn(f64),
    mut is_interrupted: impl FnMut() -> bool,
) {
    let open = || counters.protocols.iter().map(ProtocolTotals::open).sum::<u64>();
    let began = Instant::now();
    let connections = open();
    let schedule = Schedule::of(config, counters);
    tracing::info!(connections, "entering lame duck mode; new connections are refused");

    loop {
        let fraction = schedule.fraction(began.elapsed());
        disconnect(fraction);
        std::thread::sleep(TICK);
        if fraction >= 1.0 || open() == 0 || is_interrupted() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fractions(connections: u64, times: [u64; 4]) -> [f64; 4] {
        let seconds = Duration::from_secs;
        let schedule = Schedule::new(seconds(10), seconds(110), connections);
        times.map(|time| schedule.fraction(seconds(time)))
    }

    #[test]
    fn disconnects_are_spread_after_grace_period() {
        assert_eq!(fractions(1000, [9, 35, 110, 200]), [0.0, 0.25, 1.0, 1.0]);
    }

    #[test]
    fn few_clients_are_disconnected_a_second_apart() {
        assert_eq!(fractions(4, [10, 11, 12, 14]), [0.0, 0.25, 0.5, 1.0]);
    }
}
