//! The JSON-RPC binding of A2A 1.0 and 0.3 for one registered agent (ADR 142).
//!
//! An A2A task is an mq9 task, so it is durable and waits in the agent's mailbox. It does not end
//! with the connection that has created it.
//!
//! ```text
//! rpc      requests, responses, errors and versions
//! params   the parameters of the methods
//! message  messages and parts, and their conversion to inputs
//! task     tasks and their events
//! answer   responses that wait for the agent
//! push     push notifications
//! card     the agent card
//! ```

mod answer;
mod card;
mod message;
mod params;
mod push;
mod rpc;
mod task;

use std::time::Duration;

use admin_api::{AgentTask, RawJson, RawObject, TaskAnswer, TaskPage};
use axum::http::HeaderMap;
use mq9::ErrorKind;
use mq9::agents::{Agents, Invocation, Target, TaskHandle, Webhook};
use serde::{Deserialize, Serialize};
use serde_json::json;
use service::Caller;

use self::answer::{Answer, ObservedTask, Outcome};
pub(crate) use self::card::published_card;
use self::message::Message;
use self::params::{ListParams, SendParams, TaskParams};
use self::push::PushConfig;
pub use self::push::PushSender;
use self::rpc::{Code, Method, Request, Result, Version, invalid};
use self::task::View;
use crate::large_values::{escape_references, is_large};
use crate::session::Session;

/// The time limit of a task whose request has no `timeout_ms` in its metadata.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Executes a call up to the point at which it waits for the agent.
pub(crate) async fn call(
    session: &Session,
    agent: &str,
    headers: &HeaderMap,
    body: &[u8],
) -> Answer {
    let failed = |id, error| Answer { id, outcome: Err(error), expects_events: false };
    let request = match Request::parse(body) {
        Ok(request) => request,
        Err(error) => return failed(RawJson::default(), error),
    };
    let (method, version) = match request.method(headers) {
        Ok(found) => found,
        Err(error) => return failed(request.id, error),
    };

    let agents = &session.tenant.agents;
    let caller = &session.caller;
    let outcome = Call { agents, caller, agent, version, headers }.execute(method, &request).await;
    let is_streaming = matches!(method, Method::SendStreaming | Method::Subscribe);
    Answer { id: request.id, outcome, expects_events: is_streaming && version == Version::V03 }
}

/// The result of `ListTasks`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TaskList {
    tasks: Vec<RawJson>,
    next_page_token: String,
    page_size: u32,
    total_size: u64,
}

/// The ids in a call about push notifications. In version 0.3, `id` is that of the task.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PushParams {
    #[serde(alias = "task_id")]
    task_id: Option<String>,
    id: Option<String>,
    push_notification_config_id: Option<String>,
    push_notification_config: Option<PushConfig>,
}

/// One call of an agent's endpoint.
struct Call<'a> {
    agents: &'a Agents,
    caller: &'a Caller,
    agent: &'a str,
    version: Version,
    headers: &'a HeaderMap,
}

