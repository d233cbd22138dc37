//! `robust-server restore`: restores a backup or the object tier into an empty data directory.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use broker_api::ShardId;
use clap::Args;
use security::{ADMIN, User};
use storage::Engine;
use storage_journal::objects::ObjectStore;
use storage_journal::vfs::{RealFs, Vfs};
use storage_object::RemoteStore;
use storage_object::backup::{
    self, LOCK_FILE, RESTORE_MARKER, Repository, RestoreTarget, Restored, RestoredEngines,
    StoredCatalog,
};

use super::{ConfigArgs, one_line, print};
use config::{Config, ProtocolSection};
use node::auth;
use node::registry::engines::journal_options;
use node::registry::object_storage::{open_store, random_id};
use node::registry::shard_directories::{INIT_FILE, ShardDirectories};

/// The administrator that is created if the passwords were not recovered.
const RECOVERY_USER: &str = "recovery-admin";

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// The id of the backup. The default is the newest one.
    id: Option<String>,
    /// Recover what the server had uploaded to tier.url. An id is needed only if several servers or
    /// shards have used it.
    #[arg(long)]
    from_tier: bool,
    /// List the backups instead of restoring one.
    #[arg(long, conflicts_with = "id")]
    list: bool,
    /// Make this node found a cluster with the restored data when it starts. Use it on one node only.
    #[arg(long, conflicts_with_all = ["list", "from_tier"])]
    init: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

pub(super) fn run(args: RestoreArgs, sections: &[ProtocolSection]) -> Result<(), String> {
    let (loaded, _) = args.config.clone().load(sections).map_err(one_line)?;
    let config = &loaded.config;
    let roles = ["meta", "engine"].map(|role| config.cluster.has_role(role));
    if args.init && (!config.cluster.is_enabled() || roles.contains(&false)) {
        return Err(
            "--init needs a cluster node with the roles meta and engine; set cluster.listen \
                    and cluster.roles"
                .to_owned(),
        );
    }
    let open = |key, url| open_store(key, url, &config.object_store).map_err(one_line);
    let tier = open("tier.url", &config.tier.url)?;
    if args.from_tier {
        let store = tier.ok_or("tier.url is not set; set it to the store of the lost server")?;
        return recover(config, &store, &args);
    }
    let unset = "backup.url is not set; set it to the backups, or use --from-tier";
    let repository = Repository::new(open("backup.url", &config.backup.url)?.ok_or(unset)?);
    if args.list {
        let backups = repository.list().map_err(one_line)?;
        if backups.is_empty() {
            return Err(format!("{} contains no backup; check backup.url", config.backup.url));
        }
        let lines = backups.into_iter().map(|(id, summary)| {
            let size = summary.map(|one| format!("{} bytes", one.local_bytes + one.object_bytes));
            format!("{id}  {}\n", size.unwrap_or_else(one_line))
        });
        return print(&lines.collect::<String>());
    }
    restore(config, &args, &repository, tier.as_deref())
}

/// Lists the catalogs in the object tier, or restores one.
fn recover(config: &Config, store: &Arc<RemoteStore>, args: &RestoreArgs) -> Result<(), String> {
    let (url, mut catalogs) = (store.url(), StoredCatalog::list(store).map_err(one_line)?);
    catalogs.retain(|catalog| args.id.as_ref().is_none_or(|id| *id == catalog.namespace));
    let line = |catalog: &StoredCatalog| {
        format!("{}  {}\n", catalog.namespace, catalog.describe().unwrap_or_else(one_line))
    };
    match &catalogs[..] {
        [] => Err(format!("no catalog was found in {url}; check tier.url and the id")),
        all if args.list => print(&all.iter().map(line).collect::<String>()),
        [catalog] => {
            let repository = catalog.intact_repository().map_err(one_line)?;
            if !catalog.is_newest(repository) {
                print(
                    "the newest catalog is damaged; using an earlier one, without later uploads\n",
                )?;
            }
            restore(config, args, repository, Some(store))
        }
        _ => Err(format!("{url} has several catalogs; give one of the ids that --list shows")),
    }
}

