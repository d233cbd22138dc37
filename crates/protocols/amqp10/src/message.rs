//! Converts between AMQP 1.0 messages and records.
//!
//! Both directions go through the properties of AMQP 0-9-1, so the two versions have the same field
//! map and the same routing by headers. The payload is stored once, and the record's own block has
//! the rest of the message:
//!
//! ```text
//! [length: u32][0-9-1 properties][group-id: string, only if the message has one]
//! [annotations: map][bare message before the payload: binary][payload length: uint][footer section]
//! ```

use std::borrow::Cow;
use std::collections::BTreeSet;

use amqp::rules::{self, AmqpError, Destination, MILLISECONDS_MAX};
use amqp_codec::{PropertyView, ReplyCode, ShortStr, TableWriter, Value as Field};
use amqp10_codec::message::{BodyForm, Properties, Property, Section, Sections, put_body_start};
use amqp10_codec::value::{self, Items, Value, Writer, wire_len};
use broker_api::{
    EXCHANGE_HEADER, Message, Publish, PublishExtras, ROUTING_KEY_HEADER, Unroutable,
};
use bytes::{BufMut, Bytes, BytesMut};
use model::fields::SourceProtocol;
use model::record::{Address, Death, RawProperties, Record};
use percent_encoding::percent_decode;

use crate::fields;

/// The 0-9-1 `type` of a message whose payload consists of encoded body sections.
const ENCODED_BODY: &[u8] = b"amqp-1.0";
const QUEUE_PREFIX: &str = "/queues/";
const STREAM_OFFSET: &[u8] = b"x-stream-offset";
const DEATHS: &[u8] = b"x-opt-deaths";
/// The annotation that carries the 0-9-1 `type`.
const BASIC_TYPE: &[u8] = b"x-basic-type";
/// The maximum size of the 0-9-1 properties, which must fit into a frame with the server's headers.
const BASIC_BYTES_MAX: usize = 120 << 10;

/// The circumstances of a publish.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Publisher<'a> {
    /// The only `user-id` that a message can have, or `None` if it can have any.
    pub(crate) user: Option<&'a [u8]>,
    /// Whether the exchange delays messages by `x-delay`.
    pub(crate) is_delayed: bool,
    pub(crate) unix_ms: i64,
}

/// The state of one delivery.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Attempt {
    /// Whether no consumer has had the message before.
    pub(crate) is_first: bool,
    /// The number of failed deliveries.
    pub(crate) failed: u32,
    pub(crate) stream_offset: Option<u64>,
}

/// Builds the request that publishes a message. `sections` must be those of `encoded`.
///
/// # Errors
///
/// Returns 406 for an invalid `user-id`, delay or `x-cc`, and for properties that are too large.
pub(crate) fn to_publish(
    encoded: &Bytes,
    sections: &Sections<'_>,
    to: Address,
    from: Publisher<'_>,
) -> Result<Publish, AmqpError> {
    // The message is first converted to AMQP 0-9-1, so that both versions share the same rules.
    let basic = basic_properties(sections, from.user)?;
    let view = basic.view();
    let to = Destination {
        has_bindings: matches!(to, Address::Subject(..)),
        address: to,
        is_delayed: from.is_delayed,
        unroutable: Unroutable::Dropped,
    };
    let payload = encoded.slice_ref(sections.payload);
    let mut publish = rules::publish_request(to, &basic, &view, payload, from.unix_ms)?;
    if let delay_ms @ 1.. = delay_ms(sections, from.unix_ms)? {
        publish.extras = PublishExtras { delay_ms, ..PublishExtras::clone(&publish.extras) }.into();
    }

    restore_lost_properties(&mut publish.record, sections);

    // Store the original sections beside the 0-9-1 properties, for consumers that use AMQP 1.0.
    if let Some(raw) = &mut publish.record.properties_mut().raw {
        let block = Original::write(&raw.block, sections);
        *raw = RawProperties { protocol: SourceProtocol::Amqp10, block };
    }
    Ok(publish)
}

