//! CreateTopics and DeleteTopics.
//!
//! Every replica has every topic. A higher replication factor is rejected, because the client would
//! otherwise rely on copies that do not exist.

use std::collections::BTreeMap;

use broker_api::{
    Action, ApiCall, Call, Durability, Node, ReadRequest, RequestError, StreamDeclaration,
    StreamRef, StreamRequest, StreamStatus,
};
use bytes::Bytes;
use kafka_codec::messages::create_topics_request::CreatableTopic;
use kafka_codec::messages::create_topics_response::CreatableTopicResult;
use kafka_codec::messages::delete_topics_response::DeletableTopicResult;
use kafka_codec::messages::incremental_alter_configs_request::AlterableConfig;
use kafka_codec::messages::{
    CreateTopicsRequest, CreateTopicsResponse, DeleteTopicsRequest, DeleteTopicsResponse,
};
use kafka_codec::{ErrorCode, Text, Uuid};

use crate::metadata::{is_topic_name, text};
use crate::placement::is_node;
use crate::settings::command::SET;
use crate::task::TaskContext;
use crate::topic_config::TopicConfig;
use crate::{error, topic_config};

/// The highest value of `limits.max_partitions`, which the broker checks.
const PARTITIONS_MAX: i32 = model::limits::PARTITIONS_MAX.cast_signed();

type TopicError = (ErrorCode, String);

pub(crate) async fn create(request: CreateTopicsRequest, cx: TaskContext) -> CreateTopicsResponse {
    let mut occurrences: BTreeMap<Text, u32> = BTreeMap::new();
    for topic in &request.topics {
        *occurrences.entry(topic.name.clone()).or_default() += 1;
    }

    let mut topics = Vec::new();
    let mut pending = Vec::new();
    for topic in request.topics {
        let mut result = CreatableTopicResult { name: topic.name.clone(), ..Default::default() };
        let checked = if occurrences.get(&topic.name).is_some_and(|count| *count > 1) {
            Err((ErrorCode::InvalidRequest, "duplicate topic in the request".to_owned()))
        } else {
            declaration(&topic, request.validate_only, &cx)
        };
        match checked {
            Ok(declaration) => {
                let reply = cx.call(Call::declare_stream(declaration));
                pending.push((topics.len(), reply));
            }
            Err((code, text)) => {
                result.error_code = code.into();
                result.error_message = Some(text.into());
            }
        }
        topics.push(result);
    }

    for (index, reply) in pending {
        let result = &mut topics[index];
        match reply.await {
            Ok(status) => {
                result.topic_id = Uuid(status.id);
                result.num_partitions = i32::try_from(status.partitions).unwrap_or(i32::MAX);
                result.replication_factor = replication_factor(cx.node());
                result.configs = Some(topic_config::created_topic_configs(&status, cx.node()));
            }
            Err(error) => {
                let stream = StreamRef::Name(result.name.bytes().clone());
                result.error_code = error::declare_code(&error, &stream).into();
                let name = String::from_utf8_lossy(result.name.as_bytes());
                let explain = |reason| format!("failed to create topic {name}: {reason}");
                result.error_message = error::message(&error).map(explain).map(Text::from);
            }
        }
    }
    CreateTopicsResponse { topics, ..Default::default() }
}

/// Validates a new topic, and converts it to the declaration of a stream.
fn declaration(
    topic: &CreatableTopic,
    dry_run: bool,
    cx: &TaskContext,
) -> Result<StreamDeclaration, TopicError> {
    let reject = |code, text: &str| Err((code, text.to_owned()));
    if !is_topic_name(topic.name.as_bytes()) {
        return reject(
            ErrorCode::InvalidTopicException,
            "invalid topic name: use 1 to 249 of the characters a-z, A-Z, 0-9, '.', '_' \
                 and '-'",
        );
    }

    let partitions = partitions(topic, cx.node())?;
    let replicas = replication_factor(cx.node());
    if topic.replication_factor != -1 && !(1..=replicas).contains(&topic.replication_factor) {
        let text = match replicas {
            1 => "the server keeps one copy, so the replication factor must be 1".to_owned(),
            _ => format!("the replication factor must be from 1 to the {replicas} replicas"),
        };
        return Err((ErrorCode::InvalidReplicationFactor, text + ", or -1 for the default"));
    }

    let values = topic.configs.iter().filter(|config| config.value.is_some());
    let changes = values.map(|config| AlterableConfig {
        name: config.name.clone(),
        config_operation: SET,
        value: config.value.clone(),
    });
    let mut config = TopicConfig::inherited();
    config.change(&changes.collect::<Vec<_>>(), cx.node())?;

    Ok(StreamDeclaration {
        name: topic.name.bytes().clone(),
        filters: Vec::new(),
        partitions,
        retention: config.into_retention(),
        durability: Durability::default(),
        options: broker_api::StreamOptions::default(),
        dry_run,
    })
}

