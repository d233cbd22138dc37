//! A router's copy of the placements: the shards of the streams that are not at their tenant's home.
//!
//! The home is the shard with the tenant's sessions and queues. A barrier is a request whose reply
//! shows that a shard has started all earlier ones.

use broker_api::{PlacementChange, ShardId, StreamKey, StreamPlacement};
use bytes::Bytes;
use hashbrown::HashMap;
use model::index::FilterIndex;
use model::record::Exchange;
use model::subject::Subject;

use crate::push_subjects::PushSubjects;

type StreamId = [u8; 16];

/// The approximate memory of a placement in the maps, without its lists.
const ENTRY_BYTES: usize = 320;

/// The placement of one stream or view.
#[derive(Debug)]
pub(crate) struct KnownPlacement {
    pub(crate) stream: StreamPlacement,
    /// The value of [`Placements::version`] since which the router has known it.
    pub(crate) version: u64,
    /// The shards that partitions have left, each with the version in which the last one did.
    pub(crate) former: Vec<(ShardId, u64)>,
    /// The home has not listed it since the current watch began.
    is_stale: bool,
}

impl KnownPlacement {
    pub(crate) fn shard(&self, partition: u32) -> Option<ShardId> {
        self.stream.shards.get(partition as usize).copied()
    }

    fn memory(&self) -> usize {
        let StreamPlacement { name, filters, shards, .. } = &self.stream;
        let of_filters: usize = filters.iter().map(FilterIndex::<StreamId>::memory_bound).sum();
        ENTRY_BYTES
            + name.len()
            + of_filters
            + size_of_val(&shards[..])
            + size_of_val(&self.former[..])
    }
}

#[derive(Debug, Default)]
struct TenantPlacements {
    home: ShardId,
    by_id: HashMap<StreamId, KnownPlacement>,
    by_name: HashMap<Bytes, StreamId>,
    captures: Vec<(Exchange, FilterIndex<StreamId>)>,
}

impl TenantPlacements {
    fn index_of(&mut self, exchange: Exchange) -> &mut FilterIndex<StreamId> {
        let known = self.captures.iter().position(|(captured, _)| *captured == exchange);
        let position = known.unwrap_or(self.captures.len());
        if known.is_none() {
            self.captures.push((exchange, FilterIndex::default()));
        }
        let (_, index) = &mut self.captures[position];
        index
    }

    fn insert(&mut self, placed: KnownPlacement) {
        let stream = &placed.stream;
        for filter in &stream.filters {
            let exchange = broker::capture_exchange(filter, stream.private_exchange.as_ref());
            self.index_of(exchange).insert(filter, stream.id);
        }
        self.by_name.insert(stream.name.clone(), stream.id);
        self.by_id.insert(stream.id, placed);
    }

    /// Removes a placement, and returns its memory.
    fn remove(&mut self, id: &StreamId) -> usize {
        let Some(placed) = self.by_id.remove(id) else { return 0 };
        let stream = &placed.stream;
        for filter in &stream.filters {
            let exchange = broker::capture_exchange(filter, stream.private_exchange.as_ref());
            self.index_of(exchange).remove(filter, id);
        }
        self.by_name.remove(&stream.name);
        placed.memory()
    }
}

/// The placements of all tenants. They stay in use while their home is unavailable.
#[derive(Debug, Default)]
pub(crate) struct Placements {
    tenants: HashMap<u32, TenantPlacements>,
    pub(crate) push_subjects: PushSubjects,
    version: u64,
    bytes: usize,
}

