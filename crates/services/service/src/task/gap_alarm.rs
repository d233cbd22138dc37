//! The alarm for the gaps of unknown size that copiers have reported (ADR 122).

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use security::TenantName;
use tokio::time::Instant;

/// The time for which an event keeps its alarm raised.
const HOLD_TIME: Duration = Duration::from_secs(600);
/// The number of copiers that are remembered.
const COPIERS_MAX: usize = 16;

/// Returns `true` if an event still raises its alarm.
pub fn is_recent(event: Option<Instant>) -> bool {
    event.is_some_and(|at| at.elapsed() < HOLD_TIME)
}

/// Logs that the origin of a copier has a gap of unknown size.
pub fn log_origin_gap(copier: impl Display) {
    tracing::warn!(
        "{copier} has a gap of unknown size, because its origin can have lost its last records in a \
         power loss, in a repair, or in a crash that has erased a stream in memory"
    );
}

/// Logs that a copier without a position cannot tell whether it has run before.
pub fn log_lost_position(copier: impl Display) {
    tracing::warn!(
        "{copier} has a gap of unknown size, because a repair or a recovery can have lost its \
         checkpoints; ignore this if it is new"
    );
}

/// The copiers of one kernel that have last reported a gap, each with the time of its report.
#[derive(Debug, Default)]
pub struct GapAlarm(Mutex<VecDeque<(String, Instant)>>);

impl GapAlarm {
    /// Raises the alarm for a copier of a tenant.
    pub fn raise(&self, tenant: &TenantName, copier: impl Display) {
        let name = format!("{copier}{}", tenant.mention());
        let mut reports = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reports.retain(|(other, _)| *other != name);
        reports.push_front((name, Instant::now()));
        reports.truncate(COPIERS_MAX);
    }

    /// Returns the names of the copiers for which the alarm is raised, latest first.
    pub fn copiers(&self) -> Vec<String> {
        let reports = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = reports.iter().filter(|(_, at)| is_recent(Some(*at)));
        recent.map(|(name, _)| name.clone()).collect()
    }
}
