//! Keeps a named tenant from using all credit of a shard connection.
//!
//! The leader executes the requests of a tenant only in its turns. Those of a slow tenant would
//! fill the window, and the requests of all others would then wait on this node.

use std::collections::BTreeMap;

use broker::{DEFAULT_TENANT_ID, TenantId};
use broker_api::ConnId;

use crate::frame::SHARD_CONNECTION_WINDOW;

/// The cost of one tenant's waiting requests at which its connections are suspended.
pub(crate) const TENANT_WINDOW: usize = SHARD_CONNECTION_WINDOW / 2;

/// The credit that each named tenant has spent on one shard connection.
#[derive(Debug, Default)]
pub(super) struct TenantCredit(BTreeMap<TenantId, Share>);

#[derive(Debug, Default)]
struct Share {
    /// The sum of the spent credit of the tenant's connections. It can exceed the cost of the waiting
    /// requests, because a connection gets its credit back in large steps.
    spent: usize,
    suspended: Vec<ConnId>,
}

impl Share {
    /// `total` is the spent credit of the shard connection, which is exact.
    fn is_used_up(&self, total: usize) -> bool {
        self.spent.min(total) >= TENANT_WINDOW
    }
}

impl TenantCredit {
    /// Adds to the spent credit of a tenant.
    #[inline]
    pub(super) fn spend(&mut self, tenant: TenantId, cost: usize) {
        if tenant != DEFAULT_TENANT_ID {
            self.0.entry(tenant).or_default().spent += cost;
        }
    }

    /// Subtracts credit that [`Self::spend`] has added.
    pub(super) fn release(&mut self, tenant: TenantId, cost: usize) {
        if let Some(share) = self.0.get_mut(&tenant) {
            debug_assert!(cost <= share.spent, "the sum covers all connections of the tenant");
            share.spent -= cost;
        }
    }

    /// Returns `true` if a connection must be suspended until [`Self::take_resumed`] returns it.
    #[inline]
    pub(super) fn must_suspend(&mut self, tenant: TenantId, conn: ConnId, total: usize) -> bool {
        match self.0.get_mut(&tenant) {
            Some(share) if share.is_used_up(total) => {
                share.suspended.push(conn);
                true
            }
            Some(_) | None => false,
        }
    }

    /// Takes the suspended connections whose tenant has credit again. Some can have closed.
    pub(super) fn take_resumed(&mut self, total: usize) -> Vec<ConnId> {
        let mut resumed = Vec::new();
        self.0.retain(|_, share| {
            if !share.is_used_up(total) {
                resumed.append(&mut share.suspended);
            }
            share.spent > 0
        });
        resumed
    }
}