fn restore(
    config: &Config,
    args: &RestoreArgs,
    repository: &Repository,
    tier: Option<&RemoteStore>,
) -> Result<(), String> {
    let (name, directories) = (config.data_dir.display(), ShardDirectories::new(config));
    let failed = |reason: String| format!("failed to restore into {name}: {reason}");
    let _lock = claim(&config.data_dir, directories.root()).map_err(failed)?;
    let target = |shard| -> Result<_, String> {
        let path = match shard {
            0 => config.data_dir.clone(),
            _ => directories.create_shard(shard).map_err(one_line)?,
        };
        let namespace = random_id().map_err(one_line)?;
        Ok(RestoreTarget {
            vfs: Arc::new(RealFs::open(path).map_err(one_line)?),
            options: journal_options(&config.storage)?,
            tier: tier.map(|store| (store as &dyn ObjectStore, namespace)),
        })
    };
    let complete = |engines: &RestoredEngines, restored: &Restored| {
        reconcile(engines)?;
        for engine in engines.values() {
            node::registry::protocols::fence_transactions(&**engine).map_err(one_line)?;
        }
        finish(engines, restored)?;
        if args.init { directories.write(INIT_FILE, b"").map_err(one_line) } else { Ok(()) }
    };
    let (kind, id) =
        if args.from_tier { ("catalog", None) } else { ("backup", args.id.as_deref()) };
    let restored = backup::restore(repository, id, target, complete);
    let summary = restored.map_err(|error| failed(one_line(error)))?.summary;
    print(&format!("restored {kind} {} into {name}\n", summary.id))?;
    let founding = match (args.init, summary.data_shards) {
        (true, _) => "it founds the cluster",
        (false, 0) => return Ok(()),
        (false, _) => "run `robust-ctl cluster init` on it",
    };
    print(&format!(
        "start this node with the roles meta and engine; {founding}, and the other nodes join with \
         empty data directories\n"
    ))
}

/// Excludes other restores until the result is dropped, and removes the data shards of an interrupted
/// one, which can have been that of another backup.
fn claim(data_dir: &Path, shards: &Path) -> Result<File, String> {
    let in_use =
        || "another process is using the data directory; wait until it has ended".to_owned();
    let files = RealFs::open(data_dir).map_err(one_line)?;
    // Each step of a restore takes and releases the lock file, so the directory itself is locked.
    let directory = File::open(data_dir).map_err(one_line)?;
    directory.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => in_use(),
        TryLockError::Error(error) => one_line(error),
    })?;
    if shards.exists() {
        if !data_dir.join(RESTORE_MARKER).exists() {
            return Err("the data directory is not empty; restore into a new one".to_owned());
        }
        let _lock = files.lock(LOCK_FILE).map_err(|error| {
            if error.kind() == ErrorKind::WouldBlock { in_use() } else { one_line(error) }
        })?;
        std::fs::remove_dir_all(shards).map_err(one_line)?;
    }
    Ok(directory)
}

/// Prepares the data shards for a new cluster, whose epochs and producer ids differ (ADR 93).
fn reconcile(engines: &RestoredEngines) -> Result<(), String> {
    if engines.len() == 1 {
        return Ok(());
    }
    let engines = engines.iter().map(|(id, journal)| (ShardId(*id), journal.clone() as _));
    let notes = broker::reconcile_shards(&engines.collect()).map_err(one_line)?;
    notes.iter().try_for_each(|note| print(&format!("{note}\n")))
}

/// Prints what the restored data lacks, and creates an administrator if credentials are missing.
fn finish(engines: &RestoredEngines, restored: &Restored) -> Result<(), String> {
    for error in &restored.lost {
        print(&format!("{error}; the alarm object_tier will name its records\n"))?;
    }
    if engines.values().any(|engine| !engine.damage().is_empty()) {
        print(
            "some records had not been uploaded; `robust-ctl damage list` will name them\n\
             a mirror, source, site, pipeline or Kafka source connector that had written any of them \
             does not write them again, and counts them as dropped\n",
        )?;
    }
    // A data shard gets its users from shard 0.
    if restored.omitted.is_empty() || restored.shard != 0 {
        return Ok(());
    }
    print("object_store.encryption_key was not set, so the following must be set again:\n")?;
    restored.omitted.iter().try_for_each(|secret| print(&format!("  {secret}\n")))?;
    let password = auth::generate_secret().map_err(one_line)?;
    let credentials = auth::credentials_of(&password).map_err(one_line)?;
    let user = User { roles: vec![ADMIN.to_owned()], credentials, ..User::new(RECOVERY_USER) };
    broker::put_user(&*engines[&0], &user).map_err(one_line)?;
    print(&format!(
        "set them as this new administrator, and then delete it:\n\
         user      {RECOVERY_USER}\npassword  {password}\n"
    ))
}
