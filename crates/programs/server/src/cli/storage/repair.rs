//! `robust-server storage repair`: quarantines damage and prints what was lost. Also `detach`, the
//! other command that writes.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use broker::{CATALOG_TABLE, LogOwner, log_owners};
use serde_json::json;
use storage::Engine;
use storage_journal::inspect::{DataDir, InspectError};
use storage_journal::vfs::RealFs;

use super::{CommandError, DetachArgs, FormatArgs, OutputFormat, put_owner};
use crate::cli::init::become_owner;
use crate::cli::{ConfigArgs, one_line};
use config::ProtocolSection;
use node::registry::engines::journal_options;

/// Repairs the configured data directory. Returns `true`, because the directory is then intact.
pub(super) fn run(
    config: ConfigArgs,
    sections: &[ProtocolSection],
    format: FormatArgs,
    out: &mut impl Write,
) -> Result<bool, CommandError> {
    let (loaded, _) =
        config.load(sections).map_err(|error| CommandError::Failed(one_line(error)))?;
    let path = &loaded.config.data_dir;
    let name = loaded.config.data_dir.display();
    let failed = |reason: String| CommandError::Failed(format!("data directory {name}: {reason}"));

    #[cfg(feature = "standard")]
    node::registry::conversion::check_complete(&loaded.config).map_err(failed)?;
    become_owner(path).map_err(CommandError::Failed)?;
    // Check the path first, because opening it for writing would create it.
    let files = RealFs::read_only(path).map_err(|error| failed(one_line(error)))?;
    DataDir::open(Arc::new(files)).map_err(|error| failed(one_line(error)))?;

    let files = RealFs::open(path).map_err(|error| failed(one_line(error)))?;
    let options = journal_options(&loaded.config.storage).map_err(failed)?;
    // The result is the closed engine, or `None` if there was nothing to repair.
    let repaired = storage_journal::repair(Arc::new(files), options)
        .map_err(|error| failed(error.to_string()))?;

    let damage = repaired.as_ref().map(Engine::damage).unwrap_or_default();
    let owners =
        log_owners(repaired.iter().flat_map(|engine| engine.scan(CATALOG_TABLE, b"", usize::MAX)));
    let owner = |damage: &storage::Damage| owners.get(&damage.lost.as_ref()?.log);
    if format.output == OutputFormat::Json {
        let objects: Vec<_> =
            damage.iter().map(|damage| damage_json(damage, owner(damage))).collect();
        writeln!(out, "{:#}", json!({ "repaired": repaired.is_some(), "damage": objects }))?;
        return Ok(true);
    }

    for damage in &damage {
        writeln!(out, "{}", damage.describe(owner(damage).map(ToString::to_string).as_deref()))?;
    }
    let result = match repaired {
        Some(_) => "repaired; the storage_damage alarm lasts until `robust-ctl damage clear`",
        None => "ok; nothing to repair",
    };
    writeln!(out, "{name}: {result}")?;
    Ok(true)
}

/// Describes a damaged file. `owner` is what its lost records belonged to, such as a stream.
fn damage_json(damage: &storage::Damage, owner: Option<&LogOwner>) -> serde_json::Value {
    let mut object = json!({ "file": damage.file, "reason": damage.reason });
    if let Some(lost) = &damage.lost {
        object["log"] = json!(lost.log.0);
        object["first_offset"] = json!(lost.offsets.start);
        object["last_offset"] = json!(lost.offsets.end - 1);
        object["certain"] = json!(lost.is_certain);
    }
    put_owner(&mut object, owner);
    object
}

/// Removes the configured data directory from its cluster. Returns `true`.
pub(super) fn detach(
    DetachArgs { config, accept_missing_records }: DetachArgs,
    sections: &[ProtocolSection],
    out: &mut impl Write,
) -> Result<bool, CommandError> {
    let (loaded, _) =
        config.load(sections).map_err(|error| CommandError::Failed(one_line(error)))?;
    let path = &loaded.config.data_dir;
    let name = loaded.config.data_dir.display();
    let failed = |reason: String| CommandError::Failed(format!("data directory {name}: {reason}"));

    #[cfg(feature = "standard")]
    node::registry::conversion::check_complete(&loaded.config).map_err(failed)?;
    become_owner(path).map_err(CommandError::Failed)?;
    // Check the path first, because opening it for writing would create it.
    RealFs::read_only(path).map_err(|error| failed(one_line(error)))?;

    // Check all replicas before the first is detached, so that the node can still return to its
    // cluster after a refusal.
    let incomplete = incomplete_replicas(&loaded.config).map_err(failed)?;
    if !incomplete.is_empty() && !accept_missing_records {
        return Err(failed(format!(
            "it had not caught up with its cluster: {}; use the replica of another node, for which \
             `robust-server storage inspect` reports nothing missing, or pass \
             --accept-missing-records to lose those records that are not in the object tier",
            incomplete.join(", ")
        )));
    }

    let files = RealFs::open(path).map_err(|error| failed(one_line(error)))?;
    let options = journal_options(&loaded.config.storage).map_err(failed)?;
    storage_journal::detach(Arc::new(files), options).map_err(|error| failed(error.to_string()))?;
    #[cfg(feature = "standard")]
    for line in detach_data_shards(&loaded.config).map_err(failed)? {
        writeln!(out, "{name}: {line}")?;
    }

    for replica in incomplete {
        writeln!(out, "{name}: {replica}; `robust-ctl cluster status` will name the lost ones")?;
    }
    writeln!(
        out,
        "{name}: belongs to no cluster; found one with [cluster] in the configuration and \
         `robust-ctl cluster init`"
    )?;
    Ok(true)
}