/// Returns the replication factor of every topic.
fn replication_factor(node: &Node) -> i16 {
    i16::try_from(node.replica_count()).unwrap_or(i16::MAX)
}

/// Returns the requested number of partitions, or 0 for the node's default.
fn partitions(topic: &CreatableTopic, node: &Node) -> Result<u32, TopicError> {
    let reject = |code, text: &str| Err((code, text.to_owned()));
    if topic.assignments.is_empty() {
        return match topic.num_partitions {
            -1 => Ok(0),
            1..=PARTITIONS_MAX => Ok(u32::try_from(topic.num_partitions).unwrap_or_default()),
            _ => reject(
                ErrorCode::InvalidPartitions,
                "the number of partitions must be from 1 to limits.max_partitions, or -1",
            ),
        };
    }

    if topic.num_partitions != -1 || topic.replication_factor != -1 {
        let text = "with a manual assignment, the number of partitions and the replication factor \
             must be -1";
        return reject(ErrorCode::InvalidRequest, text);
    }

    let mut indexes: Vec<i32> =
        topic.assignments.iter().map(|assignment| assignment.partition_index).collect();
    indexes.sort_unstable();
    let is_consecutive = indexes.iter().copied().eq((0..PARTITIONS_MAX).take(indexes.len()));
    if !is_consecutive {
        let text = "a manual assignment must number partitions consecutively from 0";
        return reject(ErrorCode::InvalidReplicaAssignment, text);
    }

    let is_valid = |ids: &[i32]| {
        (1..=node.replica_count()).contains(&ids.len()) && ids.iter().all(|id| is_node(node, *id))
    };
    if !topic.assignments.iter().all(|assignment| is_valid(&assignment.broker_ids)) {
        let text =
            "a manual assignment must name existing nodes, and no more than there are replicas";
        return reject(ErrorCode::InvalidReplicaAssignment, text);
    }
    Ok(u32::try_from(indexes.len()).unwrap_or_default())
}

pub(crate) async fn delete(request: DeleteTopicsRequest, cx: TaskContext) -> DeleteTopicsResponse {
    // Old versions have a list of names. In newer ones, each topic has a name or an ID.
    let mut requested: Vec<StreamRef> =
        request.topic_names.into_iter().map(|name| StreamRef::Name(name.into_bytes())).collect();
    let mut invalid = Vec::new();
    for topic in request.topics {
        match (topic.name, topic.topic_id == Uuid::ZERO) {
            (Some(name), true) => requested.push(StreamRef::Name(name.into_bytes())),
            (None, false) => requested.push(StreamRef::Id(topic.topic_id.0)),
            (name, _) => invalid.push(DeletableTopicResult {
                name,
                topic_id: topic.topic_id,
                error_code: ErrorCode::InvalidRequest.into(),
                error_message: Some("specify either the name or the ID of a topic".into()),
            }),
        }
    }

    // The response contains both the names and the IDs of the topics.
    let streams = cx.existing_streams(requested.clone()).await;
    let mut responses = Vec::new();
    let mut pending = Vec::new();
    for (index, requested) in requested.iter().enumerate() {
        let mut response = match requested {
            StreamRef::Name(name) => named(name),
            StreamRef::Id(id) => {
                DeletableTopicResult { name: None, topic_id: Uuid(*id), ..Default::default() }
            }
        };
        match streams.get(index) {
            None => response.error_code = error::unknown_topic(requested).into(),
            Some(StreamStatus { error: Some(error), .. }) => {
                if *error == RequestError::PermissionDenied {
                    // No deletion reaches the broker, so this reports the attempt to its audit log.
                    let attempt = ApiCall::Attempt(Action::Delete, requested.clone());
                    let _denied = cx.call(ReadRequest::ApiCall(attempt)).await;
                }
                response.error_code = error::code(error, requested).into();
            }
            Some(status) => {
                response.name = Some(text(&status.name));
                response.topic_id = Uuid(status.id);
                let stream = StreamRef::Id(status.id);
                pending.push((index, cx.call(StreamRequest::Delete(stream))));
            }
        }
        responses.push(response);
    }

    for (index, reply) in pending {
        if let Err(error) = reply.await {
            responses[index].error_code = error::code(&error, &requested[index]).into();
        }
    }
    responses.append(&mut invalid);
    DeleteTopicsResponse { responses, ..Default::default() }
}

fn named(name: &Bytes) -> DeletableTopicResult {
    DeletableTopicResult { name: Some(text(name)), ..Default::default() }
}
