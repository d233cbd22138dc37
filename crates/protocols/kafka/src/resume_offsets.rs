//! Keeps the offsets that a forced promotion has skipped out of the lag of a group (ADR 149).
//!
//! Autoscalers subtract the result of OffsetFetch from that of ListOffsets, so both should be on the
//! same side of the skipped offsets. The stored offsets do not change.

use broker_api::{Call, Position, Topology};
use bytes::Bytes;
use kafka_codec::messages::OffsetFetchResponse;
use kafka_codec::messages::offset_fetch_response::OffsetFetchResponseGroup;
use kafka_codec::{Limits, Message, Text};

use crate::internal::by_name;
use crate::placement::leader_epoch;
use crate::task::{CALLS_MAX, TaskContext};

/// One offset in a response.
struct FetchedOffset<'a> {
    topic: &'a Text,
    partition: i32,
    offset: &'a mut i64,
}

fn can_have_gaps(cx: &TaskContext) -> bool {
    leader_epoch(cx.node()) >= Topology::EPOCHS_SKIPPED_IN_PROMOTION
}

/// Adjusts the offsets of groups whose topics have names.
pub(crate) async fn adjust_groups(groups: &mut [OffsetFetchResponseGroup], cx: &TaskContext) {
    if !can_have_gaps(cx) {
        return;
    }

    let mut offsets = Vec::new();
    for topic in groups.iter_mut().flat_map(|group| &mut group.topics) {
        for fetched in &mut topic.partitions {
            offsets.push(FetchedOffset {
                topic: &topic.name,
                partition: fetched.partition_index,
                offset: &mut fetched.committed_offset,
            });
        }
    }
    adjust(offsets, cx).await;
}

/// Adjusts the offsets in the encoded response of a version that has only one group.
pub(crate) async fn adjust_single_group(body: Bytes, cx: &TaskContext) -> Bytes {
    if !can_have_gaps(cx) {
        return body;
    }
    // A response beyond the limits of the decoder keeps its stored offsets, which are valid too.
    let Ok(mut response) =
        OffsetFetchResponse::decode(body.clone(), cx.version(), &Limits::default())
    else {
        return body;
    };

    let mut offsets = Vec::new();
    for topic in &mut response.topics {
        for fetched in &mut topic.partitions {
            offsets.push(FetchedOffset {
                topic: &topic.name,
                partition: fetched.partition_index,
                offset: &mut fetched.committed_offset,
            });
        }
    }
    adjust(offsets, cx).await;
    response.encode(cx.version())
}

async fn adjust(mut offsets: Vec<FetchedOffset<'_>>, cx: &TaskContext) {
    // A partition without a committed offset has -1.
    offsets.retain(|fetched| *fetched.offset >= 0);
    for batch in offsets.chunks_mut(CALLS_MAX) {
        let mut lookups = Vec::new();
        for FetchedOffset { topic, partition, offset } in &*batch {
            let position = Position::Resume(offset.cast_unsigned());
            lookups.push(Call::list_offset(by_name(topic), partition.cast_unsigned(), position));
        }

        let replies = cx.calls.call_all(lookups).await;
        for (fetched, reply) in batch.iter_mut().zip(replies) {
            // The stored offset stays if the partition is unavailable, or hidden from the client.
            if let Ok(Some(located)) = reply {
                *fetched.offset = located.offset.cast_signed();
            }
        }
    }
}
