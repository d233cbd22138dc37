//! The names of filters, and the property filters of a stream consumer (AMQP Filter Expressions 1.0
//! §4.2.4 and §4.2.5).

use amqp::rules::AmqpError;
use amqp10_codec::message::Sections;
use amqp10_codec::value::{self, Value};
use broker_api::Message;
use bytes::{BufMut, BytesMut};

use crate::error::invalid_field;
use crate::message::{self, Attempt};

/// The name and the numeric descriptor of the filter with a JMS selector.
pub(crate) const SELECTOR: &str = "apache.org:selector-filter:string";
pub(crate) const SELECTOR_CODE: u64 = 0x0000_468c_0000_0004;
/// The key under which JMS clients send that filter.
pub(crate) const SELECTOR_KEY: &str = "jms-selector";
/// The name of the filter for the properties section.
pub(crate) const PROPERTIES: &str = "amqp:properties-filter";
/// The name of the filter for the application properties.
pub(crate) const APPLICATION_PROPERTIES: &str = "amqp:application-properties-filter";

/// The maximum number of conditions of a link.
const CONDITIONS_MAX: usize = 32;
/// The fields of the properties section, in their order.
const FIELDS: [&str; 13] = [
    "message-id",
    "user-id",
    "to",
    "subject",
    "reply-to",
    "correlation-id",
    "content-type",
    "content-encoding",
    "absolute-expiry-time",
    "creation-time",
    "group-id",
    "group-sequence",
    "reply-to-group-id",
];

#[derive(Clone, Debug)]
struct Condition {
    name: String,
    /// The position in the properties section, or `None` for an application property.
    field: Option<usize>,
    /// The encoded value.
    expected: BytesMut,
}

/// The conditions that a message must all meet.
#[derive(Clone, Debug, Default)]
pub(crate) struct PropertyFilter(Vec<Condition>);

impl PropertyFilter {
    /// Adds the conditions in the encoded value of the filter with the name `filter`.
    pub(crate) fn add(&mut self, filter: &str, mut encoded: &[u8]) -> Result<(), AmqpError> {
        let invalid = || {
            invalid_field(format!(
                "the filter '{filter}' must map the names of properties to simple values, and a \
                 link can have at most {CONDITIONS_MAX} of them"
            ))
        };
        let Ok(Value::Map(map)) = value::take(&mut encoded) else { return Err(invalid()) };

        for (name, value) in map.pairs() {
            let name = String::from_utf8_lossy(name.as_text().ok_or_else(invalid)?).into_owned();
            // A standard property is found by its position, and an application property by its
            // name.
            let field = if filter == PROPERTIES {
                Some(FIELDS.iter().position(|field| name == *field).ok_or_else(invalid)?)
            } else {
                None
            };
            let is_compound = matches!(value, Value::List(_) | Value::Map(_) | Value::Array(_));
            if is_compound || self.0.len() == CONDITIONS_MAX {
                return Err(invalid());
            }

            let mut expected = BytesMut::new();
            value.put(&mut expected);
            self.0.push(Condition { name, field, expected });
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Tests a message in the form that the client would get, whichever protocol has published it.
    pub(crate) fn matches(&self, message: &Message) -> bool {
        if self.is_empty() {
            return true;
        }

        // The time affects only the header.
        let mut encoded = BytesMut::new();
        let [payload, _] = message::encode(message, Attempt::default(), 0, &mut encoded);
        encoded.put_slice(&payload);
        let sections = Sections::parse(&encoded).unwrap_or_default();

        self.0.iter().all(|Condition { name, field, expected }| {
            let actual = match field {
                Some(position) => Some(sections.properties.0[*position]),
                None => sections.application_properties.get(name),
            };
            let expected = value::take(&mut &expected[..]).unwrap_or_default();
            actual.is_some_and(|actual| is_match(expected, actual))
        })
    }

    pub(crate) fn memory(&self) -> usize {
        self.0.iter().map(|one| size_of_val(one) + one.name.len() + one.expected.capacity()).sum()
    }
}

/// Compares values by §4.1: null matches everything, and the width of an integer does not matter.
fn is_match(expected: Value<'_>, actual: Value<'_>) -> bool {
    match expected.as_text().zip(actual.as_text()) {
        Some(([b'&', b'p', b':', prefix @ ..], text)) => text.starts_with(prefix),
        Some(([b'&', b's', b':', suffix @ ..], text)) => text.ends_with(suffix),
        Some((escaped @ [b'&', b'&', ..], text)) => text == &escaped[1..],
        Some((whole, text)) => text == whole,
        None if expected.as_i64().is_some() => expected.as_i64() == actual.as_i64(),
        None => expected == Value::Null || expected == actual,
    }
}
