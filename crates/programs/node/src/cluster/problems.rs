//! Finds the problems of the nodes, shards and replicas in the view of the cluster.

use admin_api::{Cause, ClusterCatchUp, ObjectRef};
use cluster::{ClusterState, ClusterView, NodeView, ReplicaRole, ShardView};

/// Describes the transfer to a node's replica that lacks records. The last report of an offline node is
/// outdated, and is left out.
pub(super) fn describe_catch_up(node: &NodeView, shard: u16) -> Option<ClusterCatchUp> {
    let catch_up = node.catch_up_of(shard)?;
    node.is_online.then(|| ClusterCatchUp {
        shard,
        node: node.name.clone(),
        remaining_bytes: catch_up.remaining_bytes,
        remaining_ms: catch_up.remaining_ms,
        blocks_shard: catch_up.blocks_shard,
    })
}

/// Returns the transfer for which a shard with a quorum waits before it has a leader.
fn blocking_catch_up(view: &ClusterView, shard: u16) -> Option<ClusterCatchUp> {
    let mut catch_ups = view.nodes.iter().filter_map(|node| describe_catch_up(node, shard));
    catch_ups.find(|catch_up| catch_up.blocks_shard)
}

/// Returns `true` if a replica has a fault, whose text can name streams.
pub fn has_faults(view: &ClusterView) -> bool {
    view.nodes.iter().any(|node| {
        node.fault.is_some() || node.replicas.iter().any(|replica| replica.fault.is_some())
    })
}

/// Replaces the texts of all faults, for a reader who gets no details.
pub fn hide_faults(view: &mut ClusterView) {
    for node in &mut view.nodes {
        let of_data_shards = node.replicas.iter_mut().flat_map(|replica| &mut replica.fault);
        for fault in node.fault.iter_mut().chain(of_data_shards) {
            admin_api::HIDDEN_DETAILS.clone_into(fault);
        }
    }
}

/// Returns the fault of a node's replica.
fn fault_of(node: &NodeView, shard: u16) -> Option<&String> {
    if shard == 0 { node.fault.as_ref() } else { node.replica_of(shard)?.fault.as_ref() }
}

/// Returns the problem of a replica that is not in sync, unless its node or its fault explains that.
fn lag_of(node: &NodeView, shard: u16, lag_entries: Option<u64>) -> Option<(ObjectRef, Cause)> {
    let is_explained = !node.is_online || fault_of(node, shard).is_some();
    let cause = Cause::ReplicaBehind { lag_entries, catch_up: describe_catch_up(node, shard) };
    (!is_explained).then(|| (ObjectRef::replica(shard, &node.name), cause))
}

/// Returns the problems of a node, the faults of its replicas, and the lag of its replica of shard 0.
fn of_node(node: &NodeView) -> Vec<(ObjectRef, Cause)> {
    let mut causes = Vec::new();
    if node.is_online {
        let skew_ms = node.clock_skew_secs.saturating_mul(1_000);
        causes.extend((skew_ms != 0).then_some(Cause::ClockSkewed { skew_ms }));
        causes.extend(node.slowness.clone().map(|slowness| Cause::NodeSlow { slowness }));
    } else {
        causes.push(Cause::NodeOffline);
    }
    let mut found: Vec<_> =
        causes.into_iter().map(|cause| (ObjectRef::node(&node.name), cause)).collect();

    for shard in [0].into_iter().chain(node.replicas.iter().map(|replica| replica.shard)) {
        if let Some(error) = fault_of(node, shard).cloned() {
            found.push((ObjectRef::replica(shard, &node.name), Cause::Failed { error }));
        }
    }
    if !node.is_in_sync && node.replica != ReplicaRole::None {
        found.extend(lag_of(node, 0, node.lag));
    }
    found
}

