//! Charges the memory of services to the budget (ADR 37).

use std::sync::Arc;

use model::budget::{MemoryAccount, MemoryClass};

/// The share of the budget and of a tenant's quota up to which a charge can grow, in percent. It is
/// below the level at which the broker drops messages, so that services cannot cause that.
const USED_PERCENT_MAX: u64 = 75;

/// The memory budget has no room for a charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server's memory budget or the tenant's memory quota is exhausted; try again later")]
pub struct OutOfMemory;

/// An amount of memory that is charged to a tenant until this value is dropped.
#[derive(Debug)]
pub struct MemoryCharge {
    account: Arc<MemoryAccount>,
    bytes: usize,
}

impl MemoryCharge {
    /// Creates a charge of 0 bytes.
    pub fn new(account: Arc<MemoryAccount>) -> Self {
        Self { account, bytes: 0 }
    }

    /// Returns the charged bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets the charge without a check, for memory that is released or already in use.
    pub fn set(&mut self, bytes: usize) {
        self.account.adjust(MemoryClass::Services, self.bytes as u64, bytes as u64);
        self.bytes = bytes;
    }

    /// Increases the charge by `bytes`.
    ///
    /// # Errors
    ///
    /// Returns [`OutOfMemory`] and changes nothing if the budget or the quota has no room.
    pub fn try_add(&mut self, bytes: usize) -> Result<(), OutOfMemory> {
        let fits = |used: u64, limit: u64| {
            used.saturating_add(bytes as u64) <= limit / 100 * USED_PERCENT_MAX
        };
        let account = &self.account;
        // The caches shrink under pressure, so they do not count.
        let caches =
            account.used_by(MemoryClass::TailCache) + account.used_by(MemoryClass::IndexCache);
        if !fits(account.used().saturating_sub(caches), account.limit())
            || !fits(account.usage(), account.quota())
        {
            return Err(OutOfMemory);
        }

        self.set(self.bytes + bytes);
        Ok(())
    }

    /// Returns the share of the budget or of the tenant's quota, whichever is higher, that long-lived
    /// state and services would have with `added` further bytes, in percent.
    pub fn long_lived_percent(&self, added: usize) -> u64 {
        let percent = |used: u64, limit: u64| (used + added as u64) / (limit / 100).max(1);
        let account = &self.account;
        let of_node = account.long_lived_used() + account.used_by(MemoryClass::Services);
        let of_tenant = account.long_lived_usage() + account.usage_of(MemoryClass::Services);
        percent(of_node, account.limit()).max(percent(of_tenant, account.quota()))
    }

    /// Decreases the charge by `bytes`.
    pub fn release(&mut self, bytes: usize) {
        self.set(self.bytes.saturating_sub(bytes));
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use model::budget::MemoryBudget;

    use super::*;

    #[test]
    fn charge_is_limited_and_released_on_drop() {
        let account = Arc::new(MemoryAccount::new(Arc::new(MemoryBudget::new(1000))));
        let mut charge = MemoryCharge::new(account.clone());
        assert_eq!(charge.try_add(700), Ok(()));
        assert_eq!(charge.try_add(51), Err(OutOfMemory));
        assert_eq!(account.used(), 700);
        drop(charge);
        assert_eq!(account.used(), 0);
    }
}
