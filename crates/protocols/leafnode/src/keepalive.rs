//! Decides when a metered link sends a ping. Any input shows that the other server is alive, so a link
//! needs one only if it has long been idle, or if it waits for an answer.

use std::time::{Duration, Instant};

/// The longest idle time that a leaf node can ask for.
const IDLE_MAX: Duration = Duration::from_secs(3_600);
/// The input between two checks that can be a part of a long message, whose sender hears nothing else.
const BUSY_BYTES: usize = 4 * 1024;

/// The state of the pings of a metered link.
#[derive(Debug)]
pub(crate) struct Keepalive {
    idle: Duration,
    /// The time of the first ping or request since the last input.
    pub(crate) waiting_since: Option<Instant>,
    received_bytes: usize,
}

impl Keepalive {
    pub(crate) fn new(idle: Duration, grace: Duration) -> Self {
        Self { idle: idle.min(IDLE_MAX) + grace, waiting_since: None, received_bytes: 0 }
    }

    pub(crate) fn on_received(&mut self, bytes: usize) {
        self.waiting_since = None;
        self.received_bytes = self.received_bytes.saturating_add(bytes);
    }

    /// Returns `true` if a ping must be sent now. It is called once per `interval`.
    pub(crate) fn is_due(&mut self, now: Instant, heard_at: Instant, interval: Duration) -> bool {
        let is_due = std::mem::take(&mut self.received_bytes) >= BUSY_BYTES
            || now >= heard_at + self.idle
            || self.waiting_since.is_some_and(|since| now >= since + interval / 2);
        if is_due {
            self.waiting_since.get_or_insert(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ping_is_due_on_an_idle_a_waiting_or_a_busy_link() {
        let start = Instant::now();
        let step = Duration::from_secs(10);
        let at = |steps: u32| start + step * steps;
        let mut link = Keepalive::new(step * 4, Duration::ZERO);
        assert!(!link.is_due(at(3), at(0), step));
        assert!(link.is_due(at(4), at(0), step));
        link.on_received(6);
        assert!(!link.is_due(at(5), at(4), step));
        link.waiting_since = Some(at(5));
        assert!(link.is_due(at(6), at(4), step));
        link.on_received(BUSY_BYTES);
        assert!(link.is_due(at(7), at(7), step));
    }
}
