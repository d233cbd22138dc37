//! Maps AMQP exchanges and routing keys to the broker's exchanges and subjects.
//!
//! ```text
//! ""           the default exchange: the routing key is a queue name
//! amq.topic    the exchange that all protocols share; keys that start with $ stay private to AMQP
//! X            the broker exchange named exchange/X
//! ```

use std::time::{Duration, Instant};

use amqp_codec::{ReplyCode, ShortStr, Table};
use broker_api::{BindTarget, Binding, DeadLetter, Declare, ExchangeDeclaration};
use bytes::Bytes;
use hashbrown::HashMap;
use model::budget::heap_bytes;
use model::filter::{Filter, FilterToken, WildcardScope};
use model::record::{Address, Exchange};
use model::render;
use model::subject::Subject;

use crate::error::AmqpError;
use crate::exchange_arguments::routing_type;
use crate::routing_key;

/// The AMQP name of the exchange that all protocols share.
pub(crate) const SHARED: &[u8] = b"amq.topic";
/// The broker exchange for `amq.topic` routing keys that start with `$`.
const PRIVATE: &str = "amqp";
const PREFIX: &str = "exchange/";
/// The prefix of reply addresses.
const INBOX: &[u8] = b"_INBOX.";
/// The prefix that direct reply-to addresses have instead, as in RabbitMQ.
const DIRECT_REPLY: &[u8] = b"amq.rabbitmq.reply-to.";
/// The type of an exchange that delays messages before it routes them by another type.
pub(crate) const DELAYED: &[u8] = b"x-delayed-message";

/// The routing type of an exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExchangeType {
    Direct,
    Fanout,
    Topic,
    Headers,
    ConsistentHash,
    Random,
    /// All queues are equally close, so this type routes like `Random`.
    LocalRandom,
}

/// Returns the names of all types with which an exchange can be declared.
pub fn exchange_types() -> Vec<String> {
    let mut names = Vec::from(ExchangeType::ALL.map(|kind| kind.name().to_owned()));
    names.push(String::from_utf8_lossy(DELAYED).into_owned());
    names
}

impl ExchangeType {
    const ALL: [Self; 7] = [
        Self::Direct,
        Self::Fanout,
        Self::Topic,
        Self::Headers,
        Self::ConsistentHash,
        Self::Random,
        Self::LocalRandom,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
            Self::ConsistentHash => "x-consistent-hash",
            Self::Random => "x-random",
            Self::LocalRandom => "x-local-random",
        }
    }

    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name().as_bytes() == name)
    }
}

/// The attributes of an exchange that a session needs for publishing and binding.
#[derive(Clone, Debug)]
pub struct ExchangeInfo {
    /// The broker's exchange.
    pub id: Exchange,
    pub(crate) kind: ExchangeType,
    /// Whether only other exchanges can route to it.
    pub internal: bool,
    /// Whether the header `x-delay` delays the messages that are published to the exchange.
    pub is_delayed: bool,
}

impl ExchangeInfo {
    /// Returns the attributes of a declared exchange, or `None` if its name or type is not valid in
    /// AMQP.
    pub fn of(declaration: &ExchangeDeclaration) -> Option<Self> {
        let arguments = Table::checked(declaration.arguments.clone()).unwrap_or_default();
        Some(Self {
            id: exchange_id_of(std::str::from_utf8(&declaration.name).ok()?),
            kind: routing_type(&declaration.kind, arguments.view())?,
            internal: declaration.internal,
            is_delayed: declaration.kind == DELAYED,
        })
    }
}

/// The predeclared exchanges other than the default exchange: name, type and internal flag. All are
/// durable.
const PREDECLARED: &[(&str, ExchangeType, bool)] = &[
    ("amq.direct", ExchangeType::Direct, false),
    ("amq.fanout", ExchangeType::Fanout, false),
    ("amq.headers", ExchangeType::Headers, false),
    ("amq.match", ExchangeType::Headers, false),
    ("amq.rabbitmq.trace", ExchangeType::Topic, true),
    ("amq.topic", ExchangeType::Topic, false),
];

