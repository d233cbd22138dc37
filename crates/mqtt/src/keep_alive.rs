//! When a client counts as gone: after one and a half keep alives without a packet [MQTT-3.1.2-22],
//! or when a packet that it has begun does not get on.
//!
//! DEVIATES from that statement for large packets, which would never arrive over a slow link: each
//! further [`STEP_BYTES`] of one count as a packet. Single bytes do not, or a client could hold a
//! buffer for as long as it likes.

use std::time::{Duration, Instant};

/// So much more of a packet shows that it gets on.
const STEP_BYTES: usize = 1024;

/// The longest that a step may take, whatever the keep alive. TLS hands over 16 KiB at a time.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// The deadline of a connection that stands. Packed, as each idle connection has one.
#[derive(Debug)]
#[repr(Rust, packed(2))]
pub(crate) struct KeepAlive {
    /// 0: the client may be silent between packets for ever.
    secs: u16,
    /// Steps that are begun of a packet that is not whole yet; 0 between packets.
    steps: u32,
    deadline: Option<Instant>,
}

impl KeepAlive {
    pub(crate) fn new(secs: u16, now: Instant) -> Self {
        let mut new = Self { secs, steps: 0, deadline: None };
        new.renew(now);
        new
    }

    /// When the client counts as gone.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Bytes have come: they ended so many `packets`, and `left` bytes of the next one are there.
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

    /// The client's time begins anew.
    pub(crate) fn renew(&mut self, now: Instant) {
        let timeout = Duration::from_millis(u64::from(self.secs) * 1500);
        self.deadline = (self.secs > 0).then(|| now + timeout);
        self.bound_step(now);
    }

    fn bound_step(&mut self, now: Instant) {
        if self.steps > 0 {
            let latest = now + STEP_TIMEOUT;
            self.deadline = Some(self.deadline.map_or(latest, |deadline| deadline.min(latest)));
        }
    }
}
