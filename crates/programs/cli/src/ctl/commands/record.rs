//! `robust-ctl records`: reads the records of a stream.

use std::time::Duration;

use super::prelude::*;
use crate::ctl::output::payload::PayloadFormat;
use crate::ctl::output::table::{Column, text, time};
use crate::ctl::units;

/// Arguments of `records`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RecordsArgs {
    /// The stream name.
    stream: String,
    /// The partition.
    #[arg(long, value_name = "N", default_value_t = 0)]
    partition: u32,
    /// Start at this offset.
    #[arg(long, value_name = "N", conflicts_with_all = ["time", "last"])]
    offset: Option<u64>,
    /// Start at a time, such as 2026-01-31T10:00:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = units::instant, conflicts_with = "last")]
    time: Option<i64>,
    /// Show this many records from the end [default: --limit]
    #[arg(long, value_name = "N")]
    last: Option<u32>,
    /// Maximum number of records [default: 10, or 100 with --offset or --time, or no limit with
    /// --follow]
    #[arg(long, value_name = "N")]
    limit: Option<u32>,
    /// Payload format.
    #[arg(long = "as", value_enum, default_value_t, value_name = "FORMAT")]
    format: PayloadFormat,
    /// Keep showing new records as they arrive.
    #[arg(short, long)]
    follow: bool,
}

const COLUMNS: &[Column] =
    &[text("offset"), time("time_ms"), text("subject"), text("value"), text("key").wide()];
/// The columns of a list that contains dead letters.
const DEAD_LETTERS: &[Column] = &[
    text("offset"),
    time("time_ms"),
    text("message_id"),
    text("failed_in"),
    text("origin"),
    text("reason"),
    text("value"),
    text("subject").wide(),
    text("key").wide(),
    text("correlation_id").wide(),
];

/// Maximum long-poll time of one request.
const WAIT: Duration = Duration::from_secs(15);

impl RecordsArgs {
    /// Prints the records.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let page_at = |offset| {
            Resource::new(["streams", &self.stream, "records"])
                .with("partition", Some(self.partition))
                .with("offset", offset)
        };
        let first = page_at(self.offset).with("time", self.time).with("last", self.last);
        let mut page = cx.api.get(&first.with("limit", self.limit))?;

        let mut remaining = self.limit.map_or(usize::MAX, |limit| limit as usize);
        if !self.follow {
            let mut records = items(&mut page);
            records.truncate(remaining);
            return print_records(cx, &records, self.format);
        }

        loop {
            for record in items(&mut page).into_iter().take(remaining) {
                cx.printer.event(&record, || self.format.line(&record))?;
                remaining -= 1;
            }
            if remaining == 0 {
                return Ok(());
            }

            let next = page.get("next").and_then(Value::as_u64);
            // The long poll must return before the request times out.
            let wait = WAIT.min(cx.api.timeout() / 2).as_millis();
            page = cx.api.get(&page_at(next).with("wait", Some(wait)))?;
        }
    }
}

/// Prints records as a table, or unchanged if the output is structured.
pub(super) fn print_records(
    cx: &CommandContext,
    items: &[Value],
    format: PayloadFormat,
) -> CliResult {
    if cx.printer.is_structured() {
        return cx.printer.list(items, COLUMNS);
    }

    let rows: Vec<_> = items.iter().map(|record| table_row(record, format)).collect();
    let has_dead_letters = rows.iter().any(|row| !row["failed_in"].is_null());
    cx.printer.list(&rows, if has_dead_letters { DEAD_LETTERS } else { COLUMNS })
}

/// Prepares a record for the columns of [`COLUMNS`] and [`DEAD_LETTERS`].
fn table_row(record: &Value, format: PayloadFormat) -> Value {
    let mut row = record.clone();
    for name in ["key", "value"] {
        row[name] = format.cell(&record[name]);
    }
    flatten_ids(&mut row);

    let failure = &record["properties"]["failure"];
    for (column, field) in [("failed_in", "name"), ("origin", "origin"), ("reason", "reason")] {
        row[column] = failure[field].clone();
    }
    row
}

/// Copies the ids of a message from its properties to fields that a table can show.
pub(super) fn flatten_ids(message: &mut Value) {
    for name in ["message_id", "correlation_id"] {
        message[name] = PayloadFormat::Text.cell(&message["properties"][name]);
    }
}

/// Takes the items of a response.
pub(super) fn items(page: &mut Value) -> Vec<Value> {
    match page.get_mut("items").map(Value::take) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}
