//! `robust-ctl kv`: the buckets and keys of the key-value store.

use std::time::Duration;

use super::prelude::*;
use super::record::items;
use crate::ctl::output::payload::{PayloadArgs, PayloadFormat, bytes_of, content};
use crate::ctl::output::table::{Column, bytes, count, escape, instant, span, text, time};
use crate::ctl::units;

/// Subcommands of `kv`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum KvCommand {
    /// List the buckets.
    List(ListArgs),
    /// Show a bucket's size and limits.
    Show {
        /// The bucket name.
        bucket: String,
    },
    /// Create a bucket.
    #[command(visible_alias = "add")]
    Create(CreateArgs),
    /// Delete a bucket and all its keys.
    DeleteBucket {
        /// The bucket name.
        bucket: String,
    },
    /// List the keys of a bucket with their values.
    Keys {
        /// The bucket name.
        bucket: String,
        #[command(flatten)]
        part: ListArgs,
    },
    /// Write the value of a key to standard output, unchanged. `-o json` adds its revision.
    Get(KeyArgs),
    /// Set the value of a key.
    Put {
        #[command(flatten)]
        key: KeyArgs,
        #[command(flatten)]
        payload: PayloadArgs,
        /// Fail unless the key has this revision, or with 0 unless it has no value.
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
    /// Delete a key. Its history stays.
    #[command(visible_aliases = ["rm", "del"])]
    Delete {
        #[command(flatten)]
        key: KeyArgs,
        /// Fail unless the key has this revision.
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
        /// Also remove the history of the key.
        #[arg(long)]
        purge: bool,
    },
    /// Show the stored revisions of a key, oldest first.
    History(KeyArgs),
    /// Show changes as they happen.
    Watch(WatchArgs),
}

/// The arguments that name a key.
#[derive(Clone, Debug, Args)]
pub(crate) struct KeyArgs {
    /// The bucket name.
    bucket: String,
    /// The key.
    key: String,
}

/// Arguments of `kv create`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CreateArgs {
    /// The bucket name.
    bucket: String,
    /// The number of revisions that each key keeps, up to 64.
    #[arg(long, value_name = "N", default_value_t = 1)]
    history: u32,
    /// Remove a revision at this age, such as 24h.
    #[arg(long, visible_alias = "ttl", value_name = "TIME", value_parser = units::time_limit)]
    max_age: Option<Value>,
    /// Reject writes beyond this total size, such as 1GiB.
    #[arg(long, value_name = "SIZE", value_parser = units::size)]
    max_bytes: Option<u64>,
    /// Reject a value above this size, such as 64KiB.
    #[arg(long, value_name = "SIZE", value_parser = units::size)]
    max_value_bytes: Option<u64>,
    /// Keep the bucket only in memory.
    #[arg(long)]
    memory: bool,
}

/// Arguments of `kv watch`.
#[derive(Clone, Debug, Args)]
pub(crate) struct WatchArgs {
    /// The bucket name.
    bucket: String,
    /// A key, which can have the wildcards * and >, such as 'line1.>' [default: all keys]
    key: Option<String>,
    /// Start at this revision; 1 shows all stored ones first [default: the next change]
    #[arg(long, value_name = "N")]
    from: Option<u64>,
    /// Exit after this many revisions.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Value format.
    #[arg(long = "as", value_enum, default_value_t, value_name = "FORMAT")]
    format: PayloadFormat,
}

const BUCKETS: &[Column] = &[
    text("name"),
    count("revisions"),
    bytes("bytes"),
    count("history"),
    span("max_age_ms"),
    bytes("max_bytes").wide(),
    bytes("max_value_bytes").wide(),
    text("memory").wide(),
    text("stream").wide(),
];
const KEYS: &[Column] =
    &[text("key"), text("revision"), time("time_ms"), bytes("bytes"), text("value")];
const REVISIONS: &[Column] =
    &[text("revision"), time("time_ms"), text("operation"), text("value"), text("key").wide()];

/// Maximum long-poll time of one request.
const WAIT: Duration = Duration::from_secs(15);

fn show_value(entry: &mut Value) {
    entry["value"] = PayloadFormat::default().show(&entry["value"]).into();
}

