//! Quotas. The configuration sets the defaults, and a tenant, role or user can override them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Resource and rate limits. `None` leaves a limit unset at this level. In a tenant's quota, the
/// per-user limits apply to all its users combined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, wire::Wire)]
#[serde(default, deny_unknown_fields)]
pub struct Quota {
    /// Maximum number of concurrent connections per user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
    /// Maximum number of sessions that a user owns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sessions: Option<u64>,
    /// Maximum number of streams that a user owns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub streams: Option<u64>,
    /// Maximum number of queues that a user owns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queues: Option<u64>,
    /// Maximum bytes in the streams that a user owns. For a tenant, all its stored data counts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
    /// Maximum bytes of memory that a tenant uses. Users and roles cannot have this limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Maximum connection attempts per client and minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connects: Option<u64>,
    /// Maximum number of subscriptions per connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscriptions: Option<u64>,
    /// Maximum messages per second that a user publishes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages_in: Option<u64>,
    /// Maximum bytes per second received from a user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_in: Option<u64>,
    /// Maximum messages per second delivered to a user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages_out: Option<u64>,
    /// Maximum bytes per second sent to a user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_out: Option<u64>,
}

/// A quota whose rates apply to a connection.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct RateLimit {
    /// Identifies the user or tenant whose connections share the rates. With `None`, the connection
    /// has them alone.
    pub owner: Option<Arc<str>>,
    /// The quota. Only its rates matter.
    pub quota: Quota,
}

impl Quota {
    /// Returns only the limits that apply to each connection individually.
    #[must_use]
    pub fn per_connection(self) -> Self {
        Self { connects: self.connects, subscriptions: self.subscriptions, ..Self::default() }
    }

    /// Returns the rates of incoming messages and bytes, and those of outgoing ones.
    pub fn rates(&self) -> [Option<u64>; 4] {
        [self.messages_in, self.bytes_in, self.messages_out, self.bytes_out]
    }

    /// Returns `true` if any rate is limited.
    pub fn has_rate(&self) -> bool {
        self.rates().iter().any(Option::is_some)
    }

    /// Encodes the quota as a storage row.
    pub fn encode(&self) -> Vec<u8> {
        crate::user::row(self)
    }

    /// Decodes a storage row. Returns `None` if it is corrupt.
    pub fn decode(row: &[u8]) -> Option<Self> {
        serde_json::from_slice(row).ok()
    }

    /// Returns `true` if no limit is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Combines two quotas field by field with `choose`.
    fn with(self, other: Self, choose: fn(Option<u64>, Option<u64>) -> Option<u64>) -> Self {
        Self {
            connections: choose(self.connections, other.connections),
            sessions: choose(self.sessions, other.sessions),
            streams: choose(self.streams, other.streams),
            queues: choose(self.queues, other.queues),
            stored_bytes: choose(self.stored_bytes, other.stored_bytes),
            memory_bytes: choose(self.memory_bytes, other.memory_bytes),
            connects: choose(self.connects, other.connects),
            subscriptions: choose(self.subscriptions, other.subscriptions),
            messages_in: choose(self.messages_in, other.messages_in),
            bytes_in: choose(self.bytes_in, other.bytes_in),
            messages_out: choose(self.messages_out, other.messages_out),
            bytes_out: choose(self.bytes_out, other.bytes_out),
        }
    }

    /// Fills the unset limits from `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        self.with(other, Option::or)
    }

    /// Takes the higher value of each limit, as is done for the roles of a user.
    #[must_use]
    pub fn or_max(self, other: Self) -> Self {
        self.with(other, Option::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_quota_overrides_highest_role_quota() {
        let quota_of = |connections, queues| Quota { connections, queues, ..Quota::default() };
        let user = quota_of(None, Some(1));
        let one = quota_of(Some(5), Some(9));
        let other = quota_of(Some(7), None);
        assert_eq!(
            user.or(one.or_max(other)).or(quota_of(Some(1), Some(2))),
            quota_of(Some(7), Some(1))
        );
        assert_eq!(one.or_max(other), quota_of(Some(7), Some(9)));
    }
}
