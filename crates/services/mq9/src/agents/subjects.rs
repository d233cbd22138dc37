//! The NATS subjects `$mq9.AI.AGENT.*` and `$mq9.AI.API.*`, as `docs/protocols/agents.md` specifies
//! them.

use std::time::Duration;

use admin_api::{Agent, AgentQuery, NewAgentTask, TaskState};
use model::json_memory::{HANDLER_COPIES, parsed_bytes};
use model::record::Record;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use service::Caller;

use super::environment::{check_length, invalid};
use super::registration::agent_name;
use super::tasks::VALUE_BYTES_MAX;
use super::{Agents, Invocation, Target};
use crate::error::{Error, ErrorKind, Result};
use crate::json::page;

/// The longest wait of a status request.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Maximum size of a request in bytes.
const REQUEST_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;
/// Maximum number of tools or pipelines in a reply.
const LIST_MAX: usize = 100;

/// `AGENT.UNREGISTER`, `AGENT.REPORT` and `API.AGENT.HEARTBEAT`.
#[derive(Deserialize)]
struct Report {
    name: Option<String>,
    mailbox: Option<String>,
    report_info: Option<String>,
}

/// `API.TASK.STATUS` and `API.RUN.STATUS`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Status {
    wait_ms: u64,
    partials_from: Option<u64>,
}

/// `API.TOOL.LIST` and `API.PIPELINE.LIST`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct List {
    after: String,
}

/// One request.
struct Call<'a> {
    agents: &'a Agents,
    caller: &'a Caller,
    operation: &'a str,
    record: &'a Record,
}

/// Executes the request to `$mq9.AI.<operation>`, and returns the object of the reply.
pub(crate) async fn call(
    agents: &Agents,
    caller: &Caller,
    operation: &str,
    record: &Record,
) -> Result<Value> {
    check_length("the subject", operation, 256)?;
    if record.value.as_ref().is_some_and(|value| value.len() > REQUEST_BYTES_MAX) {
        return Err(invalid(format!("a request has at most {REQUEST_BYTES_MAX} bytes")));
    }
    let parsed = parsed_bytes(record.value.as_deref().unwrap_or_default());
    let _charge = agents.env.reserve(parsed.saturating_mul(HANDLER_COPIES))?;
    let call = Call { agents, caller, operation, record };
    let mut tokens = operation.splitn(4, '.');
    let [api, kind, verb, name] = std::array::from_fn(|_| tokens.next().unwrap_or_default());
    let mut reply = match kind {
        _ if api != "API" => call.version_2().await,
        "AGENT" => call.agent(verb, name).await,
        "TOOL" => call.tool(verb, name).await,
        "TASK" => call.task(verb, name).await,
        "PIPELINE" => call.pipeline(verb, name).await,
        "RUN" => call.run(verb, name).await,
        _ => Err(call.unknown()),
    }?;
    if reply["error"].is_null() {
        reply["error"] = "".into();
    }
    Ok(reply)
}

