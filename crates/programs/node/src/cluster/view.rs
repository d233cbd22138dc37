//! Converts the view of the cluster for sessions, the admin API and the alarms.
//!
//! The *home* of a tenant is the shard that runs its services. A shard is *settled* if it has a
//! leader, and exactly its planned nodes vote.

use std::time::{Duration, Instant};

use admin_api::ClusterReplica;
use broker_api::{
    ClusterNode, NodeEndpoint, ReplicaKind, ShardId, ShardNodes, ShardReplica, Topology,
};
use cluster::{CatchUp, ClusterState, ClusterView, NodeView, ReplicaRole, ShardMember, ShardView};

use super::messages::Announcement;
use crate::monitor::{AlarmKind, AlarmSample};
use crate::registry::object_storage::ObjectStorage;

/// The suffix of the name of an endpoint that uses TLS.
const TLS_SUFFIX: &str = "+tls";
/// The suffix of the protocol of a WebSocket endpoint.
pub const WEBSOCKET_SUFFIX: &str = "+ws";

/// The name under which the last announced leader epoch is stored.
pub const LEADER_EPOCH: &str = "leader-epoch";

/// The time for which a condition must last to raise its alarm. A failover takes less.
const ALARM_DELAY: Duration = Duration::from_secs(5);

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

fn describe_node(view: &ClusterView, node: &NodeView) -> admin_api::ClusterNode {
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
pub fn describe(view: &ClusterView, local_node: &str, id: Option<String>) -> admin_api::Cluster {
    let mut nodes: Vec<_> = view.nodes.iter().map(|node| describe_node(view, node)).collect();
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
        shards: view.shards.iter().map(|shard| describe_shard(view, shard)).collect(),
        critical_zones: cluster::critical_zones(view),
        catching_up: describe_catch_ups(view),
        standby: None,
        settings: None,
    }
}

/// Returns the nodes whose replicas of a shard lack records. The last report of an offline node is
/// outdated, and is left out.
fn catch_ups(view: &ClusterView, shard: u16) -> impl Iterator<Item = (&String, CatchUp)> {
    let online = view.nodes.iter().filter(|node| node.is_online);
    online.filter_map(move |node| Some((&node.name, node.catch_up_of(shard)?)))
}

fn describe_catch_ups(view: &ClusterView) -> Vec<admin_api::ClusterCatchUp> {
    let of_shard = |shard| {
        catch_ups(view, shard).map(move |(node, catch_up)| admin_api::ClusterCatchUp {
            shard,
            node: node.clone(),
            remaining_bytes: catch_up.remaining_bytes,
            remaining_ms: catch_up.remaining_ms,
            blocks_shard: catch_up.blocks_shard,
        })
    };
    let shards = [0].into_iter().chain(view.shards.iter().map(|shard| shard.id));
    shards.flat_map(of_shard).collect()
}

fn describe_shard(view: &ClusterView, shard: &ShardView) -> admin_api::ClusterShard {
    let fault = |node: &str| view.node(node)?.replica_of(shard.id)?.fault.clone();
    let replica = |member: &ShardMember| admin_api::ShardReplica {
        node: member.node.clone(),
        voter: member.is_voter,
        in_sync: member.is_in_sync,
        lag_entries: member.lag,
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

fn join(problems: impl Iterator<Item = String>) -> Option<String> {
    problems.reduce(|all, one| format!("{all}; {one}"))
}

fn describe_seconds(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} seconds"),
        _ => format!("{} minutes", (seconds + 30) / 60),
    }
}

fn describe_progress(catch_up: CatchUp) -> String {
    let size = format!("{} MiB left", catch_up.remaining_bytes.div_ceil(1 << 20));
    match catch_up.remaining_ms {
        Some(ms) => format!("{size}, about {}", describe_seconds(ms.div_ceil(1000))),
        None => size,
    }
}

/// Gives the reason why a replica is not in sync.
fn describe_lag(lag: Option<u64>, catch_up: Option<CatchUp>) -> String {
    // A replica that lacks records usually has all entries.
    if let Some(catch_up) = catch_up {
        return format!("is fetching the records that it lacks ({})", describe_progress(catch_up));
    }
    match lag {
        Some(0) => "answers the leader too slowly".to_owned(),
        Some(entries) => format!("is {entries} entries behind"),
        None => "has not answered the leader".to_owned(),
    }
}

