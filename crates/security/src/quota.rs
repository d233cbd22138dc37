//! Quotas: what someone may take at most. One model: the configuration says what holds for everyone;
//! a tenant, a role or a user what holds instead.

use serde::{Deserialize, Serialize};

/// What may be taken at most; `None`: nothing is said here. What counts for a user counts for all users of
/// a tenant together if the quota is the tenant's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Quota {
    /// Connections of a user at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
    /// Sessions that a user owns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sessions: Option<u64>,
    /// Streams that a user has made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub streams: Option<u64>,
    /// Queues that a user has made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queues: Option<u64>,
    /// Bytes in streams that a user has made; of a tenant, in all that it stores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
    /// Times that a client connects in a minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connects: Option<u64>,
    /// Subscriptions of a connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscriptions: Option<u64>,
    /// Messages that a connection publishes in a second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages_in: Option<u64>,
    /// Bytes that a connection sends in a second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_in: Option<u64>,
    /// Messages that a connection is sent in a second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages_out: Option<u64>,
    /// Bytes that a connection is sent in a second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_out: Option<u64>,
}

impl Quota {
    /// What holds for each connection alone.
    #[must_use]
    pub fn per_connection(self) -> Self {
        Self {
            connections: None,
            sessions: None,
            streams: None,
            queues: None,
            stored_bytes: None,
            ..self
        }
    }

    /// As a durable row.
    pub fn encode(&self) -> Vec<u8> {
        crate::user::row(self)
    }

    /// From a row; `None` if it is none.
    pub fn decode(row: &[u8]) -> Option<Self> {
        serde_json::from_slice(row).ok()
    }

    /// Whether it says nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Both at once: for each thing, what `choose` makes of what they say.
    fn with(self, other: Self, choose: fn(Option<u64>, Option<u64>) -> Option<u64>) -> Self {
        Self {
            connections: choose(self.connections, other.connections),
            sessions: choose(self.sessions, other.sessions),
            streams: choose(self.streams, other.streams),
            queues: choose(self.queues, other.queues),
            stored_bytes: choose(self.stored_bytes, other.stored_bytes),
            connects: choose(self.connects, other.connects),
            subscriptions: choose(self.subscriptions, other.subscriptions),
            messages_in: choose(self.messages_in, other.messages_in),
            bytes_in: choose(self.bytes_in, other.bytes_in),
            messages_out: choose(self.messages_out, other.messages_out),
            bytes_out: choose(self.bytes_out, other.bytes_out),
        }
    }

    /// What is not said here is as there.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        self.with(other, Option::or)
    }

    /// The larger of what two roles say.
    #[must_use]
    pub fn or_max(self, other: Self) -> Self {
        self.with(other, Option::max)
    }

    /// The narrower of both.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        self.with(other, |one, other| one.into_iter().chain(other).min())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_nearer_holds_and_of_two_roles_the_larger() {
        let of = |connections, queues| Quota { connections, queues, ..Quota::default() };
        let (user, one, other) = (of(None, Some(1)), of(Some(5), Some(9)), of(Some(7), None));
        assert_eq!(user.or(one.or_max(other)).or(of(Some(1), Some(2))), of(Some(7), Some(1)));
        assert_eq!(one.or_max(other), of(Some(7), Some(9)));
        assert_eq!(one.and(other), of(Some(5), Some(9)));
    }
}
