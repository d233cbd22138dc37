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
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlotId {
    pub(crate) publisher: Publisher,
    sequence: u64,
}

/// The reorder buffers of all publishers with messages in flight.
#[derive(Debug)]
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

    /// Reserves a slot for a message.
    pub(crate) fn reserve(&mut self, publisher: Publisher) -> SlotId {
        let buffer = self
            .map
            .entry(publisher)
            .or_insert_with(|| ReorderBuffer { first: 0, slots: VecDeque::new() });
        buffer.slots.push_back(ReorderSlot::InFlight);
        SlotId { publisher, sequence: buffer.first + buffer.slots.len() as u64 - 1 }
    }

    /// Fills a slot with its message and size, or with `None` if the write failed.
    pub(crate) fn complete(&mut self, id: SlotId, pending: Option<(T, usize)>) {
        let Some(buffer) = self.map.get_mut(&id.publisher) else { return };
        let index = usize::try_from(id.sequence - buffer.first).unwrap_or(usize::MAX);
        let Some(slot) = buffer.slots.get_mut(index) else { return };
        self.ready_bytes += pending.as_ref().map_or(0, |(_, bytes)| *bytes);
        *slot = pending
            .map_or(ReorderSlot::Failed, |(pending, bytes)| ReorderSlot::Ready(pending, bytes));
    }

    /// Takes a publisher's next message if it is ready.
    pub(crate) fn next(&mut self, publisher: Publisher) -> Option<T> {
        let buffer = self.map.get_mut(&publisher)?;
        let mut next = None;
        while next.is_none()
            && let Some(slot) =
                buffer.slots.pop_front_if(|slot| !matches!(slot, ReorderSlot::InFlight))
        {
            buffer.first += 1;
            if let ReorderSlot::Ready(pending, bytes) = slot {
                self.ready_bytes -= bytes;
                next = Some(pending);
            }
        }
        if buffer.slots.is_empty() {
            self.map.remove(&publisher);
        }
        next
    }
}

impl<T> Default for ReorderBuffers<T> {
    fn default() -> Self {
        Self { map: HashMap::new(), ready_bytes: 0 }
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
    /// The message and its size in bytes.
    Ready(T, usize),
    /// The write failed.
    Failed,
}