/// Describes a node's replica of shard 0, if it is behind although the node is online.
fn lagging_node(node: &NodeView) -> Option<String> {
    let is_behind = node.is_online && !node.is_in_sync && node.replica != ReplicaRole::None;
    is_behind.then(|| format!("node {} {}", node.name, describe_lag(node.lag, node.catch_up)))
}

/// Describes a shard that has a quorum, and has no leader only because the elected replica lacks
/// records. The operator must not take that for a lost quorum.
fn waiting_shard(view: &ClusterView, shard: u16) -> Option<String> {
    let (node, catch_up) = catch_ups(view, shard).find(|(_, catch_up)| catch_up.blocks_shard)?;
    Some(format!(
        "shard {shard} has a quorum, and waits until node {node} has fetched the records that it \
         lacks ({}); it then continues by itself, so keep its nodes running",
        describe_progress(catch_up)
    ))
}

/// Describes the data shards that have no leader.
fn leaderless_shards(view: &ClusterView) -> Option<String> {
    let leaderless = view.shards.iter().filter(|shard| shard.leader.is_none());
    join(leaderless.map(|ShardView { id, planned, .. }| {
        waiting_shard(view, *id).unwrap_or_else(|| {
            format!("shard {id} has no leader; it needs a majority of [{}]", planned.join(", "))
        })
    }))
}

/// Describes the replicas of data shards that are behind although their nodes are online.
fn lagging_shards(view: &ClusterView) -> Option<String> {
    let led = view.shards.iter().filter(|shard| shard.leader.is_some());
    let members = led.flat_map(|shard| shard.members.iter().map(|member| (shard.id, member)));
    let describe = |(id, member): (u16, &ShardMember)| {
        let node = view.node(&member.node).filter(|node| node.is_online)?;
        let reason = describe_lag(member.lag, node.catch_up_of(id));
        Some(format!("shard {id} on node {} {reason}", node.name))
    };
    let behind = members.filter(|(_, member)| !member.is_in_sync);
    let mut problems: Vec<_> = behind.filter_map(describe).collect();

    // A node with a new disk is a member twice until it has caught up.
    problems.dedup();
    join(problems.into_iter())
}

/// Returns the sample of the alarm for the entries that this node has possibly dropped.
pub fn discarded_writes_sample(entries: u64) -> AlarmSample {
    let message = format!(
        "this node has discarded {entries} log entries that the cluster lacks; they may have been \
         acknowledged if another node was started on an older copy of its directory"
    );
    AlarmSample {
        kind: AlarmKind::DiscardedWrites,
        load: if entries > 0 { AlarmSample::FAULT_LOAD } else { 0.0 },
        message,
    }
}

/// Turns views into samples of the cluster's alarms.
#[derive(Debug, Default)]
pub struct AlarmSampler {
    /// The time since which each condition has held.
    since: [Option<Instant>; 7],
    /// The leader of each shard in the previous view.
    leaders: Vec<Option<String>>,
}

impl AlarmSampler {
    /// Records the leaders of all shards. Returns `true` if they differ from the previous ones.
    pub fn update_leaders(&mut self, view: &ClusterView) -> bool {
        let has_leader = matches!(view.state, ClusterState::Available);
        let mut leaders = vec![if has_leader { view.leader.clone() } else { None }];
        leaders.extend(view.shards.iter().map(|shard| shard.leader.clone()));

        let has_changed = leaders != self.leaders;
        self.leaders = leaders;
        has_changed
    }

