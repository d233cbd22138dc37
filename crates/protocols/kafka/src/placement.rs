//! The brokers, leaders and replicas that clients are told about (ADR 67).
//!
//! Every broker serves every partition and group. In a cluster, a partition has the replicas of its
//! shard, and clients are sent to the node that has the data if it serves clients.
//!
//! The partitions of a bucket stream are an exception. Metadata names a broker in the client's zone,
//! which uploads the batches and sends only their places to the leader (ADR 178).
//!
//! A *shard* is a replicated log that stores many partitions.

use std::net::IpAddr;
use std::sync::Arc;

use broker_api::{Node, Peer, ShardId, ShardNodes, StreamStatus, Topology};
use kafka_codec::ErrorCode;

/// The id of the leader of a partition that has none.
const NO_LEADER: i32 = -1;

/// The keys with which a client id names the zone of its client, as for Inkless and for WarpStream.
const ZONE_KEYS: [&str; 3] = ["diskless_az", "warpstream_az", "ws_az"];

/// Returns the zone in a client id such as `billing,diskless_az=eu-west-1a`.
fn zone_in_client_id(client_id: &str) -> Option<&str> {
    let mut items = client_id.split(',').filter_map(|item| item.trim().split_once('='));
    items.find(|(key, _)| ZONE_KEYS.contains(key)).map(|(_, zone)| zone)
}

/// A broker and its address for one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Broker {
    pub(crate) id: i32,
    pub(crate) host: String,
    pub(crate) port: i32,
    pub(crate) rack: Option<String>,
}

/// The nodes of one partition. The leader, if there is one, is the first replica, and it is in sync.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Assignment {
    pub(crate) leader: i32,
    pub(crate) epoch: i32,
    pub(crate) replicas: Vec<i32>,
    pub(crate) in_sync: Vec<i32>,
    pub(crate) offline: Vec<i32>,
}

/// The cluster as one client sees it in one response.
#[derive(Debug)]
pub(crate) struct Placement {
    topology: Option<Arc<Topology>>,
    /// The brokers that the client can reach. There is at least one.
    pub(crate) brokers: Vec<Broker>,
    /// The ids of those in the client's zone in ascending order, after [`Self::for_client`].
    in_zone: Vec<i32>,
}

/// Returns the host and port to advertise to a client.
fn advertised_address(peer: &Peer) -> (String, i32) {
    let node = &peer.node;
    let of_transport = if peer.encrypted { None } else { node.advertised_address.as_ref() };
    match node.advertised_by_port.get(&peer.listener_port).or(of_transport) {
        Some((host, port)) => (host.clone(), i32::from(*port)),
        None => {
            let local = peer.local;
            (local.ip().to_canonical().to_string(), i32::from(local.port()))
        }
    }
}

impl Placement {
    /// Returns the current placement for the client of a request.
    pub(crate) fn of(peer: &Peer) -> Self {
        let (host, port) = advertised_address(peer);
        let id = peer.node.id();
        let topology = peer.node.topology.get();
        let rack = topology.as_ref().and_then(|topology| topology.node(id)?.zone.clone());
        Self::new(topology, Broker { id, host, port, rack }, peer.encrypted, peer.listener_port)
    }

    fn new(
        topology: Option<Arc<Topology>>,
        own: Broker,
        is_encrypted: bool,
        listener_port: u16,
    ) -> Self {
        // A client stays on its listener. If that is not announced, it gets the main listeners.
        let this_node = topology.as_ref().and_then(|topology| topology.node(own.id));
        let listener =
            this_node.and_then(|node| node.endpoint_on(listener_port)?.listener.as_deref());

        let serving = topology.iter().flat_map(|topology| topology.brokers());
        let reachable = serving.filter_map(|node| {
            let endpoint = node.endpoint("kafka", is_encrypted, listener)?;
            let host = endpoint.host.clone();
            let port = endpoint.port.into();
            Some(Broker { id: node.id, host, port, rack: node.zone.clone() })
        });
        let mut brokers: Vec<Broker> = reachable.collect();
        if brokers.is_empty() {
            brokers.push(own);
        }
        Self { topology, brokers, in_zone: Vec::new() }
    }

