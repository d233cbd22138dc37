//! The kinds of jobs that handlers run in a sandbox process (ADR 106).

use std::io;

use node::os::sandbox::{SandboxError, SandboxSlot, serve};

use super::{ApiContext, HttpError};

pub(super) const TEST_PIPELINE: &str = "test-pipeline";
pub(super) const EVALUATE_SEARCH: &str = "evaluate-search";
#[cfg(feature = "standard")]
pub(super) const ANALYZE_SCHEMA: &str = "analyze-schema";
#[cfg(feature = "standard")]
pub(super) const DECODE_PAYLOADS: &str = "decode-payloads";

/// Runs one job. It is the main function of a sandbox process.
///
/// # Errors
///
/// Fails if the process cannot limit itself or reach the server.
pub fn serve_sandbox_job(kind: &str) -> io::Result<()> {
    match kind {
        TEST_PIPELINE => serve(super::routes::pipelines::TestJob::run_unconfined),
        EVALUATE_SEARCH => serve(super::search_expression::ExpressionJob::run_unconfined),
        #[cfg(feature = "standard")]
        ANALYZE_SCHEMA => serve(|job: schema_registry::AnalysisJob| job.run_unconfined()),
        #[cfg(feature = "standard")]
        DECODE_PAYLOADS => serve(|job: schema_registry::DecodeJob| job.run_unconfined()),
        _ => Err(io::Error::other(format!("unknown kind of sandbox job {kind:?}"))),
    }
}

/// Waits until the caller can run jobs.
pub(super) async fn slot(cx: &ApiContext) -> SandboxSlot {
    let caller = cx.with_handle(|handle, conn| handle.caller(conn));
    cx.status().sandbox.slot(format!("{}/{}", caller.tenant.api_name(), caller.identity.user)).await
}

/// Returns the response for a job that has failed to process `object`.
pub(super) fn failure(object: &str, error: &SandboxError) -> HttpError {
    let text = format!("cannot process {object}: {error}");
    match error {
        SandboxError::Io(_) | SandboxError::Canceled => {
            HttpError::new(admin_api::Code::Unavailable, format!("{text}; retry later"))
        }
        SandboxError::CpuTime | SandboxError::Aborted | SandboxError::Output => {
            HttpError::invalid(format!("{text}; make it smaller or simpler"))
        }
    }
}
