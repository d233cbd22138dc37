//! Throttles connections whose token buckets are overdrawn.
//!
//! A connection over its inbound rate is not read, so TCP backpressure slows the client down in any
//! protocol. A connection over its outbound rate is not written to, and its output builds up as it
//! does for a slow consumer.
//!
//! A publisher whose subscriber is about to be disconnected as a slow consumer is paced: it gets a
//! temporary inbound rate (ADR 36).

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use super::rate_buckets::{ClientBuckets, Rate, TokenBucket, as_f64};

/// The inbound rate of a paced publisher in bytes per second. nats-server's stalls allow about
/// 6 MB/s, so every subscriber that it keeps connected also stays connected here.
const PACED_BYTES_PER_SECOND: f64 = 2.0 * 1024.0 * 1024.0;

/// The bytes that a publisher can send without a pause when pacing starts.
const PACED_BURST_BYTES: f64 = 32.0 * 1024.0;

/// How long pacing lasts after the last message for the congested subscriber.
const PACED_FOR: Duration = Duration::from_millis(50);

/// The smallest read of a connection with an inbound rate, in bytes.
const READ_BYTES_MIN: u64 = 128;

fn block(blocked_until: &mut Option<Instant>, now: Instant, wait: Duration) {
    if !wait.is_zero() {
        *blocked_until = (*blocked_until).max(Some(now + wait));
    }
}

/// The directions in which the rates of a connection allow traffic now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AllowedIo {
    pub(crate) reads: bool,
    pub(crate) writes: bool,
}

impl AllowedIo {
    pub(crate) const BOTH: Self = Self { reads: true, writes: true };
}

/// The rate limiter of one connection.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    buckets: ClientBuckets,
    reads_at: Option<Instant>,
    writes_at: Option<Instant>,
    /// The temporary inbound rate of a paced publisher, and the time at which it ends.
    pace: Option<(TokenBucket, Instant)>,
    /// The average size of the last published messages, and the bytes received since.
    message_bytes: usize,
    partial_bytes: usize,
    /// The charged deliveries that wait for `writes_at`.
    held_messages: usize,
    /// The fetched records that the next write is charged for.
    fetched_records: usize,
}

impl RateLimiter {
    /// Returns `true` if any rate applies.
    fn has_rate(&self) -> bool {
        self.pace.is_some() || !self.buckets.is_empty()
    }

    /// Returns the wait after a charge. Acknowledgements and pings do not wait for the messages of
    /// other connections.
    fn take(&self, now: Instant, rate: Rate, amount: usize) -> Duration {
        if amount == 0 {
            Duration::ZERO
        } else {
            self.buckets.take(now, rate, as_f64(amount as u64))
        }
    }

    /// Charges inbound traffic.
    pub(crate) fn received(&mut self, now: Instant, messages: usize, bytes: usize) {
        let wait =
            self.take(now, Rate::MessagesIn, messages).max(self.take(now, Rate::BytesIn, bytes));
        block(&mut self.reads_at, now, wait);

        self.partial_bytes = self.partial_bytes.saturating_add(bytes);
        if let Some(average) = self.partial_bytes.checked_div(messages) {
            self.message_bytes = average;
            self.partial_bytes = 0;
        }

        self.pace.take_if(|(_, until)| *until <= now);
        if let Some((bucket, _)) = &mut self.pace {
            block(&mut self.reads_at, now, bucket.take(now, as_f64(bytes as u64)));
        }
    }

    /// Charges outbound traffic.
    pub(crate) fn sent(&mut self, now: Instant, messages: usize, bytes: usize) {
        let fetched = if bytes > 0 { std::mem::take(&mut self.fetched_records) } else { 0 };
        let message_wait = self.take(now, Rate::MessagesOut, messages + fetched);
        let byte_wait = self.take(now, Rate::BytesOut, bytes);
        block(&mut self.writes_at, now, message_wait.max(byte_wait));
        self.held_messages = if self.can_write() { 0 } else { self.held_messages + messages };
    }

    /// Counts the records of a response. They are charged after its write, because a client would
    /// repeat a large fetch that it has to wait for.
    pub(crate) fn fetched(&mut self, records: usize) {
        self.fetched_records += records;
    }

    /// Returns the size of the next read. One read of each connection overdraws a shared bucket by
    /// about a second, where full reads could take minutes to pay off.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
    fn read_limit(&self) -> u64 {
        let of_messages =
            self.buckets.equal_part(Rate::MessagesIn) * as_f64(self.message_bytes.max(1) as u64);
        // The reads double while they complete no message.
        let of_messages = (of_messages as u64).max(self.partial_bytes as u64);
        of_messages.min(self.buckets.equal_part(Rate::BytesIn) as u64).max(READ_BYTES_MIN)
    }

