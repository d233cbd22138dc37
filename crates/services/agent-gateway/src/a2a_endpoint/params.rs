//! The parameters of the methods for messages and tasks. Each type reads both versions.

use std::fmt::Write as _;
use std::time::Duration;

use admin_api::{RawJson, RawObject, TaskQuery, TaskState};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use super::message::Message;
use super::push::PushConfig;
use super::rpc::{Result, Version, invalid};
use super::task::state_name;

/// The default number of tasks on a page.
const PAGE_SIZE: u32 = 50;
/// Maximum number of tasks on a page, as A2A defines it.
const PAGE_SIZE_MAX: u32 = 100;
/// The states of A2A that no mq9 task has.
const UNUSED_STATES: [&str; 4] =
    ["TASK_STATE_REJECTED", "TASK_STATE_AUTH_REQUIRED", "rejected", "auth-required"];

#[derive(Debug, Deserialize)]
pub(super) struct SendParams {
    pub(super) message: Message,
    pub(super) configuration: Option<SendConfiguration>,
    pub(super) metadata: Option<RawObject>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SendConfiguration {
    #[serde(alias = "accepted_output_modes")]
    pub(super) accepted_output_modes: Option<Vec<String>>,
    #[serde(alias = "history_length")]
    pub(super) history_length: Option<usize>,
    #[serde(alias = "task_push_notification_config", alias = "pushNotificationConfig")]
    pub(super) task_push_notification_config: Option<PushConfig>,
    #[serde(alias = "return_immediately")]
    return_immediately: Option<bool>,
    blocking: Option<bool>,
}

impl SendConfiguration {
    pub(super) fn is_blocking(&self) -> bool {
        self.return_immediately != Some(true) && self.blocking != Some(false)
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TaskParams {
    pub(super) id: String,
    #[serde(alias = "history_length")]
    pub(super) history_length: Option<usize>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ListParams {
    #[serde(alias = "context_id")]
    context_id: Option<String>,
    status: Option<String>,
    #[serde(alias = "status_timestamp_after")]
    status_timestamp_after: Option<String>,
    #[serde(alias = "page_size")]
    page_size: Option<u32>,
    #[serde(alias = "page_token")]
    page_token: Option<String>,
    #[serde(alias = "history_length")]
    pub(super) history_length: Option<usize>,
    #[serde(alias = "include_artifacts")]
    pub(super) include_artifacts: Option<bool>,
}

impl ListParams {
    pub(super) fn page_size(&self) -> Result<u32> {
        match self.page_size.unwrap_or(PAGE_SIZE) {
            size @ 1..=PAGE_SIZE_MAX => Ok(size),
            _ => Err(invalid(format!("pageSize must be between 1 and {PAGE_SIZE_MAX}"))),
        }
    }

    /// Returns the query for the tasks of an agent, or `None` if no task can match.
    pub(super) fn query(&self, version: Version, agent: &str) -> Result<Option<TaskQuery>> {
        use TaskState::{Canceled, Completed, Failed, InputRequired, Queued, TimedOut, Working};

        let filled = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        let state = match filled(&self.status).as_deref() {
            None | Some("TASK_STATE_UNSPECIFIED") => None,
            Some(name) if UNUSED_STATES.contains(&name) => return Ok(None),
            Some(name) => {
                let states = [Queued, Working, InputRequired, Completed, Failed, Canceled];
                let found = states.into_iter().find(|state| state_name(version, *state) == name);
                Some(found.ok_or_else(|| invalid(format!("{name} is not the state of a task")))?)
            }
        };

        let since = self.status_timestamp_after.as_deref().map(str::parse::<jiff::Timestamp>);
        let malformed = |_| invalid("statusTimestampAfter must be a time in RFC 3339 format");
        let since_ms = since.transpose().map_err(malformed)?.map(jiff::Timestamp::as_millisecond);

        Ok(Some(TaskQuery {
            agent: Some(agent.to_owned()),
            context_id: filled(&self.context_id),
            state,
            // A2A shows a task that has timed out as failed.
            or_state: (state == Some(Failed)).then_some(TimedOut),
            updated_after_ms: since_ms.and_then(|ms| u64::try_from(ms).ok()),
            by_update: Some(true),
            details: Some(true),
            limit: Some(self.page_size()?),
            after: filled(&self.page_token),
            ..TaskQuery::default()
        }))
    }
}

/// Reads a duration in milliseconds from the metadata of a request.
pub(super) fn duration(metadata: &RawObject, key: &str) -> Result<Option<Duration>> {
    // The JSON form of Protocol Buffers has only floating-point numbers in metadata.
    let read = |ms: &RawJson| {
        let duration = ms.parse().and_then(|ms: f64| Duration::try_from_secs_f64(ms / 1e3).ok());
        duration.ok_or_else(|| invalid(format!("metadata.{key} must be a positive number")))
    };
    metadata.get(key).map(read).transpose()
}

/// Returns a digest that identifies a message of a user to an agent. It covers the content, so a
/// client that reuses an id for another message does not get the result of the earlier one.
pub(super) fn fingerprint(user: &str, agent: &str, message: &Message, input: &RawJson) -> String {
    let content = input.sorted();
    digest(RawJson::of(&(user, agent, &message.message_id, &message.context_id, content)).get())
}

/// Returns 128 bits of SHA-256 in hexadecimal.
pub(super) fn digest(text: &str) -> String {
    Sha256::digest(text).iter().take(16).fold(String::new(), |mut hex, byte| {
        // Writing to a string cannot fail.
        let _ = write!(hex, "{byte:02x}");
        hex
    })
}
