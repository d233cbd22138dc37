//! The fields of a message as a JMS selector sees them (AMQP JMS Mapping §3.2 and §3.3).

use amqp::rules::JMS_DEFAULT_PRIORITY;
use amqp10_codec::message::{Property, Sections};
use amqp10_codec::value::{self, Value};
use broker_api::Message;
use bytes::BytesMut;
use model::fields::SourceProtocol;
use selector::{CORRELATION_ID, Fields};

use crate::fields::{UUID_PREFIX, uuid_text};
use crate::message::{self, Attempt};

type Field = selector::Value<String>;

/// The prefixes with which a JMS client shows the type of an id.
const TYPE_PREFIXES: [&str; 5] =
    ["ID:AMQP_UUID:", "ID:AMQP_ULONG:", "ID:AMQP_BINARY:", "ID:AMQP_STRING:", "ID:AMQP_NO_PREFIX:"];

/// Returns the fields in the form that a client would get, whichever protocol has published them.
pub(crate) fn of(message: &Message) -> Fields {
    // The time affects only the header section, which is not used.
    let mut head = BytesMut::new();
    message::encode(message, Attempt::default(), 0, &mut head);
    let sections = Sections::parse(property_sections(&head)).unwrap_or_default();
    let neutral = message.record.properties.as_deref();

    // Only AMQP has types. In the other protocols, a header with digits can be a number.
    let raw = neutral.and_then(|neutral| neutral.raw.as_ref());
    let has_types = raw
        .is_some_and(|raw| matches!(raw.protocol, SourceProtocol::Amqp | SourceProtocol::Amqp10));
    let mut fields = Fields::new();
    for (name, value) in sections.application_properties.pairs() {
        let field = match value.as_text() {
            Some(bytes) if !has_types => Field::Untyped(text(bytes)),
            Some(_) | None => typed(value),
        };
        fields.insert(text(name.as_text().unwrap_or_default()), field);
    }

    let get = |property| sections.properties.get(property);
    let time = |property| Field::Integer(get(property).as_i64().unwrap_or(0).into());
    let mode = if message.record.is_persistent() { "PERSISTENT" } else { "NON_PERSISTENT" };
    let priority = neutral.and_then(|neutral| neutral.priority).unwrap_or(JMS_DEFAULT_PRIORITY);
    let user = get(Property::UserId).as_bytes().map(text);
    let headers = [
        (CORRELATION_ID, id_text(get(Property::CorrelationId)).map_or(Field::Null, Field::Text)),
        ("JMSMessageID", message_id(get(Property::MessageId)).map_or(Field::Null, Field::Text)),
        ("JMSDeliveryMode", Field::Text(mode.to_owned())),
        ("JMSPriority", Field::Integer(priority.min(9).into())),
        ("JMSTimestamp", time(Property::CreationTime)),
        ("JMSExpiration", time(Property::AbsoluteExpiryTime)),
        ("JMSType", typed(get(Property::Subject))),
        ("JMSXGroupID", typed(get(Property::GroupId))),
        ("JMSXGroupSeq", typed(get(Property::GroupSequence))),
        ("JMSXUserID", user.map_or(Field::Null, Field::Text)),
    ];
    fields.extend(headers.map(|(name, field)| (name.to_owned(), field)));
    fields
}

/// Returns the properties and the application properties among the bytes before a payload.
fn property_sections(mut head: &[u8]) -> &[u8] {
    // The server has written the header and the annotations.
    for _ in 0..2 {
        let section = value::take(&mut head);
        debug_assert!(section.is_ok());
    }

    // The start of the body section is not a complete value.
    let mut rest = head;
    let mut length = 0;
    while value::take(&mut rest).is_ok() {
        length = head.len() - rest.len();
    }
    &head[..length]
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other types are integers, or not in JMS")]
fn typed(value: Value<'_>) -> Field {
    match value {
        Value::Bool(flag) => Field::Boolean(flag),
        Value::F32(number) => Field::Float(number.into()),
        Value::F64(number) => Field::Float(number),
        Value::U64(number) => Field::Integer(number.into()),
        Value::String(bytes) | Value::Symbol(bytes) => Field::Text(text(bytes)),
        _ => value.as_i64().map_or(Field::Null, |number| Field::Integer(number.into())),
    }
}

/// Returns an id as a JMS client shows it.
#[expect(clippy::wildcard_enum_match_arm, reason = "an id has one of four types")]
fn id_text(id: Value<'_>) -> Option<String> {
    match id {
        Value::Uuid(uuid) => Some(uuid_text(uuid).replace(UUID_PREFIX, "ID:AMQP_UUID:")),
        Value::U64(number) => Some(format!("ID:AMQP_ULONG:{number}")),
        Value::Binary(bytes) => {
            Some(format!("ID:AMQP_BINARY:{:X}", bytes::Bytes::copy_from_slice(bytes)))
        }
        Value::String(bytes) => {
            let id = text(bytes);
            let is_ambiguous = TYPE_PREFIXES.iter().any(|prefix| id.starts_with(prefix));
            Some(if is_ambiguous { format!("ID:AMQP_STRING:{id}") } else { id })
        }
        _ => None,
    }
}

/// Like [`id_text`]. A message id must start with `ID:`, unlike a correlation id.
fn message_id(id: Value<'_>) -> Option<String> {
    let id = id_text(id)?;
    Some(if id.starts_with("ID:") { id } else { format!("ID:AMQP_NO_PREFIX:{id}") })
}
