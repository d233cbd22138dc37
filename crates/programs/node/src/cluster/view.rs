//! Converts the view of the cluster for sessions and for the admin API.
//!
//! The *home* of a tenant is the shard that runs its services. A shard is *settled* if it has a
//! leader, and exactly its planned nodes vote.

use admin_api::{Cause, ClusterReplica, Health, ObjectKind, ObjectRef, Problem};
use broker_api::{
    ClusterNode, NodeEndpoint, ReplicaKind, ShardId, ShardNodes, ShardReplica, Topology,
};
use cluster::{ClusterState, ClusterView, NodeView, ReplicaRole, ShardMember, ShardView};

use super::messages::Announcement;
use super::problems::{self, describe_catch_up};
use crate::monitor::{Alarms, Source};
use crate::registry::object_storage::ObjectStorage;
use crate::registry::protocols;

/// The suffix of the name of an endpoint that uses TLS.
const TLS_SUFFIX: &str = "+tls";
/// The suffix of the protocol of a WebSocket endpoint.
pub const WEBSOCKET_SUFFIX: &str = "+ws";

/// The name under which the last announced leader epoch is stored.
pub const LEADER_EPOCH: &str = "leader-epoch";

fn is_serving(node: &NodeView) -> bool {
    node.roles.broker && node.is_online && !node.is_draining && !node.serving.is_cut_off
}

fn zone_of(node: &NodeView) -> Option<String> {
    Some(node.zone.clone()).filter(|zone| !zone.is_empty())
}

/// Returns the reason why a node cannot be stopped now.
fn stop_risk(view: &ClusterView, node: &NodeView) -> Option<String> {
    // A node without storage knows the members of shard 0 only from a leader.
    if view.members.is_empty() && node.replica != ReplicaRole::None {
        return Some("shard 0 has no leader that the answering node can reach".to_owned());
    }
    cluster::check_stoppable(view, &node.name).err().map(|risk| risk.to_string())
}

/// Returns `true` if the home of the default tenant has a leader.
pub fn has_home_leader(view: &ClusterView) -> bool {
    view.leader_of(ShardId::DEFAULT_HOME.0).is_some()
}

/// Returns `true` if a node accepts leaf links, or can do so because it has not reported its listeners.
pub fn can_accept_leaf_links(view: &ClusterView) -> bool {
    let is_for_links = |NodeEndpoint { protocol, .. }: NodeEndpoint| {
        !protocols::serves_clients(protocol.strip_suffix(WEBSOCKET_SUFFIX).unwrap_or(&protocol))
    };
    view.nodes.iter().any(|node| {
        node.version.is_empty() || node.endpoints.iter().filter_map(endpoint).any(is_for_links)
    })
}

