//! AlterPartitionReassignments and ListPartitionReassignments.
//!
//! A partition has the replicas of its shard, so a list of brokers selects a shard (ADR 148).

use std::collections::{BTreeMap, BTreeSet};

use broker_api::{
    Call, MovePartition, RequestError, ShardId, StreamRef, StreamRequest, StreamStatus,
};
use kafka_codec::ErrorCode;
use kafka_codec::messages::alter_partition_reassignments_request::ReassignablePartition;
use kafka_codec::messages::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use kafka_codec::messages::list_partition_reassignments_response::{
    OngoingPartitionReassignment, OngoingTopicReassignment,
};
use kafka_codec::messages::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
};

use crate::describe_configs::found;
use crate::error;
use crate::metadata::text;
use crate::placement::Placement;
use crate::task::TaskContext;

type ReassignError = (ErrorCode, String);

pub(crate) async fn alter(
    request: AlterPartitionReassignmentsRequest,
    cx: TaskContext,
) -> AlterPartitionReassignmentsResponse {
    let names =
        request.topics.iter().map(|topic| StreamRef::Name(topic.name.bytes().clone())).collect();
    let mut streams = cx.existing_streams(names).await.into_iter();

    let mut responses = Vec::new();
    for topic in request.topics {
        let stream = found(streams.next());
        let mut partitions = Vec::new();
        for asked in topic.partitions {
            let result = match &stream {
                Ok(stream) => reassign(&cx, stream, &asked).await,
                Err(refusal) => Err(refusal.clone()),
            };
            let (code, message) = match result {
                Ok(()) => (ErrorCode::None, None),
                Err((code, message)) => (code, Some(message)),
            };
            partitions.push(ReassignablePartitionResponse {
                partition_index: asked.partition_index,
                error_code: code.into(),
                error_message: message.map(Into::into),
            });
        }
        responses.push(ReassignableTopicResponse { name: topic.name, partitions });
    }

    AlterPartitionReassignmentsResponse {
        responses,
        allow_replication_factor_change: request.allow_replication_factor_change,
        error_message: None,
        ..Default::default()
    }
}

/// Starts the move of a partition. A request without replicas cancels its move (KIP-455).
async fn reassign(
    cx: &TaskContext,
    stream: &StreamStatus,
    asked: &ReassignablePartition,
) -> Result<(), ReassignError> {
    let partition = u32::try_from(asked.partition_index)
        .ok()
        .filter(|at| *at < stream.partitions)
        .ok_or_else(|| (ErrorCode::UnknownTopicOrPartition, "partition not found".to_owned()))?;
    let to = match &asked.replicas {
        Some(replicas) => choose_shard(cx, stream, partition, replicas)?,
        None => None,
    };

    let request = MovePartition { stream: stream.name.clone(), partition, to };
    let Err(cause) = cx.call(StreamRequest::Move(request)).await else { return Ok(()) };
    Err(if let RequestError::InvalidRecord(reason) = cause {
        (ErrorCode::InvalidReplicaAssignment, reason.to_owned())
    } else if cause == RequestError::PermissionDenied {
        (ErrorCode::ClusterAuthorizationFailed, cause.to_string())
    } else {
        (error::code(&cause, &stream.requested), cause.to_string())
    })
}

/// Returns the shard to which a partition must move to get the requested `replicas`, or `None` if
/// it can stay. A partition always has the replicas of its shard.
fn choose_shard(
    cx: &TaskContext,
    stream: &StreamStatus,
    partition: u32,
    replicas: &[i32],
) -> Result<Option<ShardId>, ReassignError> {
    let placement = Placement::of(&cx.peer);
    let current = placement.assignment(&stream.name, &stream.shards, partition).replicas;
    if replicas.len() != current.len() {
        let count = current.len();
        let reason = format!(
            "the replication factor is {count} and cannot be changed for one topic; all \
             topics have that of the cluster (cluster.replication_factor)"
        );
        return Err((ErrorCode::InvalidReplicationFactor, reason));
    }

    let topology = cx.node().topology.get().unwrap_or_default();
    // Try the newest shard first, because the oldest is a home shard (one with the catalogs of
    // tenants) and accepts no moved partition.
    let moves = topology.shards.iter().rev().map(|shard| {
        (Some(shard.id), placement.assignment_on(&stream.name, partition, shard.id).replicas)
    });
    let stay = (None, current);
    let matching = std::iter::once(stay).chain(moves).filter(|(_, nodes)| {
        nodes.len() == replicas.len() && nodes.iter().all(|node| replicas.contains(node))
    });

    // The first node of a list is the leader. Take the first candidate that has the requested one,
    // or else the first of all, so that staying wins a tie.
    let has_other_leader = |nodes: &[i32]| nodes.first() != replicas.first();
    let best = matching.min_by_key(|(_, nodes)| has_other_leader(nodes));
    let reason =
        "no data shard is on exactly these brokers; `robust-ctl cluster status` lists them";
    best.map(|(shard, _)| shard)
        .ok_or_else(|| (ErrorCode::InvalidReplicaAssignment, reason.to_owned()))
}

pub(crate) async fn list(
    request: ListPartitionReassignmentsRequest,
    cx: TaskContext,
) -> ListPartitionReassignmentsResponse {
    let Ok(moves) = cx.call(Call::list_moves()).await else {
        let error_code = ErrorCode::KafkaStorageError.into();
        return ListPartitionReassignmentsResponse { error_code, ..Default::default() };
    };

    let wanted: Option<BTreeSet<_>> = request.topics.as_ref().map(|topics| {
        topics
            .iter()
            .flat_map(|topic| {
                topic.partition_indexes.iter().map(move |at| (topic.name.clone(), *at))
            })
            .collect()
    });

    let placement = Placement::of(&cx.peer);
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for moving in moves {
        let name = text(&moving.stream);
        let partition_index = moving.partition.cast_signed();
        if wanted.as_ref().is_some_and(|all| !all.contains(&(name.clone(), partition_index))) {
            continue;
        }

        let [old, new] = [moving.from, moving.to]
            .map(|shard| placement.assignment_on(&moving.stream, moving.partition, shard).replicas);
        let adding_replicas = new.iter().copied().filter(|node| !old.contains(node)).collect();
        let removing_replicas: Vec<_> =
            old.into_iter().filter(|node| !new.contains(node)).collect();
        // As in Kafka, a moving partition has both its new and its old replicas.
        let replicas = [&new[..], &removing_replicas[..]].concat();
        topics.entry(name).or_default().push(OngoingPartitionReassignment {
            partition_index,
            replicas,
            adding_replicas,
            removing_replicas,
        });
    }

    let topics =
        topics.into_iter().map(|(name, partitions)| OngoingTopicReassignment { name, partitions });
    ListPartitionReassignmentsResponse { topics: topics.collect(), ..Default::default() }
}
