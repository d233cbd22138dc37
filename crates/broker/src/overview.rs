//! All tenants together, for those who watch the server: totals, and the worst by name.

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;
use protocol::ConnId;

use crate::admin::ClientInfo;
use crate::depths::ConsumerLag;
use crate::holders::DroppedRecords;
use crate::open::Broker;
use crate::stats::BrokerStats;
use crate::tenants::{TenantId, Tenants};

/// Something and the tenant whose it is; the first one has no name.
pub type PerTenant<T> = (Arc<str>, T);

/// How all tenants are.
#[derive(Clone, Debug, Default)]
pub struct TenantStats {
    /// Counters and sizes, added up.
    pub stats: BrokerStats,
    /// Whether publishing is refused for want of room, by the engine that all share or in memory.
    pub publishing_blocked: bool,
    /// Messages that may be handed out, over all queues.
    pub ready: u64,
    /// Messages that were handed out and not settled, or come back later.
    pub pending: u64,
    /// Consumers of all queues.
    pub consumers: u64,
    /// The queues in which the most is ready, and how much.
    pub deepest_queues: Vec<PerTenant<(Bytes, u64)>>,
    /// Records that are before all groups of readers.
    pub lag_records: u64,
    /// The groups that are furthest behind.
    pub largest_lags: Vec<PerTenant<ConsumerLag>>,
    /// Sessions and queues that lost the most of what they held.
    pub dropped_records: Vec<PerTenant<DroppedRecords>>,
}

/// Leaves the `most` that have the most.
fn keep_largest<T>(all: &mut Vec<PerTenant<T>>, limit: usize, has: impl Fn(&T) -> u64) {
    all.sort_by_key(|(_, one)| Reverse(has(one)));
    all.truncate(limit);
}

impl Tenants {
    /// How all tenants are; of what has a name the `most` worst.
    pub fn overview(&self, limit: usize) -> TenantStats {
        let publishing_blocked = self.first().blocked_reason().is_some();
        let mut all = TenantStats { publishing_blocked, ..TenantStats::default() };
        for broker in self.all() {
            let name = || broker.tenant().clone();
            all.stats = all.stats.plus(broker.stats());
            let depths = broker.queue_depths(limit);
            all.ready += depths.ready;
            all.pending += depths.pending;
            all.consumers += depths.consumers;
            all.deepest_queues.extend(depths.deepest.into_iter().map(|queue| (name(), queue)));
            let lags = broker.consumer_lags(limit);
            all.lag_records += lags.records;
            all.largest_lags.extend(lags.largest.into_iter().map(|lag| (name(), lag)));
            all.dropped_records
                .extend(broker.dropped_records(limit).into_iter().map(|loss| (name(), loss)));
        }
        keep_largest(&mut all.deepest_queues, limit, |(_, ready)| *ready);
        keep_largest(&mut all.largest_lags, limit, ConsumerLag::records);
        keep_largest(&mut all.dropped_records, limit, |loss| loss.records);
        all
    }

    /// The brokers of all tenants, the first one's first.
    fn all(&self) -> Vec<Arc<Broker>> {
        let others = self.read_others();
        std::iter::once(self.first()).chain(others.brokers.values()).cloned().collect()
    }

    /// Who is at the other end of these connections, each at the desk of a tenant.
    pub fn client_infos(&self, conns: &[(TenantId, ConnId)]) -> Vec<PerTenant<ClientInfo>> {
        let mut clients = Vec::with_capacity(conns.len());
        for of_one in conns.chunk_by(|(a, _), (b, _)| a == b) {
            let Some(broker) = of_one.first().and_then(|(tenant, _)| self.by_id(*tenant)) else {
                clients.resize_with(clients.len() + of_one.len(), Default::default);
                continue;
            };
            let conns: Vec<_> = of_one.iter().map(|(_, conn)| *conn).collect();
            let found = broker.client_infos(&conns).into_iter();
            clients.extend(found.map(|client| (broker.tenant().clone(), client)));
        }
        clients
    }

    fn by_id(&self, tenant: TenantId) -> Option<Arc<Broker>> {
        if tenant == 0 {
            return Some(self.first().clone());
        }
        self.read_others().brokers.get(&tenant).cloned()
    }
}
