//! Paged queries for the connections of a worker.

use std::net::SocketAddr;
use std::sync::Arc;

use broker::TenantId;
use broker_api::{ConnId, SessionStats};
use tokio::sync::oneshot;

use crate::connection::Connection;

/// Maximum number of slots that a worker scans for one query.
pub const QUERY_PAGE_SIZE: usize = 256;

/// A request for one page of a worker's connections.
#[derive(Debug)]
pub(crate) struct ConnectionQuery {
    /// The shard whose connections from other nodes are included.
    #[cfg(feature = "cluster")]
    pub(crate) shard: broker_api::ShardId,
    /// The first slot to scan.
    pub(crate) from: u32,
    /// Receives the connections and the first slot of the next page.
    pub(crate) reply: oneshot::Sender<(Vec<ConnectionSnapshot>, Option<u32>)>,
}

/// The state of a connection at one point in time.
#[derive(Clone, Debug)]
pub struct ConnectionSnapshot {
    /// The connection id.
    pub conn: ConnId,
    /// The name of the node that has the socket, or `None` for this node.
    pub node: Option<Arc<str>>,
    /// The tenant of the connection.
    pub tenant: TenantId,
    /// Index of the protocol in the settings.
    pub protocol: u16,
    /// The client address.
    pub remote: Option<SocketAddr>,
    /// Whether the connection is encrypted.
    pub encrypted: bool,
    /// The time of the accept, in milliseconds since the Unix epoch.
    pub connected_at_ms: i64,
    /// Bytes read.
    pub received: u64,
    /// Bytes written.
    pub sent: u64,
    /// Bytes that wait for the client, in the write buffer and in the session.
    pub pending_bytes: usize,
    /// The client's activity, if its session records it.
    pub stats: Option<Box<SessionStats>>,
    /// The messages, if there were any.
    pub traffic: Option<Box<broker_api::ClientTraffic>>,
}

impl ConnectionSnapshot {
    pub(crate) fn new(conn: ConnId, tenant: TenantId, connection: &Connection) -> Self {
        Self {
            conn,
            node: None,
            tenant,
            protocol: connection.protocol.into(),
            remote: connection.remote(),
            encrypted: connection.is_encrypted(),
            connected_at_ms: i64::from(connection.connected_at_secs) * 1000,
            received: connection.received,
            sent: connection.sent,
            pending_bytes: connection.backlog(),
            stats: connection.session.as_ref().and_then(|session| session.stats()).map(Box::new),
            traffic: connection.traffic.0.clone(),
        }
    }
}