/// Returns the numbers of the nodes that clients are sent to.
pub fn serving(view: &ClusterView) -> Vec<i32> {
    let serving = view.nodes.iter().filter(|node| is_serving(node));
    let mut numbers: Vec<i32> = serving.map(|node| node.number).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns the active data shards. One that `before` has stays, because a new leader of shard 0 can
/// briefly report an older list.
fn shard_nodes(view: &ClusterView, before: Option<&Topology>) -> Vec<ShardNodes> {
    let active = view.shards.iter().filter(|shard| shard.is_active);
    let mut shards: Vec<_> = active.map(|shard| nodes_of_shard(view, shard)).collect();
    if let Some(before) = before {
        shards.extend(before.shards.iter().cloned());
    }
    shards.retain(|shard| view.removed.iter().all(|(id, _)| *id != shard.id.0));

    // The sort is stable, so the current entry of a shard is the one that stays.
    shards.sort_by_key(|shard| shard.id);
    shards.dedup_by_key(|shard| shard.id);
    shards
}

/// Returns the leader and the voters of a shard.
fn nodes_of_shard(view: &ClusterView, shard: &ShardView) -> ShardNodes {
    let replica = |member: &ShardMember| {
        let node = view.node(&member.node)?;
        let is_in_sync = node.is_online && member.is_in_sync;
        Some(ShardReplica {
            node: node.number,
            is_voter: true,
            is_in_sync,
            is_silent: member.is_silent,
            lag_entries: member.lag,
        })
    };
    let voters = shard.members.iter().filter(|member| member.is_voter);
    let mut replicas: Vec<_> = voters.filter_map(replica).collect();
    replicas.dedup_by_key(|replica| replica.node);

    let leader = shard.leader.as_ref().and_then(|name| view.node(name));
    ShardNodes { id: ShardId(shard.id), leader: leader.map(|node| node.number), replicas }
}

/// Returns the part of the leader epoch that the data shards contribute.
pub(super) fn sum_of_terms(view: &ClusterView) -> u64 {
    let terms = view.shards.iter().filter(|shard| shard.is_active).map(|shard| shard.term);
    terms.chain(view.removed.iter().map(|(_, term)| *term)).sum()
}

/// Builds the description of the cluster for sessions.
pub fn topology(
    view: &ClusterView,
    announcement: &Announcement,
    previous: Option<&Topology>,
    stores: &ObjectStorage,
) -> Topology {
    // The leader epoch must grow whenever a data shard gets a new leader, even while shard 0 cannot
    // announce a new epoch. Adding the Raft terms ensures that, because each election raises one.
    let terms = i32::try_from(sum_of_terms(view)).unwrap_or(i32::MAX);
    let leader_epoch = announcement.leader_epoch.saturating_add(terms);

    let node = |node: &NodeView| ClusterNode {
        id: node.number,
        name: node.name.clone(),
        is_online: node.is_online,
        zone: zone_of(node),
        zone_networks: node.zone_networks.iter().filter_map(|text| text.parse().ok()).collect(),
        is_serving: is_serving(node),
        is_quorum_critical: stop_risk(view, node).is_some(),
        replica: match node.replica {
            ReplicaRole::None => ReplicaKind::None,
            ReplicaRole::Learner => ReplicaKind::Learner,
            ReplicaRole::Voter => ReplicaKind::Voter,
        },
        is_in_sync: node.is_in_sync,
        lag_entries: node.lag,
        silent_ms: node.silent_ms,
        endpoints: node.endpoints.iter().filter_map(endpoint).collect(),
    };

    let leader = view.nodes.iter().find(|node| Some(&node.name) == view.leader.as_ref());
    Topology {
        leader: leader.map(|node| node.number),
        term: view.term,
        commit_index: view.commit_index,
        leader_epoch: leader_epoch.max(previous.map_or(0, |previous| previous.leader_epoch)),
        shards: shard_nodes(view, previous),
        nodes: view.nodes.iter().map(node).collect(),
        retiring: view.retiring.map(ShardId),
        room_bytes: view.shards.iter().filter_map(|shard| room_of(view, shard, stores)).collect(),
        balances_partitions: view.is_steady(),
    }
}

/// Returns the bytes that all nodes of a shard have room for.
fn room_of(
    view: &ClusterView,
    shard: &ShardView,
    stores: &ObjectStorage,
) -> Option<(ShardId, u64)> {
    let rooms = shard.planned.iter().map(|name| Some(view.node(name)?.serving.disk?.room_bytes()));
    // `None` is the smallest value, so one unknown disk makes the room unknown.
    let room = rooms.min()??;
    // The size of a partition includes its evicted records, and the others can be evicted too.
    Some((ShardId(shard.id), if room > 0 && stores.can_evict() { u64::MAX } else { room }))
}

/// Returns the form in which a node reports an endpoint: `PROTOCOL[+tls]/PORT[/LISTENER]`, and the
/// address for clients.
pub fn encode_endpoint(endpoint: &NodeEndpoint) -> (String, String) {
    let NodeEndpoint { protocol, listener, listener_port, .. } = endpoint;
    let tls = if endpoint.is_encrypted { TLS_SUFFIX } else { "" };
    let listener = listener.as_ref().map(|name| format!("/{name}")).unwrap_or_default();
    (format!("{protocol}{tls}/{listener_port}{listener}"), endpoint.to_string())
}

/// Reverses [`encode_endpoint`].
fn endpoint((name, address): &(String, String)) -> Option<NodeEndpoint> {
    let (host, port) = address.rsplit_once(':')?;
    let mut parts = name.split('/');
    let protocol = parts.next()?;
    let plain = protocol.strip_suffix(TLS_SUFFIX);
    Some(NodeEndpoint {
        protocol: plain.unwrap_or(protocol).to_owned(),
        is_encrypted: plain.is_some(),
        listener_port: parts.next()?.parse().ok()?,
        listener: parts.next().map(str::to_owned),
        host: host.trim_matches(['[', ']']).to_owned(),
        port: port.parse().ok()?,
    })
}

fn describe_node(
    view: &ClusterView,
    node: &NodeView,
    problems: &[Problem],
) -> admin_api::ClusterNode {
    let is_own = |Problem { object, .. }: &&Problem| {
        matches!(object.kind, ObjectKind::Node | ObjectKind::Replica) && object.name == node.name
    };
    let roles =
        [("broker", node.roles.broker), ("meta", node.roles.meta), ("engine", node.roles.engine)];
    let shards = [0].into_iter().chain(view.shards.iter().map(|shard| shard.id));
    let stop_risk = stop_risk(view, node);

    admin_api::ClusterNode {
        name: node.name.clone(),
        number: node.number,
        address: node.address.clone(),
        zone: zone_of(node),
        roles: roles.iter().filter(|(_, has)| *has).map(|(name, _)| (*name).to_owned()).collect(),
        version: node.version.clone(),
        replica: match node.replica {
            ReplicaRole::None => ClusterReplica::None,
            ReplicaRole::Learner => ClusterReplica::Learner,
            ReplicaRole::Voter => ClusterReplica::Voter,
        },
        leader: Some(&node.name) == view.leader.as_ref(),
        leads: shards.filter(|id| view.leader_of(*id) == Some(&node.name)).collect(),
        health: Health::worst(problems.iter().filter(is_own)),
        online: node.is_online,
        draining: node.is_draining,
        stoppable: stop_risk.is_none(),
        stop_risk,
        unreachable: node.unreachable.clone(),
        in_sync: node.is_in_sync,
        lag_entries: node.lag,
        silent_ms: node.silent_ms,
        fault: fault_of(node),
        // The last report of an offline node is outdated.
        slowness: if node.is_online { node.slowness.clone() } else { None },
        load: if node.is_online { describe_load(node) } else { None },
    }
}

fn describe_load(node: &NodeView) -> Option<admin_api::ClusterNodeLoad> {
    let load = node.load?;
    Some(admin_api::ClusterNodeLoad {
        cpu_percent: load.cpu_percent,
        memory_resident_bytes: load.memory_resident_bytes,
        disk_free_bytes: node.serving.disk.map(|disk| disk.free_bytes),
        connections: load.connections,
        published_per_second: load.published_per_second,
        delivered_per_second: load.delivered_per_second,
    })
}

/// Builds the description of the cluster for the admin API of the node `local_node`.
/// `alarms` knows since when the problems have existed.
pub fn describe(
    view: &ClusterView,
    local_node: &str,
    id: Option<String>,
    alarms: &Alarms,
) -> admin_api::Cluster {
    let found = problems::find(view, local_node);
    let mut problems = alarms.with_times(service::now_ms(), Source::Cluster, found);
    problems.extend(alarms.logged_events().unwrap_or_default().of_nodes);
    let mut nodes: Vec<_> =
        view.nodes.iter().map(|node| describe_node(view, node, &problems)).collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));

    admin_api::Cluster {
        enabled: true,
        id,
        state: match view.state {
            ClusterState::Uninitialized => admin_api::ClusterState::Uninitialized,
            ClusterState::Joining => admin_api::ClusterState::Joining,
            ClusterState::NoLeader => admin_api::ClusterState::NoLeader,
            ClusterState::Available if has_home_leader(view) => admin_api::ClusterState::Available,
            ClusterState::Available => admin_api::ClusterState::NoHomeLeader,
        },
        node: local_node.to_owned(),
        leader: view.leader.clone(),
        term: view.term,
        epoch: view.epoch,
        commit_index: view.commit_index,
        nodes,
        shards: view.shards.iter().map(|shard| describe_shard(view, shard, &problems)).collect(),
        critical_zones: cluster::critical_zones(view),
        catching_up: describe_catch_ups(view),
        standby: None,
        settings: None,
    }
}

