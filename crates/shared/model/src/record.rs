//! The protocol-neutral representation of a message.
//!
//! Protocol-specific properties travel in [`RawProperties`] in their original encoding, so a
//! consumer of the same protocol receives them unchanged. The table in [`crate::fields`] defines
//! the fields that other protocols receive.

use std::sync::Arc;

use bytes::Bytes;

use crate::budget::heap_bytes;
use crate::subject::Subject;

/// A namespace of subjects with its own bindings: the exchange shared by all protocols, or a named
/// one.
///
/// A named exchange is isolated: messages reach it only through its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, wire::Wire)]
pub struct Exchange(Option<Arc<str>>);

impl Exchange {
    /// The exchange that all protocols share.
    pub const SHARED: Self = Self(None);

    /// Returns the exchange with this name.
    pub fn named(name: &str) -> Self {
        Self(Some(Arc::from(name)))
    }

    /// Returns `true` for the shared exchange.
    #[inline]
    pub fn is_shared(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the name, or `None` for the shared exchange.
    #[inline]
    pub fn name(&self) -> Option<&str> {
        self.0.as_deref()
    }

    /// Returns the approximate heap memory of the name in bytes.
    pub fn memory(&self) -> usize {
        heap_bytes(self.name().map_or(0, str::len))
    }
}

/// The destination of a published message.
#[derive(Clone, Debug, PartialEq, Eq, Hash, wire::Wire)]
#[wire(inline)]
pub enum Address {
    /// A subject in an exchange. The message is routed to all matching subscribers.
    Subject(Exchange, Subject),
    /// One queue, named directly.
    Queue(Bytes),
}

impl Address {
    /// Returns the address of a subject in the shared exchange.
    pub fn shared(subject: Subject) -> Self {
        Self::Subject(Exchange::SHARED, subject)
    }

    /// Returns the approximate heap memory of the address in bytes.
    pub fn memory(&self) -> usize {
        match self {
            Self::Subject(exchange, subject) => {
                exchange.memory() + heap_bytes(subject.as_bytes().len())
            }
            Self::Queue(name) => heap_bytes(name.len()),
        }
    }
}

/// The delivery guarantee that the publisher requested. A delivery never has a stronger guarantee.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, wire::Wire)]
#[wire(inline)]
pub enum DeliveryGuarantee {
    /// Delivered only to connected subscribers (MQTT QoS 0, core NATS, AMQP transient).
    #[default]
    AtMostOnce,
    /// Stored until it is delivered (MQTT QoS 1, Kafka, JetStream, AMQP persistent, RocketMQ).
    AtLeastOnce,
    /// Stored, and deduplicated on each hop (MQTT QoS 2).
    ExactlyOnce,
}

/// A message header. Names can repeat, and a null value differs from an empty one.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Header {
    /// The name, with its original case.
    pub name: Bytes,
    /// The value, `None` for null.
    pub value: Option<Bytes>,
}

/// A message as it is stored and delivered.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
#[wire(inline)]
pub struct Record {
    /// The key given by the publisher, if its protocol has one.
    pub key: Option<Bytes>,
    /// The unmodified payload. `None` is null (a tombstone), which differs from an empty payload.
    pub value: Option<Bytes>,
    /// The headers in their original order, including duplicates.
    pub headers: Vec<Header>,
    /// The publish time as Unix time in milliseconds.
    pub timestamp_ms: i64,
    /// The delivery guarantee that the publisher requested.
    pub guarantee: DeliveryGuarantee,
    /// `true` if it was published as the retained message of its subject (MQTT RETAIN).
    pub retain: bool,
    /// Optional properties. They are boxed because most messages have none.
    pub properties: Option<Box<Properties>>,
}

impl Record {
    /// Returns the properties, creating them if necessary.
    pub fn properties_mut(&mut self) -> &mut Properties {
        self.properties.get_or_insert_with(Box::default)
    }

    /// Returns the payload, treating null as empty.
    pub fn payload(&self) -> Bytes {
        self.value.clone().unwrap_or_default()
    }

    /// Returns `true` if the message is stored for offline sessions and durable queues (ADR 104).
    #[inline]
    pub fn is_persistent(&self) -> bool {
        self.guarantee > DeliveryGuarantee::AtMostOnce
    }