impl Call<'_> {
    fn body<T: DeserializeOwned>(&self) -> Result<T> {
        crate::json::parse(self.operation, self.record)
    }

    /// Returns the body and its field `wait`, which is `true` by default.
    fn body_and_wait<T: DeserializeOwned>(&self) -> Result<(T, bool)> {
        let mut fields: Map<String, Value> = self.body()?;
        let malformed =
            |e: serde_json::Error| invalid(format!("invalid {} payload: {e}", self.operation));
        let wait = serde_json::from_value(fields.remove("wait").unwrap_or(Value::Bool(true)));
        Ok((serde_json::from_value(fields.into()).map_err(malformed)?, wait.map_err(malformed)?))
    }

    fn unknown(&self) -> Error {
        Error::new(
            ErrorKind::NotFound,
            format!("unrecognized mq9 subject: $mq9.AI.{}", self.operation),
        )
    }

    async fn version_2(&self) -> Result<Value> {
        let Self { agents, caller, .. } = *self;
        match self.operation {
            "AGENT.REGISTER" => self.agent("REGISTER", "").await,
            "AGENT.DISCOVER" => self.agent("DISCOVER", "").await,
            "AGENT.UNREGISTER" => {
                agents.deregister(caller, &self.name_in(&self.body()?)?).await.map(object)
            }
            "AGENT.REPORT" => {
                let report: Report = self.body()?;
                let name = self.name_in(&report)?;
                agents.heartbeat(caller, &name, report.report_info).await.map(object)
            }
            _ => Err(self.unknown()),
        }
    }

    /// The SDKs of version 2 identify an agent by its name or by its mailbox.
    fn name_in(&self, report: &Report) -> Result<String> {
        match (report.name.as_deref().filter(|name| !name.is_empty()), &report.mailbox) {
            (Some(name), _) => Ok(agent_name(name)),
            (None, Some(mailbox)) => self.agents.registry.agent_with_mailbox(self.caller, mailbox),
            (None, None) => Err(invalid("agent name must not be empty")),
        }
    }

    async fn agent(&self, verb: &str, name: &str) -> Result<Value> {
        let Self { agents, caller, .. } = *self;
        match (verb, name.is_empty()) {
            ("REGISTER", true) => agents.register(caller, self.body()?).await.map(object),
            ("DEREGISTER", false) => agents.deregister(caller, name).await.map(object),
            ("STATUS", false) => agents.agent(caller, name).await.map(object),
            ("INFO", false) => {
                let mut info = self.with_document(agents.agent(caller, name).await?);
                info["agent_card"] = agents.agent_card(caller, name).await?;
                Ok(info)
            }
            ("HEARTBEAT", false) => {
                let report: Report = self.body()?;
                agents.heartbeat(caller, name, report.report_info).await.map(object)
            }
            ("LIST" | "DISCOVER", true) => {
                let mut matches = agents.discover(caller, self.body::<AgentQuery>()?).await?;
                let found = std::mem::take(&mut matches.agents);
                let mut reply = object(matches);
                reply["agents"] =
                    found.into_iter().map(|agent| self.with_document(agent)).collect();
                Ok(reply)
            }
            ("INVOKE", _) => {
                let (mut new, wait) = self.body_and_wait::<NewAgentTask>()?;
                if !name.is_empty() {
                    new.agent = Some(name.to_owned());
                }
                if new.tool.is_some() {
                    return Err(invalid("invoke a tool with API.TOOL.INVOKE"));
                }
                self.invoke(new.try_into()?, wait).await
            }
            _ => Err(self.unknown()),
        }
    }

    /// Adds the registered fields that the server does not know, and those that version 2 has.
    fn with_document(&self, agent: Agent) -> Value {
        let found = self.agents.registry.registration(&Target::Agent(agent.name.clone()));
        let mut item = object(&agent);
        let (Ok(registration), Some(fields)) = (found, item.as_object_mut()) else { return item };
        let document = registration.parsed();
        let info = document["payload"].as_str().unwrap_or(&registration.document);
        fields.insert("agent_info".to_owned(), info.into());
        fields.insert("agent_id".to_owned(), agent.name.into());
        for (key, value) in document.as_object().into_iter().flatten() {
            if !matches!(key.as_str(), "error" | "code" | "score") {
                fields.entry(key).or_insert_with(|| value.clone());
            }
        }
        item
    }

    async fn invoke(&self, invocation: Invocation, wait: bool) -> Result<Value> {
        let mut handle = self.agents.invoke(self.caller, invocation).await?;
        if !wait {
            return Ok(object(handle.snapshot()));
        }
        tokio::select! {
            task = handle.finish() => Ok(with_error(object(&task), task.state, task.error)),
            () = self.caller.disconnected() => Ok(object(())),
        }
    }

    async fn tool(&self, verb: &str, name: &str) -> Result<Value> {
        let Self { agents, caller, .. } = *self;
        match (verb, name.is_empty()) {
            ("REGISTER", true) => agents.register_tool(caller, self.body()?).await.map(object),
            ("DEREGISTER", false) => agents.deregister_tool(caller, name).await.map(object),
            ("LIST", true) => {
                let List { after } = self.body()?;
                let page =
                    page(agents.tools(caller, &after, |_| true)?, LIST_MAX, |tool| &tool.name);
                Ok(json!({ "tools": page.items, "next": page.next }))
            }
            ("INVOKE", false) => {
                self.invoke(Invocation::new(Target::Tool(name.to_owned()), self.body()?), true)
                    .await
            }
            _ => Err(self.unknown()),
        }
    }

    async fn task(&self, verb: &str, id: &str) -> Result<Value> {
        let Self { agents, caller, .. } = *self;
        match (verb, id.is_empty()) {
            ("REPLY", false) => {
                let (id, token) = id.split_once('.').unwrap_or((id, ""));
                agents.tasks.reply(caller, id, token, self.body()?).await.map(object)
            }
            ("CANCEL", false) => agents.cancel(caller, id).await.map(object),
            ("STATUS", false) => {
                let Status { wait_ms, partials_from } = self.body()?;
                let (wait, mut handle) = (wait_of(wait_ms)?, agents.watch(caller, id).await?);
                let ready = handle.wait_for_partial(partials_from.unwrap_or(u64::MAX));
                tokio::select! {
                    _ = tokio::time::timeout(wait, ready) => {}
                    () = caller.disconnected() => {}
                }
                let mut reply = object(handle.snapshot());
                if let Some((partials, next)) = partials_from.map(|from| handle.partials(from)) {
                    reply["partials"] = partials.into();
                    reply["next_partial"] = next.into();
                }
                Ok(reply)
            }
            _ => Err(self.unknown()),
        }
    }

    async fn pipeline(&self, verb: &str, name: &str) -> Result<Value> {
        let Self { agents, caller, .. } = *self;
        match (verb, name.is_empty()) {
            ("CREATE", true) => agents.put_pipeline(caller, self.body()?).await.map(object),
            ("DELETE", false) => agents.delete_pipeline(caller, name).await.map(object),
            ("LIST", true) => {
                let List { after } = self.body()?;
                let later = agents.pipelines(caller).into_iter().filter(|found| found.name > after);
                let page = page(later, LIST_MAX, |found| &found.name);
                Ok(json!({ "pipelines": page.items, "next": page.next }))
            }
            ("RUN", false) => {
                let (new, wait) = self.body_and_wait()?;
                let run = agents.start_run(caller, name, new).await?;
                if !wait {
                    return Ok(object(run));
                }
                let run = agents.run(caller, &run.run_id, Duration::MAX).await?;
                Ok(with_error(object(&run), run.state, run.error))
            }
            _ => Err(self.unknown()),
        }
    }

    async fn run(&self, verb: &str, id: &str) -> Result<Value> {
        let Self { agents, caller, .. } = *self;
        match (verb, id.is_empty()) {
            ("CANCEL", false) => agents.cancel_run(caller, id).await.map(object),
            ("STATUS", false) => {
                let Status { wait_ms, partials_from: None } = self.body()? else {
                    return Err(invalid(
                        "a run has no partial results; ask for the task of a step",
                    ));
                };
                agents.run(caller, id, wait_of(wait_ms)?).await.map(object)
            }
            _ => Err(self.unknown()),
        }
    }
}

fn wait_of(wait_ms: u64) -> Result<Duration> {
    let wait = Some(Duration::from_millis(wait_ms)).filter(|wait| *wait <= WAIT_MAX);
    wait.ok_or_else(|| invalid(format!("wait_ms must be at most {}", WAIT_MAX.as_millis())))
}

/// Converts a structure to a JSON object, and `()` to an empty one.
fn object(value: impl Serialize) -> Value {
    serde_json::to_value(value).ok().filter(Value::is_object).unwrap_or_else(|| json!({}))
}

/// Marks the reply to a request that has waited for a result as an error, unless it has completed.
fn with_error(mut reply: Value, state: TaskState, reason: Option<String>) -> Value {
    let code = match state {
        TaskState::Completed => return reply,
        TaskState::Failed => 502,
        TaskState::TimedOut => 408,
        TaskState::Canceled => 409,
        TaskState::Queued | TaskState::Working => 503,
    };
    reply["error"] = reason.unwrap_or_else(|| "the result is not available yet".to_owned()).into();
    reply["code"] = code.into();
    reply
}
