//! A storage node of a cluster that has a standby cluster.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cluster::{Node, PeerStream, Purpose, ReplicaRole};
use config::Config;
use model::budget::MemoryBudget;
use standby::{ClusterInfo, Primary, PrimaryNode, Promotion, Shard};
use storage_journal::format::tier_rows::TierEpoch;
use tokio::runtime::Runtime;

use super::{REPLACED_FILE, former_copy, new_runtime, node_network};
use crate::cluster::view::sum_of_terms;
use crate::registry::shard_directories::ShardDirectories;

const STOPPED_FILE: &str = "stopped";

/// The interval at which a node asks the other cluster whether that has replaced it.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The interval at which new replicas are told to keep their entries. An election takes longer.
const RETAIN_INTERVAL: Duration = Duration::from_millis(500);

struct LocalNode {
    node: Node,
    directories: ShardDirectories,
    promotion: Option<Promotion>,
    has_tier: bool,
    is_stopped: AtomicBool,
    /// Set if this node serves clients. The function begins its shutdown.
    shut_down: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

model::opaque_debug!(LocalNode, node);

impl PrimaryNode for LocalNode {
    fn name(&self) -> String {
        self.node.name().to_owned()
    }

    fn cluster_id(&self) -> Option<String> {
        self.node.view().borrow().id.clone()
    }

    fn cluster(&self) -> Option<ClusterInfo> {
        let view = self.node.view().borrow().clone();
        let engine = self.node.leadership().borrow().as_ref()?.engine();
        let shards = cluster::used_data_shards(&*engine).ok().filter(|all| !all.is_empty())?;
        let nodes = view.nodes.iter().filter(|node| node.replica != ReplicaRole::None);
        // The row stays when an operator gives up the object tier.
        let tier = if self.has_tier { TierEpoch::of(&*engine).ok()? } else { None };
        Some(ClusterInfo {
            id: view.id.clone()?,
            nodes: nodes.map(|node| node.name.clone()).collect(),
            shards: [0].into_iter().chain(shards).collect(),
            terms: sum_of_terms(&view),
            tier_namespace: tier.map(|tier| tier.namespace.to_be_bytes()),
        })
    }

    fn shard(&self, id: u16) -> Option<Shard> {
        self.node.shard(id)
    }

    fn leader_address(&self, shard: u16) -> Option<String> {
        let view = self.node.view().borrow().clone();
        Some(view.node(view.leader_of(shard)?)?.address.clone())
    }

    fn promotion(&self) -> Option<Promotion> {
        self.promotion.clone()
    }

    fn compresses(&self) -> bool {
        self.node.compresses()
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    fn stop(&self) -> io::Result<bool> {
        let id = self.cluster_id().unwrap_or_default();
        let stored = self.directories.write(STOPPED_FILE, id.as_bytes());
        // A node with a full disk must stop too. It asks the other cluster again at its next start.
        let was_stopped = self.is_stopped.swap(true, Ordering::Relaxed);
        if let Some(shut_down) = self.shut_down.get()
            && !was_stopped
        {
            tracing::warn!("the other site takes over; disconnecting all clients");
            shut_down();
        }
        stored.map(|()| self.shut_down.get().is_none())
    }
}

/// Serves the standby cluster until it is dropped.
#[derive(Debug)]
pub struct RunningPrimary {
    /// The part that answers the standby.
    pub primary: Arc<Primary>,
    local: Arc<LocalNode>,
    _runtime: Runtime,
}

impl RunningPrimary {
    /// Asks the other cluster whether it has replaced this one, and starts to serve it. `shut_down`
    /// is called if the node must stop serving later. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the threads cannot be started.
    pub fn start(
        config: &Config,
        node: &Node,
        budget: Arc<MemoryBudget>,
        shut_down: Box<dyn Fn() + Send + Sync>,
    ) -> io::Result<Self> {
        let directories = ShardDirectories::new(config);
        let runtime = new_runtime()?;

        let read = |name| String::from_utf8(directories.read(name)?.into()).ok();
        // The file has the id of the cluster that was stopped, and applies only to that cluster.
        let is_stopped = read(STOPPED_FILE).is_some_and(|id| Some(id) == node.view().borrow().id);
        let local = Arc::new(LocalNode {
            node: node.clone(),
            promotion: directories
                .read(REPLACED_FILE)
                .as_ref()
                .map(Promotion::from_bytes)
                .transpose()?,
            has_tier: config.has_tier(),
            directories,
            is_stopped: is_stopped.into(),
            shut_down: OnceLock::new(),
        });
        runtime.spawn(former_copy::remove_when_replicated(former_copy::path(config), node.clone()));

        let primary = Arc::new(Primary::new(local.clone(), node_network(config, node)?, budget));
        runtime.spawn(retain_entries(node.clone()));
        let checker = primary.clone();
        let other_site = config.cluster.other_site.clone();
        runtime.block_on(checker.stop_if_replaced(&other_site));
        // A node that starts stopped serves no clients, so it has nothing to shut down.
        if !local.is_stopped.load(Ordering::Relaxed) {
            local.shut_down.get_or_init(|| shut_down);
            runtime.spawn(async move {
                loop {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                    checker.stop_if_replaced(&other_site).await;
                }
            });
        }

        let server = primary.clone();
        let handle = runtime.handle().clone();
        let accept = move |stream: PeerStream| {
            let server = server.clone();
            handle.spawn(async move { server.serve(stream.into_frames()).await });
        };
        node.set_handler(Purpose::OtherCluster, Arc::new(accept));
        Ok(Self { primary, local, _runtime: runtime })
    }

    /// Returns `true` if the node must not serve clients any more.
    pub fn is_stopped(&self) -> bool {
        self.local.is_stopped.load(Ordering::Relaxed)
    }

    /// Returns `true` if that was already so at the start.
    pub fn has_started_stopped(&self) -> bool {
        self.local.shut_down.get().is_none()
    }
}

/// Makes every replica keep its entries until the standby has reported its position.
async fn retain_entries(node: Node) {
    loop {
        let ids = node.data_replicas().into_iter().map(|(id, _)| id).chain([0]);
        ids.filter_map(|id| node.shard(id)).for_each(|shard| shard.retain_from(0));
        tokio::time::sleep(RETAIN_INTERVAL).await;
    }
}
