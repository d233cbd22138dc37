//! The SQL-92 conditions with which consumers select messages by their fields.
//!
//! The grammar is that of Jakarta Messaging 3.1 §3.8.1, with the text searches of RocketMQ. Clients
//! choose both the selector and the message, so the size of a selector is limited, and an evaluation
//! counts its steps. A step takes about two nanoseconds.

#![cfg_attr(not(feature = "parser"), allow(dead_code, reason = "only the parser builds trees"))]

mod expression;
#[cfg(feature = "parser")]
mod parser;
mod pattern;
#[cfg(all(test, feature = "parser"))]
mod tests;
mod value;

use std::collections::{BTreeMap, BTreeSet};

use crate::expression::{Evaluator, Expression};
pub use crate::value::Value;

/// The field that has the correlation id.
pub const CORRELATION_ID: &str = "JMSCorrelationID";
/// Maximum length of a selector in bytes. Camel lists the ids of all its open requests in one.
pub const BYTES_MAX: usize = 100 << 10;
/// Maximum number of steps of one evaluation.
pub const STEPS_MAX: usize = 1 << 18;

/// The fields of a message, by name.
pub type Fields = BTreeMap<String, Value<String>>;

/// The reason why a text is not a selector.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSelector(String);

/// The result of testing one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Evaluation {
    /// `true` if the condition is true, and `false` if it is false or unknown.
    pub is_match: bool,
    /// The work that the test has taken.
    pub steps: usize,
}

/// A compiled selector.
#[derive(Debug)]
pub struct Selector {
    text: String,
    condition: Expression,
}

/// Estimates the memory in bytes of the compiled form of a selector.
pub fn memory(text: &str) -> usize {
    // Each operator has a symbol or a space, and a selector has at most 256 operators.
    let operators = text.bytes().filter(|byte| !byte.is_ascii_alphanumeric()).take(256).count();
    size_of::<Selector>() + 128 * operators + 32 * text.len()
}

impl Selector {
    /// Compiles a selector.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a condition, or exceeds a limit.
    pub fn parse(text: &str) -> Result<Self, InvalidSelector> {
        if text.len() > BYTES_MAX {
            return Err(InvalidSelector(format!("it exceeds {BYTES_MAX} bytes")));
        }
        #[cfg(feature = "parser")]
        return Ok(Self { condition: parser::parse(text)?, text: text.to_owned() });
        #[cfg(not(feature = "parser"))]
        Err(InvalidSelector("this build has no protocol with selectors".to_owned()))
    }

    /// Returns the text from which the selector was compiled.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Tests a message. One that needs more than [`STEPS_MAX`] steps does not match.
    pub fn evaluate(&self, fields: &Fields) -> Evaluation {
        self.evaluate_with(&|name| fields.get(name).map_or(Value::Null, Value::borrowed))
    }

    /// Like [`Self::evaluate`], with a function that returns the value of a field.
    pub fn evaluate_with<'a>(&'a self, field: &dyn Fn(&str) -> Value<&'a str>) -> Evaluation {
        let mut evaluator = Evaluator { field, steps: 0 };
        let is_true = evaluator.truth(&self.condition) == Some(true);
        let steps = evaluator.steps;
        let is_incomplete =
            model::reached_limits::exceeds("selector steps per message", steps, STEPS_MAX);
        Evaluation { is_match: is_true && !is_incomplete, steps }
    }

    /// Returns the correlation ids of which a matching message must have one, if there is such a list.
    pub fn correlation_ids(&self) -> Option<BTreeSet<&str>> {
        self.condition.required_texts(CORRELATION_ID)
    }
}
