//! What waits until the client has acknowledged enough of what it was sent.

use std::collections::VecDeque;
use std::sync::Arc;

use model::limits::Limits;

use super::{MIN_CAPACITY, Outgoing};

/// The part of what may wait above which a session wants no last values.
const NEAR_CAPACITY_DIVISOR: usize = 4;

/// Messages in the order in which they are to be sent.
///
/// Live ones, which nobody else keeps, are limited in number and in bytes: what is beyond is dropped.
#[derive(Debug, Default)]
pub(crate) struct SendQueue {
    messages: VecDeque<Outgoing>,
    /// Live ones among them.
    live: usize,
    /// Their bytes.
    live_bytes: usize,
    /// What all of them hold in memory.
    memory: usize,
}

impl SendQueue {
    /// Whether another live message may wait. One that is alone always may: it is no longer than a message
    /// may be.
    pub(crate) fn has_capacity(&self, outgoing: &Outgoing, limits: &Limits) -> bool {
        let bytes = self.live_bytes + outgoing.message.record.size();
        self.live == 0
            || (self.live < limits.max_queued_messages && bytes <= limits.max_pending_bytes)
    }

    /// Whether so much waits that there would soon be no room.
    pub(crate) fn is_near_capacity(&self, limits: &Limits) -> bool {
        self.live > limits.max_queued_messages / NEAR_CAPACITY_DIVISOR
            || self.live_bytes > limits.max_pending_bytes / NEAR_CAPACITY_DIVISOR
    }

    /// What all of them hold in memory, about.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    pub(crate) fn push(&mut self, mut outgoing: Outgoing) {
        // All that wait for the same message share it; one more has it while it is delivered.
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

    /// Forgets all others.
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
