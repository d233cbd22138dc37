//! The replicas of streams and consumers. They are those of the shard that stores them (ADR 67).

use broker_api::{Node, ShardId, ShardReplica, StreamDetails};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::error::{ApiError, ErrorCode};
use crate::json::is_default;
use crate::name::StreamName;

/// The servers that must store a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Placement {
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_default")]
    cluster: String,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_default")]
    tags: Vec<String>,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_default")]
    preferred: String,
}

/// Reads a field in which `null` stands for the default, as in Go.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    input: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(input)?.unwrap_or_default())
}

impl Placement {
    /// Checks that the cluster matches. Like nats-server, a single node accepts every cluster and tag.
    pub(crate) fn check(&self, node: &Node) -> Result<(), ApiError> {
        let unmatched = |reason: String| {
            Err(ErrorCode::NO_PEERS.with(format_args!("no suitable peers for placement: {reason}")))
        };

        if !self.preferred.is_empty() {
            Err(ErrorCode::STREAM_INVALID_CONFIG
                .with("preferred server not permitted in placement"))
        } else if node.topology.get().is_none() {
            Ok(())
        } else if !self.cluster.is_empty() && self.cluster != node.cluster_name() {
            unmatched(format!("the name of this cluster is {}", node.cluster_name()))
        } else if !self.tags.is_empty() {
            unmatched("the nodes of a RobustMQ cluster have no tags".to_owned())
        } else {
            Ok(())
        }
    }
}

/// Returns the stream and its mirrors, if it has any. nats-server reports them only in a cluster.
pub(crate) fn alternates(node: &Node, details: &StreamDetails) -> Option<Value> {
    let mirrors = &details.contents.mirrors;
    // A mirror copies only one of several partitions.
    if mirrors.is_empty() || details.declaration.partitions > 1 || node.topology.get().is_none() {
        return None;
    }

    let describe = |stream: &Bytes| {
        let name = StreamName { stream: stream.clone(), suffix: None }.to_string();
        let mut alternate = json!({ "name": name, "cluster": node.cluster_name() });
        if let Some(domain) = &node.domain {
            alternate["domain"] = domain.as_str().into();
        }
        alternate
    };
    Some(std::iter::once(&details.declaration.name).chain(mirrors).map(describe).collect())
}

/// Checks that the server keeps at least `requested` copies of a stream.
pub(crate) fn check_replicas(node: &Node, requested: i64) -> Result<(), ApiError> {
    let requested = usize::try_from(requested).unwrap_or_default();
    if requested <= 1 {
        return Ok(());
    }
    if node.topology.get().is_none() {
        return Err(ErrorCode::REPLICAS_NOT_SUPPORTED.into());
    }

    let count = node.replica_count();
    if requested > count {
        return Err(ErrorCode::NO_PEERS.with(format_args!(
            "no suitable peers for placement: a stream has {count} replicas in this cluster"
        )));
    }
    Ok(())
}

/// Adds the field `cluster` to the description of a stream or a consumer that `shard` stores.
pub(crate) fn with_replicas(mut description: Value, node: &Node, shard: ShardId) -> Value {
    let Some(topology) = node.topology.get() else { return description };
    let shard = topology.shard(shard);

    // List no followers for a consumer that is not stored, because only the leader has it.
    let is_stored = ["mem_storage", "direct"].iter().all(|key| description["config"][key] != true);
    let follower = |replica: &ShardReplica| {
        let is_listed = is_stored && replica.is_voter && Some(replica.node) != shard.leader;
        if !is_listed {
            return None;
        }
        let member = topology.node(replica.node)?;
        let mut peer = json!({
            "name": member.name,
            "current": replica.is_in_sync,
            "offline": !member.is_online,
            "active": member.silent_ms.saturating_mul(1_000_000),
        });
        if let Some(lag) = replica.lag_entries {
            peer["lag"] = lag.into();
        }
        Some(peer)
    };

    let leader = shard.leader.and_then(|id| topology.node(id));
    let replicas: Vec<_> = shard.replicas.iter().filter_map(follower).collect();
    description["cluster"] = json!({
        "name": node.cluster_name(),
        "leader": leader.map_or("", |node| node.name.as_str()),
        "replicas": replicas,
    });
    description
}
