//! Delays the planned end of a connection until its requests are answered.
//!
//! A client cannot tell whether a request without an answer was executed, and some report it as
//! failed. A connection that is to end therefore first *stops*: it takes no more input, and gets
//! [`broker_api::Notice::Draining`] only after its replies.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use broker_api::{Request, RequestId};

/// The longest wait for a reply. It covers an election, and lets a node without a quorum stop.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for the reply to a request that can wait for messages or for other clients.
const POLL_TIMEOUT: Duration = Duration::from_millis(300);
/// The time that a client has to process its last reply. pika reports a request as failed if it reads
/// the end of the connection together with the reply.
const QUIET_TIME: Duration = Duration::from_millis(100);

/// The progress of a connection that stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    /// It has waited for its replies since this time.
    Waiting(Instant),
    /// It has waited for no reply since this time.
    Quiet(Instant),
    /// Its wait is over, and the notice is on its way again.
    Due,
}

/// The connections of one worker that stop, by their slots.
#[derive(Debug, Default)]
pub struct StoppingConnections {
    stops: BTreeMap<u32, Stop>,
    /// The requests in flight that are not answered promptly, of all connections.
    polls: BTreeSet<(u32, RequestId)>,
}

impl StoppingConnections {
    /// Records a request that awaits a reply.
    #[inline]
    pub fn on_request(&mut self, slot: u32, id: RequestId, request: &Request) {
        if !request.is_answered_promptly() {
            self.polls.insert((slot, id));
        }
    }

    /// Records the reply to a request. That to a publish need not be reported.
    #[inline]
    pub fn on_reply(&mut self, slot: u32, id: RequestId) {
        if !self.polls.is_empty() {
            self.polls.remove(&(slot, id));
        }
    }

    /// Returns `true` if the session of a connection can get `Draining` now. Otherwise the connection
    /// stops until [`Self::take_due`] returns it.
    pub fn admit_notice(&mut self, now: Instant, slot: u32) -> bool {
        let is_due = *self.stops.entry(slot).or_insert(Stop::Waiting(now)) == Stop::Due;
        if is_due {
            self.stops.remove(&slot);
        }
        is_due
    }

    /// Returns the connections whose wait is over, each only once. The caller must send them
    /// `Draining` again. `in_flight_of` gives the number of a connection's unanswered requests.
    pub fn take_due(&mut self, now: Instant, mut in_flight_of: impl FnMut(u32) -> u32) -> Vec<u32> {
        let mut due = Vec::new();
        for (&slot, stop) in &mut self.stops {
            match *stop {
                Stop::Waiting(since) => {
                    let in_flight = in_flight_of(slot) as usize;
                    let polls = self.polls.range(requests_of(slot)).count();
                    let timeout = if in_flight > polls { REPLY_TIMEOUT } else { POLL_TIMEOUT };
                    if in_flight == 0 || now >= since + timeout {
                        *stop = Stop::Quiet(now);
                    }
                }
                Stop::Quiet(since) if now >= since + QUIET_TIME => {
                    *stop = Stop::Due;
                    due.push(slot);
                }
                Stop::Quiet(_) | Stop::Due => {}
            }
        }
        due
    }

    /// Returns `true` if a connection must not get input.
    #[inline]
    pub fn contains(&self, slot: u32) -> bool {
        !self.stops.is_empty() && self.stops.contains_key(&slot)
    }

    /// Returns `true` if no connection stops.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.stops.is_empty()
    }

    /// Returns `true` if [`Self::take_due`] has yet to return a connection.
    pub fn is_any_waiting(&self) -> bool {
        self.stops.values().any(|stop| *stop != Stop::Due)
    }

    /// Forgets a connection whose session has ended.
    pub fn remove(&mut self, slot: u32) {
        self.stops.remove(&slot);
        self.polls.extract_if(requests_of(slot), |_| true).for_each(drop);
    }
}

fn requests_of(slot: u32) -> RangeInclusive<(u32, RequestId)> {
    (slot, RequestId(0))..=(slot, RequestId::NONE)
}

#[cfg(test)]
mod tests {
    use broker_api::{CreditChange, QueueRequest};

    use super::*;

    /// Returns a connection 1 that has a request with the id 7 in flight, which waits for messages.
    fn with_poll() -> StoppingConnections {
        let mut stopping = StoppingConnections::default();
        let drain = QueueRequest::Credit { number: 1, change: CreditChange::Drain };
        stopping.on_request(1, RequestId(7), &drain.into());
        stopping
    }

    /// Stops connection 1, and returns the time until its session gets the notice.
    fn duration_of_stop(mut stopping: StoppingConnections, in_flight: u32) -> Duration {
        let start = Instant::now();
        let mut now = start;
        assert!(!stopping.admit_notice(now, 1));
        while stopping.take_due(now, |_| in_flight).is_empty() {
            now += Duration::from_millis(10);
        }

        assert!(stopping.contains(1));
        assert!(stopping.admit_notice(now, 1));
        assert!(stopping.is_empty());
        now - start
    }

    #[test]
    fn idle_connection_waits_only_for_the_quiet_time() {
        assert_eq!(duration_of_stop(StoppingConnections::default(), 0), QUIET_TIME);
    }

    #[test]
    fn connection_waits_briefly_for_a_poll_and_long_for_a_write() {
        assert_eq!(duration_of_stop(with_poll(), 1), POLL_TIMEOUT + QUIET_TIME);
        assert_eq!(duration_of_stop(with_poll(), 2), REPLY_TIMEOUT + QUIET_TIME);
    }

    #[test]
    fn answered_poll_does_not_shorten_the_wait_for_a_write() {
        let mut stopping = with_poll();
        stopping.on_reply(1, RequestId(7));
        assert_eq!(duration_of_stop(stopping, 1), REPLY_TIMEOUT + QUIET_TIME);
    }
}
