//! How often clients come: one that connects all the time waits.

use std::time::{Duration, Instant};

use bytes::Bytes;
use hashbrown::HashMap;

/// The time in which connects are counted.
const WINDOW: Duration = Duration::from_secs(60);
/// Clients that are remembered; beyond that those who come are not counted.
const CLIENTS_MAX: usize = 16_384;

/// Until when the connects of each client reach, if each of them takes its part of the span.
#[derive(Debug, Default)]
pub(crate) struct ConnectRateLimiter(HashMap<Bytes, Instant>);

impl ConnectRateLimiter {
    /// Counts a connect; `false`: there were `most` in the span already, and this one does not count.
    pub(crate) fn try_connect(&mut self, client: &Bytes, limit: u64, now: Instant) -> bool {
        let each = WINDOW / u32::try_from(limit.max(1)).unwrap_or(u32::MAX);
        let until = self.0.get(client).map_or(now, |until| now.max(*until)) + each;
        if until > now + WINDOW {
            return false;
        }
        if self.0.len() >= CLIENTS_MAX {
            self.0.retain(|_, until| *until > now);
        }
        if self.0.len() < CLIENTS_MAX {
            self.0.insert(Bytes::copy_from_slice(client), until);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn so_many_at_once_then_one_in_its_part_of_the_span() {
        let (mut limiter, now) = (ConnectRateLimiter::default(), Instant::now());
        let [a, b] = [Bytes::from_static(b"a"), Bytes::from_static(b"b")];
        let taken = (0..10).filter(|_| limiter.try_connect(&a, 3, now)).count();
        assert_eq!(taken, 3);
        assert!(limiter.try_connect(&b, 3, now), "another client");
        assert!(!limiter.try_connect(&a, 3, now + WINDOW / 4));
        assert!(limiter.try_connect(&a, 3, now + WINDOW / 3));
        assert!(!limiter.try_connect(&a, 3, now + WINDOW / 3));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let (mut limiter, now) = (ConnectRateLimiter::default(), Instant::now());
        for client in 0..2 * CLIENTS_MAX {
            assert!(limiter.try_connect(&Bytes::from(client.to_string()), 1, now));
        }
        assert_eq!(limiter.0.len(), CLIENTS_MAX);
        assert!(limiter.try_connect(&Bytes::from_static(b"later"), 1, now + WINDOW));
        assert_eq!(limiter.0.len(), 1);
    }
}
