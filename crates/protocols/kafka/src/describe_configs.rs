//! DescribeConfigs and ListConfigResources for topics, groups and the brokers.

use broker_api::{Node, Operation, StreamRef, StreamStatus};
use kafka_codec::messages::describe_configs_request::DescribeConfigsResource;
use kafka_codec::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult,
};
use kafka_codec::messages::list_config_resources_response::ConfigResource;
use kafka_codec::messages::{
    DescribeConfigsRequest, DescribeConfigsResponse, ListConfigResourcesRequest,
    ListConfigResourcesResponse,
};
use kafka_codec::{ErrorCode, Text};

use crate::error;
use crate::metadata::{is_topic_name, text};
use crate::placement::{Placement, is_node};
use crate::settings::command::{Command, ConfigError, Verb, config_error, decode_reply};
use crate::settings::{BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP, TOPIC};
use crate::task::TaskContext;
use crate::topic_config::{TopicConfig, fixed_entry};

type Configs = Result<Vec<DescribeConfigsResourceResult>, ConfigError>;

pub(crate) async fn describe(
    request: DescribeConfigsRequest,
    cx: TaskContext,
) -> DescribeConfigsResponse {
    let mut results = vec![DescribeConfigsResult::default(); request.resources.len()];

    // Topics are looked up in the broker, and groups and brokers in the settings coordinator. Their
    // results are filled in after this loop.
    let mut topic_indexes = Vec::new();
    let mut streams = Vec::new();
    let mut commands = Vec::new();
    let mut seen = hashbrown::HashSet::new();
    for (index, resource) in request.resources.iter().enumerate() {
        let DescribeConfigsResource { resource_type: kind, resource_name: name, .. } =
            resource.clone();
        let invalid = |text: &str| Err((ErrorCode::InvalidRequest, text.to_owned()));
        let is_broker = name.parse().is_ok_and(|id| is_node(cx.node(), id));
        let is_duplicate = !seen.insert((kind, name.clone()));

        let configs = match kind {
            // Duplicates would let a small request produce a very large response.
            _ if is_duplicate => invalid("duplicate resource in the request"),
            TOPIC if is_topic_name(name.as_bytes()) => {
                topic_indexes.push(index);
                streams.push(StreamRef::Name(name.into_bytes()));
                continue;
            }
            TOPIC => Err((ErrorCode::InvalidTopicException, "invalid topic name".to_owned())),
            // The log level is a setting of the server, and there are no loggers by class.
            BROKER_LOGGER if is_broker => Ok(Vec::new()),
            GROUP => {
                let command = Command::new(Verb::Describe, GROUP, name);
                commands.push((index, cx.call(command.into_request(Operation::Describe))));
                continue;
            }
            // An empty name stands for the defaults of all brokers.
            BROKER if is_broker || name.is_empty() => {
                let command = Command::new(Verb::Describe, BROKER, name);
                commands.push((index, cx.call(command.into_request(Operation::ReadSettings))));
                continue;
            }
            BROKER | BROKER_LOGGER => invalid("unknown broker ID"),
            _ => invalid("unsupported resource type: only topics, groups and brokers have configs"),
        };
        results[index] = result_of(&request, index, configs);
    }

    let mut statuses = cx.existing_streams(streams).await.into_iter();
    for index in topic_indexes {
        results[index] = result_of(&request, index, topic_configs(statuses.next(), cx.node()));
    }

    for (index, reply) in commands {
        let described = decode_reply(reply.await, ErrorCode::GroupAuthorizationFailed);
        let configs = described.map(|resources| {
            let listeners = advertised_listeners(&request.resources[index], &cx);
            let settings = resources.into_iter().flat_map(|resource| resource.configs);
            listeners.into_iter().chain(settings).collect()
        });
        results[index] = result_of(&request, index, configs);
    }
    DescribeConfigsResponse { results, ..Default::default() }
}

