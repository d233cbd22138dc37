//! The earlier values of a queue's message TTL (ADR 104).
//!
//! A message keeps the TTL that its queue had when the message arrived, as in RabbitMQ. A policy can
//! change that TTL, so a durable queue stores the earlier values while messages from their time remain.
//!
//! ```text
//! row: ([queue offset at which the TTL was replaced: u64][TTL in ms, or u64::MAX for none: u64])*
//! ```

use bytes::Bytes;
use storage::{Engine, Op};

use crate::context::ids::QueueId;
use crate::context::tables::table;

/// Maximum number of earlier TTLs. Beyond it, the oldest two become one with the longer TTL.
const PERIODS_MAX: usize = 64;
const NO_TTL: u64 = u64::MAX;

/// The TTL of the messages below a queue offset.
#[derive(Clone, Copy, Debug)]
struct TtlPeriod {
    below: u64,
    ttl_ms: u64,
}

/// The earlier TTLs of one queue, oldest first.
#[derive(Debug, Default)]
pub(super) struct TtlHistory(Vec<TtlPeriod>);

impl TtlHistory {
    pub(super) fn read(engine: &dyn Engine, queue: QueueId) -> Self {
        let row = engine.get(table::QUEUE_TTLS, &key(queue)).unwrap_or_default();
        let (pairs, _) = row.as_chunks::<8>().0.as_chunks::<2>();
        let numbers = pairs.iter().map(|pair| pair.map(u64::from_be_bytes));
        Self(numbers.map(|[below, ttl_ms]| TtlPeriod { below, ttl_ms }).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the TTL of the message at a queue offset. `current` is the queue's present TTL.
    pub(super) fn ttl_at(&self, queue_offset: u64, current: Option<u64>) -> Option<u64> {
        let period = self.0.iter().find(|period| queue_offset < period.below);
        period.map_or(current, |period| Some(period.ttl_ms).filter(|ttl| *ttl != NO_TTL))
    }

    /// Records that `ttl_ms` applies to no further messages. Returns the operation that stores this,
    /// unless no stored message has that TTL.
    pub(super) fn end_period(
        &mut self,
        engine: &dyn Engine,
        queue: QueueId,
        ttl_ms: Option<u64>,
    ) -> Option<Op> {
        let first_stored = engine.refs(queue.log(), 0, 1).pop()?.queue_offset;
        let below = engine.bounds(queue.log())?.end;
        let periods = &mut self.0;
        if periods.last().is_some_and(|last| last.below == below) {
            // No message has arrived since the last change.
            return None;
        }

        // Forget the periods whose messages have all left the queue.
        periods.retain(|period| period.below > first_stored);
        periods.push(TtlPeriod { below, ttl_ms: ttl_ms.unwrap_or(NO_TTL) });
        if periods.len() > PERIODS_MAX {
            // Merge the two oldest periods. Keep the longer TTL, so that no message expires early.
            let oldest = periods.remove(0);
            periods[0].ttl_ms = periods[0].ttl_ms.max(oldest.ttl_ms);
        }

        let numbers = periods.iter().flat_map(|period| [period.below, period.ttl_ms]);
        let value = numbers.flat_map(u64::to_be_bytes).collect();
        Some(Op::Put { table: table::QUEUE_TTLS, key: key(queue), value })
    }

    /// Returns the operation that removes the row, if there is one.
    pub(super) fn remove_op(&self, queue: QueueId) -> Option<Op> {
        (!self.is_empty()).then(|| Op::Remove { table: table::QUEUE_TTLS, key: key(queue) })
    }
}

fn key(queue: QueueId) -> Bytes {
    Bytes::copy_from_slice(&queue.0.to_be_bytes())
}
