//! Counts the messages of each queue and exchange, and of the tenant (ADR 128).
//!
//! The counters change only under the broker's lock, which a message for a queue takes anyway.

use broker_api::{ConnId, MessageEvent, MessageMeter};
use hashbrown::HashMap;
use model::budget::slot_bytes;
use model::record::Exchange;

use super::{Queue, Queues};
use crate::context::Context;
use crate::context::ids::QueueId;

/// The counters that do not belong to one queue.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// The sums, which include deleted queues. A publish counts once, however many queues it reaches.
    pub(crate) total: MessageMeter,
    /// The messages that are addressed to a queue by its name.
    pub(crate) direct: MessageMeter,
    /// The exchanges that have had a message.
    pub(crate) exchanges: HashMap<Exchange, MessageMeter>,
}

impl Traffic {
    /// Estimates the memory of the counters in bytes.
    pub(super) fn memory(&self) -> usize {
        self.exchanges.len() * (slot_bytes::<(Exchange, MessageMeter)>() + MessageMeter::HEAP_BYTES)
    }

    /// Counts a message that was routed to this many queues, through an exchange or else by name.
    /// `exists` is asked before an exchange gets its counters.
    pub(crate) fn count_publish(
        &mut self,
        unix_ms: i64,
        exchange: Option<&Exchange>,
        queues: usize,
        exists: impl FnOnce() -> bool,
    ) {
        self.total.add(unix_ms, MessageEvent::Publish, 1);
        let meter = match exchange {
            None => &mut self.direct,
            Some(exchange) => match self.exchanges.get_mut(exchange) {
                Some(meter) => meter,
                None if exists() => self.exchanges.entry(exchange.clone()).or_default(),
                None => return,
            },
        };
        meter.add(unix_ms, MessageEvent::Publish, 1);
        meter.add(unix_ms, MessageEvent::PublishOut, queues);
    }
}

impl Queues {
    /// Counts events of a queue's consumers, and returns the queue.
    #[inline]
    pub(super) fn count(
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
            self.count(cx, id, MessageEvent::Deliver, records);
        }
    }
}
