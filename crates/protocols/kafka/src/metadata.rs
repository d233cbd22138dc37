//! Metadata.

use broker_api::{Close, RequestError, StreamRef, StreamStatus};
use bytes::Bytes;
use hashbrown::HashSet;
use kafka_codec::messages::metadata_request::MetadataRequestTopic;
use kafka_codec::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_codec::messages::{MetadataRequest, MetadataResponse};
use kafka_codec::{ErrorCode, Text, Uuid};

use crate::handler::RequestStatus;
use crate::placement::Placement;
use crate::task::{MissingTopics, TaskContext};
use crate::{cluster, error};

/// The authorized operations reported for a topic, as a bit set by operation code. The value is
/// fixed and does not reflect the user's grants.
const TOPIC_OPERATIONS: i32 = 1 << 3 // read
    | 1 << 4 // write
    | 1 << 5 // create
    | 1 << 6 // delete
    | 1 << 8 // describe
    | 1 << 10 // describe configs
    | 1 << 11; // alter configs

/// The leader epoch that is reported for stored records. Readers never see a record that a later
/// leader lacks, so clients have no truncation to detect.
pub(crate) const LEADER_EPOCH: i32 = 0;

/// The maximum length of a topic name.
const NAME_BYTES_MAX: usize = 249;

pub(crate) async fn handle(request: MetadataRequest, cx: TaskContext) -> RequestStatus {
    // Versions up to 3 lack this field, so only the node's configuration decides.
    let allowed = cx.version() < 4 || request.allow_auto_topic_creation;
    let may_create = allowed && cx.node().auto_create_streams;
    let missing = if may_create { MissingTopics::Create } else { MissingTopics::Report };
    let mut invalid = Vec::new();
    let requested = match request.topics {
        None => None,
        // Version 0 has no null list. An empty list requests all topics.
        Some(topics) if topics.is_empty() && cx.version() == 0 => None,
        Some(topics) => Some(requested_streams(topics, &mut invalid)),
    };
    let lists_all = requested.is_none();
    let streams = match describe(requested, missing, &cx).await {
        Ok(streams) => streams,
        Err(close) => return RequestStatus::Close(close),
    };

    let client_id = cx.header.client_id.as_ref().map_or("", Text::as_str);
    let placement = Placement::of(&cx.peer).for_client(client_id, cx.peer.remote.ip());
    // When listing all topics, omit the streams whose names Kafka clients cannot use, such as those
    // of some stream queues.
    let mut topics: Vec<_> = streams
        .iter()
        .filter(|stream| !lists_all || is_topic_name(&stream.name))
        .map(|stream| topic(stream, &placement, request.include_topic_authorized_operations))
        .collect();
    topics.append(&mut invalid);

    let brokers = placement.brokers.iter().map(|broker| MetadataResponseBroker {
        node_id: broker.id,
        host: broker.host.as_str().into(),
        port: broker.port,
        rack: broker.rack.as_deref().map(Text::from),
    });
    RequestStatus::respond(MetadataResponse {
        brokers: brokers.collect(),
        cluster_id: Some(Text::from(cx.node().cluster_id.as_str())),
        controller_id: placement.controller(),
        topics,
        cluster_authorized_operations: cluster::operations(
            request.include_cluster_authorized_operations,
        ),
        ..Default::default()
    })
}

/// Describes the requested topics, or all with `None`. A response cannot say that the list of all
/// topics is unavailable, so the connection closes instead, which makes the client ask again.
pub(crate) async fn describe(
    requested: Option<Vec<StreamRef>>,
    missing: MissingTopics,
    cx: &TaskContext,
) -> Result<Vec<StreamStatus>, Close> {
    let close =
        |error: RequestError| Close::Rejected(format!("failed to list the topics: {error}"));
    match requested {
        Some(streams) => Ok(cx.streams(streams, missing).await),
        None => cx.all_streams(true).await.map_err(close),
    }
}

