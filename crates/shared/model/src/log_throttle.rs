//! A rate limit for log lines that a peer can cause.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// Admits a fixed number of log lines per second and counts the others. Threads can share it; the
/// limit is then approximate.
#[derive(Debug)]
pub struct LogThrottle {
    lines_per_second: u64,
    /// The Unix time in seconds to which `lines` refers.
    second: AtomicI64,
    lines: AtomicU64,
    suppressed: AtomicU64,
}

impl LogThrottle {
    /// Creates a throttle that has admitted no line yet.
    pub const fn new(lines_per_second: u64) -> Self {
        Self {
            lines_per_second,
            second: AtomicI64::new(0),
            lines: AtomicU64::new(0),
            suppressed: AtomicU64::new(0),
        }
    }

    /// Returns `None` if the line must be suppressed. Otherwise returns the number of lines that
    /// were suppressed since the last admitted one.
    pub fn admit(&self, unix_ms: i64) -> Option<u64> {
        let second = unix_ms / 1000;
        if self.second.swap(second, Ordering::Relaxed) != second {
            self.lines.store(0, Ordering::Relaxed);
        }
        if self.lines.fetch_add(1, Ordering::Relaxed) < self.lines_per_second {
            return Some(self.suppressed.swap(0, Ordering::Relaxed));
        }
        self.suppressed.fetch_add(1, Ordering::Relaxed);
        None
    }
}

/// Admits one log line per key and minute, so that the lines about one object do not suppress those
/// about another. All keys together have a limit per second.
#[derive(Debug)]
pub struct KeyedLogThrottle {
    /// The hashes of the admitted keys with their minutes. A key can displace another one, which is
    /// then admitted again.
    admitted: [AtomicU64; 256],
    total: LogThrottle,
}

impl KeyedLogThrottle {
    /// Creates a throttle that has admitted no line yet.
    pub const fn new(lines_per_second: u64) -> Self {
        Self {
            admitted: [const { AtomicU64::new(0) }; 256],
            total: LogThrottle::new(lines_per_second),
        }
    }

    /// Like [`LogThrottle::admit`]. The number of suppressed lines is that of all keys.
    pub fn admit(&self, key: impl Hash, unix_ms: i64) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        (key, unix_ms / 60_000).hash(&mut hasher);
        let hash = hasher.finish();
        let slot = &self.admitted[usize::from(hash.to_le_bytes()[0])];
        if slot.load(Ordering::Relaxed) == hash {
            self.total.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }

        let suppressed = self.total.admit(unix_ms)?;
        slot.store(hash, Ordering::Relaxed);
        Some(suppressed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_key_waits_for_the_next_minute_and_does_not_suppress_other_keys() {
        let throttle = KeyedLogThrottle::new(2);
        let lines = [("a", 0), ("a", 1), ("a", 2), ("b", 3), ("a", 59_999), ("a", 60_000)];
        let admitted = lines.map(|(key, ms)| throttle.admit(key, ms));
        assert_eq!(admitted, [Some(0), None, None, Some(2), None, Some(1)]);
    }

    #[test]
    fn key_beyond_the_total_limit_is_admitted_in_the_next_second() {
        let throttle = KeyedLogThrottle::new(1);
        let admitted = [("a", 0), ("b", 1), ("b", 1000)].map(|(key, ms)| throttle.admit(key, ms));
        assert_eq!(admitted, [Some(0), None, Some(1)]);
    }

    #[test]
    fn throttle_reports_suppressed_lines_with_the_next_admitted_one() {
        let throttle = LogThrottle::new(2);
        let admitted = [5000, 5001, 5002, 5999, 6000, 6001].map(|ms| throttle.admit(ms));
        assert_eq!(admitted, [Some(0), Some(0), None, None, Some(2), Some(0)]);
    }
}