/// Restores what the conversion to AMQP 0-9-1 has lost: the milliseconds of the timestamp, ids that
/// are binary or long, and whether the body is text.
#[inline]
fn restore_lost_properties(record: &mut Record, sections: &Sections<'_>) {
    let properties = &sections.properties;
    let has_timestamp = record.timestamp_ms > 0;
    if has_timestamp {
        record.timestamp_ms = properties.get(Property::CreationTime).as_i64().unwrap_or_default();
    }

    let neutral = record.properties_mut();
    let id = |field| properties.get(field).as_bytes().map(Bytes::copy_from_slice);
    neutral.message_id = neutral.message_id.take().or_else(|| id(Property::MessageId));
    neutral.correlation = neutral.correlation.take().or_else(|| id(Property::CorrelationId));
    neutral.text = sections.form == BodyForm::Text && str::from_utf8(sections.payload).is_ok();
}

/// Returns the delay that the annotations of JMS ask for, or 0.
fn delay_ms(sections: &Sections<'_>, unix_ms: i64) -> Result<u64, AmqpError> {
    for (name, start) in [("x-opt-delivery-time", unix_ms), ("x-opt-delivery-delay", 0)] {
        let Some(value) = sections.annotation(name) else { continue };
        let delay = value.as_i64().map(|ms| ms.saturating_sub(start).max(0));
        return match delay {
            Some(ms) if ms <= MILLISECONDS_MAX => Ok(ms.unsigned_abs()),
            _ => {
                let text = format!("{name} must be in milliseconds and at most ten years ahead");
                Err(AmqpError::new(ReplyCode::PreconditionFailed, text))
            }
        };
    }
    Ok(0)
}

/// Returns the priority of a message. JMS clients omit the default of 4 (§3.2.1), which a queue must
/// not take for the lowest priority.
fn priority(sections: &Sections<'_>) -> Option<u8> {
    sections
        .priority
        .or_else(|| sections.annotation("x-opt-jms-msg-type").map(|_| rules::JMS_DEFAULT_PRIORITY))
}

/// Builds and validates the properties that a 0-9-1 consumer gets.
fn basic_properties(
    sections: &Sections<'_>,
    user: Option<&[u8]>,
) -> Result<amqp_codec::Properties, AmqpError> {
    let mut headers = TableWriter::new();
    let type_property = add_headers(sections, &mut headers);
    let get = |field| sections.properties.get(field);
    let message_id = id_or_header(get(Property::MessageId), b"x-message-id", &mut headers);
    let correlation_id =
        id_or_header(get(Property::CorrelationId), b"x-correlation-id", &mut headers);

    // In 0-9-1, a reply address is the plain name of a queue.
    let reply_to = get(Property::ReplyTo).as_text().map(|address| {
        let queue = address.strip_prefix(QUEUE_PREFIX.as_bytes());
        queue.map_or(Cow::Borrowed(address), |name| percent_decode(name).into())
    });
    let expiration = sections.ttl_ms.map(|ms| ms.to_string());
    let view = PropertyView {
        content_type: get(Property::ContentType).as_text(),
        content_encoding: get(Property::ContentEncoding).as_text(),
        headers: Some(headers.view()).filter(|table| !table.is_empty()),
        delivery_mode: Some(if sections.durable { 2 } else { 1 }),
        priority: priority(sections),
        correlation_id: correlation_id.as_deref(),
        reply_to: reply_to.as_deref(),
        expiration: expiration.as_deref().map(str::as_bytes),
        message_id: message_id.as_deref(),
        timestamp: get(Property::CreationTime).as_u64().map(|ms| ms / 1000),
        kind: type_property,
        user_id: get(Property::UserId).as_bytes().filter(|user| !user.is_empty()),
        app_id: get(Property::GroupId).as_text(),
        cluster_id: None,
    };

    rules::check_properties(&view, user)?;
    let basic = view.encode();
    if basic.len() > BASIC_BYTES_MAX {
        let text = "the properties and annotations exceed 120 KiB; move data into the body";
        return Err(AmqpError::new(ReplyCode::PreconditionFailed, text));
    }
    Ok(basic)
}

/// Adds the application properties and annotations to `headers`. Returns the 0-9-1 `type` property.
#[inline]
fn add_headers<'a>(sections: &Sections<'a>, headers: &mut TableWriter) -> Option<&'a [u8]> {
    let mut add = |name: &[u8], value: Value<'_>| {
        fields::with_field(value, &mut |field| headers.push(name, field));
    };

    for (name, value) in fields::named(sections.application_properties) {
        // Leave out `CC` and `BCC`, because as headers they would route the message.
        if name != b"CC" && name != b"BCC" {
            add(name, value);
        }
    }

    let mut type_property = (sections.form == BodyForm::Encoded).then_some(ENCODED_BODY);
    for (name, value) in fields::named(sections.annotations) {
        match name {
            b"x-cc" => add(b"CC", value),
            BASIC_TYPE => type_property = type_property.or(value.as_text()),
            _ if name.starts_with(b"x-") => add(name, value),
            _ => {}
        }
    }
    type_property
}

