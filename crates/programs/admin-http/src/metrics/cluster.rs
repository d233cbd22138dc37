//! The metrics of a cluster node.

use std::fmt;

use cluster::ClusterState;

use super::encoder::MetricsEncoder;
use crate::ClusterFront;

pub(super) fn encode(out: &mut MetricsEncoder<'_>, front: &ClusterFront) -> fmt::Result {
    let view = front.node.view().borrow().clone();
    let has_leader = matches!(view.state, ClusterState::Available);
    out.gauge("cluster_has_leader", "1 while this node knows a leader.", has_leader)?;
    let is_leader =
        front.node.leadership().borrow().as_ref().is_some_and(cluster::Leadership::has_quorum);
    out.gauge("cluster_is_leader", "1 while this node is the leader.", is_leader)?;
    let help = "1 while this node can serve clients.";
    out.gauge("cluster_available", help, front.availability().is_ok())?;
    let help = "1 while every shard would keep its quorum without this node.";
    out.gauge("cluster_stoppable", help, front.check_stoppable().is_ok())?;
    let help = "Zones whose loss would leave a shard without a majority of its voters.";
    out.gauge("cluster_critical_zones", help, cluster::critical_zones(&view).len() as u64)?;
    out.gauge("cluster_term", "The Raft term.", view.term)?;
    out.gauge("cluster_commit_index", "Index of the last committed log entry.", view.commit_index)?;
    let mut family =
        out.gauges("cluster_node_online", "1 while the node reports to the leader.")?;
    for node in &view.nodes {
        family.sample(&[("node", &node.name)], node.is_online)?;
    }
    let help = "Committed log entries that the replica of the node lacks.";
    let mut family = out.gauges("cluster_replica_lag_entries", help)?;
    for (name, lag) in view.nodes.iter().filter_map(|node| Some((&node.name, node.lag?))) {
        family.sample(&[("node", name)], lag)?;
    }
    encode_traffic(out, front)?;
    encode_direct_routes(out, front)?;
    super::shards::encode(out, front, &view)
}

/// Emits the metrics of this node's links, replication and failovers.
fn encode_traffic(out: &mut MetricsEncoder<'_>, front: &ClusterFront) -> fmt::Result {
    let (node, shard_conns) = (front.node.metrics(), front.shard_conns.stats());
    let gauges = [
        (
            "links",
            "Open links between the workers of broker nodes and the leader.",
            shard_conns.shard_conns,
        ),
        (
            "remote_connections",
            "Clients of other nodes that this leader serves.",
            shard_conns.remote_connections,
        ),
        (
            "waiting_connections",
            "Clients of this node that wait for a leader.",
            shard_conns.waiting_connections,
        ),
        (
            "interrupted_connections",
            "Clients of this node that have lost their leader and are still connected.",
            shard_conns.failover.interrupted,
        ),
    ];
    for (name, help, value) in gauges {
        out.gauge(&format!("cluster_{name}"), help, value)?;
    }
    let counters = [
        ("leader_changes", "Leaders that this node has seen.", node.leader_changes),
        (
            "rejected_connections",
            "Connections to the cluster port that were rejected.",
            node.rejected_connections,
        ),
        ("snapshots_sent", "Full copies of the data that were sent.", node.snapshots_sent),
        (
            "snapshots_received",
            "Full copies of the data that were received.",
            node.snapshots_received,
        ),
        ("replication_sent_bytes", "Bytes sent for replication.", node.bytes_sent),
        ("replication_received_bytes", "Bytes received for replication.", node.bytes_received),
        ("links_lost", "Links that have ended.", shard_conns.shard_conns_lost),
        ("link_sent_bytes", "Bytes sent on links.", shard_conns.bytes_sent),
        ("link_received_bytes", "Bytes received on links.", shard_conns.bytes_received),
        (
            "link_messages_sent",
            "Messages sent to broker nodes, once per link.",
            shard_conns.messages_sent,
        ),
        (
            "link_deliveries_sent",
            "Deliveries of those messages to their receivers.",
            shard_conns.deliveries_sent,
        ),
        (
            "leadership_confirms",
            "Rounds in which a quorum confirmed the leader for replies.",
            shard_conns.confirms,
        ),
        (
            "moved_requests",
            "Requests that were sent again, because their partition is on another shard.",
            shard_conns.moved_requests,
        ),
        (
            "unavailable_requests",
            "Requests that failed or were dropped, because their shard was unavailable.",
            shard_conns.unavailable_requests,
        ),
        (
            "expired_connections",
            "Clients that were disconnected while they waited for a leader.",
            shard_conns.expired_connections,
        ),
        (
            "failover_resumed_connections",
            "Clients of this node that stayed connected after losing their leader.",
            shard_conns.failover.resumed,
        ),
        (
            "failover_closed_connections",
            "Clients of this node that were disconnected after losing their leader.",
            shard_conns.failover.closed,
        ),
        (
            "failover_dropped_messages",
            "Live and non-persistent messages that a failover or a broken link may have dropped.",
            shard_conns.failover.dropped_messages,
        ),
    ];
    for (name, help, value) in counters {
        out.counter(&format!("cluster_{name}_total"), help, value)?;
    }
    Ok(())
}

/// Emits the counters of the direct routes of this node's publishers.
fn encode_direct_routes(out: &mut MetricsEncoder<'_>, front: &ClusterFront) -> fmt::Result {
    let shard_conns = front.shard_conns.stats();
    let counters = [
        (
            "direct_routes_requested",
            "Direct routes that publishers on this node have asked for.",
            shard_conns.direct_routes_requested,
        ),
        (
            "direct_routes_opened",
            "Direct routes that have begun to carry messages.",
            shard_conns.direct_routes_opened,
        ),
        (
            "direct_messages",
            "Live messages that publishers on this node have sent on direct routes.",
            shard_conns.direct_messages,
        ),
    ];
    for (name, help, value) in counters {
        out.counter(&format!("cluster_{name}_total"), help, value)?;
    }
    Ok(())
}
