//! The state and the counters of an import.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use admin_api::{ImportDrops, ImportState, TenantImport};
use model::log_throttle::LogThrottle;

use crate::resolve::{Rejection, Route};
use crate::rules::Import;

/// The reason why a message did not reach the other tenant.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DropCause {
    /// The backlog, the table of requests or the memory budget was full.
    Overload,
    /// The broker rejected the message, or the import ended.
    Rejected,
    /// No request waited for the response.
    Late,
}

/// A declared import. It is replaced when its declaration or its export changes.
#[derive(Debug)]
pub(crate) struct ImportEntry {
    pub(crate) import: Import,
    pub(crate) route: Result<Route, Rejection>,
    pub(crate) is_active: AtomicBool,
    pub(crate) messages: AtomicU64,
    pub(crate) responses: AtomicU64,
    pub(crate) pending: AtomicU64,
    pub(crate) expired: AtomicU64,
    dropped: [AtomicU64; 3],
}

impl ImportEntry {
    pub(crate) fn new(import: Import, route: Result<Route, Rejection>) -> Self {
        Self {
            import,
            route,
            is_active: AtomicBool::default(),
            messages: AtomicU64::default(),
            responses: AtomicU64::default(),
            pending: AtomicU64::default(),
            expired: AtomicU64::default(),
            dropped: Default::default(),
        }
    }

    /// Counts and logs dropped messages.
    pub(crate) fn count_drops(&self, cause: DropCause, count: usize, reason: &str) {
        static THROTTLE: LogThrottle = LogThrottle::new(1);
        self.dropped[cause as usize].fetch_add(count as u64, Ordering::Relaxed);
        if count > 0
            && let Some(suppressed) = THROTTLE.admit(service::now_ms())
        {
            let tenant = self.import.tenant.api_name();
            let import = self.import.name.as_str();
            tracing::warn!(tenant, import, suppressed, "dropped a message of an import: {reason}");
        }
    }

    pub(crate) fn describe(&self) -> TenantImport {
        let import = &self.import;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let dropped = |cause: DropCause| read(&self.dropped[cause as usize]);
        TenantImport {
            tenant: import.tenant.api_name().to_owned(),
            name: import.name.clone(),
            kind: import.kind.as_str().to_owned(),
            from: import.from.api_name().to_owned(),
            subject: import.subject.clone(),
            to: self.route.as_ref().map_or(&import.to, |route| &route.mapping.local).clone(),
            state: match (&self.route, self.is_active.load(Ordering::Relaxed)) {
                (Err(_), _) => ImportState::Rejected,
                (Ok(_), false) => ImportState::Waiting,
                (Ok(_), true) => ImportState::Active,
            },
            error: self.route.as_ref().err().map(ToString::to_string),
            messages: read(&self.messages),
            responses: read(&self.responses),
            pending_requests: read(&self.pending),
            expired_requests: read(&self.expired),
            dropped: ImportDrops {
                overload: dropped(DropCause::Overload),
                rejected: dropped(DropCause::Rejected),
                late: dropped(DropCause::Late),
            },
        }
    }
}
