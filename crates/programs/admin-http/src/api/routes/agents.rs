//! `/agents` and `/agent-*`: AI agents, tools, tasks, pipelines and runs. The mq9 service authorizes
//! every operation.

use std::time::Duration;

use admin_api::{
    Agent, AgentMatches, AgentPipeline, AgentQuery, AgentTask, NewAgentTask, NewPipelineRun, Page,
    PageQuery, PipelineRun, Tool, WaitQuery,
};
use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use mq9::agents::Agents;
use serde_json::Value;
use service::Caller;

use super::mailboxes::failed;
use super::{ApiContext, ApiResult, HttpError, Routes, routes};
use crate::api::extract::{Body, ListQuery, NoFilter, PlainQuery};
use crate::api::pagination::Paginator;

/// The longest wait for the end of a task or run, in milliseconds.
const WAIT_MS_MAX: u64 = 5_000;
/// Maximum number of agents or runs on a page.
const PAGE_MAX: usize = 1_000;

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list, register))
        .routes(routes!(show, deregister))
        .routes(routes!(search))
        .routes(routes!(list_tools, register_tool))
        .routes(routes!(deregister_tool))
        .routes(routes!(invoke))
        .routes(routes!(show_task))
        .routes(routes!(cancel_task))
        .routes(routes!(list_pipelines, put_pipeline))
        .routes(routes!(show_pipeline, delete_pipeline))
        .routes(routes!(start_run))
        .routes(routes!(list_runs))
        .routes(routes!(show_run))
        .routes(routes!(cancel_run))
}

/// Returns the agents of the selected tenant, and the caller.
async fn open(cx: &ApiContext) -> ApiResult<(Agents, Caller)> {
    let caller = Caller::from(cx.with_handle(|handle, conn| handle.caller(conn)));
    let tenant = cx.services()?.running.mq9.tenant(&caller.tenant).await;
    Ok((tenant.map_err(|error| failed(cx, error))?.agents, caller))
}

fn respond<T>(cx: &ApiContext, result: mq9::Result<T>) -> ApiResult<Json<T>> {
    result.map(Json).map_err(|error| failed(cx, error))
}

/// Performs a change and records it in the audit log.
async fn audited<T>(
    cx: &ApiContext,
    action: String,
    change: impl Future<Output = mq9::Result<T>>,
) -> ApiResult<Json<T>> {
    let audited = cx.begin_audit(action)?;
    let result = change.await;
    audited.end(result.is_err()).await;
    respond(cx, result)
}

/// Returns the name in a document, shortened for the audit log.
fn audit_name(name: Option<&str>) -> String {
    name.unwrap_or_default().chars().take(64).collect()
}

fn paginator(request: ListQuery<NoFilter>) -> ApiResult<Paginator> {
    let mut paginator = Paginator::of(request.page)?;
    paginator.limit = paginator.limit.min(PAGE_MAX);
    Ok(paginator)
}

fn wait_of(query: WaitQuery) -> ApiResult<Duration> {
    match query.wait_ms.unwrap_or(0) {
        wait_ms @ ..=WAIT_MS_MAX => Ok(Duration::from_millis(wait_ms)),
        _ => Err(HttpError::invalid(format!("wait_ms must be at most {WAIT_MS_MAX}"))),
    }
}

/// Lists the agents that the caller can describe, ordered by name.
#[utoipa::path(
    get,
    path = "/agents",
    tag = "agents",
    params(PageQuery),
    responses((status = 200, body = Page<Agent>))
)]
async fn list(cx: ApiContext, request: ListQuery<NoFilter>) -> ApiResult<Json<Page<Agent>>> {
    let (agents, caller) = open(&cx).await?;
    let paginator = paginator(request)?;
    let found = agents.list(&caller, &paginator.after, |name| paginator.matches(name));
    Ok(Json(mq9::page(found, paginator.limit, |agent| &agent.name)))
}

/// Registers or updates an agent from an A2A agent card or the simple form.
#[utoipa::path(
    post,
    path = "/agents",
    tag = "agents",
    request_body = Value,
    responses((status = 200, body = Agent))
)]
async fn register(cx: ApiContext, Body(document): Body<Value>) -> ApiResult<Json<Agent>> {
    let (agents, caller) = open(&cx).await?;
    let action = format!("register agent {}", audit_name(document["name"].as_str()));
    audited(&cx, action, agents.register(&caller, document)).await
}

/// Returns an agent.
#[utoipa::path(
    get,
    path = "/agents/{name}",
    tag = "agents",
    params(("name" = String, Path, description = "The name.")),
    responses((status = 200, body = Agent))
)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Agent>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.agent(&caller, &name).await)
}

