//! `/pipelines`: creates, tests, pauses and deletes pipelines, and shows their status.

use std::sync::Arc;

use admin_api::{
    PipelineSample, PipelineTest, PipelineTestResult, PutStreamTask, StreamTaskStatus,
};
use config::{RuleText, spelling};
use model::record::{Header, Record, Sender};
use node::os::sandbox::SandboxSlot;
use node::registry::rules::RuleKind;
use pipeline::ForgetGroupError;
use serde::{Deserialize, Serialize};
use service::task::InputRecord;

use super::prelude::*;
use super::rules::{self, SAMPLES_MAX};
use crate::api::sandbox;
use crate::api::search_expression::Candidate;

/// The area of `admin` grants.
const AREA: &str = "pipelines";
const KIND: RuleKind = RuleKind::Pipeline;

define_routes!(list, show, put, delete, pause, resume, replay, forget_group, test);

/// Lists the pipelines, ordered by name.
#[route(get, "/pipelines", AnsweredBy::Home)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<StreamTaskStatus>>> {
    cx.require_describe(AREA)?;
    rules::list(&cx, KIND, request).await
}

/// Returns the status and the definition of a pipeline.
#[route(get, "/pipelines/{name}", AnsweredBy::Home)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<StreamTaskStatus>> {
    cx.require_describe(AREA)?;
    Ok(rules::status(&*rules::find(&cx, KIND, &name).await?).await)
}

/// Deletes a pipeline that was created at run time, with its position.
#[route(delete, "/pipelines/{name}", AnsweredBy::Home)]
async fn delete(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    rules::delete(&cx, KIND, &name).await
}

/// Pauses a pipeline until it is resumed, also across restarts.
#[route(post, "/pipelines/{name}/pause", AnsweredBy::Home)]
async fn pause(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<StreamTaskStatus>> {
    cx.require_alter(AREA)?;
    let paused = true;
    rules::set_paused(&cx, KIND, &name, paused).await
}

/// Resumes a pipeline at its stored position.
#[route(post, "/pipelines/{name}/resume", AnsweredBy::Home)]
async fn resume(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<StreamTaskStatus>> {
    cx.require_alter(AREA)?;
    let paused = false;
    rules::set_paused(&cx, KIND, &name, paused).await
}

/// Starts to give a pipeline those of its dead letters that no earlier replay has covered. No other
/// subscriber gets them.
#[route(post, "/pipelines/{name}/replay", AnsweredBy::Home)]
async fn replay(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<StreamTaskStatus>> {
    cx.require_alter(AREA)?;
    rules::replay(&cx, KIND, &name).await
}

/// Makes a pipeline with `silent_after` forget a group, such as a retired device. The next record of
/// the group starts to watch it again.
#[route(delete, "/pipelines/{name}/groups/{group}", AnsweredBy::Home)]
async fn forget_group(
    cx: ApiContext,
    Path((name, group)): Path<(String, String)>,
) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    let rule = rules::find_own(&cx, KIND, &name, "forget a group of").await?;
    let Some(pipeline) = rule.pipeline() else {
        return Err(HttpError::conflict(format!("{} is invalid; correct it first", rule.key)));
    };

    let action = format!("forget group {group} of {}", rule.key);
    let audit = cx.begin_audit(action.clone());
    let result = pipeline.forget_group(&group).await;
    audit.end(result.is_err());

    let Err(error) = result else { return Ok(StatusCode::NO_CONTENT) };
    let code = match error {
        ForgetGroupError::NotWatched => Code::NotFound,
        ForgetGroupError::Named | ForgetGroupError::NotRunning => Code::Conflict,
    };
    Err(HttpError::new(code, format!("failed to {action}: {error}")))
}

/// Creates or replaces a pipeline, which then has the caller's permissions. A change keeps the position.
#[route(put, "/pipelines/{name}", AnsweredBy::Home)]
async fn put(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(PutStreamTask { definition, create_only }): Body<PutStreamTask>,
) -> ApiResult<Json<StreamTaskStatus>> {
    cx.require_alter(AREA)?;
    let key = rules::key(&cx, KIND, &name);
    let text =
        RuleText::of_pipeline(&name, &key.tenant, &definition).map_err(HttpError::invalid)?;
    // The server compiles only what a sandbox process has compiled within its limits. The slot also
    // limits the number of those compilations.
    let slot = sandbox::slot(&cx).await;
    compile_in_sandbox(&text, &slot).await?;
    Box::pin(rules::put(&cx, key, text, create_only)).await
}

/// Checks that a definition compiles within the limits of a sandbox process.
pub(super) async fn compile_in_sandbox(text: &RuleText, slot: &SandboxSlot) -> ApiResult<()> {
    let job = TestJob { definition: text.public.clone(), recent: Vec::new(), samples: Vec::new() };
    job.run(slot).await.map(drop)
}

/// Checks the permission to test. An expression can use much time and memory, so reading is not enough,
/// except for the local caller of a server that has no user yet.
pub(in crate::api) fn authorize_test(cx: &ApiContext) -> ApiResult<()> {
    let is_first_use = cx.user().is_empty() && !cx.services()?.has_users();
    if is_first_use {
        cx.require_describe(AREA)?;
    } else {
        cx.require_alter(AREA)?;
    }
    Ok(())
}

/// Runs a pipeline on sample records and recent messages, and returns its output. Nothing is published.
#[route(
    post,
    "/pipelines/{name}/test",
    AnsweredBy::Home,
    name = "The pipeline's name. With a definition, the pipeline need not exist."
)]
async fn test(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(PipelineTest { definition, records, recent }): Body<PipelineTest>,
) -> ApiResult<Json<PipelineTestResult>> {
    authorize_test(&cx)?;
    if records.len().saturating_add(recent as usize) > SAMPLES_MAX {
        return Err(HttpError::invalid(format!("a test can have at most {SAMPLES_MAX} records")));
    }

    let definition = match definition {
        Some(text) => text,
        None => {
            cx.require_describe(AREA)?;
            rules::find(&cx, KIND, &name).await?.definition().unwrap_or_default()
        }
    };
    // The definition's tenant must match only if the test reads stored messages.
    let tenant = (recent > 0).then(|| &**cx.broker().tenant());
    let text = RuleText::of_draft(&name, tenant, &definition).map_err(HttpError::invalid)?;

    let mut messages = Vec::new();
    if recent > 0 {
        let input = text.pipeline_input().map_err(HttpError::invalid)?;
        messages = rules::recent(&cx, &input, recent as usize).await?;
    }
    let candidates = messages.iter().map(|message| Candidate::of(message)).collect();

    let job = TestJob { definition: text.public, recent: candidates, samples: records };
    job.run(&sandbox::slot(&cx).await).await.map(Json)
}

