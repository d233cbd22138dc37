//! Converts between NATS headers and record fields (the NATS column of the field map).
//!
//! A header block from a NATS publisher reaches NATS subscribers unchanged, except for
//! [`REQUEST_INFO`]. The fields for other protocols are extracted once, at publish time. A block
//! that cannot be parsed is delivered only to NATS subscribers.

use bytes::Bytes;
use model::fields::{Field, SourceProtocol, row};
use model::record::{Header, RawProperties, Record};
use nats_codec::headers::{HeaderBuilder, Headers};

/// The cache key under which all receivers of a message share its header block.
const FORM: u32 = (SourceProtocol::Nats as u32) << 24 | 1;

/// The header in which a server tells a service which account has sent a request. Services trust
/// it, so no publisher of any protocol can set it (CVE-2026-33246 of nats-server).
pub(crate) const REQUEST_INFO: &str = "Nats-Request-Info";

fn is_request_info(name: &[u8]) -> bool {
    // JavaScript and Python also trim the white space of Unicode from a name.
    let letters = name.iter().filter(|byte| byte.is_ascii_graphic()).map(u8::to_ascii_lowercase);
    name.len() >= REQUEST_INFO.len()
        && letters.eq(REQUEST_INFO.bytes().map(|byte| byte.to_ascii_lowercase()))
}

/// Removes the lines in which a client library could find [`REQUEST_INFO`]. Some libraries accept
/// malformed blocks, or end a line at a single carriage return.
pub(crate) fn without_request_info(block: &Bytes) -> Bytes {
    // Few blocks contain this letter, and the search for it is fast.
    if !block.contains(&b'q') && !block.contains(&b'Q') {
        return block.clone();
    }

    let is_forged = |line: &[u8]| {
        let fields = line.split(|byte| *byte == b'\r');
        let mut names = fields.filter_map(|field| field.split(|byte| *byte == b':').next());
        names.any(is_request_info)
    };
    let lines = block.split_inclusive(|byte| *byte == b'\n');
    if !lines.clone().any(is_forged) {
        return block.clone();
    }
    lines.filter(|line| !is_forged(line)).flatten().copied().collect()
}

/// Sets the header block that NATS subscribers get. Only a server's block may have [`REQUEST_INFO`].
pub fn set_trusted_block(record: &mut Record, block: Bytes) {
    record.properties_mut().raw = Some(RawProperties { protocol: SourceProtocol::Nats, block });
}

fn name(field: Field) -> &'static [u8] {
    row(field).nats.name.as_bytes()
}

/// Reads the header block of an HPUB into `record`, keeping at most `headers_max` application
/// headers.
pub fn read(record: &mut Record, block: &Bytes, headers_max: usize, unix_ms: i64) {
    let block = without_request_info(block);
    if let Ok(parsed) = Headers::parse_first(&block, headers_max + MAPPED_FIELDS) {
        for (key, value) in parsed.fields {
            let is_field = read_field(record, &key, &value, unix_ms);
            if !is_field && record.headers.len() < headers_max {
                record.headers.push(Header { name: key, value: Some(value) });
            }
        }
    }
    set_trusted_block(record, block);
}

/// The number of fields that [`read_field`] maps. They do not count as headers.
const MAPPED_FIELDS: usize = 6;

/// Stores a header that maps to a record field. Returns `false` if the header is not mapped, is
/// invalid or repeats a field.
fn read_field(record: &mut Record, key: &Bytes, value: &Bytes, unix_ms: i64) -> bool {
    let is = |field| key.eq_ignore_ascii_case(name(field));
    if is(Field::Key) {
        return set_if_absent(&mut record.key, value.clone());
    }
    if is(Field::ContentType) {
        return set_if_absent(&mut record.properties_mut().content_type, value.clone());
    }
    if is(Field::Correlation) {
        return set_if_absent(&mut record.properties_mut().correlation, value.clone());
    }
    if is(Field::MessageId) {
        return set_if_absent(&mut record.properties_mut().message_id, value.clone());
    }

    if is(Field::Priority) {
        let Some(priority) = text(value).and_then(|text| text.parse().ok()) else { return false };
        return set_if_absent(&mut record.properties_mut().priority, priority);
    }
    if is(Field::Expiry) {
        let Some(ttl_ms) = text(value).and_then(ttl_ms) else { return false };
        return set_if_absent(
            &mut record.properties_mut().expires_at_ms,
            unix_ms.saturating_add(ttl_ms),
        );
    }
    false
}

/// Stores a value and returns `true`, unless the slot already has one.
fn set_if_absent<T>(slot: &mut Option<T>, value: T) -> bool {
    let free = slot.is_none();
    if free {
        *slot = Some(value);
    }
    free
}

fn text(value: &[u8]) -> Option<&str> {
    std::str::from_utf8(value).ok()
}

/// Parses `Nats-TTL` (NATS ADR-43): a number of seconds or a duration such as `1h30m` or `500ms`.
/// Any other value, including `never`, sets no expiry.
fn ttl_ms(text: &str) -> Option<i64> {
    if let Ok(seconds) = text.parse::<u32>() {
        return (seconds > 0).then(|| i64::from(seconds) * 1000);
    }

    let mut rest = text;
    let mut total: i64 = 0;
    while !rest.is_empty() {
        let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
        let number_end = rest.find(|c| !is_numeric(c)).filter(|end| *end > 0)?;
        let (number, tail) = rest.split_at_checked(number_end)?;
        let unit_end = tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at_checked(unit_end)?;

        let unit_ms = match unit {
            "h" => 3_600_000,
            "m" => 60_000,
            "s" => 1000,
            "ms" => 1,
            _ => return None,
        };
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        // The format pads or cuts the fraction to three digits.
        let thousandths: i64 = format!("{fraction:0<3.3}").parse().ok()?;
        let ms = i64::from(whole.parse::<u32>().ok()?) * unit_ms + thousandths * unit_ms / 1000;

        total = total.checked_add(ms)?;
        rest = tail;
    }
    (total > 0).then_some(total)
}

