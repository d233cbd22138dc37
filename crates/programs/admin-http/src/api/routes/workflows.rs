//! `/agent-workflows` and `/agent-runs`: workflows of agents and their runs. The mq9 service
//! authorizes every operation.

use admin_api::{
    NewWorkflowRun, RunFilter, RunInput, RunRetry, RunStepData, WaitQuery, Workflow, WorkflowRun,
};
use axum::http::HeaderMap;

use super::agents::{audited, fill_from_headers, open, paginator, respond, wait_of};
use super::prelude::*;

define_routes!(
    list_workflows,
    put_workflow,
    show_workflow,
    delete_workflow,
    start_run,
    list_runs,
    show_run,
    show_step,
    answer_run,
    cancel_run,
    retry_run
);

/// Lists the workflows that the caller can describe, ordered by name.
#[route(get, "/agent-workflows", AnsweredBy::Home)]
async fn list_workflows(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Workflow>>> {
    let (agents, caller) = open(&cx).await?;
    let paginator = paginator(request.page)?;
    Ok(Json(paginator.page(agents.workflows(&caller).into_iter(), |found| &found.name)))
}

/// Creates or replaces a workflow.
#[route(post, "/agent-workflows", AnsweredBy::Home)]
async fn put_workflow(cx: ApiContext, Body(new): Body<Workflow>) -> ApiResult<Json<Workflow>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.put_workflow(&caller, new).await)
}

/// Returns a workflow.
#[route(get, "/agent-workflows/{name}", AnsweredBy::Home)]
async fn show_workflow(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Workflow>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.workflow(&caller, &name))
}

/// Deletes a workflow. Its runs continue.
#[route(delete, "/agent-workflows/{name}", AnsweredBy::Home)]
async fn delete_workflow(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let (agents, caller) = open(&cx).await?;
    let removal = agents.delete_workflow(&caller, &name);
    respond(&cx, removal.await).map(|_| StatusCode::NO_CONTENT)
}

/// Starts a run, whose steps have the caller's permissions. The headers `Idempotency-Key` and
/// `traceparent` can replace those fields.
#[route(post, "/agent-workflows/{name}/runs", AnsweredBy::Home)]
async fn start_run(
    cx: ApiContext,
    Path(name): Path<String>,
    headers: HeaderMap,
    Body(mut new): Body<NewWorkflowRun>,
) -> ApiResult<Json<WorkflowRun>> {
    let (agents, caller) = open(&cx).await?;
    fill_from_headers(&headers, &mut new.idempotency_key, &mut new.traceparent);
    cx.admit_message(new.input.get().len()).await?;
    respond(&cx, agents.start_run(&caller, &name, new).await)
}

/// Lists the runs that the caller can read, newest first. `match` applies to the workflow's name.
#[route(get, "/agent-runs", AnsweredBy::Home)]
async fn list_runs(
    cx: ApiContext,
    request: ListQuery<RunFilter>,
) -> ApiResult<Json<Page<WorkflowRun>>> {
    let (agents, caller) = open(&cx).await?;
    let paginator = paginator(request.page)?;
    let state = request.filter.state;
    let matches = |run: &WorkflowRun| {
        state.is_none_or(|state| state == run.state) && paginator.matches(&run.workflow)
    };
    let runs = agents.runs(&caller, &paginator.after, paginator.limit + 1, &matches);
    Ok(Json(paginator.first(runs.into_iter(), |run| run.run_id.clone())))
}

/// Returns a run with its steps, its input and its output.
#[route(get, "/agent-runs/{id}", AnsweredBy::Home)]
async fn show_run(
    cx: ApiContext,
    Path(id): Path<String>,
    PlainQuery(query): PlainQuery<WaitQuery>,
) -> ApiResult<Json<WorkflowRun>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.run(&caller, &id, wait_of(query)?).await)
}

/// Cancels a run and its current tasks.
#[route(post, "/agent-runs/{id}/cancel", AnsweredBy::Home)]
async fn cancel_run(cx: ApiContext, Path(id): Path<String>) -> ApiResult<Json<WorkflowRun>> {
    let (agents, caller) = open(&cx).await?;
    audited(&cx, format!("cancel run {id}"), agents.cancel_run(&caller, &id)).await
}

/// Returns the input and the output of a step.
#[route(get, "/agent-runs/{id}/steps/{step}", AnsweredBy::Home)]
async fn show_step(
    cx: ApiContext,
    Path((id, step)): Path<(String, String)>,
) -> ApiResult<Json<RunStepData>> {
    let (agents, caller) = open(&cx).await?;
    respond(&cx, agents.run_step(&caller, &id, &step).await)
}

/// Answers the question of a step, or of the step's agent.
#[route(post, "/agent-runs/{id}/input", AnsweredBy::Home)]
async fn answer_run(
    cx: ApiContext,
    Path(id): Path<String>,
    Body(answer): Body<RunInput>,
) -> ApiResult<Json<WorkflowRun>> {
    let (agents, caller) = open(&cx).await?;
    let action = format!("answer step {} of run {id}", answer.step);
    audited(&cx, action, agents.answer_run(&caller, &id, answer)).await
}

/// Starts a new run that keeps the completed steps of an unsuccessful one.
#[route(post, "/agent-runs/{id}/retry", AnsweredBy::Home)]
async fn retry_run(
    cx: ApiContext,
    Path(id): Path<String>,
    headers: HeaderMap,
    Body(mut retry): Body<RunRetry>,
) -> ApiResult<Json<WorkflowRun>> {
    let (agents, caller) = open(&cx).await?;
    fill_from_headers(&headers, &mut retry.idempotency_key, &mut None);
    audited(&cx, format!("retry run {id}"), agents.retry_run(&caller, &id, retry)).await
}