impl Placements {
    /// Returns a number that increases whenever a placement is added or changed.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn memory(&self) -> usize {
        self.bytes + self.push_subjects.memory()
    }

    pub(crate) fn find(&self, tenant: u32, key: StreamKey<'_>) -> Option<&KnownPlacement> {
        let of_tenant = self.tenants.get(&tenant)?;
        of_tenant.by_id.get(match key {
            StreamKey::Name(name) => of_tenant.by_name.get(name)?,
            StreamKey::Id(id) => id,
        })
    }

    /// Returns the spread stream that captures a subject.
    pub(crate) fn capturing(
        &self,
        tenant: u32,
        exchange: &Exchange,
        subject: &Subject,
    ) -> Option<&KnownPlacement> {
        let of_tenant = self.tenants.get(&tenant)?;
        let (_, index) = of_tenant.captures.iter().find(|(captured, _)| captured == exchange)?;
        let mut found = None;
        index.matches(subject, |id| found = Some(id));
        of_tenant.by_id.get(found?)
    }

    /// Returns the shards that have a partition of a tenant's spread streams, in ascending order.
    pub(crate) fn shards_of(&self, tenant: u32) -> Vec<ShardId> {
        let all =
            self.tenants.get(&tenant).into_iter().flat_map(|placements| placements.by_id.values());
        let mut shards: Vec<_> = all.flat_map(|placed| &placed.stream.shards).copied().collect();
        shards.sort_unstable();
        shards.dedup();
        shards
    }

    /// Starts a new listing by a home. [`Placements::end_listing`] removes what it does not repeat.
    pub(crate) fn begin_listing(&mut self, home: ShardId) {
        self.push_subjects.clear(home);
        let of_home = self.tenants.values_mut().filter(|tenant| tenant.home == home);
        of_home
            .flat_map(|tenant| tenant.by_id.values_mut())
            .for_each(|placed| placed.is_stale = true);
    }

    pub(crate) fn end_listing(&mut self, home: ShardId) {
        for tenant in self.tenants.values_mut().filter(|tenant| tenant.home == home) {
            let stale = tenant.by_id.values().filter(|placed| placed.is_stale);
            for id in stale.map(|placed| placed.stream.id).collect::<Vec<_>>() {
                self.bytes -= tenant.remove(&id);
            }
        }
        self.tenants.retain(|_, tenant| !tenant.by_id.is_empty());
    }

    /// Applies a change that a shard has reported.
    pub(crate) fn apply(&mut self, shard: ShardId, tenant: u32, change: PlacementChange) {
        match change {
            PlacementChange::Put(stream) => self.put(shard, tenant, stream),
            PlacementChange::Remove(id) => {
                // A tenant without placements has no entry.
                let Some(of_tenant) = self.tenants.get_mut(&tenant) else { return };
                self.bytes -= of_tenant.remove(&id);
                if of_tenant.by_id.is_empty() {
                    self.tenants.remove(&tenant);
                }
            }
            PlacementChange::PushSubject(subject, is_used) => {
                self.push_subjects.set((tenant, shard), &subject, is_used);
            }
        }
    }

    /// Adds or replaces the placement of a stream. An unchanged one keeps its version.
    fn put(&mut self, home: ShardId, tenant: u32, mut stream: StreamPlacement) {
        let of_tenant = self.tenants.entry(tenant).or_default();
        of_tenant.home = home;
        if let Some(known) = of_tenant.by_id.get_mut(&stream.id)
            && known.stream == stream
        {
            known.is_stale = false;
            return;
        }

        // `former` lists the shards that partitions have left, each with the version in which that
        // last happened. The router sends a barrier there before it uses the new shard.
        let new_version = self.version + 1;
        let mut former = Vec::new();
        if let Some(known) = of_tenant.by_id.get(&stream.id) {
            former.clone_from(&known.former);
            for (old, new) in known.stream.shards.iter().zip(stream.shards.iter()) {
                if old != new {
                    former.retain(|(shard, _)| shard != old);
                    former.push((*old, new_version));
                }
            }
        }

        self.bytes -= of_tenant.remove(&stream.id);
        // Also remove an earlier stream that had the same name and another id.
        if let Some(id) = of_tenant.by_name.get(&stream.name).copied() {
            self.bytes -= of_tenant.remove(&id);
        }

        // Copy the name and the filters, so that they do not keep their whole frame in memory.
        stream.name = Bytes::copy_from_slice(&stream.name);
        stream.filters.iter_mut().for_each(|filter| *filter = filter.detached());
        self.version = new_version;
        let placed = KnownPlacement { stream, version: new_version, former, is_stale: false };
        self.bytes += placed.memory();
        of_tenant.insert(placed);
    }
}