/// Returns the header block for a NATS subscriber. It is empty if the message has no headers.
pub(crate) fn block(message: &broker_api::Message, unix_ms: i64) -> Bytes {
    let record = &message.record;
    if record.has_only_payload() {
        return Bytes::new();
    }
    if let Some(native) = native(record) {
        return native.clone();
    }
    if is_bare(record) {
        return Bytes::new();
    }
    message.frames.get(FORM, || build(record, unix_ms))
}

/// Returns the header block of a stored record, which is empty if it has no headers.
#[cfg(feature = "jetstream")]
pub fn record_block(record: &Record, unix_ms: i64) -> Bytes {
    if is_bare(record) && native(record).is_none() {
        return Bytes::new();
    }
    native(record).cloned().unwrap_or_else(|| build(record, unix_ms))
}

/// Returns the original header block of a message from a NATS publisher.
fn native(record: &Record) -> Option<&Bytes> {
    let native = record.properties.as_ref()?.raw.as_ref()?;
    (native.protocol == SourceProtocol::Nats).then_some(&native.block)
}

/// Returns `true` if the message was published over NATS with a header block.
pub(crate) fn is_from_nats(record: &Record) -> bool {
    native(record).is_some()
}

/// Returns `true` if the record needs no header block. A reply address is sent in the control line.
fn is_bare(record: &Record) -> bool {
    let bare = |properties: &model::record::Properties| {
        properties.content_type.is_none()
            && properties.correlation.is_none()
            && properties.expires_at_ms.is_none()
            && properties.message_id.is_none()
            && properties.priority.is_none()
    };
    record.headers.is_empty()
        && record.key.is_none()
        && record.properties.as_deref().is_none_or(bare)
}

/// Builds the header block of a record that has none from a NATS publisher.
fn build(record: &Record, unix_ms: i64) -> Bytes {
    let mut builder = HeaderBuilder::new();
    // Values that are not valid in a header block are omitted, as the field map specifies.
    let mut put = |key: &[u8], value: &[u8]| builder.field(key, value).is_ok();
    if let Some(key) = &record.key {
        put(name(Field::Key), key);
    }

    put_properties(record, unix_ms, &mut put);

    for header in record.headers.iter().filter(|header| !is_request_info(&header.name)) {
        if let Some(value) = header.value.as_ref().filter(|value| text(value).is_some()) {
            put(&header.name, value);
        }
    }

    if builder.is_empty() { Bytes::new() } else { builder.finish() }
}

/// Passes each property of a record that maps to a header to `put`, as a name and a value.
#[inline]
fn put_properties(record: &Record, unix_ms: i64, put: &mut impl FnMut(&[u8], &[u8]) -> bool) {
    let Some(properties) = record.properties.as_deref() else { return };
    let texts = [
        (Field::ContentType, &properties.content_type),
        (Field::Correlation, &properties.correlation),
        (Field::MessageId, &properties.message_id),
    ];
    for (field, value) in texts {
        if let Some(value) = value.as_ref().filter(|value| text(value).is_some()) {
            put(name(field), value);
        }
    }

    // Add the remaining TTL unless the record has that header itself. The messages that the
    // server generates do, with the TTL as it was configured.
    let has_ttl_header = record.headers.iter().any(|header| header.name == name(Field::Expiry));
    if !has_ttl_header && let Some(expires_at_ms) = properties.expires_at_ms {
        let remaining_ms = expires_at_ms.saturating_sub(unix_ms).max(1);
        let rounded_up_secs = remaining_ms.saturating_add(999) / 1000;
        put(name(Field::Expiry), rounded_up_secs.to_string().as_bytes());
    }
    if let Some(priority) = properties.priority {
        put(name(Field::Priority), priority.to_string().as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_header_accepts_seconds_and_durations() {
        let cases = [
            ("60", Some(60_000)),
            ("1h30m", Some(5_400_000)),
            ("500ms", Some(500)),
            ("2s5ms", Some(2005)),
            ("1m1.5s", Some(61_500)),
            ("1.0009s", Some(1000)),
            ("0", None),
            ("0s", None),
            ("never", None),
            ("", None),
            ("1", Some(1000)),
            ("-1", None),
            ("1d", None),
            ("h", None),
            ("4294967296", None),
            ("99999999999999999999h", None),
        ];
        for (text, want) in cases {
            assert_eq!(ttl_ms(text), want, "{text:?}");
        }
    }

    #[test]
    fn request_info_of_a_publisher_is_removed() {
        let kept = "NATS/1.0\r\nmalformed\r\nVary: Nats-Request-Info\r\n";
        for name in ["Nats-Request-Info", " NATS-REQUEST-INFO\u{a0}", "A: b\rnats-request-info"] {
            let mut record = Record::default();
            read(&mut record, &format!("{kept}{name}: x\r\n\r\n").into(), 0, 0);
            assert_eq!(native(&record), Some(&format!("{kept}\r\n").into()));
            let headers = vec![Header { name: name.into(), value: Some("x".into()) }];
            assert_eq!(build(&Record { headers, ..Record::default() }, 0), "");
        }
    }
}
