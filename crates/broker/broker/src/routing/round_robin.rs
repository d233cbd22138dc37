//! The round-robin counters of shared subscriptions without a queue.
//!
//! Each worker has its own route for each subject, and a route is replaced whenever a change
//! concerns it. The members take turns only if all these routes count with the same counter.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use hashbrown::HashMap;

use super::groups::is_deleted_when_unused;

/// One counter for each shared subscription that has live members, by group key.
///
/// Named groups have no counter here. Their members can have different filters, so with a common
/// counter two alternating subjects could each reach only some of their members.
#[derive(Debug, Default)]
pub(super) struct RoundRobinCounters {
    groups: HashMap<Bytes, GroupCounter>,
}

#[derive(Debug, Default)]
struct GroupCounter {
    members: usize,
    counter: Arc<AtomicUsize>,
}

impl RoundRobinCounters {
    pub(super) fn add_member(&mut self, group: &Bytes) {
        if is_deleted_when_unused(group) {
            self.groups.entry_ref(group).or_default().members += 1;
        }
    }

    pub(super) fn remove_member(&mut self, group: &Bytes) {
        // A named group has no counter here.
        let Some(entry) = self.groups.get_mut(group) else { return };
        entry.members -= 1;
        if entry.members == 0 {
            self.groups.remove(group);
        }
    }

    /// Returns the counter of a shared subscription, or `None` for a named group.
    pub(super) fn get(&self, group: &Bytes) -> Option<Arc<AtomicUsize>> {
        self.groups.get(group).map(|entry| entry.counter.clone())
    }
}
