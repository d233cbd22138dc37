//! The audit log.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Something that was refused, or done by an administrator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditEvent {
    /// Its number; it only grows.
    pub number: u64,
    /// When, in milliseconds since 1970 (UTC).
    pub time_ms: i64,
    /// When it was last repeated.
    pub until_ms: i64,
    /// How often it happened.
    pub count: u64,
    /// The user; empty for a client that did not log in.
    pub user: String,
    /// What the client calls itself.
    pub client: String,
    /// Where it was asked from.
    pub address: Option<String>,
    /// What was done or tried, as in `publish subject a/b`.
    pub action: String,
    /// What came of it: `done` or `denied`.
    pub result: String,
}

/// Which events are wanted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct AuditFilter {
    /// Only those of this user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Only those with this result: `done` or `denied`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<String>,
}
