//! What went wrong, what to do about it, and the exit code that programs go by.

use std::process::ExitCode;

use serde_json::json;

/// Why a command did not do what was asked: one exit code each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorClass {
    /// Whoever reads the output has gone: that is no failure.
    BrokenPipe = 0,
    /// Nothing of the below.
    Failed = 1,
    /// What was asked makes no sense.
    Usage = 2,
    /// Some of it was done.
    Partial = 3,
    /// Not logged in, or not allowed.
    PermissionDenied = 4,
    /// There is no such thing.
    NotFound = 5,
    /// It exists already, or is not as expected.
    Conflict = 6,
    /// The server cannot be reached, or does not answer in time.
    Unreachable = 7,
    /// The check was done and found problems.
    CheckFailed = 8,
}

/// The exit codes, as the help and the reference show them.
pub(super) const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  failed
  2  what was asked makes no sense
  3  done in part
  4  not logged in, or not allowed
  5  there is no such thing
  6  it exists already, is in use, or is not as expected
  7  the server cannot be reached, or does not answer in time
  8  a check has found problems";

/// Why a command did not do what was asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CliError {
    /// What kind of failure it is.
    pub(super) kind: ErrorClass,
    message: String,
    hint: Option<String>,
}

impl CliError {
    /// A failure in one line: what is wrong, and where.
    pub(super) fn new(kind: ErrorClass, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), hint: None }
    }

    /// What was asked makes no sense.
    pub(super) fn usage(message: impl Into<String>) -> Self {
        Self::new(ErrorClass::Usage, message)
    }

    /// Something on this machine does not work.
    pub(super) fn local(context: impl std::fmt::Display, error: impl std::fmt::Display) -> Self {
        Self::new(ErrorClass::Failed, format!("{context}: {error}"))
    }

    /// Adds what to do about it.
    pub(super) fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// For people: the message, and the hint on a line of its own. Empty when there is nobody to
    /// tell.
    pub(super) fn to_text(&self) -> String {
        if self.kind == ErrorClass::BrokenPipe {
            return String::new();
        }
        let hint = self.hint.as_ref().map(|hint| format!("\n      hint: {hint}"));
        format!("robust-ctl: {}{}", self.message, hint.unwrap_or_default())
    }

    /// For programs.
    pub(super) fn to_json(&self) -> String {
        if self.kind == ErrorClass::BrokenPipe {
            return String::new();
        }
        let Self { kind, message, hint } = self;
        json!({ "error": { "exit_code": *kind as u8, "message": message, "hint": hint } })
            .to_string()
    }

    /// What the process ends with.
    pub(super) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.kind as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_stands_on_its_own_line() {
        let failure = CliError::new(ErrorClass::NotFound, "there is no stream x").hint("make it");
        let text = "robust-ctl: there is no stream x\n      hint: make it";
        assert_eq!(failure.to_text(), text);
        let json = r#"{"error":{"exit_code":5,"hint":"make it","message":"there is no stream x"}}"#;
        assert_eq!(failure.to_json(), json);
    }

    #[test]
    fn nobody_is_told_that_the_reader_has_gone() {
        assert_eq!(CliError::new(ErrorClass::BrokenPipe, "x").to_text(), "");
    }
}
