//! The MQTT field map: converts packets to records and back, following the table in
//! [`model::fields`].
//!
//! Message properties become protocol-neutral fields. If that conversion loses information (a user
//! property named like a field, or a payload format indicator of 0), the original encoding is
//! stored as well, so that MQTT subscribers receive exactly the properties that were sent. The
//! response topic, correlation data and expiry always come from the neutral fields.

use std::sync::LazyLock;

use broker_api::Message;
use bytes::{Bytes, BytesMut};
use model::fields::{self, Field, SourceProtocol};
use model::record::{
    Address, DeliveryGuarantee, Exchange, Header, Properties, RawProperties, Record,
};
use model::render;
use model::subject::SubjectError;
use mqtt_codec::{Binary, Limits, MessageProperties, MqttString, Qos};

/// The private exchange for topics that start with `$`.
pub(crate) static PRIVATE: LazyLock<Exchange> = LazyLock::new(|| Exchange::named("mqtt"));

/// Converts a topic name to an address.
#[inline(always)]
pub(crate) fn address(topic: Bytes) -> Result<Address, SubjectError> {
    let subject = render::mqtt::parse_owned(topic)?;
    let exchange = if subject.is_private() { PRIVATE.clone() } else { Exchange::SHARED };
    Ok(Address::Subject(exchange, subject))
}

/// Returns the topic name of an address, or `None` if MQTT cannot express it.
fn topic_of(address: &Address) -> Option<&Bytes> {
    match address {
        Address::Subject(exchange, subject) if exchange.is_shared() || *exchange == *PRIVATE => {
            (!subject.is_none()).then(|| subject.bytes())
        }
        Address::Subject(..) | Address::Queue(_) => None,
    }
}

/// Converts a QoS to a delivery guarantee.
pub(crate) const fn guarantee(qos: Qos) -> DeliveryGuarantee {
    match qos {
        Qos::AtMostOnce => DeliveryGuarantee::AtMostOnce,
        Qos::AtLeastOnce => DeliveryGuarantee::AtLeastOnce,
        Qos::ExactlyOnce => DeliveryGuarantee::ExactlyOnce,
    }
}

/// Converts a delivery guarantee to a QoS.
pub(crate) const fn qos(guarantee: DeliveryGuarantee) -> Qos {
    match guarantee {
        DeliveryGuarantee::AtMostOnce => Qos::AtMostOnce,
        DeliveryGuarantee::AtLeastOnce => Qos::AtLeastOnce,
        DeliveryGuarantee::ExactlyOnce => Qos::ExactlyOnce,
    }
}

fn name_of(field: Field) -> &'static str {
    fields::row(field).mqtt.name
}

/// Builds the record of a message published at `unix_ms`.
#[inline(always)]
pub(crate) fn record(
    payload: Bytes,
    qos: Qos,
    retain: bool,
    properties: Option<&MessageProperties>,
    unix_ms: i64,
) -> Record {
    let mut record =
        Record { value: Some(payload), guarantee: guarantee(qos), retain, ..Record::default() };
    if let Some(properties) = properties {
        read(properties, unix_ms, &mut record);
    }
    record
}

/// Sets the neutral fields and the headers of a record from message properties. If they lose
/// information, the original encoding is stored too.
fn read(from: &MessageProperties, unix_ms: i64, record: &mut Record) {
    let mut neutral = Properties {
        content_type: from.content_type.clone().map(MqttString::into_bytes),
        correlation: from.correlation_data.clone().map(Binary::into_bytes),
        expires_at_ms: from
            .message_expiry_secs
            .map(|secs| unix_ms.saturating_add(i64::from(secs) * 1000)),
        text: from.payload_is_utf8 == Some(true),
        ..Properties::default()
    };

    // The conversion is lossy if the neutral fields cannot reproduce the original properties.
    let mut lossy = from.payload_is_utf8 == Some(false);
    if let Some(topic) = from.response_topic.clone() {
        neutral.reply_to = address(topic.into_bytes()).ok();
        lossy |= neutral.reply_to.is_none();
    }

    record.headers.reserve_exact(from.user_properties.len());
    for (name, value) in &from.user_properties {
        let is_field = take_field(name, value, &mut neutral, record);
        if is_field {
            lossy = true;
        } else {
            let name = name.clone().into_bytes();
            let value = value.clone().into_bytes();
            record.headers.push(Header { name, value: Some(value) });
        }
    }

    if lossy {
        let mut block = BytesMut::new();
        // Each delivery computes the remaining expiry from the neutral field.
        MessageProperties { message_expiry_secs: None, ..from.clone() }.encode(&mut block);
        neutral.raw = Some(RawProperties { protocol: SourceProtocol::Mqtt, block: block.freeze() });
    }
    if neutral != Properties::default() {
        record.properties = Some(Box::new(neutral));
    }
}

