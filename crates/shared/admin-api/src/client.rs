//! Clients by name, whether they are connected or not, with their recent events and their problems.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{Connection, Session, Subscription};

/// A client in a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClientSummary {
    /// The client id, or the name of the connection.
    pub name: String,
    /// Whether a connection with this name is open.
    pub online: bool,
    /// The protocol of the last accepted connection.
    pub protocol: Option<String>,
    /// The user of the last accepted connection, or else of the last event. It can be empty.
    pub user: String,
    /// The time of the last event in milliseconds since the Unix epoch.
    pub last_event_ms: Option<i64>,
    /// The problems of the last 24 hours.
    pub problems: Vec<ClientProblem>,
}

/// All that the server knows about a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClientDetails {
    /// The fields that the list has too.
    #[serde(flatten)]
    pub summary: ClientSummary,
    /// The version of MQTT, or that of an open AMQP connection.
    pub protocol_version: Option<String>,
    /// The keep-alive of MQTT or the heartbeat of an open AMQP connection, in seconds. 0 is none.
    pub keep_alive_secs: Option<u16>,
    /// Whether the last connection has asked for a new session.
    pub clean_start: Option<bool>,
    /// The will of the last connection.
    pub will: Option<ClientWill>,
    /// The number of messages that the client has sent, including denied ones.
    pub published: u64,
    /// The number of messages for the client that have reached its connections.
    pub delivered: u64,
    /// The session, whose `lag` is the backlog.
    pub session: Option<Session>,
    /// The first 100 open connections.
    pub connections: Vec<Connection>,
    /// The first 100 subscriptions.
    pub subscriptions: Vec<Subscription>,
    /// The last messages, newest first; `null` without the permission `describe admin trace`, or for
    /// the user of a tenant `alter admin users`.
    pub messages: Option<Vec<ClientMessage>>,
    /// The recent events, newest first.
    pub events: Vec<ClientEvent>,
}

/// The will of an MQTT client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClientWill {
    /// The topic.
    pub topic: String,
    /// The size of the payload.
    pub bytes: u64,
    /// The time between the loss of the connection and the publish, in milliseconds.
    pub delay_ms: u64,
}

/// A message from or to a client, without its payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClientMessage {
    /// The time in milliseconds since the Unix epoch, rounded down to a second.
    pub time_ms: i64,
    /// `published` or `delivered`.
    pub direction: String,
    /// The subject in the spelling of MQTT, the queue or the stream. A shortened name ends with `...`.
    pub topic: String,
    /// The size of the payload, or of a Kafka batch.
    pub bytes: u64,
}

/// Something that has happened to a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClientEvent {
    /// `connected`, `disconnected`, `refused`, `denied` or `rejected`.
    pub event: String,
    /// The reason for programs, such as `wrong_password` or `keepalive_timeout`.
    pub reason: String,
    /// The reason in plain words.
    pub explanation: String,
    /// What to do; empty if nothing is wrong.
    pub advice: String,
    /// The denied action, the exceeded limit or the error. It can be empty.
    pub detail: String,
    /// The time of the last occurrence in milliseconds since the Unix epoch; `null` for the end of a
    /// connection that was lost with its server.
    pub time_ms: Option<i64>,
    /// The time of the first occurrence.
    pub first_ms: Option<i64>,
    /// The number of occurrences.
    pub count: u64,
    /// The user; empty for an anonymous client and for an unknown user.
    pub user: String,
    /// The IP address.
    pub address: Option<String>,
}

/// A problem of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClientProblem {
    /// The kind.
    pub kind: ClientProblemKind,
    /// The last event that shows the problem.
    pub cause: ClientEvent,
}

/// The kinds of problems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClientProblemKind {
    /// Connections keep taking the session from each other, or another user has asked for it.
    SharedId,
    /// The client keeps losing its connection, or reconnects without a pause.
    Reconnecting,
    /// The client was refused, and has not connected since.
    Refused,
    /// A request was denied, and its permission has not been granted since.
    Denied,
    /// A message exceeded a size limit.
    TooLarge,
    /// A message was rejected for another reason.
    Rejected,
}

/// Filters for the list of clients with problems.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct ClientProblemFilter {
    /// Return only clients with this problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[param(inline)]
    pub kind: Option<ClientProblemKind>,
}
