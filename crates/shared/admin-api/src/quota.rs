//! Quotas of users, roles and tenants.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Resource limits. An omitted limit falls back to the `[quota]` section of the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct QuotaLimits {
    /// Maximum number of concurrent connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
    /// Maximum number of sessions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sessions: Option<u64>,
    /// Maximum number of owned streams.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub streams: Option<u64>,
    /// Maximum number of owned queues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queues: Option<u64>,
    /// Maximum bytes in owned streams. For a tenant, all stored data counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
    /// Maximum bytes of memory, for a tenant only. The default is a quarter of `memory.budget`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Maximum number of connects per client and minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connects_per_minute: Option<u64>,
    /// Maximum number of subscriptions per connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subscriptions: Option<u64>,
    /// Maximum number of messages that all connections together can publish per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub messages_in_per_second: Option<u64>,
    /// Maximum bytes that all connections together can send per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_in_per_second: Option<u64>,
    /// Maximum number of messages delivered to all connections together per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub messages_out_per_second: Option<u64>,
    /// Maximum bytes sent to all connections together per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_out_per_second: Option<u64>,
}

/// The quota of a user, of each user with a role, or of all users of a tenant together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Quota {
    /// The owner: `user:NAME`, `role:NAME` or `tenant:NAME`.
    pub id: String,
    /// The limits.
    pub limits: QuotaLimits,
}
