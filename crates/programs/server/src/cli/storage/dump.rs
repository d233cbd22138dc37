//! `robust-server storage dump`: prints the records of logs in offset order, or the rows of a
//! table.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::ControlFlow;

use broker::LogOwner;
use clap::Args;
use serde_json::json;
use storage::batch::{self, BatchHeader, RecordView};
use storage::{LogId, StoredBatch, StoredCursor};
use storage_journal::inspect::{Contents, DataDir, SkippedOffsets};

use super::{
    CommandError, FormatArgs, OutputFormat, owner_text, owners, put_bytes, put_owner, text, time,
};
use crate::cli::{ConfigArgs, print_error};

/// Number of rows that are fetched at a time.
const PAGE_ROWS: usize = 1_000;
/// Names that `--table` accepts besides those of the state tables.
const CURSORS: &str = "cursors";
const REFERENCES: &str = "references";

#[derive(Debug, Args)]
pub(in crate::cli) struct DumpArgs {
    #[command(flatten)]
    config: ConfigArgs,
    #[command(flatten)]
    selector: DumpSelector,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct DumpSelector {
    #[command(flatten)]
    format: FormatArgs,
    /// Print only this log: a log id, a stream, a partition such as orders/0, or a queue.
    #[arg(long, value_name = "LOG")]
    log: Option<String>,
    /// Start at this offset.
    #[arg(long, value_name = "OFFSET", default_value_t = 0)]
    from: u64,
    /// Print at most this many records or rows.
    #[arg(long, value_name = "COUNT")]
    limit: Option<u64>,
    /// Print the values too.
    #[arg(long)]
    values: bool,
    /// Print the rows of a state table, `cursors` or `references` (queue entries) instead; `storage
    /// inspect` lists the tables.
    #[arg(long, value_name = "TABLE", conflicts_with_all = ["from", "values"])]
    table: Option<String>,
}

impl DumpArgs {
    pub(in crate::cli) fn split(self) -> (ConfigArgs, DumpSelector) {
        (self.config, self.selector)
    }
}

/// Prints the selected records or rows. Returns `true` if no corruption was found.
pub(in crate::cli) fn run(
    data_dir: &DataDir,
    selector: &DumpSelector,
    out: &mut impl Write,
) -> Result<bool, CommandError> {
    let contents = data_dir.contents()?;
    for corruption in contents.corruptions() {
        print_error(&format!("{corruption}; the output ends before the corrupt data"));
    }

    let owners = owners(&contents);
    let logs = select_logs(&contents, &owners, selector.log.as_deref())?;
    let remaining = selector.limit.unwrap_or(u64::MAX);
    let mut dump =
        Dump { selector, owners, remaining, intact: contents.corruptions().is_empty(), out };

    let printed = match selector.table.as_deref() {
        None => dump.records(&contents, &logs),
        Some(CURSORS) => dump.cursors(&contents, &logs),
        Some(REFERENCES) => dump.references(&contents, &logs),
        Some(table) => dump.rows(&contents, table),
    };
    match printed.and_then(|()| dump.out.flush().map_err(CommandError::Output)) {
        Ok(()) => Ok(dump.intact),
        // A reader such as `head` can close the pipe early. The result then covers what was read.
        Err(CommandError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            Ok(dump.intact)
        }
        Err(error) => Err(error),
    }
}

/// Returns the logs that `--log` selects, or all logs without it.
fn select_logs(
    contents: &Contents,
    owners: &BTreeMap<LogId, LogOwner>,
    log: Option<&str>,
) -> Result<Vec<LogId>, CommandError> {
    let all: Vec<LogId> = contents.logs().iter().map(|log| log.log).collect();
    let Some(selector) = log else { return Ok(all) };

    let number = selector.parse::<u64>().ok().map(LogId);
    let is_selected = |log: &LogId| {
        let named = owners.get(log).is_some_and(|owner| match owner {
            LogOwner::Stream(name, partition) => {
                text(name) == selector || format!("{}/{partition}", text(name)) == selector
            }
            LogOwner::Queue(name) => text(name) == selector,
        });
        named || number == Some(*log)
    };

    let selected: Vec<LogId> = all.into_iter().filter(is_selected).collect();
    if selected.is_empty() {
        let line = format!(
            "log {selector:?} not found; `robust-server storage inspect` lists the logs and their \
             ids"
        );
        return Err(CommandError::Failed(line));
    }
    Ok(selected)
}

struct Dump<'a, W> {
    selector: &'a DumpSelector,
    owners: BTreeMap<LogId, LogOwner>,
    /// Number of records or rows that may still be printed.
    remaining: u64,
    /// `true` while no corruption has been found.
    intact: bool,
    out: &'a mut W,
}

