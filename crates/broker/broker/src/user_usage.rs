//! What each user of the default tenant has in use, in all tenants of a kernel together.
//!
//! These users also work in the tenants of protocols, and can select others. Their quotas limit the
//! sum, so that a further tenant does not multiply them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use model::sharded::ShardedMap;

/// A quantity that the quota of a user limits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Quantity {
    Connections,
    Streams,
    Queues,
    StoredBytes,
}

/// The sums by quantity and user. No other lock is taken under the lock of a sum.
#[derive(Debug, Default)]
pub(crate) struct UserUsage {
    sums: [Mutex<ShardedMap<Arc<str>, u64>>; 4],
    admission: Mutex<()>,
}

impl UserUsage {
    fn sums(&self, quantity: Quantity) -> MutexGuard<'_, ShardedMap<Arc<str>, u64>> {
        self.sums[quantity as usize].lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, quantity: Quantity, user: &str) -> u64 {
        self.sums(quantity).get(user).copied().unwrap_or(0)
    }

    /// Changes the part that one tenant has in a sum from `before` to `now`.
    pub(crate) fn adjust(&self, quantity: Quantity, user: &Arc<str>, before: u64, now: u64) {
        let mut sums = self.sums(quantity);
        let sum = sums.get_or_insert_with(user, || (user.clone(), 0));
        debug_assert!(*sum >= before, "a tenant takes back only what it has added");
        *sum = (*sum + now).saturating_sub(before);
        if *sum == 0 {
            sums.remove(user);
        }
    }

    /// Keeps the logins of other tenants from passing the quota between a check and its count.
    pub(crate) fn lock_admission(&self) -> MutexGuard<'_, ()> {
        self.admission.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
