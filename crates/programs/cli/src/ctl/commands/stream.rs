//! `robust-ctl stream`, also known as `robust-ctl topic`.

use admin_api::{STREAM_SETTINGS, SettingKind, StreamSetting, StreamSettings};
use clap::builder::{BoolValueParser, PossibleValuesParser, TypedValueParser};
use clap::{Arg, ArgMatches, FromArgMatches};
use serde_json::Map;

use super::prelude::*;
use super::topic::{ConsumeArgs, ProduceArgs, RepublishArgs};
use crate::ctl::output::table::{Column, bytes, count, span, text};
use crate::ctl::units::{count_limit, size_limit, text_or_none, time_limit};

/// Subcommands of `stream`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum StreamCommand {
    /// List streams.
    List {
        /// Include the internal streams, which have the data of the server itself.
        #[arg(long, visible_alias = "all")]
        internal: bool,
        #[command(flatten)]
        part: ListArgs,
    },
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
        settings: SettingArgs,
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
    /// Change a stream's settings. Omitted settings are unchanged, and `none` removes a limit.
    Alter {
        /// The stream name.
        name: String,
        #[command(flatten)]
        settings: SettingArgs,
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

/// The stream settings that were given as flags, under their names in the API.
#[derive(Clone, Debug, Default)]
pub(crate) struct SettingArgs(Map<String, Value>);

impl Args for SettingArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        command.args(STREAM_SETTINGS.iter().map(setting_flag))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut given = Self::default();
        given.update_from_arg_matches(matches)?;
        Ok(given)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for setting in STREAM_SETTINGS {
            if let Some(value) = matches.get_one::<Value>(setting.field) {
                self.0.insert(setting.field.to_owned(), value.clone());
            }
        }
        Ok(())
    }
}

