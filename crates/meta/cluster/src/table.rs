//! The list of data shards and of the nodes that should hold them. It is one row of shard 0.

use std::io;

use bytes::Bytes;
use consensus::NodeId;
use storage::{Engine, Op, Table, WriteBatch, WriteMode};
use tokio::sync::oneshot;
use wire::Wire;

use crate::message::ClusterId;
use crate::numbers::NodeNumbers;

/// The table of the list. It has no secrets.
pub const TABLE: Table = "cluster";
const KEY: &[u8] = b"shards";
/// The first byte of a stored table.
const FORMAT: u8 = 1;
/// The data shard that every cluster needs, because it is the home of the default tenant.
pub(crate) const FIRST_SHARD: u16 = 1;

/// Returns `true` if this storage of shard 0 refers to data shards, and is incomplete without them.
pub fn has_data_shards(engine: &dyn Engine) -> bool {
    engine.get(TABLE, KEY).is_some()
}

/// Returns the data shards that can have data, according to this storage of shard 0.
///
/// # Errors
///
/// Fails if the list of shards cannot be decoded.
pub fn used_data_shards(engine: &dyn Engine) -> io::Result<Vec<u16>> {
    let table = ShardTable::load(engine, ClusterId::default())?;
    let is_used = |plan: &&ShardPlan| matches!(plan.phase, Phase::Active | Phase::Recovering);
    Ok(table.plans().filter(is_used).map(|plan| plan.id).collect())
}

/// Commits a row of [`TABLE`].
pub(crate) async fn put_row(engine: &dyn Engine, key: Bytes, value: Bytes) -> io::Result<()> {
    let put = Op::Put { table: TABLE, key, value };
    let (sender, result) = oneshot::channel();
    let write = WriteBatch { ops: vec![put], mode: WriteMode::Durable };
    engine.submit(write, Box::new(move |result| drop(sender.send(result))));
    result.await.map_err(io::Error::other)?.map(drop).map_err(io::Error::other)
}

/// Returns the write that makes a new shard 0 found its first data shard from a detached replica.
pub fn list_with_first_shard() -> Op {
    let phase = Phase::Recovering;
    let nodes = Vec::new();
    let plan = ShardPlan { id: FIRST_SHARD, phase, founder: None, nodes, version: 0 };
    let value = ShardTable { shards: vec![plan], ..ShardTable::default() }.encode();
    Op::Put { table: TABLE, key: Bytes::from_static(KEY), value }
}

/// The stage in the life of a data shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub(crate) enum Phase {
    /// The shard is new. No kernel knows of it, so it has no data.
    Forming,
    /// The shard belonged to an earlier cluster or a single node, and is founded from a detached replica.
    Recovering,
    /// The shard is in use. It is never founded again.
    Active,
    /// The shard was removed, or lost its founder while it was forming. The id is not used again.
    Abandoned,
}

/// The intended state of one data shard.
#[derive(Clone, Debug, PartialEq, Eq, Wire)]
pub(crate) struct ShardPlan {
    pub(crate) id: u16,
    pub(crate) phase: Phase,
    /// The only replica that may found the shard. It is set once.
    pub(crate) founder: Option<NodeId>,
    /// The names of the nodes that should vote. Until the shard is active, the first is the founder's.
    pub(crate) nodes: Vec<String>,
    /// The version of the table in which this plan has last changed.
    pub(crate) version: u64,
}

impl ShardPlan {
    pub(crate) fn includes(&self, node: &str) -> bool {
        self.nodes.iter().any(|name| name == node)
    }
}

/// The intended state of all data shards. Nodes only ever see committed versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub(crate) struct ShardTable {
    pub(crate) cluster_id: ClusterId,
    pub(crate) version: u64,
    /// `true` once the first shards of the cluster have become active.
    pub(crate) is_formed: bool,
    /// The nodes that an operator is removing.
    pub(crate) leaving: Vec<String>,
    /// The shards, ordered by id.
    pub(crate) shards: Vec<ShardPlan>,
    /// The shard that an operator is removing.
    pub(crate) retiring: Option<u16>,
    /// The shards that have been removed, each with its last term.
    pub(crate) removed: Vec<(u16, u64)>,
    pub(crate) numbers: NodeNumbers,
}

impl ShardTable {
    pub(crate) fn plan(&self, id: u16) -> Option<&ShardPlan> {
        self.shards.iter().find(|plan| plan.id == id)
    }

    /// Returns the plans that are not abandoned.
    pub(crate) fn plans(&self) -> impl Iterator<Item = &ShardPlan> {
        self.shards.iter().filter(|plan| plan.phase != Phase::Abandoned)
    }

    pub(crate) fn encode(&self) -> Bytes {
        [&[FORMAT][..], &wire::encode(self)[..]].concat().into()
    }

    pub(crate) fn decode(bytes: &Bytes) -> io::Result<Self> {
        if bytes.first() != Some(&FORMAT) {
            return Err(io::Error::other("the list of shards has an unknown format"));
        }
        wire::decode(&bytes.slice(1..)).map_err(io::Error::other)
    }

    /// Reads the row from the engine of shard 0. A new cluster has none.
    pub(crate) fn load(engine: &dyn Engine, cluster_id: ClusterId) -> io::Result<Self> {
        let empty = || Ok(Self { cluster_id, ..Self::default() });
        engine.get(TABLE, KEY).map_or_else(empty, |row| Self::decode(&row))
    }

    /// Commits this table as the successor of `before`.
    pub(crate) async fn store(&mut self, engine: &dyn Engine, before: &Self) -> io::Result<()> {
        self.version = before.version + 1;
        for plan in self.shards.iter_mut().filter(|plan| before.plan(plan.id) != Some(&**plan)) {
            plan.version = self.version;
        }
        put_row(engine, Bytes::from_static(KEY), self.encode()).await
    }

    /// Adapts the table of a detached directory to the cluster that was founded with it.
    pub(crate) fn recover(&mut self, cluster_id: ClusterId) {
        self.cluster_id = cluster_id;
        self.is_formed = false;
        self.leaving.clear();
        self.retiring = None;
        for plan in &mut self.shards {
            plan.founder = None;
            plan.nodes = Vec::new();
            plan.phase = match plan.phase {
                Phase::Active | Phase::Recovering => Phase::Recovering,
                Phase::Forming if plan.id == FIRST_SHARD => Phase::Forming,
                Phase::Forming | Phase::Abandoned => Phase::Abandoned,
            };
        }
    }
}
