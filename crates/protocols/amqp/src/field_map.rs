//! Converts between AMQP properties and record fields (the AMQP column of the field map).
//!
//! The publisher's encoded properties are stored with the record, so AMQP consumers receive them
//! unchanged. The fields for other protocols are extracted once, at publish time. For messages from
//! other protocols, the properties are built at delivery time.
//!
//! | header type | value in other protocols |
//! |---|---|
//! | long string, bytes | the bytes |
//! | integer, boolean, timestamp | decimal digits, `true` or `false` |
//! | void | null |
//! | float, decimal, table, array | omitted |

use amqp_codec::{Properties, PropertyView, ReplyCode, Table, TableRef, TableWriter, Value};
use broker_api::Message;
use bytes::Bytes;
use model::fields::{Field, SourceProtocol, row};
use model::record::{Address, DeliveryGuarantee, Header, RawProperties, Record};

use crate::arguments::MILLISECONDS_MAX;
use crate::error::AmqpError;
use crate::{exchange, extra_keys};

/// The delivery mode of persistent messages.
const PERSISTENT: u8 = 2;
/// The end of the year 9999 in Unix seconds. A larger timestamp is not in seconds and is ignored.
const SECONDS_MAX: u64 = 253_402_300_799;
/// The name of RabbitMQ's direct reply-to pseudo-queue.
pub(crate) const DIRECT_REPLY_TO: &[u8] = b"amq.rabbitmq.reply-to";

fn key_header() -> &'static str {
    row(Field::Key).amqp.name
}

/// Returns `true` if the message is persistent.
pub(crate) fn is_persistent(view: &PropertyView<'_>) -> bool {
    view.delivery_mode == Some(PERSISTENT)
}

/// Validates the properties of a published message. Without a `user`, it can have any user ID.
///
/// # Errors
///
/// Returns 406 for an invalid expiration or user ID.
pub fn check(view: &PropertyView<'_>, user: Option<&[u8]>) -> Result<(), AmqpError> {
    let precondition = |text: String| Err(AmqpError::new(ReplyCode::PreconditionFailed, text));
    if let Some(expiration) = view.expiration
        && expiration_ms(expiration).is_none()
    {
        let text = String::from_utf8_lossy(expiration);
        return precondition(format!(
            "invalid expiration '{text}': not an integer from 0 to {MILLISECONDS_MAX}"
        ));
    }

    if let Some(user_id) = view.user_id
        && let Some(user) = user
        && user_id != user
    {
        return precondition(format!(
            "user_id property set to '{}' but authenticated user was '{}'",
            String::from_utf8_lossy(user_id),
            String::from_utf8_lossy(user)
        ));
    }
    Ok(())
}

/// Parses an expiration in milliseconds.
fn expiration_ms(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok().filter(|ms| (0..=MILLISECONDS_MAX).contains(ms))
}

/// Returns the properties with one header set to a value.
pub(crate) fn with_header(properties: &Properties, name: &str, value: Value<'_>) -> Properties {
    let view = properties.view();
    let mut headers = TableWriter::new();
    for (other, value) in view.headers.into_iter().flatten() {
        if other != name.as_bytes() {
            headers.push(other, value);
        }
    }
    headers.push(name.as_bytes(), value);
    PropertyView { headers: Some(headers.view()), ..view }.encode()
}

/// Returns the properties with which a message was published, if it was published through AMQP.
pub(crate) fn raw_properties(record: &Record) -> Option<Properties> {
    let raw = record.properties.as_ref()?.raw.as_ref()?;
    if raw.protocol == SourceProtocol::Amqp10 {
        return Some(Properties::from_stored(raw.block.slice_ref(split_block(&raw.block)?.0)));
    }
    raw_block(record).cloned().map(Properties::from_stored)
}

/// Splits the block of an AMQP 1.0 message, which starts with a `u32` length and the equivalent
/// 0-9-1 properties. Returns these properties and the rest.
pub fn split_block(block: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = block.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
}

/// Borrows the encoded properties of a message that was published through AMQP 0-9-1.
pub(crate) fn raw_block(record: &Record) -> Option<&Bytes> {
    let raw = record.properties.as_ref()?.raw.as_ref()?;
    (raw.protocol == SourceProtocol::Amqp).then_some(&raw.block)
}