    /// Takes the client's zone from its client id, or else from its address.
    pub(crate) fn for_client(mut self, client_id: &str, address: IpAddr) -> Self {
        let of_address = || self.topology.as_ref()?.zone_of_address(address);
        let Some(zone) = zone_in_client_id(client_id).or_else(of_address) else { return self };

        let in_zone = self.brokers.iter().filter(|broker| broker.rack.as_deref() == Some(zone));
        let mut ids: Vec<i32> = in_zone.map(|broker| broker.id).collect();
        ids.sort_unstable();
        self.in_zone = ids;
        self
    }

    /// Returns the broker that clients should use for a partition at the default tenant's home, or for
    /// a group with `index` 0.
    pub(crate) fn broker_for(&self, key: &[u8], index: u32) -> &Broker {
        // FNV-1a, because all nodes must make the same choice.
        let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        let slot = key.iter().fold(0x811c_9dc5, step).wrapping_add(index) as usize;
        let id = self
            .topology
            .as_ref()
            .and_then(|topology| topology.shard(ShardId::DEFAULT_HOME).leader);
        let found = self.brokers.iter().find(|broker| Some(broker.id) == id);
        found.unwrap_or(&self.brokers[slot % self.brokers.len()])
    }

    /// Returns the broker that receives administrative requests.
    pub(crate) fn controller(&self) -> i32 {
        self.broker_for(b"", 0).id
    }

    /// Returns the nodes of a partition. A leader without a replica takes the place of the node that
    /// it forwards to, because clients expect the leader among the replicas.
    pub(crate) fn assignment(
        &self,
        topic: &[u8],
        shards: &[ShardId],
        partition: u32,
    ) -> Assignment {
        let id = shards.get(partition as usize).copied();
        self.assignment_on(topic, partition, id.unwrap_or(ShardId::DEFAULT_HOME))
    }

    /// Like [`Self::assignment`], but a broker in the client's zone leads the partition of a bucket
    /// stream, if there is one.
    pub(crate) fn assignment_in_zone(&self, stream: &StreamStatus, partition: u32) -> Assignment {
        let id = stream.shards.get(partition as usize).copied().unwrap_or(ShardId::DEFAULT_HOME);
        match &self.topology {
            Some(topology) if stream.retention.is_bucket_stream && !self.in_zone.is_empty() => {
                let shard = topology.shard(id);
                Assignment::led_by(self.broker_in_zone(&shard), &shard, topology)
            }
            Some(_) | None => self.assignment_on(&stream.name, partition, id),
        }
    }

    /// Returns the broker in the client's zone for the partitions of a shard: its leader, or else one
    /// with a replica, from which consumers can read. All clients of the zone get the same, so that
    /// the objects are large.
    ///
    /// The choice ignores whether a replica is in sync, because that changes without a new leader epoch.
    fn broker_in_zone(&self, shard: &ShardNodes) -> i32 {
        if let Some(leader) = shard.leader.filter(|leader| self.in_zone.contains(leader)) {
            return leader;
        }

        let has_replica = |id: &i32| shard.replicas.iter().any(|replica| replica.node == *id);
        let with_replica: Vec<i32> = self.in_zone.iter().copied().filter(has_replica).collect();
        let candidates = if with_replica.is_empty() { &self.in_zone } else { &with_replica };
        candidates[usize::from(shard.id.0) % candidates.len()]
    }

    /// Returns the nodes that a partition has, or would have, on a shard.
    pub(crate) fn assignment_on(&self, topic: &[u8], partition: u32, id: ShardId) -> Assignment {
        let default_broker = self.broker_for(topic, partition).id;
        let Some(topology) = &self.topology else { return Assignment::of(default_broker, 0) };
        let shard = topology.shard(id);
        // With one shard, any broker can be advertised as the leader, because it forwards to the
        // real one. With several, the choice depends on the partition's shard.
        let advertised =
            if topology.shards.len() > 1 { self.leader_of(&shard).id } else { default_broker };
        Assignment::led_by(advertised, &shard, topology)
    }

    /// Returns the broker for the partitions of a data shard. If its leader serves no clients, one
    /// broker stands in for it, so that a fetch concerns few shards.
    fn leader_of(&self, shard: &ShardNodes) -> &Broker {
        let leading = self.brokers.iter().find(|broker| Some(broker.id) == shard.leader);
        leading.unwrap_or(&self.brokers[usize::from(shard.id.0) % self.brokers.len()])
    }
}

impl Assignment {
    /// Returns the assignment of a partition that only its leader has.
    fn of(leader: i32, epoch: i32) -> Self {
        Self { leader, epoch, replicas: vec![leader], in_sync: vec![leader], offline: Vec::new() }
    }

