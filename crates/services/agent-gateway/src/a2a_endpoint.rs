//! The JSON-RPC binding of A2A 1.0 for one registered agent.
//!
//! An A2A task is an mq9 task, so it is durable and waits in the agent's mailbox. It does not end
//! with the connection that has created it.
//!
//! ```text
//! mapping  converts messages to inputs, and tasks and their results to A2A types
//! ```

mod mapping;

use std::sync::Arc;
use std::time::Duration;

use a2a::{
    A2AError, CancelTaskRequest, GetTaskRequest, JsonRpcId, JsonRpcRequest, JsonRpcResponse,
    SendMessageRequest, SendMessageResponse, StreamResponse, SubscribeToTaskRequest, error_code,
    methods,
};
use admin_api::AgentTask;
use axum::Json;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt as _, stream};
use mq9::ErrorKind;
use mq9::agents::{Invocation, Target, TaskEvent, TaskHandle};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub(crate) use self::mapping::published_card;
use crate::heartbeat::{self, Framing};
use crate::session::Session;
use crate::stats::{Counted, Stats};

/// The time limit of a task whose request has no `timeout_ms` in its metadata.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// The JSON-RPC code for errors of the server that A2A has no code for.
const SERVER_ERROR: i32 = -32000;
/// Maximum length of a request id, which every event repeats.
const ID_BYTES_MAX: usize = 256;

/// The endpoint of one agent, for one request.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) session: Session,
    pub(crate) agent: String,
    pub(crate) stats: Arc<Stats>,
}

/// The way in which a method responds.
enum Answer {
    /// The result is known.
    Now(Value),
    /// The result is the task once it has finished.
    WhenFinished(TaskHandle),
    /// The results are the events of the task.
    Events(TaskHandle),
}

fn from_mq9(error: mq9::Error) -> A2AError {
    let code =
        if error.kind == ErrorKind::Invalid { error_code::INVALID_PARAMS } else { SERVER_ERROR };
    A2AError::new(code, error.message)
}

fn parse_params<T: DeserializeOwned>(params: Option<Value>) -> Result<T, A2AError> {
    let params = params.unwrap_or_default();
    if params["tenant"].as_str().is_some_and(|tenant| !tenant.is_empty()) {
        return Err(A2AError::invalid_params("select a tenant with the HTTP header Tenant"));
    }
    serde_json::from_value(params)
        .map_err(|error| A2AError::invalid_params(format!("invalid params: {error}")))
}

fn parse_request(body: &[u8]) -> Result<JsonRpcRequest, A2AError> {
    let request: JsonRpcRequest = serde_json::from_slice(body).map_err(|error| {
        let text = format!("invalid JSON-RPC request: {error}");
        if error.is_data() { A2AError::invalid_request(text) } else { A2AError::parse_error(text) }
    })?;
    if matches!(&request.id, JsonRpcId::String(id) if id.len() > ID_BYTES_MAX) {
        return Err(A2AError::invalid_request(format!("id must not exceed {ID_BYTES_MAX} bytes")));
    }
    if request.jsonrpc != "2.0" {
        return Err(A2AError::invalid_request("jsonrpc must be \"2.0\""));
    }
    Ok(request)
}

/// Accepts every version 1.x. The method names tell version 0.3 apart if the header is missing.
fn check_version(headers: &HeaderMap) -> Result<(), A2AError> {
    let version = headers.get(a2a::SVC_PARAM_VERSION).map(|version| version.as_bytes());
    match version.filter(|version| !version.is_empty() && !version.starts_with(b"1.")) {
        Some(other) => Err(A2AError::version_not_supported(&String::from_utf8_lossy(other))),
        None => Ok(()),
    }
}

/// Streams a task as it is, its partial results, its output and its final status.
fn stream_events(id: JsonRpcId, handle: TaskHandle) -> Response {
    let task = handle.snapshot();
    let first = StreamResponse::Task(mapping::started_task(&task));
    let later = stream::unfold(Some((handle, task, false)), |state| async move {
        let (mut handle, task, has_partial) = state?;
        Some(match handle.next().await? {
            TaskEvent::Partial(partial) => {
                let events = mapping::partial_events(&task, partial, has_partial);
                (stream::iter(events), Some((handle, task, true)))
            }
            // The handle would keep the parsed output in memory until the caller has read it.
            TaskEvent::Finished(finished) => (stream::iter(mapping::final_events(finished)), None),
        })
    });
    let events = stream::iter([first]).chain(later.flatten()).map(move |event| {
        let json = serde_json::to_vec(&JsonRpcResponse::success(id.clone(), json!(event)));
        json.map(|json| heartbeat::event(&json)).map_err(axum::Error::new)
    });
    heartbeat::respond(Framing::Events, events)
}

