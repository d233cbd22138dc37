//! The commands of the settings coordinator, and their replies.
//!
//! ```text
//! command  [verb: i8][IncrementalAlterConfigs request, version 1, with one resource]
//! reply    [DescribeConfigs response, version 4]
//! ```

use broker_api::{Call, CoordinatorCommand, Node, Operation, RequestError};
use bytes::Bytes;
use kafka_codec::messages::describe_configs_response::DescribeConfigsResult;
use kafka_codec::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_codec::messages::{DescribeConfigsResponse, IncrementalAlterConfigsRequest};
use kafka_codec::{ErrorCode, Limits, Message, Text};

/// The name under which the coordinator is registered.
pub(crate) const SETTINGS_MODULE: &str = "kafka-settings";
const COMMAND_VERSION: i16 = 1;
const REPLY_VERSION: i16 = 4;

/// The operations of IncrementalAlterConfigs.
pub(crate) const SET: i8 = 0;
pub(crate) const DELETE: i8 = 1;
pub(crate) const APPEND: i8 = 2;
pub(crate) const SUBTRACT: i8 = 3;

/// The entry in the reply to [`Verb::Charge`] with the time for which the client must wait.
pub(crate) const PAUSE_MS: &str = "pause.ms";

/// An error code with a message for the client.
pub(crate) type ConfigError = (ErrorCode, String);

/// What a command does with its resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    /// Returns all configs with their effective values.
    Describe,
    /// Returns every resource of the type that has values, with those values.
    List,
    /// Applies the changes.
    Alter,
    /// Removes all values and then applies the changes.
    Replace,
    /// Counts bytes against the rates of a client id, and returns the rates and [`PAUSE_MS`]. Each
    /// change has the name of a rate and the bytes.
    Charge,
}

/// A command for one resource.
#[derive(Debug)]
pub(crate) struct Command {
    pub(crate) verb: Verb,
    pub(crate) kind: i8,
    pub(crate) name: Text,
    pub(crate) changes: Vec<AlterableConfig>,
    pub(crate) dry_run: bool,
}

impl Command {
    pub(crate) fn new(verb: Verb, kind: i8, name: Text) -> Self {
        Self { verb, kind, name, changes: Vec::new(), dry_run: false }
    }

    /// Converts the command to a broker request that needs the permission for `operation`.
    pub(crate) fn into_request(self, operation: Operation) -> Call<Bytes> {
        let key = self.name.bytes().clone();
        let resource = AlterConfigsResource {
            resource_type: self.kind,
            resource_name: self.name,
            configs: self.changes,
        };
        let request = IncrementalAlterConfigsRequest {
            resources: vec![resource],
            validate_only: self.dry_run,
        };
        let command = [&[self.verb as u8][..], &request.encode(COMMAND_VERSION)].concat().into();
        let coordinator = SETTINGS_MODULE.into();
        Call::coordinator(CoordinatorCommand { coordinator, key, operation, command })
    }

    pub(crate) fn parse(command: &Bytes) -> Option<Self> {
        let verbs = [Verb::Describe, Verb::List, Verb::Alter, Verb::Replace, Verb::Charge];
        let verb = *verbs.get(usize::from(*command.first()?))?;
        let body = command.slice(1..);
        let request =
            IncrementalAlterConfigsRequest::decode(body, COMMAND_VERSION, &Limits::default());
        let mut request = request.ok()?;
        let AlterConfigsResource { resource_type, resource_name, configs } =
            request.resources.pop()?;
        let dry_run = request.validate_only;
        Some(Self { verb, kind: resource_type, name: resource_name, changes: configs, dry_run })
    }
}

/// Encodes the result of a command.
pub(crate) fn encode_reply(result: Result<Vec<DescribeConfigsResult>, ConfigError>) -> Bytes {
    let results = result.unwrap_or_else(|(code, text)| {
        let error_code = code.into();
        let error_message = Some(text.into());
        vec![DescribeConfigsResult { error_code, error_message, ..Default::default() }]
    });
    DescribeConfigsResponse { results, ..Default::default() }.encode(REPLY_VERSION)
}

fn unavailable() -> ConfigError {
    (ErrorCode::KafkaStorageError, "the settings are unavailable; retry later".to_owned())
}

/// Converts an error of the broker. `denied` is the code for a missing permission.
pub(crate) fn config_error(error: &RequestError, denied: ErrorCode) -> ConfigError {
    if *error == RequestError::PermissionDenied {
        (denied, error.to_string())
    } else if *error == RequestError::UnknownOutcome {
        (ErrorCode::RequestTimedOut, error.to_string())
    } else {
        unavailable()
    }
}

/// Decodes the reply to a command.
///
/// # Errors
///
/// Returns the error of the command, or `denied` if the client lacks the permission.
pub(crate) fn decode_reply(
    reply: Result<Bytes, RequestError>,
    denied: ErrorCode,
) -> Result<Vec<DescribeConfigsResult>, ConfigError> {
    let body = reply.map_err(|error| config_error(&error, denied))?;
    let response = DescribeConfigsResponse::decode(body, REPLY_VERSION, &Limits::default());
    let results = response.map_err(|_| unavailable())?.results;
    let Some(failed) = results.first().filter(|result| result.error_code != 0) else {
        return Ok(results);
    };

    let codes = [ErrorCode::InvalidConfig, ErrorCode::PolicyViolation];
    let code = codes.into_iter().find(|code| code.number() == failed.error_code);
    let text = failed.error_message.as_deref().unwrap_or_default().to_owned();
    Err((code.unwrap_or(ErrorCode::InvalidRequest), text))
}

/// Returns the value of a config after a change, or `None` if the change deletes it.
///
/// # Errors
///
/// Fails if the operation or the value is invalid, or if the server could not apply the value.
pub(crate) fn changed_value(
    key: &super::keys::Key,
    current: &str,
    change: &AlterableConfig,
    node: &Node,
) -> Result<Option<String>, ConfigError> {
    let name = &change.name;
    let value = match (change.config_operation, &change.value) {
        (DELETE, _) => return Ok(None),
        (SET, Some(value)) => key.check(name, value),
        (APPEND, Some(value)) => key.append(current, value).and_then(|list| key.check(name, &list)),
        (SUBTRACT, Some(value)) => {
            key.subtract(current, value).and_then(|list| key.check(name, &list))
        }
        (SET | APPEND | SUBTRACT, None) => Err(format!("config {name} requires a value")),
        (code, _) => {
            return Err((ErrorCode::InvalidRequest, format!("unknown config operation {code}")));
        }
    };
    let value = value.map_err(|text| (ErrorCode::InvalidConfig, text))?;

    let limit = node.limits.message_limit();
    if key.name == "max.message.bytes" && value.parse().is_ok_and(|size: usize| size > limit.bytes)
    {
        let text = format!("{name} of {value} exceeds {limit}; lower it, or raise that setting");
        return Err((ErrorCode::InvalidConfig, text));
    }
    Ok(Some(value))
}
