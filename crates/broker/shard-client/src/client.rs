//! The facts about a connection that its node reports to the leader.

use std::net::SocketAddr;

use broker_api::{SessionStats, ShardRouting};
use security::Identity;
use wire::Wire;

/// A new connection.
#[derive(Clone, Debug, Wire)]
pub struct Client {
    /// The address of the client.
    pub address: SocketAddr,
    /// The port of the listener, which can select a tenant.
    pub port: u16,
    /// The index of the protocol in the server's registry.
    pub protocol: u8,
    /// `true` if the connection is encrypted.
    pub is_encrypted: bool,
    /// `true` if the client must authenticate before any request is served.
    pub requires_login: bool,
    /// `true` if the connection exceeds the limit of its port, so that its authentication fails.
    pub is_over_limit: bool,
    /// The identity of a connection that the server has made itself.
    pub identity: Option<Identity>,
    /// The way in which the connection uses data shards.
    pub routing: ShardRouting,
}

impl Client {
    /// The protocol of a router's own connections.
    pub(crate) const INTERNAL: u8 = u8::MAX;

    /// Describes an unencrypted connection to `port` that needs no login.
    pub fn new(address: SocketAddr, port: u16) -> Self {
        Self {
            address,
            port,
            protocol: 0,
            is_encrypted: false,
            requires_login: false,
            is_over_limit: false,
            identity: None,
            routing: ShardRouting::default(),
        }
    }

    /// Returns `true` for a connection of a router, which stands for no client.
    pub(crate) fn is_internal(&self) -> bool {
        self.protocol == Self::INTERNAL
    }
}

/// The state of a connection at one point in time, as its node sees it.
#[derive(Clone, Debug, Default, Wire)]
pub struct ConnectionDetails {
    /// The index of the protocol in the server's registry.
    pub protocol: u16,
    /// The address of the client.
    pub remote: Option<SocketAddr>,
    /// `true` if the connection is encrypted.
    pub is_encrypted: bool,
    /// The time of the accept, in milliseconds since the Unix epoch.
    pub connected_at_ms: i64,
    /// The bytes read.
    pub received: u64,
    /// The bytes written.
    pub sent: u64,
    /// The bytes that wait for the client.
    pub pending_bytes: usize,
    /// The client's activity, if its session records it.
    pub stats: Option<Box<SessionStats>>,
    /// The messages, if there were any.
    pub traffic: Option<Box<broker_api::ClientTraffic>>,
}
