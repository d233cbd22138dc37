//! Converts binding keys and arguments to filters and header conditions.
//!
//! As in RabbitMQ, header values are compared after normalization: integers of different widths are
//! equal, but `1` and `"1"` are not. The normalized form is a type letter followed by the value.

use amqp_codec::table::ArrayWriter;
use amqp_codec::{ReplyCode, TableRef, TableWriter, Value};
use broker_api::{BindTarget, Binding, HeaderMatch, HeaderMatchMode};
use bytes::{BufMut, Bytes, BytesMut};

use crate::error::AmqpError;
use crate::exchange::{self, ExchangeInfo, ExchangeType};

/// Builds the binding for a binding key and arguments on this exchange.
///
/// # Errors
///
/// Returns 406 for an invalid binding key or `x-match` value.
pub fn binding(
    exchange: &ExchangeInfo,
    target: BindTarget,
    key: &[u8],
    arguments: TableRef<'_>,
) -> Result<Binding, AmqpError> {
    let (source, filter) = exchange::filter(exchange, key)?;
    let headers = match exchange.kind {
        ExchangeType::Headers => Some(condition(arguments)?),
        ExchangeType::Direct
        | ExchangeType::Fanout
        | ExchangeType::Topic
        | ExchangeType::ConsistentHash
        | ExchangeType::Random
        | ExchangeType::LocalRandom => None,
    };

    let weight = if exchange.kind == ExchangeType::ConsistentHash { weight(key)? } else { 1 };
    let identity = identity(key, arguments);
    Ok(Binding { source, target, filter, headers, identity, durable: true, weight })
}

/// Parses the binding key of a consistent-hash exchange.
fn weight(key: &[u8]) -> Result<u32, AmqpError> {
    let text = String::from_utf8_lossy(key);
    text.parse().ok().filter(|weight| *weight > 0).ok_or_else(|| {
        let text = format!("The binding key must be an integer greater than 0: '{text}'");
        AmqpError::new(ReplyCode::PreconditionFailed, text)
    })
}

/// Returns the bytes that identify a binding: the length of its key, the key, and a table of its
/// arguments, sorted by name.
fn identity(key: &[u8], arguments: TableRef<'_>) -> Bytes {
    let mut entries: Vec<(&[u8], Value<'_>)> = arguments.iter().collect();
    entries.sort_by_key(|(name, _)| *name);
    let mut table = TableWriter::new();
    for (name, value) in entries {
        with_widest(value, &mut |value| table.push(name, value));
    }
    let length = [u8::try_from(key.len()).unwrap_or(u8::MAX)];
    [&length[..], key, table.view().as_bytes()].concat().into()
}

/// Passes on a value whose numbers have their widest type, so that equal values have equal bytes.
fn with_widest(value: Value<'_>, take: &mut dyn FnMut(Value<'_>)) {
    if let Value::Array(items) = value {
        let mut array = ArrayWriter::new();
        items.iter().for_each(|item| with_widest(item, &mut |item| array.push(item)));
        take(Value::Array(array.view()));
    } else if let Value::F32(number) = value {
        take(Value::F64(number.into()));
    } else {
        take(value.as_integer().map_or(value, Value::I64));
    }
}

/// Converts the arguments of a binding to a headers exchange. Names that start with `x-` count only
/// in the `-with-x` modes.
fn condition(arguments: TableRef<'_>) -> Result<HeaderMatch, AmqpError> {
    let invalid = |shown: String| {
        let text = format!(
            "Invalid x-match field value {shown}; expected all, any, all-with-x, or any-with-x"
        );
        AmqpError::new(ReplyCode::PreconditionFailed, text)
    };
    let (mode, with_x) = match arguments.get("x-match") {
        None | Some(Value::LongStr(b"all")) => (HeaderMatchMode::All, false),
        Some(Value::LongStr(b"any")) => (HeaderMatchMode::Any, false),
        Some(Value::LongStr(b"all-with-x")) => (HeaderMatchMode::All, true),
        Some(Value::LongStr(b"any-with-x")) => (HeaderMatchMode::Any, true),
        Some(Value::LongStr(other)) => {
            return Err(invalid(format!("\"{}\"", String::from_utf8_lossy(other))));
        }
        Some(value) => return Err(invalid(format!("of type {}", value.type_name()))),
    };

    let headers = arguments
        .iter()
        .filter(|(name, _)| *name != b"x-match" && (with_x || !name.starts_with(b"x-")))
        .map(|(name, value)| {
            // A void value requires only that the header is present.
            let expected = if matches!(value, Value::Void) { None } else { Some(normalize(value)) };
            (Bytes::copy_from_slice(name), expected)
        })
        .collect();
    Ok(HeaderMatch { mode, headers })
}