/// Returns the names and values of the basic properties that the field map does not carry.
pub fn own_fields(record: &Record) -> Vec<(&'static str, String)> {
    let Some(properties) = raw_properties(record) else { return Vec::new() };
    let view = properties.view();
    let fields = [
        ("type", view.kind),
        ("app_id", view.app_id),
        ("user_id", view.user_id),
        ("content_encoding", view.content_encoding),
        ("expiration", view.expiration),
        ("cluster_id", view.cluster_id),
    ];
    let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
    fields.into_iter().filter_map(|(name, value)| Some((name, text(value?)))).collect()
}

/// Builds the record of a published message.
pub(crate) fn to_record(properties: &Properties, body: Bytes, unix_ms: i64) -> Record {
    record_of_view(properties, &properties.view(), body, unix_ms)
}

/// Builds the record of a published message, with the fields that other protocols read. `view` must
/// have been decoded from `properties`, whose bytes the record shares.
pub(crate) fn record_of_view(
    properties: &Properties,
    view: &PropertyView<'_>,
    body: Bytes,
    unix_ms: i64,
) -> Record {
    let block = properties.as_bytes();
    let slice_of_block = |part: &[u8]| block.slice_ref(part);
    let mut record = Record { value: Some(body), ..Record::default() };
    if is_persistent(view) {
        record.guarantee = DeliveryGuarantee::AtLeastOnce;
    }
    if let Some(seconds) = view.timestamp.filter(|seconds| *seconds <= SECONDS_MAX) {
        record.timestamp_ms = i64::try_from(seconds).unwrap_or_default() * 1000;
    }
    if let Some(headers) = view.headers {
        read_headers(headers, block, &mut record);
    }

    let neutral = record.properties_mut();
    neutral.content_type = view.content_type.map(slice_of_block);
    neutral.correlation = view.correlation_id.map(slice_of_block);
    neutral.message_id = view.message_id.map(slice_of_block);
    neutral.reply_to = view.reply_to.filter(|to| !to.is_empty()).map(exchange::default_address);
    neutral.priority = view.priority;
    neutral.expires_at_ms =
        view.expiration.and_then(expiration_ms).map(|ms| unix_ms.saturating_add(ms));
    neutral.raw = Some(RawProperties { protocol: SourceProtocol::Amqp, block: block.clone() });
    record
}

/// Converts headers as the module's table describes. The first key header with a value becomes the
/// record's key. `headers` must be a part of `block`.
fn read_headers(headers: TableRef<'_>, block: &Bytes, record: &mut Record) {
    for (name, value) in headers {
        let value = match value {
            Value::LongStr(bytes) | Value::Blob(bytes) => Some(block.slice_ref(bytes)),
            Value::Void => None,
            Value::Bool(flag) => Some(Bytes::from_static(if flag { b"true" } else { b"false" })),
            Value::Timestamp(seconds) => Some(Bytes::from(seconds.to_string())),
            Value::I8(_)
            | Value::U8(_)
            | Value::I16(_)
            | Value::U16(_)
            | Value::I32(_)
            | Value::U32(_)
            | Value::I64(_) => value.as_integer().map(|number| Bytes::from(number.to_string())),
            Value::F32(_)
            | Value::F64(_)
            | Value::Decimal { .. }
            | Value::Array(_)
            | Value::Table(_) => continue,
        };

        if name == key_header().as_bytes() && record.key.is_none() && value.is_some() {
            record.key = value;
        } else {
            record.headers.push(Header { name: block.slice_ref(name), value });
        }
    }
}

/// Returns the properties with a different reply-to address.
pub(crate) fn with_reply_to(properties: &Properties, reply_to: &[u8]) -> Properties {
    PropertyView { reply_to: Some(reply_to), ..properties.view() }.encode()
}

