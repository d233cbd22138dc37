//! Errors of `robust-ctl`, with their hints and exit codes.

use std::process::ExitCode;

use serde_json::json;

/// The result of a command or of one of its steps.
pub(crate) type CliResult<T = ()> = Result<T, CliError>;

/// The class of an error. The discriminant is the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    /// Standard output was closed, for example by `head`. This is not a failure.
    BrokenPipe = 0,
    /// An error that fits no other class.
    Failed = 1,
    /// Invalid arguments.
    Usage = 2,
    /// The command succeeded only in part.
    Partial = 3,
    /// Authentication failed or permission was denied.
    PermissionDenied = 4,
    /// The resource does not exist.
    NotFound = 5,
    /// The resource already exists, is in use, or is in the wrong state.
    Conflict = 6,
    /// The server is unreachable or timed out.
    Unreachable = 7,
    /// A check ran and found problems.
    CheckFailed = 8,
}

/// The exit codes, for the help text and the reference page.
pub(crate) const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  general error
  2  invalid usage
  3  partial success
  4  authentication failed or permission denied
  5  not found
  6  conflict: the resource already exists, is in use, or is in the wrong state
  7  server unreachable or timed out
  8  a check found problems";

/// The reason why a command failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CliError {
    /// The class, which determines the exit code.
    pub(crate) kind: ErrorClass,
    /// `true` if the operation waits for a condition, and can be repeated.
    pub(crate) is_pending: bool,
    message: String,
    hint: Option<String>,
}

impl CliError {
    /// Creates an error with a one-line message.
    pub(crate) fn new(kind: ErrorClass, message: impl Into<String>) -> Self {
        Self { kind, is_pending: false, message: message.into(), hint: None }
    }

    /// Creates an error for invalid arguments.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(ErrorClass::Usage, message)
    }

    /// Creates an error for a failed local operation, formatted as `context: error`.
    pub(crate) fn local(context: impl std::fmt::Display, error: impl std::fmt::Display) -> Self {
        Self::new(ErrorClass::Failed, format!("{context}: {error}"))
    }

    /// Adds a suggested remedy.
    pub(crate) fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Returns the message without the hint.
    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// Formats the message, with the hint on its own line. Returns an empty string for a broken
    /// pipe.
    pub(crate) fn to_text(&self) -> String {
        if self.kind == ErrorClass::BrokenPipe {
            return String::new();
        }
        let hint = self.hint.as_ref().map(|hint| format!("\n      hint: {hint}"));
        format!("robust-ctl: {}{}", self.message, hint.unwrap_or_default())
    }

    /// Formats the error as JSON. Returns an empty string for a broken pipe.
    pub(crate) fn to_json(&self) -> String {
        if self.kind == ErrorClass::BrokenPipe {
            return String::new();
        }
        let Self { kind, message, hint, .. } = self;
        json!({ "error": { "exit_code": *kind as u8, "message": message, "hint": hint } })
            .to_string()
    }

    /// Returns the process exit code.
    pub(crate) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.kind as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_is_printed_on_its_own_line() {
        let failure = CliError::new(ErrorClass::NotFound, "stream x not found").hint("create it");
        let text = "robust-ctl: stream x not found\n      hint: create it";
        assert_eq!(failure.to_text(), text);
        let json = r#"{"error":{"exit_code":5,"hint":"create it","message":"stream x not found"}}"#;
        assert_eq!(failure.to_json(), json);
    }

    #[test]
    fn broken_pipe_prints_nothing() {
        assert_eq!(CliError::new(ErrorClass::BrokenPipe, "x").to_text(), "");
    }
}
