//! `robust-ctl stream produce`, `consume` and `republish`, which cover all partitions of a stream.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader};
use std::time::Duration;

use super::message::{header, headers_json};
use super::prelude::*;
use super::record::items;
use crate::ctl::output::payload::{PayloadFormat, content};
use crate::ctl::output::table::instant;
use crate::ctl::units;

/// Maximum number of records per request of `produce`.
const BATCH_RECORDS: usize = 500;
/// The size of the lines at which `produce` sends a request, in bytes.
const BATCH_BYTES: usize = 128 << 10;
/// Maximum number of records that `consume` buffers for all partitions, and for each of them.
const BUFFERED_RECORDS: u64 = 10_000;
const PAGE_RECORDS: u64 = 500;
/// Interval at which `consume --follow` looks for new records.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Arguments of `stream produce`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ProduceArgs {
    /// The stream name.
    name: String,
    /// The payloads, one for each record [default: the lines of standard input]
    values: Vec<String>,
    /// The key of all records. Records with the same key have the same partition.
    #[arg(short, long, value_name = "TEXT")]
    key: Option<String>,
    /// Take the key of each record from the text before this separator, such as a colon.
    #[arg(long, value_name = "CHAR", conflicts_with = "key")]
    key_separator: Option<char>,
    /// A header. Can be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(String, String)>,
    /// The partition [default: selected by the key, or else each partition in turn]
    #[arg(short, long, value_name = "N")]
    partition: Option<u32>,
    /// The subject, for a stream that captures several.
    #[arg(long, value_name = "SUBJECT")]
    subject: Option<String>,
}

impl ProduceArgs {
    /// Writes the records and prints their positions.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        if self.values.is_empty() {
            return self.send_standard_input(cx);
        }
        let records: Vec<_> =
            self.values.iter().map(|value| self.record(value.as_bytes())).collect();
        records.chunks(BATCH_RECORDS).try_for_each(|batch| self.send(cx, batch))
    }

    /// Writes each line of standard input as a record.
    fn send_standard_input(&self, cx: &CommandContext) -> CliResult {
        let mut input = BufReader::with_capacity(BATCH_BYTES, io::stdin().lock());
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        let mut line = Vec::new();
        loop {
            line.clear();
            let line_bytes = input
                .read_until(b'\n', &mut line)
                .map_err(|error| CliError::local("failed to read standard input", error))?;
            let is_end = line_bytes == 0;
            if !is_end {
                let text = line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n"));
                batch.push(self.record(text.unwrap_or(&line)));
                batch_bytes += line_bytes;
            }

            // A line must not wait for further input.
            let would_wait = !input.buffer().contains(&b'\n');
            let is_full = batch.len() == BATCH_RECORDS || batch_bytes >= BATCH_BYTES;
            if !batch.is_empty() && (would_wait || is_full) {
                self.send(cx, &std::mem::take(&mut batch))?;
                batch_bytes = 0;
            }
            if is_end {
                return Ok(());
            }
        }
    }

    fn record(&self, line: &[u8]) -> Value {
        let split = self.key_separator.map(String::from).and_then(|separator| {
            let key_end =
                line.windows(separator.len()).position(|part| part == separator.as_bytes())?;
            Some((Some(&line[..key_end]), &line[key_end + separator.len()..]))
        });
        let (key, value) = split.unwrap_or((self.key.as_deref().map(str::as_bytes), line));
        json!({
            "key": key.map(|key| content(key.to_vec())),
            "value": content(value.to_vec()),
            "headers": headers_json(&self.headers),
            "partition": self.partition,
            "subject": self.subject,
        })
    }

    fn send(&self, cx: &CommandContext, records: &[Value]) -> CliResult {
        let resource = Resource::new(["streams", &self.name, "records"]);
        let body = json!({ "records": records });
        let mut response = cx.api.send(Method::POST, &resource, Some(&body))?;

        for position in items(&mut response) {
            let partition = &position["partition"];
            let offset = &position["offset"];
            let line = || format!("stored in partition {partition} at offset {offset}\n");
            cx.printer.event(&position, line)?;
        }
        Ok(())
    }
}

/// Arguments of `stream consume`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ConsumeArgs {
    /// The stream name.
    name: String,
    /// Read only this partition.
    #[arg(short, long, value_name = "N")]
    partition: Option<u32>,
    /// Start at this offset in each partition [default: the oldest record]
    #[arg(long, value_name = "N", conflicts_with_all = ["time", "new"])]
    offset: Option<u64>,
    /// Start at a time, such as 2026-01-31T10:00:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = units::instant, conflicts_with = "new")]
    time: Option<i64>,
    /// Show only the records that arrive from now on. This implies --follow.
    #[arg(long)]
    new: bool,
    /// Keep showing new records as they arrive.
    #[arg(short, long)]
    follow: bool,
    /// Exit after this many records.
    #[arg(short = 'n', long, visible_alias = "count", value_name = "N")]
    limit: Option<u64>,
    /// Payload format.
    #[arg(long = "as", value_enum, default_value_t, value_name = "FORMAT")]
    format: PayloadFormat,
}

/// The position of `consume` in one partition.
struct Cursor {
    partition: u64,
    /// The next offset to request, or `None` to start at `--time`.
    next: Option<u64>,
    /// The offset at which this round ends.
    end: u64,
    buffered: VecDeque<Value>,
}

