//! AlterConfigs and IncrementalAlterConfigs for topics, groups and the defaults of the brokers.
//!
//! The handler first looks up all topics, because a change is applied on top of the current
//! settings. It then alters each topic. After a change of the brokers' defaults, it alters every
//! topic that inherits them.

use broker_api::{
    Alter, Call, Durability, InspectStreams, Operation, RequestError, Retention, StreamDetail,
    StreamRef, StreamSelector, StreamStatus,
};
use kafka_codec::messages::alter_configs_response::AlterConfigsResourceResponse;
use kafka_codec::messages::incremental_alter_configs_request::AlterableConfig;
use kafka_codec::messages::incremental_alter_configs_response::AlterConfigsResourceResponse as Amended;
use kafka_codec::messages::{
    AlterConfigsRequest, AlterConfigsResponse, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
};
use kafka_codec::{ErrorCode, Text};

use crate::describe_configs::found;
use crate::error;
use crate::metadata::is_topic_name;
use crate::settings::command::{Command, ConfigError, DELETE, SET, Verb, decode_reply};
use crate::settings::keys::UNLIMITED;
use crate::settings::{BROKER, GROUP, TOPIC};
use crate::task::TaskContext;
use crate::topic_config::TopicConfig;

/// A resource to alter, with its changes.
#[derive(Debug)]
struct Resource {
    kind: i8,
    name: Text,
    changes: Vec<AlterableConfig>,
    /// The error to report for this resource.
    error: Option<ConfigError>,
}

pub(crate) async fn alter(request: AlterConfigsRequest, cx: TaskContext) -> AlterConfigsResponse {
    let resources = request.resources.into_iter().map(|resource| {
        let changes = resource.configs.into_iter().map(|one| AlterableConfig {
            name: one.name,
            config_operation: if one.value.is_some() { SET } else { DELETE },
            value: one.value,
        });
        (resource.resource_type, resource.resource_name, changes.collect())
    });
    let responses = alter_all(resources.collect(), true, request.validate_only, &cx).await;
    AlterConfigsResponse { responses, ..Default::default() }
}

pub(crate) async fn alter_incrementally(
    request: IncrementalAlterConfigsRequest,
    cx: TaskContext,
) -> IncrementalAlterConfigsResponse {
    let resources = request.resources.into_iter();
    let resources = resources
        .map(|resource| (resource.resource_type, resource.resource_name, resource.configs));
    let results = alter_all(resources.collect(), false, request.validate_only, &cx).await;
    let responses = results.into_iter().map(|result| Amended {
        error_code: result.error_code,
        error_message: result.error_message,
        resource_type: result.resource_type,
        resource_name: result.resource_name,
    });
    IncrementalAlterConfigsResponse { responses: responses.collect(), ..Default::default() }
}

/// Checks that a resource can have its configs altered.
fn check_resource(kind: i8, name: &Text) -> Result<(), ConfigError> {
    let invalid = |text: &str| Err((ErrorCode::InvalidRequest, text.to_owned()));
    match kind {
        TOPIC if is_topic_name(name.as_bytes()) => Ok(()),
        TOPIC => Err((ErrorCode::InvalidTopicException, "invalid topic name".to_owned())),
        BROKER if name.is_empty() => Ok(()),
        BROKER => invalid("all brokers have the same configs; alter them with --entity-default"),
        GROUP if name.is_empty() => invalid("the group ID must not be empty"),
        GROUP => Ok(()),
        _ => invalid("only the configs of topics, groups and brokers can be altered"),
    }
}

