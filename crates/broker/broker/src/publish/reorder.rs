//! Reorder buffers, which make each publisher's messages enter queues in publish order.
//!
//! ```text
//! write in flight | ready | write in flight | ready (not stored)
//! ^ next to enter its queues
//! ```
//!
//! Some messages wait for commits that different workers handle, and others do not wait at all.
//! While any message of a publisher is in flight, its later messages therefore wait behind it. A queue
//! is the publisher of its dead letters.

use std::collections::VecDeque;

use broker_api::ConnId;
use hashbrown::HashMap;
use model::budget::MemoryBudget;

use crate::context::ids::QueueId;

/// Maximum size of ready messages that wait for earlier ones, in bytes and as a percentage of the
/// memory budget. Beyond it, unstored messages do not wait.
const READY_BYTES_MAX: usize = 64 << 20;
const SHARE: u64 = 5;

/// A publisher whose messages keep their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Publisher {
    Client(ConnId),
    Queue(QueueId),
}

/// The position of a message in the reorder buffer of its publisher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlotId {
    pub(crate) publisher: Publisher,
    sequence: u64,
}

/// The reorder buffers of all publishers with messages in flight.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct ReorderBuffers<T> {
    map: HashMap<Publisher, ReorderBuffer<T>>,
    ready_bytes: usize,
}

impl<T> ReorderBuffers<T> {
    /// Returns `true` if a publisher's next message must wait behind earlier ones.
    pub(crate) fn must_wait(&self, publisher: Publisher, budget: &MemoryBudget) -> bool {
        self.map.contains_key(&publisher)
            && self.ready_bytes <= budget.share(SHARE, READY_BYTES_MAX)
    }

    /// Returns the bytes of the ready messages that wait for earlier ones.
    pub(crate) fn bytes(&self) -> usize {
        self.ready_bytes
    }

    /// Reserves a slot for consecutive messages.
    pub(crate) fn reserve(&mut self, publisher: Publisher) -> SlotId {
        let buffer = self
            .map
            .entry(publisher)
            .or_insert_with(|| ReorderBuffer { first: 0, slots: VecDeque::new() });
        buffer.slots.push_back(ReorderSlot::InFlight);
        SlotId { publisher, sequence: buffer.first + buffer.slots.len() as u64 - 1 }
    }

    /// Fills a slot with its messages and their size. After a failed write, there are none.
    pub(crate) fn complete(&mut self, id: SlotId, messages: Vec<T>, bytes: usize) {
        let slot = self.map.get_mut(&id.publisher).and_then(|buffer| {
            buffer.slots.get_mut(usize::try_from(id.sequence - buffer.first).ok()?)
        });
        let Some(slot @ ReorderSlot::InFlight) = slot else {
            debug_assert!(false, "a slot is completed once");
            return;
        };
        self.ready_bytes += bytes;
        *slot = ReorderSlot::Ready(messages, bytes);
    }

    /// Returns `true` if a slot is the next of its publisher, and no messages wait for it.
    pub(crate) fn is_only_due(&self, id: SlotId) -> bool {
        self.map.get(&id.publisher).is_some_and(|buffer| {
            let is_followed = matches!(buffer.slots.get(1), Some(ReorderSlot::Ready(..)));
            buffer.first == id.sequence && !is_followed
        })
    }

    /// Removes a slot for which [`Self::is_only_due`] holds. The caller keeps its messages.
    pub(crate) fn remove_due(&mut self, id: SlotId) {
        debug_assert!(self.is_only_due(id), "the messages of a slot must not overtake others");
        self.complete(id, Vec::new(), 0);
        self.next(id.publisher);
    }

    /// Takes the messages of a publisher's next slot if it is ready.
    pub(crate) fn next(&mut self, publisher: Publisher) -> Option<Vec<T>> {
        let buffer = self.map.get_mut(&publisher)?;
        let ReorderSlot::Ready(messages, bytes) = buffer.slots.front_mut()? else { return None };
        let messages = std::mem::take(messages);
        self.ready_bytes -= *bytes;
        buffer.slots.pop_front();
        buffer.first += 1;
        if buffer.slots.is_empty() {
            self.map.remove(&publisher);
        }
        Some(messages)
    }
}

/// The reorder buffer of one publisher. It is never empty.
#[derive(Debug)]
struct ReorderBuffer<T> {
    /// The sequence number of the first slot.
    first: u64,
    slots: VecDeque<ReorderSlot<T>>,
}

#[derive(Debug)]
enum ReorderSlot<T> {
    InFlight,
    /// The messages and their size in bytes.
    Ready(Vec<T>, usize),
}