/// Returns the address at which this client can reach the broker that a resource names.
fn advertised_listeners(
    resource: &DescribeConfigsResource,
    cx: &TaskContext,
) -> Option<DescribeConfigsResourceResult> {
    if resource.resource_type != BROKER {
        return None;
    }

    let id: i32 = resource.resource_name.parse().ok()?;
    let broker = Placement::of(&cx.peer).brokers.into_iter().find(|broker| broker.id == id)?;
    let listener = if cx.peer.encrypted { "SSL" } else { "PLAINTEXT" };
    let host = if broker.host.contains(':') { format!("[{}]", broker.host) } else { broker.host };
    Some(fixed_entry("advertised.listeners", format!("{listener}://{host}:{}", broker.port)))
}

fn topic_configs(status: Option<StreamStatus>, node: &Node) -> Configs {
    Ok(TopicConfig::of(&found(status)?.retention).describe(node))
}

/// Returns the result of a topic's lookup, or its error.
pub(crate) fn found(status: Option<StreamStatus>) -> Result<StreamStatus, ConfigError> {
    match status {
        Some(StreamStatus { error: Some(error), requested, .. }) => {
            let text = error::message(&error)
                .unwrap_or_else(|| "topic not found or not accessible".to_owned());
            Err((error::code(&error, &requested), text))
        }
        Some(status) => Ok(status),
        None => Err((
            ErrorCode::KafkaStorageError,
            "failed to look up the topic; retry later".to_owned(),
        )),
    }
}

/// Builds the result of a resource, with only what the request asks for.
fn result_of(
    request: &DescribeConfigsRequest,
    index: usize,
    configs: Configs,
) -> DescribeConfigsResult {
    let resource = &request.resources[index];
    let mut result = DescribeConfigsResult {
        resource_type: resource.resource_type,
        resource_name: resource.resource_name.clone(),
        ..Default::default()
    };
    match configs {
        Err((code, text)) => {
            result.error_code = code.into();
            result.error_message = Some(text.into());
        }
        Ok(configs) => result.configs = configs,
    }

    // An empty list selects all configs, like a null one.
    if let Some(keys) = resource.configuration_keys.as_ref().filter(|keys| !keys.is_empty()) {
        result.configs.retain(|config| keys.contains(&config.name));
    }
    for config in &mut result.configs {
        if !request.include_documentation {
            config.documentation = None;
        }
        if !request.include_synonyms {
            config.synonyms = Vec::new();
        }
    }
    result
}

/// Handles ListConfigResources (KIP-1142). Version 0 lists only client metrics, which do not exist.
pub(crate) async fn list(
    request: ListConfigResourcesRequest,
    cx: TaskContext,
) -> ListConfigResourcesResponse {
    let mut response = ListConfigResourcesResponse::default();
    let types = &request.resource_types;
    let known_types = [TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP];
    if !types.iter().all(|kind| known_types.contains(kind)) {
        response.error_code = ErrorCode::UnsupportedVersion.into();
        return response;
    }

    let version = cx.version();
    let wants = |kind: i8| version > 0 && (types.is_empty() || types.contains(&kind));
    let mut add = |resource_type, resource_name| {
        response.config_resources.push(ConfigResource { resource_name, resource_type });
    };

    for kind in [BROKER, BROKER_LOGGER].into_iter().filter(|kind| wants(*kind)) {
        for broker in Placement::of(&cx.peer).brokers {
            add(kind, broker.id.to_string().into());
        }
    }
    if wants(TOPIC) {
        let with_subjects = false;
        match cx.all_streams(with_subjects).await {
            Ok(streams) => streams.iter().for_each(|stream| add(TOPIC, text(&stream.name))),
            Err(error) => {
                let (code, _) = config_error(&error, ErrorCode::ClusterAuthorizationFailed);
                response.error_code = code.into();
            }
        }
    }
    if wants(GROUP) {
        let list =
            Command::new(Verb::List, GROUP, Text::default()).into_request(Operation::Describe);
        match decode_reply(cx.call(list).await, ErrorCode::ClusterAuthorizationFailed) {
            Ok(groups) => groups.into_iter().for_each(|group| add(GROUP, group.resource_name)),
            Err((code, _)) => response.error_code = code.into(),
        }
    }
    response
}
