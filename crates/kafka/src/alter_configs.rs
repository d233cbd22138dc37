//! AlterConfigs and IncrementalAlterConfigs for topics. Broker settings come from the configuration
//! file and cannot be altered here.
//!
//! The handler first looks up all topics, because a change is applied on top of the current
//! settings. It then alters each topic.

use kafka_codec::messages::alter_configs_response::AlterConfigsResourceResponse;
use kafka_codec::messages::incremental_alter_configs_response::AlterConfigsResourceResponse as Amended;
use kafka_codec::messages::{
    AlterConfigsRequest, AlterConfigsResponse, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
};
use kafka_codec::{ErrorCode, Text};
use protocol::{Alter, Declared, Node, Reply, Request, Retention, StreamRef, StreamStatus};

use crate::error;
use crate::handler::{HandlerResult, PendingRequest, RequestContext, RequestStatus};
use crate::metadata::is_topic_name;
use crate::topic_config::{TOPIC, reset, reset_all, set, update_list};

type ConfigError = (ErrorCode, String);

/// A change of one config entry.
#[derive(Debug)]
struct ConfigChange {
    name: Text,
    operation: ConfigOperation,
    value: Option<Text>,
}

#[derive(Clone, Copy, Debug)]
enum ConfigOperation {
    Set,
    Delete,
    Append,
    Subtract,
    Unknown(i8),
}

impl ConfigOperation {
    const fn from_wire(code: i8) -> Self {
        match code {
            0 => Self::Set,
            1 => Self::Delete,
            2 => Self::Append,
            3 => Self::Subtract,
            other => Self::Unknown(other),
        }
    }
}

/// A resource to alter, with its changes.
#[derive(Debug)]
struct Resource {
    kind: i8,
    name: Text,
    changes: Vec<ConfigChange>,
    /// The error to report for this resource.
    error: Option<ConfigError>,
}

#[derive(Debug)]
struct PendingAlterConfigs {
    resources: Vec<Resource>,
    /// The index in `resources` of each topic that is looked up.
    lookup_indexes: Vec<usize>,
    /// Whether configs that the request omits are reset to their defaults (AlterConfigs).
    replace_all: bool,
    dry_run: bool,
    remaining: usize,
}

/// The request index of the topic lookup. Lower indexes identify resources.
const LOOKUP_INDEX: u32 = (1 << 24) - 1;

pub(crate) fn alter(request: AlterConfigsRequest, cx: &mut RequestContext<'_>) -> HandlerResult {
    let resources = request.resources.into_iter().map(|resource| {
        let changes = resource.configs.into_iter();
        let change =
            |one: kafka_codec::messages::alter_configs_request::AlterableConfig| ConfigChange {
                name: one.name,
                operation: if one.value.is_some() {
                    ConfigOperation::Set
                } else {
                    ConfigOperation::Delete
                },
                value: one.value,
            };
        (resource.resource_type, resource.resource_name, changes.map(change).collect())
    });
    begin(resources.collect(), true, request.validate_only, cx)
}

pub(crate) fn alter_incrementally(
    request: IncrementalAlterConfigsRequest,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let resources = request.resources.into_iter().map(|resource| {
        let changes = resource.configs.into_iter().map(|one| ConfigChange {
            name: one.name,
            operation: ConfigOperation::from_wire(one.config_operation),
            value: one.value,
        });
        (resource.resource_type, resource.resource_name, changes.collect())
    });
    begin(resources.collect(), false, request.validate_only, cx)
}

fn begin(
    named: Vec<(i8, Text, Vec<ConfigChange>)>,
    replace_all: bool,
    dry_run: bool,
    cx: &mut RequestContext<'_>,
) -> HandlerResult {
    let mut resources: Vec<Resource> = Vec::with_capacity(named.len());
    for (kind, name, changes) in named {
        let error = if kind != TOPIC {
            let text = "only topic configs can be altered; change broker settings in the \
                 configuration file";
            Some((ErrorCode::InvalidRequest, text.to_owned()))
        } else if !is_topic_name(name.as_bytes()) {
            let text = "invalid topic name";
            Some((ErrorCode::InvalidTopicException, text.to_owned()))
        } else {
            None
        };
        resources.push(Resource { kind, name, changes, error });
    }
    let mut names: Vec<(&Text, usize)> =
        resources.iter().enumerate().map(|(at, resource)| (&resource.name, at)).collect();
    names.sort_unstable();
    let duplicates: Vec<usize> = names
        .windows(2)
        .filter_map(|pair| match pair {
            [(first, _), (second, at)] if first == second => Some(*at),
            _ => None,
        })
        .collect();
    for at in duplicates {
        if let Some(resource) = resources.get_mut(at) {
            let text = "duplicate resource in the request".to_owned();
            resource.error = Some((ErrorCode::InvalidRequest, text));
        }
    }
    let lookup_indexes: Vec<usize> = (0..resources.len())
        .filter(|at| resources.get(*at).is_some_and(|resource| resource.error.is_none()))
        .collect();
    let streams: Vec<StreamRef> = lookup_indexes
        .iter()
        .filter_map(|at| resources.get(*at))
        .map(|resource| StreamRef::Name(resource.name.bytes().clone()))
        .collect();
    let mut pending =
        PendingAlterConfigs { resources, lookup_indexes, replace_all, dry_run, remaining: 0 };
    if streams.is_empty() {
        return HandlerResult::Complete(pending.respond());
    }
    cx.submit(LOOKUP_INDEX, Request::DescribeStreams { streams: Some(streams), create: false });
    HandlerResult::pending(pending)
}

