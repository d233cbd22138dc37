//! The options of topics and groups that have no effect. They are kept as the text of a JSON object,
//! because tools compare a configuration with the one that they have written.

use serde_json::{Map, Value};

use crate::error::{Argument, Error, ErrorKind, Result};

/// Maximum size of the options of one topic or group in bytes.
const BYTES_MAX: usize = 1024;
const ATTRIBUTES: &str = "attributes";
/// The attributes that promise to keep messages, each with the value that promises nothing.
const RETENTION_ATTRIBUTES: [(&str, &str); 2] =
    [("cleanup.policy", "DELETE"), ("reserve.time", "-1")];

pub(super) fn parse(stored: &str) -> Map<String, Value> {
    serde_json::from_str(stored).unwrap_or_default()
}

/// Returns the text to store: a JSON object with `fields` and with the attributes, which are those
/// of the stored text `old` with `changes` applied. As in Apache RocketMQ, `+NAME` sets an
/// attribute and `-NAME` removes it. The text is empty if there is nothing to store.
pub(super) fn encode(
    mut fields: Map<String, Value>,
    old: &str,
    changes: &[(&str, &str)],
) -> Result<String> {
    let mut attributes =
        parse(old).get(ATTRIBUTES).and_then(Value::as_object).cloned().unwrap_or_default();
    for &(name, value) in changes {
        let name = name.trim_start_matches('+');
        // Stored attributes have no effect, so refuse one that would promise to keep messages.
        let promises_retention =
            RETENTION_ATTRIBUTES.iter().any(|&(known, neutral)| known == name && neutral != value);
        if promises_retention {
            let message = format!(
                "the attribute {name} is not supported; set the retention of the topic's stream instead"
            );
            return Err(Error::new(ErrorKind::Unsupported, message));
        }

        match name.strip_prefix('-') {
            Some(name) => attributes.remove(name),
            None => attributes.insert(name.to_owned(), value.into()),
        };
    }

    if !attributes.is_empty() {
        fields.insert(ATTRIBUTES.to_owned(), attributes.into());
    }
    let text = if fields.is_empty() { String::new() } else { Value::Object(fields).to_string() };
    check_size(text.len(), BYTES_MAX).map(|()| text)
}

/// Checks the size of options in bytes.
pub(super) fn check_size(bytes: usize, limit: usize) -> Result<()> {
    if bytes <= limit {
        return Ok(());
    }
    let message = format!("the options and attributes exceed {limit} bytes; remove some");
    Err(Error::invalid(Argument::Other, message))
}