impl Call<'_> {
    async fn execute(&self, method: Method, request: &Request) -> Result<Outcome> {
        match method {
            Method::Send | Method::SendStreaming => {
                self.send(request.params()?, method == Method::SendStreaming).await
            }
            Method::Subscribe => self.subscribe(request.params()?).await,
            Method::GetTask => {
                let TaskParams { id, history_length } = request.params()?;
                let task = self.find(&id).await?.details();
                Ok(Outcome::Now(self.encode(&task, history_length)))
            }
            Method::CancelTask => self.cancel(request.params()?).await.map(Outcome::Now),
            Method::ListTasks => self.list(request.params()?).await.map(Outcome::Now),
            Method::SetPush | Method::GetPush | Method::ListPush | Method::DeletePush => {
                self.configure_push(method, request).await.map(Outcome::Now)
            }
            Method::GetExtendedCard => {
                Err(Code::UnsupportedOperation.error("the agent has no extended card"))
            }
        }
    }

    async fn subscribe(&self, TaskParams { id, history_length }: TaskParams) -> Result<Outcome> {
        let handle = self.find(&id).await?;
        if handle.snapshot().state.is_finished() {
            let text = format!("task {id} has ended, so it has no further events");
            return Err(Code::UnsupportedOperation.error(text));
        }
        Ok(Outcome::Subscription(self.follow(handle, history_length)))
    }

    async fn cancel(&self, TaskParams { id, history_length }: TaskParams) -> Result<RawJson> {
        let handle = self.find(&id).await?;
        let canceled = self.agents.cancel(self.caller, &id).await;
        canceled.map_err(|error| on_conflict(Code::TaskNotCancelable, error))?;
        Ok(self.encode(&handle.details(), history_length))
    }

    fn encode(&self, task: &AgentTask, history_length: Option<usize>) -> RawJson {
        View { version: self.version, task }.encode(history_length.unwrap_or(usize::MAX))
    }

    fn follow(&self, handle: TaskHandle, history_length: Option<usize>) -> ObservedTask {
        let history_length = history_length.unwrap_or(usize::MAX);
        ObservedTask { handle, version: self.version, history_length }
    }

    /// Returns a task of this agent. One that the caller cannot read is reported as missing.
    async fn find(&self, id: &str) -> Result<TaskHandle> {
        // A tool can have the name of an agent.
        let is_own = |task: AgentTask| {
            task.agent.as_deref() == Some(self.agent)
                && task.target != Target::Tool(self.agent.to_owned()).to_string()
        };
        match self.agents.watch(self.caller, id).await {
            Ok(handle) if is_own(handle.snapshot()) => Ok(handle),
            Err(error) if !matches!(error.kind, ErrorKind::NotFound | ErrorKind::Denied) => {
                Err(error.into())
            }
            Ok(_) | Err(_) => Err(Code::TaskNotFound.error(format!("task {id} does not exist"))),
        }
    }

    /// Starts or continues a task. A repeated message gets the task that has taken it. It also
    /// stores the request's push configuration. A blocking call is answered when the task is
    /// *settled*: it has ended or waits for the caller's input.
    async fn send(&self, params: SendParams, is_streaming: bool) -> Result<Outcome> {
        let message = params.message.validated()?;
        let metadata = params.metadata.unwrap_or_default();
        let mut configuration = params.configuration.unwrap_or_default();
        let push = configuration.task_push_notification_config.take();
        let webhook = push.map(|config| self.webhook(config)).transpose()?;
        let modes = configuration.accepted_output_modes.take();

        let handle = match message.task_id.clone() {
            Some(id) => self.answer(&id, message, metadata, modes).await?,
            None => self.start(message, metadata, modes).await?,
        };
        if let Some(webhook) = webhook {
            self.agents.webhooks().put(self.caller, handle.id(), webhook).await?;
        }

        let task = self.follow(handle, configuration.history_length);
        Ok(if is_streaming {
            Outcome::Events(task)
        } else if configuration.is_blocking() {
            Outcome::WhenSettled(task)
        } else {
            let view = View { version: self.version, task: &task.handle.details() };
            Outcome::Now(view.task_event(task.history_length))
        })
    }

    /// Creates the task for a message that names none.
    async fn start(
        &self,
        message: Message,
        metadata: RawObject,
        output_modes: Option<Vec<String>>,
    ) -> Result<TaskHandle> {
        let input = message.input();
        let key = params::fingerprint(self.caller.user(), self.agent, &message, &input);
        let traceparent = self.headers.get("traceparent").and_then(|value| value.to_str().ok());
        let timeout = params::duration(&metadata, "timeout_ms")?;

        let invocation = Invocation {
            task: metadata.get("task").and_then(RawJson::parse).unwrap_or_default(),
            timeout: Some(timeout.unwrap_or(TIMEOUT)),
            extend_on_progress: timeout.is_none(),
            input_timeout: params::duration(&metadata, "input_timeout_ms")?,
            // The default is the message's fingerprint, so that a repeated message gets the same
            // context.
            context_id: Some(message.context_id.clone().unwrap_or_else(|| key.clone())),
            idempotency_key: Some(key),
            message_id: Some(message.message_id.clone()),
            metadata: message.into_metadata(metadata, output_modes),
            traceparent: traceparent.map(str::to_owned),
            ..Invocation::new(Target::Agent(self.agent.to_owned()), input)
        };
        Ok(self.agents.invoke(self.caller, invocation).await?)
    }

    /// Answers the question of a task.
    async fn answer(
        &self,
        id: &str,
        message: Message,
        metadata: RawObject,
        output_modes: Option<Vec<String>>,
    ) -> Result<TaskHandle> {
        let task = self.find(id).await?.snapshot();
        if message.context_id.as_deref().is_some_and(|named| named != task::context_id(&task)) {
            return Err(invalid(format!("task {id} belongs to another context")));
        }

        let answer = TaskAnswer {
            input: message.input(),
            message_id: Some(message.message_id.clone()),
            metadata: message.into_metadata(metadata, output_modes),
            ..TaskAnswer::default()
        };
        let answered = self.agents.answer(self.caller, id, answer).await;
        answered.map_err(|error| on_conflict(Code::UnsupportedOperation, error))
    }

    async fn list(&self, params: ListParams) -> Result<RawJson> {
        let TaskPage { tasks, total, next } = match params.query(self.version, self.agent)? {
            Some(query) => self.agents.list_tasks(self.caller, query).await?,
            None => TaskPage { tasks: Vec::new(), total: 0, next: None },
        };

        let encode = |mut task: AgentTask| {
            if params.include_artifacts != Some(true) {
                task.output = None;
            }
            // Replace large values by a note, so that one user's large or malformed
            // value cannot make the page unreadable for the others.
            let turns = task.history.iter_mut().map(|turn| &mut turn.content);
            for content in turns.chain(&mut task.input).chain(&mut task.output) {
                if is_large(content) {
                    *content = RawJson::of("This content is too large for a list; use GetTask.");
                }
            }
            escape_references(&self.encode(&task, params.history_length))
        };

        Ok(RawJson::of(&TaskList {
            tasks: tasks.into_iter().map(encode).collect(),
            next_page_token: next.unwrap_or_default(),
            page_size: params.page_size()?,
            total_size: total,
        }))
    }

    fn require_push(&self) -> Result<()> {
        let text = "push notifications are disabled; list their receivers in agents.push_hosts";
        let is_enabled = self.agents.options().notifier.is_some();
        if is_enabled { Ok(()) } else { Err(Code::PushNotSupported.error(text)) }
    }

    /// Checks a configuration. One without an id is identified by its URL, so a retry adds none.
    fn webhook(&self, mut config: PushConfig) -> Result<Webhook> {
        self.require_push()?;
        let id = config.id.take().filter(|id| !id.is_empty());
        let id = id.unwrap_or_else(|| params::digest(&config.url));
        let webhook = config.into_webhook(self.version, id);
        self.agents.webhooks().check(&webhook)?;
        Ok(webhook)
    }

    /// Sets, deletes, lists or gets the configurations of a task's push notifications.
    async fn configure_push(&self, method: Method, request: &Request) -> Result<RawJson> {
        self.require_push()?;
        let version = self.version;
        let webhooks = self.agents.webhooks();
        let params: PushParams = request.params()?;
        let (task_id, config_id) = match version {
            Version::V1 => (params.task_id, params.id),
            Version::V03 => (params.task_id.or(params.id), params.push_notification_config_id),
        };
        let task_id = task_id.ok_or_else(|| invalid("the id of the task is missing"))?;
        self.find(&task_id).await?;

        let describe = |webhook: &Webhook| push::describe(version, &task_id, webhook);
        let result = if method == Method::SetPush {
            // Version 0.3 nests the configuration. In 1.0, its fields are the parameters.
            let config = match params.push_notification_config {
                Some(config) => config,
                None => request.params()?,
            };
            let webhook = self.webhook(config)?;
            webhooks.put(self.caller, &task_id, webhook.clone()).await?;
            describe(&webhook)
        } else if method == Method::DeletePush {
            let id = config_id.ok_or_else(|| invalid("the id of the configuration is missing"))?;
            webhooks.delete(self.caller, &task_id, &id).await?;
            version.select(json!({}), json!(null))
        } else if method == Method::ListPush {
            let stored = webhooks.list(self.caller, &task_id).await?;
            let configs: Vec<_> = stored.iter().map(describe).collect();
            version.select(json!({ "configs": configs, "nextPageToken": "" }), json!(configs))
        } else {
            let stored = webhooks.list(self.caller, &task_id).await?;
            let found = match config_id {
                Some(id) => stored.iter().find(|webhook| webhook.id == id),
                None => stored.first(),
            };
            let text = "the task has no such configuration of push notifications";
            describe(found.ok_or_else(|| Code::TaskNotFound.error(text))?)
        };
        Ok(result.into())
    }
}

/// Converts an error, with `code` if the task is in the wrong state.
fn on_conflict(code: Code, error: mq9::Error) -> rpc::Error {
    if error.kind == ErrorKind::Conflict { code.error(error.message) } else { error.into() }
}