    /// Returns `true` if the socket may be read.
    fn can_read(&self) -> bool {
        self.reads_at.is_none()
    }

    /// Returns `true` if the socket may be written to.
    fn can_write(&self) -> bool {
        self.writes_at.is_none()
    }

    /// Returns the earliest time at which throttling ends.
    fn resume_at(&self) -> Option<Instant> {
        [self.reads_at, self.writes_at].into_iter().flatten().min()
    }

    /// Ends the throttling that has expired by `now`.
    fn advance(&mut self, now: Instant) {
        self.reads_at.take_if(|at| *at <= now);
        if self.writes_at.take_if(|at| *at <= now).is_some() {
            self.held_messages = 0;
        }
    }

    /// Replaces the buckets. The connection waits for their debt, so that short connections cannot
    /// exceed the rate.
    pub(crate) fn set_buckets(&mut self, buckets: ClientBuckets, now: Instant) {
        *self = Self { buckets, ..Self::default() };
        block(&mut self.reads_at, now, self.buckets.inbound_debt(now));
    }
}

/// The rate limiters of one worker. Connections without a rate limit have no entry.
#[derive(Debug, Default)]
pub(crate) struct RateLimiters {
    by_slot: HashMap<u32, Box<RateLimiter>>,
    /// Throttled connections, ordered by the time at which they resume.
    throttled: BTreeSet<(Instant, u32)>,
}

impl RateLimiters {
    /// Returns `true` if no connection has a rate limit.
    pub(crate) fn is_empty(&self) -> bool {
        self.by_slot.is_empty()
    }

    /// Gives a connection a limiter unless it has one.
    pub(crate) fn insert(&mut self, slot: u32) {
        self.by_slot.entry(slot).or_default();
    }

    /// Returns the most bytes that the next read of a connection may take.
    #[inline]
    pub(crate) fn read_limit(&self, slot: u32) -> u64 {
        if self.is_empty() {
            return u64::MAX;
        }
        self.by_slot.get(&slot).map_or(u64::MAX, |limiter| limiter.read_limit())
    }

    /// Starts or extends the pacing of a publisher. Returns `true` if it was not paced.
    pub(crate) fn pace(&mut self, slot: u32, now: Instant) -> bool {
        let limiter = self.by_slot.entry(slot).or_default();
        let current = limiter.pace.take().filter(|(_, until)| *until > now);
        let starts = current.is_none();
        let bucket = match current {
            Some((bucket, _)) => bucket,
            None => TokenBucket {
                per_second: PACED_BYTES_PER_SECOND,
                tokens: PACED_BURST_BYTES,
                updated_at: now,
            },
        };
        limiter.pace = Some((bucket, now + PACED_FOR));
        starts
    }

    pub(crate) fn remove(&mut self, slot: u32) {
        let Some(limiter) = self.by_slot.remove(&slot) else { return };
        if let Some(until) = limiter.resume_at() {
            // The other connections must not wait for the backlog of a slow consumer that has gone.
            let refund = -as_f64(limiter.held_messages as u64);
            limiter.buckets.take(Instant::now(), Rate::MessagesOut, refund);
            self.throttled.remove(&(until, slot));
        }
    }

    /// Applies `record_usage` to a connection's limiter. Returns whether the connection may be read
    /// and written to, or `None` if it has no limiter.
    pub(crate) fn charge(
        &mut self,
        slot: u32,
        record_usage: impl FnOnce(&mut RateLimiter),
    ) -> Option<AllowedIo> {
        let limiter = self.by_slot.get_mut(&slot)?;
        let old_resume_at = limiter.resume_at();
        record_usage(limiter);
        let resume_at = limiter.resume_at();
        // `throttled` is ordered by the time at which a connection resumes, so move its entry.
        if old_resume_at != resume_at {
            if let Some(until) = resume_at {
                self.throttled.insert((until, slot));
            }
            if let Some(until) = old_resume_at {
                self.throttled.remove(&(until, slot));
            }
        }

        let allowed = AllowedIo { reads: limiter.can_read(), writes: limiter.can_write() };
        let is_throttled = resume_at.is_some();
        if !is_throttled && !limiter.has_rate() {
            // Remove a limiter without a rate: it existed only for a temporary pause, now over.
            self.by_slot.remove(&slot);
        }
        Some(allowed)
    }

    /// Returns `true` if the connection is over its outbound rate.
    pub(crate) fn is_write_throttled(&self, slot: u32) -> bool {
        self.by_slot.get(&slot).is_some_and(|limiter| !limiter.can_write())
    }

