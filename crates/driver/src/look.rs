//! A look at a worker's connections, a few places at a time.

use std::net::SocketAddr;

use broker::TenantId;
use protocol::ConnId;
use tokio::sync::oneshot;

use super::connection::Connection;
use super::floor::ConnectionTable;
use super::mailbox::WorkerMessage;

/// Places that a worker looks at in one go.
pub const QUERY_PAGE_SIZE: usize = 256;

/// What a worker is asked.
#[derive(Debug)]
pub(super) struct ConnectionQuery {
    /// The first place.
    pub(super) from: u32,
    /// What was seen, and the place to go on at.
    pub(super) reply: oneshot::Sender<(Vec<ConnectionSnapshot>, Option<u32>)>,
}

/// A connection as its worker sees it.
#[derive(Clone, Debug)]
pub struct ConnectionSnapshot {
    /// Its id.
    pub conn: ConnId,
    /// At whose desk it stands.
    pub tenant: TenantId,
    /// The protocol's place in the settings.
    pub protocol: u16,
    /// Where it is from.
    pub remote: Option<SocketAddr>,
    /// Whether it is encrypted.
    pub encrypted: bool,
    /// When it began, in milliseconds since 1970 (UTC).
    pub connected_at_ms: i64,
    /// Bytes read.
    pub received: u64,
    /// Bytes written.
    pub sent: u64,
    /// Bytes that the socket has not taken.
    pub pending_bytes: usize,
}

impl ConnectionSnapshot {
    fn new(conn: ConnId, tenant: TenantId, connection: &Connection) -> Self {
        Self {
            conn,
            tenant,
            protocol: connection.protocol,
            remote: connection.remote(),
            encrypted: connection.is_encrypted(),
            connected_at_ms: i64::from(connection.connected_at_secs) * 1000,
            received: connection.received,
            sent: connection.sent,
            pending_bytes: connection.backlog(),
        }
    }
}

impl<C> ConnectionTable<C> {
    /// Looks at a few places and answers.
    pub(super) fn answer_query(
        &self,
        ConnectionQuery { from, reply }: ConnectionQuery,
        tenant: impl Fn(ConnId) -> TenantId,
    ) {
        let worker = self.worker;
        let snapshot = self.slab.iter_from(from).take(QUERY_PAGE_SIZE).filter_map(
            |(slot, generation, connection)| {
                let conn = ConnId { worker, slot, generation };
                Some(ConnectionSnapshot::new(conn, tenant(conn), connection?))
            },
        );
        let snapshot = snapshot.collect();
        let next = self.slab.iter_from(from).nth(QUERY_PAGE_SIZE).map(|(slot, ..)| slot);
        // Whoever asked may be gone.
        let _ = reply.send((snapshot, next));
    }

    /// Tells callers that watch of a connection that was taken in.
    pub(super) fn notify_connected(&mut self, conn: ConnId, tenant: TenantId) {
        if self.is_watched()
            && let Some(connection) = self.slab.find(conn)
        {
            let snapshot = Box::new(ConnectionSnapshot::new(conn, tenant, connection));
            self.post_to_local_clients(WorkerMessage::Connected(snapshot));
        }
    }

    /// Tells them of one that has ended.
    pub(super) fn notify_disconnected(&mut self, conn: ConnId) {
        if self.is_watched() {
            self.post_to_local_clients(WorkerMessage::Disconnected(conn));
        }
    }
}