/// Returns the predeclared exchange with this name.
pub fn predeclared(name: &[u8]) -> Option<ExchangeInfo> {
    let (name, kind, internal) =
        PREDECLARED.iter().find(|(known, ..)| known.as_bytes() == name).copied()?;
    Some(ExchangeInfo { id: exchange_id_of(name), kind, internal, is_delayed: false })
}

pub(crate) fn builtins() -> Vec<Declare> {
    PREDECLARED
        .iter()
        .map(|(name, kind, internal)| {
            Declare::Exchange(ExchangeDeclaration {
                name: Bytes::from_static(name.as_bytes()),
                kind: Bytes::from_static(kind.name().as_bytes()),
                durable: true,
                auto_delete: false,
                internal: *internal,
                arguments: Bytes::new(),
                builtin: true,
                options: None,
            })
        })
        .collect()
}

pub(crate) fn exchange_id_of(name: &str) -> Exchange {
    if name.as_bytes() == SHARED {
        Exchange::SHARED
    } else {
        Exchange::named(&format!("{PREFIX}{name}"))
    }
}

/// Returns an exchange as a binding destination. The broker's name for the shared exchange is
/// empty.
pub fn bind_target(name: &ShortStr) -> BindTarget {
    if name.as_bytes() == SHARED {
        return BindTarget::Exchange(Bytes::new());
    }
    BindTarget::Exchange(name.clone().into_bytes())
}

/// Caches recently used exchanges, so that a publish does not need a lookup each time.
///
/// The broker checks the exchange of every publish again, so no confirm depends on an entry. A
/// publisher that asks for no reply learns of a deletion within [`ExchangeCache::TTL`]. Bindings do
/// not use the cache, because the exchange may have been declared again with another type.
#[derive(Debug, Default)]
pub struct ExchangeCache(HashMap<ShortStr, (ExchangeInfo, Instant)>);

impl ExchangeCache {
    const TTL: Duration = Duration::from_secs(1);
    /// The maximum number of cached exchanges per connection.
    const MAX: usize = 256;

    /// Returns the exchange if it is predeclared or has an unexpired entry.
    pub fn get(&self, name: &ShortStr, now: Instant) -> Option<ExchangeInfo> {
        if let Some((exchange, seen)) = self.0.get(name) {
            return (now.saturating_duration_since(*seen) < Self::TTL).then(|| exchange.clone());
        }
        predeclared(name.as_bytes())
    }

    /// Returns the memory use in bytes at most. An entry has its name twice.
    pub fn memory(&self) -> usize {
        self.0.allocation_size() + self.0.len() * 2 * heap_bytes(ShortStr::LEN_MAX)
    }

    /// Caches an exchange. Returns `None` if its name or type is not valid in AMQP.
    pub fn insert(
        &mut self,
        name: &[u8],
        declaration: &ExchangeDeclaration,
        now: Instant,
    ) -> Option<ExchangeInfo> {
        let exchange = ExchangeInfo::of(declaration)?;
        if self.0.len() >= Self::MAX {
            self.0.clear();
        }
        let name = ShortStr::new(Bytes::copy_from_slice(name))?;
        self.0.insert(name, (exchange.clone(), now));
        Some(exchange)
    }

    /// Removes an exchange that may have been deleted.
    pub fn remove(&mut self, name: &ShortStr) {
        self.0.remove(name);
    }
}

fn invalid_subject(field: &str) -> AmqpError {
    let text = format!("{field} must have at most 128 words");
    AmqpError::new(ReplyCode::PreconditionFailed, text)
}

/// Returns the address for a routing key on this exchange.
///
/// # Errors
///
/// Returns 406 if the routing key is not a valid subject.
pub fn address(exchange: &Exchange, key: &[u8]) -> Result<Address, AmqpError> {
    let subject = routing_key::parse(key).map_err(|_| invalid_subject("a routing key"))?;
    let is_private = exchange.is_shared() && subject.is_private();
    Ok(Address::Subject(
        if is_private { Exchange::named(PRIVATE) } else { exchange.clone() },
        subject,
    ))
}

