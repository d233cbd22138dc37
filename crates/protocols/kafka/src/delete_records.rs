//! DeleteRecords: advances the log start offset of partitions. The offset -1 deletes all records.

use broker_api::{Call, PurgeSelector, PurgeStream, StreamRef};
use kafka_codec::ErrorCode;
use kafka_codec::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_codec::messages::{DeleteRecordsRequest, DeleteRecordsResponse};

use crate::error;
use crate::produce::signed;
use crate::task::TaskContext;

/// A valid deletion, with the position of its result in the response.
struct Deletion {
    topic_index: usize,
    result_index: usize,
    partition: u32,
    /// The new start offset, or `None` to delete all records.
    below: Option<u64>,
}

pub(crate) async fn handle(
    request: DeleteRecordsRequest,
    cx: TaskContext,
) -> DeleteRecordsResponse {
    let mut topics = Vec::new();
    let mut streams = Vec::new();
    let mut pending = Vec::new();
    for topic in request.topics {
        let stream = StreamRef::Name(topic.name.bytes().clone());
        let mut results = Vec::with_capacity(topic.partitions.len());
        for partition in topic.partitions {
            let mut result = DeleteRecordsPartitionResult {
                partition_index: partition.partition_index,
                low_watermark: -1,
                ..Default::default()
            };
            let below = match partition.offset {
                // The offset -1 asks to delete all records, so the purge has no bound.
                -1 => Ok(None),
                offset => u64::try_from(offset).map(Some).map_err(|_| ErrorCode::OffsetOutOfRange),
            };
            let number =
                u32::try_from(partition.partition_index).map_err(|_| error::unknown_topic(&stream));
            match (number, below) {
                (Ok(partition), Ok(below)) => pending.push(Deletion {
                    topic_index: topics.len(),
                    result_index: results.len(),
                    partition,
                    below,
                }),
                (Err(code), _) | (_, Err(code)) => result.error_code = code.into(),
            }
            results.push(result);
        }
        topics.push(DeleteRecordsTopicResult { name: topic.name, partitions: results });
        streams.push(stream);
    }

    cx.call_each(
        pending,
        |&Deletion { topic_index, partition, below, .. }| {
            let stream = streams[topic_index].clone();
            let selector = PurgeSelector::Below(below);
            Call::purge_stream(PurgeStream { stream, partition, selector })
        },
        |&Deletion { topic_index, result_index, .. }, reply| {
            let result = &mut topics[topic_index].partitions[result_index];
            match reply {
                Ok(purged) => result.low_watermark = signed(purged.first),
                Err(error) => {
                    result.error_code = error::code(&error, &streams[topic_index]).into();
                }
            }
        },
    )
    .await;
    DeleteRecordsResponse { topics, ..Default::default() }
}
