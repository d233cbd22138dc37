//! `robust-ctl subject` and `retained`.

use clap::{Args, Subcommand};
use serde_json::json;
use ureq::http::Method;

use crate::ctl::command_context::{CommandContext, ListArgs};
use crate::ctl::direct::mqtt_spelling;
use crate::ctl::error::CliError;
use crate::ctl::http::Resource;
use crate::ctl::output::payload::PayloadFormat;
use crate::ctl::output::table::{Column, count, text, time};

/// Subcommands of `subject`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SubjectCommand {
    /// List subjects that have records, with their stream and offsets.
    #[command(visible_alias = "ls")]
    List(SubjectSelection),
}

/// Subcommands of `retained`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum RetainedCommand {
    /// List retained messages.
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        selection: SubjectSelection,
        /// Payload format.
        #[arg(long = "as", value_enum, default_value_t, value_name = "FORMAT")]
        format: PayloadFormat,
    },
    /// Delete the retained message of a subject.
    #[command(visible_alias = "rm")]
    Delete {
        /// The subject, as `retained list` shows it.
        subject: String,
    },
}

/// Selects the subjects to list.
#[derive(Clone, Debug, Args)]
pub(crate) struct SubjectSelection {
    /// Show only subjects that match this filter, such as factory/# or 'factory.>'.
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
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let Self::List(selection) = self;
        cx.list(&selection.resource("subjects"), &selection.part, SUBJECTS)
    }
}

impl RetainedCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        match self {
            Self::List { selection, format } => {
                let show = |value: &mut serde_json::Value| {
                    value["value"] = json!(format.show(&value["value"]));
                };
                cx.list_formatted(&selection.resource("retained"), &selection.part, RETAINED, show)
            }
            Self::Delete { subject } => {
                let name = mqtt_spelling(subject);
                cx.confirm(&format!("delete the retained message of {name}"))?;
                // As in MQTT, a retained message with an empty payload deletes the stored one.
                let body = json!({ "subject": subject, "value": { "text": "" }, "retain": true });
                let done = format!("deleted the retained message of {name}");
                cx.change(Method::POST, &Resource::new(["messages"]), Some(&body), &done)
            }
        }
    }
}
