//! `robust-server storage`: offline inspection and repair of a data directory.
//!
//! The exit status is 0 if the data is intact or has been repaired, 1 if it is corrupt, and 2 if it
//! cannot be inspected or repaired.

mod dump;
mod inspect;
mod repair;

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use broker::{LogOwner, log_owners};
use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};
use storage::LogId;
use storage_journal::inspect::{Contents, Corruption, DataDir, FileRole, VerifyReport};
use storage_journal::vfs::RealFs;

use super::{ConfigArgs, one_line, print, print_error};
use config::{ConfigHistory, ProtocolSection};

/// Exit status when corruption was found.
const EXIT_CORRUPT: u8 = 1;
/// Exit status when the data directory cannot be inspected.
const EXIT_FAILED: u8 = 2;

#[derive(Debug, Subcommand)]
pub(super) enum StorageCommand {
    /// List the WAL segments, data files, tables and logs.
    Inspect(DataDirArgs),
    /// Read all stored data and report corruption.
    Verify(DataDirArgs),
    /// Quarantine corrupt, truncated and missing data, so that the server can start without it.
    Repair(DataDirArgs),
    /// Turn the directory of a cluster node into that of a single node, after the quorum is lost.
    Detach(DetachArgs),
    /// Print records, or rows of a table.
    Dump(dump::DumpArgs),
}

#[derive(Debug, Args)]
pub(super) struct DataDirArgs {
    #[command(flatten)]
    config: ConfigArgs,
    #[command(flatten)]
    format: FormatArgs,
}

#[derive(Debug, Args)]
pub(super) struct DetachArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Detach a replica that has not caught up, and lose the records that it lacks.
    #[arg(long)]
    accept_missing_records: bool,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct FormatArgs {
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Text)]
    pub(super) output: OutputFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum OutputFormat {
    /// Human-readable text.
    Text,
    /// JSON.
    Json,
}

/// The reason why a storage command failed.
#[derive(Debug)]
pub(super) enum CommandError {
    /// The data directory cannot be inspected; the text is one line.
    Failed(String),
    /// Writing to standard output failed.
    Output(io::Error),
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

impl From<storage_journal::inspect::InspectError> for CommandError {
    fn from(error: storage_journal::inspect::InspectError) -> Self {
        Self::Failed(one_line(error))
    }
}

/// Runs a storage subcommand and returns its exit status.
pub(super) fn run(verb: StorageCommand, sections: &[ProtocolSection]) -> ExitCode {
    // A report is printed after its command has ended, so that a closed pipe cannot hide the result.
    let mut out = Vec::new();
    let result = match verb {
        StorageCommand::Inspect(DataDirArgs { config, format }) => open(config, sections)
            .and_then(|(_, data_dir)| inspect::run(&data_dir, format, &mut out)),
        StorageCommand::Verify(DataDirArgs { config, format }) => open(config, sections)
            .and_then(|(name, data_dir)| verify(&name, &data_dir, format, &mut out)),
        StorageCommand::Repair(DataDirArgs { config, format }) => {
            repair::run(config, sections, format, &mut out)
        }
        StorageCommand::Detach(args) => repair::detach(args, sections, &mut out),
        StorageCommand::Dump(args) => {
            let (config, args) = args.split();
            // A dump can be larger than the memory.
            let mut stdout = BufWriter::new(io::stdout().lock());
            open(config, sections)
                .and_then(|(_, data_dir)| dump::run(&data_dir, &args, &mut stdout))
        }
    };

    let printed = print(&String::from_utf8_lossy(&out)).map_err(CommandError::Failed);
    match printed.and(result) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_CORRUPT),
        Err(CommandError::Output(error)) => {
            print_error(&one_line(error));
            ExitCode::from(EXIT_FAILED)
        }
        Err(CommandError::Failed(line)) => {
            print_error(&line);
            ExitCode::from(EXIT_FAILED)
        }
    }
}

/// Opens and locks the configured data directory. Returns its path as text too.
fn open(
    config: ConfigArgs,
    sections: &[ProtocolSection],
) -> Result<(String, DataDir), CommandError> {
    let (loaded, _) =
        config.load(sections).map_err(|error| CommandError::Failed(one_line(error)))?;
    let path: &Path = &loaded.config.data_dir;
    let name = path.display().to_string();
    let unusable =
        |reason: String| CommandError::Failed(format!("data directory {name}: {reason}"));

    let files = RealFs::read_only(path).map_err(|error| {
        unusable(if error.kind() == io::ErrorKind::NotFound {
            "not found; pass the server's data directory with --data-dir or --config".to_owned()
        } else {
            error.to_string()
        })
    })?;
    let data_dir = DataDir::open(Arc::new(files)).map_err(|error| unusable(one_line(error)))?;
    Ok((name, data_dir))
}