/// Alters resources. With `replace_all`, the configs that the request omits get their defaults.
async fn alter_all(
    named: Vec<(i8, Text, Vec<AlterableConfig>)>,
    replace_all: bool,
    dry_run: bool,
    cx: &TaskContext,
) -> Vec<AlterConfigsResourceResponse> {
    let mut resources = Vec::new();
    let mut lookup_indexes = Vec::new();
    let mut streams = Vec::new();
    let mut seen = hashbrown::HashSet::new();
    let mut commands = Vec::new();
    for (kind, name, mut changes) in named {
        let mut error = check_resource(kind, &name).err();
        if !seen.insert((kind, name.clone())) {
            let text = "duplicate resource in the request".to_owned();
            error = Some((ErrorCode::InvalidRequest, text));
        }
        if error.is_none() && kind == TOPIC {
            lookup_indexes.push(resources.len());
            streams.push(StreamRef::Name(name.bytes().clone()));
        } else if error.is_none() {
            let verb = if replace_all { Verb::Replace } else { Verb::Alter };
            let changes = std::mem::take(&mut changes);
            let command = Command { verb, kind, name: name.clone(), changes, dry_run };
            commands.push((resources.len(), cx.call(command.into_request(Operation::Configure))));
        }
        resources.push(Resource { kind, name, changes, error });
    }

    let mut alterations = Vec::new();
    let mut streams = cx.streams(streams, false).await.into_iter();
    for at in lookup_indexes {
        let resource = &mut resources[at];
        let changed = found(streams.next()).and_then(|status| {
            let mut config = TopicConfig::of(&status.retention);
            if replace_all {
                config.clear();
            }
            config.change(&resource.changes, cx.node()).map(|()| config.into_retention())
        });
        let stream = StreamRef::Name(resource.name.bytes().clone());
        match check_flush(resource, cx).await.and(changed) {
            Ok(retention) => {
                alterations.push((at, cx.call(alter_request(stream, retention, dry_run))))
            }
            Err(error) => resource.error = Some(error),
        }
    }

    for (at, reply) in commands {
        resources[at].error =
            decode_reply(reply.await, ErrorCode::ClusterAuthorizationFailed).err();
    }
    for (at, reply) in alterations {
        if let Err(error) = reply.await {
            let resource = &mut resources[at];
            let stream = StreamRef::Name(resource.name.bytes().clone());
            let text = error::message(&error).unwrap_or_else(|| error.to_string());
            resource.error = Some((error::config_code(&error, &stream), text));
        }
    }
    // The topics of this request come first, because the listing reads their settings.
    let mut results = Vec::with_capacity(resources.len());
    for Resource { kind, name, mut error, .. } in resources {
        if kind == BROKER && error.is_none() && !dry_run {
            error = apply_defaults(cx).await.err();
        }
        let (error_code, error_message) =
            error.map_or((0, None), |(code, text)| (code.into(), Some(text.into())));
        results.push(AlterConfigsResourceResponse {
            error_code,
            error_message,
            resource_type: kind,
            resource_name: name,
        });
    }
    results
}

/// Refuses a limit on unsynced records for a stream that acknowledges records before their sync.
async fn check_flush(topic: &Resource, cx: &TaskContext) -> Result<(), ConfigError> {
    let limits_flush = |change: &AlterableConfig| {
        change.config_operation == SET
            && change.name.starts_with("flush.")
            && change.value.as_deref() != Some(UNLIMITED)
    };
    if !topic.changes.iter().any(limits_flush) {
        return Ok(());
    }
    let selector = StreamSelector::One(StreamRef::Name(topic.name.bytes().clone()), 0);
    let inspect = Call::inspect_streams(InspectStreams { selector, detail: StreamDetail::Bounds });
    if let Ok(page) = cx.call(inspect).await
        && page.partitions.iter().any(|one| one.declaration.durability != Durability::Durable)
    {
        let text = "flush.messages and flush.ms cannot take effect, because the stream's durability \
             is async or memory; use a durable stream, which syncs every write";
        return Err((ErrorCode::InvalidConfig, text.to_owned()));
    }
    Ok(())
}

fn alter_request(stream: StreamRef, retention: Retention, dry_run: bool) -> Call<StreamStatus> {
    Call::alter_stream(Alter { stream, retention, filters: None, options: None, dry_run })
}

/// Gives the brokers' new defaults to the topics that inherit them.
async fn apply_defaults(cx: &TaskContext) -> Result<(), ConfigError> {
    let mut streams = cx.all_streams(false).await.map_err(|error| {
        let text = format!("the defaults were stored, but not applied: {error}; retry later");
        (ErrorCode::KafkaStorageError, text)
    })?;
    streams.retain(|status| {
        status.retention.rules.as_ref().is_some_and(|rules| rules.inherits_defaults)
    });
    let alter =
        |status: StreamStatus| alter_request(StreamRef::Id(status.id), status.retention, false);
    for reply in cx.calls.call_all(streams.into_iter().map(alter).collect()).await {
        if let Err(error) = reply
            && error != RequestError::NotFound
        {
            let text =
                format!("the defaults were stored, but a topic keeps the earlier ones: {error}");
            return Err((ErrorCode::InvalidConfig, text));
        }
    }
    Ok(())
}
