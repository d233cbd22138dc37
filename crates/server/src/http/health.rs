//! Health: `live` says that the server gets on, `ready` that clients are served, `startup` that it
//! has come up.
//!
//! Whoever restarts a server that is not live does right: a worker or the lane hangs. A full disk
//! or memory is no reason for that, nor is a failed sync: what was stored is still read, and
//! whether a restart helps is for a person to say. They show in `ready` and as alarms.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use super::ServerStatus;

/// A worker that has not looked at its sockets for so long hangs.
const WORKER_STALL_MAX: Duration = Duration::from_secs(30);
/// A lane that has something to write and has finished nothing for so long hangs.
const STORAGE_STALL_MAX: Duration = Duration::from_secs(120);

pub(super) async fn live(State(status): State<Arc<ServerStatus>>) -> Response {
    match status.stall_reason() {
        None => Json(json!({ "status": "live" })).into_response(),
        Some(reason) => unavailable("stuck", &reason),
    }
}

impl ServerStatus {
    /// What of the server does not get on, if anything.
    pub fn stall_reason(&self) -> Option<String> {
        let services = self.services.get()?;
        stall_reason(services.counters.longest_stall(Instant::now()), services.monitor.stalled())
    }
}

fn stall_reason(worker_stall: Duration, storage_stall: Duration) -> Option<String> {
    if worker_stall > WORKER_STALL_MAX {
        return Some(format!("an I/O worker has hung for {} s", worker_stall.as_secs()));
    }
    (storage_stall > STORAGE_STALL_MAX)
        .then(|| format!("storage has finished nothing for {} s", storage_stall.as_secs()))
}

pub(super) async fn ready(State(status): State<Arc<ServerStatus>>) -> Response {
    match status.readiness() {
        Ok(()) => Json(json!({ "status": "ready" })).into_response(),
        // Reading and acknowledging go on; only what adds to what is kept is refused.
        Err(reason) if status.is_serving() => unavailable("publishing is refused", reason),
        Err(reason) => unavailable("not ready", reason),
    }
}

pub(super) async fn startup(State(status): State<Arc<ServerStatus>>) -> Response {
    if status.services.get().is_some() {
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
    fn a_worker_hangs_after_half_a_minute_and_storage_after_two() {
        let reason = |worker_stall, storage_stall| {
            stall_reason(Duration::from_secs(worker_stall), Duration::from_secs(storage_stall))
                .unwrap_or_default()
        };
        assert_eq!(reason(30, 120), "");
        assert_eq!(reason(31, 0), "an I/O worker has hung for 31 s");
        assert_eq!(reason(0, 121), "storage has finished nothing for 121 s");
    }
}
