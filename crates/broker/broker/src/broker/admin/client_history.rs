//! The queries of the admin API about clients by name. They block, and check no permission.

use std::collections::BTreeMap;

use broker_api::ConnId;
use storage::ReadError;

use crate::broker::TenantBroker;
use crate::client_history::record::{ClientRecord, shortened};

impl TenantBroker {
    /// Returns the history of a client.
    ///
    /// # Errors
    ///
    /// Fails if the history cannot be read.
    pub fn client_record(&self, name: &str) -> Result<Option<ClientRecord>, ReadError> {
        self.shared.client_history.find(&*self.shared.engine, &shortened(name))
    }

    /// Passes the history of each wanted name to `visit`, in no particular order.
    ///
    /// # Errors
    ///
    /// Fails if the history cannot be read.
    pub fn scan_client_records(
        &self,
        is_wanted: &dyn Fn(&[u8]) -> bool,
        visit: &mut dyn FnMut(&str, ClientRecord),
    ) -> Result<(), ReadError> {
        self.shared.client_history.scan(&*self.shared.engine, is_wanted, visit)
    }

    /// Returns the accepted connections of each of these distinct names, in the same order.
    pub fn connections_named(&self, names: &[&str]) -> Vec<Vec<ConnId>> {
        let indexes: BTreeMap<_, usize> =
            names.iter().map(|name| shortened(name)).zip(0..).collect();
        let mut found = vec![Vec::new(); names.len()];
        self.shared.peers.each_client(self.shared.shards.tenant(), |conn, name| {
            if let Some(index) = indexes.get(name) {
                found[*index].push(conn);
            }
        });

        for conns in &mut found {
            conns.retain(|conn| self.shared.authorizer.is_authenticated(*conn));
        }
        found
    }
}
