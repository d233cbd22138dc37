//! The nodes of a cluster, as sessions describe them to clients (ADR 67).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use security::IpNet;

use crate::{ShardId, ShardNodes};

/// The part that a node takes in replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplicaKind {
    /// The node stores nothing.
    #[default]
    None,
    /// The node has a copy of the data, but does not count towards the quorum.
    Learner,
    /// The node has a copy of the data and counts towards the quorum.
    Voter,
}

/// An address at which a node serves clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeEndpoint {
    /// The name of the protocol, as in [`crate::Protocol::name`]. For a WebSocket listener, `+ws`
    /// follows it.
    pub protocol: String,
    /// `true` if the listener uses TLS.
    pub is_encrypted: bool,
    /// The name that the corresponding listeners of all nodes share. The main listener has none.
    pub listener: Option<String>,
    /// The port on which the node itself listens, as in [`crate::Peer::listener_port`].
    pub listener_port: u16,
    /// A host name or an IP address without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

impl std::fmt::Display for NodeEndpoint {
    /// Writes `host:port`, with an IPv6 address in brackets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

/// One node of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterNode {
    /// The node's positive number, as in [`crate::Node::id`].
    pub id: i32,
    /// The name that the operator gave the node.
    pub name: String,
    /// The zone of the node, if it has one.
    pub zone: Option<String>,
    /// The networks of the clients in that zone.
    pub zone_networks: Vec<IpNet>,
    /// `true` if the leader hears from the node.
    pub is_online: bool,
    /// `true` if the node is an online broker that is neither draining nor cut off from a shard.
    pub is_serving: bool,
    /// `true` if a shard would lose its quorum if the node stopped now.
    pub is_quorum_critical: bool,
    /// The part that the node takes in replication.
    pub replica: ReplicaKind,
    /// `true` if the node's replica of shard 0 keeps up with the leader.
    pub is_in_sync: bool,
    /// The number of committed log entries that this replica lacks, or `None` until it has answered
    /// the current leader.
    pub lag_entries: Option<u64>,
    /// The time since the leader has heard from the node.
    pub silent_ms: u64,
    /// The addresses for clients.
    pub endpoints: Vec<NodeEndpoint>,
}

impl ClusterNode {
    /// Returns the address of one of the node's listeners for a protocol with or without TLS.
    pub fn endpoint(
        &self,
        protocol: &str,
        is_encrypted: bool,
        listener: Option<&str>,
    ) -> Option<&NodeEndpoint> {
        self.endpoints.iter().find(|one| {
            one.protocol == protocol
                && one.is_encrypted == is_encrypted
                && one.listener.as_deref() == listener
        })
    }

    /// Returns the address of the node's listener on a port, if it announces that listener.
    pub fn endpoint_on(&self, listener_port: u16) -> Option<&NodeEndpoint> {
        self.endpoints.iter().find(|one| one.listener_port == listener_port)
    }
}

/// The nodes of a cluster at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// The leader of shard 0, if there is one.
    pub leader: Option<i32>,
    /// The Raft term.
    pub term: u64,
    /// The index of the last committed log entry.
    pub commit_index: u64,
    /// A number that increases whenever a leader or the set of brokers changes.
    pub leader_epoch: i32,
    /// All nodes.
    pub nodes: Vec<ClusterNode>,
    /// The data shards, in the order of their ids.
    pub shards: Vec<ShardNodes>,
    /// The data shard that is being removed. It gets no new partitions and tenants.
    pub retiring: Option<ShardId>,
    /// The bytes that each data shard can still be given, if all its nodes have reported their disks.
    pub room_bytes: BTreeMap<ShardId, u64>,
    /// `true` if homes may move partitions by themselves, because the replicas are balanced.
    pub balances_partitions: bool,
}

impl Topology {
    /// The number of leader epochs that the promotion of a standby cluster skips, because the old
    /// cluster can have used them. A cluster with a lower epoch has never been promoted.
    pub const EPOCHS_SKIPPED_IN_PROMOTION: i32 = 1 << 16;

    /// Returns the node with this number.
    pub fn node(&self, id: i32) -> Option<&ClusterNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the zone of the node that has declared the smallest network with this address.
    pub fn zone_of_address(&self, address: IpAddr) -> Option<&str> {
        let declared = self.nodes.iter().flat_map(|node| {
            node.zone_networks.iter().map(move |network| (network, node.zone.as_deref()))
        });
        let matching = declared.filter(|(network, _)| network.contains(address));
        matching.max_by_key(|(network, zone)| (network.prefix_len(), *zone))?.1
    }

    /// Returns the nodes that clients should connect to.
    pub fn brokers(&self) -> impl Iterator<Item = &ClusterNode> {
        self.nodes.iter().filter(|node| node.is_serving)
    }

    /// Returns the leader and the replicas of a data shard. An unknown shard has none.
    pub fn shard(&self, id: ShardId) -> ShardNodes {
        let known = self.shards.iter().find(|shard| shard.id == id).cloned();
        known.unwrap_or(ShardNodes { id, ..ShardNodes::default() })
    }

    /// Returns the nodes that count towards the quorum.
    pub fn voters(&self) -> impl Iterator<Item = &ClusterNode> {
        self.nodes.iter().filter(|node| node.replica == ReplicaKind::Voter)
    }

    /// Returns the number of voters that sync a write before it is acknowledged.
    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }
}

/// A shared handle to the current [`Topology`]. Open sessions see its changes. The default value is
/// that of a single node, which never has one.
#[derive(Clone, Debug, Default)]
pub struct CurrentTopology(Option<Arc<ArcSwapOption<Topology>>>);

impl CurrentTopology {
    /// Creates the handle of a cluster node that has not heard from a leader yet.
    pub fn pending() -> Self {
        Self(Some(Arc::default()))
    }

    /// Returns `true` on a cluster node until the first [`Self::set`]. It accepts no clients then.
    pub fn is_pending(&self) -> bool {
        self.0.as_ref().is_some_and(|current| current.load().is_none())
    }

    /// Returns the topology, or `None` on a single node.
    pub fn get(&self) -> Option<Arc<Topology>> {
        self.0.as_ref()?.load_full()
    }

    /// Replaces the topology. It has no effect on a single node.
    pub fn set(&self, topology: Topology) {
        if let Some(current) = &self.0 {
            current.store(Some(Arc::new(topology)));
        }
    }
}