    /// Returns the nodes of a partition on `shard`, for which the broker `advertised` is named as the
    /// leader.
    fn led_by(advertised: i32, shard: &ShardNodes, topology: &Topology) -> Self {
        let epoch = topology.leader_epoch;
        // Report a missing leader only for a shard with known replicas. One without them is so new
        // that this node has not heard of it yet.
        let mut assignment = if shard.leader.is_none() && !shard.replicas.is_empty() {
            Self { leader: NO_LEADER, epoch, ..Self::default() }
        } else {
            Self::of(advertised, epoch)
        };

        // Clients expect the leader among the replicas, so `Assignment::of` has already listed the
        // advertised leader. That entry stands for the node's own replica or, if it has none, for
        // the replica of the shard's real leader. Add the other replicas.
        let advertised_has_replica =
            shard.replicas.iter().any(|replica| replica.node == assignment.leader);
        let already_listed = if advertised_has_replica { Some(advertised) } else { shard.leader };
        for replica in shard.replicas.iter().filter(|replica| Some(replica.node) != already_listed)
        {
            assignment.replicas.push(replica.node);
            if replica.is_in_sync {
                assignment.in_sync.push(replica.node);
            } else if !topology.node(replica.node).is_some_and(|node| node.is_online) {
                assignment.offline.push(replica.node);
            }
        }
        assignment
    }

    /// Returns the error of the partition in a `Metadata` or `DescribeTopicPartitions` response.
    pub(crate) fn error(&self) -> ErrorCode {
        if self.leader == NO_LEADER { ErrorCode::LeaderNotAvailable } else { ErrorCode::None }
    }
}

/// Returns the leader epoch of all partitions.
pub(crate) fn leader_epoch(node: &Node) -> i32 {
    node.topology.get().map_or(0, |topology| topology.leader_epoch)
}

/// Returns `true` if a node of the cluster, or the single node, has this number.
pub(crate) fn is_node(node: &Node, id: i32) -> bool {
    id == node.id() || node.topology.get().is_some_and(|topology| topology.node(id).is_some())
}

#[cfg(test)]
mod tests {
    use broker_api::{ClusterNode, NodeEndpoint, ReplicaKind, Retention, ShardReplica, StreamRef};

    use super::*;

    fn node(id: i32, is_serving: bool, replica: ReplicaKind) -> ClusterNode {
        let protocol = "kafka".to_owned();
        let host = format!("n{id}");
        let endpoints =
            vec![NodeEndpoint { protocol, host, port: 9092, ..NodeEndpoint::default() }];
        let online = ClusterNode { is_online: true, is_in_sync: true, ..ClusterNode::default() };
        ClusterNode { id, is_serving, replica, endpoints, ..online }
    }

    fn placement(nodes: Vec<ClusterNode>) -> Placement {
        let replica = |node: &ClusterNode| ShardReplica {
            node: node.id,
            is_in_sync: node.is_online,
            ..ShardReplica::default()
        };
        let replicas = nodes[..3].iter().map(replica).collect();
        let shards = vec![ShardNodes { id: ShardId::DEFAULT_HOME, leader: Some(2), replicas }];
        let topology = Topology { leader_epoch: 7, nodes, shards, ..Topology::default() };
        let own = Broker { id: 1, host: "own".to_owned(), port: 1, rack: None };
        Placement::new(Some(Arc::new(topology)), own, false, 9092)
    }

    #[test]
    fn offline_replica_is_not_in_sync() {
        let voter = |id| node(id, true, ReplicaKind::Voter);
        let dead = ClusterNode { is_online: false, is_serving: false, ..voter(3) };
        let placement = placement(vec![voter(1), voter(2), dead]);
        assert_eq!(placement.brokers.len(), 2);
        let replicas = vec![2, 1, 3];
        let in_sync = vec![2, 1];
        let offline = vec![3];
        let expected = Assignment { leader: 2, epoch: 7, replicas, in_sync, offline };
        assert_eq!(placement.assignment(b"orders", &[], 5), expected);
    }

