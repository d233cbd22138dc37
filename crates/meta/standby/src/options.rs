//! The parts that the server or the simulation provides to a standby node.

use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use consensus::BoxFuture;
use storage::replica::Replica;
use storage_journal::vfs::Vfs;

use crate::message::{ClusterInfo, MovedLogs, Promotion};
use crate::peer::Network;

/// The storage and the tasks of a standby node.
pub trait StandbyNode: Send + Sync + fmt::Debug {
    /// Starts a task, which ends at the latest with the process.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// Opens the replica of a shard, and creates it if it does not exist.
    fn open(&self, shard: u16) -> BoxFuture<'static, io::Result<Arc<dyn Replica>>>;

    /// Deletes the replicas of all other data shards. They are closed.
    fn retain(&self, shards: Vec<u16>) -> BoxFuture<'static, io::Result<()>>;

    /// Fails if the settings of the node do not suffice to serve this cluster and the open replicas.
    /// The error has the kind `NotConnected` if the object store does not answer.
    fn check(&self, cluster: ClusterInfo) -> BoxFuture<'static, io::Result<()>>;

    /// Returns the moves that the homes in these open replicas have completed.
    fn moves(&self, shards: Vec<u16>) -> BoxFuture<'static, io::Result<MovedLogs>>;

    /// Prepares the closed replicas for a new cluster, and makes the node found it. The call is
    /// repeated after an interruption.
    fn found(&self, promotion: Promotion) -> BoxFuture<'static, io::Result<()>>;

    /// Moves the closed replicas away, and makes the node join the cluster that another one has
    /// founded. With `has_lost_writes`, they can have writes that this cluster lacks.
    fn join(
        &self,
        promotion: Promotion,
        has_lost_writes: bool,
    ) -> BoxFuture<'static, io::Result<()>>;
}

/// The parts of a [`crate::Standby`].
#[derive(Debug)]
pub struct StandbyOptions {
    /// The name of this node.
    pub name: String,
    /// The addresses of the nodes of this cluster, including this one.
    pub standby_nodes: Vec<String>,
    /// The addresses of the nodes of the primary cluster.
    pub primary: Vec<String>,
    /// The settings of this node, in a form that only the caller of [`crate::inspect`] reads.
    pub settings: Bytes,
    /// The directory for the state and the staged entries.
    pub files: Arc<dyn Vfs>,
    /// The replicas.
    pub node: Arc<dyn StandbyNode>,
    /// The connections and the clock.
    pub network: Arc<dyn Network>,
}
