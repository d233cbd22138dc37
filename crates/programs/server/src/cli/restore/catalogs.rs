//! `restore --from-tier`: finds the catalogs of one server or cluster, and restores them (ADR 151).

use std::collections::BTreeSet;
use std::sync::Arc;

use security::{ADMIN, User};
use storage::Engine;
use storage_object::RemoteStore;
use storage_object::backup::StoredCatalog;

use super::destination::Destination;
use super::{RestoreArgs, print_next_step};
use crate::cli::{one_line, print};
use config::Config;
use node::auth;

/// The administrator that is created if the passwords were not recovered.
const RECOVERY_USER: &str = "recovery-admin";
/// The prefix with which a catalog lists an omitted credential of a user.
const OF_USER: &str = "user ";

fn list(store: &Arc<RemoteStore>) -> Result<Vec<StoredCatalog>, String> {
    let catalogs = StoredCatalog::list(store).map_err(one_line)?;
    if catalogs.is_empty() {
        return Err(format!("no catalog was found in {}; check tier.url", store.url()));
    }
    Ok(catalogs)
}

pub(super) fn print_list(store: &Arc<RemoteStore>) -> Result<(), String> {
    list(store)?.iter().try_for_each(|catalog| {
        let text = catalog.describe().map_or_else(one_line, |it| {
            let owner = it.cluster.map_or("single node".to_owned(), |id| format!("cluster {id}"));
            format!("{owner}, shard {}, uploaded at {}", it.shard, it.uploaded)
        });
        print(&format!("{}  {text}\n", catalog.namespace))
    })
}

/// A readable catalog.
struct Candidate {
    catalog: StoredCatalog,
    shard: u16,
    cluster: Option<String>,
    /// `true` if the command line has its id.
    is_named: bool,
}

fn candidates(store: &Arc<RemoteStore>, ids: &[String]) -> Result<Vec<Candidate>, String> {
    let catalogs = list(store)?;
    let mut found = Vec::new();
    if let Some(id) = ids.iter().find(|id| catalogs.iter().all(|it| it.namespace != **id)) {
        return Err(format!("no catalog has the id {id}; --list shows the ids"));
    }
    for catalog in catalogs {
        let is_named = ids.contains(&catalog.namespace);
        match catalog.describe() {
            Ok(it) => {
                found.push(Candidate { catalog, shard: it.shard, cluster: it.cluster, is_named });
            }
            // Without an id, an outdated catalog could be taken for the only one.
            Err(error) if is_named || ids.is_empty() => {
                return Err(format!("{error}; to use another catalog, give its id from --list"));
            }
            Err(error) => print(&format!("ignoring catalog {}: {error}\n", catalog.namespace))?,
        }
    }
    Ok(found)
}

/// Returns the catalog of a shard that the command line names, or else its only one.
fn choose(all: &[Candidate], shard: u16) -> Result<Option<&Candidate>, String> {
    let mut own: Vec<_> = all.iter().filter(|it| it.shard == shard).collect();
    if own.iter().any(|it| it.is_named) {
        own.retain(|it| it.is_named);
    }
    if own.len() > 1 {
        return Err(format!(
            "the store has several catalogs of shard {shard}; give one of the ids that --list shows"
        ));
    }
    Ok(own.pop())
}

pub(super) fn recover(
    config: &Config,
    store: &Arc<RemoteStore>,
    args: &RestoreArgs,
) -> Result<(), String> {
    let mut all = candidates(store, &args.id)?;
    let meta = choose(&all, 0)?.ok_or("shard 0 has no catalog; restore a backup instead")?;
    let mut destination = Destination::claim(config, Some(&**store)).map_err(one_line)?;
    let mut omitted = restore(&mut destination, meta)?;
    let cluster = meta.cluster.clone();
    all.retain(|it| it.is_named || it.cluster == cluster);
    for shard in cluster::used_data_shards(&*destination.engines[&0]).map_err(one_line)? {
        match choose(&all, shard)? {
            Some(found) => omitted.extend(restore(&mut destination, found)?),
            None if args.allow_missing_shards => {
                let empty = destination.target(shard)?.open().map_err(one_line)?;
                destination.engines.insert(shard, Arc::new(empty));
                print(&format!("shard {shard} has no catalog, and starts without data\n"))?;
            }
            None => {
                return Err(format!(
                    "shard {shard} of this cluster has no catalog; add the id of an earlier one from \
                     --list, or continue without its data with --allow-missing-shards"
                ));
            }
        }
    }
    let engines = &destination.engines;
    for Candidate { shard, .. } in all.iter().filter(|it| !engines.contains_key(&it.shard)) {
        print(&format!(
            "shard {shard} is not restored: it was removed, or added after the catalog of shard 0\n"
        ))?;
    }
    destination.reconcile()?;
    if engines.values().any(|engine| !engine.damage().is_empty()) {
        print(
            "some records had not been uploaded; `robust-ctl damage list` will name them\n\
             a mirror, source, site, pipeline or Kafka source connector that had written any of them \
             does not write them again, and counts them as dropped\n",
        )?;
    }
    create_administrator(&*engines[&0], &omitted)?;
    // The holds come last, so that a failed restore does not affect an original that still runs.
    for engine in engines.values() {
        storage_journal::hold_origin(&**store, &**engine).map_err(one_line)?;
    }
    let is_cluster = engines.len() > 1;
    destination.finish(args.init).map_err(one_line)?;
    print(&format!(
        "restored into {}; the server copies the objects while it serves clients, so keep the old \
         directories of the store until the alarm object_tier has ended\n",
        config.data_dir.display()
    ))?;
    print_next_step(args, is_cluster)
}

/// Restores one shard. Returns the descriptions of the secrets that its catalog lacks.
fn restore(
    destination: &mut Destination<'_>,
    Candidate { catalog, shard, .. }: &Candidate,
) -> Result<BTreeSet<String>, String> {
    let failed = |error| format!("shard {shard}: {error}");
    let loaded = catalog.load().map_err(failed)?;
    if !loaded.is_newest {
        print("the newest catalog is damaged; using an earlier one, without later uploads\n")?;
    }
    let engine = destination.target(*shard)?.restore_catalog(&loaded).map_err(failed)?;
    destination.engines.insert(*shard, Arc::new(engine));
    print(&format!("restored shard {shard} from the catalog of {}\n", loaded.uploaded))?;
    Ok(loaded.omitted)
}

/// Creates an administrator if credentials are missing. The data shards get it from shard 0.
fn create_administrator(meta: &dyn Engine, omitted: &BTreeSet<String>) -> Result<(), String> {
    if omitted.is_empty() {
        return Ok(());
    }
    print("object_store.encryption_key was not set, so the following must be set again:\n")?;
    omitted.iter().try_for_each(|secret| print(&format!("  {secret}\n")))?;
    // The first user of a server would lock out the clients that send default credentials.
    if !omitted.iter().any(|secret| secret.starts_with(OF_USER)) {
        return Ok(());
    }
    let password = auth::generate_secret().map_err(one_line)?;
    let credentials = auth::credentials_of(&password).map_err(one_line)?;
    let user = User { roles: vec![ADMIN.to_owned()], credentials, ..User::new(RECOVERY_USER) };
    broker::put_user(meta, &user).map_err(one_line)?;
    print(&format!(
        "set them as this new administrator, and then delete it:\n\
         user      {RECOVERY_USER}\npassword  {password}\n"
    ))
}
