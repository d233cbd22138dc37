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
    let mut topics = Vec::new();
    let mut pending = Vec::new();
    let mut streams = Vec::new();
    let mut seen = hashbrown::HashSet::new();
    for (at, resource) in request.resources.iter().enumerate() {
        let DescribeConfigsResource { resource_type: kind, resource_name: name, .. } =
            resource.clone();
        let invalid = |text: &str| Err((ErrorCode::InvalidRequest, text.to_owned()));
        let is_broker = name.parse().is_ok_and(|id| is_node(cx.node(), id));
        let configs = match kind {
            // Duplicates would let a small request produce a very large response.
            _ if !seen.insert((kind, name.clone())) => invalid("duplicate resource in the request"),
            TOPIC if is_topic_name(name.as_bytes()) => {
                topics.push(at);
                streams.push(StreamRef::Name(name.into_bytes()));
                continue;
            }
            TOPIC => Err((ErrorCode::InvalidTopicException, "invalid topic name".to_owned())),
            // The log level is a setting of the server, and there are no loggers by class.
            BROKER_LOGGER if is_broker => Ok(Vec::new()),
            BROKER | GROUP if kind == GROUP || is_broker || name.is_empty() => {
                let needs =
                    if kind == GROUP { Operation::Describe } else { Operation::ReadSettings };
                let command = Command::new(Verb::Describe, kind, name).into_request(needs);
                pending.push((at, cx.call(command)));
                continue;
            }
            BROKER | BROKER_LOGGER => invalid("unknown broker ID"),
            _ => invalid("unsupported resource type: only topics, groups and brokers have configs"),
        };
        results[at] = result_of(&request, at, configs);
    }
    let mut streams = cx.streams(streams, false).await.into_iter();
    for at in topics {
        results[at] = result_of(&request, at, topic_configs(streams.next(), cx.node()));
    }
    for (at, reply) in pending {
        let described = decode_reply(reply.await, ErrorCode::GroupAuthorizationFailed);
        let configs = described.map(|all| {
            let listeners = advertised_listeners(&request.resources[at], &cx);
            listeners.into_iter().chain(all.into_iter().flat_map(|one| one.configs)).collect()
        });
        results[at] = result_of(&request, at, configs);
    }
    DescribeConfigsResponse { results, ..Default::default() }
}

/// Returns the address at which this client can reach the broker that a resource names.
fn advertised_listeners(
    resource: &DescribeConfigsResource,
    cx: &TaskContext,
) -> Option<DescribeConfigsResourceResult> {
    let id: i32 =
        resource.resource_name.parse().ok().filter(|_| resource.resource_type == BROKER)?;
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
    at: usize,
    configs: Configs,
) -> DescribeConfigsResult {
    let resource = &request.resources[at];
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
        config.documentation.take_if(|_| !request.include_documentation);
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
    if !types
        .iter()
        .all(|kind| [TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP].contains(kind))
    {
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
        match cx.all_streams(false).await {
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
