//! The settings and the message counts of a tenant (ADR 128).

use std::sync::PoisonError;

use broker_api::{ConnId, MessageMeter, TenantSettings};
use model::record::Address;
use security::{Action, ChangeError, ResourceKind, Symbol};
use storage::LogId;

use crate::auth::permissions::resource_of;
use crate::broker::TenantBroker;
use crate::broker::handle::TenantHandle;
use crate::context::tables::{change_error, write_blocking};
use crate::queues::traffic::UnroutableKey;
use crate::routing::bindings::exchange_named;
use crate::tenant_settings;

/// The message counts of a tenant since its broker was opened.
#[derive(Clone, Debug)]
pub struct TenantMeters {
    /// The sums over all exchanges and queues.
    pub total: MessageMeter,
    /// The messages that were addressed to queues by name.
    pub direct: MessageMeter,
}

impl TenantBroker {
    /// Returns the settings of the tenant.
    pub fn settings(&self) -> TenantSettings {
        self.lock().settings.clone()
    }

    /// Replaces the settings of the tenant. It blocks until the change is durable.
    ///
    /// # Errors
    ///
    /// Returns [`ChangeError`] if the write fails. Nothing changes then.
    pub fn put_settings(&self, settings: TenantSettings) -> Result<(), ChangeError> {
        let _guard = self.policies_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let ops = vec![tenant_settings::put_op(&settings)];
        write_blocking(&*self.shared.engine, ops).map_err(change_error)?;
        self.lock().settings = settings;
        Ok(())
    }

    /// Returns the message counts of the tenant.
    pub fn meters(&self) -> TenantMeters {
        let traffic = &self.lock().queues.traffic;
        TenantMeters { total: traffic.total.clone(), direct: traffic.direct.clone() }
    }

    /// Returns the number of records in the streams of all stream queues.
    pub fn stream_queue_records(&self) -> u64 {
        let state = self.lock();
        let shared = &self.shared;
        let queues = state.queues.iter().filter(|queue| queue.declaration.options().is_stream);
        let streams = queues.filter_map(|queue| state.catalog.stream(&queue.declaration.name));
        let logs = streams.flat_map(|stream| &stream.logs);
        let bounds = logs.filter_map(|log| shared.shards.bounds(&*shared.engine, LogId(*log)));
        bounds.map(|bounds| bounds.records).sum()
    }

    /// Returns the message counts of an exchange. The empty name is the shared exchange.
    pub fn exchange_meter(&self, name: &[u8]) -> MessageMeter {
        let exchange = exchange_named(name);
        self.lock().queues.traffic.exchanges.get(&exchange).cloned().unwrap_or_default()
    }
}

impl TenantHandle {
    /// Returns the recent unroutable keys whose messages a connection could consume, the latest first.
    pub fn unroutable_keys(&mut self, conn: ConnId) -> Vec<UnroutableKey> {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        let is_visible = |key: &UnroutableKey| {
            let Some((kind, name)) = resource_of(&key.address) else { return false };
            if let (ResourceKind::Exchange, Address::Subject(_, subject)) = (kind, &key.address) {
                let symbols = || subject.as_bytes().iter().copied().map(Symbol::Byte).collect();
                if permissions.denies_key(Action::Consume, name, symbols) {
                    return false;
                }
            }
            permissions.allows(Action::Consume, kind, name)
        };
        let keys = self.broker.lock().queues.traffic.unroutable.clone();
        keys.into_iter().filter(is_visible).collect()
    }
}
