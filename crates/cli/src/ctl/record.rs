//! `robust-ctl records`: what is in a stream.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::call::CommandContext;
use super::client::Resource;
use super::failure::CliError;
use super::payload::PayloadFormat;
use super::table::{Column, text, time};
use super::units;

/// Which records are shown, and how.
#[derive(Clone, Debug, Args)]
pub(super) struct RecordsArgs {
    /// The stream.
    stream: String,
    /// The partition.
    #[arg(long, value_name = "N", default_value_t = 0)]
    partition: u32,
    /// From this offset on.
    #[arg(long, value_name = "N", conflicts_with_all = ["time", "last"])]
    offset: Option<u64>,
    /// From this time on: 2026-01-31T10:00:00Z, or how long ago: 10m.
    #[arg(long, value_name = "TIME", value_parser = units::instant, conflicts_with = "last")]
    time: Option<i64>,
    /// The last ones [default: 10]
    #[arg(long, value_name = "N")]
    last: Option<u32>,
    /// At most so many.
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: u32,
    /// How payloads are shown.
    #[arg(long = "as", value_enum, default_value_t, value_name = "LOOK")]
    format: PayloadFormat,
    /// Go on with what comes.
    #[arg(short, long)]
    follow: bool,
}

const COLUMNS: &[Column] =
    &[text("offset"), time("time_ms"), text("subject"), text("value"), text("key").wide()];

/// The longest wait for a record in one request.
const WAIT: Duration = Duration::from_secs(15);

impl RecordsArgs {
    /// Shows them.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let at = |offset| {
            Resource::new(["streams", &self.stream, "records"])
                .with("partition", Some(self.partition))
                .with("offset", offset)
        };
        let first = at(self.offset).with("time", self.time).with("last", self.last);
        let first = if self.last.is_none() { first.with("limit", Some(self.limit)) } else { first };
        let mut page = cx.api.get(&first)?;
        if !self.follow {
            return self.show(cx, &items(&mut page));
        }
        loop {
            for record in items(&mut page) {
                cx.printer.event(&record, || self.format.line(&record))?;
            }
            let next = page.get("next").and_then(Value::as_u64);
            // The answer has to come before the patience ends.
            let wait = WAIT.min(cx.api.timeout() / 2).as_millis();
            page = cx.api.get(&at(next).with("wait", Some(wait)))?;
        }
    }

    fn show(&self, cx: &CommandContext, items: &[Value]) -> Result<(), CliError> {
        if cx.printer.is_structured() {
            return cx.printer.list(items, COLUMNS);
        }
        let shown = items.iter().map(|record| {
            let mut shown = record.clone();
            for name in ["key", "value"] {
                shown[name] = json!(self.format.show(&record[name]));
            }
            shown
        });
        cx.printer.list(&shown.collect::<Vec<_>>(), COLUMNS)
    }
}

fn items(page: &mut Value) -> Vec<Value> {
    match page.get_mut("items").map(Value::take) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}