impl ConsumeArgs {
    /// Prints the records of all partitions, merged by their time. No group position changes.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let mut cursors = Vec::new();
        let mut remaining = self.limit.unwrap_or(u64::MAX);
        loop {
            self.update_cursors(cx, &mut cursors)?;
            let page_size = (BUFFERED_RECORDS / cursors.len().max(1) as u64).clamp(1, PAGE_RECORDS);

            while remaining > 0 {
                // The oldest record is known only when each partition has its next one buffered.
                for cursor in &mut cursors {
                    self.fill(cx, cursor, page_size.min(remaining))?;
                }
                let heads = cursors.iter_mut().filter(|cursor| !cursor.buffered.is_empty());
                let oldest = heads.min_by_key(|cursor| cursor.buffered[0]["time_ms"].as_i64());
                let Some(record) = oldest.and_then(|cursor| cursor.buffered.pop_front()) else {
                    break;
                };
                cx.printer.event(&record, || self.line(&record))?;
                remaining -= 1;
            }

            let is_following = self.follow || self.new;
            if remaining == 0 || !is_following {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Reads the end of each partition, and adds a cursor for each new one.
    fn update_cursors(&self, cx: &CommandContext, cursors: &mut Vec<Cursor>) -> CliResult {
        let stream = cx.api.get(&Resource::new(["streams", &self.name]))?;
        let partitions = stream["partition_details"].as_array().into_iter().flatten();
        let selected = partitions
            .filter(|details| self.partition.is_none_or(|only| details["partition"] == only));

        let is_first_round = cursors.is_empty();
        for (index, details) in selected.enumerate() {
            let [partition, start, end] = ["partition", "start_offset", "end_offset"]
                .map(|field| details[field].as_u64().unwrap_or(0));
            if let Some(cursor) = cursors.get_mut(index) {
                // Retention can have removed the records at the cursor.
                cursor.next = cursor.next.map(|next| next.max(start));
                cursor.end = end;
                continue;
            }

            let next = if !is_first_round {
                // The partition was added while following, so all its records are new.
                Some(start)
            } else if self.time.is_some() {
                // The offset is not known yet. `fill` asks for the first page by time.
                None
            } else if self.new {
                Some(end)
            } else {
                Some(self.offset.unwrap_or(0).max(start))
            };
            cursors.push(Cursor { partition, next, end, buffered: VecDeque::new() });
        }

        if cursors.is_empty()
            && let Some(partition) = self.partition
        {
            let text = format!("partition {partition} of stream {:?} not found", self.name);
            return Err(CliError::new(ErrorClass::NotFound, text));
        }
        Ok(())
    }

    /// Fetches records until the cursor has one or has reached its end.
    fn fill(&self, cx: &CommandContext, cursor: &mut Cursor, limit: u64) -> CliResult {
        while cursor.buffered.is_empty() && cursor.next.is_none_or(|next| next < cursor.end) {
            // With `--time`, the cursor has no offset until the first page has been read by time.
            let start_time = if cursor.next.is_none() { self.time } else { None };
            let resource = Resource::new(["streams", &self.name, "records"])
                .with("partition", Some(cursor.partition))
                .with("offset", cursor.next)
                .with("time", start_time)
                .with("limit", Some(limit));
            let mut page = cx.api.get(&resource)?;

            let next = page["next"].as_u64().unwrap_or(u64::MAX);
            // Stop at this offset if the page makes no progress, because an open transaction then
            // hides the rest of the partition.
            if cursor.next.is_some_and(|before| next <= before) {
                cursor.end = next;
            }
            cursor.next = cursor.next.max(Some(next));

            for mut record in items(&mut page) {
                record["partition"] = cursor.partition.into();
                cursor.buffered.push_back(record);
            }
        }
        Ok(())
    }

    fn line(&self, record: &Value) -> String {
        let time = record["time_ms"].as_u64().map_or_else(|| "-".to_owned(), instant);
        let [key, value] = ["key", "value"].map(|field| self.format.show(&record[field]));
        format!("{time}  {}:{}  {key}  {value}\n", record["partition"], record["offset"])
    }
}

/// Arguments of `stream republish`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RepublishArgs {
    /// The stream that holds the dead letters, such as rocketmq.dlq.billing.
    name: String,
    /// The offset of the dead letter, or of the first one.
    #[arg(long, value_name = "N")]
    offset: u64,
    /// The offset of the last dead letter [default: --offset]
    #[arg(long, value_name = "N")]
    last_offset: Option<u64>,
    /// The partition.
    #[arg(short, long, value_name = "N", default_value_t = 0)]
    partition: u32,
    /// Publish the messages to this subject instead.
    #[arg(long, value_name = "SUBJECT")]
    to_subject: Option<String>,
}

impl RepublishArgs {
    /// Republishes the range with as many requests as it needs, and prints the totals.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let resource = Resource::new(["streams", &self.name, "republish"]);
        let mut offset = self.offset;
        let mut republished = 0;
        let mut skipped = 0;
        loop {
            let body = json!({
                "partition": self.partition,
                "offset": offset,
                "last_offset": self.last_offset,
                "to_subject": self.to_subject,
            });
            let result = cx.api.send(Method::POST, &resource, Some(&body))?;
            republished += result["republished"].as_u64().unwrap_or(0);
            skipped += result["skipped"].as_u64().unwrap_or(0);

            let Some(next) = result["next"].as_u64().filter(|next| *next > offset) else { break };
            offset = next;
        }

        cx.printer.one(&json!({ "republished": republished, "skipped": skipped }))
    }
}
