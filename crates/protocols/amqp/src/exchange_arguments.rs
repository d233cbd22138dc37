//! Validates and compares the types and arguments of exchanges.
//!
//! | argument | type of the exchange | effect |
//! |---|---|---|
//! | `alternate-exchange` | any | gets the messages that match no binding |
//! | `x-shared-subjects` | any | a binding key for the messages that other protocols share |
//! | `x-delayed-type` | `x-delayed-message` | the type by which the exchange routes |
//! | `hash-header`, `hash-property` | `x-consistent-hash` | the value to hash instead of the routing key |

use amqp_codec::{ReplyCode, Table, TableRef, Value};
use broker_api::{ExchangeDeclaration, ExchangeOptions, Selector};
use bytes::Bytes;
use model::filter::Filter;

use crate::arguments::{argument_difference, check_guarantees, sorted, text_of};
use crate::error::{AmqpError, Resource, quoted};
use crate::exchange::{DELAYED, ExchangeType, exchange_id_of};

const ALTERNATE: &str = "alternate-exchange";
const SHARED_SUBJECTS: &str = "x-shared-subjects";
const DELAYED_TYPE: &str = "x-delayed-type";
const HASH_HEADER: &str = "hash-header";
const HASH_PROPERTY: &str = "hash-property";
/// The known arguments, which are all strings.
const ARGUMENTS: [&str; 5] = [ALTERNATE, SHARED_SUBJECTS, DELAYED_TYPE, HASH_HEADER, HASH_PROPERTY];

/// The validated arguments of an exchange.
#[derive(Debug)]
pub(crate) struct ExchangeArguments {
    /// All arguments, as [`sorted`] encodes them.
    pub(crate) stored: Bytes,
    pub(crate) options: Option<Box<ExchangeOptions>>,
}

/// Returns the type by which an exchange of the declared type `kind` routes.
pub(crate) fn routing_type(kind: &[u8], arguments: TableRef<'_>) -> Option<ExchangeType> {
    let kind = if kind == DELAYED { arguments.get(DELAYED_TYPE).and_then(text_of)? } else { kind };
    ExchangeType::from_name(kind)
}

/// Returns the names of the arguments that have an effect on an exchange of the declared type `kind`.
fn effective_arguments(kind: &[u8], arguments: TableRef<'_>) -> impl Iterator<Item = &'static str> {
    let is_hashed = routing_type(kind, arguments) == Some(ExchangeType::ConsistentHash);
    ARGUMENTS.into_iter().filter(move |argument| match *argument {
        DELAYED_TYPE => kind == DELAYED,
        HASH_HEADER | HASH_PROPERTY => is_hashed,
        _ => true,
    })
}

/// Validates the type and the arguments of an exchange.
///
/// # Errors
///
/// Returns 406 for an unknown type or an invalid value.
pub(crate) fn exchange(
    arguments: TableRef<'_>,
    name: &[u8],
    kind: &[u8],
) -> Result<ExchangeArguments, AmqpError> {
    let object = Resource::Exchange(name);
    let Some(routing) = routing_type(kind, arguments) else {
        let text = match kind {
            DELAYED => {
                format!("Invalid argument, '{DELAYED_TYPE}' must be an existing exchange type")
            }
            _ => format!("unknown exchange type '{}'", String::from_utf8_lossy(kind)),
        };
        return Err(AmqpError::new(ReplyCode::PreconditionFailed, text));
    };

    check_guarantees(&object, arguments)?;
    for argument in effective_arguments(kind, arguments) {
        match arguments.get(argument) {
            None | Some(Value::Void | Value::LongStr(_)) => {}
            Some(value) => {
                let reason = format!("{{unacceptable_type,{}}}", value.type_name());
                return Err(object.invalid_argument(argument, &reason));
            }
        }
    }

    let text = |name| arguments.get(name).and_then(text_of);
    let alternate = match text(ALTERNATE) {
        None | Some([]) => None,
        Some(name) => {
            let name = std::str::from_utf8(name)
                .map_err(|_| object.invalid_argument(ALTERNATE, "not UTF-8"))?;
            Some(exchange_id_of(name))
        }
    };
    let shared = text(SHARED_SUBJECTS).map(|key| shared_filter(&object, key)).transpose()?;
    let selector = match routing {
        ExchangeType::ConsistentHash => {
            Some(hashed_value(&object, text(HASH_HEADER), text(HASH_PROPERTY))?)
        }
        ExchangeType::Random | ExchangeType::LocalRandom => Some(Selector::Random),
        ExchangeType::Direct
        | ExchangeType::Fanout
        | ExchangeType::Topic
        | ExchangeType::Headers => None,
    };

    let options = ExchangeOptions { alternate, shared, selector };
    Ok(ExchangeArguments {
        stored: sorted(arguments),
        options: (options != ExchangeOptions::default()).then(|| Box::new(options)),
    })
}

fn shared_filter(object: &Resource<'_>, key: &[u8]) -> Result<Filter, AmqpError> {
    let is_public = !key.is_empty() && !key.starts_with(b"$") && !key.starts_with(b"_INBOX");
    if is_public && let Ok(filter) = Filter::amqp(key) {
        return Ok(filter);
    }
    let reason = "expected a binding key that does not start with $ or _INBOX";
    Err(object.invalid_argument(SHARED_SUBJECTS, reason))
}

fn hashed_value(
    object: &Resource<'_>,
    header: Option<&[u8]>,
    property: Option<&[u8]>,
) -> Result<Selector, AmqpError> {
    let invalid = |reason| Err(object.invalid_argument(HASH_PROPERTY, reason));
    match (header, property) {
        (None, None) => Ok(Selector::Subject),
        (Some(name), None) => Ok(Selector::Header(Bytes::copy_from_slice(name))),
        (None, Some(b"message_id")) => Ok(Selector::MessageId),
        (None, Some(b"correlation_id")) => Ok(Selector::Correlation),
        (None, Some(b"timestamp")) => Ok(Selector::Timestamp),
        (None, Some(_)) => invalid("expected message_id, correlation_id or timestamp"),
        (Some(_), Some(_)) => invalid("hash-header and hash-property are mutually exclusive"),
    }
}

/// Returns the error for the first difference between a declaration and the existing exchange, or
/// `None` if they are equivalent.
pub(crate) fn exchange_difference(
    requested: &ExchangeDeclaration,
    current: &ExchangeDeclaration,
) -> Option<AmqpError> {
    let object = Resource::Exchange(&requested.name);
    if requested.kind != current.kind {
        let text = |kind: &Bytes| quoted(String::from_utf8_lossy(kind));
        return Some(object.inequivalent("type", &text(&requested.kind), &text(&current.kind)));
    }

    let flags = [
        ("durable", requested.durable, current.durable),
        ("auto_delete", requested.auto_delete, current.auto_delete),
        ("internal", requested.internal, current.internal),
    ];
    for (field, received, existing) in flags {
        if received != existing {
            return Some(object.inequivalent(field, &quoted(received), &quoted(existing)));
        }
    }

    let arguments = Table::checked(current.arguments.clone()).unwrap_or_default();
    let names = effective_arguments(&current.kind, arguments.view());
    argument_difference(&object, names, [&requested.arguments, &current.arguments])
}
