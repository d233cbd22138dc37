//! Tag and SQL92 filters.

use std::collections::BTreeSet;
use std::sync::Arc;

use selector::{Selector, Value};

use crate::client::Client;
use crate::connection::lock;
use crate::error::{Argument, Error, Result};
use crate::message::Message;

/// Maximum length of an expression in bytes.
const EXPRESSION_BYTES_MAX: usize = 16 << 10;

/// A compiled filter.
#[derive(Debug)]
pub(crate) enum MessageFilter {
    All,
    Tags(BTreeSet<String>),
    Sql(Selector),
}

fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::invalid(Argument::Filter, format!("invalid filter expression: {reason}"))
}

/// Returns the filter of an expression, which the connection compiles only once in a while.
pub(crate) fn compile(
    client: &Client,
    is_sql: bool,
    expression: &str,
) -> Result<Arc<MessageFilter>> {
    if !is_sql {
        return MessageFilter::parse(is_sql, expression).map(Arc::new);
    }

    let filters = &mut lock(&client.cache).filters;
    if let Some(filter) = filters.get(client.now(), expression) {
        return Ok(filter.clone());
    }
    let filter = Arc::new(MessageFilter::parse(is_sql, expression)?);
    filters.insert(client, expression.to_owned(), filter.clone(), memory(expression));
    Ok(filter)
}

/// Estimates the memory of a compiled expression in bytes.
pub(crate) fn memory(expression: &str) -> usize {
    selector::memory(expression)
}

impl MessageFilter {
    /// Compiles `TagA || TagB`, or a condition on the properties and `TAGS`.
    pub(crate) fn parse(is_sql: bool, expression: &str) -> Result<Self> {
        if expression.len() > EXPRESSION_BYTES_MAX {
            return Err(invalid(format_args!("it exceeds {EXPRESSION_BYTES_MAX} bytes")));
        }

        if is_sql {
            return Selector::parse(expression).map(Self::Sql).map_err(invalid);
        }

        if matches!(expression.trim(), "" | "*") {
            return Ok(Self::All);
        }
        let tags = expression.split("||").map(str::trim).filter(|tag| !tag.is_empty());
        Ok(Self::Tags(tags.map(str::to_owned).collect()))
    }

    pub(crate) fn matches(&self, message: &Message) -> bool {
        match self {
            Self::All => true,
            Self::Tags(tags) => message.tag.as_ref().is_some_and(|tag| tags.contains(tag)),
            Self::Sql(selector) => selector.evaluate_with(&|name| field(message, name)).is_match,
        }
    }
}

/// Returns a property. It has no type, so a comparison reads it as the type of its constant.
fn field<'a>(message: &'a Message, name: &str) -> Value<&'a str> {
    let text = match name {
        "TAGS" => message.tag.as_deref(),
        "KEYS" => message.keys.as_deref(),
        _ => message.properties.get(name).map(String::as_str),
    };
    text.map_or(Value::Null, Value::Untyped)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(is_sql: bool, expression: &str) -> bool {
        let properties = [("order", "7"), ("region", "eu"), ("rush", "true")];
        let properties = properties.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let message = Message { tag: Some("paid".to_owned()), properties, ..Message::default() };
        MessageFilter::parse(is_sql, expression).expect(expression).matches(&message)
    }

    #[test]
    fn tag_filter_matches_any_listed_tag() {
        assert!(
            matches(false, "*") && matches(false, "new || paid") && !matches(false, "new||pai")
        );
    }

    #[test]
    fn sql_filter_follows_three_valued_logic() {
        for expression in [
            "order > 5 AND region = 'eu'",
            "order BETWEEN -1 AND 7.0 and TAGS in ('new', 'paid')",
            "missing IS NULL AND region IS NOT NULL AND rush = TRUE",
            "missing = 1 OR NOT (region <> 'eu')",
            "10 > order AND region NOT IN ('us')",
        ] {
            assert!(matches(true, expression), "{expression}");
        }
        for expression in
            ["missing = 1", "NOT missing = 1", "region > 1", "missing NOT IN ('a')", "FALSE"]
        {
            assert!(!matches(true, expression), "{expression}");
        }
    }

    #[test]
    fn sql_filter_searches_texts() {
        assert!(matches(
            true,
            "TAGS CONTAINS 'ai' AND TAGS startswith 'pa' AND TAGS ENDSWITH 'id'"
        ));
        assert!(matches(true, "TAGS NOT CONTAINS '%' AND contains IS NULL"));
        for expression in ["TAGS STARTSWITH 'ai'", "TAGS NOT ENDSWITH 'd'", "a NOT CONTAINS 'b'"] {
            assert!(!matches(true, expression), "{expression}");
        }
    }

    #[test]
    fn sql_outside_the_subset_is_rejected() {
        let deep = "NOT (".repeat(100);
        let long = "a = 1 AND ".repeat(200) + "TRUE";
        for expression in
            ["", "1", "a = ", "a + 1", "f(a) = 1", "a = 1 b", &deep, &long, &"NOT ".repeat(200)]
        {
            assert!(MessageFilter::parse(true, expression).is_err(), "{expression}");
        }
    }
}
