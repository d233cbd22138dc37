//! The server's own tools: mailboxes, discovery, tasks, and the inspection of streams and lag.

use std::time::Duration;

use admin_api::{AgentQuery, NewAgentTask, PageQuery, RawJson, RawObject, TaskAnswer};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures_util::future::BoxFuture;
use mq9::agents::{AgentReply, TaskHandle};
use mq9::mailbox::{
    Fetch, MailboxQuery, Message, NewMailbox, NewMessage, Outcome, Priority, Query, Start,
};
use mq9::{Error, ErrorKind, Result};
use rmcp::model::{Tool, ToolAnnotations};
use serde::de::DeserializeOwned;
use serde_json::{Map, json};

use super::Handler;
use super::arguments::{
    AckMessage, AnswerTask, CancelTask, CreateMailbox, DeleteMessage, DiscoverAgents,
    FetchMessages, GetTask, InvokeAgent, ListMailboxes, ListPage, QueryMailbox, RegisterAgent,
    RegisterTool, ReplyTask, SendMessage, Unregister,
};
use super::exact::Call;
use crate::large_values::{ValueReader, escape_references, has_references};
use crate::session::{Listing, Session};

/// The default and the maximum time for which a call waits for a task, in milliseconds.
const WAIT_MS: u64 = 30_000;
const WAIT_MS_MAX: u64 = 60_000;

/// What a tool does to the server. Clients use it to decide whether to ask the user first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Reads,
    Adds,
    Removes,
}

/// One of the server's tools.
pub(super) struct Builtin {
    name: &'static str,
    description: &'static str,
    effect: Effect,
    with_schema: fn(Tool) -> Tool,
    /// Runs the tool. The result is a JSON object.
    pub(super) run: for<'a> fn(&'a Handler) -> BoxFuture<'a, Result<RawJson>>,
}

/// Defines a tool from its name, its effect, its function with the type of the arguments, and its
/// description.
/// The function gets the session, the arguments, and optionally another field of the [`Handler`].
macro_rules! tool {
    ($name:literal, $effect:ident, $run:ident($arguments:ty $(, $field:ident)?), $description:literal) => {
        Builtin {
            name: $name,
            description: $description,
            effect: Effect::$effect,
            with_schema: Tool::with_input_schema::<$arguments>,
            run: |handler| {
                Box::pin(async move {
                    let arguments = parse(&handler.call.arguments)?;
                    $run(&handler.session, arguments $(, &handler.$field)?).await
                })
            },
        }
    };
}

#[rustfmt::skip]
static BUILTINS: &[Builtin] = &[
    tool!("mq9_create_mailbox", Adds, create_mailbox(CreateMailbox),
        "Creates a durable mailbox and returns its mail_address."),
    tool!("mq9_list_mailboxes", Reads, list_mailboxes(ListMailboxes),
        "Lists the mailboxes that you can see, with their numbers of messages."),
    tool!("mq9_send_message", Adds, send_message(SendMessage),
        "Stores a message in a mailbox, where it waits until the recipient fetches it."),
    tool!("mq9_fetch_messages", Adds, fetch_messages(FetchMessages),
        "Returns the next messages of a mailbox, highest priority first. With a group_name, a \
         message is returned again until you acknowledge it. A payload with the type task needs \
         no acknowledgement: pass its reply_to to mq9_reply_task."),
    tool!("mq9_ack_message", Adds, ack_message(AckMessage),
        "Marks a message, and the earlier ones of its priority, as processed by a group."),
    tool!("mq9_query_mailbox", Reads, query_mailbox(QueryMailbox),
        "Searches the messages of a mailbox, including acknowledged ones."),
    tool!("mq9_delete_message", Removes, delete_message(DeleteMessage),
        "Deletes a message from a mailbox."),
    tool!("mq9_register_agent", Adds, register_agent(RegisterAgent),
        "Registers or updates an agent, so that others can discover it and send to its mailbox."),
    tool!("mq9_unregister_agent", Removes, unregister_agent(Unregister),
        "Removes an agent from the registry."),
    tool!("mq9_register_tool", Adds, register_tool(RegisterTool),
        "Registers or updates a tool, which other MCP clients can then call. Each call arrives as \
         a task in the tool's mailbox."),
    tool!("mq9_unregister_tool", Removes, unregister_tool(Unregister),
        "Removes a registered tool."),
    tool!("mq9_discover_agents", Reads, discover_agents(DiscoverAgents),
        "Finds agents by capability, keywords or meaning. Without arguments, it lists all agents."),
    tool!("mq9_invoke_agent", Removes, invoke_agent(InvokeAgent, call),
        "Gives a task to an agent and waits for its output. If the state is still queued or \
         working, call mq9_get_task later. If it is input_required, call mq9_answer_task."),
    tool!("mq9_answer_task", Removes, answer_task(AnswerTask),
        "Answers the question of a task that you have started, and waits for its output."),
    tool!("mq9_reply_task", Adds, reply_task(ReplyTask),
        "Replies to a task that you have fetched from your mailbox, with exactly one of output, \
         error, partial and question."),
    tool!("mq9_get_task", Reads, get_task(GetTask),
        "Returns the state of a task, and its output once it has completed."),
    tool!("mq9_cancel_task", Removes, cancel_task(CancelTask),
        "Cancels a task that has not finished."),
    tool!("robust_list_streams", Reads, list_streams(ListPage),
        "Lists the streams (Kafka topics and JetStream streams) with their sizes and limits."),
    tool!("robust_list_consumer_groups", Reads, list_groups(ListPage),
        "Lists the Kafka consumer groups with their members and their lag in records."),
    tool!("robust_list_consumers", Reads, list_consumers(ListPage),
        "Lists the JetStream consumers with their pending and unacknowledged messages."),
];

