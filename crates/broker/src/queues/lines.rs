//! The order in which the messages of a publisher come to queues: as they were published.
//!
//! ```text
//! on its way to the disk | ready | on its way | ready, as it is not stored
//! ^ whose turn it is
//! ```
//!
//! Some wait for the disk, in logs that different workers look after, and some for nothing. So while
//! any of a publisher is on its way, each that follows lines up behind it.

use std::collections::VecDeque;

use hashbrown::HashMap;
use model::budget::MemoryBudget;
use protocol::ConnId;

use crate::publish::PendingPublish;

/// Bytes of messages that are ready before their turn, and their part of the budget in percent.
/// While there are more, what is not stored does not wait.
const READY_BYTES_MAX: usize = 64 << 20;
const SHARE: u64 = 5;

/// The lines of all publishers who have messages on their way.
#[derive(Debug, Default)]
pub(crate) struct ReorderBuffers {
    map: HashMap<ConnId, ReorderBuffer>,
    ready_bytes: usize,
}

/// The messages of one publisher; it is never empty.
#[derive(Debug, Default)]
struct ReorderBuffer {
    /// The place of the first one.
    first: u64,
    slots: VecDeque<ReorderSlot>,
}

#[derive(Debug)]
enum ReorderSlot {
    InFlight,
    Ready(Box<PendingPublish>),
    /// It was not stored.
    Failed,
}

impl ReorderBuffers {
    /// Whether what a publisher sends now has to line up.
    pub(crate) fn must_wait(&self, conn: ConnId, budget: &MemoryBudget) -> bool {
        self.map.contains_key(&conn) && self.ready_bytes <= budget.share(SHARE, READY_BYTES_MAX)
    }

    /// Bytes of messages that are ready before their turn.
    pub(super) fn bytes(&self) -> usize {
        self.ready_bytes
    }

    /// A message is on its way; its place.
    pub(crate) fn reserve(&mut self, conn: ConnId) -> u64 {
        let buffer = self.map.entry(conn).or_default();
        buffer.slots.push_back(ReorderSlot::InFlight);
        buffer.first + buffer.slots.len() as u64 - 1
    }

    /// The message of this place is ready; `None`: it does not come.
    pub(crate) fn complete(
        &mut self,
        conn: ConnId,
        sequence: u64,
        pending: Option<Box<PendingPublish>>,
    ) {
        let Some(buffer) = self.map.get_mut(&conn) else { return };
        let index = usize::try_from(sequence - buffer.first).unwrap_or(usize::MAX);
        let Some(slot) = buffer.slots.get_mut(index) else { return };
        self.ready_bytes += pending.as_ref().map_or(0, |pending| pending.size());
        *slot = pending.map_or(ReorderSlot::Failed, ReorderSlot::Ready);
    }

    /// The next message of a publisher, if it is ready.
    pub(crate) fn next(&mut self, conn: ConnId) -> Option<Box<PendingPublish>> {
        let buffer = self.map.get_mut(&conn)?;
        let mut next = None;
        while next.is_none()
            && let Some(slot) =
                buffer.slots.pop_front_if(|slot| !matches!(slot, ReorderSlot::InFlight))
        {
            buffer.first += 1;
            if let ReorderSlot::Ready(pending) = slot {
                self.ready_bytes -= pending.size();
                next = Some(pending);
            }
        }
        if buffer.slots.is_empty() {
            self.map.remove(&conn);
        }
        next
    }
}