/// Returns the streams to look up, without duplicates. Errors for invalid names are added to
/// `invalid`.
fn requested_streams(
    topics: Vec<MetadataRequestTopic>,
    invalid: &mut Vec<MetadataResponseTopic>,
) -> Vec<StreamRef> {
    let mut seen = HashSet::new();
    let mut refs = Vec::with_capacity(topics.len());
    for topic in topics {
        // An ID takes precedence, because the Java client sends an empty name beside it.
        let name = if topic.topic_id == Uuid::ZERO { topic.name } else { None };
        let stream = match &name {
            Some(name) => StreamRef::Name(name.bytes().clone()),
            None => StreamRef::Id(topic.topic_id.0),
        };
        let is_duplicate = !seen.insert(stream.clone());
        if is_duplicate {
            continue;
        }

        if name.as_ref().is_some_and(|name| !is_topic_name(name.as_bytes())) {
            let error_code = ErrorCode::InvalidTopicException.into();
            invalid.push(MetadataResponseTopic { error_code, name, ..Default::default() });
        } else {
            refs.push(stream);
        }
    }
    refs
}

/// Describes a topic. If it has an error, it has only the name or the ID that the client has sent.
fn topic(
    stream: &StreamStatus,
    placement: &Placement,
    with_operations: bool,
) -> MetadataResponseTopic {
    let requested_name = match &stream.requested {
        StreamRef::Name(name) => Some(text(name)),
        StreamRef::Id(_) => None,
    };
    let requested_id = match stream.requested {
        StreamRef::Name(_) => Uuid::ZERO,
        StreamRef::Id(id) => Uuid(id),
    };
    let mut topic = MetadataResponseTopic {
        name: requested_name,
        topic_id: requested_id,
        topic_authorized_operations: topic_operations(with_operations),
        ..Default::default()
    };

    match &stream.error {
        Some(RequestError::ShardUnavailable) => {
            topic.error_code = ErrorCode::LeaderNotAvailable.into()
        }
        Some(error) => topic.error_code = error::code(error, &stream.requested).into(),
        None => {
            topic.name = Some(text(&stream.name));
            topic.topic_id = Uuid(stream.id);
            topic.is_internal = stream.internal;
            topic.partitions = (0..stream.partitions)
                .map(|index| {
                    let assignment = placement.assignment_in_zone(stream, index);
                    MetadataResponsePartition {
                        error_code: assignment.error().into(),
                        partition_index: i32::try_from(index).unwrap_or(i32::MAX),
                        leader_id: assignment.leader,
                        leader_epoch: assignment.epoch,
                        replica_nodes: assignment.replicas,
                        isr_nodes: assignment.in_sync,
                        offline_replicas: assignment.offline,
                    }
                })
                .collect();
        }
    }
    topic
}

/// Returns the authorized operations of a topic, or `i32::MIN` if they were not requested.
pub(crate) fn topic_operations(requested: bool) -> i32 {
    if requested { TOPIC_OPERATIONS } else { i32::MIN }
}

/// Returns `true` if the name matches `[a-zA-Z0-9._-]{1,249}` and is neither `.` nor `..`.
pub(crate) fn is_topic_name(name: &[u8]) -> bool {
    let alphabet = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.iter().all(alphabet)
        && !matches!(name, b"." | b"..")
}

/// Converts a stream name to a Kafka string, replacing invalid UTF-8.
pub(crate) fn text(name: &Bytes) -> Text {
    Text::try_from(name.clone())
        .unwrap_or_else(|_| Text::from(String::from_utf8_lossy(name).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_names_follow_kafka_rules() {
        for good in ["a", "A.b_c-9", "__consumer_offsets", "...", &"x".repeat(249)] {
            assert!(is_topic_name(good.as_bytes()), "{good}");
        }
        for bad in ["", ".", "..", "a b", "a/b", "ä", &"x".repeat(250)] {
            assert!(!is_topic_name(bad.as_bytes()), "{bad}");
        }
    }
}
