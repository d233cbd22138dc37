//! Alarms.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Something that someone should look at, or should have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Alarm {
    /// Its number; it only grows.
    pub number: u64,
    /// What is alarming: `disk_space`, `memory`, `slow_syncs`, `storage_poisoned`, `certificate` or
    /// `open_files`.
    pub kind: String,
    /// What was found when it was raised.
    pub message: String,
    /// When it was raised, in milliseconds since 1970.
    pub raised_ms: i64,
    /// When it was cleared; `null` while it is raised.
    pub cleared_ms: Option<i64>,
}

/// Which alarms are wanted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct AlarmFilter {
    /// Only those that are still raised, or only those that were cleared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raised: Option<bool>,
}
