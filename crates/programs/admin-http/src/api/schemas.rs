//! Mounts the schema registry, with the authentication and the tenant selection of the admin API
//! (ADR 75).

use std::any::Any;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, FromRequest as _, Request};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use bytes::Bytes;
use node::os::sandbox::{JobRunner, SandboxError};
pub(super) use schema_registry::allows;
use schema_registry::{Analysis, AnalysisJob, ApiError, ApiRequest, Registry, WriteResult};
use security::{Action, Permissions};
use tokio::sync::Semaphore;

use super::{AnsweredBy, ApiContext, ApiResult, HttpError, RouteGroup, sandbox};
use crate::blocking::spawn_blocking;
use crate::erased_handler::erased;

const PREFIX: &str = "/schema-registry";
const BODY_BYTES_MAX: usize = 1 << 20;
/// The number of times that a change is computed while other changes come first.
const ATTEMPTS_MAX: u64 = 50;
/// The time for which a page of records waits for the sandbox, before it is sent undecoded.
const DECODE_WAIT: Duration = Duration::from_secs(1);
/// Limits the threads for requests without a schema. The sandbox limits the others.
static WORKERS: Semaphore = Semaphore::const_new(2);

pub(super) fn routes() -> RouteGroup {
    let router = Router::new()
        .route(PREFIX, any(erased!(handle)))
        .route(&format!("{PREFIX}/"), any(erased!(handle)))
        .route(&format!("{PREFIX}/{{*path}}"), any(erased!(handle)))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX));
    (AnsweredBy::Home, router)
}

/// Returns the registry of the caller's tenant, and the caller's permissions.
pub(super) fn open(cx: &ApiContext) -> Option<(Arc<Registry>, Arc<Permissions>)> {
    let (registry, caller) = cx.with_handle(|handle, conn| (handle.schemas(), handle.caller(conn)));
    let registry: Arc<dyn Any + Send + Sync> = registry?;
    Some((registry.downcast().ok()?, caller.permissions))
}

/// The schemas with which a caller can read the payloads of a stream.
#[derive(Clone)]
pub(super) struct Decoder {
    registry: Arc<Registry>,
    permissions: Arc<Permissions>,
    stream: String,
    /// The subject of the schema that the stream requires.
    required: Option<String>,
}

impl Decoder {
    pub(super) fn of(cx: &ApiContext, stream: &str) -> Option<Self> {
        let (registry, permissions) = open(cx)?;
        let stream = stream.to_owned();
        let found = cx.with_handle(|handle, conn| handle.stream(conn, &stream.clone().into()));
        let required = found.and_then(|stream| stream.retention.rules?.schema.clone());
        Some(Self { registry, permissions, stream, required })
    }

    /// Returns the job that converts the payloads that have a schema. This can take a while.
    pub(super) fn job(&self, payloads: &[Option<Bytes>]) -> Option<schema_registry::DecodeJob> {
        let can_read = |subject: &str| allows(&self.permissions, Action::Describe, subject);
        self.registry.decode_job(&self.stream, self.required.as_deref(), payloads, can_read)
    }
}

/// Converts the payloads of a stream to JSON, if the caller can read their schemas. It returns the
/// position and the JSON form of each converted payload.
pub(super) async fn decode(
    cx: &ApiContext,
    stream: &str,
    payloads: Vec<Option<Bytes>>,
) -> Option<Vec<(usize, String)>> {
    let decoder = Decoder::of(cx, stream)?;
    let job = spawn_blocking(move || decoder.job(&payloads));
    let job = job.await.ok()??;
    let slot = tokio::time::timeout(DECODE_WAIT, sandbox::slot(cx)).await.ok()?;
    let runner = slot.runner();
    spawn_blocking(move || runner.run(sandbox::DECODE_PAYLOADS, &job)).await.ok()?.ok()
}

/// Runs the jobs of one request.
struct SandboxAnalyzer {
    runner: Arc<JobRunner>,
    /// A request that is executed again after a change to another subject has the same job.
    last: Mutex<Option<(AnalysisJob, Analysis)>>,
}

impl SandboxAnalyzer {
    fn analyze(&self, job: AnalysisJob) -> Result<Analysis, ApiError> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, analysis)) = last.as_ref().filter(|(known, _)| *known == job) {
            return Ok(analysis.clone());
        }

        let result = self.runner.run::<Result<Analysis, String>>(sandbox::ANALYZE_SCHEMA, &job);
        let result = result.map_err(|error| {
            let failure =
                sandbox::failure("the schema with the versions that it must match", &error);
            match matches!(error, SandboxError::Io(_) | SandboxError::Canceled) {
                true => convert(failure),
                false => ApiError::invalid_schema(failure.into_message()),
            }
        });
        let analysis = result?.map_err(ApiError::invalid_schema)?;
        *last = Some((job, analysis.clone()));
        Ok(analysis)
    }
}

