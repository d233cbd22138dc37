//! Live events, sent as WebSocket frames.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{Content, Header};

/// Default number of tailed messages per second.
pub const RATE: u32 = 50;
/// Maximum number of tailed messages per second.
pub const RATE_MAX: u32 = 1000;

/// Selects the events to stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct EventQuery {
    /// Stream published messages that match this filter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tail: Option<String>,
    /// Maximum number of messages per second (default 50). Messages over the limit are only
    /// counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(minimum = 1, maximum = 1000)]
    pub rate: Option<u32>,
    /// Stream server metrics once per second.
    #[serde(default)]
    pub metrics: bool,
    /// Stream connect and disconnect events.
    #[serde(default)]
    pub connections: bool,
    /// The tenant, for browsers, which cannot set the `Tenant` header on a WebSocket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// One WebSocket frame.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// A message was published.
    Message {
        /// The subject, in MQTT spelling.
        subject: String,
        /// Publish time in milliseconds since the Unix epoch.
        time_ms: i64,
        /// The payload, if it is UTF-8 text and was not truncated.
        payload: Option<String>,
        /// The payload in base64, if it is binary or was truncated.
        payload_base64: Option<String>,
        /// Size of the complete payload in bytes.
        size: u64,
        /// The key, if the publisher set one.
        key: Option<Content>,
        /// The headers, in their original order.
        headers: Vec<Header>,
        /// MIME type of the payload, if the publisher set one.
        content_type: Option<String>,
    },
    /// Messages were dropped because they exceeded the rate limit or the client read too slowly.
    Dropped {
        /// Number of dropped messages.
        messages: u64,
    },
    /// Server metrics, summed over all protocols and nodes. The names are those of `/metrics` without
    /// the `robust_` prefix. `missing_nodes` and `missing_shards` count those that have not answered.
    Metrics {
        /// Sample time in milliseconds since the Unix epoch.
        time_ms: i64,
        /// The values, by metric name.
        values: BTreeMap<String, f64>,
    },
    /// A connection was accepted.
    Connected {
        /// The connection id.
        connection: String,
        /// The protocol.
        protocol: String,
        /// The remote address.
        address: Option<String>,
    },
    /// A connection was closed.
    Disconnected {
        /// The connection id.
        connection: String,
    },
}