/// The input of a sandbox process.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::api) struct TestJob {
    definition: String,
    recent: Vec<Candidate>,
    samples: Vec<PipelineSample>,
}

impl TestJob {
    async fn run(self, slot: &SandboxSlot) -> ApiResult<PipelineTestResult> {
        let runner = slot.runner();
        let result =
            tokio::task::spawn_blocking(move || runner.run(sandbox::TEST_PIPELINE, &self)).await?;
        let result: Result<_, String> =
            result.map_err(|error| sandbox::failure("the pipeline", &error))?;
        result.map_err(HttpError::invalid)
    }

    /// Compiles and runs a client's expressions. Only a sandbox process calls this.
    pub(in crate::api) fn run_unconfined(self) -> Result<PipelineTestResult, String> {
        let plan = RuleText { public: self.definition, ..RuleText::default() }.pipeline("")?;
        let now_ms = service::now_ms();
        let recent = self.recent.into_iter().map(|message| Ok(message.into_input(None)));
        let samples =
            (0..).zip(self.samples).map(|(offset, sample)| to_record(offset, sample, now_ms));
        Ok(pipeline::run_samples(&plan, recent.chain(samples).collect::<Result<_, _>>()?, now_ms)?)
    }
}

fn to_record(offset: u64, sample: PipelineSample, now_ms: i64) -> Result<InputRecord, String> {
    let header =
        |(name, value): (String, String)| Header { name: name.into(), value: Some(value.into()) };
    let mut record = Record {
        key: sample.key.map(Into::into),
        value: Some(sample.payload.into()),
        headers: sample.headers.into_iter().map(header).collect(),
        timestamp_ms: sample.timestamp_ms.unwrap_or(now_ms),
        ..Record::default()
    };
    if sample.client_id.is_some() || sample.user.is_some() {
        let client = sample.client_id.unwrap_or_default().into();
        let user = sample.user.unwrap_or_default().into();
        record.properties_mut().sender = Some(Arc::new(Sender { client, user, is_will: false }));
    }

    let subject = spelling::subject(&sample.subject)?;
    Ok(InputRecord { partition: 0, epoch: 0, offset, subject, record })
}