/// Returns the address for a further routing key of a message that is published to `first`.
///
/// # Errors
///
/// Returns 406 if the routing key is not a valid subject.
pub(crate) fn extra_address(first: &Address, key: &[u8]) -> Result<Address, AmqpError> {
    match first {
        Address::Queue(_) => Ok(Address::Queue(Bytes::copy_from_slice(key))),
        Address::Subject(exchange, _) => address(exchange, key),
    }
}

/// Returns the address for a routing key on the default exchange: a queue or a reply address.
pub fn default_address(routing_key: &[u8]) -> Address {
    if let Some(subject) = reply_subject(routing_key) {
        return Address::shared(subject);
    }
    Address::Queue(Bytes::copy_from_slice(routing_key))
}

/// Returns the dead-letter destination for an exchange name and an optional routing key. Without a
/// key, messages keep their own.
///
/// # Errors
///
/// Returns 406 for an invalid exchange name or routing key.
pub(crate) fn dead_letter(name: &[u8], key: Option<&[u8]>) -> Result<DeadLetter, AmqpError> {
    if name.is_empty() {
        return Ok(key.map_or(DeadLetter::ByName, |key| DeadLetter::To(default_address(key))));
    }
    let exchange = exchange_id_of(std::str::from_utf8(name).map_err(|_| invalid_name())?);
    Ok(match key {
        Some(key) => DeadLetter::To(address(&exchange, key)?),
        None => DeadLetter::Within { exchange, private: Exchange::named(PRIVATE) },
    })
}

/// Returns the error for an exchange name that is not UTF-8.
pub(crate) fn invalid_name() -> AmqpError {
    AmqpError::new(ReplyCode::PreconditionFailed, "an exchange name must be valid UTF-8")
}

fn reply_subject(key: &[u8]) -> Option<Subject> {
    if let Some(inbox) = direct_reply_inbox(key) {
        return render::amqp::parse(&inbox).ok();
    }
    if key.starts_with(INBOX) { render::amqp::parse(key).ok() } else { None }
}

/// Returns the name of the inbox behind a direct reply-to address.
pub(crate) fn direct_reply_inbox(key: &[u8]) -> Option<Bytes> {
    Some([INBOX, key.strip_prefix(DIRECT_REPLY)?].concat().into())
}

/// Returns the direct reply-to address of an inbox.
pub(crate) fn direct_reply_key(inbox: &Subject) -> Option<Bytes> {
    Some([DIRECT_REPLY, reply_text(inbox)?.strip_prefix(INBOX)?].concat().into())
}

/// Returns the broker exchange and the filter for a binding key.
///
/// # Errors
///
/// Returns 406 if the binding key is not a valid filter.
pub(crate) fn filter(exchange: &ExchangeInfo, key: &[u8]) -> Result<(Exchange, Filter), AmqpError> {
    let exchange_id = exchange.id.clone();
    match exchange.kind {
        // These types do not match the routing key against the binding key.
        ExchangeType::Fanout
        | ExchangeType::Headers
        | ExchangeType::ConsistentHash
        | ExchangeType::Random
        | ExchangeType::LocalRandom => Ok((exchange_id, Filter::everything(WildcardScope::All))),
        ExchangeType::Direct => {
            let subject = routing_key::parse(key).map_err(|_| invalid_subject("a binding key"))?;
            Ok((exchange_id, Filter::literal(&subject)))
        }
        ExchangeType::Topic => {
            let filter = Filter::amqp(&routing_key::to_text(key))
                .map_err(|_| invalid_subject("a binding key"))?;
            if !exchange_id.is_shared() {
                return Ok((exchange_id, filter.with_scope(WildcardScope::All)));
            }

            // The shared exchange is `amq.topic`, whose subjects the other protocols see too. Keys
            // that start with `$` are kept from them in a separate exchange.
            let private = matches!(filter.tokens().next(),
                Some(FilterToken::Literal(word)) if word.starts_with(b"$"));
            Ok((if private { Exchange::named(PRIVATE) } else { exchange_id }, filter))
        }
    }
}

