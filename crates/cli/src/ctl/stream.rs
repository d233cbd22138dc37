//! `robust-ctl stream`: streams are made, changed, emptied, removed.

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};
use ureq::http::Method;

use super::call::{CommandContext, ListArgs};
use super::client::Resource;
use super::failure::CliError;
use super::table::{Column, bytes, count, span, text};
use super::units::{count_limit, size_limit, time_limit};

/// What can be done with streams.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum StreamCommand {
    /// List the streams.
    List(ListArgs),
    /// Show a stream and its partitions.
    Show {
        /// The stream.
        name: String,
    },
    /// Make a stream.
    Create {
        /// What to call it.
        name: String,
        /// A topic filter in MQTT's form that it captures; may be repeated [default: its name]
        #[arg(long = "filter", value_name = "FILTER")]
        filters: Vec<String>,
        /// Partitions; 0 is the server's usual number.
        #[arg(long, value_name = "N", default_value_t = 0)]
        partitions: u32,
        /// When it acknowledges: once synced, once written, or at once.
        #[arg(long, value_parser = ["durable", "async", "memory"], default_value = "durable")]
        durability: String,
        #[command(flatten)]
        limits: RetentionArgs,
    },
    /// Change what a stream keeps; what is not named stays as it is.
    Alter {
        /// The stream.
        name: String,
        #[command(flatten)]
        limits: RetentionArgs,
    },
    /// Delete a stream and its records.
    Delete {
        /// The stream.
        name: String,
    },
    /// Remove records of a stream for good.
    Purge {
        /// The stream.
        name: String,
        /// Only of this partition.
        #[arg(long, value_name = "N")]
        partition: Option<u32>,
        /// Only below this offset.
        #[arg(long, value_name = "OFFSET", requires = "partition")]
        below: Option<u64>,
        /// Only of subjects that match this topic filter.
        #[arg(long, value_name = "FILTER")]
        filter: Option<String>,
        /// Keep so many of the newest of them.
        #[arg(long, value_name = "N", requires = "filter", default_value_t = 0)]
        keep: u64,
    },
}

/// What a stream keeps. `none` takes a limit away.
#[derive(Clone, Debug, Args)]
pub(super) struct RetentionArgs {
    /// Drop records of this age: 7d.
    #[arg(long, value_name = "TIME", value_parser = time_limit)]
    max_age: Option<Value>,
    /// Drop the oldest records beyond this size of a partition: 10GiB.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    max_bytes: Option<Value>,
    /// Drop the oldest records beyond this number in a partition.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    max_records: Option<Value>,
    /// Drop the oldest records beyond this number of one subject, at most 64.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    max_per_subject: Option<Value>,
    /// Refuse what is beyond the limits instead.
    #[arg(long, value_name = "BOOL")]
    refuse_when_full: Option<bool>,
    /// Drop records that all readers are done with.
    #[arg(long, value_name = "BOOL")]
    until_consumed: Option<bool>,
    /// What makes records go: limits, a newer record of the same key, or both.
    #[arg(long, value_parser = ["delete", "compact", "both"])]
    cleanup: Option<String>,
    /// The largest message that is taken.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    max_message_bytes: Option<Value>,
    /// Hold so much beyond the limits for a session or queue that awaits it.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    max_pinned_bytes: Option<Value>,
    /// Hold it for so long.
    #[arg(long, value_name = "TIME", value_parser = time_limit)]
    max_pinned_age: Option<Value>,
}

impl RetentionArgs {
    /// What was given, under the API's names.
    fn to_json(&self) -> Map<String, Value> {
        let given = [
            ("max_age_ms", self.max_age.clone()),
            ("max_bytes", self.max_bytes.clone()),
            ("max_records", self.max_records.clone()),
            ("max_per_subject", self.max_per_subject.clone()),
            ("refuse_when_full", self.refuse_when_full.map(Value::from)),
            ("until_consumed", self.until_consumed.map(Value::from)),
            ("cleanup", self.cleanup.clone().map(Value::from)),
            ("max_message_bytes", self.max_message_bytes.clone()),
            ("held_bytes", self.max_pinned_bytes.clone()),
            ("held_age_ms", self.max_pinned_age.clone()),
        ];
        given.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }
}

const COLUMNS: &[Column] = &[
    text("name"),
    count("partitions"),
    count("records"),
    bytes("bytes"),
    text("filters"),
    bytes("held_bytes").wide(),
    text("durability").wide(),
    span("retention.max_age_ms").wide(),
    bytes("retention.max_bytes").wide(),
    text("view").wide(),
];

const PARTITIONS: &[Column] = &[
    text("partition"),
    count("first"),
    count("end"),
    count("records"),
    bytes("bytes"),
    bytes("held_bytes"),
];

impl StreamCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let at = |name: &str| Resource::new(["streams", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["streams"]), part, COLUMNS),
            Self::Show { name } => cx.show_with(&at(name), "logs", PARTITIONS),
            Self::Create { name, filters, partitions, durability, limits } => {
                let body = json!({
                    "filters": filters,
                    "partitions": partitions,
                    "durability": durability,
                    "retention": limits.to_json(),
                });
                cx.change(Method::PUT, &at(name), Some(&body), &format!("made stream {name}"))
            }
            Self::Alter { name, limits } => {
                let changes = limits.to_json();
                if changes.is_empty() {
                    return Err(CliError::usage("nothing is to be changed")
                        .hint("name a limit, such as --max-age 7d"));
                }
                cx.change(
                    Method::PATCH,
                    &at(name),
                    Some(&changes),
                    &format!("changed stream {name}"),
                )
            }
            Self::Delete { name } => cx.delete(&at(name), &format!("stream {name}")),
            Self::Purge { name, partition, below, filter, keep } => {
                cx.confirm(&format!("remove records of stream {name} for good"))?;
                let body = json!({ "partition": partition, "below": below, "filter": filter, "keep": keep });
                cx.purge(&Resource::new(["streams", name, "purge"]), &body, "records")
            }
        }
    }
}