/// Stores a user property in its neutral field, if it has one, and returns `true`. Only the first
/// property of each name is used.
fn take_field(
    name: &MqttString,
    value: &MqttString,
    neutral: &mut Properties,
    record: &mut Record,
) -> bool {
    let bytes = || value.clone().into_bytes();
    if *name == name_of(Field::Key) && record.key.is_none() {
        record.key = Some(bytes());
    } else if *name == name_of(Field::MessageId) && neutral.message_id.is_none() {
        neutral.message_id = Some(bytes());
    } else if *name == name_of(Field::Priority) && neutral.priority.is_none() {
        neutral.priority = value.as_str().parse().ok();
        return neutral.priority.is_some();
    } else {
        return false;
    }
    true
}

/// Returns the properties for delivering a message at `unix_ms`, or `None` if there are none.
pub(crate) fn properties(message: &Message, unix_ms: i64) -> Option<Box<MessageProperties>> {
    let record = &message.record;
    if record.has_only_payload() {
        return None;
    }

    let mut delivered = Box::<MessageProperties>::default();
    let neutral = record.properties.as_deref();
    if let Some(neutral) = neutral {
        delivered.content_type = neutral.content_type.clone().and_then(text);
        delivered.response_topic = reply_topic(message, neutral);
        delivered.correlation_data =
            neutral.correlation.clone().and_then(|bytes| Binary::new(bytes).ok());
        delivered.message_expiry_secs = neutral.expires_at_ms.map(|at| seconds_left(at, unix_ms));
        delivered.payload_is_utf8 = neutral.text.then_some(true);
    }

    // The original encoding is stored only if the neutral fields have lost information.
    let raw = neutral.and_then(|neutral| neutral.raw.as_ref()).and_then(decode_raw);
    if let Some(raw) = raw {
        delivered.payload_is_utf8 = raw.payload_is_utf8;
        delivered.user_properties = raw.user_properties;
        // A response topic that is not a valid address exists only in the original encoding.
        if neutral.is_some_and(|neutral| neutral.reply_to.is_none()) {
            delivered.response_topic = raw.response_topic;
        }
    } else {
        push_user_properties(&mut delivered, record);
    }

    (!delivered.is_empty()).then_some(delivered)
}

/// Appends the headers of a record, and the neutral fields that have no MQTT property.
#[inline]
fn push_user_properties(to: &mut MessageProperties, record: &Record) {
    for header in &record.headers {
        push_user_property(to, &header.name, header.value.as_ref());
    }

    let name = |field| Bytes::from_static(name_of(field).as_bytes());
    push_user_property(to, &name(Field::Key), record.key.as_ref());
    if let Some(neutral) = &record.properties {
        push_user_property(to, &name(Field::MessageId), neutral.message_id.as_ref());
        let priority = neutral.priority.map(|priority| Bytes::from(priority.to_string()));
        push_user_property(to, &name(Field::Priority), priority.as_ref());
    }
}

fn text(bytes: Bytes) -> Option<MqttString> {
    MqttString::new(bytes).ok()
}

/// Appends a user property if both name and value are valid strings. MQTT cannot express a null
/// value.
fn push_user_property(to: &mut MessageProperties, name: &Bytes, value: Option<&Bytes>) {
    let Some(value) = value else { return };
    if let (Some(name), Some(value)) = (text(name.clone()), text(value.clone())) {
        to.user_properties.push((name, value));
    }
}

fn decode_raw(raw: &RawProperties) -> Option<MessageProperties> {
    if raw.protocol != SourceProtocol::Mqtt {
        return None;
    }
    let limits = Limits { user_properties_max: u16::MAX, ..Limits::default() };
    MessageProperties::decode(raw.block.clone(), &limits).ok()
}

/// Returns the response topic: the reply address if MQTT can express it, and its reply alias
/// otherwise.
fn reply_topic(message: &Message, neutral: &Properties) -> Option<MqttString> {
    let topic = match topic_of(neutral.reply_to.as_ref()?) {
        Some(topic) => topic.clone(),
        None => message.reply_alias.get()?.bytes().clone(),
    };
    text(topic)
}

