//! Health probes. `live` reports that the server makes progress, `ready` that it serves clients,
//! and `startup` that it has started.
//!
//! Liveness fails only if an I/O worker or the WAL writer is stalled, which a restart fixes. A full
//! disk, exhausted memory or a failed fsync does not fail it: stored data is still readable, and an
//! operator should decide about a restart. Those conditions fail readiness and raise alarms.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use super::ServerStatus;

/// The path of the liveness probe. Its handler runs on the thread of the sockets, and takes no lock.
pub(super) const LIVE_PATH: &str = "/health/live";

/// A worker that has not polled its sockets for this long is stalled.
const WORKER_STALL_MAX: Duration = Duration::from_secs(30);
/// Storage that has pending writes and has committed none for this long is stalled.
const STORAGE_STALL_MAX: Duration = Duration::from_secs(120);

pub(super) async fn live(State(status): State<Arc<ServerStatus>>) -> Response {
    match status.stall_reason() {
        None => Json(json!({ "status": "live" })).into_response(),
        Some(reason) => unavailable("stuck", &reason),
    }
}

impl ServerStatus {
    /// Returns `false` if this is a cluster node that does not reach a kernel, or is drained.
    fn has_kernel(&self) -> bool {
        #[cfg(feature = "standard")]
        if let Some(front) = self.cluster.get() {
            return front.availability().is_ok();
        }
        true
    }

    /// Describes the stalled component, or returns `None` if all make progress.
    pub fn stall_reason(&self) -> Option<String> {
        let services = self.node()?;
        stall_reason(services.counters.longest_stall(Instant::now()), services.monitor.stalled())
    }
}

fn stall_reason(worker_stall: Duration, storage_stall: Duration) -> Option<String> {
    if worker_stall > WORKER_STALL_MAX {
        return Some(format!("an I/O worker has been stalled for {} s", worker_stall.as_secs()));
    }
    (storage_stall > STORAGE_STALL_MAX)
        .then(|| format!("storage has committed no write for {} s", storage_stall.as_secs()))
}

pub(super) async fn ready(State(status): State<Arc<ServerStatus>>) -> Response {
    match status.readiness() {
        Ok(()) => Json(json!({ "status": "ready" })).into_response(),
        // Consumers can still read and acknowledge.
        Err(reason) if status.is_serving() && status.has_kernel() => {
            unavailable("publishing blocked", reason)
        }
        Err(reason) => unavailable("not ready", reason),
    }
}

/// Like [`ready`], but also succeeds while publishing is blocked, so that a load balancer still
/// sends consumers to the server.
pub(super) async fn available(State(status): State<Arc<ServerStatus>>) -> Response {
    match status.readiness() {
        Err(reason) if !(status.is_serving() && status.has_kernel()) => {
            unavailable("not ready", reason)
        }
        Ok(()) | Err(_) => Json(json!({ "status": "available" })).into_response(),
    }
}

pub(super) async fn startup(State(status): State<Arc<ServerStatus>>) -> Response {
    if status.node().is_some() {
        return Json(json!({ "status": "started" })).into_response();
    }
    unavailable("not ready", "starting")
}

fn unavailable(status: &str, reason: &str) -> Response {
    let body = Json(json!({ "status": status, "reason": reason }));
    (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_reported_after_worker_and_storage_limits() {
        let reason = |worker_stall, storage_stall| {
            stall_reason(Duration::from_secs(worker_stall), Duration::from_secs(storage_stall))
                .unwrap_or_default()
        };
        assert_eq!(reason(30, 120), "");
        assert_eq!(reason(31, 0), "an I/O worker has been stalled for 31 s");
        assert_eq!(reason(0, 121), "storage has committed no write for 121 s");
    }
}
