//! OffsetDelete (KIP-496): checks that the client can read the topics, and forwards the request for
//! those to the group coordinator.

use broker_api::{Isolation, Read, ReadItem, ReadRequest, Reply, RequestError, StreamRef};
use kafka_codec::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_codec::messages::{OffsetDeleteRequest, OffsetDeleteResponse};
use kafka_codec::{ApiKey, ErrorCode, Limits, Message};

use crate::group_requests::{UNAVAILABLE, call_group, coordinator_error};
use crate::task::TaskContext;

pub(crate) async fn handle(
    mut request: OffsetDeleteRequest,
    cx: TaskContext,
) -> OffsetDeleteResponse {
    // The broker authorizes a read before it finds that the partition does not exist.
    let items = request.topics.iter().map(|topic| ReadItem {
        stream: StreamRef::Name(topic.name.bytes().clone()),
        partition: u32::MAX,
        isolation: Isolation::Committed,
        offset: 0,
        max_bytes: 0,
    });
    let read = Read { items: items.collect(), min_bytes: 0, max_bytes: 0, wait_ms: 0 };
    let failed =
        |code: ErrorCode| OffsetDeleteResponse { error_code: code.into(), ..Default::default() };
    let reply = cx.call(ReadRequest::Batches(read)).await;
    let Reply::Read(outcomes) = reply else { return failed(coordinator_error(&reply)) };
    let mut denied = Vec::new();
    for (topic, outcome) in std::mem::take(&mut request.topics).into_iter().zip(outcomes) {
        if outcome.error != Some(RequestError::PermissionDenied) {
            request.topics.push(topic);
            continue;
        }
        let partitions = topic.partitions.iter().map(|partition| OffsetDeleteResponsePartition {
            partition_index: partition.partition_index,
            error_code: ErrorCode::TopicAuthorizationFailed.into(),
        });
        let partitions = partitions.collect();
        denied.push(OffsetDeleteResponseTopic { name: topic.name, partitions });
    }
    let (version, group) = (cx.version(), &request.group_id);
    let reply =
        call_group(group, ApiKey::OffsetDelete, version, &request.encode(version), &cx).await;
    let Reply::Coordinator(body) = reply else { return failed(coordinator_error(&reply)) };
    let response = OffsetDeleteResponse::decode(body, version, &Limits::default());
    let mut response = response.unwrap_or_else(|_| failed(UNAVAILABLE));
    if response.error_code == 0 {
        response.topics.append(&mut denied);
    }
    response
}