/// Returns the tool with a name.
pub(super) fn find(name: &str) -> Option<&'static Builtin> {
    BUILTINS.iter().find(|tool| tool.name == name)
}

/// Returns `true` if the result of a tool can have the large values of tasks. In other results, a
/// reference is a text that any user may have written.
pub(super) fn returns_tasks(name: &str) -> bool {
    returns_one_task(name) || matches!(name, "mq9_fetch_messages" | "mq9_query_mailbox")
}

/// Returns `true` if the result of a tool can be a task with its output.
pub(super) fn returns_one_task(name: &str) -> bool {
    name.ends_with("_task") || name == "mq9_invoke_agent"
}

/// Returns the definitions of the tools that an endpoint offers.
pub(super) fn definitions(handler: &Handler) -> Vec<RawJson> {
    let define = |tool: &Builtin| {
        let hints = ToolAnnotations::new()
            .read_only(tool.effect == Effect::Reads)
            .destructive(tool.effect == Effect::Removes);
        (tool.with_schema)(Tool::new(tool.name, tool.description, Map::new())).annotate(hints)
    };
    let offered = BUILTINS.iter().filter(|tool| handler.offers(tool.name));
    offered.map(|tool| RawJson::of(&define(tool))).collect()
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

pub(super) fn parse<T: DeserializeOwned>(arguments: &RawJson) -> Result<T> {
    serde_json::from_str(arguments.get())
        .map_err(|error| invalid(format!("invalid arguments: {error}")))
}

async fn create_mailbox(session: &Session, arguments: CreateMailbox) -> Result<RawJson> {
    let CreateMailbox { name, ttl, description, public } = arguments;
    let ttl = ttl.map(Duration::from_secs);
    let new = NewMailbox { name, ttl, description, public, ..NewMailbox::default() };
    let created = session.tenant.mailboxes.create(&session.caller, new).await?;
    Ok(json!({ "mail_address": created.address }).into())
}

async fn list_mailboxes(session: &Session, arguments: ListMailboxes) -> Result<RawJson> {
    let ListMailboxes { prefix, after, public } = arguments;
    let query = MailboxQuery { prefix, after, public_only: public, ..MailboxQuery::default() };
    let page = session.tenant.mailboxes.list(&session.caller, query).await;
    Ok(json!({ "mailboxes": page.mailboxes, "next": page.next }).into())
}

async fn send_message(session: &Session, arguments: SendMessage) -> Result<RawJson> {
    let SendMessage { mail_address, payload, priority, key, tags, delay, ttl } = arguments;
    let payload = ValueReader::restore(session, payload).await?;
    let priority = match priority {
        Some(name) => Priority::parse(&name)
            .ok_or_else(|| invalid("priority must be critical, urgent, normal or low"))?,
        None => Priority::default(),
    };

    let message = NewMessage {
        payload: payload.into(),
        priority,
        key,
        tags,
        delay: delay.map(Duration::from_secs),
        ttl: ttl.map(Duration::from_secs),
        ..NewMessage::default()
    };
    let id = session.tenant.mailboxes.send(&session.caller, &mail_address, message).await?;
    Ok(json!({ "msg_id": id }).into())
}

fn parse_start(text: &str) -> Option<Start> {
    match text.split_once(':') {
        None if text == "earliest" => Some(Start::Earliest),
        None if text == "latest" => Some(Start::Latest),
        Some(("time", seconds)) => seconds.parse::<i64>().ok()?.checked_mul(1000).map(Start::Time),
        Some(("id", id)) => id.parse().ok().map(Start::Id),
        _ => None,
    }
}

/// Converts messages. A payload that is not text is returned as `payload_base64`.
fn messages_json(session: &Session, messages: &[Message]) -> RawJson {
    let convert = |message: &Message| {
        let mut json = json!({
            "msg_id": message.id,
            "priority": message.priority.as_str(),
            "sender": message.sender,
            "created_ms": message.created_ms,
            "key": message.key,
            "tags": message.tags,
        });
        match std::str::from_utf8(&message.payload) {
            Ok(text) if !text.contains('\0') => json["payload"] = text.into(),
            Ok(_) | Err(_) => json["payload_base64"] = BASE64.encode(&message.payload).into(),
        }

        // The response expands each reference to a stored large value, unless it is escaped.
        // Any sender can write references, so only those in the payload of a task are expanded.
        let other_fields = RawJson::from(json!([message.sender, message.key, message.tags]));
        let is_task = session.tenant.agents.values().is_task_message(&message.payload);
        if is_task && !has_references(&other_fields) {
            RawJson::from(json)
        } else {
            escape_references(&json.into())
        }
    };

    let messages: Vec<RawJson> = messages.iter().map(convert).collect();
    RawJson::of(&RawObject::from([("messages".to_owned(), RawJson::of(&messages))]))
}

async fn fetch_messages(session: &Session, arguments: FetchMessages) -> Result<RawJson> {
    let FetchMessages { mail_address, group_name, reset_to, max_messages, max_wait_ms, lease_ms } =
        arguments;
    let start = reset_to.as_deref().map_or(Some(Start::Earliest), parse_start);
    let fetch = Fetch {
        group: group_name.filter(|name| !name.is_empty()),
        start: start.ok_or_else(|| invalid("reset_to must be earliest, latest, time:N or id:N"))?,
        reset: reset_to.is_some(),
        limit: max_messages,
        wait: Duration::from_millis(max_wait_ms),
        lease: lease_ms.map(Duration::from_millis),
    };
    let fetched = session.tenant.mailboxes.fetch(&session.caller, &mail_address, fetch).await?;
    Ok(messages_json(session, &fetched))
}

async fn ack_message(session: &Session, arguments: AckMessage) -> Result<RawJson> {
    let AckMessage { mail_address, group_name, msg_id } = arguments;
    let mailboxes = &session.tenant.mailboxes;
    mailboxes.ack(&session.caller, &mail_address, &group_name, msg_id, Outcome::Processed).await?;
    Ok(json!({ "acknowledged": true }).into())
}

async fn query_mailbox(session: &Session, arguments: QueryMailbox) -> Result<RawJson> {
    let QueryMailbox { mail_address, key, tags, since, limit } = arguments;
    let since_ms = since.map(|seconds| seconds.saturating_mul(1000));
    let query = Query { key, tags, since_ms, limit, ..Query::default() };
    Ok(messages_json(
        session,
        &session.tenant.mailboxes.query(&session.caller, &mail_address, query).await?,
    ))
}

async fn delete_message(session: &Session, arguments: DeleteMessage) -> Result<RawJson> {
    let DeleteMessage { mail_address, msg_id } = arguments;
    session.tenant.mailboxes.delete_message(&session.caller, &mail_address, msg_id).await?;
    Ok(json!({ "deleted": true }).into())
}

async fn register_agent(session: &Session, new: RegisterAgent) -> Result<RawJson> {
    Ok(RawJson::of(&session.tenant.agents.register(&session.caller, RawJson::of(&new)).await?))
}

async fn register_tool(session: &Session, new: RegisterTool) -> Result<RawJson> {
    if find(&new.name).is_some() {
        return Err(invalid(format!(
            "{} is one of the server's tools; choose another name",
            new.name
        )));
    }
    Ok(RawJson::of(&session.tenant.agents.register_tool(&session.caller, RawJson::of(&new)).await?))
}

async fn unregister_tool(session: &Session, arguments: Unregister) -> Result<RawJson> {
    session.tenant.agents.deregister_tool(&session.caller, &arguments.name).await?;
    Ok(json!({ "unregistered": true }).into())
}

async fn unregister_agent(session: &Session, arguments: Unregister) -> Result<RawJson> {
    session.tenant.agents.deregister(&session.caller, &arguments.name).await?;
    Ok(json!({ "unregistered": true }).into())
}

async fn discover_agents(session: &Session, arguments: DiscoverAgents) -> Result<RawJson> {
    let DiscoverAgents { capability, text, semantic, online, limit, page } = arguments;
    let query = AgentQuery { capability, text, semantic, online, limit, page };
    Ok(RawJson::of(&session.tenant.agents.discover(&session.caller, query).await?))
}

fn wait_time(wait_ms: u64) -> Result<Duration> {
    if wait_ms > WAIT_MS_MAX {
        return Err(invalid(format!("wait_ms must not exceed {WAIT_MS_MAX}")));
    }
    Ok(Duration::from_millis(wait_ms))
}

/// Returns a task when it has finished or asks a question, or else as it is after `wait`.
async fn await_task(mut handle: TaskHandle, wait: Duration) -> RawJson {
    let settled = tokio::time::timeout(wait, handle.settled()).await;
    RawJson::of(&settled.unwrap_or_else(|_| handle.snapshot()))
}

async fn invoke_agent(session: &Session, arguments: InvokeAgent, call: &Call) -> Result<RawJson> {
    let wait = wait_time(arguments.wait_ms.unwrap_or(WAIT_MS))?;
    let new = NewAgentTask {
        agent: arguments.agent,
        capability: arguments.capability,
        task: arguments.task,
        input: arguments.input,
        timeout_ms: arguments.timeout_ms,
        context_id: arguments.context_id,
        idempotency_key: arguments.idempotency_key,
        traceparent: call.traceparent.clone(),
        ..NewAgentTask::default()
    };
    let handle = session.tenant.agents.invoke(&session.caller, new.try_into()?).await?;
    Ok(await_task(handle, wait).await)
}

async fn answer_task(session: &Session, arguments: AnswerTask) -> Result<RawJson> {
    let AnswerTask { task_id, input, turn, wait_ms } = arguments;
    let wait = wait_time(wait_ms.unwrap_or(WAIT_MS))?;
    let answer = TaskAnswer { input, turn, ..TaskAnswer::default() };
    let handle = session.tenant.agents.answer(&session.caller, &task_id, answer).await?;
    Ok(await_task(handle, wait).await)
}

async fn reply_task(session: &Session, arguments: ReplyTask) -> Result<RawJson> {
    let ReplyTask { reply_to, output, error, partial, question, model } = arguments;
    // Models often write `null` for the arguments that they do not use.
    let has_other = error.is_some() || partial.is_some() || question.is_some();
    let output = output.filter(|output| !(has_other && output.is_null()));
    let reply = AgentReply { output, error, partial, question, model, ..AgentReply::default() };
    session.tenant.agents.reply(&session.caller, &reply_to, reply).await?;
    Ok(json!({ "accepted": true }).into())
}

async fn get_task(session: &Session, arguments: GetTask) -> Result<RawJson> {
    let wait = wait_time(arguments.wait_ms)?;
    let handle = session.tenant.agents.watch(&session.caller, &arguments.task_id).await?;
    Ok(await_task(handle, wait).await)
}

async fn cancel_task(session: &Session, arguments: CancelTask) -> Result<RawJson> {
    Ok(RawJson::of(&session.tenant.agents.cancel(&session.caller, &arguments.task_id).await?))
}

async fn list(session: &Session, listing: Listing, arguments: ListPage) -> Result<RawJson> {
    let page = PageQuery { after: arguments.after, limit: None, pattern: arguments.pattern };
    session.admin.list(listing, page).await.map(RawJson::from).map_err(invalid)
}

async fn list_streams(session: &Session, arguments: ListPage) -> Result<RawJson> {
    list(session, Listing::Streams, arguments).await
}

async fn list_groups(session: &Session, arguments: ListPage) -> Result<RawJson> {
    list(session, Listing::Groups, arguments).await
}

async fn list_consumers(session: &Session, arguments: ListPage) -> Result<RawJson> {
    list(session, Listing::Consumers, arguments).await
}
