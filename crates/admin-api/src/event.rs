//! What happens, as it happens: the frames of the WebSocket.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Messages in a second where nobody asks for another number.
pub const RATE: u32 = 50;
/// Most messages in a second.
pub const RATE_MAX: u32 = 1000;

/// What is wanted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct EventQuery {
    /// Messages that match this MQTT topic filter, as they are published.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tail: Option<String>,
    /// At most so many of them in a second, 50 unless said; the others are counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(minimum = 1, maximum = 1000)]
    pub rate: Option<u32>,
    /// Figures of the server, each second.
    #[serde(default)]
    pub metrics: bool,
    /// Connections that come and go.
    #[serde(default)]
    pub connections: bool,
}

/// One frame.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// A message was published.
    Message {
        /// Where to, as an MQTT topic.
        subject: String,
        /// When, in milliseconds since 1970 (UTC).
        time_ms: i64,
        /// The payload, if it is text and not too long.
        payload: Option<String>,
        /// The payload in base64, if it is not text; its beginning, if it is too long.
        payload_base64: Option<String>,
        /// Bytes of the whole payload.
        size: u64,
    },
    /// So many messages were left out here: more than were asked for, or than could be read.
    Dropped {
        /// How many.
        messages: u64,
    },
    /// Figures of the server, named as on the metrics page without `robust_`, protocols together.
    Metrics {
        /// When, in milliseconds since 1970 (UTC).
        time_ms: i64,
        /// The figures.
        values: BTreeMap<String, f64>,
    },
    /// A connection was taken in.
    Connected {
        /// Its id.
        connection: String,
        /// The protocol.
        protocol: String,
        /// Where it is from.
        address: Option<String>,
    },
    /// A connection has ended.
    Disconnected {
        /// Its id.
        connection: String,
    },
}
