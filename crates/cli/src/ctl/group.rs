//! `robust-ctl group`: consumer groups, how far they are, and moved to another place.

use clap::{ArgGroup, Args, Subcommand};
use serde_json::{Value, json};
use ureq::http::Method;

use super::call::{CommandContext, ListArgs};
use super::client::Resource;
use super::failure::CliError;
use super::table::{Column, count, text};
use super::units;

/// What can be done with groups.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum GroupCommand {
    /// List the groups with their lag.
    List(ListArgs),
    /// Show where a group stands.
    Show {
        /// The group.
        name: String,
    },
    /// Have a group go on at another place. Its consumers must have stopped.
    ResetOffsets(ResetOffsetsArgs),
    /// Forget a group and where it stood.
    Delete {
        /// The group.
        name: String,
    },
}

/// Where a group goes on.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("place").required(true))]
pub(super) struct ResetOffsetsArgs {
    /// The group.
    name: String,
    /// At the first record.
    #[arg(long, group = "place")]
    earliest: bool,
    /// Behind the last record.
    #[arg(long, group = "place")]
    latest: bool,
    /// At this offset, or the nearest that there is.
    #[arg(long, value_name = "N", group = "place")]
    offset: Option<u64>,
    /// At this time: 2026-01-31T10:00:00Z, or how long ago: 10m.
    #[arg(long, value_name = "TIME", value_parser = units::instant, group = "place")]
    time: Option<i64>,
    /// So many records forth, or back: --by=-100.
    #[arg(long, value_name = "N", allow_negative_numbers = true, group = "place")]
    by: Option<i64>,
    /// Only in this stream.
    #[arg(long, value_name = "STREAM")]
    stream: Option<String>,
    /// Only in this partition.
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Only show what would change.
    #[arg(long)]
    dry_run: bool,
}

const GROUPS: &[Column] = &[text("name"), text("state"), count("members"), count("lag")];
const OFFSETS: &[Column] =
    &[text("stream"), text("partition"), count("offset"), count("end"), count("lag")];
const CHANGES: &[Column] = &[text("stream"), text("partition"), count("from"), count("to")];

impl GroupCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let at = |name: &str| Resource::new(["groups", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["groups"]), part, GROUPS),
            Self::Show { name } => cx.show_with(&at(name), "positions", OFFSETS),
            Self::ResetOffsets(args) => args.run(cx),
            Self::Delete { name } => cx.delete(&at(name), &format!("group {name}")),
        }
    }
}

impl ResetOffsetsArgs {
    fn offset_spec(&self) -> Value {
        match (self.offset, self.time, self.by) {
            (Some(offset), ..) => json!({ "offset": offset }),
            (_, Some(time), _) => json!({ "time": time }),
            (.., Some(by)) => json!({ "by": by }),
            _ if self.latest => json!("latest"),
            _ => json!("earliest"),
        }
    }

    fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let resource = Resource::new(["groups", &self.name, "rewind"]);
        let send = |dry_run| {
            let (stream, partition) = (&self.stream, self.partition);
            let to = self.offset_spec();
            let body =
                json!({ "to": to, "stream": stream, "partition": partition, "dry_run": dry_run });
            cx.api.send(Method::POST, &resource, Some(&body))
        };
        if !self.dry_run {
            cx.confirm(&format!("have group {} go on elsewhere", self.name))?;
        }
        let response = send(self.dry_run)?;
        if cx.printer.is_structured() {
            return cx.printer.one(&response);
        }
        let changes =
            response.get("items").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
        cx.printer.list(changes, CHANGES)?;
        if self.dry_run { cx.printer.note("nothing was changed") } else { Ok(()) }
    }
}
