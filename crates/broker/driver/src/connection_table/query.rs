//! Reports the connections of a worker to the local clients: paged queries and live events.

use broker::TenantId;
use broker_api::ConnId;

use crate::connection::snapshot::{ConnectionQuery, ConnectionSnapshot, QUERY_PAGE_SIZE};
use crate::connection_table::ConnectionTable;
use crate::worker_queue::WorkerMessage;

impl<C> ConnectionTable<C> {
    /// Scans one page of slots and sends the result.
    pub(crate) fn answer_query(&self, query: ConnectionQuery, tenant: impl Fn(ConnId) -> TenantId) {
        // The requester may have timed out.
        let _ = query.reply.send(self.connection_page(query.from, tenant));
    }

    /// Returns the sockets in one page of slots, and the first slot of the next page.
    pub(super) fn connection_page(
        &self,
        from: u32,
        tenant: impl Fn(ConnId) -> TenantId,
    ) -> (Vec<ConnectionSnapshot>, Option<u32>) {
        let mut page = Vec::new();
        for (slot, connection) in self.slab.iter_from(from).take(QUERY_PAGE_SIZE) {
            let Some(connection) = connection else { continue };
            let conn = self.id(slot);
            page.push(ConnectionSnapshot::new(conn, tenant(conn), connection));
        }

        let next = self.slab.iter_from(from).nth(QUERY_PAGE_SIZE).map(|(slot, _)| slot);
        (page, next)
    }

    /// Reports a new connection to the local clients that watch connections.
    pub(crate) fn notify_connected(&mut self, conn: ConnId, tenant: TenantId) {
        if self.is_watched()
            && let Some(connection) = self.slab.find(conn)
        {
            let snapshot = Box::new(ConnectionSnapshot::new(conn, tenant, connection));
            self.post_to_local_clients(WorkerMessage::Connected(snapshot));
        }
    }

    /// Reports a closed connection to the local clients that watch connections.
    pub(crate) fn notify_disconnected(&mut self, conn: ConnId) {
        if self.is_watched() {
            self.post_to_local_clients(WorkerMessage::Disconnected(conn));
        }
    }
}
