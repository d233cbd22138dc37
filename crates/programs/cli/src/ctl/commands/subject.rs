//! `robust-ctl subject` and `retained`.

use super::prelude::*;
use super::record::{items, print_records};
use crate::ctl::direct::mqtt_spelling;
use crate::ctl::output::payload::PayloadFormat;
use crate::ctl::output::table::{Column, count, text, time};
use crate::ctl::units;

/// Subcommands of `subject`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SubjectCommand {
    /// List subjects that have records, with their stream and offsets.
    List(SubjectSelection),
    /// List one level of the subject tree, with counts and the latest values.
    Tree {
        /// The parent, such as factory/line1. Without one, the first levels are listed.
        parent: Option<String>,
        #[command(flatten)]
        part: ListArgs,
    },
    /// Show the name of a subject in each protocol, and the number of its records.
    Show {
        /// The subject.
        subject: String,
    },
    /// Show the stored records of a subject; by default, the newest.
    Records(SubjectRecordsArgs),
}

/// Arguments of `subject records`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SubjectRecordsArgs {
    /// The subject.
    subject: String,
    /// Read from this stream.
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
    /// Read from this partition instead of the one with the newest record.
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Start at this offset.
    #[arg(long, value_name = "N", conflicts_with_all = ["time", "before"])]
    offset: Option<u64>,
    /// Start at a time, such as 2026-01-31T10:00:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = units::instant, conflicts_with = "before")]
    time: Option<i64>,
    /// Show the newest records below this offset.
    #[arg(long, value_name = "N")]
    before: Option<u64>,
    /// Maximum number of records.
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: u32,
    /// Payload format.
    #[arg(long = "as", value_enum, default_value_t, value_name = "FORMAT")]
    format: PayloadFormat,
}

/// Subcommands of `retained`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum RetainedCommand {
    /// List retained messages.
    List {
        #[command(flatten)]
        selection: SubjectSelection,
        /// Payload format.
        #[arg(long = "as", value_enum, default_value_t, value_name = "FORMAT")]
        format: PayloadFormat,
    },
    /// Delete the retained message of a subject.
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
const NODES: &[Column] = &[text("subject"), text("subjects"), time("time_ms"), text("value")];
const NAMES: &[Column] = &[text("protocol"), text("name"), text("exchange"), text("port")];
const RETAINED: &[Column] = &[text("subject"), time("time_ms"), text("value")];

impl SubjectSelection {
    fn resource(&self, collection: &str) -> Resource {
        Resource::new([collection]).with("filter", self.filter.as_ref())
    }
}

impl SubjectCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        match self {
            Self::List(selection) => {
                cx.list(&selection.resource("subjects"), &selection.part, SUBJECTS)
            }
            Self::Tree { parent, part } => {
                let resource = Resource::new(["subject-tree"]).with("parent", parent.as_ref());
                cx.list_formatted(&resource, part, NODES, flatten_node)
            }
            Self::Show { subject } => {
                let resource = Resource::new(["subject"]).with("subject", Some(subject));
                cx.show_with(&resource, &[("names", NAMES)])
            }
            Self::Records(args) => {
                let resource = Resource::new(["subject", "records"])
                    .with("subject", Some(&args.subject))
                    .with("stream", args.stream.as_ref())
                    .with("partition", args.partition)
                    .with("offset", args.offset)
                    .with("time", args.time)
                    .with("before", args.before)
                    .with("limit", Some(args.limit));
                print_records(cx, &items(&mut cx.api.get(&resource)?), args.format)
            }
        }
    }
}

/// Prepares a node of the subject tree for a table.
fn flatten_node(node: &mut Value) {
    if node["subjects_exact"] == false {
        node["subjects"] = json!(format!("{}+", node["subjects"]));
    }
    let latest = node["latest"].take();
    if !latest.is_null() {
        node["time_ms"] = latest["time_ms"].clone();
        node["value"] = json!(PayloadFormat::default().show(&latest["value"]));
    }
}

impl RetainedCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        match self {
            Self::List { selection, format } => {
                let show = |value: &mut Value| {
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