/// Deregisters an agent. Its queued tasks fail, and its mailbox stays.
#[utoipa::path(
    delete,
    path = "/agents/{name}",
    tag = "agents",
    params(("name" = String, Path, description = "The name.")),
    responses((status = 204, description = "It was removed."))
)]
async fn deregister(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let (agents, caller) = open(&cx).await?;
    let removal = agents.deregister(&caller, &name);
    audited(&cx, format!("deregister agent {name}"), removal).await.map(|_| StatusCode::NO_CONTENT)
}

/// Searches agents by capability, by words or by meaning.
#[utoipa::path(
    get,
    path = "/agent-search",
    tag = "agents",
    params(AgentQuery),
    responses((status = 200, body = AgentMatches))
)]
async fn search(
    cx: ApiContext,
    PlainQuery(query): PlainQuery<AgentQuery>,
) -> ApiResult<Json<AgentMatches>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.discover(&caller, query).await)
}

/// Lists the tools that the caller can describe, ordered by name.
#[utoipa::path(
    get,
    path = "/agent-tools",
    tag = "agents",
    params(PageQuery),
    responses((status = 200, body = Page<Tool>))
)]
async fn list_tools(cx: ApiContext, request: ListQuery<NoFilter>) -> ApiResult<Json<Page<Tool>>> {
    let (agents, caller) = open(&cx).await?;
    let paginator = paginator(request)?;
    let tools = agents.tools(&caller, &paginator.after, |name| paginator.matches(name));
    respond(&cx, tools.map(|tools| mq9::page(tools, paginator.limit, |tool| &tool.name)))
}

/// Registers or updates a tool.
#[utoipa::path(
    post,
    path = "/agent-tools",
    tag = "agents",
    request_body = Value,
    responses((status = 200, body = Tool))
)]
async fn register_tool(cx: ApiContext, Body(document): Body<Value>) -> ApiResult<Json<Tool>> {
    let (agents, caller) = open(&cx).await?;
    let action = format!("register tool {}", audit_name(document["name"].as_str()));
    audited(&cx, action, agents.register_tool(&caller, document)).await
}

/// Deregisters a tool. Its queued tasks fail, and its mailbox stays.
#[utoipa::path(
    delete,
    path = "/agent-tools/{name}",
    tag = "agents",
    params(("name" = String, Path, description = "The name.")),
    responses((status = 204, description = "It was removed."))
)]
async fn deregister_tool(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let (agents, caller) = open(&cx).await?;
    let removal = agents.deregister_tool(&caller, &name);
    audited(&cx, format!("deregister tool {name}"), removal).await.map(|_| StatusCode::NO_CONTENT)
}

/// Invokes an agent or a tool. The response does not wait for the result.
#[utoipa::path(
    post,
    path = "/agent-tasks",
    tag = "agents",
    request_body = NewAgentTask,
    responses((status = 200, body = AgentTask))
)]
async fn invoke(cx: ApiContext, Body(new): Body<NewAgentTask>) -> ApiResult<Json<AgentTask>> {
    let (agents, caller) = open(&cx).await?;
    let invocation = new.try_into().map_err(|error| failed(&cx, error))?;
    respond(&cx, agents.invoke(&caller, invocation).await.map(|task| task.snapshot()))
}

/// Returns a task and its result.
#[utoipa::path(
    get,
    path = "/agent-tasks/{id}",
    tag = "agents",
    params(("id" = String, Path, description = "The id."), WaitQuery),
    responses((status = 200, body = AgentTask))
)]
async fn show_task(
    cx: ApiContext,
    Path(id): Path<String>,
    PlainQuery(query): PlainQuery<WaitQuery>,
) -> ApiResult<Json<AgentTask>> {
    let (agents, caller) = open(&cx).await?;
    let Json(mut task) = respond(&cx, agents.watch(&caller, &id).await)?;
    let ended = tokio::time::timeout(wait_of(query)?, task.finish()).await;
    Ok(Json(ended.unwrap_or_else(|_| task.snapshot())))
}

/// Cancels a task and removes it from the agent's mailbox.
#[utoipa::path(
    post,
    path = "/agent-tasks/{id}/cancel",
    tag = "agents",
    params(("id" = String, Path, description = "The id.")),
    responses((status = 200, body = AgentTask))
)]
async fn cancel_task(cx: ApiContext, Path(id): Path<String>) -> ApiResult<Json<AgentTask>> {
    let (agents, caller) = open(&cx).await?;
    audited(&cx, format!("cancel task {id}"), agents.cancel(&caller, &id)).await
}

