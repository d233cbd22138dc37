//! OffsetDelete (KIP-496): checks that the client can read the topics, and forwards the request for
//! those to the group coordinator.

use kafka_codec::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_codec::messages::{OffsetDeleteRequest, OffsetDeleteResponse};
use kafka_codec::{ApiKey, ErrorCode, Limits, Message};

use crate::group_requests::{UNAVAILABLE, call_group, coordinator_error};
use crate::internal::{by_name, check_readable};
use crate::task::TaskContext;

pub(crate) async fn handle(
    mut request: OffsetDeleteRequest,
    cx: TaskContext,
) -> OffsetDeleteResponse {
    let topics: Vec<_> = request.topics.iter().map(|topic| by_name(&topic.name)).collect();
    let failed =
        |code: ErrorCode| OffsetDeleteResponse { error_code: code.into(), ..Default::default() };
    let checks = check_readable(&topics, &cx).await;

    // Only the readable topics stay in the request.
    let mut denied = Vec::new();
    for (topic, check) in std::mem::take(&mut request.topics).into_iter().zip(checks) {
        match check {
            Ok(()) => request.topics.push(topic),
            Err(code @ ErrorCode::TopicAuthorizationFailed) => {
                let partitions =
                    topic.partitions.iter().map(|partition| OffsetDeleteResponsePartition {
                        partition_index: partition.partition_index,
                        error_code: code.into(),
                    });
                let partitions = partitions.collect();
                denied.push(OffsetDeleteResponseTopic { name: topic.name, partitions });
            }
            Err(code) => return failed(code),
        }
    }

    let version = cx.version();
    let group = &request.group_id;
    let reply =
        call_group(group, ApiKey::OffsetDelete, version, &request.encode(version), &cx).await;
    let body = match reply {
        Ok(body) => body,
        Err(error) => return failed(coordinator_error(&error)),
    };

    let response = OffsetDeleteResponse::decode(body, version, &Limits::default());
    let mut response = response.unwrap_or_else(|_| failed(UNAVAILABLE));
    if response.error_code == 0 {
        response.topics.append(&mut denied);
    }
    response
}
