//! Converts values between the type systems of AMQP 1.0 and 0-9-1. A value that the other version
//! cannot express is left out.

use std::borrow::Cow;

use amqp_codec::table::ArrayWriter;
use amqp_codec::{ShortStr, Table, TableRef, TableWriter, Value as Field};
use amqp10_codec::value::{Items, Value, Writer};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, percent_encode};

pub(crate) const UUID_PREFIX: &str = "urn:uuid:";

/// Escapes a name for an address: only the unreserved characters of RFC 3986 remain.
pub(crate) fn escaped(name: &[u8]) -> PercentEncode<'_> {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    percent_encode(name, RESERVED)
}

pub(crate) fn uuid_text(uuid: [u8; 16]) -> String {
    let mut text = format!("{UUID_PREFIX}{:032x}", u128::from_be_bytes(uuid));
    for digits in [20, 16, 12, 8] {
        text.insert(UUID_PREFIX.len() + digits, '-');
    }
    text
}

/// Returns a message id or a correlation id as the other protocols have it.
pub(crate) fn id_bytes(id: Value<'_>) -> Option<Cow<'_, [u8]>> {
    if let Value::Uuid(uuid) = id {
        return Some(uuid_text(uuid).into_bytes().into());
    }
    id.as_bytes().map(Cow::from).or_else(|| Some(id.as_u64()?.to_string().into_bytes().into()))
}

/// Converts an id of another protocol. A UUID gets its type back, so that a reply matches its request.
pub(crate) fn id_value(id: &[u8]) -> Value<'_> {
    let uuid = || {
        let digits = std::str::from_utf8(id).ok()?.strip_prefix(UUID_PREFIX)?.replace('-', "");
        let uuid = u128::from_str_radix(&digits, 16).ok()?.to_be_bytes();
        (uuid_text(uuid).as_bytes() == id).then_some(uuid)
    };
    uuid().map_or_else(|| Value::text_or_binary(id), Value::Uuid)
}

/// Iterates over the entries of a map whose keys can be the names of fields.
pub(crate) fn named(map: Items<'_>) -> impl Iterator<Item = (&[u8], Value<'_>)> {
    let entries = map.pairs().filter_map(|(key, value)| Some((key.as_text()?, value)));
    entries.filter(|(name, _)| name.len() <= ShortStr::LEN_MAX)
}

/// Converts a map that has passed the check of its depth.
pub(crate) fn to_table(map: Items<'_>) -> Table {
    let mut table = TableWriter::new();
    for (name, value) in named(map) {
        with_field(value, &mut |field| table.push(name, field));
    }
    table.finish()
}

/// Passes on the 0-9-1 form of a value, if it has one.
pub(crate) fn with_field(value: Value<'_>, take: &mut dyn FnMut(Field<'_>)) {
    match value {
        Value::Null => take(Field::Void),
        Value::Bool(flag) => take(Field::Bool(flag)),
        Value::U8(number) => take(Field::U8(number)),
        Value::U16(number) => take(Field::U16(number)),
        Value::U32(number) => take(Field::U32(number)),
        Value::I8(number) => take(Field::I8(number)),
        Value::I16(number) => take(Field::I16(number)),
        Value::I32(number) => take(Field::I32(number)),
        Value::I64(number) => take(Field::I64(number)),
        Value::U64(number) if number.cast_signed() >= 0 => take(Field::I64(number.cast_signed())),
        Value::F32(number) if number.is_finite() => take(Field::F32(number)),
        Value::F64(number) if number.is_finite() => take(Field::F64(number)),
        Value::Timestamp(ms @ 0..) => take(Field::Timestamp(ms.unsigned_abs() / 1000)),
        Value::Uuid(uuid) => take(Field::LongStr(uuid_text(uuid).as_bytes())),
        Value::Binary(bytes) => take(Field::Blob(bytes)),
        Value::String(text) | Value::Symbol(text) => take(Field::LongStr(text)),
        Value::List(items) | Value::Array(items) => {
            let mut array = ArrayWriter::new();
            items.for_each(|item| with_field(item, &mut |field| array.push(field)));
            take(Field::Array(array.view()));
        }
        Value::Map(map) => take(Field::Table(to_table(map).view())),
        Value::U64(_)
        | Value::F32(_)
        | Value::F64(_)
        | Value::Timestamp(_)
        | Value::Described(..)
        | Value::Other(..) => {}
    }
}

/// Converts a table to a map with strings as keys.
pub(crate) fn to_map(table: TableRef<'_>) -> Writer {
    let mut map = Writer::default();
    for (name, field) in table {
        with_value(field, &mut |value| map.insert(Value::text_or_binary(name), value));
    }
    map
}

/// Passes on the 1.0 form of a field, if it has one.
pub(crate) fn with_value(field: Field<'_>, take: &mut dyn FnMut(Value<'_>)) {
    match field {
        Field::Void => take(Value::Null),
        Field::Bool(flag) => take(Value::Bool(flag)),
        Field::U8(number) => take(Value::U8(number)),
        Field::U16(number) => take(Value::U16(number)),
        Field::U32(number) => take(Value::U32(number)),
        Field::I8(number) => take(Value::I8(number)),
        Field::I16(number) => take(Value::I16(number)),
        Field::I32(number) => take(Value::I32(number)),
        Field::I64(number) => take(Value::I64(number)),
        Field::F32(number) => take(Value::F32(number)),
        Field::F64(number) => take(Value::F64(number)),
        Field::Timestamp(seconds) => {
            if let Ok(ms) = seconds.saturating_mul(1000).try_into() {
                take(Value::Timestamp(ms));
            }
        }
        Field::Blob(bytes) => take(Value::Binary(bytes)),
        Field::LongStr(bytes) => take(Value::text_or_binary(bytes)),
        Field::Array(items) => {
            let mut list = Writer::default();
            items.iter().for_each(|item| with_value(item, &mut |value| list.push(value)));
            take(Value::List(list.items()));
        }
        Field::Table(table) => take(Value::Map(to_map(table).items())),
        Field::Decimal { .. } => {}
    }
}
