//! The metrics of each shard.
//!
//! A kernel is the set of brokers and services of one shard, and runs on that shard's leader.

use std::fmt;

use cluster::{ClusterView, ShardLoad, ShardView};

use super::encoder::MetricsEncoder;
use crate::ClusterFront;
use node::cluster::shards::load_of;

/// The name, the help text and the value of a metric.
type Definition<T> = (&'static str, &'static str, fn(&T) -> u64);

const OF_VIEW: [Definition<ShardView>; 4] = [
    ("shard_has_leader", "1 while this node knows a leader of the data shard.", |shard| {
        shard.leader.is_some().into()
    }),
    ("shard_term", "The Raft term of the data shard.", |shard| shard.term),
    ("shard_commit_index", "Index of the data shard's last committed log entry.", |shard| {
        shard.commit_index
    }),
    ("shard_moving", "1 while the replicas of the data shard are being changed.", |shard| {
        (shard.leader.is_some() && !shard.is_settled).into()
    }),
];

const OF_LOAD: [Definition<ShardLoad>; 3] = [
    ("shard_is_leader", "1 for each shard that this node leads.", |_| 1),
    ("shard_partitions", "Stream partitions on a shard that this node leads.", |load| {
        load.partitions
    }),
    ("shard_stored_bytes", "Size of the records on a shard that this node leads.", |load| {
        load.bytes
    }),
];

pub(super) fn encode(
    out: &mut MetricsEncoder<'_>,
    front: &ClusterFront,
    view: &ClusterView,
) -> fmt::Result {
    for (name, help, read) in OF_VIEW {
        let mut family = out.gauges(name, help)?;
        for shard in &view.shards {
            family.sample(&[("shard", &shard.id.to_string())], read(shard))?;
        }
    }

    let help = "Committed log entries that a replica of the data shard lacks.";
    let mut family = out.gauges("shard_replica_lag_entries", help)?;
    for shard in &view.shards {
        let id = shard.id.to_string();
        // A node has two members while it replaces a replica that it has lost.
        for members in shard.members.chunk_by(|one, other| one.node == other.node) {
            let Some(lag) = members.iter().filter_map(|member| member.lag).max() else { continue };
            family.sample(&[("shard", &id), ("node", &members[0].node)], lag)?;
        }
    }

    let help = "Total size of the files of this node's replica of the data shard.";
    let mut family = out.gauges("shard_disk_bytes", help)?;
    for (shard, replica) in front.node.data_replicas() {
        family.sample(&[("shard", &shard.to_string())], replica.stats().disk_bytes)?;
    }

    kernels(out, front)
}

/// Encodes the metrics of the shards that this node leads, including shard 0.
fn kernels(out: &mut MetricsEncoder<'_>, front: &ClusterFront) -> fmt::Result {
    let kernels = front.shards.kernels();
    let loads: Vec<_> =
        kernels.iter().map(|(id, kernel)| (id.to_string(), load_of(kernel))).collect();
    for (name, help, read) in OF_LOAD {
        let mut family = out.gauges(name, help)?;
        for (shard, load) in &loads {
            family.sample(&[("shard", shard)], read(load))?;
        }
    }

    let help = "Records appended to a shard since this node has become its leader.";
    let mut family = out.counters("shard_appended_records_total", help)?;
    for (shard, load) in &loads {
        family.sample(&[("shard", shard)], load.appended_records)?;
    }

    // Only the totals are needed, not the lists of the largest resources.
    let list_limit = 0;
    let stats = kernels
        .iter()
        .map(|(id, kernel)| (id.to_string(), kernel.overview(list_limit).stats.entries()));
    let stats: Vec<_> = stats.collect();
    // All statistics have the same entries in the same order, so the default supplies the names.
    for (index, entry) in broker::BrokerStats::default().entries().iter().enumerate() {
        let name = format!("shard_{}", super::broker_metric_name(entry));
        let mut family = if entry.is_gauge {
            out.gauges(&name, &entry.help)?
        } else {
            out.counters(&name, &entry.help)?
        };
        for (shard, entries) in &stats {
            family.sample(&[("shard", shard)], entries[index].value)?;
        }
    }
    Ok(())
}