async fn handle(cx: ApiResult<ApiContext>, request: Request) -> Response {
    let (status, body) = match execute(cx, request).await {
        Ok(body) => (StatusCode::OK, body),
        Err(ApiError { code, message, .. }) => {
            let status = status_of(code);
            let body = serde_json::json!({ "error_code": code, "message": message });
            (
                StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
                body.to_string(),
            )
        }
    };

    let kind = HeaderValue::from_static("application/vnd.schemaregistry.v1+json");
    let mut response = (status, [(header::CONTENT_TYPE, kind)], body).into_response();
    if status == StatusCode::UNAUTHORIZED {
        let how = HeaderValue::from_static("Basic realm=\"RobustMQ\"");
        response.headers_mut().insert(header::WWW_AUTHENTICATE, how);
    }
    response
}

/// Returns the HTTP status of one of Confluent's error codes.
pub(super) fn status_of(code: u32) -> u16 {
    u16::try_from(if code > 999 { code / 100 } else { code }).unwrap_or(500)
}

fn convert(error: HttpError) -> ApiError {
    ApiError::new(u32::from(error.status()) * 100 + 1, error.into_message())
}

async fn execute(cx: ApiResult<ApiContext>, request: Request) -> Result<String, ApiError> {
    let cx = cx.map_err(convert)?;
    let method = request.method().clone();
    let uri = request.uri().clone();
    let body = Bytes::from_request(request, &()).await;
    let body = body.map_err(|rejection| {
        ApiError::new(rejection.status().as_u16().into(), rejection.body_text())
    })?;
    let path = uri.path().strip_prefix(PREFIX).unwrap_or_default().to_owned();
    let query = uri.query().unwrap_or_default().to_owned();
    run(&cx, RegistryCall { method, path, query, body }).await
}

/// An owned [`ApiRequest`].
#[derive(Clone, Debug)]
pub(super) struct RegistryCall {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) query: String,
    pub(super) body: Bytes,
}

/// The error of a write that another change has preceded. It causes a retry.
const WRITE_CONFLICT: broker_api::RequestError = broker_api::RequestError::InUse;

/// Executes a request against a snapshot of the registry, and returns the response body. If the
/// request changes something, the change is stored only if no other one came first. Otherwise the
/// request runs again.
pub(super) async fn run(cx: &ApiContext, call: RegistryCall) -> Result<String, ApiError> {
    let internal = || convert(HttpError::internal());
    // Only a POST can have a schema to analyze.
    let sandbox_slot =
        if call.method == Method::POST { Some(sandbox::slot(cx).await) } else { None };
    let analyzer = sandbox_slot
        .as_ref()
        .map(|slot| Arc::new(SandboxAnalyzer { runner: slot.runner(), last: Mutex::default() }));
    let limits = cx.services().map_err(convert)?.config.node().limits;

    for attempt in 0..ATTEMPTS_MAX {
        // A slot in the sandbox already limits the concurrency, so only other requests need a
        // permit.
        let permit = if sandbox_slot.is_none() { WORKERS.acquire().await.ok() } else { None };
        let analyzer = analyzer.clone();
        let (registry, permissions) = open(cx).ok_or_else(internal)?;
        let RegistryCall { method, path, query, body } = call.clone();
        let outcome = spawn_blocking(move || {
            let _permit = permit;
            let request = ApiRequest {
                method: method.as_str(),
                path: &path,
                query: &query,
                body: &body,
                limits: &limits,
            };
            let access = |action, subject: &str| allows(&permissions, action, subject);
            let analyze = |job| analyzer.as_ref().ok_or_else(internal)?.analyze(job);
            schema_registry::execute(&registry.snapshot(), request, &access, &analyze)
        });
        let outcome = outcome.await.map_err(|_| internal())?;
        let outcome = outcome.inspect_err(|error| audit_denial(cx, error))?;

        let Some(write) = outcome.write else { return Ok(outcome.body) };
        let storing = cx.call_coordinator(write, |response| match WriteResult::of(&response) {
            Some(WriteResult::Stored) => Ok(()),
            Some(WriteResult::Conflict) => Err(WRITE_CONFLICT),
            Some(WriteResult::Full) | None => Err(broker_api::RequestError::ResourceExhausted),
        });
        match storing.await {
            Ok(()) => return Ok(outcome.body),
            Err(error) if error.cause() == Some(&WRITE_CONFLICT) => {
                tokio::time::sleep(Duration::from_millis(1 + attempt)).await;
            }
            Err(error) => return Err(convert(error)),
        }
    }
    Err(ApiError::new(50002, "too many concurrent changes; retry later"))
}

fn audit_denial(cx: &ApiContext, error: &ApiError) {
    if let Some(denial) = &error.denial {
        let caller = cx.with_handle(|handle, conn| handle.caller(conn));
        cx.broker().audit_denial(&caller, denial.clone(), driver::read_clocks().unix_ms);
    }
}
