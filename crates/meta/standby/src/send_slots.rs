//! The bound on the snapshots and records that a node of the primary cluster sends at the same time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use model::budget::{MemoryBudget, MemoryClass};
use storage::replica::RecordsRequest;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::message::refuse;
use crate::peer::{Network, within};

/// The maximum number of slots.
const SLOTS_MAX: usize = 16;

/// The buffers of a slot in bytes: the largest reply and its encoding.
const SLOT_BYTES: usize = 2 * RecordsRequest::BYTES_MAX;

/// The percentage of the memory budget for these buffers. One slot is always allowed.
const BUDGET_SHARE: u64 = 10;

/// The time for which a snapshot waits for a slot. Its receiver pulls no entries meanwhile.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(3);

/// Each snapshot and each reply with records occupies a slot while it is read and sent.
pub(crate) struct SendSlots {
    free: Semaphore,
    count: usize,
    budget: Arc<MemoryBudget>,
}

/// An occupied slot, which is charged to the memory budget.
pub(crate) struct SendSlot<'a> {
    _permit: SemaphorePermit<'a>,
    budget: &'a MemoryBudget,
}

impl Drop for SendSlot<'_> {
    fn drop(&mut self) {
        self.budget.release(MemoryClass::Connections, SLOT_BYTES);
    }
}

impl SendSlots {
    pub(crate) fn new(budget: Arc<MemoryBudget>) -> Self {
        let count = (budget.share(BUDGET_SHARE, usize::MAX) / SLOT_BYTES).clamp(1, SLOTS_MAX);
        Self { free: Semaphore::new(count), count, budget }
    }

    /// Waits for a slot. The callers get them in the order of their calls.
    pub(crate) async fn acquire(&self) -> SendSlot<'_> {
        let permit = self.free.acquire().await.expect("the semaphore is never closed");
        self.budget.add(MemoryClass::Connections, SLOT_BYTES);
        SendSlot { _permit: permit, budget: &self.budget }
    }

    /// Like [`Self::acquire`], but fails after [`SNAPSHOT_WAIT`].
    pub(crate) async fn acquire_soon(&self, network: &dyn Network) -> io::Result<SendSlot<'_>> {
        let slot = within(network, SNAPSHOT_WAIT, async { Ok(self.acquire().await) }).await;
        let count = self.count;
        slot.or_else(|_| {
            refuse(format!("it waits for other copies, of which its node sends {count} at a time"))
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn slot_is_charged_and_blocks_the_next_one_until_it_is_dropped() {
        let slots = SendSlots::new(Arc::new(MemoryBudget::new(64 << 20)));
        let slot = slots.acquire().now_or_never().unwrap();
        assert_eq!(slots.budget.used(), SLOT_BYTES as u64);
        assert!(slots.acquire().now_or_never().is_none());

        drop(slot);
        assert_eq!(slots.budget.used(), 0);
        assert!(slots.acquire().now_or_never().is_some());
    }
}
