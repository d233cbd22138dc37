//! Protocol-neutral credentials and peer information for authentication.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use security::{Identity, LoginMethods, TenantName};

/// Secret bytes, which `Debug` does not print.
#[derive(Clone, Default, PartialEq, Eq, wire::Wire)]
pub struct Secret(pub Bytes);

model::opaque_debug!(Secret);

/// A request to authenticate the connection.
#[derive(Debug, wire::Wire)]
pub struct Authenticate {
    /// The credentials that the client presented.
    pub credentials: Credentials,
    /// The client id, which replaces `${client}` in grants. It can be empty.
    pub client: Bytes,
    /// The facts about the transport. The driver overwrites what the session has put here.
    pub peer: PeerInfo,
}

impl Authenticate {
    /// Creates the request as a session sends it.
    pub fn new(credentials: Credentials, client: Bytes) -> Self {
        Self { credentials, client, peer: PeerInfo::default() }
    }
}

/// The credentials that a client presents.
#[derive(Debug, wire::Wire)]
pub enum Credentials {
    /// No credentials. A client certificate can still identify the client.
    None,
    /// A user name and a password.
    Password {
        /// The user name.
        user: Bytes,
        /// The password, or a token used as the password.
        password: Secret,
    },
    /// A bearer token.
    Token(Secret),
    /// A signature made with an nkey (NATS) or with the secret of an access key.
    Nkey {
        /// The public key or the name of the access key, as text.
        key: Bytes,
        /// The nonce or the request that the client had to sign.
        nonce: Bytes,
        /// The raw signature.
        signature: Bytes,
    },
    /// A NATS user JWT, as in a `.creds` file (ADR 129).
    UserJwt(Box<UserJwt>),
    /// One message of a multi-step SASL exchange.
    Sasl {
        /// The registered mechanism name, such as `SCRAM-SHA-256`.
        mechanism: Bytes,
        /// The client's message.
        message: Secret,
    },
    /// The result of an earlier authentication of this connection. Only the nodes of a cluster send
    /// it, after a failover. A session must never create it from a client's input.
    Verified(Box<VerifiedLogin>),
}

/// A NATS user JWT with the proof that the client has its key.
#[derive(Debug, wire::Wire)]
pub struct UserJwt {
    /// The encoded JWT.
    pub jwt: Secret,
    /// The nonce that the client had to sign.
    pub nonce: Bytes,
    /// The raw signature, which is empty if the client has sent none.
    pub signature: Bytes,
    /// The kind of connection, which the JWT can restrict.
    pub connection: ConnectionType,
}

/// The kind of connection on which a NATS user JWT is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct ConnectionType {
    /// `true` for a leaf node, and `false` for a client.
    pub is_leaf_node: bool,
    /// `true` if the transport is WebSocket.
    pub is_websocket: bool,
}

/// A login that one leader has verified, and that the next one accepts without the credentials
/// unless the user has been removed, banned or replaced meanwhile (ADR 88).
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct VerifiedLogin {
    /// The identity.
    pub identity: Identity,
    /// The tenant of the user at the time of the login.
    pub tenant: TenantName,
    /// A hash of the user's stored passwords, which tells it from a later user of the same name. It
    /// is 0 for a login without a stored password.
    pub password_hash: u64,
}

impl Credentials {
    /// Returns `true` if the client presented no credentials.
    pub fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }
}

/// Transport facts about a connection. The driver supplies them, so a session cannot forge them.
#[derive(Clone, Debug, Default, wire::Wire)]
pub struct PeerInfo {
    /// The peer address, or `None` if the connection is already closed.
    pub remote: Option<SocketAddr>,
    /// `true` if the connection is encrypted.
    pub encrypted: bool,
    /// The login methods of the listener.
    pub login_methods: LoginMethods,
    /// The verified client certificate, signed by a trusted certificate authority.
    pub certificate: Option<Arc<Certificate>>,
}

/// What the listeners on a port require from their clients.
#[derive(Clone, Copy, Debug, Default)]
pub struct ListenerRules {
    /// The accepted ways to log in.
    pub login_methods: LoginMethods,
    /// `true` if a TLS handshake fails without a client certificate.
    pub requires_client_certificate: bool,
}

/// The names in a client's certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct Certificate {
    /// The common name (CN) of the certificate's subject.
    pub common_name: Option<String>,
    /// The organization (O) of the certificate's subject.
    pub organization: Option<String>,
    /// The subject alternative names (DNS names, email addresses, URIs) in certificate order.
    pub alternative_names: Vec<String>,
}

/// The result of a successful authentication.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct Authenticated {
    /// The user's name.
    pub user: Bytes,
    /// The names of the user's roles at the time of the login.
    pub roles: Vec<String>,
    /// The mechanism's final message to the client, or empty if it has none.
    pub final_message: Bytes,
    /// The validity of the authentication in milliseconds, or 0 for no limit. The client can
    /// re-authenticate before it ends.
    pub lifetime_ms: i64,
    /// The login for [`Credentials::Verified`]. `None` means that the connection keeps its identity.
    pub login: Option<Box<VerifiedLogin>>,
}
