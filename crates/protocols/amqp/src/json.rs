//! Converts field tables and bindings to and from JSON, as RabbitMQ's management API shows them.

use std::collections::BTreeMap;

use amqp_codec::table::ArrayWriter;
use amqp_codec::{Table, TableRef, TableWriter, Value};
use broker_api::Binding;
use bytes::Bytes;
use model::json_memory::RESERVED_KEY;
use serde_json::Value as Json;

/// A JSON object.
pub type Object = BTreeMap<String, Json>;

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// [`RESERVED_KEY`] gets a leading underscore, because the server and `robust-ctl` parse the JSON again.
fn key(name: &[u8]) -> String {
    if name == RESERVED_KEY.as_bytes() { format!("_{RESERVED_KEY}") } else { text(name) }
}

/// Converts encoded arguments. Invalid ones give an empty object.
pub fn arguments(encoded: &Bytes) -> Object {
    from_table(Table::checked(encoded.clone()).unwrap_or_default().view())
}

/// Converts a table. Bytes that are not UTF-8 are replaced.
pub fn from_table(table: TableRef<'_>) -> Object {
    table.iter().map(|(name, value)| (key(name), from_value(value))).collect()
}

fn from_value(value: Value<'_>) -> Json {
    match value {
        Value::Bool(flag) => flag.into(),
        Value::F32(number) => number.into(),
        Value::F64(number) => number.into(),
        Value::Decimal { scale, value } => (f64::from(value) / 10_f64.powi(scale.into())).into(),
        Value::LongStr(bytes) | Value::Blob(bytes) => text(bytes).into(),
        Value::Array(items) => items.iter().map(from_value).collect(),
        Value::Timestamp(seconds) => seconds.into(),
        Value::Table(table) => from_table(table).into_iter().collect(),
        Value::Void => Json::Null,
        Value::I8(_)
        | Value::U8(_)
        | Value::I16(_)
        | Value::U16(_)
        | Value::I32(_)
        | Value::U32(_)
        | Value::I64(_) => value.as_integer().into(),
    }
}

/// Converts the entries of a JSON object. Returns `None` if a name is longer than 255 bytes.
pub fn to_table<'a>(entries: impl IntoIterator<Item = (&'a String, &'a Json)>) -> Option<Table> {
    let mut table = TableWriter::new();
    for (name, json) in entries {
        u8::try_from(name.len()).ok()?;
        with_value(json, &mut |value| table.push(name.as_bytes(), value))?;
    }
    Some(table.finish())
}

/// Passes the field value of a JSON value to `take`, because it can borrow a temporary buffer.
/// Returns `None` if there is no such value.
fn with_value(json: &Json, take: &mut dyn FnMut(Value<'_>)) -> Option<()> {
    match json {
        Json::Null => take(Value::Void),
        Json::Bool(flag) => take(Value::Bool(*flag)),
        Json::Number(number) => match number.as_i64() {
            Some(number) => take(Value::I64(number)),
            None => take(Value::F64(number.as_f64()?)),
        },
        Json::String(text) => take(Value::LongStr(text.as_bytes())),
        Json::Array(items) => {
            let mut array = ArrayWriter::new();
            items.iter().try_for_each(|item| with_value(item, &mut |value| array.push(value)))?;
            take(Value::Array(array.view()));
        }
        Json::Object(entries) => take(Value::Table(to_table(entries)?.view())),
    }
    Some(())
}

/// Returns the key and the arguments of a binding.
pub fn binding(binding: &Binding) -> (String, Object) {
    let identity = binding.identity.split_first();
    let parts = identity.and_then(|(length, rest)| rest.split_at_checked(usize::from(*length)));
    let (routing_key, rest) = parts.unwrap_or_default();
    (text(routing_key), arguments(&binding.identity.slice_ref(rest)))
}