/// Returns the seconds until `at`, rounded up. The caller drops expired messages [MQTT-3.3.2-6].
fn seconds_left(at: i64, unix_ms: i64) -> u32 {
    let remaining_ms = at.saturating_sub(unix_ms).max(0).cast_unsigned();
    u32::try_from(remaining_ms.div_ceil(1000)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(value: &'static str) -> MqttString {
        MqttString::from_static(value)
    }

    fn round_trip(record: Record, unix_ms: i64) -> Option<Box<MessageProperties>> {
        let to = address(Bytes::from_static(b"t")).unwrap();
        properties(&Message::new(to, record, None), unix_ms)
    }

    // covers: [MQTT-3.3.2-4] [MQTT-3.3.2-6] [MQTT-3.3.2-15] [MQTT-3.3.2-16] [MQTT-3.3.2-17]
    // covers: [MQTT-3.3.2-18] [MQTT-3.3.2-20]
    #[test]
    fn properties_round_trip_with_reduced_expiry() {
        let mut sent = MessageProperties {
            payload_is_utf8: Some(true),
            message_expiry_secs: Some(60),
            content_type: Some(text("text/plain")),
            response_topic: Some(text("re/ply")),
            correlation_data: Some(Binary::new(&[0u8, 1][..]).unwrap()),
            user_properties: vec![
                (text("b"), text("1")),
                (text("a"), text("")),
                (text("b"), text("2")),
            ],
        };
        for extra in [None, Some("kafka-key"), Some("message-id"), Some("priority")] {
            if let Some(name) = extra {
                sent.user_properties.insert(1, (text(name), text("7")));
            }
            let record = record(Bytes::new(), Qos::AtMostOnce, false, Some(&sent), 5_000);
            let got = round_trip(record, 15_001).unwrap();
            let left = MessageProperties { message_expiry_secs: Some(50), ..sent.clone() };
            assert_eq!(*got, left);
        }
    }

    #[test]
    fn known_user_properties_become_neutral_fields() {
        let sent = MessageProperties {
            payload_is_utf8: Some(false),
            user_properties: vec![
                (text("kafka-key"), text("k")),
                (text("message-id"), text("m")),
                (text("priority"), text("9")),
                (text("priority"), text("high")),
            ],
            ..MessageProperties::default()
        };
        let record = record(Bytes::new(), Qos::AtMostOnce, false, Some(&sent), 0);
        assert_eq!(record.key.as_deref(), Some(&b"k"[..]));
        let neutral = record.properties.as_ref().unwrap();
        assert_eq!(neutral.message_id.as_deref(), Some(&b"m"[..]));
        assert_eq!(neutral.priority, Some(9));
        assert_eq!(record.headers.len(), 1, "an invalid priority stays a header");
        assert_eq!(*round_trip(record, 0).unwrap(), sent);
    }

    #[test]
    fn fields_of_other_protocols_map_to_mqtt_properties() {
        let header = |name: &'static [u8], value: Option<&'static [u8]>| Header {
            name: Bytes::from_static(name),
            value: value.map(Bytes::from_static),
        };
        let record = Record {
            key: Some(Bytes::from_static(b"k")),
            headers: vec![
                header(b"h", Some(b"v")),
                header(b"null", None),
                header(b"bytes", Some(b"\xFF")),
            ],
            properties: Some(Box::new(Properties {
                reply_to: Some(Address::Queue(Bytes::from_static(b"q"))),
                correlation: Some(Bytes::from_static(b"\xFF")),
                message_id: Some(Bytes::from_static(b"m")),
                priority: Some(3),
                ..Properties::default()
            })),
            ..Record::default()
        };
        let message =
            Message::new(address(Bytes::from_static(b"t")).unwrap(), record.clone(), None);
        let alias = render::mqtt::parse(&Bytes::from_static(b"_INBOX/x")).unwrap();
        message.reply_alias.set(alias).unwrap();
        let got = properties(&message, 0).unwrap();
        assert_eq!(got.response_topic, Some(text("_INBOX/x")));
        assert_eq!(got.correlation_data.as_ref().map(Binary::as_bytes), Some(&b"\xFF"[..]));
        let pairs = [("h", "v"), ("kafka-key", "k"), ("message-id", "m"), ("priority", "3")];
        assert_eq!(got.user_properties, pairs.map(|(name, value)| (text(name), text(value))));
        assert_eq!(
            round_trip(record, 0).unwrap().response_topic,
            None,
            "a queue without a reply alias has no response topic"
        );
    }

    #[test]
    fn dollar_topic_uses_the_private_exchange() {
        let private = address(Bytes::from_static(b"$x/y")).unwrap();
        let Address::Subject(exchange, _) = &private else { panic!("a subject") };
        assert_eq!(exchange.name(), Some("mqtt"));
        assert_eq!(topic_of(&private).map(|topic| &topic[..]), Some(&b"$x/y"[..]));
        let other = Exchange::named("exchange/x");
        let subject = render::mqtt::parse(&Bytes::from_static(b"a")).unwrap();
        assert_eq!(topic_of(&Address::Subject(other, subject)), None);
    }
}
