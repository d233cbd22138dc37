//! The requests of a transactional producer (KIP-98, KIP-890). The session checks their topics, and
//! the coordinator executes them.

use broker_api::Operation;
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

use crate::handler::RequestStatus;
use crate::internal::{self, FoundTopics, by_name, command_of, coordinate, look_up};
use crate::task::TaskContext;

const DENIED: ErrorCode = ErrorCode::TransactionalIdAuthorizationFailed;
/// The first AddPartitionsToTxn version that only brokers send.
const FIRST_BETWEEN_BROKERS: i16 = 4;

/// Returns the coordinator's response to a request. `error` builds an error response.
async fn forward(
    id: &Text,
    request: &(impl Message + Sync),
    error: fn(i16) -> AnyResponse,
    cx: &TaskContext,
) -> RequestStatus {
    if id.is_empty() {
        return error(ErrorCode::InvalidRequest.number()).into();
    }
    let command = coordinate(id, Operation::Transact, command_of(request, cx));
    match internal::body(cx.call(command).await, DENIED) {
        Ok(body) => RequestStatus::EncodedResponse(body),
        Err(code) => error(code.number()).into(),
    }
}

pub(crate) async fn init(
    id: &Text,
    request: &InitProducerIdRequest,
    cx: &TaskContext,
) -> RequestStatus {
    let error = |error_code| {
        InitProducerIdResponse { error_code, producer_epoch: -1, ..Default::default() }.into()
    };
    forward(id, request, error, cx).await
}

pub(crate) async fn add_offsets(request: AddOffsetsToTxnRequest, cx: TaskContext) -> RequestStatus {
    let error = |error_code| AddOffsetsToTxnResponse { error_code, ..Default::default() }.into();
    forward(&request.transactional_id, &request, error, &cx).await
}

pub(crate) async fn end(request: EndTxnRequest, cx: TaskContext) -> RequestStatus {
    let error = |error_code| EndTxnResponse { error_code, ..Default::default() }.into();
    let id = &request.transactional_id;
    if !request.committed || id.is_empty() {
        return forward(id, &request, error, &cx).await;
    }

    let reply = cx.call(coordinate(id, Operation::Commit, command_of(&request, &cx))).await;
    let code = match internal::body(reply, DENIED) {
        Ok(body) => return RequestStatus::EncodedResponse(body),
        Err(code) => code,
    };
    if code == DENIED {
        // Clients treat the error as fatal and do not abort, so the transaction would block its
        // readers until it times out. It still does if the transactional id itself is denied.
        let abort = EndTxnRequest { committed: false, ..request.clone() };
        let _ = cx.call(coordinate(id, Operation::Transact, command_of(&abort, &cx))).await;
    }
    error(code.number()).into()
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

pub(crate) async fn add_partitions(
    request: AddPartitionsToTxnRequest,
    cx: TaskContext,
) -> RequestStatus {
    if cx.version() >= FIRST_BETWEEN_BROKERS {
        let error_code = ErrorCode::ClusterAuthorizationFailed.number();
        return AddPartitionsToTxnResponse { error_code, ..Default::default() }.into();
    }

    let id = &request.v3_and_below_transactional_id;
    let topics = &request.v3_and_below_topics;
    let lookups = look_up(topics.iter().map(|topic| by_name(&topic.name)));
    let found = FoundTopics::new(cx.calls.call_all(lookups).await);

    // One invalid partition fails the whole request.
    let error = |name: &Text, partition| found.partition(&by_name(name), partition).err();
    let has_error = topics
        .iter()
        .any(|topic| topic.partitions.iter().any(|index| error(&topic.name, *index).is_some()));
    if has_error {
        let code =
            |name: &Text, index| error(name, index).unwrap_or(ErrorCode::OperationNotAttempted);
        return add_partitions_response(&request, code).into();
    }

    let reply = cx.call(coordinate(id, Operation::Transact, command_of(&request, &cx))).await;
    match internal::body(reply, DENIED) {
        Ok(body) => RequestStatus::EncodedResponse(body),
        Err(code) => add_partitions_response(&request, |_, _| code).into(),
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

/// Adds a group's offsets to a transaction. Only the partitions that exist and that the client can
/// read reach the coordinator. The others get their own errors.
pub(crate) async fn commit_offsets(
    request: TxnOffsetCommitRequest,
    cx: TaskContext,
) -> TxnOffsetCommitResponse {
    // A command is authorized for one name, and the commit below uses the group's. So first send an
    // empty command for the transactional id, which authorizes it and loads it if it is archived.
    let empty_command =
        internal::versioned_command(&DescribeTransactionsRequest::default(), 0, &cx);
    let id_authorization =
        cx.call(coordinate(&request.transactional_id, Operation::Transact, empty_command));
    let topics = request.topics.iter().map(|topic| by_name(&topic.name)).collect();
    let found = FoundTopics::readable(topics, &cx).await;
    if let Err(code) = internal::body(id_authorization.await, DENIED) {
        return commit_response(&request, |_, _| code.number());
    }

    let mut valid_part = request.clone();
    for topic in &mut valid_part.topics {
        let name = by_name(&topic.name);
        topic
            .partitions
            .retain(|partition| found.partition(&name, partition.partition_index).is_ok());
    }
    let reply = cx
        .call(coordinate(&valid_part.group_id, Operation::Use, command_of(&valid_part, &cx)))
        .await;
    let response: Result<TxnOffsetCommitResponse, _> =
        internal::response(reply, cx.version(), ErrorCode::GroupAuthorizationFailed);

    // Use the first partition's code for all, because the coordinator accepts all or none.
    let commit_code = match response {
        Ok(response) => {
            let mut results = response.topics.iter().flat_map(|topic| &topic.partitions);
            results.next().map_or(0, |result| result.error_code)
        }
        Err(code) => code.number(),
    };
    commit_response(&request, |name, index| match found.partition(&by_name(name), index) {
        Ok(_) => commit_code,
        Err(code) => code.number(),
    })
}
