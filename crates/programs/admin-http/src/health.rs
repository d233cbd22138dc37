//! Health probes. `live` reports that the server makes progress, `startup` that it has started,
//! `available` that it serves clients, `ready` that it also accepts and stores their messages, and
//! `stoppable` that no quorum depends on it (ADR 117).
//!
//! Liveness fails only if an I/O worker or the WAL writer is stalled, which a restart fixes. A full
//! disk, exhausted memory or a failed fsync does not fail it: stored data is still readable, and an
//! operator should decide about a restart. Those conditions fail readiness and raise alarms.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;

use super::{ServerStatus, Stage};

/// The path of the liveness probe. Its handler runs on the thread of the sockets, and takes no lock.
pub(super) const LIVE_PATH: &str = "/health/live";

/// A worker that has not polled its sockets for this long is stalled.
const WORKER_STALL_MAX: Duration = Duration::from_secs(30);
/// Storage that has pending writes and has committed none for this long is stalled.
const STORAGE_STALL_MAX: Duration = Duration::from_secs(120);

/// The reason why the server is not ready.
#[derive(Debug)]
pub(super) enum NotReady {
    /// Consumers can still read and acknowledge.
    PublishingBlocked(&'static str),
    Other(String),
}

impl NotReady {
    pub(super) fn into_reason(self) -> String {
        match self {
            Self::PublishingBlocked(reason) => reason.to_owned(),
            Self::Other(reason) => reason,
        }
    }
}

pub(super) async fn live(State(status): State<Arc<ServerStatus>>) -> Response {
    // `robust-bench` reads this header.
    let build = node::os::IS_QUICK_BUILD.then_some([("robust-build", "quick")]);
    match status.stall_reason() {
        None => (build, Json(json!({ "status": "live" }))).into_response(),
        Some(reason) => unavailable("stuck", &reason),
    }
}

impl ServerStatus {
    /// Checks that the server has started and is not shutting down.
    pub(super) fn check_stage(&self) -> Result<(), String> {
        match self.stage.load(Ordering::Acquire) {
            stage if stage == Stage::Ready as u8 => Ok(()),
            stage if stage == Stage::Draining as u8 => Err("draining".to_owned()),
            _ if self.is_standby() => Err("standby".to_owned()),
            _ => Err("starting".to_owned()),
        }
    }

    /// Checks that clients are served, or will be after a failover.
    fn availability(&self) -> Result<(), String> {
        self.check_stage()?;
        #[cfg(feature = "standard")]
        if let Some(front) = self.cluster.get() {
            return front.availability();
        }
        Ok(())
    }

    /// Checks that clients are served and can publish, and that the server can store its data.
    pub(super) fn readiness(&self) -> Result<(), NotReady> {
        self.check_stage().map_err(NotReady::Other)?;
        self.check_publishing()?;
        #[cfg(feature = "standard")]
        if self.is_loading_mailboxes() {
            return Err(NotReady::Other("the mailboxes are loading".to_owned()));
        }
        if self.node().is_some_and(|node| node.monitor.is_full_since_start()) {
            return Err(NotReady::Other("the disk of the data directory is full".to_owned()));
        }
        Ok(())
    }

    #[cfg(feature = "standard")]
    fn is_loading_mailboxes(&self) -> bool {
        let is_loading = |kernel: &Self| {
            kernel.services().is_some_and(|services| !services.running.mq9.is_loaded())
        };
        let kernels = self.cluster.get().map(|front| front.kernel_statuses()).unwrap_or_default();
        is_loading(self) || kernels.iter().any(|kernel| is_loading(kernel))
    }

    fn check_publishing(&self) -> Result<(), NotReady> {
        #[cfg(feature = "standard")]
        if let Some(front) = self.cluster.get() {
            return front.readiness();
        }
        let services = self.services().ok_or_else(|| NotReady::Other("starting".to_owned()))?;
        match services.broker.blocked_reason() {
            Some(reason) => Err(NotReady::PublishingBlocked(reason.text())),
            None => Ok(()),
        }
    }

    /// A node that is still starting does not know its shards.
    fn check_stoppable(&self) -> Result<(), String> {
        #[cfg(feature = "standard")]
        if let Some(front) = self.cluster.get() {
            return front.check_stoppable().map_err(|risk| risk.to_string());
        }
        self.node().map(drop).ok_or_else(|| "starting".to_owned())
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
        Err(NotReady::PublishingBlocked(reason)) => unavailable("publishing blocked", reason),
        Err(NotReady::Other(reason)) => unavailable("not ready", &reason),
    }
}

/// The probe for load balancers. It succeeds during a failover, and while publishing is blocked or
/// the node's replicas are behind, because clients are served all the same.
pub(super) async fn available(State(status): State<Arc<ServerStatus>>) -> Response {
    match status.availability() {
        Ok(()) => Json(json!({ "status": "available" })).into_response(),
        Err(reason) => unavailable("not ready", &reason),
    }
}

/// The probe for maintenance. It must not route clients: when one of three nodes is down, it fails on
/// both others.
pub(super) async fn stoppable(State(status): State<Arc<ServerStatus>>) -> Response {
    #[cfg(feature = "standard")]
    if let Some(front) = status.cluster.get() {
        front.node.refresh_view().await;
    }
    match status.check_stoppable() {
        Ok(()) => Json(json!({ "status": "stoppable" })).into_response(),
        Err(reason) => unavailable("not stoppable", &reason),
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
