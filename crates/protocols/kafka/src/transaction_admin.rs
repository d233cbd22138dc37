//! DescribeTransactions, ListTransactions, DescribeProducers, and WriteTxnMarkers to abort a
//! transaction (KIP-664).

use broker_api::{Call, Operation, ProducerDetails};
use kafka_codec::messages::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use kafka_codec::messages::describe_transactions_response::TransactionState;
use kafka_codec::messages::write_txn_markers_request::WritableTxnMarker;
use kafka_codec::messages::write_txn_markers_response::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
};
use kafka_codec::messages::{
    DescribeProducersRequest, DescribeProducersResponse, DescribeTransactionsRequest,
    DescribeTransactionsResponse, ListTransactionsRequest, ListTransactionsResponse,
    WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use kafka_codec::{ErrorCode, Text};

use crate::error;
use crate::internal::{self, by_name, command_of, coordinate};
use crate::name_pattern::NamePattern;
use crate::produce::signed;
use crate::task::TaskContext;

const DENIED: ErrorCode = ErrorCode::TransactionalIdAuthorizationFailed;

pub(crate) async fn describe(
    request: DescribeTransactionsRequest,
    cx: TaskContext,
) -> DescribeTransactionsResponse {
    let mut ids = request.transactional_ids;
    // Duplicates would let a small request produce a very large response.
    ids.sort_unstable();
    ids.dedup();

    // Each id needs its own command, because a command is authorized for one name.
    let commands = ids.iter().map(|id| {
        let single = DescribeTransactionsRequest { transactional_ids: vec![id.clone()] };
        coordinate(id, Operation::DescribeTransaction, command_of(&single, &cx))
    });
    let replies = cx.calls.call_all(commands.collect()).await;

    let mut transaction_states = Vec::new();
    for (transactional_id, reply) in ids.into_iter().zip(replies) {
        match internal::response::<DescribeTransactionsResponse>(reply, cx.version(), DENIED) {
            Ok(response) => transaction_states.extend(response.transaction_states),
            Err(code) => transaction_states.push(TransactionState {
                error_code: code.number(),
                transactional_id,
                ..Default::default()
            }),
        }
    }
    DescribeTransactionsResponse { transaction_states, ..Default::default() }
}

pub(crate) async fn list(
    request: ListTransactionsRequest,
    cx: TaskContext,
) -> ListTransactionsResponse {
    let failed = |code: ErrorCode| ListTransactionsResponse {
        error_code: code.number(),
        ..Default::default()
    };
    let pattern = request.transactional_id_pattern.as_deref().filter(|pattern| !pattern.is_empty());
    let mut pattern = match pattern.map(NamePattern::new).transpose() {
        Ok(pattern) => pattern,
        Err(code) => return failed(code),
    };

    let command =
        coordinate(&Text::default(), Operation::DescribeTransaction, command_of(&request, &cx));
    let mut response =
        internal::response(cx.call(command).await, cx.version(), DENIED).unwrap_or_else(failed);

    if let Some(pattern) = &mut pattern {
        let states = std::mem::take(&mut response.transaction_states);
        match pattern.select(states, |state| state.transactional_id.as_bytes()) {
            Ok(selected) => response.transaction_states = selected,
            Err(code) => response = failed(code),
        }
    }
    response
}

pub(crate) async fn describe_producers(
    mut request: DescribeProducersRequest,
    cx: TaskContext,
) -> DescribeProducersResponse {
    // Duplicates would let a small request produce a very large response.
    let mut seen = hashbrown::HashSet::new();
    let mut requests = Vec::new();
    for topic in &mut request.topics {
        topic.partition_indexes.retain(|partition| seen.insert((topic.name.clone(), *partition)));
        requests.extend(topic.partition_indexes.iter().map(|partition| {
            Call::list_producers(by_name(&topic.name), partition.cast_unsigned())
        }));
    }
    let replies = cx.calls.call_all(requests).await;

    let mut replies = replies.into_iter();
    let mut response = DescribeProducersResponse::default();
    for topic in request.topics {
        let results = topic.partition_indexes.iter().zip(&mut replies).map(|(index, reply)| {
            let mut result = PartitionResponse { partition_index: *index, ..Default::default() };
            match reply {
                Ok(producers) => {
                    result.active_producers = producers.iter().map(producer_state).collect();
                }
                Err(error) => {
                    result.error_code = error::code(&error, &by_name(&topic.name)).number();
                }
            }
            result
        });
        let partitions = results.collect();
        response.topics.push(TopicResponse { name: topic.name, partitions });
    }
    response
}

fn producer_state(producer: &ProducerDetails) -> ProducerState {
    ProducerState {
        producer_id: producer.id,
        producer_epoch: producer.epoch.into(),
        last_sequence: producer.last_sequence.unwrap_or(-1),
        last_timestamp: producer.written_ms,
        current_txn_start_offset: producer.transaction_start.map_or(-1, signed),
        ..Default::default()
    }
}

pub(crate) async fn write_markers(
    request: WriteTxnMarkersRequest,
    cx: TaskContext,
) -> WriteTxnMarkersResponse {
    let command = coordinate(&Text::default(), Operation::Transact, command_of(&request, &cx));
    let reply = cx.call(command).await;
    let response = internal::response(reply, cx.version(), ErrorCode::ClusterAuthorizationFailed);
    response.unwrap_or_else(|code| markers_response(&request, |_| code))
}

/// Builds the response to WriteTxnMarkers, calling `code` for each marker.
pub(crate) fn markers_response(
    request: &WriteTxnMarkersRequest,
    mut code: impl FnMut(&WritableTxnMarker) -> ErrorCode,
) -> WriteTxnMarkersResponse {
    let markers = request.markers.iter().map(|marker| {
        let error_code = code(marker).number();
        let result =
            |index: &i32| WritableTxnMarkerPartitionResult { partition_index: *index, error_code };
        let topics = marker.topics.iter().map(|topic| WritableTxnMarkerTopicResult {
            name: topic.name.clone(),
            partitions: topic.partition_indexes.iter().map(result).collect(),
        });
        WritableTxnMarkerResult { producer_id: marker.producer_id, topics: topics.collect() }
    });
    WriteTxnMarkersResponse { markers: markers.collect() }
}