fn describe_catch_ups(view: &ClusterView) -> Vec<admin_api::ClusterCatchUp> {
    let of_shard = |shard| view.nodes.iter().filter_map(move |node| describe_catch_up(node, shard));
    let shards = [0].into_iter().chain(view.shards.iter().map(|shard| shard.id));
    shards.flat_map(of_shard).collect()
}

fn describe_shard(
    view: &ClusterView,
    shard: &ShardView,
    problems: &[Problem],
) -> admin_api::ClusterShard {
    let health = |node: &str| {
        let replica = ObjectRef::replica(shard.id, node);
        // The replicas of an offline node have no problems of their own.
        let is_own = |it: &&Problem| {
            it.object == replica || (it.cause == Cause::NodeOffline && it.object.name == node)
        };
        Health::worst(problems.iter().filter(is_own))
    };
    let fault = |node: &str| view.node(node)?.replica_of(shard.id)?.fault.clone();
    let replica = |member: &ShardMember| admin_api::ShardReplica {
        node: member.node.clone(),
        voter: member.is_voter,
        in_sync: member.is_in_sync,
        lag_entries: member.lag,
        health: health(&member.node),
        fault: fault(&member.node),
    };

    admin_api::ClusterShard {
        id: shard.id,
        active: shard.is_active,
        leader: shard.leader.clone(),
        term: shard.term,
        epoch: shard.epoch,
        commit_index: shard.commit_index,
        replicas: shard.members.iter().map(replica).collect(),
        planned: shard.planned.clone(),
        moving: shard.leader.is_some() && !shard.is_settled,
        removing: view.retiring == Some(shard.id),
        partitions: shard.load.partitions,
        bytes: shard.load.bytes,
        appended_records: shard.load.appended_records,
    }
}

/// Returns the first condition of a node or of its data shards that needs an operator.
fn fault_of(node: &NodeView) -> Option<String> {
    let of_shard = |replica: &cluster::ReplicaReport| {
        Some(format!("shard {}: {}", replica.shard, replica.fault.as_ref()?))
    };
    node.fault.clone().or_else(|| node.replicas.iter().find_map(of_shard))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::problems::tests::catching_up;

    #[test]
    fn status_has_the_missing_bytes_of_online_nodes_without_a_leader() {
        let mut view = catching_up(None, false);
        let listed = describe_catch_ups(&view);
        assert_eq!((listed[0].shard, listed[0].remaining_bytes), (1, 3 << 20));

        view.nodes[0].is_online = false;
        assert!(describe_catch_ups(&view).is_empty());
    }
}
