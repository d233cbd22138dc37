//! The addresses of sources and targets, and the capabilities that qualify them.
//!
//! ```text
//! /queues/Q  /amq/queue/Q          a queue that must exist
//! Q  /queue/Q  queue://Q           a queue that is created on demand
//! /exchanges/X[/KEY]               an exchange and a routing key
//! /exchange/X[/KEY]                the same, but the default key is the subject of each message
//! /topic/KEY  topic://KEY          a topic, which is a key on amq.topic
//! KEY with the capability "topic"  the same
//! ```
//!
//! The name of a JMS destination can start with a slash, as in `/jms/orders`, unless it starts like one
//! of these forms.

use amqp::rules::AmqpError;
use amqp_codec::ShortStr;
use amqp10_codec::types::primitives::{Array, Symbol};
use percent_encoding::percent_decode_str;

use crate::error::invalid_field;

/// The address of the link pair for management requests.
pub(crate) const MANAGEMENT: &str = "/management";

/// The queue or exchange that an address names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Node {
    Queue {
        name: ShortStr,
        creates: bool,
    },
    Exchange {
        name: ShortStr,
        /// The routing key, unless it is the subject of each message.
        key: Option<ShortStr>,
        /// Whether a message without subscribers is accepted instead of released.
        is_topic: bool,
    },
}

/// The kind of destination with which a JMS client marks an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JmsKind {
    Queue,
    Topic,
}

impl JmsKind {
    pub(crate) fn of(capabilities: &Capabilities) -> Option<Self> {
        if has(capabilities, "topic") || has(capabilities, "temporary-topic") {
            Some(Self::Topic)
        } else if has(capabilities, "queue") || has(capabilities, "temporary-queue") {
            Some(Self::Queue)
        } else {
            None
        }
    }
}

impl Node {
    /// Parses an address. Only a JMS client marks it with a `kind`.
    pub(crate) fn parse(address: &[u8], kind: Option<JmsKind>) -> Result<Self, AmqpError> {
        let node = std::str::from_utf8(address).ok().and_then(|text| Self::of(text, kind));
        node.ok_or_else(|| {
            invalid_field(format!(
                "invalid address '{:.255}'; use /queues/QUEUE or /exchanges/EXCHANGE/KEY, with \
                 percent-encoded names of at most 255 bytes",
                String::from_utf8_lossy(address)
            ))
        })
    }

    /// Parses the forms that the module lists. Only those with a leading slash are percent-encoded.
    /// Returns `None` for an invalid address. `kind` is the JMS destination type, if the client
    /// names one.
    fn of(address: &str, kind: Option<JmsKind>) -> Option<Self> {
        let is_topic = kind == Some(JmsKind::Topic);
        let plain = |text: &str| ShortStr::new(text.as_bytes().to_vec());
        let decoded = |text: &str| ShortStr::new(percent_decode_str(text).collect::<Vec<u8>>());
        let exchange = |name: &str, key| {
            let name = decoded(name).filter(|name| !name.is_empty())?;
            Some(Self::Exchange { name, key, is_topic })
        };

        match address.splitn(5, '/').collect::<Vec<_>>()[..] {
            ["", "queues", name] | ["", "amq", "queue", name] => {
                Self::existing_queue(decoded(name)?)
            }
            ["", "queue", name] => Self::queue_on_demand(decoded(name)?),
            ["", "exchanges", name] => exchange(name, Some(ShortStr::default())),
            ["", "exchange", name] => exchange(name, None),
            ["", "exchanges" | "exchange", name, key] => exchange(name, Some(decoded(key)?)),
            ["", "topic", key] => decoded(key).map(Self::topic),
            [""] | ["", "queues" | "queue" | "amq" | "exchanges" | "exchange" | "topic", ..] => {
                None
            }
            ["", ..] if kind.is_none() => None,
            ["queue:", "", ..] => Self::queue_on_demand(plain(address.strip_prefix("queue://")?)?),
            ["topic:", "", ..] => plain(address.strip_prefix("topic://")?).map(Self::topic),
            _ if is_topic => plain(address).map(Self::topic),
            _ => Self::queue_on_demand(plain(address)?),
        }
    }

    fn existing_queue(name: ShortStr) -> Option<Self> {
        (!name.is_empty()).then_some(Self::Queue { name, creates: false })
    }

    fn queue_on_demand(name: ShortStr) -> Option<Self> {
        (!name.is_empty()).then_some(Self::Queue { name, creates: true })
    }

    fn topic(key: ShortStr) -> Self {
        Self::Exchange { name: ShortStr::from_static("amq.topic"), key: Some(key), is_topic: true }
    }
}

pub(crate) type Capabilities = Option<Array<Symbol>>;

pub(crate) fn symbols(names: &[&str]) -> Array<Symbol> {
    Array(names.iter().map(|name| Symbol::from(*name)).collect())
}

pub(crate) fn has(capabilities: &Capabilities, name: &str) -> bool {
    capabilities.iter().flat_map(|all| &all.0).any(|one| one.0 == name)
}

/// Returns the capabilities of a terminus that have an effect. The server's answer may repeat only
/// these, because the client relies on them.
pub(crate) fn supported(capabilities: &Capabilities) -> Capabilities {
    let mut names =
        vec!["queue", "topic", "temporary-queue", "temporary-topic", "shared", "global"];
    names.retain(|name| has(capabilities, name));
    (!names.is_empty()).then(|| symbols(&names))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_names_a_queue_that_only_the_older_forms_create() {
        let forms = [
            ("/queues/a%2Fb", false),
            ("/amq/queue/a%2Fb", false),
            ("/queue/a%2Fb", true),
            ("queue://a/b", true),
            ("a/b", true),
        ];
        for (address, creates) in forms {
            let name = ShortStr::from_static("a/b");
            assert_eq!(Node::of(address, None), Some(Node::Queue { name, creates }), "{address}");
        }
    }

    #[test]
    fn address_is_refused_when_a_name_is_empty_or_too_long() {
        for address in
            ["", "/", "/queues/", "/queues/a/b", "/exchanges//k", "/other/a", &"q".repeat(256)]
        {
            assert_eq!(Node::of(address, None), None, "{address}");
        }
    }
}
