//! Live traces of client activity.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Default duration of a trace in seconds.
pub const TRACE_SECONDS: u32 = 300;
/// Maximum duration of a trace in seconds.
pub const TRACE_SECONDS_MAX: u32 = 3600;

/// Selects the activity to trace. At least one of `client` and `filter` is required.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct TraceQuery {
    /// A client id, user name or connection id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// Trace only messages whose subject matches this filter. Messages published directly to a
    /// queue have no subject, and Kafka produce and fetch requests appear only in traces without a
    /// filter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// Duration in seconds (default 300).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(minimum = 1, maximum = 3600)]
    pub seconds: Option<u32>,
}

/// One traced action or event of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TraceEvent {
    /// Time in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The connection id.
    pub connection: String,
    /// A description, such as `publish a/b, 21 bytes`.
    pub description: String,
    /// Number of events dropped before this one because the caller read too slowly.
    pub dropped: u64,
}