/// Lists the agent pipelines that the caller can describe, ordered by name.
#[utoipa::path(
    get,
    path = "/agent-pipelines",
    tag = "agents",
    params(PageQuery),
    responses((status = 200, body = Page<AgentPipeline>))
)]
async fn list_pipelines(
    cx: ApiContext,
    request: ListQuery<NoFilter>,
) -> ApiResult<Json<Page<AgentPipeline>>> {
    let (agents, caller) = open(&cx).await?;
    let paginator = paginator(request)?;
    Ok(Json(paginator.page(agents.pipelines(&caller).into_iter(), |found| &found.name)))
}

/// Creates or replaces an agent pipeline.
#[utoipa::path(
    post,
    path = "/agent-pipelines",
    tag = "agents",
    request_body = AgentPipeline,
    responses((status = 200, body = AgentPipeline))
)]
async fn put_pipeline(
    cx: ApiContext,
    Body(new): Body<AgentPipeline>,
) -> ApiResult<Json<AgentPipeline>> {
    let (agents, caller) = open(&cx).await?;
    let action = format!("save agent pipeline {}", audit_name(Some(&new.name)));
    audited(&cx, action, agents.put_pipeline(&caller, new)).await
}

/// Returns an agent pipeline.
#[utoipa::path(
    get,
    path = "/agent-pipelines/{name}",
    tag = "agents",
    params(("name" = String, Path, description = "The name.")),
    responses((status = 200, body = AgentPipeline))
)]
async fn show_pipeline(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<AgentPipeline>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.pipeline(&caller, &name))
}

/// Deletes an agent pipeline. Its runs continue.
#[utoipa::path(
    delete,
    path = "/agent-pipelines/{name}",
    tag = "agents",
    params(("name" = String, Path, description = "The name.")),
    responses((status = 204, description = "It was removed."))
)]
async fn delete_pipeline(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let (agents, caller) = open(&cx).await?;
    let removal = agents.delete_pipeline(&caller, &name);
    audited(&cx, format!("delete agent pipeline {name}"), removal)
        .await
        .map(|_| StatusCode::NO_CONTENT)
}

/// Starts a run, whose steps have the caller's permissions.
#[utoipa::path(
    post,
    path = "/agent-pipelines/{name}/runs",
    tag = "agents",
    params(("name" = String, Path, description = "The name.")),
    request_body = NewPipelineRun,
    responses((status = 200, body = PipelineRun))
)]
async fn start_run(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(new): Body<NewPipelineRun>,
) -> ApiResult<Json<PipelineRun>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.start_run(&caller, &name, new).await)
}

/// Lists the runs that the caller can read, newest first. `match` applies to the pipeline's name.
#[utoipa::path(
    get,
    path = "/agent-runs",
    tag = "agents",
    params(PageQuery),
    responses((status = 200, body = Page<PipelineRun>))
)]
async fn list_runs(
    cx: ApiContext,
    request: ListQuery<NoFilter>,
) -> ApiResult<Json<Page<PipelineRun>>> {
    let (agents, caller) = open(&cx).await?;
    let paginator = paginator(request)?;
    let matches = |run: &PipelineRun| paginator.matches(&run.pipeline);
    let runs = agents.runs(&caller, &paginator.after, paginator.limit + 1, &matches);
    Ok(Json(paginator.first(runs.into_iter(), |run| run.run_id.clone())))
}

/// Returns a run with its steps and its output.
#[utoipa::path(
    get,
    path = "/agent-runs/{id}",
    tag = "agents",
    params(("id" = String, Path, description = "The id."), WaitQuery),
    responses((status = 200, body = PipelineRun))
)]
async fn show_run(
    cx: ApiContext,
    Path(id): Path<String>,
    PlainQuery(query): PlainQuery<WaitQuery>,
) -> ApiResult<Json<PipelineRun>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.run(&caller, &id, wait_of(query)?).await)
}

/// Cancels a run and its current task.
#[utoipa::path(
    post,
    path = "/agent-runs/{id}/cancel",
    tag = "agents",
    params(("id" = String, Path, description = "The id.")),
    responses((status = 200, body = PipelineRun))
)]
async fn cancel_run(cx: ApiContext, Path(id): Path<String>) -> ApiResult<Json<PipelineRun>> {
    let (agents, caller) = open(&cx).await?;
    audited(&cx, format!("cancel run {id}"), agents.cancel_run(&caller, &id)).await
}
