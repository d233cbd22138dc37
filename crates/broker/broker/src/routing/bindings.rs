//! The ids of bindings in the router, and the names of exchanges.

use broker_api::{BindTarget, Binding, DeadLetter};
use bytes::Bytes;
use catalog::Catalog;
use hashbrown::HashMap;
use model::record::{Address, Exchange};

/// The prefix that distinguishes declared (AMQP) exchanges from other private exchanges.
pub(crate) const EXCHANGE_PREFIX: &str = "exchange/";

/// The fields that tell one binding from another.
#[derive(Debug, PartialEq, Eq, Hash)]
struct BindingKey {
    source: Exchange,
    target: BindTarget,
    identity: Bytes,
}

/// The ids under which the router knows bindings. They are not persisted.
#[derive(Debug, Default)]
pub(crate) struct BindingIds {
    last: u64,
    ids: HashMap<BindingKey, u64>,
}

impl BindingIds {
    /// Assigns a new id to a binding.
    pub(crate) fn insert(&mut self, binding: &Binding) -> u64 {
        self.last += 1;
        self.ids.insert(binding_key(binding), self.last);
        self.last
    }

    /// Removes a binding and returns its id.
    pub(crate) fn remove(&mut self, binding: &Binding) -> Option<u64> {
        self.ids.remove(&binding_key(binding))
    }
}

/// Returns `true` unless the dead-letter exchange does not exist.
pub(crate) fn destination_exists(catalog: &Catalog, to: &DeadLetter) -> bool {
    let exchange = match to {
        DeadLetter::To(Address::Subject(exchange, _)) | DeadLetter::Within { exchange, .. } => {
            exchange
        }
        DeadLetter::To(Address::Queue(_)) | DeadLetter::ByName => return true,
    };
    // Exchanges that are not declared by clients always exist.
    declared_name(exchange).is_none_or(|name| catalog.exchange(name).is_some())
}

/// Returns the catalog name of an exchange, or `None` for the shared exchange and for the private
/// exchange of a protocol.
pub(crate) fn declared_name(exchange: &Exchange) -> Option<&[u8]> {
    exchange_name(exchange).map(str::as_bytes)
}

/// Returns the declared exchange with this name. The empty name is the shared exchange.
pub(crate) fn exchange_named(name: &[u8]) -> Exchange {
    if name.is_empty() {
        return Exchange::SHARED;
    }
    Exchange::named(&format!("exchange/{}", String::from_utf8_lossy(name)))
}

/// Returns the declared name of an exchange. Returns `None` for the shared exchange and for the
/// private exchange of a protocol, which its clients see as a part of the shared one.
pub fn exchange_name(exchange: &Exchange) -> Option<&str> {
    exchange.name()?.strip_prefix(EXCHANGE_PREFIX)
}

fn binding_key(binding: &Binding) -> BindingKey {
    BindingKey {
        source: binding.source.clone(),
        target: binding.target.clone(),
        identity: binding.identity.clone(),
    }
}
