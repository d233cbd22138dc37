//! The shards that this node knows, and the kernels that it has open for them (ADR 89).

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use admin_api::{Cause, ObjectRef};
use broker::{LocalReplicas, Tenants};
use cluster::{ClusterView, ShardLoad};
use driver::{NodeUploads, ShardConnections};
use storage::Engine;

use crate::registry::object_storage::{self, ObjectStorage};

/// The lag of a standby cluster that is a problem.
pub(super) const STANDBY_LAG_MAX: Duration = Duration::from_secs(30);

/// The shard connections and the kernels of this node, by shard. Both include shard 0.
#[derive(Debug)]
pub struct Shards {
    shard_conns: RwLock<BTreeMap<u16, ShardConnections>>,
    /// The engines of the shards that this node leads.
    engines: RwLock<BTreeMap<u16, Arc<dyn Engine>>>,
    kernels: RwLock<BTreeMap<u16, Arc<Tenants>>>,
    /// The replicas from which clients in this node's zone read.
    pub replicas: Arc<LocalReplicas>,
    /// Set if the node has an object tier.
    pub uploads: OnceLock<Arc<NodeUploads>>,
    /// Set if the cluster has a standby cluster.
    pub primary: OnceLock<Arc<standby::Primary>>,
    /// The object tiers of the shards, and the store of their backups.
    pub(super) stores: Arc<ObjectStorage>,
}

fn read<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

fn write<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}

/// Sets or removes an entry, and drops the previous value outside the lock.
fn replace<T>(lock: &RwLock<BTreeMap<u16, T>>, shard: u16, value: Option<T>) {
    let previous = match value {
        Some(value) => write(lock).insert(shard, value),
        None => write(lock).remove(&shard),
    };
    drop(previous);
}

impl Shards {
    /// Creates the empty lists of a node.
    pub fn new(stores: Arc<ObjectStorage>, replicas: LocalReplicas) -> Self {
        Self {
            replicas: Arc::new(replicas),
            shard_conns: RwLock::default(),
            engines: RwLock::default(),
            kernels: RwLock::default(),
            uploads: OnceLock::new(),
            primary: OnceLock::new(),
            stores,
        }
    }

    /// Returns the shard connections of a shard, if the workers know it.
    pub fn shard_conns(&self, shard: u16) -> Option<ShardConnections> {
        read(&self.shard_conns).get(&shard).cloned()
    }

    /// Sets the shard connections of a shard.
    pub fn add_shard_conns(&self, shard: u16, shard_conns: ShardConnections) {
        replace(&self.shard_conns, shard, Some(shard_conns));
    }

    /// Returns an active data shard that has a leader, whose kernel not every worker reaches.
    pub fn unreached(&self, view: &ClusterView) -> Option<u16> {
        let led = view.shards.iter().filter(|shard| shard.is_active && shard.leader.is_some());
        let is_unreached = |id: &u16| self.shard_conns(*id).is_none_or(|it| !it.is_available());
        led.map(|shard| shard.id).find(is_unreached)
    }

    /// Sets the engine of a shard that this node leads, or `None` at the end of its epoch.
    pub fn set_engine(&self, shard: u16, engine: Option<Arc<dyn Engine>>) {
        replace(&self.engines, shard, engine);
    }

    /// Returns the engine of a shard that this node leads.
    pub fn engine(&self, shard: u16) -> Option<Arc<dyn Engine>> {
        read(&self.engines).get(&shard).cloned()
    }

    /// Returns the time that the storage of the lowest shard that this node leads trusts (ADR 41).
    pub fn wall_ms(&self) -> Option<i64> {
        read(&self.engines).values().next()?.wall_ms()
    }

    /// Sets the kernel of a shard, or `None` when it closes.
    pub fn set_kernel(&self, shard: u16, tenants: Option<Arc<Tenants>>) {
        replace(&self.kernels, shard, tenants);
    }

    /// Returns the open kernels, ordered by shard.
    pub fn kernels(&self) -> Vec<(u16, Arc<Tenants>)> {
        read(&self.kernels).iter().map(|(shard, tenants)| (*shard, tenants.clone())).collect()
    }

    /// Returns the lag of the standby cluster, if there is one and this node leads shard 0.
    pub fn standby_lag(&self) -> Option<Duration> {
        self.primary.get()?.lag()
    }

    /// Returns the number of standby nodes that are down, have a fault or are too far behind.
    pub fn standby_nodes_behind(&self) -> usize {
        self.primary.get().map_or(0, |primary| primary.count_behind(STANDBY_LAG_MAX))
    }

    /// Returns the problems of the relays and the moves of the open kernels.
    pub fn find_problems(&self) -> Vec<(ObjectRef, Cause)> {
        let mut found = Vec::new();
        for (shard, tenants) in self.kernels() {
            if let partitions @ 1.. = tenants.stalled_relays() {
                found.push((ObjectRef::shard(shard), Cause::RelayStalled { partitions }));
            }
            if let Some(reason) = tenants.stalled_move() {
                found.push((ObjectRef::shard(shard), Cause::MoveStalled { reason }));
            }
        }
        found
    }
}

/// Returns the shard whose removal a kernel agrees to. Its own shard must first give up its objects,
/// which nobody could delete later.
pub fn release_shard(tenants: &Tenants, engine: &Arc<dyn Engine>) -> Option<u16> {
    let released = tenants.released_shard();
    let is_retiring = released == Some(tenants.shard());
    let is_retired =
        object_storage::journal(engine).is_none_or(|journal| journal.retire(is_retiring));
    if is_retiring && !is_retired {
        return None;
    }
    released.map(|shard| shard.0)
}

/// Measures a kernel. It visits all logs.
pub fn load_of(tenants: &Tenants) -> ShardLoad {
    let stored = tenants.usage().into_iter().map(|(_, usage)| usage.stored);
    ShardLoad {
        partitions: tenants.stored_partitions() as u64,
        bytes: stored.map(|bytes| bytes.local + bytes.object).sum(),
        appended_records: tenants.overview(0).stats.stored,
        is_home: !tenants.homes().is_empty(),
        ..ShardLoad::default()
    }
}
