//! The requests of a transactional producer (KIP-98, KIP-890). The session checks their topics, and
//! the coordinator executes them.

use broker_api::{Operation, Reply};
use kafka_codec::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_codec::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_codec::messages::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, DescribeTransactionsRequest, EndTxnRequest, EndTxnResponse,
    InitProducerIdRequest, InitProducerIdResponse, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};
use kafka_codec::{AnyResponse, ErrorCode, Message, Text};

use crate::handler::{HandlerResult, RequestContext, RequestStatus};
use crate::internal::{self, FoundTopics, by_name, command_of, coordinate, look_up};
use crate::stages::{self, Next, Stages};

const DENIED: ErrorCode = ErrorCode::TransactionalIdAuthorizationFailed;
/// The first AddPartitionsToTxn version that only brokers send.
const FIRST_BETWEEN_BROKERS: i16 = 4;

/// A request whose response is the coordinator's. The function builds an error response.
#[derive(Debug)]
struct Forwarded(fn(i16) -> AnyResponse);

impl Stages for Forwarded {
    fn advance(&mut self, mut replies: Vec<(usize, Reply)>, _: &mut RequestContext<'_>) -> Next {
        match internal::body(replies.pop(), DENIED) {
            Ok(body) => Next::Done(RequestStatus::EncodedResponse(body)),
            Err(code) => Next::respond(self.0(code.number())),
        }
    }
}

fn forward(
    id: &Text,
    request: &impl Message,
    error: fn(i16) -> AnyResponse,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    if id.is_empty() {
        return HandlerResult::respond(error(ErrorCode::InvalidRequest.number()));
    }
    let command = coordinate(id, Operation::Transact, command_of(request, cx));
    stages::begin(Forwarded(error), Next::All(vec![command]), cx)
}

pub(crate) fn init(
    id: &Text,
    request: &InitProducerIdRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let error = |error_code| {
        InitProducerIdResponse { error_code, producer_epoch: -1, ..Default::default() }.into()
    };
    forward(id, request, error, cx)
}

pub(crate) fn add_offsets(
    request: &AddOffsetsToTxnRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let error = |error_code| AddOffsetsToTxnResponse { error_code, ..Default::default() }.into();
    forward(&request.transactional_id, request, error, cx)
}

pub(crate) fn end(request: &EndTxnRequest, cx: &mut RequestContext<'_>) -> HandlerResult {
    let error = |error_code| EndTxnResponse { error_code, ..Default::default() }.into();
    forward(&request.transactional_id, request, error, cx)
}

/// Builds the response to AddPartitionsToTxn, calling `code` for each partition.
pub(crate) fn add_partitions_response(
    request: &AddPartitionsToTxnRequest,
    code: impl Fn(&Text, i32) -> ErrorCode,
) -> AddPartitionsToTxnResponse {
    let topics = request.v3_and_below_topics.iter().map(|topic| {
        let result = |partition: &i32| AddPartitionsToTxnPartitionResult {
            partition_index: *partition,
            partition_error_code: code(&topic.name, *partition).number(),
        };
        let results_by_partition = topic.partitions.iter().map(result).collect();
        AddPartitionsToTxnTopicResult { name: topic.name.clone(), results_by_partition }
    });
    AddPartitionsToTxnResponse {
        results_by_topic_v3_and_below: topics.collect(),
        ..Default::default()
    }
}

#[derive(Debug)]
struct AddPartitions {
    request: AddPartitionsToTxnRequest,
    is_forwarded: bool,
}

pub(crate) fn add_partitions(
    request: AddPartitionsToTxnRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    if cx.version() >= FIRST_BETWEEN_BROKERS {
        let error_code = ErrorCode::ClusterAuthorizationFailed.number();
        return HandlerResult::respond(AddPartitionsToTxnResponse {
            error_code,
            ..Default::default()
        });
    }
    let lookups = look_up(request.v3_and_below_topics.iter().map(|topic| by_name(&topic.name)));
    stages::begin(AddPartitions { request, is_forwarded: false }, Next::All(lookups), cx)
}

