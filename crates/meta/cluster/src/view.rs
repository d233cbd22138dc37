//! The nodes of a cluster, as the leader reports them.

use wire::Wire;

use crate::catch_up::CatchUp;
use crate::disk::DiskSpace;
use crate::shard_view::{ReplicaReport, ShardMember, ShardView};

/// The components that a node runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub struct Roles {
    /// The node serves clients.
    pub broker: bool,
    /// The node has a replica and votes.
    pub meta: bool,
    /// The node holds data shards and a replica of shard 0, which it prefers to lead if it votes.
    pub engine: bool,
}

/// The state of a node's service to clients, as its server reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub struct ServingState {
    /// The server has failed to reach the leader of a data shard for longer than a failover takes.
    pub is_cut_off: bool,
    /// The server is shutting down.
    pub is_stopping: bool,
    /// The space on its disk, once that has been measured.
    pub disk: Option<DiskSpace>,
}

/// The work of a node in the last few seconds, as its server reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub struct NodeLoad {
    /// The CPU use of the process, in percent of one core.
    pub cpu_percent: u64,
    /// The resident memory of the process.
    pub memory_resident_bytes: u64,
    /// The number of its clients.
    pub connections: u64,
    /// The messages from those clients.
    pub published_per_second: u64,
    /// The messages to those clients.
    pub delivered_per_second: u64,
}

/// The relation of a node to its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub enum ClusterState {
    /// The node has found no cluster.
    #[default]
    Uninitialized,
    /// The node has found a cluster, but has not been accepted yet.
    Joining,
    /// The node belongs to a cluster and cannot reach a leader.
    NoLeader,
    /// The node leads or reaches the leader.
    Available,
}

/// The part of a node in the Raft group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub enum ReplicaRole {
    /// The node is not a member.
    #[default]
    None,
    /// The node receives the log and does not vote.
    Learner,
    /// The node counts for the quorum.
    Voter,
}

/// The state of a cluster. Without a leader, it contains only what this node can observe.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct ClusterView {
    /// The id of the cluster, as 32 hexadecimal digits.
    pub id: Option<String>,
    /// The relation of this node to the cluster.
    pub state: ClusterState,
    /// The name of the leader.
    pub leader: Option<String>,
    /// The Raft term.
    pub term: u64,
    /// The epoch of the current leader, or of the last one. It never decreases.
    pub epoch: u64,
    /// The index of the last committed entry.
    pub commit_index: u64,
    /// The nodes, ordered by name.
    pub nodes: Vec<NodeView>,
    /// The members of shard 0, ordered by name. A node has two while it replaces a lost replica.
    pub members: Vec<ShardMember>,
    /// The data shards, ordered by id. They stay current without a leader of shard 0.
    pub shards: Vec<ShardView>,
    /// `true` while a new cluster founds its first data shards.
    pub is_forming: bool,
    /// The data shard that an operator is removing.
    pub retiring: Option<u16>,
    /// The data shards that have been removed, each with its last term.
    pub removed: Vec<(u16, u64)>,
}

impl ClusterView {
    /// Returns `true` if the views differ in more than the ages of the reports and the nodes' load.
    pub(crate) fn differs_from(&self, other: &Self) -> bool {
        let mut other = other.clone();
        for (theirs, own) in other.nodes.iter_mut().zip(&self.nodes) {
            theirs.silent_ms = own.silent_ms;
            theirs.load = own.load;
        }
        *self != other
    }

    /// Returns `true` if every shard follows its plan, and no node is joining or leaving.
    pub fn is_steady(&self) -> bool {
        let is_in_place =
            |node: &NodeView| (node.id.is_none() || node.is_in_sync) && !node.is_draining;
        self.state == ClusterState::Available
            && !self.is_forming
            && self.nodes.iter().all(is_in_place)
            && self.shards.iter().all(|shard| shard.is_active && shard.is_settled)
    }

    /// Returns the node with a name.
    pub fn node(&self, name: &str) -> Option<&NodeView> {
        self.nodes.iter().find(|node| node.name == name)
    }

    /// Returns `true` if a node should lead only when no other can.
    pub(crate) fn is_slow(&self, name: &str) -> bool {
        self.node(name).is_some_and(|node| node.slowness.is_some())
    }

    /// Returns the name of the leader of shard 0 or of a data shard.
    pub fn leader_of(&self, shard: u16) -> Option<&String> {
        if shard == 0 { self.leader.as_ref() } else { self.shard(shard)?.leader.as_ref() }
    }

    /// Returns the data shard with an id.
    pub fn shard(&self, id: u16) -> Option<&ShardView> {
        self.shards.iter().find(|shard| shard.id == id)
    }
}

/// One node of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct NodeView {
    /// The unique name.
    pub name: String,
    /// A small unique number that the leader assigns. It is 0 in a node's own report.
    pub number: i32,
    /// The id of the node's replica, if it has one.
    pub id: Option<u64>,
    /// The address of its cluster port, as `host:port`.
    pub address: String,
    /// Its zone, or empty if it has none.
    pub zone: String,
    /// The networks of the clients in its zone, in CIDR notation.
    pub zone_networks: Vec<String>,
    /// Its roles.
    pub roles: Roles,
    /// The version of its server, or empty if it has not reported yet.
    pub version: String,
    /// The addresses for clients, each with the name of its listener.
    pub endpoints: Vec<(String, String)>,
    /// Its part in the Raft group.
    pub replica: ReplicaRole,
    /// `true` if it has reported recently.
    pub is_online: bool,
    /// `true` if it has a replica, and has been offline for so long that other nodes take over.
    pub is_lost: bool,
    /// `true` if it leads shard 0 or reaches that leader.
    pub has_leader: bool,
    /// The nodes with data shards that it cannot connect to.
    pub unreachable: Vec<String>,
    /// The seconds by which its system clock is ahead of the majority, or 0 if they agree.
    pub clock_skew_secs: i64,
    /// The state of its service to clients.
    pub serving: ServingState,
    /// `true` if it is being drained.
    pub is_draining: bool,
    /// `true` if its replica follows the leader closely, and has all records.
    pub is_in_sync: bool,
    /// The number of committed entries that its replica lacks, or `None` until that has answered
    /// the current leader.
    pub lag: Option<u64>,
    /// Present while its replica of shard 0 lacks records.
    pub catch_up: Option<CatchUp>,
    /// The time since its last report, in milliseconds.
    pub silent_ms: u64,
    /// A condition that needs an operator.
    pub fault: Option<String>,
    /// Its replicas of data shards, ordered by shard.
    pub replicas: Vec<ReplicaReport>,
    /// Describes a disk or links that are much slower than those of the other voters of a shard.
    pub slowness: Option<String>,
    /// `true` if any of its replicas reports [`consensus::ShardStatus::has_very_slow_disk`].
    pub has_very_slow_disk: bool,
    /// Its load, once that has been measured.
    pub load: Option<NodeLoad>,
}

impl NodeView {
    /// Returns `true` if the node is draining or shutting down, so that no shard may rely on it.
    pub(crate) fn is_going_offline(&self) -> bool {
        self.is_draining || self.serving.is_stopping
    }

    /// Returns the progress of the node's replica of shard 0 or of a data shard, if it lacks records.
    pub fn catch_up_of(&self, shard: u16) -> Option<CatchUp> {
        if shard == 0 { self.catch_up } else { self.replica_of(shard)?.catch_up }
    }

    /// Returns the node's replica of a data shard.
    pub fn replica_of(&self, shard: u16) -> Option<&ReplicaReport> {
        self.replicas.iter().find(|replica| replica.shard == shard)
    }
}
