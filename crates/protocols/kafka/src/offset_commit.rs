//! OffsetCommit. Topics are identified by name or, from version 10, by ID (KIP-848).
//!
//! The group coordinator stores offsets by topic name, so that old and new clients see the same
//! offsets. The coordinator does not know which topics exist, so the handler looks them up first.
//! Otherwise a consumer that keeps committing for a deleted topic would leave offsets behind for
//! the next topic with that name.

use std::collections::BTreeMap;

use broker_api::StreamRef;
use bytes::Bytes;
use hashbrown::HashMap;
use kafka_codec::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_codec::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_codec::messages::{OffsetCommitRequest, OffsetCommitResponse};
use kafka_codec::{ApiKey, ErrorCode, Limits, Message, Text};
use model::reached_limits::exceeds;

use crate::fetch::stream_of;
use crate::group_requests::{UNAVAILABLE, call_group, coordinator_error};
use crate::internal::FoundTopics;
use crate::offset_fetch::LAST_BY_NAME;
use crate::task::TaskContext;

/// The maximum size of the rows of one commit, which bounds the work of storing them. Kafka limits
/// a commit in the same way, to one batch of `__consumer_offsets`.
const COMMIT_BYTES_MAX: usize = 2 << 20;
/// The approximate size of a row without its names and metadata.
const ROW_BYTES: usize = 64;

#[derive(Debug)]
struct OffsetCommit {
    request: OffsetCommitRequest,
    version: i16,
    topics: FoundTopics,
}

pub(crate) async fn handle(request: OffsetCommitRequest, cx: &TaskContext) -> OffsetCommitResponse {
    let mut commit =
        OffsetCommit { request, version: cx.version(), topics: FoundTopics::default() };
    let topics = commit.request.topics.iter().map(|topic| commit.stream(topic)).collect();
    commit.topics = FoundTopics::readable(topics, cx).await;

    let Some(known) = commit.known_partitions() else {
        return commit.respond(None, ErrorCode::InvalidCommitOffsetSize);
    };
    if known.topics.is_empty() && !commit.request.topics.is_empty() {
        // Every partition has its own error, so the coordinator has nothing to do.
        return commit.respond(None, UNAVAILABLE);
    }

    let version = cx.version().min(LAST_BY_NAME);
    let body = known.encode(version);
    match call_group(&known.group_id, ApiKey::OffsetCommit, version, &body, cx).await {
        Ok(body) => commit.respond(Some(body), UNAVAILABLE),
        Err(error) => commit.respond(None, coordinator_error(&error)),
    }
}

impl OffsetCommit {
    fn stream(&self, topic: &OffsetCommitRequestTopic) -> StreamRef {
        stream_of(&topic.name, topic.topic_id, self.version > LAST_BY_NAME)
    }

    /// Returns the request for the coordinator: the last entry of each partition that exists.
    /// Returns `None` if their rows would exceed [`COMMIT_BYTES_MAX`].
    fn known_partitions(&mut self) -> Option<OffsetCommitRequest> {
        // The topics are taken out so that only the other fields are cloned.
        let requested = std::mem::take(&mut self.request.topics);
        let mut forwarded = self.request.clone();
        self.request.topics = requested;

        let mut topics: BTreeMap<&Text, BTreeMap<i32, &OffsetCommitRequestPartition>> =
            BTreeMap::new();
        let mut bytes = 0;
        for topic in &self.request.topics {
            let Ok(found) = self.topics.get(&self.stream(topic)) else { continue };
            let row_bytes = |partition: &OffsetCommitRequestPartition| {
                let metadata = partition.committed_metadata.as_ref().map_or(0, Text::len);
                ROW_BYTES + forwarded.group_id.len() + found.name.len() + metadata
            };
            let partitions = topics.entry(&found.name).or_default();
            for partition in
                topic.partitions.iter().filter(|entry| found.has_partition(entry.partition_index))
            {
                bytes += row_bytes(partition);
                if let Some(replaced) = partitions.insert(partition.partition_index, partition) {
                    bytes -= row_bytes(replaced);
                }
                if exceeds("bytes per offset commit", bytes, COMMIT_BYTES_MAX) {
                    return None;
                }
            }
        }

        let topics = topics.into_iter().filter(|(_, partitions)| !partitions.is_empty());
        forwarded.topics.extend(topics.map(|(name, partitions)| OffsetCommitRequestTopic {
            name: name.clone(),
            partitions: partitions.into_values().cloned().collect(),
            ..Default::default()
        }));
        Some(forwarded)
    }

    /// Combines the errors of the lookup with `body`, which is the coordinator's response. An
    /// existing partition that is missing from `body` gets the code `fallback`.
    fn respond(&self, body: Option<Bytes>, fallback: ErrorCode) -> OffsetCommitResponse {
        let version = self.version.min(LAST_BY_NAME);
        let response = body
            .and_then(|body| OffsetCommitResponse::decode(body, version, &Limits::default()).ok());
        let mut codes: HashMap<Text, HashMap<i32, i16>> = HashMap::new();
        for topic in response.into_iter().flat_map(|response| response.topics) {
            let partitions =
                topic.partitions.iter().map(|entry| (entry.partition_index, entry.error_code));
            codes.entry(topic.name).or_default().extend(partitions);
        }

        let topics = self.request.topics.iter().map(|topic| {
            let found = self.topics.get(&self.stream(topic));
            let topic_codes = found.ok().and_then(|found| codes.get(&found.name));
            let code = |partition: i32| match found {
                Ok(found) if found.has_partition(partition) => {
                    let answered = topic_codes.and_then(|codes| codes.get(&partition));
                    answered.copied().unwrap_or(fallback.number())
                }
                Ok(_) => ErrorCode::UnknownTopicOrPartition.number(),
                Err(code) => code.number(),
            };
            let partitions =
                topic.partitions.iter().map(|partition| OffsetCommitResponsePartition {
                    partition_index: partition.partition_index,
                    error_code: code(partition.partition_index),
                });
            OffsetCommitResponseTopic {
                name: topic.name.clone(),
                topic_id: topic.topic_id,
                partitions: partitions.collect(),
            }
        });
        OffsetCommitResponse { topics: topics.collect(), ..Default::default() }
    }
}
