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
        let changes = resource.configs.into_iter().map(|config| AlterableConfig {
            name: config.name,
            config_operation: if config.value.is_some() { SET } else { DELETE },
            value: config.value,
        });
        Resource {
            kind: resource.resource_type,
            name: resource.resource_name,
            changes: changes.collect(),
            error: None,
        }
    });

    let responses = alter_all(resources.collect(), Verb::Replace, request.validate_only, &cx).await;
    AlterConfigsResponse { responses, ..Default::default() }
}

pub(crate) async fn alter_incrementally(
    request: IncrementalAlterConfigsRequest,
    cx: TaskContext,
) -> IncrementalAlterConfigsResponse {
    let resources = request.resources.into_iter().map(|resource| Resource {
        kind: resource.resource_type,
        name: resource.resource_name,
        changes: resource.configs,
        error: None,
    });
    let results = alter_all(resources.collect(), Verb::Alter, request.validate_only, &cx).await;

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

/// Sets the error of each resource that is a duplicate or cannot be altered.
fn mark_invalid(resources: &mut [Resource]) {
    let mut seen = hashbrown::HashSet::new();
    for resource in resources {
        let is_first = seen.insert((resource.kind, resource.name.clone()));
        resource.error = if is_first {
            check_resource(resource.kind, &resource.name).err()
        } else {
            Some((ErrorCode::InvalidRequest, "duplicate resource in the request".to_owned()))
        };
    }
}

/// Alters resources. With [`Verb::Replace`], the configs that the request omits get their defaults.
/// New defaults of the brokers are also applied to the topics that inherit them.
async fn alter_all(
    mut resources: Vec<Resource>,
    verb: Verb,
    dry_run: bool,
    cx: &TaskContext,
) -> Vec<AlterConfigsResourceResponse> {
    mark_invalid(&mut resources);

    // The settings coordinator changes a group or broker with one command, which is sent at once.
    // The configs of a topic are part of its stream, which must be looked up first.
    let mut topic_indexes = Vec::new();
    let mut streams = Vec::new();
    let mut commands = Vec::new();
    for (index, resource) in resources.iter_mut().enumerate() {
        if resource.error.is_some() {
            continue;
        }
        if resource.kind == TOPIC {
            topic_indexes.push(index);
            streams.push(StreamRef::Name(resource.name.bytes().clone()));
        } else {
            let changes = std::mem::take(&mut resource.changes);
            let name = resource.name.clone();
            let command = Command { verb, kind: resource.kind, name, changes, dry_run };
            commands.push((index, cx.call(command.into_request(Operation::Configure))));
        }
    }

    // Apply the changes to each topic's current settings, and send the result to the broker.
    let mut alterations = Vec::new();
    let mut statuses = cx.existing_streams(streams).await.into_iter();
    for index in topic_indexes {
        let resource = &mut resources[index];
        let changed = found(statuses.next())
            .and_then(|status| changed_retention(&status.retention, resource, verb, cx));
        let stream = StreamRef::Name(resource.name.bytes().clone());
        match check_flush(resource, cx).await.and(changed) {
            Ok(retention) => {
                alterations.push((index, cx.call(alter_request(stream, retention, dry_run))))
            }
            Err(error) => resource.error = Some(error),
        }
    }

    // All requests are in flight now. Collect their errors.
    for (index, reply) in commands {
        resources[index].error =
            decode_reply(reply.await, ErrorCode::ClusterAuthorizationFailed).err();
    }
    for (index, reply) in alterations {
        if let Err(error) = reply.await {
            let resource = &mut resources[index];
            let stream = StreamRef::Name(resource.name.bytes().clone());
            let text = error::message(&error).unwrap_or_else(|| error.to_string());
            resource.error = Some((error::config_code(&error, &stream), text));
        }
    }

    // New defaults are applied last, because that reads the settings of the topics altered above.
    apply_defaults_and_respond(resources, dry_run, cx).await
}

/// Returns the retention of a topic with the requested changes applied.
fn changed_retention(
    current: &Retention,
    resource: &Resource,
    verb: Verb,
    cx: &TaskContext,
) -> Result<Retention, ConfigError> {
    let mut config = TopicConfig::of(current);
    if verb == Verb::Replace {
        config.clear();
    }
    config.change(&resource.changes, cx.node()).map(|()| config.into_retention())
}

/// Applies the new defaults of each altered broker, and returns the result of each resource.
async fn apply_defaults_and_respond(
    resources: Vec<Resource>,
    dry_run: bool,
    cx: &TaskContext,
) -> Vec<AlterConfigsResourceResponse> {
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
        && page
            .partitions
            .iter()
            .any(|details| details.declaration.durability != Durability::Durable)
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
    let with_subjects = false;
    let mut streams = cx.all_streams(with_subjects).await.map_err(|error| {
        let text = format!("the defaults were stored, but not applied: {error}; retry later");
        (ErrorCode::KafkaStorageError, text)
    })?;
    streams.retain(|status| {
        status.retention.rules.as_ref().is_some_and(|rules| rules.inherits_defaults)
    });

    // Altering a topic with its own settings makes it take the new defaults.
    let dry_run = false;
    let alter =
        |status: StreamStatus| alter_request(StreamRef::Id(status.id), status.retention, dry_run);
    for reply in cx.calls.call_all(streams.into_iter().map(alter).collect()).await {
        // A topic can have been deleted since the listing.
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
