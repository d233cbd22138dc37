//! The reason why a task rejects a record.

use std::fmt::{self, Display};

/// The reason for a dead letter. Its text can quote the record, so only the readers of the dead letter
/// get it. The status of the task shows its summary, and counts the records with equal summaries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reason {
    /// The whole text.
    pub text: String,
    /// `None` if the text is its own summary.
    summary: Option<String>,
}

impl Reason {
    /// Creates a reason whose text quotes the record, or differs between records with the same fault.
    pub fn with_summary(summary: impl Into<String>, text: String) -> Self {
        Self { text, summary: Some(summary.into()) }
    }

    /// Creates the reason "`summary`: `detail`".
    pub fn with_detail(summary: impl Into<String>, detail: impl Display) -> Self {
        let summary = summary.into();
        Self { text: format!("{summary}: {detail}"), summary: Some(summary) }
    }

    /// Returns a form of the reason that quotes nothing from the record.
    pub fn summary(&self) -> &str {
        self.summary.as_deref().unwrap_or(&self.text)
    }
}

/// The text must quote nothing from the record.
impl From<String> for Reason {
    fn from(text: String) -> Self {
        Self { text, summary: None }
    }
}

impl From<&str> for Reason {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}
