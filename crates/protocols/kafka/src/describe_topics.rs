//! DescribeTopicPartitions (KIP-966): paginated topic metadata, sorted by topic name.

use broker_api::{StreamRef, StreamStatus};
use bytes::Bytes;
use kafka_codec::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use kafka_codec::messages::{DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse};
use kafka_codec::{ErrorCode, Uuid};

use crate::error;
use crate::handler::RequestStatus;
use crate::metadata::{describe, is_topic_name, text, topic_operations};
use crate::placement::Placement;
use crate::task::{MissingTopics, TaskContext};

/// The maximum number of partitions in one page, regardless of the client's limit.
const PAGE_MAX: u32 = 2000;

pub(crate) async fn handle(
    request: DescribeTopicPartitionsRequest,
    cx: TaskContext,
) -> RequestStatus {
    // The topic name and partition at which this page starts.
    let (start_topic, start_partition) = match request.cursor {
        Some(cursor) => {
            let partition = u32::try_from(cursor.partition_index).unwrap_or_default();
            (cursor.topic_name.into_bytes(), partition)
        }
        None => (Bytes::new(), 0),
    };

    let lists_all = request.topics.is_empty();
    let mut names: Vec<Bytes> =
        request.topics.into_iter().map(|topic| topic.name.into_bytes()).collect();
    names.sort();
    names.dedup();
    names.retain(|name| *name >= start_topic);
    let (valid, invalid): (Vec<_>, _) = names.into_iter().partition(|name| is_topic_name(name));

    let requested =
        if lists_all { None } else { Some(valid.into_iter().map(StreamRef::Name).collect()) };
    let mut streams = match describe(requested, MissingTopics::Report, &cx).await {
        Ok(streams) => streams,
        Err(close) => return RequestStatus::Close(close),
    };
    let placement = Placement::of(&cx.peer);
    streams.sort_by(|a, b| a.name.cmp(&b.name));

    let mut response = DescribeTopicPartitionsResponse::default();
    for name in invalid {
        response.topics.push(DescribeTopicPartitionsResponseTopic {
            error_code: ErrorCode::InvalidTopicException.into(),
            name: Some(text(&name)),
            ..Default::default()
        });
    }

    let limit = u32::try_from(request.response_partition_limit).unwrap_or_default();
    fill_page(&mut response, &streams, &start_topic, start_partition, limit, &placement);
    response.into()
}

/// Adds up to `limit` partitions of the sorted `streams`, from the given start on. If more remain,
/// the page ends with a cursor, which can point into the middle of a topic.
fn fill_page(
    response: &mut DescribeTopicPartitionsResponse,
    streams: &[StreamStatus],
    start_topic: &Bytes,
    start_partition: u32,
    limit: u32,
    placement: &Placement,
) {
    let mut remaining = limit.clamp(1, PAGE_MAX);
    for stream in streams.iter().filter(|stream| requested_name(stream) >= start_topic) {
        let name = requested_name(stream);
        let first = if name == start_topic { start_partition } else { 0 };
        if remaining == 0 {
            response.next_cursor =
                Some(Cursor { topic_name: text(name), partition_index: index(first) });
            break;
        }

        let end = stream.partitions.min(first.saturating_add(remaining));
        remaining -= end.saturating_sub(first);
        response.topics.push(topic(stream, first..end, placement));
        if end < stream.partitions {
            response.next_cursor =
                Some(Cursor { topic_name: text(name), partition_index: index(end) });
            break;
        }
    }
}

/// Returns the name under which the stream was requested, even if the stream does not exist.
fn requested_name(stream: &StreamStatus) -> &Bytes {
    match &stream.requested {
        StreamRef::Name(name) => name,
        StreamRef::Id(_) => &stream.name,
    }
}

fn topic(
    stream: &StreamStatus,
    partitions: std::ops::Range<u32>,
    placement: &Placement,
) -> DescribeTopicPartitionsResponseTopic {
    let mut topic = DescribeTopicPartitionsResponseTopic {
        name: Some(text(requested_name(stream))),
        topic_authorized_operations: topic_operations(true),
        ..Default::default()
    };
    if let Some(error) = &stream.error {
        topic.error_code = error::code(error, &stream.requested).into();
        return topic;
    }

    topic.topic_id = Uuid(stream.id);
    topic.is_internal = stream.internal;
    topic.partitions = partitions
        .map(|partition| {
            let assignment = placement.assignment(&stream.name, &stream.shards, partition);
            DescribeTopicPartitionsResponsePartition {
                error_code: assignment.error().into(),
                partition_index: index(partition),
                leader_id: assignment.leader,
                leader_epoch: assignment.epoch,
                replica_nodes: assignment.replicas,
                isr_nodes: assignment.in_sync,
                offline_replicas: assignment.offline,
                eligible_leader_replicas: Some(Vec::new()),
                last_known_elr: Some(Vec::new()),
            }
        })
        .collect();
    topic
}

fn index(partition: u32) -> i32 {
    i32::try_from(partition).unwrap_or(i32::MAX)
}
