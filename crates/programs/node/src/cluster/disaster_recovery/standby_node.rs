//! The data directory of a standby node, from its initialization to its promotion.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::UNIX_EPOCH;

use broker_api::{ShardId, Topology};
use cluster::{Node, PeerStream, Purpose};
use config::{Config, ProtocolSection};
use standby::{BoxFuture, ClusterInfo, MovedLogs, Promotion, Standby, StandbyNode, StandbyOptions};
use storage::Engine;
use storage::replica::Replica;
use storage_journal::objects::ObjectError;
use storage_journal::vfs::{Lock, RealFs, Vfs};
use storage_journal::{JournalEngine, JournalReplica};
use storage_object::backup::{LOCK_FILE, ReplacedSites};
use tokio::runtime::Runtime;

use super::{
    REPLACED_FILE, REPLACED_SITES, former_copy, new_runtime, node_network, replaced_sites,
    standby_addresses,
};
use crate::cluster::settings::NodeSettings;
use crate::cluster::view::LEADER_EPOCH;
use crate::registry::shard_directories::{INIT_FILE, ShardDirectories};
use crate::registry::{ServerState, conversion, engines, object_storage, protocols};

fn directory(config: &Config) -> PathBuf {
    ShardDirectories::new(config).root().join("standby")
}

/// Returns `true` if the data directory is that of a standby node.
pub fn is_standby(config: &Config) -> bool {
    directory(config).exists()
}

fn rescue_path(config: &Config) -> PathBuf {
    let time_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    config.data_dir.join(format!("rescued-{time_ms}"))
}

fn check_settings(config: &Config) -> io::Result<()> {
    let keys = &config.cluster;
    if keys.other_site.is_empty() || !keys.has_role("meta") || !keys.has_role("engine") {
        let text = "a standby node needs cluster.other_site, and the roles meta and engine";
        return Err(io::Error::other(text));
    }
    Ok(())
}

/// Makes a stopped node an empty standby node. Returns the directory to which its data has moved,
/// or `None` if it had no data.
///
/// # Errors
///
/// Fails if the settings are incomplete, or if the data directory is in use or cannot be written.
pub fn initialize(config: &Config) -> io::Result<Option<PathBuf>> {
    check_settings(config)?;
    let root = &config.data_dir;
    let directories = ShardDirectories::new(config);
    let files = RealFs::open(root)?;

    let in_use = |error| io::Error::other(format!("{error}; stop the server first"));
    let _lock = files.lock(LOCK_FILE).map_err(in_use)?;
    // A running standby node locks its own directory. That lock is only tested, and released at
    // once.
    if is_standby(config) {
        RealFs::open(directory(config))?.lock(LOCK_FILE).map_err(in_use)?;
    }

    // The data is collected under a fixed name, so that an interrupted run can be continued.
    let staged = root.join("rescued.new");
    let has_journal = files.list("")?.iter().any(|name| storage_journal::is_journal_file(name));
    let mut rescued = None;
    if has_journal || directories.root().exists() || staged.exists() {
        // Opening the directory creates it.
        RealFs::open(&staged)?;
        if directories.root().exists() {
            fs::rename(directories.root(), staged.join("shards"))?;
        }
        conversion::move_journal(root, &staged)?;
        let destination = rescue_path(config);
        fs::rename(staged, &destination)?;
        rescued = Some(destination);
    }

    former_copy::remove(&former_copy::path(config))?;
    directories.create(&directory(config))?;
    Ok(rescued)
}

#[derive(Clone, Debug)]
struct Replicas {
    config: Arc<Config>,
    state: Arc<ServerState>,
    directories: Arc<ShardDirectories>,
    opened: Arc<Mutex<BTreeMap<u16, Weak<JournalReplica>>>>,
    is_promoted: Arc<AtomicBool>,
}

impl Replicas {
    fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, io::Result<T>> {
        let replicas = self.clone();
        Box::pin(async { tokio::task::spawn_blocking(|| work(replicas)).await? })
    }

    fn path(&self, shard: u16) -> io::Result<PathBuf> {
        match shard {
            0 => Ok(self.config.data_dir.clone()),
            _ => self.directories.create_shard(shard),
        }
    }

    fn reader(&self, shard: u16) -> io::Result<Arc<dyn Engine>> {
        let opened = self.opened.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(opened.get(&shard).and_then(Weak::upgrade).ok_or(io::ErrorKind::NotFound)?.reader())
    }

