//! DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets (KIP-932), which
//! operate on the shared consumers of a group.

use broker_api::{
    Call, ConsumerError, ConsumerName, ConsumerOperation, ConsumerStart, ConsumerState,
    ConsumerStatus, Isolation, Located, Operation, Position, PutMode, Request, RequestError,
    StreamRef,
};
use bytes::Bytes;
use kafka_codec::messages::alter_share_group_offsets_response::{
    AlterShareGroupOffsetsResponsePartition, AlterShareGroupOffsetsResponseTopic,
};
use kafka_codec::messages::delete_share_group_offsets_response::DeleteShareGroupOffsetsResponseTopic;
use kafka_codec::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestTopic;
use kafka_codec::messages::describe_share_group_offsets_response::{
    DescribeShareGroupOffsetsResponseGroup, DescribeShareGroupOffsetsResponsePartition,
    DescribeShareGroupOffsetsResponseTopic,
};
use kafka_codec::messages::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, DeleteShareGroupOffsetsRequest,
    DeleteShareGroupOffsetsResponse, DescribeShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsResponse,
};
use kafka_codec::{ErrorCode, Text};
use model::render::kafka::TOPIC_BYTES_MAX;

use crate::error;
use crate::group::limits::GROUP_ID_BYTES_MAX;
use crate::internal::{self, FoundTopics, ShareCommand, Topic, by_name, look_up, share_request};
use crate::metadata::LEADER_EPOCH;
use crate::produce::signed;
use crate::share_session::{
    FOREIGN_CODE, FOREIGN_MESSAGE, consumer_config, consumer_name, is_foreign, operate,
};
use crate::task::TaskContext;

/// Maximum number of partitions that one description covers.
const DESCRIBED_MAX: usize = 10_000;

/// Returns the code of a failed operation on a consumer. A missing consumer is no failure.
fn code_of<T>(reply: &Result<T, RequestError>, topic: &Text) -> i16 {
    let Err(error) = reply else { return 0 };
    match *error == RequestError::Consumer(ConsumerError::NotFound) {
        true => 0,
        false => error::code(error, &by_name(topic)).number(),
    }
}

/// Returns the requests that delete a group's consumers of a topic.
fn delete_requests(group: &Text, topic: &Topic) -> impl Iterator<Item = Request> {
    (0..topic.partitions).map(|at| {
        operate(
            &consumer_name(group, &topic.name, at),
            ConsumerOperation::DeleteOwned(Bytes::new()),
        )
    })
}

/// Deletes the consumers of a deleted group.
pub(crate) fn delete_consumers(group: &Text, topics: &[Topic], cx: &TaskContext) {
    let requests = topics.iter().flat_map(|topic| delete_requests(group, topic));
    requests.for_each(|request| cx.calls.send_oneway(request));
}

pub(crate) async fn describe(
    request: DescribeShareGroupOffsetsRequest,
    cx: TaskContext,
) -> DescribeShareGroupOffsetsResponse {
    // Without a list of topics, the partitions without a position are left out.
    let lists_all: Vec<_> = request.groups.iter().map(|group| group.topics.is_none()).collect();
    let mut groups = list_partitions(request, &cx).await;
    let topics = groups.iter().flat_map(|group| &group.topics);
    let lookups = look_up(topics.map(|topic| by_name(&topic.topic_name)));
    let found = FoundTopics::new(cx.calls.call_all(lookups).await);
    let mut requests = Vec::new();
    for group in &mut groups {
        for topic in &mut group.topics {
            topic.topic_id =
                found.get(&by_name(&topic.topic_name)).map(|found| found.id).unwrap_or_default();
            requests.extend(topic.partitions.iter().map(|partition| {
                let name =
                    consumer_name(&group.group_id, &topic.topic_name, partition.partition_index);
                Call::describe_consumer(name)
            }));
        }
    }
    let replies = cx.calls.call_all(requests).await;
    let ends: Vec<_> =
        replies.iter().map(|reply| end_request(reply).map(|request| cx.call(request))).collect();
    let mut replies = replies.into_iter().zip(ends);
    for (group, lists_all) in groups.iter_mut().zip(lists_all) {
        for topic in &mut group.topics {
            for (partition, (reply, end)) in topic.partitions.iter_mut().zip(&mut replies) {
                if let Some(status) = own_status(&reply) {
                    let mut backlog = status.backlog;
                    if let Some(end) = end
                        && let Ok(Some(end)) = end.await
                    {
                        backlog = end.offset.saturating_sub(status.delivered.offset);
                    }
                    let is_unused = status.delivered.offset == 0 && backlog == 0;
                    if is_unused && !matches!(status.config.start, ConsumerStart::Offset(_)) {
                        continue;
                    }
                    let start =
                        if status.pending == 0 { status.delivered } else { status.ack_floor };
                    partition.start_offset = signed(start.offset);
                    partition.lag = signed(backlog + status.pending);
                } else if !matches!(reply, Err(RequestError::NotFound)) {
                    partition.error_code = code_of(&reply, &topic.topic_name);
                }
            }
            topic.partitions.retain(|partition| {
                let is_unavailable =
                    partition.error_code == ErrorCode::NotLeaderOrFollower.number();
                !lists_all || partition.start_offset >= 0 || is_unavailable
            });
        }
        group.topics.retain(|topic| !lists_all || !topic.partitions.is_empty());
    }
    DescribeShareGroupOffsetsResponse { groups, ..Default::default() }
}

