//! `/pipelines`: creates, tests, pauses and deletes pipelines, and shows their status.

use std::borrow::Cow;
use std::sync::Arc;

use admin_api::{PipelineTest, PipelineTestResult, PutStreamTask, StreamTaskStatus};
use config::RuleText;
use node::os::sandbox::SandboxSlot;
use node::registry::rules::{RuleKey, RuleKind, check_cycle};
use pipeline::{ForgetGroupError, Plan, Sample, SampleRun};
use security::TenantName;
use serde::{Deserialize, Serialize};
use service::LocalClient;
use service::task::{InputRecord, PayloadDecoder, TaskError};

use super::prelude::*;
use super::rules;
use crate::api::sandbox;
use crate::api::search_expression::Candidate;
use crate::blocking::spawn_blocking;

/// The area of `admin` grants.
const AREA: &str = "pipelines";
const KIND: RuleKind = RuleKind::Pipeline;
/// Maximum size of the JSON forms of the payloads in a test, in bytes.
const DECODED_BYTES_MAX: usize = 4 << 20;
const OTHER_TENANT: &str = "The definition names another tenant, so its streams and its permissions were \
                            not checked. Select that tenant.";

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
    Ok(rules::status(&cx, &*rules::find(&cx, KIND, &name).await?).await)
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
    TestJob { definition: text.public.clone(), samples: Vec::new() }.run(slot).await.map(drop)
}

/// Checks the permission to test. An expression can use much time and memory, so reading is not enough,
/// except for the local caller of a server that has no user yet.
pub(in crate::api) fn authorize_test(cx: &ApiContext) -> ApiResult<()> {
    if is_first_use(cx)? {
        cx.require_describe(AREA)?;
    } else {
        cx.require_alter(AREA)?;
    }
    Ok(())
}

fn is_first_use(cx: &ApiContext) -> ApiResult<bool> {
    Ok(cx.user().is_empty() && !cx.services()?.has_users())
}

/// Runs a pipeline on sample records and recent messages, and returns its output. It also checks the
/// permissions, and asks the streams whether they would store the output. Nothing is published.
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
    rules::check_sample_count(&records, recent)?;

    let mut running = None;
    let definition = match definition {
        Some(text) => text,
        None => {
            cx.require_describe(AREA)?;
            running.insert(rules::find(&cx, KIND, &name).await?).definition().unwrap_or_default()
        }
    };
    // The definition's tenant must match only if the test reads stored messages.
    let key = rules::key(&cx, KIND, &name);
    let own_text = RuleText::of_draft(&name, Some(&key.tenant), &definition);
    let is_own = own_text.is_ok() && running.as_ref().is_none_or(|rule| rule.key == key);
    let text = if recent > 0 { own_text } else { RuleText::of_draft(&name, None, &definition) };
    let text = text.map_err(HttpError::invalid)?;

    // A pipeline that exists keeps the permissions of its creator, and a draft would get the caller's.
    let system = Arc::new(rules::system_client(&cx)?);
    let would_fail = |error: TaskError| rules::would_fail(&key, &error);
    let own_client = match &running {
        Some(rule) if is_own => Some(rule.monitor.connect().await.map_err(would_fail)?),
        Some(_) | None => is_first_use(&cx)?.then(|| system.clone()),
    };
    let client = own_client.as_deref().unwrap_or(cx.client());

    let input = text.pipeline_input().map_err(HttpError::invalid)?;
    let records = rules::test_records(&cx, &input, recent, records).await?;
    let mut decoder = PayloadDecoder::default();
    if is_own {
        Box::pin(decoder.update_for(&system, client, &input)).await.map_err(would_fail)?;
    }
    let job =
        TestJob { definition: text.public.clone(), samples: decode(&decoder, &records).await? };

    // The slot also limits the compilations in the server.
    let slot = sandbox::slot(&cx).await;
    let mut run = job.run(&slot).await?;
    if !is_own {
        run.report.unchecked.push(OTHER_TENANT.to_owned());
        return Ok(Json(run.report));
    }

    let is_callers = own_client.is_none();
    let plan = Box::pin(compile_draft(&cx, &key, &text, is_callers)).await?;
    Box::pin(check_output(&system, client, &plan, &mut run)).await.map_err(would_fail)?;
    run.report.unchecked.extend(decoder.note_defaults(records.iter(), |path| plan.selects(path)));
    Ok(Json(run.report))
}

