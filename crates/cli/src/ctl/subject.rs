//! `robust-ctl subject` and `last-value`.

use clap::{Args, Subcommand};
use serde_json::json;
use ureq::http::Method;

use super::call::{CommandContext, ListArgs};
use super::client::Resource;
use super::failure::CliError;
use super::payload::PayloadFormat;
use super::table::{Column, count, text, time};

/// What can be done with subjects.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum SubjectCommand {
    /// List subjects that have records, and where these are.
    List(SubjectSelection),
}

/// What can be done with last values (MQTT retained messages).
#[derive(Clone, Debug, Subcommand)]
pub(super) enum RetainedCommand {
    /// List last values.
    List {
        #[command(flatten)]
        selection: SubjectSelection,
        /// How payloads are shown.
        #[arg(long = "as", value_enum, default_value_t, value_name = "LOOK")]
        format: PayloadFormat,
    },
    /// Forget the last value of a subject.
    Delete {
        /// The subject.
        subject: String,
    },
}

/// Which subjects are listed.
#[derive(Clone, Debug, Args)]
pub(super) struct SubjectSelection {
    /// Only those that match this topic filter in MQTT's form.
    filter: Option<String>,
    #[command(flatten)]
    part: ListArgs,
}

const SUBJECTS: &[Column] =
    &[text("name"), text("stream"), text("partition"), count("first"), count("last")];
const RETAINED: &[Column] = &[text("subject"), time("time_ms"), text("value")];

impl SubjectSelection {
    fn resource(&self, collection: &str) -> Resource {
        Resource::new([collection]).with("filter", self.filter.as_ref())
    }
}

impl SubjectCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let Self::List(selection) = self;
        cx.list(&selection.resource("subjects"), &selection.part, SUBJECTS)
    }
}

impl RetainedCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        match self {
            Self::List { selection, format } => {
                let show = |value: &mut serde_json::Value| {
                    value["value"] = json!(format.show(&value["value"]));
                };
                cx.list_formatted(
                    &selection.resource("last-values"),
                    &selection.part,
                    RETAINED,
                    show,
                )
            }
            Self::Delete { subject } => {
                cx.confirm(&format!("forget the last value of {subject}"))?;
                // An empty message is how any client does it.
                let body = json!({ "subject": subject, "value": { "text": "" }, "retain": true });
                let done = format!("{subject} has no last value any more");
                cx.change(Method::POST, &Resource::new(["messages"]), Some(&body), &done)
            }
        }
    }
}