/// Returns the second binding that a key on `amq.topic` needs if it starts with a wildcard. It
/// matches the routing keys that start with `$`, which are in AMQP's private exchange.
pub fn private_binding(binding: &Binding) -> Option<Binding> {
    let is_literal = matches!(binding.filter.tokens().next(), None | Some(FilterToken::Literal(_)));
    (binding.source.is_shared() && !is_literal).then(|| Binding {
        source: Exchange::named(PRIVATE),
        filter: binding.filter.clone().with_scope(WildcardScope::All),
        ..binding.clone()
    })
}

/// Returns the exchange name and routing key to report in a delivery.
///
/// The routing key is empty if it would exceed 255 bytes.
pub fn origin(address: &Address) -> (&[u8], Bytes) {
    let (exchange_id, subject) = match address {
        Address::Queue(name) => return (b"", name.clone()),
        Address::Subject(exchange_id, subject) => (exchange_id, subject),
    };
    let key = routing_key::of_subject(subject);
    let exchange = match exchange_id.name() {
        None if subject.is_inbox() => b"",
        None | Some(PRIVATE) => SHARED,
        Some(name) => name.strip_prefix(PREFIX).unwrap_or_default().as_bytes(),
    };
    (exchange, key)
}

/// Formats a reply address as a routing key for the default exchange.
pub(crate) fn reply_text(subject: &Subject) -> Option<Bytes> {
    render::amqp::to_bytes(subject).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(name: &str) -> ExchangeInfo {
        ExchangeInfo {
            id: exchange_id_of(name),
            kind: ExchangeType::Topic,
            internal: false,
            is_delayed: false,
        }
    }

    #[test]
    fn amq_topic_keeps_dollar_keys_private() {
        let shared = named("amq.topic");
        let public = address(&shared.id, b"factory.line1").expect("a subject");
        assert!(matches!(&public, Address::Subject(exchange_id, _) if exchange_id.is_shared()));
        let private = address(&shared.id, b"$SYS.broker").expect("a subject");
        assert!(matches!(&private, Address::Subject(id, _) if id.name() == Some("amqp")));
        assert_eq!(origin(&private).0, b"amq.topic");
        let (exchange_id, _) = filter(&shared, b"$SYS.#").expect("a filter");
        assert_eq!(exchange_id.name(), Some("amqp"));
        let (exchange_id, _) = filter(&shared, b"#").expect("a filter");
        assert!(exchange_id.is_shared());
    }

    #[test]
    fn origin_returns_the_published_exchange_and_key() {
        for (exchange, key) in [("amq.topic", "a.b"), ("orders", "x..y"), ("amq.fanout", "")] {
            let address = address(&named(exchange).id, key.as_bytes()).expect("a subject");
            assert_eq!(origin(&address), (exchange.as_bytes(), Bytes::from(key)));
        }
        assert_eq!(origin(&default_address(b"q")), (&b""[..], Bytes::from("q")));
    }

    #[test]
    fn default_exchange_routes_reply_addresses_to_the_shared_exchange() {
        let address = default_address(b"_INBOX.amqp.x");
        assert!(matches!(&address, Address::Subject(exchange_id, subject)
            if exchange_id.is_shared() && subject.is_inbox()));
        assert_eq!(origin(&address), (&b""[..], Bytes::from("_INBOX.amqp.x")));
        assert!(matches!(default_address(b"_INBOXES"), Address::Queue(_)));
    }

    #[test]
    fn exchange_cache_entry_expires() {
        let mut known = ExchangeCache::default();
        let now = Instant::now();
        let name = ShortStr::from_static("logs");
        let Declare::Exchange(mut declaration) = builtins().remove(0) else {
            panic!("expected an exchange")
        };
        declaration.name = Bytes::from("logs");
        assert!(known.get(&name, now).is_none());
        known.insert(b"logs", &declaration, now);
        assert!(known.get(&name, now).is_some());
        assert!(known.get(&name, now + Duration::from_secs(2)).is_none());
    }
}
