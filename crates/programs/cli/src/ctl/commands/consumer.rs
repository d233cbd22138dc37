//! `robust-ctl consumer`: shared consumers, such as those of JetStream.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use ureq::http::Method;

use crate::ctl::command_context::{CommandContext, ListArgs};
use crate::ctl::error::CliError;
use crate::ctl::http::Resource;
use crate::ctl::output::table::{Column, count, text, time};
use crate::ctl::units;

/// Subcommands of `consumer`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ConsumerCommand {
    /// List consumers with their pending and unacknowledged messages.
    #[command(visible_alias = "ls")]
    List {
        /// Show only the consumers of this stream.
        stream: Option<String>,
        #[command(flatten)]
        part: ListArgs,
    },
    /// Show a consumer's settings and progress.
    #[command(visible_aliases = ["describe", "info"])]
    Show(ConsumerArgs),
    /// Stop the deliveries of a consumer.
    Pause {
        #[command(flatten)]
        consumer: ConsumerArgs,
        /// Resume after this time, such as 10m [default: never].
        #[arg(long = "for", value_name = "TIME", value_parser = units::time)]
        duration: Option<Duration>,
    },
    /// End the pause of a consumer.
    Resume(ConsumerArgs),
    /// Delete a consumer and its position.
    #[command(visible_alias = "rm")]
    Delete(ConsumerArgs),
}

/// The arguments that name a consumer.
#[derive(Clone, Debug, Args)]
pub(crate) struct ConsumerArgs {
    /// The stream name.
    stream: String,
    /// The consumer name.
    name: String,
    /// The partition, if the stream has several.
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
}

const CONSUMERS: &[Column] = &[
    text("name"),
    text("stream"),
    text("partition"),
    count("pending"),
    count("unacked"),
    count("redelivered"),
    count("waiting").wide(),
    text("filters").wide(),
    time("paused_until_ms"),
    text("stopped"),
];

impl ConsumerArgs {
    fn resource(&self, action: Option<&str>) -> Resource {
        let segments = ["consumers", &self.stream, &self.name].into_iter().chain(action);
        Resource::new(segments).with("partition", self.partition)
    }

    fn label(&self) -> String {
        format!("consumer {} of stream {}", self.name, self.stream)
    }
}

impl ConsumerCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        match self {
            Self::List { stream, part } => {
                let resource = Resource::new(["consumers"]).with("stream", stream.as_ref());
                cx.list(&resource, part, CONSUMERS)
            }
            Self::Show(consumer) => cx.show(&consumer.resource(None)),
            Self::Pause { consumer, duration } => {
                let ms = duration.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
                let (body, at) = (json!({ "duration_ms": ms }), consumer.resource(Some("pause")));
                cx.change(Method::POST, &at, Some(&body), &format!("paused {}", consumer.label()))
            }
            Self::Resume(consumer) => {
                let done = format!("resumed {}", consumer.label());
                cx.change(Method::POST, &consumer.resource(Some("resume")), None::<&()>, &done)
            }
            Self::Delete(consumer) => cx.delete(&consumer.resource(None), &consumer.label()),
        }
    }
}