/// Describes each replica in the data directory that lacks records.
fn incomplete_replicas(config: &config::Config) -> Result<Vec<String>, String> {
    let Some(meta) = open_for_inspection(&config.data_dir)? else { return Ok(Vec::new()) };
    let mut incomplete = Vec::new();
    let mut check = |shard: u16, data_dir: &DataDir| -> Result<(), String> {
        let bytes = match data_dir.contents() {
            Ok(contents) => contents.missing_bytes(),
            // The detachment loads the same files, and fails with the remedy.
            Err(InspectError::Corrupt(_)) => 0,
            Err(error) => return Err(format!("shard {shard}: {error}")),
        };
        if bytes > 0 {
            incomplete.push(format!("shard {shard} lacks {bytes} bytes of records"));
        }
        Ok(())
    };

    check(0, &meta)?;
    #[cfg(feature = "standard")]
    {
        let directories = node::registry::shard_directories::ShardDirectories::new(config);
        // The listing completes interrupted deletions, so it needs the lock that `meta` holds.
        for shard in directories.list().map_err(one_line)? {
            let opened = open_for_inspection(&directories.path(shard));
            if let Some(data_dir) = opened.map_err(|error| format!("shard {shard}: {error}"))? {
                check(shard, &data_dir)?;
            }
        }
    }
    Ok(incomplete)
}

/// Opens and locks a directory. Returns `None` if it has no data.
fn open_for_inspection(path: &Path) -> Result<Option<DataDir>, String> {
    let files = RealFs::read_only(path).map_err(one_line)?;
    match DataDir::open(Arc::new(files)) {
        Ok(data_dir) => Ok(Some(data_dir)),
        Err(InspectError::NotADataDir) => Ok(None),
        Err(error) => Err(one_line(error)),
    }
}

/// Detaches the replicas of the data shards, and reconciles them with each other and with shard 0,
/// which is already detached. Returns the lines of the report.
#[cfg(feature = "standard")]
fn detach_data_shards(config: &config::Config) -> Result<Vec<String>, String> {
    use broker_api::ShardId;

    let detach_and_open = |path: &Path| -> Result<Arc<dyn Engine>, String> {
        let files = Arc::new(RealFs::open(path).map_err(one_line)?);
        let options = || journal_options(&config.storage);
        storage_journal::detach(files.clone(), options()?).map_err(|error| error.to_string())?;
        let engine = storage_journal::JournalEngine::open_inline(files, options()?);
        Ok(Arc::new(engine.map_err(|error| error.to_string())?))
    };

    let directories = node::registry::shard_directories::ShardDirectories::new(config);
    // The listing completes interrupted deletions, so it needs the lock that this engine holds.
    let meta = detach_and_open(&config.data_dir)?;
    let present = directories.list().map_err(one_line)?;
    let used = cluster::used_data_shards(&*meta).map_err(one_line)?;
    if let Some(shard) = used.into_iter().find(|shard| !present.contains(shard)) {
        meta.close();
        return Err(format!(
            "it has no replica of shard {shard}; copy a surviving one to {}, or create that \
             directory empty to continue without the shard's data, and run this command again",
            directories.path(shard).display()
        ));
    }

    let mut engines = broker::ShardEngines::from([(ShardId::META, meta)]);
    let mut lines = vec![];
    for shard in present {
        let engine = detach_and_open(&directories.path(shard));
        engines.insert(ShardId(shard), engine.map_err(|error| format!("shard {shard}: {error}"))?);
        lines.push(format!("detached the replica of shard {shard}"));
    }

    if engines.len() > 1 {
        lines.extend(broker::reconcile_shards(&engines).map_err(one_line)?);
    }
    engines.values().for_each(|engine| engine.close());
    Ok(lines)
}
