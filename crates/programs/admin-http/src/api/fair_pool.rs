//! A share of the memory budget of which no user can take everything.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use model::budget::{MemoryBudget, MemoryClass};
use model::log_throttle::LogThrottle;

/// The eighths of what the others leave that a user can take for data, and for new requests. The
/// second is larger, so that small requests still work for a user whose large ones are rejected.
const DATA_EIGHTHS: usize = 6;
const REQUEST_EIGHTHS: usize = 7;
/// The same for readers of events. It is the smallest, because their user must still be able to publish.
const READER_EIGHTHS: usize = 5;

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    bytes: usize,
    charges: usize,
}

#[derive(Debug, Default)]
struct UsageTable {
    total: Usage,
    by_user: HashMap<Arc<str>, Usage>,
}

/// The memory of the requests, or of the responses, of all users.
#[derive(Debug)]
pub(crate) struct FairPool {
    budget: Arc<MemoryBudget>,
    limit: usize,
    usage: Mutex<UsageTable>,
    log: LogThrottle,
    /// The number of requests that have failed because the pool had no room.
    pub(crate) rejected: AtomicU64,
}

/// Returns the part of `limit` that a user can have who has `own` of the used `total`.
fn share(limit: usize, total: usize, own: usize, eighths: usize) -> usize {
    limit.saturating_sub(total - own).saturating_mul(eighths) / 8
}

impl FairPool {
    pub(super) fn new(budget: &Arc<MemoryBudget>, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            budget: budget.clone(),
            limit,
            usage: Mutex::default(),
            log: LogThrottle::new(1),
            rejected: AtomicU64::new(0),
        })
    }

    fn lock(&self) -> MutexGuard<'_, UsageTable> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the usage of all users and of one.
    fn usage(&self, user: &str) -> (Usage, Usage) {
        let table = self.lock();
        (table.total, table.by_user.get(user).copied().unwrap_or_default())
    }

    /// Returns `true` if nothing is charged.
    pub(super) fn is_empty(&self) -> bool {
        self.lock().total.bytes == 0
    }

    /// Returns the bytes that a user can have while nobody else has any.
    pub(super) fn largest_share(&self) -> usize {
        share(self.limit, 0, 0, DATA_EIGHTHS)
    }

    /// Returns `true` if `bytes` more stay within the user's share.
    pub(super) fn has_room(&self, user: &str, bytes: usize) -> bool {
        let (total, own) = self.usage(user);
        own.bytes.saturating_add(bytes) <= share(self.limit, total.bytes, own.bytes, DATA_EIGHTHS)
    }

    /// Returns `true` if the user can start a request, of which all users can have `requests_max`.
    pub(super) fn admits(&self, user: &str, requests_max: usize) -> bool {
        let (total, own) = self.usage(user);
        own.bytes < share(self.limit, total.bytes, own.bytes, REQUEST_EIGHTHS)
            && own.charges < share(requests_max, total.charges, own.charges, REQUEST_EIGHTHS)
    }

    /// Returns `true` if an admitted request of the user can become a reader that needs `bytes`.
    pub(super) fn admits_reader(&self, user: &str, bytes: usize, requests_max: usize) -> bool {
        let (total, own) = self.usage(user);
        own.bytes + bytes <= share(self.limit, total.bytes, own.bytes, READER_EIGHTHS)
            && own.charges <= share(requests_max, total.charges, own.charges, READER_EIGHTHS)
    }

    /// Charges `bytes` until the result is dropped. The caller enforces the limit.
    pub(super) fn charge(self: &Arc<Self>, user: &Arc<str>, bytes: usize) -> UserCharge {
        self.change(user, |usage| usage.charges += 1);
        let mut charge = UserCharge { pool: self.clone(), user: user.clone(), bytes: 0 };
        charge.add(bytes);
        charge
    }

    /// Counts and logs a rejected request.
    pub(super) fn report(&self, user: &str, reason: &str) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
        if let Some(suppressed) = self.log.admit(driver::read_clocks().unix_ms) {
            tracing::warn!(user, suppressed, "HTTP request rejected: {reason}");
        }
    }

    fn change(&self, user: &Arc<str>, apply: impl Fn(&mut Usage)) {
        let UsageTable { total, by_user } = &mut *self.lock();
        let own = by_user.entry(user.clone()).or_default();
        apply(total);
        apply(own);
        if own.charges == 0 {
            by_user.remove(user);
        }
    }
}

/// Bytes that are charged to a user, to a pool and to the budget.
#[derive(Debug)]
pub(super) struct UserCharge {
    pool: Arc<FairPool>,
    user: Arc<str>,
    bytes: usize,
}

impl UserCharge {
    pub(super) fn user(&self) -> &Arc<str> {
        &self.user
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds to the charge. The caller enforces the limit.
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.pool.change(&self.user, |usage| usage.bytes += bytes);
        self.pool.budget.add(MemoryClass::Connections, bytes);
    }
}

#[cfg(feature = "standard")]
impl UserCharge {
    /// Subtracts at most the whole charge.
    pub(super) fn release(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.pool.change(&self.user, |usage| usage.bytes -= bytes);
        self.pool.budget.release(MemoryClass::Connections, bytes);
    }
}

impl Drop for UserCharge {
    fn drop(&mut self) {
        self.pool.budget.release(MemoryClass::Connections, self.bytes);
        self.pool.change(&self.user, |usage| {
            usage.bytes -= self.bytes;
            usage.charges -= 1;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_at_its_share_leaves_room_for_others_and_for_its_small_requests() {
        let budget = Arc::<MemoryBudget>::default();
        let pool = FairPool::new(&budget, 800);
        let charge = pool.charge(&"eve".into(), pool.largest_share());
        assert!(!pool.has_room("eve", 1) && pool.admits("eve", 8) && !pool.admits("eve", 2));
        assert!(pool.has_room("ada", 150) && !pool.has_room("ada", 151));
        assert_eq!(budget.used(), 600);
        drop(charge);
        assert!(budget.used() == 0 && pool.lock().by_user.is_empty());
    }
}