/// Compiles a definition that has passed the sandbox, and makes the checks of a request that saves it.
/// `is_callers` is `true` if it would have the permissions of the caller.
async fn compile_draft(
    cx: &ApiContext,
    key: &RuleKey,
    text: &RuleText,
    is_callers: bool,
) -> ApiResult<Arc<Plan>> {
    let rules = rules::rules(cx)?;
    let compiled = rules.compile(key, text).await?;
    if is_callers {
        rules::authorize(cx, &compiled).await?;
    }

    let plan = compiled.plan().ok_or_else(HttpError::internal)?;
    let checked = check_cycle(key, plan, &rules.all().await);
    checked.map_err(|error| HttpError::conflict(format!("{key} would not run: {error}")))?;
    Ok(plan.clone())
}

async fn check_output(
    system: &LocalClient,
    client: &LocalClient,
    plan: &Plan,
    run: &mut SampleRun,
) -> Result<(), TaskError> {
    pipeline::check_destinations(system, client, plan).await?;
    pipeline::check_results(system, client, plan, run).await
}

/// A record of a test, with the [`Sample::decoded`] form of its payload.
type JobSample = (Candidate, Option<Result<String, String>>);

/// Decodes the payloads that have a schema, with the code of a running pipeline.
async fn decode(decoder: &PayloadDecoder, records: &[InputRecord]) -> ApiResult<Vec<JobSample>> {
    let mut samples = Vec::new();
    let mut bytes = 0;
    for input in records {
        let decoded = match decoder.to_json(input) {
            Ok(Cow::Borrowed(json)) if json.len() == input.record.payload().len() => None,
            Ok(json) => {
                bytes += json.len();
                Some(Ok(String::from_utf8_lossy(&json).into_owned()))
            }
            Err(reason) => Some(Err(reason)),
        };
        if bytes > DECODED_BYTES_MAX {
            return Err(HttpError::invalid("the decoded payloads exceed 4 MiB; use fewer samples"));
        }

        samples.push((Candidate::new(Some(&input.subject), &input.record), decoded));
        tokio::task::consume_budget().await;
    }
    Ok(samples)
}

/// The input of a sandbox process.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::api) struct TestJob {
    definition: String,
    samples: Vec<JobSample>,
}

/// A [`SampleRun`] as a sandbox process returns it.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::api) struct JobResult {
    report: PipelineTestResult,
    results: Vec<Candidate>,
}

impl TestJob {
    async fn run(self, slot: &SandboxSlot) -> ApiResult<SampleRun> {
        let runner = slot.runner();
        let result = spawn_blocking(move || runner.run(sandbox::TEST_PIPELINE, &self)).await?;
        let result: Result<JobResult, String> =
            result.map_err(|error| sandbox::failure("the pipeline", &error))?;
        let JobResult { report, results } = result.map_err(HttpError::invalid)?;

        let results = results.into_iter().map(|result| result.into_input(None));
        let results = results.map(|result| (result.subject, result.record)).collect();
        Ok(SampleRun { report, results })
    }

    /// Compiles and runs a client's expressions. Only a sandbox process calls this.
    pub(in crate::api) fn run_unconfined(self) -> Result<JobResult, String> {
        let plan = RuleText { public: self.definition, ..RuleText::default() }
            .pipeline(&TenantName::DEFAULT)?;
        let sample = |(offset, (record, decoded)): (u64, JobSample)| Sample {
            input: InputRecord { offset, ..record.into_input(None) },
            decoded,
        };
        let samples = (0..).zip(self.samples).map(sample).collect();

        let SampleRun { report, results } =
            pipeline::run_samples(&plan, samples, service::now_ms())?;
        let results = results.iter().map(|(to, record)| Candidate::new(Some(to), record)).collect();
        Ok(JobResult { report, results })
    }
}
