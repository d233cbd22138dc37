//! The headers `CC` and `BCC`, in which a publisher names further routing keys.
//!
//! Both are stored with the message, so that they also apply when it is delayed or dead-lettered.
//! `BCC` is removed on delivery.

use amqp_codec::{Properties, PropertyView, ReplyCode, TableRef, TableWriter, Value};
use broker_api::{EXTRA_ADDRESSES_MAX, Message};
use model::record::Address;

use crate::arguments::text_of;
use crate::error::AmqpError;
use crate::{exchange, field_map};

const CC: &str = "CC";
const BCC: &str = "BCC";

/// Returns the keys in one header. As in RabbitMQ, items that are not strings are skipped.
fn keys_in<'a>(headers: TableRef<'a>, name: &str) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let keys = if let Some(Value::Array(keys)) = headers.get(name) { Some(keys) } else { None };
    keys.into_iter().flatten().filter_map(text_of)
}

/// Returns the keys in the header `CC`.
pub(crate) fn visible(headers: TableRef<'_>) -> impl Iterator<Item = &[u8]> {
    keys_in(headers, CC)
}

/// Returns the further addresses of a message that is published to `first`.
///
/// # Errors
///
/// Returns 406 if a header is not an array, or has an invalid key or too many keys.
pub(crate) fn addresses(headers: TableRef<'_>, first: &Address) -> Result<Vec<Address>, AmqpError> {
    let invalid = |text: String| Err(AmqpError::new(ReplyCode::PreconditionFailed, text));
    let mut addresses = Vec::new();
    for name in [CC, BCC] {
        let Some(value) = headers.get(name) else { continue };
        if !matches!(value, Value::Array(_)) {
            let kind = value.type_name();
            return invalid(format!(
                "invalid message: {{unacceptable_type_in_header,\"{name}\",{kind}}}"
            ));
        }

        for key in keys_in(headers, name) {
            if addresses.len() == EXTRA_ADDRESSES_MAX || key.len() > usize::from(u8::MAX) {
                return invalid(format!(
                    "CC and BCC can have at most {EXTRA_ADDRESSES_MAX} keys of at most 255 bytes"
                ));
            }
            addresses.push(exchange::extra_address(first, key)?);
        }
    }
    Ok(addresses)
}

/// Returns `true` if a dead-letter routing key has replaced the keys of a message.
fn are_replaced(message: &Message) -> bool {
    let mut deaths = message.record.properties.iter().flat_map(|properties| &properties.deaths);
    deaths.any(|death| exchange::origin(&death.address).1 != exchange::origin(&message.address).1)
}

/// Returns the further addresses of a dead letter or a delayed message.
pub(crate) fn of_message(message: &Message) -> Vec<Address> {
    let properties = field_map::raw_properties(&message.record);
    let headers = properties.as_ref().and_then(|properties| properties.view().headers);
    let all = headers.and_then(|headers| addresses(headers, &message.address).ok());
    all.filter(|all| !all.is_empty() && !are_replaced(message)).unwrap_or_default()
}

/// Returns `false` for most encoded properties without the header `BCC`, and does not decode them.
pub(crate) fn may_have_bcc(properties: &[u8]) -> bool {
    // The entry starts with the length of its name, the name and the type letter of an array.
    properties.windows(5).any(|entry| entry == b"\x03BCCA")
}

/// Removes the header `BCC`.
pub(crate) fn without_bcc(properties: Properties) -> Properties {
    if !may_have_bcc(&properties) {
        return properties;
    }
    let view = properties.view();
    let Some(old) = view.headers else { return properties };
    let mut headers = TableWriter::new();
    for (name, value) in old.iter().filter(|(name, _)| *name != BCC.as_bytes()) {
        headers.push(name, value);
    }
    PropertyView { headers: Some(headers.view()), ..view }.encode()
}
