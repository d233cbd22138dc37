//! Limits on the number of messages for members of non-durable groups (auto-unsubscribe).
//!
//! The broker must count these messages itself. A session that discarded the surplus would take it
//! from the other members.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use hashbrown::HashMap;

use super::router::GroupMember;

/// The remaining message counts of the members that have a limit. Workers use it without the broker
/// lock, and take no lock at all while it is empty.
#[derive(Debug, Default)]
pub(crate) struct MemberLimits {
    count: AtomicUsize,
    remaining: Mutex<HashMap<GroupMember, u64>>,
}

impl MemberLimits {
    pub(crate) fn set(&self, member: GroupMember, remaining: u64) {
        let mut all = self.lock();
        all.insert(member, remaining);
        self.count.store(all.len(), Ordering::Relaxed);
    }

    pub(crate) fn contains(&self, member: &GroupMember) -> bool {
        self.count.load(Ordering::Relaxed) > 0 && self.lock().contains_key(member)
    }

    pub(crate) fn remove(&self, member: &GroupMember) {
        let mut all = self.lock();
        all.remove(member);
        self.count.store(all.len(), Ordering::Relaxed);
    }

    /// Chooses a member and counts one message for it. `choose` gets a predicate that is `true` for
    /// the members that can get another message.
    pub(crate) fn choose<'a>(
        &self,
        choose: impl FnOnce(&dyn Fn(&GroupMember) -> bool) -> Option<&'a GroupMember>,
    ) -> Option<&'a GroupMember> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return choose(&|_| true);
        }

        let mut limits = self.lock();
        let member = choose(&|member| limits.get(member) != Some(&0))?;
        if let Some(remaining) = limits.get_mut(member) {
            debug_assert!(*remaining > 0, "a member at its limit is not chosen");
            *remaining -= 1;
        }
        Some(member)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<GroupMember, u64>> {
        self.remaining.lock().expect("lock is not poisoned")
    }
}
