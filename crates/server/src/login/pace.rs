//! How often one may be wrong.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Most keys that are remembered; each cost its owner a failure.
const KEYS_MAX: usize = 16_384;

/// Failures by key: some at once, then one in a while.
#[derive(Debug)]
pub(super) struct FailureLimiter<K> {
    /// Until when the failures of a key reach, each of them one `every` long.
    failed: Mutex<HashMap<K, Instant>>,
    interval: Duration,
    burst: u32,
}

impl<K: Eq + Hash> FailureLimiter<K> {
    pub(super) fn new(burst: u32, interval: Duration) -> Self {
        Self { failed: Mutex::default(), interval, burst }
    }

    /// Whether the next attempt has to wait.
    pub(super) fn is_exceeded(&self, key: &K, now: Instant) -> bool {
        let failed = self.failed.lock().expect("no panic under this lock");
        failed.get(key).is_some_and(|until| *until > now + self.interval * self.burst)
    }

    /// An attempt failed.
    pub(super) fn failed(&self, key: K, now: Instant) {
        let mut failed = self.failed.lock().expect("no panic under this lock");
        if failed.len() >= KEYS_MAX && !failed.contains_key(&key) {
            failed.retain(|_, until| *until > now);
            if failed.len() >= KEYS_MAX {
                return; // What so many cost together is bounded by the lane.
            }
        }
        let until = failed.entry(key).or_insert(now);
        *until = (*until).max(now) + self.interval;
    }
}

/// The part of an address that its owner cannot choose: of IPv6 the network.
pub(super) fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) >> 64 << 64).into()),
        four @ IpAddr::V4(_) => four,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_failures_are_free_then_one_in_a_while() {
        let limiter = FailureLimiter::new(3, Duration::from_secs(1));
        let start = Instant::now();
        let mut tried = 0;
        while !limiter.is_exceeded(&'a', start) {
            limiter.failed('a', start);
            tried += 1;
        }
        assert_eq!(tried, 4);
        assert!(!limiter.is_exceeded(&'b', start));
        let later = start + Duration::from_secs(1);
        assert!(!limiter.is_exceeded(&'a', later));
        limiter.failed('a', later);
        assert!(limiter.is_exceeded(&'a', later));
        assert!(!limiter.is_exceeded(&'a', start + Duration::from_secs(60)));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let limiter = FailureLimiter::new(1, Duration::from_secs(1));
        let start = Instant::now();
        for key in 0..2 * KEYS_MAX {
            limiter.failed(key, start);
        }
        assert_eq!(limiter.failed.lock().unwrap().len(), KEYS_MAX);
        limiter.failed(usize::MAX, start + Duration::from_secs(5));
        assert_eq!(limiter.failed.lock().unwrap().len(), 1);
    }

    #[test]
    fn a_neighbour_in_the_same_network_is_the_same() {
        let network = |text: &str| network(text.parse().unwrap());
        assert_eq!(network("2001:db8::1"), network("2001:db8::ffff:2"));
        assert_ne!(network("2001:db8::1"), network("2001:db8:0:1::1"));
        assert_ne!(network("10.0.0.1"), network("10.0.0.2"));
        assert_eq!(network("::ffff:10.0.0.1"), network("10.0.0.1"));
    }
}
