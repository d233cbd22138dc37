//! The error that ends one attempt of a task.

use std::fmt::Display;

/// The reason why a task has stopped. The task then starts again from its bookmark. The text is
/// logged and shown to operators, so it must not contain payloads or secrets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TaskError(pub String);

impl TaskError {
    /// Creates the error "failed to `operation`: `cause`".
    pub fn failed(operation: impl Display, cause: impl Display) -> Self {
        Self(format!("failed to {operation}: {cause}"))
    }
}