    /// Returns the time at which a throttled connection is read again.
    pub(crate) fn read_resumes_at(&self, slot: u32) -> Option<Instant> {
        self.by_slot.get(&slot)?.reads_at
    }

    /// Returns the time at which the next connection resumes.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.throttled.first().map(|(until, _)| *until)
    }

    /// Returns the next connection whose throttling has expired, and whether it may be read and
    /// written to.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<(u32, AllowedIo)> {
        let (_, slot) = *self.throttled.first().filter(|(until, _)| *until <= now)?;
        let allowed = self.charge(slot, |limiter| limiter.advance(now))?;
        Some((slot, allowed))
    }
}

#[cfg(test)]
mod tests {
    use broker::{Quota, RateLimit};

    use super::*;
    use crate::limits::rate_buckets::SharedRates;

    fn limiter(node: &SharedRates, quota: Quota, now: Instant) -> RateLimiter {
        let mut limiter = RateLimiter::default();
        limiter
            .set_buckets(node.buckets(&[RateLimit { owner: Some("a".into()), quota }], now), now);
        limiter
    }

    #[test]
    fn limiter_allows_one_second_burst_then_its_rate() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let quota = Quota { messages_in: Some(10), ..Quota::default() };
        let mut limiter = limiter(&SharedRates::default(), quota, start);
        limiter.received(start, 10, 1_000_000);
        assert!(limiter.can_read() && limiter.can_write());
        limiter.received(start, 5, 0);
        assert!(!limiter.can_read() && limiter.can_write());
        assert_eq!(limiter.resume_at(), Some(at(500)));
        limiter.advance(at(499));
        assert!(!limiter.can_read());
        limiter.advance(at(500));
        assert!(limiter.can_read());
        limiter.received(at(500), 1, 0);
        assert_eq!(limiter.resume_at(), Some(at(600)));
    }

    #[test]
    fn paced_publisher_pauses_after_a_burst_until_pacing_expires() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut limiters = RateLimiters::default();
        let read = |limiters: &mut RateLimiters, ms| {
            limiters.charge(1, |limiter| limiter.received(at(ms), 0, 32 * 1024))
        };
        assert!(limiters.pace(1, start) && !limiters.pace(1, start));
        assert_eq!(read(&mut limiters, 0), Some(AllowedIo::BOTH));
        assert_eq!(read(&mut limiters, 0), Some(AllowedIo { reads: false, writes: true }));
        assert_eq!(limiters.pop_due(at(15)), None);
        assert_eq!(limiters.pop_due(at(16)), Some((1, AllowedIo::BOTH)));
        assert_eq!(read(&mut limiters, 50), Some(AllowedIo::BOTH));
        assert!(limiters.is_empty());
    }

    #[test]
    fn debt_delays_publishers_and_new_connections_but_no_acknowledgement() {
        let node = SharedRates::default();
        let now = Instant::now();
        let connect = || limiter(&node, Quota { messages_in: Some(10), ..Quota::default() }, now);
        let mut publisher = connect();
        let mut other = connect();
        publisher.received(now, 20, 0);
        other.received(now, 0, 100);
        assert!(other.can_read() && !connect().can_read());
        other.received(now, 10, 0);
        assert_eq!(other.resume_at(), Some(now + Duration::from_secs(2)));
    }

    #[test]
    fn fetched_records_are_charged_after_their_write() {
        let quota = Quota { messages_out: Some(10), ..Quota::default() };
        let now = Instant::now();
        let mut limiter = limiter(&SharedRates::default(), quota, now);
        limiter.fetched(30);
        assert!(limiter.can_write());
        limiter.sent(now, 0, 1);
        assert_eq!(limiter.resume_at(), Some(now + Duration::from_secs(2)));
    }

    #[test]
    fn throttled_connections_resume_in_deadline_order() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut limiters = RateLimiters::default();
        for (slot, rate) in [(1, 10), (2, 20)] {
            let quota = Quota { bytes_out: Some(rate), ..Quota::default() };
            limiters.by_slot.insert(slot, Box::new(limiter(&SharedRates::default(), quota, start)));
            let allowed = limiters.charge(slot, |limiter| limiter.sent(start, 1, 30));
            assert_eq!(allowed, Some(AllowedIo { reads: true, writes: false }));
        }
        assert_eq!(limiters.charge(3, |_| {}), None);
        assert_eq!(limiters.next(), Some(at(500)));
        assert_eq!(limiters.pop_due(at(499)), None);
        assert_eq!(limiters.pop_due(at(2000)), Some((2, AllowedIo::BOTH)));
        limiters.remove(1);
        assert_eq!((limiters.pop_due(at(2000)), limiters.next()), (None, None));
    }
}
