//! Queues, exchanges and bindings.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{Content, Discard, Header};

/// A queue and its current statistics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Queue {
    /// The queue name.
    pub name: String,
    /// Number of messages that are ready for delivery.
    pub ready: u64,
    /// Number of messages that were delivered but not yet acknowledged.
    pub unacked: u64,
    /// Total payload size of the ready messages whose size is known, in bytes.
    pub ready_bytes: u64,
    /// Number of consumers.
    pub consumers: u32,
    /// Whether the queue survives a restart.
    pub durable: bool,
    /// Whether the queue belongs to one connection and is deleted with it.
    pub exclusive: bool,
    /// Whether the queue is deleted when its last consumer leaves.
    pub auto_delete: bool,
    /// Maximum number of ready messages.
    pub max_messages: Option<u64>,
    /// Maximum size of the ready messages in bytes.
    pub max_bytes: Option<u64>,
    /// The behavior when `max_messages` or `max_bytes` is reached.
    pub discard: Discard,
    /// Message time to live in milliseconds.
    pub message_ttl_ms: Option<u64>,
}

/// The desired state of a queue. An AMQP client can redeclare the queue with the equivalent
/// arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct QueueSpec {
    /// Whether the queue survives a restart.
    pub durable: bool,
    /// Whether the queue is deleted when its last consumer leaves.
    pub auto_delete: bool,
    /// Maximum number of ready messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_messages: Option<u64>,
    /// Maximum size of the ready messages in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// The behavior when `max_messages` or `max_bytes` is reached.
    pub discard: Discard,
    /// Message time to live in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message_ttl_ms: Option<u64>,
}

impl Default for QueueSpec {
    fn default() -> Self {
        Self {
            durable: true,
            auto_delete: false,
            max_messages: None,
            max_bytes: None,
            discard: Discard::Old,
            message_ttl_ms: None,
        }
    }
}

/// Preconditions for deleting a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct DeleteQueueQuery {
    /// Delete the queue only if it has no consumers.
    pub if_unused: bool,
    /// Delete the queue only if it has no messages.
    pub if_empty: bool,
}

/// Parameters for peeking at a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct PeekQuery {
    /// Maximum number of messages (default 10). Fewer are returned if the messages are large.
    #[param(minimum = 1, maximum = 1_000)]
    pub limit: Option<u32>,
}

/// The next messages of a queue, in delivery order. They remain in the queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueMessages {
    /// The messages.
    pub items: Vec<QueueMessage>,
    /// Number of further ready messages.
    pub remaining: u64,
}

/// One message of a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueMessage {
    /// The subject, in MQTT spelling; `null` if the message was published directly to the queue.
    pub subject: Option<String>,
    /// Publish time in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// Whether the message has been delivered before.
    pub redelivered: bool,
    /// The payload.
    pub value: Option<Content>,
    /// The headers, in their original order.
    pub headers: Vec<Header>,
}

/// An AMQP exchange: a set of subjects with its own bindings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Exchange {
    /// The exchange name.
    pub name: String,
    /// The exchange type, such as `direct` or `topic`.
    pub kind: String,
    /// Whether the exchange survives a restart.
    pub durable: bool,
    /// Whether the exchange is deleted with its last binding.
    pub auto_delete: bool,
    /// Whether only other exchanges can publish to it.
    pub internal: bool,
    /// Whether the exchange is predeclared and cannot be deleted.
    pub builtin: bool,
}

/// A binding, which routes messages from an exchange to a queue or to another exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Binding {
    /// The binding id.
    pub id: String,
    /// The source exchange; `null` for the exchange that all protocols share.
    pub source: Option<String>,
    /// The destination queue.
    pub queue: Option<String>,
    /// The destination exchange.
    pub exchange: Option<String>,
    /// The subject filter.
    pub filter: String,
    /// Whether the binding also matches on headers.
    pub headers: bool,
    /// Whether the binding survives a restart.
    pub durable: bool,
}

/// A request to route messages from all protocols to a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BindingSpec {
    /// The destination queue.
    pub queue: String,
    /// The subject filter, such as `factory/#`.
    pub filter: String,
}

/// Filters for the binding list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct BindingFilter {
    /// Return only bindings to this queue.
    pub queue: Option<String>,
}
