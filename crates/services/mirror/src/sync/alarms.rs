//! The conditions of edge synchronization that need an operator.

use std::time::Duration;

use tokio::time::Instant;

/// The time for which an event keeps its alarm raised.
const HOLD_TIME: Duration = Duration::from_secs(600);

/// The sites for which alarms are raised. The site of another tenant is named `TENANT/SITE`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncAlarms {
    /// The sites that have dropped records recently, or whose hub does not know all drops yet.
    pub dropping: Vec<String>,
    /// The names that several servers have used in turn.
    pub duplicated: Vec<String>,
}

/// Returns `true` if an event still raises its alarm.
pub(super) fn is_recent(event: Option<Instant>) -> bool {
    event.is_some_and(|at| at.elapsed() < HOLD_TIME)
}
