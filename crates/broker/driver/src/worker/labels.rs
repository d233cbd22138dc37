//! Keeps the label of each connection, with which log lines name its client.
//!
//! The client id comes from the session, and the user and the tenant come from the broker. A user
//! name that a client merely presents is not taken, because it can be a misplaced password.

use crate::broker_access::BrokerApi;
use crate::worker::Worker;

impl<R: BrokerApi> Worker<R> {
    /// Records the client id of a connection unless it is empty, and its current user and tenant.
    #[cold]
    pub(super) fn name_client(&mut self, slot: u32, client_id: &[u8]) {
        if !client_id.is_empty()
            && let Some(connection) = self.table.slab.get(slot)
        {
            connection.label = connection.label.with_client(client_id);
        }
        self.refresh_label(slot);
    }

    /// Records the current user and tenant of a connection.
    #[cold]
    pub(super) fn refresh_label(&mut self, slot: u32) {
        let conn = self.id(slot);
        if let Some(connection) = self.table.slab.get(slot) {
            let label = self.broker.complete_label(conn, &connection.label);
            connection.set_label(label);
        }
    }

    /// Asks the session for a client id that is still unknown. A client can break its protocol in
    /// the same read that completes its handshake.
    pub(super) fn name_closing_client(&mut self, slot: u32) {
        if let Some(connection) = self.table.slab.get(slot)
            && connection.label.client().is_none()
            && let Some(client) = connection.session.as_ref().and_then(|session| session.client())
        {
            self.name_client(slot, client.name.as_bytes());
        }
    }
}
