//! DescribeConfigs for topics and for the broker.

use kafka_codec::messages::describe_configs_request::DescribeConfigsResource;
use kafka_codec::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use kafka_codec::messages::{DescribeConfigsRequest, DescribeConfigsResponse};
use kafka_codec::{ErrorCode, Text};
use protocol::{Node, Reply, Request, StreamRef, StreamStatus};

use crate::error;
use crate::handler::{HandlerResult, PendingRequest, RequestContext, RequestStatus};
use crate::metadata::is_topic_name;
use crate::topic_config::{
    BROKER, ConfigEntry, SOURCE_DEFAULT, TOPIC, node_configs, topic_configs,
};

#[derive(Debug)]
struct PendingDescribeConfigs {
    request: DescribeConfigsRequest,
}

pub(crate) fn describe(
    request: DescribeConfigsRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let streams: Vec<StreamRef> = request
        .resources
        .iter()
        .filter(|resource| is_topic(resource))
        .map(|resource| StreamRef::Name(resource.resource_name.bytes().clone()))
        .collect();
    if streams.is_empty() {
        return HandlerResult::respond(build_response(&request, Vec::new(), cx.node()));
    }
    cx.submit(0, Request::DescribeStreams { streams: Some(streams), create: false });
    HandlerResult::pending(PendingDescribeConfigs { request })
}

impl PendingRequest for PendingDescribeConfigs {
    fn on_reply(
        &mut self,
        _index: u32,
        reply: Reply,
        cx: &mut RequestContext<'_>,
    ) -> RequestStatus {
        let streams = if let Reply::Streams(streams) = reply { streams } else { Vec::new() };
        RequestStatus::respond(build_response(&self.request, streams, cx.node()))
    }
}

/// Returns `true` if the resource is a topic with a valid name.
fn is_topic(resource: &DescribeConfigsResource) -> bool {
    resource.resource_type == TOPIC && is_topic_name(resource.resource_name.as_bytes())
}

/// Builds the response. `streams` holds the lookup results of the topic resources, in request
/// order.
fn build_response(
    request: &DescribeConfigsRequest,
    streams: Vec<StreamStatus>,
    node: &Node,
) -> DescribeConfigsResponse {
    let mut streams = streams.into_iter();
    let mut results = Vec::with_capacity(request.resources.len());
    for resource in &request.resources {
        let settings = if is_topic(resource) {
            let stream = StreamRef::Name(resource.resource_name.bytes().clone());
            match streams.next() {
                Some(StreamStatus { error: Some(error), .. }) => {
                    Err((error::code(&error, &stream), "topic not found or not accessible"))
                }
                Some(status) => Ok(topic_configs(&status, node)),
                None => {
                    Err((ErrorCode::KafkaStorageError, "failed to look up the topic; retry later"))
                }
            }
        } else {
            match resource.resource_type {
                TOPIC => Err((ErrorCode::InvalidTopicException, "invalid topic name")),
                BROKER => broker_configs(&resource.resource_name, node),
                _ => Err((
                    ErrorCode::InvalidRequest,
                    "unsupported resource type: only topics and the broker have configs",
                )),
            }
        };
        results.push(result(request, resource, settings));
    }
    DescribeConfigsResponse { results, ..Default::default() }
}

/// Returns the configs of the broker whose ID is `name`. An empty name selects the cluster-wide
/// defaults, of which there are none.
fn broker_configs(name: &str, node: &Node) -> Result<Vec<ConfigEntry>, (ErrorCode, &'static str)> {
    if name.is_empty() {
        Ok(Vec::new())
    } else if name.parse().is_ok_and(|id| crate::placement::is_node(node, id)) {
        Ok(node_configs(node))
    } else {
        Err((ErrorCode::InvalidRequest, "unknown broker ID"))
    }
}

fn result(
    request: &DescribeConfigsRequest,
    resource: &DescribeConfigsResource,
    settings: Result<Vec<ConfigEntry>, (ErrorCode, &'static str)>,
) -> DescribeConfigsResult {
    let mut result = DescribeConfigsResult {
        resource_type: resource.resource_type,
        resource_name: resource.resource_name.clone(),
        ..Default::default()
    };
    match settings {
        Err((code, text)) => {
            result.error_code = code.into();
            result.error_message = Some(Text::from_static(text));
        }
        Ok(settings) => {
            let requested = |setting: &ConfigEntry| match &resource.configuration_keys {
                Some(keys) => keys.iter().any(|key| *key == setting.name),
                None => true,
            };
            result.configs = settings
                .into_iter()
                .filter(requested)
                .map(|setting| describe_entry(setting, request))
                .collect();
        }
    }
    result
}

fn describe_entry(
    setting: ConfigEntry,
    request: &DescribeConfigsRequest,
) -> DescribeConfigsResourceResult {
    let value = Some(Text::from(setting.value));
    let mut synonyms = Vec::new();
    if request.include_synonyms {
        // The first synonym names the source of the value.
        let name = match (setting.source, setting.inherits) {
            (SOURCE_DEFAULT, Some(inherited)) => inherited,
            _ => setting.name,
        };
        synonyms.push(DescribeConfigsSynonym {
            name: Text::from_static(name),
            value: value.clone(),
            source: setting.source,
        });
    }
    DescribeConfigsResourceResult {
        name: Text::from_static(setting.name),
        value,
        read_only: setting.read_only,
        config_source: setting.source,
        is_sensitive: false,
        synonyms,
        config_type: setting.kind,
        documentation: request
            .include_documentation
            .then(|| Text::from_static(setting.documentation)),
    }
}
