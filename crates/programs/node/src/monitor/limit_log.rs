//! Logs the limits that have been reached.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use model::reached_limits;

/// The shortest time between two lines about the same limit.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The count of each limit and the time at its last log line.
#[derive(Debug, Default)]
pub(super) struct LimitLog(BTreeMap<&'static str, (u64, Instant)>);

impl LimitLog {
    /// Writes a line for each limit that has been reached since its last line.
    pub(super) fn write(&mut self, now: Instant) {
        for (limit, total) in reached_limits::counts() {
            let last = self.0.get(limit);
            let count = total - last.map_or(0, |(logged, _)| *logged);
            if count > 0 && last.is_none_or(|(_, at)| now >= *at + LOG_INTERVAL) {
                tracing::warn!(count, "{}", reached_limits::describe(limit));
                self.0.insert(limit, (total, now));
            }
        }
    }
}
