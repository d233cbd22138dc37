//! CreatePartitions, DescribeLogDirs and OffsetForLeaderEpoch.

use std::collections::{BTreeMap, BTreeSet};

use broker_api::{
    AddPartitions, Call, InspectStreams, Node, Position, RequestError, StreamDetail, StreamRef,
    StreamRequest, StreamSelector,
};
use kafka_codec::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_codec::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_codec::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_codec::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_codec::messages::{
    CreatePartitionsRequest, CreatePartitionsResponse, DescribeLogDirsRequest,
    DescribeLogDirsResponse, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
};
use kafka_codec::{ErrorCode, Text};

use crate::error;
use crate::fetch::check_epoch;
use crate::metadata::text;
use crate::placement::{Placement, is_node, leader_epoch};
use crate::produce::signed;
use crate::task::TaskContext;

/// The name of the only log directory. The path on the server is not revealed.
const LOG_DIRECTORY: &str = "/data";

pub(crate) async fn create(
    request: CreatePartitionsRequest,
    cx: TaskContext,
) -> CreatePartitionsResponse {
    let mut occurrences: BTreeMap<Text, usize> = BTreeMap::new();
    for topic in &request.topics {
        *occurrences.entry(topic.name.clone()).or_default() += 1;
    }

    let mut results = Vec::new();
    let mut pending = Vec::new();
    for topic in request.topics {
        let mut result =
            CreatePartitionsTopicResult { name: topic.name.clone(), ..Default::default() };
        let is_duplicate = occurrences.get(&topic.name) != Some(&1);
        if let Err((code, reason)) = check_topic(&topic, is_duplicate, cx.node()) {
            result.error_code = code.into();
            result.error_message = Some(reason.into());
        } else {
            let stream = StreamRef::Name(topic.name.into_bytes());
            let total = u32::try_from(topic.count).unwrap_or_default();
            let add = AddPartitions { stream, total, dry_run: request.validate_only };
            pending.push((results.len(), cx.call(StreamRequest::AddPartitions(add))));
        }
        results.push(result);
    }

    for (index, reply) in pending {
        let Err(cause) = reply.await else { continue };
        let result = &mut results[index];
        let stream = StreamRef::Name(result.name.bytes().clone());
        result.error_code = error::declare_code(&cause, &stream).into();
        result.error_message = Some(match cause == RequestError::InvalidNumber {
            true => "the new number of partitions must be higher".into(),
            false => cause.to_string().into(),
        });
    }
    CreatePartitionsResponse { results, ..Default::default() }
}

fn check_topic(
    topic: &CreatePartitionsTopic,
    is_duplicate: bool,
    node: &Node,
) -> Result<(), (ErrorCode, &'static str)> {
    let mut brokers =
        topic.assignments.iter().flatten().flat_map(|assignment| &assignment.broker_ids);
    if is_duplicate {
        Err((ErrorCode::InvalidRequest, "duplicate topic in the request"))
    } else if !brokers.all(|id| is_node(node, *id)) {
        Err((ErrorCode::InvalidReplicaAssignment, "the assignment names an unknown broker"))
    } else {
        Ok(())
    }
}

