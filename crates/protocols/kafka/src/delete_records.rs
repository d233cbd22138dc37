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
                -1 => Ok(None),
                offset => u64::try_from(offset).map(Some).map_err(|_| ErrorCode::OffsetOutOfRange),
            };
            let number =
                u32::try_from(partition.partition_index).map_err(|_| error::unknown_topic(&stream));
            match number.and_then(|number| Ok((number, below?))) {
                Ok((number, below)) => pending.push((topics.len(), results.len(), number, below)),
                Err(code) => result.error_code = code.into(),
            }
            results.push(result);
        }
        topics.push(DeleteRecordsTopicResult { name: topic.name, partitions: results });
        streams.push(stream);
    }
    cx.call_each(
        pending,
        |&(topic, _, partition, below)| {
            let stream = streams[topic].clone();
            let selector = PurgeSelector::Below(below);
            Call::purge_stream(PurgeStream { stream, partition, selector })
        },
        |&(topic, partition, ..), reply| {
            let result = &mut topics[topic].partitions[partition];
            match reply {
                Ok(purged) => result.low_watermark = signed(purged.first),
                Err(error) => {
                    result.error_code = error::code(&error, &streams[topic]).into();
                }
            }
        },
    )
    .await;
    DeleteRecordsResponse { topics, ..Default::default() }
}
