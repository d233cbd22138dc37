//! `robust-server restore`: restores a backup or the object tier into an empty data directory.

use std::sync::Arc;

use clap::Args;
use security::{ADMIN, User};
use storage::Engine;
use storage_journal::JournalEngine;
use storage_journal::objects::ObjectStore;
use storage_journal::vfs::RealFs;
use storage_object::RemoteStore;
use storage_object::backup::{self, Repository, Restored, StoredCatalog};

use super::{ConfigArgs, one_line, print};
use config::{Config, ProtocolSection};
use node::auth;
use node::registry::engines::journal_options;
use node::registry::object_storage::{open_store, random_id};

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
    #[command(flatten)]
    config: ConfigArgs,
}

pub(super) fn run(args: RestoreArgs, sections: &[ProtocolSection]) -> Result<(), String> {
    let (loaded, _) = args.config.load(sections).map_err(one_line)?;
    let config = &loaded.config;
    let open = |key, url| open_store(key, url, &config.object_store).map_err(one_line);
    let tier = open("tier.url", &config.tier.url)?;
    if args.from_tier {
        let store = tier.ok_or("tier.url is not set; set it to the store of the lost server")?;
        return recover(config, &store, args.id.as_deref(), args.list);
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
    restore(config, &repository, args.id.as_deref(), tier.as_deref(), "backup")
}

/// Lists the catalogs in the object tier, or restores one.
fn recover(
    config: &Config,
    store: &Arc<RemoteStore>,
    id: Option<&str>,
    list: bool,
) -> Result<(), String> {
    let (url, mut catalogs) = (store.url(), StoredCatalog::list(store).map_err(one_line)?);
    catalogs.retain(|catalog| id.is_none_or(|id| id == catalog.namespace));
    let line = |catalog: &StoredCatalog| {
        format!("{}  {}\n", catalog.namespace, catalog.describe().unwrap_or_else(one_line))
    };
    match &catalogs[..] {
        [] => Err(format!("no catalog was found in {url}; check tier.url and the id")),
        all if list => print(&all.iter().map(line).collect::<String>()),
        [catalog] => {
            let repository = catalog.intact_repository().map_err(one_line)?;
            restore(config, repository, None, Some(store), "catalog")
        }
        _ => Err(format!("{url} has several catalogs; give one of the ids that --list shows")),
    }
}

fn restore(
    config: &Config,
    repository: &Repository,
    id: Option<&str>,
    tier: Option<&RemoteStore>,
    kind: &str,
) -> Result<(), String> {
    let namespace = random_id().map_err(one_line)?;
    let tier = tier.map(|store| (store as &dyn ObjectStore, namespace));
    let name = config.data_dir.display();
    let failed = |reason: String| format!("failed to restore into {name}: {reason}");
    let files = RealFs::open(&config.data_dir).map_err(|error| failed(one_line(error)))?;
    let options = journal_options(&config.storage)?;
    let restored = backup::restore(repository, id, Arc::new(files), options, tier, finish)
        .map_err(|error| failed(one_line(error)))?;
    print(&format!("restored {kind} {} into {name}\n", restored.summary.id))
}

/// Prints what the restored data lacks, and creates an administrator if credentials are missing.
fn finish(engine: &JournalEngine, restored: &Restored) -> Result<(), String> {
    for error in &restored.lost {
        print(&format!("{error}; the alarm object_tier will name its records\n"))?;
    }
    if !engine.damage().is_empty() {
        print(
            "some records had not been uploaded; `robust-ctl damage list` will name them\n\
             a mirror, source, site or pipeline that had written any of them does not write them \
             again, and does not count them as dropped\n",
        )?;
    }
    // A data shard gets its users from shard 0.
    if restored.omitted.is_empty() || restored.shard != 0 {
        return Ok(());
    }
    print("object_store.encryption_key was not set, so the following must be set again:\n")?;
    restored.omitted.iter().try_for_each(|secret| print(&format!("  {secret}\n")))?;
    let password = auth::random_password().map_err(one_line)?;
    let credentials = auth::credentials_of(&password).map_err(one_line)?;
    let user = User { roles: vec![ADMIN.to_owned()], credentials, ..User::new(RECOVERY_USER) };
    broker::put_user(engine, &user).map_err(one_line)?;
    print(&format!(
        "set them as this new administrator, and then delete it:\n\
         user      {RECOVERY_USER}\npassword  {password}\n"
    ))
}