/// Reads all stored data and prints a report. Returns `true` if the data is intact.
fn verify(
    name: &str,
    data_dir: &DataDir,
    format: FormatArgs,
    out: &mut impl Write,
) -> Result<bool, CommandError> {
    let mut report = data_dir.verify()?;
    remove_configuration_files(&mut report.leftovers);
    if let Some(other) =
        report.corruptions.iter().find(|found| found.part == FileRole::OtherVersion)
    {
        return Err(CommandError::Failed(format!("{}. {}", other.reason, other.part.advice())));
    }

    let intact = report.corruptions.is_empty();
    match format.output {
        OutputFormat::Json => writeln!(out, "{:#}", report_json(&report))?,
        OutputFormat::Text => {
            for corruption in &report.corruptions {
                writeln!(out, "{corruption}. {}", corruption.part.advice())?;
            }
            let VerifyReport { segments, groups, tables, data_files, bytes, .. } = &report;
            writeln!(
                out,
                "{name}: {}; {segments} segments with {groups} groups (durable up to group {}), \
                 {data_files} data files, {tables} state tables, {bytes} bytes read",
                if intact { "ok" } else { "CORRUPT" },
                report.durable_lsn,
            )?;
            write_missing(report.missing_bytes, out)?;
            for file in &report.leftovers {
                writeln!(out, "not verified, because recovery does not need it: {file}")?;
            }
        }
    }
    Ok(intact)
}

/// The storage engine lists each file that is not its own, but the server needs these ones.
fn remove_configuration_files(leftovers: &mut Vec<String>) {
    leftovers.retain(|name| !ConfigHistory::uses_file(name));
}

/// Prints a line about the records that a replica has yet to fetch, if there are any.
fn write_missing(bytes: u64, out: &mut impl Write) -> io::Result<()> {
    if bytes == 0 {
        return Ok(());
    }
    writeln!(out, "incomplete: this replica had not caught up, and lacks {bytes} bytes of records")
}

fn report_json(report: &VerifyReport) -> Value {
    json!({
        "ok": report.corruptions.is_empty(),
        "corruptions": corruptions_json(&report.corruptions),
        "segments": report.segments,
        "groups": report.groups,
        "durable_lsn": report.durable_lsn,
        "last_lsn": report.last_lsn,
        "data_files": report.data_files,
        "state_tables": report.tables,
        "bytes_read": report.bytes,
        "missing_bytes": report.missing_bytes,
        "leftovers": report.leftovers,
    })
}

pub(super) fn corruptions_json(corruptions: &[Corruption]) -> Vec<Value> {
    let object = |corruption: &Corruption| {
        json!({
            "file": corruption.file,
            "position": corruption.position,
            "reason": corruption.reason,
            "advice": corruption.part.advice(),
        })
    };
    corruptions.iter().map(object).collect()
}

/// Returns the stream or queue that owns each log, according to the catalog.
pub(super) fn owners(contents: &Contents) -> BTreeMap<LogId, LogOwner> {
    log_owners(contents.rows(broker::CATALOG_TABLE, b"", usize::MAX))
}

/// Formats the owner of a log, including the partition of a stream.
pub(super) fn owner_text(owner: Option<&LogOwner>) -> String {
    match owner {
        Some(LogOwner::Stream(name, partition)) => format!("{}/{partition}", text(name)),
        Some(LogOwner::Queue(name)) => format!("queue:{}", text(name)),
        None => "-".to_owned(),
    }
}

/// Adds the owner of a log to a JSON object.
pub(super) fn put_owner(object: &mut Value, owner: Option<&LogOwner>) {
    match owner {
        Some(LogOwner::Stream(name, partition)) => {
            object["stream"] = json!(String::from_utf8_lossy(name));
            object["partition"] = json!(partition);
        }
        Some(LogOwner::Queue(name)) => {
            object["queue"] = json!(String::from_utf8_lossy(name));
        }
        None => {}
    }
}

/// Formats bytes as text if they are printable, and otherwise in hexadecimal with the prefix `0x`.
pub(super) fn text(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        Ok(_) | Err(_) => format!("0x{}", hex::encode(bytes)),
    }
}

/// Adds bytes to a JSON object: as text under `name` if they are UTF-8, and otherwise under
/// `<name>_hex`.
pub(super) fn put_bytes(object: &mut Value, name: &str, bytes: Option<&Bytes>) {
    match bytes.map(|bytes| (bytes, std::str::from_utf8(bytes))) {
        None => object[name] = Value::Null,
        Some((_, Ok(text))) => object[name] = json!(text),
        Some((bytes, Err(_))) => object[format!("{name}_hex")] = json!(hex::encode(bytes)),
    }
}

/// Formats milliseconds since the Unix epoch according to RFC 3339.
pub(super) fn time(ms: i64) -> String {
    let days = ms.div_euclid(86_400_000);
    let rest = ms.rem_euclid(86_400_000);

    // This is Howard Hinnant's algorithm `civil_from_days`.
    // Days since 0000-03-01, in eras of 400 years; a year begins in March.
    let shifted = days + 719_468;
    let era = shifted.div_euclid(146_097);
    let day_of_era = shifted.rem_euclid(146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    let march_year = year_of_era + era * 400;
    let year = if month <= 2 { march_year + 1 } else { march_year };

    let hour = rest / 3_600_000;
    let minute = rest / 60_000 % 60;
    let second = rest / 1_000 % 60;
    let milli = rest % 1_000;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_formatted_as_rfc_3339() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_767_225_599_999, "2025-12-31T23:59:59.999Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(time(ms), text);
        }
    }

    #[test]
    fn unprintable_bytes_are_formatted_as_hex() {
        assert_eq!(text("grün".as_bytes()), "grün");
        assert_eq!(text(b"a\n"), "0x610a");
        assert_eq!(text(&[0xff, 0]), "0xff00");
    }
}
