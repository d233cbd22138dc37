//! Virtual time.
//!
//! The journal calls `Instant::now` in many places. The clock of `testkit` makes those calls return
//! virtual time on the threads of a simulation, so the journal needs no switch for tests.

use std::time::{Duration, Instant};

use broker_api::Now;
use consensus::simulation::{elapsed, sleep};
pub(crate) use testkit::unix_ms;

/// One hour in milliseconds.
pub(crate) const HOUR_MS: i64 = 3_600_000;

/// The clocks of one machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    elapsed: Duration,
    skew_ms: i64,
}

impl Reading {
    pub(crate) fn new(skew_ms: i64) -> Self {
        Self { elapsed: elapsed(), skew_ms }
    }

    /// Makes this the time of the calling thread. Call it before any call into a node.
    pub(crate) fn enter(self) -> Now {
        testkit::set_clocks(self.elapsed, self.skew_ms);
        now()
    }
}

pub(crate) fn now() -> Now {
    Now { instant: Instant::now(), unix_ms: unix_ms() }
}

/// Returns the output of a future, or `None` after a span of virtual time.
pub(crate) async fn timeout<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = sleep(limit) => None,
    }
}

/// Checks a condition ten times per second. Returns `false` if it stays false up to the limit.
pub(crate) async fn wait_until(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let end = elapsed() + limit;
    while !condition() {
        if elapsed() >= end {
            return false;
        }
        sleep(Duration::from_millis(100)).await;
    }
    true
}