fn revisions(bucket: &str, key: Option<&String>, from: Option<u64>) -> Resource {
    Resource::new(["kv", bucket, "revisions"]).with("key", key).with("from", from)
}

impl KvCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let bucket_resource = |bucket: &str| Resource::new(["kv", bucket]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["kv"]), part, BUCKETS),
            Self::Show { bucket } => cx.show(&bucket_resource(bucket)),
            Self::Create(args) => {
                let body = json!({
                    "history": args.history,
                    "max_age_ms": args.max_age,
                    "max_bytes": args.max_bytes,
                    "max_value_bytes": args.max_value_bytes,
                    "memory": args.memory,
                });
                let done = format!("created bucket {}", args.bucket);
                cx.change(Method::PUT, &bucket_resource(&args.bucket), Some(&body), &done)
            }
            Self::DeleteBucket { bucket } => {
                cx.delete(&bucket_resource(bucket), &format!("bucket {bucket}"))
            }

            Self::Keys { bucket, part } => {
                cx.list_formatted(&Resource::new(["kv", bucket, "keys"]), part, KEYS, show_value)
            }
            Self::Get(key) => {
                let entry = cx.api.get(&key.resource())?;
                if cx.printer.is_structured() {
                    return cx.printer.one(&entry);
                }
                cx.printer.value_bytes(&bytes_of(&entry["value"]).unwrap_or_default())
            }
            Self::Put { key, payload, revision } => {
                let Some(value) = payload.read()? else {
                    return Err(CliError::usage("a key cannot have a null value; use `kv delete`"));
                };
                let body = json!({ "value": content(value), "revision": revision });
                let written = cx.api.send(Method::PUT, &key.resource(), Some(&body))?;
                let done = format!("stored revision {} of {}", written["revision"], key.key);
                cx.printer.outcome(&written, &done)
            }
            Self::Delete { key, revision, purge } => {
                let resource = key.resource().with("revision", *revision);
                let label = format!("key {} of bucket {}", key.key, key.bucket);
                cx.delete(&resource.with("purge", purge.then_some(true)), &label)
            }
            Self::History(key) => key.print_history(cx),
            Self::Watch(args) => args.run(cx),
        }
    }
}

impl KeyArgs {
    fn resource(&self) -> Resource {
        Resource::new(["kv", &self.bucket, "keys", &self.key])
    }

    fn print_history(&self, cx: &CommandContext) -> CliResult {
        let mut entries = Vec::new();
        let mut from = None;
        loop {
            let mut page = cx.api.get(&revisions(&self.bucket, Some(&self.key), from))?;
            entries.extend(items(&mut page));
            from = page["next"].as_u64();
            if page["remaining"].as_u64().unwrap_or(0) == 0 {
                break;
            }
        }

        if !cx.printer.is_structured() {
            entries.iter_mut().for_each(show_value);
        }
        cx.printer.list(&entries, REVISIONS)
    }
}

impl WatchArgs {
    /// Prints new revisions, or those from `self.from`, until `self.count` have been printed.
    fn run(&self, cx: &CommandContext) -> CliResult {
        let mut from = self.from;
        if from.is_none() {
            let bucket = cx.api.get(&Resource::new(["kv", &self.bucket]))?;
            from = bucket["revision"].as_u64().map(|last| last + 1);
        }

        // The long poll must return before the request times out.
        let wait = WAIT.min(cx.api.timeout() / 2);
        let mut remaining = self.count.unwrap_or(u64::MAX);
        loop {
            let next = revisions(&self.bucket, self.key.as_ref(), from);
            let mut page = cx.api.get(&next.with("wait", Some(wait.as_millis())))?;
            for entry in items(&mut page) {
                cx.printer.event(&entry, || self.line(&entry))?;
                remaining -= 1;
                if remaining == 0 {
                    return Ok(());
                }
            }
            from = page["next"].as_u64();
        }
    }

    fn line(&self, entry: &Value) -> String {
        let field = |name: &str| escape(entry[name].as_str().unwrap_or_default());
        let timestamp = instant(entry["time_ms"].as_u64().unwrap_or(0));
        let revision = &entry["revision"];
        let value = self.format.show(&entry["value"]);
        format!("{timestamp}  {revision}  {}  {}  {value}\n", field("operation"), field("key"))
    }
}