impl<W: Write> Dump<'_, W> {
    /// Prints the records that the logs have on the local disk.
    /// Unreadable data is reported and clears `self.intact`, but is not an error.
    fn records(&mut self, contents: &Contents, logs: &[LogId]) -> Result<(), CommandError> {
        let summaries: BTreeMap<_, _> =
            contents.logs().into_iter().map(|summary| (summary.log, summary)).collect();
        for log in logs {
            let summary = &summaries[log];
            let from = self.selector.from.max(summary.first_local);
            let first_wanted = self.selector.from.max(summary.bounds.first);
            if from > first_wanted {
                print_error(&format!(
                    "the records of log {} below offset {from} are only in the object tier, and are \
                     not printed",
                    log.0
                ));
            }

            let mut output_error = None;
            let mut print_batch = |batch: &StoredBatch| match self.batch(*log, from, batch) {
                Ok(()) if self.remaining > 0 => ControlFlow::Continue(()),
                Ok(()) => ControlFlow::Break(()),
                Err(error) => {
                    output_error = Some(error);
                    ControlFlow::Break(())
                }
            };
            let read = contents.read(*log, from, &mut print_batch);
            if let Some(error) = output_error {
                return Err(error.into());
            }

            let skipped = read.unwrap_or_else(|error| {
                self.intact = false;
                print_error(&format!("failed to read the rest of log {}: {error}", log.0));
                SkippedOffsets::default()
            });
            for offsets in skipped.staged {
                print_error(&format!(
                    "the records of log {} at the offsets {} to {} are only in the object tier, and \
                     are not printed",
                    log.0,
                    offsets.start,
                    offsets.end - 1
                ));
            }
            for offsets in skipped.damaged {
                self.intact = false;
                print_error(&format!(
                    "skipped the offsets {} to {} of log {}, because their records are damaged",
                    offsets.start,
                    offsets.end - 1,
                    log.0
                ));
            }
        }
        Ok(())
    }

    /// Prints the records of a batch from the offset `from`. Only a failed output is an error.
    /// An undecodable batch clears `self.intact`.
    fn batch(&mut self, log: LogId, from: u64, batch: &StoredBatch) -> io::Result<()> {
        if BatchHeader::decode(&batch.bytes).is_ok_and(|header| header.is_control()) {
            return Ok(());
        }
        let records = match batch::records(&batch.bytes) {
            Ok(records) => records,
            Err(error) => {
                self.intact = false;
                print_error(&format!(
                    "failed to decode the batch of log {} at offset {}: {error}",
                    log.0, batch.base
                ));
                return Ok(());
            }
        };

        for record in records.iter().filter(|record| record.offset >= from) {
            if self.remaining == 0 {
                return Ok(());
            }
            self.remaining -= 1;

            let index = usize::try_from(record.offset - batch.base).unwrap_or(usize::MAX);
            let subject = batch.subjects.of(index).map(ToString::to_string).unwrap_or_default();
            match self.selector.format.output {
                OutputFormat::Text => self.record_text(log, &subject, record)?,
                OutputFormat::Json => self.record_json(log, &subject, record)?,
            }
        }
        Ok(())
    }

    fn record_text(&mut self, log: LogId, subject: &str, record: &RecordView) -> io::Result<()> {
        let key = record.key.as_ref().map_or("-".to_owned(), |key| text(key));
        let size = record.value.as_ref().map_or("null".to_owned(), |value| value.len().to_string());
        let owner = owner_text(self.owners.get(&log));
        let offset = record.offset;
        let time = time(record.timestamp_ms);
        let subject = text(subject.as_bytes());
        write!(self.out, "{} {owner} {offset} {time} {subject} {key} {size}", log.0)?;
        match &record.value {
            Some(value) if self.selector.values => writeln!(self.out, " {}", text(value)),
            Some(_) | None => writeln!(self.out),
        }
    }

    fn record_json(&mut self, log: LogId, subject: &str, record: &RecordView) -> io::Result<()> {
        let mut object = json!({ "log": log.0 });
        put_owner(&mut object, self.owners.get(&log));
        object["offset"] = json!(record.offset);
        object["timestamp_ms"] = json!(record.timestamp_ms);
        object["subject"] = json!(subject);
        put_bytes(&mut object, "key", record.key.as_ref());
        object["size"] = json!(record.value.as_ref().map(|value| value.len()));
        if self.selector.values {
            put_bytes(&mut object, "value", record.value.as_ref());
        }
        writeln!(self.out, "{object}")
    }

    /// Prints the rows of a table in key order, until `self.remaining` is used up.
    fn rows(&mut self, contents: &Contents, table: &str) -> Result<(), CommandError> {
        let tables = contents.tables();
        if !tables.iter().any(|(name, _)| name == table) {
            let names: Vec<_> = tables.iter().map(|(name, _)| name.as_str()).collect();
            let known = names.join(", ");
            let line = format!(
                "table {table:?} not found; the tables are {known}, {CURSORS} and {REFERENCES}"
            );
            return Err(CommandError::Failed(line));
        }

        let mut from = Vec::new();
        loop {
            let page = contents.rows(table, &from, PAGE_ROWS);
            let Some((last, _)) = page.last() else { return Ok(()) };
            // The smallest key after the last key of this page.
            from = [last.as_ref(), &[0]].concat();

            for (key, value) in &page {
                if self.remaining == 0 {
                    return Ok(());
                }
                self.remaining -= 1;

                match self.selector.format.output {
                    OutputFormat::Text => {
                        writeln!(self.out, "{table} {} {}", text(key), text(value))?
                    }
                    OutputFormat::Json => {
                        let mut object = json!({ "table": table });
                        put_bytes(&mut object, "key", Some(key));
                        put_bytes(&mut object, "value", Some(value));
                        writeln!(self.out, "{object}")?;
                    }
                }
            }
        }
    }

    /// Prints the cursors, which are the positions of consumers in `logs`. All records below the
    /// `floor` of a cursor are acknowledged, and `done` lists its further acknowledged ranges.
    fn cursors(&mut self, contents: &Contents, logs: &[LogId]) -> Result<(), CommandError> {
        let all = contents.cursors(b"", usize::MAX);
        for StoredCursor { name, log, state } in
            all.iter().filter(|cursor| logs.contains(&cursor.log))
        {
            if self.remaining == 0 {
                return Ok(());
            }
            self.remaining -= 1;

            let done: Vec<_> = state.acked.iter().map(|range| [range.start, range.end]).collect();
            let in_flight = state.pending.len();
            match self.selector.format.output {
                OutputFormat::Text => writeln!(
                    self.out,
                    "{} {} {} floor {} done {done:?} in flight {in_flight}",
                    log.0,
                    owner_text(self.owners.get(log)),
                    text(name),
                    state.floor
                )?,
                OutputFormat::Json => {
                    let mut object = json!({ "log": log.0 });
                    put_owner(&mut object, self.owners.get(log));
                    put_bytes(&mut object, "cursor", Some(name));
                    object["floor"] = json!(state.floor);
                    object["done"] = json!(done);
                    object["in_flight"] = json!(in_flight);
                    writeln!(self.out, "{object}")?;
                }
            }
        }
        Ok(())
    }

    /// Prints the references of the queues among `logs`. Each points to a record by its log and
    /// offset.
    fn references(&mut self, contents: &Contents, logs: &[LogId]) -> Result<(), CommandError> {
        for queue in logs {
            let limit = usize::try_from(self.remaining).unwrap_or(usize::MAX);
            for reference in contents.references(*queue, 0, limit) {
                self.remaining -= 1;

                let owner = self.owners.get(queue);
                match self.selector.format.output {
                    OutputFormat::Text => writeln!(
                        self.out,
                        "{} {} queue offset {} log {} offset {} priority {} deliveries {}",
                        queue.0,
                        owner_text(owner),
                        reference.queue_offset,
                        reference.log.0,
                        reference.offset,
                        reference.priority,
                        reference.deliveries
                    )?,
                    OutputFormat::Json => {
                        let mut object = json!({ "queue_log": queue.0 });
                        put_owner(&mut object, owner);
                        object["queue_offset"] = json!(reference.queue_offset);
                        object["log"] = json!(reference.log.0);
                        object["offset"] = json!(reference.offset);
                        object["priority"] = json!(reference.priority);
                        object["deliveries"] = json!(reference.deliveries);
                        writeln!(self.out, "{object}")?;
                    }
                }
            }
        }
        Ok(())
    }
}