    /// Returns one sample for each alarm.
    /// It also records in `self.since` when each problem began, because an alarm is raised only
    /// after `ALARM_DELAY`.
    pub fn sample(&mut self, now: Instant, view: &ClusterView) -> Vec<AlarmSample> {
        let has_leader = matches!(view.state, ClusterState::Available);
        // Without a leader, the node knows nothing current about the others.
        let node_problems = |describe: fn(&NodeView) -> Option<String>| {
            if has_leader { join(view.nodes.iter().filter_map(describe)) } else { None }
        };

        let no_leader = matches!(view.state, ClusterState::NoLeader).then(|| {
            let advice = "if that lasts, start or reconnect a majority of the meta nodes";
            waiting_shard(view, 0).unwrap_or_else(|| format!("this node has no leader; {advice}"))
        });
        let offline = node_problems(|node| {
            (!node.is_online).then(|| format!("node {} is offline", node.name))
        });
        let lagging =
            join([node_problems(lagging_node), lagging_shards(view)].into_iter().flatten());
        let faults = node_problems(|node| Some(format!("node {}: {}", node.name, fault_of(node)?)));
        let leaderless = leaderless_shards(view);

        let conditions = [
            (AlarmKind::QuorumLost, no_leader, "the cluster has a leader"),
            (AlarmKind::NodeOffline, offline, "no node is known to be offline"),
            (AlarmKind::ReplicaLag, lagging, "no replica is known to be behind"),
            (AlarmKind::ReplicaFault, faults, "no replica is known to have a fault"),
            (AlarmKind::ShardLeader, leaderless, "every data shard has a leader"),
            (AlarmKind::ClockSkew, node_problems(describe_clock), "no clock is known to be wrong"),
            (AlarmKind::SlowNode, node_problems(describe_slowness), "no node is known to be slow"),
        ];

        let mut samples = Vec::new();
        for ((kind, problem, healthy_text), since) in conditions.into_iter().zip(&mut self.since) {
            *since = if problem.is_some() { Some(since.unwrap_or(now)) } else { None };
            let has_persisted =
                since.is_some_and(|since| now.saturating_duration_since(since) >= ALARM_DELAY);
            let load = if has_persisted { AlarmSample::FAULT_LOAD } else { 0.0 };
            let message = problem.unwrap_or_else(|| healthy_text.to_owned());
            samples.push(AlarmSample { kind, load, message });
        }
        samples
    }
}

fn describe_slowness(node: &NodeView) -> Option<String> {
    let slowness = node.slowness.as_ref()?;
    node.is_online.then(|| {
        format!("node {} is slow: {slowness}; check its disk, its network and its load", node.name)
    })
}

/// Describes the system clock of a node, if it is wrong.
fn describe_clock(node: &NodeView) -> Option<String> {
    if !node.is_online || node.clock_skew_secs == 0 {
        return None;
    }
    let distance = describe_seconds(node.clock_skew_secs.unsigned_abs());
    let direction = if node.clock_skew_secs < 0 { "behind" } else { "ahead of" };
    Some(format!(
        "the system clock of node {} is {distance} {direction} the other nodes; correct it, and \
         check its time synchronization",
        node.name
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node "a" lacks records of shard 1, and is its member twice, as after the loss of its disk.
    fn catching_up(leader: Option<&str>, blocks_shard: bool) -> ClusterView {
        let catch_up =
            CatchUp { remaining_bytes: 3 << 20, remaining_ms: Some(600_000), blocks_shard };
        let mut replica = cluster::ReplicaReport::default();
        replica.shard = 1;
        replica.catch_up = Some(catch_up);
        let name = "a".to_owned();
        let node = NodeView { name, is_online: true, replicas: vec![replica], ..<_>::default() };

        let mut member = ShardMember::default();
        member.node.clone_from(&node.name);
        let mut shard = ShardView::default();
        shard.id = 1;
        shard.leader = leader.map(str::to_owned);
        shard.members = vec![member; 2];
        ClusterView { nodes: vec![node], shards: vec![shard], ..ClusterView::default() }
    }

    #[test]
    fn lag_alarm_gives_the_progress_of_a_replica_that_lacks_records() {
        let expected = "shard 1 on node a is fetching the records that it lacks (3 MiB left, about 10 minutes)";
        assert_eq!(lagging_shards(&catching_up(Some("b"), false)).unwrap(), expected);
    }

    #[test]
    fn shard_that_waits_for_records_is_not_described_as_lacking_a_majority() {
        let problem = |blocks_shard| leaderless_shards(&catching_up(None, blocks_shard)).unwrap();
        assert!(problem(true).starts_with("shard 1 has a quorum, and waits until node a"));
        assert!(problem(false).contains("it needs a majority"));
    }

    #[test]
    fn status_has_the_missing_bytes_of_online_nodes_without_a_leader() {
        let mut view = catching_up(None, false);
        let listed = describe_catch_ups(&view);
        assert_eq!((listed[0].shard, listed[0].remaining_bytes), (1, 3 << 20));

        view.nodes[0].is_online = false;
        assert!(describe_catch_ups(&view).is_empty());
    }
}
