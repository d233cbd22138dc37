//! Messages: published, listened to, last values of subjects.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::Header;

/// Bytes of a message: as text where they are UTF-8, else as base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// Text.
    Text(String),
    /// Any bytes, as base64 with padding.
    Base64(String),
}

/// A message to publish, to a subject or to a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Publish {
    /// The subject, in MQTT's form: `factory/line1/temp`.
    pub subject: Option<String>,
    /// The queue.
    pub queue: Option<String>,
    /// The payload; `null` says that the key is gone.
    pub value: Option<Content>,
    /// The key.
    pub key: Option<Content>,
    /// Headers.
    pub headers: Vec<Header>,
    /// MIME type of the payload.
    pub content_type: Option<String>,
    /// It becomes the last value of its subject, which new subscribers get; without a payload there
    /// is none from now on.
    pub retain: bool,
    /// Only who listens now gets it: nothing is stored for its own sake.
    pub transient: bool,
}

/// Who gets a published message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Published {
    /// Subscriptions, sessions and queues.
    pub matched: u32,
    /// Queues among them.
    pub queues: u32,
}

/// What to listen to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct SubscribeQuery {
    /// An MQTT topic filter.
    pub filter: String,
    /// Begin with the last values of its subjects.
    #[serde(default)]
    pub retained: bool,
}

/// A message on its way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Message {
    /// The subject, in MQTT's form; `null` for one that was published to a queue by its name.
    pub subject: Option<String>,
    /// When it was published, in milliseconds since 1970.
    pub time_ms: i64,
    /// The key, if its publisher gave one.
    pub key: Option<Content>,
    /// The payload.
    pub value: Option<Content>,
    /// Headers, in their order.
    pub headers: Vec<Header>,
    /// It is the last value of its subject, not published just now.
    pub retained: bool,
    /// So many messages before it were left out, because whoever listens was too slow.
    #[serde(default, skip_serializing_if = "is_none")]
    pub dropped: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks for a reference")]
fn is_none(count: &u64) -> bool {
    *count == 0
}

/// Filters of lists of subjects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct SubjectFilter {
    /// Only those that match this MQTT topic filter.
    pub filter: Option<String>,
}

/// A subject with records in sight.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Subject {
    /// The subject, in MQTT's form.
    pub name: String,
    /// The stream that holds it.
    pub stream: String,
    /// The partition of it.
    pub partition: u32,
    /// The offset of its first record, or one before it.
    pub first: u64,
    /// The offset of its last record.
    pub last: u64,
}