/// Returns the state of a share group's consumer from its description.
fn own_status(reply: &Result<ConsumerStatus, RequestError>) -> Option<&ConsumerStatus> {
    if is_foreign(reply) { None } else { reply.as_ref().ok() }
}

/// Returns the request for the end of a consumer's partition, if the consumer reads uncommitted
/// records. Its lag is the distance to that end, as in Kafka.
fn end_request(reply: &Result<ConsumerStatus, RequestError>) -> Option<Call<Option<Located>>> {
    let ConsumerStatus { consumer, config, .. } = own_status(reply)?;
    let stream = StreamRef::Name(consumer.stream.clone());
    let request = Call::list_offset(stream, consumer.partition, Position::HighWatermark);
    (config.isolation == Some(Isolation::Uncommitted)).then_some(request)
}

/// Returns the partitions to describe for each group, without their offsets.
async fn list_partitions(
    request: DescribeShareGroupOffsetsRequest,
    cx: &TaskContext,
) -> Vec<DescribeShareGroupOffsetsResponseGroup> {
    let query = ShareCommand::default();
    let queries = request
        .groups
        .iter()
        .map(|group| share_request(&group.group_id, Operation::Describe, &query));
    let replies = cx.calls.call_all(queries.collect()).await;
    let mut groups = Vec::new();
    let mut count = 0;
    for (group, reply) in request.groups.into_iter().zip(replies) {
        let mut result = DescribeShareGroupOffsetsResponseGroup {
            group_id: group.group_id,
            ..Default::default()
        };
        let known = internal::share_state(reply).map(|state| state.topics).or_else(|code| {
            if code == ErrorCode::GroupIdNotFound.number() { Ok(Vec::new()) } else { Err(code) }
        });
        let whole = |topic: Topic| DescribeShareGroupOffsetsRequestTopic {
            topic_name: topic.name,
            partitions: (0..topic.partitions).collect(),
        };
        let topics = known.and_then(|known| {
            let topics = group.topics.unwrap_or_else(|| known.into_iter().map(whole).collect());
            // The request for each partition has a copy of both names.
            if result.group_id.len() > GROUP_ID_BYTES_MAX {
                return Err(ErrorCode::InvalidGroupId.number());
            }
            if topics.iter().any(|topic| topic.topic_name.len() > TOPIC_BYTES_MAX) {
                return Err(ErrorCode::InvalidTopicException.number());
            }
            count += topics.iter().map(|topic| topic.partitions.len()).sum::<usize>();
            if count > DESCRIBED_MAX { Err(ErrorCode::InvalidRequest.number()) } else { Ok(topics) }
        });
        result.error_code = topics.as_ref().err().copied().unwrap_or_default();
        for topic in topics.unwrap_or_default() {
            let unknown = |partition_index| DescribeShareGroupOffsetsResponsePartition {
                partition_index,
                start_offset: -1,
                leader_epoch: LEADER_EPOCH,
                ..Default::default()
            };
            let partitions = topic.partitions.into_iter().map(unknown).collect();
            result.topics.push(DescribeShareGroupOffsetsResponseTopic {
                topic_name: topic.topic_name,
                partitions,
                ..Default::default()
            });
        }
        groups.push(result);
    }
    groups
}

/// Calls `operation` with the consumer and the new start offset of each partition that exists.
fn for_partitions<T>(
    request: &AlterShareGroupOffsetsRequest,
    found: &FoundTopics,
    mut operation: impl FnMut(ConsumerName, u64) -> T,
) -> Vec<T> {
    let mut results = Vec::new();
    for topic in &request.topics {
        let name = by_name(&topic.topic_name);
        for partition in topic
            .partitions
            .iter()
            .filter(|partition| found.partition(&name, partition.partition_index).is_ok())
        {
            let consumer =
                consumer_name(&request.group_id, &topic.topic_name, partition.partition_index);
            results.push(operation(consumer, partition.start_offset.max(0).unsigned_abs()));
        }
    }
    results
}

