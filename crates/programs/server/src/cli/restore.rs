//! `robust-server restore`: restores a backup or the object tier into an empty data directory.

mod destination;
mod images;

use std::sync::Arc;

use clap::Args;
use storage_object::RemoteStore;
use storage_object::backup::{ReplacedSites, Repository, StoredBackup};

use self::destination::Destination;
use super::init::become_owner;
use super::{ConfigArgs, one_line, print};
use config::{Config, ProtocolSection};
use node::registry::object_storage::open_store;

/// One of the nodes that restore a backup together.
#[derive(Clone, Copy, Debug)]
struct Part {
    /// The number of the node, from 1.
    number: u8,
    count: u8,
}

fn parse_part(text: &str) -> Result<Part, &'static str> {
    let part = text.split_once('/').and_then(|(number, count)| {
        Some(Part { number: number.parse().ok()?, count: count.parse().ok()? })
    });
    part.filter(|it| (1..=it.count).contains(&it.number))
        .ok_or("expected the number of this node and the number of nodes, such as 2/3")
}

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// The id of the backup. The default is the newest one. With --from-tier, the ids of catalogs,
    /// which are needed only if several servers or clusters have used the store.
    id: Vec<String>,
    /// Recover what the server or all shards of the cluster had uploaded to tier.url.
    #[arg(long)]
    from_tier: bool,
    /// Let the shards that have no catalog start without data.
    #[arg(long, requires = "from_tier")]
    allow_missing_shards: bool,
    /// Divide the shards among N nodes, and restore those of node K. Give all the same id and N.
    #[arg(long, value_name = "K/N", value_parser = parse_part)]
    #[arg(requires = "id", conflicts_with = "from_tier")]
    part: Option<Part>,
    /// List the backups instead of restoring one.
    #[arg(long, conflicts_with = "id")]
    list: bool,
    /// Make this node found a cluster with the restored data when it starts. Use it on one node only,
    /// or with --part, where the node with part 1 founds the cluster.
    #[arg(long, conflicts_with = "list")]
    init: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

impl RestoreArgs {
    /// Returns `true` if this node founds the cluster when it starts.
    fn founds(&self) -> bool {
        self.init && self.part.is_none_or(|part| part.number == 1)
    }
}

/// Restores a backup or, with `--from-tier`, the object tier. `--list` only prints the choices.
pub(super) fn run(args: RestoreArgs, sections: &[ProtocolSection]) -> Result<(), String> {
    let (loaded, _) = args.config.clone().load(sections).map_err(one_line)?;
    let config = &loaded.config;

    let has_role = |role| config.cluster.is_enabled() && config.cluster.has_role(role);
    let lacks_engine_role = (args.init || args.part.is_some()) && !has_role("engine");
    let lacks_meta_role = args.founds() && !has_role("meta");
    if lacks_engine_role || lacks_meta_role {
        let text = "--init and --part need a cluster node with the role engine, and the founder also \
                    needs the role meta; set cluster.listen and cluster.roles";
        return Err(text.to_owned());
    }

    become_owner(&config.data_dir)?;
    let failed =
        |reason: String| format!("failed to restore into {}: {reason}", config.data_dir.display());
    let open = |key, url| open_store(key, url, config).map_err(one_line);
    let tier = open("tier.url", &config.tier.url)?;
    if args.from_tier {
        let store = tier.ok_or("tier.url is not set; set it to the store of the lost server")?;
        if args.list {
            return images::print_list(&store);
        }
        return images::recover(config, &store, &args).map_err(failed);
    }

    let unset = "backup.url is not set; set it to the backups, or use --from-tier";
    let repository = Repository::new(open("backup.url", &config.backup.url)?.ok_or(unset)?);
    if args.list {
        return print_backups(config, &repository);
    }
    restore(config, &args, &repository, tier.as_deref()).map_err(failed)
}

fn print_backups(config: &Config, repository: &Repository) -> Result<(), String> {
    let backups = repository.list().map_err(one_line)?;
    if backups.is_empty() {
        return Err(format!("{} contains no backup; check backup.url", config.backup.url));
    }

    let replaced = ReplacedSites::load(repository).map_err(one_line)?;
    let lines = backups.into_iter().map(|(id, summary)| match summary {
        Ok(summary) => {
            let note = if replaced.is_superseded(&summary) { "  (replaced site)" } else { "" };
            format!("{id}  {} bytes{note}\n", summary.local_bytes + summary.object_bytes)
        }
        Err(error) => format!("{id}  {}\n", one_line(error)),
    });
    print(&lines.collect::<String>())
}

/// Restores a backup, or this node's part of its shards.
fn restore(
    config: &Config,
    args: &RestoreArgs,
    repository: &Repository,
    tier: Option<&RemoteStore>,
) -> Result<(), String> {
    if args.id.len() > 1 {
        return Err("several ids were given; give the id of one backup".to_owned());
    }
    let backup =
        StoredBackup::open(repository, args.id.first().map(String::as_str)).map_err(one_line)?;
    if tier.is_none() && backup.summary.object_bytes > 0 {
        return Err("the backup contains records of the object tier; set tier.url".to_owned());
    }

    // With `--part`, the shards are divided among `count` nodes, which are numbered from 1.
    let Part { number, count } = args.part.unwrap_or(Part { number: 1, count: 1 });
    let local_shards = backup.divide(count.into()).swap_remove(usize::from(number - 1));
    let mut destination = Destination::claim(config, tier).map_err(one_line)?;
    for (id, shard) in &backup.shards {
        let engine = if local_shards.contains(id) {
            let (engine, lost) = shard.restore(&destination.target(*id)?).map_err(one_line)?;
            for error in lost {
                print(&format!("{error}; the alarm object_tier will name its records\n"))?;
            }
            engine
        } else {
            // Another node restores this shard. But `reconcile` corrects the shards against each
            // other, and all nodes must get the same result, so its state is needed temporarily.
            shard.restore_state(&destination.temporary_target(*id)?).map_err(one_line)?
        };
        destination.engines.insert(*id, Arc::new(engine));
    }

    destination.reconcile()?;
    destination.finish(args.founds()).map_err(one_line)?;

    let shards =
        if args.part.is_some() { format!("shards {local_shards:?} of ") } else { String::new() };
    let id = &backup.summary.id;
    let name = config.data_dir.display();
    print(&format!("restored {shards}backup {id} into {name}\n"))?;
    print_next_step(args, backup.summary.data_shards > 0)
}

fn print_next_step(args: &RestoreArgs, is_cluster: bool) -> Result<(), String> {
    let founding = match (args.init, is_cluster) {
        (true, _) => "it founds the cluster",
        (false, true) => "run `robust-ctl cluster init` on it",
        (false, false) => return Ok(()),
    };
    print(&match args.part {
        Some(Part { count, .. }) => format!(
            "restore all {count} parts, and start the node with part 1; {founding}, and the other \
             nodes join\n"
        ),
        None => format!(
            "start this node with the roles meta and engine; {founding}, and the other nodes join \
             with empty data directories\n"
        ),
    })
}
