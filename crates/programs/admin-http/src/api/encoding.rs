//! Converts bytes, subjects and headers to and from their JSON forms.

use std::sync::{Arc, LazyLock};

use admin_api::{Content, Guarantee, Header, Message, MessageProperties};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_api::Protocol;
use bytes::Bytes;
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Properties, Record};
use model::subject::Subject;
use node::registry::protocols;
pub(super) use node::registry::protocols::Spelling;

use super::{ApiResult, HttpError};
use config::spelling;

/// Converts a resource name to text, replacing invalid UTF-8.
pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Encodes bytes as text if they are UTF-8, and otherwise as base64. Text that consists largely of
/// control characters is also encoded as base64, because JSON needs six bytes for each of them.
pub(super) fn to_content(bytes: &Bytes) -> Content {
    match std::str::from_utf8(bytes) {
        Ok(text) if !expands_in_json(bytes) => Content::Text(text.to_owned()),
        Ok(_) | Err(_) => Content::Base64(STANDARD.encode(bytes)),
    }
}

/// Returns `true` if more than 8 bytes plus one in 16 need a `\u` escape (RFC 8259 §7).
fn expands_in_json(text: &[u8]) -> bool {
    let is_escaped = |byte: &&u8| **byte < b' ' && !matches!(**byte, b'\t' | b'\n' | b'\r');
    text.iter().filter(is_escaped).count() > 8 + text.len() / 16
}

/// Decodes text or base64 content.
pub(super) fn from_content(content: Content) -> ApiResult<Bytes> {
    match content {
        Content::Text(text) => Ok(text.into()),
        Content::Base64(text) => match STANDARD.decode(text) {
            Ok(bytes) => Ok(bytes.into()),
            Err(error) => Err(HttpError::invalid(format!("invalid base64 content: {error}"))),
        },
    }
}

/// Converts the headers of a record.
pub(super) fn headers_of(record: &Record) -> Vec<Header> {
    let convert = |header: &model::record::Header| Header {
        name: text(&header.name),
        value: header.value.as_ref().map(to_content),
    };
    record.headers.iter().map(convert).collect()
}

/// Returns the MIME type of a record's payload.
pub(super) fn content_type_of(record: &Record) -> Option<String> {
    record.properties.as_ref()?.content_type.as_deref().map(text)
}

/// Converts the properties of a message that have no field of their own in the API.
pub(super) fn properties_of(message: &broker_api::Message) -> MessageProperties {
    // The fields depend only on the record, so these protocols belong to no server.
    static DECODERS: LazyLock<Vec<Box<dyn Protocol>>> = LazyLock::new(protocols::all);

    let record = &message.record;
    let none = Properties::default();
    let properties = record.properties.as_deref().unwrap_or(&none);
    let fields = protocols::message_fields(&DECODERS, record);
    let spelling = Spelling::of_protocol(protocols::publisher_of(record));

    MessageProperties {
        guarantee: match record.guarantee {
            DeliveryGuarantee::AtMostOnce => Guarantee::AtMostOnce,
            DeliveryGuarantee::AtLeastOnce => Guarantee::AtLeastOnce,
            DeliveryGuarantee::ExactlyOnce => Guarantee::ExactlyOnce,
        },
        retain: record.retain,
        message_id: properties.message_id.as_ref().map(to_content),
        correlation_id: properties.correlation.as_ref().map(to_content),
        reply_to: properties.reply_to.as_ref().map(|address| match address {
            // Inboxes come from NATS, which has raw properties only in a message with headers.
            Address::Subject(_, subject) if subject.is_inbox() => Spelling::Dotted.subject(subject),
            Address::Subject(_, subject) => spelling.subject(subject),
            Address::Queue(name) => queue_name(name),
        }),
        exchange: match &message.address {
            Address::Subject(_, subject) if subject.is_private() => None,
            Address::Subject(exchange, _) => broker::exchange_name(exchange).map(str::to_owned),
            Address::Queue(_) => None,
        },
        published_subject: properties
            .published_subject
            .as_ref()
            .map(|subject| spelling.subject(subject)),
        priority: properties.priority,
        expires_ms: properties.expires_at_ms,
        fields: fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
        deaths: super::dead_letters::deaths(record),
        failure: super::dead_letters::failure(message),
    }
}

