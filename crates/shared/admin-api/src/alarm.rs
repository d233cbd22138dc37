//! Alarms.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// An active or cleared alarm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Alarm {
    /// The sequence number of the alarm.
    pub number: u64,
    /// The alarm type: `disk_space`, `backlog`, `memory`, `slow_syncs`, `storage_poisoned`,
    /// `session_drops`, `background_delay`, `storage_damage`, `object_tier`, `clock`,
    /// `backup_failed`, `certificate`, `open_files` or `serial_work`, and in a cluster
    /// `quorum_lost`, `node_offline`, `replica_lag`, `replica_fault`, `shard_leader`, `slow_node`,
    /// `discarded_writes`, `relay_backlog`, `move_stalled`, `standby_lag` or `clock_skew`.
    /// Edge sync adds `sync_drops`, `site_silent`, `site_alarm` and `duplicate_site`.
    /// Mirrors, sources, pipelines and connectors add `unknown_gaps`, and the last two also
    /// `rule_failing`, `rule_dead_letters` and `rule_backlog`. A pipeline with `silent_after` adds
    /// `silence`.
    pub kind: String,
    /// The name of the node that has raised the alarm.
    pub node: String,
    /// The condition at the time when the alarm was raised.
    pub message: String,
    /// The time when the alarm was raised, in milliseconds since the Unix epoch.
    pub raised_ms: i64,
    /// The time when the alarm was cleared; `null` while it is active.
    pub cleared_ms: Option<i64>,
}

/// Filters for the alarm list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct AlarmFilter {
    /// Return only active alarms (`true`) or only cleared alarms (`false`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raised: Option<bool>,
}
