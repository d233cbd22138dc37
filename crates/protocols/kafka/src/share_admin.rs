//! DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets (KIP-932), which
//! operate on the shared consumers of a group.

use broker_api::{
    ConsumerError, ConsumerOperation, ConsumerStart, ConsumerState, Operation, PutMode, Reply,
    Request, RequestError,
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

use crate::error;
use crate::handler::{HandlerResult, RequestContext};
use crate::internal::{self, FoundTopics, ShareCommand, Topic, by_name, look_up, share_request};
use crate::metadata::LEADER_EPOCH;
use crate::produce::signed;
use crate::share_session::{
    FOREIGN_CODE, FOREIGN_MESSAGE, consumer_config, consumer_name, is_foreign, operate,
};
use crate::stages::{self, Next, Stages};

/// Maximum number of partitions that one description covers.
const DESCRIBED_MAX: usize = 100_000;

/// Returns the code of a failed operation on a consumer. A missing consumer is no failure.
fn code_of(reply: &Reply, topic: &Text) -> i16 {
    let Reply::Error(error) = reply else { return 0 };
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
pub(crate) fn delete_consumers(group: &Text, topics: &[Topic], cx: &mut RequestContext<'_>) {
    let requests = topics.iter().flat_map(|topic| delete_requests(group, topic));
    requests.for_each(|request| cx.out.send_oneway(request));
}

#[derive(Debug, Default)]
struct Describe {
    request: DescribeShareGroupOffsetsRequest,
    groups: Vec<DescribeShareGroupOffsetsResponseGroup>,
    /// For each group, `true` if partitions without a position are left out.
    lists_all: Vec<bool>,
    round: u8,
}

pub(crate) fn describe(
    request: DescribeShareGroupOffsetsRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let query = ShareCommand::default();
    let queries = request
        .groups
        .iter()
        .map(|group| share_request(&group.group_id, Operation::Describe, &query))
        .collect();
    stages::begin(Describe { request, ..Default::default() }, Next::All(queries), cx)
}

impl Stages for Describe {
    fn advance(&mut self, replies: Vec<(usize, Reply)>, _: &mut RequestContext<'_>) -> Next {
        self.round += 1;
        match self.round {
            1 => self.list_partitions(replies),
            2 => {
                let (found, mut requests) = (FoundTopics::new(replies), Vec::new());
                for group in &mut self.groups {
                    for topic in &mut group.topics {
                        topic.topic_id = found
                            .get(&by_name(&topic.topic_name))
                            .map(|found| found.id)
                            .unwrap_or_default();
                        requests.extend(topic.partitions.iter().map(|partition| {
                            let name = consumer_name(
                                &group.group_id,
                                &topic.topic_name,
                                partition.partition_index,
                            );
                            operate(&name, ConsumerOperation::Describe)
                        }));
                    }
                }
                Next::All(requests)
            }
            _ => self.respond(replies),
        }
    }
}

impl Describe {
    fn list_partitions(&mut self, replies: Vec<(usize, Reply)>) -> Next {
        let mut count = 0;
        for (group, reply) in self.request.groups.drain(..).zip(replies) {
            let mut result = DescribeShareGroupOffsetsResponseGroup {
                group_id: group.group_id,
                ..Default::default()
            };
            self.lists_all.push(group.topics.is_none());
            let known =
                internal::share_state(Some(reply)).map(|state| state.topics).or_else(|code| {
                    if code == ErrorCode::GroupIdNotFound.number() {
                        Ok(Vec::new())
                    } else {
                        Err(code)
                    }
                });
            let whole = |topic: Topic| DescribeShareGroupOffsetsRequestTopic {
                topic_name: topic.name,
                partitions: (0..topic.partitions).collect(),
            };
            let topics = known.and_then(|known| {
                let topics = group.topics.unwrap_or_else(|| known.into_iter().map(whole).collect());
                count += topics.iter().map(|topic| topic.partitions.len()).sum::<usize>();
                if count > DESCRIBED_MAX {
                    Err(ErrorCode::InvalidRequest.number())
                } else {
                    Ok(topics)
                }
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
            self.groups.push(result);
        }
        let topics = self.groups.iter().flat_map(|group| &group.topics);
        Next::All(look_up(topics.map(|topic| by_name(&topic.topic_name))))
    }

    fn respond(&mut self, replies: Vec<(usize, Reply)>) -> Next {
        let mut replies = replies.into_iter();
        for (group, lists_all) in self.groups.iter_mut().zip(&self.lists_all) {
            for topic in &mut group.topics {
                for (partition, (_, reply)) in topic.partitions.iter_mut().zip(&mut replies) {
                    if let Reply::Consumers(page) = &reply
                        && !is_foreign(&reply)
                        && let Some(status) = page.consumers.first()
                    {
                        let start =
                            if status.pending == 0 { status.delivered } else { status.ack_floor };
                        partition.start_offset = signed(start.offset);
                        partition.lag = signed(status.backlog + status.pending);
                    } else if !matches!(reply, Reply::Error(RequestError::NotFound)) {
                        partition.error_code = code_of(&reply, &topic.topic_name);
                    }
                }
                topic.partitions.retain(|partition| !lists_all || partition.start_offset >= 0);
            }
            group.topics.retain(|topic| !lists_all || !topic.partitions.is_empty());
        }
        Next::respond(DescribeShareGroupOffsetsResponse {
            groups: std::mem::take(&mut self.groups),
            ..Default::default()
        })
    }
}

#[derive(Debug, Default)]
struct Alter {
    request: AlterShareGroupOffsetsRequest,
    found: FoundTopics,
    round: u8,
}

pub(crate) fn alter(
    request: AlterShareGroupOffsetsRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let lookups = look_up(request.topics.iter().map(|topic| by_name(&topic.topic_name)));
    stages::begin(Alter { request, ..Default::default() }, Next::All(lookups), cx)
}

impl Alter {
    /// Returns one request for each partition that exists, given its new start offset.
    fn requests(&self, mut operation: impl FnMut(u64) -> ConsumerOperation) -> Next {
        let mut requests = Vec::new();
        for topic in &self.request.topics {
            let name = by_name(&topic.topic_name);
            for partition in topic
                .partitions
                .iter()
                .filter(|partition| self.found.partition(&name, partition.partition_index).is_ok())
            {
                let consumer = consumer_name(
                    &self.request.group_id,
                    &topic.topic_name,
                    partition.partition_index,
                );
                requests.push(operate(
                    &consumer,
                    operation(partition.start_offset.max(0).unsigned_abs()),
                ));
            }
        }
        Next::All(requests)
    }
}

impl Stages for Alter {
    fn advance(&mut self, mut replies: Vec<(usize, Reply)>, _: &mut RequestContext<'_>) -> Next {
        self.round += 1;
        match self.round {
            1 => {
                self.found = FoundTopics::new(replies);
                let topics = self
                    .request
                    .topics
                    .iter()
                    .filter_map(|topic| self.found.get(&by_name(&topic.topic_name)).ok());
                let command = ShareCommand {
                    added: topics.cloned().collect(),
                    must_be_empty: true,
                    ..Default::default()
                };
                Next::All(vec![share_request(&self.request.group_id, Operation::Use, &command)])
            }
            2 => match internal::share_state(replies.pop()) {
                // A consumer that exists rejects this, and the import then moves it.
                Ok(state) => self.requests(|offset| {
                    let config = consumer_config(&state, ConsumerStart::Offset(offset));
                    ConsumerOperation::Put(Box::new(config), PutMode::Create)
                }),
                Err(error_code) => Next::respond(AlterShareGroupOffsetsResponse {
                    error_code,
                    ..Default::default()
                }),
            },
            3 => self.requests(|_| ConsumerOperation::Describe),
            4 => {
                let mut described = replies.iter();
                self.requests(|next| {
                    if described.next().is_some_and(|(_, reply)| is_foreign(reply)) {
                        return ConsumerOperation::Describe;
                    }
                    let state = ConsumerState { next, floor_offset: next, ..Default::default() };
                    ConsumerOperation::Import(Box::new(state))
                })
            }
            _ => {
                let (mut replies, mut response) =
                    (replies.into_iter(), AlterShareGroupOffsetsResponse::default());
                for topic in &self.request.topics {
                    let name = by_name(&topic.topic_name);
                    let partitions = topic.partitions.iter().map(|partition| {
                        let mut error_message = None;
                        let error_code = match self
                            .found
                            .partition(&name, partition.partition_index)
                            .map(|_| replies.next())
                        {
                            Ok(Some((_, Reply::Done))) => 0,
                            Ok(Some((_, reply))) if is_foreign(&reply) => {
                                error_message = Some(Text::from(FOREIGN_MESSAGE));
                                FOREIGN_CODE.number()
                            }
                            Ok(Some((_, Reply::Error(error)))) => {
                                error::code(&error, &name).number()
                            }
                            Ok(_) => ErrorCode::CoordinatorNotAvailable.number(),
                            Err(code) => code.number(),
                        };
                        AlterShareGroupOffsetsResponsePartition {
                            partition_index: partition.partition_index,
                            error_code,
                            error_message,
                        }
                    });
                    let (partitions, topic_id) = (
                        partitions.collect(),
                        self.found.get(&name).map(|found| found.id).unwrap_or_default(),
                    );
                    response.responses.push(AlterShareGroupOffsetsResponseTopic {
                        topic_name: topic.topic_name.clone(),
                        topic_id,
                        partitions,
                    });
                }
                Next::respond(response)
            }
        }
    }
}

#[derive(Debug, Default)]
struct Delete {
    group: Text,
    results: Vec<DeleteShareGroupOffsetsResponseTopic>,
    /// The index in `results` of each deletion.
    deletions: Vec<usize>,
    round: u8,
}

pub(crate) fn delete(
    request: DeleteShareGroupOffsetsRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let names: std::collections::BTreeSet<Text> =
        request.topics.into_iter().map(|topic| topic.topic_name).collect();
    let lookups = look_up(names.iter().map(by_name));
    let result =
        |topic_name| DeleteShareGroupOffsetsResponseTopic { topic_name, ..Default::default() };
    let delete = Delete {
        group: request.group_id,
        results: names.into_iter().map(result).collect(),
        ..Default::default()
    };
    stages::begin(delete, Next::All(lookups), cx)
}

impl Stages for Delete {
    fn advance(&mut self, mut replies: Vec<(usize, Reply)>, _: &mut RequestContext<'_>) -> Next {
        self.round += 1;
        match self.round {
            1 => {
                let (found, mut command) = (
                    FoundTopics::new(replies),
                    ShareCommand { must_be_empty: true, ..Default::default() },
                );
                for result in &mut self.results {
                    match found.get(&by_name(&result.topic_name)) {
                        Ok(topic) => {
                            result.topic_id = topic.id;
                            command.removed.push(topic.name.clone());
                        }
                        Err(code) => result.error_code = code.number(),
                    }
                }
                Next::All(vec![share_request(&self.group, Operation::Delete, &command)])
            }
            2 => {
                let known = match internal::share_state(replies.pop()) {
                    Ok(state) => state.topics,
                    Err(error_code) => {
                        return Next::respond(DeleteShareGroupOffsetsResponse {
                            error_code,
                            ..Default::default()
                        });
                    }
                };
                let mut requests = Vec::new();
                for (at, result) in
                    self.results.iter_mut().enumerate().filter(|(_, result)| result.error_code == 0)
                {
                    match known.binary_search_by(|topic| topic.name.cmp(&result.topic_name)) {
                        Ok(index) => requests.extend(delete_requests(&self.group, &known[index])),
                        Err(_) => result.error_code = ErrorCode::UnknownTopicOrPartition.number(),
                    }
                    self.deletions.resize(requests.len(), at);
                }
                Next::All(requests)
            }
            _ => {
                for (at, (_, reply)) in self.deletions.iter().zip(replies) {
                    if let Some(result) =
                        self.results.get_mut(*at).filter(|result| result.error_code == 0)
                    {
                        result.error_code = code_of(&reply, &result.topic_name);
                    }
                }
                Next::respond(DeleteShareGroupOffsetsResponse {
                    responses: std::mem::take(&mut self.results),
                    ..Default::default()
                })
            }
        }
    }
}