impl Endpoint {
    pub(crate) async fn serve(self, headers: &HeaderMap, body: &[u8]) -> Response {
        let (id, answer) = match parse_request(body) {
            Ok(JsonRpcRequest { id, method, params, .. }) => match check_version(headers) {
                Ok(()) => (id, Box::pin(self.call(&method, params)).await),
                Err(error) => (id, Err(error)),
            },
            Err(error) => (JsonRpcId::Null, Err(error)),
        };
        self.stats.count(Counted::A2aCall, answer.is_ok());
        match answer {
            Ok(Answer::Now(result)) => Json(JsonRpcResponse::success(id, result)).into_response(),
            Ok(Answer::WhenFinished(mut handle)) => {
                let response = async move {
                    let result = SendMessageResponse::Task(mapping::task(handle.finish().await));
                    Json(JsonRpcResponse::success(id, json!(result))).into_response()
                };
                heartbeat::bridge(Framing::Json, response).await
            }
            Ok(Answer::Events(handle)) => stream_events(id, handle),
            Err(error) => {
                let mut body = error.to_jsonrpc_error();
                // The library would describe this code as an internal error.
                body.data.take_if(|_| error.code == SERVER_ERROR);
                Json(JsonRpcResponse::error(id, body)).into_response()
            }
        }
    }

    async fn call(&self, method: &str, params: Option<Value>) -> Result<Answer, A2AError> {
        match method {
            methods::SEND_MESSAGE => {
                let request: SendMessageRequest = parse_params(params)?;
                let at_once = request
                    .configuration
                    .as_ref()
                    .and_then(|configuration| configuration.return_immediately);
                let handle = self.send(request).await?;
                Ok(if at_once == Some(true) {
                    Answer::Now(json!(SendMessageResponse::Task(mapping::task(handle.snapshot()))))
                } else {
                    Answer::WhenFinished(handle)
                })
            }
            methods::SEND_STREAMING_MESSAGE => {
                self.send(parse_params(params)?).await.map(Answer::Events)
            }
            methods::GET_TASK => {
                let handle = self.find(&parse_params::<GetTaskRequest>(params)?.id).await?;
                Ok(Answer::Now(json!(mapping::task(handle.snapshot()))))
            }
            methods::SUBSCRIBE_TO_TASK => {
                let handle = self.find(&parse_params::<SubscribeToTaskRequest>(params)?.id).await?;
                if handle.snapshot().state.is_finished() {
                    return Err(A2AError::unsupported_operation("the task has ended; use GetTask"));
                }
                Ok(Answer::Events(handle))
            }
            methods::CANCEL_TASK => {
                let task = self.cancel(&parse_params::<CancelTaskRequest>(params)?.id).await?;
                Ok(Answer::Now(json!(mapping::task(task))))
            }
            methods::LIST_TASKS => Err(A2AError::unsupported_operation("tasks cannot be listed")),
            methods::GET_EXTENDED_AGENT_CARD => {
                Err(A2AError::unsupported_operation("the agent has no extended card"))
            }
            methods::CREATE_PUSH_CONFIG
            | methods::GET_PUSH_CONFIG
            | methods::LIST_PUSH_CONFIGS
            | methods::DELETE_PUSH_CONFIG => Err(A2AError::push_notification_not_supported()),
            _ => Err(A2AError::method_not_found(method)),
        }
    }

    /// Creates a task for a message, and returns once it is durable.
    async fn send(&self, request: SendMessageRequest) -> Result<TaskHandle, A2AError> {
        let SendMessageRequest { message, configuration, metadata, .. } = request;
        if configuration
            .is_some_and(|configuration| configuration.task_push_notification_config.is_some())
        {
            return Err(A2AError::push_notification_not_supported());
        }
        if let Some(id) = message.task_id.as_deref().filter(|id| !id.is_empty()) {
            self.find(id).await?;
            let text = "a task takes no further messages; send a new one with the same contextId";
            return Err(A2AError::unsupported_operation(text));
        }
        if message.parts.is_empty() {
            return Err(A2AError::invalid_params("the message has no parts"));
        }
        let metadata = metadata.unwrap_or_default();
        // Protocol Buffers' JSON form has only floating-point numbers in metadata.
        let timeout = metadata
            .get("timeout_ms")
            .map_or(Some(TIMEOUT), |ms| Duration::try_from_secs_f64(ms.as_f64()? / 1000.0).ok());
        let invalid = || A2AError::invalid_params("metadata.timeout_ms must be a positive number");
        let context_id = message.context_id.clone().filter(|id| !id.is_empty());
        let invocation = Invocation {
            task: metadata.get("task").and_then(Value::as_str).unwrap_or_default().to_owned(),
            timeout: Some(timeout.ok_or_else(invalid)?),
            context_id: Some(context_id.unwrap_or_else(a2a::new_context_id)),
            ..Invocation::new(Target::Agent(self.agent.clone()), mapping::input(&message))
        };
        self.session.tenant.agents.invoke(&self.session.caller, invocation).await.map_err(from_mq9)
    }

    /// Returns a task of this agent. One that the caller cannot read is reported as missing.
    async fn find(&self, id: &str) -> Result<TaskHandle, A2AError> {
        match self.session.tenant.agents.watch(&self.session.caller, id).await {
            Ok(handle) if handle.snapshot().agent.as_ref() == Some(&self.agent) => Ok(handle),
            Err(error) if !matches!(error.kind, ErrorKind::NotFound | ErrorKind::Denied) => {
                Err(from_mq9(error))
            }
            Ok(_) | Err(_) => Err(A2AError::task_not_found(id)),
        }
    }

    async fn cancel(&self, id: &str) -> Result<AgentTask, A2AError> {
        self.find(id).await?;
        let canceled = self.session.tenant.agents.cancel(&self.session.caller, id).await;
        canceled.map_err(|error| match error.kind == ErrorKind::Conflict {
            true => A2AError::task_not_cancelable(id),
            false => from_mq9(error),
        })
    }
}