impl PendingRequest for PendingAlterConfigs {
    fn on_reply(&mut self, index: u32, reply: Reply, cx: &mut RequestContext<'_>) -> RequestStatus {
        if index == LOOKUP_INDEX {
            let streams = if let Reply::Streams(streams) = reply { streams } else { Vec::new() };
            return self.on_streams_described(streams, cx);
        }
        let Some(resource) = self.resources.get_mut(index as usize) else {
            return RequestStatus::Pending;
        };
        if !matches!(reply, Reply::Declared(Declared::Stream(_))) {
            let error = error::from_reply(reply);
            let stream = StreamRef::Name(resource.name.bytes().clone());
            let text = error::message(&error).unwrap_or_else(|| error.to_string());
            resource.error = Some((error::config_code(&error, &stream), text));
        }
        self.remaining -= 1;
        if self.remaining == 0 { self.respond() } else { RequestStatus::Pending }
    }
}

impl PendingAlterConfigs {
    fn on_streams_described(
        &mut self,
        streams: Vec<StreamStatus>,
        cx: &mut RequestContext<'_>,
    ) -> RequestStatus {
        let mut streams = streams.into_iter();
        for at in std::mem::take(&mut self.lookup_indexes) {
            let Some(resource) = self.resources.get_mut(at) else { continue };
            let name = StreamRef::Name(resource.name.bytes().clone());
            let changed = match streams.next() {
                Some(StreamStatus { error: Some(error), .. }) => Err((
                    error::code(&error, &name),
                    "topic not found or not accessible".to_owned(),
                )),
                Some(status) => {
                    apply_changes(status.retention, resource, self.replace_all, cx.node())
                }
                None => Err((
                    ErrorCode::KafkaStorageError,
                    "failed to look up the topic; retry later".to_owned(),
                )),
            };
            match changed {
                Ok(retention) => {
                    let index = u32::try_from(at).unwrap_or(u32::MAX);
                    let alter = Alter {
                        stream: name,
                        retention,
                        filters: None,
                        options: None,
                        dry_run: self.dry_run,
                    };
                    cx.submit(index, Request::Alter(alter));
                    self.remaining += 1;
                }
                Err(error) => resource.error = Some(error),
            }
        }
        if self.remaining == 0 { self.respond() } else { RequestStatus::Pending }
    }

    fn respond(&mut self) -> RequestStatus {
        let resources = std::mem::take(&mut self.resources);
        let parts = resources.into_iter().map(|resource| {
            let (code, text) = match resource.error {
                Some((code, text)) => (code.into(), Some(Text::from(text))),
                None => (0, None),
            };
            (code, text, resource.kind, resource.name)
        });
        if self.replace_all {
            let responses =
                parts.map(|(error_code, error_message, resource_type, resource_name)| {
                    AlterConfigsResourceResponse {
                        error_code,
                        error_message,
                        resource_type,
                        resource_name,
                    }
                });
            let responses = responses.collect();
            return RequestStatus::respond(AlterConfigsResponse {
                responses,
                ..Default::default()
            });
        }
        let responses = parts.map(|(error_code, error_message, resource_type, resource_name)| {
            Amended { error_code, error_message, resource_type, resource_name }
        });
        let responses = responses.collect();
        RequestStatus::respond(IncrementalAlterConfigsResponse { responses, ..Default::default() })
    }
}

/// Returns the topic's retention settings with the requested changes applied.
fn apply_changes(
    mut retention: Retention,
    resource: &Resource,
    replace_all: bool,
    node: &Node,
) -> Result<Retention, ConfigError> {
    if replace_all {
        reset_all(&mut retention);
    }
    for ConfigChange { name, operation, value } in &resource.changes {
        let changed = match (operation, value) {
            (ConfigOperation::Set, Some(value)) => set(name, value, node, &mut retention),
            (ConfigOperation::Delete, _) => reset(name, node, &mut retention),
            (ConfigOperation::Append, Some(value)) => {
                update_list(name, value, true, &mut retention)
            }
            (ConfigOperation::Subtract, Some(value)) => {
                update_list(name, value, false, &mut retention)
            }
            (ConfigOperation::Set | ConfigOperation::Append | ConfigOperation::Subtract, None) => {
                Err(format!("topic config {name} requires a value"))
            }
            (ConfigOperation::Unknown(code), _) => {
                let text = format!("unknown config operation {code}");
                return Err((ErrorCode::InvalidRequest, text));
            }
        };
        changed.map_err(|text| (ErrorCode::InvalidConfig, text))?;
    }
    Ok(retention)
}
