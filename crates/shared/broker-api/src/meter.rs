//! Counts the messages of a queue, an exchange, a channel or a tenant (ADR 128).
//!
//! Time is divided into fixed intervals. A counter starts the next interval with its first event in
//! it, so rates need no timer, and an idle resource costs no work.

use strum::{IntoStaticStr, VariantArray};

/// The length of the intervals over which rates are measured, in milliseconds.
pub const METER_INTERVAL_MS: u64 = 5_000;

/// An event that a [`MessageMeter`] counts. The order is part of the messages between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum MessageEvent {
    /// A message was published, or has entered a queue.
    Publish,
    /// A published message was routed to a queue. It counts once for each queue.
    PublishOut,
    /// A consumer has got a message that it must acknowledge.
    Deliver,
    /// A consumer has got a message that needs no acknowledgement.
    DeliverNoAck,
    /// A delivery was acknowledged.
    Ack,
    /// A delivered or pulled message had been delivered before.
    Redeliver,
    /// A client has pulled a message that it must acknowledge.
    Get,
    /// A client has pulled a message that needs no acknowledgement.
    GetNoAck,
    /// A client has pulled from an empty queue.
    GetEmpty,
    /// A publish was confirmed.
    Confirm,
    /// An unroutable message was returned to its publisher.
    ReturnUnroutable,
    /// An unroutable message was dropped.
    DropUnroutable,
}

impl MessageEvent {
    /// Returns the event of a delivery to a consumer.
    pub const fn deliver(needs_ack: bool) -> Self {
        if needs_ack { Self::Deliver } else { Self::DeliverNoAck }
    }

    /// Returns the event of a pulled message.
    pub const fn get(needs_ack: bool) -> Self {
        if needs_ack { Self::Get } else { Self::GetNoAck }
    }
}

/// The reading of one counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventCount {
    /// The number of all events.
    pub total: u64,
    /// The number of events in the last complete interval.
    pub recent: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
struct Counter {
    total: u64,
    /// The number of the latest interval with an event.
    interval: u64,
    /// The events in that interval, and in the one before it.
    current: u32,
    previous: u32,
}

impl Counter {
    /// Makes an interval the current one. The time of a worker can be slightly behind that of
    /// another, so the interval before the current one changes nothing.
    fn advance(&mut self, unix_ms: i64) {
        let interval = unix_ms.max(0).unsigned_abs() / METER_INTERVAL_MS;
        if interval == self.interval || interval + 1 == self.interval {
            return;
        }
        let is_next = interval.checked_sub(1) == Some(self.interval);
        self.previous = if is_next { self.current } else { 0 };
        self.current = 0;
        self.interval = interval;
    }
}

/// The counters of one resource. It allocates nothing before the first event.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct MessageMeter(Vec<Counter>);

impl MessageMeter {
    /// The largest size of the counters on the heap, in bytes.
    pub const HEAP_BYTES: usize = MessageEvent::VARIANTS.len() * size_of::<Counter>();

    /// Counts events that happen at `unix_ms`.
    #[inline]
    pub fn add(&mut self, unix_ms: i64, event: MessageEvent, count: usize) {
        let index = event as usize;
        let interval = unix_ms.cast_unsigned() / METER_INTERVAL_MS;
        let counter = match self.0.get_mut(index) {
            Some(counter) if counter.interval == interval => counter,
            Some(_) | None => self.advanced(index, unix_ms),
        };
        counter.total += count as u64;
        counter.current = counter.current.saturating_add(count.try_into().unwrap_or(u32::MAX));
    }

    /// Returns a counter for its first event in an interval.
    #[cold]
    fn advanced(&mut self, index: usize, unix_ms: i64) -> &mut Counter {
        if index >= self.0.len() {
            self.0.reserve_exact(index + 1 - self.0.len());
            self.0.resize(index + 1, Counter::default());
        }
        self.0[index].advance(unix_ms);
        &mut self.0[index]
    }

    /// Returns the number of all events of one kind.
    pub fn total(&self, event: MessageEvent) -> u64 {
        self.0.get(event as usize).map_or(0, |counter| counter.total)
    }

    /// Returns the names and the readings of the events that have happened at least once.
    pub fn read(&self, unix_ms: i64) -> impl Iterator<Item = (&'static str, EventCount)> {
        let used =
            self.0.iter().copied().zip(MessageEvent::VARIANTS).filter(|(it, _)| it.total > 0);
        used.map(move |(mut counter, event)| {
            counter.advance(unix_ms);
            (event.into(), EventCount { total: counter.total, recent: counter.previous.into() })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(meter: &MessageMeter, unix_ms: i64) -> Vec<(u64, u64)> {
        meter.read(unix_ms).map(|(_, count)| (count.total, count.recent)).collect()
    }

    #[test]
    fn meter_reports_the_last_complete_interval() {
        let mut meter = MessageMeter::default();
        meter.add(100_000, MessageEvent::Ack, 3);
        assert_eq!(reading(&meter, 104_999), [(3, 0)]);
        assert_eq!(reading(&meter, 105_000), [(3, 3)]);
        meter.add(105_000, MessageEvent::Ack, 1);
        meter.add(104_999, MessageEvent::Ack, 1);
        assert_eq!(reading(&meter, 109_000), [(5, 3)]);
        assert_eq!(reading(&meter, 110_000), [(5, 2)]);
        assert_eq!(reading(&meter, 115_000), [(5, 0)]);
    }

    #[test]
    fn meter_continues_when_the_clock_steps_back() {
        let mut meter = MessageMeter::default();
        meter.add(100_000, MessageEvent::Publish, 3);
        meter.add(50_000, MessageEvent::Publish, 2);
        assert_eq!(reading(&meter, 55_000), [(5, 2)]);
    }

    #[test]
    fn meter_names_each_event() {
        for &event in MessageEvent::VARIANTS {
            let name: &str = event.into();
            let mut meter = MessageMeter::default();
            meter.add(0, event, 1);
            assert_eq!(meter.read(0).map(|(name, _)| name).collect::<Vec<_>>(), [name]);
        }
    }
}
