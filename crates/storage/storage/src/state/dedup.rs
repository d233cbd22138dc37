//! The message ids by which a log recognizes a repeated publish.

use std::collections::VecDeque;

use hashbrown::HashMap;

use crate::engine::Offset;

/// The recent message ids of a log, for deduplication.
#[derive(Debug, Default)]
pub(super) struct DedupWindow {
    pub(super) seen: HashMap<u128, (Offset, i64)>,
    order: VecDeque<(i64, u128)>,
}

/// A message id in a [`DedupWindow`], with the offset and the append time of its record.
pub(super) struct DedupEntry {
    pub(super) id: u128,
    pub(super) offset: Offset,
    pub(super) at_ms: i64,
}

/// Maximum number of message ids per log. Beyond it, the oldest are evicted.
const DEDUP_IDS_MAX: usize = 1 << 20;
/// The size toward which a log's window shrinks while the total over all logs exceeds its budget.
const DEDUP_IDS_MAX_OVER_BUDGET: usize = 1024;

impl DedupWindow {
    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty() && self.seen.is_empty()
    }

    /// Adds a message id, and returns those evicted for their age or number. `over_budget` means
    /// that all logs together have too many; a large window then evicts two ids for each new one.
    pub(super) fn push(
        &mut self,
        id: u128,
        offset: Offset,
        at_ms: i64,
        window_ms: u64,
        over_budget: bool,
    ) -> Vec<u128> {
        self.seen.insert(id, (offset, at_ms));
        self.order.push_back((at_ms, id));

        let window_start_ms = at_ms.saturating_sub_unsigned(window_ms);
        let mut evicted = Vec::new();
        while let Some((oldest_ms, oldest_id)) = self.order.front().copied() {
            let is_expired = oldest_ms < window_start_ms;
            let must_shrink = over_budget && evicted.len() < 2;
            let max = if must_shrink { DEDUP_IDS_MAX_OVER_BUDGET } else { DEDUP_IDS_MAX };
            if !is_expired && self.order.len() <= max {
                break;
            }

            self.order.pop_front();
            // An id that was added again stays until its newer entry is evicted.
            if self.seen.get(&oldest_id).is_some_and(|(_, seen_ms)| *seen_ms == oldest_ms) {
                if !is_expired {
                    model::reached_limits::report("message ids in deduplication windows");
                }
                self.seen.remove(&oldest_id);
                evicted.push(oldest_id);
            }
        }
        evicted
    }

    /// Iterates over the ids in time order.
    pub(super) fn iter(&self) -> impl Iterator<Item = DedupEntry> {
        self.order.iter().filter_map(|&(at_ms, id)| {
            let &(offset, newest_ms) = self.seen.get(&id)?;
            (newest_ms == at_ms).then_some(DedupEntry { id, offset, at_ms })
        })
    }

    /// Restores the time order after the ids were loaded in key order.
    pub(super) fn sort(&mut self) {
        self.order.make_contiguous().sort_unstable();
    }

    /// Restores an id from a checkpoint.
    pub(super) fn load(&mut self, id: u128, offset: Offset, at_ms: i64) {
        self.seen.insert(id, (offset, at_ms));
        self.order.push_back((at_ms, id));
    }
}