impl Stages for AddPartitions {
    fn advance(&mut self, mut replies: Vec<(usize, Reply)>, cx: &mut RequestContext<'_>) -> Next {
        let request = &self.request;
        if std::mem::replace(&mut self.is_forwarded, true) {
            return match internal::body(replies.pop(), DENIED) {
                Ok(body) => Next::Done(RequestStatus::EncodedResponse(body)),
                Err(code) => Next::respond(add_partitions_response(request, |_, _| code)),
            };
        }
        let found = FoundTopics::new(replies);
        let error = |name: &Text, partition| found.partition(&by_name(name), partition).err();
        let mut topics = request.v3_and_below_topics.iter();
        if topics.any(|topic| topic.partitions.iter().any(|at| error(&topic.name, *at).is_some())) {
            let code =
                |name: &Text, at| error(name, at).unwrap_or(ErrorCode::OperationNotAttempted);
            return Next::respond(add_partitions_response(request, code));
        }
        let id = &request.v3_and_below_transactional_id;
        Next::All(vec![coordinate(id, Operation::Transact, command_of(request, cx))])
    }
}

/// Builds the response to TxnOffsetCommit, calling `code` for each partition.
pub(crate) fn commit_response(
    request: &TxnOffsetCommitRequest,
    code: impl Fn(&Text, i32) -> i16,
) -> TxnOffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions =
            topic.partitions.iter().map(|partition| TxnOffsetCommitResponsePartition {
                partition_index: partition.partition_index,
                error_code: code(&topic.name, partition.partition_index),
            });
        TxnOffsetCommitResponseTopic { name: topic.name.clone(), partitions: partitions.collect() }
    });
    TxnOffsetCommitResponse { topics: topics.collect(), ..Default::default() }
}

#[derive(Debug)]
struct CommitOffsets {
    request: TxnOffsetCommitRequest,
    /// The topics, once they and the permission for the transactional id are checked.
    found: Option<FoundTopics>,
}

pub(crate) fn commit_offsets(
    request: TxnOffsetCommitRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let mut checks = look_up(request.topics.iter().map(|topic| by_name(&topic.name)));
    // A command is authorized for one name. This one checks the transactional id, and brings it
    // back from the archive.
    let nothing = internal::versioned_command(&DescribeTransactionsRequest::default(), 0, cx);
    checks.push(coordinate(&request.transactional_id, Operation::Transact, nothing));
    stages::begin(CommitOffsets { request, found: None }, Next::All(checks), cx)
}

impl Stages for CommitOffsets {
    fn advance(&mut self, mut replies: Vec<(usize, Reply)>, cx: &mut RequestContext<'_>) -> Next {
        let request = &self.request;
        if let Some(found) = &self.found {
            let denied = ErrorCode::GroupAuthorizationFailed;
            // The coordinator accepts all partitions or none.
            let code = match internal::response::<TxnOffsetCommitResponse>(
                replies.pop(),
                cx.version(),
                denied,
            ) {
                Ok(response) => response
                    .topics
                    .iter()
                    .flat_map(|topic| &topic.partitions)
                    .next()
                    .map_or(0, |result| result.error_code),
                Err(code) => code.number(),
            };
            let code = |name: &Text, at| {
                found.partition(&by_name(name), at).map_or_else(i16::from, |_| code)
            };
            return Next::respond(commit_response(request, code));
        }
        if let Err(code) = internal::body(replies.pop(), DENIED) {
            return Next::respond(commit_response(request, |_, _| code.number()));
        }
        let (found, mut known) = (FoundTopics::new(replies), request.clone());
        for topic in &mut known.topics {
            let name = by_name(&topic.name);
            topic
                .partitions
                .retain(|partition| found.partition(&name, partition.partition_index).is_ok());
        }
        self.found = Some(found);
        Next::All(vec![coordinate(&known.group_id, Operation::Use, command_of(&known, cx))])
    }
}
