//! `/agents` and `/agent-*`: AI agents, tools and tasks. The mq9 service authorizes every
//! operation.

use std::time::Duration;

use admin_api::{
    Agent, AgentMatches, AgentQuery, AgentTask, AgentTaskFilter, NewAgentTask, RawJson, TaskAnswer,
    TaskQuery, TaskStepResult, Tool, WaitQuery,
};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use axum::response::IntoResponse as _;
use mq9::agents::Agents;
use service::Caller;

use super::mailboxes::failed;
use super::prelude::*;
use crate::api::pagination::PageRequest;
use crate::api::sse;

/// The longest wait for the end of a task or run, in milliseconds.
const WAIT_MS_MAX: u64 = 5_000;
/// Maximum number of agents or runs on a page.
const PAGE_MAX: usize = 1_000;
/// Maximum number of tasks on a page.
const TASKS_MAX: usize = 100;

define_routes!(
    list,
    register,
    show,
    deregister,
    search,
    list_tools,
    register_tool,
    deregister_tool,
    list_tasks,
    invoke,
    show_task,
    show_task_step,
    cancel_task,
    answer_task,
    retry_task
);

/// Returns the agents of the selected tenant, and the caller.
pub(super) async fn open(cx: &ApiContext) -> ApiResult<(Agents, Caller)> {
    let caller = Caller::from(cx.with_handle(|handle, conn| handle.caller(conn)));
    let tenant = cx.services()?.running.mq9.tenant(&caller.tenant).await;
    Ok((tenant.map_err(|error| failed(cx, error))?.agents, caller))
}

pub(super) fn respond<T>(cx: &ApiContext, result: mq9::Result<T>) -> ApiResult<Json<T>> {
    result.map(Json).map_err(|error| failed(cx, error))
}

/// Performs a change and records it in the audit log.
pub(super) async fn audited<T>(
    cx: &ApiContext,
    action: String,
    change: impl Future<Output = mq9::Result<T>>,
) -> ApiResult<Json<T>> {
    let audited = cx.begin_audit(action);
    let result = change.await;
    audited.end(result.is_err());
    respond(cx, result)
}

/// Takes the fields that the body lacks from the headers `Idempotency-Key` and `traceparent`.
pub(super) fn fill_from_headers(
    headers: &HeaderMap,
    idempotency_key: &mut Option<String>,
    traceparent: &mut Option<String>,
) {
    for (name, field) in [("idempotency-key", idempotency_key), ("traceparent", traceparent)] {
        if let Some(value) = headers.get(name) {
            field.get_or_insert_with(|| String::from_utf8_lossy(value.as_bytes()).into_owned());
        }
    }
}

pub(super) fn paginator(request: PageRequest) -> ApiResult<Paginator> {
    let mut paginator = Paginator::of(request)?;
    paginator.limit = paginator.limit.min(PAGE_MAX);
    Ok(paginator)
}

pub(super) fn wait_of(query: WaitQuery) -> ApiResult<Duration> {
    match query.wait_ms.unwrap_or(0) {
        wait_ms @ ..=WAIT_MS_MAX => Ok(Duration::from_millis(wait_ms)),
        _ => Err(HttpError::invalid(format!("wait_ms must be at most {WAIT_MS_MAX}"))),
    }
}

/// Lists the agents that the caller can describe, ordered by name.
#[route(get, "/agents", AnsweredBy::Home)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Agent>>> {
    let (agents, caller) = open(&cx).await?;
    let paginator = paginator(request.page)?;
    let found = agents.list(&caller, &paginator.after, |name| paginator.matches(name));
    Ok(Json(mq9::page(found, paginator.limit, |agent| &agent.name)))
}

/// Registers or updates an agent from an A2A agent card or the simple form.
#[route(post, "/agents", AnsweredBy::Home)]
async fn register(cx: ApiContext, Body(document): Body<RawJson>) -> ApiResult<Json<Agent>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.register(&caller, document).await)
}

/// Returns an agent.
#[route(get, "/agents/{name}", AnsweredBy::Home)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Agent>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.agent(&caller, &name).await)
}

/// Deregisters an agent. Its queued tasks fail, and its mailbox stays.
#[route(delete, "/agents/{name}", AnsweredBy::Home)]
async fn deregister(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let (agents, caller) = open(&cx).await?;
    let removal = agents.deregister(&caller, &name);
    respond(&cx, removal.await).map(|_| StatusCode::NO_CONTENT)
}

/// Searches agents by capability, by words or by meaning.
#[route(get, "/agent-search", AnsweredBy::Home)]
async fn search(
    cx: ApiContext,
    PlainQuery(query): PlainQuery<AgentQuery>,
) -> ApiResult<Json<AgentMatches>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.discover(&caller, query).await)
}

/// Lists the tools that the caller can describe, ordered by name.
#[route(get, "/agent-tools", AnsweredBy::Home)]
async fn list_tools(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Tool>>> {
    let (agents, caller) = open(&cx).await?;
    let paginator = paginator(request.page)?;
    let tools = agents.tools(&caller, &paginator.after, |name| paginator.matches(name));
    respond(&cx, tools.map(|tools| mq9::page(tools, paginator.limit, |tool| &tool.name)))
}

/// Registers or updates a tool.
#[route(post, "/agent-tools", AnsweredBy::Home)]
async fn register_tool(cx: ApiContext, Body(document): Body<RawJson>) -> ApiResult<Json<Tool>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.register_tool(&caller, document).await)
}

