//! Publishing, subscribing and subject listings.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{Death, Failure, Header};

/// Message bytes: text if they are valid UTF-8 with few control characters, otherwise base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// UTF-8 text.
    Text(String),
    /// Arbitrary bytes, in base64 with padding.
    Base64(String),
}

/// A message to publish, to a subject or to a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Publish {
    /// The subject to publish to, in MQTT spelling: `factory/line1/temp`.
    pub subject: Option<String>,
    /// The queue to publish to directly.
    pub queue: Option<String>,
    /// The payload; `null` publishes a tombstone for the key.
    pub value: Option<Content>,
    /// The key.
    pub key: Option<Content>,
    /// Headers.
    pub headers: Vec<Header>,
    /// MIME type of the payload.
    pub content_type: Option<String>,
    /// Store the message as the retained message of its subject. An empty payload deletes the
    /// retained message.
    pub retain: bool,
    /// Deliver the message to current subscribers only. It is not stored unless a stream captures
    /// its subject.
    pub transient: bool,
    /// An id by which the stream of the subject recognizes a repeated message, and skips it. The
    /// header `Idempotency-Key` has the same effect.
    pub message_id: Option<String>,
}

/// The destination and the options of a message whose payload is the body of the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct PublishQuery {
    /// The subject to publish the body to.
    pub subject: Option<String>,
    /// The queue to publish the body to.
    pub queue: Option<String>,
    /// The key.
    pub key: Option<String>,
    /// An id by which the stream of the subject recognizes a repeated message, and skips it.
    pub message_id: Option<String>,
    /// Store the message as the retained message of its subject.
    pub retain: Option<bool>,
    /// Deliver the message to current subscribers only, unless a stream captures its subject.
    pub transient: Option<bool>,
}

/// The result of a publish. A message with an id has `duplicate` instead of the counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Published {
    /// Number of matching subscriptions, sessions and queues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub matched: Option<u32>,
    /// Number of matching queues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u32>,
    /// Whether the stream has skipped the message, because it has one with the same id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duplicate: Option<bool>,
}

/// Parameters of a request that waits for a reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct RequestQuery {
    /// Maximum time in milliseconds to wait for the reply (default 5,000).
    #[param(minimum = 1, maximum = 18_000)]
    pub wait: Option<u64>,
}

/// Selects the messages to stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct SubscribeQuery {
    /// The filter, such as `factory/#`.
    pub filter: String,
    /// Send the matching retained messages first.
    #[serde(default)]
    pub retained: bool,
    /// The first message of server-sent events, unless they resume. The default is `next`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(inline)]
    pub from: Option<EventStart>,
}

/// The stored message with which server-sent events begin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EventStart {
    /// The oldest message.
    First,
    /// The newest message of each partition.
    Last,
    /// The next message that is published.
    #[default]
    Next,
}

/// A delivered message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Message {
    /// The subject, in MQTT spelling; `null` if the message was published directly to a queue.
    pub subject: Option<String>,
    /// Publish time in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The key, if the publisher set one.
    pub key: Option<Content>,
    /// The payload.
    pub value: Option<Content>,
    /// The headers, in their original order.
    pub headers: Vec<Header>,
    /// MIME type of the payload, if the publisher set one.
    pub content_type: Option<String>,
    /// The other properties.
    pub properties: MessageProperties,
    /// Whether this is a retained message rather than a new publish.
    pub retained: bool,
    /// Number of messages dropped before this one because the client read too slowly.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub dropped: u64,
}

/// The properties of a message besides its key, headers and content type. Absent ones are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct MessageProperties {
    /// The delivery guarantee that the publisher requested.
    pub guarantee: Guarantee,
    /// Whether the publisher set MQTT's retain flag.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub retain: bool,
    /// The id that the publisher assigned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message_id: Option<Content>,
    /// The id that matches a reply to its request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub correlation_id: Option<Content>,
    /// The subject or queue to which replies are sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reply_to: Option<String>,
    /// The AMQP exchange to which the message was published, unless that is `amq.topic`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exchange: Option<String>,
    /// The subject to which the message was published, if its stream stores it under another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published_subject: Option<String>,
    /// The priority, from 0 (lowest) to 255.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u8>,
    /// The expiry time in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<i64>,
    /// The properties that only the publisher's protocol has, such as AMQP's `type` and `app_id`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub fields: BTreeMap<String, String>,
    /// The dead-letter history, newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deaths: Vec<Death>,
    /// The failure, for a dead letter of a RocketMQ group, a pipeline or a connector.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
}

/// The delivery guarantee of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Guarantee {
    /// Only connected subscribers receive it (MQTT QoS 0, core NATS, transient AMQP messages).
    #[default]
    AtMostOnce,
    /// It is stored until it is delivered.
    AtLeastOnce,
    /// It is stored, and deduplicated on each hop (MQTT QoS 2).
    ExactlyOnce,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// Filters for subject and retained message lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub struct SubjectFilter {
    /// Return only subjects that match this filter.
    pub filter: Option<String>,
}

/// A subject that has visible records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Subject {
    /// The subject, in MQTT spelling.
    pub name: String,
    /// The stream that stores the subject.
    pub stream: String,
    /// The partition that stores the records.
    pub partition: u32,
    /// A lower bound on the offset of the subject's first record.
    pub first: u64,
    /// The offset of the subject's last record.
    pub last: u64,
}
