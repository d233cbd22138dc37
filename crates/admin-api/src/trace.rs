//! What clients do, as they do it.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Seconds until a trace ends unless said.
pub const TRACE_SECONDS: u32 = 300;
/// Most seconds of a trace.
pub const TRACE_SECONDS_MAX: u32 = 3600;

/// Whom or what to look at: one of both, or what a client does at some subjects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct TraceQuery {
    /// A client, by what it calls itself, by its user or by the id of its connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// An MQTT topic filter: messages that are published to its subjects or received from them. What is
    /// sent straight to a queue has no subject, and what Kafka clients produce and fetch shows with a
    /// client only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// Ends after so many seconds, 300 unless said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(minimum = 1, maximum = 3600)]
    pub seconds: Option<u32>,
}

/// One thing that a client did, or that happened to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TraceEvent {
    /// When, in milliseconds since 1970 (UTC).
    pub time_ms: i64,
    /// The connection's id.
    pub connection: String,
    /// What, in words: `publish a/b, 21 bytes`.
    pub description: String,
    /// So many steps before it were left out, because whoever looks was too slow.
    #[serde(default)]
    pub dropped: u64,
}
