//! Counts the messages of each queue and exchange, and of the tenant (ADR 128).
//!
//! The counters change only under the broker's lock, which a message for a queue takes anyway.

use std::collections::VecDeque;

use broker_api::{ConnId, MessageEvent, MessageMeter};
use hashbrown::HashMap;
use model::budget::slot_bytes;
use model::record::{Address, Exchange};

use super::{Queue, Queues};
use crate::context::Context;
use crate::context::ids::QueueId;
use crate::context::message::detached_address;

/// Maximum number of recent unroutable keys of a tenant, and of one of its exchanges.
const KEYS_MAX: usize = 100;
const KEYS_PER_EXCHANGE_MAX: usize = 10;
/// The estimated memory of such a key in bytes. A routing key has at most 255 bytes before escaping.
const KEY_BYTES: usize = 1024;

/// An address whose recent messages have reached no queue, subscriber or stream.
#[derive(Clone, Debug)]
pub struct UnroutableKey {
    /// The exchange that counts the messages, or `None` for the default exchange.
    pub exchange: Option<Exchange>,
    /// The address.
    pub address: Address,
    /// The number of messages since the address has entered the list.
    pub messages: u64,
    /// The Unix time of the last message in milliseconds.
    pub last_ms: i64,
}

/// The counters that do not belong to one queue.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// The sums, which include deleted queues. A publish counts once, however many queues it reaches.
    pub(crate) total: MessageMeter,
    /// The messages that are addressed to a queue by its name.
    pub(crate) direct: MessageMeter,
    /// The exchanges that have had a message.
    pub(crate) exchanges: HashMap<Exchange, MessageMeter>,
    /// The recent unroutable keys, the latest first.
    pub(crate) unroutable: VecDeque<UnroutableKey>,
}

impl Traffic {
    /// Estimates the memory of the counters in bytes.
    pub(super) fn memory(&self) -> usize {
        self.exchanges.len() * (slot_bytes::<(Exchange, MessageMeter)>() + MessageMeter::HEAP_BYTES)
            + self.unroutable.len() * KEY_BYTES
    }

    /// Forgets the counters and the keys of a deleted exchange.
    pub(crate) fn remove_exchange(&mut self, exchange: &Exchange) {
        self.exchanges.remove(exchange);
        self.unroutable.retain(|key| key.exchange.as_ref() != Some(exchange));
    }

    /// Counts an unroutable message after [`Self::count_publish`], and remembers its address. Returns
    /// the number of such events of the exchange, or of the tenant if the exchange has been deleted.
    pub(crate) fn count_unroutable(
        &mut self,
        unix_ms: i64,
        exchange: Option<&Exchange>,
        address: &Address,
        event: MessageEvent,
    ) -> u64 {
        self.total.add(unix_ms, event, 1);
        let meter = match exchange {
            Some(exchange) => self.exchanges.get_mut(exchange),
            None => Some(&mut self.direct),
        };
        let Some(meter) = meter else { return self.total.total(event) };
        meter.add(unix_ms, event, 1);
        let events = meter.total(event);

        self.remember_unroutable(unix_ms, exchange, address);
        events
    }

    /// Counts a message for an address, and moves the address to the front of the recent keys.
    fn remember_unroutable(
        &mut self,
        unix_ms: i64,
        exchange: Option<&Exchange>,
        address: &Address,
    ) {
        let keys = &mut self.unroutable;
        let known = keys.iter().position(|key| key.address == *address);
        let key = known.and_then(|index| keys.remove(index)).unwrap_or_else(|| {
            // The address is new. Remove the oldest key of its exchange if that is at its limit, or
            // else the oldest of all if the list is full. Otherwise the index `KEYS_MAX - 1` is out
            // of range, and nothing is removed.
            let mut of_exchange =
                (0..keys.len()).filter(|index| keys[*index].exchange.as_ref() == exchange);
            let oldest = of_exchange.nth(KEYS_PER_EXCHANGE_MAX - 1).unwrap_or(KEYS_MAX - 1);
            keys.remove(oldest);
            let exchange = exchange.cloned();
            let address = detached_address(address);
            UnroutableKey { exchange, address, messages: 0, last_ms: 0 }
        });
        keys.push_front(UnroutableKey { messages: key.messages + 1, last_ms: unix_ms, ..key });
    }

