//! `restore --from-tier`: finds the recovery images of one server or cluster, and restores them
//! (ADR 151).
//!
//! A *recovery image* is the state that a shard uploads to the object tier, to be rebuilt
//! from there. Messages call it a *catalog*. Shard 0 has the users and the list of data shards.

use std::collections::BTreeSet;
use std::sync::Arc;

use security::{ADMIN, User};
use storage::Engine;
use storage_object::RemoteStore;
use storage_object::backup::StoredImage;

use super::destination::Destination;
use super::{RestoreArgs, print_next_step};
use crate::cli::{one_line, print};
use config::Config;
use node::auth;

/// The administrator that is created if the passwords were not recovered.
const RECOVERY_USER: &str = "recovery-admin";
/// The prefix with which a recovery image lists an omitted credential of a user.
const OF_USER: &str = "user ";

fn list(store: &Arc<RemoteStore>) -> Result<Vec<StoredImage>, String> {
    let images = StoredImage::list(store).map_err(one_line)?;
    if images.is_empty() {
        return Err(format!("no catalog was found in {}; check tier.url", store.url()));
    }
    Ok(images)
}

pub(super) fn print_list(store: &Arc<RemoteStore>) -> Result<(), String> {
    list(store)?.iter().try_for_each(|image| {
        let text = image.describe().map_or_else(one_line, |it| {
            let owner = it.cluster.map_or("single node".to_owned(), |id| format!("cluster {id}"));
            format!("{owner}, shard {}, uploaded at {}", it.shard, it.uploaded)
        });
        print(&format!("{}  {text}\n", image.namespace))
    })
}

/// A readable recovery image.
struct Candidate {
    image: StoredImage,
    shard: u16,
    cluster: Option<String>,
    /// `true` if the command line has its id.
    is_named: bool,
}

/// Returns the readable recovery images in the store. `ids` are those on the command line.
/// The id of an image is its namespace in the store.
fn candidates(store: &Arc<RemoteStore>, ids: &[String]) -> Result<Vec<Candidate>, String> {
    let images = list(store)?;
    let is_stored = |id: &String| images.iter().any(|image| image.namespace == *id);
    if let Some(id) = ids.iter().find(|id| !is_stored(id)) {
        return Err(format!("no catalog has the id {id}; --list shows the ids"));
    }

    let mut readable = Vec::new();
    for image in images {
        let is_named = ids.contains(&image.namespace);
        match image.describe() {
            Ok(description) => {
                readable.push(Candidate {
                    image,
                    shard: description.shard,
                    cluster: description.cluster,
                    is_named,
                });
            }
            // If the user has named no image, skipping this one could select an outdated one.
            Err(error) if is_named || ids.is_empty() => {
                return Err(format!("{error}; to use another catalog, give its id from --list"));
            }
            Err(error) => print(&format!("ignoring catalog {}: {error}\n", image.namespace))?,
        }
    }
    Ok(readable)
}

/// Returns the recovery image of a shard that the command line names, or else its only one.
fn choose(candidates: &[Candidate], shard: u16) -> Result<Option<&Candidate>, String> {
    let mut of_shard: Vec<_> =
        candidates.iter().filter(|candidate| candidate.shard == shard).collect();
    if of_shard.iter().any(|candidate| candidate.is_named) {
        of_shard.retain(|candidate| candidate.is_named);
    }
    if of_shard.len() > 1 {
        return Err(format!(
            "the store has several catalogs of shard {shard}; give one of the ids that --list shows"
        ));
    }
    Ok(of_shard.pop())
}

/// Restores shard 0 from its recovery image, and then the data shards that it lists.
pub(super) fn recover(
    config: &Config,
    store: &Arc<RemoteStore>,
    args: &RestoreArgs,
) -> Result<(), String> {
    let mut candidates = candidates(store, &args.id)?;
    let meta = choose(&candidates, 0)?.ok_or("shard 0 has no catalog; restore a backup instead")?;
    let mut destination = Destination::claim(config, Some(&**store)).map_err(one_line)?;
    let mut omitted_secrets = restore(&mut destination, meta)?;

    // The store can have the images of several clusters. Use those of shard 0's cluster, and those
    // that the command line names.
    let cluster = meta.cluster.clone();
    candidates.retain(|candidate| candidate.is_named || candidate.cluster == cluster);
    for shard in cluster::used_data_shards(&*destination.engines[&0]).map_err(one_line)? {
        match choose(&candidates, shard)? {
            Some(candidate) => omitted_secrets.extend(restore(&mut destination, candidate)?),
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

    report_unused_images(&candidates, &destination)?;

    destination.reconcile()?;
    let engines = &destination.engines;
    if engines.values().any(|engine| !engine.damage().is_empty()) {
        print(
            "some records had not been uploaded; `robust-ctl damage list` will name them\n\
             a mirror, source, site, pipeline or Kafka source connector that had written any of them \
             does not write them again, and counts them as dropped\n",
        )?;
    }
    create_administrator(&*engines[&0], &omitted_secrets)?;

    // A hold keeps the original server from deleting the objects that the restored data needs. Place
    // the holds last, so that a failed restore does not affect an original that still runs.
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

/// Prints the shards that have an image, but that shard 0 does not list.
fn report_unused_images(
    candidates: &[Candidate],
    destination: &Destination<'_>,
) -> Result<(), String> {
    let engines = &destination.engines;
    let unused = candidates.iter().filter(|candidate| !engines.contains_key(&candidate.shard));
    for Candidate { shard, .. } in unused {
        print(&format!(
            "shard {shard} is not restored: it was removed, or added after the catalog of shard 0\n"
        ))?;
    }
    Ok(())
}

/// Restores one shard. Returns the descriptions of the secrets that its recovery image lacks.
fn restore(
    destination: &mut Destination<'_>,
    Candidate { image, shard, .. }: &Candidate,
) -> Result<BTreeSet<String>, String> {
    let failed = |error| format!("shard {shard}: {error}");
    let loaded = image.load().map_err(failed)?;
    if !loaded.is_newest {
        print("the newest catalog is damaged; using an earlier one, without later uploads\n")?;
    }
    let engine = destination.target(*shard)?.restore_image(&loaded).map_err(failed)?;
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
