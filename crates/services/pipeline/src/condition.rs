//! A CEL condition outside a pipeline, with the same variables and limits.

use service::task::InputRecord;

use crate::expression::{Expression, Scope, Variables};
use crate::sparkplug::Births;

/// A compiled condition. That of a client must be used only in a sandbox process (ADR 106).
#[derive(Debug)]
pub struct Condition {
    expression: Expression,
    variables: Variables,
}

impl Condition {
    /// Compiles a condition.
    ///
    /// # Errors
    ///
    /// Returns the reason why the expression is invalid.
    pub fn compile(source: &str) -> Result<Self, String> {
        let mut variables = Variables::new();
        Ok(Self { expression: Expression::compile(source, &mut variables)?, variables })
    }

    /// Returns `true` if a record meets the condition.
    ///
    /// # Errors
    ///
    /// Returns the reason why the expression has no boolean result for this record.
    pub fn matches(&self, input: &InputRecord) -> Result<bool, String> {
        let mut scope = Scope::new(input, None, &self.variables).map_err(|reason| reason.text)?;
        if self.variables.contains("sparkplug") {
            scope.bind(
                "sparkplug",
                Births::default().decode(&input.subject, &input.record.payload())?,
            );
        }
        self.expression.condition(&scope).map_err(|reason| reason.text)
    }
}