    /// Turns the replica of a shard into the data with which the new cluster starts.
    fn promote_shard(&self, shard: u16, promotion: &Promotion) -> Result<(), Box<dyn Error>> {
        let Promotion { is_forced, moved, .. } = promotion;
        let cluster = promotion.cluster();
        let files = Arc::new(RealFs::open(self.path(shard)?)?);
        let options = || engines::journal_options(&self.config.storage);
        // Keep the engine clock where it was. This is the only replica, so no majority could
        // correct a downtime that a wrong system clock has measured.
        storage_journal::detach_without_downtime(files.clone(), options()?)?;
        let engine: Arc<dyn Engine> = Arc::new(JournalEngine::open(files, options()?)?);

        if let Some(tier) = self.state.tier() {
            storage_journal::take_over_objects(&**tier.store(), &*engine)?;
        }
        broker::promote_shard(&engine, ShardId(shard), &cluster.shards, *is_forced, moved)?;
        // A forced promotion can lack the last writes, and an open transaction must not commit
        // without them.
        if *is_forced {
            protocols::fence_transactions(&*engine)?;
        }

        if shard == 0 {
            // Clients ignore a lower leader epoch than they know, so skip all that the old cluster
            // can have used.
            let terms = i32::try_from(cluster.terms).unwrap_or(i32::MAX);
            let skipped_epochs = terms.saturating_add(Topology::EPOCHS_SKIPPED_IN_PROMOTION);
            Self::raise_leader_epoch(&*engine, skipped_epochs)?;
            self.supersede_backups(&*engine, &cluster.id)?;
            // This file makes the node found a cluster at its next start.
            self.directories.write(INIT_FILE, b"")?;
        }
        engine.close();
        Ok(())
    }

    /// Keeps a restore from choosing the later backups of the replaced cluster.
    fn supersede_backups(&self, meta: &dyn Engine, replaced: &str) -> Result<(), Box<dyn Error>> {
        let mut sites = BTreeSet::from_iter(replaced_sites(meta));
        sites.insert(replaced.to_owned());
        broker::put_server_value(meta, REPLACED_SITES, Vec::from_iter(sites).join("\n").into())?;

        if let Some(backups) = &self.state.object_storage.backups
            && let Err(error) = ReplacedSites::add(backups.repository(), replaced)
        {
            tracing::error!(
                "failed to note the promotion at backup.url: {error}; run `robust-ctl backup \
                 create` when the store answers"
            );
        }
        Ok(())
    }

    /// Fails unless `tier.url` leads to the store in which the primary has a namespace. The URLs
    /// cannot be compared, because two sites can reach one store under different names.
    fn check_tier(&self, namespace: u128) -> io::Result<()> {
        let Some(tier) = self.state.tier() else {
            let text = "the primary site has an object tier, but tier.url is not set; set it";
            return Err(io::Error::other(text));
        };
        storage_journal::check_namespace(&**tier.store(), namespace).map_err(|error| {
            let is_outage = matches!(error, ObjectError::Unavailable(_));
            let kind = if is_outage { io::ErrorKind::NotConnected } else { io::ErrorKind::Other };
            let text = format!(
                "failed to read the objects of the primary site at tier.url: {error}; give tier.url \
                 and [object_store] the values of that site"
            );
            io::Error::new(kind, text)
        })
    }

    /// Raises the stored base of the leader epoch. Clients see the sum of that base and the Raft
    /// terms, and ignore a lower epoch than they know. The terms start again in the new cluster, so
    /// the base must make up for them.
    fn raise_leader_epoch(engine: &dyn Engine, skipped_epochs: i32) -> Result<(), Box<dyn Error>> {
        let stored = broker::server_value(engine, LEADER_EPOCH).unwrap_or_default();
        let last_epoch = stored[..].try_into().map_or(0, i32::from_be_bytes);
        let next_epoch = last_epoch.saturating_add(skipped_epochs);
        broker::put_server_value(engine, LEADER_EPOCH, next_epoch.to_be_bytes().to_vec().into())?;
        Ok(())
    }
}

