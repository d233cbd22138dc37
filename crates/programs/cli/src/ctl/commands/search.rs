//! `robust-ctl search` and `consumed-by`: find a record, and the consumers that have processed it.

use std::io::{self, IsTerminal, Write};

use admin_api::{Content, Header, SEARCH_LIMIT_MAX, Search};

use super::prelude::*;
use super::record::{flatten_ids, items};
use crate::ctl::output::payload::PayloadFormat;
use crate::ctl::output::table::{Column, count, text, time};
use crate::ctl::units;

/// Arguments of `search` and `queue search`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SearchArgs {
    /// The name of the stream or queue.
    name: String,
    /// A part of the payload, the key or a header's value. The comparison is case-sensitive.
    text: Option<String>,
    /// The whole key.
    #[arg(long, value_name = "TEXT")]
    key: Option<String>,
    /// The whole message id or correlation id.
    #[arg(long, value_name = "TEXT")]
    id: Option<String>,
    /// A header that the record must have, with any value unless one is given. Can be repeated.
    #[arg(long = "header", value_name = "NAME[=VALUE]")]
    headers: Vec<String>,
    /// A subject or filter, such as orders/+/paid.
    #[arg(long, value_name = "FILTER")]
    subject: Option<String>,
    /// A CEL condition, such as 'value.total > 100'.
    #[arg(long = "where", value_name = "EXPRESSION")]
    expression: Option<String>,
    /// The earliest time, such as 2026-01-31T10:00:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = units::instant)]
    since: Option<i64>,
    /// The latest time.
    #[arg(long, value_name = "TIME", value_parser = units::instant)]
    until: Option<i64>,
    /// Search only this partition of a stream.
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Stop after this many matches.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Payload format. As text or JSON, a payload with a schema is shown decoded.
    #[arg(long = "as", value_enum, default_value_t, value_name = "FORMAT")]
    pub(super) format: PayloadFormat,
}

const MATCHES: &[Column] = &[
    text("partition"),
    text("offset"),
    time("time_ms"),
    text("subject"),
    text("key"),
    text("value"),
    text("message_id").wide(),
    text("correlation_id").wide(),
];

/// The sums over the steps of a search.
#[derive(Default)]
struct Totals {
    matches: Vec<Value>,
    scanned: u64,
    withheld: u64,
    expression_failures: u64,
    /// The reason for the first failure of the expression.
    expression_error: Option<String>,
}

impl SearchArgs {
    fn request(&self) -> Search {
        let header = |argument: &String| match argument.split_once('=') {
            Some((name, value)) => {
                Header { name: name.to_owned(), value: Some(Content::Text(value.to_owned())) }
            }
            None => Header { name: argument.clone(), value: None },
        };

        Search {
            key: self.key.clone().map(Content::Text),
            id: self.id.clone(),
            headers: self.headers.iter().map(header).collect(),
            subject: self.subject.clone(),
            text: self.text.clone(),
            expression: self.expression.clone(),
            from_ms: self.since,
            to_ms: self.until,
            partition: self.partition,
            limit: None,
            after: None,
        }
    }

    /// Requests page after page of the search, and adds each to `totals`. Returns `true` if it has
    /// examined all records, and `false` if it has stopped at `--limit`.
    fn search(
        &self,
        cx: &CommandContext,
        collection: &str,
        totals: &mut Totals,
    ) -> CliResult<bool> {
        let resource = Resource::new([collection, &self.name, "search"]);
        let mut request = self.request();
        let mut matches_wanted = self.limit;
        while matches_wanted > 0 {
            request.limit = Some(matches_wanted.min(SEARCH_LIMIT_MAX));
            let mut page = cx.api.send(Method::POST, &resource, Some(&request))?;

            let matches = items(&mut page);
            matches_wanted =
                matches_wanted.saturating_sub(u32::try_from(matches.len()).unwrap_or(u32::MAX));
            totals.matches.extend(matches);

            let number = |name: &str| page[name].as_u64().unwrap_or(0);
            totals.scanned += number("scanned");
            totals.withheld += number("withheld");
            totals.expression_failures += number("expression_failures");
            if totals.expression_error.is_none() {
                totals.expression_error = page["expression_error"].as_str().map(str::to_owned);
            }

            request.after = page["next"].as_str().map(str::to_owned);
            if request.after.is_none() {
                return Ok(true);
            }

            let scanned = totals.scanned;
            let found = totals.matches.len();
            let percent = 100 * scanned / scanned.saturating_add(number("remaining")).max(1);
            show_progress(&format!("{percent}%: examined {scanned} records, found {found}"));
        }
        Ok(false)
    }