/// Returns an id as a 0-9-1 property. One that is binary or too long for a short string is added to
/// `headers` under `name` instead.
#[inline]
fn id_or_header<'a>(
    value: Value<'a>,
    name: &[u8],
    headers: &mut TableWriter,
) -> Option<Cow<'a, [u8]>> {
    let id = fields::id_bytes(value)?;
    if id.len() > ShortStr::LEN_MAX || matches!(value, Value::Binary(_)) {
        fields::with_field(value, &mut |field| headers.push(name, field));
        return None;
    }
    Some(id)
}

/// The parts of a message that was published through AMQP 1.0, other than its header and payload.
struct Original<'a> {
    annotations: Items<'a>,
    before_payload: &'a [u8],
    footer: Bytes,
}

impl<'a> Original<'a> {
    fn write(basic: &[u8], sections: &Sections<'_>) -> Bytes {
        let mut block = BytesMut::with_capacity(32 + basic.len() + sections.before_payload.len());
        block.put_u32(wire_len(basic.len()));
        block.put_slice(basic);
        // A queue looks for the group at each delivery, and finds it here without parsing a section.
        if let group @ Value::String([_, ..]) = sections.properties.get(Property::GroupId) {
            group.put(&mut block);
        }
        Value::Map(sections.annotations).put(&mut block);
        Value::Binary(sections.before_payload).put(&mut block);
        Value::U32(wire_len(sections.payload.len())).put(&mut block);
        block.put_slice(sections.footer);
        block.freeze()
    }

    /// Returns `None` for a record of another protocol, and if its payload no longer fits the rest.
    fn of(record: &'a Record) -> Option<Self> {
        let block = own_block(record)?;
        let (_, mut rest) = rules::split_block(block)?;
        take_group(&mut rest);
        let Value::Map(annotations) = value::take(&mut rest).ok()? else { return None };
        let before_payload = value::take(&mut rest).ok()?.as_bytes()?;
        let length = value::take(&mut rest).ok()?.as_u64()?;
        let fits = length == record.value.as_ref().map_or(0, Bytes::len) as u64;
        fits.then(|| Self { annotations, before_payload, footer: block.slice_ref(rest) })
    }
}

fn own_block(record: &Record) -> Option<&Bytes> {
    let raw = record.properties.as_ref()?.raw.as_ref()?;
    (raw.protocol == SourceProtocol::Amqp10).then_some(&raw.block)
}

/// Reads the group id that follows the 0-9-1 properties in a block, if there is one.
fn take_group<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    const STRING_CODES: [u8; 2] = [0xa1, 0xb1];
    if STRING_CODES.contains(rest.first()?) { value::take(rest).ok()?.as_text() } else { None }
}

/// Returns the `group-id` of a message that was published through AMQP 1.0.
pub(crate) fn group(record: &Record) -> Option<&[u8]> {
    let (_, mut rest) = rules::split_block(own_block(record)?)?;
    take_group(&mut rest)
}

/// Returns the names and values of the properties that only AMQP 1.0 has.
pub(crate) fn own_fields(record: &Record) -> Vec<(&'static str, String)> {
    let bare = Original::of(record).map_or(&[][..], |original| original.before_payload);
    // The properties are the first section of the bare message.
    let first = &bare[..value::check(bare).unwrap_or(0)];
    let properties = Sections::parse(first).unwrap_or_default().properties;
    let fields = [
        ("to", Property::To),
        ("subject", Property::Subject),
        ("group_id", Property::GroupId),
        ("reply_to_group_id", Property::ReplyToGroupId),
    ];
    let text = |field| Some(String::from_utf8_lossy(properties.get(field).as_text()?).into_owned());
    fields.into_iter().filter_map(|(name, field)| Some((name, text(field)?))).collect()
}

