//! The audit log.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A change, a read of messages, a login or a denied request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuditEvent {
    /// The sequence number of the event.
    pub number: u64,
    /// Time of the first occurrence, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// Time of the latest occurrence.
    pub until_ms: i64,
    /// Number of occurrences.
    pub count: u64,
    /// The kind: `change`, `read`, `login` or `denial`.
    pub kind: String,
    /// The tenant; empty for the default tenant and for the server as a whole.
    pub tenant: String,
    /// The user name; empty for an anonymous client.
    pub user: String,
    /// The client id.
    pub client: String,
    /// The client's IP address.
    pub address: Option<String>,
    /// The action that was performed or attempted, such as `publish subject a/b`.
    pub action: String,
    /// The changed values, such as `max_records: none -> 5`, or the query of a read.
    pub details: String,
    /// The outcome: `done` or `denied`.
    pub result: String,
}

/// Filters for the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct AuditFilter {
    /// Return only events of this user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Return only events with this result: `done` or `denied`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<String>,
    /// Return only events of this kind: `change`, `read`, `login` or `denial`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// List the newest events first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reverse: Option<bool>,
}