/// Handles DescribeLogDirs. It reads the partitions that the client can describe, page by page.
///
/// As in Kafka, a broker lists only its own replicas, and their sizes leave out the records that are
/// only in the object tier (KIP-405). The leaders authorize the listing, and the router fills in the
/// sizes of this node's replicas.
pub(crate) async fn describe_log_dirs(
    request: DescribeLogDirsRequest,
    cx: TaskContext,
) -> DescribeLogDirsResponse {
    let wanted: Option<BTreeSet<(Text, i32)>> = request.topics.map(|topics| {
        topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|index| (topic.topic.clone(), *index)))
            .collect()
    });

    let placement = Placement::of(&cx.peer);
    let mut topics = Vec::<DescribeLogDirsTopic>::new();
    let mut skip = 0;
    loop {
        let selector = StreamSelector::Page { overlapping: None, skip, limit: u32::MAX };
        let inspect = InspectStreams { selector, detail: StreamDetail::LocalBytes };
        let reply = cx.call(Call::inspect_streams(inspect)).await;
        let Ok(page) = reply else {
            let error_code = ErrorCode::KafkaStorageError.into();
            return DescribeLogDirsResponse { error_code, ..Default::default() };
        };

        for details in &page.partitions {
            let name = text(&details.declaration.name);
            let partition_index = details.partition.cast_signed();
            let is_wanted = wanted
                .as_ref()
                .is_none_or(|wanted| wanted.contains(&(name.clone(), partition_index)));
            let assignment = placement.assignment_on(
                &details.declaration.name,
                details.partition,
                details.shard,
            );
            if !is_wanted || !assignment.replicas.contains(&cx.node().id()) {
                continue;
            }

            let partition_size = signed(details.contents.local_bytes);
            let partition =
                DescribeLogDirsPartition { partition_index, partition_size, ..Default::default() };
            match topics.last_mut().filter(|topic| topic.name == name) {
                Some(topic) => topic.partitions.push(partition),
                None => topics.push(DescribeLogDirsTopic { name, partitions: vec![partition] }),
            }
        }

        skip += page.partitions.len() as u64;
        if skip >= page.total || page.partitions.is_empty() {
            break;
        }
    }

    let log_dir = LOG_DIRECTORY.into();
    let results = vec![DescribeLogDirsResult { log_dir, topics, ..Default::default() }];
    DescribeLogDirsResponse { results, ..Default::default() }
}

/// An epoch whose end the broker must find, with the indexes of its result in the response.
struct EpochLookup {
    topic_index: usize,
    result_index: usize,
    partition: u32,
    epoch: i32,
}

/// Handles OffsetForLeaderEpoch, with which a client detects truncation after a failover. A new
/// leader has every record that a reader has seen, so each known epoch ends at the end of the log.
pub(crate) async fn find_epoch_ends(
    request: OffsetForLeaderEpochRequest,
    cx: TaskContext,
) -> OffsetForLeaderEpochResponse {
    let mut topics = Vec::new();
    let mut streams = Vec::new();
    let mut pending = Vec::new();
    for (topic_index, topic) in request.topics.into_iter().enumerate() {
        streams.push(StreamRef::Name(topic.topic.bytes().clone()));
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for asked in topic.partitions {
            let mut result = EpochEndOffset { partition: asked.partition, ..Default::default() };
            let number = u32::try_from(asked.partition).or(Err(ErrorCode::UnknownTopicOrPartition));
            match check_epoch(asked.current_leader_epoch, cx.node()).and(number) {
                Err(code) => result.error_code = code.into(),
                Ok(partition) => pending.push(EpochLookup {
                    topic_index,
                    result_index: partitions.len(),
                    partition,
                    epoch: asked.leader_epoch,
                }),
            }
            partitions.push(result);
        }
        topics.push(OffsetForLeaderTopicResult { topic: topic.topic, partitions });
    }

    cx.call_each(
        pending,
        |&EpochLookup { topic_index, partition, .. }| {
            Call::list_offset(streams[topic_index].clone(), partition, Position::LogEnd)
        },
        |&EpochLookup { topic_index, result_index, epoch, .. }, reply| {
            let result = &mut topics[topic_index].partitions[result_index];
            if let Err(cause) = &reply {
                result.error_code = error::code(cause, &streams[topic_index]).into();
            } else if let Ok(Some(end)) = reply
                && (0..=leader_epoch(cx.node())).contains(&epoch)
            {
                result.leader_epoch = epoch;
                result.end_offset = signed(end.offset);
            }
        },
    )
    .await;
    OffsetForLeaderEpochResponse { topics, ..Default::default() }
}