fn setting_flag(setting: &StreamSetting) -> Arg {
    // clap takes only static names.
    let name: &'static str = setting.key().replace('_', "-").leak();
    let flag = Arg::new(setting.field).long(name).help(setting.description.trim_end_matches('.'));

    match setting.kind {
        SettingKind::Duration => flag.value_name("TIME").value_parser(time_limit),
        SettingKind::Size => flag.value_name("SIZE").value_parser(size_limit),
        SettingKind::Count => flag.value_name("N").value_parser(count_limit),
        SettingKind::Text => flag.value_name("TEXT").value_parser(text_or_none),
        SettingKind::Flag => flag
            .value_name("BOOL")
            .value_parser(BoolValueParser::new().map(Value::Bool))
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true"),
        SettingKind::Choice { words, .. } => flag
            .value_name("POLICY")
            .value_parser(PossibleValuesParser::new(words.iter().copied()).map(Value::String)),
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
    span("settings.max_age_ms").wide(),
    bytes("settings.max_bytes").wide(),
    text("view").wide(),
    text("health.message").titled("problem").wide(),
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

const ROUTES: &[Column] = &[text("route"), bytes("bytes"), text("advice")];

const SUBJECTS: &[Column] = &[text("subject"), count("records"), bytes("bytes")];

const MOVES: &[Column] = &[
    text("stream"),
    text("partition"),
    text("from"),
    text("to"),
    count("remaining"),
    text("problem"),
];

/// Prints a stream with its partitions, and with the routes of its bytes if it is a bucket stream.
fn print_stream(cx: &CommandContext, mut stream: Value) -> CliResult {
    if cx.printer.is_table() {
        list_routes(&mut stream);
    }
    cx.print_with_lists(stream, &[("partition_details", PARTITIONS), ("bucket_bytes", ROUTES)])
}

/// Turns the bytes of a bucket stream into the rows of [`ROUTES`], the largest first.
fn list_routes(stream: &mut Value) {
    let Some(fields) = stream.as_object_mut() else { return };
    let advice = fields.remove("bucket_advice").unwrap_or_default();
    let Some(Value::Object(routes)) = fields.remove("bucket_bytes") else { return };

    let mut used: Vec<_> = routes.iter().filter(|(_, bytes)| bytes.as_u64() != Some(0)).collect();
    used.sort_by_key(|(_, bytes)| std::cmp::Reverse(bytes.as_u64()));
    let rows = used
        .into_iter()
        .map(|(route, bytes)| json!({ "route": route, "bytes": bytes, "advice": advice[route] }));
    fields.insert("bucket_bytes".to_owned(), rows.collect());
}

/// Tells the user if a new stream keeps all its records on the disk.
fn note_missing_limit(cx: &CommandContext, spec: &Value) -> CliResult {
    let settings = serde_json::from_value::<StreamSettings>(spec["settings"].clone());
    let can_fill_disk = settings.is_ok_and(|settings| {
        let is_tiered = settings.local_max_age_ms.is_some() || settings.local_max_bytes.is_some();
        settings.is_unlimited() && !is_tiered
    });
    if !can_fill_disk || spec["durability"] == "memory" || !cx.printer.is_table() {
        return Ok(());
    }
    cx.printer
        .note("note: without a limit such as --max-age 7d, the stream grows until the disk is full")
}

/// Tells the user if the next start will undo the change of a stream.
fn warn_if_configured(cx: &CommandContext, stream: &Value) -> CliResult {
    if stream["configured"] != true {
        return Ok(());
    }
    cx.printer.note(
        "warning: the configuration file declares this stream, and the next start applies its \
         settings again; change them there too",
    )
}

impl StreamCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let resource_of = |name: &str| Resource::new(["streams", name]);

        match self {
            Self::List { internal, part } => {
                let resource =
                    Resource::new(["streams"]).with("internal", internal.then_some(true));
                cx.list(&resource, part, COLUMNS)
            }
            Self::Show { name } => print_stream(cx, cx.api.get(&resource_of(name))?),
            Self::Subjects { name } => {
                cx.show_with(&Resource::new(["streams", name, "subjects"]), &[("items", SUBJECTS)])
            }
            Self::Create {
                name,
                filters,
                partitions,
                durability,
                settings: SettingArgs(settings),
            } => {
                let body = json!({
                    "filters": filters,
                    "partitions": partitions,
                    "durability": durability,
                    "settings": settings,
                });
                let done = format!("created stream {name}");
                cx.change(Method::PUT, &resource_of(name), Some(&body), &done)?;
                note_missing_limit(cx, &body)
            }
            Self::CreateView { name, filter } => {
                let view = Resource::new(["views", name]);
                let body = json!({ "filter": filter });
                cx.change(Method::PUT, &view, Some(&body), &format!("created view {name}"))
            }
            Self::Produce(args) => args.run(cx),
            Self::Consume(args) => args.run(cx),
            Self::Republish(args) => args.run(cx),
            Self::Alter { name, settings: SettingArgs(settings) } => {
                if settings.is_empty() {
                    return Err(CliError::usage(format!("no settings given for stream {name}"))
                        .hint("pass at least one setting, such as --max-age 7d"));
                }

                let stream = cx.api.send(Method::PATCH, &resource_of(name), Some(settings))?;
                cx.printer.done(&format!("updated stream {name}"))?;
                warn_if_configured(cx, &stream)
            }
            Self::Move { name, partition, to } => {
                let body = json!({ "partition": partition, "shard": to });
                let done = format!("assigned partition {partition} of stream {name} to shard {to}");
                let resource = Resource::new(["streams", name, "move"]);
                cx.change(Method::POST, &resource, Some(&body), &done)
            }
            Self::Moves(part) => cx.list(&Resource::new(["moves"]), part, MOVES),
            Self::Delete { name } => cx.delete(&resource_of(name), &format!("stream {name}")),
            Self::Purge { name, partition, below, filter, keep, lost } => {
                cx.confirm(&format!("permanently delete records of stream {name}"))?;

                let body = json!({
                    "partition": partition,
                    "below": below,
                    "filter": filter,
                    "keep": keep,
                    "lost": lost,
                });
                cx.purge(&Resource::new(["streams", name, "purge"]), &body, "record")
            }
        }
    }
}