/// Deregisters a tool. Its queued tasks fail, and its mailbox stays.
#[route(delete, "/agent-tools/{name}", AnsweredBy::Home)]
async fn deregister_tool(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let (agents, caller) = open(&cx).await?;
    let removal = agents.deregister_tool(&caller, &name);
    respond(&cx, removal.await).map(|_| StatusCode::NO_CONTENT)
}

/// Lists the tasks that the caller can read, newest first. `match` applies to the name of the agent,
/// tool or capability. A page has at most 100 tasks.
#[route(get, "/agent-tasks", AnsweredBy::Home)]
async fn list_tasks(
    cx: ApiContext,
    request: ListQuery<AgentTaskFilter>,
) -> ApiResult<Json<Page<AgentTask>>> {
    let (agents, caller) = open(&cx).await?;
    let paginator = paginator(request.page)?;

    let AgentTaskFilter { state, agent, context_id, run_id, details } = request.filter;
    let limit = u32::try_from(paginator.limit.min(TASKS_MAX)).ok();
    let after = Some(paginator.after.clone()).filter(|after| !after.is_empty());
    let query = TaskQuery {
        state,
        agent,
        context_id,
        run_id,
        details,
        limit,
        after,
        ..TaskQuery::default()
    };

    let Json(mut page) = respond(&cx, agents.list_tasks(&caller, query).await)?;
    page.tasks.retain(|task| {
        // A target is a kind and a name, separated by a space.
        let requested = task.target.split_once(' ').map_or("", |(_, name)| name);
        paginator.matches(requested) || task.agent.iter().any(|name| paginator.matches(name))
    });
    Ok(Json(Page { items: page.tasks, next: page.next }))
}

/// Invokes an agent or a tool. The response does not wait for the result. The headers
/// `Idempotency-Key` and `traceparent` can replace those fields.
#[route(post, "/agent-tasks", AnsweredBy::Home)]
async fn invoke(
    cx: ApiContext,
    headers: HeaderMap,
    Body(mut new): Body<NewAgentTask>,
) -> ApiResult<Json<AgentTask>> {
    let (agents, caller) = open(&cx).await?;
    cx.admit_message(new.task.len() + new.input.get().len()).await?;
    fill_from_headers(&headers, &mut new.idempotency_key, &mut new.traceparent);
    let invocation = new.try_into().map_err(|error| failed(&cx, error))?;
    respond(&cx, agents.invoke(&caller, invocation).await.map(|task| task.snapshot()))
}

/// Returns a task with its input, its history and its result.
///
/// With `Accept: text/event-stream`, the response has its partial results, its states and its end as
/// server-sent events. They resume after `Last-Event-ID`, or after the parameter `last_event_id`.
#[route(
    get,
    "/agent-tasks/{id}",
    AnsweredBy::Home,
    responses((
        status = 200,
        content((AgentTask = "application/json"), (String = "text/event-stream"))
    ))
)]
async fn show_task(
    cx: ApiContext,
    Path(id): Path<String>,
    PlainQuery(query): PlainQuery<WaitQuery>,
    parts: Parts,
) -> ApiResult<Response> {
    if sse::followed(&parts.method, &parts.uri, &parts.headers).is_some() {
        return super::task_events::follow(cx, &id, &parts.headers).await;
    }

    let (agents, caller) = open(&cx).await?;
    let Json(mut task) = respond(&cx, agents.watch(&caller, &id).await)?;
    // After the wait, the task is returned in whichever state it has.
    drop(tokio::time::timeout(wait_of(query)?, task.settled()).await);
    Ok(Json(task.details()).into_response())
}

/// Returns the saved result of a step, to the owner of the agent or to a user who can consume it. A
/// completed task has none.
#[route(get, "/agent-tasks/{id}/steps/{step}", AnsweredBy::Home)]
async fn show_task_step(
    cx: ApiContext,
    Path((id, step)): Path<(String, String)>,
) -> ApiResult<Json<TaskStepResult>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.task_step(&caller, &id, &step).await)
}

/// Cancels a task and removes it from the agent's mailbox.
#[route(post, "/agent-tasks/{id}/cancel", AnsweredBy::Home)]
async fn cancel_task(cx: ApiContext, Path(id): Path<String>) -> ApiResult<Json<AgentTask>> {
    let (agents, caller) = open(&cx).await?;
    audited(&cx, format!("cancel task {id}"), agents.cancel(&caller, &id)).await
}

/// Answers the question of a task's agent. The response does not wait for the result.
#[route(post, "/agent-tasks/{id}/input", AnsweredBy::Home)]
async fn answer_task(
    cx: ApiContext,
    Path(id): Path<String>,
    Body(answer): Body<TaskAnswer>,
) -> ApiResult<Json<AgentTask>> {
    let (agents, caller) = open(&cx).await?;
    let answered = audited(&cx, format!("answer task {id}"), agents.answer(&caller, &id, answer));
    answered.await.map(|Json(task)| Json(task.snapshot()))
}

/// Starts a new task with the target and the input of one that has ended. Unless that task has
/// completed, the new one keeps its saved steps. The header `Idempotency-Key` makes the request safe
/// to repeat.
#[route(post, "/agent-tasks/{id}/retry", AnsweredBy::Home)]
async fn retry_task(
    cx: ApiContext,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> ApiResult<Json<AgentTask>> {
    let (agents, caller) = open(&cx).await?;
    let mut key = None;
    fill_from_headers(&headers, &mut key, &mut None);
    let retried = audited(&cx, format!("retry task {id}"), agents.retry(&caller, &id, key));
    retried.await.map(|Json(task)| Json(task.snapshot()))
}
