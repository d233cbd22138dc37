//! `robust-ctl stream`, also known as `robust-ctl topic`.

use serde_json::Map;

use super::prelude::*;
use super::topic::{ConsumeArgs, ProduceArgs, RepublishArgs};
use crate::ctl::output::table::{Column, bytes, count, span, text};
use crate::ctl::units::{count_limit, size_limit, time_limit};

/// Subcommands of `stream`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum StreamCommand {
    /// List streams.
    List(ListArgs),
    /// Show a stream's settings and the offsets of its partitions.
    Show {
        /// The stream name.
        name: String,
    },
    /// Show the largest subjects of a stream.
    Subjects {
        /// The stream name.
        name: String,
    },
    /// Create a stream.
    #[command(visible_alias = "add")]
    Create {
        /// The stream name.
        name: String,
        /// Subjects to capture, in MQTT or NATS spelling, such as factory/# or 'factory.>'. Can be
        /// repeated [default: the stream name]
        #[arg(long = "filter", value_name = "FILTER")]
        filters: Vec<String>,
        /// Number of partitions; 0 selects the server's default.
        #[arg(long, value_name = "N", default_value_t = 0)]
        partitions: u32,
        /// Acknowledge writes after fsync (durable), after the write (async), or immediately
        /// without storing them on disk (memory).
        #[arg(long, value_parser = ["durable", "async", "memory"], default_value = "durable")]
        durability: String,
        #[command(flatten)]
        limits: RetentionArgs,
    },
    /// Create a view, which presents the stored messages of a filter as one topic without copying
    /// them. It is listed, read and deleted like a stream.
    CreateView {
        /// The view name.
        name: String,
        /// The subjects, in MQTT or NATS spelling, such as factory/+/temp.
        #[arg(long, value_name = "FILTER")]
        filter: String,
    },
    /// Write records, which are distributed over the partitions by their keys.
    Produce(ProduceArgs),
    /// Print the records of all partitions as TIME, PARTITION:OFFSET, KEY and VALUE, oldest first.
    Consume(ConsumeArgs),
    /// Send dead letters of RocketMQ groups, pipelines and connectors to their origin again.
    Republish(RepublishArgs),
    /// Change a stream's retention settings. Omitted settings are unchanged, and `none` removes a
    /// limit.
    Alter {
        /// The stream name.
        name: String,
        #[command(flatten)]
        limits: RetentionArgs,
    },
    /// Start to move a partition to another data shard, while its clients keep working.
    Move {
        /// The stream name.
        name: String,
        /// The partition.
        #[arg(long, value_name = "N")]
        partition: u32,
        /// The new shard. The current one cancels a move.
        #[arg(long, value_name = "SHARD")]
        to: u16,
    },
    /// List the partitions that are moving.
    Moves(ListArgs),
    /// Delete a stream and its records.
    Delete {
        /// The stream name.
        name: String,
    },
    /// Permanently delete records of a stream.
    Purge {
        /// The stream name.
        name: String,
        /// Purge only this partition.
        #[arg(long, value_name = "N")]
        partition: Option<u32>,
        /// Purge only records below this offset.
        #[arg(long, value_name = "OFFSET", requires = "partition")]
        below: Option<u64>,
        /// Purge only subjects that match this filter, in MQTT or NATS spelling.
        #[arg(long, value_name = "FILTER")]
        filter: Option<String>,
        /// Keep this many of the newest matching records in each partition.
        #[arg(long, value_name = "N", requires = "filter", default_value_t = 0)]
        keep: u64,
        /// Purge only the records that are in lost objects or that no replica can read.
        #[arg(long, conflicts_with = "filter")]
        lost: bool,
    },
}

/// The retention settings of a stream. `none` removes a limit.
#[derive(Clone, Debug, Args)]
pub(crate) struct RetentionArgs {
    /// Maximum age of a record, such as 7d.
    #[arg(long, value_name = "TIME", value_parser = time_limit)]
    max_age: Option<Value>,
    /// Maximum size of a partition, such as 10GiB.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    max_bytes: Option<Value>,
    /// Maximum number of records per partition.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    max_records: Option<Value>,
    /// Maximum number of records per subject, at most 1,000,000.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    max_per_subject: Option<Value>,
    /// At the limit, drop the oldest records (old) or reject new ones (new).
    #[arg(long, value_parser = ["old", "new"])]
    discard: Option<String>,
    /// Delete records only by the limits (limits), or also once all consumers have acknowledged
    /// them (interest).
    #[arg(long, value_parser = ["limits", "interest"])]
    retention_policy: Option<String>,
    /// Cleanup policy: apply the limits (delete), keep the newest record of each key (compact), or
    /// both.
    #[arg(long, value_parser = ["delete", "compact", "both"])]
    cleanup: Option<String>,
    /// Maximum size of a message.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    max_message_bytes: Option<Value>,
    /// Maximum size of the expired records that one session or queue can pin.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    max_pinned_bytes: Option<Value>,
    /// Maximum time for which a session or queue can pin an expired record.
    #[arg(long, value_name = "TIME", value_parser = time_limit)]
    max_pinned_age: Option<Value>,
    /// Age from which records that are in the object tier leave the local disk.
    #[arg(long, value_name = "TIME", value_parser = time_limit)]
    local_max_age: Option<Value>,
    /// Size of a partition that stays on the local disk once it is in the object tier.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    local_max_bytes: Option<Value>,
    /// The subject in the schema registry that every payload must conform to.
    #[arg(long, value_name = "SUBJECT")]
    schema: Option<String>,
}