/// Parses a subject in MQTT or NATS spelling.
pub(super) fn subject(text: &str) -> ApiResult<Subject> {
    spelling::subject(text).map_err(HttpError::invalid)
}

/// Parses a filter in MQTT or NATS spelling.
pub(super) fn filter(text: &str) -> ApiResult<Filter> {
    spelling::filter(text).map_err(HttpError::invalid)
}

/// Formats a subject or filter so that it addresses the same object when it is passed back.
pub(super) fn spelled(name: &impl ToString) -> String {
    spelling::escape(&name.to_string())
}

/// Parses the filter of a binding, which can also be an AMQP binding key such as `mail.#`.
pub(super) fn binding_filter(text: &str) -> ApiResult<Filter> {
    if text.contains('/') || !text.split('.').any(|word| word == "#") {
        return filter(text);
    }
    Filter::amqp(text.as_bytes())
        .map_err(|error| HttpError::invalid(format!("invalid binding key {text:?}: {error}")))
}

/// Converts the name under which the broker stores a queue.
pub(super) fn queue_name(key: &[u8]) -> String {
    text(&broker::queue_label(key))
}

/// Reverses [`queue_name`].
pub(super) fn queue_key(name: &str) -> Bytes {
    broker::queue_key(name.as_bytes())
}

/// Converts the headers of a request.
pub(super) fn from_headers(headers: Vec<Header>) -> ApiResult<Vec<model::record::Header>> {
    let convert = |header: Header| {
        let value = header.value.map(from_content).transpose()?;
        Ok(model::record::Header { name: header.name.into(), value })
    };
    headers.into_iter().map(convert).collect()
}

/// Converts a live message, which has no offset.
pub(super) fn message(message: &Arc<broker_api::Message>) -> Message {
    let record = &message.record;
    Message {
        subject: message.subject().map(spelled),
        time_ms: record.timestamp_ms,
        key: record.key.as_ref().map(to_content),
        value: record.value.as_ref().map(to_content),
        headers: headers_of(record),
        content_type: content_type_of(record),
        properties: properties_of(message),
        retained: false,
        dropped: 0,
    }
}

/// Converts a retained message.
pub(super) fn retained_message(retained: &Arc<broker_api::Message>) -> Message {
    Message { retained: true, ..message(retained) }
}

/// Converts a stored message.
pub(super) fn record(offset: u64, message: &broker_api::Message) -> admin_api::Record {
    let record = &message.record;
    admin_api::Record {
        offset,
        decoded: None,
        time_ms: record.timestamp_ms,
        subject: message.subject().map(spelled).unwrap_or_default(),
        key: record.key.as_ref().map(to_content),
        value: record.value.as_ref().map(to_content),
        headers: headers_of(record),
        content_type: content_type_of(record),
        properties: properties_of(message),
    }
}

/// Converts a record of a stream, whose subject is spelled like the filters of that stream.
pub(super) fn record_in(
    spelling: Spelling,
    offset: u64,
    message: &broker_api::Message,
) -> admin_api::Record {
    let subject = message.subject().map(|subject| spelling.subject(subject)).unwrap_or_default();
    admin_api::Record { subject, ..record(offset, message) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_has_the_spelling_of_its_protocol_unless_that_is_ambiguous() {
        let nats = |name: &str| Filter::nats(name.as_bytes()).expect("a valid filter");
        for name in ["orders.>", "*.eu", ">", "orders", "$KV.config.>"] {
            assert_eq!(Spelling::Dotted.filter(&nats(name)), name);
        }
        assert_eq!(Spelling::Dotted.filter(&nats("a/b.c")), "a%2Fb/c");
        for key in ["mail.#", "#.eu", "*.*", "#"] {
            assert_eq!(
                Spelling::RoutingKey.filter(&binding_filter(key).expect("a valid key")),
                key
            );
        }
    }

    #[test]
    fn content_round_trips_as_text_or_base64() {
        let kinds = [Bytes::from_static(b""), "\u{e9}\0".into(), Bytes::from_static(b"\xff\x00")];
        for bytes in kinds {
            let content = to_content(&bytes);
            assert_eq!(matches!(content, Content::Text(_)), bytes.first() != Some(&0xff));
            assert_eq!(from_content(content).expect("the content was just encoded"), bytes);
        }
        assert!(from_content(Content::Base64("*".to_owned())).is_err());
    }
}