/// Normalizes the headers of a message for matching against header bindings.
pub(crate) fn routing_headers(headers: TableRef<'_>) -> Vec<(Bytes, Bytes)> {
    headers.iter().map(|(name, value)| (Bytes::copy_from_slice(name), normalize(value))).collect()
}

/// Returns a type letter and the value, with all integers and all floats in one width.
fn normalize(value: Value<'_>) -> Bytes {
    let mut out = BytesMut::with_capacity(16);
    match value {
        Value::LongStr(bytes) => put_typed(&mut out, b'S', bytes),
        Value::Blob(bytes) => put_typed(&mut out, b'x', bytes),
        Value::Bool(flag) => put_typed(&mut out, b't', &[u8::from(flag)]),
        Value::F32(number) => put_typed(&mut out, b'd', &f64::from(number).to_be_bytes()),
        Value::F64(number) => put_typed(&mut out, b'd', &number.to_be_bytes()),
        Value::Timestamp(seconds) => put_typed(&mut out, b'T', &seconds.to_be_bytes()),
        Value::Decimal { scale, value } => {
            put_typed(&mut out, b'D', &[scale]);
            out.put_u32(value);
        }
        Value::Table(table) => put_typed(&mut out, b'F', table.as_bytes()),
        Value::Array(array) => {
            out.put_u8(b'A');
            for item in array {
                let item = normalize(item);
                out.put_u32(u32::try_from(item.len()).unwrap_or(u32::MAX));
                out.put_slice(&item);
            }
        }
        Value::Void => out.put_u8(b'V'),
        Value::I8(_)
        | Value::U8(_)
        | Value::I16(_)
        | Value::U16(_)
        | Value::I32(_)
        | Value::U32(_)
        | Value::I64(_) => {
            let number = value.as_integer().unwrap_or_default();
            put_typed(&mut out, b'i', &number.to_be_bytes());
        }
    }
    out.freeze()
}

fn put_typed(out: &mut BytesMut, letter: u8, bytes: &[u8]) {
    out.put_u8(letter);
    out.put_slice(bytes);
}

#[cfg(test)]
mod tests {
    use amqp_codec::TableWriter;

    use super::*;

    #[test]
    fn normalized_integers_equal_across_widths_but_not_strings() {
        assert_eq!(normalize(Value::I8(1)), normalize(Value::I64(1)));
        assert_ne!(normalize(Value::I8(1)), normalize(Value::LongStr(b"1")));
        assert_eq!(normalize(Value::F32(0.5)), normalize(Value::F64(0.5)));
    }

    #[test]
    fn header_match_skips_x_headers_unless_with_x() {
        let condition_for = |mode: &str| {
            let table = TableWriter::new()
                .with("x-match", Value::LongStr(mode.as_bytes()))
                .with("x-own", Value::I8(1))
                .with("there", Value::Void);
            condition(table.view()).expect("a valid match mode")
        };
        let any = condition_for("any");
        assert_eq!(any.mode, HeaderMatchMode::Any);
        assert_eq!(any.headers, [(Bytes::from("there"), None)]);
        assert_eq!(condition_for("all-with-x").headers.len(), 2);
        let table = TableWriter::new().with("x-match", Value::LongStr(b"some"));
        let error = condition(table.view()).expect_err("an invalid match mode");
        assert_eq!(error.code, ReplyCode::PreconditionFailed);
    }

    #[test]
    fn binding_identity_ignores_argument_order() {
        let one = TableWriter::new().with("a", Value::I8(1)).with("b", Value::I8(2));
        let two = TableWriter::new().with("b", Value::I32(2)).with("a", Value::I8(1));
        assert_eq!(identity(b"k", one.view()), identity(b"k", two.view()));
        assert_ne!(identity(b"k", one.view()), identity(b"l", one.view()));
    }
}
