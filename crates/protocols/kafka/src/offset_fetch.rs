//! OffsetFetch version 10, which identifies topics by ID (KIP-848).
//!
//! The group coordinator stores offsets by topic name, so that old and new clients see the same
//! offsets. The handler translates IDs to names, sends a version 9 request to the coordinator and
//! translates the result back.

use broker_api::{Call, RequestError, StreamRef, StreamStatus};
use bytes::Bytes;
use hashbrown::HashMap;
use kafka_codec::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use kafka_codec::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartitions, OffsetFetchResponseTopics,
};
use kafka_codec::messages::{OffsetFetchRequest, OffsetFetchResponse};
use kafka_codec::{ApiKey, ErrorCode, Limits, Message, Text, Uuid};

use crate::group_requests::{UNAVAILABLE, call_group, coordinator_error};
use crate::internal::{by_name, look_up};
use crate::metadata::text;
use crate::resume_offsets;
use crate::task::TaskContext;

/// The last version that identifies topics by name.
pub(crate) const LAST_BY_NAME: i16 = 9;

type TopicNames = HashMap<Uuid, Text>;

/// Executes topic lookups, and returns the names by topic ID, or `None` if it is unknown whether a
/// topic exists.
async fn find_names(lookups: Vec<Call<Vec<StreamStatus>>>, cx: &TaskContext) -> Option<TopicNames> {
    let mut names = TopicNames::new();
    for reply in cx.calls.call_all(lookups).await {
        let streams = reply.ok()?;
        if streams.iter().any(|stream| stream.error == Some(RequestError::ShardUnavailable)) {
            return None;
        }
        let known = streams.iter().filter(|stream| stream.error.is_none());
        names.extend(known.map(|stream| (Uuid(stream.id), text(&stream.name))));
    }
    Some(names)
}

pub(crate) async fn fetch(request: OffsetFetchRequest, cx: &TaskContext) -> OffsetFetchResponse {
    let groups = fetch_groups(&request, cx).await.unwrap_or_else(|| {
        let failure = || Err(RequestError::ShardUnavailable);
        request.groups.iter().map(|group| group_result(&group.group_id, failure())).collect()
    });
    OffsetFetchResponse { groups, ..Default::default() }
}

/// Returns the result of each group, or `None` if a lookup of topics has failed.
async fn fetch_groups(
    request: &OffsetFetchRequest,
    cx: &TaskContext,
) -> Option<Vec<OffsetFetchResponseGroup>> {
    // The coordinator knows topics only by name, so it is asked in the last version with names.
    let topics = request.groups.iter().filter_map(|group| group.topics.as_ref()).flatten();
    let lookups = look_up(topics.map(|topic| StreamRef::Id(topic.topic_id.0)));
    let mut names = find_names(lookups, cx).await?;

    let mut pending = Vec::new();
    for group in &request.groups {
        let named_request = OffsetFetchRequest {
            groups: vec![with_topic_names(group, &names)],
            require_stable: request.require_stable,
            ..Default::default()
        };
        let id = &group.group_id;
        let body = named_request.encode(LAST_BY_NAME);
        pending.push((id, call_group(id, ApiKey::OffsetFetch, LAST_BY_NAME, &body, cx)));
    }

    let mut groups = Vec::new();
    for (id, reply) in pending {
        groups.push(group_result(id, reply.await));
    }
    resume_offsets::adjust_groups(&mut groups, cx).await;

    // A group that has requested all its offsets needs the IDs of their topics.
    let unfiltered =
        request.groups.iter().zip(&groups).filter(|(requested, _)| requested.topics.is_none());
    let lookups =
        look_up(unfiltered.flat_map(|(_, group)| &group.topics).map(|topic| by_name(&topic.name)));
    names.extend(find_names(lookups, cx).await?);

    restore_topic_ids(request, &mut groups, &names);
    Some(groups)
}

/// Returns a group's request with topic names, by which the coordinator knows topics. It leaves out
/// the unknown IDs.
fn with_topic_names(
    group: &OffsetFetchRequestGroup,
    names: &TopicNames,
) -> OffsetFetchRequestGroup {
    let mut named_group = group.clone();
    if let Some(topics) = &mut named_group.topics {
        topics.retain(|topic| names.contains_key(&topic.topic_id));
        for topic in topics {
            topic.name = names.get(&topic.topic_id).cloned().unwrap_or_default();
        }
    }
    named_group
}

/// Converts the topic names in the result of each group back to IDs.
fn restore_topic_ids(
    request: &OffsetFetchRequest,
    groups: &mut [OffsetFetchResponseGroup],
    names: &TopicNames,
) {
    let ids: HashMap<&Text, Uuid> = names.iter().map(|(id, name)| (name, *id)).collect();
    for (requested, group) in request.groups.iter().zip(groups) {
        let mut fetched = std::mem::take(&mut group.topics).into_iter();
        group.topics = match &requested.topics {
            _ if group.error_code != 0 => Vec::new(),
            None => fetched.filter_map(|topic| with_id(topic, &ids)).collect(),
            Some(topics) => {
                topics.iter().map(|topic| topic_result(names, topic, &mut fetched)).collect()
            }
        };
    }
}

/// Returns the coordinator's result for a group, with topic names.
fn group_result(id: &Text, reply: Result<Bytes, RequestError>) -> OffsetFetchResponseGroup {
    let error_code = reply.as_ref().err().map_or(UNAVAILABLE, coordinator_error).into();
    if let Ok(body) = reply
        && let Ok(mut response) =
            OffsetFetchResponse::decode(body, LAST_BY_NAME, &Limits::default())
        && let Some(group) = response.groups.pop()
    {
        return group;
    }
    OffsetFetchResponseGroup { group_id: id.clone(), error_code, ..Default::default() }
}

/// Returns the result of a topic. `fetched` has those of the known topics, in the order of the request.
fn topic_result(
    names: &TopicNames,
    requested: &OffsetFetchRequestTopics,
    fetched: &mut impl Iterator<Item = OffsetFetchResponseTopics>,
) -> OffsetFetchResponseTopics {
    let name = names.get(&requested.topic_id);
    let found = name.and_then(|name| fetched.find(|topic| topic.name == **name));
    let partitions = match found {
        Some(found) => found.partitions,
        None => {
            let code = if name.is_some() { UNAVAILABLE } else { ErrorCode::UnknownTopicId };
            let unknown = |index: &i32| OffsetFetchResponsePartitions {
                partition_index: *index,
                committed_offset: -1,
                metadata: Some(Text::default()),
                error_code: code.into(),
                ..Default::default()
            };
            requested.partition_indexes.iter().map(unknown).collect()
        }
    };
    OffsetFetchResponseTopics { name: Text::default(), topic_id: requested.topic_id, partitions }
}

/// Sets the topic's ID. Returns `None` if the topic no longer exists.
fn with_id(
    mut topic: OffsetFetchResponseTopics,
    ids: &HashMap<&Text, Uuid>,
) -> Option<OffsetFetchResponseTopics> {
    topic.topic_id = *ids.get(&topic.name)?;
    Some(topic)
}