impl RetentionArgs {
    /// Returns the given settings under their API field names.
    fn to_json(&self) -> Map<String, Value> {
        let given = [
            ("max_age_ms", self.max_age.clone()),
            ("max_bytes", self.max_bytes.clone()),
            ("max_records", self.max_records.clone()),
            ("max_per_subject", self.max_per_subject.clone()),
            ("discard", self.discard.clone().map(Value::from)),
            ("retention_policy", self.retention_policy.clone().map(Value::from)),
            ("cleanup", self.cleanup.clone().map(Value::from)),
            ("max_message_bytes", self.max_message_bytes.clone()),
            ("max_pinned_bytes", self.max_pinned_bytes.clone()),
            ("max_pinned_age_ms", self.max_pinned_age.clone()),
            ("local_max_age_ms", self.local_max_age.clone()),
            ("local_max_bytes", self.local_max_bytes.clone()),
            ("schema", self.schema.as_deref().map(|name| json!((name != "none").then_some(name)))),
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
    bytes("pinned_bytes").wide(),
    text("durability").wide(),
    span("retention.max_age_ms").wide(),
    bytes("retention.max_bytes").wide(),
    text("view").wide(),
    text("rocketmq_topic").wide(),
];

const PARTITIONS: &[Column] = &[
    text("partition"),
    count("start_offset"),
    count("end_offset"),
    count("records"),
    bytes("bytes"),
    bytes("pinned_bytes"),
    text("shard").wide(),
];

const SUBJECTS: &[Column] = &[text("subject"), count("records"), bytes("bytes")];

const MOVES: &[Column] = &[
    text("stream"),
    text("partition"),
    text("from"),
    text("to"),
    count("remaining"),
    text("problem"),
];

impl StreamCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let at = |name: &str| Resource::new(["streams", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["streams"]), part, COLUMNS),
            Self::Show { name } => cx.show_with(&at(name), &[("partition_details", PARTITIONS)]),
            Self::Subjects { name } => {
                cx.show_with(&Resource::new(["streams", name, "subjects"]), &[("items", SUBJECTS)])
            }
            Self::Create { name, filters, partitions, durability, limits } => {
                let body = json!({
                    "filters": filters,
                    "partitions": partitions,
                    "durability": durability,
                    "retention": limits.to_json(),
                });
                cx.change(Method::PUT, &at(name), Some(&body), &format!("created stream {name}"))
            }
            Self::CreateView { name, filter } => {
                let (view, body) = (Resource::new(["views", name]), json!({ "filter": filter }));
                cx.change(Method::PUT, &view, Some(&body), &format!("created view {name}"))
            }
            Self::Produce(args) => args.run(cx),
            Self::Consume(args) => args.run(cx),
            Self::Republish(args) => args.run(cx),
            Self::Alter { name, limits } => {
                let changes = limits.to_json();
                if changes.is_empty() {
                    return Err(CliError::usage(format!("no settings given for stream {name}"))
                        .hint("pass at least one setting, such as --max-age 7d"));
                }
                let done = format!("updated stream {name}");
                cx.change(Method::PATCH, &at(name), Some(&changes), &done)
            }
            Self::Move { name, partition, to } => {
                let body = json!({ "partition": partition, "shard": to });
                let done = format!("assigned partition {partition} of stream {name} to shard {to}");
                let resource = Resource::new(["streams", name, "move"]);
                cx.change(Method::POST, &resource, Some(&body), &done)
            }
            Self::Moves(part) => cx.list(&Resource::new(["moves"]), part, MOVES),
            Self::Delete { name } => cx.delete(&at(name), &format!("stream {name}")),
            Self::Purge { name, partition, below, filter, keep, lost } => {
                cx.confirm(&format!("permanently delete records of stream {name}"))?;
                let body = json!({ "partition": partition, "below": below, "filter": filter, "keep": keep, "lost": lost });
                cx.purge(&Resource::new(["streams", name, "purge"]), &body, "record")
            }
        }
    }
}
