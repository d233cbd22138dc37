//! Divides the disk and the connections among the tenants that have no quota for them (ADR 24).

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use broker_api::{ConnId, RequestError};

use super::{TenantId, Tenants};
use crate::limits::shares::SharedCapacity;

impl Tenants {
    /// Returns the number of tenants, including the default tenant.
    pub fn count(&self) -> u64 {
        self.first.shared.peers.named_tenants.load(Ordering::Relaxed) + 1
    }

    /// Sets the number of connections that the tenants share on each node.
    pub fn set_connection_capacity(&self, connections: u64) {
        self.first.shared.peers.capacity.store(connections, Ordering::Relaxed);
    }

    /// Checks that a tenant's share has room for one more connection.
    pub(super) fn admit_connection(
        &self,
        conn: ConnId,
        tenant: TenantId,
    ) -> Result<(), RequestError> {
        let checked = self
            .by_id(tenant)
            .ok_or(RequestError::NotFound)?
            .shared
            .check_connection_share(conn, 0);
        if let Err(RequestError::Limit(limit)) = checked {
            model::reached_limits::report(limit.name());
        }
        checked
    }

    /// Blocks the publishers of the tenants that have used up their share of the disk. `used` is the
    /// size of the server's files, and `stored` has the bytes of each tenant on this disk.
    pub fn share_disk(&self, used: u64, free: u64, stored: &BTreeMap<TenantId, u64>) {
        let disk = SharedCapacity { used, free, tenants: self.count() };
        for broker in self.brokers() {
            let shared = &broker.shared;
            let is_exhausted = stored
                .get(&shared.shards.tenant())
                .is_some_and(|bytes| disk.is_exhausted_for(*bytes));
            shared.resources.set_over_disk_share(
                is_exhausted && shared.authorizer.tenant_quota().stored_bytes.is_none(),
            );
        }
    }
}
