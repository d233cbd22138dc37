//! ListOffsets: finds the earliest offset, the latest offset or the exact record for a timestamp.

use broker_api::{Call, Position, StreamRef};
use kafka_codec::ErrorCode;
use kafka_codec::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_codec::messages::{ListOffsetsRequest, ListOffsetsResponse};

use crate::error;
use crate::fetch::{READ_COMMITTED, check_epoch};
use crate::metadata::LEADER_EPOCH;
use crate::produce::signed;
use crate::task::TaskContext;

/// The timestamps with a special meaning.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;

/// An offset that the broker must find, with the indexes of its result in the response.
struct OffsetLookup {
    topic_index: usize,
    result_index: usize,
    partition: u32,
    position: Position,
}

/// Returns the meaning of the timestamp field of a request, if it has one.
fn parse_timestamp(timestamp: i64, is_uncommitted: bool) -> Option<Position> {
    Some(match timestamp {
        LATEST if is_uncommitted => Position::HighWatermark,
        MAX_TIMESTAMP if is_uncommitted => Position::UncommittedMaxTimestamp,
        0.. if is_uncommitted => Position::UncommittedTime(timestamp),
        LATEST => Position::Latest,
        EARLIEST => Position::Earliest,
        MAX_TIMESTAMP => Position::MaxTimestamp,
        EARLIEST_LOCAL => Position::EarliestLocal,
        LATEST_TIERED => Position::LatestTiered,
        EARLIEST_PENDING_UPLOAD => Position::EarliestPendingUpload,
        0.. => Position::Time(timestamp),
        _ => return None,
    })
}

pub(crate) async fn handle(request: ListOffsetsRequest, cx: TaskContext) -> ListOffsetsResponse {
    let reads_uncommitted = request.isolation_level != READ_COMMITTED;

    // Each partition starts with a result without an offset, which its lookup fills in.
    let mut topics = Vec::new();
    let mut streams = Vec::new();
    let mut pending = Vec::new();
    for topic in request.topics {
        let stream = StreamRef::Name(topic.name.bytes().clone());
        let mut results = Vec::with_capacity(topic.partitions.len());
        for partition in topic.partitions {
            let mut result = ListOffsetsPartitionResponse {
                partition_index: partition.partition_index,
                timestamp: -1,
                offset: -1,
                leader_epoch: -1,
                ..Default::default()
            };

            let number =
                u32::try_from(partition.partition_index).map_err(|_| error::unknown_topic(&stream));
            match check_epoch(partition.current_leader_epoch, cx.node()).and(number) {
                Err(code) => result.error_code = code.into(),
                Ok(number) => match parse_timestamp(partition.timestamp, reads_uncommitted) {
                    None => result.error_code = ErrorCode::UnsupportedVersion.into(),
                    Some(position) => {
                        pending.push(OffsetLookup {
                            topic_index: topics.len(),
                            result_index: results.len(),
                            partition: number,
                            position,
                        });
                    }
                },
            }
            results.push(result);
        }
        topics.push(ListOffsetsTopicResponse { name: topic.name, partitions: results });
        streams.push(stream);
    }

    cx.call_each(
        pending,
        |lookup| {
            Call::list_offset(
                streams[lookup.topic_index].clone(),
                lookup.partition,
                lookup.position,
            )
        },
        |lookup, reply| {
            let result = &mut topics[lookup.topic_index].partitions[lookup.result_index];
            match reply {
                Ok(Some(located)) => {
                    result.offset = signed(located.offset);
                    result.timestamp = located.timestamp_ms;
                    result.leader_epoch = LEADER_EPOCH;
                    if cx.version() == 0 {
                        result.old_style_offsets = vec![result.offset];
                    }
                }
                Ok(None) => {}
                Err(error) => {
                    result.error_code = error::code(&error, &streams[lookup.topic_index]).into();
                }
            }
        },
    )
    .await;
    ListOffsetsResponse { topics, ..Default::default() }
}
