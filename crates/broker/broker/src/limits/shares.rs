//! The default shares of tenants in the disk and in the connections (ADR 24).

/// A tenant can hold this multiple of what is still free, which is 80 % if it is the only user.
pub const SHARE_OF_FREE: u64 = 4;

/// This fraction of the capacity is reserved for the tenants in equal parts.
const RESERVE_DIVISOR: u64 = 10;

/// The state of a resource that all tenants use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedCapacity {
    pub(crate) used: u64,
    pub(crate) free: u64,
    /// The number of tenants, including the default tenant.
    pub(crate) tenants: u64,
}

impl SharedCapacity {
    /// Returns `true` if a tenant that holds `own` must leave the rest to the others.
    pub(crate) fn is_exhausted_for(self, own: u64) -> bool {
        let reserve = self.used.saturating_add(self.free) / RESERVE_DIVISOR;
        self.tenants > 1
            && own >= (reserve / self.tenants).max(1)
            && (self.free <= reserve || own / SHARE_OF_FREE >= self.free)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what each tenant gets of 1,000 units if one after the other takes all that it can.
    fn greedy(tenants: u64) -> Vec<u64> {
        let mut capacity = SharedCapacity { used: 0, free: 1_000, tenants };
        let take = |_| {
            let before = capacity.used;
            while capacity.free > 0 && !capacity.is_exhausted_for(capacity.used - before) {
                capacity.used += 1;
                capacity.free -= 1;
            }
            capacity.used - before
        };
        (0..tenants).map(take).collect()
    }

    #[test]
    fn every_tenant_keeps_a_share() {
        assert_eq!(greedy(1), [1_000]);
        assert_eq!(greedy(5), [800, 100, 20, 20, 20]);
    }
}
