//! DescribeQuorum and ElectLeaders.
//!
//! All partitions share one Raft log, which is presented as Kafka's metadata quorum. Its leader
//! leads every partition, so no election for a single partition is ever needed.

use broker_api::{ClusterNode, ReplicaKind, StreamRef, Topology};
use kafka_codec::ErrorCode;
use kafka_codec::messages::describe_quorum_response::{
    Listener, Node as QuorumNode, PartitionData, ReplicaState, TopicData,
};
use kafka_codec::messages::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use kafka_codec::messages::{
    DescribeQuorumRequest, DescribeQuorumResponse, ElectLeadersRequest, ElectLeadersResponse,
};

use crate::describe_configs::found;
use crate::handler::{HandlerResult, RequestContext};
use crate::placement::Placement;
use crate::produce::signed;
use crate::task::TaskContext;

const METADATA_TOPIC: &str = "__cluster_metadata";

pub(crate) fn describe(request: &DescribeQuorumRequest, cx: &RequestContext<'_>) -> HandlerResult {
    let is_known = matches!(&request.topics[..], [topic] if topic.topic_name == METADATA_TOPIC
        && matches!(&topic.partitions[..], [partition] if partition.partition_index == 0));
    if !is_known {
        let error_code = ErrorCode::UnknownTopicOrPartition.into();
        return HandlerResult::respond(DescribeQuorumResponse { error_code, ..Default::default() });
    }

    let topology = cx.node().topology.get().unwrap_or_else(|| single_node(cx.node().id()).into());
    let code =
        if topology.leader.is_some() { ErrorCode::None } else { ErrorCode::NotLeaderOrFollower };
    let partition = PartitionData {
        error_code: code.into(),
        leader_id: topology.leader.unwrap_or(-1),
        leader_epoch: i32::try_from(topology.term).unwrap_or(i32::MAX),
        high_watermark: signed(topology.commit_index),
        current_voters: replica_states(&topology, ReplicaKind::Voter, cx.now.unix_ms),
        observers: replica_states(&topology, ReplicaKind::Learner, cx.now.unix_ms),
        ..Default::default()
    };

    let nodes = Placement::of(cx.peer).brokers.into_iter().map(|broker| {
        let host = broker.host.into();
        let port = u16::try_from(broker.port).unwrap_or_default();
        QuorumNode {
            node_id: broker.id,
            listeners: vec![Listener { name: "KAFKA".into(), host, port }],
        }
    });
    let topics = vec![TopicData { topic_name: METADATA_TOPIC.into(), partitions: vec![partition] }];
    HandlerResult::respond(DescribeQuorumResponse {
        topics,
        nodes: nodes.collect(),
        ..Default::default()
    })
}

/// Presents a node without a cluster as a quorum with one voter.
fn single_node(id: i32) -> Topology {
    let node = ClusterNode {
        id,
        replica: ReplicaKind::Voter,
        is_in_sync: true,
        lag_entries: Some(0),
        ..Default::default()
    };
    Topology { leader: Some(id), nodes: vec![node], ..Default::default() }
}

fn replica_states(topology: &Topology, kind: ReplicaKind, now_ms: i64) -> Vec<ReplicaState> {
    let nodes = topology.nodes.iter().filter(|node| node.replica == kind);
    let states = nodes.map(|node| {
        let heard_ms = now_ms.saturating_sub(signed(node.silent_ms));
        let end = node.lag_entries.map(|lag| topology.commit_index.saturating_sub(lag));
        ReplicaState {
            replica_id: node.id,
            log_end_offset: end.map_or(-1, signed),
            last_fetch_timestamp: heard_ms,
            last_caught_up_timestamp: if node.is_in_sync { heard_ms } else { -1 },
            ..Default::default()
        }
    });
    states.collect()
}

/// Handles ElectLeaders. Without a list of partitions, Kafka reports only those that it changed.
pub(crate) async fn elect(request: ElectLeadersRequest, cx: TaskContext) -> ElectLeadersResponse {
    let topics = request.topic_partitions.unwrap_or_default();
    let streams = topics.iter().map(|topic| StreamRef::Name(topic.topic.bytes().clone())).collect();
    let mut streams = cx.existing_streams(streams).await.into_iter();

    let results = topics.into_iter().map(|asked| {
        let count = found(streams.next()).map(|status| status.partitions);
        let results = asked.partitions.iter().map(|&partition_id| {
            let code = match &count {
                Ok(count) if u32::try_from(partition_id).is_ok_and(|at| at < *count) => {
                    ErrorCode::ElectionNotNeeded
                }
                Ok(_) => ErrorCode::UnknownTopicOrPartition,
                Err((code, _)) => *code,
            };
            PartitionResult { partition_id, error_code: code.into(), error_message: None }
        });
        ReplicaElectionResult { partition_result: results.collect(), topic: asked.topic }
    });
    let replica_election_results = results.collect();
    ElectLeadersResponse { replica_election_results, ..Default::default() }
}
