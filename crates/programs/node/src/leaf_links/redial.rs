//! The pauses between the attempts to connect to a hub.
//!
//! They grow slowly, so that a link returns soon after a short outage. Their limits depend on the bytes
//! of an attempt, so that a link that never succeeds costs less than 1 MB per day.

use std::time::Duration;

const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// An exponential backoff with jitter.
#[derive(Clone, Copy, Debug)]
pub(super) struct Redial {
    /// The sum of the pauses so far. The next one is that sum divided by `divisor`.
    waited: Duration,
    divisor: u32,
    max: Duration,
}

impl Redial {
    /// For a hub that does not answer. An attempt costs a few small packets.
    pub(super) const UNREACHABLE: Self = Self::new(40, Duration::from_secs(60));
    /// For a hub that a proxy cannot reach. The proxy can answer with an error page.
    pub(super) const PROXIED: Self = Self::new(10, Duration::from_secs(900));
    /// For a failed handshake or login. An attempt costs several kilobytes with TLS.
    pub(super) const REFUSED: Self = Self::new(2, Duration::from_secs(1_200));

    const fn new(divisor: u32, max: Duration) -> Self {
        Self { waited: Duration::ZERO, divisor, max }
    }

    /// Returns the pause after a link that was up.
    pub(super) fn after_link() -> Duration {
        jitter(FIRST_PAUSE)
    }

    /// Returns the pause after a failed attempt.
    pub(super) fn next_pause(&mut self) -> Duration {
        let pause = (self.waited / self.divisor).clamp(FIRST_PAUSE, self.max);
        self.waited += pause;
        pause.saturating_sub(jitter(pause))
    }
}

/// Returns up to a quarter of a pause, so that the leaf nodes of a hub do not all return together.
fn jitter(pause: Duration) -> Duration {
    pause * (getrandom::u32().unwrap_or_default() % 250) / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempts_within(mut redial: Redial, seconds: u64) -> usize {
        let starts =
            std::iter::successors(Some(Duration::ZERO), |at| Some(*at + redial.next_pause()));
        starts.take_while(|at| at.as_secs() < seconds).count()
    }

    #[test]
    fn attempts_are_frequent_at_first_and_rare_later() {
        assert!(attempts_within(Redial::UNREACHABLE, 15) >= 15);
        assert!((1_440..2_000).contains(&attempts_within(Redial::UNREACHABLE, 86_400)));
        assert!((72..=110).contains(&attempts_within(Redial::REFUSED, 86_400)));
    }
}
