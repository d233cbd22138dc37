//! Queues, spaces, and the bindings between them.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{Content, Header};

/// A queue as it stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Queue {
    /// The name.
    pub name: String,
    /// Messages ready to be delivered.
    pub ready: u64,
    /// Bytes of their payload, as far as they are known.
    pub ready_bytes: u64,
    /// Who consumes it.
    pub consumers: u32,
    /// Survives a restart.
    pub durable: bool,
    /// Belongs to one connection and goes with it.
    pub exclusive: bool,
    /// Goes with its last consumer.
    pub auto_delete: bool,
    /// Most ready messages.
    pub max_messages: Option<u64>,
    /// Most bytes of ready messages.
    pub max_bytes: Option<u64>,
    /// What is beyond `max_messages` or `max_bytes` is refused; otherwise the oldest messages go.
    pub discard: bool,
    /// Messages leave it after so long.
    pub message_ttl_ms: Option<u64>,
}

/// A queue to make. An AMQP client that declares it with the same limits finds it as it wants it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct QueueSpec {
    /// Survives a restart.
    pub durable: bool,
    /// Goes with its last consumer.
    pub auto_delete: bool,
    /// Most ready messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_messages: Option<u64>,
    /// Most bytes of ready messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// Refuses what is beyond `max_messages` or `max_bytes`; otherwise the oldest messages go.
    pub discard: bool,
    /// Messages leave it after so long.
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
            discard: false,
            message_ttl_ms: None,
        }
    }
}

/// When a queue may be deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct DeleteQueueQuery {
    /// Only if nobody consumes it.
    pub if_unused: bool,
    /// Only if no message waits in it.
    pub if_empty: bool,
}

/// How many messages of a queue are looked at.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct PeekQuery {
    /// At most so many; 10 unless said. Fewer come where they are large.
    #[param(minimum = 1, maximum = 1_000)]
    pub limit: Option<u32>,
}

/// Messages of a queue, the next one first. They stay in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueMessages {
    /// The messages.
    pub items: Vec<QueueMessage>,
    /// How many more are ready.
    pub remaining: u64,
}

/// One message of a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QueueMessage {
    /// The subject that it was published to, in MQTT's form; `null` for one that was published to the
    /// queue by its name.
    pub subject: Option<String>,
    /// When it was published, in milliseconds since 1970.
    pub time_ms: i64,
    /// It was handed out before.
    pub redelivered: bool,
    /// The payload.
    pub value: Option<Content>,
    /// Headers, in their order.
    pub headers: Vec<Header>,
}

/// A space: a set of subjects with bindings of its own (an AMQP exchange).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Exchange {
    /// The name.
    pub name: String,
    /// Its kind, as its protocol calls it.
    pub kind: String,
    /// Survives a restart.
    pub durable: bool,
    /// Goes with its last binding.
    pub auto_delete: bool,
    /// Only other spaces publish into it.
    pub internal: bool,
    /// Exists from the start and cannot be removed.
    pub builtin: bool,
}

/// What leads messages of a space to a queue or to another space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Binding {
    /// What it is called here.
    pub id: String,
    /// The space that messages come from; `null`: the one that all protocols share.
    pub source: Option<String>,
    /// The queue that they go to.
    pub queue: Option<String>,
    /// The space that they go to.
    pub exchange: Option<String>,
    /// Which subjects.
    pub filter: String,
    /// Whether headers decide, too.
    pub headers: bool,
    /// Survives a restart.
    pub durable: bool,
}

/// Leads messages of all protocols to a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BindingSpec {
    /// The queue.
    pub queue: String,
    /// Which subjects, as an MQTT topic filter.
    pub filter: String,
}

/// Which bindings are listed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct BindingFilter {
    /// Only those that lead to this queue.
    pub queue: Option<String>,
}
