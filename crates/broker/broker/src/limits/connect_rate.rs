//! Limits how often each client id can connect (generic cell rate algorithm).

use std::hash::BuildHasher;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hashbrown::HashMap;

/// The period that the limit applies to.
const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of tracked clients. Further clients are not limited.
const CLIENTS_MAX: usize = 16_384;
/// The shortest time between two sweeps, each of which visits the whole table.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct ConnectRateLimiter {
    /// The theoretical arrival time of each client: every connect advances it by the period divided
    /// by the limit. The keys are hashes, because a client id can have 64 KiB.
    arrivals: HashMap<u64, Instant>,
    swept_at: Option<Instant>,
}

impl ConnectRateLimiter {
    /// Counts a connect. Returns `false`, without counting it, if the client has already used its
    /// `limit` connects for the period.
    pub(crate) fn try_connect(&mut self, client: &Bytes, limit: u64, now: Instant) -> bool {
        let each = WINDOW / u32::try_from(limit.max(1)).unwrap_or(u32::MAX);
        let client = self.arrivals.hasher().hash_one(client);
        let tracked = self.arrivals.get(&client).copied();
        let until = tracked.map_or(now, |until| now.max(until)) + each;
        if until > now + WINDOW {
            return false;
        }

        if tracked.is_some() || self.make_room(now) {
            self.arrivals.insert(client, until);
        }
        true
    }

    /// Forgets the clients that have their whole limit again, if the table is full and a sweep is
    /// due. Returns whether another client fits.
    fn make_room(&mut self, now: Instant) -> bool {
        let is_sweep_due = self.swept_at.is_none_or(|swept_at| now >= swept_at + SWEEP_INTERVAL);
        if self.arrivals.len() >= CLIENTS_MAX && is_sweep_due {
            self.arrivals.retain(|_, until| *until > now);
            self.swept_at = Some(now);
        }

        self.arrivals.len() < CLIENTS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_rate_allows_burst_then_steady_rate() {
        let mut limiter = ConnectRateLimiter::default();
        let now = Instant::now();
        let [a, b] = [Bytes::from_static(b"a"), Bytes::from_static(b"b")];
        let admitted: Vec<bool> = (0..10).map(|_| limiter.try_connect(&a, 3, now)).collect();
        assert_eq!(admitted[..3], [true; 3]);
        assert_eq!(admitted[3..], [false; 7]);
        assert!(limiter.try_connect(&b, 3, now), "other clients are not affected");
        assert!(!limiter.try_connect(&a, 3, now + WINDOW / 4));
        assert!(limiter.try_connect(&a, 3, now + WINDOW / 3));
        assert!(!limiter.try_connect(&a, 3, now + WINDOW / 3));
    }

    #[test]
    fn connect_rate_table_is_bounded() {
        let mut limiter = ConnectRateLimiter::default();
        let now = Instant::now();
        for client in 0..2 * CLIENTS_MAX {
            assert!(limiter.try_connect(&Bytes::from(client.to_string()), 1, now));
        }
        assert_eq!(limiter.arrivals.len(), CLIENTS_MAX);
        assert!(limiter.try_connect(&Bytes::from_static(b"later"), 1, now + WINDOW));
        assert_eq!(limiter.arrivals.len(), 1);
    }

    #[test]
    fn full_table_still_limits_its_clients() {
        let mut limiter = ConnectRateLimiter::default();
        let now = Instant::now();
        for client in 0..CLIENTS_MAX {
            assert!(limiter.try_connect(&Bytes::from(client.to_string()), 2, now));
        }

        let client = Bytes::from_static(b"0");
        assert!(limiter.try_connect(&client, 2, now));
        assert!(!limiter.try_connect(&client, 2, now));
    }
}