    /// Searches a stream, and prints the matches ordered by time.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        self.run_in(cx, "streams", &|mut matches| {
            matches.sort_by_key(|record| record["time_ms"].as_i64());
            if !cx.printer.is_structured() {
                matches.iter_mut().for_each(|record| self.format_match(record));
            }
            cx.printer.list(&matches, MATCHES)
        })
    }

    /// Searches the stream or queue `self.name`. `collection` is its part of the API path, such as
    /// `queues`. After an error, it prints the matches that it has found.
    pub(super) fn run_in(
        &self,
        cx: &CommandContext,
        collection: &str,
        print: &dyn Fn(Vec<Value>) -> CliResult,
    ) -> CliResult {
        let mut totals = Totals::default();
        let result = self.search(cx, collection, &mut totals);
        // Erase the progress line.
        show_progress("");

        let Totals { matches, scanned, withheld, expression_failures, expression_error } = totals;
        if result.is_ok() || !matches.is_empty() {
            print(matches)?;
        }
        if let Some(reason) = expression_error {
            let note = format!("the expression failed for {expression_failures} records: {reason}");
            cx.printer.note(&note)?;
        }
        if withheld > 0 {
            cx.printer.note(&format!("an open transaction hides the newest {withheld} records"))?;
        }

        let is_complete = result?;
        if !is_complete {
            cx.printer.note("the search is incomplete: raise --limit to find more")?;
        } else if cx.printer.is_table() {
            cx.printer.note(&format!("examined {scanned} records"))?;
        }
        Ok(())
    }

    fn format_match(&self, record: &mut Value) {
        let is_text = matches!(self.format, PayloadFormat::Text | PayloadFormat::Json);
        if is_text && record["decoded"].is_string() {
            record["value"] = json!({ "text": record["decoded"] });
        }
        for name in ["key", "value"] {
            record[name] = self.format.cell(&record[name]);
        }
        flatten_ids(record);
    }
}

/// Replaces the current line of standard error, if that is a terminal.
fn show_progress(line: &str) {
    if io::stderr().is_terminal() {
        // A closed standard error must not fail the command.
        let _ = write!(io::stderr(), "\r\x1b[K{line}");
    }
}

/// Arguments of `consumed-by`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ConsumedByArgs {
    /// The stream name.
    stream: String,
    /// The offset of the record.
    offset: u64,
    /// The partition.
    #[arg(long, value_name = "N", default_value_t = 0)]
    partition: u32,
    /// Show only the consumers with this name.
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
}

impl ConsumedByArgs {
    /// Prints the consumers with the state of the record in each.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        const COLUMNS: &[Column] =
            &[text("name"), text("kind"), text("state"), count("deliveries")];
        let offset = self.offset.to_string();
        let resource = Resource::new(["streams", &self.stream, "records", &offset, "consumers"])
            .with("partition", Some(self.partition))
            .with("consumer", self.consumer.as_ref());
        let mut page = cx.api.get(&resource)?;
        cx.printer.list(&items(&mut page), COLUMNS)?;

        match page["truncated"] == true {
            true => cx.printer.note("some consumers are missing: select one with --consumer"),
            false => Ok(()),
        }
    }
}