/// Returns the problem of a data shard without a leader, or else the lags of its replicas.
fn of_shard(view: &ClusterView, shard: &ShardView) -> Vec<(ObjectRef, Cause)> {
    if shard.leader.is_none() {
        let catch_up = blocking_catch_up(view, shard.id);
        let cause = Cause::NoLeader { nodes: shard.planned.clone(), catch_up };
        return vec![(ObjectRef::shard(shard.id), cause)];
    }

    let behind = shard.members.iter().filter(|member| !member.is_in_sync);
    let mut found: Vec<_> = behind
        .filter_map(|member| lag_of(view.node(&member.node)?, shard.id, member.lag))
        .collect();
    // A node with a new disk is a member twice until it has caught up.
    found.dedup_by(|next, previous| next.0 == previous.0);
    found
}

/// Returns the problems that the node `local_node` sees in its view.
pub fn find(view: &ClusterView, local_node: &str) -> Vec<(ObjectRef, Cause)> {
    let mut found = Vec::new();
    match view.state {
        ClusterState::Available => found.extend(view.nodes.iter().flat_map(of_node)),
        // Without a leader, the node knows nothing current about the others.
        ClusterState::NoLeader => {
            let cause = Cause::NoQuorum { catch_up: blocking_catch_up(view, 0) };
            found.push((ObjectRef::node(local_node), cause));
        }
        ClusterState::Uninitialized | ClusterState::Joining => {}
    }
    found.extend(view.shards.iter().flat_map(|shard| of_shard(view, shard)));
    found
}

/// Returns the leader of each shard, starting with shard 0.
pub fn leaders(view: &ClusterView) -> Vec<Option<String>> {
    let has_leader = matches!(view.state, ClusterState::Available);
    let mut leaders = vec![if has_leader { view.leader.clone() } else { None }];
    leaders.extend(view.shards.iter().map(|shard| shard.leader.clone()));
    leaders
}

#[cfg(test)]
pub(super) mod tests {
    use admin_api::Problem;
    use cluster::{CatchUp, ShardMember};

    use super::*;

    /// Node "a" lacks records of shard 1, and is its member twice, as after the loss of its disk.
    pub(in crate::cluster) fn catching_up(leader: Option<&str>, blocks_shard: bool) -> ClusterView {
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

    fn messages(mut view: ClusterView) -> Vec<String> {
        view.state = ClusterState::Available;
        let found = find(&view, "b").into_iter();
        found.map(|(object, cause)| Problem { object, cause, since_ms: 0 }.message()).collect()
    }

    #[test]
    fn lag_gives_the_progress_of_a_replica_that_lacks_records() {
        let expected = "The replica of shard 1 on node a is fetching the records that it lacks \
                        (3 MiB left, about 10 minutes).";
        assert_eq!(messages(catching_up(Some("b"), false)), [expected]);
    }

    #[test]
    fn hidden_faults_name_no_stream() {
        let mut view = catching_up(None, false);
        assert!(!has_faults(&view));
        view.nodes[0].replicas[0].fault = Some("no replica can read stream payroll".to_owned());
        assert!(has_faults(&view));
        view.nodes[0].fault = Some("no replica can read queue payroll".to_owned());

        hide_faults(&mut view);
        assert!(has_faults(&view) && !format!("{view:?}").contains("payroll"));
    }

    #[test]
    fn replica_that_is_offline_or_has_a_fault_is_not_also_behind() {
        let mut view = catching_up(Some("b"), false);
        view.nodes[0].is_online = false;
        assert_eq!(messages(view), ["The node a is offline."]);

        let mut view = catching_up(Some("b"), false);
        view.nodes[0].replicas[0].fault = Some("the disk is full".to_owned());
        let expected = "The replica of shard 1 on node a does not work: the disk is full.";
        assert_eq!(messages(view), [expected]);
    }

    #[test]
    fn shard_that_waits_for_records_is_not_described_as_lacking_a_majority() {
        let message = |blocks_shard| messages(catching_up(None, blocks_shard)).remove(0);
        assert!(message(true).starts_with("The shard 1 has a quorum, and waits until node a"));
        assert!(message(false).contains("until a majority"));
    }
}