    /// Returns `true` if the record has no key, headers or properties.
    #[inline]
    pub fn has_only_payload(&self) -> bool {
        self.key.is_none() && self.headers.is_empty() && self.properties.is_none()
    }

    /// Raises the guarantee to at least once.
    pub fn make_persistent(&mut self) {
        self.guarantee = self.guarantee.max(DeliveryGuarantee::AtLeastOnce);
    }

    /// Returns `true` if the message has expired at `unix_ms`.
    #[inline]
    pub fn is_expired(&self, unix_ms: i64) -> bool {
        self.properties
            .as_ref()
            .and_then(|p| p.expires_at_ms)
            .is_some_and(|expires| expires <= unix_ms)
    }

    /// Returns the client that has published the message, if the broker has recorded it.
    pub fn sender(&self) -> Option<&Sender> {
        self.properties.as_ref()?.sender.as_deref()
    }

    /// Returns the routing by another server, if the message has arrived over a link.
    pub fn forwarded(&self) -> Option<&Forwarded> {
        self.properties.as_ref()?.forwarded.as_deref()
    }

    /// Returns the size that counts against limits and budgets: key, payload and headers, in bytes.
    #[inline]
    pub fn size(&self) -> usize {
        let headers = if self.headers.is_empty() { 0 } else { self.header_bytes() };
        self.key.as_ref().map_or(0, Bytes::len)
            + self.value.as_ref().map_or(0, Bytes::len)
            + headers
    }

    #[inline(never)]
    fn header_bytes(&self) -> usize {
        self.headers.iter().map(|h| h.name.len() + h.value.as_ref().map_or(0, Bytes::len)).sum()
    }

    /// Returns the approximate heap memory of the record in bytes. Unlike [`Record::size`], it
    /// includes the properties and the overhead of each header.
    pub fn memory(&self) -> usize {
        let of_header =
            |header: &Header| heap_bytes(header.name.len()) + memory_of(header.value.as_ref());
        let headers = self.headers.len() * size_of::<Header>()
            + self.headers.iter().map(of_header).sum::<usize>();
        let properties = self.properties.as_deref().map_or(0, Properties::memory);
        memory_of(self.key.as_ref()) + memory_of(self.value.as_ref()) + headers + properties
    }
}

#[inline]
fn memory_of(bytes: Option<&Bytes>) -> usize {
    heap_bytes(bytes.map_or(0, Bytes::len))
}

/// The properties that the field map carries between protocols; all are optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
#[wire(inline)]
pub struct Properties {
    /// MIME type of the payload.
    pub content_type: Option<Bytes>,
    /// The reply address.
    pub reply_to: Option<Address>,
    /// The correlation id that matches a reply to its request.
    pub correlation: Option<Bytes>,
    /// The expiry time as Unix time in milliseconds.
    pub expires_at_ms: Option<i64>,
    /// The message id assigned by the publisher.
    pub message_id: Option<Bytes>,
    /// The priority, from 0 (lowest) to 255.
    pub priority: Option<u8>,
    /// `true` if the publisher declared the payload to be UTF-8 text.
    pub text: bool,
    /// `true` if the publisher did not escape the tokens of the subject that look like wildcards.
    /// Subscribers of its protocol get the same spelling. The flag is not stored.
    pub unescaped_wildcards: bool,
    /// `true` if the publisher of a request expects a status when nobody receives it (NATS
    /// `no_responders`). The flag is not stored.
    pub wants_no_responders: bool,
    /// `true` if a stream import has copied the message from another tenant, so that no import passes
    /// it on (ADR 130). The flag is not stored.
    pub is_imported: bool,
    /// The original properties in their protocol's own encoding.
    pub raw: Option<RawProperties>,
    /// The time-to-live in queues, if it is limited.
    pub queue_ttl: Option<QueueTtl>,
    /// The dead-letter history, newest first, with at most [`DEATHS_MAX`] entries.
    pub deaths: Vec<Death>,
    /// The encoded principal that was authorized to publish this record as a schedule (ADR 110).
    /// Only the broker sets it.
    pub schedule_author: Option<Bytes>,
    /// The subject that the message was published to, if its stream stores it under another one.
    /// Only the broker sets it.
    pub published_subject: Option<Subject>,
    /// The client that has published the message, if a pipeline or a connector needs it (ADR 143).
    /// Only the broker sets it.
    pub sender: Option<Arc<Sender>>,
    /// Set if the message has arrived over a link from another server. It is not stored.
    pub forwarded: Option<Box<Forwarded>>,
}

