//! Admission control for long-lived state: subscriptions, sessions, queues, bindings and the like
//! (ADR 37).
//!
//! This state does not shrink when the load falls, and much of it survives a restart. It is
//! therefore admitted only up to a share of the budget and of the tenant's quota that stays well
//! below the levels at which publishes and connections are rejected. The share depends on the
//! [`Priority`] of the request, so a client that takes all it can leaves memory for the others.

use broker_api::{Limit, RequestError};
use model::budget::MemoryAccount;
use security::TenantName;

/// The default memory quota of a named tenant, in percent of the budget.
const TENANT_SHARE: u64 = 25;
/// A tenant whose long-lived state is below this percentage of the budget can use the reserve.
const SMALL_TENANT_SHARE: u64 = 5;
/// The percentage of the budget that is reserved for small tenants, above the limit of a priority.
const RESERVE_SHARE: u64 = 10;

const NODE_LIMIT: RequestError = RequestError::Limit(Limit::StateMemoryPerNode);
const TENANT_LIMIT: RequestError = RequestError::Limit(Limit::StateMemoryPerTenant);

/// The priority of a request for long-lived memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    /// State of a client that already has much of it, and retained messages.
    Bulk,
    /// State of any other client.
    Standard,
    /// State that an existing session needs to continue.
    Essential,
}

impl Priority {
    /// Returns the percentages up to which a request can raise the long-lived and the total usage.
    const fn shares(self) -> (u64, Option<u64>) {
        match self {
            Self::Bulk => (50, Some(75)),
            Self::Standard => (60, Some(95)),
            Self::Essential => (65, None),
        }
    }
}

/// Returns the bytes that the tenant's quota and the node's budget still allow.
fn headroom(account: &MemoryAccount, priority: Priority) -> (u64, u64) {
    let (long_lived, total) = priority.shares();
    let free = |limit: u64, percent: u64, used: u64| (limit / 100 * percent).saturating_sub(used);
    let below_total = |limit, used| total.map_or(u64::MAX, |percent| free(limit, percent, used));

    let quota = account.quota();
    let own = account.long_lived_usage();
    let of_tenant = free(quota, long_lived, own).min(below_total(quota, account.usage()));

    let limit = account.limit();
    let all = account.long_lived_used();
    let reserve =
        free(limit, long_lived + RESERVE_SHARE, all).min(free(limit, SMALL_TENANT_SHARE, own));
    let of_node = free(limit, long_lived, all).max(reserve).min(below_total(limit, account.used()));
    (of_tenant, of_node)
}

/// Returns the bytes of long-lived state that a request with this priority can add.
pub(crate) fn available(account: &MemoryAccount, priority: Priority) -> usize {
    let (of_tenant, of_node) = headroom(account, priority);
    usize::try_from(of_tenant.min(of_node)).unwrap_or(usize::MAX)
}

/// Checks that a request with this priority can add `bytes` of long-lived state. The error names
/// the setting to raise.
pub(crate) fn check(
    account: &MemoryAccount,
    priority: Priority,
    bytes: usize,
) -> Result<(), RequestError> {
    let (of_tenant, of_node) = headroom(account, priority);
    if bytes as u64 > of_tenant && account.quota() < account.limit() {
        Err(TENANT_LIMIT)
    } else if bytes as u64 > of_tenant.min(of_node) {
        Err(NODE_LIMIT)
    } else {
        Ok(())
    }
}

/// Sets the quota of a tenant's account.
pub(crate) fn set_quota(account: &MemoryAccount, tenant: &TenantName, configured: Option<u64>) {
    account.set_quota(quota_of(account.limit(), tenant, configured));
}

/// Returns the memory quota of a tenant in bytes. Without a configured quota, the default tenant and the
/// tenants of protocols get the whole budget.
pub(crate) fn quota_of(budget: u64, tenant: &TenantName, configured: Option<u64>) -> u64 {
    let has_whole_budget = tenant.has_default_users();
    let default = if has_whole_budget { budget } else { budget / 100 * TENANT_SHARE };
    configured.unwrap_or(default)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use model::budget::{MemoryBudget, MemoryClass};

    use super::Priority::{Bulk, Essential, Standard};
    use super::*;

    fn accounts() -> [MemoryAccount; 2] {
        let budget = Arc::new(MemoryBudget::new(10_000));
        ["", "guest"].map(|tenant| {
            let account = MemoryAccount::new(budget.clone());
            set_quota(&account, &tenant.into(), None);
            account
        })
    }

    #[test]
    fn each_priority_leaves_memory_for_the_next() {
        let [first, guest] = accounts();
        let all = |account| [Bulk, Standard, Essential].map(|class| available(account, class));
        assert_eq!((all(&first), all(&guest)), ([5_000, 6_000, 6_500], [1_250, 1_500, 1_625]));
        assert_eq!(check(&first, Bulk, 5_001), Err(NODE_LIMIT));
        assert_eq!(check(&guest, Bulk, 1_251), Err(TENANT_LIMIT));
    }

    #[test]
    fn small_tenant_has_a_reserve_when_another_is_full() {
        let [first, guest] = accounts();
        first.set_long_lived(MemoryClass::Routing, 6_500);
        assert_eq!((available(&first, Essential), available(&guest, Standard)), (0, 500));
    }

    #[test]
    fn messages_in_memory_limit_all_but_essential_state() {
        let [first, _] = accounts();
        first.set_usage(MemoryClass::Queues, 9_000);
        assert_eq!(
            [Bulk, Standard, Essential].map(|class| available(&first, class)),
            [0, 500, 6_500]
        );
    }
}
