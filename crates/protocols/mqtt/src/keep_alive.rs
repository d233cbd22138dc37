//! Keep-alive timeout. A client is disconnected after one and a half keep-alive intervals without a
//! packet [MQTT-3.1.2-22], or when a partly received packet makes no progress.
//!
//! DEVIATES from that statement for large packets, which could otherwise never arrive over a slow
//! link: every further [`STEP_BYTES`] count as a packet. Single bytes do not count, because a
//! client could then hold a buffer indefinitely.

use std::time::{Duration, Instant};

/// Bytes of a partial packet that count as progress.
const STEP_BYTES: usize = 1024;

/// Maximum duration of a step, regardless of the keep-alive. TLS delivers up to 16 KiB at a time.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// The keep-alive deadline of a connection. It is packed because every idle connection has one.
#[derive(Debug)]
#[repr(Rust, packed(2))]
pub(crate) struct KeepAlive {
    /// The keep-alive interval. 0 disables the timeout between packets.
    secs: u16,
    /// Number of steps started in the current partial packet, or 0 between packets.
    steps: u32,
    deadline: Option<Instant>,
}

impl KeepAlive {
    pub(crate) fn new(secs: u16, now: Instant) -> Self {
        let mut new = Self { secs, steps: 0, deadline: None };
        new.renew(now);
        new
    }

    /// Returns the keep-alive interval.
    pub(crate) fn secs(&self) -> u16 {
        self.secs
    }

    /// Returns the time at which the client times out.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Records input that completed `packets` packets and left `left` bytes of the next one.
    pub(crate) fn received(&mut self, packets: usize, left: usize, now: Instant) {
        let steps = u32::try_from(left.div_ceil(STEP_BYTES)).unwrap_or(u32::MAX);
        let progressed = packets > 0 || steps > self.steps.max(1);
        self.steps = steps;
        if progressed {
            self.renew(now);
        } else {
            self.bound_step(now);
        }
    }

    /// Restarts the keep-alive interval.
    pub(crate) fn renew(&mut self, now: Instant) {
        let timeout = Duration::from_millis(u64::from(self.secs) * 1500);
        self.deadline = (self.secs > 0).then(|| now + timeout);
        self.bound_step(now);
    }

    /// Limits the deadline to [`STEP_TIMEOUT`] from now, if a packet is partly received.
    fn bound_step(&mut self, now: Instant) {
        if self.steps > 0 {
            let latest = now + STEP_TIMEOUT;
            self.deadline = Some(self.deadline.map_or(latest, |deadline| deadline.min(latest)));
        }
    }
}