/// Returns the properties to deliver to an AMQP consumer.
pub(crate) fn properties(message: &Message, unix_ms: i64) -> Properties {
    let record = &message.record;
    if let Some(raw) = raw_properties(record) {
        return extra_keys::without_bcc(raw);
    }

    // The message comes from another protocol.
    let headers = headers(record);
    let mut view = PropertyView {
        headers: headers.as_ref().map(Table::view),
        delivery_mode: record.is_persistent().then_some(PERSISTENT),
        timestamp: u64::try_from(record.timestamp_ms / 1000).ok().filter(|seconds| *seconds > 0),
        ..PropertyView::default()
    };

    let reply_to = reply_to(message);
    view.reply_to = reply_to.as_deref();
    let mut remaining_ms = None;
    if let Some(neutral) = record.properties.as_deref() {
        view.content_type = neutral.content_type.as_deref();
        view.correlation_id = neutral.correlation.as_deref();
        view.message_id = neutral.message_id.as_deref();
        view.priority = neutral.priority;
        remaining_ms = neutral.expires_at_ms.map(|expiry| expiry.saturating_sub(unix_ms).max(0));
    }

    let expiration = remaining_ms.map(|ms| ms.to_string());
    view.expiration = expiration.as_deref().map(str::as_bytes);
    view.encode()
}

/// Returns the reply address as a routing key for the default exchange.
fn reply_to(message: &Message) -> Option<Bytes> {
    if let Some(alias) = message.reply_alias.get() {
        return exchange::reply_text(alias);
    }
    match message.record.properties.as_ref()?.reply_to.as_ref()? {
        Address::Queue(name) => Some(name.clone()),
        Address::Subject(id, subject) if id.is_shared() => exchange::reply_text(subject),
        Address::Subject(..) => None,
    }
}

/// Builds the header table, or returns `None` if there are no headers. The last value of a repeated
/// name wins.
fn headers(record: &Record) -> Option<Table> {
    if record.headers.is_empty() && record.key.is_none() {
        return None;
    }

    let mut table = TableWriter::new();
    if let Some(key) = &record.key {
        table.push(key_header().as_bytes(), Value::LongStr(key));
    }

    // Reading backward finds the last value of each name, and the loop restores the order.
    let mut seen = hashbrown::HashSet::<&[u8], foldhash::fast::RandomState>::default();
    let last: Vec<&Header> =
        record.headers.iter().rev().filter(|header| seen.insert(&header.name)).collect();
    for Header { name, value } in last.into_iter().rev() {
        let is_key = record.key.is_some() && name == key_header().as_bytes();
        if name.len() <= amqp_codec::ShortStr::LEN_MAX && !is_key {
            table.push(name, value.as_deref().map_or(Value::Void, Value::LongStr));
        }
    }
    Some(table.finish())
}

#[cfg(test)]
mod tests {
    use model::subject::Subject;

    use super::*;

    fn message(record: Record) -> Message {
        let subject = Subject::from_tokens(["a"]).expect("a subject");
        Message::new(Address::shared(subject), record, None)
    }

    #[test]
    fn amqp_properties_round_trip_exactly() {
        let nested = TableWriter::new().with("deep", Value::F32(1.5)).finish();
        let headers = TableWriter::new().with("t", Value::Table(nested.view())).finish();
        let view = PropertyView {
            headers: Some(headers.view()),
            delivery_mode: Some(1),
            kind: Some(b"order"),
            timestamp: Some(u64::MAX),
            ..PropertyView::default()
        };
        for block in [view.encode(), Properties::default()] {
            let record = to_record(&block, Bytes::from("x"), 0);
            assert_eq!(properties(&message(record), 5), block);
        }
    }