pub(crate) async fn alter(
    request: AlterShareGroupOffsetsRequest,
    cx: TaskContext,
) -> AlterShareGroupOffsetsResponse {
    let names: Vec<_> = request.topics.iter().map(|topic| by_name(&topic.topic_name)).collect();
    let found = FoundTopics::new(cx.calls.call_all(look_up(names.iter().cloned())).await);
    let added = names.iter().filter_map(|name| found.get(name).ok()).cloned().collect();
    let command = ShareCommand { added, must_be_empty: true, ..Default::default() };
    let reply = cx.call(share_request(&request.group_id, Operation::Use, &command)).await;
    let state = match internal::share_state(reply) {
        Ok(state) => state,
        Err(error_code) => {
            return AlterShareGroupOffsetsResponse { error_code, ..Default::default() };
        }
    };
    // A consumer that exists rejects this, and the import then moves it.
    let creations = for_partitions(&request, &found, |consumer, offset| {
        let config = consumer_config(&state, ConsumerStart::Offset(offset));
        Call::put_consumer(consumer, config, PutMode::Create)
    });
    cx.calls.call_all(creations).await;
    let descriptions =
        for_partitions(&request, &found, |consumer, _| Call::describe_consumer(consumer));
    let mut described = cx.calls.call_all(descriptions).await.into_iter();

    // The consumer of another protocol gets no import.
    let imports = for_partitions(&request, &found, |consumer, next| {
        if described.next().is_some_and(|reply| is_foreign(&reply)) {
            return None;
        }
        let state = ConsumerState { next, floor_offset: next, ..Default::default() };
        Some(cx.call(operate(&consumer, ConsumerOperation::Import(Box::new(state)))))
    });
    let mut replies = Vec::with_capacity(imports.len());
    for import in imports {
        replies.push(match import {
            Some(reply) => Some(reply.await),
            None => None,
        });
    }

    let mut replies = replies.into_iter();
    let mut response = AlterShareGroupOffsetsResponse::default();
    for topic in &request.topics {
        let name = by_name(&topic.topic_name);
        let partitions = topic.partitions.iter().map(|partition| {
            let mut error_message = None;
            let error_code = match found
                .partition(&name, partition.partition_index)
                .map(|_| replies.next().flatten())
            {
                Ok(Some(Ok(_))) => 0,
                Ok(None) => {
                    error_message = Some(Text::from(FOREIGN_MESSAGE));
                    FOREIGN_CODE.number()
                }
                Ok(Some(Err(error))) => error::code(&error, &name).number(),
                Err(code) => code.number(),
            };
            AlterShareGroupOffsetsResponsePartition {
                partition_index: partition.partition_index,
                error_code,
                error_message,
            }
        });
        let partitions = partitions.collect();
        let topic_id = found.get(&name).map(|found| found.id).unwrap_or_default();
        response.responses.push(AlterShareGroupOffsetsResponseTopic {
            topic_name: topic.topic_name.clone(),
            topic_id,
            partitions,
        });
    }
    response
}

pub(crate) async fn delete(
    request: DeleteShareGroupOffsetsRequest,
    cx: TaskContext,
) -> DeleteShareGroupOffsetsResponse {
    let names: std::collections::BTreeSet<Text> =
        request.topics.into_iter().map(|topic| topic.topic_name).collect();
    let found = FoundTopics::new(cx.calls.call_all(look_up(names.iter().map(by_name))).await);
    let result =
        |topic_name| DeleteShareGroupOffsetsResponseTopic { topic_name, ..Default::default() };
    let mut results: Vec<_> = names.into_iter().map(result).collect();
    let mut command = ShareCommand { must_be_empty: true, ..Default::default() };
    for result in &mut results {
        match found.get(&by_name(&result.topic_name)) {
            Ok(topic) => {
                result.topic_id = topic.id;
                command.removed.push(topic.name.clone());
            }
            Err(code) => result.error_code = code.number(),
        }
    }
    let reply = cx.call(share_request(&request.group_id, Operation::Delete, &command)).await;
    let known = match internal::share_state(reply) {
        Ok(state) => state.topics,
        Err(error_code) => {
            return DeleteShareGroupOffsetsResponse { error_code, ..Default::default() };
        }
    };
    let mut deletions = Vec::new();
    for (at, result) in results.iter_mut().enumerate().filter(|(_, result)| result.error_code == 0)
    {
        match known.binary_search_by(|topic| topic.name.cmp(&result.topic_name)) {
            Ok(index) => deletions.extend(
                delete_requests(&request.group_id, &known[index]).map(|one| (at, cx.call(one))),
            ),
            Err(_) => result.error_code = ErrorCode::UnknownTopicOrPartition.number(),
        }
    }
    for (at, reply) in deletions {
        let result = &mut results[at];
        let reply = reply.await;
        if result.error_code == 0 {
            result.error_code = code_of(&reply, &result.topic_name);
        }
    }
    DeleteShareGroupOffsetsResponse { responses: results, ..Default::default() }
}