/// Appends the start of a delivered message to `head`, and returns its payload and its footer.
pub(crate) fn encode(
    message: &Message,
    attempt: Attempt,
    unix_ms: i64,
    head: &mut BytesMut,
) -> [Bytes; 2] {
    let record = &message.record;
    let properties_091 = amqp::to_properties(message, unix_ms);
    let view = properties_091.view();
    let is_dead_letter = !rules::deaths(message).is_empty();

    // Dead-lettering removes the time-to-live.
    let ttl = if is_dead_letter { None } else { view.expiration };
    put_header(head, record, view.priority, ttl, attempt);

    let mut annotations = server_annotations(message, attempt.stream_offset);
    let mut annotate = |key: Value<'_>, value: Value<'_>| {
        let name = key.as_text().unwrap_or_default();
        if !is_server_annotation(name, &attempt, is_dead_letter) {
            annotations.insert(key, value);
        }
    };

    // A message that was published through AMQP 1.0 keeps its sections. Others are converted.
    if let Some(original) = Original::of(record) {
        original.annotations.pairs().for_each(|(key, value)| annotate(key, value));
        Section::MessageAnnotations.put(head, Value::Map(annotations.items()));
        if is_dead_letter {
            put_without_expiry(head, original.before_payload);
        } else {
            head.put_slice(original.before_payload);
        }
        return [record.payload(), original.footer];
    }

    // The conversion is recursive, and the properties can come from another server. So validate
    // them first, which limits their nesting.
    let checked =
        amqp_codec::Properties::checked(properties_091.as_bytes().clone()).unwrap_or_default();
    let application_properties = split_headers(&checked.view(), &mut annotate);
    Section::MessageAnnotations.put(head, Value::Map(annotations.items()));
    put_properties(head, &view, record);
    if application_properties.items().next().is_some() {
        Section::ApplicationProperties.put(head, Value::Map(application_properties.items()));
    }

    let payload = record.payload();
    // The payload needs a body section around it, unless it already consists of such sections.
    let has_body_sections = view.kind == Some(ENCODED_BODY) && is_encoded_body(&payload);
    if !has_body_sections {
        let is_text = record.properties.as_ref().is_some_and(|neutral| neutral.text);
        put_body_start(head, is_text && str::from_utf8(&payload).is_ok(), payload.len());
    }
    [payload, Bytes::new()]
}

/// Appends the start of a bare message without its expiry time. Qpid JMS would reject an expired dead
/// letter without showing it, which deletes it.
#[cold]
fn put_without_expiry(head: &mut BytesMut, bare: &[u8]) {
    // The properties are the first section of the bare message.
    let (first, rest) = bare.split_at(value::check(bare).unwrap_or(0));
    let mut properties = Sections::parse(first).unwrap_or_default().properties;
    if properties.get(Property::AbsoluteExpiryTime) == Value::Null {
        head.put_slice(first);
    } else {
        properties.set(Property::AbsoluteExpiryTime, Value::Null);
        Section::Properties.put_fields(head, &properties.0);
    }
    head.put_slice(rest);
}

/// Returns `true` if the server sets this annotation itself, in place of the message's own.
#[inline]
fn is_server_annotation(name: &[u8], attempt: &Attempt, is_dead_letter: bool) -> bool {
    name == EXCHANGE_HEADER.as_bytes()
        || name == ROUTING_KEY_HEADER.as_bytes()
        || (name == STREAM_OFFSET && attempt.stream_offset.is_some())
        || (is_dead_letter && (name == DEATHS || rules::is_history(name)))
}

/// Appends the header section. `ttl` is the time-to-live in milliseconds, as decimal digits.
#[inline]
fn put_header(
    head: &mut BytesMut,
    record: &Record,
    priority: Option<u8>,
    ttl: Option<&[u8]>,
    attempt: Attempt,
) {
    let ttl = ttl.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
    let header = [
        Value::Bool(record.is_persistent()),
        priority.map_or(Value::Null, Value::U8),
        ttl.map_or(Value::Null, Value::U32),
        Value::Bool(attempt.is_first),
        Value::U32(attempt.failed),
    ];
    Section::Header.put_fields(head, &header);
}

/// Returns `true` if a payload consists of body sections, as when a 0-9-1 client has forwarded them.
fn is_encoded_body(payload: &[u8]) -> bool {
    Sections::parse(payload)
        .is_ok_and(|all| all.form == BodyForm::Encoded && all.payload.len() == payload.len())
}

