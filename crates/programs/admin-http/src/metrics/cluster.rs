//! The metrics of a cluster node.

use std::fmt;

use broker::Fallback;
use cluster::ClusterState;
use driver::UploadRoute;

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

    let help = "Age of the standby site's copy. It is 0 except on the leader of shard 0.";
    let lag = front.shards.standby_lag().unwrap_or_default();
    out.gauge("cluster_standby_lag_seconds", help, lag.as_secs_f64())?;
    let help = "Standby nodes without a current copy. It is 0 except on the leader of shard 0.";
    out.gauge("cluster_standby_nodes_behind", help, front.shards.standby_nodes_behind() as u64)?;

    encode_traffic(out, front)?;
    encode_cross_zone_bytes(out, front)?;
    encode_direct_routes(out, front)?;
    encode_replica_reads(out, front)?;
    encode_uploads(out, front)?;
    super::shards::encode(out, front, &view)
}

/// Emits the metrics of this node's links, replication and failovers.
fn encode_traffic(out: &mut MetricsEncoder<'_>, front: &ClusterFront) -> fmt::Result {
    let node = front.node.metrics();
    let links = front.shard_conns.stats();

    let help = "Open links between the workers of broker nodes and the leader.";
    out.gauge("cluster_links", help, links.shard_conns)?;
    let help = "Clients of other nodes that this leader serves.";
    out.gauge("cluster_remote_connections", help, links.remote_connections)?;
    let help = "Clients of this node that wait for a leader.";
    out.gauge("cluster_waiting_connections", help, links.waiting_connections)?;
    let help = "Clients of this node that have lost their leader and are still connected.";
    out.gauge("cluster_interrupted_connections", help, links.failover.interrupted)?;

    let help = "Leaders that this node has seen.";
    out.counter("cluster_leader_changes_total", help, node.leader_changes)?;
    let help = "Connections to the cluster port that were rejected.";
    out.counter("cluster_rejected_connections_total", help, node.rejected_connections)?;
    let help = "Snapshots of the state that were sent.";
    out.counter("cluster_snapshots_sent_total", help, node.snapshots_sent)?;
    let help = "Snapshots of the state that were received.";
    out.counter("cluster_snapshots_received_total", help, node.snapshots_received)?;
    let help = "Bytes sent for replication.";
    out.counter("cluster_replication_sent_bytes_total", help, node.bytes_sent)?;
    let help = "Bytes received for replication.";
    out.counter("cluster_replication_received_bytes_total", help, node.bytes_received)?;

    let help = "Links that have ended.";
    out.counter("cluster_links_lost_total", help, links.shard_conns_lost)?;
    out.counter("cluster_link_sent_bytes_total", "Bytes sent on links.", links.bytes_sent)?;
    let help = "Bytes received on links.";
    out.counter("cluster_link_received_bytes_total", help, links.bytes_received)?;
    let help = "Messages sent to broker nodes, once per link.";
    out.counter("cluster_link_messages_sent_total", help, links.messages_sent)?;
    let help = "Deliveries of those messages to their receivers.";
    out.counter("cluster_link_deliveries_sent_total", help, links.deliveries_sent)?;

    let help = "Rounds in which a quorum confirmed the leader for replies.";
    out.counter("cluster_leadership_confirms_total", help, links.confirms)?;
    let help = "Requests that were sent again, because their partition is on another shard.";
    out.counter("cluster_moved_requests_total", help, links.moved_requests)?;
    let help = "Requests that failed or were dropped, because their shard was unavailable.";
    out.counter("cluster_unavailable_requests_total", help, links.unavailable_requests)?;

    let help = "Clients that were disconnected while they waited for a leader.";
    out.counter("cluster_expired_connections_total", help, links.expired_connections)?;
    let help = "Clients of this node that stayed connected after losing their leader.";
    out.counter("cluster_failover_resumed_connections_total", help, links.failover.resumed)?;
    let help = "Clients of this node that were disconnected after losing their leader.";
    out.counter("cluster_failover_closed_connections_total", help, links.failover.closed)?;
    let help =
        "Live and non-persistent messages that a failover or a broken link may have dropped.";
    out.counter("cluster_failover_dropped_messages_total", help, links.failover.dropped_messages)
}

fn encode_cross_zone_bytes(out: &mut MetricsEncoder<'_>, front: &ClusterFront) -> fmt::Result {
    let help =
        "Bytes sent to nodes in other zones and to the standby site, including those of TLS.";
    let mut family = out.counters("cluster_cross_zone_bytes_total", help)?;
    for (purpose, bytes) in front.node.cross_zone_bytes() {
        family.sample(&[("purpose", purpose)], bytes)?;
    }
    Ok(())
}

/// Emits the counters of the direct routes of this node's publishers.
fn encode_direct_routes(out: &mut MetricsEncoder<'_>, front: &ClusterFront) -> fmt::Result {
    let links = front.shard_conns.stats();
    let help = "Direct routes that publishers on this node have asked for.";
    out.counter("cluster_direct_routes_requested_total", help, links.direct_routes_requested)?;
    let help = "Direct routes that have begun to carry messages.";
    out.counter("cluster_direct_routes_opened_total", help, links.direct_routes_opened)?;
    let help = "Live messages that publishers on this node have sent on direct routes.";
    out.counter("cluster_direct_messages_total", help, links.direct_messages)
}

/// Emits the counters of the fetches that read the followers on this node.
fn encode_replica_reads(out: &mut MetricsEncoder<'_>, front: &ClusterFront) -> fmt::Result {
    let replicas = &front.shards.replicas;
    let help = "Bytes that Kafka consumers in this zone have read from the followers on this node.";
    out.counter("cluster_replica_read_bytes_total", help, replicas.read_bytes())?;

    let help = "Fetches that got their records from the leader instead of a follower on this node.";
    let mut family = out.counters("cluster_replica_read_fallbacks_total", help)?;
    for reason in Fallback::ALL {
        family.sample(&[("reason", reason.label())], replicas.fallbacks(reason))?;
    }
    Ok(())
}

/// Emits the counter of the batches that this node uploads for its Kafka producers.
fn encode_uploads(out: &mut MetricsEncoder<'_>, front: &ClusterFront) -> fmt::Result {
    let uploads = front.shards.uploads.get();
    let help = "Bytes of Kafka batches for bucket streams whose leader is on another node. This node \
                has uploaded them, or has sent them directly for a reason.";
    let mut family = out.counters("cluster_upload_bytes_total", help)?;
    for route in UploadRoute::ALL {
        let bytes = uploads.map_or(0, |uploads| uploads.routed_bytes(route));
        family.sample(&[("route", route.label())], bytes)?;
    }
    Ok(())
}
