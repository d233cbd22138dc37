//! `/pipelines`: the status of the configured pipelines, and test runs.

use admin_api::{
    Page, PageQuery, PipelineSample, PipelineTest, PipelineTestResult, StreamTaskStatus,
};
use axum::Json;
use axum::extract::Path;
use model::record::{Header, Record};
use pipeline::Pipeline;
use service::task::{InputRecord, TaskMonitor};

use super::{ApiContext, ApiResult, HttpError, Routes, routes};
use crate::api::extract::{Body, ListQuery, NoFilter};
use crate::api::pagination::Paginator;
use crate::api::sandbox;
use config::spelling;

/// The area of `admin` grants.
const AREA: &str = "pipelines";
/// Maximum number of records in a test.
const SAMPLES_MAX: usize = 1_000;

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(list)).routes(routes!(show)).routes(routes!(test))
}

/// Returns `true` if a request covers the tenant of a pipeline or connector with this name.
pub(super) fn is_named(cx: &ApiContext, monitor: &TaskMonitor, name: &str) -> bool {
    let status = monitor.status();
    status.name == name && cx.includes_tenant(&status.tenant)
}

/// Returns the status with a current backlog.
pub(super) async fn measured(monitor: &TaskMonitor) -> StreamTaskStatus {
    monitor.measure().await;
    monitor.status()
}

/// Returns one page of pipelines or connectors, ordered by name.
pub(super) async fn page(
    cx: &ApiContext,
    request: ListQuery<NoFilter>,
    monitors: Vec<&TaskMonitor>,
) -> ApiResult<Json<Page<StreamTaskStatus>>> {
    let mut all: Vec<_> = monitors.into_iter().map(|one| (one.status(), one)).collect();
    all.retain(|(status, _)| cx.includes_tenant(&status.tenant));
    all.sort_unstable_by(|one, other| one.0.name.cmp(&other.0.name));
    let page = Paginator::of(request.page)?.page(all.into_iter(), |(status, _)| &status.name);
    let mut items = Vec::new();
    for (_, monitor) in page.items {
        items.push(measured(monitor).await);
    }
    Ok(Json(Page { items, next: page.next }))
}

fn find<'a>(cx: &'a ApiContext, name: &str) -> ApiResult<&'a Pipeline> {
    let pipelines = &cx.require_describe(AREA)?.running.pipelines;
    let found = pipelines.iter().find(|pipeline| is_named(cx, &pipeline.monitor, name));
    found.ok_or_else(|| HttpError::not_found("pipeline", name))
}

/// Lists the pipelines, ordered by name.
#[utoipa::path(
    get,
    path = "/pipelines",
    tag = "pipelines",
    params(PageQuery),
    responses((status = 200, body = Page<StreamTaskStatus>))
)]
async fn list(
    cx: ApiContext,
    request: ListQuery<NoFilter>,
) -> ApiResult<Json<Page<StreamTaskStatus>>> {
    let pipelines = &cx.require_describe(AREA)?.running.pipelines;
    let monitors = pipelines.iter().map(|pipeline| &*pipeline.monitor).collect();
    page(&cx, request, monitors).await
}

/// Returns the status of a pipeline.
#[utoipa::path(
    get,
    path = "/pipelines/{name}",
    tag = "pipelines",
    params(("name" = String, Path, description = "The pipeline's name.")),
    responses((status = 200, body = StreamTaskStatus))
)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<StreamTaskStatus>> {
    Ok(Json(measured(&find(&cx, &name)?.monitor).await))
}

/// Runs a pipeline on sample records and returns its output. No stream is read or written.
#[utoipa::path(
    post,
    path = "/pipelines/{name}/test",
    tag = "pipelines",
    params(("name" = String, Path, description = "The pipeline's name. With a definition, the pipeline need not exist.")),
    request_body = PipelineTest,
    responses((status = 200, body = PipelineTestResult))
)]
async fn test(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(PipelineTest { definition, records }): Body<PipelineTest>,
) -> ApiResult<Json<PipelineTestResult>> {
    // An expression can use much time and memory, so reading is not enough.
    cx.require_alter(AREA)?;
    if records.len() > SAMPLES_MAX {
        return Err(HttpError::invalid(format!("a test can have at most {SAMPLES_MAX} records")));
    }
    let definition = match definition {
        Some(text) => text,
        None => find(&cx, &name)?.plan.definition().source.clone(),
    };
    let slot = sandbox::slot(&cx).await;
    let (runner, job) = (slot.runner(), PipelineTest { definition: Some(definition), records });
    let run = tokio::task::spawn_blocking(move || runner.run(sandbox::TEST_PIPELINE, &job));
    let result = run.await.map_err(|_| HttpError::unexpected_reply())?;
    let result: Result<_, String> =
        result.map_err(|error| sandbox::failure("the test of the pipeline", &error))?;
    result.map(Json).map_err(HttpError::invalid)
}

/// Compiles and runs a client's expressions. Only a sandbox process calls this.
pub(in crate::api) fn test_unconfined(test: PipelineTest) -> Result<PipelineTestResult, String> {
    let plan = config::parse_pipeline(&test.definition.unwrap_or_default())
        .map_err(|error| error.message)?;
    let now_ms = service::now_ms();
    let samples = (0..).zip(test.records).map(|(offset, sample)| to_record(offset, sample, now_ms));
    Ok(pipeline::run_samples(&plan, samples.collect::<Result<_, _>>()?, now_ms)?)
}

fn to_record(offset: u64, sample: PipelineSample, now_ms: i64) -> Result<InputRecord, String> {
    let header =
        |(name, value): (String, String)| Header { name: name.into(), value: Some(value.into()) };
    let record = Record {
        key: sample.key.map(Into::into),
        value: Some(sample.payload.into()),
        headers: sample.headers.into_iter().map(header).collect(),
        timestamp_ms: sample.timestamp_ms.unwrap_or(now_ms),
        ..Record::default()
    };
    let subject = spelling::subject(&sample.subject)?;
    Ok(InputRecord { partition: 0, epoch: 0, offset, subject, record })
}