impl StandbyNode for Replicas {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn open(&self, shard: u16) -> BoxFuture<'static, io::Result<Arc<dyn Replica>>> {
        self.blocking(move |replicas| {
            let replica = engines::open_replica(
                &replicas.config,
                &replicas.state,
                shard,
                &replicas.path(shard)?,
            )
            .map_err(io::Error::other)?;
            let mut opened = replicas.opened.lock().unwrap_or_else(PoisonError::into_inner);
            opened.insert(shard, Arc::downgrade(&replica));
            Ok(replica as Arc<dyn Replica>)
        })
    }

    fn check(&self, cluster: ClusterInfo) -> BoxFuture<'static, io::Result<()>> {
        self.blocking(move |replicas| {
            for shard in cluster.shards {
                // A shard that is not open yet is left to a later check.
                let Ok(engine) = replicas.reader(shard) else { continue };
                if shard == 0 {
                    replicas.state.secrets.check_replica(&*engine).map_err(io::Error::other)?;
                } else if replicas.state.tier().is_none() {
                    object_storage::check_no_objects(&*engine).map_err(io::Error::other)?;
                }
            }
            match cluster.tier_namespace {
                Some(namespace) => replicas.check_tier(u128::from_be_bytes(namespace)),
                None => Ok(()),
            }
        })
    }

    fn moves(&self, shards: Vec<u16>) -> BoxFuture<'static, io::Result<MovedLogs>> {
        self.blocking(move |replicas| {
            let mut moved = Vec::new();
            for shard in shards {
                let found = broker::completed_moves(&replicas.reader(shard)?, ShardId(shard));
                moved.extend(found.map_err(io::Error::other)?);
            }
            Ok(moved)
        })
    }

    fn retain(&self, shards: Vec<u16>) -> BoxFuture<'static, io::Result<()>> {
        self.blocking(move |replicas| {
            let mut others =
                replicas.directories.list()?.into_iter().filter(|id| !shards.contains(id));
            others.try_for_each(|shard| replicas.directories.remove(shard))
        })
    }

    fn found(&self, promotion: Promotion) -> BoxFuture<'static, io::Result<()>> {
        self.blocking(move |replicas| {
            for &shard in &promotion.cluster().shards {
                let failed = |error| io::Error::other(format!("shard {shard}: {error}"));
                replicas.promote_shard(shard, &promotion).map_err(failed)?;
            }

            replicas.directories.write(REPLACED_FILE, &promotion.to_bytes())?;
            let removed = directory(&replicas.config).with_extension("removed");
            fs::rename(directory(&replicas.config), &removed)?;
            File::open(replicas.directories.root())?.sync_all()?;
            replicas.is_promoted.store(true, Ordering::Relaxed);
            fs::remove_dir_all(removed)
        })
    }

    fn join(
        &self,
        promotion: Promotion,
        has_lost_writes: bool,
    ) -> BoxFuture<'static, io::Result<()>> {
        self.blocking(move |Self { config, directories, is_promoted, .. }| {
            // The directory `shards` moves last, because it makes the node repeat these steps.
            let copy = former_copy::path(&config);
            if is_standby(&config) {
                directories.create(&copy)?;
                conversion::move_journal(&config.data_dir, &copy)?;
                fs::rename(directories.root(), copy.join("shards"))?;
                File::open(&copy)?.sync_all()?;
            }

            if has_lost_writes && copy.exists() {
                let rescued = rescue_path(&config);
                fs::rename(copy, &rescued)?;
                tracing::warn!(
                    "this node had a later copy than the promoted one; rescue its records from {}, \
                     and then delete that directory",
                    rescued.display()
                );
            }
            directories.write(REPLACED_FILE, &promotion.to_bytes())?;
            is_promoted.store(true, Ordering::Relaxed);
            Ok(())
        })
    }
}

/// A running standby node.
#[derive(Debug)]
pub struct RunningStandby {
    standby: Arc<Standby>,
    is_promoted: Arc<AtomicBool>,
    runtime: Runtime,
    _lock: Box<dyn Lock>,
}

impl RunningStandby {
    /// Starts to follow the primary cluster. `node` provides only the cluster port.
    ///
    /// # Errors
    ///
    /// Fails if the settings are incomplete, or if the state of the node is unreadable or in use.
    pub fn start(
        config: &Config,
        sections: &[ProtocolSection],
        state: Arc<ServerState>,
        node: &Node,
    ) -> io::Result<Self> {
        check_settings(config)?;
        let files = Arc::new(RealFs::open(directory(config))?);
        let runtime = new_runtime()?;
        let lock = files.lock(LOCK_FILE)?;
        let is_promoted = Arc::<AtomicBool>::default();
        let settings = NodeSettings::new(config::shared_settings(config, sections));

        let standby = Arc::new(Standby::open(StandbyOptions {
            name: config.node.name.clone(),
            standby_nodes: standby_addresses(config),
            primary: config.cluster.other_site.clone(),
            settings: serde_json::to_vec(&settings)?.into(),
            files,
            node: Arc::new(Replicas {
                config: Arc::new(config.clone()),
                state,
                directories: Arc::new(ShardDirectories::new(config)),
                opened: Arc::default(),
                is_promoted: is_promoted.clone(),
            }),
            network: node_network(config, node)?,
        })?);

        let server = standby.clone();
        let handle = runtime.handle().clone();
        let accept = move |stream: PeerStream| {
            let server = server.clone();
            handle.spawn(async move { server.serve(stream.into_frames()).await });
        };
        node.set_handler(Purpose::OtherCluster, Arc::new(accept));

        let follower = standby.clone();
        runtime.spawn(async move { follower.follow().await });
        Ok(Self { standby, is_promoted, runtime, _lock: lock })
    }

    /// Returns `true` once the node must start again, as a part of the new cluster.
    pub fn is_promoted(&self) -> bool {
        self.is_promoted.load(Ordering::Relaxed)
    }

    /// Ends all transfers and closes the replicas. Blocks.
    pub fn close(self) {
        drop(self.runtime);
        // No task is left that could hold the replicas.
        futures_util::FutureExt::now_or_never(self.standby.close());
    }
}