    #[test]
    fn partition_is_led_by_the_leader_of_its_shard() {
        let nodes = (1..=3).map(|id| node(id, true, ReplicaKind::Voter)).collect();
        let mut placement = placement(nodes);
        let replicas = [1, 3].map(|node| ShardReplica { node, ..ShardReplica::default() }).into();
        let shard = ShardNodes { id: ShardId(4), leader: Some(3), replicas };
        Arc::make_mut(placement.topology.as_mut().unwrap()).shards.push(shard);
        let shards = [ShardId::DEFAULT_HOME, ShardId(4)];
        let replicas = [0, 1].map(|index| placement.assignment(b"orders", &shards, index).replicas);
        assert_eq!(replicas, [vec![2, 1, 3], vec![3, 1]]);
    }

    #[test]
    fn partition_of_a_shard_without_a_leader_has_none() {
        let voter = |id| node(id, true, ReplicaKind::Voter);
        let dead = ClusterNode { is_online: false, is_serving: false, ..voter(3) };
        let mut placement = placement(vec![voter(1), voter(2), dead]);
        let replicas = [1, 3].map(|node| ShardReplica { node, ..ShardReplica::default() }).into();
        let shard = ShardNodes { id: ShardId(4), leader: None, replicas };
        Arc::make_mut(placement.topology.as_mut().unwrap()).shards.push(shard);
        let assignment = placement.assignment(b"orders", &[ShardId(4)], 0);
        let replicas = vec![1, 3];
        let in_sync = vec![];
        let offline = vec![3];
        assert_eq!(assignment, Assignment { leader: -1, epoch: 7, replicas, in_sync, offline });
        assert_eq!(assignment.error(), ErrorCode::LeaderNotAvailable);
    }

    /// Returns the placement of a cluster whose nodes 1 to 6 are in the zones `a`, `b`, `c`, `c`, `d`
    /// and `d`. The first three have replicas, and node 2 leads.
    fn zones() -> Placement {
        let networks = ["10.0.0.0/8", "10.2.0.0/16", "10.3.0.0/16"];
        let in_zone = |(id, zone): (i32, &str)| ClusterNode {
            zone: Some(zone.to_owned()),
            zone_networks: Vec::from_iter(
                networks.get(id as usize - 1).map(|it| it.parse().unwrap()),
            ),
            ..node(id, true, ReplicaKind::Voter)
        };
        placement((1..).zip(["a", "b", "c", "c", "d", "d"]).map(in_zone).collect())
    }

    fn status(is_bucket_stream: bool) -> StreamStatus {
        StreamStatus {
            requested: StreamRef::Id([1; 16]),
            name: "orders".into(),
            id: [1; 16],
            partitions: 8,
            shards: Vec::new(),
            internal: false,
            retention: Retention { is_bucket_stream, ..Retention::default() },
            error: None,
        }
    }

    #[test]
    fn bucket_stream_is_led_by_one_broker_in_the_zone_of_the_client() {
        let cases = [
            ("app,diskless_az=a", "192.0.2.1", 1),
            ("warpstream_az=c, other=1", "10.1.0.1", 3),
            ("ws_az=d", "192.0.2.1", 6),
            ("app", "10.1.0.1", 1),
            ("app", "10.2.0.1", 2),
            ("app", "::ffff:10.3.0.1", 3),
            ("app", "192.0.2.1", 2),
            ("diskless_az=unknown", "10.1.0.1", 2),
        ];
        for (client_id, address, leader) in cases {
            let placement = zones().for_client(client_id, address.parse().unwrap());
            for partition in 0..8 {
                let assignment = placement.assignment_in_zone(&status(true), partition);
                assert_eq!(
                    (assignment.leader, assignment.epoch),
                    (leader, 7),
                    "{client_id} {address}"
                );
                assert_eq!([assignment.replicas[0], assignment.in_sync[0]], [leader; 2]);
            }
        }
    }

    #[test]
    fn ordinary_stream_is_led_by_its_leader_in_every_zone() {
        let placement = zones().for_client("diskless_az=a", [10, 1, 0, 1].into());
        assert_eq!(placement.assignment_in_zone(&status(false), 0).leader, 2);
    }

    #[test]
    fn broker_without_replica_stands_in_for_the_leader() {
        let voters = (1..=3).map(|id| node(id, false, ReplicaKind::Voter));
        let brokers = (4..=5).map(|id| node(id, true, ReplicaKind::None));
        let placement = placement(voters.chain(brokers).collect());
        let mut replicas = [0, 1].map(|index| placement.assignment(b"orders", &[], index).replicas);
        replicas.sort();
        assert_eq!(replicas, [[4, 1, 3], [5, 1, 3]]);
    }
}