    /// Counts a message that was routed to this many queues, through an exchange or else by name.
    /// `exists` is asked before an exchange gets its counters.
    pub(crate) fn count_publishes(
        &mut self,
        unix_ms: i64,
        exchange: Option<&Exchange>,
        messages: usize,
        queues: usize,
        exists: impl FnOnce() -> bool,
    ) {
        self.total.add(unix_ms, MessageEvent::Publish, messages);
        let meter = match exchange {
            None => &mut self.direct,
            Some(exchange) => match self.exchanges.get_mut(exchange) {
                Some(meter) => meter,
                None if exists() => self.exchanges.entry(exchange.clone()).or_default(),
                None => return,
            },
        };
        meter.add(unix_ms, MessageEvent::Publish, messages);
        meter.add(unix_ms, MessageEvent::PublishOut, messages * queues);
    }
}

impl Queues {
    /// Counts events of a queue's consumers, and returns the queue.
    #[inline]
    pub(super) fn count_event(
        &mut self,
        cx: &impl Context,
        id: QueueId,
        event: MessageEvent,
        n: usize,
    ) -> Option<&mut Queue> {
        let queue = self.map.get_mut(&id)?;
        queue.meter.add(cx.now().unix_ms, event, n);
        self.traffic.total.add(cx.now().unix_ms, event, n);
        Some(queue)
    }

    /// Counts a message that was appended directly to the stream of a stream queue.
    pub(crate) fn count_stream_append(&mut self, cx: &impl Context, id: QueueId) {
        if let Some(queue) = self.map.get_mut(&id) {
            queue.meter.add(cx.now().unix_ms, MessageEvent::Publish, 1);
        }
    }

    /// Counts the records that a tail reader has got, if it is the consumer of a stream queue.
    pub(crate) fn count_stream_read(
        &mut self,
        cx: &impl Context,
        (conn, number): (ConnId, u32),
        records: usize,
    ) {
        let queue = self.clients.get(conn).and_then(|client| client.consumers.get(&number));
        if let Some(id) = queue.copied() {
            self.count_event(cx, id, MessageEvent::Deliver, records);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(traffic: &mut Traffic, exchange: usize, key: usize) -> u64 {
        let exchange = Exchange::named(&exchange.to_string());
        let subject = model::render::amqp::parse(key.to_string().as_bytes()).unwrap();
        let address = Address::Subject(exchange.clone(), subject);
        traffic.count_publishes(0, Some(&exchange), 1, 0, || true);
        traffic.count_unroutable(0, Some(&exchange), &address, MessageEvent::DropUnroutable)
    }

    #[test]
    fn busy_exchange_does_not_displace_the_keys_of_another() {
        let mut traffic = Traffic::default();
        publish(&mut traffic, 0, 0);
        for key in 0..500 {
            publish(&mut traffic, 1, key);
        }
        assert_eq!(publish(&mut traffic, 0, 0), 2);
        assert_eq!(traffic.unroutable.len(), KEYS_PER_EXCHANGE_MAX + 1);
        assert_eq!(traffic.unroutable[0].messages, 2);
        traffic.remove_exchange(&Exchange::named("1"));
        assert_eq!(traffic.unroutable.len(), 1);
    }

    #[test]
    fn keys_of_a_tenant_are_limited() {
        let mut traffic = Traffic::default();
        for exchange in 0..500 {
            publish(&mut traffic, exchange, 0);
        }
        assert_eq!(traffic.unroutable.len(), KEYS_MAX);
        assert_eq!(traffic.total.total(MessageEvent::DropUnroutable), 500);
    }
}
