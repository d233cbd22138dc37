//! The `unless-key` condition of a grant: a regular expression over routing keys (ADR 82).

use std::str::FromStr;
use std::sync::Arc;

use crate::memory::heap_bytes;
use crate::name_regex::{STATE_BYTES, memory_of};
use crate::pattern::{VALUE_BYTES_MAX, Variables};
use crate::{NameRegex, RegexError};

/// The length that estimates assume for the value of a variable, in bytes.
const USUAL_VALUE_BYTES: usize = 64;

/// A regular expression in which `{username}`, `{vhost}` and `{client_id}` stand for literal text.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyCondition(Arc<Measured>);

/// The figures apply to values of [`USUAL_VALUE_BYTES`].
#[derive(Debug, PartialEq, Eq, Hash)]
struct Measured {
    text: String,
    variables: Variables,
    steps: usize,
    compiled_memory: usize,
    /// The compiled size with the longest values. A variable in a counted repetition can exceed it.
    size_limit: usize,
}

impl FromStr for KeyCondition {
    type Err = RegexError;

    fn from_str(text: &str) -> Result<Self, RegexError> {
        // Estimate the time and memory that the expression needs. Its three variables have other
        // values for each client, so compile it with one-byte values and extrapolate.
        let sample = NameRegex::expand(text, ["x"; 3], usize::MAX)?;

        let count = |name| u16::try_from(text.matches(name).count()).unwrap_or(u16::MAX);
        let variables = Variables { users: count("{username}"), clients: count("{client_id}") };
        let occurrences = usize::from(variables.users)
            + usize::from(variables.clients)
            + usize::from(count("{vhost}"));

        // Compile again with longer values, to see whether their length affects the matching steps.
        // It does not for an anchored list of names. Otherwise, assume one step per byte.
        let steps_of_values = match NameRegex::expand(text, ["xxxxxxxx"; 3], usize::MAX) {
            Ok(longer) if longer.steps() == sample.steps() => 0,
            Ok(_) | Err(_) => occurrences * USUAL_VALUE_BYTES,
        };
        let size_of_values = occurrences * USUAL_VALUE_BYTES * STATE_BYTES;
        let fixed_overhead = memory_of(0);
        let memory_of_values = memory_of(size_of_values) - fixed_overhead;

        Ok(Self(Arc::new(Measured {
            text: text.to_owned(),
            variables,
            steps: sample.steps() + steps_of_values,
            compiled_memory: sample.memory() + memory_of_values,
            size_limit: sample.size() + occurrences * VALUE_BYTES_MAX * STATE_BYTES,
        })))
    }
}

impl KeyCondition {
    /// Returns the text of the expression.
    pub fn as_str(&self) -> &str {
        &self.0.text
    }

    pub(crate) fn variables(&self) -> Variables {
        self.0.variables
    }

    /// See [`NameRegex::steps`].
    pub(crate) fn steps(&self) -> usize {
        self.0.steps
    }

    /// Estimates the memory of the condition in bytes.
    pub(crate) fn memory(&self) -> usize {
        heap_bytes(size_of::<Measured>()) + heap_bytes(self.0.text.len())
    }

    /// Estimates the memory of the result of [`Self::compile`] in bytes.
    pub(crate) fn compiled_memory(&self) -> usize {
        self.0.compiled_memory
    }

    /// Compiles the expression for a user, a tenant and a client id. Returns `None` if they make it
    /// too large.
    pub(crate) fn compile(&self, values: [&str; 3]) -> Option<NameRegex> {
        NameRegex::expand(&self.0.text, values, self.0.size_limit).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_id_cannot_multiply_the_compiled_size() {
        let long = "c".repeat(VALUE_BYTES_MAX);
        let compiles = |text: &str| {
            text.parse::<KeyCondition>().expect(text).compile(["ada", "/", &long]).is_some()
        };
        assert!(compiles(r"^{vhost}\.{username}\.{client_id}\..*") && compiles("^(?!{client_id})"));
        assert!(!compiles("(?:{client_id}){25}"));
    }
}
