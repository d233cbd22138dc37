//! `robust-server storage inspect`: lists the contents of a data directory.

use std::collections::BTreeMap;
use std::io::Write;

use broker::LogOwner;
use serde_json::{Map, Value, json};
use storage::LogId;
use storage_journal::inspect::{DataDir, DataFileSummary, Inventory, LogSummary};

use super::{
    CommandError, FormatArgs, OutputFormat, corruptions_json, owner_text, owners, put_owner,
    remove_configuration_files, time, write_missing,
};
use crate::cli::print_error;

/// Prints the inventory. Returns `true` if no corruption was found.
pub(super) fn run(
    data_dir: &DataDir,
    format: FormatArgs,
    out: &mut impl Write,
) -> Result<bool, CommandError> {
    let mut inventory = data_dir.inspect()?;
    remove_configuration_files(&mut inventory.leftovers);
    let owners = data_dir.contents().map(|contents| owners(&contents)).unwrap_or_default();
    match format.output {
        OutputFormat::Json => writeln!(out, "{:#}", as_json(&inventory, &owners))?,
        OutputFormat::Text => as_text(&inventory, &owners, out)?,
    }
    for corruption in &inventory.corruptions {
        print_error(&format!("{corruption}. {}", corruption.part.advice()));
    }
    Ok(inventory.corruptions.is_empty())
}

fn as_json(inventory: &Inventory, owners: &BTreeMap<LogId, LogOwner>) -> Value {
    let segments = inventory.segments.iter().map(|segment| {
        json!({
            "file": segment.file,
            "sequence": segment.sequence,
            "first_lsn": segment.first_lsn,
            "groups": segment.groups,
            "end": segment.end,
            "file_bytes": segment.file_bytes,
            "created_ms": segment.wall_ms,
        })
    });

    let manifest = inventory.manifest.as_ref().map(|manifest| {
        json!({
            "directory_id": hex::encode(manifest.dir_id),
            "boot": manifest.boot,
            "checkpoint_lsn": manifest.lsn,
            "oldest_segment": manifest.wal_oldest,
        })
    });
    let tables = inventory
        .tables
        .iter()
        .map(|table| json!({ "file": table.file, "bytes": table.bytes, "rows": table.entries }));

    let data_files = inventory.data_files.iter().map(|file| {
        json!({
            "files": file.files,
            "kind": kind(file),
            "bytes": file.bytes,
            "logs": file.logs,
            "records": file.records,
            "dead_records": file.dead,
        })
    });
    let pool = inventory.pool.iter();
    let rows: Map<String, Value> =
        inventory.rows.iter().map(|(name, count)| (name.clone(), json!(count))).collect();

    json!({
        "segments": segments.collect::<Vec<_>>(),
        "durable_lsn": inventory.durable_lsn,
        "last_lsn": inventory.last_lsn,
        "pool": pool.map(|(file, bytes)| json!({ "file": file, "bytes": bytes })).collect::<Vec<_>>(),
        "manifest": manifest,
        "state_tables": tables.collect::<Vec<_>>(),
        "data_files": data_files.collect::<Vec<_>>(),
        "logs": inventory.logs.iter().map(|log| log_json(log, owners)).collect::<Vec<_>>(),
        "missing_bytes": inventory.missing_bytes,
        "tables": rows,
        "leftovers": inventory.leftovers,
        "corruptions": corruptions_json(&inventory.corruptions),
    })
}

fn log_json(log: &LogSummary, owners: &BTreeMap<LogId, LogOwner>) -> Value {
    let mut object = json!({ "log": log.log.0 });
    put_owner(&mut object, owners.get(&log.log));
    object["mode"] = json!(mode(log));
    object["start_offset"] = json!(log.bounds.first);
    object["end_offset"] = json!(log.bounds.end);
    object["records"] = json!(log.bounds.records);
    object["bytes"] = json!(log.bounds.bytes);
    object["pinned_bytes"] = json!(log.bounds.pinned_bytes);
    object["extents"] = json!(log.extents);
    object
}

fn mode(log: &LogSummary) -> String {
    format!("{:?}", log.mode).to_lowercase()
}

fn kind(file: &DataFileSummary) -> &'static str {
    if file.dedicated {
        "dedicated"
    } else if file.adopted {
        "adopted"
    } else {
        "pack"
    }
}

fn as_text(
    inventory: &Inventory,
    owners: &BTreeMap<LogId, LogOwner>,
    out: &mut impl Write,
) -> Result<(), CommandError> {
    write_missing(inventory.missing_bytes, out)?;
    writeln!(
        out,
        "segments: durable up to group {}, last group {}",
        inventory.durable_lsn, inventory.last_lsn
    )?;
    for segment in &inventory.segments {
        writeln!(
            out,
            "  {}  groups {}..{}  {} of {} bytes  created {}",
            segment.file,
            segment.first_lsn,
            segment.first_lsn + segment.groups,
            segment.end,
            segment.file_bytes,
            time(segment.wall_ms)
        )?;
    }

    let free: u64 = inventory.pool.iter().map(|(_, bytes)| bytes).sum();
    writeln!(out, "pool: {} free segments, {free} bytes", inventory.pool.len())?;

    match &inventory.manifest {
        None => writeln!(out, "manifest: none (nothing has been flushed yet)")?,
        Some(manifest) => writeln!(
            out,
            "manifest: directory id {}, boot {}, checkpoint at group {}, segments from {}",
            hex::encode(manifest.dir_id),
            manifest.boot,
            manifest.lsn,
            manifest.wal_oldest
        )?,
    }

    writeln!(out, "state tables: {}", inventory.tables.len())?;
    for table in &inventory.tables {
        let rows = table.entries.map_or("unreadable".to_owned(), |rows| format!("{rows} rows"));
        writeln!(out, "  {}  {} bytes  {rows}", table.file, table.bytes)?;
    }

    writeln!(out, "data files: {}", inventory.data_files.len())?;
    for file in &inventory.data_files {
        writeln!(
            out,
            "  {}  {}  {} bytes  {} logs  {} records, {} of them dead",
            file.files.join(" + "),
            kind(file),
            file.bytes,
            file.logs,
            file.records,
            file.dead
        )?;
    }

    logs_as_text(inventory, owners, out)
}

/// Prints the logs, and then the tables and the leftover files. Pinned bytes have expired, but a
/// session or a queue still needs them.
fn logs_as_text(
    inventory: &Inventory,
    owners: &BTreeMap<LogId, LogOwner>,
    out: &mut impl Write,
) -> Result<(), CommandError> {
    writeln!(out, "logs: {}", inventory.logs.len())?;
    for log in &inventory.logs {
        writeln!(
            out,
            "  {}  {}  {}  {}..{}  {} records  {} bytes  {} bytes pinned  {} extents",
            log.log.0,
            owner_text(owners.get(&log.log)),
            mode(log),
            log.bounds.first,
            log.bounds.end,
            log.bounds.records,
            log.bounds.bytes,
            log.bounds.pinned_bytes,
            log.extents
        )?;
    }

    writeln!(out, "tables: {}", inventory.rows.len())?;
    for (name, rows) in &inventory.rows {
        writeln!(out, "  {name}  {rows} rows")?;
    }
    for file in &inventory.leftovers {
        writeln!(out, "leftover file, not needed for recovery: {file}")?;
    }
    Ok(())
}