    #[test]
    fn amqp_properties_map_to_record_fields() {
        let headers = TableWriter::new()
            .with("x-kafka-key", Value::LongStr(b"k1"))
            .with("trace", Value::LongStr(&[0xff, 0]))
            .with("tries", Value::I8(3))
            .with("none", Value::Void)
            .with("ratio", Value::F64(0.5))
            .finish();
        let view = PropertyView {
            content_type: Some(b"text/plain"),
            headers: Some(headers.view()),
            delivery_mode: Some(2),
            priority: Some(7),
            correlation_id: Some(b"c"),
            reply_to: Some(b"answers"),
            expiration: Some(b"1500"),
            message_id: Some(b"m"),
            timestamp: Some(1_700_000_000),
            ..PropertyView::default()
        };
        let record = to_record(&view.encode(), Bytes::from("body"), 1_000);
        assert_eq!(record.key.as_deref(), Some(&b"k1"[..]));
        assert_eq!(record.guarantee, DeliveryGuarantee::AtLeastOnce);
        assert_eq!(record.timestamp_ms, 1_700_000_000_000);
        let seen: Vec<_> =
            record.headers.iter().map(|h| (&h.name[..], h.value.as_deref())).collect();
        assert_eq!(
            seen,
            [(&b"trace"[..], Some(&[0xff, 0][..])), (b"tries", Some(b"3")), (b"none", None),]
        );
        let neutral = record.properties.expect("the record has properties");
        assert_eq!(neutral.content_type.as_deref(), Some(&b"text/plain"[..]));
        assert_eq!(neutral.reply_to, Some(Address::Queue(Bytes::from("answers"))));
        assert_eq!(neutral.correlation.as_deref(), Some(&b"c"[..]));
        assert_eq!(neutral.expires_at_ms, Some(2_500));
        assert_eq!(neutral.message_id.as_deref(), Some(&b"m"[..]));
        assert_eq!(neutral.priority, Some(7));
    }

    #[test]
    fn record_fields_from_other_protocols_map_to_amqp_properties() {
        let header = |name: &str, value: Option<&str>| Header {
            name: Bytes::copy_from_slice(name.as_bytes()),
            value: value.map(|value| Bytes::copy_from_slice(value.as_bytes())),
        };
        let record = Record {
            key: Some(Bytes::from("k")),
            headers: vec![
                header("a", Some("first")),
                header("b", None),
                header("a", Some("last")),
                header(&"n".repeat(256), Some("too long a name")),
            ],
            timestamp_ms: 1_700_000_000_123,
            guarantee: DeliveryGuarantee::ExactlyOnce,
            properties: Some(Box::new(model::record::Properties {
                content_type: Some(Bytes::from("text/plain")),
                correlation: Some(Bytes::from(vec![b'c'; 256])),
                expires_at_ms: Some(9_000),
                reply_to: Some(Address::shared(
                    Subject::from_tokens(["answers", "here"]).expect("a subject"),
                )),
                ..model::record::Properties::default()
            })),
            ..Record::default()
        };
        let message = message(record);
        let block = properties(&message, 4_000);
        let view = block.view();
        let headers: Vec<_> = view.headers.expect("headers").iter().collect();
        assert_eq!(
            headers,
            [
                (&b"x-kafka-key"[..], Value::LongStr(b"k")),
                (b"b", Value::Void),
                (b"a", Value::LongStr(b"last")),
            ]
        );
        assert_eq!(view.content_type, Some(&b"text/plain"[..]));
        assert_eq!(view.correlation_id, None, "the value exceeds a short string");
        assert_eq!(view.expiration, Some(&b"5000"[..]));
        assert_eq!(view.delivery_mode, Some(2));
        assert_eq!(view.timestamp, Some(1_700_000_000));
        assert_eq!(view.reply_to, Some(&b"answers.here"[..]));
        let alias = Subject::from_canonical(Bytes::from("_INBOX/reply/1")).expect("a subject");
        message.reply_alias.get_or_init(|| alias);
        assert_eq!(properties(&message, 0).view().reply_to, Some(&b"_INBOX.reply.1"[..]));
    }

    #[test]
    fn invalid_properties_are_rejected() {
        let code =
            |view: PropertyView<'_>| check(&view, Some(b"guest")).map_err(|f| f.code.number());
        let plain = PropertyView::default();
        assert_eq!(code(PropertyView { expiration: Some(b"soon"), ..plain }), Err(406));
        assert_eq!(code(PropertyView { expiration: Some(b"-1"), ..plain }), Err(406));
        assert_eq!(code(PropertyView { expiration: Some(b"10"), ..plain }), Ok(()));
        assert_eq!(code(PropertyView { user_id: Some(b"other"), ..plain }), Err(406));
        assert_eq!(code(PropertyView { user_id: Some(b"guest"), ..plain }), Ok(()));
    }
}
