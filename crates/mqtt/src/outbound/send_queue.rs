//! The queue of messages that wait for capacity in the client's send window.

use std::collections::VecDeque;
use std::sync::Arc;

use model::limits::Limits;

use super::{MIN_CAPACITY, Outgoing};

/// Retained deliveries pause when the queue exceeds its limits divided by this value.
const NEAR_CAPACITY_DIVISOR: usize = 4;

/// Messages in send order.
///
/// Transient messages are limited by count and by size, and are dropped beyond the limits.
#[derive(Debug, Default)]
pub(crate) struct SendQueue {
    messages: VecDeque<Outgoing>,
    /// Number of transient messages.
    live: usize,
    /// Total size of the transient messages.
    live_bytes: usize,
    /// Memory charged for all messages.
    memory: usize,
}

impl SendQueue {
    /// Returns `true` if another transient message fits. The first one always fits, because the
    /// message size limit bounds it.
    pub(crate) fn has_capacity(&self, outgoing: &Outgoing, limits: &Limits) -> bool {
        let bytes = self.live_bytes + outgoing.message.record.size();
        self.live == 0
            || (self.live < limits.max_queued_messages && bytes <= limits.max_pending_bytes)
    }

    /// Returns `true` if the queue is full enough that the broker should pause deliveries.
    pub(crate) fn is_near_capacity(&self, limits: &Limits) -> bool {
        self.live > limits.max_queued_messages / NEAR_CAPACITY_DIVISOR
            || self.live_bytes > limits.max_pending_bytes / NEAR_CAPACITY_DIVISOR
    }

    /// Returns the approximate memory use of the queued messages.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    pub(crate) fn push(&mut self, mut outgoing: Outgoing) {
        // Split the cost among the queues that share the message. The delivery holds one more
        // reference.
        let sharers = (Arc::strong_count(&outgoing.message) - 1).max(1);
        let share = outgoing.message.record.size() / sharers;
        outgoing.memory = u32::try_from(size_of::<Outgoing>() + share).unwrap_or(u32::MAX);
        self.memory += outgoing.memory as usize;
        if outgoing.is_live() {
            self.live += 1;
            self.live_bytes += outgoing.message.record.size();
        }
        self.messages.push_back(outgoing);
    }

    pub(crate) fn pop(&mut self) -> Option<Outgoing> {
        let outgoing = self.messages.pop_front()?;
        self.memory -= outgoing.memory as usize;
        if outgoing.is_live() {
            self.live -= 1;
            self.live_bytes -= outgoing.message.record.size();
        }
        if self.messages.is_empty() && self.messages.capacity() > MIN_CAPACITY {
            self.messages.shrink_to(MIN_CAPACITY);
        }
        Some(outgoing)
    }

    /// Keeps only the messages for which `keep` returns `true`.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&Outgoing) -> bool) {
        for outgoing in std::mem::take(self).messages {
            if keep(&outgoing) {
                self.push(outgoing);
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Outgoing> {
        self.messages.iter()
    }

    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }
}
