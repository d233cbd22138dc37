//! Rate control: decides when a publisher can send its next message.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use super::payload::SequenceTracker;

/// The counters of one publisher, shared between its worker and the workers of its subscribers.
#[derive(Debug, Default)]
pub(super) struct PublisherProgress {
    /// Messages sent.
    pub(super) sent: AtomicU64,
    /// Messages received by all subscribers, or acknowledged if there are no subscribers.
    pub(super) arrived: AtomicU64,
    /// Sequence numbers received by the members of a shared subscription.
    pub(super) queue_tracker: Mutex<SequenceTracker>,
}

/// Time without progress after which the messages of a full window count as lost.
const STALL_NS: u64 = 1_000_000_000;

/// The rate controller of one publisher.
#[derive(Clone, Debug)]
pub(super) enum Pacer {
    /// Open loop: message `i` is due at `start + i * interval`.
    Open {
        /// Due time of the first message.
        start_ns: f64,
        /// Time between two messages.
        interval_ns: f64,
    },
    /// Closed loop: the number of messages in flight is limited.
    Closed(Window),
}

/// A limit on the number of messages in flight.
#[derive(Clone, Debug)]
pub(super) struct Window {
    size: u64,
    /// Number of deliveries expected per message.
    copies: u64,
    /// Messages that no longer count as in flight, so that a loss does not stall the run.
    written_off: u64,
    /// The number of deliveries at the last check.
    seen: u64,
    /// The time of the last progress or write-off.
    seen_ns: u64,
}

impl Window {
    pub(super) fn new(size: u64, copies: u64) -> Self {
        Self { size, copies: copies.max(1), written_off: 0, seen: 0, seen_ns: 0 }
    }

    /// Returns the number of messages that can be sent now.
    fn available(&mut self, progress: &PublisherProgress, now_ns: u64) -> u64 {
        let arrived = progress.arrived.load(Ordering::Relaxed);
        if arrived != self.seen {
            self.seen = arrived;
            self.seen_ns = now_ns;
        }

        let sent = progress.sent.load(Ordering::Relaxed);
        let in_flight = (sent - self.written_off).saturating_sub(arrived / self.copies);
        let is_stalled = in_flight >= self.size && now_ns.saturating_sub(self.seen_ns) > STALL_NS;
        if is_stalled {
            self.written_off = sent.saturating_sub(arrived / self.copies);
            self.seen_ns = now_ns;
            return self.size;
        }
        self.size.saturating_sub(in_flight)
    }
}

/// The next action of a publisher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Permit {
    /// Send this many messages. [`Pacer::intended_ns`] gives the scheduled time of each.
    Send(u64),
    /// Wait until this time.
    At(u64),
    /// Wait until a message arrives, because the window is full.
    Blocked,
}

impl Pacer {
    /// Returns the action at time `now_ns`.
    pub(super) fn permit(&mut self, progress: &PublisherProgress, now_ns: u64) -> Permit {
        match self {
            Self::Open { start_ns, interval_ns } => {
                let sent = progress.sent.load(Ordering::Relaxed);
                // The first message is due at the start itself.
                let due = ((now_ns as f64 - *start_ns) / *interval_ns).floor() + 1.0;
                let due = if due > 0.0 { due as u64 } else { 0 };
                if due > sent {
                    Permit::Send(due - sent)
                } else {
                    Permit::At((*start_ns + sent as f64 * *interval_ns) as u64)
                }
            }
            Self::Closed(window) => match window.available(progress, now_ns) {
                0 => Permit::Blocked,
                available => Permit::Send(available),
            },
        }
    }

    /// Returns the scheduled send time of message `number`, or `now_ns` in the closed loop.
    pub(super) fn intended_ns(&self, number: u64, now_ns: u64) -> u64 {
        match self {
            Self::Open { start_ns, interval_ns } => {
                (*start_ns + number as f64 * *interval_ns) as u64
            }
            Self::Closed(_) => now_ns,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Ordering, Pacer, Permit, PublisherProgress, STALL_NS, Window};

    #[test]
    fn open_loop_catches_up_after_delay() {
        let mut pacer = Pacer::Open { start_ns: 1000.0, interval_ns: 100.0 };
        let progress = PublisherProgress::default();
        assert_eq!(pacer.permit(&progress, 500), Permit::At(1000));
        assert_eq!(pacer.permit(&progress, 1000), Permit::Send(1));
        assert_eq!(pacer.permit(&progress, 1950), Permit::Send(10));
        progress.sent.store(10, Ordering::Relaxed);
        assert_eq!(pacer.permit(&progress, 1950), Permit::At(2000));
        assert_eq!(pacer.intended_ns(3, 99_999), 1300, "the scheduled time ignores the delay");
    }

    #[test]
    fn closed_loop_counts_copies_and_recovers_from_stall() {
        let mut pacer = Pacer::Closed(Window::new(10, 2));
        let progress = PublisherProgress::default();
        assert_eq!(pacer.permit(&progress, 0), Permit::Send(10));
        progress.sent.store(10, Ordering::Relaxed);
        assert_eq!(pacer.permit(&progress, 1), Permit::Blocked);
        progress.arrived.store(7, Ordering::Relaxed);
        assert_eq!(pacer.permit(&progress, 2), Permit::Send(3), "three arrived twice");
        progress.sent.store(13, Ordering::Relaxed);
        assert_eq!(pacer.permit(&progress, STALL_NS), Permit::Blocked);
        assert_eq!(pacer.permit(&progress, STALL_NS + 3), Permit::Send(10));
        assert_eq!(pacer.permit(&progress, STALL_NS + 4), Permit::Send(10));
    }
}