impl Properties {
    #[inline]
    fn memory(&self) -> usize {
        let of_death = |death: &Death| {
            size_of::<Death>() + heap_bytes(death.queue.len()) + death.address.memory()
        };

        size_of::<Self>()
            + memory_of(self.content_type.as_ref())
            + memory_of(self.correlation.as_ref())
            + memory_of(self.message_id.as_ref())
            + memory_of(self.schedule_author.as_ref())
            + memory_of(self.published_subject.as_ref().map(Subject::bytes))
            + self.reply_to.as_ref().map_or(0, Address::memory)
            + self.raw.as_ref().map_or(0, |raw| heap_bytes(raw.block.len()))
            + self.forwarded.as_deref().map_or(0, Forwarded::memory)
            + self.sender.as_deref().map_or(0, Sender::memory)
            + self.deaths.iter().map(of_death).sum::<usize>()
    }
}

/// The client that has published a message.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct Sender {
    /// The client id, or the name of the connection in a protocol without client ids. It can be empty.
    pub client: Bytes,
    /// The user name, which is empty for an anonymous client.
    pub user: Bytes,
    /// `true` if the server has published the message as the will of the client.
    pub is_will: bool,
}

impl Sender {
    fn memory(&self) -> usize {
        size_of::<Self>() + heap_bytes(self.client.len()) + heap_bytes(self.user.len())
    }
}

/// The routing that another server has already done for a message (ADR 57).
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct Forwarded {
    /// Identifies that server or its cluster, to which the message must not return.
    pub origin: u64,
    /// `true` if the message must not be sent over any other link.
    pub is_isolated: bool,
    /// The only named groups that receive the message.
    pub groups: Vec<Bytes>,
}

impl Forwarded {
    fn memory(&self) -> usize {
        let name = |name: &Bytes| size_of::<Bytes>() + heap_bytes(name.len());
        size_of::<Self>() + self.groups.iter().map(name).sum::<usize>()
    }
}

/// Maximum number of entries in the dead-letter history of a message.
pub const DEATHS_MAX: usize = 256;

/// The time-to-live of a message in queues. It uses the engine clock, so unlike
/// [`Properties::expires_at_ms`] it is not affected by changes of the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct QueueTtl {
    /// The arrival time on the engine clock, in milliseconds.
    pub since_ms: i64,
    /// The per-message TTL set by the publisher.
    pub ttl_ms: Option<u64>,
}

/// The reason for which a queue dead-lettered a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, wire::Wire)]
#[repr(u8)]
pub enum DeadLetterReason {
    /// A consumer rejected the message.
    Rejected = 1,
    /// The TTL of the message expired.
    Expired = 2,
    /// The queue was full.
    MaxLength = 3,
    /// The message exceeded the delivery limit.
    DeliveryLimit = 4,
}

impl DeadLetterReason {
    /// Decodes the stored byte. Returns `None` for an unknown reason.
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::Rejected, Self::Expired, Self::MaxLength, Self::DeliveryLimit]
            .into_iter()
            .find(|reason| *reason as u8 == byte)
    }
}

/// One entry of the dead-letter history, as in RabbitMQ's `x-death` header.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Death {
    /// The queue that dead-lettered the message.
    pub queue: Bytes,
    /// The reason for dead-lettering.
    pub reason: DeadLetterReason,
    /// The number of times that this queue dead-lettered the message for this reason.
    pub count: u64,
    /// The time of the first occurrence as Unix time in milliseconds.
    pub time_ms: i64,
    /// The address of the message at the first occurrence.
    pub address: Address,
    /// The original per-message TTL, which is removed when the message is first dead-lettered.
    pub ttl_ms: Option<u64>,
    /// `true` if this is the oldest entry of the history.
    pub first: bool,
}

/// Message properties in the encoding of the publisher's protocol.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct RawProperties {
    /// The protocol that encoded the block.
    pub protocol: crate::fields::SourceProtocol,
    /// The encoded properties, opaque to other protocols.
    pub block: Bytes,
}
