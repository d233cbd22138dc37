//! `robust-ctl consumer`: shared consumers, such as those of JetStream.

use std::time::Duration;

use super::consumer_config::{PermanentSettings, Settings};
use super::prelude::*;
use crate::ctl::output::table::{Column, count, text, time};
use crate::ctl::units;

/// Subcommands of `consumer`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ConsumerCommand {
    /// List consumers with their pending and unacknowledged messages.
    List {
        /// Show only the consumers of this stream.
        stream: Option<String>,
        #[command(flatten)]
        part: ListArgs,
    },
    /// Show a consumer's settings, progress and clients.
    Show(ConsumerArgs),
    /// Create a durable JetStream consumer.
    #[command(visible_alias = "add")]
    Create {
        #[command(flatten)]
        consumer: ConsumerArgs,
        #[command(flatten)]
        permanent: PermanentSettings,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change the settings of a JetStream consumer, which keeps its position.
    #[command(visible_alias = "edit")]
    Set {
        #[command(flatten)]
        consumer: ConsumerArgs,
        #[command(flatten)]
        settings: Settings,
    },
    /// Show the configuration of a JetStream consumer, as the JetStream API has it.
    Config(ConsumerArgs),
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
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        match self {
            Self::List { stream, part } => {
                let resource = Resource::new(["consumers"]).with("stream", stream.as_ref());
                cx.list(&resource, part, CONSUMERS)
            }
            Self::Show(consumer) => {
                super::lag::show_with_members(cx, &consumer.resource(None), &[])
            }
            Self::Create { consumer, permanent, settings } => {
                let mut body = permanent.fields();
                let at = consumer.resource(Some("config"));
                body.extend(settings.fields());
                cx.change(Method::PUT, &at, Some(&body), &format!("created {}", consumer.label()))
            }
            Self::Set { consumer, settings } => {
                let body = settings.fields();
                let at = consumer.resource(Some("config"));
                if body.is_empty() {
                    return Err(CliError::usage("specify a setting to change"));
                }
                cx.change(Method::PATCH, &at, Some(&body), &format!("changed {}", consumer.label()))
            }
            Self::Config(consumer) => cx.show(&consumer.resource(Some("config"))),
            Self::Pause { consumer, duration } => {
                let ms = duration.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
                let body = json!({ "duration_ms": ms });
                let at = consumer.resource(Some("pause"));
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
