//! The part of an identity that a NATS user JWT has beyond its grants (ADR 129).

/// The origin and the limits of a user that an account of NATS has issued.
///
/// Such a user has only what its JWT allows. Reply inboxes and the subjects of APIs need an allow
/// grant like all other subjects, and the role `*` adds only its denies.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct AccountUser {
    /// The public key of the account.
    pub account: String,
    /// The public key that has signed the JWT: the account's own, or one of its signing keys.
    pub issuer: String,
    /// The Unix time in seconds at which the JWT was issued. Revocations are compared with it.
    pub issued_at: i64,
    /// `true` if the JWT is valid without a signature of the nonce.
    pub is_bearer: bool,
    /// `true` if the JWT has permissions, which replace the default permissions of the account.
    pub has_permissions: bool,
    /// A digest of the account's settings from which this identity was derived.
    pub account_digest: u64,
    /// `true` if the connection is that of a leaf node.
    pub is_leaf_node: bool,
    /// Maximum number of the account's connections of the same kind: clients or leaf nodes.
    pub max_connections: Option<u64>,
    /// Maximum number of subscriptions of the connection.
    pub max_subscriptions: Option<u64>,
    /// Maximum size of a published message with its headers, in bytes.
    pub max_payload_bytes: Option<u64>,
    /// The permission to answer the requests that the connection receives.
    pub responses: Option<ResponsePermission>,
    /// The permissions that apply only to the members of queue groups.
    pub queue_permissions: Vec<QueuePermission>,
}

/// The permission to publish to the reply subject of a received message (`allow_responses`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct ResponsePermission {
    /// Maximum number of responses to one request.
    pub max_messages: Option<u64>,
    /// The time after a request within which it can be answered, in milliseconds.
    pub ttl_ms: Option<i64>,
}

/// A permission to subscribe that names a queue group.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct QueuePermission {
    /// Allows or denies consuming the subjects.
    pub subjects: crate::Grant,
    /// The same effect, for a pattern of the kind `group`.
    pub groups: crate::Grant,
}