/// Passes on the headers that become annotations, and returns the application properties.
fn split_headers(
    view: &PropertyView<'_>,
    annotate: &mut dyn FnMut(Value<'_>, Value<'_>),
) -> Writer {
    let mut properties = Writer::default();
    let mut seen = BTreeSet::new();
    let kind = view.kind.map(|kind| (BASIC_TYPE, Field::LongStr(kind)));
    let headers = kind.into_iter().chain(view.headers.unwrap_or_default());

    // The keys of a map must be distinct.
    for (name, field) in headers.filter(|(name, _)| seen.insert(*name)) {
        let is_simple = !matches!(field, Field::Array(_) | Field::Table(_));
        if name.starts_with(b"x-") && name.is_ascii() {
            fields::with_value(field, &mut |value| annotate(Value::Symbol(name), value));
        } else if is_simple && str::from_utf8(name).is_ok() {
            fields::with_value(field, &mut |value| properties.insert(Value::String(name), value));
        }
    }
    properties
}

/// Writes the properties section of a message from another protocol.
fn put_properties(out: &mut BytesMut, view: &PropertyView<'_>, record: &Record) {
    let reply_to = view.reply_to.filter(|name| !name.is_empty());
    let reply_to = reply_to.map(|name| format!("{QUEUE_PREFIX}{}", fields::escaped(name)));

    let mut section = Properties::default();
    if let Some(neutral) = &record.properties {
        section.set(Property::MessageId, neutral.message_id.as_deref().map(fields::id_value));
        section.set(Property::CorrelationId, neutral.correlation.as_deref().map(fields::id_value));
    }
    section.set(Property::UserId, view.user_id.map(Value::Binary));
    section.set(Property::ReplyTo, reply_to.as_ref().map(|to| Value::String(to.as_bytes())));
    for (field, symbol) in [
        (Property::ContentType, view.content_type),
        (Property::ContentEncoding, view.content_encoding),
    ] {
        section.set(field, symbol.filter(|symbol| symbol.is_ascii()).map(Value::Symbol));
    }
    // The timestamp of 0-9-1 has only seconds, and that of the record has milliseconds.
    let created = view.timestamp.map(|_| Value::Timestamp(record.timestamp_ms));
    section.set(Property::CreationTime, created);
    let group = view.app_id.filter(|id| str::from_utf8(id).is_ok());
    section.set(Property::GroupId, group.map(Value::String));

    Section::Properties.put_fields(out, &section.0);
}

/// Returns the annotations with the origin and the dead-letter history, under RabbitMQ's names.
fn server_annotations(message: &Message, stream_offset: Option<u64>) -> Writer {
    let mut map = Writer::with_capacity(128);
    let (exchange, key) = match stream_offset {
        Some(offset) => {
            map.insert(Value::Symbol(STREAM_OFFSET), Value::I64(offset.cast_signed()));
            rules::stream_origin(message)
        }
        None => rules::origin(&message.address),
    };

    let mut add = |name: &str, text: &[u8]| {
        map.insert(Value::Symbol(name.as_bytes()), Value::text_or_binary(text));
    };
    add(EXCHANGE_HEADER, exchange);
    add(ROUTING_KEY_HEADER, &key);

    // The history starts with the latest entry.
    let deaths = rules::deaths(message);
    let (Some(latest), Some(last_listed)) = (deaths.first(), deaths.last()) else { return map };
    // A flag marks the entry of the message's first death.
    let earliest = deaths.iter().find(|death| death.first).unwrap_or(last_listed);
    for (which, death) in [("first", earliest), ("last", latest)] {
        let (exchange, _) = rules::origin(&death.address);
        add(&format!("x-{which}-death-exchange"), exchange);
        add(&format!("x-{which}-death-queue"), &death.queue);
        add(&format!("x-{which}-death-reason"), rules::death_reason(death.reason));
    }

    let entries = Writer::maps(deaths.iter().map(death_entry));
    map.insert(Value::Symbol(DEATHS), Value::Array(entries.items()));
    map
}

