//! Connections, sessions and subscriptions.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A client's connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Connection {
    /// Its id in this run of the server.
    pub id: String,
    /// The protocol.
    pub protocol: String,
    /// The tenant that it is of; empty for the first.
    pub tenant: String,
    /// The user; empty for a client that did not log in.
    pub user: String,
    /// What the client calls itself; empty if it does not.
    pub client: String,
    /// Where it is from; `null` while it ends.
    pub address: Option<String>,
    /// Whether it is encrypted.
    pub encrypted: bool,
    /// When it began, in milliseconds since 1970 (UTC).
    pub connected_at_ms: i64,
    /// Bytes read from it.
    pub received_bytes: u64,
    /// Bytes written to it.
    pub sent_bytes: u64,
    /// Bytes that wait until the client reads or acknowledges them.
    pub pending_bytes: u64,
}

/// Which connections are wanted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct ConnectionFilter {
    /// Only those of this protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// Only those of this user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Only those from this IP address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Only those for which at least so many bytes wait until their clients read or acknowledge them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_pending_bytes: Option<u64>,
}

/// What outlives a client's connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Session {
    /// Its number.
    pub id: u64,
    /// What its client calls itself.
    pub client: String,
    /// The user whose it is; empty if it was made without a login.
    pub user: String,
    /// The connection that owns it now.
    pub connection: Option<String>,
    /// How long it lives without an owner, in milliseconds; `null`: for ever.
    pub expiry_ms: Option<u64>,
    /// Its subscriptions that outlive the connection.
    pub subscriptions: u64,
    /// Messages that were sent to its owner and not acknowledged.
    pub unacked: u64,
    /// How far it is behind: records from the first that it has not acknowledged, or not come to, to the
    /// end of the logs that it reads. At most so many messages wait for it, as those for others in the
    /// same logs count as well.
    pub lag: u64,
}

/// Which sessions are wanted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct SessionFilter {
    /// Only those of this user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Only those that are owned by a connection, or not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connected: Option<bool>,
    /// Only those that are behind, the furthest first, on one page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slowest: Option<bool>,
}

/// Who gets what.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Subscription {
    /// Its id in this run of the server.
    pub id: String,
    /// The connection, for one that ends with it.
    pub connection: Option<String>,
    /// The session, for one that outlives the connection.
    pub session: Option<u64>,
    /// What it matches, as an MQTT topic filter.
    pub filter: String,
    /// The private space that it looks into; `null`: all subjects.
    pub exchange: Option<String>,
    /// The group that it shares with.
    pub group: Option<String>,
}

/// Which subscriptions are wanted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct SubscriptionFilter {
    /// Only those of this connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<String>,
    /// Only those of this session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<u64>,
}
