//! The clocks that sessions and the broker see.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use protocol::Now;

/// Reads the monotonic clock and the wall clock.
pub fn read_clocks() -> Now {
    let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Now { instant: Instant::now(), unix_ms: i64::try_from(unix.as_millis()).unwrap_or(i64::MAX) }
}