fn death_entry(death: &Death) -> Writer {
    let (exchange, key) = rules::origin(&death.address);
    let keys = Writer::strings([&*String::from_utf8_lossy(&key)]);
    let fields = [
        ("queue", Value::text_or_binary(&death.queue)),
        ("reason", Value::Symbol(rules::death_reason(death.reason))),
        ("count", Value::U64(death.count)),
        ("first-time", Value::Timestamp(death.time_ms)),
        ("exchange", Value::text_or_binary(exchange)),
        ("routing-keys", Value::Array(keys.items())),
    ];
    let mut entry = Writer::default();
    for (name, value) in fields {
        entry.insert(Value::Symbol(name.as_bytes()), value);
    }

    // The history has only the time of the first occurrence.
    if death.count == 1 {
        entry.insert(Value::Symbol(b"last-time"), Value::Timestamp(death.time_ms));
    }
    if let Some(Ok(ttl_ms)) = death.ttl_ms.map(u32::try_from) {
        entry.insert(Value::Symbol(b"ttl"), Value::U32(ttl_ms));
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A durable header and the annotation `x-a` with a decimal.
    const ANNOTATED: &[u8] = b"\0\x53\x70\xc0\x02\x01\x41\0\x53\x72\xc1\x0b\x02\xa3\x03x-a\x74abcd";
    /// The message id 7 and the application property `n`, which is 1 in a wide encoding.
    const PROPERTIES: &[u8] =
        b"\0\x53\x73\xc0\x03\x01\x53\x07\0\x53\x74\xc1\x09\x02\xa1\x01n\x71\0\0\0\x01";
    const FOOTER: &[u8] = b"\0\x53\x78\xc1\x01\0";

    fn publish(encoded: &[u8]) -> Option<Publish> {
        let encoded = Bytes::copy_from_slice(encoded);
        let from = Publisher { user: Some(b"me"), is_delayed: false, unix_ms: 1_000 };
        to_publish(&encoded, &Sections::parse(&encoded).ok()?, Address::Queue("q".into()), from)
            .ok()
    }

    fn deliver(record: Record) -> Vec<u8> {
        let message = Message::new(Address::Queue("q".into()), record, None);
        let mut head = BytesMut::new();
        let [payload, footer] = encode(&message, Attempt::default(), 0, &mut head);
        [head.freeze(), payload, footer].concat()
    }

    #[test]
    fn bare_message_returns_byte_for_byte_with_every_form_of_body() {
        let bodies: [(&[u8], Option<&str>); 8] = [
            (b"\0\x53\x75\xb0\0\0\0\x02hi", Some("hi")),
            (b"\0\xa3\x10amqp:data:binary\xa0\x02hi", Some("hi")),
            (b"\0\x53\x77\xa1\x02hi", Some("hi")),
            (b"\0\x53\x77\xa0\x02hi", Some("hi")),
            (b"\0\x53\x77\x40", Some("")),
            (b"", Some("")),
            (b"\0\x53\x75\xa0\x01h\0\x53\x75\xa0\x01i", None),
            (b"\0\x53\x76\xc0\x02\x01\x41", None),
        ];
        for (body, plain) in bodies {
            let bare = [PROPERTIES, body, FOOTER].concat();
            let record = publish(&[ANNOTATED, &bare].concat()).unwrap().record;
            assert_eq!(record.payload(), plain.map_or(body, str::as_bytes));
            let delivered = deliver(record);
            assert!(delivered.ends_with(&bare), "{body:x?}");
            let sections = Sections::parse(&delivered).unwrap();
            assert!(sections.durable);
            assert_eq!(sections.annotation("x-a"), Some(Value::Other(0x74, b"abcd")));
        }
    }

    #[test]
    fn delivery_is_valid_when_a_service_has_replaced_the_payload() {
        let record = publish(&[PROPERTIES, b"\0\x53\x77\xa1\x02hi"].concat()).unwrap().record;
        let delivered = deliver(Record { value: Some("longer".into()), ..record });
        let sections = Sections::parse(&delivered).unwrap();
        assert_eq!(sections.payload, b"longer");
        assert_eq!(sections.application_properties.get("n"), Some(Value::I32(1)));
    }

    #[test]
    fn user_id_of_another_user_is_refused_at_any_length() {
        for (user, is_accepted) in [(&b"me"[..], true), (b"you", false), (&[b'a'; 300], false)] {
            let mut encoded = BytesMut::new();
            Section::Properties.put_fields(&mut encoded, &[Value::Null, Value::Binary(user)]);
            assert_eq!(publish(&encoded).is_some(), is_accepted);
        }
    }

    #[test]
    fn every_accepted_change_of_one_byte_gives_a_valid_delivery() {
        let valid = [ANNOTATED, PROPERTIES, b"\0\x53\x77\xa1\x02hi", FOOTER].concat();
        for (at, byte) in (0..valid.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut changed = valid.clone();
            changed[at] = byte;
            if let Some(publish) = publish(&changed) {
                assert!(Sections::parse(&deliver(publish.record)).is_ok(), "{changed:x?}");
            }
        }
    }
}
